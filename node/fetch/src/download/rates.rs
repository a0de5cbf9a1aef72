//! Shares one [`SourceComparison`] among all downloads, and gives it the time.

use imirror_base::os::entropy;
use imirror_content::{KeyHash, Url};
use imirror_protocol::comparison::{SourceComparison, SourceId};
use imirror_protocol::{self as protocol, Key};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The recent rates of the node's sources.
pub(crate) struct SourceRates {
    comparison: Mutex<SourceComparison>,
    started_at: Instant,
}

/// Returns the hash by which the comparison knows the server of `mirror`.
pub(super) fn origin_key(mirror: &Url) -> Key {
    let origin = &mirror.as_str()[..mirror.as_str().len() - mirror.path_and_query().len()];
    Key(KeyHash::of(origin.as_bytes()).0)
}

impl SourceRates {
    pub(super) fn new() -> Self {
        let [seed, ..] = entropy::random_bytes();
        Self { comparison: Mutex::new(SourceComparison::new(seed)), started_at: Instant::now() }
    }

    /// Converts a time of the comparison and the schedulers to a time of the runtime.
    pub(super) fn to_runtime_time(&self, time: protocol::Instant) -> Instant {
        self.started_at + time.since(protocol::Instant::default())
    }

    pub(super) fn update<T>(&self, action: impl FnOnce(&mut SourceComparison, protocol::Instant) -> T) -> T {
        action(&mut self.comparison.lock(), protocol::Instant::default() + self.started_at.elapsed())
    }

    /// Moves a mirror to the front if it is known to be clearly faster than the first.
    pub(crate) fn put_fastest_first(&self, mirrors: &mut [Url]) {
        if mirrors.len() > 1 {
            let sources: Vec<SourceId> = mirrors.iter().map(origin_key).map(SourceId::Mirror).collect();
            mirrors[..=self.update(|comparison, now| comparison.choose(now, &sources))].rotate_right(1);
        }
    }
}
