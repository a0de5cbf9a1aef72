//! Repeats a request through further servers if the route of the first one fails. A server accepts a detour as soon as it
//! has reached its parent proxy, so only the response shows whether that route works.

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use imirror_protocol::NodeId;

use crate::cluster::site::DeclinedDetour;
use crate::fault::Fault;
use crate::os::hedge::HedgedAttempts;
use crate::upstream::blocked::{is_refusal_page, is_squid_error};

/// A server adds this header to an error that no parent proxy can have sent.
pub(in crate::upstream) const ERROR_FROM_HOST: &str = "imirror-error-from-host";

/// The next server is tried too after this time without a response. A proxy without an uplink can be silent for minutes.
const SERVER_HEAD_START: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(in crate::upstream) enum DetourFailure {
    Declined(DeclinedDetour),
    Failed(Fault),
}

/// Returns whether a server or its proxy may have caused this response, so that another server may succeed.
pub(in crate::upstream) fn is_route_failure(status: StatusCode, headers: &HeaderMap) -> bool {
    // Another server's address must not be used to evade a host's own refusal.
    let is_from_host = headers.contains_key(ERROR_FROM_HOST) || headers.contains_key(RETRY_AFTER);
    let is_proxy_error = status.as_u16() >= 400 && is_squid_error(headers);
    let may_be_from_proxy = status.is_server_error() || is_refusal_page(status, headers);
    is_proxy_error || (may_be_from_proxy && !is_from_host)
}

/// Returns the first result of `attempts` that is not a failure of a route, or else the most informative failure.
pub(super) async fn use_working_server<T>(
    attempts: Vec<BoxFuture<'_, Result<(NodeId, T), DetourFailure>>>,
    has_route_failed: fn(&T) -> bool,
) -> Result<(NodeId, T), DetourFailure> {
    let mut attempts = HedgedAttempts::new(SERVER_HEAD_START, attempts);
    let mut error_response = None;
    let mut fault = None;
    let mut declined = DeclinedDetour::default();
    while let Some(result) = attempts.next().await {
        match result {
            Ok(response) if !has_route_failed(&response.1) => return Ok(response),
            Ok(response) => error_response = error_response.or(Some(response)),
            Err(DetourFailure::Failed(new)) => fault = fault.or(Some(new)),
            Err(DetourFailure::Declined(new)) => declined = declined.merge(new),
        }
    }
    error_response.ok_or(fault.map_or(DetourFailure::Declined(declined), DetourFailure::Failed))
}
