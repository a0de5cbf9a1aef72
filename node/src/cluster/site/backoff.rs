//! Site-wide backoff from an upstream that has rate-limited one of the nodes.

use std::time::Duration;

use imirror_protocol::Input;

use super::{Site, protocol_key};
use crate::content::KeyHash;

impl Site {
    /// Makes all nodes back off from `upstream` for `time`. All nodes must use the same key for the same upstream.
    pub fn back_off(&self, upstream: &KeyHash, time: Duration) {
        self.0.handle_input(Input::BackOff { upstream: protocol_key(upstream), time });
    }

    /// Returns the remaining backoff time for `upstream`, or zero if there is none.
    pub fn remaining_backoff(&self, upstream: &KeyHash) -> Duration {
        self.0.lock_state().cluster.remaining_backoff(protocol_key(upstream))
    }
}
