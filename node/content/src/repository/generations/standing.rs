//! Decides whether a repository has replaced a cached file. A file that no known metadata lists may just as well be
//! new, or belong to a suite that the node does not know. A package therefore counts as replaced only if an index has
//! listed it, and if metadata that has arrived after its last request lacks it.

use std::collections::BTreeMap;

use imirror_base::os::clock::Timestamp;

use super::MetadataGenerations;
use super::state::{MetadataGeneration, TopLevelMetadata, index_name_from_digest};
use crate::family::{ContentClass, classify_url, index_identity, package_name_with_arch};
use crate::repository::{ExpectedChecksum, IMPORTED_PACKAGES_BASE};
use crate::{Digest, Url};

/// What the retained metadata shows about a cached file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Listed,
    Unknown,
    /// Later metadata lacks the package, but an index that no client has requested may still list it.
    ProbablyReplaced,
    Replaced,
}

impl MetadataGenerations {
    /// Returns the standing of the package that was cached from `url`, and last requested at `used_at`. `was_listed`
    /// says whether one of this node's indexes is known to have listed it.
    pub fn standing_of_package(&self, url: &Url, was_listed: bool, used_at: Timestamp) -> Standing {
        // The URL of an imported package does not show which repository lists it.
        if url.as_str().starts_with(IMPORTED_PACKAGES_BASE) || self.is_listed_in_retained_metadata(url) {
            return Standing::Listed;
        }
        if !was_listed {
            return Standing::Unknown;
        }
        let name = package_name_with_arch(url).unwrap_or_default();
        let Some((_, arch)) = name.rsplit_once(':') else { return Standing::Unknown };
        self.combine_suites(url, |top_level, _| {
            let later = || top_level.generations.iter().filter(|generation| generation.since >= used_at);
            let mut deciding = later().chain(top_level.generations.first());
            if !deciding.any(|generation| generation.has_parsed_all_indexes_for(url, arch)) {
                return Some(Standing::Unknown);
            }
            let mut indexes = later().flat_map(|generation| generation.parsed_indexes.values());
            indexes
                .any(|index| index.package_counts_by_arch().contains_key(index.metadata_format().base_arch(arch)))
                .then_some(Standing::Replaced)
        })
    }

    /// Returns the standing of a cached version of an index, or of any other file that top-level metadata can list.
    pub fn standing_of_index(&self, url: &Url, digest: Option<&Digest>, size: u64, stored_at: Timestamp) -> Standing {
        let classification = classify_url(url);
        let has_fixed_name = classification.class == ContentClass::MutableMetadata;
        let Some(digest) = digest.or(classification.digest.as_ref()) else { return Standing::Unknown };
        // apt can request a file by a digest of another algorithm than the one that the node has retained.
        let is_this_version = |listed: &ExpectedChecksum| {
            if listed.digest.algorithm() == digest.algorithm() {
                listed.digest == *digest
            } else {
                listed.size == Some(size)
            }
        };
        self.combine_suites(url, |top_level, path| {
            let path = path.strip_prefix(&*top_level.relative_path)?;
            let current = top_level.generations.first().filter(|current| current.family == classification.family)?;
            // A name that contains a digest changes with each version, so all files in its directory are compared.
            let dir_length = path.rfind("by-hash/").or_else(|| Some(path.rfind('/')? + 1)).unwrap_or(0);
            let prefix = if has_fixed_name { path } else { &path[..dir_length] };
            let listings = top_level.generations.iter().map(|generation| &generation.listing);
            let mut versions = listings
                .flat_map(|it| it.files.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix)))
                .peekable();
            versions.peek()?;
            if versions.any(|(_, listed)| is_this_version(listed)) {
                return Some(Standing::Listed);
            }
            (current.since >= stored_at).then_some(Standing::Replaced)
        })
    }

    fn combine_suites(&self, url: &Url, judge: impl Fn(&TopLevelMetadata, &str) -> Option<Standing>) -> Standing {
        let standings = self.find_all_in_repositories(url, |_, top_level, path| judge(top_level, path));
        let standings = standings.unwrap_or_default();
        if standings.contains(&Standing::Listed) {
            Standing::Listed
        } else if !standings.contains(&Standing::Replaced) {
            Standing::Unknown
        } else if standings.contains(&Standing::Unknown) {
            Standing::ProbablyReplaced
        } else {
            Standing::Replaced
        }
    }
}

impl MetadataGeneration {
    /// Returns whether no unparsed index can list the package at `url`. Most repositories have indexes that no client
    /// of the site uses, for other architectures and components.
    fn has_parsed_all_indexes_for(&self, url: &Url, arch: &str) -> bool {
        let Some(format) = self.family.and_then(|family| family.metadata_format()) else { return true };
        let is_parsed = |path: &String| {
            let checksum = self.listing.files.get(path);
            checksum.is_some_and(|it| self.parsed_indexes.contains_key(&*index_name_from_digest(&it.digest)))
        };
        // apt never downloads an empty index.
        let is_empty =
            |path: &String| self.listing.files.get(&index_identity(path)).is_some_and(|it| it.size == Some(0));

        let mut components: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for path in &self.listing.package_indexes {
            if let Some(component) = format.component_of_index(arch, path) {
                components.entry(component).or_default().push(path);
            }
        }
        let is_in_path = |component: &str| url.path().contains(&format!("/{component}/"));
        if components.keys().any(|component| is_in_path(component)) {
            components.retain(|component, _| is_in_path(component));
        }
        components.values().all(|paths| paths.iter().copied().any(is_parsed) || paths.iter().copied().all(is_empty))
    }
}
