//! Leases that decide which node downloads or revalidates an object on behalf of the whole site.

use std::time::Duration;

use imirror_protocol::{Input, Instant, Key, LeaseDetails, NodeId, Route, Version};
use tokio::sync::oneshot;

use super::{Site, SiteState, protocol_key};
use crate::content::KeyHash;

/// Timeout for a download lease request, after which the download proceeds anyway. The cluster state machine normally
/// responds within 400 ms (see [`Input::RequestLease`]).
const LEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a download lease request on a node that has just started and may still be connecting to its peers.
const LEASE_TIMEOUT_AT_STARTUP: Duration = Duration::from_millis(1_600);

/// Timeout for asking the other nodes whether one of them has recently revalidated an object. After the timeout, this
/// node revalidates with upstream itself. The timeout includes the time that another node needs to revalidate.
const FRESHNESS_QUERY_TIMEOUT: Duration = Duration::from_millis(5_300);

/// The result of a request for a download lease.
#[derive(Debug)]
pub enum LeaseOutcome {
    /// This node downloads the object from upstream.
    Granted(DownloadLease),
    /// This node reads from the given peer, which has the object or is downloading it.
    Follow(NodeId),
    /// This node holds the download lease, and the `Route` says from which peer or upstream it gets the object.
    Routed(DownloadLease, Route),
}

/// The cluster state machine's response to a download lease request.
#[derive(Debug, Clone, Copy)]
pub(super) enum LeaseResponse {
    Granted,
    Follow(NodeId),
    Routed(Route),
}

/// The result of asking the other nodes whether one of them has recently revalidated an object with upstream.
#[derive(Debug)]
pub enum FreshnessOutcome {
    /// This node must revalidate with upstream.
    Revalidate(RevalidationLease),
    /// The node `by` revalidated the key at most `age` ago, and upstream reported `version`.
    Known { version: Version, age: Duration, by: NodeId },
}

/// The result of another node's revalidation: the version that upstream reported, an upper bound on the time since the
/// revalidation, and the node that revalidated.
pub(super) type RevalidationResult = (Version, Duration, NodeId);

impl Site {
    /// Requests the permission to download `key` on behalf of all nodes (a download lease). `broken` is a peer that has
    /// just failed as a source. Normally completes in a fraction of a second.
    pub async fn request_lease(&self, key: &KeyHash, broken: Option<NodeId>, details: LeaseDetails) -> LeaseOutcome {
        let key = protocol_key(key);
        let (response, answered) = oneshot::channel();
        self.0.lock_state().lease_requests.entry(key).or_default().push(response);
        self.0.handle_input(Input::RequestLease { key, broken, details });
        let is_young = self.0.origin.elapsed() < Duration::from_secs(1);
        let timeout = if is_young { LEASE_TIMEOUT_AT_STARTUP } else { LEASE_TIMEOUT };
        // Allow for four slow responses. The lease request can go to the key's coordinator and then to its backup,
        // first for the zone's lease and again for the site-wide lease.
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

/// The permission to download an object on behalf of the whole site, or of this node's zone. Dropping this value
/// reports the end of the download to the other nodes.
#[derive(Debug)]
pub struct DownloadLease {
    site: Site,
    key: Key,
    stored: bool,
    /// When progress was last reported.
    reported_at: Instant,
}

impl DownloadLease {
    /// The minimum interval between two reports of download progress. The reports keep the download lease alive, so
    /// that other nodes keep waiting for this download.
    const PROGRESS_REPORT_INTERVAL_MIN: Duration = Duration::from_secs(5);

    /// Records that the download has made progress.
    pub fn report_progress(&mut self) {
        let now = self.site.0.now();
        if now.since(self.reported_at) >= Self::PROGRESS_REPORT_INTERVAL_MIN {
            self.reported_at = now;
            self.site.0.handle_input(Input::Progress(self.key));
        }
    }

    /// Releases the download lease and reports that the object is now in the cache.
    pub fn report_stored(mut self) {
        self.stored = true;
    }
}

impl Drop for DownloadLease {
    fn drop(&mut self) {
        self.site.0.handle_input(Input::Ended { key: self.key, stored: self.stored });
    }
}

/// The permission to revalidate an object with upstream on behalf of the whole site. Dropping this value reports the
/// result to the other nodes.
#[derive(Debug)]
pub struct RevalidationLease {
    site: Site,
    key: Key,
    version: Option<Version>,
    since: Instant,
}

impl RevalidationLease {
    /// Releases the revalidation lease, and tells the other nodes which version of the object upstream returned.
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
