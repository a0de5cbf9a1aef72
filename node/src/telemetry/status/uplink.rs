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
