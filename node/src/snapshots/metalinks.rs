//! Chooses the version of `repomd.xml` for a repository whose metalink lists the valid versions.

use std::sync::Arc;
use std::time::Duration;

use super::RepositorySnapshots;
use crate::fault::Fault;
use crate::fetch::{FetchOutcome, FetchRequest, FoundVersion, SourceOutcome, VersionRank, VersionSearch};
use crate::os::tasks;
use crate::repository::ExpectedChecksum;
use crate::repository::metalink::RepomdVersions;
use crate::store::CacheEntry;

/// How long a search without the newest version confirms an older one. The metalink itself counts for as long.
const SEARCH_RESULT_LIFETIME: Duration = Duration::from_secs(60);

impl RepositorySnapshots {
    /// Fetches the newest valid version of `repomd.xml` that the site or the first mirrors have.
    pub(super) async fn fetch_repomd_listed_in_metalink(
        &self,
        fetch: FetchRequest,
        permitted: &RepomdVersions,
    ) -> FetchOutcome {
        let valid: Vec<_> =
            permitted.digests_and_sizes().map(|(digest, size)| ExpectedChecksum { digest, size }).collect();
        let Some(newest) = valid.first().map(|checksum| fetch.clone().with_checksum(checksum)) else {
            return FetchOutcome::Failed(Fault::internal("the metalink lists no usable version of repomd.xml"));
        };
        let cached = self.find_newest_cached(&fetch, &valid).await;
        let is_on_peer = newest.plan.may_use_peers && self.components().site.is_available_from_peers(&newest.key);
        let searched_at = self.state.version_searches.get(&newest.key);
        let is_searched =
            searched_at.is_some_and(|at| self.components().clock.now().since(at) < SEARCH_RESULT_LIFETIME);
        let found = match &cached {
            Some((0, entry)) => return self.use_cached_repomd(&fetch, entry).await,
            _ if is_on_peer => return self.register_repomd(self.fetch_file_or_switch_metadata(newest).await).await,
            Some((_, entry)) if is_searched => return self.use_cached_repomd(&fetch, entry).await,
            _ => self.search_mirrors(&newest, &valid, cached.as_ref().map(|(rank, _)| *rank)).await,
        };
        match (found, cached) {
            (Ok(found), Some((rank, entry))) if rank <= found.rank => self.use_cached_repomd(&fetch, &entry).await,
            (Ok(found), _) => {
                let fetch = fetch.with_checksum(&valid[found.rank]);
                let outcome = match self.fetcher.fetch_found_version(&fetch, found).await {
                    SourceOutcome::Final(outcome) => outcome,
                    SourceOutcome::NewTopLevel(next) => self.switch_to_new_metadata(&fetch, *next).await,
                };
                self.register_repomd(outcome).await
            }
            (Err(fault), _) if fetch.cached.is_some() => FetchOutcome::Stale(fault),
            (Err(fault), _) => FetchOutcome::Failed(fault),
        }
    }

    async fn find_newest_cached(
        &self,
        fetch: &FetchRequest,
        valid: &[ExpectedChecksum],
    ) -> Option<(VersionRank, Arc<CacheEntry>)> {
        for (rank, checksum) in valid.iter().enumerate() {
            let expected = fetch.needed.expected.clone().with_checksum(checksum);
            if let Some(entry) = self.components().find_cached_entry(&fetch.url, &expected).await {
                return Some((rank, entry));
            }
        }
        None
    }

    /// Returns a valid version without delay, and lets the search for the one that `newest` expects continue.
    async fn search_mirrors(
        &self,
        newest: &FetchRequest,
        valid: &[ExpectedChecksum],
        cached_rank: Option<VersionRank>,
    ) -> Result<FoundVersion, Fault> {
        let mut search = VersionSearch::begin(&self.fetcher, newest, valid, cached_rank);
        let found = search.find_without_delay().await?;
        if found.rank > 0 {
            let (state, key) = (self.state.clone(), newest.key);
            state.version_searches.insert(key, self.components().clock.now());
            tasks::spawn("search for newer metadata", async move {
                if search.finish().await {
                    state.version_searches.remove(&key);
                }
            });
        }
        Ok(found)
    }

    /// Makes `entry`, which may be cached under another URL, the version at the URL of `fetch`.
    async fn use_cached_repomd(&self, fetch: &FetchRequest, entry: &Arc<CacheEntry>) -> FetchOutcome {
        let url = &fetch.url;
        if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
            // An outdated metalink confirms nothing.
            let failure = self.mirror_list_of(url).and_then(|(lists, repo)| lists.refresh_failure(&repo));
            return failure.map_or(FetchOutcome::Revalidated, FetchOutcome::Stale);
        }
        let Some(linked) = self.components().store.add_key_for_object(entry, url.key_hash(), url.clone()).await else {
            return FetchOutcome::Failed(Fault::internal(
                "The cached file was removed while this request was being handled. Try again.",
            ));
        };
        self.fetcher.parse_metadata_if_new(url, &linked).await;
        FetchOutcome::Replaced(linked)
    }

    /// Makes a version that was fetched by its digest findable by its URL too.
    async fn register_repomd(&self, outcome: FetchOutcome) -> FetchOutcome {
        let entry = match &outcome {
            FetchOutcome::Replaced(entry) => entry.clone(),
            // The file is small, so verify it completely before serving any of it.
            FetchOutcome::Downloading(download) => match download.wait_until_stored().await {
                Some(entry) => entry,
                None if download.could_not_be_cached() => return outcome,
                None => return FetchOutcome::Failed(Fault::internal("repomd.xml could not be downloaded and cached")),
            },
            _ => return outcome,
        };
        self.components().store.link_url_and_digest(&entry).await;
        outcome
    }
}
