//! Tests a real pip that uses the node as its package index. The upstream index either has digests in its file paths or
//! does not.

use std::path::Path;
use std::process::Command;

use imirror_tests::http::Response;
use imirror_tests::local_proxy::LocalProxy;
use imirror_tests::node::{Node, flip_byte};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::repositories::build_wheel;
use imirror_tests::site::start_site_with_one_full_disk;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use tempfile::TempDir;

use super::https_origin::start_origin_and_node;

/// Installs the module with pip from an index served by the node or local proxy at `cache`. On failure, returns pip's
/// output.
fn pip_install(cache: &str, index: &str, name: &str) -> Result<(), String> {
    let dir = TempDir::new().unwrap();
    let index = format!("http://{cache}/HTTPS///{index}");
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "install", "--no-cache-dir", "--disable-pip-version-check", "--retries", "0"]);
    pip.args(["--no-deps", "--index-url", &index, "--target"]).arg(dir.path()).arg(name);
    let installed = pip.env("PIP_CONFIG_FILE", "/dev/null").output().expect("python3 is installed");
    let output = String::from_utf8_lossy(&installed.stderr).into_owned();
    let data = std::fs::read(dir.path().join(name).join("data")).map_err(|_| output)?;
    assert!(data == pseudo_random_bytes(1, 400_000), "the installed content differs");
    Ok(())
}

#[test]
#[ignore = "needs pip"]
fn pip_gets_an_index_and_its_files_from_the_node() {
    let (origin, node, _dir) = start_origin_and_node();
    let (bytes, digest_dir) = build_wheel("lab");
    let file = format!("/packages/{digest_dir}/lab-1.0-py3-none-any.whl");
    origin.put(&file, Page::new(bytes.clone()));
    let link = format!("<a href=\"{}#sha256={}\">lab-1.0-py3-none-any.whl</a>", origin.url(&file), sha256_hex(&bytes));
    let page = Page::new(format!("<!DOCTYPE html><html><body>{link}</body></html>").into());
    origin.put("/simple/lab/", page.with_header("Content-Type: text/html"));
    let index = format!("{}/simple/", origin.address());
    for _ in 0..2 {
        assert_eq!(pip_install(&node.address(), &index, "lab"), Ok(()));
    }
    assert_eq!(origin.body_bytes_sent(&file), bytes.len(), "two clients, one download");
    assert_eq!(origin.requests("/simple/lab/").len(), 2, "the index is revalidated each time");
    // While the Python package index is down, both the project's index page and its wheel come from the cache.
    origin.set_down(true);
    assert_eq!(pip_install(&node.address(), &index, "lab"), Ok(()));
    origin.set_down(false);

    // A browser gets the index page with its original links.
    let page = format!("/HTTPS///{index}lab/");
    let browser_response = node.request("GET", &page, &node.address(), &["Accept: text/html,application/xhtml+xml"]);
    assert!(String::from_utf8(browser_response.body).unwrap().contains(&link));
    // The response to a request with a password is never cached.
    let request_count = origin.requests("/simple/lab/").len();
    let accept = "Accept: application/vnd.pypi.simple.v1+json";
    let headers = [accept, "Authorization: Basic bGFiOng="];
    let private_response = node.request("GET", &page, &node.address(), &headers);
    assert!(String::from_utf8(private_response.body).unwrap().contains("href=\"/HTTPS///"));
    assert_eq!(origin.requests("/simple/lab/")[request_count].headers["authorization"], "Basic bGFiOng=");
}

#[test]
#[ignore = "needs pip"]
fn pip_installs_through_the_local_proxy_with_and_without_the_node() {
    let (origin, mut node, dir) = start_origin_and_node();
    let proxy = LocalProxy::start(&node, &dir.path().join("ca.pem"));
    let (bytes, digest_dir) = build_wheel("lab");
    let name = "lab-1.0-py3-none-any.whl";
    let file = format!("/packages/{digest_dir}/{name}");
    origin.put(&file, Page::new(bytes.clone()));
    let listed =
        serde_json::json!({"filename": name, "url": origin.url(&file), "hashes": {"sha256": sha256_hex(&bytes)}});
    let page = serde_json::json!({"meta": {"api-version": "1.0"}, "name": "lab", "files": [listed]}).to_string();
    origin.put(
        INDEX_PAGE_PATH,
        Page::new(page.clone().into()).with_header("Content-Type: application/vnd.pypi.simple.v1+json"),
    );
    let install = || pip_install(proxy.address(), &format!("{}/simple/", origin.address()), "lab");
    assert_eq!([install(), install()], [Ok(()), Ok(())]);
    assert_eq!(
        [origin.body_bytes_sent(&file), origin.body_bytes_sent(INDEX_PAGE_PATH)],
        [bytes.len(), page.len()],
        "{}",
        proxy.log()
    );
    assert_eq!(origin.requests(INDEX_PAGE_PATH).len(), 2, "the page is revalidated");
    node.stop();
    assert_eq!(install(), Ok(()));
    assert!(proxy.log().contains(&node.address()), "the log names the node that failed: {}", proxy.log());
}

#[test]
#[ignore = "needs pip"]
fn wheel_is_verified_against_the_digest_on_its_index_page() {
    let (origin, node, _dir) = start_origin_and_node();
    let (bytes, _) = build_wheel("lab");
    let name = "lab-1.0-py3-none-any.whl";
    let file = format!("/whl/{name}");
    let publish_page = |fragment: &str| {
        let page = format!("<a href='../{name}{fragment}'>{name}</a>");
        origin.put("/whl/lab/", Page::new(page.into()).with_header("Content-Type: text/html"));
    };
    let index = format!("{}/whl/", origin.address());
    let wrong = [&bytes[..bytes.len() - 1], b"x"].concat();
    publish_page(&format!("#sha256={}", sha256_hex(&bytes)));
    origin.put(&file, Page::new(wrong));
    let refused = pip_install(&node.address(), &index, "lab").unwrap_err();
    assert!(!refused.is_empty());
    origin.put(&file, Page::new(bytes.clone()));
    for fragment in [&*format!("#sha256={}", sha256_hex(&bytes)), ""] {
        publish_page(fragment);
        assert_eq!(pip_install(&node.address(), &index, "lab"), Ok(()), "{fragment}");
    }
    assert_eq!(
        origin.requests(&file).iter().filter(|request| request.sent == bytes.len()).count(),
        2,
        "one corrupt download and one correct download"
    );
}

#[test]
#[ignore = "needs pip"]
fn wheel_cached_without_its_page_is_verified_once_the_cached_page_is_served() {
    let (origin, mut node, _dir) = start_origin_and_node();
    let (bytes, _) = build_wheel("lab");
    let file = "/whl/lab-1.0-py3-none-any.whl";
    let link = format!("<a href='{file}#sha256={}'>lab</a>", sha256_hex(&bytes));
    origin.put("/whl/lab/", Page::new(link.into()).with_header("Content-Type: text/html"));
    let get = |node: &Node, path: &str| {
        let target = format!("/HTTPS///{}{path}", origin.address());
        node.request("GET", &target, &node.address(), &["User-Agent: pip/23.0"])
    };
    assert_eq!(get(&node, "/whl/lab/").status, 200);
    node.wait_for_objects(1);
    node.stop();
    node.run();

    // The restarted node knows no digest, so it caches the damaged wheel and adds it to the fast path.
    let damaged = [&bytes[..bytes.len() - 1], b"x"].concat();
    origin.put(file, Page::new(damaged.clone()).with_header("Cache-Control: max-age=3600"));
    assert!(get(&node, file).body == damaged);
    node.wait_for_objects(2);
    (0..3).for_each(|_| assert!(get(&node, file).body == damaged));

    origin.put(file, Page::new(bytes.clone()));
    let page = get(&node, "/whl/lab/");
    assert!(page.header("cache-status").unwrap().contains("fwd-status=304"), "{page:?}");
    assert!(get(&node, file).body == bytes);
}

/// A file that does not match the digest in its path is never stored.
#[test]
#[ignore = "needs pip"]
fn wheel_that_contradicts_the_digest_in_its_path_is_not_cached() {
    let (origin, node, _dir) = start_origin_and_node();
    let (bytes, digest_dir) = build_wheel("lab");
    let file = format!("/packages/{digest_dir}/lab-1.0-py3-none-any.whl");
    let mut damaged = bytes.clone();
    damaged[1000] ^= 1;
    let target = format!("/HTTPS///{}{file}", origin.address());
    origin.put(&file, Page::new(damaged));
    let response = node.request("GET", &target, &node.address(), &[]);
    assert!(response.status != 200 || !response.complete);
    assert!(node.cached_object_paths().is_empty());
    origin.put(&file, Page::new(bytes.clone()).with_misbehaviour(Misbehaviour::CutAt(200_000, 2)));
    assert_eq!(node.request("GET", &target, &node.address(), &[]).body, bytes);
    assert!(Path::new(&node.cached_object_paths()[0]).exists());
}

const INDEX_PAGE_PATH: &str = "/simple/lab/";
const ACCEPT_JSON: &str = "Accept: application/vnd.pypi.simple.v1+json";

/// Requests `INDEX_PAGE_PATH` of a plain HTTP index, as an installer does.
fn get_index_page(node: &Node, index: &Origin, headers: &[&str]) -> Response {
    node.request("GET", &format!("/{}{INDEX_PAGE_PATH}", index.address()), &node.address(), headers)
}

fn start_index_and_node(page: Page) -> (Origin, Node) {
    let index = Origin::start();
    index.put(INDEX_PAGE_PATH, page);
    let node = Node::start(&[index.address()], "");
    (index, node)
}

#[test]
fn damaged_cached_index_page_is_downloaded_again_in_the_same_request() {
    // Test both sizes, because the node verifies a short cached object when it opens it, and a long object while it
    // reads it.
    for length in [1000, 500_000] {
        let text = vec![b'x'; length];
        let (index, mut node) = start_index_and_node(Page::new(text.clone()));
        assert_eq!(get_index_page(&node, &index, &[ACCEPT_JSON]).status, 200);
        node.stop();
        flip_byte(&node.cached_object_paths()[0], length as u64 - 1);
        node.run();
        for _ in 0..2 {
            let response = get_index_page(&node, &index, &[ACCEPT_JSON]);
            assert!(
                response.status == 200 && response.complete && response.body == text,
                "{length}: {}",
                response.status
            );
        }
        assert_eq!(index.body_bytes_sent(INDEX_PAGE_PATH), 2 * length);
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_serves_an_index_page_from_upstream_or_a_peer() {
    let index = Origin::start();
    let text = vec![b'x'; 200_000];
    index.put(INDEX_PAGE_PATH, Page::new(text.clone()));
    let [holder, full] = start_site_with_one_full_disk(&[index.address()], |node| node);
    for node in [&holder, &full] {
        assert!(get_index_page(node, &index, &[ACCEPT_JSON]).body == text);
    }
    index.set_down(true);
    // The node that has cached the index page announces it to its peers after a short delay.
    full.wait_for(|| get_index_page(&full, &index, &[ACCEPT_JSON]).body == text);
}

#[test]
fn purged_index_page_is_not_served_while_upstream_is_down() {
    let (index, node) = start_index_and_node(Page::new(Vec::new()));
    let forms = [ACCEPT_JSON, "User-Agent: pip/20.0"];
    for form in forms {
        index.put(INDEX_PAGE_PATH, Page::new(form.into()));
        assert_eq!(get_index_page(&node, &index, &[form]).status, 200);
    }
    assert!(node.command(&["purge", &index.url(INDEX_PAGE_PATH)]).output().unwrap().status.success());
    index.set_down(true);
    for form in forms {
        assert_ne!(get_index_page(&node, &index, &[form]).status, 200, "{form}");
    }
}

#[test]
fn oversized_or_deeply_nested_index_page_gets_502() {
    // The 65 concatenated gzip members decompress to 65 MiB.
    let member = Command::new("sh").args(["-c", "head -c 1048576 /dev/zero | gzip"]).output().unwrap().stdout;
    let too_long = Page::new(member.repeat(65)).with_header("Content-Encoding: gzip");
    let too_deep = Page::new(format!("{{{}", "[".repeat(100)).into());
    for (page, reason) in [(too_long, "after decompression"), (too_deep, "levels of JSON nesting")] {
        let (index, node) = start_index_and_node(page);
        let refused = get_index_page(&node, &index, &[ACCEPT_JSON]);
        assert_eq!(refused.status, 502, "{reason}");
        assert!(String::from_utf8_lossy(&refused.body).contains(reason), "{reason}");
    }
}

#[test]
fn links_to_other_hosts_are_not_rewritten_in_a_password_protected_index_page() {
    let other = "<a href='https://files.example.org/b.whl'>";
    let (index, node) = start_index_and_node(Page::new(format!("<a href='/a.whl'>{other}").into()));
    let response = get_index_page(&node, &index, &[ACCEPT_JSON, "Authorization: Basic bGFiOng="]);
    assert_eq!(String::from_utf8(response.body).unwrap(), format!("<a href='/{}/a.whl'>{other}", index.address()));
}

#[test]
fn unknown_header_reaches_the_index() {
    let (index, node) = start_index_and_node(Page::new("<a href='/a.whl'>".into()));
    assert_eq!(get_index_page(&node, &index, &[ACCEPT_JSON, "X-Customer: a"]).status, 200);
    assert_eq!(index.requests(INDEX_PAGE_PATH)[0].headers["x-customer"], "a");
}

#[test]
fn client_that_accepts_only_html_gets_html() {
    let (index, node) = start_index_and_node(Page::new("<html>".into()).with_header("Content-Type: text/html"));
    let html = "application/vnd.pypi.simple.v1+html";
    for accept in [format!("Accept: {html}"), format!("{ACCEPT_JSON}; q=0, {html}")] {
        assert_eq!(get_index_page(&node, &index, &[&accept]).header("content-type"), Some(html), "{accept}");
    }
    assert!(index.requests(INDEX_PAGE_PATH).iter().all(|request| request.headers["accept"] == "text/html"));
}
