//! Relay chains, which deliver a file to a crowd of nodes in about the time of one copy. A *crowd* is many nodes or
//! clients that request the same file at about the same time.
//!
//! The nodes that download a file at the same time form a chain. The first node, the *leader*, gets the file as it
//! would if it were alone: from the peers that have it, through a server or another zone, or from upstream with the
//! download lease. Every other node reads from its predecessor, so each link carries one copy in each direction.
//! Nodes with faster links come first. A source whose link can serve the whole crowd faster than a chain does so.
//!
//! One node, the *tracker*, arranges all chains. Each zone has one tracker for its servers and one for its
//! workstations, so a server never waits behind a workstation. The tracker is the same for all files, because a slow
//! node or a congested cable shows only in the sum of many short downloads.
//!
//! Chains are only an optimisation. A node that gets no response from the tracker leads, as does a node of an earlier
//! version, and the download leases still keep the site from downloading a file twice. Only files with a digest are
//! relayed in chains, because their source can change at any byte.
//!
//! | file | job |
//! |---|---|
//! | `reporter.rs` | reports this node's downloads to the tracker, and passes the tracker's assignments on |
//! | `tracker.rs` | collects the reports, and repairs the chains |
//! | `repairs.rs` | judges whether a repair has helped |
//! | `chain.rs` | the order of the nodes for one file |
//! | `chain/sources.rs` | the source of each of those nodes |
//! | `bypass.rs` | returns the readers of a shared source to the chain if that is faster |
//! | `relays.rs` | what the tracker remembers about each node from file to file |
//! | `turns.rs` | lets one follower at a time try sources outside the chain |
//! | `rooms.rs` | finds out which nodes are behind the same cable |

use core::time::Duration;

mod bypass;
mod chain;
mod messages;
mod relays;
mod repairs;
mod reporter;
mod rooms;
#[cfg(test)]
mod tests;
mod tracker;
mod turns;

pub use messages::{Assignment, ChainEvent, ChainPlan, ChainReport, DownloadProgress, LeaderSource};
pub use reporter::ChainInput;
pub(crate) use reporter::Reporter;
pub(crate) use tracker::Tracker;

/// The maximum number of a node's downloads that are in chains at the same time. They all tend to have the same source,
/// which accepts no more requests than this from one peer.
pub const CHAINED_DOWNLOADS_MAX: usize = 32;

/// The interval at which a downloading node reports its progress, and at which the tracker reviews the chains.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// A tracker or a downloading node that has been silent for this long counts as gone.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1250);

/// The time that a node waits for the responses to the pings of a survey.
const SURVEY_PING_TIMEOUT: Duration = Duration::from_millis(200);
