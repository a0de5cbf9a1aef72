//! Carries the QUIC packets between nodes, and injects faults into a node's link.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use imirror_base::os::tasks;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep_until};

use super::uplink::transfer_time;

const BYTES_PER_SECOND: usize = 125_000_000;

/// A packet is dropped if it would have to wait longer than this for its sender's link.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkFault {
    /// The link drops all packets in both directions once the node has sent this many more bytes.
    DownAfter(usize),
    /// The node can send only this many bytes per second.
    Slow(usize),
    /// The node's packets arrive this much later.
    Late(Duration),
}

#[derive(Debug, Default, Clone)]
pub(super) struct Lan(Arc<Mutex<BTreeMap<SocketAddr, Link>>>);

#[derive(Debug)]
struct Link {
    outgoing: UnboundedSender<Packet>,
    incoming: UnboundedSender<Packet>,
    busy_until: Instant,
    fault: Option<LinkFault>,
}

struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    arrives_at: Instant,
    payload: Vec<u8>,
}

impl Lan {
    pub(super) fn bind(&self, address: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        let (outgoing, sent) = unbounded_channel();
        let (incoming, received) = unbounded_channel();
        self.0.lock().insert(address, Link { outgoing, incoming, busy_until: Instant::now(), fault: None });
        tasks::spawn("deliver packets", self.clone().deliver(sent));
        Arc::new(Socket { lan: self.clone(), address, received: Mutex::new(received) })
    }

    pub(super) fn set_fault(&self, address: SocketAddr, fault: Option<LinkFault>) {
        self.0.lock().get_mut(&address).unwrap().fault = fault;
    }

    fn send(&self, from: SocketAddr, to: SocketAddr, payload: &[u8]) {
        let mut links = self.0.lock();
        let link = links.get_mut(&from).unwrap();
        let mut rate = BYTES_PER_SECOND;
        let mut delay = Duration::ZERO;
        match &mut link.fault {
            Some(LinkFault::DownAfter(0)) => return,
            Some(LinkFault::DownAfter(bytes)) => *bytes = bytes.saturating_sub(payload.len()),
            Some(LinkFault::Slow(limit)) => rate = *limit,
            Some(LinkFault::Late(time)) => delay = *time,
            None => {}
        }

        let now = Instant::now();
        if link.busy_until <= now + QUEUE_TIME_MAX {
            link.busy_until = link.busy_until.max(now) + transfer_time(payload.len(), rate);
            let _ =
                link.outgoing.send(Packet { from, to, arrives_at: link.busy_until + delay, payload: payload.to_vec() });
        }
    }

    async fn deliver(self, mut sent: UnboundedReceiver<Packet>) {
        while let Some(packet) = sent.recv().await {
            // Tokio rounds a sleep up to a millisecond, which is therefore the latency of an idle link.
            sleep_until(packet.arrives_at).await;
            if let Some(link) = self.0.lock().get(&packet.to)
                && link.fault != Some(LinkFault::DownAfter(0))
            {
                let _ = link.incoming.send(packet);
            }
        }
    }
}

#[derive(Debug)]
struct Socket {
    lan: Lan,
    address: SocketAddr,
    received: Mutex<UnboundedReceiver<Packet>>,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.lan.send(self.address, transmit.destination, transmit.contents);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let packet = ready!(self.received.lock().poll_recv(cx)).unwrap();
        let len = packet.payload.len();
        buffers[0][..len].copy_from_slice(&packet.payload);
        meta[0] = RecvMeta { addr: packet.from, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    /// This lets QUIC discover that it can send large packets, which saves CPU time.
    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
