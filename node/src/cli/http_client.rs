//! The blocking HTTP/1.1 client with which the command line queries a node, over TCP or a Unix socket. The caller opens
//! the stream and sets its timeouts.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};

/// The maximum size of a response's status line and headers, in bytes.
const RESPONSE_HEADERS_BYTES_MAX: u64 = 16 * 1024;

/// The maximum number of headers in a response.
const RESPONSE_HEADER_COUNT_MAX: usize = 64;

/// The maximum size of a response body, in bytes.
const RESPONSE_BODY_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NodeResponse {
    pub(super) status: u16,
    /// The `Cache-Status` header, or an empty string.
    pub(super) cache_status: String,
    pub(super) body: Vec<u8>,
}

/// Sends a request without a body, and reads the response. The stream can then be used for another request.
///
/// # Errors
/// Fails with `UnexpectedEof` if the response is incomplete, and with `InvalidData` if it is malformed, is too large or
/// has no `Content-Length`, which a node always sends. The stream is unusable after an error.
pub(super) fn send_request<S: Read + Write>(
    stream: &mut BufReader<S>,
    method: &str,
    path: &str,
    host: &str,
) -> io::Result<NodeResponse> {
    stream.get_mut().write_all(format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
    read_response(stream)
}

/// Sends a PUT request whose body `write_body` writes, and reads the response.
pub(super) fn send_upload<S: Read + Write>(
    stream: &mut BufReader<S>,
    path: &str,
    write_body: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<NodeResponse> {
    let out = stream.get_mut();
    out.write_all(format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n").as_bytes())?;
    let sent = write_body(&mut ChunkedWriter(&mut *out)).and_then(|()| out.write_all(b"0\r\n\r\n"));
    // A node that refuses the body responds and closes the connection, and its response explains the failure better.
    read_response(stream).map_err(|error| sent.err().unwrap_or(error))
}

/// Writes each buffer as one chunk of a chunked HTTP body.
struct ChunkedWriter<W>(W);

impl<W: Write> Write for ChunkedWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // An empty chunk would end the body.
        if !bytes.is_empty() {
            let size = format!("{:x}\r\n", bytes.len());
            [size.as_bytes(), bytes, b"\r\n"].iter().try_for_each(|part| self.0.write_all(part))?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn read_response(stream: &mut impl BufRead) -> io::Result<NodeResponse> {
    let (response, length) = read_headers_and_length(&mut stream.by_ref().take(RESPONSE_HEADERS_BYTES_MAX))?;
    let mut body = Vec::new();
    if stream.take(length).read_to_end(&mut body)? as u64 != length {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(NodeResponse { body, ..response })
}

fn read_headers_and_length(stream: &mut impl BufRead) -> io::Result<(NodeResponse, u64)> {
    let mut received = Vec::new();
    while stream.read_until(b'\n', &mut received)? > 0 {
        let mut headers = [httparse::EMPTY_HEADER; RESPONSE_HEADER_COUNT_MAX];
        let mut response = httparse::Response::new(&mut headers);
        if response.parse(&received).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?.is_complete() {
            let header = |name: &str| {
                str::from_utf8(response.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?.value).ok()
            };
            let length = header("content-length").and_then(|length| length.parse().ok());
            let length = length.filter(|length| *length <= RESPONSE_BODY_BYTES_MAX);
            let cache_status = header("cache-status").unwrap_or_default().to_owned();
            let response = response.code.map(|status| NodeResponse { status, cache_status, body: Vec::new() });
            return response.zip(length).ok_or_else(|| ErrorKind::InvalidData.into());
        }
    }
    Err(ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_responses_are_read_from_one_stream() {
        let mut stream: &[u8] =
            b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nokHTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(
            read_response(&mut stream).unwrap(),
            NodeResponse { status: 200, body: b"ok".into(), ..Default::default() }
        );
        assert_eq!(
            read_response(&mut stream).unwrap(),
            NodeResponse { status: 404, body: Vec::new(), ..Default::default() }
        );
    }

    #[test]
    fn incomplete_malformed_and_oversized_responses_are_rejected() {
        let endless_header = format!("HTTP/1.1 200 OK\r\nX: {}\r\nContent-Length: 0\r\n\r\n", "x".repeat(20_000));
        for (response, kind) in [
            ("", ErrorKind::UnexpectedEof),
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n[1]", ErrorKind::UnexpectedEof),
            (&endless_header, ErrorKind::UnexpectedEof),
            ("HTTP/1.1 200 OK\r\n\r\n[1]", ErrorKind::InvalidData),
            ("HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n[1]", ErrorKind::InvalidData),
            ("220 mail.example.org ESMTP\r\n", ErrorKind::InvalidData),
        ] {
            assert_eq!(read_response(&mut response.as_bytes()).unwrap_err().kind(), kind, "{response:?}");
        }
    }
}
