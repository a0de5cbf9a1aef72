//! Turns a client request into a response, in these stages:
//!
//! 1. Classify the URL.
//! 2. Determine the expected content.
//! 3. Look the content up in the cache, and fetch it on a miss.
//! 4. Stream it to the client.
//!
//! Connections and sockets are handled by the server, which passes in a request and sends the response.

mod buffering;
mod by_digest;
mod by_path;
mod damaged;
mod fail_fast;
mod fast_path;
mod generated;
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
pub mod target;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::header::{IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, RANGE, USER_AGENT};
use http::{HeaderMap, Method, StatusCode};
use quick_cache::sync::Cache;

pub use crate::snapshots::ClientConnection;
pub use fast_path::{FastPathEntry, FastPathHit, RequestLine, RequestLineRef};
pub(crate) use generated::GeneratedCacheEntryKind;
pub use range::{BodySegment, RemainingBodySegments};
pub use response::{ProxyResponse, ResponseContent, StoredContent};

use crate::cluster::site::ObjectRequestCounter;
use crate::config;
use crate::content::Url;
use crate::family::{
    ContentClass, ExpectedContent, Family, UrlClassification, VersionSelector, classify_url, is_libostree,
    package_name_with_arch,
};
use crate::fault::{Cause, Fault};
use crate::fetch::{CachingPolicy, Download, FetchOutcome, FetchRequest, Fetcher, SharedComponents, matches_digest};
use crate::repository::ResolvedUrl;
use crate::repository::signature::MetadataSignature;
use crate::rules::packages::RequestDirectives;
use crate::rules::quirks::is_above_repository_base;
use crate::rules::{CacheDecision, FetchPurpose, carries_credentials, hops};
use crate::snapshots::{ChecksumMismatchDecision, RepositorySnapshots, ServedMetadata, SignatureOutcome};
use crate::store::{Blob, CacheEntry};
use crate::telemetry::Outcome;
use crate::upstream::{RequestBody, Requester, package_manager_user_agent};
use fail_fast::fail_fast_for_ostree;
use fast_path::FAST_PATH_ENTRIES_MAX;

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
    /// The client's unmodified request headers.
    pub headers: HeaderMap,
    /// The request line, if this is an unconditional GET whose response can be remembered for serving repeated cache
    /// hits quickly (the fast path).
    pub line: Option<RequestLine>,
    /// Identifies the client and its connection.
    pub client: Option<ClientConnection>,
    /// Makes the upstream requests for this request count as the demand of its client.
    pub requester: Requester,
}

impl ClientRequest {
    /// Returns this request without `Range`, unless it has `If-Range`. Used for content that upstream has not
    /// revalidated, because a range could then belong to another version than the bytes that the client already has.
    fn without_unconditional_range(&self) -> Self {
        let mut request = self.clone();
        if !request.headers.contains_key(IF_RANGE) {
            request.headers.remove(RANGE);
        }
        request
    }
}

/// Handles client requests. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    pub fetcher: Fetcher,
    pub snapshots: RepositorySnapshots,
    /// The prepared responses for repeated cache hits, by request line.
    fast_path_entries: Arc<Cache<RequestLine, Arc<FastPathEntry>>>,
}

type OpenedCacheEntry = Option<(Arc<CacheEntry>, Arc<Blob>)>;

impl Proxy {
    /// Returns the components that handle requests, such as the store and the upstream HTTP client.
    pub fn components(&self) -> &SharedComponents {
        self.fetcher.components()
    }

    pub fn new(components: SharedComponents) -> Self {
        let fetcher = Fetcher::new(components);
        let fast_path_entries = Arc::new(Cache::new(FAST_PATH_ENTRIES_MAX));
        Self { snapshots: RepositorySnapshots::new(fetcher.clone()), fetcher, fast_path_entries }
    }

    /// Builds the fetch for a request for repository content, assuming that nothing is cached.
    fn fetch_for(&self, request: &ClientRequest, expected: &ExpectedContent) -> FetchRequest {
        let resolved = ResolvedUrl { key: request.key.clone(), sources: request.sources.clone() };
        let mut headers = hops::cdn_loop_headers(&request.headers);
        headers.extend(package_manager_user_agent(&request.headers));
        let is_conditional = [IF_MODIFIED_SINCE, IF_NONE_MATCH].iter().any(|name| request.headers.contains_key(name));
        let (trusts_dates, requester) = (is_conditional || request.method == Method::HEAD, request.requester.clone());
        FetchRequest {
            headers,
            trusts_dates,
            requester,
            ..self.components().new_fetch(resolved, expected.clone(), FetchPurpose::Client)
        }
    }

    /// Handles a request. Errors are converted into error responses.
    pub fn handle(&self, request: ClientRequest, body: Option<RequestBody>) -> BoxFuture<'_, ProxyResponse> {
        // The future takes tens of kilobytes, which every caller would otherwise copy on its stack.
        let Some(location) = queue_redirect::location_for_dnf(&request) else {
            return Box::pin(self.respond(request, body));
        };
        let (proxy, requester) = (self.clone(), request.requester.clone());
        let handling = Box::pin(async move { proxy.respond(request, body).await });
        Box::pin(queue_redirect::redirect_while_queued(location, move || requester.is_held_back(), handling))
    }

    async fn respond(&self, request: ClientRequest, body: Option<RequestBody>) -> ProxyResponse {
        let (url, has_credentials) = (request.url.clone(), privacy::has_credentials(&request.headers));
        let is_ostree_client = request.headers.get(USER_AGENT).is_some_and(|agent| is_libostree(agent.as_bytes()));
        let handling = async {
            self.route_by_content_class(request, body)
                .await
                .unwrap_or_else(|fault| self.error_response_for_any_request(&fault, &url, has_credentials))
        };
        if is_ostree_client {
            fail_fast_for_ostree(&self.components().upstreams, &url, handling).await
        } else {
            handling.await
        }
    }

    async fn route_by_content_class(
        &self,
        request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        self.check_for_forwarding_loop(&request.headers)?;
        let mut classification = classify_url(&request.key);
        if !classification.class.is_repository_content()
            && self.components().options.generations.checksum_from_python_index_page(&request.key).is_some()
        {
            // A Python source archive cannot be recognised by its name, only by its link on an index page.
            (classification.class, classification.family) = (ContentClass::Package, Some(Family::Python));
        }
        // A request with credentials bypasses the cache and the peers.
        let has_credentials = request.headers.keys().any(carries_credentials);
        let is_get_or_head = request.method == Method::GET || request.method == Method::HEAD;
        match classification.class.is_repository_content() {
            true if is_get_or_head && !has_credentials => {
                self.serve_repository_content(&request, &classification).await?.verify_if_empty().await
            }
            false if self.components().options.freshness.other == config::NonRepositoryContentPolicy::Rfc9111 => {
                self.serve_non_repository_content(request, body).await
            }
            _ => self.pass_through_and_invalidate(request, body).await,
        }
    }

    /// Serves a GET or HEAD for repository content. If upstream's file does not match the checksum in the client's
    /// metadata, retries with the checksum in the newest metadata.
    async fn serve_repository_content(
        &self,
        request: &ClientRequest,
        classification: &UrlClassification,
    ) -> Result<ProxyResponse, Fault> {
        let (snapshots, url) = (&self.snapshots, &request.key);
        let directives = RequestDirectives::from_headers(&request.headers);
        if !directives.only_if_cached {
            snapshots.refresh_metadata_for_client(url, classification, request.client).await;
            snapshots.follow_patch_request(url);
            snapshots.prepare_imported_package(url, classification).await;
            snapshots.prepare_sharing_with_untrusted_peers(url, classification).await;
        }
        let epoch = self.components().options.generations.checksum_change_count();
        let expected = match directives.revalidate && snapshots.has_only_outdated_checksum(url, classification) {
            true => snapshots.content_expected_without_checksum(url, classification, request.client).await,
            false => snapshots.content_expected_by_client(url, classification, request.client).await,
        };
        let mut failed_attempt = None;
        if !snapshots.has_upstream_checksum_mismatch(url, &expected).await {
            let response = self.serve_from_cache_or_fetch(request, expected.clone(), epoch).await;
            if response.is_ok() || !snapshots.has_upstream_checksum_mismatch(url, &expected).await {
                return response;
            }
            failed_attempt = Some(response);
        }
        let current = snapshots
            .decide_checksum_after_mismatch(url, &request.sources, request.client, classification, &expected)
            .await;
        match (current, failed_attempt) {
            (ChecksumMismatchDecision::Enforced(current), Some(response)) if current.digest() == expected.digest() => {
                response
            }
            (ChecksumMismatchDecision::Enforced(current), _) => {
                self.serve_from_cache_or_fetch(request, current, epoch).await
            }
            (ChecksumMismatchDecision::Disputed(current), _) => {
                self.serve_despite_checksum_mismatch(request, current, epoch).await
            }
        }
    }

    /// Serves a package for which no source has content with the expected checksum (see
    /// [`ChecksumMismatchDecision::Disputed`]).
    async fn serve_despite_checksum_mismatch(
        &self,
        request: &ClientRequest,
        expected: ExpectedContent,
        epoch: u64,
    ) -> Result<ProxyResponse, Fault> {
        let mut response = match self.serve_from_cache_or_fetch(request, expected.clone(), epoch).await {
            // A response whose length differs from the expected length is rejected before it is downloaded, so request
            // the file again and pass it through.
            Err(fault) if matches!(fault.cause, Cause::Malformed { .. }) => {
                return self
                    .fetch_for_client_uncached(
                        request,
                        &ExpectedContent { selector: VersionSelector::Current, ..expected },
                    )
                    .await;
            }
            response => response?,
        };
        if let ResponseContent::Partial(reader, _) = &mut response.content {
            reader.accept_digest_mismatch_from(&request.sources);
        }
        Ok(response)
    }

    /// Serves the content from the cache or a running download, or else fetches it. `epoch` is the value of
    /// `MetadataGenerations::checksum_change_count` from before `expected` was determined.
    async fn serve_from_cache_or_fetch(
        &self,
        request: &ClientRequest,
        expected: ExpectedContent,
        epoch: u64,
    ) -> Result<ProxyResponse, Fault> {
        let (site, key) = (&self.components().site, expected.cache_lookup_key(&request.key));
        let is_package = expected.class == ContentClass::Package;
        // The object is counted first, because its count decides whether a peer's copy is cached here too.
        site.count_client_request(&ObjectRequestCounter::new(&key, None));
        let response = self.respond_from_cache_or_fetch(request, expected, epoch).await?;
        // Only a package that exists is counted, so that invented names cannot displace real ones in the prefetch plan.
        let exists = response.status.is_success() || response.status == StatusCode::NOT_MODIFIED;
        if is_package
            && exists
            && let Some(name) = package_name_with_arch(&request.key)
        {
            site.count_served_package(&Arc::<str>::from(name), &key);
        }
        Ok(response)
    }

    /// Builds the response for [`Self::serve_from_cache_or_fetch`], without counting the request.
    async fn respond_from_cache_or_fetch(
        &self,
        request: &ClientRequest,
        expected: ExpectedContent,
        epoch: u64,
    ) -> Result<ProxyResponse, Fault> {
        let directives = RequestDirectives::from_headers(&request.headers);
        if let Some(response) = self.serve_signature(request, &expected, directives).await {
            return response;
        }
        if directives.only_if_cached
            && let Some((entry, blob)) = self.open_fallback_metadata(request).await
        {
            return Ok(self.respond_from_cache(request, entry, blob, Outcome::Stale));
        }
        if let Some(response) = self.serve_open_fresh_object(request, &expected, directives, epoch) {
            return Ok(response);
        }
        let checked_at = self.components().store.entry_insertion_count();
        let download = self.running_download(request, &expected).await;
        let cached = self.open_cached_entry(request, &expected).await;
        let is_get = request.method == Method::GET;
        match (
            self.components().cache_decision(&expected, cached.as_ref().map(|(entry, _)| entry), directives),
            cached,
            download,
        ) {
            (CacheDecision::Serve, Some((entry, blob)), _) => {
                Ok(self.respond_from_cache(request, entry, blob, Outcome::Hit))
            }
            // `only-if-cached` rules out upstream, but a peer may have the content or be downloading it.
            (CacheDecision::NotCached, _, download) => {
                let (download, outcome) = match download {
                    Some(download) => (Some(download), Outcome::Collapsed),
                    None => (
                        self.fetcher.fetch_only_from_peers(&self.fetch_for(request, &expected)).await,
                        Outcome::PeerHit,
                    ),
                };
                let response =
                    download.and_then(|it| self.respond_from_running_download(request, &expected, &it, outcome));
                Ok(response.unwrap_or_else(|| ProxyResponse::only_if_cached_miss(request)))
            }
            (_, _, Some(download)) if is_get => {
                self.respond_from_download_or_upstream(request, &expected, &download, Outcome::Collapsed).await
            }
            (_, None, _) if !is_get => self.respond_to_head(request, &expected, directives).await,
            (_, cached, _) => {
                let by_path = if cached.is_none() { self.expected_content_by_path(request, &expected) } else { None };
                if let Some(by_path) = &by_path
                    && let Some(response) = self.serve_if_mirror_has_same_file(request, &expected, by_path).await
                {
                    return Ok(response);
                }
                let mut fetch = self.fetch_for(request, &expected).forcing_revalidation(directives.revalidate);
                fetch.caching = CachingPolicy::Repository { checked_at: Some(checked_at), damaged: None };

                fetch.cached = cached.as_ref().map(|(entry, _)| entry.clone());
                if let Some((entry, _)) = &cached {
                    self.components().telemetry.count_revalidation();
                    if let Some(client) = request.client.filter(|_| request.needs_body_of(entry)) {
                        fetch = self.snapshots.recheck_if_due(fetch, client);
                    }
                }
                let (outcome, has_joined) = self.snapshots.fetch(fetch).await;
                if !has_joined && cached.is_none() && expected.digest().is_none() {
                    self.check_download_against_page(request, &outcome);
                }
                let served = self.respond_with_fetch_outcome(request, &expected, cached, outcome, has_joined).await;
                if let Some(by_path) = by_path {
                    self.compute_digest_after_download(&request.key, &by_path);
                }
                served
            }
        }
    }

    /// Serves the signature that matches the client's top-level metadata, if the request is for a detached signature.
    async fn serve_signature(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        directives: RequestDirectives,
    ) -> Option<Result<ProxyResponse, Fault>> {
        let top_level = MetadataSignature::metadata_url_for_signature(&request.key)?;
        let fetch = self.fetch_for(request, expected);
        Some(match self.snapshots.find_signature(&top_level, fetch, request.client, directives).await? {
            SignatureOutcome::Paired(entry, outcome) => {
                let blob = self.components().store.open_blob(&entry).await.ok()?;
                Ok(self.respond_from_cache(request, entry, blob, outcome))
            }
            SignatureOutcome::Fetched(outcome, has_joined) => {
                self.respond_with_fetch_outcome(request, expected, None, outcome, has_joined).await
            }
        })
    }

    /// Serves a cached file that is already open and needs no revalidation, and remembers the response so that repeated
    /// requests can take the fast path.
    fn serve_open_fresh_object(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        directives: RequestDirectives,
        epoch: u64,
    ) -> Option<ProxyResponse> {
        let hot = self.components().store.lookup_open_object(&request.key.key_hash())?;
        if self.snapshots.checks_signature_of(&request.key)
            || !matches_digest(&hot.entry, expected)
            || self.components().cache_decision(expected, Some(&hot.entry), directives) != CacheDecision::Serve
        {
            return None;
        }
        let response = self.respond_from_cache(request, hot.entry.clone(), hot.blob.clone(), Outcome::Hit);
        // Do not remember the response for other clients if the right content for this URL depends on which metadata
        // the client has.
        if request.line.is_some()
            && !self.components().options.generations.has_conflicting_checksums(&request.key)
            && self.components().options.generations.unconfirmed_checksum(&request.key).is_none()
            && !is_above_repository_base(&request.key)
        {
            self.cache_fast_path_entry(request, expected, &hot, &response, epoch);
        }
        Some(response)
    }

    /// Serves `download`, or else bypasses the cache. A download can have changed to a source that this client must not
    /// read since it was chosen.
    async fn respond_from_download_or_upstream(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        download: &Arc<Download>,
        outcome: Outcome,
    ) -> Result<ProxyResponse, Fault> {
        if let Some(response) = self.respond_from_running_download(request, expected, download, outcome) {
            return Ok(response);
        }
        self.fetch_for_client_uncached(request, expected).await
    }

    /// Returns the running download of the expected content, if any.
    async fn running_download(&self, request: &ClientRequest, expected: &ExpectedContent) -> Option<Arc<Download>> {
        let (key, url_key) = (expected.cache_lookup_key(&request.key), request.key.key_hash());
        let download = self.components().downloads.join_or_wait_for_commit(&key).await;
        let download = download.filter(|download| download.admits(request.as_reader(expected)));
        if download.is_some() || key == url_key {
            return download;
        }
        // A download of the same URL may be for another version of the file, so compare the digests.
        let download = self.components().downloads.join_or_wait_for_commit(&url_key).await;
        download.filter(|download| download.object_metadata().digest.as_ref() == expected.digest())
    }

    /// Looks up and opens the cached object. A cache error counts as a miss.
    async fn open_cached_entry(&self, request: &ClientRequest, expected: &ExpectedContent) -> OpenedCacheEntry {
        let entry = self.components().find_cached_and_link_url(&request.key, expected).await?;
        if !self.snapshots.passes_signature_check(&request.key, &entry).await {
            return None;
        }
        let blob = self.components().store.open_blob(&entry).await.ok()?;
        Some((entry, blob))
    }

    /// Builds the response from the outcome of a fetch. `cached` is the version that was cached before the
    /// fetch.
    async fn respond_with_fetch_outcome(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        cached: OpenedCacheEntry,
        fetch_outcome: FetchOutcome,
        has_joined: bool,
    ) -> Result<ProxyResponse, Fault> {
        if self.contradicts_client_metadata(request, expected, &fetch_outcome).await {
            return self.fetch_for_client_uncached(request, expected).await;
        }
        let was_cached = cached.is_some();
        let respond_with_cached = async |request: &ClientRequest, cached: OpenedCacheEntry, outcome| {
            // If nothing was cached before the fetch, look again. The fetch may have cached the file from a peer, or
            // together with new repository metadata.
            let found = if cached.is_some() { cached } else { self.open_cached_entry(request, expected).await };
            match found {
                Some((entry, blob)) => Ok(self.respond_from_cache(request, entry, blob, outcome)),
                // The object has been evicted or purged since the fetch.
                None => self.fetch_for_client_uncached(request, expected).await,
            }
        };
        match fetch_outcome {
            FetchOutcome::Downloading(download) => {
                let outcome = outcome_of_download(&download, has_joined, was_cached);
                self.respond_from_download_or_upstream(request, expected, &download, outcome).await
            }
            FetchOutcome::Revalidated => respond_with_cached(request, cached, Outcome::RefreshUnmodified).await,
            FetchOutcome::UpstreamOlder => {
                respond_with_cached(&request.without_unconditional_range(), cached, Outcome::RefreshUnmodified).await
            }
            FetchOutcome::Replaced(_) => respond_with_cached(request, None, Outcome::RefreshModified).await,
            FetchOutcome::AlreadyStored => respond_with_cached(request, None, Outcome::Collapsed).await,
            FetchOutcome::Stale(fault) => {
                tracing::debug!(url = %request.url, %fault, "served from the cache because upstream is not responding");
                let cached = self.open_fallback_metadata(request).await.or(cached);
                respond_with_cached(&request.without_unconditional_range(), cached, Outcome::Stale).await
            }
            FetchOutcome::SmallResponse(response) => Ok(self.forward_buffered_response(request, &response)),
            FetchOutcome::Unshared(response, _) => {
                // The response can be used only if it has the whole content and this client did not request a range.
                let response = response.lock().take().filter(|response| response.status != StatusCode::PARTIAL_CONTENT);
                match response.filter(|_| !request.headers.contains_key(RANGE)) {
                    Some(response) => self.uncached_repository_response(request, expected, *response),
                    None => self.fetch_for_client_uncached(request, expected).await,
                }
            }
            FetchOutcome::Failed(fault) => Err(fault),
        }
    }

    /// Returns whether `outcome` would serve a copy that upstream has not revalidated and whose digest differs from the
    /// digest in the client's metadata.
    async fn contradicts_client_metadata(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        outcome: &FetchOutcome,
    ) -> bool {
        let peer_copy = match outcome {
            FetchOutcome::Stale(_) | FetchOutcome::UpstreamOlder => None,
            FetchOutcome::Downloading(download) if download.is_copy_of_cached_file() => Some(download),
            _ => return false,
        };
        let Some(listed_digest) = self.snapshots.advisory_package_digest(&request.key, expected, request.client).await
        else {
            return false;
        };
        let actual = match (peer_copy, self.components().find_cached_entry(&request.key, expected).await) {
            (Some(download), _) => download.object_metadata().digest.clone(),
            (None, Some(entry)) => self
                .components()
                .store
                .entry_with_digest(&entry, listed_digest.algorithm())
                .await
                .ok()
                .and_then(|entry| entry.digest.clone()),
            (None, None) => None,
        };
        actual.is_some_and(|actual| actual.algorithm() == listed_digest.algorithm() && actual != listed_digest)
    }

    /// Records the top-level metadata that a client receives, because the client's next requests will refer to that
    /// version.
    fn record_served_metadata(&self, request: &ClientRequest, status: StatusCode, top_level: ServedMetadata<'_>) {
        if request.method == Method::GET && (status.is_success() || status == StatusCode::NOT_MODIFIED) {
            self.snapshots.record_metadata_served_to_client(request.client, &request.key, top_level);
        }
    }

    pub(crate) fn error_response(&self, fault: &Fault, subject: &Url) -> ProxyResponse {
        self.components().telemetry.count_and_record_failure(self.components().clock.now(), subject.as_str(), fault);
        ProxyResponse::from_fault(fault, subject.as_str(), &self.components().options.name)
    }

    /// Checks the request headers for a forwarding loop.
    ///
    /// # Errors
    /// Returns `ForwardingLoop` if the request is in a loop.
    pub fn check_for_forwarding_loop(&self, headers: &HeaderMap) -> Result<(), Fault> {
        self.components().hops.check_for_loop(headers, |name| self.components().site.has_peer_named(name))
    }
}

/// Returns how a request that reads `download` after a fetch is counted and logged.
fn outcome_of_download(download: &Download, has_joined: bool, was_cached: bool) -> Outcome {
    match (has_joined, was_cached) {
        (true, _) => Outcome::Collapsed,
        (false, _) if download.source_peer().is_some() => Outcome::PeerHit,
        (false, true) => Outcome::RefreshModified,
        (false, false) => Outcome::Miss,
    }
}

#[cfg(test)]
mod tests;
