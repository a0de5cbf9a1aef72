//! Removes hop-by-hop headers (RFC 9110 section 7.6.1).

use http::header::{
    AGE, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, COOKIE, DATE, EXPIRES, HOST, SET_COOKIE, VARY, VIA,
};
use http::{HeaderMap, HeaderName};

/// Headers that are always hop-by-hop, whether or not `Connection` lists them. All `Proxy-*` headers are too, except
/// `Proxy-Status`, in which each proxy reports its errors (RFC 9209).
const HOP_BY_HOP_HEADERS: [&str; 7] =
    ["connection", "te", "trailer", "transfer-encoding", "upgrade", "keep-alive", "http2-settings"];

/// End-to-end headers that are kept even if `Connection` lists them. Removing one would change the message's meaning,
/// allow more caching than the origin intended, or hide a proxy loop.
const NEVER_HOP_BY_HOP_HEADERS: [HeaderName; 12] = [
    HOST,
    CONTENT_LENGTH,
    CACHE_CONTROL,
    AUTHORIZATION,
    COOKIE,
    AGE,
    DATE,
    EXPIRES,
    SET_COOKIE,
    VARY,
    VIA,
    HeaderName::from_static("cdn-loop"),
];

/// Removes the hop-by-hop headers, including those that `Connection` lists.
pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let listed: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .filter(|name| !NEVER_HOP_BY_HOP_HEADERS.contains(name))
        .collect();
    for name in listed {
        headers.remove(name);
    }
    remove_headers_if(headers, |name| {
        let is_for_proxy = name.starts_with("proxy-") && name != "proxy-status";
        is_for_proxy || HOP_BY_HOP_HEADERS.contains(&name)
    });
}

/// Removes the headers for whose lower-case name `is_unwanted` returns true.
pub fn remove_headers_if(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_unwanted(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}
