//! Removes content from all nodes of the site when an operator purges it or upstream has deleted it.
//!
//! The purge message that nodes exchange includes how long ago the purge was requested, and a file that has been
//! revalidated with upstream since then is kept. A file that upstream has deleted is also kept while a repository's
//! metadata still lists it, or while the site is prepared for an outage with it. A node that is down receives the message
//! when it is up again. Until then, its peers refuse its copies of the purged files.
//!
//! The parsed metadata of a repository ends when an operator purges its top-level metadata, or when that has long been
//! unused. A 404 does not end it, because the repository's cached packages would then be deleted too.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::tasks;
use imirror_cluster::site::{PeerPurgeRequest, Site};
use imirror_content::repository::{IMPORTED_PACKAGES_BASE, MetadataGenerations, RepositoryView};
use imirror_content::{Digest, KeyHash, Url};
use imirror_protocol::Key;
use imirror_protocol::message::{self, PurgeTarget};
use imirror_store::{CacheEntry, Store, TIME_UNTIL_DEAD};

use super::{ActiveDownloads, NodeHandles, PreparedCopies};

/// A repository keeps its parsed metadata for this long after a request, even if its top-level metadata is not cached.
const UNCACHED_REPOSITORY_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Removes cached files, and the parsed metadata of their repositories.
pub struct Purger {
    store: Store,
    site: Site,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    clock: Clock,
    prepared: Arc<PreparedCopies>,
}

impl Purger {
    pub(super) fn new(node: &NodeHandles, prepared: &Arc<PreparedCopies>) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            site: node.site.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            clock: node.clock.clone(),
            prepared: prepared.clone(),
        })
    }

    /// Applies a purge that another node has requested to this node's cache, and returns the number of objects removed.
    /// Returns `None` if the purge has failed.
    pub async fn apply_purge_from_peer(&self, request: &PeerPurgeRequest) -> Option<u64> {
        if request.cause == message::PurgeCause::Gone && self.prepared.withhold(&request.target).await {
            return Some(0);
        }
        let removed = self.purge_locally(&request.target, request.age, request.cause).await;
        removed
            .inspect_err(|fault| tracing::error!(%fault, "a purge requested by another node could not be completed"))
            .ok()
    }

    /// Purges content that upstream has deleted or changed from all nodes, including this one.
    pub async fn purge_on_all_nodes(&self, target: PurgeTarget) {
        if self.prepared.withhold(&target).await {
            return;
        }
        let _ = self.purge_locally(&target, Duration::ZERO, message::PurgeCause::Gone).await;
        self.site.announce_file_gone_upstream(target);
    }

    /// Returns whether the file has been purged since the peer last revalidated its copy, which was `age` ago.
    pub(super) fn is_peer_copy_purged(&self, url: &Url, key: KeyHash, peer_url: &Url, age: Duration) -> bool {
        match self.site.find_recent_purge_cause(&[key, url.key_hash()], peer_url.as_str(), age) {
            Some(message::PurgeCause::Purged) => true,
            Some(message::PurgeCause::Gone) => !self.generations.is_listed_in_retained_metadata(url),
            None => false,
        }
    }

    /// Removes the matching local objects that were last revalidated at least `age` ago, and returns their number.
    ///
    /// # Errors
    /// Fails if the cache cannot be read or updated.
    pub async fn purge_locally(
        &self,
        target: &PurgeTarget,
        age: Duration,
        cause: message::PurgeCause,
    ) -> Result<u64, Fault> {
        let cutoff = self.clock.now().earlier_by(age);
        let public = self.purge_public_files(target, cutoff, cause).await;
        if cause != message::PurgeCause::Purged {
            return public;
        }
        let target = target.clone();
        let is_selected = move |entry: &CacheEntry| entry.revalidated_at() <= cutoff && names_url(&target, &entry.url);
        Ok(self.store.remove_private_files(is_selected).await? + public?)
    }

    async fn purge_public_files(
        &self,
        target: &PurgeTarget,
        cutoff: Timestamp,
        cause: message::PurgeCause,
    ) -> Result<u64, Fault> {
        if cause == message::PurgeCause::Purged {
            // A file that is missing from the index would escape the purge, and return when the index is rebuilt.
            let store = self.store.clone();
            let _ = tasks::run_blocking("wait for the cache index", move || store.wait_until_index_is_complete()).await;
        }
        let generations = self.generations.clone();
        let should_remove = move |entry: &CacheEntry| {
            entry.revalidated_at() <= cutoff
                && (cause == message::PurgeCause::Purged || !generations.is_listed_in_retained_metadata(&entry.url))
        };
        match target {
            PurgeTarget::Keys(keys) => {
                let mut keys: Vec<_> = keys.iter().map(|key| KeyHash(key.0)).collect();
                let store = &self.store;
                let removed = if cause == message::PurgeCause::Purged {
                    // An operator's purge applies to the content under all its URLs. In contrast, a file that one
                    // mirror has deleted may still exist on another.
                    keys = store.all_keys_of_same_objects(keys).await?.into_iter().collect();
                    // Running downloads of the content must not be cached either. Their readers can still finish.
                    keys.iter().for_each(|key| self.downloads.stop_caching_download(key));
                    store.remove_where(keys.clone(), should_remove).await
                } else {
                    // A client is waiting for its response.
                    store.remove_without_waiting(keys.clone(), should_remove).await
                };
                self.retire_purged_repositories(cause, move |url| keys.contains(&url.key_hash())).await;
                // Count the object once, however many keys it had.
                removed.map(|removed| removed.min(1))
            }
            PurgeTarget::Below(prefix) => {
                let Ok(prefix) = std::str::from_utf8(prefix) else { return Ok(0) };
                let store = &self.store;
                let mut imported = Ok(0);
                if cause == message::PurgeCause::Purged {
                    self.downloads.stop_caching_url_prefix(prefix);
                    // An imported package has no URL in the repository, so only its digest shows that it belongs there.
                    let views = self.generations.repository_views();
                    let prefix = prefix.to_owned();
                    let listed =
                        tasks::run_blocking("list purged packages", move || digests_under(&prefix, &views)).await;
                    if let Some(listed) = listed.ok().filter(|listed| !listed.is_empty()) {
                        let is_listed = move |entry: &CacheEntry| {
                            entry.revalidated_at() <= cutoff
                                && entry.digest.as_ref().is_some_and(|it| listed.contains(it))
                        };
                        imported = store.remove_by_url_prefix(IMPORTED_PACKAGES_BASE.into(), is_listed).await;
                    }
                }
                // The repository's files must stop being served even if the removal of imported packages was not saved.
                let removed = store.remove_by_url_prefix(prefix.to_owned(), should_remove).await;
                let prefix = prefix.to_owned();
                self.retire_purged_repositories(cause, move |url| url.as_str().starts_with(&prefix)).await;
                Ok(removed? + imported?)
            }
        }
    }

    /// Frees the parsed metadata of the repositories that are no longer used. Their cached files are then listed nowhere,
    /// and so become dead. If a client returns, the node parses the metadata again.
    pub async fn drop_unused_repositories(&self) {
        let now = self.clock.now();
        let store = self.store.clone();
        let has_ended = move |url: &Url, requested_at| {
            let unused_for = now.since(requested_at);
            unused_for > TIME_UNTIL_DEAD || (unused_for > UNCACHED_REPOSITORY_TTL && store.lacks(&url.key_hash()))
        };
        self.drop_repositories_where(has_ended).await;
    }

    /// Retires the repositories whose top-level metadata a purge has selected, unless that was too new to be purged.
    async fn retire_purged_repositories(
        &self,
        cause: message::PurgeCause,
        is_selected: impl Fn(&Url) -> bool + Send + 'static,
    ) {
        let store = self.store.clone();
        let is_purged = move |url: &Url| is_selected(url) && store.lacks(&url.key_hash());
        match cause {
            message::PurgeCause::Purged => self.drop_repositories_where(move |url, _| is_purged(url)).await,
            message::PurgeCause::Gone => {
                let generations = self.generations.clone();
                let _ = tasks::run_blocking("mark repositories", move || generations.mark_gone_where(is_purged)).await;
            }
        }
    }

    async fn drop_repositories_where(&self, has_ended: impl Fn(&Url, Timestamp) -> bool + Send + 'static) {
        let store = self.store.clone();
        let generations = self.generations.clone();
        let dropping = tasks::run_blocking("drop repositories", move || {
            generations.remove_repositories_where(has_ended);
            store.set_bytes_used_by_other_modules(generations.disk_usage_bytes());
        });
        let _ = dropping.await;
    }
}

fn names_url(target: &PurgeTarget, url: &Url) -> bool {
    match target {
        PurgeTarget::Keys(keys) => keys.contains(&Key(url.key_hash().0)),
        PurgeTarget::Below(prefix) => url.as_str().as_bytes().starts_with(prefix),
    }
}

/// Returns the digests of the packages that the repositories in `views` list at URLs that start with `prefix`.
fn digests_under(prefix: &str, views: &[RepositoryView]) -> HashSet<Digest> {
    let mut digests = HashSet::new();
    for view in views {
        let Some(path) = prefix.strip_prefix(&view.base).or(view.base.starts_with(prefix).then_some("")) else {
            continue;
        };
        for catalogue in view.catalogues.iter().chain(&view.earlier) {
            let is_under = |at: &usize| catalogue.package_summary(*at).is_some_and(|it| it.path.starts_with(path));
            digests
                .extend((0..catalogue.len()).filter(is_under).filter_map(|at| catalogue.package_at_index(at)?.digest));
        }
    }
    digests
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FetchComponents;
    use crate::fixtures::handles_caching_in;
    use imirror_base::os::clock::Clock;
    use imirror_content::family::ContentClass;
    use imirror_store::{CachedResponseHead, NewObjectMetadata, WritePurpose};

    #[tokio::test]
    async fn repository_is_dropped_once_its_top_level_metadata_is_evicted_or_long_unused() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::manual(Timestamp(1_000_000_000_000));
        let node = handles_caching_in(&dir, &clock);
        let FetchComponents { copies, purger, .. } = FetchComponents::new(&node);
        let store = &node.store;
        let mut entries = Vec::new();
        for suite in ["used", "unused", "evicted"] {
            let url = Url::parse(&format!("http://example.org/dists/{suite}/Release")).unwrap();
            let release = format!("Suite: {suite}\nSHA256:\n {:064} 1 Packages\n", 0);
            let size = release.len() as u64;
            let head = CachedResponseHead { status: http::StatusCode::OK, headers: http::HeaderMap::new() };
            let metadata =
                NewObjectMetadata::new(url.clone(), url.key_hash(), ContentClass::MutableMetadata, head, Some(size));
            let file = store.begin_download(metadata, WritePurpose::Needed).unwrap();
            file.append(release.as_bytes()).unwrap();
            let entry = file.finish_and_verify_hashes(size).and_then(|_| file.commit_to_cache()).unwrap();
            copies.parse_metadata_if_new(&url, &entry).await;
            entries.push(entry);
        }
        store.remove(entries[2].key).await.unwrap();

        for (days, expected) in [(1, [true; 3]), (60, [true, true, false]), (60, [true, false, false])] {
            clock.advance(Duration::from_secs(days * 86_400));
            let generations = &node.generations;
            generations.record_metadata_request(&entries[0].url, clock.now());
            purger.drop_unused_repositories().await;
            assert_eq!([0, 1, 2].map(|at| generations.has_top_level_metadata(&entries[at].url)), expected);
        }
    }
}
