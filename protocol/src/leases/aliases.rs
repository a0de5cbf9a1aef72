//! Leases for the URL of content that is requested by its digest.
//!
//! Every node that requests a lease for the digest also requests a lease for the URL, before it knows whether it will
//! download the content or read it from another node. The lease for the URL is provisional. Nodes that know only the
//! URL read from its holder, but nodes that know the digest do not, because two of them could then wait for each other.

use super::{LeaseContext, LeasedDownload, Leases};
use crate::identity::{Key, NodeId};
use crate::outbox::Outbox;
use crate::time::Instant;

impl Leases {
    /// Returns the coordinator for `key`, skipping nodes that were recently unresponsive.
    pub(crate) fn coordinator_for(&self, context: &LeaseContext<'_>, key: Key) -> Option<NodeId> {
        context.coordinators(key, &self.silent_until).0
    }

    /// Decides, as coordinator, a lease request for a URL from a node that knows the content's digest. Returns the node
    /// that is downloading the URL, if that is not the requester.
    pub(crate) fn decide_alias(&mut self, now: Instant, requester: NodeId, alias: Key) -> Option<NodeId> {
        let Some(download) = self.downloads.get(&alias).filter(|download| now < download.until) else {
            self.add_download(alias, LeasedDownload { is_provisional: true, ..LeasedDownload::new(requester, now) });
            return None;
        };
        Some(download.tree.fetcher()).filter(|fetcher| *fetcher != requester && !download.is_provisional)
    }

    /// Holds the lease for `alias` for as long as this node holds the lease for `key`.
    pub(crate) fn lease_alias(&mut self, context: &LeaseContext<'_>, key: Key, alias: Key, out: &mut Outbox) {
        if self.leases.contains_key(&key) {
            self.aliases.insert(key, alias);
            self.lease(context, alias, out);
        }
    }
}
