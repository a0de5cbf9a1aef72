//! The actions and notifications that the protocol state machine produces for the code that runs it and does its I/O.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::SocketAddr;
use core::time::Duration;

use crate::chains::{Assignment, LeaderSource};
use crate::cluster::{CONNECTED_PEERS_MAX, ConnectionId, RATE_LIMIT_UNITS_PER_SECOND};
use crate::identity::{Incarnation, Key, NodeId, ObjectVersion};
use crate::message::{MessageTransport, PurgeCause, PurgeTarget};
use crate::zones::DownloadRoute;

/// An action that the state machine's caller must perform, or a notification.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Output {
    /// Send a frame to a connected peer. Drop the frame if the connection has closed.
    Send {
        /// The recipient.
        to: NodeId,
        /// The encoded frame, to be sent unchanged.
        frame: Vec<u8>,
        /// Whether to use a datagram or the control stream.
        lane: MessageTransport,
    },
    /// Connect to this address, and report [`crate::Input::Connected`] or [`crate::Input::DialFailed`] within 10 s.
    Dial(SocketAddr),
    /// Close a connection.
    Disconnect {
        /// The peer at the other end.
        peer: NodeId,
        /// The connection to close. There can briefly be more than one connection to the same peer.
        connection: ConnectionId,
        /// The reason, for the log.
        why: PeerFault,
    },
    /// A node has become a live member of the site.
    MemberUp {
        /// The new member.
        peer: NodeId,
        /// The address that the member advertises.
        address: Option<SocketAddr>,
    },
    /// The number of zones has changed, or this zone now downloads through a different zone. This output is only for
    /// logs.
    ZonesChanged {
        /// The number of zones in the site.
        zones: usize,
        /// The name of this node's zone.
        own: String,
        /// The name of the zone through which this zone downloads.
        parent: Option<String>,
    },
    /// A member has died or left.
    MemberDown(NodeId),
    /// A node has announced its shutdown, so it should not be reported as missing.
    Goodbye(NodeId),
    /// The other nodes had declared this node dead, and this node has rejoined the site with a new incarnation (run
    /// number).
    Rejoined(Incarnation),
    /// Another node uses this node's identity. The private key was copied, and one of the two nodes needs a new key.
    DuplicateIdentity {
        /// Whether this is the node that needs the new key. If so, generate one and report
        /// [`crate::Input::NewIdentity`].
        needs_new_key: bool,
    },
    /// A download in a relay chain must now get its file in this way.
    Assigned {
        /// The key of the file.
        key: Key,
        /// Where to get the rest of the file.
        assignment: Assignment,
    },
    /// A download that follows the leader of its chain should change to the leader's source if it can, and then report
    /// [`crate::chains::ChainInput::TookLead`].
    InvitedToLead {
        /// The key of the file.
        key: Key,
        /// Where the leader reads.
        source: LeaderSource,
    },
    /// Report the state of all downloads in relay chains now, with [`crate::chains::ChainInput::Progress`].
    MeasureProgress,
    /// Response to [`crate::Input::RequestLease`]: download the object from upstream.
    Granted {
        /// The key of the object.
        key: Key,
        /// Whether other nodes know about the download. False if no node responded to the lease request and this node
        /// downloads without coordination.
        shared: bool,
    },
    /// Response to [`crate::Input::RequestLease`]: read the object from a peer that has it or is downloading it.
    Follow {
        /// The key of the object.
        key: Key,
        /// The peer to read from.
        peer: NodeId,
    },
    /// Response to [`crate::Input::RequestLease`]: this node holds the download lease, as after [`Self::Granted`], and
    /// `route` says from which peer or upstream to get the object. Other nodes read the object from this node.
    Routed {
        /// The key of the object that this node must get on behalf of other nodes.
        key: Key,
        /// Where to get the object, and the reason for that choice.
        route: DownloadRoute,
    },
    /// Test the speed of the link to this peer: download [`crate::SPEED_TEST_BYTES`] bytes from it, and report
    /// [`crate::Input::Probed`].
    Probe(NodeId),
    /// Response to [`crate::Input::QueryFreshness`]: revalidate the key with upstream, then report
    /// [`crate::Input::Revalidated`].
    Revalidate(Key),
    /// Response to [`crate::Input::QueryFreshness`]: a node has recently revalidated the key with upstream.
    Fresh {
        /// The revalidated key.
        key: Key,
        /// The version that upstream reported as current.
        version: ObjectVersion,
        /// An upper bound on the time since the revalidation.
        age: Duration,
        /// The node that revalidated the key and therefore has this version.
        by: NodeId,
    },
    /// Copy an object from a peer into the cache, then report [`crate::Input::Copied`].
    Copy {
        /// The key to copy.
        key: Key,
        /// The peer to copy from.
        from: NodeId,
    },
    /// Response to [`crate::Input::Offer`]: this draining node has finished trying to hand an object over to another
    /// node.
    HandedOver {
        /// The offered key.
        key: Key,
        /// The node that took the object. `None` if no node could take it or other copies already exist.
        to: Option<NodeId>,
    },
    /// Purge the matching objects unless they were revalidated after the purge was issued, then report
    /// [`crate::Input::Purged`]. If the cause is [`PurgeCause::Gone`] (upstream no longer has the object), keep the
    /// objects that are still listed in repository metadata that this node serves.
    Purge {
        /// The ID of the purge.
        id: u64,
        /// The keys or URLs to purge.
        target: PurgeTarget,
        /// The reason for the purge.
        cause: PurgeCause,
        /// The time since the purge was issued.
        age: Duration,
    },
    /// Response to [`crate::Input::Purge`]: the combined result of the purge on the other nodes.
    PurgeFinished {
        /// The ID of the purge.
        id: u64,
        /// The total number of objects that the other nodes removed.
        objects: u64,
        /// The number of nodes that removed at least one object.
        nodes: u32,
        /// The nodes that did not respond. They receive the purge again when they reconnect.
        silent: Vec<NodeId>,
    },
    /// A peer violated the protocol. The state machine has already reacted; this output is only for logs and metrics.
    Misbehaved {
        /// The offending peer.
        peer: NodeId,
        /// The kind of misbehaviour.
        why: PeerFault,
    },
}

/// A fault of a peer, or the reason for closing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum PeerFault {
    /// The peer sent bytes that are not a valid message.
    Malformed,
    /// The peer sent an invalid membership packet.
    Membership,
    /// The peer sent inconsistent data about its inventory of cached keys.
    Inventory,
    /// The peer sent corrupt object data.
    WrongBytes,
    /// The peer supports no protocol version that this node understands.
    Version,
    /// The peer misbehaved repeatedly and is temporarily banned.
    Banned,
    /// The peer exceeded its message rate limit.
    Flood,
    /// The peer did not send its first message (`Hello`) in time after connecting.
    Silent,
    /// There is another connection to the same peer.
    Spare,
    /// The peer is this node itself, or a node with a copy of its private key.
    SelfConnection,
    /// There are too many connections.
    TooMany,
    /// This node has a new private key, and the connection was authenticated with the former key.
    FormerIdentity,
    /// The peer did not respond to pings.
    Unresponsive,
}

impl fmt::Display for PeerFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Malformed => "the peer sent data that is not a valid message",
            Self::Membership => "the peer sent an invalid membership packet",
            Self::Inventory => "the peer sent an inconsistent list of its cached objects",
            Self::WrongBytes => "it sent object data that does not match the digest",
            Self::Version => "the peer has no protocol version in common with this node",
            Self::Banned => "the peer is temporarily banned after repeated protocol violations",
            Self::Flood => {
                return write!(
                    f,
                    "the peer exceeded the limit of {RATE_LIMIT_UNITS_PER_SECOND} small messages a second"
                );
            }
            Self::Silent => "the peer did not complete the handshake in time",
            Self::Spare => "another connection to this peer already exists",
            Self::SelfConnection => "the address belongs to this node itself",
            Self::FormerIdentity => "the node is reconnecting with a new identity",
            Self::Unresponsive => "the peer did not respond to pings",
            Self::TooMany => return write!(f, "the limit of {CONNECTED_PEERS_MAX} connected peers has been reached"),
        })
    }
}
