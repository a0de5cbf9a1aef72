//! Leases that decide which node downloads or revalidates an object on behalf of the whole site.

use std::time::Duration;

use imirror_protocol::{Input, Instant, Key, NodeId, Version};
use tokio::sync::oneshot;

use super::{Site, State, of};
use crate::content::KeyHash;

/// Timeout for a lease request, after which the download proceeds anyway. The state machine normally responds within
/// 400 ms (see [`Input::Claim`]).
const CLAIM_PATIENCE: Duration = Duration::from_millis(500);

/// Timeout for a lease request on a node that has just started and may still be connecting to its peers.
const CLAIM_PATIENCE_YOUNG: Duration = Duration::from_millis(1_600);

/// The equivalent of [`CLAIM_PATIENCE`] for [`Input::Confirm`]. It includes the time that another node needs to
/// revalidate.
const CONFIRM_PATIENCE: Duration = Duration::from_millis(5_300);

/// The result of a request for a download lease.
#[derive(Debug)]
pub enum Claimed {
    /// This node downloads the object from upstream.
    Granted(Grant),
    /// This node reads from the given peer, which has the object or is downloading it.
    Follow(NodeId),
}

/// The result of a freshness query.
#[derive(Debug)]
pub enum Confirmation {
    /// This node must revalidate with upstream.
    Ask(Asking),
    /// The node `by` revalidated the key at most `age` ago, and upstream reported `version`.
    Known { version: Version, age: Duration, by: NodeId },
}

/// A revalidation result: upstream's version, its maximum age, and the node that revalidated.
pub(super) type Known = (Version, Duration, NodeId);

impl Site {
    /// Requests a download lease for `key`. `broken` is a source that has just failed. Normally completes in a fraction
    /// of a second.
    pub async fn claim(&self, key: &KeyHash, broken: Option<NodeId>) -> Claimed {
        let key = of(key);
        let (answer, answered) = oneshot::channel();
        self.0.state().claims.entry(key).or_default().push(answer);
        self.0.feed(Input::Claim { key, broken });
        let is_young = self.0.origin.elapsed() < Duration::from_secs(1);
        let patience = if is_young { CLAIM_PATIENCE_YOUNG } else { CLAIM_PATIENCE };
        match tokio::time::timeout(patience, answered).await {
            Ok(Ok(Some(peer))) => Claimed::Follow(peer),
            _ => Claimed::Granted(Grant { site: self.clone(), key, stored: false, reported_at: self.0.now() }),
        }
    }

    /// Checks whether any node has revalidated `key` within `age`, waiting for a revalidation that is in progress.
    pub async fn confirm(&self, key: &KeyHash, age: Duration) -> Confirmation {
        let key = of(key);
        let ask = || Confirmation::Ask(Asking { site: self.clone(), key, version: None, since: self.0.now() });
        if self.is_alone() {
            return ask();
        }
        let (answer, answered) = oneshot::channel();
        self.0.state().confirmations.entry(key).or_default().push(answer);
        self.0.feed(Input::Confirm { key, age });
        match tokio::time::timeout(CONFIRM_PATIENCE, answered).await {
            Ok(Ok(Some((version, age, by)))) => Confirmation::Known { version, age, by },
            _ => ask(),
        }
    }
}

impl State {
    pub(super) fn answer_claims(&mut self, key: Key, follow: Option<NodeId>) {
        for claim in self.claims.remove(&key).unwrap_or_default() {
            let _ = claim.send(follow);
        }
    }

    pub(super) fn answer_confirmations(&mut self, key: Key, known: Option<Known>) {
        for asked in self.confirmations.remove(&key).unwrap_or_default() {
            let _ = asked.send(known);
        }
    }
}

/// The lease to download an object from upstream for the whole site. Dropping it reports the end of the download.
#[derive(Debug)]
pub struct Grant {
    site: Site,
    key: Key,
    stored: bool,
    /// When progress was last reported.
    reported_at: Instant,
}

impl Grant {
    /// The minimum interval between progress reports, which keep the lease alive for waiting nodes.
    const PROGRESS_EVERY: Duration = Duration::from_secs(5);

    /// Records that the download has made progress.
    pub fn progressed(&mut self) {
        let now = self.site.0.now();
        if now.since(self.reported_at) >= Self::PROGRESS_EVERY {
            self.reported_at = now;
            self.site.0.feed(Input::Progress(self.key));
        }
    }

    /// Releases the lease and reports that the object is now in the cache.
    pub fn stored(mut self) {
        self.stored = true;
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.site.0.feed(Input::Ended { key: self.key, stored: self.stored });
    }
}

/// The lease to revalidate a key for the whole site. Dropping it reports the result to the other nodes.
#[derive(Debug)]
pub struct Asking {
    site: Site,
    key: Key,
    version: Option<Version>,
    since: Instant,
}

impl Asking {
    /// Releases the lease and reports the version that upstream returned.
    pub fn learned(mut self, version: Version) {
        self.version = Some(version);
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        let ago = self.site.0.now().since(self.since);
        self.site.0.feed(Input::Confirmed { key: self.key, version: self.version, ago });
    }
}
