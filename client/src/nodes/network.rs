//! Identifies the network that this machine is on, so that the client can remember separately for each network which
//! nodes were reachable.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use if_addrs::{IfAddr, Interface};
use ipnet::IpNet;
use sha2::{Digest, Sha256};

/// The properties by which this machine recognises its current network.
#[derive(Debug, Clone, Default)]
pub(super) struct LocalNetwork {
    /// This machine's addresses with their prefix lengths, except those of tunnels.
    pub(super) addresses: Vec<IpNet>,
    /// The names of the point-to-point interfaces, such as VPN tunnels. A VPN changes which nodes are reachable, so it
    /// counts as a different network.
    pub(super) tunnels: Vec<String>,
    /// The hardware address of the default gateway, which distinguishes networks that use the same subnet.
    pub(super) gateway: Option<String>,
    /// A number that differs between machines and changes at each boot.
    pub(super) boot_id: u64,
}

impl LocalNetwork {
    pub(super) fn detect() -> Self {
        let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        interfaces.retain(|interface| !interface.is_link_local());
        let (tunnels, others): (Vec<_>, Vec<_>) = interfaces.into_iter().partition(Interface::is_p2p);
        let address = |interface: &Interface| match &interface.addr {
            IfAddr::V4(address) => IpNet::new(address.ip.into(), address.prefixlen).ok(),
            IfAddr::V6(address) => IpNet::new(address.ip.into(), address.prefixlen).ok(),
        };
        Self {
            addresses: others.iter().filter_map(address).collect(),
            tunnels: tunnels.into_iter().map(|interface| interface.name).collect(),
            gateway: None,
            boot_id: hash_to_u64(&read_file_or_empty("/proc/sys/kernel/random/boot_id")),
        }
    }

    /// Looks up the default gateway's hardware address, unless it is already known. An earlier lookup can have failed,
    /// because the kernel learns the address only when it sends a packet to the gateway.
    pub(super) fn detect_gateway(&mut self) {
        if self.gateway.is_none() {
            self.gateway =
                gateway_hardware_address(&read_file_or_empty("/proc/net/route"), &read_file_or_empty("/proc/net/arp"));
        }
    }

    /// Returns an ID for the network, which is the same whenever this machine joins that network.
    pub(super) fn id(&self) -> String {
        // IPv6 prefixes often change daily, so they are part of the network ID only if the gateway's hardware address
        // is unknown.
        let addresses = self.addresses.iter().filter(|address| address.addr().is_ipv4() || self.gateway.is_none());
        let subnets = addresses.map(|address| address.trunc().to_string());
        let mut properties: Vec<String> = subnets.chain(self.tunnels.clone()).chain(self.gateway.clone()).collect();
        properties.sort();
        properties.dedup();
        format!("{:016x}", hash_to_u64(&properties.join(" ")))
    }

    /// Returns whether `ip` is in one of this machine's subnets.
    pub(super) fn is_in_own_subnet(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|address| address.contains(&ip))
    }

    /// Returns whether `ip` belongs to this machine.
    pub(super) fn is_own_address(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.addresses.iter().any(|address| address.addr() == ip)
    }
}

fn read_file_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn hash_to_u64(text: &str) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Finds the first default gateway in the kernel's IPv4 routing table that has an entry in the ARP table.
fn gateway_hardware_address(routes: &str, neighbours: &str) -> Option<String> {
    let mut gateways = routes.lines().filter_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "00000000", gateway, ..] => Some(Ipv4Addr::from(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes())),
        _ => None,
    });
    gateways.find_map(|gateway| {
        neighbours.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [ip, _, flags, hardware, ..] if ip.parse() == Ok(gateway) && flags != "0x0" => Some(hardware.to_owned()),
            _ => None,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_is_known_once_its_arp_entry_is_complete() {
        let gateway = u32::from_ne_bytes([192, 0, 2, 1]);
        let routes = format!("Iface Destination Gateway\ntun0 00000000 00000000 1\neth0 00000000 {gateway:08X} 3\n");
        let found = |flags| gateway_hardware_address(&routes, &format!("192.0.2.1 0x1 {flags} 02:00:00:00:00:01 *"));
        assert_eq!((found("0x0"), found("0x2")), (None, Some("02:00:00:00:00:01".into())));
    }

    #[test]
    fn network_id_depends_on_the_gateway_and_not_on_the_dhcp_lease() {
        let id = |address: &str, gateway: &str| {
            let addresses = vec![address.parse().unwrap()];
            LocalNetwork { addresses, gateway: Some(gateway.into()), ..LocalNetwork::default() }.id()
        };
        assert_eq!(id("192.0.2.7/24", "a"), id("192.0.2.8/24", "a"));
        assert_ne!(id("192.0.2.7/24", "a"), id("192.0.2.7/24", "b"));
    }
}
