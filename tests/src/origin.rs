//! An upstream server that records what it sends and injects the faults that a test configures. Tests use its counts to
//! measure uplink traffic.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Duration;

use crate::cleanup::accept_until_test_ends;
use crate::sha256_hex;

fn loopback_listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// The response that the test upstream server sends for one path.
#[derive(Debug, Clone)]
pub struct Page {
    pub status: u16,
    pub body: Arc<Vec<u8>>,
    /// How many times `body` is repeated to form the content.
    pub times: usize,
    pub etag: Option<String>,
    pub modified: Option<String>,
    pub misbehaviour: Misbehaviour,
    /// Additional response header lines.
    pub headers: Vec<String>,
}

/// A fault or unusual behaviour to inject into a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misbehaviour {
    None,
    /// Responds with this status and a short text.
    Status(u16),
    /// Responds with 403 to any request that has a `Via` header.
    NotForNodes,
    /// Responds with 500 to any request that has a `Via` header.
    FailsForNodes,
    /// `CutAt(offset, count)` closes the connection at byte `offset` of the content, for the first `count` requests for
    /// the path.
    CutAt(usize, usize),
    /// Stalls at this content offset until the test calls [`Origin::release_stalled_responses`].
    StallAt(usize),
    /// Sends 100 bytes every 100 ms from this content offset on, until the test calls
    /// [`Origin::release_stalled_responses`]. Closes the connection if the test changes the page's misbehaviour.
    TrickleFrom(usize),
    /// Announces a longer body than it sends.
    TooShort,
    /// Ignores `Range`.
    NoRanges,
    /// Responds with 304 to every conditional request, whether or not its validators match.
    NotModified,
    /// Responds with 304 even to unconditional requests.
    AlwaysNotModified,
    /// Sends nothing, not even headers, until the test calls [`Origin::release_stalled_responses`].
    NoResponse,
    /// Redirects to this URL with 302.
    MovedTo(String),
    /// Omits `Content-Length` and ends the body by closing the connection.
    NoLength,
    /// Uses chunked encoding instead of `Content-Length`.
    Chunked,
}

/// A request that the server has received.
#[derive(Debug, Clone)]
pub struct RecordedRequest {
    pub method: String,
    pub path: String,
    /// The headers, with their names in lower case.
    pub headers: HashMap<String, String>,
    pub body: Vec<u8>,
    /// The number of body bytes sent in response.
    pub sent: usize,
    /// The certificate that the client has presented on this connection, in DER format.
    pub client_certificate: Option<Vec<u8>>,
}

/// A handle to the upstream server, which runs until the test process exits.
#[derive(Clone)]
pub struct Origin(Arc<OriginState>);

type RequestHandler = Box<dyn Fn(&RecordedRequest) -> Page + Send + Sync>;

struct OriginState {
    address: String,
    scheme: &'static str,
    pages: Mutex<HashMap<String, Page>>,
    handler: OnceLock<RequestHandler>,
    requests: Mutex<Vec<RecordedRequest>>,
    is_recording: AtomicBool,
    released: (Mutex<bool>, Condvar),
    down: AtomicBool,
    listener: TcpListener,
    connections: AtomicUsize,
    connections_max: AtomicUsize,
    refused: AtomicUsize,
}

impl Page {
    /// Creates a 200 response with an `ETag` derived from the content and a fixed `Last-Modified`.
    pub fn new(body: Vec<u8>) -> Self {
        Self {
            etag: Some(format!("\"{}\"", &blake3::hash(&body).to_hex()[..16])),
            modified: Some("Mon, 02 Jan 2023 03:04:05 GMT".into()),
            status: 200,
            body: Arc::new(body),
            times: 1,
            misbehaviour: Misbehaviour::None,
            headers: Vec::new(),
        }
    }

    pub fn with_misbehaviour(self, misbehaviour: Misbehaviour) -> Self {
        Self { misbehaviour, ..self }
    }

    /// Adds a response header line.
    pub fn with_header(mut self, line: &str) -> Self {
        self.headers.push(line.into());
        self
    }

    pub fn with_status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    /// Repeats the body, to serve large content without holding it in memory.
    pub fn with_repeated_body(self, times: usize) -> Self {
        Self { times, ..self }
    }

    pub fn with_last_modified(self, date: &str) -> Self {
        Self { modified: Some(date.into()), ..self }
    }

    pub fn without_validators(self) -> Self {
        Self { etag: None, modified: None, ..self }
    }
}

impl Origin {
    pub fn start() -> Self {
        Self::start_with_optional_tls(loopback_listener(), None)
    }

    /// Starts an HTTPS server on loopback.
    pub fn start_tls(tls_config: Arc<rustls::ServerConfig>) -> Self {
        Self::start_with_optional_tls(loopback_listener(), Some(tls_config))
    }

    /// Starts a server on an existing listener, for example on the uplink of a [`crate::netns::Lan`].
    pub fn start_on(listener: TcpListener) -> Self {
        Self::start_with_optional_tls(listener, None)
    }

    /// Starts an HTTPS server on an existing listener.
    pub fn start_tls_on(listener: TcpListener, tls_config: Arc<rustls::ServerConfig>) -> Self {
        Self::start_with_optional_tls(listener, Some(tls_config))
    }

    fn start_with_optional_tls(listener: TcpListener, tls_config: Option<Arc<rustls::ServerConfig>>) -> Self {
        let origin = Self(Arc::new(OriginState {
            address: listener.local_addr().unwrap().to_string(),
            scheme: if tls_config.is_some() { "https" } else { "http" },
            pages: Mutex::default(),
            handler: OnceLock::new(),
            requests: Mutex::default(),
            is_recording: AtomicBool::new(true),
            released: (Mutex::new(false), Condvar::new()),
            down: AtomicBool::new(false),
            listener: listener.try_clone().unwrap(),
            connections: AtomicUsize::new(0),
            connections_max: AtomicUsize::new(usize::MAX),
            refused: AtomicUsize::new(0),
        }));
        let server = origin.clone();
        let connections = accept_until_test_ends(listener);
        std::thread::spawn(move || {
            for stream in connections {
                let origin = server.clone();
                let tls_config = tls_config.clone();
                std::thread::spawn(move || match tls_config {
                    Some(tls_config) => {
                        let session = rustls::ServerConnection::new(tls_config).unwrap();
                        let mut stream = rustls::StreamOwned::new(session, stream);
                        origin.serve(&mut stream, |stream| Some(stream.conn.peer_certificates()?.first()?.to_vec()));
                        stream.conn.send_close_notify();
                        let _ = stream.conn.write_tls(&mut stream.sock);
                    }
                    None => origin.serve(stream, |_| None),
                });
            }
        });
        origin
    }

    pub fn address(&self) -> &str {
        &self.0.address
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.0.scheme, self.0.address)
    }

    pub fn put(&self, path: &str, page: Page) {
        self.0.pages.lock().unwrap().insert(path.into(), page);
    }

    /// Lets `handler` choose the response to every request, whatever its method and path.
    pub fn set_handler(&self, handler: impl Fn(&RecordedRequest) -> Page + Send + Sync + 'static) {
        assert!(self.0.handler.set(Box::new(handler)).is_ok(), "the server already has a handler");
    }

    /// Returns the response that is currently configured for a path.
    pub fn page(&self, path: &str) -> Page {
        self.0.pages.lock().unwrap()[path].clone()
    }

    pub fn remove(&self, path: &str) {
        self.0.pages.lock().unwrap().remove(path);
    }

    /// Serves all files under `root` at their relative paths.
    pub fn serve_directory(&self, root: &std::path::Path) {
        let mut dirs = vec![root.to_owned()];
        while let Some(dir) = dirs.pop() {
            for file in std::fs::read_dir(dir).unwrap() {
                let path = file.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    let name = format!("/{}", path.strip_prefix(root).unwrap().display());
                    self.put(&name, Page::new(std::fs::read(&path).unwrap()));
                }
            }
        }
    }

    /// Sets whether the server closes connections without responding.
    pub fn set_down(&self, down: bool) {
        self.0.down.store(down, Ordering::SeqCst);
    }

    /// Makes the server refuse connections for the rest of the test. A node then counts it as unreachable.
    pub fn stop_listening(&self) {
        self.set_down(true);
        rustix::net::shutdown(&self.0.listener, rustix::net::Shutdown::Read).unwrap();
    }

    /// Lets stalled responses continue.
    pub fn release_stalled_responses(&self) {
        *self.0.released.0.lock().unwrap() = true;
        self.0.released.1.notify_all();
    }

    /// Makes `StallAt` and `NoResponse` responses block again, after the test has let earlier ones continue.
    pub fn stall_responses_again(&self) {
        *self.0.released.0.lock().unwrap() = false;
    }

    fn wait_for_release(&self) {
        let (released, changed) = &self.0.released;
        let guard = released.lock().unwrap();
        drop(changed.wait_timeout_while(guard, Duration::from_secs(60), |released| !*released).unwrap());
    }

    /// Stops recording requests, which would fill the memory in a long run.
    pub fn stop_recording(&self) {
        self.0.is_recording.store(false, Ordering::SeqCst);
    }

    pub fn all_requests(&self) -> Vec<RecordedRequest> {
        self.0.requests.lock().unwrap().clone()
    }

    /// Returns the requests received for `path` so far.
    pub fn requests(&self, path: &str) -> Vec<RecordedRequest> {
        self.0.requests.lock().unwrap().iter().filter(|request| request.path == path).cloned().collect()
    }

    /// Returns the number of GET requests for `path` so far, including conditional and range requests. HEAD requests
    /// are excluded, because probes of a silent mirror depend on timing.
    pub fn download_count(&self, path: &str) -> usize {
        self.requests(path).iter().filter(|request| request.method == "GET").count()
    }

    /// Returns the number of body bytes sent for paths that end with `suffix`.
    pub fn body_bytes_sent(&self, suffix: &str) -> usize {
        self.0
            .requests
            .lock()
            .unwrap()
            .iter()
            .filter(|request| request.path.ends_with(suffix))
            .map(|request| request.sent)
            .sum()
    }

    /// Limits the server to `max` concurrent connections. Each further connection gets a 503 response and is closed.
    pub fn limit_connections(&self, max: usize) {
        self.0.connections_max.store(max, Ordering::SeqCst);
    }

    /// Returns the number of open connections.
    pub fn connection_count(&self) -> usize {
        self.0.connections.load(Ordering::SeqCst)
    }

    /// Returns the number of connections that got 503 because they exceeded the connection limit.
    pub fn refused_connection_count(&self) -> usize {
        self.0.refused.load(Ordering::SeqCst)
    }

    fn serve<S: Read + Write>(&self, stream: S, client_certificate: fn(&S) -> Option<Vec<u8>>) {
        let mut reader = BufReader::new(stream);
        let OriginState { connections, connections_max, refused, .. } = &*self.0;
        let increment_below_limit = |open| (open < connections_max.load(Ordering::SeqCst)).then_some(open + 1);
        if connections.try_update(Ordering::SeqCst, Ordering::SeqCst, increment_below_limit).is_ok() {
            self.serve_requests(reader, client_certificate);
            connections.fetch_sub(1, Ordering::SeqCst);
        } else if read_request(&mut reader).is_some() {
            refused.fetch_add(1, Ordering::SeqCst);
            let _ = reader.get_mut().write_all(b"HTTP/1.1 503 Busy\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        }
    }

    fn serve_requests<S: Read + Write>(&self, mut reader: BufReader<S>, client_certificate: fn(&S) -> Option<Vec<u8>>) {
        while let Some(mut request) = read_request(&mut reader) {
            if self.0.down.load(Ordering::SeqCst) {
                return;
            }
            request.path =
                request.path.strip_prefix(&format!("http://{}", self.0.address)).unwrap_or(&request.path).to_owned();
            request.client_certificate = client_certificate(reader.get_ref());
            let (index, page) = {
                let mut requests = self.0.requests.lock().unwrap();
                let index = requests.len();
                requests.extend(self.0.is_recording.load(Ordering::SeqCst).then(|| request.clone()));
                (index, self.0.pages.lock().unwrap().get(&request.path).cloned())
            };
            let page = self.0.handler.get().map(|handler| handler(&request)).or(page);
            let record_sent = |total| {
                if let Some(recorded) = self.0.requests.lock().unwrap().get_mut(index) {
                    recorded.sent = total;
                }
            };
            if !self.respond(reader.get_mut(), &request, page, record_sent) {
                return;
            }
        }
    }

    /// Responds to one request and returns whether the connection can be reused.
    fn respond(
        &self,
        stream: &mut impl Write,
        request: &RecordedRequest,
        page: Option<Page>,
        record_sent: impl Fn(usize),
    ) -> bool {
        let Some(page) = page else { return send_short_response(stream, 404, "not here\n") };
        match &page.misbehaviour {
            Misbehaviour::NotForNodes if request.headers.contains_key("via") => {
                return send_short_response(stream, 403, "not for you\n");
            }
            Misbehaviour::FailsForNodes if request.headers.contains_key("via") => {
                return send_short_response(stream, 500, "trouble\n");
            }
            Misbehaviour::Status(status) => return send_short_response(stream, *status, "trouble\n"),
            Misbehaviour::MovedTo(url) => {
                let head = format!("HTTP/1.1 302 Found\r\nLocation: {url}\r\nContent-Length: 0\r\n\r\n");
                return stream.write_all(head.as_bytes()).is_ok();
            }
            _ => {}
        }
        if page.misbehaviour == Misbehaviour::NoResponse {
            self.wait_for_release();
        }
        let mut head = String::new();
        if matches!(request.method.as_str(), "POST" | "PUT") && self.0.handler.get().is_none() {
            page.headers.iter().for_each(|line| head.push_str(&format!("{line}\r\n")));
            let text = format!("{} {}", request.method, sha256_hex(&request.body));
            let head = format!("HTTP/1.1 201 Created\r\n{head}Content-Length: {}\r\n\r\n{text}", text.len());
            return stream.write_all(head.as_bytes()).is_ok();
        }
        page.etag.iter().for_each(|tag| head.push_str(&format!("ETag: {tag}\r\n")));
        page.modified.iter().for_each(|date| head.push_str(&format!("Last-Modified: {date}\r\n")));
        page.headers.iter().for_each(|line| head.push_str(&format!("{line}\r\n")));
        let matches = |name: &str, validator: &Option<String>| {
            let values = request.headers.get(name).zip(validator.as_ref());
            // Compare the whole header value before splitting it into a list of ETags, because a date also contains a
            // comma.
            values.is_some_and(|(header, validator)| {
                header == validator || header.split(", ").any(|tag| tag == validator)
            })
        };
        let has_if_none_match = request.headers.contains_key("if-none-match");
        let is_not_modified = match page.misbehaviour {
            Misbehaviour::NotModified => has_if_none_match || request.headers.contains_key("if-modified-since"),
            Misbehaviour::AlwaysNotModified => true,
            _ => {
                matches("if-none-match", &page.etag)
                    || !has_if_none_match && matches("if-modified-since", &page.modified)
            }
        };
        if is_not_modified {
            return stream.write_all(format!("HTTP/1.1 304 Not Modified\r\n{head}\r\n").as_bytes()).is_ok();
        }
        let total = page.body.len() * page.times;
        let if_range_matches = request
            .headers
            .get("if-range")
            .is_none_or(|v| Some(v) == page.etag.as_ref() || Some(v) == page.modified.as_ref());
        let range = request
            .headers
            .get("range")
            .filter(|_| page.status == 200 && if_range_matches && page.misbehaviour != Misbehaviour::NoRanges);
        let (start, end) = match range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) {
            Some((first, last)) => {
                let end = last.parse::<usize>().map_or(total, |last| (last + 1).min(total));
                (first.parse::<usize>().unwrap(), end)
            }
            None => (0, total),
        };
        if start >= end && total > 0 {
            return send_short_response(stream, 416, "");
        }
        let status = match range {
            Some(_) => {
                head.push_str(&format!("Content-Range: bytes {start}-{}/{total}\r\n", end - 1));
                "206 Partial Content"
            }
            None => &format!("{} Status", page.status),
        };
        let announced = end - start + if page.misbehaviour == Misbehaviour::TooShort { 1000 } else { 0 };
        let length = match page.misbehaviour {
            Misbehaviour::NoLength => "Connection: close".into(),
            Misbehaviour::Chunked => "Transfer-Encoding: chunked".into(),
            _ => format!("Content-Length: {announced}"),
        };
        let head = format!("HTTP/1.1 {status}\r\n{head}{length}\r\n\r\n");
        if stream.write_all(head.as_bytes()).is_err() || request.method == "HEAD" {
            return request.method == "HEAD";
        }
        self.send_body(stream, request, &page, start, end, record_sent)
    }

    fn send_body(
        &self,
        stream: &mut impl Write,
        request: &RecordedRequest,
        page: &Page,
        start: usize,
        end: usize,
        record_sent: impl Fn(usize),
    ) -> bool {
        let mut offset = start;
        while offset < end {
            let mut until = end.min(offset + 64 * 1024);
            match page.misbehaviour {
                Misbehaviour::CutAt(cut, times) if self.requests(&request.path).len() <= times => {
                    if offset >= cut {
                        return false;
                    }
                    until = until.min(cut);
                }
                Misbehaviour::StallAt(stall) => {
                    if offset >= stall {
                        self.wait_for_release();
                    } else {
                        until = until.min(stall);
                    }
                }
                Misbehaviour::TrickleFrom(_) if self.page(&request.path).misbehaviour != page.misbehaviour => {
                    return false;
                }
                Misbehaviour::TrickleFrom(slow) if offset < slow => until = until.min(slow),
                Misbehaviour::TrickleFrom(_) if !*self.0.released.0.lock().unwrap() => {
                    std::thread::sleep(Duration::from_millis(100));
                    until = until.min(offset + 100);
                }
                _ => {}
            }
            let body_offset = offset % page.body.len();
            until = until.min(offset - body_offset + page.body.len());
            let chunk = &page.body[body_offset..body_offset + until - offset];
            // Count the chunk before the write, because the client may check the count as soon as it has the bytes.
            record_sent(until - start);
            let written = match page.misbehaviour {
                Misbehaviour::Chunked => write_chunk(stream, chunk),
                _ => stream.write_all(chunk),
            };
            if written.is_err() {
                record_sent(offset - start);
                return false;
            }
            offset = until;
        }
        if page.misbehaviour == Misbehaviour::Chunked && write_chunk(stream, &[]).is_err() {
            return false;
        }
        !matches!(page.misbehaviour, Misbehaviour::TooShort | Misbehaviour::NoLength)
    }
}

/// Writes one chunk. An empty chunk ends the body.
fn write_chunk(stream: &mut impl Write, chunk: &[u8]) -> std::io::Result<()> {
    stream.write_all(format!("{:x}\r\n", chunk.len()).as_bytes())?;
    stream.write_all(chunk)?;
    stream.write_all(b"\r\n")
}

fn send_short_response(stream: &mut impl Write, status: u16, text: &str) -> bool {
    let response = format!("HTTP/1.1 {status} Status\r\nContent-Length: {}\r\n\r\n{text}", text.len());
    stream.write_all(response.as_bytes()).is_ok()
}

/// Reads one request. Returns `None` if the connection ends first.
pub fn read_request(reader: &mut impl BufRead) -> Option<RecordedRequest> {
    let mut line = String::new();
    reader.read_line(&mut line).ok().filter(|n| *n > 0)?;
    let mut fields = line.split(' ');
    let method = fields.next()?.to_owned();
    let path = fields.next()?.to_owned();
    let mut headers = HashMap::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).ok().filter(|n| *n > 0)?;
        match line.trim_end().split_once(':') {
            Some((name, value)) => headers.insert(name.to_ascii_lowercase(), value.trim().to_owned()),
            None => break,
        };
    }
    let mut body = Vec::new();
    if let Some(length) = headers.get("content-length").and_then(|v| v.parse::<usize>().ok()) {
        body.resize(length, 0);
        reader.read_exact(&mut body).ok()?;
    } else if headers.contains_key("transfer-encoding") {
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).ok()?;
            let length = usize::from_str_radix(line.trim(), 16).ok()?;
            let mut chunk = vec![0; length + 2];
            reader.read_exact(&mut chunk).ok()?;
            if length == 0 {
                break;
            }
            body.extend_from_slice(&chunk[..length]);
        }
    }
    Some(RecordedRequest { method, path, headers, body, sent: 0, client_certificate: None })
}
