//! A ring buffer of totals for intervals of equal length, in which new intervals overwrite the oldest. The slot of an
//! interval is derived from its start time. Each slot stores that time, which identifies data left over from an earlier
//! cycle.

use std::ops::RangeInclusive;

use super::TrafficTotals;

/// A ring buffer of traffic totals for time intervals of equal length. All times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TrafficRingBuffer {
    /// The length of each interval, in seconds.
    pub(super) step: u64,
    slots: Box<[IntervalSlot]>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct IntervalSlot {
    /// The start time of the interval, or 0 if the slot has never been used.
    pub(super) start: u64,
    pub(super) sums: TrafficTotals,
    /// Whether the slot has changed since it was last written to the history file.
    unwritten: bool,
}

impl TrafficRingBuffer {
    pub(super) fn new((step, len): (u64, usize)) -> Self {
        Self { step, slots: vec![IntervalSlot::default(); len].into() }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Adds `sums` to the interval that contains `now`.
    pub(super) fn add(&mut self, now: u64, sums: &TrafficTotals) {
        let start = now - now % self.step;
        let index = self.slot_index(start);
        let slot = &mut self.slots[index];
        if slot.start != start {
            *slot = IntervalSlot { start, ..IntervalSlot::default() };
        }
        slot.sums = slot.sums.plus(sums);
        slot.unwritten = true;
    }

    /// Returns the intervals that start within `times`, in no particular order.
    pub(super) fn intervals_starting_within(
        &self,
        times: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, &TrafficTotals)> {
        self.slots
            .iter()
            .filter(move |slot| slot.start > 0 && times.contains(&slot.start))
            .map(|slot| (slot.start, &slot.sums))
    }

    /// Returns the start time of the oldest interval, and the totals of all intervals up to the one that contains
    /// `now`.
    pub(super) fn intervals_until(&self, now: u64) -> (u64, Vec<Option<TrafficTotals>>) {
        let end = now - now % self.step;
        let first = end.saturating_sub(self.step * (self.slots.len() as u64 - 1));
        let starts = (0..self.slots.len() as u64).map(|i| first + i * self.step);
        let sums =
            starts.map(|start| Some(self.slots[self.slot_index(start)]).filter(|s| s.start == start).map(|s| s.sums));
        (first, sums.collect())
    }

    /// Restores an interval that was read from disk. `is_imported` is true if the interval came from a history file of
    /// the previous format, and so still has to be written to the current file. The interval is ignored if its start
    /// time does not map to the slot at `index`, for example because the number of slots has changed.
    pub(super) fn restore_saved_interval(&mut self, index: usize, start: u64, sums: TrafficTotals, is_imported: bool) {
        if start > 0 && start.is_multiple_of(self.step) && index < self.slots.len() && self.slot_index(start) == index {
            self.slots[index] = IntervalSlot { start, sums, unwritten: is_imported };
        }
    }

    /// Returns the slots that have changed since the previous call, with their indexes.
    pub(super) fn take_unsaved_slots(&mut self) -> impl Iterator<Item = (usize, IntervalSlot)> {
        self.slots
            .iter_mut()
            .enumerate()
            .filter_map(|(index, slot)| std::mem::take(&mut slot.unwritten).then_some((index, *slot)))
    }

    fn slot_index(&self, start: u64) -> usize {
        // The remainder is less than the number of slots, so it fits in a `usize`.
        (start / self.step % self.slots.len() as u64) as usize
    }
}
