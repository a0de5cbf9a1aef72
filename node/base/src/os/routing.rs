//! Queries the routing table.

use std::net::{IpAddr, UdpSocket};

/// Returns whether this machine has a route to `address`. Connecting a UDP socket sends no packets.
pub fn has_route_to(address: IpAddr) -> bool {
    let local = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    UdpSocket::bind(local).and_then(|socket| socket.connect((address, 9))).is_ok()
}
