//! Explains how a request would be served, and purges content. A purge removes all cache keys of the content on all
//! nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_cluster::site::Site;
use imirror_content::family::{ContentClass, ExpectedContent, classify_url};
use imirror_content::repository::KnownRepositories;
use imirror_content::rules::build_files::all_cache_urls;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::{CacheDecision, FetchPurpose};
use imirror_content::{Digest, KeyHash, Url};
use imirror_fetch::{ActiveDownloads, FetchComponents, FetchPlanner, NodeHandles, Purger, StoredCopies, UsableCopy};
use imirror_protocol::Key;
use imirror_protocol::message::{self, KEYS_PER_PURGE_MAX, PURGE_PREFIX_BYTES_MAX, PurgeTarget};
use imirror_protocol::wire::{BoundedBytes, BoundedVec};
use imirror_snapshots::RepositorySnapshots;
use imirror_store::{CacheEntry, Store};
use imirror_telemetry::status::PurgeSummary;

use super::GeneratedCacheEntryKind;
use super::rfc9111::OtherContent;
use super::spelling::common_spellings;

/// Responds to the queries and commands of administrators and of Squid.
pub struct CacheOperator {
    store: Store,
    site: Site,
    repos: Arc<KnownRepositories>,
    downloads: ActiveDownloads,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    purger: Arc<Purger>,
    snapshots: RepositorySnapshots,
    other: Arc<OtherContent>,
}

impl CacheOperator {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        snapshots: RepositorySnapshots,
        other: Arc<OtherContent>,
    ) -> Arc<Self> {
        let NodeHandles { store, site, repos, downloads, .. } = node.clone();
        let FetchComponents { planner, copies, purger, .. } = fetch.clone();
        Arc::new(Self { store, site, repos, downloads, planner, copies, purger, snapshots, other })
    }

    /// Explains how a request for the URL `key` would be served. Returns the expected type and digest of the file, its
    /// cache entry if there is one, and a description for the operator.
    pub async fn explain_cache_decision(&self, key: &Url) -> (ExpectedContent, Option<Arc<CacheEntry>>, &'static str) {
        let classification = self.repos.classify(key);
        let mut expected = classification.expected_content();
        let uses_rfc9111 = !expected.class.is_repository_content() && self.other.is_cached;
        let (entry, decision) = if uses_rfc9111 {
            self.other.rfc9111_cache_decision(key).await
        } else {
            let needed =
                self.snapshots.requirements.requirement(key, &classification, None, RequestDirectives::default()).await;
            let copy = self.copies.find_usable_copy(key, &needed).await;
            expected = needed.expected;
            match copy {
                Some(UsableCopy { entry, permit: Some(permit) }) => (Some(entry), CacheDecision::Serve(permit)),
                Some(UsableCopy { entry, permit: None }) => (Some(entry), CacheDecision::Validate),
                None => (None, CacheDecision::Fetch),
            }
        };
        if !uses_rfc9111 && !expected.class.is_repository_content() {
            return (expected, entry, "forward it to upstream without caching it");
        }
        let description = match decision {
            CacheDecision::Serve(_) => "serve it from the cache without contacting upstream",
            CacheDecision::ServeAndValidate(_) => "serve it from the cache and then revalidate it with upstream",
            CacheDecision::Validate => "revalidate it with upstream, then serve it from the cache",
            CacheDecision::Fetch | CacheDecision::NotCached if uses_rfc9111 => {
                "fetch it from upstream and cache it if HTTP caching rules allow"
            }
            CacheDecision::Fetch | CacheDecision::NotCached => "fetch it from upstream and cache it",
        };
        (expected, entry, description)
    }

    /// Returns whether `key` could be served without upstream: from the cache, a running download or a peer. Peers are
    /// not contacted. The summaries of their caches that this node holds are searched instead, which gives a wrong
    /// result about once in a few thousand lookups.
    pub async fn can_serve_without_upstream(&self, key: &Url) -> bool {
        let classification = self.repos.classify(key);
        if !classification.class.is_repository_content() {
            return matches!(
                self.other.rfc9111_cache_decision(key).await.1,
                CacheDecision::Serve(_) | CacheDecision::ServeAndValidate(_)
            );
        }
        // Squid never revalidates what a sibling serves, although package managers demand that for metadata.
        let revalidate = classification.class == ContentClass::MutableMetadata;
        let directives = RequestDirectives { revalidate, ..RequestDirectives::ONLY_IF_CACHED };
        let needed = self.snapshots.requirements.requirement(key, &classification, None, directives).await;
        if let Some(copy) = self.copies.find_usable_copy(key, &needed).await {
            return copy.permit.is_some();
        }
        let downloads = &self.downloads;
        let site = &self.site;
        let fetch = self.planner.new_fetch_for(self.repos.resolve(key), needed, FetchPurpose::Client);
        let is_on_peer = |key| fetch.plan.may_use_peers() && site.is_available_from_peers(key);
        let is_elsewhere = |key| downloads.is_downloading(key) || is_on_peer(key);
        !revalidate && [fetch.key, key.key_hash()].iter().any(is_elsewhere)
    }

    /// Purges a URL in all its common spellings, on all nodes that are up. With `is_prefix`, purges all URLs that start
    /// with `url`.
    ///
    /// # Errors
    /// Fails if the URL is too long, or if this node's cache cannot be updated. In the second case, the other nodes
    /// still receive the purge.
    pub async fn purge(&self, url: &Url, is_prefix: bool) -> Result<PurgeSummary, Fault> {
        let site = &self.site;
        let mut summary = PurgeSummary::default();
        let mut peers_with_objects = 0;
        let mut silent = BTreeSet::new();
        let mut local_fault = None;
        for target in self.purge_targets(url, is_prefix).await? {
            match self.purger.purge_locally(&target, Duration::ZERO, message::PurgeCause::Purged).await {
                Ok(removed) => summary.here += removed,
                Err(fault) => local_fault = Some(fault),
            }
            let result = site.purge_on_peers(target, message::PurgeCause::Purged).await;
            summary.forgotten = summary.forgotten.saturating_add(result.objects);
            peers_with_objects = result.nodes.max(peers_with_objects);
            silent.extend(result.silent);
        }
        summary.forgotten = summary.forgotten.saturating_add(summary.here);
        summary.nodes = u64::from(summary.here > 0) + u64::from(peers_with_objects);
        summary.unanswered = silent.into_iter().map(|node| site.node_display_name(node)).collect();
        local_fault.map_or(Ok(summary), Err)
    }

    async fn purge_targets(&self, url: &Url, is_prefix: bool) -> Result<Vec<PurgeTarget>, Fault> {
        let spellings = common_spellings(url);
        if is_prefix {
            let repos = &self.repos;
            return spellings.iter().map(|prefix| purge_target_for_prefix(repos, prefix.as_str())).collect();
        }
        let mut keys = BTreeSet::new();
        for url in &spellings {
            let repos = &self.repos;
            if repos.is_build_file(url) {
                keys.extend(all_cache_urls(&repos.resolve(url).key).iter().map(|entry| Key(entry.key_hash().0)));
            }
            keys.extend(self.keys_to_purge(url).await?.into_iter().map(|key| Key(key.0)));
        }
        let target = |keys: &[Key]| PurgeTarget::Keys(BoundedVec::truncated(keys.iter().copied()));
        Ok(Vec::from_iter(keys).chunks(KEYS_PER_PURGE_MAX).map(target).collect())
    }

    /// Returns the cache keys to purge for a URL: the URL's own key, the keys of entries that the node generated from
    /// it (such as rewritten index pages), and the key of its digest, if the cache or the repository's metadata has
    /// that digest.
    async fn keys_to_purge(&self, url: &Url) -> Result<BTreeSet<KeyHash>, Fault> {
        let derived = GeneratedCacheEntryKind::possible_kinds_for_url(url)
            .iter()
            .filter_map(|entry| entry.cache_url_for(url).ok());
        let mut keys: BTreeSet<_> = derived.map(|name| name.key_hash()).collect();
        let url = self.repos.resolve(url).key;
        let needed = self
            .snapshots
            .requirements
            .requirement(&url, &classify_url(&url), None, RequestDirectives::default())
            .await;
        keys.extend([url.key_hash(), needed.expected.cache_lookup_key(&url)]);
        keys.extend(needed.listed.current.and_then(|current| current.digest.content_cache_key()));
        keys.extend(self.snapshots.verifier.current_signature_cache_key(&url));
        if let Some(entry) = self.store.lookup(url.key_hash()).await? {
            keys.extend(entry.digest.as_ref().and_then(Digest::content_cache_key));
        }
        Ok(keys)
    }
}

/// Builds the purge target for all URLs that start with `url`. The URL of any mirror of a configured repository is
/// mapped to that repository's cache keys.
fn purge_target_for_prefix(repos: &KnownRepositories, url: &str) -> Result<PurgeTarget, Fault> {
    let bad_request = |reason: &str| Fault::bad_request(format!("{url}: {reason}"));
    let dir = Url::parse(&format!("{}/", url.trim_end_matches('/'))).map_err(|e| bad_request(&e.to_string()))?;
    let resolved = repos.resolve(&dir);
    let is_configured = resolved.sources[0] != resolved.key;
    // A bare host name keeps its trailing slash, so that it does not match longer host names.
    let prefix = if is_configured || dir.path() == "/" { resolved.key.to_string() } else { url.to_owned() };
    let target = PurgeTarget::Below(BoundedBytes::truncated(prefix.as_bytes()));
    if prefix.len() > PURGE_PREFIX_BYTES_MAX || !target.is_valid() {
        return Err(bad_request(
            "specify a host and a directory, such as http://example.org/fedora, in at most 2048 bytes",
        ));
    }
    Ok(target)
}
