//! The eviction policy.
//!
//! Superseded versions are evicted first, followed by objects that another node also holds, so that the site as a whole
//! caches more than a single node can. Within each of these tiers, the policy is hyperbolic caching (Blankstein, Sen,
//! Freedman, USENIX ATC 2017): an object's value is its number of uses divided by its age and size.
//!
//! An object's value changes over time, so objects cannot be kept in a priority queue by value. Like Redis, the store
//! instead draws a random sample and evicts its least valuable objects. The index is ordered by hash, so reading on
//! from a random key yields a random sample without an in-memory table of all objects. A few large objects are always
//! added to the sample (`store/large.rs`).

use std::cmp::Ordering;

use crate::family::ContentClass;
use crate::os::clock::Timestamp;
use crate::os::disk::DiskSpace;

/// A snapshot of the cache's disk usage and limits.
#[derive(Debug, Clone, Copy)]
pub(super) struct UsageAndLimits {
    /// Bytes that can be evicted: objects, their index entries, and interrupted downloads.
    pub(super) evictable: u64,
    /// Bytes that cannot be evicted: downloads in progress and package indexes.
    pub(super) unevictable: u64,
    pub(super) limit: u64,
    pub(super) space: DiskSpace,
}

impl UsageAndLimits {
    /// Returns the size of the largest download that fits in the cache if everything else is evicted.
    pub(super) fn largest_download_that_fits(&self) -> u64 {
        self.limit.saturating_sub(self.unevictable).min(self.largest_download_that_fits_on_disk())
    }

    /// Returns the size of the largest download that fits on the disk after eviction, ignoring the configured limit.
    pub(super) fn largest_download_that_fits_on_disk(&self) -> u64 {
        (self.space.free + self.evictable).saturating_sub(self.space.bytes_to_keep_free())
    }

    /// Returns the number of bytes that must be evicted so that `incoming` more bytes fit.
    pub(super) fn bytes_to_evict_for(&self, incoming: u64) -> u64 {
        let over_limit = (self.evictable + self.unevictable).saturating_add(incoming).saturating_sub(self.limit);
        let disk_shortfall = incoming.saturating_add(self.space.bytes_to_keep_free()).saturating_sub(self.space.free);
        over_limit.max(disk_shortfall)
    }

    /// Returns this snapshot with its free space corrected for `evicted` bytes that were evicted since the snapshot
    /// `before`. The correction is needed because some file systems report freed space only after a delay.
    pub(super) fn with_evicted_bytes_counted_as_free(self, before: &Self, evicted: u64) -> Self {
        // Count only the bytes that really left the cache: evicting a key frees nothing if another key refers to the
        // same object.
        let removed = before.evictable.saturating_sub(self.evictable).min(evicted);
        let free = self.space.free.max(before.space.free.saturating_add(removed));
        Self { space: DiskSpace { free, ..self.space }, ..self }
    }
}

/// The properties of an object that determine its eviction order.
#[derive(Debug, Clone, Copy)]
pub(super) struct EvictionCandidate {
    pub(super) class: ContentClass,
    pub(super) size: u64,
    pub(super) uses: u64,
    pub(super) stored_at: Timestamp,
    pub(super) used_at: Timestamp,
    pub(super) copies: ReplicationStatus,
    /// Whether the repository has replaced this file with a newer version.
    pub(super) is_superseded: bool,
}

/// Whether other nodes also hold an object that this node has cached. If several nodes hold an object, one of them is
/// chosen to keep it, so that they do not all evict it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicationStatus {
    /// Another node also holds the object and is responsible for keeping it.
    Spare,
    /// Other nodes also hold the object, but this node is responsible for keeping it.
    Duplicate,
    /// No other node holds the object.
    Sole,
}

/// The eviction priority of an object. All objects of an earlier tier are evicted before any of a later tier, however
/// often they are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictionTier {
    /// The object has a newer version and is unlikely to be requested again.
    Superseded,
    Kept(ReplicationStatus),
}

impl EvictionTier {
    pub(super) const LAST: Self = Self::Kept(ReplicationStatus::Sole);
}

impl EvictionCandidate {
    pub(super) fn eviction_tier(&self) -> EvictionTier {
        match (self.is_superseded, self.class) {
            (true, _) => EvictionTier::Superseded,
            // Repository metadata is evicted last: it is small, every client requests it, and packages are of little
            // use without it.
            (_, ContentClass::MutableMetadata | ContentClass::ImmutableMetadata) => EvictionTier::LAST,
            _ => EvictionTier::Kept(self.copies),
        }
    }
}

/// Chooses the objects to evict from a random sample. Objects are evicted in tiers (outdated versions, then objects
/// that peers also hold, then the rest). Returns the earliest tier in the sample, ignoring tiers after `last_tier`, and
/// the less valuable half of that tier's objects, least valuable first.
pub(super) fn select_least_valuable_objects<T>(
    sample: impl IntoIterator<Item = (EvictionCandidate, T)>,
    last_tier: EvictionTier,
    now: Timestamp,
) -> (EvictionTier, Vec<T>) {
    let scored =
        sample.into_iter().map(|(it, entry)| (it.eviction_tier(), EvictionScore(eviction_score(&it, now)), entry));
    let mut sample: Vec<_> = scored.filter(|(tier, ..)| *tier <= last_tier).collect();
    let first = sample.iter().map(|(tier, ..)| *tier).min().unwrap_or(EvictionTier::LAST);
    sample.retain(|(tier, ..)| *tier == first);
    sample.sort_by_key(|(_, score, _)| *score);
    sample.truncate(sample.len().div_ceil(2));
    (first, sample.into_iter().map(|(.., entry)| entry).collect())
}

/// How valuable an object is to keep in the cache. The wrapper gives `f64` a total order for sorting.
#[derive(Debug, Clone, Copy, PartialEq)]
struct EvictionScore(f64);

impl Eq for EvictionScore {}

impl PartialOrd for EvictionScore {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for EvictionScore {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

/// Returns how valuable an object is to keep: its uses per second of age and per byte, weighted by content class.
/// Objects with lower values are evicted first.
fn eviction_score(candidate: &EvictionCandidate, now: Timestamp) -> f64 {
    let weight = match candidate.class {
        ContentClass::MutableMetadata | ContentClass::ImmutableMetadata => 8.0,
        ContentClass::Package => 1.0,
        ContentClass::Other => 0.25,
    };
    let age = now.since(candidate.stored_at).as_secs_f64() + 1.0;
    let idle = now.since(candidate.used_at).as_secs_f64() + 1.0;
    // The time since the last use also lowers the score, so that objects that were popular long ago are eventually
    // evicted.
    weight * candidate.uses.max(1) as f64 / (age.max(1.0) * idle.sqrt() * candidate.size.max(4096) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn bytes_to_evict_respect_size_limit_and_reserved_disk_space() {
        let space = DiskSpace { total: 1000, free: 300 };
        let capacity = UsageAndLimits { evictable: 200, unevictable: 100, limit: 400, space };
        assert_eq!(
            (capacity.bytes_to_evict_for(0), capacity.bytes_to_evict_for(100), capacity.bytes_to_evict_for(150)),
            (0, 0, 50),
            "the size limit applies"
        );
        let capacity = UsageAndLimits { limit: 5000, ..capacity };
        assert_eq!(
            (capacity.bytes_to_evict_for(250), capacity.bytes_to_evict_for(251), capacity.largest_download_that_fits()),
            (0, 1, 450),
            "5% of the disk stays free"
        );
        // Other programs have filled the disk. Evicting everything would at best free the space that must be left for
        // other programs, so no download fits.
        let capacity = UsageAndLimits { space: DiskSpace { total: 1000, free: 0 }, evictable: 30, ..capacity };
        assert_eq!((capacity.bytes_to_evict_for(0), capacity.largest_download_that_fits()), (50, 0));
        assert_eq!(UsageAndLimits { limit: 100, ..capacity }.largest_download_that_fits(), 0);
        assert_eq!(capacity.bytes_to_evict_for(u64::MAX), u64::MAX);
    }

    #[test]
    fn evicted_bytes_count_as_free_before_file_system_reports_them() {
        let space = DiskSpace { total: 1000, free: 50 };
        let before = UsageAndLimits { evictable: 500, unevictable: 0, limit: 5000, space };
        assert_eq!(before.bytes_to_evict_for(100), 100);
        let now = UsageAndLimits { evictable: 400, ..before };
        assert_eq!(
            (now.bytes_to_evict_for(100), now.with_evicted_bytes_counted_as_free(&before, 100).bytes_to_evict_for(100)),
            (100, 0)
        );
        assert_eq!(
            now.with_evicted_bytes_counted_as_free(&before, 60).bytes_to_evict_for(100),
            40,
            "other writes used the rest of the freed space"
        );
        assert_eq!(
            before.with_evicted_bytes_counted_as_free(&before, 100).bytes_to_evict_for(100),
            100,
            "the object is still stored under another key"
        );
        let reported = UsageAndLimits { space: DiskSpace { free: 150, ..space }, ..now };
        assert_eq!(
            reported.with_evicted_bytes_counted_as_free(&before, 100).space.free,
            150,
            "freed space is not counted twice"
        );
    }

    #[test]
    fn large_rarely_used_or_idle_objects_are_evicted_first() {
        let now = Timestamp(1_000_000_000);
        let base = EvictionCandidate {
            class: ContentClass::Package,
            size: 1_000_000,
            uses: 10,
            stored_at: Timestamp(0),
            used_at: Timestamp(900_000_000),
            copies: ReplicationStatus::Sole,
            is_superseded: false,
        };
        let score = |c: EvictionCandidate| eviction_score(&c, now);
        assert!(score(EvictionCandidate { size: 2_000_000, ..base }) < score(base));
        assert!(score(EvictionCandidate { uses: 1, ..base }) < score(base));
        assert!(score(EvictionCandidate { used_at: Timestamp(1000), ..base }) < score(base));
        assert!(score(EvictionCandidate { class: ContentClass::Other, ..base }) < score(base));
        assert!(score(EvictionCandidate { class: ContentClass::MutableMetadata, ..base }) > score(base));
        assert!(score(EvictionCandidate { uses: 0, size: 0, stored_at: now, used_at: now, ..base }).is_finite());
    }

    #[test]
    fn objects_that_peers_also_hold_are_evicted_first() {
        let tier_of = |class, copies, is_superseded| {
            let at = Timestamp(0);
            EvictionCandidate { class, size: 1, uses: 1, stored_at: at, used_at: at, copies, is_superseded }
                .eviction_tier()
        };
        let tiers = [
            tier_of(ContentClass::Package, ReplicationStatus::Sole, true),
            tier_of(ContentClass::Package, ReplicationStatus::Spare, false),
            tier_of(ContentClass::Package, ReplicationStatus::Duplicate, false),
            tier_of(ContentClass::Package, ReplicationStatus::Sole, false),
        ];
        assert!(tiers.is_sorted_by(|a, b| a < b), "{tiers:?}");
        assert_eq!(tier_of(ContentClass::MutableMetadata, ReplicationStatus::Spare, false), tiers[3]);
    }

    /// Simulates several weeks of a small site and returns the hit ratio for packages. Packages with low numbers are
    /// the most popular. Occasionally a client pulls an image that takes 5% of the cache and is never requested again.
    fn simulate_package_hit_ratio(large_sample: usize) -> f64 {
        const SIMULATED_CACHE_BYTES: u64 = 20_000_000_000;
        let mut state = 1_u64;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        // `stored` models the cache index, and is ordered by key hash like the real index.
        let (mut stored, mut large) = (BTreeMap::<u64, EvictionCandidate>::new(), BTreeSet::new());
        let (mut used, mut hits, mut requests) = (0, 0, 0);
        for minute in 0..60_000_u64 {
            let now = Timestamp(minute * 60_000);
            let is_image = minute % 50 == 0;
            let popularity_bound = random(12_000) + 1;
            let (name, size) =
                if is_image { (100_000 + minute, 1_000_000_000) } else { (random(popularity_bound), 2_000_000) };
            let key = name.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            requests += u64::from(!is_image);
            if let Some(known) = stored.get_mut(&key) {
                (known.uses, known.used_at, hits) = (known.uses + 1, now, hits + 1);
                continue;
            }
            while used + size > SIMULATED_CACHE_BYTES {
                let from = random(1 << 31) << 33;
                let drawn = stored.range(from..).chain(stored.range(..from)).take(64);
                let large_objects = large.iter().take(large_sample).map(|key| (key, &stored[key]));
                let sample = drawn.chain(large_objects).map(|(key, candidate)| (*candidate, *key));
                for key in select_least_valuable_objects(sample, EvictionTier::LAST, now).1 {
                    if used + size > SIMULATED_CACHE_BYTES {
                        used -= stored.remove(&key).map_or(0, |removed| removed.size);
                        large.remove(&key);
                    }
                }
            }
            let (class, copies, is_superseded) = (ContentClass::Package, ReplicationStatus::Sole, false);
            let (stored_at, used_at) = (now, now);
            stored.insert(key, EvictionCandidate { class, size, uses: 1, stored_at, used_at, copies, is_superseded });
            used += size;
            if is_image {
                large.insert(key);
            }
        }
        hits as f64 / requests as f64
    }

    #[test]
    fn sampling_large_objects_improves_package_hit_ratio() {
        let (with, without) = (simulate_package_hit_ratio(16), simulate_package_hit_ratio(0));
        assert!(with > without + 0.1, "hit ratio {with} with large objects in the sample, {without} without");
    }
}
