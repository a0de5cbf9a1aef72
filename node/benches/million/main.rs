//! Measures the startup time, memory use and maintenance costs of a node with a million cached objects.
//!
//! `cargo bench -p imirror --bench million -- DIRECTORY [OBJECTS]` fills DIRECTORY and keeps it for later runs. A
//! million objects take two million small files and 8 GiB. The last step, rebuilding a lost cache index, takes minutes.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods)] // Benchmarks measure the real clock.

mod fill;
mod inside;
mod program;

use std::path::PathBuf;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MILLION: u64 = 1_000_000;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let Some(dir) = arguments.first().map(PathBuf::from) else {
        println!("usage: cargo bench -p imirror --bench million -- DIRECTORY [OBJECTS]");
        return;
    };
    let objects = arguments.get(1).map_or(MILLION, |count| count.parse().expect("a number of objects"));
    fill::fill_store(&dir.join("cache"), objects);
    program::measure_binary(&dir, objects);
    inside::measure_store(&dir.join("cache"), objects);
    program::measure_lost_index(&dir, objects);
}

/// Returns the URL of the object with this number.
fn url(number: u64) -> String {
    format!("http://example.org/debian/pool/main/p/package-{number}/package-{number}_1.0-1_amd64.deb")
}

/// Returns a repeatable pseudo-random sequence of numbers below `end`.
fn pseudo_random_numbers(end: u64) -> impl Iterator<Item = u64> {
    (1u64..).map(move |i| (i.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20) % end)
}

/// Sorts `values` and returns the given percentile.
fn percentile<T: Ord + Copy>(values: &mut [T], percent: usize) -> T {
    values.sort_unstable();
    values[(values.len() * percent / 100).min(values.len() - 1)]
}
