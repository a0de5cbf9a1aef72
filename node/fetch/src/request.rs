//! Describes a fetch.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use http::header::{ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CACHE_CONTROL, COOKIE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_cluster::description::encode_object_metadata;
use imirror_content::family::{ContentClass, ExpectedContent, classify_url};
use imirror_content::repository::{ExpectedChecksum, root};
use imirror_content::rules::build_files::Form;
use imirror_content::rules::copies::Requirement;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::reading::ReaderDescription;
use imirror_content::rules::supplier::find_supplier;
use imirror_content::rules::version::has_reliable_etag;
use imirror_content::rules::{FetchConditions, FetchPlan, FileVersion};
use imirror_content::{Digest, KeyHash, Url, is_same_origin};
use imirror_protocol::download::timeouts::{DEADLINE, SILENT_MIRROR};
use imirror_protocol::transfer::{DelegatedDownload, RequestingClient};
use imirror_protocol::wire::BoundedBytes;
use imirror_protocol::{Key, LeaseRequestDetails};
use imirror_store::{CacheEntry, CachedResponseHead, ObjectId};
use imirror_upstream::{Request, Requester};
use parking_lot::Mutex;

use super::PrefetchThrottle;
use super::download::{DownloadSlot, DownloadSlots};
use super::waiters::SharedAttempts;

/// The `Cache-Control` value of a revalidation. Without it, a parent cache would respond from its own old copy.
pub(super) const REVALIDATE_WITH_ORIGIN: HeaderValue = HeaderValue::from_static("max-age=0");

/// Keeps a parent cache from using its copy at all. After `max-age=0`, Squid still serves that copy while upstream fails,
/// and the node would take it for upstream's confirmation.
const BYPASS_PARENT_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

/// A request to fetch content, with everything that is known about it in advance.
#[derive(Clone)]
pub struct FetchRequest {
    /// The cache key, which is derived from the digest if the digest is known, or else from the URL.
    pub key: KeyHash,
    pub url: Url,
    /// The upstream URLs that the request or the node's configuration names for the content, in order of preference.
    pub sources: Vec<Url>,
    /// The one of `sources` that has the version that this fetch needs, if the others may have another.
    pub preferred_mirror: Option<Url>,
    /// The mirror in the client's URL. It is `None` if there is only one source, or if the client requested `/NAME/`.
    pub named_mirror: Option<Url>,
    pub needed: Requirement,
    /// The digest that the client has stated. It is only a claim, so it never judges a copy.
    pub stated_digest: Option<Digest>,
    /// The `HOST[:PORT]` of the first mirror in the client's own metalink, to which the client can fall back. It is set
    /// only for `repomd.xml`.
    pub stated_mirror: Option<Box<str>>,
    /// The stored copy to revalidate.
    pub cached: Option<Arc<CacheEntry>>,
    /// The inputs of `plan`, apart from `needed`. They change only through this type's methods, which update the
    /// plan.
    pub conditions: FetchConditions,
    pub plan: FetchPlan,
    /// Whether `Last-Modified` alone is enough to revalidate the cached version. False if the client's request is
    /// unconditional, because without a cache that client would get the current file even if its date had not changed.
    pub trusts_dates: bool,
    /// Whether `cached` has already been preferred to an older version, so that upstream's older version now counts.
    pub is_retry: bool,
    /// Whether a hook has requested the file, and must get the version on its own mirror even if that is older.
    pub is_for_hook: bool,
    /// Whether a build tool has requested the file.
    pub is_for_build_tool: bool,
    /// The prefetch options, or `None` if this fetch is not a prefetch.
    pub prefetch: Option<PrefetchOptions>,
    /// The party whose demand the fetch's upstream requests are.
    pub requester: Requester,
    /// The shared fetch for which this request is an attempt, until the search for a source has begun.
    pub attempts: Option<Arc<SharedAttempts>>,
    /// The client's headers to forward upstream. For repository content, these are a package manager's `User-Agent`,
    /// and `CDN-Loop` for loop detection. For other content, they are all headers that may affect the response.
    pub headers: HeaderMap,
    pub caching: CachingPolicy,
}

/// The caching rules that apply to a fetch, with the state that only those rules need.
#[derive(Clone)]
pub enum CachingPolicy {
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

/// The state of a fetch of non-repository content, which is cached according to RFC 9111.
#[derive(Clone, Default)]
pub struct Rfc9111FetchState {
    /// When the cached response had last been revalidated, as of the cache lookup. The time is copied here because the
    /// time in the cache entry can change during the fetch.
    pub confirmed_at: Option<Timestamp>,
    /// Response headers that are meant only for the client that started the fetch, such as `Set-Cookie`.
    pub client_headers: Arc<Mutex<HeaderMap>>,
    /// Set when a request with an unsafe method invalidates the URL during the fetch. The response is then not stored.
    pub is_invalidated: Arc<AtomicBool>,
}

/// The options for a prefetch.
#[derive(Clone)]
pub struct PrefetchOptions {
    /// The prefetch skips revalidation if any node has revalidated the file within this time.
    pub(super) age: Duration,
    pub(super) throttle: Arc<PrefetchThrottle>,
}

impl FetchRequest {
    /// Counts this fetch towards the limit on downloads. A revalidation and the node's own work get no slot, because a
    /// refusal would leave clients with an old copy or without a digest.
    ///
    /// # Errors
    /// See [`DownloadSlots::take`].
    pub(super) fn take_slot(&self, slots: &DownloadSlots) -> Result<Option<DownloadSlot>, Fault> {
        match self.requester.client() {
            Some(client) if client.is_real() && self.cached.is_none() => slots.take(client.address()).map(Some),
            _ => Ok(None),
        }
    }

    /// Describes the requester as a reader of the whole file.
    pub fn as_reader(&self) -> ReaderDescription<'_> {
        ReaderDescription { url: &self.url, sources: &self.sources, expected: &self.needed.expected }
    }

    /// Returns this fetch for a client that has requested the upstream URL `requested`. That URL's mirror is asked first.
    /// If a digest settles the content, only the repository's first mirror comes before it.
    pub fn for_client_of(mut self, requested: Option<&Url>) -> Self {
        if self.sources.len() > 1
            && let Some(index) = requested.and_then(|requested| self.source_on_mirror_of(requested))
        {
            self.named_mirror = Some(self.sources[index].clone());
            let place = if self.needed.expected.digest().is_some() { index.min(1) } else { 0 };
            self.sources[place..=index].rotate_right(1);
        }
        self
    }

    /// Returns the mirror that the client would ask without a node, if there is one.
    pub(super) fn own_mirror(&self) -> Option<&Url> {
        match &self.sources[..] {
            [only] => Some(only),
            _ => self.named_mirror.as_ref(),
        }
    }

    /// Returns whether `mirror` differs from the first mirror in the client's metalink. Returns false if that is unknown.
    pub fn is_other_than_stated_mirror(&self, mirror: &Url) -> bool {
        self.stated_mirror.as_ref().is_some_and(|stated| {
            !Url::from_parts(mirror.is_https(), stated, "/").is_ok_and(|stated| is_same_origin(&stated, mirror))
        })
    }

    /// Returns whether the mirrors share this file's cache key, although each can have another version.
    pub fn can_mirrors_differ(&self) -> bool {
        self.sources.len() > 1 && self.needed.expected.digest().is_none()
    }

    /// Returns whether the fetch must send its own request to the mirror. A request that another client or node has
    /// already sent could miss an update, and waiting for it first would double the wait.
    pub(super) fn needs_own_confirmation(&self) -> bool {
        self.is_for_hook && self.needed.is_always_confirmed()
    }

    /// Returns whether other fetches of the same cache key can run at the same time, and bring other versions.
    pub(super) fn can_overlap(&self) -> bool {
        let expected = &self.needed.expected;
        self.can_mirrors_differ() || (expected.class == ContentClass::MutableMetadata && expected.digest().is_none())
    }

    /// Returns the client's mirror if the others must not speak for it. Pending work is then shared only within that mirror.
    pub fn deciding_mirror(&self) -> Option<&Url> {
        if self.can_mirrors_differ() { self.named_mirror.as_ref() } else { None }
    }

    /// Returns whether the version on `mirror` counts even if the date in the headers of `copy` is later. A date orders
    /// only the versions of one mirror, because some mirrors date their files by their upload. It still keeps a mirror
    /// that the client has not chosen from rolling a file back.
    pub fn overrides_date_of(&self, mirror: &Url, copy: &HeaderMap) -> bool {
        let is_unlisted = self.conditions.is_top_level || self.needed.listed.retained.is_empty();
        self.can_mirrors_differ()
            && self.needed.expected.may_change()
            && is_unlisted
            && self.prefetch.is_none()
            && self.preferred_mirror.as_ref().or(self.sources.first()) == Some(mirror)
            && find_supplier(copy, std::slice::from_ref(mirror)).is_none()
    }

    /// Returns whether the metadata on `mirror` counts whatever its date. A publisher can withdraw an update by
    /// restoring the previous files, which looks the same as a lagging server.
    pub fn accepts_older_version_from(&self, mirror: &Url) -> bool {
        self.is_for_hook && self.own_mirror() == Some(mirror)
    }

    /// Returns whether the version on `mirror` replaces `copy` although it has an earlier `Last-Modified`.
    pub(crate) fn prefers_despite_date(&self, mirror: &Url, copy: &HeaderMap) -> bool {
        self.accepts_older_version_from(mirror) || self.overrides_date_of(mirror, copy)
    }

    /// Returns the index of the source that is on the same mirror as `file`, another file of the same repository.
    pub(super) fn source_on_mirror_of(&self, file: &Url) -> Option<usize> {
        let common_bytes =
            |source: &Url| source.as_str().bytes().zip(file.as_str().bytes()).take_while(|(a, b)| a == b).count();
        let on_same_server = self.sources.iter().enumerate().filter(|(_, source)| is_same_origin(source, file));
        on_same_server.min_by_key(|(_, source)| Reverse(common_bytes(source))).map(|(index, _)| index)
    }

    /// Returns this fetch with `no-cache`, so that no parent cache responds from its own copy.
    pub fn forcing_revalidation(self) -> Self {
        let conditions = FetchConditions { force_revalidate: true, ..self.conditions };
        Self { plan: FetchPlan::new(&self.needed.expected, conditions), conditions, ..self }
    }

    /// Returns a fetch that downloads the file from upstream even if the cached version's validators still match.
    pub fn ignoring_validators(mut self) -> Self {
        self.conditions.may_be_damaged = true;
        self.forcing_revalidation()
    }

    /// Returns a fetch of the version with `checksum`, which comes from the repository's metadata.
    pub fn with_checksum(mut self, checksum: &ExpectedChecksum) -> Self {
        self.needed.expected = self.needed.expected.with_checksum(checksum);
        let expected = &self.needed.expected;
        Self { key: expected.cache_lookup_key(&self.url), plan: FetchPlan::new(expected, self.conditions), ..self }
    }

    /// Returns whether a response to a request for `mirror`, which came from `final_url`, counts as one from the server
    /// that sent any cached version, so that a different entity tag means different content. Top-level metadata is
    /// rather downloaded again than assumed to be the same behind a redirect.
    pub(super) fn is_from_only_server(&self, mirror: &Url, final_url: &Url) -> bool {
        self.sources.len() == 1 && (final_url == mirror || self.conditions.is_top_level)
    }

    /// Returns the cached version to revalidate, or `None` if there is none or it does not match the expected digest.
    pub(super) fn cached_entry_to_revalidate(&self) -> Option<&Arc<CacheEntry>> {
        self.cached.as_ref().filter(|entry| matches_digest(entry, &self.needed.expected))
    }

    /// Returns whether the validators of `copy` are reliable enough for a conditional request.
    pub(super) fn has_reliable_validators(&self, copy: FileVersion<'_>) -> bool {
        !self.conditions.may_be_damaged
            && (self.trusts_dates || self.is_unlikely_to_change(copy) || has_reliable_etag(copy.headers))
    }

    /// Returns whether a date, or else the length, is enough to confirm `copy`. That holds if its name or the current
    /// index identifies the content.
    pub(super) fn is_unlikely_to_change(&self, copy: FileVersion<'_>) -> bool {
        let is_current = self.needed.listed.current.as_ref().is_some_and(|it| Some(&it.digest) == copy.digest);
        !self.conditions.may_be_damaged && (!self.needed.expected.may_change() || is_current)
    }

    /// Returns whether this request must not be served with the response to the pending request `other`. The response
    /// to a request with credentials is private, and a client that demands revalidation needs a request that demands it
    /// too.
    pub(super) fn cannot_share_response_with(&self, other: &Self) -> bool {
        let needs_fresher_response = self.conditions.force_revalidate && !other.conditions.force_revalidate;
        self.has_credentials() || other.has_credentials() || needs_fresher_response
    }

    /// Returns whether the fetch waits for `mirror` as long as a client does. It times out instead if the node may then be
    /// able to serve a cached copy, or to send the client to one with a 404 for an optional file.
    ///
    /// Until a silent mirror counts as down, a `Release.gpg` that only a peer has therefore takes 30 seconds, and apt
    /// can time out once.
    pub(super) fn waits_as_long_as_clients(&self, mirror: &Url) -> bool {
        let may_have_fallback = self.cached.is_some() || root::fallback_metadata_url(&self.url).is_some();
        matches!(self.caching, CachingPolicy::Repository { .. }) && self.sources.contains(mirror) && !may_have_fallback
    }

    pub(super) fn is_zchunk(&self) -> bool {
        self.url.path().ends_with(".zck")
    }

    /// Returns whether the request carries credentials or cookies.
    pub(super) fn has_credentials(&self) -> bool {
        self.headers.contains_key(AUTHORIZATION) || self.headers.contains_key(COOKIE)
    }

    /// Returns the keys under which the content may be cached: `key` first, and then the digest's key or the URL's key.
    pub(super) fn possible_cache_keys(&self) -> impl Iterator<Item = KeyHash> + use<> {
        let key = self.key;
        let by_digest = self.needed.expected.digest().and_then(|digest| digest.content_cache_key());
        let others = by_digest.into_iter().chain([self.url.key_hash()]).filter(move |other| *other != key);
        std::iter::once(key).chain(others)
    }

    /// Returns whether this request's client has named a mirror for which the fetch `joined` does not wait.
    pub(super) fn has_other_mirror_than(&self, joined: &Self) -> bool {
        if self.named_mirror.is_some() {
            return self.named_mirror != joined.named_mirror;
        }
        self.url != joined.url && self.sources.first().is_some_and(|source| !joined.sources.contains(source))
    }

    /// Returns the head start of the first mirror, unless the client has named it. A faster mirror may lag, so it is
    /// asked for a file that can change only once the first counts as silent.
    pub(super) fn head_start(&self) -> Duration {
        if self.can_mirrors_differ() && self.needed.expected.may_change() { SILENT_MIRROR } else { DEADLINE }
    }

    /// Returns the mirror that supplied the cached top-level metadata, if it is known and is still one of the sources.
    pub fn supplier_of_cached_version(&self) -> Option<&Url> {
        find_supplier(&self.cached.as_ref()?.head.headers, &self.sources)
    }

    /// Returns the cache key of the URL, under which a node that does not know the digest requests this package.
    pub(super) fn alternative_cache_key_by_url(&self) -> Option<KeyHash> {
        let by_url = self.url.key_hash();
        let is_needed = self.needed.expected.class == ContentClass::Package && by_url != self.key;
        // If the URL contains the digest, every node knows the digest, so no second key is needed.
        (is_needed && classify_url(&self.url).digest.is_none()).then_some(by_url)
    }

    pub(super) fn download_lease_details(&self) -> LeaseRequestDetails {
        LeaseRequestDetails {
            alias: self.alternative_cache_key_by_url().map(|alias| Key(alias.0)),
            // Without a size, the coordinator does not weigh another zone's link against this zone's uplink.
            size: if self.plan.may_fall_back_to_other_zone() { self.needed.expected.size() } else { None },
            can_delegate: self.plan.may_delegate(),
        }
    }

    /// Builds the message that asks another node to perform this fetch. See [`DelegatedDownload::is_direct`].
    pub(super) fn to_delegation_message(&self, is_direct: bool) -> Option<DelegatedDownload> {
        let head = CachedResponseHead { status: StatusCode::OK, headers: self.headers.clone() };
        Some(DelegatedDownload {
            description: encode_object_metadata(
                &self.url,
                &head,
                self.needed.expected.class,
                self.needed.expected.digest(),
            )?,
            source: BoundedBytes::truncated(self.sources.first()?.as_str().as_bytes()),
            size: self.needed.expected.size(),
            is_direct,
            client: self.requester.client_address().map_or(RequestingClient::Node, RequestingClient::Address),
            run: self.requester.run_number(),
        })
    }

    /// Builds this fetch's request to `url`.
    pub fn upstream_request(&self, method: Method, url: &Url, hops: &NodeHeaderIdentity) -> Request {
        let requester = self.requester.clone();
        let checksum = self.needed.expected.checksum().cloned();
        let waits_for_clients = self.waits_as_long_as_clients(url);
        Request {
            checksum,
            waits_for_clients,
            is_repeated_after_error: self.is_for_build_tool,
            ..Request::new(method, url.clone(), self.request_headers(hops), requester)
        }
    }

    /// Returns the headers for the upstream request. For repository content, only two client headers are forwarded: a
    /// package manager's `User-Agent`, and `CDN-Loop` for loop detection.
    pub fn request_headers(&self, hops: &NodeHeaderIdentity) -> HeaderMap {
        let expected = &self.needed.expected;
        let could_hide_update = expected.class == ContentClass::MutableMetadata && expected.digest().is_none();
        let (mut headers, cache_control) = match self.caching {
            CachingPolicy::Repository { .. } if self.conditions.force_revalidate || could_hide_update => {
                (default_request_headers(), Some(BYPASS_PARENT_CACHE))
            }
            CachingPolicy::Repository { .. } => {
                let must_reach_origin = expected.may_change() || self.cached.is_some();
                (default_request_headers(), must_reach_origin.then_some(REVALIDATE_WITH_ORIGIN))
            }
            CachingPolicy::Rfc9111(_) => (HeaderMap::new(), None),
        };
        headers.extend(self.headers.clone());
        if let Some(form) = Form::of_cache_url(&self.url) {
            form.set_request_headers(&mut headers);
        }
        hops.add_via_and_cdn_loop(&mut headers);
        if let Some(cache_control) = cache_control {
            headers.insert(CACHE_CONTROL, cache_control);
        }
        headers
    }
}

/// Returns the headers for a request that the node makes on its own behalf.
pub fn default_request_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    headers
}

/// Returns whether the entry has the expected digest, or no digest is expected.
pub(crate) fn matches_digest(entry: &CacheEntry, expected: &ExpectedContent) -> bool {
    expected.digest().is_none() || entry.digest.as_ref() == expected.digest()
}
