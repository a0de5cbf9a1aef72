//! Site-wide purges. See `imirror_protocol::message::Purge`.

use std::time::Duration;

use imirror_protocol::message::{PurgeCause, PurgeTarget};
use imirror_protocol::{Input, Key, NodeId};
use tokio::sync::oneshot;

use super::{Site, protocol_key, split_into_u64s};
use crate::content::KeyHash;
use crate::os::entropy;

/// Timeout for the other nodes' combined result of a purge. The cluster state machine normally responds to
/// [`Input::Purge`] within 5 s.
const PURGE_TIMEOUT: Duration = Duration::from_millis(5_300);

/// A purge issued by another node.
#[derive(Debug, Clone)]
pub struct PurgeOrder {
    pub target: PurgeTarget,
    pub cause: PurgeCause,
    /// The time since the purge was issued. Objects revalidated since then are kept.
    pub age: Duration,
}

/// The combined result of a purge on the other nodes.
#[derive(Debug, Default)]
pub struct PurgeResult {
    pub objects: u64,
    /// The number of nodes that removed at least one object.
    pub nodes: u32,
    /// The nodes that did not respond.
    pub silent: Vec<NodeId>,
}

impl Site {
    /// Sends a purge that this node has already applied to all other nodes, and waits a few seconds at most for the
    /// result.
    pub async fn purge(&self, target: PurgeTarget, cause: PurgeCause) -> PurgeResult {
        let (response, answered) = oneshot::channel();
        let [id, _] = split_into_u64s(entropy::random_bytes());
        self.0.lock_state().orders.insert(id, response);
        self.0.handle_input(Input::Purge { id, target, cause, response: true });
        // The timeout is needed because the cluster state machine produces no output once this node has left the site.
        let answered = tokio::time::timeout(PURGE_TIMEOUT, answered).await;
        self.0.lock_state().orders.remove(&id);
        answered.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Tells all other nodes to purge an object that upstream no longer has.
    pub fn announce_removed_upstream(&self, target: PurgeTarget) {
        let [id, _] = split_into_u64s(entropy::random_bytes());
        self.0.handle_input(Input::Purge { id, target, cause: PurgeCause::Gone, response: false });
    }

    /// Checks whether an object, given by its keys and its URL, has been purged since it was last revalidated `age`
    /// ago. Returns the cause of that purge.
    pub fn purge_cause(&self, names: &[KeyHash], url: &str, age: Duration) -> Option<PurgeCause> {
        let names: Vec<Key> = names.iter().map(protocol_key).collect();
        self.0.lock_state().cluster.purge_cause(&names, url, age)
    }
}
