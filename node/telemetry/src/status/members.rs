//! Status details about the nodes of the site: their versions, zones and link speeds, and which nodes are down.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{NodeIdentity, Status};
use crate::history::TrafficTotals;
use crate::text::{format_link_speed, format_rough_duration};

/// A node's imirror version, zone and link speeds, as known to the node that produced the status. Unknown values are
/// omitted from the JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeVersionAndNetwork {
    /// The node's imirror version, or `None` if the node is too old to announce it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The name of the node's zone, which is a group of nodes with a fast network between them.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The estimated rate at which the node can serve clients, in Mbit/s. Clients choose nodes in proportion to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The speed of the node's network interface, in bytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface_rate: Option<u64>,
    /// The highest measured download rate from upstream to this node's zone (its group of nearby nodes), in bytes per
    /// second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_rate: Option<u64>,
    /// The highest measured transfer rate from this node's zone (its group of nearby nodes) to the zone of the node
    /// that produced the status, in bytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link_rate: Option<u64>,
    /// Whether this node's zone (its group of nearby nodes) downloads from upstream on behalf of the node that produced
    /// the status.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_parent: bool,
    /// Whether the node is a workstation, which serves only its own machine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_workstation: bool,
}

impl NodeVersionAndNetwork {
    /// Describes how fast this node's zone (its group of nearby nodes) receives data from upstream, and how fast it
    /// sends data to `own_zone`, the zone of the node that produced the status.
    pub fn describe_zone_link_speeds(&self, own_zone: &str) -> Vec<String> {
        let upstream = self.upstream_rate.map(|rate| format!("{} from upstream", format_link_speed(rate)));
        let link = self.link_rate.map(|rate| format!("{} to {own_zone}", format_link_speed(rate)));
        let parent = self.is_parent.then(|| format!("downloads for {own_zone}"));
        [upstream, link, parent].into_iter().flatten().collect()
    }
}

/// The part of [`Status`] that every client can read, with the same JSON fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct SiteMembers {
    pub node: NodeIdentity,
    pub site: MemberList,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct MemberList {
    pub nodes: Vec<MemberAddress>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct MemberAddress {
    pub id: String,
    pub address: String,
    pub state: String,
}

impl From<Status> for SiteMembers {
    fn from(status: Status) -> Self {
        let nodes =
            status.site.nodes.into_iter().map(|it| MemberAddress { id: it.id, address: it.address, state: it.state });
        Self { node: status.node, site: MemberList { nodes: nodes.collect() } }
    }
}

/// Why a node is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeDownReason {
    /// The node announced its shutdown.
    Stopped,
    /// The node stopped responding, and no shutdown announcement was received from it.
    Missing,
}

/// A node that belongs to the site but is not running. It stays listed until it is uninstalled or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownNode {
    pub name: String,
    pub id: String,
    pub address: String,
    pub state: NodeDownReason,
    /// The number of seconds since the node was last seen.
    pub seconds: u64,
    /// The node's imirror version and network location when it was last seen.
    #[serde(flatten)]
    pub details: NodeVersionAndNetwork,
    /// The node's traffic since midnight.
    #[serde(default)]
    pub today: TrafficTotals,
}

impl DownNode {
    /// Describes the state, for example as `stopped 4 min ago`.
    pub fn describe_state(&self) -> String {
        let age = format_rough_duration(Duration::from_secs(self.seconds));
        match self.state {
            NodeDownReason::Stopped => format!("stopped {age} ago"),
            NodeDownReason::Missing => format!("missing for {age}"),
        }
    }
}

/// The result of `imirror nodes remove`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    pub name: String,
    pub id: String,
}
