//! The in-memory state of all repositories: top-level metadata by base URL, and the package indexes that it lists. This
//! module does no I/O. It records which files are no longer needed, and the caller deletes them.
//!
//! The cost of adding top-level metadata depends on how many files it lists, not on the number of repositories.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::paths::{decoded, join, prefixes};
use super::storage::{Record, list_file, root_file};
use super::{ContentId, agree};
use crate::content::{Digest, Url};
use crate::family::package::PARENT_DIR;
use crate::family::{Family, Listing, Package};
use crate::os::clock::Timestamp;
use crate::repository::ExpectedChecksum;
use crate::repository::catalogue::Catalogue;
use crate::repository::root::{RootLocation, locate};

/// Maximum number of repositories tracked. Each catalogue holds a file open, and most systems allow a few tens of
/// thousands of open files.
pub const ROOTS_MAX: usize = 4096;

/// How many of the least recently used repositories are evicted at once, so that not every addition causes an eviction.
const EVICTION_BATCH: usize = ROOTS_MAX / 16;

/// Maximum number of generations retained for each top-level metadata URL.
const GENERATIONS_MAX: usize = 3;

/// Maximum number of mirrors recognised only by their package indexes.
const MIRRORS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct State {
    /// Top-level metadata, keyed by the base URL of its packages and then by its own URL.
    bases: BTreeMap<String, BTreeMap<Url, Root>>,
    /// The total number of top-level metadata URLs in `bases`.
    count: usize,
    /// Every package index that some generation lists, keyed by `list_name`.
    lists: HashMap<Arc<str>, PackageIndex>,
    /// For each version of top-level metadata, the number of generations that use it and its size in bytes.
    objects: HashMap<ContentId, (usize, u64)>,
    /// Maps each mirror whose top-level metadata was never requested to the base URL of the repository with the same
    /// package index.
    mirrors: BTreeMap<String, String>,
    /// Package directories that are reached from a base URL through `../`. Maps the directory's URL, and then the base
    /// or mirror URL, to the relative path between them.
    above: BTreeMap<String, BTreeMap<String, String>>,
    /// The total size of the catalogues and saved top-level metadata on disk, in bytes.
    bytes: u64,
    /// Hashes of top-level metadata that failed to parse, so that it is not retried.
    unreadable: BTreeSet<ContentId>,
    /// The names of files that the caller should delete.
    pub(super) unneeded: Vec<String>,
    /// Whether top-level metadata has been removed since all records were last saved.
    pub(super) has_forgotten: bool,
}

/// A package index that at least one generation lists.
#[derive(Debug, Default)]
struct PackageIndex {
    /// `None` until the package index has been parsed.
    catalogue: Option<Arc<Catalogue>>,
    /// The URLs of the top-level metadata that lists this index, with one entry per generation.
    named_by: Vec<Url>,
}

#[derive(Debug)]
pub(super) struct Root {
    /// The URL of the directory that contains the listed files, with a trailing slash.
    pub(super) dir: String,
    /// `dir` as a percent-decoded path relative to the base URL. It is empty or ends with a slash.
    below: String,
    /// The retained generations, newest first. Never empty.
    pub(super) generations: Vec<Generation>,
    /// When a client last requested this metadata, in milliseconds since the Unix epoch.
    pub(super) requested_at: AtomicU64,
}

/// One version of a top-level metadata file, with its package indexes.
#[derive(Debug)]
pub(super) struct Generation {
    pub(super) object: ContentId,
    /// The package family, or `None` if the metadata does not list packages.
    pub(super) family: Option<Family>,
    pub(super) since: Timestamp,
    /// The size of the top-level metadata file in bytes.
    pub(super) bytes: u64,
    pub(super) listing: Listing,
    /// The names of all package indexes in this generation. A distribution can have a thousand.
    pub(super) lists: BTreeSet<Arc<str>>,
    /// The package indexes that have been parsed. Lookups search only these.
    pub(super) read: BTreeMap<Arc<str>, Arc<Catalogue>>,
    /// Whether a catalogue of this generation existed on disk but could not be opened.
    pub(super) has_lost: bool,
}

impl State {
    pub(super) fn is_empty(&self) -> bool {
        self.bases.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the repositories that may contain `url`, longest base URL first, each with the matching prefix of `url`.
    pub(super) fn bases_of<'s>(&'s self, url: &'s Url) -> impl Iterator<Item = (&'s str, &'s BTreeMap<Url, Root>)> {
        prefixes(url).filter_map(|prefix| Some((prefix, self.bases.get(self.base_at(prefix))?)))
    }

    /// Returns the repositories that may refer to `url` through a path starting with `../`. Each item has the prefix of
    /// `url` that is the package directory, the relative path from the base URL to that directory, and the repository's
    /// top-level metadata.
    pub(super) fn bases_below<'s>(
        &'s self,
        url: &'s Url,
    ) -> impl Iterator<Item = (&'s str, &'s str, &'s BTreeMap<Url, Root>)> {
        let dirs = prefixes(url).filter_map(|dir| Some((dir, self.above.get(dir)?)));
        dirs.flat_map(move |(dir, places)| {
            places.iter().filter_map(move |(place, path)| Some((dir, &**path, self.bases.get(self.base_at(place))?)))
        })
    }

    /// Returns the repository's base URL if `locate` is a known mirror, and otherwise `locate` itself.
    pub(super) fn base_at<'s>(&'s self, place: &'s str) -> &'s str {
        match self.mirrors.get(place) {
            Some(base) if !self.bases.contains_key(place) => base,
            _ => place,
        }
    }

    /// Iterates over all top-level metadata, yielding the base URL of its packages, its own URL and its state.
    pub(super) fn roots(&self) -> impl Iterator<Item = (&str, &Url, &Root)> {
        self.bases.iter().flat_map(|(base, roots)| roots.iter().map(|(url, root)| (base.as_str(), url, root)))
    }

    pub(super) fn root(&self, url: &Url) -> Option<&Root> {
        self.bases.get(&locate(url)?.base)?.get(url)
    }

    fn root_mut(&mut self, url: &Url) -> Option<&mut Root> {
        self.bases.get_mut(&locate(url)?.base)?.get_mut(url)
    }

    /// Makes `generation` the current generation of `url`. If the same version is already retained, it moves to the
    /// front.
    pub(super) fn add(&mut self, url: &Url, at: RootLocation, mut generation: Generation) {
        for name in &generation.lists {
            let list = self.lists.entry(name.clone()).or_default();
            list.named_by.push(url.clone());
            if let Some(catalogue) = &list.catalogue {
                generation.read.insert(name.clone(), catalogue.clone());
            }
        }
        let object = self.objects.entry(generation.object).or_insert((0, generation.bytes));
        object.0 += 1;
        if object.0 == 1 {
            self.bytes += generation.bytes;
            let file = root_file(&generation.object);
            self.unneeded.retain(|unneeded| *unneeded != file);
        }
        let roots = self.bases.entry(at.base.clone()).or_default();
        let root = roots.entry(url.clone()).or_insert_with(|| {
            self.count += 1;
            Root {
                below: decoded(&at.dir[at.base.len()..]).unwrap_or_default(),
                dir: at.dir,
                generations: Vec::new(),
                requested_at: generation.since.0.into(),
            }
        });
        let same = root.generations.iter().position(|old| old.object == generation.object);
        let mut gone: Vec<Generation> = same.map(|at| root.generations.remove(at)).into_iter().collect();
        root.generations.insert(0, generation);
        gone.extend(root.generations.drain(GENERATIONS_MAX.min(root.generations.len())..));
        gone.iter().for_each(|generation| self.release(url, generation));
        self.record_parent_dirs(&at.base, &at.base);
        if self.count > ROOTS_MAX {
            self.evict_least_used();
        }
    }

    /// Removes the top-level metadata at `url` with all its generations.
    pub(super) fn remove(&mut self, url: &Url) {
        let Some(base) = locate(url).map(|place| place.base) else { return };
        let Some(root) = self.bases.get_mut(&base).and_then(|roots| roots.remove(url)) else { return };
        self.count -= 1;
        self.has_forgotten = true;
        if self.bases.get(&base).is_some_and(BTreeMap::is_empty) {
            self.bases.remove(&base);
            self.mirrors.retain(|_, of| *of != base);
            let (bases, mirrors) = (&self.bases, &self.mirrors);
            self.above.retain(|_, places| {
                places.retain(|place, _| bases.contains_key(place) || mirrors.contains_key(place));
                !places.is_empty()
            });
        }
        root.generations.iter().for_each(|generation| self.release(url, generation));
    }

    /// Releases a dropped generation's files. Those that no other generation uses are marked for deletion.
    fn release(&mut self, url: &Url, generation: &Generation) {
        for name in &generation.lists {
            let Some(list) = self.lists.get_mut(name) else { continue };
            if let Some(at) = list.named_by.iter().position(|by| by == url) {
                list.named_by.swap_remove(at);
            }
            if list.named_by.is_empty() {
                self.detach(name);
                self.lists.remove(name);
            }
        }
        if let Some((users, bytes)) = self.objects.get_mut(&generation.object) {
            *users -= 1;
            if *users == 0 {
                self.bytes -= *bytes;
                self.objects.remove(&generation.object);
                self.unneeded.push(root_file(&generation.object));
            }
        }
    }

    fn evict_least_used(&mut self) {
        let mut all: Vec<(u64, Url)> =
            self.roots().map(|(_, url, root)| (root.requested_at.load(Ordering::Relaxed), url.clone())).collect();
        all.sort_unstable();
        tracing::warn!(limit = ROOTS_MAX, "too many repositories to track; dropping the least recently used ones");
        all.iter().take(EVICTION_BATCH).for_each(|(_, url)| self.remove(url));
    }

    /// Returns whether any generation lists the package index named `list`.
    pub(super) fn names(&self, list: &str) -> bool {
        self.lists.contains_key(list)
    }

    /// Returns whether the package index has been parsed and its catalogue is still readable.
    pub(super) fn has_read(&self, list: &str) -> bool {
        let catalogue = self.lists.get(list).and_then(|list| list.catalogue.as_ref());
        catalogue.is_some_and(|catalogue| !catalogue.is_damaged())
    }

    /// Attaches a catalogue to every generation that lists its package index. Returns `false` if none lists it any
    /// more.
    pub(super) fn attach(&mut self, name: &Arc<str>, catalogue: &Arc<Catalogue>) -> bool {
        let Some(list) = self.lists.get_mut(name) else { return false };
        let before = list.catalogue.replace(catalogue.clone());
        self.bytes = self.bytes + catalogue.bytes() - before.map_or(0, |before| before.bytes());
        let file = list_file(name);
        self.unneeded.retain(|unneeded| *unneeded != file);
        let roots: BTreeSet<Url> = list.named_by.iter().cloned().collect();
        let bases: BTreeSet<String> = roots.iter().filter_map(|url| Some(locate(url)?.base)).collect();
        for url in roots {
            let generations = self.root_mut(&url).map(|root| &mut root.generations).into_iter().flatten();
            for generation in generations.filter(|generation| generation.lists.contains(name)) {
                generation.read.insert(name.clone(), catalogue.clone());
            }
        }
        for base in bases {
            let mirrors = self.mirrors.iter().filter(|(_, of)| **of == base).map(|(mirror, _)| mirror.clone());
            let places: Vec<String> = mirrors.chain([base.clone()]).collect();
            places.iter().for_each(|place| self.record_parent_dirs(place, &base));
        }
        true
    }

    /// Records the package directories that the repository at `base` reaches through `../`, as seen from `locate`,
    /// which is `base` or one of its mirrors.
    fn record_parent_dirs(&mut self, place: &str, base: &str) {
        let roots = self.bases.get(base).into_iter().flat_map(BTreeMap::values);
        let lists = roots.filter_map(|root| root.generations.first()).flat_map(|current| current.read.values());
        for path in lists.flat_map(|list| list.parent_dirs()) {
            self.above.entry(join(place, path)).or_default().insert(place.to_owned(), path.clone());
        }
    }

    /// Removes a damaged or unused catalogue and marks its file for deletion.
    pub(super) fn detach(&mut self, name: &str) {
        if let Some(catalogue) = self.lists.get_mut(name).and_then(|list| list.catalogue.take()) {
            self.bytes -= catalogue.bytes();
            self.unneeded.push(list_file(name));
        }
    }

    /// Returns the base URLs of the repositories whose current generation has this package index, and of their mirrors.
    pub(super) fn bases_with(&self, list: &str) -> BTreeSet<&str> {
        let is_current = |root: &Root| root.generations.first().is_some_and(|current| current.lists.contains(list));
        let named_by = self.lists.get(list).map(|list| &*list.named_by).unwrap_or_default();
        let places = named_by.iter().filter_map(locate);
        let bases = places.filter_map(|place| self.bases.get_key_value(&place.base));
        let bases = bases.filter(|(_, roots)| roots.values().any(is_current)).map(|(base, _)| base.as_str());
        let mut found: BTreeSet<&str> = bases.collect();
        let mirrors = self.mirrors.iter().filter(|(_, of)| found.contains(of.as_str()));
        let mirrors: Vec<&str> = mirrors.map(|(mirror, _)| mirror.as_str()).collect();
        found.extend(mirrors);
        found
    }

    /// Detects a new mirror from a package index downloaded from `url`. A known repository must list the same digest
    /// under the same relative path. Returns the base URLs of the mirror and of that repository.
    pub(super) fn detect_mirror(&self, url: &Url, digest: &Digest) -> Option<(String, String)> {
        let list = self.lists.get(&*list_name(digest))?;
        list.named_by.iter().find_map(|root_url| {
            let (base, roots) = self.bases.get_key_value(&locate(root_url)?.base)?;
            let root = roots.get(root_url)?;
            let below = &root.dir[base.len()..];
            let paths = root.generations.first()?.listing.paths_of(digest);
            let mirrors = paths.filter_map(|path| url.as_str().strip_suffix(path.as_str())?.strip_suffix(below));
            let is_new = |mirror: &&str| {
                mirror.ends_with('/') && Url::parse(mirror).is_ok() && !self.bases.contains_key(*mirror)
            };
            Some((mirrors.into_iter().find(is_new)?.to_owned(), base.clone()))
        })
    }

    /// Records `mirror` as a mirror of the repository at `base`.
    pub(super) fn add_mirror(&mut self, mirror: String, base: String) {
        if self.mirrors.len() >= MIRRORS_MAX {
            // Clearing is safe: each mirror is detected again when the next package index is downloaded from it.
            self.mirrors.clear();
        }
        if self.bases.contains_key(&base) {
            self.record_parent_dirs(&mirror, &base);
            self.mirrors.insert(mirror, base);
        }
    }

    pub(super) fn mirrors(&self) -> &BTreeMap<String, String> {
        &self.mirrors
    }

    pub(super) fn note_unreadable(&mut self, root: ContentId) {
        if self.unreadable.len() >= ROOTS_MAX {
            self.unreadable.clear();
        }
        self.unreadable.insert(root);
    }

    pub(super) fn is_unreadable(&self, root: &ContentId) -> bool {
        self.unreadable.contains(root)
    }

    /// Returns the record to save for the top-level metadata at `url`.
    pub(super) fn record(&self, url: &Url) -> Option<Record> {
        Some(self.root(url)?.record(url))
    }

    pub(super) fn records(&self) -> Vec<Record> {
        self.roots().map(|(_, url, root)| root.record(url)).collect()
    }

    /// Returns the names of all files on disk that are still in use.
    pub(super) fn files(&self) -> BTreeSet<String> {
        let lists = self.lists.iter().filter(|(_, list)| list.catalogue.is_some()).map(|(name, _)| list_file(name));
        self.objects.keys().map(root_file).chain(lists).collect()
    }
}

impl Root {
    fn record(&self, url: &Url) -> Record {
        Record {
            url: url.to_string(),
            asked_at: Timestamp(self.requested_at.load(Ordering::Relaxed)),
            generations: self.generations.iter().map(|generation| (generation.object, generation.since)).collect(),
        }
    }

    /// Returns the generation whose top-level metadata has the hash `object`, if it is still retained.
    pub(super) fn generation(&self, object: Option<ContentId>) -> Option<&Generation> {
        let object = object?;
        self.generations.iter().find(|generation| generation.object == object)
    }

    /// Returns other spellings of the path `rest` that a package index may use. With `deb URL binary/`, a flat
    /// repository lists the file `a.deb` in that directory as `binary/a.deb`. For a path above a configured repository,
    /// the number of `../` components is unknown, so several are tried.
    pub(super) fn paths_from_parents<'r>(&'r self, rest: &'r str) -> impl Iterator<Item = String> + 'r {
        const ABOVE_MAX: usize = 3;
        let family = self.generations.first().and_then(|current| current.family?.metadata());
        let is_above = self.below.is_empty() && family.is_some_and(|family| family.allows_paths_from_parent());
        let dir = self.dir.trim_end_matches('/');
        let host = dir.find("://").map_or(0, |at| at + 3);
        let starts = dir[host..].rmatch_indices('/').map(move |(at, _)| &dir[host + at + 1..]);
        let from_above = starts.take(if is_above { ABOVE_MAX } else { 0 }).map(move |start| format!("{start}/{rest}"));
        let further_up = 1..=if rest.starts_with(PARENT_DIR) { ABOVE_MAX } else { 0 };
        from_above.chain(further_up.map(move |dirs| format!("{}{rest}", PARENT_DIR.repeat(dirs))))
    }
}

impl Generation {
    /// Returns the name of the package index if the top-level metadata is itself that index.
    fn own(&self) -> Option<String> {
        self.listing.own.as_ref().map(list_name)
    }

    /// Returns whether everything that was parsed for this generation is still available and undamaged.
    pub(super) fn is_complete(&self) -> bool {
        let is_lost = self.has_lost || self.read.values().any(|list| list.is_damaged());
        !is_lost && self.own().is_none_or(|own| self.read.contains_key(&*own))
    }

    /// Returns the name and family of the package index with this digest.
    pub(super) fn list_of(&self, digest: &Digest) -> Option<(Arc<str>, Family)> {
        let name = list_name(self.listing.same.get(digest).unwrap_or(digest));
        self.lists.get(&*name).cloned().zip(self.family)
    }

    pub(super) fn checksum(&self, root: &Root, rest: &str) -> Option<ExpectedChecksum> {
        Some(self.checksums(root, rest)).filter(|checksums| agree(checksums))?.into_iter().next()
    }

    /// Returns the expected checksums for the path `rest` under the base URL: the one in the top-level metadata if
    /// there is one, and otherwise one from each package index that lists the path.
    pub(super) fn checksums(&self, root: &Root, rest: &str) -> Vec<ExpectedChecksum> {
        match rest.strip_prefix(&*root.below).and_then(|file| self.listing.files.get(file)) {
            Some(checksum) => vec![checksum.clone()],
            None => self.packages(rest).filter_map(|(_, package)| package.checksum()).collect(),
        }
    }

    /// Returns whether this generation lists `rest`. Unlike `checksums`, this also covers packages that have no digest.
    pub(super) fn names(&self, root: &Root, rest: &str) -> bool {
        !self.checksums(root, rest).is_empty() || self.package(rest).is_some()
    }

    /// Returns the package at the path `rest` under the base URL, with the name of the index that lists it.
    pub(super) fn package(&self, rest: &str) -> Option<(&str, Package)> {
        self.packages(rest).next()
    }

    /// Returns the package at the path `rest` from every parsed index that lists it, with the name of that index.
    fn packages(&self, rest: &str) -> impl Iterator<Item = (&str, Package)> {
        self.read.iter().filter_map(move |(name, catalogue)| Some((&**name, catalogue.by_path(rest)?)))
    }
}

/// Returns the internal name of a package index, which has the form `ALGORITHM-DIGEST`.
pub(super) fn list_name(digest: &Digest) -> String {
    format!("{}-{}", digest.algorithm().name(), digest.hex())
}
