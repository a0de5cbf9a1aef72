use imirror_base::os::clock::Timestamp;

use super::super::header_map;
use super::*;

const NOON_HTTP_DATE: &str = "Mon, 02 Jan 2023 12:00:00 GMT";
const ELEVEN_AM_HTTP_DATE: &str = "Mon, 02 Jan 2023 11:00:00 GMT";
const NOON_TIMESTAMP: Timestamp = Timestamp(1_672_660_800_000);
const ZERO_DELAY_RESPONSE_TIMES: RequestResponseTimes =
    RequestResponseTimes { requested_at: NOON_TIMESTAMP, responded_at: NOON_TIMESTAMP };

fn check_response_storable(status: u16, pairs: &[(&'static str, &'static str)]) -> Result<(), NotCachedReason> {
    check_storable(&HeaderMap::new(), StatusCode::from_u16(status).unwrap(), &header_map(pairs))
}

#[test]
fn response_is_cached_only_if_status_and_headers_permit_rfc9111_3() {
    const FRESH_FOR_A_MINUTE: (&str, &str) = ("cache-control", "max-age=60");
    for (status, pairs, stored) in [
        (200, &[FRESH_FOR_A_MINUTE][..], Ok(())),
        (200, &[("etag", "\"a\"")], Ok(())),
        (200, &[("last-modified", ELEVEN_AM_HTTP_DATE)], Ok(())),
        (200, &[], Err(NotCachedReason::Useless)),
        (200, &[("cache-control", "max-age=0")], Err(NotCachedReason::Useless)),
        (200, &[("cache-control", "max-age=0"), ("etag", "\"a\"")], Ok(())),
        (200, &[("expires", "0")], Err(NotCachedReason::Useless)),
        (200, &[("cache-control", "no-cache"), ("etag", "\"a\"")], Ok(())),
        // These cases cover `no-store` and `private` (RFC 9111 5.2.2.5, 5.2.2.7).
        (200, &[("cache-control", "no-store, max-age=60")], Err(NotCachedReason::NoStore)),
        (200, &[("cache-control", "PRIVATE, max-age=60")], Err(NotCachedReason::Private)),
        (200, &[("cache-control", "private=\"x-user\", max-age=60")], Ok(())),
        // These cases cover `must-understand` (RFC 9111 5.2.2.3).
        (200, &[("cache-control", "must-understand, no-store, max-age=60")], Ok(())),
        (299, &[("cache-control", "must-understand, no-store, max-age=60")], Err(NotCachedReason::Status)),
        // Only some statuses are cacheable by default (RFC 9110 15.1).
        (301, &[("etag", "\"a\"")], Ok(())),
        (404, &[FRESH_FOR_A_MINUTE], Ok(())),
        (404, &[("last-modified", ELEVEN_AM_HTTP_DATE)], Ok(())),
        (302, &[("etag", "\"a\"")], Err(NotCachedReason::NotPermitted)),
        (302, &[FRESH_FOR_A_MINUTE], Ok(())),
        (302, &[("cache-control", "public"), ("etag", "\"a\"")], Ok(())),
        (500, &[("etag", "\"a\"")], Err(NotCachedReason::NotPermitted)),
        (503, &[FRESH_FOR_A_MINUTE], Ok(())),
        (299, &[FRESH_FOR_A_MINUTE], Ok(())),
        (100, &[FRESH_FOR_A_MINUTE], Err(NotCachedReason::Status)),
        (206, &[FRESH_FOR_A_MINUTE], Err(NotCachedReason::Status)),
        (304, &[FRESH_FOR_A_MINUTE], Err(NotCachedReason::Status)),
        (999, &[FRESH_FOR_A_MINUTE], Err(NotCachedReason::Status)),
        // These cases cover `Vary` (RFC 9111 4.1).
        (200, &[FRESH_FOR_A_MINUTE, ("vary", "*")], Err(NotCachedReason::Varies)),
        (200, &[FRESH_FOR_A_MINUTE, ("vary", "accept, *")], Err(NotCachedReason::Varies)),
        (200, &[FRESH_FOR_A_MINUTE, ("vary", "accept")], Ok(())),
        // These cases cover `Set-Cookie` (RFC 9111 7.3).
        (200, &[FRESH_FOR_A_MINUTE, ("set-cookie", "a=b")], Err(NotCachedReason::Cookie)),
        (200, &[("cache-control", "public, max-age=60"), ("set-cookie", "a=b")], Ok(())),
    ] {
        assert_eq!(check_response_storable(status, pairs), stored, "{status} {pairs:?}");
    }
}

#[test]
fn request_no_store_or_credentials_restrict_caching_rfc9111_3() {
    let fresh = "max-age=60";
    for (request, control, stored) in [
        (&[("cache-control", "no-store")], fresh, Err(NotCachedReason::RequestNoStore)),
        (&[("cache-control", "no-cache")], fresh, Ok(())),
        // Requests with credentials need a response that explicitly allows sharing (RFC 9111 3.5).
        (&[("authorization", "Basic eA==")], fresh, Err(NotCachedReason::Authorized)),
        (&[("authorization", "Basic eA==")], "max-age=60, public", Ok(())),
        (&[("authorization", "Basic eA==")], "s-maxage=60", Ok(())),
        (&[("authorization", "Basic eA==")], "max-age=60, must-revalidate", Ok(())),
        (&[("authorization", "Basic eA==")], "max-age=60, proxy-revalidate", Err(NotCachedReason::Authorized)),
        (&[("cookie", "a=b")], fresh, Err(NotCachedReason::Cookie)),
        (&[("cookie", "a=b")], "max-age=60, public", Ok(())),
    ] {
        let response_headers = header_map(&[("cache-control", control)]);
        assert_eq!(
            check_storable(&header_map(request), StatusCode::OK, &response_headers),
            stored,
            "{request:?} {control}"
        );
    }
}

#[test]
fn request_with_credentials_gets_only_shareable_responses_rfc9111_3_5() {
    for (request, stored, shared) in [
        (&[][..], &[][..], true),
        (&[("authorization", "Basic eA==")], &[("cache-control", "max-age=60")], false),
        (&[("authorization", "Basic eA==")], &[("cache-control", "max-age=60, must-revalidate")], true),
        (&[("authorization", "Basic eA==")], &[("cache-control", "public")], true),
        (&[("cookie", "a=b")], &[("cache-control", "max-age=60")], true),
        (&[("cookie", "a=b")], &[("last-modified", ELEVEN_AM_HTTP_DATE)], false),
        (&[("cookie", "a=b")], &[("last-modified", ELEVEN_AM_HTTP_DATE), ("cache-control", "public")], true),
        (&[("cookie", "a=b"), ("authorization", "Basic eA==")], &[("cache-control", "max-age=60")], false),
    ] {
        assert_eq!(
            is_response_shareable_with_request(&header_map(request), &header_map(stored)),
            shared,
            "{request:?} {stored:?}"
        );
    }
}

#[test]
fn client_specific_headers_are_not_cached_rfc9111_3_1() {
    let kept = headers_for_caching(
        &header_map(&[
            ("cache-control", "max-age=60, private=\"x-user\", no-cache=\"x-once\""),
            ("x-user", "1"),
            ("x-once", "1"),
            ("x-all", "1"),
            ("x-all", "2"),
            ("content-length", "10"),
            ("content-type", "x/y"),
            ("set-cookie", "a=b"),
            ("etag", "\"a\""),
            ("date", NOON_HTTP_DATE),
            ("age", "5"),
        ]),
        ZERO_DELAY_RESPONSE_TIMES,
    );
    let expected = header_map(&[
        ("cache-control", "max-age=60, private=\"x-user\", no-cache=\"x-once\""),
        ("x-all", "1"),
        ("x-all", "2"),
        ("content-type", "x/y"),
        ("etag", "\"a\""),
        ("date", NOON_HTTP_DATE),
        ("age", "5"),
    ]);
    assert_eq!(kept, expected);
}

#[test]
fn missing_date_is_set_to_arrival_time_rfc9110_6_6_1() {
    let expected = header_map(&[("date", NOON_HTTP_DATE), ("age", "0")]);
    assert_eq!(headers_for_caching(&header_map(&[]), ZERO_DELAY_RESPONSE_TIMES), expected);
    assert_eq!(headers_for_caching(&header_map(&[("date", "today")]), ZERO_DELAY_RESPONSE_TIMES), expected);
}

#[test]
fn not_modified_updates_all_but_content_headers_rfc9111_3_2() {
    let stored = header_map(&[
        ("etag", "\"a\""),
        ("content-encoding", "gzip"),
        ("expires", ELEVEN_AM_HTTP_DATE),
        ("date", ELEVEN_AM_HTTP_DATE),
        ("age", "9"),
        ("x", "1"),
        ("x", "2"),
    ]);
    let response = header_map(&[
        ("content-encoding", "br"),
        ("content-length", "0"),
        ("cache-control", "max-age=60"),
        ("set-cookie", "a=b"),
        ("date", NOON_HTTP_DATE),
        ("x", "3"),
    ]);
    let expected = header_map(&[
        ("etag", "\"a\""),
        ("content-encoding", "gzip"),
        ("cache-control", "max-age=60"),
        ("date", NOON_HTTP_DATE),
        ("age", "0"),
        ("x", "3"),
    ]);
    assert_eq!(headers_after_revalidation(&stored, &response, ZERO_DELAY_RESPONSE_TIMES), expected);
}

proptest::proptest! {
    #[test]
    fn set_cookie_is_never_cached(line in "[a-z=\", -]{0,40}", value in "[a-z0-9]{1,8}") {
        let mut headers = header_map(&[("set-cookie", "a=b")]);
        headers.extend(HeaderValue::from_str(&line).ok().map(|v| (CACHE_CONTROL, v)));
        headers.extend(HeaderValue::from_str(&value).ok().map(|v| (AGE, v)));
        let kept = headers_for_caching(&headers, ZERO_DELAY_RESPONSE_TIMES);
        proptest::prop_assert!(!kept.contains_key("set-cookie"));
        proptest::prop_assert!(kept.contains_key(DATE) && kept.contains_key(AGE));
    }

    #[test]
    fn no_store_or_private_response_is_never_cached(
        line in "(max-age=9|public|s-maxage=9|must-revalidate|x=\"y\")(, ?etag){0,2}, ?(no-store|private)(, ?public)?",
    ) {
        let mut headers = header_map(&[("etag", "\"a\"")]);
        headers.extend(HeaderValue::from_str(&line).ok().map(|v| (CACHE_CONTROL, v)));
        proptest::prop_assert!(headers.contains_key(CACHE_CONTROL));
        proptest::prop_assert!(check_storable(&HeaderMap::new(), StatusCode::OK, &headers).is_err());
    }
}

fn resolve_url_reference(base: &Url, reference: &str) -> Option<Url> {
    if reference.starts_with('/') { base.with_path_and_query(reference).ok() } else { Url::parse(reference).ok() }
}

#[test]
fn successful_unsafe_request_invalidates_same_origin_urls_rfc9111_4_4() {
    const REQUEST_URL: &str = "http://example.org/a";
    for (method, status, pairs, expected) in [
        ("POST", 200, &[][..], &[REQUEST_URL][..]),
        ("PUT", 204, &[], &[REQUEST_URL]),
        ("DELETE", 303, &[], &[REQUEST_URL]),
        ("PATCH", 200, &[], &[REQUEST_URL]),
        ("FROBNICATE", 200, &[], &[REQUEST_URL]),
        ("GET", 200, &[], &[]),
        ("HEAD", 200, &[], &[]),
        ("OPTIONS", 200, &[], &[]),
        ("POST", 404, &[], &[]),
        ("POST", 500, &[], &[]),
        ("POST", 201, &[("location", "/b")], &[REQUEST_URL, "http://example.org/b"]),
        ("POST", 201, &[("location", "http://example.org:80/b")], &[REQUEST_URL, "http://example.org/b"]),
        (
            "POST",
            200,
            &[("content-location", "/c"), ("location", "/b")],
            &[REQUEST_URL, "http://example.org/b", "http://example.org/c"],
        ),
        ("POST", 201, &[("location", "http://evil.example.org/b")], &[REQUEST_URL]),
        ("POST", 201, &[("location", "https://example.org/b")], &[REQUEST_URL]),
        ("POST", 201, &[("location", "http://example.org:81/b")], &[REQUEST_URL]),
        ("POST", 201, &[("location", "/a")], &[REQUEST_URL]),
        ("POST", 201, &[("location", "::")], &[REQUEST_URL]),
    ] {
        let method = method.parse().unwrap();
        let status = StatusCode::from_u16(status).unwrap();
        let got = invalidated_urls(
            &method,
            &Url::parse(REQUEST_URL).unwrap(),
            status,
            &header_map(pairs),
            resolve_url_reference,
        );
        assert_eq!(got.iter().map(Url::as_str).collect::<Vec<_>>(), expected, "{method} {status} {pairs:?}");
    }
}
