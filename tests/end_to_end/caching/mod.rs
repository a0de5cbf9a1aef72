//! Tests what a node serves and caches, and how it follows a repository's metadata.

mod arch;
mod connections;
mod decision_tree;
mod differential;
mod early_requests;
mod histories;
mod hook_urls;
mod patches;
mod read_ahead;
mod refresh;
mod repositories;
mod republished;
mod server;
mod shared_cache;
mod signatures;
mod snapshots;
mod unfinished_ranges;
mod unverified_copies;
mod zchunk;
