//! Tests what an operator sees of a whole site: nodes that are down, the list of cached files, and site-wide
//! statistics.

use std::os::unix::fs::PermissionsExt;

use imirror_tests::browser::Browser;
use imirror_tests::http::Connection;
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::site::{live_node_count, start_site};
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use serde_json::{Value, json};

use super::appearance::check_appearance;

fn output_of(node: &Node, arguments: &[&str]) -> String {
    let output = node.command(arguments).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn fetch_page_text(node: &Node, path: &str) -> String {
    String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap()
}

/// Returns the name and the state of each node that is down.
fn down_nodes(node: &Node) -> Value {
    let down = node.status()["site"]["down"].as_array().cloned().unwrap_or_default();
    down.iter().map(|node| json!([node["name"], node["state"]])).collect()
}

fn download_repeatedly(node: &Node, url: &str, times: usize) {
    (0..times).for_each(|_| assert_eq!(node.get(url).status, 200, "{url}"));
}

#[test]
fn stopped_node_stays_listed_across_restarts_until_it_is_removed() {
    let origin = Origin::start();
    let mut nodes = start_site(3, &origin);
    nodes[2].stop();
    nodes[0].wait_for(|| down_nodes(&nodes[0]) == json!([["lab3", "stopped"]]));
    nodes[0].stop();
    nodes[0].run();
    nodes[..2].iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    assert_eq!(down_nodes(&nodes[0]), json!([["lab3", "stopped"]]));
    let table = output_of(&nodes[0], &["nodes"]);
    let line = table.lines().find(|line| line.starts_with("lab3")).expect("the stopped node is listed");
    assert!(line.contains(" stopped ") && line.contains(&imirror_tests::node::built_version()), "{table}");
    assert!(output_of(&nodes[0], &["status"]).contains("2 of 3 nodes up"));
    assert!(fetch_page_text(&nodes[0], "/-/metrics").contains("imirror_site_nodes_down 1"));

    assert!(output_of(&nodes[0], &["nodes", "remove", "lab2"]).contains("lab2 is running"));
    assert!(output_of(&nodes[0], &["nodes", "remove", ""]).contains("no node that is down"));
    assert!(output_of(&nodes[0], &["nodes", "remove", "lab3"]).contains("Removed lab3"));
    nodes[..2].iter().for_each(|node| node.wait_for(|| down_nodes(node) == json!([])));
    // A node that is being uninstalled removes itself before it stops.
    assert!(output_of(&nodes[1], &["nodes", "remove", "--self"]).contains("Removed lab2"));
    nodes[1].stop();
    nodes[0].wait_for(|| live_node_count(&nodes[0]) == 1 && down_nodes(&nodes[0]) == json!([]));
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn list_and_why_commands_find_files_on_all_nodes_by_package_name() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    let layer = format!("/v2/team/app/blobs/sha256:{}", sha256_hex(&pseudo_random_bytes(3, 3000)));
    let wheel = "/whl/NumPy_Extra-2.1-py3-none-any.whl";
    origin.put("/pool/vlc_3.0_amd64.deb", Page::new(pseudo_random_bytes(1, 1000)));
    origin.put("/pool/vlc-data_3.0_all.deb", Page::new(pseudo_random_bytes(2, 2000)));
    origin.put(&layer, Page::new(pseudo_random_bytes(3, 3000)));
    origin.put(wheel, Page::new([b"PK\x03\x04".to_vec(), pseudo_random_bytes(4, 4000)].concat()));
    for node in &nodes {
        download_repeatedly(node, &origin.url("/pool/vlc_3.0_amd64.deb"), 1);
        node.wait_for_objects(1);
        download_repeatedly(node, &origin.url("/pool/vlc_3.0_amd64.deb"), 2);
    }
    ["/pool/vlc-data_3.0_all.deb", &layer, wheel]
        .iter()
        .for_each(|path| download_repeatedly(&nodes[1], &origin.url(path), 1));
    let list = |arguments: &[&str], field: &str| -> Value {
        let listing: Value =
            serde_json::from_str(&output_of(&nodes[0], &[&["list", "--json"], arguments].concat())).unwrap();
        listing["files"].as_array().unwrap().iter().map(|file| file[field].clone()).collect()
    };
    nodes[0].wait_for(|| list(&["--sort", "size"], "bytes") == json!([4004, 3000, 2000, 1000]));
    assert_eq!(list(&["--sort", "size", "--reverse", "--limit", "2"], "bytes"), json!([1000, 2000]));
    nodes[0].wait_for(|| list(&["VLC", "--sort", "hits"], "hits") == json!([5, 0]));
    assert_eq!(list(&["vlc:amd64"], "copies"), json!([2]));
    assert_eq!(list(&["*.whl"], "name"), json!(["NumPy_Extra-2.1-py3-none-any.whl"]));
    assert!(output_of(&nodes[0], &["list", "--limit", "1"]).contains("Showing 1 of at least 4 files"));
    assert!(output_of(&nodes[0], &["list", "gimp"]).contains("No cached file matches gimp"));
    for (name, expected) in [("numpy-extra", wheel), ("numpy", wheel), ("App:1.2", &layer), ("C-DAT", "vlc-data_3.0")] {
        let explanation = output_of(&nodes[0], &["why", name]);
        assert!(explanation.contains(expected), "{name}: {explanation}");
    }
    assert!(!output_of(&nodes[0], &["why", "VLC"]).contains("vlc-data"), "a complete name excludes partial matches");

    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/files?pattern=vlc&sort=size", nodes[0].address()));
    let names = "[...document.querySelectorAll('#files tbody a')].map((link) => link.textContent)";
    assert_eq!(browser.eval(names), json!(["vlc-data_3.0_all.deb", "vlc_3.0_amd64.deb"]));
    let reversed = browser.eval("document.querySelector('[aria-sort=descending] a').href");
    browser.open(reversed.as_str().unwrap());
    assert_eq!(browser.eval(names), json!(["vlc_3.0_amd64.deb", "vlc-data_3.0_all.deb"]));
    check_appearance(&mut browser, "files");
    let explanation = browser.eval("document.querySelector('#files tbody a').href");
    browser.open(explanation.as_str().unwrap());
    assert!(
        browser.element_text(".facts").contains("lab2") && !browser.element_text(".facts").contains("for 127.0.0.1")
    );
    check_appearance(&mut browser, "why");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

/// Returns the requests, bytes sent and bytes saved of a table on the open page: summed over its rows, and in its
/// footer.
fn table_sums(browser: &mut Browser, section: &str) -> Value {
    browser.eval(&format!(
        "['tbody tr', '.total'].map((rows) => [1, 2, 3].map((column) =>
           [...document.querySelectorAll('#{section} ' + rows)]
             .reduce((sum, row) => sum + Number(row.cells[column].dataset.value), 0)))"
    ))
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn site_statistics_add_up_even_while_a_node_is_down() {
    let origin = Origin::start();
    let mut nodes = start_site(3, &origin);
    let url = origin.url("/pool/vlc_3.0_amd64.deb");
    origin.put("/pool/vlc_3.0_amd64.deb", Page::new(pseudo_random_bytes(1, 1_000_000)));
    for node in &nodes[1..] {
        download_repeatedly(node, &url, 3);
        node.wait_for(|| node.status()["clients"][0]["requests"] == 3);
    }
    // The first node has served nothing, so all statistics that it shows come from its peers.
    nodes[0].wait_for(|| nodes[0].status()["popular"][0]["copies"].as_u64() >= Some(2));
    let saved = nodes[1..].iter().map(|node| node.status()["traffic"]["bytes_saved"].as_u64().unwrap()).sum::<u64>();
    let totals = json!([6, 6_000_000, saved]);
    let mut browser = Browser::start();
    let mut check_statistics = |node: &Node| {
        node.wait_for(|| node.status()["site"]["servers"][0]["requests"] == 6);
        let open = |browser: &mut Browser, path: &str| browser.open(&format!("http://{}/-/{path}", node.address()));
        open(&mut browser, "");
        assert_eq!(browser.eval("Number(document.querySelector('.headline').dataset.value)"), saved);
        open(&mut browser, "savings");
        for section in ["servers", "days"] {
            assert_eq!(table_sums(&mut browser, section), json!([totals, totals]), "{section}");
        }
        let today = table_sums(&mut browser, "hours");
        assert_eq!(today[0], today[1]);
        open(&mut browser, "machines");
        assert_eq!(table_sums(&mut browser, "clients"), json!([totals, totals]));
        let series: Value = serde_json::from_str(&fetch_page_text(node, "/-/api/history?span=month")).unwrap();
        assert!(series["upstream"].as_array().unwrap().iter().any(|rate| rate.as_u64() > Some(0)), "{series}");
    };
    check_statistics(&nodes[0]);
    nodes[1].stop();
    nodes[2].kill();
    nodes[0].stop();
    nodes[0].run();
    check_statistics(&nodes[0]);
    // When the stopped node returns, the statistics stay the same and no traffic is counted twice.
    nodes[1].run();
    nodes[0].wait_for(|| live_node_count(&nodes[0]) == 2);
    check_statistics(&nodes[0]);
}

#[test]
fn abandoned_request_for_a_page_is_not_client_traffic() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    let node = &nodes[0];
    let address = nodes[0].address();
    // The node requests the traffic history from its peer, so pausing the peer delays the response.
    nodes[1].signal("-STOP");
    node.wait_for(|| {
        Connection::open(&address).send(&format!("GET /-/api/history?span=hour HTTP/1.1\r\nHost: {address}\r\n\r\n"));
        !fetch_page_text(node, "/-/metrics").contains("imirror_client_aborts_total 0")
    });
    nodes[1].signal("-CONT");
    let status = node.status();
    assert_eq!([&status["traffic"]["requests"], &status["clients"]], [&json!(0), &Value::Null]);
}

#[test]
fn copy_count_of_a_popular_package_falls_after_a_purge() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    let url = origin.url("/pool/vlc_3.0_amd64.deb");
    origin.put("/pool/vlc_3.0_amd64.deb", Page::new(pseudo_random_bytes(1, 1000)));
    nodes.iter().for_each(|node| download_repeatedly(node, &url, 1));
    let all_nodes_report = |copies: u64| {
        let reported: Vec<Value> = nodes.iter().map(|node| node.status()["popular"][0]["copies"].clone()).collect();
        reported == [copies, copies]
    };
    nodes[0].wait_for(|| all_nodes_report(2));
    assert!(nodes[0].command(&["purge", &url]).output().unwrap().status.success());
    nodes[0].wait_for(|| all_nodes_report(0));
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn web_ui_pages_are_readable_and_tables_stay_sorted_during_live_updates() {
    let origin = Origin::start();
    let mut nodes = start_site(3, &origin);
    let request_file = |node: &Node, name: &str, size: usize| {
        let path = format!("/pool/{name}_1_amd64.deb");
        origin.put(&path, Page::new(pseudo_random_bytes(size as u64, size)));
        download_repeatedly(node, &origin.url(&path), 1);
    };
    request_file(&nodes[1], "%3Cimg%20src=x%3E", 900);
    request_file(&nodes[2], "large", 2_000_000);
    request_file(&nodes[0], "medium", 30_000);
    origin.put("/diary.html", Page::new(b"private".to_vec()));
    download_repeatedly(&nodes[0], &origin.url("/diary.html"), 1);
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/-/activity", nodes[0].address()));
    let sizes = "[...document.querySelectorAll('#requests tbody tr')].map((row) => row.cells[2].dataset.value).join()";
    browser.eval("document.querySelectorAll('#requests thead button')[2].click()");
    browser.wait_for(&format!("{sizes} === '2000000,30000,900'"));
    request_file(&nodes[1], "later", 50_000);
    browser.wait_for(&format!("{sizes} === '2000000,50000,30000,900'"));
    let requests = browser.element_text("#requests");
    assert!(
        requests.contains("<img src=x>") && !requests.contains("diary") && !requests.contains("localhost"),
        "{requests}"
    );

    nodes[2].stop();
    browser.open(&format!("http://{}/-/", nodes[0].address()));
    browser
        .wait_for("/Needs attention[^]*2 of 3 nodes[^]*lab3 stopped/.test(document.querySelector('#state').innerText)");
    browser.wait_for("document.querySelector('#clients').innerText.includes('localhost')");
    assert_eq!(
        browser.eval("['alive', 'stopped'].map((it) => document.querySelectorAll('#map .' + it).length)"),
        json!([2, 1])
    );
    for path in ["", "activity", "machines", "site", "savings", "repositories"] {
        browser.open(&format!("http://{}/-/{path}", nodes[0].address()));
        check_appearance(&mut browser, &format!("three-nodes-{path}"));
    }
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

#[test]
fn other_users_can_read_what_the_web_ui_shows_but_change_nothing() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    origin.put("/pool/vlc_3.0_amd64.deb", Page::new(pseudo_random_bytes(1, 1000)));
    download_repeatedly(&node, &origin.url("/pool/vlc_3.0_amd64.deb"), 2);
    let public_socket = node.dir().join("state/control.sock.public");
    // The node starts to serve clients before it creates this socket.
    node.wait_for(|| {
        std::fs::metadata(&public_socket).is_ok_and(|socket| socket.permissions().mode() & 0o777 == 0o666)
    });
    // Removing the control socket's file simulates another user, who has no permission to use that socket.
    std::fs::remove_file(node.dir().join("state/control.sock")).unwrap();
    for arguments in [&["status"][..], &["nodes"], &["clients"], &["list"], &["why", "vlc"]] {
        assert!(node.command(arguments).output().unwrap().status.success(), "{}", output_of(&node, arguments));
    }
    let explanation = output_of(&node, &["why", "vlc"]);
    assert!(!explanation.contains("for 127.0.0.1") && explanation.contains("as root"), "{explanation}");
    for arguments in [&["purge", "http://example.org/a.deb"][..], &["drain"], &["nodes", "remove", "--self"]] {
        let output = std::process::Command::new(imirror_binary())
            .args(arguments)
            .arg("--socket")
            .arg(&public_socket)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
    }
    // The read-only control socket for other local users shows the same data as the web UI. The node therefore does not
    // create it if `clients.allow` excludes the node's own machine.
    let restricted_node = Node::start_at(reserve_loopback_port(), &[], "[clients]\nallow = [\"192.0.2.0/24\"]\n");
    assert!(restricted_node.dir().join("state/control.sock").exists());
    assert!(!restricted_node.dir().join("state/control.sock.public").exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn corrupt_package_is_reported_as_a_checksum_mismatch_and_fails_doctor_strict() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    publish_deb_repository(&origin, 1, &[("tool", &pseudo_random_bytes(1, 3000))]);
    fetch_metadata(&node, &origin);
    let path = pool_path("tool");
    origin.put(&path, Page::new(pseudo_random_bytes(2, 3000)));
    node.get(&origin.url(&path));
    node.wait_for(|| output_of(&node, &["status"]).contains("checksum mismatch at"));
    assert!(!output_of(&node, &["status"]).contains("UNREACHABLE"));
    assert!(fetch_page_text(&node, "/-/metrics").contains("imirror_upstreams_unreachable 0"));
    let strict = node.doctor_with_arguments(&["--strict"]);
    let findings = String::from_utf8_lossy(&strict.stdout);
    assert!(
        strict.status.code() == Some(4) && findings.contains("warn  upstream        checksum mismatch"),
        "{strict:?}"
    );
    // Without `--strict`, only failed checks determine the exit code. Unrelated checks can fail on this machine.
    assert_eq!(node.doctor().status.success(), !findings.contains("FAIL"));
}
