//! Chooses the version of `repomd.xml` for a repository whose metalink lists the valid versions.
//!
//! If the metalink lists a lagging mirror, simultaneous dnf clients without a hook that use different nodes can cause
//! two downloads of a package.

use std::sync::Arc;

use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::repository::metalink::RepomdVersions;
use imirror_content::repository::{ExpectedChecksum, ListedFile};
use imirror_fetch::{FetchOutcome, FetchRequest, FoundVersion, SourceOutcome, find_listed_version};
use imirror_store::CacheEntry;
use imirror_telemetry::status::MirrorWeakness;

use super::MetadataFetcher;

const OTHER_MIRRORS_ALTERNATE: &str =
    "an earlier version of the metadata, and the client's own mirrors may have a later one";

impl MetadataFetcher {
    /// Fetches the newest version of `repomd.xml` if the site has it. Otherwise a mirror is asked, because a cached
    /// alternate confirms nothing. Its version is served unless the node has a newer valid one.
    ///
    /// A client that has stated its first mirror gets an alternate only if that mirror has confirmed it. Any other mirror
    /// may lag behind those of the client, which would silently miss updates.
    pub(super) async fn fetch_repomd_listed_in_metalink(
        &self,
        fetch: FetchRequest,
        permitted: &RepomdVersions,
    ) -> FetchOutcome {
        let mut sources = fetch.sources.clone();
        sources.sort_by_key(|mirror| fetch.is_other_than_stated_mirror(mirror));
        let fetch = FetchRequest { sources, ..fetch };
        let valid: Vec<_> =
            permitted.digests_and_sizes().map(|(digest, size)| ExpectedChecksum { digest, size }).collect();
        let Some(newest) = valid.first().map(|checksum| fetch.clone().with_checksum(checksum)) else {
            return FetchOutcome::Failed(Fault::internal("the metalink lists no usable version of repomd.xml"));
        };
        let cached = self.find_newest_cached(&fetch, &valid).await;
        if let Some((0, entry)) = &cached {
            return self.use_cached_repomd(&fetch, entry).await;
        }
        if self.metalink_failure(&fetch.url).is_some()
            && let Some(entry) = self.copy_repomd_from_peers(&fetch, &valid[..1]).await
        {
            return self.use_cached_repomd(&fetch, &entry).await;
        }
        if newest.plan.may_use_peers() && self.site.is_available_from_peers(&newest.key) {
            let outcome = self.register_repomd(self.switch.fetch_file_or_switch_metadata(newest).await).await;
            // The metalink confirms the peer's copy, which would otherwise count as stale.
            let Some((_, entry)) = self.find_newest_cached(&fetch, &valid[..1]).await else { return outcome };
            return self.use_cached_repomd(&fetch, &entry).await;
        }

        let found = match find_listed_version(&self.mirror_client, &newest, &valid).await {
            Ok(found) => found,
            Err(fault) => {
                let newer = &valid[..cached.map_or(valid.len(), |(rank, _)| rank)];
                let from_peer = self.copy_repomd_from_peers(&fetch, newer).await;
                if let Some(entry) = &from_peer {
                    self.use_cached_repomd(&fetch, entry).await;
                }
                let has_copy = from_peer.is_some() || fetch.cached.is_some();
                return if has_copy { FetchOutcome::Stale(fault) } else { FetchOutcome::Failed(fault) };
            }
        };
        let may_lag = found.rank > 0 && fetch.is_other_than_stated_mirror(&found.mirror);
        let lag = may_lag.then(|| Fault::malformed_response(found.mirror.authority(), OTHER_MIRRORS_ALTERNATE));
        // The client may get the same alternate directly, so the node caches it anyway for the digests of its packages.
        let outcome = self.use_found_or_cached_version(&fetch, &valid, found, cached).await;
        match lag {
            Some(fault) if fetch.cached.is_some() => FetchOutcome::Stale(fault),
            Some(fault) => FetchOutcome::Failed(fault),
            None => outcome,
        }
    }

    /// Makes the newer of the two the version at the URL of `fetch`.
    async fn use_found_or_cached_version(
        &self,
        fetch: &FetchRequest,
        valid: &[ExpectedChecksum],
        found: FoundVersion,
        cached: Option<(usize, Arc<CacheEntry>)>,
    ) -> FetchOutcome {
        if let Some((rank, entry)) = cached.filter(|(rank, _)| *rank <= found.rank) {
            if rank < found.rank {
                self.host_health.record_weakness(&found.mirror, MirrorWeakness::Lagging);
            }
            return self.use_cached_repomd(fetch, &entry).await;
        }
        let fetch = fetch.clone().with_checksum(&valid[found.rank]);
        let outcome = match self.evaluator.evaluate_found_version(&fetch, found).await {
            SourceOutcome::Final(outcome) => outcome,
            SourceOutcome::NewTopLevel(next) => self.switch.switch_to_new_metadata(&fetch, *next).await,
        };
        self.register_repomd(outcome).await
    }

    /// Caches the first of these `versions` that a peer has, without contacting upstream.
    async fn copy_repomd_from_peers(
        &self,
        fetch: &FetchRequest,
        versions: &[ExpectedChecksum],
    ) -> Option<Arc<CacheEntry>> {
        if !fetch.plan.may_use_peers() || fetch.plan.needs_signature_check() {
            return None;
        }
        for checksum in versions {
            let file = ListedFile { url: fetch.url.clone(), checksum: checksum.clone() };
            if Box::pin(self.peers.open_file_within_site(&file)).await.is_some() {
                return self.find_newest_cached(fetch, versions).await.map(|(_, entry)| entry);
            }
        }
        None
    }

    fn metalink_failure(&self, url: &Url) -> Option<Fault> {
        self.mirror_list_of(url).and_then(|(lists, repo)| lists.refresh_failure(&repo))
    }

    /// Returns `outcome`, which only the metalink has confirmed. An outdated metalink confirms nothing.
    fn unless_metalink_is_outdated(&self, url: &Url, outcome: FetchOutcome) -> FetchOutcome {
        self.metalink_failure(url).map_or(outcome, FetchOutcome::Stale)
    }

    /// Returns the first of the `valid` versions that is cached, and its place in that list.
    async fn find_newest_cached(
        &self,
        fetch: &FetchRequest,
        valid: &[ExpectedChecksum],
    ) -> Option<(usize, Arc<CacheEntry>)> {
        for (rank, checksum) in valid.iter().enumerate() {
            let expected = fetch.needed.expected.clone().with_checksum(checksum);
            if let Some(entry) = self.copies.find_cached_entry(&fetch.url, &expected).await {
                return Some((rank, entry));
            }
        }
        None
    }

    /// Makes `entry`, which may be cached under another URL, the version at the URL of `fetch`.
    async fn use_cached_repomd(&self, fetch: &FetchRequest, entry: &Arc<CacheEntry>) -> FetchOutcome {
        let url = &fetch.url;
        if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
            return self.unless_metalink_is_outdated(url, FetchOutcome::Revalidated);
        }
        let Some(linked) = self.store.add_key_for_object(entry, url.key_hash(), url.clone()).await else {
            return FetchOutcome::Failed(Fault::internal(
                "The cached file was removed while this request was being handled. Try again.",
            ));
        };
        self.copies.parse_metadata_if_new(url, &linked).await;
        self.unless_metalink_is_outdated(url, FetchOutcome::Replaced(linked))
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
        self.store.link_url_and_digest(&entry).await;
        outcome
    }
}
