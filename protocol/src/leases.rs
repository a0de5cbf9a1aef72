//! Download leases, which ensure that only one node downloads an object from upstream while the others read from peers.
//!
//! The coordinator of a key grants one lease and assigns every other requester a source in the [`RelayTree`] rooted at
//! the lease holder. The holder renews its lease with both the coordinator and the deputy (the node that is next in
//! line as coordinator), so the deputy knows about the download if the coordinator dies. If a node's source fails, the
//! node repeats its request and names that source.
//!
//! If the coordinator does not respond, the request goes to the deputy. If the deputy does not respond either, the node
//! falls back to upstream, so a broken site never breaks a download.
//!
//! A node runs one instance of [`Leases`] for each [`Scope`]. The instances differ only in their coordinators.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::identity::{Key, NodeId};
use crate::message::{KEYS_MAX, LeaseVerdict, Scope};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::rendezvous::coordinator_and_deputy;
use crate::response_times::ResponseTimes;
use crate::time::Instant;
use crate::wire::BoundedVec;

mod aliases;
mod tree;

use tree::RelayTree;

/// Timeout for the coordinator's response. The response can be queued behind other traffic on the coordinator's link,
/// and giving up too early costs the site a duplicate download.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// A timer that fires this late indicates that this machine was suspended. The response may have arrived in the
/// meantime.
const SUSPEND_THRESHOLD: Duration = Duration::from_millis(100);
/// How long an unresponsive coordinator is skipped.
const SKIP_PERIOD: Duration = Duration::from_secs(1);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// A lease expires if it is not renewed within this time.
const LEASE_TTL: Duration = Duration::from_secs(2);
/// A lease is no longer renewed once its download has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a finished download is remembered, so that gossip has time to tell all nodes who has the object.
const FINISHED_RETENTION: Duration = Duration::from_secs(10);
/// The limit on the downloads tracked by a coordinator and on a node's pending lease requests. Further requests are
/// granted without being tracked.
const DOWNLOADS_MAX: usize = 16 * 1024;

/// The time and the state of the site that lease and freshness decisions depend on.
pub(crate) struct LeaseContext<'a> {
    pub(crate) now: Instant,
    pub(crate) own: NodeId,
    /// The nodes that can be coordinators: the live, connected members, and this node unless it is draining.
    pub(crate) coordinators: &'a [NodeId],
    pub(crate) response_times: &'a ResponseTimes,
}

/// This node's pending lease requests, the leases that it holds, and the downloads that it coordinates.
#[derive(Clone, Debug)]
pub(crate) struct Leases {
    scope: Scope,
    pending: BTreeMap<Key, PendingLeaseRequest>,
    /// The leases held, each with the time at which its download last made progress.
    leases: BTreeMap<Key, Instant>,
    /// Maps the key of a digest to the key of the URL that is leased together with it.
    aliases: BTreeMap<Key, Key>,
    renew_at: Instant,
    downloads: BTreeMap<Key, LeasedDownload>,
    silent_until: BTreeMap<NodeId, Instant>,
}

#[derive(Clone, Debug)]
struct PendingLeaseRequest {
    broken: Option<NodeId>,
    /// A peer that probably has the object.
    holder: Option<NodeId>,
    /// The coordinator that received the request. If it does not respond, the request goes to `deputy`.
    coordinator: NodeId,
    deputy: Option<NodeId>,
    until: Instant,
}

#[derive(Clone, Debug)]
struct LeasedDownload {
    tree: RelayTree,
    /// Whether the node at the root of the tree has the complete object.
    is_complete: bool,
    /// Whether the node at the root of the tree has only requested a lease for the content's digest so far, and may end
    /// up reading from another node.
    is_provisional: bool,
    until: Instant,
}

impl LeaseContext<'_> {
    /// Returns the deadline for a response from `peer`: `timeout` from now, or later if the link to `peer` is slow.
    pub(crate) fn deadline_for(&self, peer: NodeId, timeout: Duration) -> Instant {
        self.now + timeout.max(self.response_times.of(peer))
    }

    /// Returns the coordinator and the deputy for `key`, skipping nodes that were recently unresponsive.
    fn coordinators(&self, key: Key, silent: &BTreeMap<NodeId, Instant>) -> (Option<NodeId>, Option<NodeId>) {
        let speaks = |node: &NodeId| silent.get(node).is_none_or(|until| *until <= self.now);
        coordinator_and_deputy(key, self.coordinators.iter().copied().filter(speaks))
    }
}

impl Leases {
    pub(crate) fn new(scope: Scope) -> Self {
        Self {
            scope,
            pending: BTreeMap::new(),
            leases: BTreeMap::new(),
            aliases: BTreeMap::new(),
            renew_at: Instant::default(),
            downloads: BTreeMap::new(),
            silent_until: BTreeMap::new(),
        }
    }

    /// Requests a download lease for `key`. `holder` is a peer that probably has the object, and `broken` is a source
    /// that has just failed.
    pub(crate) fn request_lease(
        &mut self,
        context: &LeaseContext<'_>,
        key: Key,
        broken: Option<NodeId>,
        holder: Option<NodeId>,
        out: &mut Outbox,
    ) {
        let (coordinator, deputy) = context.coordinators(key, &self.silent_until);
        match coordinator {
            Some(coordinator) if coordinator == context.own => {
                let verdict = self.decide(context, context.own, key, broken, holder);
                self.resolve(context, key, verdict, holder, out);
            }
            Some(coordinator) if self.pending.len() < DOWNLOADS_MAX => {
                out.send(coordinator, self.scope.request(key, broken));
                self.pending.insert(
                    key,
                    PendingLeaseRequest {
                        broken,
                        holder,
                        coordinator,
                        deputy,
                        until: context.deadline_for(coordinator, REQUEST_TIMEOUT),
                    },
                );
            }
            _ => out.push(fallback_verdict(key, holder)),
        }
    }

    /// Handles a lost connection. Requests pending at `peer` time out immediately, and `peer` is no longer assigned as
    /// a source. If `peer` is still downloading from upstream, it keeps its lease.
    pub(crate) fn disconnected(&mut self, now: Instant, peer: NodeId) {
        self.downloads.retain(|_, download| download.tree.fetcher() != peer || !download.is_complete);
        let others = self.downloads.values_mut().filter(|download| download.tree.fetcher() != peer);
        others.for_each(|download| download.tree.remove(peer));
        self.pending.values_mut().filter(|asked| asked.coordinator == peer).for_each(|asked| asked.until = now);
    }

    /// Handles a lease request from a peer that regards this node as the coordinator. `holder` is a node that probably
    /// has the object.
    pub(crate) fn handle_request(
        &mut self,
        context: &LeaseContext<'_>,
        from: NodeId,
        key: Key,
        broken: Option<NodeId>,
        holder: Option<NodeId>,
        out: &mut Outbox,
    ) {
        let verdict = self.decide(context, from, key, broken, holder);
        out.send(from, self.scope.verdict(key, verdict));
    }

    /// Handles a coordinator's response to a lease request.
    pub(crate) fn handle_verdict(
        &mut self,
        context: &LeaseContext<'_>,
        from: NodeId,
        key: Key,
        verdict: LeaseVerdict,
        out: &mut Outbox,
    ) {
        self.silent_until.remove(&from);
        let is_expected = |asked: &PendingLeaseRequest| asked.coordinator == from;
        if self.pending.get(&key).is_some_and(is_expected)
            && let Some(asked) = self.pending.remove(&key)
        {
            self.resolve(context, key, verdict, asked.holder, out);
        }
    }

    /// Renews or registers the leases of a peer that is downloading `keys`.
    pub(crate) fn handle_renewal(&mut self, now: Instant, from: NodeId, keys: &[Key]) {
        for key in keys {
            let Some(download) = self.downloads.get_mut(key) else {
                self.add_download(*key, LeasedDownload::new(from, now));
                continue;
            };
            if download.tree.fetcher() == from {
                (download.until, download.is_provisional) = (now + LEASE_TTL, false);
            } else if now >= download.until || download.is_provisional {
                *download = LeasedDownload::new(from, now);
            }
        }
    }

    /// Records, as coordinator or deputy, that the download by `from` has ended.
    pub(crate) fn record_ended(&mut self, now: Instant, from: NodeId, key: Key, stored: bool) {
        if !stored {
            if self.downloads.get(&key).is_some_and(|download| download.tree.fetcher() == from) {
                self.downloads.remove(&key);
            }
            return;
        }
        match self.downloads.get_mut(&key).filter(|download| download.tree.fetcher() == from) {
            Some(download) => {
                (download.is_complete, download.is_provisional) = (true, false);
                download.until = now + FINISHED_RETENTION;
            }
            // `from` certainly has the object, whereas the previously recorded source may no longer have it.
            None => self.add_download(key, LeasedDownload::complete_at(from, now)),
        }
    }

    /// Records progress on one of this node's downloads.
    pub(crate) fn record_progress(&mut self, now: Instant, key: Key) {
        for key in core::iter::once(key).chain(self.aliases.get(&key).copied()) {
            self.leases.entry(key).and_modify(|last| *last = now);
        }
    }

    /// Releases the lease for one of this node's downloads.
    pub(crate) fn end_download(&mut self, context: &LeaseContext<'_>, key: Key, stored: bool, out: &mut Outbox) {
        self.pending.remove(&key);
        for key in core::iter::once(key).chain(self.aliases.remove(&key)) {
            if self.leases.remove(&key).is_some() {
                self.report_ended(context, key, stored, out);
            }
        }
    }

    /// Tells the coordinator that this node has copied `key`, so that requesters are directed here. In a large site,
    /// gossip can take seconds, and the original holder may leave before it completes.
    pub(crate) fn report_copied(&mut self, context: &LeaseContext<'_>, key: Key, out: &mut Outbox) {
        self.report_ended(context, key, true, out);
    }

    fn report_ended(&mut self, context: &LeaseContext<'_>, key: Key, stored: bool, out: &mut Outbox) {
        let (coordinator, deputy) = context.coordinators(key, &self.silent_until);
        for node in coordinator.into_iter().chain(deputy) {
            if node == context.own {
                self.record_ended(context.now, context.own, key, stored);
            } else {
                out.send(node, self.scope.end(key, stored));
            }
        }
    }

    /// Schedules an immediate renewal after a membership change, so that new coordinators learn of this node's
    /// downloads.
    pub(crate) fn coordinators_changed(&mut self, now: Instant) {
        self.renew_at = self.renew_at.min(now);
    }

    /// Releases the leases of a member that is gone, and removes the member from all relay trees.
    pub(crate) fn member_gone(&mut self, node: NodeId) {
        self.downloads.retain(|_, download| download.tree.fetcher() != node);
        self.downloads.values_mut().for_each(|download| download.tree.remove(node));
        self.silent_until.remove(&node);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let asked = self.pending.values().map(|asked| asked.until).min();
        asked.into_iter().chain((!self.leases.is_empty()).then_some(self.renew_at)).min()
    }

    pub(crate) fn advance(&mut self, context: &LeaseContext<'_>, out: &mut Outbox) {
        for asked in self.pending.values_mut().filter(|asked| context.now.since(asked.until) > SUSPEND_THRESHOLD) {
            asked.until = context.now + REQUEST_TIMEOUT;
        }
        let silent: Vec<Key> =
            self.pending.iter().filter(|(_, asked)| asked.until <= context.now).map(|(key, _)| *key).collect();
        for key in silent {
            self.skip_coordinator(context, key, out);
        }
        if !self.leases.is_empty() && self.renew_at <= context.now {
            self.renew(context, out);
        }
    }

    /// Drops the expired leases, and stops skipping coordinators whose `SKIP_PERIOD` is over. Calling this once per
    /// second is enough.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.downloads.retain(|_, download| now < download.until);
        self.silent_until.retain(|_, until| now < *until);
    }

    /// Handles a coordinator timeout: sends the request to the deputy, or proceeds without a coordinator if none is
    /// left.
    fn skip_coordinator(&mut self, context: &LeaseContext<'_>, key: Key, out: &mut Outbox) {
        let Some(asked) = self.pending.remove(&key) else {
            return;
        };
        self.silent_until.insert(asked.coordinator, context.now + SKIP_PERIOD);
        match asked.deputy {
            Some(deputy) if deputy == context.own => {
                let verdict = self.decide(context, context.own, key, asked.broken, asked.holder);
                self.resolve(context, key, verdict, asked.holder, out);
            }
            Some(deputy) => {
                out.send(deputy, self.scope.request(key, asked.broken));
                self.pending.insert(
                    key,
                    PendingLeaseRequest {
                        coordinator: deputy,
                        deputy: None,
                        until: context.deadline_for(deputy, REQUEST_TIMEOUT),
                        ..asked
                    },
                );
            }
            None => {
                if asked.holder.is_none() {
                    // Record a lease anyway, so that a coordinator learns of the download as soon as one is reachable.
                    self.lease(context, key, out);
                }
                out.push(fallback_verdict(key, asked.holder));
            }
        }
    }

    fn resolve(
        &mut self,
        context: &LeaseContext<'_>,
        key: Key,
        verdict: LeaseVerdict,
        holder: Option<NodeId>,
        out: &mut Outbox,
    ) {
        match (verdict, holder) {
            (LeaseVerdict::Follow(peer), _) if peer != context.own => out.push(Output::Follow { key, peer }),
            // The coordinator does not know yet that `peer` has the object. The coordinator will direct other nodes to
            // this node, which relays the data as it arrives.
            (_, Some(peer)) => out.push(Output::Follow { key, peer }),
            _ => {
                self.lease(context, key, out);
                out.push(Output::Granted { key, shared: true });
            }
        }
    }

    /// Records a lease held by this node, and notifies the coordinator and the deputy.
    fn lease(&mut self, context: &LeaseContext<'_>, key: Key, out: &mut Outbox) {
        if self.leases.len() >= DOWNLOADS_MAX {
            return;
        }
        if self.leases.is_empty() {
            self.renew_at = context.now + RENEW_INTERVAL;
        }
        self.leases.insert(key, context.now);
        let (coordinator, deputy) = context.coordinators(key, &self.silent_until);
        self.send_renewals(context, coordinator.into_iter().chain(deputy).map(|node| (node, key)), out);
    }

    fn renew(&mut self, context: &LeaseContext<'_>, out: &mut Outbox) {
        self.renew_at = context.now + RENEW_INTERVAL;
        self.leases.retain(|_, last| context.now.since(*last) < STALL_TIMEOUT);
        let mut tell = Vec::new();
        for key in self.leases.keys() {
            let (coordinator, deputy) = context.coordinators(*key, &self.silent_until);
            tell.extend(coordinator.into_iter().chain(deputy).map(|node| (node, *key)));
        }
        self.send_renewals(context, tell, out);
    }

    fn send_renewals(
        &mut self,
        context: &LeaseContext<'_>,
        keys: impl IntoIterator<Item = (NodeId, Key)>,
        out: &mut Outbox,
    ) {
        let mut lists: BTreeMap<NodeId, Vec<Key>> = BTreeMap::new();
        for (node, key) in keys {
            lists.entry(node).or_default().push(key);
        }
        for (node, keys) in lists {
            if node == context.own {
                self.handle_renewal(context.now, context.own, &keys);
                continue;
            }
            for some in keys.chunks(KEYS_MAX) {
                out.send(node, self.scope.renewal(BoundedVec::truncated(some.iter().copied())));
            }
        }
    }

    /// Decides a lease request from `requester`, as coordinator. `holder` is a node that probably has the object.
    fn decide(
        &mut self,
        context: &LeaseContext<'_>,
        requester: NodeId,
        key: Key,
        broken: Option<NodeId>,
        holder: Option<NodeId>,
    ) -> LeaseVerdict {
        let now = context.now;
        if self.downloads.get(&key).is_some_and(|download| download.until <= now) {
            self.downloads.remove(&key);
        }
        // After a failed source, do not send the requester to another node that may not have the object either.
        if let Some(holder) = holder.filter(|_| broken.is_none() && !self.downloads.contains_key(&key)) {
            self.add_download(key, LeasedDownload::complete_at(holder, now));
        }
        match self.downloads.get_mut(&key) {
            Some(LeasedDownload { tree, .. }) if tree.fetcher() != requester && Some(tree.fetcher()) != broken => {
                broken.into_iter().for_each(|broken| tree.remove(broken));
                LeaseVerdict::Follow(tree.assign_source(requester))
            }
            _ => {
                self.add_download(key, LeasedDownload::new(requester, now));
                LeaseVerdict::Granted
            }
        }
    }

    fn add_download(&mut self, key: Key, download: LeasedDownload) {
        if self.downloads.len() < DOWNLOADS_MAX || self.downloads.contains_key(&key) {
            self.downloads.insert(key, download);
        }
    }
}

/// Returns the fallback when no coordinator responds: read from `holder` if there is one, otherwise from upstream.
fn fallback_verdict(key: Key, holder: Option<NodeId>) -> Output {
    holder.map_or(Output::Granted { key, shared: false }, |peer| Output::Follow { key, peer })
}

impl LeasedDownload {
    fn new(fetcher: NodeId, now: Instant) -> Self {
        Self { tree: RelayTree::new(fetcher), is_complete: false, is_provisional: false, until: now + LEASE_TTL }
    }

    fn complete_at(holder: NodeId, now: Instant) -> Self {
        Self { tree: RelayTree::new(holder), is_complete: true, is_provisional: false, until: now + FINISHED_RETENTION }
    }
}

#[cfg(test)]
mod tests;
