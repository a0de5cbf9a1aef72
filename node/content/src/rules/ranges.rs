//! Decides which byte ranges a request selects (RFC 9110, section 14).

use std::ops::Range;

use http::HeaderMap;
use http::header::RANGE;

use super::conditional::if_range_allows_range;

/// A request with more ranges than this gets the whole content.
const RANGES_PER_REQUEST_MAX: usize = 256;

/// The ranges that a `Range` header selects from content of a known length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedRanges {
    /// Send the whole content, because the header is absent or must be ignored.
    Whole,
    One(Range<u64>),
    Several(Vec<Range<u64>>),
    /// All ranges lie outside the content, so the response is 416.
    Unsatisfiable,
}

/// Returns the ranges that the headers of a GET `request` select from content with the headers `content`. The request gets
/// the whole content if its length `total` is unknown.
pub fn requested_ranges(request: &HeaderMap, content: &HeaderMap, total: Option<u64>) -> RequestedRanges {
    match (request.get(RANGE).and_then(|value| value.to_str().ok()), total) {
        (Some(header), Some(total)) if if_range_allows_range(request, content) => parse_range_header(header, total),
        _ => RequestedRanges::Whole,
    }
}

/// Returns the number of bytes that `request` selects, if those are only a part of the content. `bytes=0-` selects all of it.
pub fn partial_length(request: &HeaderMap, content: &HeaderMap, total: Option<u64>) -> Option<u64> {
    let total = total.unwrap_or(u64::MAX);
    match requested_ranges(request, content, Some(total)) {
        RequestedRanges::One(range) if range != (0..total) => Some(range.end - range.start),
        RequestedRanges::Several(ranges) => Some(ranges.iter().map(|range| range.end - range.start).sum()),
        _ => None,
    }
}

/// Parses a `Range` header for content of `length` bytes.
pub(crate) fn parse_range_header(header: &str, length: u64) -> RequestedRanges {
    let Some(set) = header.trim().strip_prefix("bytes=") else { return RequestedRanges::Whole };
    let mut ranges = Vec::new();
    for spec in set.split(',').map(str::trim).filter(|spec| !spec.is_empty()) {
        if ranges.len() == RANGES_PER_REQUEST_MAX {
            return RequestedRanges::Whole;
        }
        match parse_range_spec(spec, length) {
            Some(range) => ranges.push(range),
            None => return RequestedRanges::Whole,
        }
    }
    if ranges.is_empty() {
        return RequestedRanges::Whole;
    }
    ranges.retain(|range| !range.is_empty());
    // Ignore overlapping ranges, which could be used for an amplification attack (RFC 9110, section 17.15).
    let mut sorted = ranges.clone();
    sorted.sort_by_key(|range| range.start);
    if sorted.windows(2).any(|pair| pair[1].start < pair[0].end) {
        return RequestedRanges::Whole;
    }
    match <[_; 1]>::try_from(ranges) {
        Ok([one]) => RequestedRanges::One(one),
        Err(none) if none.is_empty() => RequestedRanges::Unsatisfiable,
        Err(several) => RequestedRanges::Several(several),
    }
}

/// Parses one range. Returns an empty range if it starts beyond the content, and `None` if it is malformed.
fn parse_range_spec(spec: &str, length: u64) -> Option<Range<u64>> {
    let (first, last) = spec.split_once('-')?;
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| text.parse().unwrap_or(u64::MAX))
    };
    if first.is_empty() {
        let suffix: u64 = number(last)?;
        return Some(length.saturating_sub(suffix)..length);
    }
    let first = number(first)?;
    let end = if last.is_empty() { u64::MAX } else { number(last).filter(|last| *last >= first)?.saturating_add(1) };
    Some(first.min(length)..end.min(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn range_header_selects_valid_ranges_and_ignores_malformed_ones() {
        for (header, expected) in [
            ("bytes=0-0", RequestedRanges::One(0..1)),
            ("bytes=5-", RequestedRanges::One(5..100)),
            ("bytes=-1", RequestedRanges::One(99..100)),
            ("bytes=-1000", RequestedRanges::One(0..100)),
            ("bytes=0-18446744073709551616", RequestedRanges::One(0..100)),
            ("bytes=-9223372036854775809", RequestedRanges::One(0..100)),
            ("bytes=0-9, 20-29", RequestedRanges::Several(vec![0..10, 20..30])),
            ("bytes=20-29,0-9", RequestedRanges::Several(vec![20..30, 0..10])),
            ("bytes=0-9,200-", RequestedRanges::One(0..10)),
            ("bytes=100-", RequestedRanges::Unsatisfiable),
            ("bytes=-0", RequestedRanges::Unsatisfiable),
            ("bytes=5-2", RequestedRanges::Whole),
            ("bytes=a-b", RequestedRanges::Whole),
            ("bytes=", RequestedRanges::Whole),
            ("bytes=1", RequestedRanges::Whole),
            ("bytes=+1-2", RequestedRanges::Whole),
            ("lines=0-1", RequestedRanges::Whole),
            ("bytes=0-,0-", RequestedRanges::Whole),
            ("bytes=0-5,3-9", RequestedRanges::Whole),
        ] {
            assert_eq!(parse_range_header(header, 100), expected, "{header}");
        }
        let many =
            |n: u64| format!("bytes={}", (0..n).map(|i| format!("{}-{}", 2 * i, 2 * i)).collect::<Vec<_>>().join(","));
        assert!(
            matches!(parse_range_header(&many(256), 1000), RequestedRanges::Several(ranges) if ranges.len() == 256)
        );
        assert_eq!(parse_range_header(&many(257), 1000), RequestedRanges::Whole);
    }

    #[test]
    fn only_ranges_that_omit_bytes_have_a_partial_length() {
        let header_map = super::super::header_map;
        for (range, total, expected) in [
            ("bytes=0-", Some(100), None),
            ("bytes=0-", None, None),
            ("bytes=0-99", Some(100), None),
            ("bytes=100-", Some(100), None),
            ("bytes=0-99", None, Some(100)),
            ("bytes=1-", Some(100), Some(99)),
            ("bytes=0-9,-10", Some(100), Some(20)),
        ] {
            assert_eq!(partial_length(&header_map(&[("range", range)]), &HeaderMap::new(), total), expected, "{range}");
        }
        let outdated = header_map(&[("range", "bytes=1-"), ("if-range", "\"old\"")]);
        assert_eq!(partial_length(&outdated, &header_map(&[("etag", "\"new\"")]), Some(100)), None);
    }

    proptest! {
        #[test]
        fn parsed_ranges_never_exceed_the_content(header in "bytes=[0-9,-]{0,30}", length in 0u64..1000) {
            let ranges = match parse_range_header(&header, length) {
                RequestedRanges::One(range) => vec![range],
                RequestedRanges::Several(ranges) => ranges,
                _ => vec![],
            };
            prop_assert!(ranges.iter().all(|r| r.start < r.end && r.end <= length));
            prop_assert!(ranges.iter().map(|r| r.end - r.start).sum::<u64>() <= length);
        }
    }
}
