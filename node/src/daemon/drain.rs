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
use crate::fetch::Downloads;
use crate::os::tasks;
use crate::store::Store;
use crate::telemetry::status::DrainProgress;

/// The maximum number of objects that are offered to peers concurrently.
const CONCURRENT_OFFERS_MAX: usize = 32;

/// The maximum number of objects cached after the start of a drain that the drain still copies to peers. Any further
/// new objects are not copied.
const OBJECTS_CACHED_DURING_DRAIN_MAX: usize = 256 * 1024;

/// The state of the drain, if one is in progress.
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
    /// Starts a drain unless one is already in progress, and returns its progress.
    pub(super) fn begin(&self, store: &Store, downloads: &Downloads, site: &Site) -> DrainProgress {
        let mut state = self.lock_state();
        if let Some(in_progress) = &*state {
            return in_progress.progress;
        }
        site.set_draining(true);
        let progress = DrainProgress { objects_total: store.usage().objects, ..DrainProgress::default() };
        let (arrivals, arriving) = mpsc::unbounded_channel();
        let work = self.clone().offer_all_objects_to_peers(store.clone(), downloads.clone(), site.clone(), arriving);
        let work = tasks::spawn("drain", work).abort_handle();
        *state = Some(ActiveDrain { progress, work, arrived: BTreeSet::new(), arrivals });
        progress
    }

    /// Returns the progress of the drain, or `None` if the node is not draining.
    pub(super) fn progress(&self) -> Option<DrainProgress> {
        self.lock_state().as_ref().map(|in_progress| in_progress.progress)
    }

    /// Cancels the drain.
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
            // Sending fails only if the drain task has ended.
            let _ = in_progress.arrivals.send(key);
        }
    }

    fn was_cached_during_drain(&self, key: &KeyHash) -> bool {
        self.lock_state().as_ref().is_some_and(|in_progress| in_progress.arrived.contains(key))
    }

    /// Asks peers to copy each cached object, then waits for the downloads in progress and does the same for their
    /// objects. At that point the drain is reported as finished, but the task keeps offering objects that are cached
    /// later.
    async fn offer_all_objects_to_peers(
        self,
        store: Store,
        downloads: Downloads,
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
            let is_free = offers.len() < CONCURRENT_OFFERS_MAX;
            tokio::select! {
                key = stored.recv(), if is_free && !has_read_all => match key {
                    Some(key) => offers.push(offer_object(&site, key)),
                    None => has_read_all = true,
                },
                key = arriving.recv(), if is_free => match key {
                    Some(key) => offers.push(offer_object(&site, key)),
                    None => return,
                },
                () = &mut on_complete, if has_read_all && !is_complete => is_complete = true,
                Some(offered) = offers.next() => self.count_offer_outcome(offered),
            }
        }
    }

    /// Streams the keys of all cached repository content through a bounded channel.
    fn stream_cached_keys(&self, store: Store) -> mpsc::Receiver<KeyHash> {
        let (found, keys) = mpsc::channel(CONCURRENT_OFFERS_MAX);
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
                tracing::error!(%fault, "the drain could not offer all cached files to other nodes");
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

    fn count_offer_outcome(&self, offered: OfferOutcome) {
        if let Some(in_progress) = &mut *self.lock_state() {
            let progress = &mut in_progress.progress;
            progress.objects += 1;
            // An object with several keys is counted once per key, so the count can exceed the initial total.
            progress.objects_total = progress.objects_total.max(progress.objects);
            progress.handed += u64::from(offered == OfferOutcome::Taken);
            progress.left += u64::from(offered == OfferOutcome::Left);
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, Option<ActiveDrain>> {
        self.0.lock()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OfferOutcome {
    /// A peer already has a copy of the object.
    NotNeeded,
    Taken,
    Left,
}

async fn offer_object(site: &Site, key: KeyHash) -> OfferOutcome {
    if site.copies_elsewhere(&key) > 0 {
        return OfferOutcome::NotNeeded;
    }
    match site.hand_over_object(&key).await {
        Some(_) => OfferOutcome::Taken,
        // A peer may have copied the object for another reason in the meantime.
        None if site.copies_elsewhere(&key) > 0 => OfferOutcome::NotNeeded,
        None => OfferOutcome::Left,
    }
}
