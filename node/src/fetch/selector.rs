//! Selects the next source of a download: first the peers of this zone that probably have the content, then the peer or
//! upstream that the coordinator chooses in response to a request for the download lease.

use std::collections::VecDeque;
use std::time::Duration;

use imirror_protocol::transfer::Delegation;
use imirror_protocol::{FetchPlan, Key, LeaseDetails, NodeId, Route, Source};

use super::peers::FIRST_BYTE_TIMEOUT;
use crate::cluster::site::{DownloadLease, LeaseOutcome, Site};
use crate::content::KeyHash;

/// Maximum number of times that the download lease is requested for one fetch or one missing range.
const LEASE_REQUESTS_MAX: usize = 4;

/// A peer that probably has the content, is downloading it, or will download it on request.
pub(super) struct PeerCandidate {
    pub(super) peer: NodeId,
    /// The cache key under which the peer has the content.
    pub(super) name: KeyHash,
    /// Timeout for the peer's first message.
    pub(super) timeout: Duration,
    /// Whether this node should cache its own copy.
    pub(super) keep: bool,
    /// The download lease that this node holds while it reads from the peer.
    pub(super) lease: Option<DownloadLease>,
    /// Set if the peer should download the content on this node's behalf.
    pub(super) delegation: Option<Delegation>,
}

impl PeerCandidate {
    /// Creates a candidate for a peer that the lease coordinator has named as the source.
    pub(super) fn for_peer(peer: NodeId, name: KeyHash) -> Self {
        Self { peer, name, timeout: FIRST_BYTE_TIMEOUT, keep: true, lease: None, delegation: None }
    }
}

/// Selects sources in order: peers known to have the content, then peers that the coordinator names, then upstream.
pub(super) struct SourceSelector {
    key: KeyHash,
    details: LeaseDetails,
    pub(super) candidates: VecDeque<PeerCandidate>,
    pub(super) lease_requests_left: usize,
    /// The route between zones that led to the last result of `next_source`, if any.
    pub(super) route: Option<Route>,
}

impl SourceSelector {
    pub(super) fn new(key: KeyHash, candidates: VecDeque<PeerCandidate>, details: LeaseDetails) -> Self {
        Self { key, details, candidates, lease_requests_left: LEASE_REQUESTS_MAX, route: None }
    }

    /// Returns the next peer to try. `Err` means that upstream is next, and carries the download lease if one was
    /// granted. `broken` is the peer that failed last. The caller must drop the previous candidate first, to release
    /// that candidate's download lease.
    pub(super) async fn next_source(
        &mut self,
        site: &Site,
        broken: Option<NodeId>,
    ) -> Result<PeerCandidate, Option<DownloadLease>> {
        self.route = None;
        if let Some(candidate) = self.candidates.pop_front() {
            return Ok(candidate);
        }
        self.lease_requests_left = self.lease_requests_left.checked_sub(1).ok_or(None)?;
        match site.request_lease(&self.key, broken, self.details).await {
            LeaseOutcome::Granted(lease) => Err(Some(lease)),
            LeaseOutcome::Follow(peer) => Ok(PeerCandidate::for_peer(peer, self.key)),
            LeaseOutcome::Routed(lease, route) => {
                self.route = Some(route);
                match route.source_peer_and_key(Key(self.key.0)) {
                    Some((peer, key)) => {
                        Ok(PeerCandidate { lease: Some(lease), ..PeerCandidate::for_peer(peer, KeyHash(key.0)) })
                    }
                    None => Err(Some(lease)),
                }
            }
        }
    }
}

/// Returns the peers of this zone that probably have the content under any of these keys, best first.
pub(super) fn candidates_in_own_zone(site: &Site, names: impl IntoIterator<Item = KeyHash>) -> VecDeque<PeerCandidate> {
    peer_candidates(site, names, |plan| plan.sources)
}

/// Returns the peers of other zones that probably have the content under any of these cache keys, best first.
pub(super) fn candidates_in_other_zones(
    site: &Site,
    names: impl IntoIterator<Item = KeyHash>,
) -> VecDeque<PeerCandidate> {
    peer_candidates(site, names, |plan| plan.far_sources)
}

/// Returns the peers of all zones that probably have the content under any of these cache keys. Used for requests that
/// cannot go upstream.
pub(super) fn candidates_in_all_zones(
    site: &Site,
    names: impl IntoIterator<Item = KeyHash>,
) -> VecDeque<PeerCandidate> {
    peer_candidates(site, names, |plan| plan.into_all_sources().collect())
}

fn peer_candidates(
    site: &Site,
    names: impl IntoIterator<Item = KeyHash>,
    sources_of: fn(FetchPlan) -> Vec<Source>,
) -> VecDeque<PeerCandidate> {
    let of_name = |name| {
        let plan = site.plan_fetch(&name);
        let keep = plan.keep;
        sources_of(plan).into_iter().map(move |source| {
            let timeout = source.hedge_after.max(FIRST_BYTE_TIMEOUT);
            PeerCandidate { timeout, keep, ..PeerCandidate::for_peer(source.peer, name) }
        })
    };
    names.into_iter().flat_map(of_name).collect()
}
