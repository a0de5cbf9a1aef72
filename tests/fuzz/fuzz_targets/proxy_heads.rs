//! Checks the message boundaries that a node finds in front of a central proxy. The input is a request, followed by its
//! response.
#![cfg_attr(fuzzing, no_main)]

use httparse::{EMPTY_HEADER, Header, Status};
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use imirror_fuzz::{assert_hyper_ends_request_at, parse_with_hyper, piece_size};
use imirror_server::fuzzing::{MessageBoundaryTracker, RawMessageHeaders};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    compare_with_httparse(input);
    let Some((head, head_len)) = RawMessageHeaders::parse(input) else { return };
    assert!(RawMessageHeaders::parse(&input[..head_len - 1]).is_none());

    let rest = &input[head_len..];
    let exchange = track(&head, rest, usize::MAX);
    assert_eq!(track(&head, rest, piece_size(input)), exchange);
    let Some(Exchange { request_body_len, .. }) = exchange else { return };
    compare_with_httparse(&rest[request_body_len..]);
    // If the node and the central proxy disagree about the end of a request, a client can smuggle in another request.
    if parse_with_hyper(input).is_some() {
        assert_hyper_ends_request_at(input, head_len + request_body_len);
    }
});

#[derive(Debug, PartialEq)]
struct Exchange {
    request_body_len: usize,
    is_relaying_unparsed: bool,
    permits_next_request: bool,
}

/// Tracks the bytes after a request's headers. Returns `None` if the end of the request is ambiguous.
fn track(head: &RawMessageHeaders<'_>, bytes: &[u8], piece_size: usize) -> Option<Exchange> {
    let mut tracker = MessageBoundaryTracker::for_unambiguous_request(head)?;
    let request_body_len = bytes.chunks(piece_size).map(|piece| tracker.consume_request_bytes(piece)).sum();
    if tracker.is_relaying_unparsed() {
        return None;
    }
    bytes[request_body_len..].chunks(piece_size).for_each(|piece| tracker.consume_response_bytes(piece));
    Some(Exchange {
        request_body_len,
        is_relaying_unparsed: tracker.is_relaying_unparsed(),
        permits_next_request: tracker.permits_next_request(),
    })
}

/// If httparse accepts `message` as a request or a response, asserts that the node finds the same headers.
fn compare_with_httparse(message: &[u8]) {
    let compare = |headers: &[Header<'_>], len: usize| {
        let expected: Vec<_> = headers.iter().map(|header| (header.name.as_bytes(), header.value)).collect();
        let found = RawMessageHeaders::parse(message).map(|(head, len)| (head.headers().collect::<Vec<_>>(), len));
        assert_eq!(found, Some((expected, len)));
    };
    let mut headers = [EMPTY_HEADER; 32];
    let mut request = httparse::Request::new(&mut headers);
    if let Ok(Status::Complete(len)) = request.parse(message) {
        compare(request.headers, len);
    }
    let mut response = httparse::Response::new(&mut headers);
    if let Ok(Status::Complete(len)) = response.parse(message) {
        compare(response.headers, len);
        assert_eq!(RawMessageHeaders::parse(message).and_then(|(head, _)| head.status()), response.code);
    }
}
