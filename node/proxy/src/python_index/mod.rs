//! Serves Python package index pages to installers such as pip that use this node as their index, for example in
//! `docker build`. Installers configured by the setup script instead get these pages directly from the upstream index,
//! because they verify all downloads against the checksums in the pages.
//!
//! Every request is revalidated with the index. The page is cached with its links rewritten to this node, so that it
//! can be served while the index is down.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::fault::{Cause, Fault, is_temporary_failure};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_common::index_page::{
    INDEX_PAGE_BYTES_MAX, LinkDestination, LinkFragments, PageRewriteError, REWRITTEN_PAGE_BYTES_MAX, decompress_page,
    rewrite_links,
};
use imirror_content::family::{ContentClass, ExpectedContent, VersionSelector};
use imirror_content::repository::{KnownRepositories, MetadataGenerations, ResolvedUrl};
use imirror_content::rules::copies::Requirement;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::version::conditional_headers;
use imirror_content::rules::{FetchPurpose, hops, may_select_content, packages};
use imirror_content::{Digest, Url, is_same_origin};
use imirror_fetch::{
    BufferedResponse, Download, FetchComponents, FetchOutcome, FetchPlanner, FetchRequest, Fetcher, NodeHandles,
    PeerFetcher, SharedOutcome, copy_into_cache, read_small_response,
};
use imirror_store::{CacheEntry, NewObjectMetadata, Store};
use imirror_upstream::{Request, UpstreamClient, UpstreamResponse};

use crate::privacy::has_credentials;
use crate::{ClientRequest, GeneratedCacheEntryKind, ProxyResponse, Responder, StoredContent};

/// The `Accept` values that are sent upstream for installers that support JSON and for those that support only HTML.
const ACCEPT_HEADER_PREFERRING_JSON: &str =
    "application/vnd.pypi.simple.v1+json, application/vnd.pypi.simple.v1+html;q=0.2, text/html;q=0.01";
const HTML_MEDIA_TYPE: &str = "text/html";

/// The media type of PEP 691 for which `text/html` is an alias.
const PEP_691_HTML_MEDIA_TYPE: &str = "application/vnd.pypi.simple.v1+html";

/// Maximum number of attempts to serve one request for a Python index page. Three can be needed: the first attempt
/// finds the cached page damaged and removes it, and the second joins another request's revalidation of the removed
/// page.
const SERVE_PAGE_ATTEMPTS_MAX: usize = 3;

/// Serves, rewrites and caches the index pages.
pub struct PythonIndexPages {
    responder: Arc<Responder>,
    store: Store,
    upstreams: Arc<UpstreamClient>,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    hops: Arc<NodeHeaderIdentity>,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    peers: Arc<PeerFetcher>,
    fetcher: Arc<Fetcher>,
}

impl PythonIndexPages {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, responder: Arc<Responder>) -> Arc<Self> {
        Arc::new(Self {
            responder,
            store: node.store.clone(),
            upstreams: node.upstream.client.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            hops: node.hops.clone(),
            clock: node.clock.clone(),
            planner: fetch.planner.clone(),
            peers: fetch.peers.clone(),
            fetcher: fetch.fetcher.clone(),
        })
    }

    /// Serves a Python package index page as JSON or HTML, whichever the installer (such as pip) accepts.
    pub async fn serve_python_index_page(self: &Arc<Self>, request: &ClientRequest) -> ProxyResponse {
        let mut response = self.serve_page_with_retries(request).await.unwrap_or_else(|fault| {
            self.responder.error_response_for_any_request(&fault, &request.url, has_credentials(&request.headers))
        });
        if response.status.is_success() {
            set_html_content_type(&request.headers, &mut response.headers);
            if let Some(client) = request.client {
                self.generations.record_python_index_reader(&request.url, client.address());
            }
        }
        response
    }

    async fn serve_page_with_retries(self: &Arc<Self>, request: &ClientRequest) -> Result<ProxyResponse, Fault> {
        self.responder.check_for_forwarding_loop(&request.headers)?;
        for _ in 0..SERVE_PAGE_ATTEMPTS_MAX {
            match self.try_serve_page(request).await {
                Ok(Some(response)) => return Ok(response),
                Ok(None) | Err(Fault { cause: Cause::Corrupt { .. }, .. }) => {}
                Err(fault) => return Err(fault),
            }
        }
        Err(Fault::internal("The cached page was removed while this request was being handled. Try again."))
    }

    /// Makes one attempt to serve an index page. Returns `None` if the cached page was removed during the attempt, and
    /// fails with `Corrupt` if it was damaged.
    async fn try_serve_page(self: &Arc<Self>, request: &ClientRequest) -> Result<Option<ProxyResponse>, Fault> {
        let accept = upstream_accept_header(&request.headers).unwrap_or(HTML_MEDIA_TYPE);
        // The JSON and HTML pages are cached separately, so that neither replaces the other.
        let key = if accept == ACCEPT_HEADER_PREFERRING_JSON {
            GeneratedCacheEntryKind::JsonPage
        } else {
            GeneratedCacheEntryKind::HtmlPage
        }
        .cache_url_for(&request.url)?;
        let store = &self.store;
        let expected = ExpectedContent { class: ContentClass::MutableMetadata, selector: VersionSelector::Current };
        let cached = store.lookup(key.key_hash()).await.unwrap_or_default();
        let resolved = ResolvedUrl { key, sources: vec![request.url.clone()] };
        let headers = hops::cdn_loop_headers(&request.headers);
        let fetch = self.planner.new_fetch(resolved, expected, FetchPurpose::Node);
        let fetch = FetchRequest { cached: cached.clone(), headers, requester: request.requester.clone(), ..fetch };
        // A response to a request with credentials or an unknown header must not be cached or shared. A cookie is the
        // node's, because the client has the node as its index.
        let personal = request.headers.iter().filter(|(name, _)| may_select_content(name) && *name != COOKIE);
        let headers: HeaderMap = personal.map(|(name, value)| (name.clone(), value.clone())).collect();
        if !headers.is_empty() {
            let response = self.request_page_from_upstream(&fetch, accept, headers).await?;
            return Ok(Some(self.responder.forward_buffered_response(
                request,
                &self.read_page_and_rewrite_links(response, &request.url, true).await?,
            )));
        }
        let pages = self.clone();
        let page_url = request.url.clone();
        let work = move |fetch| {
            let pages = pages.clone();
            let page_url = page_url.clone();
            async move { pages.revalidate_and_cache_page(&fetch, &page_url, accept).await }.boxed()
        };
        let SharedOutcome { outcome: fetch_outcome, has_joined } = self.fetcher.share_fetch(&fetch, work).await;
        let upstream = fetch_outcome.upstream_result();
        let (entry, outcome) = match fetch_outcome {
            FetchOutcome::SmallResponse(response) => {
                return Ok(Some(self.responder.forward_buffered_response(request, &response)));
            }
            FetchOutcome::Revalidated => (cached, Outcome::RefreshUnmodified),
            FetchOutcome::Replaced(entry) => {
                (Some(entry), if has_joined { Outcome::Collapsed } else { Outcome::RefreshModified })
            }
            FetchOutcome::AlreadyStored => (store.lookup(fetch.key).await?, Outcome::Collapsed),
            FetchOutcome::Stale(_) => (cached, Outcome::Stale),
            // Another request found the index server down, and is downloading the page from a peer.
            FetchOutcome::Downloading(download) => {
                return self.serve_page_from_peer(request, &fetch.needed, &download).await.map(Some);
            }
            FetchOutcome::Failed(fault) => {
                let expected = fetch.needed.expected.clone();
                let directives = RequestDirectives::ONLY_IF_CACHED;
                let fetch =
                    FetchRequest { needed: self.planner.requirement_for(&fetch.url, expected, directives), ..fetch };
                let download = self.peers.fetch_only_from_peers(&fetch).await.ok_or(fault)?;
                return self.serve_page_from_peer(request, &fetch.needed, &download).await.map(Some);
            }
            _ => (None, Outcome::Error),
        };
        let Some(entry) = entry else { return Ok(None) };
        let blob = store.open_blob(&entry).await?;
        // Read the cached page once, so that a damaged file is detected before the response begins. The response is still
        // sent from the cache file, so that slow clients do not each hold a copy in memory.
        let object = StoredContent { entry: entry.clone(), blob };
        let page = self.responder.read_cached_object(&object, REWRITTEN_PAGE_BYTES_MAX as u64).await?;
        if matches!(outcome, Outcome::RefreshUnmodified | Outcome::Stale) {
            let parse = self.record_digests_of_rewritten_page(&request.url, page);
            self.generations.parse_index_page_once(entry.object.0, parse).await?;
        }
        Ok(self.responder.respond_after_revalidation(request, &fetch.needed, object, upstream, outcome))
    }

    /// Serves a page that a peer has cached, while the index server is down.
    async fn serve_page_from_peer(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        download: &Arc<Download>,
    ) -> Result<ProxyResponse, Fault> {
        let max = REWRITTEN_PAGE_BYTES_MAX as u64;
        let mut response = self.responder.buffered_response(request, needed, download, max).await?;
        let page = self.responder.read_whole_body(&mut response.content, max).await?;
        self.record_digests_of_rewritten_page(&request.url, page).await?;
        Ok(response)
    }

    /// Records the digests on a page that was rewritten earlier, by this node or by a peer. Digests are kept only in
    /// memory, so without this step a restarted node would cache the page's files without verifying them.
    async fn record_digests_of_rewritten_page(&self, url: &Url, page: Vec<Bytes>) -> Result<(), Fault> {
        let page_url = url.clone();
        let digests = tasks::run_blocking("read a cached page", move || {
            let mut digests = Vec::new();
            // The page was within the limits when it was cached. If it exceeds them now, keep the digests found so far.
            let _ = rewrite_links(&page.concat(), &page_url, LinkFragments::Unchanged, |file| {
                let file_url = Url::from_request_path_on_cache(file.url.path_and_query());
                digests.extend(file_url.zip(file.digest));
                LinkDestination::Direct
            });
            digests
        });
        let digests = digests.await.map_err(|panic| Fault::internal(panic.to_string()))?;
        self.record_digests(url, url, digests);
        Ok(())
    }

    /// Records the digests on the page that was requested as `page` and came from `final_url`.
    ///
    /// A digest is trusted if its file is on the page's own server or the administrator has configured the index. A trusted
    /// digest decides what every client gets for that URL, and any client can request a page that links to other servers
    /// with invented digests.
    fn record_digests(&self, page: &Url, final_url: &Url, digests: Vec<(Url, Digest)>) {
        let is_configured = self.repos.configured_name_for_url(final_url).is_some();
        self.generations
            .record_python_index_digests(page, digests, |file| is_configured || is_same_origin(final_url, file));
    }

    /// Revalidates the cached page with the Python package index, and caches the new page if it has changed.
    async fn revalidate_and_cache_page(
        &self,
        fetch: &FetchRequest,
        page_url: &Url,
        accept: &'static str,
    ) -> FetchOutcome {
        let cached = fetch.cached.clone();
        let failed =
            |fault| if fetch.cached.is_some() { FetchOutcome::Stale(fault) } else { FetchOutcome::Failed(fault) };
        let conditions = cached.as_ref().map(|entry| conditional_headers(&entry.head.headers)).unwrap_or_default();
        let response = match self.request_page_from_upstream(fetch, accept, conditions).await {
            Ok(response) => response,
            Err(fault) => return failed(fault),
        };
        if let (StatusCode::NOT_MODIFIED, Some(entry)) = (response.status, &cached) {
            self.store.mark_revalidated(entry);
            return FetchOutcome::Revalidated;
        }
        if is_temporary_failure(response.status) {
            return failed(Fault::from_http_status(response.url.host(), response.status, &response.headers));
        }
        let page = match self.read_page_and_rewrite_links(response, page_url, false).await {
            Ok(page) => page,
            Err(fault) => return failed(fault),
        };
        match self.cache_page(fetch, &page).await {
            Some(entry) => FetchOutcome::Replaced(entry),
            None => FetchOutcome::SmallResponse(Arc::new(page)),
        }
    }

    async fn request_page_from_upstream(
        &self,
        fetch: &FetchRequest,
        accept: &'static str,
        extra_headers: HeaderMap,
    ) -> Result<UpstreamResponse, Fault> {
        let mut headers = fetch.request_headers(&self.hops);
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        // Compression shrinks an index page to about a tenth of its size.
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        headers.extend(extra_headers);
        let url = fetch
            .sources
            .first()
            .cloned()
            .ok_or_else(|| Fault::internal("no upstream URL is known for this Python index page"))?;
        let request = Request::new(Method::GET, url, headers, fetch.requester.clone());
        self.upstreams.fetch(request).await
    }

    /// Reads a whole response, rewrites the page's links to point to this node, and records the checksums that it lists.
    ///
    /// `page_url` is the URL that the client has requested. If the client has sent credentials, links to other servers
    /// bypass the node: an installer sends its credentials with every request to the node, which would forward them.
    async fn read_page_and_rewrite_links(
        &self,
        mut response: UpstreamResponse,
        page_url: &Url,
        has_credentials: bool,
    ) -> Result<BufferedResponse, Fault> {
        if response.status != StatusCode::OK {
            return read_small_response(response).await;
        }
        let url = response.url.clone();
        let mut headers = std::mem::take(&mut response.headers);
        let (text, read_result) = response.body.read_up_to(INDEX_PAGE_BYTES_MAX).await;
        read_result?;
        let is_compressed = headers.remove(CONTENT_ENCODING).is_some_and(|coding| coding != "identity");
        headers.remove(CONTENT_LENGTH);
        let credentials_url = has_credentials.then(|| page_url.clone());
        let page = tasks::run_blocking("read a page", move || {
            let text = if is_compressed { decompress_page(&text)?.into() } else { text };
            let mut digests = Vec::new();
            let page = rewrite_links(&text, &url, LinkFragments::Unchanged, |file| {
                let bypasses = credentials_url.as_ref().is_some_and(|index| !is_same_origin(index, &file.url));
                digests.extend(file.digest.map(|digest| (file.url, digest)));
                if bypasses { LinkDestination::Direct } else { LinkDestination::Cache }
            })?;
            Ok::<_, PageRewriteError>((page, digests))
        });
        let page = page.await.map_err(|panic| Fault::internal(panic.to_string()))?;
        let (page, digests) = page.map_err(|error| match error {
            PageRewriteError::Compression(_) => Fault::malformed_response(response.url.host(), error.to_string()),
            _ => Fault::new(Cause::Limit { detail: error.to_string().into() }),
        })?;
        self.record_digests(page_url, &response.url, digests);
        Ok(BufferedResponse {
            status: response.status,
            headers,
            body: Bytes::from(page),
            via: response.via.to_string(),
        })
    }

    /// Caches an index page for use while the index server is down, if the page is cacheable and there is enough disk
    /// space.
    async fn cache_page(&self, fetch: &FetchRequest, page: &BufferedResponse) -> Option<Arc<CacheEntry>> {
        packages::check_storable(&fetch.url, page.status, &page.headers).ok()?;
        let head = packages::status_and_headers_to_cache(&page.headers, self.clock.now());
        let metadata = NewObjectMetadata::new(
            fetch.url.clone(),
            fetch.key,
            fetch.needed.expected.class,
            head,
            Some(page.body.len() as u64),
        );
        copy_into_cache(&self.store, metadata, page.body.clone()).await.ok()
    }
}

/// Returns whether a Python installer such as pip is requesting a package index page. The request headers decide,
/// because a browser's request for the same URL must be handled as an ordinary proxy request.
pub fn is_python_index_request(url: &Url, headers: &HeaderMap) -> bool {
    url.path().ends_with('/') && url.query().is_none() && upstream_accept_header(headers).is_some()
}

/// Returns the media types in `Accept`, except those that have a quality of zero.
fn accepted_media_types(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let is_zero = |parameter: &str| parameter.strip_prefix("q=").is_some_and(|quality| quality.parse() == Ok(0_f32));
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).filter_map(move |range| {
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next()?;
        if parts.any(is_zero) { None } else { Some(media_type) }
    })
}

fn upstream_accept_header(headers: &HeaderMap) -> Option<&'static str> {
    let versioned =
        || accepted_media_types(headers).filter(|media_type| media_type.starts_with("application/vnd.pypi.simple."));
    if versioned().any(|media_type| media_type.ends_with("+json")) {
        return Some(ACCEPT_HEADER_PREFERRING_JSON);
    }
    let is_pip = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"pip/"));
    (is_pip || versioned().next().is_some()).then_some(HTML_MEDIA_TYPE)
}

/// Changes the `Content-Type` of an HTML page to the PEP 691 media type, if the client does not accept `text/html`.
fn set_html_content_type(request: &HeaderMap, response: &mut HeaderMap) {
    let accepts = |media_type| accepted_media_types(request).any(|accepted| accepted == media_type);
    let parameters =
        response.get(CONTENT_TYPE).and_then(|media_type| media_type.to_str().ok()?.strip_prefix(HTML_MEDIA_TYPE));
    if let Some(parameters) = parameters
        && accepts(PEP_691_HTML_MEDIA_TYPE)
        && !accepts(HTML_MEDIA_TYPE)
        && let Ok(media_type) = HeaderValue::try_from(format!("{PEP_691_HTML_MEDIA_TYPE}{parameters}"))
    {
        response.insert(CONTENT_TYPE, media_type);
    }
}
