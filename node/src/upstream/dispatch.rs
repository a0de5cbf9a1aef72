//! Sends a request that the node makes itself in the way that the host's limiter chooses, and repeats the request if
//! the host refuses it because of a limit or mishandles HTTP/2 or pipelining.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use http::header::RANGE;
use http::{Method, Response, StatusCode, Version};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::attempt::{AttemptResult, OutgoingRequest};
use super::exchange::{Exchange, keeps_connection_open};
use super::health::{is_overload_status, parse_retry_after};
use super::http2::{Http2Connection, is_routine_failure};
use super::limiter::{Refusal, RequestProfile, SMALL_FILE_BYTES_MAX};
use super::pipelining::{FileIdentity, Pipeline, PipelineFailure, is_package_signature};
use super::queue::{Ticket, Turn};
use super::{SLOW_HOST_RESPONSE_TIME, UpstreamClient, blocked};
use crate::family::{ContentClass, classify_url};
use crate::fault::{Cause, Fault, RetryPolicy};

/// A file of at least this many bytes prefers a connection of its own. HTTP/1.1 takes less CPU time for each byte, and
/// the round trips for a new connection are small compared with the download.
const OWN_CONNECTION_BYTES_MIN: u64 = 8 * 1024 * 1024;

/// A request uses HTTP/1.1 after this many routine failures of HTTP/2, such as GOAWAY.
const ROUTINE_HTTP2_FAILURES_MAX: u32 = 3;

/// The longest pause before a refused request is retried, however long its `Retry-After` is. Some mirrors send a long
/// `Retry-After` with every refusal, although a download can start as soon as another has ended.
const RETRY_AFTER_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The result of one turn, or `None` if the request is waiting for another turn.
type TurnResult = Option<Result<Exchange, Fault>>;

impl UpstreamClient {
    /// Sends a request without a body under the limits of its host.
    pub(super) async fn send_within_limits(&self, request: &OutgoingRequest<'_>) -> Result<Exchange, Fault> {
        let mut profile = profile_of(request);
        // A server fills the windows of all HTTP/2 streams at full speed, however slowly the node reads each of them.
        profile.can_multiplex &= self.0.rate_limiter.burst_bytes().is_none();
        self.send_with_profile(request, profile).await
    }

    /// The future is boxed to allow recursion, because a stalled stream is hedged with a second request.
    fn send_with_profile<'a>(
        &'a self,
        request: &'a OutgoingRequest<'a>,
        profile: RequestProfile,
    ) -> BoxFuture<'a, Result<Exchange, Fault>> {
        async move {
            let _unanswered = request.requester.count_unanswered();
            let ticket = self.0.queues.enqueue(&request.origin, profile);
            let mut http2_failures = 0;
            loop {
                let result = match ticket.wait_for_turn(request.requester, request.timeouts.connect).await? {
                    Turn::Connection => self.send_on_connection(request, &ticket, false).await,
                    Turn::Negotiation => self.send_on_connection(request, &ticket, true).await,
                    Turn::Pipeline(pipeline) => self.send_in_pipeline(request, &ticket, &pipeline).await,
                    Turn::Stream(connection) if connection.is_clogged() => {
                        ticket.avoid_http2(&"slow readers hold the connection's window");
                        ticket.requeue(false);
                        None
                    }
                    Turn::Stream(connection) => {
                        let mut stream = pin!(send_on_stream(request, &ticket, &connection, &mut http2_failures));
                        let hedge = async {
                            connection.wait_until_stalled(SLOW_HOST_RESPONSE_TIME).await;
                            let plain = RequestProfile { can_multiplex: false, can_pipeline: false, ..profile };
                            self.send_with_profile(request, plain).await
                        };
                        tokio::select! {
                            biased;
                            () = connection.wait_until_found_over_limit() => {
                                ticket.refresh_http2_state(&connection);
                                ticket.requeue(true);
                                None
                            }
                            result = &mut stream => result,
                            Ok(exchange) = hedge => {
                                ticket.avoid_http2(&"a stream got no response");
                                return Ok(exchange);
                            }
                        }
                    }
                };
                let Some(result) = result else { continue };
                let refusal = match &result {
                    Ok(exchange) => self.refusal_in_response(&exchange.response, profile.is_metadata),
                    Err(fault) => refusal_in_fault(request, fault),
                };
                if refusal.is_some_and(|refusal| ticket.refuse(refusal)) {
                    continue;
                }
                let mut exchange = result?;
                let response = &exchange.response;
                if refusal.is_none() {
                    let is_http1_file = response.status() == StatusCode::OK && response.version() != Version::HTTP_2;
                    ticket.accept(is_http1_file.then(|| keeps_connection_open(response)));
                }
                if response.body().needs_connection() {
                    exchange.tickets.push(ticket);
                }
                return Ok(exchange);
            }
        }
        .boxed()
    }

    async fn send_on_connection(&self, request: &OutgoingRequest<'_>, ticket: &Ticket, negotiates: bool) -> TurnResult {
        let connection = match self.send_idempotent(request, Some(ticket), negotiates).await {
            Ok(AttemptResult::Response(exchange)) => return Some(Ok(*exchange)),
            Ok(AttemptResult::Http2Selected(connection)) => connection,
            Err(fault) => return Some(Err(fault)),
        };
        match Http2Connection::start(connection).await {
            Ok(connection) => ticket.share_http2_connection(connection),
            Err(error) => {
                ticket.avoid_http2(&error);
                ticket.requeue(false);
            }
        }
        None
    }

    async fn send_in_pipeline(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: &Ticket,
        pipeline: &Pipeline,
    ) -> TurnResult {
        let Some(identity) = FileIdentity::of(request.url, request.checksum) else {
            return Some(Err(Fault::internal(
                "a file that cannot be identified was pipelined; please report this bug",
            )));
        };
        let dialled = Mutex::default();
        let connect = self.connect(request, Some(ticket), false, &dialled).boxed();
        match pipeline.exchange(&request.head, identity, &request.route, connect).await {
            Ok(exchange) => return Some(Ok(exchange)),
            Err(PipelineFailure::NoConnection(fault)) => return Some(Err(fault)),
            Err(PipelineFailure::ErrorStatus(response)) => {
                if self.refusal_in_response(&response, false).is_some_and(|refusal| ticket.refuse(refusal)) {
                    return None;
                }
            }
            Err(PipelineFailure::Interrupted) => {}
            Err(PipelineFailure::Mishandled(reason)) => {
                tracing::debug!(host = request.origin, reason, "pipelining failed, so the node sends single requests");
                ticket.avoid_pipelining();
            }
        }
        ticket.requeue(true);
        None
    }

    /// Returns the refusal that a response may be.
    fn refusal_in_response<B>(&self, response: &Response<B>, is_metadata: bool) -> Option<Refusal> {
        let (status, headers) = (response.status(), response.headers());
        if !(is_overload_status(status) || status == StatusCode::FORBIDDEN) || blocked::is_squid_error(headers) {
            return None;
        }
        let retry_after = parse_retry_after(headers, self.0.clock.now(), Duration::MAX).unwrap_or_default();
        // A long pause for metadata indicates a quota, such as a registry's limit on pulls, which a retry would use up.
        (!is_metadata || retry_after <= RETRY_AFTER_PAUSE_MAX)
            .then_some(Refusal::Ambiguous { retry_after: retry_after.min(RETRY_AFTER_PAUSE_MAX) })
    }
}

/// Sends a request on a stream of an HTTP/2 connection. `failures` counts the request's routine failures.
async fn send_on_stream(
    request: &OutgoingRequest<'_>,
    ticket: &Ticket,
    connection: &Http2Connection,
    failures: &mut u32,
) -> TurnResult {
    let Ok(uri) = request.url.as_str().parse() else {
        ticket.requeue(false);
        return None;
    };
    let Ok(result) = timeout(request.timeouts.head, connection.send(request.head.clone(), uri)).await else {
        ticket.avoid_http2(&"a stream got no response");
        return Some(Err(super::exchange::no_response_fault(request.host, request.timeouts.head)));
    };
    ticket.refresh_http2_state(connection);
    match result {
        Ok(exchange) => match exchange.response.status() {
            status @ (StatusCode::MISDIRECTED_REQUEST | StatusCode::HTTP_VERSION_NOT_SUPPORTED) => {
                ticket.avoid_http2(&status);
            }
            _ => return Some(Ok(exchange)),
        },
        Err(error) => {
            *failures += 1;
            if !is_routine_failure(&error) || *failures >= ROUTINE_HTTP2_FAILURES_MAX {
                ticket.avoid_http2(&error);
            }
        }
    }
    ticket.requeue(*failures < ROUTINE_HTTP2_FAILURES_MAX);
    None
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
    is_refusal.then_some(Refusal::Ambiguous { retry_after: Duration::ZERO })
}

fn profile_of(request: &OutgoingRequest<'_>) -> RequestProfile {
    let (is_get, headers) = (request.head.method() == Method::GET, request.head.headers());
    let size = request.checksum.filter(|_| is_get).and_then(|checksum| checksum.size);
    let expects_whole_file = is_get && !headers.keys().any(|name| name == RANGE || name.as_str().starts_with("if-"));
    let class = classify_url(request.url).class;
    RequestProfile {
        client: request.requester.client(),
        is_metadata: !is_get || matches!(class, ContentClass::ImmutableMetadata | ContentClass::MutableMetadata),
        is_large: size.is_some_and(|size| size > SMALL_FILE_BYTES_MAX),
        // A proxy handles pipelined requests one after the other, if it handles them at all.
        can_pipeline: expects_whole_file
            && !request.is_forwarded_by_parent()
            && FileIdentity::of(request.url, request.checksum).is_some(),
        is_signature: is_package_signature(request.url),
        can_multiplex: request.url.is_https(),
        // A range request usually replaces a stream that has stalled or failed.
        prefers_own_connection: headers.contains_key(RANGE)
            || size.is_some_and(|size| size >= OWN_CONNECTION_BYTES_MIN),
    }
}
