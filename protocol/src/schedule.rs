//! A timer queue with at most one timer per key.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::time::Instant;

/// A queue of keys ordered by due time, in which a key can be rescheduled.
#[derive(Clone, Debug)]
pub(crate) struct TimerQueue<K> {
    times: BTreeMap<K, Instant>,
    order: BTreeSet<(Instant, K)>,
}

impl<K: Copy + Ord> TimerQueue<K> {
    /// Schedules `key` for the time `at`, replacing its previous timer. `None` cancels the timer.
    pub(crate) fn set(&mut self, key: K, at: Option<Instant>) {
        let before = match at {
            Some(at) => self.times.insert(key, at),
            None => self.times.remove(&key),
        };
        if before == at {
            return;
        }
        before.map(|before| self.order.remove(&(before, key)));
        at.map(|at| self.order.insert((at, key)));
    }

    /// Returns the earliest due time.
    pub(crate) fn next_due_time(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Returns the key with the earliest due time.
    pub(crate) fn earliest_key(&self) -> Option<K> {
        self.order.first().map(|(_, key)| *key)
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    /// Removes and returns the most overdue key, if any key is due.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<K> {
        let (_, key) = self.order.first().copied().filter(|(at, _)| *at <= now)?;
        self.set(key, None);
        Some(key)
    }
}

impl<K> Default for TimerQueue<K> {
    fn default() -> Self {
        Self { times: BTreeMap::new(), order: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_popped_in_order_of_their_latest_due_time() {
        let at = Instant::from_micros;
        let mut schedule = TimerQueue::default();
        (1..=4u64).for_each(|key| schedule.set(key, Some(at(10 * key))));
        schedule.set(1, Some(at(35)));
        schedule.set(2, None);
        schedule.set(3, Some(at(30)));
        assert_eq!(schedule.next_due_time(), Some(at(30)));
        let mut popped = |now| core::iter::from_fn(|| schedule.pop_due(at(now))).collect::<alloc::vec::Vec<_>>();
        assert_eq!(popped(29), []);
        assert_eq!(popped(39), [3, 1]);
        assert_eq!(popped(99), [4]);
        assert_eq!(schedule.next_due_time(), None);
    }
}
