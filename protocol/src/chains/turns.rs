//! Decides which follower may compare its predecessor with the holders and with its client's mirror. If all followers
//! compared, the trials of a large crowd would add up to more than the file.
//!
//! A follower that keeps up with the leader's mirror has nothing to gain from that mirror. Turns therefore go to the
//! readers that no repair has helped, and to one reader for each other mirror. A node remembers its trials, so a
//! repeated or a long turn costs no further one.

use alloc::collections::BTreeSet;
use core::time::Duration;

use super::chain::Chain;
use super::relays::Relays;
use crate::comparison::RATE_TTL;
use crate::identity::NodeId;
use crate::time::Instant;

/// The length of a turn, which covers a trial and the change of the source.
const TURN_DURATION: Duration = Duration::from_secs(3);

/// The pause between turns grows by the first value each time, up to the second, so that their share of the uplink falls
/// while a crowd lasts.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));

/// A reader gets a turn only after it has been downloading, or behind one source, for this long. Its own measurement would
/// otherwise be missing, or include the pause that a change of the chain has caused.
pub(super) const TIME_BEFORE_TURN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// When the latest turn has had time to take effect.
    settles_at: Instant,
    next_at: Instant,
    pause: Duration,
}

impl Turns {
    /// Gives a turn, if one is due, to the first of the `readers` that have waited longest. Returns whether it did.
    pub(super) fn offer_to_stuck_readers(
        &mut self,
        now: Instant,
        readers: impl IntoIterator<Item = NodeId>,
        relays: &mut Relays,
    ) -> bool {
        let reader = readers.into_iter().min_by_key(|node| relays.get(*node).compares_until);
        let is_due = |node: &NodeId| now >= self.next_at.max(self.settles_at).max(relays.get(*node).compares_until);
        reader.filter(is_due).map(|node| self.begin(now, node, TURN_DURATION, relays)).is_some()
    }

    /// Gives a turn, if one is due, to a node whose mirror neither its leader uses nor another node compares. That turn
    /// lasts as long as a trial is remembered, because the node's present files may be too small for one.
    pub(super) fn offer_for_other_mirror<'a>(
        &mut self,
        now: Instant,
        mut chains: impl Iterator<Item = &'a Chain>,
        relays: &mut Relays,
    ) {
        if now < self.next_at {
            return;
        }
        let active = relays.active(now).map(|node| relays.get(node));
        let compared: BTreeSet<_> = active.filter(|it| now < it.compares_until).filter_map(|it| it.mirror).collect();
        let reader = chains.find_map(|chain| {
            let in_use = relays.get(chain.members.first()?.node).mirror;
            chain.members.iter().map(|member| member.node).find(|node| {
                let relay = relays.get(*node);
                now.since(relay.active_since) >= TIME_BEFORE_TURN
                    && relay.mirror.is_some_and(|mirror| Some(mirror) != in_use && !compared.contains(&mirror))
            })
        });
        if let Some(node) = reader {
            self.begin(now, node, RATE_TTL, relays);
        }
    }

    fn begin(&mut self, now: Instant, node: NodeId, duration: Duration, relays: &mut Relays) {
        self.pause = (self.pause + PAUSES.0).min(PAUSES.1);
        self.next_at = now + self.pause;
        self.settles_at = now + TURN_DURATION;
        relays.update(node, |relay| relay.compares_until = now + duration);
    }
}
