//! Tests with real nodes on loopback, and with scripted peers that violate the protocol.
//!
//! The stream tags and frame kinds in these tests are part of the wire protocol and must never change.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_base::config::Role;
use imirror_protocol::PeerFault;
use imirror_protocol::message::{Hello, Message, NodeStatusSummary, VERSION};
use imirror_protocol::wire::{BoundedVec, VecWithAppendedFields};
use quinn::{Connection, ConnectionError, ReadToEndError, RecvStream, SendStream};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime;

use super::*;
use crate::identity::TLS_SERVER_NAME;

/// How long a test waits for an expected event before it fails.
const EXPECTED_EVENT_TIMEOUT: Duration = Duration::from_secs(20);

const CONTROL_STREAM_FIRST_BYTE: u8 = 1;
const REQUEST_STREAM_FIRST_BYTE: u8 = 2;

/// A `SiteCallbacks` that responds to every request with [`FIXED_RESPONSE_BODY`], always reports that it is
/// downloading, and records how many nodes share the upstream bandwidth limit.
#[derive(Default)]
struct FixedResponseCallbacks(Arc<AtomicUsize>);

const FIXED_RESPONSE_BODY: &[u8] = b"here";

impl SiteCallbacks for FixedResponseCallbacks {
    fn serve(&self, _: NodeId, _: Role, mut stream: PeerStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _ = stream.write_all(FIXED_RESPONSE_BODY).await;
            let _ = stream.shutdown().await;
        })
    }

    fn copy_from_peer(&self, _: KeyHash, _: NodeId) -> BoxFuture<'static, bool> {
        Box::pin(async { false })
    }

    fn purge(&self, _: PeerPurgeRequest) -> BoxFuture<'static, Option<u64>> {
        Box::pin(async { Some(0) })
    }

    fn load(&self) -> LoadAndCacheUsage {
        LoadAndCacheUsage::default()
    }

    fn share_upstream_bandwidth_limit(&self, nodes: usize) -> bool {
        self.0.store(nodes, Ordering::Relaxed);
        true
    }

    fn report(&self, _: Role, query: String) -> BoxFuture<'static, Option<String>> {
        Box::pin(async move { query.starts_with("how are you").then(|| "well".into()) })
    }
}

struct TestNode {
    site: Site,
    address: SocketAddr,
    sharing_nodes: Arc<AtomicUsize>,
    _dir: TempDir,
}

impl TestNode {
    /// Starts a node that finds peers only through `seeds`.
    fn start(token: &Token, seeds: &[SocketAddr]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), token, seeds)
    }

    fn start_in(dir: TempDir, token: &Token, seeds: &[SocketAddr]) -> Self {
        let address = random_loopback_address();
        let settings = NodeSettings {
            name: "lab".into(),
            zone: None,
            listen: address,
            copies_max: 0,
            is_workstation: false,
            network: NetworkSettings::default(),
        };
        let site = Site::open(&example_identity(dir.path(), token), settings, &Clock::system());
        assert!(site.0.endpoint().is_some());
        let seeds = seeds.iter().map(SocketAddr::to_string).collect();
        let remembered_file = dir.path().join("peers");
        let callbacks = FixedResponseCallbacks::default();
        let sharing_nodes = callbacks.0.clone();
        site.start(
            Arc::new(callbacks),
            DiscoveryOptions { mdns: false, seeds, remembered_file, searches_on_demand: false, hides_from_apt: false },
        );
        Self { site, address, sharing_nodes, _dir: dir }
    }

    /// Returns the warnings that the node has logged, with their times.
    fn logged_warnings(&self) -> BTreeMap<PeerWarning, tokio::time::Instant> {
        self.site.0.warnings.lock().clone()
    }

    fn has_member(&self, other: &Self) -> bool {
        let members = self.site.status().members;
        members.iter().any(|member| member.node == other.site.own_node_id() && member.connected)
    }

    /// Returns whether a request from this node to `other` gets the expected response.
    async fn gets_response_from(&self, other: &Self) -> bool {
        let Ok(mut stream) = self.site.open_object_request_stream(other.site.own_node_id()).await else { return false };
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.is_ok() && response == FIXED_RESPONSE_BODY
    }
}

/// A scripted peer that has a valid certificate but does not run the protocol.
struct ScriptedPeer {
    node: NodeId,
    connection: Connection,
    control: SendStream,
    /// The node's control stream, which is kept open but never read.
    _node_control: RecvStream,
    _endpoint: Endpoint,
    _dir: TempDir,
}

impl ScriptedPeer {
    /// Connects to `node` and completes the handshake.
    async fn connect(token: &Token, node: &TestNode) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let identity = example_identity(dir.path(), token);
        let endpoint = endpoint::open_quic_endpoint(&identity, random_loopback_address(), &Arc::default()).unwrap();
        let connection = endpoint.connect(node.address, TLS_SERVER_NAME).unwrap().await.unwrap();
        let mut control = connection.open_uni().await.unwrap();
        control.write_all(&[CONTROL_STREAM_FIRST_BYTE]).await.unwrap();
        let mut node_control = connection.accept_uni().await.unwrap();
        assert_eq!(node_control.read_u8().await.unwrap(), CONTROL_STREAM_FIRST_BYTE);
        Self { node: identity.node, connection, control, _node_control: node_control, _endpoint: endpoint, _dir: dir }
    }

    /// Writes `bytes` to the control stream.
    async fn send_message(&mut self, bytes: &[u8]) {
        self.control.write_all(bytes).await.unwrap();
    }

    /// Waits until the node closes the connection, and returns the reason that it gave.
    async fn wait_for_close_reason(&self) -> String {
        match with_timeout(self.connection.closed()).await {
            ConnectionError::ApplicationClosed(close) => String::from_utf8_lossy(&close.reason).into_owned(),
            other => panic!("{other}"),
        }
    }

    /// Returns whether the node still responds to a request.
    async fn gets_response_from_node(&self) -> bool {
        let (mut send, mut receive) = with_timeout(self.connection.open_bi()).await.unwrap();
        send.write_all(&[REQUEST_STREAM_FIRST_BYTE]).await.unwrap();
        send.finish().unwrap();
        with_timeout(receive.read_to_end(100)).await.unwrap() == FIXED_RESPONSE_BODY
    }
}

fn example_site_token(number: u8) -> Token {
    Token::from_entropy([number; 20])
}

fn example_identity(dir: &Path, token: &Token) -> Identity {
    Identity::load(dir, token).unwrap()
}

/// Returns a random loopback address, so that tests do not collide.
fn random_loopback_address() -> SocketAddr {
    let [a, b, c, ..] = entropy::random_bytes();
    UdpSocket::bind((IpAddr::from([127, a, b, c.clamp(1, 254)]), 0)).unwrap().local_addr().unwrap()
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(EXPECTED_EVENT_TIMEOUT, work).await.expect("the operation timed out")
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// Waits until all `nodes` are connected to each other.
async fn wait_until_all_connected(nodes: &[&TestNode]) {
    wait_until(|| {
        nodes.iter().all(|one| nodes.iter().all(|other| one.address == other.address || one.has_member(other)))
    })
    .await;
}

#[tokio::test]
async fn nodes_with_the_same_token_join_and_leave() {
    let a = TestNode::start(&example_site_token(1), &[]);
    assert!(a.site.has_no_peers());
    let mut changes = a.site.watch_membership_changes();
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    with_timeout(changes.changed()).await.unwrap();
    // Node `c` is configured only with the address of node `b`, so it must learn about node `a` from `b`.
    let c = TestNode::start(&example_site_token(1), &[b.address]);
    wait_until_all_connected(&[&a, &b, &c]).await;
    assert!(!a.site.has_no_peers());
    for (from, to) in [(&a, &b), (&b, &a), (&a, &c), (&c, &a)] {
        assert!(with_timeout(from.gets_response_from(to)).await);
    }
    with_timeout(c.site.leave()).await;
    wait_until(|| a.site.status().members.len() == 1 && b.site.status().members.len() == 1).await;
    wait_until(|| {
        a.site.has_announced_shutdown(c.site.own_node_id()) && !a.site.has_announced_shutdown(b.site.own_node_id())
    })
    .await;
    assert!(!with_timeout(a.gets_response_from(&c)).await);
    assert!(with_timeout(a.gets_response_from(&b)).await);
    assert_eq!(a.site.peer_traffic_counters().misbehaved + b.site.peer_traffic_counters().misbehaved, 0);
}

#[tokio::test(start_paused = true)]
async fn first_download_after_a_restart_waits_only_if_the_node_had_peers() {
    for peers in [String::new(), random_loopback_address().to_string()] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("peers"), &peers).unwrap();
        let node = TestNode::start_in(dir, &example_site_token(1), &[]);
        let request = node.site.request_download_lease(&KeyHash([1; 16]), None, Default::default());
        assert_eq!(request.now_or_never().is_some(), peers.is_empty());
    }
}

#[tokio::test]
async fn node_with_another_token_is_refused() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b]).await;
    let other_site_node = TestNode::start(&example_site_token(2), &[a.address]);
    wait_until(|| a.site.peer_traffic_counters().handshakes_refused >= 1 && !a.logged_warnings().is_empty()).await;
    let first = a.logged_warnings();
    assert!(first.keys().eq(&[PeerWarning::UnknownPeer]));
    // A second connection attempt with the wrong token is counted but not logged.
    wait_until(|| a.site.peer_traffic_counters().handshakes_refused >= 2).await;
    assert_eq!(a.logged_warnings(), first);
    assert!(other_site_node.site.has_no_peers());
    wait_until(|| other_site_node.logged_warnings().keys().eq(&[PeerWarning::OtherSite])).await;
    assert!(a.has_member(&b) && b.has_member(&a) && with_timeout(a.gets_response_from(&b)).await);
    assert_eq!(a.site.status().members.len(), 1);
    assert_eq!(b.site.peer_traffic_counters().handshakes_refused, 0);
}

#[tokio::test]
async fn downloading_nodes_share_the_upstream_bandwidth_limit() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let sharing_nodes = |node: &TestNode| node.sharing_nodes.load(Ordering::Relaxed);
    wait_until(|| sharing_nodes(&a) == 1).await;
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    let c = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until(|| [&a, &b, &c].iter().all(|node| sharing_nodes(node) == 3)).await;
    with_timeout(c.site.leave()).await;
    wait_until(|| sharing_nodes(&a) == 2 && sharing_nodes(&b) == 2).await;
}

#[tokio::test]
async fn peer_responds_only_to_known_report_queries() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b]).await;
    let request_report =
        |query: &'static str| a.site.request_report_from_peer(b.site.own_node_id(), query, EXPECTED_EVENT_TIMEOUT);
    assert_eq!(request_report("how are you").await.as_deref(), Some(&b"well"[..]));
    let longest = "how are you".to_owned() + &"?".repeat(reports::PEER_REPORT_QUERY_BYTES_MAX - "how are you".len());
    assert_eq!(
        a.site.request_report_from_peer(b.site.own_node_id(), &longest, EXPECTED_EVENT_TIMEOUT).await.as_deref(),
        Some(&b"well"[..])
    );
    let too_long = longest + "?";
    let too_long = a.site.request_report_from_peer(b.site.own_node_id(), &too_long, EXPECTED_EVENT_TIMEOUT);
    assert_eq!((request_report("who are you").await, request_report("").await), (Some(Vec::new()), Some(Vec::new())));
    assert!(too_long.await.is_none_or(|report| report.is_empty()));
    let report_from_self = a.site.request_report_from_peer(a.site.own_node_id(), "how are you", EXPECTED_EVENT_TIMEOUT);
    assert_eq!(report_from_self.await, None);
    assert_eq!(request_report("how are you").await.as_deref(), Some(&b"well"[..]));
}

#[tokio::test]
async fn invalid_certificate_is_refused_counted_and_logged_once() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b]).await;
    let mut refused = 0;
    for (issuer, expired) in [(1, true), (2, false)] {
        // The peer accepts the node's certificate, but the node must reject the peer's.
        let invalid_identity =
            Identity::with_certificate_issued_by(&example_site_token(1), &example_site_token(issuer), expired);
        let address = random_loopback_address();
        let endpoint = endpoint::open_quic_endpoint(&invalid_identity, address, &Arc::default()).unwrap();
        let mut warnings = BTreeMap::new();
        for attempt in 0..3 {
            if let Ok(connection) = with_timeout(endpoint.connect(a.address, TLS_SERVER_NAME).unwrap()).await {
                assert!(with_timeout(connection.accept_uni()).await.is_err(), "a rejected node receives no stream");
            }
            refused += 1;
            let is_logged = || a.logged_warnings().contains_key(&PeerWarning::UnknownPeer);
            wait_until(|| a.site.peer_traffic_counters().handshakes_refused >= refused && is_logged()).await;
            if attempt > 0 {
                assert_eq!(a.logged_warnings(), warnings, "a repeated rejection is not logged again");
            }
            warnings = a.logged_warnings();
        }
    }
    assert_eq!(a.site.peer_traffic_counters().handshakes_refused, refused);
    assert_eq!((a.logged_warnings().len(), a.site.status().members.len()), (1, 1));
    assert!(
        a.has_member(&b)
            && with_timeout(a.gets_response_from(&b)).await
            && with_timeout(b.gets_response_from(&a)).await
    );
}

#[tokio::test]
async fn random_udp_packets_are_counted_and_do_not_disturb_the_site() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b]).await;
    let socket = UdpSocket::bind(random_loopback_address()).unwrap();
    assert_eq!(a.site.peer_traffic_counters().noise, 0);
    let mut packet = [0; 1400];
    for i in 0..2000 {
        blake3::Hasher::new().update(&[i as u8, (i >> 8) as u8]).finalize_xof().fill(&mut packet);
        if i % 2 == 0 {
            // Make the packet look like a QUIC version 1 Initial packet.
            packet[..6].copy_from_slice(&[0xc0, 0, 0, 0, 1, 8]);
        }
        socket.send_to(&packet[..i * 7 % 1400], a.address).unwrap();
    }
    assert!(
        a.has_member(&b)
            && with_timeout(a.gets_response_from(&b)).await
            && with_timeout(b.gets_response_from(&a)).await
    );
    let c = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b, &c]).await;
    // The count of filtered packets is lower than the number sent. Random packets that look like QUIC Initial packets
    // pass the filter, and the kernel may have dropped some packets.
    wait_until(|| (500..=1100).contains(&a.site.peer_traffic_counters().noise)).await;
    assert_eq!((b.site.peer_traffic_counters().noise, c.site.peer_traffic_counters().noise), (0, 0));
}

#[tokio::test]
async fn peer_sending_malformed_frames_is_banned() {
    let a = TestNode::start(&example_site_token(1), &[]);
    // Send malformed `Members` frames.
    let mut peer = ScriptedPeer::connect(&example_site_token(1), &a).await;
    for _ in 0..10 {
        let _ = peer.control.write_all(&[3, 1, 0xff]).await;
    }
    assert_eq!(peer.wait_for_close_reason().await, PeerFault::Banned.to_string());
    assert_eq!(a.site.peer_traffic_counters().misbehaved, 4);
    assert_eq!(a.logged_warnings().len(), 1, "the violations are logged once");
    let healthy = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &healthy]).await;
}

#[tokio::test]
async fn a_frame_that_is_too_long_ends_the_connection() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b]).await;
    // The three frame headers have an invalid length, a length above the limit for all frames, and a length above the
    // 64-byte limit for message kind 5 (`InventoryRequest`). The node must close the connection without waiting for the
    // body.
    for header in [[200, 0xff, 0xff, 0xff], [200, 0xff, 0xff, 0x7f], [5, 0xff, 0xff, 3]] {
        let mut peer = ScriptedPeer::connect(&example_site_token(1), &a).await;
        peer.send_message(&header).await;
        peer.wait_for_close_reason().await;
    }
    assert_eq!(
        (a.site.peer_traffic_counters().misbehaved, a.logged_warnings().len()),
        (3, 3),
        "each node gets its own warning"
    );
    assert!(a.has_member(&b) && with_timeout(a.gets_response_from(&b)).await);
}

#[tokio::test]
async fn unknown_frame_kinds_and_streams_are_ignored() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let mut peer = ScriptedPeer::connect(&example_site_token(1), &a).await;
    peer.control.write_all(&[200, 3, 1, 2, 3]).await.unwrap();
    peer.connection.send_datagram(Bytes::from_static(&[200, 1, 7])).unwrap();
    // The node refuses additional unidirectional streams, including a second control stream, and streams with an
    // unknown request kind.
    for first in [CONTROL_STREAM_FIRST_BYTE, 77] {
        let mut stream = peer.connection.open_uni().await.unwrap();
        stream.write_all(&[first]).await.unwrap();
        assert!(with_timeout(stream.stopped()).await.unwrap().is_some());
    }
    let (mut send, mut receive) = peer.connection.open_bi().await.unwrap();
    send.write_all(&[77]).await.unwrap();
    assert!(with_timeout(send.stopped()).await.unwrap().is_some());
    let response = with_timeout(receive.read_to_end(100)).await;
    assert!(matches!(&response, Ok(bytes) if bytes.is_empty()) || matches!(response, Err(ReadToEndError::Read(_))));
    assert!(peer.gets_response_from_node().await);
    assert_eq!(a.site.peer_traffic_counters().misbehaved, 0);
}

#[tokio::test]
async fn flooding_peer_is_banned() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let peer = ScriptedPeer::connect(&example_site_token(1), &a).await;
    // Fill a datagram with empty frames of an unknown kind.
    let datagram = Bytes::from([200, 0].repeat(500));
    let flood = async { while peer.connection.send_datagram_wait(datagram.clone()).await.is_ok() {} };
    with_timeout(flood).await;
    assert_eq!(peer.wait_for_close_reason().await, PeerFault::Banned.to_string());
    let healthy = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &healthy]).await;
}

#[tokio::test]
async fn replayed_messages_are_ignored_without_banning_the_peer() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let b = TestNode::start(&example_site_token(1), &[a.address]);
    wait_until_all_connected(&[&a, &b]).await;
    let mut peer = ScriptedPeer::connect(&example_site_token(1), &a).await;
    let node = peer.node;
    let incarnation = Incarnation(7);
    let head = |beat| NodeStatusSummary {
        node,
        epoch: incarnation,
        beat,
        sequence: 0,
        count: 0,
        load: 0,
        free_space: 255,
        draining: false,
        bytes: 0,
    };
    let heads = |beat| Message::StatusSummaries(VecWithAppendedFields::truncated([head(beat)])).encode();
    let hello = Message::Hello(Hello {
        version: VERSION,
        oldest: VERSION,
        incarnation,
        addresses: BoundedVec::truncated([]),
        yours: Incarnation(0),
        members: 0,
        name: Default::default(),
        client_port: Default::default(),
        is_workstation: Default::default(),
    });
    let hello = hello.encode();
    peer.send_message(&hello).await;
    peer.send_message(&heads(3)).await;
    let known_status = || a.site.status().members.iter().find(|member| member.node == node).map(|member| member.head);
    wait_until(|| known_status() == Some(Some(head(3)))).await;
    // Resend messages that the node has already processed many times, both on the control stream and as datagrams.
    for old in [hello, heads(1), heads(2), heads(3)] {
        for _ in 0..100 {
            peer.send_message(&old).await;
            peer.connection.send_datagram_wait(old.clone().into()).await.unwrap();
        }
    }
    // Send a new message after the replayed ones. The control stream is ordered, so once the new message takes effect,
    // the node has processed all replayed messages on that stream.
    peer.send_message(&heads(4)).await;
    wait_until(|| known_status() == Some(Some(head(4)))).await;
    assert_eq!((a.site.peer_traffic_counters().misbehaved, a.logged_warnings().len()), (0, 0));
    assert!(peer.gets_response_from_node().await && a.has_member(&b) && with_timeout(a.gets_response_from(&b)).await);
}

#[tokio::test]
async fn replayed_udp_packets_are_ignored() {
    let a = TestNode::start(&example_site_token(1), &[]);
    // Put a UDP relay between the nodes. The relay records all packets from node `b` to node `a`, so that the test can
    // replay them.
    let relay = tokio::net::UdpSocket::bind(random_loopback_address()).await.unwrap();
    let address = relay.local_addr().unwrap();
    let b = TestNode::start(&example_site_token(1), &[address]);
    let recorded_packets = Mutex::new(Vec::new());
    let forward = async {
        let mut packet = vec![0; 1 << 16];
        loop {
            let (length, from) = relay.recv_from(&mut packet).await.unwrap();
            let packet = &packet[..length];
            if from == a.address {
                relay.send_to(packet, b.address).await.unwrap();
            } else {
                recorded_packets.lock().push(packet.to_vec());
                relay.send_to(packet, a.address).await.unwrap();
            }
        }
    };
    let run = async {
        wait_until_all_connected(&[&a, &b]).await;
        assert!(with_timeout(b.gets_response_from(&a)).await);
        // Replay the packets from the relay's address and from a different one.
        let other_socket = tokio::net::UdpSocket::bind(random_loopback_address()).await.unwrap();
        let packets = recorded_packets.lock().clone();
        for packet in packets.iter().cycle().take(packets.len() * 3) {
            relay.send_to(packet, a.address).await.unwrap();
            other_socket.send_to(packet, a.address).await.unwrap();
        }
        // Both nodes must still respond to each other after the replayed UDP packets have arrived.
        assert!(with_timeout(b.gets_response_from(&a)).await && with_timeout(a.gets_response_from(&b)).await);
        let PeerTrafficCounters { handshakes_refused, misbehaved, .. } = a.site.peer_traffic_counters();
        assert_eq!((handshakes_refused, misbehaved, a.logged_warnings().len()), (0, 0, 0));
        assert!(a.has_member(&b) && b.has_member(&a) && a.site.status().members.len() == 1);
        // Once the connection is gone, a replayed first packet looks like a new handshake that never completes.
        with_timeout(b.site.leave()).await;
        with_timeout(async {
            while a.site.peer_traffic_counters().handshakes_refused == 0 {
                other_socket.send_to(&packets[0], a.address).await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        // No warning about a wrong site token is logged, because every restarting node causes such incomplete
        // handshakes.
        assert!(a.site.has_no_peers() && a.logged_warnings().is_empty());
    };
    tokio::select! { () = run => {}, () = forward => {} }
}

#[tokio::test]
async fn request_streams_without_data_time_out() {
    let a = TestNode::start(&example_site_token(1), &[]);
    let peer = ScriptedPeer::connect(&example_site_token(1), &a).await;
    let mut silent = Vec::new();
    while let Some(stream) = peer.connection.open_bi().now_or_never() {
        silent.push(stream.unwrap());
    }
    assert_eq!(silent.len(), 32);
    // In QUIC, sending data on the last stream implicitly opens all lower-numbered streams at the receiving node.
    let (send, receive) = silent.last_mut().unwrap();
    send.write_all(&[REQUEST_STREAM_FIRST_BYTE]).await.unwrap();
    assert_eq!(with_timeout(receive.read_to_end(100)).await.unwrap(), FIXED_RESPONSE_BODY);
    for (send, _receive) in silent {
        assert!(with_timeout(send.stopped()).await.unwrap().is_some());
    }
    for _ in 0..32 {
        assert!(peer.gets_response_from_node().await);
    }
}

/// A node with its own Tokio runtime, which runs only during [`Self::run`]. At other times the node appears to hang.
struct PausableNode {
    runtime: runtime::Runtime,
    node: TestNode,
}

impl PausableNode {
    fn start(token: &Token, seeds: &[SocketAddr]) -> Self {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let node = runtime.block_on(async { TestNode::start(token, seeds) });
        Self { runtime, node }
    }

    fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

#[test]
fn download_proceeds_when_the_node_that_grants_leases_is_frozen() {
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let a = runtime.block_on(async { TestNode::start(&example_site_token(1), &[]) });
    let b = PausableNode::start(&example_site_token(1), &[a.address]);
    let leased_key = KeyHash([1; 16]);
    // While both nodes are running, the second node that requests the download lease is told to read from the first
    // node.
    let _grant = b.run(async {
        wait_until_all_connected(&[&a, &b.node]).await;
        let lease = with_timeout(b.node.site.request_download_lease(&leased_key, None, Default::default())).await;
        assert!(matches!(lease, DownloadLeaseOutcome::Granted(_)), "{lease:?}");
        let site = a.site.clone();
        let second =
            runtime.spawn(async move { site.request_download_lease(&leased_key, None, Default::default()).await });
        let second = with_timeout(second).await.unwrap();
        assert!(
            matches!(second, DownloadLeaseOutcome::Follow(peer) if peer == b.node.site.own_node_id()),
            "{second:?}"
        );
        lease
    });
    // Node `b` is now frozen but still connected, and it is responsible for granting the download leases of about half
    // of the keys.
    runtime.block_on(async {
        for number in 2..34 {
            let outcome =
                with_timeout(a.site.request_download_lease(&KeyHash([number; 16]), None, Default::default())).await;
            assert!(matches!(outcome, DownloadLeaseOutcome::Granted(_)), "{outcome:?}");
        }
        let outcome = with_timeout(a.site.request_download_lease(
            &leased_key,
            Some(b.node.site.own_node_id()),
            Default::default(),
        ))
        .await;
        assert!(matches!(outcome, DownloadLeaseOutcome::Granted(_)), "{outcome:?}");
        assert!(a.site.0.lock_state().lease_requests.is_empty());
    });
}
