//! The parsed form of a repository's top-level metadata, such as `InRelease` or `repomd.xml`. All package families use
//! this form.

use std::collections::BTreeMap;
use std::io;

use super::package::{ExpectedChecksum, invalid_data_error};
use crate::{Algorithm, Digest};

/// Maximum number of files that a top-level metadata file, such as `InRelease`, may list. Ubuntu lists about ten
/// thousand.
pub(crate) const LISTED_FILES_MAX: usize = 200_000;

/// The files and checksums that a repository's top-level metadata file, such as `InRelease` or `repomd.xml`, lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataListing {
    /// When this version of the metadata was published according to the repository, in seconds since the Unix epoch.
    pub published: Option<u64>,
    /// The expected checksums of all listed files, keyed by relative path.
    pub files: BTreeMap<String, ExpectedChecksum>,
    /// The paths of the package indexes. An index appears once for each of its compression formats.
    pub package_indexes: Vec<String>,
    /// The digest of the top-level metadata file, if that file is itself the package index, as pacman's `core.db` is.
    pub own_digest: Option<Digest>,
    /// Maps each data type in `repomd.xml` to its path. A type such as `primary` stays the same between versions of the
    /// metadata, while its file name changes. Empty for `Release`, whose file names are stable.
    pub parts: BTreeMap<String, String>,
    /// `Release` can list a package index with several digest algorithms. This maps each additional digest to the one
    /// digest that [`Self::files`] stores for the same index.
    pub digest_aliases: BTreeMap<Digest, Digest>,
    /// Whether files can also be downloaded by digest (`Acquire-By-Hash`).
    pub by_hash: bool,
    /// Whether package managers take packages from this repository only on request (`NotAutomatic`), as they do with
    /// Debian's backports.
    pub is_opt_in: bool,
    /// The publisher (`Origin`). The main, update and security suites of a distribution have the same one.
    pub origin: Option<String>,
}

impl MetadataListing {
    /// Returns all relative paths of the file with `digest`, including its `by-hash` path if the repository has one.
    pub(crate) fn paths_with_digest<'l>(&'l self, digest: &'l Digest) -> impl Iterator<Item = String> + 'l {
        let paths = self.files.iter().filter(move |(_, checksum)| checksum.digest == *digest).map(|(path, _)| path);
        paths.flat_map(move |path| {
            [Some(path.clone()), self.by_hash.then(|| by_hash_path(path, digest))].into_iter().flatten()
        })
    }

    /// Given the `path` of a file in the `earlier` version of the metadata, returns the path of the file that
    /// replaces it in this version.
    pub(crate) fn path_of_replacement_file<'l>(&'l self, earlier: &Self, path: &'l str) -> Option<&'l str> {
        match earlier.parts.iter().find(|(_, part)| *part == path) {
            Some((kind, _)) => self.parts.get(kind).map(String::as_str),
            None => self.files.contains_key(path).then_some(path),
        }
    }

    /// Adds a file to the listing. `is_package_index` marks the file as a package index.
    ///
    /// # Errors
    /// Fails if the listing already has `LISTED_FILES_MAX` files.
    pub(super) fn add_file(
        &mut self,
        path: String,
        checksum: ExpectedChecksum,
        is_package_index: bool,
    ) -> io::Result<()> {
        if self.files.len() >= LISTED_FILES_MAX {
            return Err(invalid_data_error(format!(
                "the repository metadata lists more than {LISTED_FILES_MAX} files"
            )));
        }
        if is_package_index {
            self.package_indexes.push(path.clone());
        }
        self.files.insert(path, checksum);
        Ok(())
    }
}

/// Returns the path or URL of a package index without the digest and the extensions in its file name. The result is the
/// same for all versions and compression formats of the index.
pub fn index_identity(path: &str) -> String {
    let (dir, name) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
    let name = name.rsplit_once('-').map_or(name, |(_, name)| name);
    format!("{dir}{}", name.split_once('.').map_or(name, |(stem, _)| stem))
}

/// Returns the `by-hash` path under which a mirror can offer the file at `path`.
pub(crate) fn by_hash_path(path: &str, digest: &Digest) -> String {
    let dir = path.rfind('/').map_or("", |at| &path[..=at]);
    let algorithm = match digest.algorithm() {
        Algorithm::Md5 => "MD5Sum".to_owned(),
        other => other.name().to_ascii_uppercase(),
    };
    format!("{dir}by-hash/{algorithm}/{}", digest.hex())
}

/// The base directories for the relative paths in a repository's metadata, as URLs without a trailing slash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepositoryDirs<'u> {
    /// The directory that the paths in the top-level metadata, such as `InRelease`, are relative to.
    pub files: &'u str,
    /// The directory that package paths are relative to.
    pub packages: &'u str,
}

impl<'u> RepositoryDirs<'u> {
    /// Uses the same directory as the base of both the metadata file paths and the package paths.
    pub(crate) fn from_single_dir(dir: &'u str) -> Self {
        Self { files: dir, packages: dir }
    }
}

/// Returns the text of a cleartext-signed message (RFC 9580 section 7), or the whole input if it is not signed. The
/// signature is not verified.
pub(crate) fn strip_inline_signature(bytes: &[u8]) -> io::Result<&[u8]> {
    let bytes = bytes.trim_ascii_start();
    if !bytes.starts_with(b"-----BEGIN PGP SIGNED MESSAGE-----") {
        return Ok(bytes);
    }
    let find = |needle: &[u8], from: usize| {
        bytes[from..].windows(needle.len()).position(|window| window == needle).map(|at| at + from)
    };
    let header_end =
        [&b"\n\n"[..], b"\n\r\n"].iter().filter_map(|blank| find(blank, 0).map(|at| at + blank.len())).min();
    let (Some(start), Some(end)) = (header_end, find(b"\n-----BEGIN PGP SIGNATURE-----", 0)) else {
        return Err(invalid_data_error("the file's inline PGP signature is incomplete"));
    };
    bytes.get(start..end).ok_or_else(|| invalid_data_error("the file's inline PGP signature is incomplete"))
}

/// Returns the first directory name that looks like a release number, such as `41`, `v3.20` or `9-stream`, up to any
/// hyphen.
pub(super) fn find_release_number(dirs: &[&str]) -> Option<String> {
    let is_number = |text: &String| {
        let digits = text.strip_prefix('v').unwrap_or(text);
        digits.starts_with(|c: char| c.is_ascii_digit()) && digits.bytes().all(|b| b.is_ascii_digit() || b == b'.')
    };
    dirs.iter().map(|dir| name_before_hyphen(dir)).find(is_number)
}

/// Returns a directory name up to its first hyphen.
pub(super) fn name_before_hyphen(dir: &str) -> String {
    dir.split('-').next().unwrap_or_default().to_owned()
}
