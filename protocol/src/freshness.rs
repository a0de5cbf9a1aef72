//! Site-wide revalidation. One node checks with upstream whether a cached response is current, and reports the result
//! to the node that coordinates that response's key. The coordinator shares the result with the other nodes.
//!
//! Each node measures ages on its own clock, from the moment at which the request was sent upstream, so that a response
//! never appears fresher than it is.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::identity::{Key, NodeId, ObjectVersion};
use crate::leases::LeaseContext;
use crate::message::{FreshnessResponse, Message};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::rendezvous::coordinator_for_key;
use crate::time::Instant;

/// Timeout for the first response to a freshness query, in which a node asks a key's coordinator whether another node
/// has recently revalidated the key.
const PEER_FRESHNESS_QUERY_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a node waits for another node's revalidation before it contacts upstream itself. The other node may have
/// lost its uplink. This timeout must leave time for a revalidation within the five seconds after which the waiting
/// client is served stale metadata.
const PEER_REVALIDATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of keys for which a node remembers revalidation results, and also the maximum number of its
/// pending freshness queries.
const TRACKED_REVALIDATIONS_MAX: usize = 16 * 1024;
/// One node (the coordinator) collects the revalidation results for each object, so that other nodes need not contact
/// upstream again. This is how long it keeps an object's last result.
const REVALIDATION_RESULT_TTL: Duration = Duration::from_secs(600);
/// The maximum number of nodes that wait for one revalidation. Further nodes contact upstream themselves.
const WAITERS_PER_REVALIDATION_MAX: usize = 256;

/// The state of site-wide revalidation: this node's unanswered freshness queries, and the revalidation results for the
/// keys that this node coordinates.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedRevalidations {
    /// For each key with an unanswered freshness query, the node that was queried and the deadline for its response.
    /// The queried node can be this node.
    pending: BTreeMap<Key, (NodeId, Instant)>,
    states: BTreeMap<Key, RevalidationState>,
}

#[derive(Clone, Debug, Default)]
struct RevalidationState {
    last_result: Option<(ObjectVersion, Instant, NodeId)>,
    /// The node that is revalidating, and the deadline for its result.
    revalidator: Option<(NodeId, Instant)>,
    waiting: Vec<NodeId>,
}

impl SharedRevalidations {
    /// Asks the node that coordinates `key` whether any node has revalidated `key` with upstream within `age`.
    pub(crate) fn query_freshness(&mut self, context: &LeaseContext<'_>, key: Key, age: Duration, out: &mut Outbox) {
        if self.pending.len() >= TRACKED_REVALIDATIONS_MAX {
            out.push(Output::Revalidate(key));
            return;
        }
        match coordinator_for_key(key, context.coordinators.iter().copied()) {
            Some(coordinator) if coordinator != context.own => {
                // The round-trip estimate can be many seconds after a network fault, but a client is waiting.
                let deadline = context.response_deadline_for(coordinator, PEER_FRESHNESS_QUERY_TIMEOUT);
                self.pending.insert(key, (coordinator, deadline.min(context.now + PEER_REVALIDATION_TIMEOUT)));
                out.send(coordinator, Message::FreshnessQuery(key, millis_rounded_up(age)));
            }
            _ => {
                let response = self.decide_freshness_response(context.now, context.own, key, age);
                self.apply_freshness_response(context.now, context.own, key, response, out);
            }
        }
    }

    /// Stops waiting for `peer`, which has disconnected, to say whether objects were recently revalidated. The queries
    /// that were sent to it time out at once.
    pub(crate) fn expire_queries_to_peer(&mut self, now: Instant, peer: NodeId) {
        self.pending.values_mut().filter(|(coordinator, _)| *coordinator == peer).for_each(|(_, until)| *until = now);
    }

    /// Responds to a peer that asks whether any node has revalidated `key` within the last `age` milliseconds. This
    /// node is the key's coordinator.
    pub(crate) fn handle_freshness_query(&mut self, now: Instant, from: NodeId, key: Key, age: u32, out: &mut Outbox) {
        let response = self.decide_freshness_response(now, from, key, Duration::from_millis(u64::from(age)));
        out.send(from, Message::Freshness(key, response));
    }

    /// Handles a peer's response to this node's query whether any node has recently revalidated an object with
    /// upstream.
    pub(crate) fn handle_freshness_response(
        &mut self,
        now: Instant,
        from: NodeId,
        key: Key,
        response: FreshnessResponse,
        out: &mut Outbox,
    ) {
        if self.pending.get(&key).is_some_and(|(coordinator, _)| *coordinator == from) {
            self.pending.remove(&key);
            self.apply_freshness_response(now, from, key, response, out);
        }
    }

    /// Reports the result of this node's revalidation to the node that coordinates `key`. `ago` is the time since the
    /// request was sent upstream.
    pub(crate) fn report_revalidation(
        &mut self,
        context: &LeaseContext<'_>,
        key: Key,
        version: Option<ObjectVersion>,
        ago: Duration,
        out: &mut Outbox,
    ) {
        match coordinator_for_key(key, context.coordinators.iter().copied()) {
            Some(coordinator) if coordinator != context.own => {
                out.send(coordinator, Message::Revalidated(key, version, millis_rounded_up(ago)))
            }
            _ => self.handle_revalidation_report(context, context.own, key, version, millis_rounded_up(ago), out),
        }
    }

    /// Records the result of a revalidation that the node `from` started `ago` milliseconds ago, and passes the result
    /// to the waiting nodes. This node is the key's coordinator.
    pub(crate) fn handle_revalidation_report(
        &mut self,
        context: &LeaseContext<'_>,
        from: NodeId,
        key: Key,
        version: Option<ObjectVersion>,
        ago: u32,
        out: &mut Outbox,
    ) {
        let now = context.now;
        if self.states.len() >= TRACKED_REVALIDATIONS_MAX && !self.states.contains_key(&key) {
            return;
        }
        let state = self.states.entry(key).or_default();
        state.revalidator = state.revalidator.filter(|(node, _)| *node != from);
        let waiting = core::mem::take(&mut state.waiting);
        if let Some(version) = version {
            let elapsed = Duration::from_millis(u64::from(ago));
            let requested_at = Instant::from_micros(now.as_micros().saturating_sub(elapsed.as_micros() as u64));
            if state.last_result.is_none_or(|(_, at, _)| at <= requested_at) {
                state.last_result = Some((version, requested_at, from));
            }
        }
        for node in waiting {
            // Send the result to the waiting nodes. If revalidation failed, the first of them tries next and the others
            // keep waiting.
            let response = version.map_or_else(
                || self.decide_freshness_response(now, node, key, Duration::ZERO),
                |version| FreshnessResponse::Known { version, age: ago, by: from },
            );
            if node == context.own {
                self.pending.remove(&key);
                self.apply_freshness_response(now, context.own, key, response, out);
            } else {
                out.send(node, Message::Freshness(key, response));
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.pending.values().map(|(_, until)| *until).min()
    }

    /// Handles the timeouts of this node's queries whether another node has recently revalidated an object. This node
    /// then revalidates each such object with upstream itself.
    pub(crate) fn handle_query_timeouts(&mut self, now: Instant, out: &mut Outbox) {
        let timed_out: Vec<Key> =
            self.pending.iter().filter(|(_, (_, until))| *until <= now).map(|(key, _)| *key).collect();
        for key in timed_out {
            self.pending.remove(&key);
            out.push(Output::Revalidate(key));
        }
    }

    /// Drops the shared revalidation results that are too old to keep. Calling this once per second is enough.
    pub(crate) fn expire_revalidation_results(&mut self, now: Instant) {
        self.states.retain(|_, state| {
            let remembered = state.last_result.is_some_and(|(_, at, _)| now.since(at) < REVALIDATION_RESULT_TTL);
            remembered || state.revalidator.is_some_and(|(_, until)| now < until)
        });
    }

    fn apply_freshness_response(
        &mut self,
        now: Instant,
        coordinator: NodeId,
        key: Key,
        response: FreshnessResponse,
        out: &mut Outbox,
    ) {
        match response {
            FreshnessResponse::Revalidate => out.push(Output::Revalidate(key)),
            FreshnessResponse::Wait => {
                self.pending.insert(key, (coordinator, now + PEER_REVALIDATION_TIMEOUT));
            }
            FreshnessResponse::Known { version, age, by } => {
                out.push(Output::Fresh { key, version, age: Duration::from_millis(u64::from(age)), by });
            }
        }
    }

    fn decide_freshness_response(
        &mut self,
        now: Instant,
        requester: NodeId,
        key: Key,
        age: Duration,
    ) -> FreshnessResponse {
        if self.states.len() >= TRACKED_REVALIDATIONS_MAX && !self.states.contains_key(&key) {
            return FreshnessResponse::Revalidate;
        }
        let state = self.states.entry(key).or_default();
        if let Some((version, at, by)) = state.last_result.filter(|(_, at, _)| now.since(*at) <= age) {
            return FreshnessResponse::Known { version, age: millis_rounded_up(now.since(at)), by };
        }
        let is_other_node_revalidating =
            state.revalidator.is_some_and(|(node, until)| node != requester && now < until);
        if is_other_node_revalidating && state.waiting.len() < WAITERS_PER_REVALIDATION_MAX {
            if !state.waiting.contains(&requester) {
                state.waiting.push(requester);
            }
            return FreshnessResponse::Wait;
        }
        state.revalidator = Some((requester, now + PEER_REVALIDATION_TIMEOUT));
        FreshnessResponse::Revalidate
    }
}

/// Converts the age of a revalidation to milliseconds. It is rounded up, so that a cached response never appears
/// fresher than it is.
fn millis_rounded_up(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response_times::ResponseTimeouts;

    const KEY: Key = Key([9; 16]);
    const VERSION: ObjectVersion = ObjectVersion([4; 16]);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn instant_at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    #[test]
    fn concurrent_queries_share_one_revalidation() {
        let mut coordinator = SharedRevalidations::default();
        let mut out = Outbox::default();
        let coordinators = [node(1)];
        for requester in 2..=5 {
            coordinator.handle_freshness_query(instant_at(0), node(requester), KEY, 1000, &mut out);
        }
        let responses: Vec<_> = out.take_messages().into_iter().map(|(_, message)| message).collect();
        assert_eq!(responses[0], Message::Freshness(KEY, FreshnessResponse::Revalidate));
        assert!(responses[1..].iter().all(|response| *response == Message::Freshness(KEY, FreshnessResponse::Wait)));
        let context = LeaseContext {
            now: instant_at(300),
            own: node(1),
            coordinators: &coordinators,
            response_times: ResponseTimeouts::without_slow_peers(),
        };
        coordinator.handle_revalidation_report(&context, node(2), KEY, Some(VERSION), 250, &mut out);
        let state = Message::Freshness(KEY, FreshnessResponse::Known { version: VERSION, age: 250, by: node(2) });
        assert_eq!(out.take_messages(), [3, 4, 5].map(|requester| (node(requester), state.clone())));
        coordinator.handle_freshness_query(instant_at(500), node(6), KEY, 1000, &mut out);
        assert_eq!(
            out.take_messages()[0].1,
            Message::Freshness(KEY, FreshnessResponse::Known { version: VERSION, age: 450, by: node(2) })
        );
        coordinator.handle_freshness_query(instant_at(1051), node(6), KEY, 1000, &mut out);
        assert_eq!(out.take_messages()[0].1, Message::Freshness(KEY, FreshnessResponse::Revalidate));
    }

    #[test]
    fn failed_revalidation_passes_to_the_next_waiting_node() {
        let mut coordinator = SharedRevalidations::default();
        let mut out = Outbox::default();
        let coordinators = [node(1)];
        (2..=4)
            .for_each(|requester| coordinator.handle_freshness_query(instant_at(0), node(requester), KEY, 0, &mut out));
        out.take_messages();
        coordinator.handle_revalidation_report(
            &LeaseContext {
                now: instant_at(10),
                own: node(1),
                coordinators: &coordinators,
                response_times: ResponseTimeouts::without_slow_peers(),
            },
            node(2),
            KEY,
            None,
            10,
            &mut out,
        );
        let responses: Vec<_> = out.take_messages().into_iter().map(|(_, message)| message).collect();
        assert_eq!(
            responses,
            [Message::Freshness(KEY, FreshnessResponse::Revalidate), Message::Freshness(KEY, FreshnessResponse::Wait)]
        );
    }

    #[test]
    fn node_revalidates_itself_two_seconds_after_a_peer_has_stalled() {
        let mut requester = SharedRevalidations::default();
        let mut out = Outbox::default();
        let context = LeaseContext {
            now: instant_at(0),
            own: node(2),
            coordinators: &[node(1)],
            response_times: ResponseTimeouts::without_slow_peers(),
        };
        requester.query_freshness(&context, KEY, Duration::ZERO, &mut out);
        out.take_messages();
        requester.handle_freshness_response(instant_at(1), node(1), KEY, FreshnessResponse::Wait, &mut out);
        requester.handle_query_timeouts(instant_at(2000), &mut out);
        assert_eq!(out.pop(), None);
        requester.handle_query_timeouts(instant_at(2001), &mut out);
        assert_eq!(out.pop(), Some(Output::Revalidate(KEY)));
    }

    #[test]
    fn silent_coordinator_leads_to_local_revalidation() {
        let mut requester = SharedRevalidations::default();
        let mut out = Outbox::default();
        let coordinators = [node(1)];
        requester.query_freshness(
            &LeaseContext {
                now: instant_at(0),
                own: node(2),
                coordinators: &coordinators,
                response_times: ResponseTimeouts::without_slow_peers(),
            },
            KEY,
            Duration::from_secs(1),
            &mut out,
        );
        assert_eq!(requester.deadline(), Some(instant_at(50)));
        out.take_messages();
        requester.handle_query_timeouts(instant_at(50), &mut out);
        assert_eq!(out.pop(), Some(Output::Revalidate(KEY)));
    }

    #[test]
    fn long_round_trip_to_the_coordinator_delays_a_revalidation_by_at_most_two_seconds() {
        let mut requester = SharedRevalidations::default();
        let mut response_times = ResponseTimeouts::default();
        response_times.record_round_trip(node(1), Duration::from_secs(2), false);
        let context = LeaseContext {
            now: instant_at(0),
            own: node(2),
            coordinators: &[node(1)],
            response_times: &response_times,
        };
        requester.query_freshness(&context, KEY, Duration::ZERO, &mut Outbox::default());
        assert_eq!(requester.deadline(), Some(instant_at(2000)));
    }
}
