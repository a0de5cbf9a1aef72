//! The state file, in which this machine remembers the nodes of its site between runs. A missing, damaged or read-only
//! state file only slows the search down, as long as a node is reachable at a configured address or by mDNS.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{cmp, env};

use imirror_common::site_key::SiteKey;
use serde::{Deserialize, Serialize};

use super::source::read_file_with_size_limit;

const STATE_FILE_NAME: &str = "state.json";
const REMEMBERED_NODES_MAX: usize = 32;
const REMEMBERED_FORMER_NODES_MAX: usize = 8;
const REMEMBERED_NETWORKS_MAX: usize = 16;
/// Round-trip times are rounded down to multiples of this step, so that jitter on a LAN does not cause the state file
/// to be rewritten at each run.
const ROUND_TRIP_RESOLUTION_MICROS: u64 = 500;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiscoveryState {
    /// The site key from the settings file `site`. The saved state is discarded if the machine is later set up with
    /// another site key.
    pub(super) pinned_key: SiteKey,
    /// The public key that the site's nodes now have. It differs from `pinned_key` after the administrator has
    /// changed the site's secret token, from which the key is derived.
    pub(super) key: SiteKey,
    /// The node addresses from the most recent node list that a node has sent, in the order in which the client
    /// contacts them.
    pub(super) nodes: Vec<SocketAddr>,
    /// Nodes that have disappeared from the signed node list, most recent first. They are remembered because they may
    /// only have been down or unreachable for a while.
    pub(super) former_nodes: Vec<SocketAddr>,
    /// The networks that this machine has been on, most recent first.
    networks: Vec<NetworkSearchHistory>,
}

/// The results of earlier searches for nodes on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NetworkSearchHistory {
    id: String,
    /// The node that was chosen most recently on this network.
    pub(super) last_node: Option<SocketAddr>,
    /// The Unix time at which a search on this network last waited for the full timeout without finding a node. `None`
    /// if a node has responded since then.
    pub(super) unreachable_since: Option<u64>,
    /// The shortest recent round trip to each node, in microseconds.
    round_trips: BTreeMap<SocketAddr, u64>,
}

impl DiscoveryState {
    pub(super) fn new(key: SiteKey) -> Self {
        let (nodes, former_nodes, networks) = Default::default();
        Self { pinned_key: key, key, nodes, former_nodes, networks }
    }

    pub(super) fn history_of_network(&self, id: &str) -> NetworkSearchHistory {
        let known = self.networks.iter().find(|network| network.id == id);
        known.cloned().unwrap_or_else(|| NetworkSearchHistory { id: id.to_owned(), ..NetworkSearchHistory::default() })
    }

    pub(super) fn record_network_history(&mut self, mut network: NetworkSearchHistory) {
        network.round_trips.retain(|node, _| self.nodes.contains(node) || network.last_node == Some(*node));
        self.networks.retain(|known| known.id != network.id);
        self.networks.insert(0, network);
        self.networks.truncate(REMEMBERED_NETWORKS_MAX);
    }

    pub(super) fn replace_known_nodes(&mut self, mut nodes: Vec<SocketAddr>) {
        nodes.truncate(REMEMBERED_NODES_MAX);
        self.former_nodes.splice(..0, std::mem::replace(&mut self.nodes, nodes));
        self.former_nodes.retain(|node| !self.nodes.contains(node));
        self.former_nodes.truncate(REMEMBERED_FORMER_NODES_MAX);
    }
}

impl NetworkSearchHistory {
    pub(super) fn round_trip(&self, node: SocketAddr) -> Option<Duration> {
        self.round_trips.get(&node).copied().map(Duration::from_micros)
    }

    pub(super) fn shortest_round_trip(&self) -> Option<Duration> {
        self.round_trips.values().min().copied().map(Duration::from_micros)
    }

    /// Returns the round-trip time to `node` without the jitter of a wireless network: the smaller of `measured` and a
    /// value slightly above the remembered time. The result thus rises a little with each slower measurement, so that a
    /// lasting change takes effect.
    pub(super) fn smoothed_round_trip(&self, node: SocketAddr, measured: Duration) -> Duration {
        let measured = u64::try_from(measured.as_micros()).unwrap_or(u64::MAX);
        let raised = |known: &u64| known.saturating_add(cmp::max(known / 4, ROUND_TRIP_RESOLUTION_MICROS));
        let micros = cmp::min(measured, self.round_trips.get(&node).map_or(u64::MAX, raised));
        Duration::from_micros(micros - micros % ROUND_TRIP_RESOLUTION_MICROS)
    }

    pub(super) fn record_round_trip(&mut self, node: SocketAddr, measured: Duration) {
        let micros = u64::try_from(self.smoothed_round_trip(node, measured).as_micros()).unwrap_or(u64::MAX);
        self.round_trips.insert(node, micros);
    }
}

/// The directories that can hold the state file, in order of preference.
pub(super) struct StateDirectories(Vec<PathBuf>);

impl StateDirectories {
    pub(super) fn default_locations() -> Self {
        let mut directories = vec![PathBuf::from("/var/lib/imirror-client"), PathBuf::from("/run/imirror-client")];
        // Root ignores the following environment variables, because under sudo they can name another user's
        // directories.
        if !rustix::process::geteuid().is_root() {
            directories.extend(env::var_os("STATE_DIRECTORY").map(PathBuf::from));
            directories.extend(env::var_os("XDG_RUNTIME_DIR").map(|path| Path::new(&path).join("imirror-client")));
        }
        Self(directories)
    }

    pub(super) fn in_directory(directory: &Path) -> Self {
        Self(vec![directory.to_owned()])
    }

    /// Reads the newest state file that was saved for the site key `pinned_key`. Returns an empty state if there is
    /// none.
    pub(super) fn load(&self, pinned_key: SiteKey) -> DiscoveryState {
        let read = |directory: &PathBuf| {
            let path = directory.join(STATE_FILE_NAME);
            let modified = fs::metadata(&path).ok().filter(fs::Metadata::is_file)?.modified().ok()?;
            let state: DiscoveryState = serde_json::from_str(&read_file_with_size_limit(&path).ok()?).ok()?;
            (state.pinned_key == pinned_key).then_some((modified, state))
        };
        let newest = self.0.iter().filter_map(read).max_by_key(|(modified, _)| *modified);
        newest.map_or_else(|| DiscoveryState::new(pinned_key), |(_, state)| state)
    }

    /// Writes the state file to the first writable directory, if there is one. Concurrent runs need no lock, because
    /// each run replaces the whole file atomically. With `sync`, the new state survives a power failure.
    pub(super) fn save(&self, state: &DiscoveryState, sync: bool) {
        let _ = self.0.iter().any(|directory| write_state_file(directory, state, sync).is_ok());
    }
}

fn write_state_file(directory: &Path, state: &DiscoveryState, sync: bool) -> io::Result<()> {
    if DirBuilder::new().mode(0o755).create(directory).is_ok() {
        // Make the directory readable regardless of the umask, because other users read the state file too.
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(&serde_json::to_vec_pretty(state)?)?;
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    if sync {
        file.as_file().sync_all()?;
    }
    file.persist(directory.join(STATE_FILE_NAME))?;
    Ok(())
}
