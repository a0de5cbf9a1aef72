//! Pure functions for resuming an interrupted download without ever combining two versions of a file.

use std::time::Duration;

use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, DATE, ETAG, IF_RANGE, LAST_MODIFIED, RANGE};
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_base::fault::{Cause, Fault};

use super::quirks;
use super::version::{FileVersion, date_header};

/// How many already downloaded bytes are fetched again when a download resumes from another mirror. They are compared
/// to check that the mirror has the same file.
pub(crate) const RESUME_OVERLAP_BYTES: u64 = 64 * 1024;

/// A request for the missing part of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct RangeRequest {
    /// The offset of the first requested byte. The request starts before the missing part if already downloaded bytes
    /// must be fetched again, to check that the file is unchanged.
    pub from: u64,
    pub headers: HeaderMap,
}

/// Builds the request for bytes `start..end` of `version`. If `end` is `None`, the rest of the file is requested.
///
/// On the same server, `If-Range` with a strong validator makes the server send the whole file if it has changed.
/// Another mirror can have different validators for the same content, so the preceding `RESUME_OVERLAP_BYTES` bytes are
/// fetched again and compared. Without a strong validator, the file is compared from the beginning. A digest needs
/// neither a comparison nor a condition, which would fail if a redirector chose a mirror with other validators.
pub fn build_resume_request(version: FileVersion<'_>, start: u64, end: Option<u64>, same_source: bool) -> RangeRequest {
    let validator = strong_validator(version.headers);
    let from = if can_resume_without_comparing(version, start, same_source) {
        start
    } else if validator.is_some() && version.total.is_some() {
        start.saturating_sub(RESUME_OVERLAP_BYTES)
    } else {
        0
    };
    let mut headers = HeaderMap::new();
    if from > 0 || end.is_some() {
        let range = match end {
            Some(end) => format!("bytes={from}-{}", end.saturating_sub(1)),
            None => format!("bytes={from}-"),
        };
        if let Ok(range) = HeaderValue::try_from(range) {
            headers.insert(RANGE, range);
        }
        let has_exact_digest = version.digest.is_some_and(|digest| digest.identifies_exact_bytes());
        if same_source
            && !has_exact_digest
            && let Some(validator) = validator
        {
            headers.insert(IF_RANGE, validator);
        }
    }
    RangeRequest { from, headers }
}

/// Returns whether a mirror can continue `version` at `offset` although the earlier bytes are no longer there to compare.
/// Without a digest, only the server that has issued a strong validator can.
pub fn can_resume_without_comparing(version: FileVersion<'_>, offset: u64, same_source: bool) -> bool {
    if offset == 0 || version.digest.is_some() {
        return true;
    }
    same_source && strong_validator(version.headers).is_some()
}

/// The position of a response body within the whole file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyPositionInFile {
    /// The offset of the body's first byte.
    pub at: u64,
    /// The size of the whole file, if the response gives it.
    pub total: Option<u64>,
}

/// Determines which part of the file the response to `request` contains. Fails if the response is unusable or is for
/// another version. If the digest is known, validators are not compared, because the finished download is verified.
pub fn locate_response_body_in_file(
    version: FileVersion<'_>,
    request: &RangeRequest,
    host: &str,
    status: StatusCode,
    headers: &HeaderMap,
    same_source: bool,
) -> Result<BodyPositionInFile, Fault> {
    let changed = || Fault::new(Cause::Changed { host: host.into() });
    let (at, total) = match status {
        StatusCode::OK => (0, content_length(headers)),
        StatusCode::PARTIAL_CONTENT => {
            let range = ContentRange::from_headers(headers).filter(|range| range.is_valid_range());
            let range = range.ok_or_else(|| Fault::malformed_response(host, "206 without a usable Content-Range"))?;
            if range.first != request.from {
                return Err(Fault::malformed_response(
                    host,
                    "the 206 response has a range other than the requested one",
                ));
            }
            if version.total.or(range.total).is_none() && version.digest.is_none() {
                return Err(Fault::malformed_response(
                    host,
                    "the 206 response does not state the total size of the file",
                ));
            }
            (range.first, range.total)
        }
        // The server's file is shorter than the requested offset, so it must be a different version.
        StatusCode::RANGE_NOT_SATISFIABLE => return Err(changed()),
        other => return Err(Fault::from_http_status(host, other, headers)),
    };
    let has_different_size = version.total.zip(total).is_some_and(|(ours, theirs)| ours != theirs);
    // A server that compresses on the fly states no size, and can send a range of the uncompressed file.
    let has_different_coding =
        version.total.is_none() && version.headers.get(CONTENT_ENCODING) != headers.get(CONTENT_ENCODING);
    let is_different_version = || {
        has_different_coding
            || version.definitely_differs_from(FileVersion { headers, total, digest: None }, same_source)
    };
    if has_different_size || (version.digest.is_none() && is_different_version()) {
        Err(changed())
    } else {
        Ok(BodyPositionInFile { at, total })
    }
}

/// Returns whether a response to a request with `Range` and `If-Range` continues an earlier partial download at offset
/// `from`.
pub fn continues_same_version(version: FileVersion<'_>, from: u64, status: StatusCode, headers: &HeaderMap) -> bool {
    let request = RangeRequest { from, headers: HeaderMap::new() };
    status == StatusCode::PARTIAL_CONTENT
        && locate_response_body_in_file(version, &request, "", status, headers, true).is_ok()
}

/// Returns a validator that is allowed in `If-Range`: a strong entity tag, or else `Last-Modified` if it is strong (RFC
/// 9110 13.1.5).
pub fn strong_validator(headers: &HeaderMap) -> Option<HeaderValue> {
    if let Some(tag) = headers.get(ETAG)
        && tag.as_bytes().starts_with(b"\"")
    {
        return Some(tag.clone());
    }
    if is_last_modified_strong(headers) { headers.get(LAST_MODIFIED).cloned() } else { None }
}

/// Returns whether `Last-Modified` is old enough to be a strong validator (RFC 9110 8.8.2.2). A file that was modified
/// just before it was sent could have changed again within the same second. The margin also allows for clock skew.
fn is_last_modified_strong(headers: &HeaderMap) -> bool {
    const STRONG_LAST_MODIFIED_AGE_MIN: Duration = Duration::from_secs(60);
    match (date_header(headers, LAST_MODIFIED), date_header(headers, DATE)) {
        (Some(modified), Some(sent)) => {
            sent.duration_since(modified).is_ok_and(|age| age >= STRONG_LAST_MODIFIED_AGE_MIN)
        }
        _ => false,
    }
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// A parsed `Content-Range` header (RFC 9110 14.4). Both `first` and `last` are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContentRange {
    pub first: u64,
    pub last: u64,
    /// The size of the whole file, or `None` if the header has `*`.
    pub total: Option<u64>,
}

impl ContentRange {
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let (range, total) = quirks::content_range_without_unit(headers)?.split_once('/')?;
        let (first, last) = range.split_once('-')?;
        let total = match total.trim() {
            "*" => None,
            total => Some(parse_decimal(total.as_bytes())?),
        };
        Some(Self {
            first: parse_decimal(first.trim().as_bytes())?,
            last: parse_decimal(last.trim().as_bytes())?,
            total,
        })
    }

    pub fn is_valid_range(self) -> bool {
        self.first <= self.last && self.total.is_none_or(|total| self.last < total)
    }

    /// Returns whether the range covers exactly `length` bytes.
    pub fn has_length(self, length: u64) -> bool {
        length.checked_sub(1) == self.last.checked_sub(self.first)
    }

    pub fn covers_whole_file(self) -> bool {
        self.first == 0 && self.total.is_some_and(|total| total.checked_sub(1) == Some(self.last))
    }

    pub fn to_header_value(self) -> HeaderValue {
        let total = self.total.map_or_else(|| "*".into(), |total| total.to_string());
        HeaderValue::try_from(format!("bytes {}-{}/{total}", self.first, self.last))
            .unwrap_or(HeaderValue::from_static(""))
    }
}

/// Parses an unsigned decimal number. Returns `None` if it contains anything but digits or does not fit in a `u64`.
pub fn parse_decimal(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use http::header::HeaderName;

    use super::*;
    use crate::Digest;

    fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(n, v)| (n.parse::<HeaderName>().unwrap(), HeaderValue::from_static(v))).collect()
    }

    const SAMPLE_LAST_MODIFIED: &str = "Mon, 02 Jan 2023 03:04:05 GMT";

    fn sample_file_version(headers: &HeaderMap, digest_known: bool) -> FileVersion<'_> {
        static SAMPLE_DIGEST: LazyLock<Digest> = LazyLock::new(|| Digest::from_hex_by_length(&"0".repeat(64)).unwrap());
        FileVersion { headers, total: Some(1_000_000), digest: digest_known.then(|| &*SAMPLE_DIGEST) }
    }

    #[test]
    fn uncompressed_range_does_not_continue_a_compressed_response() {
        let first = crate::rules::header_map(&[("etag", "\"a\""), ("content-encoding", "gzip")]);
        let range = crate::rules::header_map(&[("etag", "\"a\""), ("content-range", "bytes 5-9/10")]);
        let version = FileVersion { headers: &first, total: None, digest: None };
        assert!(!continues_same_version(version, 5, StatusCode::PARTIAL_CONTENT, &range));
    }

    #[test]
    fn resume_request_depends_on_the_known_validators() {
        let tagged = header_map(&[("etag", "\"a\""), ("last-modified", SAMPLE_LAST_MODIFIED)]);
        let weak = header_map(&[
            ("etag", "W/\"a\""),
            ("last-modified", SAMPLE_LAST_MODIFIED),
            ("date", "Tue, 03 Jan 2023 03:04:05 GMT"),
        ]);
        let bare = header_map(&[]);
        let resume_request = |headers: &HeaderMap, digest, start, end, same_source| {
            let request = build_resume_request(sample_file_version(headers, digest), start, end, same_source);
            let text = |name: &str| request.headers.get(name).map(|v| v.to_str().unwrap().to_owned());
            (request.from, text("range"), text("if-range"))
        };
        let some = |s: &str| Some(s.to_owned());
        assert_eq!(
            resume_request(&tagged, false, 500_000, None, true),
            (500_000, some("bytes=500000-"), some("\"a\""))
        );
        assert_eq!(resume_request(&tagged, false, 500, Some(600), true), (500, some("bytes=500-599"), some("\"a\"")));
        assert_eq!(
            resume_request(&weak, false, 500_000, None, true),
            (500_000, some("bytes=500000-"), some(SAMPLE_LAST_MODIFIED))
        );
        // When resuming from another mirror, the request has no `If-Range`. Instead, it starts earlier so that already
        // downloaded bytes can be compared, unless the file's digest is known.
        assert_eq!(resume_request(&tagged, false, 500_000, None, false), (434_464, some("bytes=434464-"), None));
        assert_eq!(resume_request(&tagged, true, 500_000, None, false), (500_000, some("bytes=500000-"), None));
        // Without a validator or a digest, the whole file is fetched again and compared.
        assert_eq!(resume_request(&bare, false, 500_000, None, true), (0, None, None));
        assert_eq!(resume_request(&bare, true, 500_000, None, true), (500_000, some("bytes=500000-"), None));
    }

    #[test]
    fn last_modified_is_strong_only_if_a_minute_old() {
        let strong = |tag: &'static str, modified: &'static str, sent: Option<&'static str>| {
            let mut headers = header_map(&[("etag", tag), ("last-modified", modified)]);
            headers.extend(sent.map(|sent| (DATE, HeaderValue::from_static(sent))));
            strong_validator(&headers).map(|value| value.to_str().unwrap().to_owned())
        };
        for (sent, is_strong) in [
            (Some("Mon, 02 Jan 2023 03:04:05 GMT"), false),
            (Some("Mon, 02 Jan 2023 03:04:06 GMT"), false),
            (Some("Mon, 02 Jan 2023 03:05:04 GMT"), false),
            (Some("Mon, 02 Jan 2023 03:05:05 GMT"), true),
            (Some("Sun, 01 Jan 2023 03:04:05 GMT"), false),
            (Some("soon"), false),
            (None, false),
        ] {
            assert_eq!(
                strong("W/\"a\"", SAMPLE_LAST_MODIFIED, sent),
                is_strong.then(|| SAMPLE_LAST_MODIFIED.to_owned()),
                "{sent:?}"
            );
            assert_eq!(strong("\"a\"", SAMPLE_LAST_MODIFIED, sent), Some("\"a\"".to_owned()), "{sent:?}");
        }
        assert_eq!(strong("W/\"a\"", "yesterday", Some("Mon, 02 Jan 2023 03:05:05 GMT")), None);
    }

    #[test]
    fn resume_response_is_checked_against_the_known_version() {
        let ours = header_map(&[("etag", "\"a\""), ("last-modified", SAMPLE_LAST_MODIFIED)]);
        let locate = |digest, same_source, status: u16, theirs: &[(&'static str, &'static str)]| {
            let request = RangeRequest { from: 500, headers: HeaderMap::new() };
            let status = StatusCode::from_u16(status).unwrap();
            let part = locate_response_body_in_file(
                sample_file_version(&ours, digest),
                &request,
                "example.org",
                status,
                &header_map(theirs),
                same_source,
            );
            part.map(|part| part.at).map_err(|f| f.cause_label())
        };
        let range = ("content-range", "bytes 500-999999/1000000");
        assert_eq!(locate(false, true, 206, &[range, ("etag", "\"a\"")]), Ok(500));
        assert_eq!(locate(false, true, 206, &[range]), Ok(500));
        assert_eq!(locate(false, true, 206, &[("content-range", "bytes 500-999/*")]), Ok(500));
        assert_eq!(locate(false, true, 206, &[range, ("etag", "\"b\"")]), Err("changed"));
        assert_eq!(locate(false, false, 206, &[range, ("etag", "\"b\"")]), Ok(500));
        assert_eq!(
            locate(false, false, 206, &[range, ("last-modified", "Mon, 02 Jan 2023 03:04:06 GMT")]),
            Err("changed")
        );
        assert_eq!(locate(true, false, 206, &[range, ("last-modified", "Mon, 02 Jan 2023 03:04:06 GMT")]), Ok(500));
        assert_eq!(locate(true, true, 206, &[("content-range", "bytes 500-999/1000")]), Err("changed"));
        assert_eq!(locate(false, true, 206, &[("content-range", "bytes 499-999999/1000000")]), Err("malformed"));
        assert_eq!(locate(false, true, 206, &[("content-range", "bytes 500-1000000/1000000")]), Err("malformed"));
        assert_eq!(
            locate(false, true, 206, &[("content-range", "bytes 500-18446744073709551616/1")]),
            Err("malformed")
        );
        assert_eq!(locate(false, true, 206, &[]), Err("malformed"));
        assert_eq!(locate(false, true, 200, &[("content-length", "1000000")]), Ok(0));
        assert_eq!(locate(false, true, 200, &[("content-length", "1000001")]), Err("changed"));
        assert_eq!(locate(false, true, 200, &[("etag", "\"b\"")]), Err("changed"));
        assert_eq!(locate(false, true, 416, &[]), Err("changed"));
        assert_eq!(locate(false, true, 503, &[]), Err("status"));
    }

    #[test]
    fn resuming_without_comparing_needs_a_digest_or_the_same_servers_validator() {
        let digest = Digest::from_hex_by_length(&"0".repeat(64)).unwrap();
        let bare = HeaderMap::new();
        let tagged = HeaderMap::from_iter([(ETAG, "\"a\"".parse().unwrap())]);
        let at_same_and_other = |headers, digest, offset| {
            [true, false]
                .map(|same| can_resume_without_comparing(FileVersion { headers, total: Some(9), digest }, offset, same))
        };
        assert_eq!(at_same_and_other(&bare, None, 0), [true, true]);
        assert_eq!(at_same_and_other(&bare, None, 1), [false, false]);
        assert_eq!(at_same_and_other(&tagged, None, 1), [true, false]);
        assert_eq!(at_same_and_other(&bare, Some(&digest), 1), [true, true]);
    }
}
