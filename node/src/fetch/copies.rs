//! Applies the rule in `rules/copies.rs` to this node's stored copies, and collects the facts that the rule needs.

use std::sync::Arc;

use super::SharedComponents;
use crate::content::Url;
use crate::family::{ContentClass, ExpectedContent, classify_url};
use crate::rules::FileVersion;
use crate::rules::copies::{CopyFacts, Permit, Requirement, Verdict, judge};
use crate::rules::listed_versions::ListedVersions;
use crate::rules::packages::{RequestDirectives, is_plain_file};
use crate::store::CacheEntry;

/// A stored copy that may be what a request needs.
pub(crate) struct UsableCopy {
    pub(crate) entry: Arc<CacheEntry>,
    /// `None` if the copy must be revalidated first.
    pub(crate) permit: Option<Permit>,
}

impl SharedComponents {
    /// Returns the requirement for a request whose `expected` content is already settled, such as the node's own.
    pub(crate) fn requirement_for(
        &self,
        url: &Url,
        expected: ExpectedContent,
        directives: RequestDirectives,
    ) -> Requirement {
        let listed = if expected.class == ContentClass::Package && expected.digest().is_none() {
            self.options.generations.listed_versions(url, &classify_url(url), |_| None)
        } else {
            ListedVersions::default()
        };
        Requirement::new(expected, directives, listed, self.options.freshness_policy_for(url), self.clock.now())
    }

    /// Returns the stored copy of `url`, unless there is none or the rule refuses it.
    pub(crate) async fn find_usable_copy(&self, url: &Url, needed: &Requirement) -> Option<UsableCopy> {
        self.judge_stored(needed, self.find_cached_entry(url, &needed.expected).await?).await
    }

    /// Judges a stored copy, and hashes it if the rule requires that. Returns `None` if it is refused or unreadable.
    pub(crate) async fn judge_stored(&self, needed: &Requirement, mut entry: Arc<CacheEntry>) -> Option<UsableCopy> {
        let mut verdict = judge(needed, facts_of_entry(&entry));
        if let Verdict::Verify(digest) = verdict {
            entry = self.store.entry_with_digest(&entry, digest.algorithm()).await.ok()?;
            verdict = judge(needed, facts_of_entry(&entry));
        }
        match verdict {
            Verdict::Serve(_) | Verdict::Revalidate => Some(UsableCopy { entry, permit: verdict.permit() }),
            Verdict::Verify(_) | Verdict::Refuse => None,
        }
    }
}

pub(crate) fn facts_of_entry(entry: &CacheEntry) -> CopyFacts<'_> {
    let version = FileVersion { digest: entry.digest.as_ref(), ..entry.version_identifiers() };
    let is_plain_file = is_plain_file(&entry.url, entry.class, &entry.head);
    CopyFacts {
        version,
        confirmed_at: entry.revalidated_at(),
        is_arriving: false,
        is_confirmed_during_request: false,
        is_plain_file,
    }
}
