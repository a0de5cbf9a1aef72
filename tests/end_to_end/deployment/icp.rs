//! Tests the node's ICP responses, using raw datagrams and a real Squid.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use imirror_daemon::squid::icp;
use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::Origin;
use imirror_tests::site::start_site_at_addresses;
use imirror_tests::squid::{Squid, free_loopback_addresses, generated_squid_config};

use super::numbered_packages::{assert_body, fetch_through_squid, numbered_package_path, publish_numbered_package};

fn start_site_with_icp(count: u8, origin: &Origin) -> (Vec<Node>, Vec<SocketAddr>) {
    let addresses = free_loopback_addresses(count);
    let port = reserve_loopback_port().port();
    let icp_addresses: Vec<_> = addresses.iter().map(|address| SocketAddr::new(address.ip(), port)).collect();
    let config = |index: usize| format!("[icp]\nlisten = \"{}\"\n", icp_addresses[index]);
    (start_site_at_addresses(&addresses, &[origin.address()], config), icp_addresses)
}

/// Returns the opcode of the ICP response, or `None` if none arrives within `timeout`.
fn icp_response(icp_address: SocketAddr, datagram: &[u8], timeout: Duration) -> Option<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket.send_to(datagram, icp_address).unwrap();
    let mut response = [0; icp::DATAGRAM_BYTES_MAX];
    let (len, from) = socket.recv_from(&mut response).ok()?;
    assert_eq!((from, usize::from(response[2]) << 8 | usize::from(response[3])), (icp_address, len));
    assert_eq!(response[4..8], datagram[4..8]);
    Some(response[0])
}

fn icp_opcode(icp_address: SocketAddr, url: &str) -> u8 {
    let query = icp::encode_query(&icp::IcpQuery { number: 0x1234_5678, url });
    icp_response(icp_address, &query, Duration::from_secs(30)).expect("a response")
}

const ICP_OP_HIT: u8 = 2;
const ICP_OP_MISS: u8 = 3;
const ICP_OP_ERR: u8 = 4;
const ICP_OP_MISS_NOFETCH: u8 = 21;
const ICP_OP_DENIED: u8 = 22;

#[test]
fn icp_query_is_a_hit_if_any_node_of_the_site_has_the_file() {
    let origin = Origin::start();
    let (mut site, icp_addresses) = start_site_with_icp(2, &origin);
    let body = publish_numbered_package(&origin, 1);
    let url = origin.url(&numbered_package_path(1));
    assert_eq!((icp_opcode(icp_addresses[0], &url), icp_opcode(icp_addresses[1], &url)), (ICP_OP_MISS, ICP_OP_MISS));
    assert_body(&site[0].get(&url), &body);
    site[0].wait_for(|| icp_opcode(icp_addresses[0], &url) == ICP_OP_HIT);
    site[1].wait_for(|| icp_opcode(icp_addresses[1], &url) == ICP_OP_HIT);
    assert_eq!(
        icp_opcode(icp_addresses[1], &origin.url("/index.html")),
        ICP_OP_MISS_NOFETCH,
        "the node would not cache this URL"
    );
    for invalid_url in ["", "example.org/a.deb", "ftp://example.org/a.deb", "http://a b/"] {
        assert_eq!(icp_opcode(icp_addresses[1], invalid_url), ICP_OP_ERR, "{invalid_url}");
    }
    assert_eq!(origin.requests(&numbered_package_path(1)).len(), 1, "ICP queries cause no upstream request");
    // As the ICP hit promised, the file comes from the peer without an upstream request.
    let only_if_cached = ["Cache-Control: only-if-cached"];
    let response = site[1].get_with_headers(&url, &only_if_cached);
    assert_body(&response, &body);
    assert!(response.header("cache-status").unwrap().starts_with("lab1; hit, lab2; "), "{response:?}");
    publish_numbered_package(&origin, 2);
    assert_eq!(site[1].get_with_headers(&origin.url(&numbered_package_path(2)), &only_if_cached).status, 504);
    assert!(
        origin.requests(&numbered_package_path(2)).is_empty() && origin.requests(&numbered_package_path(1)).len() == 1
    );

    let third = publish_numbered_package(&origin, 3);
    assert_body(&site[0].get(&origin.url(&numbered_package_path(3))), &third);
    site[1].wait_for(|| icp_opcode(icp_addresses[1], &origin.url(&numbered_package_path(3))) == ICP_OP_HIT);
    site[0].kill();
    site[1].wait_for(|| icp_opcode(icp_addresses[1], &origin.url(&numbered_package_path(3))) == ICP_OP_MISS);
}

#[test]
fn icp_query_for_metadata_is_a_miss_and_ends_the_hits_for_an_old_build() {
    let origin = Origin::start();
    let (site, icp_addresses) = start_site_with_icp(1, &origin);
    publish_deb_repository(&origin, 1, &[("hello", b"a package")]);
    fetch_metadata(&site[0], &origin);
    assert_eq!(site[0].get(&origin.url(&pool_path("hello"))).status, 200);
    site[0].wait_for(|| icp_opcode(icp_addresses[0], &origin.url(&pool_path("hello"))) == ICP_OP_HIT);
    publish_deb_repository(&origin, 2, &[("hello", b"a rebuild")]);
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        assert_eq!(icp_opcode(icp_addresses[0], &origin.url(path)), ICP_OP_MISS, "{path}");
    }
    site[0].wait_for(|| icp_opcode(icp_addresses[0], &origin.url(&pool_path("hello"))) == ICP_OP_MISS);
}

#[test]
fn icp_response_is_sent_from_the_queried_address() {
    let origin = Origin::start();
    let port = reserve_loopback_port().port();
    let _node = Node::start(&[origin.address()], &format!("[icp]\nlisten = \"0.0.0.0:{port}\"\n"));
    for address in [[127, 0, 0, 1], [127, 0, 0, 5]] {
        assert_eq!(icp_opcode(SocketAddr::from((address, port)), &origin.url(&numbered_package_path(1))), ICP_OP_MISS);
    }
}

#[test]
fn invalid_icp_query_is_counted_and_ignored() {
    let origin = Origin::start();
    let (site, icp_addresses) = start_site_with_icp(1, &origin);
    let query = icp::encode_query(&icp::IcpQuery { number: 1, url: &origin.url("/a.deb") });
    let changed = |at: usize, byte: u8| {
        let mut bytes = query.clone();
        bytes[at] = byte;
        bytes
    };
    let invalid_queries = [vec![], query[..10].to_vec(), changed(0, 2), changed(1, 3), changed(3, 0), vec![1; 20_000]];
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    invalid_queries
        .iter()
        .for_each(|datagram| assert_eq!(socket.send_to(datagram, icp_addresses[0]).unwrap(), datagram.len()));
    // The node ignores the invalid queries, so the next ICP response must belong to this valid query.
    assert_eq!(icp_response(icp_addresses[0], &query, Duration::from_secs(30)), Some(ICP_OP_MISS));
    let metrics = String::from_utf8(site[0].request("GET", "/-/metrics", &site[0].address(), &[]).body).unwrap();
    for (reason, count) in [("malformed", 3), ("opcode", 1), ("version", 1), ("too-long", 1)] {
        let line = format!("imirror_icp_refused_total{{reason=\"{reason}\"}} {count}");
        assert!(metrics.contains(&line), "{line}\n{metrics}");
    }
    assert!(metrics.contains("imirror_icp_answers_total{answer=\"miss\"} 1"), "{metrics}");
    socket.set_nonblocking(true).unwrap();
    assert!(socket.recv_from(&mut [0; 100]).is_err(), "invalid datagrams get no response");

    let address = free_loopback_addresses(1)[0];
    let icp_address = SocketAddr::new(address.ip(), reserve_loopback_port().port());
    let restricted_node = Node::start_at(
        address,
        &[],
        &format!("[icp]\nlisten = \"{icp_address}\"\n[clients]\nallow = [\"192.0.2.0/24\"]\n"),
    );
    assert_eq!(icp_opcode(icp_address, &origin.url("/a.deb")), ICP_OP_DENIED);
    drop(restricted_node);
    let taken = Node::new(free_loopback_addresses(1)[0], &[], &format!("[icp]\nlisten = \"{}\"\n", icp_addresses[0]));
    let result = taken.command(&["run"]).output().unwrap();
    let output = String::from_utf8_lossy(&result.stderr);
    assert!(
        !result.status.success() && output.contains(&format!("cannot listen for ICP on {}", icp_addresses[0])),
        "{output}"
    );
    assert!(output.contains("icp_port") && output.contains("[icp] listen"), "{output}");
}

#[test]
#[ignore = "needs Squid"]
fn squid_queries_the_nodes_over_icp() {
    let origin = Origin::start();
    let (mut site, icp_addresses) = start_site_with_icp(2, &origin);
    let body = publish_numbered_package(&origin, 1);
    let url = origin.url(&numbered_package_path(1));
    assert_body(&site[1].get(&url), &body);
    icp_addresses.iter().for_each(|icp_address| site[0].wait_for(|| icp_opcode(*icp_address, &url) == ICP_OP_HIT));
    // By default, Squid waits only a few milliseconds longer than the usual response time, which is too short on a busy
    // machine.
    let long_icp_timeout = "\nminimum_icp_query_timeout 2000\n";
    let lines = |kind: &str| {
        // Two Squids can bind the same UDP port, but only one of them would receive the responses.
        let ports = [icp_addresses[0].port(), reserve_loopback_port().port()].map(|port| port.to_string());
        let arguments = ["--kind", kind, "--icp-port", &ports[0], "--squid-icp-port", &ports[1]];
        generated_squid_config(&site[0], &arguments) + long_icp_timeout
    };

    let squid = Squid::start_with_config(&lines("sibling"));
    assert_body(&squid.get(&url), &body);
    assert!(
        squid.wait_for_log_entry(&url, 1)[8].starts_with("SIBLING_HIT/127.0.0."),
        "{:?}",
        squid.wait_for_log_entry(&url, 1)
    );
    assert_eq!(origin.requests(&numbered_package_path(1)).len(), 1, "a sibling sends no upstream request");
    assert_eq!(fetch_through_squid(&squid, &origin, 2), "HIER_DIRECT/127.0.0.1");

    let parent = Squid::start_with_config(&lines("parent"));
    assert_body(&parent.get(&url), &body);
    assert!(
        parent.wait_for_log_entry(&url, 1)[8].starts_with("PARENT_HIT/127.0.0."),
        "{:?}",
        parent.wait_for_log_entry(&url, 1)
    );
    let hierarchy = fetch_through_squid(&parent, &origin, 3);
    assert!(hierarchy.contains("PARENT") && hierarchy.contains("/127.0.0."), "{hierarchy}");

    site.iter_mut().for_each(Node::kill);
    for (number, squid) in [(4, &squid), (5, &parent)] {
        assert_body(&squid.get(&url), &body);
        assert!(fetch_through_squid(squid, &origin, number).contains("HIER_DIRECT/127.0.0.1"));
    }
}

#[test]
fn icp_query_for_a_host_that_is_not_allowed_keeps_squid_away() {
    let address = reserve_loopback_port();
    let _node = Node::start(&[], &format!("hosts = ['example.org']\n[icp]\nlisten = '{address}'"));
    assert_eq!(icp_opcode(address, "http://example.org/a_1_all.deb"), ICP_OP_MISS);
    assert_eq!(icp_opcode(address, "http://example.net/a_1_all.deb"), ICP_OP_MISS_NOFETCH);
}
