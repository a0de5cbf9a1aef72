//! Keeps workstations out of SWIM, whose probes and gossip would keep them awake.
//!
//! The `foca` library probes every member that it knows, so it must not learn of a peer if either that peer or this node
//! is a workstation. Such a peer is an ordinary live member, which `cluster/presence.rs` pings on demand. Those pings are
//! SWIM packets without gossip, because every imirror version understands them.

use alloc::vec::Vec;

use bytes::Buf;
use foca::{Codec, Header, Member, Message, Runtime, Timer};

use super::{KNOWN_NODES_MAX, Membership, MembershipEvent, PacketCodec, SwimIdentity, SwimLibraryEvent};
use crate::identity::NodeId;
use crate::time::Instant;

impl Membership {
    /// Returns whether SWIM watches `node`. On a server, that includes the nodes whose role is not known yet.
    pub(crate) fn probes(&self, node: NodeId) -> bool {
        !self.is_workstation && !self.unprobed.contains_key(&node)
    }

    /// Returns whether this node is a workstation or has recently been connected to one.
    pub(crate) fn has_workstations(&self) -> bool {
        self.is_workstation || !self.unprobed.is_empty()
    }

    /// Chooses the failure detector for a peer that has stated its role.
    pub(crate) fn record_role(&mut self, now: Instant, node: NodeId, is_workstation: bool) -> Vec<MembershipEvent> {
        self.runtime.now = now;
        match (self.probes(node), !self.is_workstation && !is_workstation) {
            (true, false) => {
                self.remove_from_swim(node);
                self.unprobed.insert(node, None);
            }
            (false, true) => {
                // The former workstation joins again as a server.
                self.unprobed.remove(&node);
                return self.forget_member(node);
            }
            (true, true) | (false, false) => {}
        }
        Vec::new()
    }

    /// Removes `node` from the `foca` library, but not from the live members.
    fn remove_from_swim(&mut self, node: NodeId) {
        let known = self.foca.iter_membership_state().map(|member| *member.id()).find(|id| id.node == node);
        let Some(identity) = known else { return };
        let _ = self.foca.apply_many(core::iter::once(Member::down(identity)), false, &mut self.runtime);
        self.runtime.timers.retain(|_, timer| *timer != Timer::RemoveDown(identity));
        let _ = self.foca.handle_timer(Timer::RemoveDown(identity), &mut self.runtime);
        self.runtime.library_events.clear();
        self.runtime.suspects.remove(node);
    }

    /// Removes an unprobed member without recording its death, so that it can return with the same incarnation.
    pub(crate) fn forget_member(&mut self, node: NodeId) -> Vec<MembershipEvent> {
        self.queue_departure(node);
        self.take_events()
    }

    /// Drops the record of an unprobed node that has not been a member for some time.
    pub(crate) fn drop_unprobed_node(&mut self, node: NodeId) {
        self.unprobed.remove(&node);
    }

    fn queue_departure(&mut self, node: NodeId) {
        if self.live.contains_key(&node) {
            self.runtime.library_events.push(SwimLibraryEvent::Event(MembershipEvent::Down(node, false)));
        }
    }

    /// Records that an unprobed node has announced its shutdown, so that late packets do not make it a member again.
    pub(super) fn record_unprobed_shutdown(&mut self, identity: SwimIdentity) {
        self.unprobed.insert(identity.node, Some(identity.incarnation));
        self.queue_departure(identity.node);
    }

    /// Makes an unprobed node a member, unless its incarnation is already known or outdated.
    pub(super) fn record_unprobed_alive(&mut self, identity: SwimIdentity) {
        let live = self.live.get(&identity.node).map(|member| member.incarnation);
        if live.is_none() && self.known_node_count() >= KNOWN_NODES_MAX {
            return;
        }
        let shut_down = *self.unprobed.entry(identity.node).or_default();
        if Some(identity.incarnation) > live.max(shut_down) {
            self.runtime.library_events.push(match live {
                Some(_) => SwimLibraryEvent::Renamed(identity),
                None => SwimLibraryEvent::Event(MembershipEvent::Up(identity)),
            });
        }
    }

    /// Pings an unprobed member.
    pub(crate) fn ping(&mut self, member: SwimIdentity) -> Vec<MembershipEvent> {
        self.send_without_gossip(member, Message::Ping(0));
        self.take_events()
    }

    /// Responds to a packet from an unprobed peer, and ignores its gossip. Returns `None` if the packet is malformed.
    pub(super) fn handle_unprobed_packet(&mut self, packet: &[u8]) -> Option<Vec<MembershipEvent>> {
        let Header { src, message, .. } = PacketCodec.decode_header(packet).ok()?;
        self.record_unprobed_alive(src);
        match message {
            Message::Ping(number) => self.send_without_gossip(src, Message::Ack(number)),
            Message::Announce => self.send_without_gossip(src, Message::Feed),
            _ => {}
        }
        Some(self.take_events())
    }

    fn send_without_gossip(&mut self, dst: SwimIdentity, message: Message<SwimIdentity>) {
        let header = Header { src: *self.own_swim_identity(), src_incarnation: 0, dst, message };
        let mut packet = Vec::new();
        if PacketCodec.encode_header(&header, &mut packet).is_ok() {
            self.runtime.send_to(dst, &packet);
        }
    }

    /// Returns a server's packet without its reports about workstations, which it can make before it knows their role.
    /// Returns `None` if the packet has no gossip or is malformed.
    pub(super) fn without_gossip_about_workstations(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let mut rest = packet;
        PacketCodec.decode_header(&mut rest).ok()?;
        let header = &packet[..packet.len() - rest.len()];
        let mut count = 0_u16;
        let mut reports = Vec::new();
        for _ in 0..rest.try_get_u16().ok()? {
            let member = PacketCodec.decode_member(&mut rest).ok()?;
            if self.probes(member.id().node) {
                PacketCodec.encode_member(&member, &mut reports).ok()?;
                count += 1;
            }
        }
        Some([header, &count.to_be_bytes(), &reports, rest].concat())
    }
}
