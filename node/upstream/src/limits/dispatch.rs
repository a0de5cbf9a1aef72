//! Sends a request that the node makes itself in the way that the host's limiter chooses, and repeats the request if
//! the host refuses it because of a limit or mishandles HTTP/2 or pipelining.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::{RANGE, RETRY_AFTER};
use http::{Method, Response, StatusCode, Version};
use imirror_base::fault::{Cause, Fault, RetryPolicy};
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::rules::{carries_credentials, quirks};
use imirror_protocol::download::timeouts::DEADLINE;
use imirror_telemetry::status::UpstreamLimit;
use tokio::time::{Instant, sleep, timeout};

use super::file_refusal::{PassedChecks, check_for_room};
use super::limiter::{Priority, RETRY_PAUSE, Refusal, RequestProfile};
use super::queue::{HostQueue, HostQueues, Ticket, Turn};
use crate::connections::next_hop::NextHop;
use crate::credentials::Credentials;
use crate::host_health::HostHealth;
use crate::host_health::outages::{is_overload_status, parse_retry_after};
use crate::http_versions::exchange::{Exchange, keeps_connection_open};
use crate::http_versions::http2::{Http2Connection, is_routine_failure, unless_starved};
use crate::http_versions::pipelining::{FileIdentity, Pipeline, PipelineFailure, is_package_signature};
use crate::redirect::is_redirect_to_same_name;
use crate::request::{OutgoingRequest, Request, Sender, UpstreamResponse, origin_of};
use crate::routes::Routes;
use crate::transport::{AttemptResult, HttpTransport};
use crate::{blocked, headers};
use TurnResult::{Finished, Http2Closed, NeedsOwnConnection, NotReached};

/// A file of at least this many bytes uses HTTP/1.1, which takes less CPU time for each byte.
const HTTP1_BYTES_MIN: u64 = 8 * 1024 * 1024;

/// A request uses HTTP/1.1 after this many routine failures of HTTP/2, such as GOAWAY.
const ROUTINE_HTTP2_FAILURES_MAX: u32 = 3;

/// The longest pause before a refused request is retried, however long its `Retry-After` is. Some mirrors send a long
/// `Retry-After` with every refusal, although a download can start as soon as another has ended.
const RETRY_AFTER_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A longer `Retry-After` for metadata indicates a quota, such as a registry's limit on pulls, which a retry would use up.
const METADATA_RETRY_AFTER_MAX: Duration = Duration::from_secs(5);

/// A refusal that takes this long comes from a failing host. It allows for the handshakes on a slow link.
const SLOW_REFUSAL_TIME: Duration = Duration::from_secs(3);

/// A limit is enforced at once. This time allows for the handshakes on a slow link.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of one turn.
enum TurnResult {
    Finished(Result<Box<Exchange>, Fault>),
    /// The request must be sent again, because of a routine failure of HTTP/2.
    Http2Closed,
    /// The request must be sent again, because its pipeline has ended before its turn.
    NotReached,
    /// The request must be sent again on an HTTP/1.1 connection of its own.
    NeedsOwnConnection(Option<Refusal>),
}

/// A request in the queue of its host, and what its earlier turns have shown.
struct QueuedRequest<'a> {
    request: &'a OutgoingRequest<'a>,
    ticket: Ticket,
    profile: RequestProfile,
    routine_http2_failures: u32,
    /// The error status that the host has sent over HTTP/2, if the request has been repeated because of it.
    http2_status: Option<StatusCode>,
    /// The checks in which the host has served another file since it last refused this one.
    passed_checks: Option<PassedChecks>,
}

/// The circumstances in which a turn began.
#[derive(Clone, Copy)]
struct TurnStart {
    at: Instant,
    other_lanes: usize,
}

impl QueuedRequest<'_> {
    fn requeue_after_routine_http2_failure(&mut self) {
        self.routine_http2_failures += 1;
        if self.routine_http2_failures < ROUTINE_HTTP2_FAILURES_MAX {
            self.ticket.requeue(true);
        } else {
            self.ticket.queue().avoid_http2(&"the host keeps closing streams");
            self.requeue_for_own_connection(None);
        }
    }

    fn requeue_for_own_connection(&mut self, refusal: Option<Refusal>) {
        self.profile.can_multiplex = false;
        if !refusal.is_some_and(|refusal| self.ticket.refuse(Refusal { needs_retry: true, ..refusal })) {
            self.ticket.requeue(false);
        }
    }

    /// Records what a response that is not a refusal shows about the host.
    fn record_acceptance<B>(&self, response: &Response<B>) {
        let queue = self.ticket.queue();
        let status = response.status();
        if self.passed_checks.is_some() {
            queue.limit_checks.record_sign_of_limit();
        }
        if let Some(old) = self.http2_status
            && old != status
        {
            queue.avoid_http2(&old);
        }

        let is_redirect = is_redirect_to_same_name(&self.request.url, response);
        if status == StatusCode::OK || is_redirect {
            self.ticket.accept(Some(keeps_connection_open(response)));
            queue.record_whether_redirecting(is_redirect);
        } else {
            self.ticket.accept(None);
        }

        // A host may limit only its packages, so they are preferred for a check.
        let is_preferred = self.profile.priority != Priority::Metadata || queue.last_served_file().is_none();
        if status.is_success() && is_preferred && is_public(self.request) {
            queue.record_served_file(&self.request.url);
        }
    }

    /// Returns `exchange` with the request's lane, which its body occupies until its end.
    fn hand_lane_to(self, mut exchange: Exchange) -> Exchange {
        if exchange.response.body().needs_connection() {
            exchange.tickets.push(self.ticket);
        }
        exchange
    }
}

/// Sends the node's own requests within the limits of their hosts.
pub struct HostLimits {
    routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    transport: Arc<HttpTransport>,
    queues: Arc<HostQueues>,
    /// Only shows whether the parent proxy has a limit. The transport waits in this queue.
    parent_queue: Arc<HostQueue>,
    allows_http2: bool,
    /// The number of bytes that have arrived over HTTP/2 and are waiting for their readers.
    unread_bytes: Arc<AtomicUsize>,
    clock: Clock,
}

impl HostLimits {
    pub(crate) fn new(
        routes: Arc<Routes>,
        host_health: Arc<HostHealth>,
        transport: Arc<HttpTransport>,
        queues: Arc<HostQueues>,
        parent_queue: Arc<HostQueue>,
        allows_http2: bool,
        clock: Clock,
    ) -> Self {
        Self { routes, host_health, transport, queues, parent_queue, allows_http2, unread_bytes: Arc::default(), clock }
    }

    /// Returns whether anybody waits for repository content from any upstream server.
    pub fn has_demand(&self) -> bool {
        self.queues.all().iter().any(|queue| queue.has_demand())
    }

    /// Lists the hosts that have recently refused further concurrent downloads, each with the number of downloads that
    /// it accepts. With `url`, lists only the URL's server and the parent proxy.
    pub fn learned_limits(&self, url: Option<&Url>) -> Vec<UpstreamLimit> {
        let mut queues = match url {
            Some(url) => self.queues.get(&origin_of(url)).into_iter().collect(),
            None => self.queues.all(),
        };
        queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        queues.push(self.parent_queue.clone());
        let limit = |queue: &Arc<HostQueue>| {
            Some(UpstreamLimit { host: queue.name.to_string(), downloads: queue.learned_limit()? })
        };
        queues.iter().filter_map(limit).collect()
    }

    /// Sends one request with `credentials` under the limits of its host, and follows no redirect. The request leaves no
    /// record of its host's health.
    ///
    /// # Errors
    /// Fails if no response headers are received, or with `Malformed` if the response does not match the request.
    pub async fn send_with_credentials(
        &self,
        request: Request,
        credentials: &Credentials,
    ) -> Result<UpstreamResponse, Fault> {
        let request = self.transport.prepare_with_credentials(request, credentials).await?;
        let exchange = self.send(&request).await?;
        self.transport.validate(request, exchange).await
    }

    /// Sends a request without a body under the limits of its host.
    pub(crate) async fn send(&self, request: &OutgoingRequest<'_>) -> Result<Exchange, Fault> {
        request.requester.work.place.wait_for_earlier_requests().await;
        let _unanswered = request.requester.count_unanswered();
        let mut queued = self.enqueue(request);

        loop {
            let turn = queued.ticket.wait_for_turn(&request.requester, request.timeouts.connect).await?;
            let start = TurnStart { at: Instant::now(), other_lanes: queued.ticket.other_lane_count() };
            let result = self.send_in_turn(request, &queued.ticket, turn, queued.profile.can_multiplex).boxed().await;

            match result {
                // The clients of a refused second attempt wait for the first one instead.
                Finished(result) if request.requester.is_second_attempt() => {
                    let exchange = result?;
                    if !is_refusal_status(exchange.response.status()) {
                        queued.record_acceptance(&exchange.response);
                    }
                    return Ok(queued.hand_lane_to(*exchange));
                }
                NotReached => queued.ticket.requeue(true),
                Http2Closed => queued.requeue_after_routine_http2_failure(),
                NeedsOwnConnection(refusal) => queued.requeue_for_own_connection(refusal),
                Finished(Ok(exchange)) if may_refuse_http2(&exchange.response) => {
                    let status = exchange.response.status();
                    queued.http2_status = if is_overload_status(status) { None } else { Some(status) };
                    let refusal = self.refusal_in_response(&exchange.response, &queued.profile);
                    drop(exchange);
                    queued.requeue_for_own_connection(refusal);
                }
                Finished(Ok(exchange)) => {
                    if let Some(exchange) = self.accept_or_requeue(&mut queued, start, exchange).await {
                        return Ok(queued.hand_lane_to(*exchange));
                    }
                }
                Finished(Err(fault)) => {
                    queued.passed_checks = None;
                    if !refusal_in_fault(request, &fault).is_some_and(|refusal| queued.ticket.refuse(refusal)) {
                        return Err(fault);
                    }
                }
            }
        }
    }

    fn enqueue<'a>(&self, request: &'a OutgoingRequest<'a>) -> QueuedRequest<'a> {
        let mut profile = profile_of(request);
        profile.can_multiplex &= self.allows_http2;
        profile.can_pipeline &= self.routes.has_own_route(request.url.host(), request.url.port());
        // A shared connection is chosen by its host alone, and could have another client certificate.
        if request.requester.is_second_attempt() || profile.uses_login {
            profile.can_multiplex = false;
            profile.can_pipeline = false;
        }
        // A vendor's limits for an account say nothing about its public files.
        let queue_name = if profile.uses_login { &format!("{} with a login", request.origin) } else { &request.origin };
        let ticket = self.queues.enqueue(queue_name, profile, &request.requester);
        request.requester.record_source();
        QueuedRequest { request, ticket, profile, routine_http2_failures: 0, http2_status: None, passed_checks: None }
    }

    /// Returns `exchange`, unless it is a refusal after which the request waits for another turn.
    async fn accept_or_requeue(
        &self,
        queued: &mut QueuedRequest<'_>,
        start: TurnStart,
        exchange: Box<Exchange>,
    ) -> Option<Box<Exchange>> {
        let Some(refusal) = self.judge_refusal(queued, start, &exchange.response) else {
            queued.record_acceptance(&exchange.response);
            return Some(exchange);
        };

        let earlier_checks = queued.passed_checks.take();
        let accepts = |url| self.accepts_request_for(url, queued.request);
        if refusal.deserves_check()
            && let Some(checks) = check_for_room(&queued.request.url, &queued.ticket, earlier_checks, accepts).await
        {
            // The check itself counts towards a limit on the rate of requests.
            let is_rate = exchange.response.status() == StatusCode::TOO_MANY_REQUESTS;
            drop(exchange);
            sleep(if is_rate { RETRY_AFTER_PAUSE_MAX } else { refusal.retry_after.max(RETRY_PAUSE) }).await;
            queued.passed_checks = Some(checks);
            queued.requeue_for_own_connection(None);
            return None;
        }

        if queued.ticket.refuse(refusal) { None } else { Some(exchange) }
    }

    /// Requests the headers of `url` on behalf of `refused`, or its first byte if the server rejects that method.
    async fn accepts_request_for(&self, url: Url, refused: &OutgoingRequest<'_>) -> bool {
        for (method, range) in (0..2).map(quirks::probe_method_and_range) {
            let mut headers = refused.head.headers().clone();
            headers::keep_only_health_probe_headers(&mut headers);
            headers.extend(range.map(|range| (RANGE, range)));
            let request = Request::new(method, url.clone(), headers, refused.requester.clone());
            match timeout(CHECK_TIMEOUT, self.transport.send(request, Sender::Client)).await {
                Ok(Ok(response)) if response.status.as_u16() < 400 => return true,
                Ok(Ok(response)) if !is_overload_status(response.status) => {}
                _ => break,
            }
        }
        false
    }

    /// Returns the refusal that the response of a turn may be, with the evidence on whether a limit has caused it.
    fn judge_refusal<B>(
        &self,
        queued: &QueuedRequest<'_>,
        start: TurnStart,
        response: &Response<B>,
    ) -> Option<Refusal> {
        if self.host_health.is_long_repository_pause(&queued.request.url, response) {
            return None;
        }
        let other_lanes = start.other_lanes.max(queued.ticket.other_lane_count());
        let host_checks = &queued.ticket.queue().limit_checks;
        let concerns_file = queued.passed_checks.is_some_and(|it| it.rule_out_limit(other_lanes, host_checks));
        let is_slow = start.at.elapsed() >= SLOW_REFUSAL_TIME;
        Some(Refusal { concerns_file, is_slow, ..self.refusal_in_response(response, &queued.profile)? })
    }

    async fn send_in_turn(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        turn: Turn,
        can_multiplex: bool,
    ) -> TurnResult {
        match turn {
            Turn::Connection => self.send_on_connection(request, ticket, can_multiplex).await,
            Turn::Pipeline(pipeline) => self.send_in_pipeline(request, ticket, &pipeline).await,
            Turn::Stream(connection) => self.send_on_shared_connection(request, ticket, &connection).await,
        }
    }

    async fn send_on_connection(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        can_multiplex: bool,
    ) -> TurnResult {
        // Only an HTTP/1.1 connection gives up its tunnel when other requests wait for the parent proxy.
        let offers_http2 = can_multiplex && ticket.queue().allows_http2() && !self.parent_queue.is_restricted();
        if offers_http2 && let Some(idle) = ticket.queue().take_idle_http2() {
            ticket.share_http2_connection(&idle);
            return self.send_on_shared_connection(request, ticket, &idle).await;
        }

        let new = match self.transport.send_idempotent(request, Some(ticket), offers_http2).boxed().await {
            Ok(AttemptResult::Http2Selected(new)) => new,
            Ok(AttemptResult::Response(exchange)) => return Finished(Ok(exchange)),
            Err(fault) => return Finished(Err(fault)),
        };

        let started = Http2Connection::start(new, self.unread_bytes.clone()).await;
        let Ok(connection) = started.inspect_err(|error| ticket.queue().avoid_http2(error)) else {
            return NeedsOwnConnection(None);
        };
        ticket.share_http2_connection(&connection);
        Box::pin(send_on_stream(request, ticket, &connection)).await
    }

    /// Sends a request on an HTTP/2 connection that another request has opened.
    async fn send_on_shared_connection(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        connection: &Http2Connection,
    ) -> TurnResult {
        if self.routes.check_open_connection(&request.host, connection.hop(), request.reach).is_err() {
            return NeedsOwnConnection(None);
        }
        Box::pin(send_on_stream(request, ticket, connection)).await
    }

    async fn send_in_pipeline(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        pipeline: &Pipeline,
    ) -> TurnResult {
        let Some(identity) = FileIdentity::of(&request.url, request.checksum.as_ref()) else {
            return Finished(Err(Fault::internal(
                "a file that cannot be identified was pipelined; please report this bug",
            )));
        };
        let connect = self.transport.connect_or_open_detour(request, Some(ticket)).boxed();
        let may_use = |hop: &NextHop| self.routes.check_open_connection(&request.host, hop, request.reach).is_ok();
        match pipeline.exchange(request, ticket, identity, self.transport.read_max(), connect, may_use).await {
            Ok(exchange) => Finished(Ok(Box::new(exchange))),
            Err(PipelineFailure::NoConnection(fault)) => Finished(Err(fault)),
            Err(PipelineFailure::ErrorStatus(response)) => {
                NeedsOwnConnection(self.refusal_in_response(&response, &RequestProfile::default()))
            }
            Err(PipelineFailure::NotReached) => NotReached,
            Err(PipelineFailure::Interrupted) => NeedsOwnConnection(None),
            Err(PipelineFailure::Mishandled(reason)) => {
                tracing::debug!(host = request.origin, reason, "pipelining failed, so the node sends single requests");
                ticket.queue().avoid_pipelining();
                NeedsOwnConnection(None)
            }
        }
    }

    /// Returns the refusal that a response may be.
    fn refusal_in_response<B>(&self, response: &Response<B>, profile: &RequestProfile) -> Option<Refusal> {
        let headers = response.headers();
        let refuses_login = profile.uses_login && response.status() == StatusCode::FORBIDDEN;
        if !is_refusal_status(response.status()) || refuses_login || blocked::is_squid_error(headers) {
            return None;
        }
        let retry_after = parse_retry_after(headers, self.clock.now(), Duration::MAX).unwrap_or_default();
        if profile.priority == Priority::Metadata && retry_after > METADATA_RETRY_AFTER_MAX {
            return None;
        }
        // A package with a known size is in the repository's index, and so probably exists.
        let is_listed = profile.size.is_some() && profile.priority != Priority::Metadata;
        Some(Refusal {
            retry_after: retry_after.min(RETRY_AFTER_PAUSE_MAX),
            may_concern_file: !is_listed && !is_overload_status(response.status()),
            ..Refusal::default()
        })
    }

    #[cfg(test)]
    pub(crate) fn queues(&self) -> &HostQueues {
        &self.queues
    }

    #[cfg(test)]
    pub(crate) fn unread_bytes(&self) -> &AtomicUsize {
        &self.unread_bytes
    }
}

/// Returns whether the file can be requested again for any client.
fn is_public(request: &OutgoingRequest<'_>) -> bool {
    !request.uses_login() && request.url.query().is_none() && !request.head.headers().keys().any(carries_credentials)
}

fn is_refusal_status(status: StatusCode) -> bool {
    is_overload_status(status) || status == StatusCode::FORBIDDEN
}

/// Returns whether `status` describes the file, so that another connection would get the same one.
fn is_about_the_file(status: StatusCode) -> bool {
    status.as_u16() < 400 || matches!(status.as_u16(), 401 | 404 | 410 | 412 | 416)
}

/// Returns whether a response is an error that the server might not send over HTTP/1.1. Bot filters, for example, refuse
/// HTTP/2 from a `User-Agent` whose program does not support it.
fn may_refuse_http2<B>(response: &Response<B>) -> bool {
    response.version() == Version::HTTP_2
        && !is_about_the_file(response.status())
        && !response.headers().contains_key(RETRY_AFTER)
}

async fn send_on_stream(request: &OutgoingRequest<'_>, ticket: &Ticket, connection: &Http2Connection) -> TurnResult {
    let Ok(uri) = request.url.as_str().parse() else { return NeedsOwnConnection(None) };
    let sending = request.within_head_timeout(connection.send(request.head.clone(), uri));
    // The stream is cancelled before the request is repeated, so that the server does not work on both.
    let Some(result) = unless_starved(connection.wait_until_stalled(DEADLINE), sending).await else {
        ticket.queue().avoid_http2(&"the host sends its streams one after another");
        return NeedsOwnConnection(None);
    };
    match result {
        Ok(Ok(exchange)) => Finished(Ok(Box::new(exchange))),
        Ok(Err(error)) if is_routine_failure(&error) => Http2Closed,
        Ok(Err(error)) => {
            ticket.queue().avoid_http2(&error);
            NeedsOwnConnection(None)
        }
        Err(fault) => {
            ticket.queue().avoid_http2(&"a stream got no response");
            Finished(Err(fault))
        }
    }
}

/// Returns the refusal that a failure may be: the server has refused, reset or ignored the connection.
fn refusal_in_fault(request: &OutgoingRequest<'_>, fault: &Fault) -> Option<Refusal> {
    let is_refusal = match fault.cause {
        Cause::Refused { .. } => request.parent.is_none(),
        Cause::Truncated { .. } | Cause::Tls { .. } | Cause::NoConnection { .. } => {
            fault.retry == RetryPolicy::SameSource
        }
        _ => false,
    };
    is_refusal.then(|| Refusal { is_silent: matches!(fault.cause, Cause::NoConnection { .. }), ..Refusal::default() })
}

fn profile_of(request: &OutgoingRequest<'_>) -> RequestProfile {
    let is_get = request.head.method() == Method::GET;
    let headers = request.head.headers();
    let size = if is_get { request.checksum.as_ref().and_then(|checksum| checksum.size) } else { None };
    let expects_whole_file = is_get && !headers.keys().any(|name| name == RANGE || name.as_str().starts_with("if-"));
    let class = classify_url(&request.url).class;
    let is_metadata = matches!(class, ContentClass::ImmutableMetadata | ContentClass::MutableMetadata);
    let priority = if is_metadata || !is_get {
        Priority::Metadata
    } else if headers.contains_key(RANGE) {
        Priority::Remainder
    } else {
        Priority::File
    };
    RequestProfile {
        priority,
        size,
        // A proxy handles pipelined requests one after the other, if it handles them at all.
        can_pipeline: expects_whole_file
            && request.forwarding_parent().is_none()
            && FileIdentity::of(&request.url, request.checksum.as_ref()).is_some(),
        has_later_requests: request.requester.work.place.has_later_requests(),
        is_signature: is_package_signature(&request.url),
        // A range request usually replaces a stream that has stalled or failed.
        can_multiplex: request.url.is_https() && !headers.contains_key(RANGE) && size < Some(HTTP1_BYTES_MIN),
        uses_login: request.uses_login(),
    }
}
