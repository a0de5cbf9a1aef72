//! A UDP socket that responds from the local address on which the query arrived. Squid ignores responses from any other
//! address.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The size of the receive buffer in bytes, which is the most that the kernel delivers in one call.
pub(super) const RECEIVE_BUFFER_BYTES: usize = 1 << 16;

/// A UDP socket that sends each response from the address that the query was sent to.
pub(super) struct SameAddressReplySocket {
    socket: UdpSocket,
    state: UdpSocketState,
}

/// The sender of a query, and the local address that the query was sent to.
#[derive(Debug, Clone, Copy)]
pub(super) struct QuerySender {
    pub(super) address: SocketAddr,
    local: Option<IpAddr>,
}

impl SameAddressReplySocket {
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        // `UdpSocketState` disables IP fragmentation for QUIC. Enable it again, because responses with long URLs need
        // it.
        let _ = sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::WANT);
        Ok(Self { socket, state })
    }

    /// Receives one or more datagrams from one sender. The kernel can coalesce several datagrams into one read (UDP
    /// GRO), in which case all except the last have the same length.
    pub(super) async fn receive<'b>(
        &self,
        buffer: &'b mut [u8],
    ) -> io::Result<(QuerySender, impl Iterator<Item = &'b [u8]> + use<'b>)> {
        let mut meta = [RecvMeta::default()];
        let receive = || self.state.recv((&self.socket).into(), &mut [IoSliceMut::new(&mut *buffer)], &mut meta);
        self.socket.async_io(Interest::READABLE, receive).await?;
        let [RecvMeta { addr, len, stride, dst_ip, .. }] = meta;
        let requester = QuerySender { address: addr, local: dst_ip };
        let received = &buffer[..len];
        let empty = received.is_empty().then_some(received);
        Ok((requester, received.chunks(stride.max(1)).chain(empty)))
    }

    /// Sends a response. If the send buffer is full, the response is dropped, which is acceptable for UDP.
    pub(super) fn respond(&self, requester: QuerySender, contents: &[u8]) {
        let transmit = Transmit {
            destination: requester.address,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: requester.local,
        };
        let _ = self.socket.try_io(Interest::WRITABLE, || self.state.try_send((&self.socket).into(), &transmit));
    }
}
