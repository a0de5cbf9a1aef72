//! Tests that a node downloads only the changed chunks of a zchunk index.

use std::path::Path;
use std::process::Command;

use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::site::{configure_site_node, live_node_count, start_site_with_roles};
use imirror_tests::{run_command, sha256_hex};

/// Publishes an index with one chunk for each package, of which every 50th changes each day. Returns its path and content.
fn publish(root: &Path, day: usize) -> (String, Vec<u8>) {
    let package = |number: usize| {
        let version = if number.is_multiple_of(50) { day } else { 0 };
        let text: String = (0..30).map(|part| sha256_hex(format!("{number} {version} {part}").as_bytes())).collect();
        format!(
            "<package type=\"rpm\"><name>p{number}</name><arch>noarch</arch><version ver=\"{version}\" rel=\"1\"/>\
             <checksum type=\"sha256\">{}</checksum><description>{text}</description><size package=\"1\"/>\
             <location href=\"p{number}-{version}-1.noarch.rpm\"/></package>",
            &text[..64]
        )
    };
    let packages: String = (0..2000 + day).map(package).collect();
    std::fs::write(root.join("primary.xml"), format!("<metadata>{packages}</metadata>")).unwrap();
    run_command(Command::new("zck").current_dir(root).args(["--manual-chunk", "--split", "<package ", "primary.xml"]));
    let index = std::fs::read(root.join("primary.xml.zck")).unwrap();
    let digest = sha256_hex(&index);
    let size = index.len();
    let path = format!("repodata/{digest}-primary.xml.zck");
    // nginx derives the entity tag from the length and the second of the last change.
    let repomd = format!(
        "<repomd><data type=\"primary_zck\"><checksum type=\"sha256\">{digest}</checksum><location href=\"{path}\"/>\
         <size>{size}</size></data></repomd>{}",
        "\n".repeat(day)
    );
    std::fs::create_dir_all(root.join("repodata")).unwrap();
    std::fs::write(root.join(&path), &index).unwrap();
    std::fs::write(root.join("repodata/repomd.xml"), repomd).unwrap();
    (path, index)
}

#[test]
#[ignore = "needs nginx and zchunk"]
fn index_is_assembled_from_its_changed_chunks_as_far_as_the_server_supports_ranges() {
    let only_first_range = r#"if ($http_range ~ "^bytes=[1-9].*\d$") { return 500; }"#;
    for (directives, is_saving) in
        [("", true), ("max_ranges 1;", true), ("max_ranges 0;", false), (only_first_range, false)]
    {
        let root = tempfile::tempdir().unwrap();
        let mirror = Nginx::start_mirror(&format!("root {}; {directives}", root.path().display()));
        let node = Node::start(&[&mirror.address().to_string()], "");
        let url = |path: &str| format!("http://{}/{path}", mirror.address());
        let downloaded = || node.status()["traffic"]["bytes_from_upstream"].as_u64().unwrap() as usize;
        for day in 1..=3 {
            let (path, index) = publish(root.path(), day);
            let before = downloaded();
            node.get(&url("repodata/repomd.xml"));
            assert!(node.get_with_headers(&url(&path), &["Range: bytes=0-99"]).body == index[..100]);
            assert!(node.get(&url(&path)).body == index, "{directives}");
            assert_eq!(downloaded() - before < index.len() / 10, is_saving && day > 1, "{directives} on day {day}");
            node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == 2000 + day);
        }
    }
}

#[test]
#[ignore = "needs nginx and zchunk"]
fn mirror_that_sends_only_the_first_range_is_left_for_another() {
    let root = tempfile::tempdir().unwrap();
    let files = Nginx::start_mirror(&format!("root {};", root.path().display()));
    let single = Nginx::start_mirror(&format!(
        r#"if ($http_range ~ "^([^,]*)") {{ set $first $1; }} proxy_set_header Range $first; proxy_pass http://{};"#,
        files.address()
    ));
    let addresses = [&single, &files].map(|mirror| mirror.address().to_string());
    let urls = addresses.each_ref().map(|address| format!("http://{address}"));
    let node = Node::start(&addresses.each_ref().map(String::as_str), &format!("[repos.lab]\nupstreams = {urls:?}\n"));
    let index_requests = || single.requests().iter().filter(|request| request.path.ends_with(".zck")).count();
    for day in 1..=3 {
        let (path, index) = publish(root.path(), day);
        node.get(&format!("{}/repodata/repomd.xml", urls[0]));
        assert!(node.get(&format!("{}/{path}", urls[0])).body == index);
        node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == 2000 + day);
    }
    assert_eq!(node.status()["weak_mirrors"][0]["weaknesses"][0], "single-range");
    assert!(index_requests() <= 4, "the first index, two parts of the next header, and one of its ranges");
}

#[test]
#[ignore = "needs nginx and zchunk"]
fn workstation_downloads_only_the_changed_chunks_although_its_server_has_no_metadata() {
    let root = tempfile::tempdir().unwrap();
    let mirror = Nginx::start_mirror(&format!("root {};", root.path().display()));
    let site = start_site_with_roles(&mirror.address().to_string(), &["server", "workstation"]);
    let workstation = &site[1];
    let url = |path: &str| format!("http://{}/{path}", mirror.address());
    let downloaded_by = |node: &Node| node.status()["traffic"]["bytes_from_upstream"].as_u64().unwrap() as usize;
    let downloaded = || site.iter().map(downloaded_by).sum::<usize>();
    for day in 1..=3 {
        let (path, index) = publish(root.path(), day);
        let before = downloaded();
        workstation.get(&url("repodata/repomd.xml"));
        assert!(workstation.get(&url(&path)).body == index);
        assert_eq!(downloaded() - before < index.len() / 10, day > 1, "day {day}");
        workstation.wait_for(|| workstation.status()["repos"][0]["roots"][0]["packages"] == 2000 + day);
    }
}

#[test]
#[ignore = "needs nginx and zchunk"]
fn workstation_gets_the_index_through_its_server_if_its_own_uplink_fails() {
    let root = tempfile::tempdir().unwrap();
    let mirror = Nginx::start_mirror(&format!("root {};", root.path().display()));
    let upstream = mirror.address().to_string();
    let own_uplink = Nginx::start_mirror(&format!("proxy_pass http://{upstream};"));
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let mut server = configure_site_node(0, &addresses, &[&upstream], "");
    let mut workstation = configure_site_node(1, &addresses, &[&upstream], "")
        .with_env_var("IMIRROR_ROLE", "workstation")
        .with_env_var("IMIRROR_UPSTREAM_PROXY", format!("http://{}", own_uplink.address()));
    server.run();
    workstation.run();
    workstation.wait_for(|| live_node_count(&workstation) == 2);
    let get = |path: &str| workstation.get(&format!("http://{upstream}/{path}"));

    let (path, index) = publish(root.path(), 1);
    get("repodata/repomd.xml");
    assert!(get(&path).body == index);
    workstation.wait_for(|| workstation.status()["repos"][0]["roots"][0]["packages"] == 2001);

    let (path, index) = publish(root.path(), 2);
    get("repodata/repomd.xml");
    workstation.wait_for(|| own_uplink.requests().iter().filter(|it| it.path.ends_with("repomd.xml")).count() >= 2);
    drop(own_uplink);
    assert!(get(&path).body == index);
}
