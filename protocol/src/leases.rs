//! Download leases, which ensure that only one node downloads an object from upstream while the others read from peers.
//!
//! Each key has one coordinator node. The coordinator grants the key's lease to one node, the lease holder. It assigns
//! every other requester a source in a [`RelayTree`] whose root is the lease holder. The holder renews its lease with
//! both the coordinator and the deputy (the node that is next in line as coordinator), so the deputy knows about the
//! download if the coordinator dies. If a node's source fails, the node repeats its lease request and names the failed
//! source.
//!
//! If the coordinator does not respond, the request goes to the deputy. If the deputy does not respond either, the node
//! falls back to upstream, so a broken site never breaks a download.
//!
//! A node runs one instance of [`DownloadLeases`] for site-wide leases and one for the leases of its zone (see
//! [`LeaseScope`]). The instances differ only in the nodes that can be coordinators.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::identity::{Key, NodeId};
use crate::message::{LEASES_PER_RENEWAL_MAX, LeaseDecision, LeaseScope};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::rendezvous::coordinator_and_deputy;
use crate::response_times::ResponseTimeouts;
use crate::time::Instant;
use crate::wire::BoundedVec;

mod aliases;
mod tree;

use tree::RelayTree;

/// Timeout for the response to a download lease request. The response can be queued behind other traffic on the
/// responding node's link, and giving up too early makes the site download the object twice.
const LEASE_REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// If the timeout of a lease request fires this late, this machine was probably suspended. The timeout is then
/// restarted, because the response may have arrived in the meantime.
const SUSPEND_TIMER_LAG_MIN: Duration = Duration::from_millis(100);
/// After a node has failed to respond to a download lease request, lease requests go to other nodes for this long.
const UNRESPONSIVE_NODE_SKIP_PERIOD: Duration = Duration::from_secs(1);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// A node's permission to download an object on behalf of the other nodes (its download lease) expires if the node does
/// not renew it within this time.
const LEASE_TTL: Duration = Duration::from_secs(2);
/// If a download on behalf of the other nodes makes no progress for this long, the node stops renewing its download
/// lease, so that another node can take over.
const DOWNLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the node that granted a download lease remembers the finished download. During this time it directs
/// requesters to the node that has the object, until gossip has told all nodes.
pub(crate) const FINISHED_DOWNLOAD_RECORD_TTL: Duration = Duration::from_secs(10);
/// The maximum number of downloads for which a node tracks the leases that it has granted, and also the maximum number
/// of its own pending lease requests. Further lease requests are granted without being tracked.
const TRACKED_DOWNLOADS_MAX: usize = 16 * 1024;

/// The current time and the state of the site, as needed for decisions about download leases and revalidations.
pub(crate) struct LeaseContext<'a> {
    pub(crate) now: Instant,
    pub(crate) own: NodeId,
    /// The nodes that can grant download leases: the live, connected members, and this node unless it is draining.
    pub(crate) coordinators: &'a [NodeId],
    pub(crate) response_times: &'a ResponseTimeouts,
}

/// The download leases that this node has requested, holds, or has granted to other nodes. A lease permits one node to
/// download an object while the others read the object from that node.
#[derive(Clone, Debug)]
pub(crate) struct DownloadLeases {
    scope: LeaseScope,
    pending: BTreeMap<Key, PendingLeaseRequest>,
    /// The download leases that this node holds, each with the time at which its download last made progress.
    leases: BTreeMap<Key, Instant>,
    /// Maps the cache key of a file's digest to the cache key of its URL. This node holds the download lease under both
    /// keys, so that nodes that know only the URL also find the download.
    aliases: BTreeMap<Key, Key>,
    renew_at: Instant,
    downloads: BTreeMap<Key, LeasedDownload>,
    unresponsive_until: BTreeMap<NodeId, Instant>,
}

#[derive(Clone, Debug)]
struct PendingLeaseRequest {
    broken: Option<NodeId>,
    /// A peer that probably has the object.
    holder: Option<NodeId>,
    /// The node that was asked to grant the download lease. If that node does not respond, the request goes to its
    /// backup, `deputy`.
    coordinator: NodeId,
    deputy: Option<NodeId>,
    until: Instant,
}

#[derive(Clone, Debug)]
struct LeasedDownload {
    tree: RelayTree,
    /// Whether the first node in `tree`, from which all other nodes read directly or indirectly, already has the
    /// complete object.
    is_complete: bool,
    /// Whether this lease for a URL is only reserved. The node that reserved it has requested a lease for the same
    /// content by digest, and may still be told to read from another node instead of downloading.
    is_provisional: bool,
    until: Instant,
}

impl LeaseContext<'_> {
    /// Returns the deadline for a response from `peer`: `timeout` from now, or later if the link to `peer` is slow.
    pub(crate) fn response_deadline_for(&self, peer: NodeId, timeout: Duration) -> Instant {
        self.now + timeout.max(self.response_times.for_lease_from(peer))
    }

    /// Returns the node that grants download leases for `key` (the coordinator) and its backup (the deputy). Nodes that
    /// were recently unresponsive are skipped.
    fn primary_and_backup_coordinator(
        &self,
        key: Key,
        unresponsive_until: &BTreeMap<NodeId, Instant>,
    ) -> (Option<NodeId>, Option<NodeId>) {
        let is_responsive = |node: &NodeId| unresponsive_until.get(node).is_none_or(|until| *until <= self.now);
        coordinator_and_deputy(key, self.coordinators.iter().copied().filter(is_responsive))
    }
}

impl DownloadLeases {
    pub(crate) fn new(scope: LeaseScope) -> Self {
        Self {
            scope,
            pending: BTreeMap::new(),
            leases: BTreeMap::new(),
            aliases: BTreeMap::new(),
            renew_at: Instant::default(),
            downloads: BTreeMap::new(),
            unresponsive_until: BTreeMap::new(),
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
        let (coordinator, deputy) = context.primary_and_backup_coordinator(key, &self.unresponsive_until);
        match coordinator {
            Some(coordinator) if coordinator == context.own => {
                let decision = self.decide_lease_request(context, context.own, key, broken, holder);
                self.apply_lease_response(context, key, decision, holder, out);
            }
            Some(coordinator) if self.pending.len() < TRACKED_DOWNLOADS_MAX => {
                out.send(coordinator, self.scope.lease_request_message(key, broken));
                self.pending.insert(
                    key,
                    PendingLeaseRequest {
                        broken,
                        holder,
                        coordinator,
                        deputy,
                        until: context.response_deadline_for(coordinator, LEASE_REQUEST_TIMEOUT),
                    },
                );
            }
            _ => out.push(fallback_without_coordinator(key, holder)),
        }
    }

    /// Handles a lost connection to `peer`. Lease requests that were sent to `peer` time out immediately, and other
    /// nodes are no longer told to read from `peer`. If `peer` is still downloading from upstream, it keeps its
    /// download lease.
    pub(crate) fn handle_peer_disconnected(&mut self, now: Instant, peer: NodeId) {
        self.downloads.retain(|_, download| download.tree.root_node() != peer || !download.is_complete);
        let others = self.downloads.values_mut().filter(|download| download.tree.root_node() != peer);
        others.for_each(|download| download.tree.remove(peer));
        self.pending.values_mut().filter(|request| request.coordinator == peer).for_each(|request| request.until = now);
    }

    /// Responds to a peer's request for the download lease for `key`. `holder` is a node that probably has the object.
    pub(crate) fn handle_lease_request(
        &mut self,
        context: &LeaseContext<'_>,
        from: NodeId,
        key: Key,
        broken: Option<NodeId>,
        holder: Option<NodeId>,
        out: &mut Outbox,
    ) {
        let decision = self.decide_lease_request(context, from, key, broken, holder);
        out.send(from, self.scope.lease_response_message(key, decision));
    }

    /// Handles a peer's response to this node's request for a download lease: this node must either download the object
    /// itself or read it from a named peer.
    pub(crate) fn handle_lease_response(
        &mut self,
        context: &LeaseContext<'_>,
        from: NodeId,
        key: Key,
        decision: LeaseDecision,
        out: &mut Outbox,
    ) {
        self.unresponsive_until.remove(&from);
        let is_expected = |request: &PendingLeaseRequest| request.coordinator == from;
        if self.pending.get(&key).is_some_and(is_expected)
            && let Some(request) = self.pending.remove(&key)
        {
            self.apply_lease_response(context, key, decision, request.holder, out);
        }
    }

    /// Renews the download leases of a peer that is downloading `keys`, and registers the leases that this node did not
    /// know.
    pub(crate) fn handle_lease_renewal(&mut self, now: Instant, from: NodeId, keys: &[Key]) {
        for key in keys {
            let Some(download) = self.downloads.get_mut(key) else {
                self.track_leased_download(*key, LeasedDownload::new(from, now));
                continue;
            };
            if download.tree.root_node() == from {
                download.until = now + LEASE_TTL;
                download.is_provisional = false;
            } else if now >= download.until || download.is_provisional {
                *download = LeasedDownload::new(from, now);
            }
        }
    }

    /// Records that the node `from` has finished or abandoned its download of `key`. This node is the key's coordinator
    /// or the coordinator's backup.
    pub(crate) fn record_download_ended(&mut self, now: Instant, from: NodeId, key: Key, stored: bool) {
        if !stored {
            if self.downloads.get(&key).is_some_and(|download| download.tree.root_node() == from) {
                self.downloads.remove(&key);
            }
            return;
        }
        match self.downloads.get_mut(&key).filter(|download| download.tree.root_node() == from) {
            Some(download) => {
                download.is_complete = true;
                download.is_provisional = false;
                download.until = now + FINISHED_DOWNLOAD_RECORD_TTL;
            }
            // Record `from` as the node to read the object from. It has just cached the object, whereas the node that
            // was recorded before may no longer have it.
            None => self.track_leased_download(key, LeasedDownload::completed_by(from, now)),
        }
    }

    /// Records that this node's download of `key` has received more data, so that this node keeps renewing its download
    /// lease.
    pub(crate) fn record_download_progress(&mut self, now: Instant, key: Key) {
        for key in core::iter::once(key).chain(self.aliases.get(&key).copied()) {
            self.leases.entry(key).and_modify(|last| *last = now);
        }
    }

    /// Gives up this node's permission to download `key` on behalf of the other nodes (its download lease), because the
    /// download has ended. `stored` tells whether the object is now in the cache.
    pub(crate) fn release_lease(&mut self, context: &LeaseContext<'_>, key: Key, stored: bool, out: &mut Outbox) {
        self.pending.remove(&key);
        for key in core::iter::once(key).chain(self.aliases.remove(&key)) {
            if self.leases.remove(&key).is_some() {
                self.report_download_ended(context, key, stored, out);
            }
        }
    }

    /// Tells the coordinator of `key` that this node has copied the object, so that the coordinator directs requesters
    /// to this node. In a large site, gossip can take seconds to spread the news, and the node with the original copy
    /// may leave before then.
    pub(crate) fn report_object_copied(&mut self, context: &LeaseContext<'_>, key: Key, out: &mut Outbox) {
        self.report_download_ended(context, key, true, out);
    }

    fn report_download_ended(&mut self, context: &LeaseContext<'_>, key: Key, stored: bool, out: &mut Outbox) {
        let (coordinator, deputy) = context.primary_and_backup_coordinator(key, &self.unresponsive_until);
        for node in coordinator.into_iter().chain(deputy) {
            if node == context.own {
                self.record_download_ended(context.now, context.own, key, stored);
            } else {
                out.send(node, self.scope.download_ended_message(key, stored));
            }
        }
    }

    /// Schedules an immediate renewal of this node's download leases. Call this after a membership change, because
    /// other nodes may now coordinate the keys and must learn of this node's downloads.
    pub(crate) fn schedule_immediate_renewal(&mut self, now: Instant) {
        self.renew_at = self.renew_at.min(now);
    }

    /// Releases the download leases of a member that has left the site, and stops using that member to relay downloads.
    pub(crate) fn remove_departed_member(&mut self, node: NodeId) {
        self.downloads.retain(|_, download| download.tree.root_node() != node);
        self.downloads.values_mut().for_each(|download| download.tree.remove(node));
        self.unresponsive_until.remove(&node);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let next_timeout = self.pending.values().map(|request| request.until).min();
        next_timeout.into_iter().chain((!self.leases.is_empty()).then_some(self.renew_at)).min()
    }

    pub(crate) fn run_due_timers(&mut self, context: &LeaseContext<'_>, out: &mut Outbox) {
        for request in
            self.pending.values_mut().filter(|request| context.now.since(request.until) > SUSPEND_TIMER_LAG_MIN)
        {
            request.until = context.now + LEASE_REQUEST_TIMEOUT;
        }
        let timed_out: Vec<Key> =
            self.pending.iter().filter(|(_, request)| request.until <= context.now).map(|(key, _)| *key).collect();
        for key in timed_out {
            self.handle_lease_request_timeout(context, key, out);
        }
        if !self.leases.is_empty() && self.renew_at <= context.now {
            self.renew_held_leases(context, out);
        }
    }

    /// Drops the expired download leases, and makes previously unresponsive nodes eligible for lease requests again
    /// after `UNRESPONSIVE_NODE_SKIP_PERIOD`. Calling this once per second is enough.
    pub(crate) fn expire_leases(&mut self, now: Instant) {
        self.downloads.retain(|_, download| now < download.until);
        self.unresponsive_until.retain(|_, until| now < *until);
    }

    /// Handles a download lease request that has timed out. The request is sent to the backup coordinator (the deputy).
    /// If the deputy has timed out too, the download proceeds without a coordinator.
    fn handle_lease_request_timeout(&mut self, context: &LeaseContext<'_>, key: Key, out: &mut Outbox) {
        let Some(request) = self.pending.remove(&key) else {
            return;
        };
        self.unresponsive_until.insert(request.coordinator, context.now + UNRESPONSIVE_NODE_SKIP_PERIOD);
        match request.deputy {
            Some(deputy) if deputy == context.own => {
                let decision = self.decide_lease_request(context, context.own, key, request.broken, request.holder);
                self.apply_lease_response(context, key, decision, request.holder, out);
            }
            Some(deputy) => {
                out.send(deputy, self.scope.lease_request_message(key, request.broken));
                self.pending.insert(
                    key,
                    PendingLeaseRequest {
                        coordinator: deputy,
                        deputy: None,
                        until: context.response_deadline_for(deputy, LEASE_REQUEST_TIMEOUT),
                        ..request
                    },
                );
            }
            None => {
                if request.holder.is_none() {
                    // No node has responded to the request for a download lease, so this node downloads without one. It
                    // still sends lease renewals, so that the node that grants the leases learns of the download as
                    // soon as it is reachable.
                    self.start_holding_lease(context, key, out);
                }
                out.push(fallback_without_coordinator(key, request.holder));
            }
        }
    }

    fn apply_lease_response(
        &mut self,
        context: &LeaseContext<'_>,
        key: Key,
        decision: LeaseDecision,
        holder: Option<NodeId>,
        out: &mut Outbox,
    ) {
        match (decision, holder) {
            (LeaseDecision::Follow(peer), _) if peer != context.own => out.push(Output::Follow { key, peer }),
            // The download lease was granted, but this node knows that `peer` has the object, which the coordinator
            // does not know yet. Read from `peer` instead of upstream. The coordinator will direct other nodes to this
            // node, which relays the data as it arrives.
            (_, Some(peer)) => out.push(Output::Follow { key, peer }),
            _ => {
                self.start_holding_lease(context, key, out);
                out.push(Output::Granted { key, shared: true });
            }
        }
    }

    /// Records that this node holds the download lease for `key`, and notifies the key's coordinator and its backup.
    fn start_holding_lease(&mut self, context: &LeaseContext<'_>, key: Key, out: &mut Outbox) {
        if self.leases.len() >= TRACKED_DOWNLOADS_MAX {
            return;
        }
        if self.leases.is_empty() {
            self.renew_at = context.now + LEASE_RENEWAL_INTERVAL;
        }
        self.leases.insert(key, context.now);
        let (coordinator, deputy) = context.primary_and_backup_coordinator(key, &self.unresponsive_until);
        self.send_lease_renewals(context, coordinator.into_iter().chain(deputy).map(|node| (node, key)), out);
    }

    fn renew_held_leases(&mut self, context: &LeaseContext<'_>, out: &mut Outbox) {
        self.renew_at = context.now + LEASE_RENEWAL_INTERVAL;
        self.leases.retain(|_, last| context.now.since(*last) < DOWNLOAD_STALL_TIMEOUT);
        let mut renewals = Vec::new();
        for key in self.leases.keys() {
            let (coordinator, deputy) = context.primary_and_backup_coordinator(*key, &self.unresponsive_until);
            renewals.extend(coordinator.into_iter().chain(deputy).map(|node| (node, *key)));
        }
        self.send_lease_renewals(context, renewals, out);
    }

    fn send_lease_renewals(
        &mut self,
        context: &LeaseContext<'_>,
        keys: impl IntoIterator<Item = (NodeId, Key)>,
        out: &mut Outbox,
    ) {
        let mut keys_by_node: BTreeMap<NodeId, Vec<Key>> = BTreeMap::new();
        for (node, key) in keys {
            keys_by_node.entry(node).or_default().push(key);
        }
        for (node, keys) in keys_by_node {
            if node == context.own {
                self.handle_lease_renewal(context.now, context.own, &keys);
                continue;
            }
            for chunk in keys.chunks(LEASES_PER_RENEWAL_MAX) {
                out.send(node, self.scope.lease_renewal_message(BoundedVec::truncated(chunk.iter().copied())));
            }
        }
    }

    /// Decides whether `requester` gets the download lease for `key` or must read from another node. `holder` is a node
    /// that probably has the object.
    fn decide_lease_request(
        &mut self,
        context: &LeaseContext<'_>,
        requester: NodeId,
        key: Key,
        broken: Option<NodeId>,
        holder: Option<NodeId>,
    ) -> LeaseDecision {
        let now = context.now;
        if self.downloads.get(&key).is_some_and(|download| download.until <= now) {
            self.downloads.remove(&key);
        }
        // Direct the requester to a node that probably has the object, unless one of the requester's sources has just
        // failed. The next node might not have the object either.
        if let Some(holder) = holder
            && broken.is_none()
            && !self.downloads.contains_key(&key)
        {
            self.track_leased_download(key, LeasedDownload::completed_by(holder, now));
        }
        match self.downloads.get_mut(&key) {
            Some(LeasedDownload { tree, .. }) if tree.root_node() != requester && Some(tree.root_node()) != broken => {
                if let Some(broken) = broken {
                    tree.remove(broken);
                }
                LeaseDecision::Follow(tree.assign_relay_source(requester))
            }
            _ => {
                self.track_leased_download(key, LeasedDownload::new(requester, now));
                LeaseDecision::Granted
            }
        }
    }

    fn track_leased_download(&mut self, key: Key, download: LeasedDownload) {
        if self.downloads.len() < TRACKED_DOWNLOADS_MAX || self.downloads.contains_key(&key) {
            self.downloads.insert(key, download);
        }
    }
}

/// Returns the result of a download lease request to which no node has responded: read from `holder` if there is one,
/// otherwise download from upstream.
fn fallback_without_coordinator(key: Key, holder: Option<NodeId>) -> Output {
    holder.map_or(Output::Granted { key, shared: false }, |peer| Output::Follow { key, peer })
}

impl LeasedDownload {
    fn new(downloader: NodeId, now: Instant) -> Self {
        Self { tree: RelayTree::new(downloader), is_complete: false, is_provisional: false, until: now + LEASE_TTL }
    }

    fn completed_by(holder: NodeId, now: Instant) -> Self {
        Self {
            tree: RelayTree::new(holder),
            is_complete: true,
            is_provisional: false,
            until: now + FINISHED_DOWNLOAD_RECORD_TTL,
        }
    }
}

#[cfg(test)]
mod tests;
