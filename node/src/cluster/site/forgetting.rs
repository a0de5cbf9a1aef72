//! Site-wide purges. See `imirror_protocol::message::Forget`.

use std::time::Duration;

use imirror_protocol::message::{Cause, What};
use imirror_protocol::{Input, Key, NodeId};
use tokio::sync::oneshot;

use super::{Site, halves, of};
use crate::content::KeyHash;
use crate::os::entropy;

/// Timeout for the result of a purge. The state machine normally responds to [`Input::Forget`] within 5 s.
const FORGET_PATIENCE: Duration = Duration::from_millis(5_300);

/// A purge issued by another node.
#[derive(Debug, Clone)]
pub struct Order {
    pub what: What,
    pub cause: Cause,
    /// The time since the purge was issued. Objects revalidated since then are kept.
    pub age: Duration,
}

/// The combined result of a purge on the other nodes.
#[derive(Debug, Default)]
pub struct Forgotten {
    pub objects: u64,
    /// The number of nodes that removed at least one object.
    pub nodes: u32,
    /// The nodes that did not respond.
    pub silent: Vec<NodeId>,
}

impl Site {
    /// Sends a purge that this node has already applied to all other nodes, and waits a few seconds at most for the
    /// result.
    pub async fn forget(&self, what: What, cause: Cause) -> Forgotten {
        let (answer, answered) = oneshot::channel();
        let [id, _] = halves(entropy::random_bytes());
        self.0.state().orders.insert(id, answer);
        self.0.feed(Input::Forget { id, what, cause, answer: true });
        // The timeout is needed because the state machine produces no output once this node has left the site.
        let answered = tokio::time::timeout(FORGET_PATIENCE, answered).await;
        self.0.state().orders.remove(&id);
        answered.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Tells all other nodes to purge an object that upstream no longer has.
    pub fn tell_gone(&self, what: What) {
        let [id, _] = halves(entropy::random_bytes());
        self.0.feed(Input::Forget { id, what, cause: Cause::Gone, answer: false });
    }

    /// See [`imirror_protocol::Cluster::is_forgotten`].
    pub fn is_forgotten(&self, names: &[KeyHash], url: &str, age: Duration) -> Option<Cause> {
        let names: Vec<Key> = names.iter().map(of).collect();
        self.0.state().cluster.is_forgotten(&names, url, age)
    }
}
