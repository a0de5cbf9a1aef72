//! Tests how prefetching and imports fill the cache before clients request a file.

mod apt_cacher_ng;
mod course;
mod fixtures;
mod import;
mod prefetch;
mod prefetch_upgrades;
mod preparation;
