//! Tests which generation of a repository (top-level metadata and the files that it lists) a client gets while the mirrors
//! change.

use std::process::Command;

use imirror_tests::http::{Connection, Response};
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, http_date, publish_deb_repository, repomd_xml,
};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::{pseudo_random_bytes, run_command, sha256_hex};

/// A client that sends all requests on one connection, as apt does.
struct Client(Connection);

impl Client {
    fn connect(node: &Node) -> Self {
        Self(Connection::open(&node.address()))
    }

    fn get(&mut self, origin: &Origin, path: &str) -> Response {
        self.0.send(&format!(
            "GET {} HTTP/1.1\r\nHost: {}\r\nCache-Control: max-age=0\r\n\r\n",
            origin.url(path),
            origin.address()
        ));
        self.0.read_response(false).expect("a response")
    }

    /// Fetches the top-level metadata. Returns the index digest that it lists and the day of its publication.
    fn get_release(&mut self, origin: &Origin) -> (String, u8) {
        let response = self.get(origin, RELEASE_PATH);
        assert_eq!(response.status, 200);
        let text = String::from_utf8(response.body).unwrap();
        let index = text.lines().find(|line| line.ends_with("Packages")).unwrap();
        let day = text.split(", ").nth(1).unwrap()[..2].parse().unwrap();
        (index.split_whitespace().next().unwrap().to_owned(), day)
    }

    /// Fetches the package index and returns the package digest that it lists.
    fn get_packages(&mut self, origin: &Origin, digest: &str) -> String {
        let index = self.get(origin, PACKAGES_PATH).body;
        assert_eq!(sha256_hex(&index), digest, "the index does not match the top-level metadata");
        let index = String::from_utf8(index).unwrap();
        index.lines().find_map(|line| line.strip_prefix("SHA256: ")).unwrap().to_owned()
    }
}

#[test]
fn hooks_mirror_decides_about_index_and_signature_if_the_node_switches_during_its_refresh() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let config = format!("[repos.lab]\nupstreams = {:?}\n", mirrors.each_ref().map(|mirror| mirror.url("/d")));
    let node = Node::start(&mirrors.each_ref().map(Origin::address), &config);
    let [release, signature] = ["Release", "Release.gpg"].map(|name| RELEASE_PATH.replace("InRelease", name));
    let publish = |mirror: &Origin, day: u8| {
        publish_deb_repository(mirror, day, &[("hello", &[day])]);
        mirror.put(&release, mirror.page(RELEASE_PATH));
        mirror.put(&signature, Page::new(vec![day; 100]).with_last_modified(&format!("{} GMT", http_date(day))));
    };
    let assert_gets_own = |run: usize, path: &str| {
        let url = format!("/-/live/command-{run}/{}{path}", mirrors[run].address());
        assert_eq!(node.get(&url).body, *mirrors[run].page(path).body, "{url}");
    };
    mirrors.iter().for_each(|mirror| publish(mirror, 1));
    [&release, &signature, PACKAGES_PATH, &release].into_iter().for_each(|path| assert_gets_own(0, path));

    publish(&mirrors[1], 2);
    [&release, &signature, PACKAGES_PATH].into_iter().for_each(|path| assert_gets_own(1, path));
    [&signature, PACKAGES_PATH].into_iter().for_each(|path| assert_gets_own(0, path));
}

#[test]
fn syncing_mirror_fails_only_until_it_has_the_index_of_its_new_release_file() {
    let origin = Origin::start();
    publish_deb_repository(&origin, 1, &[("hello", b"first")]);
    let node = Node::start(&[origin.address()], "");
    let mut client = Client::connect(&node);
    let (old, _) = client.get_release(&origin);
    client.get_packages(&origin, &old);

    publish_deb_repository(&origin, 2, &[("hello", b"second")]);
    let index = origin.page(PACKAGES_PATH);
    origin.remove(PACKAGES_PATH);
    assert_eq!(client.get_release(&origin).1, 2);
    assert_eq!(client.get(&origin, PACKAGES_PATH).status, 404);
    origin.put(PACKAGES_PATH, index);
    assert!(new_client_gets_updated_repository(&node, &origin, b"second"));
}

#[test]
fn top_level_metadata_is_not_served_before_it_is_parsed() {
    let origin = Origin::start();
    let other = Origin::start();
    let first = pseudo_random_bytes(1, 50_000);
    let second = pseudo_random_bytes(2, 50_000);
    for origin in [&origin, &other] {
        publish_deb_repository(origin, 1, &[("hello", &first)]);
    }
    let node = Node::start(&[origin.address(), other.address()], "");
    let mut client = Client::connect(&node);
    let (old, _) = client.get_release(&origin);
    client.get_packages(&origin, &old);
    // Simulate a disk that stalls while the node saves the parsed metadata: opening a FIFO for writing blocks until
    // there is a reader.
    let pipe = node.dir().join("cache/catalogue/roots.log");
    node.wait_for(|| pipe.exists());
    std::fs::remove_file(&pipe).unwrap();
    run_command(Command::new("mkfifo").arg(&pipe));
    node.get(&other.url(RELEASE_PATH));
    node.wait_for(|| node.status()["repos"].as_array().is_some_and(|repos| repos.len() == 2));
    publish_deb_repository(&origin, 2, &[("hello", &second)]);
    std::thread::scope(|scope| {
        let refresh = scope.spawn(|| new_client_gets_updated_repository(&node, &origin, &second));
        node.wait_for(|| origin.download_count(RELEASE_PATH) == 2);
        let only_cached = node.get_with_headers(&origin.url(RELEASE_PATH), &["Cache-Control: only-if-cached"]);
        assert!(String::from_utf8(only_cached.body).unwrap().contains(&old));
        let moved = pipe.with_extension("moved");
        std::fs::rename(&pipe, &moved).unwrap();
        let _reader = std::fs::File::options().read(true).write(true).open(&moved).unwrap();
        assert!(refresh.join().unwrap());
    });
}

#[test]
fn repository_that_sends_chunked_metadata_is_updated() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let publish = |day: u8, hello: &[u8]| {
        publish_deb_repository(&origin, day, &[("hello", hello)]);
        for path in [RELEASE_PATH, PACKAGES_PATH] {
            origin.put(path, origin.page(path).with_misbehaviour(Misbehaviour::Chunked));
        }
    };
    publish(1, b"first");
    fetch_metadata(&node, &origin);
    publish(2, b"second");
    node.wait_for(|| new_client_gets_updated_repository(&node, &origin, b"second"));
}

/// Returns whether a new client gets the complete second generation.
fn new_client_gets_updated_repository(node: &Node, origin: &Origin, hello: &[u8]) -> bool {
    let mut client = Client::connect(node);
    let (digest, day) = client.get_release(origin);
    day == 2 && client.get_packages(origin, &digest) == sha256_hex(hello)
}

#[test]
fn lagging_mirror_does_not_roll_back_a_repository() {
    let current = Origin::start();
    let lagging = Origin::start();
    let first = pseudo_random_bytes(1, 50_000);
    let second = pseudo_random_bytes(2, 50_000);
    publish_deb_repository(&current, 2, &[("hello", &second)]);
    publish_deb_repository(&lagging, 1, &[("hello", &first)]);
    let repo_config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", current.url("/d"), lagging.url("/d"));
    let node = Node::start(&[current.address(), lagging.address()], &repo_config);
    let mut client = Client::connect(&node);
    let (digest, day) = client.get_release(&current);
    assert_eq!(day, 2);
    client.get_packages(&current, &digest);
    current.set_down(true);
    for _ in 0..3 {
        assert_eq!(client.get_release(&current), (digest.clone(), 2));
        assert_eq!(client.get_packages(&current, &digest), sha256_hex(&second));
    }
}

#[test]
fn hook_gets_the_older_metadata_of_its_mirror_and_other_clients_keep_the_newer() {
    for is_named in [false, true] {
        let [own, other] = [(); 2].map(|()| Origin::start());
        let config = format!("[repos.lab]\nupstreams = {:?}\n", [other.url("/d"), own.url("/d")]);
        let node = Node::start(&[own.address(), other.address()], if is_named { &config } else { "" });
        for mirror in [&own, &other] {
            publish_deb_repository(mirror, 2, &[("hello", b"bad update")]);
        }
        let mut client = Client::connect(&node);
        let (digest, _) = client.get_release(&own);
        client.get_packages(&own, &digest);

        publish_deb_repository(&own, 1, &[("hello", b"good build")]);
        assert_eq!(client.get_release(&own).1, 2, "{is_named}");
        for mirror in [&own, &other, &own] {
            let path = format!("/-/live/{}{RELEASE_PATH}", mirror.address());
            assert_eq!(node.get(&path).body, *mirror.page(RELEASE_PATH).body, "{is_named}");
        }
    }
}

#[test]
fn hook_gets_the_restored_index_of_a_source_without_a_release_file() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    for (content, date) in [("bad", "Tue, 03 Jan 2023 03:04:05 GMT"), ("good", "Mon, 02 Jan 2023 03:04:05 GMT")] {
        origin.put("/flat/Packages.gz", Page::new(content.into()).with_last_modified(date));
        assert_eq!(node.get(&format!("/-/live/{}/flat/Packages.gz", origin.address())).body, content.as_bytes());
    }
}

#[test]
fn hook_notices_a_rollback_on_a_server_whose_304_has_no_validator() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let get_release = || node.get(&format!("/-/live/{}{RELEASE_PATH}", origin.address())).body;
    publish_deb_repository(&origin, 2, &[("hello", b"bad update")]);
    origin.put(RELEASE_PATH, Page { etag: None, ..origin.page(RELEASE_PATH) });
    assert_eq!(get_release(), *origin.page(RELEASE_PATH).body);

    publish_deb_repository(&origin, 1, &[("hello", b"good build")]);
    origin
        .put(RELEASE_PATH, origin.page(RELEASE_PATH).without_validators().with_misbehaviour(Misbehaviour::NotModified));
    assert_eq!(get_release(), *origin.page(RELEASE_PATH).body);
}

#[test]
fn metadata_behind_a_redirect_can_change_without_another_size_or_date() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let redirect = Misbehaviour::MovedTo(origin.url("/storage"));
    origin.put("/repodata/repomd.xml", Page::new(Vec::new()).with_misbehaviour(redirect));
    for revision in [1, 2] {
        let repomd = repomd_xml(Some(revision), "repodata/primary.xml", b"index").into_bytes();
        origin.put("/storage", Page::new(repomd.clone()));
        assert_eq!(node.get(&format!("/-/live/{}/repodata/repomd.xml", origin.address())).body, repomd);
    }
}

#[test]
fn update_is_withdrawn_only_by_the_mirror_that_supplied_it() {
    for mirrors_preserve_dates in [true, false] {
        let first = Origin::start();
        let supplier = Origin::start();
        let publish = |origin: &Origin, day: u8, copied_in: u16| {
            publish_deb_repository(origin, day, &[("hello", &pseudo_random_bytes(day.into(), 1000))]);
            if !mirrors_preserve_dates {
                let date = format!("Mon, 01 Dec 2025 10:{copied_in}:00 GMT");
                origin.put(RELEASE_PATH, origin.page(RELEASE_PATH).with_last_modified(&date));
            }
        };
        let config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", first.url("/d"), supplier.url("/d"));
        let mut node = Node::start(&[first.address(), supplier.address()], &config);
        let day_served = |node: &Node| {
            let mut client = Client::connect(node);
            let (digest, day) = client.get_release(&first);
            client.get_packages(&first, &digest);
            day
        };
        publish(&supplier, 3, 10);
        assert_eq!(day_served(&node), 3);
        node.stop();
        node.run();
        publish(&first, 1, 20);
        assert_eq!(day_served(&node), 3);
        publish(&supplier, 2, 30);
        assert_eq!(day_served(&node), 2, "{mirrors_preserve_dates}");
    }
}

#[test]
fn newer_metadata_from_another_mirror_is_served_when_the_requested_mirror_lags() {
    let lagging = Origin::start();
    let current = Origin::start();
    let body = |day: u8| pseudo_random_bytes(u64::from(day), 50_000);
    let repo_config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", lagging.url("/d"), current.url("/d"));
    for origin in [&lagging, &current] {
        publish_deb_repository(origin, 2, &[("hello", &body(2))]);
    }
    let node = Node::start(&[lagging.address(), current.address()], &repo_config);
    let mut client = Client::connect(&node);
    let (digest, _) = client.get_release(&lagging);
    client.get_packages(&lagging, &digest);
    publish_deb_repository(&lagging, 1, &[("hello", &body(1))]);
    publish_deb_repository(&current, 3, &[("hello", &body(3))]);
    let (digest, day) = client.get_release(&lagging);
    assert_eq!((day, client.get_packages(&lagging, &digest)), (3, sha256_hex(&body(3))));
}

#[test]
fn prefetcher_downloads_a_changed_file_only_if_a_client_has_requested_its_previous_version() {
    let origin = Origin::start();
    let contents = "/d/dists/stable/main/Contents-amd64";
    let node = Node::start(&[origin.address()], "");
    let publish = |day: u8| {
        publish_deb_repository(&origin, day, &[("hello", &[day])]);
        let body = format!("bin/p{day} admin/p{day}\n").into_bytes();
        let page = origin.page(RELEASE_PATH);
        let line = format!(" {} {} main/Contents-amd64\n", sha256_hex(&body), body.len());
        let release = Page::new([&page.body, line.as_bytes()].concat());
        origin.put(RELEASE_PATH, release.with_last_modified(&format!("{} GMT", http_date(day))));
        origin.put(contents, Page::new(body));
    };
    publish(1);
    fetch_metadata(&node, &origin);
    assert_eq!(node.get(&origin.url(contents)).status, 200);
    for day in 2..=3 {
        publish(day);
        run_command(&mut node.command(&["prefetch", "run"]));
        assert_eq!((origin.download_count(PACKAGES_PATH), origin.download_count(contents)), (day.into(), 2));
    }
}
