//! Counts client requests. The counts by object decide which objects the site replicates, and the counts by package
//! name show which packages are popular.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use imirror_content::KeyHash;
use imirror_protocol::{COUNTER_UNITS_PER_REQUEST, Input, Key};

use super::{Site, SiteInner, to_protocol_key};

/// The maximum number of objects whose request counts are waiting to be passed to the cluster state machine. Requests
/// for further objects are not counted.
const PENDING_REQUEST_COUNTERS_MAX: usize = 16 * 1024;

/// The maximum number of package names whose request counts survive a restart.
const SAVED_PACKAGE_COUNTS_MAX: usize = 4096;

/// The node remembers at least this many of the package files that its clients have requested most recently.
const RECENT_PACKAGE_FILES_MIN: usize = 16 * 1024;

/// The first 64 bits of a cache key, which identify a file well enough for statistics.
pub type ShortKey = u64;

pub fn short_key(key: &KeyHash) -> ShortKey {
    to_protocol_key(key).short_hash()
}

/// A bounded set of the most recently added keys. When `newer` is full, it replaces `older`.
#[derive(Debug, Default)]
pub(super) struct RecentKeys {
    newer: HashSet<ShortKey>,
    older: HashSet<ShortKey>,
}

impl RecentKeys {
    fn insert(&mut self, key: ShortKey) {
        if self.newer.len() >= RECENT_PACKAGE_FILES_MIN {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key);
    }

    fn contains(&self, key: &ShortKey) -> bool {
        self.newer.contains(key) || self.older.contains(key)
    }
}

/// The popularity of a package, identified by its name and architecture.
#[derive(Debug, Clone, PartialEq)]
pub struct PackagePopularity {
    pub name: String,
    /// The number of client requests for the package on all nodes. A request's weight halves every month.
    pub demand: f64,
    /// The number of nodes that have the package's latest file, that is, the file that this node's clients last
    /// requested under this name.
    pub copies: usize,
}

/// The number of client requests for one object that have not been passed to the cluster state machine yet.
#[derive(Debug)]
pub struct ObjectRequestCounter {
    key: Key,
    /// The package name, if the object is a package.
    name: Option<Arc<str>>,
    count: AtomicU32,
}

impl ObjectRequestCounter {
    pub fn new(key: &KeyHash, name: Option<Arc<str>>) -> Arc<Self> {
        Arc::new(Self { key: to_protocol_key(key), name, count: AtomicU32::new(0) })
    }
}

impl Site {
    /// Adds one client request to an object's request counter. The first request also queues the counter for
    /// the cluster state machine. Until that queue is processed, each further request costs one atomic increment.
    pub fn count_client_request(&self, counter: &Arc<ObjectRequestCounter>) {
        if counter.count.fetch_add(1, Ordering::Relaxed) > 0 {
            return;
        }
        let mut pending_request_counters = self.0.pending_request_counters.lock();
        if pending_request_counters.len() < PENDING_REQUEST_COUNTERS_MAX {
            pending_request_counters.push(counter.clone());
        } else {
            counter.count.store(0, Ordering::Relaxed);
        }
    }

    /// Adds one request to the popularity of the package `name`, whose file has the cache key `key`. Use this for a
    /// request whose [`ObjectRequestCounter`] has no name.
    pub fn count_served_package(&self, name: &Arc<str>, key: &KeyHash) {
        self.0.count_package_requests(name, to_protocol_key(key), 1);
    }

    /// Returns the most requested packages in the site, in descending order.
    pub fn popular_packages(&self, count: usize) -> Vec<PackagePopularity> {
        let latest_package_keys = self.0.lock_latest_package_objects();
        let state = self.0.lock_state();
        let copies = |key: &Key| usize::from(state.cluster.has_cached(*key)) + state.cluster.peer_copy_count(*key);
        let popular = state.cluster.popular_package_names(count).into_iter().map(|(name, amount)| PackagePopularity {
            demand: amount as f64 / f64::from(COUNTER_UNITS_PER_REQUEST),
            copies: latest_package_keys.get(name.as_str()).map_or(0, copies),
            name,
        });
        popular.collect()
    }

    /// Returns how often the package `name` was recently requested in the whole site, with older requests counting
    /// less. Returns `None` if the package is not among the most requested packages.
    pub fn package_request_count(&self, name: &str) -> Option<f64> {
        let found = self.popular_packages(SAVED_PACKAGE_COUNTS_MAX).into_iter().find(|popular| popular.name == name);
        found.map(|popular| popular.demand)
    }

    /// Returns this node's request counts by package name, for a peer's prefetcher or to save them across a restart.
    pub fn local_package_request_counts(&self) -> Vec<(String, u32)> {
        self.flush_request_counts();
        self.0.lock_state().cluster.local_package_request_counts(SAVED_PACKAGE_COUNTS_MAX)
    }

    /// Returns those of `keys` whose package files this node's clients have recently requested.
    pub fn recently_requested_packages(&self, mut keys: Vec<ShortKey>) -> Vec<ShortKey> {
        if !keys.is_empty() {
            self.flush_request_counts();
            let recent = self.0.recent_package_requests.lock();
            keys.retain(|key| recent.contains(key));
        }
        keys
    }

    /// Restores the request counts by package name that an earlier run saved.
    pub fn restore_package_request_counts(&self, names: Vec<(String, u32)>) {
        for (name, amount) in names.into_iter().take(SAVED_PACKAGE_COUNTS_MAX) {
            self.0.feed_state_machine(Input::RequestedName { name, amount });
        }
    }

    /// Returns the most recently requested object of each package, so that the list can be saved and restored after a
    /// restart.
    pub fn last_requested_package_keys(&self) -> Vec<(String, KeyHash)> {
        self.0.lock_latest_package_objects().iter().map(|(name, key)| (name.to_string(), KeyHash(key.0))).collect()
    }

    /// Restores the most recently requested object of each package after a restart. [`Self::popular_packages`] counts
    /// the copies of these objects.
    pub fn restore_last_requested_package_keys(&self, objects: Vec<(String, KeyHash)>) {
        objects
            .into_iter()
            .for_each(|(name, key)| self.0.record_last_requested_package_key(&name.into(), to_protocol_key(&key)));
    }

    pub(super) fn flush_request_counts(&self) {
        let pending_request_counters = std::mem::take(&mut *self.0.pending_request_counters.lock());
        let mut sums: BTreeMap<Key, (u32, Option<Arc<str>>)> = BTreeMap::new();
        for counter in pending_request_counters {
            let (times, name) = sums.entry(counter.key).or_default();
            *times = times.saturating_add(counter.count.swap(0, Ordering::Relaxed));
            *name = name.take().or_else(|| counter.name.clone());
        }
        for (key, (times, name)) in sums {
            self.0.feed_state_machine(Input::RequestedOften { key, times });
            if let Some(name) = name {
                self.0.count_package_requests(&name, key, times);
            }
        }
    }
}

impl SiteInner {
    fn count_package_requests(&self, name: &Arc<str>, key: Key, times: u32) {
        let amount = times.saturating_mul(COUNTER_UNITS_PER_REQUEST);
        self.feed_state_machine(Input::RequestedName { name: name.to_string(), amount });
        self.record_last_requested_package_key(name, key);
        self.recent_package_requests.lock().insert(key.short_hash());
    }

    pub(super) fn record_last_requested_package_key(&self, name: &Arc<str>, key: Key) {
        let mut latest_package_keys = self.lock_latest_package_objects();
        if latest_package_keys.insert(name.clone(), key).is_none()
            && latest_package_keys.len() > SAVED_PACKAGE_COUNTS_MAX * 2
        {
            let names = self.lock_state().cluster.popular_package_names(SAVED_PACKAGE_COUNTS_MAX);
            let popular: BTreeSet<&str> = names.iter().map(|(name, _)| name.as_str()).collect();
            latest_package_keys.retain(|name, _| popular.contains(&**name));
        }
    }
}
