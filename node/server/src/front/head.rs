//! A pure, minimal parser for HTTP message headers. It extracts only what routing and framing need.

/// Maximum size of a message's headers in bytes, the same limit as in Squid.
pub(super) const MESSAGE_HEAD_BYTES_MAX: usize = 64 * 1024;

/// The unmodified start line and headers of a message.
#[derive(Debug, Clone, Copy)]
pub struct RawMessageHeaders<'a> {
    line: &'a [u8],
    headers: &'a [u8],
}

/// How the headers of an HTTP message determine where its body ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyFraming {
    /// No framing header is present. A request then has no body, and a response ends when the connection closes.
    Unspecified,
    Length(u64),
    Chunked,
    /// Different parsers could disagree about where the body ends.
    Ambiguous,
}

impl<'a> RawMessageHeaders<'a> {
    /// Parses the headers at the start of `bytes` and returns them with their length, including any leading empty
    /// lines. Returns `None` if they are incomplete.
    pub fn parse(bytes: &'a [u8]) -> Option<(Self, usize)> {
        let start = bytes.iter().position(|byte| !matches!(byte, b'\r' | b'\n'))?;
        let mut headers = None;
        let mut line_start = start;
        for (at, _) in bytes.iter().enumerate().skip(start).filter(|(_, byte)| **byte == b'\n') {
            match headers {
                None => headers = Some(at + 1),
                Some(headers) if strip_carriage_return(&bytes[line_start..at]).is_empty() => {
                    let line = strip_carriage_return(&bytes[start..headers - 1]);
                    return Some((Self { line, headers: &bytes[headers..line_start] }, at + 1));
                }
                Some(_) => {}
            }
            line_start = at + 1;
        }
        None
    }

    /// Method, target and version of a request.
    pub(super) fn request_line(&self) -> (&'a [u8], &'a [u8], &'a [u8]) {
        let mut words = self.line.splitn(3, |byte| *byte == b' ');
        let mut next = || words.next().unwrap_or_default();
        (next(), next(), next())
    }

    /// Returns whether the sender closes the connection after this exchange (RFC 9112, section 9.3).
    pub(super) fn ends_connection(&self) -> bool {
        let has = |option| {
            self.header_contains_token("connection", option) || self.header_contains_token("proxy-connection", option)
        };
        let is_http_1_0 = self.line.starts_with(b"HTTP/1.0 ") || self.line.ends_with(b" HTTP/1.0");
        let closes_by_default = is_http_1_0 && !has("keep-alive");
        has("close") || closes_by_default
    }

    /// Returns whether all HTTP parsers would agree on the headers and the length of this request. That requires a
    /// request line with a version, because HTTP/0.9 has no headers. A chunked body also requires HTTP/1.1.
    pub(super) fn is_unambiguous_request(&self) -> bool {
        let is_http_1_1 = self.line.ends_with(b" HTTP/1.1");
        match self.framing() {
            BodyFraming::Ambiguous => false,
            BodyFraming::Chunked => is_http_1_1,
            BodyFraming::Unspecified | BodyFraming::Length(_) => is_http_1_1 || self.line.ends_with(b" HTTP/1.0"),
        }
    }

    /// Returns the response status, or `None` if this is not an HTTP/1 response.
    pub fn status(&self) -> Option<u16> {
        let (version, status, _) = self.request_line();
        let is_http = version.starts_with(b"HTTP/1.") && status.len() == 3;
        if !is_http {
            return None;
        }
        std::str::from_utf8(status).ok()?.parse().ok()
    }

    /// Iterates over header names and values. A folded line appears as a name that starts with whitespace.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let lines = self.headers.split_inclusive(|byte| *byte == b'\n');
        lines.map(|line| {
            let colon = line.iter().position(|byte| *byte == b':').unwrap_or(line.len());
            (&line[..colon], line.get(colon + 1..).unwrap_or_default().trim_ascii())
        })
    }

    /// Returns the values of all headers with this name.
    pub(super) fn header_values(&self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        self.headers()
            .filter(move |(header_name, _)| header_name.eq_ignore_ascii_case(name.as_bytes()))
            .map(|(_, value)| value)
    }

    /// Returns whether the comma-separated header `name` contains `token`, ignoring case.
    pub(super) fn header_contains_token(&self, name: &'a str, token: &str) -> bool {
        let mut tokens = self.header_values(name).flat_map(|value| value.split(|byte| *byte == b','));
        tokens.any(|listed| listed.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
    }

    pub(super) fn framing(&self) -> BodyFraming {
        let mut framing = BodyFraming::Unspecified;
        for (name, value) in self.headers() {
            let declared = match name {
                // Parsers disagree about folded lines and about whitespace before the colon.
                name if name.iter().any(u8::is_ascii_whitespace) => BodyFraming::Ambiguous,
                name if name.eq_ignore_ascii_case(b"transfer-encoding") => {
                    if value.eq_ignore_ascii_case(b"chunked") {
                        BodyFraming::Chunked
                    } else {
                        BodyFraming::Ambiguous
                    }
                }
                name if name.eq_ignore_ascii_case(b"content-length") => parse_content_length(value),
                _ => continue,
            };
            framing = if framing == BodyFraming::Unspecified || framing == declared {
                declared
            } else {
                BodyFraming::Ambiguous
            };
        }
        framing
    }
}

fn parse_content_length(value: &[u8]) -> BodyFraming {
    let digits = std::str::from_utf8(value).ok().filter(|value| value.bytes().all(|byte| byte.is_ascii_digit()));
    digits.and_then(|digits| digits.parse().ok()).map_or(BodyFraming::Ambiguous, BodyFraming::Length)
}

fn strip_carriage_return(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_end_at_first_empty_line() {
        for (bytes, len, target) in [
            ("GET /a HTTP/1.1\r\nHost: a\r\n\r\nrest", Some(28), "/a"),
            ("GET /a HTTP/1.0\n\nrest", Some(17), "/a"),
            ("\r\n\r\nGET /a HTTP/1.1\r\n\r\n", Some(23), "/a"),
            ("GET /a HTTP/1.1\r\nHost: a\r\n\r", None, ""),
            ("GET /a HTTP/1.1\r\n", None, ""),
            ("\r\n\r\n", None, ""),
            ("", None, ""),
        ] {
            let read = RawMessageHeaders::parse(bytes.as_bytes());
            assert_eq!(read.map(|(_, len)| len), len, "{bytes:?}");
            if let Some((head, _)) = read {
                assert_eq!(head.request_line().1, target.as_bytes());
            }
        }
    }

    #[test]
    fn header_lookup_ignores_case() {
        let text = b"GET / HTTP/1.1\r\nConnection: Keep-Alive,  Upgrade\r\nX:\r\nconnection: close\r\n\r\n";
        let (head, _) = RawMessageHeaders::parse(text).unwrap();
        assert!(
            head.header_contains_token("connection", "upgrade") && head.header_contains_token("Connection", "close")
        );
        assert!(!head.header_contains_token("connection", "keep"));
        assert_eq!(head.header_values("x").collect::<Vec<_>>(), [b""]);
        assert_eq!(RawMessageHeaders::parse(b"HTTP/1.1 407 Who\r\n\r\n").unwrap().0.status(), Some(407));
        assert_eq!(head.status(), None);
    }

    #[test]
    fn conflicting_or_malformed_length_headers_make_the_framing_ambiguous() {
        use BodyFraming::*;
        for (headers, framing) in [
            ("", Unspecified),
            ("Content-Length: 5\r\n", Length(5)),
            ("content-length:5\r\nContent-Length: 5\r\n", Length(5)),
            ("Transfer-Encoding: Chunked\r\n", Chunked),
            ("Content-Length: 5\r\nContent-Length: 6\r\n", Ambiguous),
            ("Content-Length: 5, 5\r\n", Ambiguous),
            ("Content-Length: +5\r\n", Ambiguous),
            ("Content-Length:\r\n", Ambiguous),
            ("Content-Length: 99999999999999999999999\r\n", Ambiguous),
            ("Content-Length: 5\r\nTransfer-Encoding: chunked\r\n", Ambiguous),
            ("Transfer-Encoding: gzip, chunked\r\n", Ambiguous),
            ("Content-Length : 5\r\n", Ambiguous),
            ("X: a\r\n Content-Length: 5\r\n", Ambiguous),
        ] {
            let text = format!("POST / HTTP/1.1\r\n{headers}\r\n");
            assert_eq!(RawMessageHeaders::parse(text.as_bytes()).unwrap().0.framing(), framing, "{headers:?}");
        }
    }
}
