//! Workarounds for particular servers and distributions. Each workaround's comment says which servers or distributions
//! need it.

use std::time::{Duration, SystemTime};

use http::header::{CONTENT_RANGE, HeaderValue, TRANSFER_ENCODING};
use http::{HeaderMap, Method};

use crate::Url;

/// Maximum number of parent directories that `urls_in_parent_dirs` tries.
const PARENT_LEVELS_TRIED_MAX: usize = 4;

/// Returns the candidate URLs for `path` in the parent directories of a mirror, nearest first. Some RPM repositories
/// list packages as `../../pool/a.rpm`. The client normalises `/NAME/../../pool/a.rpm` to `/pool/a.rpm`, so the node
/// cannot tell how many levels up the file is.
pub fn urls_in_parent_dirs(mirror: &Url, path: &str) -> impl Iterator<Item = Url> {
    let dir = mirror.path().trim_end_matches('/');
    let dirs = dir.rmatch_indices('/').map(|(at, _)| &dir[..at]).take(PARENT_LEVELS_TRIED_MAX);
    dirs.filter_map(move |parent_dir| mirror.with_path_and_query(&format!("{parent_dir}{path}")).ok())
}

/// Returns whether the cache key `key` contains `/../`, and so refers to a file above a repository's base URL (see
/// [`urls_in_parent_dirs`]). The file that such a request refers to depends on the repository metadata that the client
/// has.
pub fn is_above_repository_base(key: &Url) -> bool {
    key.path().contains("/../")
}

/// Returns whether `modified` is a placeholder date. In some file system images, all files are dated 1970 or 1980.
/// Different content then has the same date, and also the same entity tag if the server derives it from date and size.
pub fn is_placeholder_date(modified: SystemTime) -> bool {
    const YEAR_1990: Duration = Duration::from_secs(631_152_000);
    modified < SystemTime::UNIX_EPOCH + YEAR_1990
}

/// Returns the `Content-Range` value without its unit, parsed as leniently as curl does. Some small servers send
/// `bytes=0-4/9`, `bytes: 0-4/9` or no unit.
pub(crate) fn content_range_without_unit(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get(CONTENT_RANGE)?.to_str().ok()?.trim();
    let has_unit = text.get(..5).is_some_and(|unit| unit.eq_ignore_ascii_case("bytes"));
    Some(if has_unit { text[5..].trim_start_matches([' ', ':', '=']) } else { text })
}

/// Returns a response's transfer codings, except `identity`, which servers following RFC 2616 (section 3.6) send for an
/// unencoded body.
pub fn transfer_codings(headers: &HeaderMap) -> Vec<&[u8]> {
    let lines = headers.get_all(TRANSFER_ENCODING).iter();
    let codings = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    codings.filter(|coding| !coding.eq_ignore_ascii_case(b"identity")).collect()
}

/// Returns the method and `Range` for a probe request that transfers almost no data. Attempts alternate between HEAD
/// and a one-byte GET, because scripts and small servers may reject HEAD, and other servers do not support ranges.
pub fn probe_method_and_range(attempt: u32) -> (Method, Option<HeaderValue>) {
    match attempt % 2 {
        0 => (Method::HEAD, None),
        _ => (Method::GET, Some(HeaderValue::from_static("bytes=0-0"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_directories_are_tried_nearest_first() {
        let candidates = |mirror: &str| {
            let mirror = Url::parse(mirror).unwrap();
            urls_in_parent_dirs(&mirror, "/pool/a.rpm").map(|url| url.path().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(
            candidates("http://example.org/yum/repos/x/"),
            ["/yum/repos/pool/a.rpm", "/yum/pool/a.rpm", "/pool/a.rpm"]
        );
        assert_eq!(candidates("http://example.org/x"), ["/pool/a.rpm"]);
        assert!(candidates("http://example.org/").is_empty());
    }
}
