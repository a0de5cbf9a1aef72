//! The shared HTTP cache for non-repository content, which `other = "rfc9111"` enables. It applies the decisions in
//! `rules` to cached objects and running downloads.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::header::{CONTENT_LENGTH, DATE, IF_MATCH, IF_UNMODIFIED_SINCE, VIA};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::config::NonRepositoryContentPolicy;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_content::family::{cache_key_url, classify_url};
use imirror_content::repository::{KnownRepositories, ResolvedUrl};
use imirror_content::rules::build_files::all_cache_urls;
use imirror_content::rules::cache_control::Directives;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::{
    self, CacheDecision, FetchPurpose, FileVersion, RevalidationFailure, StoredResponse, Variants,
};
use imirror_fetch::{
    ActiveDownloads, CachingPolicy, Download, FetchComponents, FetchPlanner, FetchRequest, NodeHandles, Purger,
    Rfc9111FetchState, Rfc9111Fetcher, Rfc9111Outcome, SharedOutcome, StoredCopies,
};
use imirror_protocol::Key;
use imirror_protocol::message::{KEYS_PER_PURGE_MAX, PurgeTarget};
use imirror_protocol::wire::BoundedVec;
use imirror_store::{CacheEntry, Store};
use imirror_upstream::{RequestBody, resolve_reference, strip_hop_by_hop};

use super::pass::Forwarder;
use super::responder::outcome_of_download;
use super::{ClientRequest, ProxyResponse, Responder, StoredContent};

/// Maximum number of times that a request repeats its cache lookup because a concurrent fetch changed the cache or
/// fetched another variant. After that, the request bypasses the cache.
const CACHE_LOOKUP_ATTEMPTS_MAX: usize = 3;

/// Serves the content that belongs to no repository, and invalidates what an upload has replaced.
pub(super) struct OtherContent {
    store: Store,
    site: Site,
    repos: Arc<KnownRepositories>,
    downloads: ActiveDownloads,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    purger: Arc<Purger>,
    rfc9111: Arc<Rfc9111Fetcher>,
    responder: Arc<Responder>,
    forwarder: Arc<Forwarder>,
    /// Whether the configuration enables this cache.
    pub(super) is_cached: bool,
}

impl OtherContent {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        responder: Arc<Responder>,
        forwarder: Arc<Forwarder>,
    ) -> Arc<Self> {
        let NodeHandles { store, site, repos, downloads, clock, .. } = node.clone();
        let FetchComponents { planner, copies, purger, rfc9111, .. } = fetch.clone();
        Arc::new(Self {
            is_cached: node.options.freshness.other == NonRepositoryContentPolicy::Rfc9111,
            store,
            site,
            repos,
            downloads,
            clock,
            planner,
            copies,
            purger,
            rfc9111,
            responder,
            forwarder,
        })
    }

    pub(super) async fn serve_non_repository_content(
        &self,
        request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        let is_get_or_head = request.method == Method::GET || request.method == Method::HEAD;
        if body.is_some() || !is_get_or_head {
            return self.pass_through_and_invalidate(request, body).await;
        }
        let mut fetch = self.non_repository_fetch_for(&request);
        for _ in 0..CACHE_LOOKUP_ATTEMPTS_MAX {
            let (cached, download) = self.look_up_non_repository_content(&mut fetch).await;
            let usable = cached.clone().filter(|it| may_share_response_with(&request, &it.entry.head.headers));
            let decide = |stored: Option<StoredResponse<'_>>| {
                rules::decide_cached_response_use(&request.headers, stored, self.clock.now())
            };
            let running = download
                .as_ref()
                .filter(|download| may_share_response_with(&request, &download.object_metadata().head.headers))
                .map(|download| (download, decide(Some(as_arriving_response(download)))));
            match (decide(usable.as_ref().map(|it| as_stored_response(&it.entry))), usable, running) {
                (CacheDecision::Serve(permit), Some(stored), _) => {
                    return Ok(self.responder.respond_from_cache(&request, stored, permit, Outcome::Hit));
                }
                // A running download is newer than the cached response.
                (_, _, Some((download, CacheDecision::Serve(permit)))) => {
                    match self.responder.respond_from_running_download(
                        &request,
                        &fetch.needed.expected,
                        download,
                        permit,
                        Outcome::Collapsed,
                    ) {
                        Some(response) => return Ok(response),
                        None => break,
                    }
                }
                (CacheDecision::ServeAndValidate(permit), Some(stored), _) => {
                    if !fetch.sources.is_empty() && !self.downloads.is_downloading(&fetch.key) {
                        let fetcher = self.rfc9111.clone();
                        tasks::spawn("revalidate in the background", async move {
                            fetcher.fetch_non_repository_content(&fetch).await
                        });
                    }
                    return Ok(self.responder.respond_from_cache(&request, stored, permit, Outcome::Stale));
                }
                (CacheDecision::NotCached, ..) => return Ok(ProxyResponse::only_if_cached_miss(&request)),
                _ => {}
            }
            if request.method == Method::HEAD {
                let response = self.forwarder.pass_through(request, None).await?;
                let total = response.headers.get(CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse().ok());
                let upstream_version = FileVersion { headers: &response.headers, total, digest: None };
                // A HEAD response that contradicts the cached response invalidates the cached response (RFC 9111,
                // section 4.3.5).
                if let Some(StoredContent { entry, .. }) = cached
                    && response.status == StatusCode::OK
                    && entry.version_identifiers().definitely_differs_from(upstream_version, true)
                {
                    let _ = self.store.remove(entry.key).await;
                }
                return Ok(response);
            }
            // Pass the request through if its response cannot be shared. Do the same while a download that this request
            // cannot use is running, because a second download could not be cached.
            let is_worth_caching = cached.is_some() || !rules::is_conditional_or_partial(&request.headers);
            let may_fetch = !fetch.sources.is_empty()
                && is_worth_caching
                && !Directives::from_headers(&request.headers).has("no-store");
            if !may_fetch || download.is_some() {
                break;
            }
            if let Some(response) = self.fetch_by_rfc9111_and_respond(&request, &mut fetch, cached).await? {
                return Ok(response);
            }
        }
        self.forwarder.pass_through(request, None).await
    }

    /// Returns the cached entry for an unconditional request for `url`, and whether it could be reused.
    pub(super) async fn rfc9111_cache_decision(&self, url: &Url) -> (Option<Arc<CacheEntry>>, CacheDecision) {
        let resolved = ResolvedUrl { key: url.clone(), sources: Vec::new() };
        let mut fetch = self.planner.new_fetch(resolved, classify_url(url).expected_content(), FetchPurpose::Node);
        let entry = self.look_up_non_repository_content(&mut fetch).await.0.map(|it| it.entry);
        let decision = rules::decide_cached_response_use(
            &fetch.headers,
            entry.as_deref().map(as_stored_response),
            self.clock.now(),
        );
        (entry, decision)
    }

    /// Looks up the cached response and the running download for a request, and updates `fetch` with the variant's key
    /// and entry.
    async fn look_up_non_repository_content(
        &self,
        fetch: &mut FetchRequest,
    ) -> (Option<StoredContent>, Option<Arc<Download>>) {
        fetch.key = fetch.url.key_hash();
        let mut download = self.downloads.join_or_wait_for_commit(&fetch.key).await;
        let mut entry = self.store.lookup(fetch.key).await.unwrap_or_default();
        if let Some(variants) = entry.as_ref().and_then(|entry| Variants::from_cached_head(&entry.head)) {
            fetch.key = variants.variant_key(&fetch.url, &fetch.headers);
            download = self.downloads.join_or_wait_for_commit(&fetch.key).await;
            entry = self.store.lookup(fetch.key).await.unwrap_or_default();
        }
        let confirmed_at = entry.as_ref().map(|entry| entry.revalidated_at());
        fetch.caching = CachingPolicy::Rfc9111(Rfc9111FetchState { confirmed_at, ..Rfc9111FetchState::default() });
        let cached = match entry {
            Some(entry) => StoredContent::open(&self.store, entry).await,
            None => None,
        };
        fetch.cached = cached.as_ref().map(|it| it.entry.clone());
        (cached, download)
    }

    /// Fetches non-repository content, sharing the fetch with concurrent requests, and builds the response. Returns
    /// `None` if the caller must repeat the cache lookup.
    async fn fetch_by_rfc9111_and_respond(
        &self,
        request: &ClientRequest,
        fetch: &mut FetchRequest,
        cached: Option<StoredContent>,
    ) -> Result<Option<ProxyResponse>, Fault> {
        let client_headers = match &fetch.caching {
            CachingPolicy::Rfc9111(state) => state.client_headers.clone(),
            CachingPolicy::Repository { .. } => Arc::default(),
        };
        let SharedOutcome { outcome, has_joined } = Box::pin(self.rfc9111.fetch_non_repository_content(fetch)).await;
        let failure = match &outcome {
            Rfc9111Outcome::Unshared(_, status) => Some(RevalidationFailure::Status(*status)),
            Rfc9111Outcome::Failed(fault) if fault.is_upstream_unreachable() => Some(RevalidationFailure::Unreachable),
            _ => None,
        };
        if let (Some(failure), Some(stored)) = (failure, &cached)
            && may_share_response_with(request, &stored.entry.head.headers)
            && let Some(permit) = rules::permit_after_error(
                &request.headers,
                as_stored_response(&stored.entry),
                failure,
                self.clock.now(),
            )
        {
            return Ok(Some(self.responder.respond_from_cache(request, stored.clone(), permit, Outcome::Stale)));
        }
        let response = match outcome {
            Rfc9111Outcome::StartAgain => return Ok(None),
            Rfc9111Outcome::Failed(fault) => return Err(fault),
            Rfc9111Outcome::Bypass => return self.forwarder.pass_through(request.clone(), None).await.map(Some),
            Rfc9111Outcome::Revalidated => {
                // Look the cache entry up again, because revalidation has updated its headers.
                let Some(stored) = self.look_up_non_repository_content(fetch).await.0 else { return Ok(None) };
                let Some(permit) = as_stored_response(&stored.entry).permit_after_fetch() else { return Ok(None) };
                self.responder.respond_from_cache(request, stored, permit, Outcome::RefreshUnmodified)
            }
            Rfc9111Outcome::Downloading(download) => {
                if has_joined {
                    // The `Vary` header is known now, so check that the download is this client's variant.
                    self.look_up_non_repository_content(fetch).await;
                    if fetch.key != download.cache_key()
                        || !may_share_response_with(request, &download.object_metadata().head.headers)
                    {
                        return Ok(None);
                    }
                }
                let Some(permit) = as_arriving_response(&download).permit_after_fetch() else { return Ok(None) };
                let outcome = outcome_of_download(&download, has_joined, cached.is_some());
                let response = self.responder.respond_from_running_download(
                    request,
                    &fetch.needed.expected,
                    &download,
                    permit,
                    outcome,
                );
                let Some(response) = response else { return Ok(None) };
                response
            }
            Rfc9111Outcome::Unshared(response, _) => {
                // The uncacheable response was requested without the client's `If-Match` or `If-Unmodified-Since`. If
                // the client sent either, repeat the request so that upstream can respond with 412.
                let has_preconditions =
                    [IF_MATCH, IF_UNMODIFIED_SINCE].iter().any(|name| request.headers.contains_key(name));
                let response = if has_joined || has_preconditions { None } else { response.lock().take() };
                return Ok(Some(match response {
                    Some(response) => self.responder.pass_through_response(*response),
                    None => self.forwarder.pass_through(request.clone(), None).await?,
                }));
            }
        };
        let client_headers = std::mem::take(&mut *client_headers.lock());
        Ok(Some(add_client_specific_headers(response, client_headers)))
    }

    /// Passes a request through. A successful unsafe method invalidates the affected cache entries (RFC 9111, section
    /// 4.4).
    pub(super) async fn pass_through_and_invalidate(
        &self,
        request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        let method = request.method.clone();
        let url = request.url.clone();
        let key = request.key.clone();
        let response = self.forwarder.pass_through(request, body).await?;
        let mut invalidated =
            rules::invalidated_urls(&method, &url, response.status, &response.headers, resolve_reference);
        if !invalidated.is_empty() {
            invalidated.push(key);
        }

        let repos = &self.repos;
        let mut purged = Vec::new();
        for url in invalidated.iter().map(cache_key_url) {
            let key = repos.resolve(&url).key;
            if classify_url(&url).class.is_repository_content() {
                purged.extend(all_cache_urls(&key));
            } else if repos.is_build_file(&key) {
                // The site remembers few purges, and most of these requests are audits or new snapshots.
                for entry in all_cache_urls(&key) {
                    let is_on_peer = self.site.is_available_from_peers(&entry.key_hash());
                    if is_on_peer || self.copies.lookup_after_commit(&entry).await.is_some() {
                        purged.push(entry);
                    }
                }
            } else {
                self.rfc9111.invalidate_url_variants(&url).await;
            }
        }

        // Any client can send a request with an unsafe method, so treat the invalidation as an upstream deletion rather
        // than an operator's purge. Files that a repository still lists are kept, because their digests prove them
        // correct. Only the URL is purged, because other servers may have the same digest.
        let keys: BTreeSet<_> = purged.iter().map(|url| Key(url.key_hash().0)).collect();
        for keys in Vec::from_iter(keys).chunks(KEYS_PER_PURGE_MAX) {
            self.purger.purge_on_all_nodes(PurgeTarget::Keys(BoundedVec::truncated(keys.to_vec()))).await;
        }
        Ok(response)
    }

    /// Builds the fetch for a request. The fetch has no upstream URLs if the request headers make the response
    /// unshareable.
    fn non_repository_fetch_for(&self, request: &ClientRequest) -> FetchRequest {
        let mut headers = request.headers.clone();
        strip_hop_by_hop(&mut headers);
        let shared = rules::shareable_request_headers(&headers);
        let sources = shared.iter().map(|_| request.url.clone()).collect();
        let resolved = ResolvedUrl { key: request.key.clone(), sources };
        let expected = classify_url(&request.key).expected_content();
        let directives = RequestDirectives::from_headers(&request.headers);
        let needed = self.planner.requirement_for(&request.key, expected, directives);
        FetchRequest {
            caching: CachingPolicy::Rfc9111(Rfc9111FetchState::default()),
            headers: shared.unwrap_or(headers),
            requester: request.requester.clone(),
            ..self.planner.new_fetch_for(resolved, needed, FetchPurpose::Client)
        }
    }
}

/// Adds the response headers that are meant only for this client. `Date` and `Via` are skipped, because the node sets
/// them.
fn add_client_specific_headers(mut response: ProxyResponse, mut client_headers: HeaderMap) -> ProxyResponse {
    client_headers.remove(DATE);
    client_headers.remove(VIA);
    rules::merge_updated_headers(&mut response.headers, &client_headers);
    response
}

fn may_share_response_with(request: &ClientRequest, headers: &HeaderMap) -> bool {
    rules::is_response_shareable_with_request(&request.headers, headers)
}

fn as_stored_response(entry: &CacheEntry) -> StoredResponse<'_> {
    StoredResponse { url: &entry.url, head: &entry.head, confirmed_at: entry.revalidated_at() }
}

fn as_arriving_response(download: &Download) -> StoredResponse<'_> {
    let metadata = download.object_metadata();
    StoredResponse { url: &metadata.url, head: &metadata.head, confirmed_at: download.started }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::tests::ProxyWithUpstream;

    #[tokio::test]
    async fn entry_revalidated_since_lookup_is_not_fetched_again() {
        let lab = ProxyWithUpstream::new().await;
        lab.put_upstream_file("/page", 1);
        let other = &lab.proxy.other;
        let request = lab.client_request("/page", HeaderMap::new());
        assert_eq!(other.serve_non_repository_content(request.clone(), None).await.unwrap().status, StatusCode::OK);
        other.downloads.wait_for_running_downloads().await;
        let mut fetch = other.non_repository_fetch_for(&request);
        let (cached, _) = other.look_up_non_repository_content(&mut fetch).await;
        lab.clock.advance(Duration::from_secs(1000));
        // Simulate another request revalidating the entry after the lookup.
        other.store.mark_revalidated(&cached.as_ref().unwrap().entry);
        assert!(matches!(
            other.rfc9111.fetch_non_repository_content(&fetch).await,
            SharedOutcome { outcome: Rfc9111Outcome::StartAgain, has_joined: false }
        ));
    }
}
