//! Brings the metadata that decides a client's request up to date, and passes it to the rule in `rules/copies.rs`. Also
//! decides what to require when upstream's content does not match a checksum.

use std::sync::Arc;

use imirror_base::os::clock::Clock;
use imirror_content::family::pdiff::locate_patch_list;
use imirror_content::family::{ContentClass, ExpectedContent, UrlClassification, checksum_file_url, classify_url};
use imirror_content::repository::{MetadataGenerations, metalink, root};
use imirror_content::rules::copies::{Requirement, requirement};
use imirror_content::rules::listed_versions::ListedVersions;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::{Algorithm, Digest, Url};
use imirror_fetch::{
    ChecksumMismatches, FetchComponents, FetchPlanner, FileMismatch, MirrorOrder, NodeHandles, StoredCopies,
};
use imirror_protocol::download::timeouts;
use imirror_store::Store;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, timeout, timeout_at};

use super::fallback::OutageFallback;
use super::fetcher::MetadataFetcher;
use super::indexes::IndexLoader;
use super::rechecks::DamageRechecks;
use super::refreshes::ClientRefreshes;
use super::switch::MetadataSwitch;
use super::verification::read_metadata_into_memory;
use super::{ClientConnection, WaitingRequest};

/// What to serve after upstream has sent content that does not match the expected checksum.
pub enum ChecksumMismatchDecision {
    /// Serve the file only if it matches the checksum in the newest metadata that the node has.
    Enforced(Requirement),
    /// No source has content that matches the newest known checksum. The client gets what upstream sends, as it would
    /// without a node. Mismatching content is not cached, because it may have been damaged in transit.
    Disputed(Requirement),
}

/// Derives what a request needs from the metadata of its repository.
pub struct RequirementResolver {
    store: Store,
    generations: Arc<MetadataGenerations>,
    checksum_mismatches: Arc<ChecksumMismatches>,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    mirror_order: Arc<MirrorOrder>,
    fallback: Arc<OutageFallback>,
    switch: Arc<MetadataSwitch>,
    metadata: Arc<MetadataFetcher>,
    refreshes: Arc<ClientRefreshes>,
    indexes: Arc<IndexLoader>,
    rechecks: Arc<DamageRechecks>,
}

impl RequirementResolver {
    #[allow(clippy::too_many_arguments)] // Each argument has a type of its own.
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        fallback: Arc<OutageFallback>,
        switch: Arc<MetadataSwitch>,
        metadata: Arc<MetadataFetcher>,
        refreshes: Arc<ClientRefreshes>,
        indexes: Arc<IndexLoader>,
        rechecks: Arc<DamageRechecks>,
    ) -> Arc<Self> {
        let NodeHandles { store, generations, checksum_mismatches, clock, .. } = node.clone();
        let FetchComponents { planner, copies, mirror_order, .. } = fetch.clone();
        Arc::new(Self {
            store,
            generations,
            checksum_mismatches,
            clock,
            planner,
            copies,
            mirror_order,
            fallback,
            switch,
            metadata,
            refreshes,
            indexes,
            rechecks,
        })
    }

    /// Returns what a client's request needs, after bringing the metadata that decides it up to date. `url` is the
    /// file's cache URL.
    pub async fn prepare_requirement(
        &self,
        url: &Url,
        classification: &UrlClassification,
        request: WaitingRequest<'_>,
        directives: RequestDirectives,
    ) -> Requirement {
        let mut may_have_been_rejected = false;
        if classification.is_installer && !directives.only_if_cached {
            self.refresh_installer_checksums(url, classification, request.deadline).await;
        } else if !directives.only_if_cached {
            if classification.digest.is_none()
                && let Some(top_level) = self.generations.listed_versions(url, classification).top_level
            {
                self.refreshes.confirm_top_level_metadata(&top_level, classification.class, request).await;
            }
            self.indexes.follow_patch_request(url);
            if classification.class == ContentClass::Package {
                self.indexes.prepare_imported_package(url, request).await;
            }
            if classification.class == ContentClass::Package && classification.digest.is_none() {
                may_have_been_rejected = self.indexes.load_index_if_useful(url, request).await;
            }
        }

        let needed = self.requirement(url, classification, request.client, directives).await;
        if may_have_been_rejected { needed.suspecting_damage() } else { needed }
    }

    /// Returns what a client's request needs according to the metadata that the node has now.
    pub async fn requirement(
        &self,
        url: &Url,
        classification: &UrlClassification,
        client: Option<ClientConnection>,
        directives: RequestDirectives,
    ) -> Requirement {
        let class = classification.class;
        let now = self.clock.now();
        if class == ContentClass::MutableMetadata {
            self.switch.wait_for_switch(url).await;
        }
        // A machine that is being installed may never have read the checksum file that its address once received.
        let client = if classification.is_installer { None } else { client };
        let mut listed = self.generations.listed_versions_after_parsing(url, classification).await;
        if class != ContentClass::Package
            && let Some(client) = client
        {
            Box::pin(self.apply_refresh(url, classification, client, &mut listed)).await;
        }
        if class == ContentClass::Package && classification.digest.is_none() && listed.retained.is_empty() {
            listed.differs_on_other_mirror = self.is_cached_package_outdated(url, client).await;
        }
        requirement(url, classification, directives, listed, self.planner.freshness_policy_for(url), now)
    }

    /// Sets the checksum in `listed` that the metadata file at `url` must have if it belongs to a refresh by `client`. A
    /// patch has its checksum in the list of patches. A refresh gets the indexes of the stored metadata, or of the
    /// fallback if it began with that.
    async fn apply_refresh(
        &self,
        url: &Url,
        classification: &UrlClassification,
        client: ClientConnection,
        listed: &mut ListedVersions,
    ) {
        let Some(top_level) = &listed.top_level else {
            if let Some((list_url, name)) = locate_patch_list(url) {
                let classification = classify_url(&list_url);
                let mut list = self.generations.listed_versions(&list_url, &classification);
                Box::pin(self.apply_refresh(&list_url, &classification, client, &mut list)).await;
                listed.for_refresh = self.indexes.checksum_of_patch(&list_url, list.for_refresh, name).await;
            }
            return;
        };
        let Some(refresh) = self.refreshes.table.of_request(client, top_level, classification.class, self.clock.now())
        else {
            return;
        };
        let Some(served) = self.refreshes.top_level_of_refresh(top_level, Some(refresh)).await else {
            // The client's mirror may still have the previous files, so it decides.
            if classification.class == ContentClass::MutableMetadata {
                *listed = ListedVersions::default();
            }
            return;
        };
        listed.for_refresh = self.generations.checksum_in_version(url, classification, served.object.0);
        self.rechecks.record_acceptance(served.object.0);
    }

    /// Returns whether a cached package differs from a digest that the client's repositories list for the same path.
    /// This detects a stale package from a mirror whose own metadata the node has not seen, even when the package's age
    /// and length look right.
    async fn is_cached_package_outdated(&self, url: &Url, client: Option<ClientConnection>) -> bool {
        // A cache lookup is cheaper than searching all repositories, and most of these packages are not cached.
        let Some(entry) = self.store.lookup(url.key_hash()).await.unwrap_or_default() else {
            return false;
        };
        let checksums = client.map(|client| self.refreshes.checksums_by_path(url, client)).unwrap_or_default();
        let Some((_, first)) = checksums.first() else { return false };
        let hashed_entry = self.store.entry_with_digest(&entry, first.digest.algorithm()).await;
        hashed_entry.is_ok_and(|hashed_entry| {
            checksums.iter().any(|(_, checksum)| hashed_entry.digest.as_ref() != Some(&checksum.digest))
        })
    }

    /// Returns whether upstream's content for an uncached package did not match the expected checksum.
    pub async fn has_upstream_checksum_mismatch(&self, url: &Url, expected: &ExpectedContent) -> bool {
        expected.class == ContentClass::Package
            && self.recorded_mismatch(url, expected).is_some()
            && self.copies.find_cached_entry(url, expected).await.is_none()
    }

    fn recorded_mismatch(&self, url: &Url, expected: &ExpectedContent) -> Option<FileMismatch> {
        self.checksum_mismatches.of_file(url, expected.digest()?)
    }

    /// Decides what to serve after upstream's file did not match the checksum in `original`, by looking the checksum up
    /// in the newest metadata. `classification` is the file type derived from the URL alone.
    ///
    /// If upstream's file does not match that checksum either, the metadata is revalidated. The result is `Disputed` if
    /// the checksum stays the same and every mirror has been tried or has recently sent wrong content.
    pub async fn decide_checksum_after_mismatch(
        &self,
        url: &Url,
        sources: &[Url],
        classification: &UrlClassification,
        original: &Requirement,
    ) -> ChecksumMismatchDecision {
        let generations = &self.generations;
        let mut current = self.requirement(url, classification, None, original.directives).await;
        if self.has_upstream_checksum_mismatch(url, &current.expected).await {
            if let Some(top_level) = generations.top_level_url_for_file(url) {
                self.metadata
                    .revalidate_top_level(
                        &top_level,
                        None,
                        RequestDirectives { revalidate: true, ..RequestDirectives::default() },
                    )
                    .await;
            }
            let newest = self.requirement(url, classification, None, original.directives).await;
            if let Some(digest) = current.expected.digest().filter(|digest| newest.expected.digest() == Some(digest)) {
                let sources = self.mirror_order.append_known_mirrors(url, sources.to_vec());
                let are_distrusted =
                    || sources.iter().all(|source| self.mirror_order.has_sent_wrong_content(source, Some(digest)));
                if self.recorded_mismatch(url, &current.expected) == Some(FileMismatch::AllMirrorsTried)
                    || are_distrusted()
                {
                    return ChecksumMismatchDecision::Disputed(newest);
                }
                // The revalidated metadata still lists this checksum, and some mirrors have not been tried. Clear the
                // recorded mismatch so that the file is requested again.
                self.checksum_mismatches.forget_file(url, digest);
            }
            current = newest;
        }
        ChecksumMismatchDecision::Enforced(current)
    }

    /// Revalidates the file that lists the checksums of installer files such as kernels and boot images. The node has
    /// to fetch that file itself, because firmware and boot loaders never request it. If no checksum file is known and
    /// the requested file is not cached yet, the usual location of the checksum file is tried.
    async fn refresh_installer_checksums(&self, url: &Url, classification: &UrlClassification, deadline: Instant) {
        let generations = &self.generations;
        let mut checksum_file = generations.top_level_url_for_file(url);
        if checksum_file.is_none()
            && self.copies.find_cached_entry(url, &classification.expected_content()).await.is_none()
        {
            checksum_file = checksum_file_url(url);
        }
        let Some(checksum_file) = checksum_file else { return };
        // After a timeout the fetch continues, so that the next request can use its result.
        let responded = timeout_at(
            deadline,
            self.metadata.revalidate_top_level(&checksum_file, None, RequestDirectives::default()),
        )
        .await
        .is_ok();
        // If upstream has removed the checksum list, its checksums no longer apply.
        if responded
            && generations.has_top_level_metadata(&checksum_file)
            && self
                .copies
                .find_cached_entry(&checksum_file, &classify_url(&checksum_file).expected_content())
                .await
                .is_none()
        {
            generations.remove_top_level_metadata(&checksum_file);
        }
    }

    /// Returns the digest and size of the package or top-level metadata that clients currently get at `url`, for
    /// inclusion in a metalink that this node generates. Returns `None` if the version cannot be determined quickly.
    pub async fn digest_and_size_for_metalink(&self, url: &Url) -> Option<metalink::RepomdVersion> {
        let needed = self.requirement(url, &classify_url(url), None, RequestDirectives::default()).await;
        if let Some(checksum) = needed.expected.checksum().or(needed.listed.current.as_ref()) {
            return Some(metalink::RepomdVersion::new(&checksum.digest, checksum.size));
        }
        let revalidated =
            timeout(timeouts::DEADLINE, self.metadata.revalidate_top_level(url, None, RequestDirectives::default()))
                .await;
        let stored = self.copies.find_cached_entry(url, &needed.expected).await?;
        let is_top_level = root::locate_top_level_metadata(url).is_some();
        if !is_top_level {
            return None;
        }
        let fallback = if revalidated == Ok(false) { self.fallback.fallback_for_outage(url).await } else { None };
        let stored = fallback.unwrap_or(stored);
        let digest = Digest::new(
            Algorithm::Sha256,
            &Sha256::digest(read_metadata_into_memory(&self.store, &stored).await.ok()?),
        )?;
        Some(metalink::RepomdVersion::new(&digest, Some(stored.size)))
    }
}
