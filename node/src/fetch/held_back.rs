//! Limits how long the node withholds a version that upstream serves. A client without the cache would get that
//! version, so withholding it indefinitely would be worse than having no cache.

use std::time::Duration;

use quick_cache::sync::Cache;

use crate::content::KeyHash;
use crate::os::clock::Timestamp;

/// Maximum number of held-back files that are remembered. If a file is forgotten, its hold-back period restarts.
const FILES_MAX: usize = 4096;

/// The reason why upstream's version of a file is not served yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum HoldBackReason {
    /// The version is older than the cached one, because a mirror lags or upstream has rolled back.
    Older,
    /// A package index that the version lists is missing upstream or is uncacheable.
    MissingFiles,
    /// The download of a package index that the version lists did not complete.
    Unfinished,
    /// A listed file other than a package index is unavailable. Most clients do not need such files.
    Optional,
    /// A web page was sent instead of the file, perhaps by a captive portal.
    WebPage,
    /// A web page was sent over HTTPS, so it must have come from upstream itself.
    OwnServerWebPage,
}

impl HoldBackReason {
    /// Returns the longest time for which a version is held back for this reason.
    pub(crate) fn time_limit(self) -> Duration {
        match self {
            Self::Older | Self::WebPage => Duration::from_secs(5 * 60),
            // A mirror that is synchronising usually has the remaining files shortly.
            Self::MissingFiles | Self::OwnServerWebPage => Duration::from_secs(20),
            Self::Unfinished => Duration::from_secs(30),
            Self::Optional => Duration::from_secs(8),
        }
    }
}

/// Records when each file was first held back.
pub(crate) struct HeldBackVersions(Cache<(KeyHash, HoldBackReason), Timestamp>);

impl HeldBackVersions {
    pub(super) fn new() -> Self {
        Self(Cache::new(FILES_MAX))
    }

    /// Returns whether the version should still be held back. The period restarts if the cached version was revalidated
    /// (`confirmed_at`) after the period began.
    pub(crate) fn should_hold_back(
        &self,
        key: KeyHash,
        hold_back_reason: HoldBackReason,
        confirmed_at: Timestamp,
        now: Timestamp,
    ) -> bool {
        let since = self.0.get(&(key, hold_back_reason)).filter(|since| *since >= confirmed_at);
        if since.is_none() {
            self.0.insert((key, hold_back_reason), now);
        }
        now.since(since.unwrap_or(now)) < hold_back_reason.time_limit()
    }

    pub(crate) fn clear(&self, key: KeyHash, hold_back_reason: HoldBackReason) {
        self.0.remove(&(key, hold_back_reason));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_back_ends_at_limit_and_restarts_after_revalidation() {
        let key = KeyHash::of(b"a");
        for hold_back_reason in
            [HoldBackReason::Older, HoldBackReason::MissingFiles, HoldBackReason::Unfinished, HoldBackReason::Optional]
        {
            let held = HeldBackVersions::new();
            let limit = u64::try_from(hold_back_reason.time_limit().as_millis()).unwrap();
            let goes_on = |confirmed_at, now| {
                held.should_hold_back(key, hold_back_reason, Timestamp(confirmed_at), Timestamp(now))
            };
            assert!(goes_on(1, 1000) && goes_on(1, 999 + limit) && !goes_on(1, 1000 + limit), "{hold_back_reason:?}");
            assert!(!goes_on(1, 1001 + limit), "{hold_back_reason:?}: the limit stays expired until a revalidation");
            let confirmed_at = 2000 + limit;
            assert!(
                goes_on(confirmed_at, confirmed_at + 1) && goes_on(confirmed_at, confirmed_at + limit),
                "{hold_back_reason:?}"
            );
            assert!(!goes_on(confirmed_at, confirmed_at + 1 + limit), "{hold_back_reason:?}");
        }
    }
}
