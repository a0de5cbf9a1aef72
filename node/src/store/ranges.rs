//! A set of byte ranges, kept sorted, disjoint and non-adjacent.

use std::ops::Range;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RangeSet(Vec<Range<u64>>);

impl RangeSet {
    pub(super) fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let from = self.0.partition_point(|r| r.end < range.start);
        let to = self.0.partition_point(|r| r.start <= range.end);
        let mut merged = range;
        if from < to {
            merged.start = merged.start.min(self.0[from].start);
            merged.end = merged.end.max(self.0[to - 1].end);
        }
        self.0.splice(from..to, [merged]);
    }

    /// Returns the end of the range that contains `offset`, or `offset` itself if no range contains it.
    pub(super) fn end_of_range_containing(&self, offset: u64) -> u64 {
        let i = self.0.partition_point(|r| r.end <= offset);
        self.0.get(i).filter(|r| r.start <= offset).map_or(offset, |r| r.end)
    }

    /// Returns the first contiguous range at or after `offset`.
    pub(super) fn next_range(&self, offset: u64) -> Option<Range<u64>> {
        let i = self.0.partition_point(|r| r.end <= offset);
        self.0.get(i).map(|r| r.start.max(offset)..r.end)
    }

    /// Returns the first range inside `within` that this set does not cover.
    pub(super) fn first_gap(&self, within: Range<u64>) -> Option<Range<u64>> {
        let start = self.end_of_range_containing(within.start);
        let i = self.0.partition_point(|r| r.start < start);
        let end = self.0.get(i).map_or(within.end, |r| r.start.min(within.end));
        (start < end).then_some(start..end)
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.0.iter().map(|r| r.end - r.start).sum()
    }

    /// Returns whether the ranges are non-empty, sorted, non-adjacent and within `0..total`.
    pub(super) fn is_valid(&self, total: u64) -> bool {
        self.0.iter().all(|r| r.start < r.end && r.end <= total) && self.0.windows(2).all(|w| w[0].end < w[1].start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn random_inserts_match_a_bitmap(inserts in prop::collection::vec((0u64..64, 0u64..20), 0..20), at in 0u64..90) {
            let mut ranges = RangeSet::default();
            let mut model = [false; 90];
            for (start, len) in inserts {
                ranges.insert(start..start + len);
                (start..start + len).for_each(|i| model[i as usize] = true);
            }
            prop_assert!(ranges.is_valid(90));
            prop_assert_eq!(ranges.total_bytes(), model.iter().filter(|b| **b).count() as u64);
            let until = (at..90).find(|i| !model[*i as usize]).unwrap_or(90);
            prop_assert_eq!(ranges.end_of_range_containing(at), until);
            let next = (at..90).find(|i| model[*i as usize]);
            prop_assert_eq!(ranges.next_range(at), next.map(|start| start..ranges.end_of_range_containing(start)));
            let gap = (at..90).find(|i| !model[*i as usize]).map(|s| s..(s..90).find(|i| model[*i as usize]).unwrap_or(90));
            prop_assert_eq!(ranges.first_gap(at..90), gap);
        }
    }
}
