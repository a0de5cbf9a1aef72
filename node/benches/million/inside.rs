//! Measures operations that cannot be observed from outside the process: lookups of objects that are not held open in
//! memory, and eviction.

use std::path::Path;
use std::time::Instant;

use super::fill::{content, object_plan, open_store, runtime};
use super::{percentile, shuffled};

/// The number of lookups to measure.
const LOOKUP_COUNT: usize = 20_000;

pub(super) fn measure_store(dir: &Path, objects: u64) {
    let begun = Instant::now();
    let store = open_store(dir, 1 << 40);
    println!("store opened: {:?}", begun.elapsed());
    let runtime = runtime();
    let begun = Instant::now();
    for _ in 0..1000 {
        std::hint::black_box(store.usage());
    }
    println!("usage(): {:?}", begun.elapsed() / 1000);
    let mut took: Vec<_> = (shuffled(objects).map(|number| object_plan(number).key).take(LOOKUP_COUNT))
        .map(|key| {
            let begun = Instant::now();
            runtime.block_on(store.lookup(key)).unwrap();
            begun.elapsed()
        })
        .collect();
    let [p50, p99] = [50, 99].map(|part| percentile(&mut took, part));
    println!("lookup of {LOOKUP_COUNT} random entries: p50 {p50:?}, p99 {p99:?}");
    let bytes = store.usage().bytes;
    store.close();
    drop(store);

    // Open the store with no spare capacity, so that every new object causes eviction.
    let store = open_store(dir, bytes);
    for (what, incoming) in [("one object of 2000 bytes", 2000), ("1 MiB", 1 << 20), ("10 MiB", 10 << 20)] {
        let mut plan = object_plan(objects);
        plan.total = Some(incoming);
        let before = store.usage().evictions;
        let begun = Instant::now();
        let partial = store.begin_download(plan).unwrap();
        let (took, gone) = (begun.elapsed(), store.usage().evictions - before);
        println!("freeing space for {what}: {took:?}, {gone} objects evicted");
        partial.discard();
    }
    println!("memory of this process: {} MiB", super::program::process_memory(std::process::id(), "VmRSS") >> 10);
    store.close();
    std::hint::black_box(content(0));
}
