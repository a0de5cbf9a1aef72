//! Selects the next source of a download. Nearby peers that probably have the file come first. After that, the file's
//! coordinator (the node that decides who downloads it) either names a peer or grants this node the download lease, the
//! permission to download from upstream.

use std::collections::VecDeque;
use std::time::Duration;

use imirror_protocol::transfer::DelegatedDownload;
use imirror_protocol::{DownloadRoute, Key, LeaseRequestDetails, NodeId, PeerDownloadPlan, SourcePeer};

use crate::cluster::site::{DownloadLease, DownloadLeaseOutcome, Site};
use crate::content::KeyHash;
use crate::fetch::peers::PEER_FIRST_BYTE_TIMEOUT;

/// Maximum number of times that one fetch, or one missing range, requests permission to download (the download lease).
/// The response can name a peer to read from instead, and the request is repeated if that peer fails.
const DOWNLOAD_LEASE_REQUESTS_MAX: usize = 4;

/// A peer that probably has the content, is downloading it, or will download it on request.
pub(in crate::fetch) struct PeerCandidate {
    pub(in crate::fetch) peer: NodeId,
    /// The cache key under which the peer has the content.
    pub(in crate::fetch) key: KeyHash,
    /// Timeout for the peer's first message.
    pub(in crate::fetch) timeout: Duration,
    /// Whether this node should cache its own copy.
    pub(in crate::fetch) keep: bool,
    /// The exclusive right to fetch the file for this node's zone (the download lease), which is held while this node
    /// reads from the peer.
    pub(in crate::fetch) lease: Option<DownloadLease>,
    /// Set if the peer should download the content on this node's behalf.
    pub(in crate::fetch) delegation: Option<DelegatedDownload>,
}

impl PeerCandidate {
    /// Creates a candidate with the default timeout for `peer`, which has the content under `key`.
    pub(in crate::fetch) fn for_peer(peer: NodeId, key: KeyHash) -> Self {
        Self { peer, key, timeout: PEER_FIRST_BYTE_TIMEOUT, keep: true, lease: None, delegation: None }
    }
}

/// Selects the sources of a download in order: peers known to have the file, then peers named by the node that
/// coordinates the file's download, then upstream.
pub(in crate::fetch) struct DownloadSourceSelector {
    key: KeyHash,
    details: LeaseRequestDetails,
    pub(in crate::fetch) candidates: VecDeque<PeerCandidate>,
    pub(in crate::fetch) lease_requests_left: usize,
    /// If the last result of `next_source` was a choice between another network zone and upstream, the choice that was
    /// made and its reason.
    pub(in crate::fetch) route: Option<DownloadRoute>,
}

impl DownloadSourceSelector {
    pub(in crate::fetch) fn new(
        key: KeyHash,
        candidates: VecDeque<PeerCandidate>,
        details: LeaseRequestDetails,
    ) -> Self {
        Self { key, details, candidates, lease_requests_left: DOWNLOAD_LEASE_REQUESTS_MAX, route: None }
    }

    /// Returns the next peer to try. `Err` means that upstream is next, and carries the permission to download from
    /// upstream (the download lease) if it was granted. `failed_peer` is the peer that failed last. The caller must
    /// drop the previous candidate first, because that candidate may hold a lease.
    pub(in crate::fetch) async fn next_source(
        &mut self,
        site: &Site,
        failed_peer: Option<NodeId>,
    ) -> Result<PeerCandidate, Option<DownloadLease>> {
        self.route = None;
        if let Some(candidate) = self.candidates.pop_front() {
            return Ok(candidate);
        }
        self.lease_requests_left = self.lease_requests_left.checked_sub(1).ok_or(None)?;
        match site.request_download_lease(&self.key, failed_peer, self.details).await {
            DownloadLeaseOutcome::Granted(lease) => Err(Some(lease)),
            DownloadLeaseOutcome::Follow(peer) => Ok(PeerCandidate::for_peer(peer, self.key)),
            DownloadLeaseOutcome::Routed(lease, route) => {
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
pub(in crate::fetch) fn candidates_in_own_zone(
    site: &Site,
    keys: impl IntoIterator<Item = KeyHash>,
) -> VecDeque<PeerCandidate> {
    peer_candidates(site, keys, |plan| plan.sources)
}

/// Returns the peers of other zones that probably have the content under any of these cache keys, best first.
pub(in crate::fetch) fn candidates_in_other_zones(
    site: &Site,
    keys: impl IntoIterator<Item = KeyHash>,
) -> VecDeque<PeerCandidate> {
    peer_candidates(site, keys, |plan| plan.far_sources)
}

/// Returns the peers of all zones that probably have the content under any of these cache keys. Used for requests that
/// cannot go upstream.
pub(in crate::fetch) fn candidates_in_all_zones(
    site: &Site,
    keys: impl IntoIterator<Item = KeyHash>,
) -> VecDeque<PeerCandidate> {
    peer_candidates(site, keys, |plan| plan.into_all_sources().collect())
}

fn peer_candidates(
    site: &Site,
    keys: impl IntoIterator<Item = KeyHash>,
    sources_of: fn(PeerDownloadPlan) -> Vec<SourcePeer>,
) -> VecDeque<PeerCandidate> {
    let candidates_for_key = |key| {
        let plan = site.peers_to_fetch_from(&key);
        let keep = plan.keep;
        sources_of(plan).into_iter().map(move |source| {
            let timeout = source.hedge_after.max(PEER_FIRST_BYTE_TIMEOUT);
            PeerCandidate { timeout, keep, ..PeerCandidate::for_peer(source.peer, key) }
        })
    };
    keys.into_iter().flat_map(candidates_for_key).collect()
}
