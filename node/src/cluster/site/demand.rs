//! Counts client requests for the site: by object, to decide on replication, and by package name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use imirror_protocol::{Input, Key, REQUEST_WEIGHT};

use super::{Site, SiteInner, protocol_key};
use crate::content::KeyHash;

/// The maximum number of objects whose request counts are waiting to be reported. Requests for further objects are not
/// counted.
const REQUESTS_MAX: usize = 16 * 1024;

/// The maximum number of package names whose request counts survive a restart.
const NAMES_KEPT_MAX: usize = 4096;

/// The popularity of a package, identified by its name and architecture.
#[derive(Debug, Clone, PartialEq)]
pub struct Popular {
    pub name: String,
    /// The number of requests in the whole site, decayed with a half-life of one month.
    pub demand: f64,
    /// The number of nodes that have the package's latest file, that is, the file that this node's clients last
    /// requested under this name.
    pub copies: usize,
}

/// The number of requests for one object since the last report to the state machine.
#[derive(Debug)]
pub struct RequestTally {
    key: Key,
    /// The package name, if the object is a package.
    name: Option<Arc<str>>,
    times: AtomicU32,
}

impl RequestTally {
    pub fn new(key: &KeyHash, name: Option<Arc<str>>) -> Arc<Self> {
        Arc::new(Self { key: protocol_key(key), name, times: AtomicU32::new(0) })
    }
}

impl Site {
    /// Counts a client request for the object of `tally`. This is cheap: it is a single atomic increment if `tally` is
    /// already waiting to be reported.
    pub fn count_request(&self, tally: &Arc<RequestTally>) {
        if tally.times.fetch_add(1, Ordering::Relaxed) > 0 {
            return;
        }
        let mut requests = self.0.requests.lock();
        if requests.len() < REQUESTS_MAX {
            requests.push(tally.clone());
        } else {
            tally.times.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the most requested packages in the site, in descending order.
    pub fn popular_packages(&self, count: usize) -> Vec<Popular> {
        let latest = self.0.lock_latest();
        let state = self.0.lock_state();
        let copies = |key: &Key| usize::from(state.cluster.holds(*key)) + state.cluster.copies_elsewhere(*key);
        let popular = state.cluster.popular_names(count).into_iter().map(|(name, amount)| Popular {
            demand: amount as f64 / f64::from(REQUEST_WEIGHT),
            copies: latest.get(name.as_str()).map_or(0, copies),
            name,
        });
        popular.collect()
    }

    /// Returns the site's decayed request count for the package `name`, as in [`Self::popular_packages`], or `None` if
    /// that package is not among the requested packages.
    pub fn demand_for(&self, name: &str) -> Option<f64> {
        let found = self.popular_packages(NAMES_KEPT_MAX).into_iter().find(|popular| popular.name == name);
        found.map(|popular| popular.demand)
    }

    /// Returns this node's request counts by package name, to be restored after a restart with [`Self::restore_names`].
    pub fn local_name_counts(&self) -> Vec<(String, u32)> {
        self.count_requests();
        self.0.lock_state().cluster.local_name_counts(NAMES_KEPT_MAX)
    }

    /// Restores the request counts of an earlier run.
    pub fn restore_names(&self, names: Vec<(String, u32)>) {
        for (name, amount) in names.into_iter().take(NAMES_KEPT_MAX) {
            self.0.handle_input(Input::RequestedName { name, amount });
        }
    }

    /// Returns the most recently requested object of each package, to be restored with [`Self::restore_latest_objects`].
    pub fn latest_objects(&self) -> Vec<(String, KeyHash)> {
        self.0.lock_latest().iter().map(|(name, key)| (name.to_string(), KeyHash(key.0))).collect()
    }

    /// Restores the most recently requested object of each package after a restart. [`Self::popular_packages`] counts
    /// the copies of these objects.
    pub fn restore_latest_objects(&self, objects: Vec<(String, KeyHash)>) {
        objects.into_iter().for_each(|(name, key)| self.0.record_latest(&name.into(), protocol_key(&key)));
    }

    pub(super) fn count_requests(&self) {
        let requests = std::mem::take(&mut *self.0.requests.lock());
        let mut sums: BTreeMap<Key, (u32, Option<Arc<str>>)> = BTreeMap::new();
        for tally in requests {
            let (times, name) = sums.entry(tally.key).or_default();
            *times = times.saturating_add(tally.times.swap(0, Ordering::Relaxed));
            *name = name.take().or_else(|| tally.name.clone());
        }
        for (key, (times, name)) in sums {
            self.0.handle_input(Input::RequestedOften { key, times });
            if let Some(name) = name {
                let amount = times.saturating_mul(REQUEST_WEIGHT);
                self.0.handle_input(Input::RequestedName { name: name.to_string(), amount });
                self.0.record_latest(&name, key);
            }
        }
    }
}

impl SiteInner {
    pub(super) fn record_latest(&self, name: &Arc<str>, key: Key) {
        let mut latest = self.lock_latest();
        if latest.insert(name.clone(), key).is_none() && latest.len() > NAMES_KEPT_MAX * 2 {
            let names = self.lock_state().cluster.popular_names(NAMES_KEPT_MAX);
            let popular: BTreeSet<&str> = names.iter().map(|(name, _)| name.as_str()).collect();
            latest.retain(|name, _| popular.contains(&**name));
        }
    }
}
