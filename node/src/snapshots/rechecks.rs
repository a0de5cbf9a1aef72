//! Decides when to download cached top-level metadata again instead of revalidating it.
//!
//! No digest covers top-level metadata, so a copy that was damaged in transit has valid validators, and upstream would
//! confirm it with 304 until the next publication. Only clients can verify its signature. A client that has rejected the
//! file requests it again in full, and one that has accepted it goes on to the files that it lists.

use std::time::Duration;

use http::header::USER_AGENT;
use quick_cache::sync::Cache;

use super::{ClientConnection, RepositorySnapshots};
use crate::fetch::FetchRequest;
use crate::os::clock::Timestamp;
use crate::repository::{ContentId, TRACKED_REPOSITORIES_MAX, root};

/// The age at which a copy is downloaded once more without any sign of damage, because clients may never return.
const UNSUSPECTED_RECHECK_AGE: Duration = Duration::from_secs(3600);

/// The time between the first two rechecks of a copy. It grows quickly, because dnf and containers also request an intact
/// file in full each time.
const FIRST_RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const RECHECK_INTERVAL_GROWTH: u32 = 8;

/// Downloading a file of up to this size takes no longer than revalidating it. Such a file is often unsigned, so that
/// a client accepts it despite damage.
const SMALL_FILE_BYTES_MAX: u64 = 12 * 1024;

pub(super) struct RecheckSchedule {
    /// When each copy was last downloaded again, and how long the next recheck must wait.
    last: Cache<ContentId, (Timestamp, Duration)>,
    /// The copies that a client has accepted.
    accepted: Cache<ContentId, ()>,
}

impl RecheckSchedule {
    pub(super) fn new() -> Self {
        Self { last: Cache::new(TRACKED_REPOSITORIES_MAX), accepted: Cache::new(TRACKED_REPOSITORIES_MAX) }
    }

    /// Records that a client with the copy `object` has requested a file that it lists.
    pub(super) fn record_acceptance(&self, object: ContentId) {
        self.accepted.insert(object, ());
    }

    /// Returns whether to recheck the copy `object` now, and records the recheck if so.
    fn begin_if_due(&self, object: ContentId, age: Duration, is_suspect: bool, now: Timestamp) -> bool {
        let interval = match self.last.get(&object) {
            None if is_suspect || age >= UNSUSPECTED_RECHECK_AGE => FIRST_RECHECK_INTERVAL,
            Some((at, interval)) if is_suspect && now.since(at) >= interval => {
                interval.saturating_mul(RECHECK_INTERVAL_GROWTH)
            }
            _ => return false,
        };
        self.last.insert(object, (now, interval));
        true
    }
}

impl RepositorySnapshots {
    /// Makes `fetch` download its file again if that is top-level metadata whose cached copy may be damaged. `client`
    /// has requested the file, and does not have the cached version.
    pub(crate) fn recheck_if_due(&self, fetch: FetchRequest, client: ClientConnection) -> FetchRequest {
        let is_unverified = fetch.conditions.is_top_level && !fetch.plan.needs_signature_check;
        let Some(cached) = fetch.cached.as_ref().filter(|_| is_unverified) else { return fetch };
        let (object, now) = (cached.object.0, self.components().clock.now());
        let is_unparsable = self.components().options.generations.is_unparsable(&object);
        // A database such as pacman's is large, and parsing it has verified the checksum of its compression format.
        if !is_unparsable && root::is_own_package_index(&fetch.url) {
            return fetch;
        }
        let is_repeated = self.state.client_generations.get(client, &fetch.url) == Some(object);
        // Only a package manager verifies the file, and only its `User-Agent` is forwarded.
        let may_have_failed = is_repeated
            && fetch.headers.contains_key(USER_AGENT)
            && (cached.size <= SMALL_FILE_BYTES_MAX || self.state.rechecks.accepted.get(&object).is_none());
        let age = now.since(cached.stored_at);
        match self.state.rechecks.begin_if_due(object, age, is_unparsable || is_repeated, now) || may_have_failed {
            true => fetch.ignoring_validators(),
            false => fetch,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspect_copy_is_rechecked_at_growing_intervals_and_any_other_once() {
        let minutes_of_rechecks = |is_suspect| {
            let schedule = RecheckSchedule::new();
            let is_due = |minute: &u64| {
                schedule.begin_if_due([0; 32], Duration::from_secs(minute * 60), is_suspect, Timestamp(minute * 60_000))
            };
            (0..24 * 60).filter(is_due).collect::<Vec<_>>()
        };
        assert_eq!(minutes_of_rechecks(true), [0, 1, 9, 73, 585]);
        assert_eq!(minutes_of_rechecks(false), [60]);
    }
}
