//! Fetches from upstream mirrors with hedged requests. Mirrors are tried in a consistent order. `mirror_client/race.rs`
//! decides when the next one is tried in parallel, and the first usable response wins. Another node's uplink can be one
//! further candidate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_base::os::hedge::HedgedAttempts;
use imirror_content::Url;
use imirror_content::family::ContentClass;
use imirror_content::rules::cross_server;
use imirror_protocol::download::timeouts;
use imirror_store::Store;
use imirror_upstream::HostHealth;

use super::mirror_client::first_byte::fetch_until_first_byte;
use super::mirror_client::race::MirrorRace;
use super::mirror_client::{MirrorClient, MirrorResponse, find_resumable_download};
use super::mirror_order::MirrorOrder;
use super::response::{MirrorResults, ResponseEvaluator};
use super::zones::ZoneFetcher;
use super::{Download, FetchOutcome, FetchRequest, NodeHandles, SourceOutcome, Sources};

/// How often the download lease is renewed while a request waits for a connection to its mirror.
const QUEUED_LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the first request to one candidate.
enum Attempt<'a> {
    Mirror(&'a Url, Result<Box<MirrorResponse>, Fault>),
    /// The mirror got no request, because enough others lack the file.
    Skipped(&'a Url),
    FallbackNode(Option<Arc<Download>>),
}

/// Runs the upstream stage of a fetch.
pub(super) struct MirrorFetcher {
    store: Store,
    host_health: Arc<HostHealth>,
    clock: Clock,
    mirror_order: Arc<MirrorOrder>,
    zones: Arc<ZoneFetcher>,
    mirror_client: Arc<MirrorClient>,
    evaluator: Arc<ResponseEvaluator>,
}

impl MirrorFetcher {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        zones: &Arc<ZoneFetcher>,
        mirror_client: &Arc<MirrorClient>,
        evaluator: &Arc<ResponseEvaluator>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            clock: node.clock.clone(),
            mirror_order: mirror_order.clone(),
            zones: zones.clone(),
            mirror_client: mirror_client.clone(),
            evaluator: evaluator.clone(),
        })
    }

    /// Tries the mirrors until one gives a usable response. Another node is tried at the index `fallback_place`,
    /// if upstream has been silent or unreachable until then.
    pub(super) fn fetch_from_mirrors<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        sources: &'a Sources,
        fallback_place: Option<usize>,
    ) -> BoxFuture<'a, SourceOutcome> {
        async move {
            if self.revalidate_by_length(fetch).await {
                return FetchOutcome::Revalidated.into();
            }

            let partial = find_resumable_download(&self.store, fetch).await;
            let has_reached_upstream = AtomicBool::new(false);
            // Behind a parent proxy, the list can be longer than the limit, in case the proxy refuses most mirrors.
            let limit = self.mirror_order.mirror_limit(fetch);
            let is_missing = &AtomicBool::new(false);
            let request_from = |mirror: &'a Url| {
                let partial = partial.clone();
                async move {
                    if is_missing.load(Ordering::Relaxed) {
                        return Attempt::Skipped(mirror);
                    }
                    Attempt::Mirror(
                        mirror,
                        fetch_until_first_byte(&self.mirror_client, fetch, mirror, partial).await.map(Box::new),
                    )
                }
                .boxed()
            };
            let mirrors = match fetch.own_mirror() {
                Some(own) if fetch.requester.is_second_attempt() => std::slice::from_ref(own),
                _ => sources.mirrors(),
            };
            let mut candidates: Vec<_> = mirrors.iter().map(request_from).collect();
            if let Some(index) = fallback_place {
                let request = async {
                    let is_needed = !has_reached_upstream.load(Ordering::Relaxed);
                    Attempt::FallbackNode(if is_needed {
                        Box::pin(self.zones.fetch_from_fallback_node(fetch)).await
                    } else {
                        None
                    })
                };
                candidates.insert(index, request.boxed());
            }

            let mut attempts = HedgedAttempts::new(timeouts::DEADLINE, candidates);
            let mut results = MirrorResults::default();
            let mut race = MirrorRace::new(&self.mirror_order, &self.host_health, &self.clock, fetch, mirrors);
            loop {
                let next = attempts.next_with_timer(|_| race.wait_until_next_is_due());
                let needs_fallback_node = fallback_place.is_some() && results.is_upstream_unreachable();
                let attempt = tokio::select! {
                    biased;
                    attempt = renewing_lease_while_queued(fetch, sources, next) => attempt,
                    (count, fault) = race.wait_until_given_up(), if !needs_fallback_node => {
                        results.record_abandoned(fetch, count, fault);
                        None
                    }
                };
                let Some(attempt) = attempt else { break };

                match attempt {
                    Attempt::Mirror(mirror, Ok(response)) => {
                        tracing::debug!(%mirror, status = response.response.status.as_u16(), "a mirror has responded");
                        race.record_result(mirror, Some(response.response.status));
                        let evaluation =
                            self.evaluator.evaluate_mirror_response(fetch, sources, mirror, *response, &mut results);
                        if let Some(outcome) = Box::pin(evaluation).await {
                            return outcome;
                        }
                    }
                    Attempt::Mirror(mirror, Err(fault)) => {
                        tracing::debug!(%mirror, %fault, "a mirror has failed");
                        race.record_result(mirror, None);
                        results.record_failure(fault);
                    }
                    Attempt::Skipped(mirror) => {
                        race.record_result(mirror, None);
                        results.skipped_count += 1;
                    }
                    Attempt::FallbackNode(Some(download)) => {
                        download.adopt_lease(sources.take_lease());
                        return FetchOutcome::Downloading(download).into();
                    }
                    Attempt::FallbackNode(None) => continue,
                }

                race.review_pending_mirrors().await;
                is_missing.store(results.not_found_count >= limit, Ordering::Relaxed);
                has_reached_upstream.store(!results.is_upstream_unreachable(), Ordering::Relaxed);
            }
            Box::pin(self.evaluator.outcome_after_all_mirrors(fetch, sources, results)).await
        }
        .boxed()
    }

    /// Revalidates a package that has no validators with a HEAD request, and returns whether its length is unchanged.
    async fn revalidate_by_length(&self, fetch: &FetchRequest) -> bool {
        if let Some(entry) = &fetch.cached
            && fetch.needed.expected.class == ContentClass::Package
            && fetch.is_unlikely_to_change(entry.version_identifiers())
            && cross_server::server_sends_no_validators(&entry.head.headers)
            && let Some((_, length)) = Box::pin(self.mirror_client.send_head_to_first_mirror(fetch)).await
            && length == entry.size
        {
            self.store.mark_revalidated(entry);
            return true;
        }
        false
    }
}

/// Awaits `response`. A request that waits for a connection has not failed, so other nodes should keep waiting for it.
async fn renewing_lease_while_queued<T>(
    fetch: &FetchRequest,
    sources: &Sources,
    response: impl Future<Output = T>,
) -> T {
    let mut response = std::pin::pin!(response);
    loop {
        match tokio::time::timeout(QUEUED_LEASE_RENEWAL_INTERVAL, &mut response).await {
            Ok(response) => return response,
            Err(_) if fetch.requester.is_queued() => sources.renew_lease(),
            Err(_) => {}
        }
    }
}
