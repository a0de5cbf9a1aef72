//! Decides when a request that has joined another request's fetch tries its own upstream URLs.
//!
//! All requests in the cluster for one digest share one fetch, although their URLs may name unrelated servers. A
//! request must not fail or hang because of a server from another client's URL, so it tries its own URLs when the
//! shared fetch fails or delivers nothing.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::response::MirrorResults;
use super::{Download, FetchOutcome, FetchRequest, Fetcher};
use crate::content::{KeyHash, Url};
use crate::family::{ExpectedContent, classify_url};
use crate::os::tasks;
use crate::rules::cross_server::{self, UnverifiedDownload};

/// How long a request waits for a shared download from a server in another client's URL before it tries its own URL.
/// This must be shorter than the five seconds after which a stalled download opens a second connection. Otherwise a
/// server that sends only a few bytes on each connection would count as making progress.
pub(super) const OTHER_CLIENTS_MIRROR_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a request waits for the verification of a download from a server that another client has named, before it
/// starts a separate download. The wait is short, because the client receives nothing meanwhile.
pub(crate) const FOREIGN_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Returns whether a request for `requested` may receive the unverified bytes of a download that was started for
    /// `url` and announces `total` bytes.
    pub(super) fn may_stream_unverified(
        &self,
        url: &Url,
        total: Option<u64>,
        requested: &Url,
        expected: &ExpectedContent,
    ) -> bool {
        let has_digest_failed_before =
            expected.digest().is_some_and(|digest| self.components().checksum_mismatches.has_digest_failed(digest));
        cross_server::may_stream_unverified(
            UnverifiedDownload { url, total, has_digest_failed_before },
            requested,
            expected,
        )
    }

    /// Returns whether a request for `requested` may read `download` before that download has ended.
    pub(crate) fn may_join_download(&self, download: &Download, requested: &Url, expected: &ExpectedContent) -> bool {
        let metadata = download.object_metadata();
        download.expected_object_id().is_some()
            || self.may_stream_unverified(&metadata.url, metadata.total, requested, expected)
    }

    /// Waits briefly until `download`, whose unverified bytes `fetch` must not receive, is cached. Otherwise fetches the
    /// content separately.
    pub(super) async fn await_verified_or_fetch_separately(
        &self,
        fetch: &FetchRequest,
        download: &Download,
    ) -> (FetchOutcome, bool) {
        if download.is_stored_within(FOREIGN_DOWNLOAD_TIMEOUT).await {
            return (FetchOutcome::AlreadyStored, true);
        }
        // The other download occupies the digest's key. The file gets that key too once it is verified.
        let fetch = FetchRequest { key: fetch.url.key_hash(), ..fetch.clone() };
        match self.components().downloads.find_joinable(&fetch.key) {
            Some(own) if own.object_metadata().digest.as_ref() == fetch.expected.digest() => {
                (FetchOutcome::Downloading(own), true)
            }
            _ => self.fetch_upstream_without_lease(&fetch).await,
        }
    }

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
            let is_usable = |outcome: &FetchOutcome| outcome.has_content() && !outcome.is_forwarded_response();
            let mut joined = std::pin::pin!(joined.fuse());
            if let Ok(outcome) = tokio::time::timeout(OTHER_CLIENTS_MIRROR_TIMEOUT, &mut joined).await
                && is_usable(&outcome)
            {
                return (outcome, true);
            }
            tokio::select! {
                own_outcome = self.fetch_upstream_without_lease(fetch) => own_outcome,
                Some(outcome) = joined.map(|outcome| is_usable(&outcome).then_some(outcome)) => (outcome, true),
            }
        }
        .boxed()
    }

    /// Fetches from upstream without coordinating with other nodes, even if one of them is downloading the same
    /// content. Requests on this node for the same URL still share this fetch.
    pub(super) async fn fetch_upstream_without_lease(&self, fetch: &FetchRequest) -> (FetchOutcome, bool) {
        let table_key = KeyHash::of(&[b"own sources ", &fetch.key.0[..], fetch.url.as_str().as_bytes()].concat());
        let (waiter, owner) = self.join_or_register_under_key(table_key, fetch);
        let (fetcher, request, has_joined) = (self.clone(), fetch.clone(), owner.is_none());
        let work = owner.map(|owner| {
            async move {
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
