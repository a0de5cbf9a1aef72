//! Tests a site that has aged: its caches are full, and repositories and servers have been removed.

use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::Origin;
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{configure_site_node, live_node_count, start_site};

const PACKAGE_BYTES: usize = 500_000;

fn succeed(node: &Node, arguments: &[&str]) {
    let output = node.command(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn look_up(node: &Node, url: &str) -> serde_json::Value {
    serde_json::from_slice(&node.command(&["lookup", "--json", url]).output().unwrap().stdout).unwrap()
}

fn has_parsed_index(node: &Node) -> bool {
    let mut files = std::fs::read_dir(node.dir().join("cache/catalogue")).unwrap().flatten();
    files.any(|file| file.path().extension().is_some_and(|it| it == "list"))
}

fn start_site_with_repository(origin: &Origin) -> Vec<Node> {
    publish_deb_repository(origin, 1, &[("a", b"!<arch>\n")]);
    let site = start_site(2, origin);
    for node in &site {
        fetch_metadata(node, origin);
        node.wait_for(|| has_parsed_index(node));
    }
    site
}

#[test]
fn deleted_repository_is_not_served_by_any_node_even_after_a_restart() {
    let origin = Origin::start();
    let mut site = start_site_with_repository(&origin);
    origin.remove(RELEASE_PATH);
    origin.remove(PACKAGES_PATH);
    assert_eq!(site[0].get(&origin.url(RELEASE_PATH)).status, 404);
    site[1].stop();
    site[1].run();
    for node in site.iter().rev() {
        assert_eq!(node.get(&origin.url(PACKAGES_PATH)).status, 404);
    }
}

#[test]
fn purged_repository_gives_back_all_its_space() {
    let origin = Origin::start();
    let site = start_site_with_repository(&origin);
    succeed(&site[0], &["purge", "--repo", &origin.url("/d")]);
    for node in &site {
        node.wait_for(|| node.status()["cache"]["bytes"] == 0 && !has_parsed_index(node));
    }
}

#[test]
fn full_peer_takes_a_replica_and_each_current_file_of_a_drain_once() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let addresses = [(); 2].map(|()| reserve_loopback_port());
    let [mut leaving, mut peer] = [0, 1].map(|index| {
        configure_site_node(index, &addresses, &["127.0.0.1"], "").with_env_var("IMIRROR_CACHE_SIZE", "8MiB")
    });
    leaving.run();
    peer.run();
    leaving.wait_for(|| live_node_count(&leaving) == 2);
    let files: Vec<_> = (0..36).map(|it| (format!("p{it}"), pseudo_random_bytes(it, PACKAGE_BYTES))).collect();
    let packages: Vec<_> = files.iter().map(|(name, body)| (&**name, &**body)).collect();
    let (old, current) = packages.split_at(32);
    let publish = |day, packages: &[(&str, &[u8])]| {
        for mirror in &mirrors {
            publish_deb_repository(mirror, day, packages);
            for node in [&leaving, &peer] {
                fetch_metadata(node, mirror);
            }
        }
    };
    let download = |node: &Node, mirror: &Origin, packages: &[(&str, &[u8])]| {
        for (name, body) in packages {
            assert!(node.get(&mirror.url(&pool_path(name))).body == *body, "{name}");
        }
    };
    publish(1, old);
    download(&peer, &mirrors[0], &old[..16]);
    download(&leaving, &mirrors[0], &old[16..]);
    (2..6).for_each(|day| publish(day, current));
    mirrors.iter().for_each(|mirror| download(&leaving, mirror, current));

    let received = || peer.status()["history"]["total"]["bytes_from_peers"].as_u64().unwrap() as usize / PACKAGE_BYTES;
    peer.wait_for(|| {
        download(&leaving, &mirrors[0], &current[..1]);
        received() == 1
    });
    succeed(&leaving, &["drain"]);
    leaving.stop();
    assert_eq!(received(), current.len());
    mirrors.iter().for_each(|mirror| mirror.set_down(true));
    mirrors.iter().for_each(|mirror| download(&peer, mirror, current));
}

#[test]
fn drain_skips_dead_files_although_the_peer_has_free_space() {
    let origin = Origin::start();
    let site = start_site_with_repository(&origin);
    let (leaving, peer) = (&site[0], &site[1]);
    let [replaced, current] = ["a", "b"].map(|name| origin.url(&pool_path(name)));
    assert_eq!(leaving.get(&replaced).status, 200);
    for day in 2..6 {
        publish_deb_repository(&origin, day, &[("b", b"!<arch>\nb"), (&format!("day{day}"), b"!<arch>\nc")]);
        fetch_metadata(leaving, &origin);
    }
    assert_eq!(leaving.get(&current).status, 200);
    leaving.wait_for(|| look_up(leaving, &replaced)["said"]["generation"] == "superseded");

    succeed(leaving, &["drain"]);
    assert_eq!([&replaced, &current].map(|url| look_up(peer, url)["stored"].is_object()), [false, true]);
}

#[test]
fn package_counts_as_replaced_only_if_an_index_has_listed_it_and_nobody_has_requested_it_since() {
    let origin = Origin::start();
    let publish = |day, names: &[&str]| {
        let packages: Vec<_> = names.iter().map(|name| (*name, format!("!<arch>\n{name}"))).collect();
        let packages: Vec<_> = packages.iter().map(|(name, body)| (*name, body.as_bytes())).collect();
        publish_deb_repository(&origin, day, &packages);
    };
    // The node never sees an index that lists `unlisted`, as if the package belonged to another suite.
    publish(1, &["unlisted"]);
    publish(2, &["replaced", "requested"]);
    let mut node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    node.run();
    fetch_metadata(&node, &origin);
    let urls = ["replaced", "requested", "unlisted"].map(|name| origin.url(&pool_path(name)));
    urls.iter().for_each(|url| assert_eq!(node.get(url).status, 200));
    for day in 3..7 {
        publish(day, &[&format!("day{day}")]);
        fetch_metadata(&node, &origin);
    }
    let are_replaced = || urls.each_ref().map(|url| look_up(&node, url)["said"]["generation"] == "superseded");
    node.wait_for(|| are_replaced() == [true, true, false]);

    assert_eq!(node.get(&urls[1]).status, 200);
    node.wait_for(|| are_replaced() == [true, false, false]);
}

#[test]
fn copy_from_a_peer_counts_as_replaced_only_if_an_index_of_the_same_node_has_listed_it() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    let (leaving, peer) = (&site[0], &site[1]);
    let packages = [("unlisted", &b"!<arch>\na"[..]), ("listed", b"!<arch>\nb"), ("later", b"!<arch>\nc")];
    let [_, listed, later] = packages;
    let urls = packages.map(|(name, _)| origin.url(&pool_path(name)));
    publish_deb_repository(&origin, 1, &packages);
    fetch_metadata(leaving, &origin);
    urls.iter().for_each(|url| assert_eq!(leaving.get(url).status, 200));

    // The peer sees no index with `unlisted`, as if that package belonged to another suite.
    publish_deb_repository(&origin, 2, &[listed]);
    fetch_metadata(leaving, &origin);
    fetch_metadata(peer, &origin);
    peer.wait_for(|| has_parsed_index(peer));
    succeed(leaving, &["drain"]);
    assert!(urls.iter().all(|url| look_up(peer, url)["stored"].is_object()));

    // This index arrives after its package.
    publish_deb_repository(&origin, 3, &[later]);
    fetch_metadata(peer, &origin);
    peer.wait_for(|| look_up(peer, &urls[2])["said"]["generation"] == "current");

    for day in 4..8 {
        publish_deb_repository(&origin, day, &[(&format!("day{day}"), b"!<arch>\nd")]);
        fetch_metadata(peer, &origin);
    }
    let are_replaced = || urls.each_ref().map(|url| look_up(peer, url)["said"]["generation"] == "superseded");
    peer.wait_for(|| are_replaced() == [false, true, true]);
}

#[test]
fn known_server_is_dialled_until_it_is_removed() {
    let mut site = start_site(2, &Origin::start());
    site.iter_mut().for_each(Node::stop);
    let restart_without_addresses = |node: Node| {
        let _ = std::fs::remove_file(node.dir().join("state/peers"));
        let mut node = node.with_env_var("IMIRROR_SITE_SEEDS", reserve_loopback_port().to_string());
        node.run();
        node
    };
    let mut site: Vec<_> = site.into_iter().map(restart_without_addresses).collect();
    let file = site[0].dir().join("state/peers");
    let address = site[1].address();
    let is_saved = || std::fs::read_to_string(&file).unwrap_or_default().contains(&address);
    site[0].wait_for(is_saved);

    site[1].stop();
    site[0].wait_for(|| site[0].command(&["nodes", "remove", "lab2"]).output().unwrap().status.success());
    site[0].wait_for(|| !is_saved());
}

#[test]
fn change_of_the_token_reminds_of_disk_images() {
    let node = Node::new(reserve_loopback_port(), &[], "");
    let advice = [(); 2].map(|()| node.command(&["site", "new", "--force"]).output().unwrap().stderr);
    assert_eq!(advice.map(|text| String::from_utf8_lossy(&text).contains("disk images")), [false, true]);
}
