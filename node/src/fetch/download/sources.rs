//! The peers and mirrors from which one file can come. A [`Sources`] value owns everything that determines the next
//! source: the peers that have been tried, the position in the list of mirrors, the place in the relay chain, the
//! download lease and the retry budget. The first request, missing ranges and uncached streams all take their sources
//! from such a value.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::chains::Assignment;
use imirror_protocol::transfer::DelegatedDownload;
use imirror_protocol::{DownloadRoute, Key, LeaseRequestDetails, NodeId, SourcePeer};
use parking_lot::Mutex;

use super::retries::{DownloadRetries, Retries};
use super::timeouts::PEER_FIRST_BYTE_TIMEOUT;
use crate::cluster::site::{ChainLink, DownloadLease, DownloadLeaseOutcome, Site};
use crate::content::{KeyHash, Url};
use crate::fault::Fault;

/// Maximum number of peers that are tried for one file, apart from those that the file's coordinator names.
const PEERS_TRIED_MAX: usize = 8;

/// Maximum number of times that one search requests the download lease. The response can name a peer to read from
/// instead, and the request is repeated if that peer fails.
const DOWNLOAD_LEASE_REQUESTS_MAX: usize = 4;

/// A place to request the content from.
pub(crate) enum Source {
    Peer(PeerCandidate),
    Upstream(Mirror),
}

/// An upstream URL of the content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mirror {
    pub(crate) url: Url,
    /// Whether the download's headers came from this URL. Each mirror has its own entity tags, so only this mirror
    /// receives them in `If-Range`.
    pub(crate) sent_original_response: bool,
}

/// A peer that probably has the content, is downloading it, or will download it on request.
pub(crate) struct PeerCandidate {
    pub(crate) peer: NodeId,
    /// The cache key under which the peer has the content.
    pub(crate) key: KeyHash,
    /// Timeout for the peer's first message.
    pub(crate) timeout: Duration,
    /// Whether this node should cache its own copy.
    pub(crate) is_worth_a_copy: bool,
    /// Set if the peer should download the content on this node's behalf.
    pub(crate) delegation: Option<DelegatedDownload>,
}

impl PeerCandidate {
    /// Creates a candidate with the default timeout for `peer`, which has the content under `key`.
    pub(crate) fn new(peer: NodeId, key: KeyHash) -> Self {
        Self { peer, key, timeout: PEER_FIRST_BYTE_TIMEOUT, is_worth_a_copy: true, delegation: None }
    }
}

/// The zones in which to look for peers that have the content.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PeerScope {
    Near,
    Far,
    Anywhere,
}

/// The sources of one fetch, download or uncached stream.
pub struct Sources {
    /// The upstream URLs, in order of preference.
    mirrors: Vec<Url>,
    /// The mirrors to which the download may change merely because they are faster.
    comparable_mirrors: Vec<Url>,
    has_original_mirror_first: bool,
    /// The peer that sent the original response, and the cache key under which that peer has the content.
    original_peer: Option<(NodeId, KeyHash)>,
    state: Mutex<SourcesState>,
}

/// Dropping a lease or a chain link locks the cluster state, so both are always moved out of this state first.
struct SourcesState {
    may_use_peers: bool,
    chain: Option<Arc<ChainLink>>,
    tried_peers: BTreeSet<(NodeId, KeyHash)>,
    lease: Option<DownloadLease>,
    /// Whether the lease covers reading from a peer for this node's zone, rather than downloading from upstream.
    is_relay: bool,
    retries: Retries,
}

impl Sources {
    pub(crate) fn new(mirrors: Vec<Url>, may_use_peers: bool) -> Self {
        let retries = Retries::Download(DownloadRetries::default());
        let state = Mutex::new(SourcesState {
            may_use_peers,
            chain: None,
            tried_peers: BTreeSet::new(),
            lease: None,
            is_relay: false,
            retries,
        });
        Self { mirrors, comparable_mirrors: Vec::new(), has_original_mirror_first: true, original_peer: None, state }
    }

    /// Lets the download change to any of the first `count` mirrors if that is faster.
    pub(crate) fn comparing_first_mirrors(self, count: usize) -> Self {
        Self { comparable_mirrors: self.mirrors.iter().take(count).cloned().collect(), ..self }
    }

    /// Returns the sources for a download with these `mirrors`. The place in the chain moves to the result.
    fn for_download(&self, mirrors: Vec<Url>) -> Self {
        let mut sources = Self::new(mirrors, self.may_use_peers());
        sources.state.get_mut().chain = self.take_chain();
        Self { comparable_mirrors: self.comparable_mirrors.clone(), ..sources }
    }

    /// Returns the sources for a download that starts with a response from `mirror`. The lease moves to the result.
    pub(crate) fn for_download_from_mirror(&self, mirror: &Url) -> Self {
        let others = self.mirrors.iter().filter(|other| *other != mirror);
        let mut sources = self.for_download(std::iter::once(mirror).chain(others).cloned().collect());
        sources.state.get_mut().lease = self.take_lease();
        sources
    }

    /// Returns the sources for a download that starts with a response from a peer. The lease moves to the result.
    /// Content with a digest may have reached the peer from any mirror, and other content came from the first.
    pub(crate) fn for_download_from_peer(&self, peer: NodeId, key: KeyHash, has_digest: bool) -> Self {
        let sources = self.for_download(self.mirrors.clone());
        sources.state.lock().tried_peers.insert((peer, key));
        sources.relay_with_lease(self.take_lease());
        Self { has_original_mirror_first: !has_digest, original_peer: Some((peer, key)), ..sources }
    }

    /// Returns the sources for one reader that continues this download without the cache.
    pub(super) fn for_stream(&self, has_digest: bool) -> Self {
        let sources = Self::for_stream_from_mirrors(self.mirrors.clone(), has_digest);
        sources.state.lock().may_use_peers = self.may_use_peers();
        Self { original_peer: self.original_peer, ..sources }
    }

    /// Returns the sources for an uncached stream that uses no peers.
    pub(super) fn for_stream_from_mirrors(mirrors: Vec<Url>, has_digest: bool) -> Self {
        let mut sources = Self::new(mirrors, false);
        sources.state.get_mut().retries = Retries::Stream { attempts: 0 };
        Self { has_original_mirror_first: !has_digest, ..sources }
    }

    /// Returns the upstream URLs, in order of preference.
    pub(crate) fn mirrors(&self) -> &[Url] {
        &self.mirrors
    }

    /// Returns the mirrors to which the download may change merely because they are faster.
    pub(super) fn comparable_mirrors(&self) -> &[Url] {
        &self.comparable_mirrors
    }

    fn may_use_peers(&self) -> bool {
        self.state.lock().may_use_peers
    }

    /// Leaves the chain, and uses only mirrors from now on.
    pub(super) fn abandon_peers(&self) {
        self.state.lock().may_use_peers = false;
        drop(self.take_chain());
    }

    /// Joins the relay chain for `key`, and returns whether that was possible.
    pub(crate) fn join_chain(&self, site: &Site, key: &KeyHash, size: Option<u64>) -> bool {
        let Some(link) = site.join_chain(key, size) else { return false };
        self.state.lock().chain = Some(Arc::new(link));
        true
    }

    pub(super) fn chain(&self) -> Option<Arc<ChainLink>> {
        self.state.lock().chain.clone()
    }

    pub(super) fn take_chain(&self) -> Option<Arc<ChainLink>> {
        self.state.lock().chain.take()
    }

    /// Returns whether the source is this node's predecessor in the chain.
    pub(super) fn is_following(&self) -> bool {
        self.chain().is_some_and(|chain| chain.predecessor().is_some())
    }

    /// Runs `work` with the current source. Returns `None` as soon as the tracker assigns another source.
    pub(crate) async fn unless_reassigned<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let Some(chain) = self.chain() else { return Some(work.await) };
        tokio::select! {
            biased;
            () = chain.wait_until_reassigned() => {}
            output = work => return Some(output),
        }
        self.forget_tried_peers();
        None
    }

    /// Lets all peers be tried again, after the download has left a source that has not failed.
    pub(super) fn forget_tried_peers(&self) {
        self.state.lock().tried_peers.clear();
    }

    /// Returns the peers in this node's zone that have the complete file and have not been tried, best first.
    pub(super) fn untried_holders(&self, site: &Site, key: KeyHash) -> Vec<SourcePeer> {
        let (mut holders, state) = (site.peers_to_fetch_from(&key).sources, self.state.lock());
        holders.retain(|holder| state.may_use_peers && state.tried_peers.iter().all(|(peer, _)| *peer != holder.peer));
        holders
    }

    /// Starts a search through the peers in `scope` that probably have the content under any of `keys`, best first.
    pub(crate) fn search<'a>(
        &'a self,
        site: &'a Site,
        scope: PeerScope,
        keys: impl IntoIterator<Item = KeyHash>,
    ) -> SourceSearch<'a> {
        let candidates_for_key = |key| {
            let plan = site.peers_to_fetch_from(&key);
            let is_worth_a_copy = plan.keep;
            let holders = match scope {
                PeerScope::Near => plan.sources,
                PeerScope::Far => plan.far_sources,
                PeerScope::Anywhere => plan.into_all_sources().collect(),
            };
            holders.into_iter().map(move |holder| {
                let timeout = holder.hedge_after.max(PEER_FIRST_BYTE_TIMEOUT);
                PeerCandidate { timeout, is_worth_a_copy, ..PeerCandidate::new(holder.peer, key) }
            })
        };
        let candidates = keys.into_iter().flat_map(candidates_for_key).collect();
        let usable_mirrors = self.mirrors.len();
        SourceSearch {
            sources: self,
            site,
            candidates,
            last_resort: None,
            coordinator: None,
            has_asked_chain: false,
            route: None,
            usable_mirrors,
        }
    }

    /// Returns the mirror that the next upstream request will use.
    pub(super) fn current_mirror(&self) -> Option<Mirror> {
        let index = self.state.lock().retries.current_mirror(self.mirrors.len())?;
        self.mirror_at(index)
    }

    /// Makes later upstream requests use `mirror`.
    pub(super) fn prefer_mirror(&self, mirror: &Url) {
        if let Some(index) = self.mirrors.iter().position(|known| known == mirror) {
            self.state.lock().retries.move_to(index);
        }
    }

    /// Returns the source for a request that runs in parallel with the main transfer. That is the first mirror, or the
    /// second if `avoid_first` is set and there is one.
    pub(super) fn mirror_for_parallel_request(&self, avoid_first: bool) -> Option<Mirror> {
        self.mirror_at(usize::from(avoid_first && self.mirrors.len() > 1))
    }

    fn mirror_at(&self, index: usize) -> Option<Mirror> {
        let sent_original_response = index == 0 && self.has_original_mirror_first;
        Some(Mirror { url: self.mirrors.get(index)?.clone(), sent_original_response })
    }

    /// Returns the cache key under which `peer` is expected to have content that this node knows as `key`. The peer
    /// may have cached the file by its URL although this node caches it by its digest.
    pub(super) fn key_at_peer(&self, peer: NodeId, key: KeyHash) -> KeyHash {
        self.original_peer.filter(|(original, _)| *original == peer).map_or(key, |(_, key)| key)
    }

    /// Returns the cache key for which a peer has sent the original response, or `None` if upstream has sent it.
    pub(super) fn key_at_original_peer(&self) -> Option<KeyHash> {
        self.original_peer.map(|(_, key)| key)
    }

    /// Returns `first`, followed by the untried peers in this node's zone that have the complete file, best first.
    /// Peers in other zones would only compete for the same link.
    pub(super) fn peers_for_parallel_transfer(&self, site: &Site, key: KeyHash, first: NodeId) -> Vec<SourcePeer> {
        let mut holders = site.peers_to_fetch_from(&key).sources;
        let known = holders.iter().find(|holder| holder.peer == first).copied();
        let hedge_after = (PEER_FIRST_BYTE_TIMEOUT / 2).max(site.min_timeout_for_peer(first));
        let tried = &mut self.state.lock().tried_peers;
        tried.retain(|(peer, _)| *peer != first);
        holders.retain(|holder| holder.peer != first && tried.iter().all(|(peer, _)| *peer != holder.peer));
        holders.truncate(PEERS_TRIED_MAX.saturating_sub(tried.len() + 1));
        holders.insert(0, known.unwrap_or(SourcePeer { peer: first, hedge_after }));
        holders
    }

    /// Keeps `peer` from being tried again for `key`.
    pub(super) fn record_failed_peer(&self, peer: NodeId, key: KeyHash) {
        self.state.lock().tried_peers.insert((peer, self.key_at_peer(peer, key)));
    }

    /// Restores the retry budget, because new bytes have arrived.
    pub(super) fn record_progress(&self) {
        self.state.lock().retries.record_progress();
    }

    /// Records a failure, and returns the delay before the next request. Returns `None` if the budget is used up.
    pub(super) fn delay_after(&self, fault: &Fault) -> Option<Duration> {
        self.state.lock().retries.delay_after(fault, self.mirrors.len())
    }

    /// Moves on after the current mirror has delivered wrong content. Returns whether an untried mirror is left.
    pub(super) fn skip_mirror(&self) -> bool {
        self.state.lock().retries.skip_mirror(self.mirrors.len())
    }

    /// Returns whether this node holds the download lease.
    pub(crate) fn has_lease(&self) -> bool {
        self.state.lock().lease.is_some()
    }

    pub(crate) fn take_lease(&self) -> Option<DownloadLease> {
        self.state.lock().lease.take()
    }

    /// Renews the download lease, so that other nodes keep waiting for this node.
    pub(crate) fn renew_lease(&self) {
        if let Some(lease) = &mut self.state.lock().lease {
            lease.report_progress();
        }
    }

    /// Holds `lease`, if there is one, for as long as the content comes from the current peer.
    pub(super) fn relay_with_lease(&self, lease: Option<DownloadLease>) {
        if let Some(lease) = lease {
            self.hold_lease(lease, true);
        }
    }

    /// Holds `lease`. If `is_relay` is set, the lease ends when the current peer fails.
    pub(super) fn hold_lease(&self, lease: DownloadLease, is_relay: bool) {
        let mut state = self.state.lock();
        state.is_relay = is_relay;
        let previous = state.lease.replace(lease);
        drop(state);
        drop(previous);
    }

    fn release_relay_lease(&self) {
        let mut state = self.state.lock();
        let is_relay = std::mem::take(&mut state.is_relay);
        let lease = state.lease.take_if(|_| is_relay);
        drop(state);
        drop(lease);
    }

    /// Records that `candidate` is being tried. Returns false if it was tried before, or too many peers were.
    fn begin_attempt(&self, candidate: &PeerCandidate) -> bool {
        let tried = &mut self.state.lock().tried_peers;
        tried.len() < PEERS_TRIED_MAX && tried.insert((candidate.peer, candidate.key))
    }
}

/// Yields the sources for one request in order: the predecessor in the chain, peers known to have the content, peers
/// that the file's coordinator names, and upstream. Each call means that the previous source has failed, unless the
/// tracker has replaced it.
pub(crate) struct SourceSearch<'a> {
    sources: &'a Sources,
    site: &'a Site,
    candidates: VecDeque<PeerCandidate>,
    last_resort: Option<PeerCandidate>,
    coordinator: Option<CoordinatorRequests>,
    has_asked_chain: bool,
    route: Option<DownloadRoute>,
    usable_mirrors: usize,
}

struct CoordinatorRequests {
    key: KeyHash,
    details: LeaseRequestDetails,
    /// The peer that the coordinator must not name, because it has just failed.
    failed_peer: Option<NodeId>,
    remaining: usize,
}

impl SourceSearch<'_> {
    /// Tries `candidate` before the peers that are known to have the content.
    pub(crate) fn starting_with(mut self, candidate: Option<PeerCandidate>) -> Self {
        candidate.into_iter().for_each(|candidate| self.candidates.push_front(candidate));
        self
    }

    /// Tries `candidate` after the peers that are known to have the content, even if it is one of them.
    pub(crate) fn ending_with(self, candidate: Option<PeerCandidate>) -> Self {
        Self { last_resort: candidate, ..self }
    }

    /// Follows the chain, and requests the download lease for `key` before going upstream. `failed_peer` is the source
    /// that has just failed.
    pub(crate) fn asking_coordinator(
        self,
        key: KeyHash,
        details: LeaseRequestDetails,
        failed_peer: Option<NodeId>,
    ) -> Self {
        let coordinator = CoordinatorRequests { key, details, failed_peer, remaining: DOWNLOAD_LEASE_REQUESTS_MAX };
        Self { coordinator: Some(coordinator), ..self }
    }

    /// Uses only the first `count` mirrors.
    pub(super) fn with_usable_mirrors(self, count: usize) -> Self {
        Self { usable_mirrors: count, ..self }
    }

    /// Returns whether any peers that are known to have the content remain to be tried.
    pub(crate) fn has_known_holders(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Returns the choice between another zone and upstream, and its reason, if the last source resulted from one.
    pub(crate) fn route(&self) -> Option<DownloadRoute> {
        self.route
    }

    /// Returns the next peer, or else the current mirror. Returns `None` if no mirror can be tried either.
    pub(super) async fn next_source(&mut self) -> Option<Source> {
        if let Some(candidate) = self.next_peer().await {
            return Some(Source::Peer(candidate));
        }
        let index = self.sources.state.lock().retries.begin_request(self.usable_mirrors)?;
        self.sources.mirror_at(index).map(Source::Upstream)
    }

    /// Returns the next peer, or `None` if upstream is next. A lease that is granted meanwhile stays in the
    /// [`Sources`].
    pub(crate) async fn next_peer(&mut self) -> Option<PeerCandidate> {
        if !self.sources.may_use_peers() {
            return None;
        }
        self.route = None;
        // A lease that was granted for reading from a peer ends when that peer has failed.
        self.sources.release_relay_lease();
        let Some((chain, coordinator)) = self.sources.chain().zip(self.coordinator.as_mut()) else {
            return self.next_peer_outside_chain().await;
        };
        if std::mem::replace(&mut self.has_asked_chain, true) {
            chain.report_failed_predecessor();
        }
        let was_following = chain.predecessor().is_some();
        let replaces = match chain.accept_assignment().await {
            Assignment::Follow(peer) => {
                drop(self.sources.take_lease());
                return Some(PeerCandidate::new(peer, coordinator.key));
            }
            Assignment::Lead { replaces } => replaces,
        };
        coordinator.failed_peer = coordinator.failed_peer.filter(|_| !was_following).or(replaces);
        let mut candidate = self.next_peer_outside_chain().await?;
        chain.set_source(Some(candidate.peer));
        // The former leader has kept no copy for the nodes that come later.
        candidate.is_worth_a_copy |= replaces.is_some();
        Some(candidate)
    }

    async fn next_peer_outside_chain(&mut self) -> Option<PeerCandidate> {
        while let Some(listed) = self.candidates.pop_front() {
            let candidate = PeerCandidate { key: self.sources.key_at_peer(listed.peer, listed.key), ..listed };
            if self.sources.begin_attempt(&candidate) {
                if let Some(coordinator) = self.coordinator.as_mut().filter(|it| it.key == listed.key) {
                    coordinator.failed_peer = Some(candidate.peer);
                }
                return Some(candidate);
            }
        }
        match self.last_resort.take() {
            Some(candidate) => Some(candidate),
            None => self.ask_coordinator().await,
        }
    }

    /// Requests the download lease. A peer that the coordinator names is tried even if it has failed before, because
    /// that failure may have been temporary.
    async fn ask_coordinator(&mut self) -> Option<PeerCandidate> {
        let (sources, coordinator) = (self.sources, self.coordinator.as_mut()?);
        // Other nodes are waiting for the holder of the lease, so another request could make it wait for one of them.
        coordinator.remaining = coordinator.remaining.checked_sub(1).filter(|_| !sources.has_lease())?;
        let CoordinatorRequests { key, details, failed_peer, .. } = *coordinator;
        let (peer, peer_key) = match self.site.request_download_lease(&key, failed_peer, details).await {
            DownloadLeaseOutcome::Granted(lease) => {
                sources.hold_lease(lease, false);
                return None;
            }
            DownloadLeaseOutcome::Follow(peer) => (peer, key),
            DownloadLeaseOutcome::Routed(lease, route) => {
                let source = route.source_peer_and_key(Key(key.0));
                sources.hold_lease(lease, source.is_some());
                self.route = Some(route);
                source.map(|(peer, key)| (peer, KeyHash(key.0)))?
            }
        };
        coordinator.failed_peer = Some(peer);
        let candidate = PeerCandidate::new(peer, sources.key_at_peer(peer, peer_key));
        sources.begin_attempt(&candidate);
        Some(candidate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: KeyHash = KeyHash([1; 16]);

    fn mirrors() -> Vec<Url> {
        ["a", "b", "c"].map(|host| Url::parse(&format!("http://{host}.example.org/p")).unwrap()).into()
    }

    /// Describes the sources that a search yields, if gossip lists the peers with the numbers `holders`.
    async fn first_sources(sources: &Sources, holders: &[u8], count: usize) -> Vec<String> {
        let site = Site::standalone();
        let mut search = sources.search(&site, PeerScope::Anywhere, []);
        search.candidates = holders.iter().map(|number| PeerCandidate::new(NodeId([*number; 16]), KEY)).collect();
        let mut found = Vec::new();
        while found.len() < count {
            found.push(match search.next_source().await {
                Some(Source::Peer(candidate)) => candidate.peer.0[0].to_string(),
                Some(Source::Upstream(mirror)) if mirror.sent_original_response => {
                    format!("{}!", &mirror.url.host()[..1])
                }
                Some(Source::Upstream(mirror)) => mirror.url.host()[..1].to_owned(),
                None => break,
            });
        }
        found
    }

    #[tokio::test]
    async fn each_peer_is_tried_once_before_upstream() {
        let sources = Sources::new(mirrors(), true).for_download_from_peer(NodeId([1; 16]), KeyHash([2; 16]), false);
        assert_eq!(first_sources(&sources, &[1, 2, 2, 3], 3).await, ["2", "3", "a!"]);
        assert_eq!(first_sources(&sources, &[1, 2, 3, 4], 2).await, ["4", "a!"]);
        assert_eq!(first_sources(&sources.for_stream(true), &[1, 2], 9).await, ["1", "2", "a", "b", "c"]);
    }

    #[tokio::test]
    async fn sources_without_peers_stay_without_peers() {
        let sources = Sources::new(mirrors(), false).for_download_from_mirror(&mirrors()[1]);
        assert_eq!(first_sources(&sources, &[1], 1).await, ["b!"]);
        assert_eq!(first_sources(&sources.for_stream(false), &[1], 9).await, ["b!", "a", "c"]);
        assert!(sources.skip_mirror());
        assert_eq!(first_sources(&sources, &[1], 1).await, ["a"]);
    }
}
