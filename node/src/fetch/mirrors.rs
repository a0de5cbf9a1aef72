//! Fetches from upstream mirrors with hedged requests. Mirrors are tried in a consistent order. `mirror_race.rs`
//! decides when the next one is tried in parallel, and the first usable response wins. Another node's uplink can be one
//! further candidate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_LENGTH, ETAG, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_protocol::download::timeouts;

use super::mirror_race::MirrorRace;
use super::response::{MirrorResults, unverifiable_status_error};
use super::{BufferedResponse, CachingPolicy, Download, FetchOutcome, FetchRequest, Fetcher, SourceOutcome, Sources};
use crate::content::{Url, is_same_origin};
use crate::family::ContentClass;
use crate::fault::{Cause, Fault};
use crate::os::hedge::HedgedAttempts;
use crate::os::tasks;
use crate::rules::build_files::Form;
use crate::rules::hops::NodeHeaderIdentity;
use crate::rules::version::{
    FileVersion, VersionOrder, conditional_headers, has_validators, not_modified_confirms_cached_response,
};
use crate::rules::{RequestResponseTimes, cross_server, packages, resume};
use crate::store::{CacheEntry, PartialObject, Store};
use crate::upstream::{Request, UpstreamResponse};

/// Maximum body size, in bytes, of an error response that is shared among waiting requests.
const BUFFERED_RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// How long upstream may send no body data if the response may turn out to be uncacheable. The value equals the timeout
/// for requests that bypass the cache.
const PASS_THROUGH_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the download lease is renewed while a request waits for a connection to its mirror.
const QUEUED_LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// The `Cache-Control` value of a revalidation. Without it, a parent cache would respond from its own old copy.
pub(super) const REVALIDATE_WITH_ORIGIN: HeaderValue = HeaderValue::from_static("max-age=0");

/// An upstream response to a fetch.
pub(super) struct MirrorResponse {
    pub(super) response: UpstreamResponse,
    /// The partial download that this response continues, if any.
    pub(super) partial: ResumablePartial,
    pub(super) exchange: RequestResponseTimes,
}

pub(super) type ResumablePartial = Option<Arc<PartialObject>>;

/// The result of the first request to one candidate.
enum Attempt<'a> {
    Mirror(&'a Url, Result<Box<MirrorResponse>, Fault>),
    /// The mirror got no request, because enough others lack the file.
    Skipped(&'a Url),
    FallbackNode(Option<Arc<Download>>),
}

impl Fetcher {
    /// Tries the mirrors until one gives a usable response. Another node is tried at the index `fallback_place`,
    /// if upstream has been silent or unreachable until then.
    pub(super) fn fetch_from_mirrors<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        sources: &'a Sources,
        fallback_place: Option<usize>,
    ) -> BoxFuture<'a, SourceOutcome> {
        async move {
            if self.revalidate_by_length(fetch).await {
                return FetchOutcome::Revalidated.into();
            }

            let partial = find_resumable_download(&self.components().store, fetch).await;
            let has_reached_upstream = AtomicBool::new(false);
            // Behind a parent proxy, the list can be longer than the limit, in case the proxy refuses most mirrors.
            let limit = self.components().mirror_limit(fetch);
            let is_missing = &AtomicBool::new(false);
            let request_from = |mirror: &'a Url| {
                let partial = partial.clone();
                async move {
                    if is_missing.load(Ordering::Relaxed) {
                        return Attempt::Skipped(mirror);
                    }
                    Attempt::Mirror(mirror, self.fetch_until_first_byte(fetch, mirror, partial).await.map(Box::new))
                }
                .boxed()
            };
            let mirrors = match fetch.own_mirror() {
                Some(own) if fetch.requester.is_second_attempt() => std::slice::from_ref(own),
                _ => sources.mirrors(),
            };
            let mut candidates: Vec<_> = mirrors.iter().map(request_from).collect();
            if let Some(index) = fallback_place {
                let request = async {
                    let is_needed = !has_reached_upstream.load(Ordering::Relaxed);
                    Attempt::FallbackNode(if is_needed { self.fetch_from_fallback_node(fetch).await } else { None })
                };
                candidates.insert(index, request.boxed());
            }

            let mut attempts = HedgedAttempts::new(timeouts::DEADLINE, candidates);
            let mut results = MirrorResults::default();
            let mut race = MirrorRace::new(self.components(), fetch, mirrors);
            loop {
                let next = attempts.next_with_timer(|_| race.wait_until_next_is_due());
                let needs_fallback_node = fallback_place.is_some() && results.is_upstream_unreachable();
                let attempt = tokio::select! {
                    biased;
                    attempt = renewing_lease_while_queued(fetch, sources, next) => attempt,
                    (count, fault) = race.wait_until_given_up(), if !needs_fallback_node => {
                        results.record_abandoned(fetch, count, fault);
                        None
                    }
                };
                let Some(attempt) = attempt else { break };

                match attempt {
                    Attempt::Mirror(mirror, Ok(response)) => {
                        tracing::debug!(%mirror, status = response.response.status.as_u16(), "a mirror has responded");
                        race.record_result(mirror, Some(response.response.status));
                        if let Some(outcome) =
                            self.evaluate_mirror_response(fetch, sources, mirror, *response, &mut results).await
                        {
                            return outcome;
                        }
                    }
                    Attempt::Mirror(mirror, Err(fault)) => {
                        tracing::debug!(%mirror, %fault, "a mirror has failed");
                        race.record_result(mirror, None);
                        results.record_failure(fault);
                    }
                    Attempt::Skipped(mirror) => {
                        race.record_result(mirror, None);
                        results.skipped_count += 1;
                    }
                    Attempt::FallbackNode(Some(download)) => {
                        download.adopt_lease(sources.take_lease());
                        return FetchOutcome::Downloading(download).into();
                    }
                    Attempt::FallbackNode(None) => continue,
                }

                race.review_pending_mirrors().await;
                is_missing.store(results.not_found_count >= limit, Ordering::Relaxed);
                has_reached_upstream.store(!results.is_upstream_unreachable(), Ordering::Relaxed);
            }
            self.outcome_after_all_mirrors(fetch, sources, results).await
        }
        .boxed()
    }

    /// Revalidates a package that has no validators with a HEAD request, and returns whether its length is unchanged.
    async fn revalidate_by_length(&self, fetch: &FetchRequest) -> bool {
        if let Some(entry) = &fetch.cached
            && fetch.needed.expected.class == ContentClass::Package
            && fetch.is_unlikely_to_change(entry.version_identifiers())
            && cross_server::server_sends_no_validators(&entry.head.headers)
            && let Some((_, length)) = self.send_head_to_first_mirror(fetch).await
            && length == entry.size
        {
            self.components().store.mark_revalidated(entry, None);
            return true;
        }
        false
    }

    /// Returns whether the first mirror of `fetch` has the same package as `entry`, which came from another mirror. A
    /// HEAD request compares length and modification time, which mirrors preserve.
    pub(crate) async fn mirror_has_same_file(&self, fetch: &FetchRequest, entry: &CacheEntry) -> bool {
        let Some((response, length)) = self.send_head_to_first_mirror(fetch).await else { return false };
        let their_version = FileVersion { headers: &response.headers, total: Some(length), digest: None };
        entry.version_identifiers().compare(their_version, false) == VersionOrder::Same
    }

    /// Sends a HEAD request to the first mirror of `fetch`. Returns the response and the file's length if it succeeds.
    async fn send_head_to_first_mirror(&self, fetch: &FetchRequest) -> Option<(UpstreamResponse, u64)> {
        let mirror =
            fetch.sources.first().filter(|it| self.components().reason_not_to_wait_for(it, fetch).is_none())?;
        let request = fetch.upstream_request(Method::HEAD, mirror, &self.components().hops);
        let response = self.components().upstreams.fetch(request).await.ok()?;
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
        if fetch.cached.is_some()
            && let Some(fault) = self.components().reason_not_to_wait_for(source, fetch)
        {
            return Err(fault);
        }
        let send = |extra_headers: HeaderMap| {
            let mut request = fetch.upstream_request(Method::GET, source, &self.components().hops);
            request.headers.extend(extra_headers);
            match fetch.caching {
                CachingPolicy::Repository { .. } => self
                    .components()
                    .upstreams
                    .fetch_with_redirect_policy(request, fetch.needed.expected.digest().is_some())
                    .boxed(),
                CachingPolicy::Rfc9111(_) => {
                    // The response may turn out to be uncacheable, and is then passed through.
                    request.timeouts.stall = PASS_THROUGH_STALL_TIMEOUT;
                    self.components().upstreams.send(request).boxed()
                }
            }
        };
        let requested_at = self.components().clock.now();
        let is_top_level = fetch.conditions.is_top_level && matches!(fetch.caching, CachingPolicy::Repository { .. });
        let to_mirror_response = |partial, response| {
            let exchange = RequestResponseTimes { requested_at, responded_at: self.components().clock.now() };
            if fetch.needed.expected.may_change() {
                self.0.silence_limits.record_response_time(fetch.key, exchange.responded_at.since(requested_at));
            }
            MirrorResponse { response, partial, exchange }
        };
        // The attempt at an earlier mirror may have discarded the partial download.
        if let Some(partial_object) = partial.filter(|partial| !partial.has_ended()) {
            let resume_request = resume::build_resume_request(
                partial_object.version_identifiers(),
                partial_object.end_of_received_data_at(0),
                None,
                true,
            );
            let result = send(resume_request.headers).await;
            if is_resume_response_usable(&partial_object, &result) {
                let is_partial_content = |response: &UpstreamResponse| response.status == StatusCode::PARTIAL_CONTENT;
                return result.map(|response| {
                    to_mirror_response(is_partial_content(&response).then_some(partial_object), response)
                });
            }
            discard_partial_download(partial_object).await;
        }
        if fetch.is_zchunk()
            && let Some(response) = self.request_changed_chunks(fetch, source).boxed().await?
        {
            return Ok(to_mirror_response(None, response));
        }
        if is_top_level && let Some(response) = self.request_with_known_version(fetch, source).boxed().await? {
            return Ok(to_mirror_response(None, response));
        }
        let cached = fetch
            .cached_entry_to_revalidate()
            .filter(|entry| fetch.has_reliable_validators(entry.version_identifiers()));
        let response = send(cached.map(|entry| conditional_headers(&entry.head.headers)).unwrap_or_default()).await?;
        let confirms_cached = cached.is_some_and(|entry| {
            let stored = &entry.head.headers;
            // Without any validator, a 304 may only mean that this mirror's date is not later than another mirror's.
            let identifies_version = stored.contains_key(ETAG) || has_validators(&response.headers);
            not_modified_confirms_cached_response(stored, &response.headers)
                && (identifies_version || !fetch.overrides_date_of(source, stored))
        });
        if response.status != StatusCode::NOT_MODIFIED || confirms_cached {
            return Ok(to_mirror_response(None, response));
        }
        // A 304 for a different version confirms nothing, so repeat the request without conditions (RFC 9111, section
        // 4.3.4).
        Ok(to_mirror_response(None, send(HeaderMap::new()).await?))
    }

    /// Returns the first response that is not a server error, from any mirror. The response is not shared with other
    /// clients.
    ///
    /// # Errors
    /// Returns the last error if all mirrors fail. Also fails for metadata whose signature must be verified.
    pub(crate) async fn fetch_for_single_client(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<UpstreamResponse, Fault> {
        if !fetch.plan.may_pass_through && *method == Method::GET {
            return Err(Fault::internal(
                "The signature of this metadata cannot be verified, because the file is not in the cache. Try again.",
            ));
        }
        let (response, source) = self.first_mirror_response(fetch, method).await?;
        if !fetch.plan.may_pass_through
            && response.status.is_redirection()
            && response.status != StatusCode::NOT_MODIFIED
        {
            Err(unverifiable_status_error(&source, response.status))
        } else {
            Ok(response)
        }
    }

    /// Like [`Self::fetch_for_single_client`], but also returns the source that responded.
    pub(crate) async fn first_mirror_response(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<(UpstreamResponse, Url), Fault> {
        let mut last_error = Fault::internal("no upstream URL is known for this file");
        let mirrors = self.components().order_by_health(fetch.sources.clone(), fetch);
        let mut requests = Vec::new();
        for url in &mirrors {
            let request = fetch.upstream_request(method.clone(), url, &self.components().hops);
            requests.push(async move { (self.components().upstreams.fetch(request).await, url) }.boxed());
        }

        let mut race = MirrorRace::new(self.components(), fetch, &mirrors);
        let mut responses = HedgedAttempts::new(timeouts::DEADLINE, requests);
        loop {
            let next = responses.next_with_timer(|_| race.wait_until_next_is_due()).await;
            let Some((response, url)) = next else { break };
            race.record_result(url, response.as_ref().ok().map(|response| response.status));
            match response {
                Ok(response) if response.status.is_server_error() => {
                    last_error = Fault::from_http_status(url.authority(), response.status, &response.headers);
                }
                Ok(response) => return Ok((response, url.clone())),
                Err(fault) => last_error = fault,
            }
        }
        Err(last_error)
    }
}

impl FetchRequest {
    /// Builds this fetch's request to `url`.
    pub(crate) fn upstream_request(&self, method: Method, url: &Url, hops: &NodeHeaderIdentity) -> Request {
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
    pub(crate) fn request_headers(&self, hops: &NodeHeaderIdentity) -> HeaderMap {
        let (mut headers, cache_control) = match self.caching {
            CachingPolicy::Repository { .. } if self.conditions.force_revalidate => {
                (default_request_headers(), Some(HeaderValue::from_static("no-cache")))
            }
            CachingPolicy::Repository { .. } => {
                let must_reach_origin = self.needed.expected.may_change() || self.cached.is_some();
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

/// Awaits `response`. A request that waits for a connection has not failed, so other nodes should keep waiting for it.
async fn renewing_lease_while_queued<T>(
    fetch: &FetchRequest,
    sources: &Sources,
    response: impl Future<Output = T>,
) -> T {
    let mut response = std::pin::pin!(response);
    loop {
        match tokio::time::timeout(QUEUED_LEASE_RENEWAL_INTERVAL, &mut response).await {
            Ok(response) => return response,
            Err(_) if fetch.requester.is_queued() => sources.renew_lease(),
            Err(_) => {}
        }
    }
}

/// Returns an earlier partial download of this content, if a validator or digest makes it safe to resume.
pub(super) async fn find_resumable_download(store: &Store, fetch: &FetchRequest) -> ResumablePartial {
    let key = fetch.key;
    let digest = fetch.needed.expected.digest();
    if !fetch.plan.may_resume || fetch.cached.is_some() || !store.has_resumable_download(&key) {
        return None;
    }
    let store = store.clone();
    let partial = tasks::run_blocking("resume a download", move || store.resume_download(key)).await.ok()??;
    let headers = partial.version_identifiers().headers;
    let is_version_identified = match fetch.caching {
        CachingPolicy::Rfc9111(_) => headers.get(ETAG).is_some_and(|tag| tag.as_bytes().starts_with(b"\"")),
        CachingPolicy::Repository { .. } => digest.is_some() || resume::strong_validator(headers).is_some(),
    };
    // The bytes of an interrupted download are unverified, so they must not come from another client's server.
    let is_from_same_server = is_same_origin(&partial.metadata().url, &fetch.url);
    (partial.total_length().is_some()
        && is_from_same_server
        && is_version_identified
        && partial.metadata().digest.as_ref() == digest)
        .then_some(partial)
}

/// Returns the headers for a request that the node makes on its own behalf.
pub(crate) fn default_request_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    headers
}

/// Returns whether the response to a range request that resumes a download can be used. If not, the server may have
/// rejected only the range, for example because it once announced too large a length, and the whole file must be
/// requested again.
fn is_resume_response_usable(partial: &PartialObject, result: &Result<UpstreamResponse, Fault>) -> bool {
    match result {
        Ok(response) => match response.status.as_u16() {
            206 => resume::continues_same_version(
                partial.version_identifiers(),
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
    let _ = tasks::run_blocking("discard a download", move || partial.discard()).await;
}

/// Reads a small response into memory.
///
/// # Errors
/// Fails if the body of a successful response is incomplete or too long. The body of any other response is truncated
/// instead.
pub(crate) async fn read_small_response(mut response: UpstreamResponse) -> Result<BufferedResponse, Fault> {
    let (body, read_result) = response.body.read_up_to(BUFFERED_RESPONSE_BYTES_MAX).await;
    if response.status.is_success() {
        read_result?;
    }
    Ok(BufferedResponse { status: response.status, headers: response.headers, body, via: response.via.to_string() })
}
