//! Checks multicast and the firewall, which determine whether other nodes and clients can reach this machine.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};

use if_addrs::Interface;
use imirror_base::config::Config;
use imirror_cluster::discovery;

use super::finding::{Finding, note_finding, ok_finding, warning_finding};

/// The groups and the port of multicast DNS (RFC 6762, section 3).
const MDNS_GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const MDNS_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
const MDNS_PORT: u16 = 5353;

/// Checks that multicast discovery can work. As a test, sends mDNS queries without questions, to which no host
/// responds.
pub(super) fn check_multicast(config: &Config) -> Finding {
    if !config.site.mdns {
        return multicast_finding(None, config.site.seeds.len());
    }
    let probe_result = match discovery::lan_interfaces() {
        interfaces if interfaces.is_empty() => Err("no interface is connected to a network".to_owned()),
        interfaces => discovery::check_mdns_port_available()
            .map_err(|error| format!("another program has exclusive use of UDP port {MDNS_PORT}: {error}"))
            .and_then(|()| probe_interfaces(&interfaces)),
    };
    multicast_finding(Some(probe_result), config.site.seeds.len())
}

/// Returns the names of the interfaces on which a multicast packet can be sent, or the error if there are none.
fn probe_interfaces(interfaces: &[Interface]) -> Result<String, String> {
    let mut names = BTreeSet::new();
    let mut failure = String::new();
    for interface in interfaces {
        match send_empty_mdns_query(interface) {
            Ok(()) => names.extend([interface.name.as_str()]),
            Err(error) => failure = format!("cannot send a multicast packet on {}: {error}", interface.name),
        }
    }
    if names.is_empty() { Err(failure) } else { Ok(Vec::from_iter(names).join(", ")) }
}

/// Sends the query on `interface`, as the node does. If no interface is named, the kernel requires a default route.
fn send_empty_mdns_query(interface: &Interface) -> io::Result<()> {
    let (source, group): (SocketAddr, SocketAddr) = match interface.ip() {
        // Linux sends an IPv4 multicast packet on the interface that has its source address.
        IpAddr::V4(address) => ((address, 0).into(), (MDNS_GROUP_V4, MDNS_PORT).into()),
        IpAddr::V6(_) => {
            let group = SocketAddrV6::new(MDNS_GROUP_V6, MDNS_PORT, 0, interface.index.unwrap_or(0));
            ((Ipv6Addr::UNSPECIFIED, 0).into(), group.into())
        }
    };
    // Twelve zero bytes form a DNS header with no questions (RFC 1035, section 4.1.1).
    UdpSocket::bind(source)?.send_to(&[0; 12], group).map(|_| ())
}

/// Builds the finding for multicast discovery. `probe_result` holds the interfaces that support multicast or the reason
/// for the failure, and is `None` if mDNS is disabled. `seeds` is the number of entries in `[site] seeds`.
fn multicast_finding(probe_result: Option<Result<String, String>>, seeds: usize) -> Finding {
    let advice = "If the site has several nodes, add the address of another node to `[site] seeds`.";
    match (probe_result, seeds) {
        (Some(Ok(interfaces)), _) => ok_finding("multicast", format!("works on {interfaces}")),
        (Some(Err(reason)), 0) => {
            warning_finding("multicast", format!("{reason}, so nodes cannot discover each other"), advice)
        }
        (Some(Err(reason)), _) => ok_finding("multicast", format!("{reason}; the node uses `[site] seeds` instead")),
        (None, 0) => {
            note_finding("multicast", "disabled and no seeds are set, so nodes cannot discover each other", advice)
        }
        (None, _) => ok_finding("multicast", "disabled; the node uses `[site] seeds` instead"),
    }
}

/// The kind of firewall that filters incoming packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DetectedFirewall {
    None,
    Firewalld,
    Ufw,
    /// nftables or iptables rules that drop incoming packets by default.
    DropByDefault,
    /// The firewall rules cannot be read without root privileges.
    Unreadable,
}

/// Reports whether a firewall is active. The firewall's rules are not evaluated, so the administrator must check
/// whether they allow the node's ports.
pub(super) fn check_firewall(config: &Config) -> Finding {
    firewall_finding(detect_firewall(), config.listen, config.central_proxy.listen)
}

fn detect_firewall() -> DetectedFirewall {
    if command_succeeds("firewall-cmd", &["--state"]) {
        return DetectedFirewall::Firewalld;
    }
    if std::fs::read_to_string(Path::new("/etc/ufw/ufw.conf")).is_ok_and(|text| ufw_is_enabled(&text)) {
        return DetectedFirewall::Ufw;
    }
    match Command::new("nft").args(["list", "chains"]).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() && nft_input_policy_is_drop(&String::from_utf8_lossy(&output.stdout)) => {
            DetectedFirewall::DropByDefault
        }
        Ok(output) if output.status.success() => DetectedFirewall::None,
        Ok(_) => DetectedFirewall::Unreadable,
        // If `nft` is not installed, there are probably no firewall rules.
        Err(_) => DetectedFirewall::None,
    }
}

fn command_succeeds(program: &str, arguments: &[&str]) -> bool {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    output.is_ok_and(|output| output.status.success())
}

fn ufw_is_enabled(conf: &str) -> bool {
    conf.lines().any(|line| line.trim().eq_ignore_ascii_case("enabled=yes"))
}

/// Returns whether the output of `nft list chains` contains an input chain with a drop policy.
fn nft_input_policy_is_drop(chains: &str) -> bool {
    chains.lines().any(|line| line.contains("hook input") && line.contains("policy drop"))
}

/// Builds the finding for the firewall, which lists the ports that must be open. `front` is `[central_proxy] listen`,
/// the extra address on which the node accepts clients in place of an existing proxy such as Squid.
fn firewall_finding(firewall: DetectedFirewall, listen: SocketAddr, front: Option<SocketAddr>) -> Finding {
    // The installed firewall profiles open only the default ports.
    let has_default_ports = listen.port() == 3142 && front.is_none();
    let advice = |command| if has_default_ports { command } else { "Open these ports if they are not open yet." };
    let front =
        front.map(|front| format!(", {}/tcp for clients of the central proxy", front.port())).unwrap_or_default();
    let ports = format!("{port}/tcp for clients{front}, {port}/udp and 5353/udp for other nodes", port = listen.port());
    if listen.ip().is_loopback() {
        return ok_finding("firewall", "not relevant: the node serves this machine only");
    }
    match firewall {
        DetectedFirewall::None => ok_finding("firewall", "no firewall drops incoming packets by default"),
        DetectedFirewall::Firewalld => note_finding(
            "firewall",
            format!("firewalld is running and must allow {ports}"),
            advice(
                "If the ports are not open yet, run `sudo firewall-cmd --permanent --add-service=imirror && sudo firewall-cmd --reload`.",
            ),
        ),
        DetectedFirewall::Ufw => note_finding(
            "firewall",
            format!("ufw is enabled and must allow {ports}"),
            advice("If the ports are not open yet, run `sudo ufw allow imirror`."),
        ),
        DetectedFirewall::DropByDefault => note_finding(
            "firewall",
            format!("incoming packets are dropped by default; the rules must allow {ports}"),
            "Run `sudo nft list ruleset`. If the rules accept these ports, no action is needed.",
        ),
        DetectedFirewall::Unreadable => note_finding(
            "firewall",
            format!("only root can read the firewall rules; they must allow {ports}"),
            "Run `sudo imirror doctor` to check the firewall.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Verdict;
    use super::*;

    #[test]
    fn broken_multicast_and_no_seeds_gives_warning() {
        let broken = || Some(Err("a packet could not be sent: Network is unreachable".to_owned()));
        for (finding, verdict) in [
            (multicast_finding(Some(Ok("eth0".into())), 0), Verdict::Ok),
            (multicast_finding(broken(), 0), Verdict::Warn),
            (multicast_finding(broken(), 1), Verdict::Ok),
            (multicast_finding(None, 0), Verdict::Note),
            (multicast_finding(None, 2), Verdict::Ok),
        ] {
            assert_eq!((finding.verdict, finding.advice.is_empty()), (verdict, verdict == Verdict::Ok), "{finding:?}");
        }
    }

    #[test]
    fn firewall_note_lists_required_ports() {
        let listen = "[::]:3142".parse().unwrap();
        assert_eq!(firewall_finding(DetectedFirewall::None, listen, None).verdict, Verdict::Ok);
        for firewall in [
            DetectedFirewall::Firewalld,
            DetectedFirewall::Ufw,
            DetectedFirewall::DropByDefault,
            DetectedFirewall::Unreadable,
        ] {
            let finding = firewall_finding(firewall, listen, Some("[::]:3128".parse().unwrap()));
            assert!(finding.verdict == Verdict::Note && finding.describe_for_new_node().is_some(), "{finding:?}");
            assert!(finding.found.contains("3142/tcp") && finding.found.contains("3142/udp"), "{finding:?}");
            assert!(!finding.advice.contains("ufw allow imirror"), "the profile does not open port 3128");
            assert!(finding.found.contains("3128/tcp for clients of the central proxy"), "{finding:?}");
            assert_eq!(firewall_finding(firewall, "127.0.0.1:3142".parse().unwrap(), None).verdict, Verdict::Ok);
        }
    }

    #[test]
    fn active_firewall_is_detected_from_ufw_and_nft_output() {
        assert!(ufw_is_enabled("# x\nENABLED=yes\nLOGLEVEL=low\n") && !ufw_is_enabled("ENABLED=no\n# ENABLED=yes\n"));
        let chains = |hook: &str, policy: &str| {
            format!(
                "table inet filter {{\n\tchain c {{\n\t\ttype filter hook {hook} priority filter; policy {policy};\n\t}}\n}}\n"
            )
        };
        assert!(nft_input_policy_is_drop(&chains("input", "drop")));
        assert!(
            !nft_input_policy_is_drop(&chains("input", "accept"))
                && !nft_input_policy_is_drop(&chains("forward", "drop"))
        );
        assert!(!nft_input_policy_is_drop(""));
    }
}
