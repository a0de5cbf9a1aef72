//! Measures the round-trip times and link speeds to the peers, and answers queries about zones. `imirror_protocol`
//! makes the decisions.

use std::io;
use std::time::Duration;

use imirror_protocol::{Input, NodeDetails, NodeId, PROBE_BYTES, PROBE_TIMEOUT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::{Site, protocol_key};
use crate::cluster::links::{Link, PeerStream, StreamKind, Traffic};
use crate::content::KeyHash;

/// The minimum size of a download that is reported for measuring rates. A smaller download says nothing about the rate
/// of a link.
const MEASURED_DOWNLOAD_BYTES_MIN: u64 = 64 * 1024;

/// Timeout for sending the test data with which a peer measures the link's speed.
const PROBE_SEND_TIMEOUT: Duration = Duration::from_secs(2);

static PROBE_DATA: [u8; 16 * 1024] = [0; 16 * 1024];

impl Site {
    /// Returns the zone, weight, rates, version and addresses of this node or of a peer.
    pub fn node_details(&self, node: NodeId) -> NodeDetails {
        self.0.lock_state().cluster.node_details(node)
    }

    /// Returns the live, connected nodes that are not draining, including this one, ordered by ID.
    pub fn nodes_for_clients(&self) -> Vec<NodeDetails> {
        self.0.lock_state().cluster.serving_nodes()
    }

    /// Returns the traffic on the current connection to `peer`, if there is one.
    pub fn traffic_with_peer(&self, peer: NodeId) -> Option<Traffic> {
        self.0.lock_state().links.get(&peer).and_then(|links| links.last()).map(Link::traffic)
    }

    /// Returns whether the site has more than one zone.
    pub fn has_multiple_zones(&self) -> bool {
        !self.is_alone() && self.0.lock_state().cluster.has_multiple_zones()
    }

    /// Returns how long to allow for a response from `peer`. See [`imirror_protocol::Cluster::response_time`].
    pub fn response_time(&self, peer: NodeId) -> Duration {
        self.0.lock_state().cluster.response_time(peer)
    }

    /// Returns a node of another zone that can download `key` if upstream is unreachable from this node.
    pub fn fallback_downloader_for(&self, key: &KeyHash) -> Option<NodeId> {
        self.0.lock_state().cluster.fallback_downloader_for(protocol_key(key))
    }

    /// Returns whether downloads from upstream cross a busy link to another zone. See
    /// [`imirror_protocol::Cluster::is_link_to_upstream_busy`].
    pub fn is_link_to_upstream_busy(&self) -> bool {
        self.0.lock_state().cluster.is_link_to_upstream_busy()
    }

    /// Returns how many other nodes of this zone probably have `key`.
    pub fn copies_in_own_zone(&self, key: &KeyHash) -> usize {
        if self.is_alone() { 0 } else { self.0.lock_state().cluster.copies_in_own_zone(protocol_key(key)) }
    }

    /// Returns whether this node would get `key` from another node instead of upstream. See
    /// [`imirror_protocol::Cluster::is_available_from_peers`].
    pub fn is_available_from_peers(&self, key: &KeyHash) -> bool {
        !self.is_alone() && self.0.lock_state().cluster.is_available_from_peers(protocol_key(key))
    }

    /// Reports an unthrottled download to the cluster state machine, which uses it to measure the transfer rate.
    /// `source` is the sending peer, or `None` for upstream.
    pub fn record_download(&self, source: Option<NodeId>, bytes: u64, took: Duration) {
        if bytes >= MEASURED_DOWNLOAD_BYTES_MIN {
            self.0.handle_input(Input::Downloaded { source, bytes, took });
        }
    }

    /// Reports the current round-trip times of all peer connections to the cluster state machine.
    pub(super) fn report_round_trips(&self) {
        let state = self.0.lock_state();
        let paths =
            state.links.iter().filter_map(|(peer, links)| Some((*peer, links.last()?.path_measurements()))).collect();
        drop(state);
        self.0.handle_input(Input::Paths(paths));
    }

    /// Tests the speed of the link to `peer` by timing a small transfer. A failed transfer is not reported, because it
    /// says nothing about the link's speed.
    pub(super) async fn probe_link_speed(&self, peer: NodeId) {
        let started = Instant::now();
        let transfer = async {
            let mut stream = self.open_stream(peer, StreamKind::Probe).await?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream.take(PROBE_BYTES as u64), &mut tokio::io::sink()).await
        };
        let took = match timeout(PROBE_TIMEOUT, transfer).await {
            Ok(Ok(bytes)) if bytes == PROBE_BYTES as u64 => started.elapsed(),
            Ok(_) => return,
            Err(_) => PROBE_TIMEOUT,
        };
        tracing::debug!(node = %peer, ?took, "probed the link to a peer");
        self.0.handle_input(Input::Probed { peer, took });
    }
}

/// Sends `PROBE_BYTES` bytes to a peer that is measuring the link's speed.
pub(super) async fn respond_to_probe(mut stream: PeerStream) {
    let sending = async move {
        for _ in 0..PROBE_BYTES / PROBE_DATA.len() {
            stream.write_all(&PROBE_DATA).await?;
        }
        stream.wait_until_sent().await;
        io::Result::Ok(())
    };
    let _ = timeout(PROBE_SEND_TIMEOUT, sending).await;
}
