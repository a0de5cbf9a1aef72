//! Switches a repository from one generation to the next. A generation is one version of the top-level metadata
//! (`InRelease`, `repomd.xml`), with the package indexes that it lists.
//!
//! New top-level metadata is downloaded under a temporary key, so that the old version stays available. The new version
//! is served unless its signature is invalid, or it comes from a lagging mirror that no hook has named. If the repository
//! has a metalink, `fetcher/metalinks.rs` chooses the version.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::FutureExt;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::family::MetadataListing;
use imirror_content::repository::{MetadataGenerations, TRACKED_REPOSITORIES_MAX, root};
use imirror_content::rules::version::VersionOrder;
use imirror_content::{KeyHash, Url};
use imirror_fetch::{
    ActiveDownloads, Download, DownloadParameters, DownloadStarter, FetchComponents, FetchOutcome, FetchRequest,
    Fetcher, MetadataSource, NewTopLevelMetadata, NodeHandles, SharedFetchKey, SourceFetcher, SourceOutcome,
    StoredCopies, head_with_merged_etags, is_caching_failure, version_id_from_validators,
};
use imirror_protocol::download::timeouts;
use imirror_store::{CacheEntry, NewObjectMetadata, Store};
use imirror_telemetry::status::MirrorWeakness;
use imirror_upstream::{HostHealth, UplinkChecks, UpstreamComponents};
use quick_cache::sync::Cache;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::fallback::OutageFallback;
use super::verification::SignatureVerifier;
use super::withdrawal::WithdrawalCheck;

/// Decides whether a new version of top-level metadata replaces the served one.
pub(super) struct MetadataSwitch {
    store: Store,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    clock: Clock,
    host_health: Arc<HostHealth>,
    uplink_checks: Arc<UplinkChecks>,
    copies: Arc<StoredCopies>,
    starter: Arc<DownloadStarter>,
    source_fetcher: Arc<SourceFetcher>,
    fetcher: Arc<Fetcher>,
    verifier: Arc<SignatureVerifier>,
    fallback: Arc<OutageFallback>,
    withdrawals: Arc<WithdrawalCheck>,
    /// Held while the top-level metadata with this key is switched to a downloaded version.
    switch_locks: Cache<KeyHash, Arc<Mutex<()>>>,
}

impl MetadataSwitch {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        verifier: Arc<SignatureVerifier>,
        fallback: Arc<OutageFallback>,
        withdrawals: Arc<WithdrawalCheck>,
    ) -> Arc<Self> {
        let NodeHandles { store, generations, downloads, clock, upstream, .. } = node.clone();
        let UpstreamComponents { host_health, uplink_checks, .. } = upstream;
        let FetchComponents { copies, starter, source_fetcher, fetcher, .. } = fetch.clone();
        Arc::new(Self {
            store,
            generations,
            downloads,
            clock,
            host_health,
            uplink_checks,
            copies,
            starter,
            source_fetcher,
            fetcher,
            verifier,
            fallback,
            withdrawals,
            switch_locks: Cache::new(TRACKED_REPOSITORIES_MAX),
        })
    }

    /// Fetches a file. If the file is a new version of top-level metadata (`InRelease`, `repomd.xml`), also decides
    /// whether to serve that version.
    pub(super) async fn fetch_file_or_switch_metadata(self: &Arc<Self>, mut fetch: FetchRequest) -> FetchOutcome {
        match self.source_fetcher.fetch_from_sources(&mut fetch).await {
            SourceOutcome::Final(outcome) => outcome,
            SourceOutcome::NewTopLevel(next) => Box::pin(self.switch_or_ask_supplier(&fetch, *next)).await,
        }
    }

    /// Switches to `next`. If that is older than the cached version, asks the mirror that has supplied the cached one.
    async fn switch_or_ask_supplier(self: &Arc<Self>, fetch: &FetchRequest, next: NewTopLevelMetadata) -> FetchOutcome {
        let mut others =
            fetch.supplier_of_cached_version().map_or_else(|| fetch.sources.clone(), |it| vec![it.clone()]);
        others.retain(|other| !matches!(&next.from, MetadataSource::Mirror(mirror) if mirror == other));
        let has_own_mirror_responded =
            matches!(&next.from, MetadataSource::Mirror(mirror) if fetch.sources.first() == Some(mirror));
        let outcome = self.switch_to_new_metadata(fetch, next).await;
        if !matches!(outcome, FetchOutcome::UpstreamOlder) || others.is_empty() {
            return outcome;
        }

        // A lagging mirror must not hide an update or a withdrawal at the mirror that supplied the cached version.
        // The retry accepts an earlier date, because the switch itself verifies a withdrawal.
        let supplier = others[0].clone();
        let mut retry =
            FetchRequest { sources: others, named_mirror: None, is_retry: true, is_for_hook: false, ..fetch.clone() };
        retry.plan = retry.plan.without_peers();
        let result = tokio::select! {
            biased;
            () = self.wait_until_given_up(fetch, &supplier), if has_own_mirror_responded => return outcome,
            result = self.source_fetcher.fetch_from_sources(&mut retry) => result,
        };
        match result {
            SourceOutcome::NewTopLevel(next) => self.switch_to_new_metadata(fetch, *next).await,
            SourceOutcome::Final(FetchOutcome::Revalidated) => FetchOutcome::Revalidated,
            SourceOutcome::Final(_) => outcome,
        }
    }

    /// Waits for as long as the client of `fetch` may wait for `mirror`, which is another client's.
    async fn wait_until_given_up(&self, fetch: &FetchRequest, mirror: &Url) {
        if !self.uplink_checks.should_avoid_silent_mirror(mirror, &fetch.requester) {
            let began_at = self.clock.now();
            tokio::time::sleep(timeouts::DEADLINE).await;
            self.host_health.record_silence(mirror, began_at);
        }
    }

    /// Downloads the new top-level metadata `next` and starts to serve it, or joins the request that is already doing so.
    pub(super) async fn switch_to_new_metadata(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        next: NewTopLevelMetadata,
    ) -> FetchOutcome {
        let NewTopLevelMetadata { mut download, from, mut lease } = next;
        let key = next_version_key(fetch, &download.metadata);
        download.metadata =
            NewObjectMetadata { key, digest: fetch.needed.expected.digest().cloned(), ..download.metadata };
        download.options.withhold_tail = false;
        download.options.on_complete = None;
        download.options.throttle = None;
        let shared = self.fetcher.join_pending(SharedFetchKey::NextMetadata(key), fetch);
        let this = self.clone();
        let old = fetch.clone();
        let work = async move { this.cache_metadata_or_pass_through(&old, &from, download).await };
        let mut switch = shared.run(work.boxed()).map(|outcome| outcome.unwrap_or_else(FetchOutcome::Failed)).boxed();
        let outcome = tokio::select! {
            biased;
            outcome = &mut switch => outcome,
            Some(download) = self.next_version_if_slow(fetch, key) => {
                let replacement = self.generations.begin_replacement(&fetch.url);
                tasks::spawn("switch to streamed metadata", switch.map(|_| drop(replacement)));
                download.keep_running();
                return FetchOutcome::Downloading(download);
            }
        };
        lease.report_revalidated_version(fetch, &outcome);
        match outcome {
            FetchOutcome::Failed(fault) if fetch.cached.is_some() => FetchOutcome::Stale(fault),
            outcome => outcome,
        }
    }

    /// Returns the download of the next version if its bytes are still arriving although a second attempt has had its
    /// time. It is then streamed to the clients, which would otherwise time out, unless a keyring or a metalink must vouch
    /// for it first.
    async fn next_version_if_slow(&self, fetch: &FetchRequest, key: KeyHash) -> Option<Arc<Download>> {
        if !fetch.plan.may_pass_through() || fetch.needed.expected.digest().is_some() {
            return None;
        }
        if !self.generations.is_being_replaced(&fetch.url) || self.downloads.find_joinable(&key).is_none() {
            tokio::time::sleep(timeouts::SILENT_MIRROR).await;
        }
        let download = self.downloads.find_joinable(&key)?;
        download.advances_without_ending().await.then_some(download)
    }

    /// If `url` is listed by top-level metadata whose next version has been streamed, waits briefly for the switch. A
    /// package index could otherwise be neither verified nor recognised.
    pub(super) async fn wait_for_switch(&self, url: &Url) {
        let generations = &self.generations;
        let Some(top_level) = generations.top_level_url_for_file(url) else { return };
        let mut parsed = generations.subscribe_to_parsed_metadata();
        let deadline = Instant::now() + timeouts::SILENT_MIRROR;
        while generations.is_being_replaced(&top_level) && timeout_at(deadline, parsed.changed()).await.is_ok() {}
    }

    /// Switches to new top-level metadata. If the store cannot cache the metadata, it is passed through, because
    /// clients would otherwise see no updates for as long as the disk is full.
    async fn cache_metadata_or_pass_through(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        download: DownloadParameters,
    ) -> FetchOutcome {
        let (fault, pass_through) = match self.starter.start_download(download).await {
            Ok(download) => match self.finish_download_and_activate(fetch, from, &download).await {
                Ok(outcome) => return outcome,
                Err(fault) => {
                    let is_uncacheable = download.could_not_be_cached() || is_caching_failure(&fault);
                    (fault, is_uncacheable.then_some(FetchOutcome::Downloading(download)))
                }
            },
            Err((fault, response)) => (fault, response.map(FetchOutcome::for_single_client)),
        };
        let pass_through = if fetch.plan.may_pass_through() { pass_through } else { None };
        match pass_through {
            Some(outcome) => {
                // Discard the parsed old metadata, because clients now request the files that the new metadata lists.
                // The old checksums may not match those files.
                self.generations.remove_top_level_metadata(&fetch.url);
                outcome
            }
            None => FetchOutcome::Failed(fault),
        }
    }

    async fn finish_download_and_activate(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        download: &Arc<Download>,
    ) -> Result<FetchOutcome, Fault> {
        let entry = download
            .wait_until_stored()
            .await
            .ok_or_else(|| Fault::internal("the new top-level metadata could not be downloaded and cached"))?;
        let switched = match fetch.cached.as_ref().filter(|cached| cached.object == entry.object) {
            Some(cached) => {
                self.store.mark_revalidated_with_head(cached, head_with_merged_etags(cached, &entry.head)).await;
                Ok(FetchOutcome::Revalidated)
            }
            None => fetch.requester.run_local_task(self.activate_new_metadata(fetch, from, &entry).boxed()).await,
        };
        let _ = self.store.remove(entry.key).await;
        switched
    }

    async fn activate_new_metadata(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        entry: &Arc<CacheEntry>,
    ) -> Result<FetchOutcome, Fault> {
        let url = &fetch.url;
        let generations = &self.generations;
        self.verifier.fetch_and_verify_signature(fetch, from, entry).await?;
        let location = root::locate_top_level_metadata(url)
            .ok_or_else(|| Fault::internal("the file is not top-level metadata"))?;
        let blob = self.store.open_blob(entry).await?;
        let parsed = tasks::run_blocking("read top-level metadata", move || {
            root::parse_top_level_metadata(location.kind, &root::read_top_level_metadata(blob.reader())?)
        });
        let listing = parsed.await.ok().and_then(Result::ok);

        // Several mirrors can deliver updates at once, and an older one must not replace a newer one.
        let Ok(lock) = self.switch_locks.get_or_insert_with(&url.key_hash(), || Ok::<_, Infallible>(Arc::default()));
        let _switching = lock.lock().await;
        if let Some(served) = self.find_concurrent_switch(fetch, from, entry, listing.as_ref()).await {
            return Ok(FetchOutcome::Replaced(served));
        }

        // Check the new metadata's age. Metadata that cannot be parsed is served without this check.
        if let (Some(listing), Some(cached)) = (listing, &fetch.cached) {
            let is_older = generations.is_older_than_served_metadata(url, &listing);
            if is_older
                && !accepts_older_version(fetch, from)
                && !self.withdrawals.is_withdrawn(fetch, from, cached).await
            {
                tracing::info!(%url, "a mirror has older repository metadata than the cache; serving the cached version");
                if let MetadataSource::Mirror(mirror) = from {
                    fetch.requester.record_older_version(mirror);
                    self.host_health.record_weakness(mirror, MirrorWeakness::Lagging);
                }
                return Ok(FetchOutcome::UpstreamOlder);
            }
            if root::has_separate_package_indexes(url) {
                self.fallback.keep_as_fallback(url, cached).await;
            }
        }

        self.verifier.activate_signature(url, entry).await;
        // The checksums in the new metadata must be known before any client receives it.
        self.copies.parse_metadata_if_new(url, entry).await;
        let removed_error =
            || Fault::internal("the new top-level metadata was removed from the cache during the update");
        let linked =
            self.store.add_key_for_object(entry, url.key_hash(), url.clone()).await.ok_or_else(removed_error)?;
        if matches!(from, MetadataSource::Mirror(_)) {
            self.store.mark_revalidated(&linked);
        }
        Ok(FetchOutcome::Replaced(linked))
    }

    /// Returns the version to which another fetch has switched during `fetch`, unless `entry` is newer.
    async fn find_concurrent_switch(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        entry: &CacheEntry,
        listing: Option<&MetadataListing>,
    ) -> Option<Arc<CacheEntry>> {
        let served = self.store.lookup(fetch.url.key_hash()).await.ok()??;
        let has_switched = match &fetch.cached {
            Some(cached) => served.object != cached.object,
            None => served.revalidated_at() > fetch.needed.requested_at,
        };
        if !has_switched {
            return None;
        }
        let generations = &self.generations;
        let has_earlier_date = served.version_identifiers().compare(entry.version_identifiers(), false)
            == VersionOrder::Older
            && !matches!(from, MetadataSource::Mirror(mirror) if fetch.overrides_date_of(mirror, &served.head.headers));
        let is_older = has_earlier_date
            || listing.is_some_and(|listing| generations.is_older_than_served_metadata(&fetch.url, listing));
        let keeps_newer = is_older && !accepts_older_version(fetch, from);
        if keeps_newer || served.object == entry.object { Some(served) } else { None }
    }
}

fn accepts_older_version(fetch: &FetchRequest, from: &MetadataSource) -> bool {
    matches!(from, MetadataSource::Mirror(mirror) if fetch.accepts_older_version_from(mirror))
}

/// Returns the cache key under which `fetch` downloads the `offered` version of top-level metadata. Fetches share that key
/// only if the validators show that they were offered the same version.
fn next_version_key(fetch: &FetchRequest, offered: &NewObjectMetadata) -> KeyHash {
    let version = version_id_from_validators(&offered.head.headers).ok_or_else(|| fetch.requester.id());
    KeyHash::of(
        format!("next {} from {:?} {version:?}", fetch.url, fetch.deciding_mirror().map(Url::as_str)).as_bytes(),
    )
}
