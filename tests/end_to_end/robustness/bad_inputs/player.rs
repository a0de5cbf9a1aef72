//! Runs the client side of a case against a node and records the raw responses.

use std::io::Read;
use std::net::TcpStream;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::script::{self, Step};

/// The timeouts of the test client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timeouts {
    /// The timeout for the next byte.
    byte: Duration,
    /// The timeout for sending all requests and reading all responses on one connection.
    all: Duration,
}

impl Timeouts {
    pub(super) const ORDINARY: Self = Self { byte: Duration::from_secs(10), all: Duration::from_secs(30) };
    /// These timeouts are longer than the node's timeout for a silent client.
    pub(super) const SLOW_CASE: Self = Self { byte: Duration::from_secs(65), all: Duration::from_secs(65) };
    /// Short timeouts for the plain GET request that follows a test case with a stalled client or server.
    pub(super) const FOLLOW_UP_REQUEST: Self = Self { byte: Duration::from_secs(8), all: Duration::from_secs(8) };

    /// Returns the timeouts for a request of `request` bytes. Large requests get more time, because a debug build needs
    /// a second of CPU time to forward 20,000 chunks and twelve clients run at once.
    fn for_request_size(self, request: usize) -> Self {
        if request > ORDINARY_REQUEST_BYTES_MAX { Self::SLOW_CASE } else { self }
    }
}

/// The maximum size of an ordinary request, in bytes.
const ORDINARY_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// After a complete response, the test client stops reading if nothing more arrives for this long.
const TRAILING_DATA_TIMEOUT: Duration = Duration::from_millis(500);

/// The test client stops reading after this many bytes. A response larger than `INCREMENTAL_PARSE_BYTES_MAX` is parsed
/// only when it ends.
const RESPONSE_BYTES_MAX: usize = 30_000_000;
const INCREMENTAL_PARSE_BYTES_MAX: usize = 8_000_000;

/// Everything that the test client observed on one connection.
#[derive(Debug, Default)]
pub(super) struct ConnectionRecord {
    /// The target in the request line.
    pub(super) target: String,
    pub(super) responses: Vec<Response>,
    /// Received bytes that are not part of an HTTP response.
    pub(super) garbage: Vec<u8>,
    pub(super) data: Vec<u8>,
    /// Whether the node closed the connection.
    pub(super) closed: bool,
    pub(super) elapsed: Duration,
}

/// A final or interim response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) head: Vec<u8>,
    /// The headers, with lowercase names.
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
    pub(super) end: Completeness,
}

/// Whether a response is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Completeness {
    Whole,
    Cut,
    /// Completeness is unknown, because the body is delimited only by the end of the connection.
    Unknown,
}

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    pub(super) fn contains_text(&self, text: &str) -> bool {
        memchr::memmem::find(&self.body, &script::latin1(text)).is_some()
    }
}

impl ConnectionRecord {
    /// Returns the first response that is not an interim one.
    pub(super) fn final_response(&self) -> Option<&Response> {
        self.responses.iter().find(|response| response.status >= 200)
    }
}

/// Opens a connection, runs the script and reads until no more data is expected.
pub(super) fn run_client_script(node: &str, text: &str, timeout: Timeouts) -> ConnectionRecord {
    run_exchange(node, &script::parse(text), timeout)
}

/// Opens a connection to the node, runs the parsed script `steps`, and reads until no more data is expected.
pub(super) fn run_exchange(node: &str, steps: &[Step], timeout: Timeouts) -> ConnectionRecord {
    let start = Instant::now();
    let sent: String = steps.iter().flat_map(Step::bytes).map(|b| char::from(*b)).collect();
    let first_line = sent.split('\r').next().unwrap_or_default();
    let mut exchange = ConnectionRecord {
        target: first_line.split(' ').nth(1).unwrap_or_default().to_owned(),
        ..ConnectionRecord::default()
    };
    let Ok(stream) = TcpStream::connect(node) else {
        exchange.closed = true;
        return exchange;
    };
    stream.set_nodelay(true).expect("TCP_NODELAY can be set");
    let mut write_stream = stream.try_clone().expect("a descriptor");
    let (cancel_sender, cancelled) = mpsc::channel();
    let delays_reading = steps.iter().any(|step| matches!(step, Step::NoRead(_)));
    // A client that has announced its last request waits for the node to close the connection.
    let waits_for_close = sent.contains("Connection: close") || steps.contains(&Step::Finish);
    let steps = steps.to_vec();
    let writer = std::thread::spawn(move || drop(script::run_script(&steps, &mut write_stream, &cancelled)));
    let writer =
        if delays_reading { writer.join().map(|()| None).expect("the writer did not panic") } else { Some(writer) };
    let head_only = first_line.starts_with("HEAD ");
    exchange.read(&stream, timeout.for_request_size(sent.len()), waits_for_close, head_only);
    let _ = script::reset_on_close(&stream);
    drop(cancel_sender);
    let _ = stream.shutdown(std::net::Shutdown::Both);
    writer.into_iter().for_each(|writer| writer.join().expect("the writer did not panic"));
    (exchange.responses, exchange.garbage) = parse_responses(&exchange.data, head_only);
    exchange.elapsed = start.elapsed();
    exchange
}

impl ConnectionRecord {
    fn read(&mut self, mut stream: &TcpStream, timeout: Timeouts, waits_for_close: bool, head_only: bool) {
        let deadline = Instant::now() + timeout.all;
        let mut block = vec![0; 1 << 16];
        let mut wait = timeout.byte;
        while self.data.len() < RESPONSE_BYTES_MAX && Instant::now() < deadline {
            stream.set_read_timeout(Some(wait)).expect("a timeout");
            match stream.read(&mut block) {
                Ok(0) => {
                    self.closed = true;
                    return;
                }
                Ok(len) => self.data.extend_from_slice(&block[..len]),
                Err(error) if matches!(error.kind(), std::io::ErrorKind::WouldBlock) => return,
                Err(_) => {
                    self.closed = true;
                    return;
                }
            }
            if !waits_for_close && self.data.len() < INCREMENTAL_PARSE_BYTES_MAX {
                let (responses, _) = parse_responses(&self.data, head_only);
                let done = responses.last().is_some_and(|last| last.end == Completeness::Whole && last.status >= 200);
                wait = if done { TRAILING_DATA_TIMEOUT } else { timeout.byte };
            }
        }
    }
}

/// Splits a byte stream into responses. Also returns any trailing bytes that are not a response.
fn parse_responses(mut data: &[u8], head_only: bool) -> (Vec<Response>, Vec<u8>) {
    let mut found = Vec::new();
    while !data.is_empty() {
        let Some(mut response) = parse_head(data) else { return (found, data.to_vec()) };
        data = &data[response.head.len()..];
        let whole_head = response.head.ends_with(b"\r\n\r\n");
        let chunked = response.header("transfer-encoding").is_some_and(|v| v.eq_ignore_ascii_case("chunked"));
        let length = response.header("content-length").and_then(|v| v.parse::<usize>().ok());
        let bodiless = response.status < 200 || matches!(response.status, 204 | 304) || head_only;
        let taken = match length {
            _ if !whole_head => 0,
            _ if bodiless => {
                response.end = Completeness::Whole;
                0
            }
            _ if chunked => {
                let (body, taken, whole) = parse_chunks(data);
                response.end = if whole { Completeness::Whole } else { Completeness::Cut };
                response.body = body;
                if whole { taken } else { data.len() }
            }
            Some(length) => {
                let taken = length.min(data.len());
                response.body = data[..taken].to_vec();
                response.end = if taken == length { Completeness::Whole } else { Completeness::Cut };
                taken
            }
            None => {
                response.body = data.to_vec();
                response.end = Completeness::Unknown;
                data.len()
            }
        };
        data = &data[taken..];
        found.push(response);
    }
    (found, Vec::new())
}

/// Parses a status line and headers. If the empty line after the headers is missing, the response counts as truncated.
/// Returns `None` if `data` is not an HTTP response.
fn parse_head(data: &[u8]) -> Option<Response> {
    let end = data.windows(4).position(|w| w == b"\r\n\r\n").map_or(data.len(), |at| at + 4);
    let head = &data[..end];
    let text: String = head.iter().map(|b| char::from(*b)).collect();
    let mut lines = text.split("\r\n");
    let line = lines.next()?;
    let rest = line.strip_prefix("HTTP/1.1 ").or_else(|| line.strip_prefix("HTTP/1.0 "))?;
    let status = rest.get(..3)?.parse().ok().filter(|_| matches!(rest.as_bytes().get(3), None | Some(b' ')))?;
    let headers = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    Some(Response { status, head: head.to_vec(), headers, body: Vec::new(), end: Completeness::Cut })
}

/// Decodes a chunked body. Returns the content, the number of bytes consumed and whether the last chunk has arrived.
fn parse_chunks(data: &[u8]) -> (Vec<u8>, usize, bool) {
    let mut body = Vec::new();
    let mut at = 0;
    let line_end = |at: usize| data.get(at..)?.windows(2).position(|w| w == b"\r\n").map(|len| at + len);
    while let Some(end) = line_end(at) {
        let line = String::from_utf8_lossy(&data[at..end]);
        let Ok(size) = usize::from_str_radix(line.split(';').next().unwrap_or_default(), 16) else { break };
        at = end + 2;
        if size == 0 {
            // Skip the trailer lines up to the empty line.
            while let Some(end) = line_end(at) {
                let empty = end == at;
                at = end + 2;
                if empty {
                    return (body, at, true);
                }
            }
            break;
        }
        body.extend_from_slice(&data[at..data.len().min(at.saturating_add(size))]);
        if data.get(at + size..at + size + 2) != Some(b"\r\n") {
            break;
        }
        at += size + 2;
    }
    (body, at, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_stream_is_split_into_responses() {
        let data = b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 502 No\r\n\
                 Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut";
        let (found, garbage) = parse_responses(data, false);
        let summary: Vec<_> = found.iter().map(|a| (a.status, a.body.as_slice(), a.end)).collect();
        assert_eq!(
            summary,
            [
                (103, b"".as_slice(), Completeness::Whole),
                (200, b"ok", Completeness::Whole),
                (502, b"ab", Completeness::Whole),
                (200, b"cut", Completeness::Cut)
            ]
        );
        assert!(garbage.is_empty());
        assert_eq!(parse_responses(b"HTTP/1.1 204 No\r\n\r\nSSH-2.0", false).1, b"SSH-2.0");
        let unfinished = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nab";
        assert_eq!(parse_responses(unfinished, false).0[0].end, Completeness::Cut);
    }
}
