//! Tests that upstream's content is sandboxed under every URL of the node, and unchanged under its own URL.

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::sha256_hex;
use imirror_tests::tls::CertificateAuthority;

const PACKAGE: &str = "/pool/a_1_all.deb";
const SANDBOX: Option<&str> = Some("sandbox allow-downloads");

fn policy(response: &Response) -> Option<&str> {
    response.header("content-security-policy")
}

/// Sends a request that is eligible for the fast path.
fn get_with_keep_alive(node: &Node, target: &str) -> Response {
    let mut connection = Connection::open(&node.address());
    connection.send(&format!("GET {target} HTTP/1.1\r\nHost: {}\r\n\r\n", node.address()));
    connection.read_response(false).unwrap()
}

#[test]
fn upstream_content_is_sandboxed_under_node_urls_and_unchanged_through_the_proxy() {
    let authority = CertificateAuthority::default();
    let trust_store = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trust_store, authority.pem()).unwrap();
    let origins = [Origin::start(), Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)))];
    let [plain, secure] = [origins[0].address(), origins[1].address()];
    let config = format!("[repos.lab]\nupstreams = ['http://{plain}/lab']");
    let mut node = Node::new(reserve_loopback_port(), &[plain, secure], &config)
        .with_env_var("SSL_CERT_FILE", trust_store.path().to_str().unwrap());
    node.run();

    let body = b"!<arch>\n<script></script>".to_vec();
    let digest = format!("sha256:{}", sha256_hex(&body));
    let page = || Page::new(body.clone()).with_header("Content-Type: text/html");
    let blob = format!("/lab/image/blobs/{digest}");
    for origin in &origins {
        for path in [PACKAGE, "/page.html", &format!("/lab{PACKAGE}"), "/simple/a/", &format!("/v2{blob}")] {
            origin.put(path, page());
        }
        origin.put("/error.html", page().with_status(500));
        origin.put("/list", Page::new(origin.url("/\n").into_bytes()));
    }

    for (target, status) in [
        (format!("/{plain}{PACKAGE}"), 200),
        (format!("/{plain}/page.html"), 200),
        (format!("/{plain}/error.html"), 500),
        (format!("/HTTPS///{secure}/page.html"), 200),
        (format!("http://{}/{plain}{PACKAGE}", node.address()), 200),
        (format!("/lab{PACKAGE}"), 200),
        (format!("/-/live/{plain}{PACKAGE}"), 200),
        (format!("/-/expect/{digest}/{plain}{PACKAGE}"), 200),
        (format!("/-/kept/1/{plain}/-file-{PACKAGE}"), 200),
        (format!("/-/list/http/{plain}/list/-{PACKAGE}"), 200),
        (format!("/by-digest/{digest}/{secure}/page.html"), 200),
        (format!("/v2/{secure}{blob}"), 200),
    ] {
        // The first request is a miss, the second a hit, and the others take the fast path.
        for _ in 0..4 {
            let response = get_with_keep_alive(&node, &target);
            assert_eq!((response.status, policy(&response)), (status, SANDBOX), "{target}");
        }
    }
    for (path, header, status) in
        [(PACKAGE, "Range: bytes=1-", 206), ("/simple/a/", "User-Agent: pip/24", 200), (PACKAGE, "Via: 1.1 front", 200)]
    {
        let response = node.request("GET", &format!("/{plain}{path}"), &node.address(), &[header]);
        assert_eq!((response.status, policy(&response)), (status, SANDBOX), "{header}");
    }

    for path in [PACKAGE, "/page.html"].repeat(4) {
        let response = get_with_keep_alive(&node, &origins[0].url(path));
        assert_eq!((response.status, policy(&response)), (200, None), "{path}");
    }
    let from_squid = node.request("GET", PACKAGE, plain, &["Via: 1.1 squid"]);
    assert_eq!((from_squid.status, policy(&from_squid)), (200, None));
    assert!(!policy(&get_with_keep_alive(&node, "/-/")).unwrap().contains("sandbox"));
}
