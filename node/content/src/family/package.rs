//! The common representation of a package. The package indexes of all formats are parsed into these types.

use std::io;

use serde::{Deserialize, Serialize};

use crate::{Algorithm, Digest};

/// Maximum length of a name, version, path or other single value in a package index, in bytes.
pub(crate) const INDEX_VALUE_BYTES_MAX: usize = 4096;

/// The path component for the parent directory.
pub(crate) const PARENT_DIR: &str = "../";

/// Maximum number of leading `../` components in a package path.
const LEADING_DOT_DOT_SEGMENTS_MAX: usize = 16;

/// The digest and size that a file must have according to its repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedChecksum {
    pub digest: Digest,
    /// The size in bytes. `None` if the metadata, such as `SHA256SUMS`, does not give sizes.
    pub size: Option<u64>,
}

impl ExpectedChecksum {
    /// Returns the size that every file with this digest has. An Alpine package that is signed again keeps its digest but
    /// not its size, and apk still installs it.
    pub fn exact_size(&self) -> Option<u64> {
        if self.digest.identifies_exact_bytes() { self.size } else { None }
    }

    /// Returns whether both checksums could describe the same file. If their algorithms differ, only the sizes count.
    pub(crate) fn agrees_with(&self, other: &Self) -> bool {
        if self.digest.algorithm() == other.digest.algorithm() {
            self.digest == other.digest
        } else {
            self.size == other.size
        }
    }
}

/// One file in a package index. A source package has an entry for each of its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package {
    /// The path relative to the repository's base URL, as given in the package index.
    pub path: String,
    pub name: String,
    /// The full version, including epoch and release, in the package format's own syntax.
    pub version: String,
    pub arch: String,
    /// The file size in bytes.
    pub size: u64,
    /// The digest of the file, if the index provides one.
    pub digest: Option<Digest>,
    pub relations: UnparsedRelations,
}

impl Package {
    /// Returns the expected checksum and size, or `None` if the package index has no digest for the file.
    pub fn checksum(&self) -> Option<ExpectedChecksum> {
        Some(ExpectedChecksum { digest: self.digest.clone()?, size: Some(self.size) })
    }
}

/// A package's dependencies and provided names as unparsed text in the package format's own syntax.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnparsedRelations {
    pub provides: String,
    pub needs: String,
    /// Optional dependencies that package managers install by default.
    pub recommends: String,
}

pub(crate) fn invalid_data_error(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Normalises a path, so that `./a//b` becomes `a/b`. Fails if it is empty or contains `..` or control characters.
pub(super) fn normalise_safe_path(path: &str) -> io::Result<String> {
    let normalised = normalise_path(path);
    if normalised.is_empty()
        || normalised.split('/').any(|part| part == "..")
        || path.bytes().any(|b| b < b' ' || b == 0x7f)
    {
        return Err(invalid_data_error(format!("the path {path:?} points outside the repository")));
    }
    Ok(normalised)
}

/// Works like `normalise_safe_path`, but allows leading `../` components. All of Amazon Linux's packages have such
/// paths.
pub(super) fn normalise_package_path(path: &str) -> io::Result<String> {
    let normalised = normalise_path(path);
    let remainder = normalised.trim_start_matches(PARENT_DIR);
    let parent_prefix = &normalised[..normalised.len() - remainder.len()];
    if parent_prefix.len() <= LEADING_DOT_DOT_SEGMENTS_MAX * PARENT_DIR.len() {
        Ok(format!("{parent_prefix}{}", normalise_safe_path(remainder)?))
    } else {
        Err(invalid_data_error(format!("the path {path:?} points outside any repository")))
    }
}

/// Removes empty and `.` components from a path.
pub(crate) fn normalise_path(path: &str) -> String {
    let parts = path.split('/').filter(|part| !part.is_empty() && *part != ".");
    parts.collect::<Vec<_>>().join("/")
}

pub(super) fn check_value_length(value: &str) -> io::Result<&str> {
    if value.len() <= INDEX_VALUE_BYTES_MAX {
        Ok(value)
    } else {
        Err(invalid_data_error(format!("a value in the package index is longer than {INDEX_VALUE_BYTES_MAX} bytes")))
    }
}

/// Parses an algorithm name as createrepo spells it. `sha` means SHA-1.
pub(super) fn parse_digest_algorithm(name: &str) -> Option<Algorithm> {
    Some(match name {
        "md5" => Algorithm::Md5,
        "sha" | "sha1" => Algorithm::Sha1,
        "sha256" => Algorithm::Sha256,
        "sha384" => Algorithm::Sha384,
        "sha512" => Algorithm::Sha512,
        _ => return None,
    })
}
