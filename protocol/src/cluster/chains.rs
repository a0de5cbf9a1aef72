//! Connects the state machine to [`crate::chains`]: chooses the tracker, and carries the messages to and from it.

use alloc::vec::Vec;
use core::net::IpAddr;

use super::Cluster;
use crate::chains::{ChainInput, ChainPlan, ChainReport, LeaderSource};
use crate::identity::{Key, NodeId, rendezvous_hash};
use crate::link::Link;
use crate::message::Message;
use crate::time::Instant;

/// The key from which all nodes derive the same choice among equally good trackers.
const TRACKER_KEY: Key = Key(*b"tracker of chain");

/// In a large site, a survey covers only this many peers, which have the nearest addresses.
const SURVEYED_PEERS_MAX: usize = 128;

impl Cluster {
    /// Returns whether it is this node's turn to compare its predecessors in the relay chains with upstream.
    pub const fn may_compare_chain_with_upstream(&self) -> bool {
        self.chain_reporter.may_compare()
    }

    pub(super) fn handle_chain_input(&mut self, input: ChainInput) {
        if matches!(input, ChainInput::Join { .. }) && !self.chain_reporter.is_report_due() {
            self.check_peers_before_download();
        }
        self.chain_reporter.handle(self.now, input, &mut self.out);
    }

    pub(super) fn handle_chain_report(&mut self, from: NodeId, report: &ChainReport) {
        let mut tracker = core::mem::take(&mut self.chain_tracker);
        let place = (self.address_as_number(from), self.link_of(from));
        tracker.handle_report(self.now, from, place, report, |key| self.source_outside_chain(key));
        self.chain_tracker = tracker;
    }

    /// Returns the link of the fastest holder of `key` in this zone, or else of the server that would download it.
    fn source_outside_chain(&self, key: Key) -> Option<Link> {
        let peers = self.replicas.peers_probably_with_key(key.short_hash());
        let near = peers.filter(|peer| self.is_live_and_connected(*peer) && !self.is_in_other_zone(*peer));
        let links = near.chain(self.has_cached(key).then_some(self.own)).map(|holder| self.link_of(holder));
        links.max_by_key(|link| link.send_rate).or_else(|| Some(self.link_of(self.delegated_server(key)?)))
    }

    pub(super) fn handle_chain_plan(&mut self, from: NodeId, plan: &ChainPlan) {
        let mut reporter = core::mem::take(&mut self.chain_reporter);
        let mut out = core::mem::take(&mut self.out);
        let is_usable = |peer| {
            self.peers.has_sent_hello(peer) && !self.health.is_banned(self.now, peer) && !self.avoids_source(peer)
        };
        // The link to another zone limits every leader alike, and a swap would send bytes across it twice.
        let is_near = |source: LeaderSource| source.peer().is_none_or(|peer| !self.is_in_other_zone(peer));
        let plan = &ChainPlan { invitation: plan.invitation.filter(|(_, source)| is_near(*source)), ..plan.clone() };
        let starts_survey = reporter.handle_plan(self.now, (from, plan), is_usable, &mut out);
        self.chain_reporter = reporter;
        self.out = out;
        if starts_survey {
            let mut peers: Vec<NodeId> =
                self.chain_candidates().map(|(node, _)| node).filter(|it| *it != self.own).collect();
            let own = self.address_as_number(self.own);
            peers.sort_by_cached_key(|peer| self.address_as_number(*peer).abs_diff(own));
            peers.truncate(SURVEYED_PEERS_MAX);
            // One node of each pair measures for both. The hash spreads that work evenly.
            peers.retain(|peer| rendezvous_hash(self.own, Key(peer.0)) < rendezvous_hash(*peer, Key(self.own.0)));
            peers.into_iter().for_each(|peer| self.send(peer, Message::SurveyPing(false)));
        }
    }

    pub(super) fn handle_survey_ping(&mut self, from: NodeId, is_response: bool) {
        if is_response {
            self.chain_reporter.record_ping_response(self.now, from)
        } else {
            self.send(from, Message::SurveyPing(true))
        }
    }

    pub(super) fn chain_deadline(&self) -> Option<Instant> {
        let waits_until = self.delay_leases_until.max(self.presence.wait_until);
        let report_at = self.chain_reporter.is_report_due().then_some(waits_until);
        [report_at, self.chain_reporter.deadline(), self.chain_tracker.deadline()].into_iter().flatten().min()
    }

    /// Runs the timers, and delivers all reports and plans that are due.
    pub(super) fn run_chain_timers(&mut self) {
        self.chain_reporter.run_due_timers(self.now, &mut self.out);
        self.chain_tracker.run_due_timers(self.now);
        loop {
            match self.chain_tracker.poll_plan(self.now) {
                Some((node, plan)) if node == self.own => self.handle_chain_plan(node, &plan),
                Some((node, plan)) => self.send(node, Message::ChainPlan(plan)),
                None if self.chain_reporter.is_report_due() && !self.is_awaiting_peers() => self.send_chain_report(),
                None => return,
            }
        }
    }

    fn send_chain_report(&mut self) {
        let tracker = self.chain_reporter.chosen_tracker().unwrap_or_else(|| self.choose_tracker());
        let response_time = self.membership.response_timeouts().for_lease_from(tracker);
        let report = self.chain_reporter.take_report(self.now, tracker, response_time);
        if tracker == self.own {
            self.handle_chain_report(tracker, &report)
        } else {
            self.send(tracker, Message::ChainReport(report))
        }
    }

    /// Prefers the fastest network interface, because every download waits for the tracker's response. A wireless
    /// interface reports no speed.
    fn choose_tracker(&mut self) -> NodeId {
        self.recompute_zones_if_changed();
        let responsive = self.chain_candidates().filter(|(node, _)| !self.chain_reporter.skips(self.now, *node));
        let best = responsive.max_by_key(|(node, speed)| (*speed, rendezvous_hash(*node, TRACKER_KEY)));
        best.map_or(self.own, |(node, _)| node)
    }

    /// Returns a first guess of where `node` is in the network. Neighbouring addresses often share a switch.
    fn address_as_number(&self, node: NodeId) -> u128 {
        let address = if node == self.own {
            self.config.addresses.first().copied()
        } else {
            self.membership.live_members().get(&node).and_then(|member| member.address)
        };
        match address.map(|address| address.ip()) {
            Some(IpAddr::V4(address)) => address.to_bits().into(),
            Some(IpAddr::V6(address)) => address.to_bits(),
            None => u128::from_be_bytes(node.0),
        }
    }

    /// Returns the nodes that can share chains with this node, each with the speed of its network interface.
    fn chain_candidates(&self) -> impl Iterator<Item = (NodeId, Option<u32>)> {
        self.zones.view.coordinators.iter().filter_map(|&node| {
            let report = if node == self.own { &self.zone_report } else { self.zones.zone_report_of(node)? };
            Some((node, report.interface_speed))
        })
    }
}
