//! The decisions of one download: which range is requested from which source, and when. The daemon and the simulations
//! both drive a [`Scheduler`], and only carry out its actions.
//!
//! A download has a set of *transfers*, each of which is one request and its response. The *front* is the first missing
//! byte. Four rules govern the set:
//!
//! 1. If no transfer is at the front, one is requested from the current source. If that source has failed, a
//!    [`SourceSearch`] yields the next.
//! 2. If all transfers at the front are silent, another source is asked for the same bytes. The silent ones stay open.
//!    A relay pauses whenever its source does, so it gets much more time.
//! 3. A transfer ends as soon as another source has delivered its next byte.
//! 4. The source at the front is measured, and is replaced by one that proves clearly faster ([`crate::comparison`]).
//!    Silence is not a rate, so a source that was left for its silence is tried again.
//!
//! The file is written in order. Only [`Attempts`] can give a silent or slow mirror another request.
//!
//! | file | job |
//! |---|---|
//! | `interface.rs` | what the scheduler's caller reports and carries out |
//! | `scheduler.rs` | the set of transfers, and rules 1 and 3 |
//! | `scheduler/parallel.rs` | rule 2, and the further attempts at a mirror |
//! | `scheduler/waiting_clients.rs` | rule 2 behind a relay, and for the clients of other mirrors |
//! | `scheduler/steering.rs` | rule 4 |
//! | `attempts.rs` | when the same mirror gets a further request, and which request wins |
//! | `search.rs` | the order of the sources: the chain, holders, the download lease, upstream |
//! | `retries.rs` | the next mirror after a failure, and when to give up |
//! | `timeouts.rs` | how long each kind of source may be silent |

mod attempts;
mod interface;
mod retries;
mod scheduler;
mod search;
#[cfg(test)]
mod tests;
pub mod timeouts;

pub use attempts::{AttemptDecision, AttemptId, AttemptVerdict, Attempts, Progress, Standing, WaitingClient};
pub use interface::{
    Action, Body, Circumstances, DownloadKind, DownloadProperties, Event, Failure, Identity, MirrorRole, Purpose,
    Restart, Source, TransferId,
};
pub use retries::MirrorFailure;
pub use scheduler::Scheduler;
pub use search::{ChainPlace, HeldLease, SearchStep, SiteRequest, SourceSearch};
