//! Happy Eyeballs (RFC 8305): tries a host's addresses with a short delay between attempts, alternating between IPv6
//! and IPv4, and uses the first connection that succeeds.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::hedge::HedgedAttempts;
use rustix::io::Errno;
use tokio::net::{TcpSocket, TcpStream};

use super::stream::UpstreamStream;

/// Delay before the next address is tried in parallel (RFC 8305 section 5).
const NEXT_ADDRESS_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Receive buffer size for loopback connections, such as to a local parent proxy. Loopback has no latency that a large
/// buffer would hide. With the default of several megabytes, the server would occupy the CPU until the buffer is full,
/// delaying the client's first byte. A smaller buffer costs more in context switches than it gains.
const LOOPBACK_RECEIVE_BUFFER_BYTES: u32 = 512 * 1024;

/// If no connection is established within this time, the host is marked as down.
pub(crate) const SLOW_HOST_RESPONSE_TIME: Duration = Duration::from_secs(5);

/// Connect timeout for a host that is recorded as unreachable. It allows for an unresponsive DNS server, which alone
/// can take 5 seconds.
pub(crate) const DOWN_HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Connects to one of the addresses. The caller must apply a timeout.
///
/// # Errors
/// Fails with `Refused` if every routable address refused the connection, with `Limit` if this machine is out of
/// resources, and otherwise with `NoConnection`.
pub(crate) async fn dial(addresses: &[SocketAddr]) -> Result<(TcpStream, SocketAddr), Fault> {
    race_connections(interleave_ip_families(addresses), connect).await
}

/// Like [`dial`], for a caller that does not need the socket itself.
pub(super) async fn dial_stream(addresses: &[SocketAddr]) -> Result<(UpstreamStream, SocketAddr), Fault> {
    race_connections(interleave_ip_families(addresses), connect_stream).await
}

async fn connect_stream(address: SocketAddr) -> io::Result<UpstreamStream> {
    #[cfg(debug_assertions)]
    if let Some(network) = imirror_base::os::simulation::network() {
        return network.connect(address).await.map(UpstreamStream::plain);
    }
    connect(address).await.map(UpstreamStream::plain)
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.ip().to_canonical().is_loopback() {
        socket.set_recv_buffer_size(LOOPBACK_RECEIVE_BUFFER_BYTES)?;
    }
    socket.set_nodelay(true)?;
    socket.connect(address).await
}

/// Alternates between address families, starting with that of the first address and otherwise keeping the order.
fn interleave_ip_families(addresses: &[SocketAddr]) -> VecDeque<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (mut first, mut second): (VecDeque<_>, VecDeque<_>) =
        addresses.iter().copied().partition(|a: &SocketAddr| a.is_ipv6() == first_is_v6);
    let mut order = VecDeque::with_capacity(addresses.len());
    while !first.is_empty() || !second.is_empty() {
        order.extend(first.pop_front());
        order.extend(second.pop_front());
    }
    order
}

async fn race_connections<T, F>(
    addresses: VecDeque<SocketAddr>,
    dial: impl Fn(SocketAddr) -> F + Sync,
) -> Result<(T, SocketAddr), Fault>
where
    T: Send,
    F: Future<Output = io::Result<T>> + Send,
{
    let dial = &dial;
    let attempt = |address| async move { (address, dial(address).await) }.boxed();
    let mut attempts = HedgedAttempts::new(NEXT_ADDRESS_ATTEMPT_DELAY, addresses.into_iter().map(attempt));
    let mut failures = Vec::new();
    while let Some((address, outcome)) = attempts.next().await {
        match outcome {
            Ok(stream) => return Ok((stream, address)),
            Err(error) => failures.push((error.kind(), fault_from_connect_error(address, &error))),
        }
    }
    Err(most_relevant_connect_fault(failures))
}

pub(crate) fn is_no_connection(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::NameNotFound { .. } | Cause::Refused { .. } | Cause::NoConnection { .. })
}

/// Selects the fault to report after connecting to every address of a host has failed. Errors such as an unreachable
/// host come first, because those addresses may still become reachable. A refused connection comes next. A missing
/// route comes last, because this machine's lack of IPv6 says nothing about a host that also has IPv4.
fn most_relevant_connect_fault(failures: Vec<(io::ErrorKind, Fault)>) -> Fault {
    let rank = |kind| match kind {
        io::ErrorKind::ConnectionRefused => 1,
        io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable => 2,
        _ => 0,
    };
    let most_relevant = failures.into_iter().min_by_key(|(kind, _)| rank(*kind));
    most_relevant
        .map_or_else(|| Fault::internal("the upstream host has no IP address to connect to"), |(_, fault)| fault)
}

fn fault_from_connect_error(address: SocketAddr, error: &io::Error) -> Fault {
    let address: Arc<str> = address.to_string().into();
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    if matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM)) {
        let detail = format!(
            "this machine cannot open a connection to {address}: {error}. Run `imirror doctor` to check its \
             resource limits"
        );
        return Fault::new(Cause::Limit { detail: detail.into() });
    }
    Fault::new(match error.kind() {
        io::ErrorKind::ConnectionRefused => Cause::Refused { address },
        _ => Cause::NoConnection { address, detail: error.to_string().into() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use socket2::SockRef;

    fn addresses(list: &[&str]) -> Vec<SocketAddr> {
        list.iter().map(|a| a.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn loopback_connection_has_small_receive_buffer() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (stream, _) = dial(&[server.local_addr().unwrap()]).await.unwrap();
        // The kernel can adjust the requested buffer size, so compare with a second socket that requests the same size.
        let reference = TcpSocket::new_v4().unwrap();
        reference.set_recv_buffer_size(LOOPBACK_RECEIVE_BUFFER_BYTES).unwrap();
        assert_eq!(SockRef::from(&stream).recv_buffer_size().unwrap(), reference.recv_buffer_size().unwrap() as usize);
        assert!(stream.nodelay().unwrap());
    }

    #[test]
    fn address_families_are_interleaved() {
        let list = addresses(&["[::1]:1", "[::2]:1", "[::3]:1", "1.0.0.1:1", "1.0.0.2:1"]);
        let expected = addresses(&["[::1]:1", "1.0.0.1:1", "[::2]:1", "1.0.0.2:1", "[::3]:1"]);
        assert_eq!(interleave_ip_families(&list), expected);
        assert!(interleave_ip_families(&[]).is_empty());
    }

    #[test]
    fn local_resource_exhaustion_is_not_blamed_on_host() {
        let address = addresses(&["192.0.2.1:80"])[0];
        for (errno, label) in [(Errno::MFILE, "limit"), (Errno::NOBUFS, "limit"), (Errno::HOSTUNREACH, "no-connection")]
        {
            assert_eq!(fault_from_connect_error(address, &errno.into()).cause_label(), label, "{errno}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_delays_next_address_by_attempt_delay() {
        let list = addresses(&["[::1]:1", "1.0.0.1:1"]);
        let start = tokio::time::Instant::now();
        let dialled = Mutex::new(Vec::new());
        let (_, winner) = race_connections(list.clone().into(), |address| {
            dialled.lock().push((address, start.elapsed()));
            async move { if address.is_ipv6() { std::future::pending().await } else { Ok(()) } }
        })
        .await
        .unwrap();
        assert_eq!(winner, list[1]);
        let dialled = dialled.into_inner();
        assert_eq!(dialled[0], (list[0], Duration::ZERO));
        assert!(dialled[1].1 >= NEXT_ADDRESS_ATTEMPT_DELAY && dialled[1].1 < NEXT_ADDRESS_ATTEMPT_DELAY * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_addresses_cause_no_delay_and_report_most_relevant_fault() {
        let list = addresses(&["1.0.0.1:1", "1.0.0.2:1", "1.0.0.3:1"]);
        let start = tokio::time::Instant::now();
        let fail = |kinds: [io::ErrorKind; 3]| {
            let list = list.clone();
            async move {
                race_connections(list.clone().into(), |address| {
                    let index = list.iter().position(|a| *a == address).unwrap();
                    async move { Err::<(), _>(io::Error::from(kinds[index])) }
                })
                .await
                .unwrap_err()
                .cause_label()
            }
        };
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
        assert_eq!(fail([ConnectionRefused; 3]).await, "refused");
        assert_eq!(fail([ConnectionRefused, HostUnreachable, ConnectionRefused]).await, "no-connection");
        assert_eq!(fail([NetworkUnreachable, ConnectionRefused, NetworkUnreachable]).await, "refused");
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
