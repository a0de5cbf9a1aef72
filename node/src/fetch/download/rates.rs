//! Shares one [`SourceComparison`] among all downloads, and gives it the time.

use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::comparison::{Decision, Situation, SourceComparison, SourceId, Trial};
use imirror_protocol::{self as protocol, Key};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::content::{KeyHash, Url};
use crate::os::entropy;

/// The recent rates of the node's sources.
pub(crate) struct SourceRates {
    comparison: Mutex<SourceComparison>,
    started_at: Instant,
}

pub(super) fn mirror_id(mirror: &Url) -> SourceId {
    let origin = &mirror.as_str()[..mirror.as_str().len() - mirror.path_and_query().len()];
    SourceId::Mirror(Key(KeyHash::of(origin.as_bytes()).0))
}

impl SourceRates {
    pub(super) fn new() -> Arc<Self> {
        let [seed, ..] = entropy::random_bytes();
        Arc::new(Self { comparison: Mutex::new(SourceComparison::new(seed)), started_at: Instant::now() })
    }

    fn update<T>(&self, action: impl FnOnce(&mut SourceComparison, protocol::Instant) -> T) -> T {
        action(&mut self.comparison.lock(), protocol::Instant::default() + self.started_at.elapsed())
    }

    /// Moves a mirror to the front if it is known to be clearly faster than the first.
    pub(crate) fn put_fastest_first(&self, mirrors: &mut [Url]) {
        if mirrors.len() > 1 {
            let sources: Vec<SourceId> = mirrors.iter().map(mirror_id).collect();
            mirrors[..=self.update(|comparison, now| comparison.choose(now, &sources))].rotate_right(1);
        }
    }

    /// See [`SourceComparison::decide`]. The caller must pass a trial to [`Self::start_trial`] at once.
    pub(super) fn decide(&self, situation: Situation<'_>) -> Decision {
        self.update(|comparison, now| comparison.decide(now, situation))
    }

    pub(super) fn received_from(&self, source: SourceId) -> u64 {
        self.comparison.lock().received_from(source)
    }

    /// Measures `source` by a transfer of `bytes`, until the result is dropped.
    pub(super) fn start_meter(self: &Arc<Self>, source: SourceId, bytes: u64) -> TransferMeter {
        self.update(|comparison, now| comparison.begin_transfer(now, source, bytes));
        TransferMeter { rates: self.clone(), source, remaining: bytes }
    }

    pub(super) fn start_trial(&self, trial: Trial) -> RunningTrial<'_> {
        RunningTrial { rates: self, trial: Some(trial) }
    }
}

/// Counts the bytes of one transfer towards the rate of its source.
pub(super) struct TransferMeter {
    rates: Arc<SourceRates>,
    pub(super) source: SourceId,
    remaining: u64,
}

impl TransferMeter {
    pub(super) fn record(&mut self, bytes: u64) {
        let bytes = bytes.min(self.remaining);
        self.remaining -= bytes;
        self.rates.update(|comparison, now| comparison.record_bytes(now, self.source, bytes));
    }
}

impl Drop for TransferMeter {
    fn drop(&mut self) {
        self.rates.update(|comparison, now| comparison.end_transfer(now, self.source, self.remaining));
    }
}

/// The node's only running trial, which is written off if it is dropped without a result.
pub(super) struct RunningTrial<'a> {
    rates: &'a SourceRates,
    trial: Option<Trial>,
}

impl RunningTrial<'_> {
    /// See [`SourceComparison::fail_trial`].
    pub(super) fn fail(mut self) {
        if let Some(trial) = self.trial.take() {
            self.rates.update(|comparison, now| comparison.fail_trial(now, trial));
        }
    }

    /// See [`SourceComparison::finish_trial`].
    pub(super) fn finish(mut self, bytes: (u64, u64), time: Duration) {
        if let Some(trial) = self.trial.take() {
            self.rates.update(|comparison, now| comparison.finish_trial(now, trial, bytes, time));
        }
    }
}

impl Drop for RunningTrial<'_> {
    fn drop(&mut self) {
        if let Some(trial) = self.trial {
            self.rates.update(|comparison, now| comparison.write_off_trial(now, trial));
        }
    }
}
