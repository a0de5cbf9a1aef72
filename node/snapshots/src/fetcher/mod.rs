//! Fetches and revalidates files that may be repository metadata.

mod confirmations;
mod metalinks;
mod prefetch;

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_content::repository::{KnownRepositories, KnownRepository, ListedFile, MetadataGenerations};
use imirror_content::rules::FetchPurpose;
use imirror_content::rules::packages::RequestDirectives;
use imirror_fetch::{
    FetchComponents, FetchOutcome, FetchPlanner, FetchRequest, Fetcher, FilePrefetcher, MirrorClient, NodeHandles,
    PeerFetcher, ResponseEvaluator, SharedOutcome, StoredCopies, UsableCopy,
};
use imirror_store::{CacheEntry, Store};
use imirror_upstream::mirror_lists::MirrorListRefresher;
use imirror_upstream::{HostHealth, UpstreamComponents};

use crate::switch::MetadataSwitch;
use confirmations::MirrorConfirmations;

/// The entry point for every fetch that can bring new top-level metadata.
pub struct MetadataFetcher {
    store: Store,
    site: Site,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    host_health: Arc<HostHealth>,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    mirror_client: Arc<MirrorClient>,
    evaluator: Arc<ResponseEvaluator>,
    fetcher: Arc<Fetcher>,
    peers: Arc<PeerFetcher>,
    file_prefetcher: Arc<FilePrefetcher>,
    switch: Arc<MetadataSwitch>,
    /// Without a refresher, the mirror lists in `repos` are used as they are.
    mirror_lists: Option<Arc<MirrorListRefresher>>,
    confirmations: MirrorConfirmations,
}

impl MetadataFetcher {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        switch: Arc<MetadataSwitch>,
        mirror_lists: Option<Arc<MirrorListRefresher>>,
    ) -> Arc<Self> {
        let NodeHandles { store, site, repos, generations, upstream, .. } = node.clone();
        let UpstreamComponents { host_health, .. } = upstream;
        let FetchComponents { planner, copies, mirror_client, evaluator, fetcher, peers, file_prefetcher, .. } =
            fetch.clone();
        Arc::new(Self {
            store,
            site,
            repos,
            generations,
            host_health,
            planner,
            copies,
            mirror_client,
            evaluator,
            fetcher,
            peers,
            file_prefetcher,
            switch,
            mirror_lists,
            confirmations: MirrorConfirmations::default(),
        })
    }

    /// Fetches a file, and switches its repository to the next generation if the file is new top-level metadata.
    pub fn fetch(self: &Arc<Self>, fetch: FetchRequest) -> BoxFuture<'_, SharedOutcome> {
        let this = self.clone();
        let work = move |request| {
            let this = this.clone();
            async move { this.fetch_without_collapsing(request).await }.boxed()
        };
        // Boxing keeps the state of a miss out of the future of every request, which would have to be copied for hits.
        async move {
            let result = self.fetcher.share_fetch(&fetch, work).await;
            self.record_confirmation(&fetch, &result.outcome);
            if matches!(result.outcome, FetchOutcome::Stale(_)) && fetch.conditions.is_top_level {
                self.take_later_version_from_peers(&fetch.url).boxed().await;
            }
            result
        }
        .boxed()
    }

    /// Replaces the cached `top_level` metadata with the copy that upstream has last sent or confirmed to any server.
    /// This does not contact upstream, and the copy does not count as confirmed now.
    pub async fn take_later_version_from_peers(&self, top_level: &Url) {
        // A metalink chooses the version itself.
        let has_metalink =
            self.repos.find_by_repomd_url(top_level).is_some_and(|it| it.repomd_versions_from_metalink().is_some());
        if self.site.has_no_peers() || has_metalink {
            return;
        }
        let (key, expected) = self.planner.cache_url_and_expected_content(top_level, None);
        let Some(cached) = self.copies.find_cached_entry(&key, &expected).await else { return };
        if !self.generations.has_top_level_metadata(&key) {
            self.copies.parse_metadata_if_new(&key, &cached).await;
        }
        let needed = self.planner.requirement_for(&key, expected, RequestDirectives::ONLY_IF_CACHED);
        let fetch = self.planner.new_fetch_for(self.repos.resolve(top_level), needed, FetchPurpose::Node);
        let fetch = FetchRequest { cached: Some(cached), ..fetch };
        if let Some(next) = self.peers.request_later_top_level(&fetch).await {
            self.switch.switch_to_new_metadata(&fetch, next).await;
        }
    }

    /// Fetches a file without joining a concurrent fetch of the same key.
    async fn fetch_without_collapsing(&self, fetch: FetchRequest) -> FetchOutcome {
        if let Some(stated) = &fetch.stated_digest
            && let Some((lists, repo)) = self.mirror_list_of(&fetch.url)
        {
            fetch.requester.run_local_task(lists.refresh_for_client(&repo, Some(stated)).boxed()).await;
        }
        let repo = self.repos.find_by_repomd_url(&fetch.url);
        if let Some(permitted) = repo.and_then(|repo| repo.repomd_versions_from_metalink()) {
            return Box::pin(self.fetch_repomd_listed_in_metalink(fetch, &permitted)).await;
        }
        self.switch.fetch_file_or_switch_metadata(fetch).await
    }

    /// Returns the repository of a `repomd.xml` that has a mirror list, with the list's refresher. A metalink names the
    /// valid versions of that file, so a revalidation finds nothing new unless the metalink is refreshed first.
    fn mirror_list_of(&self, top_level: &Url) -> Option<(&Arc<MirrorListRefresher>, Arc<KnownRepository>)> {
        self.mirror_lists.as_ref().zip(self.repos.find_by_repomd_url(top_level))
    }

    /// Revalidates top-level metadata if `directives` and its age require that, first on the mirror of the upstream URL
    /// `requested`. Returns `false` if upstream did not give a usable response.
    pub async fn revalidate_top_level(
        self: &Arc<Self>,
        top_level: &Url,
        requested: Option<&Url>,
        directives: RequestDirectives,
    ) -> bool {
        let needed = self.planner.requirement_for(top_level, classify_url(top_level).expected_content(), directives);
        let new_fetch = |needed| {
            let resolved = self.repos.resolve(top_level);
            self.planner.new_fetch_for(resolved, needed, FetchPurpose::Node).for_client_of(requested)
        };
        let needed = self.requirement_for_own_mirror(new_fetch(needed)).await;
        let cached = match self.copies.find_usable_copy(top_level, &needed).await {
            Some(UsableCopy { permit: Some(_), .. }) => return true,
            copy => copy.map(|copy| copy.entry),
        };
        if let Some((refresher, repo)) = self.mirror_list_of(top_level) {
            refresher.refresh_if_stale(&repo).await;
        }
        // Do not revalidate by date alone, because some repositories send the same `Last-Modified` date for every
        // version.
        let fetch = FetchRequest { cached, trusts_dates: false, ..new_fetch(needed) };
        let outcome = self.fetch(fetch).await.outcome;
        if let FetchOutcome::Downloading(download) = &outcome {
            // The caller may stop waiting, and must not take the old checksums for current then.
            let _replacement = self.generations.begin_replacement(top_level);
            download.wait_for_completion().await;
        }
        !matches!(outcome, FetchOutcome::Failed(_) | FetchOutcome::Stale(_))
    }

    /// Builds the node's own fetch of `file`. `is_by_hash` says whether the repository has `by-hash` URLs.
    pub(super) fn fetch_for_listed_file(&self, file: &ListedFile, is_by_hash: bool) -> FetchRequest {
        let repos = &self.repos;
        let mut resolved = repos.resolve(&file.url);
        if is_by_hash && let Some(hashed) = file.by_hash_url() {
            // A mirror that is synchronising may have old content under the file name, but never under the `by-hash`
            // URL.
            resolved.sources.splice(0..0, repos.resolve(&hashed).sources);
        }
        let expected = classify_url(&resolved.key).expected_content().with_checksum(&file.checksum);
        self.planner.new_fetch(resolved, expected, FetchPurpose::Node)
    }

    /// Returns the cached file of `fetch`, after downloading it if necessary.
    pub(super) async fn find_or_download(&self, fetch: &FetchRequest) -> Option<Arc<CacheEntry>> {
        let find = || self.copies.find_cached_entry(&fetch.url, &fetch.needed.expected);
        if find().await.is_none()
            && let FetchOutcome::Downloading(download) = self.fetcher.fetch(fetch.clone()).await.outcome
        {
            download.wait_for_completion().await;
        }
        find().await
    }
}
