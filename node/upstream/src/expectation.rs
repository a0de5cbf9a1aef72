//! Pure checks that an upstream response matches its request. They reject responses that hyper accepts but RFC 9110 and
//! RFC 9112 forbid.

use std::sync::Arc;

use http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderName, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE,
    IF_UNMODIFIED_SINCE, RANGE, TRANSFER_ENCODING,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_content::rules::quirks;
use imirror_content::rules::resume::{ContentRange, parse_decimal};

/// The properties of a request that determine which responses are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ResponseValidator {
    has_range: bool,
    /// Whether the request's `Range` uses a unit other than bytes, in which case `Content-Range` is not validated.
    has_non_byte_unit: bool,
    is_conditional: bool,
}

impl ResponseValidator {
    pub(super) fn for_request(headers: &HeaderMap) -> Self {
        let has = |names: &[HeaderName]| names.iter().any(|name| headers.contains_key(name));
        Self {
            has_range: has(&[RANGE]),
            has_non_byte_unit: headers.get(RANGE).is_some_and(|range| !has_byte_unit(range)),
            is_conditional: has(&[IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_MATCH, IF_UNMODIFIED_SINCE, IF_RANGE]),
        }
    }

    /// Validates a response, normalises its framing headers and returns its status, which is changed to 200 for an
    /// unrequested 206 that contains the whole file. Call this before the hop-by-hop headers are removed.
    ///
    /// # Errors
    /// Fails with `Malformed` if the response cannot be used safely.
    pub(super) fn check(
        self,
        host: &Arc<str>,
        status: StatusCode,
        headers: &mut HeaderMap,
    ) -> Result<StatusCode, Fault> {
        let range = ContentRange::from_headers(headers);
        if let Some(range) = &range {
            headers.insert(CONTENT_RANGE, range.to_header_value());
        }
        // Some servers send 206 with the complete content although no range was requested.
        let is_whole = status == StatusCode::PARTIAL_CONTENT
            && !self.has_range
            && range.is_some_and(|range| range.covers_whole_file());
        let status = if is_whole && is_valid_206_response(headers) { StatusCode::OK } else { status };
        if is_whole {
            headers.remove(CONTENT_RANGE);
        }
        let violation = match status.as_u16() {
            101 => Some("101 although no upgrade was requested"),
            206 if !self.has_range => Some("206 although no range was requested"),
            206 if !self.has_non_byte_unit && !is_valid_206_response(headers) => {
                Some("206 with an invalid Content-Range")
            }
            304 if !self.is_conditional => Some("304 although the request was not conditional"),
            _ => normalise_framing(status, headers).err(),
        };
        let fault = |detail: &str| Fault::new(Cause::Malformed { host: host.clone(), detail: detail.into() });
        violation.map_or(Ok(status), |detail| Err(fault(detail)))
    }
}

/// Leaves at most one `Content-Length`, and none if `Transfer-Encoding` overrides it (RFC 9112 section 6.3).
fn normalise_framing(status: StatusCode, headers: &mut HeaderMap) -> Result<(), &'static str> {
    if headers.contains_key(TRANSFER_ENCODING) {
        let superfluous = match quirks::transfer_codings(headers)[..] {
            [coding] if coding.eq_ignore_ascii_case(b"chunked") => CONTENT_LENGTH,
            [] => TRANSFER_ENCODING,
            _ => return Err("a transfer coding other than chunked, although none was offered"),
        };
        headers.remove(superfluous);
    }
    if status == StatusCode::NO_CONTENT {
        headers.remove(CONTENT_LENGTH);
    }
    match content_length(headers)? {
        Some(length) => headers.insert(CONTENT_LENGTH, HeaderValue::from(length)),
        None => None,
    };
    Ok(())
}

/// Returns the `Content-Length`. Repeated values are allowed if they are identical (RFC 9110 section 8.6).
fn content_length(headers: &HeaderMap) -> Result<Option<u64>, &'static str> {
    let mut length = None;
    for value in headers.get_all(CONTENT_LENGTH) {
        for number in value.as_bytes().split(|b| *b == b',') {
            let number = parse_decimal(number.trim_ascii()).ok_or("a Content-Length that is not a number")?;
            if length.replace(number).is_some_and(|earlier| earlier != number) {
                return Err("more than one Content-Length");
            }
        }
    }
    Ok(length)
}

/// Returns whether a 206 response is multipart or has a valid range that matches its body length.
fn is_valid_206_response(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|v: &HeaderValue| v.to_str().ok()).unwrap_or_default();
    if !headers.contains_key(CONTENT_RANGE) {
        return text(CONTENT_TYPE).to_ascii_lowercase().starts_with("multipart/byteranges");
    }
    let range = ContentRange::from_headers(headers).filter(|range| range.is_valid_range());
    let matches_length = |range: ContentRange| {
        content_length(headers).is_ok_and(|length| length.is_none_or(|length| range.has_length(length)))
    };
    range.is_some_and(matches_length)
}

fn has_byte_unit(range: &HeaderValue) -> bool {
    range.as_bytes().trim_ascii_start().get(..5).is_some_and(|unit| unit.eq_ignore_ascii_case(b"bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(list: &[(&str, &str)]) -> HeaderMap {
        list.iter().map(|(n, v)| (n.parse::<HeaderName>().unwrap(), v.parse().unwrap())).collect()
    }

    fn check_response(request: &[(&str, &str)], status: u16, response: &[(&str, &str)]) -> Result<HeaderMap, Fault> {
        let mut response = headers(response);
        let status = StatusCode::from_u16(status).unwrap();
        ResponseValidator::for_request(&headers(request))
            .check(&"example.org".into(), status, &mut response)
            .map(|_| response)
    }

    #[test]
    fn responses_that_do_not_match_request_are_rejected() {
        let ranged = [("range", "bytes=0-4")];
        let five = [("content-range", "bytes 0-4/9"), ("content-length", "5")];
        let conditional = [("if-none-match", "\"v\"")];
        let none: [(&str, &str); 0] = [];
        let lines = [("range", "lines=0-1")];
        for (request, status, response, is_valid) in [
            (&none[..], 200, &none[..], true),
            (&none, 999, &none, true),
            (&none, 416, &none, true),
            (&none, 101, &none, false),
            (&none, 206, &five, false),
            (&ranged, 206, &five, true),
            (&ranged, 200, &none, true),
            (&ranged, 206, &none, false),
            (&ranged, 206, &[("content-type", "Multipart/ByteRanges; boundary=x")], true),
            (&ranged, 206, &[("content-range", "bytes 0-4/*")], true),
            (&ranged, 206, &[("content-range", "bytes 5-9/4")], false),
            (&ranged, 206, &[("content-range", "bytes 9-5/10")], false),
            (&ranged, 206, &[("content-range", "bytes +0-4/9")], false),
            (&ranged, 206, &[("content-range", "bytes 0-4/9"), ("content-length", "6")], false),
            (&ranged, 206, &[("content-range", "bytes 0-4/9"), ("content-length", "0")], false),
            (&ranged, 206, &[("content-range", "bytes 0-18446744073709551615/18446744073709551616")], false),
            (&ranged, 206, &[("content-range", "Bytes 0-4/9")], true),
            (&ranged, 206, &[("content-range", "bytes=0-4/9")], true),
            (&ranged, 206, &[("content-range", "0-4/9")], true),
            (&none, 206, &[("content-range", "bytes 0-8/9"), ("content-length", "9")], true),
            (&none, 206, &[("content-range", "bytes 0-8/9"), ("content-length", "5")], false),
            (&lines, 206, &[("content-range", "lines 0-1/5"), ("content-length", "40")], true),
            (&ranged, 206, &[("content-range", "lines 0-1/5"), ("content-length", "40")], false),
            (&none, 304, &none, false),
            (&conditional, 304, &none, true),
        ] {
            assert_eq!(
                check_response(request, status, response).is_ok(),
                is_valid,
                "{request:?} {status} {response:?}"
            );
        }
    }

    #[test]
    fn framing_headers_are_normalised_or_rejected() {
        let length = |response: &[(&str, &str)]| {
            check_response(&[], 200, response).map(|f| f.get(CONTENT_LENGTH).map(|v| v.to_str().unwrap().to_owned()))
        };
        assert_eq!(length(&[("content-length", "3")]).unwrap().as_deref(), Some("3"));
        assert_eq!(length(&[("content-length", "3"), ("content-length", "3")]).unwrap().as_deref(), Some("3"));
        assert_eq!(length(&[("content-length", "3, 3")]).unwrap().as_deref(), Some("3"));
        assert_eq!(length(&[("transfer-encoding", "Chunked"), ("content-length", "3")]).unwrap(), None);
        assert_eq!(length(&[("transfer-encoding", "identity, chunked"), ("content-length", "3")]).unwrap(), None);
        assert_eq!(
            length(&[("transfer-encoding", "identity"), ("content-length", "3")]).unwrap().as_deref(),
            Some("3")
        );
        for bad in [
            &[("content-length", "3"), ("content-length", "5")][..],
            &[("content-length", "3,5")],
            &[("content-length", "-1")],
            &[("content-length", "+1")],
            &[("content-length", "")],
            &[("content-length", "18446744073709551616")],
            &[("transfer-encoding", "gzip")],
            &[("transfer-encoding", "gzip, identity")],
            &[("transfer-encoding", "gzip, chunked")],
            &[("transfer-encoding", "chunked"), ("transfer-encoding", "chunked")],
        ] {
            assert!(length(bad).is_err(), "{bad:?}");
        }
        assert!(check_response(&[], 204, &[("content-length", "3")]).unwrap().is_empty());
    }
}
