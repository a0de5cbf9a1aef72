//! Rewrites package URLs so that Squid fetches them from a node. If no node is up, URLs stay unchanged and Squid
//! fetches from upstream. This module does no I/O.

use std::net::{IpAddr, SocketAddr};

use imirror_content::Url;
use imirror_content::family::classify_url;
use quick_cache::sync::Cache;

use super::lines::ParsedHelperRequest;

/// Maximum number of clients that are remembered as using Squid as their proxy, and that therefore get URL rewrites
/// instead of redirects. A client that is evicted from the table gets one more redirect, and is then detected again.
const PROXIED_CLIENTS_MAX: usize = 16 * 1024;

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
    pub fn rewrite_url(&self, line: &ParsedHelperRequest<'_>) -> Option<String> {
        let is_get_or_head = line.method.is_none_or(|method| method == "GET" || method == "HEAD");
        // Do not rewrite HTTPS URLs. When Squid decrypts TLS, it is already connected to the origin server and cannot
        // send the request to a node.
        let url = Url::parse(line.url).ok().filter(|url| is_get_or_head && !url.is_https())?;
        // Rewriting a request that comes from a node or is already addressed to one would create a proxy loop.
        if self.0.iter().any(|node| node.is_sender_of_request(line))
            || self.is_url_addressed_to_node(&url)
            || !classify_url(&url).class.is_repository_content()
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
        Self(Cache::new(PROXIED_CLIENTS_MAX))
    }
}

impl ProxiedClients {
    /// Returns whether the client is known to send its requests for nodes through Squid instead of connecting directly.
    /// If the request in `line` is addressed to a node, that proves it, and the client is remembered.
    pub fn detect_proxied_client(&self, line: &ParsedHelperRequest<'_>, nodes: &RewriteTargets) -> bool {
        let Some(client) = line.client else { return false };
        if Url::parse(line.url).is_ok_and(|url| nodes.is_url_addressed_to_node(&url)) {
            self.0.insert(client, ());
        }
        self.0.get(&client).is_some()
    }
}

impl RewriteTarget {
    fn is_sender_of_request(&self, line: &ParsedHelperRequest<'_>) -> bool {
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
    let authority = url.authority();
    let path = url.path_and_query();
    // In `http://NODE/HOST/PATH`, a node recognises `HOST` as an upstream host only if it contains a dot or a colon.
    // Append `:80` to a host name that has neither.
    let port = if authority.contains(['.', ':']) { "" } else { ":80" };
    format!("http://{node}/{authority}{port}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_proxy::target::{ParsedTarget, parse_target};
    use std::collections::BTreeSet;

    fn example_targets(addresses: &[&str]) -> RewriteTargets {
        let node = |address: &&str| RewriteTarget { id: format!("id of {address}"), address: (*address).into() };
        RewriteTargets::new(addresses.iter().map(node).collect())
    }

    fn rewrite_request_line(nodes: &RewriteTargets, line: &str) -> Option<String> {
        nodes.rewrite_url(&ParsedHelperRequest::parse(line.as_bytes()).unwrap())
    }

    #[test]
    fn only_repository_requests_are_rewritten_to_a_node() {
        let node = example_targets(&["192.0.2.1:3142"]);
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
            assert_eq!(rewrite_request_line(&node, line), expected, "{line}");
        }
        assert_eq!(rewrite_request_line(&RewriteTargets::default(), "http://example.org/a.rpm"), None);
    }

    #[test]
    fn client_that_reaches_a_node_through_squid_is_remembered() {
        let node = example_targets(&["192.0.2.1:3142"]);
        let proxied_clients = ProxiedClients::default();
        for (line, expected) in [
            ("http://example.org/a.rpm 192.0.2.7/- - GET", false),
            ("http://192.0.2.1:3142/example.org/a.rpm 192.0.2.7/- - GET", true),
            ("http://example.org/b.rpm 192.0.2.7/- - GET", true),
            ("http://example.org/a.rpm 192.0.2.8/- - GET", false),
            ("http://192.0.2.1:3142/example.org/a.rpm", false),
        ] {
            assert_eq!(
                proxied_clients.detect_proxied_client(&ParsedHelperRequest::parse(line.as_bytes()).unwrap(), &node),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn rewritten_url_parses_back_to_the_original() {
        let node = example_targets(&["192.0.2.1:3142"]);
        for text in ["http://example.org/a.rpm?b", "http://mirror/x.apk", "http://[2001:db8::1]:81/a.rpm"] {
            let rewritten = rewrite_request_line(&node, text).unwrap();
            let path = rewritten.strip_prefix("http://192.0.2.1:3142").unwrap();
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
    fn removing_a_node_reassigns_only_the_urls_mapped_to_it() {
        let three = example_targets(&["a:1", "b:1", "c:1"]);
        let two = example_targets(&["a:1", "b:1"]);
        let mut used = BTreeSet::new();
        for i in 0..200 {
            let line = format!("http://example.org/p{i}.rpm");
            let before = rewrite_request_line(&three, &line).unwrap();
            let after = rewrite_request_line(&two, &line).unwrap();
            assert!(before == after || before.starts_with("http://c:1/"), "{before} {after}");
            used.insert(before.split('/').nth(2).unwrap().to_owned());
        }
        assert_eq!(used.len(), 3);
    }
}
