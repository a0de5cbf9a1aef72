//! Keeps track of which node to use. [`crate::nodes`] finds a node; this module decides when to search again, and
//! avoids nodes that have failed.
//!
//! A search can overlook a node because this machine is busy. After a search that finds no node, the proxy therefore
//! keeps searching in the background. An overlooked node then costs a few seconds of caching, and a node that is really
//! down delays only the first request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use imirror_common::url::Url;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::failure::FailureKind;
use super::spawn;
use crate::nodes::{Query, Route, Source, choose};

/// The age at which the choice of a node is renewed by a background search. At `CHOICE_EXPIRY_AGE`, the choice is no
/// longer used.
const CHOICE_RENEWAL_AGE: Duration = Duration::from_secs(30);
const CHOICE_EXPIRY_AGE: Duration = Duration::from_secs(300);

/// How long a request waits for the search for a node. A search takes less than two seconds unless this machine is
/// overloaded.
const SEARCH_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// The pause between searches for a node while no node responds. During such an outage, the request that starts a
/// search waits for it for only `OUTAGE_SEARCH_WAIT_TIMEOUT`.
const OUTAGE_SEARCH_INTERVAL: Duration = Duration::from_secs(2);
const OUTAGE_SEARCH_WAIT_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a node is avoided after its first, second and each further failure in a row. A node that has sent wrong
/// content is avoided for the longest of these times.
const NODE_AVOIDANCE_PERIODS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(10), Duration::from_secs(60)];

/// Maximum number of origins for which the chosen node is remembered, and of nodes whose failures are remembered.
const REMEMBERED_ORIGINS_OR_NODES_MAX: usize = 64;

const NO_NODE_MESSAGE: &str = "no node is available";

/// Selects and remembers the node to use for each origin server.
pub(super) struct NodeSelector {
    source: Source,
    state: Mutex<NodeSelectorState>,
    search_ended: Notify,
}

/// The node that was selected for one request. The request reports its success or failure here, so that a failing node
/// is avoided.
pub(super) struct SelectedNode {
    choice: Arc<NodeSelector>,
    address: String,
    since: Instant,
}

impl NodeSelector {
    pub(super) fn new(source: Source) -> Arc<Self> {
        Arc::new(Self { source, state: Mutex::default(), search_ended: Notify::new() })
    }

    /// Returns the node for a download from `origin`, or the reason why the download bypasses the cache.
    pub(super) async fn get(self: &Arc<Self>, origin: Option<&Url>) -> Result<SelectedNode, &'static str> {
        let server = origin.map(|url| format!("{}://{}", url.scheme(), url.authority()));
        let mut deadline = None;
        loop {
            let search_ended = self.search_ended.notified();
            let now = Instant::now();
            let (step, search) = self.state.lock().next_step(&server, now);
            if let Some(query) = search {
                spawn(self.clone().search(query));
            }
            match step {
                Step::Use(address) => return Ok(SelectedNode { choice: self.clone(), address, since: now }),
                Step::Bypass(reason) => return Err(reason),
                Step::Wait(time) => {
                    timeout_at(*deadline.get_or_insert(now + time), search_ended).await.map_err(|_| NO_NODE_MESSAGE)?;
                }
            }
        }
    }

    async fn search(self: Arc<Self>, query: Query) {
        let (source, server) = (self.source.clone(), query.server.clone());
        let choice = tokio::task::spawn_blocking(move || choose(&source, &query)).await;
        let (route, explanation) = choice.map_or((Route::NoNode, Vec::new()), |it| (it.route, it.explanation));
        if self.state.lock().record_search_result(server, route, Instant::now()) {
            tracing::info!("{}", explanation.join(" "));
        }
        self.search_ended.notify_waiters();
    }
}

impl SelectedNode {
    /// Returns the node's `HOST:PORT`.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn report_success(&self) {
        self.choice.state.lock().record_success(&self.address, self.since);
    }

    pub(super) fn report_failure(&self, failure: &FailureKind) {
        let is_wrong_content = *failure == FailureKind::WrongDigest;
        self.choice.state.lock().record_failure(&self.address, self.since, is_wrong_content, Instant::now());
    }
}

/// Whether a request uses a node, bypasses the cache, or waits until a node has been found.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Use(String),
    Bypass(&'static str),
    /// Wait at most this long for the running search for a node.
    Wait(Duration),
}

/// The state from which the node for each request is decided. Its methods do no I/O.
#[derive(Default)]
struct NodeSelectorState {
    /// For each origin server, the time of the choice and the chosen node. The node is `None` if the origin is much
    /// nearer than any node.
    choices: HashMap<Option<String>, (Instant, Option<String>)>,
    is_searching: bool,
    /// The time at which the last search for a node ended, if that search found no node.
    outage: Option<Instant>,
    failures: HashMap<String, NodeFailureRecord>,
}

struct NodeFailureRecord {
    last: Instant,
    /// The index into `NODE_AVOIDANCE_PERIODS`, which rises with each consecutive failure of the node.
    level: usize,
}

impl NodeFailureRecord {
    fn is_node_avoided(&self, now: Instant) -> bool {
        now < self.last + NODE_AVOIDANCE_PERIODS[self.level]
    }
}

impl NodeSelectorState {
    /// Returns the next step for a request to `server`, and the search that the caller must start, if any.
    fn next_step(&mut self, server: &Option<String>, now: Instant) -> (Step, Option<Query>) {
        let choice = self.choices.get(server).filter(|(time, _)| now - *time < CHOICE_EXPIRY_AGE);
        let (step, needs_search) = match (choice, self.outage) {
            (Some((time, node)), _) => {
                let step = node.clone().map_or(Step::Bypass("the origin is nearer than any node"), Step::Use);
                (step, now - *time >= CHOICE_RENEWAL_AGE)
            }
            (None, Some(time)) if self.is_searching || now - time < OUTAGE_SEARCH_INTERVAL => {
                (Step::Bypass(NO_NODE_MESSAGE), false)
            }
            (None, Some(_)) => (Step::Wait(OUTAGE_SEARCH_WAIT_TIMEOUT), true),
            (None, None) => (Step::Wait(SEARCH_WAIT_TIMEOUT), true),
        };
        if !needs_search || std::mem::replace(&mut self.is_searching, true) {
            return (step, None);
        }
        let avoided = self.failures.iter().filter(|(_, record)| record.is_node_avoided(now));
        (step, Some(Query { server: server.clone(), except: avoided.map(|(node, _)| node.clone()).collect() }))
    }

    /// Records the result of a search. Returns whether this result begins or ends a period in which no node responds.
    fn record_search_result(&mut self, server: Option<String>, route: Route, now: Instant) -> bool {
        let was_outage = self.outage.is_some();
        (self.is_searching, self.outage) = (false, (route == Route::NoNode).then_some(now));
        if self.outage.is_some() || self.choices.len() >= REMEMBERED_ORIGINS_OR_NODES_MAX {
            self.choices.clear();
        }
        match route {
            // Do not remember the node that the search found, because the node failed while the search was running.
            Route::Node(node) if self.failures.get(&node).is_some_and(|record| record.is_node_avoided(now)) => {}
            Route::Node(node) => drop(self.choices.insert(server, (now, Some(node)))),
            Route::ServerIsNearer => drop(self.choices.insert(server, (now, None))),
            Route::NoNode => {}
        }
        was_outage != self.outage.is_some()
    }

    /// Records that a request that began at `since` has got its content from `node`.
    fn record_success(&mut self, node: &str, since: Instant) {
        if self.failures.get(node).is_some_and(|record| since > record.last) {
            self.failures.remove(node);
        }
    }

    /// Records that a request to `node` that began at `since` has failed.
    fn record_failure(&mut self, node: &str, since: Instant, is_wrong_content: bool, now: Instant) {
        let level = match self.failures.get(node) {
            _ if is_wrong_content => NODE_AVOIDANCE_PERIODS.len() - 1,
            // Ignore a request that began before the node's last recorded failure, so that concurrent requests count as
            // one failure.
            Some(record) if since <= record.last => return,
            Some(record) => (record.level + 1).min(NODE_AVOIDANCE_PERIODS.len() - 1),
            None => 0,
        };
        if self.failures.len() >= REMEMBERED_ORIGINS_OR_NODES_MAX {
            self.failures.clear();
        }
        self.failures.insert(node.to_owned(), NodeFailureRecord { last: now, level });
        self.choices.retain(|_, (_, chosen)| chosen.as_deref() != Some(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "node.example.org:3142";
    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the next step and, if a search starts, the number of nodes that the search avoids.
    fn step(state: &mut NodeSelectorState, now: Instant) -> (Step, Option<usize>) {
        let (step, search) = state.next_step(&None, now);
        (step, search.map(|query| query.except.len()))
    }

    fn find_node(state: &mut NodeSelectorState, now: Instant) {
        state.record_search_result(None, Route::Node(NODE.into()), now);
    }

    #[test]
    fn requests_share_one_search_and_do_not_wait_for_its_renewal() {
        let (mut state, now) = (NodeSelectorState::default(), Instant::now());
        assert_eq!(step(&mut state, now), (Step::Wait(SEARCH_WAIT_TIMEOUT), Some(0)));
        assert_eq!(step(&mut state, now), (Step::Wait(SEARCH_WAIT_TIMEOUT), None));
        find_node(&mut state, now);
        assert_eq!(step(&mut state, now), (Step::Use(NODE.into()), None));
        assert_eq!(step(&mut state, now + CHOICE_RENEWAL_AGE), (Step::Use(NODE.into()), Some(0)));
        assert_eq!(step(&mut state, now + CHOICE_EXPIRY_AGE).0, Step::Wait(SEARCH_WAIT_TIMEOUT));
    }

    #[test]
    fn node_that_one_search_missed_is_used_again_after_two_seconds() {
        let (mut state, now) = (NodeSelectorState::default(), Instant::now());
        assert!(state.record_search_result(None, Route::NoNode, now));
        assert_eq!(step(&mut state, now + SECOND), (Step::Bypass(NO_NODE_MESSAGE), None));
        let now = now + OUTAGE_SEARCH_INTERVAL;
        assert_eq!(step(&mut state, now), (Step::Wait(OUTAGE_SEARCH_WAIT_TIMEOUT), Some(0)));
        assert_eq!(step(&mut state, now), (Step::Bypass(NO_NODE_MESSAGE), None));
        find_node(&mut state, now);
        assert_eq!(step(&mut state, now).0, Step::Use(NODE.into()));
    }

    #[test]
    fn node_is_avoided_longer_with_each_failure_in_a_row() {
        let (mut state, mut now) = (NodeSelectorState::default(), Instant::now());
        for avoidance in [1, 10, 60, 60].map(Duration::from_secs) {
            let since = now;
            now += 5 * SECOND;
            for _concurrent_request in 0..8 {
                state.record_failure(NODE, since, false, now);
            }
            assert!(state.failures[NODE].is_node_avoided(now + avoidance / 2));
            now += avoidance;
            assert!(!state.failures[NODE].is_node_avoided(now));
        }
        state.record_success(NODE, now);
        assert!(state.failures.is_empty());
    }

    #[test]
    fn node_that_sent_wrong_content_is_avoided_for_a_minute() {
        let (mut state, now) = (NodeSelectorState::default(), Instant::now());
        find_node(&mut state, now);
        state.record_failure(NODE, now, true, now + SECOND);
        // The node is still avoided after a success or a search that began before its failure.
        state.record_success(NODE, now);
        find_node(&mut state, now + SECOND);
        assert_eq!(step(&mut state, now + 60 * SECOND), (Step::Wait(SEARCH_WAIT_TIMEOUT), Some(1)));
    }
}
