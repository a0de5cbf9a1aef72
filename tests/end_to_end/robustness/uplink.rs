//! Tests upstream connections: HTTPS, redirects, and a real Squid as the parent proxy.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use imirror_tests::http::{Connection, Response, request};
use imirror_tests::namespace::Namespace;
use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::package_managers::{dnf_install, package_downloaded_by_dnf};
use imirror_tests::repositories::create_rpm_repository;
use imirror_tests::squid::Squid;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{find_files, pseudo_random_bytes, run_command};

const DEB_PATH: &str = "/pool/a_1.0_amd64.deb";
const LOOPBACK_IP: &str = "127.0.0.1";
const CERTIFICATE_VALIDITY_YEARS: (i32, i32) = (2000, 2100);

/// Writes the certificates of `authorities` to a temporary CA bundle.
fn ca_bundle(authorities: &[&CertificateAuthority]) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), authorities.iter().map(|authority| authority.pem()).collect::<String>()).unwrap();
    file
}

/// Starts a node that trusts only the certificates in `file`.
fn start_node_trusting(file: &std::path::Path, allow: &[&str], more: &str) -> Node {
    let mut node =
        Node::new(reserve_loopback_port(), allow, more).with_env_var("SSL_CERT_FILE", file.to_str().unwrap());
    node.run();
    node
}

/// Asserts that the response has the error `status` and returns its body.
fn assert_failure(response: Response, status: u16) -> String {
    let text = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, status, "{text}");
    assert!(response.complete);
    text
}

#[test]
fn https_upstream_is_reachable_through_every_url_form() {
    let authority = CertificateAuthority::default();
    let origin = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let file = ca_bundle(&[&CertificateAuthority::default(), &authority]);
    let node = start_node_trusting(file.path(), &[origin.address()], "");
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    let host_and_path = format!("{}{DEB_PATH}", origin.address());
    for (target, host) in [
        (format!("/HTTPS///{host_and_path}"), node.address()),
        (format!("http://HTTPS///{host_and_path}"), "HTTPS".into()),
        (format!("https://{host_and_path}"), origin.address().into()),
    ] {
        let response = request(&node.address(), "GET", &target, &host, &[]);
        assert_eq!(response.status, 200, "{target}: {}", String::from_utf8_lossy(&response.body));
        assert!(response.body == body, "{target}");
    }
    assert_eq!(origin.body_bytes_sent(DEB_PATH), body.len(), "three URL forms, one download");
    let plain = node.get(&format!("http://{host_and_path}"));
    assert_ne!(plain.status, 200, "HTTPS content is not served for an HTTP URL");
}

#[test]
fn invalid_certificate_is_refused_with_advice_and_nothing_is_cached() {
    let trusted = CertificateAuthority::default();
    let file = ca_bundle(&[&trusted]);
    let failures = [
        (trusted.server_config(LOOPBACK_IP, (2000, 2001)), "certificate expired", "must renew the certificate"),
        (
            trusted.server_config("other.example.org", CERTIFICATE_VALIDITY_YEARS),
            "other.example.org",
            "use a host name that",
        ),
        (
            CertificateAuthority::default().server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS),
            "UnknownIssuer",
            "SSL_CERT_FILE",
        ),
    ];
    for (identity, reason, advice) in failures {
        let origin = Origin::start_tls(identity);
        origin.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 10_000)));
        let node = start_node_trusting(file.path(), &[origin.address()], "");
        let path = format!("/HTTPS///{}{DEB_PATH}", origin.address());
        // The second request gets the remembered failure, with the same explanation.
        for _ in 0..2 {
            let text = assert_failure(request(&node.address(), "GET", &path, &node.address(), &[]), 502);
            assert!(text.contains(origin.address()) && text.contains(reason) && text.contains(advice), "{text}");
        }
        assert!(origin.requests(DEB_PATH).is_empty() && node.cached_object_paths().is_empty());
    }
}

#[test]
fn certificate_authority_added_later_is_trusted_without_a_restart() {
    let authority = CertificateAuthority::default();
    let file = ca_bundle(&[&CertificateAuthority::default()]);
    let origin = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let node = start_node_trusting(file.path(), &[origin.address()], "");
    origin.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 10_000)));
    let url = origin.url(DEB_PATH);
    assert_failure(node.get(&url), 502);
    std::fs::write(file.path(), authority.pem()).unwrap();
    assert_eq!(node.get(&url).body, pseudo_random_bytes(1, 10_000));
}

#[test]
#[ignore = "needs user namespaces"]
fn missing_ca_certificates_are_reported_and_plain_http_still_works() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("bundle.pem");
    let authority = CertificateAuthority::default();
    let plain = Origin::start();
    let secure = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let node = start_node_trusting(&missing, &[plain.address(), secure.address()], "");
    let body = pseudo_random_bytes(1, 10_000);
    plain.put(DEB_PATH, Page::new(body.clone()));
    secure.put(DEB_PATH, Page::new(body.clone()));
    assert_eq!(node.get(&plain.url(DEB_PATH)).body, body);
    // The node starts serving before it has loaded the certificates, so wait for the warning.
    node.wait_for_log("no trusted CA certificates");
    let output = [node.log(), assert_failure(node.get(&secure.url(DEB_PATH)), 502)];
    for text in &output {
        assert!(text.contains("no trusted CA certificates") && text.contains("SSL_CERT_FILE"), "{text}");
    }
    let doctor = node.doctor();
    let text = String::from_utf8(doctor.stdout).unwrap();
    assert!(!doctor.status.success(), "{text}");
    let finding = text.split_once("FAIL  CA certificates").expect(&text).1;
    assert!(finding.contains("Install the ca-certificates package"), "{text}");
    std::fs::write(&missing, authority.pem()).unwrap();
    assert_eq!(node.get(&secure.url(DEB_PATH)).body, body, "the node recovers without a restart");
}

#[test]
fn redirect_target_is_cached_under_the_requested_url() {
    let authority = CertificateAuthority::default();
    let first = Origin::start();
    let second = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let file = ca_bundle(&[&authority]);
    let node = start_node_trusting(file.path(), &[first.address(), second.address()], "");
    let body = pseudo_random_bytes(1, 100_000);
    second.put("/there/a_1.0_amd64.deb", Page::new(body.clone()));
    let target = second.url("/there/a_1.0_amd64.deb");
    first.put(DEB_PATH, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(target.clone())));
    for _ in 0..2 {
        let response = node.get(&first.url(DEB_PATH));
        assert!(response.status == 200 && response.header("location").is_none() && response.body == body);
    }
    let requests = second.requests("/there/a_1.0_amd64.deb");
    assert_eq!(requests.len(), 2);
    assert!(requests[1].headers.contains_key("if-none-match") && requests[1].sent == 0, "{:?}", requests[1]);
    let is_cached = |url: &str| {
        let lookup = node.command(&["lookup", "--json", url]).output().unwrap();
        let found: serde_json::Value = serde_json::from_slice(&lookup.stdout).unwrap();
        !found["stored"].is_null()
    };
    assert!(is_cached(&first.url(DEB_PATH)) && !is_cached(&target));
    assert_eq!(node.get(&target).body, body);
}

#[test]
fn redirect_to_a_forbidden_address_is_passed_to_the_client() {
    let allowed = Origin::start();
    let forbidden = Origin::start();
    let node = Node::start(&[allowed.address()], "");
    forbidden.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 1000)));
    allowed.put(DEB_PATH, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(forbidden.url(DEB_PATH))));
    let response = node.get(&allowed.url(DEB_PATH));
    assert_eq!((response.status, response.header("location")), (302, Some(forbidden.url(DEB_PATH).as_str())));
    assert!(forbidden.requests(DEB_PATH).is_empty() && node.cached_object_paths().is_empty());
}

/// Starts a DNS server on loopback that resolves every name to 127.0.0.1, or never responds if `responds` is false.
/// Returns its query counter.
fn start_name_server(ip: [u8; 4], responds: bool) -> Arc<AtomicUsize> {
    let socket = UdpSocket::bind(SocketAddr::from((ip, 53))).unwrap();
    let queries = Arc::new(AtomicUsize::new(0));
    let count = queries.clone();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query) {
            count.fetch_add(1, Ordering::SeqCst);
            // A 12-byte header precedes the question, which is a zero-terminated name, a type and a class (RFC 1035,
            // section 4.1).
            let name = query[12..len].iter().position(|byte| *byte == 0).unwrap();
            let request = &query[12..12 + name + 5];
            let is_ipv4 = request[name + 1..name + 3] == [0, 1];
            let mut response = [&query[..2], &[0x81, 0x80, 0, 1, 0, u8::from(is_ipv4), 0, 0, 0, 0], request].concat();
            if is_ipv4 {
                response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1]);
            }
            if responds {
                socket.send_to(&response, from).unwrap();
            }
        }
    });
    queries
}

#[test]
#[ignore = "needs root and iproute2"]
fn unresponsive_first_name_server_only_causes_a_delay() {
    with_loopback_only(|| {
        let silent = start_name_server([127, 0, 0, 2], false);
        let good = start_name_server([127, 0, 0, 3], true);
        let mounts = Namespace::new();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("resolv.conf");
        std::fs::write(&file, "nameserver 127.0.0.2\nnameserver 127.0.0.3\n").unwrap();
        mounts.shell("mount --bind \"$1\" /etc/resolv.conf", &file);
        let origin = Origin::start();
        let mut node = Node::new(reserve_loopback_port(), &[origin.address()], "").in_mount_namespace(mounts);
        node.run();
        origin.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 10_000)));
        let port = origin.address().rsplit_once(':').unwrap().1;
        // Each name needs its own DNS lookup.
        for name in ["one", "two"] {
            let response = node.get(&format!("http://{name}.example.org:{port}{DEB_PATH}"));
            assert_eq!(response.status, 200, "{}", String::from_utf8_lossy(&response.body));
        }
        assert!(silent.load(Ordering::SeqCst) >= 2 && good.load(Ordering::SeqCst) >= 2);
        let doctor = node.command(&["doctor"]).output().unwrap();
        let text = String::from_utf8(doctor.stdout).unwrap();
        assert!(text.contains("warn  name servers    no response from 127.0.0.2\n"), "{text}");
    });
}

#[test]
#[ignore = "needs Squid"]
fn node_authenticates_to_a_parent_squid() {
    let authority = CertificateAuthority::default();
    let plain = Origin::start();
    let secure = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let file = ca_bundle(&[&authority]);
    let mut squid = Squid::start("lab", "s@cret");
    let allow = [plain.address(), secure.address()];
    let mut node =
        start_node_trusting(file.path(), &allow, &format!("proxy = \"http://lab:s%40cret@{}\"\n", squid.address()));
    let body = pseudo_random_bytes(1, 3_000_000);
    for origin in [&plain, &secure] {
        origin.put(DEB_PATH, Page::new(body.clone()));
        for _ in 0..2 {
            assert!(node.get(&origin.url(DEB_PATH)).body == body, "{}", origin.url(DEB_PATH));
        }
        assert_eq!(origin.body_bytes_sent(DEB_PATH), body.len());
    }
    assert!(plain.requests(DEB_PATH)[0].headers["via"].contains("squid"), "{:?}", plain.requests(DEB_PATH)[0]);
    assert!(!plain.requests(DEB_PATH)[0].headers.contains_key("proxy-authorization"));
    assert!(!secure.requests(DEB_PATH)[0].headers["via"].contains("squid"), "Squid cannot read tunnelled HTTPS");
    squid.wait_for_log(&format!("GET {} lab", plain.url(DEB_PATH)));
    // Stopping the node closes the tunnel, which makes Squid log it.
    node.stop();
    squid.wait_for_log(&format!("CONNECT {} lab", secure.address()));
    node.run();
    assert!(!node.log().contains("s@cret") && !node.log().contains("s%40cret"));

    squid.stop();
    // Cached files are still served. Other requests fail with a message that says who has to fix the problem.
    assert!(node.get(&plain.url(DEB_PATH)).body == body);
    for url in [plain.url("/b_1_all.deb"), secure.url("/b_1_all.deb")] {
        let text = assert_failure(node.get(&url), 502);
        assert!(text.contains(&format!("the parent proxy {}", squid.address())), "{text}");
        assert!(text.contains("refused") && text.contains("[upstream] proxy"), "{text}");
    }
    assert!(plain.requests("/b_1_all.deb").is_empty(), "the parent proxy is never bypassed");
}

#[test]
#[ignore = "needs Squid"]
fn wrong_or_missing_parent_proxy_password_gets_502_with_an_explanation() {
    let authority = CertificateAuthority::default();
    let plain = Origin::start();
    let secure = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let file = ca_bundle(&[&authority]);
    let squid = Squid::start("lab", "secret");
    let allow = [plain.address(), secure.address()];
    for (credentials, advice) in [("lab:wrong@", "rejected the user name and password"), ("", "USER:PASSWORD")] {
        let node =
            start_node_trusting(file.path(), &allow, &format!("proxy = \"http://{credentials}{}\"\n", squid.address()));
        for origin in [&plain, &secure] {
            let text = assert_failure(node.get(&origin.url(DEB_PATH)), 502);
            assert!(text.contains(&format!("the parent proxy {}", squid.address())), "{text}");
            assert!(text.contains(advice) && text.contains("407"), "{text}");
        }
        assert!(node.cached_object_paths().is_empty() && !node.log().contains("wrong"));
    }
    assert!(plain.requests(DEB_PATH).is_empty() && secure.requests(DEB_PATH).is_empty());
}

#[test]
fn proxy_login_is_only_for_repositories_and_listed_hosts() {
    let parent = Origin::start();
    parent.set_handler(|request| {
        if request.path.ends_with("/b_1_all.deb") {
            return Page::new(b"<html>Chat".to_vec()).with_header("Content-Type: text/html");
        }
        Page::new(b"!<arch>\n".to_vec())
    });
    let proxy = format!("proxy = 'lab:secret@{}'\n", parent.address());
    let node = Node::start(&[], &proxy);
    for (method, target) in [
        ("GET", "http://example.org/chat"),
        ("GET", "/HTTPS///example.org/chat"),
        ("PUT", "http://example.org/a_1_all.deb"),
        ("CONNECT", "example.org:443"),
        ("GET", "/-/tunnels/example.org"),
    ] {
        let text = assert_failure(node.request(method, target, &node.address(), &[]), 403);
        assert!(text.contains("\"example.org\" to `[clients] connect_hosts`"), "{text}");
    }
    assert!(parent.all_requests().is_empty());
    assert_eq!(node.get("http://example.org/a_1_all.deb").status, 200);
    assert_eq!(node.get("http://example.org/b_1_all.deb").status, 403, "a redirect can lead to any page");

    let node = Node::start(&[], &format!("{proxy}[clients]\nconnect_hosts = ['example.org']"));
    assert_eq!(["org", "net"].map(|domain| node.get(&format!("http://example.{domain}/chat")).status), [200, 403]);
}

#[test]
fn node_with_a_socks_variable_serves_its_cache_and_connects_only_to_the_exceptions() {
    let origin = Origin::start();
    origin.set_handler(|_| Page::new(b"!<arch>\n".to_vec()));
    let mut node = Node::start(&[origin.address()], "");
    assert_eq!(node.get(&origin.url(DEB_PATH)).status, 200);
    node.wait_for_objects(1);
    node.stop();

    let mut node = node.with_env_var("all_proxy", format!("socks5h://{}", reserve_loopback_port()));
    node.run();
    assert_eq!(node.get(&origin.url(DEB_PATH)).status, 200);
    assert!(assert_failure(node.get(&origin.url("/b_1_all.deb")), 504).contains("all_proxy"));
    assert_eq!(origin.all_requests().len(), 1);
    node.stop();

    let mut node = node.with_env_var("no_proxy", LOOPBACK_IP);
    node.run();
    assert_eq!(node.get(&origin.url("/b_1_all.deb")).status, 200);
}

#[test]
fn unreachable_parent_proxy_is_reported() {
    let node = Node::start(&[], &format!("proxy = \"http://{}\"\n", reserve_loopback_port()));
    let text = assert_failure(node.get("http://repo.example.org/a_1_all.deb"), 502);
    assert!(text.contains("the parent proxy") && text.contains("refused"), "{text}");
}

#[test]
#[ignore = "needs Squid"]
fn parent_squid_dying_during_a_download_only_causes_a_delay() {
    let origin = Origin::start();
    let mut squid = Squid::start("lab", "secret");
    let node = Node::start(&[origin.address()], &format!("proxy = \"http://lab:secret@{}\"\n", squid.address()));
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(DEB_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
    let mut client = Connection::open(&node.address());
    client.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(DEB_PATH), origin.address()));
    let (status, _) = client.read_head().unwrap();
    let mut received = client.read(900_000);
    assert_eq!((status, received.len()), (200, 900_000));
    squid.stop();
    origin.release_stalled_responses();
    squid.run();
    received.extend(client.read(body.len() - received.len()));
    assert!(received == body, "{} bytes", received.len());
    let requests = origin.requests(DEB_PATH);
    let range = &requests.last().unwrap().headers["range"];
    let from: usize = range.trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap();
    assert!(requests.len() == 2 && from >= 900_000, "the download was resumed: {range}");
}

#[test]
#[ignore = "needs Squid"]
fn connect_tunnels_use_the_parent_squid_with_the_nodes_password() {
    let authority = CertificateAuthority::default();
    let secure = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let squid = Squid::start("lab", "secret");
    let port = secure.address().rsplit_once(':').unwrap().1;
    let more = format!("proxy = \"http://lab:secret@{}\"\n[clients]\nconnect_ports = [{port}]\n", squid.address());
    let node = Node::start(&[secure.address()], &format!("{more}connect_hosts = ['{LOOPBACK_IP}']"));
    secure.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 100_000)));
    let mut client = Connection::open(&node.address());
    client.send(&format!("CONNECT {0} HTTP/1.1\r\nHost: {0}\r\n\r\n", secure.address()));
    assert_eq!(client.read_head().unwrap().0, 200);
    drop(client);
    squid.wait_for_log(&format!("CONNECT {} lab", secure.address()));
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn redirect_to_plain_http_is_followed_only_with_a_known_digest() {
    let authority = CertificateAuthority::default();
    let secure = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let plain = Origin::start();
    let tree = tempfile::tempdir().unwrap();
    let package = std::fs::read(create_rpm_repository(tree.path())).unwrap();
    for origin in [&secure, &plain] {
        origin.serve_directory(&tree.path().join("repo"));
    }
    let name = find_files(&tree.path().join("repo"), ".rpm").pop().unwrap();
    let path = format!("/{}", name.strip_prefix(tree.path().join("repo")).unwrap().display());
    secure.put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(plain.url(&path))));
    let file = ca_bundle(&[&authority]);
    let node = start_node_trusting(file.path(), &[secure.address(), plain.address()], "");
    // No digest is known for this file yet.
    let response = request(&node.address(), "GET", &format!("/HTTPS///{}{path}", secure.address()), "any", &[]);
    assert_eq!((response.status, response.header("location")), (302, Some(plain.url(&path).as_str())));
    let base = format!("baseurl=http://{}/HTTPS///{}", node.address(), secure.address());
    for _ in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        run_command(&mut dnf_install(&base, dir.path()));
        assert!(package_downloaded_by_dnf(dir.path()) == package);
    }
    assert_eq!(plain.body_bytes_sent(".rpm"), package.len(), "the second client gets it from the node");
}

/// Starts a relay to `server` with a round-trip time of 800 ms.
fn start_high_latency_relay(server: &str) -> String {
    fn relay_with_delay(mut from: TcpStream, mut to: TcpStream) {
        let mut packet = [0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut packet) {
            std::thread::sleep(Duration::from_millis(400));
            if to.write_all(&packet[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = server.to_owned();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let far = TcpStream::connect(&server).unwrap();
            let from_near = near.try_clone().unwrap();
            let from_far = far.try_clone().unwrap();
            std::thread::spawn(move || relay_with_delay(from_near, far));
            std::thread::spawn(move || relay_with_delay(from_far, near));
        }
    });
    address
}

#[test]
fn metadata_is_refreshed_over_a_high_latency_https_link() {
    const INDEX_PATH: &str = "/debian/dists/stable/InRelease";
    let authority = CertificateAuthority::default();
    let origin = Origin::start_tls(authority.server_config(LOOPBACK_IP, CERTIFICATE_VALIDITY_YEARS));
    let link = start_high_latency_relay(origin.address());
    let file = ca_bundle(&[&authority]);
    let mut node = start_node_trusting(file.path(), &[&link], "");
    let get = |node: &Node| node.get(&format!("https://{link}{INDEX_PATH}"));
    origin.put(INDEX_PATH, Page::new(b"Suite: stable\nDate: Tue, 01 Dec 2026 10:00:00 UTC\n".to_vec()));
    assert_eq!(get(&node).status, 200);
    // Restart the node so that it has no open upstream connection.
    node.stop();
    node.run();
    let newer = b"Suite: stable\nDate: Wed, 02 Dec 2026 10:00:00 UTC\n";
    origin.put(INDEX_PATH, Page::new(newer.to_vec()));
    node.wait_for(|| get(&node).body == newer);
}
