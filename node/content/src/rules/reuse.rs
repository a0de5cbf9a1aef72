//! Decides whether a cached response can satisfy a request (RFC 9111 4, 5.2), and what to do if revalidation fails.

use std::time::Duration;

use http::header::{CACHE_CONTROL, PRAGMA};
use http::{HeaderMap, StatusCode};
use imirror_base::os::clock::Timestamp;

use super::age::{current_age, freshness_lifetime};
use super::cache_control::Directives;
use super::copies::Permit;
use super::storing::CachedResponseHead;
use crate::Url;
use crate::family::classify_url;

/// How long past its expiry a response can be served while upstream is unreachable, unless `stale-if-error` sets a
/// limit.
const OFFLINE_STALENESS_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A cached response with the time at which it was last known to be current. Its `Age` header must hold the age on
/// arrival, as set when the response was cached.
#[derive(Debug, Clone, Copy)]
pub struct StoredResponse<'a> {
    /// The URL under which the response is cached.
    pub url: &'a Url,
    pub head: &'a CachedResponseHead,
    /// When the response arrived or was last revalidated.
    pub confirmed_at: Timestamp,
}

impl StoredResponse<'_> {
    /// Returns the permit for a response that upstream has sent or confirmed during the request.
    pub fn permit_after_fetch(self) -> Option<Permit> {
        self.permit()
    }

    /// Returns `None` for repository content, which only `copies.rs` may judge.
    fn permit(self) -> Option<Permit> {
        if classify_url(self.url).class.is_repository_content() { None } else { Some(Permit::BY_RFC9111) }
    }
}

/// Whether a request is served from the cache, revalidated or fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheDecision {
    /// Serve the cached response without contacting upstream.
    Serve(Permit),
    /// Serve the cached response and revalidate it in the background (RFC 5861 3).
    ServeAndValidate(Permit),
    /// Send a conditional request upstream. If the content has changed, the response contains the new version.
    Validate,
    /// Fetch the content, because nothing is cached.
    Fetch,
    /// Respond with 504, because the request has `only-if-cached` and no usable response is cached (RFC 9111 5.2.1.7).
    NotCached,
}

/// The reason why a cached response must be revalidated.
#[derive(PartialEq)]
enum RevalidationReason {
    /// A directive in the request or the response requires revalidation.
    Required,
    /// The response is stale, or is not fresh enough for the client.
    Stale,
}

/// Decides whether the cached response, if there is one, can satisfy `request` (RFC 9111 4).
pub fn decide_cached_response_use(
    request: &HeaderMap,
    stored: Option<StoredResponse<'_>>,
    now: Timestamp,
) -> CacheDecision {
    let request_directives = Directives::from_headers(request);
    let Some((stored, permit)) = stored.zip(stored.and_then(StoredResponse::permit)) else {
        return if request_directives.has("only-if-cached") { CacheDecision::NotCached } else { CacheDecision::Fetch };
    };
    let age = current_age(&stored.head.headers, stored.confirmed_at, now);
    match revalidation_reason(request, &request_directives, &stored, age) {
        None => CacheDecision::Serve(permit),
        Some(RevalidationReason::Stale) if allows_stale_while_revalidate(&request_directives, &stored, age) => {
            CacheDecision::ServeAndValidate(permit)
        }
        Some(_) if request_directives.has("only-if-cached") => CacheDecision::NotCached,
        Some(_) => CacheDecision::Validate,
    }
}

fn revalidation_reason(
    request: &HeaderMap,
    request_directives: &Directives,
    stored: &StoredResponse<'_>,
    age: Duration,
) -> Option<RevalidationReason> {
    let response_directives = Directives::from_response(&stored.head.headers);
    let lifetime = freshness_lifetime(stored.head.status, &stored.head.headers);
    // `Pragma` applies only if the request has no `Cache-Control` (RFC 9111 5.4).
    let pragma = !request.contains_key(CACHE_CONTROL)
        && request.get(PRAGMA).is_some_and(|v| v.as_bytes().eq_ignore_ascii_case(b"no-cache"));
    if request_directives.has("no-cache") || pragma || response_directives.has_without_argument("no-cache") {
        return Some(RevalidationReason::Required);
    }
    let fresh = age < lifetime;
    // A browser reload does not have to revalidate a fresh `immutable` response (RFC 8246).
    let is_immutable = fresh && response_directives.has("immutable");
    // `max-stale` limits how stale a response the client accepts. Without an argument, there is no limit (RFC 9111
    // 5.2.1.2).
    let tolerance = if request_directives.has_without_argument("max-stale") {
        Some(Duration::MAX)
    } else {
        request_directives.directive_duration("max-stale")
    };
    let max_stale = if allows_serving_stale(&response_directives) { tolerance } else { None };
    if let Some(max_age) = request_directives.directive_duration("max-age")
        && age > max_age.saturating_add(max_stale.unwrap_or_default())
        && !is_immutable
    {
        return Some(RevalidationReason::Required);
    }
    // `max-age=0` forces revalidation even if the response is less than a second old.
    if request_directives.directive_duration("max-age") == Some(Duration::ZERO) && max_stale.is_none() && !is_immutable
    {
        return Some(RevalidationReason::Required);
    }
    let min_fresh = request_directives.directive_duration("min-fresh").unwrap_or_default();
    let fresh_enough = fresh && lifetime.saturating_sub(age) >= min_fresh;
    let stale_by = age.saturating_sub(lifetime);
    let tolerated = min_fresh.is_zero() && max_stale.is_some_and(|max_staleness| stale_by <= max_staleness);
    (!fresh_enough && !tolerated).then_some(RevalidationReason::Stale)
}

/// Returns whether `stale-while-revalidate` allows serving the response immediately (RFC 5861 3). A client whose
/// request has `max-age`, `min-fresh` or a similar directive must wait for revalidation.
fn allows_stale_while_revalidate(request_directives: &Directives, stored: &StoredResponse<'_>, age: Duration) -> bool {
    let response_directives = Directives::from_response(&stored.head.headers);
    let stale_by = age.saturating_sub(freshness_lifetime(stored.head.status, &stored.head.headers));
    let has_no_freshness_limit =
        !["min-fresh", "max-age", "max-stale", "only-if-cached"].iter().any(|name| request_directives.has(name));
    let max_staleness = response_directives.directive_duration("stale-while-revalidate");
    allows_serving_stale(&response_directives)
        && has_no_freshness_limit
        && max_staleness.is_some_and(|max_staleness| stale_by < max_staleness)
}

/// Returns false if a directive forbids serving the response stale (RFC 9111 4.2.4). `s-maxage` implies
/// `proxy-revalidate` (RFC 9111 5.2.2.10).
fn allows_serving_stale(response_directives: &Directives) -> bool {
    let is_forbidden =
        ["must-revalidate", "proxy-revalidate", "s-maxage"].iter().any(|name| response_directives.has(name));
    !is_forbidden && !response_directives.has_without_argument("no-cache")
}

/// The way in which a revalidation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevalidationFailure {
    /// Upstream did not respond.
    Unreachable,
    /// Upstream responded with this error status.
    Status(StatusCode),
}

/// Returns a permit if the cached response can be served despite a failed revalidation. On `None`, the caller forwards
/// the error, or sends 504 if upstream did not respond (RFC 9111 5.2.2.2).
///
/// By default, a stale response can be served while upstream is unreachable (RFC 9111 4.2.4), but not after a 5xx
/// status. Serving it after a 5xx status requires `stale-if-error` in the response or the request (RFC 5861 4), which
/// also sets the time limit.
pub fn permit_after_error(
    request: &HeaderMap,
    stored: StoredResponse<'_>,
    failure: RevalidationFailure,
    now: Timestamp,
) -> Option<Permit> {
    let response_directives = Directives::from_response(&stored.head.headers);
    let request_directives = Directives::from_headers(request);
    if !allows_serving_stale(&response_directives) || request_directives.has("no-cache") {
        return None;
    }
    let stale_if_error = response_directives
        .directive_duration("stale-if-error")
        .max(request_directives.directive_duration("stale-if-error"));
    let max_staleness = match failure {
        RevalidationFailure::Unreachable => stale_if_error.unwrap_or(OFFLINE_STALENESS_MAX),
        RevalidationFailure::Status(status) if matches!(status.as_u16(), 500 | 502 | 503 | 504) => stale_if_error?,
        RevalidationFailure::Status(_) => return None,
    };
    let age = current_age(&stored.head.headers, stored.confirmed_at, now);
    let stale_by = age.saturating_sub(freshness_lifetime(stored.head.status, &stored.head.headers));
    if stale_by <= max_staleness { stored.permit() } else { None }
}

#[cfg(test)]
mod tests;
