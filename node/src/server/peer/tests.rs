//! Tests the peer service against the real peer client, over an in-memory stream and with a real store and downloads.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_protocol::Key;
use proptest::prelude::*;
use tempfile::TempDir;
use tokio::io::{DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::cluster::description::decode;
use crate::cluster::transfer::{
    self, FinishedTransfer, KnownContent, ObjectRequest, PartialTransfer, PeerResponse, TransferError,
    TransferErrorKind, TransferTimeouts,
};
use crate::content::{Algorithm, Digest, Url};
use crate::family::Class;
use crate::fetch::tests::services_in;
use crate::fetch::{Download, DownloadSource, HELD_BACK_BYTES, NewDownload};
use crate::os::clock::Timestamp;
use crate::store::{Head, ObjectPlan, Store};
use crate::upstream::{self, Upstreams};

const PEER: NodeId = NodeId([1; 16]);
const OTHER: NodeId = NodeId([2; 16]);
const URL_A: &str = "http://example.org/a.rpm";
const GROUP_LEN: usize = GROUP_BYTES as usize;

/// A timeout that never expires in a passing test.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

fn content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 37 % 241) as u8 ^ (i >> 16) as u8).collect()
}

/// A node without a network.
struct Node {
    store: Store,
    fetcher: Fetcher,
    upstreams: Upstreams,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    service: PeerService,
}

impl Node {
    fn new(dir: &TempDir) -> Self {
        Self::with_limits(
            dir,
            TransferLimits { request: LONG_TIMEOUT, stall: LONG_TIMEOUT, ..TransferLimits::default() },
        )
    }

    fn with_limits(dir: &TempDir, limits: TransferLimits) -> Self {
        let clock = Clock::manual(Timestamp(1_000_000_000_000));
        let services = services_in(dir, &clock);
        let (store, upstreams, telemetry) =
            (services.store.clone(), services.upstreams.clone(), services.telemetry.clone());
        let fetcher = Fetcher::new(services);
        let service = PeerService::new(fetcher.clone(), telemetry.clone(), clock.clone(), limits);
        Self { store, fetcher, upstreams, telemetry, clock, service }
    }

    fn put(&self, content: &[u8]) -> Arc<Entry> {
        let partial = self.store.begin_object(plan(URL_A, Some(content.len()))).unwrap();
        partial.write_at(0, content).unwrap();
        partial.hash_received_groups().unwrap();
        partial.seal(content.len() as u64).unwrap();
        partial.publish().unwrap()
    }

    /// Starts a download. Also returns the upstream end of its connection, on which the test sends the body.
    async fn start_download(
        &self,
        origin: &Origin,
        total: Option<usize>,
        digest: Option<Digest>,
    ) -> (Arc<Download>, TcpStream) {
        self.begin_download(origin, total, digest, true).await
    }

    async fn begin_download(
        &self,
        origin: &Origin,
        total: Option<usize>,
        digest: Option<Digest>,
        keep: bool,
    ) -> (Arc<Download>, TcpStream) {
        let url = origin.url();
        let timeout = upstream::Timeouts { connect: LONG_TIMEOUT, head: LONG_TIMEOUT, stall: LONG_TIMEOUT };
        let request = upstream::Request {
            method: Method::GET,
            url: url.clone(),
            headers: HeaderMap::new(),
            body: None,
            timeouts: timeout,
        };
        let (response, server) = tokio::join!(self.upstreams.fetch(request), origin.upstream_response(total));
        let plan = ObjectPlan { digest, ..plan(url.as_str(), total) };
        let source = DownloadSource::Upstream(Box::new(response.unwrap()));
        let mut new_download = NewDownload::new(plan, source, vec![url], HeaderMap::new());
        new_download.options.keep = keep;
        let Ok(download) = self.fetcher.start_download(new_download) else { panic!("the download did not start") };
        (download, server)
    }

    /// Sends a request to the service. Returns the result of `handle_response` and the outcome at the service.
    async fn send_request<T>(
        &self,
        request: ObjectRequest,
        handle_response: impl AsyncFnOnce(Result<PeerResponse<DuplexStream>, TransferError>) -> T,
    ) -> (T, TransferOutcome) {
        let (mine, theirs) = duplex(16 * 1024);
        let asked =
            async { handle_response(transfer::send_request(OTHER, mine, &request, long_timeouts()).await).await };
        tokio::join!(asked, self.service.serve(PEER, theirs))
    }

    /// Requests a stored object or a part of it. Returns the received chunks, the client's result and the outcome at
    /// the service.
    async fn receive(
        &self,
        request: ObjectRequest,
    ) -> (Vec<(u64, Vec<u8>)>, Result<(), TransferError>, TransferOutcome) {
        let ((pieces, end), ended) =
            self.send_request(request, async |reply| receive_all(expect_finished(reply)).await).await;
        (pieces, end, ended)
    }
}

/// A mock upstream server whose responses the test writes itself.
struct Origin(TcpListener);

impl Origin {
    async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    fn url(&self) -> Url {
        Url::parse(&format!("http://{}/a.rpm", self.0.local_addr().unwrap())).unwrap()
    }

    async fn upstream_response(&self, total: Option<usize>) -> TcpStream {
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

    /// Returns whether a connection is waiting that the test has not accepted.
    fn was_requested(&self) -> bool {
        self.0.accept().now_or_never().is_some()
    }
}

/// Sends a part of the body, with chunked encoding if `total` is unknown. An empty part ends a chunked body.
async fn send(server: &mut TcpStream, part: &[u8], total: Option<usize>) {
    let framed = [format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat();
    server.write_all(if total.is_some() { part } else { &framed }).await.unwrap();
}

fn plan(url: &str, total: Option<usize>) -> ObjectPlan {
    let url = Url::parse(url).unwrap();
    let headers = HeaderMap::from_iter([(http::header::ETAG, HeaderValue::from_static("\"1\""))]);
    let head = Head { status: StatusCode::OK, headers };
    let total = total.map(|total| total as u64);
    ObjectPlan { key: url.key_hash(), url, class: Class::Package, head, total, digest: None, confirmed_at: None }
}

fn long_timeouts() -> TransferTimeouts {
    TransferTimeouts { first_byte: LONG_TIMEOUT, stall: LONG_TIMEOUT }
}

fn object_request(url: &str) -> ObjectRequest {
    let key = Url::parse(url).unwrap().key_hash();
    ObjectRequest {
        key: Key(key.0),
        known_content: KnownContent::Nothing,
        want: RequestedPart::Content,
        spans: Vec::new(),
        delegation: None,
    }
}

fn spans(ranges: &[Range<usize>]) -> Vec<Span> {
    ranges.iter().map(|range| Span { start: range.start as u64, end: range.end as u64 }).collect()
}

fn expect_finished<S>(reply: Result<PeerResponse<S>, TransferError>) -> FinishedTransfer<S> {
    match reply {
        Ok(PeerResponse::Finished(incoming)) => incoming,
        Ok(_) => panic!("expected a finished object"),
        Err(failure) => panic!("{failure}"),
    }
}

fn expect_partial<S>(reply: Result<PeerResponse<S>, TransferError>) -> PartialTransfer<S> {
    match reply {
        Ok(PeerResponse::Partial(following)) => following,
        Ok(_) => panic!("expected a partial object"),
        Err(failure) => panic!("{failure}"),
    }
}

async fn receive_all(mut incoming: FinishedTransfer<DuplexStream>) -> (Vec<(u64, Vec<u8>)>, Result<(), TransferError>) {
    let mut pieces = Vec::new();
    loop {
        match incoming.next_chunk().await {
            Ok(Some((offset, bytes))) => pieces.push((offset, bytes.to_vec())),
            Ok(None) => return (pieces, Ok(())),
            Err(failure) => return (pieces, Err(failure)),
        }
    }
}

/// Reads a partial object until `length` bytes have arrived.
async fn read_partial_until_length(following: &mut PartialTransfer<DuplexStream>, got: &mut Vec<u8>, length: usize) {
    while got.len() < length {
        let (offset, bytes) = following.next_chunk().await.unwrap().unwrap();
        assert_eq!(offset, got.len() as u64);
        got.extend_from_slice(&bytes);
    }
    assert_eq!(got.len(), length);
}

fn concatenate(pieces: &[(u64, Vec<u8>)]) -> Vec<u8> {
    pieces.iter().flat_map(|(_, bytes)| bytes.clone()).collect()
}

#[tokio::test]
async fn stored_object_is_sent_completely_with_its_metadata() {
    for len in [0, 1, GROUP_LEN - 1, GROUP_LEN, GROUP_LEN + 1, 3 * GROUP_LEN + 5, 9 * GROUP_LEN] {
        let dir = tempfile::tempdir().unwrap();
        let (node, content) = (Node::new(&dir), content(len));
        let entry = node.put(&content);
        node.clock.advance(Duration::from_secs(7));
        let handle_response = async |reply| {
            let incoming = expect_finished(reply);
            let metadata = incoming.object().clone();
            (metadata, receive_all(incoming).await)
        };
        let ((metadata, (pieces, end)), ended) = node.send_request(object_request(URL_A), handle_response).await;
        assert_eq!((concatenate(&pieces) == content, end, ended), (true, Ok(()), TransferOutcome::Sent), "{len}");
        assert_eq!((metadata.object, metadata.size), (entry.object.0, len as u64));
        assert_eq!((metadata.stored_age, metadata.confirmed_age), (7000, 7000));
        let described = decode(&entry.key, &metadata.description).unwrap();
        assert_eq!(
            (described.url.as_str(), described.head, described.class),
            (URL_A, entry.head.clone(), Class::Package)
        );
        assert_eq!(node.telemetry.traffic().bytes_to_peers, len as u64);
    }
}

#[tokio::test]
async fn requested_ranges_are_extended_to_whole_hash_groups() {
    let dir = tempfile::tempdir().unwrap();
    let (node, content) = (Node::new(&dir), content(5 * GROUP_LEN + 5));
    let entry = node.put(&content);
    let (list, _) =
        node.send_request(object_request(URL_A), async |reply| expect_finished(reply).group_list().clone()).await;
    let cases: [(&[Range<usize>], &[usize]); 5] = [
        (std::slice::from_ref(&(0..1)), &[0]),
        (&[GROUP_LEN - 1..GROUP_LEN + 1, 5 * GROUP_LEN..usize::MAX], &[0, 1, 5]),
        (&[4 * GROUP_LEN..4 * GROUP_LEN + 1, 2 * GROUP_LEN..3 * GROUP_LEN], &[2, 4]),
        (std::slice::from_ref(&(3 * GROUP_LEN..3 * GROUP_LEN)), &[]),
        (std::slice::from_ref(&(6 * GROUP_LEN..7 * GROUP_LEN)), &[]),
    ];
    for (ranges, groups) in cases {
        for known in [KnownContent::Nothing, KnownContent::Object(entry.object), KnownContent::GroupList(list.clone())]
        {
            let request = ObjectRequest { known_content: known, spans: spans(ranges), ..object_request(URL_A) };
            let (pieces, end, ended) = node.receive(request).await;
            let group = |index: &usize| {
                (
                    (index * GROUP_LEN) as u64,
                    content[index * GROUP_LEN..((index + 1) * GROUP_LEN).min(content.len())].to_vec(),
                )
            };
            let wanted: Vec<_> = groups.iter().map(group).collect();
            assert_eq!((pieces == wanted, end, ended), (true, Ok(()), TransferOutcome::Sent), "{ranges:?}");
        }
    }
}

#[tokio::test]
async fn metadata_request_sends_no_content() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::new(&dir);
    let entry = node.put(&content(3 * GROUP_LEN));
    let head = ObjectRequest { want: RequestedPart::Head, ..object_request(URL_A) };
    let (reply, ended) = node.send_request(head, async |reply| reply).await;
    let Ok(PeerResponse::Head(metadata)) = reply else { panic!("{reply:?}") };
    assert_eq!((metadata.object, metadata.size, ended), (entry.object.0, entry.size, TransferOutcome::Sent));
    assert_eq!(node.telemetry.traffic().bytes_to_peers, 0);

    let origin = Origin::start().await;
    let (_download, _server) = node.start_download(&origin, Some(5), None).await;
    let head = ObjectRequest { want: RequestedPart::Head, ..object_request(origin.url().as_str()) };
    let (reply, ended) = node.send_request(head, async |reply| reply).await;
    assert!(matches!(reply, Ok(PeerResponse::PartialHead(PartialObjectInfo { total: Some(5), .. }))), "{reply:?}");
    assert_eq!(ended, TransferOutcome::Sent);
    node.fetcher.services().downloads.suspend_all().await;
}

#[tokio::test]
async fn missing_object_is_not_fetched_from_upstream() {
    let dir = tempfile::tempdir().unwrap();
    let (node, origin) = (Node::new(&dir), Origin::start().await);
    node.put(&content(5));
    let another = ObjectRequest { known_content: KnownContent::Object(ObjectId([9; 32])), ..object_request(URL_A) };
    for request in [object_request(origin.url().as_str()), another] {
        let (reply, ended) = node.send_request(request, async |reply| reply).await;
        assert!(matches!(reply, Ok(PeerResponse::NotHere)), "{reply:?}");
        assert_eq!(ended, TransferOutcome::NotHere);
    }
    assert!(!origin.was_requested());
}

#[tokio::test]
async fn running_download_is_streamed_as_it_arrives() {
    for (total, part) in [(Some(2 * GROUP_LEN), None), (None, None), (Some(2 * GROUP_LEN), Some(GROUP_LEN + 7))] {
        let dir = tempfile::tempdir().unwrap();
        let (node, origin, content) = (Node::new(&dir), Origin::start().await, content(2 * GROUP_LEN));
        let (download, mut server) = node.start_download(&origin, total, None).await;
        let spans = part.map_or_else(Vec::new, |end| spans(std::slice::from_ref(&(0..end))));
        let request = ObjectRequest { spans, ..object_request(origin.url().as_str()) };
        let wanted = part.unwrap_or(2 * GROUP_LEN);
        let handle_response = async |reply| {
            let (mut following, mut got) = (expect_partial(reply), Vec::new());
            let metadata = following.object().clone();
            assert_eq!(metadata.total, total.map(|total| total as u64));
            assert_eq!(decode(&download.key(), &metadata.description).unwrap().head, download.plan().head);
            // Upstream sends each part only after the peer has received the previous one, which proves that the bytes
            // are streamed.
            for (from, to) in [(0, 5), (5, GROUP_LEN), (GROUP_LEN, GROUP_LEN + 7), (GROUP_LEN + 7, 2 * GROUP_LEN)] {
                send(&mut server, &content[from..to], total).await;
                read_partial_until_length(&mut following, &mut got, to.min(wanted)).await;
            }
            send(&mut server, &[], total).await;
            drop(server);
            assert_eq!(following.next_chunk().await, Ok(None));
            assert!(got == content[..wanted]);
            following.final_hash_and_size()
        };
        let (completed, ended) = node.send_request(request, handle_response).await;
        assert_eq!(ended, TransferOutcome::Sent);
        download.wait_for_completion().await;
        let entry = download.entry().unwrap();
        // A transfer of a byte range ends without waiting for the rest of the download.
        assert_eq!(completed, part.is_none().then_some((entry.object, entry.size)), "{total:?}");
        assert!(!origin.was_requested(), "the download itself is the only request");
        assert_eq!(node.telemetry.traffic().bytes_to_peers, wanted as u64);
    }
}

#[tokio::test]
async fn last_bytes_are_withheld_if_the_digest_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let (node, origin, content) = (Node::new(&dir), Origin::start().await, content(3 * GROUP_LEN));
    let digest = Digest::new(Algorithm::Sha256, &[7; 32]);
    let (download, mut server) = node.start_download(&origin, Some(content.len()), digest).await;
    let handle_response = async |reply| {
        let (mut following, mut got) = (expect_partial(reply), Vec::new());
        server.write_all(&content).await.unwrap();
        read_partial_until_length(&mut following, &mut got, content.len() - HELD_BACK_BYTES as usize).await;
        (following.next_chunk().await, got)
    };
    let ((end, got), ended) = node.send_request(object_request(origin.url().as_str()), handle_response).await;
    assert_eq!(end, Err(TransferError { peer: OTHER, kind: TransferErrorKind::Broken }));
    assert_eq!((got == content[..got.len()], ended), (true, TransferOutcome::Interrupted));
    download.wait_for_completion().await;
    assert!(download.entry().is_none());
}

#[tokio::test]
async fn interrupted_download_is_reported_to_the_peer() {
    let dir = tempfile::tempdir().unwrap();
    let (node, origin) = (Node::new(&dir), Origin::start().await);
    let (_download, mut server) = node.start_download(&origin, Some(100), None).await;
    let handle_response = async |reply| {
        let mut following = expect_partial(reply);
        server.write_all(b"abc").await.unwrap();
        read_partial_until_length(&mut following, &mut Vec::new(), 3).await;
        node.fetcher.services().downloads.suspend_all().await;
        following.next_chunk().await
    };
    let (end, ended) = node.send_request(object_request(origin.url().as_str()), handle_response).await;
    assert_eq!(
        (end, ended),
        (Err(TransferError { peer: OTHER, kind: TransferErrorKind::Broken }), TransferOutcome::Interrupted)
    );
}

#[tokio::test(start_paused = true)]
async fn peer_request_waits_for_a_download_that_is_about_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::new(&dir);
    let announcement = node.fetcher.services().downloads.announce_pending(Url::parse(URL_A).unwrap().key_hash());
    let (mine, theirs) = duplex(1024);
    // Keep-alive frames stop the peer's first-byte timeout from expiring.
    let timeout = TransferTimeouts { first_byte: KEEP_ALIVE_INTERVAL * 3, stall: LONG_TIMEOUT };
    let wanted = object_request(URL_A);
    let cancel_announcement = async {
        tokio::time::sleep(KEEP_ALIVE_INTERVAL * 100).await;
        drop(announcement);
    };
    let (reply, ended, ()) = tokio::join!(
        transfer::send_request(OTHER, mine, &wanted, timeout),
        node.service.serve(PEER, theirs),
        cancel_announcement
    );
    assert!(matches!(reply, Ok(PeerResponse::NotHere)), "{reply:?}");
    assert_eq!(ended, TransferOutcome::NotHere);
}

#[tokio::test]
async fn transfers_over_the_total_or_per_peer_limit_get_busy() {
    let dir = tempfile::tempdir().unwrap();
    let all = TransferLimits { transfers: 1, request: LONG_TIMEOUT, stall: LONG_TIMEOUT, ..TransferLimits::default() };
    let to_one = TransferLimits { transfers: 2, transfers_per_peer: 1, ..all };
    for (limits, busy_for_others) in [(all, true), (to_one, false)] {
        let node = Node::with_limits(&dir, limits);
        node.put(&content(9 * GROUP_LEN));
        // This transfer keeps occupying a transfer slot, because the test does not read the response.
        let (mut mine, theirs) = duplex(16 * 1024);
        let first = node.service.serve(PEER, theirs);
        let mut first = Box::pin(first);
        assert!(first.as_mut().now_or_never().is_none(), "no request has arrived yet");
        let get = GetRequest {
            key: object_request(URL_A).key,
            known_object: None,
            want: RequestedPart::Content,
            needs_group_list: true,
            spans: wire::BoundedVec::truncated([]),
            delegation: Default::default(),
        };
        mine.write_all(&get.encode()).await.unwrap();
        let sends = async {
            let mut bytes = [0; 1];
            mine.read_exact(&mut bytes).await.unwrap();
        };
        tokio::select! {
            ended = first.as_mut() => panic!("{ended:?}"),
            () = sends => {}
        }
        for (peer, busy) in [(PEER, true), (OTHER, busy_for_others)] {
            let (mine, theirs) = duplex(16 * 1024);
            let wanted = ObjectRequest { want: RequestedPart::Head, ..object_request(URL_A) };
            let (reply, ended) = tokio::join!(
                transfer::send_request(OTHER, mine, &wanted, long_timeouts()),
                node.service.serve(peer, theirs)
            );
            assert_eq!(matches!(reply, Ok(PeerResponse::Busy)), busy, "{reply:?}");
            assert_eq!(ended, if busy { TransferOutcome::Busy } else { TransferOutcome::Sent });
        }
        // Dropping a transfer frees its slot.
        drop(first);
        let (_, end, ended) = node.receive(object_request(URL_A)).await;
        assert_eq!((end, ended), (Ok(()), TransferOutcome::Sent));
        node.store.close();
    }
}

#[tokio::test(start_paused = true)]
async fn silent_stalled_or_disconnected_peer_ends_the_transfer() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::with_limits(&dir, TransferLimits::default());
    node.put(&content(9 * GROUP_LEN));
    let get = GetRequest {
        key: object_request(URL_A).key,
        known_object: None,
        want: RequestedPart::Content,
        needs_group_list: true,
        spans: wire::BoundedVec::truncated([]),
        delegation: Default::default(),
    };
    let request = get.encode();
    let (silent, theirs) = duplex(1024);
    assert_eq!(node.service.serve(PEER, theirs).await, TransferOutcome::BadRequest);
    drop(silent);
    let (mut half, theirs) = duplex(1024);
    half.write_all(&request[..request.len() - 1]).await.unwrap();
    assert_eq!(node.service.serve(PEER, theirs).await, TransferOutcome::BadRequest);
    let (mut does_not_read, theirs) = duplex(1024);
    does_not_read.write_all(&request).await.unwrap();
    assert_eq!(node.service.serve(PEER, theirs).await, TransferOutcome::PeerLeft);
    let (mut leaves, theirs) = duplex(1024);
    leaves.write_all(&request).await.unwrap();
    drop(leaves);
    assert_eq!(node.service.serve(PEER, theirs).await, TransferOutcome::PeerLeft);
}

#[tokio::test]
async fn invalid_request_gets_no_response() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::new(&dir);
    // The frames are an oversized request, a request with an invalid body, and a length that never ends.
    let too_long = [&[1, 0xff, 0xff, 0x03][..], &[0; 8 * 1024]].concat();
    let nonsense = [1, 3, 0, 0, 0];
    let endless_length = [1, 0xff, 0xff, 0xff, 0xff, 0xff];
    for garbage in [&too_long[..], &nonsense, &endless_length] {
        let (mut mine, theirs) = duplex(16 * 1024);
        mine.write_all(garbage).await.unwrap();
        // The stream stays open, so the rejection cannot be caused by the end of the input.
        assert_eq!(node.service.serve(PEER, theirs).await, TransferOutcome::BadRequest, "{:?}", &garbage[..3]);
        let mut response = Vec::new();
        mine.read_to_end(&mut response).await.unwrap();
        assert!(response.is_empty());
    }
    let (mut mine, theirs) = duplex(1024);
    mine.write_all(&[99, 1, 0]).await.unwrap();
    assert_eq!(
        node.service.serve(PEER, theirs).await,
        TransferOutcome::NotHere,
        "a request from a later protocol version"
    );
}

/// Changes a byte of the only stored object of this length, as a failing disk would.
fn corrupt_byte(dir: &Path, length: u64, at: u64) -> u32 {
    let mut flipped = 0;
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let meta = path.symlink_metadata().unwrap();
        if meta.is_dir() {
            flipped += corrupt_byte(&path, length, at);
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
    let (content, damaged) = (content(12 * GROUP_LEN + 5), 9);
    {
        let node = Node::new(&dir);
        node.put(&content);
        node.store.close();
    }
    assert_eq!(corrupt_byte(dir.path(), content.len() as u64, (damaged * GROUP_LEN) as u64), 1);
    let node = Node::new(&dir);
    let (mut mine, theirs) = duplex(16 * 1024);
    let get = GetRequest {
        key: object_request(URL_A).key,
        known_object: None,
        want: RequestedPart::Content,
        needs_group_list: false,
        spans: wire::BoundedVec::truncated([]),
        delegation: Default::default(),
    };
    let read = async {
        mine.write_all(&get.encode()).await.unwrap();
        let mut bytes = Vec::new();
        mine.read_to_end(&mut bytes).await.unwrap();
        bytes
    };
    let (bytes, ended) = tokio::join!(read, node.service.serve(PEER, theirs));
    assert_eq!(ended, TransferOutcome::Interrupted);
    let header = wire::parse_header(&bytes).unwrap().unwrap();
    let sent = &bytes[header.head + header.body..];
    assert!(sent.len() >= GROUP_LEN && sent.len() <= damaged * GROUP_LEN, "{}", sent.len());
    assert!(content.starts_with(sent));
    let (reply, _) = node.send_request(object_request(URL_A), async |reply| reply).await;
    assert!(matches!(reply, Ok(PeerResponse::NotHere)), "the damaged object was dropped: {reply:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn arbitrary_peer_input_never_panics(all in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..64), any::<bool>()), 32)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        runtime.block_on(async {
            let node = Node::new(&dir);
            for (bytes, is_get) in all {
                let (mut mine, theirs) = duplex(64 * 1024);
                let sent = if is_get { [&[1, bytes.len() as u8], &bytes[..]].concat() } else { bytes };
                mine.write_all(&sent).await.unwrap();
                mine.shutdown().await.unwrap();
                let ended = node.service.serve(PEER, theirs).await;
                assert!(matches!(ended, TransferOutcome::BadRequest | TransferOutcome::NotHere), "{ended:?}");
            }
        });
    }
}

/// A client that joins a download after its last byte has arrived waits for the download to complete. If the download
/// in turn waited for a reader, neither could proceed.
#[tokio::test]
async fn uncached_download_completes_without_a_reader() {
    let dir = tempfile::tempdir().unwrap();
    let (node, origin) = (Node::new(&dir), Origin::start().await);
    let bytes = content(1_000);
    let (download, mut server) = node.begin_download(&origin, Some(bytes.len()), None, false).await;
    server.write_all(&bytes).await.unwrap();
    // This timeout is shorter than the time for which a download without readers waits for one, so the test fails if
    // the download waits.
    timeout(Duration::from_secs(20), download.wait_for_completion()).await.expect("the download completes");
    assert!(download.entry().is_some(), "the download succeeded");
    assert!(node.store.lookup(download.key()).await.unwrap().is_none(), "the content was not cached");
}
