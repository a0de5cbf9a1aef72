//! A pure state machine that finds the end of a relayed request and its response, so that the next request on the
//! connection can be routed separately.
//!
//! If the end of a message is ambiguous, parsing stops, and all further bytes are relayed for the central proxy to
//! interpret. The optional strict mode prevents request smuggling: it forwards unparsed bytes from the client only
//! through an established tunnel.

use std::borrow::Cow;

use super::head::{self, BodyFraming, RawMessageHeaders};

#[derive(Debug)]
pub struct MessageBoundaryTracker {
    request: BodyParserState,
    response: ResponseState,
    is_head: bool,
    is_connect: bool,
    is_unparsed: bool,
    /// Whether bytes that the node has not parsed must never be forwarded to the central proxy. The restriction ends
    /// once a tunnel is established.
    is_strict: bool,
    /// Whether the request or the response announces the end of the connection.
    is_last: bool,
}

#[derive(Debug)]
enum ResponseState {
    /// The response headers received so far.
    Head(Vec<u8>),
    Body(BodyParserState),
}

#[derive(Debug, PartialEq, Eq)]
enum BodyParserState {
    Length(u64),
    Chunks(ChunkedParserState),
    /// The body ends when the connection closes.
    Rest,
}

/// The parser state within a chunked body (RFC 9112, section 7.1). In the `LineFeed` states, the parser has read a
/// line's carriage return, and expects the line feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkedParserState {
    /// The parser is reading a chunk size. The value is the number formed by the digits read so far.
    Size(Option<u64>),
    /// The parser is skipping the rest of the line after a chunk size. The value is that size.
    Extension(u64),
    SizeLineFeed(u64),
    Data(u64),
    DataEnd,
    DataLineFeed,
    /// The parser is reading a trailer line. The flag is true while the line is empty.
    Trailer(bool),
    TrailerLineFeed(bool),
    Done,
}

impl MessageBoundaryTracker {
    pub(super) fn for_request(request: &RawMessageHeaders<'_>) -> Self {
        let (method, ..) = request.request_line();
        let body = BodyParserState::from_framing(request.framing(), BodyParserState::Length(0));
        Self {
            is_unparsed: body.is_none(),
            request: body.unwrap_or(BodyParserState::Rest),
            response: ResponseState::Head(Vec::new()),
            is_head: method == b"HEAD",
            is_connect: method == b"CONNECT",
            is_strict: false,
            is_last: request.ends_connection(),
        }
    }

    /// Starts tracking a request and its response in strict mode. To prevent request smuggling, this mode forwards
    /// unparsed client bytes only through an established tunnel. Returns `None` if the length of `request` is
    /// ambiguous.
    pub fn for_unambiguous_request(request: &RawMessageHeaders<'_>) -> Option<Self> {
        request.is_unambiguous_request().then(|| Self { is_strict: true, ..Self::for_request(request) })
    }

    pub(super) fn forbids_unparsed_forwarding(&self) -> bool {
        self.is_strict
    }

    /// Returns whether the request and its response are complete, and the client may send another request on the same
    /// connection.
    pub fn permits_next_request(&self) -> bool {
        self.is_complete() && !self.is_last
    }

    /// Creates the state for a connection whose bytes are all relayed to the central proxy without being parsed.
    pub(super) fn without_parsing() -> Self {
        let request = BodyParserState::Rest;
        let response = ResponseState::Head(Vec::new());
        Self {
            request,
            response,
            is_head: false,
            is_connect: false,
            is_unparsed: true,
            is_strict: false,
            is_last: true,
        }
    }

    /// Returns whether parsing has stopped because of a tunnel, a protocol upgrade or ambiguous framing.
    pub fn is_relaying_unparsed(&self) -> bool {
        self.is_unparsed
    }

    /// Returns whether both the request and the response are complete.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_unparsed
            && self.request.is_done()
            && matches!(&self.response, ResponseState::Body(body) if body.is_done())
    }

    /// Parses the next bytes from the client, and returns how many of them may be forwarded to the central proxy as
    /// part of the current request.
    pub fn consume_request_bytes(&mut self, bytes: &[u8]) -> usize {
        match self.request.consume(bytes) {
            Some(consumed) if !self.is_unparsed => consumed,
            _ => {
                self.is_unparsed = true;
                if self.is_strict { 0 } else { bytes.len() }
            }
        }
    }

    /// Parses the next response bytes from the central proxy, to find where the response ends.
    pub fn consume_response_bytes(&mut self, mut bytes: &[u8]) {
        while !self.is_unparsed && !bytes.is_empty() {
            let consumed = match &mut self.response {
                ResponseState::Body(body) => body.consume(bytes).filter(|consumed| *consumed > 0),
                ResponseState::Head(buffered) => {
                    let before = buffered.len();
                    let all: Cow<'_, [u8]> =
                        if before == 0 { bytes.into() } else { [buffered.as_slice(), bytes].concat().into() };
                    match RawMessageHeaders::parse(&all) {
                        Some((head, len)) => self.handle_response_headers(&head).then_some(len - before),
                        None if all.len() < head::MESSAGE_HEAD_BYTES_MAX => {
                            *buffered = all.into_owned();
                            return;
                        }
                        None => None,
                    }
                }
            };
            match consumed {
                Some(consumed) => bytes = &bytes[consumed..],
                None => self.is_unparsed = true,
            }
        }
    }

    /// Handles the response headers. Returns false if the following bytes cannot be parsed.
    fn handle_response_headers(&mut self, head: &RawMessageHeaders<'_>) -> bool {
        let body = match head.status() {
            None => None,
            Some(status) if status == 101 || (self.is_connect && (200..300).contains(&status)) => {
                self.is_strict = false;
                None
            }
            // An interim (1xx) response is followed by another response to the same request.
            Some(100..=199) => {
                self.response = ResponseState::Head(Vec::new());
                return true;
            }
            Some(204 | 304) => Some(BodyParserState::Length(0)),
            Some(_) if self.is_head => Some(BodyParserState::Length(0)),
            Some(_) => BodyParserState::from_framing(head.framing(), BodyParserState::Rest),
        };
        self.is_last |= head.ends_connection();
        let is_unambiguous = body.is_some();
        self.response = ResponseState::Body(body.unwrap_or(BodyParserState::Rest));
        is_unambiguous
    }
}

impl BodyParserState {
    fn from_framing(framing: BodyFraming, default: Self) -> Option<Self> {
        match framing {
            BodyFraming::Unspecified => Some(default),
            BodyFraming::Length(length) => Some(Self::Length(length)),
            BodyFraming::Chunked => Some(Self::Chunks(ChunkedParserState::Size(None))),
            BodyFraming::Ambiguous => None,
        }
    }

    fn is_done(&self) -> bool {
        matches!(self, Self::Length(0) | Self::Chunks(ChunkedParserState::Done))
    }

    /// Returns how many of `bytes` belong to the body, or `None` if the encoding is invalid.
    fn consume(&mut self, bytes: &[u8]) -> Option<usize> {
        match self {
            Self::Rest => Some(bytes.len()),
            Self::Length(remaining) => Some(consume_remaining_length(remaining, bytes)),
            Self::Chunks(chunks) => chunks.consume(bytes),
        }
    }
}

fn consume_remaining_length(remaining: &mut u64, bytes: &[u8]) -> usize {
    let consumed = usize::try_from(*remaining).unwrap_or(usize::MAX).min(bytes.len());
    *remaining -= consumed as u64;
    consumed
}

impl ChunkedParserState {
    fn consume(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut offset = 0;
        while offset < bytes.len() && *self != Self::Done {
            if let Self::Data(remaining) = self {
                offset += consume_remaining_length(remaining, &bytes[offset..]);
                if *remaining == 0 {
                    *self = Self::DataEnd;
                }
                continue;
            }
            *self = self.next_state(bytes[offset])?;
            offset += 1;
        }
        Some(offset)
    }

    fn next_state(self, byte: u8) -> Option<Self> {
        Some(match (self, byte) {
            (Self::Size(size), b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F') => {
                let digit = char::from(byte).to_digit(16)?;
                Self::Size(Some(size.unwrap_or(0).checked_mul(16)? + u64::from(digit)))
            }
            (Self::SizeLineFeed(0) | Self::TrailerLineFeed(false), b'\n') => Self::Trailer(true),
            (Self::SizeLineFeed(size), b'\n') => Self::Data(size),
            (Self::DataLineFeed, b'\n') => Self::Size(None),
            (Self::TrailerLineFeed(true), b'\n') => Self::Done,
            // Parsers disagree about whether a bare line feed ends a line, and therefore about where the body ends.
            (_, b'\n') => return None,
            (Self::Size(Some(size)) | Self::Extension(size), b'\r') => Self::SizeLineFeed(size),
            (Self::Size(Some(size)), b';' | b' ' | b'\t') | (Self::Extension(size), _) => Self::Extension(size),
            (Self::DataEnd, b'\r') => Self::DataLineFeed,
            (Self::Trailer(is_empty), b'\r') => Self::TrailerLineFeed(is_empty),
            (Self::Trailer(_), _) => Self::Trailer(false),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tracker_for_request(request: &str) -> MessageBoundaryTracker {
        MessageBoundaryTracker::for_request(&RawMessageHeaders::parse(request.as_bytes()).unwrap().0)
    }

    /// Feeds a request body and a response to the parser, `chunk_size` bytes at a time. Returns the number of request
    /// body bytes that may be forwarded, and a label for the parser's final state.
    fn feed_request_and_response(
        request: &str,
        body: &str,
        response: &str,
        chunk_size: usize,
    ) -> (usize, &'static str) {
        let mut exchange = tracker_for_request(request);
        let consumed = body.as_bytes().chunks(chunk_size).map(|bytes| exchange.consume_request_bytes(bytes)).sum();
        response.as_bytes().chunks(chunk_size).for_each(|bytes| exchange.consume_response_bytes(bytes));
        let state = match (exchange.is_relaying_unparsed(), exchange.is_complete()) {
            (true, _) => "open",
            (_, true) => "complete",
            _ => "goes on",
        };
        (consumed, state)
    }

    const GET_REQUEST: &str = "GET http://a/ HTTP/1.1\r\nHost: a\r\n\r\n";
    const CHUNKED_POST_REQUEST: &str = "POST http://a/ HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";

    #[test]
    fn exchange_completes_when_request_and_response_end() {
        let upload = "POST http://a/ HTTP/1.1\r\nContent-Length: 4\r\n\r\n";
        let head = "HEAD http://a/ HTTP/1.1\r\n\r\n";
        let connect = "CONNECT a:443 HTTP/1.1\r\n\r\n";
        for (request, body, response, expected) in [
            (GET_REQUEST, "", "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", (0, "complete")),
            (GET_REQUEST, "", "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab", (0, "goes on")),
            (GET_REQUEST, "", "HTTP/1.1 200 OK\r\n\r\nuntil the end", (0, "goes on")),
            (GET_REQUEST, "", "HTTP/1.1 304 Not Modified\r\nContent-Length: 3\r\n\r\n", (0, "complete")),
            (GET_REQUEST, "", "HTTP/1.1 103 Early\r\n\r\nHTTP/1.1 204 No\r\n\r\n", (0, "complete")),
            (GET_REQUEST, "", "HTTP/1.1 101 Switching Protocols\r\n\r\nanything", (0, "open")),
            (GET_REQUEST, "", "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\nmore", (0, "open")),
            (GET_REQUEST, "", "<html>of HTTP/0.9\n\n", (0, "open")),
            (head, "", "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n", (0, "complete")),
            (connect, "", "HTTP/1.1 200 Connection established\r\n\r\n", (0, "open")),
            (connect, "", "HTTP/1.1 407 Who\r\nContent-Length: 1\r\n\r\n!", (0, "complete")),
            (upload, "abcdGET", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No\r\n\r\n", (4, "complete")),
            (upload, "abc", "HTTP/1.1 413 Large\r\nContent-Length: 0\r\n\r\n", (3, "goes on")),
            (CHUNKED_POST_REQUEST, "3;x=y\r\nabc\r\nA\r\n0123456789\r\n0\r\nT: t\r\n\r\nGET", "", (38, "goes on")),
            (
                CHUNKED_POST_REQUEST,
                "0\r\n\r\n",
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
                (5, "complete"),
            ),
        ] {
            for chunk_size in [1, 2, 7, 1000] {
                assert_eq!(
                    feed_request_and_response(request, body, response, chunk_size),
                    expected,
                    "{request:?} {body:?} {response:?} by {chunk_size}"
                );
            }
        }
    }

    #[test]
    fn ambiguous_framing_makes_the_exchange_relay_bytes_unparsed() {
        assert!(
            tracker_for_request("POST http://a/ HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n")
                .is_relaying_unparsed()
        );
        for body in ["x\r\n", "\r\n", "3\r\nabcd", "-1\r\n", "0\r\n\r\r\n", "fffffffffffffffff\r\n"] {
            assert_eq!(feed_request_and_response(CHUNKED_POST_REQUEST, body, "", 1), (body.len(), "open"), "{body:?}");
        }
        let endless = "x".repeat(head::MESSAGE_HEAD_BYTES_MAX);
        assert_eq!(
            feed_request_and_response(GET_REQUEST, "", &format!("HTTP/1.1 200 OK\r\nX: {endless}"), 1000).1,
            "open"
        );
    }

    #[test]
    fn chunked_line_without_crlf_is_ambiguous() {
        for body in ["0\r\n\n\r\n\r\n", "0\r\nT: t\n\r\n\r\n", "0\r\nT: \rt", "1\n", "1;x\n", "1\rx", "1\r\na\n"] {
            assert_eq!(feed_request_and_response(CHUNKED_POST_REQUEST, body, "", 1).1, "open", "{body:?}");
        }
    }

    #[test]
    fn smuggling_protection_forwards_unparsed_client_bytes_only_through_a_tunnel() {
        let connect = "CONNECT a:443 HTTP/1.1\r\n\r\n";
        for (request, response, passed) in [
            (CHUNKED_POST_REQUEST, "", 0),
            (GET_REQUEST, "HTTP/1.1 200 OK\r\nX: a\r\n b\r\n\r\n", 0),
            (connect, "HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\nmore", 0),
            (connect, "HTTP/1.1 200 OK\r\n\r\n", GET_REQUEST.len()),
            (GET_REQUEST, "HTTP/1.1 101 Switching Protocols\r\n\r\n", GET_REQUEST.len()),
        ] {
            let mut exchange = MessageBoundaryTracker::for_unambiguous_request(
                &RawMessageHeaders::parse(request.as_bytes()).unwrap().0,
            )
            .unwrap();
            exchange.consume_response_bytes(response.as_bytes());
            assert_eq!(
                (exchange.consume_request_bytes(GET_REQUEST.as_bytes()), exchange.is_relaying_unparsed()),
                (passed, true),
                "{response:?}"
            );
        }
    }

    proptest! {
        /// The end of a chunked body is found at the same byte regardless of how the input is split.
        #[test]
        fn chunked_body_ends_at_the_same_byte_however_the_input_is_split(body in "[0-3ax;\r\n]{0,40}", cut in 1usize..9) {
            prop_assert_eq!(feed_request_and_response(CHUNKED_POST_REQUEST, &body, "", cut), feed_request_and_response(CHUNKED_POST_REQUEST, &body, "", 1000));
        }

        #[test]
        fn arbitrary_response_does_not_panic(response in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut exchange = tracker_for_request(GET_REQUEST);
            exchange.consume_response_bytes(&response);
        }
    }
}
