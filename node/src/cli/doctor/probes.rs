//! What the checks need to send their own requests.

use std::net::{SocketAddr, ToSocketAddrs};

use imirror_base::config::Config;
use imirror_base::os::clock::Clock;
use imirror_content::rules::access::AccessRules;
use imirror_upstream::{ListenAddress, UpstreamComponents};

/// The maximum number of other nodes that `imirror doctor` probes over UDP.
const UDP_PROBED_NODES_MAX: usize = 8;

pub(super) fn start_upstream(config: &Config) -> UpstreamComponents {
    let listen_address = ListenAddress { port: config.listen.port(), addresses: Vec::new() };
    UpstreamComponents::start(&config.upstream, listen_address, Clock::system(), AccessRules::new(config), None)
}

pub(super) fn block_on_probe<T>(probe: impl Future<Output = T>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let result = runtime.block_on(probe);
    // Dropping the runtime normally would wait for a DNS lookup that is still blocked.
    runtime.shutdown_background();
    Ok(result)
}

/// Returns the addresses of other nodes: those in `[site] seeds`, followed by those of earlier peers, which the node
/// has saved in the file `peers` in its state directory.
pub(super) fn known_node_addresses(config: &Config) -> Vec<SocketAddr> {
    let saved_peers = std::fs::read_to_string(config.state_dir.join("peers")).unwrap_or_default();
    let addresses = config.site.seeds.iter().map(String::as_str).chain(saved_peers.lines());
    addresses.filter_map(|name| name.to_socket_addrs().ok()?.next()).take(UDP_PROBED_NODES_MAX).collect()
}
