//! Builds and sends the requests of a fetch to its mirrors. It returns their responses, and starts no download.

pub(super) mod first_byte;
pub(super) mod listed_version;
pub(super) mod race;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::{CONTENT_LENGTH, ETAG};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_base::os::hedge::HedgedAttempts;
use imirror_base::os::tasks;
use imirror_content::family::ContentClass;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::version::{
    FileVersion, VersionOrder, conditional_headers, has_validators, not_modified_confirms_cached_response,
};
use imirror_content::rules::{RequestResponseTimes, packages, resume};
use imirror_content::{Url, is_same_origin};
use imirror_protocol::download::timeouts;
use imirror_store::{CacheEntry, PartialObject, Store, run_long_job};
use imirror_telemetry::Telemetry;
use imirror_upstream::{HostHealth, UpstreamClient, UpstreamResponse};

use super::known_version::KnownVersionFetcher;
use super::mirror_order::MirrorOrder;
use super::silence::SilenceWatch;
use super::zchunk::ZchunkFetcher;
use super::{BufferedResponse, CachingPolicy, FetchRequest, NodeHandles};
use race::MirrorRace;

/// Maximum body size, in bytes, of an error response that is shared among waiting requests.
const BUFFERED_RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// How long upstream may send no body data if the response may turn out to be uncacheable. The value equals the timeout
/// for requests that bypass the cache.
const PASS_THROUGH_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// An upstream response to a fetch.
pub(super) struct MirrorResponse {
    pub(super) response: UpstreamResponse,
    /// The partial download that this response continues, if any.
    pub(super) partial: ResumablePartial,
    pub(super) exchange: RequestResponseTimes,
}

pub(super) type ResumablePartial = Option<Arc<PartialObject>>;

/// Requests files and their headers from mirrors.
pub struct MirrorClient {
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    mirror_order: Arc<MirrorOrder>,
    silence: Arc<SilenceWatch>,
    known_versions: Arc<KnownVersionFetcher>,
    zchunk: Arc<ZchunkFetcher>,
}

impl MirrorClient {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        silence: &Arc<SilenceWatch>,
        known_versions: &Arc<KnownVersionFetcher>,
        zchunk: &Arc<ZchunkFetcher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
            mirror_order: mirror_order.clone(),
            silence: silence.clone(),
            known_versions: known_versions.clone(),
            zchunk: zchunk.clone(),
        })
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
            && let Some(fault) = self.mirror_order.reason_not_to_wait_for(source, fetch)
        {
            return Err(fault);
        }
        let send = |extra_headers: HeaderMap| {
            let mut request = fetch.upstream_request(Method::GET, source, &self.hops);
            request.headers.extend(extra_headers);
            match fetch.caching {
                CachingPolicy::Repository { .. } => {
                    self.upstreams.fetch_with_redirect_policy(request, fetch.needed.expected.digest().is_some()).boxed()
                }
                CachingPolicy::Rfc9111(_) => {
                    // The response may turn out to be uncacheable, and is then passed through.
                    request.timeouts.stall = PASS_THROUGH_STALL_TIMEOUT;
                    self.upstreams.send(request).boxed()
                }
            }
        };
        let requested_at = self.clock.now();
        let is_top_level = fetch.conditions.is_top_level && matches!(fetch.caching, CachingPolicy::Repository { .. });
        let to_mirror_response = |partial, response| {
            let exchange = RequestResponseTimes { requested_at, responded_at: self.clock.now() };
            if fetch.needed.expected.may_change() {
                self.silence.record_response_time(fetch.key, exchange.responded_at.since(requested_at));
            }
            MirrorResponse { response, partial, exchange }
        };
        // The attempt at an earlier mirror may have discarded the partial download.
        if let Some(partial_object) = partial.filter(|partial| !partial.has_ended()) {
            let resume_request = resume::build_resume_request(
                partial_object.version_identifiers(),
                partial_object.received_len(),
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
            && let Some(response) = self.zchunk.request_changed_chunks(fetch, source).boxed().await?
        {
            return Ok(to_mirror_response(None, response));
        }
        if is_top_level
            && let Some(response) = self.known_versions.request_with_known_version(fetch, source).boxed().await?
        {
            return Ok(to_mirror_response(None, response));
        }
        let cached = fetch
            .cached_entry_to_revalidate()
            .filter(|entry| fetch.has_reliable_validators(entry.version_identifiers()));
        let response = send(cached.map(|entry| conditional_headers(&entry.head.headers)).unwrap_or_default()).await?;
        let confirms_cached = cached.is_some_and(|entry| {
            let stored = &entry.head.headers;
            // Without any validator, a 304 may only mean that the mirror's date is not later than the cached one.
            let identifies_version = stored.contains_key(ETAG) || has_validators(&response.headers);
            not_modified_confirms_cached_response(stored, &response.headers)
                && (identifies_version || !fetch.prefers_despite_date(source, stored))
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
    pub async fn fetch_for_single_client(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<UpstreamResponse, Fault> {
        if !fetch.plan.may_pass_through() && *method == Method::GET {
            return Err(Fault::internal(
                "The signature of this metadata cannot be verified, because the file is not in the cache. Try again.",
            ));
        }
        let (response, source) = self.first_response_with_package(fetch, method).await?;
        if !fetch.plan.may_pass_through()
            && response.status.is_redirection()
            && response.status != StatusCode::NOT_MODIFIED
        {
            Err(unverifiable_status_error(&source, response.status))
        } else {
            Ok(response)
        }
    }

    /// Like [`Self::first_mirror_response`], but tries the next mirror if one lacks a package, as a download does.
    async fn first_response_with_package(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<(UpstreamResponse, Url), Fault> {
        let is_missing =
            |response: &UpstreamResponse| matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE);
        let first = self.first_mirror_response(fetch, method).await?;
        if fetch.needed.expected.class != ContentClass::Package || !is_missing(&first.0) {
            return Ok(first);
        }
        let mut others = fetch.clone();
        let mut last_mirror = first.1.clone();
        for _ in 1..self.mirror_order.mirror_limit(fetch) {
            others.sources.retain(|source| *source != last_mirror);
            match self.first_mirror_response(&others, method).await {
                Ok((response, mirror)) if is_missing(&response) => last_mirror = mirror,
                Ok(found) => return Ok(found),
                Err(_) => break,
            }
        }
        Ok(first)
    }

    /// Returns the first response that is not a server error, and the source that has sent it.
    pub async fn first_mirror_response(
        &self,
        fetch: &FetchRequest,
        method: &Method,
    ) -> Result<(UpstreamResponse, Url), Fault> {
        let request_from = |mirror: Url| async move {
            let response = self.upstreams.fetch(fetch.upstream_request(method.clone(), &mirror, &self.hops)).await?;
            if response.status.is_server_error() {
                return Err(Fault::from_http_status(mirror.authority(), response.status, &response.headers));
            }
            Ok((response, mirror))
        };
        self.race_mirrors(fetch, request_from).await
    }

    /// Tries the mirrors of `fetch` in their order, and returns the first success or else the last error.
    async fn race_mirrors<T, F>(&self, fetch: &FetchRequest, request_from: impl Fn(Url) -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>> + Send,
    {
        let mirrors = self.mirror_order.order_by_health(fetch.sources.clone(), fetch);
        let mut requests = Vec::new();
        for mirror in &mirrors {
            requests.push(request_from(mirror.clone()).map(move |result| (mirror, result)).boxed());
        }

        let mut race = MirrorRace::new(&self.mirror_order, &self.host_health, &self.clock, fetch, &mirrors);
        let mut results = HedgedAttempts::new(timeouts::DEADLINE, requests);
        let mut last_error = Fault::internal("no upstream URL is known for this file");
        while let Some((mirror, result)) = results.next_with_timer(|_| race.wait_until_next_is_due()).await {
            race.record_result(mirror, result.is_ok().then_some(StatusCode::OK));
            match result {
                Ok(found) => return Ok(found),
                Err(fault) => last_error = fault,
            }
        }
        Err(last_error)
    }

    /// Returns whether the first mirror of `fetch` has the same package as `entry`, which came from another mirror. A
    /// HEAD request compares length and modification time, which mirrors preserve.
    pub async fn mirror_has_same_file(&self, fetch: &FetchRequest, entry: &CacheEntry) -> bool {
        let Some((response, length)) = self.send_head_to_first_mirror(fetch).await else { return false };
        let their_version = FileVersion { headers: &response.headers, total: Some(length), digest: None };
        entry.version_identifiers().compare(their_version, false) == VersionOrder::Same
    }

    /// Sends a HEAD request to the first mirror of `fetch`. Returns the response and the file's length if it succeeds.
    pub(super) async fn send_head_to_first_mirror(&self, fetch: &FetchRequest) -> Option<(UpstreamResponse, u64)> {
        let mirror =
            fetch.sources.first().filter(|it| self.mirror_order.reason_not_to_wait_for(it, fetch).is_none())?;
        let request = fetch.upstream_request(Method::HEAD, mirror, &self.hops);
        let response = self.upstreams.fetch(request).await.ok()?;
        let length = response.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
        (response.status == StatusCode::OK && !packages::has_html_content_type(&response.headers))
            .then_some((response, length))
    }
}

/// Returns an earlier partial download of this content, if a validator or digest makes it safe to resume.
pub(super) async fn find_resumable_download(store: &Store, fetch: &FetchRequest) -> ResumablePartial {
    let key = fetch.key;
    let digest = fetch.needed.expected.digest();
    let can_resume = store.has_resumable_download(&key) && store.stall_fault().is_none();
    if !fetch.plan.may_resume() || fetch.cached.is_some() || !can_resume {
        return None;
    }
    let store = store.clone();
    let partial = run_long_job("resume a download", move || Ok(store.resume_download(key))).await.ok()??;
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

/// Returns whether the response to a range request that resumes a download can be used. If not, the server may have
/// rejected only the range, for example because it once announced too large a length, and the whole file must be
/// requested again.
fn is_resume_response_usable(partial: &PartialObject, result: &Result<UpstreamResponse, Fault>) -> bool {
    match result {
        Ok(response) => match response.status.as_u16() {
            206 => resume::continues_same_version(
                partial.version_identifiers(),
                partial.received_len(),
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
    let _ = tasks::run_disk_job("discard a download", move || partial.discard()).await;
}

/// Reads a small response into memory.
///
/// # Errors
/// Fails if the body of a successful response is incomplete or too long. The body of any other response is truncated
/// instead.
pub async fn read_small_response(mut response: UpstreamResponse) -> Result<BufferedResponse, Fault> {
    let (body, read_result) = response.body.read_up_to(BUFFERED_RESPONSE_BYTES_MAX).await;
    if response.status.is_success() {
        read_result?;
    }
    Ok(BufferedResponse { status: response.status, headers: response.headers, body, via: response.via.to_string() })
}

/// Returns the error for a response with `status` in place of metadata whose signature must be verified.
pub(super) fn unverifiable_status_error(source: &Url, status: StatusCode) -> Fault {
    let detail = format!("status {status} instead of metadata whose signature can be verified");
    Fault::malformed_response(source.authority(), detail)
}
