use imirror_base::os::disk::temp_dir_on_disk;
use imirror_base::os::mapping::FileMapping;

use super::*;
use crate::Store;
use crate::tests::{cache_content, corrupt_cached_byte, open_store_in};
use mapped::HASH_VERIFICATION_TTL;
use std::fs::File;
use values::read_block_hash_file;

const EXAMPLE_URL: &str = "http://example.org/p";
const HASH_BLOCK_LEN: usize = HASH_BLOCK_BYTES as usize;

fn example_content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 37 % 241) as u8 ^ (i >> 16) as u8).collect()
}

/// Stores an object and opens it unverified, as after a restart.
async fn store_and_open_unverified(store: &Store, content: &[u8]) -> (Arc<CacheEntry>, Blob) {
    let entry = cache_content(store, EXAMPLE_URL, content).await;
    let blob = Blob::open(store.files(), &entry, store.clock()).unwrap();
    (entry, blob)
}

#[tokio::test]
async fn objects_of_every_length_read_back_unchanged() {
    for len in [
        0,
        1,
        IN_MEMORY_OBJECT_BYTES_MAX as usize,
        IN_MEMORY_OBJECT_BYTES_MAX as usize + 1,
        HASH_BLOCK_LEN - 1,
        HASH_BLOCK_LEN,
        HASH_BLOCK_LEN + 1,
        2 * HASH_BLOCK_LEN,
        3 * HASH_BLOCK_LEN + 5,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let content = example_content(len);
        let (_, blob) = store_and_open_unverified(&store, &content).await;
        assert_eq!(
            (blob.len(), blob.is_held_in_memory()),
            (len as u64, len as u64 <= IN_MEMORY_OBJECT_BYTES_MAX),
            "{len}"
        );
        let blob = Arc::new(blob);
        assert_eq!(blob.read_bytes(0..len as u64).await.unwrap(), content, "{len}");
        blob.verify_whole_file().unwrap();
    }
}

#[tokio::test]
async fn bytes_are_served_only_after_hash_verification() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let content = example_content(4 * HASH_BLOCK_LEN);
    let (_, blob) = store_and_open_unverified(&store, &content).await;
    assert!(blob.try_read_bytes(0..10, blob.clock.now()).is_none());
    blob.read_and_verify(HASH_BLOCK_BYTES + 1..HASH_BLOCK_BYTES + 2).unwrap();
    assert_eq!(
        blob.try_read_bytes(HASH_BLOCK_BYTES..2 * HASH_BLOCK_BYTES, blob.clock.now()).unwrap(),
        content[HASH_BLOCK_LEN..2 * HASH_BLOCK_LEN],
        "the block has been verified"
    );
    assert!(
        blob.try_read_bytes(HASH_BLOCK_BYTES - 1..HASH_BLOCK_BYTES, blob.clock.now()).is_none()
            && blob.try_read_bytes(HASH_BLOCK_BYTES..2 * HASH_BLOCK_BYTES + 1, blob.clock.now()).is_none()
    );
    clock.advance(FILE_RECHECK_INTERVAL);
    assert!(
        blob.try_read_bytes(HASH_BLOCK_BYTES..2 * HASH_BLOCK_BYTES, blob.clock.now()).is_some(),
        "the file was checked again and is unchanged"
    );
    assert!(blob.try_read_bytes(0..HASH_BLOCK_BYTES, blob.clock.now()).is_none());
}

#[tokio::test]
async fn damage_is_detected_only_when_the_affected_block_is_read() {
    let last = HASHED_ON_OPEN_BYTES_MAX / HASH_BLOCK_BYTES;
    for damaged in [0, 1, last - 1, last] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let content = example_content(HASHED_ON_OPEN_BYTES_MAX as usize + 100);
        let entry = cache_content(&store, EXAMPLE_URL, &content).await;
        corrupt_cached_byte(&store, EXAMPLE_URL, damaged * HASH_BLOCK_BYTES + 50);
        let open = || Blob::open(store.files(), &entry, store.clock()).unwrap();
        for block in 0..=last {
            let checked = open().read_and_verify(block * HASH_BLOCK_BYTES..block * HASH_BLOCK_BYTES + 1);
            assert_eq!(checked.is_err(), block == damaged, "block {block}, damaged {damaged}");
        }
        let blob = open();
        assert!(matches!(blob.verify_whole_file().unwrap_err().cause, Cause::Corrupt { .. }));
        // An object that is known to be damaged serves no more bytes.
        assert!(blob.try_read_bytes(0..1, blob.clock.now()).is_none() && blob.read_and_verify(0..1).is_err());
    }
}

/// Drops at least the start of an object's file from the page cache. `fadvise` is repeated because the kernel keeps
/// pages that are temporarily in use, for example during a commit of the file system's journal.
fn drop_from_page_cache(store: &Store, entry: &CacheEntry) {
    let mapping = FileMapping::new(File::open(store.files().object_path(&entry.object)).unwrap(), entry.size).unwrap();
    mapping.file().sync_all().unwrap();
    while {
        rustix::fs::fadvise(mapping.file(), 0, None, rustix::fs::Advice::DontNeed).unwrap();
        mapping.is_in_page_cache(0..1)
    } {
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn reread_from_disk_is_verified_again_after_a_day() {
    let dir = temp_dir_on_disk();
    let (store, clock) = open_store_in(&dir);
    let content = example_content(3 * HASH_BLOCK_LEN);
    let (entry, blob) = store_and_open_unverified(&store, &content).await;
    let modified =
        File::open(store.files().object_path(&entry.object)).unwrap().metadata().unwrap().modified().unwrap();
    blob.verify_whole_file().unwrap();
    // Silent disk corruption does not change the file's timestamps.
    corrupt_cached_byte(&store, EXAMPLE_URL, 5);
    let file = File::options().write(true).open(store.files().object_path(&entry.object)).unwrap();
    file.set_modified(modified).unwrap();
    drop_from_page_cache(&store, &entry);
    assert!(blob.try_read_bytes(0..10, blob.clock.now()).is_none(), "the pages are not in memory");
    blob.read_and_verify(HASH_BLOCK_BYTES..2 * HASH_BLOCK_BYTES).unwrap();
    assert_eq!(
        blob.try_read_bytes(HASH_BLOCK_BYTES..2 * HASH_BLOCK_BYTES, blob.clock.now()).unwrap(),
        content[HASH_BLOCK_LEN..2 * HASH_BLOCK_LEN]
    );

    clock.advance(HASH_VERIFICATION_TTL);
    drop_from_page_cache(&store, &entry);
    assert!(blob.read_and_verify(0..10).is_err());
    assert!(
        blob.try_read_bytes(HASH_BLOCK_BYTES..2 * HASH_BLOCK_BYTES, blob.clock.now()).is_none(),
        "the object is known to be damaged"
    );
}

#[tokio::test]
async fn new_object_is_verified_on_first_read_from_disk() {
    let dir = temp_dir_on_disk();
    let (store, _) = open_store_in(&dir);
    let entry = cache_content(&store, EXAMPLE_URL, &example_content(9 * HASH_BLOCK_LEN)).await;
    let path = store.files().object_path(&entry.object);
    let mapping = FileMapping::new(File::open(&path).unwrap(), entry.size).unwrap();
    let block_hashes = read_block_hash_file(&store.files().block_hashes_path(&entry.object)).unwrap();
    let modified = mapping.file().metadata().unwrap().modified().unwrap();
    let blob = Blob::from_new_object(entry.object, &mapping, block_hashes, store.clock()).unwrap();
    assert!(blob.try_read_bytes(0..10, blob.clock.now()).is_some());
    corrupt_cached_byte(&store, EXAMPLE_URL, 5);
    File::options().write(true).open(&path).unwrap().set_modified(modified).unwrap();
    drop_from_page_cache(&store, &entry);
    assert!(blob.read_and_verify(0..10).is_err());
}

#[tokio::test]
async fn file_modified_while_open_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let (entry, blob) = store_and_open_unverified(&store, &example_content(3 * HASH_BLOCK_LEN)).await;
    blob.verify_whole_file().unwrap();
    let file = File::options().write(true).open(store.files().object_path(&entry.object)).unwrap();
    file.set_len(2 * HASH_BLOCK_BYTES).unwrap();
    clock.advance(FILE_RECHECK_INTERVAL);
    assert!(
        blob.try_read_bytes(0..10, blob.clock.now()).is_none() && blob.read_and_verify(0..10).is_err(),
        "the remaining bytes are not served either"
    );
    assert!(Blob::open(store.files(), &entry, store.clock()).is_err());
}

#[tokio::test]
async fn frequent_requests_do_not_postpone_the_check_for_a_modified_file() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let (entry, blob) = store_and_open_unverified(&store, &example_content(3 * HASH_BLOCK_LEN)).await;
    blob.verify_whole_file().unwrap();
    corrupt_cached_byte(&store, EXAMPLE_URL, 5);
    // File timestamps are coarse, so the write alone may not have changed the modification time.
    let file = File::options().write(true).open(store.files().object_path(&entry.object)).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    let is_served = [(); 2].map(|()| {
        clock.advance(FILE_RECHECK_INTERVAL / 2);
        blob.try_read_bytes(0..10, clock.now()).is_some()
    });
    assert!(!is_served[1] && blob.read_and_verify(0..10).is_err());
}

#[tokio::test]
async fn small_object_is_verified_when_it_is_opened() {
    for len in [1, IN_MEMORY_OBJECT_BYTES_MAX as usize, HASH_BLOCK_LEN, HASHED_ON_OPEN_BYTES_MAX as usize] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let (entry, _) = store_and_open_unverified(&store, &example_content(len)).await;
        assert!(!store.files().block_hashes_path(&entry.object).exists(), "{len}");
        corrupt_cached_byte(&store, EXAMPLE_URL, len as u64 - 1);
        let opened = Blob::open(store.files(), &entry, store.clock());
        assert!(matches!(opened.unwrap_err().cause, Cause::Corrupt { .. }), "{len}");
    }
}

#[tokio::test]
async fn damaged_block_hashes_are_rebuilt_only_from_intact_content() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let (entry, _) = store_and_open_unverified(&store, &example_content(9 * HASH_BLOCK_LEN)).await;
    let hash_file = store.files().block_hashes_path(&entry.object);
    let original = std::fs::read(&hash_file).unwrap();
    assert_eq!(original.len(), 9 * 32);
    let mut tampered = original.clone();
    tampered[40] ^= 1;
    for wrong in [&original[..0], &original[..64], &original[..95], &tampered] {
        std::fs::write(&hash_file, wrong).unwrap();
        Blob::open(store.files(), &entry, store.clock()).unwrap().verify_whole_file().unwrap();
        assert_eq!(std::fs::read(&hash_file).unwrap(), original);
    }
    std::fs::remove_file(&hash_file).unwrap();
    corrupt_cached_byte(&store, EXAMPLE_URL, 70_000);
    assert!(Blob::open(store.files(), &entry, store.clock()).is_err());
    assert!(!hash_file.exists());
}
