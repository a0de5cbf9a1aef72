//! Tracks whether clients go on to request the files that the prefetcher has downloaded.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::time::Duration;

use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_cluster::queries::PeerQuery;
use imirror_cluster::site::{ShortKey, Site, short_key};
use imirror_content::KeyHash;
use imirror_telemetry::status::PrefetchedBytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::PEER_QUERY_TIMEOUT;

/// The name of the file in the state directory that holds a [`PrefetchUsage`] as JSON.
const USAGE_FILE: &str = "prefetched";

/// How often the peers are asked for their clients' requests, and the result is saved.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A prefetched file that no client has requested within this time counts as never used.
const UNUSED_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum number of prefetched files that are waiting for their first request. Beyond that, the oldest files count as
/// never used. The keys of all waiting files must fit in one query to a peer, which is limited to 1 MiB.
const WAITING_FILES_MAX: usize = 20_000;

/// Keeps a [`PrefetchUsage`] up to date with the requests to all nodes, and saves it across restarts.
pub(super) struct UsageTracker {
    usage: Mutex<PrefetchUsage>,
    /// The content of `file`. The lock is held while the file is written.
    saved: tokio::sync::Mutex<PrefetchUsage>,
    file: PathBuf,
    site: Site,
    clock: Clock,
}

impl UsageTracker {
    pub(super) fn new(state_dir: &Path, site: Site, clock: Clock) -> Self {
        let (usage, saved) = Default::default();
        Self { usage, saved, file: state_dir.join(USAGE_FILE), site, clock }
    }

    /// Loads the usage that an earlier run saved. If the file is missing or damaged, the figures start from zero.
    pub(super) async fn restore(&self) {
        let file = self.file.clone();
        let mut saved = self.saved.lock().await;
        let read = move || serde_json::from_slice(&std::fs::read(file).ok()?).ok();
        *saved = tasks::run_blocking("load prefetch usage", read).await.ok().flatten().unwrap_or_default();
        *self.usage.lock() = saved.clone();
    }

    pub(super) async fn save_if_changed(&self) {
        let mut saved = self.saved.lock().await;
        let file = self.file.clone();
        let usage = self.with_own_requests().clone();
        if usage == *saved {
            return;
        }
        let write = move || {
            replace_file(&file, &serde_json::to_vec(&usage)?, FileMode::Default, Durability::Synced).map(|()| usage)
        };
        match tasks::run_blocking("save prefetch usage", write).await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(usage) => *saved = usage,
            Err(error) => tracing::debug!(%error, "cannot save the usage of the prefetched files"),
        }
    }

    /// Asks the peers which of the waiting files their clients have requested, at least once in every `interval`. This
    /// function never returns.
    pub(super) async fn track(&self, interval: Duration) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL_MAX.min(interval)).await;
            let keys = self.with_own_requests().waiting_keys();
            if !keys.is_empty() {
                let peers = self.site.status().members;
                let query = PeerQuery::RequestedPackages(keys);
                let responses = self.site.query_peers::<Vec<ShortKey>>(&peers, &query, PEER_QUERY_TIMEOUT).await;
                let requested: HashSet<ShortKey> = responses.into_iter().flat_map(|(_, keys)| keys).collect();
                self.usage.lock().record_requests(|key| requested.contains(key));
            }
            self.save_if_changed().await;
        }
    }

    /// Records that a file with these cache keys and `size` bytes has been prefetched.
    pub(super) fn record_prefetch(&self, keys: [KeyHash; 2], size: u64) {
        self.usage.lock().record_prefetch(keys.each_ref().map(short_key), size, self.clock.now());
    }

    pub(super) fn totals(&self) -> PrefetchedBytes {
        self.with_own_requests().totals()
    }

    /// Returns the usage, updated with the latest requests of this node's clients.
    fn with_own_requests(&self) -> MutexGuard<'_, PrefetchUsage> {
        let keys = self.usage.lock().waiting_keys();
        let requested: HashSet<ShortKey> = self.site.recently_requested_packages(keys).into_iter().collect();
        let mut usage = self.usage.lock();
        usage.record_requests(|key| requested.contains(key));
        usage.expire(self.clock.now());
        usage
    }
}

/// The outcome of everything that this node has prefetched from upstream.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct PrefetchUsage {
    /// The files that no client has requested yet, oldest first.
    waiting: VecDeque<WaitingFile>,
    bytes_requested: u64,
    bytes_never_used: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct WaitingFile {
    /// The keys of the file's digest and of its URL. A node counts a request under the digest only if it has the
    /// package index.
    keys: [ShortKey; 2],
    size: u64,
    prefetched_at: Timestamp,
}

impl PrefetchUsage {
    fn record_prefetch(&mut self, keys: [ShortKey; 2], size: u64, now: Timestamp) {
        // A new plan joins the last download of the previous one.
        if self.waiting.back().is_none_or(|last| last.keys != keys) {
            self.waiting.push_back(WaitingFile { keys, size, prefetched_at: now });
        }
        self.expire(now);
    }

    fn waiting_keys(&self) -> Vec<ShortKey> {
        self.waiting.iter().flat_map(|file| file.keys).collect()
    }

    /// Counts each waiting file as requested if `is_requested` accepts one of its keys.
    fn record_requests(&mut self, is_requested: impl Fn(&ShortKey) -> bool) {
        self.waiting.retain(|file| {
            let is_used = file.keys.iter().any(&is_requested);
            self.bytes_requested = self.bytes_requested.saturating_add(if is_used { file.size } else { 0 });
            !is_used
        });
    }

    /// Counts the files that have waited too long as never used.
    fn expire(&mut self, now: Timestamp) {
        while let Some(oldest) = self.waiting.front()
            && (self.waiting.len() > WAITING_FILES_MAX || now.since(oldest.prefetched_at) >= UNUSED_AFTER)
        {
            self.bytes_never_used = self.bytes_never_used.saturating_add(oldest.size);
            self.waiting.pop_front();
        }
    }

    fn totals(&self) -> PrefetchedBytes {
        PrefetchedBytes {
            requested: self.bytes_requested,
            waiting: self.waiting.iter().fold(0, |sum, file| file.size.saturating_add(sum)),
            never_used: self.bytes_never_used,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetched_file_counts_once_as_requested_or_after_30_days_as_never_used() {
        let day = |day: u64| Timestamp(day * 24 * 3600 * 1000);
        let mut usage = PrefetchUsage::default();
        usage.record_prefetch([1, 2], 100, day(1));
        usage.record_prefetch([3, 4], 20, day(1));
        usage.record_prefetch([5, 6], 3, day(2));
        (0..2).for_each(|_| usage.record_requests(|key| *key == 2));
        usage.expire(day(30));
        assert_eq!(usage.totals(), PrefetchedBytes { requested: 100, waiting: 23, never_used: 0 });
        usage.expire(day(31));
        assert_eq!(usage.totals(), PrefetchedBytes { requested: 100, waiting: 3, never_used: 20 });
        assert_eq!(usage.waiting_keys(), [5, 6]);
    }

    #[test]
    fn keys_of_all_waiting_files_fit_in_one_query() {
        let mut usage = PrefetchUsage::default();
        (0..=WAITING_FILES_MAX as u64).for_each(|it| usage.record_prefetch([ShortKey::MAX - it; 2], 1, Timestamp(0)));
        assert_eq!(usage.totals().never_used, 1);
        assert!(serde_json::to_string(&usage.waiting_keys()).unwrap().len() < 1_000_000);
    }
}
