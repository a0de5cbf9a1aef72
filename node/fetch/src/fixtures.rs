//! A node for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used)] // Only tests call this code.

use imirror_base::config::{AllowedDestination, CacheSize};
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_store::{Store, StoreOptions};
use tempfile::TempDir;

use super::NodeHandles;

/// Creates the handles of a standalone node that caches in `dir` and may connect to loopback servers.
pub fn handles_caching_in(dir: &TempDir, clock: &Clock) -> NodeHandles {
    let dir = dir.path().to_owned();
    let size = CacheSize::Bytes(64 << 20);
    let options = StoreOptions { dir, size, memory_size: 1 << 20, open_files: 100, clock: clock.clone() };
    let allow = vec![AllowedDestination { net: "127.0.0.1/32".parse().unwrap(), port: None }];
    NodeHandles::for_tests("lab1", Store::open(options).unwrap(), Site::standalone(), clock.clone(), allow).unwrap()
}
