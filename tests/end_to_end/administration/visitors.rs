//! Tests what the visitors of the web UI can find, and that the operator's commands find a file in any spelling.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{start_site, start_site_with_config};
use imirror_tests::source_tree::read_source;
use imirror_tests::tls::CertificateAuthority;
use serde_json::Value;

const PASSWORD_HEADER: &str = "Authorization: Basic dXNlcjpwYXNzd29yZA==";
const CACHE_OTHER_CONTENT: &str = "[freshness]\nother = \"rfc9111\"\n";

fn visit(node: &Node, path: &str) -> String {
    String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap()
}

fn run_with_json(node: &Node, arguments: &[&str]) -> Value {
    serde_json::from_slice(&node.command(arguments).arg("--json").output().unwrap().stdout).unwrap()
}

fn cacheable_page(seed: u64) -> Page {
    Page::new(pseudo_random_bytes(seed, 300_000)).with_header("Cache-Control: max-age=1000")
}

#[test]
fn only_the_operator_finds_private_requests_on_any_node() {
    let origin = Origin::start();
    let site = start_site_with_config(2, &origin, CACHE_OTHER_CONTENT);
    let package = "/pool/hello_1_all.deb";
    let release = "/merger/dists/stable/InRelease";
    let page = "/diary/index.html";
    (1..).zip([package, release, page]).for_each(|(seed, path)| origin.put(path, cacheable_page(seed)));
    site[0].get(&origin.url(package));
    site[0].get_with_headers(&origin.url(release), &[PASSWORD_HEADER]);
    site[0].get(&origin.url(page));
    site[0].wait_for_objects(2);
    for node in &site {
        node.wait_for(|| visit(node, "/-/why?name=hello").contains("<dt>requested"));
        for (name, path) in [("InRelease", release), ("index.html", page)] {
            node.wait_for(|| run_with_json(node, &["why", name])["found"][0]["requests"][0]["url"] == origin.url(path));
            let by_name = visit(node, &format!("/-/why?name={name}"));
            assert!(by_name.contains("No node has cached") && !by_name.contains(path), "{by_name}");
            let by_url = visit(node, &format!("/-/why?name={}", origin.url(path)));
            assert!(by_url.contains("<dd>not cached") && !by_url.contains("<dt>requested"), "{by_url}");
        }
    }
}

#[test]
fn status_omits_the_paths_of_private_downloads_and_failures() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], CACHE_OTHER_CONTENT);
    origin.put("/diary/video", cacheable_page(1).with_misbehaviour(Misbehaviour::StallAt(100_000)));
    let mut download = send_get_without_reading(&node, &origin.url("/diary/video"));
    assert!(download.read_head().is_some() && download.read(1000).len() == 1000);
    // The node is not allowed to connect to this server, so these requests fail.
    let forbidden = Origin::start();
    node.get(&forbidden.url("/diary/index.html"));
    node.get_with_headers(&forbidden.url("/merger/a_1_all.deb"), &[PASSWORD_HEADER]);
    node.get(&forbidden.url("/pool/b_1_all.deb"));
    origin.put("/diary/busy", cacheable_page(1).with_status(429).with_header("Retry-After: 60"));
    node.get(&origin.url("/diary/busy"));
    let status = visit(&node, "/-/api/status") + &visit(&node, "/-/api/health");
    assert!(!status.contains("diary") && !status.contains("merger"), "{status}");
    assert!(status.contains(&format!("{:?}", forbidden.url("/"))) && status.contains("/pool/b_1_all.deb"), "{status}");
}

#[test]
fn why_lookup_and_purge_find_a_file_in_the_spelling_of_any_client() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    let typed = origin.url("/pool/g++/g++_1~a_all.deb");
    let spellings = ["/pool/g%2b%2b/g%2b%2b_1%7ea_all.deb", "/pool/g%2B%2B/g%2B%2B_1~a_all.deb"];
    for arguments in [&["purge", &typed][..], &["purge", "--repo", &origin.url("/pool/g++/")]] {
        for (seed, (node, path)) in (1..).zip(site.iter().zip(spellings)) {
            origin.put(path, Page::new(pseudo_random_bytes(seed, 1000)));
            assert_eq!(node.get(&origin.url(path)).status, 200);
            node.wait_for_objects(1);
        }
        assert_eq!(run_with_json(&site[0], &["lookup", &typed])["stored"]["bytes"], 1000);
        assert_eq!(run_with_json(&site[0], &["why", "g++"])["found"].as_array().unwrap().len(), 1);
        let summary = run_with_json(&site[0], arguments);
        assert_eq!(summary["forgotten"], 2, "{arguments:?}: {summary}");
        site.iter().for_each(|node| node.wait_for_objects(0));
    }
}

#[test]
#[ignore = "needs nginx"]
fn documented_nginx_recipe_puts_the_web_ui_behind_https_and_a_login() {
    let node = Node::start(&[], "");
    let authority = CertificateAuthority::default();
    let passwords = node.dir().join("passwords");
    let certificate = node.dir().join("ca.pem");
    std::fs::write(&passwords, "user:{PLAIN}password\n").unwrap();
    std::fs::write(&certificate, authority.pem()).unwrap();
    let manual = read_source("docs/monitoring.md");
    let recipe = manual.split("```").find_map(|block| block.strip_prefix("nginx")).unwrap();
    let recipe = recipe.replace("/etc/nginx/imirror.htpasswd", passwords.to_str().unwrap());
    let nginx = Nginx::start_http2_mirror(&authority, "", &recipe.replace("127.0.0.1:3142", &node.address()));
    let first_line_with = |text: &str, path: &str, header: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-siN", "-m", "60", "--noproxy", "*", "-H", "Host: cache.example.org", "-H", header, "--cacert"])
            .arg(&certificate);
        let mut curl = curl.arg(format!("https://{}{path}", nginx.address())).stdout(Stdio::piped()).spawn().unwrap();
        let line =
            BufReader::new(curl.stdout.take().unwrap()).lines().map(Result::unwrap).find(|line| line.contains(text));
        curl.kill().and_then(|()| curl.wait()).unwrap();
        line.unwrap_or_default()
    };
    assert!(first_line_with("HTTP/", "/-/", "Accept: */*").contains("401"));
    assert!(first_line_with("HTTP/", "/-/", PASSWORD_HEADER).contains("200"));
    assert!(first_line_with("data:", "/-/api/events", PASSWORD_HEADER).contains("Healthy"));
}
