//! A persistent connection to a node's client port. It is meant for the Squid helpers, which send many requests, must
//! not hang, and cannot use the control socket because they run as another user.

use std::io::{self, BufRead, BufReader};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::RecvFlags;
use serde_json::Value;

use super::http_client;

/// A persistent HTTP connection to a node, with a timeout on every operation.
pub(super) struct NodeConnection {
    stream: BufReader<TcpStream>,
    host: String,
    timeout: Duration,
}

impl NodeConnection {
    /// Connects to `HOST:PORT`. The timeout applies to connecting, reading and writing, but not to the DNS lookup.
    ///
    /// # Errors
    /// Fails if the name does not resolve or none of its addresses accepts the connection.
    pub(super) fn open(node: &str, timeout: Duration) -> io::Result<Self> {
        let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for address in node.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, timeout) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    stream.set_write_timeout(Some(timeout))?;
                    return Ok(Self { stream: BufReader::new(stream), host: node.to_owned(), timeout });
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Requests `path` and returns the JSON response.
    ///
    /// # Errors
    /// Fails if the response is invalid, is not a 200 or does not arrive in time. The connection is unusable after an
    /// error.
    pub(super) fn get(&mut self, path: &str) -> io::Result<Value> {
        self.stream.get_ref().set_read_timeout(Some(self.timeout))?;
        match http_client::send_request(&mut self.stream, "GET", path, &self.host)? {
            response if response.status == 200 => Ok(serde_json::from_slice(&response.body)?),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Blocks for the duration `wait` and then returns true if the node is still connected. Returns false as soon as
    /// the connection closes.
    pub(super) fn stays_connected_for(&mut self, wait: Duration) -> bool {
        let timeout_set = self.stream.get_ref().set_read_timeout(Some(wait));
        let read = timeout_set.and_then(|()| self.stream.fill_buf().map(<[u8]>::len));
        matches!(read, Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut))
    }

    /// Returns a handle with which other threads can check whether the connection is still open, even during a request.
    pub(super) fn liveness_probe(&self) -> io::Result<ConnectionLivenessProbe> {
        self.stream.get_ref().try_clone().map(ConnectionLivenessProbe)
    }
}

/// A handle for checking whether a persistent connection to a node is still open.
pub(super) struct ConnectionLivenessProbe(TcpStream);

impl ConnectionLivenessProbe {
    /// Returns whether the connection is still open, without blocking or consuming any data.
    pub(super) fn is_open(&self) -> bool {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        match rustix::net::recv(&self.0, &mut [0], flags) {
            Ok((bytes, _)) => bytes > 0,
            Err(error) => matches!(error, Errno::AGAIN | Errno::INTR),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{PollFd, PollFlags, poll};
    use std::io::{Read, Write};
    use std::net::TcpListener;

    const TEST_TIMEOUT: Duration = Duration::from_millis(200);

    /// Starts a loopback server that sends `response` on each connection and then closes it.
    fn start_test_server(response: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let _ = stream.read(&mut [0; 1024]);
                let _ = stream.write_all(response.as_bytes());
            }
        });
        address
    }

    #[test]
    fn only_200_responses_are_accepted() {
        let get = |response| {
            NodeConnection::open(&start_test_server(response), TEST_TIMEOUT)
                .and_then(|mut connection| connection.get("/x"))
        };
        assert_eq!(get("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n[1]").unwrap(), serde_json::json!([1]));
        assert!(get("HTTP/1.1 404 Not Found\r\nContent-Length: 3\r\n\r\n[1]").is_err());
    }

    #[test]
    fn hung_node_times_out_and_closed_connection_is_detected() {
        let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut connection = NodeConnection::open(&hanging.local_addr().unwrap().to_string(), TEST_TIMEOUT).unwrap();
        let (mut accepted, _) = hanging.accept().unwrap();
        assert!(connection.get("/x").is_err());
        assert!(connection.stays_connected_for(Duration::from_millis(1)));
        let probe = connection.liveness_probe().unwrap();
        assert!(probe.is_open());
        accepted.write_all(b"x").unwrap();
        assert!(probe.is_open());
        connection.stream.read_exact(&mut [0]).unwrap();
        drop(accepted);
        // While another test starts a program, the child process still has a copy of the socket.
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&probe.0, PollFlags::IN)], None)).unwrap();
        assert!(!probe.is_open());
        assert!(!connection.stays_connected_for(Duration::from_secs(600)), "at once");
    }
}
