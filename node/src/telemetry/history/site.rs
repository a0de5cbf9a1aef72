//! The latest known traffic totals of every node in the site, including nodes that have left.
//!
//! Each node's totals are a grow-only counter. Two tables are merged by taking the maximum of each value, so merges can
//! happen in any order and can be repeated. This module does no I/O: the daemon saves the table and exchanges it with
//! peers.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::TrafficTotals;
use crate::os::clock::Timestamp;
use crate::telemetry::status::PersistentTotals;

/// The maximum number of nodes whose traffic totals are kept. The limit protects against a peer that reports totals for
/// nonexistent nodes.
const TRACKED_NODES_MAX: usize = 1024;

/// Two nodes' daily totals count as the same day if the nodes' local midnights are less than this far apart. The
/// tolerance is needed because nodes can be in different time zones.
const SAME_DAY_TOLERANCE: Duration = Duration::from_secs(12 * 3600);

/// Traffic totals by node ID.
pub type TotalsByNode = BTreeMap<String, PersistentTotals>;

/// This node's copy of the site's traffic totals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteHistory {
    site: String,
    own: String,
    /// This node's traffic totals at the time when its node ID last changed, as happens when a machine is cloned. The
    /// site already counts that traffic under the former ID, so it is subtracted from the totals that this node
    /// reports.
    before: PersistentTotals,
    nodes: TotalsByNode,
}

impl PersistentTotals {
    /// Returns whether `today` covers the day that began at `midnight`.
    pub fn is_for_day(&self, midnight: Timestamp) -> bool {
        self.midnight.since(midnight).max(midnight.since(self.midnight)) < SAME_DAY_TOLERANCE
    }

    /// Merges two snapshots of the same node's totals, keeping the more recent values.
    fn merge(&mut self, other: &Self) {
        self.total = self.total.max(&other.total);
        match self.midnight.cmp(&other.midnight) {
            Ordering::Less => (self.midnight, self.today) = (other.midnight, other.today),
            Ordering::Equal => self.today = self.today.max(&other.today),
            Ordering::Greater => {}
        }
    }

    /// Returns the traffic that was counted after the snapshot `earlier`.
    fn since(&self, earlier: &Self) -> Self {
        let today = if self.midnight == earlier.midnight { self.today.since(&earlier.today) } else { self.today };
        Self { total: self.total.since(&earlier.total), today, midnight: self.midnight }
    }
}

impl SiteHistory {
    /// Continues from the per-node traffic totals that were saved before the last restart. `counted` holds this node's
    /// own totals so far. The saved totals are discarded if the node now belongs to a different site.
    pub fn resume_after_restart(mut self, site: String, own: String, counted: &PersistentTotals) -> Self {
        if self.site != site {
            return Self { site, own, ..Self::default() };
        }
        if self.own != own {
            let former = std::mem::replace(&mut self.own, own);
            let under_former = counted.since(&self.before);
            self.nodes.entry(former).or_default().merge(&under_former);
            self.before = *counted;
        }
        self
    }

    /// Returns this node's traffic totals as they are reported to peers: `counted` minus the traffic that was counted
    /// under a former node ID.
    pub fn own_totals_to_report(&self, counted: &PersistentTotals) -> PersistentTotals {
        counted.since(&self.before)
    }

    /// Updates this node's entry in the table of per-node traffic totals.
    pub fn record_own_totals(&mut self, counted: &PersistentTotals, now: Timestamp) {
        let (node, own) = (self.own.clone(), self.own_totals_to_report(counted));
        self.merge(&node, own, now);
    }

    /// Returns this node's all-time traffic totals according to the copy that the site keeps. The node restores its
    /// totals from this copy if its own history file is lost or outdated.
    pub fn own_total_known_to_site(&self) -> TrafficTotals {
        self.nodes.get(&self.own).map_or_else(TrafficTotals::default, |known| known.total.plus(&self.before.total))
    }

    /// Merges reported traffic totals into the entry for `node`. The report can come from that node or from any other.
    pub fn merge(&mut self, node: &str, reported: PersistentTotals, now: Timestamp) {
        if !self.nodes.contains_key(node) && self.nodes.len() >= TRACKED_NODES_MAX {
            return;
        }
        let reported = reported.with_missing_fields_filled_in(now);
        // Ignore the daily totals of a node whose clock is in the future. The later day wins in a merge, so those
        // totals would hide the node's real daily totals even after its clock is corrected.
        let is_ahead = reported.midnight > now && reported.midnight.since(now) > SAME_DAY_TOLERANCE;
        let reported =
            if is_ahead { PersistentTotals { total: reported.total, ..PersistentTotals::default() } } else { reported };
        self.nodes.entry(node.to_owned()).or_default().merge(&reported);
    }

    /// Returns the totals of all known nodes, to be sent to peers.
    pub fn totals_by_node(&self) -> &TotalsByNode {
        &self.nodes
    }

    /// Sums the totals of all nodes, both for the day that began at `midnight` and for all time.
    pub fn site_totals(&self, midnight: Timestamp) -> PersistentTotals {
        let sum = |sum: PersistentTotals, kept: &PersistentTotals| PersistentTotals {
            today: if kept.is_for_day(midnight) { sum.today.plus(&kept.today) } else { sum.today },
            total: sum.total.plus(&kept.total),
            midnight,
        };
        self.nodes.values().fold(PersistentTotals { midnight, ..PersistentTotals::default() }, sum)
    }
}

impl PersistentTotals {
    /// Fills in `midnight` and `bytes_saved`, which older versions do not report.
    fn with_missing_fields_filled_in(self, now: Timestamp) -> Self {
        if self.midnight != Timestamp::default() {
            return self;
        }
        let [today, total] = [self.today, self.total].map(TrafficTotals::with_estimated_bytes_saved);
        Self { today, total, midnight: now.start_of_local_day() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR_MILLIS: u64 = 3_600_000;
    const START: Timestamp = Timestamp(1_793_534_400_000);

    fn saved(bytes: u64) -> TrafficTotals {
        TrafficTotals { bytes_saved: bytes, ..TrafficTotals::default() }
    }

    /// A simulated node. Its state is saved to disk when somebody views its totals or when it shuts down cleanly.
    #[derive(Clone, Default)]
    struct Node {
        id: String,
        counted: PersistentTotals,
        known: SiteHistory,
        on_disk: (PersistentTotals, SiteHistory),
        is_up: bool,
        /// The highest site total that this node has displayed.
        seen: u64,
    }

    impl Node {
        fn start(&mut self, now: Timestamp) {
            (self.counted, self.known) = self.on_disk.clone();
            self.known =
                std::mem::take(&mut self.known).resume_after_restart("site".into(), self.id.clone(), &self.counted);
            self.is_up = true;
            self.tick(now);
        }

        fn tick(&mut self, now: Timestamp) {
            let midnight = now.start_of_local_day();
            if self.counted.midnight != midnight {
                self.counted = PersistentTotals { midnight, today: TrafficTotals::default(), ..self.counted };
            }
            self.counted.total = self.counted.total.max(&self.known.own_total_known_to_site());
            self.known.record_own_totals(&self.counted, now);
        }

        fn receive_counts(&mut self, counts: &TotalsByNode, now: Timestamp) {
            counts.iter().for_each(|(node, kept)| self.known.merge(node, *kept, now));
            self.tick(now);
        }

        fn write(&mut self) {
            self.on_disk = (self.counted, self.known.clone());
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        /// The node serves this many bytes from its cache.
        Serve(usize, u32),
        /// Somebody opens the node's web UI, which makes the node query all of its peers.
        Look(usize),
        /// Two nodes exchange their tables of per-node traffic totals.
        Meet(usize, usize),
        Kill(usize),
        /// The node shuts down cleanly, after sending its totals to its peers.
        Stop(usize),
        Start(usize),
        /// The node's key is deleted while it is down, so it restarts with a new identity.
        Rename(usize),
        /// The node loses all data except its key while it is down.
        Forget(usize),
        Hours(u64),
    }

    fn random_steps() -> impl Strategy<Value = Vec<Step>> {
        let node = 0..4usize;
        let step = prop_oneof![
            6 => (node.clone(), 1..1000u32).prop_map(|(node, bytes)| Step::Serve(node, bytes)),
            4 => node.clone().prop_map(Step::Look),
            3 => (node.clone(), node.clone()).prop_map(|(a, b)| Step::Meet(a, b)),
            1 => node.clone().prop_map(Step::Kill),
            1 => node.clone().prop_map(Step::Stop),
            3 => node.clone().prop_map(Step::Start),
            1 => node.clone().prop_map(Step::Rename),
            1 => node.prop_map(Step::Forget),
            1 => (1..40u64).prop_map(Step::Hours),
        ];
        prop::collection::vec(step, 1..200)
    }

    fn exchange(nodes: &mut [Node], a: usize, b: usize, now: Timestamp) {
        if a != b && nodes[a].is_up && nodes[b].is_up {
            let counts = nodes[a].known.totals_by_node().clone();
            nodes[b].receive_counts(&counts, now);
            let counts = nodes[b].known.totals_by_node().clone();
            nodes[a].receive_counts(&counts, now);
        }
    }

    proptest! {
        #[test]
        fn displayed_total_never_decreases_and_nothing_counts_twice(steps in random_steps()) {
            let mut nodes: Vec<Node> = (0..4).map(|i| Node { id: format!("n{i}"), ..Node::default() }).collect();
            let (mut now, mut served, mut renamed, mut has_lost) = (START, 0, 0, false);
            nodes.iter_mut().for_each(|node| node.start(now));
            for step in steps {
                nodes.iter_mut().filter(|node| node.is_up).for_each(|node| node.tick(now));
                match step {
                    Step::Serve(i, bytes) if nodes[i].is_up => {
                        let one = saved(bytes.into());
                        served += u64::from(bytes);
                        let counted = &mut nodes[i].counted;
                        (counted.today, counted.total) = (counted.today.plus(&one), counted.total.plus(&one));
                        nodes[i].tick(now);
                    }
                    Step::Look(i) if nodes[i].is_up => {
                        (0..4).for_each(|other| exchange(&mut nodes, i, other, now));
                        let sum = nodes[i].known.site_totals(now.start_of_local_day());
                        prop_assert!(sum.total.bytes_saved <= served && sum.today.bytes_saved <= sum.total.bytes_saved);
                        prop_assert!(sum.total.bytes_saved >= nodes[i].seen, "{} after {}", sum.total.bytes_saved, nodes[i].seen);
                        nodes[i].seen = sum.total.bytes_saved;
                        nodes[i].write();
                    }
                    Step::Meet(a, b) => exchange(&mut nodes, a, b, now),
                    Step::Kill(i) => {
                        has_lost |= nodes[i].is_up && nodes[i].counted != nodes[i].on_disk.0;
                        nodes[i].is_up = false;
                    }
                    Step::Stop(i) if nodes[i].is_up => {
                        (0..4).for_each(|other| exchange(&mut nodes, i, other, now));
                        nodes[i].write();
                        nodes[i].is_up = false;
                    }
                    Step::Start(i) if !nodes[i].is_up => nodes[i].start(now),
                    Step::Rename(i) if !nodes[i].is_up => {
                        renamed += 1;
                        nodes[i].id = format!("n{i}-{renamed}");
                    }
                    Step::Forget(i) if !nodes[i].is_up => {
                        has_lost = true;
                        (nodes[i].on_disk, nodes[i].seen) = Default::default();
                    }
                    Step::Hours(hours) => now = Timestamp(now.0 + hours * HOUR_MILLIS),
                    _ => {}
                }
            }
            // Once all nodes are up and have exchanged tables, they must agree. The total must be exact unless a node
            // lost data.
            (0..4).filter(|i| !nodes[*i].is_up).collect::<Vec<_>>().into_iter().for_each(|i| nodes[i].start(now));
            for _ in 0..2 {
                (0..4).for_each(|a| (0..4).for_each(|b| exchange(&mut nodes, a, b, now)));
            }
            let sums: Vec<PersistentTotals> = nodes.iter().map(|node| node.known.site_totals(now.start_of_local_day())).collect();
            prop_assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
            prop_assert!(sums[0].total.bytes_saved <= served && (has_lost || sums[0].total.bytes_saved == served));
        }
    }

    #[test]
    fn daily_totals_tolerate_time_zones_and_wrong_clocks() {
        let mut known =
            SiteHistory::default().resume_after_restart("site".into(), "a".into(), &PersistentTotals::default());
        let midnight = Timestamp(START.0 + HOUR_MILLIS / 2);
        let kept = |hours: i64, bytes: u64| PersistentTotals {
            midnight: Timestamp(midnight.0.wrapping_add_signed(hours * HOUR_MILLIS as i64)),
            today: saved(bytes),
            total: saved(10 * bytes),
        };
        let now = Timestamp(midnight.0 + HOUR_MILLIS);
        known.merge("a", kept(0, 1), now);
        known.merge("two hours west", kept(2, 10), now);
        known.merge("gone since yesterday", kept(-24, 100), now);
        known.merge("a clock of another century", kept(900_000, 1000), now);
        let sum = known.site_totals(midnight);
        assert_eq!((sum.today.bytes_saved, sum.total.bytes_saved), (11, 11_110));
        known.merge("a clock of another century", kept(0, 1001), now);
        assert_eq!(known.site_totals(midnight).today.bytes_saved, 1012, "the peer's clock has been corrected");
    }

    #[test]
    fn totals_are_reset_in_a_new_site_and_reports_of_older_versions_are_accepted() {
        let mut known =
            SiteHistory::default().resume_after_restart("site".into(), "a".into(), &PersistentTotals::default());
        let sums = TrafficTotals { bytes_to_clients: 30, bytes_from_upstream: 10, ..TrafficTotals::default() };
        known.merge("b", PersistentTotals { today: sums, total: sums, midnight: Timestamp(0) }, START);
        let sum = known.site_totals(START.start_of_local_day());
        assert_eq!((sum.today.bytes_saved, sum.total.bytes_saved), (20, 20));
        let again: SiteHistory = serde_json::from_str(&serde_json::to_string(&known).unwrap()).unwrap();
        assert_eq!(again.clone().resume_after_restart("site".into(), "a".into(), &PersistentTotals::default()), known);
        assert_eq!(
            again.resume_after_restart("other".into(), "a".into(), &PersistentTotals::default()).totals_by_node().len(),
            0
        );
        (0..2 * TRACKED_NODES_MAX).for_each(|i| known.merge(&i.to_string(), PersistentTotals::default(), START));
        assert_eq!(known.totals_by_node().len(), TRACKED_NODES_MAX);
    }
}
