//! Keeps the last usable generation of a repository for outages. New top-level metadata is served before its indexes are
//! cached, and is of no use to a new machine if the uplink fails before they have arrived.
//!
//! The fallback expires when its generation is no longer retained.

use std::collections::BTreeSet;
use std::sync::Arc;

use imirror_content::family::index_identity;
use imirror_content::repository::{ListedFile, MetadataGenerations};
use imirror_content::{KeyHash, Url};
use imirror_fetch::{ActiveDownloads, FetchComponents, NodeHandles, PeerFetcher};
use imirror_store::{CacheEntry, Store};

use super::verification::SignatureVerifier;

/// The fallback's top-level metadata, and how far the current generation has replaced its files.
struct Fallback {
    entry: Arc<CacheEntry>,
    /// Whether the site has a file of the fallback, but lacks the current version that clients need.
    is_needed: bool,
    /// Whether the site has the current version of any package index that has changed.
    has_newer_index: bool,
}

/// Keeps the previous top-level metadata, and decides whether an outage needs it.
pub struct OutageFallback {
    store: Store,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    peers: Arc<PeerFetcher>,
    verifier: Arc<SignatureVerifier>,
}

impl OutageFallback {
    pub(super) fn new(node: &NodeHandles, fetch: &FetchComponents, verifier: Arc<SignatureVerifier>) -> Arc<Self> {
        let NodeHandles { store, generations, downloads, .. } = node.clone();
        let FetchComponents { peers, .. } = fetch.clone();
        Arc::new(Self { store, generations, downloads, peers, verifier })
    }

    /// Returns the version of the top-level metadata at `url` to serve during an outage, unless that is the current one.
    pub async fn fallback_for_outage(&self, url: &Url) -> Option<Arc<CacheEntry>> {
        // A purge of the current version applies to the fallback too.
        self.store.lookup(url.key_hash()).await.ok()??;
        let entry = self.find_fallback(url).await.filter(|fallback| fallback.is_needed)?.entry;
        self.verifier.passes_signature_check(url, &entry).await.then_some(entry)
    }

    /// Makes `current`, which is about to be replaced, the fallback for `url`, unless none of its new indexes has arrived.
    /// Requiring all of them would let an index that clients no longer use pin the old fallback.
    pub(super) async fn keep_as_fallback(&self, url: &Url, current: &Arc<CacheEntry>) {
        if self.find_fallback(url).await.is_none_or(|old| old.has_newer_index || !old.is_needed) {
            self.store.add_key_for_object(current, fallback_key(url), url.clone()).await;
        }
    }

    async fn find_fallback(&self, url: &Url) -> Option<Fallback> {
        let entry = self.store.lookup(fallback_key(url)).await.ok()??;
        let is_cached =
            async |file: &ListedFile| self.peers.is_cached_on_any_node(&file.url, Some(&file.checksum)).await;
        let is_unfinished = |key| self.downloads.is_downloading(&key) || self.store.has_resumable_download(&key);
        let mut old_indexes = BTreeSet::new();
        let mut new_indexes = BTreeSet::new();
        let mut lacks_other_file = false;
        for change in self.generations.files_changed_since(url, &entry.object.0)? {
            if change.is_package_index {
                old_indexes.extend(is_cached(&change.old).await.then(|| index_identity(change.old.url.as_str())));
                new_indexes.extend(is_cached(&change.new).await.then(|| index_identity(change.new.url.as_str())));
            } else if change.new.checksum.digest.content_cache_key().is_some_and(is_unfinished) {
                // Many files are optional, so only a download that has begun shows that clients need one.
                lacks_other_file |= is_cached(&change.old).await;
            }
        }
        let is_needed = lacks_other_file || !old_indexes.is_subset(&new_indexes);
        Some(Fallback { entry, is_needed, has_newer_index: !new_indexes.is_empty() })
    }
}

pub(super) fn fallback_key(url: &Url) -> KeyHash {
    KeyHash::of(format!("previous {url}").as_bytes())
}
