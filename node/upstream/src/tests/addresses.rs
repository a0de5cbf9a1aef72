//! Tests of hosts with several addresses, and of blocked addresses.

use super::*;

/// Returns a client whose successive DNS lookups yield `responses`, and a counter of those lookups.
fn upstream_with_resolver(clock: &Clock, responses: &[&[&str]]) -> (UpstreamComponents, Arc<AtomicUsize>) {
    client_with_resolver_and_tls(clock, responses, TlsClient::default())
}

fn client_with_resolver_and_tls(
    clock: &Clock,
    responses: &[&[&str]],
    tls: TlsClient,
) -> (UpstreamComponents, Arc<AtomicUsize>) {
    let responses: Vec<Vec<IpAddr>> =
        responses.iter().map(|response| response.iter().map(|a| a.parse().unwrap()).collect()).collect();
    let count = Arc::new(AtomicUsize::new(0));
    let lookups = count.clone();
    let system = Arc::new(move |_: &str| Ok(responses[lookups.fetch_add(1, Ordering::SeqCst)].clone()));
    let allow = ["127.0.0.1/32", "127.0.0.3/32", "::1/128"]
        .map(|net| AllowedDestination { net: net.parse().unwrap(), port: None });
    let config = config::Upstream { allow: allow.into(), ..upstream_config(None) };
    let resolver = HostResolver::with_lookup_function(system, clock.clone());
    (
        UpstreamComponents::start_with(
            &config,
            ListenAddress { port: 1, addresses: Vec::new() },
            resolver,
            tls,
            clock.clone(),
            AccessRules::for_tests(),
            None,
        ),
        count,
    )
}

#[tokio::test(start_paused = true)]
async fn unresponsive_address_fails_only_first_request() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)], vec![Respond(OK_RESPONSE)]]).await;
    let port = origin.address.port();
    // This address accepts connections but never responds.
    let _silent = std::net::TcpListener::bind(("127.0.0.3", port)).unwrap();
    let (upstream, _) = upstream_with_resolver(&Clock::manual(Timestamp(0)), &[&["127.0.0.3", "127.0.0.1"]]);
    let url = Url::parse(&format!("http://mirror.example.org:{port}/")).unwrap();
    let later_request = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        upstream.client.fetch(get_request(url.clone())).await
    };
    let (first, later) = tokio::join!(upstream.client.fetch(get_request(url.clone())), later_request);
    assert_eq!(first.err().unwrap().cause_label(), "no-answer");
    assert_eq!((later.unwrap().via, origin.received_requests().len()), (NextHop::Direct(origin.address), 1));
    assert!(upstream.host_health.known_outage_error(&url).is_none());
}

#[tokio::test(start_paused = true)]
async fn request_after_a_stalled_tls_handshake_uses_another_address() {
    let (tls, roots) = tls_step_and_ca("mirror.example.org", (2000, 2100));
    let origin = ScriptedServer::start(vec![vec![tls, Respond(OK_RESPONSE)]]).await;
    let port = origin.address.port();
    let _silent = std::net::TcpListener::bind(("127.0.0.3", port)).unwrap();
    let responses: [&[&str]; 1] = [&["127.0.0.3", "127.0.0.1"]];
    let (upstream, _) =
        client_with_resolver_and_tls(&Clock::manual(Timestamp(0)), &responses, TlsClient::trusting_only(roots));
    let url = Url::parse(&format!("https://mirror.example.org:{port}/")).unwrap();
    assert!(
        tokio::time::timeout(Duration::from_secs(3), upstream.client.fetch(get_request(url.clone()))).await.is_err()
    );
    assert_eq!(upstream.client.fetch(get_request(url.clone())).await.unwrap().via, NextHop::Direct(origin.address));
    assert!(upstream.host_health.known_outage_error(&url).is_none());
}

#[tokio::test]
async fn closed_connection_falls_back_to_another_address() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)], vec![Respond(OK_RESPONSE)]]).await;
    let port = origin.address.port();
    let broken = TcpListener::bind(("127.0.0.3", port)).await.unwrap();
    let broken_server = tasks::spawn("broken", async move {
        let mut connections = 0;
        while let Ok((mut stream, _)) = broken.accept().await {
            connections += 1;
            assert_eq!(connections, 1, "the broken address is now tried last");
            read_request(&mut stream).await;
        }
    });
    let (upstream, _) = upstream_with_resolver(&Clock::manual(Timestamp(0)), &[&["127.0.0.3", "127.0.0.1"]]);
    let url = Url::parse(&format!("http://mirror.example.org:{port}/")).unwrap();
    for _ in 0..2 {
        assert_eq!(upstream.client.fetch(get_request(url.clone())).await.unwrap().via, NextHop::Direct(origin.address));
    }
    broken_server.abort();
}

#[tokio::test]
async fn forbidden_destinations_are_never_dialled() {
    let origin = ScriptedServer::start(vec![]).await;
    let port = origin.address.port();
    let client_allowing = |allow| {
        let listen_address = ListenAddress { port: 1, addresses: Vec::new() };
        UpstreamComponents::start(
            &config::Upstream { allow, ..upstream_config(None) },
            listen_address,
            Clock::system(),
            AccessRules::for_tests(),
            None,
        )
    };
    let other_port = AllowedDestination { net: "127.0.0.1/32".parse().unwrap(), port: Some(port ^ 1) };
    let upstream = client_allowing(vec![other_port]);
    for host in
        ["127.0.0.1", "127.1", "2130706433", "0x7f000001", "0177.0.0.1", "localhost", "[::ffff:127.0.0.1]", "0.0.0.0"]
    {
        let url = Url::parse(&format!("http://{host}:{port}/")).unwrap();
        let fault = upstream.client.send(get_request(url.clone())).await.err().unwrap();
        assert_eq!((fault.error_source, fault.cause_label()), (ErrorSource::Client, "destination-forbidden"), "{host}");
        assert!(
            upstream
                .transport
                .open_tunnel(&tunnel_to(url.host(), port), &HeaderMap::new(), TEST_TIMEOUTS.connect)
                .await
                .is_err()
        );
        assert!(upstream.host_health.known_outage_error(&url).is_none());
    }
    // The node's own listening port stays forbidden even if `[upstream] allow` permits its IP address.
    let listen_address = ListenAddress { port, addresses: Vec::new() };
    let looping_upstream = UpstreamComponents::start(
        &upstream_config(None),
        listen_address,
        Clock::system(),
        AccessRules::for_tests(),
        None,
    );
    assert_eq!(
        looping_upstream.client.send(get_request(origin.url("/"))).await.err().unwrap().cause_label(),
        "destination-forbidden"
    );
    assert_eq!(origin.accepted_connection_count(), 0);
}

/// A listener on 127.0.0.2 that must not receive any connection.
struct ListenerExpectingNoConnection(std::net::TcpListener);

impl ListenerExpectingNoConnection {
    fn listen(port: u16) -> Self {
        let listener = std::net::TcpListener::bind(("127.0.0.2", port)).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    fn assert_unused(&self) {
        assert_eq!(
            self.0.accept().unwrap_err().kind(),
            std::io::ErrorKind::WouldBlock,
            "the listener received a connection"
        );
    }
}

#[tokio::test]
async fn only_permitted_addresses_of_a_host_are_dialled() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)], vec![Respond(OK_RESPONSE)]]).await;
    let port = origin.address.port();
    let forbidden_listener = ListenerExpectingNoConnection::listen(port);
    let url = Url::parse(&format!("http://mirror.example.org:{port}/")).unwrap();
    // In the second case, nothing listens on `::1`, so the next permitted address is tried immediately.
    for response in [&["127.0.0.2", "127.0.0.1"][..], &["::1", "127.0.0.2", "127.0.0.1"]] {
        let (upstream, lookups) = upstream_with_resolver(&Clock::manual(Timestamp(0)), &[response]);
        let response = upstream.client.send(get_request(url.clone())).await.unwrap();
        assert_eq!((response.via, lookups.load(Ordering::SeqCst)), (NextHop::Direct(origin.address), 1));
    }
    let (upstream, _) = upstream_with_resolver(&Clock::manual(Timestamp(0)), &[&["127.0.0.2", "127.0.0.4"]]);
    assert_eq!(upstream.client.send(get_request(url)).await.err().unwrap().cause_label(), "destination-forbidden");
    forbidden_listener.assert_unused();
}

#[tokio::test]
async fn dns_rebinding_to_forbidden_address_is_blocked() {
    let closing_response = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
    let origin = ScriptedServer::start(vec![vec![Respond(closing_response)]]).await;
    let port = origin.address.port();
    let forbidden_listener = ListenerExpectingNoConnection::listen(port);
    let url = Url::parse(&format!("http://rebind.example.org:{port}/")).unwrap();
    let clock = Clock::manual(Timestamp(0));
    let (upstream, lookups) = upstream_with_resolver(&clock, &[&["127.0.0.1"], &["127.0.0.2"]]);
    assert_eq!(read_body(upstream.client.send(get_request(url.clone())).await.unwrap()).await.unwrap(), "ok");
    clock.advance(Duration::from_secs(60));
    assert_eq!(upstream.client.send(get_request(url)).await.err().unwrap().cause_label(), "destination-forbidden");
    assert_eq!((lookups.load(Ordering::SeqCst), origin.accepted_connection_count()), (2, 1));
    forbidden_listener.assert_unused();
}

#[test]
fn proxy_addresses_in_same_ip_family_as_node_are_tried_first() {
    let addresses = ["[2001:db8::4]:3129", "192.0.2.4:3129", "[2001:db8::5]:3129"].map(|it| it.parse().unwrap());
    for (own, first) in [(Some("192.0.2.1"), 1), (Some("2001:db8::1"), 0), (None, 0)] {
        let mut sorted = addresses;
        connections::connect::prefer_own_ip_family(own.map(|own| own.parse().unwrap()), &mut sorted);
        assert_eq!(sorted[0], addresses[first], "{own:?}");
    }
}
