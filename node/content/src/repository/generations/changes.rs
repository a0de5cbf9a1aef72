//! Matches the files of one generation with their versions in another.

use std::collections::BTreeSet;

use super::state::{TopLevelMetadata, index_name_from_digest};
use super::{ContentId, ListedFile, MetadataGenerations};
use crate::family::{MetadataListing, index_identity};
use crate::{Digest, Url};

/// Two different versions of a file that top-level metadata lists.
pub struct ChangedFile {
    pub old: ListedFile,
    pub new: ListedFile,
    pub is_package_index: bool,
}

impl TopLevelMetadata {
    /// Returns the URL and checksum of `path` according to `listing`, which is a version of this metadata.
    pub(super) fn file_in(&self, listing: &MetadataListing, path: &str) -> Option<ListedFile> {
        let checksum = listing.files.get(path)?.clone();
        Some(ListedFile { url: Url::parse(&format!("{}{path}", self.dir)).ok()?, checksum })
    }

    /// Returns all compression formats in which `listing` has the package index at `path`.
    pub(super) fn formats_in(&self, listing: &MetadataListing, path: &str) -> Vec<ListedFile> {
        let identity = index_identity(path);
        let paths = listing.package_indexes.iter().filter(|other| index_identity(other) == identity);
        paths.filter_map(|path| self.file_in(listing, path)).collect()
    }

    fn changes(&self, old: &MetadataListing, new: &MetadataListing) -> Vec<ChangedFile> {
        let package_indexes: BTreeSet<&String> = old.package_indexes.iter().collect();
        let changes = old.files.iter().filter_map(|(path, checksum)| {
            let new_path = new.path_of_replacement_file(old, path).filter(|it| new.files.get(*it) != Some(checksum))?;
            let is_package_index = package_indexes.contains(path);
            Some(ChangedFile { old: self.file_in(old, path)?, new: self.file_in(new, new_path)?, is_package_index })
        });
        changes.collect()
    }
}

impl MetadataGenerations {
    /// Returns the versions of the file at `url` in the same format that the retained generations list, newest first. The
    /// file itself need not be listed, because the prefetcher requests it before its metadata is served.
    pub fn versions_of_file(&self, url: &Url) -> Vec<ListedFile> {
        let kind = |path: &str| (index_identity(path), path.rsplit_once('.').map(|(_, format)| format.to_owned()));
        let versions = self.find_in_repositories(url, |_, top_level, path| {
            let wanted = kind(path.strip_prefix(&*top_level.relative_path)?);
            let version_in = |listing: &MetadataListing| {
                top_level.file_in(listing, listing.files.keys().find(|path| kind(path) == wanted)?)
            };
            let versions = top_level.generations.iter().filter_map(|generation| version_in(&generation.listing));
            Some(versions.collect::<Vec<_>>()).filter(|versions| !versions.is_empty())
        });
        versions.unwrap_or_default()
    }

    /// Returns all compression formats of one version of the package index at `url`. `digest` is that version's digest in
    /// the format of `url`. The result is empty unless a retained generation lists the version.
    pub fn formats_of_index(&self, url: &Url, digest: &Digest) -> Vec<ListedFile> {
        let formats = self.find_in_repositories(url, |_, top_level, path| {
            let path = path.strip_prefix(&*top_level.relative_path)?;
            let mut listings = top_level.generations.iter().map(|generation| &generation.listing);
            let listing = listings.find(|listing| listing.files.get(path).is_some_and(|it| it.digest == *digest))?;
            Some(top_level.formats_in(listing, path))
        });
        formats.unwrap_or_default()
    }

    /// Returns whether the package index `file` has been parsed in exactly this version and format.
    pub fn has_parsed_index(&self, file: &ListedFile) -> bool {
        self.read_state().has_parsed_index(&index_name_from_digest(&file.checksum.digest))
    }

    /// Returns all files that the current version of the top-level metadata at `url` lists.
    pub fn currently_listed_files(&self, url: &Url) -> Vec<ListedFile> {
        let state = self.read_state();
        let Some(top_level) = state.top_level_metadata(url) else { return Vec::new() };
        top_level.generations.first().map(|it| top_level.listed_files(it.listing.files.keys())).unwrap_or_default()
    }

    /// Returns the files that have changed from any retained version of the top-level metadata at `url`.
    pub fn files_changed_recently(&self, url: &Url) -> Vec<ChangedFile> {
        let state = self.read_state();
        let Some(top_level) = state.top_level_metadata(url) else { return Vec::new() };
        let Some((current, earlier)) = top_level.generations.split_first() else { return Vec::new() };
        earlier.iter().flat_map(|old| top_level.changes(&old.listing, &current.listing)).collect()
    }

    /// Returns the files that have changed from the version `object` of the top-level metadata at `url` to the current
    /// version. Returns `None` if `object` is not retained, or has been withdrawn.
    pub fn files_changed_since(&self, url: &Url, object: &ContentId) -> Option<Vec<ChangedFile>> {
        let state = self.read_state();
        let top_level = state.top_level_metadata(url)?;
        let old = &top_level.generation_with_hash(*object)?.listing;
        let new = &top_level.generations.first()?.listing;
        (old.published <= new.published).then(|| top_level.changes(old, new))
    }
}
