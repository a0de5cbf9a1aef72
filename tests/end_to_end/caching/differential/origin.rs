//! An origin that imitates the behaviour of unusual servers.

use std::collections::HashMap;
use std::io::{BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use imirror_tests::origin::{RecordedRequest, read_request};

/// The content, headers and quirks with which the test origin serves one path.
#[derive(Debug, Clone)]
pub(super) struct PathBehaviour {
    pub(super) content: Content,
    pub(super) status: u16,
    pub(super) etag: Option<String>,
    pub(super) modified: Option<&'static str>,
    /// Additional header lines.
    pub(super) headers: Vec<&'static str>,
    pub(super) end: BodyEnd,
    pub(super) has_ranges: bool,
    /// If set, the path redirects with this status to a location under [`REDIRECT_TARGET_PREFIX`].
    pub(super) redirect_status: Option<u16>,
    /// The length of a pause in the middle of the body.
    pub(super) pause: Duration,
    /// Whether the server uses HTTP/1.0 where the other properties allow it.
    pub(super) is_http_1_0: bool,
}

const REDIRECT_TARGET_PREFIX: &str = "/moved";

/// File content whose `Debug` output shows only its size.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Content(pub(super) Vec<u8>);

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// How the end of the body is signalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyEnd {
    Length,
    Chunks,
    Connection,
    /// The `Cut` variants are like `Length`, `Chunks` and `Connection`, but the connection closes halfway.
    CutLength,
    CutChunks,
    CutConnection,
}

#[derive(Default)]
struct OriginState {
    served: HashMap<String, PathBehaviour>,
    known: HashMap<String, Vec<Vec<u8>>>,
}

/// The test origin. It runs until the process exits.
#[derive(Clone)]
pub(super) struct QuirkyOrigin {
    address: String,
    shared: Arc<Mutex<OriginState>>,
}

impl QuirkyOrigin {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let origin = Self { address: listener.local_addr().unwrap().to_string(), shared: Arc::default() };
        let served = origin.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let origin = served.clone();
                // Ignore I/O errors, because clients are allowed to disconnect early.
                std::thread::spawn(move || origin.serve(stream).unwrap_or_default());
            }
        });
        origin
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn put(&self, path: &str, server: PathBehaviour) {
        let mut shared = self.shared.lock().unwrap();
        shared.known.entry(path.into()).or_default().push(server.content.0.clone());
        shared.served.insert(path.into(), server);
    }

    /// Returns the current content of a path, all versions served so far, and whether the response is truncated.
    pub(super) fn contents(&self, path: &str) -> (Vec<u8>, Vec<Vec<u8>>, bool) {
        let shared = self.shared.lock().unwrap();
        let server = &shared.served[path];
        (server.content.0.clone(), shared.known[path].clone(), server.truncates_body())
    }

    fn serve(&self, stream: TcpStream) -> std::io::Result<()> {
        let mut reader = BufReader::new(stream);
        while let Some(RecordedRequest { method, path, headers, .. }) = read_request(&mut reader) {
            let original_path = path.strip_prefix(REDIRECT_TARGET_PREFIX).unwrap_or(&path);
            let server = self.shared.lock().unwrap().served.get(original_path).cloned();
            let is_reusable = match server {
                Some(PathBehaviour { redirect_status: Some(status), .. }) if original_path == path => {
                    let location = format!("Location: http://{}{REDIRECT_TARGET_PREFIX}{path}", self.address);
                    let head = format!("HTTP/1.1 {status} Moved\r\n{location}\r\nContent-Length: 0\r\n\r\n");
                    reader.get_mut().write_all(head.as_bytes())?;
                    true
                }
                Some(server) => server.respond(reader.get_mut(), &method, &headers)?,
                None => {
                    reader.get_mut().write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")?;
                    true
                }
            };
            if !is_reusable {
                break;
            }
        }
        Ok(())
    }
}

impl PathBehaviour {
    fn truncates_body(&self) -> bool {
        matches!(self.end, BodyEnd::CutLength | BodyEnd::CutChunks | BodyEnd::CutConnection)
    }

    /// Sends a response and returns whether the connection can be reused.
    fn respond(
        &self,
        out: &mut TcpStream,
        method: &str,
        request_headers: &HashMap<String, String>,
    ) -> std::io::Result<bool> {
        let mut head = String::new();
        self.etag.iter().for_each(|tag| head += &format!("ETag: {tag}\r\n"));
        self.modified.iter().for_each(|date| head += &format!("Last-Modified: {date}\r\n"));
        self.headers.iter().for_each(|line| head += &format!("{line}\r\n"));
        let header = |name: &str| request_headers.get(name).map(String::as_str);
        let is_unmodified = match header("if-none-match") {
            Some(tags) => self.etag.as_ref().is_some_and(|tag| tags.contains(tag.trim_start_matches("W/"))),
            None => header("if-modified-since").is_some_and(|date| Some(date) == self.modified),
        };
        if is_unmodified && self.status == 200 {
            out.write_all(format!("HTTP/1.1 304 Not Modified\r\n{head}\r\n").as_bytes())?;
            return Ok(true);
        }
        let body = &self.content.0;
        let is_current = header("if-range")
            .is_none_or(|validator| Some(validator) == self.modified || Some(validator) == self.etag.as_deref());
        let range = header("range").filter(|_| self.has_ranges && is_current && self.status == 200);
        let first = range.and_then(|range| range.strip_prefix("bytes=")?.split('-').next()?.parse::<usize>().ok());
        let last = range.and_then(|range| range.split('-').nth(1)?.parse::<usize>().ok());
        let (status, part) = match first {
            Some(first) if first >= body.len() => {
                let head =
                    format!("HTTP/1.1 416 No\r\nContent-Range: bytes */{}\r\nContent-Length: 0\r\n\r\n", body.len());
                out.write_all(head.as_bytes())?;
                return Ok(true);
            }
            Some(first) => {
                let end = last.map_or(body.len(), |last| (last + 1).min(body.len()));
                head += &format!("Content-Range: bytes {first}-{}/{}\r\n", end - 1, body.len());
                (206, &body[first..end])
            }
            None => (self.status, &body[..]),
        };
        let framing = match self.end {
            BodyEnd::Length | BodyEnd::CutLength => format!("Content-Length: {}\r\n", part.len()),
            BodyEnd::Chunks | BodyEnd::CutChunks => "Transfer-Encoding: chunked\r\n".into(),
            BodyEnd::Connection | BodyEnd::CutConnection => "Connection: close\r\n".into(),
        };
        let is_chunked = matches!(self.end, BodyEnd::Chunks | BodyEnd::CutChunks);
        let minor = u8::from(!self.is_http_1_0 || is_chunked);
        out.write_all(format!("HTTP/1.{minor} {status} Said\r\n{head}{framing}\r\n").as_bytes())?;
        if method == "HEAD" {
            return Ok(minor == 1 && !matches!(self.end, BodyEnd::Connection | BodyEnd::CutConnection));
        }
        let (first, second) = part.split_at(part.len() / 2);
        send(out, first, is_chunked)?;
        if self.truncates_body() {
            return Ok(false);
        }
        std::thread::sleep(self.pause);
        send(out, second, is_chunked)?;
        if is_chunked {
            out.write_all(b"0\r\n\r\n")?;
        }
        Ok(minor == 1 && self.end != BodyEnd::Connection)
    }
}

fn send(out: &mut TcpStream, bytes: &[u8], is_chunked: bool) -> std::io::Result<()> {
    if !is_chunked {
        return out.write_all(bytes);
    }
    bytes.chunks(1000).try_for_each(|chunk| {
        out.write_all(format!("{:x}\r\n", chunk.len()).as_bytes())?;
        out.write_all(chunk)?;
        out.write_all(b"\r\n")
    })
}
