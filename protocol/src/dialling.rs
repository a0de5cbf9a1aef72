//! Decides which addresses to dial and when. Discovered addresses and the addresses of members are retried until the
//! peer is connected.
//!
//! An address that is *parked* is not dialled until it is discovered again or its peer is reported to be up. It is
//! normal for a workstation to be off, so retrying its addresses would be wasted traffic.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use crate::identity::NodeId;
use crate::random::Random;
use crate::schedule::TimerQueue;
use crate::time::Instant;

/// The maximum number of concurrent dials. More simultaneous handshakes cause packet loss.
const CONCURRENT_DIALS_MAX: usize = 16;
/// The maximum number of addresses from discovery (such as mDNS) that are not yet confirmed by another node of the site
/// or by a successful connection. The limit is needed because any host on the LAN can announce addresses.
const UNVERIFIED_ADDRESSES_MAX: usize = 256;
/// The maximum total number of peer addresses that are kept for dialling.
const KNOWN_ADDRESSES_MAX: usize = 8192;
const FIRST_REDIAL_DELAY: Duration = Duration::from_millis(500);
/// The longest delay between two dials of an address that has failed at most `FAST_REDIAL_ATTEMPTS_MAX` times. The
/// delay is short, so that the nodes reconnect quickly after a network partition.
const FAST_REDIAL_DELAY_MAX: Duration = Duration::from_secs(8);
const FAST_REDIAL_ATTEMPTS_MAX: u32 = 60;
const SLOW_REDIAL_DELAY: Duration = Duration::from_secs(60);
/// A dial counts as failed if neither success nor failure is reported to the state machine within this time.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between dials to two addresses of one peer (RFC 8305, section 5). If two connections were established at
/// the same time, the two nodes could disagree about which connection is newer, and each node would close the
/// connection that the other node keeps.
const NEXT_ADDRESS_DIAL_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of addresses that are remembered as this node's own, because dialling them reached this node
/// itself.
const OWN_ADDRESSES_MAX: usize = 64;
/// A peer address is forgotten if neither discovery nor a member has reported it for this long and the peer is neither
/// connected nor one of the [`ExpectedServers`].
const PEER_ADDRESS_TTL: Duration = Duration::from_secs(3600);
/// When two nodes discover each other, the node with the higher ID waits this long before dialling. The other node
/// usually connects first, so most pairs of nodes make only one connection.
const DIAL_TIE_BREAK_DELAY: Duration = Duration::from_millis(400);

/// If it is time to dial an address but its peer is already connected, the address is skipped and considered again
/// after this time.
const CONNECTED_ADDRESS_RECHECK_DELAY: Duration = Duration::from_secs(60);

/// An address is parked after this many failed dials, if its peer or this node is a workstation.
const FAILED_DIALS_BEFORE_PARKING: u32 = 3;
/// Most addresses that a workstation dials may belong to machines that are off. After this time, dials without a
/// response therefore stop counting towards [`CONCURRENT_DIALS_MAX`].
const WORKSTATION_DIAL_BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// A workstation's replacement for [`PEER_ADDRESS_TTL`]. A laptop must find its site again after days elsewhere.
const WORKSTATION_PEER_ADDRESS_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The servers that this node dials for as long as they are unreachable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedServers {
    /// The servers whose addresses do not expire.
    pub nodes: BTreeSet<NodeId>,
    /// Saved addresses at which an absent server may be, with the server's ID if that is known.
    pub addresses: BTreeMap<SocketAddr, Option<NodeId>>,
}

/// The known peer addresses, and when to dial each of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialler {
    candidates: BTreeMap<SocketAddr, DialCandidate>,
    /// The addresses of each peer.
    peer_addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    /// The addresses from discovery (such as mDNS) that are not yet confirmed by another node of the site or by a
    /// successful connection, ordered by when they were last announced.
    unverified: TimerQueue<SocketAddr>,
    /// When each peer address is next considered for a connection attempt.
    due: TimerQueue<SocketAddr>,
    /// The dials that are in progress, each with the time at which it counts as failed.
    in_progress: BTreeMap<SocketAddr, Instant>,
    own: BTreeSet<SocketAddr>,
    expected: ExpectedServers,
    is_workstation: bool,
    /// When a workstation can start another batch of dials, however many are in progress.
    next_batch_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct DialCandidate {
    /// The node at this address, if known.
    peer: Option<NodeId>,
    /// Whether the ID in `peer` comes from a member of the site or from a certificate, rather than from an
    /// unauthenticated announcement.
    verified: bool,
    /// Whether the address is a seed, that is, a peer address from the configuration. Seeds never expire.
    seed: bool,
    failures: u32,
    next_dial_at: Instant,
    is_parked: bool,
    last_reported_at: Instant,
}

impl Dialler {
    pub(crate) fn for_workstation() -> Self {
        Self { is_workstation: true, ..Self::default() }
    }

    /// Adds a peer address from the configuration (a seed). Such an address never expires.
    pub(crate) fn add_seed_address(&mut self, now: Instant, address: SocketAddr) {
        self.set_dial_candidate(address, Some(DialCandidate { seed: true, ..DialCandidate::new(now, None) }));
    }

    /// Adds an unverified address that mDNS or another discovery method has found. `peer` is the node that is reported
    /// to be at the address.
    pub(crate) fn add_discovered_address(
        &mut self,
        now: Instant,
        own: NodeId,
        address: SocketAddr,
        peer: Option<NodeId>,
    ) {
        if self.own.contains(&address) {
            return;
        }
        let peer = peer.filter(|peer| *peer != own);
        if let Some(mut candidate) = self.candidates.get(&address).copied() {
            candidate.last_reported_at = now;
            candidate.is_parked = false;
            if !candidate.verified && peer.is_some() {
                candidate.peer = peer;
            }
            // The address was announced again, so the node may be back. Retry soon.
            candidate.next_dial_at = candidate.next_dial_at.min(now + FIRST_REDIAL_DELAY);
            self.set_dial_candidate(address, Some(candidate));
            return;
        }
        if self.unverified.len() >= UNVERIFIED_ADDRESSES_MAX
            && let Some(oldest) = self.unverified.earliest_key()
        {
            self.set_dial_candidate(oldest, None);
        }
        let next = now + peer.map_or(Duration::ZERO, |peer| initial_dial_delay(own, peer));
        self.set_dial_candidate(address, Some(DialCandidate { next_dial_at: next, ..DialCandidate::new(now, peer) }));
    }

    /// Adds an address of `peer` that another node of the site has reported. Unlike an mDNS announcement, such a report
    /// is trusted.
    pub(crate) fn add_member_address(&mut self, now: Instant, own: NodeId, peer: NodeId, address: SocketAddr) {
        if self.own.contains(&address) || peer == own || !self.has_space_for_address(address) {
            return;
        }
        let next = now + initial_dial_delay(own, peer);
        let existing = self.candidates.get(&address).copied();
        let candidate = existing.unwrap_or(DialCandidate { next_dial_at: next, ..DialCandidate::new(now, None) });
        self.set_dial_candidate(
            address,
            Some(DialCandidate { peer: Some(peer), verified: true, last_reported_at: now, ..candidate }),
        );
    }

    /// Replaces the expected servers, without disturbing the delays between the dials of known addresses.
    pub(crate) fn expect_servers(&mut self, now: Instant, own: NodeId, expected: ExpectedServers) {
        for (address, peer) in &expected.addresses {
            if !self.candidates.contains_key(address) {
                self.add_discovered_address(now, own, *address, *peer);
            }
        }
        self.expected = expected;
    }

    /// Drops the addresses of `peer`, and those of `saved` at which no node is known. Seeds stay.
    pub(crate) fn remove_peer(&mut self, peer: NodeId, saved: &[SocketAddr]) {
        for address in self.addresses_of(peer).chain(saved.iter().copied()).collect::<Vec<_>>() {
            if self.candidates.get(&address).is_some_and(|it| !it.seed && it.peer.is_none_or(|known| known == peer)) {
                self.set_dial_candidate(address, None);
            }
        }
    }

    /// Records a successful dial to `peer` at `address`.
    pub(crate) fn record_successful_dial(&mut self, now: Instant, peer: NodeId, address: SocketAddr) {
        self.in_progress.remove(&address);
        if self.has_space_for_address(address) {
            let seed = self.candidates.get(&address).is_some_and(|candidate| candidate.seed);
            self.set_dial_candidate(
                address,
                Some(DialCandidate { verified: true, seed, ..DialCandidate::new(now, Some(peer)) }),
            );
        }
    }

    fn has_space_for_address(&self, address: SocketAddr) -> bool {
        self.candidates.len() < KNOWN_ADDRESSES_MAX || self.candidates.contains_key(&address)
    }

    /// Schedules a quick retry of all known addresses of a peer whose connection was lost.
    pub(crate) fn schedule_redial(&mut self, now: Instant, peer: NodeId, random: &mut Random) {
        self.update_dial_state_of(peer, |candidate| {
            candidate.next_dial_at = now + random.jitter(FIRST_REDIAL_DELAY / 4);
            candidate.is_parked = false;
        });
    }

    /// Records a failed dial and schedules a retry. Returns the peer that was expected at `address`.
    pub(crate) fn record_failed_dial(
        &mut self,
        now: Instant,
        address: SocketAddr,
        random: &mut Random,
    ) -> Option<NodeId> {
        let candidate = *self.candidates.get(&address)?;
        self.in_progress.remove(&address);
        let failures = candidate.failures.saturating_add(1);
        let delay = (FIRST_REDIAL_DELAY * (1 << failures.min(8)) / 2).min(FAST_REDIAL_DELAY_MAX);
        let delay = if failures > FAST_REDIAL_ATTEMPTS_MAX { SLOW_REDIAL_DELAY } else { delay };
        self.set_dial_candidate(
            address,
            Some(DialCandidate { failures, next_dial_at: now + random.jitter(delay), ..candidate }),
        );
        candidate.peer
    }

    /// Resets the growing delay between connection attempts to `peer`, because the peer has just been reported alive.
    pub(crate) fn reset_backoff(&mut self, now: Instant, own: NodeId, peer: NodeId) {
        let next = now + initial_dial_delay(own, peer);
        self.update_dial_state_of(peer, |candidate| {
            candidate.failures = 0;
            candidate.is_parked = false;
            candidate.next_dial_at = candidate.next_dial_at.min(next);
        });
    }

    pub(crate) fn park_address_after_repeated_failures(&mut self, address: SocketAddr) {
        if self.candidates.get(&address).is_some_and(|candidate| candidate.failures >= FAILED_DIALS_BEFORE_PARKING) {
            self.park_address(address);
        }
    }

    pub(crate) fn park_addresses_of(&mut self, peer: NodeId) {
        self.addresses_of(peer).collect::<Vec<_>>().into_iter().for_each(|address| self.park_address(address));
    }

    fn park_address(&mut self, address: SocketAddr) {
        let parked = self.candidates.get(&address).map(|it| DialCandidate { is_parked: !it.seed, ..*it });
        self.set_dial_candidate(address, parked);
    }

    pub(crate) fn unpark_all_addresses(&mut self, now: Instant) {
        let parked = self.candidates.iter().filter(|(_, candidate)| candidate.is_parked);
        for (address, candidate) in parked.map(|(address, candidate)| (*address, *candidate)).collect::<Vec<_>>() {
            self.set_dial_candidate(address, Some(DialCandidate { is_parked: false, next_dial_at: now, ..candidate }));
        }
    }

    /// Prevents dials to `peer` before `until`.
    pub(crate) fn postpone_dials(&mut self, peer: NodeId, until: Instant) {
        self.update_dial_state_of(peer, |candidate| candidate.next_dial_at = candidate.next_dial_at.max(until));
    }

    /// Records that `address` belongs to this node, so that it is not dialled again.
    pub(crate) fn mark_as_own_address(&mut self, address: SocketAddr) {
        self.set_dial_candidate(address, None);
        if self.own.len() < OWN_ADDRESSES_MAX {
            self.own.insert(address);
        }
    }

    /// Drops the addresses that have not been reported for `PEER_ADDRESS_TTL`, except seeds and those of
    /// connected peers and expected servers. Calling this occasionally is enough.
    pub(crate) fn expire_stale_addresses(&mut self, now: Instant, connected: impl Fn(NodeId) -> bool) {
        let ttl = if self.is_workstation { WORKSTATION_PEER_ADDRESS_TTL } else { PEER_ADDRESS_TTL };
        let is_kept = |address: &SocketAddr, candidate: &DialCandidate| {
            candidate.seed
                || candidate.peer.is_some_and(|peer| connected(peer) || self.expected.nodes.contains(&peer))
                || self.expected.addresses.contains_key(address)
                || now.since(candidate.last_reported_at) < ttl
        };
        let stale = self.candidates.iter().filter(|(address, it)| !is_kept(address, it)).map(|(address, _)| *address);
        stale.collect::<Vec<_>>().into_iter().for_each(|address| self.set_dial_candidate(address, None));
    }

    /// Returns whether there is a known peer address to which no dial has failed yet.
    pub(crate) fn has_untried_address(&self) -> bool {
        self.candidates.values().any(|candidate| candidate.failures == 0)
    }

    /// Returns the known addresses of `peer`.
    pub(crate) fn addresses_of(&self, peer: NodeId) -> impl Iterator<Item = SocketAddr> {
        self.peer_addresses.get(&peer).into_iter().flatten().copied()
    }

    /// Returns the addresses to dial now, and records those dials as in progress.
    pub(crate) fn start_due_dials(&mut self, now: Instant, connected: impl Fn(NodeId) -> bool) -> Vec<SocketAddr> {
        let timed_out: Vec<SocketAddr> =
            self.in_progress.iter().filter(|(_, until)| **until <= now).map(|(address, _)| *address).collect();
        for address in timed_out {
            self.in_progress.remove(&address);
            self.due.set(address, self.candidates.contains_key(&address).then_some(now));
        }
        let mut dials = Vec::new();
        let mut dials_max = CONCURRENT_DIALS_MAX;
        if self.is_workstation && now >= self.next_batch_at {
            self.next_batch_at = now + WORKSTATION_DIAL_BATCH_INTERVAL;
            dials_max += self.in_progress.len();
        }
        while self.in_progress.len() < dials_max
            && let Some(address) = self.due.pop_due(now)
        {
            let peer = self.candidates.get(&address).and_then(|candidate| candidate.peer);
            if peer.is_some_and(&connected) {
                if self.is_workstation && self.candidates.get(&address).is_some_and(|candidate| !candidate.seed) {
                    self.park_address(address);
                } else {
                    self.due.set(address, Some(now + CONNECTED_ADDRESS_RECHECK_DELAY));
                }
            } else if let Some(dial_at) = peer.and_then(|peer| self.next_dial_time(now, peer)) {
                self.due.set(address, Some(dial_at));
            } else {
                self.in_progress.insert(address, now + DIAL_TIMEOUT);
                dials.push(address);
            }
        }
        dials
    }

    /// Returns when the next address of `peer` can be dialled, or `None` if no delay is needed.
    fn next_dial_time(&self, now: Instant, peer: NodeId) -> Option<Instant> {
        let belongs_to_peer =
            |address: &SocketAddr| self.candidates.get(address).is_some_and(|existing| existing.peer == Some(peer));
        let remaining = self
            .in_progress
            .iter()
            .filter(|(address, _)| belongs_to_peer(address))
            .map(|(_, until)| until.since(now))
            .max()?;
        let wait = (remaining + NEXT_ADDRESS_DIAL_DELAY).saturating_sub(DIAL_TIMEOUT);
        (!wait.is_zero()).then(|| now + wait)
    }

    /// Returns when `start_due_dials` should be called again.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let due = if self.in_progress.len() < CONCURRENT_DIALS_MAX {
            self.due.next_due_time()
        } else if self.is_workstation {
            self.due.next_due_time().map(|due| due.max(self.next_batch_at))
        } else {
            None
        };
        self.in_progress.values().copied().chain(due).min()
    }

    fn update_dial_state_of(&mut self, peer: NodeId, mut change: impl FnMut(&mut DialCandidate)) {
        for address in self.addresses_of(peer).collect::<Vec<_>>() {
            if let Some(mut candidate) = self.candidates.get(&address).copied() {
                change(&mut candidate);
                self.set_dial_candidate(address, Some(candidate));
            }
        }
    }

    /// Replaces the entry for `address` in `candidates`, or removes the entry if `candidate` is `None`. All changes to
    /// `candidates` must use this function, which also updates `peer_addresses`, `unverified` and `due`.
    fn set_dial_candidate(&mut self, address: SocketAddr, candidate: Option<DialCandidate>) {
        let previous = match candidate {
            Some(candidate) => self.candidates.insert(address, candidate),
            None => self.candidates.remove(&address),
        };
        let previous = previous.and_then(|previous| previous.peer);
        let peer = candidate.and_then(|candidate| candidate.peer);
        if previous != peer {
            if let Some(previous) = previous
                && let Some(addresses) = self.peer_addresses.get_mut(&previous)
            {
                addresses.remove(&address);
                if addresses.is_empty() {
                    self.peer_addresses.remove(&previous);
                }
            }
            if let Some(peer) = peer {
                self.peer_addresses.entry(peer).or_default().insert(address);
            }
        }
        let unverified = candidate.filter(|candidate| !candidate.verified && !candidate.seed);
        self.unverified.set(address, unverified.map(|candidate| candidate.last_reported_at));
        let is_open = self.in_progress.contains_key(&address);
        self.due.set(address, candidate.filter(|it| !is_open && !it.is_parked).map(|candidate| candidate.next_dial_at));
    }
}

impl DialCandidate {
    const fn new(now: Instant, peer: Option<NodeId>) -> Self {
        Self {
            peer,
            verified: false,
            seed: false,
            failures: 0,
            next_dial_at: now,
            is_parked: false,
            last_reported_at: now,
        }
    }
}

fn initial_dial_delay(own: NodeId, peer: NodeId) -> Duration {
    if own.wins_simultaneous_dial(peer) { Duration::ZERO } else { DIAL_TIE_BREAK_DELAY }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_NODE_ID: NodeId = NodeId([0; 16]);

    fn address(number: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 1], number))
    }

    fn instant_at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    #[test]
    fn a_flood_of_addresses_is_bounded_and_dialled_few_at_a_time() {
        let mut dialler = Dialler::default();
        (0..5000).for_each(|number| {
            dialler.add_discovered_address(instant_at(u64::from(number)), OWN_NODE_ID, address(number), None)
        });
        assert_eq!(dialler.candidates.len(), UNVERIFIED_ADDRESSES_MAX);
        assert_eq!(dialler.start_due_dials(instant_at(5000), |_| false).len(), CONCURRENT_DIALS_MAX);
        assert_eq!(dialler.start_due_dials(instant_at(5000), |_| false).len(), 0);
    }

    #[test]
    fn failed_dials_are_retried_indefinitely_with_bounded_delay() {
        let mut dialler = Dialler::default();
        let mut random = Random::seeded(1);
        dialler.add_discovered_address(instant_at(0), OWN_NODE_ID, address(1), None);
        let mut now = instant_at(0);
        for _ in 0..100 {
            assert_eq!(dialler.start_due_dials(now, |_| false), [address(1)]);
            dialler.record_failed_dial(now, address(1), &mut random);
            let next = dialler.deadline().unwrap();
            assert!(next > now && next.since(now) <= SLOW_REDIAL_DELAY * 3 / 2);
            now = next;
        }
    }

    #[test]
    fn connected_peers_are_not_dialled() {
        let mut dialler = Dialler::default();
        let mut random = Random::seeded(1);
        let peer = NodeId([1; 16]);
        dialler.add_member_address(instant_at(0), OWN_NODE_ID, peer, address(1));
        assert!(dialler.addresses_of(peer).eq([address(1)]));
        assert!(dialler.start_due_dials(instant_at(0), |_| true).is_empty());
        assert!(dialler.start_due_dials(instant_at(9000), |_| false).is_empty(), "no disconnection was reported");
        dialler.schedule_redial(instant_at(9000), peer, &mut random);
        assert_eq!(dialler.start_due_dials(instant_at(9200), |_| false), [address(1)]);
        // The address is eventually dialled again even if the disconnection is never reported.
        dialler.record_successful_dial(instant_at(9300), peer, address(1));
        assert!(dialler.start_due_dials(instant_at(9300), |_| true).is_empty());
        assert_eq!(dialler.start_due_dials(instant_at(69_300), |_| false), [address(1)]);
    }

    #[test]
    fn dial_without_a_result_is_repeated() {
        let mut dialler = Dialler::default();
        (0..40).for_each(|number| dialler.add_discovered_address(instant_at(0), OWN_NODE_ID, address(number), None));
        let first = dialler.start_due_dials(instant_at(0), |_| false);
        assert_eq!((first.len(), dialler.deadline()), (CONCURRENT_DIALS_MAX, Some(instant_at(10_000))));
        let more: BTreeSet<SocketAddr> = [10_000, 20_000]
            .into_iter()
            .flat_map(|time| dialler.start_due_dials(instant_at(time), |_| false))
            .collect();
        assert_eq!(more.len(), 24 + 8, "untried addresses are dialled before retries");
    }

    #[test]
    fn expired_address_is_removed_from_all_tables() {
        let mut dialler = Dialler::default();
        let peers = [1, 2].map(|peer| NodeId([peer; 16]));
        dialler.add_member_address(instant_at(0), OWN_NODE_ID, peers[0], address(1));
        dialler.add_member_address(instant_at(0), OWN_NODE_ID, peers[1], address(1));
        assert_eq!(dialler.addresses_of(peers[0]).count(), 0, "the address now belongs to another peer");
        dialler.expire_stale_addresses(instant_at(0) + PEER_ADDRESS_TTL, |_| false);
        assert!(dialler.peer_addresses.is_empty() && dialler.deadline().is_none());
    }

    #[test]
    fn address_flood_keeps_seeds_and_skips_own_addresses() {
        let mut dialler = Dialler::default();
        dialler.add_seed_address(instant_at(0), address(9999));
        dialler.mark_as_own_address(address(7));
        (0..5000).for_each(|number| {
            dialler.add_discovered_address(
                instant_at(1),
                OWN_NODE_ID,
                address(number),
                Some(NodeId([(number % 250) as u8 + 1; 16])),
            );
        });
        assert_eq!(dialler.candidates.len(), UNVERIFIED_ADDRESSES_MAX + 1);
        assert!(dialler.candidates.contains_key(&address(9999)) && !dialler.candidates.contains_key(&address(7)));
        dialler.expire_stale_addresses(instant_at(0) + PEER_ADDRESS_TTL * 2, |_| false);
        assert_eq!(dialler.candidates.len(), 1);
    }

    #[test]
    fn addresses_of_one_peer_are_staggered_until_one_connects() {
        let mut dialler = Dialler::default();
        let peer = NodeId([9; 16]);
        (1..=3)
            .for_each(|number| dialler.add_discovered_address(instant_at(0), OWN_NODE_ID, address(number), Some(peer)));
        assert_eq!(dialler.start_due_dials(instant_at(0), |_| false).len(), 1);
        assert_eq!(dialler.deadline(), Some(instant_at(0) + NEXT_ADDRESS_DIAL_DELAY));
        let second = dialler.start_due_dials(instant_at(250), |_| false);
        assert_eq!(second.len(), 1, "the second address is tried in case the first is dead");
        dialler.record_successful_dial(instant_at(260), peer, second[0]);
        assert_eq!(dialler.start_due_dials(instant_at(500), |_| true), []);
    }

    #[test]
    fn expected_server_is_dialled_after_any_outage_until_it_is_removed() {
        let mut dialler = Dialler::default();
        let [server, other] = [1, 2].map(|peer| NodeId([peer; 16]));
        dialler.record_successful_dial(instant_at(0), server, address(1));
        dialler.record_successful_dial(instant_at(0), other, address(2));
        let expected = ExpectedServers { nodes: [server].into(), addresses: [(address(3), None)].into() };
        dialler.expect_servers(instant_at(0), OWN_NODE_ID, expected);
        let later = instant_at(0) + PEER_ADDRESS_TTL * 10_000;
        dialler.expire_stale_addresses(later, |_| false);
        assert_eq!(dialler.start_due_dials(later, |_| false), [address(1), address(3)]);
        dialler.remove_peer(server, &[address(3)]);
        assert_eq!(dialler.start_due_dials(later + DIAL_TIMEOUT, |_| false), []);
    }
}
