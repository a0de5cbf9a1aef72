use imirror_base::fault::Cause;
use imirror_content::{Algorithm, Digest, Url};

use super::*;
use crate::blocks::HASH_BLOCK_BYTES;
use crate::tests::{example_metadata, open_store_in};
use journal::{BYTES_BETWEEN_JOURNAL_UPDATES_MIN, JOURNAL_UPDATE_INTERVAL_MIN};
use proptest::prelude::*;
use sha2::Digest as _;

const EXAMPLE_URL: &str = "http://example.org/p";
const HASH_BLOCK_LEN: usize = HASH_BLOCK_BYTES as usize;

fn example_content(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 31 % 251) as u8 ^ (i >> 16) as u8).collect()
}

fn begin_example_download(dir: &tempfile::TempDir, total: Option<u64>, digest: Option<Digest>) -> Arc<PartialObject> {
    open_store_in(dir)
        .0
        .begin_download(NewObjectMetadata { digest, ..example_metadata(EXAMPLE_URL, total) }, WritePurpose::Needed)
        .unwrap()
}

fn sha256(bytes: &[u8]) -> Digest {
    Digest::new(Algorithm::Sha256, &sha2::Sha256::digest(bytes)).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// An object's ID is the plain BLAKE3 hash of its content. This holds for any size of the chunks, whether
    /// they are hashed from memory or from the file, and whether or not the length is known in advance.
    #[test]
    fn object_id_is_blake3_of_content_for_any_chunks(
        len in prop_oneof![Just(0), Just(1), Just(HASH_BLOCK_LEN - 1), Just(HASH_BLOCK_LEN), Just(HASH_BLOCK_LEN + 1), Just(2 * HASH_BLOCK_LEN), 1..5 * HASH_BLOCK_LEN],
        is_length_known: bool,
        seed in any::<u64>(),
        size in prop_oneof![Just(30_011), Just(HASH_BLOCK_LEN), Just(2 * HASH_BLOCK_LEN), 1000..3 * HASH_BLOCK_LEN],
    ) {
        let dir = tempfile::tempdir().unwrap();
        let content = example_content(len);
        let partial = begin_example_download(&dir, is_length_known.then_some(len as u64), Some(sha256(&content)));
        let rng = |i: &usize| blake3::hash(&(seed ^ *i as u64).to_le_bytes()).as_bytes().to_vec();
        for (i, chunk) in content.chunks(size).enumerate() {
            match rng(&i)[2] % 2 {
                0 => partial.append(chunk).unwrap(),
                _ => partial.append_buffers((i * size) as u64, &[Bytes::copy_from_slice(chunk)]).unwrap(),
            }
            match rng(&i)[0] % 4 {
                0 => {}
                1 => partial.hash_received_blocks().unwrap(),
                _ => {
                    let (a, b) = chunk.split_at(chunk.len() * usize::from(rng(&i)[1]) / 256);
                    let parts = [a, &[], b].map(Bytes::copy_from_slice);
                    partial.hash_written_buffers((i * size) as u64, &parts).unwrap();
                }
            }
        }
        prop_assert_eq!(partial.received_len(), len as u64);
        let object = partial.finish_and_verify_hashes(len as u64).unwrap();
        prop_assert_eq!(object.0, *blake3::hash(&content).as_bytes());
        prop_assert_eq!(&partial.read_bytes(0..len as u64).unwrap()[..], &content[..]);
    }
}

#[test]
fn bytes_after_a_failed_write_do_not_fill_its_gap() {
    let dir = tempfile::tempdir().unwrap();
    let content = Bytes::from(example_content(3000));
    let download = begin_example_download(&dir, Some(3000), None);
    download.append_buffers(0, &[content.slice(..1000)]).unwrap();

    let (partial, away) = (dir.path().join("partial"), dir.path().join("away"));
    fs::rename(&partial, &away).unwrap();
    fs::write(&partial, "").unwrap();
    assert!(download.append_buffers(1000, &[content.slice(1000..2000)]).is_err());
    fs::remove_file(&partial).unwrap();
    fs::rename(&away, &partial).unwrap();

    assert!(download.append_buffers(2000, &[content.slice(2000..)]).is_err());
    assert_eq!(download.received_len(), 1000);
}

#[tokio::test]
async fn first_chunk_of_download_is_readable_without_disk_io() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let content = Bytes::from(example_content(2 * HASH_BLOCK_LEN));
    let partial = dir.path().join("partial");
    let files = || fs::read_dir(&partial).unwrap().count();
    let begin = || {
        let partial_object = store
            .begin_download(example_metadata(EXAMPLE_URL, Some(2 * HASH_BLOCK_BYTES)), WritePurpose::Needed)
            .unwrap();
        partial_object.append_buffers(0, &[content.slice(..1000)]).unwrap();
        assert_eq!((files(), partial_object.try_read_bytes(0..1000).unwrap()), (0, content.slice(..1000)));
        partial_object
    };
    // The first chunk is written to disk when more data arrives, or when the download is suspended.
    let partial_object = begin();
    partial_object.append_buffers(1000, &[content.slice(1000..2000)]).unwrap();
    assert_eq!((files(), partial_object.try_read_bytes(0..2000).unwrap()), (1, content.slice(..2000)));
    partial_object.discard();
    let partial_object = begin();
    partial_object.suspend().unwrap();
    assert_eq!(
        store.resume_download(partial_object.metadata().key).unwrap().read_bytes(0..1000).unwrap(),
        content.slice(..1000)
    );
    partial_object.discard();
    // A discarded download never creates a file under `partial/`.
    let partial_object = begin();
    partial_object.discard();
    partial_object.append_buffers(1000, &[content.slice(1000..)]).unwrap();
    partial_object.finish_and_verify_hashes(2 * HASH_BLOCK_BYTES).unwrap();
    partial_object.commit_to_cache().unwrap();
    assert_eq!((files(), partial_object.try_read_bytes(0..2 * HASH_BLOCK_BYTES).unwrap()), (0, content.clone()));
    assert!(store.lookup(partial_object.metadata().key).await.unwrap().is_none());
    // After a disk error, new downloads create their file immediately until the disk recovers.
    let partial_object = begin();
    // A file takes the place of the directory, because the store would recreate a directory that is only missing.
    fs::rename(&partial, dir.path().join("away")).unwrap();
    fs::write(&partial, "").unwrap();
    assert!(partial_object.append_buffers(1000, &[content.slice(1000..2000)]).is_err());
    assert_eq!(partial_object.try_read_bytes(0..1000).unwrap(), content.slice(..1000));
    assert!(
        store.begin_download(example_metadata(EXAMPLE_URL, Some(2 * HASH_BLOCK_BYTES)), WritePurpose::Needed).is_err()
            && store.has_disk_problem()
    );
    fs::remove_file(&partial).unwrap();
    fs::rename(dir.path().join("away"), &partial).unwrap();
    assert!(
        store.begin_download(example_metadata(EXAMPLE_URL, Some(2 * HASH_BLOCK_BYTES)), WritePurpose::Needed).is_ok()
            && !store.has_disk_problem()
    );
}

#[test]
fn missing_bytes_are_not_served() {
    for is_length_known in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let partial = begin_example_download(&dir, is_length_known.then_some(1000), None);
        partial.append(&[1; 200]).unwrap();
        assert!(partial.read_bytes(150..201).is_err() && partial.read_bytes(300..400).is_err());
        assert_eq!(partial.read_bytes(150..200).unwrap(), vec![1; 50]);
        assert!(partial.finish_and_verify_hashes(1000).is_err(), "the file is incomplete");
        assert_eq!(partial.append(&[0; 801]).is_err(), is_length_known, "the write extends past the end");
        partial.suspend().unwrap();
        assert!(partial.append(&[1]).is_err(), "a suspended download cannot be written");
    }
}

#[test]
fn wrong_digest_is_detected_at_every_length() {
    for len in [0, 1, HASH_BLOCK_LEN, HASH_BLOCK_LEN + 1, 3 * HASH_BLOCK_LEN] {
        let dir = tempfile::tempdir().unwrap();
        let content = example_content(len);
        let partial = begin_example_download(&dir, Some(len as u64), Some(sha256(b"something else")));
        partial.append(&content).unwrap();
        partial.hash_received_blocks().unwrap();
        let fault = partial.finish_and_verify_hashes(len as u64).unwrap_err();
        let Cause::WrongDigest { expected, got, .. } = fault.cause else { panic!("{fault}") };
        assert_eq!((&*expected, &*got), (&*sha256(b"something else").to_string(), &*sha256(&content).to_string()));
    }
}

#[test]
fn vectored_write_stores_parts_in_order() {
    use std::io::{Read, Seek};
    let mut file = tempfile::tempfile().unwrap();
    let content = example_content(70_000);
    // Split the content into more buffers than the kernel accepts in one `pwritev` call, and include empty buffers.
    let mut parts: Vec<_> = content.chunks(50).flat_map(|part| [IoSlice::new(part), IoSlice::new(&[])]).collect();
    write_all_at(&file, &mut parts, 3).unwrap();
    write_all_at(&file, &mut [], 3).unwrap();
    let mut written = Vec::new();
    file.rewind().unwrap();
    file.read_to_end(&mut written).unwrap();
    assert!(written[..3] == [0; 3] && written[3..] == content);
}

#[tokio::test]
async fn unverified_download_is_not_cached_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let partial = store
        .begin_download(
            NewObjectMetadata { digest: Some(sha256(b"")), ..example_metadata(EXAMPLE_URL, Some(10)) },
            WritePurpose::Needed,
        )
        .unwrap();
    partial.append(&[0; 10]).unwrap();
    assert!(partial.finish_and_verify_hashes(10).is_err());
    assert!(partial.commit_to_cache().is_err());
    assert!(store.lookup(partial.metadata().key).await.unwrap().is_none());
    partial.discard();
    assert_eq!(fs::read_dir(dir.path().join("partial")).unwrap().count(), 0);
    // Existing readers can still read the discarded download.
    assert_eq!(partial.read_bytes(0..10).unwrap(), vec![0; 10]);
    drop(partial);
    assert_eq!(store.usage().bytes, 0);
}

#[test]
fn a_reader_on_another_thread_sees_only_what_was_written() {
    let content = example_content(5 * HASH_BLOCK_LEN + 17);
    for is_length_known in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let partial = begin_example_download(&dir, is_length_known.then_some(content.len() as u64), None);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for chunk in content.chunks(4099) {
                    partial.append(chunk).unwrap();
                }
            });
            let mut at = 0;
            while at < content.len() {
                let until = partial.received_len() as usize;
                assert!(partial.read_bytes(at as u64..until as u64).unwrap() == content[at..until]);
                at = until;
            }
        });
    }
}

#[test]
fn suspended_download_resumes_with_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let content = example_content(3 * HASH_BLOCK_LEN);
    let partial = store
        .begin_download(
            NewObjectMetadata {
                digest: Some(sha256(&content)),
                ..example_metadata(EXAMPLE_URL, Some(3 * HASH_BLOCK_BYTES))
            },
            WritePurpose::Needed,
        )
        .unwrap();
    partial.append(&content[..HASH_BLOCK_LEN + 5]).unwrap();
    partial.suspend().unwrap();
    let key = partial.metadata().key;
    drop(partial);
    let partial = store.resume_download(key).unwrap();
    assert_eq!(partial.received_len(), HASH_BLOCK_BYTES + 5);
    partial.append(&content[HASH_BLOCK_LEN + 5..]).unwrap();
    assert_eq!(partial.finish_and_verify_hashes(3 * HASH_BLOCK_BYTES).unwrap().0, *blake3::hash(&content).as_bytes());
    partial.suspend().unwrap();
    drop(partial);
    // A damaged journal, a different file length or a missing journal prevents resuming.
    let journal = store.files().download_journal_path(&key);
    let file = store.files().partial_download_path(&key);
    let record = fs::read(&journal).unwrap();
    for end in [0, 1, record.len() / 2, record.len() - 1] {
        fs::write(&journal, &record[..end]).unwrap();
        assert!(store.resume_download(key).is_none(), "{end}");
    }
    fs::write(&journal, &record).unwrap();
    assert!(store.resume_download(key).is_some());
    File::options().write(true).open(&file).unwrap().set_len(HASH_BLOCK_BYTES).unwrap();
    assert!(store.resume_download(key).is_none());
    fs::remove_file(&journal).unwrap();
    assert!(store.resume_download(key).is_none());
}

#[test]
fn journal_is_not_replaced_by_one_that_covers_fewer_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let partial =
        store.begin_download(example_metadata(EXAMPLE_URL, Some(4 * HASH_BLOCK_BYTES)), WritePurpose::Needed).unwrap();
    partial.append(&example_content(HASH_BLOCK_LEN)).unwrap();
    let earlier_len = partial.fsync_received_bytes().unwrap();
    partial.append(&example_content(HASH_BLOCK_LEN)).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| (0..200).for_each(|_| partial.write_journal(earlier_len).unwrap()));
            scope.spawn(|| (0..20).for_each(|_| partial.suspend().unwrap()));
        }
    });
    partial.write_journal(earlier_len).unwrap();
    let resumed = store.resume_download(partial.metadata().key).unwrap();
    assert_eq!(resumed.received_len(), 2 * HASH_BLOCK_BYTES);
    assert_eq!(
        fs::read_dir(dir.path().join("partial")).unwrap().count(),
        2,
        "only the partial file and its journal remain"
    );
}

#[test]
fn journal_update_is_due_after_enough_bytes_and_time() {
    let dir = tempfile::tempdir().unwrap();
    let (store, clock) = open_store_in(&dir);
    let partial = store
        .begin_download(
            example_metadata(EXAMPLE_URL, Some(3 * BYTES_BETWEEN_JOURNAL_UPDATES_MIN)),
            WritePurpose::Needed,
        )
        .unwrap();
    let chunk = vec![1; usize::try_from(BYTES_BETWEEN_JOURNAL_UPDATES_MIN).unwrap()];
    partial.append(&chunk).unwrap();
    assert!(!partial.is_journal_update_due(), "the journal interval has not passed yet");
    clock.advance(JOURNAL_UPDATE_INTERVAL_MIN);
    assert!(partial.is_journal_update_due());
    partial.update_journal().unwrap();
    clock.advance(JOURNAL_UPDATE_INTERVAL_MIN);
    assert!(!partial.is_journal_update_due(), "no new data has arrived");
    partial.append(&chunk).unwrap();
    assert!(partial.is_journal_update_due());
    let key = partial.metadata().key;
    drop(partial);
    assert_eq!(
        store.resume_download(key).unwrap().received_len(),
        BYTES_BETWEEN_JOURNAL_UPDATES_MIN,
        "only journalled bytes are resumed"
    );
}

#[test]
fn old_journal_is_never_applied_to_newer_download() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let older =
        store.begin_download(example_metadata(EXAMPLE_URL, Some(HASH_BLOCK_BYTES)), WritePurpose::Needed).unwrap();
    older.append(&example_content(HASH_BLOCK_LEN)).unwrap();
    let newer =
        store.begin_download(example_metadata(EXAMPLE_URL, Some(HASH_BLOCK_BYTES)), WritePurpose::Needed).unwrap();
    newer.append(&[1]).unwrap();
    older.suspend().unwrap();
    assert!(store.resume_download(newer.metadata().key).is_none());
}

#[tokio::test]
async fn newer_download_of_same_key_replaces_older_download() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let older = store.begin_download(example_metadata(EXAMPLE_URL, Some(10)), WritePurpose::Needed).unwrap();
    older.append(&[1; 10]).unwrap();
    older.finish_and_verify_hashes(10).unwrap();
    let newer = store.begin_download(example_metadata(EXAMPLE_URL, Some(10)), WritePurpose::Needed).unwrap();
    newer.append(&[2; 10]).unwrap();
    newer.finish_and_verify_hashes(10).unwrap();
    // Commit the older of two downloads of the same URL. Its readers get the complete content, but lookups never find
    // it, either before or after the newer download is committed.
    older.commit_to_cache().unwrap();
    assert!(store.lookup(older.metadata().key).await.unwrap().is_none());
    let entry = newer.commit_to_cache().unwrap();
    assert_eq!(store.lookup(entry.key).await.unwrap().unwrap().object, entry.object);
    assert_eq!(store.open_blob(&entry).await.unwrap().read_bytes(0..10).await.unwrap(), vec![2; 10]);
    assert_eq!(older.read_bytes(0..10).unwrap(), vec![1; 10], "existing readers keep their content");
}

#[test]
fn corrupted_partial_file_is_not_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let content = example_content(4 * HASH_BLOCK_LEN);
    let key = Url::parse(EXAMPLE_URL).unwrap().key_hash();
    let suspended = || {
        let partial = store
            .begin_download(example_metadata(EXAMPLE_URL, Some(4 * HASH_BLOCK_BYTES)), WritePurpose::Needed)
            .unwrap();
        partial.append(&content[..HASH_BLOCK_LEN + 5]).unwrap();
        partial.suspend().unwrap();
    };
    let flip = |at: u64| {
        let file = File::options().read(true).write(true).open(store.files().partial_download_path(&key)).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[!byte[0]], at).unwrap();
    };
    // Damage is detected in a complete 64 KiB block, and in the received bytes after that block.
    for (at, was_received) in
        [(70, true), (HASH_BLOCK_BYTES + 4, true), (HASH_BLOCK_BYTES + 5, false), (4 * HASH_BLOCK_BYTES - 1, false)]
    {
        suspended();
        flip(at);
        assert_eq!(store.resume_download(key).is_none(), was_received, "{at}");
    }
    // A journal written by an earlier version of imirror has no checksum of the data, and is still accepted.
    suspended();
    let record = fs::read(store.files().download_journal_path(&key)).unwrap();
    let record = files::verify_checksum(&record).unwrap();
    let older = files::with_checksum(&record[..record.len() - 33]);
    fs::write(store.files().download_journal_path(&key), older).unwrap();
    assert!(store.resume_download(key).is_some());
}

#[test]
fn bytes_that_arrive_after_the_journal_is_frozen_are_not_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open_store_in(&dir);
    let partial = store.begin_download(example_metadata(EXAMPLE_URL, Some(30)), WritePurpose::Needed).unwrap();
    partial.append(&[1; 10]).unwrap();
    partial.update_journal().unwrap();
    partial.freeze_journal();
    partial.append(&[2; 10]).unwrap();
    partial.suspend().unwrap();
    assert_eq!(store.resume_download(partial.metadata().key).unwrap().received_len(), 10);
}
