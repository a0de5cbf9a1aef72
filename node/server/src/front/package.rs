//! Selects the requests that the node serves itself instead of relaying them to the central proxy: requests for public
//! packages and repository metadata.

use http::HeaderName;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_content::rules::carries_credentials;

use super::head::{BodyFraming, RawMessageHeaders};

/// Returns whether the node serves this request itself instead of relaying it to the central proxy. The node serves
/// only requests for public packages and repository metadata. A request from another node is always relayed, because
/// that node has already searched the site's caches and now needs the central proxy to reach upstream.
pub(super) fn is_public_repository_request(request: &RawMessageHeaders<'_>) -> bool {
    let (method, ..) = request.request_line();
    let has_body = !matches!(request.framing(), BodyFraming::Unspecified | BodyFraming::Length(0));
    let is_repository_content =
        || requested_url(request).is_some_and(|url| classify_url(&url).class.is_repository_content());
    matches!(method, b"GET" | b"HEAD")
        && !has_body
        && is_repository_content()
        && request.headers().all(header_allows_serving_from_cache)
}

/// Returns the URL in the request line, if the node and the central proxy agree on its host. They do not for
/// `http://HTTPS///HOST/PATH`, which the node would download from a host that the proxy has never checked.
pub(super) fn requested_url(request: &RawMessageHeaders<'_>) -> Option<Url> {
    let (_, target, _) = request.request_line();
    let url = Url::parse(std::str::from_utf8(target).ok()?).ok()?;
    (!url.host().eq_ignore_ascii_case("https")).then_some(url)
}

fn header_allows_serving_from_cache((name, value): (&[u8], &[u8])) -> bool {
    let is_from_node = || name.eq_ignore_ascii_case(b"via") && value.windows(9).any(|word| word == b"(imirror)");
    let is_upgrade = || name.eq_ignore_ascii_case(b"upgrade");
    HeaderName::from_bytes(name).is_ok_and(|name| !carries_credentials(&name)) && !is_from_node() && !is_upgrade()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_package_requests_are_served_instead_of_relayed() {
        for (request, expected) in [
            (
                "GET http://example.org/pool/a_1_amd64.deb HTTP/1.1\r\nProxy-Authorization: Basic eDp5\r\nRange: bytes=5-",
                true,
            ),
            ("HEAD http://example.org/dists/x/InRelease HTTP/1.1\r\nContent-Length: 0", true),
            ("GET http://example.org/a.rpm HTTP/1.1\r\nAuthorization: Basic eDp5", false),
            ("GET http://example.org/a.rpm HTTP/1.1\r\nPrivate-Token: x", false),
            ("GET http://example.org/a.rpm HTTP/1.1\r\nVia: 1.1 lab1 (imirror)", false),
            ("GET http://example.org/a.rpm HTTP/1.1\r\nUpgrade: x", false),
            ("GET http://example.org/a.rpm HTTP/1.1\r\nContent-Length: 3", false),
            ("GET http://example.org/a.rpm HTTP/1.1\r\nBad name: x", false),
            ("POST http://example.org/a.rpm HTTP/1.1", false),
            ("GET /a.rpm HTTP/1.1\r\nHost: example.org", false),
            ("GET http://HTTPS///example.org/a.rpm HTTP/1.1", false),
            ("GET ftp://example.org/a.rpm HTTP/1.1", false),
            ("GET http://user:secret@example.org/a.rpm HTTP/1.1", false),
            ("GET http://example.org/news HTTP/1.1", false),
            ("CONNECT example.org:443 HTTP/1.1", false),
        ] {
            let text = format!("{request}\r\n\r\n");
            assert_eq!(
                is_public_repository_request(&RawMessageHeaders::parse(text.as_bytes()).unwrap().0),
                expected,
                "{request}"
            );
        }
    }
}
