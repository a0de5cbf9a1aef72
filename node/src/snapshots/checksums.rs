//! Determines the checksum that a client expects for a file, based on the metadata that the client has, and decides
//! what to serve when upstream's content does not match.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::{ClientConnection, PreviousNodeChecksum, Snapshots};
use crate::content::{Digest, Url};
use crate::family::{
    Class, Classification, ExpectedContent, VersionSelector, checksum_file_url, classify, has_version,
};
use crate::fetch::Download;
use crate::os::tasks;
use crate::repository::{ExpectedChecksum, root};
use crate::rules::packages::RequestDirectives;
use crate::store::Entry;

/// The top-level metadata that is being served to a client.
pub(crate) enum ServedMetadata<'a> {
    Stored(&'a Entry),
    Partial(&'a Arc<Download>),
    /// The response is passed through, so the node does not know its content.
    PassedThrough,
}

/// What to serve after upstream has sent content that does not match the expected checksum.
pub(crate) enum ChecksumDecision {
    /// The newest known checksum is enforced.
    Enforced(ExpectedContent),
    /// No source has content that matches the newest known checksum. The client gets what upstream sends, as it would
    /// without a node. Mismatching content is not cached, because it may have been damaged in transit.
    Disputed(ExpectedContent),
}

/// How long a request for an installer file waits for the installer tree's checksum list, which is small. After the
/// timeout, the checksums that are already known apply.
const CHECKSUM_FILE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a package request waits for the revalidation of top-level metadata. The revalidation continues after the
/// timeout.
const METADATA_REVALIDATION_TIMEOUT: Duration = Duration::from_secs(2);

impl Snapshots {
    /// Returns the content that a client expects at `url`, whose classification is `classification`. This is the
    /// content listed in the client's metadata if the node knows that metadata. Otherwise the client expects the
    /// current version, or any version if the file is immutable.
    pub(crate) async fn expected_content(
        &self,
        url: &Url,
        classification: &Classification,
        client: Option<ClientConnection>,
    ) -> ExpectedContent {
        let expected = classification.expected_content();
        // Ignore the client's recorded metadata for installer files. A machine that is being installed may never have
        // read the checksum list that was once served to its IP address.
        let client = client.filter(|_| !classification.is_installer);
        let (generations, is_package) = (&self.services().options.generations, expected.class == Class::Package);
        let of_client = |top_level: &Url| self.state.client_generations.get(client?, top_level);
        let of_connection = |top_level: &Url| self.state.client_generations.for_connection(client?, top_level);
        // The checksum that prefixes a file name in `repodata` may be wrong. Only `repomd.xml` is authoritative.
        if expected.class.is_repository_content()
            && (classification.digest.is_none() || classification.may_have_wrong_digest_in_name())
        {
            // Other clients at the same IP address may have different package indexes. For a package, metadata that is
            // recorded only for the client's address therefore applies only if the repository's current metadata does
            // not list the package.
            let mut checksum = if is_package { generations.expected_checksum(url, of_connection).await } else { None };
            if checksum.is_none() && (!is_package || generations.top_level_url_listing_file(url).is_none()) {
                checksum = generations.expected_checksum(url, of_client).await;
            }
            if let Some(checksum) = checksum
                && !(is_package && self.must_upstream_resolve_checksum_conflict(url, &checksum).await)
            {
                return expected.with_checksum(&checksum);
            }
        }
        let is_open = is_package
            && classification.digest.is_none()
            && (generations.has_conflicting_checksums(url)
                || !has_version(url)
                || self.is_cached_package_outdated(url, client).await);
        if is_open { ExpectedContent { selector: VersionSelector::Current, ..expected } } else { expected }
    }

    /// Returns whether the client's metadata lists a different digest for this path than that of the cached file. This
    /// detects a stale package from an unknown mirror even when its age and length look right.
    async fn is_cached_package_outdated(&self, url: &Url, client: Option<ClientConnection>) -> bool {
        // A cache lookup is cheaper than searching all repositories, and most of these packages are not cached.
        let Some(entry) = self.services().store.lookup(url.key_hash()).await.unwrap_or_default() else { return false };
        let checksums = client.map(|client| self.checksums_by_path(url, client)).unwrap_or_default();
        let Some(first) = checksums.first() else { return false };
        let known = self.services().store.with_digest(&entry, first.digest.algorithm()).await;
        known.is_ok_and(|known| checksums.iter().any(|checksum| known.digest.as_ref() != Some(&checksum.digest)))
    }

    /// Returns the checksums that the client's metadata lists for the package at this path, in repositories on any
    /// host.
    pub(crate) fn checksums_by_path(&self, url: &Url, client: ClientConnection) -> Vec<ExpectedChecksum> {
        let generations = &self.services().options.generations;
        generations.checksums_by_path_suffix(url, |top_level| self.state.client_generations.get(client, top_level))
    }

    /// Returns whether current package indexes disagree about a package and no node has the version that the client
    /// expects. Only upstream can then decide which content is right.
    async fn must_upstream_resolve_checksum_conflict(&self, url: &Url, checksum: &ExpectedChecksum) -> bool {
        let generations = &self.services().options.generations;
        generations.current_checksum(url).is_none()
            && generations.top_level_url_listing_file(url).is_some()
            && !self.fetcher.is_cached_in_site(url, Some(checksum)).await
    }

    /// Returns whether upstream's content for an uncached package did not match the expected checksum.
    pub(crate) async fn has_upstream_checksum_mismatch(&self, url: &Url, expected: &ExpectedContent) -> bool {
        expected.class == Class::Package
            && expected.digest().is_some()
            && self.services().contradicted.get(&expected.lookup_key(url)).is_some()
            && self.services().find_stored(url, expected).await.is_none()
    }

    /// Looks up the checksum again after upstream's content did not match `original`. `classification` is the
    /// classification of the URL alone.
    ///
    /// If the newest known checksum is contradicted too, the top-level metadata is revalidated. The content is disputed
    /// if the checksum stays the same and every source has been tried or is distrusted.
    pub(crate) async fn decide_checksum_after_mismatch(
        &self,
        url: &Url,
        sources: &[Url],
        client: Option<ClientConnection>,
        classification: &Classification,
        original: &ExpectedContent,
    ) -> ChecksumDecision {
        let generations = &self.services().options.generations;
        let mut current = self.expected_content(url, classification, None).await;
        if self.has_upstream_checksum_mismatch(url, &current).await {
            if let Some(top_level) = generations.top_level_url_listing_file(url) {
                self.revalidate_top_level(
                    &top_level,
                    RequestDirectives { revalidate: true, ..RequestDirectives::default() },
                )
                .await;
            }
            let newest = self.expected_content(url, classification, None).await;
            if newest.digest() == current.digest() {
                let key = current.lookup_key(url);
                let sources = self.services().options.with_known_mirrors(url, sources.to_vec());
                // A mirror is distrusted if it has recently sent content that did not match the expected checksum.
                let are_distrusted =
                    || sources.iter().all(|source| self.services().upstreams.has_host_sent_wrong_content(source));
                let are_all_asked = self.services().contradicted.get(&key).unwrap_or_default();
                if are_all_asked || are_distrusted() {
                    return ChecksumDecision::Disputed(newest);
                }
                // The metadata still lists this checksum, so try upstream again.
                self.services().contradicted.remove(&key);
            }
            current = newest;
        }
        // The metadata generation recorded for the client lists different content. Forget which generation the client
        // has, because the client may have fetched newer metadata elsewhere.
        if current.digest() != original.digest()
            && let Some((client, top_level)) = client.zip(generations.top_level_url_listing_file(url))
        {
            self.state.client_generations.record(client, &top_level, None, self.services().clock.now());
        }
        ChecksumDecision::Enforced(current)
    }

    /// Returns the digest that the client's metadata lists for a package, if `expected` has no digest. A copy with a
    /// different digest must not be served unless upstream has revalidated it.
    pub(crate) async fn digest_listed_but_not_enforced(
        &self,
        url: &Url,
        expected: &ExpectedContent,
        client: Option<ClientConnection>,
    ) -> Option<Digest> {
        if expected.class != Class::Package || expected.digest().is_some() {
            return None;
        }
        let of_client = |top_level: &Url| self.state.client_generations.get(client?, top_level);
        self.services().options.generations.expected_checksum(url, of_client).await.map(|checksum| checksum.digest)
    }

    /// Refreshes the metadata that lists the requested file. A client that requests a package without having fetched
    /// top-level metadata on that connection may have newer indexes from elsewhere. Such revalidations are rate-limited
    /// per connection. If the client's previous node is unavailable, even fresh metadata is revalidated.
    pub(crate) async fn refresh_top_level_for_client(
        &self,
        url: &Url,
        classified: &Classification,
        client: Option<ClientConnection>,
        inherited: &PreviousNodeChecksum,
    ) {
        if classified.is_installer {
            return self.refresh_installer_checksums(url, classified).await;
        }
        let is_followed = classified.class == Class::Package;
        let Some(client) = client.filter(|_| is_followed) else { return };
        let Some(top_level) = self.services().options.generations.top_level_url_listing_file(url) else { return };
        let now = self.services().clock.now();
        if self.state.client_generations.for_connection(client, &top_level).is_some() {
            return;
        }
        let Some(_others_wait) = self.state.refreshes.begin_revalidation_if_due(client, &top_level, now).await else {
            return;
        };
        let is_silent = self.state.refreshes.is_unresponsive(&top_level, now);
        let snapshots = self.clone();
        let directives =
            RequestDirectives { revalidate: *inherited == PreviousNodeChecksum::Unavailable, ..Default::default() };
        let following = tasks::spawn("follow", async move {
            let mut revalidation = pin!(snapshots.revalidate_top_level(&top_level, directives));
            let answered = timeout(METADATA_REVALIDATION_TIMEOUT, &mut revalidation).await;
            snapshots.state.refreshes.record_revalidation_result(
                &top_level,
                answered == Ok(true),
                snapshots.services().clock.now(),
            );
            if answered.is_err() {
                revalidation.await;
            }
        });
        if !is_silent {
            let _ = timeout(METADATA_REVALIDATION_TIMEOUT, following).await;
        }
    }

    /// Revalidates the checksum list for an installer file. The node has to fetch the checksum list itself, because
    /// firmware and boot loaders request kernels and images but never the list. If no list is known and the file is not
    /// cached yet, the installer tree's default checksum list is tried.
    async fn refresh_installer_checksums(&self, url: &Url, classified: &Classification) {
        let (fetcher, generations) = (&self.fetcher, &self.services().options.generations);
        let mut package_index = generations.top_level_url_listing_file(url);
        if package_index.is_none()
            && fetcher.services().find_stored(url, &classified.expected_content()).await.is_none()
        {
            package_index = checksum_file_url(url);
        }
        let Some(package_index) = package_index else { return };
        // After a timeout the fetch continues, so that the next request can use its result.
        let answered =
            timeout(CHECKSUM_FILE_TIMEOUT, self.revalidate_top_level(&package_index, RequestDirectives::default()))
                .await
                .is_ok();
        // If upstream has removed the checksum list, its checksums no longer apply.
        if answered
            && generations.has_top_level_metadata(&package_index)
            && fetcher
                .services()
                .find_stored(&package_index, &classify(&package_index).expected_content())
                .await
                .is_none()
        {
            generations.remove_top_level_metadata(&package_index);
        }
    }

    /// Returns the name of the most recently requested configured repository whose top-level metadata this client has.
    pub(crate) fn repository_used_by_client(&self, client: ClientConnection) -> Option<String> {
        let views = self.services().options.generations.repository_views().into_iter();
        let used = views.filter(|view| self.state.client_generations.get(client, &view.url).is_some());
        let classification = used.filter_map(|used| {
            Some((used.requested_at, self.services().options.repos.configured_name_for_url(&used.url)?.to_owned()))
        });
        classification.max().map(|(_, name)| name)
    }

    /// Records that a client received or revalidated top-level metadata, because the client will next request the files
    /// listed there.
    pub(crate) fn record_metadata_served_to_client(
        &self,
        client: Option<ClientConnection>,
        url: &Url,
        top_level: ServedMetadata<'_>,
    ) {
        let Some(client) = client.filter(|_| root::locate_top_level_metadata(url).is_some()) else { return };
        let now = self.services().clock.now();
        self.services().options.generations.record_top_level_request(url, now);
        self.state.previous_nodes.record_metadata_update(client.address());
        let note = |object| self.state.client_generations.record(client, url, object, now);
        match top_level {
            ServedMetadata::Stored(entry) => {
                note(Some(entry.object.0));
                // Rebuild the parsed record of the metadata if it has been lost from disk.
                let Some(reading) = self.services().options.generations.reparse_job_if_state_lost(url, entry.object.0)
                else {
                    return;
                };
                let (snapshots, key) = (self.clone(), entry.key);
                tasks::spawn("relearn", async move {
                    if let Some(entry) = snapshots.services().store.lookup(key).await.unwrap_or_default() {
                        snapshots.fetcher.read_metadata(&entry, reading).await;
                    }
                });
            }
            ServedMetadata::Partial(download) if !download.was_refused_by_store() => {
                note(None);
                // Record the metadata's content ID once the download is stored. The ID will be known before the client
                // has received the last byte.
                let (snapshots, download, top_level) = (self.clone(), download.clone(), url.clone());
                tasks::spawn("handed", async move {
                    if let Some(entry) = download.wait_until_stored().await {
                        snapshots.state.client_generations.record(client, &top_level, Some(entry.object.0), now);
                    } else if download.was_refused_by_store() {
                        snapshots.services().options.generations.remove_top_level_metadata(&top_level);
                    }
                });
            }
            // The node cannot read metadata that it does not store, so the checksums that it knows may be outdated.
            ServedMetadata::Partial(_) | ServedMetadata::PassedThrough => {
                note(None);
                self.services().options.generations.remove_top_level_metadata(url);
            }
        }
    }
}
