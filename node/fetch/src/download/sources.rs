//! The places from which one file can come: its mirrors, its peers, its place in the relay chain and its download lease.
//! The first request hands them on to the download. [`imirror_protocol::download`] chooses among them.

use std::collections::BTreeMap;
use std::sync::Arc;

use imirror_cluster::site::{ChainLink, DownloadLease, DownloadLeaseOutcome, Site};
use imirror_content::{KeyHash, Url};
use imirror_protocol::chains::Assignment;
use imirror_protocol::download::{ChainPlace, HeldLease, MirrorRole, SiteRequest, SourceSearch};
use imirror_protocol::{DownloadRoute, Key, LeaseRequestDetails, NodeId, PeerDownloadPlan};
use parking_lot::Mutex;

use super::rates::origin_key;

/// An upstream URL of the content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mirror {
    pub(super) url: Url,
    pub(super) role: MirrorRole,
    /// Whether the download's headers came from this URL. Each mirror has its own entity tags, so only this mirror
    /// receives them in `If-Range`.
    pub(super) sent_original_response: bool,
}

/// The response to a [`SiteRequest`].
pub(super) enum SiteResponse {
    Assigned(Assignment),
    /// The peer to read from with its key for the file, or else `None` for upstream, and the reason if zones matter.
    Lease(Option<(NodeId, KeyHash)>, Option<DownloadRoute>),
}

/// How far the first request for a file has come within the site. It only advances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerStage {
    /// The fetch is asking the tracker, the coordinator or a holder, all of which should respond at once.
    #[default]
    Searching,
    /// The fetch has been sent to a peer that may itself be waiting for upstream.
    AwaitingRelay,
    /// A peer has offered the file.
    Offered,
}

/// The sources of one fetch, download or uncached stream.
pub struct Sources {
    /// The upstream URLs, in order of preference.
    mirrors: Vec<Url>,
    /// The mirrors to which the download may change merely because they are faster.
    comparable_mirrors: Vec<Url>,
    has_original_mirror_first: bool,
    /// The cache key for which a peer has sent the original response.
    key_at_original_peer: Option<KeyHash>,
    lease_details: LeaseRequestDetails,
    state: Mutex<SourcesState>,
}

/// Dropping a lease or a chain link locks the cluster state, so both are always moved out of this state first.
#[derive(Default)]
struct SourcesState {
    may_use_peers: bool,
    peer_stage: PeerStage,
    chain: Option<Arc<ChainLink>>,
    lease: Option<(DownloadLease, HeldLease)>,
    /// The peers' cache keys for the file. A peer may have cached it by its URL although this node knows its digest.
    keys_at_peers: BTreeMap<NodeId, KeyHash>,
}

impl Sources {
    pub(crate) fn new(mirrors: Vec<Url>, may_use_peers: bool) -> Self {
        Self {
            mirrors,
            comparable_mirrors: Vec::new(),
            has_original_mirror_first: true,
            key_at_original_peer: None,
            lease_details: LeaseRequestDetails::default(),
            state: Mutex::new(SourcesState { may_use_peers, ..SourcesState::default() }),
        }
    }

    /// Lets the download change to any of the first `count` mirrors if that is faster.
    pub(crate) fn comparing_first_mirrors(self, count: usize) -> Self {
        Self { comparable_mirrors: self.mirrors.iter().take(count).cloned().collect(), ..self }
    }

    /// Sets what the coordinator learns with each request for the lease.
    pub(crate) fn with_lease_details(self, lease_details: LeaseRequestDetails) -> Self {
        Self { lease_details, ..self }
    }

    /// Returns the sources for a download with these `mirrors`. The place in the chain moves to the result, and so does
    /// the lease, as the given `kind`.
    fn for_download(&self, mirrors: Vec<Url>, kind: HeldLease) -> Self {
        let mut sources = Self::new(mirrors, self.may_use_peers());
        sources.state.get_mut().chain = self.take_chain();
        sources.hold_lease(self.take_lease(), kind);
        // Another node can download only a whole file on this node's behalf.
        let lease_details = LeaseRequestDetails { can_delegate: false, ..self.lease_details };
        Self { comparable_mirrors: self.comparable_mirrors.clone(), lease_details, ..sources }
    }

    /// Returns the sources for a download that starts with a response from `mirror`. The lease moves to the result,
    /// and a follower takes the lead of its chain.
    pub(crate) fn for_download_from_mirror(&self, mirror: &Url) -> Self {
        if let Some(chain) = self.chain()
            && chain.predecessor().is_some()
        {
            chain.report_took_lead();
        }
        let others = self.mirrors.iter().filter(|other| *other != mirror);
        self.for_download(std::iter::once(mirror).chain(others).cloned().collect(), HeldLease::Upstream)
    }

    /// Returns the sources for a download that starts with a response from a peer. The lease moves to the result.
    /// Content with a digest may have reached the peer from any mirror, and other content came from the first.
    pub(crate) fn for_download_from_peer(&self, peer: NodeId, key: KeyHash, has_digest: bool) -> Self {
        let mut sources = self.for_download(self.mirrors.clone(), HeldLease::Relay);
        sources.state.get_mut().keys_at_peers.insert(peer, key);
        Self { has_original_mirror_first: !has_digest, key_at_original_peer: Some(key), ..sources }
    }

    /// Returns the sources for one reader that continues this download without the cache. A stream cannot hold bytes
    /// back until they are verified, so it uses only trusted peers.
    pub(super) fn for_stream(&self, has_digest: bool, trusts_peers: bool) -> Self {
        let mut sources = Self::for_stream_from_mirrors(self.mirrors.clone(), has_digest);
        sources.state.get_mut().may_use_peers = trusts_peers && self.may_use_peers();
        sources.state.get_mut().keys_at_peers = self.state.lock().keys_at_peers.clone();
        Self { comparable_mirrors: self.comparable_mirrors.clone(), ..sources }
    }

    /// Returns the sources for an uncached stream that uses no peers.
    pub(super) fn for_stream_from_mirrors(mirrors: Vec<Url>, has_digest: bool) -> Self {
        Self { has_original_mirror_first: !has_digest, ..Self::new(mirrors, false) }
    }

    /// Returns the upstream URLs, in order of preference.
    pub(crate) fn mirrors(&self) -> &[Url] {
        &self.mirrors
    }

    /// Returns the mirrors in order of preference, each with its [`MirrorRole`].
    pub(super) fn mirrors_with_roles(&self) -> impl Iterator<Item = Mirror> {
        self.mirrors.iter().enumerate().map(|(index, url)| Mirror {
            url: url.clone(),
            role: if self.is_comparable(url) { MirrorRole::Own } else { MirrorRole::Fallback },
            sent_original_response: index == 0 && self.has_original_mirror_first,
        })
    }

    /// Returns whether the download may change to `mirror` merely because that is faster.
    fn is_comparable(&self, mirror: &Url) -> bool {
        self.comparable_mirrors.contains(mirror)
    }

    pub(super) fn may_use_peers(&self) -> bool {
        self.state.lock().may_use_peers
    }

    /// Returns the peers that probably have the whole file under `key`, followed by those that have it under `alias`.
    pub(super) fn holders(&self, site: &Site, key: KeyHash, alias: Option<KeyHash>) -> PeerDownloadPlan {
        if !self.may_use_peers() {
            return PeerDownloadPlan::default();
        }
        let mut holders = site.peers_to_fetch_from(&key);
        if let Some(alias) = alias.filter(|alias| *alias != key) {
            for other in site.peers_to_fetch_from(&alias).into_all_sources() {
                if holders.sources.iter().chain(&holders.far_sources).all(|known| known.peer != other.peer) {
                    self.state.lock().keys_at_peers.entry(other.peer).or_insert(alias);
                    holders.far_sources.push(other);
                }
            }
        }
        holders
    }

    /// Returns the cache key under which `peer` is expected to have content that this node knows as `key`.
    pub(super) fn key_at_peer(&self, peer: NodeId, key: KeyHash) -> KeyHash {
        self.state.lock().keys_at_peers.get(&peer).copied().unwrap_or(key)
    }

    /// Returns the cache key for which a peer has sent the original response, or `None` if upstream has sent it.
    pub(super) fn key_at_original_peer(&self) -> Option<KeyHash> {
        self.key_at_original_peer
    }

    /// Returns the search with which a download continues where the first request has left off.
    pub(super) fn continued_search(&self, key: Key) -> SourceSearch {
        let predecessor = self.chain().map(|chain| chain.predecessor());
        if !self.may_use_peers() {
            return SourceSearch::among_holders(key);
        }
        match predecessor {
            Some(predecessor) => SourceSearch::new(key, predecessor.map_or(ChainPlace::Leading, ChainPlace::Following)),
            None => SourceSearch::new(key, ChainPlace::Outside),
        }
    }

    pub(crate) fn peer_stage(&self) -> PeerStage {
        self.state.lock().peer_stage
    }

    pub(crate) fn advance_peer_stage(&self, stage: PeerStage) {
        let mut state = self.state.lock();
        state.peer_stage = state.peer_stage.max(stage);
    }

    /// Joins the relay chain for `key`, if that is possible.
    pub(crate) fn join_chain(&self, site: &Site, key: &KeyHash, size: Option<u64>) {
        let link = site.join_chain(key, size, self.comparable_mirrors.first().map(origin_key));
        self.state.lock().chain = link.map(Arc::new);
    }

    /// Tells the chain's tracker that a later client has named `mirror`.
    pub(crate) fn report_other_mirror(&self, mirror: &Url) {
        if let Some(chain) = self.chain() {
            chain.report_other_mirror(origin_key(mirror));
        }
    }

    pub(crate) fn chain(&self) -> Option<Arc<ChainLink>> {
        self.state.lock().chain.clone()
    }

    pub(crate) fn take_chain(&self) -> Option<Arc<ChainLink>> {
        self.state.lock().chain.take()
    }

    /// Waits until the tracker assigns another source by itself. Never returns outside a chain.
    pub(super) async fn wait_for_reassignment(&self) -> Assignment {
        let Some(chain) = self.chain() else { return std::future::pending().await };
        chain.wait_until_reassigned().await;
        chain.accept_assignment().await
    }

    /// Carries out a request about the file with this `key`. A request that has no response completes at once.
    pub(super) async fn carry_out(&self, site: &Site, key: KeyHash, request: SiteRequest) -> Option<SiteResponse> {
        match request {
            SiteRequest::AwaitAssignment { failed } => {
                // A download that could not start has taken the chain link with it.
                let Some(chain) = self.chain() else {
                    return Some(SiteResponse::Assigned(Assignment::Lead { replaces: None }));
                };
                if failed.is_some() {
                    chain.report_failed_predecessor();
                }
                return Some(SiteResponse::Assigned(chain.accept_assignment().await));
            }
            SiteRequest::RequestLease { broken } => return Some(self.request_lease(site, key, broken).await),
            SiteRequest::ReportTookLead => self.chain()?.report_took_lead(),
            SiteRequest::AbandonPeers => {
                self.state.lock().may_use_peers = false;
                drop(self.take_chain());
            }
            SiteRequest::RenewLease => self.renew_lease(),
            SiteRequest::ReleaseLease => drop(self.take_lease()),
        }
        None
    }

    async fn request_lease(&self, site: &Site, key: KeyHash, broken: Option<NodeId>) -> SiteResponse {
        let (lease, route) = match site.request_download_lease(&key, broken, self.lease_details).await {
            DownloadLeaseOutcome::Follow(peer) => return SiteResponse::Lease(Some((peer, key)), None),
            DownloadLeaseOutcome::Granted(lease) => (lease, None),
            DownloadLeaseOutcome::Routed(lease, route) => (lease, Some(route)),
        };
        let source =
            route.and_then(|route| route.source_peer_and_key(Key(key.0))).map(|(peer, it)| (peer, KeyHash(it.0)));
        self.hold_lease(Some(lease), if source.is_some() { HeldLease::Relay } else { HeldLease::Upstream });
        self.state.lock().keys_at_peers.extend(source);
        SiteResponse::Lease(source, route)
    }

    /// Returns whether this node holds the download lease.
    pub(crate) fn has_lease(&self) -> bool {
        self.held_lease() != HeldLease::None
    }

    pub(super) fn held_lease(&self) -> HeldLease {
        self.state.lock().lease.as_ref().map_or(HeldLease::None, |(_, kind)| *kind)
    }

    pub(crate) fn take_lease(&self) -> Option<DownloadLease> {
        self.state.lock().lease.take().map(|(lease, _)| lease)
    }

    /// Renews the download lease, so that other nodes keep waiting for this node.
    pub(crate) fn renew_lease(&self) {
        if let Some((lease, _)) = &mut self.state.lock().lease {
            lease.report_progress();
        }
    }

    /// Replaces the current download lease with `lease`. Does nothing if `lease` is `None`.
    pub(super) fn hold_lease(&self, lease: Option<DownloadLease>, kind: HeldLease) {
        let previous = lease.and_then(|lease| self.state.lock().lease.replace((lease, kind)));
        drop(previous);
    }
}
