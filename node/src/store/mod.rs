//! Objects on disk: immutable contents under the name of their BLAKE3, and an index of the keys that name them.
//!
//! Knows nothing of HTTP, of peers or of the site. What it hands out has been checked against its name since the
//! start; what it cannot vouch for is as if it were not there.
//!
//! # The life of an object, with the locks that each step takes
//!
//! 1. [`Store::begin`] makes room for a download and claims it (`evicting`).
//! 2. Its bytes are written by one writer at a time (`writable`). The file is made with the second piece (`making`, `partials`).
//! 3. The content is hashed as it comes (`hashing`). When all of it is there, the hash is its name.
//! 4. [`Growing::publish`] gives the file that name. Nobody may delete an object of the same name meanwhile (`naming`), or begin another
//!    download under the same key (`partials`). Then look-ups see the entry (`order`).
//! 5. The thread in `durable` syncs the file and its folder, and hands the entry to the writer (`order`).
//! 6. The thread in `writer` writes it to the index (`committing`), and deletes the files that it replaces (`naming`).
//! 7. An object that is asked for is opened, checked and kept open (`order`).
//! 8. Removal and eviction go the other way: look-ups no longer see the entry (`order`), the index forgets it (`committing`), and its files are
//!    deleted unless they are needed again (`naming`).
//!
//! # The order of the locks
//!
//! Order of the locks: a holder of one takes only those behind it:
//!
//! `reading` < `writable` < `hashing` < `place` < `evicting` < `making` < `naming` < `partials` < `order` < `committing` < all others, which are held for a moment
//! and without taking another.

mod blob;
mod changes;
mod durable;
mod eviction;
mod files;
mod filter;
mod groups;
mod growing;
mod hashing;
mod hot;
mod index;
mod large;
mod late_file;
mod leftovers;
mod lookup;
mod names;
mod object;
mod place;
mod ranges;
mod refill;
mod removal;
mod room;
mod scrub;
#[cfg(test)]
mod tests;
mod walk;
mod writer;

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use parking_lot::{Mutex, MutexGuard, RwLock};
use rustix::io::Errno;
use serde::Serialize;

pub use blob::{Blob, Ready};
pub use changes::Watcher;
pub use eviction::Copies;
pub use groups::GroupList;
pub use growing::{Growing, WRITE_MAX};
pub(crate) use hashing::DigestHasher;
pub use hot::Hot;
pub use index::Share;
pub use object::{Entry, Head, ObjectId, Plan};
pub use walk::VerifyReport;

use crate::config::CacheSize;
use crate::content::KeyHash;
use crate::fault::Fault;
use crate::os::clock::Clock;
use crate::os::{disk, limits, tasks};
use durable::Published;
use files::Files;
use hot::{OPEN_FILE_WEIGHT, Weigh};
use index::{Change, Index};
use large::Large;
use leftovers::Partials;
use place::Place;
use refill::INDEX_LOST;

/// Hot objects take at most this part of the memory that the node may use, whatever was set.
const HOT_PART: u64 = 4;

/// Bodies of unknown length that are remembered as too long.
const MISFITS: usize = 1024;

#[derive(Debug, Clone)]
pub struct Options {
    pub dir: PathBuf,
    pub size: CacheSize,
    /// Bytes of small hot objects (and weight of open files) kept in memory.
    pub memory_size: u64,
    /// Most files that hot objects may hold open.
    pub open_files: u64,
    pub clock: Clock,
}

/// The store. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    files: Files,
    index: Index,
    hot: quick_cache::sync::Cache<KeyHash, Arc<Hot>, Weigh>,
    touched: Mutex<HashMap<KeyHash, Arc<Entry>>>,
    /// Sending never blocks: who sends may hold a lock that the writer needs.
    changes: Mutex<Option<Sender<Change>>>,
    writer: Mutex<Option<JoinHandle<bool>>>,
    scrubber: Mutex<Option<Worker<()>>>,
    evictor: Mutex<Option<Worker<()>>>,
    /// Held while what look-ups see changes, so that a removal is not overtaken by what was read before it.
    order: Mutex<()>,
    /// Entries that look-ups have come to see since the start.
    revealed: AtomicU64,
    evicting: Mutex<()>,
    growing_bytes: AtomicU64,
    /// Bytes that others have under the store's folder.
    aside_bytes: AtomicU64,
    partials: Mutex<Partials>,
    /// Bodies of unknown length that did not fit, and how much of them had come.
    misfits: quick_cache::sync::Cache<KeyHash, u64>,
    /// An object may be stored again while the last trace of it is being deleted.
    naming: Mutex<()>,
    /// Objects on their way to the disk.
    published: Mutex<Option<Worker<Published>>>,
    size: CacheSize,
    /// Most that the machine permits, whatever was set.
    size_max: u64,
    place: RwLock<Place>,
    degraded: Mutex<Option<String>>,
    evictions: AtomicU64,
    large: Large,
    scanning: AtomicBool,
    /// Held while the folder is read.
    reading: Mutex<()>,
    /// The loss of the index since which it has been filled again.
    filled: AtomicU64,
    watcher: OnceLock<Arc<dyn Watcher>>,
    clock: Clock,
    /// Held as long as the store is open: one process a folder.
    lock: Mutex<File>,
}

/// A thread, and what is for it to do. It ends when nothing more can come.
struct Worker<T> {
    queue: SyncSender<T>,
    thread: JoinHandle<()>,
}

impl<T: Send + 'static> Worker<T> {
    fn start(name: &str, most: usize, run: impl FnOnce(&Receiver<T>) + Send + 'static) -> Result<Self, Fault> {
        let (queue, received) = sync_channel(most);
        Ok(Self { queue, thread: start_thread(name, move || run(&received))? })
    }

    /// Waits until all is done.
    fn end(self) {
        drop(self.queue);
        let _ = self.thread.join();
    }
}

fn start_thread<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fault> {
    let started = std::thread::Builder::new().name(name.into()).spawn(run);
    started.map_err(|e| Fault::internal(format!("cannot start the cache thread `{name}`: {e}")))
}

/// For `status`.
#[derive(Debug, Clone, Serialize)]
pub struct Usage {
    pub objects: u64,
    pub bytes: u64,
    pub limit_bytes: u64,
    pub evictions: u64,
    /// Why nothing is being stored, or not all that is stored is found, if so.
    pub degraded: Option<String>,
}

impl Store {
    /// Opens or makes the store. A damaged index is rebuilt behind the scenes from what lies beside the objects.
    pub fn open(options: Options) -> Result<Self, Fault> {
        let files = Files::create(&options.dir)?;
        let lock = lock(&files)?;
        let clean = std::fs::remove_file(files.path("clean")).is_ok();
        let path = files.path("index.redb");
        let had_index = path.exists();
        let index = Index::open(&path, options.clock.clone())?;
        let (changes, queue) = channel();
        // Before anything is downloaded: a file of a download that has just begun looks like one that is of no use.
        let partials = Partials::open(&files);
        let memory = limits::memory();
        let memory_size = options.memory_size.min(memory / HOT_PART);
        let open_file = (memory_size / options.open_files.max(1)).max(OPEN_FILE_WEIGHT);
        if disk::maps_files(files.root()).is_ok_and(|maps| !maps) {
            tracing::warn!(
                "the file system of {} does not support memory mapping; reading files instead, which uses more \
                 CPU time",
                files.root().display()
            );
        }
        let store = Self(Arc::new(Inner {
            files,
            index,
            hot: quick_cache::sync::Cache::with_weighter(4096, memory_size, Weigh { open_file }),
            touched: Mutex::default(),
            changes: Mutex::new(Some(changes)),
            writer: Mutex::default(),
            scrubber: Mutex::default(),
            evictor: Mutex::default(),
            order: Mutex::default(),
            revealed: AtomicU64::new(0),
            evicting: Mutex::default(),
            growing_bytes: AtomicU64::new(0),
            aside_bytes: AtomicU64::new(0),
            partials: Mutex::new(partials),
            misfits: quick_cache::sync::Cache::new(MISFITS),
            naming: Mutex::default(),
            published: Mutex::default(),
            size: options.size,
            size_max: if disk::is_in_memory(&options.dir) { memory / 2 } else { u64::MAX },
            place: RwLock::new(Place::of(&options.dir)),
            degraded: Mutex::default(),
            evictions: AtomicU64::new(0),
            large: Large::default(),
            scanning: AtomicBool::new(!clean || !had_index),
            reading: Mutex::default(),
            filled: AtomicU64::new(0),
            watcher: OnceLock::new(),
            clock: options.clock,
            lock: Mutex::new(lock),
        }));
        store.sweep_leftovers();
        let weak = || Arc::downgrade(&store.0);
        let inner = weak();
        *store.0.writer.lock() = Some(start_thread("index", move || writer::run(&inner, &queue))?);
        *store.0.published.lock() = Some(Worker::start("sync", durable::WAITING_MAX, durable::run)?);
        let inner = weak();
        *store.0.scrubber.lock() = Some(Worker::start("scrub", 0, move |stop| scrub::run(&inner, stop))?);
        let inner = weak();
        *store.0.evictor.lock() = Some(Worker::start("evict", 1, move |calls| room::run(&inner, calls))?);
        // The limit may have been lowered.
        store.evict_behind();
        Ok(store)
    }

    /// Is anything left of an earlier download of this key?
    pub fn has_partial(&self, key: &KeyHash) -> bool {
        self.partials().contains(key)
    }

    fn partials(&self) -> MutexGuard<'_, Partials> {
        self.0.partials.lock()
    }

    /// Returns the remains of an earlier download of this key. Blocks.
    pub fn take_up(&self, key: KeyHash) -> Option<Arc<Growing>> {
        Growing::take_up(self, key)
    }

    pub fn usage(&self) -> Usage {
        Usage {
            objects: self.0.index.objects(),
            bytes: self.movable_bytes() + self.unmovable_bytes(),
            limit_bytes: self.limit_bytes(),
            evictions: self.0.evictions.load(Ordering::Relaxed),
            degraded: self.degraded().clone().or_else(|| self.is_index_lost().then(|| INDEX_LOST.to_owned())),
        }
    }

    /// Returns the shares of the room, in bytes.
    pub fn shares(&self) -> Vec<(Share, u64)> {
        self.0.index.shares()
    }

    /// Writes what is pending and marks the stop as clean. Blocks.
    pub fn close(&self) {
        // Not while the locks are held: a thread looks whether it is to go on.
        let (scrubber, evictor) = (self.0.scrubber.lock().take(), self.0.evictor.lock().take());
        [scrubber, evictor].into_iter().flatten().for_each(Worker::end);
        let published = self.0.published.lock().take();
        published.into_iter().for_each(Worker::end);
        drop(self.changes().take());
        let writer = self.0.writer.lock().take();
        let written = writer.is_none_or(|thread| thread.join().unwrap_or(false));
        if written && !self.0.scanning.load(Ordering::Relaxed) && !self.is_index_lost() {
            let _ = self.0.files.write_whole(&self.0.files.path("clean"), b"");
        }
    }

    fn files(&self) -> &Files {
        &self.0.files
    }

    fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Hands over what look-ups see to be synced and entered in the index. Where the disk has no time for that, it is entered at once: should
    /// a power cut take its bytes, that is noticed before anybody gets them.
    fn make_durable(&self, growing: Arc<Growing>, entry: Arc<Entry>) {
        let published = self.0.published.lock().as_ref().map(|worker| worker.queue.clone());
        match published.map(|published| published.try_send((growing, entry))) {
            Some(Err(TrySendError::Full((_, entry)))) => self.put_or_delete(&entry),
            Some(_) => {}
            None => {
                // The store has been closed: the next start has to look for it.
                self.0.scanning.store(true, Ordering::Relaxed);
                let _ = std::fs::remove_file(self.0.files.path("clean"));
            }
        }
    }
}

fn lock(files: &Files) -> Result<File, Fault> {
    let path = files.path("lock");
    let file = File::create(&path).map_err(|e| Fault::disk(path.display(), &e))?;
    let locked = rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    may_be_used(locked, files.root()).map(|()| file)
}

fn may_be_used(locked: rustix::io::Result<()>, folder: &Path) -> Result<(), Fault> {
    let folder = folder.display();
    match locked {
        Ok(()) => Ok(()),
        Err(Errno::WOULDBLOCK) => Err(Fault::internal(format!(
            "another imirror process is using the cache directory {folder}. Stop that process, or set a \
             different `cache_dir` for this node"
        ))),
        // A file system without locks is no reason not to serve.
        Err(error) => {
            tracing::warn!("cannot lock {folder} ({error}). Make sure that no other imirror process is using it");
            Ok(())
        }
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    tasks::blocking(name, work).await.unwrap_or_else(|panic| Err(Fault::internal(panic.to_string())))
}
