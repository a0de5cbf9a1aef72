//! Fetches from upstream mirrors with hedged requests. Mirrors are tried in a consistent order. If a mirror is slow to
//! respond, the next mirror is tried in parallel, and the first usable response wins.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_LENGTH, ETAG, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::response::MirrorResults;
use super::{CachingPolicy, FetchOutcome, FetchRequest, Fetcher, SmallResponse};
use crate::content::Url;
use crate::family::Class;
use crate::fault::{Cause, Fault};
use crate::os::hedge::HedgedAttempts;
use crate::os::tasks;
use crate::rules::hops::Hops;
use crate::rules::version::{
    Version, VersionOrder, conditional_headers, has_validators, not_modified_confirms_cached_response,
};
use crate::rules::{ExchangeTimes, packages, resume};
use crate::store::{Entry, PartialObject, Store};
use crate::upstream::{Request, UpstreamResponse, Upstreams};

/// Maximum body size, in bytes, of an error response that is shared among waiting requests.
const SMALL_BODY_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of upstream URLs that a fetch or download tries. A metalink may list more.
pub(super) const MIRRORS_TRIED_MAX: usize = 6;

/// Stall timeout for a body that may be passed through. It matches the timeout for uncached requests.
const PASS_THROUGH_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for a mirror's response before also trying the next mirror.
const MIRROR_HEDGE_DELAY: Duration = Duration::from_secs(3);

/// An upstream response to a fetch.
pub(super) struct MirrorResponse {
    pub(super) response: UpstreamResponse,
    /// The partial download that this response continues, if any.
    pub(super) partial: ResumablePartial,
    pub(super) exchange: ExchangeTimes,
}

type ResumablePartial = Option<Arc<PartialObject>>;

impl Fetcher {
    /// Tries the mirrors until a mirror gives a usable response. `results` holds the download lease and collects the
    /// failures.
    pub(super) fn fetch_from_mirrors<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        results: &'a mut MirrorResults,
    ) -> BoxFuture<'a, FetchOutcome> {
        async move {
            // Without validators, revalidate with a HEAD request: a package with the same name and length counts as
            // unchanged.
            if let Some(entry) = &fetch.cached
                && fetch.expected.class == Class::Package
                && !fetch.expected.may_change()
                && !has_validators(&entry.head.headers)
                && let Some((_, length)) = self.send_head_to_first_mirror(fetch).await
                && length == entry.size
            {
                self.services().store.mark_revalidated(entry, None);
                return FetchOutcome::Revalidated;
            }
            let partial = find_resumable_download(&self.services().store, fetch).await;
            let sources = sources_ordered_by_health(&self.services().upstreams, &fetch.sources);
            results.sources_tried = sources.len();
            let ask = |source: Url| {
                let partial = partial.clone();
                async move { (self.fetch_from_mirror(fetch, &source, partial).await, source) }.boxed()
            };
            let mut responses = HedgedAttempts::new(MIRROR_HEDGE_DELAY, sources.into_iter().map(ask));
            while let Some((received, source)) = responses.next().await {
                match received {
                    Ok(received) => {
                        if let Some(fetched) = self.evaluate_response(fetch, &source, received, results).await {
                            return fetched;
                        }
                    }
                    Err(fault) => results.record_failure(fault),
                }
            }
            self.outcome_after_all_mirrors(fetch, results).await
        }
        .boxed()
    }

    /// Returns whether the first mirror of `fetch` has the same package as `entry`, which came from another mirror. The
    /// comparison works because mirrors preserve modification times.
    pub(crate) async fn mirror_has_same_file(&self, fetch: &FetchRequest, entry: &Entry) -> bool {
        let Some((response, length)) = self.send_head_to_first_mirror(fetch).await else { return false };
        let theirs = Version { headers: &response.headers, total: Some(length), digest: None };
        entry.version().compare(theirs, false) == VersionOrder::Same
    }

    /// Sends a HEAD request to the first mirror of `fetch`. Returns the response and the file's length if it succeeds.
    async fn send_head_to_first_mirror(&self, fetch: &FetchRequest) -> Option<(UpstreamResponse, u64)> {
        let request =
            Request::new(Method::HEAD, fetch.sources.first()?.clone(), fetch.request_headers(&self.services().hops));
        let response = self.services().upstreams.fetch(request).await.ok()?;
        let length = response.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
        (response.status == StatusCode::OK && !packages::has_html_content_type(&response.headers))
            .then_some((response, length))
    }

    /// Requests a file from one mirror. The request resumes a partial download or revalidates the cached version if
    /// possible.
    pub(super) async fn fetch_from_mirror(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        partial: ResumablePartial,
    ) -> Result<MirrorResponse, Fault> {
        // If a cached version can be served, do not wait for a host that is known to be down.
        if fetch.cached.is_some()
            && let Some(fault) = self.services().upstreams.outage_fault(source)
        {
            return Err(fault);
        }
        let send = |more: HeaderMap| {
            let mut headers = fetch.request_headers(&self.services().hops);
            headers.extend(more);
            let mut request = Request::new(Method::GET, source.clone(), headers);
            match fetch.caching {
                CachingPolicy::Repository { .. } => self
                    .services()
                    .upstreams
                    .fetch_with_redirect_policy(request, fetch.expected.digest().is_some())
                    .boxed(),
                CachingPolicy::Rfc9111(_) => {
                    // The response may turn out to be uncacheable, and is then passed through.
                    request.timeouts.stall = PASS_THROUGH_STALL_TIMEOUT;
                    self.services().upstreams.send(request).boxed()
                }
            }
        };
        let requested_at = self.services().clock.now();
        let received = |partial, response| {
            let exchange = ExchangeTimes { requested_at, responded_at: self.services().clock.now() };
            MirrorResponse { response, partial, exchange }
        };
        if let Some(partial_object) = partial {
            let rest =
                resume::range_request(partial_object.version(), partial_object.end_of_received_data_at(0), None, true);
            let sent = send(rest.headers).await;
            if applies_to_whole_file(&partial_object, &sent) {
                let is_rest = |response: &UpstreamResponse| response.status == StatusCode::PARTIAL_CONTENT;
                return sent.map(|response| received(is_rest(&response).then_some(partial_object), response));
            }
            discard_partial_download(partial_object).await;
        }
        let stored = fetch.revalidation_candidate().filter(|entry| fetch.can_be_revalidated(entry));
        let response = send(stored.map(|entry| conditional_headers(&entry.head.headers)).unwrap_or_default()).await?;
        let is_about_stored =
            stored.is_some_and(|entry| not_modified_confirms_cached_response(&entry.head.headers, &response.headers));
        if response.status != StatusCode::NOT_MODIFIED || is_about_stored {
            return Ok(received(None, response));
        }
        // A 304 for a different version confirms nothing, so repeat the request without conditions (RFC 9111, section
        // 4.3.4).
        Ok(received(None, send(HeaderMap::new()).await?))
    }

    /// Returns the first response that is not a server error, from any mirror. The response is not shared with other
    /// clients.
    ///
    /// # Errors
    /// Returns the last error if all mirrors fail.
    pub(crate) async fn fetch_unshared(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<UpstreamResponse, Fault> {
        self.first_mirror_response(fetch, method).await.map(|(response, _)| response)
    }

    /// Like [`Self::fetch_unshared`], but also returns the source that responded.
    pub(super) async fn first_mirror_response(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<(UpstreamResponse, Url), Fault> {
        let headers = fetch.request_headers(&self.services().hops);
        let mut last = Fault::internal("no upstream URL is known for this file");
        let ask = |url: Url| {
            let request = Request::new(method.clone(), url.clone(), headers.clone());
            async move { (self.services().upstreams.fetch(request).await, url) }.boxed()
        };
        let mut responses = HedgedAttempts::new(
            MIRROR_HEDGE_DELAY,
            sources_ordered_by_health(&self.services().upstreams, &fetch.sources).into_iter().map(ask),
        );
        while let Some((response, url)) = responses.next().await {
            match response {
                Ok(response) if response.status.is_server_error() => {
                    last = Fault::status(url.authority(), response.status, &response.headers);
                }
                Ok(response) => return Ok((response, url)),
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }
}

impl FetchRequest {
    /// Returns the headers for the upstream request. For repository content, the only client headers included are those
    /// that identify the package manager and the imirror sites that the request has passed through, for loop detection.
    pub(crate) fn request_headers(&self, hops: &Hops) -> HeaderMap {
        let (mut headers, cache_control) = match self.caching {
            CachingPolicy::Repository { .. } if self.force_revalidate => (node_request_headers(), Some("no-cache")),
            CachingPolicy::Repository { .. } => {
                (node_request_headers(), self.expected.may_change().then_some("max-age=0"))
            }
            CachingPolicy::Rfc9111(_) => (HeaderMap::new(), None),
        };
        headers.extend(self.headers.clone());
        hops.add_to_request_headers(&mut headers);
        if let Some(cache_control) = cache_control {
            headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache_control));
        }
        headers
    }
}

/// Returns an earlier partial download of this content, if a validator or digest makes it safe to resume.
pub(super) async fn find_resumable_download(store: &Store, fetch: &FetchRequest) -> ResumablePartial {
    let (key, digest) = (fetch.key, fetch.expected.digest());
    if fetch.cached.is_some() || !store.has_resumable_download(&key) {
        return None;
    }
    let store = store.clone();
    let partial = tasks::run_blocking("take up a download", move || store.resume_partial(key)).await.ok()??;
    let headers = partial.version().headers;
    let is_nameable = match fetch.caching {
        CachingPolicy::Rfc9111(_) => headers.get(ETAG).is_some_and(|tag| tag.as_bytes().starts_with(b"\"")),
        CachingPolicy::Repository { .. } => digest.is_some() || resume::strong_validator(headers).is_some(),
    };
    (partial.total().is_some() && is_nameable && partial.plan().digest.as_ref() == digest).then_some(partial)
}

/// Returns up to `MIRRORS_TRIED_MAX` sources in the order in which to try them. Sources that recently sent wrong bytes
/// come after healthy sources, and sources that are known to be down come last.
pub(super) fn sources_ordered_by_health(upstreams: &Upstreams, sources: &[Url]) -> Vec<Url> {
    let mut sources = sources.to_vec();
    sources.sort_by_cached_key(|source| {
        (upstreams.outage_fault(source).is_some(), upstreams.has_host_sent_wrong_content(source))
    });
    sources.truncate(MIRRORS_TRIED_MAX);
    sources
}

/// Returns the headers for a request that the node makes on its own behalf.
pub(crate) fn node_request_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    headers
}

/// Returns whether the result of a range request that resumes a download also applies to the whole file. A false result
/// means that the server may reject only the range, which no client requested. This can happen if the server once
/// announced too large a length.
fn applies_to_whole_file(partial: &PartialObject, sent: &Result<UpstreamResponse, Fault>) -> bool {
    match sent {
        Ok(response) => match response.status.as_u16() {
            206 => resume::continues_same_version(
                partial.version(),
                partial.end_of_received_data_at(0),
                response.status,
                &response.headers,
            ),
            status => matches!(status, 200 | 404 | 410 | 429 | 502..=504),
        },
        Err(fault) => !matches!(fault.cause, Cause::Malformed { .. } | Cause::Truncated { .. }),
    }
}

/// Discards a partial download that cannot be resumed.
pub(super) async fn discard_partial_download(partial: Arc<PartialObject>) {
    let _ = tasks::run_blocking("drop a download", move || partial.discard()).await;
}

/// Reads a small response into memory.
///
/// # Errors
/// Fails if the body of a successful response is incomplete or too long. The body of any other response is truncated
/// instead.
pub(crate) async fn read_small_response(mut response: UpstreamResponse) -> Result<SmallResponse, Fault> {
    let (body, end) = response.body.read_up_to(SMALL_BODY_BYTES_MAX).await;
    if response.status.is_success() {
        end?;
    }
    Ok(SmallResponse { status: response.status, headers: response.headers, body, via: response.via.to_string() })
}
