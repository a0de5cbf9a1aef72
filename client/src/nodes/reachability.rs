//! Asks a node whether it can reach an upstream server. The shell hooks could ask with curl, but curl takes three times
//! as long to start, which is noticeable in a command such as `pacman -Sy`.

use std::time::Duration;

use super::fixed::NODE_HEALTH_CHECK_PATH;
use super::probes::AddressProbes;
use super::transport::{HostPort, Response, Transport};

/// How long the node may take to test its connection to the upstream server. The shell hooks give curl the same time.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether `node` confirms in time that it can reach the server at `server_url`.
pub(super) fn node_reaches_server(transport: &mut impl Transport, node: &HostPort, server_url: &str) -> bool {
    // Spaces and control characters would change the meaning of the request line.
    if !server_url.bytes().all(|byte| byte.is_ascii_graphic()) {
        return false;
    }
    let mut probes = AddressProbes::new(Some(format!("{NODE_HEALTH_CHECK_PATH}?{server_url}")));
    probes.start_for_host(transport, node);
    let is_confirmed = |probes: &AddressProbes<bool>| probes.all.iter().any(|probe| probe.response() == Some(&true));
    while !is_confirmed(&probes) && probes.has_pending_probes() && probes.now < REACHABILITY_TIMEOUT {
        probes.wait(transport, REACHABILITY_TIMEOUT, |response: Response| Ok(response.status == 200));
    }
    is_confirmed(&probes)
}
