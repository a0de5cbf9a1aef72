//! Selects the network interfaces on which other nodes can be found, and this node's addresses on them.

use std::net::{IpAddr, SocketAddr};

use if_addrs::{IfAddr, Interface};
use imirror_base::os::{net, netlink};
use imirror_protocol::NetworkInterface;
use ipnet::IpNet;

/// Name prefixes of interfaces for containers, virtual machines and overlay networks.
const VIRTUAL_INTERFACE_PREFIXES: [&str; 32] = [
    "veth",
    "ve-",
    "vb-",
    "vz-",
    "docker",
    "podman",
    "nerdctl",
    "lxc",
    "lxd",
    "incus",
    "virbr",
    "vnet",
    "vmnet",
    "vboxnet",
    "mpqemubr",
    "waydroid",
    "cni",
    "cbr0",
    "cali",
    "vxlan.calico",
    "cilium",
    "flannel",
    "kube",
    "weave",
    "antrea",
    "ovn",
    "ovs-system",
    "br-int",
    "genev_sys",
    "nodelocaldns",
    "fwbr",
    "zt",
];

/// Names of tunnels and pseudo-interfaces, which can be followed by a number.
const TUNNEL_INTERFACE_NAMES: [&str; 15] = [
    "lo",
    "tun",
    "tap",
    "utun",
    "wg",
    "ppp",
    "tailscale",
    "sit",
    "gre",
    "ip_vti",
    "ip6tnl",
    "tunl",
    "dummy",
    "ifb",
    "wwan",
];

/// Returns whether other nodes may be reachable through the interface `name`. Unknown names are accepted, because
/// administrators and distributions name interfaces freely.
pub(super) fn may_be_lan_interface(name: &str) -> bool {
    let is_number = |rest: &str| rest.bytes().all(|b| b.is_ascii_digit());
    let is_tunnel = TUNNEL_INTERFACE_NAMES.iter().any(|kind| name.strip_prefix(kind).is_some_and(is_number));
    // Docker names its bridges `br-` plus a hash. Other bridges, such as `br-lan`, are real networks.
    let is_docker_hash = |hash: &str| hash.len() == 12 && hash.bytes().all(|b| b.is_ascii_hexdigit());
    let is_virtual = VIRTUAL_INTERFACE_PREFIXES.iter().any(|kind| name.starts_with(kind));
    !is_tunnel && !is_virtual && !name.strip_prefix("br-").is_some_and(is_docker_hash)
}

/// Returns the active interfaces on which other nodes may be reachable, with one entry for each address.
pub fn lan_interfaces() -> Vec<Interface> {
    let mut all = if_addrs::get_if_addrs().unwrap_or_default();
    all.retain(|i| may_be_lan_interface(&i.name) && i.is_oper_up() && !i.is_loopback());
    all
}

/// Returns the addresses to advertise for a node that listens on `listen`, best first. If `listen` is a wildcard,
/// link-local and temporary addresses are excluded.
pub fn addresses_to_advertise(listen: SocketAddr) -> Vec<SocketAddr> {
    if !listen.ip().is_unspecified() {
        return vec![listen];
    }
    let mut all = if_addrs::get_if_addrs().unwrap_or_default();
    let temporary = netlink::temporary_ipv6_addresses();
    all.retain(|interface| !temporary.contains(&interface.ip()));
    addresses_by_preference(&all, listen, net::default_route_source_address())
}

/// Describes the interface that has this node's preferred address, as far as the kernel reports it.
pub(crate) fn describe_interface(listen: SocketAddr) -> NetworkInterface {
    let address = addresses_to_advertise(listen).first().map(SocketAddr::ip);
    let interface = if_addrs::get_if_addrs().into_iter().flatten().find(|interface| Some(interface.ip()) == address);
    let Some(interface) = interface else { return NetworkInterface::default() };
    let directory = std::path::Path::new("/sys/class/net").join(interface.name);
    let speed = std::fs::read_to_string(directory.join("speed")).unwrap_or_default();
    NetworkInterface {
        speed: speed.trim().parse().ok().filter(|speed| *speed > 0),
        is_wireless: directory.join("phy80211").exists(),
    }
}

/// Returns whether `address` is reachable without a router or a tunnel.
pub(crate) fn is_on_link(address: IpAddr) -> bool {
    address.is_loopback() || is_in_interface_subnet(&if_addrs::get_if_addrs().unwrap_or_default(), address)
}

fn is_in_interface_subnet(all: &[Interface], address: IpAddr) -> bool {
    all.iter().filter(|interface| may_be_lan_interface(&interface.name) && !interface.is_p2p()).any(|interface| {
        let prefix = match &interface.addr {
            IfAddr::V4(v4) => v4.prefixlen,
            IfAddr::V6(v6) => v6.prefixlen,
        };
        IpNet::new(interface.ip(), prefix).is_ok_and(|subnet| subnet.contains(&address))
    })
}

/// Orders this machine's usable addresses by preference, because only the first few are advertised to peers. The first
/// IPv4 and IPv6 address of every interface come before the second address of any interface. Within each of these
/// ranks, IPv4 comes before IPv6. Remaining ties go to the interface with the default route, because most machines are
/// on that network.
fn addresses_by_preference(
    all: &[Interface],
    listen: SocketAddr,
    default_route_address: Option<IpAddr>,
) -> Vec<SocketAddr> {
    let is_listened_on = |ip: IpAddr| listen.is_ipv6() || ip.is_ipv4();
    let usable = |interface: &&Interface| {
        may_be_lan_interface(&interface.name)
            && interface.is_oper_up()
            && !interface.is_p2p()
            && !interface.is_loopback()
            && !interface.is_link_local()
            && is_listened_on(interface.ip())
    };
    let default_interface =
        all.iter().find(|interface| Some(interface.ip()) == default_route_address).map(|interface| &interface.name);
    let mut ranked: Vec<(usize, bool, bool, u32, IpAddr)> = Vec::new();
    for interface in all.iter().filter(usable) {
        let ip = interface.ip();
        let index = interface.index.unwrap_or(0);
        let rank = ranked.iter().filter(|(_, v6, _, i, _)| (*v6, *i) == (ip.is_ipv6(), index)).count();
        ranked.push((rank, ip.is_ipv6(), Some(&interface.name) != default_interface, index, ip));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(.., ip)| SocketAddr::new(ip, listen.port())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::tests::fake_interface;
    use if_addrs::IfOperStatus;

    #[test]
    fn interface_name_decides_whether_it_is_used_for_discovery() {
        for name in [
            "eth0",
            "eth0.100",
            "en0",
            "eno1",
            "enp3s0f1",
            "enx00e04c680001",
            "wlan0",
            "wlp2s0",
            "bond0",
            "team0",
            "br0",
            "br-lan",
            "bridge0",
            "vlan7",
            "lan",
            "lab-net",
            "tunnel-hall",
            "uplink",
            "end0",
            "ib0",
            "local0",
            "vmbr0",
            "br-ex",
            "vlan-office",
            "ens18",
        ] {
            assert!(may_be_lan_interface(name), "{name}");
        }
        for name in [
            "lo",
            "lo1",
            "docker0",
            "docker_gwbridge",
            "br-0123456789ab",
            "veth1a2b3c4",
            "vethwl",
            "tun0",
            "tap3",
            "wg0",
            "virbr0",
            "virbr0-nic",
            "vnet4",
            "cni0",
            "cali12ab",
            "cilium_host",
            "flannel.1",
            "lxdbr0",
            "lxcbr0",
            "podman1",
            "zt7nnig34",
            "tailscale0",
            "ppp0",
            "sit0",
            "dummy0",
            "kube-ipvs0",
            "vmnet8",
            "vboxnet0",
            "wwan0",
            "incusbr0",
            "nerdctl0",
            "cni-podman0",
            "cbr0",
            "vxlan.calico",
            "tunl0",
            "kube-bridge",
            "weave",
            "ovn-k8s-mp0",
            "antrea-gw0",
            "ve-web",
            "mpqemubr0",
        ] {
            assert!(!may_be_lan_interface(name), "{name}");
        }
    }

    #[test]
    fn primary_addresses_of_all_interfaces_are_preferred_to_secondary_ones() {
        let mut all = vec![
            fake_interface("lo", 1, "127.0.0.1"),
            fake_interface("eth0", 2, "192.0.2.1"),
            fake_interface("eth0", 2, "198.51.100.1"),
            fake_interface("eth0", 2, "fe80::1"),
            fake_interface("eth0", 2, "2001:db8::1"),
            fake_interface("docker0", 3, "172.17.0.1"),
            fake_interface("wlan0", 4, "203.0.113.1"),
            fake_interface("wlan0", 4, "203.0.113.2"),
        ];
        all[7].oper_status = IfOperStatus::Down;
        let advertised = |listen: &str| -> Vec<String> {
            addresses_by_preference(&all, listen.parse().unwrap(), None).iter().map(ToString::to_string).collect()
        };
        assert_eq!(advertised("[::]:1"), ["192.0.2.1:1", "203.0.113.1:1", "[2001:db8::1]:1", "198.51.100.1:1"]);
        assert_eq!(advertised("0.0.0.0:1"), ["192.0.2.1:1", "203.0.113.1:1", "198.51.100.1:1"]);
        assert_eq!(addresses_to_advertise("192.0.2.9:7".parse().unwrap()), ["192.0.2.9:7".parse().unwrap()]);
    }

    #[test]
    fn address_on_the_default_route_interface_is_preferred() {
        let all = [
            fake_interface("eth0", 2, "192.0.2.1"),
            fake_interface("eth1", 3, "198.51.100.1"),
            fake_interface("eth1", 3, "2001:db8::1"),
            fake_interface("tun0", 4, "203.0.113.1"),
        ];
        for (default_route_address, expected) in [
            ("198.51.100.1", ["198.51.100.1:1", "192.0.2.1:1", "[2001:db8::1]:1"]),
            // In this case the default route goes through a VPN, through which the other nodes are not reachable.
            ("203.0.113.1", ["192.0.2.1:1", "198.51.100.1:1", "[2001:db8::1]:1"]),
        ] {
            let advertised =
                addresses_by_preference(&all, "[::]:1".parse().unwrap(), Some(default_route_address.parse().unwrap()));
            assert_eq!(advertised.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
        }
    }
}
