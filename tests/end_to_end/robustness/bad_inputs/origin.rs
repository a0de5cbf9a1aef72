//! The upstream side of the tests: an origin that records raw requests and sends scripted responses, and listeners that
//! must never be contacted.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::script::{self, ConnectionState};

const HEADER_BYTES_MAX: usize = 3_000_000;
const BODY_BYTES_MAX: usize = 1 << 20;

/// Headers that the origin reflects in the response body, as careless sites do in links.
const REFLECTED_HEADERS: [&str; 14] = [
    "x-forwarded-host",
    "x-host",
    "x-original-url",
    "x-rewrite-url",
    "forwarded",
    "x-forwarded-scheme",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "origin",
    "referer",
    "user-agent",
    "cookie",
    "authorization",
    "x-http-method-override",
];

/// A request as the origin received it.
#[derive(Debug, Clone)]
pub(super) struct RecordedRequest {
    pub(super) method: String,
    pub(super) target: String,
    /// The raw request line and headers, up to the empty line that ends them.
    pub(super) head: Vec<u8>,
    /// The headers in order, with lowercase names and trimmed values.
    pub(super) headers: Vec<(String, String)>,
    /// The raw body, including chunk size lines.
    pub(super) body: Vec<u8>,
    pub(super) bad_chunk: bool,
}

impl RecordedRequest {
    pub(super) fn header_values(&self, name: &str) -> Vec<&str> {
        self.headers.iter().filter(|(n, _)| n == name).map(|(_, v)| v.as_str()).collect()
    }

    pub(super) fn has_header(&self, name: &str) -> bool {
        !self.header_values(name).is_empty()
    }

    /// Returns the request target without scheme and host.
    fn path(&self) -> &str {
        let Some(rest) = self.target.strip_prefix("http://") else { return &self.target };
        rest.find('/').map_or("", |at| &rest[at..])
    }
}

/// The test origin, together with the listeners that the node must never contact. All of them run until the process
/// exits.
pub(super) struct Origin {
    pub(super) port: u16,
    requests: Mutex<Vec<RecordedRequest>>,
    /// The scripted responses, keyed by a marker in the request path.
    scripts: Mutex<HashMap<String, String>>,
    forbidden_connections: Mutex<Vec<String>>,
}

impl Origin {
    /// Starts the origin on loopback. Also listens on a second port on all local addresses, which the node must never
    /// contact.
    pub(super) fn start() -> Arc<Self> {
        let (listener, forbidden_listener) = bind_origin_and_forbidden_ports();
        let origin = Arc::new(Self {
            port: listener.local_addr().unwrap().port(),
            requests: Mutex::default(),
            scripts: Mutex::default(),
            forbidden_connections: Mutex::default(),
        });
        origin.clone().record_forbidden_connections(forbidden_listener);
        let served = origin.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let origin = served.clone();
                std::thread::spawn(move || origin.serve(stream));
            }
        });
        origin
    }

    pub(super) fn authority(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(super) fn forbidden_port(&self) -> u16 {
        self.port + 777
    }

    /// Records every connection to `listener` as a violation.
    pub(super) fn record_forbidden_connections(self: Arc<Self>, listener: TcpListener) {
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut head = [0; 1024];
                let _ = stream.set_read_timeout(Some(Duration::from_millis(500)));
                self.forbidden_connections.lock().unwrap().push(format!("at {:?}", stream.local_addr()));
                let len = stream.read(&mut head).unwrap_or(0);
                let text = format!("with {:?}", String::from_utf8_lossy(&head[..len]));
                self.forbidden_connections.lock().unwrap().push(text);
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\nSECRET");
            }
        });
    }

    /// Returns the requests to the listeners that must not be reached.
    pub(super) fn forbidden_connections(&self) -> Vec<String> {
        self.forbidden_connections.lock().unwrap().clone()
    }

    /// Responds with `script` to requests whose path contains `marker`. `{P}` in the script is replaced with the path.
    pub(super) fn set_scripted_response(&self, marker: &str, script: String) {
        self.scripts.lock().unwrap().insert(marker.to_owned(), script);
    }

    /// Returns the requests that contain `marker` in their request line or headers.
    pub(super) fn requests_containing(&self, marker: &str) -> Vec<RecordedRequest> {
        let has_marker = |request: &&RecordedRequest| memchr::memmem::find(&request.head, marker.as_bytes()).is_some();
        self.requests.lock().unwrap().iter().filter(has_marker).cloned().collect()
    }

    /// Returns all requests received so far.
    pub(super) fn all_requests(&self) -> Vec<RecordedRequest> {
        self.requests.lock().unwrap().clone()
    }

    fn serve(&self, mut stream: TcpStream) {
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        // Keep the sender of the cancellation channel alive, so that a scripted response is never cancelled. If the
        // node disconnects, a write error ends the script.
        let (_cancel_sender, cancelled) = mpsc::channel();
        while let Some((request, index)) = self.read_request(&mut reader) {
            let path = request.path().to_owned();
            let scripted_response = {
                let scripts = self.scripts.lock().unwrap();
                scripts.iter().find(|(marker, _)| path.contains(marker.as_str())).map(|(_, script)| script.clone())
            };
            let done = match scripted_response {
                Some(script) => {
                    script::run_script(&script::parse(&script.replace("{P}", &path)), &mut stream, &cancelled)
                }
                None => stream.write_all(&default_response(&request)).map(|()| ConnectionState::Open),
            };
            let broken = self.requests.lock().unwrap()[index].bad_chunk;
            if broken || !matches!(done, Ok(ConnectionState::Open)) {
                return;
            }
        }
    }

    /// Reads a request. The request is recorded as soon as its headers have arrived.
    fn read_request(&self, reader: &mut BufReader<TcpStream>) -> Option<(RecordedRequest, usize)> {
        let _ = reader.get_ref().set_read_timeout(None);
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            reader.read_until(b'\n', &mut head).ok().filter(|n| *n > 0)?;
            if head.len() > HEADER_BYTES_MAX {
                return None;
            }
        }
        let mut request = RecordedRequest::parse(head);
        let index = {
            let mut requests = self.requests.lock().unwrap();
            requests.push(request.clone());
            requests.len() - 1
        };
        let _ = reader.get_ref().set_read_timeout(Some(Duration::from_secs(5)));
        let read = read_body(reader, &mut request);
        self.requests.lock().unwrap()[index] = request.clone();
        read.map(|()| (request, index))
    }
}

impl RecordedRequest {
    fn parse(head: Vec<u8>) -> Self {
        let text: String = head.iter().map(|b| char::from(*b)).collect();
        let mut lines = text.trim_start().split("\r\n");
        let mut words = lines.next().unwrap_or_default().split(' ').map(str::to_owned);
        let headers = lines
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.trim().to_ascii_lowercase(), value.trim().to_owned()))
            .collect();
        Self {
            method: words.next().unwrap_or_default(),
            target: words.next().unwrap_or_default(),
            headers,
            head,
            body: Vec::new(),
            bad_chunk: false,
        }
    }
}

/// Reads the request body into `request`. Returns `None` if the body does not arrive.
fn read_body(reader: &mut BufReader<TcpStream>, request: &mut RecordedRequest) -> Option<()> {
    let chunked =
        request.header_values("transfer-encoding").last().is_some_and(|v| v.to_ascii_lowercase().contains("chunked"));
    if !chunked {
        let length = request.header_values("content-length").first().and_then(|v| v.parse::<usize>().ok());
        request.body = vec![0; length.unwrap_or(0).min(BODY_BYTES_MAX)];
        return reader.read_exact(&mut request.body).ok();
    }
    loop {
        let mut line = Vec::new();
        // Stop at an incomplete line, so that a truncated body is not reported as malformed chunked encoding.
        reader.read_until(b'\n', &mut line).ok().filter(|_| line.ends_with(b"\n"))?;
        request.body.extend_from_slice(&line);
        let size = String::from_utf8_lossy(&line).split(';').next().unwrap_or_default().trim().to_owned();
        let Some(size) = usize::from_str_radix(&size, 16).ok().filter(|size| *size <= BODY_BYTES_MAX) else {
            request.bad_chunk = true;
            return Some(());
        };
        if size == 0 {
            break;
        }
        let mut chunk = vec![0; size + 2];
        reader.read_exact(&mut chunk).ok()?;
        request.body.extend_from_slice(&chunk);
    }
    loop {
        let mut trailer = Vec::new();
        reader.read_until(b'\n', &mut trailer).ok()?;
        request.body.extend_from_slice(&trailer);
        if matches!(trailer.as_slice(), b"\r\n" | b"\n" | b"") {
            return Some(());
        }
    }
}

/// Returns a valid response that echoes the request. `?size=N` lengthens it, and `?vary=1` or `?vary=star` adds a
/// `Vary` header.
fn default_response(request: &RecordedRequest) -> Vec<u8> {
    let line = |name: &str, label: &str| format!("{label}={}\n", request.header_values(name).join(","));
    let reflected: String =
        REFLECTED_HEADERS.iter().filter(|name| request.has_header(name)).map(|name| line(name, name)).collect();
    let size = request.target.split_once("size=").map_or("", |(_, rest)| rest);
    let digits = size.find(|c: char| !c.is_ascii_digit()).unwrap_or(size.len());
    // Converting megabytes of text can take so long that the node sends a second attempt.
    let padding = vec![b'z'; size[..digits].parse().unwrap_or(0)];
    let body = format!(
        "METHOD={}\nTARGET={}\n{}{}{reflected}END\n",
        request.method,
        request.path(),
        line("host", "HOST"),
        line("accept-encoding", "AE"),
    );
    let vary = match () {
        () if request.target.contains("vary=1") => "Vary: Accept-Encoding\r\n",
        () if request.target.contains("vary=star") => "Vary: *\r\n",
        () => "",
    };
    let head = format!(
        "HTTP/1.1 200 OK\r\nCache-Control: max-age=600\r\nETag: \"v1\"\r\nContent-Type: text/plain\r\n{vary}\
         Content-Length: {}\r\n\r\n",
        body.chars().count() + padding.len()
    );
    if request.method == "HEAD" { script::latin1(&head) } else { [script::latin1(&(head + &body)), padding].concat() }
}

/// Binds a free port for the origin. Also binds that port number plus 777 on all IPv4 and IPv6 addresses, as the port
/// that the node must never contact.
fn bind_origin_and_forbidden_ports() -> (TcpListener, TcpListener) {
    for _ in 0..100 {
        let origin = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = origin.local_addr().unwrap().port();
        if let Some(Ok(forbidden_listener)) = port.checked_add(777).map(|port| TcpListener::bind(("::", port))) {
            return (origin, forbidden_listener);
        }
    }
    panic!("no pair of ports is free");
}
