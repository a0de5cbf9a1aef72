//! Tests the node as a mirror of container registries that require tokens, redirect, limit rates and misbehave, and
//! with a real podman.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Output};

use imirror_tests::http::Response;
use imirror_tests::local_proxy::LocalProxy;
use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::{Node, flip_byte, reserve_loopback_port};
use imirror_tests::registry::{Misbehaviour, Registry, layer_archive};
use imirror_tests::site::{configure_site_node, live_node_count, start_site_with_one_full_disk};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use tempfile::TempDir;

/// A certificate authority for test registries, and the directory from which the node reads its certificate.
struct RegistryCaFixture {
    authority: CertificateAuthority,
    dir: TempDir,
}

impl RegistryCaFixture {
    fn new() -> Self {
        let authority = CertificateAuthority::default();
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("ca.pem"), authority.pem()).unwrap();
        Self { authority, dir }
    }

    fn with_trusted_ca(&self, node: Node) -> Node {
        node.with_env_var("SSL_CERT_FILE", self.dir.path().join("ca.pem").to_str().unwrap())
    }

    fn start_node(&self, registries: &[&Registry]) -> Node {
        let allow: Vec<_> = registries.iter().flat_map(|registry| registry.addresses()).collect();
        let mut node = self.with_trusted_ca(Node::new(reserve_loopback_port(), &allow, ""));
        node.run();
        node
    }
}

/// Sends a request with the registry name in the path, as podman does.
fn get(node: &Node, registry: &Registry, rest: &str) -> Response {
    node.request("GET", &format!("/v2/{}/{rest}", registry.name()), &node.address(), &[])
}

fn registry_error_message(response: &Response) -> String {
    let text: serde_json::Value = serde_json::from_slice(&response.body).expect("the body is a registry error");
    text["errors"][0]["message"].as_str().unwrap().to_owned()
}

#[test]
fn same_digest_is_cached_once_for_all_registries() {
    let ca = RegistryCaFixture::new();
    let one = Registry::start(&ca.authority);
    let other = Registry::start(&ca.authority);
    let layer = pseudo_random_bytes(1, 1_000_000);
    let [manifest, digest] = one.push_image("lab/a:1", layer.clone());
    other.push_image("team/b:2", layer.clone());
    let node = ca.start_node(&[&one, &other]);
    let send = |method, path: &str| node.request(method, path, &node.address(), &[]);
    assert_eq!((send("GET", "/v2/").status, send("GET", "/v2/").body), (200, b"{}".to_vec()));

    let response = get(&node, &one, &format!("lab/a/blobs/{digest}"));
    assert!(response.body == layer && response.complete);
    // containerd and Docker name the registry in the query string.
    let name = other.name().replace(':', "%3A");
    let response = send("GET", &format!("/v2/team/b/blobs/{digest}?ns={name}"));
    assert!(response.body == layer && response.header("docker-content-digest") == Some(&digest));
    let head = send("HEAD", &format!("/v2/team/b/blobs/{digest}?ns={name}"));
    assert_eq!((head.status, head.header("content-length")), (200, Some("1000000")));
    assert_eq!((one.content_bytes_sent(&digest), other.content_bytes_sent(&digest)), (layer.len(), 0));

    // The token is sent to the registry but not to the redirect target.
    let [.., registry_request, redirected_request] = &one.requests("GET", &digest)[..] else {
        panic!("expected a blob request and its redirect")
    };
    assert!(
        registry_request.headers.contains_key("authorization")
            && !redirected_request.headers.contains_key("authorization")
    );

    for tag in ["1", &manifest] {
        let response = get(&node, &one, &format!("lab/a/manifests/{tag}"));
        assert_eq!((response.status, response.header("docker-content-digest")), (200, Some(&*manifest)));
        assert_eq!(response.header("content-type"), Some("application/vnd.oci.image.manifest.v1+json"));
        assert_eq!(format!("sha256:{}", sha256_hex(&response.body)), manifest);
        let path = format!("/v2/{}/lab/a/manifests/{tag}", one.name());
        let head = send("HEAD", &path);
        let length = Some(response.body.len().to_string());
        assert_eq!((head.status, head.header("content-length").map(str::to_owned)), (200, length));
        assert_eq!(send("POST", &path).status, 405);
    }
    assert_eq!(one.requests("GET", "/manifests/").len(), 1, "a tag is looked up by HEAD");
    assert_eq!(one.requests("GET", "/token").len(), 1, "the token is reused");

    // Private images are not cached. A client with an account pulls them directly from the registry.
    let [manifest, digest] = one.push_image("lab/secret:1", pseudo_random_bytes(2, 1000));
    one.make_private("lab/secret");
    for rest in ["manifests/1", &format!("manifests/{manifest}"), &format!("blobs/{digest}")] {
        let refused = get(&node, &one, &format!("lab/secret/{rest}"));
        assert_eq!((refused.status, refused.header("www-authenticate")), (404, None), "{rest}");
        assert!(
            registry_error_message(&refused).contains("requires an account"),
            "{}",
            registry_error_message(&refused)
        );
    }
    assert_eq!(get(&node, &one, "lab/nothing/manifests/1").status, 404);
}

#[test]
fn tag_resolves_to_its_current_or_last_known_digest() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let mut node = ca.start_node(&[&registry]);
    let digest_of = |node: &Node, tag: &str| {
        let response = get(node, &registry, &format!("lab/a/manifests/{tag}"));
        response.header("docker-content-digest").map(str::to_owned).ok_or(response.status)
    };
    for seed in 0..2 {
        let [manifest, _] = registry.push_image("lab/a:latest", pseudo_random_bytes(seed, 1000));
        assert_eq!(digest_of(&node, "latest"), Ok(manifest));
    }
    let last = digest_of(&node, "latest");
    registry.set_down(true);
    assert_eq!(digest_of(&node, "latest"), last);
    assert_eq!(digest_of(&node, "other"), Err(404));
    node.stop();
    node.run();
    assert_eq!(digest_of(&node, "latest"), last, "the tag is remembered after a restart");
}

#[test]
fn interrupted_layer_download_resumes_from_a_new_signed_url() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let layer = pseudo_random_bytes(1, 3_000_000);
    let [_, digest] = registry.push_image("lab/a:1", layer.clone());
    registry.inject_fault("?signature=", Misbehaviour::CutAt(1_000_000), 1);
    let node = ca.start_node(&[&registry]);
    let response = get(&node, &registry, &format!("lab/a/blobs/{digest}"));
    assert!(response.body == layer && response.complete);
    assert_eq!(registry.content_bytes_sent(&digest), layer.len(), "no byte is downloaded twice");
}

#[test]
fn content_that_does_not_match_its_digest_is_never_served() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let [manifest, digest] = registry.push_image("lab/a:1", pseudo_random_bytes(1, 50_000));
    let node = ca.start_node(&[&registry]);
    let page = b"<!doctype html><html><body>Please log in</body></html>".to_vec();
    let [manifest, blob] = [format!("lab/a/manifests/{manifest}"), format!("lab/a/blobs/{digest}")];
    for wrong_content in [page, pseudo_random_bytes(2, 50_000), vec![0]] {
        for path in ["lab/a/manifests/1", &manifest] {
            registry.inject_fault("/manifests/", Misbehaviour::Instead(wrong_content.clone()), 1);
            assert_eq!(get(&node, &registry, path).status, 404);
        }
        registry.inject_fault("?signature=", Misbehaviour::Instead(wrong_content.clone()), 1);
        let response = get(&node, &registry, &blob);
        assert!(
            response.status != 200 || response.body.is_empty() && !response.complete,
            "{} bytes",
            response.body.len()
        );
    }
    // Each image repository needs its own bearer token.
    for (name, misbehaviour, path) in [
        ("lab/b", Misbehaviour::Status(401, "WWW-Authenticate: Bearer"), "/manifests/"),
        ("lab/c", Misbehaviour::Status(500, "X: y"), "/token"),
        ("lab/d", Misbehaviour::Status(200, "Content-Type: text/html"), "/token"),
    ] {
        registry.push_image(&format!("{name}:1"), pseudo_random_bytes(3, 10));
        registry.inject_fault(path, misbehaviour, 1);
        let responses = [(); 2].map(|()| get(&node, &registry, &format!("{name}/manifests/1")).status);
        assert_eq!(responses, [404, 200], "{name}");
    }
    assert_eq!(
        (get(&node, &registry, &manifest).status, get(&node, &registry, &blob).body),
        (200, pseudo_random_bytes(1, 50_000))
    );
}

#[test]
fn rate_limited_registry_is_paused_for_the_whole_site() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let addresses: Vec<SocketAddr> = (0..2).map(|_| reserve_loopback_port()).collect();
    let nodes: Vec<Node> = (0..2)
        .map(|index| {
            let mut node = ca.with_trusted_ca(configure_site_node(index, &addresses, &registry.addresses(), ""));
            node.run();
            node
        })
        .collect();
    nodes.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    let [known, _] = registry.push_image("lab/known:1", pseudo_random_bytes(1, 1000));
    registry.push_image("lab/unknown:1", pseudo_random_bytes(2, 1000));
    assert_eq!(get(&nodes[0], &registry, "lab/known/manifests/1").status, 200);
    registry.inject_fault("/manifests/", Misbehaviour::Status(429, "Retry-After: 3600"), 1);
    let refused = get(&nodes[0], &registry, "lab/unknown/manifests/1");
    assert!(
        refused.status == 404 && registry_error_message(&refused).contains("429"),
        "{}",
        registry_error_message(&refused)
    );

    let response_at_second_node = || get(&nodes[1], &registry, "lab/nothing/manifests/1").body;
    nodes[1].wait_for(|| String::from_utf8_lossy(&response_at_second_node()).contains("429"));
    // A node announces the latest manifest of a tag to its peers after a short delay.
    nodes[1].wait_for(|| get(&nodes[1], &registry, "lab/known/manifests/1").status == 200);
    let manifest_requests = || registry.requests("", "/manifests/").len();
    let before = manifest_requests();
    for node in [&nodes[1], &nodes[0]] {
        assert_eq!(get(node, &registry, "lab/unknown/manifests/1").status, 404);
        let last = get(node, &registry, "lab/known/manifests/1");
        assert_eq!(last.header("docker-content-digest"), Some(&*known), "the cached tag is still served");
    }
    assert_eq!(manifest_requests(), before, "no node contacts the rate-limited registry");
    for node in &nodes {
        let health = node.request("GET", "/-/api/health", &node.address(), &[]).body;
        let health = String::from_utf8_lossy(&health);
        assert!(health.contains("responded with 429"), "{health}");
    }
}

#[test]
fn image_content_too_large_for_the_cache_passes_through_whole() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let layer = pseudo_random_bytes(1, 9_000_000);
    let [_, digest] = registry.push_image("lab/a:1", layer.clone());
    let node = Node::new(reserve_loopback_port(), &registry.addresses(), "").with_env_var("IMIRROR_CACHE_SIZE", "4MiB");
    let mut node = ca.with_trusted_ca(node);
    node.run();
    registry.inject_fault("?signature=", Misbehaviour::CutAt(5_000_000), 1);
    let response = get(&node, &registry, &format!("lab/a/blobs/{digest}"));
    assert!(response.complete && response.body == layer, "{} bytes", response.body.len());
    assert!(node.cached_object_paths().is_empty());
}

#[test]
fn damaged_manifest_is_downloaded_again_in_the_same_request() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let manifest = pseudo_random_bytes(1, 50_000);
    let digest = registry.store_content(manifest.clone());
    let mut node = ca.start_node(&[&registry]);
    let path = format!("lab/a/manifests/{digest}");
    assert_eq!(get(&node, &registry, &path).status, 200);
    node.wait_for_objects(1);
    node.stop();
    flip_byte(&node.cached_object_paths()[0], 20_000);
    node.run();
    for _ in 0..2 {
        let response = get(&node, &registry, &path);
        assert!(response.status == 200 && response.body == manifest, "{}", response.status);
    }
    assert_eq!(registry.content_bytes_sent(&digest), 2 * manifest.len());
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_serves_a_manifest_from_a_peer() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let [manifest, _] = registry.push_image("lab/a:1", pseudo_random_bytes(1, 1000));
    let [holder, full] = start_site_with_one_full_disk(&registry.addresses(), |node| ca.with_trusted_ca(node));
    let expected = get(&holder, &registry, "lab/a/manifests/1").body;
    for reference in ["1", &manifest] {
        let response = get(&full, &registry, &format!("lab/a/manifests/{reference}"));
        assert_eq!((response.status, &response.body), (200, &expected));
    }
    registry.set_down(true);
    // The node that has cached the manifest announces the tag to its peers after a short delay.
    full.wait_for(|| get(&full, &registry, "lab/a/manifests/1").body == expected);
}

#[test]
fn oversized_manifest_is_refused_without_a_download() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let digest = registry.store_content(vec![b' '; 4 * 1024 * 1024 + 1]);
    let node = ca.start_node(&[&registry]);
    let refused = get(&node, &registry, &format!("lab/a/manifests/{digest}"));
    assert!(
        refused.status == 404 && registry_error_message(&refused).contains("a manifest of more than"),
        "{}",
        registry_error_message(&refused)
    );
    assert!(node.cached_object_paths().is_empty());
}

#[test]
fn purged_tag_is_not_served_while_the_registry_is_down() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    registry.push_image("lab/a:1", pseudo_random_bytes(1, 1000));
    let node = ca.start_node(&[&registry]);
    assert_eq!(get(&node, &registry, "lab/a/manifests/1").status, 200);
    registry.set_down(true);
    assert_eq!(get(&node, &registry, "lab/a/manifests/1").status, 200);
    let url = format!("https://{}/v2/lab/a/manifests/1", registry.name());
    assert!(node.command(&["purge", &url]).output().unwrap().status.success());
    assert_eq!(get(&node, &registry, "lab/a/manifests/1").status, 404);
}

#[test]
fn single_429_without_retry_after_is_retried_and_does_not_pause_the_registry() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let [_, digest] = registry.push_image("lab/a:1", pseudo_random_bytes(1, 1000));
    registry.push_image("lab/b:1", pseudo_random_bytes(2, 1000));
    let node = ca.start_node(&[&registry]);
    registry.inject_fault("/manifests/", Misbehaviour::Status(429, "X: y"), 1);
    registry.inject_fault("/blobs/", Misbehaviour::Status(429, "Retry-After: 1.5ms"), 1);
    for path in ["lab/a/manifests/1", "lab/b/manifests/1", &format!("lab/a/blobs/{digest}")] {
        assert_eq!(get(&node, &registry, path).status, 200, "{path}");
    }
}

#[test]
fn layer_429_with_retry_after_reaches_the_client() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    let [_, digest] = registry.push_image("lab/a:1", pseudo_random_bytes(1, 1000));
    let node = ca.start_node(&[&registry]);
    let path = format!("lab/a/blobs/{digest}");
    registry.inject_fault("/blobs/", Misbehaviour::Status(429, "Retry-After: 5"), 1);
    let limited = get(&node, &registry, &path);
    assert_eq!((limited.status, limited.header("retry-after")), (429, Some("5")));
    assert_eq!(get(&node, &registry, &path).body, pseudo_random_bytes(1, 1000));
}

#[test]
fn paged_tag_list_is_complete_when_its_links_are_followed() {
    let ca = RegistryCaFixture::new();
    let registry = Registry::start(&ca.authority);
    for tag in ["a", "b", "c"] {
        registry.push_image(&format!("first.last/a:{tag}"), pseudo_random_bytes(1, 10));
    }
    let node = ca.start_node(&[&registry]);
    let tags = |page: &Response| serde_json::from_slice::<serde_json::Value>(&page.body).unwrap()["tags"].to_string();
    let first = get(&node, &registry, "first.last/a/tags/list?n=2");
    assert_eq!(tags(&first), r#"["a","b"]"#);
    let next = first.header("link").unwrap().split(['<', '>']).nth(1).unwrap();
    assert!(next.contains(registry.name()), "{next}");
    let second = node.request("GET", next, &node.address(), &[]);
    assert_eq!((&*tags(&second), second.header("link")), (r#"["c"]"#, None));
}

/// podman tries TLS before it tries plain HTTP, and does not verify the certificate of an insecure registry.
#[test]
fn registry_responds_over_tls_too() {
    let node = Node::start(&[], "");
    let mut curl = Command::new("curl");
    curl.args(["-qsk", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
    assert_eq!(imirror_tests::run_command(curl.arg(format!("https://{}/v2/", node.address()))), "200");
}

const REGISTRY_HOST: &str = "registry.example.org";

fn podman_pull(storage: &Path, etc: &Path, image: &str) -> Output {
    let mut podman = Command::new("podman");
    podman.args(["--storage-driver", "vfs", "--root"]).arg(storage.join("root"));
    podman.arg("--runroot").arg(storage.join("run")).args(["pull", "--quiet", image]);
    podman.env("CONTAINERS_REGISTRIES_CONF", etc.join("registries.conf")).env("SSL_CERT_FILE", etc.join("ca.pem"));
    podman.output().expect("podman is installed")
}

#[test]
#[ignore = "needs root, iproute2 and podman"]
fn podman_pulls_through_the_node_or_the_local_proxy_and_falls_back_to_upstream() {
    with_loopback_only(|| {
        let ca = RegistryCaFixture::new();
        let etc = ca.dir.path();
        let hosts = etc.join("hosts");
        std::fs::write(&hosts, format!("127.0.0.1 localhost\n127.0.0.1 {REGISTRY_HOST}\n")).unwrap();
        let listen = |port| TcpListener::bind(("127.0.0.1", port)).unwrap();
        let blobs = format!("{REGISTRY_HOST}:8443");
        let names = [REGISTRY_HOST, &blobs];
        let registry = Registry::start_on(listen(443), listen(8443), names, &ca.authority, REGISTRY_HOST);
        let layer = layer_archive(&pseudo_random_bytes(1, 2_000_000));
        let [manifest, digest] = registry.push_image("lab/a:1", layer.clone());

        // A private mount namespace makes the host names visible only to this thread and its children.
        #[expect(deprecated, reason = "deprecated for what it does to file descriptors, which are not touched here")]
        rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNS).expect("mount namespaces need root");
        let mount = "mount --make-rprivate / && mount --bind \"$0\" /etc/hosts";
        assert!(Command::new("sh").args(["-c", mount]).arg(&hosts).status().unwrap().success());
        let mut node = ca.with_trusted_ca(Node::new(reserve_loopback_port(), &["127.0.0.1"], ""));
        node.run();
        let proxy = LocalProxy::start(&node, &etc.join("ca.pem"));
        let use_mirror = |address: &str| {
            let mirror = format!("[[registry.mirror]]\nlocation = \"{address}/{REGISTRY_HOST}\"\ninsecure = true\n");
            let settings = format!("[[registry]]\nlocation = \"{REGISTRY_HOST}\"\n{mirror}");
            std::fs::write(etc.join("registries.conf"), settings).unwrap();
        };

        let pull = |image: &str| {
            let storage = TempDir::new().unwrap();
            let pulled = podman_pull(storage.path(), etc, &format!("{REGISTRY_HOST}/{image}"));
            assert!(pulled.status.success(), "{image}: {}", String::from_utf8_lossy(&pulled.stderr));
        };
        let mirrors = [node.address(), proxy.address().to_owned()];
        let pull_from_each = |image: &str| {
            for mirror in &mirrors {
                use_mirror(mirror);
                pull(image);
            }
        };
        pull_from_each("lab/a:1");
        assert_eq!(registry.content_bytes_sent(&digest), layer.len(), "two clients, one download: {}", proxy.log());
        registry.set_down(true);
        pull_from_each(&format!("lab/a@{manifest}"));
        registry.set_down(false);
        node.stop();
        pull_from_each("lab/a:1");
    });
}
