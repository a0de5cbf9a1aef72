//! Describes a fetch ([`FetchRequest`]) and its outcome ([`FetchOutcome`]), and runs the stages of a fetch: first the
//! other nodes of the site, then upstream.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderMap, StatusCode};
use imirror_protocol::NodeId;
use parking_lot::Mutex;

use super::peers::UpstreamAccessLeases;
use super::response::MirrorResults;
use super::stored::matches_digest;
use super::{Download, DownloadParameters, Fetcher, PrefetchThrottle, Rfc9111FetchState};
use crate::content::{KeyHash, Url};
use crate::family::ExpectedContent;
use crate::fault::Fault;
use crate::os::tasks;
use crate::repository::ResolvedUrl;
use crate::rules::version::has_reliable_etag;
use crate::store::{CacheEntry, ObjectId};
use crate::upstream::UpstreamResponse;

/// A request to fetch content, with everything that is known about it in advance.
#[derive(Clone)]
pub(crate) struct FetchRequest {
    /// The cache key, which is derived from the digest if the digest is known, or else from the URL.
    pub(crate) key: KeyHash,
    pub(crate) url: Url,
    /// The upstream URLs that the request or the node's configuration names for the content, in order of preference.
    pub(crate) sources: Vec<Url>,
    pub(crate) expected: ExpectedContent,
    pub(crate) cached: Option<Arc<CacheEntry>>,
    /// Whether the client requires revalidation. If so, `no-cache` is sent to upstream caches too.
    pub(crate) force_revalidate: bool,
    /// Whether `Last-Modified` alone is enough to revalidate the cached version. False if the client's request is
    /// unconditional, because without a cache that client would get the current file even if its date had not changed.
    pub(crate) trusts_dates: bool,
    /// The prefetch options, or `None` if this fetch is not a prefetch.
    pub(crate) prefetch: Option<PrefetchOptions>,
    /// Whether a client requested the content, rather than the node itself.
    pub(crate) is_for_client: bool,
    /// The client's headers to forward upstream. For repository content, these are a package manager's `User-Agent`,
    /// and `CDN-Loop` for loop detection. For other content, they are all headers that may affect the response.
    pub(crate) headers: HeaderMap,
    pub(crate) caching: CachingPolicy,
}

/// The caching rules that apply to a fetch, with the state that only those rules need.
#[derive(Clone)]
pub(crate) enum CachingPolicy {
    /// Packages, metadata and other repository content, which the whole site shares.
    Repository {
        /// The number of files that had been added to the cache (`Store::entry_insertion_count`) before the caller's
        /// cache lookup. If that number has not changed, the lookup need not be repeated.
        checked_at: Option<u64>,
        /// A stored object that is damaged and therefore does not satisfy the fetch.
        damaged: Option<ObjectId>,
    },
    /// Content that is not part of a package repository. It is cached according to RFC 9111 and is not shared with
    /// other nodes.
    Rfc9111(Rfc9111FetchState),
}

/// The options for a prefetch.
#[derive(Clone)]
pub(crate) struct PrefetchOptions {
    /// The prefetch skips revalidation if any node has revalidated the file within this time.
    pub(super) age: Duration,
    pub(super) throttle: Arc<PrefetchThrottle>,
}

impl FetchRequest {
    /// Creates a fetch without a cached version or a forced revalidation.
    pub(crate) fn new(ResolvedUrl { key: url, sources }: ResolvedUrl, expected: ExpectedContent) -> Self {
        Self {
            key: expected.cache_lookup_key(&url),
            url,
            sources,
            expected,
            cached: None,
            force_revalidate: false,
            trusts_dates: true,
            prefetch: None,
            is_for_client: false,
            headers: HeaderMap::new(),
            caching: CachingPolicy::Repository { checked_at: None, damaged: None },
        }
    }

    /// Creates a prefetch request, which skips revalidation if any node has revalidated the file within `age`.
    pub(crate) fn for_prefetch(
        resolved: ResolvedUrl,
        expected: ExpectedContent,
        age: Duration,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Self {
        Self { prefetch: Some(PrefetchOptions { age, throttle: throttle.clone() }), ..Self::new(resolved, expected) }
    }

    /// Returns the cached version to revalidate, or `None` if there is none or it does not match the expected digest.
    pub(super) fn cached_entry_to_revalidate(&self) -> Option<&Arc<CacheEntry>> {
        self.cached.as_ref().filter(|entry| matches_digest(entry, &self.expected))
    }

    /// Returns whether the validators of `entry` are reliable enough for a conditional request.
    pub(super) fn has_reliable_validators(&self, entry: &CacheEntry) -> bool {
        self.trusts_dates || !self.expected.may_change() || has_reliable_etag(&entry.head.headers)
    }

    /// Returns whether this request must not be served with the response to the pending request `other`. The response
    /// to a request with credentials is private, and a client that demands revalidation needs a request that demands it
    /// too.
    pub(super) fn cannot_share_response_with(&self, other: &Self) -> bool {
        self.has_credentials() || other.has_credentials() || self.force_revalidate && !other.force_revalidate
    }

    /// Returns whether the request carries credentials or cookies.
    pub(super) fn has_credentials(&self) -> bool {
        self.headers.contains_key(AUTHORIZATION) || self.headers.contains_key(COOKIE)
    }

    /// Returns the keys under which the content may be cached: `key` first, and then the digest's key or the URL's key.
    pub(super) fn possible_cache_keys(&self) -> impl Iterator<Item = KeyHash> + use<> {
        let (key, by_digest) = (self.key, self.expected.digest().and_then(|digest| digest.content_cache_key()));
        let others = by_digest.into_iter().chain([self.url.key_hash()]).filter(move |other| *other != key);
        std::iter::once(key).chain(others)
    }
}

/// The result of a fetch.
#[derive(Clone)]
pub(crate) enum FetchOutcome {
    /// The content is being downloaded.
    Downloading(Arc<Download>),
    /// The stored version is current.
    Revalidated,
    /// The cache has changed since the caller's lookup, so the caller should look again.
    AlreadyStored,
    /// Keep serving the cached version, because upstream's version is older or the package indexes that it lists are
    /// not all cached yet.
    UpstreamOlder,
    /// The stored version has been replaced by this newer cache entry.
    Replaced(Arc<CacheEntry>),
    /// Upstream is unavailable, so the cached version should be served stale.
    Stale(Fault),
    /// An upstream response that is forwarded to all waiting clients without being cached, typically an error. Its body
    /// is in memory.
    SmallResponse(Arc<BufferedResponse>),
    /// A response that must not be cached or shared, and its status. The first waiting client takes the response, and
    /// the other clients must send their own requests.
    Unshared(TakeOnce<UpstreamResponse>, StatusCode),
    /// A new version of top-level metadata has started to arrive. The caller decides when to serve it.
    NewTopLevel(TakeOnce<NewTopLevelMetadata>),
    Failed(Fault),
}

impl FetchOutcome {
    /// Returns whether the outcome gives a client the content, rather than an error or a refusal.
    pub(super) fn has_content(&self) -> bool {
        match self {
            Self::Failed(_) | Self::SmallResponse(_) => false,
            Self::Unshared(_, status) => status.is_success(),
            _ => true,
        }
    }

    /// Returns whether the outcome is an upstream response that reaches the client as the server sent it.
    pub(super) fn is_forwarded_response(&self) -> bool {
        matches!(self, Self::SmallResponse(_) | Self::Unshared(..))
    }

    pub(crate) fn for_single_client(response: impl Into<Box<UpstreamResponse>>) -> Self {
        let response = response.into();
        let status = response.status;
        Self::Unshared(new_take_once_cell(response), status)
    }
}

/// A shared value that only the first caller can take out.
pub(crate) type TakeOnce<T> = Arc<Mutex<Option<Box<T>>>>;

pub(super) fn new_take_once_cell<T>(content: impl Into<Box<T>>) -> TakeOnce<T> {
    Arc::new(Mutex::new(Some(content.into())))
}

/// A small response that is held in memory.
pub(crate) struct BufferedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) via: String,
}

/// Top-level metadata that has started to arrive and may replace the version that clients get.
pub(crate) struct NewTopLevelMetadata {
    pub(crate) download: DownloadParameters,
    pub(crate) from: MetadataSource,
    /// This node's exclusive rights to download and revalidate the metadata. They are released once the new metadata is
    /// being served or has been rejected.
    pub(crate) lease: UpstreamAccessLeases,
}

/// The mirror or peer that sent new top-level metadata. The signature and the listed files are fetched from the same
/// source.
#[derive(Clone)]
pub(crate) enum MetadataSource {
    Mirror(Url),
    Peer(NodeId),
}

impl Fetcher {
    /// Fetches content, or joins a pending fetch of the same content. Also returns whether a pending fetch was joined.
    /// Top-level metadata must go through `RepositorySnapshots::fetch` instead.
    pub(crate) async fn fetch(&self, fetch: FetchRequest) -> (FetchOutcome, bool) {
        if let CachingPolicy::Rfc9111(state) = &fetch.caching {
            return self.fetch_non_repository_content(&fetch, state).await;
        }
        let (waiter, owner) = self.join_or_register_fetch(&fetch);
        let (fetcher, mut fetch) = (self.clone(), fetch);
        let work = owner.map(|owner| {
            async move {
                if let Some(owner) = owner.finish_if_already_stored().await {
                    owner.finish(fetcher.fetch_without_collapsing(&mut fetch).await);
                }
            }
            .boxed()
        });
        tasks::run_work_while_awaiting("fetch", work, waiter.wait_for_outcome()).await
    }

    /// Fetches repository content from a peer or else from upstream, without sharing the fetch with concurrent
    /// requests. If a peer's copy of metadata needs revalidation, that copy is cached and put in `fetch.cached`.
    pub(crate) fn fetch_without_collapsing<'a>(&'a self, fetch: &'a mut FetchRequest) -> BoxFuture<'a, FetchOutcome> {
        async move {
            let peer_result = if self.components().options.keyring_for(&fetch.url).is_some() {
                // Skip the peers, because metadata whose signature is verified must come from the same mirror as that
                // signature.
                Err(UpstreamAccessLeases::default())
            } else {
                let upstream_fallback = self.fetch_upstream_if_peer_is_silent(fetch.clone());
                tokio::select! {
                    biased;
                    peer_result = self.fetch_or_revalidate_via_peers(fetch) => peer_result,
                    outcome = upstream_fallback => Ok(outcome),
                }
            };
            match peer_result {
                Ok(outcome) => outcome,
                Err(leases) => {
                    let mut results = MirrorResults::default();
                    results.lease = leases;
                    let outcome = self.fetch_from_mirrors_or_other_zone(fetch, &mut results).await;
                    results.lease.report_revalidated_version(fetch, &outcome);
                    outcome
                }
            }
        }
        .boxed()
    }
}
