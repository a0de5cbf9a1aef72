//! Drains a node. Objects that only this node has are copied to its peers, so that it can be stopped without the site
//! losing cached content.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use imirror_protocol::NodeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::cluster::description::is_shared_with_peers;
use crate::cluster::queries::{PeerQuery, StatusReportResponse};
use crate::cluster::site::Site;
use crate::content::KeyHash;
use crate::fault::Fault;
use crate::fetch::ActiveDownloads;
use crate::os::tasks;
use crate::store::Store;
use crate::telemetry::status::{DownloadProgress, DrainProgress};

/// The maximum number of cached objects that a draining node asks its peers to copy at the same time.
const CONCURRENT_HANDOVERS_MAX: usize = 32;

/// Objects that are cached after a drain has started are copied to peers too, but only up to this many.
const OBJECTS_CACHED_DURING_DRAIN_MAX: usize = 256 * 1024;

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
    /// The objects that were cached after the drain started. They are queued separately, so the drain's scan of the
    /// store skips them to avoid counting them twice.
    new_keys: BTreeSet<KeyHash>,
    new_key_sender: mpsc::UnboundedSender<KeyHash>,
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
        let (new_key_sender, new_key_receiver) = mpsc::unbounded_channel();
        let task = self.clone().hand_over_all_objects(store.clone(), downloads.clone(), site.clone(), new_key_receiver);
        let task = tasks::spawn("drain", task).abort_handle();
        *state = Some(ActiveDrain { progress, task, new_keys: BTreeSet::new(), new_key_sender });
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
    pub(super) fn queue_new_object(&self, key: KeyHash) {
        if let Some(drain) = &mut *self.lock_state()
            && drain.new_keys.len() < OBJECTS_CACHED_DURING_DRAIN_MAX
            && drain.new_keys.insert(key)
        {
            drain.progress.objects_total += 1;
            // Ignore a send error, which only means that the task that copies objects to peers has ended.
            let _ = drain.new_key_sender.send(key);
        }
    }

    fn was_cached_during_drain(&self, key: &KeyHash) -> bool {
        self.lock_state().as_ref().is_some_and(|drain| drain.new_keys.contains(key))
    }

    /// Asks peers to copy each object that only this node has cached, including the objects that are still being
    /// downloaded. The drain is then reported as finished, but this task keeps running and also has peers copy objects
    /// that are cached later.
    async fn hand_over_all_objects(
        self,
        store: Store,
        downloads: ActiveDownloads,
        site: Site,
        mut new_key_receiver: mpsc::UnboundedReceiver<KeyHash>,
    ) {
        let (mut cached_keys, scan) = self.stream_cached_keys(store.clone());
        let mut scan = pin!(scan);
        let mut progress_checks = pin!(report_progress_of_peers(&site));
        let mut has_read_all = false;
        let mut have_downloads_finished = false;
        let mut downloads_finished = pin!(async { downloads.wait_for_running_downloads().await });
        let mut handovers = FuturesUnordered::new();
        let mut recount = pin!(self.recount_sole_copies(&store, &site));
        let mut has_recounted = false;
        loop {
            let is_idle = have_downloads_finished && handovers.is_empty() && new_key_receiver.is_empty();
            if is_idle && has_recounted {
                self.mark_finished();
            }
            let has_capacity = handovers.len() < CONCURRENT_HANDOVERS_MAX;
            tokio::select! {
                key = cached_keys.recv(), if has_capacity && !has_read_all => match key {
                    Some(key) => handovers.push(hand_over_if_sole_copy(&site, key)),
                    None => {
                        has_read_all = true;
                        self.record_scan_result(scan.as_mut().await);
                    }
                },
                key = new_key_receiver.recv(), if has_capacity => match key {
                    Some(key) => handovers.push(hand_over_if_sole_copy(&site, key)),
                    None => return,
                },
                () = &mut downloads_finished, if has_read_all && !have_downloads_finished => have_downloads_finished = true,
                () = &mut recount, if is_idle && !has_recounted => has_recounted = true,
                () = &mut progress_checks, if !handovers.is_empty() => {}
                Some(outcome) = handovers.next() => self.record_handover_outcome(outcome),
            }
        }
    }

    /// Counts the objects that no peer has after all handovers. A peer may have evicted its copy or stopped since the
    /// object was checked.
    async fn recount_sole_copies(&self, store: &Store, site: &Site) {
        let Some(refused) = self.progress().map(|progress| progress.left) else { return };
        // The recount covers the objects that have been cached so far, but not those that arrive while it runs.
        if let Some(drain) = &mut *self.lock_state() {
            drain.new_keys.clear();
        }
        let count = || async {
            let (mut keys, scan) = self.stream_cached_keys(store.clone());
            let mut count = 0;
            while let Some(key) = keys.recv().await {
                count += u64::from(site.copies_on_other_nodes(&key) == 0);
            }
            self.record_scan_result(scan.await);
            count
        };
        let sole_copies = count_until_settled(refused, count).await;
        if let Some(drain) = &mut *self.lock_state() {
            drain.progress.left = drain.progress.left.max(sole_copies);
        }
    }

    /// Streams the cache keys of all cached packages and repository metadata through a bounded channel. The returned
    /// future reports whether the whole index was read.
    fn stream_cached_keys(
        &self,
        store: Store,
    ) -> (mpsc::Receiver<KeyHash>, impl Future<Output = Result<(), Fault>> + use<>) {
        let (key_sender, keys) = mpsc::channel(CONCURRENT_HANDOVERS_MAX);
        let drain = self.clone();
        let scan = tasks::run_blocking("list the files to drain", move || {
            store.wait_until_index_is_complete();
            let replacements = store.index_replacement_count();
            store.for_each_entry(|entry| {
                if is_shared_with_peers(&entry) && !drain.was_cached_during_drain(&entry.key) {
                    // Sending fails if the drain was cancelled. The rest of the scan is then wasted, but it does not
                    // take long.
                    let _ = key_sender.blocking_send(entry.key);
                }
            })?;
            // The store replaces a damaged index with an empty one, so the scan can end early without an error.
            if store.index_replacement_count() == replacements {
                Ok(())
            } else {
                Err(Fault::internal("the cache index was damaged and is being rebuilt"))
            }
        });
        (keys, async { scan.await.unwrap_or_else(|panic| Err(Fault::internal(panic.to_string()))) })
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
            // The initial total counts each object once, but progress is counted per cache key, and an object can have
            // several keys. Raise the total if the progress exceeds it.
            progress.objects_total = progress.objects_total.max(progress.objects);
            progress.handed += u64::from(outcome == HandoverOutcome::Copied);
            progress.left += u64::from(outcome == HandoverOutcome::NotCopied);
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, Option<ActiveDrain>> {
        self.0.lock()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HandoverOutcome {
    /// A peer already has a copy of the object.
    NotNeeded,
    Copied,
    NotCopied,
}

async fn hand_over_if_sole_copy(site: &Site, key: KeyHash) -> HandoverOutcome {
    if site.copies_on_other_nodes(&key) > 0 {
        return HandoverOutcome::NotNeeded;
    }
    match site.hand_object_to_peer(&key).await {
        Some(_) => HandoverOutcome::Copied,
        // No peer accepted the request to copy the object, but a peer may have cached the object independently in the
        // meantime.
        None if site.copies_on_other_nodes(&key) > 0 => HandoverOutcome::NotNeeded,
        None => HandoverOutcome::NotCopied,
    }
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
        let (new_key_sender, _keys) = mpsc::unbounded_channel();
        let progress = DrainProgress::default();
        let task = tasks::spawn("test", async {}).abort_handle();
        *drain.lock_state() = Some(ActiveDrain { progress, task, new_keys: BTreeSet::new(), new_key_sender });
        drain.record_scan_result(Err(Fault::internal("unreadable")));
        drain.mark_finished();
        assert!(drain.progress().is_some_and(|it| it.finished && it.failed && !it.is_complete()));
    }
}
