//! Describes a response body as a sequence of content ranges and `multipart/byteranges` delimiters.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

/// Returns the content type and segments of a `multipart/byteranges` body. The boundary is alphanumeric and the totals
/// are numeric, as zchunk's parser requires.
///
/// Returns `None` if the body would be longer than the whole content, which should then be sent instead (RFC 9110,
/// sections 14.2 and 17.15).
pub(crate) fn multipart_body(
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
pub(crate) enum BodySegment {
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
    pub(crate) fn range(range: Range<u64>) -> Self {
        Self { current: range, rest: VecDeque::new() }
    }

    /// Creates a body that consists of the whole file, whose length may not be known yet.
    pub fn whole(length: Option<u64>) -> Self {
        Self::range(0..length.unwrap_or(u64::MAX))
    }

    pub(crate) fn multipart(segments: impl IntoIterator<Item = BodySegment>) -> Self {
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
}
