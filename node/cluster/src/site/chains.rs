//! A download's place in the relay chain of its file. [`imirror_protocol::chains`] describes the chains.
//!
//! # A crowd
//!
//! 1. Before a fetch of a file with a digest looks for sources, it joins the file's relay chain. The tracker
//!    (`protocol/src/chains.rs`) tells it to follow a peer, or to lead. A leader continues as in any other miss.
//!    `protocol/src/link.rs` derives from each node's interface how fast it can relay. If a holder or a server has
//!    enough capacity for the whole crowd, all nodes lead, and so read from it.
//! 2. `fetch/src/download/relay.rs` passes the bytes on in small pieces, and withholds only the last byte until they are
//!    verified. If they are wrong, it retracts them, and the nodes behind it start over.
//! 3. The tracker can assign another source at any time, and the scheduler then continues from there.
//! 4. Meanwhile the scheduler tries other holders and mirrors, as `protocol/src/comparison.rs` decides. Followers take
//!    turns to do so (`protocol/src/chains/turns.rs`). If the better mirror is one that only a later client has
//!    named, that client alone leaves for it (`fetch/src/download/later_mirrors.rs`).

use std::sync::Arc;
use std::time::Duration;

use imirror_content::KeyHash;
use imirror_protocol::chains::{Assignment, CHAINED_DOWNLOADS_MAX, ChainInput, DownloadProgress, LeaderSource};
use imirror_protocol::{Input, Key, NodeId};
use imirror_store::PartialObject;
use tokio::sync::watch;

use super::{Site, SiteState, to_protocol_key};

/// Timeout for an assignment. The state machine has a shorter one, but stops when the node leaves the site.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(4);

const LEAD: Assignment = Assignment::Lead { replaces: None };

/// A download's membership in a relay chain, which ends when this value is dropped.
pub struct ChainLink {
    site: Site,
    key: Key,
    state: watch::Sender<LinkState>,
}

/// The state that a download shares with the driver of the state machine. A thread that also needs the site's lock must
/// take that one first.
#[derive(Default)]
pub(super) struct LinkState {
    /// The latest assignment, or `None` while one is awaited.
    pub(super) assignment: Option<Assignment>,
    pub(super) invitation: Option<LeaderSource>,
    /// The peer that the download has last set out to follow.
    predecessor: Option<NodeId>,
    source: Option<LeaderSource>,
    file: Option<Arc<PartialObject>>,
    is_stored: bool,
}

impl LinkState {
    fn progress(&self, key: Key) -> DownloadProgress {
        let file = self.file.as_ref();
        let size = file.and_then(|file| file.total_length()).unwrap_or(0);
        DownloadProgress { key, size, received: file.map_or(0, |file| file.received_len()), source: self.source }
    }
}

impl Site {
    /// Adds a download of `size` bytes to the chain for `key`. Returns `None` if this node has no peers, is already in
    /// that chain, or is in too many chains.
    pub fn join_chain(&self, key: &KeyHash, size: Option<u64>, mirror: Option<Key>) -> Option<ChainLink> {
        if self.has_no_peers() {
            return None;
        }
        let key = to_protocol_key(key);
        let link = watch::Sender::default();
        let mut state = self.0.lock_state();
        if state.chain_links.len() >= CHAINED_DOWNLOADS_MAX || state.chain_links.contains_key(&key) {
            return None;
        }
        state.chain_links.insert(key, link.clone());
        drop(state);
        self.0.feed_state_machine(Input::Chain(ChainInput::Join { key, size, mirror }));
        Some(ChainLink { site: self.clone(), key, state: link })
    }
}

impl SiteState {
    pub(super) fn update_chain_link(&self, key: Key, change: impl FnOnce(&mut LinkState)) {
        if let Some(link) = self.chain_links.get(&key) {
            link.send_modify(change);
        }
    }

    pub(super) fn chain_progress(&self) -> Input {
        let downloads = self.chain_links.iter().map(|(key, link)| link.borrow().progress(*key));
        Input::Chain(ChainInput::Progress(downloads.collect()))
    }
}

impl ChainLink {
    /// Waits for the current assignment, which the caller must then carry out.
    pub async fn accept_assignment(&self) -> Assignment {
        let _ = tokio::time::timeout(ASSIGNMENT_TIMEOUT, self.wait_until(|state| state.assignment.is_some())).await;
        let mut accepted = LEAD;
        self.state.send_modify(|state| {
            accepted = *state.assignment.get_or_insert(LEAD);
            state.predecessor = predecessor_in(accepted);
            state.source = None;
            state.invitation = None;
        });
        accepted
    }

    /// Waits until the accepted assignment has been replaced.
    pub async fn wait_until_reassigned(&self) {
        self.wait_until(|state| state.assignment.is_some_and(|it| predecessor_in(it) != state.predecessor)).await;
    }

    /// Returns the source of the chain's leader once, if the download should try to take the lead from there.
    pub fn take_invitation(&self) -> Option<LeaderSource> {
        let mut invitation = None;
        self.state.send_modify(|state| {
            let taken = state.invitation.take();
            if state.predecessor.is_some() {
                invitation = taken;
            }
        });
        invitation
    }

    async fn wait_until(&self, condition: impl FnMut(&LinkState) -> bool) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    /// Returns the peer that the download follows, or `None` if it leads.
    pub fn predecessor(&self) -> Option<NodeId> {
        self.state.borrow().predecessor
    }

    /// Returns whether it is this node's turn to compare the peers that relay to it with other sources.
    pub fn has_turn_to_compare(&self) -> bool {
        self.site.0.lock_state().cluster.may_compare_chain_with_upstream()
    }

    /// Reports that a later client has named the mirror whose origin has this hash, so that this node gets a turn to try it.
    pub fn report_other_mirror(&self, mirror: Key) {
        self.report(ChainInput::OtherMirror(self.key, mirror));
    }

    /// Requests a new assignment because the predecessor has failed. Does nothing if there already is a new one.
    pub fn report_failed_predecessor(&self) {
        let Some(peer) = self.predecessor() else { return };
        if self.state.send_if_modified(|state| state.assignment.take_if(|it| *it == Assignment::Follow(peer)).is_some())
        {
            self.report(ChainInput::SourceFailed(self.key, peer));
        }
    }

    /// Reports that the download has left its predecessor for a source outside the chain.
    pub fn report_took_lead(&self) {
        self.state.send_modify(|state| (state.assignment, state.predecessor) = (Some(LEAD), None));
        self.report(ChainInput::TookLead(self.key));
    }

    /// Records that the download reads from `peer`, or from upstream if that is `None`.
    pub fn set_source(&self, peer: Option<NodeId>) {
        self.state.send_modify(|state| state.source = Some(peer.map_or(LeaderSource::Upstream, LeaderSource::Peer)));
    }

    /// Names the file whose growth is reported to the tracker.
    pub fn set_file(&self, file: Arc<PartialObject>) {
        self.state.send_modify(|state| state.file = Some(file));
    }

    /// Records that the file is now in the cache, so that later nodes can still read it from this one.
    pub fn mark_stored(&self) {
        self.state.send_modify(|state| state.is_stored = true);
    }

    fn report(&self, input: ChainInput) {
        self.site.0.feed_state_machine(Input::Chain(input));
    }
}

impl Drop for ChainLink {
    fn drop(&mut self) {
        let state = self.state.borrow();
        let input = ChainInput::Leave { progress: state.progress(self.key), is_stored: state.is_stored };
        drop(state);
        self.report(input);
        self.site.0.lock_state().chain_links.remove(&self.key);
    }
}

fn predecessor_in(assignment: Assignment) -> Option<NodeId> {
    match assignment {
        Assignment::Lead { .. } => None,
        Assignment::Follow(peer) => Some(peer),
    }
}
