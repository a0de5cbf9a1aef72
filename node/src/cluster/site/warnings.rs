//! Rate-limits log messages about other nodes to one per cause per hour.

use std::net::SocketAddr;
use std::time::Duration;

use imirror_protocol::{NodeId, PeerFault};

use super::SiteInner;

/// The maximum number of causes tracked at the same time. Further causes are not logged.
const WARNINGS_MAX: usize = 256;

/// The minimum interval between log messages for the same cause.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerWarning {
    /// A node of another site tried to connect. All such nodes count as one cause, because a machine can connect from
    /// several addresses and a neighbouring site can have many nodes.
    UnknownPeer,
    /// This node dialled a node of another site.
    OtherSite,
    Peer(NodeId, PeerFault),
    NoUdp(SocketAddr),
    Duplicate,
}

impl SiteInner {
    /// Calls `log` unless the same warning was logged within `WARNING_INTERVAL`.
    pub(super) fn warn_rate_limited(&self, warning: PeerWarning, log: impl FnOnce()) {
        let now = tokio::time::Instant::now();
        let mut warnings = self.warnings.lock();
        if warnings.len() >= WARNINGS_MAX {
            warnings.retain(|_, at| now.duration_since(*at) < WARNING_INTERVAL);
        }
        let is_new = warnings.get(&warning).is_none_or(|at| now.duration_since(*at) >= WARNING_INTERVAL);
        if is_new && warnings.len() < WARNINGS_MAX {
            warnings.insert(warning, now);
            log();
        }
    }
}
