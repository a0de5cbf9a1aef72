//! The stages of a fetch of repository content: first the other nodes of the site, then upstream.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::peers::{PeerStageResult, UpstreamAccessLeases};
use super::{FetchOutcome, FetchRequest, Fetcher, SourceOutcome, Sources};
use crate::content::Url;
use crate::os::tasks;

impl Fetcher {
    /// Fetches repository content, or joins a pending fetch of the same content. Also returns whether a pending fetch
    /// was joined. Top-level metadata must go through `RepositorySnapshots::fetch` instead.
    pub(crate) async fn fetch(&self, fetch: FetchRequest) -> (FetchOutcome, bool) {
        let fetcher = self.clone();
        let attempt = move |mut request| {
            let fetcher = fetcher.clone();
            async move { fetcher.fetch_from_sources(&mut request).await.refuse_new_top_level() }.boxed()
        };
        self.share_fetch(&fetch, attempt).await
    }

    /// Fetches repository content from a peer or else from upstream, without sharing the fetch with concurrent
    /// requests. If a peer's copy of metadata needs revalidation, that copy is cached and put in `fetch.cached`.
    pub(crate) fn fetch_from_sources<'a>(&'a self, fetch: &'a mut FetchRequest) -> BoxFuture<'a, SourceOutcome> {
        async move {
            self.components().prefer_mirror_of_served_metadata(fetch).await;
            let attempts = fetch.attempts.take();
            if fetch.requester.is_second_attempt()
                && let Some(sources) = attempts.as_ref().and_then(|attempts| attempts.sources())
            {
                // An earlier attempt has asked the peers.
                return self.fetch_from_mirrors(fetch, &sources, None).await;
            }
            let sources = Arc::new(self.sources_for(fetch));
            if let Some(attempts) = attempts {
                attempts.set_sources(&sources);
            }
            let had_copy = fetch.cached.is_some();

            // While this node downloads the file from another mirror, its peers could only relay that download.
            let has_other_download =
                fetch.can_mirrors_differ() && self.components().downloads.is_downloading(&fetch.key);
            let mut leases = UpstreamAccessLeases::default();
            if fetch.plan.may_use_peers && !has_other_download {
                match self.run_peer_stage(fetch, &sources).await {
                    PeerStageResult::Obtained(outcome) => return outcome,
                    PeerStageResult::UseUpstream(granted) => leases = granted,
                }
            }

            // The wait for other nodes was not upstream's silence.
            fetch.requester.record_activity();
            let fallback_place = self.place_of_fallback_node(fetch, sources.mirrors());
            let has_copy_from_peer = !had_copy && fetch.cached.is_some();
            // A peer's old signature or index may not match the top-level metadata that the client has just received.
            let stands_alone = fetch.is_for_build_tool || fetch.conditions.is_top_level;
            let mut outcome = if has_copy_from_peer && stands_alone && fetch.prefetch.is_none() {
                self.revalidate_copy_from_peer(fetch, sources, fallback_place).await
            } else {
                tokio::select! {
                    biased;
                    outcome = self.fetch_from_mirrors(fetch, &sources, fallback_place) => outcome,
                    outcome = self.follow_new_leader(fetch, &sources) => outcome,
                }
            };

            match &mut outcome {
                SourceOutcome::Final(outcome) => leases.report_revalidated_version(fetch, outcome),
                SourceOutcome::NewTopLevel(next) => next.lease.take_over(leases),
            }
            outcome
        }
        .boxed()
    }

    /// Applies the limit on silence, which [`Self::share_fetch`] applies only to a fetch that begins with a copy. The
    /// request continues in the background, because only its timeout can mark the mirror as down.
    async fn revalidate_copy_from_peer(
        &self,
        fetch: &FetchRequest,
        sources: Arc<Sources>,
        fallback_place: Option<usize>,
    ) -> SourceOutcome {
        let fetcher = self.clone();
        let own_fetch = fetch.clone();
        let mut request = async move { fetcher.fetch_from_mirrors(&own_fetch, &sources, fallback_place).await }.boxed();
        let result = self.unless_upstream_is_silent(fetch, false, &mut request).await;
        if result.is_err() && !fetch.requester.is_queued() {
            tasks::spawn("wait for a silent mirror", request.map(drop));
        }
        result.unwrap_or_else(|fault| FetchOutcome::Stale(fault).into())
    }

    /// Returns the peers and mirrors that `fetch` may use.
    pub(super) fn sources_for(&self, fetch: &FetchRequest) -> Sources {
        let components = self.components();
        let digest = fetch.needed.expected.digest();
        let mut mirrors = components.mirrors_to_try(fetch);
        let is_comparable = |mirror: &&Url| digest.is_some() && components.is_first_choice(mirror, fetch);
        let mut comparable = mirrors.iter().take_while(is_comparable).count();
        if let Some(last) = mirrors.iter().position(|mirror| components.may_be_scanning(mirror, fetch)) {
            comparable = comparable.min(last + 1);
        }
        self.0.engine.rates.put_fastest_first(&mut mirrors[..comparable]);
        let mut lease_details = fetch.download_lease_details();
        if self.prefers_own_uplink(fetch) {
            lease_details.can_delegate = false;
        }
        Sources::new(mirrors, fetch.plan.may_use_peers)
            .comparing_first_mirrors(comparable)
            .with_lease_details(lease_details)
    }
}
