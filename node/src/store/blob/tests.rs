use super::*;
use crate::os::disk::tests::dir_on_disk;
use crate::os::mapping::Mapping;
use crate::store::Store;
use crate::store::tests::{corrupt_byte, put, store_in};
use mapped::HASH_VERIFICATION_TTL;
use std::fs::File;
use values::read_chaining_values;

const URL: &str = "http://example.org/p";
const GROUP_LEN: usize = GROUP_BYTES as usize;

fn content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 37 % 241) as u8 ^ (i >> 16) as u8).collect()
}

/// Stores an object and opens it unverified, as after a restart.
async fn store_content(store: &Store, content: &[u8]) -> (Arc<Entry>, Blob) {
    let entry = put(store, URL, content).await;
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
        GROUP_LEN - 1,
        GROUP_LEN,
        GROUP_LEN + 1,
        2 * GROUP_LEN,
        3 * GROUP_LEN + 5,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = store_in(&dir);
        let content = content(len);
        let (_, blob) = store_content(&store, &content).await;
        assert_eq!(
            (blob.len(), blob.is_held_in_memory()),
            (len as u64, len as u64 <= IN_MEMORY_OBJECT_BYTES_MAX),
            "{len}"
        );
        let blob = Arc::new(blob);
        assert_eq!(blob.read_bytes(0..len as u64).await.unwrap(), content, "{len}");
        blob.verify_all().unwrap();
    }
}

#[tokio::test]
async fn bytes_are_ready_only_after_they_were_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let content = content(4 * GROUP_LEN);
    let (_, blob) = store_content(&store, &content).await;
    assert!(blob.ready_bytes(0..10, blob.clock.now()).is_none());
    blob.read_and_verify(GROUP_BYTES + 1..GROUP_BYTES + 2).unwrap();
    assert_eq!(
        blob.ready_bytes(GROUP_BYTES..2 * GROUP_BYTES, blob.clock.now()).unwrap(),
        content[GROUP_LEN..2 * GROUP_LEN],
        "the group has been verified"
    );
    assert!(
        blob.ready_bytes(GROUP_BYTES - 1..GROUP_BYTES, blob.clock.now()).is_none()
            && blob.ready_bytes(GROUP_BYTES..2 * GROUP_BYTES + 1, blob.clock.now()).is_none()
    );
    clock.advance(FILE_RECHECK_INTERVAL);
    assert!(
        blob.ready_bytes(GROUP_BYTES..2 * GROUP_BYTES, blob.clock.now()).is_some(),
        "the file was checked again and is unchanged"
    );
    assert!(blob.ready_bytes(0..GROUP_BYTES, blob.clock.now()).is_none());
}

#[tokio::test]
async fn damage_is_detected_only_in_the_affected_group() {
    for damaged in 0..4u64 {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = store_in(&dir);
        let content = content(3 * GROUP_LEN + 100);
        let entry = put(&store, URL, &content).await;
        corrupt_byte(&store, URL, damaged * GROUP_BYTES + 50);
        let open = || Blob::open(store.files(), &entry, store.clock()).unwrap();
        for group in 0..4 {
            let checked = open().read_and_verify(group * GROUP_BYTES..group * GROUP_BYTES + 1);
            assert_eq!(checked.is_err(), group == damaged, "group {group}, damaged {damaged}");
        }
        let blob = open();
        assert!(matches!(blob.verify_all().unwrap_err().cause, Cause::Corrupt { .. }));
        // An object that is known to be damaged serves no more bytes.
        assert!(blob.ready_bytes(0..1, blob.clock.now()).is_none() && blob.read_and_verify(0..1).is_err());
    }
}

/// Drops at least the start of an object's file from the page cache. `fadvise` is repeated because the kernel keeps
/// pages that are temporarily in use, for example during a commit of the file system's journal.
fn drop_from_page_cache(store: &Store, entry: &Entry) {
    let mapping = Mapping::new(File::open(store.files().object_path(&entry.object)).unwrap(), entry.size).unwrap();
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
    let dir = dir_on_disk();
    let (store, clock) = store_in(&dir);
    let content = content(3 * GROUP_LEN);
    let (entry, blob) = store_content(&store, &content).await;
    let modified =
        File::open(store.files().object_path(&entry.object)).unwrap().metadata().unwrap().modified().unwrap();
    blob.verify_all().unwrap();
    // Silent disk corruption does not change the file's timestamps.
    corrupt_byte(&store, URL, 5);
    let file = File::options().write(true).open(store.files().object_path(&entry.object)).unwrap();
    file.set_modified(modified).unwrap();
    drop_from_page_cache(&store, &entry);
    assert!(blob.ready_bytes(0..10, blob.clock.now()).is_none(), "the pages are not in memory");
    blob.read_and_verify(GROUP_BYTES..2 * GROUP_BYTES).unwrap();
    assert_eq!(
        blob.ready_bytes(GROUP_BYTES..2 * GROUP_BYTES, blob.clock.now()).unwrap(),
        content[GROUP_LEN..2 * GROUP_LEN]
    );

    clock.advance(HASH_VERIFICATION_TTL);
    drop_from_page_cache(&store, &entry);
    assert!(blob.read_and_verify(0..10).is_err());
    assert!(
        blob.ready_bytes(GROUP_BYTES..2 * GROUP_BYTES, blob.clock.now()).is_none(),
        "the object is known to be damaged"
    );
}

#[tokio::test]
async fn new_object_is_verified_on_first_read_from_disk() {
    let dir = dir_on_disk();
    let (store, _) = store_in(&dir);
    let entry = put(&store, URL, &content(3 * GROUP_LEN)).await;
    let path = store.files().object_path(&entry.object);
    let mapping = Mapping::new(File::open(&path).unwrap(), entry.size).unwrap();
    let values = read_chaining_values(&store.files().chaining_values_path(&entry.object)).unwrap();
    let modified = mapping.file().metadata().unwrap().modified().unwrap();
    let blob = Blob::from_new_object(entry.object, &mapping, values, store.clock()).unwrap();
    assert!(blob.ready_bytes(0..10, blob.clock.now()).is_some());
    corrupt_byte(&store, URL, 5);
    File::options().write(true).open(&path).unwrap().set_modified(modified).unwrap();
    drop_from_page_cache(&store, &entry);
    assert!(blob.read_and_verify(0..10).is_err());
}

#[tokio::test]
async fn file_modified_while_open_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = store_in(&dir);
    let (entry, blob) = store_content(&store, &content(3 * GROUP_LEN)).await;
    blob.verify_all().unwrap();
    let file = File::options().write(true).open(store.files().object_path(&entry.object)).unwrap();
    file.set_len(2 * GROUP_BYTES).unwrap();
    clock.advance(FILE_RECHECK_INTERVAL);
    assert!(
        blob.ready_bytes(0..10, blob.clock.now()).is_none() && blob.read_and_verify(0..10).is_err(),
        "the remaining bytes are not served either"
    );
    assert!(Blob::open(store.files(), &entry, store.clock()).is_err());
}

#[tokio::test]
async fn a_small_object_is_checked_when_it_is_opened() {
    for len in [1, IN_MEMORY_OBJECT_BYTES_MAX as usize, GROUP_LEN] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = store_in(&dir);
        let (entry, _) = store_content(&store, &content(len)).await;
        corrupt_byte(&store, URL, len as u64 - 1);
        let opened = Blob::open(store.files(), &entry, store.clock());
        assert!(matches!(opened.unwrap_err().cause, Cause::Corrupt { .. }), "{len}");
    }
}

#[tokio::test]
async fn damaged_group_list_is_rebuilt_only_from_intact_content() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = store_in(&dir);
    let (entry, _) = store_content(&store, &content(3 * GROUP_LEN)).await;
    let list = store.files().chaining_values_path(&entry.object);
    let right = std::fs::read(&list).unwrap();
    assert_eq!(right.len(), 3 * 32);
    let mut tampered = right.clone();
    tampered[40] ^= 1;
    for wrong in [&right[..0], &right[..64], &right[..95], &tampered] {
        std::fs::write(&list, wrong).unwrap();
        Blob::open(store.files(), &entry, store.clock()).unwrap().verify_all().unwrap();
        assert_eq!(std::fs::read(&list).unwrap(), right);
    }
    std::fs::remove_file(&list).unwrap();
    corrupt_byte(&store, URL, 70_000);
    assert!(Blob::open(store.files(), &entry, store.clock()).is_err());
    assert!(!list.exists());
}
