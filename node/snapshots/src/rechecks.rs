//! Finds the requests for which a cached file is downloaded again instead of being revalidated, because it may be damaged.
//!
//! `rules/copies/damage.rs` decides for most files. Top-level metadata gives further signs: a client that has rejected
//! it requests it again in full, and one that has accepted it goes on to the files that it lists.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::clock::{Clock, Timestamp};
use imirror_content::Url;
use imirror_content::repository::{ContentId, MetadataGenerations, TRACKED_REPOSITORIES_MAX, root};
use imirror_content::rules::copies::damage::{Repetition, SMALL_FILE_BYTES_MAX};
use imirror_content::rules::copies::{Requirement, Verdict, judge};
use imirror_fetch::{FetchComponents, IntegrityChecker, NodeHandles, StoredCopies, facts_of_entry};
use imirror_store::CacheEntry;
use quick_cache::sync::Cache;

use super::ClientConnection;
use super::clients::RepeatedRequests;
use super::refreshes::ClientRefreshes;
use super::verification::SignatureVerifier;

/// The age at which a copy is downloaded once more without any sign of damage, because clients may never return.
const UNSUSPECTED_RECHECK_AGE: Duration = Duration::from_secs(3600);

/// The time between the first two rechecks of a copy. It grows quickly, because dnf and containers also request an intact
/// file in full each time.
const FIRST_RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const RECHECK_INTERVAL_GROWTH: u32 = 8;

/// When each copy was last downloaded again, and how long the next recheck must wait.
struct RecheckSchedule(Cache<ContentId, (Timestamp, Duration)>);

impl RecheckSchedule {
    /// Returns whether to recheck the copy `object` now, and records the recheck if so.
    fn begin_if_due(&self, object: ContentId, age: Duration, is_suspect: bool, now: Timestamp) -> bool {
        let interval = match self.0.get(&object) {
            None if is_suspect || age >= UNSUSPECTED_RECHECK_AGE => FIRST_RECHECK_INTERVAL,
            Some((at, interval)) if is_suspect && now.since(at) >= interval => {
                interval.saturating_mul(RECHECK_INTERVAL_GROWTH)
            }
            _ => return false,
        };
        self.0.insert(object, (now, interval));
        true
    }
}

/// Looks for signs that a client has rejected a copy.
pub struct DamageRechecks {
    generations: Arc<MetadataGenerations>,
    clock: Clock,
    copies: Arc<StoredCopies>,
    integrity: Arc<IntegrityChecker>,
    verifier: Arc<SignatureVerifier>,
    refreshes: Arc<ClientRefreshes>,
    schedule: RecheckSchedule,
    /// The copies that a client has accepted.
    accepted: Cache<ContentId, ()>,
    /// The files without a digest that each address has requested.
    requested: RepeatedRequests,
}

impl DamageRechecks {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        verifier: Arc<SignatureVerifier>,
        refreshes: Arc<ClientRefreshes>,
    ) -> Arc<Self> {
        let NodeHandles { generations, clock, .. } = node.clone();
        let FetchComponents { copies, integrity, .. } = fetch.clone();
        Arc::new(Self {
            generations,
            clock,
            copies,
            integrity,
            verifier,
            refreshes,
            schedule: RecheckSchedule(Cache::new(TRACKED_REPOSITORIES_MAX)),
            accepted: Cache::new(TRACKED_REPOSITORIES_MAX),
            requested: RepeatedRequests::default(),
        })
    }

    /// Records that a client with the copy `object` has requested a file that it lists.
    pub(super) fn record_acceptance(&self, object: ContentId) {
        self.accepted.insert(object, ());
    }

    /// Returns whether the cached copy of `url`, which no digest verifies, must be downloaded again for `client`.
    /// `needs_body_of` returns false for a copy that the client already has.
    pub async fn is_recheck_due(
        &self,
        url: &Url,
        needed: &Requirement,
        client: ClientConnection,
        is_package_manager: bool,
        needs_body_of: impl Fn(&CacheEntry) -> bool,
    ) -> bool {
        let is_examined = needed.is_examined_for_damage(url);
        let is_repeated = self.requested.record(client.address(), url.key_hash());
        let may_be_rejected_package = is_repeated && is_package_manager && needed.listed.retained.is_empty();
        if !is_examined && !may_be_rejected_package {
            return false;
        }
        let Some(cached) = self.copies.lookup_after_commit(url).await.filter(|cached| needs_body_of(cached)) else {
            return false;
        };
        if root::locate_top_level_metadata(url).is_some() {
            return judge(needed, facts_of_entry(&cached)) == Verdict::Revalidate
                && self.is_top_level_recheck_due(url, &cached, client, is_package_manager).await;
        }
        let repetition = if is_repeated && is_package_manager && is_examined && cached.size <= SMALL_FILE_BYTES_MAX {
            Repetition::RepeatedSmallFile
        } else if is_repeated && !client.is_proxied() {
            Repetition::Repeated
        } else {
            Repetition::First
        };
        let examination = Box::pin(self.integrity.examine_copy(&cached, None)).await;
        examination.needs_new_download(repetition, self.clock.now())
    }

    async fn is_top_level_recheck_due(
        &self,
        url: &Url,
        cached: &Arc<CacheEntry>,
        client: ClientConnection,
        is_package_manager: bool,
    ) -> bool {
        if self.verifier.checks_signature_of(url) {
            return false;
        }
        let object = cached.object.0;
        let is_unparsable = self.generations.is_unparsable(&object);
        // A database such as pacman's is large, and parsing it has verified the checksum of its compression format.
        if !is_unparsable && root::is_own_package_index(url) && !self.integrity.is_uncompressed_tar(cached).await {
            return false;
        }
        let is_repeated = self.refreshes.table.of_address(client, url).is_some_and(|it| !it.precedes(cached));
        // A small file is often unsigned, so that a client accepts it despite damage.
        let is_proven = cached.size > SMALL_FILE_BYTES_MAX && self.accepted.get(&object).is_some();
        let may_have_failed = is_repeated && is_package_manager && !is_proven;
        let now = self.clock.now();
        let age = now.since(cached.stored_at);
        self.schedule.begin_if_due(object, age, is_unparsable || is_repeated, now) || may_have_failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspect_copy_is_rechecked_at_growing_intervals_and_any_other_once() {
        let minutes_of_rechecks = |is_suspect| {
            let schedule = RecheckSchedule(Cache::new(TRACKED_REPOSITORIES_MAX));
            let is_due = |minute: &u64| {
                schedule.begin_if_due([0; 32], Duration::from_secs(minute * 60), is_suspect, Timestamp(minute * 60_000))
            };
            (0..24 * 60).filter(is_due).collect::<Vec<_>>()
        };
        assert_eq!(minutes_of_rechecks(true), [0, 1, 9, 73, 585]);
        assert_eq!(minutes_of_rechecks(false), [60]);
    }
}
