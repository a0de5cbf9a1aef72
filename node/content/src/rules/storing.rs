//! Decides whether a response is cached (RFC 9111 3), which headers are cached with it, how a 304 updates them, and
//! which URLs an unsafe method invalidates (RFC 9111 4.4).

use http::header::{
    AGE, AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_LOCATION, CONTENT_RANGE, COOKIE, DATE,
    ETAG, EXPIRES, HeaderName, LAST_MODIFIED, LOCATION, SET_COOKIE, VARY,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::os::clock::Timestamp;

use super::age::{RequestResponseTimes, explicit_lifetime, initial_age, is_heuristically_cacheable};
use super::cache_control::Directives;
use super::version;
use crate::Url;

/// The status and upstream headers that are cached with a response body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachedResponseHead {
    pub status: StatusCode,
    pub headers: HeaderMap,
}

/// The reason why a response is not cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotCachedReason {
    /// The status is not cacheable: it is 1xx, 206, 304 or invalid, or the response has `must-understand` and the node
    /// does not know the caching rules for the status.
    Status,
    NoStore,
    /// The request has `no-store`.
    RequestNoStore,
    Private,
    /// The request has `Authorization`, and the response does not explicitly allow sharing (RFC 9111 3.5).
    Authorized,
    /// The request or response has a cookie, and the response does not explicitly allow sharing.
    Cookie,
    /// The response has `Vary: *`, or a `Vary` header that is invalid or too long.
    Varies,
    /// The status is not cacheable by default, and no header permits caching.
    NotPermitted,
    /// The response has neither an explicit freshness lifetime nor a validator, so it could never be reused.
    Useless,
    /// A repository file arrived with a content coding that the node did not request.
    Encoded,
    /// The body ends only when the connection closes, so truncation cannot be detected.
    WithoutEnd,
}

/// Checks whether the response to a GET request can be cached (RFC 9111 3). The caller must check that the body is
/// complete.
pub fn check_storable(request: &HeaderMap, status: StatusCode, headers: &HeaderMap) -> Result<(), NotCachedReason> {
    let directives = Directives::from_response(headers);
    let shared = directives.has("public") || directives.has("s-maxage");
    refuse_caching_if(
        !matches!(status.as_u16(), 200..600) || matches!(status.as_u16(), 206 | 304),
        NotCachedReason::Status,
    )?;
    refuse_caching_if(Directives::from_headers(request).has("no-store"), NotCachedReason::RequestNoStore)?;
    if directives.has("must-understand") {
        // A cache that implements `must-understand` ignores the accompanying `no-store` (RFC 9111 5.2.2.3).
        refuse_caching_if(!is_heuristically_cacheable(status), NotCachedReason::Status)?
    } else {
        refuse_caching_if(directives.has("no-store"), NotCachedReason::NoStore)?
    }
    refuse_caching_if(directives.has_without_argument("private"), NotCachedReason::Private)?;
    let allows_authorized = shared || directives.has("must-revalidate");
    refuse_caching_if(request.contains_key(AUTHORIZATION) && !allows_authorized, NotCachedReason::Authorized)?;
    // RFC 9111 7.3 expects servers to mark responses with cookies as private, but they often do not. Cache such
    // responses only if `public` or `s-maxage` explicitly allows sharing.
    let cookies = headers.contains_key(SET_COOKIE) || request.contains_key(COOKIE);
    refuse_caching_if(cookies && !shared, NotCachedReason::Cookie)?;
    refuse_caching_if(super::vary_header_names(headers).is_none(), NotCachedReason::Varies)?;
    let explicit = explicit_lifetime(&directives, headers);
    let permitted = directives.has("public") || explicit.is_some() || is_heuristically_cacheable(status);
    refuse_caching_if(!permitted, NotCachedReason::NotPermitted)?;
    let fresh = explicit.is_some_and(|lifetime| !lifetime.is_zero());
    let has_validator = headers.contains_key(ETAG) || headers.contains_key(LAST_MODIFIED);
    refuse_caching_if(!fresh && !has_validator, NotCachedReason::Useless)
}

pub(super) fn refuse_caching_if(refused: bool, reason: NotCachedReason) -> Result<(), NotCachedReason> {
    if refused { Err(reason) } else { Ok(()) }
}

/// Returns whether a cached response can be served to a request that may carry credentials. If the request has
/// `Authorization`, the response must have `public`, `s-maxage` or `must-revalidate` (RFC 9111 3.5). If the request has
/// `Cookie`, the response must have `public` or an explicit lifetime, because heuristic freshness does not take cookies
/// into account.
pub fn is_response_shareable_with_request(request: &HeaderMap, headers: &HeaderMap) -> bool {
    let has_authorization = request.contains_key(AUTHORIZATION);
    let has_cookie = request.contains_key(COOKIE);
    if !has_authorization && !has_cookie {
        return true;
    }
    let directives = Directives::from_response(headers);
    let shared = directives.has("public") || directives.has("s-maxage");
    (!has_authorization || shared || directives.has("must-revalidate"))
        && (!has_cookie || shared || explicit_lifetime(&directives, headers).is_some())
}

/// Returns the headers to cache (RFC 9111 3.1). Client-specific headers are removed and a missing `Date` is added.
/// `Age` is set to the age on arrival, so that the current age can be calculated from the arrival time alone.
pub fn headers_for_caching(headers: &HeaderMap, times: RequestResponseTimes) -> HeaderMap {
    let directives = Directives::from_response(headers);
    // Drop the headers that `no-cache="…"` (RFC 9111 5.2.2.4) or `private="…"` (RFC 9111 5.2.2.7) lists.
    let qualified: Vec<_> = directives
        .headers_named_by_directive("no-cache")
        .chain(directives.headers_named_by_directive("private"))
        .collect();
    let mut kept = filter_headers(headers, |name| is_end_to_end_header(name) && !qualified.contains(name));
    ensure_date_header(&mut kept, times.responded_at);
    kept.insert(AGE, initial_age(headers, times).as_secs().into());
    kept
}

/// Sets `Date` to the arrival time if the response has no valid `Date` (RFC 9110 6.6.1).
pub fn ensure_date_header(headers: &mut HeaderMap, received_at: Timestamp) {
    let has_date = version::date_header(headers, DATE).is_some();
    if !has_date && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(received_at.to_system_time())) {
        headers.insert(DATE, now);
    }
}

/// Merges the headers of a 304 into the cached headers (RFC 9111 3.2). Headers that describe the cached body are not
/// changed.
pub fn headers_after_revalidation(stored: &HeaderMap, headers: &HeaderMap, times: RequestResponseTimes) -> HeaderMap {
    let mut updated = stored.clone();
    merge_updated_headers(&mut updated, &headers_for_caching(headers, times));
    // A strong tag would let a client join a range of the compressed bytes to the uncompressed ones.
    if let Some(weak) = stored.get(ETAG).filter(|tag| tag.as_bytes().starts_with(b"W/")) {
        updated.insert(ETAG, weak.clone());
    }
    updated
}

/// Replaces headers in `stored` with those in `new`, except for the headers that describe the cached body, such as
/// `Content-Length`.
pub fn merge_updated_headers(stored: &mut HeaderMap, new: &HeaderMap) {
    // A 304 must not change `Vary`, because it determined the cache key.
    let body_headers = [CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, VARY];
    // A new `Cache-Control` must not be combined with the old `Expires`.
    if new.contains_key(CACHE_CONTROL) && !new.contains_key(EXPIRES) {
        stored.remove(EXPIRES);
    }
    for name in new.keys().filter(|name| !body_headers.contains(name)) {
        stored.remove(name);
        for value in new.get_all(name) {
            stored.append(name, value.clone());
        }
    }
}

/// Returns only the freshness and validator headers of a 304. If the request had credentials, only these headers update
/// the cached response, because the other headers may be specific to that client.
pub fn freshness_headers(headers: &HeaderMap) -> HeaderMap {
    const FRESHNESS_HEADERS: [HeaderName; 6] = [AGE, CACHE_CONTROL, DATE, ETAG, EXPIRES, LAST_MODIFIED];
    filter_headers(headers, |name| FRESHNESS_HEADERS.contains(name))
}

/// Returns the response headers that only the client that caused the fetch receives, and that are never served from the
/// cache (RFC 9111 5.2.2.4, 5.2.2.7).
pub fn client_specific_headers(headers: &HeaderMap) -> HeaderMap {
    let directives = Directives::from_response(headers);
    let qualified: Vec<_> = directives
        .headers_named_by_directive("no-cache")
        .chain(directives.headers_named_by_directive("private"))
        .collect();
    let is_private = |name: &HeaderName| is_end_to_end_header(name) && qualified.contains(name);
    filter_headers(headers, |name| *name == SET_COOKIE || is_private(name))
}

pub(super) fn filter_headers(headers: &HeaderMap, is_kept: impl Fn(&HeaderName) -> bool) -> HeaderMap {
    headers.iter().filter(|(name, _)| is_kept(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns whether a header describes the cached message, and is not specific to one proxy or client. Hop-by-hop
/// headers were already removed on arrival.
pub(super) fn is_end_to_end_header(name: &HeaderName) -> bool {
    *name != CONTENT_LENGTH && *name != SET_COOKIE && name != "cache-status"
}

/// Returns whether `method` can modify the resource. Unknown methods count as unsafe.
pub(crate) fn is_unsafe_method(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE)
}

/// Returns the URLs whose cached responses must be revalidated after a successful unsafe request: the request URL, and
/// the URLs in `Location` and `Content-Location` if they have the same origin. A server must not be able to invalidate
/// other origins. `resolve` resolves a reference against a URL (RFC 3986 5).
pub fn invalidated_urls(
    method: &Method,
    url: &Url,
    status: StatusCode,
    headers: &HeaderMap,
    resolve: impl Fn(&Url, &str) -> Option<Url>,
) -> Vec<Url> {
    if !is_unsafe_method(method) || !(status.is_success() || status.is_redirection()) {
        return Vec::new();
    }
    let same_origin = |other: &Url| (other.scheme(), other.authority()) == (url.scheme(), url.authority());
    let referenced = [LOCATION, CONTENT_LOCATION].into_iter().filter_map(|name| {
        let reference = headers.get(name)?.to_str().ok()?;
        resolve(url, reference).filter(same_origin)
    });
    let mut all: Vec<_> = std::iter::once(url.clone()).chain(referenced).collect();
    all.dedup();
    all
}

#[cfg(test)]
mod tests;
