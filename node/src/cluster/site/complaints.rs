//! Rate-limits log messages about other nodes to one per cause per hour.

use std::net::SocketAddr;
use std::time::Duration;

use imirror_protocol::{NodeId, Why};

use super::Inner;

/// The maximum number of causes tracked at the same time. Further causes are not logged.
const COMPLAINTS_MAX: usize = 256;

/// The minimum interval between log messages for the same cause.
const COMPLAIN_EVERY: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Complaint {
    /// A node of another site tried to connect. All such nodes count as one cause, because a machine can connect from
    /// several addresses and a neighbouring site can have many nodes.
    Stranger,
    /// This node dialled a node of another site.
    OtherSite,
    Peer(NodeId, Why),
    NoUdp(SocketAddr),
    Duplicate,
}

impl Inner {
    /// Calls `log` unless the same complaint was logged within `COMPLAIN_EVERY`.
    pub(super) fn complain(&self, complaint: Complaint, log: impl FnOnce()) {
        let now = tokio::time::Instant::now();
        let mut complaints = self.complaints.lock();
        if complaints.len() >= COMPLAINTS_MAX {
            complaints.retain(|_, at| now.duration_since(*at) < COMPLAIN_EVERY);
        }
        let is_new = complaints.get(&complaint).is_none_or(|at| now.duration_since(*at) >= COMPLAIN_EVERY);
        if is_new && complaints.len() < COMPLAINTS_MAX {
            complaints.insert(complaint, now);
            log();
        }
    }
}
