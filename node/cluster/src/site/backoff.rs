//! Site-wide backoff from an upstream that has rate-limited one of the nodes.

use std::time::Duration;

use imirror_content::KeyHash;
use imirror_protocol::Input;

use super::{Site, to_protocol_key};

impl Site {
    /// Makes all nodes pause their requests to an upstream server for `time`. `upstream` is a hash that identifies the
    /// server, and must be computed in the same way on every node.
    pub fn back_off_from_upstream(&self, upstream: &KeyHash, time: Duration) {
        self.0.feed_state_machine(Input::BackOff { upstream: to_protocol_key(upstream), time });
    }

    /// Returns how much longer all nodes must pause their requests to the server `upstream` after it rate-limited one
    /// of them. Returns zero if no pause is in effect.
    pub fn remaining_upstream_backoff(&self, upstream: &KeyHash) -> Duration {
        self.0.lock_state().cluster.remaining_backoff(to_protocol_key(upstream))
    }
}
