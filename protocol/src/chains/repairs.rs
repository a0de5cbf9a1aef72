//! Judges whether repairs of the chains have helped. All rates are in bytes per second.
//!
//! A full cable or a busy leader looks like a slow node, but no order removes it, and each further repair can add a
//! crossing of that cable. Every repair therefore names the rate that it should overcome, and the nodes that should gain.
//! If none of those nodes becomes clearly faster in time, the tracker undoes the repair and pauses repairs of that kind.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::relays::{Relay, Relays};
use crate::comparison::is_clearly_faster;
use crate::identity::NodeId;
use crate::time::Instant;

/// The repairs within this time are judged together, because a slow sender shows only after its second slow reader.
const ATTEMPT_TIME: Duration = Duration::from_secs(3);

/// The pause after an attempt that has not helped.
const PAUSE: Duration = Duration::from_secs(8);

/// Both times double with each failure in a row, up to this often. A longer attempt gets past more slow neighbours.
const DOUBLINGS_MAX: u32 = 3;

/// The repairs of one kind.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    attempt: Option<Attempt>,
    doublings: u32,
    paused_until: Instant,
}

#[derive(Debug)]
struct Attempt {
    slow_rate: u64,
    beneficiaries: BTreeSet<NodeId>,
    before: BTreeMap<NodeId, Relay>,
    ends_at: Instant,
}

impl Repairs {
    pub(super) fn are_allowed(&self, now: Instant) -> bool {
        now >= self.paused_until
    }

    /// Records a repair that is about to change `nodes`, and should make `beneficiaries` faster than `slow_rate`.
    pub(super) fn record(
        &mut self,
        now: Instant,
        slow_rate: u64,
        beneficiaries: impl IntoIterator<Item = NodeId>,
        nodes: impl IntoIterator<Item = NodeId>,
        relays: &Relays,
    ) {
        let attempt = self.attempt.get_or_insert_with(|| Attempt {
            slow_rate,
            beneficiaries: BTreeSet::new(),
            before: BTreeMap::new(),
            ends_at: now + ATTEMPT_TIME * (1 << self.doublings),
        });
        attempt.beneficiaries.extend(beneficiaries);
        for node in nodes {
            attempt.before.entry(node).or_insert_with(|| relays.get(node));
        }
    }

    /// Keeps the present state of `nodes` even if the running attempt fails.
    pub(super) fn exempt(&mut self, nodes: &[NodeId]) {
        if let Some(attempt) = &mut self.attempt {
            attempt.before.retain(|node, _| !nodes.contains(node));
        }
    }

    /// Judges the running attempt. If it has failed, returns the earlier state of the nodes that it has changed.
    pub(super) fn review(&mut self, now: Instant, relays: &Relays) -> Option<BTreeMap<NodeId, Relay>> {
        let attempt = self.attempt.as_ref()?;
        let beneficiaries = attempt.beneficiaries.iter().map(|node| relays.get(*node));
        // A node that has since been demoted has another source, so its rate says nothing about the repair.
        let fastest = beneficiaries.filter(|relay| relay.demotion.is_none()).filter_map(|relay| relay.rate).max();
        let is_still_slow = fastest.is_some_and(|rate| !is_clearly_faster(rate, attempt.slow_rate));
        if !is_still_slow {
            *self = Self::default();
        }
        let failed = self.attempt.take_if(|attempt| now >= attempt.ends_at)?;
        self.paused_until = now + PAUSE * (1 << self.doublings);
        self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        Some(failed.before)
    }
}
