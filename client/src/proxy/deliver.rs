//! Delivers content by its digest: from a node if possible, and otherwise from the origin, within the same response.
//! [`super::hold_back`] makes the decisions, and this module carries them out.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::by_digest::DigestRequest;
use imirror_common::digest::Digest;
use imirror_common::privacy::is_private;
use imirror_common::url::Url;
use tokio::time::Instant;

use super::failure::{Failure, FailureKind};
use super::hold_back::{HoldBack, Recovery};
use super::http_client::{ResponseBody, with_timeout};
use super::memory::Reservation;
use super::node_choice::NodeLease;
use super::response::{Response, SOURCE, header_text, streaming_body};
use super::verifier::Verifier;
use super::{Proxy, Request};

/// Timeout for content that is verified completely before its response begins.
const BUFFERED_TIMEOUT: Duration = Duration::from_secs(60);

/// The memory that each buffered piece of a download takes in addition to its bytes.
const PIECE_OVERHEAD_BYTES: usize = 64;

/// A file whose digest is known from a trusted source. A node is not a trusted source.
#[derive(Debug, Clone)]
pub(super) struct Content {
    pub(super) digest: Digest,
    /// The HTTPS URL at which anybody can download the file.
    pub(super) url: Url,
    /// The path and query with which the file is requested from a node.
    pub(super) node_path: String,
    /// The length of the prefix of `url` that names the repository. If that prefix seems to contain a token, the node
    /// is bypassed. The rest of the URL is not examined, because digests and commit IDs look like tokens.
    pub(super) repository_length: usize,
    /// The length in bytes, if the tool has been told one. A tool that has that many bytes may consider the file
    /// complete, so a node must announce exactly this length.
    pub(super) length: Option<u64>,
}

impl Content {
    /// Returns content that a node finds by its digest alone. The adapter must have learnt the digest without
    /// credentials, which shows that the path is public.
    pub(super) fn by_digest(digest: Digest, url: Url) -> Self {
        let request = DigestRequest { digest, url };
        let (node_path, DigestRequest { digest, url }) = (request.path_on_node(), request);
        Self {
            repository_length: url.as_str().len() - url.path_and_query().len() + 1,
            digest,
            url,
            node_path,
            length: None,
        }
    }

    fn is_private(&self) -> bool {
        let url = self.url.as_str();
        self.url.query().is_some() || is_private(url.get(..self.repository_length).unwrap_or(url))
    }
}

/// Responds to `request` with `content`. The tool gets the last byte only if the digest matches.
///
/// A request for an open range gets the whole file with status 200, because the bytes that the tool already has were
/// never verified.
///
/// # Errors
/// Fails if the response cannot begin. HEAD requests and closed ranges are declined, because they cannot be verified.
pub(super) async fn deliver(proxy: &Arc<Proxy>, request: &Request, content: Content) -> Result<Response, Failure> {
    if !is_deliverable(request) {
        return Err(Failure::declined("only a whole file can be verified"));
    }
    let mut download = Download::start(proxy.clone(), forwarded_headers(request.headers()), content).await?;
    while !download.state.is_due(Instant::now()) && !download.is_over_budget {
        download.advance().await?;
    }
    let (length, source) = (download.state.begin(), download.source.source_header_value());
    let mut response = Response::new(streaming_body(futures_util::stream::try_unfold(download, Download::next_piece)));
    let headers = response.headers_mut();
    headers.extend([(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")), (SOURCE, source)]);
    headers.extend(length.map(|length| (CONTENT_LENGTH, length.into())));
    Ok(response)
}

/// Returns `content` after verifying all of it, together with the value for the [`SOURCE`] header.
///
/// # Errors
/// Fails if neither a node nor the origin delivers the content, or if it is longer than `max_bytes`.
pub(super) async fn fetch_verified(
    proxy: &Arc<Proxy>,
    request: &Request,
    content: Content,
    max_bytes: u64,
) -> Result<(Bytes, HeaderValue), Failure> {
    let server = content.url.clone();
    let fetch = async {
        let mut download = Download::start(proxy.clone(), forwarded_headers(request.headers()), content).await?;
        while !download.state.is_verified() {
            if download.state.received().max(download.body.length().unwrap_or(0)) > max_bytes {
                download.recover(download.body.too_long(max_bytes)).await?;
            } else {
                download.advance().await?;
            }
            if download.is_over_budget {
                return Err(Failure::overloaded());
            }
        }
        download.state.begin();
        download.memory.release();
        let pieces: Vec<Bytes> = std::iter::from_fn(|| download.state.pop()).collect();
        Ok((proxy.memory.admit(pieces.concat())?, download.source.source_header_value()))
    };
    with_timeout(BUFFERED_TIMEOUT, FailureKind::Interrupted, &server, fetch).await
}

/// Returns whether [`deliver`] can respond to the request, which is a GET of a whole file or of an open range.
pub(super) fn is_deliverable(request: &Request) -> bool {
    let is_open = |range: &HeaderValue| range.as_bytes().ends_with(b"-") && !range.as_bytes().contains(&b',');
    request.method() == Method::GET && request.headers().get(RANGE).is_none_or(is_open)
}

/// Returns the tool's headers that are forwarded in anonymous requests: `Accept` and `User-Agent`, but never
/// credentials.
pub(super) fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let forwarded = headers.iter().filter(|(name, _)| [ACCEPT, USER_AGENT].contains(name));
    forwarded.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Requests `path` from the node chosen for `origin`, and returns the body of a 200 response. No other response from a
/// node is forwarded: after a 401, for example, a tool would send its password.
pub(super) async fn request_from_node(
    proxy: &Proxy,
    origin: Option<&Url>,
    path: &str,
    headers: HeaderMap,
) -> Result<(NodeLease, ResponseBody), Failure> {
    let node = proxy.nodes.get(origin).await.map_err(Failure::declined)?;
    let url = Url::from_parts(false, node.address(), path).map_err(|error| Failure::declined(&error.to_string()))?;
    let request = proxy.http.get_directly(&url, headers);
    match with_timeout(proxy.node_timeout, FailureKind::NoResponse, &url, request).await {
        Ok(response) => {
            let mut body = response.require(StatusCode::OK).await?.body;
            body.set_timeout(proxy.node_timeout);
            Ok((node, body))
        }
        Err(failure) => {
            node.report_failure(&failure.kind);
            Err(failure)
        }
    }
}

enum Source {
    Node(NodeLease),
    Origin { why_not_node: Failure },
}

impl Source {
    fn source_header_value(&self) -> HeaderValue {
        header_text(&match self {
            Self::Node(node) => format!("node {}", node.address()),
            Self::Origin { why_not_node } => format!("origin; {why_not_node}"),
        })
    }
}

struct Download {
    proxy: Arc<Proxy>,
    content: Content,
    headers: HeaderMap,
    source: Source,
    body: ResponseBody,
    /// The number of bytes at the start of `body` that have already been received from another source.
    skip: u64,
    verifier: Verifier,
    state: HoldBack,
    /// The memory for the pieces that are held back.
    memory: Reservation,
    is_over_budget: bool,
}

impl Download {
    async fn start(proxy: Arc<Proxy>, headers: HeaderMap, content: Content) -> Result<Self, Failure> {
        let from_node = match content.is_private() {
            true => Err(Failure::declined("the URL contains a query string or a token, which is never sent to a node")),
            false => request_from_node(&proxy, Some(&content.url), &content.node_path, headers.clone()).await,
        };
        let from_node = from_node.and_then(|(node, body)| match content.length {
            Some(length) if body.length() != Some(length) => {
                let message = format!("{} has not announced the expected {length} bytes", body.server());
                Err(Failure::new(FailureKind::WrongDigest, message))
            }
            _ => Ok((node, body)),
        });
        let (source, body) = match from_node {
            Ok((node, body)) => (Source::Node(node), body),
            Err(why_not_node) => {
                why_not_node.log(&content.url, "Bypassing the cache for");
                let response = proxy.fetch_anonymously(Method::GET, &content.url, headers.clone()).await?;
                (Source::Origin { why_not_node }, response.require(StatusCode::OK).await?.body)
            }
        };
        let mut state = HoldBack::default();
        state.accept_length(body.length());
        let (verifier, memory) = (Verifier::new(&content.digest), proxy.memory.empty_reservation());
        Ok(Self { proxy, content, headers, source, body, skip: 0, verifier, state, memory, is_over_budget: false })
    }

    /// Returns the next piece of a response that has begun.
    async fn next_piece(mut self) -> Result<Option<(Bytes, Self)>, Failure> {
        loop {
            if let Some(piece) = self.state.pop() {
                return Ok(Some((piece, self)));
            }
            if self.state.is_verified() {
                return Ok(None);
            }
            self.memory.release();
            if let Err(failure) = self.advance().await {
                failure.log(&self.content.url, "Aborting the response for");
                return Err(failure);
            }
        }
    }

    /// Receives one piece or the end of the file, or else switches to the next source.
    async fn advance(&mut self) -> Result<(), Failure> {
        match self.receive().await {
            Ok(()) => Ok(()),
            Err(failure) => self.recover(failure).await,
        }
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        let is_consistent = match self.body.next_piece().await? {
            Some(piece) if piece.len() as u64 <= self.skip => {
                self.skip -= piece.len() as u64;
                true
            }
            Some(piece) => {
                let piece = piece.slice(usize::try_from(std::mem::take(&mut self.skip)).unwrap_or(0)..);
                self.is_over_budget = self.memory.grow(piece.len() + PIECE_OVERHEAD_BYTES).is_err();
                self.verifier.update(piece.clone()).await;
                self.state.push(piece, Instant::now())
            }
            None => self.verifier.finish().await && self.state.finish(),
        };
        if !is_consistent {
            return Err(self.wrong_content());
        }
        if let (Source::Node(node), true) = (&self.source, self.state.is_verified()) {
            node.report_success();
        }
        Ok(())
    }

    fn wrong_content(&self) -> Failure {
        let message = format!("the content from {} does not match {}", self.body.server(), self.content.digest);
        Failure::new(FailureKind::WrongDigest, message)
    }

    /// Continues from the origin after the current source has failed, or returns the failure.
    async fn recover(&mut self, failure: Failure) -> Result<(), Failure> {
        if let Source::Node(node) = &self.source {
            node.report_failure(&failure.kind);
        }
        let offset = match self.state.recover(matches!(self.source, Source::Node(_)), &failure.kind) {
            Recovery::GiveUp => return Err(failure),
            Recovery::Resume { offset } => offset,
            Recovery::Restart => {
                self.verifier = Verifier::new(&self.content.digest);
                self.memory.release();
                0
            }
        };
        failure.log(&self.content.url, "Continuing from the origin of");
        if let Source::Node(_) = self.source {
            self.source = Source::Origin { why_not_node: failure };
        }
        self.request_rest(offset).await
    }

    async fn request_rest(&mut self, offset: u64) -> Result<(), Failure> {
        let mut headers = self.headers.clone();
        if offset > 0 {
            headers.insert(RANGE, header_text(&format!("bytes={offset}-")));
        }
        let response = self.proxy.fetch_anonymously(Method::GET, &self.content.url, headers).await?;
        let range = response.headers.get(CONTENT_RANGE).and_then(parse_content_range);
        let (body, start, length) = match range {
            Some((start, length)) if response.status == StatusCode::PARTIAL_CONTENT && start <= offset => {
                (response.body, start, length)
            }
            // A server that does not support ranges sends the whole file.
            _ => {
                let body = response.require(StatusCode::OK).await?.body;
                let length = body.length();
                (body, 0, length)
            }
        };
        (self.body, self.skip) = (body, offset - start);
        if self.state.accept_length(length) { Ok(()) } else { Err(self.wrong_content()) }
    }
}

/// Parses `bytes START-END/LENGTH` into the start and, unless it is `*`, the length of the whole file.
fn parse_content_range(value: &HeaderValue) -> Option<(u64, Option<u64>)> {
    let (range, length) = value.to_str().ok()?.split_once('/')?;
    let start = range.split_once('-')?.0.trim_start_matches(|c: char| !c.is_ascii_digit());
    Some((start.parse().ok()?, length.trim().parse().ok()))
}
