//! Forwards uncached requests like an ordinary proxy, preserving the method, end-to-end headers, body and status.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ALLOW, HeaderName, MAX_FORWARDS, RANGE, VIA};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::privacy::has_credentials;
use super::response::{CACHE_STATUS, set_content_length};
use super::{ClientRequest, Proxy, ProxyResponse, RemainingBodySegments, ResponseContent};
use crate::family::classify_url;
use crate::fault::Fault;
use crate::fetch::{BufferedResponse, DownloadReader};
use crate::rules::copies::Requirement;
use crate::rules::hops::append_via;
use crate::rules::packages::RequestDirectives;
use crate::rules::resume::ContentRange;
use crate::snapshots::ServedMetadata;
use crate::telemetry::Outcome;
use crate::upstream::{Request, RequestBody, Timeouts, UpstreamResponse};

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

impl Proxy {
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
        self.0.hops.add_via_and_cdn_loop(&mut headers);
        let is_build_file = self.0.repos.is_build_file(&client_request.key);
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
        Ok(self.pass_through_response(self.0.upstreams.send(request).await?))
    }

    /// Like [`Self::fetch_for_client_uncached`], for content of which no repository metadata lists a checksum.
    pub(crate) async fn forward_without_caching(&self, request: &ClientRequest) -> Result<ProxyResponse, Fault> {
        let expected = classify_url(&request.url).expected_content();
        let needed = self.0.planner.requirement_for(&request.url, expected, RequestDirectives::default());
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
            let mut fetch = self.fetch_for(request, needed);
            fetch.headers.extend(conditions.map(|(name, value)| (name.clone(), value.clone())));
            let response = self.0.mirror_client.fetch_for_single_client(&fetch, &request.method).await?;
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
        self.record_served_metadata(request, status, ServedMetadata::PassedThrough);
        if request.method != Method::GET || !status.is_success() || needed.expected.digest().is_none() {
            return Ok(self.pass_through_response(response));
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
                return Ok(self.pass_through_response(response));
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
        let reader = Box::new(self.0.starter.stream_response_uncached(&self.fetch_for(request, needed), response)?);
        let content = ResponseContent::Streamed(UncachedStream(reader), RemainingBodySegments::whole(length));
        Ok(self.build_forwarded_response(status, headers, from, content))
    }

    pub(crate) fn pass_through_response(&self, response: UpstreamResponse) -> ProxyResponse {
        self.build_forwarded_response(
            response.status,
            response.headers,
            response.via.to_string(),
            ResponseContent::PassedThrough(Box::new(response.body)),
        )
    }

    fn build_forwarded_response(
        &self,
        status: StatusCode,
        mut headers: HeaderMap,
        from: String,
        content: ResponseContent,
    ) -> ProxyResponse {
        // apt avoids the broken `If-Range` of Varnish before 6.4, but recognises Varnish only in a line of its own.
        headers.append(VIA, self.0.hops.via.clone());
        headers.append(CACHE_STATUS, self.0.hops.cache_status(Outcome::Pass));
        ProxyResponse { status, headers, content, outcome: Outcome::Pass, from: Some(from) }
    }

    pub(crate) fn forward_buffered_response(
        &self,
        request: &ClientRequest,
        response: &BufferedResponse,
    ) -> ProxyResponse {
        let mut headers: HeaderMap = response.headers.clone();
        append_via(&mut headers, &self.0.hops.via);
        headers.append(CACHE_STATUS, self.0.hops.cache_status(Outcome::Miss));
        set_content_length(&mut headers, Some(response.body.len() as u64));
        let body = if request.method == Method::HEAD { Bytes::new() } else { response.body.clone() };
        let from = Some(response.via.clone());
        ProxyResponse {
            status: response.status,
            headers,
            content: ResponseContent::Text(body),
            outcome: Outcome::Miss,
            from,
        }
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
