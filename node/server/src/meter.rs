//! Records the metrics and the access log line of a response, whether it completes, fails or is aborted.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderName, REFERER, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::rules::outcome::{Outcome, RequestedContentKind, SquidHierarchy};
use imirror_fetch::Download;
use imirror_proxy::privacy::name_failed_private_request;
use imirror_proxy::{FastPathEntry, FastPathHit, ProxyResponse};
use imirror_telemetry::status::WaitCause;
use imirror_telemetry::waits::{NOTICEABLE_DELAY, ResponseTimes, TimedResponse};
use imirror_telemetry::{AccessRecord, ByteSource};
use imirror_upstream::ClientPresence;

use super::client::ClientConnectionState;

/// Collects the details of one request and its response. When the recorder is dropped, it updates the metrics and
/// writes the access log line.
pub(super) struct ResponseRecorder {
    client: Arc<ClientConnectionState>,
    started: Timestamp,
    method: Method,
    target: RequestTarget,
    /// See [`imirror_proxy::ClientRequest::mirror_list_host`].
    pub(super) mirror_list_host: Option<Box<str>>,
    pub(super) cache_key: Option<Url>,
    content_kind: RequestedContentKind,
    status: StatusCode,
    outcome: Outcome,
    /// The download that the response reads. Its source can still change.
    download: Option<Arc<Download>>,
    /// See [`ProxyResponse::from`].
    from: Option<String>,
    /// The start of the current period in which the node has nothing to send, and the length of the earlier periods.
    waiting_since: Option<Timestamp>,
    time_without_data: Duration,
    /// How long the client has waited for the response headers.
    time_to_headers: Option<Duration>,
    bytes: u64,
    fault: Option<&'static str>,
    /// The `Fault::cause_label` of the error that was sent instead of the content.
    error_cause: Option<Box<str>>,
    ended: bool,
    is_suspended: bool,
    has_credentials: bool,
    log_details: Option<Box<AccessLogDetails>>,
    /// The client waits for upstream until the response ends or is abandoned, which is when the recorder is dropped.
    pub(super) presence: Option<ClientPresence>,
}

/// The URL or other target of a request, as it is logged.
#[derive(Debug)]
pub(super) enum RequestTarget {
    Url(Url),
    /// The URL of a repeated cache hit. It is shared with the response that the node keeps ready for such hits, so that
    /// the URL is not copied for each request.
    FastPath(Arc<FastPathEntry>),
    Text(String),
}

/// Details that are collected only if the access log is enabled.
#[derive(Debug, Default)]
struct AccessLogDetails {
    user_agent: Option<HeaderValue>,
    referer: Option<HeaderValue>,
    content_type: Option<HeaderValue>,
}

impl ResponseRecorder {
    /// Starts tracking a request. `header` looks up a request header.
    pub(super) fn start(
        client: &Arc<ClientConnectionState>,
        started: Timestamp,
        method: &Method,
        header: impl Fn(HeaderName) -> Option<HeaderValue>,
    ) -> Self {
        let log_details = client.service.telemetry.access_log().map(|_| {
            Box::new(AccessLogDetails {
                user_agent: header(USER_AGENT),
                referer: header(REFERER),
                ..AccessLogDetails::default()
            })
        });
        Self {
            client: client.clone(),
            started,
            method: method.clone(),
            target: RequestTarget::Text(String::new()),
            mirror_list_host: None,
            cache_key: None,
            content_kind: RequestedContentKind::Other,
            status: StatusCode::OK,
            outcome: Outcome::Error,
            download: None,
            from: None,
            waiting_since: Some(started),
            time_without_data: Duration::ZERO,
            time_to_headers: None,
            bytes: 0,
            fault: None,
            error_cause: None,
            ended: false,
            is_suspended: false,
            has_credentials: false,
            log_details,
            presence: None,
        }
    }

    /// Prevents the request from being counted or logged when this recorder is dropped. A pipelined request that is
    /// started early must not be logged unless its response is sent, and a request with two recorders must be logged
    /// only once.
    pub(super) fn suspend_recording(&mut self) {
        self.is_suspended = true;
    }

    /// Undoes `suspend_recording`, so that the request is counted and logged with `started` as its start time.
    pub(super) fn resume_recording(&mut self, started: Timestamp) {
        self.is_suspended = false;
        self.started = started;
        self.waiting_since = Some(started);
    }

    pub(super) fn set_request_target(&mut self, target: RequestTarget, content_kind: RequestedContentKind) {
        self.target = target;
        self.content_kind = content_kind;
    }

    /// Records that the request is for one of the node's own pages. Such a request is not client traffic, even if it is
    /// abandoned before its response, as a browser does when it leaves a page.
    pub(super) fn set_own_page(&mut self, path: String) {
        self.set_request_target(RequestTarget::Text(path), RequestedContentKind::Own);
        self.outcome = Outcome::Own;
    }

    /// Records whether the request has credentials, which keep its URL out of the web UI.
    pub(super) fn set_has_credentials(&mut self, has_credentials: bool) {
        self.has_credentials = has_credentials;
    }

    pub(super) fn upstream_url(&self) -> Option<&Url> {
        self.target.upstream_url()
    }

    fn host_in_statistics(&self) -> Option<&str> {
        let mirror_list_host = match &self.target {
            RequestTarget::FastPath(entry) => &entry.mirror_list_host,
            _ => &self.mirror_list_host,
        };
        mirror_list_host.as_deref().or_else(|| self.target.upstream_url().map(Url::host))
    }

    fn record_savings_of_repository(&self) {
        if self.is_private() || !self.outcome.avoided_upstream_download() {
            return;
        }
        let service = &self.client.service;
        let record = |account: &str| service.telemetry.record_savings_of_repository(account, self.bytes);
        match (&self.target, &self.cache_key) {
            (RequestTarget::FastPath(entry), _) => entry.savings_account.as_deref().map(record),
            (_, Some(key)) => service.repos.savings_account_for(key).as_deref().map(record),
            (_, None) => None,
        };
    }

    fn is_private(&self) -> bool {
        self.has_credentials || self.content_kind == RequestedContentKind::Other
    }

    pub(super) fn record_response(&mut self, response: &ProxyResponse) {
        self.status = response.status;
        // Clients probe for files that may not exist. No cache could serve a nonexistent file, so a 404 or 410 does not
        // count as a cache miss.
        let is_absent = matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE);
        self.outcome = if is_absent && response.outcome == Outcome::Miss { Outcome::Pass } else { response.outcome };
        self.download = response.content.download().cloned();
        self.from.clone_from(&response.from);
        self.set_waiting_for_data(false);
        self.time_to_headers = Some(self.time_without_data);
        if matches!(self.outcome, Outcome::Error | Outcome::Denied) {
            // `ProxyResponse::from_fault` ends this header with the cause. A redirect to upstream does not have it.
            let cause = header_text(response.headers.get("cache-status")).and_then(|text| text.rsplit_once("detail="));
            self.error_cause = Some(cause.map_or("failed", |(_, cause)| cause).into());
        } else if self.is_denied_by_proxy(response) {
            self.error_cause = Some("parent-proxy".into());
        }
        if let Some(log_details) = &mut self.log_details {
            log_details.content_type = response.headers.get(CONTENT_TYPE).cloned();
        }
    }

    /// Records whether the client is ready for more data than the node has.
    pub(super) fn set_waiting_for_data(&mut self, is_waiting: bool) {
        let clock = &self.client.service.clock;
        if is_waiting {
            self.waiting_since.get_or_insert_with(|| clock.now());
        } else if let Some(since) = self.waiting_since.take() {
            self.time_without_data += clock.now().since(since);
        }
    }

    /// Adds the response to the client's waits, unless it is a quick hit or not repository content.
    fn record_wait(&self, now: Timestamp) {
        let total = now.since(self.started);
        let is_local = matches!(self.outcome, Outcome::MemoryHit | Outcome::Hit | Outcome::Denied);
        let is_quick_hit = is_local && total < NOTICEABLE_DELAY;
        if is_quick_hit || matches!(self.content_kind, RequestedContentKind::Other | RequestedContentKind::Own) {
            return;
        }
        let service = &self.client.service;
        let host = self.target.upstream_url().map_or("", Url::host);
        let (supplier, name) = if let Some(download) = &self.download {
            download.awaited_source()
        } else if is_local {
            (WaitCause::Node, service.name.to_string())
        } else if let (Outcome::PeerHit, Some(from)) = (self.outcome, &self.from) {
            (WaitCause::Peer, SquidHierarchy::extract_host(from).into())
        } else {
            (WaitCause::Upstream, host.into())
        };
        // A pipelined or shared download can have been queued before this client began to wait for it.
        let queue_time = self.presence.as_ref().map_or(Duration::ZERO, ClientPresence::queue_time);
        let queued = queue_time.min(self.time_to_headers.unwrap_or(total));
        let cause = ResponseTimes { total, without_data: self.time_without_data, queued }.main_cause(supplier);
        let source = if self.is_private() || cause == WaitCause::Client {
            String::new()
        } else if cause == WaitCause::Queue && supplier != WaitCause::Upstream {
            host.into()
        } else {
            name
        };
        let response = TimedResponse { started: self.started, ended: now, bytes: self.bytes, cause, source };
        service.telemetry.record_client_wait(self.client.address, response);
    }

    /// Adds a hit on a running download to the hits of the cached file, which exists only once the download has ended.
    fn count_hit_on_download(&self) {
        if !self.outcome.avoided_upstream_download() {
            return;
        }
        let Some(download) = self.download.clone() else { return };
        let service = self.client.service.clone();
        tasks::spawn("count a hit", async move {
            let Some(entry) = download.wait_until_stored().await else { return };
            // Once another request has opened the file, its hits are counted in that request's copy of the entry.
            let store = &service.store;
            let open = store.lookup_open_object(&entry.key).filter(|open| open.entry.object == entry.object);
            store.record_hit(open.as_ref().map_or(&entry, |open| &open.entry), service.clock.now());
        });
    }

    fn is_denied_by_proxy(&self, response: &ProxyResponse) -> bool {
        self.target.upstream_url().is_some_and(|url| {
            self.client.service.host_health.may_be_proxy_denial(url, response.status, &response.headers)
        })
    }

    /// Records the URL and the outcome of a cache hit that is served from a response that the node kept ready.
    pub(super) fn record_fast_path_hit(&mut self, hit: &FastPathHit) {
        self.set_request_target(RequestTarget::FastPath(hit.fast_path_entry.clone()), hit.fast_path_entry.class.into());
        self.outcome = hit.fast_path_entry.outcome;
        self.waiting_since = None;
        if let Some(log_details) = &mut self.log_details {
            log_details.content_type = hit.hot.entry.head.headers.get(CONTENT_TYPE).cloned();
        }
    }

    /// Records what a request for repository metadata with this `User-Agent` reveals about the client's system.
    pub(super) fn record_client_system(&self, user_agent: Option<&HeaderValue>) {
        if self.content_kind == RequestedContentKind::MutableMetadata
            && let Some(user_agent) = header_text(user_agent)
        {
            let telemetry = &self.client.service.telemetry;
            telemetry.record_client_system(self.started, self.client.address, user_agent, self.target.as_str());
        }
    }

    pub(super) fn add_sent_bytes(&mut self, bytes: u64) {
        self.bytes += bytes;
        let origin = match self.outcome {
            Outcome::MemoryHit => Some(ByteSource::Memory),
            Outcome::Hit | Outcome::RefreshUnmodified | Outcome::Stale => Some(ByteSource::Disk),
            Outcome::Pass => Some(ByteSource::Upstream),
            _ => None,
        };
        let telemetry = &self.client.service.telemetry;
        telemetry.count_bytes_sent_to_client(self.content_kind, origin, bytes);
        if !self.client.address.is_loopback() {
            telemetry.count_bytes_sent_to_remote_client(bytes);
        }
    }

    /// Returns how the list of recent errors names this request, which has failed with `fault`.
    pub(super) fn name_in_list_of_errors(&self, fault: &Fault) -> &str {
        let target = self.target.as_str();
        if self.is_private() { name_failed_private_request(target, fault) } else { target }
    }

    /// Returns the client that receives the response.
    pub(super) fn client(&self) -> &ClientConnectionState {
        &self.client
    }

    /// Returns the time at which the request started.
    pub(super) fn request_start_time(&self) -> Timestamp {
        self.started
    }

    /// Returns the number of body bytes sent so far.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.bytes
    }

    /// Records that the response was sent completely.
    pub(super) fn mark_complete(&mut self) {
        self.ended = true;
    }

    pub(super) fn record_failure(&mut self, fault: &Fault) {
        tracing::debug!(what = self.target.as_str(), %fault, "an error interrupted the response to a client");
        let service = &self.client.service;
        service.telemetry.add_to_recent_failures(service.clock.now(), self.name_in_list_of_errors(fault), fault);
        self.fault = Some(fault.cause_label());
        self.ended = true;
    }
}

impl Drop for ResponseRecorder {
    fn drop(&mut self) {
        if self.is_suspended {
            return;
        }
        self.set_waiting_for_data(false);
        // A response that began at a peer and needed upstream for the rest counts as a miss.
        if self.outcome == Outcome::PeerHit
            && let Some(server) = self.download.as_ref().and_then(|download| download.upstream_supplier())
        {
            self.outcome = Outcome::Miss;
            self.from = Some(server.into());
        }
        self.count_hit_on_download();
        let service = &self.client.service;
        service.telemetry.count_request(self.outcome, self.content_kind, !self.ended, self.fault);
        if !matches!(self.outcome, Outcome::Own | Outcome::Denied) {
            let may_record_host = !self.is_private() && self.error_cause.is_none();
            let host = if may_record_host { self.host_in_statistics() } else { None };
            service.telemetry.record_served_response(self.started, self.client.address, host, self.outcome, self.bytes);
            self.record_savings_of_repository();
        }
        if self.client.permitted
            && let Some(cause) = self.fault.or(self.error_cause.as_deref())
        {
            let is_private = self.is_private() || self.content_kind == RequestedContentKind::Own;
            let server = if is_private { None } else { self.target.upstream_url().map(Url::host_and_port) };
            service.telemetry.record_client_error(self.started, self.client.address, server, cause);
        }
        let now = service.clock.now();
        self.record_wait(now);
        if self.ended && self.fault.is_none() && self.status.as_u16() < 400 {
            let url = self.target.as_str();
            service.telemetry.record_recent_request(now, url, self.content_kind, self.outcome, self.bytes);
        }
        let Some(log_details) = &self.log_details else { return };
        let Some(log) = service.telemetry.access_log() else { return };
        log.write(&AccessRecord {
            finished: service.clock.wall_time(),
            elapsed: now.since(self.started),
            client: self.client.address,
            method: self.method.as_str(),
            url: self.target.as_str(),
            status: self.status.as_u16(),
            bytes: self.bytes,
            outcome: self.outcome,
            subject: self.content_kind,
            from: self.from.as_deref(),
            content_type: header_text(log_details.content_type.as_ref()),
            user_agent: header_text(log_details.user_agent.as_ref()),
            referer: header_text(log_details.referer.as_ref()),
            aborted: !self.ended,
            fault: self.fault,
        });
    }
}

fn header_text(header: Option<&HeaderValue>) -> Option<&str> {
    header?.to_str().ok()
}

impl RequestTarget {
    fn upstream_url(&self) -> Option<&Url> {
        match self {
            Self::Url(url) => Some(url),
            Self::FastPath(entry) => Some(&entry.url),
            Self::Text(_) => None,
        }
    }

    fn as_str(&self) -> &str {
        match self {
            Self::Url(url) => url.as_str(),
            Self::FastPath(entry) => entry.url.as_str(),
            Self::Text(text) => text,
        }
    }
}
