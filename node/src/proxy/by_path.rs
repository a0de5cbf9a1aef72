//! Resolves request paths with the help of the repository metadata that the client has downloaded.
//!
//! A path outside a configured repository ([`urls_in_parent_dirs`]) is resolved relative to the repository that the
//! client uses. Clients also download packages from mirrors that they fetched no metadata from. The path then
//! identifies the package, and its length and date, or its digest, confirm the match.

use http::Method;

use super::{ClientConnection, ClientRequest, Proxy, ProxyResponse, StoredContent};
use crate::content::{Digest, Url};
use crate::family::{ContentClass, ExpectedContent, VersionSelector};
use crate::os::tasks;
use crate::repository::ResolvedUrl;
use crate::rules::copies::{Requirement, UpstreamResult};
use crate::rules::quirks::urls_in_parent_dirs;
use crate::telemetry::Outcome;

/// The path segment that is inserted into the cache key of a package outside its repository's directory. Some clients
/// request such a package with `..` in the path and others normalise the path, and both must get the same cache key.
const PARENT_DIR_SEGMENT: &str = "/..";

impl Proxy {
    /// Returns the cache key and upstream URLs for a path outside the configured repository that the client uses.
    /// `path` must start with a slash.
    pub fn resolve_path_outside_repository(&self, client: ClientConnection, path: &str) -> Option<ResolvedUrl> {
        let repos = &self.0.repos;
        let name = self.0.snapshots.refreshes.repository_used_by_client(client)?;
        let mirrors = repos.mirrors(&name);
        let key = repos.resolve_path(&name, &format!("{PARENT_DIR_SEGMENT}{path}")).ok()?.key;
        let sources: Vec<Url> = mirrors.iter().flat_map(|mirror| urls_in_parent_dirs(mirror, path)).collect();
        (!sources.is_empty()).then_some(ResolvedUrl { key, sources })
    }

    /// Looks up a package in the client's repositories by its path alone, for a mirror from which no metadata has been
    /// fetched. Returns the expected digest and size, or `None` if the metadata lists no digest for the path or several
    /// different digests, or if the node has an outdated package index of the requested repository.
    pub(super) fn expected_content_by_path(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
    ) -> Option<ExpectedContent> {
        let lacks_checksum = expected.class == ContentClass::Package && expected.selector == VersionSelector::Immutable;
        if !lacks_checksum || request.method != Method::GET {
            return None;
        }
        let client = request.client?;
        let mut checksums = self
            .0
            .snapshots
            .refreshes
            .checksums_by_path(&request.key, client)
            .into_iter()
            .map(|(_, checksum)| checksum);
        let checksum = checksums.next()?;
        // Two repositories can use one path for different files. An outdated package index cannot rule that out.
        let is_unambiguous = checksums.all(|other| other.digest == checksum.digest)
            && !self.0.generations.has_outdated_index(&request.key);
        is_unambiguous.then(|| expected.clone().with_checksum(&checksum))
    }

    /// Serves a package that was cached from another mirror and has the digest in `by_path`, if a HEAD request shows
    /// that the requested mirror has the same file.
    pub(super) async fn serve_if_mirror_has_same_file(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        by_path: &ExpectedContent,
    ) -> Option<ProxyResponse> {
        let entry = self.0.copies.find_cached_entry(&request.key, by_path).await?;
        let fetch = self.fetch_for(request, needed);
        let is_same = tokio::time::timeout_at(
            request.requester.deadline(),
            self.0.mirror_client.mirror_has_same_file(&fetch, &entry),
        )
        .await;
        if !is_same.unwrap_or_default() {
            return None;
        }
        let blob = self.0.store.open_blob(&entry).await.ok()?;
        let stored = StoredContent { entry, blob };
        let outcome = Outcome::RefreshUnmodified;
        self.respond_after_revalidation(request, needed, stored, UpstreamResult::Confirmed, outcome)
    }

    /// Computes the digest of a package in the background once it is downloaded, so that it can also be found by
    /// digest.
    pub(super) fn compute_digest_after_download(&self, url: &Url, by_path: &ExpectedContent) {
        let Some(algorithm) = by_path.digest().map(Digest::algorithm) else { return };
        let proxy = self.clone();
        let key = url.key_hash();
        tasks::spawn("compute a package's digest", async move {
            if let Some(download) = proxy.0.downloads.find_joinable(&key) {
                download.wait_for_completion().await;
            }
            if let Ok(Some(entry)) = proxy.0.store.lookup(key).await {
                let _ = proxy.0.store.entry_with_digest(&entry, algorithm).await;
            }
        });
    }
}
