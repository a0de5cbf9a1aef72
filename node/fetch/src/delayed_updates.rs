//! Limits how long the node keeps serving a cached file although upstream has a different version. A client without the
//! cache would get upstream's version, so withholding that version indefinitely would be worse than having no cache.

use std::net::IpAddr;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_content::KeyHash;
use quick_cache::sync::Cache;

/// Maximum number of files for which the node records when it began to serve the cached version instead of upstream's
/// different version. If a record is evicted, the time limit for that file starts again.
const DELAYED_UPDATES_MAX: usize = 4096;

/// The reason why upstream's version of a file is not served yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UpdateDelayReason {
    /// Upstream's version is older than the cached version, because a mirror lags or upstream has rolled back.
    Older,
    /// A web page was sent instead of the file, perhaps by a captive portal.
    WebPage,
    /// A web page was sent instead of the file over HTTPS, so the page came from upstream itself and not from a captive
    /// portal.
    OwnServerWebPage,
}

impl UpdateDelayReason {
    /// Returns how long the node may, for this reason, keep serving its cached version instead of upstream's version.
    pub fn longest_delay(self) -> Duration {
        match self {
            Self::Older | Self::WebPage => Duration::from_secs(5 * 60),
            Self::OwnServerWebPage => Duration::from_secs(20),
        }
    }
}

/// Records, for each file, since when the node has been serving its cached version although upstream has a different
/// version.
pub struct DelayedUpdates {
    started_at: Cache<(KeyHash, UpdateDelayReason), Timestamp>,
    /// When each address last got the cached version of a file instead of upstream's.
    affected_clients: Cache<(KeyHash, IpAddr), Timestamp>,
}

impl DelayedUpdates {
    pub(super) fn new() -> Self {
        Self { started_at: Cache::new(DELAYED_UPDATES_MAX), affected_clients: Cache::new(DELAYED_UPDATES_MAX) }
    }

    /// Returns whether to keep serving the cached version instead of upstream's different version. The first call
    /// starts the time limit for this reason. The limit starts again if the cached version has been revalidated
    /// (`confirmed_at`) since then.
    pub(super) fn should_delay_update(
        &self,
        key: KeyHash,
        delay_reason: UpdateDelayReason,
        confirmed_at: Timestamp,
        now: Timestamp,
    ) -> bool {
        let since = self.started_at.get(&(key, delay_reason)).filter(|since| *since >= confirmed_at);
        if since.is_none() {
            self.started_at.insert((key, delay_reason), now);
        }
        now.since(since.unwrap_or(now)) < delay_reason.longest_delay()
    }

    /// Records that `client` has got the cached version instead of upstream's.
    pub fn record_affected_client(&self, key: KeyHash, client: IpAddr, now: Timestamp) {
        self.affected_clients.insert((key, client), now);
    }

    /// Returns whether `client` has got the cached version instead of upstream's since its last revalidation.
    pub fn has_affected_client(&self, key: KeyHash, client: IpAddr, confirmed_at: Timestamp) -> bool {
        self.affected_clients.get(&(key, client)).is_some_and(|at| at >= confirmed_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_delay_ends_at_time_limit_and_restarts_after_revalidation() {
        let key = KeyHash::of(b"a");
        for delay_reason in [UpdateDelayReason::Older, UpdateDelayReason::OwnServerWebPage] {
            let delayed_updates = DelayedUpdates::new();
            let limit = u64::try_from(delay_reason.longest_delay().as_millis()).unwrap();
            let is_delayed = |confirmed_at, now| {
                delayed_updates.should_delay_update(key, delay_reason, Timestamp(confirmed_at), Timestamp(now))
            };
            assert!(
                is_delayed(1, 1000) && is_delayed(1, 999 + limit) && !is_delayed(1, 1000 + limit),
                "{delay_reason:?}"
            );
            assert!(!is_delayed(1, 1001 + limit), "{delay_reason:?}: the limit stays expired until a revalidation");
            let confirmed_at = 2000 + limit;
            assert!(
                is_delayed(confirmed_at, confirmed_at + 1) && is_delayed(confirmed_at, confirmed_at + limit),
                "{delay_reason:?}"
            );
            assert!(!is_delayed(confirmed_at, confirmed_at + 1 + limit), "{delay_reason:?}");
        }
    }
}
