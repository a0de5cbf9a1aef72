//! Tests the fast path, alone and as part of the client service, over loopback and with a real store.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use http::Uri;
use imirror_base::config::{self, ClientNetwork, FreshnessWindow};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_cluster::site_keys::SiteSigningKeys;
use imirror_content::Url;
use imirror_content::family::{cache_key_url, classify_url};
use imirror_fetch::FetchComponents;
use imirror_fetch::fixtures::handles_caching_in;
use imirror_protocol::token::Token;
use imirror_proxy::logins::Logins;
use imirror_proxy::python_index::PythonIndexPages;
use imirror_proxy::registries::RegistryCache;
use imirror_proxy::{ClientRequest, Proxy};
use imirror_snapshots::RepositorySnapshots;
use imirror_store::{CachedResponseHead, NewObjectMetadata, Store, WritePurpose};
use imirror_telemetry::metrics::{self, PeerTrafficCounters};
use imirror_telemetry::status::{self, Health};
use imirror_upstream::Requester;
use imirror_upstream::mirror_lists::{CountmeReporter, MirrorListRefresher};
use imirror_web::fixtures::FakeNode;
use proptest::prelude::*;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

use super::*;
use crate::client::ClientService;
use crate::redirected::HostIsNodeCache;

/// The sizes of the test objects, one for each way of serving: from memory, memory-mapped without a page cache check,
/// memory-mapped with that check, at the fast path's size limit, and one byte above that limit.
const OBJECT_SIZES: [u64; 5] = [5000, 20_000, 100_000, FAST_PATH_OBJECT_BYTES_MAX, FAST_PATH_OBJECT_BYTES_MAX + 1];

struct TestNode {
    service: Arc<ClientService>,
    store: Store,
    clock: Clock,
    _dir: TempDir,
}

fn object_content(size: u64) -> Vec<u8> {
    (0..size).map(|i| (i * 37 % 241) as u8 ^ (i >> 12) as u8 ^ size as u8).collect()
}

fn object_url(size: u64) -> String {
    format!("http://example.org/pool/p{size}_1.0_amd64.deb")
}

/// Returns a plain GET request as apt sends it.
fn apt_get_request(size: u64) -> String {
    format!("GET {} HTTP/1.1\r\nHost: example.org\r\nUser-Agent: Debian APT-HTTP/1.3 (2.6.1)\r\n\r\n", object_url(size))
}

impl TestNode {
    /// Creates a node that has cached one object of each size in `OBJECT_SIZES`, and that can serve each on the fast
    /// path.
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::manual(Timestamp(1_000_000_000_000));
        let mut node = handles_caching_in(&dir, &clock);
        node.options.freshness.package = FreshnessWindow::For(Duration::from_secs(1000));
        let store = node.store.clone();
        let telemetry = node.telemetry.clone();
        let repos = node.repos.clone();
        let fetch = FetchComponents::new(&node);
        let snapshots = RepositorySnapshots::new(&node, &fetch, None);
        let proxy = Proxy::new(&node, &fetch, snapshots.clone());
        let allow = vec![ClientNetwork::Net("127.0.0.0/8".parse().unwrap())];
        let clients = config::Clients {
            web_ui: allow.clone(),
            allow,
            connect_ports: Vec::new(),
            connect_hosts: Vec::new(),
            repositories_only: false,
        };
        let upstream = &node.upstream;
        let mirror_lists = MirrorListRefresher::new(
            repos.clone(),
            upstream.routes.clone(),
            upstream.host_health.clone(),
            upstream.client.clone(),
            node.site.clone(),
            dir.path().join("lists"),
            clock.clone(),
        );
        let routes = upstream.routes.clone();
        let limits = upstream.host_limits.clone();
        let logins = Logins::open(&Default::default(), store.clone(), routes, limits, telemetry.clone(), &clock).await;
        let service = Arc::new(ClientService {
            tls: SiteSigningKeys::from_token(&Token::from_entropy([1; 20])).unwrap().tls_acceptor().unwrap(),
            logins: Arc::new(logins),
            registries: RegistryCache::new(&node, &fetch, proxy.clone()),
            python_pages: PythonIndexPages::new(&node, &fetch, proxy.responder.clone()),
            proxy,
            snapshots,
            store: node.store.clone(),
            routes: node.upstream.routes.clone(),
            host_health: node.upstream.host_health.clone(),
            connector: node.upstream.connector.clone(),
            transport: node.upstream.transport.clone(),
            upstreams: node.upstream.client.clone(),
            uplink_checks: node.upstream.uplink_checks.clone(),
            site: node.site.clone(),
            generations: node.generations.clone(),
            hops: node.hops.clone(),
            silence: fetch.silence.clone(),
            always_serve_stale: false,
            repos,
            clients,
            telemetry,
            queries: Arc::new(FakeNode::default()),
            mirror_lists,
            countme: CountmeReporter::open(
                upstream.host_health.clone(),
                upstream.client.clone(),
                dir.path().join("countme"),
                clock.clone(),
            ),
            name: "lab1".into(),
            public_address: None,
            clock: clock.clone(),
            run_reports: Default::default(),
            early_requests: Default::default(),
            hosts: HostIsNodeCache::default(),
            read_ahead: Default::default(),
            client_quota: Default::default(),
            tunnel_slots: Arc::new(Semaphore::new(1)),
        });
        let node = Self { service, store, clock, _dir: dir };
        for size in OBJECT_SIZES {
            node.cache_object(size);
            node.add_to_fast_path(size).await;
        }
        node
    }

    fn cache_object(&self, size: u64) {
        let url = Url::parse(&object_url(size)).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert("content-type", HeaderValue::from_static("application/vnd.debian.binary-package"));
        headers.insert("x-seen-by", HeaderValue::from_static("nobody"));
        if size == OBJECT_SIZES[1] {
            headers.insert("expires", HeaderValue::from_static("Fri, 01 Jan 2100 00:00:00 GMT"));
        }
        let head = CachedResponseHead { status: http::StatusCode::OK, headers };
        let class = classify_url(&url).class;
        let metadata = NewObjectMetadata {
            key: url.key_hash(),
            url,
            class,
            head,
            total: Some(size),
            digest: None,
            confirmed_at: None,
        };
        let partial = self.store.begin_download(metadata, WritePurpose::Needed).unwrap();
        partial.append(&object_content(size)).unwrap();
        partial.finish_and_verify_hashes(size).unwrap();
        partial.commit_to_cache().unwrap();
    }

    /// Makes a cached object available on the fast path by requesting it once through the ordinary proxy code. The fast
    /// path serves only requests that have been a cache hit before.
    async fn add_to_fast_path(&self, size: u64) {
        let url = Url::parse(&object_url(size)).unwrap();
        let uri = object_url(size).parse::<Uri>().unwrap();
        let mut headers = HeaderMap::new();
        headers.insert("host", HeaderValue::from_static("example.org"));
        let line =
            RequestLineRef::from_request(&Method::GET, &uri, &headers).map(RequestLineRef::to_owned_request_line);
        assert!(line.is_some());
        let key = cache_key_url(&url);
        let sources = vec![url.clone()];
        let request = ClientRequest {
            method: Method::GET,
            key,
            sources,
            names_mirror: true,
            url,
            headers,
            line,
            client: None,
            stated_digest: None,
            stated_mirror: None,
            needs_new_confirmation: false,
            requester: Requester::for_tests(),
        };
        assert_eq!(self.service.proxy.handle(request, None).await.status, 200);
    }

    /// Opens a loopback connection. Returns the node's state for the client, the node's end and the client's end.
    async fn open_loopback_connection(&self) -> (Arc<ClientConnectionState>, SendfileStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client_socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = SendfileStream::new(listener.accept().await.unwrap().0);
        let client = ClientConnectionState::new(
            self.service.clone(),
            IpAddr::V4(Ipv4Addr::LOCALHOST),
            None,
            None,
            stream.files_queued_for_sendfile(),
        );
        (client, stream, client_socket)
    }

    fn cache_hit_count(&self) -> u64 {
        self.service.telemetry.traffic_since_start().hits
    }
}

/// Reads a response and returns its headers and its body.
async fn read_response(stream: &mut (impl AsyncReadExt + Unpin), with_body: bool) -> (String, Vec<u8>) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")).unwrap();
    let mut body = vec![0; if with_body { length.parse().unwrap() } else { 0 }];
    stream.read_exact(&mut body).await.unwrap();
    (head, body)
}

#[tokio::test]
async fn simple_requests_are_served_and_remaining_input_passes_to_hyper_unchanged() {
    let node = TestNode::new().await;
    let before = node.cache_hit_count();
    let (client, mut stream, mut client_socket) = node.open_loopback_connection().await;
    let rest = format!(
        "GET {} HTTP/1.1\r\nHost: example.org\r\nRange: bytes=0-9\r\n\r\n{}half a",
        object_url(5000),
        apt_get_request(5000)
    );
    let reader = tasks::spawn("test", async move {
        for size in &OBJECT_SIZES[..4] {
            client_socket.write_all(apt_get_request(*size).as_bytes()).await.unwrap();
        }
        client_socket.write_all(rest.as_bytes()).await.unwrap();
        for size in &OBJECT_SIZES[..4] {
            let (head, body) = read_response(&mut client_socket, true).await;
            assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
            for line in ["Content-Type: application/vnd.debian.binary-package", "X-Seen-By: nobody", "Age: 0"] {
                assert_eq!(head.lines().filter(|l| *l == line).count(), 1, "{line}: {head}");
            }
            assert_eq!(head.lines().filter(|l| l.starts_with("Date: ")).count(), 1, "{head}");
            assert!(body == object_content(*size), "{size}");
        }
        client_socket.shutdown().await.unwrap();
        rest
    });
    let mut fast_path = FastPathConnection::new(&client, &mut stream, ConnectionLimiter::new(1));
    assert_eq!(std::future::poll_fn(|cx| fast_path.poll_connection(cx)).await, FastPathExit::PassedToHyper);
    let mut unread = Vec::new();
    stream.read_to_end(&mut unread).await.unwrap();
    assert_eq!(String::from_utf8(unread).unwrap(), reader.await.unwrap());
    assert_eq!(node.cache_hit_count() - before, 4);
}

#[tokio::test]
async fn unusual_requests_pass_to_hyper() {
    let node = TestNode::new().await;
    let hot = object_url(5000);
    let get = |line: &str, headers: &str| format!("{line}\r\nHost: example.org\r\n{headers}\r\n");
    let many: String = (0..FAST_PATH_HEADER_COUNT_MAX).map(|_| "Accept: */*\r\n").collect();
    let long = format!("Referer: {}\r\n", "r".repeat(REQUEST_BUFFER_BYTES));
    for request in [
        apt_get_request(OBJECT_SIZES[4]),
        get("GET http://example.org/pool/unknown_1.0_amd64.deb HTTP/1.1", ""),
        get(&format!("HEAD {hot} HTTP/1.1"), ""),
        get(&format!("GET {hot} HTTP/1.0"), "Connection: keep-alive\r\n"),
        get(&format!("GET {hot} HTTP/1.1"), "Connection: close\r\n"),
        get(&format!("GET {hot} HTTP/1.1"), "Content-Length: 0\r\n"),
        get(&format!("GET {hot} HTTP/1.1"), "Transfer-Encoding: chunked\r\n"),
        get(&format!("GET {hot} HTTP/1.1"), "Host: example.org\r\n"),
        get(&format!("GET {hot} HTTP/1.1"), " folded\r\n"),
        get(&format!("GET  {hot} HTTP/1.1"), ""),
        get(&format!("GET {hot} HTTP/1.1"), &many),
        get(&format!("GET {hot} HTTP/1.1"), &long),
        get(&format!("GET {}#a HTTP/1.1", object_url(5000)), ""),
        get(&format!("GET {} HTTP/1.1", hot.replace("http", "HTTP")), ""),
        format!("GET {hot} HTTP/1.1\r\n\r\n"),
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".into(),
        "\u{16}\u{3}\u{1}\0\u{5}hello".into(),
    ] {
        let before = node.cache_hit_count();
        let (client, mut stream, mut client_socket) = node.open_loopback_connection().await;
        client_socket.write_all(request.as_bytes()).await.unwrap();
        client_socket.shutdown().await.unwrap();
        let mut fast_path = FastPathConnection::new(&client, &mut stream, ConnectionLimiter::new(1));
        assert_eq!(
            std::future::poll_fn(|cx| fast_path.poll_connection(cx)).await,
            FastPathExit::PassedToHyper,
            "{request}"
        );
        let mut unread = Vec::new();
        stream.read_to_end(&mut unread).await.unwrap();
        assert_eq!(String::from_utf8(unread).unwrap(), request);
        assert_eq!(node.cache_hit_count(), before, "{request}");
    }
}

#[tokio::test]
async fn request_that_needs_revalidation_or_disk_access_passes_to_hyper() {
    let node = TestNode::new().await;
    let run_fast_path = async || {
        let (client, mut stream, mut client_socket) = node.open_loopback_connection().await;
        client_socket.write_all(apt_get_request(20_000).as_bytes()).await.unwrap();
        client_socket.shutdown().await.unwrap();
        let mut fast_path = FastPathConnection::new(&client, &mut stream, ConnectionLimiter::new(1));
        std::future::poll_fn(|cx| fast_path.poll_connection(cx)).await
    };
    assert_eq!(run_fast_path().await, FastPathExit::Closed, "the client disconnects after its response");
    // If a cached file's modification time changes, the node must verify the file again, which the fast path cannot do.
    let object =
        node.store.lookup_open_object(&Url::parse(&object_url(20_000)).unwrap().key_hash()).unwrap().entry.object;
    let name = object.to_string();
    let path = node._dir.path().join("objects").join(&name[..2]).join(&name);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.set_modified(modified + Duration::from_secs(5)).unwrap();
    node.clock.advance(Duration::from_secs(1));
    assert_eq!(run_fast_path().await, FastPathExit::PassedToHyper);
    file.set_modified(modified).unwrap();
    assert_eq!(run_fast_path().await, FastPathExit::Closed, "the file has its original timestamp again");
    node.clock.advance(Duration::from_secs(1000));
    assert_eq!(run_fast_path().await, FastPathExit::PassedToHyper, "the object needs revalidation");
}

#[tokio::test]
async fn stalled_client_keeps_its_object_open_and_gets_every_response() {
    let node = TestNode::new().await;
    let (client, mut stream, mut client_socket) = node.open_loopback_connection().await;
    let size = FAST_PATH_OBJECT_BYTES_MAX;
    let count = 100;
    client_socket.write_all(apt_get_request(size).repeat(count).as_bytes()).await.unwrap();
    let mut fast_path = FastPathConnection::new(&client, &mut stream, ConnectionLimiter::new(1));
    // The client does not read, so the socket buffer eventually fills up.
    let mut polls = 0;
    while fast_path.is_between_responses() {
        let end = std::future::poll_fn(|cx| Poll::Ready(fast_path.poll_connection(cx))).await;
        assert!(end.is_pending());
        polls += 1;
        assert!(polls < 1000);
        tokio::task::yield_now().await;
    }
    let hot = node.store.lookup_open_object(&Url::parse(&object_url(size)).unwrap().key_hash()).unwrap();
    assert!(Arc::strong_count(&hot.blob) > 1, "the pending response holds the object");
    drop(hot);
    let reader = tasks::spawn("test", async move {
        let expected = object_content(size);
        for _ in 0..count {
            assert!(read_response(&mut client_socket, true).await.1 == expected);
        }
    });
    assert_eq!(std::future::poll_fn(|cx| fast_path.poll_connection(cx)).await, FastPathExit::Closed);
    reader.await.unwrap();
}

#[tokio::test]
async fn disconnect_during_a_response_counts_as_an_abort() {
    let node = TestNode::new().await;
    let (client, mut stream, mut client_socket) = node.open_loopback_connection().await;
    client_socket.write_all(apt_get_request(FAST_PATH_OBJECT_BYTES_MAX).repeat(100).as_bytes()).await.unwrap();
    let mut fast_path = FastPathConnection::new(&client, &mut stream, ConnectionLimiter::new(1));
    while fast_path.is_between_responses() {
        assert!(std::future::poll_fn(|cx| Poll::Ready(fast_path.poll_connection(cx))).await.is_pending());
        tokio::task::yield_now().await;
    }
    drop(client_socket);
    assert_eq!(std::future::poll_fn(|cx| fast_path.poll_connection(cx)).await, FastPathExit::Closed);
    let metrics = metrics::render_metrics(
        &node.service.telemetry,
        &status::Status::example(),
        &Health::default(),
        PeerTrafficCounters::default(),
        Default::default(),
    );
    assert!(metrics.contains("imirror_client_aborts_total 1\n"));
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_runs_from_the_last_request() {
    let clock = Clock::manual(Timestamp(0));
    let mut timeout = IdleTimer {
        limiter: ConnectionLimiter::new(1),
        idle_since: clock.now(),
        timer: Box::pin(tokio::time::sleep(IDLE_TIMEOUT_AT_CONNECTION_LIMIT)),
        is_armed: false,
    };
    let start = Instant::now();
    let mut request_times = [30, 50, 100].map(Duration::from_secs).into_iter();
    let mut next = request_times.next();
    std::future::poll_fn(|cx| {
        clock.advance(start.elapsed().saturating_sub(clock.now().since(Timestamp(0))));
        while let Some(at) = next.filter(|at| start.elapsed() >= *at) {
            timeout.idle_since = Timestamp(0) + at;
            next = request_times.next();
        }
        let expired = timeout.poll_expired(cx, || clock.now());
        if expired.is_pending() && next.is_some() {
            // Poll the idle timer again at the time of the next simulated request.
            let waker = cx.waker().clone();
            let at = next;
            tasks::spawn("test", async move {
                tokio::time::sleep_until(start + at.unwrap_or_default()).await;
                waker.wake();
            });
        }
        expired
    })
    .await;
    assert_eq!(start.elapsed().as_secs(), 160);
}

#[tokio::test(start_paused = true)]
async fn at_the_connection_limit_idle_clients_are_closed_and_others_get_503() {
    let node = TestNode::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_stop, stopping) = watch::channel(false);
    let service =
        tasks::spawn("service", node.service.clone().accept_connections(ConnectionLimiter::new(1), listener, stopping));
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(apt_get_request(5000).as_bytes()).await.unwrap();
    read_response(&mut first, true).await;
    // The first client is idle, so the node closes its connection and serves the second.
    let mut second = TcpStream::connect(address).await.unwrap();
    second.write_all(apt_get_request(5000).as_bytes()).await.unwrap();
    let clock_task = tasks::spawn("clock", {
        let clock = node.clock.clone();
        async move {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                clock.advance(Duration::from_secs(1));
            }
        }
    });
    assert!(read_response(&mut second, true).await.0.starts_with("HTTP/1.1 200 OK"));
    assert_eq!(first.read(&mut [0]).await.unwrap(), 0);
    // The second client does not read its responses, so its connection stays busy.
    second.write_all(apt_get_request(FAST_PATH_OBJECT_BYTES_MAX).repeat(100).as_bytes()).await.unwrap();
    let mut third = TcpStream::connect(address).await.unwrap();
    third.write_all(apt_get_request(5000).as_bytes()).await.unwrap();
    let (head, body) = read_response(&mut third, true).await;
    assert!(head.starts_with("HTTP/1.1 503 "), "{head}");
    assert!(String::from_utf8(body).unwrap().contains("all 1 client connections of this node are in use"));
    assert!(node.service.telemetry.recent_failures()[0].what.contains("client connections"));
    clock_task.abort();
    service.abort();
}

#[tokio::test]
async fn connect_at_the_limit_of_one_client_names_that_limit() {
    let node = TestNode::new().await;
    let (client, ..) = node.open_loopback_connection().await;
    let _guards: Vec<_> = std::iter::from_fn(|| node.service.client_quota.try_acquire(client.address)).collect();
    let request = http::Request::connect("127.0.0.1:443").header("host", "127.0.0.1:443").body(None).unwrap();
    let recorder = client.start_response_recorder(&request);
    let (response, _) = client.build_response(request, recorder).await;
    assert_eq!(response.status, 503);
    assert!(response.headers["proxy-status"].to_str().unwrap().contains("this client has reached its limit of 7168"));
}

#[tokio::test]
async fn connect_at_the_tunnel_limit_gets_503_and_open_tunnels_do_not_delay_shutdown() {
    let mut node = TestNode::new().await;
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = server.local_addr().unwrap();
    Arc::get_mut(&mut node.service).unwrap().clients.connect_ports.push(target.port());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopping) = watch::channel(false);
    let service = tasks::spawn("service", node.service.clone().serve(listener, stopping));
    let send_connect = || async move {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n").as_bytes()).await.unwrap();
        client
    };
    let open_tunnel = || async {
        let mut client = send_connect().await;
        let mut status_line = [0; 12];
        client.read_exact(&mut status_line).await.unwrap();
        assert_eq!(&status_line, b"HTTP/1.1 200");
        (client, server.accept().await.unwrap())
    };
    // The test node allows one tunnel.
    let first_tunnel = open_tunnel().await;
    let (head, body) = read_response(&mut send_connect().await, true).await;
    assert!(head.starts_with("HTTP/1.1 503 "), "{head}");
    assert!(String::from_utf8(body).unwrap().contains("limit of 8192 CONNECT tunnels"));
    drop(first_tunnel);
    // Wait until the closed tunnel has released its slot.
    drop(node.service.tunnel_slots.acquire().await.unwrap());
    let _second_tunnel = open_tunnel().await;
    stop.send_replace(true);
    service.await.unwrap();
}

/// Each pipelined request gets its own response, in order, wherever the input is split and whichever path serves it.
#[test]
fn pipelined_requests_get_responses_in_order_from_fast_path_and_hyper() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let node = runtime.block_on(TestNode::new());
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let (_stop, stopping) = watch::channel(false);
    let service = runtime.spawn(node.service.clone().serve(listener, stopping));
    let requests = prop::collection::vec((0..OBJECT_SIZES.len(), 0..6u8), 1..14);
    proptest!(ProptestConfig::with_cases(150), |(sequence in requests, cut in any::<prop::sample::Index>())| {
        let mut text = String::new();
        for (size_index, kind) in &sequence {
            let request = apt_get_request(OBJECT_SIZES[*size_index]);
            text += &match kind {
                0 => request.replace("Host:", "Range: bytes=100-4099\r\nHost:"),
                1 => request.replace("GET", "HEAD"),
                _ => request,
            };
        }
        let (first, second) = text.split_at(cut.index(text.len()));
        runtime.block_on(async {
            let stream = TcpStream::connect(address).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let (read_half, mut write_half) = stream.into_split();
            let (first, second) = (first.to_owned(), second.to_owned());
            let writer = tasks::spawn("test", async move {
                write_half.write_all(first.as_bytes()).await.unwrap();
                tokio::task::yield_now().await;
                write_half.write_all(second.as_bytes()).await.unwrap();
                write_half
            });
            let mut read_half = tokio::io::BufReader::new(read_half);
            for (size_index, kind) in sequence {
                let whole = object_content(OBJECT_SIZES[size_index]);
                let (status, expected) = match kind {
                    0 => (206, &whole[100..4100]),
                    1 => (200, &[][..]),
                    _ => (200, &whole[..]),
                };
                let (head, body) = read_response(&mut read_half, kind != 1).await;
                assert!(head.starts_with(&format!("HTTP/1.1 {status} ")) && body == expected, "{kind} {head}");
            }
            drop(writer.await.unwrap());
            assert_eq!(read_half.read(&mut [0]).await.unwrap(), 0, "no further data follows");
        });
    });
    service.abort();
}

proptest! {
    #[test]
    fn request_is_partial_until_its_headers_end(sizes in prop::collection::vec(0..OBJECT_SIZES.len(), 1..4)) {
        let text: String = sizes.iter().map(|size_index| apt_get_request(OBJECT_SIZES[*size_index])).collect();
        let first = apt_get_request(OBJECT_SIZES[sizes[0]]).len();
        for end in 0..text.len() {
            let mut headers = [MaybeUninit::uninit(); FAST_PATH_HEADER_COUNT_MAX];
            match FastPathRequest::parse(&text.as_bytes()[..end], &mut headers) {
                Some(Status::Partial) => prop_assert!(end < first),
                Some(Status::Complete((_, len))) => prop_assert!(end >= first && len == first),
                None => prop_assert!(false, "a plain request was rejected"),
            }
        }
    }
}
