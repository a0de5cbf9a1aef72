//! Keeps track of which node to use. [`crate::nodes`] finds a node; this module decides when to search again, and
//! avoids nodes that have failed.
//!
//! A search can overlook a node because this machine is busy. After a search that finds no node, the proxy therefore
//! keeps searching in the background. If a node was overlooked, downloads then bypass the cache for only a few seconds,
//! and a node that is really down delays only the first request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use imirror_common::site_key::SiteKey;
use imirror_common::url::Url;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::deadline::DEADLINE;
use super::failure::{Failure, FailureKind};
use super::spawn;
use crate::nodes::{DownloadRoute, NodeChoice, NodeQuery, NodeSettingsSource, choose_node};

/// The local proxy remembers which node it has chosen. When that choice is this old, the proxy searches for the best
/// node again in the background. It keeps using the old choice until `NODE_CHOICE_EXPIRY_AGE`.
const NODE_CHOICE_REFRESH_AGE: Duration = Duration::from_secs(30);
const NODE_CHOICE_EXPIRY_AGE: Duration = Duration::from_secs(300);

/// The pause between searches for a node while no node responds. During such an outage, the request that starts a
/// search waits for it for only `NODE_SEARCH_RETRY_WAIT_MAX`.
const NODE_SEARCH_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const NODE_SEARCH_RETRY_WAIT_MAX: Duration = Duration::from_millis(100);

/// How long a node is avoided after its first, second and each further failure in a row. A node that has sent wrong
/// content is avoided for the longest of these times.
const FAILED_NODE_BACKOFF_PERIODS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(10), Duration::from_secs(60)];

/// Maximum number of origins for which the chosen node is remembered, and of nodes whose failures are remembered.
const SELECTOR_MAP_ENTRIES_MAX: usize = 64;

const NO_NODE_MESSAGE: &str = "no node is available";

/// Selects and remembers the node to use for each origin server.
pub(super) struct NodeSelector {
    source: NodeSettingsSource,
    state: Mutex<NodeSelectorState>,
    search_ended: Notify,
    /// The key that the last search has found.
    site_key: Mutex<Option<SiteKey>>,
}

/// The node that was selected for one request. The request's success or failure is reported through this value, so that
/// a failing node is avoided.
pub(super) struct SelectedNode {
    selector: Arc<NodeSelector>,
    address: String,
    selected_at: Instant,
}

impl NodeSelector {
    pub(super) fn new(source: NodeSettingsSource) -> Arc<Self> {
        Arc::new(Self { source, state: Mutex::default(), search_ended: Notify::new(), site_key: Mutex::default() })
    }

    /// Returns the key that a selected node must prove.
    pub(super) fn site_key(&self) -> Option<SiteKey> {
        *self.site_key.lock()
    }

    /// Returns the node for a download from `origin`, or the reason why the download bypasses the cache.
    pub(super) async fn node_for_origin(self: &Arc<Self>, origin: Option<&Url>) -> Result<SelectedNode, &'static str> {
        let server = origin.map(|url| format!("{}://{}", url.scheme(), url.authority()));
        let mut deadline = None;
        loop {
            let search_ended = self.search_ended.notified();
            let now = Instant::now();
            let (decision, search) = self.state.lock().decide_routing(&server, now);
            if let Some(query) = search {
                spawn(self.clone().run_node_search(query));
            }
            match decision {
                RoutingDecision::Use(address) => {
                    return Ok(SelectedNode { selector: self.clone(), address, selected_at: now });
                }
                RoutingDecision::Bypass(reason) => return Err(reason),
                RoutingDecision::Wait(time) => {
                    timeout_at(*deadline.get_or_insert(now + time), search_ended).await.map_err(|_| NO_NODE_MESSAGE)?;
                }
            }
        }
    }

    async fn run_node_search(self: Arc<Self>, query: NodeQuery) {
        let source = self.source.clone();
        let server = query.server.clone();
        let choice = tokio::task::spawn_blocking(move || choose_node(&source, &query)).await;
        if let Ok(NodeChoice { key: Some(key), .. }) = choice {
            *self.site_key.lock() = Some(key);
        }
        let (route, explanation) = choice.map_or((DownloadRoute::NoNode, Vec::new()), |it| (it.route, it.explanation));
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

    /// Returns the URL of `path`, which can have a query string, on the node. The connector adds TLS.
    pub(super) fn url_for_path(&self, path: &str) -> Result<Url, Failure> {
        Url::from_parts(false, &self.address, path).map_err(|error| Failure::declined(&error.to_string()))
    }

    pub(super) fn report_success(&self) {
        self.selector.state.lock().record_success(&self.address, self.selected_at);
    }

    /// Makes later requests avoid the node, unless the failure is not the node's fault.
    pub(super) fn report_failure(&self, failure: &FailureKind) {
        if matches!(failure, FailureKind::NodeBusy | FailureKind::Overloaded | FailureKind::Declined) {
            return;
        }
        let is_wrong_content = *failure == FailureKind::WrongDigest;
        self.selector.state.lock().record_failure(&self.address, self.selected_at, is_wrong_content, Instant::now());
    }
}

/// Whether a request uses a node, bypasses the cache, or waits until a node has been found.
#[derive(Debug, PartialEq, Eq)]
enum RoutingDecision {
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
    last_failed_search: Option<Instant>,
    failures: HashMap<String, NodeFailureRecord>,
}

struct NodeFailureRecord {
    last_failure: Instant,
    /// The index into `FAILED_NODE_BACKOFF_PERIODS`, which rises with each consecutive failure of the node.
    backoff_index: usize,
}

impl NodeFailureRecord {
    fn is_node_avoided(&self, now: Instant) -> bool {
        now < self.last_failure + FAILED_NODE_BACKOFF_PERIODS[self.backoff_index]
    }
}

impl NodeSelectorState {
    /// Decides whether a request for the origin `server` uses a node, bypasses the cache or waits. If a search for a
    /// node must start now, also returns the parameters of that search.
    fn decide_routing(&mut self, server: &Option<String>, now: Instant) -> (RoutingDecision, Option<NodeQuery>) {
        let choice = self.choices.get(server).filter(|(time, _)| now - *time < NODE_CHOICE_EXPIRY_AGE);
        let (decision, needs_search) = match (choice, self.last_failed_search) {
            (Some((time, node)), _) => {
                let decision = node
                    .clone()
                    .map_or(RoutingDecision::Bypass("upstream is much nearer than any node"), RoutingDecision::Use);
                (decision, now - *time >= NODE_CHOICE_REFRESH_AGE)
            }
            (None, Some(time)) if self.is_searching || now - time < NODE_SEARCH_RETRY_INTERVAL => {
                (RoutingDecision::Bypass(NO_NODE_MESSAGE), false)
            }
            (None, Some(_)) => (RoutingDecision::Wait(NODE_SEARCH_RETRY_WAIT_MAX), true),
            (None, None) => (RoutingDecision::Wait(DEADLINE), true),
        };
        if !needs_search || std::mem::replace(&mut self.is_searching, true) {
            return (decision, None);
        }
        let avoided = self.failures.iter().filter(|(_, record)| record.is_node_avoided(now));
        (decision, Some(NodeQuery { server: server.clone(), except: avoided.map(|(node, _)| node.clone()).collect() }))
    }

    /// Records the result of a search for a node. Returns true if nodes have just become unavailable or available
    /// again, which is worth logging.
    fn record_search_result(&mut self, server: Option<String>, route: DownloadRoute, now: Instant) -> bool {
        let was_outage = self.last_failed_search.is_some();
        self.is_searching = false;
        self.last_failed_search = (route == DownloadRoute::NoNode).then_some(now);
        if self.last_failed_search.is_some() || self.choices.len() >= SELECTOR_MAP_ENTRIES_MAX {
            self.choices.clear();
        }
        match route {
            // Do not remember the node that the search found, because the node failed while the search was running.
            DownloadRoute::Node(node) if self.failures.get(&node).is_some_and(|record| record.is_node_avoided(now)) => {
            }
            DownloadRoute::Node(node) => drop(self.choices.insert(server, (now, Some(node)))),
            DownloadRoute::ServerIsNearer => drop(self.choices.insert(server, (now, None))),
            DownloadRoute::NoNode => {}
        }
        was_outage != self.last_failed_search.is_some()
    }

    /// Records that a request that began at `selected_at` has got its content from `node`.
    fn record_success(&mut self, node: &str, selected_at: Instant) {
        if self.failures.get(node).is_some_and(|record| selected_at > record.last_failure) {
            self.failures.remove(node);
        }
    }

    /// Records that a request to `node` that began at `selected_at` has failed.
    fn record_failure(&mut self, node: &str, selected_at: Instant, is_wrong_content: bool, now: Instant) {
        let backoff_index = if is_wrong_content {
            FAILED_NODE_BACKOFF_PERIODS.len() - 1
        } else if let Some(record) = self.failures.get(node) {
            // Ignore a request that began before the node's last recorded failure, so that concurrent requests count as
            // one failure.
            if selected_at <= record.last_failure {
                return;
            }
            (record.backoff_index + 1).min(FAILED_NODE_BACKOFF_PERIODS.len() - 1)
        } else {
            0
        };
        if self.failures.len() >= SELECTOR_MAP_ENTRIES_MAX {
            self.failures.clear();
        }
        self.failures.insert(node.to_owned(), NodeFailureRecord { last_failure: now, backoff_index });
        self.choices.retain(|_, (_, chosen)| chosen.as_deref() != Some(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_ADDRESS: &str = "node.example.org:3142";
    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the routing decision for a request at `now` and, if a search for a node starts, the number of failed
    /// nodes that the search excludes.
    fn decision_and_excluded_count(state: &mut NodeSelectorState, now: Instant) -> (RoutingDecision, Option<usize>) {
        let (decision, search) = state.decide_routing(&None, now);
        (decision, search.map(|query| query.except.len()))
    }

    fn record_found_node(state: &mut NodeSelectorState, now: Instant) {
        state.record_search_result(None, DownloadRoute::Node(NODE_ADDRESS.into()), now);
    }

    #[test]
    fn requests_share_one_node_search_and_do_not_wait_for_background_searches() {
        let mut state = NodeSelectorState::default();
        let now = Instant::now();
        assert_eq!(decision_and_excluded_count(&mut state, now), (RoutingDecision::Wait(DEADLINE), Some(0)));
        assert_eq!(decision_and_excluded_count(&mut state, now), (RoutingDecision::Wait(DEADLINE), None));
        record_found_node(&mut state, now);
        assert_eq!(decision_and_excluded_count(&mut state, now), (RoutingDecision::Use(NODE_ADDRESS.into()), None));
        assert_eq!(
            decision_and_excluded_count(&mut state, now + NODE_CHOICE_REFRESH_AGE),
            (RoutingDecision::Use(NODE_ADDRESS.into()), Some(0))
        );
        assert_eq!(
            decision_and_excluded_count(&mut state, now + NODE_CHOICE_EXPIRY_AGE).0,
            RoutingDecision::Wait(DEADLINE)
        );
    }

    #[test]
    fn node_that_one_search_missed_is_used_again_after_two_seconds() {
        let mut state = NodeSelectorState::default();
        let now = Instant::now();
        assert!(state.record_search_result(None, DownloadRoute::NoNode, now));
        assert_eq!(
            decision_and_excluded_count(&mut state, now + SECOND),
            (RoutingDecision::Bypass(NO_NODE_MESSAGE), None)
        );
        let now = now + NODE_SEARCH_RETRY_INTERVAL;
        assert_eq!(
            decision_and_excluded_count(&mut state, now),
            (RoutingDecision::Wait(NODE_SEARCH_RETRY_WAIT_MAX), Some(0))
        );
        assert_eq!(decision_and_excluded_count(&mut state, now), (RoutingDecision::Bypass(NO_NODE_MESSAGE), None));
        record_found_node(&mut state, now);
        assert_eq!(decision_and_excluded_count(&mut state, now).0, RoutingDecision::Use(NODE_ADDRESS.into()));
    }

    #[test]
    fn node_is_avoided_longer_with_each_failure_in_a_row() {
        let mut state = NodeSelectorState::default();
        let mut now = Instant::now();
        for avoidance in [1, 10, 60, 60].map(Duration::from_secs) {
            let selected_at = now;
            now += 5 * SECOND;
            for _concurrent_request in 0..8 {
                state.record_failure(NODE_ADDRESS, selected_at, false, now);
            }
            assert!(state.failures[NODE_ADDRESS].is_node_avoided(now + avoidance / 2));
            now += avoidance;
            assert!(!state.failures[NODE_ADDRESS].is_node_avoided(now));
        }
        state.record_success(NODE_ADDRESS, now);
        assert!(state.failures.is_empty());
    }

    #[test]
    fn node_that_sent_wrong_content_is_avoided_for_a_minute() {
        let mut state = NodeSelectorState::default();
        let now = Instant::now();
        record_found_node(&mut state, now);
        state.record_failure(NODE_ADDRESS, now, true, now + SECOND);
        // A successful request or search that began before the node's failure must not make the proxy use the node
        // again.
        state.record_success(NODE_ADDRESS, now);
        record_found_node(&mut state, now + SECOND);
        assert_eq!(
            decision_and_excluded_count(&mut state, now + 60 * SECOND),
            (RoutingDecision::Wait(DEADLINE), Some(1))
        );
    }
}
