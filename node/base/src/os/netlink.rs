//! Queries rtnetlink(7) for address flags that `getifaddrs` omits, and for changes of the network. `/proc` has the same
//! flags, but may be hidden from a sandboxed service.

mod tcp;

use std::io;
use std::net::{IpAddr, Ipv6Addr};

use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with};
use tokio::net::UdpSocket;

pub use tcp::{TcpSendStats, tcp_send_stats_on_port};

/// Size of the buffer for one netlink datagram from the kernel, in bytes. No datagram is larger.
const NETLINK_DATAGRAM_BYTES_MAX: usize = 32 * 1024;

/// The sizes of `nlmsghdr`, `ifaddrmsg` and `rtattr`, in bytes.
const NETLINK_HEADER_LEN: usize = 16;
const ADDRESS_MESSAGE_LEN: usize = 8;
const ATTRIBUTE_HEADER_LEN: usize = 4;

/// A subscription to changes of this machine's network interfaces, addresses and IPv4 routes.
#[derive(Debug)]
pub struct NetworkEvents(UdpSocket);

impl NetworkEvents {
    /// Requires a Tokio runtime.
    ///
    /// # Errors
    /// Fails if netlink is not available.
    pub fn subscribe() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR | libc::RTMGRP_IPV4_ROUTE;
        bind(&socket, &SocketAddrNetlink::new(0, groups.unsigned_abs()))?;
        // Tokio has no type for netlink sockets, but receives from them as from any datagram socket.
        UdpSocket::from_std(socket.into()).map(Self)
    }

    /// Waits until something has changed since the previous call.
    pub async fn changed(&self) {
        // The content of the events does not matter. An error means that some were lost in an overflow.
        let _ = self.0.recv(&mut [0]).await;
        while self.0.try_recv(&mut [0]).is_ok() {}
    }
}

/// Returns this machine's temporary IPv6 addresses (RFC 8981), which change regularly and are meant only for outgoing
/// connections. Returns an empty list if the query fails.
pub fn temporary_ipv6_addresses() -> Vec<IpAddr> {
    query_temporary_addresses().unwrap_or_default()
}

fn query_temporary_addresses() -> io::Result<Vec<IpAddr>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    send(&socket, &ipv6_address_dump_request(), SendFlags::empty())?;
    let mut response = vec![0; NETLINK_DATAGRAM_BYTES_MAX];
    let mut found = Vec::new();
    loop {
        let (length, _) = recv(&socket, &mut response[..], RecvFlags::empty())?;
        if !collect_temporary_addresses(&response[..length], &mut found) {
            return Ok(found);
        }
    }
}

/// Builds the request for a dump of all IPv6 addresses.
fn ipv6_address_dump_request() -> [u8; NETLINK_HEADER_LEN + ADDRESS_MESSAGE_LEN] {
    let mut message = [0; NETLINK_HEADER_LEN + ADDRESS_MESSAGE_LEN];
    message[..4].copy_from_slice(&((NETLINK_HEADER_LEN + ADDRESS_MESSAGE_LEN) as u32).to_ne_bytes());
    message[4..6].copy_from_slice(&libc::RTM_GETADDR.to_ne_bytes());
    message[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    message[NETLINK_HEADER_LEN] = libc::AF_INET6 as u8;
    message
}

/// Parses one datagram of the kernel's address list, and adds the temporary IPv6 addresses in it to `found`. Returns
/// false if the list has ended.
fn collect_temporary_addresses(mut datagram: &[u8], found: &mut Vec<IpAddr>) -> bool {
    while let Some((message, rest)) =
        split_first_record(datagram, NETLINK_HEADER_LEN, |it| u32::from_ne_bytes([it[0], it[1], it[2], it[3]]))
    {
        if u16::from_ne_bytes([message[4], message[5]]) != libc::RTM_NEWADDR {
            return false;
        }
        found.extend(parse_temporary_address(&message[NETLINK_HEADER_LEN..]));
        datagram = rest;
    }
    true
}

/// Returns the address in an `RTM_NEWADDR` message if it is flagged as temporary.
fn parse_temporary_address(message: &[u8]) -> Option<IpAddr> {
    let is_temporary = u32::from(*message.get(2)?) & libc::IFA_F_TEMPORARY != 0;
    if !is_temporary {
        return None;
    }
    let mut attributes = message.get(ADDRESS_MESSAGE_LEN..)?;
    while let Some((attribute, rest)) =
        split_first_record(attributes, ATTRIBUTE_HEADER_LEN, |header| u16::from_ne_bytes([header[0], header[1]]).into())
    {
        if u16::from_ne_bytes([attribute[2], attribute[3]]) == libc::IFA_ADDRESS {
            let address: [u8; 16] = attribute[ATTRIBUTE_HEADER_LEN..].try_into().ok()?;
            return Some(Ipv6Addr::from(address).into());
        }
        attributes = rest;
    }
    None
}

/// Splits `bytes` into its first netlink record (a length-prefixed message or attribute) and the remaining bytes.
/// Records are aligned to four bytes.
fn split_first_record(bytes: &[u8], header_len: usize, length: fn(&[u8]) -> u32) -> Option<(&[u8], &[u8])> {
    let length = length(bytes.get(..header_len)?) as usize;
    if length < header_len {
        return None;
    }
    let first = bytes.get(..length)?;
    Some((first, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an rtnetlink message that describes an IP address, as the kernel would send it.
    fn build_address_message(kind: u16, flags: u8, address: &str) -> Vec<u8> {
        let address = address.parse::<Ipv6Addr>().unwrap().octets();
        let attributes: [&[u8]; 4] = [&[5, 0], &[9, 0], &[7, 0, 0, 0], &[20, 0]];
        let mut body = [&[libc::AF_INET6 as u8, 64, flags, 0, 2, 0, 0, 0][..], &attributes.concat()].concat();
        body.extend([libc::IFA_ADDRESS.to_ne_bytes().as_slice(), &address].concat());
        let mut message = ((NETLINK_HEADER_LEN + body.len()) as u32).to_ne_bytes().to_vec();
        message.extend(kind.to_ne_bytes());
        message.extend([0; 10]);
        message.extend(body);
        message
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn temporary_addresses_are_recognised_by_their_flag() {
        let mut found = Vec::new();
        let kind = libc::RTM_NEWADDR;
        let messages = [
            build_address_message(kind, 1, "fd77::38ba"),
            build_address_message(kind, 0x80, "fd77::11"),
            build_address_message(kind, 0x81, "fd77::2"),
        ];
        assert!(collect_temporary_addresses(&messages.concat(), &mut found), "the dump has not ended yet");
        assert!(!collect_temporary_addresses(&build_address_message(libc::NLMSG_DONE as u16, 1, "::1"), &mut found));
        assert_eq!(found, ["fd77::38ba", "fd77::2"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    }

    #[test]
    fn truncated_or_corrupt_messages_do_not_panic() {
        let message = build_address_message(libc::RTM_NEWADDR, 1, "fd77::1");
        for length in 0..message.len() {
            let mut found = Vec::new();
            collect_temporary_addresses(&message[..length], &mut found);
            assert!(found.is_empty(), "{length}");
        }
        for at in 0..message.len() {
            let mut tampered = message.clone();
            tampered[at] = 0xff;
            collect_temporary_addresses(&tampered, &mut Vec::new());
        }
        assert!(query_temporary_addresses().is_ok(), "the kernel must respond");
    }
}
