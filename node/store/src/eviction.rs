//! The eviction policy.
//!
//! *Dead* files are evicted first: replaced versions, and files that no metadata lists and that nobody has requested for
//! months. *Idle* objects, which nobody has requested for a week, follow: spare copies first, and then the least recently
//! used. For the rest, the policy is hyperbolic caching (Blankstein, Sen, Freedman, USENIX ATC 2017): an object's value is
//! its number of uses divided by its age and size. A spare copy is worth less, so that the site caches more than a single
//! node can.
//!
//! An object's value changes over time, so objects cannot be kept in a priority queue by value. Like Redis, the store
//! instead draws a random sample and evicts its least valuable objects. The index is ordered by hash, so reading on
//! from a random key yields a random sample without an in-memory table of all objects. A few large objects are always
//! added to the sample (`large.rs`).

use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_base::os::disk::DiskSpace;
use imirror_content::family::ContentClass;
use imirror_content::repository::Standing;

/// An object is idle once nobody has requested it for this long. The machines of a site install an update within about a
/// week, and until then a large new package must not lose against small old ones.
const TIME_UNTIL_IDLE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A file that no metadata lists is dead once nobody has requested it for this long, which outlasts a summer break.
pub const TIME_UNTIL_DEAD: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The value of a spare copy, relative to a copy on which the site relies.
const SPARE_COPY_WEIGHT: f64 = 0.25;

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
    /// Whether another node also holds the object and is responsible for keeping it.
    pub(super) is_kept_by_peer: bool,
    pub(super) standing: Standing,
}

/// The objects that a write may evict. Each scope includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictionScope {
    DeadFiles,
    IdleSpareCopies,
    SpareCopies,
    Everything,
}

/// The eviction priority of an object. All objects of an earlier tier are evicted before any of a later tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionTier {
    Dead,
    IdleSpare,
    Idle,
    InUse,
}

impl EvictionCandidate {
    pub(super) fn is_dead(&self, now: Timestamp) -> bool {
        match self.standing {
            Standing::Listed => false,
            Standing::Unknown => now.since(self.used_at) > TIME_UNTIL_DEAD,
            Standing::ProbablyReplaced => now.since(self.used_at) > TIME_UNTIL_IDLE,
            Standing::Replaced => true,
        }
    }

    /// Returns whether evicting the object takes a file from the zone that clients are using.
    pub(super) fn is_needed(&self, now: Timestamp) -> bool {
        self.tier(now) == EvictionTier::InUse && !self.is_kept_by_peer
    }

    /// Returns whether the object is ranked by its last use, regardless of its size.
    pub(super) fn is_ranked_by_last_use(&self, now: Timestamp) -> bool {
        self.tier(now) == EvictionTier::Idle
    }

    fn tier(&self, now: Timestamp) -> EvictionTier {
        if self.is_dead(now) {
            EvictionTier::Dead
        } else if now.since(self.used_at) <= TIME_UNTIL_IDLE {
            EvictionTier::InUse
        } else if self.is_spare() {
            EvictionTier::IdleSpare
        } else {
            EvictionTier::Idle
        }
    }

    /// Repository metadata is never spare: every client requests it, and packages are of little use without it.
    fn is_spare(&self) -> bool {
        self.is_kept_by_peer && matches!(self.class, ContentClass::Package | ContentClass::Other)
    }

    fn narrowest_scope(&self, now: Timestamp) -> EvictionScope {
        match self.tier(now) {
            EvictionTier::Dead => EvictionScope::DeadFiles,
            EvictionTier::IdleSpare => EvictionScope::IdleSpareCopies,
            EvictionTier::InUse if self.is_spare() => EvictionScope::SpareCopies,
            EvictionTier::Idle | EvictionTier::InUse => EvictionScope::Everything,
        }
    }
}

/// Chooses the objects to evict from a random sample. Of the objects in `scope`, returns the less valuable half of the
/// earliest tier, least valuable first.
pub(super) fn select_least_valuable_objects<T>(
    sample: impl IntoIterator<Item = (EvictionCandidate, T)>,
    scope: EvictionScope,
    now: Timestamp,
) -> Vec<T> {
    let in_scope = sample.into_iter().filter(|(it, _)| it.narrowest_scope(now) <= scope);
    let mut sample: Vec<_> = in_scope.map(|(it, entry)| (it.tier(now), eviction_score(&it, now), entry)).collect();
    let first = sample.iter().map(|(tier, ..)| *tier).min();
    sample.retain(|(tier, ..)| Some(*tier) == first);
    sample.sort_by(|(_, a, _), (_, b, _)| a.total_cmp(b));
    sample.truncate(sample.len().div_ceil(2));
    sample.into_iter().map(|(.., entry)| entry).collect()
}

/// Returns how valuable an object is to keep, compared with others of its tier. Objects
/// with lower values are evicted first.
fn eviction_score(candidate: &EvictionCandidate, now: Timestamp) -> f64 {
    let weight = match candidate.class {
        ContentClass::MutableMetadata | ContentClass::ImmutableMetadata => 8.0,
        ContentClass::Package => 1.0,
        ContentClass::Other => 0.25,
    };
    let weight = if candidate.is_spare() { weight * SPARE_COPY_WEIGHT } else { weight };
    let age = now.since(candidate.stored_at).as_secs_f64() + 1.0;
    let idle = now.since(candidate.used_at).as_secs_f64() + 1.0;
    if candidate.is_ranked_by_last_use(now) {
        // Sizes and past uses would let the previous release's small or popular packages outlast the current release.
        return weight / idle;
    }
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
            is_kept_by_peer: false,
            standing: Standing::Listed,
        };
        let score = |c: EvictionCandidate| eviction_score(&c, now);
        assert!(score(EvictionCandidate { size: 2_000_000, ..base }) < score(base));
        assert!(score(EvictionCandidate { uses: 1, ..base }) < score(base));
        assert!(score(EvictionCandidate { used_at: Timestamp(500_000_000), ..base }) < score(base));
        assert!(score(EvictionCandidate { class: ContentClass::Other, ..base }) < score(base));
        assert!(score(EvictionCandidate { class: ContentClass::MutableMetadata, ..base }) > score(base));
        assert!(score(EvictionCandidate { uses: 0, size: 0, stored_at: now, used_at: now, ..base }).is_finite());
    }

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    const NOW: Timestamp = Timestamp(100 * DAY_MS);

    fn package(days_old: u64, is_kept_by_peer: bool) -> EvictionCandidate {
        let class = ContentClass::Package;
        let at = Timestamp(NOW.0 - days_old * DAY_MS);
        EvictionCandidate {
            class,
            size: 10_000,
            uses: 1,
            stored_at: at,
            used_at: at,
            is_kept_by_peer,
            standing: Standing::Listed,
        }
    }

    #[test]
    fn only_current_demand_outweighs_being_the_sole_copy() {
        let sole = package(2, false);
        let spare = package(2, true);
        for (kept, evicted) in [
            (sole, spare),
            (package(60, false), EvictionCandidate { uses: 50, ..package(8, true) }),
            (
                EvictionCandidate { size: 5_000_000, ..package(9, false) },
                EvictionCandidate { uses: 50, ..package(60, false) },
            ),
            (EvictionCandidate { uses: 5, ..spare }, sole),
            (package(0, true), sole),
            (EvictionCandidate { size: 500_000_000, ..package(6, true) }, package(8, false)),
            (package(90, true), EvictionCandidate { standing: Standing::Replaced, ..sole }),
        ] {
            let sample = [(kept, "kept"), (evicted, "evicted")];
            assert_eq!(
                select_least_valuable_objects(sample, EvictionScope::Everything, NOW),
                ["evicted"],
                "{sample:?}"
            );
        }
    }

    #[test]
    fn only_the_widest_scope_includes_sole_copies_and_metadata() {
        for (candidate, scope) in [
            (EvictionCandidate { standing: Standing::Replaced, ..package(0, false) }, EvictionScope::DeadFiles),
            (EvictionCandidate { standing: Standing::Unknown, ..package(91, false) }, EvictionScope::DeadFiles),
            (EvictionCandidate { standing: Standing::Unknown, ..package(89, false) }, EvictionScope::Everything),
            (EvictionCandidate { standing: Standing::ProbablyReplaced, ..package(8, false) }, EvictionScope::DeadFiles),
            (
                EvictionCandidate { standing: Standing::ProbablyReplaced, ..package(6, false) },
                EvictionScope::Everything,
            ),
            (package(8, true), EvictionScope::IdleSpareCopies),
            (package(6, true), EvictionScope::SpareCopies),
            (package(99, false), EvictionScope::Everything),
            (EvictionCandidate { class: ContentClass::MutableMetadata, ..package(8, true) }, EvictionScope::Everything),
        ] {
            assert_eq!(candidate.narrowest_scope(NOW), scope, "{candidate:?}");
        }
    }

    #[test]
    fn only_a_sole_copy_in_use_is_needed() {
        let replaced = EvictionCandidate { standing: Standing::Replaced, ..package(0, false) };
        let candidates = [package(6, false), package(8, false), package(0, true), replaced];
        assert_eq!(candidates.map(|it| it.is_needed(NOW)), [true, false, false, false]);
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
        let mut stored = BTreeMap::<u64, EvictionCandidate>::new();
        let mut large = BTreeSet::new();
        let mut used = 0;
        let mut hits = 0;
        let mut requests = 0;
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
                for key in select_least_valuable_objects(sample, EvictionScope::Everything, now) {
                    if used + size > SIMULATED_CACHE_BYTES {
                        used -= stored.remove(&key).map_or(0, |removed| removed.size);
                        large.remove(&key);
                    }
                }
            }
            stored.insert(key, EvictionCandidate { size, stored_at: now, used_at: now, ..package(0, false) });
            used += size;
            if is_image {
                large.insert(key);
            }
        }
        hits as f64 / requests as f64
    }

    #[test]
    fn sampling_large_objects_improves_package_hit_ratio() {
        let with = simulate_package_hit_ratio(16);
        let without = simulate_package_hit_ratio(0);
        assert!(with > without + 0.1, "hit ratio {with} with large objects in the sample, {without} without");
    }
}
