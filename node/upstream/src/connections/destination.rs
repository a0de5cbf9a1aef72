//! Pure functions that decide which addresses and ports a node is allowed to connect to. Callers must check every
//! resolved address, and connect to exactly the address that was checked.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use imirror_base::config::AllowedDestination;
use imirror_content::rules::access::is_private_address;

/// The node's own listening addresses and port. A request sent there would loop.
#[derive(Debug, Clone)]
pub struct ListenAddress {
    pub port: u16,
    pub addresses: Vec<IpAddr>,
}

/// The syntactic form of the host in a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostSyntax {
    /// An IP address in any notation that the C library's resolver accepts.
    Address(IpAddr),
    /// A name to be resolved.
    Name,
    /// A host that looks numeric but is not a valid address.
    Invalid,
}

/// The error text for a destination that is the node's own listening address. No configuration can allow such a
/// destination.
pub(crate) const OWN_ADDRESS_BLOCKED_REASON: &str = "the address belongs to this node itself";

/// Checks whether a node is allowed to connect to this address and port. The error is the reason for blocking it.
pub(crate) fn check_address_allowed(
    address: IpAddr,
    port: u16,
    allow: &[AllowedDestination],
    listen_address: &ListenAddress,
) -> Result<(), &'static str> {
    let address = address.to_canonical();
    if port == 0 {
        return Err("port 0 is not a valid port");
    }
    let is_own = |a: &IpAddr| listen_address.addresses.contains(a) || a.is_loopback() || a.is_unspecified();
    let effective_addresses = std::iter::once(address).chain(embedded_ipv4_addresses(address).into_iter().flatten());
    if port == listen_address.port && effective_addresses.clone().any(|a| is_own(&a)) {
        return Err(OWN_ADDRESS_BLOCKED_REASON);
    }
    if allow.iter().any(|allowed| allowed.permits(address, port)) {
        return Ok(());
    }
    if !is_allowed_port(port) {
        return Err("ports below 1024 other than 80 and 443 are blocked");
    }
    if effective_addresses.into_iter().any(is_blocked_address) {
        return Err("loopback, link-local, multicast and unspecified addresses are blocked");
    }
    Ok(())
}

/// Returns whether `address` is outside the blocked addresses and ports, without the exceptions in `[upstream] allow`.
pub fn is_ordinary_destination(address: SocketAddr) -> bool {
    let no_listen_address = ListenAddress { port: 0, addresses: Vec::new() };
    check_address_allowed(address.ip(), address.port(), &[], &no_listen_address).is_ok()
}

/// Returns whether `address` leads to a private address, or to one for which `is_on_lan` holds.
pub(crate) fn is_internal_address(address: IpAddr, is_on_lan: impl Fn(IpAddr) -> bool) -> bool {
    let mut effective_addresses =
        std::iter::once(address).chain(embedded_ipv4_addresses(address).into_iter().flatten());
    effective_addresses.any(|address| is_private_address(address) || is_on_lan(address))
}

/// Checks whether a node is allowed to connect to `host` and `port`, without resolving the host name. Used for requests
/// through the parent proxy, which resolves the name itself.
pub(crate) fn check_host_allowed(
    host: &str,
    port: u16,
    allow: &[AllowedDestination],
    listen_address: &ListenAddress,
) -> Result<(), &'static str> {
    match classify_host(host) {
        HostSyntax::Address(address) => check_address_allowed(address, port, allow, listen_address),
        HostSyntax::Invalid => Err("the host looks like an IP address but is not a valid one"),
        HostSyntax::Name if is_localhost(host) => Err("this machine's own addresses are blocked"),
        HostSyntax::Name if !is_allowed_port(port) => Err("ports below 1024 other than 80 and 443 are blocked"),
        HostSyntax::Name => Ok(()),
    }
}

/// Returns whether a host name that resolves to loopback should be dialled at this machine's external address instead.
/// Debian maps the machine's own name to loopback in `/etc/hosts`. Only ports 80 and 443 qualify, because a connection
/// from the node to its own machine bypasses the machine's firewall.
pub(crate) fn is_own_hostname_on_loopback(host: &str, address: SocketAddr) -> bool {
    address.ip().is_loopback()
        && matches!(address.port(), 80 | 443)
        && classify_host(host) == HostSyntax::Name
        && !is_localhost(host)
}

fn is_allowed_port(port: u16) -> bool {
    matches!(port, 80 | 443 | 1024..)
}

fn is_localhost(host: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_known = matches!(&*host, "localhost" | "localhost.localdomain" | "ip6-localhost" | "ip6-loopback");
    is_known || host.ends_with(".localhost")
}

fn is_blocked_address(address: IpAddr) -> bool {
    match address {
        // 100.100.100.200 is a cloud metadata service outside the link-local range.
        IpAddr::V4(v4) => matches!(v4.octets(), [0 | 127 | 224.., ..] | [169, 254, ..] | [100, 100, 100, 200]),
        IpAddr::V6(v6) => {
            v6.is_loopback()
                || v6.is_unspecified()
                || v6.is_unicast_link_local()
                || v6.is_multicast()
                || is_ec2_metadata_address(v6)
        }
    }
}

/// Returns whether this is the unique local address of the EC2 instance metadata service.
fn is_ec2_metadata_address(v6: Ipv6Addr) -> bool {
    v6 == Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)
}

/// Returns the IPv4 addresses that a translator or tunnel would extract from an IPv6 address: IPv4-compatible, NAT64
/// (RFC 6052, RFC 8215), 6to4 (RFC 3056), and the Teredo server and client (RFC 4380).
fn embedded_ipv4_addresses(address: IpAddr) -> [Option<IpAddr>; 2] {
    let IpAddr::V6(v6) = address else { return [None, None] };
    let v4 = |high: u16, low: u16| Some(IpAddr::V4((u32::from(high) << 16 | u32::from(low)).into()));
    match v6.segments() {
        [0, 0, 0, 0, 0, 0, 0, 0 | 1] => [None, None],
        [0, 0, 0, 0, 0, 0, a, b] | [0x64, 0xff9b, 0, 0, 0, 0, a, b] | [0x64, 0xff9b, 1, _, _, _, a, b] => {
            [v4(a, b), None]
        }
        [0x2002, a, b, ..] => [v4(a, b), None],
        [0x2001, 0, a, b, _, _, c, d] => [v4(a, b), v4(!c, !d)],
        _ => [None, None],
    }
}

/// Classifies `host` (without brackets). Numbers in any form that `inet_aton` knows are addresses: `127.1`,
/// `2130706433`, `0x7f000001` and `0177.0.0.1` are all 127.0.0.1.
pub(crate) fn classify_host(host: &str) -> HostSyntax {
    if let Ok(address) = host.parse::<IpAddr>() {
        return HostSyntax::Address(address);
    }
    let last = host.rsplit('.').next().unwrap_or_default();
    let is_hex = |s: &str| s.get(..2).is_some_and(|p| p.eq_ignore_ascii_case("0x"));
    let is_decimal = !last.is_empty() && last.bytes().all(|b| b.is_ascii_digit());
    if !is_decimal && !is_hex(last) {
        return HostSyntax::Name;
    }
    match inet_aton(host) {
        Some(address) => HostSyntax::Address(address.into()),
        None => HostSyntax::Invalid,
    }
}

/// Parses one to four decimal, octal or hexadecimal numbers. The last number fills the remaining bytes of the address.
fn inet_aton(text: &str) -> Option<Ipv4Addr> {
    let number = |part: &str| -> Option<u64> {
        let (digits, radix) = match part.as_bytes() {
            [b'0', b'x' | b'X', ..] => (&part[2..], 16),
            [b'0', _, ..] => (&part[1..], 8),
            _ => (part, 10),
        };
        if digits.is_empty() && radix == 16 {
            return Some(0);
        }
        if !digits.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return None;
        }
        u64::from_str_radix(digits, radix).ok()
    };
    let parts: Vec<u64> = text.split('.').map(number).collect::<Option<_>>()?;
    let (last, leading) = parts.split_last()?;
    if leading.len() > 3 || leading.iter().any(|p| *p > 255) {
        return None;
    }
    let bytes_of_last = 4 - leading.len();
    if *last >= 1 << (8 * bytes_of_last) {
        return None;
    }
    let high = leading.iter().enumerate().fold(0, |sum, (i, p)| sum | p << (8 * (3 - i)));
    u32::try_from(high | last).ok().map(Ipv4Addr::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permitted_addresses_and_ports_pass() {
        let allow = [AllowedDestination { net: "127.0.0.1/32".parse().unwrap(), port: Some(8000) }];
        let listen_address = ListenAddress { port: 3142, addresses: vec!["192.168.1.5".parse().unwrap()] };
        for (address, port, permitted) in [
            ("192.0.2.1", 80, true),
            ("10.0.0.1", 8080, true),
            ("fd12::1", 443, true),
            ("192.0.2.1", 0, false),
            ("192.0.2.1", 22, false),
            ("127.0.0.1", 80, false),
            ("127.0.0.1", 8000, true),
            ("127.0.0.2", 8000, false),
            ("0.0.0.0", 80, false),
            ("0.1.2.3", 80, false),
            ("169.254.169.254", 80, false),
            ("224.0.0.1", 80, false),
            ("255.255.255.255", 80, false),
            ("::1", 80, false),
            ("::", 80, false),
            ("fe80::1", 80, false),
            ("ff02::1", 80, false),
            ("fd00:ec2::254", 80, false),
            ("::ffff:127.0.0.1", 80, false),
            ("::ffff:127.0.0.1", 8000, true),
            ("::127.0.0.1", 80, false),
            ("64:ff9b::7f00:1", 80, false),
            ("64:ff9b::c000:201", 80, true),
            ("64:ff9b:1::7f00:1", 80, false),
            ("2002:7f00:1::", 80, false),
            ("2002:c000:201::", 80, true),
            ("2001:0:7f00:1::", 80, false),
            ("2001:0:c000:201::80ff:fffe", 80, false),
            ("2001:0:c000:201::3fff:fdfe", 80, true),
            ("240.0.0.1", 80, false),
            ("100.100.100.200", 80, false),
            ("64:ff9b::c0a8:105", 3142, false),
            ("64:ff9b::7f00:1", 8000, false),
            ("192.168.1.5", 3142, false),
            ("192.168.1.5", 80, true),
            ("127.0.0.1", 3142, false),
        ] {
            let result = check_address_allowed(address.parse().unwrap(), port, &allow, &listen_address);
            assert_eq!(result.is_ok(), permitted, "{address} {port}: {result:?}");
        }
    }

    #[test]
    fn private_own_and_translated_addresses_are_internal() {
        let own = ["192.0.2.5".parse().unwrap()];
        for (address, expected) in
            [("10.0.0.1", true), ("fd00::1", true), ("192.0.2.5", true), ("64:ff9b::a00:1", true), ("192.0.2.6", false)]
        {
            assert_eq!(is_internal_address(address.parse().unwrap(), |it| own.contains(&it)), expected, "{address}");
        }
    }

    #[test]
    fn destination_behind_parent_proxy_is_checked_without_dns() {
        let listen_address = ListenAddress { port: 3142, addresses: vec!["192.168.1.5".parse().unwrap()] };
        for (host, port, permitted) in [
            ("example.org", 80, true),
            ("10.0.0.1", 8080, true),
            ("localhost", 80, false),
            ("LOCALHOST", 80, false),
            ("a.localhost", 80, false),
            ("127.1", 80, false),
            ("0x7f000001", 80, false),
            ("::1", 80, false),
            ("192.168.1.5", 3142, false),
            ("example.org", 25, false),
            ("999.1", 80, false),
        ] {
            assert_eq!(check_host_allowed(host, port, &[], &listen_address).is_ok(), permitted, "{host} {port}");
        }
    }

    #[test]
    fn host_name_resolving_to_loopback_on_port_80_or_443_means_this_machine() {
        for (host, address, expected) in [
            ("lab.example.org", "127.0.1.1:80", true),
            ("lab", "127.0.0.2:443", true),
            ("lab", "[::1]:80", true),
            ("lab", "127.0.1.1:8080", false),
            ("lab", "192.0.2.1:80", false),
            ("localhost", "127.0.0.1:80", false),
            ("127.0.1.1", "127.0.1.1:80", false),
            ("127.1", "127.0.0.1:80", false),
        ] {
            assert_eq!(is_own_hostname_on_loopback(host, address.parse().unwrap()), expected, "{host} {address}");
        }
    }

    #[test]
    fn numeric_hosts_are_parsed_like_inet_aton() {
        let v4 = |a, b, c, d| HostSyntax::Address(IpAddr::from([a, b, c, d]));
        for (host, expected) in [
            ("127.0.0.1", v4(127, 0, 0, 1)),
            ("127.1", v4(127, 0, 0, 1)),
            ("2130706433", v4(127, 0, 0, 1)),
            ("0x7f000001", v4(127, 0, 0, 1)),
            ("0X7F.1", v4(127, 0, 0, 1)),
            ("0177.0.0.1", v4(127, 0, 0, 1)),
            ("10.1.2", v4(10, 1, 0, 2)),
            ("0", v4(0, 0, 0, 0)),
            ("::1", HostSyntax::Address("::1".parse().unwrap())),
            ("256.0.0.1", HostSyntax::Invalid),
            ("1.2.3.4.5", HostSyntax::Invalid),
            ("4294967296", HostSyntax::Invalid),
            ("08.0.0.1", HostSyntax::Invalid),
            ("a.1", HostSyntax::Invalid),
            ("1.0xg", HostSyntax::Invalid),
            ("example.org", HostSyntax::Name),
            ("1.example", HostSyntax::Name),
            ("127.0.0.1.example", HostSyntax::Name),
            ("0xfeed.org", HostSyntax::Name),
            ("7zip", HostSyntax::Name),
        ] {
            assert_eq!(classify_host(host), expected, "{host}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_host_does_not_panic(host in "[0-9a-fx.]{0,24}") {
            let _ = classify_host(&host);
        }
    }
}
