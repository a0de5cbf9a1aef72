//! Forwards uncached requests like an ordinary proxy, preserving the method, end-to-end headers, body and status.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ALLOW, CONTENT_ENCODING, HeaderName, MAX_FORWARDS, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::response::{CACHE_STATUS, set_content_length};
use super::{ClientRequest, Proxy, ProxyResponse, RemainingBodySegments, ResponseContent};
use crate::family::ExpectedContent;
use crate::fault::Fault;
use crate::fetch::BufferedResponse;
use crate::rules::hops::append_via;
use crate::rules::packages::has_html_content_type;
use crate::snapshots::ServedMetadata;
use crate::telemetry::Outcome;
use crate::upstream::{Request, RequestBody, Timeouts, UpstreamResponse};

/// Timeout for the headers of a pass-through response and for stalls in its body, similar to that of other proxies.
const PASS_THROUGH_TIMEOUT: Duration = Duration::from_secs(60);

impl Proxy {
    pub(super) async fn pass_through(
        &self,
        client_request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        if let Some(response) = response_if_not_forwardable(&client_request) {
            return Ok(response);
        }
        let mut headers = client_request.headers;
        // Remove `X-HTTP-Method-Override`, which would change the method without caches or filters noticing.
        headers.remove("x-http-method-override");
        if client_request.method == Method::OPTIONS
            && let Some(remaining) = max_forwards(&headers)
        {
            headers.insert(MAX_FORWARDS, remaining.saturating_sub(1).into());
        }
        self.components().hops.add_via_and_cdn_loop(&mut headers);
        let timeouts =
            Timeouts { head: PASS_THROUGH_TIMEOUT, stall: PASS_THROUGH_TIMEOUT, ..Timeouts::PACKAGE_MANAGER_DEFAULTS };
        let request = Request { body, timeouts, ..Request::new(client_request.method, client_request.url, headers) };
        Ok(self.pass_through_response(self.components().upstreams.send(request).await?))
    }

    /// Sends an upstream request whose response goes only to this client and is not cached. Used for unshareable
    /// content and for a HEAD request for an uncached file.
    pub(crate) fn fetch_for_client_uncached<'a>(
        &'a self,
        request: &'a ClientRequest,
        expected: &'a ExpectedContent,
    ) -> BoxFuture<'a, Result<ProxyResponse, Fault>> {
        async move {
            let is_condition = |name: &HeaderName| name.as_str().starts_with("if-") || *name == RANGE;
            let conditions = request.headers.iter().filter(|(name, _)| is_condition(name));
            let mut fetch = request.to_fetch_request(expected);
            fetch.headers.extend(conditions.map(|(name, value)| (name.clone(), value.clone())));
            Ok(self.uncached_repository_response(
                request,
                expected,
                self.fetcher.fetch_for_single_client(&fetch, &request.method).await?,
            ))
        }
        .boxed()
    }

    /// Passes repository content through without caching it. Content with an expected digest is still verified, and
    /// resumed after a failure. Anything else is forwarded as upstream sent it.
    pub(super) fn uncached_repository_response(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        response: UpstreamResponse,
    ) -> ProxyResponse {
        self.record_served_metadata(request, response.status, ServedMetadata::PassedThrough);
        let is_content = request.method == Method::GET
            && response.status == StatusCode::OK
            && !response.headers.contains_key(CONTENT_ENCODING)
            && !has_html_content_type(&response.headers);
        if !is_content || expected.digest().is_none() {
            return self.pass_through_response(response);
        }
        let (headers, from, length) = (response.headers.clone(), response.via.to_string(), response.body.length());
        let reader = Box::new(self.fetcher.stream_response_uncached(&request.to_fetch_request(expected), response));
        self.build_forwarded_response(
            StatusCode::OK,
            headers,
            from,
            ResponseContent::Partial(reader, RemainingBodySegments::whole(length)),
        )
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
        append_via(&mut headers, &self.components().hops.via);
        headers.append(CACHE_STATUS, self.components().hops.cache_status(Outcome::Pass));
        ProxyResponse { status, headers, content, outcome: Outcome::Pass, from: Some(from) }
    }

    pub(crate) fn forward_buffered_response(
        &self,
        request: &ClientRequest,
        response: &BufferedResponse,
    ) -> ProxyResponse {
        let mut headers: HeaderMap = response.headers.clone();
        append_via(&mut headers, &self.components().hops.via);
        headers.append(CACHE_STATUS, self.components().hops.cache_status(Outcome::Miss));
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
