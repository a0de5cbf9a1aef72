//! The table of all that is being fetched, by key, and what peers may have of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::pending::PendingFetch;
use super::{Download, Fetcher, Reader};
use crate::content::KeyHash;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::store::{Blob, Entry, ObjectId};
use crate::telemetry::status;

/// Longest body of unknown length that is shared while it comes.
const ENDLESS: u64 = 8 * 1024 * 1024;

/// The table of all that the node fetches: it is requested, then received. Cheap to clone.
#[derive(Clone, Default)]
pub struct Downloads(pub(super) Arc<Table>);

#[derive(Default)]
pub(super) struct Table {
    /// The fetches that have no answer yet.
    pub(super) pending: Mutex<BTreeMap<KeyHash, PendingFetch>>,
    in_progress: Mutex<BTreeMap<KeyHash, Arc<Download>>>,
    /// Downloads that are about to begin. Those that have begun lose their senders, and go with the next announcement.
    announcements: Mutex<BTreeMap<KeyHash, watch::Receiver<()>>>,
    /// The node stops: whoever moves bytes lets go.
    stopping: watch::Sender<bool>,
}

impl Downloads {
    pub(super) fn in_progress(&self) -> MutexGuard<'_, BTreeMap<KeyHash, Arc<Download>>> {
        self.0.in_progress.lock()
    }

    /// The download of this key, if one is in progress.
    pub fn join(&self, key: &KeyHash) -> Option<Arc<Download>> {
        // A body of no announced length that is this long already may have no end: nobody else is tied to it. Nor to one that only
        // trickles: another connection may bring it at once.
        let endless =
            |download: &Download| download.growing.total().is_none() && download.growing.present_until(0) > ENDLESS;
        let is_worth_it = |download: &&Arc<Download>| !endless(download) && !download.trickles.load(Ordering::Relaxed);
        self.in_progress().get(key).filter(is_worth_it).cloned()
    }

    /// As `join`; a download that has all its bytes and is just landing is waited for, and then there is none any more.
    pub async fn join_in_progress(&self, key: &KeyHash) -> Option<Arc<Download>> {
        let download = self.join(key)?;
        if !download.is_complete() {
            return Some(download);
        }
        download.completed().await;
        None
    }

    /// Is a download of this key in progress, whether one may join it or not?
    pub fn has(&self, key: &KeyHash) -> bool {
        self.in_progress().contains_key(key)
    }

    /// Detaches a download: it is not stored and gets no new readers. Present readers go on.
    pub fn disown(&self, key: &KeyHash) {
        let download = self.in_progress().remove(key);
        if let Some(download) = download {
            download.growing.discard();
        }
    }

    /// The same for all whose URLs begin with this.
    pub fn disown_below(&self, prefix: &str) {
        let is_below = |download: &Download| download.plan().url.as_str().starts_with(prefix);
        let running = self.in_progress().iter().map(|(key, download)| (*key, download.clone())).collect::<Vec<_>>();
        running.iter().filter(|(_, download)| is_below(download)).for_each(|(key, _)| self.disown(key));
    }

    /// Does anybody wait for bytes from upstream?
    pub(super) fn clients_download(&self) -> bool {
        self.in_progress().values().any(|download| download.is_read() && download.peer().is_none())
    }

    /// Returns the downloads in progress.
    pub fn status(&self, now: Timestamp) -> Vec<status::Download> {
        self.in_progress().values().map(|download| download.status(now)).collect()
    }

    /// Waits until all downloads that are in progress now have been stored, or have failed.
    pub async fn all_completed(&self) {
        let downloads: Vec<_> = self.in_progress().values().cloned().collect();
        for download in &downloads {
            download.completed().await;
        }
    }

    /// Ends all downloads: what has arrived is kept and taken up again later.
    pub async fn suspend_all(&self) {
        self.0.stopping.send_replace(true);
        self.all_completed().await;
    }

    /// Works on a download until the node stops; what has all its bytes lands all the same.
    pub(super) async fn unless_stopping<T>(&self, download: &Download, work: impl Future<Output = T>) -> Option<T> {
        let mut stopping = self.0.stopping.subscribe();
        let called_off = async {
            let _ = stopping.wait_for(|stop| *stop).await;
            if download.is_complete() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            // First: where the runtime is going away no timer may be touched.
            biased;
            () = called_off => None,
            done = work => Some(done),
        }
    }

    /// Until the announcement is dropped peers that ask for this key wait: this node is about to begin the download, or to follow another's.
    pub(crate) fn announce(&self, key: KeyHash) -> watch::Sender<()> {
        let (announcement, end) = watch::channel(());
        let mut announcements = self.0.announcements.lock();
        announcements.retain(|_, end| end.has_changed().is_ok());
        announcements.insert(key, end);
        announcement
    }
}

/// This node's content of a key.
pub enum Local {
    Nothing,
    Stored(Arc<Entry>, Arc<Blob>),
    Growing(Box<Reader>),
}

impl Fetcher {
    /// Returns this node's content of a key, for a peer: nobody else is asked. `known`: only this very content will do. A download is newer than the
    /// stored object.
    ///
    /// # Errors
    /// The stored object cannot be read.
    pub async fn here(&self, key: &KeyHash, known: Option<ObjectId>) -> Result<Local, Fault> {
        let announcement = self.downloads.0.announcements.lock().get(key).cloned();
        if let Some(mut end) = announcement {
            // The sender is dropped, and never sends.
            let _ = end.changed().await;
        }
        if let Some(download) = self.downloads.join_in_progress(key).await
            && (known.is_none() || known == download.expected())
        {
            return Ok(Local::Growing(Box::new(download.reader())));
        }
        let Some(entry) = self.store.lookup(*key).await? else { return Ok(Local::Nothing) };
        if known.is_some_and(|known| known != entry.object) {
            return Ok(Local::Nothing);
        }
        let blob = self.store.open_blob(&entry).await?;
        Ok(Local::Stored(entry, blob))
    }
}
