//! Leases that decide which node downloads or revalidates an object on behalf of the whole site.

use std::time::Duration;

use imirror_protocol::{Input, Instant, Key, LeaseDetails, NodeId, Route, Version};
use tokio::sync::oneshot;

use super::{Site, SiteState, protocol_key};
use crate::content::KeyHash;

/// Timeout for a lease request, after which the download proceeds anyway. The state machine normally responds within
/// 400 ms (see [`Input::RequestLease`]).
const LEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a lease request on a node that has just started and may still be connecting to its peers.
const LEASE_TIMEOUT_AT_STARTUP: Duration = Duration::from_millis(1_600);

/// Timeout for [`Input::QueryFreshness`], after which this node revalidates with upstream itself. The timeout includes
/// the time that another node needs to revalidate.
const FRESHNESS_QUERY_TIMEOUT: Duration = Duration::from_millis(5_300);

/// The result of a request for a download lease.
#[derive(Debug)]
pub enum LeaseOutcome {
    /// This node downloads the object from upstream.
    Granted(DownloadLease),
    /// This node reads from the given peer, which has the object or is downloading it.
    Follow(NodeId),
    /// This node holds the lease, and gets the object by this route.
    Routed(DownloadLease, Route),
}

/// The state machine's response to a lease request.
#[derive(Debug, Clone, Copy)]
pub(super) enum LeaseResponse {
    Granted,
    Follow(NodeId),
    Routed(Route),
}

/// The result of a freshness query.
#[derive(Debug)]
pub enum FreshnessOutcome {
    /// This node must revalidate with upstream.
    Revalidate(RevalidationLease),
    /// The node `by` revalidated the key at most `age` ago, and upstream reported `version`.
    Known { version: Version, age: Duration, by: NodeId },
}

/// A revalidation result: the version that upstream reported, the longest time that can have passed since then, and the
/// node that revalidated.
pub(super) type RevalidationResult = (Version, Duration, NodeId);

impl Site {
    /// Requests a download lease for `key`. `broken` is a source that has just failed. Normally completes in a fraction
    /// of a second.
    pub async fn request_lease(&self, key: &KeyHash, broken: Option<NodeId>, details: LeaseDetails) -> LeaseOutcome {
        let key = protocol_key(key);
        let (response, answered) = oneshot::channel();
        self.0.lock_state().lease_requests.entry(key).or_default().push(response);
        self.0.handle_input(Input::RequestLease { key, broken, details });
        let is_young = self.0.origin.elapsed() < Duration::from_secs(1);
        let timeout = if is_young { LEASE_TIMEOUT_AT_STARTUP } else { LEASE_TIMEOUT };
        // The request can wait for a coordinator and a deputy, first in the zone and then in the site.
        let timeout = timeout + 4 * self.0.lock_state().cluster.longest_response_time();
        let response = tokio::time::timeout(timeout, answered).await;
        let lease = || DownloadLease { site: self.clone(), key, stored: false, reported_at: self.0.now() };
        match response {
            Ok(Ok(LeaseResponse::Follow(peer))) => LeaseOutcome::Follow(peer),
            Ok(Ok(LeaseResponse::Routed(route))) => LeaseOutcome::Routed(lease(), route),
            _ => LeaseOutcome::Granted(lease()),
        }
    }

    /// Checks whether any node has revalidated `key` within `age`, waiting for a revalidation that is in progress.
    pub async fn query_freshness(&self, key: &KeyHash, age: Duration) -> FreshnessOutcome {
        let key = protocol_key(key);
        let ask = || {
            FreshnessOutcome::Revalidate(RevalidationLease {
                site: self.clone(),
                key,
                version: None,
                since: self.0.now(),
            })
        };
        if self.is_alone() {
            return ask();
        }
        let (response, answered) = oneshot::channel();
        self.0.lock_state().freshness_queries.entry(key).or_default().push(response);
        self.0.handle_input(Input::QueryFreshness { key, age });
        match tokio::time::timeout(FRESHNESS_QUERY_TIMEOUT, answered).await {
            Ok(Ok(Some((version, age, by)))) => FreshnessOutcome::Known { version, age, by },
            _ => ask(),
        }
    }
}

impl SiteState {
    pub(super) fn resolve_lease_requests(&mut self, key: Key, response: LeaseResponse) {
        for waiter in self.lease_requests.remove(&key).unwrap_or_default() {
            let _ = waiter.send(response);
        }
    }

    pub(super) fn resolve_freshness_queries(&mut self, key: Key, known: Option<RevalidationResult>) {
        for asked in self.freshness_queries.remove(&key).unwrap_or_default() {
            let _ = asked.send(known);
        }
    }
}

/// The lease to download an object for the whole site, or for this node's zone. Dropping it reports the end of the
/// download.
#[derive(Debug)]
pub struct DownloadLease {
    site: Site,
    key: Key,
    stored: bool,
    /// When progress was last reported.
    reported_at: Instant,
}

impl DownloadLease {
    /// The minimum interval between progress reports, which keep the lease alive for waiting nodes.
    const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

    /// Records that the download has made progress.
    pub fn report_progress(&mut self) {
        let now = self.site.0.now();
        if now.since(self.reported_at) >= Self::PROGRESS_INTERVAL {
            self.reported_at = now;
            self.site.0.handle_input(Input::Progress(self.key));
        }
    }

    /// Releases the lease and reports that the object is now in the cache.
    pub fn report_stored(mut self) {
        self.stored = true;
    }
}

impl Drop for DownloadLease {
    fn drop(&mut self) {
        self.site.0.handle_input(Input::Ended { key: self.key, stored: self.stored });
    }
}

/// The lease to revalidate a key for the whole site. Dropping it reports the result to the other nodes.
#[derive(Debug)]
pub struct RevalidationLease {
    site: Site,
    key: Key,
    version: Option<Version>,
    since: Instant,
}

impl RevalidationLease {
    /// Releases the lease and reports the version that upstream returned.
    pub fn report_version(mut self, version: Version) {
        self.version = Some(version);
    }
}

impl Drop for RevalidationLease {
    fn drop(&mut self) {
        let ago = self.site.0.now().since(self.since);
        self.site.0.handle_input(Input::Revalidated { key: self.key, version: self.version, ago });
    }
}
