//! The stages of a fetch of repository content: first the other nodes of the site, then upstream.

mod late_peers;

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_telemetry::Telemetry;

use super::leases::UpstreamAccessLeases;
use super::mirror_order::MirrorOrder;
use super::mirrors::MirrorFetcher;
use super::peer_stage::{PeerStageResult, PeerStageRunner};
use super::silence::SilenceWatch;
use super::start::DownloadStarter;
use super::zones::ZoneFetcher;
use super::{ActiveDownloads, FetchOutcome, FetchRequest, NodeHandles, SourceOutcome, Sources};
use late_peers::{follow_new_leader, run_peer_stage};

/// Fetches a file from the peers, or else from the mirrors. It does not handle the sharing of a fetch between requests.
pub struct SourceFetcher {
    downloads: ActiveDownloads,
    telemetry: Arc<Telemetry>,
    mirror_order: Arc<MirrorOrder>,
    silence: Arc<SilenceWatch>,
    starter: Arc<DownloadStarter>,
    zones: Arc<ZoneFetcher>,
    mirrors: Arc<MirrorFetcher>,
    peer_stage: Arc<PeerStageRunner>,
}

impl SourceFetcher {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        silence: &Arc<SilenceWatch>,
        starter: &Arc<DownloadStarter>,
        zones: &Arc<ZoneFetcher>,
        mirrors: &Arc<MirrorFetcher>,
        peer_stage: &Arc<PeerStageRunner>,
    ) -> Arc<Self> {
        Arc::new(Self {
            downloads: node.downloads.clone(),
            telemetry: node.telemetry.clone(),
            mirror_order: mirror_order.clone(),
            silence: silence.clone(),
            starter: starter.clone(),
            zones: zones.clone(),
            mirrors: mirrors.clone(),
            peer_stage: peer_stage.clone(),
        })
    }

    /// Fetches repository content from a peer or else from upstream, without sharing the fetch with concurrent
    /// requests. If a peer's copy of metadata needs revalidation, that copy is cached and put in `fetch.cached`.
    pub fn fetch_from_sources<'a>(&'a self, fetch: &'a mut FetchRequest) -> BoxFuture<'a, SourceOutcome> {
        async move {
            self.mirror_order.prefer_mirror_of_served_metadata(fetch).await;
            let attempts = fetch.attempts.take();
            if fetch.requester.is_second_attempt()
                && let Some(sources) = attempts.as_ref().and_then(|attempts| attempts.sources())
            {
                // An earlier attempt has asked the peers.
                return self.mirrors.fetch_from_mirrors(fetch, &sources, None).await;
            }
            let sources = Arc::new(self.starter.sources_for(fetch));
            if let Some(attempts) = attempts {
                attempts.set_sources(&sources);
            }
            let had_copy = fetch.cached.is_some();

            // While this node downloads the file from another mirror, its peers could only relay that download.
            let has_other_download = fetch.can_mirrors_differ() && self.downloads.is_downloading(&fetch.key);
            let mut leases = UpstreamAccessLeases::default();
            if fetch.plan.may_use_peers() && !has_other_download {
                match run_peer_stage(&self.peer_stage, &self.mirrors, &self.telemetry, fetch, &sources).await {
                    PeerStageResult::Obtained(outcome) => return outcome,
                    PeerStageResult::UseUpstream(granted) => leases = granted,
                }
            }

            // The wait for other nodes was not upstream's silence.
            fetch.requester.record_activity();
            let fallback_place = self.zones.place_of_fallback_node(fetch, sources.mirrors());
            let has_copy_from_peer = !had_copy && fetch.cached.is_some();
            // A peer's old signature or index may not match the top-level metadata that the client has just received.
            let stands_alone = fetch.is_for_build_tool || fetch.conditions.is_top_level;
            let mut outcome = if has_copy_from_peer && stands_alone && fetch.prefetch.is_none() {
                self.revalidate_copy_from_peer(fetch, sources, fallback_place).await
            } else {
                tokio::select! {
                    biased;
                    outcome = self.mirrors.fetch_from_mirrors(fetch, &sources, fallback_place) => outcome,
                    outcome = follow_new_leader(&self.peer_stage, fetch, &sources) => outcome,
                }
            };

            match &mut outcome {
                SourceOutcome::Final(outcome) => leases.report_revalidated_version(fetch, outcome),
                SourceOutcome::NewTopLevel(next) => next.lease.take_over(leases),
            }
            outcome
        }
        .boxed()
    }

    /// Applies the limit on silence, which `joining.rs` applies only to a fetch that begins with a copy.
    async fn revalidate_copy_from_peer(
        &self,
        fetch: &FetchRequest,
        sources: Arc<Sources>,
        fallback_place: Option<usize>,
    ) -> SourceOutcome {
        let mirrors = self.mirrors.clone();
        let own_fetch = fetch.clone();
        let request = async move { mirrors.fetch_from_mirrors(&own_fetch, &sources, fallback_place).await }.boxed();
        let result = self.silence.await_or_detach(fetch, request).await;
        result.unwrap_or_else(|fault| FetchOutcome::Stale(fault).into())
    }

    /// Fetches from the mirrors, without a lease and without any other node.
    pub(super) async fn fetch_without_peers(&self, fetch: &FetchRequest) -> FetchOutcome {
        let sources = self.starter.sources_for(fetch);
        self.mirrors.fetch_from_mirrors(fetch, &sources, None).await.refuse_new_top_level()
    }
}
