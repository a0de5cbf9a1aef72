//! Recovers from a cached object that turns out to be damaged while it is being sent.

use std::sync::Arc;

use http::{Method, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_content::family::VersionSelector;
use imirror_content::repository::{KnownRepositories, ResolvedUrl};
use imirror_content::rules::version::VersionOrder;
use imirror_content::rules::{FetchPurpose, FileVersion};
use imirror_fetch::{
    ActiveDownloads, CachingPolicy, Download, DownloadReader, DownloadStarter, FetchComponents, FetchOutcome,
    FetchPlanner, FetchRequest, MirrorClient, NodeHandles, Rfc9111FetchState, Rfc9111Fetcher, Rfc9111Outcome,
    default_request_headers,
};
use imirror_snapshots::RepositorySnapshots;
use imirror_store::{CacheEntry, Store};

/// Replaces the object of a response that has already begun.
pub struct DamagedObjects {
    store: Store,
    repos: Arc<KnownRepositories>,
    downloads: ActiveDownloads,
    planner: Arc<FetchPlanner>,
    starter: Arc<DownloadStarter>,
    mirror_client: Arc<MirrorClient>,
    rfc9111: Arc<Rfc9111Fetcher>,
    snapshots: RepositorySnapshots,
}

impl DamagedObjects {
    pub(super) fn new(node: &NodeHandles, fetch: &FetchComponents, snapshots: RepositorySnapshots) -> Arc<Self> {
        let NodeHandles { store, repos, downloads, .. } = node.clone();
        let FetchComponents { planner, starter, mirror_client, rfc9111, .. } = fetch.clone();
        Arc::new(Self { store, repos, downloads, planner, starter, mirror_client, rfc9111, snapshots })
    }

    /// Drops a damaged object and returns a reader for a new download of the same version.
    ///
    /// # Errors
    /// Fails if the content cannot be downloaded again or has changed upstream.
    pub async fn refetch_damaged_object(&self, entry: &Arc<CacheEntry>) -> Result<DownloadReader, Fault> {
        let damage = Fault::new(Cause::Corrupt { object: entry.object.to_string().into() });
        self.store.remove_if_damaged(entry, &damage).await;
        let fetch = self.replacement_fetch_for(entry);
        let joined = match self.downloads.find_joinable(&entry.key) {
            Some(download) => open_replacement(&download, &fetch).await,
            None => None,
        };
        let reader = match joined {
            Some(reader) => reader,
            None => self.fetch_replacement(entry, fetch).await?,
        };
        let download = &reader.download;
        let new_version = FileVersion { total: download.total_len(), ..download.content_version() };
        let is_same = entry.version_identifiers().compare(new_version, true) == VersionOrder::Same
            && new_version.total == Some(entry.size);
        let changed = || Fault::new(Cause::Changed { host: entry.url.host().into() });
        if is_same { Ok(reader) } else { Err(changed()) }
    }

    fn replacement_fetch_for(&self, entry: &CacheEntry) -> FetchRequest {
        let mut classification = self.repos.classify(&entry.url);
        classification.digest = classification.digest.or_else(|| entry.digest.clone());
        let sources = self.repos.resolve(&entry.url).sources;
        let resolved = ResolvedUrl { key: entry.url.clone(), sources };
        let mut expected = classification.expected_content();
        if let VersionSelector::Exact(checksum, _) = &mut expected.selector {
            checksum.size = Some(entry.size);
        }
        FetchRequest { key: entry.key, ..self.planner.new_fetch(resolved, expected, FetchPurpose::Client) }
    }

    async fn fetch_replacement(&self, entry: &CacheEntry, mut fetch: FetchRequest) -> Result<DownloadReader, Fault> {
        let unavailable = || Fault::internal("the cached file is damaged and cannot be downloaded again");
        // There is no response if another request has stored the content again, or if the download cannot serve
        // this client.
        let response = if fetch.needed.expected.class.is_repository_content() {
            fetch.caching = CachingPolicy::Repository { checked_at: None, damaged: Some(entry.object) };
            match self.snapshots.metadata.fetch(fetch.clone()).await.outcome {
                FetchOutcome::Downloading(download) => match open_replacement(&download, &fetch).await {
                    Some(reader) => return Ok(reader),
                    None => None,
                },
                FetchOutcome::Failed(fault) => return Err(fault),
                FetchOutcome::Unshared(response, StatusCode::OK) => response.lock().take(),
                FetchOutcome::AlreadyStored => None,
                _ => return Err(unavailable()),
            }
        } else if entry.key == entry.url.key_hash() {
            (fetch.caching, fetch.headers) =
                (CachingPolicy::Rfc9111(Rfc9111FetchState::default()), default_request_headers());
            match self.rfc9111.fetch_non_repository_content(&fetch).await.outcome {
                Rfc9111Outcome::Downloading(download) => match open_replacement(&download, &fetch).await {
                    Some(reader) => return Ok(reader),
                    None => None,
                },
                Rfc9111Outcome::Failed(fault) => return Err(fault),
                Rfc9111Outcome::Unshared(response, StatusCode::OK) => response.lock().take(),
                Rfc9111Outcome::StartAgain | Rfc9111Outcome::Bypass => None,
                Rfc9111Outcome::Unshared(..) | Rfc9111Outcome::Revalidated => return Err(unavailable()),
            }
        } else {
            // The damaged file is a `Vary` variant. It cannot be requested again, because the request headers that
            // selected it are no longer known.
            return Err(unavailable());
        };
        let response = match response {
            Some(response) => *response,
            None => self.mirror_client.fetch_for_single_client(&fetch, &Method::GET).await?,
        };
        if response.status == StatusCode::OK {
            self.starter.stream_response_uncached(&fetch, response)
        } else {
            Err(unavailable())
        }
    }
}

/// Opens `download` for a response that has already begun. Such a response reads only a part of the file, like a range
/// request, and therefore waits until the file is complete.
async fn open_replacement(download: &Arc<Download>, fetch: &FetchRequest) -> Option<DownloadReader> {
    let opened = download.open(fetch.as_reader())?;
    download.wait_until_stored().await.map(|_| opened.reader)
}
