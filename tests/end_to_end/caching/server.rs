//! Tests the HTTP server: mirror paths, pipelining, tunnels, built-in pages, access control and the parent proxy.

use std::io::{Read, Write};
use std::net::TcpListener;

use imirror_tests::http::{Connection, request};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::{pseudo_random_bytes, run_command};

const DEB_PATH: &str = "/pool/a_1.0_amd64.deb";

#[test]
fn proxy_request_and_mirror_path_share_one_cached_object() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let body = pseudo_random_bytes(1, 100_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    let path = format!("/{}{DEB_PATH}", origin.address());
    assert_eq!(request(&node.address(), "GET", &path, &node.address(), &[]).body, body);
    assert_eq!(node.get(&origin.url(DEB_PATH)).body, body);
    assert_eq!(origin.body_bytes_sent(DEB_PATH), body.len());
}

#[test]
fn ten_pipelined_requests_get_ordered_responses_with_title_case_headers() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let mut requests = String::new();
    for i in 0..10 {
        let path = format!("/p{i}_1.deb");
        origin.put(&path, Page::new(pseudo_random_bytes(i, 50_000 + 1000 * i as usize)));
        requests.push_str(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(&path), origin.address()));
    }
    let mut connection = Connection::open(&node.address());
    connection.send(&requests);
    for i in 0..10 {
        let response = connection.read_response(false).unwrap();
        assert_eq!((response.status, response.body), (200, pseudo_random_bytes(i, 50_000 + 1000 * i as usize)));
        assert!(response.headers.iter().any(|(name, value)| name == "via" && value.contains("lab1 (imirror)")));
    }
    let mut raw = std::net::TcpStream::connect(node.address()).unwrap();
    let get = format!("GET {} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", origin.url("/p0_1.deb"));
    raw.write_all(get.as_bytes()).unwrap();
    let mut bytes = Vec::new();
    raw.read_to_end(&mut bytes).unwrap();
    assert!(String::from_utf8_lossy(&bytes).contains("\r\nContent-Length: 50000\r\n"));
}

/// The fast path serves hot objects without fully parsing the request. Clients must not see a difference.
#[test]
fn fast_path_response_matches_the_normal_response() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "[log]\naccess = \"squid\"\n[freshness]\npackage = \"immutable\"\n");
    for (seed, length) in [(1, 1000), (2, 20_000), (3, 200_000)] {
        let path = format!("/p{length}_1.deb");
        let body = pseudo_random_bytes(seed, length);
        origin.put(&path, Page::new(body.clone()).with_header("X-Seen-By: nobody"));
        let target = format!("/{}{path}", origin.address());
        let response_headers = |connection: &mut Connection, headers: &str| {
            connection.send(&format!("GET {target} HTTP/1.1\r\nHost: {}\r\n{headers}\r\n", node.address()));
            let mut response = connection.read_response(false).expect("a response");
            assert!(response.status == 200 && response.complete && response.body == body);
            // These headers can differ between responses.
            response.headers.retain(|(name, _)| name != "date" && name != "age");
            response.headers.sort();
            response.headers
        };
        let mut first = Connection::open(&node.address());
        response_headers(&mut first, "");
        let expected = response_headers(&mut first, "");
        assert!(expected.iter().any(|(name, value)| name == "x-seen-by" && value == "nobody"), "{expected:?}");
        let mut second = Connection::open(&node.address());
        let apk = "User-Agent: libfetch/2.0\r\n";
        let mut with_keep_alive = expected.clone();
        with_keep_alive.push(("connection".into(), "keep-alive".into()));
        with_keep_alive.sort();
        for _ in 0..2 {
            assert_eq!(response_headers(&mut second, ""), expected);
            assert_eq!(response_headers(&mut second, apk), with_keep_alive);
            assert_eq!(response_headers(&mut second, &format!("Connection: keep-alive\r\n{apk}")), expected);
        }
        // An uncommon request header makes the node use its full HTTP server (hyper) instead of the shortcut for
        // repeated hits.
        assert_eq!(response_headers(&mut second, "DNT: 1\r\n"), expected);
        assert_eq!(response_headers(&mut second, apk), with_keep_alive);
        let mut raw = std::net::TcpStream::connect(node.address()).unwrap();
        let get = format!("GET {target} HTTP/1.1\r\nHost: {}\r\n\r\n", node.address());
        raw.write_all(get.as_bytes()).unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            raw.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        raw.read_exact(&mut vec![0; length]).unwrap();
        let head = String::from_utf8_lossy(&head).into_owned();
        for name in ["Content-Length: ", "X-Seen-By: ", "Cache-Status: ", "Via: ", "Age: ", "Date: "] {
            assert!(head.contains(&format!("\r\n{name}")), "{name}: {head}");
        }
        let lines = || {
            let log = std::fs::read_to_string(node.dir().join("state/access.log")).unwrap_or_default();
            log.lines().filter(|line| line.contains(&path)).map(ToOwned::to_owned).collect::<Vec<_>>()
        };
        node.wait_for(|| lines().len() == 11);
        let hits = lines().iter().filter(|line| line.contains("_HIT/200 ") && line.contains(" HIER_NONE/-")).count();
        assert_eq!(hits, 10, "{:?}", lines());
    }
}

#[test]
fn request_for_an_invalid_path_gets_400_and_is_logged_without_its_query() {
    let node = Node::start(&[], "[log]\naccess = \"squid\"\n");
    assert_eq!(request(&node.address(), "GET", "/nonsense/foo?key", &node.address(), &[]).status, 400);
    let log = || std::fs::read_to_string(node.dir().join("state/access.log")).unwrap_or_default();
    node.wait_for(|| log().contains("NONE/400 "));
    assert!(log().contains(" GET /nonsense/foo? "), "{}", log());
}

#[test]
fn connect_reaches_permitted_ports_only() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = listener.local_addr().unwrap();
    let echo = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut bytes = [0; 5];
        stream.read_exact(&mut bytes).unwrap();
        stream.write_all(&bytes).unwrap();
    });
    let more = format!("[clients]\nconnect_ports = [{}]\n", target.port());
    let node = Node::start(&[&target.to_string()], &more);
    let mut client = std::net::TcpStream::connect(node.address()).unwrap();
    write!(client, "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n").unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        client.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    // With any other reason phrase, librepo takes this response for the origin server's.
    assert!(head.starts_with(b"HTTP/1.1 200 Connection established\r\n"), "{}", String::from_utf8_lossy(&head));
    client.write_all(b"hello").unwrap();
    let mut echoed = [0; 5];
    client.read_exact(&mut echoed).unwrap();
    assert_eq!(&echoed, b"hello");
    echo.join().unwrap();
    assert_eq!(request(&node.address(), "CONNECT", "127.0.0.1:22", "127.0.0.1:22", &[]).status, 403);
}

#[test]
fn node_serves_its_own_endpoints_and_checks_the_host_name() {
    let node = Node::start(&[], "");
    let address = node.address();
    let page = |path: &str, host: &str| request(&address, "GET", path, host, &[]);
    assert_eq!(page("/-/health", &address).body, b"ok\n");
    let status: serde_json::Value = serde_json::from_slice(&page("/-/api/status", &address).body).unwrap();
    assert_eq!(status["node"]["name"], "lab1");
    assert!(String::from_utf8(page("/-/metrics", &address).body).unwrap().contains("imirror_"));
    assert!(String::from_utf8(page("/-/", &address).body).unwrap().contains("href=/-/clients"));
    assert!(String::from_utf8(page("/-/clients", &address).body).unwrap().contains(&address));
    assert_eq!(page("/-/health", "lab1.example.org:3142").body, b"ok\n", "the health check accepts any host name");
    // A web page that uses DNS rebinding must not be able to read the status.
    let redirect = page("/-/api/status", "evil.example.org");
    assert_eq!(redirect.status, 307);
    assert_eq!(redirect.header("location"), Some(format!("http://{address}/-/api/status").as_str()));
    assert_eq!(request(&address, "POST", "/-/api/purge?http://x/", &address, &[]).status, 404);
    // A request without `Host` cannot be checked for a foreign name. It is accepted only for HTTP/1.0, where the header
    // is optional.
    for (version, status) in [("1.1", 400), ("1.0", 200)] {
        let mut connection = Connection::open(&address);
        connection.send(&format!("GET /-/health HTTP/{version}\r\n\r\n"));
        assert_eq!(connection.read_head().unwrap().0, status);
    }
}

#[test]
fn unauthorised_client_gets_an_explanation() {
    let node = Node::start(&[], "[clients]\nallow = [\"192.0.2.0/24\"]\n");
    let response = node.get("http://example.org/a.deb");
    let text = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, 403);
    assert!(text.contains("127.0.0.1") && text.contains("[clients] allow"), "{text}");
}

#[test]
fn forwarding_loops_are_refused() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    assert_eq!(node.get_with_headers(&origin.url(DEB_PATH), &["Via: 1.1 squid, 1.1 lab1 (imirror)"]).status, 508);
    assert_eq!(node.get(&format!("http://{}/a.deb", node.address())).status, 403);
}

#[test]
fn all_upstream_requests_use_the_parent_proxy() {
    let parent = Origin::start();
    let more = format!("proxy = \"http://user:secret@{}\"\n", parent.address());
    let node = Node::start(&[], &more);
    let body = pseudo_random_bytes(1, 10_000);
    let path = "http://repo.example.org/a_1.deb";
    parent.put(path, Page::new(body.clone()));
    assert_eq!(node.get(path).body, body);
    assert_eq!(parent.requests(path)[0].headers["proxy-authorization"], "Basic dXNlcjpzZWNyZXQ=");
    assert!(!node.log().contains("secret"));
}

#[test]
fn forwarded_response_keeps_the_via_line_of_upstream() {
    let origin = Origin::start();
    origin.put("/file", Page::new(b"text".to_vec()).with_header("Via: 1.1 varnish (Varnish/6.1)"));
    let response = Node::start(&[origin.address()], "").get(&origin.url("/file"));
    let lines: Vec<_> = response.headers.iter().filter(|(name, _)| name == "via").map(|(_, value)| value).collect();
    assert_eq!(lines, ["1.1 varnish (Varnish/6.1)", "1.1 lab1 (imirror)"]);
}

#[test]
fn node_follows_redirects_itself() {
    let origin = Origin::start();
    let target = Origin::start();
    let node = Node::start(&[origin.address(), target.address()], "");
    let body = pseudo_random_bytes(1, 10_000);
    target.put("/real_1.deb", Page::new(body.clone()));
    // Start a minimal server that responds with a redirect.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let location = target.url("/real_1.deb");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let response =
                format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            let _ = stream.write_all(response.as_bytes());
        }
    });
    let node2 = Node::start(&[&address, target.address()], "");
    assert_eq!(node2.get(&format!("http://{address}/a_1.deb")).body, body);
    assert_eq!(node2.get(&format!("http://{address}/a_1.deb")).body, body);
    assert_eq!(target.body_bytes_sent("real_1.deb"), body.len());
    let refused = reserve_loopback_port();
    assert_eq!(node.get(&format!("http://{refused}/a_1.deb")).status, 403, "loopback is refused unless permitted");
}

/// apt needs the status to distinguish a missing file from a server failure.
#[test]
fn interrupted_upstream_response_delivers_its_headers_and_first_bytes() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    origin.put("/page.html", Page::new(b"a beginning".to_vec()).with_misbehaviour(Misbehaviour::TooShort));
    let response = node.get(&origin.url("/page.html"));
    assert_eq!((response.status, response.complete, &*response.body), (200, false, &b"a beginning"[..]));
}

#[test]
fn compressed_binary_is_smaller_and_unpacks_to_the_running_binary() {
    let node = Node::start(&[], "");
    let script = r#"curl -fsS --noproxy '*' -o binary.gz "http://$1/-/program/imirror-$(uname -m).gz"
        gzip -dc binary.gz | cmp - "$2"
        [ "$(wc -c <binary.gz)" -lt $(($(wc -c <"$2") / 2)) ]"#;
    let mut shell = std::process::Command::new("sh");
    shell.args(["-ec", script, "sh", &node.address()]).arg(imirror_tests::node::imirror_binary());
    run_command(shell.current_dir(node.dir()));
}

#[test]
fn node_that_serves_only_repositories_refuses_pages_uploads_and_tunnels_to_unlisted_hosts() {
    let origin = Origin::start();
    let host = origin.address();
    let port = origin.address().rsplit(':').next().unwrap();
    let config =
        format!("[clients]\nrepositories_only = true\nconnect_hosts = [\"127.0.0.1\"]\nconnect_ports = [{port}]\n");
    let node = Node::start(&[host], &config);
    for (path, status) in [
        ("/a_1_all.deb", 200),
        ("/key.asc", 200),
        ("/GPG-KEY-search", 200),
        ("/product/gpgkey", 200),
        ("/VENDOR-RPM-GPG-KEY-9", 200),
        ("/signing.pgp", 200),
        ("/Release.KEY", 200),
        ("/keys/pubkey", 200),
        ("/mirror.list", 200),
        ("/apps.flatpakrepo", 200),
        ("/org.example.App.flatpakref", 200),
        ("/a_1.snap", 200),
        ("/gpg-key-howto/", 403),
        ("/gpg-key.html", 403),
        ("/hockey", 403),
        ("/mirrors.txt", 200),
        ("/repo/summary", 200),
        ("/page.html", 403),
        ("/page?a_1_all.deb", 403),
        ("/", 403),
    ] {
        origin.put(path, Page::new(vec![1; 100]));
        assert_eq!(node.get(&origin.url(path)).status, status, "{path}");
        assert_eq!(
            node.request("GET", &format!("/{host}{path}"), &node.address(), &["User-Agent: pip/1"]).status,
            status
        );
    }
    assert_eq!(node.request("POST", &origin.url("/a_1_all.deb"), host, &[]).status, 403);
    let by_digest = format!("/by-digest/sha256:{}/{host}/page.html", "0".repeat(64));
    assert_eq!(node.request("GET", &by_digest, &node.address(), &[]).status, 403);
    for (host, status) in [("127.0.0.1", 200), ("localhost", 403)] {
        let mut connection = Connection::open(&node.address());
        connection.send(&format!("CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n"));
        assert_eq!(connection.read_response(true).unwrap().status, status, "{host}");
    }
}

#[test]
fn alias_of_a_repository_is_served_from_its_mirror_and_never_contacted() {
    let alias = Origin::start();
    let mirror = Origin::start();
    let config =
        format!("[repos.lab]\nupstreams = [\"{}\"]\naliases = [\"{}\"]\n", mirror.url("/d"), alias.url("/old/"));
    let node = Node::start(&[alias.address(), mirror.address()], &config);
    for file in ["/a_1_all.deb", "/README"] {
        assert_eq!(node.get(&alias.url(&format!("/old{file}"))).status, 404);
        mirror.put(&format!("/d{file}"), Page::new(vec![1; 100]));
        assert_eq!(node.get(&alias.url(&format!("/old{file}"))).status, 200);
        assert!(alias.requests(&format!("/old{file}")).is_empty());
    }
}

#[test]
fn every_configured_upstream_is_tried() {
    let origin = Origin::start();
    origin.put("/9/a_1_all.deb", Page::new(vec![1; 100]));
    let upstreams: Vec<String> = (1..=9).map(|mirror| origin.url(&format!("/{mirror}"))).collect();
    let node = Node::start(&[origin.address()], &format!("[repos.lab]\nupstreams = {upstreams:?}\n"));
    assert_eq!(node.request("GET", "/lab/a_1_all.deb", &node.address(), &[]).status, 200);
}

#[test]
fn proxy_request_for_a_mirror_url_of_the_node_itself_is_served_unless_another_proxy_sends_it() {
    let origin = Origin::start();
    origin.put(DEB_PATH, Page::new(vec![1; 100]));
    let node = Node::start(&[origin.address()], &format!("[repos.lab]\nupstreams = [\"{}\"]\n", origin.url("")));
    for host in [node.address(), node.address().replace("127.0.0.1", "localhost")] {
        for path in [&format!("{}{DEB_PATH}", origin.address()), &format!("lab{DEB_PATH}"), "-/mirrorlist/lab"] {
            let url = format!("http://{host}/{path}");
            assert_eq!(node.get(&url).status, 200, "{url}");
            assert_eq!(node.get_with_headers(&url, &["Via: 1.1 squid"]).status, 403, "{url}");
        }
        assert_eq!(node.get(&format!("http://{host}/-/api/status")).status, 403);
    }
    assert_eq!(origin.body_bytes_sent(".deb"), 100);
}
