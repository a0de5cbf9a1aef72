//! Handles connections, `Hello` messages and membership changes.

use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::time::Duration;

use super::peers::ConnectionDecision;
use super::profile::Profile;
use super::zones::is_failure_report_credible;
use super::{Cluster, ConnectionId, PEER_CHECK_BATCH_DELAY, PEER_CHECK_INTERVAL_MIN};
use crate::identity::{Incarnation, NodeId};
use crate::membership::{Contact, MemberView, MembershipEvent};
use crate::message::{ADVERTISED_ADDRESSES_MAX, Hello, Member, MemberState, Message, SENT_MEMBERS_MAX};
use crate::output::{Output, PeerFault};
use crate::popularity::{DecayingCounter, REQUEST_WEIGHT};
use crate::wire::{Appended, BoundedBytes, BoundedVec, ExtendedVec};

/// The interval at which this node compares member lists with a random peer, in seconds.
const MEMBER_LIST_COMPARE_SECONDS: u64 = 10;
/// The burst size of the rate limit for sending member lists to peers, in bytes. A limit is needed because when a whole
/// site starts at once, all member lists differ and every node would send its list to every peer.
pub(super) const MEMBER_LIST_BURST_BYTES: usize = 256 << 10;
const MEMBER_LIST_BYTES_PER_SECOND: usize = 64 << 10;
/// The approximate encoded size of one entry in a member list, in bytes.
const MEMBER_LIST_ENTRY_BYTES: usize = 80;
/// How long this node keeps its copy of a departed node's inventory of cached keys, in case the departed node returns.
const DEPARTED_INVENTORY_RETENTION: Duration = Duration::from_secs(600);
/// How long to wait before dialling a node that announced its shutdown.
const REDIAL_DELAY_AFTER_SHUTDOWN: Duration = Duration::from_secs(5);
/// If peers report a higher incarnation (run number) for this node than its real one about three times within a minute,
/// the node concludes that another node has a copy of its private key.
const HIGHER_INCARNATION_REPORTS_MAX: u32 = 3 * REQUEST_WEIGHT;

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
                    self.replicas.abandon_request(peer);
                    self.update_coordinator_eligibility(peer);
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
        self.replicas.abandon_request(peer);
        self.with_all_leases(|leases, _, _| leases.handle_peer_disconnected(now, peer));
        self.zones.drop_zone_report(peer);
        self.revalidations.expire_queries_to_peer(now, peer);
        self.purges.peer_disconnected(peer, &mut self.out);
        self.uplink.peer_disconnected(peer);
        self.update_coordinator_eligibility(peer);
        if !self.is_live(peer) && !self.departed.contains_key(&peer) {
            // The peer never became a member, so keep no state for it.
            self.remove_node(peer);
        }
    }

    fn disconnect(&mut self, peer: NodeId, why: PeerFault) {
        if let Some(connection) = self.peers.remove(peer).map(|peer| peer.connection) {
            self.handle_peer_disconnected(peer);
            self.out.push(Output::Disconnect { peer, connection, why });
        }
    }

    /// Reports a protocol violation by `peer`, and temporarily bans the peer after repeated violations.
    pub(super) fn report_violation(&mut self, peer: NodeId, why: PeerFault) {
        self.out.report_misbehaviour(peer, why);
        if self.peers.record_offence(self.now, peer) {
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
            incarnation: self.membership.own_contact().incarnation,
            addresses: BoundedVec::truncated(self.config.addresses.iter().copied()),
            yours: self.membership.incarnation_of(peer).unwrap_or_default(),
            members: self.membership.checksum(),
            name: Appended(self.own_profile().wire_name()),
            client_port: Appended(self.config.client_port),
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
        self.profiles.insert(from, Profile::from_wire(&hello.name.0, hello.client_port.0, &hello.addresses));
        if hello.yours > self.membership.own_contact().incarnation {
            self.handle_higher_incarnation(hello.yours);
        }
        for address in hello.addresses.iter().filter(|address| is_usable_address(**address)) {
            self.dialling.add_member_address(now, self.own, from, *address);
        }
        let seen = self.peers.get(from).and_then(|peer| peer.address);
        let address = hello.addresses.first().copied().or(seen);
        let contact = Contact { node: from, incarnation: hello.incarnation.min(Incarnation::MAX), address };
        if self.peers.record_hello(from, contact.incarnation) {
            self.health.mark_reachable(now, from);
            self.update_coordinator_eligibility(from);
            self.send(from, Message::Zone(self.zone_report.clone()));
            self.send_own_status(from);
            self.purges.send_remembered_purges(now, from, &mut self.out);
            self.uplink.announce_to_new_peer(from, &mut self.out);
            self.backoffs.peer_connected(now, from, &mut self.out);
        }
        self.membership.start_announcing(now, contact);
        let events = self.membership.merge_member_views(
            now,
            [MemberView { contact, refutations: 0, state: MemberState::Alive }],
            true,
        );
        self.handle_membership_events(events);
        if hello.members != self.membership.checksum() {
            self.send_member_list(from);
        } else {
            self.introduced = true;
        }
    }

    /// Handles a peer's report that this node has a higher incarnation (run number) than it really has. Either the wall
    /// clock, from which the incarnation is taken, went back before the node started, or another node has the same
    /// private key.
    pub(super) fn handle_higher_incarnation(&mut self, incarnation: Incarnation) {
        self.usurped.add(self.now, REQUEST_WEIGHT);
        if self.usurped.amount(self.now) >= HIGHER_INCARNATION_REPORTS_MAX {
            self.usurped = DecayingCounter::new(self.now);
            self.out.push(Output::DuplicateIdentity);
            return;
        }
        let contact = Contact { incarnation: incarnation.next(), ..*self.membership.own_contact() };
        // Restart the change log of this node's inventory under the new incarnation (run number). Otherwise peers would
        // treat inventory updates from earlier runs as newer than the current updates.
        self.inventory.start_new_epoch(contact.incarnation);
        self.head.epoch = contact.incarnation;
        let events = self.membership.rejoin(self.now, contact);
        self.handle_membership_events(events);
    }

    /// Advertises this node's new addresses.
    pub(super) fn advertise_new_addresses(&mut self, mut addresses: Vec<SocketAddr>) {
        addresses.truncate(ADVERTISED_ADDRESSES_MAX);
        if addresses == self.config.addresses {
            return;
        }
        self.config.addresses = addresses;
        let own = *self.membership.own_contact();
        let address = self.config.addresses.first().copied();
        if address != own.address {
            let contact = Contact { incarnation: own.incarnation.next(), address, ..own };
            let events = self.membership.rejoin(self.now, contact);
            self.handle_membership_events(events);
        }
        self.peers.peers_with_hello().collect::<Vec<_>>().into_iter().for_each(|peer| self.send_hello(peer));
    }

    pub(super) fn handle_swim_packet(&mut self, from: NodeId, packet: &[u8]) {
        let is_credible = |node| is_failure_report_credible(&self.peers, &self.zones, self.now, from, node);
        match self.membership.handle_swim_packet(self.now, from, packet, is_credible) {
            Some(events) => self.handle_membership_events(events),
            None => self.report_violation(from, PeerFault::Membership),
        }
    }

    /// Merges a complete or partial member list from a peer.
    pub(super) fn handle_member_list(&mut self, from: NodeId, members: &[Member]) {
        self.introduced |= members.iter().any(|member| member.node == from);
        let mut views = Vec::with_capacity(members.len());
        for member in members {
            let own = self.membership.own_contact().incarnation;
            let incarnation = member.incarnation.min(Incarnation::MAX);
            if member.node == self.own && incarnation != own {
                if incarnation > own {
                    self.handle_higher_incarnation(incarnation);
                }
                continue;
            }
            if member.state == MemberState::Alive && !self.peers.is_connected(member.node) {
                for address in member.addresses.iter().filter(|address| is_usable_address(**address)) {
                    self.dialling.add_member_address(self.now, self.own, member.node, *address);
                }
                self.schedule_dial_check();
            }
            let contact = Contact { node: member.node, incarnation, address: member.addresses.first().copied() };
            if member.state == MemberState::Down
                && !is_failure_report_credible(&self.peers, &self.zones, self.now, from, member.node)
                && self.membership.verify_failure_report(self.now, contact)
            {
                continue;
            }
            views.push(MemberView { contact, refutations: member.refutations, state: member.state });
        }
        let events = self.membership.merge_member_views(self.now, views, false);
        self.handle_membership_events(events);
        members.iter().filter_map(|member| member.head).for_each(|head| self.handle_status_summary(from, head));
        for member in members {
            // Take a node's name and client port from a peer's member list only if the node is a live member and has
            // not sent these details itself in a `Hello`.
            if self.is_live(member.node) && !self.peers.has_sent_hello(member.node) {
                self.profiles
                    .insert(member.node, Profile::from_wire(&member.name, member.client_port, &member.addresses));
            }
        }
    }

    fn send_member_list(&mut self, to: NodeId) {
        let bytes = (self.membership.known_count() + 1) * MEMBER_LIST_ENTRY_BYTES;
        // Send the member list only if the rate limit has enough bytes left. A list that is larger than the burst size
        // is sent once the full burst is available.
        if self.lists < bytes.min(MEMBER_LIST_BURST_BYTES) {
            return;
        }
        self.lists = self.lists.saturating_sub(bytes);
        let own = MemberView { contact: *self.membership.own_contact(), refutations: 0, state: MemberState::Alive };
        let others = self.membership.member_views().filter(|view| view.contact.node != self.own);
        let views: Vec<MemberView> = core::iter::once(own).chain(others).collect();
        for some in views.chunks(SENT_MEMBERS_MAX) {
            let members: Vec<Member> = some.iter().map(|view| self.member_list_entry(view)).collect();
            self.send(to, Message::Members(ExtendedVec::truncated(members)));
        }
    }

    fn member_list_entry(&self, view: &MemberView) -> Member {
        let Contact { node, incarnation, address } = view.contact;
        let mut addresses: Vec<SocketAddr> = if node == self.own {
            self.config.addresses.clone()
        } else {
            address.into_iter().chain(self.dialling.addresses_of(node)).collect()
        };
        addresses.retain(|address| is_usable_address(*address));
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
        Member {
            node,
            incarnation,
            refutations: view.refutations,
            state: view.state,
            addresses: BoundedVec::truncated(addresses),
            head,
            name: profile.wire_name(),
            client_port: profile.client_port,
        }
    }

    /// Acts on the events from the membership state machine.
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
                    self.with_all_leases(|leases, context, _| leases.schedule_immediate_renewal(context.now));
                    self.out.push(Output::Rejoined(incarnation));
                }
            }
        }
    }

    fn handle_member_up(&mut self, contact: Contact) {
        let Contact { node, address, .. } = contact;
        if node == self.own {
            return;
        }
        self.departed.remove(&node);
        self.dialling.reset_backoff(self.now, self.own, node);
        self.schedule_dial_check();
        if let Some(address) = address.filter(|address| is_usable_address(*address)) {
            self.dialling.add_member_address(self.now, self.own, node, address);
        }
        self.out.push(Output::MemberUp { peer: node, address });
        self.update_coordinator_eligibility(node);
    }

    fn handle_member_down(&mut self, node: NodeId, detected_here: bool) {
        if node == self.own {
            return;
        }
        self.departed.insert(node, self.now);
        // If the node is still connected, it may only have been suspended or partitioned. Send it a SWIM announcement,
        // so that it learns that it was declared dead.
        let contact = self.membership.member_views().map(|view| view.contact).find(|contact| contact.node == node);
        if let Some(contact) = contact.filter(|_| self.peers.has_sent_hello(node)) {
            self.membership.start_announcing(self.now, contact);
        }
        self.with_all_leases(|leases, _, _| leases.remove_departed_member(node));
        self.purges.peer_disconnected(node, &mut self.out);
        self.replication.remove_departed_member(self.now, node);
        self.out.push(Output::MemberDown(node));
        self.update_coordinator_eligibility(node);
        if !detected_here {
            return;
        }
        // This node detected the member's failure, so it notifies all peers directly. Gossip is slower and can miss
        // some peers.
        let Some(view) = self.membership.member_views().find(|view| view.contact.node == node) else {
            return;
        };
        let news = Message::Members(ExtendedVec::truncated([Member {
            addresses: BoundedVec::truncated([]),
            head: None,
            ..self.member_list_entry(&view)
        }]));
        for peer in self.peers.peers_with_hello().filter(|peer| *peer != node).collect::<Vec<_>>() {
            self.send(peer, news.clone());
        }
    }

    /// Handles a peer's announcement that it is leaving.
    pub(super) fn handle_bye(&mut self, from: NodeId, incarnation: Incarnation) {
        if let Some(contact) =
            self.membership.live_members().get(&from).copied().filter(|known| known.incarnation == incarnation)
        {
            let view = MemberView { contact, refutations: u16::MAX, state: MemberState::Down };
            let events = self.membership.merge_member_views(self.now, [view], true);
            self.handle_membership_events(events);
        }
        self.dialling.postpone_dials(from, self.now + REDIAL_DELAY_AFTER_SHUTDOWN);
        self.out.push(Output::Goodbye(from));
    }

    pub(super) fn leave(&mut self) {
        let incarnation = self.membership.own_contact().incarnation;
        for peer in self.peers.peers_with_hello().collect::<Vec<_>>() {
            self.send(peer, Message::Bye(incarnation));
        }
        let events = self.membership.leave(self.now);
        self.handle_membership_events(events);
        self.left = true;
    }

    pub(super) fn own_profile(&self) -> Profile {
        Profile::from_wire(self.config.name.as_bytes(), self.config.client_port, &self.config.addresses)
    }

    pub(super) fn is_live(&self, node: NodeId) -> bool {
        self.membership.live_members().contains_key(&node)
    }

    /// Adds `node` to or removes it from the nodes that can grant download leases. Also schedules a check of whether
    /// the node's inventory of cached keys must be requested.
    pub(super) fn update_coordinator_eligibility(&mut self, node: NodeId) {
        self.replicas.resume_requests(node);
        self.schedule_inventory_requests();
        let able = if node == self.own {
            !self.is_draining()
        } else {
            let leaves = self.heads.get(node).is_some_and(|head| head.draining);
            self.peers.has_sent_hello(node) && self.is_live(node) && !leaves
        };
        match (self.coordinators.binary_search(&node), able) {
            (Err(place), true) => self.coordinators.insert(place, node),
            (Ok(place), false) => {
                self.coordinators.remove(place);
            }
            _ => return,
        }
        self.site_leases.schedule_immediate_renewal(self.now);
        self.schedule_zone_refresh();
    }

    /// Schedules a check of whether any peer address must be dialled.
    pub(super) fn schedule_dial_check(&mut self) {
        self.dial_at = self.dial_at.min(self.now.max(self.dialled_at + PEER_CHECK_BATCH_DELAY));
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
        self.dial_at = next.max(now + PEER_CHECK_INTERVAL_MIN);
    }

    /// Runs the membership housekeeping, once per second.
    pub(super) fn run_membership_housekeeping(&mut self) {
        let now = self.now;
        for peer in self.peers.peers_with_overdue_hello(now) {
            self.disconnect(peer, PeerFault::Silent);
        }
        self.lists = (self.lists + MEMBER_LIST_BYTES_PER_SECOND).min(MEMBER_LIST_BURST_BYTES);
        if self.ticks.is_multiple_of(MEMBER_LIST_COMPARE_SECONDS) {
            let greeted: Vec<NodeId> = self.peers.peers_with_hello().collect();
            self.random.choose_distinct(&greeted, 1).into_iter().for_each(|peer| self.send_hello(peer));
            self.dialling.expire(now, |peer| self.peers.is_connected(peer));
        }
        self.forget_departed_members();
    }

    fn forget_departed_members(&mut self) {
        let now = self.now;
        let crowded = !self.departed.is_empty() && self.replicas.size_bytes() > self.config.mirrors_bytes_max / 2;
        let forgotten: Vec<NodeId> = self
            .departed
            .iter()
            .filter(|(_, since)| crowded || now.since(**since) > DEPARTED_INVENTORY_RETENTION)
            .map(|(node, _)| *node)
            .collect();
        for node in forgotten {
            self.departed.remove(&node);
            self.remove_node(node);
        }
    }

    fn remove_node(&mut self, node: NodeId) {
        self.heads.remove(node);
        self.replicas.remove_peer(node);
        self.health.forget_unless_banned(self.now, node);
        self.top_requests.remove(&node);
        self.profiles.remove(&node);
        self.zones.forget(node);
    }
}

/// Returns whether other hosts can use `address`. Unspecified and IPv6 link-local addresses are meaningful only
/// locally.
const fn is_usable_address(address: SocketAddr) -> bool {
    match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_unicast_link_local(),
    }
}
