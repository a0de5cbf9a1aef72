//! Sockets, and the addresses of this machine.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use if_addrs::IfAddr;
use ipnet::IpNet;
use rustix::fs::Mode;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns whether packets have arrived out of order on `stream`, which normally means that some were lost. The result is
/// always false before Linux 5.4.
#[expect(unsafe_code, reason = "neither rustix nor socket2 can read TCP_INFO")]
pub fn has_lost_packets(stream: &tokio::net::TcpStream) -> bool {
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: The structure consists of integers, so any bytes are valid. The kernel writes at most `length` of them.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length)
            == 0
            && info.tcpi_rcv_ooopack > 0
    }
}

/// Creates a TCP listener. A listener on `[::]` also accepts IPv4, and falls back to `0.0.0.0` if the machine has no
/// IPv6.
pub fn listen_tcp(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    let listen = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        if address.is_ipv6() {
            socket.set_only_v6(!address.ip().is_unspecified())?;
        }
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(4096)?;
        tokio::net::TcpListener::from_std(socket.into())
    };
    match listen(address) {
        Err(e) if address.is_ipv6() && address.ip().is_unspecified() && is_ipv6_unavailable(&e) => {
            listen(SocketAddr::new(IpAddr::from([0, 0, 0, 0]), address.port()))
        }
        other => other,
    }
}

/// Returns the TCP listener that the service manager passed to this process (sd_listen_fds(3)), if any.
///
/// Call this only once, while the process is still single-threaded, because it removes the socket activation variables
/// from the environment.
///
/// # Errors
/// Fails if the inherited socket is not a TCP listener, or if there is more than one.
pub fn take_inherited_tcp_listener() -> io::Result<Option<std::net::TcpListener>> {
    let mut inherited = listenfd::ListenFd::from_env();
    if inherited.len() > 1 {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("the service manager passed {} sockets to imirror, but expected only one", inherited.len()),
        ));
    }
    let Some(listener) = inherited.take_tcp_listener(0)? else { return Ok(None) };
    listener.set_nonblocking(true)?;
    Ok(Some(listener))
}

fn is_ipv6_unavailable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::AddrNotAvailable)
        || error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
}

/// Logs that `accept` has failed on `listener`, and pauses. The usual cause is a lack of file descriptors or memory,
/// which an immediate retry would only turn into a busy loop.
pub async fn back_off_after_accept_error(listener: &str, error: &io::Error) {
    tracing::warn!(%error, "cannot accept a connection on {listener}; retrying");
    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
}

/// Creates a Unix socket listener that only this user can connect to, from its creation and regardless of the umask.
pub fn listen_unix(path: &Path) -> io::Result<tokio::net::UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // `bind` creates the file with the socket's mode minus the umask, so the mode must be restricted first.
    rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    socket.bind(&SockAddr::unix(path)?)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(64)?;
    socket.set_nonblocking(true)?;
    tokio::net::UnixListener::from_std(socket.into())
}

/// Returns an address at which other machines can reach this one. This is the source address of the default route or,
/// on an isolated network, the address of any interface.
pub fn primary_own_address() -> Option<IpAddr> {
    default_route_source_address().or_else(|| own_address_preferring_family(true))
}

/// Returns the source address of the default route, unless it is a loopback or IPv6 link-local address. This only
/// queries the routing table and sends no packets.
pub fn default_route_source_address() -> Option<IpAddr> {
    let source_address_for = |local: &str, remote: &str| {
        let socket = std::net::UdpSocket::bind(local).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    // The two remote addresses are reserved for documentation (RFC 5737, RFC 3849), so they match the default route.
    let address =
        source_address_for("0.0.0.0:0", "192.0.2.1:9").or_else(|| source_address_for("[::]:0", "[2001:db8::1]:9"));
    // The default route can exist before the interface has a routable address. Ignore an IPv6 link-local source
    // address, which the kernel selects in that case.
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    address.filter(|ip| !ip.is_loopback() && !is_link_local(ip))
}

/// Returns the current addresses of this machine with their prefix lengths, excluding loopback.
pub(crate) fn interface_networks() -> Vec<IpNet> {
    networks_by_interface().into_values().flatten().collect()
}

/// Like [`interface_networks`], grouped by the index of the interface.
pub(crate) fn networks_by_interface() -> BTreeMap<u32, Vec<IpNet>> {
    let net = |interface: &if_addrs::Interface| match &interface.addr {
        IfAddr::V4(v4) => IpNet::with_netmask(v4.ip.into(), v4.netmask.into()).ok(),
        IfAddr::V6(v6) => IpNet::with_netmask(v6.ip.into(), v6.netmask.into()).ok(),
    };
    let mut networks = BTreeMap::<_, Vec<_>>::new();
    for interface in if_addrs::get_if_addrs().unwrap_or_default().iter().filter(|interface| !interface.is_loopback()) {
        networks.entry(interface.index.unwrap_or_default()).or_default().extend(net(interface));
    }
    networks
}

/// Returns an address at which other machines can reach this one. Prefers IPv4 if `prefer_ipv4` is set, else IPv6.
pub fn own_address_preferring_family(prefer_ipv4: bool) -> Option<IpAddr> {
    let is_link_local = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let addresses: Vec<IpAddr> =
        interface_networks().iter().map(IpNet::addr).filter(|ip| !is_link_local(*ip)).collect();
    default_route_source_address().filter(|ip| ip.is_ipv4() == prefer_ipv4).or_else(|| {
        // If the machine has no address in the preferred family, use one from the other family.
        addresses.iter().find(|ip| ip.is_ipv4() == prefer_ipv4).or(addresses.first()).copied()
    })
}

/// Returns whether `address` belongs to this machine, by trying to bind a socket to it.
pub fn is_own_address(address: IpAddr) -> bool {
    std::net::UdpSocket::bind((address, 0)).is_ok()
}

/// Returns whether traffic to `destination` arrives at a socket of this machine that listens on `listen`.
pub fn reaches_listener(destination: SocketAddr, listen: SocketAddr) -> bool {
    let ip = destination.ip().to_canonical();
    if destination.port() != listen.port() {
        return false;
    }
    ip == listen.ip() || (listen.ip().is_unspecified() && is_own_address(ip))
}

/// Returns the original destination address of a connection. If a firewall redirected the connection here, this is the
/// address of another machine.
pub fn original_destination(stream: &tokio::net::TcpStream) -> Option<IpAddr> {
    let socket = SockRef::from(stream);
    let local_address = stream.local_addr().ok()?.ip().to_canonical();
    // With a NAT redirect, the kernel's connection tracking has the original destination. With TPROXY, no address is
    // rewritten, so the socket's local address is the original destination.
    let original = if local_address.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    let original = original.ok().and_then(|address| address.as_socket());
    Some(original.map_or(local_address, |address| address.ip().to_canonical()))
}

/// Raises the soft limit on open files to the hard limit, and returns the limit now in effect.
pub fn raise_open_file_limit() -> u64 {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit { current: limit.maximum, maximum: limit.maximum };
    let _ = rustix::process::setrlimit(rustix::process::Resource::Nofile, raised);
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Binds a UDP socket and requests send and receive buffers of `buffer` bytes. Returns the socket and the size that the
/// kernel granted. A socket on `[::]` also accepts IPv4, and falls back to `0.0.0.0` if the machine has no IPv6.
pub fn bind_udp(address: SocketAddr, buffer: usize) -> io::Result<(std::net::UdpSocket, usize)> {
    let bind = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.is_ipv6() {
            socket.set_only_v6(!address.ip().is_unspecified())?;
        }
        socket.set_recv_buffer_size(buffer)?;
        socket.set_send_buffer_size(buffer)?;
        // The kernel reports twice the granted buffer size, because it includes its bookkeeping overhead.
        let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?) / 2;
        socket.bind(&address.into())?;
        Ok((socket.into(), granted))
    };
    match bind(address) {
        Err(e) if address.is_ipv6() && address.ip().is_unspecified() && is_ipv6_unavailable(&e) => {
            bind(SocketAddr::new(IpAddr::from([0, 0, 0, 0]), address.port()))
        }
        other => other,
    }
}
