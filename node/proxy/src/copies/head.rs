//! Responds to a HEAD request for a file that this node has not cached.

use http::StatusCode;
use imirror_base::fault::Fault;
use imirror_content::rules::build_files::SILENCE_LIMIT;
use imirror_content::rules::copies::{Requirement, UpstreamResult, after_revalidation, judge};

use super::CopyFinder;
use crate::{ClientRequest, ProxyResponse};

impl CopyFinder {
    /// Serves a HEAD request for an uncached file from a peer's or upstream's headers, without transferring the body.
    pub(super) async fn respond_to_head(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Result<ProxyResponse, Fault> {
        let Some((peer, offer)) = self.peers.fetch_headers_from_peers(&request.to_fetch(&self.planner, needed)).await
        else {
            return self.forwarder.fetch_for_client_uncached(request, needed).await;
        };
        if let Some(permit) = judge(needed, offer.facts()).permit() {
            return Ok(self.responder.head_response_from_peer(request, peer, &offer, permit));
        }
        let Some(permit) = after_revalidation(needed, offer.facts(), UpstreamResult::Unconfirmed) else {
            return self.forwarder.fetch_for_client_uncached(request, needed).await;
        };
        if request.sources.iter().any(|source| self.host_health.known_outage_error(source).is_none())
            && let Some(Ok(response)) = request
                .requester
                .unless_silent_for(SILENCE_LIMIT, self.forwarder.fetch_for_client_uncached(request, needed))
                .await
            && response.status != StatusCode::TOO_MANY_REQUESTS
        {
            return Ok(response);
        }
        Ok(self.responder.head_response_from_peer(request, peer, &offer, permit))
    }
}
