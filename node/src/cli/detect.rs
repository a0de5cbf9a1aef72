//! Finds a proxy for apt's `Acquire::http::Proxy-Auto-Detect`, so that a laptop uses a node where one is available and
//! connects directly elsewhere.

use std::io::BufReader;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use imirror_cluster::discovery;

use super::http_client::{self, NodeResponse};

/// The timeout for connecting, writing and reading when checking a node's health. The timeout is short, because apt
/// starts no download until proxy detection has finished.
const NODE_HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait for a node to respond to mDNS queries. A responder multicasts a record at most once per second (RFC
/// 6762 section 6), and apt runs proxy detection once for each repository host in quick succession. The first query can
/// therefore go unanswered, so this timeout leaves time for a second query.
const MDNS_DISCOVERY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Returns the line that apt reads: the URL of the first node that responds, or `DIRECT`.
///
/// The given `nodes` are tried first, then the node on this machine. If `nodes` is empty and `mdns` is set, a node
/// discovered on the network is the last resort.
pub(super) fn detect_proxy_for_apt(nodes: &[String], listen: Option<SocketAddr>, mdns: bool) -> String {
    let local = listen.map(|listen| local_address(listen).to_string());
    let known = nodes.iter().chain(&local).find(|node| node_responds_to_health_check(node)).cloned();
    let discover = || {
        let is_healthy = |address: SocketAddr| node_responds_to_health_check(&address.to_string());
        if mdns && nodes.is_empty() {
            discovery::find_announced_apt_proxy(MDNS_DISCOVERY_TIMEOUT, is_healthy)
        } else {
            None
        }
    };
    match known.or_else(|| Some(discover()?.to_string())) {
        Some(node) => format!("http://{node}/\n"),
        None => "DIRECT\n".into(),
    }
}

/// Returns the address at which this machine reaches its own node, which listens on `listen`.
pub(super) fn local_address(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen }
}

/// Returns whether an imirror node responds to a health check at the `HOST:PORT` in `node`. A node that reports itself
/// as degraded (unable to write to its cache) counts too, because it still serves clients.
pub(super) fn node_responds_to_health_check(node: &str) -> bool {
    let Ok(mut addresses) = node.to_socket_addrs() else { return false };
    addresses.any(|address| request_health(address, node).is_ok_and(|response| is_health_response(&response)))
}

fn request_health(address: SocketAddr, node: &str) -> std::io::Result<NodeResponse> {
    let stream = TcpStream::connect_timeout(&address, NODE_HEALTH_CHECK_TIMEOUT)?;
    stream.set_read_timeout(Some(NODE_HEALTH_CHECK_TIMEOUT))?;
    stream.set_write_timeout(Some(NODE_HEALTH_CHECK_TIMEOUT))?;
    http_client::send_request(&mut BufReader::new(stream), "GET", "/-/health", node)
}

fn is_health_response(response: &NodeResponse) -> bool {
    let body = String::from_utf8_lossy(&response.body);
    matches!((response.status, body.lines().next()), (200, Some("ok")) | (503, Some("degraded")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    /// Starts a loopback server that sends `response` to the first connection.
    fn start_test_server(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request);
            stream.write_all(response.as_bytes()).unwrap();
        });
        address
    }

    #[test]
    fn apt_gets_first_responding_node_or_direct() {
        let good = start_test_server("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n");
        let other = start_test_server("HTTP/1.1 404 Not Found\r\n\r\n");
        let closed = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let nodes = [closed.to_string(), other.to_string(), "no such host".into()];
        assert_eq!(detect_proxy_for_apt(&nodes, Some(good), false), format!("http://{good}/\n"));
        assert_eq!(detect_proxy_for_apt(&[], Some(closed), false), "DIRECT\n");
        assert_eq!(detect_proxy_for_apt(&[], None, false), "DIRECT\n");
    }

    #[test]
    fn node_with_degraded_health_is_still_a_usable_proxy() {
        assert!(is_health_response(&NodeResponse {
            status: 503,
            body: b"degraded\nread-only\n".into(),
            ..Default::default()
        }));
        assert!(!is_health_response(&NodeResponse { status: 503, body: b"busy\n".into(), ..Default::default() }));
    }
}
