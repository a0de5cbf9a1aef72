//! Decides when a download tries another source, and when it changes to one. All rates are in bytes per second.
//!
//! No rate counts as slow by itself. A node measures each source over all its downloads from that source. If much time
//! remains, it runs a *trial*, in which it reads a short range from a source that has no recent measurement. It changes
//! to a source that is clearly faster, and remembers the rates for the next file. Only files with a digest take part,
//! because nothing else shows that two sources have the same bytes.

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;

use crate::identity::{Key, NodeId};
use crate::time::Instant;

/// The interval at which a download should call [`SourceComparison::decide`].
pub const DECISION_INTERVAL: Duration = Duration::from_millis(250);

/// How long a rate is remembered after it was measured.
pub(crate) const RATE_TTL: Duration = Duration::from_secs(60);

/// Another source is tried only if the current one needs at least this long, because a trial takes up to a second.
pub(crate) const REMAINING_TIME_FOR_TRIAL_MIN: Duration = Duration::from_secs(2);

/// A download changes its source only if the current one needs longer than this, because a new request takes time too.
const REMAINING_TIME_FOR_CHANGE_MIN: Duration = Duration::from_millis(100);

/// Trials that find nothing better read at most one part in this many of the downloaded bytes from upstream.
pub(crate) const TRIAL_SHARE_DIVISOR: u64 = 32;

/// The minimum timeout for the response headers of an alternative source. The current source keeps sending meanwhile.
pub const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The maximum timeout for the response headers of an alternative source. It equals pacman's timeout for a silent server.
pub const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// A trial waits for response headers for one part in this many of the download's remaining time. The node runs no other
/// trial meanwhile, so a long wait is worthwhile only if much time can be saved.
const RESPONSE_WAIT_DIVISOR: u32 = 8;

/// A new HTTPS connection takes about this many round trips until the response headers arrive.
const ROUND_TRIPS_UNTIL_HEADERS: u32 = 4;

/// During TCP's slow start, a trial's response body takes up to this many times as long as its response headers.
const SLOW_START_HEADER_TIMES: u32 = 4;

/// The longest time for which a trial waits for slow start. It covers a round trip of 600 ms.
const SLOW_START_TIME_MAX: Duration = Duration::from_secs(3);

/// The pause after a trial in which a source was silent starts at the first value, and doubles up to the second.
const FAILED_TRIAL_PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(15));

/// A download leaves a peer for a mirror only after this many samples, and judges the peer by the best of them. One pause
/// of two seconds can spoil no more than two.
const SAMPLES_BEFORE_LEAVING_SITE: usize = 3;

/// The time of transfer from which one sample of a rate is taken.
pub(crate) const SAMPLE_TIME: Duration = Duration::from_secs(1);

/// The number of samples for which another node's source is observed before it is doubted. That gives the node which is in
/// charge of the source time to repair it. Each node picks a number, so that the first to leave can serve the others.
const SHARED_SOURCE_SAMPLES: core::ops::Range<usize> = 5..9;

/// A further copy on the uplink delays the whole site, so it must be this many times as fast as the current source.
const EXTRA_COPY_SPEEDUP: u64 = 3;

/// A trial can be as short as the first value if the current source trickles. Otherwise it needs the second, because
/// links and servers let a short burst pass at any speed.
const TRIAL_BYTES_MIN: (u64, u64) = (16 << 10, 128 << 10);

/// A trial of this many bytes is allowed beyond the budget if earlier trials have been paid off, or if the source
/// trickles. Such a source would otherwise never earn the trial that gets rid of it.
const RESERVE_BYTES: u64 = 192 << 10;

/// The rate at which a fruitless trial from the reserve is paid off, before the next is allowed.
const RESERVE_REFILL_RATE: u64 = 320;

/// The most bytes that earlier downloads can save up for trials.
const SAVED_BUDGET_BYTES_MAX: i64 = 16 << 20;

/// The maximum number of sources whose rates are remembered.
const SOURCES_MAX: usize = 1024;

/// A source whose rate is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceId {
    /// The peers that relay running downloads. Their rate says nothing about any one of them.
    Relays,
    /// A peer that has the whole file.
    Holder(NodeId),
    /// An upstream server, identified by a hash of its origin.
    Mirror(Key),
}

/// A download's situation at the time of a decision.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The source that the download is reading from.
    pub current: SourceId,
    /// Whether that source is a holder which reports a high load.
    pub is_busy: bool,
    /// Who is in charge of that source.
    pub owner: SourceOwner,
    /// The other sources, in order of preference.
    pub alternatives: &'a [SourceId],
    /// The number of bytes that the download still lacks.
    pub remaining_bytes: u64,
}

/// The party that has chosen a source. Another party keeps its transfer running if this download leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceOwner {
    /// The download itself.
    ThisDownload,
    /// Another client of this node.
    OtherClient,
    /// Another node. A whole crowd can depend on such a source, so it is doubted late and with small trials only.
    OtherNode,
}

/// What a download should do next. Each index refers to [`Situation::alternatives`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Keep reading from the current source.
    Stay,
    /// Continue from another source.
    Change(usize),
    /// Read from another source while the download continues, and then call [`SourceComparison::finish_trial`].
    Try(usize, Trial),
}

/// A short transfer that measures a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trial {
    /// The number of bytes to request.
    pub bytes: u64,
    /// How long to wait for the response headers.
    pub response_timeout: Duration,
    /// The source cannot win the trial if the response body takes longer than this.
    pub time_limit: Duration,
    source: SourceId,
    /// The rate of the current source before the trial.
    current_rate: u64,
    rate_to_beat: u64,
    /// Whether the trial competes with the current source for the link that both use.
    shares_link: bool,
    is_from_reserve: bool,
    /// Whether the budget allows [`SourceComparison::repeat_trial`].
    may_repeat: bool,
    /// The number of bytes that the download lacked when the trial began.
    remaining_bytes: u64,
}

impl Trial {
    /// Returns how long to read the body, if the response headers have taken `header_time`. A trial that may be
    /// repeated gets the time to complete in slow start, because its connection would otherwise be closed.
    pub fn body_timeout(&self, header_time: Duration) -> Duration {
        let slow_start = header_time.saturating_mul(SLOW_START_HEADER_TIMES).min(SLOW_START_TIME_MAX);
        if self.may_repeat { self.time_limit.max(slow_start) } else { self.time_limit }
    }

    /// Returns the duration from which the source's rate is computed. `header_time` is the wait for the response headers,
    /// and `body_time` is the time that the body took after them.
    ///
    /// The first bytes arrive together with the headers, so one round trip is added for them. If the body was much faster
    /// than the headers, the server was slow and not the path. The download would wait for that server only once, so the
    /// trial bears only its share of the wait.
    pub fn transfer_time(&self, header_time: Duration, body_time: Duration) -> Duration {
        let share_of_wait = header_time.mul_f64(self.bytes as f64 / self.remaining_bytes.max(1) as f64);
        body_time + (header_time / ROUND_TRIPS_UNTIL_HEADERS).min(body_time + share_of_wait)
    }
}

/// The rates of one node's sources, and its budget for trials.
#[derive(Debug)]
pub struct SourceComparison {
    meters: BTreeMap<SourceId, Meter>,
    shared_source_samples: usize,
    /// The bytes that have been received minus `TRIAL_SHARE_DIVISOR` times the bytes of fruitless trials.
    credit: i64,
    reserve_returns_at: Instant,
    /// The source with which the running trial competes. That source is not measured meanwhile.
    challenged: Option<SourceId>,
    /// When the running trial counts as over. A stream whose client has stopped reading cannot end its trial.
    trial_expires_at: Instant,
}

#[derive(Debug, Default)]
struct Meter {
    transfers: u32,
    /// The bytes that the running transfers still expect.
    remaining: u64,
    received: u64,
    updated_at: Instant,
    /// The time of transfer and the bytes since the last sample.
    unsampled: (Duration, u64),
    /// The latest rates, newest first.
    samples: VecDeque<u64>,
    /// Whether the rate comes from a trial that the source has lost. The trial competed with a running transfer, so the
    /// rate is no reason to leave the source once a download uses it.
    has_lost_trial: bool,
    /// When the source's last trial ended, and whether the source won.
    last_trial: Option<(Instant, bool)>,
    expires_at: Instant,
    /// The pause after the last trial in which the source was silent, and the end of that pause.
    retry: (Duration, Instant),
}

impl Meter {
    fn advance(&mut self, now: Instant, is_paused: bool) {
        if now >= self.expires_at && !self.samples.is_empty() {
            *self = Self { transfers: self.transfers, remaining: self.remaining, ..Self::default() };
        } else if is_paused {
            self.unsampled = (Duration::ZERO, 0);
        } else if self.transfers > 0 {
            // A longer gap means that this node did not run, which is not the source's fault.
            self.unsampled.0 += now.since(self.updated_at).min(2 * DECISION_INTERVAL);
        }
        self.updated_at = now;
        if self.unsampled.0 >= SAMPLE_TIME {
            let (time, bytes) = core::mem::take(&mut self.unsampled);
            self.add_sample(now, rate_of(bytes, time));
        }
    }

    fn add_sample(&mut self, now: Instant, rate: u64) {
        self.samples.push_front(rate);
        self.samples.truncate(SHARED_SOURCE_SAMPLES.end);
        self.expires_at = now + RATE_TTL;
    }

    fn was_left_in_silence(&self) -> bool {
        self.transfers == 0 && self.samples.front() == Some(&0)
    }

    /// Returns the best of the last [`SAMPLES_BEFORE_LEAVING_SITE`] samples, once there are that many.
    fn best_rate(&self) -> Option<u64> {
        if self.samples.len() < SAMPLES_BEFORE_LEAVING_SITE {
            return None;
        }
        self.samples.iter().copied().take(SAMPLES_BEFORE_LEAVING_SITE).max()
    }

    /// Returns the mean of the last `count` samples, or the last sample if the source has recovered.
    fn rate_over(&self, count: usize) -> Option<u64> {
        let latest = *self.samples.front()?;
        let count = count.min(self.samples.len());
        Some(latest.max(self.samples.iter().take(count).map(|sample| sample / count as u64).sum()))
    }
}

impl SourceComparison {
    /// Creates a comparison that knows no rates. `seed` should differ from node to node.
    pub fn new(seed: u8) -> Self {
        Self {
            meters: BTreeMap::new(),
            shared_source_samples: SHARED_SOURCE_SAMPLES.start + usize::from(seed) % SHARED_SOURCE_SAMPLES.len(),
            credit: 0,
            reserve_returns_at: Instant::default(),
            challenged: None,
            trial_expires_at: Instant::default(),
        }
    }

    fn update_meter(&mut self, now: Instant, source: SourceId, change: impl FnOnce(&mut Meter)) {
        if self.meters.len() >= SOURCES_MAX && !self.meters.contains_key(&source) {
            self.meters.retain(|_, meter| meter.transfers > 0);
        }
        let meter = self.meters.entry(source).or_default();
        meter.advance(now, self.challenged == Some(source));
        change(meter);
    }

    /// Records that a response body of `bytes` has begun, and is being read as fast as it arrives.
    pub fn begin_transfer(&mut self, now: Instant, source: SourceId, bytes: u64) {
        self.update_meter(now, source, |meter| {
            // A source that responds has ended its silence.
            if core::mem::take(&mut meter.has_lost_trial) || meter.was_left_in_silence() {
                meter.samples.clear();
            }
            meter.transfers += 1;
            meter.remaining = meter.remaining.saturating_add(bytes);
        });
    }

    /// Records that `bytes` of a transfer have arrived.
    pub fn record_bytes(&mut self, now: Instant, source: SourceId, bytes: u64) {
        self.credit =
            self.credit.saturating_add_unsigned(bytes).min(SAVED_BUDGET_BYTES_MAX * TRIAL_SHARE_DIVISOR as i64);
        self.update_meter(now, source, |meter| {
            meter.remaining = meter.remaining.saturating_sub(bytes);
            meter.received += bytes;
            meter.unsampled.1 += bytes;
        });
    }

    /// Records that a transfer has ended with `missing_bytes` left over.
    pub fn end_transfer(&mut self, now: Instant, source: SourceId, missing_bytes: u64) {
        self.update_meter(now, source, |meter| {
            meter.transfers = meter.transfers.saturating_sub(1);
            meter.remaining = meter.remaining.saturating_sub(missing_bytes);
        });
    }

    /// Returns a counter of the bytes from `source`.
    pub fn received_from(&self, source: SourceId) -> u64 {
        self.meters.get(&source).map_or(0, |meter| meter.received)
    }

    /// Returns the rate of `source`, if it has been measured recently. It spans two samples, because many servers send
    /// in bursts.
    pub(crate) fn rate(&self, now: Instant, source: SourceId) -> Option<u64> {
        self.meters.get(&source).filter(|meter| now < meter.expires_at)?.rate_over(2)
    }

    /// Returns the rate of the other running transfers from peers, if `source` is a peer. A peer that shares this node's
    /// link with them is not slow, and one machine can be a holder of some files and a relay for others.
    fn rate_of_other_peers(&self, now: Instant, source: SourceId) -> u64 {
        let running = self.meters.iter().filter(|(_, meter)| meter.transfers > 0).map(|(other, _)| *other);
        let peers = running.filter(|other| *other != source && !other.is_mirror() && !source.is_mirror());
        peers.filter_map(|peer| self.rate(now, peer)).fold(0, u64::saturating_add)
    }

    /// Returns the index of the source with which to start a download. That is the first, unless another is known to be
    /// clearly faster.
    pub fn choose(&self, now: Instant, sources: &[SourceId]) -> usize {
        let faster = sources.first().and_then(|&current| {
            let owner = SourceOwner::ThisDownload;
            let situation = Situation { current, is_busy: false, owner, alternatives: sources, remaining_bytes: 0 };
            self.fastest_alternative(now, situation, |_| self.rate(now, current))
        });
        faster.unwrap_or(0)
    }

    /// `current_rate` returns the rate with which the current source competes against a source, if it has to.
    fn fastest_alternative(
        &self,
        now: Instant,
        situation: Situation<'_>,
        current_rate: impl Fn(SourceId) -> Option<u64>,
    ) -> Option<usize> {
        let rates = situation.alternatives.iter().enumerate().filter_map(|(index, source)| {
            if *source == situation.current {
                return None;
            }
            let rate = self.rate(now, *source)?;
            (rate > situation.rate_to_beat(*source, current_rate(*source)?)).then_some((rate, index))
        });
        rates.max().map(|(_, index)| index)
    }

    /// Decides whether a running download should try or change to another source.
    pub fn decide(&mut self, now: Instant, situation: Situation<'_>) -> Decision {
        self.challenged.take_if(|_| now >= self.trial_expires_at);
        let Some(meter) = self.meters.get_mut(&situation.current) else { return Decision::Stay };
        meter.advance(now, self.challenged == Some(situation.current));
        let rate = match situation.owner {
            SourceOwner::OtherNode if meter.samples.len() < self.shared_source_samples => None,
            SourceOwner::OtherNode => meter.rate_over(self.shared_source_samples),
            SourceOwner::ThisDownload | SourceOwner::OtherClient => meter.rate_over(2),
        };
        let Some(rate) = rate.filter(|rate| meter.remaining > bytes_in(REMAINING_TIME_FOR_CHANGE_MIN, *rate)) else {
            return Decision::Stay;
        };
        // A client that downloads one file after the other will probably need as much again as it has so far.
        let remaining = meter.remaining;
        let expected = meter.remaining.max(meter.received);
        let best_rate = meter.best_rate().filter(|best| !situation.is_busy || is_trickle(*best));
        let other_peers = self.rate_of_other_peers(now, situation.current);
        let rate_against = |alternative: SourceId| {
            let leaves_site = alternative.is_mirror() && !situation.current.is_mirror();
            Some(if leaves_site { best_rate?.max(rate) } else { rate }.saturating_add(other_peers))
        };
        // Relays share the uplink with this node's own downloads, so the rate of those says little about what a further
        // connection would get. It justifies a trial, but not a further copy of the file.
        let is_proven = |source: SourceId| {
            situation.current != SourceId::Relays
                || !source.is_mirror()
                || self.has_won_trial(now, source) == Some(true)
        };
        let rate_against_proven = |source| if is_proven(source) { rate_against(source) } else { None };
        if let Some(index) = self.fastest_alternative(now, situation, rate_against_proven) {
            return Decision::Change(index);
        }
        let unproven = self.fastest_alternative(now, situation, rate_against);
        let planned = situation.alternatives.iter().enumerate().find_map(|(index, &source)| {
            let is_fastest_untried = unproven == Some(index) && self.has_won_trial(now, source).is_none();
            let is_promising = self.may_have_recovered(now, source) || is_fastest_untried;
            let is_unknown = source != situation.current && (self.rate(now, source).is_none() || is_promising);
            let rate = rate_against(source)
                .filter(|rate| is_unknown && expected >= bytes_in(REMAINING_TIME_FOR_TRIAL_MIN, *rate))?;
            Some((index, self.plan_trial(now, situation, (source, is_promising), (rate, remaining))?))
        });
        if self.challenged.is_some() {
            return Decision::Stay;
        }
        let Some((index, trial)) = planned else { return Decision::Stay };
        self.begin_trial(now, situation.current, trial);
        Decision::Try(index, trial)
    }

    fn begin_trial(&mut self, now: Instant, current: SourceId, trial: Trial) {
        self.challenged = Some(current);
        self.trial_expires_at = now + trial.response_timeout + trial.body_timeout(trial.response_timeout);
    }

    /// Returns a trial to run at once in place of [`Self::finish_trial`], if `trial` has delivered all its bytes in
    /// `time`, which was too long to win. On a long path, a short trial measures only slow start. Its connection then
    /// has a window for at least half as many bytes, so that a second trial of that size measures the path.
    pub fn repeat_trial(&mut self, now: Instant, trial: Trial, time: Duration) -> Option<Trial> {
        if !trial.may_repeat || time <= trial.time_limit {
            return None;
        }
        let current = self.challenged?;
        let second = Trial { bytes: bytes_of_second_trial(trial.bytes), may_repeat: false, ..trial };
        self.write_off_trial(now, trial);
        self.begin_trial(now, current, second);
        Some(second)
    }

    /// Returns whether `source` has won its last trial, or `None` if it has had no recent one.
    fn has_won_trial(&self, now: Instant, source: SourceId) -> Option<bool> {
        let (ended_at, has_won) = self.meters.get(&source)?.last_trial?;
        (now.since(ended_at) < RATE_TTL).then_some(has_won)
    }

    /// Returns whether `source` was last silent, and is due for another trial. Silence says nothing about its rate.
    fn may_have_recovered(&self, now: Instant, source: SourceId) -> bool {
        self.meters.get(&source).is_some_and(|meter| meter.was_left_in_silence() && now >= meter.retry.1)
    }

    /// Returns a trial of `source` that is long enough to be conclusive, if the budget allows one. `rate` and
    /// `remaining` describe all transfers from the current source. A promising source can always use the reserve.
    fn plan_trial(
        &self,
        now: Instant,
        situation: Situation<'_>,
        (source, is_promising): (SourceId, bool),
        (rate, remaining): (u64, u64),
    ) -> Option<Trial> {
        // A server that limits each connection can send a second's worth at once, so only more than that is certain.
        let certain = rate.saturating_mul(EXTRA_COPY_SPEEDUP).max(1);
        let has_reserve = now >= self.reserve_returns_at && (self.credit >= 0 || is_trickle(rate));
        let reserve = if has_reserve || is_promising { RESERVE_BYTES } else { 0 };
        let least = if situation.owner == SourceOwner::OtherNode {
            certain
        } else {
            certain.min(TRIAL_BYTES_MIN.1).max(rate / 10)
        };
        let budget = if situation.owner == SourceOwner::OtherNode {
            0
        } else {
            match source {
                SourceId::Mirror(_) => remaining.saturating_add_signed(self.credit) / TRIAL_SHARE_DIVISOR,
                // Trying a peer uses no uplink bandwidth, but it slows this download and every node that reads from it.
                SourceId::Relays | SourceId::Holder(_) => {
                    (remaining / TRIAL_SHARE_DIVISOR).max(least).max(RESERVE_BYTES)
                }
            }
        };
        let bytes = least.max(rate / 2).max(TRIAL_BYTES_MIN.0).min(budget.max(reserve)).min(situation.remaining_bytes);
        let rate_to_beat = situation.rate_to_beat(source, rate);
        let shares_link =
            situation.owner == SourceOwner::ThisDownload && situation.current.is_mirror() == source.is_mirror();
        // A trial that shares the link wins if both sources together are clearly faster than the current one alone.
        let slowest_winner = if shares_link { rate_to_beat - rate } else { rate_to_beat };
        let response_wait = time_for(situation.remaining_bytes, rate) / RESPONSE_WAIT_DIVISOR;
        (bytes >= least).then_some(Trial {
            bytes,
            response_timeout: response_wait.clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX),
            time_limit: time_for(bytes, slowest_winner).min(SAMPLE_TIME),
            source,
            current_rate: rate,
            rate_to_beat,
            shares_link,
            is_from_reserve: bytes > budget,
            may_repeat: source.is_mirror() && bytes.saturating_add(bytes_of_second_trial(bytes)) <= budget,
            remaining_bytes: situation.remaining_bytes,
        })
    }

    /// Records that `trial` has delivered `bytes` in `time`, while the current source delivered `current_bytes`.
    pub fn finish_trial(&mut self, now: Instant, trial: Trial, (bytes, current_bytes): (u64, u64), time: Duration) {
        // If both sources together exceed the earlier rate, the link is not the limit, and the new source may be able
        // to fill it. If it cannot, its first samples send the download back.
        let shared = if trial.shares_link { current_bytes.min(bytes.saturating_mul(2)) } else { 0 };
        let rate = rate_of(bytes + shared, time);
        let has_lost = rate <= trial.rate_to_beat;
        // If the two sources together delivered less than half of the earlier rate, the link itself has stalled. The
        // result then says nothing about the tried source, so the trial is repeated later.
        if has_lost && rate_of(bytes + current_bytes, time) < trial.current_rate / 2 {
            self.record_silence(now, trial.source);
        } else {
            self.update_meter(now, trial.source, |meter| {
                meter.add_sample(now, rate);
                meter.has_lost_trial = has_lost;
                meter.last_trial = Some((now, !has_lost));
            });
        }
        self.challenged = None;
        if has_lost {
            // A trial that has run out of time costs what has arrived, and about as much again that was in flight.
            let bytes = trial.bytes.min(bytes.saturating_mul(2).max(TRIAL_BYTES_MIN.1));
            self.write_off_trial(now, Trial { bytes, ..trial });
        }
    }

    /// Records that `trial` has delivered no bytes, which costs nothing. The request may only have waited
    /// for a connection, so the source is tried again soon.
    pub fn fail_trial(&mut self, now: Instant, trial: Trial) {
        self.challenged = None;
        self.record_silence(now, trial.source);
    }

    /// Records that `source` has not responded, so that no download changes to it before it has won a new trial.
    pub fn record_silence(&mut self, now: Instant, source: SourceId) {
        self.update_meter(now, source, |meter| {
            if meter.transfers == 0 {
                meter.samples.clear();
            }
            meter.add_sample(now, 0);
            let pause = (2 * meter.retry.0).clamp(FAILED_TRIAL_PAUSES.0, FAILED_TRIAL_PAUSES.1);
            meter.has_lost_trial = true;
            meter.retry = (pause, now + pause);
        });
    }

    /// Charges a trial to the budget. Call this for a trial that was cancelled before it had a result.
    pub fn write_off_trial(&mut self, now: Instant, trial: Trial) {
        self.challenged = None;
        if trial.source.is_mirror() {
            self.credit = self.credit.saturating_sub_unsigned(trial.bytes * TRIAL_SHARE_DIVISOR);
        }
        if trial.is_from_reserve {
            self.reserve_returns_at = now + Duration::from_secs(trial.bytes / RESERVE_REFILL_RATE);
        }
    }
}

impl SourceId {
    const fn is_mirror(self) -> bool {
        matches!(self, Self::Mirror(_))
    }
}

impl Situation<'_> {
    /// Returns the rate that `alternative` must exceed to replace the current source.
    fn rate_to_beat(&self, alternative: SourceId, current_rate: u64) -> u64 {
        match (self.current.is_mirror() && self.owner == SourceOwner::ThisDownload, alternative.is_mirror()) {
            (false, true) => current_rate.saturating_mul(EXTRA_COPY_SPEEDUP),
            (true, false) => with_margin(current_rate) / EXTRA_COPY_SPEEDUP,
            _ => with_margin(current_rate),
        }
    }
}

fn bytes_of_second_trial(first: u64) -> u64 {
    (first / 2).max(first.min(TRIAL_BYTES_MIN.1))
}

/// Returns whether `rate` is so low that a trial from the reserve is certain to reveal a much faster source.
const fn is_trickle(rate: u64) -> bool {
    rate <= RESERVE_BYTES / EXTRA_COPY_SPEEDUP
}

/// Returns the rate that is just not clearly faster than `rate`. The factor is well below two, because a relay with
/// half the speed halves the rate of all nodes behind it.
const fn with_margin(rate: u64) -> u64 {
    rate.saturating_add(rate / 5 * 2)
}

/// Returns whether `rate` exceeds `other` by more than measurements vary.
pub(crate) const fn is_clearly_faster(rate: u64, other: u64) -> bool {
    rate > with_margin(other)
}

/// Returns whether `rate` exceeds `other` by enough to justify a further connection to upstream.
pub(crate) const fn is_much_faster(rate: u64, other: u64) -> bool {
    rate > other.saturating_mul(EXTRA_COPY_SPEEDUP)
}

/// Returns the number of bytes that arrive in `time` at `rate`.
pub(crate) fn bytes_in(time: Duration, rate: u64) -> u64 {
    u64::try_from(time.as_micros().saturating_mul(rate.into()) / 1_000_000).unwrap_or(u64::MAX)
}

/// Returns the time that `bytes` take at `rate`.
pub(crate) fn time_for(bytes: u64, rate: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000) / rate.max(1))
}

pub(crate) fn rate_of(bytes: u64, time: Duration) -> u64 {
    u64::try_from(u128::from(bytes) * 1_000_000 / time.as_micros().max(1)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
