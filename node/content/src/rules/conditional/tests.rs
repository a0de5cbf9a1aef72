use http::HeaderValue;
use http::header::ETAG;

use super::*;

const MONDAY: &str = "Mon, 02 Jan 2023 03:04:05 GMT";
const SUNDAY: &str = "Sun, 01 Jan 2023 03:04:05 GMT";
const TUESDAY: &str = "Tue, 03 Jan 2023 03:04:05 GMT";

fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in pairs {
        map.append(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    map
}

fn evaluate_get_preconditions(request: &[(&'static str, &'static str)], stored: &HeaderMap) -> PreconditionResult {
    evaluate_preconditions(&Method::GET, &header_map(request), StatusCode::OK, stored)
}

#[test]
fn preconditions_are_evaluated_in_the_order_of_rfc9110_13_2_2() {
    use PreconditionResult::*;
    let stored = header_map(&[("etag", "\"a\""), ("last-modified", MONDAY)]);
    for (request, condition) in [
        (&[][..], Full),
        // These cases cover `If-Match` (RFC 9110 13.1.1).
        (&[("if-match", "\"a\"")], Full),
        (&[("if-match", "*")], Full),
        (&[("if-match", "\"b\", \"a\"")], Full),
        (&[("if-match", "W/\"a\"")], PreconditionFailed),
        (&[("if-match", "\"b\"")], PreconditionFailed),
        (&[("if-match", "\"b\""), ("if-none-match", "\"a\"")], PreconditionFailed),
        (&[("if-match", "\"a\""), ("if-none-match", "\"a\"")], NotModified),
        // `If-Unmodified-Since` applies only without `If-Match` (RFC 9110 13.1.4).
        (&[("if-unmodified-since", MONDAY)], Full),
        (&[("if-unmodified-since", SUNDAY)], PreconditionFailed),
        (&[("if-unmodified-since", "yesterday")], Full),
        (&[("if-match", "\"a\""), ("if-unmodified-since", SUNDAY)], Full),
        // These cases cover `If-None-Match` (RFC 9110 13.1.2).
        (&[("if-none-match", "\"a\"")], NotModified),
        (&[("if-none-match", "W/\"a\"")], NotModified),
        (&[("if-none-match", "*")], NotModified),
        (&[("if-none-match", "\"b\"")], Full),
        (&[("if-none-match", "\"b\"  , W/\"a\"")], NotModified),
        (&[("if-none-match", "\"b\""), ("if-none-match", "\"a\"")], NotModified),
        (&[("if-none-match", "a")], Full),
        (&[("if-none-match", "")], Full),
        // `If-Modified-Since` applies only without `If-None-Match` (RFC 9110 13.1.3).
        (&[("if-modified-since", MONDAY)], NotModified),
        // A date later than `Last-Modified` gets a full response, because the date may be the client's download time,
        // which does not identify the version that the client has.
        (&[("if-modified-since", TUESDAY)], Full),
        (&[("if-modified-since", SUNDAY)], Full),
        (&[("if-modified-since", "0")], Full),
        (&[("if-modified-since", MONDAY), ("if-modified-since", SUNDAY)], Full),
        (&[("if-modified-since", MONDAY), ("if-none-match", "\"b\"")], Full),
        // The obsolete date formats are accepted too (RFC 9110 5.6.7).
        (&[("if-modified-since", "Monday, 02-Jan-23 03:04:05 GMT")], NotModified),
        (&[("if-modified-since", "Mon Jan  2 03:04:05 2023")], NotModified),
    ] {
        assert_eq!(evaluate_get_preconditions(request, &stored), condition, "{request:?}");
    }
}

#[test]
fn comma_inside_etag_is_not_a_separator() {
    let stored = header_map(&[("etag", "\"a,b\"")]);
    assert_eq!(
        evaluate_get_preconditions(&[("if-none-match", "\"x\", \"a,b\"")], &stored),
        PreconditionResult::NotModified
    );
    assert_eq!(evaluate_get_preconditions(&[("if-none-match", "\"a\", \"b\"")], &stored), PreconditionResult::Full);
}

#[test]
fn backslash_inside_etag_is_not_an_escape() {
    let stored = header_map(&[("etag", "\"a\\\"")]);
    assert_eq!(evaluate_get_preconditions(&[("if-none-match", "\"a\\\"")], &stored), PreconditionResult::NotModified);
    assert_eq!(
        evaluate_get_preconditions(&[("if-none-match", "\"x\\\", \"a\\\"")], &stored),
        PreconditionResult::NotModified
    );
    assert_eq!(evaluate_get_preconditions(&[("if-none-match", "\"a\"")], &stored), PreconditionResult::Full);
}

#[test]
fn response_without_validators_matches_only_wildcard() {
    let stored = header_map(&[]);
    assert_eq!(evaluate_get_preconditions(&[("if-none-match", "\"a\"")], &stored), PreconditionResult::Full);
    assert_eq!(evaluate_get_preconditions(&[("if-none-match", "*")], &stored), PreconditionResult::NotModified);
    assert_eq!(evaluate_get_preconditions(&[("if-modified-since", MONDAY)], &stored), PreconditionResult::Full);
    assert_eq!(evaluate_get_preconditions(&[("if-unmodified-since", SUNDAY)], &stored), PreconditionResult::Full);
    assert_eq!(evaluate_get_preconditions(&[("if-match", "\"a\"")], &stored), PreconditionResult::PreconditionFailed);
    assert_eq!(evaluate_get_preconditions(&[("if-match", "*")], &stored), PreconditionResult::Full);
}

#[test]
fn not_modified_requires_get_or_head_and_success_status() {
    let stored = header_map(&[("etag", "\"a\""), ("last-modified", MONDAY)]);
    let none_match = header_map(&[("if-none-match", "\"a\"")]);
    let since = header_map(&[("if-modified-since", MONDAY)]);
    for (method, request, status, condition) in [
        (Method::HEAD, &none_match, StatusCode::OK, PreconditionResult::NotModified),
        (Method::PUT, &none_match, StatusCode::OK, PreconditionResult::PreconditionFailed),
        (Method::PUT, &since, StatusCode::OK, PreconditionResult::Full),
        // Preconditions are ignored unless the cached status is 2xx (RFC 9110 13.2.1).
        (Method::GET, &none_match, StatusCode::NOT_FOUND, PreconditionResult::Full),
        (Method::GET, &since, StatusCode::MOVED_PERMANENTLY, PreconditionResult::Full),
    ] {
        assert_eq!(evaluate_preconditions(&method, request, status, &stored), condition, "{method} {status}");
    }
}

#[test]
fn if_range_requires_strong_etag_or_exact_date_rfc9110_13_1_5() {
    let stored = header_map(&[("etag", "\"a\""), ("last-modified", MONDAY)]);
    let weak = header_map(&[("etag", "W/\"a\""), ("last-modified", MONDAY)]);
    let dated = header_map(&[("last-modified", MONDAY)]);
    for (condition, headers, expected) in [
        ("\"a\"", &stored, true),
        ("\"b\"", &stored, false),
        ("W/\"a\"", &stored, false),
        ("W/\"a\"", &weak, false),
        ("\"a\"", &weak, false),
        ("\"a\"", &dated, false),
        // A date in `If-Range` must match exactly. Earlier and later dates both fail.
        (MONDAY, &stored, true),
        (MONDAY, &dated, true),
        (SUNDAY, &dated, false),
        (TUESDAY, &dated, false),
        ("yesterday", &dated, false),
        ("", &dated, false),
    ] {
        assert_eq!(
            if_range_allows_range(&header_map(&[("if-range", condition)]), headers),
            expected,
            "{condition} {headers:?}"
        );
    }
    assert!(if_range_allows_range(&header_map(&[]), &stored));
    assert!(!if_range_allows_range(&header_map(&[("if-range", "\"a\""), ("if-range", "\"a\"")]), &stored));
    assert!(!if_range_allows_range(&header_map(&[("if-range", MONDAY)]), &header_map(&[])));
}

proptest::proptest! {
    #[test]
    fn arbitrary_precondition_never_matches_unrelated_etag(text in "[ -~]{0,40}") {
        let stored = header_map(&[("etag", "\"a-tag-that-no-text-hits-by-chance-because-it-is-long\"")]);
        for name in [IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, IF_RANGE] {
            let mut request = HeaderMap::new();
            if let Ok(value) = HeaderValue::from_str(&text) {
                request.insert(name.clone(), value);
            }
            let condition = evaluate_preconditions(&Method::GET, &request, StatusCode::OK, &stored);
            proptest::prop_assert!(condition != PreconditionResult::NotModified || cache_control::split_entity_tags(&text).any(|m| m == "*"));
            if name == IF_RANGE && request.contains_key(IF_RANGE) {
                proptest::prop_assert!(!if_range_allows_range(&request, &stored));
            }
        }
    }

    #[test]
    fn any_strong_etag_matches_itself(tag in "[!#-~]{0,20}") {
        let tag = HeaderValue::from_str(&format!("\"{tag}\"")).unwrap();
        let stored = HeaderMap::from_iter([(ETAG, tag.clone())]);
        let request = HeaderMap::from_iter([(IF_NONE_MATCH, tag.clone())]);
        let range = HeaderMap::from_iter([(IF_RANGE, tag.clone())]);
        proptest::prop_assert_eq!(evaluate_preconditions(&Method::GET, &request, StatusCode::OK, &stored), PreconditionResult::NotModified);
        proptest::prop_assert!(if_range_allows_range(&range, &stored));
    }
}

#[test]
fn file_with_several_etags_satisfies_conditions_on_each_tag() {
    let stored = header_map(&[("etag", "\"a\""), ("etag", "\"b\"")]);
    for (tag, is_known) in [("\"a\"", true), ("\"b\"", true), ("\"c\"", false)] {
        let result = |name| evaluate_preconditions(&Method::GET, &header_map(&[(name, tag)]), StatusCode::OK, &stored);
        assert_eq!(result("if-match") == PreconditionResult::Full, is_known, "{tag}");
        assert_eq!(result("if-none-match") == PreconditionResult::NotModified, is_known, "{tag}");
        assert_eq!(if_range_allows_range(&header_map(&[("if-range", tag)]), &stored), is_known, "{tag}");
    }
}
