//! Decides when a request that has joined another request's fetch tries its own upstream URLs.
//!
//! Requests for one digest share one fetch across the site, although they may name unrelated servers. A request must
//! not fail or hang because of a server that it never named, so it tries its own sources when the shared fetch fails or
//! stays silent.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::response::MirrorResults;
use super::{FetchOutcome, FetchRequest, Fetcher};
use crate::content::{KeyHash, Url};
use crate::family::classify;
use crate::os::tasks;

/// How long a request waits for data from a server that only another request has named. A stalled download sends a
/// second request after five seconds, and this timeout must be shorter. Otherwise a server that delivers only a few
/// bytes for each request would count as making progress.
pub(super) const UNRELATED_SOURCE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a request waits for data from a peer that is probably waiting for the same repository. The peer may merely
/// be queueing for a slow uplink, so the timeout is generous, but it leaves half of a client's 30-second timeout for a
/// request to upstream.
const SAME_REPOSITORY_PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns how long to wait for a silent peer that is fetching the content of `url`. A URL that contains its digest,
/// such as that of an image layer, gets the shorter timeout, because the peer may be fetching the same content from an
/// unrelated server.
pub(super) fn silent_peer_timeout(url: &Url) -> Duration {
    if classify(url).digest.is_some() { UNRELATED_SOURCE_TIMEOUT } else { SAME_REPOSITORY_PEER_TIMEOUT }
}

impl Fetcher {
    /// Returns whether `joiner` names a source that the fetch `joined` will not try.
    pub(super) fn has_source_not_tried_by(&self, joiner: &FetchRequest, joined: &FetchRequest) -> bool {
        let is_tried =
            |source| self.services().options.with_known_mirrors(&joined.url, joined.sources.clone()).contains(source);
        joiner.url != joined.url && joiner.sources.first().is_some_and(|source| !is_tried(source))
    }

    /// Waits for the outcome of `joined`, another request's fetch from different servers. If that fetch fails or stays
    /// silent, tries the sources of `fetch`. Also returns whether the outcome came from another request.
    pub(super) fn wait_or_use_own_sources<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        joined: impl Future<Output = FetchOutcome> + Send + 'a,
    ) -> BoxFuture<'a, (FetchOutcome, bool)> {
        async move {
            let mut joined = std::pin::pin!(joined.fuse());
            if let Ok(fetched) = tokio::time::timeout(UNRELATED_SOURCE_TIMEOUT, &mut joined).await
                && fetched.has_content()
            {
                return (fetched, true);
            }
            tokio::select! {
                own = self.fetch_from_own_sources(fetch) => own,
                Some(fetched) = joined.map(|fetched| fetched.has_content().then_some(fetched)) => (fetched, true),
            }
        }
        .boxed()
    }

    /// Fetches from upstream without a download lease. Requests for the same URL still share this fetch.
    pub(super) async fn fetch_from_own_sources(&self, fetch: &FetchRequest) -> (FetchOutcome, bool) {
        let slot = KeyHash::of(&[b"own sources ", &fetch.key.0[..], fetch.url.as_str().as_bytes()].concat());
        let (waiter, leader) = self.join_or_register_fetch_in_slot(slot, fetch);
        let (fetcher, mut own, has_joined) = (self.clone(), fetch.clone(), leader.is_none());
        let work = leader.map(|leader| {
            async move {
                own.sources = fetcher.services().options.with_known_mirrors(&own.url, std::mem::take(&mut own.sources));
                leader.finish(fetcher.fetch_from_mirrors(&own, &mut MirrorResults::default()).await);
            }
            .boxed()
        });
        (tasks::run_work_while_awaiting("fetch", work, waiter.wait_without_timeout()).await, has_joined)
    }

    /// Requests the content from upstream once the peer that is downloading it has been silent for too long. The future
    /// resolves only if upstream delivers the content, so that the caller otherwise keeps waiting for the peer.
    pub(super) fn fetch_upstream_if_peer_is_silent<'a>(&'a self, fetch: FetchRequest) -> BoxFuture<'a, FetchOutcome> {
        async move {
            tokio::time::sleep(silent_peer_timeout(&fetch.url)).await;
            if fetch.cached.is_none() && !self.services().downloads.is_downloading(&fetch.key) {
                let fetched = self.fetch_from_mirrors(&fetch, &mut MirrorResults::default()).await;
                if matches!(fetched, FetchOutcome::Downloading(_) | FetchOutcome::Unshared(..)) && fetched.has_content()
                {
                    return fetched;
                }
            }
            std::future::pending().await
        }
        .boxed()
    }
}
