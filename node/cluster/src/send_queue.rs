//! Keeps this node's QUIC packets from piling up in front of its own network interface.
//!
//! Linux limits how many bytes of a TCP connection wait there, but has no such limit for UDP. Behind a plain FIFO
//! queue, Cubic would see no loss until seconds of data are waiting, and each retransmission would then look like a
//! stalled peer. A small socket buffer is no remedy: while it is full, some connections cannot even send their
//! acknowledgements. The node therefore drops its own bursts when the queue is long, as a router would.

use std::io;
use std::net::UdpSocket;

use quinn::udp::Transmit;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::set_socket_send_buffer_size;

/// The queue is long once it has this many bytes, which take 40 ms at 100 Mbit/s. Linux reserves twice the requested
/// send buffer, and reports a socket as writable while less than half of that is in use. This is therefore also the
/// buffer size to request, and the other half remains for single packets.
const SEND_QUEUE_BYTES_MAX: usize = 512 << 10;

/// The packets of one socket that have not left this machine yet.
pub(super) struct SendQueue(UdpSocket);

impl SendQueue {
    /// Limits the queue of `socket` to `SEND_QUEUE_BYTES_MAX`, or to `net.core.wmem_max` if that is lower.
    ///
    /// # Errors
    ///
    /// Fails if the buffer size cannot be set, or if the process cannot open another file.
    pub(super) fn limit(socket: &UdpSocket) -> io::Result<Self> {
        set_socket_send_buffer_size(socket, SEND_QUEUE_BYTES_MAX)?;
        socket.try_clone().map(Self)
    }

    /// Returns whether `transmit` must be dropped. A single packet always passes, because it can be an acknowledgement,
    /// a handshake or gossip.
    pub(super) fn should_drop(&self, transmit: &Transmit<'_>) -> bool {
        let is_burst = transmit.segment_size.is_some_and(|size| transmit.contents.len() > size);
        is_burst && poll(&mut [PollFd::new(&self.0, PollFlags::OUT)], Some(&Timespec::default())) == Ok(0)
    }
}
