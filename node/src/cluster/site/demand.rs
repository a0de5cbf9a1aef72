//! Counts client requests. The counts by object decide which objects the site replicates, and the counts by package
//! name show which packages are popular.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use imirror_protocol::{Input, Key, REQUEST_WEIGHT};

use super::{Site, SiteInner, protocol_key};
use crate::content::KeyHash;

/// The maximum number of objects whose request counts are waiting to be passed to the cluster state machine. Requests
/// for further objects are not counted.
const UNREPORTED_OBJECTS_MAX: usize = 16 * 1024;

/// The maximum number of package names whose request counts survive a restart.
const SAVED_PACKAGE_NAMES_MAX: usize = 4096;

/// The popularity of a package, identified by its name and architecture.
#[derive(Debug, Clone, PartialEq)]
pub struct PackagePopularity {
    pub name: String,
    /// The number of requests in the whole site, decayed with a half-life of one month.
    pub demand: f64,
    /// The number of nodes that have the package's latest file, that is, the file that this node's clients last
    /// requested under this name.
    pub copies: usize,
}

/// The number of client requests for one object that have not been passed to the cluster state machine yet.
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
        if requests.len() < UNREPORTED_OBJECTS_MAX {
            requests.push(tally.clone());
        } else {
            tally.times.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the most requested packages in the site, in descending order.
    pub fn popular_packages(&self, count: usize) -> Vec<PackagePopularity> {
        let latest = self.0.lock_latest();
        let state = self.0.lock_state();
        let copies = |key: &Key| usize::from(state.cluster.has_cached(*key)) + state.cluster.copies_elsewhere(*key);
        let popular = state.cluster.popular_package_names(count).into_iter().map(|(name, amount)| PackagePopularity {
            demand: amount as f64 / f64::from(REQUEST_WEIGHT),
            copies: latest.get(name.as_str()).map_or(0, copies),
            name,
        });
        popular.collect()
    }

    /// Returns how often the package `name` was recently requested in the whole site, with older requests counting
    /// less. Returns `None` if the package is not among the most requested packages.
    pub fn package_request_count(&self, name: &str) -> Option<f64> {
        let found = self.popular_packages(SAVED_PACKAGE_NAMES_MAX).into_iter().find(|popular| popular.name == name);
        found.map(|popular| popular.demand)
    }

    /// Returns this node's request counts by package name, so that they can be saved and restored after a restart.
    pub fn local_package_request_counts(&self) -> Vec<(String, u32)> {
        self.flush_request_counts();
        self.0.lock_state().cluster.local_package_request_counts(SAVED_PACKAGE_NAMES_MAX)
    }

    /// Restores the request counts by package name that an earlier run saved.
    pub fn restore_package_request_counts(&self, names: Vec<(String, u32)>) {
        for (name, amount) in names.into_iter().take(SAVED_PACKAGE_NAMES_MAX) {
            self.0.handle_input(Input::RequestedName { name, amount });
        }
    }

    /// Returns the most recently requested object of each package, so that the list can be saved and restored after a
    /// restart.
    pub fn latest_package_objects(&self) -> Vec<(String, KeyHash)> {
        self.0.lock_latest().iter().map(|(name, key)| (name.to_string(), KeyHash(key.0))).collect()
    }

    /// Restores the most recently requested object of each package after a restart. [`Self::popular_packages`] counts
    /// the copies of these objects.
    pub fn restore_latest_package_objects(&self, objects: Vec<(String, KeyHash)>) {
        objects
            .into_iter()
            .for_each(|(name, key)| self.0.record_latest_package_object(&name.into(), protocol_key(&key)));
    }

    pub(super) fn flush_request_counts(&self) {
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
                self.0.record_latest_package_object(&name, key);
            }
        }
    }
}

impl SiteInner {
    pub(super) fn record_latest_package_object(&self, name: &Arc<str>, key: Key) {
        let mut latest = self.lock_latest();
        if latest.insert(name.clone(), key).is_none() && latest.len() > SAVED_PACKAGE_NAMES_MAX * 2 {
            let names = self.lock_state().cluster.popular_package_names(SAVED_PACKAGE_NAMES_MAX);
            let popular: BTreeSet<&str> = names.iter().map(|(name, _)| name.as_str()).collect();
            latest.retain(|name, _| popular.contains(&**name));
        }
    }
}
