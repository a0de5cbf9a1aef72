//! Measures the round-trip times and link speeds to the peers, and answers queries about zones. A zone is a group of
//! nodes with fast links between them. `imirror_protocol` derives the zones from these measurements.

use std::io;
use std::time::Duration;

use imirror_content::KeyHash;
use imirror_protocol::{Input, NodeId, NodeNetworkInfo, SPEED_TEST_BYTES, SPEED_TEST_TIMEOUT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::{Site, to_protocol_key};
use crate::links::{PeerStream, StreamKind};

/// The minimum size of a download that is used to estimate the speed of the link to a peer or to upstream. A smaller
/// download ends too quickly to show that speed.
const RATE_MEASUREMENT_BYTES_MIN: u64 = 64 * 1024;

/// Timeout for sending the test data with which a peer measures the link's speed.
const SPEED_TEST_SEND_TIMEOUT: Duration = Duration::from_secs(2);

static SPEED_TEST_PAYLOAD: [u8; 16 * 1024] = [0; 16 * 1024];

impl Site {
    /// Returns details of this node or of a peer, such as its zone, its relative share of the clients, its transfer
    /// rates, its imirror version and its addresses.
    pub fn node_details(&self, node: NodeId) -> NodeNetworkInfo {
        self.0.lock_state().cluster.node_network_info(node)
    }

    /// Returns the nodes that clients can be sent to, ordered by ID: the live, connected nodes that are not draining,
    /// including this one.
    pub fn nodes_accepting_clients(&self) -> Vec<NodeNetworkInfo> {
        self.0.lock_state().cluster.client_facing_node_infos()
    }

    /// Returns whether the site has more than one zone (group of nodes with fast links between them).
    pub fn has_multiple_zones(&self) -> bool {
        !self.has_no_peers() && self.0.lock_state().cluster.has_multiple_zones()
    }

    /// See [`imirror_protocol::Cluster::transfer_timeout_for`].
    pub(crate) fn transfer_timeout_for(&self, peer: NodeId) -> Duration {
        self.0.lock_state().cluster.transfer_timeout_for(peer)
    }

    /// Returns a node of another zone that can download `key` if upstream is unreachable from this node.
    pub fn fallback_node_in_other_zone(&self, key: &KeyHash) -> Option<NodeId> {
        self.0.lock_state().cluster.node_for_upstream_fallback(to_protocol_key(key))
    }

    /// See [`imirror_protocol::Cluster::delegated_server`].
    pub fn delegated_server(&self, key: &KeyHash) -> Option<NodeId> {
        self.0.lock_state().cluster.delegated_server(to_protocol_key(key))
    }

    /// Returns whether downloads from upstream cross a busy link to another zone. See
    /// [`imirror_protocol::Cluster::is_link_to_upstream_busy`].
    pub fn is_link_to_upstream_busy(&self) -> bool {
        self.0.lock_state().cluster.is_link_to_upstream_busy()
    }

    /// Returns whether this node reaches `peer` only over a slow link.
    pub fn is_in_other_zone(&self, peer: NodeId) -> bool {
        self.0.lock_state().cluster.is_in_other_zone(peer)
    }

    /// Returns whether `peer` is a workstation, according to its certificate or its own announcement.
    pub fn is_workstation(&self, peer: NodeId) -> bool {
        self.0.lock_state().cluster.is_workstation(peer)
    }

    /// Returns whether this node would get `key` from another node instead of upstream. See
    /// [`imirror_protocol::Cluster::is_available_from_peers`].
    pub fn is_available_from_peers(&self, key: &KeyHash) -> bool {
        !self.has_no_peers() && self.0.lock_state().cluster.is_available_from_peers(to_protocol_key(key))
    }

    /// Reports the size and duration of a download to the cluster state machine, which estimates link speeds from them.
    /// The download must not have been slowed by a bandwidth limit. `source` is the sending peer, or `None` for
    /// upstream.
    pub fn record_download_rate(&self, source: Option<NodeId>, bytes: u64, took: Duration) {
        if bytes >= RATE_MEASUREMENT_BYTES_MIN {
            self.0.feed_state_machine(Input::Downloaded { source, bytes, took });
        }
    }

    /// Reports the current round-trip times of all peer connections to the cluster state machine.
    pub(super) fn record_peer_round_trip_times(&self) {
        let state = self.0.lock_state();
        let paths = state
            .links
            .iter()
            .filter_map(|(peer, links)| Some((*peer, links.last()?.latency_measurements())))
            .collect();
        drop(state);
        self.0.feed_state_machine(Input::Paths(paths));
    }

    /// Tests the speed of the link to `peer` by timing a small transfer. A failed transfer is not reported, because it
    /// says nothing about the link's speed.
    pub(super) async fn probe_link_speed(&self, peer: NodeId) {
        let started = Instant::now();
        let transfer = async {
            let mut stream = self.open_stream(peer, StreamKind::Probe).await?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream.take(SPEED_TEST_BYTES as u64), &mut tokio::io::sink()).await
        };
        let took = match timeout(SPEED_TEST_TIMEOUT, transfer).await {
            Ok(Ok(bytes)) if bytes == SPEED_TEST_BYTES as u64 => started.elapsed(),
            Ok(_) => return,
            Err(_) => SPEED_TEST_TIMEOUT,
        };
        tracing::debug!(node = %peer, ?took, "probed the link to a peer");
        self.0.feed_state_machine(Input::Probed { peer, took });
    }
}

/// Sends `SPEED_TEST_BYTES` bytes to a peer that is measuring the link's speed.
pub(super) async fn send_speed_test_data(mut stream: PeerStream) {
    let sending = async move {
        for _ in 0..SPEED_TEST_BYTES / SPEED_TEST_PAYLOAD.len() {
            stream.write_all(&SPEED_TEST_PAYLOAD).await?;
        }
        stream.wait_until_sent().await;
        io::Result::Ok(())
    };
    let _ = timeout(SPEED_TEST_SEND_TIMEOUT, sending).await;
}
