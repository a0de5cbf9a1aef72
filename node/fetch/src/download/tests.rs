use futures_util::FutureExt;
use http::{HeaderMap, Method, StatusCode};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::{Algorithm, Digest, Url};
use imirror_store::{CachedResponseHead, WritePurpose};
use imirror_upstream::{Request, Timeouts, UpstreamClient, UpstreamResponse};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::fixtures::handles_caching_in;
use crate::{DownloadStarter, FetchComponents, NodeHandles};

/// A timeout that no passing test reaches.
const UNREACHED_TIMEOUT: Duration = Duration::from_secs(600);

fn node_caching_in(dir: &TempDir) -> (NodeHandles, Arc<DownloadStarter>) {
    let node = handles_caching_in(dir, &Clock::manual(Timestamp(1_000_000_000_000)));
    let starter = FetchComponents::new(&node).starter;
    (node, starter)
}

/// Returns the response of a server that sends its headers and whole body in one write.
async fn upstream_response(upstreams: &UpstreamClient, content: &[u8]) -> UpstreamResponse {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", content.len());
    raw_upstream_response(upstreams, [head.as_bytes(), content].concat()).await
}

/// Returns the response of a server that sends `message`.
async fn raw_upstream_response(upstreams: &UpstreamClient, message: Vec<u8>) -> UpstreamResponse {
    let timeouts = Timeouts { connect: UNREACHED_TIMEOUT, head: UNREACHED_TIMEOUT, stall: UNREACHED_TIMEOUT };
    let request = Request { timeouts, ..Request::for_tests(Method::GET, serve_once(message).await, HeaderMap::new()) };
    upstreams.fetch(request).await.unwrap()
}

/// Returns the URL of a server that sends `message` in response to one request.
async fn serve_once(message: Vec<u8>) -> Url {
    serve(message, 1).await
}

/// Returns the URL of a server that sends `message` on each of its first `connections` connections.
async fn serve(message: Vec<u8>, connections: usize) -> Url {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::parse(&format!("http://{}/a.rpm", server.local_addr().unwrap())).unwrap();
    tasks::spawn("server", async move {
        for _ in 0..connections {
            let (mut stream, _) = server.accept().await.unwrap();
            let _ = stream.read(&mut [0; 4096]).await;
            // The node may close the connection before the end of the body.
            let _ = stream.write_all(&message).await;
        }
    });
    url
}

/// Starts to download the package in `response`, which has no digest.
async fn start_package_download(starter: &DownloadStarter, response: UpstreamResponse) -> Arc<Download> {
    let url = response.url.clone();
    let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
    let metadata =
        NewObjectMetadata::new(url.clone(), url.key_hash(), ContentClass::Package, head, response.body.length());
    let source = DownloadSource::Upstream(Box::new(response));
    let parameters = DownloadParameters::new(metadata, source, vec![url], HeaderMap::new(), Requester::for_tests());
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };
    download
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_received_with_headers_are_readable_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let content = vec![7; 300_000];
    let mut response = upstream_response(&node.upstream.client, &content).await;
    response.body.peek_first_chunk().await.unwrap();

    let download = start_package_download(&starter, response).await;
    let first = download.unprotected_reader().bytes_without_waiting(0..u64::MAX).expect("the first chunk is readable");
    assert_eq!(first, content[..first.len()]);
    download.wait_for_completion().await;
    assert_eq!(download.unprotected_reader().bytes_without_waiting(0..300_000).unwrap(), content);
}

#[tokio::test(flavor = "multi_thread")]
async fn body_of_unknown_length_passes_its_limit_only_for_a_claimed_reader() {
    let length = usize::try_from(UNREAD_UNKNOWN_LENGTH_BYTES_MAX).unwrap() + (4 << 20);
    let head = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n");
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let message = [head.as_bytes(), &vec![7; length], b"\r\n0\r\n\r\n"].concat();
    let download = start_package_download(&starter, raw_upstream_response(&node.upstream.client, message).await).await;
    let mut reader = download.unprotected_reader();
    reader.set_unclaimed(true);
    download.keep_running();

    download.wait_until(|| (!download.should_continue() || download.ending.get().is_some()).then_some(())).await;
    assert!(download.ending.get().is_none());
    reader.set_unclaimed(false);
    assert_eq!(download.wait_until_stored().await.unwrap().size, length as u64);
}

/// Reads the request headers and returns the start of the requested range, if any.
async fn read_range_start(stream: &mut TcpStream) -> Option<u64> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap().to_lowercase();
    head.split_once("range: bytes=")
        .and_then(|(_, range)| range.split_once('-'))
        .map(|(start, _)| start.parse().unwrap())
}

/// Reads a file of 400,000 bytes for a client that accepts a digest mismatch. The first `earlier_bytes` come from the
/// partial file of an earlier download, and differ from the mirror's bytes, which are all 1.
async fn read_despite_digest_mismatch(earlier_bytes: usize) -> Result<Vec<u8>, Fault> {
    const TOTAL_BYTES: usize = 400_000;
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::parse(&format!("http://{}/a.rpm", server.local_addr().unwrap())).unwrap();
    let (release, is_released) = tokio::sync::oneshot::channel();
    tasks::spawn("server", async move {
        let (mut stream, _) = server.accept().await.unwrap();
        read_range_start(&mut stream).await;
        let length = TOTAL_BYTES - earlier_bytes;
        let head = format!("HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: {length}\r\n\r\n");
        stream.write_all(&[head.into_bytes(), vec![1; length - 1]].concat()).await.unwrap();
        is_released.await.unwrap();
        stream.write_all(&[1]).await.unwrap();
    });
    let request = Request::for_tests(Method::GET, url.clone(), HeaderMap::new());
    let response = node.upstream.client.fetch(request).await.unwrap();
    let headers = response.headers.clone();
    let mut parameters = package_download_parameters(response);
    parameters.metadata.head.headers = headers;
    parameters.metadata.total = Some(TOTAL_BYTES as u64);
    parameters.metadata.digest = Digest::new(Algorithm::Sha256, &[0; 32]);
    if earlier_bytes > 0 {
        let partial = node.store.begin_download(parameters.metadata.clone(), WritePurpose::Needed);
        parameters.resumed.insert(partial.unwrap()).append(&vec![2; earlier_bytes]).unwrap();
    }
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };
    let mut reader = download.unprotected_reader();
    reader.accept_digest_mismatch_from(&[url]);

    // The client gets its first bytes before the digest check fails.
    let mut received = reader.next_chunk_in_memory(0..u64::MAX).await?.unwrap().to_vec();
    release.send(()).unwrap();
    while let Some(chunk) = reader.next_chunk_in_memory(received.len() as u64..u64::MAX).await? {
        received.extend(chunk);
    }
    Ok(received)
}

#[tokio::test(flavor = "multi_thread")]
async fn file_with_a_wrong_digest_is_not_completed_if_it_has_bytes_of_an_earlier_download() {
    assert!(read_despite_digest_mismatch(0).await.unwrap() == [1; 400_000]);
    let fault = read_despite_digest_mismatch(100_000).await.map(|received| received.len()).unwrap_err();
    assert!(matches!(fault.cause, Cause::WrongDigest { .. }), "{fault}");
}

#[tokio::test(flavor = "multi_thread")]
async fn file_with_a_wrong_digest_is_requested_again_if_the_next_mirror_lacks_it() {
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let mut parameters = package_download_parameters(upstream_response(&node.upstream.client, b"file").await);
    parameters.metadata.digest = Digest::new(Algorithm::Sha256, &[0; 32]);
    let own_mirror = serve_once(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfile".into()).await;
    let next_mirror = serve(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".into(), usize::MAX).await;
    parameters.sources = Sources::new(vec![own_mirror.clone(), next_mirror], false);
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };
    let mut reader = download.unprotected_reader();
    reader.accept_digest_mismatch_from(&[own_mirror]);
    assert_eq!(reader.next_chunk_in_memory(0..4).await.unwrap().unwrap(), "file");
    assert_eq!(download.restart_count(), 1);
}

async fn wait_until(download: &Download, condition: impl Fn() -> bool) {
    download.wait_until(|| condition().then_some(())).await;
}

fn package_download_parameters(response: UpstreamResponse) -> DownloadParameters {
    let url = response.url.clone();
    let total = response.body.length();
    let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
    let metadata = NewObjectMetadata::new(url.clone(), url.key_hash(), ContentClass::Package, head, total);
    DownloadParameters::new(
        metadata,
        DownloadSource::Upstream(Box::new(response)),
        vec![url],
        HeaderMap::new(),
        Requester::for_tests(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_chunked_download_stops_after_its_listed_size() {
    const LISTED_BYTES: u64 = 1_000_000;
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let mut message = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n800000\r\n".to_vec();
    message.resize(message.len() + 0x80_0000, 7);
    message.extend_from_slice(b"\r\n0\r\n\r\n");
    let response = raw_upstream_response(&node.upstream.client, message).await;
    let mut parameters = package_download_parameters(response);
    parameters.options.listed_size = Some(LISTED_BYTES);
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };
    wait_until(&download, || !download.should_continue() || download.ending.get().is_some()).await;
    node.downloads.suspend_all().await;
    let received = download.partial.received_len();
    assert!((LISTED_BYTES..4 * LISTED_BYTES).contains(&received), "{received} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_prefetch_is_committed_while_prefetching_is_paused() {
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let throttle = Arc::new(PrefetchThrottle::new(None));
    throttle.set_downloads_allowed(false);
    let mut parameters = package_download_parameters(upstream_response(&node.upstream.client, b"x").await);
    parameters.options.throttle = Some(throttle.clone());
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };
    let stored = tokio::time::timeout(Duration::from_secs(60), download.wait_until_stored()).await;
    // Release the download even if the test fails, so that the runtime can shut down.
    throttle.set_downloads_allowed(true);
    assert!(stored.is_ok_and(|entry| entry.is_some()));
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_that_arrives_after_a_replica_has_given_up_gets_the_file() {
    const HEAD: &str = "HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: 4\r\n\r\n";
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let response = raw_upstream_response(&node.upstream.client, HEAD.into()).await;
    let headers = response.headers.clone();
    let mut parameters = package_download_parameters(response);
    parameters.metadata.head.headers = headers;
    parameters.destination = Destination::Cache(WritePurpose::Replica);
    parameters.sources = Sources::new(vec![serve_once(format!("{HEAD}file").into()).await], false);
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };
    assert!(download.wait_until_stored().await.is_none());
    assert_eq!(download.unprotected_reader().next_chunk(0..4).await.unwrap().unwrap(), "file");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_waits_for_a_download_that_must_be_verified_first_instead_of_joining_it() {
    let dir = tempfile::tempdir().unwrap();
    let (node, starter) = node_caching_in(&dir);
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::parse(&format!("http://{}/a.rpm", server.local_addr().unwrap())).unwrap();
    let send_first_byte = async {
        let (mut stream, _) = server.accept().await.unwrap();
        read_range_start(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na").await.unwrap();
        stream
    };
    let request = Request::for_tests(Method::GET, url.clone(), HeaderMap::new());
    let (response, mut stream) = tokio::join!(node.upstream.client.fetch(request), send_first_byte);
    let key = url.key_hash();
    let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
    let metadata = NewObjectMetadata::new(url.clone(), key, ContentClass::Package, head, Some(2));
    let source = DownloadSource::Upstream(Box::new(response.unwrap()));
    let mut parameters = DownloadParameters::new(metadata, source, vec![url], HeaderMap::new(), Requester::for_tests());
    parameters.options.must_verify_first = true;
    let Ok(download) = starter.start_download(parameters).await else { panic!("the download did not start") };

    let mut joining = std::pin::pin!(node.downloads.join_or_wait_for_commit(&key));
    assert!(joining.as_mut().now_or_never().is_none());
    stream.write_all(b"b").await.unwrap();
    assert!(joining.await.is_none() && download.committed_cache_entry().is_some());
}
