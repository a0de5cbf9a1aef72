//! Site-wide backoff from upstreams that rate-limit by client address.
//!
//! The nodes of a site share one public address. When an upstream rate-limits one node, all nodes stop sending it
//! requests for the time that it specified. The affected node notifies its peers, and peers that connect later are
//! notified too.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::identity::{Key, NodeId};
use crate::message::Message;
use crate::outbox::Outbox;
use crate::time::Instant;

/// The maximum number of rate-limiting upstream servers whose backoff periods are tracked at the same time.
const RATE_LIMITING_UPSTREAMS_MAX: usize = 64;

/// A new backoff period is recorded and announced to peers only if it ends more than this much later than the
/// upstream's current backoff period.
const BACKOFF_EXTENSION_MIN: Duration = Duration::from_secs(2);

/// The end of the backoff period for each rate-limiting upstream.
#[derive(Clone, Debug, Default)]
pub(crate) struct UpstreamBackoffs(BTreeMap<Key, Instant>);

impl UpstreamBackoffs {
    /// Records that an upstream server has rate-limited this node, and tells `peers` to pause their requests to that
    /// server too.
    pub(crate) fn start_and_announce(
        &mut self,
        now: Instant,
        (upstream, duration): (Key, Duration),
        peers: impl Iterator<Item = NodeId>,
        out: &mut Outbox,
    ) {
        if self.extend_backoff(now, upstream, duration) {
            peers.for_each(|peer| out.send(peer, Message::BackOff(upstream, seconds_rounded_up(duration))));
        }
    }

    /// Tells a newly connected peer which upstream servers have rate-limited the site, and how much longer requests to
    /// them must pause.
    pub(crate) fn announce_to_new_peer(&self, now: Instant, peer: NodeId, out: &mut Outbox) {
        for (upstream, until) in self.0.iter().filter(|(_, until)| **until > now) {
            out.send(peer, Message::BackOff(*upstream, seconds_rounded_up(until.since(now))));
        }
    }

    /// Records a peer's report that an upstream server has rate-limited it, so that this node also sends that server no
    /// requests for `seconds`.
    pub(crate) fn record_peer_backoff(&mut self, now: Instant, upstream: Key, seconds: u32) {
        self.extend_backoff(now, upstream, Duration::from_secs(seconds.into()));
    }

    /// Returns the remaining backoff time for `upstream`.
    pub(crate) fn remaining_backoff(&self, now: Instant, upstream: Key) -> Duration {
        self.0.get(&upstream).map_or(Duration::ZERO, |until| until.since(now))
    }

    /// Records a backoff period. Returns whether it ends significantly later than the upstream's current backoff.
    fn extend_backoff(&mut self, now: Instant, upstream: Key, duration: Duration) -> bool {
        self.0.retain(|_, until| *until > now);
        let is_extended = duration > self.remaining_backoff(now, upstream) + BACKOFF_EXTENSION_MIN;
        if is_extended && (self.0.len() < RATE_LIMITING_UPSTREAMS_MAX || self.0.contains_key(&upstream)) {
            self.0.insert(upstream, now + duration);
        }
        is_extended
    }
}

/// Converts the length of a backoff to whole seconds. It is rounded up, because pausing requests slightly too long is
/// harmless.
fn seconds_rounded_up(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPSTREAM: Key = Key([7; 16]);

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    #[test]
    fn backoff_is_announced_once_and_new_peers_get_the_remaining_time() {
        let mut backoffs = UpstreamBackoffs::default();
        let mut out = Outbox::default();
        let node = |number| NodeId([number; 16]);
        let peers = || [node(2), node(3)].into_iter();
        let announcement = |peer, seconds| (node(peer), Message::BackOff(UPSTREAM, seconds));
        backoffs.start_and_announce(instant_at(0), (UPSTREAM, Duration::from_secs(60)), peers(), &mut out);
        backoffs.start_and_announce(instant_at(1), (UPSTREAM, Duration::from_secs(60)), peers(), &mut out);
        assert_eq!(out.take_messages(), [announcement(2, 60), announcement(3, 60)]);
        backoffs.announce_to_new_peer(instant_at(20), node(4), &mut out);
        backoffs.announce_to_new_peer(instant_at(60), node(5), &mut out);
        assert_eq!(out.take_messages(), [announcement(4, 40)]);
        assert_eq!(backoffs.remaining_backoff(instant_at(59), UPSTREAM), Duration::from_secs(1));
        assert_eq!(backoffs.remaining_backoff(instant_at(61), UPSTREAM), Duration::ZERO);
    }

    #[test]
    fn longest_reported_backoff_wins_and_the_table_is_bounded() {
        let mut backoffs = UpstreamBackoffs::default();
        backoffs.record_peer_backoff(instant_at(0), UPSTREAM, 30);
        backoffs.record_peer_backoff(instant_at(0), UPSTREAM, 10);
        assert_eq!(backoffs.remaining_backoff(instant_at(0), UPSTREAM), Duration::from_secs(30));
        (0..200).for_each(|number| backoffs.record_peer_backoff(instant_at(0), Key([number; 16]), 9));
        assert_eq!(backoffs.0.len(), RATE_LIMITING_UPSTREAMS_MAX);
    }
}
