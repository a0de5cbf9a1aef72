//! Finds out whether a peer is up, if that peer or this node is a workstation. Servers watch each other with SWIM.
//!
//! SWIM probes all the time, which would keep idle workstations awake, and it needs minutes to notice that a whole
//! classroom has lost power. Instead, a workstation pings its peers when it is about to download, and waits briefly for
//! their responses. All workstations that download at the same time get responses from the same peers, so they agree on
//! the coordinators. A server waits for no workstation, and drops one that has lost its connection.
//!
//! A node trusts no report that such a peer is down. It also keeps no record of a silent peer's death, so that
//! the peer is a member again as soon as it reconnects.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::Cluster;
use crate::identity::NodeId;
use crate::membership::SwimIdentity;
use crate::output::PeerFault;
use crate::schedule::TimerQueue;
use crate::time::Instant;

/// A peer is pinged only if it has sent nothing for this long.
const QUIET_PERIOD_BEFORE_PING: Duration = Duration::from_secs(2);
/// A peer counts as present, and can be a download source, for this long after its last message.
const PRESENCE_TTL: Duration = Duration::from_secs(5);
/// The minimum interval between two searches for quiet peers, each of which visits all peers.
const QUIET_PEER_SCAN_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The time between the first two pings of a peer on the LAN. The total waiting time doubles with each further ping.
const FIRST_PING_TIMEOUT: Duration = Duration::from_millis(125);
/// The first timeout for a member without a connection, which gives that member ten seconds to connect.
const UNCONNECTED_MEMBER_FIRST_TIMEOUT: Duration = Duration::from_millis(625);
/// After this many unanswered pings (250 ms on a LAN), downloads go ahead without the peer.
const MISSED_PINGS_UNTIL_ABSENT: u32 = 2;
/// After this many unanswered pings (2 s on a LAN), the peer is disconnected and is no longer a member.
const MISSED_PINGS_UNTIL_DROPPED: u32 = 5;
/// The time by which the timers of the pings may be late before a download stops waiting for them.
const TIMER_LAG_ALLOWANCE: Duration = Duration::from_millis(50);
/// The minimum interval at which downloads make a workstation without peers dial all known addresses again.
const REDIAL_ON_DEMAND_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// The peers that have been pinged and have not responded yet.
#[derive(Debug, Default)]
pub(super) struct PresenceChecks {
    checks: BTreeMap<NodeId, PresenceCheck>,
    timeouts: TimerQueue<NodeId>,
    next_scan_at: Instant,
    next_redial_at: Instant,
    /// When the queued download lease requests stop waiting for responses to pings.
    pub(super) wait_until: Instant,
}

#[derive(Clone, Copy, Debug)]
struct PresenceCheck {
    first_timeout: Duration,
    missed_pings: u32,
    was_connected: bool,
}

impl PresenceChecks {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.timeouts.next_due_time()
    }

    /// Returns whether download lease requests must wait, because a peer that may be a coordinator can still respond.
    pub(super) fn is_awaiting_responses(&self, now: Instant) -> bool {
        let can_respond = |check: &PresenceCheck| check.was_connected && check.missed_pings < MISSED_PINGS_UNTIL_ABSENT;
        now < self.wait_until && self.checks.values().any(can_respond)
    }

    /// Returns whether `peer` has missed so many pings that downloads go ahead without it.
    pub(super) fn is_absent(&self, peer: NodeId) -> bool {
        self.checks.get(&peer).is_some_and(|check| check.missed_pings >= MISSED_PINGS_UNTIL_ABSENT)
    }
}

impl Cluster {
    /// Returns how much longer than on a LAN of servers the response to [`super::Input::RequestLease`] can take.
    pub fn extra_lease_response_time(&self) -> Duration {
        // The request goes to the key's coordinator and, if that node is silent, to its deputy. This can happen twice:
        // once within this node's zone, and once for the whole site.
        4 * self.longest_lease_timeout() + self.presence_wait_max()
    }

    fn longest_lease_timeout(&self) -> Duration {
        self.longest_response_timeout().max(self.membership.response_timeouts().lease_timeout_min)
    }

    fn presence_wait_max(&self) -> Duration {
        if self.config.is_workstation {
            (2 * FIRST_PING_TIMEOUT).max(self.longest_lease_timeout()) + TIMER_LAG_ALLOWANCE
        } else {
            Duration::ZERO
        }
    }

    /// Returns whether this node is a workstation or has recently been connected to one.
    pub(super) fn site_has_workstations(&self) -> bool {
        self.membership.has_workstations()
    }

    /// Returns the connected peers that SWIM watches.
    pub(super) fn probed_peers(&self) -> Vec<NodeId> {
        self.peers.handshaken_peers().filter(|peer| self.membership.probes(*peer)).collect()
    }

    /// Returns the connected peers that are pinged on demand.
    pub(super) fn unprobed_peers(&self) -> Vec<NodeId> {
        self.peers.handshaken_peers().filter(|peer| !self.membership.probes(*peer)).collect()
    }

    /// Returns whether there is recent evidence that `peer` is up. Between servers, membership is evidence enough.
    pub(super) fn is_known_to_be_present(&self, peer: NodeId) -> bool {
        self.membership.probes(peer) || !self.presence.is_absent(peer) && !self.has_been_quiet_for(peer, PRESENCE_TTL)
    }

    fn has_been_quiet_for(&self, peer: NodeId, period: Duration) -> bool {
        self.peers.get(peer).is_none_or(|connection| self.now.since(connection.last_received_at) >= period)
    }

    /// Pings the quiet peers, and makes the next download lease request wait for their responses.
    pub(super) fn check_peers_before_download(&mut self) {
        self.check_quiet_peers();
        if self.delayed_lease_requests.is_empty() {
            self.presence.wait_until = self.now + self.presence_wait_max();
        }
        if self.config.is_workstation && self.members().len() == 0 && self.now >= self.presence.next_redial_at {
            self.presence.next_redial_at = self.now + REDIAL_ON_DEMAND_INTERVAL_MIN;
            self.look_for_peers_again();
        }
    }

    pub(super) fn check_quiet_peers(&mut self) {
        if self.config.is_workstation && self.now >= self.presence.next_scan_at {
            self.presence.next_scan_at = self.now + QUIET_PEER_SCAN_INTERVAL_MIN;
            self.unprobed_peers().into_iter().for_each(|it| self.check_peer_if_quiet(it));
        }
    }

    pub(super) fn check_peer_if_quiet(&mut self, peer: NodeId) {
        if self.peers.has_sent_hello(peer) && self.has_been_quiet_for(peer, QUIET_PERIOD_BEFORE_PING) {
            self.start_presence_check(peer);
        }
    }

    /// On a workstation, pings all peers and dials the addresses that it had given up.
    pub(super) fn look_for_peers_again(&mut self) {
        if self.config.is_workstation {
            self.unprobed_peers().into_iter().for_each(|it| self.start_presence_check(it));
            self.dialler.unpark_all_addresses(self.now);
            self.schedule_dial_check();
        }
    }

    fn start_presence_check(&mut self, peer: NodeId) {
        if self.membership.probes(peer) || self.presence.checks.contains_key(&peer) {
            return;
        }
        let was_connected = self.peers.has_sent_hello(peer);
        let first_timeout = if was_connected {
            FIRST_PING_TIMEOUT.max(self.membership.response_timeouts().for_lease_from(peer) / 2)
        } else {
            UNCONNECTED_MEMBER_FIRST_TIMEOUT
        };
        self.presence.checks.insert(peer, PresenceCheck { first_timeout, missed_pings: 0, was_connected });
        self.presence.timeouts.set(peer, Some(self.now + first_timeout));
        self.send_ping(peer);
    }

    /// Sends a SWIM ping, to which every imirror version responds. The ping also carries this node's incarnation.
    pub(super) fn send_ping(&mut self, peer: NodeId) {
        let Some(introduced_as) = self.peers.get(peer).and_then(|connection| connection.hello_incarnation) else {
            return;
        };
        let incarnation = self.membership.live_members().get(&peer).map_or(introduced_as, |it| it.incarnation);
        let events = self.membership.ping(SwimIdentity { node: peer, incarnation, address: None });
        self.handle_membership_events(events);
    }

    /// Ends the check of `peer`, if there is one, because the peer has connected or has sent a message.
    pub(super) fn record_peer_present(&mut self, peer: NodeId) {
        let was_absent = self.presence.is_absent(peer);
        if self.presence.checks.remove(&peer).is_some() {
            self.presence.timeouts.set(peer, None);
        }
        if was_absent {
            self.update_lease_coordinators(peer);
        }
    }

    /// Repeats the pings that have timed out, and drops the peers that have missed too many.
    pub(super) fn run_presence_timers(&mut self) {
        while let Some(peer) = self.presence.timeouts.pop_due(self.now) {
            let Some(check) = self.presence.checks.get_mut(&peer) else { continue };
            let timeout = check.first_timeout * (1 << check.missed_pings);
            check.missed_pings += 1;
            if check.missed_pings < MISSED_PINGS_UNTIL_DROPPED {
                self.presence.timeouts.set(peer, Some(self.now + timeout));
                self.update_lease_coordinators(peer);
                self.send_ping(peer);
            } else {
                self.presence.checks.remove(&peer);
                self.disconnect(peer, PeerFault::Unresponsive);
                let events = self.membership.forget_member(peer);
                self.handle_membership_events(events);
            }
        }
    }

    /// Starts the checks that do not wait for a download.
    pub(super) fn run_presence_housekeeping(&mut self) {
        if !self.site_has_workstations() {
            return;
        }
        let unconnected: Vec<NodeId> = self.members().filter(|member| !self.peers.has_sent_hello(*member)).collect();
        unconnected.into_iter().for_each(|member| self.start_presence_check(member));
        let needs_check = |peer: &NodeId| {
            // This node repeats its announcements to a non-member, and its requests for an inventory, until the peer
            // responds or is disconnected.
            !self.is_live_member(*peer) || self.lacks_inventory_of(*peer)
        };
        let peers: Vec<NodeId> = self.peers.handshaken_peers().filter(needs_check).collect();
        peers.into_iter().for_each(|peer| self.check_peer_if_quiet(peer));
    }
}
