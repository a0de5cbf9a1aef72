//! Tests the peer service against the real peer client, over an in-memory stream and with a real store and downloads.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::os::clock::Timestamp;
use imirror_cluster::description::decode_object_metadata;
use imirror_cluster::transfer::{
    self, CompleteObjectTransfer, KnownContentHashes, ObjectRequest, PartialObjectTransfer, PeerResponse,
    TransferError, TransferErrorKind, TransferTimeouts,
};
use imirror_content::family::ContentClass;
use imirror_content::{Algorithm, Digest, Url};
use imirror_fetch::fixtures::handles_caching_in;
use imirror_fetch::{ActiveDownloads, Destination, Download, DownloadParameters, DownloadSource, DownloadStarter};
use imirror_protocol::Key;
use imirror_store::{CachedResponseHead, NewObjectMetadata, Store, WritePurpose};
use imirror_upstream::{Requester, UpstreamClient};
use proptest::prelude::*;
use tempfile::TempDir;
use tokio::io::{DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const REQUESTING_PEER_ID: NodeId = NodeId([1; 16]);
const OTHER_NODE_ID: NodeId = NodeId([2; 16]);
const PACKAGE_URL: &str = "http://example.org/a.rpm";
const BLOCK_BYTES: usize = VERIFICATION_BLOCK_BYTES as usize;

/// A timeout that never expires in a passing test.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

fn example_content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 37 % 241) as u8 ^ (i >> 16) as u8).collect()
}

/// A node with a real cache, whose peer requests arrive over in-memory streams instead of the network.
struct TestNode {
    store: Store,
    starter: Arc<DownloadStarter>,
    downloads: ActiveDownloads,
    upstreams: Arc<UpstreamClient>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    service: PeerTransferService,
}

impl TestNode {
    fn new(dir: &TempDir) -> Self {
        Self::with_limits(
            dir,
            TransferLimits { request: LONG_TIMEOUT, stall: LONG_TIMEOUT, ..TransferLimits::default() },
        )
    }

    fn with_limits(dir: &TempDir, limits: TransferLimits) -> Self {
        let clock = Clock::manual(Timestamp(1_000_000_000_000));
        let node = handles_caching_in(dir, &clock);
        let fetch = FetchComponents::new(&node);
        let service = PeerTransferService::new(&node, &fetch, limits);
        let NodeHandles { store, downloads, upstream, telemetry, .. } = node;
        Self { store, starter: fetch.starter, downloads, upstreams: upstream.client, telemetry, clock, service }
    }

    fn cache_object(&self, content: &[u8]) -> Arc<CacheEntry> {
        let partial = self
            .store
            .begin_download(example_object_metadata(PACKAGE_URL, Some(content.len())), WritePurpose::Needed)
            .unwrap();
        partial.append(content).unwrap();
        partial.hash_received_blocks().unwrap();
        partial.finish_and_verify_hashes(content.len() as u64).unwrap();
        partial.commit_to_cache().unwrap()
    }

    /// Starts a download. Also returns the upstream end of its connection, on which the test sends the body.
    async fn start_cached_download(
        &self,
        origin: &MockUpstream,
        total: Option<usize>,
        digest: Option<Digest>,
    ) -> (Arc<Download>, TcpStream) {
        self.start_upstream_download(origin, total, digest, true).await
    }

    async fn start_upstream_download(
        &self,
        origin: &MockUpstream,
        total: Option<usize>,
        digest: Option<Digest>,
        keep: bool,
    ) -> (Arc<Download>, TcpStream) {
        let (mut new_download, server) = self.request_from_upstream(origin, total, digest).await;
        if !keep {
            new_download.destination = Destination::TemporaryFile;
        }
        let Ok(download) = self.starter.start_download(new_download).await else {
            panic!("the download did not start")
        };
        (download, server)
    }

    async fn request_from_upstream(
        &self,
        origin: &MockUpstream,
        total: Option<usize>,
        digest: Option<Digest>,
    ) -> (DownloadParameters, TcpStream) {
        let url = origin.url();
        let timeout = imirror_upstream::Timeouts { connect: LONG_TIMEOUT, head: LONG_TIMEOUT, stall: LONG_TIMEOUT };
        let request = imirror_upstream::Request {
            timeouts: timeout,
            ..imirror_upstream::Request::for_tests(Method::GET, url.clone(), HeaderMap::new())
        };
        let (response, server) = tokio::join!(self.upstreams.fetch(request), origin.accept_and_send_headers(total));
        let metadata = NewObjectMetadata { digest, ..example_object_metadata(url.as_str(), total) };
        let source = DownloadSource::Upstream(Box::new(response.unwrap()));
        (DownloadParameters::new(metadata, source, vec![url], HeaderMap::new(), Requester::for_tests()), server)
    }

    /// Sends a peer's request to this node. Returns the result of `handle_response`, and the outcome of the transfer as
    /// the serving node saw it.
    async fn send_request<T>(
        &self,
        request: ObjectRequest,
        handle_response: impl AsyncFnOnce(Result<PeerResponse<DuplexStream>, TransferError>) -> T,
    ) -> (T, TransferOutcome) {
        let (requester_end, server_end) = duplex(16 * 1024);
        let requester = async {
            handle_response(
                transfer::send_object_request(OTHER_NODE_ID, requester_end, &request, long_timeouts()).await,
            )
            .await
        };
        tokio::join!(requester, self.service.serve(REQUESTING_PEER_ID, Role::Server, server_end))
    }

    /// Requests a cached object or a part of it, as a peer would. Returns the received chunks, the result on the
    /// requesting side, and the outcome on the serving side.
    async fn download_cached_object(
        &self,
        request: ObjectRequest,
    ) -> (Vec<(u64, Vec<u8>)>, Result<(), TransferError>, TransferOutcome) {
        let ((chunks, end), outcome) = self
            .send_request(request, async |reply| receive_all_chunks(expect_complete_object_response(reply)).await)
            .await;
        (chunks, end, outcome)
    }
}

/// A mock upstream server whose responses the test writes itself.
struct MockUpstream(TcpListener);

impl MockUpstream {
    async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    fn url(&self) -> Url {
        Url::parse(&format!("http://{}/a.rpm", self.0.local_addr().unwrap())).unwrap()
    }

    async fn accept_and_send_headers(&self, total: Option<usize>) -> TcpStream {
        let (mut stream, _) = self.0.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        let chunked = || "transfer-encoding: chunked\r\n".into();
        let length = total.map_or_else(chunked, |total| format!("content-length: {total}\r\n"));
        let head = format!("HTTP/1.1 200 OK\r\netag: \"1\"\r\nconnection: close\r\n{length}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    }

    /// Returns whether the node has opened a connection to this mock server that the test has not accepted yet.
    fn has_pending_connection(&self) -> bool {
        self.0.accept().now_or_never().is_some()
    }
}

/// Sends a part of the body, with chunked encoding if `total` is unknown. An empty part ends a chunked body.
async fn send_body_part(server: &mut TcpStream, part: &[u8], total: Option<usize>) {
    let framed = [format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat();
    server.write_all(if total.is_some() { part } else { &framed }).await.unwrap();
}

fn example_object_metadata(url: &str, total: Option<usize>) -> NewObjectMetadata {
    let url = Url::parse(url).unwrap();
    let headers = HeaderMap::from_iter([(http::header::ETAG, HeaderValue::from_static("\"1\""))]);
    let head = CachedResponseHead { status: StatusCode::OK, headers };
    let total = total.map(|total| total as u64);
    NewObjectMetadata {
        key: url.key_hash(),
        url,
        class: ContentClass::Package,
        head,
        total,
        digest: None,
        confirmed_at: None,
    }
}

fn long_timeouts() -> TransferTimeouts {
    TransferTimeouts { first_byte: LONG_TIMEOUT, stall: LONG_TIMEOUT, ..TransferTimeouts::default() }
}

fn object_request(url: &str) -> ObjectRequest {
    let key = Url::parse(url).unwrap().key_hash();
    ObjectRequest {
        key: Key(key.0),
        known_content: KnownContentHashes::Nothing,
        want: RequestedPart::Content,
        spans: Vec::new(),
        delegation: None,
    }
}

fn ranges_to_spans(ranges: &[Range<usize>]) -> Vec<RequestedByteRange> {
    ranges.iter().map(|range| RequestedByteRange { start: range.start as u64, end: range.end as u64 }).collect()
}

fn expect_complete_object_response<S>(reply: Result<PeerResponse<S>, TransferError>) -> CompleteObjectTransfer<S> {
    match reply {
        Ok(PeerResponse::Finished(incoming)) => incoming,
        Ok(_) => panic!("expected a finished object"),
        Err(failure) => panic!("{failure}"),
    }
}

fn expect_running_download_response<S>(reply: Result<PeerResponse<S>, TransferError>) -> PartialObjectTransfer<S> {
    match reply {
        Ok(PeerResponse::Partial(partial_transfer)) => partial_transfer,
        Ok(_) => panic!("expected a partial object"),
        Err(failure) => panic!("{failure}"),
    }
}

async fn receive_all_chunks(
    mut incoming: CompleteObjectTransfer<DuplexStream>,
) -> (Vec<(u64, Vec<u8>)>, Result<(), TransferError>) {
    let mut chunks = Vec::new();
    loop {
        match incoming.next_chunk().await {
            Ok(Some((offset, bytes))) => chunks.push((offset, bytes.to_vec())),
            Ok(None) => return (chunks, Ok(())),
            Err(failure) => return (chunks, Err(failure)),
        }
    }
}

/// Receives an object that the serving node is still downloading, until `received` holds `length` bytes.
async fn read_partial_until_length(
    partial_transfer: &mut PartialObjectTransfer<DuplexStream>,
    received: &mut Vec<u8>,
    length: usize,
) {
    while received.len() < length {
        let (offset, bytes) = partial_transfer.next_chunk().await.unwrap().unwrap();
        assert_eq!(offset, received.len() as u64);
        received.extend_from_slice(&bytes);
    }
    assert_eq!(received.len(), length);
}

fn concatenate_chunks(chunks: &[(u64, Vec<u8>)]) -> Vec<u8> {
    chunks.iter().flat_map(|(_, bytes)| bytes.clone()).collect()
}

#[tokio::test]
async fn stored_object_is_sent_completely_with_its_metadata() {
    for len in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES + 5, 9 * BLOCK_BYTES] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::new(&dir);
        let content = example_content(len);
        let entry = node.cache_object(&content);
        node.clock.advance(Duration::from_secs(7));
        let handle_response = async |reply| {
            let incoming = expect_complete_object_response(reply);
            let metadata = incoming.object_info().clone();
            (metadata, receive_all_chunks(incoming).await)
        };
        let ((metadata, (chunks, end)), outcome) =
            node.send_request(object_request(PACKAGE_URL), handle_response).await;
        assert_eq!(
            (concatenate_chunks(&chunks) == content, end, outcome),
            (true, Ok(()), TransferOutcome::Sent),
            "{len}"
        );
        assert_eq!((metadata.object, metadata.size), (entry.object.0, len as u64));
        assert_eq!((metadata.stored_age, metadata.confirmed_age), (7000, 7000));
        let described = decode_object_metadata(&entry.key, &metadata.description).unwrap();
        assert_eq!(
            (described.url.as_str(), described.head, described.class),
            (PACKAGE_URL, entry.head.clone(), ContentClass::Package)
        );
        assert_eq!(node.telemetry.traffic_since_start().bytes_to_peers, len as u64);
    }
}

#[tokio::test]
async fn requested_ranges_are_extended_to_whole_verification_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let content = example_content(5 * BLOCK_BYTES + 5);
    let entry = node.cache_object(&content);
    let (list, _) = node
        .send_request(object_request(PACKAGE_URL), async |reply| {
            expect_complete_object_response(reply).block_hashes().clone()
        })
        .await;
    let cases: [(&[Range<usize>], &[usize]); 5] = [
        (std::slice::from_ref(&(0..1)), &[0]),
        (&[BLOCK_BYTES - 1..BLOCK_BYTES + 1, 5 * BLOCK_BYTES..usize::MAX], &[0, 1, 5]),
        (&[4 * BLOCK_BYTES..4 * BLOCK_BYTES + 1, 2 * BLOCK_BYTES..3 * BLOCK_BYTES], &[2, 4]),
        (std::slice::from_ref(&(3 * BLOCK_BYTES..3 * BLOCK_BYTES)), &[]),
        (std::slice::from_ref(&(6 * BLOCK_BYTES..7 * BLOCK_BYTES)), &[]),
    ];
    for (ranges, blocks) in cases {
        for known in [
            KnownContentHashes::Nothing,
            KnownContentHashes::Object(entry.object),
            KnownContentHashes::BlockHashes(list.clone()),
        ] {
            let request =
                ObjectRequest { known_content: known, spans: ranges_to_spans(ranges), ..object_request(PACKAGE_URL) };
            let (chunks, end, outcome) = node.download_cached_object(request).await;
            let block = |index: &usize| {
                (
                    (index * BLOCK_BYTES) as u64,
                    content[index * BLOCK_BYTES..((index + 1) * BLOCK_BYTES).min(content.len())].to_vec(),
                )
            };
            let wanted: Vec<_> = blocks.iter().map(block).collect();
            assert_eq!((chunks == wanted, end, outcome), (true, Ok(()), TransferOutcome::Sent), "{ranges:?}");
        }
    }
}

#[tokio::test]
async fn request_for_object_metadata_gets_no_content() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let entry = node.cache_object(&example_content(3 * BLOCK_BYTES));
    let head = ObjectRequest { want: RequestedPart::Head, ..object_request(PACKAGE_URL) };
    let (reply, outcome) = node.send_request(head, async |reply| reply).await;
    let Ok(PeerResponse::Head(metadata)) = reply else { panic!("{reply:?}") };
    assert_eq!((metadata.object, metadata.size, outcome), (entry.object.0, entry.size, TransferOutcome::Sent));
    assert_eq!(node.telemetry.traffic_since_start().bytes_to_peers, 0);

    let origin = MockUpstream::start().await;
    let (_download, _server) = node.start_cached_download(&origin, Some(5), None).await;
    let head = ObjectRequest { want: RequestedPart::Head, ..object_request(origin.url().as_str()) };
    let (reply, outcome) = node.send_request(head, async |reply| reply).await;
    assert!(matches!(reply, Ok(PeerResponse::PartialHead(PartialObjectInfo { total: Some(5), .. }))), "{reply:?}");
    assert_eq!(outcome, TransferOutcome::Sent);
    node.downloads.suspend_all().await;
}

#[tokio::test]
async fn running_download_is_offered_with_the_age_of_the_file_that_it_copies() {
    for (copied_age, expected_millis) in [(None, 0), (Some(Duration::from_secs(7)), 8000)] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::new(&dir);
        let origin = MockUpstream::start().await;
        let (mut parameters, _server) = node.request_from_upstream(&origin, Some(5), None).await;
        parameters.metadata.confirmed_at = copied_age.map(|age| node.clock.now().earlier_by(age));
        let Ok(_download) = node.starter.start_download(parameters).await else { panic!("the download did not start") };
        node.clock.advance(Duration::from_secs(1));
        let head = ObjectRequest { want: RequestedPart::Head, ..object_request(origin.url().as_str()) };
        let (reply, _) = node.send_request(head, async |reply| reply).await;
        let Ok(PeerResponse::PartialHead(offer)) = reply else { panic!("{reply:?}") };
        assert_eq!(offer.confirmed_age, expected_millis);
        node.downloads.suspend_all().await;
    }
}

#[tokio::test]
async fn peer_request_for_an_uncached_object_does_not_contact_upstream() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let origin = MockUpstream::start().await;
    node.cache_object(&example_content(5));
    let another =
        ObjectRequest { known_content: KnownContentHashes::Object(ObjectId([9; 32])), ..object_request(PACKAGE_URL) };
    for request in [object_request(origin.url().as_str()), another] {
        let (reply, outcome) = node.send_request(request, async |reply| reply).await;
        assert!(matches!(reply, Ok(PeerResponse::NotHere)), "{reply:?}");
        assert_eq!(outcome, TransferOutcome::NotHere);
    }
    assert!(!origin.has_pending_connection());
}

#[tokio::test]
async fn running_download_is_streamed_as_it_arrives() {
    for (total, part) in [(Some(2 * BLOCK_BYTES), None), (None, None), (Some(2 * BLOCK_BYTES), Some(BLOCK_BYTES + 7))] {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::new(&dir);
        let origin = MockUpstream::start().await;
        let content = example_content(2 * BLOCK_BYTES);
        let (download, mut server) = node.start_cached_download(&origin, total, None).await;
        let spans = part.map_or_else(Vec::new, |end| ranges_to_spans(std::slice::from_ref(&(0..end))));
        let request = ObjectRequest { spans, ..object_request(origin.url().as_str()) };
        let wanted = part.unwrap_or(2 * BLOCK_BYTES);
        let handle_response = async |reply| {
            let mut partial_transfer = expect_running_download_response(reply);
            let mut received = Vec::new();
            let metadata = partial_transfer.object_info().clone();
            assert_eq!(metadata.total, total.map(|total| total as u64));
            assert_eq!(
                decode_object_metadata(&download.cache_key(), &metadata.description).unwrap().head,
                download.object_metadata().head
            );
            // Upstream sends each part only after the peer has received the previous one, which proves that the bytes
            // are streamed.
            for (from, to) in
                [(0, 5), (5, BLOCK_BYTES), (BLOCK_BYTES, BLOCK_BYTES + 7), (BLOCK_BYTES + 7, 2 * BLOCK_BYTES)]
            {
                send_body_part(&mut server, &content[from..to], total).await;
                read_partial_until_length(&mut partial_transfer, &mut received, to.min(wanted)).await;
            }
            send_body_part(&mut server, &[], total).await;
            drop(server);
            assert_eq!(partial_transfer.next_chunk().await, Ok(None));
            assert!(received == content[..wanted]);
            partial_transfer.final_hash_and_size()
        };
        let (completed, outcome) = node.send_request(request, handle_response).await;
        assert_eq!(outcome, TransferOutcome::Sent);
        download.wait_for_completion().await;
        let entry = download.committed_cache_entry().unwrap();
        // A transfer of a byte range ends without waiting for the rest of the download.
        assert_eq!(completed, part.is_none().then_some((entry.object, entry.size)), "{total:?}");
        assert!(!origin.has_pending_connection(), "the download itself is the only request");
        assert_eq!(node.telemetry.traffic_since_start().bytes_to_peers, wanted as u64);
    }
}

#[tokio::test]
async fn relay_withholds_the_last_byte_and_retracts_the_rest_if_the_digest_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let origin = MockUpstream::start().await;
    let content = example_content(3 * BLOCK_BYTES);
    let digest = Digest::new(Algorithm::Sha256, &[7; 32]);
    let (download, mut server) = node.start_cached_download(&origin, Some(content.len()), digest).await;
    let handle_response = async |reply| {
        let mut partial_transfer = expect_running_download_response(reply);
        let mut received = Vec::new();
        let (start, last_byte) = content.split_at(content.len() - 1);
        server.write_all(start).await.unwrap();
        read_partial_until_length(&mut partial_transfer, &mut received, start.len()).await;
        server.write_all(last_byte).await.unwrap();
        (partial_transfer.next_chunk().await, received)
    };
    let ((end, received), outcome) = node.send_request(object_request(origin.url().as_str()), handle_response).await;
    assert_eq!(end, Err(TransferError { peer: OTHER_NODE_ID, kind: TransferErrorKind::Retracted }));
    assert_eq!((received == content[..received.len()], outcome), (true, TransferOutcome::Interrupted));
    download.wait_for_completion().await;
    assert!(download.committed_cache_entry().is_none());
}

#[tokio::test]
async fn interrupted_download_is_reported_to_the_peer() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let origin = MockUpstream::start().await;
    let (_download, mut server) = node.start_cached_download(&origin, Some(100), None).await;
    let handle_response = async |reply| {
        let mut partial_transfer = expect_running_download_response(reply);
        server.write_all(b"abc").await.unwrap();
        read_partial_until_length(&mut partial_transfer, &mut Vec::new(), 3).await;
        node.downloads.suspend_all().await;
        partial_transfer.next_chunk().await
    };
    let (end, outcome) = node.send_request(object_request(origin.url().as_str()), handle_response).await;
    assert_eq!(
        (end, outcome),
        (Err(TransferError { peer: OTHER_NODE_ID, kind: TransferErrorKind::Broken }), TransferOutcome::Interrupted)
    );
}

#[tokio::test(start_paused = true)]
async fn peer_request_waits_for_a_download_that_is_about_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let announcement = node.downloads.announce_upcoming_download(Url::parse(PACKAGE_URL).unwrap().key_hash());
    let (requester_end, server_end) = duplex(1024);
    // Keep-alive frames stop the peer's first-byte timeout from expiring.
    let timeout = TransferTimeouts { first_byte: timeouts::PEER_KEEP_ALIVE * 3, ..long_timeouts() };
    let request = object_request(PACKAGE_URL);
    let cancel_announcement = async {
        tokio::time::sleep(timeouts::PEER_KEEP_ALIVE * 100).await;
        drop(announcement);
    };
    let (reply, outcome, ()) = tokio::join!(
        transfer::send_object_request(OTHER_NODE_ID, requester_end, &request, timeout),
        node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end),
        cancel_announcement
    );
    assert!(matches!(reply, Ok(PeerResponse::NotHere)), "{reply:?}");
    assert_eq!(outcome, TransferOutcome::NotHere);
}

#[tokio::test]
async fn transfers_over_the_total_or_per_peer_limit_get_a_busy_response() {
    let dir = tempfile::tempdir().unwrap();
    let all = TransferLimits { transfers: 1, request: LONG_TIMEOUT, stall: LONG_TIMEOUT, ..TransferLimits::default() };
    let to_one = TransferLimits { transfers: 2, transfers_per_peer: 1, ..all };
    for (limits, busy_for_others) in [(all, true), (to_one, false)] {
        let node = TestNode::with_limits(&dir, limits);
        node.cache_object(&example_content(9 * BLOCK_BYTES));
        // This transfer keeps counting towards the limit of concurrent transfers, because the test does not read the
        // response.
        let (mut requester_end, server_end) = duplex(16 * 1024);
        let first = node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end);
        let mut first = Box::pin(first);
        assert!(first.as_mut().now_or_never().is_none(), "no request has arrived yet");
        let get = GetRequest {
            key: object_request(PACKAGE_URL).key,
            known_object: None,
            want: RequestedPart::Content,
            needs_block_hashes: true,
            spans: wire::BoundedVec::truncated([]),
            delegation: Default::default(),
        };
        requester_end.write_all(&get.encode()).await.unwrap();
        let first_byte_received = async {
            let mut bytes = [0; 1];
            requester_end.read_exact(&mut bytes).await.unwrap();
        };
        tokio::select! {
            outcome = first.as_mut() => panic!("{outcome:?}"),
            () = first_byte_received => {}
        }
        for (peer, busy) in [(REQUESTING_PEER_ID, true), (OTHER_NODE_ID, busy_for_others)] {
            let (requester_end, server_end) = duplex(16 * 1024);
            let request = ObjectRequest { want: RequestedPart::Head, ..object_request(PACKAGE_URL) };
            let (reply, outcome) = tokio::join!(
                transfer::send_object_request(OTHER_NODE_ID, requester_end, &request, long_timeouts()),
                node.service.serve(peer, Role::Server, server_end)
            );
            assert_eq!(matches!(reply, Ok(PeerResponse::Busy)), busy, "{reply:?}");
            assert_eq!(outcome, if busy { TransferOutcome::Busy } else { TransferOutcome::Sent });
        }
        // Once the first transfer is dropped, it no longer counts towards the limit of concurrent transfers.
        drop(first);
        let (_, end, outcome) = node.download_cached_object(object_request(PACKAGE_URL)).await;
        assert_eq!((end, outcome), (Ok(()), TransferOutcome::Sent));
        node.store.close();
    }
}

#[tokio::test(start_paused = true)]
async fn silent_stalled_or_disconnected_peer_ends_the_transfer() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::with_limits(&dir, TransferLimits::default());
    node.cache_object(&example_content(9 * BLOCK_BYTES));
    let get = GetRequest {
        key: object_request(PACKAGE_URL).key,
        known_object: None,
        want: RequestedPart::Content,
        needs_block_hashes: true,
        spans: wire::BoundedVec::truncated([]),
        delegation: Default::default(),
    };
    let request = get.encode();
    let (silent, server_end) = duplex(1024);
    assert_eq!(node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await, TransferOutcome::BadRequest);
    drop(silent);
    let (mut half, server_end) = duplex(1024);
    half.write_all(&request[..request.len() - 1]).await.unwrap();
    assert_eq!(node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await, TransferOutcome::BadRequest);
    let (mut does_not_read, server_end) = duplex(1024);
    does_not_read.write_all(&request).await.unwrap();
    assert_eq!(node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await, TransferOutcome::PeerLeft);
    let (mut disconnecting, server_end) = duplex(1024);
    disconnecting.write_all(&request).await.unwrap();
    drop(disconnecting);
    assert_eq!(node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await, TransferOutcome::PeerLeft);
}

#[tokio::test]
async fn invalid_request_gets_no_response() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    // The three invalid frames are an oversized request, a request with an invalid body, and a frame whose
    // variable-length size field never ends.
    let too_long = [&[1, 0xff, 0xff, 0x03][..], &[0; 8 * 1024]].concat();
    let nonsense = [1, 3, 0, 0, 0];
    let endless_length = [1, 0xff, 0xff, 0xff, 0xff, 0xff];
    for garbage in [&too_long[..], &nonsense, &endless_length] {
        let (mut requester_end, server_end) = duplex(16 * 1024);
        requester_end.write_all(garbage).await.unwrap();
        // The stream stays open, so the rejection cannot be caused by the end of the input.
        assert_eq!(
            node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await,
            TransferOutcome::BadRequest,
            "{:?}",
            &garbage[..3]
        );
        let mut response = Vec::new();
        requester_end.read_to_end(&mut response).await.unwrap();
        assert!(response.is_empty());
    }
    let (mut requester_end, server_end) = duplex(1024);
    requester_end.write_all(&[99, 1, 0]).await.unwrap();
    assert_eq!(
        node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await,
        TransferOutcome::NotHere,
        "a request from a later protocol version"
    );
}

/// Changes a byte of the only stored object of this length, as a failing disk would.
fn corrupt_cached_file(dir: &Path, length: u64, at: u64) -> u32 {
    let mut flipped = 0;
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let meta = path.symlink_metadata().unwrap();
        if meta.is_dir() {
            flipped += corrupt_cached_file(&path, length, at);
        } else if meta.len() == length {
            let file = File::options().read(true).write(true).open(path).unwrap();
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[!byte[0]], at).unwrap();
            flipped += 1;
        }
    }
    flipped
}

#[tokio::test]
async fn corrupt_object_ends_the_stream_before_a_wrong_byte() {
    let dir = tempfile::tempdir().unwrap();
    let content = example_content(12 * BLOCK_BYTES + 5);
    let damaged = 9;
    {
        let node = TestNode::new(&dir);
        node.cache_object(&content);
        node.store.close();
    }
    assert_eq!(corrupt_cached_file(dir.path(), content.len() as u64, (damaged * BLOCK_BYTES) as u64), 1);
    let node = TestNode::new(&dir);
    let (mut requester_end, server_end) = duplex(16 * 1024);
    let get = GetRequest {
        key: object_request(PACKAGE_URL).key,
        known_object: None,
        want: RequestedPart::Content,
        needs_block_hashes: false,
        spans: wire::BoundedVec::truncated([]),
        delegation: Default::default(),
    };
    let read = async {
        requester_end.write_all(&get.encode()).await.unwrap();
        let mut bytes = Vec::new();
        requester_end.read_to_end(&mut bytes).await.unwrap();
        bytes
    };
    let (bytes, outcome) = tokio::join!(read, node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end));
    assert_eq!(outcome, TransferOutcome::Interrupted);
    let header = wire::parse_header(&bytes).unwrap().unwrap();
    let sent = &bytes[header.head + header.body..];
    assert!(sent.len() >= BLOCK_BYTES && sent.len() <= damaged * BLOCK_BYTES, "{}", sent.len());
    assert!(content.starts_with(sent));
    let (reply, _) = node.send_request(object_request(PACKAGE_URL), async |reply| reply).await;
    assert!(matches!(reply, Ok(PeerResponse::NotHere)), "the damaged object was dropped: {reply:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn arbitrary_peer_input_never_panics(all in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..64), any::<bool>()), 32)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        runtime.block_on(async {
            let node = TestNode::new(&dir);
            for (bytes, is_get) in all {
                let (mut requester_end, server_end) = duplex(64 * 1024);
                let sent = if is_get { [&[1, bytes.len() as u8], &bytes[..]].concat() } else { bytes };
                requester_end.write_all(&sent).await.unwrap();
                requester_end.shutdown().await.unwrap();
                let outcome = node.service.serve(REQUESTING_PEER_ID, Role::Server, server_end).await;
                assert!(matches!(outcome, TransferOutcome::BadRequest | TransferOutcome::NotHere), "{outcome:?}");
            }
        });
    }
}

/// A download that will not be cached normally pauses while no client reads it. It must not pause once its last byte
/// has arrived: a client that joins at that point waits for the download to complete before reading, so the two would
/// wait for each other.
#[tokio::test]
async fn temporary_file_from_upstream_is_completed_and_kept_although_no_client_reads_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::new(&dir);
    let origin = MockUpstream::start().await;
    let bytes = example_content(1_000);
    let (download, mut server) = node.start_upstream_download(&origin, Some(bytes.len()), None, false).await;
    server.write_all(&bytes).await.unwrap();
    // A download to a temporary file can pause to wait for a client that reads it. This timeout is shorter than
    // that pause, so the test fails if the download pauses.
    timeout(Duration::from_secs(20), download.wait_for_completion()).await.expect("the download completes");
    assert!(download.committed_cache_entry().is_some(), "the download succeeded");
    assert!(node.store.lookup(download.cache_key()).await.unwrap().is_some(), "content from upstream is kept");
}
