//! Finds nodes on the local network with a one-shot multicast DNS query (RFC 6762, section 5.1). Anybody can respond,
//! so the results are only addresses to try.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};

use if_addrs::Interface;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, Question, TYPE};
use socket2::{Domain, Socket, Type};

const MDNS_SERVICE_NAME: &str = "_imirror._udp.local";
const MDNS_PORT: u16 = 5353;
const MULTICAST_GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const MULTICAST_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// The maximum size of an mDNS message (RFC 6762, section 17).
const PACKET_BYTES_MAX: usize = 9000;
const QUERY_SOCKETS_MAX: usize = 16;
const ADDRESSES_PER_RESPONSE_MAX: usize = 2;

/// Sends an mDNS query for imirror nodes on every local network. Returns the sockets on which the responses arrive.
pub(super) fn send_query() -> Vec<UdpSocket> {
    let mut query = Packet::new_query(0);
    query.questions.push(Question::new(
        Name::new_unchecked(MDNS_SERVICE_NAME),
        TYPE::PTR.into(),
        CLASS::IN.into(),
        false,
    ));
    let query = query.build_bytes_vec().unwrap_or_default();
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.retain(|interface| !interface.is_loopback() && !interface.is_link_local() && !interface.is_p2p());
    interfaces.sort_by_key(|interface| (interface.index, interface.ip().is_ipv6()));
    interfaces.dedup_by_key(|interface| (interface.index, interface.ip().is_ipv6()));
    interfaces
        .iter()
        .filter_map(|interface| send_query_on_interface(interface, &query).ok())
        .take(QUERY_SOCKETS_MAX)
        .collect()
}

fn send_query_on_interface(interface: &Interface, query: &[u8]) -> io::Result<UdpSocket> {
    let local = SocketAddr::new(interface.ip(), 0);
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM.nonblocking(), None)?;
    socket.bind(&local.into())?;
    let group: SocketAddr = match interface.ip() {
        IpAddr::V4(ip) => {
            socket.set_multicast_if_v4(&ip)?;
            (MULTICAST_GROUP_V4, MDNS_PORT).into()
        }
        IpAddr::V6(_) => {
            SocketAddrV6::new(MULTICAST_GROUP_V6, MDNS_PORT, 0, interface.index.unwrap_or_default()).into()
        }
    };
    socket.send_to(query, &group.into())?;
    Ok(socket.into())
}

/// Reads one mDNS response, and returns the node addresses that it announces.
pub(super) fn receive_announced_addresses(socket: &UdpSocket) -> Vec<SocketAddr> {
    let mut packet = [0; PACKET_BYTES_MAX];
    socket.recv(&mut packet).ok().and_then(|length| announced_addresses(&packet[..length])).unwrap_or_default()
}

fn announced_addresses(packet: &[u8]) -> Option<Vec<SocketAddr>> {
    let packet = Packet::parse(packet).ok()?;
    let records = || packet.answers.iter().chain(&packet.additional_records).map(|record| &record.rdata);
    // The SRV record announces the node's UDP port. The node serves HTTP on the TCP port with the same number.
    let port = records().find_map(|data| if let RData::SRV(service) = data { Some(service.port) } else { None })?;
    let addresses = records().filter_map(|data| match data {
        RData::A(record) => Some(IpAddr::from(Ipv4Addr::from(record.address))),
        RData::AAAA(record) => {
            Some(Ipv6Addr::from(record.address)).filter(|ip| !ip.is_unicast_link_local()).map(Into::into)
        }
        _ => None,
    });
    Some(addresses.take(ADDRESSES_PER_RESPONSE_MAX).map(|ip| SocketAddr::new(ip, port)).collect())
}
