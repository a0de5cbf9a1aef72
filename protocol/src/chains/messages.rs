//! The messages between downloading nodes and their tracker. The compatibility rules of [`crate::message`] apply.

use serde::{Deserialize, Serialize};

use super::CHAINED_DOWNLOADS_MAX;
use crate::identity::{Key, NodeId};
use crate::wire::BoundedVec;

/// The maximum number of events in a report, and of assignments in a plan.
pub(super) const ENTRIES_PER_MESSAGE_MAX: usize = 4 * CHAINED_DOWNLOADS_MAX;

/// The maximum number of round-trip times in a report. It exceeds the number of ports of a usual switch.
pub(super) const REPORTED_NEIGHBOURS_MAX: usize = 64;

/// A downloading node's report to its tracker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainReport {
    /// What has happened to the node's downloads, oldest first.
    pub events: BoundedVec<(DownloadProgress, ChainEvent), ENTRIES_PER_MESSAGE_MAX>,
    /// A new measurement of the rate of all the node's downloads together, in bytes per second.
    pub rate: Option<u64>,
    /// The result of a survey: the nearest peers, each with its round-trip time in microseconds.
    pub round_trips: BoundedVec<(NodeId, u32), REPORTED_NEIGHBOURS_MAX>,
    /// A hash of the origins of the clients' mirrors, for the download that lacks the most bytes.
    pub mirror: Option<Key>,
}

/// The state of one download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownloadProgress {
    /// The key of the file's digest.
    pub key: Key,
    /// The file's size in bytes, or zero if it is not known yet.
    pub size: u64,
    /// The number of bytes that have arrived without a gap from the start of the file.
    pub received: u64,
    /// Where the node reads or is about to read, once it has chosen. Only leaders send this to the tracker.
    pub source: Option<LeaderSource>,
}

/// Where the leader of a chain gets the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderSource {
    /// An upstream server.
    Upstream,
    /// A peer outside the chain.
    Peer(NodeId),
}

impl LeaderSource {
    /// Returns the peer, or `None` for upstream.
    pub const fn peer(self) -> Option<NodeId> {
        match self {
            Self::Upstream => None,
            Self::Peer(peer) => Some(peer),
        }
    }
}

/// The reason why a download is in a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainEvent {
    /// The download is new to this tracker. The value is the assignment that the node is already carrying out.
    Joined(Option<Assignment>),
    /// The download is still running.
    Running,
    /// The assigned peer has failed, and the node is waiting for a new assignment.
    SourceFailed(NodeId),
    /// The node has stopped following, and reads from a source outside the chain.
    TookLead,
    /// The download has ended.
    Ended {
        /// Whether the file is now in the node's cache.
        is_stored: bool,
    },
}

/// Where a node gets a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Assignment {
    /// Get the file from outside the chain.
    Lead {
        /// The former leader, if it has not cached the file. It may still hold the download lease, and may now be
        /// reading from this node.
        replaces: Option<NodeId>,
    },
    /// Read from this peer.
    Follow(NodeId),
}

/// The tracker's response to a report, which it also sends whenever a node's assignments change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainPlan {
    /// The assignments that have changed.
    pub assignments: BoundedVec<(Key, Assignment), ENTRIES_PER_MESSAGE_MAX>,
    /// A file for which the node should take the lead if it can, with the leader's source.
    pub invitation: Option<(Key, LeaderSource)>,
    /// Unused, and always false. In version 0.10, it let a lone node lead without waiting for the tracker.
    pub is_alone: bool,
    /// Whether it is the node's turn to compare its predecessors with upstream.
    pub may_compare: bool,
    /// Whether the node should measure its round-trip times to its peers, and report them.
    pub starts_survey: bool,
}
