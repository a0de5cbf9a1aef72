//! Evaluates a client's conditional headers against a cached response (RFC 9110 13), to decide between a full response,
//! 304 and 412, and whether a `Range` applies. The caller must already have decided that the cached response can be
//! used.

use http::header::{
    HeaderName, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, LAST_MODIFIED,
};
use http::{HeaderMap, Method, StatusCode};

use super::cache_control;
use super::version::{date_header, etags, etags_match_strongly, etags_match_weakly};

/// The result of evaluating a request's preconditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreconditionResult {
    /// Respond as if the request were unconditional. `if_range_allows_range` evaluates `If-Range` separately.
    Full,
    /// Respond with 304, because the client already has this version.
    NotModified,
    /// Respond with 412, because the client requires a different version.
    PreconditionFailed,
}

/// Evaluates preconditions in the order of RFC 9110 13.2.2. Preconditions apply only if the cached response's status is
/// 2xx (RFC 9110 13.2.1).
///
/// A cache is allowed to ignore `If-Match` and `If-Unmodified-Since` (RFC 9111 4.3.2). The node honours them, because a
/// client that resumes a download with `If-Match` and a range could otherwise combine two versions.
///
/// `If-Modified-Since` yields 304 only if it equals the cached `Last-Modified` exactly. The reason is that some clients
/// (apk, `curl -z`) send the time of their last download instead of the date that they received. That download may have
/// been a stale version, served while upstream was down or slow. The newer version can then have a `Last-Modified`
/// before the download time, so an ordinary date comparison would keep those clients from ever receiving the newer
/// version.
pub fn evaluate_preconditions(
    method: &Method,
    request: &HeaderMap,
    stored_status: StatusCode,
    stored: &HeaderMap,
) -> PreconditionResult {
    if !stored_status.is_success() {
        return PreconditionResult::Full;
    }
    let is_get_or_head = method == Method::GET || method == Method::HEAD;
    if request.contains_key(IF_MATCH) {
        if !any_etag_matches(request, IF_MATCH, stored, etags_match_strongly) {
            return PreconditionResult::PreconditionFailed;
        }
    } else if let (Some(since), Some(modified)) =
        (date_header(request, IF_UNMODIFIED_SINCE), date_header(stored, LAST_MODIFIED))
        && modified > since
    {
        return PreconditionResult::PreconditionFailed;
    }
    if request.contains_key(IF_NONE_MATCH) {
        if !any_etag_matches(request, IF_NONE_MATCH, stored, etags_match_weakly) {
            return PreconditionResult::Full;
        }
        return if is_get_or_head { PreconditionResult::NotModified } else { PreconditionResult::PreconditionFailed };
    }
    match (date_header(request, IF_MODIFIED_SINCE), date_header(stored, LAST_MODIFIED)) {
        (Some(since), Some(modified)) if is_get_or_head && modified == since => PreconditionResult::NotModified,
        _ => PreconditionResult::Full,
    }
}

/// Returns whether `If-Range` is absent or allows the range to be served (RFC 9110 13.1.5). An entity tag must match
/// strongly and a date must match exactly. apt resumes downloads with the date that it received, so a cached
/// `Last-Modified` must never be rewritten.
pub(crate) fn if_range_allows_range(request: &HeaderMap, stored: &HeaderMap) -> bool {
    let mut conditions = request.get_all(IF_RANGE).iter();
    let Some(condition) = conditions.next() else {
        return true;
    };
    if conditions.next().is_some() {
        return false;
    }
    let text = condition.as_bytes();
    if text.starts_with(b"\"") || text.starts_with(b"W/") {
        return etags(stored).any(|ours| etags_match_strongly(text, ours.as_bytes()));
    }
    match (date_header(request, IF_RANGE), date_header(stored, LAST_MODIFIED)) {
        (Some(theirs), Some(ours)) => theirs == ours,
        _ => false,
    }
}

/// Returns whether any entity tag in the request header `name` matches one of the cached response's entity tags. `*`
/// matches any cached response.
fn any_etag_matches(
    request: &HeaderMap,
    name: HeaderName,
    stored: &HeaderMap,
    equal: fn(&[u8], &[u8]) -> bool,
) -> bool {
    let mut tags =
        request.get_all(name).iter().filter_map(|line| line.to_str().ok()).flat_map(cache_control::split_entity_tags);
    tags.any(|tag| tag == "*" || etags(stored).any(|ours| equal(tag.as_bytes(), ours.as_bytes())))
}

#[cfg(test)]
mod tests;
