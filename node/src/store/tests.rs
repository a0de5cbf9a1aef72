//! Tests of the whole store, and helpers for the tests of its submodules.

use std::time::Duration;

use tempfile::TempDir;

use super::*;
use crate::content::Url;
use crate::family::Class;
use crate::fault::Cause;
use crate::os::clock::Timestamp;
use changes::{CHANGES_PER_BATCH_MAX, UNWRITTEN_CHANGES_MAX};

pub(super) fn options(dir: &TempDir, clock: &Clock) -> StoreOptions {
    let size = CacheSize::Bytes(64 << 20);
    StoreOptions { dir: dir.path().to_owned(), size, memory_size: 1 << 20, open_files: 100, clock: clock.clone() }
}

/// Opens a store with a clock that only the test advances.
pub(super) fn store_in(dir: &TempDir) -> (Store, Clock) {
    let clock = Clock::manual(Timestamp(1_000_000_000_000));
    (Store::open(options(dir, &clock)).unwrap(), clock)
}

pub(super) fn plan(url: &str, total: Option<u64>) -> ObjectPlan {
    let url = Url::parse(url).unwrap();
    let head = Head { status: http::StatusCode::OK, headers: http::HeaderMap::new() };
    ObjectPlan { key: url.key_hash(), url, class: Class::Package, head, total, digest: None, confirmed_at: None }
}

/// Returns a complete download that has not been published yet.
fn complete_unpublished_download(store: &Store, url: &str, content: &[u8]) -> Arc<PartialObject> {
    let partial = store.begin_object(plan(url, Some(content.len() as u64))).unwrap();
    partial.write_at(0, content).unwrap();
    partial.hash_received_groups().unwrap();
    partial.seal(content.len() as u64).unwrap();
    partial
}

/// Stores `content` under `url`.
pub(super) async fn put(store: &Store, url: &str, content: &[u8]) -> Arc<Entry> {
    complete_unpublished_download(store, url, content).publish().unwrap()
}

pub(super) fn key(url: &str) -> KeyHash {
    Url::parse(url).unwrap().key_hash()
}

/// Changes a byte of a stored object, as a failing disk would.
pub(super) fn corrupt_byte(store: &Store, url: &str, at: u64) {
    use std::os::unix::fs::FileExt;
    let entry = store.0.index.look_up(&key(url)).unwrap().unwrap();
    let file = File::options().read(true).write(true).open(store.0.files.object_path(&entry.object)).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[!byte[0]], at).unwrap();
}

const URL_A: &str = "http://example.org/a";
const URL_B: &str = "http://example.org/b";

/// If committing a download waited for fsync, each download would hold a thread and its memory until the disk caught
/// up.
#[tokio::test]
async fn slow_disk_does_not_block_publishing() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let (go_on, wait) = channel::<()>();
    let hanging = WorkerThread::start("sync", 1, move |queue| {
        let _ = wait.recv();
        durable::run_sync_worker(queue);
    });
    store.0.published.lock().replace(hanging.unwrap()).unwrap().stop();
    let mut written = Vec::new();
    for name in [URL_A, URL_B, "http://example.org/c"] {
        written.push(put(&store, name, name.as_bytes()).await);
    }
    let is_on_disk = |entry: &Arc<Entry>| store.0.index.references_object(&entry.object);
    while !is_on_disk(&written[2]) {
        tokio::task::yield_now().await;
    }
    assert_eq!(written.iter().map(is_on_disk).collect::<Vec<_>>(), [false, true, true]);
    drop(go_on);
    store.flush();
    assert!(written.iter().all(is_on_disk));
}

/// Callers rely on an unchanged `publish_count` to know that a missing entry is still missing.
#[tokio::test]
async fn publish_count_changes_whenever_an_entry_is_added() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let mut before = store.publish_count();
    let mut has_changed = || std::mem::replace(&mut before, store.publish_count()) != store.publish_count();
    assert!(store.lookup(key(URL_A)).await.unwrap().is_none() && !has_changed());
    let partial = store.begin_object(plan(URL_A, Some(10))).unwrap();
    partial.write_at(0, &[1; 10]).unwrap();
    partial.seal(10).unwrap();
    assert!(store.lookup(key(URL_A)).await.unwrap().is_none() && !has_changed(), "the object is not published yet");
    let entry = partial.publish().unwrap();
    assert!(has_changed());
    store.add_key_for_object(&entry, key(URL_B), Url::parse(URL_B).unwrap()).await.unwrap();
    assert!(has_changed());
    store.flush();
    // `publish_count` can increase again when the entries are written to the index, so ignore that change.
    has_changed();
    assert!(store.lookup(key(URL_B)).await.unwrap().is_some() && !has_changed());
    drop(partial);
    drop(store);
    let (store, _) = store_in(&dir);
    assert!(
        store.lookup(key(URL_A)).await.unwrap().is_some() && store.publish_count() == 0,
        "objects found at startup are not counted"
    );
}

#[tokio::test]
async fn usage_statistics_are_written_before_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    for url in [URL_A, URL_B] {
        put(&store, url, &[7; 1000]).await;
    }
    store.flush();
    let on_disk = |url: &str| store.0.index.look_up(&key(url)).unwrap().unwrap();
    for _ in 0..10 {
        clock.advance(Duration::from_secs(61));
        store.record_repeated_hit(&store.lookup_hot(&key(URL_A)).unwrap().entry, clock.now());
    }
    let entry = store.lookup(key(URL_B)).await.unwrap().unwrap();
    store.mark_revalidated(&entry, None);
    assert_eq!(on_disk(URL_A).use_count(), 1, "the use count has not been flushed yet");
    store.write_usage_statistics();
    assert_eq!((on_disk(URL_A).use_count(), on_disk(URL_A).used_at()), (11, clock.now()));
    assert_eq!(on_disk(URL_B).confirmed_at(), clock.now());
    // `record_repeated_hit` does not queue an entry again while it is in constant use, but its use count is still
    // written to the index.
    store.record_repeated_hit(&store.lookup_hot(&key(URL_A)).unwrap().entry, clock.now());
    store.write_usage_statistics();
    assert_eq!(on_disk(URL_A).use_count(), 12);
    // An idle entry is no longer queued for statistics updates, and such an update does not restore a removed entry.
    clock.advance(Duration::from_secs(61));
    store.write_usage_statistics();
    assert!(store.lock_unwritten_usage().is_empty());
    store.record_repeated_hit(&store.lookup_hot(&key(URL_A)).unwrap().entry, clock.now());
    store.0.index.commit(&[IndexChange::Remove(key(URL_A))]).unwrap();
    store.write_usage_statistics();
    assert!(store.0.index.look_up(&key(URL_A)).unwrap().is_none());
    assert_eq!(store.usage().objects, 1);
}

#[tokio::test]
async fn future_revalidation_time_is_reset() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    put(&store, URL_A, &[1; 10]).await;
    clock.advance(Duration::from_secs(10 * 365 * 24 * 3600));
    put(&store, URL_B, &[2; 10]).await;
    store.close();
    drop(store);
    let (store, clock) = store_in(&dir);
    let mut confirmed_at = Vec::new();
    for url in [URL_A, URL_B] {
        confirmed_at.push(store.lookup(key(url)).await.unwrap().unwrap().confirmed_at());
    }
    assert_eq!(confirmed_at, [clock.now(), Timestamp(0)]);
}

#[tokio::test]
async fn miss_needs_no_disk_access_after_full_index_read() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    assert!(store.0.index.is_definitely_absent(&key(URL_A)), "the index is empty");
    put(&store, URL_A, b"a").await;
    assert!(!store.0.index.is_definitely_absent(&key(URL_A)) && store.0.index.is_definitely_absent(&key(URL_B)));
    store.close();
    drop(store);
    let store = Store::open(options(&dir, &clock)).unwrap();
    assert!(
        !store.0.index.is_definitely_absent(&key(URL_A)) && !store.0.index.is_definitely_absent(&key(URL_B)),
        "the index has not been read yet"
    );
    assert!(store.lookup(key(URL_A)).await.unwrap().is_some() && store.lookup(key(URL_B)).await.unwrap().is_none());
    store.for_each_entry(|_| {}).unwrap();
    assert!(store.0.index.is_definitely_absent(&key(URL_B)) && !store.0.index.is_definitely_absent(&key(URL_A)));
    assert!(store.lookup(key(URL_A)).await.unwrap().is_some() && store.lookup(key(URL_B)).await.unwrap().is_none());
    put(&store, URL_B, b"b").await;
    assert!(store.lookup(key(URL_B)).await.unwrap().is_some());
}

#[tokio::test]
async fn download_reserves_space_before_writing() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let first = store.begin_object(plan(URL_A, Some(40 << 20))).unwrap();
    let too_large = store.begin_object(plan(URL_B, Some(40 << 20))).err().unwrap();
    assert_eq!(too_large.cause, Cause::TooLarge { limit: 24 << 20 });
    // A download of unknown length starts, and fails when the space runs out.
    let second = store.begin_object(plan(URL_B, None)).unwrap();
    let piece = vec![1; 1 << 20];
    let written = (0..40).find_map(|i| second.write_at(i << 20, &piece).err().map(|fault| (i, fault)));
    let (pieces, fault) = written.unwrap();
    assert!((16..=24).contains(&pieces) && matches!(fault.cause, Cause::TooLarge { .. }), "{pieces} {fault}");
    drop(second);
    assert!(store.begin_object(plan(URL_B, None)).is_err(), "the object is now known to be too large");
    drop(first);
    assert!(store.begin_object(plan(URL_B, None)).is_ok());
    assert!(store.usage().degraded.is_none(), "an oversized object is not a disk failure");
}

#[tokio::test]
async fn eviction_for_unknown_length_is_independent_of_piece_size() {
    for size in [100_000, 200_000, 300_000, 700_000, 1_000_000, 3_000_000] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = store_in(&dir);
        put(&store, URL_A, &vec![7; 1_000_000]).await;
        // After the second download below starts, 59 of the cache's 64 MiB are left. Seven reservations of 8 MiB fit,
        // but an eighth would not fit even if the cached object were evicted.
        let _other = store.begin_object(plan("http://example.org/other", Some(4 << 20))).unwrap();
        let partial = store.begin_object(plan(URL_B, None)).unwrap();
        let piece = vec![1; size as usize];
        let written = (0..).find(|i| partial.write_at(i * size, &piece).is_err()).unwrap() * size;
        assert!(written <= 56 << 20 && written + size > 56 << 20, "{written} in pieces of {size}");
        assert_eq!(store.usage().evictions, 0, "in pieces of {size}");
    }
}

#[tokio::test]
async fn orphaned_objects_are_removed_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let kept = put(&store, URL_A, &[1; 200_000]).await;
    put(&store, "http://example.org/same", &[1; 200_000]).await;
    let orphan = put(&store, URL_B, &[2; 200_000]).await;
    store.flush();
    let files = store.0.files.clone();
    // Simulate a crash: the clean shutdown marker is missing, and so is the `.entry` file of one object.
    drop(store);
    std::fs::remove_file(files.entry_path(&orphan.object, &orphan.key)).unwrap();
    std::fs::remove_file(files.path("index.redb")).unwrap();
    let store = loop {
        // The threads of the previous store may not have released the directory yet.
        match Store::open(options(&dir, &clock)) {
            Ok(store) => break store,
            Err(_) => std::thread::yield_now(),
        }
    };
    store.reconcile_index_with_files();
    assert!(!files.object_path(&orphan.object).exists() && !files.chaining_values_path(&orphan.object).exists());
    store.flush();
    assert_eq!(store.usage().objects, 1);
    let entry = store.lookup(key(URL_A)).await.unwrap().unwrap();
    assert_eq!(entry.object, kept.object);
    assert_eq!(store.open_blob(&entry).await.unwrap().len(), 200_000);
}

#[tokio::test]
async fn object_published_during_scan_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let entry = put(&store, URL_A, &[1; 200_000]).await;
    let files = &store.0.files;
    let record_path = files.entry_path(&entry.object, &entry.key);
    // Simulate a download that is being committed: its `.entry` file exists, and the object file is renamed into place
    // only just before the `naming` lock is released.
    let aside = dir.path().join("aside");
    let naming = store.lock_object_files();
    std::fs::rename(files.object_path(&entry.object), &aside).unwrap();
    std::thread::scope(|scope| {
        let scan = scope.spawn(|| files.for_each_entry_file(|path| store.add_scanned_entry(path)).unwrap());
        std::fs::rename(&aside, files.object_path(&entry.object)).unwrap();
        drop(naming);
        scan.join().unwrap();
    });
    assert!(record_path.exists());
    // An object without an `.entry` file is kept if the index needs it, or if the `.entry` file appears before
    // `remove_orphaned_objects` gets the lock.
    let record = std::fs::read(files.entry_path(&entry.object, &entry.key)).unwrap();
    std::fs::remove_file(files.entry_path(&entry.object, &entry.key)).unwrap();
    files.remove_orphaned_objects(|| (), |object| *object == entry.object).unwrap();
    let arrive = || std::fs::write(files.entry_path(&entry.object, &entry.key), &record).unwrap();
    files.remove_orphaned_objects(arrive, |_| false).unwrap();
    assert!(files.object_path(&entry.object).exists());
    std::fs::remove_file(files.object_path(&entry.object)).unwrap();
    files.for_each_entry_file(|path| store.add_scanned_entry(path)).unwrap();
    assert!(!files.entry_path(&entry.object, &entry.key).exists());
}

#[tokio::test]
async fn entry_removed_during_scan_is_not_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let entry = put(&store, URL_A, &[1; 1000]).await;
    let path = store.0.files.entry_path(&entry.object, &entry.key);
    let copy = std::fs::read(&path).unwrap();
    let blob = Arc::new(Blob::open(&store.0.files, &entry, store.clock()).unwrap());
    store.remove_entry(&entry);
    store.add_scanned_entry(&path);
    assert!(store.lookup(entry.key).await.unwrap().is_none());
    // Keeping the removed object open, or finishing its sync to disk, must not restore its index entry.
    store.keep_object_open(&entry, &blob);
    store.index_entry_or_delete_if_replaced(&entry);
    assert!(store.lookup_hot(&entry.key).is_none() && store.lookup(entry.key).await.unwrap().is_none());
    // The directory scan adds an `.entry` file to the index if the index knows nothing about its key.
    store.flush();
    let again = put(&store, URL_B, &[1; 1000]).await;
    assert_eq!(again.object, entry.object);
    // Wait for the removal to complete, which includes deleting the `.entry` file.
    while !store.0.index.has_no_entry_or_pending_change(&entry.key) {
        std::thread::yield_now();
    }
    std::fs::write(&path, copy).unwrap();
    store.add_scanned_entry(&path);
    assert!(store.lookup(entry.key).await.unwrap().is_some());
}

#[tokio::test]
async fn revalidation_does_not_restore_removed_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let mut head = plan(URL_A, None).head;
    head.headers.insert("x-served", http::HeaderValue::from_static("2"));
    let old = put(&store, URL_A, b"old").await;
    let new = put(&store, URL_A, b"new").await;
    let known = || store.0.index.look_up(&key(URL_A)).unwrap();
    store.mark_revalidated(&old, Some(head.clone()));
    assert_eq!(known().unwrap().object, new.object);
    store.mark_revalidated(&new, Some(head.clone()));
    assert_eq!(known().unwrap().head, head);
    assert!(store.remove(key(URL_A)).await.unwrap());
    store.mark_revalidated(&new, Some(head));
    assert!(known().is_none());
}

#[tokio::test]
async fn object_replaced_during_read_is_not_reported_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let old = put(&store, URL_A, b"old").await;
    let new = put(&store, URL_A, b"new").await;
    let fault = Fault::new(Cause::Corrupt { object: old.object.to_string().into() });
    assert!(!store.remove_if_damaged(&old, &fault));
    assert_eq!(store.lookup(key(URL_A)).await.unwrap().unwrap().object, new.object);
    assert!(store.remove_if_damaged(&new, &fault) && store.lookup(key(URL_A)).await.unwrap().is_none());
}

#[test]
fn removal_includes_object_being_published() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let entry = Arc::new(Entry::new(&plan(URL_A, Some(1)), ObjectId([1; 32]), 1, clock.now()));
    // The files have been renamed into place, but lookups do not see the entry yet.
    let naming = store.lock_object_files();
    let (done, removal) = channel();
    std::thread::scope(|scope| {
        scope.spawn(|| done.send(store.remove_keys(&[entry.key], |_| true).unwrap() > 0));
        assert!(removal.recv_timeout(Duration::from_millis(50)).is_err(), "the removal waits for the lock");
        store.make_entry_visible_to_lookups(&entry, None);
        drop(naming);
        assert!(removal.recv().unwrap() && store.0.index.look_up(&entry.key).unwrap().is_none());
    });
}

#[tokio::test]
async fn purge_is_persisted_before_it_returns() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    // One object is indexed, and the other is still waiting to be synced.
    let known = put(&store, URL_A, b"a").await;
    store.flush();
    let (waiting, _) = complete_unpublished_download(&store, URL_B, b"b").publish_without_sync().unwrap();
    assert_eq!(store.remove_where(vec![known.key, waiting.key], |_| true).await.unwrap(), 2);
    for entry in [known, waiting] {
        assert!(
            store.0.index.has_no_entry_or_pending_change(&entry.key)
                && !store.0.files.entry_path(&entry.object, &entry.key).exists()
        );
    }
}

#[tokio::test]
async fn scan_keeps_newer_of_two_versions_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let old = put(&store, URL_A, b"old").await;
    store.flush();
    let old_path = store.0.files.entry_path(&old.object, &old.key);
    let copy = std::fs::read(&old_path).unwrap();
    clock.advance(Duration::from_secs(1));
    let (new, _) = complete_unpublished_download(&store, URL_A, b"new").publish_without_sync().unwrap();
    let known = || store.0.index.look_up(&key(URL_A)).unwrap().unwrap().object;
    // Simulate a crash before the index was written.
    store.0.index.clear_pending(&[IndexChange::Put(new.clone())]);
    assert_eq!(known(), old.object);
    store.add_scanned_entry(&store.0.files.entry_path(&new.object, &new.key));
    assert_eq!(known(), new.object);
    store.flush();
    assert!(known() == new.object && !old_path.exists());
    // Simulate a crash before the files of the older version were deleted.
    std::fs::write(&old_path, copy).unwrap();
    store.add_scanned_entry(&old_path);
    assert!(known() == new.object && !old_path.exists());
}

#[tokio::test]
async fn object_removed_before_sync_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let publish =
        |content: &[u8]| complete_unpublished_download(&store, URL_A, content).publish_without_sync().unwrap().0;
    let files = &store.0.files;
    let left = |entry: &Entry| {
        let all = [
            files.object_path(&entry.object),
            files.chaining_values_path(&entry.object),
            files.entry_path(&entry.object, &entry.key),
        ];
        all.iter().filter(|path| path.exists()).count()
    };
    let (older, newer) = (publish(&[1; 200_000]), publish(&[2; 200_000]));
    assert_eq!((left(&older), left(&newer)), (3, 3));
    store.index_entry_or_delete_if_replaced(&older);
    assert_eq!((left(&older), left(&newer)), (0, 3));
    // An object's files are kept if the next version of the URL has identical content.
    let same = publish(&[2; 200_000]);
    store.index_entry_or_delete_if_replaced(&newer);
    store.index_entry_or_delete_if_replaced(&same);
    store.flush();
    assert_eq!((left(&same), store.usage().objects), (3, 1));
    let removed = publish(&[3; 200_000]);
    store.remove_entry(&removed);
    store.index_entry_or_delete_if_replaced(&removed);
    assert_eq!(left(&removed), 0);
    while !store.0.index.has_no_entry_or_pending_change(&removed.key) {
        std::thread::yield_now();
    }
    assert_eq!((left(&same), store.usage().objects), (0, 0));
}

#[test]
fn only_resumable_downloads_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    for (url, journalled) in [(URL_A, true), (URL_B, false)] {
        let partial = store.begin_object(plan(url, Some(1000))).unwrap();
        partial.write_at(0, &[1; 10]).unwrap();
        if journalled {
            partial.suspend().unwrap();
        }
    }
    store.close();
    drop(store);
    let store = Store::open(options(&dir, &clock)).unwrap();
    let began = store.begin_object(plan("http://example.org/new", Some(1000))).unwrap();
    began.write_at(0, &[2]).unwrap();
    store.reconcile_index_with_files();
    assert_eq!(
        std::fs::read_dir(dir.path().join("partial")).unwrap().count(),
        3,
        "one suspended file, its journal and the new file"
    );
    assert!(store.resume_partial(key(URL_A)).is_some() && store.resume_partial(key(URL_B)).is_none());
    began.write_at(0, &[2; 1000]).unwrap();
    began.seal(1000).unwrap();
    assert!(began.publish().is_ok());
}

#[tokio::test]
async fn interrupted_downloads_count_as_used_and_are_evicted_first() {
    const CHUNK_BYTES: u64 = 10 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let url = |i: u64| format!("http://example.org/{i}");
    let left = |store: &Store| (0..5).filter(|i| store.has_resumable_download(&key(&url(*i)))).collect::<Vec<_>>();
    let break_off = |i: u64| {
        let partial = store.begin_object(plan(&url(i), Some(CHUNK_BYTES))).unwrap();
        partial.write_at(0, &[1; 1000]).unwrap();
        partial.suspend().unwrap();
        let file = File::options().write(true).open(store.0.files.partial_path(&key(&url(i)))).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_millis(clock.now().0)).unwrap();
        clock.advance(Duration::from_secs(86_400));
    };
    put(&store, URL_A, &[7; 1_000_000]).await;
    (0..5).for_each(break_off);
    store.flush();
    let used = 5 * CHUNK_BYTES + 1_000_000;
    assert!((used..used + CHUNK_BYTES).contains(&store.usage().bytes), "{}", store.usage().bytes);
    store.close();
    drop(store);
    let store = Store::open(options(&dir, &clock)).unwrap();
    assert!((used..used + CHUNK_BYTES).contains(&store.usage().bytes), "{}", store.usage().bytes);
    // A download that is resumed twice counts once towards the cache size. It becomes evictable again only after both
    // handles are dropped.
    let resumed = store.resume_partial(key(&url(0))).unwrap();
    drop(store.resume_partial(key(&url(0))).unwrap());
    assert!((used..used + CHUNK_BYTES).contains(&store.usage().bytes), "{}", store.usage().bytes);
    let new = store.begin_object(plan(URL_B, Some(2 * CHUNK_BYTES))).unwrap();
    assert_eq!(
        (left(&store), store.usage().evictions),
        (vec![0, 2, 3, 4], 0),
        "the oldest unused partial file is deleted"
    );
    drop((new, resumed));
    // Advance the clock until the older suspended downloads have been unused for more than a week.
    clock.advance(Duration::from_secs(4 * 86_400 + 1));
    store.delete_expired_suspended_downloads();
    assert_eq!(left(&store), [3, 4]);
    assert_eq!(std::fs::read_dir(dir.path().join("partial")).unwrap().count(), 4);
}

#[tokio::test]
async fn bulk_changes_stay_bounded_and_do_not_deadlock() {
    const MORE_THAN_QUEUE_HOLDS: usize = UNWRITTEN_CHANGES_MAX + CHANGES_PER_BATCH_MAX;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let put = |i: usize, object: u8| {
        let plan = plan(&format!("http://example.org/many/{i}"), Some(1000));
        let entry = Entry::new(&plan, ObjectId([object; 32]), 1000, clock.now());
        store.queue_index_change(&store.lock_entry_changes(), IndexChange::Put(Arc::new(entry)));
    };
    put(0, 2);
    store.flush();
    // Hold the `naming` lock, as a directory scan does. The first change leaves an unreferenced object, and the index
    // writer thread needs that lock to delete it. All later changes therefore stay unwritten.
    let naming = store.lock_object_files();
    (0..MORE_THAN_QUEUE_HOLDS).for_each(|i| put(i, 1));
    assert_eq!(store.0.index.pending_change_count(), MORE_THAN_QUEUE_HOLDS);
    drop(naming);
    store.wait_for_index_writer();
    assert!(store.0.index.pending_change_count() < UNWRITTEN_CHANGES_MAX);
    // Removal by prefix covers both the entries in the on-disk index and those that are still unwritten.
    assert_eq!(
        store.remove_by_url_prefix("http://example.org/many/".into(), |_| true).await.unwrap(),
        MORE_THAN_QUEUE_HOLDS as u64
    );
    assert!(store.0.index.pending_change_count() <= UNWRITTEN_CHANGES_MAX);
    while store.0.index.pending_change_count() > 0 {
        std::thread::yield_now();
    }
    assert_eq!(store.usage().objects, 0);
}

#[tokio::test]
async fn unwritten_entries_are_recovered_by_next_scan() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let entry = put(&store, URL_A, &[1; 1000]).await;
    store.flush();
    store.0.index.commit(&[IndexChange::Remove(entry.key)]).unwrap();
    store.0.index.add_pending_change(&IndexChange::Put(entry.clone()));
    store.discard_unwritten_changes(&[IndexChange::Put(entry.clone())]);
    assert!(store.lookup_hot(&entry.key).is_some() && store.0.index.has_no_entry_or_pending_change(&entry.key));
    store.close();
    drop(store);
    let store = Store::open(options(&dir, &clock)).unwrap();
    store.reconcile_index_with_files();
    assert_eq!(store.lookup(entry.key).await.unwrap().unwrap().object, entry.object);
}

/// A store observer for which the test sets the objects that other nodes hold.
#[derive(Default)]
struct FakePeers(Mutex<HashMap<KeyHash, Copies>>);

impl StoreObserver for FakePeers {
    fn on_stored(&self, _: &Entry) {}
    fn on_removed(&self, _: &KeyHash) {}
    fn is_alone(&self) -> bool {
        false
    }
    fn copies(&self, key: &KeyHash) -> Copies {
        self.0.lock().get(key).copied().unwrap_or(Copies::Sole)
    }
    fn is_superseded(&self, _: &Entry) -> bool {
        false
    }
}

#[tokio::test]
async fn sole_copy_is_evicted_last_regardless_of_age() {
    const CHUNK_BYTES: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let others = Arc::new(FakePeers::default());
    store.set_observer(others.clone());
    let url = |kind: &str, i: u64| format!("http://example.org/{kind}{i}");
    let kinds = ["sole", "duplicate", "spare"];
    let content = |kind: &str, i: u64| format!("{kind:>16}{i:>16}").repeat(CHUNK_BYTES / 32).into_bytes();
    // The oldest objects have the fewest copies, so age alone would evict them in the wrong order.
    for (kind, copies) in kinds.into_iter().zip([Copies::Sole, Copies::Duplicate, Copies::Spare]) {
        for i in 0..20 {
            others.0.lock().insert(key(&url(kind, i)), copies);
            let entry = put(&store, &url(kind, i), &content(kind, i)).await;
            (0..u64::from(kind != "sole") * 9).for_each(|_| store.record_repeated_hit(&entry, clock.now()));
        }
        clock.advance(Duration::from_secs(86_400));
    }
    let gone = || {
        kinds.map(|kind| (0..20).filter(|i| store.0.index.has_no_entry_or_pending_change(&key(&url(kind, *i)))).count())
    };
    // The cache can hold 64 objects in total.
    for (more, expected) in [(4, [0, 0, 0]), (6, [0, 0, 6]), (14, [0, 0, 20]), (19, [0, 19, 20])] {
        for i in 0..more {
            put(&store, &url(&format!("{more}-"), i), &content(&more.to_string(), i)).await;
        }
        store.flush();
        assert_eq!(gone(), expected, "{more} more");
    }
    let (size, copy) = (CHUNK_BYTES as u64, key(&url("spare", 0)));
    assert!(store.make_space_for_duplicate(&copy, size), "a spare copy can be evicted");
    assert!(!store.make_space_for_duplicate(&copy, 2 * size));
    assert!(store.make_space_for_duplicate(&key(URL_A), 2 * size), "the site has no other copy");
    store.flush();
    assert_eq!(gone(), [0, 20, 20]);
    put(&store, URL_A, &content("a", 0)).await;
    put(&store, URL_B, &content("b", 0)).await;
    store.flush();
    assert_eq!(store.usage().objects, 64, "eviction finally falls back to the score");
}

#[tokio::test]
async fn cache_above_size_limit_is_shrunk_in_background() {
    const CHUNK_BYTES: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    for i in 0..50u8 {
        put(&store, &format!("http://example.org/{i}"), &vec![i; CHUNK_BYTES as usize]).await;
    }
    store.flush();
    // Other modules will take up 50 of the 64 MiB, so the cache can then hold 14 objects.
    let evictor = store.0.evictor.lock().take();
    store.set_bytes_used_by_other_modules(50 * CHUNK_BYTES);
    drop(store.begin_object(plan(URL_A, Some(CHUNK_BYTES))).unwrap());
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
    drop(store.begin_object(plan(URL_A, Some(1))).unwrap());
    wait_for(&store, 14);
    assert!(store.usage().objects >= 13, "eviction stops at the limit: {}", store.usage().objects);
    store.close();
    drop(store);
    // Simulate a cache size limit that was lowered while the node was down.
    let store = Store::open(StoreOptions { size: CacheSize::Bytes(5 * CHUNK_BYTES), ..options(&dir, &clock) }).unwrap();
    wait_for(&store, 5);
}

#[test]
fn only_a_held_lock_prevents_opening_the_store() {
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
    let (store, _) = store_in(&dir);
    let entry = put(&store, URL_A, &[7; 100_000]).await;
    store.flush();
    let is_known = || store.0.index.look_up(&entry.key).unwrap().is_some();
    let fault = |error: Errno| {
        let error = std::io::Error::from(error);
        if files::means_file_is_damaged_or_missing(&error) {
            Fault::new(Cause::Corrupt { object: "x".into() })
        } else {
            Fault::disk("x", &error)
        }
    };
    for error in [Errno::MFILE, Errno::NOMEM, Errno::ACCESS, Errno::NOTCONN, Errno::STALE] {
        assert!(!store.remove_if_damaged(&entry, &fault(error)) && is_known(), "{error}");
    }
    // When the whole cache directory is gone, a missing file does not mean that its object is damaged.
    std::fs::rename(dir.path().join("partial"), dir.path().join("away")).unwrap();
    assert!(!store.remove_if_damaged(&entry, &fault(Errno::NOENT)) && is_known());
    std::fs::rename(dir.path().join("away"), dir.path().join("partial")).unwrap();
    assert!(store.remove_if_damaged(&entry, &fault(Errno::NOENT)) && !is_known());
}

#[tokio::test]
async fn large_object_not_yet_written_to_index_is_not_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    // The test takes the place of the index writer thread, so the entry is not written to the index.
    let (queue, unwritten) = channel();
    let writer = store.lock_change_queue().replace(queue).unwrap();
    put(&store, URL_A, &vec![1; 16 << 20]).await;
    let change = unwritten.recv().unwrap();
    assert!(
        store.begin_object(plan(URL_B, Some(60 << 20))).is_err(),
        "the space of an unwritten entry cannot be reused yet"
    );
    writer.send(change).unwrap();
    *store.lock_change_queue() = Some(writer);
    let _download = store.begin_object(plan(URL_B, Some(60 << 20))).unwrap();
    assert_eq!((store.usage().objects, store.usage().bytes), (0, 60 << 20));
}

#[tokio::test]
async fn digest_key_is_evicted_with_the_last_url() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let entry = put(&store, URL_A, &[1; 1000]).await;
    let entry = store.with_digest(&entry, crate::content::Algorithm::Sha256).await.unwrap();
    let digest_key = entry.digest.as_ref().unwrap().content_key().unwrap();
    store.0.hot.remove(&key(URL_A));
    let mirrored = store.add_key_for_object(&entry, key(URL_B), Url::parse(URL_B).unwrap()).await.unwrap();
    store.flush();
    let is_stored = |key| store.0.index.look_up(&key).unwrap().is_some();

    // An open reader protects the entry for `URL_B` from eviction.
    let reader = store.open_blob(&mirrored).await.unwrap();
    assert!(store.begin_object(plan("http://example.org/c", Some(64 << 20))).is_err());
    assert_eq!([key(URL_A), key(URL_B), digest_key].map(is_stored), [false, true, true]);

    drop(reader);
    store.begin_object(plan("http://example.org/c", Some(64 << 20))).unwrap();
    assert_eq!([key(URL_A), key(URL_B), digest_key].map(is_stored), [false; 3]);
}
