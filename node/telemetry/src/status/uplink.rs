//! The result of testing the route that a node's downloads take.

use serde::{Deserialize, Serialize};

/// What the running node reports to `imirror doctor` about its route to upstream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkCheck {
    pub proxy: ParentProxyCheck,
    /// The server of a known repository that has responded, or the reason why none has. It is `None` if nothing was
    /// requested.
    pub download: Option<Result<String, String>>,
}

/// How the parent proxy has responded to test requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ParentProxyCheck {
    #[default]
    NotConfigured,
    /// The node has no uplink.
    NotUsed,
    /// The proxy at this address has accepted a request.
    Accepted(String),
    /// The proxy at this address has responded only with 403, as it does if it allows only listed hosts.
    Denied(String),
    /// The proxy is unreachable, rejects the login or is not a proxy, for this reason.
    Failed(String),
}

/// A shortcoming of a mirror that is not down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorWeakness {
    /// The mirror has left a request unanswered, and has not responded since.
    Silent,
    /// The mirror has older metadata than the node has seen. This is only reported, and does not change its rank.
    Lagging,
    /// The mirror sends only one range for each request.
    SingleRange,
}

/// What one mirror has recently shown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeakMirror {
    /// The mirror's `HOST:PORT`.
    pub mirror: String,
    pub weaknesses: Vec<MirrorWeakness>,
}

impl std::fmt::Display for WeakMirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let describe = |weakness: &MirrorWeakness| match weakness {
            MirrorWeakness::Silent => "is silent",
            MirrorWeakness::Lagging => "is lagging",
            MirrorWeakness::SingleRange => "sends only one range for each request",
        };
        write!(f, "{} {}", self.mirror, self.weaknesses.iter().map(describe).collect::<Vec<_>>().join(" and "))
    }
}
