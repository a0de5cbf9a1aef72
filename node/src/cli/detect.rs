//! Finds a proxy for apt's `Acquire::http::Proxy-Auto-Detect`, so that a laptop uses a node where one is available and
//! connects directly elsewhere.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::cluster::discovery;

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
    let local = listen.map(|listen| match listen.ip() {
        ip if ip.is_unspecified() => SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port())).to_string(),
        _ => listen.to_string(),
    });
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

/// Returns whether an imirror node responds to a health check at the `HOST:PORT` in `node`. A node that reports itself
/// as degraded (unable to write to its cache) counts too, because it still serves clients.
pub(super) fn node_responds_to_health_check(node: &str) -> bool {
    let Ok(mut addresses) = node.to_socket_addrs() else { return false };
    addresses.any(|address| request_health(address, node).is_ok_and(|response| is_health_response(&response)))
}

fn request_health(address: SocketAddr, node: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, NODE_HEALTH_CHECK_TIMEOUT)?;
    stream.set_read_timeout(Some(NODE_HEALTH_CHECK_TIMEOUT))?;
    stream.set_write_timeout(Some(NODE_HEALTH_CHECK_TIMEOUT))?;
    stream.write_all(format!("GET /-/health HTTP/1.1\r\nHost: {node}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.take(4096).read_to_string(&mut response)?;
    Ok(response)
}

fn is_health_response(response: &str) -> bool {
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1);
    matches!((status, body.lines().next()), (Some("200"), Some("ok")) | (Some("503"), Some("degraded")))
}

#[cfg(test)]
mod tests {
    use super::*;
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
        assert!(is_health_response("HTTP/1.1 503 Service Unavailable\r\n\r\ndegraded\nread-only\n"));
        assert!(!is_health_response("HTTP/1.1 503 Service Unavailable\r\n\r\nbusy\n"));
        assert!(!is_health_response("220 mail.example.org ESMTP\r\n"));
    }
}
