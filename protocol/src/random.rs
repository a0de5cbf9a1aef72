//! Seeded pseudo-random numbers for choosing gossip partners and for jitter. Never use them for secrets.

use core::convert::Infallible;
use core::time::Duration;

/// The SplitMix64 generator. It has one word of state and a full period, which is good enough for choosing peers.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) const fn seeded(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scramble_bits(self.0)
    }

    /// Returns a number below `bound`, or zero if `bound` is zero.
    pub(crate) const fn next_below(&mut self, bound: usize) -> usize {
        ((self.next() as u128 * bound as u128) >> 64) as usize
    }

    /// Returns a duration between 1 and 1.5 times `base`, so that nodes started together do not stay synchronised.
    pub(crate) fn jitter(&mut self, base: Duration) -> Duration {
        base + base / 128 * (self.next() % 64) as u32
    }

    /// Returns up to `count` distinct elements of `items`, in random order.
    pub(crate) fn choose_distinct<T: Copy>(&mut self, items: &[T], count: usize) -> alloc::vec::Vec<T> {
        let mut pool = items.to_vec();
        let count = count.min(pool.len());
        for index in 0..count {
            let other = index + self.next_below(pool.len() - index);
            pool.swap(index, other);
        }
        pool.truncate(count);
        pool
    }
}

/// The SplitMix64 finaliser, in which every input bit affects every output bit. It is not cryptographically secure.
pub(crate) const fn scramble_bits(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

impl rand_core::TryRng for Random {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            let word = self.next().to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_matches_the_splitmix64_reference() {
        let mut random = Random::seeded(1_234_567);
        assert_eq!(random.next(), 6_457_827_717_110_365_317);
        assert_eq!(random.next(), 3_203_168_211_198_807_973);
    }

    #[test]
    fn picked_elements_are_distinct() {
        let mut random = Random::seeded(7);
        let items: alloc::vec::Vec<u32> = (0..20).collect();
        for count in 0..25 {
            let mut picked = random.choose_distinct(&items, count);
            picked.sort_unstable();
            picked.dedup();
            assert_eq!(picked.len(), count.min(20));
        }
        assert_eq!(random.next_below(0), 0);
    }
}
