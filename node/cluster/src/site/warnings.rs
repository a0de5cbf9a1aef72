//! Rate-limits log messages about other nodes to one per cause per hour.

use std::net::SocketAddr;
use std::time::Duration;

use imirror_protocol::{NodeId, PeerFault};

use super::SiteInner;

/// The maximum number of distinct warnings about peers that are rate-limited at the same time. Further warnings are not
/// logged.
const RATE_LIMITED_WARNINGS_MAX: usize = 256;

/// The minimum interval before the same warning about a peer is logged again.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerWarning {
    /// A node of another site tried to connect. All such attempts share one rate-limited warning, because a machine can
    /// connect from several addresses and a neighbouring site can have many nodes.
    UnknownPeer,
    /// This node dialled a node of another site.
    OtherSite,
    ProtocolViolation(NodeId, PeerFault),
    UdpBlocked(SocketAddr),
}

impl SiteInner {
    /// Calls `log` unless the same warning was logged within `WARNING_REPEAT_INTERVAL`.
    pub(super) fn warn_rate_limited(&self, warning: PeerWarning, log: impl FnOnce()) {
        let now = tokio::time::Instant::now();
        let mut warnings = self.warnings.lock();
        if warnings.len() >= RATE_LIMITED_WARNINGS_MAX {
            warnings.retain(|_, at| now.duration_since(*at) < WARNING_REPEAT_INTERVAL);
        }
        let is_new = warnings.get(&warning).is_none_or(|at| now.duration_since(*at) >= WARNING_REPEAT_INTERVAL);
        if is_new && warnings.len() < RATE_LIMITED_WARNINGS_MAX {
            warnings.insert(warning, now);
            log();
        }
    }
}
