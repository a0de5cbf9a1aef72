//! Checks packages that were cached without verification, and removes the damaged ones. [`ListedBuilds`] decides which
//! copies need the check.

use std::sync::Arc;

use super::download::digest_to_prove_for_offer;
use super::{FetchRequest, Fetcher, SharedComponents};
use crate::cluster::source::PeerObjectInfo;
use crate::content::Algorithm;
use crate::family::ContentClass;
use crate::os::tasks;
use crate::rules::listed_builds::ListedBuilds;
use crate::store::CacheEntry;

impl SharedComponents {
    /// Returns the known checksums with which to check a peer's copy of the package. The list is empty if `fetch`
    /// expects a digest, because the download is then verified anyway.
    pub(super) fn listed_builds_for(&self, fetch: &FetchRequest) -> ListedBuilds {
        match fetch.expected.class == ContentClass::Package && fetch.expected.digest().is_none() {
            true => self.options.generations.listed_builds(&fetch.url),
            false => ListedBuilds::default(),
        }
    }

    /// Returns whether a peer's copy appears damaged, because its digest contradicts this node's package indexes.
    pub(super) fn is_offer_contradicted(&self, fetch: &FetchRequest, offer: &PeerObjectInfo) -> bool {
        offer.metadata.digest.as_ref().is_some_and(|theirs| {
            digest_to_prove_for_offer(&self.listed_builds_for(fetch), offer)
                .is_some_and(|listed| listed.algorithm() == theirs.algorithm())
        })
    }

    /// Compares a package that is cached under its URL with the checksums in the node's package indexes, and hashes it
    /// if necessary. Removes the package if it appears damaged. Returns the entry unless it is removed or unreadable.
    pub(crate) async fn keep_unless_contradicted(&self, entry: Arc<CacheEntry>) -> Option<Arc<CacheEntry>> {
        let Some(algorithm) = self.algorithm_of_missing_proof(&entry) else { return Some(entry) };
        let entry = self.store.entry_with_digest(&entry, algorithm).await.ok()?;
        if self.algorithm_of_missing_proof(&entry).is_none() || self.is_repeated_by_upstream(&entry) {
            return Some(entry);
        }
        if let Ok(true) = self.store.remove(entry.key).await {
            tracing::info!(url = %entry.url, "removed a package that contradicts its last known checksum");
        }
        None
    }

    /// Returns whether the package's index is outdated, and a second download has had the same content as `entry`.
    /// Damage in transit does not repeat, so this is a rebuild, which would otherwise be downloaded for every client.
    fn is_repeated_by_upstream(&self, entry: &CacheEntry) -> bool {
        let outdated = self.options.generations.unconfirmed_checksum(&entry.url);
        outdated.is_some_and(|outdated| self.checksum_mismatches.record_copy(entry, outdated.replaced_at))
    }

    /// Returns the hash algorithm with which to verify `entry`, or `None` if the entry needs no verification.
    fn algorithm_of_missing_proof(&self, entry: &CacheEntry) -> Option<Algorithm> {
        if entry.class != ContentClass::Package || entry.key != entry.url.key_hash() {
            return None;
        }
        let builds = self.options.generations.listed_builds(&entry.url);
        Some(builds.digest_to_prove(&entry.head.headers, Some(entry.size), entry.digest.as_ref())?.algorithm())
    }
}

impl Fetcher {
    /// Checks a newly cached package now, because the index that lists it may be gone by the time of the next request.
    pub(super) fn check_new_copy_in_background(&self, entry: &Arc<CacheEntry>) {
        if self.components().algorithm_of_missing_proof(entry).is_some() {
            let (fetcher, entry) = (self.clone(), entry.clone());
            tasks::spawn("check an unverified package", async move {
                fetcher.components().keep_unless_contradicted(entry).await;
            });
        }
    }
}
