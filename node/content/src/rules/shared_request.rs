//! Builds the upstream request for a response that several clients will share.

use http::header::{
    AUTHORIZATION, CONTENT_LENGTH, COOKIE, DNT, EXPECT, HOST, HeaderName, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH,
    IF_RANGE, IF_UNMODIFIED_SINCE, RANGE, REFERER, UPGRADE_INSECURE_REQUESTS,
};
use http::{HeaderMap, HeaderValue};

/// The conditional request headers, which refer to the copy of the file that the client already has.
const CONDITIONAL_HEADERS: [HeaderName; 5] =
    [IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, IF_RANGE];

/// Returns the request headers to send upstream when other clients will share the response. Headers specific to one
/// client's copy or connection are dropped, and the remaining headers are safe to send because the response's `Vary`
/// lists those that affect it. Hop-by-hop headers must already have been removed.
///
/// Returns `None` if the request cannot be shared, because it has a header that is known to change responses without
/// appearing in `Vary`, or a non-standard credential header.
pub fn shareable_request_headers(headers: &HeaderMap) -> Option<HeaderMap> {
    let mut shared = HeaderMap::new();
    for (name, value) in headers.iter().filter(|(name, _)| !is_dropped_from_shared_request(name)) {
        let is_custom_credential = carries_credentials(name) && !is_standard_credential_header(name);
        if is_cache_poisoning_header(name) || is_custom_credential {
            return None;
        }
        shared.append(name, value.clone());
    }
    Some(shared)
}

/// Returns whether the header carries credentials. This includes the custom headers of package registries, such as
/// `Private-Token`, `Job-Token` and `X-JFrog-Art-Api`.
pub fn carries_credentials(name: &HeaderName) -> bool {
    let suffixes = ["-token", "-secret", "-api-key", "-apikey", "-art-api"];
    is_standard_credential_header(name) || suffixes.iter().any(|suffix| name.as_str().ends_with(suffix))
}

/// Returns whether this is a standard credential header. Such headers are forwarded upstream, and `check_storable`
/// decides whether the response can be shared.
fn is_standard_credential_header(name: &HeaderName) -> bool {
    name == AUTHORIZATION || name == COOKIE
}

/// Returns whether servers are known to change links, redirects, the method or the content based on this header without
/// listing it in `Vary`. A client could use such a header to poison the cache.
fn is_cache_poisoning_header(name: &HeaderName) -> bool {
    const CACHE_POISONING_HEADERS: [&str; 16] = [
        "forwarded",
        "front-end-https",
        // Responses with CORS headers often omit `Vary: Origin`.
        "origin",
        "x-forwarded",
        "x-forwarded-host",
        "x-forwarded-port",
        "x-forwarded-prefix",
        "x-forwarded-proto",
        "x-forwarded-scheme",
        "x-forwarded-server",
        "x-forwarded-ssl",
        "x-host",
        "x-original-host",
        "x-original-url",
        "x-rewrite-url",
        "x-url-scheme",
    ];
    CACHE_POISONING_HEADERS.contains(&name.as_str()) || name.as_str().ends_with("-override")
}

/// Returns whether the header is removed from an upstream request whose response several clients will share. Removing
/// such headers is safe: many clients omit them, so servers cannot depend on them.
fn is_dropped_from_shared_request(name: &HeaderName) -> bool {
    let is_listed = [HOST, EXPECT, RANGE, REFERER, DNT, UPGRADE_INSECURE_REQUESTS, CONTENT_LENGTH].contains(name);
    is_listed
        || CONDITIONAL_HEADERS.contains(name)
        || name.as_str().starts_with("sec-")
        || matches!(name.as_str(), "priority" | "x-forwarded-for" | "keep-alive")
}

/// Returns whether the request is conditional or for a range other than `bytes=0-`. On a cache miss, such a request
/// does not justify downloading the whole file.
pub fn is_conditional_or_partial(headers: &HeaderMap) -> bool {
    let is_partial = headers.get(RANGE).is_some_and(|range| range != HeaderValue::from_static("bytes=0-"));
    is_partial || CONDITIONAL_HEADERS.iter().any(|name| headers.contains_key(name))
}

#[cfg(test)]
mod tests {
    use super::super::header_map;
    use super::*;

    #[test]
    fn request_with_cache_poisoning_header_is_not_shared() {
        let browser = header_map(&[
            ("host", "example.org"),
            ("accept-encoding", "gzip"),
            ("accept-language", "de"),
            ("npm-command", "install"),
            ("referer", "http://example.org/"),
            ("sec-fetch-mode", "navigate"),
            ("if-none-match", "\"a\""),
            ("range", "bytes=0-"),
            ("x-forwarded-for", "192.0.2.1"),
        ]);
        let sent = header_map(&[("accept-encoding", "gzip"), ("accept-language", "de"), ("npm-command", "install")]);
        assert_eq!(shareable_request_headers(&browser), Some(sent));
        for name in ["x-forwarded-host", "x-rewrite-url", "forwarded", "origin", "x-http-method-override", "x-api-key"]
        {
            assert_eq!(shareable_request_headers(&header_map(&[("host", "example.org"), (name, "x")])), None, "{name}");
        }
    }

    #[test]
    fn credential_headers_are_recognised_by_name() {
        let is_credential = |name: &'static str| carries_credentials(&HeaderName::from_static(name));
        for name in ["authorization", "cookie", "private-token", "job-token", "x-jfrog-art-api", "x-api-key"] {
            assert!(is_credential(name), "{name}");
        }
        for name in ["user-agent", "accept", "if-range", "cache-control", "x-forwarded-for", "token-kind"] {
            assert!(!is_credential(name), "{name}");
        }
    }

    #[test]
    fn partial_and_conditional_requests_are_detected() {
        for (pairs, expected) in [
            (&[][..], false),
            (&[("range", "bytes=0-")], false),
            (&[("range", "bytes=0-0")], true),
            (&[("range", "bytes=5-")], true),
            (&[("range", "bytes=0-"), ("if-range", "\"a\"")], true),
            (&[("if-none-match", "\"a\"")], true),
        ] {
            assert_eq!(is_conditional_or_partial(&header_map(pairs)), expected, "{pairs:?}");
        }
    }
}
