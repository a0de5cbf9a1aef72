//! The rules for workstations, which are nodes that serve only their own machine. Any user of such a machine may be
//! root, so a workstation takes no orders from its peers, and a server takes neither orders nor files from a
//! workstation.

use super::Cluster;
use crate::identity::{Key, NodeId};
use crate::rendezvous::coordinator_for_key;
use crate::zones::{DownloadRoute, LeaseRequestDetails};

/// When download sources are ranked, a workstation counts as having at least this load (of 255), so that servers are
/// preferred until they are busy.
const WORKSTATION_LOAD_MIN: u8 = 128;

impl Cluster {
    /// Returns whether `node`, which can be this node, is known to be a workstation.
    pub fn is_workstation(&self, node: NodeId) -> bool {
        if node == self.own { self.config.is_workstation } else { self.zones.is_workstation(node) == Some(true) }
    }

    /// Returns whether this node takes files from `peer`. A server takes none from a workstation.
    pub fn reads_from(&self, peer: NodeId) -> bool {
        self.config.is_workstation || !self.is_workstation(peer)
    }

    /// Returns whether `peer` is a workstation, or has an unknown role in a site that has workstations.
    pub(super) fn may_be_workstation(&self, peer: NodeId) -> bool {
        self.zones.is_workstation(peer).unwrap_or(self.site_has_workstations())
    }

    /// Returns whether this node sends its purges to `peer`. A purge on a workstation affects only that workstation.
    pub(super) fn shares_purges_with(&self, peer: NodeId) -> bool {
        !self.config.is_workstation && !self.may_be_workstation(peer)
    }

    pub(super) fn load_as_download_source(&self, peer: NodeId) -> u8 {
        if self.has_busy_link(peer) {
            return u8::MAX;
        }
        self.load_of(peer).max(if self.is_workstation(peer) { WORKSTATION_LOAD_MIN } else { 0 })
    }

    /// Returns whether this node refuses to read from `peer`, even if a coordinator names that peer. A workstation in
    /// another zone is often a laptop on a VPN, whose owner needs the upload of that line.
    pub(super) fn avoids_source(&self, peer: NodeId) -> bool {
        let keeps_failing = self.config.is_workstation && self.health.keeps_failing(self.now, peer);
        let is_far_workstation = self.is_workstation(peer) && self.is_in_other_zone(peer);
        !self.reads_from(peer) || keeps_failing || is_far_workstation
    }

    /// Returns the server of this zone that downloads `key` for this node, if this node is a workstation. The server
    /// then has the file while the workstation is off.
    pub fn delegated_server(&self, key: Key) -> Option<NodeId> {
        let servers = self.zones.view.own_servers().filter(|server| !self.avoids_source(*server));
        self.config.is_workstation.then(|| coordinator_for_key(key, servers))?
    }

    /// Returns the source for a download that needs no lease, if this node is a workstation.
    pub(super) fn route_without_lease(
        &self,
        key: Key,
        broken: Option<NodeId>,
        details: LeaseRequestDetails,
    ) -> Option<DownloadRoute> {
        // The server may already be downloading the file for a workstation that has failed or lost the lead. It cannot
        // read from this node, so a download from upstream would be a second one.
        if let Some(server) = self.delegated_server(key)
            && details.can_delegate
            && broken.is_none_or(|peer| self.is_workstation(peer))
        {
            return Some(DownloadRoute::Parent(server));
        }
        // The caller has not tried the peers that have the file only under its URL, if they had not been pinged yet.
        let alias = details.alias?;
        if !self.config.is_workstation || broken.is_some() {
            return None;
        }
        let first_source = |key| self.plan_download_from_peers(key).sources.first().map(|source| source.peer);
        let peer = first_source(alias)?;
        if first_source(key).is_some() {
            return None;
        }
        Some(DownloadRoute::RunningDownload { peer, key: alias })
    }

    /// Returns a peer of this zone to read `key` from now that `broken` has failed, if this node is a workstation.
    /// The caller has not tried the peers that had not been pinged yet.
    pub(super) fn find_replacement_source(&self, key: Key, broken: NodeId) -> Option<NodeId> {
        let sources = self.config.is_workstation.then(|| self.plan_download_from_peers(key).sources)?;
        let is_promising = |peer: &NodeId| *peer != broken && !self.health.is_unreliable_or_busy(self.now, *peer);
        sources.into_iter().map(|source| source.peer).find(is_promising)
    }
}
