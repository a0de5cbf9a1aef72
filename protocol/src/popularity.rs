//! Decaying request counters. Without new requests, the counter of an object halves every minute, and the counter of a
//! package name halves every month.
//!
//! The arithmetic is fixed-point and avoids logarithms, so that every machine computes the same values.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::time::Instant;

/// The time in which an object's request counter halves if there are no new requests.
pub(crate) const OBJECT_COUNTER_HALF_LIFE: Duration = Duration::from_secs(60);

/// The half-life of the request counters for package names. The half-life is long because a package should still count
/// as popular when its next version appears, which can be weeks after the last request.
pub(crate) const PACKAGE_COUNTER_HALF_LIFE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The amount that one request adds to a decaying request counter. The counters are fixed-point numbers in which this
/// value stands for 1.
pub const COUNTER_UNITS_PER_REQUEST: u32 = 256;

/// A request count in which each request loses half its weight per half-life.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DecayingCounter {
    amount: u32,
    at: Instant,
}

impl DecayingCounter {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { amount: 0, at: now }
    }

    pub(crate) fn add(&mut self, now: Instant, amount: u32) {
        self.add_with_half_life(OBJECT_COUNTER_HALF_LIFE, now, amount);
    }

    /// Returns the counter's value after decay. The decay is exact at whole half-lives and is interpolated linearly in
    /// between.
    pub(crate) fn amount(&self, now: Instant) -> u32 {
        self.decayed_value_with_half_life(OBJECT_COUNTER_HALF_LIFE, now)
    }

    fn add_with_half_life(&mut self, half_life: Duration, now: Instant, amount: u32) {
        self.amount = self.decayed_value_with_half_life(half_life, now).saturating_add(amount);
        self.at = now;
    }

    fn decayed_value_with_half_life(&self, half_life: Duration, now: Instant) -> u32 {
        let elapsed = now.since(self.at).as_millis();
        let half_life = half_life.as_millis();
        let halvings = u32::try_from(elapsed / half_life).unwrap_or(u32::MAX);
        let whole = u128::from(self.amount.checked_shr(halvings).unwrap_or(0));
        let rest = elapsed % half_life;
        (whole - whole * rest / (2 * half_life)) as u32
    }
}

/// A bounded set of decaying request counters. When the set is full, the least requested keys are dropped.
#[derive(Clone, Debug)]
pub(crate) struct RequestCounters<K> {
    counters: BTreeMap<K, DecayingCounter>,
    capacity: usize,
    half_life: Duration,
}

impl<K: Ord + Clone> RequestCounters<K> {
    pub(crate) const fn new(capacity: usize, half_life: Duration) -> Self {
        Self { counters: BTreeMap::new(), capacity, half_life }
    }

    pub(crate) fn add(&mut self, now: Instant, key: K, amount: u32) {
        if self.counters.len() >= self.capacity && !self.counters.contains_key(&key) {
            self.evict_least_requested(now);
        }
        self.counters.entry(key).or_insert_with(|| DecayingCounter::new(now)).add_with_half_life(
            self.half_life,
            now,
            amount,
        );
    }

    pub(crate) fn amount(&self, now: Instant, key: &K) -> u32 {
        self.counters.get(key).map_or(0, |counter| counter.decayed_value_with_half_life(self.half_life, now))
    }

    /// Returns up to `count` keys, most requested first. Ties are ordered by key.
    pub(crate) fn most_requested(&self, now: Instant, count: usize) -> Vec<(K, u32)> {
        let mut all: Vec<_> = self
            .counters
            .iter()
            .map(|(key, counter)| (key.clone(), counter.decayed_value_with_half_life(self.half_life, now)))
            .collect();
        all.retain(|(_, amount)| *amount >= COUNTER_UNITS_PER_REQUEST / 2);
        all.sort_by(|(a, amount_a), (b, amount_b)| amount_b.cmp(amount_a).then_with(|| a.cmp(b)));
        all.truncate(count);
        all
    }

    /// Drops the least requested quarter of the counters at once, to amortise the cost of selecting them.
    fn evict_least_requested(&mut self, now: Instant) {
        let half_life = self.half_life;
        let mut amounts: Vec<u32> =
            self.counters.values().map(|it| it.decayed_value_with_half_life(half_life, now)).collect();
        let quarter = amounts.len() / 4;
        let (_, threshold, _) = amounts.select_nth_unstable(quarter);
        let threshold = *threshold;
        let mut excess = quarter + 1;
        self.counters.retain(|_, counter| {
            let is_evicted = excess > 0 && counter.decayed_value_with_half_life(half_life, now) <= threshold;
            excess -= usize::from(is_evicted);
            !is_evicted
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Instant {
        Instant::from_micros(count * 1_000_000)
    }

    #[test]
    fn counters_halve_every_minute() {
        let mut counter = DecayingCounter::new(seconds(0));
        counter.add(seconds(0), 1024);
        assert_eq!(counter.amount(seconds(30)), 768);
        assert_eq!(counter.amount(seconds(60)), 512);
        assert_eq!(counter.amount(seconds(120)), 256);
        assert_eq!(counter.amount(seconds(1_000_000_000)), 0);
        // A counter does not decay if the given time is earlier than its last update.
        counter.add(seconds(60), 1);
        assert_eq!(counter.amount(seconds(0)), 513);
    }

    #[test]
    fn least_requested_keys_are_dropped_first() {
        let mut popularity = RequestCounters::new(100, OBJECT_COUNTER_HALF_LIFE);
        for key in 0..100u32 {
            popularity.add(seconds(1), key, COUNTER_UNITS_PER_REQUEST * (key + 1));
        }
        popularity.add(seconds(1), 1000, COUNTER_UNITS_PER_REQUEST);
        assert!(popularity.counters.len() <= 100);
        assert_eq!(popularity.amount(seconds(1), &0), 0);
        assert_eq!(popularity.amount(seconds(1), &99), COUNTER_UNITS_PER_REQUEST * 100);
        assert_eq!(
            popularity.most_requested(seconds(1), 2),
            [(99, COUNTER_UNITS_PER_REQUEST * 100), (98, COUNTER_UNITS_PER_REQUEST * 99)]
        );
    }

    #[test]
    fn package_name_counts_are_remembered_for_months() {
        let mut popularity = RequestCounters::new(100, PACKAGE_COUNTER_HALF_LIFE);
        popularity.add(seconds(0), "vlc", 4 * COUNTER_UNITS_PER_REQUEST);
        assert_eq!(popularity.amount(seconds(30 * 24 * 3600), &"vlc"), 2 * COUNTER_UNITS_PER_REQUEST);
        assert_eq!(popularity.amount(seconds(365 * 24 * 3600), &"vlc"), 0);
    }

    #[test]
    fn full_table_of_equal_counters_drops_only_some_keys() {
        let mut popularity = RequestCounters::new(100, OBJECT_COUNTER_HALF_LIFE);
        for key in 0..1000u32 {
            popularity.add(seconds(1), key, COUNTER_UNITS_PER_REQUEST);
            assert!(popularity.counters.len() <= 100);
        }
        assert!(popularity.counters.len() >= 70);
    }
}
