//! Chooses among the site's copies of a build file that can change. While upstream fails, a build needs the version with
//! which it has last run, whichever node it used then. That is the copy that upstream has confirmed last.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_protocol::download::timeouts;
use tokio::time::{Instant, timeout_at};

use super::download::{PeerCandidate, PeerScope};
use super::offer::AcceptedOffer;
use super::{Download, FetchRequest, Fetcher};
use crate::cluster::source::PeerDownload;
use crate::os::clock::Timestamp;
use crate::store::ObjectId;

impl Fetcher {
    /// Starts to download a later version than `fetch.cached`, if a peer has one.
    pub(super) fn fetch_later_version_from_peers<'a>(
        &'a self,
        fetch: &'a FetchRequest,
    ) -> BoxFuture<'a, Option<Arc<Download>>> {
        async move {
            let cached = fetch.cached.as_ref()?;
            let (holder, _) = self.find_later_version(fetch, cached.object, cached.revalidated_at()).await?;
            let response = self.request_file_from_peer(fetch, &holder).await?;
            let started = self.start_download_from_peer(fetch, &self.sources_for(fetch), &holder, response).await;
            // Another request may have started the download in the meantime.
            started.or_else(|| self.find_download_to_join(fetch))
        }
        .boxed()
    }

    /// Requests the file from `candidate`. If another peer has a later version, that peer becomes the candidate.
    pub(super) fn request_latest_copy<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        candidate: &'a mut PeerCandidate,
    ) -> BoxFuture<'a, Option<(PeerDownload, AcceptedOffer)>> {
        async move {
            let (body, offer) = self.request_file_from_peer(fetch, candidate).await?;
            if let Some((holder, _)) = self.find_later_offer(fetch, &offer).await
                && let Some(later) = self.request_file_from_peer(fetch, &holder).await
            {
                *candidate = PeerCandidate { is_worth_a_copy: candidate.is_worth_a_copy, ..holder };
                return Some(later);
            }
            Some((body, offer))
        }
        .boxed()
    }

    /// Returns the peer with a later version than `offer`. No version is later than one that is still arriving.
    pub(super) async fn find_later_offer(
        &self,
        fetch: &FetchRequest,
        offer: &AcceptedOffer,
    ) -> Option<(PeerCandidate, AcceptedOffer)> {
        self.find_later_version(fetch, offer.object?, offer.confirmed_at).boxed().await
    }

    /// Returns the peer whose copy was confirmed last, if that was after `confirmed_at` and the copy is not `object`.
    async fn find_later_version(
        &self,
        fetch: &FetchRequest,
        object: ObjectId,
        mut confirmed_at: Timestamp,
    ) -> Option<(PeerCandidate, AcceptedOffer)> {
        if !fetch.is_for_build_tool || !fetch.plan.trusts_peers || !fetch.needed.expected.may_change() {
            return None;
        }

        let site = &self.components().site;
        let sources = self.sources_for(fetch);
        let deadline = Instant::now() + timeouts::DEADLINE;
        let mut latest = None;
        let mut search = sources.search(site, PeerScope::Anywhere, fetch.possible_cache_keys());
        while let Some(candidate) = search.next_peer().await {
            let request = site.request_metadata_from_peer(candidate.peer, &candidate.key, candidate.timeout);
            let Ok(offer) = timeout_at(deadline, request).await else { break };
            if let Some(offer) = offer.and_then(|offer| self.accept_offer(fetch, &candidate.key, &offer))
                && offer.confirmed_at > confirmed_at
            {
                confirmed_at = offer.confirmed_at;
                latest = Some((candidate, offer));
            }
        }
        latest.filter(|(_, offer)| offer.object != Some(object))
    }
}
