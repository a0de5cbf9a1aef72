//! The line protocol that Squid uses with its `url_rewrite_program` and `store_id_program` helpers. This module does no
//! I/O.
//!
//! ```text
//! request:   [CHANNEL] URL CLIENT/NAME USER METHOD key=value…
//! response:  [CHANNEL] OK key="value"…     or ERR to leave the request unchanged
//! ```
//! With `concurrency=N`, Squid starts each request with a channel number and accepts responses in any order. The parser
//! detects this automatically, because a URL is never a number. URLs arrive percent-encoded as the client sent them.
//! Response values are always quoted, because Squid would decode the RFC 1738 escapes in an unquoted value.

use std::net::IpAddr;

/// Maximum length of a request line from Squid, in bytes. Squid never sends lines this long.
pub(crate) const LINE_BYTES_MAX: usize = 32 * 1024;

/// Maximum number of digits in the channel number that Squid puts at the start of a helper request.
const CHANNEL_ID_DIGITS_MAX: usize = 20;

/// A parsed request from Squid to a helper program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParsedHelperRequest<'a> {
    pub channel: Option<&'a str>,
    pub url: &'a str,
    /// The address of Squid's client, if Squid's request line includes it.
    pub client: Option<IpAddr>,
    /// The client's HTTP method, if Squid's request line includes it.
    pub method: Option<&'a str>,
}

/// A helper program's response to Squid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HelperResponse<'a> {
    /// Squid leaves the request unchanged. This is sent as `ERR`, but it does not indicate a failure.
    Unchanged,
    /// Squid fetches this URL instead, without telling the client.
    Rewrite(&'a str),
    /// Squid redirects the client to this URL with status 302.
    Redirect(&'a str),
    /// Squid caches the response under this store ID.
    StoreId(&'a str),
}

/// Splits a byte stream into lines of at most `LINE_BYTES_MAX` bytes.
#[derive(Debug, Default)]
pub struct LineSplitter {
    partial_line: Vec<u8>,
    /// Whether the current line has exceeded `LINE_BYTES_MAX`, so that the rest of it is being discarded.
    skipping: bool,
}

/// A line without its terminator. An overlong line is truncated to `LINE_BYTES_MAX` bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SplitLine<'a> {
    Whole(&'a [u8]),
    TooLong(&'a [u8]),
}

impl LineSplitter {
    /// Processes the next chunk of input and calls `on_line` for every line that it completes.
    pub fn push(&mut self, mut bytes: &[u8], mut on_line: impl FnMut(SplitLine<'_>)) {
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            self.buffer_partial_line(&bytes[..end]);
            bytes = &bytes[end + 1..];
            let line = self.partial_line.strip_suffix(b"\r").unwrap_or(&self.partial_line);
            on_line(if self.skipping { SplitLine::TooLong(line) } else { SplitLine::Whole(line) });
            self.partial_line.clear();
            self.skipping = false;
        }
        self.buffer_partial_line(bytes);
    }

    fn buffer_partial_line(&mut self, bytes: &[u8]) {
        let space_left = LINE_BYTES_MAX - self.partial_line.len();
        self.partial_line.extend(&bytes[..bytes.len().min(space_left)]);
        self.skipping |= bytes.len() > space_left;
    }
}

impl<'a> ParsedHelperRequest<'a> {
    /// Parses a request line without validating the URL. Returns `None` if the line is not UTF-8 or has no URL field.
    pub fn parse(line: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(line).ok()?;
        let mut fields = text.split(' ').filter(|field| !field.is_empty()).peekable();
        let channel = fields.next_if(|field| is_channel_number(field));
        let url = fields.next()?;
        let client = fields.next().and_then(|field| field.split('/').next()?.parse().ok());
        let method = fields.nth(1).filter(|field| !field.contains('='));
        Some(Self { channel, url, client, method })
    }
}

/// Returns the channel number at the start of a line, even if the rest of the line is invalid.
pub fn channel_id(line: &[u8]) -> Option<&str> {
    let field = line.split(|byte| *byte == b' ').next()?;
    std::str::from_utf8(field).ok().filter(|field| is_channel_number(field))
}

fn is_channel_number(field: &str) -> bool {
    (1..=CHANNEL_ID_DIGITS_MAX).contains(&field.len()) && field.bytes().all(|byte| byte.is_ascii_digit())
}

/// Appends a response line to `out`.
pub fn write_response(out: &mut Vec<u8>, channel: Option<&str>, response: HelperResponse<'_>) {
    if let Some(channel) = channel {
        out.extend(channel.as_bytes());
        out.push(b' ');
    }
    match response {
        HelperResponse::Unchanged => out.extend(b"ERR"),
        HelperResponse::Rewrite(url) => write_quoted(out, "OK rewrite-url", url),
        HelperResponse::Redirect(url) => write_quoted(out, "OK status=302 url", url),
        HelperResponse::StoreId(id) => write_quoted(out, "OK store-id", id),
    }
    out.push(b'\n');
}

fn write_quoted(out: &mut Vec<u8>, key: &str, value: &str) {
    out.extend(key.as_bytes());
    out.extend(b"=\"");
    for byte in value.bytes() {
        match byte {
            // Drop line breaks, which would end the response early. Valid URLs never contain them.
            b'\n' | b'\r' => continue,
            b'"' | b'\\' => out.push(b'\\'),
            _ => {}
        }
        out.push(byte);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn response_line(channel: Option<&str>, response: HelperResponse<'_>) -> String {
        let mut out = Vec::new();
        write_response(&mut out, channel, response);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn request_lines_are_parsed_with_and_without_optional_fields() {
        let client: IpAddr = "192.0.2.7".parse().unwrap();
        for (line, channel, url, address, method) in [
            (
                "7 http://example.org/libstdc%2b%2b.rpm 192.0.2.7/- - GET myip=192.0.2.1 myport=3128",
                Some("7"),
                "http://example.org/libstdc%2b%2b.rpm",
                Some(client),
                Some("GET"),
            ),
            (
                "http://example.org/ 192.0.2.7/lab7.example.org me HEAD",
                None,
                "http://example.org/",
                Some(client),
                Some("HEAD"),
            ),
            (
                "0 example.org:443 2001:db8::7/- - CONNECT myport=1",
                Some("0"),
                "example.org:443",
                "2001:db8::7".parse().ok(),
                Some("CONNECT"),
            ),
            ("http://example.org/", None, "http://example.org/", None, None),
            ("http://example.org/ - - myport=1", None, "http://example.org/", None, None),
            ("12  http://example.org/", Some("12"), "http://example.org/", None, None),
        ] {
            assert_eq!(
                ParsedHelperRequest::parse(line.as_bytes()),
                Some(ParsedHelperRequest { channel, url, client: address, method }),
                "{line}"
            );
        }
        for line in ["", " ", "12", "12 "] {
            assert_eq!(ParsedHelperRequest::parse(line.as_bytes()), None, "{line:?}");
        }
        assert_eq!(ParsedHelperRequest::parse(b"1 http://example.org/\xff"), None);
        assert_eq!(channel_id(b"1 http://example.org/\xff"), Some("1"));
        assert_eq!(channel_id(b"http://example.org/ 1"), None);
        assert_eq!(channel_id(b"123456789012345678901 x"), None);
    }

    #[test]
    fn responses_are_quoted_and_keep_percent_escapes() {
        assert_eq!(response_line(None, HelperResponse::Unchanged), "ERR\n");
        assert_eq!(
            response_line(Some("3"), HelperResponse::Rewrite("http://a/%2b\"\\\n")),
            "3 OK rewrite-url=\"http://a/%2b\\\"\\\\\"\n"
        );
        assert_eq!(
            response_line(Some("3"), HelperResponse::Redirect("http://a/")),
            "3 OK status=302 url=\"http://a/\"\n"
        );
        assert_eq!(response_line(None, HelperResponse::StoreId("http://a/")), "OK store-id=\"http://a/\"\n");
    }

    /// Feeds `pieces` to a `LineSplitter` and returns each line with a flag that is false if it was truncated.
    fn split_lines(pieces: &[&[u8]]) -> Vec<(bool, Vec<u8>)> {
        let mut splitter = LineSplitter::default();
        let mut lines = Vec::new();
        for piece in pieces {
            splitter.push(piece, |line| {
                lines.push(match line {
                    SplitLine::Whole(line) => (true, line.to_vec()),
                    SplitLine::TooLong(line) => (false, line.to_vec()),
                });
            });
        }
        lines
    }

    #[test]
    fn overlong_line_is_truncated_without_affecting_others() {
        let long = vec![b'x'; LINE_BYTES_MAX + 1];
        let lines = split_lines(&[b"1 a\r\n2 ", &long, &long, b"\n3 c\n4"]);
        assert_eq!(lines.len(), 3);
        assert_eq!((&lines[0], &lines[2]), (&(true, b"1 a".to_vec()), &(true, b"3 c".to_vec())));
        assert!(!lines[1].0 && lines[1].1.len() == LINE_BYTES_MAX && channel_id(&lines[1].1) == Some("2"));
        let longest = [&long[..LINE_BYTES_MAX], b"\n"].concat();
        assert_eq!(split_lines(&[&longest]), [(true, long[..LINE_BYTES_MAX].to_vec())]);
    }

    proptest! {
        #[test]
        fn lines_are_independent_of_chunk_boundaries(text in "[a\n\r ]{0,60}", at in 0usize..60) {
            let bytes = text.as_bytes();
            let at = at.min(bytes.len());
            prop_assert_eq!(split_lines(&[bytes]), split_lines(&[&bytes[..at], &bytes[at..]]));
        }

        #[test]
        fn arbitrary_line_never_panics(line in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = (ParsedHelperRequest::parse(&line), channel_id(&line));
        }

        /// Decodes the value as Squid does, where a backslash escapes the next character.
        #[test]
        fn quoted_value_round_trips_through_squid_unescaping(value in "[!-~]{0,40}") {
            let line = response_line(Some("5"), HelperResponse::StoreId(&value));
            let text = line.strip_prefix("5 OK store-id=\"").unwrap().strip_suffix("\"\n").unwrap();
            let (mut decoded, mut chars) = (String::new(), text.chars());
            while let Some(c) = chars.next() {
                prop_assert!(c != '"', "the quoted value ends early: {}", line);
                decoded.push(if c == '\\' { chars.next().unwrap() } else { c });
            }
            prop_assert_eq!(decoded, value);
        }
    }
}
