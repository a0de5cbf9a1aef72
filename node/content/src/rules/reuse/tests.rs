use std::sync::LazyLock;

use super::super::header_map;
use super::*;

const STORED_AT: Timestamp = Timestamp(1_672_660_800_000);
const FRESH_FOR_A_MINUTE: &[(&str, &str)] = &[("cache-control", "max-age=60")];
const SERVE: CacheDecision = CacheDecision::Serve(Permit::BY_RFC9111);
const SERVE_AND_VALIDATE: CacheDecision = CacheDecision::ServeAndValidate(Permit::BY_RFC9111);

static PAGE: LazyLock<Url> = LazyLock::new(|| Url::parse("http://example.org/page").unwrap());

/// Returns the decision for a request made `after` seconds after the response was cached.
fn cache_decision_after(
    request: &[(&'static str, &'static str)],
    stored: &[(&'static str, &'static str)],
    after: u64,
) -> CacheDecision {
    let head = CachedResponseHead { status: StatusCode::OK, headers: header_map(stored) };
    let stored = StoredResponse { url: &PAGE, head: &head, confirmed_at: STORED_AT };
    decide_cached_response_use(&header_map(request), Some(stored), STORED_AT + Duration::from_secs(after))
}

#[test]
fn response_is_reused_while_its_directives_allow_rfc9111_5_2_2() {
    for (stored, after, expected) in [
        (FRESH_FOR_A_MINUTE, 0, SERVE),
        (FRESH_FOR_A_MINUTE, 59, SERVE),
        (FRESH_FOR_A_MINUTE, 60, CacheDecision::Validate),
        (&[("cache-control", "max-age=60"), ("age", "50")], 9, SERVE),
        (&[("cache-control", "max-age=60"), ("age", "50")], 10, CacheDecision::Validate),
        (&[("cache-control", "max-age=60"), ("age", "2147483648")], 0, CacheDecision::Validate),
        (&[("cache-control", "max-age=60, s-maxage=5")], 5, CacheDecision::Validate),
        (&[("cache-control", "max-age=60, no-cache")], 0, CacheDecision::Validate),
        (&[("cache-control", "max-age=60, no-cache=\"set-cookie\"")], 0, SERVE),
        (&[("cache-control", "max-age=60, must-revalidate")], 59, SERVE),
        (&[("cache-control", "max-age=0")], 0, CacheDecision::Validate),
        (&[("etag", "\"a\"")], 0, CacheDecision::Validate),
        // These cases cover `stale-while-revalidate` (RFC 5861 3).
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 59, SERVE),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 61, SERVE_AND_VALIDATE),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 119, SERVE_AND_VALIDATE),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 120, CacheDecision::Validate),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60, must-revalidate")], 61, CacheDecision::Validate),
    ] {
        assert_eq!(cache_decision_after(&[], stored, after), expected, "{stored:?} {after}");
    }
}

#[test]
fn request_directives_restrict_or_extend_reuse_rfc9111_5_2_1() {
    for (request, stored, after, expected) in [
        // These cases cover `no-cache` and `Pragma` (RFC 9111 5.2.1.4, 5.4).
        (&[("cache-control", "no-cache")][..], FRESH_FOR_A_MINUTE, 0, CacheDecision::Validate),
        (&[("pragma", "no-cache")], FRESH_FOR_A_MINUTE, 0, CacheDecision::Validate),
        (&[("pragma", "no-cache"), ("cache-control", "max-age=30")], FRESH_FOR_A_MINUTE, 0, SERVE),
        // These cases cover `max-age` (RFC 9111 5.2.1.1).
        (&[("cache-control", "max-age=0")], FRESH_FOR_A_MINUTE, 0, CacheDecision::Validate),
        (&[("cache-control", "max-age=30")], FRESH_FOR_A_MINUTE, 30, SERVE),
        (&[("cache-control", "max-age=30")], FRESH_FOR_A_MINUTE, 31, CacheDecision::Validate),
        (&[("cache-control", "max-age=90")], FRESH_FOR_A_MINUTE, 60, CacheDecision::Validate),
        (&[("cache-control", "max-age=soon")], FRESH_FOR_A_MINUTE, 0, CacheDecision::Validate),
        // These cases cover `min-fresh` (RFC 9111 5.2.1.3).
        (&[("cache-control", "min-fresh=10")], FRESH_FOR_A_MINUTE, 50, SERVE),
        (&[("cache-control", "min-fresh=10")], FRESH_FOR_A_MINUTE, 51, CacheDecision::Validate),
        (&[("cache-control", "min-fresh=99999999999999999999")], FRESH_FOR_A_MINUTE, 0, CacheDecision::Validate),
        // These cases cover `max-stale` (RFC 9111 5.2.1.2).
        (&[("cache-control", "max-stale")], FRESH_FOR_A_MINUTE, 6000, SERVE),
        (&[("cache-control", "max-stale=5")], FRESH_FOR_A_MINUTE, 65, SERVE),
        (&[("cache-control", "max-stale=5")], FRESH_FOR_A_MINUTE, 66, CacheDecision::Validate),
        (&[("cache-control", "max-stale=5, max-age=60")], FRESH_FOR_A_MINUTE, 65, SERVE),
        (&[("cache-control", "max-stale=5, max-age=60")], FRESH_FOR_A_MINUTE, 66, CacheDecision::Validate),
        (&[("cache-control", "max-stale, min-fresh=5")], FRESH_FOR_A_MINUTE, 70, CacheDecision::Validate),
        (
            &[("cache-control", "max-stale")],
            &[("cache-control", "max-age=60, must-revalidate")],
            61,
            CacheDecision::Validate,
        ),
        (
            &[("cache-control", "max-stale")],
            &[("cache-control", "max-age=60, proxy-revalidate")],
            61,
            CacheDecision::Validate,
        ),
        (&[("cache-control", "max-stale")], &[("cache-control", "s-maxage=60")], 61, CacheDecision::Validate),
        (&[("cache-control", "max-stale")], &[("cache-control", "max-age=60, no-cache")], 61, CacheDecision::Validate),
        // A client that sends `min-fresh` must wait for revalidation despite `stale-while-revalidate` (RFC 5861 3).
        (
            &[("cache-control", "min-fresh=1")],
            &[("cache-control", "max-age=60, stale-while-revalidate=60")],
            61,
            CacheDecision::Validate,
        ),
        // These cases cover `only-if-cached` (RFC 9111 5.2.1.7).
        (&[("cache-control", "only-if-cached")], FRESH_FOR_A_MINUTE, 59, SERVE),
        (&[("cache-control", "only-if-cached")], FRESH_FOR_A_MINUTE, 60, CacheDecision::NotCached),
        (&[("cache-control", "only-if-cached, max-stale")], FRESH_FOR_A_MINUTE, 60, SERVE),
        (&[("cache-control", "only-if-cached, no-cache")], FRESH_FOR_A_MINUTE, 0, CacheDecision::NotCached),
        // These cases cover `immutable` (RFC 8246).
        (&[("cache-control", "max-age=0")], &[("cache-control", "max-age=60, immutable")], 59, SERVE),
        (&[("cache-control", "max-age=0")], &[("cache-control", "max-age=60, immutable")], 60, CacheDecision::Validate),
        (&[("cache-control", "no-cache")], &[("cache-control", "max-age=60, immutable")], 59, CacheDecision::Validate),
    ] {
        assert_eq!(cache_decision_after(request, stored, after), expected, "{request:?} {stored:?} {after}");
    }
}

#[test]
fn cache_miss_fetches_unless_only_if_cached() {
    assert_eq!(decide_cached_response_use(&header_map(&[]), None, STORED_AT), CacheDecision::Fetch);
    assert_eq!(
        decide_cached_response_use(&header_map(&[("cache-control", "only-if-cached")]), None, STORED_AT),
        CacheDecision::NotCached
    );
}

#[test]
fn failed_revalidation_serves_stale_only_when_permitted() {
    const WEEK: u64 = 7 * 24 * 3600;
    let down = RevalidationFailure::Unreachable;
    let status = |status| RevalidationFailure::Status(StatusCode::from_u16(status).unwrap());
    for (request, stored, failure, after, served) in [
        (&[][..], "max-age=60", down, 61, true),
        (&[], "max-age=60", down, 60 + WEEK, true),
        (&[], "max-age=60", down, 61 + WEEK, false),
        (&[], "max-age=60, must-revalidate", down, 61, false),
        (&[], "max-age=60, proxy-revalidate", down, 61, false),
        (&[], "s-maxage=60", down, 61, false),
        (&[], "max-age=60, no-cache", down, 1, false),
        (&[("cache-control", "no-cache")], "max-age=60", down, 1, false),
        (&[], "max-age=60, stale-if-error=10", down, 70, true),
        (&[], "max-age=60, stale-if-error=10", down, 71, false),
        (&[], "max-age=60", status(503), 61, false),
        (&[], "max-age=60, stale-if-error=10", status(503), 70, true),
        (&[], "max-age=60, stale-if-error=10", status(503), 71, false),
        (&[("cache-control", "stale-if-error=10")], "max-age=60", status(500), 70, true),
        (&[], "max-age=60, stale-if-error=10, must-revalidate", status(503), 61, false),
        (&[], "max-age=60, stale-if-error=10", status(404), 61, false),
        (&[], "max-age=60, stale-if-error=10", status(501), 61, false),
    ] {
        let head = CachedResponseHead { status: StatusCode::OK, headers: header_map(&[("cache-control", stored)]) };
        let entry = StoredResponse { url: &PAGE, head: &head, confirmed_at: STORED_AT };
        let now = STORED_AT + Duration::from_secs(after);
        let expected = served.then_some(Permit::BY_RFC9111);
        assert_eq!(
            permit_after_error(&header_map(request), entry, failure, now),
            expected,
            "{request:?} {stored} {failure:?} {after}"
        );
    }
}

#[test]
fn repository_content_gets_no_permit() {
    let url = Url::parse("http://example.org/pool/a_1_all.deb").unwrap();
    let head = CachedResponseHead { status: StatusCode::OK, headers: header_map(FRESH_FOR_A_MINUTE) };
    let stored = StoredResponse { url: &url, head: &head, confirmed_at: STORED_AT };
    let request = HeaderMap::new();
    assert_eq!(decide_cached_response_use(&request, Some(stored), STORED_AT), CacheDecision::Fetch);
    assert_eq!(permit_after_error(&request, stored, RevalidationFailure::Unreachable, STORED_AT), None);
    assert_eq!(stored.permit_after_fetch(), None);
}

proptest::proptest! {
    /// A response that requires revalidation is never served stale, whatever the request's directives are.
    #[test]
    fn must_revalidate_response_is_never_served_stale(
        request_directives in "(max-stale(=[0-9]{1,12})?|max-age=[0-9]{1,12}|min-fresh=[0-9]{1,12}|only-if-cached|stale-if-error=9|, ){0,6}",
        restriction in "must-revalidate|proxy-revalidate|s-maxage=60",
        after in 60u64..1_000_000,
    ) {
        let mut request = HeaderMap::new();
        request.extend(http::HeaderValue::from_str(&request_directives).ok().map(|v| (CACHE_CONTROL, v)));
        let mut head = HeaderMap::new();
        head.extend(http::HeaderValue::from_str(&format!("max-age=60, {restriction}")).ok().map(|v| (CACHE_CONTROL, v)));
        let head = CachedResponseHead { status: StatusCode::OK, headers: head };
        let stored = StoredResponse { url: &PAGE, head: &head, confirmed_at: STORED_AT };
        let now = STORED_AT + Duration::from_secs(after);
        let served = matches!(decide_cached_response_use(&request, Some(stored), now), SERVE);
        proptest::prop_assert!(!served);
        proptest::prop_assert_eq!(permit_after_error(&request, stored, RevalidationFailure::Unreachable, now), None);
    }
}
