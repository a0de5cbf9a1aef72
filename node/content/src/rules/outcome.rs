//! The outcome of a request, and its representation in the access log, the metrics and the `Cache-Status` header.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// How a request was served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// Served from this node's memory without contacting upstream.
    MemoryHit,
    /// Served from this node's disk without contacting upstream.
    Hit,
    /// Fetched from another node of the site.
    PeerHit,
    /// Fetched from upstream by a download that this request started.
    Miss,
    /// Served from a download that another request had started.
    Collapsed,
    /// Served from this node's cache after a successful revalidation with upstream.
    RefreshUnmodified,
    /// Fetched from upstream, because revalidation found a newer version than the cached one.
    RefreshModified,
    /// Served from this node's cache without revalidation, because upstream is unreachable.
    Stale,
    /// Relayed through a CONNECT tunnel, whose contents are not inspected.
    Tunnel,
    /// Forwarded to upstream without caching the response.
    Pass,
    /// Denied because the client's network, the destination, the port or the method is not allowed.
    Denied,
    /// Failed because the request was malformed or no source could provide a response.
    Error,
    /// A request for one of the node's own endpoints under `/-/`.
    Own,
}

impl Outcome {
    /// All outcomes, in the order of their discriminants.
    pub const ALL: [Self; 13] = [
        Self::MemoryHit,
        Self::Hit,
        Self::PeerHit,
        Self::Miss,
        Self::Collapsed,
        Self::RefreshUnmodified,
        Self::RefreshModified,
        Self::Stale,
        Self::Tunnel,
        Self::Pass,
        Self::Denied,
        Self::Error,
        Self::Own,
    ];

    /// Returns the name of the outcome in metric labels and in the JSON access log.
    pub fn label(self) -> &'static str {
        match self {
            Self::MemoryHit => "memory-hit",
            Self::Hit => "hit",
            Self::PeerHit => "peer-hit",
            Self::Miss => "miss",
            Self::Collapsed => "collapsed",
            Self::RefreshUnmodified => "refresh-unmodified",
            Self::RefreshModified => "refresh-modified",
            Self::Stale => "stale",
            Self::Tunnel => "tunnel",
            Self::Pass => "pass",
            Self::Denied => "denied",
            Self::Error => "error",
            Self::Own => "own",
        }
    }

    /// Returns a human-readable description of where the response came from.
    pub fn description(self) -> &'static str {
        match self {
            Self::MemoryHit => "served from memory on this node",
            Self::Hit => "served from disk on this node",
            Self::PeerHit => "served from another node",
            Self::Miss => "downloaded from upstream",
            Self::Collapsed => "shared a download in progress for another client",
            Self::RefreshUnmodified => "served from this node after revalidation",
            Self::RefreshModified => "downloaded a new version from upstream",
            Self::Stale => "served a stale copy from this node because upstream did not confirm it",
            Self::Tunnel => "tunnelled and not cached",
            Self::Pass => "passed through from upstream and not cached",
            Self::Denied => "refused",
            Self::Error => "failed",
            Self::Own => "served by this node itself",
        }
    }

    /// Returns Squid's result code (`%Ss`) for this outcome and HTTP status.
    pub fn squid_result_code(self, status: u16) -> &'static str {
        match self {
            Self::MemoryHit | Self::Hit if status == 304 => "TCP_IMS_HIT",
            Self::MemoryHit => "TCP_MEM_HIT",
            Self::Hit => "TCP_HIT",
            Self::Collapsed => "TCP_CF_HIT",
            Self::RefreshUnmodified => "TCP_REFRESH_UNMODIFIED",
            Self::RefreshModified => "TCP_REFRESH_MODIFIED",
            Self::Stale => "TCP_OFFLINE_HIT",
            Self::Tunnel => "TCP_TUNNEL",
            Self::Denied => "TCP_DENIED",
            Self::Error if status < 500 => "NONE",
            Self::Own => "NONE",
            // Squid logs a response from a sibling cache as a miss with the hierarchy code SIBLING_HIT.
            Self::PeerHit | Self::Miss | Self::Pass | Self::Error => "TCP_MISS",
        }
    }

    /// Returns the parameters for this node's entry in the `Cache-Status` header (RFC 9211 section 2).
    pub(crate) fn cache_status_parameters(self) -> &'static str {
        match self {
            Self::MemoryHit | Self::Hit => "hit",
            Self::PeerHit => "fwd=uri-miss",
            Self::Miss => "fwd=uri-miss; stored",
            Self::Collapsed => "fwd=uri-miss; collapsed",
            Self::RefreshUnmodified => "fwd=stale; fwd-status=304",
            Self::RefreshModified => "fwd=stale; fwd-status=200; stored",
            Self::Stale => "hit; detail=stale",
            Self::Tunnel | Self::Pass => "fwd=bypass",
            Self::Denied => "detail=denied",
            Self::Error => "fwd=miss; detail=error",
            Self::Own => "detail=own",
        }
    }

    /// Returns whether the content was served without an additional download from upstream.
    pub fn avoided_upstream_download(self) -> bool {
        self.is_hit() || matches!(self, Self::PeerHit | Self::Stale)
    }

    /// Returns whether the request counts as a local hit. This includes joining a download that was already in
    /// progress.
    pub fn is_hit(self) -> bool {
        matches!(self, Self::MemoryHit | Self::Hit | Self::Collapsed | Self::RefreshUnmodified)
    }
}

/// The kind of content that was requested. Metrics report it in the `class` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestedContentKind {
    Package,
    ImmutableMetadata,
    MutableMetadata,
    /// Anything that is not repository content, including tunnels.
    Other,
    /// The node's own endpoints under `/-/`.
    Own,
}

impl RequestedContentKind {
    /// All kinds of content, in the order of their discriminants.
    pub const ALL: [Self; 5] = [Self::Package, Self::ImmutableMetadata, Self::MutableMetadata, Self::Other, Self::Own];

    /// Returns the name of this kind of content in metric labels and in the JSON access log.
    pub fn label(self) -> &'static str {
        match self {
            Self::Package => "package",
            Self::ImmutableMetadata => "immutable-metadata",
            Self::MutableMetadata => "mutable-metadata",
            Self::Other => "other",
            Self::Own => "own",
        }
    }
}

/// Where a request was forwarded to. `Display` formats it as Squid's hierarchy field (`%Sh/%<a`) for the access log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SquidHierarchy<'a> {
    /// The request was not forwarded.
    None,
    /// The request went directly to the upstream server with this address.
    Direct(IpAddr),
    /// The request went through the parent proxy.
    Parent(&'a str),
    /// A peer served the content.
    Sibling(&'a str),
}

impl SquidHierarchy<'_> {
    /// Extracts the address or name from a formatted hierarchy field. For `HIER_DIRECT/192.0.2.1` it returns
    /// `192.0.2.1`.
    pub fn extract_host(text: &str) -> &str {
        text.split_once('/').map_or(text, |(_, address)| address)
    }
}

impl fmt::Display for SquidHierarchy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("HIER_NONE/-"),
            Self::Direct(address) => write!(f, "HIER_DIRECT/{}", address.to_canonical()),
            Self::Parent(proxy) => write!(f, "FIRSTUP_PARENT/{proxy}"),
            Self::Sibling(peer) => write!(f, "SIBLING_HIT/{peer}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enum_discriminants_match_their_array_positions_and_labels_match_json() {
        for (index, outcome) in Outcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome as usize, index);
            assert_eq!(serde_json::to_string(&outcome).unwrap(), format!("\"{}\"", outcome.label()));
        }
        for (index, content_kind) in RequestedContentKind::ALL.into_iter().enumerate() {
            assert_eq!(content_kind as usize, index);
            assert_eq!(serde_json::to_string(&content_kind).unwrap(), format!("\"{}\"", content_kind.label()));
        }
    }

    #[test]
    fn hits_get_squid_codes_that_log_analysers_count_as_hits() {
        for outcome in Outcome::ALL.into_iter().filter(|o| o.is_hit()) {
            let code = outcome.squid_result_code(200);
            assert!(code.contains("HIT") || code.contains("UNMODIFIED"), "{code}");
        }
        assert_eq!(Outcome::Miss.squid_result_code(200), "TCP_MISS");
        assert_eq!(Outcome::Hit.squid_result_code(304), "TCP_IMS_HIT");
        assert_eq!(Outcome::Error.squid_result_code(400), "NONE");
        assert_eq!(Outcome::Error.squid_result_code(504), "TCP_MISS");
    }

    /// A forwarded request must not also be reported as a hit (RFC 9211 2.2).
    #[test]
    fn cache_status_never_has_both_hit_and_fwd() {
        let both = |status: &str| status.contains("hit") && status.contains("fwd=");
        assert_eq!(Outcome::ALL.iter().find(|outcome| both(outcome.cache_status_parameters())), None);
    }

    #[test]
    fn hierarchy_is_formatted_as_in_squid() {
        let mapped: IpAddr = "::ffff:192.0.2.1".parse().unwrap();
        assert_eq!(SquidHierarchy::Direct(mapped).to_string(), "HIER_DIRECT/192.0.2.1");
        assert_eq!(SquidHierarchy::Parent("squid").to_string(), "FIRSTUP_PARENT/squid");
        assert_eq!(SquidHierarchy::Sibling("lab2").to_string(), "SIBLING_HIT/lab2");
        assert_eq!(SquidHierarchy::None.to_string(), "HIER_NONE/-");
        assert_eq!(SquidHierarchy::extract_host("HIER_DIRECT/192.0.2.1"), "192.0.2.1");
    }
}
