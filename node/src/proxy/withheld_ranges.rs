//! Limits how long a range waits for the verification of a running download.
//!
//! A range that may stop before the end of the file gets no bytes that only the digest can vouch for
//! (`rules/reading.rs`). If the verification is late, the client's own request goes to its mirror unchanged. That costs
//! the uplink no more than a direct client would, even for the hundreds of ranges that dnf requests of a zchunk file.

use super::{ClientRequest, Proxy, ProxyResponse, ResponseContent};
use crate::rules::copies::Requirement;

impl ProxyResponse {
    /// Returns whether this is a range of which the client gets nothing until its download has been verified.
    pub(super) fn is_withheld_range(&self) -> bool {
        matches!(&self.content, ResponseContent::Partial(reader, ..) if reader.is_withheld_range())
    }
}

impl Proxy {
    /// Returns `withheld` once its download has ended, unless another response can begin after the deadline.
    pub(super) async fn await_verification_or_forward(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        withheld: ProxyResponse,
    ) -> ProxyResponse {
        let ResponseContent::Partial(reader, _, permit) = &withheld.content else { return withheld };
        let (download, permit, outcome) = (reader.download.clone(), *permit, withheld.outcome);
        let replacement = async {
            request.requester.wait_until_deadline().await;
            // A range that runs to the end of the file is no longer withheld once the download has reached its start.
            match self.respond_from_running_download(request, &needed.expected, &download, permit, outcome) {
                Some(response) if !response.is_withheld_range() => return Some(response),
                _ if needed.directives.only_if_cached => return None,
                _ => {}
            }
            self.fetch_for_client_uncached(request, needed).await.ok().filter(|response| response.status.is_success())
        };
        tokio::select! {
            biased;
            () = download.wait_for_completion() => withheld,
            Some(response) = replacement => response,
        }
    }
}
