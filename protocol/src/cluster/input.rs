//! Events that the driver reports to the state machine.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use crate::health::RequestOutcome;
use crate::identity::{Key, NodeId, Version};
use crate::message::{PurgeCause, PurgeTarget};
use crate::zones::{LeaseDetails, Path};

/// Identifies a connection. The driver assigns the numbers and must never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// An event or a request from the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Input {
    /// Only time has passed. Send this when [`super::Cluster::poll_deadline`] is reached.
    Tick,

    /// A node may be reachable at `address`, according to mDNS or the file of remembered addresses. This is an
    /// untrusted hint.
    Discovered {
        /// The address to dial.
        address: SocketAddr,
        /// The node that is reported to be at the address. Knowing it avoids a redundant dial.
        peer: Option<NodeId>,
    },
    /// This node's current addresses, best first. Only the first four are sent, and peers ignore link-local addresses.
    Addresses(Vec<SocketAddr>),
    /// A connection is established, and the peer's certificate has identified it. The driver must send messages on the
    /// newest connection to the peer that the state machine has not asked it to close.
    Connected {
        /// The peer. This can be this node's own ID, if the node dialled itself or another node has a copy of its
        /// private key. Deliver frames on such a connection as usual; they reveal which case applies.
        peer: NodeId,
        /// The ID that the driver assigned to the connection.
        connection: ConnectionId,
        /// An address at which the peer can be dialled, if the connection reveals one.
        address: Option<SocketAddr>,
        /// Whether this node dialled the connection, in response to an [`crate::Output::Dial`] for `address`.
        dialled: bool,
    },
    /// Response to [`crate::Output::Dial`]: no node of this site responded at the address.
    DialFailed(SocketAddr),
    /// A connection was closed by either side. This need not be reported after [`crate::Output::Disconnect`].
    Disconnected {
        /// The peer at the other end.
        peer: NodeId,
        /// The closed connection.
        connection: ConnectionId,
    },
    /// A complete frame from the control stream, or a datagram.
    Received {
        /// The sender.
        from: NodeId,
        /// The bytes as received.
        bytes: Vec<u8>,
    },
    /// A peer's control stream is unusable, because [`crate::message::Message::header`] rejected a frame header.
    Garbled(NodeId),

    /// The current measurements of the paths to these peers. Report them after [`Input::Connected`], and then about
    /// once per second.
    Paths(Vec<(NodeId, Path)>),
    /// Response to [`crate::Output::Probe`].
    Probed {
        /// The probed peer.
        peer: NodeId,
        /// The time from the request to the last byte, or [`crate::PROBE_TIMEOUT`] if the probe was abandoned.
        took: Duration,
    },
    /// A download that was not throttled has ended. It serves to measure the rate from its source.
    Downloaded {
        /// The peer that sent the data, or `None` for upstream.
        source: Option<NodeId>,
        /// The number of bytes received.
        bytes: u64,
        /// The duration of the transfer.
        took: Duration,
    },
    /// The speed of this node's network interface in Mbit/s, if it reports one.
    InterfaceSpeed(Option<u32>),
    /// This node's traffic to clients during the last second.
    ClientTraffic {
        /// The rate to all clients together.
        bytes_per_second: u64,
        /// The number of clients for which data was waiting on the network throughout that second.
        waiting_clients: usize,
    },

    /// The cache contains this key, either newly or from before the node started. Report each key once.
    Stored(Key),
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
    /// Whether this node is downloading from upstream. Report this only if a site-wide bandwidth limit applies.
    UsesUplink(bool),
    /// An upstream has rate-limited this node. The backoff applies to all nodes, because they share one public address.
    BackOff {
        /// The key that all nodes use for this upstream.
        upstream: Key,
        /// The length of the backoff, starting now.
        time: Duration,
    },
    /// A client requested this key. This affects only the popularity counters.
    Requested(Key),
    /// Clients requested a key several times. This has the effect of `times` inputs of `Requested`.
    RequestedOften {
        /// The requested key.
        key: Key,
        /// The number of requests since the last report.
        times: u32,
    },
    /// Clients requested a package with this name, which can include an architecture.
    RequestedName {
        /// The package name. Only the first 64 bytes are used.
        name: String,
        /// The number of requests, in units of [`crate::REQUEST_WEIGHT`].
        amount: u32,
    },

    /// Requests a download lease, because no source in [`super::Cluster::plan_fetch`] has the key or the last source
    /// failed. The response is [`crate::Output::Granted`], [`crate::Output::Follow`] or [`crate::Output::Routed`]. On a
    /// LAN it comes within 400 ms, or within 1.4 s if the node has just started and is still connecting to known peers.
    /// Slow links add up to four times [`super::Cluster::longest_response_time`].
    ///
    /// To download a new version of a cached object, use a separate key, such as a hash of the URL and the validator.
    RequestLease {
        /// The key of the object.
        key: Key,
        /// The source that failed, if any.
        broken: Option<NodeId>,
        /// What the driver knows about the object besides its key, such as its size.
        details: LeaseDetails,
    },
    /// A leased download has made progress. Report this at least every 20 s, or other nodes stop waiting for the
    /// download.
    Progress(Key),
    /// A leased download has ended.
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
        version: Option<Version>,
        /// The time since the request was sent upstream.
        ago: Duration,
    },

    /// Sends a purge that this node has already applied to all other nodes. Nodes that are down receive it when they
    /// return. Objects that are revalidated after this point are kept.
    Purge {
        /// A random ID, which must be unique among the purges of all nodes.
        id: u64,
        /// The keys or URLs to purge.
        target: PurgeTarget,
        /// The reason for the purge.
        cause: PurgeCause,
        /// Whether to report the result as [`crate::Output::PurgeFinished`], which comes within 5 s.
        response: bool,
    },
    /// Response to [`crate::Output::Purge`]: this node has applied the purge.
    Purged {
        /// The ID of the purge.
        id: u64,
        /// The number of removed objects.
        objects: u64,
    },

    /// This node has sent an object request to a peer.
    RequestStarted(NodeId),
    /// An object request to a peer has ended. Report this once for each [`Input::RequestStarted`].
    RequestFinished {
        /// The peer that received the request.
        peer: NodeId,
        /// The result of the request.
        outcome: RequestOutcome,
    },
    /// Response to [`crate::Output::Copy`]: the copy has ended.
    Copied {
        /// The copied key.
        key: Key,
        /// Whether the object is now in the cache.
        done: bool,
    },

    /// Starts or cancels a drain. A draining node gets no new work but continues to serve requests.
    Drain(bool),
    /// Offers a key to other nodes during a drain. [`crate::Output::HandedOver`] follows once another node has the
    /// object or none will take it. At most 64 offers can be open at once.
    Offer(Key),
    /// This node is shutting down and notifies all peers. The driver sends the remaining outputs and then closes all
    /// connections.
    Leave,
}
