//! The output of `imirror status --json` and `/-/api/status`. The JSON field names are a stable public interface.

mod address_tests;
mod bypass;
mod client_activity;
mod client_list;
mod listing;
mod members;
mod outages;
mod problems;
mod readiness;
mod results;
mod settings;
mod site;
mod slowness;
mod uplink;
mod visitors;
mod why;

use std::collections::BTreeMap;

use imirror_base::os::clock::Timestamp;
use imirror_common::site_key::SiteKey;
use imirror_content::repository::TopLevelMetadataStatus;
use imirror_content::rules::outcome::Outcome;
use serde::{Deserialize, Serialize};

use super::RepositorySavings;
use super::history::TrafficTotals;
pub use address_tests::{AddressFailure, AddressKind, AddressTest};
pub use bypass::{BYPASS_ADVICE, BYPASS_REASONS, RepositoryReport};
pub(super) use client_activity::start_of_minute;
pub use client_activity::{ClientActivity, ClientError, ClientNote, RequestsInMinute};
pub use client_list::{ClientQuery, ClientSortOrder, ClientsCommandOutput, RemovedClient};
pub use listing::{CachedFile, FileListQuery, FileListing, FileSortOrder};
pub use members::{DownNode, NodeDownReason, NodeVersionAndNetwork, RemovedNode, SiteMembers};
pub use outages::RepositoryState;
pub use problems::{Problem, ProblemKind};
pub use readiness::{PreparationStatus, Readiness, ReadinessState, ServerReadiness};
pub use results::{
    CacheVerificationProgress, ChecksumInRepositoryMetadata, DrainProgress, ImportProgress, PrefetchPackageStatus,
    PrefetchedBytes, PurgeSummary, StoredObject, UrlLookupResult,
};
pub use settings::SettingsStatus;
pub use site::{ClientWithLastNode, PeerStatusReport};
pub use slowness::{SlowClient, SlowDownload, UpstreamRate, WaitCause};
pub use uplink::{MirrorWeakness, ParentProxyCheck, UplinkCheck, WeakMirror};
pub use why::{Audience, FileStateAndHistory, LogEventKind, LoggedRequest, UrlLogEvent, WhyCommandResult};

/// The complete status of a running node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub node: NodeIdentity,
    pub site: SiteStatus,
    pub cache: CacheUsage,
    pub traffic: TrafficSinceStart,
    #[serde(rename = "flights")]
    pub downloads: Vec<DownloadProgress>,
    pub popular: Vec<PopularPackage>,
    pub repos: Vec<RepositoryStatus>,
    pub helper: PrefetcherStatus,
    pub history: DailyAndAllTimeTraffic,
    /// Recent failures, newest first.
    pub errors: Vec<RecentFailure>,
    /// The upstream servers whose content this node has served since it started, sorted by bytes in descending order.
    #[serde(default)]
    pub servers: Vec<UpstreamServerTraffic>,
    /// This node's clients, most recently seen first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<ClientStatistics>,
    /// Clients that were refused because their network is not allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedClient>,
    /// The `allow = [...]` line for the `[clients]` section of the configuration that would admit the refused clients.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub permit: String,
    /// This node's latest requests for repository content, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent_requests: Vec<RecentRequest>,
    /// This node's clients that have recently requested a server that has never worked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_notes: Vec<ClientNote>,
    /// This node's clients with the longest slow downloads of the last day.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_clients: Vec<SlowClient>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_rates: Vec<UpstreamRate>,
    /// The limits on concurrent downloads that this node has learned from refused requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_limits: Vec<UpstreamLimit>,
    /// The mirrors that this node currently tries after the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub weak_mirrors: Vec<WeakMirror>,
    #[serde(default, skip_serializing_if = "SettingsStatus::is_unknown")]
    pub settings: SettingsStatus,
    /// This node's latest attempts to connect to the other servers as a client would.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub address_tests: Vec<AddressTest>,
    /// Set while an administrator has declared the site offline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline: Option<DeclaredOutage>,
    /// Set while this node keeps the packages of `imirror prefetch run PACKAGE`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<PreparationStatus>,
    /// Whether this is the status for a visitor, in which the lists of clients, repositories, files and errors are empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub details_hidden: bool,
}

/// A period in which the nodes contact no mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredOutage {
    #[serde(with = "rfc3339")]
    pub until: Timestamp,
}

impl DeclaredOutage {
    pub const EFFECT: &str = "Clients get only cached files, and may miss updates";

    pub fn describe(self) -> String {
        format!("the site is declared offline until {}", self.until.format_local_to_minute())
    }
}

/// The result of a command that applies to all servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclarationResult {
    pub offline: Option<DeclaredOutage>,
    /// The servers that are down, have not responded, or run a release without this command.
    pub unconfirmed: Vec<String>,
}

/// The number of concurrent downloads that an upstream server or the parent proxy accepts from this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamLimit {
    /// The server's scheme, host and port, or a description of the parent proxy.
    pub host: String,
    pub downloads: usize,
}

impl std::fmt::Display for UpstreamLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let plural = if self.downloads == 1 { "" } else { "s" };
        write!(f, "{} accepts {} download{plural} at once", self.host, self.downloads)
    }
}

#[cfg(debug_assertions)]
impl Status {
    /// Returns the status of a small, busy node, for tests of the code that displays a status.
    pub fn example() -> Self {
        let history = DailyAndAllTimeTraffic {
            today: TrafficTotals {
                bytes_to_clients: 3 << 30,
                bytes_from_upstream: 1 << 30,
                bytes_saved: 2 << 30,
                upstream_busy_ms: 600_000,
                ..TrafficTotals::default()
            },
            total: TrafficTotals {
                hits: 9,
                misses: 1,
                bytes_to_clients: 90 << 30,
                bytes_from_upstream: 30 << 30,
                bytes_saved: 60 << 30,
                ..TrafficTotals::default()
            },
            midnight: Timestamp(1_793_491_200_000),
        };
        Self {
            node: NodeIdentity {
                name: "lab1".into(),
                id: "b1946ac92492d234".into(),
                version: "0.1.0".into(),
                started: Timestamp(1_793_526_185_007),
                address: "192.0.2.1:3142".into(),
                site_key: format!("imk_{}", "A".repeat(43)).parse().ok(),
            },
            site: SiteStatus {
                id: "b1946ac92492d234".into(),
                nodes: vec![SiteMemberStatus {
                    name: "lab1".into(),
                    id: "b1946ac92492d234".into(),
                    address: "192.0.2.1:3142".into(),
                    state: "alive".into(),
                    objects: 4711,
                    bytes: 12 << 30,
                    load: 0.25,
                    round_trip_ms: None,
                    details: NodeVersionAndNetwork::default(),
                    today: None,
                    report: None,
                }],
                history,
                gone: vec![],
                down: vec![],
                incompatible: vec![],
                servers: vec![],
                repository_savings: RepositorySavings::default(),
                clients_of_absent_nodes: vec![],
                neighbours: vec![],
                twin: None,
            },
            cache: CacheUsage { objects: 4711, bytes: 12 << 30, limit_bytes: 50 << 30, ..CacheUsage::default() },
            traffic: TrafficSinceStart {
                requests: 1000,
                hits: 800,
                peer_hits: 0,
                misses: 150,
                stale: 3,
                errors: 2,
                bytes_to_clients: 9_000_000_000,
                bytes_from_memory: 100_000_000,
                bytes_from_disk: 7_400_000_000,
                bytes_from_peers: 0,
                bytes_from_upstream: 1_500_000_000,
                bytes_to_peers: 0,
                bytes_saved: 7_500_000_000,
            },
            downloads: vec![DownloadProgress {
                url: "http://example.org/fedora/kernel-core-7.0.rpm".into(),
                bytes: 20 << 20,
                total: Some(80 << 20),
                readers: 3,
                source: "example.org".into(),
                rate: 5 << 20,
            }],
            popular: vec![PopularPackage { name: "kernel-core:x86_64".into(), demand: 41.6, copies: 2 }],
            repos: vec![RepositoryStatus {
                name: "fedora".into(),
                upstreams: vec!["https://example.org/pub/fedora".into()],
                metalink: None,
                roots: vec![TopLevelMetadataStatus {
                    url: "https://example.org/pub/fedora/repodata/repomd.xml".into(),
                    made: Some(1_793_519_969),
                    since: Timestamp(1_793_526_300_000),
                    packages: 60_000,
                    lists: 1,
                    earlier: 1,
                }],
            }],
            helper: PrefetcherStatus::default(),
            history,
            errors: vec![],
            servers: vec![],
            clients: vec![],
            refused: vec![],
            permit: String::new(),
            recent_requests: vec![],
            client_notes: vec![],
            slow_clients: vec![],
            upstream_rates: vec![],
            upstream_limits: vec![],
            weak_mirrors: vec![],
            settings: SettingsStatus::default(),
            address_tests: vec![],
            offline: None,
            preparation: None,
            details_hidden: false,
        }
    }
}

/// The identity of the node that produced the status.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub name: String,
    pub id: String,
    pub version: String,
    #[serde(with = "rfc3339")]
    pub started: Timestamp,
    /// The address that clients connect to, as `ADDRESS:PORT`.
    pub address: String,
    /// The public key that the node proves to its clients.
    pub site_key: Option<SiteKey>,
}

/// The site that this node belongs to, which is the cluster of nodes that share a token.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SiteStatus {
    pub id: String,
    pub nodes: Vec<SiteMemberStatus>,
    /// The traffic totals of all nodes, including nodes that have left the site.
    #[serde(default)]
    pub history: DailyAndAllTimeTraffic,
    /// Nodes that were up within the last day but have disappeared without announcing a shutdown. These nodes are also
    /// listed in `down`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<MissingNode>,
    /// All nodes that are stopped or missing, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<DownNode>,
    /// The name or address of each node that is refused for its version. These nodes are not listed in `down`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incompatible: Vec<String>,
    /// The traffic of all nodes for each upstream server, sorted by bytes in descending order. It covers the same
    /// period as `history.total`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<UpstreamServerTraffic>,
    /// The bytes that all nodes have saved, by named repository or by directory.
    #[serde(default, skip_serializing_if = "RepositorySavings::is_empty")]
    pub repository_savings: RepositorySavings,
    /// The last known client statistics of nodes whose current status is unavailable, such as stopped nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients_of_absent_nodes: Vec<ClientWithLastNode>,
    /// Nodes of other sites on this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub neighbours: Vec<NodeOfOtherSite>,
    /// The latest encounter with another node that had this node's identity, if there was one since this node started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub twin: Option<TwinEncounter>,
}

/// An encounter with another node that had the same private key, usually because one machine is a clone of the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TwinEncounter {
    pub at: Timestamp,
    pub outcome: TwinOutcome,
}

/// What this node did about another node with the same private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TwinOutcome {
    KeptIdentity,
    TookNewIdentity,
    /// This node could not replace its key, for the given reason.
    Failed(String),
}

impl TwinEncounter {
    /// Describes the encounter and its outcome for the log and for `imirror doctor`.
    pub fn describe(&self) -> String {
        let outcome = match &self.outcome {
            TwinOutcome::KeptIdentity => "This node keeps the identity, and the other node takes a new one".to_owned(),
            TwinOutcome::TookNewIdentity => "This node has taken a new identity".to_owned(),
            TwinOutcome::Failed(reason) => format!("This node cannot take a new identity: {reason}"),
        };
        format!("another node had the same identity, probably because one machine is a clone of the other. {outcome}")
    }
}

/// A node on the same network that belongs to a different site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOfOtherSite {
    pub site: String,
    /// The name that the node announces, or otherwise its address.
    pub name: String,
}

/// A node that disappeared without announcing a shutdown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingNode {
    pub name: String,
    pub id: String,
    pub address: String,
    /// The number of seconds since the node was last seen.
    pub seconds: u64,
}

/// The content from one upstream server that was served to clients. `bytes_saved` is the part of `bytes` that did not
/// have to be downloaded from that server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamServerTraffic {
    pub name: String,
    pub requests: u64,
    pub bytes: u64,
    pub bytes_saved: u64,
}

/// The statistics for a machine that downloads through this node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClientStatistics {
    /// The client's IP address.
    pub name: String,
    pub requests: u64,
    pub bytes: u64,
    pub bytes_saved: u64,
    #[serde(default, with = "rfc3339")]
    pub last_seen: Timestamp,
    /// True if the client updates its list of nodes automatically, and false if the setup script gave it fixed node
    /// addresses. `None` if neither applies, for example because the client's proxy was configured manually.
    #[serde(default)]
    pub follows_site: Option<bool>,
    /// The version of the client's `imirror` binary, if it has one.
    #[serde(default)]
    pub client_version: Option<String>,
    /// The name that reverse DNS gives for the client's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    /// The client's distribution and release, or else its package manager, as inferred from its requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
    /// The ID under which the machine has identified itself. It is the client's own claim, and is only for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repositories: Option<RepositoryReport>,
}

impl ClientStatistics {
    /// Returns a label that says whether the client's list of nodes is updated automatically or fixed, if that is
    /// known.
    pub fn describe_node_discovery(&self) -> Option<&'static str> {
        self.follows_site.map(|follows_site| if follows_site { "automatic list" } else { "fixed list" })
    }
}

/// A finished request in the web UI's list of recent requests. The client is deliberately not identified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentRequest {
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    /// The URL without its query string.
    pub url: String,
    pub outcome: Outcome,
    pub bytes: u64,
}

/// A client that was refused because its network is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedClient {
    /// The client's IP address.
    pub name: String,
    pub times: u64,
    #[serde(with = "rfc3339")]
    pub last_seen: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SiteMemberStatus {
    pub name: String,
    pub id: String,
    pub address: String,
    /// The node's state: `alive`, `suspect` (not responding), `draining` (copying its cache to peers before it leaves)
    /// or `dead`.
    pub state: String,
    pub objects: u64,
    pub bytes: u64,
    /// The node's load, from 0 (idle) to 1 (fully busy).
    pub load: f64,
    /// The round-trip time between this member and the node that produced the status, in milliseconds. It is `None` if
    /// the two are the same node or are not connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<f64>,
    #[serde(flatten)]
    pub details: NodeVersionAndNetwork,
    /// The node's last known traffic since midnight. The value is available even if the node has not responded to the
    /// latest request for its status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub today: Option<TrafficTotals>,
    /// The latest status report that this peer has sent, if any. It is `None` in the entry for the local node, whose
    /// data is in the top-level fields of `Status`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<PeerStatusReport>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheUsage {
    pub objects: u64,
    pub bytes: u64,
    pub limit_bytes: u64,
    /// The number of objects evicted since the node started.
    #[serde(default)]
    pub evictions: u64,
    /// The total size of the objects evicted since the node started.
    #[serde(default)]
    pub evicted_bytes: u64,
    /// The part of `evicted_bytes` that was requested in the week before its eviction, and was neither replaced nor spare.
    #[serde(default)]
    pub evicted_in_use_bytes: u64,
    /// The cached bytes by kind of content: `distributions`, `images`, `Python` or `OSTree`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shares: BTreeMap<String, u64>,
}

impl CacheUsage {
    /// Describes how much disk space each kind of content uses, formatting sizes with `format_size`. Returns `None`
    /// unless there are at least two kinds.
    pub fn describe_usage_by_content_kind(&self, format_size: impl Fn(u64) -> String) -> Option<String> {
        let shares = self.shares.iter().map(|(name, size)| format!("{name} {}", format_size(*size)));
        (self.shares.len() > 1).then(|| shares.collect::<Vec<_>>().join(", "))
    }
}

/// Traffic totals since the node started. Tunnelled, passed-through and refused requests count towards `requests`, but
/// are neither hits nor misses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSinceStart {
    /// All requests except those for the node's own endpoints.
    pub requests: u64,
    /// Requests served from this node's cache, either fresh or revalidated, or from a download already in progress.
    pub hits: u64,
    pub peer_hits: u64,
    pub misses: u64,
    /// Requests served without revalidation because upstream was unreachable.
    pub stale: u64,
    pub errors: u64,
    pub bytes_to_clients: u64,
    pub bytes_from_memory: u64,
    pub bytes_from_disk: u64,
    pub bytes_from_peers: u64,
    pub bytes_from_upstream: u64,
    pub bytes_to_peers: u64,
    /// Bytes sent to clients that did not need an additional download from upstream.
    #[serde(default)]
    pub bytes_saved: u64,
}

/// A download in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DownloadProgress {
    pub url: String,
    /// The number of bytes received so far.
    pub bytes: u64,
    /// The size of the complete file in bytes, if known.
    pub total: Option<u64>,
    pub readers: u64,
    /// The host or peer that the file is being downloaded from.
    pub source: String,
    /// The average rate since the download started, in bytes per second.
    pub rate: u64,
}

impl DownloadProgress {
    pub fn is_from_peer(&self) -> bool {
        self.source.starts_with("SIBLING_HIT/")
    }

    /// Returns the host or node that the download comes from, and a human-readable description of its role.
    /// [`Self::source`] holds the same information as a Squid hierarchy field.
    pub fn source_host_and_role(&self) -> (&str, &'static str) {
        match self.source.split_once('/') {
            Some(("FIRSTUP_PARENT", proxy)) => (proxy, "parent proxy"),
            Some(("SIBLING_HIT", node)) => (node, "node of the site"),
            Some(("HIER_DIRECT", host)) => (host, "upstream"),
            _ => (&self.source, "upstream"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PopularPackage {
    pub name: String,
    /// The number of requests for the package, with older requests weighted less.
    pub demand: f64,
    /// The number of running nodes that have cached the most recently requested version of the package, or 0 if no such
    /// node is known.
    #[serde(default)]
    pub copies: u64,
}

impl PopularPackage {
    /// Returns the name without an architecture that stands for all architectures.
    pub fn display_name(&self) -> &str {
        [":all", ":noarch", ":any"].iter().find_map(|suffix| self.name.strip_suffix(suffix)).unwrap_or(&self.name)
    }
}

/// A repository that is either configured or known from metadata that clients have requested.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RepositoryStatus {
    /// The configured name, or otherwise the base URL of the repository's packages.
    pub name: String,
    pub upstreams: Vec<String>,
    pub metalink: Option<String>,
    /// The repository's top-level metadata files.
    #[serde(default)]
    pub roots: Vec<TopLevelMetadataStatus>,
}

impl RepositoryStatus {
    /// Returns the name that the administrator or the clients use. `name` is only a cache key for a client's mirror list.
    pub fn display_name(&self) -> &str {
        self.metalink.as_ref().filter(|_| self.name.contains('/')).unwrap_or(&self.name)
    }

    /// Returns URLs on the servers from which the repository is downloaded.
    pub fn urls(&self) -> Vec<&String> {
        let mut urls: Vec<&String> = self.upstreams.iter().chain(&self.metalink).collect();
        if urls.is_empty() {
            urls.extend(self.roots.iter().map(|top_level| &top_level.url));
        }
        urls
    }

    /// Returns when the repository's newest metadata was published.
    pub fn newest_publication_time(&self) -> Option<Timestamp> {
        let published = self.roots.iter().filter_map(|top_level| top_level.made).max();
        published.map(|seconds| Timestamp(seconds.saturating_mul(1000)))
    }

    /// Returns whether the node has parsed any of the repository's package indexes. This can be false for a repository
    /// in use, because clients that already have an index do not request it.
    pub fn has_parsed_package_index(&self) -> bool {
        self.roots.iter().any(|top_level| top_level.lists > 0)
    }

    /// Returns the number of packages in the parsed package indexes.
    pub fn package_count(&self) -> u64 {
        self.roots.iter().map(|top_level| top_level.packages).sum()
    }
}

/// The progress of the prefetcher, which downloads packages before clients request them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefetcherStatus {
    pub enabled: bool,
    /// A human-readable description of what the prefetcher is doing or waiting for.
    pub doing: String,
    /// The number of packages selected for prefetching. `present` counts those that the site already has.
    pub wanted: u64,
    pub present: u64,
    pub bytes_wanted: u64,
    pub bytes_present: u64,
    /// The number of packages whose last download attempt failed.
    pub failed: u64,
    /// The download that the prefetcher is currently running.
    pub current: Option<DownloadProgress>,
    /// The estimated time to finish at the current rate, or `None` if nothing is being downloaded.
    pub seconds_left: Option<u64>,
    /// Packages that cannot be prefetched because no repository that clients use contains them. A missing dependency is
    /// listed with the package that requires it.
    pub missing: Vec<String>,
    /// Whether some packages are not prefetched because the selection has reached its limit on total size or number of
    /// packages.
    pub is_cut: bool,
    /// The number of prefetch runs completed since the node started. A run checks the repository metadata for updates,
    /// and then downloads the selected packages that are not cached yet.
    pub rounds: u64,
    pub prefetched_bytes: PrefetchedBytes,
}

/// Traffic totals that persist across restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DailyAndAllTimeTraffic {
    /// The totals since midnight, local time.
    pub today: TrafficTotals,
    /// The totals since the node was first started.
    pub total: TrafficTotals,
    /// The start of the day that `today` covers.
    pub midnight: Timestamp,
}

/// An entry in the list of recent failures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentFailure {
    /// When the failure last occurred.
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    /// The URL or other resource that was requested.
    pub what: String,
    pub why: String,
    /// How often the failure has occurred since it was added to the list of recent failures.
    pub times: u64,
}

/// The node's current problems. A node with a problem of its own is called degraded, and continues to serve clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The reasons why the node is degraded. The list is empty if the node is healthy.
    pub degraded: Vec<String>,
    /// The upstream hosts that are currently marked as unreachable, each as `HOST: CAUSE; DETAILS`. A server that
    /// has never worked appears in [`Status::client_notes`] instead, if other servers work and few clients
    /// request it.
    pub unreachable: Vec<String>,
    /// Whether another host has responded since those in `unreachable` failed, so that the uplink is not the cause.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reaches_other_hosts: bool,
    /// The unreachable mirrors of repositories that have a working mirror too, in the same form.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped_mirrors: Vec<String>,
    /// The upstream hosts that recently sent content with a wrong checksum or signature, each with the details.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checksum_mismatches: Vec<String>,
    /// The logins that are unusable or that their vendor refuses, each as `NAME: REASON`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub logins: Vec<String>,
    /// The hosts to which a safe default has recently refused a request, each as `HOST: REASON`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused_hosts: Vec<String>,
}

/// Serialises timestamps in RFC 3339 format: `2026-11-01T09:43:05.123Z`.
mod rfc3339 {
    use imirror_base::os::clock::Timestamp;
    use serde::de::{Deserialize, Deserializer, Error};
    use serde::ser::Serializer;

    use crate::format;

    pub(super) fn serialize<S: Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        let mut text = String::new();
        format::write_rfc3339(*at, &mut text).map_err(serde::ser::Error::custom)?;
        serializer.serialize_str(&text)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(deserializer)?;
        let at: jiff::Timestamp = text.parse().map_err(D::Error::custom)?;
        Ok(Timestamp(u64::try_from(at.as_millisecond()).unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_survives_json_with_times_in_rfc_3339() {
        let json = serde_json::to_value(Status::example()).unwrap();
        assert_eq!(json["node"]["started"], "2026-11-01T09:43:05.007Z");
        assert_eq!(serde_json::from_value::<Status>(json).unwrap(), Status::example());
    }
}
