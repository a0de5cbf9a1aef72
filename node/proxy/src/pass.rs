//! Forwards uncached requests like an ordinary proxy, preserving the method, end-to-end headers, body and status.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ALLOW, HeaderName, MAX_FORWARDS, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_content::family::classify_url;
use imirror_content::repository::KnownRepositories;
use imirror_content::rules::copies::Requirement;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::resume::ContentRange;
use imirror_fetch::{DownloadReader, DownloadStarter, FetchComponents, FetchPlanner, MirrorClient, NodeHandles};
use imirror_snapshots::ServedMetadata;
use imirror_upstream::{Request, RequestBody, Timeouts, UpstreamClient, UpstreamComponents, UpstreamResponse};

use super::privacy::has_credentials;
use super::{ClientRequest, ProxyResponse, RemainingBodySegments, Responder, ResponseContent};

/// Timeout for the headers of a pass-through response and for stalls in its body, similar to that of other proxies.
const PASS_THROUGH_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads an upstream response that only one client gets. The field is private, so that no other module can use this type to
/// send a shared download without a permit.
pub struct UncachedStream(Box<DownloadReader>);

impl UncachedStream {
    pub(super) fn reader(&self) -> &DownloadReader {
        &self.0
    }

    pub(super) fn reader_mut(&mut self) -> &mut DownloadReader {
        &mut self.0
    }

    pub fn into_reader(self) -> Box<DownloadReader> {
        self.0
    }
}

/// Sends the requests whose responses are not cached.
pub(crate) struct Forwarder {
    repos: Arc<KnownRepositories>,
    hops: Arc<NodeHeaderIdentity>,
    upstreams: Arc<UpstreamClient>,
    planner: Arc<FetchPlanner>,
    starter: Arc<DownloadStarter>,
    mirror_client: Arc<MirrorClient>,
    responder: Arc<Responder>,
}

impl Forwarder {
    pub(super) fn new(node: &NodeHandles, fetch: &FetchComponents, responder: Arc<Responder>) -> Arc<Self> {
        let NodeHandles { repos, hops, .. } = node.clone();
        let UpstreamComponents { client: upstreams, .. } = node.upstream.clone();
        let FetchComponents { planner, starter, mirror_client, .. } = fetch.clone();
        Arc::new(Self { repos, hops, upstreams, planner, starter, mirror_client, responder })
    }

    pub(super) async fn pass_through(
        &self,
        client_request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        if let Some(response) = response_if_not_forwardable(&client_request) {
            return Ok(response);
        }
        let requester = client_request.requester.clone();
        let mut headers = client_request.headers;
        // Remove `X-HTTP-Method-Override`, which would change the method without caches or filters noticing.
        headers.remove("x-http-method-override");
        if client_request.method == Method::OPTIONS
            && let Some(remaining) = max_forwards(&headers)
        {
            headers.insert(MAX_FORWARDS, remaining.saturating_sub(1).into());
        }
        self.hops.add_via_and_cdn_loop(&mut headers);
        let is_build_file = self.repos.is_build_file(&client_request.key);
        let is_download = is_build_file || classify_url(&client_request.key).class.is_repository_content();
        let head = if is_download { Timeouts::LONGEST.head } else { PASS_THROUGH_TIMEOUT };
        let timeouts = Timeouts { head, stall: PASS_THROUGH_TIMEOUT, ..Timeouts::PACKAGE_MANAGER_DEFAULTS };
        // `build_files.rs` can replace the error of such a request with a recorded status.
        let is_repeated_after_error =
            is_build_file && client_request.method.is_safe() && body.is_none() && !has_credentials(&headers);
        let request = Request {
            body,
            timeouts,
            is_repeated_after_error,
            ..Request::new(client_request.method, client_request.url, headers, requester)
        };
        Ok(self.responder.pass_through_response(self.upstreams.send(request).await?))
    }

    /// Like [`Self::fetch_for_client_uncached`], for content of which no repository metadata lists a checksum.
    pub(crate) async fn forward_without_caching(&self, request: &ClientRequest) -> Result<ProxyResponse, Fault> {
        let expected = classify_url(&request.url).expected_content();
        let needed = self.planner.requirement_for(&request.url, expected, RequestDirectives::default());
        self.fetch_for_client_uncached(request, &needed).await
    }

    /// Sends an upstream request whose response goes only to this client and is not cached. Used for unshareable
    /// content and for a HEAD request for an uncached file.
    pub(super) fn fetch_for_client_uncached<'a>(
        &'a self,
        request: &'a ClientRequest,
        needed: &'a Requirement,
    ) -> BoxFuture<'a, Result<ProxyResponse, Fault>> {
        async move {
            let is_condition = |name: &HeaderName| name.as_str().starts_with("if-") || *name == RANGE;
            let conditions = request.headers.iter().filter(|(name, _)| is_condition(name));
            let mut fetch = request.to_fetch(&self.planner, needed);
            fetch.headers.extend(conditions.map(|(name, value)| (name.clone(), value.clone())));
            let response = self.mirror_client.fetch_for_single_client(&fetch, &request.method).await?;
            self.uncached_repository_response(request, needed, response)
        }
        .boxed()
    }

    /// Passes repository content through without caching it. Every upstream response that is not downloaded into the
    /// cache takes this path. Content with an expected digest is still verified, and resumed after a failure. Anything
    /// else is forwarded as upstream sent it.
    ///
    /// # Errors
    /// Fails if a digest is expected, and the response reports success without being the file or a requested range.
    pub(super) fn uncached_repository_response(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        response: UpstreamResponse,
    ) -> Result<ProxyResponse, Fault> {
        let status = response.status;
        self.responder.record_served_metadata(request, status, ServedMetadata::PassedThrough);
        if request.method != Method::GET || !status.is_success() || needed.expected.digest().is_none() {
            return Ok(self.responder.pass_through_response(response));
        }
        let is_whole_range = || {
            request.headers.get(RANGE).is_some_and(|range| range == "bytes=0-")
                || ContentRange::from_headers(&response.headers).is_some_and(ContentRange::covers_whole_file)
        };
        match status {
            StatusCode::OK | StatusCode::NON_AUTHORITATIVE_INFORMATION => {}
            StatusCode::PARTIAL_CONTENT if is_whole_range() => {}
            // Only the client can verify a part of the file, together with the parts that it already has.
            StatusCode::PARTIAL_CONTENT if request.headers.contains_key(RANGE) => {
                return Ok(self.responder.pass_through_response(response));
            }
            _ => {
                return Err(Fault::malformed_response(
                    response.url.authority(),
                    format!("status {status} instead of the file"),
                ));
            }
        }
        let headers = response.headers.clone();
        let from = response.via.to_string();
        let length = response.body.length();
        let reader =
            Box::new(self.starter.stream_response_uncached(&request.to_fetch(&self.planner, needed), response)?);
        let content = ResponseContent::Streamed(UncachedStream(reader), RemainingBodySegments::whole(length));
        Ok(self.responder.build_forwarded_response(status, headers, from, content))
    }
}

/// Returns how many more proxies the request may pass through (RFC 9110, section 7.6.2).
fn max_forwards(headers: &HeaderMap) -> Option<u64> {
    headers.get(MAX_FORWARDS)?.to_str().ok()?.parse().ok()
}

/// Responds to requests that must not be forwarded: OPTIONS at its last hop (RFC 9110, section 7.6.2), TRACE, and cache
/// management methods.
fn response_if_not_forwardable(request: &ClientRequest) -> Option<ProxyResponse> {
    let last_hop = max_forwards(&request.headers) == Some(0);
    match request.method.as_str() {
        "OPTIONS" if last_hop => Some(ProxyResponse::text(StatusCode::OK, "", Outcome::Own)),
        "TRACE" | "PURGE" | "BAN" => {
            let text = format!("This proxy does not allow the {} method.\n", request.method);
            let mut response = ProxyResponse::text(StatusCode::METHOD_NOT_ALLOWED, text, Outcome::Denied);
            response.headers.insert(ALLOW, HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"));
            Some(response)
        }
        _ => None,
    }
}
