//! Decides which follower may compare its predecessor with the holders and with its client's mirror. If all followers
//! compared, the trials of a large crowd would add up to more than the file.
//!
//! A follower that keeps up with the leader's mirror has nothing to gain from that mirror. Turns therefore go to the
//! readers that no repair has helped, and to one reader for each other mirror.

use alloc::collections::BTreeSet;
use core::time::Duration;

use super::chain::Chain;
use super::relays::{Relay, Relays};
use crate::comparison::RATE_TTL;
use crate::identity::NodeId;
use crate::time::Instant;

/// The length of a turn, which covers a trial and the change of the source.
const TURN_DURATION: Duration = Duration::from_secs(3);

/// The pause between turns grows by this much each time, so that their share of the uplink falls while a crowd lasts.
const PAUSE_STEP: Duration = Duration::from_secs(1);

/// A reader gets a turn only after it has been downloading, or behind one source, for this long. Its own measurement would
/// otherwise be missing, or include the pause that a change of the chain has caused.
pub(super) const TIME_BEFORE_TURN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// When the latest turn ends.
    pub(super) ends_at: Instant,
    next_at: Instant,
    pause: Duration,
}

impl Turns {
    /// Gives the next turn to the first of `candidates` that has had none recently. Returns whether a turn has begun.
    pub(super) fn offer(
        &mut self,
        now: Instant,
        candidates: impl IntoIterator<Item = NodeId>,
        relays: &mut Relays,
    ) -> bool {
        let is_due = |node: &NodeId| now >= self.next_at && !has_had_turn(now, &relays.get(*node));
        let Some(node) = candidates.into_iter().find(is_due) else { return false };
        self.pause += PAUSE_STEP;
        (self.next_at, self.ends_at) = (now + self.pause, now + TURN_DURATION);
        relays.update(node, |relay| relay.compares_until = self.ends_at);
        true
    }
}

/// Returns a node whose mirror is not that of its leader, and has not been tried by any downloading node.
pub(super) fn reader_with_untried_mirror<'a>(
    now: Instant,
    mut chains: impl Iterator<Item = &'a Chain>,
    relays: &Relays,
) -> Option<NodeId> {
    let active = relays.active(now).map(|node| relays.get(node));
    let tried: BTreeSet<_> = active.filter(|relay| has_had_turn(now, relay)).filter_map(|relay| relay.mirror).collect();
    chains.find_map(|chain| {
        let in_use = relays.get(chain.members.first()?.node).mirror;
        chain.members.iter().map(|member| member.node).find(|node| {
            let relay = relays.get(*node);
            now.since(relay.active_since) >= TIME_BEFORE_TURN
                && relay.mirror.is_some_and(|mirror| Some(mirror) != in_use && !tried.contains(&mirror))
        })
    })
}

fn has_had_turn(now: Instant, relay: &Relay) -> bool {
    relay.compares_until != Instant::default() && now.since(relay.compares_until) < RATE_TTL
}
