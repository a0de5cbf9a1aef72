//! Turns a client request into a response. The server handles connections and sockets, and calls [`Proxy::handle`].
//!
//! `route_by_content_class` classifies the URL and chooses one of four paths:
//!
//! * Repository content, such as packages and their metadata, takes the five stages below.
//! * A file in a build repository, such as Maven's, goes to `build_files.rs` and then through the same stages.
//! * Other content is cached by `rfc9111.rs`, if the configuration enables that.
//! * All remaining requests, such as those for packages with credentials, are forwarded uncached by `pass.rs`.
//!
//! Each stage adds one thing and calls the next. The first two are in this file, and the others are in `copies.rs`.
//!
//! 1. `serve_with_mismatch_retry` determines the request's [`Requirement`], and retries after a checksum mismatch.
//!    If the client has stated a digest, `stated_digest.rs` first looks for a copy that has it.
//! 2. `serve_and_count` counts the request, so that the site knows which files are popular.
//! 3. `serve_with_fallbacks` replaces an upstream error with a likely copy from within the site.
//! 4. `look_up_and_serve` looks for a stored copy or a running download. A hit ends here.
//! 5. `fetch_and_serve` revalidates the stored copy, or fetches the file from a peer or from upstream.
//!
//! The last two stages serve a running download through `unfinished.rs`, which forwards a range if the file is incomplete.

mod buffering;
mod build_files;
mod by_digest;
mod by_path;
mod copies;
mod damaged;
mod fail_fast;
mod fast_path;
mod generated;
pub mod hook_target;
mod kept;
mod operator;
mod outage;
mod page_claims;
mod pass;
pub mod privacy;
mod queue_redirect;
pub mod range;
pub mod read_ahead;
mod response;
mod rfc9111;
mod select;
pub mod spelling;
mod stated_digest;
pub mod target;
mod unfinished;

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::header::{IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, RANGE, USER_AGENT};
use http::{HeaderMap, Method, StatusCode};

pub use crate::snapshots::ClientConnection;
pub use fast_path::{FastPathCache, FastPathEntry, FastPathHit, RequestLine, RequestLineRef};
pub(crate) use generated::GeneratedCacheEntryKind;
pub use range::{BodySegment, RemainingBodySegments};
pub use response::{ProxyResponse, ResponseContent, StoredContent};
pub(crate) use stated_digest::StatedRepomd;

use crate::cluster::site::{ObjectRequestCounter, Site};
use crate::config;
use crate::content::{Digest, KeyHash, Url};
use crate::family::{
    ContentClass, Family, UrlClassification, VersionSelector, classify_url, is_libostree, package_name_with_arch,
};
use crate::fault::{Cause, Fault};
use crate::fetch::{
    ActiveDownloads, ChecksumMismatches, ConcurrentVersions, DelayedUpdates, Download, DownloadStarter,
    FetchComponents, FetchPlanner, FetchRequest, MirrorClient, NodeHandles, PeerFetcher, Purger, Rfc9111Fetcher,
    StoredCopies,
};
use crate::os::clock::Clock;
use crate::repository::{KnownRepositories, MetadataGenerations, ResolvedUrl};
use crate::rules::build_files::own_label;
use crate::rules::copies::{Permit, Requirement};
use crate::rules::hops::NodeHeaderIdentity;
use crate::rules::packages::RequestDirectives;
use crate::rules::{FetchPurpose, carries_credentials, hops, may_select_content};
use crate::snapshots::{ChecksumMismatchDecision, RepositorySnapshots, ServedMetadata, WaitingRequest};
use crate::store::Store;
use crate::telemetry::{Outcome, Telemetry};
use crate::upstream::{HostHealth, RequestBody, Requester, UplinkChecks, UpstreamClient, package_manager_user_agent};
use fail_fast::fail_fast_for_ostree;
use stated_digest::ComputedDigests;

/// A client request whose target has been resolved to a cache key and upstream URLs.
#[derive(Clone)]
pub struct ClientRequest {
    pub method: Method,
    /// The upstream URL that is used if the request is not for repository content.
    pub url: Url,
    /// The canonical URL under which the content is cached.
    pub key: Url,
    /// All URLs of the same content, in order of preference.
    pub sources: Vec<Url>,
    /// Whether the client has named the server of `url`, and not a repository, an alias or a mirror list.
    pub names_mirror: bool,
    /// The client's unmodified request headers.
    pub headers: HeaderMap,
    /// The request line, if this is an unconditional GET whose response can be remembered for serving repeated cache
    /// hits quickly (the fast path).
    pub line: Option<RequestLine>,
    /// Identifies the client and its connection.
    pub client: Option<ClientConnection>,
    /// The digest that the client expects of a package or of `repomd.xml`, if it has stated one.
    pub stated_digest: Option<Digest>,
    /// Whether a confirmation counts only if it is requested after this request has arrived. This is set for the
    /// metadata that a hook requests.
    pub needs_new_confirmation: bool,
    /// Attributes the resulting upstream requests to this client.
    pub requester: Requester,
}

impl ClientRequest {
    fn named_mirror(&self) -> Option<&Url> {
        if self.names_mirror { Some(&self.url) } else { None }
    }

    /// Returns this request without its `Range` if the copy is stale and `If-Range` is absent. See [`Permit::is_stale`].
    fn limited_by(&self, permit: Permit) -> Cow<'_, Self> {
        let mut request = Cow::Borrowed(self);
        if permit.is_stale() && self.headers.contains_key(RANGE) && !self.headers.contains_key(IF_RANGE) {
            request.to_mut().headers.remove(RANGE);
        }
        request
    }
}

/// Handles client requests. Cheap to clone.
#[derive(Clone)]
pub struct Proxy(Arc<ProxyInner>);

struct ProxyInner {
    name: String,
    freshness: config::Freshness,
    store: Store,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    uplink_checks: Arc<UplinkChecks>,
    site: Site,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    checksum_mismatches: Arc<ChecksumMismatches>,
    delayed_updates: Arc<DelayedUpdates>,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    purger: Arc<Purger>,
    starter: Arc<DownloadStarter>,
    concurrent_versions: Arc<ConcurrentVersions>,
    peers: Arc<PeerFetcher>,
    mirror_client: Arc<MirrorClient>,
    rfc9111: Arc<Rfc9111Fetcher>,
    snapshots: RepositorySnapshots,
    fast_path: FastPathCache,
    computed_digests: ComputedDigests,
}

impl Proxy {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, snapshots: RepositorySnapshots) -> Self {
        Self(Arc::new(ProxyInner {
            name: node.options.name.clone(),
            freshness: node.options.freshness.clone(),
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            uplink_checks: node.upstream.uplink_checks.clone(),
            site: node.site.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            delayed_updates: node.delayed_updates.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
            planner: fetch.planner.clone(),
            copies: fetch.copies.clone(),
            purger: fetch.purger.clone(),
            starter: fetch.starter.clone(),
            concurrent_versions: fetch.concurrent_versions.clone(),
            peers: fetch.peers.clone(),
            mirror_client: fetch.mirror_client.clone(),
            rfc9111: fetch.rfc9111.clone(),
            fast_path: FastPathCache::new(node, snapshots.refreshes.clone()),
            snapshots,
            computed_digests: ComputedDigests::default(),
        }))
    }

    pub fn fast_path(&self) -> &FastPathCache {
        &self.0.fast_path
    }

    /// Builds the fetch for a request for repository content, assuming that nothing is cached.
    fn fetch_for(&self, request: &ClientRequest, needed: &Requirement) -> FetchRequest {
        let resolved = ResolvedUrl { key: request.key.clone(), sources: request.sources.clone() };
        let mut headers = hops::cdn_loop_headers(&request.headers);
        headers.extend(package_manager_user_agent(&request.headers));
        let is_conditional = [IF_MODIFIED_SINCE, IF_NONE_MATCH].iter().any(|name| request.headers.contains_key(name));
        let trusts_dates = is_conditional || request.method == Method::HEAD;
        let requester = request.requester.clone();
        let fetch = self.0.planner.new_fetch_for(resolved, needed.clone(), FetchPurpose::Client);
        let stated_digest = request.stated_digest.clone();
        let is_for_hook = request.needs_new_confirmation;
        FetchRequest {
            headers,
            trusts_dates,
            requester,
            stated_digest,
            is_for_hook,
            ..fetch.for_client_of(request.named_mirror())
        }
    }

    /// Handles a request. Errors are converted into error responses.
    pub fn handle(&self, request: ClientRequest, body: Option<RequestBody>) -> BoxFuture<'_, ProxyResponse> {
        // The future is boxed because it takes tens of kilobytes, which every caller would copy on its stack.
        let Some(location) = queue_redirect::location_for_dnf(&request) else {
            return Box::pin(self.respond(request, body));
        };
        // dnf would time out while its download is queued, so it is redirected to the same URL in the meantime.
        let proxy = self.clone();
        let requester = request.requester.clone();
        let handling = Box::pin(async move { proxy.respond(request, body).await });
        Box::pin(queue_redirect::redirect_while_queued(location, move || requester.is_held_back(), handling))
    }

    /// Routes the request, and converts a failure into an error response.
    async fn respond(&self, request: ClientRequest, body: Option<RequestBody>) -> ProxyResponse {
        let url = request.url.clone();
        let has_credentials = privacy::has_credentials(&request.headers);
        let is_ostree_client = request.headers.get(USER_AGENT).is_some_and(|agent| is_libostree(agent.as_bytes()));
        let handling = pin!(async {
            self.route_by_content_class(request, body)
                .await
                .unwrap_or_else(|fault| self.error_response_for_any_request(&fault, &url, has_credentials))
        });
        if is_ostree_client { fail_fast_for_ostree(&self.0.host_health, &url, handling).await } else { handling.await }
    }

    /// Chooses among the four paths that are listed at the top of this file.
    async fn route_by_content_class(
        &self,
        request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        self.check_for_forwarding_loop(&request.headers)?;
        // A client must not read or replace a cache entry whose key the node has made up.
        if own_label(request.key.as_str()).is_some() {
            return self.pass_through(request, body).await;
        }
        let mut classification = classify_url(&request.key);
        if !classification.class.is_repository_content()
            && self.0.generations.checksum_from_python_index_page(&request.key).is_some()
        {
            // A Python source archive cannot be recognised by its name, only by its link on an index page.
            classification.class = ContentClass::Package;
            classification.family = Some(Family::Python);
        }
        // A request with credentials or an unknown header bypasses the cache and the peers. A registry responds only to
        // a token, so a request without one needs the node's.
        let is_personal =
            if classification.family == Some(Family::Containers) { carries_credentials } else { may_select_content };
        let is_get_or_head = request.method == Method::GET || request.method == Method::HEAD;
        let personal_header = request.headers.keys().find(|name| is_personal(name));
        let is_cacheable_request = is_get_or_head && personal_header.is_none();
        let is_download = classification.class.is_repository_content() || self.0.repos.is_build_file(&request.key);
        if let Some(name) = personal_header.filter(|name| is_download && !carries_credentials(name)) {
            tracing::info!(url = %request.url, "a request bypasses the cache, because it has the unknown header {name}");
        }
        if classification.family != Some(Family::Python) && self.0.repos.is_build_file(&request.key) {
            if is_cacheable_request {
                return Box::pin(self.serve_build_file(request)).await;
            }
            return self.pass_through_and_invalidate(request, body).await;
        }
        if classification.class.is_repository_content() {
            if is_cacheable_request {
                return self.serve_with_mismatch_retry(&request, &classification).await?.verify_if_empty().await;
            }
        } else if self.0.freshness.other == config::NonRepositoryContentPolicy::Rfc9111 {
            return self.serve_non_repository_content(request, body).await;
        }
        self.pass_through_and_invalidate(request, body).await
    }

    /// Serves a GET or HEAD for repository content. If upstream's file does not match the checksum in the client's
    /// metadata, retries with the checksum in the newest metadata.
    async fn serve_with_mismatch_retry(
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

        let RepositorySnapshots { requirements, metadata, .. } = &self.0.snapshots;
        let url = &request.key;
        let directives = RequestDirectives::from_headers(&request.headers);
        let deadline = request.requester.deadline();
        let waiting = WaitingRequest { client: request.client, named_mirror: request.named_mirror(), deadline };
        let mut needed = requirements.prepare_requirement(url, classification, waiting, directives).await;
        if needed.has_metadata_period() {
            needed = Box::pin(metadata.requirement_for_own_mirror(self.fetch_for(request, &needed))).await;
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
            ChecksumMismatchDecision::Disputed(current) => self.serve_despite_checksum_mismatch(request, current).await,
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
                return self.fetch_for_client_uncached(request, &needed).await;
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
        let site = &self.0.site;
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

    /// Records the top-level metadata that a client receives, because the client's next requests will refer to that
    /// version.
    fn record_served_metadata(&self, request: &ClientRequest, status: StatusCode, top_level: ServedMetadata<'_>) {
        // After a failed refresh, apt tries to resume even a complete file. It keeps that file if the response is 416.
        let client_has_version = matches!(status, StatusCode::NOT_MODIFIED | StatusCode::RANGE_NOT_SATISFIABLE);
        if request.method == Method::GET && (status.is_success() || client_has_version) {
            self.0.snapshots.refreshes.record_metadata_served_to_client(request.client, &request.key, top_level);
        }
    }

    pub(crate) fn error_response(&self, fault: &Fault, subject: &Url) -> ProxyResponse {
        self.0.telemetry.count_and_record_failure(self.0.clock.now(), subject.as_str(), fault);
        ProxyResponse::from_fault(fault, subject.as_str(), &self.0.name)
    }

    /// Checks the request headers for a forwarding loop.
    ///
    /// # Errors
    /// Returns `ForwardingLoop` if the request is in a loop.
    pub fn check_for_forwarding_loop(&self, headers: &HeaderMap) -> Result<(), Fault> {
        self.0.hops.check_for_loop(headers, |name| self.0.site.has_peer_named(name))
    }
}

/// Returns how a request that reads `download` after a fetch is counted and logged.
fn outcome_of_download(download: &Download, has_joined: bool, was_cached: bool) -> Outcome {
    if has_joined {
        Outcome::Collapsed
    } else if download.source_peer().is_some() {
        Outcome::PeerHit
    } else if was_cached {
        Outcome::RefreshModified
    } else {
        Outcome::Miss
    }
}

#[cfg(test)]
mod tests;
