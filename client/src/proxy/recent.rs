//! A map of bounded size that keeps the most recently written entries.

use std::collections::HashMap;

use imirror_common::url::KeyHash;

/// Keeps at least the last `CAPACITY` entries that were written, and at most twice as many.
pub(super) struct RecentMap<V, const CAPACITY: usize> {
    current: HashMap<KeyHash, V>,
    previous: HashMap<KeyHash, V>,
}

impl<V, const CAPACITY: usize> Default for RecentMap<V, CAPACITY> {
    fn default() -> Self {
        Self { current: HashMap::new(), previous: HashMap::new() }
    }
}

impl<V: Copy, const CAPACITY: usize> RecentMap<V, CAPACITY> {
    pub(super) fn get(&self, key: KeyHash) -> Option<V> {
        self.current.get(&key).or_else(|| self.previous.get(&key)).copied()
    }

    pub(super) fn insert(&mut self, key: KeyHash, value: V) {
        if self.current.len() >= CAPACITY {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key, value);
    }

    pub(super) fn remove(&mut self, key: KeyHash) {
        self.current.remove(&key);
        self.previous.remove(&key);
    }
}
