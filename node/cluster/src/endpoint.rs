//! This node's QUIC endpoint, which uses one UDP socket for incoming and outgoing connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use imirror_base::os::net;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AsyncUdpSocket, ClientConfig, Endpoint, EndpointConfig, MtuDiscoveryConfig, Runtime, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};

use super::identity::Identity;
use super::packet_filter::{ConnectionIds, FilteredSocket, PacketFilter};
use super::send_queue::SendQueue;

/// The maximum number of concurrent request streams per peer. Each permitted stream costs memory even while it is
/// unused.
pub(super) const REQUEST_STREAMS_PER_PEER_MAX: u32 = 32;

/// The maximum number of unidirectional streams per peer: one stream for control messages, and spares for future
/// imirror versions.
const UNIDIRECTIONAL_STREAMS_MAX: u32 = 16;

/// The QUIC receive window of one stream, in bytes. For comparison, a 10 Gbit/s LAN carries 1.2 MB per millisecond of
/// round-trip time.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// The receive window for all streams of one peer together, in bytes. A transfer that is relayed to a slow client fills
/// its stream's window, so this window must exceed those of all request streams. Otherwise a few slow clients would
/// block the control stream and all other transfers. The extra quarter is needed because quinn renews the window only
/// in steps of an eighth. Only data that has arrived and has not been read yet uses memory.
const CONNECTION_RECEIVE_WINDOW_BYTES: u32 = REQUEST_STREAMS_PER_PEER_MAX * STREAM_WINDOW_BYTES / 4 * 5;

/// The maximum amount of unacknowledged data for all streams to one peer together, in bytes.
const CONNECTION_SEND_WINDOW_BYTES: u64 = 16 << 20;

/// The size of the socket's receive buffer. With the kernel's default, 100 nodes that connect at the same time lose
/// half of their packets.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// The largest UDP payload that path MTU discovery tries, in bytes. Networks with a 1,500-byte MTU use smaller packets.
/// The limit cannot be higher, because ten packets are passed to the kernel in one call, which can send at most 65,507
/// bytes.
const UDP_PAYLOAD_BYTES_MAX: u16 = 6_500;

/// The maximum number of pending incoming handshakes.
const PENDING_HANDSHAKES_MAX: usize = 256;

/// Opens this node's QUIC endpoint at `address`, where `[::]` includes IPv4. `packet_filter` counts the
/// packets that do not come from a node.
///
/// # Errors
///
/// Fails if the port is in use or UDP is not available.
pub(crate) fn open_quic_endpoint(
    identity: &Identity,
    address: SocketAddr,
    packet_filter: &Arc<PacketFilter>,
) -> anyhow::Result<Endpoint> {
    open_endpoint_with_keep_alive(identity, address, packet_filter, true)
}

/// Like [`open_quic_endpoint`], but idle connections stay silent unless `keep_alive` is set.
pub(super) fn open_endpoint_with_keep_alive(
    identity: &Identity,
    address: SocketAddr,
    packet_filter: &Arc<PacketFilter>,
    keep_alive: bool,
) -> anyhow::Result<Endpoint> {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(UDP_PAYLOAD_BYTES_MAX)?;
    let ids = ConnectionIds::for_identity(identity);
    // Always set QUIC's fixed bit instead of randomising it (RFC 9287), because the packet filter uses that bit to
    // recognise packets that are not QUIC.
    config.cid_generator(move || Box::new(ids)).grease_quic_bit(false);
    let socket = open_socket(address, ids, packet_filter)?;
    let mut endpoint = Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))?;
    set_identity(&mut endpoint, identity, keep_alive)?;
    Ok(endpoint)
}

fn open_socket(
    address: SocketAddr,
    ids: ConnectionIds,
    packet_filter: &Arc<PacketFilter>,
) -> anyhow::Result<Arc<dyn AsyncUdpSocket>> {
    #[cfg(debug_assertions)]
    if let Some(network) = imirror_base::os::simulation::network() {
        return Ok(network.bind_udp(address));
    }
    let (socket, buffer_size) = net::bind_udp(address, SOCKET_BUFFER_BYTES).with_context(|| {
        format!(
            "cannot use UDP at {address}. Check whether another program is using the port; nodes communicate \
             over UDP on the `listen` port"
        )
    })?;
    if buffer_size < SOCKET_BUFFER_BYTES {
        tracing::info!(
            "the kernel limits UDP socket buffers to {} KiB. For faster transfers between nodes, run: sysctl \
             -w net.core.rmem_max={SOCKET_BUFFER_BYTES} net.core.wmem_max={SOCKET_BUFFER_BYTES}",
            buffer_size >> 10
        );
    }
    let send_queue = SendQueue::limit(&socket).context("cannot limit the send buffer of the UDP socket")?;
    let socket = TokioRuntime.wrap_udp_socket(socket)?;
    Ok(Arc::new(FilteredSocket { socket, ids, packet_filter: packet_filter.clone(), send_queue }))
}

/// Makes `endpoint` authenticate as `identity` in all later handshakes. Existing clones of `endpoint` keep dialling
/// with the former identity.
///
/// # Errors
///
/// Fails if the identity's TLS configuration is not suitable for QUIC.
pub(super) fn set_identity(endpoint: &mut Endpoint, identity: &Identity, keep_alive: bool) -> anyhow::Result<()> {
    let mut transport = quic_transport_config();
    if !keep_alive {
        // A peer that sends keep-alive packets still applies its own idle timeout to the connection.
        transport.keep_alive_interval(None).max_idle_timeout(None);
    }
    let transport = Arc::new(transport);
    let mut server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(identity.server.clone())?));
    server.transport_config(transport.clone());
    server.max_incoming(PENDING_HANDSHAKES_MAX).incoming_buffer_size(16 << 10).incoming_buffer_size_total(2 << 20);
    let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(identity.client.clone())?));
    client.transport_config(transport);
    endpoint.set_server_config(Some(server));
    endpoint.set_default_client_config(client);
    Ok(())
}

fn quic_transport_config() -> TransportConfig {
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(UDP_PAYLOAD_BYTES_MAX);
    let mut transport = TransportConfig::default();
    transport
        .mtu_discovery_config(Some(mtu_discovery))
        .max_concurrent_bidi_streams(REQUEST_STREAMS_PER_PEER_MAX.into())
        .max_concurrent_uni_streams(UNIDIRECTIONAL_STREAMS_MAX.into())
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(CONNECTION_RECEIVE_WINDOW_BYTES.into())
        .send_window(CONNECTION_SEND_WINDOW_BYTES)
        // The SWIM membership protocol detects failed nodes. QUIC's keep-alive and idle timeout only keep firewall
        // state alive and free the memory of dead connections.
        .keep_alive_interval(Some(Duration::from_secs(5)))
        .max_idle_timeout(Some(VarInt::from_u32(15_000).into()))
        // A low initial RTT makes QUIC retransmit quickly to a node that is still starting.
        .initial_rtt(Duration::from_millis(50));
    transport
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to an IPv4 address.
pub(super) fn unmap_ipv4_address(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) if v6.ip().to_ipv4_mapped().is_some() => {
            SocketAddr::new(address.ip().to_canonical(), address.port())
        }
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use imirror_protocol::token::Token;

    use super::*;
    use crate::identity::TLS_SERVER_NAME;

    #[tokio::test]
    async fn unread_transfers_do_not_block_the_control_stream() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [client, server] = dirs.each_ref().map(|dir| {
            let identity = Identity::load(dir.path(), &Token::from_entropy([1; 20])).unwrap();
            open_quic_endpoint(&identity, SocketAddr::from(([127, 0, 0, 1], 0)), &Arc::default()).unwrap()
        });
        let exchange = async {
            let connecting = client.connect(server.local_addr().unwrap(), TLS_SERVER_NAME).unwrap();
            let (receiver, sender) = tokio::join!(connecting, async { server.accept().await.unwrap().await });
            let receiver = receiver.unwrap();
            let sender = sender.unwrap();
            let content = vec![0; STREAM_WINDOW_BYTES as usize];
            let mut unread_streams = Vec::new();
            // Filling all permitted streams would make the test slow.
            for _ in 0..6 {
                let mut stream = sender.open_bi().await.unwrap();
                stream.0.write_all(&content).await.unwrap();
                unread_streams.push(stream);
            }
            let mut control = sender.open_uni().await.unwrap();
            control.write_all(b"ping").await.unwrap();
            control.finish().unwrap();
            let message = receiver.accept_uni().await.unwrap().read_to_end(4).await.unwrap();
            assert_eq!(message, b"ping");
        };
        tokio::time::timeout(Duration::from_secs(120), exchange).await.expect("the connection is blocked");
    }
}
