//! Filters out UDP packets that do not come from a node, before QUIC processes them. They are dropped and counted, and
//! the first one is logged.
//!
//! After the handshake, every packet carries a connection ID that this node generated (RFC 9000, section 5.1). Half of
//! the ID is random and the other half is a keyed hash of the random half. The node therefore recognises its IDs even
//! after a restart, when peers keep using old connections for a while. Only stateless resets carry no such ID (section
//! 10.3). Stateless resets are accepted from addresses at which nodes have been connected.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use imirror_base::os::entropy;
use parking_lot::{Mutex, MutexGuard};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, UdpPoller};

use super::endpoint::unmap_ipv4_address;
use super::identity::Identity;
use super::send_queue::SendQueue;

/// The length of a QUIC connection ID, in bytes. The first `CONNECTION_ID_RANDOM_BYTES` bytes are random.
const CONNECTION_ID_LEN: usize = 8;
const CONNECTION_ID_RANDOM_BYTES: usize = 4;

/// The maximum number of node addresses whose packets are exempt from filtering.
const UNFILTERED_ADDRESSES_MAX: usize = 4096;

/// The accepted QUIC versions: version 1, and zero, which marks version negotiation (RFC 9000, section 17.2.1).
const QUIC_VERSIONS: [[u8; 4]; 2] = [[0, 0, 0, 1], [0; 4]];

/// Generates QUIC connection IDs and recognises the ones that this node generated.
#[derive(Clone, Copy)]
pub(super) struct ConnectionIds {
    key: [u8; 32],
}

impl ConnectionIds {
    pub(super) fn for_identity(identity: &Identity) -> Self {
        let material = [&identity.node.0[..], identity.site.to_string().as_bytes()].concat();
        Self { key: blake3::derive_key("imirror 2026-11 identifiers of connections", &material) }
    }

    fn build_id(&self, random: [u8; CONNECTION_ID_RANDOM_BYTES]) -> [u8; CONNECTION_ID_LEN] {
        let mut id = [0; CONNECTION_ID_LEN];
        id[..CONNECTION_ID_RANDOM_BYTES].copy_from_slice(&random);
        id[CONNECTION_ID_RANDOM_BYTES..].copy_from_slice(
            &blake3::keyed_hash(&self.key, &random).as_bytes()[..CONNECTION_ID_LEN - CONNECTION_ID_RANDOM_BYTES],
        );
        id
    }

    /// Returns whether `packet` can belong to a connection of this node or start a new one.
    fn packet_may_be_from_peer(&self, packet: &[u8]) -> bool {
        const QUIC_FIXED_BIT: u8 = 0x40;
        match packet {
            [first, version @ ..] if first & 0x80 != 0 => QUIC_VERSIONS.iter().any(|known| version.starts_with(known)),
            [first, rest @ ..] if first & QUIC_FIXED_BIT != 0 => {
                rest.first_chunk::<CONNECTION_ID_LEN>().is_some_and(|id| {
                    let random = id.first_chunk::<CONNECTION_ID_RANDOM_BYTES>();
                    random.is_some_and(|random| self.build_id(*random) == *id)
                })
            }
            _ => false,
        }
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut random = [0; CONNECTION_ID_RANDOM_BYTES];
        random.copy_from_slice(&entropy::random_bytes()[..CONNECTION_ID_RANDOM_BYTES]);
        ConnectionId::new(&self.build_id(random))
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The state of the filter for UDP packets that do not come from a node: the number of dropped packets, and the node
/// addresses that are exempt from filtering.
#[derive(Debug, Default)]
pub(crate) struct PacketFilter {
    dropped_packets: AtomicU64,
    exempt_addresses: Mutex<BTreeSet<SocketAddr>>,
}

impl PacketFilter {
    /// Returns the number of dropped packets.
    pub(crate) fn dropped_packet_count(&self) -> u64 {
        self.dropped_packets.load(Ordering::Relaxed)
    }

    /// Exempts the address of a connected node from filtering.
    pub(super) fn exempt_address(&self, address: SocketAddr) {
        let mut exempt_addresses = self.lock_exempt_addresses();
        if exempt_addresses.len() < UNFILTERED_ADDRESSES_MAX {
            exempt_addresses.insert(address);
        }
    }

    fn should_drop(&self, from: SocketAddr) -> bool {
        if self.lock_exempt_addresses().contains(&unmap_ipv4_address(from)) {
            return false;
        }
        if self.dropped_packets.fetch_add(1, Ordering::Relaxed) == 0 {
            tracing::info!(
                "dropped a UDP packet from {from}, because the packet does not come from an imirror node. Further \
                 packets of this kind are counted but not logged"
            );
        }
        true
    }

    fn lock_exempt_addresses(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.exempt_addresses.lock()
    }
}

/// A UDP socket that delivers only packets that can come from nodes, and sends only those that `send_queue` admits.
pub(super) struct FilteredSocket {
    pub(super) socket: Arc<dyn AsyncUdpSocket>,
    pub(super) ids: ConnectionIds,
    pub(super) packet_filter: Arc<PacketFilter>,
    pub(super) send_queue: SendQueue,
}

impl fmt::Debug for FilteredSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl FilteredSocket {
    /// Moves the packets that pass the filter to the start of `bufs` and `meta`, and returns their number. Packets that
    /// the kernel coalesced into one buffer have the same sender, so only the first packet of each buffer is checked.
    fn retain_accepted_packets(&self, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta], received: usize) -> usize {
        let mut accepted = 0;
        for i in 0..received {
            let packet = bufs[i].get(..meta[i].len.min(meta[i].stride)).unwrap_or_default();
            if self.ids.packet_may_be_from_peer(packet) || !self.packet_filter.should_drop(meta[i].addr) {
                bufs.swap(accepted, i);
                meta.swap(accepted, i);
                accepted += 1;
            }
        }
        accepted
    }
}

impl AsyncUdpSocket for FilteredSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.send_queue.should_drop(transmit) { Ok(()) } else { self.socket.try_send(transmit) }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.socket.poll_recv(cx, bufs, meta))?;
        match self.retain_accepted_packets(bufs, meta, received) {
            // The filter dropped every packet of this batch. Yield to other tasks before reading more packets.
            0 if received > 0 => {
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            accepted => Poll::Ready(Ok(accepted)),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_id_is_recognised_only_by_its_generator() {
        let mut own = ConnectionIds { key: [1; 32] };
        let other = ConnectionIds { key: [2; 32] };
        let id = own.generate_cid();
        assert_ne!(id, own.generate_cid());
        let short = [&[0x41][..], &id, &[7; 20]].concat();
        assert!(own.packet_may_be_from_peer(&short) && !other.packet_may_be_from_peer(&short));
        assert!(
            !own.packet_may_be_from_peer(&short[..CONNECTION_ID_LEN]) && !own.packet_may_be_from_peer(&[]),
            "a truncated packet"
        );
        assert!(!own.packet_may_be_from_peer(&[&[0x01], &short[1..]].concat()), "not a QUIC packet");
        assert!(
            own.packet_may_be_from_peer(&[0xc0, 0, 0, 0, 1, 8]) && !own.packet_may_be_from_peer(&[0xc0, 0, 0, 0, 2, 8])
        );
        assert!(!own.packet_may_be_from_peer(b"hello, is anybody there?"));
    }
}
