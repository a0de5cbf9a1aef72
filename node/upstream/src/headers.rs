//! Pure functions that filter the headers of upstream requests.

use std::net::IpAddr;
use std::num::NonZeroU8;

use http::header::{CONTENT_LENGTH, EXPECT, HOST, USER_AGENT, VIA};
use http::{HeaderMap, HeaderValue};
use imirror_common::headers::{remove_headers_if, strip_hop_by_hop};
use imirror_content::family::package_manager_for_user_agent;

use super::{ClientId, Parallelism};

/// Removes the headers that must not be sent upstream as they are. `Host` is later derived from the URL, and the node
/// has already handled `Expect`. A `Content-Length` without a body is removed, because the server would read the next
/// request as that body.
pub(super) fn prepare_request_headers(headers: &mut HeaderMap, has_body: bool) {
    strip_hop_by_hop(headers);
    headers.remove(EXPECT);
    headers.remove(HOST);
    if let Some(Ok(agent)) = headers.get(USER_AGENT).and_then(|it| it.to_str().ok()).map(|it| split_run(it).0.parse()) {
        headers.insert(USER_AGENT, agent);
    }
    if !has_body && headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0") {
        headers.remove(CONTENT_LENGTH);
    }
}

/// Copies header values out of hyper's read buffer. Otherwise, keeping one value would keep the whole buffer allocated,
/// which is up to `BYTES_PER_READ_MAX` bytes.
pub(super) fn detach_headers_from_read_buffer(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// Removes all headers that could identify the client, before following a redirect to another host.
pub(super) fn remove_client_identifying_headers(headers: &mut HeaderMap) {
    remove_headers_if(headers, |name| {
        let safe = name.starts_with("if-") || name.starts_with("accept");
        !safe && !matches!(name, "range" | "user-agent" | "cache-control" | "via" | "cdn-loop")
    });
}

/// Returns the client's `User-Agent` header if the client is a known package manager. The node sends it in its own
/// requests, because some repositories respond only to their package manager.
pub fn package_manager_user_agent(headers: &HeaderMap) -> HeaderMap {
    let is_known = |agent: &&HeaderValue| package_manager_for_user_agent(agent.as_bytes()).is_some();
    headers.get(USER_AGENT).filter(is_known).map(|agent| (USER_AGENT, agent.clone())).into_iter().collect()
}

/// Splits a `User-Agent` into the tool's own value and the original parallelism, if a hook has appended that number.
fn split_user_agent(headers: &HeaderMap) -> Option<(&str, NonZeroU8)> {
    let (agent, count) = headers.get(USER_AGENT)?.to_str().ok()?.rsplit_once(" imirror-parallel/")?;
    Some((agent, count.parse().ok()?))
}

/// Splits a `User-Agent` into the tool's own value and the number that a hook has given to this run. The hook appends
/// it in hexadecimal, as `imirror-run/RUN`.
fn split_run(agent: &str) -> (&str, Option<u64>) {
    let agent = agent.rsplit_once(" imirror-parallel/").map_or(agent, |(agent, _)| agent);
    agent.rsplit_once(" imirror-run/").map_or((agent, None), |(agent, run)| (agent, u64::from_str_radix(run, 16).ok()))
}

/// Returns the number that a hook has given to the run of a package manager with this `User-Agent`.
pub fn run_of_user_agent(user_agent: &[u8]) -> Option<u64> {
    split_run(std::str::from_utf8(user_agent).ok()?).1
}

/// Returns the number that a hook has given to the run that has sent these headers.
pub fn run_of_request(headers: &HeaderMap) -> Option<u64> {
    run_of_user_agent(headers.get(USER_AGENT)?.as_bytes())
}

/// Identifies the sender of a request, so that the machines and jobs behind one address do not wait for each other.
/// `connection` is the number of the client's connection.
pub fn identify_client(address: IpAddr, connection: u64, headers: &HeaderMap) -> ClientId {
    let manager = headers.get(USER_AGENT).and_then(|agent| package_manager_for_user_agent(agent.as_bytes()));
    // Each run of apt opens a single connection to a server.
    let run_of_apt = manager.is_some_and(|manager| manager.name == "apt").then_some(connection);
    let run = run_of_request(headers).or(run_of_apt);
    run.map_or(ClientId::Address(address), |run| ClientId::Run(address, run))
}

/// Returns how many downloads the sender of a request with these headers would run at once without a node.
pub fn original_parallelism(headers: &HeaderMap) -> Parallelism {
    if headers.contains_key(VIA) {
        // The sender is a proxy, which may have many clients.
        return Parallelism::Unchanged;
    }
    split_user_agent(headers).map_or(Parallelism::Unchanged, |(_, count)| Parallelism::Stated(count.get()))
}

/// Reduces the headers of a failed request to those that the node sends when it later probes whether the host is up
/// again.
pub(super) fn keep_only_health_probe_headers(headers: &mut HeaderMap) {
    remove_headers_if(headers, |name| {
        !matches!(name, "user-agent" | "accept" | "accept-encoding" | "via" | "cdn-loop")
    });
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn headers(list: &[(&str, &str)]) -> HeaderMap {
        list.iter().map(|(n, v)| (n.parse::<HeaderName>().unwrap(), v.parse().unwrap())).collect()
    }

    fn sorted_header_names(headers: &HeaderMap) -> Vec<&str> {
        let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn only_hop_by_hop_headers_are_removed() {
        let mut map = headers(&[
            ("connection", "close, X-Hop"),
            ("connection", "content-length,, b@d, vary, Via, CDN-Loop"),
            ("x-hop", "1"),
            ("keep-alive", "timeout=5"),
            ("proxy-authorization", "Basic x"),
            ("proxy-connection", "keep-alive"),
            ("proxy-status", "squid; error=dns_timeout"),
            ("te", "trailers"),
            ("trailer", "x"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("content-length", "5"),
            ("etag", "\"v1\""),
            ("vary", "accept"),
            ("via", "1.1 a"),
            ("cdn-loop", "a"),
        ]);
        strip_hop_by_hop(&mut map);
        assert_eq!(sorted_header_names(&map), ["cdn-loop", "content-length", "etag", "proxy-status", "vary", "via"]);
    }

    #[test]
    fn content_length_without_body_is_removed() {
        for (length, has_body, is_kept) in [("5", true, true), ("5", false, false), ("0", false, true)] {
            let mut map = headers(&[("content-length", length)]);
            prepare_request_headers(&mut map, has_body);
            assert_eq!(map.contains_key(CONTENT_LENGTH), is_kept, "{length} {has_body}");
        }
    }

    #[test]
    fn only_package_manager_user_agents_are_forwarded() {
        for (agent, is_forwarded) in [
            ("Debian APT-HTTP/1.3 (2.6.1)", true),
            ("libdnf (Fedora Linux 43; generic; Linux.x86_64)", true),
            ("ZYpp 17.38.16 (curl 8.15.0)", true),
            ("Mozilla/5.0", false),
            ("curl/8.15.0", false),
        ] {
            let forwarded = package_manager_user_agent(&headers(&[("user-agent", agent), ("cookie", "c")]));
            assert_eq!(
                sorted_header_names(&forwarded),
                if is_forwarded { vec!["user-agent"] } else { vec![] },
                "{agent}"
            );
        }
    }

    #[test]
    fn only_safe_headers_are_sent_to_another_host() {
        let mut map = headers(&[
            ("range", "bytes=0-"),
            ("if-range", "\"v\""),
            ("accept-encoding", "identity"),
            ("user-agent", "x"),
            ("via", "1.1 a"),
            ("cookie", "c"),
            ("authorization", "Basic x"),
            ("x-token", "t"),
        ]);
        remove_client_identifying_headers(&mut map);
        assert_eq!(sorted_header_names(&map), ["accept-encoding", "if-range", "range", "user-agent", "via"]);
    }

    #[test]
    fn runs_behind_one_address_are_separate_clients() {
        let address = IpAddr::from([192, 0, 2, 1]);
        for (agent, expected) in [
            ("libdnf imirror-run/1f imirror-parallel/3", ClientId::Run(address, 0x1f)),
            ("libdnf imirror-run/ imirror-parallel/3", ClientId::Address(address)),
            ("libdnf imirror-parallel/3", ClientId::Address(address)),
            ("Debian APT-HTTP/1.3 (2.6.1)", ClientId::Run(address, 7)),
            ("curl/8", ClientId::Address(address)),
        ] {
            assert_eq!(identify_client(address, 7, &headers(&[("user-agent", agent)])), expected, "{agent}");
        }
    }

    #[test]
    fn parallelism_is_read_from_the_user_agent_and_not_sent_upstream() {
        for (agent, expected, sent) in [
            ("libdnf (Fedora) imirror-parallel/3", Parallelism::Stated(3), "libdnf (Fedora)"),
            ("pacman/7 imirror-parallel/0", Parallelism::Unchanged, "pacman/7"),
            ("pacman/7 imirror-run/0a1b", Parallelism::Unchanged, "pacman/7"),
            ("pacman/7 imirror-run/0a1b imirror-parallel/5", Parallelism::Stated(5), "pacman/7"),
            ("curl/8", Parallelism::Unchanged, "curl/8"),
        ] {
            let mut headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            assert_eq!(original_parallelism(&headers), expected);
            prepare_request_headers(&mut headers, false);
            assert_eq!(headers[USER_AGENT], sent);
        }
    }
}
