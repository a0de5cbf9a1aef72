//! Everything that one node can ask another outside the cluster protocol. A query is a word, optionally followed by a
//! space and an argument. A response is JSON. Nodes of all versions exchange these texts, so they must not change.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use imirror_protocol::{MemberStatus, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::declarations::Declarations;
use super::roster::RosterUpdate;
pub use super::site::reports::PEER_REPORT_BYTES_MAX;
use imirror_base::os::clock::Timestamp;
use imirror_content::KeyHash;
use imirror_telemetry::RepositorySavings;
use imirror_telemetry::history::{
    ChartTimeSpan, TotalsByNode, TrafficHistoryReplica, TrafficRateSeries, TrafficTotals,
};
use imirror_telemetry::status::{
    Audience, ClientStatistics, DailyAndAllTimeTraffic, FileListQuery, PeerStatusReport, UpstreamServerTraffic,
};

use super::site::{ShortKey, Site};

/// A query from one node to another.
#[derive(Debug)]
pub enum PeerQuery {
    /// Requests the peer's current status, as a [`StatusReportResponse`].
    Status,
    /// Requests the peer's [`TrafficRateSeries`] for a chart.
    TransferRates(ChartTimeSpan),
    /// Sends the traffic totals of all nodes that the sender knows. The peer responds with the totals that it knows.
    TrafficTotals(TotalsByNode),
    /// Sends the list of known nodes, and requests the peer's list and statistics in a message of the same type.
    RosterAndStatistics(Box<RosterAndStatisticsMessage>),
    /// Requests the peer's logged requests and events for the files that match a name, for `imirror why`.
    FileHistory(String, Audience),
    /// Requests the peer's cached files that match a pattern, for `imirror list`.
    MatchingFiles(FileListQuery),
    /// Asks how often and when the peer last served the files with these cache keys, for `imirror list`.
    FileHits(Vec<KeyHash>),
    /// Requests the next [`ClientStatistics`] of the peer in the order of their addresses, starting after this address.
    Clients(Option<IpAddr>),
    /// Requests the recent requests and errors of a client at the peer.
    ClientActivity(IpAddr),
    /// Removes a client from the peer's statistics, for `imirror clients remove`.
    RemoveClient(Box<ClientStatistics>),
    /// Requests how often the peer's clients have requested each package, for the prefetcher.
    PackageRequestCounts,
    /// Asks which of these package files the peer's clients have recently requested, for the prefetcher's statistics.
    RequestedPackages(Vec<ShortKey>),
    /// Requests the peer's [`imirror_base::config::SiteSettings`], for a server that joins the site.
    SiteSettings,
    /// Requests the peer's `public_address`, and whether the peer is stopping.
    PublicAddress,
    /// Makes a server repeat its connection tests now, for `imirror doctor`. The results are in its next status.
    TestConnections,
    /// Requests the bytes that the peer has cached under each of these base URLs.
    RepositorySizes(Vec<String>),
    /// Requests the peer's copy of the mirror list at this URL, which the sender cannot download.
    MirrorList(String),
    /// Sends the site's declarations. The peer responds with its own, once it has applied and saved them.
    Declarations(Declarations),
    /// Requests the repositories that the peer's clients use, for `imirror prefetch run PACKAGE`.
    RepositoriesInUse,
}

impl PeerQuery {
    /// Returns the text that is sent to the peer.
    pub(super) fn to_text(&self) -> serde_json::Result<String> {
        use serde_json::to_string as json;
        Ok(match self {
            Self::Status => "now".into(),
            Self::SiteSettings => "settings".into(),
            Self::PublicAddress => "address".into(),
            Self::TestConnections => "test".into(),
            Self::RepositorySizes(bases) => format!("sizes {}", json(bases)?),
            Self::MirrorList(url) => format!("mirror-list {url}"),
            Self::Declarations(all) => format!("declarations {}", json(all)?),
            Self::RepositoriesInUse => "repositories".into(),
            Self::TransferRates(span) => span.name().into(),
            Self::TrafficTotals(totals) => format!("counted {}", json(totals)?),
            Self::RosterAndStatistics(message) => format!("records {}", json(message)?),
            Self::FileHistory(name, Audience::Operator) => format!("why {name}"),
            Self::FileHistory(name, Audience::Visitor) => format!("public-why {name}"),
            Self::MatchingFiles(query) => format!("list {}", json(query)?),
            Self::FileHits(keys) => format!("use {}", json(keys)?),
            Self::Clients(after) => format!("clients {}", json(after)?),
            Self::ClientActivity(client) => format!("client {client}"),
            Self::RemoveClient(client) => format!("remove-client {}", json(client)?),
            Self::PackageRequestCounts => "popularity".into(),
            Self::RequestedPackages(keys) => format!("requested {}", json(keys)?),
        })
    }

    /// Returns whether a server responds to this query from a workstation, which sees no more of it than a visitor does.
    pub const fn is_open_to_workstations(&self) -> bool {
        matches!(self, Self::Status | Self::TransferRates(_) | Self::TrafficTotals(_) | Self::RosterAndStatistics(_))
    }

    /// Returns the query to which a workstation responds, which trusts no sender, or `None` if it declines.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn restrict_for_untrusted_peer(self) -> Option<Self> {
        match self {
            // These queries reveal the node's status and cached files, and change nothing.
            Self::Status
            | Self::TransferRates(_)
            | Self::MatchingFiles(_)
            | Self::FileHits(_)
            | Self::RepositorySizes(_)
            | Self::Clients(_)
            | Self::PackageRequestCounts
            | Self::RequestedPackages(_) => Some(self),
            // These queries can falsify only the status pages.
            Self::TrafficTotals(_) | Self::RosterAndStatistics(_) | Self::RemoveClient(_) => Some(self),
            // The request log can contain private URLs.
            Self::FileHistory(name, _) => Some(Self::FileHistory(name, Audience::Visitor)),
            Self::ClientActivity(_) => None,
            // A workstation's settings would make a server refuse all clients.
            Self::SiteSettings => None,
            // These queries concern only servers.
            Self::PublicAddress
            | Self::TestConnections
            | Self::MirrorList(_)
            | Self::Declarations(_)
            | Self::RepositoriesInUse => None,
        }
    }

    /// Parses a peer's query. Returns `None` if the query is malformed or comes from a later version.
    pub fn parse(text: &str) -> Option<Self> {
        use serde_json::from_str as json;
        match text.split_once(' ') {
            None if text == "now" => Some(Self::Status),
            None if text == "settings" => Some(Self::SiteSettings),
            None if text == "address" => Some(Self::PublicAddress),
            None if text == "test" => Some(Self::TestConnections),
            None if text == "repositories" => Some(Self::RepositoriesInUse),
            None if text == "popularity" => Some(Self::PackageRequestCounts),
            None => ChartTimeSpan::from_name(text).map(Self::TransferRates),
            Some(("counted", totals)) => json(totals).ok().map(Self::TrafficTotals),
            Some(("records", message)) => json(message).ok().map(Self::RosterAndStatistics),
            Some(("why", name)) => Some(Self::FileHistory(name.into(), Audience::Operator)),
            Some(("public-why", name)) => Some(Self::FileHistory(name.into(), Audience::Visitor)),
            Some(("list", query)) => json(query).ok().map(Self::MatchingFiles),
            Some(("sizes", bases)) => json(bases).ok().map(Self::RepositorySizes),
            Some(("mirror-list", url)) => Some(Self::MirrorList(url.into())),
            Some(("declarations", all)) => json(all).ok().map(Self::Declarations),
            Some(("use", keys)) => json(keys).ok().map(Self::FileHits),
            Some(("clients", after)) => json(after).ok().map(Self::Clients),
            Some(("client", client)) => client.parse().ok().map(Self::ClientActivity),
            Some(("remove-client", client)) => json(client).ok().map(Self::RemoveClient),
            Some(("requested", keys)) => json(keys).ok().map(Self::RequestedPackages),
            Some(_) => None,
        }
    }
}

/// The reason why a [`PeerQuery`] has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerQueryError {
    /// The peer is unreachable, did not respond in time, or sent a malformed response.
    NoResponse,
    /// The peer is working, but does not know the query or has no result for it.
    Declined,
}

impl Site {
    /// Sends `query` to `peer`, and decodes the response if it arrives within `timeout`.
    pub async fn query_peer<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        query: &PeerQuery,
        timeout: Duration,
    ) -> Result<T, PeerQueryError> {
        let text = query.to_text().map_err(|_| PeerQueryError::NoResponse)?;
        decode_response(self.request_report_from_peer(peer, &text, timeout).await)
    }

    /// Sends `query` to those `members` that are connected, and returns the results that arrive within `timeout`.
    pub async fn query_peers<T: DeserializeOwned>(
        &self,
        members: &[MemberStatus],
        query: &PeerQuery,
        timeout: Duration,
    ) -> Vec<(NodeId, T)> {
        let peers: Vec<NodeId> = members.iter().filter(|member| member.connected).map(|member| member.node).collect();
        let query_one = |peer| async move { Some((peer, self.query_peer(peer, query, timeout).await.ok()?)) };
        join_all(peers.into_iter().map(query_one)).await.into_iter().flatten().collect()
    }

    /// Returns the connected servers, whose responses this node trusts. A workstation trusts no peer.
    pub fn trusted_peers(&self) -> Vec<MemberStatus> {
        if self.is_workstation(self.own_node_id()) {
            return Vec::new();
        }
        let mut servers = self.status().members;
        servers.retain(|member| member.connected && !member.is_workstation);
        servers
    }
}

pub(super) fn decode_response<T: DeserializeOwned>(response: Option<Vec<u8>>) -> Result<T, PeerQueryError> {
    match response.ok_or(PeerQueryError::NoResponse)?.as_slice() {
        [] => Err(PeerQueryError::Declined),
        json => serde_json::from_slice(json).map_err(|_| PeerQueryError::NoResponse),
    }
}

/// A peer's response to [`PeerQuery::Status`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusReportResponse {
    pub report: PeerStatusReport,
    /// The peer's transfer rates for the two newest data points of the one-hour traffic chart.
    pub recent: Option<TrafficRateSeries>,
    /// The traffic totals of all nodes, as known to the peer.
    pub counted: TotalsByNode,
}

/// One node's traffic history and its statistics by upstream server and by client. Peers keep a copy, so that they can
/// show the statistics while the node is down.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatistics {
    pub node: NodeId,
    /// When the statistics were collected, by the clock of the node that they describe.
    pub taken_at: Timestamp,
    pub totals: DailyAndAllTimeTraffic,
    pub traffic: TrafficHistoryReplica,
    pub servers: Vec<UpstreamServerTraffic>,
    #[serde(default)]
    pub repositories: RepositorySavings,
    pub clients: Vec<ClientStatistics>,
}

/// The argument of [`PeerQuery::RosterAndStatistics`], and also the response.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterAndStatisticsMessage {
    pub roster: RosterUpdate,
    /// The sender's statistics. In a response, they are omitted if the requester's copy is up to date. In a request,
    /// they are included only when the sender is shutting down.
    pub statistics: Option<NodeStatistics>,
    /// If the requesting node already has a copy of the responding node's statistics, the `taken_at` time and the
    /// traffic totals of that copy. The response then contains only the newer traffic history.
    pub known: Option<(Timestamp, TrafficTotals)>,
}

impl NodeStatistics {
    /// Omits the names of clients, upstream hosts and repositories.
    pub fn for_visitors(self) -> Self {
        Self { servers: Vec::new(), repositories: RepositorySavings::default(), clients: Vec::new(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_query_texts_are_parsed_and_printed_unchanged() {
        for text in [
            "now",
            "hour",
            "days",
            "month",
            "popularity",
            "requested [7]",
            "address",
            "test",
            "sizes [\"http://example.org/\"]",
            "counted {}",
            "why g++ 12",
            "clients null",
            "client 2001:db8::7",
            "public-why vlc",
            "use [[0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15]]",
        ] {
            assert_eq!(PeerQuery::parse(text).unwrap().to_text().unwrap(), text);
        }
        for word in ["records", "list"] {
            let text = PeerQuery::parse(&format!("{word} {{}}")).unwrap().to_text().unwrap();
            assert!(text.starts_with(&format!("{word} {{\"")) && PeerQuery::parse(&text).is_some(), "{text}");
        }
        for text in ["", "why", "now ", "year", "list [", "unknown {}"] {
            assert!(PeerQuery::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn empty_response_differs_from_a_missing_or_malformed_response() {
        let decode = |text: Option<&str>| decode_response::<u8>(text.map(Into::into));
        assert_eq!((decode(Some("7")), decode(Some(""))), (Ok(7), Err(PeerQueryError::Declined)));
        assert_eq!([decode(None), decode(Some("x"))], [Err(PeerQueryError::NoResponse); 2]);
    }
}
