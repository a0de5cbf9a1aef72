//! Revalidates a copy that this node has not stored: a peer's file or a running download. A current copy can then be
//! streamed to the client, without waiting until the whole file is cached.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::CACHE_CONTROL;
use http::{Method, StatusCode};
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::rules::copies::{CopyFacts, UpstreamResult, Verdict, judge};
use imirror_content::rules::version::{
    VersionOrder, conditional_headers, has_validators, not_modified_confirms_cached_response,
};
use imirror_content::rules::{FileVersion, RequestResponseTimes, cross_server, packages};
use imirror_telemetry::Telemetry;
use imirror_upstream::UpstreamResponse;

use super::mirror_client::{MirrorClient, MirrorResponse};
use super::mirror_order::MirrorOrder;
use super::request::REVALIDATE_WITH_ORIGIN;
use super::silence::SilenceWatch;
use super::{ActiveDownloads, Download, FetchRequest, NodeHandles};

/// The result of revalidating a copy with upstream.
pub(super) enum Revalidation {
    /// The copy stays in use.
    Done(UpstreamResult),
    /// Upstream has not confirmed a copy that needs it, or no longer has that version. Contains its response and the mirror, if it has sent another version.
    Outdated(Option<Box<(MirrorResponse, Url)>>),
}

/// Why a copy needs revalidation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The client's mirror may have replaced the file. The copy is still better than nothing if that mirror fails.
    Age,
    /// The copy may come from another mirror, so it is the client's file only if a validator confirms that.
    OtherMirror,
}

/// Revalidates a peer's file or a running download with upstream.
pub(super) struct Revalidator {
    downloads: ActiveDownloads,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    mirror_order: Arc<MirrorOrder>,
    silence: Arc<SilenceWatch>,
    mirror_client: Arc<MirrorClient>,
}

impl Revalidator {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        silence: &Arc<SilenceWatch>,
        mirror_client: &Arc<MirrorClient>,
    ) -> Arc<Self> {
        Arc::new(Self {
            downloads: node.downloads.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
            mirror_order: mirror_order.clone(),
            silence: silence.clone(),
            mirror_client: mirror_client.clone(),
        })
    }

    /// Returns whether `fetch` can be served from the running `download`. If not, the download continues only for its
    /// present readers, so that another one can take its key.
    pub(super) async fn join_unless_outdated(&self, fetch: &FetchRequest, download: &Arc<Download>) -> bool {
        let is_usable = match judge(&fetch.needed, download.facts()) {
            Verdict::Serve(_) => true,
            Verdict::Revalidate => matches!(self.revalidate_download(fetch, download).await, Revalidation::Done(_)),
            Verdict::Verify(_) | Verdict::Refuse => false,
        };
        if !is_usable {
            self.downloads.retire(download);
        }
        is_usable
    }

    pub(super) async fn revalidate_download(&self, fetch: &FetchRequest, download: &Download) -> Revalidation {
        let revalidation = self.revalidate_copy(fetch, download.facts(), Doubt::Age).await;
        if matches!(revalidation, Revalidation::Done(UpstreamResult::Confirmed)) {
            download.mark_revalidated();
        }
        revalidation
    }

    /// Sends upstream a conditional request for the version of a copy. A date, or else the length, confirms a file that is
    /// still arriving, because every further client would otherwise start another download.
    pub(super) fn revalidate_copy<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        CopyFacts { version: copy, is_arriving, .. }: CopyFacts<'a>,
        doubt: Doubt,
    ) -> BoxFuture<'a, Revalidation> {
        use UpstreamResult::{Confirmed, Unconfirmed};
        let unconfirmed = move || match doubt {
            Doubt::Age => Revalidation::Done(Unconfirmed),
            Doubt::OtherMirror => Revalidation::Outdated(None),
        };
        async move {
            if fetch.sources.iter().all(|source| self.mirror_order.reason_not_to_wait_for(source, fetch).is_some()) {
                return unconfirmed();
            }
            self.telemetry.count_revalidation();
            let can_be_confirmed = is_arriving || fetch.has_reliable_validators(copy);
            let mut conditional = fetch.clone();
            conditional.headers.insert(CACHE_CONTROL, REVALIDATE_WITH_ORIGIN);
            if can_be_confirmed {
                conditional.headers.extend(conditional_headers(copy.headers));
            }
            let requested_at = self.clock.now();
            let response = match doubt {
                Doubt::Age => self.mirror_response_unless_silent(conditional).await,
                Doubt::OtherMirror => self.mirror_client.first_mirror_response(&conditional, &Method::GET).await.ok(),
            };
            let Some((response, source)) = response else { return unconfirmed() };
            let their_version = FileVersion { headers: &response.headers, total: response.body.length(), digest: None };
            let is_same = || {
                if has_validators(copy.headers) {
                    copy.compare(their_version, fetch.is_from_only_server(&source, &response.url)) == VersionOrder::Same
                } else {
                    // Without validators, a package with the same name and length counts as unchanged.
                    doubt == Doubt::Age
                        && cross_server::server_sends_no_validators(copy.headers)
                        && (is_arriving || fetch.is_unlikely_to_change(copy))
                        && their_version.total == copy.total
                }
            };
            match response.status {
                StatusCode::NOT_MODIFIED if not_modified_confirms_cached_response(copy.headers, &response.headers) => {
                    Revalidation::Done(Confirmed)
                }
                StatusCode::OK if can_be_confirmed && is_same() => Revalidation::Done(Confirmed),
                StatusCode::TOO_MANY_REQUESTS => unconfirmed(),
                StatusCode::OK if packages::has_html_content_type(&response.headers) && !source.is_https() => {
                    unconfirmed()
                }
                StatusCode::OK => {
                    let exchange = RequestResponseTimes { requested_at, responded_at: self.clock.now() };
                    Revalidation::Outdated(Some(Box::new((
                        MirrorResponse { response, partial: None, exchange },
                        source,
                    ))))
                }
                _ => Revalidation::Outdated(None),
            }
        }
        .boxed()
    }

    /// Requests `fetch` from its mirrors. Returns `None` if they fail or stay silent.
    async fn mirror_response_unless_silent(&self, fetch: FetchRequest) -> Option<(UpstreamResponse, Url)> {
        let client = self.mirror_client.clone();
        let own_fetch = fetch.clone();
        let request = async move { client.first_mirror_response(&own_fetch, &Method::GET).await }.boxed();
        self.silence.await_or_detach(&fetch, request).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use imirror_base::os::clock::{Clock, Timestamp};
    use imirror_content::family::classify_url;
    use imirror_content::rules::FetchPurpose;

    use super::*;
    use crate::FetchComponents;
    use crate::fixtures::handles_caching_in;

    #[tokio::test(start_paused = true)]
    async fn silent_mirror_is_marked_as_down_although_no_client_waits_for_the_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let node = handles_caching_in(&dir, &Clock::manual(Timestamp(1_000_000_000_000)));
        let FetchComponents { planner, revalidator, .. } = FetchComponents::new(&node);
        let mirror = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = |name| Url::parse(&format!("http://{}/{name}_1_all.deb", mirror.local_addr().unwrap())).unwrap();
        for url in [url("a"), url("b")] {
            let resolved = node.repos.resolve(&url);
            let expected = classify_url(&url).expected_content();
            let fetch = planner.new_fetch(resolved, expected, FetchPurpose::Client);
            assert!(revalidator.mirror_response_unless_silent(fetch).await.is_none());
        }
        assert!(node.upstream.host_health.known_outage_error(&url("c")).is_none());
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(node.upstream.host_health.known_outage_error(&url("c")).unwrap().cause_label(), "no-answer");
    }
}
