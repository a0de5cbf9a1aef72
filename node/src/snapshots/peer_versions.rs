//! Switches to a peer's later version of top-level metadata, without contacting upstream.
//!
//! A node normally learns of a new version when one of its own clients refreshes. During an outage, a client that has
//! last used another node would therefore get older metadata than it already has, and could downgrade its packages.

use std::sync::Arc;

use imirror_protocol::NodeId;
use imirror_protocol::download::timeouts;
use tokio::time::timeout;

use super::RepositorySnapshots;
use crate::content::KeyHash;
use crate::fetch::{FetchRequest, MetadataSource};
use crate::os::tasks;
use crate::repository::root;
use crate::store::CacheEntry;

impl RepositorySnapshots {
    /// Replaces this node's copy of the top-level metadata of `fetch` if upstream has confirmed a peer's newer copy later.
    /// Returns whether a peer has supplied such a copy, which stays unconfirmed.
    ///
    /// A copy that misses the deadline is used only by the next call, because the signature and the indexes must match
    /// the version that the waiting client gets.
    pub(crate) async fn adopt_later_version_from_peers(&self, fetch: FetchRequest) -> bool {
        let Ok(Some(cached)) = self.0.store.lookup(fetch.url.key_hash()).await else { return false };
        let key = KeyHash::of(format!("next {} from a peer", fetch.url).as_bytes());
        let staging = self.0.peers.stage_later_version(&fetch, &cached, key);
        let Ok(Some((peer, next))) = timeout(timeouts::DEADLINE, staging).await else { return false };

        // A client that leaves must not interrupt the switch between the signature and the metadata.
        let snapshots = self.clone();
        let switch = async move { snapshots.switch_to_version_of_peer(&fetch, peer, &cached, &next).await };
        tasks::spawn("switch to a peer's metadata", switch).await.is_ok()
    }

    /// Serves `next` instead of `cached`, unless the publisher's date is earlier or the signature would be lost.
    async fn switch_to_version_of_peer(
        &self,
        fetch: &FetchRequest,
        peer: NodeId,
        cached: &Arc<CacheEntry>,
        next: &Arc<CacheEntry>,
    ) -> Option<Arc<CacheEntry>> {
        let url = &fetch.url;
        let store = &self.0.store;
        self.fetch_and_verify_signature(fetch, &MetadataSource::Peer(peer), next).await.ok()?;
        let listing = self.read_listing(url, next).await.ok()?;

        let _switching = self.lock_switch(url).await;
        let has_switched = store.lookup(url.key_hash()).await.ok()??.object != cached.object;
        let is_older = listing.is_some_and(|listing| self.0.generations.is_older_than_served_metadata(url, &listing));
        if has_switched || is_older || self.would_lose_signature(url, next).await {
            return None;
        }
        if root::has_separate_package_indexes(url) {
            self.keep_as_fallback(url, cached).await;
        }
        tracing::debug!(%url, "switching to a peer's later version of the metadata");
        let served = self.serve_from_now_on(url, next).await;
        let _ = store.remove(next.key).await;
        served
    }
}
