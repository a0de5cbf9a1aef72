//! Finds nodes on the local network with multicast DNS. Anybody can respond, so the results are only addresses to try.
//!
//! The query is sent in two ways. Nodes respond to a one-shot query from a random port at once, by unicast (RFC 6762,
//! section 6.7), but a stateful firewall drops that response because the query went to another address. Nodes respond
//! to a query from the mDNS port by multicast, which passes every firewall that allows mDNS.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::time::Duration;

use if_addrs::Interface;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use socket2::{Domain, Socket, Type};

const MDNS_SERVICE_NAME: &str = "_imirror._udp.local";
const MDNS_PORT: u16 = 5353;
const MULTICAST_GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const MULTICAST_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// The maximum size of an mDNS message (RFC 6762, section 17).
const PACKET_BYTES_MAX: usize = 9000;
const QUERY_SOCKETS_MAX: usize = 32;
/// The delay before a query is repeated. A node multicasts a record at most once per second (RFC 6762, section 6), so
/// it ignores a query from the mDNS port if it has just responded to another machine.
pub(super) const QUERY_REPEAT_DELAY: Duration = Duration::from_millis(1050);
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
    let sockets = interfaces.iter().flat_map(|interface| {
        [bind_random_port(interface), bind_mdns_port(interface)].map(|socket| send_to_group(socket?, interface, &query))
    });
    sockets.flatten().take(QUERY_SOCKETS_MAX).collect()
}

fn multicast_group(interface: &Interface) -> SocketAddr {
    match interface.ip() {
        IpAddr::V4(_) => (MULTICAST_GROUP_V4, MDNS_PORT).into(),
        IpAddr::V6(_) => {
            SocketAddrV6::new(MULTICAST_GROUP_V6, MDNS_PORT, 0, interface.index.unwrap_or_default()).into()
        }
    }
}

fn bind_random_port(interface: &Interface) -> io::Result<Socket> {
    let local = SocketAddr::new(interface.ip(), 0);
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM.nonblocking(), None)?;
    socket.bind(&local.into())?;
    Ok(socket)
}

/// Opens a socket that shares the mDNS port with any responder on this machine, such as Avahi. The socket is bound to
/// the multicast address, so that it cannot take unicast packets away from that responder.
fn bind_mdns_port(interface: &Interface) -> io::Result<Socket> {
    let group = multicast_group(interface);
    let socket = Socket::new(Domain::for_address(group), Type::DGRAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&group.into())?;
    match interface.ip() {
        IpAddr::V4(ip) => socket.join_multicast_v4(&MULTICAST_GROUP_V4, &ip)?,
        IpAddr::V6(_) => socket.join_multicast_v6(&MULTICAST_GROUP_V6, interface.index.unwrap_or_default())?,
    }
    Ok(socket)
}

fn send_to_group(socket: Socket, interface: &Interface, query: &[u8]) -> io::Result<UdpSocket> {
    if let IpAddr::V4(ip) = interface.ip() {
        socket.set_multicast_if_v4(&ip)?;
    }
    socket.send_to(query, &multicast_group(interface).into())?;
    Ok(socket.into())
}

/// Reads one mDNS packet, and returns the node addresses that it announces.
pub(super) fn receive_announced_addresses(socket: &UdpSocket) -> Vec<SocketAddr> {
    let mut packet = [0; PACKET_BYTES_MAX];
    socket.recv(&mut packet).ok().and_then(|length| announced_addresses(&packet[..length])).unwrap_or_default()
}

/// Returns `None` for a packet that does not announce a node. The mDNS port also receives the packets about all other
/// services on the network, which the client must not contact.
fn announced_addresses(packet: &[u8]) -> Option<Vec<SocketAddr>> {
    let packet = Packet::parse(packet).ok().filter(|packet| packet.has_flags(PacketFlag::RESPONSE))?;
    let records = || packet.answers.iter().chain(&packet.additional_records);
    let service_name = Name::new_unchecked(MDNS_SERVICE_NAME);
    // The SRV record announces the node's UDP port. The node serves HTTP on the TCP port with the same number.
    let port = records().find_map(|record| match &record.rdata {
        RData::SRV(service) if record.name.is_subdomain_of(&service_name) => Some(service.port),
        _ => None,
    })?;
    let addresses = records().filter_map(|record| match &record.rdata {
        RData::A(record) => Some(IpAddr::from(Ipv4Addr::from(record.address))),
        RData::AAAA(record) => {
            Some(Ipv6Addr::from(record.address)).filter(|ip| !ip.is_unicast_link_local()).map(Into::into)
        }
        _ => None,
    });
    Some(addresses.take(ADDRESSES_PER_RESPONSE_MAX).map(|ip| SocketAddr::new(ip, port)).collect())
}

#[cfg(test)]
mod tests {
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;

    use super::*;

    #[test]
    fn only_responses_about_nodes_yield_addresses() {
        let addresses_in = |mut packet: Packet<'static>, instance: &'static str| {
            let host = Name::new_unchecked("host.local");
            let service = RData::SRV(SRV { priority: 0, weight: 0, port: 3142, target: host.clone() });
            packet.answers.push(ResourceRecord::new(Name::new_unchecked(instance), CLASS::IN, 120, service));
            packet.answers.push(ResourceRecord::new(
                host,
                CLASS::IN,
                120,
                RData::A(Ipv4Addr::new(192, 0, 2, 1).into()),
            ));
            announced_addresses(&packet.build_bytes_vec().unwrap())
        };
        let node = vec!["192.0.2.1:3142".parse().unwrap()];
        assert_eq!(addresses_in(Packet::new_reply(0), "a._imirror._udp.local"), Some(node));
        assert_eq!(addresses_in(Packet::new_reply(0), "printer._ipp._tcp.local"), None);
        assert_eq!(addresses_in(Packet::new_query(0), "a._imirror._udp.local"), None);
    }
}
