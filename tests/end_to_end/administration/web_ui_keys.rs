//! Tests that by default visitors see only totals and health, and that the printed link opens the details.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use imirror_tests::browser::Browser;
use imirror_tests::http::Response;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};

const PACKAGE: &str = "/customer/payroll_1_all.deb";

/// Starts a node with the default `web_ui`, through which a client has used a repository with a secret path.
fn used_node() -> (Node, Origin) {
    let origin = Origin::start();
    let mut node = Node::new(reserve_loopback_port(), &["127.0.0.1"], "").with_visitors();
    node.run();
    let release = format!("Suite: a\nDate: Sun, 01 Nov 2026 09:00:00 UTC\nSHA256:\n {} 1 Packages\n", "0".repeat(64));
    for (path, content) in [("/customer/dists/a/Release", release), (PACKAGE, "content".into())] {
        origin.put(path, Page::new(content.into_bytes()));
        assert_eq!(
            node.get_with_headers(&origin.url(path), &["User-Agent: libdnf (Zorblax 43; a; Linux.x86_64)"]).status,
            200
        );
    }
    node.wait_for(|| stdout(&node, &["status", "--json"]).contains("Zorblax"));
    (node, origin)
}

fn stdout(node: &Node, arguments: &[&str]) -> String {
    String::from_utf8(node.command(arguments).output().unwrap().stdout).unwrap()
}

fn get(node: &Node, path: &str, headers: &[&str]) -> Response {
    node.request("GET", path, &node.address(), headers)
}

fn has_details(text: &[u8]) -> bool {
    ["customer", "payroll", "Zorblax"].iter().any(|detail| String::from_utf8_lossy(text).contains(detail))
}

fn key_in(text: &str) -> String {
    text.split_once("/-/?key=").unwrap().1.split_whitespace().next().unwrap().to_owned()
}

/// Returns the initial event and the first update of an event stream.
fn two_events(node: &Node, path: &str) -> Vec<String> {
    let mut stream = TcpStream::connect(node.address()).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", node.address()).unwrap();
    let lines = BufReader::new(stream).lines();
    lines.map(Result::unwrap).filter(|line| line.starts_with("data: ")).take(2).collect()
}

#[test]
fn visitor_gets_totals_and_a_key_opens_the_details() {
    let (node, _origin) = used_node();
    let key = key_in(&stdout(&node, &["site", "show"]));
    let [cookie, forged] = ["", "1"].map(|prefix| format!("Cookie: imirror_key={prefix}{key}"));
    for (paths, status) in [
        ("/-/ /-/api/status /-/metrics", 200),
        ("/-/activity /-/files /-/machines /-/repositories /-/why?name=pay /-/api/list /-/api/status?clients=all", 403),
    ] {
        for path in paths.split(' ') {
            for response in [get(&node, path, &[]), get(&node, path, &[&forged])] {
                assert_eq!((response.status, has_details(&response.body)), (status, false), "{path}");
                assert!(status == 200 || String::from_utf8_lossy(&response.body).contains("imirror site show"));
            }
            node.wait_for(|| has_details(&get(&node, path, &[&cookie]).body));
        }
    }
    for path in ["/", "/-/site", "/-/savings", "/-/clients", "/-/api/health", "/-/api/history?span=hour"] {
        let response = get(&node, path, &[]);
        assert_eq!((response.status, has_details(&response.body)), (200, false), "{path}");
    }
    assert!(String::from_utf8_lossy(&get(&node, "/-/metrics", &[]).body).contains("{root=\"127.0.0.1/"));
    for (query, expected) in [(String::new(), false), (format!("?key={key}"), true)] {
        let events = two_events(&node, &format!("/-/api/events{query}"));
        assert_eq!(Vec::from_iter(events.iter().map(|event| has_details(event.as_bytes()))), [expected; 2]);
    }
    assert_eq!(node.request("POST", "/-/api/purge?prefix=http", &node.address(), &[&cookie]).status, 404);
}

#[test]
fn printed_link_sets_a_cookie_that_reaches_neither_upstream_nor_the_access_log() {
    let (mut node, origin) = used_node();
    let key = key_in(&node.log());
    let response = get(&node, &format!("/-/?key={key}"), &[]);
    assert!(response.header("set-cookie").unwrap().starts_with(&format!("imirror_key={key}; Path=/-/;")));

    let path = "/other_1_all.deb";
    origin.put(path, Page::new(vec![1]));
    let mirror_url = origin.url(path).replace("http:/", "");
    for target in [format!("/-/live{mirror_url}"), mirror_url] {
        get(&node, &target, &[&format!("Cookie: a=1; imirror_key={key}")]);
    }
    let requests = origin.requests(path);
    assert!(!requests.is_empty() && requests.iter().all(|it| !format!("{:?}", it.headers).contains(&key)));
    node.stop();
    assert!(!std::fs::read_to_string(node.dir().join("state/access.log")).unwrap().contains(&key));
}

#[test]
#[ignore = "needs chromium-headless-shell"]
fn browser_keeps_the_key_for_live_updates_and_other_pages() {
    let (node, _origin) = used_node();
    let mut browser = Browser::start();
    for (query, is_visitor) in [(String::new(), true), (format!("?key={}", key_in(&node.log())), false)] {
        browser.open(&format!("http://{}/-/{query}", node.address()));
        browser.wait_for("document.getElementById('live').textContent === 'Live'");
        assert_eq!(browser.element_text("main").contains("imirror site show"), is_visitor);
        assert_eq!(browser.eval("location.search"), "");
    }
    browser.open(&format!("http://{}/-/files", node.address()));
    assert!(browser.element_text("main").contains("payroll"));
}

#[test]
fn user_of_the_public_socket_is_a_visitor() {
    let (node, _origin) = used_node();
    let socket = node.dir().join("state/control.sock.public");
    let run = |arguments: &[&str]| node.command(arguments).arg("--socket").arg(&socket).output().unwrap();
    let status = run(&["status"]).stdout;
    assert!(!has_details(&status) && String::from_utf8_lossy(&status).contains("with sudo"));
    for arguments in [&["clients"][..], &["list"], &["why", "pay"], &["lookup", "http://example.org/a"]] {
        let output = run(arguments);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("sudo"), "{output:?}");
    }
}
