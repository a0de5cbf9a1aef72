//! Tracks the time between two generations, in which clients can have newer metadata than the node has parsed. A
//! package may have been rebuilt under its name, so its known checksum may then be outdated.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::MetadataGeneration;
use super::{ContentId, MetadataGenerations};
use crate::content::Url;
use crate::os::clock::Timestamp;
use crate::repository::ExpectedChecksum;
use crate::rules::listed_builds::ListedBuilds;

/// While this value exists, the checksums of a generation apply only to clients that are known to have that generation.
pub struct PendingReplacement {
    _shared_with_generation: Arc<()>,
}

/// A package's checksum from a package index whose current version has not been parsed.
pub struct UnconfirmedChecksum {
    pub checksum: ExpectedChecksum,
    /// The URL of the top-level metadata that lists the package index.
    pub top_level: Url,
    /// When the node received the current top-level metadata, or `None` if that has not been parsed either.
    pub replaced_at: Option<Timestamp>,
}

impl MetadataGeneration {
    pub(super) fn is_being_replaced(&self) -> bool {
        Arc::strong_count(&self.replacements) > 1
    }
}

impl MetadataGenerations {
    /// Records that clients can receive a version of the top-level metadata at `url` that has not been parsed yet.
    /// Returns `None` if no earlier version is known, or if the metadata does not list packages.
    pub fn begin_replacement(&self, url: &Url) -> Option<PendingReplacement> {
        let shared = self
            .read_state()
            .top_level_metadata(url)?
            .generations
            .first()
            .filter(|it| it.family.is_some())?
            .replacements
            .clone();
        self.checksum_changes.fetch_add(1, Ordering::Release);
        Some(PendingReplacement { _shared_with_generation: shared })
    }

    /// Returns whether the current version of the top-level metadata at `url` has a [`PendingReplacement`].
    pub fn is_being_replaced(&self, url: &Url) -> bool {
        let state = self.read_state();
        let current = state.top_level_metadata(url).and_then(|top_level| top_level.generations.first());
        current.is_some_and(MetadataGeneration::is_being_replaced)
    }

    /// Returns whether `object` is a retained version of the top-level metadata at `url`, but not the current one.
    pub fn is_earlier_version(&self, url: &Url, object: &ContentId) -> bool {
        let state = self.read_state();
        state
            .top_level_metadata(url)
            .is_some_and(|top_level| top_level.generations[1..].iter().any(|it| it.object == *object))
    }

    /// Returns the newest known checksum of the package at `url`, if newer metadata may list another one.
    pub fn unconfirmed_checksum(&self, url: &Url) -> Option<UnconfirmedChecksum> {
        self.find_in_repositories(url, |top_level_url, top_level, path| {
            let current = top_level.generations.first()?;
            let (identity, package) = top_level.generations.iter().find_map(|generation| {
                let (index, package) = generation.package_at_path(path)?;
                Some((generation.package_indexes.get(index)?, package))
            })?;
            let replaced_at = (!current.is_being_replaced()).then_some(current.since);
            if replaced_at.is_some() && current.has_parsed(identity) {
                return None;
            }
            Some(UnconfirmedChecksum { checksum: package.checksum()?, top_level: top_level_url.clone(), replaced_at })
        })
    }

    /// Returns whether a repository that may contain `url` has a package index of which only an earlier version has
    /// been parsed.
    pub fn has_outdated_index(&self, url: &Url) -> bool {
        let outdated = self.find_in_repositories(url, |_, top_level, _| {
            let (current, earlier) = top_level.generations.split_first()?;
            let is_outdated =
                |identity: &str| !current.has_parsed(identity) && earlier.iter().any(|it| it.has_parsed(identity));
            (current.is_being_replaced() || current.package_indexes.values().any(|it| is_outdated(it))).then_some(())
        });
        outdated.is_some()
    }

    /// Returns every checksum that the current and earlier package indexes list for the package at `url`.
    pub fn listed_builds(&self, url: &Url) -> ListedBuilds {
        let builds = self.find_all_in_repositories(url, |_, top_level, path| {
            let builds = top_level.generations.iter().flat_map(|generation| {
                generation
                    .packages_at_path(path)
                    .filter_map(|(_, package)| Some((package.checksum()?, generation.since)))
            });
            Some(builds.collect::<Vec<_>>()).filter(|builds| !builds.is_empty())
        });
        ListedBuilds(builds.unwrap_or_default().concat())
    }
}
