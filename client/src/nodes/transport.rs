//! The network access that choosing a node needs. `sockets.rs` implements it, and the tests simulate it.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use http::Uri;

use super::network::LocalNetwork;

/// The port on which nodes serve clients unless they are configured otherwise.
const DEFAULT_NODE_PORT: u16 = 3142;

/// Starts network operations without blocking, and reports their results as events. All times are measured from the
/// start of the search for a node.
pub(super) trait Transport {
    fn now(&self) -> Duration;
    /// Returns the network that this machine is on.
    fn network(&mut self) -> &LocalNetwork;
    /// Resolves a host name. Results in one [`NetworkEvent::Resolved`].
    fn resolve(&mut self, name: &HostPort);
    /// Connects to `address`, and requests `target` over TLS if there is one. Results in [`NetworkEvent::Connected`] if the
    /// connection is established, and in [`NetworkEvent::Finished`] when the request has ended or the connection has
    /// failed.
    fn connect(&mut self, address: SocketAddr, target: Option<&str>);
    /// Sends an mDNS query for nodes, and repeats it once if the caller is still waiting after about a second. Results
    /// in any number of [`NetworkEvent::Announced`].
    fn multicast(&mut self);
    /// Waits for the next network event, at most until `deadline`. Returns the current time, and all events up to that
    /// time.
    fn wait(&mut self, deadline: Duration) -> (Duration, Vec<NetworkEvent>);
}

#[derive(Debug)]
pub(super) enum NetworkEvent {
    /// A DNS lookup has returned these addresses for the host name. There are none if the name does not resolve.
    Resolved(HostPort, Vec<SocketAddr>),
    /// The TCP handshake is complete. The event is repeated if a later packet has a shorter round trip.
    Connected(SocketAddr, ConnectionInfo),
    /// A request has ended, with a response or with an error message.
    Finished(SocketAddr, Result<Response, String>),
    /// An mDNS response claims that a node has this address.
    Announced(SocketAddr),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionInfo {
    /// The local IP address of the connection.
    pub(super) local: IpAddr,
    pub(super) round_trip: Duration,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
}

/// A host name or IP address with a port.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// An IPv6 address is stored without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

/// The error for a string that is not a [`HostPort`].
#[derive(Debug, thiserror::Error)]
#[error("expected HOST or HOST:PORT, with an IPv6 address in brackets")]
pub struct InvalidHostPort;

impl HostPort {
    /// Returns the host and port of an HTTP or HTTPS URL.
    pub(super) fn from_url(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let default_port = [("http", 80), ("https", 443)].into_iter().find(|(name, _)| *name == scheme)?.1;
        // The path can contain characters that are not valid in a URL, such as dnf's variables.
        let authority: Uri = rest.split(['/', '?', '#']).next()?.parse().ok()?;
        let host = authority.host()?.trim_matches(['[', ']']).to_owned();
        Some(Self { host, port: authority.port_u16().unwrap_or(default_port) })
    }

    /// Returns the socket address, unless the host is a name.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port))
    }
}

impl FromStr for HostPort {
    type Err = InvalidHostPort;

    fn from_str(text: &str) -> Result<Self, InvalidHostPort> {
        let host_and_port = if text.ends_with(']') { None } else { text.rsplit_once(':') };
        let (host, port) = match host_and_port {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0).ok_or(InvalidHostPort)?),
            None => (text, DEFAULT_NODE_PORT),
        };
        let is_name = |host: &&str| {
            !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        };
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').filter(|ip| ip.parse::<Ipv6Addr>().is_ok()),
            None => Some(host).filter(is_name),
        };
        Ok(Self { host: host.ok_or(InvalidHostPort)?.to_owned(), port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Accepts the same addresses as the setup script, including the URL that a node prints.
pub(crate) fn parse_node_address(text: &str) -> Result<String, InvalidHostPort> {
    Ok(text
        .trim_start_matches("http://")
        .trim_start_matches("https://")
        .trim_end_matches('/')
        .parse::<HostPort>()?
        .to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_parsed_from_settings_and_urls() {
        let parsed = |text: &str| text.parse::<HostPort>().ok().map(|node| node.to_string());
        assert_eq!(parsed("cache").as_deref(), Some("cache:3142"));
        assert_eq!(parsed("[2001:db8::1]").as_deref(), Some("[2001:db8::1]:3142"));
        assert_eq!(parsed("[2001:db8::1]:80").as_deref(), Some("[2001:db8::1]:80"));
        for invalid in ["", ":1", "a:0", "a:65536", "a b", "2001:db8::1", "[a]:1", "http://a", "a\nkey = b"] {
            assert_eq!(parsed(invalid), None, "{invalid}");
        }
        let server = |url| HostPort::from_url(url).map(|server| server.to_string());
        assert_eq!(server("https://example.org/$release ver").as_deref(), Some("example.org:443"));
        assert_eq!(server("http://user:secret@[::1]:81?a").as_deref(), Some("[::1]:81"));
        assert_eq!(server("file:///srv").or(server("http://")), None);
    }
}
