//! Handles peers that connect and disconnect, the first message on each connection (`Hello`), and nodes that join or
//! leave the site.

use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::time::Duration;

use super::peers::ConnectionDecision;
use super::profile::AdvertisedProfile;
use super::zones::is_failure_report_credible;
use super::{Cluster, ConnectionId, PEER_SCAN_BATCH_DELAY, PEER_SCAN_INTERVAL_MIN};
use crate::dialling::ExpectedServers;
use crate::identity::{Incarnation, NodeId};
use crate::membership::{MemberLiveness, MembershipEvent, SwimIdentity};
use crate::message::{
    ADVERTISED_ADDRESSES_MAX, Hello, MEMBERS_PER_SENT_MESSAGE_MAX, MemberListEntry, MemberState, Message,
};
use crate::output::{Output, PeerFault};
use crate::popularity::{COUNTER_UNITS_PER_REQUEST, DecayingCounter};
use crate::wire::{BoundedBytes, BoundedVec, VecWithAppendedFields};

/// The interval at which this node compares member lists with a random peer, in seconds.
const MEMBER_LIST_SYNC_INTERVAL_SECONDS: u64 = 10;
/// The burst size of the rate limit for sending member lists to peers, in bytes. A limit is needed because when a whole
/// site starts at once, all member lists differ and every node would send its list to every peer.
pub(super) const MEMBER_LIST_BURST_BYTES: usize = 256 << 10;
const MEMBER_LIST_BYTES_PER_SECOND: usize = 64 << 10;
/// The approximate encoded size of one entry in a member list, in bytes.
const MEMBER_LIST_ENTRY_BYTES: usize = 80;
/// How long this node keeps its copy of a departed node's inventory of cached keys, in case the departed node returns.
const DEPARTED_PEER_STATE_TTL: Duration = Duration::from_secs(600);
/// How long to wait before dialling a node that announced its shutdown.
const REDIAL_DELAY_AFTER_PEER_SHUTDOWN: Duration = Duration::from_secs(5);
/// If peers report a higher incarnation (run number) for this node than its real one about three times within a minute,
/// the node concludes that another node has a copy of its private key.
const DUPLICATE_IDENTITY_THRESHOLD: u32 = 3 * COUNTER_UNITS_PER_REQUEST;

impl Cluster {
    pub(super) fn handle_peer_connected(
        &mut self,
        peer: NodeId,
        connection: ConnectionId,
        address: Option<SocketAddr>,
        dialled: bool,
        is_workstation: bool,
    ) {
        let now = self.now;
        self.schedule_dial_check();
        if peer == self.own {
            self.handle_self_connection(connection, if dialled { address } else { None });
            return;
        }
        match address {
            Some(address) if dialled => self.dialler.record_successful_dial(now, peer, address),
            Some(address) => self.dialler.add_member_address(now, self.own, peer, address),
            None => {}
        }
        let dialler = if dialled { self.own } else { peer };
        match self.peers.register_connection(now, dialler, peer, connection, address, is_workstation) {
            ConnectionDecision::Refuse(fault) => self.out.push(Output::Disconnect { peer, connection, why: fault }),
            ConnectionDecision::Accept(replaced) => {
                self.record_peer_present(peer);
                self.zones.register_connected_peer(now, peer, address.map(|address| address.ip()));
                if is_workstation {
                    self.record_role(peer, true);
                }
                if let Some(connection) = replaced {
                    self.out.push(Output::Disconnect { peer, connection, why: PeerFault::Spare });
                    self.replicas.abandon_inventory_request(peer);
                    self.update_lease_coordinators(peer);
                }
                self.send_hello(peer);
            }
        }
    }

    pub(super) fn expect_servers(&mut self, mut expected: ExpectedServers) {
        if !self.config.is_workstation {
            expected.addresses.retain(|address, _| !self.config.addresses.contains(address));
            if !expected.addresses.is_empty() {
                self.schedule_dial_check();
            }
            self.dialler.expect_servers(self.now, self.own, expected);
        }
    }

    pub(super) fn handle_dial_failure(&mut self, address: SocketAddr) {
        self.schedule_dial_check();
        let peer = self.dialler.record_failed_dial(self.now, address, &mut self.random);
        if self.config.is_workstation || peer.is_some_and(|peer| self.is_workstation(peer)) {
            self.dialler.park_address_after_repeated_failures(address);
        }
        // Anyone on the LAN can announce a node ID, so keep no record for a node that has never been in the site.
        if let Some(peer) = peer.filter(|peer| !self.peers.is_connected(*peer) && self.statuses.get(*peer).is_some()) {
            self.health.mark_unreachable(self.now, peer);
        }
    }

    /// Removes the connection state of a peer whose connection has closed and was not replaced by a new connection.
    pub(super) fn handle_peer_disconnected(&mut self, peer: NodeId) {
        let now = self.now;
        self.schedule_dial_check();
        self.health.mark_unreachable(now, peer);
        self.dialler.schedule_redial(now, peer, &mut self.random);
        if self.is_workstation(peer) && self.departed.contains_key(&peer) {
            // The workstation has announced its shutdown, and dials its peers itself when it starts again.
            self.dialler.park_addresses_of(peer);
        }
        self.membership.connection_closed(now, peer);
        self.replicas.abandon_inventory_request(peer);
        self.update_leases_in_both_scopes(|leases, _, _| leases.handle_peer_disconnected(now, peer));
        self.chain_reporter.handle_peer_lost(peer);
        self.zones.drop_zone_report(peer);
        self.revalidations.expire_queries_to_peer(now, peer);
        self.purges.peer_disconnected(peer, &mut self.out);
        self.uplink.peer_disconnected(peer);
        self.update_lease_coordinators(peer);
        if !self.is_live_member(peer) && !self.departed.contains_key(&peer) {
            // The peer has disconnected without ever joining the site's member list, so drop everything that this node
            // knows about it.
            self.drop_peer_state(peer);
        }
    }

    pub(super) fn disconnect(&mut self, peer: NodeId, fault: PeerFault) {
        if let Some(connection) = self.peers.remove(peer).map(|peer| peer.connection) {
            self.handle_peer_disconnected(peer);
            self.out.push(Output::Disconnect { peer, connection, why: fault });
        }
    }

    /// Reports a protocol violation by `peer`, and temporarily bans the peer after repeated violations.
    pub(super) fn report_protocol_violation(&mut self, peer: NodeId, fault: PeerFault) {
        self.out.report_misbehaviour(peer, fault);
        if self.peers.record_protocol_violation(self.now, peer) {
            self.disconnect(peer, PeerFault::Banned);
            if let Some(until) = self.peers.banned_until(self.now, peer) {
                self.dialler.postpone_dials(peer, until);
            }
        }
    }

    pub(super) fn send_hello(&mut self, peer: NodeId) {
        let hello = Hello {
            version: *self.config.versions.end(),
            oldest: *self.config.versions.start(),
            incarnation: self.membership.own_swim_identity().incarnation,
            addresses: BoundedVec::truncated(self.config.addresses.iter().copied()),
            yours: self.membership.incarnation_of(peer).unwrap_or_default(),
            members: self.membership.member_list_checksum(),
            name: self.own_profile().encoded_display_name(),
            client_port: self.config.client_port,
            is_workstation: self.config.is_workstation,
        };
        self.send(peer, Message::Hello(hello));
    }

    pub(super) fn refuse_version_of(&mut self, peer: NodeId) {
        let until = self.peers.record_incompatible_version(self.now, peer);
        self.disconnect(peer, PeerFault::Version);
        self.dialler.postpone_dials(peer, until);
    }

    pub(super) fn handle_hello(&mut self, from: NodeId, hello: &Hello) {
        let now = self.now;
        let supported_versions = &self.config.versions;
        if hello.oldest > *supported_versions.end() || hello.version < *supported_versions.start() {
            return self.refuse_version_of(from);
        }
        self.profiles.insert(from, AdvertisedProfile::from_wire(&hello.name, hello.client_port, &hello.addresses));
        let has_workstation_certificate = self.peers.get(from).is_some_and(|peer| peer.is_workstation);
        self.record_role(from, hello.is_workstation || has_workstation_certificate);
        if hello.yours > self.membership.own_swim_identity().incarnation {
            // A workstation must not be able to make a server replace its private key.
            if self.reads_from(from) {
                self.handle_own_incarnation_conflict(hello.yours);
            } else {
                self.rejoin_after(hello.yours);
            }
        }
        for address in hello.addresses.iter().filter(|address| is_usable_by_other_hosts(**address)) {
            self.dialler.add_member_address(now, self.own, from, *address);
        }
        let observed_address = self.peers.get(from).and_then(|peer| peer.address);
        let address = hello.addresses.first().copied().or(observed_address);
        let identity = SwimIdentity { node: from, incarnation: hello.incarnation.min(Incarnation::MAX), address };
        if self.peers.record_hello(from, identity.incarnation) {
            if hello.yours.next() == self.membership.own_swim_identity().incarnation && !self.membership.probes(from) {
                // This node's `Hello` may have had the former incarnation, and no gossip would correct it.
                self.send_ping(from);
            }
            self.health.mark_reachable(now, from);
            self.update_lease_coordinators(from);
            self.send(from, Message::Zone(self.zone_report.clone()));
            self.send_own_status(from);
            if self.shares_purges_with(from) {
                self.purges.send_remembered_purges(now, from, &mut self.out);
            }
            self.uplink.announce_to_new_peer(from, &mut self.out);
            self.backoffs.announce_to_new_peer(now, from, &mut self.out);
        }
        self.membership.start_join_announcements(now, identity);
        let events = self.membership.merge_member_list(
            now,
            [MemberLiveness { identity, refutations: 0, state: MemberState::Alive }],
            true,
        );
        self.handle_membership_events(events);
        if hello.members != self.membership.member_list_checksum() {
            self.send_member_list(from);
        } else {
            self.has_member_list = true;
        }
    }

    fn record_role(&mut self, peer: NodeId, is_workstation: bool) {
        self.zones.record_role(peer, is_workstation);
        if !self.reads_from(peer) {
            self.replicas.remove_peer(peer);
        }
        let events = self.membership.record_role(self.now, peer, is_workstation);
        self.handle_membership_events(events);
    }

    /// Handles a peer's report that this node has a higher incarnation (run number) than it really has. Either the wall
    /// clock, from which the incarnation is taken, went back before the node started, or another node has the same
    /// private key.
    pub(super) fn handle_own_incarnation_conflict(&mut self, incarnation: Incarnation) {
        self.incarnation_conflicts.add(self.now, COUNTER_UNITS_PER_REQUEST);
        if self.incarnation_conflicts.amount(self.now) >= DUPLICATE_IDENTITY_THRESHOLD {
            self.incarnation_conflicts = DecayingCounter::new(self.now);
            self.out.push(Output::DuplicateIdentity { needs_new_key: true });
            return;
        }
        self.rejoin_after(incarnation);
    }

    fn rejoin_after(&mut self, incarnation: Incarnation) {
        let identity = SwimIdentity { incarnation: incarnation.next(), ..*self.membership.own_swim_identity() };
        // Peers compare updates of this node's list of cached keys by the incarnation (run number) that the updates
        // carry. Label further updates with the new, higher incarnation, or peers would treat updates from an earlier
        // run as newer.
        self.inventory.restart_change_log(identity.incarnation);
        self.own_status.epoch = identity.incarnation;
        let events = self.membership.rejoin(self.now, identity);
        self.handle_membership_events(events);
    }

    /// Tells the peers about a change of the addresses at which this node can be reached.
    pub(super) fn advertise_new_addresses(&mut self, mut addresses: Vec<SocketAddr>) {
        addresses.truncate(ADVERTISED_ADDRESSES_MAX);
        if addresses == self.config.addresses {
            return;
        }
        self.config.addresses = addresses;
        let own = *self.membership.own_swim_identity();
        let address = self.config.addresses.first().copied();
        if address != own.address {
            let identity = SwimIdentity { incarnation: own.incarnation.next(), address, ..own };
            let mut events = self.membership.rejoin(self.now, identity);
            // No peer has declared this node dead, so the caller is not notified.
            events.retain(|event| !matches!(event, MembershipEvent::Rejoined(_)));
            self.handle_membership_events(events);
            self.publish_new_incarnation();
        }
        self.peers.handshaken_peers().collect::<Vec<_>>().into_iter().for_each(|peer| self.send_hello(peer));
    }

    pub(super) fn handle_swim_packet(&mut self, from: NodeId, packet: &[u8]) {
        let is_credible = |node| is_failure_report_credible(&self.peers, &self.zones, self.now, from, node);
        match self.membership.handle_swim_packet(self.now, from, packet, is_credible) {
            Some(events) => self.handle_membership_events(events),
            None => self.report_protocol_violation(from, PeerFault::Membership),
        }
    }

    /// Merges a peer's list of the site's nodes, or a part of that list, into this node's own member list.
    pub(super) fn handle_member_list(&mut self, from: NodeId, members: &[MemberListEntry]) {
        self.has_member_list |= members.iter().any(|member| member.node == from);
        let mut entries = Vec::with_capacity(members.len());
        for member in members {
            let own = self.membership.own_swim_identity().incarnation;
            let incarnation = member.incarnation.min(Incarnation::MAX);
            if member.node == self.own && incarnation != own {
                if incarnation > own {
                    self.handle_own_incarnation_conflict(incarnation);
                }
                continue;
            }
            let is_among_servers = self.membership.probes(from) && self.membership.probes(member.node);
            if !is_among_servers && member.state != MemberState::Alive && member.node != self.own {
                self.check_peer_if_quiet(member.node);
                continue;
            }
            if member.state == MemberState::Alive && !self.peers.is_connected(member.node) {
                for address in member.addresses.iter().filter(|address| is_usable_by_other_hosts(**address)) {
                    self.dialler.add_member_address(self.now, self.own, member.node, *address);
                }
                self.schedule_dial_check();
            }
            let identity = SwimIdentity { node: member.node, incarnation, address: member.addresses.first().copied() };
            if member.state == MemberState::Down
                && !is_failure_report_credible(&self.peers, &self.zones, self.now, from, member.node)
                && self.membership.verify_failure_report(self.now, identity)
            {
                continue;
            }
            entries.push(MemberLiveness { identity, refutations: member.refutations, state: member.state });
        }
        let events = self.membership.merge_member_list(self.now, entries, false);
        self.handle_membership_events(events);
        members.iter().filter_map(|member| member.head).for_each(|status| self.handle_status_summary(from, status));
        for member in members {
            // Take a node's name and client port from a peer's member list only if the node is a live member and has
            // not sent these details itself in a `Hello`.
            if self.is_live_member(member.node) && !self.peers.has_sent_hello(member.node) {
                self.profiles.insert(
                    member.node,
                    AdvertisedProfile::from_wire(&member.name, member.client_port, &member.addresses),
                );
            }
        }
    }

    fn send_member_list(&mut self, to: NodeId) {
        let bytes = (self.membership.known_node_count() + 1) * MEMBER_LIST_ENTRY_BYTES;
        // Send the member list only if the rate limit has enough bytes left. A list that is larger than the burst size
        // is sent once the full burst is available.
        if self.member_list_budget < bytes.min(MEMBER_LIST_BURST_BYTES) {
            return;
        }
        self.member_list_budget = self.member_list_budget.saturating_sub(bytes);
        let own = MemberLiveness {
            identity: *self.membership.own_swim_identity(),
            refutations: 0,
            state: MemberState::Alive,
        };
        // Without probes, a member that this node has only heard of may have been switched off long ago.
        let is_among_servers = |node| self.membership.probes(to) && self.membership.probes(node);
        let is_listed = |node| node != self.own && (is_among_servers(node) || self.peers.has_sent_hello(node));
        let others = self.membership.liveness_of_members().filter(|liveness| is_listed(liveness.identity.node));
        let entries: Vec<MemberLiveness> = core::iter::once(own).chain(others).collect();
        for chunk in entries.chunks(MEMBERS_PER_SENT_MESSAGE_MAX) {
            let members: Vec<MemberListEntry> =
                chunk.iter().map(|liveness| self.build_member_list_entry(liveness)).collect();
            self.send(to, Message::Members(VecWithAppendedFields::truncated(members)));
        }
    }

    fn build_member_list_entry(&self, liveness: &MemberLiveness) -> MemberListEntry {
        let SwimIdentity { node, incarnation, address } = liveness.identity;
        let mut addresses: Vec<SocketAddr> = if node == self.own {
            self.config.addresses.clone()
        } else {
            address.into_iter().chain(self.dialler.addresses_of(node)).collect()
        };
        addresses.retain(|address| is_usable_by_other_hosts(*address));
        let mut seen = Vec::new();
        addresses.retain(|address| {
            !seen.contains(address) && {
                seen.push(*address);
                true
            }
        });
        let status = if node == self.own { Some(self.own_status) } else { self.statuses.get(node).copied() };
        let profile = if node == self.own { Some(self.own_profile()) } else { self.profiles.get(&node).cloned() };
        let profile = profile.unwrap_or_default();
        MemberListEntry {
            node,
            incarnation,
            refutations: liveness.refutations,
            state: liveness.state,
            addresses: BoundedVec::truncated(addresses),
            head: status,
            name: profile.encoded_display_name(),
            client_port: profile.client_port,
        }
    }

    /// Acts on the events of the SWIM membership protocol: sends its packets, and handles nodes that have come up or
    /// gone down.
    pub(super) fn handle_membership_events(&mut self, events: Vec<MembershipEvent>) {
        for event in events {
            match event {
                MembershipEvent::Send(to, packet) => {
                    if self.peers.has_sent_hello(to) {
                        self.send(to, Message::Swim(BoundedBytes::truncated(&packet)));
                    }
                }
                MembershipEvent::Up(identity) => self.handle_member_up(identity),
                MembershipEvent::Down(node, detected_locally) => self.handle_member_down(node, detected_locally),
                MembershipEvent::Rejoined(incarnation) => {
                    self.publish_new_incarnation();
                    self.out.push(Output::Rejoined(incarnation));
                }
            }
        }
    }

    fn publish_new_incarnation(&mut self) {
        self.schedule_status_update();
        self.update_leases_in_both_scopes(|leases, context, _| leases.schedule_immediate_renewal(context.now));
        self.unprobed_peers().into_iter().for_each(|peer| self.send_ping(peer));
    }

    fn handle_member_up(&mut self, identity: SwimIdentity) {
        let SwimIdentity { node, address, .. } = identity;
        if node == self.own {
            return;
        }
        self.departed.remove(&node);
        self.dialler.reset_backoff(self.now, self.own, node);
        self.schedule_dial_check();
        if let Some(address) = address.filter(|address| is_usable_by_other_hosts(*address)) {
            self.dialler.add_member_address(self.now, self.own, node, address);
        }
        self.out.push(Output::MemberUp { peer: node, address });
        self.update_lease_coordinators(node);
    }

    fn handle_member_down(&mut self, node: NodeId, detected_locally: bool) {
        if node == self.own {
            return;
        }
        self.departed.insert(node, self.now);
        // A node that was declared dead but is still connected may only have been suspended or cut off for a while.
        // Send it a SWIM announcement, so that it learns that it was declared dead and can rejoin.
        let identity = self
            .membership
            .liveness_of_members()
            .map(|liveness| liveness.identity)
            .find(|identity| identity.node == node);
        if let Some(identity) = identity
            && self.peers.has_sent_hello(node)
        {
            self.membership.start_join_announcements(self.now, identity);
        }
        self.update_leases_in_both_scopes(|leases, _, _| leases.remove_departed_member(node));
        self.purges.peer_disconnected(node, &mut self.out);
        self.replication.remove_departed_member(self.now, node);
        self.out.push(Output::MemberDown(node));
        self.update_lease_coordinators(node);
        if !detected_locally {
            return;
        }
        // This node detected the member's failure, so it notifies all servers directly. Gossip is slower and can miss
        // some peers.
        let Some(liveness) = self.membership.liveness_of_members().find(|liveness| liveness.identity.node == node)
        else {
            return;
        };
        let announcement = Message::Members(VecWithAppendedFields::truncated([MemberListEntry {
            addresses: BoundedVec::truncated([]),
            head: None,
            ..self.build_member_list_entry(&liveness)
        }]));
        for peer in self.probed_peers().into_iter().filter(|peer| *peer != node) {
            self.send(peer, announcement.clone());
        }
    }

    /// Handles a peer's announcement that it is leaving.
    pub(super) fn handle_peer_goodbye(&mut self, from: NodeId, incarnation: Incarnation) {
        // This comes before `MemberDown`, so that the receiver can tell a shutdown from a failure.
        self.out.push(Output::Goodbye(from));
        if let Some(identity) =
            self.membership.live_members().get(&from).copied().filter(|known| known.incarnation == incarnation)
        {
            let liveness = MemberLiveness { identity, refutations: u16::MAX, state: MemberState::Down };
            let events = self.membership.merge_member_list(self.now, [liveness], true);
            self.handle_membership_events(events);
        }
        self.dialler.postpone_dials(from, self.now + REDIAL_DELAY_AFTER_PEER_SHUTDOWN);
    }

    pub(super) fn leave_site(&mut self) {
        let incarnation = self.membership.own_swim_identity().incarnation;
        for peer in self.peers.handshaken_peers().collect::<Vec<_>>() {
            self.send(peer, Message::Goodbye(incarnation));
        }
        let events = self.membership.leave(self.now);
        self.handle_membership_events(events);
        self.has_left = true;
    }

    pub(super) fn own_profile(&self) -> AdvertisedProfile {
        AdvertisedProfile::from_wire(self.config.name.as_bytes(), self.config.client_port, &self.config.addresses)
    }

    pub(super) fn is_live_member(&self, node: NodeId) -> bool {
        self.membership.live_members().contains_key(&node)
    }

    /// Returns whether `peer` is a live member that is neither draining nor absent.
    pub(super) fn takes_work(&self, peer: NodeId) -> bool {
        let is_draining = self.statuses.get(peer).is_some_and(|status| status.draining);
        self.is_live_member(peer) && !is_draining && !self.presence.is_absent(peer)
    }

    /// Adds `node` to or removes it from the nodes that can grant download leases. Also schedules a check of whether
    /// the node's inventory of cached keys must be requested.
    pub(super) fn update_lease_coordinators(&mut self, node: NodeId) {
        self.replicas.resume_inventory_requests(node);
        self.schedule_inventory_requests();
        let is_eligible = if node == self.own {
            !self.is_draining()
        } else {
            self.peers.has_sent_hello(node) && self.takes_work(node) && self.reads_from(node)
        };
        let is_coordinator = is_eligible && self.is_workstation(node) == self.config.is_workstation;
        let have_coordinators_changed = update_sorted_set(&mut self.coordinators, node, is_coordinator);
        if have_coordinators_changed {
            self.site_leases.schedule_immediate_renewal(self.now);
        }
        if update_sorted_set(&mut self.working_nodes, node, is_eligible) || have_coordinators_changed {
            self.schedule_zone_recomputation();
        }
    }

    /// Schedules a check of whether any peer address must be dialled.
    pub(super) fn schedule_dial_check(&mut self) {
        self.dial_check_at = self.dial_check_at.min(self.now.max(self.dial_checked_at + PEER_SCAN_BATCH_DELAY));
    }

    /// Dials the peer addresses whose next connection attempt is due.
    pub(super) fn dial_due_addresses(&mut self) {
        let now = self.now;
        let connected = |peer| self.peers.is_connected(peer) || self.peers.banned_until(now, peer).is_some();
        for address in self.dialler.start_due_dials(now, connected) {
            self.out.push(Output::Dial(address));
        }
        self.dial_checked_at = now;
        let next = self.dialler.deadline().unwrap_or(self.housekeeping_at);
        self.dial_check_at = next.max(now + PEER_SCAN_INTERVAL_MIN);
    }

    /// Runs the periodic tasks that concern peers, such as expiring their state.
    pub(super) fn run_membership_housekeeping(&mut self) {
        let now = self.now;
        for peer in self.peers.peers_with_overdue_hello(now) {
            self.disconnect(peer, PeerFault::Silent);
        }
        self.member_list_budget = (self.member_list_budget + MEMBER_LIST_BYTES_PER_SECOND).min(MEMBER_LIST_BURST_BYTES);
        if self.ticks.is_multiple_of(MEMBER_LIST_SYNC_INTERVAL_SECONDS) {
            self.dialler.expire_stale_addresses(now, |peer| self.peers.is_connected(peer));
        }
        self.expire_departed_members();
    }

    /// Sends a `Hello` to a random peer, which responds with its member list if that differs from this node's.
    pub(super) fn compare_member_lists_if_due(&mut self) {
        if self.ticks.is_multiple_of(MEMBER_LIST_SYNC_INTERVAL_SECONDS) {
            let peers: Vec<NodeId> = self.peers.handshaken_peers().collect();
            let mut chosen = self.random.choose_distinct(&peers, 1);
            // Workstations must not make the comparisons between servers rarer.
            if chosen.iter().any(|peer| !self.membership.probes(*peer)) {
                chosen.extend(self.random.choose_distinct(&self.probed_peers(), 1));
            }
            chosen.into_iter().for_each(|peer| self.send_hello(peer));
        }
    }

    fn expire_departed_members(&mut self) {
        let now = self.now;
        let is_low_on_memory =
            !self.departed.is_empty() && self.replicas.size_bytes() > self.config.inventories_bytes_max / 2;
        let expired: Vec<NodeId> = self
            .departed
            .iter()
            .filter(|(_, since)| is_low_on_memory || now.since(**since) > DEPARTED_PEER_STATE_TTL)
            .map(|(node, _)| *node)
            .collect();
        for node in expired {
            self.departed.remove(&node);
            self.drop_peer_state(node);
        }
    }

    fn drop_peer_state(&mut self, node: NodeId) {
        self.statuses.remove(node);
        self.replicas.remove_peer(node);
        self.health.remove_peer_unless_banned(self.now, node);
        self.popularity_reports.remove(&node);
        self.profiles.remove(&node);
        self.zones.remove_peer(node);
        self.membership.drop_unprobed_node(node);
    }
}

/// Adds `node` to the sorted `nodes` or removes it. Returns whether that has changed them.
fn update_sorted_set(nodes: &mut Vec<NodeId>, node: NodeId, is_included: bool) -> bool {
    match (nodes.binary_search(&node), is_included) {
        (Err(index), true) => nodes.insert(index, node),
        (Ok(index), false) => {
            nodes.remove(index);
        }
        _ => return false,
    }
    true
}

/// Returns whether other hosts can use `address`. Unspecified and IPv6 link-local addresses are meaningful only
/// locally.
const fn is_usable_by_other_hosts(address: SocketAddr) -> bool {
    match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_unicast_link_local(),
    }
}
