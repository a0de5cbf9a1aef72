//! Sends a request that the node makes itself in the way that the host's limiter chooses, and repeats the request if
//! the host refuses it because of a limit or mishandles HTTP/2 or pipelining.

use std::time::Duration;

use futures_util::FutureExt;
use http::header::{RANGE, RETRY_AFTER};
use http::{Method, Response, StatusCode, Version};
use tokio::time::{Instant, sleep, timeout};

use super::file_refusal::PassedChecks;
use super::limiter::{Priority, RETRY_PAUSE, Refusal, RequestProfile};
use super::queue::{Ticket, Turn};
use crate::family::{ContentClass, classify_url};
use crate::fault::{Cause, Fault, RetryPolicy};
use crate::rules::carries_credentials;
use crate::upstream::attempt::{AttemptResult, OutgoingRequest};
use crate::upstream::host_health::outages::{is_overload_status, parse_retry_after};
use crate::upstream::http_versions::exchange::{Exchange, keeps_connection_open, no_response_fault};
use crate::upstream::http_versions::http2::{Http2Connection, is_routine_failure};
use crate::upstream::http_versions::pipelining::{FileIdentity, Pipeline, PipelineFailure, is_package_signature};
use crate::upstream::redirect::is_redirect_to_same_name;
use crate::upstream::{SLOW_HOST_RESPONSE_TIME, UpstreamClient, blocked};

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

use TurnResult::{Finished, Http2Closed, NeedsOwnConnection, NotReached};

impl UpstreamClient {
    /// Sends a request without a body under the limits of its host.
    pub(in crate::upstream) async fn send_within_limits(
        &self,
        request: &OutgoingRequest<'_>,
    ) -> Result<Exchange, Fault> {
        request.requester.work.place.wait_for_earlier_requests().await;
        let mut profile = profile_of(request);
        let _unanswered = request.requester.count_unanswered();
        profile.can_multiplex &= self.0.allows_http2;
        profile.can_pipeline &= self.has_own_route(request.url.host(), request.url.port());
        let ticket = self.0.queues.enqueue(&request.origin, profile, request.requester);
        request.requester.record_source();
        let mut http2_failures = 0;
        let mut http2_status = None;
        let host_checks = &ticket.queue().limit_checks;
        let mut passed_checks = None::<PassedChecks>;
        loop {
            let turn = ticket.wait_for_turn(request.requester, request.timeouts.connect).await?;
            let sent_at = Instant::now();
            let other_lanes = ticket.other_lane_count();
            let result = self.send_in_turn(request, &ticket, turn, profile.can_multiplex).boxed().await;
            http2_failures += u32::from(matches!(result, Http2Closed));
            let refusal = match result {
                Http2Closed if http2_failures >= ROUTINE_HTTP2_FAILURES_MAX => {
                    ticket.queue().avoid_http2(&"the host keeps closing streams");
                    None
                }
                NotReached | Http2Closed => {
                    ticket.requeue(true);
                    continue;
                }
                NeedsOwnConnection(refusal) => refusal,
                Finished(Ok(exchange)) if may_refuse_http2(&exchange.response) => {
                    http2_status = Some(exchange.response.status()).filter(|status| !is_overload_status(*status));
                    self.refusal_in_response(&exchange.response, &profile)
                }
                Finished(result) => {
                    let checks = passed_checks.take();
                    let refusal = match &result {
                        Ok(exchange) if self.is_long_repository_pause(request.url, &exchange.response) => None,
                        Ok(exchange) => {
                            let is_slow = sent_at.elapsed() >= SLOW_REFUSAL_TIME;
                            let other_lanes = other_lanes.max(ticket.other_lane_count());
                            let concerns_file = checks.is_some_and(|it| it.rule_out_limit(other_lanes, host_checks));
                            self.refusal_in_response(&exchange.response, &profile).map(|refusal| Refusal {
                                concerns_file,
                                is_slow,
                                ..refusal
                            })
                        }
                        Err(fault) => refusal_in_fault(request, fault),
                    };
                    let status = result.as_ref().ok().map(|exchange| exchange.response.status());
                    if let Some(status) = status
                        && let Some(refusal) = refusal
                        && refusal.deserves_check()
                        && let Some(checks) = self.check_for_room(request, &ticket, checks).await
                    {
                        // The check itself counts towards a limit on the rate of requests.
                        let is_rate = status == StatusCode::TOO_MANY_REQUESTS;
                        drop(result);
                        sleep(if is_rate { RETRY_AFTER_PAUSE_MAX } else { refusal.retry_after.max(RETRY_PAUSE) }).await;
                        passed_checks = Some(checks);
                        profile.can_multiplex = false;
                        ticket.requeue(false);
                        continue;
                    }
                    if refusal.is_some_and(|refusal| ticket.refuse(refusal)) {
                        continue;
                    }
                    let mut exchange = *result?;
                    let response = &exchange.response;
                    let status = exchange.response.status();
                    if refusal.is_none() {
                        if checks.is_some() {
                            host_checks.record_sign_of_limit();
                        }
                        if let Some(old) = http2_status
                            && old != status
                        {
                            ticket.queue().avoid_http2(&old);
                        }
                        let is_redirect = is_redirect_to_same_name(request.url, response);
                        let is_file = status == StatusCode::OK;
                        ticket.accept((is_file || is_redirect).then(|| keeps_connection_open(response)));
                        if is_file || is_redirect {
                            ticket.queue().record_whether_redirecting(is_redirect);
                        }
                    }
                    // A host may limit only its packages, so they are preferred for a check.
                    let is_preferred =
                        profile.priority != Priority::Metadata || ticket.queue().last_served_file().is_none();
                    if status.is_success() && is_preferred && is_public(request) {
                        ticket.queue().record_served_file(request.url);
                    }
                    exchange.tickets.extend(response.body().needs_connection().then_some(ticket));
                    return Ok(exchange);
                }
            };
            profile.can_multiplex = false;
            if !refusal.is_some_and(|refusal| ticket.refuse(Refusal { needs_retry: true, ..refusal })) {
                ticket.requeue(false);
            }
        }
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
            Turn::Stream(connection) => tokio::select! {
                biased;
                result = send_on_stream(request, ticket, &connection) => result,
                _ = connection.wait_until_stalled(SLOW_HOST_RESPONSE_TIME) => {
                    ticket.queue().avoid_http2(&"a stream got no response");
                    NeedsOwnConnection(None)
                }
            },
        }
    }

    async fn send_on_connection(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        can_multiplex: bool,
    ) -> TurnResult {
        // Only an HTTP/1.1 connection gives up its tunnel when other requests wait for the parent proxy.
        let offers_http2 = can_multiplex && ticket.queue().allows_http2() && !self.0.parent_queue.is_restricted();
        let started = match offers_http2.then(|| ticket.queue().take_idle_http2()).flatten() {
            Some(idle) => Ok(idle),
            None => match self.send_idempotent(request, Some(ticket), offers_http2).await {
                Ok(AttemptResult::Http2Selected(new)) => Http2Connection::start(new, self.0.unread_bytes.clone()).await,
                Ok(AttemptResult::Response(exchange)) => return Finished(Ok(exchange)),
                Err(fault) => return Finished(Err(fault)),
            },
        };
        let Ok(connection) = started.inspect_err(|error| ticket.queue().avoid_http2(error)) else {
            return NeedsOwnConnection(None);
        };
        ticket.share_http2_connection(&connection);
        // The stream stays open meanwhile, because the server may be just as slow over HTTP/1.1.
        let hedge = async {
            connection.wait_until_stalled(SLOW_HOST_RESPONSE_TIME).await;
            match self.send_idempotent(request, None, false).await {
                Ok(AttemptResult::Response(exchange)) if !is_refusal_status(exchange.response.status()) => {
                    Some(exchange)
                }
                _ => None,
            }
        };
        tokio::select! {
            biased;
            result = send_on_stream(request, ticket, &connection) => result,
            Some(exchange) = hedge => {
                ticket.queue().avoid_http2(&"a stream got no response");
                Finished(Ok(exchange))
            }
        }
    }

    async fn send_in_pipeline(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        pipeline: &Pipeline,
    ) -> TurnResult {
        let Some(identity) = FileIdentity::of(request.url, request.checksum) else {
            return Finished(Err(Fault::internal(
                "a file that cannot be identified was pipelined; please report this bug",
            )));
        };
        let connect = self.connect_or_open_detour(request, Some(ticket)).boxed();
        match pipeline.exchange(request, ticket, identity, self.0.read_max, connect).await {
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
        if !is_refusal_status(response.status()) || blocked::is_squid_error(headers) {
            return None;
        }
        let retry_after = parse_retry_after(headers, self.0.clock.now(), Duration::MAX).unwrap_or_default();
        // A package with a known size is in the repository's index, and so probably exists.
        let is_listed = profile.size.is_some() && profile.priority != Priority::Metadata;
        (profile.priority != Priority::Metadata || retry_after <= METADATA_RETRY_AFTER_MAX).then(|| Refusal {
            retry_after: retry_after.min(RETRY_AFTER_PAUSE_MAX),
            may_concern_file: !is_listed && !is_overload_status(response.status()),
            ..Refusal::default()
        })
    }
}

/// Returns whether the file can be requested again for any client.
fn is_public(request: &OutgoingRequest<'_>) -> bool {
    request.url.query().is_none() && !request.head.headers().keys().any(carries_credentials)
}

fn is_refusal_status(status: StatusCode) -> bool {
    is_overload_status(status) || status == StatusCode::FORBIDDEN
}

/// Returns whether a response is an error that the server might not send over HTTP/1.1. Bot filters, for example, refuse
/// HTTP/2 from a `User-Agent` whose program does not support it.
fn may_refuse_http2<B>(response: &Response<B>) -> bool {
    let status = response.status().as_u16();
    let is_about_the_file = status < 400 || matches!(status, 401 | 404 | 410 | 412 | 416);
    response.version() == Version::HTTP_2 && !is_about_the_file && !response.headers().contains_key(RETRY_AFTER)
}

/// After this long without a response, further requests avoid the HTTP/2 connection, which may be dead. The request itself
/// can wait much longer.
const SILENT_STREAM_TIME: Duration = Duration::from_secs(25);

async fn send_on_stream(request: &OutgoingRequest<'_>, ticket: &Ticket, connection: &Http2Connection) -> TurnResult {
    let Ok(uri) = request.url.as_str().parse() else { return NeedsOwnConnection(None) };
    let mut sending = std::pin::pin!(timeout(request.timeouts.head, connection.send(request.head.clone(), uri)));
    let result = match timeout(SILENT_STREAM_TIME, &mut sending).await {
        Ok(result) => result,
        Err(_) => {
            ticket.queue().avoid_http2(&"a stream is silent");
            sending.await
        }
    };
    match result {
        Ok(Ok(exchange)) => Finished(Ok(Box::new(exchange))),
        Ok(Err(error)) if is_routine_failure(&error) => Http2Closed,
        Ok(Err(error)) => {
            ticket.queue().avoid_http2(&error);
            NeedsOwnConnection(None)
        }
        Err(_) => {
            ticket.queue().avoid_http2(&"a stream got no response");
            Finished(Err(no_response_fault(request.host, request.timeouts.head)))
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
    let size = if is_get { request.checksum.and_then(|checksum| checksum.size) } else { None };
    let expects_whole_file = is_get && !headers.keys().any(|name| name == RANGE || name.as_str().starts_with("if-"));
    let class = classify_url(request.url).class;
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
            && !request.is_forwarded_by_parent()
            && FileIdentity::of(request.url, request.checksum).is_some(),
        has_later_requests: request.requester.work.place.has_later_requests(),
        is_signature: is_package_signature(request.url),
        // A range request usually replaces a stream that has stalled or failed.
        can_multiplex: request.url.is_https() && !headers.contains_key(RANGE) && size < Some(HTTP1_BYTES_MIN),
    }
}
