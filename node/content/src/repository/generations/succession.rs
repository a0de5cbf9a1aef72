//! Tracks the time between two generations, in which clients can have newer metadata than the node has parsed. A
//! package may have been rebuilt under its name, so its known checksum may then be outdated.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::MetadataGenerations;
use super::state::MetadataGeneration;
use crate::Url;

/// While this value exists, the checksums of a generation do not count as current.
pub struct PendingReplacement {
    _shared_with_generation: Arc<()>,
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

    /// Returns whether the current version of the top-level metadata at `url` has a `PendingReplacement`.
    pub fn is_being_replaced(&self, url: &Url) -> bool {
        let state = self.read_state();
        let current = state.top_level_metadata(url).and_then(|top_level| top_level.generations.first());
        current.is_some_and(MetadataGeneration::is_being_replaced)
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
}
