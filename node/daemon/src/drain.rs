//! Drains a node. Objects that only this node has are copied to its peers, so that it can be stopped without the site
//! losing cached content.
//!
//! The peers may be full, so the most recently used objects go first. Dead files are skipped, because a peer counts each
//! copy as just used. All keys of an object go to one peer, one after the other, so that the object is transferred once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_cluster::description::is_shared_with_peers;
use imirror_cluster::queries::{PeerQuery, StatusReportResponse};
use imirror_cluster::site::Site;
use imirror_content::KeyHash;
use imirror_fetch::ActiveDownloads;
use imirror_protocol::NodeId;
use imirror_store::{CacheEntry, Store};
use imirror_telemetry::status::{DownloadProgress, DrainProgress};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The maximum number of cached objects that a draining node asks its peers to copy at the same time.
const CONCURRENT_HANDOVERS_MAX: usize = 32;

/// Objects that are cached after a drain has started are copied to peers too, and this many keys can wait for that.
const QUEUED_KEYS_MAX: usize = 256 * 1024;

/// The interval at which a draining node asks its peers how far their copies have got. It is also the timeout for that
/// query.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which a draining node recounts its sole copies while its peers report their new copies.
const RECOUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The recounts end if the number of sole copies has not fallen for this long.
const PEER_INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of `imirror drain`, which copies cached objects to peers before this node is stopped. Holds `None` unless
/// a drain is in progress.
#[derive(Clone, Default)]
pub(super) struct DrainState(Arc<Mutex<Option<ActiveDrain>>>);

struct ActiveDrain {
    progress: DrainProgress,
    task: AbortHandle,
    new_key_sender: mpsc::Sender<CachedKey>,
}

/// One key of a cached object. A drain keeps all keys in memory, so this type is small.
#[derive(Debug, Clone, Copy)]
struct CachedKey {
    /// The start of the object's hash.
    object: [u8; 8],
    key: KeyHash,
    used_at: Timestamp,
    is_dead: bool,
}

impl CachedKey {
    fn new(entry: &CacheEntry, is_dead: bool) -> Self {
        let object = std::array::from_fn(|at| entry.object.0[at]);
        Self { object, key: entry.key, used_at: entry.last_used_at(), is_dead }
    }
}

impl DrainState {
    /// Starts a drain, which copies the objects that only this node has to its peers, unless a drain is already in
    /// progress. A drain that has finished is started again, so that its result is current. Returns the drain's
    /// progress.
    pub(super) fn begin(&self, store: &Store, downloads: &ActiveDownloads, site: &Site) -> DrainProgress {
        let mut state = self.lock_state();
        match &*state {
            Some(drain) if !drain.progress.finished => return drain.progress,
            Some(drain) => drain.task.abort(),
            None => {}
        }
        site.set_draining(true);
        let progress = DrainProgress { objects_total: store.usage().objects, ..DrainProgress::default() };
        let (new_key_sender, new_key_receiver) = mpsc::channel(QUEUED_KEYS_MAX);
        let handovers = Handovers {
            drain: self.clone(),
            store: store.clone(),
            site: site.clone(),
            holders: Mutex::default(),
            live_keys: Mutex::default(),
        };
        let task = handovers.run(downloads.clone(), new_key_receiver);
        let task = tasks::spawn("drain", task).abort_handle();
        *state = Some(ActiveDrain { progress, task, new_key_sender });
        progress
    }

    /// Returns the progress of the drain, or `None` if the node is not draining.
    pub(super) fn progress(&self) -> Option<DrainProgress> {
        self.lock_state().as_ref().map(|drain| drain.progress)
    }

    /// Stops copying cached objects to peers, and returns the node to normal operation.
    pub(super) fn cancel(&self, site: &Site) {
        if let Some(drain) = self.lock_state().take() {
            drain.task.abort();
            site.set_draining(false);
        }
    }

    /// If the node is draining, queues a newly cached object to be copied to a peer.
    pub(super) fn queue_new_entry(&self, entry: &CacheEntry) {
        if let Some(drain) = &mut *self.lock_state()
            && drain.new_key_sender.try_send(CachedKey::new(entry, false)).is_err()
        {
            drain.progress.left += 1;
        }
    }

    fn record_scan_result(&self, result: Result<(), Fault>) {
        if let (Err(fault), Some(drain)) = (result, &mut *self.lock_state()) {
            tracing::error!(%fault, "cannot read the whole cache index, so the drain cannot copy all files");
            drain.progress.failed = true;
        }
    }

    fn mark_finished(&self) {
        if let Some(drain) = self.lock_state().as_mut().filter(|drain| !drain.progress.finished) {
            drain.progress.finished = true;
            let DrainProgress { handed, left, .. } = drain.progress;
            if drain.progress.is_complete() {
                tracing::info!(handed, left, "the drain has finished; this node can be stopped now")
            } else {
                tracing::warn!(handed, left, "the drain has finished, but some files may exist only on this node")
            }
        }
    }

    fn record_handover_outcome(&self, outcome: HandoverOutcome) {
        if let Some(drain) = &mut *self.lock_state() {
            let progress = &mut drain.progress;
            progress.objects += 1;
            // The initial total lacks the objects that are cached during the drain.
            progress.objects_total = progress.objects_total.max(progress.objects);
            progress.handed += u64::from(outcome == HandoverOutcome::Copied);
            progress.skipped += u64::from(outcome == HandoverOutcome::Skipped);
            progress.left += u64::from(outcome == HandoverOutcome::NotCopied);
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, Option<ActiveDrain>> {
        self.0.lock()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HandoverOutcome {
    /// A peer already has a copy of the object, or this node no longer has it.
    NotNeeded,
    Copied,
    NotCopied,
    /// Only this node has the object, but it is a dead file.
    Skipped,
}

/// The task of one drain.
struct Handovers {
    drain: DrainState,
    store: Store,
    site: Site,
    /// The objects that have been checked, each with the peer that has it, if any.
    holders: Mutex<BTreeMap<[u8; 8], Option<NodeId>>>,
    /// The keys that have been checked, and that a peer must have at the end.
    live_keys: Mutex<Vec<CachedKey>>,
}

impl Handovers {
    /// Asks peers to copy each object that only this node has cached, including the objects that are still being
    /// downloaded. The drain is then reported as finished, but this task keeps running and also has peers copy objects
    /// that are cached later.
    async fn run(self, downloads: ActiveDownloads, mut new_keys: mpsc::Receiver<CachedKey>) {
        self.hand_over_all(self.list_cached_keys().await).await;

        let mut recount = pin!(async {
            downloads.wait_for_running_downloads().await;
            self.recount_sole_copies().await;
        });
        let mut has_recounted = false;
        loop {
            if has_recounted && new_keys.is_empty() {
                self.drain.mark_finished();
            }
            let mut keys = Vec::new();
            tokio::select! {
                biased;
                1.. = new_keys.recv_many(&mut keys, QUEUED_KEYS_MAX) => self.hand_over_all(keys).await,
                () = &mut recount, if !has_recounted => has_recounted = true,
                else => return,
            }
        }
    }

    /// Returns the keys of all cached packages and repository metadata, as far as the cache index can be read.
    async fn list_cached_keys(&self) -> Vec<CachedKey> {
        let store = self.store.clone();
        let scan = tasks::run_blocking("list the files to drain", move || {
            store.wait_until_index_is_complete();
            let replacements = store.index_replacement_count();
            let mut keys = Vec::new();
            let result = store.for_each_entry(|entry| {
                if is_shared_with_peers(&entry) {
                    keys.push(CachedKey::new(&entry, store.is_dead(&entry)));
                }
            });
            // The store replaces a damaged index with an empty one, so the scan can end early without an error.
            if store.index_replacement_count() != replacements {
                return (keys, Err(Fault::internal("the cache index was damaged and is being rebuilt")));
            }
            (keys, result)
        });
        let (keys, result) = scan.await.unwrap_or_else(|panic| (Vec::new(), Err(Fault::internal(panic.to_string()))));
        self.drain.record_scan_result(result);
        keys
    }

    async fn hand_over_all(&self, mut keys: Vec<CachedKey>) {
        let handovers = async {
            let mut running = FuturesUnordered::new();
            for object in objects_by_priority(&mut keys) {
                running.push(self.hand_over_object(object));
                if running.len() == CONCURRENT_HANDOVERS_MAX {
                    running.next().await;
                }
            }
            while running.next().await.is_some() {}
        };
        tokio::select! {
            () = handovers => {}
            () = report_progress_of_peers(&self.site) => {}
        }
        self.live_keys.lock().extend(keys.into_iter().filter(|key| !key.is_dead));
    }

    /// Hands over the `keys` of one object, and counts the object unless it has been checked under other keys.
    async fn hand_over_object(&self, keys: &[CachedKey]) {
        let Some(first) = keys.first() else { return };
        let site = &self.site;
        let is_dead = keys.iter().all(|key| key.is_dead);
        let mut holder = self.holders.lock().get(&first.object).copied().flatten();
        holder = holder.or_else(|| keys.iter().find_map(|it| site.find_peer_with_copy(&it.key)));

        let mut outcome = HandoverOutcome::NotNeeded;
        for CachedKey { key, .. } in keys {
            if site.copies_on_other_nodes(key) > 0 {
                continue;
            }
            if is_dead {
                outcome = if holder.is_some() { HandoverOutcome::NotNeeded } else { HandoverOutcome::Skipped };
                break;
            }
            if let Some(peer) = site.hand_object_to_peer(key, holder).await {
                holder = Some(peer);
                outcome = HandoverOutcome::Copied;
            } else if self.is_still_sole_copy(key).await {
                outcome = HandoverOutcome::NotCopied;
                break;
            }
        }

        let is_new = self.holders.lock().insert(first.object, holder).is_none();
        if is_new {
            self.drain.record_handover_outcome(outcome);
        }
    }

    /// Returns false if a peer has cached the file independently, or if this node has evicted or purged it.
    async fn is_still_sole_copy(&self, key: &KeyHash) -> bool {
        self.site.copies_on_other_nodes(key) == 0 && !matches!(self.store.lookup(*key).await, Ok(None))
    }

    /// Counts the objects that no peer has after all handovers. A peer may have evicted its copy or stopped since the
    /// object was checked.
    async fn recount_sole_copies(&self) {
        let Some(refused) = self.drain.progress().map(|progress| progress.left) else { return };
        let keys = std::mem::take(&mut *self.live_keys.lock());
        let count = || async {
            let mut objects = BTreeSet::new();
            for CachedKey { object, key, .. } in &keys {
                if self.site.copies_on_other_nodes(key) == 0 && self.site.advertises_key_as_cached(key) {
                    objects.insert(*object);
                }
                tokio::task::coop::consume_budget().await;
            }
            objects.len() as u64
        };
        let sole_copies = count_until_settled(refused, count).await;
        if let Some(drain) = &mut *self.drain.lock_state() {
            drain.progress.left = drain.progress.left.max(sole_copies);
        }
    }
}

/// Groups `keys` by their objects. The most recently used objects come first.
fn objects_by_priority(keys: &mut [CachedKey]) -> Vec<&[CachedKey]> {
    keys.sort_unstable_by_key(|key| key.object);
    let mut objects: Vec<_> = keys.chunk_by(|a, b| a.object == b.object).collect();
    objects.sort_unstable_by_key(|keys| keys.iter().map(|key| Reverse(key.used_at)).min());
    objects
}

/// Repeats `count` until its result is at most `expected` or has stopped falling, and returns the last result. A peer
/// reports its changes late but in order, so once its new copies are known, so is everything that it evicted for them.
async fn count_until_settled<F: Future<Output = u64>>(expected: u64, mut count: impl FnMut() -> F) -> u64 {
    let mut lowest = u64::MAX;
    let mut fell_at = Instant::now();
    loop {
        let current = count().await;
        if current < lowest {
            lowest = current;
            fell_at = Instant::now();
        }
        if current <= expected || fell_at.elapsed() >= PEER_INVENTORY_TIMEOUT {
            return current;
        }
        tokio::time::sleep(RECOUNT_INTERVAL).await;
    }
}

/// Extends the handover timeouts of every peer whose downloads from this node advance. The peer's own status is used,
/// because its rate limit and the network's buffers are invisible here. Never returns.
async fn report_progress_of_peers(site: &Site) {
    let mut received = BytesReceivedByPeers::default();
    loop {
        tokio::time::sleep(PROGRESS_CHECK_INTERVAL).await;
        let members = site.status().members;
        let own_name = site.node_display_name(site.own_node_id());
        let statuses = site.query_peers::<StatusReportResponse>(&members, &PeerQuery::Status, PROGRESS_CHECK_INTERVAL);
        for (peer, status) in statuses.await {
            if received.has_advanced(peer, status.report.downloads, &own_name) {
                site.record_handover_progress(peer);
            }
        }
    }
}

/// For each peer, the URLs that it was downloading from this node at the last check, and the bytes that it had
/// received.
#[derive(Default)]
struct BytesReceivedByPeers(BTreeMap<NodeId, BTreeSet<(String, u64)>>);

impl BytesReceivedByPeers {
    /// Records a peer's current `downloads`, and returns whether the peer has received bytes from the node `own_name`
    /// since the last call.
    fn has_advanced(&mut self, peer: NodeId, mut downloads: Vec<DownloadProgress>, own_name: &str) -> bool {
        downloads.retain(|it| it.bytes > 0 && it.is_from_peer() && it.source_host_and_role().0 == own_name);
        let current: BTreeSet<_> = downloads.into_iter().map(|it| (it.url, it.bytes)).collect();
        let previous = self.0.entry(peer).or_default();
        let has_advanced = !current.is_subset(previous);
        *previous = current;
        has_advanced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_bytes_from_this_node_count_as_progress() {
        let mut received = BytesReceivedByPeers::default();
        for (source, bytes, expected) in [
            ("SIBLING_HIT/lab1", 0, false),
            ("SIBLING_HIT/lab1", 10, true),
            ("SIBLING_HIT/lab1", 10, false),
            ("SIBLING_HIT/lab1", 20, true),
            ("SIBLING_HIT/lab3", 30, false),
            ("HIER_DIRECT/lab1", 40, false),
        ] {
            let url = "http://example.org/a.deb".into();
            let source = source.to_owned();
            let download = DownloadProgress { url, bytes, total: None, readers: 0, source, rate: 0 };
            assert_eq!(received.has_advanced(NodeId([2; 16]), vec![download], "lab1"), expected, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recount_waits_for_late_reports_and_finds_copies_that_a_peer_has_evicted() {
        for evicted in [0, 3] {
            let start = Instant::now();
            let unreported = || 5_u64.saturating_sub(start.elapsed().as_secs() / 8);
            assert_eq!(count_until_settled(0, || std::future::ready(evicted + unreported())).await, evicted);
        }
    }

    #[tokio::test]
    async fn drain_that_cannot_read_the_index_finishes_as_failed() {
        let drain = DrainState::default();
        let (new_key_sender, _keys) = mpsc::channel(1);
        let progress = DrainProgress::default();
        let task = tasks::spawn("test", async {}).abort_handle();
        *drain.lock_state() = Some(ActiveDrain { progress, task, new_key_sender });
        drain.record_scan_result(Err(Fault::internal("unreadable")));
        drain.mark_finished();
        assert!(drain.progress().is_some_and(|it| it.finished && it.failed && !it.is_complete()));
    }

    #[test]
    fn recently_used_objects_go_first() {
        let key = |(object, used_at)| CachedKey {
            object: [object; 8],
            key: KeyHash([0; 16]),
            used_at: Timestamp(used_at),
            is_dead: false,
        };
        let mut keys = [(3, 1), (1, 2), (2, 5), (3, 7)].map(key);
        let order: Vec<_> = objects_by_priority(&mut keys).iter().map(|keys| (keys[0].object[0], keys.len())).collect();
        assert_eq!(order, [(3, 2), (2, 1), (1, 1)]);
    }
}
