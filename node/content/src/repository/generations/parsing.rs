//! Parses newly cached repository metadata in the background. Requests for files in the same repository wait briefly,
//! so that their downloads can be verified against the new checksums.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use tokio::time::Instant;

use super::paths::directory_prefixes;
use super::state::{MetadataGeneration, index_name_from_digest};
use super::storage::MetadataDir;
use super::{ContentId, ListedFile, MetadataGenerations, PendingReplacement};
use crate::family::{ContentClass, Family, classify_url, index_identity};
use crate::repository::catalogue::PackageCatalogue;
use crate::repository::root;
use crate::repository::signature::MetadataSignature;
use crate::{Digest, Url};

/// How long a request for a package waits for the package index that is being parsed and may list the package's
/// checksum. After this time, the request continues without that checksum.
pub(super) const INDEX_PARSE_WAIT_MAX: Duration = Duration::from_millis(1500);

/// How long a request waits while its repository's top-level metadata, such as `InRelease`, is being parsed. Parsing is
/// normally quick. The wait matters because a client with the new metadata must get the package indexes that this
/// metadata lists. The timeout allows for a busy disk, but stays below the ten seconds of silence after which package
/// managers give up.
const TOP_LEVEL_PARSE_WAIT_MAX: Duration = Duration::from_secs(6);

/// A pending job to parse cached metadata. While this value exists, requests for files in the same repository wait
/// briefly for the checksums that the metadata may provide.
pub struct MetadataParseJob {
    generations: Arc<MetadataGenerations>,
    base: String,
    kind: MetadataKind,
    /// Jobs are numbered in the order in which their files were cached.
    number: u64,
    _replacement: Option<PendingReplacement>,
}

#[derive(Debug, Clone)]
enum MetadataKind {
    TopLevel(Url, ContentId),
    PackageIndex(Arc<str>, Family),
}

/// Tracks which repository metadata files are currently being parsed, so that requests can wait for their checksums.
#[derive(Debug, Default)]
pub(super) struct ActiveParses {
    /// How many top-level metadata files and package indexes are being parsed, by the base URL of their repository.
    by_base: BTreeMap<String, (usize, usize)>,
    /// The names (`ALGORITHM-DIGEST`) of the package indexes that are being parsed. A request to another mirror also
    /// waits if that mirror's metadata lists one of these indexes.
    indexes: Vec<Arc<str>>,
    /// The top-level metadata that is being parsed, by job number. An entry is removed if a newer version of the same
    /// URL is parsed first.
    top_levels: BTreeMap<u64, Url>,
    started_jobs: u64,
}

impl ActiveParses {
    /// Lets the job with this `number` overtake the earlier ones for its URL. Returns `false` if it has been overtaken
    /// itself, because its metadata must not replace a later version.
    fn overtake_earlier_jobs(&mut self, number: u64) -> bool {
        let Some(url) = self.top_levels.remove(&number) else { return false };
        self.top_levels.retain(|other, other_url| *other > number || *other_url != url);
        true
    }

    fn active_parse_count_mut(&mut self, base: &str, kind: &MetadataKind) -> &mut usize {
        let (top_levels, package_indexes) = self.by_base.entry(base.to_owned()).or_default();
        match kind {
            MetadataKind::TopLevel(..) => top_levels,
            MetadataKind::PackageIndex(..) => package_indexes,
        }
    }
}

impl MetadataGenerations {
    /// Returns a job that parses a newly cached metadata file, or `None` if the file needs no parsing. Until the job is
    /// dropped, requests for files in the same repository wait briefly for the checksums that the metadata may provide.
    ///
    /// A package index can come from a mirror whose top-level metadata was never requested. Such an index is recognised
    /// by its digest, and its server is then recorded as a mirror of the repository that lists the index.
    pub fn parse_job_for_cached_metadata(
        self: &Arc<Self>,
        url: &Url,
        object: ContentId,
        digest: Option<&Digest>,
    ) -> Option<MetadataParseJob> {
        let (base, kind) = match root::locate_top_level_metadata(url) {
            Some(location) => {
                let state = self.read_state();
                let top_level = state.top_level_metadata(url).filter(|top_level| !top_level.is_gone);
                let current = top_level.and_then(|top_level| top_level.generations.first());
                if current.is_some_and(|current| current.object == object && current.are_parsed_indexes_intact()) {
                    return None;
                }
                (location.base, MetadataKind::TopLevel(url.clone(), object))
            }
            None => {
                let (base, (name, family)) = self.recognise_package_index(url, digest)?;
                if self.read_state().has_parsed_index(&name) {
                    return None;
                }
                (base, MetadataKind::PackageIndex(name, family))
            }
        };
        let _replacement = self.begin_replacement(url);
        let mut in_progress = self.in_progress.write();
        *in_progress.active_parse_count_mut(&base, &kind) += 1;
        let number = in_progress.started_jobs;
        in_progress.started_jobs += 1;
        match &kind {
            MetadataKind::TopLevel(url, _) => _ = in_progress.top_levels.insert(number, url.clone()),
            MetadataKind::PackageIndex(name, _) => in_progress.indexes.push(name.clone()),
        }
        Some(MetadataParseJob { generations: self.clone(), base, kind, number, _replacement })
    }

    /// Checks by its digest whether the file at `url` is a package index that a known repository lists. If the file
    /// came from a new server, that server is recorded as a mirror of the repository. Returns the repository's base URL
    /// with the name and package family of the index.
    pub fn recognise_package_index(&self, url: &Url, digest: Option<&Digest>) -> Option<(String, (Arc<str>, Family))> {
        let digest = digest?;
        self.find_index_by_digest(url, digest).or_else(|| {
            self.record_mirror_by_index_digest(url, digest)?;
            self.find_index_by_digest(url, digest)
        })
    }

    /// Finds the package index with `digest` in the current metadata of the repository that contains `url`. Also
    /// returns the repository's base URL.
    fn find_index_by_digest(&self, url: &Url, digest: &Digest) -> Option<(String, (Arc<str>, Family))> {
        let state = self.read_state();
        state.repositories_containing(url).find_map(|(prefix, top_levels)| {
            let package_index = top_levels
                .values()
                .find_map(|top_level| top_level.generations.first()?.package_index_with_digest(digest))?;
            Some((state.resolve_mirror_to_base_url(prefix).to_owned(), package_index))
        })
    }

    /// Records a new mirror if the file at `url` has the same digest and relative path as a package index of a known
    /// repository. Returns `None` if no new mirror was found.
    fn record_mirror_by_index_digest(&self, url: &Url, digest: &Digest) -> Option<()> {
        let (mirror, base) = self.read_state().detect_mirror(url, digest)?;
        tracing::info!(%mirror, %base, "detected a new mirror: it serves the same package index as a known repository");
        self.write_state().add_mirror(mirror, base);
        self.checksum_changes.fetch_add(1, Ordering::Release);
        let mirrors = self.read_state().detected_mirrors().clone();
        if let Some(dir) = &self.dir {
            dir.save_detected_mirrors(&mirrors);
        }
        Some(())
    }

    /// Returns a job that parses the cached top-level metadata at `top_level` again if its parsed form is missing or
    /// damaged. The node performs this check when it serves the metadata from the cache.
    pub fn reparse_job_if_parsed_form_lost(
        self: &Arc<Self>,
        top_level: &Url,
        object: ContentId,
    ) -> Option<MetadataParseJob> {
        let is_lost = {
            let state = self.read_state();
            let location = root::locate_top_level_metadata(top_level)?;
            let current = state.top_level_metadata(top_level).and_then(|top_level| top_level.generations.first());
            !self.in_progress.read().by_base.contains_key(&location.base)
                && !state.is_metadata_unparsable(&object)
                && current.is_none_or(|current| current.object == object && !current.are_parsed_indexes_intact())
        };
        if is_lost { self.parse_job_for_cached_metadata(top_level, object, None) } else { None }
    }

    /// Waits until no metadata is being parsed for the repository that contains `url`, or until the timeout expires.
    pub(super) async fn wait_for_parsing(&self, url: &Url) {
        let mut parse_finished = self.parse_finished.subscribe();
        let started_at = Instant::now();
        while let Some(timeout) = self.wait_limit_for_parsing(url)
            && let Ok(Ok(())) = tokio::time::timeout_at(started_at + timeout, parse_finished.changed()).await
        {}
    }

    /// Returns how long a request for `url` may wait for metadata that is being parsed, or `None` if it need not wait.
    /// Requests for top-level metadata or its signature never wait, because no other metadata lists checksums for these
    /// files.
    pub(super) fn wait_limit_for_parsing(&self, url: &Url) -> Option<Duration> {
        let state = self.read_state();
        let in_progress = self.in_progress.read();
        if in_progress.by_base.is_empty()
            || root::locate_top_level_metadata(url).is_some()
            || MetadataSignature::metadata_url_for_signature(url).is_some()
        {
            return None;
        }
        let parse_counts = directory_prefixes(url)
            .filter_map(|prefix| in_progress.by_base.get(state.resolve_mirror_to_base_url(prefix)));
        parse_counts
            .map(|(top_levels, _)| if *top_levels > 0 { TOP_LEVEL_PARSE_WAIT_MAX } else { INDEX_PARSE_WAIT_MAX })
            .max()
            .or_else(|| {
                let top_levels = state.repositories_containing(url).flat_map(|(_, top_levels)| top_levels.values());
                let mut current = top_levels.filter_map(|top_level| top_level.generations.first());
                let is_being_parsed = |generation: &MetadataGeneration| {
                    in_progress.indexes.iter().any(|name| generation.package_indexes.contains_key(name))
                };
                current.any(is_being_parsed).then_some(INDEX_PARSE_WAIT_MAX)
            })
            // A package index lists no other metadata.
            .filter(|limit| *limit == TOP_LEVEL_PARSE_WAIT_MAX || classify_url(url).class == ContentClass::Package)
    }

    /// Adds a version of top-level metadata and opens those of its package indexes that are already on disk in parsed
    /// form. Returns all package indexes that the metadata lists.
    pub(super) fn add_metadata_version(
        &self,
        dir: Option<&MetadataDir>,
        url: &Url,
        object: ContentId,
        bytes: &[u8],
        since: Timestamp,
    ) -> io::Result<Vec<ListedFile>> {
        let location = root::locate_top_level_metadata(url).ok_or(io::ErrorKind::InvalidInput)?;
        let listing = root::parse_top_level_metadata(location.kind, bytes)?;
        let listed = listing.package_indexes.iter().filter_map(|path| {
            let url = Url::parse(&format!("{}{path}", location.dir)).ok()?;
            Some(ListedFile { url, checksum: listing.files.get(path)?.clone() })
        });
        let listed = listed.collect();
        let own_index_name = listing.own_digest.as_ref().map(index_name_from_digest);
        let named_indexes = listing.package_indexes.iter().filter_map(|path| {
            Some((index_name_from_digest(&listing.files.get(path)?.digest).into(), index_identity(path)))
        });
        let mut generation = MetadataGeneration {
            object,
            family: location.kind.family(),
            since,
            bytes: bytes.len() as u64,
            package_indexes: named_indexes
                .chain(own_index_name.as_deref().map(|name| (name.into(), String::new())))
                .collect(),
            listing,
            parsed_indexes: BTreeMap::new(),
            has_unreadable_index: false,
            replacements: Arc::default(),
        };
        // Open only the package indexes that no known metadata lists yet. The parsed form of any other index is either
        // already open or does not exist.
        let unknown: Vec<Arc<str>> = {
            let state = self.read_state();
            let is_own = |name: &str| own_index_name.as_deref() == Some(name) && !state.has_parsed_index(name);
            generation
                .package_indexes
                .keys()
                .filter(|name| !state.is_package_index_listed(name) || is_own(name))
                .cloned()
                .collect()
        };
        let mut opened = Vec::new();
        for name in unknown {
            match dir.map(|dir| dir.open_catalogue(&name)) {
                Some(Ok(package_index)) => opened.push((name, package_index)),
                Some(Err(error)) => generation.has_unreadable_index |= error.kind() != io::ErrorKind::NotFound,
                None => {}
            }
        }
        let mut state = self.write_state();
        state.add_generation(url, location, generation);
        for (name, catalogue) in opened {
            state.attach_parsed_index(&name, &catalogue);
        }
        drop(state);
        self.checksum_changes.fetch_add(1, Ordering::Release);
        Ok(listed)
    }

    /// Builds the catalogue (the parsed package index) for top-level metadata that is itself the package index, such as
    /// pacman's `core.db`. This runs before the metadata is added, so that a malformed file is rejected. Returns the
    /// catalogue's temporary and final paths.
    fn build_catalogue_from_top_level(&self, url: &Url, bytes: &[u8]) -> io::Result<Option<(PathBuf, PathBuf)>> {
        let location = root::locate_top_level_metadata(url).ok_or(io::ErrorKind::InvalidInput)?;
        let own_digest = root::parse_top_level_metadata(location.kind, bytes)?.own_digest;
        let (Some(digest), Some(family), Some(dir)) = (own_digest, location.kind.family(), &self.dir) else {
            return Ok(None);
        };
        let path = dir.catalogue_path(&index_name_from_digest(&digest));
        Ok(Some((PackageCatalogue::write_temporary(family, bytes, &path)?.0, path)))
    }

    /// Closes and deletes the damaged catalogues (parsed package indexes) that belong to the top-level metadata at
    /// `url`.
    fn drop_damaged_catalogues(&self, url: &Url) {
        let damaged: Vec<Arc<str>> = {
            let state = self.read_state();
            let generations =
                state.top_level_metadata(url).map(|top_level| &top_level.generations).into_iter().flatten();
            let parsed_indexes = generations.flat_map(|generation| &generation.parsed_indexes);
            parsed_indexes.filter(|(_, catalogue)| catalogue.is_damaged()).map(|(name, _)| name.clone()).collect()
        };
        for name in &damaged {
            tracing::warn!(list = %name, "a package index is damaged in its parsed form; parsing the cached index again");
            self.write_state().detach_parsed_index(name);
        }
        self.delete_unused_metadata_files();
    }

    /// Drops the repositories that `has_ended` selects by the URL of their top-level metadata and the time of its last
    /// request. Deletes the files of all dropped repositories, and saves the times of the others. This function blocks.
    pub fn remove_repositories_where(&self, has_ended: impl Fn(&Url, Timestamp) -> bool) {
        let _write_guard = self.write_lock.lock();
        for (url, requested_at) in self.top_level_requests() {
            if has_ended(&url, requested_at) {
                tracing::debug!(%url, "dropping the parsed metadata of a repository");
                self.remove_top_level_metadata(&url);
            }
        }
        let has_removed = std::mem::take(&mut self.write_state().needs_full_rewrite);
        let has_unsaved_request = self.has_unsaved_request.swap(false, Ordering::Relaxed);
        if (has_removed || has_unsaved_request)
            && let Some(dir) = &self.dir
        {
            dir.save_retained_versions(None, 0, || self.read_state().retained_versions_records());
            self.delete_unused_metadata_files();
        }
    }

    fn delete_unused_metadata_files(&self) {
        let unneeded = std::mem::take(&mut self.write_state().unneeded_files);
        if let Some(dir) = &self.dir {
            dir.delete_files(&unneeded);
        }
    }

    /// Saves to disk which versions of the top-level metadata at `url` the node retains, and deletes the saved metadata
    /// files that no retained version uses.
    fn save_retained_versions(&self, dir: &MetadataDir, url: &Url) {
        let (changed, count) = {
            let mut state = self.write_state();
            let needs_rewrite = std::mem::take(&mut state.needs_full_rewrite);
            let changed = if needs_rewrite { None } else { state.retained_versions_record(url) };
            (changed, state.top_level_metadata_count())
        };
        dir.save_retained_versions(changed, count, || self.read_state().retained_versions_records());
        self.delete_unused_metadata_files();
    }
}

impl MetadataParseJob {
    /// Parses the metadata. For top-level metadata, returns the package indexes that it lists, some of which may
    /// already be cached. This function blocks, and takes several seconds if an index has tens of thousands of
    /// packages.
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
        let bytes = root::read_top_level_metadata(content)?;
        // Parsing a package index takes seconds, so do it before taking the lock that other repositories need.
        let own_catalogue = generations.build_catalogue_from_top_level(url, &bytes);
        let _write_guard = generations.write_lock.lock();
        if !generations.in_progress.write().overtake_earlier_jobs(self.number) {
            if let Ok(Some((temporary_path, _))) = own_catalogue {
                let _ = fs::remove_file(temporary_path);
            }
            return Ok(Vec::new());
        }
        generations.drop_damaged_catalogues(url);
        // If the new version of the metadata cannot be parsed, also drop the previous versions, whose checksums are now
        // outdated.
        let own_catalogue = own_catalogue
            .and_then(|paths| paths.map_or(Ok(()), |(temporary_path, path)| fs::rename(temporary_path, path)));
        let listed = own_catalogue
            .and_then(|()| generations.add_metadata_version(generations.dir.as_ref(), url, *object, &bytes, now));
        let listed = listed.inspect_err(|error| {
            generations.remove_top_level_metadata(url);
            // After an error of the operating system, such as a full disk, a later attempt can succeed.
            if error.raw_os_error().is_none() {
                generations.write_state().mark_metadata_unparsable(*object);
            }
            if let Some(dir) = &generations.dir {
                generations.save_retained_versions(dir, url);
            }
        })?;
        if let Some(dir) = &generations.dir {
            dir.save_top_level_metadata(object, &bytes)?;
            generations.save_retained_versions(dir, url);
        }
        Ok(listed)
    }

    fn parse_package_index(&self, name: &Arc<str>, family: Family, content: impl Read) -> io::Result<()> {
        let generations = &self.generations;
        let Some(dir) = &generations.dir else { return Ok(()) };
        PackageCatalogue::write(family, content, &dir.catalogue_path(name))?;
        let _attach_guard = generations.attach_lock.lock();
        let catalogue = dir.open_catalogue(name)?;
        if !generations.write_state().attach_parsed_index(name, &catalogue) {
            // All metadata versions that listed this package index were dropped while the index was being parsed.
            dir.delete_files(&[super::storage::catalogue_file_name(name)]);
        }
        generations.checksum_changes.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

impl Drop for MetadataParseJob {
    fn drop(&mut self) {
        let mut in_progress = self.generations.in_progress.write();
        *in_progress.active_parse_count_mut(&self.base, &self.kind) -= 1;
        in_progress.top_levels.remove(&self.number);
        if in_progress.by_base.get(&self.base) == Some(&(0, 0)) {
            in_progress.by_base.remove(&self.base);
        }
        if let MetadataKind::PackageIndex(name, _) = &self.kind
            && let Some(position) = in_progress.indexes.iter().position(|other| other == name)
        {
            in_progress.indexes.swap_remove(position);
        }
        drop(in_progress);
        self.generations.parse_finished.send_replace(());
    }
}
