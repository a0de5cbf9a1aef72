use super::super::fields;
use super::*;

const THEN: Timestamp = Timestamp(1_672_660_800_000);
const FRESH: &[(&str, &str)] = &[("cache-control", "max-age=60")];

/// Returns the decision for a request made `after` seconds after the response was cached.
fn ask(request: &[(&'static str, &'static str)], stored: &[(&'static str, &'static str)], after: u64) -> Reuse {
    let head = Head { status: StatusCode::OK, fields: fields(stored) };
    let stored = StoredAnswer { head: &head, confirmed_at: THEN };
    reuse(&fields(request), Some(stored), THEN + Duration::from_secs(after))
}

#[test]
fn response_is_reused_while_its_directives_allow_rfc9111_5_2_2() {
    for (stored, after, expected) in [
        (FRESH, 0, Reuse::Serve),
        (FRESH, 59, Reuse::Serve),
        (FRESH, 60, Reuse::Validate),
        (&[("cache-control", "max-age=60"), ("age", "50")], 9, Reuse::Serve),
        (&[("cache-control", "max-age=60"), ("age", "50")], 10, Reuse::Validate),
        (&[("cache-control", "max-age=60"), ("age", "2147483648")], 0, Reuse::Validate),
        (&[("cache-control", "max-age=60, s-maxage=5")], 5, Reuse::Validate),
        (&[("cache-control", "max-age=60, no-cache")], 0, Reuse::Validate),
        (&[("cache-control", "max-age=60, no-cache=\"set-cookie\"")], 0, Reuse::Serve),
        (&[("cache-control", "max-age=60, must-revalidate")], 59, Reuse::Serve),
        (&[("cache-control", "max-age=0")], 0, Reuse::Validate),
        (&[("etag", "\"a\"")], 0, Reuse::Validate),
        // These cases cover `stale-while-revalidate` (RFC 5861 3).
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 59, Reuse::Serve),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 61, Reuse::ServeAndValidate),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 119, Reuse::ServeAndValidate),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60")], 120, Reuse::Validate),
        (&[("cache-control", "max-age=60, stale-while-revalidate=60, must-revalidate")], 61, Reuse::Validate),
    ] {
        assert_eq!(ask(&[], stored, after), expected, "{stored:?} {after}");
    }
}

#[test]
fn request_directives_restrict_or_extend_reuse_rfc9111_5_2_1() {
    for (request, stored, after, expected) in [
        // These cases cover `no-cache` and `Pragma` (RFC 9111 5.2.1.4, 5.4).
        (&[("cache-control", "no-cache")][..], FRESH, 0, Reuse::Validate),
        (&[("pragma", "no-cache")], FRESH, 0, Reuse::Validate),
        (&[("pragma", "no-cache"), ("cache-control", "max-age=30")], FRESH, 0, Reuse::Serve),
        // These cases cover `max-age` (RFC 9111 5.2.1.1).
        (&[("cache-control", "max-age=0")], FRESH, 0, Reuse::Validate),
        (&[("cache-control", "max-age=30")], FRESH, 30, Reuse::Serve),
        (&[("cache-control", "max-age=30")], FRESH, 31, Reuse::Validate),
        (&[("cache-control", "max-age=90")], FRESH, 60, Reuse::Validate),
        (&[("cache-control", "max-age=soon")], FRESH, 0, Reuse::Validate),
        // These cases cover `min-fresh` (RFC 9111 5.2.1.3).
        (&[("cache-control", "min-fresh=10")], FRESH, 50, Reuse::Serve),
        (&[("cache-control", "min-fresh=10")], FRESH, 51, Reuse::Validate),
        (&[("cache-control", "min-fresh=99999999999999999999")], FRESH, 0, Reuse::Validate),
        // These cases cover `max-stale` (RFC 9111 5.2.1.2).
        (&[("cache-control", "max-stale")], FRESH, 6000, Reuse::Serve),
        (&[("cache-control", "max-stale=5")], FRESH, 65, Reuse::Serve),
        (&[("cache-control", "max-stale=5")], FRESH, 66, Reuse::Validate),
        (&[("cache-control", "max-stale=5, max-age=60")], FRESH, 65, Reuse::Serve),
        (&[("cache-control", "max-stale=5, max-age=60")], FRESH, 66, Reuse::Validate),
        (&[("cache-control", "max-stale, min-fresh=5")], FRESH, 70, Reuse::Validate),
        (&[("cache-control", "max-stale")], &[("cache-control", "max-age=60, must-revalidate")], 61, Reuse::Validate),
        (&[("cache-control", "max-stale")], &[("cache-control", "max-age=60, proxy-revalidate")], 61, Reuse::Validate),
        (&[("cache-control", "max-stale")], &[("cache-control", "s-maxage=60")], 61, Reuse::Validate),
        (&[("cache-control", "max-stale")], &[("cache-control", "max-age=60, no-cache")], 61, Reuse::Validate),
        // A client with its own freshness directive waits despite `stale-while-revalidate` (RFC 5861 3).
        (
            &[("cache-control", "min-fresh=1")],
            &[("cache-control", "max-age=60, stale-while-revalidate=60")],
            61,
            Reuse::Validate,
        ),
        // These cases cover `only-if-cached` (RFC 9111 5.2.1.7).
        (&[("cache-control", "only-if-cached")], FRESH, 59, Reuse::Serve),
        (&[("cache-control", "only-if-cached")], FRESH, 60, Reuse::NotCached),
        (&[("cache-control", "only-if-cached, max-stale")], FRESH, 60, Reuse::Serve),
        (&[("cache-control", "only-if-cached, no-cache")], FRESH, 0, Reuse::NotCached),
        // These cases cover `immutable` (RFC 8246).
        (&[("cache-control", "max-age=0")], &[("cache-control", "max-age=60, immutable")], 59, Reuse::Serve),
        (&[("cache-control", "max-age=0")], &[("cache-control", "max-age=60, immutable")], 60, Reuse::Validate),
        (&[("cache-control", "no-cache")], &[("cache-control", "max-age=60, immutable")], 59, Reuse::Validate),
    ] {
        assert_eq!(ask(request, stored, after), expected, "{request:?} {stored:?} {after}");
    }
}

#[test]
fn cache_miss_fetches_unless_only_if_cached() {
    assert_eq!(reuse(&fields(&[]), None, THEN), Reuse::Fetch);
    assert_eq!(reuse(&fields(&[("cache-control", "only-if-cached")]), None, THEN), Reuse::NotCached);
}

#[test]
fn failed_revalidation_serves_stale_only_when_permitted() {
    const WEEK: u64 = 7 * 24 * 3600;
    let down = Failure::Unreachable;
    let status = |status| Failure::Status(StatusCode::from_u16(status).unwrap());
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
        let head = Head { status: StatusCode::OK, fields: fields(&[("cache-control", stored)]) };
        let entry = StoredAnswer { head: &head, confirmed_at: THEN };
        let now = THEN + Duration::from_secs(after);
        let expected = served.then(|| Duration::from_secs(after));
        assert_eq!(failed(&fields(request), entry, failure, now), expected, "{request:?} {stored} {failure:?} {after}");
    }
}

proptest::proptest! {
    /// A response that requires revalidation is never served stale, whatever the request's directives are.
    #[test]
    fn must_revalidate_response_is_never_served_stale(
        wish in "(max-stale(=[0-9]{1,12})?|max-age=[0-9]{1,12}|min-fresh=[0-9]{1,12}|only-if-cached|stale-if-error=9|, ){0,6}",
        forbids in "must-revalidate|proxy-revalidate|s-maxage=60",
        after in 60u64..1_000_000,
    ) {
        let mut request = HeaderMap::new();
        request.extend(http::HeaderValue::from_str(&wish).ok().map(|v| (CACHE_CONTROL, v)));
        let mut head = HeaderMap::new();
        head.extend(http::HeaderValue::from_str(&format!("max-age=60, {forbids}")).ok().map(|v| (CACHE_CONTROL, v)));
        let head = Head { status: StatusCode::OK, fields: head };
        let stored = StoredAnswer { head: &head, confirmed_at: THEN };
        let now = THEN + Duration::from_secs(after);
        let served = matches!(reuse(&request, Some(stored), now), Reuse::Serve);
        proptest::prop_assert!(!served);
        proptest::prop_assert_eq!(failed(&request, stored, Failure::Unreachable, now), None);
    }
}
