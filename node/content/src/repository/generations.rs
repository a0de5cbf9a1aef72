//! Tracks the metadata of the repositories that clients use through this node. The metadata provides the expected
//! checksums of files and shows which mirrors have the same files.
//!
//! The *top-level metadata* (`TopLevelMetadata` in the code) is the file that a client reads first and that is signed,
//! such as `InRelease`. Each version of it is a *generation*, which lists other files with their digests, including the
//! package indexes. Each package index is stored as a [`PackageCatalogue`](super::catalogue::PackageCatalogue) under
//! its digest, so all mirrors, suites and generations with the same index share one copy.
//!
//! `listed.rs` reports what the retained generations list for a file, and `rules/copies.rs` decides which checksum
//! applies. Checksums for packages are available once the package index has been parsed. Older generations also
//! determine which cached files must be kept.
//!
//! Requests can perform lookups while metadata is being parsed: no lock that a lookup needs is held while a file is
//! read.

mod changes;
mod listed;
mod pages;
mod parsing;
mod paths;
mod standing;
mod state;
mod storage;
mod succession;
mod view;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use imirror_base::os::clock::Timestamp;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use super::ExpectedChecksum;
use crate::Url;
use crate::family::package::{PARENT_DIR, normalise_path};
use crate::family::{MetadataListing, by_hash_path};
use pages::IndexPageDigests;
use parsing::ActiveParses;
pub use parsing::MetadataParseJob;
use paths::join_base_url_and_path;
pub use paths::package_request_url;
use paths::{directory_prefixes, percent_decode, percent_encoded_suffix};
pub use standing::Standing;
pub use state::TRACKED_REPOSITORIES_MAX;
use state::{GenerationsState, TopLevelMetadata};
use storage::MetadataDir;
pub(crate) use succession::PendingReplacement;
pub use view::{RepositoryView, smallest_indexes_for_arch};

/// Maximum number of alternative mirrors returned for one file.
const ALTERNATIVE_MIRRORS_MAX: usize = 4;

/// The BLAKE3 hash of a file's content.
pub type ContentId = [u8; 32];

/// The known versions (*generations*) of every repository's metadata. They provide the expected checksums of the
/// repositories' files.
#[derive(Debug, Default)]
pub struct MetadataGenerations {
    /// The directory in which parsed repository metadata is saved. `None` in tests of other modules.
    dir: Option<MetadataDir>,
    state: RwLock<GenerationsState>,
    /// Counts the metadata files that are currently being parsed.
    in_progress: RwLock<ActiveParses>,
    /// This lock is held while a new version of top-level metadata, such as `InRelease`, is added and saved to disk, so
    /// that one thread cannot delete files that another has just written.
    write_lock: Mutex<()>,
    /// This lock is held while a new catalogue is opened and attached. Two mirrors can deliver a package index at the
    /// same time, and the catalogue that is attached last must not be the file that the other has replaced.
    attach_lock: Mutex<()>,
    checksum_changes: AtomicU64,
    /// Whether a repository has been requested since the times of all requests were saved.
    has_unsaved_request: AtomicBool,
    pages: IndexPageDigests,
    /// Signals that a metadata file has been parsed, which wakes the requests that are waiting for checksums from that
    /// file.
    parse_finished: watch::Sender<()>,
}

/// A file that top-level metadata such as `InRelease` lists, with its expected checksum. The file may already be in the
/// cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedFile {
    pub url: Url,
    pub checksum: ExpectedChecksum,
}

impl ListedFile {
    /// Returns the `by-hash` URL that the file would have on a Debian mirror.
    pub fn by_hash_url(&self) -> Option<Url> {
        Url::parse(&by_hash_path(self.url.as_str(), &self.checksum.digest)).ok()
    }
}

impl MetadataGenerations {
    /// Loads the repository metadata that a previous run saved in `path`. This function blocks.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or listed. Corrupt files in it are skipped.
    pub fn open(path: &Path) -> io::Result<Self> {
        let (dir, records) = MetadataDir::open(path)?;
        let generations = Self::default();
        for record in records {
            let Ok(url) = Url::parse(&record.url) else { continue };
            for (object, since) in record.generations.into_iter().rev() {
                if let Some(bytes) = dir.load_top_level_metadata(&object) {
                    let _ = generations.add_metadata_version(Some(&dir), &url, object, &bytes, since);
                }
            }
            generations.record_metadata_request(&url, record.asked_at);
        }
        {
            let mut state = generations.write_state();
            dir.load_detected_mirrors().into_iter().for_each(|(mirror, base)| state.add_mirror(mirror, base));
            dir.save_retained_versions(None, state.top_level_metadata_count(), || state.retained_versions_records());
            dir.delete_unneeded_and_temporary_files(&state.metadata_files_in_use())?;
        }
        Ok(Self { dir: Some(dir), has_unsaved_request: false.into(), ..generations })
    }

    /// Returns a receiver that is notified whenever a metadata file has been parsed.
    pub fn subscribe_to_parsed_metadata(&self) -> watch::Receiver<()> {
        self.parse_finished.subscribe()
    }

    /// Returns a counter that increases whenever the checksum that repository metadata lists for any file may have
    /// changed. Callers compare it to detect that a checksum they looked up earlier may be outdated.
    pub fn checksum_change_count(&self) -> u64 {
        self.checksum_changes.load(Ordering::Acquire)
    }

    /// Returns the disk space used by parsed package indexes and saved top-level metadata, in bytes.
    pub fn disk_usage_bytes(&self) -> u64 {
        self.read_state().disk_usage_bytes()
    }

    /// Returns the checksum for `url` in the current version of the repository metadata, unless its indexes disagree.
    pub fn current_checksum(&self, url: &Url) -> Option<ExpectedChecksum> {
        let checksums = self.find_all_in_repositories(url, |_, top_level, path| {
            Some(top_level.generations.first()?.checksums_for_path(top_level, path)).filter(|it| !it.is_empty())
        });
        agreed_checksum(checksums?.iter().flatten())
    }

    /// Returns the URL of the top-level metadata whose current version provides a checksum for `url`.
    pub fn top_level_url_for_file(&self, url: &Url) -> Option<Url> {
        self.find_in_repositories(url, |top_level_url, top_level, path| {
            let is_listed = !top_level.generations.first()?.checksums_for_path(top_level, path).is_empty();
            is_listed.then(|| top_level_url.clone())
        })
    }

    /// Returns the URLs of all top-level metadata whose package indexes could list `url`, newest first.
    pub fn top_level_urls_for_package(&self, url: &Url) -> Vec<Url> {
        let urls = self.find_all_in_repositories(url, |top_level_url, top_level, _| {
            top_level.generations.first()?.family.map(|_| top_level_url.clone())
        });
        urls.unwrap_or_default()
    }

    /// Returns whether any version of the top-level metadata at `top_level` is known.
    pub fn has_top_level_metadata(&self, top_level: &Url) -> bool {
        self.read_state().top_level_metadata(top_level).is_some()
    }

    /// Returns whether the top-level metadata with the hash `object` has turned out to be malformed.
    pub fn is_unparsable(&self, object: &ContentId) -> bool {
        self.read_state().is_metadata_unparsable(object)
    }

    /// Returns whether the current metadata of any repository, or an older version that the node still retains, lists
    /// `url`.
    pub fn is_listed_in_retained_metadata(&self, url: &Url) -> bool {
        let found = self.find_in_repositories(url, |_, top_level, path| {
            top_level.generations.iter().find(|generation| generation.lists_file(top_level, path)).map(|_| ())
        });
        found.is_some()
    }

    /// Returns the URLs at which other mirrors offer the package at `url`. A mirror qualifies if its current metadata
    /// lists the same package index that lists this package.
    pub fn urls_on_other_mirrors(&self, url: &Url) -> Vec<Url> {
        let package_index = self.find_in_repositories(url, |_, top_level, relative_path| {
            let (package_index, package) = top_level.generations.first()?.package_at_path(relative_path)?;
            // Any server can publish the same index, and could choose the bytes that the digest does not cover.
            if package.digest.is_some_and(|digest| !digest.identifies_exact_bytes()) {
                return None;
            }
            Some((package_index.to_owned(), relative_path.to_owned()))
        });
        let Some((package_index, relative_path)) = package_index else { return Vec::new() };
        // Reuse the client's percent-encoding of the path for the other mirrors.
        let remainder = relative_path.trim_start_matches(PARENT_DIR);
        let Some(path) = percent_encoded_suffix(url, remainder) else { return Vec::new() };
        let path = format!("{}{path}", &relative_path[..relative_path.len() - remainder.len()]);
        let state = self.read_state();
        let others = state
            .base_urls_with_package_index(&package_index)
            .into_iter()
            .filter(|base| !url.as_str().starts_with(base));
        let others = others.filter_map(|base| Url::parse(&join_base_url_and_path(base, &path)).ok());
        others.filter(|other| other != url).take(ALTERNATIVE_MIRRORS_MAX).collect()
    }

    /// Finds checksums for a package on an unknown mirror by matching the end of its URL against the package paths in the
    /// retained versions of the top-level metadata that `is_used` selects. Each result has the URL of that metadata.
    pub fn checksums_by_path_suffix(&self, url: &Url, is_used: impl Fn(&Url) -> bool) -> Vec<(Url, ExpectedChecksum)> {
        let state = self.read_state();
        let paths: Vec<String> =
            directory_prefixes(url).filter_map(|base| percent_decode(&url.as_str()[base.len()..])).collect();
        let mut found = Vec::new();
        for (_, top_level_url, top_level) in state.all_top_level_metadata().filter(|(_, url, _)| is_used(url)) {
            for generation in &top_level.generations {
                let checksum = paths.iter().rev().find_map(|path| generation.package_at_path(path)?.1.checksum());
                found.extend(checksum.map(|checksum| (top_level_url.clone(), checksum)));
            }
        }
        found
    }

    /// Returns the status of every known repository, together with the base URL of its packages.
    pub fn repository_statuses(&self) -> Vec<(Url, TopLevelMetadataStatus)> {
        let state = self.read_state();
        let status = state.all_top_level_metadata().filter_map(|(base, url, top_level)| {
            let current = top_level.generations.first()?;
            let top_level = TopLevelMetadataStatus {
                url: url.to_string(),
                made: current.listing.published,
                since: current.since,
                packages: current.parsed_indexes.values().map(|package_index| package_index.len() as u64).sum(),
                lists: current.parsed_indexes.len() as u64,
                earlier: top_level.generations.len() as u64 - 1,
            };
            Some((Url::parse(base).ok()?, top_level))
        });
        status.collect()
    }

    /// Returns whether `candidate`, a mirror's version of the top-level metadata at `url`, has an earlier publication
    /// date than the version that the node currently serves.
    pub fn is_older_than_served_metadata(&self, url: &Url, candidate: &MetadataListing) -> bool {
        let state = self.read_state();
        let served =
            state.top_level_metadata(url).and_then(|top_level| top_level.generations.first()?.listing.published);
        served.zip(candidate.published).is_some_and(|(served, candidate)| candidate < served)
    }

    /// Drops all retained versions of the top-level metadata at `url`. That metadata provides no checksums until a new
    /// version arrives.
    pub fn remove_top_level_metadata(&self, url: &Url) {
        self.write_state().remove_top_level_metadata(url);
        self.checksum_changes.fetch_add(1, Ordering::Release);
    }

    /// Records that upstream lacks the top-level metadata that `is_gone` selects. Its indexes are then no longer served
    /// without a confirmation, but its packages stay listed, because the mirror may be empty only for a while.
    pub fn mark_gone_where(&self, is_gone: impl Fn(&Url) -> bool) {
        for (url, _) in self.top_level_requests().into_iter().filter(|(url, _)| is_gone(url)) {
            if let Some(top_level) = self.write_state().top_level_metadata_mut(&url) {
                top_level.is_gone = true;
            }
            self.checksum_changes.fetch_add(1, Ordering::Release);
        }
    }

    /// Returns the publisher's date in the version `object` of the top-level metadata at `url`, in seconds since 1970.
    pub fn publication_time(&self, url: &Url, object: &ContentId) -> Option<u64> {
        self.read_state().top_level_metadata(url)?.generation_with_hash(*object)?.listing.published
    }

    /// Calls `visit` on the top-level metadata of the repositories that may contain `url` and returns the first result.
    /// Longer base URLs come first, and within one base URL the newest metadata comes first.
    fn find_in_repositories<T>(
        &self,
        url: &Url,
        visit: impl Fn(&Url, &TopLevelMetadata, &str) -> Option<T>,
    ) -> Option<T> {
        self.find_all_in_repositories(url, visit)?.into_iter().next()
    }

    /// See [`GenerationsState::find_all_in_repositories`].
    fn find_all_in_repositories<T>(
        &self,
        url: &Url,
        visit: impl Fn(&Url, &TopLevelMetadata, &str) -> Option<T>,
    ) -> Option<Vec<T>> {
        self.read_state().find_all_in_repositories(url, visit)
    }

    fn read_state(&self) -> RwLockReadGuard<'_, GenerationsState> {
        self.state.read()
    }

    fn write_state(&self) -> RwLockWriteGuard<'_, GenerationsState> {
        self.state.write()
    }
}

impl GenerationsState {
    /// Calls `visit` on the top-level metadata of the repositories that may contain `url`, longest base URL first.
    /// Returns all results for the first base URL that has any, starting with the newest metadata. The vector is never
    /// empty.
    fn find_all_in_repositories<T>(
        &self,
        url: &Url,
        visit: impl Fn(&Url, &TopLevelMetadata, &str) -> Option<T>,
    ) -> Option<Vec<T>> {
        if self.is_empty() || url.as_str().contains('?') {
            return None;
        }
        let under_base = self.repositories_containing(url).map(|(base, top_levels)| (base, "", top_levels));
        under_base.chain(self.repositories_listing_url_above_base(url)).find_map(|(dir, from_base, top_levels)| {
            let path = format!("{from_base}{}", normalise_path(&percent_decode(&url.as_str()[dir.len()..])?));
            let mut top_levels: Vec<_> = top_levels.iter().collect();
            top_levels.sort_by_key(|(_, top_level)| {
                std::cmp::Reverse(top_level.generations.first().and_then(|g| g.listing.published))
            });
            let results = top_levels.into_iter().filter_map(|(url, top_level)| {
                visit(url, top_level, &path).or_else(|| {
                    top_level.alternative_package_paths(&path).find_map(|path| visit(url, top_level, &path))
                })
            });
            Some(results.collect()).filter(|results: &Vec<T>| !results.is_empty())
        })
    }
}

/// Returns the first of `checksums` if they could all describe the same file.
fn agreed_checksum<'a>(mut checksums: impl Iterator<Item = &'a ExpectedChecksum>) -> Option<ExpectedChecksum> {
    let first = checksums.next()?;
    checksums.all(|other| other.agrees_with(first)).then(|| first.clone())
}

/// A top-level metadata file of a repository, such as `repomd.xml` or `InRelease`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct TopLevelMetadataStatus {
    pub url: String,
    /// The publication time that the current version of this metadata file states, in seconds since 1970.
    pub made: Option<u64>,
    /// When this node started serving the current version of this metadata file.
    pub since: Timestamp,
    /// The number of files listed in the parsed package indexes.
    pub packages: u64,
    /// The number of package indexes that have been parsed.
    pub lists: u64,
    /// The number of earlier versions of this metadata file that the node still remembers.
    pub earlier: u64,
}

#[cfg(test)]
mod tests;
