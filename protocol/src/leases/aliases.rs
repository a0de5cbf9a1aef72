//! Leases for the URL of content that is requested by its digest.
//!
//! Every node that requests the digest also requests the URL, before it knows whether it will download the content or
//! follow another node. Such a lease is provisional: nodes that know only the URL follow it, but nodes that know the
//! digest do not, because two of them could then wait for each other.

use super::{LeaseContext, LeasedDownload, Leases};
use crate::identity::{Key, NodeId};
use crate::outbox::Outbox;
use crate::time::Instant;

impl Leases {
    /// Returns the responsive coordinator for `key`.
    pub(crate) fn coordinator_for(&self, context: &LeaseContext<'_>, key: Key) -> Option<NodeId> {
        context.coordinators(key, &self.silent_until).0
    }

    /// Decides, as coordinator, the request for a URL by a node that knows the digest. Returns the node that is
    /// downloading the URL, if there is another one.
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
