//! Replaces a slow connection with a new one to the same mirror.
//!
//! One connection can trickle while its mirror is healthy, and every client of a shared download would inherit it. A thin
//! uplink can cause the same rate. A long download therefore measures a new connection with a short range first.

use core::time::Duration;

use super::Scheduler;
use crate::comparison::{
    RESPONSE_TIMEOUT_MAX, ROUND_TRIPS_UNTIL_HEADERS, SourceComparison, is_much_faster, rate_of, time_for,
};
use crate::download::{Body, Circumstances, Identity, Purpose, Source, TransferId, timeouts};
use crate::time::Instant;

/// A connection that will finish within this time is not worth the bytes of a trial.
const REMAINING_TIME_MIN: Duration = timeouts::DEADLINE.saturating_mul(3);

#[derive(Debug, Default)]
pub(super) struct Reconnection {
    /// The transfer at the front, with the time and the offset at which its current measurement began.
    measurement: Option<(TransferId, Instant, u64)>,
    /// The rate that the last trial has challenged, until the download has been much faster.
    challenged_rate: Option<u64>,
    trial: Option<ConnectionTrial>,
}

#[derive(Clone, Copy, Debug)]
struct ConnectionTrial {
    id: TransferId,
    mirror: usize,
    challenged_rate: u64,
    planned_bytes: u64,
    received_bytes: u64,
    requested_at: Instant,
    /// When the response began, and the front at that time.
    response: Option<(Instant, u64)>,
}

impl ConnectionTrial {
    fn gives_up_at(&self) -> Instant {
        match self.response {
            None => self.requested_at + RESPONSE_TIMEOUT_MAX,
            // A connection that has less than twice the challenged rate cannot win.
            Some((at, _)) => at + (time_for(self.planned_bytes, self.challenged_rate) / 2).min(timeouts::DEADLINE),
        }
    }

    /// The old connection may have recovered, so its progress up to `front` counts too.
    fn has_won(&self, now: Instant, front: u64) -> bool {
        let Some((responded_at, earlier_front)) = self.response else { return false };
        let body_time = now.since(responded_at);
        // The first bytes arrive with the headers, so one round trip is added for them.
        let round_trip = (responded_at.since(self.requested_at) / ROUND_TRIPS_UNTIL_HEADERS).min(body_time);
        is_much_faster(rate_of(self.received_bytes, body_time + round_trip), self.challenged_rate)
            && is_much_faster(self.received_bytes, front.saturating_sub(earlier_front))
    }
}

impl Scheduler {
    /// Starts or ends the trial of a new connection, if either is due.
    pub(super) fn review_connection(
        &mut self,
        now: Instant,
        circumstances: &Circumstances,
        comparison: &mut SourceComparison,
    ) {
        if let Some(trial) = self.reconnection.trial {
            if self.is_running(trial.id) && now < trial.gives_up_at() {
                return self.poll_again_at(trial.gives_up_at());
            }
            return self.end_connection_trial(now, comparison);
        }

        let Some((mirror, rate)) = self.measure_connection(now) else { return };
        self.reconnection.challenged_rate.take_if(|challenged| is_much_faster(rate, *challenged));
        let is_untried = self.reconnection.challenged_rate.is_none_or(|challenged| is_much_faster(challenged, rate));
        let is_long = self.remaining_bytes().is_some_and(|bytes| time_for(bytes, rate) >= REMAINING_TIME_MIN);
        // A silent connection gets its second attempt without a trial.
        if rate == 0 || !is_untried || !is_long || !circumstances.is_awaited {
            return;
        }

        let Some(&(origin, _)) = self.mirrors.get(mirror) else { return };
        let Some(planned_bytes) = comparison.connection_trials.reserve(now, origin, rate) else { return };
        let front = self.front().unwrap_or(0);
        let range = front..front.saturating_add(planned_bytes);
        let id = self.open_second_attempt(now, Source::Mirror(mirror), range, Purpose::ConnectionTrial);
        self.reconnection.challenged_rate = Some(rate);
        self.reconnection.trial = Some(ConnectionTrial {
            id,
            mirror,
            challenged_rate: rate,
            planned_bytes,
            received_bytes: 0,
            requested_at: now,
            response: None,
        });
    }

    /// Returns the mirror at the front and the rate of its connection, once in each [`timeouts::DEADLINE`].
    fn measure_connection(&mut self, now: Instant) -> Option<(usize, u64)> {
        let earlier = self.reconnection.measurement.take();
        if self.properties.identity == Identity::Unknown || self.steering.is_self_limited {
            return None;
        }
        let transfer = self.at_front().next().filter(|transfer| transfer.body == Some(Body::Upstream))?;
        let Source::Mirror(mirror) = transfer.source else { return None };
        let id = transfer.id;
        let offset = transfer.at;

        let (_, began_at, earlier_offset) =
            earlier.filter(|(measured, ..)| *measured == id).unwrap_or((id, now, offset));
        if now.since(began_at) < timeouts::DEADLINE {
            self.reconnection.measurement = Some((id, began_at, earlier_offset));
            return None;
        }
        Some((mirror, rate_of(offset - earlier_offset, now.since(began_at))))
    }

    pub(super) fn record_connection_trial_response(&mut self, now: Instant) {
        let front = self.front().unwrap_or(0);
        if let Some(trial) = &mut self.reconnection.trial {
            trial.response = Some((now, front));
        }
    }

    pub(super) fn record_connection_trial_bytes(
        &mut self,
        now: Instant,
        count: u64,
        comparison: &mut SourceComparison,
    ) {
        let Some(trial) = &mut self.reconnection.trial else { return };
        trial.received_bytes += count;
        if trial.received_bytes >= trial.planned_bytes {
            self.end_connection_trial(now, comparison);
        }
    }

    pub(super) fn end_connection_trial(&mut self, now: Instant, comparison: &mut SourceComparison) {
        let Some(trial) = self.reconnection.trial.take() else { return };
        self.transfers.retain(|transfer| transfer.id != trial.id);
        self.deadline = now;

        let source = Source::Mirror(trial.mirror);
        let is_changing = self.transfers.iter().any(|transfer| transfer.purpose == Purpose::Replacement);
        if !trial.has_won(now, self.front().unwrap_or(0)) {
            comparison.connection_trials.record_loss(now, self.mirrors[trial.mirror].0, trial.challenged_rate);
        } else if self.source == Some(source) && !is_changing {
            self.request_replacement_as_second_attempt(now, source, comparison);
        }
    }
}
