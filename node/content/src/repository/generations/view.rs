//! Read-only views of the known repositories for the prefetcher, which downloads packages before clients request them.
//! A view has a repository's current and earlier package indexes, and the indexes that have not been parsed yet.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use imirror_base::os::clock::Timestamp;

use super::state::{MetadataGeneration, TopLevelMetadata, index_name_from_digest};
use super::{ContentId, ListedFile, MetadataGenerations};
use crate::Url;
use crate::family::{MetadataFormat, index_identity, package_name_with_arch};
use crate::repository::ExpectedChecksum;
use crate::repository::catalogue::PackageCatalogue;
use crate::repository::root::{self, TopLevelMetadataKind};

/// A read-only snapshot of one repository for the prefetcher: its top-level metadata URL and its current and earlier
/// package indexes.
#[derive(Debug, Clone)]
pub struct RepositoryView {
    pub url: Url,
    /// The base URL of the packages, with a trailing slash.
    pub base: String,
    /// When a client last requested the top-level metadata.
    pub requested_at: Timestamp,
    /// Whether package managers take packages from this repository only on request, as they do with backports.
    pub is_opt_in: bool,
    /// The publisher, if the metadata names one. All suites of a distribution have the same publisher.
    pub origin: Option<String>,
    /// When the node received the current metadata version.
    pub current_since: Timestamp,
    /// When the node received the metadata version that `earlier` belongs to, if there is one.
    pub earlier_since: Option<Timestamp>,
    /// The parsed package indexes of the current metadata version.
    pub catalogues: Vec<Arc<PackageCatalogue>>,
    /// The parsed package indexes of an earlier metadata version: the oldest one that has any parsed index. Empty if
    /// there is no such version.
    pub earlier: Vec<Arc<PackageCatalogue>>,
    /// Package indexes that the current metadata lists and that have not been parsed yet. An index is included only if
    /// an earlier version of that index was parsed, which shows that it is in use.
    pub missing: Vec<ListedFile>,
    /// The installer images, if this metadata describes an installation tree.
    pub images: Vec<ListedFile>,
}

/// The information that repository metadata has about one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileInMetadata {
    /// The URL of the top-level metadata that lists the file.
    pub top_level: Url,
    pub is_current: bool,
    pub checksum: Option<ExpectedChecksum>,
}

impl MetadataGenerations {
    /// Returns the information about `url` from the newest version of repository metadata that lists it.
    pub fn metadata_about_file(&self, url: &Url) -> Option<FileInMetadata> {
        self.find_in_repositories(url, |top_level_url, top_level, rest| {
            let mut listing_generations =
                top_level.generations.iter().enumerate().filter(|(_, it)| it.lists_file(top_level, rest));
            let (age, generation) = listing_generations.next()?;
            Some(FileInMetadata {
                top_level: top_level_url.clone(),
                is_current: age == 0,
                checksum: generation.checksum_for_path(top_level, rest),
            })
        })
    }

    /// Returns a snapshot of every known repository with its parsed package indexes, one for each top-level metadata
    /// file such as `InRelease`.
    pub fn repository_views(&self) -> Vec<RepositoryView> {
        let state = self.read_state();
        let views = state.all_top_level_metadata().filter_map(|(base, url, top_level)| {
            let current = top_level.generations.first()?;
            let earlier = top_level.generations[1..].iter().rfind(|generation| !generation.parsed_indexes.is_empty());
            Some(RepositoryView {
                url: url.clone(),
                base: base.to_owned(),
                requested_at: Timestamp(top_level.requested_at.load(Ordering::Relaxed)),
                is_opt_in: current.listing.is_opt_in,
                origin: current.listing.origin.clone(),
                current_since: current.since,
                earlier_since: earlier.map(|generation| generation.since),
                catalogues: current.parsed_indexes.values().cloned().collect(),
                earlier: earlier
                    .map(|generation| generation.parsed_indexes.values().cloned().collect())
                    .unwrap_or_default(),
                missing: top_level.updated_indexes_not_yet_parsed(current),
                images: match root::locate_top_level_metadata(url) {
                    Some(location) if location.kind == TopLevelMetadataKind::InstallationTree => {
                        top_level.listed_files(current.listing.files.keys())
                    }
                    _ => Vec::new(),
                },
            })
        });
        views.collect()
    }

    /// Returns the package indexes listed in the current version of the metadata at `top_level`, but only if none of
    /// them has been parsed yet.
    pub fn indexes_if_none_parsed(&self, top_level: &Url) -> Vec<ListedFile> {
        let state = self.read_state();
        let Some(top_level) = state.top_level_metadata(top_level) else { return Vec::new() };
        let current = top_level.generations.first().filter(|current| current.parsed_indexes.is_empty());
        current.map(|current| top_level.listed_files(current.listing.package_indexes.iter())).unwrap_or_default()
    }

    /// Returns the package indexes that may list the package at `url` and that have not been parsed, the most likely
    /// index first.
    pub fn unparsed_indexes_for_package(&self, url: &Url) -> Vec<ListedFile> {
        let name = package_name_with_arch(url).unwrap_or_default();
        let indexes = self.find_all_in_repositories(url, |_, top_level, _| {
            let current = top_level.generations.first()?;
            let format = current.family?.metadata_format()?;
            let arch = name.rsplit_once(':').map(|(_, arch)| arch).filter(|arch| !format.is_arch_independent(arch));
            let arch = arch.unwrap_or(format.distribution_arch_name(ARCH));
            let (parsed, mut unparsed): (Vec<_>, Vec<_>) = (top_level
                .listed_files(current.listing.package_indexes.iter()))
            .into_iter()
            .partition(|it| current.parsed_indexes.contains_key(&*index_name_from_digest(&it.checksum.digest)));
            let parsed_dirs: BTreeSet<&str> = parsed.iter().map(dir_of).collect();
            unparsed.retain(|index| !parsed_dirs.contains(dir_of(index)));
            // A component such as `main` appears both in the path of its index and in the paths of its packages.
            let with_rank = |index: ListedFile| {
                let path = index.url.as_str().strip_prefix(&top_level.dir).unwrap_or_default();
                let shares_dir = path.split('/').any(|dir| url.path().contains(&format!("/{dir}/")));
                ((!shares_dir, !path.contains(arch), index.checksum.size), index)
            };
            Some(smallest_indexes_for_arch(format, arch, unparsed).into_iter().map(with_rank).collect::<Vec<_>>())
        });
        let mut indexes = indexes.unwrap_or_default().concat();
        indexes.sort_by_key(|(rank, _)| *rank);
        indexes.into_iter().map(|(_, index)| index).collect()
    }

    /// Returns the hash of the current version of the top-level metadata at `top_level`.
    pub fn current_metadata_hash(&self, top_level: &Url) -> Option<ContentId> {
        Some(self.read_state().top_level_metadata(top_level)?.generations.first()?.object)
    }

    /// Returns the URL of each known top-level metadata file, and when a client last requested it.
    pub fn top_level_requests(&self) -> Vec<(Url, Timestamp)> {
        let state = self.read_state();
        let all = state.all_top_level_metadata();
        all.map(|(_, url, top_level)| (url.clone(), Timestamp(top_level.requested_at.load(Ordering::Relaxed))))
            .collect()
    }

    /// Records that a client requested the top-level metadata at `top_level`.
    pub fn record_metadata_request(&self, top_level: &Url, now: Timestamp) {
        if let Some(top_level) = self.read_state().top_level_metadata(top_level) {
            top_level.requested_at.store(now.0, Ordering::Relaxed);
            self.has_unsaved_request.store(true, Ordering::Relaxed);
        }
    }
}

/// Selects the package indexes that a machine with the architecture `arch` would use, each in its smallest compression
/// format. `arch` is the distribution's name for the architecture.
pub fn smallest_indexes_for_arch(
    format: &dyn MetadataFormat,
    arch: &str,
    mut indexes: Vec<ListedFile>,
) -> Vec<ListedFile> {
    indexes.retain(|index| format.is_index_used_by_arch(arch, index.url.path()));
    indexes.sort_by_cached_key(|index| (dir_of(index).to_owned(), index.checksum.size.unwrap_or(u64::MAX)));
    indexes.dedup_by(|a, b| dir_of(a) == dir_of(b));
    indexes
}

fn dir_of(file: &ListedFile) -> &str {
    file.url.as_str().rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl TopLevelMetadata {
    /// Returns the URLs and expected checksums of `paths` according to the current metadata version. Unlisted paths are
    /// skipped.
    pub(super) fn listed_files<'p>(&self, paths: impl Iterator<Item = &'p String>) -> Vec<ListedFile> {
        paths.filter_map(|path| self.file_in(&self.generations.first()?.listing, path)).collect()
    }

    fn updated_indexes_not_yet_parsed(&self, current: &MetadataGeneration) -> Vec<ListedFile> {
        let mut missing: BTreeMap<Url, ListedFile> = BTreeMap::new();
        for earlier in &self.generations[1..] {
            for (path, checksum) in &earlier.listing.files {
                if !earlier.parsed_indexes.contains_key(&*index_name_from_digest(&checksum.digest)) {
                    continue;
                }
                let Some(next) = current.listing.path_of_replacement_file(&earlier.listing, path) else { continue };
                let formats = self.formats_in(&current.listing, next);
                if formats
                    .iter()
                    .any(|it| current.parsed_indexes.contains_key(&*index_name_from_digest(&it.checksum.digest)))
                {
                    continue;
                }
                // Patches yield the uncompressed index, which mirrors list but usually do not have.
                let file = if index_identity(next) == next {
                    formats.into_iter().min_by_key(|format| format.checksum.size)
                } else {
                    self.file_in(&current.listing, next)
                };
                missing.extend(file.map(|file| (file.url.clone(), file)));
            }
        }
        missing.into_values().collect()
    }
}
