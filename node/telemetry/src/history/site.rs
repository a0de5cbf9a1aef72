//! The latest known traffic totals of every node in the site, including nodes that have left.
//!
//! Each node's totals are a grow-only counter. Two tables are merged by taking the maximum of each value, so merges can
//! happen in any order and can be repeated. This module does no I/O: the daemon saves the table and exchanges it with
//! peers.
//!
//! When the table is full, the nodes that have been absent longest are added up in one row. The traffic of such a node
//! counts twice if the node returns.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::TrafficTotals;
use crate::status::DailyAndAllTimeTraffic;

/// The maximum number of nodes whose traffic totals are kept. The limit protects against a peer that reports totals for
/// nonexistent nodes.
const TRACKED_NODES_MAX: usize = 1024;

/// The row with the sum of all nodes whose last day began at or before the row's `midnight`.
const DEPARTED_NODES_ROW: &str = "departed";

/// A node whose last day began less than this long ago may still be running, and so keeps its own row.
const DEPARTURE_AGE_MIN: Duration = Duration::from_secs(3 * 24 * 3600);

/// Two nodes' daily totals count as the same day if the nodes' local midnights are less than this far apart. The
/// tolerance is needed because nodes can be in different time zones.
const SAME_DAY_TOLERANCE: Duration = Duration::from_secs(12 * 3600);

/// Traffic totals by node ID.
pub type TotalsByNode = BTreeMap<String, DailyAndAllTimeTraffic>;

/// This node's copy of the site's traffic totals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteTrafficTotals {
    site: String,
    own: String,
    /// This node's traffic totals at the time when its node ID last changed, as happens when a machine is cloned. The
    /// site already counts that traffic under the former ID, so it is subtracted from the totals that this node
    /// reports.
    before: DailyAndAllTimeTraffic,
    nodes: TotalsByNode,
}

impl DailyAndAllTimeTraffic {
    /// Returns whether the daily totals in `self.today` belong to the day that began at `midnight`, allowing for
    /// different time zones.
    pub fn is_for_day(&self, midnight: Timestamp) -> bool {
        self.midnight.since(midnight).max(midnight.since(self.midnight)) < SAME_DAY_TOLERANCE
    }

    /// Merges two snapshots of the same node's totals, keeping the more recent values.
    fn merge(&mut self, other: &Self) {
        self.total = self.total.fieldwise_max(&other.total);
        match self.midnight.cmp(&other.midnight) {
            Ordering::Less => (self.midnight, self.today) = (other.midnight, other.today),
            Ordering::Equal => self.today = self.today.fieldwise_max(&other.today),
            Ordering::Greater => {}
        }
    }

    /// Returns the traffic that was counted after the snapshot `earlier`.
    fn minus(&self, earlier: &Self) -> Self {
        let today = if self.midnight == earlier.midnight { self.today.minus(&earlier.today) } else { self.today };
        Self { total: self.total.minus(&earlier.total), today, midnight: self.midnight }
    }
}

impl SiteTrafficTotals {
    /// Continues from the per-node traffic totals that were saved before the last restart. `counted` holds this node's
    /// own totals so far. The saved totals are discarded if the node now belongs to a different site.
    pub fn resume_after_restart(mut self, site: String, own: String, counted: &DailyAndAllTimeTraffic) -> Self {
        if self.site != site {
            return Self { site, own, ..Self::default() };
        }
        if self.own != own {
            let former = std::mem::replace(&mut self.own, own);
            let former_totals = counted.minus(&self.before);
            self.nodes.entry(former).or_default().merge(&former_totals);
            self.before = *counted;
        }
        self
    }

    /// Returns this node's traffic totals as they are reported to peers: `counted` minus the traffic that was counted
    /// under a former node ID.
    pub fn own_totals_to_report(&self, counted: &DailyAndAllTimeTraffic) -> DailyAndAllTimeTraffic {
        counted.minus(&self.before)
    }

    /// Updates this node's entry in the table of per-node traffic totals.
    pub fn record_own_totals(&mut self, counted: &DailyAndAllTimeTraffic, now: Timestamp) {
        let node = self.own.clone();
        let own = self.own_totals_to_report(counted);
        self.merge_node_totals(&node, own, now);
    }

    /// Returns this node's all-time traffic totals according to the per-node table that all nodes exchange. The node
    /// restores its totals from that table if its own history file is lost or outdated.
    pub fn own_totals_from_site_copy(&self) -> TrafficTotals {
        self.nodes.get(&self.own).map_or_else(TrafficTotals::default, |known| known.total.plus(&self.before.total))
    }

    /// Merges reported traffic totals into the entry for `node`. The report can come from that node or from any other.
    pub fn merge_node_totals(&mut self, node: &str, reported: DailyAndAllTimeTraffic, now: Timestamp) {
        if node == DEPARTED_NODES_ROW {
            if now.since(reported.midnight) >= DEPARTURE_AGE_MIN {
                self.add_up_nodes_until(reported.midnight).merge(&reported);
            }
            return;
        }
        // Ignore the daily totals of a node whose clock is in the future. The later day wins in a merge, so those
        // totals would hide the node's real daily totals even after its clock is corrected.
        let is_ahead = reported.midnight > now && reported.midnight.since(now) > SAME_DAY_TOLERANCE;
        let reported = if is_ahead {
            DailyAndAllTimeTraffic { total: reported.total, ..DailyAndAllTimeTraffic::default() }
        } else {
            reported
        };
        if !self.nodes.contains_key(node) {
            self.make_space(now);
            let is_counted = self.nodes.get(DEPARTED_NODES_ROW).is_some_and(|row| reported.midnight <= row.midnight);
            if is_counted || self.nodes.len() >= TRACKED_NODES_MAX {
                return;
            }
        }
        self.nodes.entry(node.to_owned()).or_default().merge(&reported);
    }

    fn make_space(&mut self, now: Timestamp) {
        while self.nodes.len() >= TRACKED_NODES_MAX {
            let others = self.nodes.iter().filter(|(node, _)| **node != self.own && *node != DEPARTED_NODES_ROW);
            let oldest = others.map(|(_, totals)| totals.midnight).min();
            let Some(midnight) = oldest.filter(|it| now.since(*it) >= DEPARTURE_AGE_MIN) else { return };
            self.add_up_nodes_until(midnight);
        }
    }

    /// Moves the other nodes whose last day began at or before `midnight` to [`DEPARTED_NODES_ROW`], and returns that row.
    fn add_up_nodes_until(&mut self, midnight: Timestamp) -> &mut DailyAndAllTimeTraffic {
        let mut row = self.nodes.remove(DEPARTED_NODES_ROW).unwrap_or_default();
        row.midnight = row.midnight.max(midnight);
        for (_, totals) in self.nodes.extract_if(.., |node, totals| *node != self.own && totals.midnight <= midnight) {
            row.total = row.total.plus(&totals.total);
        }
        self.nodes.entry(DEPARTED_NODES_ROW.to_owned()).or_insert(row)
    }

    /// Returns the totals of all known nodes, to be sent to peers.
    pub fn totals_by_node(&self) -> &TotalsByNode {
        &self.nodes
    }

    /// Sums the totals of all nodes, both for the day that began at `midnight` and for all time.
    pub fn site_totals(&self, midnight: Timestamp) -> DailyAndAllTimeTraffic {
        let sum = |sum: DailyAndAllTimeTraffic, totals: &DailyAndAllTimeTraffic| DailyAndAllTimeTraffic {
            today: if totals.is_for_day(midnight) { sum.today.plus(&totals.today) } else { sum.today },
            total: sum.total.plus(&totals.total),
            midnight,
        };
        self.nodes.values().fold(DailyAndAllTimeTraffic { midnight, ..DailyAndAllTimeTraffic::default() }, sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR_MILLIS: u64 = 3_600_000;
    const START_TIME: Timestamp = Timestamp(1_793_534_400_000);

    fn totals_with_bytes_saved(bytes: u64) -> TrafficTotals {
        TrafficTotals { bytes_saved: bytes, ..TrafficTotals::default() }
    }

    /// A simulated node. Its state is saved to disk when somebody views its totals or when it shuts down cleanly.
    #[derive(Clone, Default)]
    struct SimulatedNode {
        id: String,
        counted: DailyAndAllTimeTraffic,
        known: SiteTrafficTotals,
        on_disk: (DailyAndAllTimeTraffic, SiteTrafficTotals),
        is_up: bool,
        /// The highest site-wide total of bytes saved that this node's web UI has displayed.
        seen: u64,
    }

    impl SimulatedNode {
        fn start(&mut self, now: Timestamp) {
            (self.counted, self.known) = self.on_disk.clone();
            self.known =
                std::mem::take(&mut self.known).resume_after_restart("site".into(), self.id.clone(), &self.counted);
            self.is_up = true;
            self.update_own_totals(now);
        }

        fn update_own_totals(&mut self, now: Timestamp) {
            let midnight = now.start_of_local_day();
            if self.counted.midnight != midnight {
                self.counted = DailyAndAllTimeTraffic { midnight, today: TrafficTotals::default(), ..self.counted };
            }
            self.counted.total = self.counted.total.fieldwise_max(&self.known.own_totals_from_site_copy());
            self.known.record_own_totals(&self.counted, now);
        }

        fn merge_peer_totals(&mut self, counts: &TotalsByNode, now: Timestamp) {
            counts.iter().for_each(|(node, totals)| self.known.merge_node_totals(node, *totals, now));
            self.update_own_totals(now);
        }

        fn save_to_disk(&mut self) {
            self.on_disk = (self.counted, self.known.clone());
        }
    }

    #[derive(Debug, Clone)]
    enum SimulationStep {
        /// The node serves this many bytes from its cache.
        Serve(usize, u32),
        /// Somebody opens the node's web UI, which makes the node query all of its peers.
        OpenWebUi(usize),
        /// Two nodes exchange their tables of per-node traffic totals.
        ExchangeTotals(usize, usize),
        Kill(usize),
        /// The node shuts down cleanly, after sending its totals to its peers.
        Stop(usize),
        Start(usize),
        /// The node's key is deleted while it is down, so it restarts with a new identity.
        ChangeIdentity(usize),
        /// The node loses all data except its key while it is down.
        LoseData(usize),
        AdvanceHours(u64),
    }

    fn random_simulation_steps() -> impl Strategy<Value = Vec<SimulationStep>> {
        let node = 0..4usize;
        let step = prop_oneof![
            6 => (node.clone(), 1..1000u32).prop_map(|(node, bytes)| SimulationStep::Serve(node, bytes)),
            4 => node.clone().prop_map(SimulationStep::OpenWebUi),
            3 => (node.clone(), node.clone()).prop_map(|(a, b)| SimulationStep::ExchangeTotals(a, b)),
            1 => node.clone().prop_map(SimulationStep::Kill),
            1 => node.clone().prop_map(SimulationStep::Stop),
            3 => node.clone().prop_map(SimulationStep::Start),
            1 => node.clone().prop_map(SimulationStep::ChangeIdentity),
            1 => node.prop_map(SimulationStep::LoseData),
            1 => (1..40u64).prop_map(SimulationStep::AdvanceHours),
        ];
        prop::collection::vec(step, 1..200)
    }

    fn exchange_totals(nodes: &mut [SimulatedNode], a: usize, b: usize, now: Timestamp) {
        if a != b && nodes[a].is_up && nodes[b].is_up {
            let counts = nodes[a].known.totals_by_node().clone();
            nodes[b].merge_peer_totals(&counts, now);
            let counts = nodes[b].known.totals_by_node().clone();
            nodes[a].merge_peer_totals(&counts, now);
        }
    }

    proptest! {
        #[test]
        fn site_traffic_total_never_decreases_and_no_byte_is_counted_twice(steps in random_simulation_steps()) {
            let mut nodes: Vec<SimulatedNode> = (0..4).map(|i| SimulatedNode { id: format!("n{i}"), ..SimulatedNode::default() }).collect();
            let (mut now, mut served, mut renamed, mut has_lost) = (START_TIME, 0, 0, false);
            nodes.iter_mut().for_each(|node| node.start(now));
            for step in steps {
                nodes.iter_mut().filter(|node| node.is_up).for_each(|node| node.update_own_totals(now));
                match step {
                    SimulationStep::Serve(i, bytes) if nodes[i].is_up => {
                        let one = totals_with_bytes_saved(bytes.into());
                        served += u64::from(bytes);
                        let counted = &mut nodes[i].counted;
                        (counted.today, counted.total) = (counted.today.plus(&one), counted.total.plus(&one));
                        nodes[i].update_own_totals(now);
                    }
                    SimulationStep::OpenWebUi(i) if nodes[i].is_up => {
                        (0..4).for_each(|other| exchange_totals(&mut nodes, i, other, now));
                        let sum = nodes[i].known.site_totals(now.start_of_local_day());
                        prop_assert!(sum.total.bytes_saved <= served && sum.today.bytes_saved <= sum.total.bytes_saved);
                        prop_assert!(sum.total.bytes_saved >= nodes[i].seen, "{} after {}", sum.total.bytes_saved, nodes[i].seen);
                        nodes[i].seen = sum.total.bytes_saved;
                        nodes[i].save_to_disk();
                    }
                    SimulationStep::ExchangeTotals(a, b) => exchange_totals(&mut nodes, a, b, now),
                    SimulationStep::Kill(i) => {
                        has_lost |= nodes[i].is_up && nodes[i].counted != nodes[i].on_disk.0;
                        nodes[i].is_up = false;
                    }
                    SimulationStep::Stop(i) if nodes[i].is_up => {
                        (0..4).for_each(|other| exchange_totals(&mut nodes, i, other, now));
                        nodes[i].save_to_disk();
                        nodes[i].is_up = false;
                    }
                    SimulationStep::Start(i) if !nodes[i].is_up => nodes[i].start(now),
                    SimulationStep::ChangeIdentity(i) if !nodes[i].is_up => {
                        renamed += 1;
                        nodes[i].id = format!("n{i}-{renamed}");
                    }
                    SimulationStep::LoseData(i) if !nodes[i].is_up => {
                        has_lost = true;
                        (nodes[i].on_disk, nodes[i].seen) = Default::default();
                    }
                    SimulationStep::AdvanceHours(hours) => now = Timestamp(now.0 + hours * HOUR_MILLIS),
                    _ => {}
                }
            }
            // Once all nodes are up and have exchanged tables, they must agree. The total must be exact unless a node
            // lost data.
            (0..4).filter(|i| !nodes[*i].is_up).collect::<Vec<_>>().into_iter().for_each(|i| nodes[i].start(now));
            for _ in 0..2 {
                (0..4).for_each(|a| (0..4).for_each(|b| exchange_totals(&mut nodes, a, b, now)));
            }
            let sums: Vec<DailyAndAllTimeTraffic> = nodes.iter().map(|node| node.known.site_totals(now.start_of_local_day())).collect();
            prop_assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
            prop_assert!(sums[0].total.bytes_saved <= served && (has_lost || sums[0].total.bytes_saved == served));
        }
    }

    #[test]
    fn daily_totals_tolerate_time_zones_and_wrong_clocks() {
        let mut known = SiteTrafficTotals::default().resume_after_restart(
            "site".into(),
            "a".into(),
            &DailyAndAllTimeTraffic::default(),
        );
        let midnight = Timestamp(START_TIME.0 + HOUR_MILLIS / 2);
        let totals_at = |hours: i64, bytes: u64| DailyAndAllTimeTraffic {
            midnight: Timestamp(midnight.0.wrapping_add_signed(hours * HOUR_MILLIS as i64)),
            today: totals_with_bytes_saved(bytes),
            total: totals_with_bytes_saved(10 * bytes),
        };
        let now = Timestamp(midnight.0 + HOUR_MILLIS);
        known.merge_node_totals("a", totals_at(0, 1), now);
        known.merge_node_totals("two hours west", totals_at(2, 10), now);
        known.merge_node_totals("gone since yesterday", totals_at(-24, 100), now);
        known.merge_node_totals("a clock of another century", totals_at(900_000, 1000), now);
        let sum = known.site_totals(midnight);
        assert_eq!((sum.today.bytes_saved, sum.total.bytes_saved), (11, 11_110));
        known.merge_node_totals("a clock of another century", totals_at(0, 1001), now);
        assert_eq!(known.site_totals(midnight).today.bytes_saved, 1012, "the peer's clock has been corrected");
    }

    #[test]
    fn totals_are_reset_on_joining_another_site() {
        let mut known = SiteTrafficTotals::default().resume_after_restart(
            "site".into(),
            "a".into(),
            &DailyAndAllTimeTraffic::default(),
        );
        let sums = TrafficTotals { bytes_saved: 20, ..TrafficTotals::default() };
        known.merge_node_totals(
            "b",
            DailyAndAllTimeTraffic { today: sums, total: sums, midnight: START_TIME.start_of_local_day() },
            START_TIME,
        );
        let sum = known.site_totals(START_TIME.start_of_local_day());
        assert_eq!((sum.today.bytes_saved, sum.total.bytes_saved), (20, 20));
        let reloaded: SiteTrafficTotals = serde_json::from_str(&serde_json::to_string(&known).unwrap()).unwrap();
        assert_eq!(
            reloaded.clone().resume_after_restart("site".into(), "a".into(), &DailyAndAllTimeTraffic::default()),
            known
        );
        assert_eq!(
            reloaded
                .resume_after_restart("other".into(), "a".into(), &DailyAndAllTimeTraffic::default())
                .totals_by_node()
                .len(),
            0
        );
        let idle = DailyAndAllTimeTraffic { midnight: START_TIME.start_of_local_day(), ..Default::default() };
        (0..2 * TRACKED_NODES_MAX).for_each(|i| known.merge_node_totals(&i.to_string(), idle, START_TIME));
        assert_eq!(known.totals_by_node().len(), TRACKED_NODES_MAX);
    }

    #[test]
    fn totals_stay_exact_and_bounded_while_identities_come_and_go() {
        let mut nodes =
            ["server", "often off", "new"].map(|id| SimulatedNode { id: id.into(), ..SimulatedNode::default() });
        nodes.iter_mut().for_each(|node| node.start(START_TIME));
        for day in 1..=60 {
            let now = Timestamp(START_TIME.0 + day * 24 * HOUR_MILLIS);
            let midnight = now.start_of_local_day();
            let totals = DailyAndAllTimeTraffic {
                midnight,
                total: totals_with_bytes_saved(1),
                ..DailyAndAllTimeTraffic::default()
            };
            nodes[0].merge_peer_totals(&(0..35).map(|machine| (format!("{machine:x}-{day}"), totals)).collect(), now);
            for (peer, interval) in [(0, 1), (1, 10), (2, 60)] {
                if day % interval == 0 {
                    exchange_totals(&mut nodes, peer, 0, now);
                    assert_eq!(nodes[peer].known.site_totals(midnight).total.bytes_saved, 35 * day);
                    assert!(nodes[peer].known.totals_by_node().len() <= TRACKED_NODES_MAX);
                }
            }
        }
    }
}
