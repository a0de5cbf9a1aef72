//! What the caller of a [`super::Scheduler`] reports and carries out. Offsets and sizes are in bytes.

use alloc::vec::Vec;
use core::ops::Range;

use super::{HeldLease, MirrorFailure, SiteRequest, WaitingClient};
use crate::chains::{Assignment, LeaderSource};
use crate::health::PeerDownloadPlan;
use crate::identity::NodeId;

/// Identifies a transfer within one download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferId(pub(super) u64);

/// A place from which the file can be requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Another node.
    Peer(NodeId),
    /// The upstream URL with this index, in the order of the calls of [`super::Scheduler::add_mirror`].
    Mirror(usize),
}

impl Source {
    /// Returns the peer, or `None` for a mirror.
    pub const fn peer(self) -> Option<NodeId> {
        match self {
            Self::Peer(peer) => Some(peer),
            Self::Mirror(_) => None,
        }
    }
}

/// What a mirror may do for a download, which depends on who has named that mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorRole {
    /// The first client or the administrator has named the mirror, so it may take over merely because it is faster.
    Own,
    /// The mirror is used only if another fails or is silent, because any client can make a server known as a mirror.
    Fallback,
    /// A later client has named the mirror. Any client can name a server, so it must not write to a shared file. If the
    /// download is silent or much slower, that client leaves for it ([`super::Scheduler::mirrors_to_leave_for`]).
    OtherClients,
}

/// The facts about a download that never change.
#[derive(Clone, Copy, Debug)]
pub struct DownloadProperties {
    /// For whom the file is downloaded.
    pub kind: DownloadKind,
    /// What shows that two responses have the same content.
    pub identity: Identity,
    /// The size that the repository lists. It serves as an estimate if no response has stated a length.
    pub listed_size: Option<u64>,
    /// Whether a peer's bytes may be used where a mirror's would do. An untrusted peer could spoil or delay them.
    pub trusts_peers: bool,
    /// Whether a parent proxy carries the requests. It may be silent because it scans the file, and would then download
    /// the file again for each [`MirrorRole::Fallback`] that is asked meanwhile.
    pub is_behind_proxy: bool,
}

/// For whom a file is downloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownloadKind {
    /// Any number of readers share a file.
    Shared,
    /// A peer's file is copied. The copy uses only that peer, unless somebody reads it.
    Replica,
    /// One client gets the bytes in order, without a file. It retries by itself, so no outage is waited out.
    Stream,
}

/// What shows that two responses have the same content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A digest of the exact bytes, so the source can change at any byte.
    Digest,
    /// A strong validator, which holds only at the same server.
    Validator,
    /// Nothing, so a mirror must repeat the file from its start.
    Unknown,
}

/// The changing facts that [`super::Scheduler::poll`] needs.
#[derive(Clone, Debug, Default)]
pub struct Circumstances {
    /// The peers that probably have the whole file. The lists are empty if the download may not use peers.
    pub holders: PeerDownloadPlan,
    /// The download lease that this node holds for the file.
    pub lease: HeldLease,
    /// The source from which the tracker has invited this node to lead since the last poll, if any.
    pub invitation: Option<LeaderSource>,
    /// Whether it is this node's turn to compare its predecessor with upstream.
    pub has_turn_to_compare: bool,
    /// Whether the source is a relay of bytes that were requested from this download's own mirror.
    pub is_relayed_from_own_mirror: bool,
    /// Whether a client or a peer reads the download.
    pub has_readers: bool,
    /// Whether anybody reads the download or waits for its end.
    pub is_awaited: bool,
    /// The clients and peers that wait for the download, apart from those that have named another mirror.
    pub clients: Vec<WaitingClient>,
    /// Whether the unanswered requests to mirrors are waiting in one of this node's queues.
    pub is_queued: bool,
    /// Whether this node slows the download down on purpose.
    pub is_throttled: bool,
}

/// The reason for a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The transfer continues the download at its first missing byte.
    Front,
    /// Another holder gets the same request as a silent holder. It must have the same cached object.
    Backup,
    /// A better source takes over as soon as it responds.
    Replacement,
    /// The bytes are only timed, and then discarded.
    Trial,
}

/// Where the bytes of a response come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// A mirror sends them.
    Upstream,
    /// Most of them come from an earlier version in the cache. Their rate says nothing about the mirror, and a parallel
    /// request would only waste the uplink.
    Assembled,
    /// A peer sends them.
    Peer {
        /// Whether the peer has the whole file, so that each block is verified as it arrives.
        is_holder: bool,
        /// Whether the peer is in another zone.
        is_far: bool,
    },
}

/// Why a transfer has failed. The scheduler treats all failures of peers alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Whether a retry can help.
    pub kind: MirrorFailure,
    /// Whether even the first retry should go to another mirror.
    pub needs_other_mirror: bool,
    /// Whether the uplink may be down, so that peers in other zones are worth their slow links.
    pub is_outage: bool,
}

impl Failure {
    /// A connection that has broken.
    pub const INTERRUPTED: Self =
        Self { kind: MirrorFailure::BadResponse, needs_other_mirror: false, is_outage: false };
}

/// An input for the scheduler. Events for a transfer that has ended are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The response has begun at this offset. That is before the requested range if bytes are repeated for a
    /// comparison, or if the server ignores ranges.
    Opened(TransferId, u64, Body),
    /// A mirror's body has paused for [`super::timeouts::DEADLINE`]. The connection measures this, because only
    /// it knows whether other responses have been arriving on it.
    Silent(TransferId),
    /// The response has ended without an error.
    Ended {
        /// The transfer of the response.
        transfer: TransferId,
        /// Whether the response shows that the file ends here. It matters only if the length was unknown.
        is_end_of_file: bool,
    },
    /// The request or its response has failed.
    Failed(TransferId, Failure),
    /// The tracker has assigned a source, on request or by itself.
    Assigned(Assignment),
    /// The coordinator has responded to a request for the lease. It names this peer, or else upstream.
    LeaseResponse(Option<NodeId>),
}

/// Why a download discards its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    /// A relay has reported that its own source had sent wrong bytes.
    Retracted,
    /// The file does not match its digest.
    WrongDigest {
        /// Whether an untrusted peer has supplied any bytes.
        suspects_peer: bool,
    },
}

/// An order to the caller, which must also drop each transfer for which [`super::Scheduler::is_running`] has
/// become false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a request, and report its events and bytes.
    Open {
        /// The new transfer.
        transfer: TransferId,
        /// The recipient of the request.
        source: Source,
        /// The bytes to request. The range ends at `u64::MAX` if the file's length is unknown.
        range: Range<u64>,
        /// The reason for the request.
        purpose: Purpose,
    },
    /// Contact the tracker or the coordinator.
    Site(SiteRequest),
    /// Give up with the last error.
    Fail,
}
