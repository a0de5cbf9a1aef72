//! Parses the `Range` header (RFC 9110, section 14) and describes a response body as a sequence of content ranges and
//! `multipart/byteranges` delimiters.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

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

/// Parses a `Range` header for content of `length` bytes.
pub fn parse_range_header(header: &str, length: u64) -> RequestedRanges {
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

/// Returns the content type and segments of a `multipart/byteranges` body. The boundary is alphanumeric and the totals
/// are numeric, as zchunk's parser requires.
///
/// Returns `None` if the body would be longer than the whole content, which should then be sent instead (RFC 9110,
/// sections 14.2 and 17.15).
pub fn multipart_body(
    ranges: &[Range<u64>],
    total: u64,
    content_type: Option<&str>,
    seed: &[u8],
) -> Option<(String, RemainingBodySegments)> {
    let boundary = format!("imirror{}", &blake3::hash(seed).to_hex()[..20]);
    let content_type_line = content_type.map(|t| format!("Content-Type: {t}\r\n")).unwrap_or_default();
    let mut segments = Vec::with_capacity(2 * ranges.len() + 1);
    for (i, range) in ranges.iter().enumerate() {
        let separator = if i == 0 { "" } else { "\r\n" };
        let last = range.end.saturating_sub(1);
        let head = format!(
            "{separator}--{boundary}\r\n{content_type_line}Content-Range: bytes {}-{last}/{total}\r\n\r\n",
            range.start
        );
        segments.push(BodySegment::Text(head.into()));
        segments.push(BodySegment::Data(range.clone()));
    }
    segments.push(BodySegment::Text(Bytes::from(format!("\r\n--{boundary}--\r\n"))));
    let segments = RemainingBodySegments::multipart(segments);
    segments.remaining_bytes().filter(|length| *length <= total)?;
    Some((format!("multipart/byteranges; boundary={boundary}"), segments))
}

/// A part of a response body: literal text or a range of the content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BodySegment {
    Text(Bytes),
    Data(Range<u64>),
}

/// The parts of a response body that remain to be sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemainingBodySegments {
    /// The range being sent. An end of `u64::MAX` means the end of the content.
    current: Range<u64>,
    rest: VecDeque<BodySegment>,
}

impl RemainingBodySegments {
    pub fn range(range: Range<u64>) -> Self {
        Self { current: range, rest: VecDeque::new() }
    }

    /// Creates a body that consists of the whole file, whose length may not be known yet.
    pub fn whole(length: Option<u64>) -> Self {
        Self::range(0..length.unwrap_or(u64::MAX))
    }

    pub fn multipart(segments: impl IntoIterator<Item = BodySegment>) -> Self {
        Self { current: 0..0, rest: segments.into_iter().collect() }
    }

    /// Removes and returns the next part of the body if it is literal text, such as a multipart delimiter.
    pub fn take_literal_text(&mut self) -> Option<Bytes> {
        if !self.current.is_empty() {
            return None;
        }
        match self.rest.pop_front()? {
            BodySegment::Text(text) => Some(text),
            data => {
                self.rest.push_front(data);
                None
            }
        }
    }

    /// Returns up to `max_bytes` bytes of the next range, or `None` if text comes next or the body is complete.
    pub fn next_data_range(&mut self, max_bytes: u64) -> Option<Range<u64>> {
        while self.current.is_empty() {
            match self.rest.pop_front()? {
                BodySegment::Data(range) => self.current = range,
                text => {
                    self.rest.push_front(text);
                    return None;
                }
            }
        }
        Some(self.current.start..self.current.end.min(self.current.start.saturating_add(max_bytes)))
    }

    /// Records that `sent` bytes of the current range have been sent.
    pub fn advance(&mut self, sent: u64) {
        self.current.start = self.current.start.saturating_add(sent).min(self.current.end);
    }

    /// Returns whether the current range extends to the end of content of unknown length.
    pub fn is_open_ended(&self) -> bool {
        self.current.end == u64::MAX
    }

    /// Returns the number of bytes that remain to be sent, if it is known.
    pub fn remaining_bytes(&self) -> Option<u64> {
        let rest = self.rest.iter().map(|segment| match segment {
            BodySegment::Text(text) => text.len() as u64,
            BodySegment::Data(range) => range.end - range.start,
        });
        (!self.is_open_ended()).then(|| self.current.end - self.current.start + rest.sum::<u64>())
    }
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
    fn multipart_body_has_exact_format_and_length() {
        let content: Vec<u8> = (0..1000).map(|i| b'0' + (i % 10) as u8).collect();
        let (content_type, mut parts) = multipart_body(&[0..2, 5..6], 1000, Some("x/y"), b"seed").unwrap();
        let length = parts.remaining_bytes();
        let boundary = content_type.split('=').nth(1).unwrap().to_owned();
        assert!(boundary.bytes().all(|b| b.is_ascii_alphanumeric()));
        let mut body = Vec::new();
        loop {
            match (parts.take_literal_text(), parts.next_data_range(100)) {
                (Some(text), data) => {
                    body.extend_from_slice(&text);
                    assert!(data.is_none() || !data.unwrap().is_empty());
                }
                (None, Some(range)) => {
                    body.extend_from_slice(&content[range.start as usize..range.end as usize]);
                    parts.advance(range.end - range.start);
                }
                (None, None) => break,
            }
        }
        let expected = format!(
            "--{boundary}\r\nContent-Type: x/y\r\nContent-Range: bytes 0-1/1000\r\n\r\n01\r\n\
             --{boundary}\r\nContent-Type: x/y\r\nContent-Range: bytes 5-5/1000\r\n\r\n5\r\n--{boundary}--\r\n"
        );
        assert_eq!(String::from_utf8(body).unwrap(), expected);
        assert_eq!(length, Some(expected.len() as u64));
    }

    #[test]
    fn multipart_body_longer_than_content_is_rejected() {
        let tiny: Vec<_> = (0..256).map(|i| 2 * i..2 * i + 1).collect();
        let length = multipart_body(&tiny, 1 << 30, None, b"seed").unwrap().1.remaining_bytes().unwrap();
        assert!(length < 256 * 128, "{length}");
        assert!(multipart_body(&tiny, length, None, b"seed").is_some());
        assert!(multipart_body(&tiny, 10_000, None, b"seed").is_none());
        assert!(multipart_body(&[0..50, 51..100], 100, None, b"seed").is_none());
    }

    #[test]
    fn multipart_delimiters_and_data_ranges_come_in_order() {
        let text = |t: &'static str| BodySegment::Text(Bytes::from_static(t.as_bytes()));
        let mut s = RemainingBodySegments::multipart([
            text("a"),
            BodySegment::Data(5..12),
            text("bc"),
            BodySegment::Data(20..21),
            text("d"),
        ]);
        assert_eq!(s.remaining_bytes(), Some(12));
        assert_eq!(s.next_data_range(4), None);
        assert_eq!(s.take_literal_text().unwrap(), "a");
        assert_eq!(s.take_literal_text(), None);
        assert_eq!(s.next_data_range(4), Some(5..9));
        s.advance(3);
        assert_eq!(s.next_data_range(4), Some(8..12));
        s.advance(4);
        assert_eq!(s.next_data_range(4), None);
        assert_eq!(s.take_literal_text().unwrap(), "bc");
        assert_eq!(s.next_data_range(4), Some(20..21));
        s.advance(1);
        assert_eq!(s.remaining_bytes(), Some(1));
        assert_eq!(
            (s.take_literal_text().unwrap(), s.take_literal_text(), s.next_data_range(1)),
            (Bytes::from_static(b"d"), None, None)
        );
    }

    #[test]
    fn content_of_unknown_length_gives_open_ended_range() {
        let mut s = RemainingBodySegments::whole(None);
        assert_eq!((s.next_data_range(10), s.remaining_bytes(), s.is_open_ended()), (Some(0..10), None, true));
        s.advance(10);
        assert_eq!(s.next_data_range(10), Some(10..20));
        assert_eq!(RemainingBodySegments::whole(Some(0)).next_data_range(1), None);
        assert_eq!(RemainingBodySegments::default().remaining_bytes(), Some(0));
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
