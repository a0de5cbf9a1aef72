//! Decides how long upstream may be silent before a client gets the stale cached version of a file. The fetch then
//! continues in the background for the next client.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::{KeyHash, Url};
use imirror_protocol::download::timeouts::{NEW_CONNECTION, SILENT_MIRROR};
use imirror_upstream::HostHealth;
use quick_cache::sync::Cache;

use super::mirror_order::{MirrorOrder, no_response_fault};
use super::{FetchRequest, NodeHandles};

const REMEMBERED_FILES_MAX: usize = 4096;

/// The limits for files whose last response was slow, for example because the server generates them on request.
struct SilenceLimits(Cache<KeyHash, Duration>);

impl SilenceLimits {
    fn new() -> Self {
        Self(Cache::new(REMEMBERED_FILES_MAX))
    }

    fn for_file(&self, key: &KeyHash) -> Duration {
        self.0.get(key).unwrap_or(SILENT_MIRROR)
    }

    fn record_response_time(&self, key: KeyHash, time: Duration) {
        match time.saturating_mul(2) {
            limit if limit > SILENT_MIRROR => self.0.insert(key, limit),
            _ => drop(self.0.remove(&key)),
        }
    }
}

/// Ends the wait for a silent mirror.
pub struct SilenceWatch {
    host_health: Arc<HostHealth>,
    clock: Clock,
    mirror_order: Arc<MirrorOrder>,
    limits: SilenceLimits,
}

impl SilenceWatch {
    pub(super) fn new(node: &NodeHandles, mirror_order: &Arc<MirrorOrder>) -> Arc<Self> {
        Arc::new(Self {
            host_health: node.upstream.host_health.clone(),
            clock: node.clock.clone(),
            mirror_order: mirror_order.clone(),
            limits: SilenceLimits::new(),
        })
    }

    /// Returns how long upstream may be silent for the file with the cache URL `url`.
    pub fn silence_limit_for(&self, url: &Url) -> Duration {
        self.limits.for_file(&url.key_hash())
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
        let mut limit = self.limits.for_file(&fetch.key);
        if fetch.own_mirror().is_none() {
            // The client depends on the node's failover, so the next mirror needs time to respond.
            limit = limit.max(fetch.head_start() + NEW_CONNECTION);
        }

        let asked_at = self.clock.now();
        // The order changes as soon as any request records the silence, so it must be read before the wait.
        let mirrors = if has_joined { Vec::new() } else { self.mirror_order.mirrors_to_try(fetch) };
        fetch.requester.unless_silent_for(limit, work).await.ok_or_else(|| {
            if let Some(mirror) = mirrors.first()
                && !fetch.requester.is_queued()
            {
                self.host_health.record_silence(mirror, asked_at);
            }
            no_response_fault(&fetch.url, limit)
        })
    }

    /// Records how long upstream has taken to send the response headers for a file.
    pub(super) fn record_response_time(&self, key: KeyHash, time: Duration) {
        self.limits.record_response_time(key, time);
    }

    /// Awaits an upstream request that `fetch` itself sends, with the limit of [`Self::unless_upstream_is_silent`]. A
    /// request to a silent mirror continues in the background, because only its timeout can mark the mirror as down.
    pub(super) async fn await_or_detach<T: Send + 'static>(
        &self,
        fetch: &FetchRequest,
        mut request: BoxFuture<'static, T>,
    ) -> Result<T, Fault> {
        let result = self.unless_upstream_is_silent(fetch, false, &mut request).await;
        if result.is_err() && !fetch.requester.is_queued() {
            tasks::spawn("wait for a silent mirror", request.map(drop));
        }
        result
    }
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
