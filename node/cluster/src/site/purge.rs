//! Site-wide purges. See `imirror_protocol::message::Purge`.

use std::time::Duration;

use imirror_base::os::entropy;
use imirror_content::KeyHash;
use imirror_protocol::message::{PurgeCause, PurgeTarget};
use imirror_protocol::{Input, Key, NodeId};
use tokio::sync::oneshot;

use super::{Site, split_into_u64s, to_protocol_key};

/// Timeout for the other nodes' combined result of a purge. The cluster state machine responds to [`Input::Purge`]
/// sooner, unless this node has left the site.
const PURGE_RESULT_TIMEOUT: Duration = Duration::from_secs(25);

/// A purge issued by another node.
#[derive(Debug, Clone)]
pub struct PeerPurgeRequest {
    pub target: PurgeTarget,
    pub cause: PurgeCause,
    /// The time since the purge was issued. An object that was revalidated with upstream after the purge is current, so
    /// it is kept.
    pub age: Duration,
}

/// The combined result of a purge on the other nodes.
#[derive(Debug, Default)]
pub struct PurgeResult {
    pub objects: u64,
    /// The number of nodes that removed at least one object.
    pub nodes: u32,
    /// The members that did not confirm the purge.
    pub silent: Vec<NodeId>,
}

impl Site {
    /// Asks all other nodes to purge `target`, and waits for their results. This node's own cache
    /// is not changed; the caller has already purged it.
    pub async fn purge_on_peers(&self, target: PurgeTarget, cause: PurgeCause) -> PurgeResult {
        let (sender, receiver) = oneshot::channel();
        let [id, _] = split_into_u64s(entropy::random_bytes());
        self.0.lock_state().pending_purges.insert(id, sender);
        self.0.feed_state_machine(Input::Purge { id, target, cause, response: true });
        let result = tokio::time::timeout(PURGE_RESULT_TIMEOUT, receiver).await;
        self.0.lock_state().pending_purges.remove(&id);
        let all_silent = || self.status().members.iter().map(|member| member.node).collect();
        result
            .ok()
            .and_then(Result::ok)
            .unwrap_or_else(|| PurgeResult { silent: all_silent(), ..PurgeResult::default() })
    }

    /// Tells all other nodes to purge an object that upstream no longer has.
    pub fn announce_file_gone_upstream(&self, target: PurgeTarget) {
        let [id, _] = split_into_u64s(entropy::random_bytes());
        self.0.feed_state_machine(Input::Purge { id, target, cause: PurgeCause::Gone, response: false });
    }

    /// Returns the cause of a site-wide purge that applies to an object, or `None` if there is no such purge. The
    /// object has the given cache `keys` and the URL `url`, and was last revalidated `age` ago. Only purges issued
    /// since that revalidation apply.
    pub fn find_recent_purge_cause(&self, keys: &[KeyHash], url: &str, age: Duration) -> Option<PurgeCause> {
        let keys: Vec<Key> = keys.iter().map(to_protocol_key).collect();
        self.0.lock_state().cluster.matching_purge_cause(&keys, url, age)
    }
}
