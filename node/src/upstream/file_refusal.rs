//! Tells the refusal of one file from a host's limit for each address. Both look alike while other downloads run, but
//! only a limit is a reason to wait. The node therefore asks for the headers of a file that the host has just served.
//! A host that is at its limit refuses that request too.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Method;
use tokio::time::{Instant, timeout};

use super::attempt::{OutgoingRequest, Sender};
use super::limiter::LIMIT_LIFETIME;
use super::queue::Ticket;
use super::{Request, UpstreamClient, headers};

/// A limit is enforced at once. This time allows for the handshakes on a slow link.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

impl UpstreamClient {
    /// Checks whether the host accepts a further request beside its running downloads. If so, returns their number.
    /// Returns `None` if the host has a limit, or if there is nothing to check.
    pub(super) fn downloads_with_room_for_another<'a>(
        &'a self,
        refused: &'a OutgoingRequest<'_>,
        ticket: &'a Ticket,
    ) -> BoxFuture<'a, Option<usize>> {
        async move {
            let mut failed_at = ticket.queue().limit_check_failed_at.lock().await;
            if failed_at.is_some_and(|at| at.elapsed() < LIMIT_LIFETIME) || ticket.queue().learned_limit().is_some() {
                return None;
            }
            let url = ticket.queue().last_served_file().filter(|url| url != refused.url)?;
            let downloads = Some(ticket.other_served_lanes()).filter(|lanes| !lanes.is_empty())?;
            let mut headers = refused.head.headers().clone();
            headers::keep_only_health_probe_headers(&mut headers);
            let request = Request { requester: refused.requester.clone(), ..Request::new(Method::HEAD, url, headers) };
            match timeout(CHECK_TIMEOUT, self.send_and_validate_response(request, Sender::Client)).await {
                Ok(Ok(response)) if response.status.as_u16() < 400 => {
                    Some(downloads.intersection(&ticket.other_served_lanes()).count())
                }
                _ => {
                    *failed_at = Some(Instant::now());
                    None
                }
            }
        }
        .boxed()
    }
}
