//! What has made clients wait, and how fast the upstream hosts are. Every permitted client can view these values, so
//! they name no file, and are too coarse to reveal a file's exact size.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::{ClientStatistics, Status, rfc3339};
use crate::text::format_transfer_time;

/// The party for which a response has waited longest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WaitCause {
    Upstream,
    /// The node had no free connection to the upstream host.
    Queue,
    Peer,
    /// A peer that was still receiving the file, so that its own source can be the cause.
    Relay,
    /// The node has served its own copy late.
    Node,
    Client,
}

/// One slow download of a client, or an uninterrupted series of downloads with the same cause and source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDownload {
    /// The start of the minute in which the last download ended.
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
    pub requests: u64,
    pub seconds: u64,
    /// The bytes per second, with two significant digits.
    pub rate: u64,
    pub cause: WaitCause,
    /// The name of the upstream host or node. It is empty for a private request and for [`WaitCause::Client`].
    pub source: String,
}

impl SlowDownload {
    pub fn describe_time(&self) -> String {
        format_transfer_time(Duration::from_secs(self.seconds))
    }

    /// Returns the words that follow "waited for".
    pub fn describe_cause(&self) -> String {
        let source = if self.source.is_empty() { "(private)" } else { &self.source };
        match self.cause {
            WaitCause::Upstream => format!("upstream {source}"),
            WaitCause::Queue => format!("the queue for {source}"),
            WaitCause::Peer => format!("peer {source}"),
            WaitCause::Relay => format!("a running download on peer {source}"),
            WaitCause::Node => format!("node {source}"),
            WaitCause::Client => "the client or its network".into(),
        }
    }
}

/// A client with its longest slow download of the last day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowClient {
    /// The client's IP address.
    pub client: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    #[serde(flatten)]
    pub download: SlowDownload,
}

impl SlowClient {
    pub fn display_name(&self) -> &str {
        self.host_name.as_ref().unwrap_or(&self.client)
    }
}

impl fmt::Display for SlowClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let download = &self.download;
        write!(f, "{} waited {} for {}", self.display_name(), download.describe_time(), download.describe_cause())
    }
}

/// The rate of a node's latest downloads from an upstream host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamRate {
    pub host: String,
    /// The bytes per second of a single download.
    pub rate: u64,
    /// The start of the minute in which the last download ended.
    #[serde(with = "rfc3339")]
    pub at: Timestamp,
}

impl Status {
    /// Returns those of `clients` that had a slow download at any node, the longest wait first.
    pub fn slow_clients_among(&self, clients: &[(&str, ClientStatistics)]) -> Vec<SlowClient> {
        let at_peers = self.peer_status_reports().flat_map(|(_, report)| &report.slow_clients);
        let mut all: Vec<_> = self.slow_clients.iter().chain(at_peers).collect();
        all.sort_by_key(|slow| (Reverse(slow.download.seconds), &slow.client));
        let mut unlisted: HashMap<_, _> = clients.iter().map(|(_, client)| (&client.name, &client.host_name)).collect();
        all.into_iter()
            .filter_map(|slow| Some(SlowClient { host_name: unlisted.remove(&slow.client)?.clone(), ..slow.clone() }))
            .collect()
    }

    /// Returns the latest rate of each upstream host with the node that has measured it, the slowest first.
    pub fn site_upstream_rates(&self) -> Vec<(&str, &UpstreamRate)> {
        let mut all: Vec<_> = self.upstream_rates.iter().map(|rate| (self.node.name.as_str(), rate)).collect();
        for (node, report) in self.peer_status_reports() {
            all.extend(report.upstream_rates.iter().map(|rate| (node, rate)));
        }
        all.sort_by_key(|(_, it)| (it.at, Reverse(it.rate)));
        let latest: BTreeMap<_, _> = all.into_iter().map(|(node, it)| (&it.host, (node, it))).collect();
        let mut rates: Vec<_> = latest.into_values().collect();
        rates.sort_by_key(|(_, it)| it.rate);
        rates
    }
}
