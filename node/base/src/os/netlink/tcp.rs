//! Queries sock_diag(7) for the state of the TCP connections on a local port, without touching the sockets themselves.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

use super::{ATTRIBUTE_HEADER_LEN, NETLINK_DATAGRAM_BYTES_MAX, NETLINK_HEADER_LEN, split_first_record};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The type of the netlink attribute that holds `tcp_info`.
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u32 = 1;

/// The sizes of `inet_diag_req_v2` and `inet_diag_msg`, in bytes.
const DIAG_REQUEST_LEN: usize = 56;
const DIAG_MESSAGE_LEN: usize = 72;

/// The sending side of one established connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpSendStats {
    /// The kernel's socket cookie, which identifies the socket uniquely until the machine restarts.
    pub cookie: u64,
    /// The remote address, which is never an IPv4-mapped IPv6 address.
    pub remote: IpAddr,
    pub bytes_acknowledged: u64,
    /// Whether the socket holds data that it has not been able to send yet.
    pub has_unsent_data: bool,
    /// The total time during which sending was limited by the receiver's TCP window.
    pub limited_by_receiver: Duration,
}

/// Returns the established connections on the local `port`. Returns an empty list if the kernel does not support the
/// query. Blocks while the kernel walks its whole table of sockets, whose size grows with the machine's memory.
pub fn tcp_send_stats_on_port(port: u16) -> Vec<TcpSendStats> {
    #[cfg(debug_assertions)]
    if crate::os::simulation::is_active() {
        return Vec::new();
    }
    [libc::AF_INET, libc::AF_INET6]
        .into_iter()
        .flat_map(|family| dump_sockets(family as u8, port).unwrap_or_default())
        .collect()
}

fn dump_sockets(family: u8, port: u16) -> io::Result<Vec<TcpSendStats>> {
    let mut request = [0; NETLINK_HEADER_LEN + DIAG_REQUEST_LEN];
    // `nlmsghdr` begins with the length, the type and the flags.
    request[..4].copy_from_slice(&((NETLINK_HEADER_LEN + DIAG_REQUEST_LEN) as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    // `inet_diag_req_v2` has the family, the protocol, bit masks of attributes and of states, and the local port.
    let body = &mut request[NETLINK_HEADER_LEN..];
    body[0] = family;
    body[1] = libc::IPPROTO_TCP as u8;
    body[2] = 1 << (INET_DIAG_INFO - 1);
    body[4..8].copy_from_slice(&(1u32 << TCP_ESTABLISHED).to_ne_bytes());
    body[8..10].copy_from_slice(&port.to_be_bytes());
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;
    send(&socket, &request, SendFlags::empty())?;
    let mut response = vec![0; NETLINK_DATAGRAM_BYTES_MAX];
    let mut connections = Vec::new();
    loop {
        let (length, _) = recv(&socket, &mut response[..], RecvFlags::empty())?;
        let mut messages = &response[..length];
        while let Some((message, rest)) =
            split_first_record(messages, NETLINK_HEADER_LEN, |header| bytes_at(header, 0).map_or(0, u32::from_ne_bytes))
        {
            // The dump ends with a message of another type: `NLMSG_DONE` or `NLMSG_ERROR`.
            let message_type = bytes_at(message, 4).map(u16::from_ne_bytes);
            if message_type != Some(SOCK_DIAG_BY_FAMILY) {
                return Ok(connections);
            }
            connections.extend(parse_send_stats(&message[NETLINK_HEADER_LEN..]));
            messages = rest;
        }
    }
}

/// Parses an `inet_diag_msg` with its attributes. The offsets are those of `linux/inet_diag.h` and `linux/tcp.h`.
fn parse_send_stats(message: &[u8]) -> Option<TcpSendStats> {
    let mut attributes = message.get(DIAG_MESSAGE_LEN..)?;
    let info = loop {
        let (attribute, rest) = split_first_record(attributes, ATTRIBUTE_HEADER_LEN, |header| {
            bytes_at(header, 0).map_or(0, u16::from_ne_bytes).into()
        })?;
        if u16::from_ne_bytes(bytes_at(attribute, 2)?) == INET_DIAG_INFO {
            break &attribute[ATTRIBUTE_HEADER_LEN..];
        }
        attributes = rest;
    };
    let remote = match i32::from(*message.first()?) {
        libc::AF_INET => IpAddr::from(bytes_at::<4>(message, 24)?),
        _ => IpAddr::from(bytes_at::<16>(message, 24)?).to_canonical(),
    };
    Some(TcpSendStats {
        cookie: u64::from_ne_bytes(bytes_at(message, 44)?),
        remote,
        bytes_acknowledged: u64::from_ne_bytes(bytes_at(info, 120)?),
        has_unsent_data: u32::from_ne_bytes(bytes_at(info, 144)?) > 0,
        limited_by_receiver: Duration::from_micros(u64::from_ne_bytes(bytes_at(info, 176)?)),
    })
}

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_whose_receiver_does_not_read_has_unsent_data() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _client = TcpStream::connect(address).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.set_nonblocking(true).unwrap();
        while server.write(&[0; 64 * 1024]).is_ok() {}
        let [sender] = tcp_send_stats_on_port(address.port())[..] else { panic!("expected exactly one connection") };
        assert_eq!(sender.remote, address.ip());
        assert!(sender.has_unsent_data && sender.bytes_acknowledged > 0, "{sender:?}");
    }
}
