//! Serves a file for which the client has stated the digest that it expects: a package for apt, or `repomd.xml` for dnf.
//! A copy with that digest is certainly right, so upstream is not contacted.
//!
//! The digest is only a claim. It selects a copy for this client, and is never stored or compared with upstream's file.
//! If the site has no such copy, the request is handled as if it had no digest.

use std::sync::Arc;

use http::header::VIA;
use imirror_content::family::{ContentClass, DigestOrigin, ExpectedChecksum, ExpectedContent, VersionSelector};
use imirror_content::rules::copies::{Permit, Requirement, judge};
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::{Digest, KeyHash, Url};
use imirror_fetch::facts_of_entry;
use imirror_store::CacheEntry;

use super::{ObjectRequestCounter, RepositoryContent};
use crate::{ClientRequest, ProxyResponse, StoredContent};

/// The newest version of the `repomd.xml` at `url`, according to the metalink that the client has just downloaded.
#[derive(Clone)]
pub struct StatedRepomd {
    pub url: Url,
    pub digest: Digest,
}

impl RepositoryContent {
    /// Returns `None` unless the site has a copy with the digest `stated`.
    pub(super) async fn serve_by_stated_digest(
        &self,
        request: &ClientRequest,
        stated: &Digest,
    ) -> Option<ProxyResponse> {
        let url = &request.key;
        let content_key = stated.content_cache_key()?;

        // If the node's metadata lists the same digest, this is the request of any client with that metadata.
        if let Some(listed) = self.generations.current_checksum(url).filter(|it| it.digest == *stated) {
            let needed = self.requirement_of_checksum(url, ContentClass::Package, listed, DigestOrigin::Metadata);
            let is_in_site = self.site.is_available_from_peers(&content_key)
                || self.copies.find_cached_entry(url, &needed.expected).await.is_some();
            return if is_in_site { self.serve_and_count(request, &needed).await.ok() } else { None };
        }

        let needed = self.requirement_of_claim(url, ContentClass::Package, stated);
        for key in [content_key, url.key_hash()] {
            if let Some((entry, permit)) = self.find_claimed_copy(key, &needed).await
                && let Some(response) = self.serve_claimed_copy(request, entry, permit).await
            {
                // Any name can be combined with a cached digest, so only the URL's own copy shows that the package exists.
                if key == content_key {
                    self.site.count_client_request(&ObjectRequestCounter::new(&key, None));
                    return Some(response);
                }
                return self.count_request(request, &needed, key, async { Ok(response) }).await.ok();
            }
        }
        None
    }

    /// If the node's version of `repomd.xml` is the stated one, lets that count as its revalidation for this client, and
    /// serves the file if it is the requested one.
    pub async fn confirm_by_metalink(&self, request: &ClientRequest, stated: &StatedRepomd) -> Option<ProxyResponse> {
        // The clients of a proxy share one identity.
        if request.headers.contains_key(VIA) {
            return None;
        }
        let client = request.client?;
        let needed = self.requirement_of_claim(&stated.url, ContentClass::MutableMetadata, &stated.digest);
        let (entry, permit) = self.find_claimed_copy(stated.url.key_hash(), &needed).await?;
        if !self.snapshots.verifier.passes_signature_check(&stated.url, &entry).await {
            return None;
        }

        self.snapshots.refreshes.record_revalidation_for(client, &stated.url).await;
        if request.key == stated.url { self.serve_claimed_copy(request, entry, permit).await } else { None }
    }

    fn requirement_of_claim(&self, url: &Url, class: ContentClass, digest: &Digest) -> Requirement {
        let checksum = ExpectedChecksum { digest: digest.clone(), size: None };
        self.requirement_of_checksum(url, class, checksum, DigestOrigin::Request)
    }

    fn requirement_of_checksum(
        &self,
        url: &Url,
        class: ContentClass,
        checksum: ExpectedChecksum,
        origin: DigestOrigin,
    ) -> Requirement {
        let expected = ExpectedContent { class, selector: VersionSelector::Exact(checksum, origin) };
        self.planner.requirement_for(url, expected, RequestDirectives::default())
    }

    /// Returns the entry with this `key` if it has the digest in `needed`. Changes no entry.
    async fn find_claimed_copy(&self, key: KeyHash, needed: &Requirement) -> Option<(Arc<CacheEntry>, Permit)> {
        let entry = self.store.lookup(key).await.unwrap_or_default()?;
        let algorithm = needed.expected.digest()?.algorithm();
        let digest = match entry.digest.clone().filter(|digest| digest.algorithm() == algorithm) {
            Some(digest) => digest,
            None => {
                let computation = self.store.digest_of(&entry, algorithm);
                self.computed_digests.get_or_insert_async(&entry.object, computation).await.ok()?
            }
        };

        let mut copy = facts_of_entry(&entry);
        copy.version.digest = Some(&digest);
        let permit = judge(needed, copy).permit()?;
        Some((entry, permit))
    }

    async fn serve_claimed_copy(
        &self,
        request: &ClientRequest,
        entry: Arc<CacheEntry>,
        permit: Permit,
    ) -> Option<ProxyResponse> {
        let stored = StoredContent::open(&self.store, entry).await?;
        tracing::debug!(url = %request.url, "serving a copy with the digest that the client has stated");
        Some(self.responder.respond_from_cache(request, stored, permit, Outcome::Hit))
    }
}
