//! Tests how a node handles `GET /by-digest/ALGORITHM:HEX/HOST/PATH`.

use std::thread;

use imirror_tests::http::Response;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Page};
use imirror_tests::{pseudo_random_bytes, sha256_hex};

use super::https_origin::SiteWithHttpsOrigin;

impl SiteWithHttpsOrigin {
    /// Requests `body` from a node by its digest, and names `path` on the origin as the place to download it from.
    fn get(&self, node: usize, body: &[u8], path: &str, headers: &[&str]) -> Response {
        let target = format!("/by-digest/sha256:{}/{}{path}", sha256_hex(body), self.origin.address());
        self.nodes[node].request("GET", &target, &self.nodes[node].address(), headers)
    }

    #[track_caller]
    fn assert_delivers(&self, node: usize, body: &[u8], path: &str) {
        let response = self.get(node, body, path, &[]);
        assert!(response.complete && response.body == body, "{} with {} bytes", response.status, response.body.len());
    }
}

#[test]
fn same_digest_requested_with_different_urls_is_downloaded_once_per_site() {
    let site = SiteWithHttpsOrigin::start(2, "1GiB");
    let body = pseudo_random_bytes(1, 400_000);
    let origin = &site.origin;
    origin.put("/model", Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(origin.url("/blob"))));
    origin.put("/blob", Page::new(body.clone()).with_header("Cache-Control: private"));
    assert!(site.get(0, &body, "/model", &["Authorization: Bearer secret"]).body == body);
    assert!(!origin.requests("/model")[0].headers.contains_key("authorization"));
    site.assert_delivers(1, &body, "/model");
    site.nodes[0].wait_for(|| site.get(0, &body, "/copy", &["Cache-Control: only-if-cached"]).status == 200);
    site.nodes[1].wait_for(|| site.get(1, &body, "/other", &["Cache-Control: only-if-cached"]).status == 200);
    assert_eq!(origin.body_bytes_sent("/blob"), body.len());
}

#[test]
fn content_requested_by_digest_is_not_cached_under_its_source_url() {
    let site = SiteWithHttpsOrigin::start(1, "1GiB");
    let unrelated = pseudo_random_bytes(1, 50_000);
    let genuine = pseudo_random_bytes(2, 50_000);
    let package = "/pool/tool_1.0_all.deb";
    site.origin.put("/planted", Page::new(unrelated.clone()));
    site.origin.put(package, Page::new(genuine.clone()));
    site.assert_delivers(0, &unrelated, "/planted");
    site.nodes[0].wait_for(|| site.get(0, &unrelated, package, &["Cache-Control: only-if-cached"]).body == unrelated);
    assert!(site.nodes[0].get(&site.origin.url(package)).body == genuine);
}

#[test]
fn stalled_url_does_not_fail_a_request_for_the_same_digest_at_another_url() {
    for nodes in [1, 2] {
        let site = SiteWithHttpsOrigin::start(nodes, "1GiB");
        let body = pseudo_random_bytes(1, 900_000);
        let origin = &site.origin;
        origin.put(
            "/wrong",
            Page::new(pseudo_random_bytes(2, 900_000)).with_misbehaviour(Misbehaviour::StallAt(600_000)),
        );
        origin.put("/right", Page::new(body.clone()));
        thread::scope(|scope| {
            scope.spawn(|| site.get(0, &body, "/wrong", &[]));
            site.nodes[0].wait_for(|| site.nodes[0].status()["flights"][0].is_object());
            site.assert_delivers(nodes - 1, &body, "/right");
            origin.release_stalled_responses();
        });
    }
}

#[test]
fn content_with_wrong_digest_is_neither_delivered_whole_nor_cached() {
    let site = SiteWithHttpsOrigin::start(1, "1GiB");
    let body = pseudo_random_bytes(1, 300_000);
    site.origin.put("/model", Page::new(pseudo_random_bytes(2, 300_000)));
    for _ in 0..3 {
        let response = site.get(0, &body, "/model", &[]);
        assert!(response.status != 200 || !response.complete);
    }
    assert!(site.nodes[0].cached_object_paths().is_empty());
    site.origin.put("/model", Page::new(body.clone()));
    site.assert_delivers(0, &body, "/model");
}

#[test]
fn malformed_requests_and_forbidden_destinations_are_refused() {
    let node = Node::start(&[], "");
    let status = |method: &str, target: &str| node.request(method, target, &node.address(), &[]).status;
    let digest = format!("sha256:{}", sha256_hex(b""));
    for rest in ["/", "/sha3:00/example.org/a", "/sha256:xyz/example.org/a", &format!("/{digest}/example.org/a?b")] {
        assert_eq!(status("GET", &format!("/by-digest{rest}")), 400, "{rest}");
    }
    let not_allowed = format!("/by-digest/{digest}/{}/a", reserve_loopback_port());
    assert_eq!((status("GET", &not_allowed), status("PUT", &not_allowed)), (403, 405));
}

#[test]
fn large_files_requested_by_digest_evict_each_other_but_not_packages() {
    const MIB: usize = 1 << 20;
    let site = SiteWithHttpsOrigin::start(1, "10MiB");
    let origin = &site.origin;
    let node = &site.nodes[0];
    let packages: Vec<_> = (0..5).map(|number| format!("/pool/p{number}_1_all.deb")).collect();
    for (seed, path) in (0..).zip(&packages) {
        origin.put(path, Page::new(pseudo_random_bytes(seed, MIB)));
        assert_eq!(node.get(&origin.url(path)).status, 200);
    }
    node.wait_for_objects(5);
    for (seed, size) in [(10, 4 * MIB), (11, 7 * MIB), (12, 12 * MIB)] {
        origin.put("/model", Page::new(pseudo_random_bytes(seed, size)));
        site.assert_delivers(0, &pseudo_random_bytes(seed, size), "/model");
        node.wait_for_objects(6);
    }
    let replacement = pseudo_random_bytes(13, 4 * MIB);
    origin.put("/model", Page::new(replacement.clone()));
    node.wait_for(|| {
        site.assert_delivers(0, &replacement, "/model");
        site.get(0, &replacement, "/model", &["Cache-Control: only-if-cached"]).status == 200
    });
    for path in &packages {
        assert_eq!(node.get_with_headers(&origin.url(path), &["Cache-Control: only-if-cached"]).status, 200, "{path}");
    }
}
