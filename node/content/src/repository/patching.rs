//! Builds the current version of a package index from an earlier version and its patches.

use std::io::{self, BufRead, BufReader, Read, Write};

use imirror_common::hashing::DigestHasher;

use super::ExpectedChecksum;
use super::decompress::decompress;
use super::list::DECOMPRESSED_INDEX_BYTES_MAX;
use crate::Digest;
use crate::family::package::invalid_data_error;
use crate::family::pdiff::PatchedReader;

/// Maximum size of all decompressed patches for one index, which are held in memory.
pub const PATCH_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// The fastest regular level of zstd.
const COMPRESSION_LEVEL: i32 = 1;

/// Applies `patches` to `base` in order, and writes the result to `output`, compressed with zstd. The inputs can have any
/// supported compression format. This function blocks.
///
/// # Errors
/// Fails if an input is malformed or too large, or if the uncompressed result does not match `expected`.
pub fn apply_patches(
    base: impl Read,
    patches: impl Iterator<Item = impl Read>,
    expected: &ExpectedChecksum,
    output: impl Write,
) -> io::Result<()> {
    let mut index: Box<dyn BufRead> = Box::new(BufReader::new(decompress(base, DECOMPRESSED_INDEX_BYTES_MAX)?));
    let mut bytes_left = PATCH_BYTES_MAX;
    for patch in patches {
        let mut text = Vec::new();
        bytes_left -= decompress(patch, bytes_left)?.read_to_end(&mut text)? as u64;
        index = Box::new(BufReader::new(PatchedReader::new(index, &text.into())?));
    }
    let algorithm = expected.digest.algorithm();
    let mut hasher = DigestHasher::new(algorithm);
    let mut encoder = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
    while let chunk @ [_, ..] = index.fill_buf()? {
        let length = chunk.len();
        hasher.update(chunk);
        encoder.write_all(chunk)?;
        index.consume(length);
    }
    if Digest::new(algorithm, &hasher.finish()).as_ref() != Some(&expected.digest) {
        return Err(invalid_data_error("the result does not have the digest that the top-level metadata lists"));
    }
    encoder.finish()?.flush()
}
