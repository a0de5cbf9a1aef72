//! The table of running downloads.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use imirror_base::os::clock::Timestamp;
use imirror_content::family::ContentClass;
use imirror_content::{Digest, KeyHash};
use imirror_telemetry::status;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::Download;
use super::slots::DownloadSlots;

/// Once a download of unknown length exceeds this many bytes, new requests no longer share it, because it may be an
/// endless stream.
const JOINABLE_UNKNOWN_LENGTH_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The node's running downloads, by key. Cheap to clone.
#[derive(Clone, Default)]
pub struct ActiveDownloads(Arc<ActiveDownloadsInner>);

#[derive(Default)]
struct ActiveDownloadsInner {
    in_progress: Mutex<BTreeMap<KeyHash, Arc<Download>>>,
    /// The downloads that this node is about to start. A peer's request for one of these files waits on the channel,
    /// whose sender is dropped when the download starts. A later call of `announce_upcoming_download` removes the map
    /// entry.
    announcements: Mutex<HashMap<KeyHash, watch::Receiver<()>>>,
    /// The keys of the downloads whose space is being reserved, each with its number of [`StartingDownload`]s.
    starting: Mutex<HashMap<KeyHash, usize>>,
    start_ended: Notify,
    slots: DownloadSlots,
    /// Set when the node shuts down, to cancel all transfers.
    stopping: watch::Sender<bool>,
}

/// Marks a download as starting until it is dropped.
pub(super) struct StartingDownload {
    downloads: ActiveDownloads,
    key: KeyHash,
}

impl Drop for StartingDownload {
    fn drop(&mut self) {
        let mut starting = self.downloads.0.starting.lock();
        if let Some(count @ 2..) = starting.remove(&self.key) {
            starting.insert(self.key, count - 1);
        }
        drop(starting);
        self.downloads.0.start_ended.notify_waiters();
    }
}

impl ActiveDownloads {
    pub(crate) fn slots(&self) -> &DownloadSlots {
        &self.0.slots
    }

    pub(super) fn mark_starting(&self, key: KeyHash) -> StartingDownload {
        *self.0.starting.lock().entry(key).or_default() += 1;
        StartingDownload { downloads: self.clone(), key }
    }

    /// Waits until no download of `key` is starting. Call this before deciding whether to start another.
    pub(crate) async fn wait_while_starting(&self, key: &KeyHash) {
        loop {
            let start_ended = self.0.start_ended.notified();
            if !self.0.starting.lock().contains_key(key) {
                return;
            }
            start_ended.await;
        }
    }

    fn lock_running_downloads(&self) -> MutexGuard<'_, BTreeMap<KeyHash, Arc<Download>>> {
        self.0.in_progress.lock()
    }

    pub(super) fn register(&self, download: &Arc<Download>) {
        self.lock_running_downloads().insert(download.cache_key(), download.clone());
    }

    /// Removes `download`, unless a newer download has been registered under the same key.
    pub(super) fn unregister(&self, download: &Arc<Download>) {
        remove_download(&mut self.lock_running_downloads(), download);
    }

    /// Frees the cache key of `download`, whose content is then not cached. New readers find it under `key`.
    pub(crate) fn set_aside(&self, download: &Arc<Download>, key: KeyHash) {
        let mut running = self.lock_running_downloads();
        if remove_download(&mut running, download) && download.set_aside_key.set(key).is_ok() {
            running.insert(key, download.clone());
            drop(running);
            download.partial.discard_in_background();
        }
    }

    /// Like [`Self::stop_caching_download`], but leaves any other download with the same cache key alone.
    pub(crate) fn retire(&self, download: &Arc<Download>) {
        self.unregister(download);
        download.partial.discard_in_background();
    }

    /// Returns the running download for `key`, if a new reader may join it.
    pub fn find_joinable(&self, key: &KeyHash) -> Option<Arc<Download>> {
        // Do not join a long body of unknown length, which may never end, or a download that is so slow that a new
        // connection may overtake it.
        let may_be_endless = |download: &Download| {
            download.partial.total_length().is_none()
                && download.partial.received_len() > JOINABLE_UNKNOWN_LENGTH_BYTES_MAX
        };
        let is_joinable =
            |download: &&Arc<Download>| !may_be_endless(download) && !download.is_too_slow.load(Ordering::Relaxed);
        self.lock_running_downloads().get(key).filter(is_joinable).cloned()
    }

    /// Returns the running download for `key`, if a new request may share it. If the download already has all its
    /// bytes, or must be verified first, waits until it has ended and returns `None`.
    pub async fn join_or_wait_for_commit(&self, key: &KeyHash) -> Option<Arc<Download>> {
        let download = self.find_joinable(key)?;
        if !download.has_all_bytes() && !download.options.must_verify_first {
            return Some(download);
        }
        download.wait_for_completion().await;
        None
    }

    /// Given the cache key of a package's URL (`url_key`), returns the cache key of the package's digest, if this node
    /// is downloading the package under that digest.
    pub(crate) fn digest_key_for_url_key(&self, url_key: &KeyHash) -> Option<KeyHash> {
        let is_match = |it: &&Arc<Download>| {
            it.object_metadata().class == ContentClass::Package
                && it.cache_key() != *url_key
                && it.set_aside_key.get().is_none()
                && it.object_metadata().url.key_hash() == *url_key
        };
        self.lock_running_downloads().values().find(is_match).map(|download| download.cache_key())
    }

    /// Returns whether a download of `key` is running, even one that cannot be joined.
    pub fn is_downloading(&self, key: &KeyHash) -> bool {
        self.lock_running_downloads().contains_key(key)
    }

    /// Returns a running download that is expected to have this digest, whatever its key.
    pub fn find_by_digest(&self, digest: &Digest) -> Option<Arc<Download>> {
        self.lock_running_downloads()
            .values()
            .find(|download| download.object_metadata().digest.as_ref() == Some(digest))
            .cloned()
    }

    /// Removes a download from the table of running downloads, so that its content is not cached and gets no new
    /// readers. Existing readers continue.
    pub(crate) fn stop_caching_download(&self, key: &KeyHash) {
        let download = self.lock_running_downloads().remove(key);
        if let Some(download) = download {
            download.partial.discard_in_background();
        }
    }

    /// Calls [`Self::stop_caching_download`] for all downloads whose URL starts with `prefix`, so that their content is
    /// not cached.
    pub(crate) fn stop_caching_url_prefix(&self, prefix: &str) {
        let has_prefix = |download: &Download| download.object_metadata().url.as_str().starts_with(prefix);
        let running =
            self.lock_running_downloads().iter().map(|(key, download)| (*key, download.clone())).collect::<Vec<_>>();
        running
            .iter()
            .filter(|(_, download)| has_prefix(download))
            .for_each(|(key, _)| self.stop_caching_download(key));
    }

    /// Returns whether any download from upstream has a reader.
    pub(crate) fn has_clients_reading_upstream(&self) -> bool {
        self.lock_running_downloads()
            .values()
            .any(|download| download.has_readers() && download.source_peer().is_none())
    }

    /// Returns the URL, progress and source of each running download.
    pub fn status(&self, now: Timestamp) -> Vec<status::DownloadProgress> {
        let describe = |download: &Arc<Download>| {
            let mut progress = download.status(now);
            // The list is public, and the URLs of other content would reveal what people browse.
            if !download.object_metadata().class.is_repository_content() {
                progress.url = "other content".into();
            }
            progress
        };
        self.lock_running_downloads().values().map(describe).collect()
    }

    /// Waits until all downloads that are in progress now have been stored, or have failed.
    pub async fn wait_for_running_downloads(&self) {
        let downloads: Vec<_> = self.lock_running_downloads().values().cloned().collect();
        for download in &downloads {
            download.wait_for_completion().await;
        }
    }

    /// Stops all downloads, keeping the received bytes so that they can be resumed later.
    pub async fn suspend_all(&self) {
        self.0.stopping.send_replace(true);
        self.wait_for_running_downloads().await;
    }

    /// Runs `work`, or returns `None` if the node shuts down first. A download that has all its bytes is still
    /// committed.
    pub(super) async fn run_unless_shutting_down<T>(
        &self,
        download: &Download,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut stopping = self.0.stopping.subscribe();
        let shutdown = async {
            let _ = stopping.wait_for(|stop| *stop).await;
            if download.has_all_bytes() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            // Check for shutdown first, because timers must not be polled while the runtime shuts down.
            biased;
            () = shutdown => None,
            result = work => Some(result),
        }
    }

    /// Waits until the download of `key` has started, if one has been announced.
    pub(crate) async fn wait_for_announced_download(&self, key: &KeyHash) {
        let announcement = self.0.announcements.lock().get(key).cloned();
        if let Some(mut receiver) = announcement {
            // The sender never sends, so `changed` returns when the sender is dropped.
            let _ = receiver.changed().await;
        }
    }

    /// Lets later requests for `key` proceed although a download is still announced.
    pub(crate) fn withdraw_announcement(&self, key: &KeyHash) {
        self.0.announcements.lock().remove(key);
    }

    /// Announces that this node is about to download `key`, from upstream or from a peer that is still downloading it.
    /// Peer requests for the key wait until the returned sender is dropped.
    pub fn announce_upcoming_download(&self, key: KeyHash) -> watch::Sender<()> {
        let (announcement, receiver) = watch::channel(());
        let mut announcements = self.0.announcements.lock();
        // Cleaning up only before the map grows keeps the average cost constant.
        if announcements.len() == announcements.capacity() {
            announcements.retain(|_, receiver| receiver.has_changed().is_ok());
        }
        announcements.insert(key, receiver);
        announcement
    }
}

/// Removes `download` from `running`, and returns whether it was there.
fn remove_download(running: &mut BTreeMap<KeyHash, Arc<Download>>, download: &Arc<Download>) -> bool {
    let key = download.set_aside_key.get().copied().unwrap_or(download.cache_key());
    let is_registered = running.get(&key).is_some_and(|other| Arc::ptr_eq(other, download));
    if is_registered {
        running.remove(&key);
    }
    is_registered
}
