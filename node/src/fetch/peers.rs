//! Fetches from peers before going upstream.
//!
//! If no peer has the content or is downloading it, this node gets a lease to download or revalidate it for the whole
//! site. [`SourceSelector`] chooses the source for the first byte and for each range that is missing later.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use http::header::{ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName};
use imirror_protocol::{self as protocol, LeaseDetails, NodeId};
use tokio::sync::watch;

use super::mirrors::sources_ordered_by_health;
use super::offers::Revalidation;
use super::request::take_once;
use super::selector::{
    PeerCandidate, SourceSelector, candidates_in_all_zones, candidates_in_other_zones, candidates_in_own_zone,
};
use super::{Download, DownloadSource, FetchOutcome, FetchRequest, Fetcher, MetadataSource, NewDownload, NewTopLevel};
use crate::cluster::site::{DownloadLease, FreshnessOutcome, RevalidationLease};
use crate::cluster::source::{PeerOffer, PeerSource};
use crate::cluster::transfer::KnownContent;
use crate::config::FreshnessWindow;
use crate::content::{Digest, KeyHash};
use crate::family::{Class, classify};
use crate::repository::ResolvedUrl;
use crate::rules::packages::RequestDirectives;
use crate::rules::version::VersionOrder;
use crate::rules::{CacheDecision, Version};
use crate::store::{GroupList, ObjectId};

/// Maximum number of peers that one download tries.
const PEERS_PER_DOWNLOAD_MAX: usize = 8;

/// Timeout for the first message from a peer. A peer that is still waiting for the content reports so within this time.
pub(super) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);

/// Largest package, in bytes, that is copied from a peer and verified completely before a client gets the first byte.
/// Copying that much takes a few seconds on a slow LAN.
const VERIFY_BEFORE_SERVING_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The leases that this node holds for one fetch.
#[derive(Default)]
pub(crate) struct FetchLease {
    /// The lease to download the content from upstream.
    pub(super) download_lease: Option<DownloadLease>,
    /// The lease to revalidate the content with upstream.
    revalidation_lease: Option<RevalidationLease>,
    /// Makes peer requests for the content wait until the download has started.
    _announcement: Option<watch::Sender<()>>,
}

impl FetchLease {
    /// Reports upstream's current version to the other nodes, if this node holds the revalidation lease.
    pub(crate) fn report_version(&mut self, fetch: &FetchRequest, fetched: &FetchOutcome) {
        let version = match (fetched, &fetch.cached) {
            (FetchOutcome::Revalidated, Some(entry)) | (FetchOutcome::Replaced(entry), _) => {
                version_id_from_validators(&entry.head.headers)
            }
            (FetchOutcome::Downloading(download), _) => version_id_from_validators(&download.plan().head.headers),
            _ => None,
        };
        if let (Some(revalidation), Some(version)) = (self.revalidation_lease.take(), version) {
            revalidation.report_version(version);
        }
    }
}

impl Fetcher {
    /// Fetches from other nodes of the site, or returns the lease to fetch from upstream. A peer's copy of mutable
    /// metadata is stored first and becomes `fetch.cached`. The node can then serve that copy stale, and replace it in
    /// the same way as its own cached metadata.
    pub(super) async fn fetch_from_site(&self, fetch: &mut FetchRequest) -> Result<FetchOutcome, FetchLease> {
        if fetch.cached.is_none() {
            let download = match self.fetch_from_peers(fetch).await? {
                FetchOutcome::Downloading(download) if is_possibly_outdated_metadata(fetch, &download) => download,
                fetched => return Ok(fetched),
            };
            let Some(entry) = download.wait_until_stored().await else {
                if !download.was_refused_by_store() {
                    return Err(FetchLease::default());
                }
                return match self.revalidate_peer_copy(fetch, download.version()).await {
                    Revalidation::Current | Revalidation::Unconfirmed => Ok(FetchOutcome::Downloading(download)),
                    Revalidation::Outdated(fetched) => fetched.ok_or_else(FetchLease::default),
                };
            };
            let demand = RequestDirectives { revalidate: fetch.force_revalidate, ..RequestDirectives::default() };
            let decision = self.services().cache_decision(&fetch.expected, Some(&entry), demand);
            fetch.cached = Some(entry);
            if decision == CacheDecision::Serve {
                return Ok(FetchOutcome::Revalidated);
            }
        }
        self.revalidate_with_site(fetch).await
    }

    /// Fetches from a peer that has the content or is downloading it, or returns the lease to fetch from upstream.
    async fn fetch_from_peers(&self, fetch: &FetchRequest) -> Result<FetchOutcome, FetchLease> {
        // If only one node has the object, let the coordinator (the node that grants download leases for this key)
        // choose the source. Other nodes may be requesting the object at the same time.
        let is_sole = self.services().site.plan_fetch(&fetch.key).has_single_source();
        let known = if is_sole {
            VecDeque::new()
        } else {
            candidates_in_own_zone(&self.services().site, fetch.possible_cache_keys())
        };
        let mut turns = SourceSelector::new(fetch.key, known, fetch.lease_details());
        let (mut broken, mut announcement) = (None, None);
        loop {
            if turns.candidates.is_empty() {
                announcement.get_or_insert_with(|| self.services().downloads.announce_pending(fetch.key));
            }
            match turns.next_source(&self.services().site, broken).await {
                Ok(mut candidate) => {
                    if matches!(turns.route, Some(protocol::Route::Parent(_))) {
                        candidate.delegation = fetch.to_delegation(false);
                    }
                    if let Some((source, mut offer)) = self.open_at_peer(fetch, &candidate).await {
                        if self.needs_revalidation(fetch, &offer) {
                            let copy =
                                Version { headers: &offer.metadata.head.headers, total: offer.total, digest: None };
                            match self.revalidate_peer_copy(fetch, copy).await {
                                Revalidation::Current => offer.confirmed_age = Duration::ZERO,
                                Revalidation::Unconfirmed => {}
                                Revalidation::Outdated(fetched) => return fetched.ok_or_else(FetchLease::default),
                            }
                        }
                        if let Some(download) = self.accept_offer(fetch, &mut candidate, source, offer).await {
                            self.log_source_choice(fetch, turns.route, Some(candidate.peer));
                            return Ok(FetchOutcome::Downloading(download));
                        }
                    }
                    broken = Some(candidate.peer)
                        .filter(|_| candidate.name == fetch.key || turns.route.is_some())
                        .or(broken);
                }
                Err(None) => return Err(FetchLease::default()),
                Err(lease) => {
                    self.log_source_choice(fetch, turns.route, None);
                    return Err(FetchLease {
                        download_lease: lease,
                        revalidation_lease: None,
                        _announcement: announcement,
                    });
                }
            }
        }
    }

    /// Revalidates the cached version using a peer's recent or pending revalidation. Otherwise returns the lease to
    /// revalidate it with upstream.
    async fn revalidate_with_site(&self, fetch: &FetchRequest) -> Result<FetchOutcome, FetchLease> {
        let Some(entry) = fetch.cached.as_ref().filter(|_| !self.services().site.is_alone()) else {
            return Err(FetchLease::default());
        };
        let freshness = &self.services().options.freshness;
        let window = if fetch.expected.may_change() { freshness.metadata } else { freshness.package };
        let age = match (&fetch.prefetch, window) {
            (Some(ahead), _) => ahead.age,
            (None, FreshnessWindow::For(window)) if !fetch.force_revalidate => window,
            _ => Duration::ZERO,
        };
        match self.services().site.query_freshness(&fetch.key, age).await {
            FreshnessOutcome::Revalidate(revalidation) => {
                Err(FetchLease { revalidation_lease: Some(revalidation), ..FetchLease::default() })
            }
            FreshnessOutcome::Known { version, age, .. }
                if Some(version) == version_id_from_validators(&entry.head.headers) =>
            {
                self.services().store.mark_revalidated_at(entry, self.services().clock.now().earlier_by(age));
                Ok(FetchOutcome::Revalidated)
            }
            // A peer has received a different version from upstream, so fetch it from that peer.
            FreshnessOutcome::Known { version, by, .. } => {
                let newer = self.open_at_peer(fetch, &PeerCandidate::for_peer(by, fetch.key)).await;
                // A peer that could not store the new version still offers its old one.
                let newer = newer
                    .filter(|(_, offer)| version_id_from_validators(&offer.metadata.head.headers) == Some(version));
                let (source, offer) = newer.ok_or_else(FetchLease::default)?;
                let download = self.new_download_from_peer(fetch, fetch.key, source, offer);
                if self.is_new_top_level(fetch).await {
                    let (from, lease) = (MetadataSource::Peer(by), FetchLease::default());
                    return Ok(FetchOutcome::NewTopLevel(take_once(NewTopLevel { download, from, lease })));
                }
                self.start_download(download).map(FetchOutcome::Downloading).map_err(|_| FetchLease::default())
            }
        }
    }

    /// Starts a download from a peer that has the content or is downloading it. Returns `None` instead of going
    /// upstream.
    pub(crate) async fn fetch_only_from_peers(&self, fetch: &FetchRequest) -> Option<Arc<Download>> {
        // Skip the peers if a keyring is configured, because the metadata must then be fetched together with its
        // signature.
        if self.services().options.keyring_for(&fetch.url).is_some() {
            return None;
        }
        for candidate in candidates_in_all_zones(&self.services().site, fetch.possible_cache_keys()) {
            let got = self.download_from_candidate(fetch, candidate).await;
            // Another request may have started the download in the meantime.
            if let Some(download) = got.or_else(|| self.services().downloads.join(&fetch.key)) {
                return Some(download);
            }
        }
        None
    }

    /// Returns the first peer that offers the content, and its offer, without transferring the body.
    pub(crate) async fn head_from_peers(&self, fetch: &FetchRequest) -> Option<(NodeId, PeerOffer)> {
        for candidate in candidates_in_all_zones(&self.services().site, fetch.possible_cache_keys()) {
            let offer = self
                .services()
                .site
                .request_metadata_from_peer(candidate.peer, &candidate.name, candidate.timeout)
                .await;
            if let Some(offer) = offer.filter(|offer| self.is_usable_offer(fetch, &candidate.name, offer)) {
                return Some((candidate.peer, offer));
            }
        }
        None
    }

    /// Replicates the object with this key from a peer. Returns whether it is now cached locally.
    pub async fn copy_from_peer(&self, key: KeyHash, from: NodeId) -> bool {
        if self.services().store.lookup(key).await.is_ok_and(|entry| entry.is_some()) {
            return true;
        }
        // Request only the object's metadata and the hashes of its 64 KiB groups. The download then requests the
        // content within the replication rate limit.
        let opened =
            self.services().site.request_from_peer(from, &key, KnownContent::Nothing, 0..0, FIRST_BYTE_TIMEOUT).await;
        let Some((source, offer)) = opened.filter(|(_, offer)| offer.object.is_some()) else { return false };
        let url = offer.metadata.url.clone();
        if self.is_peer_copy_purged(&url, key, &url, offer.confirmed_age) {
            return false;
        }
        let ResolvedUrl { sources, .. } = self.services().options.repos.resolve(&url);
        let expected = classify(&url).expected_content();
        let fetch = FetchRequest { key, ..FetchRequest::new(ResolvedUrl { key: url, sources }, expected) };
        let mut copy = self.new_download_from_peer(&fetch, key, source, offer);
        copy.options.is_copy = true;
        match self.start_download(copy) {
            Ok(download) => download.wait_until_stored().await.is_some(),
            Err(_) => false,
        }
    }

    /// Starts a download from `candidate`, without revalidating the peer's copy with upstream.
    pub(super) async fn download_from_candidate(
        &self,
        fetch: &FetchRequest,
        mut candidate: PeerCandidate,
    ) -> Option<Arc<Download>> {
        let (source, offer) = self.open_at_peer(fetch, &candidate).await?;
        self.accept_offer(fetch, &mut candidate, source, offer).await
    }

    /// Starts to download the copy that a peer offers. Returns `None` if the download cannot start, or if the copy
    /// turns out to be different content.
    async fn accept_offer(
        &self,
        fetch: &FetchRequest,
        candidate: &mut PeerCandidate,
        source: PeerSource,
        offer: PeerOffer,
    ) -> Option<Arc<Download>> {
        // The peer may have an earlier build with the same name and length. If so, verify the whole file before serving
        // any bytes.
        let is_sure = is_same_content(fetch, &candidate.name, &offer) || offer.object.is_none();
        let mut download = self.new_download_from_peer(fetch, candidate.name, source, offer);
        // Always cache metadata, because it is small and every client requests it.
        download.options.keep = candidate.keep || !is_sure || fetch.expected.class != Class::Package;
        download.lease = candidate.lease.take();
        let download = self.start_download(download).ok()?;
        if !is_sure && download.wait_until_stored().await.is_none() {
            // A mismatch in a peer's copy does not mean that upstream contradicts the checksum.
            self.services().contradicted.remove(&fetch.key);
            return None;
        }
        Some(download)
    }

    async fn open_at_peer(&self, fetch: &FetchRequest, candidate: &PeerCandidate) -> Option<(PeerSource, PeerOffer)> {
        let (site, PeerCandidate { peer, name, timeout, .. }) = (&self.services().site, candidate);
        let got = match candidate.delegation.clone() {
            Some(delegation) => site.delegate_download(*peer, name, delegation, *timeout).await,
            None => site.request_from_peer(*peer, name, KnownContent::Nothing, 0..u64::MAX, *timeout).await,
        };
        got.filter(|(_, offer)| self.is_usable_offer(fetch, name, offer))
    }

    /// Returns whether a peer's offer may be the expected content. Purged content is rejected, because the peer may not
    /// have received the purge order yet.
    fn is_usable_offer(&self, fetch: &FetchRequest, name: &KeyHash, offer: &PeerOffer) -> bool {
        // A request by digest must not read a running download from a URL that another client has supplied.
        let is_foreign_download = *name != fetch.key && *name != fetch.url.key_hash() && offer.object.is_none();
        (is_same_content(fetch, name, offer) || may_be_same_content(fetch, offer))
            && !is_foreign_download
            && !self.is_peer_copy_purged(&fetch.url, *name, &offer.metadata.url, offer.confirmed_age)
    }

    fn new_download_from_peer(
        &self,
        fetch: &FetchRequest,
        peer_key: KeyHash,
        source: PeerSource,
        offer: PeerOffer,
    ) -> NewDownload {
        let mut download =
            self.new_download(fetch, offer.metadata.head, offer.total, DownloadSource::Peer(Box::new(source)));
        download.options.sources = sources_ordered_by_health(&self.services().upstreams, &fetch.sources);
        download.plan.digest = download.plan.digest.or(offer.metadata.digest);
        download.plan.confirmed_at = Some(self.services().clock.now().earlier_by(offer.confirmed_age));
        NewDownload { object: offer.object, peer_key: Some(peer_key), ..download }
    }
}

/// Returns whether a download is a peer's stored copy of metadata that may have changed upstream since.
fn is_possibly_outdated_metadata(fetch: &FetchRequest, download: &Download) -> bool {
    let may_be_outdated = fetch.expected.may_change() || fetch.force_revalidate && fetch.expected.digest().is_none();
    fetch.expected.class != Class::Package && may_be_outdated && download.expected_object().is_some()
}

/// Returns whether the offer is certainly the expected content, because it has the same key or the peer has verified
/// the same digest.
fn is_same_content(fetch: &FetchRequest, name: &KeyHash, offer: &PeerOffer) -> bool {
    *name == fetch.key || offer.metadata.digest.as_ref() == fetch.expected.digest()
}

/// Returns whether a package offer is worth downloading and verifying. A peer that has not parsed the package index has
/// no digest for the package, or a digest of a different algorithm.
fn may_be_same_content(fetch: &FetchRequest, offer: &PeerOffer) -> bool {
    let kind = |digest: &Digest| digest.algorithm();
    fetch.expected.class == Class::Package
        && offer.metadata.digest.as_ref().map(kind) != fetch.expected.digest().map(kind)
        && offer.total.is_some_and(|total| {
            Some(total) == fetch.expected.size() && (total <= VERIFY_BEFORE_SERVING_BYTES_MAX || offer.object.is_none())
        })
}

/// Derives a version ID from upstream's `ETag` and `Last-Modified`, so that all nodes compute the same ID. Returns
/// `None` if there are no validators.
fn version_id_from_validators(headers: &HeaderMap) -> Option<protocol::Version> {
    let value = |name: HeaderName| headers.get(name).map_or(&b""[..], |value| value.as_bytes());
    let (tag, date) = (value(ETAG), value(LAST_MODIFIED));
    if tag.is_empty() && date.is_empty() {
        return None;
    }
    let mut name = [0; 16];
    name.copy_from_slice(&blake3::hash(&[tag, b"\n", date].concat()).as_bytes()[..16]);
    Some(protocol::Version(name))
}

/// The state of a download that concerns peers and the coordinator.
#[derive(Default)]
pub(super) struct DownloadClusterState {
    /// The download lease, which also reports progress to the other nodes.
    pub(super) download_lease: Option<DownloadLease>,
    /// Whether the download lease covers a download from a peer (not from upstream), which this node relays to other
    /// nodes.
    is_relay: bool,
    /// The expected object ID, if a peer has reported one.
    object: Option<ObjectId>,
    /// The hashes for verifying ranges that come from other peers.
    group_list: Option<Arc<GroupList>>,
    /// The current peer and the peers that have failed. None of these peers is tried again.
    pub(super) peers: BTreeSet<NodeId>,
    last_peer: Option<NodeId>,
    /// The peer that the download started with, and the cache key under which that peer has the content.
    first: Option<(NodeId, KeyHash)>,
}

impl DownloadClusterState {
    pub(super) fn begin(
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
            cluster.first = peer_key.map(|key| (peer.peer(), key));
            cluster.group_list = peer.group_list().cloned();
        }
        cluster
    }

    /// Returns the known group hashes or object ID, which a peer's response must match.
    fn known_content(&self) -> KnownContent {
        match (&self.group_list, self.object) {
            (Some(list), _) => KnownContent::GroupList(list.clone()),
            (None, Some(object)) => KnownContent::Object(object),
            (None, None) => KnownContent::Nothing,
        }
    }
}

impl Download {
    /// Returns the peer that supplies this download, if any.
    pub fn peer(&self) -> Option<NodeId> {
        let cluster = self.cluster.lock();
        cluster.last_peer.filter(|_| cluster.download_lease.is_none() || cluster.is_relay)
    }

    /// Attaches the download lease under which this download from a peer was started, unless the download has already
    /// ended.
    pub(super) fn adopt_lease(&self, lease: Option<DownloadLease>) {
        if lease.is_some() && self.outcome.get().is_none() {
            let mut cluster = self.cluster.lock();
            (cluster.download_lease, cluster.is_relay) = (lease, true);
        }
    }

    /// Returns the expected object ID, if a peer that has the complete object has reported it.
    pub fn expected_object(&self) -> Option<ObjectId> {
        self.cluster.lock().object
    }

    /// Requests the missing range `gap` from a peer that has the bytes or is downloading them. Returns `None` if the
    /// bytes must come from upstream, in which case the download keeps any lease that was granted.
    pub(super) async fn request_from_peers(&self, gap: &Range<u64>) -> Option<PeerSource> {
        if !self.plan().class.is_repository_content() {
            return None;
        }
        let site = &self.fetcher.services().site;
        // A download lease that was granted for reading from a peer ends when the download stops using that peer. The
        // lease is released after `cluster` is unlocked, because releasing it takes the lock of `Site`.
        let (ended, has_lease) = {
            let mut cluster = self.cluster.lock();
            let was_relay = std::mem::take(&mut cluster.is_relay);
            (cluster.download_lease.take_if(|_| was_relay), cluster.download_lease.is_some())
        };
        drop(ended);
        let mut turns =
            SourceSelector::new(self.key(), candidates_in_own_zone(site, [self.key()]), LeaseDetails::default());
        // The node that holds the lease to download from upstream must not wait for another node's download.
        if has_lease {
            turns.lease_requests_left = 0;
        }
        loop {
            let (last, is_known) = (self.cluster.lock().last_peer, !turns.candidates.is_empty());
            let candidate = match turns.next_source(site, last).await {
                Ok(candidate) => candidate,
                Err(lease) => {
                    let mut cluster = self.cluster.lock();
                    cluster.download_lease = lease.or(cluster.download_lease.take());
                    return None;
                }
            };
            if !is_known {
                // Allow another attempt at a failed peer if the lease coordinator names that peer, because the earlier
                // failure may have been temporary.
                self.cluster.lock().peers.remove(&candidate.peer);
            }
            if let Some(found) = self.try_range_from_peer(&candidate, gap).await {
                self.adopt_lease(candidate.lease);
                return Some(found);
            }
        }
    }

    /// Requests the missing range `gap` from a peer in another zone, however slow the link is. Used when upstream is
    /// unreachable.
    pub(super) async fn request_from_other_zones(&self, gap: &Range<u64>) -> Option<PeerSource> {
        for candidate in candidates_in_other_zones(&self.fetcher.services().site, [self.key()]) {
            if let Some(found) = self.try_range_from_peer(&candidate, gap).await {
                let mut cluster = self.cluster.lock();
                cluster.is_relay = cluster.download_lease.is_some();
                return Some(found);
            }
        }
        None
    }

    async fn try_range_from_peer(&self, candidate: &PeerCandidate, gap: &Range<u64>) -> Option<PeerSource> {
        {
            let mut cluster = self.cluster.lock();
            if cluster.peers.len() >= PEERS_PER_DOWNLOAD_MAX || !cluster.peers.insert(candidate.peer) {
                return None;
            }
            cluster.last_peer = Some(candidate.peer);
        }
        let (source, offer) = self.open_at_peer(candidate.peer, gap, candidate.timeout).await?;
        let mut cluster = self.cluster.lock();
        cluster.object = cluster.object.or(offer.object);
        cluster.group_list = source.group_list().cloned().or(cluster.group_list.take());
        Some(source)
    }

    /// Requests a byte range from a peer. Returns `None` unless the peer offers the version that is being downloaded.
    pub(super) async fn open_at_peer(
        &self,
        peer: NodeId,
        part: &Range<u64>,
        timeout: Duration,
    ) -> Option<(PeerSource, PeerOffer)> {
        self.request_range_from_candidate(
            &PeerCandidate { timeout, ..PeerCandidate::for_peer(peer, self.cache_key_at_peer(peer)) },
            part,
        )
        .await
    }

    async fn request_range_from_candidate(
        &self,
        candidate: &PeerCandidate,
        part: &Range<u64>,
    ) -> Option<(PeerSource, PeerOffer)> {
        let known = self.cluster.lock().known_content();
        let got = self
            .fetcher
            .services()
            .site
            .request_from_peer(candidate.peer, &candidate.name, known, part.clone(), candidate.timeout)
            .await;
        got.filter(|(_, offer)| self.is_same_version(offer))
    }

    /// Returns the key under which `peer` is expected to have the content.
    pub(super) fn cache_key_at_peer(&self, peer: NodeId) -> KeyHash {
        let first = self.cluster.lock().first;
        first.filter(|(first, _)| *first == peer).map_or_else(|| self.key(), |(_, key)| key)
    }

    /// Requests a byte range of the download's version from a peer that is not in `tried`, for a reader that bypasses
    /// the cache. Adds each attempted peer to `tried`.
    pub(super) async fn request_range_from_untried_peer(
        &self,
        part: Range<u64>,
        tried: &mut BTreeSet<NodeId>,
    ) -> Option<PeerSource> {
        if !self.plan().class.is_repository_content() {
            return None;
        }
        // Try the peer that supplies the download first. Gossip may not have reported yet that this peer has the
        // content.
        let own = self.peer().map(|peer| PeerCandidate::for_peer(peer, self.cache_key_at_peer(peer)));
        for candidate in own
            .into_iter()
            .chain(candidates_in_all_zones(&self.fetcher.services().site, [self.key(), self.plan().url.key_hash()]))
        {
            if tried.len() < PEERS_PER_DOWNLOAD_MAX
                && tried.insert(candidate.peer)
                && let Some((source, _)) = self.request_range_from_candidate(&candidate, &part).await
            {
                return Some(source);
            }
        }
        None
    }

    /// Returns whether a peer offers the object that is being downloaded, or a copy that has the same validators and
    /// length. Bytes from two versions must never be joined.
    fn is_same_version(&self, offer: &PeerOffer) -> bool {
        match (self.expected_object(), offer.object) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => {
                let (headers, digest) = (&offer.metadata.head.headers, offer.metadata.digest.as_ref());
                let theirs = Version { headers, total: offer.total, digest };
                self.version().compare(theirs, false) == VersionOrder::Same && self.version().total == offer.total
            }
        }
    }

    /// Returns `first`, followed by the peers of this zone that have the complete object, best first. Peers in other
    /// zones are left out, because they would only compete for the same link between the zones.
    pub(super) fn peers_with_complete_object(&self, first: NodeId) -> Vec<protocol::Source> {
        let site = &self.fetcher.services().site;
        let mut holders = site.plan_fetch(&self.key()).sources;
        let known = holders.iter().find(|holder| holder.peer == first).copied();
        let hedge_after = (FIRST_BYTE_TIMEOUT / 2).max(site.response_time(first));
        let first = known.unwrap_or(protocol::Source { peer: first, hedge_after });
        // Replication is not urgent, so it uses only one peer.
        holders.retain(|holder| holder.peer != first.peer && !self.options.is_copy);
        let mut cluster = self.cluster.lock();
        cluster.peers.remove(&first.peer);
        holders.retain(|holder| !cluster.peers.contains(&holder.peer));
        holders.truncate(PEERS_PER_DOWNLOAD_MAX.saturating_sub(cluster.peers.len() + 1));
        holders.insert(0, first);
        holders
    }

    /// Records that a range is about to be requested from `peer`, and returns the hashes that the peer's response must
    /// match.
    pub(super) fn begin_request_to_peer(&self, peer: NodeId) -> KnownContent {
        let mut cluster = self.cluster.lock();
        cluster.last_peer = Some(peer);
        cluster.known_content()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_id_depends_only_on_validators() {
        let of = |headers: &[(&str, &str)]| {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            version_id_from_validators(&headers.collect::<HeaderMap>())
        };
        assert_eq!(of(&[("content-length", "5")]), None);
        let (tag, date) = (("etag", "\"a\""), ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT"));
        assert_eq!(of(&[tag, ("content-length", "5")]), of(&[tag]));
        let all = [of(&[tag]), of(&[date]), of(&[tag, date]), of(&[("etag", "\"b\"")])];
        assert!(all.iter().enumerate().all(|(i, a)| a.is_some() && all[..i].iter().all(|b| a != b)));
    }
}
