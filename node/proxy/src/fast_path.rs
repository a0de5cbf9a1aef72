//! The fast path for the most common request: an unconditional GET of a fresh cached object whose file is already open.
//!
//! After a request has been served normally, its URL, content type and response headers are remembered under its
//! request line. The copy is still judged for every request. The fast path skips only work whose result cannot change
//! while the cache holds the same entry and the repository's metadata is unchanged.

use std::hash::{self, Hash};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{AGE, DATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_cluster::site::{ObjectRequestCounter, Site};
use imirror_content::family::{ContentClass, classify_url, package_name_with_arch};
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::access::RequestedUrl;
use imirror_content::rules::copies::{Permit, Requirement, judge_at};
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::quirks::is_above_repository_base;
use imirror_content::{Digest, KeyHash, Url, rules};
use imirror_fetch::{NodeHandles, facts_of_entry};
use imirror_protocol::download::timeouts;
use imirror_snapshots::{ClientRefreshes, WaitingRequest};
use imirror_store::{HotObject, Store};
use quick_cache::Equivalent;
use quick_cache::sync::Cache;
use tokio::time::Instant;

use super::{ClientConnection, ClientRequest, ProxyResponse, RemainingBodySegments, ResponseContent, StoredContent};

/// Maximum number of request lines for which a prepared response to a cache hit is kept. Each uses about a kilobyte.
const FAST_PATH_ENTRIES_MAX: usize = 8192;

/// No prepared response is kept for a request target longer than this many bytes.
const FAST_PATH_TARGET_BYTES_MAX: usize = 1024;

/// The key under which a prepared response to a cache hit is kept: the authority, path and query of an unconditional
/// GET.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestLine {
    form: TargetForm,
    /// Length of the authority in `text`.
    authority: usize,
    /// The authority followed by the path, in one allocation to reduce CPU cache misses.
    text: Box<str>,
}

/// The form of a request target, which determines where the authority comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum TargetForm {
    Http,
    Https,
    /// A bare path, either for the node or for a server whose traffic a firewall redirects here. Redirected requests
    /// name that server in `Host`, with the default port.
    Origin,
}

impl Hash for RequestLine {
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        self.borrowed().hash(state);
    }
}

impl RequestLine {
    fn borrowed(&self) -> RequestLineRef<'_> {
        let (authority, path) = self.text.split_at_checked(self.authority).unwrap_or_default();
        RequestLineRef { form: self.form, authority, path }
    }

    fn requested_url(&self) -> RequestedUrl {
        let line = self.borrowed();
        match line.form {
            TargetForm::Http | TargetForm::Https => RequestedUrl::ThroughProxy,
            TargetForm::Origin => RequestedUrl::from_host_and_path(line.authority, line.path),
        }
    }
}

/// A `RequestLine` that borrows from a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestLineRef<'a> {
    form: TargetForm,
    authority: &'a str,
    path: &'a str,
}

impl<'a> RequestLineRef<'a> {
    /// Returns the fast path key for a parsed request, or `None` if the request is not a GET or has a header that could
    /// affect the response.
    pub fn from_request(method: &Method, uri: &'a Uri, headers: &'a HeaderMap) -> Option<Self> {
        let host = host_if_fast_path_eligible(headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())))?;
        let (form, authority) = match (uri.scheme_str(), uri.authority()) {
            (Some("https"), Some(authority)) => (TargetForm::Https, authority.as_str()),
            (Some("http"), Some(authority)) => (TargetForm::Http, authority.as_str()),
            (None, None) => (TargetForm::Origin, host_name_if_port_80(host)),
            _ => return None,
        };
        let path = uri.path_and_query()?.as_str();
        let is_short_enough = authority.len() + path.len() <= FAST_PATH_TARGET_BYTES_MAX;
        (is_short_enough && method == Method::GET).then_some(Self { form, authority, path })
    }

    /// Like `from_request`, but for a raw request target that has not been validated. Skipping validation is safe,
    /// because the target can only match a fast path entry that was created for an identical, validated target.
    pub fn from_parts(
        method: &str,
        target: &'a str,
        headers: impl IntoIterator<Item = (&'a str, &'a [u8])>,
    ) -> Option<Self> {
        let (form, rest) = if let Some(rest) = target.strip_prefix("http://") {
            (TargetForm::Http, rest)
        } else if let Some(rest) = target.strip_prefix("https://") {
            (TargetForm::Https, rest)
        } else if target.starts_with('/') {
            (TargetForm::Origin, target)
        } else {
            return None;
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?'])?);
        if authority.is_empty() != (form == TargetForm::Origin) || target.contains('#') || method != "GET" {
            return None;
        }
        let host = host_if_fast_path_eligible(headers)?;
        let authority = if form == TargetForm::Origin { host_name_if_port_80(host) } else { authority };
        (authority.len() + path.len() <= FAST_PATH_TARGET_BYTES_MAX).then_some(Self { form, authority, path })
    }

    pub fn to_owned_request_line(self) -> RequestLine {
        let text = [self.authority, self.path].concat().into();
        RequestLine { form: self.form, authority: self.authority.len(), text }
    }
}

/// Returns the `Host` header, provided that no other request header can affect the response.
fn host_if_fast_path_eligible<'a>(headers: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Option<&'a str> {
    let mut host = None;
    let is_eligible = headers.into_iter().all(|(name, value)| {
        let has_name = |other: &&str| name.eq_ignore_ascii_case(other);
        if has_name(&"host") {
            let is_plain = value.iter().all(|b| b.is_ascii_alphanumeric() || b".-:[]".contains(b));
            return is_plain && host.replace(value).is_none();
        }
        let harmless = ["user-agent", "accept", "accept-encoding", "accept-language", "referer"].iter().any(has_name);
        let persistent = || ["connection", "proxy-connection"].iter().any(has_name);
        harmless || (persistent() && value.eq_ignore_ascii_case(b"keep-alive"))
    });
    if !is_eligible {
        return None;
    }
    std::str::from_utf8(host?).ok()
}

/// Returns the host name if the port is 80 or absent, and otherwise an empty string.
fn host_name_if_port_80(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((host, "80")) => host,
        Some((_, port)) if !port.ends_with(']') => "",
        _ => host,
    }
}

impl Equivalent<RequestLine> for RequestLineRef<'_> {
    fn equivalent(&self, line: &RequestLine) -> bool {
        *self == line.borrowed()
    }
}

/// The prepared response headers and cached file for one request line, with which a repeated cache hit is served
/// quickly.
#[derive(Debug)]
pub struct FastPathEntry {
    /// The URL to write to the access log.
    pub url: Url,
    /// See [`ClientRequest::mirror_list_host`].
    pub mirror_list_host: Option<Box<str>>,
    /// See [`KnownRepositories::savings_account_for`].
    pub savings_account: Option<Box<str>>,
    /// See [`ClientRequest::names_mirror`].
    names_mirror: bool,
    pub class: ContentClass,
    hot: Weak<HotObject>,
    /// The request counter for this content, used for popularity statistics.
    request_counter: Arc<ObjectRequestCounter>,
    /// What every client's request needs, until the metadata changes.
    needed: Requirement,
    /// The key of the top-level metadata that must be confirmed for the client's connection, if that lists the package.
    top_level: Option<KeyHash>,
    /// The age of the response when it was received, in seconds.
    initial_age: u64,
    pub outcome: Outcome,
    /// Whether the headers include `Date`, so that the server must not add one.
    pub is_dated: bool,
    /// The response's `Age`, in seconds, when the cached file was last marked as recently used. This limits the marking
    /// to once per second.
    age_when_last_touched: AtomicU64,
    headers: HeaderMap,
    text: OnceLock<Box<[u8]>>,
}

/// A cache hit whose file is open and whose response headers are prepared, so that it can be served without waiting.
pub struct FastPathHit {
    pub fast_path_entry: Arc<FastPathEntry>,
    pub hot: Arc<HotObject>,
    /// The value of the `Age` header, in seconds.
    pub age: u64,
    permit: Permit,
}

/// The prepared responses for repeated cache hits, by request line.
pub struct FastPathCache {
    pub(super) entries: Cache<RequestLine, Arc<FastPathEntry>>,
    store: Store,
    site: Site,
    clock: Clock,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    refreshes: Arc<ClientRefreshes>,
}

impl FastPathCache {
    pub(super) fn new(node: &NodeHandles, refreshes: Arc<ClientRefreshes>) -> Self {
        let NodeHandles { store, site, clock, repos, generations, .. } = node.clone();
        Self { entries: Cache::new(FAST_PATH_ENTRIES_MAX), store, site, clock, repos, generations, refreshes }
    }

    /// Looks up the prepared response for a request line. Returns `None` if there is none, or if it may not be served to
    /// `client` without contacting upstream.
    pub fn find_hit(&self, line: RequestLineRef<'_>, client: ClientConnection, now: Timestamp) -> Option<FastPathHit> {
        let entry = self.entries.get(&line)?;
        let hot = entry.hot.upgrade()?;
        if entry.top_level.is_some_and(|top_level| !self.refreshes.is_top_level_confirmed(top_level, client, now))
            || entry.needed.listed.change_count != self.generations.checksum_change_count()
        {
            return None;
        }
        let permit = judge_at(&entry.needed, facts_of_entry(&hot.entry), now).permit()?;
        let age = now.since(hot.entry.revalidated_at()).as_secs() + entry.initial_age;
        Some(FastPathHit { fast_path_entry: entry, hot, age, permit })
    }

    /// Returns the revalidation of top-level metadata for which the prepared response to `line` must wait, if any.
    pub fn confirm_metadata(
        &self,
        line: RequestLineRef<'_>,
        client: ClientConnection,
        now: Timestamp,
    ) -> Option<BoxFuture<'static, ()>> {
        let entry = self.entries.get(&line)?;
        if self.refreshes.is_top_level_confirmed(entry.top_level?, client, now) {
            return None;
        }
        let refreshes = self.refreshes.clone();
        let top_level = entry.needed.listed.top_level.clone()?;
        Some(Box::pin(async move {
            let named_mirror = if entry.names_mirror { Some(&entry.url) } else { None };
            let request =
                WaitingRequest { client: Some(client), named_mirror, deadline: Instant::now() + timeouts::DEADLINE };
            refreshes.confirm_top_level_metadata(&top_level, entry.class, request).await
        }))
    }

    /// Records that a fast path hit is being served, for eviction and popularity statistics.
    pub fn record_hit_statistics(&self, hit: &FastPathHit, now: Timestamp) {
        let FastPathHit { fast_path_entry: entry, hot, age, .. } = hit;
        if entry.age_when_last_touched.load(Ordering::Relaxed) != *age {
            // Look the file up once per second to mark it as recently used, so that the cache keeps it open.
            entry.age_when_last_touched.store(*age, Ordering::Relaxed);
            self.store.lookup_open_object(&hot.entry.key);
        }
        self.store.record_repeated_hit(&hot.entry, now);
        self.site.count_client_request(&entry.request_counter);
    }

    /// Drops the prepared responses whose file the store has closed or removed. They cannot be served again, and the limit
    /// on their number would keep those of replaced packages for years.
    pub fn drop_unusable(&self) {
        self.entries.retain(|_, entry| entry.hot.strong_count() > 0);
    }

    /// Creates a fast path entry from a response that was served from the cache, if the response is eligible.
    pub(super) fn insert(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        hot: &Arc<HotObject>,
        response: &ProxyResponse,
    ) {
        let (ResponseContent::Stored(_, segments, _), Some(line)) = (&response.content, &request.line) else { return };
        let is_whole_file =
            *segments == RemainingBodySegments::whole(Some(hot.entry.size)) && response.status == StatusCode::OK;
        // The checksum file of an installer file, such as a kernel, is revalidated for each request.
        let is_same_for_all_clients = needed.is_same_for_all_clients()
            && !classify_url(&request.key).is_installer
            && !is_above_repository_base(&request.key);
        if !is_whole_file || !is_same_for_all_clients || !matches!(response.outcome, Outcome::Hit | Outcome::MemoryHit)
        {
            return;
        }
        // Requests for an unverified package must be counted until its index is loaded.
        let generations = &self.generations;
        if needed.expected.digest().is_none() && !generations.unparsed_indexes_for_package(&request.key).is_empty() {
            return;
        }
        let expected = &needed.expected;
        let now = self.clock.now();
        let top_level = if expected.class == ContentClass::Package { needed.listed.top_level.as_ref() } else { None };
        // Count requests by the content's digest, whichever URL they use.
        let key = expected.digest().and_then(Digest::content_cache_key).unwrap_or(hot.entry.key);
        let mut headers = response.headers.clone();
        line.requested_url().sandbox_foreign_content(Some(&request.url), &mut headers);
        let entry = FastPathEntry {
            url: request.url.clone(),
            mirror_list_host: request.mirror_list_host(),
            savings_account: self.repos.savings_account_for(&request.key),
            names_mirror: request.names_mirror,
            class: expected.class,
            hot: Arc::downgrade(hot),
            request_counter: ObjectRequestCounter::new(&key, package_name_with_arch(&request.url).map(Into::into)),
            needed: needed.clone(),
            top_level: top_level.map(Url::key_hash),
            initial_age: rules::current_age(&hot.entry.head.headers, now, now).as_secs(),
            outcome: response.outcome,
            is_dated: response.headers.contains_key(DATE),
            age_when_last_touched: AtomicU64::default(),
            headers: copy_headers_into_one_buffer(&headers),
            text: OnceLock::new(),
        };
        self.entries.insert(line.clone(), Arc::new(entry));
    }
}

impl FastPathHit {
    /// Builds the response for this hit.
    pub fn response(&self) -> ProxyResponse {
        let Self { fast_path_entry: entry, hot, age, .. } = self;
        let segments = RemainingBodySegments::whole(Some(hot.entry.size));
        let content = ResponseContent::Stored(
            StoredContent { entry: hot.entry.clone(), blob: hot.blob.clone() },
            segments,
            self.permit,
        );
        ProxyResponse {
            status: StatusCode::OK,
            headers: entry.headers(*age),
            content,
            outcome: entry.outcome,
            from: None,
        }
    }
}

impl FastPathEntry {
    fn headers(&self, age: u64) -> HeaderMap {
        let mut headers = self.headers.clone();
        headers.insert(AGE, age.into());
        headers
    }

    /// Returns the serialised response headers without `Age`. `write` is called only once, and its result is cached.
    pub fn serialised_head(&self, write: impl FnOnce(&HeaderMap) -> Box<[u8]>) -> &[u8] {
        self.text.get_or_init(|| {
            let mut headers = self.headers(0);
            headers.remove(AGE);
            write(&headers)
        })
    }
}

/// Copies the headers so that all values share one buffer. Cloning them then touches a single reference count and few
/// CPU cache lines, and that count is not contended by responses for other objects.
fn copy_headers_into_one_buffer(headers: &HeaderMap) -> HeaderMap {
    let values: Bytes = headers.values().flat_map(|value| value.as_bytes()).copied().collect();
    let mut packed = HeaderMap::with_capacity(headers.len());
    let mut end = 0;
    for (name, value) in headers {
        let start = end;
        end += value.len();
        let value = HeaderValue::from_maybe_shared(values.slice(start..end)).unwrap_or_else(|_| value.clone());
        packed.append(name.clone(), value);
    }
    packed
}

#[cfg(test)]
mod tests {
    use quick_cache::sync::Cache;

    use super::*;
    use http::HeaderValue;
    use proptest::prelude::*;

    fn is_fast_path_eligible(method: &str, uri: &str, pairs: &[(&'static str, &'static str)]) -> bool {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_static(value));
        }
        RequestLineRef::from_request(&method.parse().unwrap(), &uri.parse().unwrap(), &headers).is_some()
    }

    #[test]
    fn only_plain_get_is_eligible_for_fast_path() {
        let uri = "http://example.org/a.deb";
        let host = ("host", "example.org");
        assert!(is_fast_path_eligible("GET", uri, &[host]));
        assert!(is_fast_path_eligible(
            "GET",
            "/example.org/a.deb",
            &[("host", "lab1:3142"), ("user-agent", "x"), ("accept", "*/*")]
        ));
        assert!(is_fast_path_eligible(
            "GET",
            uri,
            &[host, ("connection", "Keep-Alive"), ("proxy-connection", "keep-alive")]
        ));
        for (method, uri, headers) in [
            ("HEAD", uri, vec![host]),
            ("GET", uri, vec![]),
            ("GET", uri, vec![host, host]),
            ("GET", "/example.org/a.deb", vec![("host", "a,b")]),
            ("GET", "ftp://example.org/a.deb", vec![host]),
            ("GET", uri, vec![host, ("connection", "close")]),
        ] {
            assert!(!is_fast_path_eligible(method, uri, &headers), "{method} {uri} {headers:?}");
        }
        for name in [
            "range",
            "if-range",
            "if-none-match",
            "if-modified-since",
            "cache-control",
            "pragma",
            "authorization",
            "cookie",
            "via",
            "expect",
            "te",
            "upgrade",
            "transfer-encoding",
            "content-length",
            "proxy-authorization",
            "x-unknown",
        ] {
            assert!(!is_fast_path_eligible("GET", uri, &[host, (name, "x")]), "{name}");
        }
    }

    #[test]
    fn bare_path_takes_authority_from_host_only_on_port_80() {
        for (host, authority) in [
            ("lab1:3142", ""),
            ("[2001:db8::1]:3142", ""),
            ("192.0.2.1:3142", ""),
            ("example.org", "example.org"),
            ("example.org:80", "example.org"),
            ("[2001:db8::1]", "[2001:db8::1]"),
            ("[2001:db8::1]:80", "[2001:db8::1]"),
        ] {
            let line = RequestLineRef::from_parts("GET", "/a", [("Host", host.as_bytes())]);
            assert_eq!(line, Some(RequestLineRef { form: TargetForm::Origin, authority, path: "/a" }), "{host}");
        }
    }

    #[test]
    fn borrowed_request_line_matches_its_owned_form() {
        let cache: Cache<RequestLine, u8> = Cache::new(4);
        let line = RequestLineRef { form: TargetForm::Http, authority: "example.org", path: "/a" };
        cache.insert(line.to_owned_request_line(), 1);
        assert_eq!(cache.get(&line), Some(1));
        assert_eq!(cache.get(&RequestLineRef { form: TargetForm::Https, ..line }), None);
        assert_eq!(cache.get(&RequestLineRef { path: "/b", ..line }), None);
        assert_eq!(cache.get(&RequestLineRef { authority: "", path: "example.org/a", ..line }), None);
    }
    proptest! {
        /// The fast path either parses a target as hyper does, or rejects it.
        #[test]
        fn raw_and_parsed_request_targets_give_the_same_fast_path_key(
            target in "(http://|https://|HTTP://|ftp://|//|)[a-z@:.?#\\[\\]]{0,6}(/|\\?|#|//|)[a-z/?#%:@ ]{0,8}",
            headers in prop::collection::vec(("(Host|HOST|user-agent|Accept|Range|Connection|Via)", "[a-z.:]{0,3}|keep-alive"), 0..4),
        ) {
            let pairs = || headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
            let map: HeaderMap = pairs()
                .map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_bytes(value).unwrap()))
                .fold(HeaderMap::new(), |mut map, (name, value): (http::HeaderName, _)| {
                    map.append(name, value);
                    map
                });
            let from_raw = RequestLineRef::from_parts("GET", &target, pairs());
            let uri = target.parse::<Uri>();
            let from_parsed = uri.as_ref().ok().and_then(|uri| RequestLineRef::from_request(&Method::GET, uri, &map));
            if let (Some(from_raw), Some(from_parsed)) = (from_raw, from_parsed) {
                prop_assert_eq!(from_raw, from_parsed);
            }
            // Distinct targets must give distinct keys, so a target that hyper rejects can never match a fast path
            // entry.
            if let Some(RequestLineRef { form, authority, path }) = from_raw {
                let text = match form {
                    TargetForm::Http => format!("http://{authority}{path}"),
                    TargetForm::Https => format!("https://{authority}{path}"),
                    TargetForm::Origin => path.to_owned(),
                };
                prop_assert_eq!(text, target);
            }
        }
    }
}
