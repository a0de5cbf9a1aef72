//! Sends a file with a known digest to the client and verifies it on the way. The file comes from a node if possible.
//! If the node fails, the same response continues from the origin. [`super::hold_back`] decides when bytes can be sent
//! and how to recover from a failure, and [`super::resume`] decides whether the client may resume.
//!
//! A download through the local proxy takes these steps:
//!
//! 1. `server.rs` accepts the tool's connection. The table in `adapters/mod.rs` selects the adapter for the tool's
//!    ecosystem, such as Python or container images.
//! 2. The adapter takes the file's digest from the request, or gets the digest from the origin server over HTTPS. If a
//!    request has no digest, the content comes from the origin server and never from a node.
//! 3. This module streams the content from the node that `node_choice.rs` selects, and computes the content's digest as
//!    it streams. `node_progress.rs` decides without I/O whether to keep waiting for a slow node, to probe it, to
//!    compare it with the origin server, or to leave it.
//! 4. `hold_back.rs` decides without I/O which bytes can be sent to the tool before the digest is verified. After a
//!    failed download from a node, the same module decides whether to restart or resume the download from the origin
//!    server. `resume.rs` decides whether the tool itself may resume. `deadline.rs` limits the delay of steps 3 and 4.
//! 5. If the download fails before the response has begun, the adapter sends a response that makes the tool contact the
//!    origin server directly.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, IF_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE,
    USER_AGENT,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::by_digest::DigestRequest;
use imirror_common::digest::Digest;
use imirror_common::privacy::is_private_url;
use imirror_common::url::Url;
use tokio::time::Instant;

use super::deadline::run_until;
use super::failure::{Failure, FailureKind};
use super::hold_back::{DownloadRecovery, UNVERIFIED_BUFFER_BYTES_MAX, UnverifiedBodyBuffer};
use super::http_client::{ResponseBody, UpstreamResponse, with_timeout};
use super::memory::MemoryReservation;
use super::node_choice::SelectedNode;
use super::node_watch::NodeWatch;
use super::relay::stream_origin_response;
use super::response::{CONTENT_SOURCE_HEADER, Response, sanitised_header_value, streaming_body};
use super::verifier::DigestVerifier;
use super::{Proxy, Request};

/// Timeout for a download that is buffered and verified completely before the response begins, such as an image
/// manifest.
const BUFFERED_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a node's response headers, for a test or a background request. No download waits for these.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the request with which the origin confirms a file's length.
const LENGTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node's response is held back if it has begun after the deadline. A small file arrives within this time, so that a
/// wrong byte in it still leads to the origin and does not abort the tool.
const LATE_RESPONSE_HOLD_BACK_TIME: Duration = Duration::from_millis(250);

/// The memory that each buffered chunk of a download takes in addition to its bytes.
const BUFFERED_CHUNK_OVERHEAD_BYTES: usize = 128;

/// A file whose digest the local proxy knows from the client's request or from the origin, so that a copy from an
/// untrusted node can be verified.
#[derive(Debug, Clone)]
pub(super) struct VerifiableContent {
    pub(super) digest: Digest,
    /// The HTTPS URL at which anybody can download the file.
    pub(super) url: Url,
    /// The path and query with which the file is requested from a node.
    pub(super) node_path: String,
    /// The length of the prefix of `url` that names the repository. If that prefix seems to contain a token, the node
    /// is bypassed. The rest of the URL is not examined, because digests and commit IDs look like tokens.
    pub(super) repository_length: usize,
    /// The file's length in bytes, if the origin's metadata states it. The client may consider the file complete as
    /// soon as it has that many bytes, even before the digest is verified, so a node must send exactly this length.
    pub(super) length: Option<u64>,
    /// The `Authorization` header for the origin. A file that has one is never requested from a node.
    pub(super) authorization: Option<HeaderValue>,
}

impl VerifiableContent {
    /// Describes a file that is requested from a node under `/by-digest/`. The caller must have obtained the digest
    /// without credentials, which proves that the file's path is public.
    pub(super) fn requested_by_digest(digest: Digest, url: Url) -> Self {
        let request = DigestRequest { digest, url };
        let node_path = request.request_path_on_node();
        let DigestRequest { digest, url } = request;
        Self {
            repository_length: url.as_str().len() - url.path_and_query().len() + 1,
            digest,
            url,
            node_path,
            length: None,
            authorization: None,
        }
    }

    /// Describes a file that is requested from a node under `/HTTPS///`.
    pub(super) fn requested_by_url(digest: Digest, url: &Url, repository_length: usize) -> Self {
        let node_path = url.request_path_on_cache();
        Self { digest, url: url.clone(), node_path, repository_length, length: None, authorization: None }
    }

    /// Returns the headers with which the file is requested on behalf of `request`.
    fn request_headers(&self, request: &Request) -> HeaderMap {
        let mut headers = forwardable_request_headers(request.headers());
        headers.extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        headers
    }

    fn may_be_private(&self) -> bool {
        let url = self.url.as_str();
        self.authorization.is_some()
            || self.url.query().is_some()
            || is_private_url(url.get(..self.repository_length).unwrap_or(url))
    }
}

/// Responds to `request` with `content`. The client receives the last byte only if the digest matches.
///
/// A request to resume (`Range: bytes=N-`) is relayed to the origin if the client got its first bytes from there. Any
/// other request to resume gets the whole file with status 200, because the client's bytes may be forged.
/// HEAD requests and requests for a range with an end (`bytes=N-M`) are relayed too, because only a whole file can be
/// verified.
///
/// # Errors
/// Fails if the response cannot begin.
pub(super) async fn deliver_verified(
    proxy: &Arc<Proxy>,
    request: &Request,
    content: VerifiableContent,
) -> Result<Response, Failure> {
    if !is_whole_file_or_resume_request(request) {
        return relay_head_or_range(proxy, request, &content.url).await;
    }
    let mut headers = content.request_headers(request);
    if let Some(range) = request.headers().get(RANGE)
        && proxy.unfinished_downloads.can_resume(&content.url)
    {
        headers.insert(RANGE, range.clone());
        let response = proxy.fetch_anonymously(Method::GET, &content.url, headers).await?;
        return Ok(stream_origin_response(response.require_whole_or_partial_content().await?));
    }

    let mut deadline = Instant::now() + proxy.hold_back_time;
    let mut download = VerifyingDownload::start(proxy.clone(), headers, content).await?;
    if download.source.is_node() && Instant::now() > deadline {
        deadline = Instant::now() + LATE_RESPONSE_HOLD_BACK_TIME;
    }
    let length = download.begin_response(deadline).await?;

    let source = download.source.source_header_value();
    let mut response = Response::new(streaming_body(futures_util::stream::try_unfold(
        download,
        VerifyingDownload::next_chunk_for_client,
    )));
    let headers = response.headers_mut();
    headers.extend([
        (CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (CONTENT_SOURCE_HEADER, source),
    ]);
    headers.extend(length.map(|length| (CONTENT_LENGTH, length.into())));
    Ok(response)
}

/// Relays a HEAD request, or a request for a range with an end, to the origin without credentials. A redirect would not
/// do: container tools have no registry token, and uv concludes from one that the server supports no ranges.
pub(super) async fn relay_head_or_range(proxy: &Proxy, request: &Request, url: &Url) -> Result<Response, Failure> {
    let mut headers = forwardable_request_headers(request.headers());
    // Without its conditions, a range could come from another version than the parts that the client already has.
    for name in [RANGE, IF_RANGE, IF_MATCH, IF_UNMODIFIED_SINCE] {
        headers.extend(request.headers().get(&name).map(|value| (name, value.clone())));
    }
    let response = proxy.fetch_anonymously(request.method().clone(), url, headers).await?;
    Ok(stream_origin_response(response.require_whole_or_partial_content().await?))
}

/// Downloads `content` into memory and verifies its digest. Returns the bytes, and the value for the `imirror-source`
/// response header, which tells whether they came from a node or from the origin.
///
/// # Errors
/// Fails if neither a node nor the origin delivers the content, or if it is longer than `max_bytes`.
pub(super) async fn fetch_verified_into_memory(
    proxy: &Arc<Proxy>,
    request: &Request,
    content: VerifiableContent,
    max_bytes: u64,
) -> Result<(Bytes, HeaderValue), Failure> {
    let server = content.url.clone();
    let fetch = async {
        let mut download = VerifyingDownload::start(proxy.clone(), content.request_headers(request), content).await?;
        while !download.buffer.is_verified() {
            if download.buffer.length_so_far() > max_bytes {
                download.fall_back_to_origin(download.body.size_limit_failure(max_bytes))?;
            } else {
                download.advance(None).await?;
            }
            if download.is_over_budget {
                return Err(Failure::overloaded(proxy.memory.limit_bytes));
            }
        }
        download.buffer.begin_response();
        download.memory.release();
        let chunks: Vec<Bytes> = std::iter::from_fn(|| download.buffer.pop_sendable_chunk()).collect();
        Ok((proxy.memory.reserve_for_buffer(chunks.concat())?, download.source.source_header_value()))
    };
    with_timeout(BUFFERED_DOWNLOAD_TIMEOUT, FailureKind::Interrupted, &server, fetch).await
}

/// Returns whether `request` is a GET for a whole file, or for the rest of a file (`Range: bytes=N-`). Only these
/// requests can be served with a digest check.
pub(super) fn is_whole_file_or_resume_request(request: &Request) -> bool {
    let is_open_ended = |range: &HeaderValue| range.as_bytes().ends_with(b"-") && !range.as_bytes().contains(&b',');
    request.method() == Method::GET && request.headers().get(RANGE).is_none_or(is_open_ended)
}

/// Returns the client's request headers that can be forwarded to a node or sent in an anonymous request to the origin:
/// `Accept` and `User-Agent`, but never credentials.
pub(super) fn forwardable_request_headers(headers: &HeaderMap) -> HeaderMap {
    let forwarded = headers.iter().filter(|(name, _)| [ACCEPT, USER_AGENT].contains(name));
    forwarded.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Requests `path` from the node chosen for `origin`, to test the node or to open a connection. Returns the body of a
/// 200 response.
pub(super) async fn request_from_node(
    proxy: &Proxy,
    origin: Option<&Url>,
    path: &str,
    headers: HeaderMap,
) -> Result<(SelectedNode, ResponseBody), Failure> {
    let node = match origin {
        Some(url) => proxy.node_for_download(url).await?,
        None => proxy.nodes.node_for_origin(None).await.map_err(Failure::declined)?,
    };
    let response = request_from_selected_node(proxy, &node, path, headers, NODE_RESPONSE_TIMEOUT).await?;
    Ok((node, response.require_status(StatusCode::OK).await?.body))
}

/// Sends a request that is not a download to `node`, which is avoided afterwards if it does not respond.
pub(super) async fn request_from_selected_node(
    proxy: &Proxy,
    node: &SelectedNode,
    path: &str,
    headers: HeaderMap,
    timeout: Duration,
) -> Result<UpstreamResponse, Failure> {
    let url = node.url_for_path(path)?;
    let request = proxy.http.get_from_node(&url, headers);
    let response = with_timeout(timeout, FailureKind::NoResponse, &url, request).await;
    response.inspect_err(|failure| node.report_failure(&failure.kind))
}

/// Requests `content` from a node. Only the body of a 200 response is used, because nothing else that a node sends can
/// be verified. After a 401, for example, the client would send its password.
async fn start_download_from_node(
    proxy: &Arc<Proxy>,
    headers: &HeaderMap,
    content: &VerifiableContent,
) -> Result<(Box<NodeWatch>, ResponseBody), Failure> {
    if content.may_be_private() {
        return Err(Failure::declined("the request has a query string or a token, which is never sent to a node"));
    }
    if proxy.exclusions.covers("", content.url.as_str()) {
        return Err(Failure::declined("the URL is excluded with `imirror-setup --exclude`"));
    }
    let node = proxy.node_for_download(&content.url).await?;
    let mut watch = Box::new(NodeWatch::new(proxy.clone(), node, content.url.clone(), headers.clone()));
    let body = watch.request(&content.node_path).await?;
    match content.length.zip(body.length()) {
        Some((expected, announced)) if expected != announced => Err(wrong_length_failure(&body, expected)),
        _ => Ok((watch, body)),
    }
}

fn wrong_length_failure(body: &ResponseBody, expected: u64) -> Failure {
    let message = format!("the content from {} does not have the expected {expected} bytes", body.server_authority());
    Failure::new(FailureKind::WrongDigest, message)
}

enum DownloadSource {
    Node(Box<NodeWatch>),
    Origin { bypass_reason: Failure },
}

impl DownloadSource {
    fn is_node(&self) -> bool {
        matches!(self, Self::Node(_))
    }

    fn source_header_value(&self) -> HeaderValue {
        sanitised_header_value(&match self {
            Self::Node(watch) => format!("node {}", watch.node.address()),
            Self::Origin { bypass_reason } => format!("origin; {bypass_reason}"),
        })
    }
}

struct VerifyingDownload {
    proxy: Arc<Proxy>,
    content: VerifiableContent,
    headers: HeaderMap,
    source: DownloadSource,
    body: ResponseBody,
    /// After `body` has failed, the request to the origin that replaces it. The request is kept here so that it
    /// continues when the deadline interrupts the wait for it.
    remainder_request: Option<BoxFuture<'static, Result<UpstreamResponse, Failure>>>,
    /// The number of bytes to discard from the start of `body`. They were already received before the download was
    /// resumed from a server that ignored the requested range.
    bytes_to_skip: u64,
    verifier: DigestVerifier,
    buffer: UnverifiedBodyBuffer,
    /// The part of the local proxy's memory limit that is reserved for received data that has not been sent to the
    /// client yet.
    memory: MemoryReservation,
    is_over_budget: bool,
    /// Whether metadata has stated the file's length, or the origin has been asked for it.
    is_length_checked: bool,
    /// If the response has begun before the digest was verified, whether its first bytes came from a node.
    is_unverified_start_from_node: Option<bool>,
}

impl VerifyingDownload {
    async fn start(proxy: Arc<Proxy>, headers: HeaderMap, content: VerifiableContent) -> Result<Self, Failure> {
        let (source, body) = match start_download_from_node(&proxy, &headers, &content).await {
            Ok((watch, body)) => (DownloadSource::Node(watch), body),
            Err(bypass_reason) => {
                bypass_reason.log(&content.url, "Bypassing the cache for");
                let response = proxy.fetch_anonymously(Method::GET, &content.url, headers.clone()).await?;
                (DownloadSource::Origin { bypass_reason }, response.require_status(StatusCode::OK).await?.body)
            }
        };
        let mut buffer = UnverifiedBodyBuffer::default();
        buffer.accept_announced_length(body.length().or(content.length));
        let verifier = DigestVerifier::new(&content.digest, &proxy.parsed_memory);
        let memory = proxy.memory.empty_reservation();
        Ok(Self {
            is_length_checked: content.length.is_some(),
            proxy,
            content,
            headers,
            source,
            body,
            remainder_request: None,
            bytes_to_skip: 0,
            verifier,
            buffer,
            memory,
            is_over_budget: false,
            is_unverified_start_from_node: None,
        })
    }

    /// Receives the file until it is verified or can no longer be held back. Returns its length, if that is known.
    async fn begin_response(&mut self, deadline: Instant) -> Result<Option<u64>, Failure> {
        while !self.buffer.is_verified() {
            let has_room = !self.buffer.is_full() && !self.is_over_budget;
            if !self.can_send_unverified_headers() {
                self.advance(None).await?;
            } else if Instant::now() < deadline && (has_room || self.needs_length_check()) {
                self.advance(Some(deadline)).await?;
            } else {
                break;
            }
        }

        if !self.buffer.is_verified() {
            self.proxy.unfinished_downloads.record_start(&self.content.url, self.source.is_node());
            self.is_unverified_start_from_node = Some(self.source.is_node());
        }
        Ok(self.buffer.begin_response())
    }

    /// Returns false while a restarted download has no response from the origin, which may still refuse the file. Also
    /// returns false for an empty file, which the headers alone would complete.
    fn can_send_unverified_headers(&self) -> bool {
        let is_restarting = self.remainder_request.is_some() && self.buffer.received_bytes() == 0;
        !is_restarting && self.buffer.length() != Some(0)
    }

    /// Returns whether a node has announced or sent so much that it could fill the client's disk, and nothing confirms
    /// that the file is that large.
    fn needs_length_check(&self) -> bool {
        self.source.is_node() && !self.is_length_checked && self.buffer.length_so_far() > UNVERIFIED_BUFFER_BYTES_MAX
    }

    /// Compares the length of a file from a node with the origin's. If the origin states no length, the node's length
    /// is the limit.
    async fn confirm_length_from_node(&mut self) -> Result<(), Failure> {
        let announced = self.buffer.length();
        let request = self.proxy.fetch_anonymously(Method::HEAD, &self.content.url, self.headers.clone());
        let response = tokio::time::timeout(LENGTH_CHECK_TIMEOUT, request).await.ok().and_then(Result::ok);
        let response = response.filter(|response| response.status == StatusCode::OK);
        let stated = response.and_then(|response| response.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok());
        // Some servers send a length of zero in response to every HEAD request.
        let Some(length) = stated.filter(|length| *length > 0).or(announced) else {
            return Err(Failure::declined("neither the node nor upstream states the file's length"));
        };
        if announced.is_some_and(|announced| announced != length) || self.buffer.received_bytes() > length {
            return Err(wrong_length_failure(&self.body, length));
        }
        self.buffer.accept_announced_length(Some(length));
        self.is_length_checked = true;
        Ok(())
    }

    /// Returns the next chunk of the body to send to the client, after the response headers have been sent.
    async fn next_chunk_for_client(mut self) -> Result<Option<(Bytes, Self)>, Failure> {
        loop {
            if let Some(chunk) = self.buffer.pop_sendable_chunk() {
                return Ok(Some((chunk, self)));
            }
            if self.buffer.is_verified() {
                return Ok(None);
            }
            self.memory.release();
            if let Err(failure) = self.advance(None).await {
                failure.log(&self.content.url, "Aborting the response for");
                return Err(failure);
            }
        }
    }

    /// Takes the download's next step, and switches to the origin if the current server fails. If `deadline` passes
    /// first, the step is left to the next call.
    async fn advance(&mut self, deadline: Option<Instant>) -> Result<(), Failure> {
        if let Some(request) = &mut self.remainder_request {
            let Some(response) = run_until(deadline, request).await else { return Ok(()) };
            self.remainder_request = None;
            return self.accept_remainder(response?).await;
        }

        let result = if self.needs_length_check() {
            run_until(deadline, self.confirm_length_from_node()).await.unwrap_or(Ok(()))
        } else {
            self.receive_and_hash_chunk(deadline).await
        };
        result.or_else(|failure| self.fall_back_to_origin(failure))
    }

    async fn receive_and_hash_chunk(&mut self, deadline: Option<Instant>) -> Result<(), Failure> {
        // The deadline interrupts only the read, because a chunk would be lost if its hashing were cancelled.
        let chunk = match &mut self.source {
            DownloadSource::Node(watch) => run_until(deadline, watch.next_chunk(&mut self.body)).await,
            DownloadSource::Origin { .. } => run_until(deadline, self.body.next_chunk()).await,
        };
        let Some(chunk) = chunk else { return Ok(()) };

        let is_consistent = match chunk? {
            Some(chunk) if chunk.len() as u64 <= self.bytes_to_skip => {
                self.bytes_to_skip -= chunk.len() as u64;
                true
            }
            Some(chunk) => {
                let chunk = chunk.slice(usize::try_from(std::mem::take(&mut self.bytes_to_skip)).unwrap_or(0)..);
                self.is_over_budget = self.memory.grow(chunk.len() + BUFFERED_CHUNK_OVERHEAD_BYTES).is_err();
                self.verifier.update(chunk.clone()).await?;
                self.buffer.push(chunk)
            }
            None => self.verifier.finish().await && self.buffer.mark_verified(),
        };
        if !is_consistent {
            return Err(self.digest_mismatch_failure());
        }
        if self.buffer.is_verified() {
            if let DownloadSource::Node(watch) = &self.source {
                watch.node.report_success();
            }
            if let Some(is_from_node) = self.is_unverified_start_from_node {
                self.proxy.unfinished_downloads.record_verified(&self.content.url, is_from_node);
            }
        }
        Ok(())
    }

    fn digest_mismatch_failure(&self) -> Failure {
        let message =
            format!("the content from {} does not match {}", self.body.server_authority(), self.content.digest);
        Failure::new(FailureKind::WrongDigest, message)
    }

    /// Restarts or resumes the download from the origin after the current server, a node or the origin itself, has
    /// failed. Returns `failure` if the download cannot be recovered.
    fn fall_back_to_origin(&mut self, failure: Failure) -> Result<(), Failure> {
        if let DownloadSource::Node(watch) = &self.source {
            watch.node.report_failure(&failure.kind);
        }
        let offset = match self.buffer.decide_recovery(self.source.is_node(), &failure.kind) {
            DownloadRecovery::GiveUp => return Err(failure),
            DownloadRecovery::Resume { offset } => offset,
            DownloadRecovery::Restart => {
                self.verifier = DigestVerifier::new(&self.content.digest, &self.proxy.parsed_memory);
                self.memory.release();
                0
            }
        };
        failure.log(&self.content.url, "Retrying upstream for");
        if self.source.is_node() {
            self.source = DownloadSource::Origin { bypass_reason: failure };
        }
        self.request_remainder_from_origin(offset);
        Ok(())
    }

    fn request_remainder_from_origin(&mut self, offset: u64) {
        let mut headers = self.headers.clone();
        if offset > 0 {
            headers.insert(RANGE, sanitised_header_value(&format!("bytes={offset}-")));
        }
        let proxy = self.proxy.clone();
        let url = self.content.url.clone();
        let request = async move { proxy.fetch_anonymously(Method::GET, &url, headers).await };
        self.remainder_request = Some(Box::pin(request));
    }

    /// Continues the download with the origin's response to `remainder_request`.
    async fn accept_remainder(&mut self, response: UpstreamResponse) -> Result<(), Failure> {
        let offset = self.buffer.received_bytes();
        let range = response.headers.get(CONTENT_RANGE).and_then(parse_content_range);
        let (body, start, length) = match range {
            Some((start, length)) if response.status == StatusCode::PARTIAL_CONTENT && start <= offset => {
                (response.body, start, length)
            }
            // A server that does not support ranges sends the whole file.
            _ => {
                let body = response.require_status(StatusCode::OK).await?.body;
                let length = body.length();
                (body, 0, length)
            }
        };
        self.body = body;
        self.bytes_to_skip = offset - start;
        if self.buffer.accept_announced_length(length) { Ok(()) } else { Err(self.digest_mismatch_failure()) }
    }
}

/// Parses `bytes START-END/LENGTH` into the start and, unless it is `*`, the length of the whole file.
fn parse_content_range(value: &HeaderValue) -> Option<(u64, Option<u64>)> {
    let (range, length) = value.to_str().ok()?.split_once('/')?;
    let start = range.split_once('-')?.0.trim_start_matches(|c: char| !c.is_ascii_digit());
    Some((start.parse().ok()?, length.trim().parse().ok()))
}
