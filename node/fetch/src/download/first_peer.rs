//! Yields the peers for the first request for a file, in the order that a [`SourceSearch`] decides. That request also
//! determines the file's headers and version, so the fetch sends it and judges the response.

use std::time::Duration;

use imirror_cluster::site::Site;
use imirror_content::KeyHash;
use imirror_protocol::chains::Assignment;
use imirror_protocol::download::{HeldLease, SearchStep, SiteRequest, SourceSearch, timeouts};
use imirror_protocol::transfer::DelegatedDownload;
use imirror_protocol::{DownloadRoute, Key, NodeId};

use super::Sources;
use super::sources::{PeerStage, SiteResponse};

/// A peer that probably has the content, is downloading it, or will download it on request.
#[derive(Clone)]
pub(crate) struct PeerCandidate {
    pub(crate) peer: NodeId,
    /// The cache key under which the peer has the content.
    pub(crate) key: KeyHash,
    /// Timeout for the peer's first message.
    pub(crate) timeout: Duration,
    /// How long the peer may signal that it is still waiting for the file itself.
    pub(crate) wait_max: Duration,
    /// Whether this node should cache its own copy.
    pub(crate) is_worth_a_copy: bool,
    /// Set if the peer should download the content on this node's behalf.
    pub(crate) delegation: Option<DelegatedDownload>,
}

impl PeerCandidate {
    /// Creates a candidate with the default timeout for `peer`, which has the content under `key`.
    pub(crate) fn new(peer: NodeId, key: KeyHash) -> Self {
        Self {
            peer,
            key,
            timeout: timeouts::PEER_RESPONSE,
            wait_max: timeouts::STALLED_RELAY,
            is_worth_a_copy: true,
            delegation: None,
        }
    }

    fn peer_and_key(&self) -> (NodeId, Key) {
        (self.peer, Key(self.key.0))
    }
}

/// The zones in which to look for peers that have the content.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PeerScope {
    Near,
    Far,
    Anywhere,
}

/// A running search for the peer that gets the first request.
pub(crate) struct FirstPeerSearch<'a> {
    sources: &'a Sources,
    site: &'a Site,
    search: SourceSearch,
    /// The key of the chain and the lease, if the search uses them.
    coordinated_key: Option<KeyHash>,
    holders: Vec<PeerCandidate>,
    last_resort: Option<PeerCandidate>,
    /// The peer that was yielded last, unless the tracker has replaced it.
    current: Option<(NodeId, Key)>,
    /// Whether other nodes may depend on this node's copy, because the tracker or the coordinator has chosen the source.
    needs_copy: bool,
    route: Option<DownloadRoute>,
}

impl Sources {
    /// Starts a search through the peers in `scope` that probably have the content under any of `keys`, best first.
    pub(crate) fn search<'a>(
        &'a self,
        site: &'a Site,
        scope: PeerScope,
        keys: impl IntoIterator<Item = KeyHash>,
    ) -> FirstPeerSearch<'a> {
        let candidates_for_key = |key| {
            let plan = site.peers_to_fetch_from(&key);
            let is_worth_a_copy = plan.keep;
            let holders = match scope {
                PeerScope::Near => plan.sources,
                PeerScope::Far => plan.far_sources,
                PeerScope::Anywhere => plan.into_all_sources().collect(),
            };
            holders.into_iter().map(move |holder| {
                let timeout = holder.hedge_after.max(timeouts::PEER_RESPONSE);
                PeerCandidate { timeout, is_worth_a_copy, ..PeerCandidate::new(holder.peer, key) }
            })
        };
        FirstPeerSearch {
            sources: self,
            site,
            search: SourceSearch::among_holders(Key([0; 16])),
            coordinated_key: None,
            holders: keys.into_iter().flat_map(candidates_for_key).collect(),
            last_resort: None,
            current: None,
            needs_copy: false,
            route: None,
        }
    }
}

impl FirstPeerSearch<'_> {
    /// Tries `candidate` after the peers that are known to have the content, even if it is one of them.
    pub(crate) fn ending_with(self, candidate: Option<PeerCandidate>) -> Self {
        Self { last_resort: candidate, ..self }
    }

    /// Follows the chain, and requests the download lease for `key` before going upstream.
    pub(crate) fn asking_coordinator(self, key: KeyHash) -> Self {
        let has_joined_chain = self.sources.chain().is_some();
        let holders = self.site.peers_to_fetch_from(&key);
        let search = SourceSearch::for_first_request(Key(key.0), has_joined_chain, &holders);
        Self { search, coordinated_key: Some(key), ..self }
    }

    /// Returns the choice between another zone and upstream, and its reason, if the last source resulted from one.
    pub(crate) fn route(&self) -> Option<DownloadRoute> {
        self.route
    }

    /// Returns the next peer, or `None` if upstream is next. Each call means that the previous peer has failed, unless
    /// the tracker has replaced it. A lease that is granted meanwhile stays in the [`Sources`].
    pub(crate) async fn next_peer(&mut self) -> Option<PeerCandidate> {
        self.next_peer_announcing(|| ()).await
    }

    /// Like [`Self::next_peer`], but calls `announce` before the coordinator can direct other nodes to this one.
    pub(crate) async fn next_peer_announcing(&mut self, mut announce: impl FnMut()) -> Option<PeerCandidate> {
        if let Some((peer, key)) = self.current.take() {
            self.search.record_failure(peer, key);
        }
        self.route = None;
        while self.sources.may_use_peers() {
            let lease = self.coordinated_key.map_or(HeldLease::None, |_| self.sources.held_lease());
            let request = match self.search.next_step(self.holders.iter().map(PeerCandidate::peer_and_key), lease) {
                SearchStep::Peer(peer, key) => return Some(self.choose(peer, key)),
                SearchStep::Upstream => return self.last_resort.take(),
                SearchStep::Site(request) => request,
            };
            if let SiteRequest::RequestLease { .. } = request {
                announce();
            }
            match self.sources.carry_out(self.site, self.coordinated_key?, request).await {
                Some(SiteResponse::Assigned(assignment)) => self.record_assignment(assignment),
                Some(SiteResponse::Lease(source, route)) => {
                    self.search.record_lease_response(source.map(|(peer, key)| (peer, Key(key.0))));
                    self.route = route;
                    self.needs_copy = true;
                }
                None => {}
            }
        }
        None
    }

    /// Runs `request` to the current peer. Returns `None` as soon as the tracker assigns another source.
    pub(crate) async fn unless_reassigned<T>(&mut self, request: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            assignment = self.sources.wait_for_reassignment() => self.record_assignment(assignment),
            response = request => return Some(response),
        }
        None
    }

    fn record_assignment(&mut self, assignment: Assignment) {
        self.search.record_assignment(assignment);
        self.current = None;
        self.needs_copy = assignment != Assignment::Lead { replaces: None };
    }

    fn choose(&mut self, peer: NodeId, key: Key) -> PeerCandidate {
        self.current = Some((peer, key));
        if self.needs_copy {
            self.sources.advance_peer_stage(PeerStage::AwaitingRelay);
        }
        if let Some(chain) = self.sources.chain() {
            chain.set_source(Some(peer));
        }
        let holder = self.holders.iter().find(|holder| holder.peer_and_key() == (peer, key) && !self.needs_copy);
        holder.cloned().unwrap_or_else(|| PeerCandidate::new(peer, KeyHash(key.0)))
    }
}
