//! Tests proxy loops. Every kind of loop is detected before a request has gone round it twice. If Squid is part of the
//! loop, the client is still served.

use std::process::Output;

use imirror_tests::http::{Response, request};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{start_site, start_site_at_addresses};
use imirror_tests::squid::{Squid, deploy_file, free_loopback_addresses, generated_squid_config};

const DEB_PATH: &str = "/pool/a_1.0_amd64.deb";

fn body_text(response: &Response) -> String {
    String::from_utf8_lossy(&response.body).into_owned()
}

/// Counts the lines that contain `text` in the access log of a stopped node.
fn logged_request_count(node: &Node, text: &str) -> usize {
    let log = std::fs::read_to_string(node.dir().join("state/access.log")).unwrap_or_default();
    log.lines().filter(|line| line.contains(text)).count()
}

#[test]
fn request_that_already_passed_through_the_site_is_refused() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    origin.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 1000)));
    origin.put("/index.html", Page::new(b"hello".to_vec()));
    let id = nodes[0].status()["site"]["id"].as_str().unwrap().to_owned();
    let site_id = format!("CDN-Loop: a.example.org, imirror-{id}; n=1");
    let loop_headers =
        ["Via: 1.1 squid (squid/5.7), 1.1 lab1 (imirror)", "Via: 1.1 lab2 (imirror), 1.1 squid (squid/5.7)", &site_id];
    for header in loop_headers {
        for path in [DEB_PATH, "/index.html"] {
            let response = nodes[0].get_with_headers(&origin.url(path), &[header]);
            assert_eq!(response.status, 508, "{header} {path}: {}", body_text(&response));
            assert!(body_text(&response).contains("forwarding loop"), "{}", body_text(&response));
            assert!(origin.requests(path).is_empty());
        }
        let tunnel = nodes[0].request("CONNECT", "example.org:443", "example.org:443", &[header]);
        assert_eq!(tunnel.status, 508, "{header}: {}", body_text(&tunnel));
    }
    // Nodes of other sites, and other proxies with the same name as this node, do not indicate a loop.
    for header in ["Via: 1.1 lab7 (imirror), 1.1 lab1 (squid)", "CDN-Loop: imirror-0000000000000000"] {
        assert_eq!(nodes[0].get_with_headers(&origin.url(DEB_PATH), &[header]).status, 200, "{header}");
        assert_eq!(nodes[0].get_with_headers(&origin.url("/index.html"), &[header]).status, 200, "{header}");
    }
    let [package, page] = [DEB_PATH, "/index.html"].map(|path| origin.requests(path)[0].headers.clone());
    assert_eq!(package["via"], format!("1.1 imirror-{id} (imirror)"));
    assert_eq!(package["cdn-loop"], format!("imirror-{id}"));
    assert!(package.values().all(|value| !value.contains("lab1")), "{package:?}");
    assert!(page["via"].starts_with("1.1 lab7 (imirror), ") && page["cdn-loop"].ends_with(&id), "{page:?}");
}

/// Returns the error message of a node that refuses to start.
fn startup_error_message(node: &Node) -> String {
    let Output { status, stderr, .. } = node.command(&["run"]).output().unwrap();
    assert!(!status.success());
    String::from_utf8(stderr).unwrap()
}

#[test]
fn node_refuses_to_be_its_own_proxy_or_mirror() {
    let address = reserve_loopback_port();
    let output = startup_error_message(&Node::new(address, &[], &format!("proxy = \"http://{address}\"\n")));
    assert!(output.contains(&format!("`[upstream] proxy` = {address} is this node itself")), "{output}");

    // The parent proxy has a host name that resolves to the node itself.
    let node = Node::start_at(address, &[], &format!("proxy = \"http://localhost:{}\"\n", address.port()));
    for response in [
        node.get("http://repo.example.org/a_1_all.deb"),
        node.get("http://repo.example.org/"),
        node.request("CONNECT", "repo.example.org:443", "repo.example.org:443", &[]),
        node.request("GET", "/HTTPS///repo.example.org/a_1_all.deb", &address.to_string(), &[]),
    ] {
        assert_eq!(response.status, 502, "{}", body_text(&response));
        assert!(body_text(&response).contains("belongs to this node itself"), "{}", body_text(&response));
    }
    drop(node);

    let config = format!("[repos.lab]\nupstreams = [\"http://{address}/lab\"]\n");
    let mut node = Node::start_at(address, &[&address.to_string()], &config);
    let response = node.request("GET", "/lab/a_1_all.deb", &address.to_string(), &[]);
    assert_eq!(response.status, 403, "{}", body_text(&response));
    assert!(body_text(&response).contains("belongs to this node itself"), "{}", body_text(&response));
    node.stop();
    assert_eq!(logged_request_count(&node, "a_1_all.deb"), 1);
}

#[test]
fn loop_between_two_nodes_is_detected() {
    // Test two nodes of the same site, and then nodes of different sites.
    for is_same_site in [true, false] {
        let addresses = free_loopback_addresses(2);
        let proxy = |index: usize| format!("proxy = \"http://{}\"\n", addresses[1 - index]);
        let mut nodes = if is_same_site {
            start_site_at_addresses(&addresses, &[], proxy)
        } else {
            let node = |index: usize| {
                let name = ["lab1", "lab2"][index];
                let mut node = Node::new(addresses[index], &[], &proxy(index)).with_env_var("IMIRROR_NAME", name);
                node.run();
                node
            };
            vec![node(0), node(1)]
        };
        for (target, is_tunnel) in [
            ("http://repo.example.org/a_1_all.deb", false),
            ("http://repo.example.org/index.html", false),
            ("/HTTPS///repo.example.org/b_1_all.deb", false),
            ("repo.example.org:443", true),
        ] {
            let method = if is_tunnel { "CONNECT" } else { "GET" };
            let response = nodes[0].request(method, target, "repo.example.org", &[]);
            // The status depends on the URL: for content that is not part of a repository, the node forwards the next
            // hop's loop error (508) unchanged.
            assert!(matches!(response.status, 502 | 508), "{target}: {} {}", response.status, body_text(&response));
            let output = body_text(&response);
            assert!(output.contains("loop") || output.contains(" 502"), "{target}: {output}");
        }
        nodes.iter_mut().for_each(Node::stop);
        let logged_requests: usize = nodes.iter().map(|node| logged_request_count(node, "repo.example.org")).sum();
        // The upper bound allows for the nodes' background checks of the failed upstream host, which loop and are
        // logged like client requests.
        assert!((8..=24).contains(&logged_requests), "{logged_requests} log lines for four requests; each loops once");
    }
}

#[test]
#[ignore = "needs Squid"]
fn loop_between_a_node_and_squid_is_detected() {
    for has_loop_prevention in [true, false] {
        let origin = Origin::start();
        let mut squid = Squid::new();
        let proxy = format!("proxy = \"http://{}\"\n", squid.address());
        let mut nodes = start_site_at_addresses(&free_loopback_addresses(2), &[origin.address()], |_| proxy.clone());
        let lines = generated_squid_config(&nodes[0], &[]);
        // Remove the Squid settings that prevent the loop, so that the nodes have to detect it.
        let lines: String = lines
            .lines()
            .filter(|line| has_loop_prevention || !line.contains(" deny imirror_"))
            .map(|line| format!("{line}\n"))
            .collect();
        squid.configure(&format!("{lines}http_access allow localhost\n"));
        squid.run();
        for number in 0..8 {
            let path = format!("/pool/p{number}_1_amd64.deb");
            let body = pseudo_random_bytes(number, 10_000);
            origin.put(&path, Page::new(body.clone()));
            let response = squid.get(&origin.url(&path));
            assert_eq!(
                (response.status, response.body == body),
                (200, true),
                "{has_loop_prevention}: {}",
                body_text(&response)
            );
            assert_eq!(origin.requests(&path).len(), 1);
            let through_node = origin.requests(&path)[0].headers["via"].contains("(imirror)");
            assert_eq!(
                through_node, has_loop_prevention,
                "Squid goes direct for the node if configured, otherwise for the client"
            );
        }
        nodes.iter_mut().for_each(Node::stop);
        for number in 0..8 {
            let logged_requests: usize =
                nodes.iter().map(|node| logged_request_count(node, &format!("/p{number}_1_amd64.deb"))).sum();
            // Without the settings that prevent the loop, Squid tries both nodes. Each node contacts Squid, which
            // forwards to the node responsible for the package.
            assert!(
                logged_requests == 1 || !has_loop_prevention && logged_requests <= 4,
                "{has_loop_prevention}: {logged_requests} requests"
            );
        }
    }
}

#[test]
#[ignore = "needs Squid"]
fn loop_through_a_squid_rewrite_is_detected() {
    let origin = Origin::start();
    let mut squid = Squid::new();
    let proxy = format!("proxy = \"http://{}\"\n", squid.address());
    let mut nodes = start_site_at_addresses(&free_loopback_addresses(1), &[origin.address()], |_| proxy.clone());
    let program = format!("{} squid-rewrite --node {}", squid.imirror_binary_for_squid(), nodes[0].address());
    let lines = deploy_file("rewrite.conf", &[("/usr/bin/imirror squid-rewrite", &program)]);
    squid.configure(&format!("{lines}http_access allow localhost\n"));
    squid.run();
    let body = pseudo_random_bytes(1, 10_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    let response = squid.get(&origin.url(DEB_PATH));
    assert_eq!((response.status, response.body == body), (200, true), "{}", body_text(&response));
    assert_eq!(origin.requests(DEB_PATH).len(), 1);
    assert!(origin.requests(DEB_PATH)[0].headers["via"].contains("(imirror), 1.1 squid.example.org"));
    let direct =
        request(squid.address(), "GET", &origin.url("/b_1_all.deb"), origin.address(), &["Via: 1.1 lab9 (imirror)"]);
    assert_eq!(direct.status, 404);
    nodes[0].stop();
    assert_eq!(logged_request_count(&nodes[0], DEB_PATH), 1);
    assert_eq!(logged_request_count(&nodes[0], "b_1_all.deb"), 0, "a node's request is never sent to a node");
}

/// If Squid strips `Via` and has no settings that prevent the loop, the `CDN-Loop` header still reveals it.
#[test]
#[ignore = "needs Squid"]
fn loop_is_detected_when_squid_hides_via() {
    let origin = Origin::start();
    let mut squid = Squid::new();
    let proxy = format!("proxy = \"http://{}\"\n", squid.address());
    let mut nodes = start_site_at_addresses(&free_loopback_addresses(2), &[origin.address()], |_| proxy.clone());
    let lines = generated_squid_config(&nodes[0], &[]);
    let lines: String =
        lines.lines().filter(|line| !line.contains(" deny imirror_")).map(|line| format!("{line}\n")).collect();
    squid.configure(&format!("{lines}via off\nrequest_header_access Via deny all\nhttp_access allow localhost\n"));
    squid.run();
    let body = pseudo_random_bytes(1, 10_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    let response = squid.get(&origin.url(DEB_PATH));
    assert_eq!((response.status, response.body == body), (200, true), "{}", body_text(&response));
    assert_eq!(origin.requests(DEB_PATH).len(), 1);
    nodes.iter_mut().for_each(Node::stop);
    let logged_requests: usize = nodes.iter().map(|node| logged_request_count(node, DEB_PATH)).sum();
    // Squid tries both nodes. Each node contacts Squid, which forwards to the node responsible for the package.
    assert!((2..=4).contains(&logged_requests), "{logged_requests} requests");
}
