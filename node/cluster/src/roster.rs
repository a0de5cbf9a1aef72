//! The roster, which lists all nodes that belong to the site, whether or not they are running. The cluster protocol
//! drops a node from its members as soon as the node stops. The roster keeps the node until it is uninstalled or an
//! administrator removes it.
//!
//! Nodes save their rosters and exchange them. Merging is independent of order, so all rosters converge. This module
//! does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_protocol::{ExpectedServers, NodeId};
use imirror_telemetry::history::TrafficTotals;
use imirror_telemetry::status::{DownNode, MissingNode, NodeDownReason, NodeVersionAndNetwork};
use serde::{Deserialize, Serialize};

/// The maximum number of nodes in the roster, the list of all known nodes including those that are down. The nodes that
/// were seen longest ago are dropped first.
const ROSTER_ENTRIES_MAX: usize = 2048;

/// How long a node that disappeared without announcing a shutdown is listed in the `gone` field of the status JSON, in
/// addition to the `down` field.
const LISTED_AS_GONE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// A workstation is dropped from the roster after it has been absent for this long.
const ABSENT_WORKSTATION_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Of the servers that are down, only this many of the most recently seen are dialled indefinitely. One connection is
/// enough to rejoin two parts of a site.
const DIALLED_ABSENT_SERVERS_MAX: usize = 32;

/// The last known state of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    node: NodeId,
    profile: NodeProfile,
    last_seen: Timestamp,
    has_stopped: bool,
    /// A counter that increases when the node is removed from the roster, and again when the node reconnects. An odd
    /// value therefore means that the node is removed. Unlike a timestamp, a counter orders these events even if the
    /// clocks of the nodes disagree.
    revision: u64,
}

/// The name, address and other details of a node, which its peers remember so that they can list the node while it is
/// down.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeProfile {
    pub name: String,
    pub address: String,
    pub version: Option<String>,
    pub zone: String,
    /// Whether the node is a workstation. It is normal for a workstation to be off, so it is never reported as down.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_workstation: bool,
}

/// A message with which a node tells a peer which nodes are down or have been removed from the list of known nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RosterUpdate {
    /// The sender's current time. The receiver uses it to convert `last_seen` to its own clock.
    sent_at: Timestamp,
    records: Vec<RosterEntry>,
}

#[derive(Debug, Default)]
pub struct Roster {
    records: BTreeMap<NodeId, RosterEntry>,
    /// The nodes that the cluster protocol listed as members at the last call of `observe_members`. `connected` holds
    /// the members that had a connection at that time.
    members: BTreeSet<NodeId>,
    connected: BTreeSet<NodeId>,
    connected_since_start: BTreeSet<NodeId>,
    /// The removed nodes that `take_removed_servers` need not report.
    reported_removals: BTreeSet<NodeId>,
    has_unsaved_change: bool,
}

impl RosterEntry {
    fn is_removed(&self) -> bool {
        !self.revision.is_multiple_of(2)
    }
}

impl Roster {
    /// Restores the list of known nodes (the roster) from the entries that were saved before the last restart.
    pub fn from_records(records: Vec<RosterEntry>) -> Self {
        let reported_removals = records.iter().filter(|it| it.is_removed()).map(|it| it.node).collect();
        let records = records.into_iter().take(ROSTER_ENTRIES_MAX).map(|record| (record.node, record)).collect();
        Self { records, reported_removals, ..Self::default() }
    }

    /// Returns the entries of all known nodes if there are unsaved changes, and marks the changes as saved. Newer
    /// `last_seen` times count as a change only if `include_times` is set.
    pub fn take_entries_to_save(&mut self, include_times: bool) -> Option<Vec<RosterEntry>> {
        let has_times_to_save = include_times && self.records.len() > 1;
        let is_due = std::mem::take(&mut self.has_unsaved_change) || has_times_to_save;
        is_due.then(|| self.records.values().cloned().collect())
    }

    /// Updates the list of known nodes (the roster) from the cluster's current members, including this node. The
    /// profile of a member that is not connected is `None`. `has_left` returns whether a node announced its shutdown.
    pub fn observe_members(
        &mut self,
        members: Vec<(NodeId, Option<NodeProfile>)>,
        has_left: impl Fn(NodeId) -> bool,
        now: Timestamp,
    ) {
        let members_before = std::mem::replace(&mut self.members, members.iter().map(|(node, _)| *node).collect());
        // The time at which a node was last seen matters only once the node is gone.
        self.has_unsaved_change |= !members_before.is_subset(&self.members);
        let connected_before = std::mem::take(&mut self.connected);
        let mut machines = BTreeSet::new();
        for (node, profile) in members {
            let Some(profile) = profile else { continue };
            let mut revision = self.records.get(&node).map_or(0, |known| known.revision);
            // A node that was removed with `imirror nodes remove` is listed again only when it makes a new connection.
            // A node that is being uninstalled removes itself while it is still connected, and must stay removed.
            if !connected_before.contains(&node) {
                revision = revision.saturating_add(revision % 2);
            }
            machines.insert((profile.name.clone(), profile.address.clone()));
            self.insert_entry(RosterEntry { node, profile, last_seen: now, has_stopped: false, revision });
            self.connected.insert(node);
        }
        self.connected_since_start.extend(&self.connected);
        for record in self.records.values_mut().filter(|it| !self.members.contains(&it.node) && !it.is_removed()) {
            let before = (record.has_stopped, record.revision);
            record.has_stopped |= has_left(record.node);
            // A reinstalled machine has a new node ID but the same name and address. Mark the roster entry with its
            // former ID as removed.
            let machine = (record.profile.name.clone(), record.profile.address.clone());
            record.revision += u64::from(machines.contains(&machine));
            self.has_unsaved_change |= before != (record.has_stopped, record.revision);
        }
        self.drop_oldest_entries();
    }

    /// Drops the workstations that have been absent for `ABSENT_WORKSTATION_TTL`, and returns their IDs.
    pub fn drop_long_absent_workstations(&mut self, now: Timestamp) -> Vec<NodeId> {
        let has_expired =
            |it: &RosterEntry| it.profile.is_workstation && now.since(it.last_seen) > ABSENT_WORKSTATION_TTL;
        let dropped: Vec<NodeId> = self.records.values().filter(|it| has_expired(it)).map(|it| it.node).collect();
        self.records.retain(|_, it| !has_expired(it));
        self.has_unsaved_change |= !dropped.is_empty();
        dropped
    }

    /// Returns the entries to send to peers: those of nodes that are down or have ever been removed from the list of
    /// known nodes. Other nodes are omitted, because peers see running nodes directly, and need not know of absent
    /// workstations.
    pub fn build_update_for_peers(&self, now: Timestamp) -> RosterUpdate {
        let records = self.records.values().filter(|it| !self.members.contains(&it.node) || it.revision > 0);
        let records = records.filter(|it| !it.profile.is_workstation);
        RosterUpdate { sent_at: now, records: records.cloned().collect() }
    }

    pub fn merge(&mut self, update: RosterUpdate, now: Timestamp) {
        for mut record in update.records.into_iter().take(ROSTER_ENTRIES_MAX) {
            record.last_seen = now.earlier_by(update.sent_at.since(record.last_seen));
            let Some(known) = self.records.get(&record.node) else {
                self.insert_entry(record);
                continue;
            };
            // If the received and the local `last_seen` times of a node are less than ten seconds apart, both describe
            // the same shutdown, which peers notice at slightly different times. The shutdown counts as clean if either
            // entry says so, because a peer may have missed the stopping node's announcement.
            let gap = record.last_seen.since(known.last_seen).max(known.last_seen.since(record.last_seen));
            let is_same_event = record.revision == known.revision && gap < Duration::from_secs(10);
            if is_same_event && record.has_stopped && !self.connected.contains(&record.node) {
                self.insert_entry(RosterEntry { has_stopped: true, ..known.clone() });
            } else if !is_same_event && (record.revision, record.last_seen) > (known.revision, known.last_seen) {
                self.insert_entry(record);
            }
        }
        self.drop_oldest_entries();
    }

    /// Marks `node` as removed, so that it is not listed until it next connects.
    pub fn remove(&mut self, node: NodeId) {
        if let Some(known) = self.records.get(&node) {
            self.insert_entry(RosterEntry { revision: known.revision | 1, ..known.clone() });
        }
    }

    /// Returns the servers that belong to the site, and the addresses of those that are down.
    pub(crate) fn expected_servers(&self) -> ExpectedServers {
        let servers = self.records.values().filter(|it| !it.profile.is_workstation && !it.is_removed());
        let (present, mut absent): (Vec<_>, Vec<_>) = servers.partition(|it| self.members.contains(&it.node));
        absent.sort_by_key(|it| Reverse(it.last_seen));
        absent.truncate(DIALLED_ABSENT_SERVERS_MAX);
        ExpectedServers {
            nodes: present.iter().chain(&absent).map(|it| it.node).collect(),
            addresses: absent.iter().filter_map(|it| Some((it.profile.address.parse().ok()?, Some(it.node)))).collect(),
        }
    }

    /// Returns whether this node knows another server of its site, even a removed one.
    pub(crate) fn has_other_servers(&self) -> bool {
        self.records.values().filter(|it| !it.profile.is_workstation).count() > 1
    }

    /// Returns each server once after it has been removed and has stopped, with its address unless another node uses it.
    pub(crate) fn take_removed_servers(&mut self) -> Vec<(NodeId, Option<SocketAddr>)> {
        let removed = self.records.values().filter(|it| it.is_removed() && !self.members.contains(&it.node));
        let reported = std::mem::replace(&mut self.reported_removals, removed.clone().map(|it| it.node).collect());
        let unused_address = |address: &str| {
            let is_used = self.records.values().any(|it| !it.is_removed() && it.profile.address == address);
            if is_used { None } else { address.parse().ok() }
        };
        let new = removed.filter(|it| !it.profile.is_workstation && !reported.contains(&it.node));
        new.map(|it| (it.node, unused_address(&it.profile.address))).collect()
    }

    /// Returns the servers that are down, sorted by name. Their traffic fields are left empty, because this module has
    /// no traffic statistics.
    pub fn down_nodes(&self, now: Timestamp) -> Vec<(NodeId, DownNode)> {
        let describe = |record: &RosterEntry| {
            let NodeProfile { name, address, version, zone, .. } = record.profile.clone();
            let down = DownNode {
                name,
                id: record.node.to_string(),
                address,
                state: if record.has_stopped { NodeDownReason::Stopped } else { NodeDownReason::Missing },
                seconds: now.since(record.last_seen).as_secs(),
                details: NodeVersionAndNetwork { version, zone, ..NodeVersionAndNetwork::default() },
                today: TrafficTotals::default(),
            };
            (record.node, down)
        };
        let down = self.records.values().filter(|it| !self.members.contains(&it.node) && !it.is_removed());
        let mut down: Vec<_> = down.filter(|it| !it.profile.is_workstation).map(describe).collect();
        down.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        down
    }

    /// Returns the nodes that disappeared without announcing a shutdown, within the last day and while this process was
    /// running. The status JSON lists these nodes in its `gone` field.
    pub fn recently_missing_nodes(&self, now: Timestamp) -> Vec<MissingNode> {
        let is_recent = |(node, down): &(NodeId, DownNode)| {
            down.state == NodeDownReason::Missing
                && down.seconds < LISTED_AS_GONE_PERIOD.as_secs()
                && self.connected_since_start.contains(node)
        };
        let missing = self.down_nodes(now).into_iter().filter(is_recent);
        missing
            .map(|(_, DownNode { name, id, address, seconds, .. })| MissingNode { name, id, address, seconds })
            .collect()
    }

    /// Returns the last known name of a node, even if it has been removed.
    pub fn name_of(&self, node: NodeId) -> String {
        self.records.get(&node).map_or_else(|| node.to_string(), |record| record.profile.name.clone())
    }

    fn insert_entry(&mut self, record: RosterEntry) {
        let is_same = |known: &RosterEntry| {
            (&known.profile, known.has_stopped, known.revision)
                == (&record.profile, record.has_stopped, record.revision)
        };
        self.has_unsaved_change |= !self.records.get(&record.node).is_some_and(is_same);
        self.records.insert(record.node, record);
    }

    fn drop_oldest_entries(&mut self) {
        if self.records.len() > ROSTER_ENTRIES_MAX {
            let mut by_age: Vec<_> = self.records.values().map(|record| (record.last_seen, record.node)).collect();
            by_age.sort_unstable();
            for (_, node) in &by_age[..by_age.len() - ROSTER_ENTRIES_MAX] {
                self.records.remove(node);
                self.connected_since_start.remove(node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEANLY_STOPPING_NODE: u8 = 9;

    fn at_minute(minute: u64) -> Timestamp {
        Timestamp(minute * 60_000)
    }

    /// Tells `roster` that `nodes` are connected at the given minute. Each pair is a node ID and a number that
    /// identifies the machine on which the node runs.
    fn observe_connected_nodes(roster: &mut Roster, nodes: &[(u8, u8)], minute: u64) {
        let member = |(id, machine): &(u8, u8)| {
            let name = format!("lab{machine}");
            let address = format!("192.0.2.{machine}:3142");
            (NodeId([*id; 16]), Some(NodeProfile { name, address, ..NodeProfile::default() }))
        };
        let has_left = |node| node == NodeId([CLEANLY_STOPPING_NODE; 16]);
        roster.observe_members(nodes.iter().map(member).collect(), has_left, at_minute(minute));
    }

    fn describe_down_nodes(roster: &Roster, minute: u64) -> Vec<String> {
        let nodes = roster.down_nodes(at_minute(minute));
        nodes.iter().map(|(_, node)| format!("{} {}", node.name, node.describe_state())).collect()
    }

    #[test]
    fn down_nodes_stay_listed_across_a_restart_until_they_return_or_are_reinstalled() {
        let mut roster = Roster::default();
        observe_connected_nodes(&mut roster, &[(1, 1), (2, 2), (CLEANLY_STOPPING_NODE, 3)], 100);
        observe_connected_nodes(&mut roster, &[(1, 1)], 104);
        assert_eq!(describe_down_nodes(&roster, 104), ["lab2 missing for 4 min", "lab3 stopped 4 min ago"]);
        assert_eq!([104, 2000].map(|minute| roster.recently_missing_nodes(at_minute(minute)).len()), [1, 0]);
        let mut roster = Roster::from_records(roster.take_entries_to_save(false).unwrap());
        observe_connected_nodes(&mut roster, &[(1, 1)], 144_100);
        assert_eq!(describe_down_nodes(&roster, 144_100), ["lab2 missing for 100 d", "lab3 stopped 100 d ago"]);
        assert!(roster.take_entries_to_save(false).is_none());
        observe_connected_nodes(&mut roster, &[(1, 1), (2, 2), (4, 3)], 144_101);
        assert!(describe_down_nodes(&roster, 144_101).is_empty());
    }

    #[test]
    fn node_removal_reaches_peers_despite_clock_skew_and_is_undone_on_reconnect() {
        let mut first = Roster::default();
        let mut clock_ahead = Roster::default();
        observe_connected_nodes(&mut clock_ahead, &[(2, 2), (CLEANLY_STOPPING_NODE, 3)], 9000);
        observe_connected_nodes(&mut clock_ahead, &[(2, 2)], 9005);
        observe_connected_nodes(&mut first, &[(1, 1)], 105);
        first.merge(clock_ahead.build_update_for_peers(at_minute(9005)), at_minute(105));
        assert_eq!(describe_down_nodes(&first, 105), ["lab3 stopped 5 min ago"]);
        first.remove(NodeId([CLEANLY_STOPPING_NODE; 16]));
        first.merge(clock_ahead.build_update_for_peers(at_minute(9006)), at_minute(106));
        clock_ahead.merge(first.build_update_for_peers(at_minute(106)), at_minute(9006));
        assert!(describe_down_nodes(&first, 106).is_empty() && describe_down_nodes(&clock_ahead, 9006).is_empty());
        observe_connected_nodes(&mut first, &[(1, 1), (CLEANLY_STOPPING_NODE, 3)], 110);
        observe_connected_nodes(&mut first, &[(1, 1)], 111);
        clock_ahead.merge(first.build_update_for_peers(at_minute(111)), at_minute(9011));
        assert_eq!(describe_down_nodes(&clock_ahead, 9011), ["lab3 stopped 1 min ago"]);
    }

    #[test]
    fn node_that_removes_itself_while_connected_is_not_listed_after_it_stops() {
        let mut staying = Roster::default();
        let mut leaving = Roster::default();
        [&mut staying, &mut leaving]
            .into_iter()
            .for_each(|roster| observe_connected_nodes(roster, &[(1, 1), (2, 2)], 1));
        leaving.remove(NodeId([2; 16]));
        staying.merge(leaving.build_update_for_peers(at_minute(1)), at_minute(1));
        observe_connected_nodes(&mut staying, &[(1, 1), (2, 2)], 2);
        observe_connected_nodes(&mut staying, &[(1, 1)], 3);
        assert!(describe_down_nodes(&staying, 3).is_empty());
    }

    #[test]
    fn absent_workstation_is_not_down_and_is_dropped_after_thirty_days() {
        let mut roster = Roster::default();
        let node = NodeId([5; 16]);
        let day = |day: u64| Timestamp(day * 86_400_000);
        let profile = NodeProfile { name: "desk".into(), is_workstation: true, ..NodeProfile::default() };
        roster.observe_members(vec![(node, Some(profile))], |_| false, day(1));
        roster.observe_members(Vec::new(), |_| false, day(2));
        assert!(roster.down_nodes(day(2)).is_empty() && roster.build_update_for_peers(day(2)).records.is_empty());
        assert_eq!([30, 32].map(|now| roster.drop_long_absent_workstations(day(now))), [vec![], vec![node]]);
    }

    #[test]
    fn time_of_last_contact_is_saved_when_a_node_goes_missing() {
        let mut roster = Roster::default();
        let both = [(1, 1), (2, 2)];
        for (nodes, minute, is_saved) in [(&both[..], 1, true), (&both[..], 2, false), (&both[..1], 3, true)] {
            observe_connected_nodes(&mut roster, nodes, minute);
            assert_eq!(roster.take_entries_to_save(false).is_some(), is_saved, "minute {minute}");
        }
    }

    #[test]
    fn absent_server_is_expected_across_a_restart_until_it_is_removed_or_reinstalled() {
        let mut roster = Roster::default();
        observe_connected_nodes(&mut roster, &[(1, 1), (2, 2), (3, 3)], 100);
        let mut roster = Roster::from_records(roster.take_entries_to_save(false).unwrap());
        observe_connected_nodes(&mut roster, &[(1, 1), (4, 3)], 1_000_000);
        let absent = NodeId([2; 16]);
        let address = SocketAddr::from(([192, 0, 2, 2], 3142));
        assert_eq!(roster.expected_servers().addresses, [(address, Some(absent))].into());
        roster.remove(absent);
        assert_eq!(roster.take_removed_servers(), [(absent, Some(address)), (NodeId([3; 16]), None)]);
        assert!(roster.take_removed_servers().is_empty() && !roster.expected_servers().nodes.contains(&absent));
    }
}
