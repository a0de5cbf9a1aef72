//! Tests of HTTP/2 against a server that offers both HTTP/2 and HTTP/1.1, and that can mishandle HTTP/2.

use futures_util::future::join_all;
use h2::Reason;
use http::header::RANGE;

use super::*;

const LARGE_BODY_BYTES: usize = 3_000_000;

#[derive(Clone, Copy, PartialEq)]
enum Http2Behaviour {
    Correct,
    /// Sends GOAWAY after this many requests on a connection.
    GoAwayAfter(usize),
    OneStream,
    /// Sends bytes that are not HTTP/2.
    Garbage,
}

/// A server that responds with the path as the body. Over HTTP/2, `/stall` gets no response, `/reset` gets a reset,
/// `/forbidden` gets a 403, `/cut` gets a body that is too short, and `/large` gets a large body.
struct DualServer {
    address: SocketAddr,
    upstream: UpstreamComponents,
    /// For each connection, whether it uses HTTP/2.
    connections: Arc<Mutex<Vec<bool>>>,
}

impl DualServer {
    /// The client may open only one connection, so concurrent requests share it.
    async fn start(behaviour: Http2Behaviour) -> Self {
        Self::start_with_client_config(
            behaviour,
            &config::Upstream { connections_per_host: 1, ..upstream_config(None) },
        )
        .await
    }

    async fn start_with_client_config(behaviour: Http2Behaviour, client_config: &config::Upstream) -> Self {
        let (ServerScriptStep::Tls(acceptor), roots) = tls_step_and_ca("127.0.0.1", (2000, 2100)) else { panic!() };
        let mut config = rustls::ServerConfig::clone(acceptor.config());
        config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::<Mutex<Vec<bool>>>::default();
        let log = connections.clone();
        tasks::spawn("origin", async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
                log.lock().push(is_http2);
                tasks::spawn("connection", async move {
                    if is_http2 {
                        return serve_http2(stream, behaviour).await;
                    }
                    while let Some(request) = read_request(&mut stream).await {
                        let path = request.split(' ').nth(1).unwrap();
                        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{path}", path.len());
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                });
            }
        });
        Self { address, upstream: upstream_trusting(client_config, roots), connections }
    }

    fn request(&self, path: &str) -> Request {
        get_request(Url::parse(&format!("https://{}{path}", self.address)).unwrap())
    }

    async fn get(&self, path: &str) -> Result<String, Fault> {
        read_body(self.upstream.client.fetch(self.request(path)).await?).await
    }

    async fn assert_concurrent_requests_succeed(&self, count: usize) {
        let paths: Vec<String> = (0..count).map(|number| format!("/{number}")).collect();
        let bodies = join_all(paths.iter().map(|path| self.get(path))).await;
        assert_eq!(bodies.into_iter().collect::<Result<Vec<_>, _>>().unwrap(), paths);
    }

    /// Returns the numbers of HTTP/2 and HTTP/1.1 connections so far.
    fn connection_counts(&self) -> (usize, usize) {
        let connections = self.connections.lock();
        let http2 = connections.iter().filter(|is_http2| **is_http2).count();
        (http2, connections.len() - http2)
    }

    /// Returns whether the client's next request would use HTTP/1.1 without offering HTTP/2.
    fn is_http2_avoided(&self) -> bool {
        !self.upstream.host_limits.queues().get(&origin_of(&self.request("/").url)).unwrap().allows_http2()
    }
}

async fn serve_http2(mut stream: impl AsyncRead + AsyncWrite + Unpin, behaviour: Http2Behaviour) {
    if behaviour == Http2Behaviour::Garbage {
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
        return;
    }
    let streams_max = if behaviour == Http2Behaviour::OneStream { 1 } else { 100 };
    let handshake = h2::server::Builder::new().max_concurrent_streams(streams_max).handshake::<_, Bytes>(stream);
    let Ok(mut connection) = handshake.await else { return };
    let mut count = 0;
    let mut stalled = Vec::new();
    while let Some(Ok((request, mut responder))) = connection.accept().await {
        count += 1;
        if behaviour == Http2Behaviour::GoAwayAfter(count) {
            connection.graceful_shutdown();
        }
        match request.uri().path() {
            "/stall" => stalled.push((request, responder)),
            "/reset" => responder.send_reset(Reason::HTTP_1_1_REQUIRED),
            "/forbidden" => {
                drop(responder.send_response(http::Response::builder().status(403).body(()).unwrap(), true))
            }
            path => {
                assert_eq!(request.headers()["priority"], "i");
                let is_cut = path == "/cut";
                let body = if path == "/large" { "x".repeat(LARGE_BODY_BYTES) } else { path.to_owned() };
                let response = http::Response::builder().header(CONTENT_LENGTH, body.len() + usize::from(is_cut));
                let is_head = request.method() == Method::HEAD;
                let Ok(mut stream) = responder.send_response(response.body(()).unwrap(), is_head) else { continue };
                if !is_head {
                    let _ = stream.send_data(body.into(), true);
                }
            }
        }
    }
}

#[tokio::test]
async fn concurrent_requests_share_one_http2_connection() {
    let server = DualServer::start(Http2Behaviour::Correct).await;
    server.assert_concurrent_requests_succeed(50).await;
    let head = server.upstream.client.fetch(Request { method: Method::HEAD, ..server.request("/head") }).await.unwrap();
    assert_eq!((head.headers[CONTENT_LENGTH].to_str().unwrap(), head.body.is_end_stream()), ("5", true));
    assert_eq!(server.connection_counts(), (1, 0));
}

#[tokio::test]
async fn unread_stream_does_not_block_other_streams() {
    let server = DualServer::start(Http2Behaviour::Correct).await;
    let unread = server.upstream.client.fetch(server.request("/large")).await.unwrap();
    assert_eq!(server.get("/large").await.unwrap().len(), LARGE_BODY_BYTES);
    assert_eq!(read_body(unread).await.unwrap().len(), LARGE_BODY_BYTES);
    assert_eq!(server.connection_counts(), (1, 0));
}

#[tokio::test]
async fn unread_bytes_count_for_the_whole_node_until_their_response_is_dropped() {
    let server = DualServer::start(Http2Behaviour::Correct).await;
    let unread_bytes = || server.upstream.host_limits.unread_bytes().load(Ordering::Relaxed);
    let (unread, _) = tokio::join!(server.upstream.client.fetch(server.request("/large")), server.get("/large"));
    assert!((1..=LARGE_BODY_BYTES).contains(&unread_bytes()));
    drop(unread);
    assert_eq!(unread_bytes(), 0);
}

#[tokio::test]
async fn parallel_demand_gets_separate_http2_connections_that_are_reused() {
    let server = DualServer::start_with_client_config(Http2Behaviour::Correct, &upstream_config(None)).await;
    for _ in 0..2 {
        server.assert_concurrent_requests_succeed(3).await;
        assert_eq!(server.connection_counts(), (3, 0));
    }
}

#[tokio::test]
async fn forwarded_requests_ranges_and_very_large_files_use_http1() {
    let server = DualServer::start_with_client_config(Http2Behaviour::Correct, &upstream_config(None)).await;
    read_body(server.upstream.client.send(server.request("/page")).await.unwrap()).await.unwrap();
    let mut range = server.request("/range");
    range.headers.insert(RANGE, "bytes=1-".parse().unwrap());
    let digest = imirror_common::digest::Digest::from_hex_by_length(&"0".repeat(64)).unwrap();
    let large = Request { checksum: Some(ExpectedChecksum { digest, size: Some(1 << 30) }), ..server.request("/iso") };
    let _unread =
        (server.upstream.client.fetch(range).await.unwrap(), server.upstream.client.fetch(large).await.unwrap());
    assert_eq!(server.connection_counts(), (0, 2));
}

#[tokio::test]
async fn goaway_moves_requests_to_a_new_connection() {
    let server = DualServer::start(Http2Behaviour::GoAwayAfter(1)).await;
    for _ in 0..5 {
        server.assert_concurrent_requests_succeed(20).await;
    }
    assert!(server.connection_counts().0 > 1);
}

#[tokio::test]
async fn server_that_allows_one_stream_serves_all_requests() {
    let server = DualServer::start(Http2Behaviour::OneStream).await;
    server.assert_concurrent_requests_succeed(30).await;
    server.assert_concurrent_requests_succeed(30).await;
}

#[tokio::test]
async fn server_that_does_not_speak_the_http2_that_it_offers_gets_http1() {
    let server = DualServer::start(Http2Behaviour::Garbage).await;
    server.assert_concurrent_requests_succeed(20).await;
    assert!(server.connection_counts().0 == 1 && server.is_http2_avoided());
}

#[tokio::test]
async fn stream_that_is_reset_or_refused_is_repeated_over_http1() {
    for path in ["/reset", "/forbidden"] {
        let server = DualServer::start(Http2Behaviour::Correct).await;
        let (body, ()) = tokio::join!(server.get(path), server.assert_concurrent_requests_succeed(5));
        assert_eq!((body.unwrap().as_str(), server.is_http2_avoided()), (path, true));
    }
}

#[tokio::test]
async fn stream_on_a_silent_connection_is_not_repeated() {
    let server = DualServer::start(Http2Behaviour::Correct).await;
    let mut request = server.request("/stall");
    request.timeouts.head = Duration::from_secs(4);
    assert_eq!(server.upstream.client.fetch(request).await.err().unwrap().cause_label(), "no-answer");
    assert_eq!(server.connection_counts(), (1, 0));
}

#[tokio::test]
async fn incomplete_http2_body_is_never_taken_for_complete() {
    let server = DualServer::start(Http2Behaviour::Correct).await;
    // The error can arrive before the response headers have been read, and the request is then repeated at once.
    match server.get("/cut").await {
        Ok(body) => assert_eq!((body.as_str(), server.connection_counts()), ("/cut", (1, 1))),
        Err(fault) => assert_eq!(fault.cause_label(), "truncated"),
    }
    assert!(server.is_http2_avoided());
}

#[tokio::test]
async fn http2_is_not_used_if_it_is_turned_off_or_the_node_has_a_rate_limit() {
    for (http2, rate_limit) in [(false, None), (true, Some(1 << 20))] {
        let config = config::Upstream { http2, rate_limit, ..upstream_config(None) };
        let server = DualServer::start_with_client_config(Http2Behaviour::Correct, &config).await;
        assert_eq!(server.get("/a").await.unwrap(), "/a");
        assert_eq!(server.connection_counts(), (0, 1));
    }
}
