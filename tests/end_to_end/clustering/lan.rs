//! Tests the simulated LAN on which the site tests depend.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::wait::wait_until;

/// Starts a TCP echo server on `host` and returns its address.
fn start_echo_server(host: &Host) -> SocketAddr {
    let listener = host.listen();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
    address
}

fn is_echoed_back(stream: &mut TcpStream, text: &[u8]) -> bool {
    let mut echoed = vec![0; text.len()];
    let mut writer = stream.try_clone().unwrap();
    std::thread::scope(|scope| {
        // Write from another thread, because the data can exceed the socket buffers.
        let written = scope.spawn(move || writer.write_all(text).is_ok());
        stream.read_exact(&mut echoed).is_ok() && written.join().unwrap() && echoed == text
    })
}

/// Returns whether `from` can open a TCP connection to `to`. After an outage, this can take a second, because the
/// kernel repeats an unanswered ARP request only once per second.
fn can_connect(from: &Host, to: SocketAddr) -> bool {
    from.connect(to).is_ok()
}

/// Returns whether a TCP connection from `from` to `to` fails. The timeout is far longer than an unblocked connection
/// normally needs.
fn is_blocked(from: &Host, to: SocketAddr) -> bool {
    from.run_in_network_namespace(|| TcpStream::connect_timeout(&to, Duration::from_millis(300)).is_err())
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn cut_link_blocks_traffic_until_it_is_restored() {
    let lan = Lan::new(3);
    let server = start_echo_server(lan.host(0));
    let mut stream = lan.host(1).connect(server).unwrap();
    assert!(is_echoed_back(&mut stream, b"before"));
    assert!(can_connect(lan.internet_host(), server), "the uplink reaches the host");

    lan.disconnect_host(0);
    assert!([lan.host(1), lan.host(2), lan.internet_host()].iter().all(|host| is_blocked(host, server)));
    assert!(can_connect(lan.host(0), server), "the host can still reach itself");
    stream.write_all(b"lost and ").unwrap();
    lan.reconnect_host(0);
    let mut echoed = [0; 9];
    stream.read_exact(&mut echoed).unwrap();
    assert!(&echoed == b"lost and " && is_echoed_back(&mut stream, b"found"), "the connection survived the outage");

    lan.partition(&[0], &[1]);
    assert!(is_blocked(lan.host(1), server));
    assert!(can_connect(lan.host(2), server), "a host outside the partition is not affected");
    lan.remove_partitions();
    assert!(is_echoed_back(&mut stream, b"after") && can_connect(lan.host(1), server));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn rate_limit_applies_to_both_ends_of_a_link() {
    let lan = Lan::new(2);
    let server = start_echo_server(lan.host(0));
    let mut stream = lan.host(1).connect(server).unwrap();
    lan.limit_host_bandwidth(0, "4mbit");
    assert!(is_echoed_back(&mut stream, &pseudo_random_bytes(1, 600_000)));
    for (host, device) in [(lan.internet_host(), "p1"), (lan.host(0), "eth0")] {
        let output = host.command("tc").args(["-s", "qdisc", "show", "dev", device]).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        let overlimits = output.split("overlimits ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
        assert!(output.contains("rate 4Mbit") && overlimits != "0", "{output}");
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn ipv6_only_lan_has_no_ipv4_addresses() {
    let lan = Lan::ipv6_only(2);
    assert_eq!(lan.host(1).address().to_string(), "fd77::2");
    let server = start_echo_server(lan.host(0));
    assert!(is_echoed_back(&mut lan.host(1).connect(server).unwrap(), b"by IPv6"));
    let output = lan.command_on_host(1, "ip").args(["-4", "addr", "show", "dev", "eth0"]).output().unwrap();
    assert!(output.status.success() && output.stdout.is_empty(), "{output:?}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn dropping_the_simulated_lan_kills_its_processes() {
    let lan = Lan::new(1);
    let mut child = lan.command_on_host(0, "sleep").arg("1000").spawn().unwrap();
    // The process is in the host's namespace once the launcher has executed `sleep`.
    let name = format!("/proc/{}/comm", child.id());
    wait_until(|| std::fs::read_to_string(&name).unwrap().trim() == "sleep");
    let test_that_fails = std::panic::catch_unwind(move || {
        let _lan = lan;
        std::panic::resume_unwind(Box::new("on purpose"));
    });
    assert!(test_that_fails.is_err());
    assert_eq!(child.wait().unwrap().signal(), Some(9));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_serves_clients_on_other_lan_hosts() {
    let lan = Lan::new(2);
    let origin = Origin::start_on(lan.internet_host().listen());
    let body = pseudo_random_bytes(1, 300_000);
    origin.put("/a_1.deb", Page::new(body.clone()));
    let mut node = Node::on_host(lan.host(0), "lab1", "");
    node.run();
    let proxy = SocketAddr::new(lan.host(0).address(), 3142).to_string();
    let mut curl = lan.command_on_host(1, "curl");
    let fetched = curl.args(["-sS", "--proxy", &proxy, &origin.url("/a_1.deb")]).output().unwrap();
    assert!(fetched.stdout == body, "{}", String::from_utf8_lossy(&fetched.stderr));
    assert!(node.get(&origin.url("/a_1.deb")).body == body);
    assert_eq!(origin.body_bytes_sent("/a_1.deb"), body.len());
    assert_eq!(node.status()["node"]["address"], proxy);
    node.stop();
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_behind_a_vpn_reports_its_lan_address() {
    let lan = Lan::new(1);
    let vpn = "ip -n h1 link add wg0 type veth peer name wg1; ip -n h1 addr add 10.8.0.6/32 dev wg0
        ip -n h1 link set wg0 up; ip -n h1 link set wg1 up
        ip -n h1 route replace default dev wg0";
    lan.shell(vpn, &[]);
    let mut node = Node::on_host(lan.host(0), "lab1", "");
    node.run();
    node.wait_for_log("https://10.77.0.1:3142/-/setup");
    assert_eq!(node.status()["node"]["address"], "10.77.0.1:3142");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_with_privacy_addresses_reports_its_stable_address() {
    let lan = Lan::ipv6_only(1);
    let privacy = "ip netns exec h1 sh -c 'echo 2 > /proc/sys/net/ipv6/conf/eth0/use_tempaddr'
        ip -n h1 addr del fd77::1/64 dev eth0; ip -n h1 addr add fd77::1/64 dev eth0 nodad mngtmpaddr
        ip -n h1 -6 route replace default via fd77::fe
        until ip -n h1 addr show temporary | grep -q fd77; do :; done";
    lan.shell(privacy, &[]);
    // Restrict `/proc` as the systemd unit does.
    let confined = "mount -t proc -o subset=pid proc /proc; exec \"$@\"";
    let mut node =
        Node::on_host(lan.host(0), "lab1", "").wrapped_in(&["unshare", "--mount", "sh", "-ec", confined, "sh"]);
    node.run();
    node.wait_for_log("'https://[fd77::1]:3142/-/setup'");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_started_before_the_network_reports_its_address_later() {
    let lan = Lan::new(1);
    // Keep the address on loopback, so that the node and the test can still reach it.
    lan.shell("ip -n h1 addr flush dev eth0; ip -n h1 addr add 10.77.0.1/32 dev lo", &[]);
    let mut node = Node::on_host(lan.host(0), "lab1", "");
    node.run();
    node.wait_for_log("This machine has no network yet");
    lan.shell("ip -n h1 addr add 10.77.0.9/24 dev eth0", &[]);
    node.wait_for_log("https://10.77.0.9:3142/-/setup");
    assert!(!node.log().contains("are refused"), "{}", node.log());
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_on_an_isolated_network_reports_its_address() {
    let lan = Lan::new(1);
    lan.shell("ip -n h1 route del default; ip -n h1 -6 route del default", &[]);
    let mut node = Node::on_host(lan.host(0), "lab1", "");
    node.run();
    node.wait_for_log("https://10.77.0.1:3142/-/setup");
    assert!(!node.log().contains("are refused"), "{}", node.log());
}
