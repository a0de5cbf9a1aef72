//! Requests the missing ranges of a running download from peers, and tracks the peers and the lease that the download
//! uses.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::{self as protocol, LeaseRequestDetails, NodeId};

use super::selector::{
    DownloadSourceSelector, PeerCandidate, candidates_in_all_zones, candidates_in_other_zones, candidates_in_own_zone,
};
use crate::cluster::site::DownloadLease;
use crate::cluster::source::{PeerDownload, PeerObjectInfo};
use crate::cluster::transfer::KnownContentHashes;
use crate::content::KeyHash;
use crate::fetch::peers::PEER_FIRST_BYTE_TIMEOUT;
use crate::fetch::{Download, DownloadSource};
use crate::rules::FileVersion;
use crate::rules::version::VersionOrder;
use crate::store::{BlockHashes, ObjectId};

/// Maximum number of peers that one download tries.
const PEERS_PER_DOWNLOAD_MAX: usize = 8;

/// The part of a download's state that concerns other nodes: the peers that it uses and the lease that it holds.
#[derive(Default)]
pub(in crate::fetch) struct DownloadClusterState {
    /// This node's exclusive right to download the file for the cluster. Progress is reported to the other nodes
    /// through this lease.
    pub(in crate::fetch) download_lease: Option<DownloadLease>,
    /// Whether the download lease covers a download from a peer (not from upstream), which this node relays to other
    /// nodes.
    is_relay: bool,
    /// The BLAKE3 hash (object ID) that the content must have, if a peer has reported it.
    object: Option<ObjectId>,
    /// The hashes of the file's 64 KiB blocks, with which ranges from any peer are verified.
    block_hashes: Option<Arc<BlockHashes>>,
    /// The current peer and the peers that have failed. None of these peers is tried again.
    pub(in crate::fetch) peers: BTreeSet<NodeId>,
    last_peer: Option<NodeId>,
    /// The peer that the download started with, and the cache key under which that peer has the content.
    first_peer: Option<(NodeId, KeyHash)>,
}

impl DownloadClusterState {
    pub(in crate::fetch) fn for_new_download(
        source: &DownloadSource,
        lease: Option<DownloadLease>,
        object: Option<ObjectId>,
        peer_key: Option<KeyHash>,
    ) -> Self {
        let mut cluster = Self { download_lease: lease, object, ..Self::default() };
        if let DownloadSource::Peer(peer) = source {
            cluster.is_relay = cluster.download_lease.is_some();
            cluster.peers.insert(peer.peer());
            cluster.last_peer = Some(peer.peer());
            cluster.first_peer = peer_key.map(|key| (peer.peer(), key));
            cluster.block_hashes = peer.block_hashes().cloned();
        }
        cluster
    }

    /// Returns the hashes that a peer's response must match: those of the file's 64 KiB blocks if they are known, or
    /// else the hash of the whole file.
    fn expected_hashes(&self) -> KnownContentHashes {
        match (&self.block_hashes, self.object) {
            (Some(block_hashes), _) => KnownContentHashes::BlockHashes(block_hashes.clone()),
            (None, Some(object)) => KnownContentHashes::Object(object),
            (None, None) => KnownContentHashes::Nothing,
        }
    }
}

impl Download {
    /// Returns the peer that supplies this download, if any.
    pub fn source_peer(&self) -> Option<NodeId> {
        let cluster = self.cluster.lock();
        cluster.last_peer.filter(|_| cluster.download_lease.is_none() || cluster.is_relay)
    }

    /// Gives this download from a peer the download lease (the exclusive right to fetch the file for other nodes) that
    /// was granted for it. Does nothing if the download has already ended.
    pub(in crate::fetch) fn attach_download_lease(&self, lease: Option<DownloadLease>) {
        if lease.is_some() && self.outcome.get().is_none() {
            let mut cluster = self.cluster.lock();
            (cluster.download_lease, cluster.is_relay) = (lease, true);
        }
    }

    /// Returns the BLAKE3 hash (object ID) that the content must have, if a peer that has the complete file has
    /// reported it.
    pub fn expected_object_id(&self) -> Option<ObjectId> {
        self.cluster.lock().object
    }

    /// Returns whether this download copies a file that another node has cached, directly or through further nodes.
    /// Unlike content that is arriving from upstream, such a file may be outdated.
    pub fn is_copy_of_cached_file(&self) -> bool {
        self.expected_object_id().is_some() || self.object_metadata().confirmed_at.is_some()
    }

    /// Requests the missing range `gap` from a peer that has the bytes or is downloading them. Returns `None` if the
    /// bytes must come from upstream, in which case the download keeps any permission to download from upstream
    /// (download lease) that it was granted meanwhile.
    pub(in crate::fetch) async fn request_gap_from_peers(&self, gap: &Range<u64>) -> Option<PeerDownload> {
        if !self.object_metadata().class.is_repository_content() {
            return None;
        }
        let site = &self.fetcher.components().site;
        // A download lease that was granted for reading from a peer ends when the download stops using that peer. The
        // lease is released after `cluster` is unlocked, because releasing it takes the lock of `Site`.
        let (relay_lease, has_lease) = {
            let mut cluster = self.cluster.lock();
            let was_relay = std::mem::take(&mut cluster.is_relay);
            (cluster.download_lease.take_if(|_| was_relay), cluster.download_lease.is_some())
        };
        drop(relay_lease);
        let mut selector = DownloadSourceSelector::new(
            self.cache_key(),
            candidates_in_own_zone(site, [self.cache_key()]),
            LeaseRequestDetails::default(),
        );
        // If this node already holds the download lease, other nodes are waiting for its download. It must not request
        // the lease again, which could make it wait for one of them.
        if has_lease {
            selector.lease_requests_left = 0;
        }
        loop {
            let (last_peer, had_candidates) = (self.cluster.lock().last_peer, !selector.candidates.is_empty());
            let candidate = match selector.next_source(site, last_peer).await {
                Ok(candidate) => candidate,
                Err(lease) => {
                    let mut cluster = self.cluster.lock();
                    cluster.download_lease = lease.or(cluster.download_lease.take());
                    return None;
                }
            };
            if !had_candidates {
                // The node that coordinates this file's download has chosen this peer as the source. Try the peer even
                // if it failed earlier, because that failure may have been temporary.
                self.cluster.lock().peers.remove(&candidate.peer);
            }
            if let Some(found) = self.try_range_from_peer(&candidate, gap).await {
                self.attach_download_lease(candidate.lease);
                return Some(found);
            }
        }
    }

    /// Requests the missing range `gap` from a peer in another zone, however slow the link is. Used when upstream is
    /// unreachable.
    pub(in crate::fetch) async fn request_gap_from_other_zones(&self, gap: &Range<u64>) -> Option<PeerDownload> {
        for candidate in candidates_in_other_zones(&self.fetcher.components().site, [self.cache_key()]) {
            if let Some(found) = self.try_range_from_peer(&candidate, gap).await {
                let mut cluster = self.cluster.lock();
                cluster.is_relay = cluster.download_lease.is_some();
                return Some(found);
            }
        }
        None
    }

    async fn try_range_from_peer(&self, candidate: &PeerCandidate, gap: &Range<u64>) -> Option<PeerDownload> {
        {
            let mut cluster = self.cluster.lock();
            if cluster.peers.len() >= PEERS_PER_DOWNLOAD_MAX || !cluster.peers.insert(candidate.peer) {
                return None;
            }
            cluster.last_peer = Some(candidate.peer);
        }
        let (source, offer) = self.request_range_from_peer(candidate.peer, gap, candidate.timeout).await?;
        let mut cluster = self.cluster.lock();
        cluster.object = cluster.object.or(offer.object);
        cluster.block_hashes = source.block_hashes().cloned().or(cluster.block_hashes.take());
        Some(source)
    }

    /// Requests a byte range from a peer. Returns `None` unless the peer offers the version that is being downloaded.
    pub(in crate::fetch) async fn request_range_from_peer(
        &self,
        peer: NodeId,
        range: &Range<u64>,
        timeout: Duration,
    ) -> Option<(PeerDownload, PeerObjectInfo)> {
        self.request_range_from_candidate(
            &PeerCandidate { timeout, ..PeerCandidate::for_peer(peer, self.cache_key_at_peer(peer)) },
            range,
        )
        .await
    }

    async fn request_range_from_candidate(
        &self,
        candidate: &PeerCandidate,
        range: &Range<u64>,
    ) -> Option<(PeerDownload, PeerObjectInfo)> {
        let known_hashes = self.cluster.lock().expected_hashes();
        let response = self
            .fetcher
            .components()
            .site
            .request_object_from_peer(candidate.peer, &candidate.key, known_hashes, range.clone(), candidate.timeout)
            .await;
        response.filter(|(_, offer)| self.peer_has_same_version(offer))
    }

    /// Returns the key under which `peer` is expected to have the content.
    pub(in crate::fetch) fn cache_key_at_peer(&self, peer: NodeId) -> KeyHash {
        let first = self.cluster.lock().first_peer;
        first.filter(|(first, _)| *first == peer).map_or_else(|| self.cache_key(), |(_, key)| key)
    }

    /// Requests a byte range of the download's version from a peer that is not in `tried`, for a reader that bypasses
    /// the cache. Adds each attempted peer to `tried`.
    pub(in crate::fetch) async fn request_range_from_untried_peer(
        &self,
        range: Range<u64>,
        tried: &mut BTreeSet<NodeId>,
    ) -> Option<PeerDownload> {
        if !self.object_metadata().class.is_repository_content() {
            return None;
        }
        // Try the peer that supplies the download first. Gossip may not have reported yet that this peer has the
        // content.
        let current_peer = self.source_peer().map(|peer| PeerCandidate::for_peer(peer, self.cache_key_at_peer(peer)));
        for candidate in current_peer.into_iter().chain(candidates_in_all_zones(
            &self.fetcher.components().site,
            [self.cache_key(), self.object_metadata().url.key_hash()],
        )) {
            if tried.len() < PEERS_PER_DOWNLOAD_MAX
                && tried.insert(candidate.peer)
                && let Some((source, _)) = self.request_range_from_candidate(&candidate, &range).await
            {
                return Some(source);
            }
        }
        None
    }

    /// Returns whether a peer offers the object that is being downloaded, or a copy that has the same validators and
    /// length. A download must never combine bytes from two versions of a file.
    fn peer_has_same_version(&self, offer: &PeerObjectInfo) -> bool {
        match (self.expected_object_id(), offer.object) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => {
                let (headers, digest) = (&offer.metadata.head.headers, offer.metadata.digest.as_ref());
                let theirs = FileVersion { headers, total: offer.total, digest };
                self.content_version().compare(theirs, false) == VersionOrder::Same
                    && self.content_version().total == offer.total
            }
        }
    }

    /// Returns `first`, followed by the peers in this node's zone (its fast local network) that have the complete file,
    /// best first. Peers in other zones are left out, because they would only compete for the same link between the
    /// zones.
    pub(in crate::fetch) fn peers_with_complete_object(&self, first: NodeId) -> Vec<protocol::SourcePeer> {
        let site = &self.fetcher.components().site;
        let mut holders = site.peers_to_fetch_from(&self.cache_key()).sources;
        let known = holders.iter().find(|holder| holder.peer == first).copied();
        let hedge_after = (PEER_FIRST_BYTE_TIMEOUT / 2).max(site.min_timeout_for_peer(first));
        let first = known.unwrap_or(protocol::SourcePeer { peer: first, hedge_after });
        // Replication is not urgent, so it uses only one peer.
        holders.retain(|holder| holder.peer != first.peer && !self.options.is_replica);
        let mut cluster = self.cluster.lock();
        cluster.peers.remove(&first.peer);
        holders.retain(|holder| !cluster.peers.contains(&holder.peer));
        holders.truncate(PEERS_PER_DOWNLOAD_MAX.saturating_sub(cluster.peers.len() + 1));
        holders.insert(0, first);
        holders
    }

    /// Records that a range is about to be requested from `peer`, and returns the hashes that the peer's response must
    /// match.
    pub(in crate::fetch) fn begin_request_to_peer(&self, peer: NodeId) -> KnownContentHashes {
        let mut cluster = self.cluster.lock();
        cluster.last_peer = Some(peer);
        cluster.expected_hashes()
    }
}
