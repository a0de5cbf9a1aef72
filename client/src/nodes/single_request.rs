//! Sends one request to a node on behalf of a shell hook. The hooks could use curl, but curl takes three times as long
//! to start, which is noticeable in a command such as `pacman -Sy`.

use std::time::Duration;

use super::probes::AddressProbes;
use super::transport::{HostPort, Response, Transport};

/// How long the node may take to respond. The shell hooks give curl the same time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests `path` from `node`, and returns the response's status, or `None` if no complete response arrives in time.
/// `path` must not contain spaces or control characters.
pub(super) fn request_once(transport: &mut impl Transport, node: &HostPort, path: &str) -> Option<u16> {
    let mut probes = AddressProbes::new(Some(path.to_owned()));
    probes.start_for_host(transport, node);
    loop {
        let result = probes.all.iter().find_map(|probe| probe.response().copied());
        if result.is_some() || !probes.has_pending_probes() || probes.now >= RESPONSE_TIMEOUT {
            return result;
        }
        probes.wait(transport, RESPONSE_TIMEOUT, |response: Response| Ok(response.status));
    }
}
