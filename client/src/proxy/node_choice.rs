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

/// The age at which the choice of a node is renewed in the background, and the age at which it is no longer used.
const RENEWAL_AGE: Duration = Duration::from_secs(30);
const EXPIRY_AGE: Duration = Duration::from_secs(300);

/// How long a request waits for a search. A search takes less than two seconds unless this machine is overloaded.
const SEARCH_WAIT: Duration = Duration::from_secs(4);

/// While no node responds: the pause between searches, and how long a request waits for the search that it has started.
const OUTAGE_PAUSE: Duration = Duration::from_secs(2);
const OUTAGE_WAIT: Duration = Duration::from_millis(100);

/// How long a node is avoided after its first, second and each further failure in a row. A node that has sent wrong
/// content is avoided for the longest of these times.
const AVOIDANCE_PERIODS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(10), Duration::from_secs(60)];

/// Maximum number of origins for which the chosen node is remembered, and of nodes whose failures are remembered.
const MAX_ENTRIES: usize = 64;

const NO_NODE: &str = "no node is available";

/// The choice of a node for each origin.
pub(super) struct NodeChoice {
    source: Source,
    state: Mutex<ChoiceState>,
    search_ended: Notify,
}

/// The node for one request, to which the request reports its result.
pub(super) struct NodeLease {
    choice: Arc<NodeChoice>,
    address: String,
    since: Instant,
}

impl NodeChoice {
    pub(super) fn new(source: Source) -> Arc<Self> {
        Arc::new(Self { source, state: Mutex::default(), search_ended: Notify::new() })
    }

    /// Returns the node for a download from `origin`, or the reason why the download bypasses the cache.
    pub(super) async fn get(self: &Arc<Self>, origin: Option<&Url>) -> Result<NodeLease, &'static str> {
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
                Step::Use(address) => return Ok(NodeLease { choice: self.clone(), address, since: now }),
                Step::Bypass(reason) => return Err(reason),
                Step::Wait(time) => {
                    timeout_at(*deadline.get_or_insert(now + time), search_ended).await.map_err(|_| NO_NODE)?;
                }
            }
        }
    }

    async fn search(self: Arc<Self>, query: Query) {
        let (source, server) = (self.source.clone(), query.server.clone());
        let choice = tokio::task::spawn_blocking(move || choose(&source, &query)).await;
        let (route, explanation) = choice.map_or((Route::NoNode, Vec::new()), |it| (it.route, it.explanation));
        if self.state.lock().record_search(server, route, Instant::now()) {
            tracing::info!("{}", explanation.join(" "));
        }
        self.search_ended.notify_waiters();
    }
}

impl NodeLease {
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

/// What a request does next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Use(String),
    Bypass(&'static str),
    /// Wait at most this long for the running search.
    Wait(Duration),
}

/// The state from which the node for each request is decided. Its methods do no I/O.
#[derive(Default)]
struct ChoiceState {
    /// When each origin's choice was made, and the node, which is `None` if the origin is much nearer than any node.
    choices: HashMap<Option<String>, (Instant, Option<String>)>,
    is_searching: bool,
    /// When the last search ended, if it found no node.
    outage: Option<Instant>,
    failures: HashMap<String, FailureRecord>,
}

struct FailureRecord {
    last: Instant,
    /// The index into `AVOIDANCE_PERIODS`.
    level: usize,
}

impl FailureRecord {
    fn is_avoided(&self, now: Instant) -> bool {
        now < self.last + AVOIDANCE_PERIODS[self.level]
    }
}

impl ChoiceState {
    /// Returns the next step for a request to `server`, and the search that the caller must start, if any.
    fn next_step(&mut self, server: &Option<String>, now: Instant) -> (Step, Option<Query>) {
        let choice = self.choices.get(server).filter(|(time, _)| now - *time < EXPIRY_AGE);
        let (step, needs_search) = match (choice, self.outage) {
            (Some((time, node)), _) => {
                let step = node.clone().map_or(Step::Bypass("the origin is nearer than any node"), Step::Use);
                (step, now - *time >= RENEWAL_AGE)
            }
            (None, Some(time)) if self.is_searching || now - time < OUTAGE_PAUSE => (Step::Bypass(NO_NODE), false),
            (None, Some(_)) => (Step::Wait(OUTAGE_WAIT), true),
            (None, None) => (Step::Wait(SEARCH_WAIT), true),
        };
        if !needs_search || std::mem::replace(&mut self.is_searching, true) {
            return (step, None);
        }
        let avoided = self.failures.iter().filter(|(_, record)| record.is_avoided(now));
        (step, Some(Query { server: server.clone(), except: avoided.map(|(node, _)| node.clone()).collect() }))
    }

    /// Records the result of a search. Returns whether this result begins or ends a period in which no node responds.
    fn record_search(&mut self, server: Option<String>, route: Route, now: Instant) -> bool {
        let was_outage = self.outage.is_some();
        (self.is_searching, self.outage) = (false, (route == Route::NoNode).then_some(now));
        if self.outage.is_some() || self.choices.len() >= MAX_ENTRIES {
            self.choices.clear();
        }
        match route {
            // The node has failed while the search was running.
            Route::Node(node) if self.failures.get(&node).is_some_and(|record| record.is_avoided(now)) => {}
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
            _ if is_wrong_content => AVOIDANCE_PERIODS.len() - 1,
            // Concurrent requests that fail together count once.
            Some(record) if since <= record.last => return,
            Some(record) => (record.level + 1).min(AVOIDANCE_PERIODS.len() - 1),
            None => 0,
        };
        if self.failures.len() >= MAX_ENTRIES {
            self.failures.clear();
        }
        self.failures.insert(node.to_owned(), FailureRecord { last: now, level });
        self.choices.retain(|_, (_, chosen)| chosen.as_deref() != Some(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "node.example.org:3142";
    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the next step and, if a search starts, the number of nodes that the search avoids.
    fn step(state: &mut ChoiceState, now: Instant) -> (Step, Option<usize>) {
        let (step, search) = state.next_step(&None, now);
        (step, search.map(|query| query.except.len()))
    }

    fn find_node(state: &mut ChoiceState, now: Instant) {
        state.record_search(None, Route::Node(NODE.into()), now);
    }

    #[test]
    fn requests_share_one_search_and_do_not_wait_for_its_renewal() {
        let (mut state, now) = (ChoiceState::default(), Instant::now());
        assert_eq!(step(&mut state, now), (Step::Wait(SEARCH_WAIT), Some(0)));
        assert_eq!(step(&mut state, now), (Step::Wait(SEARCH_WAIT), None));
        find_node(&mut state, now);
        assert_eq!(step(&mut state, now), (Step::Use(NODE.into()), None));
        assert_eq!(step(&mut state, now + RENEWAL_AGE), (Step::Use(NODE.into()), Some(0)));
        assert_eq!(step(&mut state, now + EXPIRY_AGE).0, Step::Wait(SEARCH_WAIT));
    }

    #[test]
    fn node_that_one_search_missed_is_used_again_after_two_seconds() {
        let (mut state, now) = (ChoiceState::default(), Instant::now());
        assert!(state.record_search(None, Route::NoNode, now));
        assert_eq!(step(&mut state, now + SECOND), (Step::Bypass(NO_NODE), None));
        let now = now + OUTAGE_PAUSE;
        assert_eq!(step(&mut state, now), (Step::Wait(OUTAGE_WAIT), Some(0)));
        assert_eq!(step(&mut state, now), (Step::Bypass(NO_NODE), None));
        find_node(&mut state, now);
        assert_eq!(step(&mut state, now).0, Step::Use(NODE.into()));
    }

    #[test]
    fn node_is_avoided_longer_with_each_failure_in_a_row() {
        let (mut state, mut now) = (ChoiceState::default(), Instant::now());
        for avoidance in [1, 10, 60, 60].map(Duration::from_secs) {
            let since = now;
            now += 5 * SECOND;
            for _concurrent_request in 0..8 {
                state.record_failure(NODE, since, false, now);
            }
            assert!(state.failures[NODE].is_avoided(now + avoidance / 2));
            now += avoidance;
            assert!(!state.failures[NODE].is_avoided(now));
        }
        state.record_success(NODE, now);
        assert!(state.failures.is_empty());
    }

    #[test]
    fn node_that_sent_wrong_content_is_avoided_for_a_minute() {
        let (mut state, now) = (ChoiceState::default(), Instant::now());
        find_node(&mut state, now);
        state.record_failure(NODE, now, true, now + SECOND);
        // Neither an earlier request nor an earlier search ends the avoidance.
        state.record_success(NODE, now);
        find_node(&mut state, now + SECOND);
        assert_eq!(step(&mut state, now + 60 * SECOND), (Step::Wait(SEARCH_WAIT), Some(1)));
    }
}
