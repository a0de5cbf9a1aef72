//! Monotonic counters with Prometheus names and help texts.
//!
//! Counters are sharded: each thread increments its own cache line, and a reader sums the shards. The common metrics
//! crates use one atomic for all threads, whose cache line would bounce between cores on every response.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::exposition::MetricsPage;

/// The number of shards per counter. If there are more threads than this, some of them share a shard.
const SHARD_COUNT: usize = 8;

/// The labels of one time series, as pairs such as `("class", "package")`.
type Labels = Vec<(&'static str, &'static str)>;

/// A metric that can be exported to Prometheus. Every time series is exported from startup, with a value of zero.
/// Prometheus detects an increase only relative to an earlier sample, so it would miss the first event of a series that
/// appeared later.
pub(super) trait Metric {
    fn export(&self, page: &mut MetricsPage);
}

/// A counter with one value for each of `N` fixed label combinations.
#[derive(Debug)]
pub(super) struct Counter<const N: usize = 1> {
    name: &'static str,
    help: &'static str,
    labels: fn(usize) -> Labels,
    shards: [Shard<N>; SHARD_COUNT],
}

/// One thread's share of a counter. The alignment keeps shards in separate pairs of cache lines, because CPUs prefetch
/// adjacent lines together.
#[derive(Debug)]
#[repr(align(128))]
struct Shard<const N: usize>([AtomicU64; N]);

impl Counter {
    pub(super) fn new(name: &'static str, help: &'static str) -> Self {
        Self::with_labels(name, help, |_| Labels::new())
    }

    pub(super) fn add(&self, amount: u64) {
        self.add_to_series(0, amount);
    }

    pub(super) fn unlabelled_value(&self) -> u64 {
        self.series_value(0)
    }
}

impl<const N: usize> Counter<N> {
    /// Creates a counter with `N` series. `labels` maps the index of a series to its labels.
    pub(super) fn with_labels(name: &'static str, help: &'static str, labels: fn(usize) -> Labels) -> Self {
        let shard = |_| Shard(std::array::from_fn(|_| AtomicU64::new(0)));
        Self { name, help, labels, shards: std::array::from_fn(shard) }
    }

    pub(super) fn add_to_series(&self, index: usize, amount: u64) {
        self.shards[current_thread_shard()].0[index].fetch_add(amount, Ordering::Relaxed);
    }

    pub(super) fn series_value(&self, index: usize) -> u64 {
        self.shards.iter().map(|shard| shard.0[index].load(Ordering::Relaxed)).sum()
    }
}

impl<const N: usize> Metric for Counter<N> {
    fn export(&self, page: &mut MetricsPage) {
        page.start_metric_family(self.name, "counter", self.help);
        for index in 0..N {
            page.write_sample(&(self.labels)(index), self.series_value(index));
        }
    }
}

fn current_thread_shard() -> usize {
    static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static THREAD_SHARD: Cell<usize> = Cell::new(NEXT_SHARD.fetch_add(1, Ordering::Relaxed) % SHARD_COUNT);
    }
    THREAD_SHARD.get()
}

/// A counter with one time series for each value of a single label. Incrementing takes a lock, so use this type only
/// for rare events. Label values that were not declared in advance are counted too.
#[derive(Debug)]
pub(super) struct SingleLabelCounter {
    name: &'static str,
    help: &'static str,
    label: &'static str,
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl SingleLabelCounter {
    pub(super) fn new(
        name: &'static str,
        help: &'static str,
        label: &'static str,
        label_values: &[&'static str],
    ) -> Self {
        let counts = label_values.iter().map(|value| (*value, 0)).collect();
        Self { name, help, label, counts: Mutex::new(counts) }
    }

    pub(super) fn add(&self, label: &'static str) {
        *self.counts.lock().entry(label).or_default() += 1;
    }
}

impl Metric for SingleLabelCounter {
    fn export(&self, page: &mut MetricsPage) {
        page.start_metric_family(self.name, "counter", self.help);
        for (label, count) in self.counts.lock().iter() {
            page.write_sample(&[(self.label, label)], count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exported_sample_lines(metric: &dyn Metric) -> Vec<String> {
        let mut page = MetricsPage::default();
        metric.export(&mut page);
        page.into_text().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn concurrent_increments_are_all_counted() {
        let total = Counter::new("a_total", "A.");
        let pairs = Counter::<2>::with_labels("b_total", "B.", |_| vec![]);
        std::thread::scope(|scope| {
            for _ in 0..20 {
                scope.spawn(|| {
                    for _ in 0..1000 {
                        total.add(3);
                        pairs.add_to_series(1, 2);
                    }
                });
            }
        });
        assert_eq!((total.unlabelled_value(), pairs.series_value(0), pairs.series_value(1)), (60_000, 0, 40_000));
    }

    #[test]
    fn series_are_exported_as_zero_before_the_first_event() {
        let labels = |index| vec![("kind", ["x", "y"][index])];
        let counter = Counter::<2>::with_labels("b_total", "B.", labels);
        let single_label = SingleLabelCounter::new("c_total", "C.", "cause", &["corrupt"]);
        assert_eq!(exported_sample_lines(&counter), ["b_total{kind=\"x\"} 0", "b_total{kind=\"y\"} 0"]);
        assert_eq!(exported_sample_lines(&single_label), ["c_total{cause=\"corrupt\"} 0"]);
        single_label.add("new");
        assert_eq!(exported_sample_lines(&single_label), ["c_total{cause=\"corrupt\"} 0", "c_total{cause=\"new\"} 1"]);
    }
}
