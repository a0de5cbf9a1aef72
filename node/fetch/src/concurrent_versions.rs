//! Orders the concurrent downloads of a file without a digest from several mirrors of one repository, or for several
//! hooks. A response is dropped if its version is already arriving from the same mirror.
//!
//! The mirrors share the file's cache key and its stored copy, but a client joins only a download from its own mirror.
//! The download of the newest version has the cache key. Any other is *set aside*: it is not cached, and serves the
//! clients of its mirror under a key of its own.
//!
//! Hooks that refresh at the same moment thus share a new pacman database only on one node, and only if the mirror
//! sends them the same `ETag` or date. The database otherwise crosses the uplink for each node, or for each client.

use std::sync::Arc;

use imirror_content::rules::version::{FileVersion, VersionOrder};
use imirror_content::{KeyHash, Url};
use imirror_store::Store;

use super::mirror_order::MirrorOrder;
use super::start::DownloadStarter;
use super::{ActiveDownloads, Download, DownloadParameters, FetchOutcome, FetchRequest, NodeHandles};

/// Decides which of the running downloads of a file a fetch joins or displaces.
pub struct ConcurrentVersions {
    store: Store,
    downloads: ActiveDownloads,
    mirror_order: Arc<MirrorOrder>,
    starter: Arc<DownloadStarter>,
}

impl ConcurrentVersions {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        starter: &Arc<DownloadStarter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            downloads: node.downloads.clone(),
            mirror_order: mirror_order.clone(),
            starter: starter.clone(),
        })
    }

    /// Returns the running download that `fetch` may share without depending on another client's mirror.
    pub fn find_running_download(&self, fetch: &FetchRequest) -> Option<Arc<Download>> {
        let download = self.downloads.find_joinable(&fetch.key);
        // A lagging mirror's top-level metadata would also hide an update from the clients of the repository's name.
        let prefers_one_mirror = fetch.named_mirror.is_some() || fetch.conditions.is_top_level;
        let is_stored_copy = download.as_ref().is_some_and(|download| download.is_copy_of_cached_file());
        if !fetch.can_mirrors_differ() || !prefers_one_mirror || is_stored_copy {
            return download;
        }
        self.find_download_from(self.mirror_order.mirrors_to_try(fetch).first()?, fetch.key)
    }

    fn find_download_from(&self, mirror: &Url, key: KeyHash) -> Option<Arc<Download>> {
        let downloads = &self.downloads;
        let under_cache_key = downloads.find_joinable(&key).filter(|download| download.first_mirror() == Some(mirror));
        under_cache_key.or_else(|| downloads.find_joinable(&key_on_mirror(key, mirror)))
    }

    /// Returns the result of a concurrent fetch, if that makes the version `offered` by `mirror` unnecessary. Another
    /// mirror's download gets until the deadline, so that a small file is rarely set aside.
    pub(super) async fn find_concurrent_version(
        &self,
        fetch: &FetchRequest,
        mirror: &Url,
        offered: FileVersion<'_>,
    ) -> Option<FetchOutcome> {
        if !fetch.can_overlap() {
            return None;
        }
        let is_sufficient = |other: FileVersion<'_>| is_sufficient(fetch, mirror, other, offered);
        if let Some(outcome) = self.join_download_of_version(fetch, mirror, offered) {
            return Some(outcome);
        }
        if let Some(other) = self.downloads.find_joinable(&fetch.key)
            && is_sufficient(other.content_version())
        {
            other.is_complete_by(fetch.requester.deadline()).await;
        }

        let stored = self.store.lookup(fetch.key).await.ok()??;
        if !is_sufficient(stored.version_identifiers()) {
            return None;
        }
        match &fetch.cached {
            Some(cached) if stored.object != cached.object => Some(FetchOutcome::Replaced(stored)),
            // An earlier copy is one that the request has refused.
            None if stored.stored_at > fetch.needed.requested_at => Some(FetchOutcome::AlreadyStored),
            _ => None,
        }
    }

    fn join_download_of_version(
        &self,
        fetch: &FetchRequest,
        mirror: &Url,
        offered: FileVersion<'_>,
    ) -> Option<FetchOutcome> {
        let download = self.find_download_from(mirror, fetch.key)?;
        if !is_sufficient(fetch, mirror, download.content_version(), offered) {
            return None;
        }
        download.mark_revalidated();
        Some(FetchOutcome::Downloading(download))
    }

    /// Starts a download from `mirror`. If another version's download is running, one of the two is set aside.
    pub(super) async fn start_beside_other_versions(
        &self,
        fetch: &FetchRequest,
        mirror: &Url,
        mut parameters: DownloadParameters,
    ) -> FetchOutcome {
        let downloads = &self.downloads;
        let Some(other) = downloads.find_joinable(&fetch.key) else {
            return self.starter.start_download_or_pass_through(parameters).await;
        };

        let metadata = &parameters.metadata;
        let offered = FileVersion { headers: &metadata.head.headers, total: metadata.total, digest: None };
        if let Some(outcome) = self.join_download_of_version(fetch, mirror, offered) {
            return outcome;
        }
        let takes_cache_key = match other.content_version().compare(offered, false) {
            // Versions without dates have no order, and each of them counts as newer than the other.
            VersionOrder::Newer if offered.compare(other.content_version(), false) == VersionOrder::Older => true,
            // The other download may have stalled. The key changes hands only once, so that one of them gets cached.
            VersionOrder::Newer | VersionOrder::Same => !other.has_displaced_another(),
            VersionOrder::Older => false,
        };
        if takes_cache_key {
            parameters.options.displaces_another = true;
            downloads.set_aside(&other, key_on_mirror(fetch.key, other.first_mirror().unwrap_or(mirror)));
            return self.starter.start_download_or_pass_through(parameters).await;
        }

        let key = key_on_mirror(fetch.key, mirror);
        parameters.metadata.key = key;
        parameters.options.on_complete = None;
        let outcome = self.starter.start_download_or_pass_through(parameters).await;
        if let FetchOutcome::Downloading(download) = &outcome {
            downloads.set_aside(download, key);
        }
        outcome
    }
}

/// Returns whether the `other` version makes the one unnecessary that `mirror` has `offered` to `fetch`.
fn is_sufficient(fetch: &FetchRequest, mirror: &Url, other: FileVersion<'_>, offered: FileVersion<'_>) -> bool {
    match other.compare(offered, !fetch.can_mirrors_differ()) {
        VersionOrder::Same => !fetch.conditions.may_be_damaged,
        VersionOrder::Older => fetch.conditions.is_top_level && !fetch.prefers_despite_date(mirror, other.headers),
        VersionOrder::Newer => false,
    }
}

/// Returns a key for the work on `key` that only the clients of `mirror` share.
pub(super) fn key_on_mirror(key: KeyHash, mirror: &Url) -> KeyHash {
    KeyHash::of(&[&key.0[..], mirror.as_str().as_bytes()].concat())
}

/// Returns the running download of the content of `fetch`, if there is one that `fetch` may read.
pub(super) fn find_download_to_join(downloads: &ActiveDownloads, fetch: &FetchRequest) -> Option<Arc<Download>> {
    let download = downloads.find_joinable(&fetch.key)?;
    download.admits(fetch.as_reader()).then_some(download)
}
