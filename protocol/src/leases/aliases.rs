//! Additional download leases for the URL of content that is requested by its digest. The URL's key is called the
//! alias.
//!
//! Every node that requests a lease for the digest also requests a lease for the URL, before it knows whether it will
//! download the content or read it from another node. The lease for the URL is therefore provisional. Nodes that know
//! only the URL read from the holder of a provisional lease. Nodes that know the digest do not, because two such nodes
//! could then wait for each other.

use super::{LeaseContext, LeasedDownload, Leases};
use crate::identity::{Key, NodeId};
use crate::outbox::Outbox;
use crate::time::Instant;

impl Leases {
    /// Returns the node that grants download leases for `key`, skipping nodes that were recently unresponsive.
    pub(crate) fn coordinator_for(&self, context: &LeaseContext<'_>, key: Key) -> Option<NodeId> {
        context.responsive_coordinator_and_deputy(key, &self.silent_until).0
    }

    /// Decides a request for the download lease of a URL (`alias`), made by a node that also knows the content's
    /// digest. Returns the node that is already downloading the URL, unless that node is the requester.
    pub(crate) fn decide_url_lease_request(&mut self, now: Instant, requester: NodeId, alias: Key) -> Option<NodeId> {
        let Some(download) = self.downloads.get(&alias).filter(|download| now < download.until) else {
            self.add_download(alias, LeasedDownload { is_provisional: true, ..LeasedDownload::new(requester, now) });
            return None;
        };
        Some(download.tree.root_node()).filter(|fetcher| *fetcher != requester && !download.is_provisional)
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
