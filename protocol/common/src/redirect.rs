//! Resolves a redirect's `Location` against the request URL (RFC 3986 section 5.2). Nothing is percent-decoded, and dot
//! segments are removed only from relative references.

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::url::Url;

/// Maximum number of redirects followed in one fetch.
pub const REDIRECTS_MAX: usize = 10;

const ESCAPED_IN_LOCATION: &AsciiSet = &CONTROLS.add(b' ');

/// Returns whether `status` is one of the redirects that imirror follows: 301, 302, 303, 307 or 308.
pub fn is_followed_redirect(status: http::StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

/// Returns whether both URLs have the same origin, so that credentials for one can be sent to the other.
pub fn is_same_origin(a: &Url, b: &Url) -> bool {
    a.is_https() == b.is_https() && a.authority() == b.authority()
}

/// Returns the redirect target if it is safe to follow. Returns `None` for a downgrade from HTTPS to HTTP and for any
/// other URL scheme, so that the client decides whether to follow such a redirect.
pub fn safe_redirect_target(requested: &Url, location: &[u8]) -> Option<Url> {
    parse_location(requested, location).filter(|target| target.is_https() || !requested.is_https())
}

/// Resolves a `Location` header. Like curl, it ignores an empty value and percent-encodes spaces, control characters
/// and non-ASCII bytes.
pub fn parse_location(requested: &Url, location: &[u8]) -> Option<Url> {
    if location.trim_ascii().is_empty() {
        return None;
    }
    let reference = percent_encode(location.trim_ascii(), ESCAPED_IN_LOCATION).to_string();
    resolve_reference(requested, &reference)
}

/// Resolves a URL reference against `base`.
pub fn resolve_reference(base: &Url, reference: &str) -> Option<Url> {
    let reference = reference.split('#').next().unwrap_or_default();
    if has_scheme(reference) {
        return Url::parse(reference).ok();
    }
    if let Some(rest) = reference.strip_prefix("//") {
        return Url::parse(&format!("{}://{rest}", base.scheme())).ok();
    }
    if reference.is_empty() {
        return Some(base.clone());
    }
    let (path, query) = match reference.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (reference, None),
    };
    let path = match path {
        "" => base.path().to_owned(),
        absolute if absolute.starts_with('/') => without_dot_segments(absolute),
        relative => {
            let dir = base.path().rsplit_once('/').map_or("", |(dir, _)| dir);
            without_dot_segments(&format!("{dir}/{relative}"))
        }
    };
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    base.with_path_and_query(&(path + &query)).ok()
}

/// Returns whether the reference starts with a scheme (RFC 3986 section 3.1).
fn has_scheme(reference: &str) -> bool {
    reference.split_once(':').is_some_and(|(scheme, _)| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'-' | b'.'))
    })
}

/// Removes dot segments from an absolute path (RFC 3986 section 5.2.4).
fn without_dot_segments(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let mut segments = path.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        let is_last = segments.peek().is_none();
        match segment {
            "." | ".." => {
                if segment == ".." {
                    kept.pop();
                }
                if is_last {
                    kept.push("");
                }
            }
            _ => kept.push(segment),
        }
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_resolve_as_in_rfc_3986() {
        let base = Url::parse("http://a/b/c/d;p?q").unwrap();
        assert_eq!(resolve_reference(&base, "").unwrap(), base);
        for (reference, expected) in [
            ("http://G/x", "http://g/x"),
            ("g", "http://a/b/c/g"),
            ("./g", "http://a/b/c/g"),
            ("g/", "http://a/b/c/g/"),
            ("/g", "http://a/g"),
            ("//g", "http://g/"),
            ("?y", "http://a/b/c/d;p?y"),
            ("g?y", "http://a/b/c/g?y"),
            ("#s", "http://a/b/c/d;p?q"),
            ("g#s", "http://a/b/c/g"),
            (";x", "http://a/b/c/;x"),
            (".", "http://a/b/c/"),
            ("./", "http://a/b/c/"),
            ("..", "http://a/b/"),
            ("../g", "http://a/b/g"),
            ("../..", "http://a/"),
            ("../../../g", "http://a/g"),
            ("/./g", "http://a/g"),
            ("/../g", "http://a/g"),
            ("g.", "http://a/b/c/g."),
            ("..g", "http://a/b/c/..g"),
            ("./g/.", "http://a/b/c/g/"),
            ("g;x=1/../y", "http://a/b/c/y"),
            ("g?y/../x", "http://a/b/c/g?y/../x"),
            ("a//b", "http://a/b/c/a//b"),
            ("./a:b", "http://a/b/c/a:b"),
            ("1:b", "http://a/b/c/1:b"),
            ("%2e%2e/x%0d%0ay", "http://a/b/c/%2e%2e/x%0d%0ay"),
        ] {
            assert_eq!(safe_redirect_target(&base, reference.as_bytes()).unwrap().as_str(), expected, "{reference:?}");
        }
    }

    #[test]
    fn unsafe_or_invalid_locations_are_not_followed() {
        let https = Url::parse("https://a/b").unwrap();
        for bad in ["http://a/b", "ftp://a/", "file:///etc/passwd", "mailto:x", "http://u:p@a/", "http://", " "] {
            assert_eq!(safe_redirect_target(&https, bad.as_bytes()), None, "{bad:?}");
        }
        for (odd, expected) in [(&b" a b "[..], "https://a/a%20b"), (b"/\xe9?x y", "https://a/%E9?x%20y")] {
            assert_eq!(safe_redirect_target(&https, odd).unwrap().as_str(), expected);
        }
        assert_eq!(safe_redirect_target(&https, b"//c/d").unwrap().as_str(), "https://c/d");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_location_yields_valid_url_or_none(location in "[./a:?#%]{0,20}") {
            let base = Url::parse("http://a/b/c").unwrap();
            if let Some(url) = safe_redirect_target(&base, location.as_bytes()) {
                proptest::prop_assert!(Url::parse(url.as_str()).is_ok());
            }
        }
    }
}
