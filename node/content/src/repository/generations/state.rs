//! The in-memory state of all repositories: top-level metadata by base URL, and the package indexes that it lists. This
//! module does no I/O. It records which files are no longer needed, and the caller deletes them.
//!
//! The cost of adding top-level metadata depends on how many files it lists, not on the number of repositories.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use imirror_base::os::clock::Timestamp;

use super::paths::{directory_prefixes, join_base_url_and_path, percent_decode};
use super::storage::{RetainedVersionsRecord, catalogue_file_name, saved_metadata_file_name};
use super::{ContentId, agreed_checksum};
use crate::family::package::PARENT_DIR;
use crate::family::{Family, MetadataListing, Package};
use crate::repository::ExpectedChecksum;
use crate::repository::catalogue::PackageCatalogue;
use crate::repository::root::{TopLevelMetadataLocation, locate_top_level_metadata};
use crate::{Digest, Url};

/// Maximum number of repositories whose parsed metadata the node keeps, counted by top-level metadata files such as
/// `InRelease`. Each parsed package index keeps a file open, and most systems allow a few tens of thousands of open
/// files.
pub const TRACKED_REPOSITORIES_MAX: usize = 4096;

/// How many of the least recently used repositories are dropped at once when too many are tracked. Dropping a batch
/// avoids an eviction for every new repository.
const REPOSITORIES_EVICTED_AT_ONCE: usize = TRACKED_REPOSITORIES_MAX / 16;

/// Maximum number of versions that the node retains of each top-level metadata file, such as `InRelease`. Clients may
/// still be using an older version.
const RETAINED_GENERATIONS_MAX: usize = 3;

/// Maximum number of remembered mirrors that were detected because they served a known repository's package index.
const DETECTED_MIRRORS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct GenerationsState {
    /// Top-level metadata, keyed by the base URL of its packages and then by its own URL.
    bases: BTreeMap<String, BTreeMap<Url, TopLevelMetadata>>,
    /// The total number of top-level metadata URLs in `bases`.
    count: usize,
    /// Every package index that some retained version of top-level metadata lists, keyed by its digest in the form
    /// `ALGORITHM-DIGEST`.
    package_indexes: HashMap<Arc<str>, PackageIndex>,
    /// Maps the hash of each saved top-level metadata file to its reference count and its size in bytes. Several
    /// mirrors can have the same file, which is saved only once.
    objects: HashMap<ContentId, (usize, u64)>,
    /// Maps the URL of each detected mirror to the base URL of its repository. These mirrors served a package index of
    /// that repository, but no client requested their top-level metadata.
    mirrors: BTreeMap<String, String>,
    /// The directories of packages whose paths start with `../`. The outer key is the directory's URL, and the inner
    /// key is the base URL of a repository or mirror. The value is the relative path from that base URL to the
    /// directory.
    parent_dirs: BTreeMap<String, BTreeMap<String, String>>,
    /// The total size of the parsed package indexes and saved top-level metadata on disk, in bytes.
    bytes: u64,
    /// Hashes of top-level metadata files that failed to parse, so that parsing is not retried.
    unparsable: BTreeSet<ContentId>,
    /// The names of saved metadata files that are no longer in use, and that the caller should delete.
    pub(super) unneeded_files: Vec<String>,
    /// Whether a repository's top-level metadata has been removed since the list of repositories was last written to
    /// disk in full. If so, the next save must rewrite that list instead of appending to it.
    pub(super) needs_full_rewrite: bool,
}

/// A package index, such as `Packages.xz`, that is listed in the current or an older retained version of some
/// repository's top-level metadata.
#[derive(Debug, Default)]
struct PackageIndex {
    /// `None` until the package index has been parsed.
    catalogue: Option<Arc<PackageCatalogue>>,
    /// The URLs of the top-level metadata that lists this package index. A URL appears once for each of its retained
    /// versions that lists the index.
    listed_by: Vec<Url>,
}

#[derive(Debug)]
pub(super) struct TopLevelMetadata {
    /// The URL of the directory that contains the files that this metadata lists, with a trailing slash.
    pub(super) dir: String,
    /// The directory of the files that this metadata lists, as a percent-decoded path relative to the repository's base
    /// URL. The path is empty or ends with a slash.
    pub(super) relative_path: String,
    /// The retained versions of this metadata, newest first. Never empty.
    pub(super) generations: Vec<MetadataGeneration>,
    /// When a client last requested this metadata, in milliseconds since the Unix epoch.
    pub(super) requested_at: AtomicU64,
    /// Whether upstream has responded with 404 for this metadata since it was last cached. It then lists only its
    /// packages, so that they stay cached and available.
    pub(super) is_gone: bool,
}

/// One version of a top-level metadata file such as `InRelease`, with its package indexes.
#[derive(Debug)]
pub(super) struct MetadataGeneration {
    pub(super) object: ContentId,
    /// The package family, or `None` for metadata such as `SHA256SUMS`, which does not list packages.
    pub(super) family: Option<Family>,
    pub(super) since: Timestamp,
    /// The size of the top-level metadata file in bytes.
    pub(super) bytes: u64,
    pub(super) listing: MetadataListing,
    /// The names of all package indexes that this version of the metadata lists, each with its `index_identity`. A
    /// distribution can have a thousand.
    pub(super) package_indexes: BTreeMap<Arc<str>, String>,
    /// The package indexes that have been parsed. Package lookups search only these indexes.
    pub(super) parsed_indexes: BTreeMap<Arc<str>, Arc<PackageCatalogue>>,
    /// Whether one of the parsed package indexes existed on disk but could not be opened, or was dropped as damaged.
    pub(super) has_unreadable_index: bool,
    /// Shared with each pending replacement of this version.
    pub(super) replacements: Arc<()>,
}

impl GenerationsState {
    pub(super) fn is_empty(&self) -> bool {
        self.bases.is_empty()
    }

    pub(super) fn top_level_metadata_count(&self) -> usize {
        self.count
    }

    pub(super) fn disk_usage_bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the repositories that may contain `url`, longest base URL first, each with the matching prefix of `url`.
    pub(super) fn repositories_containing<'s>(
        &'s self,
        url: &'s Url,
    ) -> impl Iterator<Item = (&'s str, &'s BTreeMap<Url, TopLevelMetadata>)> {
        directory_prefixes(url)
            .filter_map(|prefix| Some((prefix, self.bases.get(self.resolve_mirror_to_base_url(prefix))?)))
    }

    /// Returns the repositories that may refer to `url` through a path starting with `../`. Each item has the prefix of
    /// `url` that is the package directory, the relative path from the base URL to that directory, and the repository's
    /// top-level metadata.
    pub(super) fn repositories_listing_url_above_base<'s>(
        &'s self,
        url: &'s Url,
    ) -> impl Iterator<Item = (&'s str, &'s str, &'s BTreeMap<Url, TopLevelMetadata>)> {
        let dirs = directory_prefixes(url).filter_map(|dir| Some((dir, self.parent_dirs.get(dir)?)));
        dirs.flat_map(move |(dir, bases_and_mirrors)| {
            bases_and_mirrors.iter().filter_map(move |(base_or_mirror, path)| {
                Some((dir, &**path, self.bases.get(self.resolve_mirror_to_base_url(base_or_mirror))?))
            })
        })
    }

    /// Returns the repository's base URL if `base_or_mirror` is a known mirror of it, and otherwise the argument.
    pub(super) fn resolve_mirror_to_base_url<'s>(&'s self, base_or_mirror: &'s str) -> &'s str {
        match self.mirrors.get(base_or_mirror) {
            Some(base) if !self.bases.contains_key(base_or_mirror) => base,
            _ => base_or_mirror,
        }
    }

    /// Iterates over all top-level metadata, yielding the base URL of its packages, its own URL and its state.
    pub(super) fn all_top_level_metadata(&self) -> impl Iterator<Item = (&str, &Url, &TopLevelMetadata)> {
        self.bases
            .iter()
            .flat_map(|(base, top_levels)| top_levels.iter().map(|(url, top_level)| (base.as_str(), url, top_level)))
    }

    pub(super) fn top_level_metadata(&self, url: &Url) -> Option<&TopLevelMetadata> {
        self.bases.get(&locate_top_level_metadata(url)?.base)?.get(url)
    }

    pub(super) fn top_level_metadata_mut(&mut self, url: &Url) -> Option<&mut TopLevelMetadata> {
        self.bases.get_mut(&locate_top_level_metadata(url)?.base)?.get_mut(url)
    }

    /// Makes `generation` the current version of the top-level metadata at `url`. If the same version is already
    /// retained as an older one, it becomes current again.
    pub(super) fn add_generation(
        &mut self,
        url: &Url,
        location: TopLevelMetadataLocation,
        mut generation: MetadataGeneration,
    ) {
        for name in generation.package_indexes.keys() {
            let package_index = self.package_indexes.entry(name.clone()).or_default();
            package_index.listed_by.push(url.clone());
            if let Some(catalogue) = &package_index.catalogue {
                generation.parsed_indexes.insert(name.clone(), catalogue.clone());
            }
        }
        let object = self.objects.entry(generation.object).or_insert((0, generation.bytes));
        object.0 += 1;
        if object.0 == 1 {
            self.bytes += generation.bytes;
            let file = saved_metadata_file_name(&generation.object);
            self.unneeded_files.retain(|unneeded| *unneeded != file);
        }
        let top_levels = self.bases.entry(location.base.clone()).or_default();
        let top_level = top_levels.entry(url.clone()).or_insert_with(|| {
            self.count += 1;
            TopLevelMetadata {
                relative_path: percent_decode(&location.dir[location.base.len()..]).unwrap_or_default(),
                dir: location.dir,
                generations: Vec::new(),
                requested_at: generation.since.0.into(),
                is_gone: false,
            }
        });
        top_level.is_gone = false;
        let existing = top_level.generations.iter().position(|old| old.object == generation.object);
        let mut discarded: Vec<MetadataGeneration> =
            existing.map(|at| top_level.generations.remove(at)).into_iter().collect();
        top_level.generations.insert(0, generation);
        if let [older, oldest] = top_level.generations.get(RETAINED_GENERATIONS_MAX - 1..).unwrap_or_default() {
            // A version whose new indexes no client has fetched must not displace the version that clients still use.
            let is_unused = older.parsed_indexes.len() < oldest.parsed_indexes.len()
                && older.parsed_indexes.keys().all(|name| oldest.parsed_indexes.contains_key(name));
            discarded.push(top_level.generations.remove(RETAINED_GENERATIONS_MAX - usize::from(is_unused)));
        }
        discarded.iter().for_each(|generation| self.release_generation_files(url, generation));
        self.record_dirs_above_base(&location.base, &location.base);
        if self.count > TRACKED_REPOSITORIES_MAX {
            self.evict_least_used_repositories();
        }
    }

    /// Removes the top-level metadata at `url` with all its retained versions.
    pub(super) fn remove_top_level_metadata(&mut self, url: &Url) {
        let Some(base) = locate_top_level_metadata(url).map(|location| location.base) else { return };
        let Some(top_level) = self.bases.get_mut(&base).and_then(|top_levels| top_levels.remove(url)) else { return };
        self.count -= 1;
        self.needs_full_rewrite = true;
        if self.bases.get(&base).is_some_and(BTreeMap::is_empty) {
            self.bases.remove(&base);
            self.mirrors.retain(|_, mirrored_base| *mirrored_base != base);
            let bases = &self.bases;
            let mirrors = &self.mirrors;
            self.parent_dirs.retain(|_, bases_and_mirrors| {
                bases_and_mirrors.retain(|base_or_mirror, _| {
                    bases.contains_key(base_or_mirror) || mirrors.contains_key(base_or_mirror)
                });
                !bases_and_mirrors.is_empty()
            });
        }
        top_level.generations.iter().for_each(|generation| self.release_generation_files(url, generation));
    }

    /// Drops the references that a discarded metadata version holds to its saved top-level file and its parsed package
    /// indexes. Files that no other version uses are marked for deletion.
    fn release_generation_files(&mut self, url: &Url, generation: &MetadataGeneration) {
        for name in generation.package_indexes.keys() {
            let Some(package_index) = self.package_indexes.get_mut(name) else { continue };
            if let Some(at) = package_index.listed_by.iter().position(|listing_url| listing_url == url) {
                package_index.listed_by.swap_remove(at);
            }
            if package_index.listed_by.is_empty() {
                self.detach_parsed_index(name);
                self.package_indexes.remove(name);
            }
        }
        if let Some((references, bytes)) = self.objects.get_mut(&generation.object) {
            *references -= 1;
            if *references == 0 {
                self.bytes -= *bytes;
                self.objects.remove(&generation.object);
                self.unneeded_files.push(saved_metadata_file_name(&generation.object));
            }
        }
    }

    fn evict_least_used_repositories(&mut self) {
        let mut all: Vec<(u64, Url)> = self
            .all_top_level_metadata()
            .map(|(_, url, top_level)| (top_level.requested_at.load(Ordering::Relaxed), url.clone()))
            .collect();
        all.sort_unstable();
        tracing::warn!(
            limit = TRACKED_REPOSITORIES_MAX,
            "too many repositories are in use; discarding the parsed metadata of the least recently used repositories"
        );
        all.iter().take(REPOSITORIES_EVICTED_AT_ONCE).for_each(|(_, url)| self.remove_top_level_metadata(url));
    }

    /// Returns whether any retained metadata version lists the package index named `package_index`.
    pub(super) fn is_package_index_listed(&self, package_index: &str) -> bool {
        self.package_indexes.contains_key(package_index)
    }

    /// Returns whether the package index has been parsed and its parsed form on disk is undamaged.
    pub(super) fn has_parsed_index(&self, package_index: &str) -> bool {
        let catalogue =
            self.package_indexes.get(package_index).and_then(|package_index| package_index.catalogue.as_ref());
        catalogue.is_some_and(|catalogue| !catalogue.is_damaged())
    }

    /// Makes a parsed package index available to every metadata version that lists the index. Returns `false` if no
    /// version lists the index any more.
    pub(super) fn attach_parsed_index(&mut self, name: &Arc<str>, catalogue: &Arc<PackageCatalogue>) -> bool {
        let Some(package_index) = self.package_indexes.get_mut(name) else { return false };
        let previous = package_index.catalogue.replace(catalogue.clone());
        self.bytes = self.bytes + catalogue.size_bytes() - previous.map_or(0, |previous| previous.size_bytes());
        let file = catalogue_file_name(name);
        self.unneeded_files.retain(|unneeded| *unneeded != file);
        let top_levels: BTreeSet<Url> = package_index.listed_by.iter().cloned().collect();
        let bases: BTreeSet<String> =
            top_levels.iter().filter_map(|url| Some(locate_top_level_metadata(url)?.base)).collect();
        for url in top_levels {
            let generations =
                self.top_level_metadata_mut(&url).map(|top_level| &mut top_level.generations).into_iter().flatten();
            for generation in generations.filter(|generation| generation.package_indexes.contains_key(name)) {
                generation.parsed_indexes.insert(name.clone(), catalogue.clone());
            }
        }
        for base in bases {
            let mirrors = self
                .mirrors
                .iter()
                .filter(|(_, mirrored_base)| **mirrored_base == base)
                .map(|(mirror, _)| mirror.clone());
            let bases_and_mirrors: Vec<String> = mirrors.chain([base.clone()]).collect();
            bases_and_mirrors.iter().for_each(|base_or_mirror| self.record_dirs_above_base(base_or_mirror, &base));
        }
        true
    }

    /// Records the package directories that the repository at `base` refers to with paths that start with `../`. The
    /// paths are resolved against `base_or_mirror`, which is `base` or one of its mirrors.
    fn record_dirs_above_base(&mut self, base_or_mirror: &str, base: &str) {
        let top_levels = self.bases.get(base).into_iter().flat_map(BTreeMap::values);
        let package_indexes = top_levels
            .filter_map(|top_level| top_level.generations.first())
            .flat_map(|current| current.parsed_indexes.values());
        for path in package_indexes.flat_map(|package_index| package_index.package_dirs_above_base()) {
            self.parent_dirs
                .entry(join_base_url_and_path(base_or_mirror, path))
                .or_default()
                .insert(base_or_mirror.to_owned(), path.clone());
        }
    }

    /// Closes the parsed form of the package index `name`, which is damaged or unused, and marks its file for deletion.
    pub(super) fn detach_parsed_index(&mut self, name: &str) {
        let Some(package_index) = self.package_indexes.get_mut(name) else { return };
        let Some(catalogue) = package_index.catalogue.take() else { return };
        self.bytes -= catalogue.size_bytes();
        self.unneeded_files.push(catalogue_file_name(name));
        for url in package_index.listed_by.clone() {
            let generations = self.top_level_metadata_mut(&url).map(|top_level| &mut top_level.generations);
            for generation in generations.into_iter().flatten() {
                generation.has_unreadable_index |= generation.parsed_indexes.remove(name).is_some();
            }
        }
    }

    /// Returns the base URLs of the repositories whose current metadata lists this package index, and of their mirrors.
    pub(super) fn base_urls_with_package_index(&self, package_index: &str) -> BTreeSet<&str> {
        let is_current = |top_level: &TopLevelMetadata| {
            top_level.generations.first().is_some_and(|current| current.package_indexes.contains_key(package_index))
        };
        let listed_by =
            self.package_indexes.get(package_index).map(|package_index| &*package_index.listed_by).unwrap_or_default();
        let locations = listed_by.iter().filter_map(locate_top_level_metadata);
        let bases = locations.filter_map(|location| self.bases.get_key_value(&location.base));
        let bases = bases.filter(|(_, top_levels)| top_levels.values().any(is_current)).map(|(base, _)| base.as_str());
        let mut found: BTreeSet<&str> = bases.collect();
        let mirrors = self.mirrors.iter().filter(|(_, mirrored_base)| found.contains(mirrored_base.as_str()));
        let mirrors: Vec<&str> = mirrors.map(|(mirror, _)| mirror.as_str()).collect();
        found.extend(mirrors);
        found
    }

    /// Detects a new mirror from a package index downloaded from `url`. A known repository must list the same digest
    /// under the same relative path. Returns the base URLs of the mirror and of that repository.
    pub(super) fn detect_mirror(&self, url: &Url, digest: &Digest) -> Option<(String, String)> {
        let package_index = self.package_indexes.get(&*index_name_from_digest(digest))?;
        package_index.listed_by.iter().find_map(|top_level_url| {
            let (base, top_levels) = self.bases.get_key_value(&locate_top_level_metadata(top_level_url)?.base)?;
            let top_level = top_levels.get(top_level_url)?;
            let relative_dir = &top_level.dir[base.len()..];
            let paths = top_level.generations.first()?.listing.paths_with_digest(digest);
            let mirrors = paths.filter_map(|path| url.as_str().strip_suffix(path.as_str())?.strip_suffix(relative_dir));
            let is_new = |mirror: &&str| {
                mirror.ends_with('/') && Url::parse(mirror).is_ok() && !self.bases.contains_key(*mirror)
            };
            Some((mirrors.into_iter().find(is_new)?.to_owned(), base.clone()))
        })
    }

    /// Records `mirror` as a mirror of the repository at `base`.
    pub(super) fn add_mirror(&mut self, mirror: String, base: String) {
        if self.mirrors.len() >= DETECTED_MIRRORS_MAX {
            // Clearing the table of detected mirrors is safe: each mirror is detected again when the next package index
            // is downloaded from it.
            self.mirrors.clear();
        }
        if self.bases.contains_key(&base) {
            self.record_dirs_above_base(&mirror, &base);
            self.mirrors.insert(mirror, base);
        }
    }

    pub(super) fn detected_mirrors(&self) -> &BTreeMap<String, String> {
        &self.mirrors
    }

    pub(super) fn mark_metadata_unparsable(&mut self, top_level: ContentId) {
        if self.unparsable.len() >= TRACKED_REPOSITORIES_MAX {
            self.unparsable.clear();
        }
        self.unparsable.insert(top_level);
    }

    pub(super) fn is_metadata_unparsable(&self, top_level: &ContentId) -> bool {
        self.unparsable.contains(top_level)
    }

    /// Returns the record that is saved on disk to list the retained versions of the top-level metadata at `url`.
    pub(super) fn retained_versions_record(&self, url: &Url) -> Option<RetainedVersionsRecord> {
        Some(self.top_level_metadata(url)?.to_retained_versions_record(url))
    }

    pub(super) fn retained_versions_records(&self) -> Vec<RetainedVersionsRecord> {
        self.all_top_level_metadata().map(|(_, url, top_level)| top_level.to_retained_versions_record(url)).collect()
    }

    /// Returns the file names of all saved top-level metadata and parsed package indexes that are still in use.
    pub(super) fn metadata_files_in_use(&self) -> BTreeSet<String> {
        let package_indexes = self
            .package_indexes
            .iter()
            .filter(|(_, package_index)| package_index.catalogue.is_some())
            .map(|(name, _)| catalogue_file_name(name));
        self.objects.keys().map(saved_metadata_file_name).chain(package_indexes).collect()
    }
}

impl TopLevelMetadata {
    fn to_retained_versions_record(&self, url: &Url) -> RetainedVersionsRecord {
        RetainedVersionsRecord {
            url: url.to_string(),
            asked_at: Timestamp(self.requested_at.load(Ordering::Relaxed)),
            generations: self.generations.iter().map(|generation| (generation.object, generation.since)).collect(),
        }
    }

    /// Returns the version of this top-level metadata that has the hash `object`, if that version is still retained.
    pub(super) fn generation_with_hash(&self, object: ContentId) -> Option<&MetadataGeneration> {
        self.generations.iter().find(|generation| generation.object == object)
    }

    /// Returns other spellings of `path` that a package index may use. With `deb URL binary/`, a flat
    /// repository lists the file `a.deb` in that directory as `binary/a.deb`. If `path` starts with `../`, the index
    /// may use more `../` components than the request does, so longer prefixes are tried too.
    pub(super) fn alternative_package_paths<'r>(&'r self, path: &'r str) -> impl Iterator<Item = String> + 'r {
        const PARENT_LEVELS_TRIED_MAX: usize = 3;
        let family = self.generations.first().and_then(|current| current.family?.metadata_format());
        let allows_parent_paths =
            self.relative_path.is_empty() && family.is_some_and(|family| family.allows_package_paths_from_parent_dir());
        let dir = self.dir.trim_end_matches('/');
        let host_start = dir.find("://").map_or(0, |at| at + 3);
        let starts = dir[host_start..].rmatch_indices('/').map(move |(at, _)| &dir[host_start + at + 1..]);
        let from_above = starts
            .take(if allows_parent_paths { PARENT_LEVELS_TRIED_MAX } else { 0 })
            .map(move |start| format!("{start}/{path}"));
        let further_up = 1..=if path.starts_with(PARENT_DIR) { PARENT_LEVELS_TRIED_MAX } else { 0 };
        from_above.chain(further_up.map(move |dirs| format!("{}{path}", PARENT_DIR.repeat(dirs))))
    }
}

impl MetadataGeneration {
    /// Returns the internal name (`ALGORITHM-DIGEST`) of the package index if the top-level metadata file is itself
    /// that index, as pacman's `core.db` is.
    fn index_name_if_top_level_is_index(&self) -> Option<String> {
        self.listing.own_digest.as_ref().map(index_name_from_digest)
    }

    /// Returns whether everything that was parsed for this metadata version is still available and undamaged.
    pub(super) fn are_parsed_indexes_intact(&self) -> bool {
        let is_lost =
            self.has_unreadable_index || self.parsed_indexes.values().any(|package_index| package_index.is_damaged());
        !is_lost && self.index_name_if_top_level_is_index().is_none_or(|own| self.parsed_indexes.contains_key(&*own))
    }

    /// Returns whether the package index with this `index_identity` has been parsed in any compression format.
    pub(super) fn has_parsed(&self, identity: &str) -> bool {
        self.parsed_indexes.keys().any(|name| self.package_indexes.get(name).is_some_and(|parsed| parsed == identity))
    }

    /// Returns the name and family of the package index with this digest.
    pub(super) fn package_index_with_digest(&self, digest: &Digest) -> Option<(Arc<str>, Family)> {
        let name = index_name_from_digest(self.listing.digest_aliases.get(digest).unwrap_or(digest));
        Some((self.package_indexes.get_key_value(&*name)?.0.clone(), self.family?))
    }

    pub(super) fn checksum_for_path(&self, top_level: &TopLevelMetadata, path: &str) -> Option<ExpectedChecksum> {
        agreed_checksum(self.checksums_for_path(top_level, path).iter())
    }

    /// Returns the expected checksums for `path` under the base URL: if the top-level metadata lists the path,
    /// its checksum is the only result. Otherwise, each package index that lists the path contributes a checksum.
    pub(super) fn checksums_for_path(&self, top_level: &TopLevelMetadata, path: &str) -> Vec<ExpectedChecksum> {
        match path.strip_prefix(&*top_level.relative_path).and_then(|file| self.listing.files.get(file)) {
            Some(_) if top_level.is_gone => Vec::new(),
            Some(checksum) => vec![checksum.clone()],
            None => self.packages_at_path(path).filter_map(|(_, package)| package.checksum()).collect(),
        }
    }

    /// Returns whether this metadata version lists `path`. Packages that are listed without a digest count
    /// too.
    pub(super) fn lists_file(&self, top_level: &TopLevelMetadata, path: &str) -> bool {
        !self.checksums_for_path(top_level, path).is_empty() || self.package_at_path(path).is_some()
    }

    /// Returns the package at `path` under the base URL, with the name of the index that lists it.
    pub(super) fn package_at_path(&self, path: &str) -> Option<(&str, Package)> {
        self.packages_at_path(path).next()
    }

    /// Returns the package at `path` from every parsed index that lists it, with the name of that index.
    pub(super) fn packages_at_path(&self, path: &str) -> impl Iterator<Item = (&str, Package)> {
        self.parsed_indexes
            .iter()
            .filter_map(move |(name, catalogue)| Some((&**name, catalogue.find_package_by_path(path)?)))
    }
}

/// Returns the internal name of a package index, which has the form `ALGORITHM-DIGEST`.
pub(super) fn index_name_from_digest(digest: &Digest) -> String {
    format!("{}-{}", digest.algorithm().name(), digest.hex())
}
