//! Handles peers that connect and disconnect, the first message on each connection (`Hello`), and nodes that join or
//! leave the site.

use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::time::Duration;

use super::peers::ConnectionDecision;
use super::profile::AdvertisedProfile;
use super::zones::is_failure_report_credible;
use super::{Cluster, ConnectionId, PEER_SCAN_BATCH_DELAY, PEER_SCAN_INTERVAL_MIN};
use crate::identity::{Incarnation, NodeId};
use crate::membership::{MemberLiveness, MembershipEvent, SwimIdentity};
use crate::message::{
    ADVERTISED_ADDRESSES_MAX, Hello, MEMBERS_PER_SENT_MESSAGE_MAX, MemberListEntry, MemberState, Message,
};
use crate::output::{Output, PeerFault};
use crate::popularity::{COUNTER_UNITS_PER_REQUEST, DecayingCounter};
use crate::wire::{BoundedBytes, BoundedVec, OptionalTrailingField, VecWithAppendedFields};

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
    ) {
        let now = self.now;
        self.schedule_dial_check();
        if peer == self.own {
            self.handle_self_connection(connection, address.filter(|_| dialled));
            return;
        }
        match address {
            Some(address) if dialled => self.dialling.record_successful_dial(now, peer, address),
            Some(address) => self.dialling.add_member_address(now, self.own, peer, address),
            None => {}
        }
        let dialler = if dialled { self.own } else { peer };
        match self.peers.register_connection(now, dialler, peer, connection, address) {
            ConnectionDecision::Refuse(why) => self.out.push(Output::Disconnect { peer, connection, why }),
            ConnectionDecision::Take(spare) => {
                self.zones.register_connected_peer(now, peer, address.map(|address| address.ip()));
                if let Some(connection) = spare {
                    self.out.push(Output::Disconnect { peer, connection, why: PeerFault::Spare });
                    self.replicas.abandon_inventory_request(peer);
                    self.update_lease_coordinators(peer);
                }
                self.send_hello(peer);
            }
        }
    }

    pub(super) fn handle_dial_failure(&mut self, address: SocketAddr) {
        self.schedule_dial_check();
        let peer = self.dialling.record_failed_dial(self.now, address, &mut self.random);
        if let Some(peer) = peer.filter(|peer| !self.peers.is_connected(*peer)) {
            self.health.mark_unreachable(self.now, peer);
        }
    }

    /// Removes the connection state of a peer whose connection has closed and was not replaced by a new connection.
    pub(super) fn handle_peer_disconnected(&mut self, peer: NodeId) {
        let now = self.now;
        self.schedule_dial_check();
        self.health.mark_unreachable(now, peer);
        self.dialling.schedule_redial(now, peer, &mut self.random);
        self.membership.connection_closed(now, peer);
        self.replicas.abandon_inventory_request(peer);
        self.update_leases_in_both_scopes(|leases, _, _| leases.handle_peer_disconnected(now, peer));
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

    fn disconnect(&mut self, peer: NodeId, why: PeerFault) {
        if let Some(connection) = self.peers.remove(peer).map(|peer| peer.connection) {
            self.handle_peer_disconnected(peer);
            self.out.push(Output::Disconnect { peer, connection, why });
        }
    }

    /// Reports a protocol violation by `peer`, and temporarily bans the peer after repeated violations.
    pub(super) fn report_protocol_violation(&mut self, peer: NodeId, why: PeerFault) {
        self.out.report_misbehaviour(peer, why);
        if self.peers.record_protocol_violation(self.now, peer) {
            self.disconnect(peer, PeerFault::Banned);
            if let Some(until) = self.peers.banned_until(self.now, peer) {
                self.dialling.postpone_dials(peer, until);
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
            name: OptionalTrailingField(self.own_profile().encoded_display_name()),
            client_port: OptionalTrailingField(self.config.client_port),
        };
        self.send(peer, Message::Hello(hello));
    }

    pub(super) fn handle_hello(&mut self, from: NodeId, hello: &Hello) {
        let now = self.now;
        let speaks = &self.config.versions;
        if hello.oldest > *speaks.end() || hello.version < *speaks.start() {
            let until = self.peers.record_incompatible_version(now, from);
            self.disconnect(from, PeerFault::Version);
            self.dialling.postpone_dials(from, until);
            return;
        }
        self.profiles.insert(from, AdvertisedProfile::from_wire(&hello.name.0, hello.client_port.0, &hello.addresses));
        if hello.yours > self.membership.own_swim_identity().incarnation {
            self.handle_own_incarnation_conflict(hello.yours);
        }
        for address in hello.addresses.iter().filter(|address| is_usable_by_other_hosts(**address)) {
            self.dialling.add_member_address(now, self.own, from, *address);
        }
        let seen = self.peers.get(from).and_then(|peer| peer.address);
        let address = hello.addresses.first().copied().or(seen);
        let contact = SwimIdentity { node: from, incarnation: hello.incarnation.min(Incarnation::MAX), address };
        if self.peers.record_hello(from, contact.incarnation) {
            self.health.mark_reachable(now, from);
            self.update_lease_coordinators(from);
            self.send(from, Message::Zone(self.zone_report.clone()));
            self.send_own_status(from);
            self.purges.send_remembered_purges(now, from, &mut self.out);
            self.uplink.announce_to_new_peer(from, &mut self.out);
            self.backoffs.announce_to_new_peer(now, from, &mut self.out);
        }
        self.membership.start_join_announcements(now, contact);
        let events = self.membership.merge_member_list(
            now,
            [MemberLiveness { contact, refutations: 0, state: MemberState::Alive }],
            true,
        );
        self.handle_membership_events(events);
        if hello.members != self.membership.member_list_checksum() {
            self.send_member_list(from);
        } else {
            self.introduced = true;
        }
    }

    /// Handles a peer's report that this node has a higher incarnation (run number) than it really has. Either the wall
    /// clock, from which the incarnation is taken, went back before the node started, or another node has the same
    /// private key.
    pub(super) fn handle_own_incarnation_conflict(&mut self, incarnation: Incarnation) {
        self.usurped.add(self.now, COUNTER_UNITS_PER_REQUEST);
        if self.usurped.amount(self.now) >= DUPLICATE_IDENTITY_THRESHOLD {
            self.usurped = DecayingCounter::new(self.now);
            self.out.push(Output::DuplicateIdentity);
            return;
        }
        let contact = SwimIdentity { incarnation: incarnation.next(), ..*self.membership.own_swim_identity() };
        // Peers compare updates of this node's list of cached keys by the incarnation (run number) that the updates
        // carry. Label further updates with the new, higher incarnation, or peers would treat updates from an earlier
        // run as newer.
        self.inventory.restart_change_log(contact.incarnation);
        self.head.epoch = contact.incarnation;
        let events = self.membership.rejoin(self.now, contact);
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
            let contact = SwimIdentity { incarnation: own.incarnation.next(), address, ..own };
            let events = self.membership.rejoin(self.now, contact);
            self.handle_membership_events(events);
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
        self.introduced |= members.iter().any(|member| member.node == from);
        let mut views = Vec::with_capacity(members.len());
        for member in members {
            let own = self.membership.own_swim_identity().incarnation;
            let incarnation = member.incarnation.min(Incarnation::MAX);
            if member.node == self.own && incarnation != own {
                if incarnation > own {
                    self.handle_own_incarnation_conflict(incarnation);
                }
                continue;
            }
            if member.state == MemberState::Alive && !self.peers.is_connected(member.node) {
                for address in member.addresses.iter().filter(|address| is_usable_by_other_hosts(**address)) {
                    self.dialling.add_member_address(self.now, self.own, member.node, *address);
                }
                self.schedule_dial_check();
            }
            let contact = SwimIdentity { node: member.node, incarnation, address: member.addresses.first().copied() };
            if member.state == MemberState::Down
                && !is_failure_report_credible(&self.peers, &self.zones, self.now, from, member.node)
                && self.membership.verify_failure_report(self.now, contact)
            {
                continue;
            }
            views.push(MemberLiveness { contact, refutations: member.refutations, state: member.state });
        }
        let events = self.membership.merge_member_list(self.now, views, false);
        self.handle_membership_events(events);
        members.iter().filter_map(|member| member.head).for_each(|head| self.handle_status_summary(from, head));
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
        if self.lists < bytes.min(MEMBER_LIST_BURST_BYTES) {
            return;
        }
        self.lists = self.lists.saturating_sub(bytes);
        let own =
            MemberLiveness { contact: *self.membership.own_swim_identity(), refutations: 0, state: MemberState::Alive };
        let others = self.membership.liveness_of_members().filter(|view| view.contact.node != self.own);
        let views: Vec<MemberLiveness> = core::iter::once(own).chain(others).collect();
        for some in views.chunks(MEMBERS_PER_SENT_MESSAGE_MAX) {
            let members: Vec<MemberListEntry> = some.iter().map(|view| self.build_member_list_entry(view)).collect();
            self.send(to, Message::Members(VecWithAppendedFields::truncated(members)));
        }
    }

    fn build_member_list_entry(&self, view: &MemberLiveness) -> MemberListEntry {
        let SwimIdentity { node, incarnation, address } = view.contact;
        let mut addresses: Vec<SocketAddr> = if node == self.own {
            self.config.addresses.clone()
        } else {
            address.into_iter().chain(self.dialling.addresses_of(node)).collect()
        };
        addresses.retain(|address| is_usable_by_other_hosts(*address));
        let mut seen = Vec::new();
        addresses.retain(|address| {
            !seen.contains(address) && {
                seen.push(*address);
                true
            }
        });
        let head = if node == self.own { Some(self.head) } else { self.heads.get(node).copied() };
        let profile = if node == self.own { Some(self.own_profile()) } else { self.profiles.get(&node).cloned() };
        let profile = profile.unwrap_or_default();
        MemberListEntry {
            node,
            incarnation,
            refutations: view.refutations,
            state: view.state,
            addresses: BoundedVec::truncated(addresses),
            head,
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
                MembershipEvent::Up(contact) => self.handle_member_up(contact),
                MembershipEvent::Down(node, detected_here) => self.handle_member_down(node, detected_here),
                MembershipEvent::Rejoined(incarnation) => {
                    self.schedule_status_update();
                    self.update_leases_in_both_scopes(|leases, context, _| {
                        leases.schedule_immediate_renewal(context.now)
                    });
                    self.out.push(Output::Rejoined(incarnation));
                }
            }
        }
    }

    fn handle_member_up(&mut self, contact: SwimIdentity) {
        let SwimIdentity { node, address, .. } = contact;
        if node == self.own {
            return;
        }
        self.departed.remove(&node);
        self.dialling.reset_backoff(self.now, self.own, node);
        self.schedule_dial_check();
        if let Some(address) = address.filter(|address| is_usable_by_other_hosts(*address)) {
            self.dialling.add_member_address(self.now, self.own, node, address);
        }
        self.out.push(Output::MemberUp { peer: node, address });
        self.update_lease_coordinators(node);
    }

    fn handle_member_down(&mut self, node: NodeId, detected_here: bool) {
        if node == self.own {
            return;
        }
        self.departed.insert(node, self.now);
        // A node that was declared dead but is still connected may only have been suspended or cut off for a while.
        // Send it a SWIM announcement, so that it learns that it was declared dead and can rejoin.
        let contact =
            self.membership.liveness_of_members().map(|view| view.contact).find(|contact| contact.node == node);
        if let Some(contact) = contact.filter(|_| self.peers.has_sent_hello(node)) {
            self.membership.start_join_announcements(self.now, contact);
        }
        self.update_leases_in_both_scopes(|leases, _, _| leases.remove_departed_member(node));
        self.purges.peer_disconnected(node, &mut self.out);
        self.replication.remove_departed_member(self.now, node);
        self.out.push(Output::MemberDown(node));
        self.update_lease_coordinators(node);
        if !detected_here {
            return;
        }
        // This node detected the member's failure, so it notifies all peers directly. Gossip is slower and can miss
        // some peers.
        let Some(view) = self.membership.liveness_of_members().find(|view| view.contact.node == node) else {
            return;
        };
        let news = Message::Members(VecWithAppendedFields::truncated([MemberListEntry {
            addresses: BoundedVec::truncated([]),
            head: None,
            ..self.build_member_list_entry(&view)
        }]));
        for peer in self.peers.handshaken_peers().filter(|peer| *peer != node).collect::<Vec<_>>() {
            self.send(peer, news.clone());
        }
    }

    /// Handles a peer's announcement that it is leaving.
    pub(super) fn handle_peer_goodbye(&mut self, from: NodeId, incarnation: Incarnation) {
        if let Some(contact) =
            self.membership.live_members().get(&from).copied().filter(|known| known.incarnation == incarnation)
        {
            let view = MemberLiveness { contact, refutations: u16::MAX, state: MemberState::Down };
            let events = self.membership.merge_member_list(self.now, [view], true);
            self.handle_membership_events(events);
        }
        self.dialling.postpone_dials(from, self.now + REDIAL_DELAY_AFTER_PEER_SHUTDOWN);
        self.out.push(Output::Goodbye(from));
    }

    pub(super) fn leave_site(&mut self) {
        let incarnation = self.membership.own_swim_identity().incarnation;
        for peer in self.peers.handshaken_peers().collect::<Vec<_>>() {
            self.send(peer, Message::Bye(incarnation));
        }
        let events = self.membership.leave(self.now);
        self.handle_membership_events(events);
        self.left = true;
    }

    pub(super) fn own_profile(&self) -> AdvertisedProfile {
        AdvertisedProfile::from_wire(self.config.name.as_bytes(), self.config.client_port, &self.config.addresses)
    }

    pub(super) fn is_live_member(&self, node: NodeId) -> bool {
        self.membership.live_members().contains_key(&node)
    }

    /// Adds `node` to or removes it from the nodes that can grant download leases. Also schedules a check of whether
    /// the node's inventory of cached keys must be requested.
    pub(super) fn update_lease_coordinators(&mut self, node: NodeId) {
        self.replicas.resume_inventory_requests(node);
        self.schedule_inventory_requests();
        let able = if node == self.own {
            !self.is_draining()
        } else {
            let leaves = self.heads.get(node).is_some_and(|head| head.draining);
            self.peers.has_sent_hello(node) && self.is_live_member(node) && !leaves
        };
        match (self.coordinators.binary_search(&node), able) {
            (Err(place), true) => self.coordinators.insert(place, node),
            (Ok(place), false) => {
                self.coordinators.remove(place);
            }
            _ => return,
        }
        self.site_leases.schedule_immediate_renewal(self.now);
        self.schedule_zone_recomputation();
    }

    /// Schedules a check of whether any peer address must be dialled.
    pub(super) fn schedule_dial_check(&mut self) {
        self.dial_at = self.dial_at.min(self.now.max(self.dialled_at + PEER_SCAN_BATCH_DELAY));
    }

    /// Dials the peer addresses whose next connection attempt is due.
    pub(super) fn dial_due_addresses(&mut self) {
        let now = self.now;
        let connected = |peer| self.peers.is_connected(peer) || self.peers.banned_until(now, peer).is_some();
        for address in self.dialling.start_due_dials(now, connected) {
            self.out.push(Output::Dial(address));
        }
        self.dialled_at = now;
        let next = self.dialling.deadline().unwrap_or(self.tick_at);
        self.dial_at = next.max(now + PEER_SCAN_INTERVAL_MIN);
    }

    /// Runs the periodic tasks that concern peers, such as expiring their state and comparing member lists. Called once
    /// per second.
    pub(super) fn run_membership_housekeeping(&mut self) {
        let now = self.now;
        for peer in self.peers.peers_with_overdue_hello(now) {
            self.disconnect(peer, PeerFault::Silent);
        }
        self.lists = (self.lists + MEMBER_LIST_BYTES_PER_SECOND).min(MEMBER_LIST_BURST_BYTES);
        if self.ticks.is_multiple_of(MEMBER_LIST_SYNC_INTERVAL_SECONDS) {
            let greeted: Vec<NodeId> = self.peers.handshaken_peers().collect();
            self.random.choose_distinct(&greeted, 1).into_iter().for_each(|peer| self.send_hello(peer));
            self.dialling.expire_stale_addresses(now, |peer| self.peers.is_connected(peer));
        }
        self.forget_departed_members();
    }

    fn forget_departed_members(&mut self) {
        let now = self.now;
        let crowded = !self.departed.is_empty() && self.replicas.size_bytes() > self.config.mirrors_bytes_max / 2;
        let forgotten: Vec<NodeId> = self
            .departed
            .iter()
            .filter(|(_, since)| crowded || now.since(**since) > DEPARTED_PEER_STATE_TTL)
            .map(|(node, _)| *node)
            .collect();
        for node in forgotten {
            self.departed.remove(&node);
            self.drop_peer_state(node);
        }
    }

    fn drop_peer_state(&mut self, node: NodeId) {
        self.heads.remove(node);
        self.replicas.remove_peer(node);
        self.health.forget_unless_banned(self.now, node);
        self.top_requests.remove(&node);
        self.profiles.remove(&node);
        self.zones.forget_peer(node);
    }
}

/// Returns whether other hosts can use `address`. Unspecified and IPv6 link-local addresses are meaningful only
/// locally.
const fn is_usable_by_other_hosts(address: SocketAddr) -> bool {
    match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_unicast_link_local(),
    }
}
