//! Ranks peers as download sources by their recent performance.
//!
//! A failed dial or a stalled transfer penalises a peer immediately, because the membership protocol is slow to declare
//! a peer dead. Penalties decay, so every peer is eventually tried again. Ties are broken differently for each
//! requesting node and each key. Otherwise all nodes would pick the peer that looks idlest, because load reports are
//! about a second old.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::comparison::time_for;
use crate::download::timeouts;
use crate::identity::{Key, NodeId, rendezvous_hash};
use crate::popularity::{COUNTER_UNITS_PER_REQUEST, DecayingCounter};
use crate::time::Instant;

/// The result of a request to a peer for an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRequestOutcome {
    /// The peer sent the requested data. The value is the time to the first byte.
    Served(Duration),
    /// The peer did not have the object.
    NotHere,
    /// The peer was too busy to serve the object.
    Busy,
    /// The peer stopped sending.
    Stalled,
    /// The connection failed or could not be established.
    Broken,
    /// The peer sent corrupt data.
    Wrong,
}

/// The peers from which an object can be downloaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerDownloadPlan {
    /// The peers in this zone that probably have the object, best first. If the list is empty or has only one peer,
    /// request a download lease instead of reading from a peer directly.
    pub sources: Vec<SourcePeer>,
    /// The peers in other zones that probably have the object, best first. Links between zones are slow and each object
    /// should cross them only once. The caller therefore reads from these peers only if the response to its download
    /// lease request names one, or as a last resort.
    pub far_sources: Vec<SourcePeer>,
    /// Whether to cache the object locally. This is not worthwhile if several peers have it and local demand is low.
    pub keep: bool,
}

impl PeerDownloadPlan {
    /// Returns whether exactly one other node of this zone has the object. The caller should then still request a
    /// download lease. Several nodes may need the object at the same time, and the node that grants the lease makes
    /// them relay the object to each other, so that they do not all read from the one peer.
    pub fn has_single_source(&self) -> bool {
        self.sources.len() == 1
    }

    /// Returns the peers in this zone, followed by those in other zones.
    pub fn into_all_sources(self) -> impl Iterator<Item = SourcePeer> {
        self.sources.into_iter().chain(self.far_sources)
    }
}

/// A peer that probably has an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourcePeer {
    /// The peer to send the request to.
    pub peer: NodeId,
    /// If the peer sends nothing for this long, send the same request to the next peer as well (a hedged request).
    pub hedge_after: Duration,
    /// Whether the peer reports a busy CPU or link, so that its present rate says little about its usual one.
    pub is_busy: bool,
    /// Whether the peer and this node are both wireless, so that each byte probably crosses one channel twice.
    pub shares_channel: bool,
}

/// Each failed request adds to a peer's penalty score, which halves every minute. A peer whose score exceeds this value
/// is the last choice as a download source. The score is a fixed-point number in which `COUNTER_UNITS_PER_REQUEST`
/// stands for 1.
const UNRELIABLE_PENALTY_THRESHOLD: u32 = 4 * COUNTER_UNITS_PER_REQUEST;
/// A penalty score above this value results from at least two recent requests that stalled or broke.
const REPEATED_FAILURE_PENALTY_THRESHOLD: u32 = 10 * COUNTER_UNITS_PER_REQUEST;
/// How long a peer that sent corrupt data is excluded as a source.
const CORRUPT_PEER_BAN_DURATION: Duration = Duration::from_secs(600);
/// A peer whose time to first byte is below this value gets no latency penalty when download sources are ranked.
const LATENCY_PENALTY_THRESHOLD: Duration = Duration::from_millis(10);
/// Latency measurements expire after this time, so that a slow peer is tried again.
const LATENCY_MEASUREMENT_TTL: Duration = Duration::from_secs(30);
/// A peer is busy if it reports at least this load, on a scale up to 255.
const BUSY_LOAD_MIN: u8 = 224;
/// Sources are ranked as if each request to them had this size.
const RANKED_REQUEST_BYTES: u64 = 1 << 20;
/// The maximum number of peers that are ranked as sources for one download.
const SOURCES_PER_DOWNLOAD_MAX: usize = 8;

/// The recent performance of all peers.
#[derive(Clone, Debug)]
pub(crate) struct PeerHealth {
    own: NodeId,
    peers: BTreeMap<NodeId, PeerStats>,
}

#[derive(Clone, Debug)]
struct PeerStats {
    penalty: DecayingCounter,
    /// The number of this node's open requests to the peer.
    open_requests: u32,
    busy_until: Instant,
    banned_until: Instant,
    /// The smoothed time to first byte, and when it was last measured.
    first_byte: Option<(Duration, Instant)>,
}

impl PeerHealth {
    pub(crate) const fn new(own: NodeId) -> Self {
        Self { own, peers: BTreeMap::new() }
    }

    fn stats_mut(&mut self, now: Instant, peer: NodeId) -> &mut PeerStats {
        let default = || PeerStats {
            penalty: DecayingCounter::new(now),
            open_requests: 0,
            busy_until: now,
            banned_until: now,
            first_byte: None,
        };
        self.peers.entry(peer).or_insert_with(default)
    }

    pub(crate) fn request_started(&mut self, now: Instant, peer: NodeId) {
        self.stats_mut(now, peer).open_requests += 1;
    }

    pub(crate) fn request_finished(&mut self, now: Instant, peer: NodeId, outcome: PeerRequestOutcome) {
        let stats = self.stats_mut(now, peer);
        stats.open_requests = stats.open_requests.saturating_sub(1);
        match outcome {
            PeerRequestOutcome::Served(first) => {
                let smoothed = stats.recent_time_to_first_byte(now).map_or(first, |before| (before * 7 + first) / 8);
                stats.first_byte = Some((smoothed, now));
            }
            // The peer did not have the object. The penalty is small, because this node's compact copy of the peer's
            // list of cached keys occasionally gives false positives.
            PeerRequestOutcome::NotHere => stats.penalty.add(now, COUNTER_UNITS_PER_REQUEST / 4),
            PeerRequestOutcome::Busy => stats.busy_until = now + Duration::from_secs(1),
            PeerRequestOutcome::Stalled | PeerRequestOutcome::Broken => {
                stats.penalty.add(now, 8 * COUNTER_UNITS_PER_REQUEST)
            }
            PeerRequestOutcome::Wrong => stats.banned_until = now + CORRUPT_PEER_BAN_DURATION,
        }
    }

    /// Lowers a peer's rank as a download source after a failed connection attempt or a lost connection.
    pub(crate) fn mark_unreachable(&mut self, now: Instant, peer: NodeId) {
        let stats = self.stats_mut(now, peer);
        stats.open_requests = 0;
        stats.penalty.add(now, 8 * COUNTER_UNITS_PER_REQUEST);
    }

    /// Clears the penalty that has lowered a peer's rank as a download source, because the peer is reachable again.
    pub(crate) fn mark_reachable(&mut self, now: Instant, peer: NodeId) {
        self.stats_mut(now, peer).penalty = DecayingCounter::new(now);
    }

    pub(crate) fn remove_peer_unless_banned(&mut self, now: Instant, peer: NodeId) {
        self.peers.retain(|id, stats| *id != peer || stats.banned_until > now);
    }

    pub(crate) fn is_banned(&self, now: Instant, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|stats| stats.banned_until > now)
    }

    /// Returns whether `peer` has sent corrupt data, or has recently failed more than once.
    pub(crate) fn keeps_failing(&self, now: Instant, peer: NodeId) -> bool {
        let is_penalised = |stats: &PeerStats| stats.penalty.amount(now) > REPEATED_FAILURE_PENALTY_THRESHOLD;
        self.is_banned(now, peer) || self.peers.get(&peer).is_some_and(is_penalised)
    }

    /// Returns whether `peer` has recently failed a request or has refused one as too busy.
    pub(crate) fn is_unreliable_or_busy(&self, now: Instant, peer: NodeId) -> bool {
        self.peers
            .get(&peer)
            .is_some_and(|it| it.penalty.amount(now) > UNRELIABLE_PENALTY_THRESHOLD || it.busy_until > now)
    }

    /// Returns the sort key of `peer` as a download source; smaller is better. Heavily penalised peers come last, and
    /// the others are ordered by expected response time. The tie-breaker depends on this node and `key`.
    pub(crate) fn source_sort_key(&self, now: Instant, peer: NodeId, load: u8, key: Key) -> (bool, u32, u64) {
        let stats = self.peers.get(&peer);
        let is_unreliable = stats.is_some_and(|stats| stats.penalty.amount(now) > UNRELIABLE_PENALTY_THRESHOLD);
        let busy = stats.is_some_and(|stats| stats.busy_until > now);
        let open_requests = stats.map_or(0, |stats| stats.open_requests);
        let latency_cost = stats.and_then(|stats| stats.recent_time_to_first_byte(now)).map_or(0, latency_penalty);
        // Load counts in coarse steps, so that a tiny difference does not send every node to the same peer.
        let cost = u32::from(load) / 32 + open_requests + latency_cost + if busy { 8 } else { 0 };
        (is_unreliable, cost, rendezvous_hash(peer, self.tie_breaker_key(key)))
    }

    /// Mixes this node's ID into `key`, so that each node breaks ties between peers differently.
    fn tie_breaker_key(&self, key: Key) -> Key {
        let mut mixed = key.0;
        mixed.iter_mut().zip(self.own.0).for_each(|(byte, own)| *byte ^= own);
        Key(mixed)
    }

    /// Returns the best sources among `holders`, which yields each peer with its load and the rate at which its
    /// link can send.
    pub(crate) fn best_download_sources(
        &self,
        now: Instant,
        key: Key,
        holders: impl Iterator<Item = (NodeId, u8, u64)>,
    ) -> Vec<SourcePeer> {
        let mut ranked: Vec<_> = holders
            .filter(|(peer, ..)| !self.is_banned(now, *peer))
            .map(|(peer, load, rate)| {
                let (is_unreliable, cost, tie_breaker) = self.source_sort_key(now, peer, load, key);
                let time = time_for((1 + u64::from(cost)) * RANKED_REQUEST_BYTES, rate);
                ((is_unreliable, time, tie_breaker), peer, load)
            })
            .collect();
        ranked.sort_unstable();
        ranked.truncate(SOURCES_PER_DOWNLOAD_MAX);
        ranked
            .into_iter()
            .map(|((is_unreliable, ..), peer, load)| SourcePeer {
                peer,
                is_busy: load >= BUSY_LOAD_MIN,
                shares_channel: false,
                hedge_after: self.hedge_delay(now, peer, is_unreliable),
            })
            .collect()
    }

    fn hedge_delay(&self, now: Instant, peer: NodeId, is_unreliable: bool) -> Duration {
        if is_unreliable {
            return timeouts::HOLDER_PAUSE.0 / 2;
        }
        let typical_latency = self
            .peers
            .get(&peer)
            .and_then(|stats| stats.recent_time_to_first_byte(now))
            .unwrap_or(Duration::from_millis(25));
        // The open requests share one connection, so each gets its next block that much later.
        let sharing = self.peers.get(&peer).map_or(1, |stats| stats.open_requests.max(1));
        let (shortest, longest) = timeouts::HOLDER_PAUSE;
        ((typical_latency * 4).clamp(shortest, longest) * sharing).min(timeouts::PEER_SILENCE)
    }
}

impl PeerStats {
    fn recent_time_to_first_byte(&self, now: Instant) -> Option<Duration> {
        self.first_byte.filter(|(_, at)| now.since(*at) < LATENCY_MEASUREMENT_TTL).map(|(first, _)| first)
    }
}

/// Returns the amount by which a peer's latency lowers its rank as a download source. Each doubling of the time to
/// first byte counts as much as one request that is in progress at the peer.
fn latency_penalty(first_byte: Duration) -> u32 {
    let ratio = first_byte.as_micros() / LATENCY_PENALTY_THRESHOLD.as_micros();
    ratio.checked_ilog2().map_or(0, |doublings| doublings + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant::from_micros(1_000_000);
    const KEY: Key = Key([1; 16]);
    const OWN_NODE_ID: NodeId = NodeId([99; 16]);

    fn ranked_peers(health: &PeerHealth, now: Instant, loads: &[(u8, u8)]) -> Vec<u8> {
        let holders = loads.iter().map(|(node, load)| (NodeId([*node; 16]), *load));
        health
            .best_download_sources(now, KEY, holders.map(|(peer, load)| (peer, load, 1)))
            .iter()
            .map(|source| source.peer.0[0])
            .collect()
    }

    #[test]
    fn holder_with_a_slow_link_ranks_below_a_fast_one_that_has_some_load() {
        let holders = [(NodeId([1; 16]), 0, 1_250_000), (NodeId([2; 16]), 128, 12_500_000)];
        let ranked = PeerHealth::new(NodeId([0; 16])).best_download_sources(NOW, KEY, holders.into_iter());
        assert_eq!(ranked[0].peer, NodeId([2; 16]));
    }

    #[test]
    fn idle_peers_rank_first_and_unreachable_peers_last() {
        let mut health = PeerHealth::new(OWN_NODE_ID);
        assert_eq!(ranked_peers(&health, NOW, &[(1, 200), (2, 0), (3, 100)]), [2, 3, 1]);
        health.mark_unreachable(NOW, NodeId([2; 16]));
        assert_eq!(ranked_peers(&health, NOW, &[(1, 200), (2, 0), (3, 100)]), [3, 1, 2]);
        health.mark_reachable(NOW, NodeId([2; 16]));
        assert_eq!(ranked_peers(&health, NOW, &[(1, 200), (2, 0), (3, 100)]), [2, 3, 1]);
    }

    #[test]
    fn peer_that_sent_corrupt_data_is_temporarily_excluded() {
        let mut health = PeerHealth::new(OWN_NODE_ID);
        health.request_finished(NOW, NodeId([1; 16]), PeerRequestOutcome::Wrong);
        health.remove_peer_unless_banned(NOW, NodeId([1; 16]));
        assert_eq!(ranked_peers(&health, NOW, &[(1, 0), (2, 255)]), [2]);
        assert_eq!(ranked_peers(&health, NOW + CORRUPT_PEER_BAN_DURATION, &[(1, 0), (2, 255)]), [1, 2]);
    }

    #[test]
    fn open_requests_lower_the_rank_of_a_peer() {
        let mut health = PeerHealth::new(OWN_NODE_ID);
        (0..3).for_each(|_| health.request_started(NOW, NodeId([1; 16])));
        assert_eq!(ranked_peers(&health, NOW, &[(1, 0), (2, 40)]), [2, 1]);
        (0..3).for_each(|_| {
            health.request_finished(NOW, NodeId([1; 16]), PeerRequestOutcome::Served(Duration::from_millis(1)))
        });
        assert_eq!(ranked_peers(&health, NOW, &[(1, 0), (2, 40)]), [1, 2]);
    }

    /// A model of one requesting node and four peers. Each peer has a fixed response time or never responds.
    struct PeerRankingSimulation {
        health: PeerHealth,
        response_times: [Duration; 4],
        request_counts: [u32; 4],
        /// The open requests, each with its end time, peer and outcome.
        open_requests: Vec<(Instant, u8, PeerRequestOutcome)>,
        hedged: u32,
    }

    const NEVER_RESPONDS: Duration = Duration::MAX;

    impl PeerRankingSimulation {
        fn new(response_times: [Duration; 4]) -> Self {
            Self {
                health: PeerHealth::new(OWN_NODE_ID),
                response_times,
                request_counts: [0; 4],
                open_requests: Vec::new(),
                hedged: 0,
            }
        }

        /// Simulates the time between `from` and `to`, and requests a new object at intervals of `pause`. The peers
        /// always report a load of zero.
        fn run(&mut self, from: Duration, to: Duration, pause: Duration) {
            let mut now = Instant::default() + from;
            let mut number = from.as_millis() as u64;
            while now < Instant::default() + to {
                let (finished, open_requests) = self.open_requests.iter().partition(|(at, ..)| *at <= now);
                self.open_requests = open_requests;
                let finished: Vec<(Instant, u8, PeerRequestOutcome)> = finished;
                finished
                    .into_iter()
                    .for_each(|(_, peer, outcome)| self.health.request_finished(now, NodeId([peer; 16]), outcome));
                number += 1;
                self.simulate_request(now, Key(NodeId::of_public_key(&number.to_le_bytes()).0));
                now = now + pause;
            }
        }

        fn simulate_request(&mut self, now: Instant, key: Key) {
            let mut at = now;
            for source in self.health.best_download_sources(now, key, (0..4).map(|peer| (NodeId([peer; 16]), 0, 1))) {
                let peer = source.peer.0[0];
                self.health.request_started(now, source.peer);
                self.request_counts[usize::from(peer)] += 1;
                let response_time = self.response_times[usize::from(peer)];
                if response_time != NEVER_RESPONDS {
                    self.open_requests.push((at + response_time, peer, PeerRequestOutcome::Served(response_time)));
                    return;
                }
                self.hedged += 1;
                at = at + source.hedge_after;
                self.open_requests.push((at, peer, PeerRequestOutcome::Stalled));
            }
        }
    }

    const fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn equal_peers_get_equal_shares() {
        // With the long pause, peers are idle between requests. With the short pause, each has several open requests.
        for pause in [millis(20), millis(1)] {
            let mut simulation = PeerRankingSimulation::new([millis(8); 4]);
            simulation.run(Duration::ZERO, millis(20_000), pause);
            let mean = simulation.request_counts.iter().sum::<u32>() / 4;
            assert!(
                simulation.request_counts.iter().all(|count| count.abs_diff(mean) < mean / 5),
                "{:?}",
                simulation.request_counts
            );
        }
    }

    #[test]
    fn slow_peer_gets_fewer_requests_and_is_tried_again() {
        let mut simulation = PeerRankingSimulation::new([millis(8), millis(8), millis(8), millis(80)]);
        simulation.run(Duration::ZERO, MINUTE, millis(2));
        let [quick, .., slow] = simulation.request_counts;
        assert!(slow > 0 && slow < quick / 4, "{:?}", simulation.request_counts);
        // The slow peer recovers, and its old latency measurement eventually expires.
        simulation.response_times[3] = millis(8);
        simulation.request_counts = [0; 4];
        simulation.run(MINUTE, MINUTE * 3, millis(2));
        let [quick, .., slow] = simulation.request_counts;
        assert!(slow > quick / 2, "{:?}", simulation.request_counts);
    }

    #[test]
    fn stalled_peer_is_avoided_until_it_recovers() {
        let mut simulation = PeerRankingSimulation::new([millis(8), millis(8), millis(8), NEVER_RESPONDS]);
        simulation.run(Duration::ZERO, MINUTE, millis(10));
        assert!(
            simulation.hedged > 0 && simulation.hedged < 30,
            "only requests in flight during the stall are hedged: {}",
            simulation.hedged
        );
        simulation.response_times[3] = millis(8);
        simulation.request_counts = [0; 4];
        simulation.run(MINUTE, MINUTE * 4, millis(10));
        let [healthy, .., recovered] = simulation.request_counts;
        assert!(recovered > healthy / 2, "{:?}", simulation.request_counts);
    }

    #[test]
    fn different_nodes_prefer_different_peers_for_the_same_key() {
        let mut request_counts = [0u32; 4];
        for requester in 0..100u8 {
            let health = PeerHealth::new(NodeId::of_public_key(&[requester]));
            let first = health.best_download_sources(NOW, KEY, (0..4).map(|peer| (NodeId([peer; 16]), 0, 1)))[0].peer;
            request_counts[usize::from(first.0[0])] += 1;
        }
        assert!(request_counts.iter().all(|count| (12..40).contains(count)), "{request_counts:?}");
    }
}
