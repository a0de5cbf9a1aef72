//! A minimal HTTP/1.1 client that exposes responses exactly as they were received.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketType};

/// A received response.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    /// The headers, with their names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    /// Whether the body arrived completely: it reached its `Content-Length`, or ended with the final chunk.
    pub complete: bool,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }
}

/// A client connection on which tests send raw requests.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn open(address: &str) -> Self {
        Self::from_stream(TcpStream::connect(address).expect("the node accepts connections"))
    }

    pub fn from_stream(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Self(BufReader::new(stream))
    }

    pub fn send(&mut self, request: &str) {
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
    }

    /// Reads the status and headers of a response, leaving the body unread.
    pub fn read_head(&mut self) -> Option<(u16, Vec<(String, String)>)> {
        let mut line = String::new();
        self.0.read_line(&mut line).ok().filter(|n| *n > 0)?;
        let status = line.split(' ').nth(1)?.parse().ok()?;
        let mut headers = Vec::new();
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).ok().filter(|n| *n > 0)?;
            match line.trim_end().split_once(':') {
                Some((name, value)) => headers.push((name.to_ascii_lowercase(), value.trim().to_owned())),
                None => return Some((status, headers)),
            }
        }
    }

    /// Reads `len` bytes of the body, or fewer if the connection ends.
    pub fn read(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        // After an error, return the bytes received so far.
        let _ = (&mut self.0).take(len as u64).read_to_end(&mut bytes);
        bytes
    }

    /// Reads a complete response. Set `head_only` for the response to a HEAD request.
    pub fn read_response(&mut self, head_only: bool) -> Option<Response> {
        let (status, headers) = self.read_head()?;
        let header = |name: &str| headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone());
        let length = header("content-length").and_then(|v| v.parse::<usize>().ok());
        let (body, complete) = if head_only || status == 304 || status == 204 {
            (Vec::new(), true)
        } else if header("transfer-encoding").is_some() {
            self.read_chunked_body()
        } else {
            let body = self.read(length.unwrap_or(usize::MAX >> 20));
            let complete = length.is_none_or(|length| body.len() == length);
            (body, complete)
        };
        Some(Response { status, headers, body, complete })
    }

    fn read_chunked_body(&mut self) -> (Vec<u8>, bool) {
        let mut body = Vec::new();
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line).unwrap_or(0) == 0 {
                return (body, false);
            }
            let Ok(len) = usize::from_str_radix(line.trim(), 16) else { return (body, false) };
            let chunk = self.read(len + 2);
            if chunk.len() < len + 2 {
                return (body, false);
            }
            if len == 0 {
                return (body, true);
            }
            body.extend_from_slice(&chunk[..len]);
        }
    }
}

/// Sends one request on a new connection. Each element of `headers` is a complete header line.
pub fn request(address: &str, method: &str, target: &str, host: &str, headers: &[&str]) -> Response {
    request_on_connection(Connection::open(address), method, target, host, headers)
}

/// Sends one request with `Connection: close` on an existing connection.
pub fn request_on_connection(
    mut connection: Connection,
    method: &str,
    target: &str,
    host: &str,
    headers: &[&str],
) -> Response {
    let headers: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    connection.send(&format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n"));
    connection.read_response(method == "HEAD").expect("a response")
}

/// Connects to `to` from one of the loopback addresses.
pub fn connect_from(address: [u8; 4], to: SocketAddr) -> TcpStream {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    rustix::net::bind(&socket, &SocketAddr::from((address, 0))).unwrap();
    rustix::net::connect(&socket, &to).unwrap();
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}
