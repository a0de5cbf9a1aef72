//! Revalidates a peer's cached copy of a file with upstream before the copy is transferred. This node can then stream a
//! current file from the peer to the client, without first downloading and caching the whole file.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::CACHE_CONTROL;
use http::{Method, StatusCode};

use super::mirrors::{MirrorResponse, REVALIDATE_WITH_ORIGIN};
use super::offer::AcceptedOffer;
use super::response::MirrorResults;
use super::{FetchRequest, Fetcher, SourceOutcome, Sources};
use crate::content::Url;
use crate::family::ContentClass;
use crate::os::tasks;
use crate::rules::packages::{self, FreshnessState, RequestDirectives};
use crate::rules::version::{
    VersionOrder, conditional_headers, has_reliable_etag, has_validators, not_modified_confirms_cached_response,
};
use crate::rules::{CacheDecision, FileVersion, RequestResponseTimes, cross_server};
use crate::upstream::UpstreamResponse;

/// The result of revalidating a peer's copy with upstream.
pub(super) enum PeerCopyRevalidation {
    /// Upstream still has the version that the peer offers.
    Current,
    /// Upstream did not respond, so the peer's copy is served stale.
    Unconfirmed,
    /// Upstream no longer has the version that the peer offers. Contains the outcome of upstream's response, if that
    /// response was usable.
    Outdated(Option<SourceOutcome>),
}

impl Fetcher {
    /// Returns whether a package that a peer offers must be revalidated before it is served.
    pub(super) fn peer_copy_needs_revalidation(&self, fetch: &FetchRequest, offer: &AcceptedOffer) -> bool {
        // Content with a known digest needs no revalidation. Neither does a file that is still arriving from
        // upstream, because that file is current.
        let Some(unconfirmed_for) = offer.confirmed_age else { return false };
        if fetch.expected.class != ContentClass::Package || fetch.expected.digest().is_some() {
            return false;
        }
        // A package normally never changes under its name, and a rebuild is detected through the repository metadata.
        // This node cannot detect a rebuild if only the peer has that metadata, or if this node's disk cannot store
        // metadata.
        let lacks_metadata = offer.digest.is_some() || self.components().store.has_disk_problem();
        if !(fetch.expected.may_change() || fetch.conditions.force_revalidate || lacks_metadata) {
            return false;
        }
        let freshness = FreshnessState { unconfirmed_for, immutable: false, lifetime: None };
        let class = if fetch.expected.may_change() { ContentClass::MutableMetadata } else { ContentClass::Package };
        let directives =
            RequestDirectives { revalidate: fetch.conditions.force_revalidate, ..RequestDirectives::default() };
        packages::cache_decision(class, Some(freshness), directives, &self.components().options.freshness)
            != CacheDecision::Serve
    }

    /// Sends upstream a conditional request for a peer's version of the content.
    pub(super) fn revalidate_peer_copy<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        sources: &'a Sources,
        copy: FileVersion<'a>,
    ) -> BoxFuture<'a, PeerCopyRevalidation> {
        async move {
            if fetch.sources.iter().all(|source| self.components().upstreams.known_outage_error(source).is_some()) {
                return PeerCopyRevalidation::Unconfirmed;
            }
            self.components().telemetry.count_revalidation();
            let can_be_confirmed =
                fetch.trusts_dates || !fetch.expected.may_change() || has_reliable_etag(copy.headers);
            let mut conditional = fetch.clone();
            conditional.headers.insert(CACHE_CONTROL, REVALIDATE_WITH_ORIGIN);
            if can_be_confirmed {
                conditional.headers.extend(conditional_headers(copy.headers));
            }
            let requested_at = self.components().clock.now();
            let Some((response, source)) = self.mirror_response_unless_silent(conditional).await else {
                return PeerCopyRevalidation::Unconfirmed;
            };
            let their_version = FileVersion { headers: &response.headers, total: response.body.length(), digest: None };
            let is_same = || match has_validators(copy.headers) {
                true => {
                    copy.compare(their_version, fetch.is_from_only_server(&source, &response.url)) == VersionOrder::Same
                }
                // Without validators, a package with the same name and length counts as unchanged.
                false => {
                    cross_server::server_sends_no_validators(copy.headers)
                        && !fetch.expected.may_change()
                        && their_version.total == copy.total
                }
            };
            match response.status {
                StatusCode::NOT_MODIFIED if not_modified_confirms_cached_response(copy.headers, &response.headers) => {
                    PeerCopyRevalidation::Current
                }
                StatusCode::OK if can_be_confirmed && is_same() => PeerCopyRevalidation::Current,
                StatusCode::TOO_MANY_REQUESTS => PeerCopyRevalidation::Unconfirmed,
                StatusCode::OK if packages::has_html_content_type(&response.headers) && !source.is_https() => {
                    PeerCopyRevalidation::Unconfirmed
                }
                StatusCode::OK => {
                    let exchange = RequestResponseTimes { requested_at, responded_at: self.components().clock.now() };
                    let received = MirrorResponse { response, partial: None, exchange };
                    PeerCopyRevalidation::Outdated(
                        self.evaluate_mirror_response(fetch, sources, &source, received, &mut MirrorResults::default())
                            .await,
                    )
                }
                _ => PeerCopyRevalidation::Outdated(None),
            }
        }
        .boxed()
    }

    /// Requests `fetch` from its mirrors. Returns `None` if they fail or stay silent. A request to a silent mirror
    /// continues in the background, because only its timeout can mark the mirror as down, which spares later clients
    /// the wait.
    async fn mirror_response_unless_silent(&self, fetch: FetchRequest) -> Option<(UpstreamResponse, Url)> {
        let (fetcher, requester) = (self.clone(), fetch.requester.clone());
        let limit = self.0.silence_limits.for_file(&fetch.key);
        let mut request = async move { fetcher.first_mirror_response(&fetch, &Method::GET).await }.boxed();
        let result = requester.unless_silent_for(limit, &mut request).await;
        if result.is_none() && !requester.is_queued() {
            tasks::spawn("wait for a silent mirror", request.map(drop));
        }
        result?.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::HeaderMap;

    use super::*;
    use crate::cluster::description::{decode_object_metadata, encode_object_metadata};
    use crate::cluster::source::PeerObjectInfo;
    use crate::family::classify_url;
    use crate::fetch::offer::check_offer;
    use crate::fetch::tests::components_caching_in;
    use crate::os::clock::{Clock, Timestamp};
    use crate::rules::FetchPurpose;
    use crate::store::CachedResponseHead;

    #[tokio::test]
    async fn running_download_of_a_peer_needs_revalidation_only_if_it_copies_a_cached_file() {
        let dir = tempfile::tempdir().unwrap();
        let fetcher = Fetcher::new(components_caching_in(&dir, &Clock::manual(Timestamp(1_000_000_000_000))));
        let url = Url::parse("http://example.org/Packages/a-1-1.x86_64.rpm").unwrap();
        let resolved = fetcher.components().options.repos.resolve(&url);
        let fetch =
            fetcher.components().new_fetch(resolved, classify_url(&url).expected_content(), FetchPurpose::Client);
        let fetch = fetch.forcing_revalidation(true);
        let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
        let description = encode_object_metadata(&url, &head, ContentClass::Package, None).unwrap();
        let needs_revalidation = |confirmed_age| {
            let metadata = decode_object_metadata(&url.key_hash(), &description).unwrap();
            let offer = PeerObjectInfo { metadata, total: Some(5), object: None, confirmed_age };
            fetcher.peer_copy_needs_revalidation(&fetch, &check_offer(&fetch, &fetch.key, &offer).unwrap())
        };
        assert!(!needs_revalidation(Duration::ZERO));
        assert!(needs_revalidation(Duration::from_secs(7 * 24 * 60 * 60)));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_mirror_is_marked_as_down_although_no_client_waits_for_the_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let fetcher = Fetcher::new(components_caching_in(&dir, &Clock::manual(Timestamp(1_000_000_000_000))));
        let (components, mirror) = (fetcher.components(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let url = |name| Url::parse(&format!("http://{}/{name}_1_all.deb", mirror.local_addr().unwrap())).unwrap();
        for url in [url("a"), url("b")] {
            let (resolved, expected) = (components.options.repos.resolve(&url), classify_url(&url).expected_content());
            let fetch = components.new_fetch(resolved, expected, FetchPurpose::Client);
            assert!(fetcher.mirror_response_unless_silent(fetch).await.is_none());
        }
        assert!(components.upstreams.known_outage_error(&url("c")).is_none());
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(components.upstreams.known_outage_error(&url("c")).unwrap().cause_label(), "no-answer");
    }
}
