//! Limits how long a closed range waits for the verification of a running download.
//!
//! Some ranges get no bytes that only the digest can vouch for (`rules/reading.rs`). If the verification is late, the
//! client's own request goes to its mirror unchanged. That costs the uplink no more than a direct client would, even for
//! the hundreds of ranges that dnf requests of a zchunk file. A resumed download is not forwarded, because its clients
//! would each take most of the file from upstream.

use imirror_protocol::download::timeouts;
use tokio::time::{Instant, sleep_until};

use super::{ClientRequest, Proxy, ProxyResponse, ResponseContent};
use crate::fault::Fault;
use crate::rules::copies::Requirement;

impl ProxyResponse {
    /// Returns whether this is a closed range of which the client gets nothing until its download has been verified.
    pub(super) fn is_withheld_range(&self) -> bool {
        matches!(&self.content, ResponseContent::Partial(reader, ..) if reader.is_withheld_range())
    }
}

impl Proxy {
    /// Returns `withheld` once its download has ended. After the deadline, streams the range if that has become possible,
    /// and otherwise forwards the request to the client's mirror.
    ///
    /// # Errors
    /// Fails if the mirror fails, and the download has not ended within [`timeouts::WAITING_RELAY`].
    pub(super) async fn await_verification_or_forward(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        withheld: ProxyResponse,
    ) -> Result<ProxyResponse, Fault> {
        let ResponseContent::Partial(reader, _, permit) = &withheld.content else { return Ok(withheld) };
        let download = reader.download.clone();
        let permit = *permit;
        let outcome = withheld.outcome;
        let gives_up_at = Instant::now() + timeouts::WAITING_RELAY;
        let replacement = async {
            request.requester.wait_until_deadline().await;
            // A range that runs to the end of the file is no longer withheld once the download has reached its start.
            match self.respond_from_running_download(request, &needed.expected, &download, permit, outcome) {
                Some(response) if !response.is_withheld_range() => return Some(Ok(response)),
                _ if needed.directives.only_if_cached => return None,
                _ => {}
            }
            let forwarded = self.fetch_for_client_uncached(request, needed).await;
            // The shared download may still finish, so the mirror's error is delayed, but not until the client times out.
            if !forwarded.as_ref().is_ok_and(|response| response.status.is_success()) {
                sleep_until(gives_up_at).await;
            }
            Some(forwarded)
        };
        tokio::select! {
            biased;
            () = download.wait_for_completion() => Ok(withheld),
            Some(result) = replacement => result,
        }
    }
}
