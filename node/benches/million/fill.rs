//! Fills a store through its normal API, so each object is written, hashed, synced and indexed like a download.

use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_base::config::CacheSize;
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_store::{CachedResponseHead, NewObjectMetadata, Store, StoreOptions, WritePurpose};

use super::url;

const WORKER_COUNT: u64 = 32;

pub(super) fn fill_store(dir: &Path, objects: u64) {
    std::fs::create_dir_all(dir).unwrap();
    let store = open_store(dir, 1 << 40);
    store.reconcile_index_with_files();
    let stored = store.usage().objects;
    println!("filling: {stored} of {objects} objects are already stored");
    let start = Instant::now();
    let runtime = runtime();
    runtime.block_on(async {
        let workers: Vec<_> = (0..WORKER_COUNT)
            .map(|worker| {
                let store = store.clone();
                // Resume 100,000 objects before the stored count, because the parallel workers of an interrupted run
                // can leave gaps.
                let numbers =
                    (stored.saturating_sub(100_000)..objects).skip(worker as usize).step_by(WORKER_COUNT as usize);
                store.clone().writers().spawn("fill", async move {
                    for number in numbers.filter(|_| stored < objects) {
                        put_object(&store, number).await;
                        if number % 50_000 == 0 {
                            println!("filling: {number} objects after {:.0} s", start.elapsed().as_secs_f64());
                        }
                    }
                })
            })
            .collect();
        for worker in workers {
            worker.await.unwrap();
        }
    });
    store.close();
    println!("filled: {} objects, {} bytes", store.usage().objects, store.usage().bytes);
}

pub(super) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap()
}

pub(super) fn open_store(dir: &Path, limit: u64) -> Store {
    let size = CacheSize::Bytes(limit);
    let clock = Clock::system();
    Store::open(StoreOptions { dir: dir.to_owned(), size, memory_size: 64 << 20, open_files: 1000, clock }).unwrap()
}

async fn put_object(store: &Store, number: u64) {
    let metadata = object_metadata(number);
    if store.lookup(metadata.key).await.unwrap().is_some() {
        return;
    }
    let content = content(number);
    let partial = store.begin_download(metadata, WritePurpose::Needed).unwrap();
    partial.append(&content).unwrap();
    partial.finish_and_verify_hashes(content.len() as u64).unwrap();
    partial.commit_to_cache().unwrap();
}

/// Returns the `NewObjectMetadata` for storing package `number`, with response headers like those of a real mirror.
pub(super) fn object_metadata(number: u64) -> NewObjectMetadata {
    let url = Url::parse(&url(number)).unwrap();
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("content-type", "application/vnd.debian.binary-package".to_owned()),
        ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT".to_owned()),
        ("etag", format!("\"{number:x}-5f1418ec91b80\"")),
    ] {
        headers.insert(name, HeaderValue::try_from(value).unwrap());
    }
    let classified = classify_url(&url);
    let total = Some(content(number).len() as u64);
    let head = CachedResponseHead { status: StatusCode::OK, headers };
    NewObjectMetadata {
        key: url.key_hash(),
        url,
        class: classified.class,
        head,
        total,
        digest: classified.digest,
        confirmed_at: None,
    }
}

/// Returns between 100 and 2000 bytes of content that is unique to `number`.
pub(super) fn content(number: u64) -> Bytes {
    let len = 100 + (number.wrapping_mul(7919) % 1900) as usize;
    format!("{number:>20}").repeat(len.div_ceil(20)).into_bytes()[..len].to_vec().into()
}
