//! Chooses the version of `repomd.xml` for a repository whose metalink lists the valid versions.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::RepositorySnapshots;
use crate::family::classify_url;
use crate::fault::Fault;
use crate::fetch::{FetchOutcome, FetchRequest, FoundVersion, SourceOutcome, VersionRank, VersionSearch};
use crate::os::tasks;
use crate::repository::ExpectedChecksum;
use crate::repository::metalink::RepomdVersions;
use crate::store::CacheEntry;

/// A search asks this many mirrors at once, so that one lagging or silent mirror costs no time.
const FIRST_MIRRORS: usize = 2;

/// For this long after a search, a refresh asks only one mirror, as dnf does. The metalink itself counts for as long.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(60);

impl RepositorySnapshots {
    /// Refreshes the metalink for a client that has stated the newest version in its own. If the site lacks that version,
    /// a search will follow, so it begins meanwhile and is returned. Only the node's metalink judges its results.
    pub(super) async fn refresh_metalink_during_search(&self, fetch: &FetchRequest) -> Option<VersionSearch> {
        let stated = ExpectedChecksum { digest: fetch.stated_digest.clone()?, size: None };
        let (lists, repo) = self.mirror_list_of(&fetch.url)?;
        let newest = fetch.clone().with_checksum(&stated);
        let needs_search = repo.repomd_versions_from_metalink().is_some()
            && lists.would_download(&repo, &stated.digest)
            && !self.is_on_peer(&newest)
            && self.find_newest_cached(fetch, std::slice::from_ref(&stated)).await.is_none();
        let search = needs_search.then(|| self.begin_search(&newest));
        fetch.requester.run_local_task(lists.refresh_for_client(&repo, Some(&stated.digest))).await;
        search
    }

    /// Fetches the newest valid version of `repomd.xml` that the site or the first mirrors have. The first mirror's
    /// version beats another mirror's newer one whose files are missing. `search` is one that has already begun.
    pub(super) async fn fetch_repomd_listed_in_metalink(
        &self,
        fetch: FetchRequest,
        permitted: &RepomdVersions,
        search: Option<VersionSearch>,
    ) -> FetchOutcome {
        let valid: Vec<_> =
            permitted.digests_and_sizes().map(|(digest, size)| ExpectedChecksum { digest, size }).collect();
        let Some(newest) = valid.first().map(|checksum| fetch.clone().with_checksum(checksum)) else {
            return FetchOutcome::Failed(Fault::internal("the metalink lists no usable version of repomd.xml"));
        };
        let cached = self.find_newest_cached(&fetch, &valid).await;
        let (client_is_served, _serving) = oneshot::channel();
        if let Some((0, entry)) = &cached {
            return self.use_cached_repomd(&fetch, entry).await;
        }
        if self.is_on_peer(&newest) {
            return self.register_repomd(self.fetch_file_or_switch_metadata(newest).await).await;
        }
        let cached_rank = cached.as_ref().map(|(rank, _)| *rank);
        let search = search.unwrap_or_else(|| self.begin_search(&newest));
        let found = self.search_mirrors(search, &newest, &valid, cached_rank, client_is_served).await;
        match (found, cached) {
            (Ok(found), Some((rank, entry))) if rank <= found.rank => self.use_cached_repomd(&fetch, &entry).await,
            (Ok(found), _) => self.use_found_repomd(fetch, &valid, found).await,
            (Err(fault), _) => outcome_of_failure(&fetch, fault),
        }
    }

    fn is_on_peer(&self, version: &FetchRequest) -> bool {
        version.plan.may_use_peers() && self.0.site.is_available_from_peers(&version.key)
    }

    fn is_search_due(&self, newest: &FetchRequest) -> bool {
        self.0.version_searches.get(&newest.key).is_none_or(|at| self.0.clock.now().since(at) >= SEARCH_INTERVAL_MIN)
    }

    fn begin_search(&self, newest: &FetchRequest) -> VersionSearch {
        self.0.version_finder.begin_search(newest, if self.is_search_due(newest) { FIRST_MIRRORS } else { 1 })
    }

    async fn find_newest_cached(
        &self,
        fetch: &FetchRequest,
        valid: &[ExpectedChecksum],
    ) -> Option<(VersionRank, Arc<CacheEntry>)> {
        for (rank, checksum) in valid.iter().enumerate() {
            let expected = fetch.needed.expected.clone().with_checksum(checksum);
            if let Some(entry) = self.0.copies.find_cached_entry(&fetch.url, &expected).await {
                return Some((rank, entry));
            }
        }
        None
    }

    /// Returns a valid version without delay. The search for the one that `newest` expects continues in the background,
    /// unless there has just been one. It switches to a newer version once `client_is_served` is closed.
    async fn search_mirrors(
        &self,
        mut search: VersionSearch,
        newest: &FetchRequest,
        valid: &[ExpectedChecksum],
        cached_rank: Option<VersionRank>,
        mut client_is_served: oneshot::Sender<()>,
    ) -> Result<FoundVersion, Fault> {
        let now = self.0.clock.now();
        let is_due = self.is_search_due(newest);
        let (mut found, newer) = search.find_without_delay(valid, cached_rank).await?;
        if let Some(newer) = newer
            && !self.is_found_incomplete(newest, &newer.body).await
        {
            found = newer;
        }
        if is_due && found.rank > 0 {
            self.0.version_searches.insert(newest.key, now);
            let snapshots = self.clone();
            let fetch = newest.clone();
            let valid = valid.to_vec();
            tasks::spawn("search for newer metadata", async move {
                if let Some(found) = search.finish().await
                    && !snapshots.is_found_incomplete(&fetch, &found.body).await
                {
                    // Two switches of one repository must not overlap, so the client's own comes first.
                    client_is_served.closed().await;
                    let expected = classify_url(&fetch.url).expected_content();
                    let cached = snapshots.0.copies.find_cached_entry(&fetch.url, &expected).await;
                    snapshots.use_found_repomd(FetchRequest { cached, ..fetch }, &valid, found).await;
                }
            });
        }
        Ok(found)
    }

    async fn use_found_repomd(
        &self,
        fetch: FetchRequest,
        valid: &[ExpectedChecksum],
        found: FoundVersion,
    ) -> FetchOutcome {
        let fetch = fetch.with_checksum(&valid[found.rank]);
        let outcome = match self.0.version_finder.fetch_found_version(&fetch, found).await {
            SourceOutcome::Final(outcome) => outcome,
            SourceOutcome::NewTopLevel(next) => self.switch_to_new_metadata(&fetch, *next).await,
        };
        self.register_repomd(outcome).await
    }

    /// Makes `entry`, which may be cached under another URL, the version at the URL of `fetch`.
    async fn use_cached_repomd(&self, fetch: &FetchRequest, entry: &Arc<CacheEntry>) -> FetchOutcome {
        let url = &fetch.url;
        if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
            // An outdated metalink confirms nothing.
            let failure = self.mirror_list_of(url).and_then(|(lists, repo)| lists.refresh_failure(&repo));
            return failure.map_or(FetchOutcome::Revalidated, FetchOutcome::Stale);
        }
        let Some(linked) = self.0.store.add_key_for_object(entry, url.key_hash(), url.clone()).await else {
            return FetchOutcome::Failed(Fault::internal(
                "The cached file was removed while this request was being handled. Try again.",
            ));
        };
        self.0.copies.parse_metadata_if_new(url, &linked).await;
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
        self.0.store.link_url_and_digest(&entry).await;
        outcome
    }
}

fn outcome_of_failure(fetch: &FetchRequest, fault: Fault) -> FetchOutcome {
    if fetch.cached.is_some() { FetchOutcome::Stale(fault) } else { FetchOutcome::Failed(fault) }
}
