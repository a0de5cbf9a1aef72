//! A set of byte ranges, kept sorted, disjoint and non-adjacent.

use std::ops::Range;

#[derive(Debug, Default)]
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

    /// Returns whether the set has every byte of `range`.
    pub(super) fn covers(&self, range: &Range<u64>) -> bool {
        let index = self.0.partition_point(|it| it.end <= range.start);
        range.is_empty() || self.0.get(index).is_some_and(|it| it.start <= range.start && range.end <= it.end)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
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
            prop_assert_eq!(ranges.is_empty(), !model.contains(&true));
            for end in at..90 {
                prop_assert_eq!(ranges.covers(&(at..end)), (at..end).all(|i| model[i as usize]));
            }
        }
    }
}
