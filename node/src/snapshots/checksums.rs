//! Brings the metadata that decides a client's request up to date, and passes it to the rule in `rules/copies.rs`. Also
//! decides what to require when upstream's content does not match a checksum.

use std::pin::pin;
use std::sync::Arc;

use imirror_protocol::download::timeouts;
use tokio::time::{Instant, timeout_at};

use super::clients::Refresh;
use super::fallback::fallback_key;
use super::{ClientConnection, RepositorySnapshots};
use crate::content::{KeyHash, Url};
use crate::family::pdiff::locate_patch_list;
use crate::family::{ContentClass, ExpectedContent, UrlClassification, checksum_file_url, classify_url};
use crate::fetch::{Download, FileMismatch};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::{ExpectedChecksum, root};
use crate::rules::copies::{Requirement, requirement};
use crate::rules::listed_versions::ListedVersions;
use crate::rules::packages::RequestDirectives;
use crate::store::CacheEntry;

/// A client's request, as far as the preparation of its metadata needs to know it.
#[derive(Clone, Copy)]
pub(crate) struct WaitingRequest<'a> {
    pub(crate) client: Option<ClientConnection>,
    /// The requested file's URL on the mirror that the client has named, if it has named one.
    pub(crate) named_mirror: Option<&'a Url>,
    /// Metadata that has not arrived by this time continues to load for later requests.
    pub(crate) deadline: Instant,
}

/// The top-level metadata that is being served to a client.
pub(crate) enum ServedMetadata<'a> {
    Stored(&'a CacheEntry),
    Partial(&'a Arc<Download>),
    /// The response is passed through, so the node does not know its content.
    PassedThrough,
}

/// What to serve after upstream has sent content that does not match the expected checksum.
pub(crate) enum ChecksumMismatchDecision {
    /// Serve the file only if it matches the checksum in the newest metadata that the node has.
    Enforced(Requirement),
    /// No source has content that matches the newest known checksum. The client gets what upstream sends, as it would
    /// without a node. Mismatching content is not cached, because it may have been damaged in transit.
    Disputed(Requirement),
}

/// Larger top-level metadata is a whole package database, for which a client that has it must not wait.
const AWAITED_TOP_LEVEL_BYTES_MAX: u64 = 256 * 1024;

impl RepositorySnapshots {
    /// Returns what a client's request needs, after bringing the metadata that decides it up to date. `url` is the
    /// file's cache URL.
    pub(crate) async fn prepare_requirement(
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
                && let Some(top_level) = self.0.generations.listed_versions(url, classification).top_level
            {
                self.confirm_top_level_metadata(&top_level, classification.class, request).await;
            }
            self.follow_patch_request(url);
            if classification.class == ContentClass::Package {
                self.prepare_imported_package(url, request).await;
            }
            if classification.class == ContentClass::Package && classification.digest.is_none() {
                may_have_been_rejected = self.load_index_if_useful(url, request).await;
            }
        }

        let needed = self.requirement(url, classification, request.client, directives).await;
        if may_have_been_rejected { needed.suspecting_damage() } else { needed }
    }

    /// Returns what a client's request needs according to the metadata that the node has now.
    pub(crate) async fn requirement(
        &self,
        url: &Url,
        classification: &UrlClassification,
        client: Option<ClientConnection>,
        directives: RequestDirectives,
    ) -> Requirement {
        let class = classification.class;
        let now = self.0.clock.now();
        if class == ContentClass::MutableMetadata {
            self.wait_for_switch(url).await;
        }
        // A machine that is being installed may never have read the checksum file that its address once received.
        let client = if classification.is_installer { None } else { client };
        let mut listed = self.0.generations.listed_versions_after_parsing(url, classification).await;
        if class != ContentClass::Package
            && let Some(client) = client
        {
            Box::pin(self.apply_refresh(url, classification, client, &mut listed)).await;
        }
        if class == ContentClass::Package && classification.digest.is_none() && listed.retained.is_empty() {
            listed.differs_on_other_mirror = self.is_cached_package_outdated(url, client).await;
        }
        requirement(url, classification, directives, listed, self.0.planner.freshness_policy_for(url), now)
    }

    /// Sets the checksum in `listed` that the metadata file at `url` must have if it belongs to a refresh by `client`. A
    /// patch has its checksum in the list of patches.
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
                let mut list = self.0.generations.listed_versions(&list_url, &classification);
                Box::pin(self.apply_refresh(&list_url, &classification, client, &mut list)).await;
                listed.for_refresh = self.checksum_of_patch(&list_url, list.for_refresh, name).await;
            }
            return;
        };
        let Some(refresh) = self.0.refreshes.of_request(client, top_level, classification.class, self.0.clock.now())
        else {
            return;
        };
        let Some(served) = self.top_level_of_refresh(top_level, Some(refresh)).await else {
            // The client's mirror may still have the previous files, so it decides.
            if classification.class == ContentClass::MutableMetadata {
                *listed = ListedVersions::default();
            }
            return;
        };
        listed.for_refresh = self.0.generations.checksum_in_version(url, classification, served.object.0);
        self.0.rechecks.record_acceptance(served.object.0);
    }

    /// Returns the stored top-level metadata that the other files of `refresh` must match. Returns `None` if the node has
    /// switched to another version since.
    pub(super) async fn top_level_of_refresh(&self, url: &Url, refresh: Option<Refresh>) -> Option<Arc<CacheEntry>> {
        if let Some(Refresh::Fallback(_)) = refresh {
            return self.0.store.lookup(fallback_key(url)).await.ok()?;
        }
        let current = self.0.copies.lookup_after_commit(url).await?;
        let is_replaced = self.0.generations.is_being_replaced(url) || refresh.is_some_and(|it| it.precedes(&current));
        (!is_replaced).then_some(current)
    }

    /// Returns whether a cached package differs from a digest that the client's repositories list for the same path.
    /// This detects a stale package from a mirror whose own metadata the node has not seen, even when the package's age
    /// and length look right.
    async fn is_cached_package_outdated(&self, url: &Url, client: Option<ClientConnection>) -> bool {
        // A cache lookup is cheaper than searching all repositories, and most of these packages are not cached.
        let Some(entry) = self.0.store.lookup(url.key_hash()).await.unwrap_or_default() else {
            return false;
        };
        let checksums = client.map(|client| self.checksums_by_path(url, client)).unwrap_or_default();
        let Some((_, first)) = checksums.first() else { return false };
        let hashed_entry = self.0.store.entry_with_digest(&entry, first.digest.algorithm()).await;
        hashed_entry.is_ok_and(|hashed_entry| {
            checksums.iter().any(|(_, checksum)| hashed_entry.digest.as_ref() != Some(&checksum.digest))
        })
    }

    /// Returns the checksums that are listed for the package at this path on any host, each with the URL of its top-level
    /// metadata. Only the repositories of the client's address count, because anybody can publish the same paths.
    pub(crate) fn checksums_by_path(&self, url: &Url, client: ClientConnection) -> Vec<(Url, ExpectedChecksum)> {
        self.0
            .generations
            .checksums_by_path_suffix(url, |top_level| self.0.refreshes.of_address(client, top_level).is_some())
    }

    /// Returns whether upstream's content for an uncached package did not match the expected checksum.
    pub(crate) async fn has_upstream_checksum_mismatch(&self, url: &Url, expected: &ExpectedContent) -> bool {
        expected.class == ContentClass::Package
            && self.recorded_mismatch(url, expected).is_some()
            && self.0.copies.find_cached_entry(url, expected).await.is_none()
    }

    fn recorded_mismatch(&self, url: &Url, expected: &ExpectedContent) -> Option<FileMismatch> {
        self.0.checksum_mismatches.of_file(url, expected.digest()?)
    }

    /// Decides what to serve after upstream's file did not match the checksum in `original`, by looking the checksum up
    /// in the newest metadata. `classification` is the file type derived from the URL alone.
    ///
    /// If upstream's file does not match that checksum either, the metadata is revalidated. The result is `Disputed` if
    /// the checksum stays the same and every mirror has been tried or has recently sent wrong content.
    pub(crate) async fn decide_checksum_after_mismatch(
        &self,
        url: &Url,
        sources: &[Url],
        classification: &UrlClassification,
        original: &Requirement,
    ) -> ChecksumMismatchDecision {
        let generations = &self.0.generations;
        let mut current = self.requirement(url, classification, None, original.directives).await;
        if self.has_upstream_checksum_mismatch(url, &current.expected).await {
            if let Some(top_level) = generations.top_level_url_for_file(url) {
                self.revalidate_top_level_metadata(
                    &top_level,
                    RequestDirectives { revalidate: true, ..RequestDirectives::default() },
                )
                .await;
            }
            let newest = self.requirement(url, classification, None, original.directives).await;
            if let Some(digest) = current.expected.digest().filter(|digest| newest.expected.digest() == Some(digest)) {
                let sources = self.0.mirror_order.append_known_mirrors(url, sources.to_vec());
                let are_distrusted =
                    || sources.iter().all(|source| self.0.mirror_order.has_sent_wrong_content(source, Some(digest)));
                if self.recorded_mismatch(url, &current.expected) == Some(FileMismatch::AllMirrorsTried)
                    || are_distrusted()
                {
                    return ChecksumMismatchDecision::Disputed(newest);
                }
                // The revalidated metadata still lists this checksum, and some mirrors have not been tried. Clear the
                // recorded mismatch so that the file is requested again.
                self.0.checksum_mismatches.forget_file(url, digest);
            }
            current = newest;
        }
        ChecksumMismatchDecision::Enforced(current)
    }

    /// Returns whether the top-level metadata with the key `top_level` is current enough for a package request.
    pub(crate) fn is_top_level_confirmed(&self, top_level: KeyHash, client: ClientConnection, now: Timestamp) -> bool {
        self.0.revalidations.is_done(client, top_level, now)
            || self.0.refreshes.on_connection(client, top_level).is_some()
    }

    /// Revalidates `top_level` before its checksums decide a request for a file of this `class`, unless the client has
    /// just received it. Such a client may have newer metadata from elsewhere. Each connection waits once a minute.
    pub(crate) async fn confirm_top_level_metadata(
        &self,
        top_level: &Url,
        class: ContentClass,
        request: WaitingRequest<'_>,
    ) {
        let now = self.0.clock.now();
        if let Some(client) = request.client
            && self.0.refreshes.of_request(client, top_level, class, now).is_none()
        {
            let revalidation = self.revalidate_for_client(top_level.clone(), request, now);
            self.0.revalidations.revalidate_if_due(client, top_level.key_hash(), now, revalidation).await;
        }
    }

    /// Revalidates `top_level` in a separate task, and waits until the deadline unless upstream has just been silent.
    async fn revalidate_for_client(&self, top_level: Url, request: WaitingRequest<'_>, now: Timestamp) {
        let is_unresponsive = self.0.revalidations.is_upstream_unresponsive(&top_level, now);
        let snapshots = self.clone();
        let mirror = request.named_mirror.cloned();
        let late_at = Instant::now() + timeouts::DEADLINE;
        let revalidation_task = tasks::spawn("revalidate metadata for a client", async move {
            let directives = RequestDirectives::default();
            let mut revalidation =
                pin!(snapshots.revalidate_top_level_on_mirror_of(&top_level, mirror.as_ref(), directives));
            let responded = timeout_at(late_at, &mut revalidation).await;
            let now = snapshots.0.clock.now();
            snapshots.0.revalidations.record_revalidation_result(&top_level, responded == Ok(true), now);
            if responded.is_err() {
                revalidation.await;
            }
        });

        if !is_unresponsive {
            let _ = timeout_at(request.deadline, revalidation_task).await;
        }
    }

    /// Revalidates the file that lists the checksums of installer files such as kernels and boot images. The node has
    /// to fetch that file itself, because firmware and boot loaders never request it. If no checksum file is known and
    /// the requested file is not cached yet, the usual location of the checksum file is tried.
    async fn refresh_installer_checksums(&self, url: &Url, classification: &UrlClassification, deadline: Instant) {
        let generations = &self.0.generations;
        let mut checksum_file = generations.top_level_url_for_file(url);
        if checksum_file.is_none()
            && self.0.copies.find_cached_entry(url, &classification.expected_content()).await.is_none()
        {
            checksum_file = checksum_file_url(url);
        }
        let Some(checksum_file) = checksum_file else { return };
        // After a timeout the fetch continues, so that the next request can use its result.
        let responded =
            timeout_at(deadline, self.revalidate_top_level_metadata(&checksum_file, RequestDirectives::default()))
                .await
                .is_ok();
        // If upstream has removed the checksum list, its checksums no longer apply.
        if responded
            && generations.has_top_level_metadata(&checksum_file)
            && self
                .0
                .copies
                .find_cached_entry(&checksum_file, &classify_url(&checksum_file).expected_content())
                .await
                .is_none()
        {
            generations.remove_top_level_metadata(&checksum_file);
        }
    }

    /// Returns the name of the most recently requested configured repository whose top-level metadata this client has.
    pub(crate) fn repository_used_by_client(&self, client: ClientConnection) -> Option<String> {
        let views = self.0.generations.repository_views().into_iter();
        let used = views.filter(|view| self.0.refreshes.of_address(client, &view.url).is_some());
        let repositories = used
            .filter_map(|used| Some((used.requested_at, self.0.repos.configured_name_for_url(&used.url)?.to_owned())));
        repositories.max().map(|(_, name)| name)
    }

    /// Waits briefly until the top-level metadata at `url` is cached, if it is small and still arriving. A client that has
    /// that version already gets no body, and would otherwise request packages before the node knows their checksums.
    pub(crate) async fn wait_for_arriving_top_level(&self, url: &Url) {
        if root::locate_top_level_metadata(url).is_some()
            && let Some(download) = self.0.downloads.find_joinable(&url.key_hash())
            && download.total_len().is_none_or(|bytes| bytes <= AWAITED_TOP_LEVEL_BYTES_MAX)
        {
            download.is_complete_by(Instant::now() + timeouts::DEADLINE).await;
        }
    }

    /// Records that the client `to` has received the response for `url` that was prepared for `from`.
    pub(crate) fn copy_served_version(&self, url: &Url, from: ClientConnection, to: ClientConnection) {
        self.0.refreshes.copy(url, from, to);
    }

    /// Records that `url` has just been revalidated for `client`, whose packages therefore need no further revalidation.
    pub(crate) async fn record_revalidation_for(&self, client: ClientConnection, url: &Url) {
        let now = self.0.clock.now();
        self.0.revalidations.revalidate_if_due(client, url.key_hash(), now, async {}).await;
    }

    /// Records that a client received or revalidated top-level metadata, because the client will next request the files
    /// listed there.
    pub(crate) fn record_metadata_served_to_client(
        &self,
        client: Option<ClientConnection>,
        url: &Url,
        top_level: ServedMetadata<'_>,
    ) {
        let Some(client) = client else { return };
        if root::locate_top_level_metadata(url).is_none() {
            return;
        }
        let now = self.0.clock.now();
        self.0.generations.record_metadata_request(url, now);
        let refresh = match top_level {
            ServedMetadata::Stored(entry) if entry.key == fallback_key(url) => Refresh::Fallback(now),
            ServedMetadata::Stored(_) => Refresh::Stored(now),
            ServedMetadata::Partial(_) | ServedMetadata::PassedThrough => Refresh::Arriving(now),
        };
        self.0.refreshes.record(client, url, refresh);
        match top_level {
            ServedMetadata::Stored(entry) => {
                // Parse the metadata again if the stored result of parsing it has been lost from disk.
                let Some(parse_job) = self.0.generations.reparse_job_if_parsed_form_lost(url, entry.object.0) else {
                    return;
                };
                let snapshots = self.clone();
                let key = entry.key;
                tasks::spawn("parse metadata again", async move {
                    if let Some(entry) = snapshots.0.store.lookup(key).await.unwrap_or_default() {
                        snapshots.0.copies.run_metadata_parse_job(&entry, parse_job).await;
                    }
                });
            }
            ServedMetadata::Partial(download) if !download.could_not_be_cached() => {
                let snapshots = self.clone();
                let download = download.clone();
                let top_level = url.clone();
                let replacement = self.0.generations.begin_replacement(url);
                tasks::spawn("record served metadata", async move {
                    let _replacement = replacement;
                    download.wait_for_completion().await;
                    if download.could_not_be_cached() {
                        snapshots.0.generations.remove_top_level_metadata(&top_level);
                    }
                });
            }
            // The client gets metadata that the node has not cached and so cannot parse. Discard the parsed older
            // version, because its checksums may be outdated.
            ServedMetadata::Partial(_) | ServedMetadata::PassedThrough => {
                self.0.generations.remove_top_level_metadata(url);
            }
        }
    }
}
