//! Parses package indexes as streams.
//!
//! The input is untrusted. Lengths are checked before anything is kept, and input that is not a package index in the
//! expected format is an error.

use std::io::{self, Read};

use super::decompress::decompress;
use crate::family::package::invalid_data_error;
use crate::family::{MetadataFormat, Package};

/// Maximum size of a decompressed package index, in bytes. Debian's largest is about 60 MB, and Fedora's `primary` is
/// about 300 MB.
pub(super) const DECOMPRESSED_INDEX_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;

/// Maximum number of packages in one index.
const PACKAGES_PER_INDEX_MAX: u64 = 4_000_000;

/// Parses a compressed or uncompressed package index and calls `on_package` for every package in order. Packages
/// without a digest are skipped, except in the indexes of Alpine and Arch Linux.
///
/// # Errors
/// Fails if the index is malformed or corrupt, or if `on_package` fails.
pub(crate) fn read_package_index(
    metadata_format: &dyn MetadataFormat,
    input: impl Read,
    on_package: impl FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    read_with_size_limit(metadata_format, input, DECOMPRESSED_INDEX_BYTES_MAX, on_package)
}

fn read_with_size_limit(
    metadata_format: &dyn MetadataFormat,
    input: impl Read,
    bytes_max: u64,
    mut on_package: impl FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let mut input = io::BufReader::with_capacity(128 * 1024, decompress(input, bytes_max)?);
    let mut remaining = PACKAGES_PER_INDEX_MAX;
    let mut text_bytes = 0;
    metadata_format.read_packages(&mut input, &mut |package: Package| {
        remaining = remaining.checked_sub(1).ok_or_else(|| {
            invalid_data_error(format!("the package index exceeds the limit of {PACKAGES_PER_INDEX_MAX} packages"))
        })?;
        // Each file of a source package repeats the package's directory, name and version, so the parsed packages can
        // be hundreds of times larger than the index.
        text_bytes += (package.path.len() + package.name.len() + package.version.len()) as u64;
        if text_bytes > bytes_max {
            return Err(invalid_data_error(format!(
                "the paths, names and versions in the package index exceed {bytes_max} bytes"
            )));
        }
        on_package(package)
    })
}

#[cfg(test)]
mod tests;
