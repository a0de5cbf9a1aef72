//! Limits how long the node withholds a version that upstream serves. A client without the cache would get that
//! version, so withholding it indefinitely would be worse than having no cache.

use std::time::Duration;

use quick_cache::sync::Cache;

use crate::content::KeyHash;
use crate::os::clock::Timestamp;

/// Maximum number of remembered files. If a record is evicted, its hold-back period restarts.
const FILES_MAX: usize = 4096;

/// The reason why upstream's version is not served yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Flaw {
    /// The version is older than the cached one, because a mirror lags or upstream has rolled back.
    Older,
    /// A package index that the version lists is missing upstream or is uncacheable.
    Lacking,
    /// The download of a package index that the version lists did not complete.
    Unfinished,
    /// A listed file other than a package index is unavailable. Most clients do not need such files.
    Optional,
    /// A web page was sent instead of the file, perhaps by a captive portal.
    Page,
    /// A web page was sent over HTTPS, so it must have come from upstream itself.
    OwnPage,
}

impl Flaw {
    /// Returns the longest time for which a version is held back for this reason.
    pub(crate) fn limit(self) -> Duration {
        match self {
            Self::Older | Self::Page => Duration::from_secs(5 * 60),
            // A mirror that is synchronising usually has the remaining files shortly.
            Self::Lacking | Self::OwnPage => Duration::from_secs(20),
            Self::Unfinished => Duration::from_secs(30),
            Self::Optional => Duration::from_secs(8),
        }
    }
}

/// Records when each file was first held back.
pub(crate) struct HeldBack(Cache<(KeyHash, Flaw), Timestamp>);

impl HeldBack {
    pub(super) fn new() -> Self {
        Self(Cache::new(FILES_MAX))
    }

    /// Returns whether the version should still be held back. The period restarts if the cached version was revalidated
    /// (`confirmed_at`) after the period began.
    pub(crate) fn goes_on(&self, key: KeyHash, flaw: Flaw, confirmed_at: Timestamp, now: Timestamp) -> bool {
        let since = self.0.get(&(key, flaw)).filter(|since| *since >= confirmed_at);
        if since.is_none() {
            self.0.insert((key, flaw), now);
        }
        now.since(since.unwrap_or(now)) < flaw.limit()
    }

    pub(crate) fn forget(&self, key: KeyHash, flaw: Flaw) {
        self.0.remove(&(key, flaw));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_back_ends_at_limit_and_restarts_after_revalidation() {
        let key = KeyHash::of(b"a");
        for flaw in [Flaw::Older, Flaw::Lacking, Flaw::Unfinished, Flaw::Optional] {
            let held = HeldBack::new();
            let limit = u64::try_from(flaw.limit().as_millis()).unwrap();
            let goes_on = |confirmed_at, now| held.goes_on(key, flaw, Timestamp(confirmed_at), Timestamp(now));
            assert!(goes_on(1, 1000) && goes_on(1, 999 + limit) && !goes_on(1, 1000 + limit), "{flaw:?}");
            assert!(!goes_on(1, 1001 + limit), "{flaw:?}: it is so until upstream confirms what is stored");
            let confirmed_at = 2000 + limit;
            assert!(goes_on(confirmed_at, confirmed_at + 1) && goes_on(confirmed_at, confirmed_at + limit), "{flaw:?}");
            assert!(!goes_on(confirmed_at, confirmed_at + 1 + limit), "{flaw:?}");
        }
    }
}
