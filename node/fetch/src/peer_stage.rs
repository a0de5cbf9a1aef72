//! Fetches from peers before going upstream.
//!
//! If no peer has the content or is downloading it, this node gets a lease: the exclusive right to download or
//! revalidate the file for the whole cluster.

use std::sync::Arc;

use imirror_base::os::clock::Clock;
use imirror_cluster::site::{RevalidationQueryOutcome, Site};
use imirror_content::Url;
use imirror_content::family::ContentClass;
use imirror_content::rules::copies::{Verdict, judge};
use imirror_protocol::{self as protocol, NodeId};
use imirror_store::Store;
use imirror_upstream::Timeouts;
use tokio::time::{Instant, timeout_at};

use super::download::{PeerCandidate, PeerScope, PeerStage};
use super::leases::{UpstreamAccessLeases, version_id_from_validators};
use super::mirror_client::MirrorResponse;
use super::peers::PeerFetcher;
use super::response::{MirrorResults, ResponseEvaluator};
use super::revalidation::{Doubt, Revalidation, Revalidator};
use super::start::DownloadStarter;
use super::stored::StoredCopies;
use super::zones::ZoneFetcher;
use super::{
    ActiveDownloads, FetchOutcome, FetchRequest, MetadataSource, NewTopLevelMetadata, NodeHandles, SourceOutcome,
    Sources,
};

/// How the attempt to get a file from other nodes has ended.
pub(super) enum PeerStageResult {
    Obtained(SourceOutcome),
    /// This node must contact upstream. Any download lease is in the fetch's [`Sources`].
    UseUpstream(UpstreamAccessLeases),
}

impl PeerStageResult {
    pub(super) fn obtained(outcome: FetchOutcome) -> Self {
        Self::Obtained(outcome.into())
    }

    /// Returns `outcome` if there is one, and otherwise sends this node upstream.
    fn obtained_or_upstream(outcome: Option<SourceOutcome>) -> Self {
        outcome.map_or_else(|| Self::UseUpstream(UpstreamAccessLeases::default()), Self::Obtained)
    }
}

/// Runs the first stage of a fetch, which tries the peers that [`Sources`] chooses. The stage ends with a copy from the
/// site, or with the decision that this node contacts upstream itself.
pub(super) struct PeerStageRunner {
    store: Store,
    site: Site,
    downloads: ActiveDownloads,
    clock: Clock,
    copies: Arc<StoredCopies>,
    starter: Arc<DownloadStarter>,
    peers: Arc<PeerFetcher>,
    zones: Arc<ZoneFetcher>,
    evaluator: Arc<ResponseEvaluator>,
    revalidator: Arc<Revalidator>,
}

impl PeerStageRunner {
    pub(super) fn new(
        node: &NodeHandles,
        copies: &Arc<StoredCopies>,
        starter: &Arc<DownloadStarter>,
        peers: &Arc<PeerFetcher>,
        zones: &Arc<ZoneFetcher>,
        evaluator: &Arc<ResponseEvaluator>,
        revalidator: &Arc<Revalidator>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            site: node.site.clone(),
            downloads: node.downloads.clone(),
            clock: node.clock.clone(),
            copies: copies.clone(),
            starter: starter.clone(),
            peers: peers.clone(),
            zones: zones.clone(),
            evaluator: evaluator.clone(),
            revalidator: revalidator.clone(),
        })
    }

    /// Fetches the file from another node. A peer's copy of mutable metadata may be outdated, so it is first cached and
    /// put in `fetch.cached`. It is then revalidated, or served stale, like any other cached metadata.
    pub(super) async fn fetch_or_revalidate_via_peers(
        &self,
        fetch: &mut FetchRequest,
        sources: &Sources,
    ) -> PeerStageResult {
        if !fetch.plan.trusts_peers() {
            return match fetch.cached_entry_to_revalidate() {
                Some(_) => PeerStageResult::obtained_or_upstream(None),
                None => self.fetch_from_peers(fetch, sources).await,
            };
        }
        if fetch.cached.is_none() {
            let download = match self.fetch_from_peers(fetch, sources).await {
                PeerStageResult::Obtained(SourceOutcome::Final(FetchOutcome::Downloading(download)))
                    if fetch.needed.expected.class != ContentClass::Package =>
                {
                    download
                }
                result => return result,
            };
            let verdict = judge(&fetch.needed, download.facts());
            if !fetch.needs_own_confirmation() && verdict != Verdict::Revalidate {
                // Upstream has confirmed the copy during this fetch, which also counts for the requests that joined later.
                let is_confirmed = verdict.permit().is_some_and(|permit| !permit.is_stale());
                if is_confirmed && fetch.needed.is_always_confirmed() && !download.facts().is_arriving {
                    download.mark_revalidated();
                }
                return PeerStageResult::obtained(FetchOutcome::Downloading(download));
            }
            fetch.cached = download.wait_until_stored().await;
            if fetch.cached.is_none() && download.could_not_be_cached() {
                return match self.revalidator.revalidate_download(fetch, &download).await {
                    Revalidation::Done(_) => PeerStageResult::obtained(FetchOutcome::Downloading(download)),
                    Revalidation::Outdated(response) => self.use_newer_response(fetch, sources, response).await,
                };
            }
        }
        self.revalidate_via_peers(fetch, sources).await
    }

    /// Fetches from a peer that has the content or is downloading it.
    pub(super) async fn fetch_from_peers(&self, fetch: &FetchRequest, sources: &Sources) -> PeerStageResult {
        let site = &self.site;
        let announce = || self.downloads.announce_upcoming_download(fetch.key);
        // Other nodes can be told to read from this one as soon as it has joined.
        let mut announcement = fetch.plan.joins_chain().then(announce);
        if fetch.plan.joins_chain() && sources.chain().is_none() {
            sources.join_chain(site, &fetch.key, fetch.needed.expected.size());
        }

        let mut search = sources.search(site, PeerScope::Near, fetch.possible_cache_keys());
        if !fetch.needs_own_confirmation() {
            search = search.asking_coordinator(fetch.key);
        }
        while let Some(mut candidate) =
            search.next_peer_announcing(|| _ = announcement.get_or_insert_with(announce)).await
        {
            if matches!(search.route(), Some(protocol::DownloadRoute::Parent(_))) {
                candidate.delegation = fetch.to_delegation_message(false);
            }
            if fetch.cached.is_none() {
                // `miss/late_peers.rs` asks upstream meanwhile, but a slow mirror responds to the peer's earlier
                // request first.
                candidate.wait_max = Timeouts::LONGEST.head;
            }
            tracing::debug!(url = %fetch.url, peer = %site.node_display_name(candidate.peer), "asking a peer");
            fetch.requester.record_source();
            let response = search.unless_reassigned(self.peers.request_latest_copy(fetch, &mut candidate)).await;
            let Some((body, mut offer)) = response.flatten() else { continue };
            sources.advance_peer_stage(PeerStage::Offered);

            // A package can be large, so its client does not wait until it is cached, as it does for metadata.
            let is_package = fetch.needed.expected.class == ContentClass::Package;
            let is_unconfirmed = is_package && judge(&fetch.needed, offer.facts()) == Verdict::Revalidate;
            // Only top-level metadata names the mirror from which it is arriving.
            let may_have_other_mirror =
                offer.is_arriving && fetch.deciding_mirror().is_some() && !fetch.conditions.is_top_level;
            if is_unconfirmed || may_have_other_mirror {
                let doubt = if may_have_other_mirror { Doubt::OtherMirror } else { Doubt::Age };
                match self.revalidator.revalidate_copy(fetch, offer.facts(), doubt).await {
                    Revalidation::Done(upstream) => offer.record_revalidation(upstream, self.clock.now()),
                    Revalidation::Outdated(response) => return self.use_newer_response(fetch, sources, response).await,
                }
            }
            if let Some(download) = self.peers.start_download_from_peer(fetch, sources, &candidate, (body, offer)).await
            {
                self.zones.log_source_choice(fetch, search.route(), Some(candidate.peer));
                return PeerStageResult::obtained(FetchOutcome::Downloading(download));
            }
        }
        if sources.has_lease() {
            self.zones.log_source_choice(fetch, search.route(), None);
        }
        PeerStageResult::UseUpstream(UpstreamAccessLeases::for_announcement(announcement))
    }

    /// Continues with the `response` in which upstream has sent another version than a peer's, if there is one.
    async fn use_newer_response(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        response: Option<Box<(MirrorResponse, Url)>>,
    ) -> PeerStageResult {
        let Some((response, mirror)) = response.map(|it| *it) else {
            return PeerStageResult::obtained_or_upstream(None);
        };
        let results = &mut MirrorResults::default();
        PeerStageResult::obtained_or_upstream(
            self.evaluator.evaluate_mirror_response(fetch, sources, &mirror, response, results).await,
        )
    }

    /// Revalidates the cached version with the result of another node's recent or running revalidation.
    async fn revalidate_via_peers(&self, fetch: &FetchRequest, sources: &Sources) -> PeerStageResult {
        let Some(entry) = &fetch.cached else {
            return PeerStageResult::obtained_or_upstream(None);
        };
        if self.site.has_no_peers() || fetch.needs_own_confirmation() {
            return PeerStageResult::obtained_or_upstream(None);
        }
        let age = fetch.prefetch.as_ref().map_or(fetch.needed.accepted_confirmation_age(), |prefetch| prefetch.age);
        let deadline = fetch.requester.deadline();
        match self
            .site
            .query_peer_revalidation(&fetch.deciding_mirror().map_or(fetch.key, Url::key_hash), age, deadline)
            .await
        {
            RevalidationQueryOutcome::Revalidate(revalidation) => {
                PeerStageResult::UseUpstream(UpstreamAccessLeases::for_revalidation(revalidation))
            }
            RevalidationQueryOutcome::Known { version, age, .. }
                if Some(version) == version_id_from_validators(&entry.head.headers) =>
            {
                self.store.mark_revalidated_at(entry, self.clock.now().earlier_by(age));
                PeerStageResult::obtained(FetchOutcome::Revalidated)
            }
            RevalidationQueryOutcome::Known { version, by, .. } => PeerStageResult::obtained_or_upstream(
                self.fetch_newer_version(fetch, sources, by, version, deadline).await,
            ),
        }
    }

    /// Fetches `version` from `peer`, which has just received it from upstream.
    async fn fetch_newer_version(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        peer: NodeId,
        version: protocol::ObjectVersion,
        deadline: Instant,
    ) -> Option<SourceOutcome> {
        let candidate = PeerCandidate::new(peer, fetch.key);
        let response = timeout_at(deadline, self.peers.request_file_from_peer(fetch, &candidate)).await.ok()?;
        // A peer that could not store the new version still offers its old one.
        let response = response.filter(|(_, offer)| {
            version_id_from_validators(&offer.head.headers) == Some(version) && !offer.must_verify_first
        })?;
        let download = self.starter.peer_download_parameters(fetch, sources, &candidate, response);
        if self.copies.needs_staged_metadata_update(fetch).await {
            let from = MetadataSource::Peer(peer);
            let lease = UpstreamAccessLeases::default();
            return Some(SourceOutcome::NewTopLevel(Box::new(NewTopLevelMetadata { download, from, lease })));
        }
        let download = self.starter.start_download(download).await.ok()?;
        download.mark_revalidated();
        Some(FetchOutcome::Downloading(download).into())
    }
}
