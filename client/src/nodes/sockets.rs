//! Implements [`Transport`] with non-blocking sockets on one thread. Only name resolution needs further threads.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use imirror_common::node_list::{self, CLIENT_USER_AGENT_PREFIX};
use imirror_common::site_key::SiteKey;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConnection;
use socket2::{Domain, Socket, Type};

use super::machine::{host_name_header, system_header};
use super::mdns;
use super::network::LocalNetwork;
use super::tls::{NodeTls, describe_error};
use super::transport::{ConnectionInfo, HostPort, NetworkEvent, Response, Transport};

/// The maximum size of a node's response, including its headers.
const NODE_RESPONSE_BYTES_MAX: usize = node_list::SIGNED_LIST_BYTES_MAX + 4096;
/// The maximum number of addresses that are tried for one host name.
const ADDRESSES_PER_HOST_MAX: usize = 4;

pub(super) struct SocketTransport {
    tls: NodeTls,
    started: Instant,
    network: Option<LocalNetwork>,
    operations: Vec<PendingSocketIo>,
    /// The failure events of DNS lookups and TCP connections that could not be started. The next `wait` returns them.
    events: Vec<NetworkEvent>,
    /// When to send the mDNS query for the second and last time.
    repeat_query_at: Option<Duration>,
}

enum PendingSocketIo {
    /// A DNS lookup. The system resolver cannot be polled, so it runs on a thread, which closes the other end of `done`
    /// when it finishes.
    Lookup {
        name: HostPort,
        done: UnixStream,
        thread: JoinHandle<Vec<SocketAddr>>,
    },
    Connecting {
        address: SocketAddr,
        stream: TcpStream,
        session: Option<Box<ClientConnection>>,
        started: Duration,
    },
    Reading {
        address: SocketAddr,
        stream: TcpStream,
        session: Box<ClientConnection>,
        received: Vec<u8>,
    },
    Multicast(UdpSocket),
}

impl SocketTransport {
    /// Returns a transport whose requests go only to nodes that prove `key`. See [`NodeTls::new`].
    #[expect(clippy::disallowed_methods, reason = "the tests replace the whole transport, including its clock")]
    pub(super) fn new(key: Option<SiteKey>) -> io::Result<Self> {
        Ok(Self {
            tls: NodeTls::new(key)?,
            started: Instant::now(),
            network: None,
            operations: Vec::new(),
            events: Vec::new(),
            repeat_query_at: None,
        })
    }

    /// Returns a TLS session that sends a request for `target` after its handshake.
    fn start_request(&self, address: SocketAddr, target: &str) -> io::Result<Box<ClientConnection>> {
        let user_agent = format!("{CLIENT_USER_AGENT_PREFIX}{}", imirror_common::build::version_with_commit());
        let identity = host_name_header(target).or_else(system_header).unwrap_or_default();
        // With HTTP/1.0, the response is not chunked and ends with the connection.
        let request = format!("GET {target} HTTP/1.0\r\nHost: {address}\r\nUser-Agent: {user_agent}\r\n{identity}\r\n");
        let mut session = self.tls.start_session()?;
        session.writer().write_all(request.as_bytes())?;
        Ok(Box::new(session))
    }

    fn send_mdns_query(&mut self) {
        self.operations.extend(mdns::send_query().into_iter().map(PendingSocketIo::Multicast));
    }

    /// Waits for at most `timeout`, and returns for each pending DNS lookup, connection and mDNS query whether its
    /// socket is ready.
    fn poll(&self, timeout: Duration) -> Vec<bool> {
        let mut descriptors: Vec<PollFd<'_>> = self.operations.iter().map(PendingSocketIo::descriptor).collect();
        // After an error, such as an interruption by a signal, nothing is ready and the caller waits again.
        let _ = poll(&mut descriptors, Some(&Timespec::try_from(timeout).unwrap_or_default()));
        descriptors.iter().map(|descriptor| !descriptor.revents().is_empty()).collect()
    }
}

impl Transport for SocketTransport {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn network(&mut self) -> &LocalNetwork {
        let network = self.network.get_or_insert_with(LocalNetwork::detect);
        network.detect_gateway();
        network
    }

    fn resolve(&mut self, name: &HostPort) {
        match start_dns_lookup(name) {
            Ok(operation) => self.operations.push(operation),
            Err(_) => self.events.push(NetworkEvent::Resolved(name.clone(), Vec::new())),
        }
    }

    fn connect(&mut self, address: SocketAddr, target: Option<&str>) {
        let session = target.map(|target| self.start_request(address, target)).transpose();
        let started = self.now();
        match session.and_then(|session| Ok((start_connection(address)?, session))) {
            Ok((stream, session)) => {
                self.operations.push(PendingSocketIo::Connecting { address, stream, session, started });
            }
            Err(error) => self.events.push(NetworkEvent::Finished(address, Err(error.kind().to_string()))),
        }
    }

    fn multicast(&mut self) {
        self.send_mdns_query();
        self.repeat_query_at = Some(self.now() + mdns::QUERY_REPEAT_DELAY);
    }

    fn wait(&mut self, deadline: Duration) -> (Duration, Vec<NetworkEvent>) {
        if self.repeat_query_at.is_some_and(|at| at <= self.now()) {
            self.repeat_query_at = None;
            self.send_mdns_query();
        }
        let deadline = self.repeat_query_at.map_or(deadline, |at| at.min(deadline));
        let mut events = std::mem::take(&mut self.events);
        if events.is_empty() {
            self.poll(deadline.saturating_sub(self.now()));
        }
        // Read the clock before polling the sockets. In the opposite order, a pause of this process between the two
        // steps would make a node appear to have missed its deadline.
        let now = self.now();
        let ready = self.poll(Duration::ZERO);
        for (operation, is_ready) in std::mem::take(&mut self.operations).into_iter().zip(ready) {
            self.operations.extend(if is_ready {
                operation.handle_readiness(now, &mut events)
            } else {
                Some(operation)
            });
        }
        (now, events)
    }
}

impl PendingSocketIo {
    fn descriptor(&self) -> PollFd<'_> {
        match self {
            Self::Lookup { done, .. } => PollFd::new(done, PollFlags::IN),
            Self::Connecting { stream, .. } => PollFd::new(stream, PollFlags::OUT),
            Self::Reading { stream, .. } => PollFd::new(stream, PollFlags::IN),
            Self::Multicast(socket) => PollFd::new(socket, PollFlags::IN),
        }
    }

    /// Continues the DNS lookup, HTTP request or mDNS query after its socket has become ready, and adds any result to
    /// `events`. Returns the next state, or `None` if there is nothing more to wait for.
    fn handle_readiness(self, now: Duration, events: &mut Vec<NetworkEvent>) -> Option<Self> {
        match self {
            Self::Lookup { name, thread, .. } => {
                events.push(NetworkEvent::Resolved(name, thread.join().unwrap_or_default()))
            }
            Self::Connecting { address, stream, session, started } => match stream.take_error() {
                Ok(None) => {
                    events.extend(connected_event(address, &stream, Some(now.saturating_sub(started))));
                    let reading = Self::Reading { address, stream, session: session?, received: Vec::new() };
                    return reading.handle_readiness(now, events);
                }
                Ok(Some(error)) | Err(error) => {
                    events.push(NetworkEvent::Finished(address, Err(describe_error(&error))))
                }
            },
            Self::Reading { address, mut stream, mut session, mut received } => {
                let remaining_bytes = NODE_RESPONSE_BYTES_MAX + 1 - received.len();
                // A read also sends the handshake and the request, which fit into the socket's buffer.
                let encrypted = rustls::Stream::new(&mut *session, &mut stream);
                let response = match encrypted.take(remaining_bytes as u64).read_to_end(&mut received) {
                    Ok(_) => parse_response(&received),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return Some(Self::Reading { address, stream, session, received });
                    }
                    Err(error) => Err(describe_error(&error)),
                };
                events.extend(connected_event(address, &stream, None));
                events.push(NetworkEvent::Finished(address, response));
            }
            Self::Multicast(socket) => {
                events.extend(mdns::receive_announced_addresses(&socket).into_iter().map(NetworkEvent::Announced));
                return Some(Self::Multicast(socket));
            }
        }
        None
    }
}

fn start_dns_lookup(name: &HostPort) -> io::Result<PendingSocketIo> {
    let (done, running) = UnixStream::pair()?;
    let query = (name.host.clone(), name.port);
    let thread = thread::Builder::new().spawn(move || {
        let _running = running;
        query.to_socket_addrs().into_iter().flatten().take(ADDRESSES_PER_HOST_MAX).collect()
    })?;
    Ok(PendingSocketIo::Lookup { name: name.clone(), done, thread })
}

fn start_connection(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_tcp_nodelay(true)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket.into()),
    }
}

/// Returns the `Connected` event for `stream`. `measured` is the round-trip time to use if the kernel does not report
/// one.
fn connected_event(address: SocketAddr, stream: &TcpStream, measured: Option<Duration>) -> Option<NetworkEvent> {
    let local = stream.local_addr().ok()?.ip();
    let round_trip = kernel_min_round_trip(stream).or(measured)?;
    Some(NetworkEvent::Connected(address, ConnectionInfo { local, round_trip }))
}

/// Returns the connection's shortest round trip so far. Unlike a measurement by this process, it does not grow when the
/// machine is busy.
#[expect(unsafe_code, reason = "neither rustix nor socket2 can read TCP_INFO")]
fn kernel_min_round_trip(stream: &TcpStream) -> Option<Duration> {
    /// The position of `tcpi_min_rtt` in Linux's `struct tcp_info`, in 32-bit words. The C library omits the field.
    const TCPI_MIN_RTT_INDEX: usize = 37;
    let mut info = [0_u32; TCPI_MIN_RTT_INDEX + 1];
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: The kernel writes at most `length` bytes to `info`, and any bytes are valid integers.
    let status = unsafe {
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &mut length)
    };
    let is_known = status == 0 && !matches!(info[TCPI_MIN_RTT_INDEX], 0 | u32::MAX);
    is_known.then(|| Duration::from_micros(info[TCPI_MIN_RTT_INDEX].into()))
}

fn parse_response(bytes: &[u8]) -> Result<Response, String> {
    if bytes.len() > NODE_RESPONSE_BYTES_MAX {
        return Err(format!("the response exceeds the limit of {NODE_RESPONSE_BYTES_MAX} bytes"));
    }
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let (Ok(httparse::Status::Complete(head_len)), Some(status)) = (head.parse(bytes), head.code) else {
        return Err("the response is not valid HTTP".into());
    };
    Ok(Response { status, body: bytes[head_len..].to_vec() })
}
