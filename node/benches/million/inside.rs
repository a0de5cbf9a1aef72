//! Measures operations that cannot be observed from outside the process: lookups of objects that are not held open in
//! memory, and eviction.

use std::path::Path;
use std::time::Instant;

use imirror_store::WritePurpose;

use super::fill::{object_metadata, open_store, runtime};
use super::{percentile, pseudo_random_numbers};

/// The number of lookups to measure.
const LOOKUP_COUNT: usize = 20_000;

pub(super) fn measure_store(dir: &Path, objects: u64) {
    let start = Instant::now();
    let store = open_store(dir, 1 << 40);
    println!("store opened: {:?}", start.elapsed());
    let runtime = runtime();
    let start = Instant::now();
    for _ in 0..1000 {
        std::hint::black_box(store.usage());
    }
    println!("usage(): {:?}", start.elapsed() / 1000);
    let mut elapsed: Vec<_> =
        (pseudo_random_numbers(objects).map(|number| object_metadata(number).key).take(LOOKUP_COUNT))
            .map(|key| {
                let start = Instant::now();
                runtime.block_on(store.lookup(key)).unwrap();
                start.elapsed()
            })
            .collect();
    let [p50, p99] = [50, 99].map(|percent| percentile(&mut elapsed, percent));
    println!("lookup of {LOOKUP_COUNT} random entries: p50 {p50:?}, p99 {p99:?}");
    let bytes = store.usage().bytes;
    store.close();
    drop(store);

    // Open the store with no spare capacity, so that every new object causes eviction.
    let store = open_store(dir, bytes);
    for (label, incoming) in [("one object of 2000 bytes", 2000), ("1 MiB", 1 << 20), ("10 MiB", 10 << 20)] {
        let mut metadata = object_metadata(objects);
        metadata.total = Some(incoming);
        let before = store.usage().evictions;
        let start = Instant::now();
        let partial = store.begin_download(metadata, WritePurpose::Needed).unwrap();
        let elapsed = start.elapsed();
        let evicted = store.usage().evictions - before;
        println!("freeing space for {label}: {elapsed:?}, {evicted} objects evicted");
        partial.discard();
    }
    println!("memory of this process: {} MiB", super::program::process_memory(std::process::id(), "VmRSS") >> 10);
    store.close();
}
