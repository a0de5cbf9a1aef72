//! Repeats a request through further servers if the route of the first one fails. A server accepts a detour as soon as it
//! has reached its parent proxy, so only the response shows whether that route works.

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::hedge::HedgedAttempts;
use imirror_cluster::site::DeclinedDetour;
use imirror_protocol::NodeId;
use tokio::time::sleep;

use crate::blocked::{is_refusal_page, is_squid_error};

/// A server adds this header to an error that no parent proxy can have sent.
pub(crate) const ERROR_FROM_HOST: &str = "imirror-error-from-host";

/// The next server is tried too after this time without a connection, because neighbours share a firewall.
const CONNECTION_HEAD_START: Duration = Duration::from_millis(500);

/// A connected server gets this much more time. A proxy without an uplink can be silent for minutes.
const RESPONSE_HEAD_START: Duration = Duration::from_millis(2500);

#[derive(Debug)]
pub(crate) enum DetourFailure {
    Declined(DeclinedDetour),
    Failed(Fault),
}

/// Returns whether a server or its proxy may have caused this response, so that another server may succeed.
/// A redirect is not a failure, so a node stays with a server whose proxy redirects to a login page. That page is not
/// cached.
pub(crate) fn is_route_failure(status: StatusCode, headers: &HeaderMap) -> bool {
    // Another server's address must not be used to evade a host's own refusal.
    let is_from_host = headers.contains_key(ERROR_FROM_HOST) || headers.contains_key(RETRY_AFTER);
    let is_proxy_error = status.as_u16() >= 400 && is_squid_error(headers);
    let may_be_from_proxy = status.is_server_error() || is_refusal_page(status, headers);
    is_proxy_error || (may_be_from_proxy && !is_from_host)
}

/// Returns the first result of `attempts` that is not a failure of a route, or else the most informative failure.
pub(super) async fn use_working_server<T>(
    attempts: Vec<BoxFuture<'_, Result<(NodeId, T), DetourFailure>>>,
    is_connected: impl Fn() -> bool + Sync,
    has_route_failed: fn(&T) -> bool,
) -> Result<(NodeId, T), DetourFailure> {
    let mut attempts = HedgedAttempts::new(CONNECTION_HEAD_START, attempts);
    let is_connected = &is_connected;
    let timer = |head_start| async move {
        sleep(head_start).await;
        if is_connected() {
            sleep(RESPONSE_HEAD_START).await;
        }
    };
    let mut error_response = None;
    let mut fault = None;
    let mut declined = DeclinedDetour::default();
    while let Some(result) = attempts.next_with_timer(timer).await {
        match result {
            Ok(response) if !has_route_failed(&response.1) => return Ok(response),
            Ok(response) => error_response = error_response.or(Some(response)),
            Err(DetourFailure::Failed(new)) => fault = fault.or(Some(new)),
            Err(DetourFailure::Declined(new)) => declined = declined.merge(new),
        }
    }
    error_response.ok_or(fault.map_or(DetourFailure::Declined(declined), DetourFailure::Failed))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::{pending, ready};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blocked_server_delays_the_next_one_less_than_a_connected_server() {
        for (is_connected, milliseconds) in [(false, 1000), (true, 6000)] {
            let attempts = vec![pending().boxed(), pending().boxed(), ready(Ok((NodeId([1; 16]), ()))).boxed()];
            let start = Instant::now();
            use_working_server(attempts, || is_connected, |()| false).await.unwrap();
            assert_eq!(start.elapsed().as_millis(), milliseconds);
        }
    }
}
