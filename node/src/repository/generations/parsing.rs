//! Parses newly cached repository metadata in the background. Requests for files in the same repository wait briefly
//! for the result.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::paths::url_prefixes;
use super::state::{Generation, index_name};
use super::storage::MetadataDir;
use super::{ContentId, Generations, ListedFile};
use crate::content::{Digest, Url};
use crate::family::Family;
use crate::os::clock::Timestamp;
use crate::repository::catalogue::Catalogue;
use crate::repository::root;
use crate::repository::signature::Signature;

/// How long a request waits for package indexes that are being parsed before it continues without them.
pub(super) const INDEX_PARSE_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a request waits for top-level metadata that is being parsed. Parsing is quick, and a client with the new
/// metadata needs the new package indexes. The limit allows for a busy disk, but stays below the ten seconds of silence
/// after which package managers give up.
const TOP_LEVEL_PARSE_TIMEOUT: Duration = Duration::from_secs(6);

/// A pending job to parse cached metadata. While this value exists, requests for files in the same repository wait
/// briefly.
pub struct ParseJob {
    generations: Arc<Generations>,
    base: String,
    kind: MetadataKind,
}

#[derive(Debug, Clone)]
enum MetadataKind {
    TopLevel(Url, ContentId),
    PackageIndex(Arc<str>, Family),
}

/// The metadata that is being parsed.
#[derive(Debug, Default)]
pub(super) struct ActiveParses {
    /// How many top-level metadata files and package indexes are being parsed, by the base URL of their repository.
    by_base: BTreeMap<String, (usize, usize)>,
    /// The names of the package indexes that are being parsed. Another mirror's metadata may list the same index.
    indexes: Vec<Arc<str>>,
}

impl ActiveParses {
    fn counter_mut(&mut self, base: &str, kind: &MetadataKind) -> &mut usize {
        let (top_levels, package_indexes) = self.by_base.entry(base.to_owned()).or_default();
        match kind {
            MetadataKind::TopLevel(..) => top_levels,
            MetadataKind::PackageIndex(..) => package_indexes,
        }
    }
}

impl Generations {
    /// Reports a newly cached metadata file and returns a parse job if the file needs parsing. Requests for the
    /// repository wait briefly until the job is dropped.
    ///
    /// A package index can come from a mirror whose top-level metadata was never requested. Such an index is recognised
    /// by its digest, and the mirror is then recorded too.
    pub fn on_metadata_cached(
        self: &Arc<Self>,
        url: &Url,
        object: ContentId,
        digest: Option<&Digest>,
    ) -> Option<ParseJob> {
        let (base, kind) = match root::locate_top_level(url) {
            Some(place) => {
                let state = self.read_state();
                let current = state.top_level(url).and_then(|top_level| top_level.generations.first());
                if current.is_some_and(|current| current.object == object && current.is_complete()) {
                    return None;
                }
                (place.base, MetadataKind::TopLevel(url.clone(), object))
            }
            None => {
                let (base, (name, family)) = self.record_index_location(url, digest)?;
                if self.read_state().has_catalogue(&name) {
                    return None;
                }
                (base, MetadataKind::PackageIndex(name, family))
            }
        };
        let mut in_progress = self.in_progress.write();
        *in_progress.counter_mut(&base, &kind) += 1;
        if let MetadataKind::PackageIndex(name, _) = &kind {
            in_progress.indexes.push(name.clone());
        }
        Some(ParseJob { generations: self.clone(), base, kind })
    }

    /// Checks whether the file at `url` is a known package index, and if so records its server as a mirror of that
    /// repository. Returns the repository's base URL with the name and family of the index.
    pub fn record_index_location(&self, url: &Url, digest: Option<&Digest>) -> Option<(String, (Arc<str>, Family))> {
        let digest = digest?;
        self.find_index_by_digest(url, digest).or_else(|| {
            self.record_mirror(url, digest)?;
            self.find_index_by_digest(url, digest)
        })
    }

    /// Finds the package index with `digest` in a current generation of the repository that contains `url`. Also
    /// returns the repository's base URL.
    fn find_index_by_digest(&self, url: &Url, digest: &Digest) -> Option<(String, (Arc<str>, Family))> {
        let state = self.read_state();
        state.bases_of(url).find_map(|(place, top_levels)| {
            let package_index =
                top_levels.values().find_map(|top_level| top_level.generations.first()?.index_name_for(digest))?;
            Some((state.base_at(place).to_owned(), package_index))
        })
    }

    /// Records the location of `url` as a new mirror of the repository that lists a package index with `digest`.
    fn record_mirror(&self, url: &Url, digest: &Digest) -> Option<()> {
        let (mirror, base) = self.read_state().detect_mirror(url, digest)?;
        tracing::info!(%mirror, %base, "found a mirror with the same package index");
        self.write_state().add_mirror(mirror, base);
        self.epoch.fetch_add(1, Ordering::Release);
        let mirrors = self.read_state().mirrors().clone();
        if let Some(dir) = &self.dir {
            dir.save_mirrors(&mirrors);
        }
        Some(())
    }

    /// Returns a job that parses cached top-level metadata again if its parsed state has been lost, as
    /// [`Self::on_metadata_cached`] does for a new file. Call this when the cached metadata is served.
    pub fn reparse_if_needed(self: &Arc<Self>, top_level: &Url, object: ContentId) -> Option<ParseJob> {
        let is_lost = {
            let (state, place) = (self.read_state(), root::locate_top_level(top_level)?);
            let current = state.top_level(top_level).and_then(|top_level| top_level.generations.first());
            !self.in_progress.read().by_base.contains_key(&place.base)
                && !state.is_unreadable(&object)
                && current.is_none_or(|current| current.object == object && !current.is_complete())
        };
        if is_lost { self.on_metadata_cached(top_level, object, None) } else { None }
    }

    /// Waits until no metadata is being parsed for the repository that contains `url`, or until the timeout expires.
    pub(super) async fn wait_for_parsing(&self, url: &Url) {
        let (mut read, since) = (self.read.subscribe(), Instant::now());
        while let Some(timeout) = self.parse_timeout(url)
            && let Ok(Ok(())) = tokio::time::timeout_at(since + timeout, read.changed()).await
        {}
    }

    /// Returns how long a request for `url` may wait for metadata that is being parsed, or `None` if it need not wait.
    /// Top-level metadata and its signature never wait, because no other file lists them.
    pub(super) fn parse_timeout(&self, url: &Url) -> Option<Duration> {
        let (state, in_progress) = (self.read_state(), self.in_progress.read());
        if in_progress.by_base.is_empty()
            || root::locate_top_level(url).is_some()
            || Signature::top_level_of(url).is_some()
        {
            return None;
        }
        let of_url = url_prefixes(url).filter_map(|place| in_progress.by_base.get(state.base_at(place)));
        of_url
            .map(|(top_levels, _)| if *top_levels > 0 { TOP_LEVEL_PARSE_TIMEOUT } else { INDEX_PARSE_TIMEOUT })
            .max()
            .or_else(|| {
                let top_levels = state.bases_of(url).flat_map(|(_, top_levels)| top_levels.values());
                let mut current = top_levels.filter_map(|top_level| top_level.generations.first());
                let is_parsed = |generation: &Generation| {
                    in_progress.indexes.iter().any(|name| generation.package_indexes.contains(name))
                };
                current.any(is_parsed).then_some(INDEX_PARSE_TIMEOUT)
            })
    }

    /// Adds a version of top-level metadata and attaches any of its catalogues that are already on disk. Returns all
    /// package indexes that it lists.
    pub(super) fn use_top_level(
        &self,
        dir: Option<&MetadataDir>,
        url: &Url,
        object: ContentId,
        bytes: &[u8],
        since: Timestamp,
    ) -> io::Result<Vec<ListedFile>> {
        let place = root::locate_top_level(url).ok_or(io::ErrorKind::InvalidInput)?;
        let listing = root::parse_top_level(place.kind, bytes)?;
        let listed = listing.package_indexes.iter().filter_map(|path| {
            let url = Url::parse(&format!("{}{path}", place.dir)).ok()?;
            Some(ListedFile { url, checksum: listing.files.get(path)?.clone() })
        });
        let listed = listed.collect();
        let own = listing.own_digest.as_ref().map(index_name);
        let mut generation = Generation {
            object,
            family: place.kind.family(),
            since,
            bytes: bytes.len() as u64,
            package_indexes: listing.digests().map(|digest| index_name(digest).into()).collect(),
            listing,
            read: BTreeMap::new(),
            has_lost: false,
        };
        // If other top-level metadata lists the same package index, any catalogue for that index is already open.
        let unknown: Vec<Arc<str>> = {
            let state = self.read_state();
            let is_own = |name: &str| own.as_deref() == Some(name) && !state.has_catalogue(name);
            generation
                .package_indexes
                .iter()
                .filter(|name| !state.references_index(name) || is_own(name))
                .cloned()
                .collect()
        };
        let mut opened = Vec::new();
        for name in unknown {
            match dir.map(|dir| dir.open_catalogue(&name)) {
                Some(Ok(package_index)) => opened.push((name, package_index)),
                Some(Err(error)) => generation.has_lost |= error.kind() != io::ErrorKind::NotFound,
                None => {}
            }
        }
        let mut state = self.write_state();
        state.add_generation(url, place, generation);
        for (name, catalogue) in opened {
            state.attach_catalogue(&name, &catalogue);
        }
        drop(state);
        self.epoch.fetch_add(1, Ordering::Release);
        Ok(listed)
    }

    /// Builds the catalogue for top-level metadata that is itself the package index. This runs before the metadata is
    /// added, so that a malformed file is rejected. Returns the catalogue's temporary and final paths.
    fn read_own_index(&self, url: &Url, bytes: &[u8]) -> io::Result<Option<(PathBuf, PathBuf)>> {
        let place = root::locate_top_level(url).ok_or(io::ErrorKind::InvalidInput)?;
        let own = root::parse_top_level(place.kind, bytes)?.own_digest;
        let (Some(digest), Some(family), Some(dir)) = (own, place.kind.family(), &self.dir) else {
            return Ok(None);
        };
        let path = dir.catalogue_path(&index_name(&digest));
        Ok(Some((Catalogue::write_temporary(family, bytes, &path)?.0, path)))
    }

    /// Detaches and deletes the damaged catalogues that belong to the top-level metadata at `url`.
    fn drop_damaged(&self, url: &Url) {
        let damaged: Vec<Arc<str>> = {
            let state = self.read_state();
            let generations = state.top_level(url).map(|top_level| &top_level.generations).into_iter().flatten();
            let read = generations.flat_map(|generation| &generation.read);
            read.filter(|(_, list)| list.is_damaged()).map(|(name, _)| name.clone()).collect()
        };
        for name in &damaged {
            tracing::warn!(list = %name, "a package index is damaged; reloading it from the cache");
            self.write_state().detach_catalogue(name);
        }
        self.delete_unneeded();
    }

    fn delete_unneeded(&self) {
        let unneeded = std::mem::take(&mut self.write_state().unneeded);
        if let Some(dir) = &self.dir {
            dir.delete(&unneeded);
        }
    }

    /// Saves the generations of the top-level metadata at `url` and deletes files that are no longer needed.
    fn save_record(&self, dir: &MetadataDir, url: &Url) {
        let (changed, count) = {
            let mut state = self.write_state();
            let has_forgotten = std::mem::take(&mut state.has_forgotten);
            (state.record_for(url).filter(|_| !has_forgotten), state.top_level_count())
        };
        dir.save_records(changed, count, || self.read_state().records());
        self.delete_unneeded();
    }
}

impl ParseJob {
    /// Parses the metadata. For top-level metadata, returns the package indexes that it lists, some of which may
    /// already be cached. This blocks, for several seconds if an index has tens of thousands of packages.
    ///
    /// # Errors
    /// Fails if the metadata is malformed or cannot be saved. The file is still served unchanged, but provides no
    /// checksums.
    pub fn run(self, content: impl Read, now: Timestamp) -> io::Result<Vec<ListedFile>> {
        match &self.kind {
            MetadataKind::TopLevel(url, object) => self.parse_top_level(url, object, content, now),
            MetadataKind::PackageIndex(name, family) => {
                self.parse_package_index(name, *family, content).map(|()| Vec::new())
            }
        }
    }

    fn parse_top_level(
        &self,
        url: &Url,
        object: &ContentId,
        content: impl Read,
        now: Timestamp,
    ) -> io::Result<Vec<ListedFile>> {
        let generations = &self.generations;
        let bytes = root::bytes_of(content)?;
        // Parsing a package index takes seconds, so do it before taking the lock that other repositories need.
        let own = generations.read_own_index(url, &bytes);
        let _one_at_a_time = generations.writing.lock();
        generations.drop_damaged(url);
        // If the new version cannot be parsed, also drop the previous versions, whose checksums are now outdated.
        let own = own.and_then(|own| own.map_or(Ok(()), |(new, path)| fs::rename(new, path)));
        let listed = own.and_then(|()| generations.use_top_level(generations.dir.as_ref(), url, *object, &bytes, now));
        let listed = listed.inspect_err(|_| {
            generations.remove_top_level(url);
            generations.write_state().mark_unreadable(*object);
        })?;
        if let Some(dir) = &generations.dir {
            dir.save_top_level(object, &bytes)?;
            generations.save_record(dir, url);
        }
        Ok(listed)
    }

    fn parse_package_index(&self, name: &Arc<str>, family: Family, content: impl Read) -> io::Result<()> {
        let generations = &self.generations;
        let Some(dir) = &generations.dir else { return Ok(()) };
        Catalogue::write(family, content, &dir.catalogue_path(name))?;
        let catalogue = dir.open_catalogue(name)?;
        if !generations.write_state().attach_catalogue(name, &catalogue) {
            // The generations that listed this index were dropped while it was being parsed.
            dir.delete(&[super::storage::catalogue_file_name(name)]);
        }
        generations.epoch.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

impl Drop for ParseJob {
    fn drop(&mut self) {
        let mut in_progress = self.generations.in_progress.write();
        *in_progress.counter_mut(&self.base, &self.kind) -= 1;
        if in_progress.by_base.get(&self.base) == Some(&(0, 0)) {
            in_progress.by_base.remove(&self.base);
        }
        if let MetadataKind::PackageIndex(name, _) = &self.kind
            && let Some(position) = in_progress.indexes.iter().position(|other| other == name)
        {
            in_progress.indexes.swap_remove(position);
        }
        drop(in_progress);
        self.generations.read.send_replace(());
    }
}
