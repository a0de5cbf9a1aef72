//! Tests of the whole store, and helpers for the tests of its submodules.

use std::time::Duration;

use imirror_base::fault::Cause;
use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_content::family::ContentClass;
use tempfile::TempDir;

use super::*;
use changes::{INDEX_CHANGES_PER_BATCH_MAX, UNWRITTEN_INDEX_CHANGES_MAX};

pub(super) fn example_store_options(dir: &TempDir, clock: &Clock) -> StoreOptions {
    let size = CacheSize::Bytes(64 << 20);
    StoreOptions { dir: dir.path().to_owned(), size, memory_size: 1 << 20, open_files: 100, clock: clock.clone() }
}

/// Opens a store with a clock that only the test advances.
pub(super) fn open_store_in(dir: &TempDir) -> (Store, Clock) {
    let clock = Clock::manual(Timestamp(1_000_000_000_000));
    (Store::open(example_store_options(dir, &clock)).unwrap(), clock)
}

pub(super) fn example_metadata(url: &str, total: Option<u64>) -> NewObjectMetadata {
    let url = Url::parse(url).unwrap();
    let head = CachedResponseHead { status: http::StatusCode::OK, headers: http::HeaderMap::new() };
    NewObjectMetadata {
        key: url.key_hash(),
        url,
        class: ContentClass::Package,
        head,
        total,
        digest: None,
        confirmed_at: None,
    }
}

/// Returns a complete download that has not been committed to the cache yet.
fn download_without_committing(store: &Store, url: &str, content: &[u8]) -> Arc<PartialObject> {
    let partial =
        store.begin_download(example_metadata(url, Some(content.len() as u64)), WritePurpose::Needed).unwrap();
    partial.append(content).unwrap();
    partial.hash_received_blocks().unwrap();
    partial.finish_and_verify_hashes(content.len() as u64).unwrap();
    partial
}

/// Stores `content` under `url`.
pub(super) async fn cache_content(store: &Store, url: &str, content: &[u8]) -> Arc<CacheEntry> {
    download_without_committing(store, url, content).commit_to_cache().unwrap()
}

pub(super) fn key_of_url(url: &str) -> KeyHash {
    Url::parse(url).unwrap().key_hash()
}

/// Changes a byte of a stored object, as a failing disk would.
pub(super) fn corrupt_cached_byte(store: &Store, url: &str, at: u64) {
    use std::os::unix::fs::FileExt;
    let entry = store.0.index.look_up(&key_of_url(url)).unwrap().unwrap();
    let file = File::options().read(true).write(true).open(store.0.files.object_path(&entry.object)).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[!byte[0]], at).unwrap();
}

const URL_A: &str = "http://example.org/a";
const URL_B: &str = "http://example.org/b";

/// Runs `work` while no change reaches the index writer thread, as if the disk were busy. Returns the result and the
/// withheld changes.
fn without_index_writer<T>(store: &Store, work: impl FnOnce() -> T) -> (T, Vec<IndexChange>) {
    let (queue, withheld) = channel();
    let writer = store.lock_change_queue().replace(queue);
    let result = work();
    *store.lock_change_queue() = writer;
    (result, withheld.try_iter().collect())
}

/// Stores `content` under `url`, but keeps the entry out of the on-disk index.
fn cache_without_indexing(store: &Store, url: &str, content: &[u8]) -> Arc<CacheEntry> {
    without_index_writer(store, || download_without_committing(store, url, content).commit_to_cache().unwrap()).0
}

/// Waits for the index writer thread, however slow the disk is.
pub(super) fn wait_until_indexed(store: &Store) {
    while store.0.index.has_pending_entries() {
        store.yield_to_index_writer();
    }
}

/// Callers rely on an unchanged `entry_insertion_count` to know that a missing entry is still missing.
#[tokio::test]
async fn insertion_count_changes_whenever_an_entry_is_added() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let mut before = store.entry_insertion_count();
    let mut has_changed =
        || std::mem::replace(&mut before, store.entry_insertion_count()) != store.entry_insertion_count();
    assert!(store.lookup(key_of_url(URL_A)).await.unwrap().is_none() && !has_changed());
    let partial = store.begin_download(example_metadata(URL_A, Some(10)), WritePurpose::Needed).unwrap();
    partial.append(&[1; 10]).unwrap();
    partial.finish_and_verify_hashes(10).unwrap();
    assert!(
        store.lookup(key_of_url(URL_A)).await.unwrap().is_none() && !has_changed(),
        "the object is not published yet"
    );
    let entry = partial.commit_to_cache().unwrap();
    assert!(has_changed());
    store.add_key_for_object(&entry, key_of_url(URL_B), Url::parse(URL_B).unwrap()).await.unwrap();
    assert!(has_changed());
    wait_until_indexed(&store);
    assert!(store.lookup(key_of_url(URL_B)).await.unwrap().is_some() && !has_changed());
    drop(partial);
    drop(store);
    let (store, _) = open_store_in(&dir);
    assert!(
        store.lookup(key_of_url(URL_A)).await.unwrap().is_some() && store.entry_insertion_count() == 0,
        "objects found at startup are not counted"
    );
}

#[tokio::test]
async fn usage_statistics_are_written_before_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    for url in [URL_A, URL_B] {
        cache_content(&store, url, &[7; 1000]).await;
    }
    wait_until_indexed(&store);
    let on_disk = |url: &str| store.0.index.look_up(&key_of_url(url)).unwrap().unwrap();
    for _ in 0..10 {
        clock.advance(Duration::from_secs(61));
        store.record_repeated_hit(&store.lookup_open_object(&key_of_url(URL_A)).unwrap().entry, clock.now());
    }
    let entry = store.lookup(key_of_url(URL_B)).await.unwrap().unwrap();
    store.mark_revalidated(&entry);
    assert_eq!(on_disk(URL_A).use_count(), 1, "the use count has not been flushed yet");
    store.write_hit_stats();
    assert_eq!((on_disk(URL_A).use_count(), on_disk(URL_A).last_used_at()), (11, clock.now()));
    assert_eq!(on_disk(URL_B).revalidated_at(), clock.now());
    // `record_repeated_hit` does not queue an entry again while it is in constant use, but its use count is still
    // written to the index.
    store.record_repeated_hit(&store.lookup_open_object(&key_of_url(URL_A)).unwrap().entry, clock.now());
    store.write_hit_stats();
    assert_eq!(on_disk(URL_A).use_count(), 12);
    // After a minute without hits, an entry's use count is no longer rewritten to the index. Writing a use count also
    // does not restore an entry that has been removed.
    clock.advance(Duration::from_secs(61));
    store.write_hit_stats();
    assert!(store.lock_unwritten_hit_stats().is_empty());
    store.record_repeated_hit(&store.lookup_open_object(&key_of_url(URL_A)).unwrap().entry, clock.now());
    store.0.index.commit(&[IndexChange::Remove(key_of_url(URL_A))]).unwrap();
    store.write_hit_stats();
    assert!(store.0.index.look_up(&key_of_url(URL_A)).unwrap().is_none());
    assert_eq!(store.usage().objects, 1);
}

#[tokio::test]
async fn future_revalidation_time_is_reset() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    cache_content(&store, URL_A, &[1; 10]).await;
    clock.advance(Duration::from_secs(10 * 365 * 24 * 3600));
    cache_content(&store, URL_B, &[2; 10]).await;
    store.close();
    drop(store);
    let (store, clock) = open_store_in(&dir);
    let mut confirmed_at = Vec::new();
    for url in [URL_A, URL_B] {
        confirmed_at.push(store.lookup(key_of_url(url)).await.unwrap().unwrap().revalidated_at());
    }
    assert_eq!(confirmed_at, [clock.now(), Timestamp(0)]);

    store.set_observer(Arc::new(FakePeers(Vec::new())));
    store.report_all_entries_to_observer().unwrap();
    store.close();
    drop(store);
    let (store, clock) = open_store_in(&dir);
    clock.advance(Duration::from_secs(11 * 365 * 24 * 3600));
    let entry = store.lookup(key_of_url(URL_B)).await.unwrap().unwrap();
    assert_eq!(entry.revalidated_at(), Timestamp(0), "the saved time does not count once the clock has reached it");
}

#[tokio::test]
async fn miss_needs_no_disk_access_after_full_index_read() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    assert!(store.0.index.is_definitely_absent(&key_of_url(URL_A)), "the index is empty");
    cache_content(&store, URL_A, b"a").await;
    assert!(
        !store.0.index.is_definitely_absent(&key_of_url(URL_A))
            && store.0.index.is_definitely_absent(&key_of_url(URL_B))
    );
    store.close();
    drop(store);
    let store = Store::open(example_store_options(&dir, &clock)).unwrap();
    assert!(
        !store.0.index.is_definitely_absent(&key_of_url(URL_A))
            && !store.0.index.is_definitely_absent(&key_of_url(URL_B)),
        "the index has not been read yet"
    );
    assert!(
        store.lookup(key_of_url(URL_A)).await.unwrap().is_some()
            && store.lookup(key_of_url(URL_B)).await.unwrap().is_none()
    );
    store.for_each_entry(|_| {}).unwrap();
    assert!(
        store.0.index.is_definitely_absent(&key_of_url(URL_B))
            && !store.0.index.is_definitely_absent(&key_of_url(URL_A))
    );
    assert!(
        store.lookup(key_of_url(URL_A)).await.unwrap().is_some()
            && store.lookup(key_of_url(URL_B)).await.unwrap().is_none()
    );
    cache_content(&store, URL_B, b"b").await;
    assert!(store.lookup(key_of_url(URL_B)).await.unwrap().is_some());
}

#[tokio::test]
async fn download_reserves_space_before_writing() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let first = store.begin_download(example_metadata(URL_A, Some(40 << 20)), WritePurpose::Needed).unwrap();
    let too_large = store.begin_download(example_metadata(URL_B, Some(40 << 20)), WritePurpose::Needed).err().unwrap();
    assert_eq!(too_large.cause, Cause::TooLarge { limit: 24 << 20 });
    // A download of unknown length is allowed to start, and fails only when the cache runs out of space.
    let second = store.begin_download(example_metadata(URL_B, None), WritePurpose::Needed).unwrap();
    let chunk = vec![1; 1 << 20];
    let written = (0..40).find_map(|i| second.append(&chunk).err().map(|fault| (i, fault)));
    let (chunks, fault) = written.unwrap();
    assert!((16..=24).contains(&chunks) && matches!(fault.cause, Cause::TooLarge { .. }), "{chunks} {fault}");
    drop(second);
    assert!(
        store.begin_download(example_metadata(URL_B, None), WritePurpose::Needed).is_err(),
        "the object is now known to be too large"
    );
    drop(first);
    assert!(store.begin_download(example_metadata(URL_B, None), WritePurpose::Needed).is_ok());
    assert!(store.usage().degraded.is_none(), "an oversized object is not a disk failure");
}

#[tokio::test]
async fn download_of_unknown_length_evicts_the_same_for_any_chunk_size() {
    for size in [100_000, 200_000, 300_000, 700_000, 1_000_000, 3_000_000] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        cache_content(&store, URL_A, &vec![7; 1_000_000]).await;
        // After the second download below starts, 59 of the cache's 64 MiB are left. Seven reservations of 8 MiB fit,
        // but an eighth would not fit even if the cached object were evicted.
        let _other = store
            .begin_download(example_metadata("http://example.org/other", Some(4 << 20)), WritePurpose::Needed)
            .unwrap();
        let partial = store.begin_download(example_metadata(URL_B, None), WritePurpose::Needed).unwrap();
        let chunk = vec![1; size as usize];
        let written = (0..).find(|_| partial.append(&chunk).is_err()).unwrap() * size;
        assert!(written <= 56 << 20 && written + size > 56 << 20, "{written} in pieces of {size}");
        assert_eq!(store.usage().evictions, 0, "in pieces of {size}");
    }
}

#[tokio::test]
async fn orphaned_objects_are_removed_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let kept = cache_content(&store, URL_A, &[1; 200_000]).await;
    cache_content(&store, "http://example.org/same", &[1; 200_000]).await;
    let orphan = cache_content(&store, URL_B, &[2; 200_000]).await;
    wait_until_indexed(&store);
    let files = store.0.files.clone();
    // Simulate a crash: the clean shutdown marker is missing, and so is the `.entry` file of one object.
    drop(store);
    std::fs::remove_file(files.entry_file_path(&orphan.object, &orphan.key)).unwrap();
    std::fs::remove_file(files.path("index.redb")).unwrap();
    let store = loop {
        // Retry opening the store, because the threads of the dropped store may still hold the lock on the cache
        // directory.
        match Store::open(example_store_options(&dir, &clock)) {
            Ok(store) => break store,
            Err(_) => std::thread::yield_now(),
        }
    };
    store.reconcile_index_with_files();
    assert!(!files.object_path(&orphan.object).exists() && !files.block_hashes_path(&orphan.object).exists());
    wait_until_indexed(&store);
    assert_eq!(store.usage().objects, 1);
    let entry = store.lookup(key_of_url(URL_A)).await.unwrap().unwrap();
    assert_eq!(entry.object, kept.object);
    assert_eq!(store.open_blob(&entry).await.unwrap().len(), 200_000);
}

#[tokio::test]
async fn object_cached_during_directory_scan_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let entry = cache_content(&store, URL_A, &[1; 200_000]).await;
    let files = &store.0.files;
    let record_path = files.entry_file_path(&entry.object, &entry.key);
    // Simulate a download that is being committed: its `.entry` file exists, and the object file is renamed into place
    // only just before the lock on the object files is released.
    let moved_path = dir.path().join("aside");
    let files_guard = store.lock_object_files();
    std::fs::rename(files.object_path(&entry.object), &moved_path).unwrap();
    std::thread::scope(|scope| {
        let scan = scope.spawn(|| files.for_each_entry_file(|path| store.index_entry_file(path)).unwrap());
        std::fs::rename(&moved_path, files.object_path(&entry.object)).unwrap();
        drop(files_guard);
        scan.join().unwrap();
    });
    assert!(record_path.exists());
    // An object without an `.entry` file is kept if the index needs it, or if the `.entry` file appears before
    // `remove_orphaned_objects` gets the lock.
    let record = std::fs::read(files.entry_file_path(&entry.object, &entry.key)).unwrap();
    std::fs::remove_file(files.entry_file_path(&entry.object, &entry.key)).unwrap();
    files.remove_orphaned_objects(|| (), |object| *object == entry.object).unwrap();
    let arrive = || std::fs::write(files.entry_file_path(&entry.object, &entry.key), &record).unwrap();
    files.remove_orphaned_objects(arrive, |_| false).unwrap();
    assert!(files.object_path(&entry.object).exists());
    std::fs::remove_file(files.object_path(&entry.object)).unwrap();
    files.for_each_entry_file(|path| store.index_entry_file(path)).unwrap();
    assert!(!files.entry_file_path(&entry.object, &entry.key).exists());
}

#[tokio::test]
async fn entry_removed_during_directory_scan_is_not_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let entry = cache_content(&store, URL_A, &[1; 1000]).await;
    let path = store.0.files.entry_file_path(&entry.object, &entry.key);
    let copy = std::fs::read(&path).unwrap();
    let blob = Arc::new(Blob::open(&store.0.files, &entry, store.clock()).unwrap());
    store.remove_entry(&entry);
    store.index_entry_file(&path);
    assert!(store.lookup(entry.key).await.unwrap().is_none());
    // Keeping the removed object open must not restore its index entry.
    store.keep_object_open(&entry, &blob);
    assert!(store.lookup_open_object(&entry.key).is_none() && store.lookup(entry.key).await.unwrap().is_none());
    // The directory scan adds an `.entry` file to the index if the index knows nothing about its key.
    wait_until_indexed(&store);
    let again = cache_content(&store, URL_B, &[1; 1000]).await;
    assert_eq!(again.object, entry.object);
    // Wait for the removal to complete, which includes deleting the `.entry` file.
    while !store.0.index.has_no_entry_or_pending_change(&entry.key) {
        std::thread::yield_now();
    }
    std::fs::write(&path, copy).unwrap();
    store.index_entry_file(&path);
    assert!(store.lookup(entry.key).await.unwrap().is_some());
}

#[tokio::test]
async fn revalidation_does_not_restore_removed_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let mut head = example_metadata(URL_A, None).head;
    head.headers.insert("x-served", http::HeaderValue::from_static("2"));
    let old = cache_content(&store, URL_A, b"old").await;
    let new = cache_content(&store, URL_A, b"new").await;
    let indexed = || store.0.index.look_up(&key_of_url(URL_A)).unwrap();
    store.mark_revalidated_with_head(&old, head.clone()).await;
    assert_eq!(indexed().unwrap().object, new.object);
    store.mark_revalidated_with_head(&new, head.clone()).await;
    assert_eq!(indexed().unwrap().head, head);
    assert!(store.remove(key_of_url(URL_A)).await.unwrap());
    store.mark_revalidated_with_head(&new, head).await;
    assert!(indexed().is_none());
}

#[tokio::test]
async fn object_replaced_during_read_is_not_reported_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let old = cache_content(&store, URL_A, b"old").await;
    let new = cache_content(&store, URL_A, b"new").await;
    let fault = Fault::new(Cause::Corrupt { object: old.object.to_string().into() });
    assert!(!store.remove_if_damaged_blocking(&old, &fault));
    assert_eq!(store.lookup(key_of_url(URL_A)).await.unwrap().unwrap().object, new.object);
    assert!(store.remove_if_damaged_blocking(&new, &fault) && store.lookup(key_of_url(URL_A)).await.unwrap().is_none());
}

#[test]
fn removal_also_removes_object_that_is_being_committed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let entry = Arc::new(CacheEntry::new(&example_metadata(URL_A, Some(1)), ObjectId([1; 32]), 1, clock.now()));
    // Simulate a download that is being committed to the cache: its files are in place, but lookups do not see its
    // entry yet.
    let files_guard = store.lock_object_files();
    let (done, removal) = channel();
    std::thread::scope(|scope| {
        scope.spawn(|| done.send(store.remove_keys(&[entry.key], |_| true).unwrap() > 0));
        assert!(removal.recv_timeout(Duration::from_millis(50)).is_err(), "the removal waits for the lock");
        store.add_entry(&entry, None);
        drop(files_guard);
        assert!(removal.recv().unwrap() && store.0.index.look_up(&entry.key).unwrap().is_none());
    });
}

#[tokio::test]
async fn purge_is_persisted_before_it_returns() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    // Cache two objects: one that is already in the on-disk index, and one that is still waiting for its fsync.
    let indexed = cache_content(&store, URL_A, b"a").await;
    wait_until_indexed(&store);
    let waiting = cache_without_indexing(&store, URL_B, b"b");
    assert_eq!(store.remove_where(vec![indexed.key, waiting.key], |_| true).await.unwrap(), 2);
    for entry in [indexed, waiting] {
        assert!(
            store.0.index.has_no_entry_or_pending_change(&entry.key)
                && !store.0.files.entry_file_path(&entry.object, &entry.key).exists()
        );
    }
}

#[tokio::test]
async fn directory_scan_after_crash_keeps_newer_of_two_versions() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let old = cache_content(&store, URL_A, b"old").await;
    wait_until_indexed(&store);
    let old_path = store.0.files.entry_file_path(&old.object, &old.key);
    let copy = std::fs::read(&old_path).unwrap();
    clock.advance(Duration::from_secs(1));
    let new = cache_without_indexing(&store, URL_A, b"new");
    let indexed = || store.0.index.look_up(&key_of_url(URL_A)).unwrap().unwrap().object;
    // Simulate a crash before the index was written.
    store.0.index.clear_pending_changes(&[IndexChange::Put(new.clone())]);
    assert_eq!(indexed(), old.object);
    store.index_entry_file(&store.0.files.entry_file_path(&new.object, &new.key));
    assert_eq!(indexed(), new.object);
    wait_until_indexed(&store);
    assert!(indexed() == new.object && !old_path.exists());
    // Simulate a crash before the files of the older version were deleted.
    std::fs::write(&old_path, copy).unwrap();
    store.index_entry_file(&old_path);
    assert!(indexed() == new.object && !old_path.exists());
}

#[tokio::test]
async fn object_removed_before_fsync_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let publish = |content: &[u8]| download_without_committing(&store, URL_A, content).commit_to_cache().unwrap();
    let files = &store.0.files;
    let remaining = |entry: &CacheEntry| {
        let all = [
            files.object_path(&entry.object),
            files.block_hashes_path(&entry.object),
            files.entry_file_path(&entry.object, &entry.key),
        ];
        all.iter().filter(|path| path.exists()).count()
    };
    // An object's files are kept if the next version of the URL has identical content.
    let ([older, _, same], batch) =
        without_index_writer(&store, || [1, 2, 2].map(|byte| publish(&vec![byte; 600_000])));
    assert_eq!((remaining(&older), remaining(&same)), (3, 3));
    store.0.commit_index_changes(&batch).unwrap();
    assert_eq!((remaining(&older), remaining(&same), store.usage().objects), (0, 3, 1));
    let removed = publish(&[3; 200_000]);
    store.remove_entry(&removed);
    while !store.0.index.has_no_entry_or_pending_change(&removed.key) {
        std::thread::yield_now();
    }
    assert_eq!((remaining(&same), remaining(&removed), store.usage().objects), (0, 0, 0));
}

#[test]
fn only_resumable_downloads_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    for (url, journalled) in [(URL_A, true), (URL_B, false)] {
        let partial = store.begin_download(example_metadata(url, Some(1000)), WritePurpose::Needed).unwrap();
        partial.append(&[1; 10]).unwrap();
        if journalled {
            partial.suspend().unwrap();
        }
    }
    store.close();
    drop(store);
    let store = Store::open(example_store_options(&dir, &clock)).unwrap();
    let download =
        store.begin_download(example_metadata("http://example.org/new", Some(1000)), WritePurpose::Needed).unwrap();
    download.append(&[2]).unwrap();
    store.reconcile_index_with_files();
    assert_eq!(
        std::fs::read_dir(dir.path().join("partial")).unwrap().count(),
        3,
        "one suspended file, its journal and the new file"
    );
    assert!(store.resume_download(key_of_url(URL_A)).is_some() && store.resume_download(key_of_url(URL_B)).is_none());
    download.append(&[2; 999]).unwrap();
    download.finish_and_verify_hashes(1000).unwrap();
    assert!(download.commit_to_cache().is_ok());
}

#[tokio::test]
async fn interrupted_downloads_count_towards_cache_size_and_are_evicted_first() {
    const CHUNK_BYTES: u64 = 10 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let url = |i: u64| format!("http://example.org/{i}");
    let remaining =
        |store: &Store| (0..5).filter(|i| store.has_resumable_download(&key_of_url(&url(*i)))).collect::<Vec<_>>();
    let interrupt_download = |i: u64| {
        let partial = store.begin_download(example_metadata(&url(i), Some(CHUNK_BYTES)), WritePurpose::Needed).unwrap();
        partial.append(&[1; 1000]).unwrap();
        partial.suspend().unwrap();
        let file = File::options().write(true).open(store.0.files.partial_download_path(&key_of_url(&url(i)))).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_millis(clock.now().0)).unwrap();
        clock.advance(Duration::from_secs(86_400));
    };
    cache_content(&store, URL_A, &[7; 1_000_000]).await;
    (0..5).for_each(interrupt_download);
    wait_until_indexed(&store);
    let used = 5 * CHUNK_BYTES + 1_000_000;
    assert!((used..used + CHUNK_BYTES).contains(&store.usage().bytes), "{}", store.usage().bytes);
    store.close();
    drop(store);
    let store = Store::open(example_store_options(&dir, &clock)).unwrap();
    assert!((used..used + CHUNK_BYTES).contains(&store.usage().bytes), "{}", store.usage().bytes);
    // A download that is resumed twice counts once towards the cache size. It becomes evictable again only after both
    // handles are dropped.
    let resumed = store.resume_download(key_of_url(&url(0))).unwrap();
    drop(store.resume_download(key_of_url(&url(0))).unwrap());
    assert!((used..used + CHUNK_BYTES).contains(&store.usage().bytes), "{}", store.usage().bytes);
    let new = store.begin_download(example_metadata(URL_B, Some(2 * CHUNK_BYTES)), WritePurpose::Needed).unwrap();
    assert_eq!(
        (remaining(&store), store.usage().evictions),
        (vec![0, 2, 3, 4], 0),
        "the oldest unused partial file is deleted"
    );
    drop((new, resumed));
    // Advance the clock until the older suspended downloads have been unused for more than a week.
    clock.advance(Duration::from_secs(4 * 86_400 + 1));
    store.delete_expired_suspended_downloads();
    assert_eq!(remaining(&store), [3, 4]);
    assert_eq!(std::fs::read_dir(dir.path().join("partial")).unwrap().count(), 4);
}

#[tokio::test]
async fn bulk_changes_keep_the_index_write_queue_bounded_and_do_not_deadlock() {
    const QUEUE_OVERFLOW_CHANGE_COUNT: usize = UNWRITTEN_INDEX_CHANGES_MAX + INDEX_CHANGES_PER_BATCH_MAX;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let put = |i: usize, object: u8| {
        let metadata = example_metadata(&format!("http://example.org/many/{i}"), Some(1000));
        let entry = CacheEntry::new(&metadata, ObjectId([object; 32]), 1000, clock.now());
        store.queue_index_change(&store.lock_entry_changes(), IndexChange::Put(Arc::new(entry)));
    };
    put(0, 2);
    wait_until_indexed(&store);
    // Stall the index writer thread by holding the lock on the object files. The first index change leaves an
    // unreferenced object, and the writer thread needs that lock to delete the object. All later changes therefore stay
    // unwritten.
    let files_guard = store.lock_object_files();
    (0..QUEUE_OVERFLOW_CHANGE_COUNT).for_each(|i| put(i, 1));
    assert_eq!(store.0.index.pending_change_count(), QUEUE_OVERFLOW_CHANGE_COUNT);
    drop(files_guard);
    store.wait_for_index_writer();
    assert!(store.0.index.pending_change_count() < UNWRITTEN_INDEX_CHANGES_MAX);
    // Removal by prefix covers both the entries in the on-disk index and those that are still unwritten.
    assert_eq!(
        store.remove_by_url_prefix("http://example.org/many/".into(), |_| true).await.unwrap(),
        QUEUE_OVERFLOW_CHANGE_COUNT as u64
    );
    assert!(store.0.index.pending_change_count() <= UNWRITTEN_INDEX_CHANGES_MAX);
    while store.0.index.pending_change_count() > 0 {
        std::thread::yield_now();
    }
    assert_eq!(store.usage().objects, 0);
}

#[tokio::test]
async fn entries_missing_from_index_are_recovered_by_next_directory_scan() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let entry = cache_content(&store, URL_A, &[1; 1000]).await;
    wait_until_indexed(&store);
    store.0.index.commit(&[IndexChange::Remove(entry.key)]).unwrap();
    store.0.index.add_pending_change(&IndexChange::Put(entry.clone()));
    store.discard_unwritten_changes(&[IndexChange::Put(entry.clone())]);
    assert!(store.lookup_open_object(&entry.key).is_some() && store.0.index.has_no_entry_or_pending_change(&entry.key));
    store.close();
    drop(store);
    let store = Store::open(example_store_options(&dir, &clock)).unwrap();
    store.reconcile_index_with_files();
    assert_eq!(store.lookup(entry.key).await.unwrap().unwrap().object, entry.object);
}

#[tokio::test]
async fn key_that_is_cached_again_during_its_eviction_stays_in_the_index() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let mut victim = Some(cache_content(&store, URL_A, &[1; 1000]).await);
    wait_until_indexed(&store);
    let select = |_| {
        if victim.is_none() {
            download_without_committing(&store, URL_A, &[1; 1000]).commit_to_cache().unwrap();
            wait_until_indexed(&store);
        }
        Ok(victim.take().into_iter().collect())
    };
    store.evict_selected(u64::MAX, select).unwrap();
    assert!(store.remove(key_of_url(URL_A)).await.unwrap(), "a purge finds the key");
    assert!(store.lookup(key_of_url(URL_A)).await.unwrap().is_none());
}

#[tokio::test]
async fn file_that_a_second_download_has_replaced_does_not_stay_open() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let first = cache_content(&store, URL_A, &[1; 20_000]).await;
    let replaced = store.open_blob(&first).await.unwrap();
    cache_content(&store, URL_B, &[1; 20_000]).await;
    store.keep_object_open(&first, &replaced);
    let current = store.open_blob(&first).await.unwrap();
    assert!(replaced.is_file_deleted() && !current.is_file_deleted());
    assert!(current.try_read_bytes(0..20_000, store.clock().now()).is_some(), "the new file counts as verified");
}

#[tokio::test]
async fn replaced_file_is_closed_under_a_key_whose_entry_file_was_lost_in_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let first = cache_content(&store, URL_A, &[1; 20_000]).await;
    std::fs::remove_file(store.files().entry_file_path(&first.object, &first.key)).unwrap();
    cache_content(&store, URL_B, &[1; 20_000]).await;
    assert!(!store.open_blob(&first).await.unwrap().is_file_deleted());
}

/// A store observer for which the test sets the objects that other nodes keep.
struct FakePeers(Vec<KeyHash>);

impl StoreObserver for FakePeers {
    fn on_stored(&self, _: &CacheEntry) {}
    fn on_removed(&self, _: &KeyHash) {}
    fn is_kept_by_peer(&self, key: &KeyHash) -> bool {
        self.0.contains(key)
    }
}

#[tokio::test]
async fn requested_spare_copy_outlasts_an_unused_sole_copy_except_in_a_drain() {
    for (purpose, remaining) in [
        (WritePurpose::Needed, [false, true]),
        (WritePurpose::Handover, [true, false]),
        (WritePurpose::Replica, [true, true]),
        (WritePurpose::Duplicate, [true, true]),
        (WritePurpose::Import, [true, true]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (store, clock) = open_store_in(&dir);
        store.set_observer(Arc::new(FakePeers(vec![key_of_url(URL_B)])));
        store.set_bytes_used_by_other_modules(store.size_limit_bytes() - 250_000);
        let sole = cache_content(&store, URL_A, &[1; 100_000]).await;
        let spare = cache_content(&store, URL_B, &[2; 100_000]).await;
        wait_until_indexed(&store);
        clock.advance(Duration::from_secs(30 * 86_400));
        // This hit counts although it is not in the index yet.
        store.record_hit(&spare, clock.now());
        let begun = store.begin_download(example_metadata("http://example.org/new", Some(100_000)), purpose);
        assert_eq!(begun.is_ok(), remaining.contains(&false), "{purpose:?}");
        assert_eq!([sole, spare].map(|it| store.0.index.references_object(&it.object)), remaining, "{purpose:?}");
    }
}

#[tokio::test]
async fn eviction_reaches_the_disk_with_the_next_batch_instead_of_delaying_its_download() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    cache_content(&store, URL_A, b"a").await;
    wait_until_indexed(&store);
    let objects_after_crash = || {
        let copy = dir.path().join("copy");
        std::fs::copy(store.files().path("index.redb"), &copy).unwrap();
        Index::open(&copy, clock.clone()).unwrap().object_count()
    };
    store.begin_download(example_metadata(URL_B, Some(store.size_limit_bytes())), WritePurpose::Needed).unwrap();
    assert_eq!((store.usage().objects, objects_after_crash()), (0, 1));
    store.close();
    assert_eq!(objects_after_crash(), 0);
}

#[tokio::test]
async fn cache_above_size_limit_is_shrunk_in_background() {
    const CHUNK_BYTES: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    for i in 0..50u8 {
        cache_content(&store, &format!("http://example.org/{i}"), &vec![i; CHUNK_BYTES as usize]).await;
    }
    wait_until_indexed(&store);
    // Files outside the store, such as parsed package indexes, will take up 50 MiB of the 64 MiB size limit, which
    // leaves space for 14 cached objects.
    let evictor = store.0.evictor.lock().take();
    store.set_bytes_used_by_other_modules(50 * CHUNK_BYTES);
    drop(store.begin_download(example_metadata(URL_A, Some(CHUNK_BYTES)), WritePurpose::Needed).unwrap());
    assert!(
        (1..=2).contains(&store.usage().evictions),
        "only enough is evicted for the new object: {}",
        store.usage().evictions
    );
    *store.0.evictor.lock() = evictor;
    let wait_for = |store: &Store, objects: u64| {
        while store.usage().objects > objects {
            std::thread::yield_now();
        }
    };
    drop(store.begin_download(example_metadata(URL_A, Some(1)), WritePurpose::Needed).unwrap());
    wait_for(&store, 14);
    assert!(store.usage().objects >= 13, "eviction stops at the limit: {}", store.usage().objects);
    store.close();
    drop(store);
    // Simulate a cache size limit that was lowered while the node was down.
    let store =
        Store::open(StoreOptions { size: CacheSize::Bytes(5 * CHUNK_BYTES), ..example_store_options(&dir, &clock) })
            .unwrap();
    wait_for(&store, 5);
}

#[test]
fn lock_errors_are_ignored_unless_another_process_holds_the_cache_dir() {
    let dir = Path::new("/cache");
    assert!(
        check_cache_dir_lock_result(Ok(()), dir).is_ok() && check_cache_dir_lock_result(Err(Errno::NOLCK), dir).is_ok()
    );
    let refused = check_cache_dir_lock_result(Err(Errno::WOULDBLOCK), dir).unwrap_err();
    assert!(refused.to_string().contains("another imirror process is using the cache directory /cache"), "{refused}");
}

#[tokio::test]
async fn unrelated_read_error_is_not_treated_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let entry = cache_content(&store, URL_A, &[7; 100_000]).await;
    wait_until_indexed(&store);
    let is_known = || store.0.index.look_up(&entry.key).unwrap().is_some();
    let fault = |error: Errno| {
        let error = std::io::Error::from(error);
        if files::means_file_is_damaged_or_missing(&error) {
            Fault::new(Cause::Corrupt { object: "x".into() })
        } else {
            Fault::from_disk_error("x", &error)
        }
    };
    for error in [Errno::MFILE, Errno::NOMEM, Errno::ACCESS, Errno::NOTCONN, Errno::STALE] {
        assert!(!store.remove_if_damaged_blocking(&entry, &fault(error)) && is_known(), "{error}");
    }
    // When the whole cache directory is gone, a missing file does not mean that its object is damaged.
    std::fs::rename(dir.path().join("partial"), dir.path().join("away")).unwrap();
    assert!(!store.remove_if_damaged_blocking(&entry, &fault(Errno::NOENT)) && is_known());
    std::fs::rename(dir.path().join("away"), dir.path().join("partial")).unwrap();
    assert!(store.remove_if_damaged_blocking(&entry, &fault(Errno::NOENT)) && !is_known());
}

#[tokio::test]
async fn large_object_not_yet_written_to_index_is_not_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    // The test takes the place of the index writer thread, so the entry is not written to the index.
    let (queue, unwritten) = channel();
    let writer = store.lock_change_queue().replace(queue).unwrap();
    cache_content(&store, URL_A, &vec![1; 16 << 20]).await;
    let change = unwritten.recv().unwrap();
    assert!(
        store.begin_download(example_metadata(URL_B, Some(60 << 20)), WritePurpose::Needed).is_err(),
        "the space of an unwritten entry cannot be reused yet"
    );
    writer.send(change).unwrap();
    *store.lock_change_queue() = Some(writer);
    let _download = store.begin_download(example_metadata(URL_B, Some(60 << 20)), WritePurpose::Needed).unwrap();
    assert_eq!((store.usage().objects, store.usage().bytes), (0, 60 << 20));
}

#[tokio::test]
async fn digest_entry_is_evicted_together_with_the_last_url_of_its_object() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let entry = cache_content(&store, URL_A, &[1; 1000]).await;
    let entry = store.entry_with_digest(&entry, imirror_content::Algorithm::Sha256).await.unwrap();
    let digest_key = entry.digest.as_ref().unwrap().content_cache_key().unwrap();
    store.0.hot.remove(&key_of_url(URL_A));
    let mirrored = store.add_key_for_object(&entry, key_of_url(URL_B), Url::parse(URL_B).unwrap()).await.unwrap();
    wait_until_indexed(&store);
    let is_stored = |key| store.0.index.look_up(&key).unwrap().is_some();

    // An open reader protects the entry for `URL_B` from eviction.
    let reader = store.open_blob(&mirrored).await.unwrap();
    assert!(
        store.begin_download(example_metadata("http://example.org/c", Some(64 << 20)), WritePurpose::Needed).is_err()
    );
    assert_eq!([key_of_url(URL_A), key_of_url(URL_B), digest_key].map(is_stored), [false, true, true]);

    drop(reader);
    store.begin_download(example_metadata("http://example.org/c", Some(64 << 20)), WritePurpose::Needed).unwrap();
    assert_eq!([key_of_url(URL_A), key_of_url(URL_B), digest_key].map(is_stored), [false; 3]);
}

#[tokio::test]
async fn walk_includes_an_entry_that_is_still_waiting_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    cache_without_indexing(&store, URL_A, b"a");
    let mut keys = Vec::new();
    store.for_each_entry(|entry| keys.push(entry.key)).unwrap();
    assert_eq!(keys, [key_of_url(URL_A)]);
}

#[tokio::test]
async fn cached_object_gets_another_entry_only_with_its_true_digest() {
    use imirror_content::{Algorithm, Digest};
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let entry = cache_content(&store, URL_A, b"a").await;
    for (object, digest, is_added) in [
        (ObjectId([0; 32]), None, false),
        (entry.object, Digest::new(Algorithm::Sha256, &[0; 32]), false),
        (entry.object, store.digest_of(&entry, Algorithm::Sha256).await.ok(), true),
    ] {
        store
            .add_entry_if_object_is_cached(object, NewObjectMetadata { digest, ..example_metadata(URL_B, Some(1)) })
            .await;
        assert_eq!(!store.lacks(&key_of_url(URL_B)), is_added);
    }
}
