//! Detects forwarding loops using `Via` (RFC 9110 7.6.3) and `CDN-Loop` (RFC 8586). The first node that sees a request
//! for the second time rejects it, whichever proxies form the loop.
//!
//! A proxy request from another node of the same site (cluster) also counts as a loop, because each node would wait for
//! the other's download.

use std::borrow::Cow;

use http::header::{HeaderName, VIA};
use http::{HeaderMap, HeaderValue};
use imirror_base::fault::{Cause, Fault};

use super::cache_control::split_list_members;
use crate::rules::outcome::Outcome;

const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");

const PASSED_THROUGH_SITE: &str = "the request has already passed through a node of this site";

/// Maximum number of proxies in `Via`. No legitimate proxy chain is this long.
const VIA_ENTRIES_MAX: usize = 32;

/// The names that identify this node and its site (cluster) in the `Via`, `CDN-Loop` and `Cache-Status` headers.
#[derive(Debug)]
pub struct NodeHeaderIdentity {
    name: String,
    /// The identifier in `CDN-Loop` that all nodes of this site (cluster) share.
    site: String,
    /// This node's `Via` entry in responses, in the form `1.1 NAME (imirror)`.
    pub via: HeaderValue,
    /// The `Via` entry in requests. It has the site's identifier, because a node's name is usually its host name, which
    /// upstream must not learn.
    request_via: HeaderValue,
    cdn_loop: HeaderValue,
}

impl NodeHeaderIdentity {
    pub fn new(name: &str, site: &str) -> Result<Self, Fault> {
        let site = format!("imirror-{site}");
        let value = |text: &str| {
            HeaderValue::try_from(text)
                .map_err(|_| Fault::internal("this node's name has characters that are not allowed in an HTTP header"))
        };
        let via = |name: &str| value(&format!("1.1 {name} (imirror)"));
        Ok(Self { via: via(name)?, request_via: via(&site)?, cdn_loop: value(&site)?, name: name.to_owned(), site })
    }

    /// Adds this node to `Via` and `CDN-Loop` in an outgoing request. Requests that the node makes to fill its cache do
    /// not copy the client's `Via`, because the same Squid can be both the node's client and its parent proxy, and
    /// Squid responds with 403 to a request that has its own name in `Via`. `CDN-Loop` is preserved in every request.
    pub fn add_via_and_cdn_loop(&self, headers: &mut HeaderMap) {
        append_via(headers, &self.request_via);
        headers.append(CDN_LOOP, self.cdn_loop.clone());
    }

    /// Returns the request's `Via` and `CDN-Loop` headers with this node added, for sending to the next proxy.
    pub fn loop_detection_headers(&self, headers: &HeaderMap) -> HeaderMap {
        let mut hops = cdn_loop_headers(headers);
        headers.get_all(VIA).iter().for_each(|value| {
            hops.append(VIA, value.clone());
        });
        self.add_via_and_cdn_loop(&mut hops);
        hops
    }

    /// Returns this node's entry for the `Cache-Status` header (RFC 9211).
    pub fn cache_status(&self, outcome: Outcome) -> HeaderValue {
        HeaderValue::try_from(format!("{}; {}", cache_status_identifier(&self.name), outcome.cache_status_parameters()))
            .unwrap_or_else(|_| HeaderValue::from_static("imirror"))
    }

    /// Returns the `Cache-Status` value for a response that came from another node. The value has that peer's entry,
    /// followed by this node's entry.
    pub fn cache_status_via_peer(&self, peer: &str, is_peer_hit: bool, outcome: Outcome, stored: bool) -> HeaderValue {
        let own = self.cache_status(outcome);
        let own = own.to_str().unwrap_or_default();
        let peer_status = if is_peer_hit { "hit" } else { "fwd=uri-miss; collapsed" };
        let stored = if stored { "; stored" } else { "" };
        HeaderValue::try_from(format!("{}; {peer_status}, {own}{stored}", cache_status_identifier(peer)))
            .unwrap_or_else(|_| HeaderValue::from_static("imirror"))
    }

    /// Fails if the request has already passed through this node, through another node of its site (cluster), or
    /// through too many proxies. `is_site_node` returns whether a name belongs to another node of the site.
    pub fn check_for_loop(&self, headers: &HeaderMap, is_site_node: impl Fn(&str) -> bool) -> Result<(), Fault> {
        let loop_error = |detail: String| Err(Fault::new(Cause::ForwardingLoop { detail: detail.into() }));
        let via = headers.get_all(VIA).iter().filter_map(|value| value.to_str().ok()).flat_map(split_list_members);
        for (index, hop) in via.enumerate() {
            if index >= VIA_ENTRIES_MAX {
                return loop_error(format!("the request has passed through {VIA_ENTRIES_MAX} proxies"));
            }
            match node_name_in_via_entry(hop) {
                Some(name) if name == self.name => {
                    return loop_error(format!("the request has already passed through this node, {name}"));
                }
                Some(name) if name == self.site => return loop_error(PASSED_THROUGH_SITE.to_owned()),
                Some(name) if is_site_node(name) => {
                    return loop_error(format!("the request comes from {name}, a node of this site"));
                }
                _ => {}
            }
        }
        // Also check `CDN-Loop`, which proxies must preserve even if they strip `Via` (RFC 8586 section 2).
        let mut cdn =
            headers.get_all(CDN_LOOP).iter().filter_map(|value| value.to_str().ok()).flat_map(split_list_members);
        if cdn.any(|cdn| cdn.split([';', ' ', '\t']).next() == Some(&self.site)) {
            loop_error(PASSED_THROUGH_SITE.to_owned())
        } else {
            Ok(())
        }
    }
}

/// Formats a cache name for `Cache-Status`, as a token if it starts with a letter and otherwise as a quoted string (RFC
/// 9651, sections 3.3.3 and 3.3.4).
fn cache_status_identifier(cache: &str) -> Cow<'_, str> {
    if cache.starts_with(|c: char| c.is_ascii_alphabetic()) { cache.into() } else { format!("\"{cache}\"").into() }
}

/// Appends `via` to the `Via` header, merging all its values into one line.
pub fn append_via(headers: &mut HeaderMap, via: &HeaderValue) {
    let others = headers.get_all(VIA).iter().chain([via]).filter_map(|value| value.to_str().ok());
    if let Ok(all) = HeaderValue::try_from(others.collect::<Vec<_>>().join(", ")) {
        headers.insert(VIA, all);
    }
}

/// Returns only the `CDN-Loop` headers. These headers are forwarded for loop detection even when the client's other
/// headers are dropped because one upstream request serves several clients.
pub fn cdn_loop_headers(headers: &HeaderMap) -> HeaderMap {
    headers.get_all(CDN_LOOP).iter().map(|value| (CDN_LOOP, value.clone())).collect()
}

/// Returns the node name in a `Via` entry, or `None` if the entry is not from an imirror node.
fn node_name_in_via_entry(hop: &str) -> Option<&str> {
    let mut words = hop.split_whitespace().skip(1);
    let name = words.next()?;
    (words.next() == Some("(imirror)")).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::header::COOKIE;

    fn check_headers_for_loop(lines: &[(&'static str, &str)]) -> Result<(), String> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, value.parse().unwrap());
        }
        let hops = NodeHeaderIdentity::new("lab1", "b1946ac92492d234").unwrap();
        hops.check_for_loop(&headers, |name| name == "lab2").map_err(|fault| {
            assert_eq!((fault.http_status().as_u16(), fault.cause_label()), (508, "forwarding-loop"));
            fault.to_string()
        })
    }

    #[test]
    fn loop_is_detected_by_via_or_cdn_loop() {
        let long = vec!["1.1 a"; 33].join(", ");
        for (lines, reason) in [
            (&[("via", "1.1 squid (squid/5.7), 1.1 lab1 (imirror)")][..], "this node, lab1"),
            (&[("via", "1.1 a"), ("via", "1.0 lab1 (imirror),1.1 b")], "this node, lab1"),
            (&[("via", "1.1 lab2 (imirror), 1.1 squid")], "from lab2, a node of this site"),
            (&[("via", &long)], "32 proxies"),
            (&[("cdn-loop", "imirror-b1946ac92492d234")], "a node of this site"),
            (&[("cdn-loop", "a.example.org;x=\"1,2\", imirror-b1946ac92492d234 ; n=1")], "a node of this site"),
        ] {
            let message = check_headers_for_loop(lines).unwrap_err();
            assert!(message.contains(reason), "{lines:?}: {message}");
        }
    }

    #[test]
    fn cache_name_starting_with_digit_is_quoted() {
        assert_eq!((&*cache_status_identifier("lab1"), &*cache_status_identifier("7lab")), ("lab1", "\"7lab\""));
    }

    #[test]
    fn unrelated_proxy_with_similar_name_is_not_a_loop() {
        for lines in [
            &[][..],
            &[("via", "1.1 lab1, 1.1 lab1 (squid)")],
            &[("via", "1.1 lab3 (imirror)")],
            &[("via", "1.1"), ("via", ",,"), ("via", "lab1 (imirror)")],
            &[("cdn-loop", "imirror-b1946ac92492d235, x-imirror-b1946ac92492d234")],
        ] {
            assert_eq!(check_headers_for_loop(lines), Ok(()), "{lines:?}");
        }
    }

    #[test]
    fn forwarded_request_is_rejected_when_it_returns_to_the_site() {
        let ours = NodeHeaderIdentity::new("lab1", "b1946ac92492d234").unwrap();
        let mut headers = HeaderMap::new();
        for hop in ["1.1 a", "1.1 b (c), 1.1 d"] {
            headers.append(VIA, HeaderValue::from_static(hop));
        }
        headers.insert(COOKIE, HeaderValue::from_static("secret"));
        let headers = ours.loop_detection_headers(&headers);
        assert_eq!(headers[VIA], "1.1 a, 1.1 b (c), 1.1 d, 1.1 imirror-b1946ac92492d234 (imirror)");
        assert!(!headers.contains_key(COOKIE));
        for hidden in [VIA, CDN_LOOP] {
            let mut rest = headers.clone();
            rest.remove(&hidden);
            assert!(ours.check_for_loop(&rest, |_| false).is_err(), "without {hidden}");
            let peer = NodeHeaderIdentity::new("lab2", "b1946ac92492d234").unwrap();
            assert!(peer.check_for_loop(&rest, |name| name == "lab1").is_err(), "a sister, without {hidden}");
            let other_site = NodeHeaderIdentity::new("lab2", "0000000000000000").unwrap();
            assert!(other_site.check_for_loop(&rest, |_| false).is_ok(), "a stranger, without {hidden}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_header_value_never_panics(via in "\\PC{0,60}", cdn in "\\PC{0,60}") {
            let mut headers = HeaderMap::new();
            for (name, value) in [(VIA, via), (CDN_LOOP, cdn)] {
                if let Ok(value) = HeaderValue::try_from(value) {
                    headers.insert(name, value);
                }
            }
            let _ = NodeHeaderIdentity::new("lab1", "x").unwrap().check_for_loop(&headers, |_| false);
        }
    }
}
