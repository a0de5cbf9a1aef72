//! The order in which a file's sources are tried: the predecessor in the chain, the holders, the peers that the file's
//! coordinator names, and upstream. The first request for a file and all later ones use this order.

use alloc::collections::BTreeSet;

use crate::chains::Assignment;
use crate::health::PeerDownloadPlan;
use crate::identity::{Key, NodeId};

/// No further holder is tried after this many peers have failed.
const FAILED_PEERS_MAX: usize = 8;

/// The maximum number of requests for the lease without a new byte. The response can name a peer to read from, and the
/// request is repeated if that peer fails.
const LEASE_REQUESTS_MAX: u8 = 4;

/// A download's place in the relay chain of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainPlace {
    /// The download is in no chain.
    Outside,
    /// The download needs an assignment.
    Waiting {
        /// The predecessor whose failure the tracker must learn first.
        failed: Option<NodeId>,
    },
    /// The download gets the file from outside the chain.
    Leading,
    /// The download reads from this peer.
    Following(NodeId),
}

/// The download lease that a node holds for a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HeldLease {
    /// The node holds no lease.
    #[default]
    None,
    /// The node may use the uplink.
    Upstream,
    /// The node reads from one peer for its whole zone. The lease ends if that peer fails.
    Relay,
}

/// A download's request to the tracker or the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteRequest {
    /// Wait for an assignment, and report it.
    AwaitAssignment {
        /// The predecessor to report as failed first.
        failed: Option<NodeId>,
    },
    /// Tell the tracker that the download has left its predecessor for a source outside the chain.
    ReportTookLead,
    /// Leave the chain, and use no more peers.
    AbandonPeers,
    /// Request the download lease, hold it if it is granted, and report the response.
    RequestLease {
        /// The peer that the coordinator must not name.
        broken: Option<NodeId>,
    },
    /// Keep the other nodes waiting for this download.
    RenewLease,
    /// Give the lease up.
    ReleaseLease,
}

/// The next step of a [`SourceSearch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchStep {
    /// Carry out this request, and then continue the search.
    Site(SiteRequest),
    /// Request this key from this peer.
    Peer(NodeId, Key),
    /// No peer is left.
    Upstream,
}

/// The state of the search for one file's source.
#[derive(Clone, Debug)]
pub struct SourceSearch {
    key: Key,
    place: ChainPlace,
    uses_lease: bool,
    lease_requests: u8,
    skips_holders: bool,
    /// The source that the coordinator has named, until it has delivered or failed.
    named: Option<SearchStep>,
    failed: BTreeSet<(NodeId, Key)>,
    broken: Option<NodeId>,
}

impl SourceSearch {
    /// Creates a search that requests the download lease for `key` before it goes upstream.
    pub const fn new(key: Key, place: ChainPlace) -> Self {
        let failed = BTreeSet::new();
        Self {
            key,
            place,
            uses_lease: true,
            lease_requests: 0,
            skips_holders: false,
            named: None,
            failed,
            broken: None,
        }
    }

    /// Creates the search for the first request, after the download has joined the chain if it can.
    pub fn for_first_request(key: Key, has_joined_chain: bool, holders: &PeerDownloadPlan) -> Self {
        if has_joined_chain {
            Self::new(key, ChainPlace::Waiting { failed: None })
        } else {
            // Without a chain, the coordinator keeps a crowd from overrunning the only node that has the file.
            Self { skips_holders: holders.has_single_source(), ..Self::new(key, ChainPlace::Outside) }
        }
    }

    /// Creates a search that involves neither the tracker nor the coordinator.
    pub fn among_holders(key: Key) -> Self {
        Self { uses_lease: false, ..Self::new(key, ChainPlace::Outside) }
    }

    /// Returns the next step. `holders` yields the peers that probably have the file, best first, each with its key for
    /// the file. A source is returned again until its failure is recorded.
    pub fn next_step(&mut self, holders: impl IntoIterator<Item = (NodeId, Key)>, lease: HeldLease) -> SearchStep {
        let may_try_holder = !self.skips_holders && self.failed.len() < FAILED_PEERS_MAX;
        let holder = holders.into_iter().find(|holder| may_try_holder && !self.failed.contains(holder));
        match (self.place, self.named, lease, holder) {
            (ChainPlace::Following(peer), _, HeldLease::None, _) => SearchStep::Peer(peer, self.key),
            (ChainPlace::Following(_), ..) | (_, None, HeldLease::Relay, _) => {
                SearchStep::Site(SiteRequest::ReleaseLease)
            }
            (ChainPlace::Waiting { failed }, ..) => SearchStep::Site(SiteRequest::AwaitAssignment { failed }),
            // The coordinator's choice is tried even if it has failed before, because that may have been temporary.
            (_, Some(named), ..) => named,
            (.., Some((peer, key))) => SearchStep::Peer(peer, key),
            // The holder of the lease never requests it again, or it could be made to wait for one of its own readers.
            (_, _, HeldLease::None, _) if self.uses_lease && self.lease_requests < LEASE_REQUESTS_MAX => {
                self.lease_requests += 1;
                SearchStep::Site(SiteRequest::RequestLease { broken: self.broken })
            }
            _ => SearchStep::Upstream,
        }
    }

    /// Records the tracker's assignment, and returns whether the download's place has changed.
    pub fn record_assignment(&mut self, assignment: Assignment) -> bool {
        let (place, broken) = match assignment {
            Assignment::Follow(peer) => (ChainPlace::Following(peer), None),
            Assignment::Lead { replaces } => (ChainPlace::Leading, replaces),
        };
        let has_changed = self.place != place && self.is_in_chain();
        if has_changed {
            self.place = place;
            self.broken = broken;
            self.named = None;
            self.lease_requests = 0;
        }
        has_changed
    }

    /// Records that the coordinator has named this peer and key, or else upstream.
    pub fn record_lease_response(&mut self, source: Option<(NodeId, Key)>) {
        self.named = Some(source.map_or(SearchStep::Upstream, |(peer, key)| SearchStep::Peer(peer, key)));
    }

    /// Records that `peer` has not delivered `key`.
    pub fn record_failure(&mut self, peer: NodeId, key: Key) {
        if self.predecessor() == Some(peer) {
            self.place = ChainPlace::Waiting { failed: Some(peer) };
            return;
        }
        if self.named.take_if(|named| *named == SearchStep::Peer(peer, key)).is_some() || key == self.key {
            self.broken = Some(peer);
        }
        self.failed.insert((peer, key));
    }

    /// Lets the next search start with the holders, because the source that this one has found has had its turn.
    pub(super) const fn begin_again(&mut self) {
        self.named = None;
        self.lease_requests = 0;
        self.skips_holders = false;
    }

    pub(super) fn forget_failures(&mut self) {
        self.failed.clear();
    }

    pub(super) fn has_failed(&self, peer: NodeId) -> bool {
        self.failed.contains(&(peer, self.key))
    }

    pub(super) const fn key(&self) -> Key {
        self.key
    }

    pub(super) fn is_in_chain(&self) -> bool {
        self.place != ChainPlace::Outside
    }

    pub(super) const fn predecessor(&self) -> Option<NodeId> {
        if let ChainPlace::Following(peer) = self.place { Some(peer) } else { None }
    }
}
