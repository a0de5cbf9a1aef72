//! Records the metrics and the access log line of a response, whether it completes, fails or is aborted.

use std::sync::Arc;

use http::header::{CONTENT_TYPE, HeaderName, REFERER, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};

use super::client::ClientConnectionState;
use crate::content::Url;
use crate::fault::Fault;
use crate::fetch::Download;
use crate::os::clock::Timestamp;
use crate::proxy::privacy::name_failed_private_request;
use crate::proxy::{FastPathEntry, FastPathHit, ProxyResponse, ResponseContent};
use crate::telemetry::{AccessRecord, ByteSource, Outcome, RequestedContentKind};
use crate::upstream::ClientPresence;
use crate::upstream::host_and_port;

/// Collects the details of one request and its response. When the recorder is dropped, it updates the metrics and
/// writes the access log line.
pub(super) struct ResponseRecorder {
    client: Arc<ClientConnectionState>,
    started: Timestamp,
    method: Method,
    target: RequestTarget,
    content_kind: RequestedContentKind,
    status: StatusCode,
    outcome: Outcome,
    /// The download that a response from a peer reads. It can still turn to upstream.
    peer_download: Option<Arc<Download>>,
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
    from: Option<String>,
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
            content_kind: RequestedContentKind::Other,
            status: StatusCode::OK,
            outcome: Outcome::Error,
            peer_download: None,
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
        (self.is_suspended, self.started) = (false, started);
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

    fn is_private(&self) -> bool {
        self.has_credentials || self.content_kind == RequestedContentKind::Other
    }

    pub(super) fn record_response(&mut self, response: &ProxyResponse) {
        self.status = response.status;
        // Clients probe for files that may not exist. No cache could serve a nonexistent file, so a 404 or 410 does not
        // count as a cache miss.
        let is_absent = matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE);
        self.outcome = if is_absent && response.outcome == Outcome::Miss { Outcome::Pass } else { response.outcome };
        if let (Outcome::PeerHit, ResponseContent::Partial(reader, ..)) = (self.outcome, &response.content) {
            self.peer_download = Some(reader.download.clone());
        }
        if matches!(self.outcome, Outcome::Error | Outcome::Denied) {
            // `ProxyResponse::from_fault` ends this header with the cause. A redirect to upstream does not have it.
            let cause = header_text(response.headers.get("cache-status")).and_then(|text| text.rsplit_once("detail="));
            self.error_cause = Some(cause.map_or("failed", |(_, cause)| cause).into());
        } else if self.is_denied_by_proxy(response) {
            self.error_cause = Some("parent-proxy".into());
        }
        if let Some(log_details) = &mut self.log_details {
            log_details.content_type = response.headers.get(CONTENT_TYPE).cloned();
            log_details.from.clone_from(&response.from);
        }
    }

    fn is_denied_by_proxy(&self, response: &ProxyResponse) -> bool {
        let upstreams = &self.client.service.proxy.components().upstreams;
        self.target
            .upstream_url()
            .is_some_and(|url| upstreams.may_be_proxy_denial(url, response.status, &response.headers))
    }

    /// Records the URL and the outcome of a cache hit that is served from a response that the node kept ready.
    pub(super) fn record_fast_path_hit(&mut self, hit: &FastPathHit) {
        self.set_request_target(RequestTarget::FastPath(hit.fast_path_entry.clone()), hit.fast_path_entry.class.into());
        self.outcome = hit.fast_path_entry.outcome;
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
        if let Some(server) = self.peer_download.as_ref().and_then(|download| download.upstream_supplier()) {
            self.outcome = Outcome::Miss;
            self.log_details.iter_mut().for_each(|details| details.from = Some(server.into()));
        }
        let service = &self.client.service;
        service.telemetry.count_request(self.outcome, self.content_kind, !self.ended, self.fault);
        if !matches!(self.outcome, Outcome::Own | Outcome::Denied) {
            service.telemetry.record_served_response(
                self.started,
                self.client.address,
                self.target.upstream_url().filter(|_| !self.is_private() && self.error_cause.is_none()).map(Url::host),
                self.outcome,
                self.bytes,
            );
        }
        if let Some(cause) = self.fault.or(self.error_cause.as_deref()).filter(|_| self.client.permitted) {
            let is_private = self.is_private() || self.content_kind == RequestedContentKind::Own;
            let server = self.target.upstream_url().filter(|_| !is_private).map(host_and_port);
            service.telemetry.record_client_error(self.started, self.client.address, server, cause);
        }
        if self.ended && self.fault.is_none() && self.status.as_u16() < 400 {
            let (now, url) = (service.clock.now(), self.target.as_str());
            service.telemetry.record_recent_request(now, url, self.content_kind, self.outcome, self.bytes);
        }
        let (Some(log_details), Some(log)) = (&self.log_details, service.telemetry.access_log()) else { return };
        log.write(&AccessRecord {
            finished: service.clock.wall_time(),
            elapsed: service.clock.now().since(self.started),
            client: self.client.address,
            method: self.method.as_str(),
            url: self.target.as_str(),
            status: self.status.as_u16(),
            bytes: self.bytes,
            outcome: self.outcome,
            subject: self.content_kind,
            from: log_details.from.as_deref(),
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
