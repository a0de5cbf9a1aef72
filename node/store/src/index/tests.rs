use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_content::family::ContentClass;

use super::*;
use crate::object::{CachedResponseHead, NewObjectMetadata};

fn example_entry(url: &str, object: u8, size: u64) -> Arc<CacheEntry> {
    let url = Url::parse(url).unwrap();
    let head = CachedResponseHead { status: http::StatusCode::OK, headers: http::HeaderMap::new() };
    let key = url.key_hash();
    let metadata = NewObjectMetadata {
        url,
        key,
        class: ContentClass::Package,
        head,
        total: Some(size),
        digest: None,
        confirmed_at: None,
    };
    Arc::new(CacheEntry::new(&metadata, ObjectId([object; 32]), size, Timestamp(1)))
}

#[test]
fn object_is_counted_once_and_removed_with_its_last_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index.redb");
    let index = Index::open(&path, Clock::manual(Timestamp(0))).unwrap();
    let a = example_entry("http://example.org/a", 1, 10);
    let b = example_entry("http://example.org/b", 1, 10);
    let batch = [IndexChange::Put(a.clone()), IndexChange::Put(b.clone())];
    assert!(index.commit(&batch).unwrap().objects.is_empty());
    assert_eq!((index.object_count(), index.total_bytes()), (1, 10));
    // The URLs `a` and `b` share one object. Store a new version under `a`, while `b` still refers to the old object.
    let newer = example_entry("http://example.org/a", 2, 7);
    let unreferenced = index.commit(&[IndexChange::Put(newer.clone())]).unwrap();
    assert_eq!((unreferenced.entries, unreferenced.objects.len()), (vec![(a.object, a.key)], 0));
    assert_eq!((index.object_count(), index.total_bytes()), (2, 17));
    assert_eq!(index.commit(&[IndexChange::Remove(b.key)]).unwrap().objects, vec![b.object]);
    // Storing the same object again leaves no files to delete.
    let unreferenced = index.commit(&[IndexChange::Put(newer.clone())]).unwrap();
    assert_eq!((unreferenced.entries.len(), unreferenced.objects.len(), index.object_count()), (0, 0, 1));
    drop(index);
    let index = Index::open(&path, Clock::manual(Timestamp(0))).unwrap();
    assert_eq!((index.object_count(), index.total_bytes()), (1, 7));
    assert_eq!(index.look_up(&a.key).unwrap().unwrap().object, newer.object);
    assert!(index.look_up(&b.key).unwrap().is_none());
}

#[test]
fn object_is_assumed_to_be_in_use_if_the_index_is_unreadable() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(&dir.path().join("index.redb"), Clock::manual(Timestamp(0))).unwrap();
    assert!(!index.references_object(&ObjectId([1; 32])));
    *index.db.lock() = None;
    assert!(index.references_object(&ObjectId([1; 32])));
}

#[test]
fn object_count_and_size_stay_correct_with_multiple_writers() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(&dir.path().join("index.redb"), Clock::manual(Timestamp(0))).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..4u8 {
            let index = &index;
            scope.spawn(move || {
                for round in 0..10u8 {
                    let url = format!("http://example.org/{thread}/{round}");
                    let entry = example_entry(&url, thread * 10 + round, 10);
                    index.commit(&[IndexChange::Put(entry.clone())]).unwrap();
                    if round % 2 == 0 {
                        index.commit(&[IndexChange::Remove(entry.key)]).unwrap();
                    }
                }
            });
        }
    });
    assert_eq!((index.object_count(), index.total_bytes()), (20, 200));
}

#[test]
fn lookups_see_pending_changes_before_the_index_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(&dir.path().join("index.redb"), Clock::manual(Timestamp(0))).unwrap();
    let on_disk = || index.bytes.load(Ordering::Relaxed);
    let a = example_entry("http://example.org/a", 1, 10);
    index.add_pending_change(&IndexChange::Put(a.clone()));
    let mirror = example_entry("http://example.net/a", 1, 10);
    index.add_pending_change(&IndexChange::Put(mirror.clone()));
    assert_eq!((on_disk(), index.lock_pending().unindexed_object_bytes()), (0, 10), "one object with two keys");
    index.commit(&[IndexChange::Put(mirror.clone())]).unwrap();
    assert_eq!((on_disk(), index.lock_pending().unindexed_object_bytes()), (10, 0), "the second key adds no bytes");
    index.commit(&[IndexChange::Remove(mirror.key)]).unwrap();
    index.clear_pending_changes(&[IndexChange::Put(mirror)]);
    assert_eq!((on_disk(), index.lock_pending().unindexed_object_bytes()), (0, 10));
    assert!(index.look_up(&a.key).unwrap().is_some());
    index.commit(&[IndexChange::Put(a.clone())]).unwrap();
    index.add_pending_change(&IndexChange::Remove(a.key));
    index.clear_pending_changes(&[IndexChange::Put(a.clone())]);
    assert!(index.look_up(&a.key).unwrap().is_none() && !index.has_no_entry_or_pending_change(&a.key));
    index.commit(&[IndexChange::Remove(a.key)]).unwrap();
    assert!(!index.has_no_entry_or_pending_change(&a.key));
    index.clear_pending_changes(&[IndexChange::Remove(a.key)]);
    assert!(index.pending_change_count() == 0 && index.has_no_entry_or_pending_change(&a.key));
    assert_eq!(index.object_count(), 0);
}

#[test]
fn unwritten_objects_count_towards_cache_size_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::open(&dir.path().join("index.redb"), Clock::manual(Timestamp(0))).unwrap();
    let rng: Vec<u8> = (0..40u8).flat_map(|i| *blake3::hash(&[i]).as_bytes()).collect();
    let mut batch = Vec::new();
    for rng in rng.as_chunks::<3>().0 {
        let entry = example_entry(&format!("http://example.org/{}", rng[0] % 8), rng[1] % 6, 1 << (rng[1] % 6));
        let change = if rng[2] % 4 == 0 { IndexChange::Remove(entry.key) } else { IndexChange::Put(entry) };
        index.add_pending_change(&change);
        batch.push(change);
        // Occasionally write only the older half of the batch, so that the on-disk index lags behind the newer changes.
        if rng[2] % 16 == 1 {
            index.commit(&batch[..batch.len() / 2]).unwrap();
            index.clear_pending_changes(&batch[..batch.len() / 2]);
            batch.drain(..batch.len() / 2);
        }
        let mut objects: std::collections::BTreeMap<_, _> =
            index.pending_entries().iter().map(|entry| (entry.object, entry.size)).collect();
        assert!(objects.keys().all(|object| index.has_pending_entry_for_object(object)));
        objects.retain(|object, _| !index.references_object(object));
        assert_eq!(index.lock_pending().unindexed_object_bytes(), objects.values().sum::<u64>());
    }
    index.commit(&batch).unwrap();
    index.clear_pending_changes(&batch);
    assert_eq!((index.pending_change_count(), index.lock_pending().unindexed_object_bytes()), (0, 0));
    index.check_consistency(true).unwrap();
    assert_eq!(index.replacement_count(), 0);
}

#[test]
fn flipped_bit_and_lost_entry_are_detected_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index.redb");
    let write = |path: &Path, key: &KeyHash, value: Option<&[u8]>| {
        let db = Database::create(path).unwrap();
        let write = db.begin_write().unwrap();
        let mut entries = write.open_table(ENTRIES_TABLE).unwrap();
        match value {
            Some(value) => drop(entries.insert(&key.0, value).unwrap()),
            None => drop(entries.remove(&key.0).unwrap()),
        }
        drop(entries);
        write.commit().unwrap();
    };
    let a = example_entry("http://example.org/a", 1, 10);
    let b = example_entry("http://example.org/b", 2, 10);
    let fill = || {
        let index = Index::open(&path, Clock::manual(Timestamp(0))).unwrap();
        index.commit(&[IndexChange::Put(a.clone()), IndexChange::Put(b.clone())]).unwrap();
    };
    fill();
    // Write the index entry without a checksum, as earlier versions of imirror did.
    write(&path, &a.key, Some(&postcard::to_vec(&EntryOnDisk::from(&*a)).unwrap()));
    let index = Index::open(&path, Clock::manual(Timestamp(0))).unwrap();
    index.check_consistency(true).unwrap();
    assert_eq!((index.look_up(&a.key).unwrap().unwrap().object, index.replacement_count()), (a.object, 0));
    drop(index);
    let mut tampered = encode_entry(&a).unwrap();
    tampered[60] ^= 1;
    for (value, is_detected_by_lookup) in [(Some(&tampered[..]), true), (None, false)] {
        write(&path, &a.key, value);
        let index = Index::open(&path, Clock::manual(Timestamp(0))).unwrap();
        assert!(index.look_up(&a.key).unwrap().is_none());
        assert_eq!(index.replacement_count() == 1, is_detected_by_lookup);
        index.check_consistency(true).unwrap();
        assert_eq!(
            (index.replacement_count(), index.object_count()),
            (1, 0),
            "an empty index has replaced the damaged one"
        );
        drop(index);
        fill();
    }
}

#[test]
fn package_requested_by_digest_counts_as_a_distribution_even_in_an_earlier_index() {
    use shares::DiskUsageCategory::{ByDigest, Distributions};
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index.redb");
    let open = || Index::open(&path, Clock::manual(Timestamp(0))).unwrap();
    let usage = |index: Index| Vec::from_iter(index.usage_by_category().into_iter().filter(|(_, bytes)| *bytes > 0));
    let put = |file: &str, object: u8, size| {
        let url = format!("https://example.org/{file}/imirror-by-digest/sha256:{}", object.to_string().repeat(64));
        IndexChange::Put(example_entry(&url, object, size))
    };
    let index = open();
    index.commit(&[put("pool/tool_1_amd64.deb", 1, 10), put("lab/tiny/resolve/main/a.bin", 2, 7)]).unwrap();
    assert_eq!(usage(index), [(Distributions, 10), (ByDigest, 7)]);

    let db = Database::create(&path).unwrap();
    let write = db.begin_write().unwrap();
    let mut totals = write.open_table(TOTALS_TABLE).unwrap();
    totals.insert("bytes by digest", 17).unwrap();
    assert!(totals.remove("by digest excludes packages").unwrap().is_some());
    drop(totals);
    write.commit().unwrap();
    drop(db);
    assert_eq!(usage(open()), [(Distributions, 10), (ByDigest, 7)]);
}
