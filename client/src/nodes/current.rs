//! Caches the choice of a node for a long-running process such as the local proxy.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::transport::HostPort;
use super::{Query, Route, Source, choose};

/// How long a choice is reused, and how long a node that has failed is avoided.
const CHOICE_LIFETIME: Duration = Duration::from_secs(30);
/// The maximum number of servers for which a choice is cached.
const MAX_SERVERS: usize = 64;

/// The node that this machine currently uses.
#[derive(Debug)]
pub struct CurrentNode {
    source: Source,
    cache: Mutex<Cache>,
}

#[derive(Debug, Default)]
struct Cache {
    /// The choice for each upstream server, and when it was first requested.
    routes: HashMap<Option<HostPort>, (Instant, Arc<OnceCell<Route>>)>,
    /// The nodes that have failed, and when.
    failures: HashMap<String, Instant>,
    /// When no node responded. That result holds for all servers, so that the wait is not repeated for each.
    no_node_since: Option<Instant>,
}

impl CurrentNode {
    /// Uses the settings that the setup script has installed. They are read again for each choice.
    pub fn installed() -> Self {
        Self::new(Source::installed())
    }

    /// Uses the settings in `directory`. See [`Source::Directory`].
    pub fn in_directory(directory: PathBuf) -> Self {
        Self::new(Source::Directory(directory))
    }

    /// Uses the first of these nodes that responds. Each is given as `HOST:PORT`.
    pub fn fixed(nodes: Vec<String>) -> Self {
        Self::new(Source::Fixed(nodes))
    }

    fn new(source: Source) -> Self {
        Self { source, cache: Mutex::default() }
    }

    /// Returns the `HOST:PORT` of the node for a download from the URL `server`, or `None` if the download should
    /// bypass the cache. Concurrent callers share one choice, which takes less than two seconds.
    pub async fn get(&self, server: Option<&str>) -> Option<String> {
        let (cell, except) = self.cache.lock().entry(server.and_then(HostPort::of_url))?;
        let route = cell.get_or_init(|| async {
            let (source, query) = (self.source.clone(), Query { server: server.map(str::to_owned), except });
            let route = tokio::task::spawn_blocking(move || choose(&source, &query).route).await;
            let route = route.unwrap_or(Route::NoNode);
            if route == Route::NoNode {
                self.cache.lock().no_node_since = Some(Instant::now());
            }
            route
        });
        match route.await {
            Route::Node(node) => Some(node.clone()),
            Route::NoNode | Route::ServerIsNearer => None,
        }
    }

    /// Reports that a connection to `node` has failed or stalled. The next choices avoid that node for a while.
    pub fn report_failure(&self, node: &str) {
        let mut cache = self.cache.lock();
        if cache.failures.insert(node.to_owned(), Instant::now()).is_none() {
            cache.routes.clear();
        }
    }
}

impl Cache {
    /// Returns the cell for the choice for `server` and the nodes to avoid, or `None` if no node responded recently.
    fn entry(&mut self, server: Option<HostPort>) -> Option<(Arc<OnceCell<Route>>, Vec<String>)> {
        let is_recent = |time: &Instant| time.elapsed() < CHOICE_LIFETIME;
        if self.no_node_since.as_ref().is_some_and(is_recent) {
            return None;
        }
        self.failures.retain(|_, time| is_recent(time));
        self.routes.retain(|_, (time, _)| is_recent(time));
        if self.routes.len() >= MAX_SERVERS {
            self.routes.clear();
        }
        let (_, cell) = self.routes.entry(server).or_insert_with(|| (Instant::now(), Arc::default()));
        Some((cell.clone(), self.failures.keys().cloned().collect()))
    }
}
