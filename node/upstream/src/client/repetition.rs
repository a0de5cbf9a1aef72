//! Repeats a request after its first error. A build tool would do that itself, but never sees the error if the node
//! serves an old response instead.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::StatusCode;
use imirror_base::fault::{Fault, is_temporary_failure};
use imirror_base::os::clock::Clock;
use imirror_content::family::belongs_to_one_version;
use imirror_protocol::download::timeouts::{DEADLINE, SILENT_MIRROR};
use tokio::time::{Instant, sleep};

use crate::host_health::HostHealth;
use crate::host_health::outages::{HONOURED_RETRY_AFTER_MAX, parse_retry_after};
use crate::request::{Request, UpstreamResponse};

/// Sends a request without a body, and sends it once more after a temporary failure.
pub(super) fn send_with_repetition<'a, F: Future<Output = Result<UpstreamResponse, Fault>> + Send>(
    host_health: &'a HostHealth,
    clock: &'a Clock,
    request: Request,
    send: impl Fn(Request) -> F + Send + 'a,
) -> BoxFuture<'a, Result<UpstreamResponse, Fault>> {
    async move {
        let began_at = Instant::now();
        let first = send(request.clone_without_body()).await;

        // Only the file that has failed ends the record, because an outage can affect only part of a server.
        let futile_pause = host_health.file_of_futile_pause(&request.url);
        if futile_pause.as_ref() == Some(&request.url) && !has_failed(&first) {
            host_health.end_futile_pause(&request.url);
        }

        // A second timeout would double the client's wait, and the time until a silent host counts as down.
        if began_at.elapsed() >= SILENT_MIRROR {
            return first;
        }

        let pause = match &first {
            // Maven requests hundreds of these files one at a time, and none of them lists a new version.
            Ok(response) if response.status.is_server_error() && belongs_to_one_version(&request.url) => {
                Some(Duration::ZERO)
            }
            Ok(response) => {
                let retry_after = parse_retry_after(&response.headers, clock.now(), HONOURED_RETRY_AFTER_MAX);
                // A futile pause is not repeated during the same outage, because it would delay every file.
                let pause_max = if futile_pause.is_some() { Duration::ZERO } else { DEADLINE };
                pause_before_repetition(response.status, retry_after.unwrap_or_default(), pause_max)
            }
            Err(fault) => fault.is_upstream_unreachable().then_some(Duration::ZERO),
        };
        let Some(pause) = pause else { return first };
        drop(first);

        tracing::debug!(host = request.url.host(), ?pause, "repeating a build tool's request after an error");
        sleep(pause).await;
        request.requester.record_activity();
        let url = request.url.clone();
        let second = send(request).await;
        if !pause.is_zero() && has_failed(&second) {
            host_health.record_futile_pause(url);
        }
        second
    }
    .boxed()
}

fn has_failed(result: &Result<UpstreamResponse, Fault>) -> bool {
    match result {
        Ok(response) => is_temporary_failure(response.status),
        Err(_) => true,
    }
}

/// Returns `None` if a response with `status` is final.
fn pause_before_repetition(status: StatusCode, retry_after: Duration, pause_max: Duration) -> Option<Duration> {
    if !is_temporary_failure(status) {
        return None;
    }
    if retry_after <= pause_max {
        return Some(retry_after);
    }
    // Further requests can prolong a block. After a server error, another server behind the same address may respond.
    if status == StatusCode::TOO_MANY_REQUESTS { None } else { Some(Duration::ZERO) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_failure_is_repeated_unless_it_announces_a_block() {
        for (status, retry_after, expected) in [
            (404, 0, None),
            (500, 0, Some(0)),
            (503, 2, Some(2)),
            (503, 60, Some(0)),
            (429, 1, Some(1)),
            (429, 60, None),
        ] {
            let pause = pause_before_repetition(
                StatusCode::from_u16(status).unwrap(),
                Duration::from_secs(retry_after),
                DEADLINE,
            );
            assert_eq!(pause, expected.map(Duration::from_secs), "{status} {retry_after}");
        }
    }
}
