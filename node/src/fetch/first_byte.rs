//! Treats a response as silent until its body has begun. Headers alone are of no use to a client, and a download that
//! started from them would end the race among the file's sources too early.

use futures_util::FutureExt;
use http::StatusCode;
use imirror_protocol::download::timeouts;
use tokio::time::{Instant, sleep};

use super::mirrors::{MirrorResponse, ResumablePartial};
use super::silence::no_response_fault;
use super::{FetchRequest, Fetcher};
use crate::content::Url;
use crate::fault::Fault;
use crate::upstream::Timeouts;

impl Fetcher {
    /// Requests a file from `mirror`, and waits for its first byte if the response has the whole file.
    pub(super) async fn fetch_until_first_byte(
        &self,
        fetch: &FetchRequest,
        mirror: &Url,
        partial: ResumablePartial,
    ) -> Result<MirrorResponse, Fault> {
        tracing::debug!(%mirror, "asking a mirror");
        let received = self.fetch_from_mirror(fetch, mirror, partial).await?;
        if received.response.status != StatusCode::OK || received.response.body.is_assembled() {
            return Ok(received);
        }

        let silence = received.response.body.wait_until_stalled(timeouts::DEADLINE);
        let first = wait_for_first_byte(fetch, mirror, received).boxed();
        let second = |requester| self.fetch_again(FetchRequest { requester, ..fetch.clone() }, mirror).boxed();
        let upstreams = &self.components().upstreams;
        upstreams.with_second_attempt(mirror, &fetch.requester, first, silence, second).await.into_inner()
    }

    /// Returns `None` unless the file begins to arrive, because the first attempt can still deliver it.
    async fn fetch_again(&self, fetch: FetchRequest, mirror: &Url) -> Option<Result<MirrorResponse, Fault>> {
        let mut received = self.fetch_from_mirror(&fetch, mirror, None).await.ok()?;
        if received.response.status != StatusCode::OK {
            return None;
        }
        received.response.body.peek_first_chunk().await.ok()?;
        Some(Ok(received))
    }
}

/// Applies the same timeout as for the headers, because some gateways send those before they scan the file.
async fn wait_for_first_byte(
    fetch: &FetchRequest,
    mirror: &Url,
    mut received: MirrorResponse,
) -> Result<MirrorResponse, Fault> {
    let usual_timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.stall;
    let began_at = Instant::now();
    let timed_out = async {
        sleep(usual_timeout).await;
        if fetch.waits_as_long_as_clients(mirror) {
            fetch.requester.wait_until_clients_have_left().await;
        }
    };

    let body = &mut received.response.body;
    body.set_stall_timeout(Timeouts::LONGEST.head);
    tokio::select! {
        biased;
        // The body repeats an error at the next read, and the download then requests the file again.
        _ = body.peek_first_chunk() => {}
        () = timed_out => return Err(no_response_fault(mirror, began_at.elapsed())),
    }
    body.set_stall_timeout(usual_timeout);
    Ok(received)
}
