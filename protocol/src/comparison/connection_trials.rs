//! Limits what a node's trials of new connections add to its uplink. They have a budget of their own, because they
//! would otherwise use up the trials of other sources on every thin uplink.

use super::{
    EXTRA_COPY_SPEEDUP, RATE_TTL, RESERVE_BYTES, RESERVE_REFILL_RATE, TRIAL_BYTES_MIN, bytes_in, is_much_faster,
};
use crate::identity::Key;
use crate::time::Instant;

/// Beyond the reserve, the trials read at most one part in this many of the bytes from upstream.
const SHARE_DIVISOR: u64 = 64;

/// The most bytes that earlier downloads can save up.
const SAVED_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct ConnectionTrialBudget {
    bytes: u64,
    refilled_at: Instant,
    /// The mirror, the challenged rate and the time of the last trial that was lost.
    last_loss: Option<(Key, u64, Instant)>,
}

impl ConnectionTrialBudget {
    pub(super) fn new() -> Self {
        Self { bytes: RESERVE_BYTES, refilled_at: Instant::default(), last_loss: None }
    }

    /// Records that `bytes` have arrived from upstream.
    pub(crate) fn earn(&mut self, bytes: u64) {
        self.bytes = (self.bytes + bytes / SHARE_DIVISOR).min(SAVED_BYTES_MAX);
    }

    /// Returns the size of a trial against a connection to `origin` that has `rate`, and charges it. Returns `None` if
    /// the budget allows no conclusive trial, or if a recent one has shown that such a rate is normal.
    pub(crate) fn reserve(&mut self, now: Instant, origin: Key, rate: u64) -> Option<u64> {
        if let Some((tried_origin, tried_rate, at)) = self.last_loss
            && tried_origin == origin
            && now.since(at) < RATE_TTL
            && !is_much_faster(tried_rate, rate)
        {
            return None;
        }

        let refill = bytes_in(now.since(self.refilled_at), RESERVE_REFILL_RATE);
        self.bytes += refill.min(RESERVE_BYTES.saturating_sub(self.bytes));
        self.refilled_at = now;

        // A server that limits each connection can send a second's worth at once, so a trial must be much longer.
        let bytes = rate.saturating_mul(EXTRA_COPY_SPEEDUP).max(TRIAL_BYTES_MIN.0);
        self.bytes = self.bytes.checked_sub(bytes)?;
        Some(bytes)
    }

    pub(crate) const fn record_loss(&mut self, now: Instant, origin: Key, rate: u64) {
        self.last_loss = Some((origin, rate, now));
    }
}
