//! Collects the reports of the downloading nodes, tells each node its sources, and repairs slow chains.
//!
//! A *slow hop* is a reader that stays behind its source, and is clearly slower than that source has been. The nodes
//! behind it are just as slow, but have no backlog. The tracker makes one change at a time, and then waits for new
//! rates:
//!
//! 1. It surveys the round-trip times to find the rooms, so that every chain can enter each room once. A survey
//!    finds only the room behind the busiest cable, so another one follows each new order.
//! 2. If the chains already do, it moves the reader of the slow hop back in all chains, and perhaps its source too. A
//!    node returns once a measurement clears it.
//! 3. A slow leader looks like a thin uplink, so the first two nodes of a long download change places once, and again
//!    if the rate falls. If the former leader is slow, it then shows as a slow hop.
//!
//! [`Repairs`] judges the last two kinds by the same rule. Rooms are measurements, which only a later survey corrects.
//!
//! A node is compared only with its own source. False reports can attract readers, but those return to the chain if they
//! are slow, and the second slow reader there gets the liar demoted.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::bypass::Bypass;
use super::chain::{Chain, IN_FLIGHT_BYTES};
use super::messages::{Assignment, ChainEvent, ChainPlan, ChainReport, LeaderSource};
use super::relays::Relays;
use super::repairs::Repairs;
use super::rooms::{Survey, SurveyResult};
use super::turns::{TIME_BEFORE_TURN, Turns};
use super::{REPORT_INTERVAL, SURVEY_PING_TIMEOUT};
use crate::comparison::{REMAINING_TIME_FOR_TRIAL_MIN, bytes_in, is_clearly_faster, is_much_faster};
use crate::download::timeouts;
use crate::identity::{Key, NodeId};
use crate::link::Link;
use crate::time::Instant;
use crate::wire::BoundedVec;

/// The maximum number of chains. A node that reports a further file gets no assignment, and leads after a timeout.
const CHAINS_MAX: usize = 8192;

/// A reader is behind if its backlog would take it this long. Reports of different ages can account for half as much.
const BACKLOG_TIME_MIN: Duration = REPORT_INTERVAL.saturating_mul(2);

/// The time after a change until the reported rates reflect it.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// The interval between surveys starts at the first value, and doubles up to the second while the crowd lasts.
const SURVEY_INTERVALS: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(60));

/// A new leader is not replaced for this long, unless its rate collapses. The change itself lowers the rate at first,
/// and each further change would repeat more bytes on the uplink.
const NEW_LEADER_TIME_MIN: Duration = Duration::from_secs(8);

/// The number of files for which one node gives up the lead at the same rate. One small file may show no difference.
const LEADER_SWAPS_MAX: u8 = 3;

#[derive(Debug, Default)]
pub(crate) struct Tracker {
    chains: BTreeMap<Key, Chain>,
    relays: Relays,
    /// The readers that were behind at the last review.
    lagging: BTreeMap<NodeId, LaggingReader>,
    /// The running survey, and when it ends.
    survey: Option<(Survey, Instant)>,
    next_survey_at: Instant,
    survey_interval: Duration,
    next_repair_at: Instant,
    demotions: Repairs,
    leader_swaps: Repairs,
    turns: Turns,
    bypass: Bypass,
    /// The slowest link that last read from a shared source, with the rate of the predecessor that it bypassed.
    bypassing: Option<(Link, u64)>,
    review_at: Option<Instant>,
    unsent: BTreeMap<NodeId, UnsentPlan>,
}

#[derive(Clone, Copy, Debug)]
struct LaggingReader {
    /// The source that has most of the reader's backlog.
    source: NodeId,
    since: Instant,
}

#[derive(Debug, Default)]
struct UnsentPlan {
    assignments: BTreeMap<Key, Assignment>,
    invitation: Option<(Key, LeaderSource)>,
    starts_survey: bool,
}

impl Tracker {
    /// Handles a report from `node`, whose address is a first guess of its place in the network. `outside_source` returns
    /// the fastest link from which a node could get a file without a chain and without using the uplink itself.
    pub(crate) fn handle_report(
        &mut self,
        now: Instant,
        node: NodeId,
        (address, link): (u128, Link),
        report: &ChainReport,
        outside_source: impl Fn(Key) -> Option<Link>,
    ) {
        self.review_at.get_or_insert(now + REPORT_INTERVAL);
        self.relays.record_report(now, node, (address, link), report.rate);
        self.relays.update(node, |relay| relay.mirror = report.mirror.or(relay.mirror));
        let plan = self.unsent.entry(node).or_default();
        if let Some((survey, _)) = &mut self.survey {
            // Each node starts with its next report. If all pinged at once, they would measure the queue of their pings.
            plan.starts_survey |= survey.record(node, &report.round_trips);
        }
        let mut changed = BTreeSet::new();
        for &(progress, event) in report.events.iter() {
            if self.chains.len() >= CHAINS_MAX && !self.chains.contains_key(&progress.key) {
                continue;
            }
            if event == ChainEvent::TookLead {
                self.record_new_leader(now, progress.key, node);
            }
            let chain =
                self.chains.entry(progress.key).or_insert_with(|| Chain::new(now, event, outside_source(progress.key)));
            chain.record(now, node, (progress, event), &self.relays);
            changed.extend((event != ChainEvent::Running).then_some(progress.key));
        }
        self.assign_sources(now, changed);
    }

    fn record_new_leader(&mut self, now: Instant, key: Key, node: NodeId) {
        let lag = self.lagging.remove(&node);
        let has_compared = now < self.relays.get(node).compares_until;
        match (self.chains.get(&key).map(|chain| &chain.members[..]), lag) {
            (Some([first, second, ..]), _) if second.node == node && !has_compared => {
                let rate = self.relays.get(first.node).rate.unwrap_or(0);
                self.leader_swaps.record(now, rate, [node], [first.node, node], &self.relays);
                self.relays.swap_positions(first.node, node);
            }
            (_, Some(lag)) => {
                self.relays.record_slow_sender(now, lag.source, node);
                // The reader has proved its source slow, whether or not the repairs help.
                self.demotions.exempt(&[lag.source, node]);
            }
            (_, None) => {}
        }
    }

    /// Returns the next message to send, with its recipient.
    pub(crate) fn poll_plan(&mut self, now: Instant) -> Option<(NodeId, ChainPlan)> {
        let (node, UnsentPlan { assignments, invitation, starts_survey }) = self.unsent.pop_first()?;
        let plan = ChainPlan {
            assignments: BoundedVec::truncated(assignments),
            invitation,
            is_alone: false,
            may_compare: now < self.relays.get(node).compares_until && !self.is_waiting_for_source(node),
            starts_survey,
        };
        Some((node, plan))
    }

    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.review_at
    }

    /// Reviews the chains, if that is due.
    pub(crate) fn run_due_timers(&mut self, now: Instant) {
        if self.review_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        self.relays.expire(now);
        self.chains.retain(|_, chain| chain.expire(now));
        if self.chains.is_empty() {
            *self = Self { relays: core::mem::take(&mut self.relays), ..Self::default() };
            return;
        }
        self.review_at = Some(now + REPORT_INTERVAL);
        self.count_downloads();
        self.chains.values_mut().for_each(|chain| chain.replace_outpacing_leader(&self.relays));
        self.review_bypass(now);
        self.find_lagging_readers(now);
        if now >= self.next_repair_at {
            self.undo_failed_repairs(now);
        }
        // Undoing a repair is a change too, and postpones the next one.
        if now >= self.next_repair_at {
            self.repair(now);
        }
        self.offer_turn(now);
        self.assign_sources(now, self.chains.keys().copied().collect());
    }

    /// Returns whether the tracker has put `node` behind a source that must catch up first. That wait is no reason to
    /// leave the chain.
    fn is_waiting_for_source(&self, node: NodeId) -> bool {
        self.chains.values().any(|chain| chain.is_ahead_of_a_predecessor(node))
    }

    fn assign_sources(&mut self, now: Instant, keys: BTreeSet<Key>) {
        let crowd = if keys.is_empty() { 0 } else { self.relays.active(now).count() as u64 };
        for key in keys {
            let Some(chain) = self.chains.get_mut(&key) else { continue };
            for (node, assignment) in chain.assign(now, crowd, self.bypass, &self.relays) {
                self.unsent.entry(node).or_default().assignments.insert(key, assignment);
            }
        }
    }

    fn count_downloads(&mut self) {
        let members = || self.chains.values().flat_map(|chain| &chain.members);
        members().for_each(|member| self.relays.update(member.node, |relay| relay.downloads = 0));
        members().for_each(|member| self.relays.update(member.node, |relay| relay.downloads += 1));
    }

    fn review_bypass(&mut self, now: Instant) {
        if self.bypass.is_allowed() {
            let members = self.chains.values().flat_map(|chain| &chain.members);
            let readers = members.filter_map(|member| Some((self.relays.get(member.node).link, member.bypassed_rate?)));
            self.bypassing = readers.min_by_key(|(link, _)| link.send_rate);
        }
        // The leaders among such nodes use the same source, and often get more than their share.
        let (link, bypassed_rate) = self.bypassing.unwrap_or_default();
        let alike = self.relays.active(now).map(|node| self.relays.get(node)).filter(|relay| relay.link == link);
        let rates: Vec<u64> = alike.filter_map(|relay| relay.rate).collect();
        let mean = rates.iter().map(|rate| rate / rates.len() as u64).sum();
        self.bypass = self.bypass.after_review(mean, if rates.is_empty() { 0 } else { bypassed_rate });
    }

    fn find_lagging_readers(&mut self, now: Instant) {
        let mut backlogs: BTreeMap<NodeId, BTreeMap<NodeId, u64>> = BTreeMap::new();
        for (reader, source, bytes) in self.chains.values().flat_map(Chain::backlogs) {
            let sum = backlogs.entry(reader).or_default().entry(source).or_default();
            *sum = sum.saturating_add(bytes);
        }
        let lagging = backlogs.into_iter().filter_map(|(reader, by_source)| {
            let (&source, &bytes) = by_source.iter().max_by_key(|(_, bytes)| **bytes)?;
            let tolerated = bytes_in(BACKLOG_TIME_MIN, self.relays.get(reader).rate.unwrap_or(0)).max(IN_FLIGHT_BYTES);
            let since = self.lagging.get(&reader).filter(|lag| lag.source == source).map_or(now, |lag| lag.since);
            if by_source.len() == 1 && now.since(since) >= SETTLING_TIME {
                self.relays.record_sole_source(now, source, reader);
            }
            (bytes > tolerated).then_some((reader, LaggingReader { source, since }))
        });
        self.lagging = lagging.collect();
    }

    /// Returns the rate, the ID and the source of each reader that has been behind for long enough that its rate shows
    /// the speed of the hop.
    fn measured_hops(&self, now: Instant) -> impl Iterator<Item = (u64, NodeId, NodeId)> {
        let lasting = self.lagging.iter().filter(move |(_, lag)| now.since(lag.since) >= BACKLOG_TIME_MIN);
        let steady = lasting.filter(|(reader, _)| !self.relays.get(**reader).is_speeding_up);
        steady.filter_map(|(reader, lag)| Some((self.relays.get(*reader).rate?, *reader, lag.source)))
    }

    fn undo_failed_repairs(&mut self, now: Instant) {
        // The two leaders have proved equal, and a change back would only repeat more bytes on the uplink.
        self.leader_swaps.review(now, &self.relays);
        if let Some(before) = self.demotions.review(now, &self.relays) {
            self.relays.restore_demotions(now, &before);
            self.rearrange_chains(now, timeouts::CHAIN_REPAIR);
        }
    }

    fn repair(&mut self, now: Instant) {
        if let Some((survey, _)) = self.survey.take_if(|(_, ends_at)| *ends_at <= now)
            && let Some(rate) = self.relays.active(now).map(|node| self.relays.get(node).best_rate).max()
        {
            match survey.conclude(self.healthy_nodes_in_order(now), rate) {
                SurveyResult::Unchanged => {}
                SurveyResult::Unconfirmed(next) => self.start_survey(now, next),
                SurveyResult::Rooms(rooms) => {
                    let has_moved_nodes = self.relays.adopt_rooms(rooms);
                    // Each survey doubles the interval, so surveys that never agree cannot keep the other repairs away.
                    if has_moved_nodes && self.survey_interval < SURVEY_INTERVALS.1 {
                        self.next_survey_at = now;
                    }
                    return self.rearrange_chains(now, timeouts::CHAIN_REPAIR);
                }
            }
        }
        if self.survey.is_some() || self.start_survey_if_due(now) {
            return;
        }
        if let Some((source, reader)) = self.first_slow_hop(now) {
            if self.demotions.are_allowed(now) {
                self.repair_hop(now, source, reader);
            }
        } else if self.leader_swaps.are_allowed(now)
            && let Some(key) = self.find_untried_leader(now)
        {
            self.invite_second_node_to_lead(now, key);
        }
    }

    /// Returns the source and the reader of the slow hop with the fastest source. The hops behind it may be slow only
    /// because of its reader.
    fn first_slow_hop(&self, now: Instant) -> Option<(NodeId, NodeId)> {
        let slow_hops = self.measured_hops(now).filter_map(|(rate, reader_id, source_id)| {
            let source = self.relays.get(source_id);
            let reader = self.relays.get(reader_id);
            // A source that has fallen behind may have become slow itself.
            let is_lagging = self.lagging.contains_key(&source_id);
            let source_rate = if is_lagging { source.rate.unwrap_or(source.best_rate) } else { source.best_rate };
            // The order already accounts for the links.
            let expected = source_rate.min(source.link.send_rate).min(reader.link.send_rate);
            // A leader stays first even if it is accused, and only a further reader can clear it.
            let is_open = reader.demotion.is_none() && source.demotion.is_none_or(|it| it.is_for_sending());
            // A slow transfer from a wired node to a wireless one is probably limited by the wireless channel. Counting
            // it would demote a healthy source.
            let is_open = is_open && (source.link.is_wireless || !reader.link.is_wireless);
            (is_open && is_clearly_faster(expected, rate)).then_some((expected, source_id, reader_id))
        });
        slow_hops.max().map(|(_, source, reader)| (source, reader))
    }

    fn repair_hop(&mut self, now: Instant, source: NodeId, reader: NodeId) {
        // No order helps against a slow leader, so one of its readers first looks for a better source.
        let follows = || self.chains.values().flat_map(Chain::backlogs).any(|(node, ..)| node == source);
        if self.relays.get(source).demotion.is_some()
            && !follows()
            && self.turns.offer_to_stuck_readers(now, [reader], &mut self.relays)
        {
            self.next_repair_at = now + SETTLING_TIME;
        } else {
            let hops = self.chains.values().flat_map(Chain::backlogs);
            let next_readers = hops.filter(|(_, source, _)| *source == reader).map(|(next, ..)| next);
            let changed = self.relays.changed_by_slow_hop(source, reader);
            self.demotions.record(now, self.relays.get(reader).rate.unwrap_or(0), next_readers, changed, &self.relays);
            self.relays.record_slow_hop(now, source, reader);
            self.rearrange_chains(now, Duration::ZERO);
        }
    }

    fn rearrange_chains(&mut self, now: Instant, wait: Duration) {
        self.chains.values_mut().for_each(|chain| chain.rearrange(wait, &self.relays));
        self.next_repair_at = now + SETTLING_TIME;
    }

    /// Returns the downloading nodes that are not demoted, in the order of the busiest chain and then of the ring.
    fn healthy_nodes_in_order(&self, now: Instant) -> Vec<NodeId> {
        let work = |chain: &&Chain| chain.members.iter().map(|it| u128::from(it.remaining_bytes())).sum::<u128>();
        // Prefer a chain that still has its leader. Nodes leave a chain when they finish, so the rest of it can begin in
        // the middle of a room. The survey would wrongly conclude that the file enters that room twice.
        let busiest = self.chains.values().max_by_key(|chain| (chain.has_leader(), work(chain)));
        let Some(chain) = busiest else { return Vec::new() };
        let leader = chain.members.first().map(|first| self.relays.get(first.node).place).unwrap_or_default();
        let mut nodes: Vec<_> = self.relays.active(now).filter(|it| self.relays.get(*it).demotion.is_none()).collect();
        nodes.sort_by_cached_key(|node| {
            (chain.index_of(*node).unwrap_or(usize::MAX), self.relays.get(*node).place.distance_from(leader))
        });
        nodes
    }

    fn start_survey_if_due(&mut self, now: Instant) -> bool {
        // Two nodes have only one order, and downloads that are too short to have a rate need no better one.
        let is_loaded =
            |chain: &Chain| chain.members.len() > 2 && self.relays.get(chain.members[0].node).rate.is_some();
        let is_due = now >= self.next_survey_at;
        if !is_due || !self.chains.values().any(is_loaded) {
            return false;
        }
        self.survey_interval = (2 * self.survey_interval).clamp(SURVEY_INTERVALS.0, SURVEY_INTERVALS.1);
        self.next_survey_at = now + self.survey_interval;
        self.start_survey(now, Survey::default());
        true
    }

    fn start_survey(&mut self, now: Instant, survey: Survey) {
        self.survey = Some((survey, now + SURVEY_PING_TIMEOUT + REPORT_INTERVAL));
    }

    /// Returns a long download whose leader may be what limits it, and can be replaced cheaply.
    fn find_untried_leader(&self, now: Instant) -> Option<Key> {
        let is_doubtful = |chain: &Chain| {
            let [first, second, ..] = &chain.members[..] else { return false };
            let leader = self.relays.get(first.node);
            let successor = self.relays.get(second.node);
            let Some(rate) = leader.rate.filter(|rate| *rate > 0) else { return false };
            let has_collapsed = leader.rate_at_leader_swap.is_some_and(|earlier| is_much_faster(earlier, rate));
            first.leads()
                && first.progress.source.is_some()
                && (now >= leader.keeps_lead_until || has_collapsed)
                && leader.rate_at_leader_swap.is_none_or(|earlier| is_clearly_faster(earlier, rate))
                && first.remaining_bytes() > bytes_in(REMAINING_TIME_FOR_TRIAL_MIN, rate / leader.downloads.max(1))
                && successor.demotion.is_none()
                && successor.link.send_rate >= leader.link.send_rate
                // A turn compares different mirrors without the risk of changing to the slower one.
                && (successor.mirror == leader.mirror || first.progress.source != Some(LeaderSource::Upstream))
                && !is_clearly_faster(rate, successor.rate.unwrap_or(0))
                && first.can_hand_lead_to(second, &self.relays)
                // A successor that leads any download already shows what it can do.
                && !self.chains.values().flat_map(|chain| &chain.members).any(|it| it.node == second.node && it.leads())
        };
        self.chains
            .iter()
            .filter(|(_, chain)| is_doubtful(chain))
            .max_by_key(|(_, chain)| chain.members[0].remaining_bytes())
            .map(|(key, _)| *key)
    }

    fn invite_second_node_to_lead(&mut self, now: Instant, key: Key) {
        let Some([first, second, ..]) = self.chains.get(&key).map(|chain| &chain.members[..]) else { return };
        let rate = self.relays.get(first.node).rate;
        self.relays.update(second.node, |relay| {
            relay.rate_at_leader_swap = rate;
            relay.keeps_lead_until = now + NEW_LEADER_TIME_MIN;
        });
        self.relays.update(first.node, |relay| {
            relay.leader_swaps = relay.leader_swaps.saturating_add(1);
            relay.rate_at_leader_swap = if relay.leader_swaps >= LEADER_SWAPS_MAX { rate } else { None };
            // A node declines to lead during TCP's slow start, so each invitation comes later than the one before.
            relay.keeps_lead_until = now + SETTLING_TIME * (1 << relay.leader_swaps.min(LEADER_SWAPS_MAX));
        });
        self.unsent.entry(second.node).or_default().invitation = first.progress.source.map(|source| (key, source));
        self.next_repair_at = now + SETTLING_TIME;
    }

    fn offer_turn(&mut self, now: Instant) {
        // The last repair may still help. Among the slow nodes at the end of a chain, only the first
        // compares, or they would all turn to the sources of the fast ones.
        let is_stuck = |(_, reader, source): &(u64, NodeId, NodeId)| {
            now >= self.next_repair_at
                && self.lagging.get(reader).is_some_and(|lag| now.since(lag.since) >= TIME_BEFORE_TURN)
                && self.relays.get(*reader).demotion.and(self.relays.get(*source).demotion).is_none()
        };
        let slowest_first: BTreeSet<_> = self.measured_hops(now).filter(is_stuck).collect();
        let readers = slowest_first.into_iter().map(|(_, reader, _)| reader);
        self.turns.offer_for_other_mirror(now, self.chains.values(), &mut self.relays);
        self.turns.offer_to_stuck_readers(now, readers, &mut self.relays);
    }
}
