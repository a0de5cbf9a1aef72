//! A catalogue is a package index that has been converted to an immutable, memory-mapped file, in which packages can be
//! looked up by path.
//!
//! ```text
//! magic, package family byte     15 + 1 bytes
//! records                        one for each package: length (u32), then postcard
//! index                          (hash of the path, offset of the record), 8 bytes each, ascending
//! architectures                  postcard: each with its package count
//! directories above the base     postcard; absent in files written by earlier versions
//! record count, index offset, BLAKE3 of everything before these two numbers     8 + 8 + 32 bytes
//! ```
//! Numbers are little-endian. A file that is corrupt, unreadable or in another format version is treated as missing,
//! because it can be rebuilt from the package index. Each range is read from the file before it is accessed through the
//! mapping, because accessing a bad sector through a memory map kills the process with SIGBUS.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use imirror_base::os::mapping::FileMapping;
use serde::{Deserialize, Serialize};

use super::list;
use super::resolve;
use crate::family::package::{PARENT_DIR, invalid_data_error};
use crate::family::{Family, MetadataFormat, Package, UnparsedRelations, package_arch_from_path, relation};
use crate::{Algorithm, Digest};

/// The first bytes of a catalogue file. Increase the number whenever the format changes.
const MAGIC: &[u8; 15] = b"imirror-list 3\n";

/// Offset of the first package record in a catalogue file.
const HEADER_LEN: usize = MAGIC.len() + 1;

/// Maximum number of architectures whose packages are counted. The largest distributions have about two dozen.
const COUNTED_ARCHITECTURES_MAX: usize = 256;

/// Maximum number of package directories that a catalogue records for packages whose paths start with `../`.
const DIRS_ABOVE_BASE_MAX: usize = 64;

const PATH_HASH_LEN: usize = 8;
const PATH_INDEX_ENTRY_LEN: usize = PATH_HASH_LEN + 8;
const TRAILER_LEN: usize = 8 + 8 + 32;

/// Size of the read and write buffers, in bytes.
const IO_BUFFER_BYTES: usize = 256 * 1024;

/// A catalogue file is checked for damage in blocks of this many bytes while it is in use. The checksum of each block
/// is kept in memory. Checking a block takes about a microsecond.
const CHECKSUM_BLOCK_BYTES: usize = 1024;

type BlockChecksum = [u8; 4];

fn block_checksum(block: &[u8]) -> BlockChecksum {
    let [a, b, c, d, ..] = *blake3::hash(block).as_bytes();
    [a, b, c, d]
}

/// A parsed package index, stored on disk and mapped into memory.
#[derive(Debug)]
pub struct PackageCatalogue {
    family: Family,
    metadata_format: &'static dyn MetadataFormat,
    mapping: Arc<FileMapping>,
    index_offset: usize,
    count: usize,
    arches: BTreeMap<String, u32>,
    parent_dirs: BTreeSet<String>,
    /// A short checksum of each block of the catalogue file, computed when the file is opened. These checksums detect
    /// damage that occurs while the file is in use.
    block_checksums: Vec<BlockChecksum>,
    is_damaged: AtomicBool,
}

#[derive(Serialize, Deserialize)]
struct PackageRecord<'r> {
    path: &'r str,
    name: &'r str,
    version: &'r str,
    arch: &'r str,
    size: u64,
    #[serde(borrow)]
    digest: Option<(Algorithm, &'r [u8])>,
    provides: &'r str,
    needs: &'r str,
    recommends: &'r str,
}

/// A package without its digest, borrowed from its catalogue. The fields are those of [`Package`].
#[derive(Debug, Clone, Copy)]
pub struct PackageSummary<'c> {
    pub path: &'c str,
    pub name: &'c str,
    pub version: &'c str,
    pub arch: &'c str,
    pub size: u64,
    pub provides: &'c str,
    pub needs: &'c str,
    pub recommends: &'c str,
}

impl<'c> PackageSummary<'c> {
    /// Returns the architecture variant for which the package is built, such as `amd64v3`, or else its architecture.
    pub fn arch_variant(&self, format: &dyn MetadataFormat) -> &'c str {
        package_arch_from_path(self.path).filter(|arch| format.base_arch(arch) == self.arch).unwrap_or(self.arch)
    }
}

impl PackageCatalogue {
    /// Parses a package index, writes it to `path` as a catalogue (a file in which packages can be looked up), and
    /// returns the number of packages. The conversion needs 16 bytes of memory per package.
    ///
    /// # Errors
    /// Fails if the package index is malformed or the file cannot be written. No new file is left behind.
    pub fn write(family: Family, package_index: impl Read, path: &Path) -> io::Result<u64> {
        let (temporary_path, count) = Self::write_temporary(family, package_index, path)?;
        std::fs::rename(&temporary_path, path).inspect_err(|_| drop(std::fs::remove_file(&temporary_path)))?;
        Ok(count)
    }

    /// Converts a package index into a catalogue as [`Self::write`] does, but writes to a temporary file next to
    /// `path`. The caller must rename that file.
    pub(crate) fn write_temporary(family: Family, package_index: impl Read, path: &Path) -> io::Result<(PathBuf, u64)> {
        // The temporary file name must be unique, because two mirrors can deliver the same package index at the same
        // time.
        static NEXT_TEMPORARY_NUMBER: AtomicU64 = AtomicU64::new(0);
        let temporary_path =
            path.with_extension(format!("{}.new", NEXT_TEMPORARY_NUMBER.fetch_add(1, Ordering::Relaxed)));
        match write_catalogue_file(family, package_index, &temporary_path) {
            Ok(count) => Ok((temporary_path, count)),
            Err(error) => {
                let _ = std::fs::remove_file(&temporary_path);
                Err(error)
            }
        }
    }

    /// Opens a catalogue file (a parsed package index) and verifies its checksum.
    ///
    /// # Errors
    /// Fails if the file is missing (`NotFound`), unreadable, corrupt or in another format version.
    pub fn open(path: &Path) -> io::Result<Self> {
        let corrupt_error = || {
            io::Error::new(io::ErrorKind::InvalidData, "the parsed package index is damaged or has an unknown format")
        };
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let hashed_len = len.checked_sub(TRAILER_LEN as u64).ok_or_else(corrupt_error)?;
        let mut hasher = blake3::Hasher::new();
        io::copy(&mut BufReader::with_capacity(IO_BUFFER_BYTES, &file).take(hashed_len), &mut hasher)?;
        let mapping = FileMapping::map_or_copy_into_memory(file, len)?;
        let trailer = usize::try_from(hashed_len).map_err(io::Error::other)?;
        let head = mapping.read(0..HEADER_LEN.min(trailer))?;
        let format_byte = head.strip_prefix(MAGIC).and_then(|rest| rest.first()).ok_or_else(corrupt_error)?;
        let match_family = |family: &Family| {
            Some((*family, family.metadata_format().filter(|it| it.on_disk_format_byte() == *format_byte)?))
        };
        let (family, metadata_format) = Family::ALL.iter().find_map(match_family).ok_or_else(corrupt_error)?;
        let (numbers, hash) = mapping.read(trailer..trailer + TRAILER_LEN)?.split_at(16);
        let number =
            |at: usize| usize::try_from(u64::from_le_bytes(numbers[at..at + 8].try_into().unwrap_or_default()));
        if hasher.finalize().as_bytes() != hash {
            return Err(corrupt_error());
        }
        let (Ok(count), Ok(index)) = (number(0), number(8)) else {
            return Err(corrupt_error());
        };
        let arches =
            count.checked_mul(PATH_INDEX_ENTRY_LEN).and_then(|len| index.checked_add(len)).ok_or_else(corrupt_error)?;
        let (arches, parent_dirs) =
            postcard::take_from_bytes(mapping.read(arches..trailer)?).map_err(|_| corrupt_error())?;
        let parent_dirs = postcard::from_bytes(parent_dirs).unwrap_or_default();
        let block_checksums = mapping.read(0..index)?.chunks(CHECKSUM_BLOCK_BYTES).map(block_checksum).collect();
        Ok(Self {
            family,
            metadata_format,
            mapping,
            index_offset: index,
            count,
            arches,
            parent_dirs,
            block_checksums,
            is_damaged: AtomicBool::new(false),
        })
    }

    /// Returns whether a read error or a checksum mismatch has occurred since this file was opened. If so, the file
    /// must be rebuilt from the package index.
    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub fn family(&self) -> Family {
        self.family
    }

    /// Returns the package family's rules for comparing versions and parsing dependencies.
    pub fn metadata_format(&self) -> &'static dyn MetadataFormat {
        self.metadata_format
    }

    /// Returns the number of package files that the package index lists.
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of packages for each architecture.
    pub fn package_counts_by_arch(&self) -> &BTreeMap<String, u32> {
        &self.arches
    }

    /// Returns the directories above the repository's base URL that contain packages, as relative paths such as
    /// `../../pool/`.
    pub(crate) fn package_dirs_above_base(&self) -> &BTreeSet<String> {
        &self.parent_dirs
    }

    /// Returns the package at position `index`, without allocating.
    pub fn package_summary(&self, index: usize) -> Option<PackageSummary<'_>> {
        let PackageRecord { path, name, version, arch, size, provides, needs, recommends, .. } =
            self.decode_record(self.record_offset(index)?)?;
        Some(PackageSummary { path, name, version, arch, size, provides, needs, recommends })
    }

    /// Returns the size of the catalogue file in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.mapping.len()
    }

    /// Looks up a package by its path relative to the repository's base URL.
    pub fn find_package_by_path(&self, path: &str) -> Option<Package> {
        let target_hash = path_hash(path);
        let mut at =
            partition_point(self.count, |i| self.path_index_entry(i).is_some_and(|(hash, _)| hash < target_hash));
        while at < self.count {
            let (hash, offset) = self.path_index_entry(at)?;
            if hash != target_hash {
                return None;
            }
            if let Some(package) = self.package_at_offset(offset).filter(|package| package.path == path) {
                return Some(package);
            }
            at += 1;
        }
        None
    }

    /// Returns the package at position `index` in this catalogue. A position is valid only for the catalogue that it
    /// came from.
    pub fn package_at_index(&self, index: usize) -> Option<Package> {
        self.package_at_offset(self.record_offset(index)?)
    }

    /// Returns the package at `index` with its dependencies parsed. Recommended packages become optional dependencies.
    pub(crate) fn package_with_dependencies(&self, index: usize) -> Option<resolve::Package<'_>> {
        let record = self.decode_record(self.record_offset(index)?)?;
        let recommended = relation::parse_dependencies(self.metadata_format, record.recommends).into_iter();
        let recommended = recommended.map(|dependency| relation::Dependency { is_optional: true, ..dependency });
        Some(resolve::Package {
            name: record.name,
            version: record.version,
            arch: record.arch,
            provides: relation::parse_provides(self.metadata_format, record.provides),
            needs: relation::parse_dependencies(self.metadata_format, record.needs)
                .into_iter()
                .chain(recommended)
                .collect(),
        })
    }

    fn path_index_entry(&self, index: usize) -> Option<([u8; PATH_HASH_LEN], usize)> {
        let at = self.index_offset + index * PATH_INDEX_ENTRY_LEN;
        let (hash, offset) = self.read_or_mark_damaged(at..at + PATH_INDEX_ENTRY_LEN)?.split_at(PATH_HASH_LEN);
        Some((hash.try_into().ok()?, usize::try_from(u64::from_le_bytes(offset.try_into().ok()?)).ok()?))
    }

    fn record_offset(&self, index: usize) -> Option<usize> {
        (index < self.count).then(|| self.path_index_entry(index))?.map(|(_, offset)| offset)
    }

    fn decode_record(&self, offset: usize) -> Option<PackageRecord<'_>> {
        postcard::from_bytes(self.read_or_mark_damaged(self.record_range(offset)?)?).ok()
    }

    /// Returns the byte range of the package record at `offset` in the catalogue file, without its length prefix.
    fn record_range(&self, offset: usize) -> Option<Range<usize>> {
        let from = offset.checked_add(4)?;
        let length = u32::from_le_bytes(self.read_or_mark_damaged(offset..from)?.try_into().ok()?);
        Some(from..from.checked_add(usize::try_from(length).ok()?)?)
    }

    /// Returns whether the package record at `offset` is unchanged since the file was opened, and otherwise marks the
    /// catalogue as damaged. A flipped bit in a digest would make the node reject the correct package.
    fn is_record_intact(&self, offset: usize) -> bool {
        let matches = |block: usize| {
            let bytes = self.read_or_mark_damaged(
                block * CHECKSUM_BLOCK_BYTES..self.index_offset.min((block + 1) * CHECKSUM_BLOCK_BYTES),
            );
            bytes.is_some_and(|bytes| self.block_checksums.get(block) == Some(&block_checksum(bytes)))
        };
        let range = self.record_range(offset).filter(|range| range.end <= self.index_offset);
        let is_intact = range.is_some_and(|range| {
            (offset / CHECKSUM_BLOCK_BYTES..range.end.div_ceil(CHECKSUM_BLOCK_BYTES)).all(matches)
        });
        if !is_intact {
            self.is_damaged.store(true, Ordering::Relaxed);
        }
        is_intact
    }

    /// Reads a byte range of the catalogue file. The file's checksum was verified when it was opened, so a failure
    /// indicates a disk error and marks the catalogue as damaged.
    fn read_or_mark_damaged(&self, range: Range<usize>) -> Option<&[u8]> {
        let part = self.mapping.read(range);
        part.inspect_err(|_| self.is_damaged.store(true, Ordering::Relaxed)).ok()
    }

    fn package_at_offset(&self, offset: usize) -> Option<Package> {
        let record = self.decode_record(offset)?;
        if !self.is_record_intact(offset) {
            return None;
        }
        Some(Package {
            path: record.path.to_owned(),
            name: record.name.to_owned(),
            version: record.version.to_owned(),
            arch: record.arch.to_owned(),
            size: record.size,
            digest: record.digest.and_then(|(algorithm, bytes)| Digest::new(algorithm, bytes)),
            relations: UnparsedRelations {
                provides: record.provides.to_owned(),
                needs: record.needs.to_owned(),
                recommends: record.recommends.to_owned(),
            },
        })
    }
}

/// The combined packages of several parsed package indexes of the same format. The dependency resolver prefers packages
/// from indexes that come earlier in the vector.
pub struct CatalogueSet<'c>(pub Vec<&'c PackageCatalogue>);

impl<'c> CatalogueSet<'c> {
    /// Converts a package's position in the combined set, as the dependency resolver returns it, into the parsed
    /// package index that has the package and the position in that index.
    pub fn locate_package(&self, mut index: usize) -> Option<(&'c PackageCatalogue, usize)> {
        for catalogue in &self.0 {
            if index < catalogue.len() {
                return Some((catalogue, index));
            }
            index -= catalogue.len();
        }
        None
    }
}

impl resolve::PackageSet for CatalogueSet<'_> {
    fn count(&self) -> usize {
        self.0.iter().map(|catalogue| catalogue.len()).sum()
    }

    fn package(&self, index: usize) -> Option<resolve::Package<'_>> {
        let (catalogue, index) = self.locate_package(index)?;
        catalogue.package_with_dependencies(index)
    }
}

/// Uses binary search to find the first index below `count` for which `is_before` is false.
fn partition_point(count: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let mut low = 0;
    let mut high = count;
    while low < high {
        let middle = low + (high - low) / 2;
        if is_before(middle) { low = middle + 1 } else { high = middle }
    }
    low
}

fn path_hash(path: &str) -> [u8; PATH_HASH_LEN] {
    let mut first = [0; PATH_HASH_LEN];
    first.copy_from_slice(&blake3::hash(path.as_bytes()).as_bytes()[..PATH_HASH_LEN]);
    first
}

/// For a path that starts with `../`, returns the prefix up to its first named directory, such as `../../pool/`.
fn package_dir_above_base(path: &str) -> Option<String> {
    let remainder = path.trim_start_matches(PARENT_DIR);
    let parent_prefix_len = path.len() - remainder.len();
    let first_dir_len = remainder.find('/').map_or(0, |at| at + 1);
    (parent_prefix_len > 0).then(|| path[..parent_prefix_len + first_dir_len].to_owned())
}

fn write_catalogue_file(family: Family, package_index: impl Read, path: &Path) -> io::Result<u64> {
    let metadata_format = family.metadata_format().ok_or_else(|| {
        invalid_data_error("cannot parse the file as a package index, because this repository type has none")
    })?;
    let mut file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    let mut out = BufWriter::with_capacity(IO_BUFFER_BYTES, &mut file);
    out.write_all(MAGIC)?;
    out.write_all(&[metadata_format.on_disk_format_byte()])?;
    let mut at = HEADER_LEN as u64;
    let mut index = Vec::new();
    let mut arches: BTreeMap<String, u32> = BTreeMap::new();
    let mut parent_dirs = BTreeSet::new();
    list::read_package_index(metadata_format, package_index, |package| {
        let record = PackageRecord {
            path: &package.path,
            name: &package.name,
            version: &package.version,
            arch: &package.arch,
            size: package.size,
            digest: package.digest.as_ref().map(|digest| (digest.algorithm(), digest.bytes())),
            provides: &package.relations.provides,
            needs: &package.relations.needs,
            recommends: &package.relations.recommends,
        };
        let record = postcard::to_vec(&record).map_err(io::Error::other)?;
        let length = u32::try_from(record.len()).map_err(io::Error::other)?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&record)?;
        index.push((path_hash(&package.path), at));
        if arches.len() < COUNTED_ARCHITECTURES_MAX || arches.contains_key(&package.arch) {
            *arches.entry(package.arch).or_default() += 1;
        }
        if parent_dirs.len() < DIRS_ABOVE_BASE_MAX {
            parent_dirs.extend(package_dir_above_base(&package.path));
        }
        at += 4 + u64::from(length);
        Ok(())
    })?;
    // If the package index lists a path twice, the last entry wins, as it does in package managers.
    index.sort_unstable_by_key(|(hash, offset)| (*hash, u64::MAX - *offset));
    for (hash, offset) in &index {
        out.write_all(hash)?;
        out.write_all(&offset.to_le_bytes())?;
    }
    out.write_all(&postcard::to_vec(&(arches, parent_dirs)).map_err(io::Error::other)?)?;
    out.write_all(&(index.len() as u64).to_le_bytes())?;
    out.write_all(&at.to_le_bytes())?;
    out.flush()?;
    drop(out);
    // The final checksum covers the whole file except the record count and the index offset. The checksum is computed
    // by reading the file back.
    let hashed_len = file.seek(SeekFrom::End(0))? - 16;
    file.seek(SeekFrom::Start(0))?;
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut BufReader::with_capacity(IO_BUFFER_BYTES, &mut file).take(hashed_len), &mut hasher)?;
    file.seek(SeekFrom::End(0))?;
    file.write_all(hasher.finalize().as_bytes())?;
    file.sync_data()?;
    Ok(index.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_packages_index(count: usize) -> String {
        (0..count)
            .map(|i| {
                format!(
                    "Package: p{i}\nVersion: {i}-1\nArchitecture: amd64\nFilename: pool/p/p{i}_{i}-1_amd64.deb\nSize: {i}\nSHA256: {i:064x}\n\n"
                )
            })
            .collect()
    }

    #[test]
    fn written_catalogue_finds_every_package_by_path() {
        let dir = tempfile::tempdir().unwrap();
        for count in [0, 1, 2, 1000] {
            let path = dir.path().join("list");
            assert_eq!(
                PackageCatalogue::write(Family::Deb, sample_packages_index(count).as_bytes(), &path).unwrap(),
                count as u64
            );
            let catalogue = PackageCatalogue::open(&path).unwrap();
            assert_eq!(
                (catalogue.len(), (0..count + 9).filter_map(|i| catalogue.package_at_index(i)).count()),
                (count, count)
            );
            for i in 0..count {
                let found = catalogue.find_package_by_path(&format!("pool/p/p{i}_{i}-1_amd64.deb")).unwrap();
                assert_eq!((found.name, found.size), (format!("p{i}"), i as u64));
            }
            let arches = (count > 0).then(|| ("amd64".to_owned(), count as u32));
            assert_eq!(catalogue.package_counts_by_arch(), &arches.into_iter().collect::<BTreeMap<_, _>>());
            assert_eq!(catalogue.find_package_by_path("pool/p/other"), None);
        }
        assert!(std::fs::read_dir(dir.path()).unwrap().count() == 1, "no temporary file remains");
    }

    #[test]
    fn dependencies_resolve_across_catalogues() {
        let dir = tempfile::tempdir().unwrap();
        let package_index = |name: &str, text: &str| {
            let path = dir.path().join(name);
            let paragraph = |line: &str| {
                let (package, relations) = line.split_once(';').unwrap();
                let sha = "0".repeat(64);
                format!(
                    "Package: {package}\nVersion: 1\nArchitecture: all\nFilename: {package}.deb\nSize: 1\nSHA256: {sha}\n{relations}\n\n"
                )
            };
            let text: String = text.lines().map(paragraph).collect();
            PackageCatalogue::write(Family::Deb, text.as_bytes(), &path).unwrap();
            PackageCatalogue::open(&path).unwrap()
        };
        let one = package_index("one", "vlc;Depends: vlc-bin, libc (>= 2)\nother;\n");
        let two = package_index(
            "two",
            "vlc-bin;Recommends: codecs, gone\nglibc;Provides: libc (= 2.1)\ncodecs;Pre-Depends: dpkg\n",
        );
        let catalogues = CatalogueSet(vec![&one, &two]);
        let resolution = resolve::resolve_dependencies(&catalogues, one.metadata_format(), None, &["vlc"]);
        let package = |index: &usize| {
            catalogues.locate_package(*index).and_then(|(catalogue, index)| catalogue.package_at_index(index)).unwrap()
        };
        let paths: Vec<String> = resolution.packages.iter().map(|index| package(index).path).collect();
        assert_eq!(paths, ["vlc.deb", "vlc-bin.deb", "glibc.deb", "codecs.deb"]);
        let missing: Vec<&str> = resolution.missing.iter().map(|missing| &*missing.dependency).collect();
        assert_eq!(missing, ["dpkg"]);
        assert_eq!((one.family(), catalogues.locate_package(5).is_none()), (Family::Deb, true));
    }

    #[test]
    fn flipped_bit_in_a_digest_marks_catalogue_damaged() {
        use std::os::unix::fs::FileExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        PackageCatalogue::write(Family::Deb, sample_packages_index(2).as_bytes(), &path).unwrap();
        let catalogue = PackageCatalogue::open(&path).unwrap();
        let digest = std::fs::read(&path).unwrap().windows(31).position(|bytes| bytes == [0; 31]).unwrap();
        File::options().write(true).open(&path).unwrap().write_all_at(&[1], digest as u64 + 9).unwrap();
        assert_eq!(catalogue.find_package_by_path("pool/p/p0_0-1_amd64.deb"), None);
        assert!(catalogue.is_damaged());
    }

    #[test]
    fn truncation_while_open_marks_catalogue_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        PackageCatalogue::write(Family::Deb, sample_packages_index(1000).as_bytes(), &path).unwrap();
        let len = std::fs::metadata(&path).unwrap().len();
        // Truncating the file simulates a bad sector: in both cases, touching the mapped page kills the process.
        for remaining in [len - 20_000, 8192, 0] {
            PackageCatalogue::write(Family::Deb, sample_packages_index(1000).as_bytes(), &path).unwrap();
            let catalogue = PackageCatalogue::open(&path).unwrap();
            assert!(catalogue.package_at_index(7).is_some() && !catalogue.is_damaged());
            File::options().write(true).open(&path).unwrap().set_len(remaining).unwrap();
            let found =
                (0..1000).filter(|i| catalogue.find_package_by_path(&format!("pool/p/p{i}_{i}-1_amd64.deb")).is_some());
            assert!(found.count() < 1000 && catalogue.is_damaged(), "{remaining}");
            let _ = (0..1000)
                .filter_map(|i| catalogue.package_with_dependencies(i).map(|_| catalogue.package_summary(i)))
                .count();
        }
    }

    #[test]
    fn corrupt_catalogue_fails_to_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        PackageCatalogue::write(Family::Deb, sample_packages_index(20).as_bytes(), &path).unwrap();
        let valid = std::fs::read(&path).unwrap();
        for end in [0, 1, 15, 16, valid.len() / 2, valid.len() - 33, valid.len() - 1] {
            std::fs::write(&path, &valid[..end]).unwrap();
            assert!(PackageCatalogue::open(&path).is_err(), "{end}");
        }
        for at in [0, 20, valid.len() - TRAILER_LEN, valid.len() - 40, valid.len() - 1] {
            let mut tampered = valid.clone();
            tampered[at] ^= 1;
            std::fs::write(&path, &tampered).unwrap();
            assert!(PackageCatalogue::open(&path).is_err(), "{at}");
        }
        assert!(PackageCatalogue::write(Family::Deb, &b"no list"[..], &path).is_err());
        let remaining = std::fs::read_dir(dir.path()).unwrap().flatten().filter(|file| file.path() != path);
        assert_eq!(remaining.count(), 0);
    }
}
