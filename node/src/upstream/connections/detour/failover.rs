//! Repeats a request through further servers if the route of the first one fails. A server accepts a detour as soon as it
//! has reached its parent proxy, so only the response shows whether that route works.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use imirror_protocol::NodeId;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{DetourFailure, Usability};
use crate::cluster::site::DeclinedDetour;
use crate::os::hedge::HedgedAttempts;
use crate::rules::packages::has_html_content_type;
use crate::upstream::blocked::is_squid_error;
use crate::upstream::connections::dial::SLOW_HOST_RESPONSE_TIME;

/// A server adds this header to an error that no parent proxy can have sent.
pub(in crate::upstream) const ERROR_FROM_HOST: &str = "imirror-error-from-host";

/// The next server is tried too after this time without a response. A proxy without an uplink can be silent for minutes.
const RESPONSE_HEAD_START: Duration = Duration::from_secs(3);

/// Limits how often one request can reach its host.
pub(super) const FURTHER_SERVERS_MAX: usize = 7;

impl Usability {
    pub(in crate::upstream) fn of_response(status: StatusCode, headers: &HeaderMap) -> Self {
        // Another server's address must not be used to evade a host's own refusal.
        let is_from_host = headers.contains_key(ERROR_FROM_HOST) || headers.contains_key(RETRY_AFTER);
        let is_page = has_html_content_type(headers);
        match status.as_u16() {
            200..=299 | 304 if !is_page => Self::Usable,
            400.. if is_squid_error(headers) => Self::RouteFailure,
            ..400 | 404 | 410 | 412 | 416 => Self::Doubtful,
            403 | 451 if is_page && !is_from_host => Self::RouteFailure,
            500.. if !is_from_host => Self::RouteFailure,
            _ => Self::Refusal,
        }
    }
}

/// Returns the first result of `use_detour` that is not a failure of a route, or else the most informative failure.
/// `open_other` opens a detour through any server except the given ones.
pub(super) async fn use_working_server<'a, 'b, S: Send, T: Send>(
    first: (NodeId, S),
    open_other: impl Fn(Vec<NodeId>) -> BoxFuture<'a, Result<(NodeId, S), DetourFailure>> + Send + Sync,
    use_detour: impl Fn(S) -> BoxFuture<'b, Result<T, DetourFailure>> + Send + Sync,
    usability: fn(&T) -> Usability,
) -> Result<(NodeId, T), DetourFailure> {
    let no_server = || DetourFailure::Declined(DeclinedDetour::default());
    // This becomes `None` once all remaining servers have declined.
    let used_servers = Mutex::new(Some(vec![first.0]));
    let send = |(server, stream): (NodeId, S)| use_detour(stream).map(move |result| result.map(|it| (server, it)));
    let send_through_next = || async {
        let mut guard = used_servers.lock().await;
        let mut used = guard.take().ok_or_else(no_server)?;
        let opened = timeout(SLOW_HOST_RESPONSE_TIME, open_other(used.clone())).await.map_err(|_| no_server())??;
        used.push(opened.0);
        *guard = Some(used);
        drop(guard);
        send(opened).await
    };
    let mut attempts = vec![send(first).boxed()];
    attempts.resize_with(1 + FURTHER_SERVERS_MAX, || send_through_next().boxed());
    let mut attempts = HedgedAttempts::new(RESPONSE_HEAD_START, attempts);
    let mut error_response = None;
    let mut fault = None;
    let mut declined = DeclinedDetour::default();
    while let Some(result) = attempts.next().await {
        match result {
            Ok(response) if usability(&response.1) != Usability::RouteFailure => return Ok(response),
            Ok(response) => error_response = error_response.or(Some(response)),
            Err(DetourFailure::Failed(new)) => fault = fault.or(Some(new)),
            Err(DetourFailure::Declined(new)) => declined = declined.merge(new),
        }
    }
    error_response.ok_or(fault.map_or(DetourFailure::Declined(declined), DetourFailure::Failed))
}
