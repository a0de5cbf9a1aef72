//! Tests nodes that listen in place of a central proxy (`[central_proxy]`). Packages come from the site, and all other
//! requests are forwarded unchanged. The tests use a real Squid and a scripted proxy.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use imirror_tests::http::{Connection, Response, connect_from};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::start_site_at_addresses;
use imirror_tests::squid::{Squid, generated_squid_config};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use rustix::net::{AddressFamily, SocketType};

use crate::deployment::numbered_packages::{assert_body, numbered_package_path, publish_numbered_package};

/// Starts a node in front of the proxy at `central`. Also returns the address to which clients connect.
fn start_node_in_front_of_proxy(origin: &Origin, central: &str, more: &str) -> (Node, SocketAddr) {
    // Most tests serve packages without the central proxy.
    let login = if more.contains("login_for_packages") { "" } else { "login_for_packages = false\n" };
    let listen = reserve_loopback_port();
    let section = format!("[central_proxy]\nlisten = \"{listen}\"\naddress = \"{central}\"\n{login}{more}");
    (Node::start(&[origin.address()], &section), listen)
}

const CLIENT_IP: [u8; 4] = [127, 0, 0, 9];
const PROXY_LOGIN_HEADER: &str = "Proxy-Authorization: Basic YW5uYTpwdw==\r\n";

fn get(connection: &mut Connection, url: &str, headers: &str) -> Response {
    let host = url.split('/').nth(2).unwrap();
    connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"));
    connection.read_response(false).expect("a response")
}

/// Creates a Squid with the user `anna` and the configuration that the node generates.
fn configure_central_squid(node: &Node, port: u16) -> Squid {
    let squid = Squid::new();
    let helper = squid.dir().join("passwords");
    std::fs::write(&helper, "#!/bin/sh\nwhile read -r who; do [ \"$who\" = 'anna pw' ] && echo OK || echo ERR; done\n")
        .unwrap();
    std::fs::set_permissions(&helper, std::fs::Permissions::from_mode(0o755)).unwrap();
    let lines = generated_squid_config(node, &["--kind", "front"]);
    assert!(lines.contains(&format!("\nhttp_port {port}")), "{lines}");
    squid.configure(&format!(
        "{lines}auth_param basic program {}\nauth_param basic realm lab\nacl known proxy_auth REQUIRED\nhttp_access allow known\n",
        helper.display()
    ));
    squid
}

/// Starts Squid and waits until the port to which nodes connect is open. Squid opens that port after its usual port.
fn start_central_squid(squid: &mut Squid, central: SocketAddr) {
    squid.run();
    squid.wait_for("the port for nodes", || TcpStream::connect(central).is_ok());
}

#[test]
#[ignore = "needs Squid"]
fn pages_packages_and_uploads_on_one_connection_are_routed_separately() {
    let origin = Origin::start();
    for forwarding in ["proxy-protocol", "x-forwarded-for"] {
        let central = reserve_loopback_port();
        let (node, listen) = start_node_in_front_of_proxy(
            &origin,
            &central.to_string(),
            &format!("client_address = \"{forwarding}\"\n"),
        );
        let mut squid = configure_central_squid(&node, central.port());
        start_central_squid(&mut squid, central);
        origin.put("/news", Page::new(b"news".to_vec()));
        let body = publish_numbered_package(&origin, 1);
        let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
        let refused = get(&mut client, &origin.url("/news"), "");
        assert!(
            refused.status == 407 && refused.header("proxy-authenticate") == Some("Basic realm=\"lab\""),
            "{refused:?}"
        );
        for _ in 0..2 {
            assert_body(&get(&mut client, &origin.url("/news"), PROXY_LOGIN_HEADER), b"news");
            // Clients without a password still get packages.
            assert_body(&get(&mut client, &origin.url(&numbered_package_path(1)), ""), &body);
            let upload = "abc".repeat(1_000_000);
            client.send(&format!(
                "POST {} HTTP/1.1\r\nHost: a\r\n{PROXY_LOGIN_HEADER}Content-Length: {}\r\nExpect: 100-continue\r\n\r\n",
                origin.url("/news"),
                upload.len()
            ));
            client.send(&upload);
            let response = client.read_response(false).unwrap();
            let response = if response.status == 100 { client.read_response(false).unwrap() } else { response };
            assert_eq!(
                (response.status, response.body),
                (201, format!("POST {}", sha256_hex(upload.as_bytes())).into_bytes())
            );
        }
        drop(client);
        let logged = squid.wait_for_log_entry(&origin.url("/news"), 5);
        assert_eq!((&*logged[2], &*logged[7]), ("127.0.0.9", "anna"), "{forwarding}");
        assert!(!squid.read_file("access.log").contains(".deb"));
        assert!(origin.requests(&numbered_package_path(1))[0].headers["via"].contains("(imirror)"));
        origin.remove(&numbered_package_path(1));
    }
}

#[test]
#[ignore = "needs Squid"]
fn packages_can_require_a_login_that_squid_checks_once() {
    let origin = Origin::start();
    let central = reserve_loopback_port();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.to_string(), "login_for_packages = true\n");
    let mut squid = configure_central_squid(&node, central.port());
    start_central_squid(&mut squid, central);
    let body = publish_numbered_package(&origin, 1);
    for _ in 0..3 {
        let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
        let refused = get(&mut client, &origin.url(&numbered_package_path(1)), "");
        assert!(refused.status == 407 && refused.header("proxy-authenticate").is_some(), "{refused:?}");
        let wrong =
            get(&mut client, &origin.url(&numbered_package_path(1)), "Proxy-Authorization: Basic YW5uYTpubw==\r\n");
        assert_eq!(wrong.status, 407);
        assert_body(&get(&mut client, &origin.url(&numbered_package_path(1)), PROXY_LOGIN_HEADER), &body);
    }
    // Squid gets one access check for each login, and one delivery check.
    squid.wait_for_log_entry(&origin.url(&numbered_package_path(1)), 4);
    assert_eq!(origin.body_bytes_sent(".deb"), body.len(), "an access check downloads nothing");
}

/// A fake central proxy whose responses the test controls.
struct FakeCentralProxy(TcpListener);

impl FakeCentralProxy {
    fn new() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    fn address(&self) -> String {
        self.0.local_addr().unwrap().to_string()
    }

    /// Accepts the next connection and checks that it starts with `sent`. Returns the stream and the client for which
    /// it was opened.
    fn accept(&self, sent: &str) -> (TcpStream, String) {
        let (mut stream, _) = self.0.accept().unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut proxy_header = Vec::new();
        while !proxy_header.ends_with(b"\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            proxy_header.extend(byte);
        }
        assert_next_bytes(&mut stream, sent);
        (stream, String::from_utf8(proxy_header).unwrap())
    }
}

/// Asserts that the next bytes on `stream` are `text`.
fn assert_next_bytes(stream: &mut TcpStream, text: &str) {
    let mut read = vec![0; text.len()];
    let outcome = stream.read_exact(&mut read);
    assert!(outcome.is_ok() && read == text.as_bytes(), "{outcome:?} {:?}", String::from_utf8_lossy(&read));
}

#[test]
fn relayed_traffic_is_forwarded_byte_for_byte() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (_node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    for (request, response, following_bytes) in [
        (
            "GET ftp://example.org/pub/ HTTP/1.1\r\nhOST:example.org\r\n\r\n",
            "HTTP/1.1 200 Gatewaying\r\n\r\n<html>",
            "",
        ),
        ("CONNECT example.org:22 HTTP/1.0\r\n\r\n", "HTTP/1.0 200 OK\r\n\r\nSSH-2.0-x\r\n", "SSH-2.0-y\r\n\0\x01"),
        (
            "GET http://a/ HTTP/1.1\r\nUpgrade: x\r\n\r\n",
            "HTTP/1.1 101 Yes\r\n\r\nwelcome",
            "GET http://a/a.rpm HTTP/1.1\r\n\r\n",
        ),
        (
            "GET http://a/a.rpm HTTP/1.1\r\nX: a\r\n b\r\nContent-Length: 0\r\n\r\n",
            "HTTP/1.1 400 No\r\n\r\n",
            "GET http://a/b.rpm",
        ),
        ("\x16\x03\x01 no HTTP at all", "\x15\x03", "whatever follows"),
        (
            "POST http://a/ HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n",
            "HTTP/1.1 413 Enough\r\n\r\n",
            "0\r\n\r\n",
        ),
    ] {
        let mut client = connect_from(CLIENT_IP, listen);
        client.write_all(request.as_bytes()).unwrap();
        let (mut squid, proxy_header) = central.accept(request);
        let expected =
            format!("PROXY TCP4 127.0.0.9 127.0.0.1 {} {}\r\n", client.local_addr().unwrap().port(), listen.port());
        assert_eq!(proxy_header, expected);
        squid.write_all(response.as_bytes()).unwrap();
        assert_next_bytes(&mut client, response);
        client.write_all(following_bytes.as_bytes()).unwrap();
        assert_next_bytes(&mut squid, following_bytes);
        drop(squid);
        assert_eq!(client.read(&mut [0]).unwrap_or(0), 0, "closing one connection closes the other");
    }
}

#[test]
fn pipelined_requests_get_responses_in_order() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (_node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    let body = publish_numbered_package(&origin, 1);
    let page = "GET http://a/1 HTTP/1.1\r\nHost: a\r\n\r\n";
    let package = format!("GET {} HTTP/1.1\r\nHost: a\r\n\r\n", origin.url(&numbered_package_path(1)));
    let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
    client.send(&[page, &package, &package, page, &package].concat());
    let (mut squid, _) = central.accept(page);
    squid.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n1").unwrap();
    assert_body(&client.read_response(false).unwrap(), b"1");
    assert_body(&client.read_response(false).unwrap(), &body);
    assert_body(&client.read_response(false).unwrap(), &body);
    assert_next_bytes(&mut squid, page);
    squid.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n2\r\n0\r\n\r\n").unwrap();
    assert_eq!(client.read_response(false).unwrap().status, 200);
    assert_body(&client.read_response(false).unwrap(), &body);
    client.send(page);
    assert_next_bytes(&mut squid, page);
    squid.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n\r\n3").unwrap();
    assert_body(&client.read_response(false).unwrap(), b"3");
    assert_eq!(squid.read(&mut [0]).unwrap(), 0, "the response announced the end of the connection");
    assert!(client.read_response(false).is_none());
}

#[test]
fn failing_central_proxy_is_reported_and_packages_are_still_served() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    let body = publish_numbered_package(&origin, 1);
    let get_on_new_connection = |url: &str| get(&mut Connection::from_stream(connect_from(CLIENT_IP, listen)), url, "");
    std::thread::scope(|scope| {
        let request_thread = scope.spawn(|| get_on_new_connection("http://example.org/"));
        // Close the connection without a response, as Squid does for an unknown node.
        drop(central.0.accept().unwrap());
        let response = request_thread.join().unwrap();
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 502 && text.contains("squid-config --kind front"), "{response:?} {text}");
    });
    // The central proxy hangs and the client disconnects. The node must then close its own connection to the central
    // proxy.
    let client = connect_from(CLIENT_IP, listen);
    (&client).write_all(b"GET http://example.org/ HTTP/1.1\r\n\r\n").unwrap();
    let (mut squid, _) = central.accept("GET http://example.org/ HTTP/1.1\r\n\r\n");
    drop(client);
    assert_eq!(squid.read(&mut [0]).unwrap_or(0), 0);
    let address = central.address();
    drop((central, squid));
    let response = get_on_new_connection("http://example.org/");
    let text = String::from_utf8_lossy(&response.body);
    assert!(response.status == 502 && text.contains(&address) && text.contains("refused"), "{response:?} {text}");
    assert_body(&get_on_new_connection(&origin.url(&numbered_package_path(1))), &body);
    assert!(node.status()["errors"].to_string().contains(&address));
}

#[test]
fn central_proxy_that_does_not_respond_to_a_login_check_is_reported() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "login_for_packages = true\n");
    let body = publish_numbered_package(&origin, 1);
    assert_body(&node.get(&origin.url(&numbered_package_path(1))), &body);
    node.wait_for_objects(1);
    let timed_out = get(
        &mut Connection::from_stream(connect_from(CLIENT_IP, listen)),
        &origin.url(&numbered_package_path(1)),
        PROXY_LOGIN_HEADER,
    );
    let text = String::from_utf8_lossy(&timed_out.body);
    assert!(
        timed_out.status == 504 && text.contains("did not respond") && text.contains("login_for_packages"),
        "{text}"
    );
    let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
    std::thread::scope(|scope| {
        let request_thread =
            scope.spawn(|| get(&mut client, &origin.url(&numbered_package_path(1)), PROXY_LOGIN_HEADER));
        let _hanging = central.0.accept().unwrap();
        let (mut squid, _) = central.accept(&format!("GET {}", origin.url(&numbered_package_path(1))));
        squid.write_all(b"HTTP/1.1 504 Not cached\r\nContent-Length: 0\r\n\r\n").unwrap();
        assert_body(&request_thread.join().unwrap(), &body);
        let ended = squid.read_to_end(&mut Vec::new());
        assert!(ended.is_ok(), "the connection is closed when it is no longer needed: {ended:?}");
    });
    assert_body(&get(&mut client, &origin.url(&numbered_package_path(1)), PROXY_LOGIN_HEADER), &body);
}

#[test]
#[ignore = "needs Squid"]
fn node_survives_a_squid_restart_and_doctor_reports_a_misconfigured_squid() {
    let origin = Origin::start();
    let central = reserve_loopback_port();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.to_string(), "");
    let mut squid = configure_central_squid(&node, central.port());
    start_central_squid(&mut squid, central);
    origin.put("/news", Page::new(b"news".to_vec()));
    let url = origin.url("/news");
    let open = || Connection::from_stream(connect_from(CLIENT_IP, listen));
    let mut idle = open();
    assert_body(&get(&mut idle, &url, PROXY_LOGIN_HEADER), b"news");
    squid.stop();
    assert_eq!(get(&mut open(), &url, PROXY_LOGIN_HEADER).status, 502);
    let has_alarm =
        || String::from_utf8(node.command(&["status"]).output().unwrap().stdout).unwrap().contains("UNREACHABLE");
    node.wait_for(has_alarm);
    start_central_squid(&mut squid, central);
    assert_body(&get(&mut idle, &url, PROXY_LOGIN_HEADER), b"news");
    node.wait_for(|| !has_alarm());
    let doctor = || String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(doctor().contains(&format!("{central} accepts this node")), "{}", doctor());

    squid.stop();
    for (port, reason) in
        [("", "rejected the forwarded client address"), (" require-proxy-header", "without a response")]
    {
        squid.configure(&format!("http_port {central}{port}\nhttp_access allow all\n"));
        start_central_squid(&mut squid, central);
        let output = doctor();
        assert!(output.contains(reason) && output.contains("squid-config --kind front"), "{output}");
        squid.stop();
    }
}

#[test]
fn node_keeps_serving_after_clients_disconnect_mid_request() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    let partial_request = "POST http://a/ HTTP/1.1\r\nContent-Length: 9\r\n\r\nabc";
    let mut client = connect_from(CLIENT_IP, listen);
    client.write_all(partial_request.as_bytes()).unwrap();
    let (mut squid, _) = central.accept(partial_request);
    drop(client);
    assert_eq!(squid.read(&mut [0]).unwrap_or(0), 0, "the central proxy sees the connection close");

    // The node finishes an abandoned download for the next client.
    let body = pseudo_random_bytes(2, 3_000_000);
    origin.put(&numbered_package_path(2), Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
    let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
    client.send(&format!("GET {} HTTP/1.1\r\nHost: a\r\n\r\n", origin.url(&numbered_package_path(2))));
    assert!(client.read_head().unwrap().0 == 200 && client.read(500_000) == body[..500_000]);
    drop(client);
    origin.release_stalled_responses();
    node.wait_for_objects(1);
    assert_body(
        &get(&mut Connection::from_stream(connect_from(CLIENT_IP, listen)), &origin.url(&numbered_package_path(2)), ""),
        &body,
    );
    assert_eq!(origin.body_bytes_sent(&numbered_package_path(2)), body.len());
}

#[test]
fn nodes_that_use_each_other_as_central_proxy_report_the_loop() {
    let origin = Origin::start();
    for forwarding in ["proxy-protocol", "x-forwarded-for"] {
        let one = reserve_loopback_port();
        let other = reserve_loopback_port();
        let forwarding = format!("client_address = \"{forwarding}\"\n");
        let start_node = |listen: SocketAddr, central: SocketAddr| {
            let section = format!("[central_proxy]\nlisten = \"{listen}\"\naddress = \"{central}\"\n{forwarding}");
            Node::start(&[origin.address()], &section)
        };
        let _nodes = (start_node(one, other), start_node(other, one));
        let response = get(&mut Connection::from_stream(connect_from(CLIENT_IP, one)), "http://example.org/", "");
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 508 && text.contains("[central_proxy] address"), "{response:?} {text}");
    }
}

#[test]
fn idle_timeout_of_the_central_proxy_does_not_truncate_a_package_download() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (_node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(&numbered_package_path(1), Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
    let page = "GET http://a/1 HTTP/1.1\r\nHost: a\r\n\r\n";
    let request = format!("GET {} HTTP/1.1\r\nHost: a\r\n\r\n", origin.url(&numbered_package_path(1)));
    let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
    client.send(&[page, &request].concat());
    let (mut squid, _) = central.accept(page);
    squid.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    assert_eq!(client.read_response(false).unwrap().status, 204);
    assert_eq!(client.read_head().unwrap().0, 200);
    drop(squid);
    client.send(&[&request, page].concat());
    origin.release_stalled_responses();
    assert!(client.read(body.len()) == body);
    assert_body(&client.read_response(false).unwrap(), &body);
    let (mut squid, _) = central.accept(page);
    squid.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    assert_eq!(client.read_response(false).unwrap().status, 204);
}

#[test]
fn response_with_connection_close_arrives_whole_despite_unread_pipelined_requests() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (_node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(&numbered_package_path(1), Page::new(body.clone()));
    let request =
        format!("GET {} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n", origin.url(&numbered_package_path(1)));
    let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
    client.send(&request.repeat(200));
    assert_body(&client.read_response(false).unwrap(), &body);
}

#[test]
fn cache_hit_that_closes_the_connection_arrives_whole_at_a_slow_client() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.address(), "");
    // The body is small enough for the node to pass it to hyper in one piece.
    let url = origin.url(&numbered_package_path(1));
    let body = pseudo_random_bytes(1, 2_000_000);
    origin.put(&numbered_package_path(1), Page::new(body.clone()).with_header("Cache-Control: max-age=3600"));
    assert_body(&node.get(&url), &body);
    node.wait_for_objects(1);
    let request = |version_and_headers: &str| format!("GET {url} {version_and_headers}\r\nHost: a\r\n\r\n");
    for last in ["HTTP/1.1\r\nConnection: close", "HTTP/1.0", "HTTP/1.0\r\nConnection: keep-alive"] {
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 16 * 1024).unwrap();
        rustix::net::connect(&socket, &listen).unwrap();
        let mut client = Connection::from_stream(TcpStream::from(socket));
        // On loopback, the node's send buffer can hold a whole response. Two earlier responses fill that buffer, so
        // that the node has to wait for the client during the last response.
        client.send(&(request("HTTP/1.1").repeat(2) + &request(last)));
        for _ in 0..3 {
            assert_body(&client.read_response(false).unwrap(), &body);
        }
        assert!(client.read_response(false).is_none(), "{last}");
    }
}

#[test]
#[ignore = "needs Squid"]
fn client_cannot_spoof_its_address_with_x_forwarded_for() {
    let origin = Origin::start();
    let central = reserve_loopback_port();
    let (node, listen) =
        start_node_in_front_of_proxy(&origin, &central.to_string(), "client_address = \"x-forwarded-for\"\n");
    let mut squid = configure_central_squid(&node, central.port());
    start_central_squid(&mut squid, central);
    origin.put("/news", Page::new(b"news".to_vec()));
    let url = origin.url("/news");
    for ambiguous in [
        format!("GET {url} HTTP/1.1\r\nHost: a\r\nX: a\r\n b\r\n\r\n"),
        format!("GET {url}\r\n\r\n"),
        "\x16\x03\x01".to_owned(),
    ] {
        let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
        client.send(&format!("{ambiguous}GET {url} HTTP/1.1\r\nHost: a\r\n{PROXY_LOGIN_HEADER}"));
        assert_eq!(client.read_response(false).unwrap().status, 400, "{ambiguous:?}");
        assert!(client.read_response(false).is_none());
    }
    // Squid trusts this client's address, because it is also the node's address.
    let mut client = Connection::from_stream(connect_from([127, 0, 0, 1], listen));
    assert_body(&get(&mut client, &url, &format!("{PROXY_LOGIN_HEADER}X-Forwarded-For: 127.0.0.77\r\n")), b"news");
    assert_eq!(squid.wait_for_log_entry(&url, 1)[2], "127.0.0.1");
}

#[test]
#[ignore = "needs Squid"]
fn package_access_follows_squids_rules_for_each_url_and_method() {
    let origin = Origin::start();
    let blocked = Origin::start();
    let redirected = Origin::start();
    let central = reserve_loopback_port();
    let listen = reserve_loopback_port();
    let section = format!("[central_proxy]\nlisten = \"{listen}\"\naddress = \"{central}\"\n");
    let node = Node::start(&[origin.address(), blocked.address(), redirected.address()], &section);
    let port = |origin: &Origin| origin.address().to_string().rsplit(':').next().unwrap().to_owned();
    let mut squid = Squid::new();
    squid.configure(&format!(
        "{}acl blocked port {}\nacl redirected port {}\ndeny_info http://example.org/blocked redirected\n\
         acl banned urlpath_regex banned\nhttp_access deny banned\nhttp_access deny blocked\nhttp_access deny redirected\nhttp_access allow all\n",
        generated_squid_config(&node, &["--kind", "front"]),
        port(&blocked),
        port(&redirected)
    ));
    start_central_squid(&mut squid, central);
    let [body, ..] = [&origin, &blocked, &redirected].map(|origin| publish_numbered_package(origin, 1));
    let mut client = Connection::from_stream(connect_from(CLIENT_IP, listen));
    for _ in 0..2 {
        assert_body(&get(&mut client, &origin.url(&numbered_package_path(1)), ""), &body);
        assert_eq!(get(&mut client, &origin.url("/banned_1_all.deb"), "").status, 403);
        client.send(&format!("HEAD {} HTTP/1.1\r\nHost: a\r\n\r\n", blocked.url(&numbered_package_path(1))));
        assert_eq!(client.read_response(true).unwrap().status, 403);
        let refused = get(&mut client, &blocked.url(&numbered_package_path(1)), "");
        assert!(refused.status == 403 && refused.complete && !refused.body.is_empty(), "{refused:?}");
        assert_eq!(get(&mut client, &redirected.url(&numbered_package_path(1)), "").status, 302);
    }
    squid.wait_for_log_entry(&blocked.url(&numbered_package_path(1)), 1);
}

#[test]
#[ignore = "needs Squid"]
fn uncached_package_is_downloaded_only_if_squid_would_deliver_it() {
    let origin = Origin::start();
    let central = reserve_loopback_port();
    let (node, listen) = start_node_in_front_of_proxy(&origin, &central.to_string(), "login_for_packages = true\n");
    let mut squid = Squid::new();
    let filter = squid.dir().join("filter");
    let notice = origin.url("/notice");
    let rules = format!("case $url in *filtered*) echo 'OK rewrite-url={notice}';; *) echo ERR;; esac");
    std::fs::write(&filter, format!("#!/bin/sh\nwhile read -r url rest; do {rules}; done\n")).unwrap();
    std::fs::set_permissions(&filter, std::fs::Permissions::from_mode(0o755)).unwrap();
    squid.configure(&format!(
        "{}acl banned urlpath_regex banned\nacl hits_only urlpath_regex hits-only\nhttp_access deny banned\n\
         http_access allow all\nmiss_access deny hits_only\nmiss_access allow all\nurl_rewrite_program {}\n",
        generated_squid_config(&node, &["--kind", "front"]),
        filter.display()
    ));
    start_central_squid(&mut squid, central);

    let package = pseudo_random_bytes(1, 2048);
    let path = |name: &str| format!("/{name}_1_all.deb");
    for name in ["banned", "hits-only", "filtered", "permitted"] {
        origin.put(&path(name), Page::new(package.clone()));
    }
    for (name, target) in [("first", "banned"), ("second", "permitted")] {
        let location = format!("Location: {}", origin.url(&path(target)));
        origin.put(&path(name), Page::new(Vec::new()).with_status(302).with_header(&location));
    }
    origin.put("/notice", Page::new(b"notice".into()).with_header("Content-Type: text/html"));

    let download =
        |name| get(&mut Connection::from_stream(connect_from(CLIENT_IP, listen)), &origin.url(&path(name)), "");
    assert_eq!(["hits-only", "first", "banned"].map(|name| download(name).status), [403, 302, 403]);
    assert_body(&download("filtered"), b"notice");
    assert_body(&download("second"), &package);
    node.wait_for_objects(1);
    assert_body(&download("second"), &package);
    // The hit adds nothing to the access check and the delivery check of the miss.
    squid.wait_for_log_entry(&origin.url(&path("second")), 2);
}

#[test]
#[ignore = "needs Squid"]
fn squid_decides_about_the_target_of_a_redirect_from_an_https_server() {
    let authority = CertificateAuthority::default();
    let trust_store = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trust_store, authority.pem()).unwrap();
    let [hop, banned] = [(); 2].map(|()| Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100))));
    let origin = Origin::start();
    let [listen, central] = [(); 2].map(|()| reserve_loopback_port());
    let section = format!("[central_proxy]\nlisten = '{listen}'\naddress = '{central}'");
    let mut node = Node::new(reserve_loopback_port(), &[origin.address(), hop.address(), banned.address()], &section)
        .with_env_var("SSL_CERT_FILE", trust_store.path().to_str().unwrap());
    node.run();
    let mut squid = Squid::new();
    squid.configure(&format!(
        "{}acl banned port {}\nhttp_access deny banned\nhttp_access allow all\n",
        generated_squid_config(&node, &["--kind", "front"]),
        banned.address().rsplit(':').next().unwrap()
    ));
    start_central_squid(&mut squid, central);

    let redirect = |url: String| Page::new(Vec::new()).with_status(302).with_header(&format!("Location: {url}"));
    for (path, server, status) in [("/a_1_all.deb", &hop, 200), ("/b_1_all.deb", &banned, 302)] {
        origin.put(path, redirect(hop.url(path)));
        hop.put(path, redirect(server.url("/file")));
        server.put("/file", Page::new(pseudo_random_bytes(1, 2048)));
        let mut connection = Connection::from_stream(connect_from(CLIENT_IP, listen));
        assert_eq!(get(&mut connection, &origin.url(path), "").status, status, "{path}");
    }
    assert_eq!(banned.connection_count(), 0);
}

#[test]
fn own_port_serves_only_repository_content_and_the_hosts_that_the_administrator_lists() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let body = publish_numbered_package(&origin, 1);
    origin.put("/news", Page::new(b"news".to_vec()));
    let port = origin.address().rsplit(':').next().unwrap();
    let start = |hosts: &str| {
        let clients = format!("[clients]\nconnect_ports = [{port}]\nconnect_hosts = [{hosts}]\n");
        start_node_in_front_of_proxy(&origin, &central.address(), &clients).0
    };
    let page_and_tunnel = |node: &Node| {
        [node.get(&origin.url("/news")), node.request("CONNECT", origin.address(), origin.address(), &[])]
    };

    let node = start("");
    assert_body(&node.get(&origin.url(&numbered_package_path(1))), &body);
    for refusal in page_and_tunnel(&node) {
        let text = String::from_utf8_lossy(&refusal.body);
        assert!(refusal.status == 403 && text.contains("`[clients] connect_hosts`"), "{text}");
    }
    origin.put("/news_1_all.deb", Page::new(Vec::new()).with_status(302).with_header("Location: /notice"));
    origin.put("/notice", Page::new(b"<html>notice</html>".into()).with_header("Content-Type: text/html"));
    assert_eq!(node.get(&origin.url("/news_1_all.deb")).status, 403);
    let status = String::from_utf8(node.command(&["status"]).output().unwrap().stdout).unwrap();
    assert!(status.contains("refused a request for 127.0.0.1"), "{status}");

    let node = start("'127.0.0.1'");
    assert_body(&node.get(&origin.url("/news")), b"news");
}

#[test]
fn server_without_a_central_proxy_is_no_way_around_that_of_its_site() {
    let origin = Origin::start();
    let central = FakeCentralProxy::new();
    let body = publish_numbered_package(&origin, 1);
    origin.put("/news", Page::new(b"news".to_vec()));
    let front = format!("[central_proxy]\nlisten = '{}'\naddress = '{}'", reserve_loopback_port(), central.address());
    let settings = |index| if index == 0 { front.clone() } else { String::new() };
    let site = start_site_at_addresses(&[(); 2].map(|()| reserve_loopback_port()), &[origin.address()], settings);
    site[1].wait_for(|| site[1].get(&origin.url("/news")).status == 403);
    assert_body(&site[1].get(&origin.url(&numbered_package_path(1))), &body);
}
