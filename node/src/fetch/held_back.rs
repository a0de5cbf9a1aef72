//! Limits how long the node keeps serving a cached file although upstream has a different version. A client without the
//! cache would get upstream's version, so withholding that version indefinitely would be worse than having no cache.

use std::time::Duration;

use quick_cache::sync::Cache;

use crate::content::KeyHash;
use crate::os::clock::Timestamp;

/// Maximum number of files for which the node remembers since when it has withheld upstream's version. If a file is
/// forgotten, its hold-back period restarts.
const HELD_BACK_FILES_MAX: usize = 4096;

/// The reason why upstream's version of a file is not served yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum HoldBackReason {
    /// Upstream's version is older than the cached version, because a mirror lags or upstream has rolled back.
    Older,
    /// A package index that the new top-level metadata lists is missing upstream or is uncacheable.
    MissingFiles,
    /// The download of a package index that the new top-level metadata lists did not complete.
    Unfinished,
    /// The new top-level metadata lists a file that is unavailable but is not a package index. Most clients do not need
    /// such files.
    Optional,
    /// A web page was sent instead of the file, perhaps by a captive portal.
    WebPage,
    /// A web page was sent instead of the file over HTTPS, so the page came from upstream itself and not from a captive
    /// portal.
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

/// Records when the node began to withhold upstream's version of each file.
pub(crate) struct HeldBackVersions(Cache<(KeyHash, HoldBackReason), Timestamp>);

impl HeldBackVersions {
    pub(super) fn new() -> Self {
        Self(Cache::new(HELD_BACK_FILES_MAX))
    }

    /// Returns whether upstream's version of the file should still be held back. The period restarts if the cached
    /// version was revalidated (`confirmed_at`) after the period began.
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
