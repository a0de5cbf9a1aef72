//! Ensures that only one node at a time downloads or revalidates an object upstream. That node holds a temporary
//! permission, called a lease, and the other nodes use its result.

use std::time::Duration;

use imirror_content::KeyHash;
use imirror_protocol::{DownloadRoute, Input, Instant, Key, LeaseRequestDetails, NodeId, ObjectVersion};
use tokio::sync::oneshot;

use super::{Site, SiteState, to_protocol_key};

/// Timeout for requesting a download lease, the permission to be the only node that downloads an object from upstream.
/// After the timeout, this node downloads the object anyway. The cluster state machine normally responds within 400 ms
/// (see [`Input::RequestLease`]).
const LEASE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for requesting the permission to download an object (a download lease) on a node that has just started and
/// may still be connecting to its peers.
const STARTUP_LEASE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_600);

/// Returns the shortest time that a peer is given to respond to a lease request, if an end-to-end test has set it. These
/// tests count downloads, and on a busy machine a node can be without a CPU for longer than the normal timeouts.
pub(super) fn lease_timeout_for_tests() -> Option<Duration> {
    let millis: u16 = std::env::var("TEST_LEASE_TIMEOUT_MS").ok()?.parse().ok()?;
    Some(Duration::from_millis(millis.into()))
}

/// The result of requesting a download lease, the permission to be the only node that downloads an object from
/// upstream.
#[derive(Debug)]
pub enum DownloadLeaseOutcome {
    /// This node downloads the object from upstream.
    Granted(DownloadLease),
    /// This node reads from the given peer, which has the object or is downloading it.
    Follow(NodeId),
    /// This node downloads the object on behalf of other nodes. The route specifies whether it downloads from
    /// upstream or through a peer.
    Routed(DownloadLease, DownloadRoute),
}

/// The cluster state machine's decision on whether this node downloads an object itself or reads it from a peer.
#[derive(Debug, Clone, Copy)]
pub(super) enum DownloadLeaseResponse {
    Granted,
    Follow(NodeId),
    Routed(DownloadRoute),
}

/// The result of asking the other nodes whether one of them has recently revalidated an object with upstream.
#[derive(Debug)]
pub enum RevalidationQueryOutcome {
    /// This node must revalidate with upstream.
    Revalidate(RevalidationLease),
    /// The node `by` revalidated the key at most `age` ago, and upstream reported `version`.
    Known { version: ObjectVersion, age: Duration, by: NodeId },
}

/// The result of another node's revalidation: the version that upstream reported, an upper bound on the time since the
/// revalidation, and the node that revalidated.
pub(super) type RevalidationResult = (ObjectVersion, Duration, NodeId);

impl Site {
    /// Requests the permission to download `key` on behalf of all nodes (a download lease). `broken` is a peer that has
    /// just failed as a source. Normally completes in a fraction of a second.
    pub async fn request_download_lease(
        &self,
        key: &KeyHash,
        broken: Option<NodeId>,
        details: LeaseRequestDetails,
    ) -> DownloadLeaseOutcome {
        let key = to_protocol_key(key);
        let (sender, receiver) = oneshot::channel();
        self.0.lock_state().lease_requests.entry(key).or_default().push(sender);
        self.0.feed_state_machine(Input::RequestLease { key, broken, details });
        if self.0.network.searches_on_demand {
            self.search_for_peers_if_due();
        }
        let has_just_started = self.0.started_at.elapsed() < Duration::from_secs(1);
        let timeout = if has_just_started { STARTUP_LEASE_RESPONSE_TIMEOUT } else { LEASE_RESPONSE_TIMEOUT };
        let timeout = timeout + self.0.lock_state().cluster.extra_lease_response_time();
        let response = tokio::time::timeout(timeout, receiver).await;
        let lease = || DownloadLease { site: self.clone(), key, stored: false, reported_at: self.0.now() };
        match response {
            Ok(Ok(DownloadLeaseResponse::Follow(peer))) => DownloadLeaseOutcome::Follow(peer),
            Ok(Ok(DownloadLeaseResponse::Routed(route))) => DownloadLeaseOutcome::Routed(lease(), route),
            _ => DownloadLeaseOutcome::Granted(lease()),
        }
    }

    /// Checks whether any node has revalidated `key` within `age`, waiting for a revalidation that is in progress.
    /// If there is no result by `deadline`, this node is told to revalidate with upstream itself.
    pub async fn query_peer_revalidation(
        &self,
        key: &KeyHash,
        age: Duration,
        deadline: tokio::time::Instant,
    ) -> RevalidationQueryOutcome {
        let key = to_protocol_key(key);
        let revalidate_locally = || {
            RevalidationQueryOutcome::Revalidate(RevalidationLease {
                site: self.clone(),
                key,
                version: None,
                since: self.0.now(),
            })
        };
        if self.has_no_peers() {
            return revalidate_locally();
        }
        let (sender, receiver) = oneshot::channel();
        self.0.lock_state().freshness_queries.entry(key).or_default().push(sender);
        self.0.feed_state_machine(Input::QueryFreshness { key, age });
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(Ok(Some((version, age, by)))) => RevalidationQueryOutcome::Known { version, age, by },
            _ => revalidate_locally(),
        }
    }
}

impl SiteState {
    pub(super) fn respond_to_lease_waiters(&mut self, key: Key, response: DownloadLeaseResponse) {
        for waiter in self.lease_requests.remove(&key).unwrap_or_default() {
            let _ = waiter.send(response);
        }
    }

    pub(super) fn respond_to_revalidation_waiters(&mut self, key: Key, result: Option<RevalidationResult>) {
        for waiter in self.freshness_queries.remove(&key).unwrap_or_default() {
            let _ = waiter.send(result);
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
    /// When this node last reported to the cluster state machine that the download is making progress.
    reported_at: Instant,
}

impl DownloadLease {
    /// The minimum interval between two reports of download progress. The reports keep the download lease alive, so
    /// that other nodes keep waiting for this download.
    const PROGRESS_REPORT_INTERVAL_MIN: Duration = Duration::from_secs(5);

    /// Renews the download lease because more data has arrived, so that other nodes keep waiting for this download.
    pub fn report_progress(&mut self) {
        let now = self.site.0.now();
        if now.since(self.reported_at) >= Self::PROGRESS_REPORT_INTERVAL_MIN {
            self.reported_at = now;
            self.site.0.feed_state_machine(Input::Progress(self.key));
        }
    }

    /// Releases the download lease and reports that the object is now in the cache.
    pub fn release_as_cached(mut self) {
        self.stored = true;
    }
}

impl Drop for DownloadLease {
    fn drop(&mut self) {
        self.site.0.feed_state_machine(Input::Ended { key: self.key, stored: self.stored });
    }
}

/// The permission to revalidate an object with upstream on behalf of the whole site. Dropping this value reports the
/// result to the other nodes.
#[derive(Debug)]
pub struct RevalidationLease {
    site: Site,
    key: Key,
    version: Option<ObjectVersion>,
    since: Instant,
}

impl RevalidationLease {
    /// Releases the revalidation lease, and tells the other nodes which version of the object upstream returned.
    pub fn release_with_upstream_version(mut self, version: ObjectVersion) {
        self.version = Some(version);
    }
}

impl Drop for RevalidationLease {
    fn drop(&mut self) {
        let ago = self.site.0.now().since(self.since);
        self.site.0.feed_state_machine(Input::Revalidated { key: self.key, version: self.version, ago });
    }
}
