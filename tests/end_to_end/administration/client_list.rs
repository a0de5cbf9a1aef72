//! Tests how an administrator finds one client among many, and that a client's mistakes raise no alarm.

use std::io::{Read, Write};
use std::net::TcpListener;

use imirror_tests::browser::Browser;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{live_node_count, start_site};
use serde_json::{Value, json};

use super::appearance::check_appearance;

const CRAFTED_NAME: &str = "<img src=x>\u{1b}[2J\u{9b}";

fn output_of(node: &Node, arguments: &[&str]) -> String {
    String::from_utf8(node.command(arguments).output().unwrap().stdout).unwrap()
}

fn clients(node: &Node, arguments: &[&str]) -> Vec<Value> {
    let output: Value = serde_json::from_str(&output_of(node, &[&["clients", "--json"], arguments].concat())).unwrap();
    output["clients"].as_array().unwrap().clone()
}

fn page_text(node: &Node, path: &str) -> String {
    String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap()
}

/// Restarts the node with saved statistics of `count` clients. Every fifth client has a fixed list, every tenth has an
/// old version, and client N was last seen N hours ago. The addresses are loopback addresses, starting at 127.1.0.0.
fn restart_with_clients(mut node: Node, count: u32) -> Node {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let times: String = (0..u64::from(count)).map(|i| format!("@{}\n", now - i * 3600)).collect();
    std::fs::write(node.dir().join("times"), times).unwrap();
    let mut date = std::process::Command::new("date");
    let times = date.args(["-u", "+%FT%TZ", "-f"]).arg(node.dir().join("times")).output().unwrap().stdout;
    let client = |(i, last_seen): (u32, &str)| {
        let systems = ["Debian bookworm", "Ubuntu noble", "Fedora Linux 42", CRAFTED_NAME];
        let version = if i % 10 == 1 { "0.0.9" } else { env!("CARGO_PKG_VERSION") };
        json!({
            "name": std::net::Ipv4Addr::from(0x7f01_0000 + i), "last_seen": last_seen,
            "requests": 40 + i, "bytes": u64::from(i % 97 + 3) << 22, "bytes_saved": u64::from(i % 97) << 22,
            "system": systems[i as usize % 4], "follows_site": i % 5 != 0, "client_version": (i % 5 != 0).then_some(version),
        })
    };
    let saved: Value = (0..).zip(str::from_utf8(&times).unwrap().lines()).map(client).collect();
    node.stop();
    std::fs::write(node.dir().join("state/clients"), saved.to_string()).unwrap();
    // Keep the reverse lookups of these addresses away from this machine's name server.
    node = node.with_env_var("RES_OPTIONS", "attempts:0");
    node.run();
    node
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn one_client_among_200_is_found_and_shows_its_activity_without_file_names() {
    let origin = Origin::start();
    let retired = reserve_loopback_port().to_string();
    let node = restart_with_clients(Node::start(&[origin.address(), &retired], ""), 199);
    origin.put("/pool/secret-tool_1_amd64.deb", Page::new(pseudo_random_bytes(1, 3_000_000)));
    (0..3).for_each(|_| assert_eq!(node.get(&origin.url("/pool/secret-tool_1_amd64.deb")).status, 200));
    let metadata = format!("http://{retired}/ubuntu/dists/jammy-updates/InRelease");
    assert_eq!(node.get_with_headers(&metadata, &["User-Agent: Debian APT-HTTP/1.3 (2.4.13)"]).status, 502);
    node.wait_for(|| clients(&node, &["localhost"]).iter().any(|client| client["requests"] == 4));

    let filters: [(&[&str], usize); 6] = [
        (&[], 200),
        (&["127.1.0.1"], 1),
        (&["--system", "ubuntu"], 51),
        (&["--outdated"], 20),
        (&["--silent"], 31),
        (&["--fixed-list", "--silent"], 6),
    ];
    for (arguments, count) in filters {
        assert_eq!(clients(&node, arguments).len(), count, "{arguments:?}");
    }
    for arguments in [&["clients"][..], &["clients", "--json"], &["status", "--json"]] {
        assert!(!output_of(&node, arguments).contains(['\u{1b}', '\u{9b}']), "{arguments:?}");
    }
    assert_eq!(clients(&node, &["127.1.0.3"])[0]["system"], CRAFTED_NAME);
    let details = output_of(&node, &["clients", "127.0.0.1"]);
    assert!(details.contains("Ubuntu jammy") && details.contains("the connection was refused"), "{details}");

    let mut browser = Browser::start();
    let rows = "document.querySelectorAll('#clients tbody tr').length";
    browser.open(&format!("http://{}/-/machines", node.address()));
    assert!(browser.element_text(".pages").contains("200 clients, page 1 of 4") && browser.eval(rows) == 50);
    assert!(browser.element_text("#clients").contains("<img src=x>"));
    check_appearance(&mut browser, "200-clients");
    let follow = |browser: &mut Browser, link: &str| {
        let url = browser.eval(&format!("document.querySelector('{link}').href"));
        browser.open(url.as_str().unwrap());
    };
    follow(&mut browser, "[rel=next]");
    assert!(browser.element_text(".pages").contains("page 2 of 4"));
    let submitted_url = browser.eval(
        "const form = document.querySelector('.filters');
         form.system.value = 'Ubuntu noble';
         form.outdated.click();
         form.action + '?' + new URLSearchParams(new FormData(form))",
    );
    browser.open(submitted_url.as_str().unwrap());
    // The filter must survive a live update, which replaces the table.
    browser.eval("document.querySelector('#clients table').dataset.initial = 1");
    browser.wait_for("!document.querySelector('#clients table').dataset.initial");
    assert!(browser.element_text(".pages").contains("10 of 200 clients") && browser.eval(rows) == 10);

    browser.open(&format!("http://{}/-/", node.address()));
    browser.eval("document.querySelector('#notes').open = true");
    let state = browser.element_text("#state");
    assert!(state.contains("Healthy") && state.contains(&format!("localhost requested {retired}")), "{state}");
    assert!(state.contains("hooks use plain HTTP"), "{state}");
    check_appearance(&mut browser, "200-clients-overview");
    follow(&mut browser, "#state li a");
    let cached = "[...document.querySelectorAll('#client-requests tbody tr')].reduce((sum, row) => sum + +row.cells[1].innerText, 0)";
    assert_eq!(browser.eval(cached), 2);
    let text = browser.element_text("main");
    assert!(text.contains(&retired) && !text.contains("secret-tool") && !text.contains("InRelease"), "{text}");
    check_appearance(&mut browser, "one-client");
    assert_eq!(browser.console_errors(), Vec::<String>::new());
}

#[test]
fn all_10000_clients_of_a_peer_can_be_searched_and_a_page_stays_small() {
    let origin = Origin::start();
    let site = start_site(2, &origin).into_iter().zip([0, 10_000]);
    let nodes: Vec<Node> = site.map(|(node, count)| restart_with_clients(node, count)).collect();
    nodes.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    origin.put("/a_1_all.deb", Page::new(pseudo_random_bytes(1, 1000)));
    assert_eq!(nodes[1].get(&origin.url("/a_1_all.deb")).status, 200);
    for node in &nodes {
        node.wait_for(|| page_text(node, "/-/machines").contains("10,001 clients, page 1 of 201"));
        assert!(page_text(node, "/-/machines").len() < 64 * 1024);
        // A peer drops out of the list if its status reports are ten seconds late, even if an earlier list was complete.
        node.wait_for(|| matches!(&clients(node, &["127.1.39.15"])[..], [row] if row["requests"] == 40 + 9999));
    }
    let activity: Value = serde_json::from_str(&page_text(&nodes[0], "/-/api/client?127.0.0.1")).unwrap();
    assert_eq!(activity["requests"][0]["from_upstream"], 1);
}

#[test]
fn list_of_clients_is_complete_once_a_silent_peer_responds_again() {
    let origin = Origin::start();
    let site = start_site(2, &origin).into_iter().zip([0, 1500]);
    let nodes: Vec<Node> = site.map(|(node, count)| restart_with_clients(node, count)).collect();
    let viewer = &nodes[0];
    viewer.wait_for(|| {
        let status: Value = serde_json::from_str(&page_text(viewer, "/-/api/status")).unwrap();
        status["site"]["nodes"][1]["report"]["clients"][0].is_object()
    });
    nodes[1].signal("-STOP");
    page_text(viewer, "/-/machines");
    nodes[1].signal("-CONT");
    viewer.wait_for(|| page_text(viewer, "/-/machines").contains("1,500 clients"));
}

#[test]
fn machine_keeps_its_row_at_a_new_address_and_node_until_it_is_removed() {
    let origin = Origin::start();
    origin.put("/a_1_all.deb", Page::new(pseudo_random_bytes(1, 1000)));
    let mut nodes = start_site(2, &origin);
    for (node, address) in [(&nodes[0], "127.0.0.2"), (&nodes[0], "127.0.0.3"), (&nodes[1], "127.0.0.1")] {
        let urls = ["-/machine?token", &format!("{}/a_1_all.deb", origin.address())];
        let mut curl = std::process::Command::new("curl");
        curl.args(["-qf", "--noproxy", "*", "--interface", address]);
        assert!(
            curl.args(urls.map(|path| format!("http://{}/{path}", node.address()))).output().unwrap().status.success()
        );
    }
    nodes[0].wait_for(|| matches!(&clients(&nodes[0], &[])[..], [row] if row["requests"] == 3));
    let id = clients(&nodes[0], &[])[0]["machine_id"].as_str().unwrap().to_owned();
    assert!(page_text(&nodes[1], "/-/nodes").contains(&id));

    let remove = |name| nodes[0].command(&["clients", "remove", name]).output().unwrap().status.code();
    assert_eq!([remove("127.0.0"), remove(&id), remove(&id)], [Some(1), Some(0), Some(1)]);
    nodes[1].stop();
    nodes[1].run();
    assert!(nodes.iter().all(|node| clients(node, &[]).is_empty()));
}

#[test]
fn server_that_has_never_worked_is_a_note_and_one_that_stops_working_is_an_alarm() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let retired = reserve_loopback_port().to_string();
    let address = server.local_addr().unwrap().to_string();
    let node = Node::start(&[&address, &retired], "");
    // While no server has worked, the node probably has no internet access.
    assert_eq!(node.get(&format!("http://{retired}/a_1_all.deb")).status, 502);
    for output in [page_text(&node, "/-/"), output_of(&node, &["status"])] {
        assert!(output.contains("uplink may be down") && !output.contains("never worked"), "{output}");
    }
    let responds_once = std::thread::spawn(move || {
        let (mut stream, _) = server.accept().unwrap();
        assert!(stream.read(&mut [0; 4096]).unwrap() > 0);
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx").unwrap();
    });
    assert_eq!(node.get(&format!("http://{address}/file")).status, 200);
    responds_once.join().unwrap();

    assert_eq!(node.get(&format!("http://{retired}/a_1_all.deb")).status, 502);
    node.wait_for(|| output_of(&node, &["status"]).contains("which has never worked"));
    let findings = output_of(&node, &["doctor"]);
    assert!(findings.contains("note  client ") && !findings.contains("warn  upstream"), "{findings}");
    assert!(page_text(&node, "/-/").contains("Healthy"));

    assert_eq!(node.get(&format!("http://{address}/a_1_all.deb")).status, 502);
    node.wait_for(|| page_text(&node, "/-/").contains(&format!("cannot reach {address}")));
    assert!(page_text(&node, "/-/").contains("</div><ul class=notes>"), "notes are outside the alarm's box");
    assert!(!output_of(&node, &["status"]).contains(&format!("requested {address}")));
}

#[test]
fn probes_of_the_setup_script_are_not_errors_and_a_switch_to_a_fixed_list_shows_at_once() {
    let origin = Origin::start();
    let retired = reserve_loopback_port().to_string();
    let node = Node::start(&[origin.address(), &retired], "");
    assert!(page_text(&node, "/by-digest/").contains("ALGORITHM:HEX"));
    page_text(&node, &format!("/-/proxy.pac?http://{retired}/"));
    origin.put("/a_1_all.deb", Page::new(pseudo_random_bytes(1, 1000)));
    assert_eq!(node.get(&origin.url("/a_1_all.deb")).status, 200);
    node.wait_for(|| node.status()["traffic"]["misses"] == 1 && clients(&node, &[]).len() == 1);
    assert_eq!(node.status()["traffic"]["errors"], 0);
    assert!(page_text(&node, "/-/").contains("Healthy"));

    node.request("GET", "/-/nodes?nonce=1", &node.address(), &["User-Agent: imirror-client/0.1.0"]);
    page_text(&node, "/-/proxy.pac");
    assert_eq!(clients(&node, &[])[0]["follows_site"], true);
    assert!(page_text(&node, "/-/proxy.pac?fixed-list").contains("FindProxyForURL"));
    assert_eq!(clients(&node, &[])[0]["follows_site"], false);
}

#[test]
fn download_from_a_throttled_mirror_is_explained_on_another_node() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    let path = "/pool/secret-tool_1_amd64.deb";
    origin.put(path, Page::new(pseudo_random_bytes(1, 6000)).with_misbehaviour(Misbehaviour::TrickleFrom(0)));
    assert_eq!(site[0].get(&origin.url(path)).status, 200);

    let viewer = &site[1];
    viewer.wait_for(|| output_of(viewer, &["status"]).contains(" for upstream 127.0.0.1"));
    let outputs = [&["clients"][..], &["clients", "127.0.0.1"]].map(|arguments| output_of(viewer, arguments));
    let pages = ["/-/machines", "/-/machines?search=127.0.0.1"].map(|path| page_text(viewer, path));
    for text in outputs.iter().chain(&pages) {
        assert!(text.contains("upstream 127.0.0.1") && text.contains("B/s") && !text.contains("secret"), "{text}");
    }
    viewer.wait_for(|| page_text(viewer, "/-/activity").contains("Rate per download"));
    viewer.wait_for(|| output_of(viewer, &["why", "secret-tool"]).contains("downloaded from upstream, took "));
    assert!(output_of(viewer, &["why", "secret-tool"]).contains("the transfer from 127.0.0.1 took "));
}

#[test]
fn slow_download_with_credentials_does_not_reveal_its_host() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let path = "/pool/tool_1_amd64.deb";
    origin.put(path, Page::new(pseudo_random_bytes(1, 6000)).with_misbehaviour(Misbehaviour::TrickleFrom(0)));
    assert_eq!(node.get_with_headers(&origin.url(path), &["Authorization: Basic YTpi"]).status, 200);
    node.wait_for(|| node.status()["slow_clients"][0]["cause"] == "upstream");
    assert_eq!(node.status()["slow_clients"][0]["source"], "");
    assert_eq!(node.status()["upstream_rates"], Value::Null);
}

#[test]
fn latest_report_of_a_bypass_is_shown_on_every_node_and_survives_a_restart() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    let report = |node: &Node, counts: &str| {
        node.request("GET", &format!("/-/setup-report?{counts}"), &node.address(), &[]).status
    };
    assert_eq!(report(&site[0], "cached=2&proxy=1&upstream=1&private=1"), 200);
    assert_eq!(report(&site[0], "cached=many"), 400);
    site[0].stop();
    site[0].run();
    // When a node rejoins, its peer briefly uses the status report from before the restart again.
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    for node in &site {
        node.wait_for(|| clients(node, &["--bypassing"]).len() == 1);
        for text in [output_of(node, &["clients"]), page_text(node, "/-/machines?bypassing=on"), page_text(node, "/-/")]
        {
            assert!(text.contains("proxy or firewall blocks") && text.contains("no_proxy"), "{text}");
        }
        let page = page_text(node, "/-/");
        assert!(
            page.contains("reported just now that a repository") || page.contains("ago that a repository"),
            "{page}"
        );
        assert!(!page.contains("cannot download"), "{page}");
        assert!(page_text(node, "/-/metrics").contains("imirror_site_clients_bypassing{reason=\"proxy\"} 1\n"));
    }
    assert_eq!(report(&site[1], "cached=2&excluded=1&private=1"), 200);
    site.iter().for_each(|node| node.wait_for(|| clients(node, &["--bypassing"]).is_empty()));
}
