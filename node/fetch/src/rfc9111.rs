//! Applies the RFC 9111 rules for a shared cache to upstream responses. A response revalidates the cached response, is
//! cached itself, or goes only to the client that requested it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use http::{HeaderMap, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::entropy;
use imirror_content::family::ContentClass;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::{self, AddedVariant, CachedResponseHead, RequestResponseTimes, Variants};
use imirror_content::{KeyHash, Url};
use imirror_store::{CacheEntry, NewObjectMetadata, Store};
use imirror_telemetry::Telemetry;
use imirror_upstream::UpstreamResponse;
use quick_cache::sync::Cache;

use super::mirror_client::{MirrorClient, MirrorResponse, discard_partial_download, find_resumable_download};
use super::outcome::{TakeOnce, new_take_once_cell};
use super::pending::PendingFetches;
use super::prefetch::copy_into_cache;
use super::start::DownloadStarter;
use super::{
    ActiveDownloads, CachingPolicy, Download, DownloadParameters, DownloadSource, FetchRequest, NodeHandles,
    Rfc9111FetchState, SharedFetchKey, SharedOutcome,
};

/// Maximum number of URLs that are remembered as having unshareable responses.
const UNSHAREABLE_URLS_MAX: usize = 8192;

/// The result of a fetch of non-repository content.
#[derive(Clone)]
pub enum Rfc9111Outcome {
    /// The response is being cached.
    Downloading(Arc<Download>),
    /// The cached response is current, and its headers have been updated.
    Revalidated,
    /// The cache has changed, or the response was of no use. The caller must start again with a cache lookup.
    StartAgain,
    /// A response that must not be cached or shared, and its status. It belongs to the request that was sent upstream.
    Unshared(TakeOnce<UpstreamResponse>, StatusCode),
    /// The request cannot share the pending fetch, and must be passed through.
    Bypass,
    Failed(Fault),
}

impl Rfc9111Outcome {
    fn for_single_client(response: impl Into<Box<UpstreamResponse>>) -> Self {
        let response = response.into();
        let status = response.status;
        Self::Unshared(new_take_once_cell(response), status)
    }
}

/// Fetches content that is not part of a package repository.
pub struct Rfc9111Fetcher {
    store: Store,
    downloads: ActiveDownloads,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    starter: Arc<DownloadStarter>,
    mirror_client: Arc<MirrorClient>,
    pending: PendingFetches<Rfc9111Outcome>,
    /// Cache keys whose responses turned out not to be shareable between clients.
    unshareable_keys: Cache<KeyHash, ()>,
    /// Held while a response is added to or removed from the cache.
    lock: tokio::sync::Mutex<()>,
}

impl Rfc9111Fetcher {
    pub(super) fn new(
        node: &NodeHandles,
        starter: &Arc<DownloadStarter>,
        mirror_client: &Arc<MirrorClient>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            downloads: node.downloads.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            starter: starter.clone(),
            mirror_client: mirror_client.clone(),
            pending: PendingFetches::default(),
            unshareable_keys: Cache::new(UNSHAREABLE_URLS_MAX),
            lock: tokio::sync::Mutex::default(),
        })
    }

    /// Fetches non-repository content according to RFC 9111, or joins a pending fetch of the same URL and variant.
    pub async fn fetch_non_repository_content(self: &Arc<Self>, fetch: &FetchRequest) -> SharedOutcome<Rfc9111Outcome> {
        let CachingPolicy::Rfc9111(state) = fetch.caching.clone() else {
            return SharedOutcome::own(Rfc9111Outcome::Bypass);
        };
        let shared = self.pending.join(SharedFetchKey::Content(fetch.key), fetch);
        let joined = shared.joined().cloned();
        if joined.as_ref().is_some_and(|joined| {
            fetch.cannot_share_response_with(joined) || self.unshareable_keys.get(&fetch.key).is_some()
        }) {
            return SharedOutcome::joined(Rfc9111Outcome::Bypass);
        }
        let fetcher = self.clone();
        let request = fetch.clone();
        let work = async move {
            if fetcher.has_changed_since_lookup(&request, &state).await {
                return Rfc9111Outcome::StartAgain;
            }
            let slot = match request.take_slot(fetcher.downloads.slots()) {
                Ok(slot) => slot,
                Err(fault) => return Rfc9111Outcome::Failed(fault),
            };
            let outcome = fetcher.request_non_repository_content(&request, &state).await;
            if let Rfc9111Outcome::Downloading(download) = &outcome {
                download.hold_slot(slot);
            }
            outcome
        };
        let outcome = shared.run(work.boxed()).map(|outcome| outcome.unwrap_or_else(Rfc9111Outcome::Failed));
        if joined.is_none() || fetch.cached.is_some() {
            return SharedOutcome { outcome: outcome.await, has_joined: joined.is_some() };
        }
        // If the other request's response does not arrive in time, record the URL as unshareable. Later requests for
        // the URL then go upstream without waiting for each other, until a response turns out to be cacheable.
        let outcome = tokio::time::timeout_at(fetch.requester.deadline(), outcome).await;
        if outcome.is_err() {
            self.unshareable_keys.insert(fetch.key, ());
        }
        SharedOutcome::joined(outcome.unwrap_or(Rfc9111Outcome::Bypass))
    }

    /// Returns whether another fetch has obtained a response since the caller's cache lookup.
    async fn has_changed_since_lookup(&self, fetch: &FetchRequest, state: &Rfc9111FetchState) -> bool {
        let is_downloading = self.downloads.is_downloading(&fetch.key);
        let stored = self.store.lookup(fetch.key).await.unwrap_or_default();
        is_downloading || stored.is_some_and(|entry| Some(entry.revalidated_at()) > state.confirmed_at)
    }

    async fn request_non_repository_content(&self, fetch: &FetchRequest, state: &Rfc9111FetchState) -> Rfc9111Outcome {
        if fetch.cached.is_some() {
            self.telemetry.count_revalidation();
        }
        let Some(source) = fetch.sources.first() else {
            return Rfc9111Outcome::Failed(Fault::internal("no upstream URL is known for this file"));
        };
        match self
            .mirror_client
            .fetch_from_mirror(fetch, source, find_resumable_download(&self.store, fetch).await)
            .await
        {
            Ok(received) => self.evaluate_response_by_rfc9111(fetch, state, received).await,
            Err(fault) => Rfc9111Outcome::Failed(fault),
        }
    }

    /// Invalidates all cached variants of a URL, and prevents pending responses for it from being cached.
    pub async fn invalidate_url_variants(&self, url: &Url) {
        let key = url.key_hash();
        let _guard = self.lock.lock().await;
        for pending in self.pending.requests_where(|fetch| fetch.url == *url) {
            if let CachingPolicy::Rfc9111(state) = &pending.caching {
                state.is_invalidated.store(true, Ordering::Relaxed);
            }
        }
        self.downloads.stop_caching_download(&key);
        // The list of `Vary` variants is cached under the URL's own cache key, so removing that entry makes all
        // variants unreachable.
        let _ = self.store.remove(key).await;
    }

    /// Evaluates an upstream response according to RFC 9111.
    async fn evaluate_response_by_rfc9111(
        &self,
        fetch: &FetchRequest,
        state: &Rfc9111FetchState,
        mut received: MirrorResponse,
    ) -> Rfc9111Outcome {
        let MirrorResponse { response, exchange, .. } = &mut received;
        // `Expires` is relative to `Date`, so add that header if it is missing.
        rules::ensure_date_header(&mut response.headers, exchange.responded_at);
        let outcome = if response.status == StatusCode::NOT_MODIFIED
            && let Some(entry) = &fetch.cached
        {
            self.apply_not_modified_response(fetch, state, entry, &response.headers, *exchange).await
        } else {
            self.download_if_shareable(fetch, state, received).await
        };
        match &outcome {
            Rfc9111Outcome::Unshared(..) if !fetch.has_credentials() => self.unshareable_keys.insert(fetch.key, ()),
            Rfc9111Outcome::Downloading(_) | Rfc9111Outcome::Revalidated => {
                self.unshareable_keys.remove(&fetch.key);
            }
            _ => {}
        }
        outcome
    }

    /// Applies a 304 response to the cached entry, and removes the entry if its new headers make it uncacheable. A
    /// response to a request with credentials never removes the entry, because that response does not apply to other
    /// clients.
    async fn apply_not_modified_response(
        &self,
        fetch: &FetchRequest,
        state: &Rfc9111FetchState,
        entry: &Arc<CacheEntry>,
        headers: &HeaderMap,
        exchange: RequestResponseTimes,
    ) -> Rfc9111Outcome {
        let mut client_headers = rules::client_specific_headers(headers);
        let shared_headers = if fetch.has_credentials() {
            client_headers.extend(rules::headers_for_caching(headers, exchange));
            rules::freshness_headers(headers)
        } else {
            headers.clone()
        };
        *state.client_headers.lock() = client_headers;
        let head = CachedResponseHead {
            status: entry.head.status,
            headers: rules::headers_after_revalidation(&entry.head.headers, &shared_headers, exchange),
        };
        let storable = rules::check_storable(&fetch.headers, head.status, &head.headers);
        if storable.is_err() && fetch.has_credentials() {
            return Rfc9111Outcome::Revalidated;
        }
        let _guard = self.lock.lock().await;
        let existing = self.store.lookup(entry.key).await.unwrap_or_default();
        if state.is_invalidated.load(Ordering::Relaxed)
            || existing.is_none_or(|existing| existing.object != entry.object)
        {
            return Rfc9111Outcome::StartAgain;
        }
        if let Err(reason) = storable {
            tracing::debug!(url = %fetch.url, ?reason, "removing the file from the cache because it is no longer cacheable");
            let _ = self.store.remove(entry.key).await;
            return Rfc9111Outcome::StartAgain;
        }
        self.store.mark_revalidated_with_head(entry, head).await;
        Rfc9111Outcome::Revalidated
    }

    /// Starts a download from a full or resumed response, unless the response must not be shared.
    async fn download_if_shareable(
        &self,
        fetch: &FetchRequest,
        state: &Rfc9111FetchState,
        received: MirrorResponse,
    ) -> Rfc9111Outcome {
        let MirrorResponse { response, partial: mut resumed, exchange } = received;
        let is_resumed = resumed.is_some();
        let status = if is_resumed { StatusCode::OK } else { response.status };
        let unshared = |response| {
            if is_resumed {
                // The node requested this range to resume a download, but the client needs the whole file.
                Rfc9111Outcome::StartAgain
            } else {
                Rfc9111Outcome::for_single_client(response)
            }
        };
        // Keep the cached response after a server error, because it may be served stale.
        if fetch.cached.is_some() && status.is_server_error() {
            return unshared(response);
        }
        let storable = rules::check_storable(&fetch.headers, status, &response.headers);
        let framing_check =
            if response.body.has_body_framing() { Ok(()) } else { Err(rules::NotCachedReason::WithoutEnd) };
        if let Err(reason) = storable.and(framing_check) {
            tracing::debug!(url = %fetch.url, ?reason, "not cached");
            let replaced = status.is_success() || matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE);
            if fetch.cached.is_some() && replaced && !fetch.has_credentials() {
                let _ = self.store.remove(fetch.key).await;
            }
            if let Some(partial) = resumed {
                discard_partial_download(partial).await;
            }
            return unshared(response);
        }
        let _guard = self.lock.lock().await;
        if state.is_invalidated.load(Ordering::Relaxed) {
            return unshared(response);
        }
        let key = match self.register_vary_variant(fetch, &response.headers).await {
            Ok(key) => key,
            Err(fault) => {
                tracing::info!(url = %fetch.url, %fault, "forwarding the response without caching it");
                return unshared(response);
            }
        };
        if let Some(partial) = resumed.take_if(|partial| partial.metadata().key != key) {
            discard_partial_download(partial).await;
            return Rfc9111Outcome::StartAgain;
        }
        self.downloads.wait_while_starting(&key).await;
        if self.downloads.is_downloading(&key) {
            return unshared(response);
        }
        let head = CachedResponseHead { status, headers: rules::headers_for_caching(&response.headers, exchange) };
        let metadata =
            NewObjectMetadata::new(fetch.url.clone(), key, ContentClass::Other, head, response.body.length());
        *state.client_headers.lock() = rules::client_specific_headers(&response.headers);
        let source = DownloadSource::Upstream(Box::new(response));
        let headers = fetch.request_headers(&self.hops);
        let mut download =
            DownloadParameters::new(metadata, source, fetch.sources.clone(), headers, fetch.requester.clone());
        download.resumed = resumed;
        match self.starter.start_download(download).await {
            Ok(download) => Rfc9111Outcome::Downloading(download),
            Err((fault, None)) => Rfc9111Outcome::Failed(fault),
            Err((_, Some(response))) => Rfc9111Outcome::for_single_client(response),
        }
    }

    /// Returns the cache key for a response. If the response has `Vary`, adds it to the URL's variant list and returns
    /// the variant's key.
    async fn register_vary_variant(&self, fetch: &FetchRequest, headers: &HeaderMap) -> Result<KeyHash, Fault> {
        let url_key = fetch.url.key_hash();
        let names = rules::vary_header_names(headers).unwrap_or_default();
        let list = self.store.lookup(url_key).await?;
        let existing = list.as_ref().and_then(|list| Variants::from_cached_head(&list.head));
        if names.is_empty() && existing.is_none() {
            return Ok(url_key);
        }
        let generation = format!("{:032x}", u128::from_be_bytes(entropy::random_bytes()));
        let had_list = existing.is_some();
        let AddedVariant { variants, key, superfluous: evicted_keys } =
            Variants::add(existing, &fetch.url, &fetch.headers, &names, generation);
        let head = variants.to_cached_head();
        if had_list && let Some(list) = list {
            self.store.mark_revalidated_with_head(&list, head).await;
        } else {
            // Stop caching any running download under the URL's own cache key, because it would overwrite the list
            // of `Vary` variants that is stored under that key.
            self.downloads.stop_caching_download(&url_key);
            // The variant list is stored in the headers of an empty object.
            let metadata = NewObjectMetadata::new(fetch.url.clone(), url_key, ContentClass::Other, head, Some(0));
            copy_into_cache(&self.store, metadata, bytes::Bytes::new()).await?;
        }
        for key in evicted_keys {
            let _ = self.store.remove(key).await;
        }
        Ok(key)
    }
}
