//! The stages of a fetch of repository content: first the other nodes of the site, then upstream.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::download::waiting_relay_timeout;
use super::peers::{PeerStageResult, UpstreamAccessLeases};
use super::{FetchOutcome, FetchRequest, Fetcher, SourceOutcome, Sources};
use crate::content::Url;

impl Fetcher {
    /// Fetches repository content, or joins a pending fetch of the same content. Also returns whether a pending fetch
    /// was joined. Top-level metadata must go through `RepositorySnapshots::fetch` instead.
    pub(crate) async fn fetch(&self, fetch: FetchRequest) -> (FetchOutcome, bool) {
        let (fetcher, mut request) = (self.clone(), fetch.clone());
        let work = async move { fetcher.fetch_from_sources(&mut request).await.refuse_new_top_level() };
        self.share_fetch(&fetch, work.boxed()).await
    }

    /// Fetches repository content from a peer or else from upstream, without sharing the fetch with concurrent
    /// requests. If a peer's copy of metadata needs revalidation, that copy is cached and put in `fetch.cached`.
    pub(crate) fn fetch_from_sources<'a>(&'a self, fetch: &'a mut FetchRequest) -> BoxFuture<'a, SourceOutcome> {
        async move {
            let sources = self.sources_for(fetch);
            let mut leases = UpstreamAccessLeases::default();
            if fetch.plan.may_use_peers {
                let upstream_fallback = self.fetch_upstream_if_peer_is_silent(fetch.clone());
                leases = tokio::select! {
                    biased;
                    result = self.fetch_or_revalidate_via_peers(fetch, &sources) => match result {
                        PeerStageResult::Obtained(outcome) => return outcome,
                        PeerStageResult::UseUpstream(leases) => leases,
                    },
                    outcome = upstream_fallback => return outcome.into(),
                };
            }
            // The wait for other nodes was not upstream's silence.
            fetch.requester.record_activity();
            let mut outcome = self.fetch_from_mirrors_or_other_zone(fetch, &sources).await;
            match &mut outcome {
                SourceOutcome::Final(outcome) => leases.report_revalidated_version(fetch, outcome),
                SourceOutcome::NewTopLevel(next) => next.lease.take_over(leases),
            }
            outcome
        }
        .boxed()
    }

    /// Returns the peers and mirrors that `fetch` may use.
    pub(super) fn sources_for(&self, fetch: &FetchRequest) -> Sources {
        let (components, digest) = (self.components(), fetch.expected.digest());
        let mut mirrors = components.mirrors_to_try(fetch);
        // Any client can make its server known as a mirror, so speed alone is no reason to use such a server.
        let is_comparable = |mirror: &&Url| {
            digest.is_some()
                && fetch.sources.contains(mirror)
                && components.upstreams.known_outage_error(mirror).is_none()
                && !components.has_sent_wrong_content(mirror, digest)
        };
        let comparable = mirrors.iter().take_while(is_comparable).count();
        self.0.engine.rates.put_fastest_first(&mut mirrors[..comparable]);
        Sources::new(mirrors, fetch.plan.may_use_peers)
            .comparing_first_mirrors(comparable)
            .with_lease_details(fetch.download_lease_details())
    }

    /// Requests the content from upstream once the peer that is downloading it has been silent for too long. The future
    /// resolves only if upstream delivers the content, so that the caller otherwise keeps waiting for the peer.
    async fn fetch_upstream_if_peer_is_silent(&self, fetch: FetchRequest) -> FetchOutcome {
        // The peer downloads a pipeline in order, so an early request is not late yet.
        fetch.requester.wait_until_due().await;
        tokio::time::sleep(waiting_relay_timeout(&fetch.url)).await;
        if fetch.cached.is_none() && !self.components().downloads.is_downloading(&fetch.key) {
            match self.fetch_from_mirrors(&fetch, &self.sources_for(&fetch)).await.refuse_new_top_level() {
                outcome @ FetchOutcome::Downloading(_) => return outcome,
                outcome @ FetchOutcome::Unshared(_, status) if status.is_success() => return outcome,
                _ => {}
            }
        }
        std::future::pending().await
    }
}
