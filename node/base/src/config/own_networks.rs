//! Decides which of this machine's own networks the word `private` includes. A public subnet can belong to a hosting
//! provider, whose other customers must not be served.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{ClientNetwork, Clients, units};
use crate::os::net;

/// A VPN or WAN interface can have a shorter prefix, which covers much of the internet.
const LAN_PREFIX_BITS_MIN: u8 = 32;

/// Returns whether `address` is in one of the ranges that are not routed on the internet.
pub fn is_private_address(address: IpAddr) -> bool {
    let networks = units::parse_client_networks("private").unwrap_or_default();
    networks.iter().any(|network| matches!(network, ClientNetwork::Net(net) if net.contains(&address.to_canonical())))
}

/// Returns whether `client` is this machine itself, or is on an IPv6 LAN of the interface with the addresses `interface`.
pub(super) fn is_own_or_on_lan(interface: &[IpNet], client: IpAddr) -> bool {
    interface.iter().any(|network| network.addr() == client) || is_on_ipv6_lan(interface, client)
}

/// An office LAN has global IPv6 addresses beside private IPv4 ones.
fn is_on_ipv6_lan(interface: &[IpNet], client: IpAddr) -> bool {
    let (ipv4, ipv6): (Vec<&IpNet>, Vec<&IpNet>) = interface.iter().partition(|network| network.addr().is_ipv4());
    let is_private = !ipv4.is_empty() && ipv4.iter().all(|network| is_private_address(network.addr()));
    is_private && ipv6.iter().any(|network| network.prefix_len() >= LAN_PREFIX_BITS_MIN && network.contains(&client))
}

impl Clients {
    /// Returns one line of advice if the node refuses the other machines in the subnet of its address `own`.
    pub fn advice_for_own_subnet(&self, own: IpAddr) -> Option<String> {
        let interfaces = net::networks_by_interface();
        interfaces.values().find_map(|interface| self.advice_for_subnet(interface, own))
    }

    fn advice_for_subnet(&self, interface: &[IpNet], own: IpAddr) -> Option<String> {
        let subnet = interface.iter().find(|network| network.addr() == own)?.trunc();
        let is_served = self.allow.iter().any(|allowed| match allowed {
            ClientNetwork::Net(allowed) => allowed.contains(&subnet) || subnet.contains(allowed),
            ClientNetwork::DirectlyConnected => is_on_ipv6_lan(interface, own),
        });
        if is_served || subnet.prefix_len() == subnet.max_prefix_len() {
            return None;
        }
        let allow = [self.allowed_networks(), vec![subnet.to_string()]].concat().join(",");
        Some(format!(
            "Clients in {subnet} are refused. If that network is yours, run: sudo imirror install --set \
             clients.allow={allow}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(networks: &str) -> Vec<IpNet> {
        networks.split(' ').map(|network| network.parse().unwrap()).collect()
    }

    #[test]
    fn public_subnet_counts_only_for_ipv6_beside_private_ipv4() {
        for (networks, client, expected) in [
            ("203.0.113.5/24", "203.0.113.77", false),
            ("203.0.113.5/24", "203.0.113.5", true),
            ("10.0.0.5/24 2001:db8::5/64", "2001:db8::77", true),
            ("10.0.0.5/24 2001:db8::5/16", "2001:db8::77", false),
            ("10.0.0.5/24 203.0.113.5/24 2001:db8::5/64", "2001:db8::77", false),
            ("2001:db8::5/64", "2001:db8::77", false),
        ] {
            assert_eq!(
                is_own_or_on_lan(&interface(networks), client.parse().unwrap()),
                expected,
                "{networks} {client}"
            );
        }
    }

    #[test]
    fn refused_subnet_is_named_with_the_command_that_admits_it() {
        let advice = |allow: &str, networks| {
            let allow = allow.split(',').flat_map(|it| units::parse_client_networks(it).unwrap()).collect();
            let (web_ui, connect_ports, connect_hosts, repositories_only) = Default::default();
            let interface = interface(networks);
            Clients { allow, web_ui, connect_ports, connect_hosts, repositories_only }
                .advice_for_subnet(&interface, interface[0].addr())
        };
        assert!(advice("private", "203.0.113.5/24").unwrap().ends_with("clients.allow=private,203.0.113.0/24"));
        assert_eq!(advice("private,203.0.113.0/25", "203.0.113.5/24"), None);
        assert_eq!(advice("private", "10.0.0.5/24"), None);
        assert_eq!(advice("private", "203.0.113.5/32"), None);
    }
}
