//! Determines what a request for repository content needs, counts the request, and replaces upstream's errors. These are
//! the first three of the five stages that `lib.rs` lists.

mod fallbacks;
mod kept;
mod stated_digest;

use std::pin::pin;
use std::sync::Arc;

use http::StatusCode;
use quick_cache::sync::Cache;

pub use stated_digest::StatedRepomd;

use imirror_base::fault::{Cause, Fault};
use imirror_cluster::site::{ObjectRequestCounter, Site};
use imirror_content::family::{ContentClass, UrlClassification, VersionSelector, package_name_with_arch};
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::copies::Requirement;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::{Digest, KeyHash};
use imirror_fetch::{
    ChecksumMismatches, FetchComponents, FetchPlanner, MirrorClient, NodeHandles, PreparedCopies, StoredCopies,
};
use imirror_snapshots::{ChecksumMismatchDecision, RepositorySnapshots, WaitingRequest};
use imirror_store::{ObjectId, Store};

use super::copies::CopyFinder;
use super::pass::Forwarder;
use super::{ClientRequest, ProxyResponse, Responder};

const COMPUTED_DIGESTS_MAX: usize = 16 * 1024;

/// Serves packages and their metadata.
pub struct RepositoryContent {
    store: Store,
    site: Site,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    checksum_mismatches: Arc<ChecksumMismatches>,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    prepared: Arc<PreparedCopies>,
    mirror_client: Arc<MirrorClient>,
    snapshots: RepositorySnapshots,
    responder: Arc<Responder>,
    forwarder: Arc<Forwarder>,
    finder: Arc<CopyFinder>,
    /// The digests of objects whose entries have none. A digest in an entry would change how other requests judge the copy.
    computed_digests: Cache<ObjectId, Digest>,
}

impl RepositoryContent {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        snapshots: RepositorySnapshots,
        responder: Arc<Responder>,
        forwarder: Arc<Forwarder>,
        finder: Arc<CopyFinder>,
    ) -> Arc<Self> {
        let NodeHandles { store, site, repos, generations, checksum_mismatches, .. } = node.clone();
        let FetchComponents { planner, copies, prepared, mirror_client, .. } = fetch.clone();
        Arc::new(Self {
            computed_digests: Cache::new(COMPUTED_DIGESTS_MAX),
            store,
            site,
            repos,
            generations,
            checksum_mismatches,
            planner,
            copies,
            prepared,
            mirror_client,
            snapshots,
            responder,
            forwarder,
            finder,
        })
    }

    /// Serves a GET or HEAD for repository content. If upstream's file does not match the checksum in the client's
    /// metadata, retries with the checksum in the newest metadata.
    pub(super) async fn serve_with_mismatch_retry(
        &self,
        request: &ClientRequest,
        classification: &UrlClassification,
    ) -> Result<ProxyResponse, Fault> {
        if classification.class == ContentClass::Package
            && let Some(digest) = &request.stated_digest
            && let Some(response) = Box::pin(self.serve_by_stated_digest(request, digest)).await
        {
            return Ok(response);
        }

        let RepositorySnapshots { requirements, metadata, .. } = &self.snapshots;
        let url = &request.key;
        let directives = RequestDirectives::from_headers(&request.headers);
        let deadline = request.requester.deadline();
        let waiting = WaitingRequest { client: request.client, named_mirror: request.named_mirror(), deadline };
        let mut needed = requirements.prepare_requirement(url, classification, waiting, directives).await;
        if needed.has_metadata_period() {
            needed = Box::pin(metadata.requirement_for_own_mirror(request.to_fetch(&self.planner, &needed))).await;
        }

        // The first attempt is skipped if a mismatch is already known.
        let mut failed_attempt = None;
        if !requirements.has_upstream_checksum_mismatch(url, &needed.expected).await {
            let response = self.serve_and_count(request, &needed).await;
            if response.is_ok() || !requirements.has_upstream_checksum_mismatch(url, &needed.expected).await {
                return response;
            }
            failed_attempt = Some(response);
        }
        let decision = requirements.decide_checksum_after_mismatch(url, &request.sources, classification, &needed);
        match Box::pin(decision).await {
            ChecksumMismatchDecision::Enforced(current) => {
                // A second attempt with the same checksum would fail in the same way.
                if current.expected.digest() == needed.expected.digest()
                    && let Some(response) = failed_attempt
                {
                    return response;
                }
                self.serve_and_count(request, &current).await
            }
            ChecksumMismatchDecision::Disputed(current) => {
                Box::pin(self.serve_despite_checksum_mismatch(request, current)).await
            }
        }
    }

    /// Serves a package for which no source has content with the expected checksum (see
    /// [`ChecksumMismatchDecision::Disputed`]).
    async fn serve_despite_checksum_mismatch(
        &self,
        request: &ClientRequest,
        mut needed: Requirement,
    ) -> Result<ProxyResponse, Fault> {
        let mut response = match self.serve_and_count(request, &needed).await {
            // A response whose length differs from the expected length is rejected before it is downloaded, so request
            // the file again and pass it through.
            Err(fault) if matches!(fault.cause, Cause::Malformed { .. }) => {
                needed.expected.selector = VersionSelector::Current;
                return self.forwarder.fetch_for_client_uncached(request, &needed).await;
            }
            response => response?,
        };
        if let Some(reader) = response.content.reader_mut() {
            reader.accept_digest_mismatch_from(&request.sources);
        }
        Ok(response)
    }

    /// Serves the content from a copy within the site, or else fetches it, and counts the request.
    async fn serve_and_count(&self, request: &ClientRequest, needed: &Requirement) -> Result<ProxyResponse, Fault> {
        let key = needed.expected.cache_lookup_key(&request.key);
        self.count_request(request, needed, key, pin!(self.serve_with_fallbacks(request, needed))).await
    }

    /// Counts a request for the object with this `key`, whose response comes from `serving`.
    async fn count_request(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        key: KeyHash,
        serving: impl Future<Output = Result<ProxyResponse, Fault>>,
    ) -> Result<ProxyResponse, Fault> {
        let site = &self.site;
        // The object is counted first, because its count decides whether a peer's copy is cached here too.
        site.count_client_request(&ObjectRequestCounter::new(&key, None));
        let response = serving.await?;
        // Only a package that exists is counted, so that invented names cannot displace real ones in the prefetch plan.
        let exists = response.status.is_success() || response.status == StatusCode::NOT_MODIFIED;
        if needed.expected.class == ContentClass::Package
            && exists
            && let Some(name) = package_name_with_arch(&request.key)
        {
            site.count_served_package(&Arc::<str>::from(name), &key);
        }
        Ok(response)
    }
}
