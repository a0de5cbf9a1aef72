//! Tests that the node prefetches new versions of popular packages, and the packages in the `prepopulate` setting with
//! their dependencies, before a client requests them.

use std::process::Command;

use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, packages_paragraph, pacman_database, primary_xml, release_file,
    repomd_xml, tar_archive,
};
use imirror_tests::node::{Node, reserve_loopback_port, run_prefetch_command};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::{apt_install, apt_update, dnf_install, package_downloaded_by_dnf};
use imirror_tests::repositories::index_deb_repository;
use imirror_tests::site::start_site_with_config;
use imirror_tests::versioned_packages::{package, pool_path, publish_repository};
use imirror_tests::{pseudo_random_bytes, run_command, sha256_hex};
use tempfile::TempDir;

use super::fixtures::get;

const PREFETCHER_CONFIG: &str = "[prefetch]\nenabled = true\ninterval = \"1s\"\nrate_limit = \"0\"\n";

/// Waits until the prefetcher has downloaded `packages` packages completely.
fn wait_for_prefetcher(node: &Node, packages: u64) {
    node.wait_for(|| {
        let prefetcher = &node.status()["helper"];
        prefetcher["wanted"] == packages && prefetcher["present"] == packages
    });
}

#[test]
fn update_of_a_popular_package_is_prefetched() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 300_000), package("rare", 1, "", 10_000)]);
    let node = Node::start(&[origin.address()], PREFETCHER_CONFIG);
    fetch_metadata(&node, &origin);
    for _ in 0..3 {
        get(&node, &origin, "vlc", 1);
    }
    get(&node, &origin, "rare", 1);
    let new = [package("vlc", 2, "", 300_000), package("rare", 2, "", 10_000), package("other", 1, "", 10)];
    publish_repository(&origin, 2, &new);
    wait_for_prefetcher(&node, 1);
    origin.stop_listening();
    fetch_metadata(&node, &origin);
    assert_eq!(get(&node, &origin, "vlc", 2), new[0].body);
    assert_eq!((origin.body_bytes_sent("vlc_2_amd64.deb"), origin.body_bytes_sent("rare_2_amd64.deb")), (300_000, 0));
    let popular = &node.status()["popular"][0];
    assert_eq!((popular["name"].as_str(), popular["copies"].as_u64()), (Some("vlc:amd64"), Some(1)));
    let (code, list) = run_prefetch_command(&node, &["list"]);
    assert!(code == 0 && list.starts_with("present   popular  vlc:amd64  2"), "{list}");
}

#[test]
fn prefetcher_downloads_the_package_index_when_clients_request_only_the_release_file() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 1000)]);
    let node = Node::start(&[origin.address()], &format!("{PREFETCHER_CONFIG}prepopulate = [\"vlc\"]\n"));
    assert_eq!(node.get_with_headers(&origin.url(RELEASE_PATH), &["Cache-Control: max-age=0"]).status, 200);
    wait_for_prefetcher(&node, 1);
    assert_eq!(origin.body_bytes_sent("vlc_1_amd64.deb"), 1000);
}

#[test]
fn package_that_cannot_be_served_does_not_become_popular() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 1000)]);
    let node = Node::start(&[origin.address()], "");
    let invented = origin.url(&pool_path("invented", 1));
    assert_eq!(node.get(&invented).status, 404);
    assert_eq!(
        node.get_with_headers(&origin.url(&pool_path("other", 1)), &["Cache-Control: only-if-cached"]).status,
        504
    );
    get(&node, &origin, "vlc", 1);
    let popular = || node.status()["popular"].as_array().cloned().unwrap_or_default();
    node.wait_for(|| popular().iter().any(|entry| entry["name"] == "vlc:amd64"));
    assert_eq!(popular().len(), 1, "{:?}", popular());
}

#[test]
fn package_popularity_survives_a_restart() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 1000)]);
    let mut node = Node::start(&[origin.address()], PREFETCHER_CONFIG);
    fetch_metadata(&node, &origin);
    for _ in 0..3 {
        get(&node, &origin, "vlc", 1);
    }
    node.stop();
    publish_repository(&origin, 2, &[package("vlc", 2, "", 2000)]);
    node.run();
    wait_for_prefetcher(&node, 1);
    assert_eq!(origin.body_bytes_sent("vlc_2_amd64.deb"), 2000);
}

#[test]
fn three_nodes_prefetch_each_package_once() {
    let origin = Origin::start();
    let names = ["a", "b", "c", "d", "e", "f"];
    let all = |version| names.map(|name| package(name, version, "", 50_000));
    publish_repository(&origin, 1, &all(1));
    let site = start_site_with_config(3, &origin, PREFETCHER_CONFIG);
    for node in &site {
        fetch_metadata(node, &origin);
        for name in names {
            get(node, &origin, name, 1);
            get(node, &origin, name, 1);
        }
    }
    publish_repository(&origin, 2, &all(2));
    site.iter().for_each(|node| wait_for_prefetcher(node, 6));
    for (node, name) in site.iter().zip(names) {
        fetch_metadata(node, &origin);
        assert_eq!(get(node, &origin, name, 2), package(name, 2, "", 50_000).body);
    }
    for name in names {
        assert_eq!(origin.body_bytes_sent(&format!("{name}_2_amd64.deb")), 50_000, "{name}");
    }
}

#[test]
#[ignore = "needs apt-utils"]
fn prepopulated_package_installs_with_its_dependencies_while_upstream_is_down() {
    let tree = TempDir::new().unwrap();
    let root = tree.path().join("repo");
    std::fs::create_dir_all(root.join("pool")).unwrap();
    for (name, control_fields) in [
        ("im-vlc", "Depends: im-vlc-bin (>= 1.0), im-codec\nRecommends: im-skins"),
        ("im-vlc-bin", "Depends: im-missing | im-libc"),
        ("im-libc", ""),
        ("im-ffmpeg", "Provides: im-codec"),
        ("im-skins", ""),
        ("im-unrelated", ""),
    ] {
        let build = tree.path().join(name);
        std::fs::create_dir_all(build.join("DEBIAN")).unwrap();
        let control_fields = if control_fields.is_empty() { String::new() } else { format!("{control_fields}\n") };
        let control = format!(
            "Package: {name}\nVersion: 1.0\nArchitecture: amd64\nMaintainer: A <a@example.org>\n{control_fields}Description: test\n"
        );
        std::fs::write(build.join("DEBIAN/control"), control).unwrap();
        let package = root.join(format!("pool/{name}_1.0_amd64.deb"));
        run_command(Command::new("dpkg-deb").args(["--root-owner-group", "-Znone", "-b"]).arg(&build).arg(&package));
    }
    index_deb_repository(&root);
    let origin = Origin::start();
    origin.serve_directory(&root);
    let node =
        Node::start(&[origin.address()], &format!("{PREFETCHER_CONFIG}prepopulate = [\"im-vlc\", \"nothing\"]\n"));
    let base = format!("http://{}", origin.address());
    let proxy = format!("http://{}", node.address());
    apt_update(&base, &proxy, &tree.path().join("first client"));
    wait_for_prefetcher(&node, 5);
    assert_eq!(node.status()["helper"]["missing"].as_array().unwrap().len(), 1);
    assert_eq!(origin.body_bytes_sent("im-unrelated_1.0_amd64.deb"), 0);

    origin.set_down(true);
    let client = tree.path().join("second client");
    apt_update(&base, &proxy, &client);
    let installed = apt_install(&proxy, &client, "im-vlc");
    for name in ["im-vlc", "im-vlc-bin", "im-libc", "im-ffmpeg"] {
        assert!(installed.iter().any(|file| file.starts_with(&format!("{name}_1.0"))), "{name} of {installed:?}");
    }
}

#[test]
fn package_on_the_prepopulate_list_is_prefetched_before_the_first_client() {
    let origin = Origin::start();
    let packages = [package("vlc", 1, "codec", 300_000), package("codec", 1, "", 1000), package("other", 1, "", 1000)];
    publish_repository(&origin, 1, &packages);
    let image = pseudo_random_bytes(7, 2_000_000);
    let treeinfo = format!("[checksums]\nimages/install.img = sha256:{}\n", sha256_hex(&image));
    origin.put("/d/.treeinfo", Page::new(treeinfo.into_bytes()));
    origin.put("/d/images/install.img", Page::new(image.clone()));
    let listed = "prepopulate = [\"vlc\", \"install.img\"]";
    let settings = format!("{PREFETCHER_CONFIG}{listed}\n[repos.lab]\nupstreams = [\"{}\"]\n", origin.url("/d"));
    let node = Node::new(reserve_loopback_port(), &[origin.address()], &settings);
    let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", "10GiB");
    node.run();
    wait_for_prefetcher(&node, 3);
    assert_eq!((origin.body_bytes_sent("other_1_amd64.deb"), origin.body_bytes_sent("install.img")), (0, image.len()));
    origin.stop_listening();
    fetch_metadata(&node, &origin);
    assert_eq!(get(&node, &origin, "vlc", 1), packages[0].body);
    assert_eq!(get(&node, &origin, "codec", 1), packages[1].body);
    let by_name = node.request("GET", "/lab/images/install.img", &node.address(), &[]);
    assert_eq!((by_name.status, by_name.body == image), (200, true), "{}", String::from_utf8_lossy(&by_name.body));
}

/// Publishes one repository in each of the four package formats under one mirror root. Returns the path and content of
/// each repository's only package.
fn publish_repository_of_each_family(origin: &Origin) -> [(String, Vec<u8>); 4] {
    let deb = pseudo_random_bytes(1, 1000);
    let rpm = pseudo_random_bytes(2, 2000);
    let arch = pseudo_random_bytes(3, 3000);
    let apk = pseudo_random_bytes(4, 4000);
    let put = |path: &str, body: Vec<u8>| origin.put(path, Page::new(body));

    let list = packages_paragraph("pool/im-deb_1_amd64.deb", &deb, "");
    put("/debian/dists/stable/InRelease", release_file("Suite: stable\n", &list).into_bytes());
    put("/debian/dists/stable/main/binary-amd64/Packages", list.into_bytes());

    let fedora = "/fedora/linux/releases/44/Everything/x86_64/os";
    let list = primary_xml(&[("Packages/im-rpm-1-1.x86_64.rpm", &rpm)]);
    let repomd = repomd_xml(None, "repodata/primary.xml", list.as_bytes());
    put(&format!("{fedora}/repodata/repomd.xml"), repomd.into_bytes());
    put(&format!("{fedora}/repodata/primary.xml"), list.into_bytes());

    put("/archlinux/core/os/x86_64/core.db", pacman_database(&[("im-arch-1-1-x86_64.pkg.tar.zst", &arch)]));
    let index = "P:im-apk\nV:1-r0\nA:x86_64\nS:4000\n\n";
    let main = "/alpine/latest-stable/main/x86_64";
    put(&format!("{main}/APKINDEX.tar.gz"), tar_archive(&[("DESCRIPTION", "x"), ("APKINDEX", index)]));

    let packages = [
        ("/debian/pool/im-deb_1_amd64.deb".to_owned(), deb),
        (format!("{fedora}/Packages/im-rpm-1-1.x86_64.rpm"), rpm),
        ("/archlinux/core/os/x86_64/im-arch-1-1-x86_64.pkg.tar.zst".to_owned(), arch),
        (format!("{main}/im-apk-1-r0.apk"), apk),
    ];
    packages.iter().for_each(|(path, body)| put(path, body.clone()));
    packages
}

#[test]
fn prefetcher_finds_repositories_of_every_format_given_only_the_mirror_root() {
    let origin = Origin::start();
    let packages = publish_repository_of_each_family(&origin);
    let listing =
        |dirs: &[&str]| Page::new(dirs.iter().map(|it| format!("<a href=\"{it}/\">")).collect::<String>().into());
    origin.put("/", listing(&["alpine", "archlinux", "debian", "fedora"]));
    origin.put("/fedora/linux/releases/", listing(&["..", "9", "44", "test"]));
    let listed = "prepopulate = [\"im-*\"]";
    let settings = format!("{PREFETCHER_CONFIG}{listed}\n[repos.mirror]\nupstreams = [\"{}\"]\n", origin.url(""));
    let node = Node::start(&[origin.address()], &settings);
    wait_for_prefetcher(&node, 4);
    assert!(origin.requests("/fedora/linux/releases/43/Everything/x86_64/os/repodata/repomd.xml").is_empty());
    origin.set_down(true);
    for (path, body) in packages {
        assert!(node.get(&origin.url(&path)).body == body, "{path}");
    }
}

#[test]
fn search_for_a_named_repository_without_listings_sends_few_requests() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 1000)]);
    let settings = format!("[prefetch]\nprepopulate = [\"vlc\"]\n[repos.d]\nupstreams = [\"{}\"]\n", origin.url("/d"));
    let node = Node::start(&[origin.address()], &settings);
    assert_eq!(run_prefetch_command(&node, &["run"]).0, 0);
    let paths = Vec::from_iter(origin.all_requests().into_iter().map(|request| request.path));
    assert!(paths.len() <= 20, "{paths:?}");
}

#[test]
fn prefetcher_waits_for_its_time_window_and_yields_to_clients() {
    let origin = Origin::start();
    let size = 3_000_000;
    publish_repository(&origin, 1, &[package("vlc", 1, "", size)]);
    // It is about noon in the time zone of every test node.
    let window = "15:00-16:00";
    let settings = PREFETCHER_CONFIG.replace("rate_limit = \"0\"", "rate_limit = \"1KiB/s\"");
    let node = Node::start(&[origin.address()], &format!("{settings}window = \"{window}\"\nprepopulate = [\"vlc\"]\n"));
    fetch_metadata(&node, &origin);
    // The prefetcher reports "waiting" even without work, so also wait until it has read the package index.
    let has_read_index = || node.status()["repos"].to_string().contains("\"lists\":1");
    node.wait_for(|| has_read_index() && run_prefetch_command(&node, &["status"]).1.starts_with("waiting "));
    let prefetcher = node.status()["helper"].clone();
    assert_eq!((prefetcher["present"].as_u64(), origin.body_bytes_sent("vlc_1_amd64.deb")), (Some(0), 0));

    // Start a manual run. At the configured rate limit, it would take most of an hour.
    let mut run = node.command(&["prefetch", "run"]).spawn().unwrap();
    node.wait_for(|| node.status()["helper"]["current"]["bytes"].as_u64().is_some_and(|bytes| bytes > 0));
    assert!(node.status()["helper"]["current"]["bytes"].as_u64().unwrap() < size as u64);
    // The rate limit is lifted when a client requests the same file.
    assert_eq!(get(&node, &origin, "vlc", 1).len(), size);
    assert!(run.wait().unwrap().success());
    assert_eq!(origin.body_bytes_sent("vlc_1_amd64.deb"), size);
    wait_for_prefetcher(&node, 1);
}

#[test]
fn prefetcher_resumes_after_a_restart() {
    let origin = Origin::start();
    let size = 4_000_000;
    publish_repository(&origin, 1, &[package("vlc", 1, "", size)]);
    let slow = PREFETCHER_CONFIG.replace("rate_limit = \"0\"", "rate_limit = \"1KiB/s\"") + "prepopulate = [\"vlc\"]\n";
    let mut node = Node::start(&[origin.address()], &slow);
    fetch_metadata(&node, &origin);
    node.wait_for(|| node.status()["helper"]["current"]["bytes"].as_u64().is_some_and(|bytes| bytes > 0));
    node.stop();
    let mut restarted = node.with_env_var("IMIRROR_PREFETCH_RATE_LIMIT", "0");
    restarted.run();
    wait_for_prefetcher(&restarted, 1);
    let requests = origin.requests(&pool_path("vlc", 1));
    assert!(requests.len() == 2 && requests[1].headers.contains_key("range"), "the download is resumed");
    assert_eq!(get(&restarted, &origin, "vlc", 1), package("vlc", 1, "", size).body);
}

#[test]
fn disabled_prefetcher_runs_only_on_request() {
    let metadata_request_counts =
        |origin: &Origin| [RELEASE_PATH, PACKAGES_PATH].map(|path| origin.requests(path).len());
    let [(origin, node, by_clients), (_other_origin, enabled_node, _)] = [false, true].map(|enabled| {
        let origin = Origin::start();
        publish_repository(&origin, 1, &[package("vlc", 1, "", 1000)]);
        let settings = PREFETCHER_CONFIG.replace("true", &enabled.to_string());
        let node = Node::start(&[origin.address()], &format!("{settings}prepopulate = [\"mc\"]\n"));
        fetch_metadata(&node, &origin);
        for _ in 0..3 {
            get(&node, &origin, "vlc", 1);
        }
        let by_clients = metadata_request_counts(&origin);
        publish_repository(&origin, 2, &[package("vlc", 2, "", 2000), package("mc", 1, "", 3000)]);
        (origin, node, by_clients)
    });
    // Wait until the node with prefetching enabled has finished. By then, the node with prefetching disabled would also
    // have prefetched if it ignored its setting.
    wait_for_prefetcher(&enabled_node, 2);
    assert_eq!(metadata_request_counts(&origin), by_clients);
    assert_eq!((origin.body_bytes_sent("vlc_2_amd64.deb"), origin.body_bytes_sent("mc_1_amd64.deb")), (0, 0));
    let status = run_prefetch_command(&node, &["status"]).1;
    assert!(
        status.starts_with("off: 0 of 0 packages cached, 0 B of 0 B\n") && status.contains("enabled = true"),
        "{status}"
    );

    let (code, text) = run_prefetch_command(&node, &["run"]);
    assert!(code == 0 && text.contains("off: 2 of 2 packages cached, 4.9 KiB of 4.9 KiB\n"), "{text}");
    assert_eq!((origin.body_bytes_sent("vlc_2_amd64.deb"), origin.body_bytes_sent("mc_1_amd64.deb")), (2000, 3000));
    let (code, list) = run_prefetch_command(&node, &["list", "--json"]);
    let list: serde_json::Value = serde_json::from_str(&list).unwrap();
    assert_eq!((code, &list[0]["why"], &list[1]["why"]), (0, &"popular".into(), &"listed".into()));
}

#[test]
fn superseded_packages_are_evicted_first() {
    let origin = Origin::start();
    let size = 4_000_000;
    let first = [package("hot", 1, "", size), package("cold", 1, "", size)];
    publish_repository(&origin, 1, &first);
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", "11MiB");
    node.run();
    fetch_metadata(&node, &origin);
    for _ in 0..20 {
        get(&node, &origin, "hot", 1);
    }
    get(&node, &origin, "cold", 1);
    // Publish four new versions of the most popular package. The first version counts as superseded only when no cached
    // metadata lists it, and the node keeps old metadata until three newer versions exist.
    for day in 2..=5 {
        publish_repository(&origin, day, &[package("hot", day, "", size), package("cold", 1, "", size)]);
        fetch_metadata(&node, &origin);
    }
    let lookup = |name: &str, version| {
        let output = node.command(&["lookup", "--json", &origin.url(&pool_path(name, version))]).output().unwrap();
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()
    };
    let old = lookup("hot", 1);
    let current = lookup("cold", 1);
    assert_eq!((&old["said"]["generation"], &old["stored"].is_null()), (&"superseded".into(), &false));
    assert_eq!((&current["said"]["generation"], &current["said"]["verified"]), (&"current".into(), &true.into()));
    assert!(old["popularity"].as_f64().unwrap() > 19.0 && current["popularity"].as_f64().unwrap() < 1.1);

    get(&node, &origin, "hot", 5);
    node.wait_for(|| lookup("hot", 1)["stored"].is_null());
    assert!(!lookup("cold", 1)["stored"].is_null(), "a current package stays, although it is not requested");
    let metrics = node.request("GET", "/-/metrics", &node.address(), &[]).body;
    let metrics = String::from_utf8(metrics).unwrap();
    assert!(
        metrics.contains(&format!("imirror_repo_packages{{root=\"{}\"}} 2\n", origin.url(RELEASE_PATH))),
        "{metrics}"
    );
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_installs_prepopulated_packages_while_upstream_is_down() {
    let tree = TempDir::new().unwrap();
    std::fs::create_dir_all(tree.path().join("repo/Packages")).unwrap();
    std::fs::create_dir_all(tree.path().join("SPECS")).unwrap();
    let packages = [
        ("imirror-hello", "Requires: im-library >= 1, (im-plugin if imirror-hello)"),
        ("im-lib", "Provides: im-library = 2"),
        ("im-plugin", ""),
        ("im-other", ""),
    ];
    for (name, dependencies) in packages {
        let spec = tree.path().join(format!("SPECS/{name}.spec"));
        let text = format!(
            "Name: {name}\nVersion: 1.0\nRelease: 1\nSummary: t\nLicense: MIT\nBuildArch: noarch\n{dependencies}\n%description\nt\n%files\n"
        );
        std::fs::write(&spec, text).unwrap();
        let top = format!("_topdir {}", tree.path().display());
        run_command(Command::new("rpmbuild").args(["-bb", "--quiet", "--define", &top]).arg(&spec));
    }
    let collect = "find RPMS -name '*.rpm' -exec mv {} repo/Packages/ \\; && createrepo_c --quiet repo";
    run_command(Command::new("sh").args(["-c", collect]).current_dir(tree.path()));
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    let config = format!("{PREFETCHER_CONFIG}prepopulate = ['imirror-hello']\n[freshness]\nalways_serve_stale = true");
    let node = Node::start(&[origin.address()], &config);
    let lines = format!("baseurl=http://{}/\nproxy=http://{}\n", origin.address(), node.address());
    // The first client downloads only the metadata.
    let mut first_client = dnf_install(&lines, &tree.path().join("first"));
    first_client.arg("--assumeno").output().unwrap();
    wait_for_prefetcher(&node, 3);
    assert_eq!(origin.body_bytes_sent("im-other-1.0-1.noarch.rpm"), 0);
    origin.set_down(true);
    let client = tree.path().join("second");
    run_command(&mut dnf_install(&lines, &client));
    package_downloaded_by_dnf(&client);
}
