//! Connects to the central proxy on behalf of a client, and passes on the client's address with the PROXY protocol or
//! `X-Forwarded-For`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imirror_base::config::{self, ClientAddressForwarding};
use imirror_base::fault::{Cause, Fault};
use imirror_upstream::Connector;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::head::RawMessageHeaders;

/// Timeout for connecting to the central proxy, and for responses that the proxy can produce without contacting a
/// server. The timeout is short, so that a browser can soon show an error page or try another proxy.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The header that tells the central proxy which client sent a request. Each proxy on the way appends the address from
/// which it received the request.
const FORWARDED_FOR_HEADER: &str = "X-Forwarded-For";

pub struct CentralProxyClient {
    address: config::HostPort,
    client_address: ClientAddressForwarding,
    connector: Arc<Connector>,
}

impl CentralProxyClient {
    /// Creates a client for the organisation's existing proxy, such as Squid. Returns `None` if `[central_proxy]
    /// address` is not set.
    pub fn new(config: &config::CentralProxy, connector: Arc<Connector>) -> Option<Self> {
        let address = config.address.clone()?;
        let client_address = config.client_address;
        Some(Self { address, client_address, connector })
    }

    /// Sends a test request to the central proxy, as if for a client on this machine.
    ///
    /// # Errors
    /// Fails if the proxy is unreachable or rejects the forwarded client address.
    pub async fn check_reachable_and_accepts_node(&self) -> Result<(), Fault> {
        let mut stream = self.connect().await?;
        let local_address = stream.local_addr().unwrap_or_else(|_| SocketAddr::from(([127, 0, 0, 1], 0)));
        // Request the central proxy's own host name with `only-if-cached`, so that the proxy responds without
        // contacting another server.
        let probe_request =
            format!("HEAD http://{0}/ HTTP/1.1\r\nHost: {0}\r\nCache-Control: only-if-cached\r\n\r\n", self.address);
        let request = self.add_forwarded_for_header(probe_request.into(), local_address.ip());
        let mut response = vec![0; 8 * 1024];
        let probe = async {
            stream
                .write_all(&[self.proxy_protocol_line(local_address, local_address).as_bytes(), &request].concat())
                .await?;
            stream.read(&mut response).await
        };
        match timeout(CONNECT_TIMEOUT, probe).await {
            Ok(Ok(read)) if read > 0 => match RawMessageHeaders::parse(&response[..read])
                .and_then(|(head, _)| head.status())
            {
                Some(400) => Err(self.rejected_by_proxy_fault("the proxy rejected the forwarded client address (400)")),
                _ => Ok(()),
            },
            Ok(_) => Err(self.rejected_by_proxy_fault(&format!(
                "the proxy closed the connection from {} without a response",
                local_address.ip().to_canonical()
            ))),
            Err(_) => Err(self.timeout_fault()),
        }
    }

    /// Opens a connection to the central proxy.
    ///
    /// # Errors
    /// Fails if the proxy is unreachable.
    pub(super) async fn connect(&self) -> Result<TcpStream, Fault> {
        self.connector.connect_to_central_proxy(&self.address, &self.name_for_messages(), CONNECT_TIMEOUT).await
    }

    /// Returns the PROXY protocol version 1 line that starts a connection, or an empty string if that protocol is not
    /// used.
    pub(super) fn proxy_protocol_line(&self, client: SocketAddr, local_address: SocketAddr) -> String {
        match self.client_address {
            ClientAddressForwarding::ForwardedFor => String::new(),
            ClientAddressForwarding::ProxyProtocol => {
                let family = if client.is_ipv4() { "TCP4" } else { "TCP6" };
                format!(
                    "PROXY {family} {} {} {} {}\r\n",
                    client.ip(),
                    local_address.ip(),
                    client.port(),
                    local_address.port()
                )
            }
        }
    }

    /// Returns whether the node passes the client's address to the central proxy in an `X-Forwarded-For` header. In
    /// that mode, the central proxy treats a request without the header as the node's own. The node must therefore
    /// never forward unparsed bytes, in which a client could hide such a request.
    pub(super) fn uses_forwarded_for_header(&self) -> bool {
        self.client_address == ClientAddressForwarding::ForwardedFor
    }

    /// Adds the client's address to the headers of `request`, unless the PROXY protocol carries the address.
    pub(super) fn add_forwarded_for_header(&self, request: Bytes, client: IpAddr) -> Bytes {
        if !self.uses_forwarded_for_header() {
            return request;
        }
        // Squid reads `X-Forwarded-For` from right to left, skips the addresses of the nodes because it trusts them,
        // and takes the next address as the client. A user on a node's machine could thus impersonate any client by
        // sending the header. Inserting `unknown` prevents this, because Squid stops reading there. The addresses that
        // the client sent stay in the header, so that forwarding loops can be detected.
        let has_list = RawMessageHeaders::parse(&request)
            .is_some_and(|(head, _)| head.header_values(FORWARDED_FOR_HEADER).next().is_some());
        let barrier = if has_list { "unknown, " } else { "" };
        let blank_line = if request.ends_with(b"\r\n") { 2 } else { 1 };
        let (headers, end) = request.split_at(request.len() - blank_line);
        [headers, format!("{FORWARDED_FOR_HEADER}: {barrier}{client}\r\n").as_bytes(), end].concat().into()
    }

    /// Returns whether the request comes from a node that uses this node as its central proxy, which would loop
    /// forever.
    pub(super) fn is_forwarding_loop(&self, request: &RawMessageHeaders<'_>, local_address: IpAddr) -> bool {
        let (method, ..) = request.request_line();
        method == b"PROXY" || request.header_contains_token(FORWARDED_FOR_HEADER, &local_address.to_string())
    }

    /// Creates the fault for a forwarding loop, naming the misconfigured node.
    pub(super) fn forwarding_loop_fault(node: IpAddr) -> Fault {
        let detail = format!(
            "the node {node} is using another node as its central proxy. Set its `[central_proxy] address` to \
             the address of the proxy, not to the name that clients use to find nodes"
        );
        Fault::new(Cause::ForwardingLoop { detail: detail.into() })
    }

    /// Creates the fault for a proxy that closed the connection without a response.
    pub(super) fn closed_without_response_fault(&self) -> Fault {
        self.rejected_by_proxy_fault("the proxy closed the connection without a response")
    }

    /// Creates the fault for a proxy that accepted the connection but did not respond in time.
    pub(super) fn timeout_fault(&self) -> Fault {
        let waited_ms = u64::try_from(CONNECT_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        Fault::new(Cause::NoResponse { host: self.name_for_messages().into(), waited_ms })
    }

    fn rejected_by_proxy_fault(&self, message: &str) -> Fault {
        let detail = format!(
            "{message}. Run `imirror squid-config --kind front` to print the configuration that makes the proxy \
             accept this node"
        );
        Fault::new(Cause::Truncated { host: self.name_for_messages().into(), detail: detail.into() })
    }

    pub(super) fn name_for_messages(&self) -> String {
        format!("the central proxy {} (`[central_proxy] address`)", self.address)
    }
}

/// Returns the source and destination of a client's connection as the central proxy should see them. `outgoing` is the
/// local address of the node's connection to that proxy.
///
/// A proxy on another machine would mistake a loopback address for its own `localhost`, which usually has extra rights.
/// A loopback client is therefore reported with the address that it would have if it connected to the proxy directly.
pub(super) fn client_addresses_for_central_proxy(
    client: SocketAddr,
    local_address: SocketAddr,
    outgoing: IpAddr,
) -> (SocketAddr, SocketAddr) {
    if client.ip().is_loopback() && !outgoing.is_loopback() {
        return (SocketAddr::new(outgoing, client.port()), SocketAddr::new(outgoing, local_address.port()));
    }
    (client, local_address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::os::clock::Clock;
    use imirror_content::rules::access::AccessRules;
    use imirror_upstream::{ListenAddress, UpstreamComponents};

    fn central_proxy_client(client_address: ClientAddressForwarding) -> CentralProxyClient {
        let listen_address = ListenAddress { port: 3142, addresses: Vec::new() };
        let config = config::Upstream {
            proxy: None,
            allow: Vec::new(),
            hosts: Vec::new(),
            uplink: true,
            through_peers: None,
            connections_per_host: 8,
            http2: true,
            rate_limit: None,
            no_proxy: Vec::new(),
        };
        let address = config::HostPort { host: "squid.example.org".into(), port: 3129 };
        CentralProxyClient {
            address,
            client_address,
            connector: UpstreamComponents::start(
                &config,
                listen_address,
                Clock::system(),
                AccessRules::for_tests(),
                None,
            )
            .connector,
        }
    }

    #[tokio::test]
    async fn loopback_client_is_reported_to_a_remote_proxy_with_the_node_address() {
        for (client, local_address, outgoing, expected) in [
            ("127.0.0.1:40000", "127.0.0.1:3128", "192.0.2.1", "TCP4 192.0.2.1 192.0.2.1"),
            ("[::1]:40000", "[::1]:3128", "192.0.2.1", "TCP4 192.0.2.1 192.0.2.1"),
            ("127.0.0.9:40000", "192.0.2.1:3128", "2001:db8::1", "TCP6 2001:db8::1 2001:db8::1"),
            ("192.0.2.7:40000", "192.0.2.1:3128", "2001:db8::1", "TCP4 192.0.2.7 192.0.2.1"),
            // The central proxy runs on the same machine as the node, so the client's loopback address is passed on
            // unchanged.
            ("127.0.0.9:40000", "127.0.0.1:3128", "127.0.0.1", "TCP4 127.0.0.9 127.0.0.1"),
        ] {
            let (client, local_address) = client_addresses_for_central_proxy(
                client.parse().unwrap(),
                local_address.parse().unwrap(),
                outgoing.parse().unwrap(),
            );
            let line =
                central_proxy_client(ClientAddressForwarding::ProxyProtocol).proxy_protocol_line(client, local_address);
            assert_eq!(line, format!("PROXY {expected} 40000 3128\r\n"));
        }
    }

    #[tokio::test]
    async fn client_address_is_sent_by_proxy_protocol_or_header() {
        let request = Bytes::from_static(b"GET http://a/ HTTP/1.1\r\nX-Forwarded-For: 192.0.2.9\r\n\r\n");
        let client = "192.0.2.7:40000".parse().unwrap();
        let local_address = "192.0.2.1:3128".parse().unwrap();
        let by_protocol = central_proxy_client(ClientAddressForwarding::ProxyProtocol);
        assert_eq!(
            by_protocol.proxy_protocol_line(client, local_address),
            "PROXY TCP4 192.0.2.7 192.0.2.1 40000 3128\r\n"
        );
        assert_eq!(by_protocol.add_forwarded_for_header(request.clone(), client.ip()), request);
        let by_header = central_proxy_client(ClientAddressForwarding::ForwardedFor);
        assert_eq!(by_header.proxy_protocol_line(client, local_address), "");
        let forwarded = by_header.add_forwarded_for_header(request, client.ip());
        let (head, len) = RawMessageHeaders::parse(&forwarded).unwrap();
        assert_eq!(
            (head.header_values(FORWARDED_FOR_HEADER).collect::<Vec<_>>(), len),
            (vec![&b"192.0.2.9"[..], b"unknown, 192.0.2.7"], forwarded.len())
        );
        assert!(
            by_header.is_forwarding_loop(&head, client.ip())
                && !by_header.is_forwarding_loop(&head, local_address.ip())
        );
    }
}
