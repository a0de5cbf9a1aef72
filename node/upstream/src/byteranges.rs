//! Reads the body of a 206 response, which has one range or is `multipart/byteranges` (RFC 9110, section 14.6).

use std::ops::Range;

use bytes::{Buf, Bytes};
use http::header::CONTENT_RANGE;
use http::{HeaderMap, HeaderValue};
use imirror_base::fault::Fault;
use imirror_content::rules::resume::ContentRange;

use super::UpstreamResponse;

/// Limits for the boundary and the headers of one part.
const PART_HEAD_BYTES_MAX: usize = 4096;
const PART_HEADERS_MAX: usize = 16;

/// Yields the bytes of a 206 response with their offsets in the file.
pub struct RangesReader {
    response: UpstreamResponse,
    unread: Bytes,
    /// The offsets of the current part's bytes that have not been returned yet.
    part: Range<u64>,
}

impl RangesReader {
    pub fn new(response: UpstreamResponse) -> Self {
        Self { part: content_range(&response.headers).unwrap_or_default(), response, unread: Bytes::new() }
    }

    /// Returns an offset and the bytes that start there, or `None` at the end of the body. A server can omit, merge or
    /// reorder ranges, so the caller must check the offsets.
    ///
    /// # Errors
    /// Fails if the transfer fails, or if the body continues for long without the valid headers of a part.
    pub async fn next_piece(&mut self) -> Result<Option<(u64, Bytes)>, Fault> {
        while self.part.is_empty() || self.unread.is_empty() {
            if let Some((length, part)) = parse_part_head(&self.unread) {
                self.unread.advance(length);
                self.part = part;
            } else if self.unread.len() > PART_HEAD_BYTES_MAX {
                return Err(Fault::malformed_response(self.response.url.authority(), "an invalid multipart response"));
            } else if let Some(chunk) = self.response.body.next_chunk().await? {
                self.unread = [&self.unread[..], &chunk].concat().into();
            } else {
                return Ok(None);
            }
        }
        let offset = self.part.start;
        let length = self.unread.len().min(usize::try_from(self.part.end - offset).unwrap_or(usize::MAX));
        self.part.start += length as u64;
        Ok(Some((offset, self.unread.split_to(length))))
    }
}

/// Parses the boundary and the headers at the start of `bytes`. Returns their length and the range of the part, or `None`
/// if they are incomplete or invalid. The range determines where the part ends, so the boundary's text does not matter.
fn parse_part_head(bytes: &[u8]) -> Option<(usize, Range<u64>)> {
    let boundary = bytes.trim_ascii_start().strip_prefix(b"--")?;
    let rest = &boundary[boundary.iter().position(|byte| *byte == b'\n')? + 1..];
    let mut headers = [httparse::EMPTY_HEADER; PART_HEADERS_MAX];
    let httparse::Status::Complete((length, headers)) = httparse::parse_headers(rest, &mut headers).ok()? else {
        return None;
    };
    let value = headers.iter().find(|header| CONTENT_RANGE == header.name)?.value;
    let range = content_range(&HeaderMap::from_iter([(CONTENT_RANGE, HeaderValue::from_bytes(value).ok()?)]))?;
    Some((bytes.len() - rest.len() + length, range))
}

fn content_range(headers: &HeaderMap) -> Option<Range<u64>> {
    let range = ContentRange::from_headers(headers).filter(|range| range.is_valid_range())?;
    Some(range.first..range.last.checked_add(1)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_head_is_parsed_only_if_it_is_complete_and_valid() {
        let head = b"\r\n--b\r\nContent-Type: a/b\r\ncontent-RANGE: bytes 5-7/9\r\n\r\n";
        assert_eq!(parse_part_head(&[head, &b"\r\n-"[..]].concat()), Some((head.len(), 5..8)));
        assert!((0..head.len()).all(|end| parse_part_head(&head[..end]).is_none()));
        for range in ["7-5/9", "5-9/9", "0-18446744073709551615/*"] {
            assert_eq!(parse_part_head(format!("--b\r\nContent-Range: bytes {range}\r\n\r\n").as_bytes()), None);
        }
        assert_eq!(parse_part_head(b"\r\n--b--\r\n\r\n"), None);
    }
}
