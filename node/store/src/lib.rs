//! The on-disk cache: immutable objects named by their BLAKE3 hash, and an index that maps keys to objects.
//!
//! The store is independent of the HTTP server, peers and the site. It serves only bytes that have been verified
//! against their hash since the process started. An object that fails verification is treated as missing.
//!
//! # The life cycle of an object
//!
//! The locks that each step takes are shown in parentheses.
//!
//! 1. [`Store::begin_download`] frees and reserves disk space for a download (`eviction_lock`).
//! 2. One writer at a time writes the data (`writable`). The file is created when the second chunk arrives
//!    (`creation_lock`, `partial_dir_lock`).
//! 3. The content is hashed as it arrives (`hashing`). The final hash becomes the object's name.
//! 4. [`PartialObject::commit_to_cache`] renames the file. Meanwhile, no other thread can delete an object with that
//!    hash (`object_files_lock`) or start a download of the same key (`partial_dir_lock`). The entry then becomes visible to
//!    lookups (`entry_lock`).
//! 5. The index writer thread gathers a batch of entries, and syncs their objects to disk.
//! 6. That thread writes the entries to the index (`commit_lock`) and deletes the replaced files (`object_files_lock`).
//! 7. A requested object is opened, verified and kept open (`entry_lock`).
//! 8. Removal and eviction hide the entry from lookups (`entry_lock`), remove it from the index (`commit_lock`), and
//!    delete its files unless they are in use again (`object_files_lock`).
//!
//! # Lock order
//!
//! A thread that holds a lock can take only locks that come later in this order:
//!
//! `scan_lock` < `writable` < `hashing` < `location` < `eviction_lock` < `creation_lock` < `object_files_lock` <
//! `partial_dir_lock` < `entry_lock` < `commit_lock`
//!
//! All other locks come last. They are held briefly, never during disk I/O, and no further lock is taken while they are held.
//!
//! # Order of the node's pools
//!
//! No job may wait for a resource that jobs of its own kind can exhaust. The holder of a resource therefore waits only for
//! those in later rows, or else has a deadline after which it continues without the resource.
//!
//! | resource | holder | the holder waits for | when none is left |
//! |---|---|---|---|
//! | client connections (`server/src/connection_limit.rs`) | a client | anything below | 503 after a short wait |
//! | read-ahead slots (`proxy/src/read_ahead.rs`) | a pipelined request | its fetch | the request starts when it is due |
//! | the locks of a revalidation, an index load and a mirror list (`snapshots/`, `mirror_lists/`) | the first request | a fetch of the node, which needs no download slot | others wait for the same result |
//! | download slots (`fetch/src/download/slots.rs`) | a fetch, and then its download | its source, and the writers | 503 at once |
//! | download leases, and streams to a peer (`cluster/`) | a fetch or a download | upstream, or a peer's download | the next source, after a deadline |
//! | lanes at a host, and then at the parent proxy (`upstream/src/limits/`) | a request and its body | upstream, and the writers | a queue for each client |
//! | name lookups, signature checks and the patching of an index | a blocking thread | the resolver, the CPU or the disk | a queue |
//! | the places for syncing and resuming (`run_long_job`) | a download or its hashing job, without a thread | a disk job | a queue |
//! | the threads of the [writers](Store::writers) | one poll of a download or of its hashing job | the locks above, and the disk | a queue, or no caching if [stalled](Store::stall_fault) |
//! | the places for [disk jobs](tasks::run_disk_job) | a lookup, a read or another single call | the locks above, and the disk | a queue |
//! | the locks above | a thread of the previous two rows, or of the store | the disk, and the index writer thread | a queue |
//!
//! A miss also waits for its turn on the serving threads (`os/turns.rs`), but a turn is not held.
//!
//! The writers and the disk jobs are separate, so a hit from the disk does not queue behind downloads. Together they leave
//! much of the runtime's blocking pool free. The threads that serve clients take none of the locks above, which debug builds
//! check, so hits from memory and the health check work while the disk has stalled. The queues of the access log and of the
//! messages to a peer never make their sender wait.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod admission;
mod blob;
mod blocks;
mod capacity;
mod changes;
mod durable;
mod eviction;
mod files;
mod filter;
mod hashing;
mod hot;
mod index;
mod large;
mod lazy_file;
mod leftovers;
mod listings;
mod location;
mod lookup;
mod names;
mod object;
mod ownership;
mod partial;
mod private;
mod ranges;
mod refill;
mod removal;
mod scrub;
mod summaries;
#[cfg(test)]
mod tests;
mod walk;
mod writer;

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use rustix::io::Errno;
use serde::Serialize;
use tokio::sync::Semaphore;

pub use admission::WritePurpose;
pub use blob::{Blob, VerifiedBytesLocation};
pub use blocks::BlockHashes;
pub use changes::StoreObserver;
pub use eviction::TIME_UNTIL_DEAD;
pub use hashing::DigestHasher;
pub use hot::HotObject;
pub(crate) use index::DiskUsageCategory;
pub use object::{CacheEntry, CachedResponseHead, NewObjectMetadata, ObjectId};
pub use partial::{BYTES_PER_WRITE_MAX, PartialObject};
pub use summaries::EntrySummary;
pub use walk::VerifyReport;

use files::CacheFiles;
use hot::{HotObjectMemoryWeighter, OPEN_FILE_OVERHEAD_BYTES_MIN};
use imirror_base::config::CacheSize;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_base::os::disk::{self, DiskSpace};
use imirror_base::os::workers::WorkerPool;
use imirror_base::os::{limits, tasks};
use imirror_content::KeyHash;
use index::{Index, IndexChange};
use large::LargeObjects;
use leftovers::PartialDownloadFiles;
use location::CacheDirDevice;
use refill::INDEX_REBUILD_MESSAGE;

/// Objects that are kept open (hot objects) use at most the node's memory limit divided by this number, regardless of
/// the configuration.
const RAM_TO_HOT_CACHE_RATIO: u64 = 4;

/// Maximum number of remembered downloads that had no known length and turned out not to fit in the cache.
const REMEMBERED_OVERSIZED_DOWNLOADS_MAX: usize = 1024;

/// Maximum number of remembered files that were served without being cached.
const REMEMBERED_PASSED_ON_FILES_MAX: usize = 16 * 1024;

/// Maximum number of threads that write and hash downloads. The pool uses fewer while the serving threads need the CPU.
const WRITER_THREADS_MAX: usize = 8;

/// The store counts as stalled while one step of a writer has taken this long. Writers sync no file, so a disk that is only
/// busy needs much less, and apt and dnf have waited only a third of their timeout by then.
const STALL_TIME_MIN: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct StoreOptions {
    pub dir: PathBuf,
    pub size: CacheSize,
    /// The memory budget for objects that are kept open, in bytes. It covers the content of small objects, and a fixed
    /// charge for each open file.
    pub memory_size: u64,
    /// Maximum number of cached files that the store keeps open for later requests.
    pub open_files: u64,
    pub clock: Clock,
}

/// A handle to the on-disk cache. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<StoreInner>);

struct StoreInner {
    files: CacheFiles,
    index: Index,
    hot: quick_cache::sync::Cache<KeyHash, Arc<HotObject>, HotObjectMemoryWeighter>,
    unwritten_hit_stats: Mutex<HashMap<KeyHash, Arc<CacheEntry>>>,
    unlisted: listings::UnlistedPackages,
    /// The queue of changes for the index writer thread. It is unbounded because a sender may hold a lock that the
    /// writer thread needs.
    changes: Mutex<Option<Sender<IndexChange>>>,
    writer: Mutex<Option<JoinHandle<bool>>>,
    scrubber: Mutex<Option<WorkerThread>>,
    evictor: Mutex<Option<WorkerThread>>,
    /// Held while an index change is made visible to lookups. It prevents a thread that read an entry earlier from
    /// restoring the entry after it has been removed.
    entry_lock: Mutex<()>,
    /// Number of index entries that have been added or replaced since the store was opened.
    insertion_count: AtomicU64,
    eviction_lock: Mutex<()>,
    reserved_bytes: AtomicU64,
    /// Bytes that are reserved for temporary files.
    temporary_bytes: AtomicU64,
    /// Bytes that other parts of imirror store under the cache directory, such as parsed package indexes.
    external_bytes_stored: AtomicU64,
    /// Links a main store and its private store, in one direction each.
    private_store: OnceLock<Store>,
    main_store: OnceLock<Weak<StoreInner>>,
    partials: Mutex<PartialDownloadFiles>,
    /// Held while files under `partial/` are created, renamed or deleted.
    partial_dir_lock: Mutex<()>,
    writers: WorkerPool,
    /// The latest measurement, for callers that must not wait for the disk.
    disk_space: Mutex<DiskSpace>,
    /// Downloads of unknown length that did not fit, with the number of bytes that they tried to reserve.
    oversized: quick_cache::sync::Cache<KeyHash, u64>,
    /// The keys for which a temporary file was requested.
    passed_on: quick_cache::sync::Cache<KeyHash, ()>,
    /// Held while object files are added or deleted. It prevents a new download from being committed to the cache while
    /// the files of an old object with the same hash are being deleted.
    object_files_lock: Mutex<()>,
    size: CacheSize,
    /// Upper bound on the cache size, regardless of the configuration: half of the memory on a tmpfs, and unlimited on
    /// other file systems.
    size_max: u64,
    location: RwLock<CacheDirDevice>,
    disk_problem: Mutex<Option<String>>,
    evictions: AtomicU64,
    evicted_bytes: AtomicU64,
    evicted_in_use_bytes: AtomicU64,
    /// Whether the index writer thread must write a batch, even an empty one, to make evictions durable.
    has_unsynced_evictions: AtomicBool,
    large: LargeObjects,
    needs_scan: AtomicBool,
    /// Held while the cache directory is being scanned.
    scan_lock: Mutex<()>,
    /// How many times the index file had been lost when the last completed index rebuild started. If
    /// `Index::replacement_count` is now different, the index was lost again and needs another rebuild.
    rebuilt_replacements: AtomicU64,
    observer: OnceLock<Arc<dyn StoreObserver>>,
    clock: Clock,
    /// The lock file, which keeps other processes from using the cache directory while the store is open.
    lock: Mutex<Option<File>>,
}

/// A background thread and its queue of wake-ups. The thread exits when the queue is closed.
struct WorkerThread {
    queue: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl WorkerThread {
    fn start(name: &str, capacity: usize, run: impl FnOnce(&Receiver<()>) + Send + 'static) -> Result<Self, Fault> {
        let (queue, received) = sync_channel(capacity);
        Ok(Self { queue, thread: start_thread(name, move || run(&received))? })
    }

    /// Closes the queue and waits for the thread to finish.
    fn stop(self) {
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

/// Cache statistics for `imirror status`.
#[derive(Debug, Clone, Serialize)]
pub struct StoreUsage {
    pub objects: u64,
    pub bytes: u64,
    pub limit_bytes: u64,
    /// The number of objects evicted since the store was opened.
    pub evictions: u64,
    /// The total size of the objects evicted since the store was opened.
    pub evicted_bytes: u64,
    /// The part of `evicted_bytes` that was requested in the week before its eviction, and was neither replaced nor spare.
    pub evicted_in_use_bytes: u64,
    /// The reason why new files are not being cached, or why cached files may not be found.
    pub degraded: Option<String>,
}

impl Store {
    /// Opens or creates the store. A damaged index is rebuilt in the background from the `.entry` files next to the
    /// objects. On a read-only file system, the store serves its objects and reports a disk problem.
    pub fn open(options: StoreOptions) -> Result<Self, Fault> {
        let (files, read_only_fault) = match CacheFiles::create(&options.dir) {
            Ok(files) => (files, None),
            Err(fault) => match CacheFiles::on_read_only_file_system(&options.dir) {
                Some(files) => (files, Some(fault)),
                None => return Err(fault),
            },
        };
        let is_read_only = read_only_fault.is_some();
        let lock = if is_read_only { lock_read_only_cache_dir(&files)? } else { Some(lock_cache_dir(&files)?) };
        let clean = std::fs::remove_file(files.path("clean")).is_ok();
        let path = files.path("index.redb");
        let had_index = path.exists();
        let index = if is_read_only {
            Index::open_read_only(&path, files.has_current_format(), options.clock.clone())?
        } else {
            Index::open(&path, options.clock.clone())?
        };
        let (changes, queue) = channel();
        // Scan `partial/` before any download starts. The scan deletes every partial file that has no resume journal,
        // so it would also delete the file of a download that had just started.
        let partials = PartialDownloadFiles::open(&files);
        let memory = limits::memory_limit();
        let memory_size = options.memory_size.min(memory / RAM_TO_HOT_CACHE_RATIO);
        let open_file = (memory_size / options.open_files.max(1)).max(OPEN_FILE_OVERHEAD_BYTES_MIN);
        if disk::supports_mmap(files.cache_dir()).is_ok_and(|is_supported| !is_supported) {
            tracing::warn!(
                "the file system of {} does not support memory mapping; reading files instead, which uses more \
                 CPU time",
                files.cache_dir().display()
            );
        }
        let store = Self(Arc::new(StoreInner {
            files,
            index,
            hot: quick_cache::sync::Cache::with_weighter(4096, memory_size, HotObjectMemoryWeighter { open_file }),
            unwritten_hit_stats: Mutex::default(),
            unlisted: listings::UnlistedPackages::default(),
            changes: Mutex::new(Some(changes)),
            writer: Mutex::default(),
            scrubber: Mutex::default(),
            evictor: Mutex::default(),
            entry_lock: Mutex::default(),
            insertion_count: AtomicU64::new(0),
            eviction_lock: Mutex::default(),
            reserved_bytes: AtomicU64::new(0),
            temporary_bytes: AtomicU64::new(0),
            external_bytes_stored: AtomicU64::new(0),
            private_store: OnceLock::new(),
            main_store: OnceLock::new(),
            partials: Mutex::new(partials),
            partial_dir_lock: Mutex::default(),
            writers: WorkerPool::new(WRITER_THREADS_MAX),
            disk_space: Mutex::new(disk::disk_space(&options.dir).unwrap_or_default()),
            oversized: quick_cache::sync::Cache::new(REMEMBERED_OVERSIZED_DOWNLOADS_MAX),
            passed_on: quick_cache::sync::Cache::new(REMEMBERED_PASSED_ON_FILES_MAX),
            object_files_lock: Mutex::default(),
            size: options.size,
            size_max: if disk::is_on_tmpfs(&options.dir) { memory / 2 } else { u64::MAX },
            location: RwLock::new(CacheDirDevice::of_directory(&options.dir)),
            disk_problem: Mutex::default(),
            evictions: AtomicU64::new(0),
            evicted_bytes: AtomicU64::new(0),
            evicted_in_use_bytes: AtomicU64::new(0),
            has_unsynced_evictions: AtomicBool::new(false),
            large: LargeObjects::default(),
            needs_scan: AtomicBool::new(!clean || !had_index),
            scan_lock: Mutex::default(),
            rebuilt_replacements: AtomicU64::new(0),
            observer: OnceLock::new(),
            clock: options.clock,
            lock: Mutex::new(lock),
        }));
        store.record_write_result(read_only_fault.as_ref());
        store.delete_expired_suspended_downloads();
        let weak = || Arc::downgrade(&store.0);
        let inner = weak();
        let clock = store.clock().clone();
        *store.0.writer.lock() = Some(start_thread("index", move || writer::run_index_writer(&inner, &queue, &clock))?);
        let inner = weak();
        *store.0.scrubber.lock() =
            Some(WorkerThread::start("scrub", 0, move |stop| scrub::run_scrubber(&inner, stop))?);
        let inner = weak();
        *store.0.evictor.lock() =
            Some(WorkerThread::start("evict", 1, move |wakeups| capacity::run_eviction_worker(&inner, wakeups))?);
        // Start an eviction, because the cache size limit may have been lowered since the node last ran.
        store.evict_in_background();
        Ok(store)
    }

    /// Returns whether an interrupted download for `key` left a journal file, from which it may be resumed.
    pub fn has_resumable_download(&self, key: &KeyHash) -> bool {
        self.lock_partial_files().has_journal(key)
    }

    fn lock_partial_files(&self) -> MutexGuard<'_, PartialDownloadFiles> {
        self.0.partials.lock()
    }

    fn lock_partial_dir(&self) -> MutexGuard<'_, ()> {
        tasks::assert_may_wait_for_disk();
        self.0.partial_dir_lock.lock()
    }

    /// Returns the pool in which downloads run, so that they can write to the store between their awaits.
    pub fn writers(&self) -> &WorkerPool {
        &self.0.writers
    }

    /// Returns an error while a writer is stuck. A new download would probably get stuck too.
    pub fn stall_fault(&self) -> Option<Fault> {
        let detail = "writes to the cache have stalled, so new files are served without being cached. Check the disk";
        let is_stalled = self.0.writers.longest_running_poll() >= STALL_TIME_MIN;
        is_stalled.then(|| Fault::new(Cause::Disk { detail: detail.into() }))
    }

    /// Resumes an interrupted download of this key, if its data is intact. Blocks the calling thread.
    pub fn resume_download(&self, key: KeyHash) -> Option<Arc<PartialObject>> {
        PartialObject::resume(self, key)
    }

    /// Does not access the disk.
    pub fn usage(&self) -> StoreUsage {
        StoreUsage {
            objects: self.0.index.object_count(),
            bytes: self.content_bytes() + self.unevictable_bytes(),
            limit_bytes: self.size_limit_bytes(),
            evictions: self.0.evictions.load(Ordering::Relaxed),
            evicted_bytes: self.0.evicted_bytes.load(Ordering::Relaxed),
            evicted_in_use_bytes: self.0.evicted_in_use_bytes.load(Ordering::Relaxed),
            degraded: self.disk_problem().or_else(|| self.is_index_lost().then(|| INDEX_REBUILD_MESSAGE.to_owned())),
        }
    }

    /// Returns the disk usage of each content type, in bytes.
    pub fn usage_by_category(&self) -> Vec<(DiskUsageCategory, u64)> {
        self.0.index.usage_by_category()
    }

    /// Stops the background threads, writes the remaining changes to the index, and records a clean shutdown. Blocks
    /// the calling thread.
    pub fn close(&self) {
        if let Some(private) = self.0.private_store.get() {
            private.close();
        }
        // Release the `scrubber` and `evictor` locks before joining the threads. The eviction thread takes the
        // `evictor` lock to check whether to continue, and would otherwise deadlock.
        let scrubber = self.0.scrubber.lock().take();
        let evictor = self.0.evictor.lock().take();
        [scrubber, evictor].into_iter().flatten().for_each(WorkerThread::stop);
        drop(self.lock_change_queue().take());
        self.hurry_index_writer();
        let writer = self.0.writer.lock().take();
        let written = writer.is_none_or(|thread| thread.join().unwrap_or(false));
        if written && !self.0.needs_scan.load(Ordering::Relaxed) && !self.is_index_lost() {
            let _ = self.0.files.write_atomically(&self.0.files.path("clean"), b"");
        }
    }

    fn files(&self) -> &CacheFiles {
        &self.0.files
    }

    fn clock(&self) -> &Clock {
        &self.0.clock
    }
}

fn lock_cache_dir(files: &CacheFiles) -> Result<File, Fault> {
    let path = files.path("lock");
    let file = File::create(&path).map_err(|e| Fault::from_disk_error(path.display(), &e))?;
    take_lock(file, files)
}

/// Locks the cache directory if it has a lock file. Another process can have a writable mount of the same directory.
fn lock_read_only_cache_dir(files: &CacheFiles) -> Result<Option<File>, Fault> {
    File::open(files.path("lock")).ok().map(|file| take_lock(file, files)).transpose()
}

fn take_lock(file: File, files: &CacheFiles) -> Result<File, Fault> {
    let locked = rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    check_cache_dir_lock_result(locked, files.cache_dir()).map(|()| file)
}

fn check_cache_dir_lock_result(locked: rustix::io::Result<()>, dir: &Path) -> Result<(), Fault> {
    let dir = dir.display();
    match locked {
        Ok(()) => Ok(()),
        Err(Errno::WOULDBLOCK) => Err(Fault::internal(format!(
            "another imirror process is using the cache directory {dir}. Stop that process, or set a \
             different `cache_dir` for this node"
        ))),
        // Some file systems do not support `flock`. Use the cache directory without the lock in that case.
        Err(error) => {
            tracing::warn!(
                "cannot lock the cache directory {dir} ({error}). Make sure that no other imirror process is \
                 using it"
            );
            Ok(())
        }
    }
}

/// Like [`run_blocking`], for a download's work that can take long on a healthy disk, such as syncing its file. Only a few
/// such jobs run at once, so that they leave the other places to hits.
pub async fn run_long_job<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    static PLACES: Semaphore = Semaphore::const_new(32);
    // Acquiring cannot fail, because the semaphore is never closed.
    let _place = PLACES.acquire().await;
    run_blocking(name, work).await
}

pub async fn run_blocking<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    tasks::run_disk_job(name, work).await.unwrap_or_else(|panic| Err(Fault::internal(panic.to_string())))
}
