//! Pure functions that convert between URLs and the paths in package indexes.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::Url;
use crate::family::package::PARENT_DIR;

/// Returns every prefix of `url` that ends with a slash, from the longest down to the host's root directory.
pub(super) fn directory_prefixes(url: &Url) -> impl Iterator<Item = &str> {
    directory_prefixes_of_text(url.as_str())
}

fn directory_prefixes_of_text(text: &str) -> impl Iterator<Item = &str> {
    let host_end = text.find("://").map_or(0, |at| at + 3);
    let mut end = text.len();
    std::iter::from_fn(move || {
        let at = text[..end].rfind('/').filter(|at| *at >= host_end)?;
        end = at;
        Some(&text[..=at])
    })
}

/// Percent-decodes a path to match the form used in package indexes. Returns `None` if the result is not UTF-8.
pub(super) fn percent_decode(path: &str) -> Option<String> {
    percent_decode_str(path).decode_utf8().ok().map(Cow::into_owned)
}

/// Returns the suffix of `url`, still percent-encoded, that decodes to `path`.
pub(super) fn percent_encoded_suffix<'u>(url: &'u Url, path: &str) -> Option<&'u str> {
    let suffixes = directory_prefixes(url).map(|prefix| &url.as_str()[prefix.len()..]);
    suffixes.into_iter().find(|suffix| percent_decode(suffix).as_deref() == Some(path))
}

/// Joins a repository's base URL with a path from a package index, resolving any leading `../`.
pub(super) fn join_base_url_and_path(mut base: &str, mut path: &str) -> String {
    while let Some(rest) = path.strip_prefix(PARENT_DIR) {
        // Package managers also ignore a `../` that would go above the host's root directory.
        base = directory_prefixes_of_text(base).nth(1).unwrap_or(base);
        path = rest;
    }
    format!("{base}{path}")
}

/// The ASCII characters that RFC 3986 section 3.3 does not permit in a path.
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// Returns the percent-encoded URL that clients request for a path from a package index.
pub fn package_request_url(base: &str, path: &str) -> Option<Url> {
    let path = utf8_percent_encode(path, ESCAPED_IN_PATH).to_string();
    Url::parse(&join_base_url_and_path(base, &path)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_path_is_escaped_and_resolved_against_base() {
        let base = "http://example.org/core/x86_64/";
        for (path, url) in [
            ("a 1+b.rpm", "http://example.org/core/x86_64/a%201+b.rpm"),
            ("ä%20[~]^.rpm", "http://example.org/core/x86_64/%C3%A4%2520%5B~%5D%5E.rpm"),
            ("../../pool/a.rpm", "http://example.org/pool/a.rpm"),
            ("../../../../a.rpm", "http://example.org/a.rpm"),
        ] {
            assert_eq!(package_request_url(base, path).unwrap().as_str(), url);
        }
    }
}
