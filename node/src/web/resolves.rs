//! Tells a client whether its own addresses are those that this node uses for a host. If they are not,
//! the node would download from another server than the client, so the client bypasses the cache. The addresses are only
//! compared: the node neither remembers them nor connects to them, and does not reveal its own.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};

use super::response::text_response;

/// A node behind a parent proxy may have no working name server, and clients wait two seconds for the response.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1500);

/// The two ends of a client's connection.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionEnds {
    pub(crate) client: IpAddr,
    pub(crate) node: Option<IpAddr>,
}

/// Responds with 200 if `lookup` yields every address in the comma-separated `query`, and otherwise with 409.
pub(crate) async fn compare_addresses(
    query: Option<&str>,
    lookup: impl Future<Output = Vec<IpAddr>>,
    ends: ConnectionEnds,
) -> Response<Bytes> {
    let claimed: Result<Vec<IpAddr>, _> = query.unwrap_or_default().split(',').map(str::parse).collect();
    let Ok(claimed) = claimed else {
        let text = "The query string must be a comma-separated list of IP addresses.\n";
        return text_response(StatusCode::BAD_REQUEST, "text/plain", text);
    };
    let own = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.unwrap_or_default();
    if claimed.into_iter().all(|address| is_same_server(address, &own, ends)) {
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
            (other, "", "203.0.113.1", 400),
        ] {
            let lookup = async { own.split_whitespace().map(|address| address.parse().unwrap()).collect() };
            let response = compare_addresses(Some(claimed), lookup, ends(client)).await;
            assert_eq!(response.status(), expected, "{client} {claimed} {own}");
        }
        assert_eq!(compare_addresses(Some(node), std::future::pending(), ends(other)).await.status(), 409);
    }
}
