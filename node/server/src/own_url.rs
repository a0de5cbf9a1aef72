//! Recognises proxy requests for this node's own mirror URLs, such as `GET http://NODE:3142/HTTPS///HOST/PATH`.
//! A client sends them if the node is both its proxy and the server in a repository's URL.

use std::net::IpAddr;
use std::time::Duration;

use http::header::VIA;
use http::{HeaderMap, Uri};
use imirror_base::os::net;
use tokio::time::timeout;

use super::client::{ClientConnectionState, ClientService};

/// A node behind a parent proxy may have no working name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

impl ClientService {
    /// Returns the path and query of `uri` if it is a mirror URL of this node.
    pub(super) async fn path_of_own_mirror_url(
        &self,
        uri: &Uri,
        headers: &HeaderMap,
        client: &ClientConnectionState,
    ) -> Option<Uri> {
        let has_own_port = uri.scheme_str()? == "http" && uri.port_u16().unwrap_or(80) == client.local?.port();
        // Another proxy applies its access rules to the URL's host, not to the host in the path. That includes the
        // central proxy, whose clients have no original destination.
        let is_from_proxy = headers.contains_key(VIA) || client.destination.is_none();
        if !has_own_port || is_from_proxy || !is_mirror_path(uri.path()) {
            return None;
        }
        let host = uri.host()?.trim_matches(['[', ']']);
        let is_own = match host.parse::<IpAddr>() {
            Ok(address) => net::is_own_address(address),
            Err(_) if self.is_own_host_name(host) => true,
            Err(_) => {
                let lookup = self.routes.resolved_addresses(host);
                timeout(LOOKUP_TIMEOUT, lookup).await.ok()?.into_iter().any(net::is_own_address)
            }
        };
        if !is_own {
            return None;
        }
        uri.path_and_query().cloned().map(Uri::from)
    }
}

/// Returns whether `path` can belong to a repository or its mirror list, rather than to the web UI or the API.
fn is_mirror_path(path: &str) -> bool {
    match path.trim_start_matches('/').split_once('/') {
        Some(("-", rest)) => {
            let prefixes = ["list", "live", "kept", "early", "expect", "mirrorlist", "metalink", "mirrors"];
            rest.split_once('/').is_some_and(|(prefix, _)| prefixes.contains(&prefix))
        }
        other => other.is_some(),
    }
}
