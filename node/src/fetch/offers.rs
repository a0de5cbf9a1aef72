//! Revalidates a peer's copy with upstream before any of its bytes are transferred. The node then does not need a copy
//! of its own to serve current content, and the client does not wait for a whole file.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};

use super::mirrors::MirrorResponse;
use super::pending::SERVE_STALE_TIMEOUT;
use super::response::MirrorResults;
use super::{FetchOutcome, FetchRequest, Fetcher};
use crate::cluster::source::PeerOffer;
use crate::family::Class;
use crate::rules::packages::{self, FreshnessState, RequestDirectives};
use crate::rules::version::{
    VersionOrder, conditional_headers, has_reliable_etag, has_validators, not_modified_confirms_cached_response,
};
use crate::rules::{CacheDecision, ExchangeTimes, Version};

/// The result of revalidating a peer's copy with upstream.
pub(super) enum Revalidation {
    /// Upstream still has the version that the peer offers.
    Current,
    /// Upstream did not respond, so the peer's copy is served stale.
    Unconfirmed,
    /// Upstream no longer has the version that the peer offers. Contains the outcome of upstream's response, if that
    /// response was usable.
    Outdated(Option<FetchOutcome>),
}

impl Fetcher {
    /// Returns whether a package that a peer offers must be revalidated before it is served.
    pub(super) fn needs_revalidation(&self, fetch: &FetchRequest, offer: &PeerOffer) -> bool {
        // Content with a known digest needs no revalidation. Neither does a file that the peer is still downloading,
        // because that file is current.
        if fetch.expected.class != Class::Package || fetch.expected.digest().is_some() || offer.object.is_none() {
            return false;
        }
        // A package normally never changes under its name. But this node would not notice a rebuild if it lacks the
        // metadata that the peer has, or if it cannot store metadata.
        let lacks_metadata = offer.metadata.digest.is_some() || self.services().store.is_degraded();
        if !(fetch.expected.may_change() || fetch.force_revalidate || lacks_metadata) {
            return false;
        }
        let freshness = FreshnessState { unconfirmed_for: offer.confirmed_age, immutable: false, lifetime: None };
        let class = if fetch.expected.may_change() { Class::MutableMetadata } else { Class::Package };
        let demand = RequestDirectives { revalidate: fetch.force_revalidate, ..RequestDirectives::default() };
        packages::cache_decision(class, Some(freshness), demand, &self.services().options.freshness)
            != CacheDecision::Serve
    }

    /// Sends upstream a conditional request for a peer's version of the content.
    pub(super) fn revalidate_peer_copy<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        copy: Version<'a>,
    ) -> BoxFuture<'a, Revalidation> {
        async move {
            if fetch.sources.iter().all(|source| self.services().upstreams.outage_fault(source).is_some()) {
                return Revalidation::Unconfirmed;
            }
            self.services().telemetry.count_revalidation();
            let can_be_confirmed =
                fetch.trusts_dates || !fetch.expected.may_change() || has_reliable_etag(copy.headers);
            let mut conditional = fetch.clone();
            if can_be_confirmed {
                conditional.headers.extend(conditional_headers(copy.headers));
            }
            let requested_at = self.services().clock.now();
            let request =
                tokio::time::timeout(SERVE_STALE_TIMEOUT, self.first_mirror_response(&conditional, &Method::GET));
            let Ok(Ok((response, source))) = request.await else { return Revalidation::Unconfirmed };
            let theirs = Version { headers: &response.headers, total: response.body.length(), digest: None };
            let is_same = || match has_validators(copy.headers) {
                true => copy.compare(theirs, response.url == source && fetch.sources.len() == 1) == VersionOrder::Same,
                // Without validators, a package with the same name and length counts as unchanged.
                false => !fetch.expected.may_change() && theirs.total == copy.total,
            };
            match response.status {
                StatusCode::NOT_MODIFIED if not_modified_confirms_cached_response(copy.headers, &response.headers) => {
                    Revalidation::Current
                }
                StatusCode::OK if can_be_confirmed && is_same() => Revalidation::Current,
                StatusCode::TOO_MANY_REQUESTS => Revalidation::Unconfirmed,
                StatusCode::OK if packages::has_html_content_type(&response.headers) && !source.is_https() => {
                    Revalidation::Unconfirmed
                }
                StatusCode::OK => {
                    let exchange = ExchangeTimes { requested_at, responded_at: self.services().clock.now() };
                    let received = MirrorResponse { response, partial: None, exchange };
                    Revalidation::Outdated(
                        self.evaluate_response(fetch, &source, received, &mut MirrorResults::default()).await,
                    )
                }
                _ => Revalidation::Outdated(None),
            }
        }
        .boxed()
    }
}
