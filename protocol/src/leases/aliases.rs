//! Lets nodes share one download even if some know the file's digest and others know only its URL. A download lease,
//! which permits one node to download a file for all, is then held under both cache keys. The URL's key is called the
//! alias.
//!
//! Every node that requests a lease for the digest also requests a lease for the URL, before it knows whether it will
//! download the content or read it from another node. The lease for the URL is therefore provisional. Nodes that know
//! only the URL read from the holder of a provisional lease. Nodes that know the digest do not, because two such nodes
//! could then wait for each other.

use super::{DownloadLeases, LeaseContext, LeasedDownload};
use crate::identity::{Key, NodeId};
use crate::outbox::Outbox;
use crate::time::Instant;

impl DownloadLeases {
    /// Returns the node that grants download leases for `key`, skipping nodes that were recently unresponsive.
    pub(crate) fn responsive_coordinator_for(&self, context: &LeaseContext<'_>, key: Key) -> Option<NodeId> {
        context.primary_and_backup_coordinator(key, &self.unresponsive_until).0
    }

    /// Handles the request of a node that wants a file by its digest and also reserves the download lease for the
    /// file's URL (`alias`). Returns the node that is already downloading the URL, unless that node is the requester.
    pub(crate) fn decide_url_lease_request(&mut self, now: Instant, requester: NodeId, alias: Key) -> Option<NodeId> {
        let Some(download) = self.downloads.get(&alias).filter(|download| now < download.until) else {
            self.track_leased_download(
                alias,
                LeasedDownload { is_provisional: true, ..LeasedDownload::new(requester, now) },
            );
            return None;
        };
        Some(download.tree.root_node()).filter(|downloader| *downloader != requester && !download.is_provisional)
    }

    /// Makes this node hold the download lease for the URL's key, `alias`, for as long as it holds the lease for the
    /// digest's key, `key`.
    pub(crate) fn hold_url_lease(&mut self, context: &LeaseContext<'_>, key: Key, alias: Key, out: &mut Outbox) {
        if self.leases.contains_key(&key) {
            self.aliases.insert(key, alias);
            self.start_holding_lease(context, alias, out);
        }
    }
}
