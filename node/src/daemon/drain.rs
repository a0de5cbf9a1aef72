//! Drains a node. Objects that only this node has are copied to its peers, so that it can be stopped without the site
//! losing cached content.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::cluster::site::Site;
use crate::content::KeyHash;
use crate::fetch::ActiveDownloads;
use crate::os::tasks;
use crate::store::Store;
use crate::telemetry::status::DrainProgress;

/// The maximum number of cached objects that a draining node asks its peers to copy at the same time.
const CONCURRENT_HANDOVERS_MAX: usize = 32;

/// Objects that are cached after a drain has started are copied to peers too, but only up to this many.
const OBJECTS_CACHED_DURING_DRAIN_MAX: usize = 256 * 1024;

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
    /// progress. Returns the drain's progress.
    pub(super) fn begin(&self, store: &Store, downloads: &ActiveDownloads, site: &Site) -> DrainProgress {
        let mut state = self.lock_state();
        if let Some(drain) = &*state {
            return drain.progress;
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
        let mut cached_keys = self.stream_cached_keys(store);
        let (mut has_read_all, mut have_downloads_finished) = (false, false);
        let mut downloads_finished = pin!(async { downloads.wait_for_running_downloads().await });
        let mut handovers = FuturesUnordered::new();
        loop {
            if have_downloads_finished && handovers.is_empty() && new_key_receiver.is_empty() {
                self.mark_finished();
            }
            let has_capacity = handovers.len() < CONCURRENT_HANDOVERS_MAX;
            tokio::select! {
                key = cached_keys.recv(), if has_capacity && !has_read_all => match key {
                    Some(key) => handovers.push(hand_over_if_sole_copy(&site, key)),
                    None => has_read_all = true,
                },
                key = new_key_receiver.recv(), if has_capacity => match key {
                    Some(key) => handovers.push(hand_over_if_sole_copy(&site, key)),
                    None => return,
                },
                () = &mut downloads_finished, if has_read_all && !have_downloads_finished => have_downloads_finished = true,
                Some(outcome) = handovers.next() => self.record_handover_outcome(outcome),
            }
        }
    }

    /// Streams the cache keys of all cached packages and repository metadata through a bounded channel.
    fn stream_cached_keys(&self, store: Store) -> mpsc::Receiver<KeyHash> {
        let (key_sender, keys) = mpsc::channel(CONCURRENT_HANDOVERS_MAX);
        let drain = self.clone();
        tasks::run_blocking("list the files to drain", move || {
            let scan_result = store.for_each_entry(|entry| {
                if entry.class.is_repository_content() && !drain.was_cached_during_drain(&entry.key) {
                    // Sending fails if the drain was cancelled. The rest of the scan is then wasted, but it does not
                    // take long.
                    let _ = key_sender.blocking_send(entry.key);
                }
            });
            if let Err(fault) = scan_result {
                tracing::error!(%fault, "cannot read the whole cache index, so the drain skips some files");
            }
        });
        keys
    }

    fn mark_finished(&self) {
        if let Some(drain) = self.lock_state().as_mut().filter(|drain| !drain.progress.finished) {
            drain.progress.finished = true;
            tracing::info!(
                handed = drain.progress.handed,
                left = drain.progress.left,
                "the drain has finished; this node can be stopped now"
            );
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
