//! Resolves paths that can be understood only with the client's metadata.
//!
//! A path outside a configured repository ([`urls_in_parent_dirs`]) is resolved relative to the repository that the
//! client uses. Clients also download packages from mirrors that they fetched no metadata from. The path then
//! identifies the package, and its length and date, or its digest, confirm the match.

use std::time::Duration;

use http::Method;

use super::{ClientConnection, ClientRequest, Proxy, ProxyResponse};
use crate::content::{Digest, Url};
use crate::family::{Class, ExpectedContent, VersionSelector};
use crate::os::tasks;
use crate::repository::ResolvedUrl;
use crate::rules::quirks::urls_in_parent_dirs;
use crate::telemetry::Outcome;

/// Timeout for checking whether a mirror has the same package. If the check times out, the package is downloaded.
const MIRROR_COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);

/// The segment that is inserted between a repository's URL and a path outside the repository. The cache key then
/// matches the key for a client that does not normalise paths.
const PARENT_DIR_SEGMENT: &str = "/..";

impl Proxy {
    /// Returns the cache key and upstream URLs for a path outside the configured repository that the client uses.
    /// `path` must start with a slash.
    pub fn resolve_path_outside_repository(&self, client: ClientConnection, path: &str) -> Option<ResolvedUrl> {
        let repos = &self.services().options.repos;
        let name = self.snapshots.repository_used_by_client(client)?;
        let mirrors = repos.mirrors(&name);
        let key = repos.resolve_path(&name, &format!("{PARENT_DIR_SEGMENT}{path}")).ok()?.key;
        let sources: Vec<Url> = mirrors.iter().flat_map(|mirror| urls_in_parent_dirs(mirror, path)).collect();
        (!sources.is_empty()).then_some(ResolvedUrl { key, sources })
    }

    /// For a package from an unknown mirror, returns the content that the client's metadata lists under the same path.
    /// Returns `None` if the metadata lists no digest for the path, or several different digests.
    pub(super) fn expected_content_by_path(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
    ) -> Option<ExpectedContent> {
        let is_unknown = expected.class == Class::Package && expected.selector == VersionSelector::Immutable;
        let client = request.client.filter(|_| is_unknown && request.method == Method::GET)?;
        let mut checksums = self.snapshots.checksums_by_path(&request.key, client).into_iter();
        let checksum = checksums.next()?;
        let is_clear = checksums.all(|other| other.digest == checksum.digest);
        is_clear.then(|| expected.clone().with_checksum(&checksum))
    }

    /// Serves the cached package `by_path` if the requested mirror has the same file.
    pub(super) async fn serve_if_mirror_has_same_file(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        by_path: &ExpectedContent,
    ) -> Option<ProxyResponse> {
        let entry = self.services().find_stored(&request.key, by_path).await?;
        let fetch = request.to_fetch_request(expected);
        let is_same =
            tokio::time::timeout(MIRROR_COMPARISON_TIMEOUT, self.fetcher.mirror_has_same_file(&fetch, &entry)).await;
        if !is_same.unwrap_or_default() {
            return None;
        }
        let blob = self.services().store.open_blob(&entry).await.ok()?;
        Some(self.stored_response(request, entry, blob, Outcome::RefreshUnmodified))
    }

    /// Computes the digest of a package in the background once it is downloaded, so that it can also be found by
    /// digest.
    pub(super) fn compute_digest_after_download(&self, url: &Url, by_path: &ExpectedContent) {
        let Some(algorithm) = by_path.digest().map(Digest::algorithm) else { return };
        let (proxy, key) = (self.clone(), url.key_hash());
        tasks::spawn("name by content", async move {
            if let Some(download) = proxy.services().downloads.join(&key) {
                download.wait_for_completion().await;
            }
            if let Ok(Some(entry)) = proxy.services().store.lookup(key).await {
                let _ = proxy.services().store.with_digest(&entry, algorithm).await;
            }
        });
    }
}
