//! The events that the I/O driver, which runs the protocol state machine, passes to that state machine.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use crate::chains::ChainInput;
use crate::dialling::ExpectedServers;
use crate::health::PeerRequestOutcome;
use crate::identity::{Key, NodeId, ObjectVersion};
use crate::link::NetworkInterface;
use crate::message::{PurgeCause, PurgeTarget};
use crate::zones::{LeaseRequestDetails, PeerPathStats};

/// Identifies a connection to a peer. The caller of the state machine assigns the numbers and must never reuse a
/// number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// An event or a request that the node passes to the protocol state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Input {
    /// No event has occurred, but timers may be due. The caller sends this input at the time that
    /// [`super::Cluster::poll_deadline`] has returned.
    Tick,

    /// A node may be reachable at `address`, according to mDNS or to the peer addresses that were saved in an earlier
    /// run. The address is unverified until a connection to it succeeds.
    Discovered {
        /// The address to dial.
        address: SocketAddr,
        /// The ID of the node that is reported to be at the address. If that node is already connected, the address
        /// need not be dialled.
        peer: Option<NodeId>,
    },
    /// Replaces the servers that belong to the site, whether or not they are reachable. A workstation ignores this
    /// input, because it stays silent while it is idle.
    ExpectServers(ExpectedServers),
    /// The server with this ID and these saved addresses has been removed from the site and is no longer dialled.
    ServerRemoved(NodeId, Vec<SocketAddr>),
    /// This node's current addresses, best first. Only the first four are sent, and peers ignore link-local addresses.
    Addresses(Vec<SocketAddr>),
    /// A connection is established, and the peer's certificate has identified the peer. If there are several
    /// connections to one peer, the caller must send messages on the newest connection that the state machine has not
    /// asked to close.
    Connected {
        /// The peer's ID. This can be this node's own ID, if the node dialled itself or another node has a copy of its
        /// private key. Pass the frames of such a connection to the state machine as usual, because it needs them to
        /// tell the two cases apart.
        peer: NodeId,
        /// The ID that the caller has assigned to the connection.
        connection: ConnectionId,
        /// An address at which the peer can be dialled, if the connection reveals one.
        address: Option<SocketAddr>,
        /// Whether this node dialled the connection, in response to an [`crate::Output::Dial`] for `address`.
        dialled: bool,
        /// Whether the peer's certificate proves only that it has the workstation token. Such a peer counts as a
        /// workstation, whichever role it announces.
        is_workstation: bool,
    },
    /// Response to [`crate::Output::Dial`]: no node of this site responded at the address.
    DialFailed(SocketAddr),
    /// A connection to a peer was closed by either side. The caller can omit this input if the state machine itself
    /// requested the close with [`crate::Output::Disconnect`].
    Disconnected {
        /// The peer at the other end.
        peer: NodeId,
        /// The closed connection.
        connection: ConnectionId,
    },
    /// A message has arrived from a peer, either as a complete frame on the connection's QUIC stream for control
    /// messages or as a QUIC datagram.
    Received {
        /// The sender.
        from: NodeId,
        /// The bytes as received.
        bytes: Vec<u8>,
    },
    /// No further messages can be read from this peer's stream, because [`crate::message::Message::parse_frame_header`]
    /// has rejected a frame header.
    Garbled(NodeId),
    /// This peer has sent no packet for several seconds, although packets were sent to it. Only a workstation needs
    /// this input, because its connections have no idle timeout.
    Unacknowledged(NodeId),
    /// This workstation has resumed from a suspension or has joined another network, so its peers may have changed.
    NetworkChanged,

    /// The current round-trip times to the listed peers. The caller sends this input after [`Input::Connected`], and
    /// then about once per second.
    Paths(Vec<(NodeId, PeerPathStats)>),
    /// The result of the link speed test that [`crate::Output::Probe`] requested.
    Probed {
        /// The peer at the other end of the tested link.
        peer: NodeId,
        /// The time from requesting the test data to receiving its last byte, or [`crate::SPEED_TEST_TIMEOUT`] if the
        /// speed test was abandoned.
        took: Duration,
    },
    /// A download that was not throttled has ended. Its size and duration are used to measure the transfer rate from
    /// its source.
    Downloaded {
        /// The peer that sent the data, or `None` for upstream.
        source: Option<NodeId>,
        /// The number of bytes received.
        bytes: u64,
        /// The duration of the transfer.
        took: Duration,
    },
    /// This node's network interface has been examined.
    Interface(NetworkInterface),
    /// This node's traffic to clients during the last second.
    ClientTraffic {
        /// The rate to all clients together.
        bytes_per_second: u64,
        /// The number of clients that were limited by the network during the last second: their sockets had unsent data
        /// throughout, although the clients were ready to receive it.
        waiting_clients: usize,
    },

    /// The object with this key is in this node's cache, either newly or from before the node started. The caller sends
    /// this input once for each object.
    Stored(Key),
    /// Objects have been stored without a download. No coordinator knows of them, so the peers are told without delay.
    Imported,
    /// The cache no longer contains this key.
    Removed(Key),
    /// This node's current load and cache usage.
    Load {
        /// The load, from 0 (idle) to 255 (overloaded).
        load: u8,
        /// The share of the cache that is free or easily freed, from 0 (none) to 255 (all).
        free_space: u8,
        /// The total size of the cached objects, in bytes.
        bytes: u64,
    },
    /// This node has started (`true`) or stopped (`false`) downloading from upstream. The nodes that are downloading
    /// divide the site's upstream bandwidth limit among themselves, so the input is needed only if such a limit is
    /// configured.
    UsesUplink(bool),
    /// Whether this node's disk is full or failing. Clients then prefer the other nodes.
    DiskProblem(bool),
    /// An upstream has rate-limited this node. The backoff applies to all nodes, because they share one public address.
    BackOff {
        /// Identifies the upstream server. All nodes derive the same key for the same server.
        upstream: Key,
        /// How long, from now, no requests may be sent to the upstream server.
        time: Duration,
    },
    /// A client requested the object with this key. This input only updates the request counts that decide which
    /// objects are popular.
    Requested(Key),
    /// Clients requested an object several times. This is equivalent to repeating the `Requested` input `times` times.
    RequestedOften {
        /// The requested key.
        key: Key,
        /// The number of requests for the object that have not been passed to the state machine yet.
        times: u32,
    },
    /// Clients requested a package with this name, which can include an architecture.
    RequestedName {
        /// The package name. Only the first 64 bytes are used.
        name: String,
        /// The number of requests for the package, as a fixed-point number in which
        /// [`crate::COUNTER_UNITS_PER_REQUEST`] stands for one request.
        amount: u32,
    },

    /// An event of a download that is relayed in a chain.
    Chain(ChainInput),
    /// Requests a download lease, which is the permission to download an object on behalf of all nodes. Send this input
    /// if [`super::Cluster::plan_download_from_peers`] lists no peer that has the object, or if the last listed peer
    /// has failed. The response is [`crate::Output::Granted`], [`crate::Output::Follow`] or [`crate::Output::Routed`].
    /// On a LAN the response comes within 400 ms, or within 1.4 s if the node has just started and is still connecting
    /// to known peers. Slow links and workstations add up to [`super::Cluster::extra_lease_response_time`].
    ///
    /// To download a new version of a cached object, use a separate key, such as a hash of the URL and the validator.
    RequestLease {
        /// The key of the object.
        key: Key,
        /// The peer from which this node has just failed to read the object, if any.
        broken: Option<NodeId>,
        /// What the caller knows about the object besides its key, such as its size.
        details: LeaseRequestDetails,
    },
    /// A download that this node performs on behalf of all nodes (it holds the download lease) has received more data.
    /// The caller sends this input at least every 20 s, because other nodes stop waiting for a download that makes no
    /// progress.
    Progress(Key),
    /// A download that this node performs on behalf of all nodes has succeeded or failed, so this node gives up its
    /// download lease.
    Ended {
        /// The downloaded key.
        key: Key,
        /// Whether the object is now in the cache.
        stored: bool,
    },
    /// Asks whether any node has revalidated `key` within `age`. The response is [`crate::Output::Fresh`] or
    /// [`crate::Output::Revalidate`], and comes within 5.1 s.
    QueryFreshness {
        /// The key to check.
        key: Key,
        /// The maximum acceptable age of a revalidation.
        age: Duration,
    },
    /// This node has revalidated a key with upstream, whether or not [`crate::Output::Revalidate`] requested it.
    Revalidated {
        /// The revalidated key.
        key: Key,
        /// Upstream's current version, or `None` if upstream did not respond.
        version: Option<ObjectVersion>,
        /// The time since the revalidation request was sent upstream.
        ago: Duration,
    },

    /// Sends a purge that this node has already applied to all other nodes. Nodes that are down receive the purge when
    /// they return. A node keeps a matching object if the object was revalidated with upstream after the purge was
    /// issued.
    Purge {
        /// A random ID, which must be unique among the purges of all nodes.
        id: u64,
        /// The keys or URLs to purge.
        target: PurgeTarget,
        /// The reason for the purge.
        cause: PurgeCause,
        /// Whether to report the result as [`crate::Output::PurgeFinished`], which comes within 5 s after the
        /// purge is sent. Purges by prefix can wait up to 16 s to be sent.
        response: bool,
    },
    /// Response to [`crate::Output::Purge`]: this node has applied the purge.
    Purged {
        /// The ID of the purge.
        id: u64,
        /// The number of objects that the purge has removed from this node's cache.
        objects: u64,
    },
    /// Response to [`crate::Output::Purge`]: this node could not apply the purge, and does not confirm it.
    PurgeFailed {
        /// The ID of the purge.
        id: u64,
    },

    /// This node has started to request an object from this peer. Peers with many open requests are ranked lower as
    /// download sources.
    RequestStarted(NodeId),
    /// An attempt to download an object from a peer has ended. The caller sends this input once for each
    /// [`Input::RequestStarted`].
    RequestFinished {
        /// The peer that received the request.
        peer: NodeId,
        /// The result of the request.
        outcome: PeerRequestOutcome,
    },
    /// The copying of an object from a peer, which [`crate::Output::Copy`] requested, has succeeded or failed.
    Copied {
        /// The copied key.
        key: Key,
        /// Whether the object is now in the cache.
        done: bool,
    },

    /// Starts (`true`) or cancels (`false`) a drain, which prepares this node for leaving the site. A draining node
    /// continues to serve requests, but gets no new clients and accepts no copies of objects.
    Drain(bool),
    /// Asks the other nodes to take over a cached object, because this node is draining. [`crate::Output::HandedOver`]
    /// follows once another node has the object or no node will take it. At most 64 objects can be on offer at once.
    Offer(Key),
    /// Like [`Self::Offer`], but asks this peer first, for example because it has the same object under another key.
    OfferTo(Key, NodeId),
    /// This node has a new private key, and therefore this new ID. It closes all connections and joins the site again,
    /// without announcing a shutdown, because another node continues under the former ID.
    NewIdentity(NodeId),
    /// This peer has received more bytes of the objects that it is taking over from this node. Its time to finish those
    /// copies starts again.
    HandoverProgress(NodeId),
    /// This node is shutting down, and the state machine notifies all peers. The caller must send the remaining outputs
    /// and then close all connections.
    Leave,
}
