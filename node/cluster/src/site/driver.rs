//! Runs the cluster state machine (`imirror_protocol::Cluster`), which performs no I/O itself. This module passes
//! network and timer events to the state machine, and performs the actions that it requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use imirror_base::os::tasks;
use imirror_content::KeyHash;
use imirror_protocol::{Input, Key, NodeId, Output, PeerFault};
use tokio::sync::mpsc;

use super::leases::DownloadLeaseResponse;
use super::warnings::PeerWarning;
use super::{PeerPurgeRequest, PurgeResult, Site, SiteCallbacks, SiteInner, SiteState};

/// The maximum number of nodes remembered as having announced their shutdown.
const REMEMBERED_NODE_SHUTDOWNS_MAX: usize = 1024;

/// Returns a peer's name, or its ID while the name is unknown.
fn name_for_log(state: &SiteState, peer: NodeId) -> String {
    state.cluster.name_of(peer).map_or_else(|| peer.to_string(), super::sanitise_node_name)
}

/// Slow work that the cluster state machine has requested and that runs in its own task. The state machine limits the
/// number of concurrent jobs.
pub(super) enum BackgroundJob {
    Dial(SocketAddr),
    Probe(NodeId),
    Copy { key: Key, from: NodeId },
    Purge { id: u64, request: PeerPurgeRequest },
}

impl Site {
    pub(super) async fn run_state_machine(
        self,
        mut jobs: mpsc::UnboundedReceiver<BackgroundJob>,
        callbacks: Arc<dyn SiteCallbacks>,
    ) {
        loop {
            let deadline = {
                let mut state = self.0.lock_state();
                state.next_deadline = state.cluster.poll_deadline();
                state.next_deadline
            };
            let Some(deadline) = deadline else { return };
            tokio::select! {
                job = jobs.recv() => if let Some(job) = job {
                    self.spawn_background_job(job, callbacks.as_ref());
                },
                () = tokio::time::sleep_until(self.0.started_at + Duration::from_micros(deadline.as_micros())) => {
                    self.flush_request_counts();
                    self.0.feed_state_machine(Input::Tick);
                }
                () = self.0.deadline_changed.notified() => {}
            }
        }
    }

    fn spawn_background_job(&self, job: BackgroundJob, callbacks: &dyn SiteCallbacks) {
        let site = self.clone();
        match job {
            BackgroundJob::Dial(address) => {
                drop(tasks::spawn("connect to a peer", async move { site.connect_to_peer(address).await }))
            }
            BackgroundJob::Probe(peer) => {
                drop(tasks::spawn("probe a link", async move { site.probe_link_speed(peer).await }))
            }
            BackgroundJob::Copy { key, from } => {
                let copied = callbacks.copy_from_peer(KeyHash(key.0), from);
                tasks::spawn("copy from a peer", async move {
                    let done = copied.await;
                    site.0.feed_state_machine(Input::Copied { key, done });
                });
            }
            BackgroundJob::Purge { id, request } => {
                let purging = callbacks.purge(request);
                tasks::spawn("apply a purge", async move {
                    let result =
                        purging.await.map_or(Input::PurgeFailed { id }, |objects| Input::Purged { id, objects });
                    site.0.feed_state_machine(result);
                });
            }
        }
    }
}

impl SiteInner {
    /// Passes `input` to the cluster state machine and carries out the resulting outputs.
    pub(super) fn feed_state_machine(&self, input: Input) {
        let mut state = self.lock_state();
        state.cluster.handle(self.now(), input);
        while let Some(output) = state.cluster.poll_output() {
            self.execute_state_machine_output(&mut state, output);
        }
        let deadline = state.cluster.poll_deadline();
        // Wake the task that runs the state machine's timers if the deadline has moved earlier. Also wake the task if
        // there is no deadline, so that it exits after the node has left the site.
        if deadline.is_none() || deadline < state.next_deadline {
            state.next_deadline = deadline;
            self.deadline_changed.notify_one();
        }
    }

    fn execute_state_machine_output(&self, state: &mut SiteState, output: Output) {
        match output {
            Output::Send { to, frame, lane } => {
                if let Some(link) = state.links.get(&to).and_then(|links| links.last()) {
                    self.counters.frames_sent.fetch_add(1, Ordering::Relaxed);
                    link.send(frame, lane);
                }
            }
            Output::Dial(address) => drop(self.jobs.send(BackgroundJob::Dial(address))),
            Output::Probe(peer) => drop(self.jobs.send(BackgroundJob::Probe(peer))),
            Output::Copy { key, from } => drop(self.jobs.send(BackgroundJob::Copy { key, from })),
            Output::Purge { id, target, cause, age } => {
                drop(self.jobs.send(BackgroundJob::Purge { id, request: PeerPurgeRequest { target, cause, age } }));
            }
            Output::PurgeFinished { id, objects, nodes, silent } => {
                if let Some(sender) = state.pending_purges.remove(&id) {
                    let _ = sender.send(PurgeResult { objects, nodes, silent });
                }
            }
            Output::Disconnect { peer, connection, why } => {
                let link = state.remove_link(peer, connection);
                if let Some(link) = link
                    && why != PeerFault::Spare
                {
                    if why == PeerFault::Version {
                        state.incompatible.insert(peer, (link.remote_ip().to_canonical(), tokio::time::Instant::now()));
                    }
                    link.close(why);
                }
            }
            Output::Assigned { key, assignment } => {
                tracing::debug!(?key, ?assignment, "assigned a place in a relay chain");
                state.update_chain_link(key, |link| link.assignment = Some(assignment));
            }
            Output::InvitedToLead { key, source } => {
                state.update_chain_link(key, |link| link.invitation = Some(source))
            }
            Output::MeasureProgress => state.cluster.handle(self.now(), state.chain_progress()),
            Output::Granted { key, shared } => {
                tracing::debug!(?key, shared, "download lease granted");
                state.respond_to_lease_waiters(key, DownloadLeaseResponse::Granted);
            }
            Output::Follow { key, peer } => {
                tracing::debug!(?key, %peer, "reading the object from a peer instead of upstream");
                state.respond_to_lease_waiters(key, DownloadLeaseResponse::Follow(peer));
            }
            Output::Routed { key, route } => state.respond_to_lease_waiters(key, DownloadLeaseResponse::Routed(route)),
            Output::Revalidate(key) => state.respond_to_revalidation_waiters(key, None),
            Output::Fresh { key, version, age, by } => {
                state.respond_to_revalidation_waiters(key, Some((version, age, by)))
            }
            Output::HandedOver { key, to } => {
                if let Some(sender) = state.pending_handovers.remove(&key) {
                    let _ = sender.send(to);
                }
            }
            Output::MemberUp { peer, address } => {
                tracing::info!(node = %name_for_log(state, peer), address = address.map(tracing::field::display), "a node has joined");
                state.left.remove(&peer);
                self.publish_membership_change(state);
            }
            Output::MemberDown(peer) => {
                let node = name_for_log(state, peer);
                if state.left.contains(&peer) || state.cluster.node_network_info(peer).is_workstation {
                    tracing::info!(%node, "a node has left");
                } else {
                    tracing::warn!(%node, "a node has left without announcing a shutdown");
                }
                self.publish_membership_change(state);
            }
            Output::ZonesChanged { zones: 1, .. } => tracing::info!("all nodes of the site are now in one zone"),
            Output::ZonesChanged { zones, own, parent } => {
                let route = parent.map(|parent| format!(" and downloads through zone {parent}")).unwrap_or_default();
                tracing::info!("the site has {zones} zones; this node is in zone {own}{route}");
            }
            Output::Goodbye(peer) => {
                if state.left.len() >= REMEMBERED_NODE_SHUTDOWNS_MAX {
                    state.left.clear();
                }
                state.left.insert(peer);
            }
            Output::Rejoined(_) => tracing::info!("this node has rejoined after its peers marked it as down"),
            Output::DuplicateIdentity { needs_new_key } => {
                // Keep an unhandled request for a new key, in case this node meets several twins in quick succession.
                self.needs_new_key.send_modify(|is_needed| *is_needed |= needs_new_key);
            }
            Output::Misbehaved { peer, why } => {
                self.counters.misbehaved.fetch_add(1, Ordering::Relaxed);
                self.warn_rate_limited(
                    PeerWarning::ProtocolViolation(peer, why),
                    || tracing::warn!(node = %name_for_log(state, peer), "a peer violated the protocol: {why}"),
                );
            }
            other => tracing::debug!(?other, "ignoring an unknown output of the cluster state machine"),
        }
    }

    fn publish_membership_change(&self, state: &SiteState) {
        self.has_no_peers.store(state.cluster.members().len() == 0, Ordering::Relaxed);
        self.changes.send_modify(|changes| *changes += 1);
    }
}
