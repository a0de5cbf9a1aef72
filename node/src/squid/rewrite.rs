//! Rewrites package URLs so that Squid fetches them from a node. If no node is up, URLs stay unchanged and Squid
//! fetches from upstream. This module does no I/O.

use std::net::{IpAddr, SocketAddr};

use quick_cache::sync::Cache;

use super::lines::HelperLine;
use crate::content::Url;
use crate::family::classify;

/// Maximum number of clients that `ProxiedClients` tracks. A client that is dropped from the table gets one more
/// redirect to a node, and is then detected again.
const TRACKED_CLIENTS_MAX: usize = 16 * 1024;

/// The nodes to which URLs can currently be rewritten.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RewriteTargets(Vec<RewriteTarget>);

/// A node and the address at which clients reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RewriteTarget {
    /// The node's permanent ID.
    pub id: String,
    /// The node's address as `HOST:PORT`.
    pub address: String,
}

impl RewriteTargets {
    pub fn new(nodes: Vec<RewriteTarget>) -> Self {
        Self(nodes)
    }

    /// Returns the equivalent URL on a node if the request is for a package or metadata, and otherwise `None`.
    pub fn rewrite_url(&self, line: &HelperLine<'_>) -> Option<String> {
        let reads = line.method.is_none_or(|method| method == "GET" || method == "HEAD");
        // Do not rewrite HTTPS URLs. When Squid decrypts TLS, it is already connected to the origin server and cannot
        // send the request to a node.
        let url = Url::parse(line.url).ok().filter(|url| reads && !url.is_https())?;
        // Rewriting a request that comes from a node or is already addressed to one would create a proxy loop.
        if self.0.iter().any(|node| node.is_sender_of_request(line))
            || self.is_url_addressed_to_node(&url)
            || !classify(&url).class.is_repository_content()
        {
            return None;
        }
        let node = self.0.iter().max_by_key(|node| rendezvous_weight(node, &url))?;
        Some(url_via_node(&node.address, &url))
    }

    fn is_url_addressed_to_node(&self, url: &Url) -> bool {
        self.0.iter().any(|node| node.address == url.authority())
    }
}

/// Tracks clients that were redirected to a node and sent the redirected request through Squid too. Such clients use
/// Squid as their proxy for every URL, so redirects would double their requests. For these clients, the helper rewrites
/// URLs instead, so that Squid fetches from a node on their behalf.
pub struct ProxiedClients(Cache<IpAddr, ()>);

impl Default for ProxiedClients {
    fn default() -> Self {
        Self(Cache::new(TRACKED_CLIENTS_MAX))
    }
}

impl ProxiedClients {
    /// Returns whether the client reaches nodes through Squid. If this request is addressed to a node, the client is
    /// recorded first.
    pub fn record_and_check_client(&self, line: &HelperLine<'_>, nodes: &RewriteTargets) -> bool {
        let Some(client) = line.client else { return false };
        if Url::parse(line.url).is_ok_and(|url| nodes.is_url_addressed_to_node(&url)) {
            self.0.insert(client, ());
        }
        self.0.get(&client).is_some()
    }
}

impl RewriteTarget {
    fn is_sender_of_request(&self, line: &HelperLine<'_>) -> bool {
        let own = self.address.parse::<SocketAddr>().map(|address| address.ip().to_canonical());
        line.client.is_some_and(|client| own == Ok(client.to_canonical()))
    }
}

/// Returns the node's rendezvous hash for `url`. The highest value wins, so adding or removing a node does not move
/// URLs between the other nodes.
fn rendezvous_weight(node: &RewriteTarget, url: &Url) -> [u8; 32] {
    let parts = [node.id.as_bytes(), b"\n", url.as_str().as_bytes()];
    *blake3::hash(&parts.concat()).as_bytes()
}

fn url_via_node(node: &str, url: &Url) -> String {
    let (authority, path) = (url.authority(), url.path_and_query());
    // Add the port to a host name without a dot, because a node treats the first path segment as a host only if the
    // segment contains a dot or a colon.
    let port = if authority.contains(['.', ':']) { "" } else { ":80" };
    format!("http://{node}/{authority}{port}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::target::{ParsedTarget, parse_target};
    use std::collections::BTreeSet;

    fn nodes(addresses: &[&str]) -> RewriteTargets {
        let node = |address: &&str| RewriteTarget { id: format!("id of {address}"), address: (*address).into() };
        RewriteTargets::new(addresses.iter().map(node).collect())
    }

    fn rewritten(nodes: &RewriteTargets, line: &str) -> Option<String> {
        nodes.rewrite_url(&HelperLine::parse(line.as_bytes()).unwrap())
    }

    #[test]
    fn only_repository_requests_are_rewritten_to_a_node() {
        let node = nodes(&["192.0.2.1:3142"]);
        for (line, expected) in [
            ("http://example.org/a%2bb.rpm?x 192.0.2.7/- - GET", Some("/example.org/a%2bb.rpm?x")),
            ("http://example.org:8080/a.rpm", Some("/example.org:8080/a.rpm")),
            ("http://mirror/a.rpm - - HEAD", Some("/mirror:80/a.rpm")),
            ("https://example.org/a.rpm", None),
            ("http://[2001:db8::1]/a.rpm", Some("/[2001:db8::1]/a.rpm")),
            ("http://example.org/dists/stable/InRelease", Some("/example.org/dists/stable/InRelease")),
            ("http://example.org/", None),
            ("http://example.org/a.rpm 192.0.2.7/- - POST", None),
            ("example.org:443 192.0.2.7/- - CONNECT", None),
            ("http://example.org/a.rpm 192.0.2.1/- - GET", None),
            ("http://192.0.2.1:3142/example.org/a.rpm", None),
            ("http://user@example.org/a.rpm", None),
            ("not-a-url", None),
        ] {
            let expected = expected.map(|path| format!("http://192.0.2.1:3142{path}"));
            assert_eq!(rewritten(&node, line), expected, "{line}");
        }
        assert_eq!(rewritten(&RewriteTargets::default(), "http://example.org/a.rpm"), None);
    }

    #[test]
    fn client_that_reaches_a_node_through_squid_is_remembered() {
        let (node, returned) = (nodes(&["192.0.2.1:3142"]), ProxiedClients::default());
        for (line, expected) in [
            ("http://example.org/a.rpm 192.0.2.7/- - GET", false),
            ("http://192.0.2.1:3142/example.org/a.rpm 192.0.2.7/- - GET", true),
            ("http://example.org/b.rpm 192.0.2.7/- - GET", true),
            ("http://example.org/a.rpm 192.0.2.8/- - GET", false),
            ("http://192.0.2.1:3142/example.org/a.rpm", false),
        ] {
            assert_eq!(
                returned.record_and_check_client(&HelperLine::parse(line.as_bytes()).unwrap(), &node),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn rewritten_url_parses_back_to_the_original() {
        let node = nodes(&["192.0.2.1:3142"]);
        for text in ["http://example.org/a.rpm?b", "http://mirror/x.apk", "http://[2001:db8::1]:81/a.rpm"] {
            let made = rewritten(&node, text).unwrap();
            let path = made.strip_prefix("http://192.0.2.1:3142").unwrap();
            let headers =
                [(http::header::HOST, http::HeaderValue::from_static("192.0.2.1:3142"))].into_iter().collect();
            let target = parse_target(
                &http::Method::GET,
                &path.parse().unwrap(),
                &headers,
                |name| name == "mirror",
                |_| false,
                None,
            );
            assert_eq!(target.unwrap(), ParsedTarget::Resource(Url::parse(text).unwrap()), "{path}");
        }
    }

    #[test]
    fn removing_a_node_moves_only_its_own_urls() {
        let (three, two) = (nodes(&["a:1", "b:1", "c:1"]), nodes(&["a:1", "b:1"]));
        let mut used = BTreeSet::new();
        for i in 0..200 {
            let line = format!("http://example.org/p{i}.rpm");
            let (before, after) = (rewritten(&three, &line).unwrap(), rewritten(&two, &line).unwrap());
            assert!(before == after || before.starts_with("http://c:1/"), "{before} {after}");
            used.insert(before.split('/').nth(2).unwrap().to_owned());
        }
        assert_eq!(used.len(), 3);
    }
}
