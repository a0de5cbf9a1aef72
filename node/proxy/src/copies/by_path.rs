//! Recognises a package on a mirror from which its client has fetched no metadata. The path identifies the package in the
//! client's other repositories, and its length and date, or its digest, confirm the match.

use http::Method;
use imirror_base::os::tasks;
use imirror_content::family::{ContentClass, ExpectedContent, VersionSelector};
use imirror_content::rules::copies::{Requirement, UpstreamResult};
use imirror_content::rules::outcome::Outcome;
use imirror_content::{Digest, Url};

use super::CopyFinder;
use crate::{ClientRequest, ProxyResponse, StoredContent};

impl CopyFinder {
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
        let mut checksums =
            self.snapshots.refreshes.checksums_by_path(&request.key, client).into_iter().map(|(_, checksum)| checksum);
        let checksum = checksums.next()?;
        // Two repositories can use one path for different files. An outdated package index cannot rule that out.
        let is_unambiguous = checksums.all(|other| other.digest == checksum.digest)
            && !self.generations.has_outdated_index(&request.key);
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
        let entry = self.copies.find_cached_entry(&request.key, by_path).await?;
        let fetch = request.to_fetch(&self.planner, needed);
        let is_same = tokio::time::timeout_at(
            request.requester.deadline(),
            self.mirror_client.mirror_has_same_file(&fetch, &entry),
        )
        .await;
        if !is_same.unwrap_or_default() {
            return None;
        }
        let stored = StoredContent::open(&self.store, entry).await?;
        let outcome = Outcome::RefreshUnmodified;
        self.responder.respond_after_revalidation(request, needed, stored, UpstreamResult::Confirmed, outcome)
    }

    /// Computes the digest of a package in the background once it is downloaded, so that it can also be found by
    /// digest.
    pub(super) fn compute_digest_after_download(&self, url: &Url, by_path: &ExpectedContent) {
        let Some(algorithm) = by_path.digest().map(Digest::algorithm) else { return };
        let store = self.store.clone();
        let key = url.key_hash();
        let download = self.downloads.find_joinable(&key);
        tasks::spawn("compute a package's digest", async move {
            if let Some(download) = download {
                download.wait_for_completion().await;
            }
            if let Ok(Some(entry)) = store.lookup(key).await {
                let _ = store.entry_with_digest(&entry, algorithm).await;
            }
        });
    }
}
