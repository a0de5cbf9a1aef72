//! Remembers the package indexes for which the last prefetch round was planned.
//!
//! The node retains only a few versions of each repository's metadata, and a busy repository publishes more than that
//! between two nights. Without the remembered indexes, an update from the morning would no longer look new at night.

use std::collections::BTreeMap;
use std::sync::Arc;

use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_content::repository::RepositoryView;
use imirror_content::repository::catalogue::PackageCatalogue;

/// The package indexes of each repository, with the time at which the node received their top-level metadata.
#[derive(Default)]
pub(super) struct PlannedMetadata(BTreeMap<Url, (Timestamp, Vec<Arc<PackageCatalogue>>)>);

impl PlannedMetadata {
    /// Remembers the current package indexes of `views`.
    pub(super) fn of_views(views: &[RepositoryView]) -> Self {
        let parsed = views.iter().filter(|view| !view.catalogues.is_empty());
        Self(parsed.map(|view| (view.url.clone(), (view.current_since, view.catalogues.clone()))).collect())
    }

    /// Replaces the earlier package indexes of each view with the remembered ones, if those are older.
    pub(super) fn extend_history(&self, views: &mut [RepositoryView]) {
        for view in views {
            if let Some((since, catalogues)) = self.0.get(&view.url)
                && *since < view.earlier_since.unwrap_or(view.current_since)
            {
                view.earlier_since = Some(*since);
                view.earlier = catalogues.clone();
            }
        }
    }
}
