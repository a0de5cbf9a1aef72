//! The one deadline for the delays that the local proxy adds to a download: finding a node, comparing the hosts file
//! with that node, and holding back the response. It starts when the file's digest is known.
//!
//! The deadline never skips a check, because checks continue after the response has begun. Nor does it end the wait for
//! a working node. That node may be waiting for upstream, as a direct client would, and a crowd that left it would
//! download the file once for each machine. [`super::node_progress`] decides when to leave a node.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// The search for a node takes less than half of this time unless this machine is overloaded.
pub(super) const DEADLINE: Duration = Duration::from_secs(4);

/// The Hugging Face client gives up after this time without a byte. No supported tool has a shorter default.
const SHORTEST_TOOL_TIMEOUT: Duration = Duration::from_secs(10);

const _: () = assert!(
    2 * DEADLINE.as_millis() < SHORTEST_TOOL_TIMEOUT.as_millis(),
    "the deadline must leave most of a tool's timeout to upstream"
);

/// Returns the result of `operation`, or cancels it and returns `None` if `deadline` passes first.
pub(super) async fn run_until<T>(deadline: Option<Instant>, operation: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, operation).await.ok(),
        None => Some(operation.await),
    }
}
