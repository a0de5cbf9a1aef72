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
    work: AbortHandle,
    /// The objects that were cached after the drain started. They are queued separately, so the drain's scan of the
    /// store skips them to avoid counting them twice.
    arrived: BTreeSet<KeyHash>,
    arrivals: mpsc::UnboundedSender<KeyHash>,
}

impl DrainState {
    /// Starts a drain, which copies the objects that only this node has to its peers, unless a drain is already in
    /// progress. Returns the drain's progress.
    pub(super) fn begin(&self, store: &Store, downloads: &ActiveDownloads, site: &Site) -> DrainProgress {
        let mut state = self.lock_state();
        if let Some(in_progress) = &*state {
            return in_progress.progress;
        }
        site.set_draining(true);
        let progress = DrainProgress { objects_total: store.usage().objects, ..DrainProgress::default() };
        let (arrivals, arriving) = mpsc::unbounded_channel();
        let work = self.clone().hand_over_all_objects(store.clone(), downloads.clone(), site.clone(), arriving);
        let work = tasks::spawn("drain", work).abort_handle();
        *state = Some(ActiveDrain { progress, work, arrived: BTreeSet::new(), arrivals });
        progress
    }

    /// Returns the progress of the drain, or `None` if the node is not draining.
    pub(super) fn progress(&self) -> Option<DrainProgress> {
        self.lock_state().as_ref().map(|in_progress| in_progress.progress)
    }

    /// Stops copying cached objects to peers, and returns the node to normal operation.
    pub(super) fn cancel(&self, site: &Site) {
        if let Some(in_progress) = self.lock_state().take() {
            in_progress.work.abort();
            site.set_draining(false);
        }
    }

    /// If the node is draining, queues a newly cached object to be copied to a peer.
    pub(super) fn queue_new_object(&self, key: KeyHash) {
        if let Some(in_progress) = &mut *self.lock_state()
            && in_progress.arrived.len() < OBJECTS_CACHED_DURING_DRAIN_MAX
            && in_progress.arrived.insert(key)
        {
            in_progress.progress.objects_total += 1;
            // Ignore a send error, which only means that the task that copies objects to peers has ended.
            let _ = in_progress.arrivals.send(key);
        }
    }

    fn was_cached_during_drain(&self, key: &KeyHash) -> bool {
        self.lock_state().as_ref().is_some_and(|in_progress| in_progress.arrived.contains(key))
    }

    /// Asks peers to copy each object that only this node has cached, including the objects that are still being
    /// downloaded. The drain is then reported as finished, but this task keeps running and also has peers copy objects
    /// that are cached later.
    async fn hand_over_all_objects(
        self,
        store: Store,
        downloads: ActiveDownloads,
        site: Site,
        mut arriving: mpsc::UnboundedReceiver<KeyHash>,
    ) {
        let mut stored = self.stream_cached_keys(store);
        let (mut has_read_all, mut is_complete) = (false, false);
        let mut on_complete = pin!(async { downloads.wait_for_running_downloads().await });
        let mut offers = FuturesUnordered::new();
        loop {
            if is_complete && offers.is_empty() && arriving.is_empty() {
                self.mark_finished();
            }
            let is_free = offers.len() < CONCURRENT_HANDOVERS_MAX;
            tokio::select! {
                key = stored.recv(), if is_free && !has_read_all => match key {
                    Some(key) => offers.push(hand_over_if_sole_copy(&site, key)),
                    None => has_read_all = true,
                },
                key = arriving.recv(), if is_free => match key {
                    Some(key) => offers.push(hand_over_if_sole_copy(&site, key)),
                    None => return,
                },
                () = &mut on_complete, if has_read_all && !is_complete => is_complete = true,
                Some(offered) = offers.next() => self.record_handover_outcome(offered),
            }
        }
    }

    /// Streams the cache keys of all cached packages and repository metadata through a bounded channel.
    fn stream_cached_keys(&self, store: Store) -> mpsc::Receiver<KeyHash> {
        let (found, keys) = mpsc::channel(CONCURRENT_HANDOVERS_MAX);
        let leaving = self.clone();
        tasks::run_blocking("what is stored", move || {
            let walked = store.for_each_entry(|entry| {
                if entry.class.is_repository_content() && !leaving.was_cached_during_drain(&entry.key) {
                    // Sending fails if the drain was cancelled. The rest of the scan is then wasted, but it does not
                    // take long.
                    let _ = found.blocking_send(entry.key);
                }
            });
            if let Err(fault) = walked {
                tracing::error!(%fault, "cannot read the whole cache index, so the drain skips some files");
            }
        });
        keys
    }

    fn mark_finished(&self) {
        if let Some(in_progress) = self.lock_state().as_mut().filter(|in_progress| !in_progress.progress.finished) {
            in_progress.progress.finished = true;
            tracing::info!(
                handed = in_progress.progress.handed,
                left = in_progress.progress.left,
                "the drain has finished; this node can be stopped now"
            );
        }
    }

    fn record_handover_outcome(&self, offered: HandoverOutcome) {
        if let Some(in_progress) = &mut *self.lock_state() {
            let progress = &mut in_progress.progress;
            progress.objects += 1;
            // The initial total counts each object once, but progress is counted per cache key, and an object can have
            // several keys. Raise the total if the progress exceeds it.
            progress.objects_total = progress.objects_total.max(progress.objects);
            progress.handed += u64::from(offered == HandoverOutcome::Taken);
            progress.left += u64::from(offered == HandoverOutcome::Left);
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
    Taken,
    Left,
}

async fn hand_over_if_sole_copy(site: &Site, key: KeyHash) -> HandoverOutcome {
    if site.copies_on_other_nodes(&key) > 0 {
        return HandoverOutcome::NotNeeded;
    }
    match site.hand_object_to_peer(&key).await {
        Some(_) => HandoverOutcome::Taken,
        // No peer accepted the request to copy the object, but a peer may have cached the object independently in the
        // meantime.
        None if site.copies_on_other_nodes(&key) > 0 => HandoverOutcome::NotNeeded,
        None => HandoverOutcome::Left,
    }
}
