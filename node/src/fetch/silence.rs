//! Decides how long upstream may be silent before a client gets the stale cached version of a file. The fetch then
//! continues in the background for the next client.

use std::time::Duration;

use imirror_protocol::download::timeouts::{NEW_CONNECTION, SILENT_MIRROR};
use quick_cache::sync::Cache;

use super::{FetchRequest, Fetcher};
use crate::content::{KeyHash, Url};
use crate::fault::{Cause, Fault};

const REMEMBERED_FILES_MAX: usize = 4096;

/// The limits for files whose last response was slow, for example because the server generates them on request.
pub(super) struct SilenceLimits(Cache<KeyHash, Duration>);

impl SilenceLimits {
    pub(super) fn new() -> Self {
        Self(Cache::new(REMEMBERED_FILES_MAX))
    }

    fn for_file(&self, key: &KeyHash) -> Duration {
        self.0.get(key).unwrap_or(SILENT_MIRROR)
    }

    /// Records how long upstream has taken to send the response headers for a file.
    pub(super) fn record_response_time(&self, key: KeyHash, time: Duration) {
        match time.saturating_mul(2) {
            limit if limit > SILENT_MIRROR => self.0.insert(key, limit),
            _ => drop(self.0.remove(&key)),
        }
    }
}

impl Fetcher {
    /// Returns how long upstream may be silent for the file with the cache URL `url`.
    pub(crate) fn silence_limit_for(&self, url: &Url) -> Duration {
        self.0.silence_limits.for_file(&url.key_hash())
    }

    /// Awaits `work`, which asks upstream about a copy that `fetch` could fall back on. `has_joined` means that
    /// another request has chosen the mirror.
    ///
    /// # Errors
    /// Fails if upstream is silent for too long. The first mirror is then recorded as silent, unless the request was
    /// queued or has joined another.
    pub(super) async fn unless_upstream_is_silent<T>(
        &self,
        fetch: &FetchRequest,
        has_joined: bool,
        work: impl Future<Output = T>,
    ) -> Result<T, Fault> {
        let components = self.components();
        let mut limit = self.0.silence_limits.for_file(&fetch.key);
        if fetch.own_mirror().is_none() {
            // The client depends on the node's failover, so the next mirror needs time to respond.
            limit = limit.max(fetch.head_start() + NEW_CONNECTION);
        }

        let asked_at = components.clock.now();
        // The order changes as soon as any request records the silence, so it must be read before the wait.
        let mirrors = if has_joined { Vec::new() } else { components.mirrors_to_try(fetch) };
        fetch.requester.unless_silent_for(limit, work).await.ok_or_else(|| {
            if let Some(mirror) = mirrors.first()
                && !fetch.requester.is_queued()
            {
                components.upstreams.record_silence(mirror, asked_at);
            }
            no_response_fault(&fetch.url, limit)
        })
    }
}

pub(super) fn no_response_fault(url: &Url, waited: Duration) -> Fault {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    Fault::new(Cause::NoResponse { host: url.host().into(), waited_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_follows_the_last_response_time_of_the_same_file() {
        let limits = SilenceLimits::new();
        let key = KeyHash::of(b"slow");
        for (response_seconds, limit_seconds) in [(7, 14), (3, 6), (1, 5)] {
            limits.record_response_time(key, Duration::from_secs(response_seconds));
            assert_eq!(limits.for_file(&key).as_secs(), limit_seconds);
            assert_eq!(limits.for_file(&KeyHash::of(b"other")), SILENT_MIRROR);
        }
    }
}
