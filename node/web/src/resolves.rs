//! Tells a client whether its own addresses are those that this node uses for a host. If they are not,
//! the node would download from another server than the client, so the client bypasses the cache. The addresses are only
//! compared: the node neither remembers them nor connects to them, and does not reveal its own.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use imirror_base::config::is_private_address;

use super::response::text_response;

/// A node behind a parent proxy may have no working name server, and clients wait two seconds for the response.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1500);

/// Clients send the query `private` for every public host, so a node that needs no name server must not delay them.
const PRIVATE_LOOKUP_TIMEOUT_BEHIND_PROXY: Duration = Duration::from_millis(100);

/// The two ends of a client's connection.
#[derive(Clone, Copy)]
pub struct ConnectionEnds {
    pub client: IpAddr,
    pub node: Option<IpAddr>,
}

/// Responds with 200 if `lookup` yields every address in the comma-separated `query`, and otherwise with 409. The query
/// `private` stands for any private address. A client with only public addresses sends it before it compares those.
pub async fn compare_addresses(
    query: Option<&str>,
    lookup: impl Future<Output = Vec<IpAddr>>,
    ends: ConnectionEnds,
    uses_parent_proxy: bool,
) -> Response<Bytes> {
    if query == Some("private") {
        let timeout = if uses_parent_proxy { PRIVATE_LOOKUP_TIMEOUT_BEHIND_PROXY } else { LOOKUP_TIMEOUT };
        let own = tokio::time::timeout(timeout, lookup).await.unwrap_or_default();
        return comparison_response(own.into_iter().any(is_private_address));
    }
    let claimed: Result<Vec<IpAddr>, _> = query.unwrap_or_default().split(',').map(str::parse).collect();
    let Ok(claimed) = claimed else {
        let text = "The query string must be a comma-separated list of IP addresses.\n";
        return text_response(StatusCode::BAD_REQUEST, "text/plain", text);
    };
    let own = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.unwrap_or_default();
    comparison_response(claimed.into_iter().all(|address| is_same_server(address, &own, ends)))
}

fn comparison_response(is_same: bool) -> Response<Bytes> {
    if is_same {
        text_response(StatusCode::OK, "text/plain", "same\n")
    } else {
        text_response(StatusCode::CONFLICT, "text/plain", "different\n")
    }
}

/// A loopback address means the machine that resolves it, and Debian gives a machine's own name such an address.
fn is_same_server(claimed: IpAddr, own: &[IpAddr], ends: ConnectionEnds) -> bool {
    let claimed = claimed.to_canonical();
    let client = ends.client.to_canonical();
    let is_node = |address| ends.node.is_some_and(|node| node.to_canonical() == address);
    own.iter().map(IpAddr::to_canonical).any(|own| {
        if claimed.is_loopback() {
            own == claimed && (client.is_loopback() || is_node(client))
        } else {
            own == claimed || (own.is_loopback() && is_node(claimed))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_addresses_of_the_server_that_the_node_would_use_are_confirmed() {
        let node = "192.0.2.1";
        let other = "192.0.2.2";
        let ends = |client: &str| ConnectionEnds { client: client.parse().unwrap(), node: node.parse().ok() };
        for (client, claimed, own, expected) in [
            (other, "203.0.113.2", "203.0.113.1 203.0.113.2", 200),
            (other, "2001:db8:0::1,::ffff:203.0.113.1", "203.0.113.1 2001:db8::1", 200),
            (other, "203.0.113.1,203.0.113.9", "203.0.113.1", 409),
            (other, "203.0.113.1", "", 409),
            (other, "127.0.1.1", "127.0.1.1", 409),
            (node, "127.0.1.1", "127.0.1.1", 200),
            ("127.0.0.1", "127.0.0.2", "127.0.0.3", 409),
            (other, node, "127.0.1.1", 200),
            (other, "private", "2001:db8::1 10.0.0.1", 200),
            (other, "private", "203.0.113.1", 409),
            (other, "private", "", 409),
            (other, "", "203.0.113.1", 400),
        ] {
            let lookup = async { own.split_whitespace().map(|address| address.parse().unwrap()).collect() };
            let response = compare_addresses(Some(claimed), lookup, ends(client), false).await;
            assert_eq!(response.status(), expected, "{client} {claimed} {own}");
        }
        for query in [node, "private"] {
            assert_eq!(compare_addresses(Some(query), std::future::pending(), ends(other), true).await.status(), 409);
        }
    }
}
