//! Tests that no corrupt content reaches a client after the node is killed or its cache is damaged.

use imirror_tests::http::Connection;
use imirror_tests::node::{Node, flip_byte};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;

fn start_origin_and_node() -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    (origin, node)
}

#[test]
fn cache_damage_is_repaired_whether_the_node_was_stopped_or_running() {
    let (origin, mut node) = start_origin_and_node();
    let small = pseudo_random_bytes(1, 20_000);
    let large = pseudo_random_bytes(2, 2_000_000);
    let paths = ["/a_1.deb", "/b_1.deb"];
    origin.put(paths[0], Page::new(small.clone()));
    origin.put(paths[1], Page::new(large.clone()));
    let check = |node: &Node| {
        for (path, body) in paths.iter().zip([&small, &large]) {
            let response = node.get(&origin.url(path));
            assert!(response.complete && response.body == *body, "{path}: {} bytes", response.body.len());
        }
    };
    type Damage = fn(&std::path::Path);
    let damages: [Damage; 3] = [
        |path| flip_byte(path, 10_000),
        |path| std::fs::OpenOptions::new().write(true).open(path).unwrap().set_len(5000).unwrap(),
        |path| std::fs::remove_file(path).unwrap(),
    ];
    check(&node);
    for damage in damages {
        node.stop();
        assert_eq!(node.cached_object_paths().len(), 2, "both are stored again");
        node.cached_object_paths().iter().for_each(|path| damage(path));
        node.run();
        check(&node);
    }
    // Restart, so that responses come from the disk and no pending download can replace a file.
    node.stop();
    node.run();
    check(&node);
    node.cached_object_paths().iter().for_each(|path| flip_byte(path, 10_000));
    let verified = node.command(&["verify", "--json"]).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!((report["dropped"].as_u64(), verified.status.code()), (Some(2), Some(4)), "{report}");
    check(&node);
}

#[test]
fn lost_cache_index_is_rebuilt_from_the_cached_files() {
    let (origin, mut node) = start_origin_and_node();
    for i in 0..20 {
        origin.put(&format!("/p{i}_1.deb"), Page::new(pseudo_random_bytes(i, 10_000)));
        assert_eq!(node.get(&origin.url(&format!("/p{i}_1.deb"))).status, 200);
    }
    node.stop();
    std::fs::write(node.dir().join("cache/index.redb"), pseudo_random_bytes(9, 100_000)).unwrap();
    node.run();
    node.wait_for_objects(20);
    for i in 0..20 {
        assert_eq!(node.get(&origin.url(&format!("/p{i}_1.deb"))).body, pseudo_random_bytes(i, 10_000));
    }
    assert_eq!(origin.body_bytes_sent(".deb"), 20 * 10_000);
    node.wait_for(|| node.status()["errors"].to_string().contains("the cache index was unusable"));
    let metrics = node.request("GET", "/-/metrics", &node.address(), &[]);
    assert!(String::from_utf8(metrics.body).unwrap().contains("imirror_faults_total{cause=\"disk\"} 1\n"));
}

#[test]
fn start_and_index_rebuild_keep_foreign_files() {
    let (origin, mut node) = start_origin_and_node();
    origin.put("/a_1.deb", Page::new(pseudo_random_bytes(1, 10_000)));
    assert_eq!(node.get(&origin.url("/a_1.deb")).status, 200);
    node.wait_for_objects(1);
    node.stop();
    let cache = node.dir().join("cache");
    let foreign = [
        "partial/thesis.odt",
        "objects/ab/cdef0123456789abcdef0123456789abcdef01",
        "objects/ab/diary.entry",
        "catalogue/price.list",
        "catalogue/spring.new",
        "private-store/lock",
    ];
    let orphan = format!("objects/ff/{}", "ff".repeat(32));
    std::fs::create_dir(cache.join("private-store")).unwrap();
    for name in foreign.into_iter().chain([orphan.as_str()]) {
        std::fs::write(cache.join(name), "the only copy").unwrap();
    }
    std::fs::remove_file(cache.join("index.redb")).unwrap();
    node.run();
    // The orphan is in the last directory that the rebuild cleans.
    node.wait_for(|| !cache.join(&orphan).exists());
    node.stop();
    for name in foreign {
        assert!(cache.join(name).exists(), "{name}");
    }
}

#[test]
fn fifty_kills_at_random_points_leave_nothing_corrupt() {
    let (origin, mut node) = start_origin_and_node();
    let bodies: Vec<Vec<u8>> = (0..10).map(|i| pseudo_random_bytes(100 + i, 200_000 + 300_000 * i as usize)).collect();
    for (i, body) in bodies.iter().enumerate() {
        origin.put(&format!("/p{i}_1.deb"), Page::new(body.clone()));
    }
    let mut random = pseudo_random_bytes(7, 1000).into_iter();
    let mut next = move |below: usize| {
        let bytes = [random.next().unwrap(), random.next().unwrap()];
        usize::from(u16::from_le_bytes(bytes)) % below
    };
    for _ in 0..50 {
        let mut connections = Vec::new();
        for _ in 0..3 {
            let i = next(10);
            let url = origin.url(&format!("/p{i}_1.deb"));
            let mut connection = Connection::open(&node.address());
            connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address()));
            connections.push((i, connection));
        }
        // Kill the node after one client has read part of its response.
        let (i, connection) = &mut connections[0];
        let (status, _) = connection.read_head().unwrap();
        let part = connection.read(next(bodies[*i].len()));
        assert!(status == 200 && part == bodies[*i][..part.len()]);
        node.kill();
        node.run();
    }
    for (i, body) in bodies.iter().enumerate() {
        let response = node.get(&origin.url(&format!("/p{i}_1.deb")));
        assert!(response.complete && response.body == *body, "object {i}");
    }
    let verified = node.command(&["verify", "--json"]).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!(report["dropped"], 0, "{report}");
}

#[test]
fn cache_stays_within_its_size_limit() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let config = node.dir().join("imirror.toml");
    let text = std::fs::read_to_string(&config).unwrap().replace("1GiB", "5MB");
    std::fs::write(&config, text).unwrap();
    let mut node = node;
    node.stop();
    node.run();
    for i in 0..20 {
        let body = pseudo_random_bytes(i, 1_000_000);
        origin.put(&format!("/p{i}_1.deb"), Page::new(body.clone()));
        assert_eq!(node.get(&origin.url(&format!("/p{i}_1.deb"))).body, body);
    }
    node.stop();
    let stored: u64 = node.cached_object_paths().iter().map(|path| path.metadata().unwrap().len()).sum();
    assert!((2_000_000..=5_000_000).contains(&stored), "{stored}");
}

#[test]
fn startup_fails_if_a_directory_is_in_use_or_a_setting_is_invalid() {
    let (_origin, node) = start_origin_and_node();
    let second = node.command(&["run"]).env("IMIRROR_LISTEN", "127.0.0.1:0").output().unwrap();
    let text = String::from_utf8(second.stderr).unwrap();
    assert!(
        !second.status.success() && text.contains("another imirror process is using the cache directory"),
        "{text}"
    );
    let other_cache = node.dir().join("other-cache");
    let mut third = node.command(&["run"]);
    third.env("IMIRROR_LISTEN", "127.0.0.1:0").env("IMIRROR_CACHE_DIR", other_cache);
    let text = String::from_utf8(third.output().unwrap().stderr).unwrap();
    assert!(text.contains("another imirror is using the state directory"), "{text}");
    assert_eq!(node.status()["node"]["name"], "lab1", "the first node still owns the control socket");
    let port_in_use = node.command(&["run"]).output().unwrap();
    let text = String::from_utf8(port_in_use.stderr).unwrap();
    assert!(!port_in_use.status.success() && text.contains("is another imirror"), "{text}");
    let foreign_address = node.command(&["run"]).env("IMIRROR_LISTEN", "192.0.2.1:3142").output().unwrap();
    let text = String::from_utf8(foreign_address.stderr).unwrap();
    assert!(text.contains("this machine does not have that address"), "{text}");
    let config = node.dir().join("wrong.toml");
    std::fs::write(&config, "name = \"a\"\nlisten_on = 1\n").unwrap();
    let invalid_config = std::process::Command::new(imirror_tests::node::imirror_binary())
        .args(["config", "check", "--config"])
        .arg(&config)
        .output()
        .unwrap();
    let text = String::from_utf8(invalid_config.stderr).unwrap();
    assert_eq!(invalid_config.status.code(), Some(2), "{text}");
    assert!(text.contains("wrong.toml:2: unknown key `listen_on`"), "{text}");
}

#[test]
#[ignore = "needs root"]
fn root_is_warned_if_the_directory_belongs_to_the_service_user() {
    let (_origin, mut node) = start_origin_and_node();
    node.stop();
    std::os::unix::fs::chown(node.dir().join("cache"), Some(12345), None).unwrap();
    node.run();
    let output = node.log();
    assert!(output.contains("belongs to user 12345") && output.contains("systemctl start imirror"), "{output}");
}

#[test]
fn large_packages_in_quick_succession_keep_the_cache_within_its_size() {
    let (origin, mut node) = start_origin_and_node();
    let config = node.dir().join("imirror.toml");
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap().replace("1GiB", "30MiB")).unwrap();
    node.stop();
    node.run();
    let sizes = [5, 8, 10, 12, 16, 20, 24];
    for mib in sizes {
        origin.put(&format!("/p{mib}_1.deb"), Page::new(vec![mib; usize::from(mib) << 20]));
    }
    for mib in sizes.repeat(2) {
        let response = node.get(&origin.url(&format!("/p{mib}_1.deb")));
        assert!(response.complete && response.body.len() == usize::from(mib) << 20);
    }
    // A package can be evicted only once it is in the index, so the cache may briefly hold the last two.
    let stored =
        || -> u64 { node.cached_object_paths().iter().flat_map(|path| path.metadata()).map(|it| it.len()).sum() };
    node.wait_for(|| (1..=30 << 20).contains(&stored()));
}
