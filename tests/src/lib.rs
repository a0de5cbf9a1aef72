//! Fixtures for the end-to-end tests: a real node process, an upstream server that counts traffic and injects faults,
//! a raw HTTP client, and all other code that several subjects share. This crate is only used by tests, so it panics
//! on failure.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods)] // Waiting for other processes needs the real clock.

pub mod binary;
pub mod browser;
mod cleanup;
pub mod client_machine;
pub mod http;
pub mod lan_site;
pub mod local_proxy;
pub mod machine;
pub mod metadata;
pub mod namespace;
pub mod netns;
pub mod nginx;
pub mod node;
pub mod origin;
pub mod package_managers;
pub mod packaging;
pub mod registry;
pub mod relay;
pub mod repositories;
pub mod signing_key;
pub mod site;
pub mod snap_store;
pub mod source_tree;
pub mod squid;
pub mod terminal;
pub mod tls;
pub mod vendor;
pub mod versioned_packages;
pub mod wait;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ring::digest::{SHA256, digest};

/// Returns `len` pseudo-random bytes that depend only on `seed`.
pub fn pseudo_random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut bytes = vec![0; len.next_multiple_of(8)];
    for word in bytes.as_chunks_mut::<8>().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
    bytes.truncate(len);
    bytes
}

pub fn sha256_hex(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|b| format!("{b:02x}")).collect()
}

/// Runs `command`, and returns its standard output followed by its standard error. Panics if it fails.
pub fn run_command(command: &mut Command) -> String {
    let output = command.env_remove("http_proxy").env("LC_ALL", "C").output();
    let output = output.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}\n{text}");
    text
}

/// Returns the files under `dir` whose paths end in `suffix`.
pub fn find_files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for file in std::fs::read_dir(dir).unwrap().flatten() {
            let path = file.path();
            if path.is_dir() && !path.is_symlink() {
                dirs.push(path);
            } else if path.to_string_lossy().ends_with(suffix) {
                found.push(path);
            }
        }
    }
    found
}

/// Compresses `bytes`, which must fit into a pipe.
pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut gzip = Command::new("gzip").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    gzip.stdin.take().unwrap().write_all(bytes).unwrap();
    gzip.wait_with_output().unwrap().stdout
}
