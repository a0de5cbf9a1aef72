//! Serves a request from a running download. A range comes only from a complete file, because the digest covers no part.
//!
//! If the download does not end soon, the range request is forwarded unchanged, and its client gets what it would get
//! directly. `fetch/src/download/forwarded_ranges.rs` has the download's side.

use std::sync::Arc;

use http::header::RANGE;
use imirror_base::fault::Fault;
use imirror_content::rules::copies::{Permit, Requirement};
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::ranges::partial_length;
use imirror_fetch::Download;

use super::CopyFinder;
use crate::{ClientRequest, ProxyResponse};

impl CopyFinder {
    /// Returns `None` if this client must not get the download's unverified bytes.
    pub(super) async fn serve_download(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        download: &Arc<Download>,
        permit: Permit,
        outcome: Outcome,
    ) -> Option<Result<ProxyResponse, Fault>> {
        let respond =
            || self.responder.respond_from_running_download(request, &needed.expected, download, permit, outcome);
        if let Some(response) = respond() {
            return Some(Ok(response));
        }
        if !request.headers.contains_key(RANGE) || !download.admits(request.as_reader(&needed.expected)) {
            return None;
        }

        let can_forward = !needed.directives.only_if_cached;
        Box::pin(download.wait_for_range(&request.requester, can_forward)).await;
        match respond() {
            None if can_forward => Some(Box::pin(self.forward_range(request, needed, download)).await),
            response => response.map(Ok),
        }
    }

    async fn forward_range(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        download: &Arc<Download>,
    ) -> Result<ProxyResponse, Fault> {
        tracing::debug!(url = %request.url, "forwarding a range, because its file is incomplete");
        let bytes = partial_length(&request.headers, &download.object_metadata().head.headers, download.total_len());
        download.record_forwarded_range(&request.requester, bytes.unwrap_or(0));

        // The mirrors before the one that has responded may lack the file.
        let mut request = request.clone();
        request.sources.sort_by_key(|source| Some(source) != download.first_mirror());
        self.forwarder.fetch_for_client_uncached(&request, needed).await
    }
}
