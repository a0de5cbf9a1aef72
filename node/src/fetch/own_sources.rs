//! Decides when a request that has joined another request's fetch tries its own upstream URLs.
//!
//! All requests in the cluster for one digest share one fetch, although their URLs may name unrelated servers. A
//! request must not fail or hang because of a server from another client's URL, so it tries its own URLs when the
//! shared fetch fails or delivers nothing.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::response::MirrorResults;
use super::{FetchOutcome, FetchRequest, Fetcher};
use crate::content::{KeyHash, Url};
use crate::family::classify_url;
use crate::os::tasks;

/// How long a request waits for a shared download from a server in another client's URL before it tries its own URL.
/// This must be shorter than the five seconds after which a stalled download opens a second connection. Otherwise a
/// server that sends only a few bytes on each connection would count as making progress.
pub(super) const OTHER_CLIENTS_MIRROR_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a request waits for data from a peer that is downloading the file, probably from the same repository,
/// before the request goes upstream itself. The peer may merely be queueing for a slow uplink, so the timeout is
/// generous, but it leaves half of a client's 30-second timeout for the upstream request.
const STALLED_PEER_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns how long to wait for a silent peer that is fetching the content of `url`. A URL that contains its digest,
/// such as that of an image layer, gets the shorter timeout, because the peer may be fetching the same content from an
/// unrelated server.
pub(super) fn silent_peer_timeout(url: &Url) -> Duration {
    if classify_url(url).digest.is_some() { OTHER_CLIENTS_MIRROR_TIMEOUT } else { STALLED_PEER_DOWNLOAD_TIMEOUT }
}

impl Fetcher {
    /// Returns whether the request `joiner`, which shares the fetch `joined`, prefers a mirror that `joined` will not
    /// try.
    pub(super) fn joiner_has_different_mirror(&self, joiner: &FetchRequest, joined: &FetchRequest) -> bool {
        let is_tried = |source| {
            self.components().options.append_known_mirrors(&joined.url, joined.sources.clone()).contains(source)
        };
        joiner.url != joined.url && joiner.sources.first().is_some_and(|source| !is_tried(source))
    }

    /// Waits for the outcome of `joined`, another request's fetch from different servers. If that fetch fails or stays
    /// silent, tries the sources of `fetch`. Also returns whether the outcome came from another request.
    pub(super) fn await_shared_or_fetch_separately<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        joined: impl Future<Output = FetchOutcome> + Send + 'a,
    ) -> BoxFuture<'a, (FetchOutcome, bool)> {
        async move {
            let mut joined = std::pin::pin!(joined.fuse());
            if let Ok(outcome) = tokio::time::timeout(OTHER_CLIENTS_MIRROR_TIMEOUT, &mut joined).await
                && outcome.has_content()
            {
                return (outcome, true);
            }
            tokio::select! {
                own_outcome = self.fetch_upstream_without_lease(fetch) => own_outcome,
                Some(outcome) = joined.map(|outcome| outcome.has_content().then_some(outcome)) => (outcome, true),
            }
        }
        .boxed()
    }

    /// Fetches from upstream without coordinating with other nodes, even if one of them is downloading the same
    /// content. Requests on this node for the same URL still share this fetch.
    pub(super) async fn fetch_upstream_without_lease(&self, fetch: &FetchRequest) -> (FetchOutcome, bool) {
        let table_key = KeyHash::of(&[b"own sources ", &fetch.key.0[..], fetch.url.as_str().as_bytes()].concat());
        let (waiter, owner) = self.join_or_register_under_key(table_key, fetch);
        let (fetcher, mut request, has_joined) = (self.clone(), fetch.clone(), owner.is_none());
        let work = owner.map(|owner| {
            async move {
                request.sources = fetcher
                    .components()
                    .options
                    .append_known_mirrors(&request.url, std::mem::take(&mut request.sources));
                owner.finish(fetcher.fetch_from_mirrors(&request, &mut MirrorResults::default()).await);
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
            if fetch.cached.is_none() && !self.components().downloads.is_downloading(&fetch.key) {
                let outcome = self.fetch_from_mirrors(&fetch, &mut MirrorResults::default()).await;
                if matches!(outcome, FetchOutcome::Downloading(_) | FetchOutcome::Unshared(..)) && outcome.has_content()
                {
                    return outcome;
                }
            }
            std::future::pending().await
        }
        .boxed()
    }
}
