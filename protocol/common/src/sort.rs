//! Stable sorts that share one copy of the algorithm. The compiler generates the standard library's sort again for each
//! caller, which slows the build. Code that sorts for every request, or sorts very many items, uses that sort anyway.

use std::cmp::Ordering;

/// Stable sorts for slices whose sorting time does not matter. Each call allocates one index for each item.
pub trait SharedSort<T> {
    /// Sorts like [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts like [`slice::sort_by_cached_key`], and so calls `key` only once for each item.
    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> SharedSort<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = swaps_that_sort(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        swaps.into_iter().enumerate().for_each(|(a, b)| self.swap(a, b));
    }

    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<_> = self.iter().map(key).collect();
        let swaps = swaps_that_sort(self.len(), &mut |a, b| keys[a].cmp(&keys[b]));
        swaps.into_iter().enumerate().for_each(|(a, b)| self.swap(a, b));
    }
}

/// Returns, for each position in turn, the position to swap it with. `compare` gets the items' original positions.
#[inline(never)]
fn swaps_that_sort(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut swaps: Vec<_> = (0..len).collect();
    swaps.sort_by(|a, b| compare(*a, *b));
    for position in 0..len {
        // An earlier swap may have moved the item that belongs at this position, so find out where it is now.
        while swaps[position] < position {
            swaps[position] = swaps[swaps[position]];
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_equals_that_of_the_standard_stable_sort() {
        for len in 0..=6 {
            for digits in 0..6_usize.pow(len) {
                let items: Vec<_> = (0..len).map(|place| (digits / 6_usize.pow(place) % 6, place)).collect();
                let [mut expected, mut by_comparison, mut by_key] = [(); 3].map(|()| items.clone());
                expected.sort_by_key(|item| item.0);
                by_comparison.order_by(|a, b| a.0.cmp(&b.0));
                by_key.order_by_key(|item| item.0);
                assert_eq!((&by_comparison, &by_key), (&expected, &expected));
            }
        }
    }
}
