//! Decides whether a download keeps waiting for a slow node. This module does no I/O; [`super::node_watch`] runs it.
//!
//! Slowness alone proves nothing, because the node may be queueing the request or sharing a slow uplink among many
//! downloads. All downloads from one origin through one node are therefore judged together, and the node is dropped
//! only on evidence: it fails a probe, or a sample from the origin arrives much faster than all these downloads.
//!
//! Time is counted in seconds that a download has spent waiting for the node. Neither a tool that reads slowly nor a
//! pause of this process counts against the node.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// While none of the downloads receives anything, the node is probed at this interval.
const PROBE_INTERVAL_SECONDS: u64 = 3;

/// A download that is still in the node's queue switches to upstream this much before its silence limit. If the node
/// started it just before the limit, the first bytes would come too late, and the file would cross the uplink twice.
const FIRST_BYTES_ALLOWANCE_SECONDS: u64 = 2;

/// The period over which speeds are measured.
const SPEED_WINDOW_SECONDS: u64 = 5;

/// A node that delivers at least this many bytes per second in total is never compared with the origin.
const SUFFICIENT_BYTES_PER_SECOND: u64 = 512 * 1024;

/// A comparison uses the uplink for up to a second. It is made only for a download that needs more than this time to
/// finish, or whose node has been alive but silent for this long.
const COMPARISON_THRESHOLD_SECONDS: u64 = 15;

/// How many times faster than the node the origin must be. On a shared uplink, a connection of its own can get several
/// times the share that this machine gets through the node, but only at the expense of other machines.
const ORIGIN_SPEEDUP_MIN: u64 = 10;

/// The smallest sample that is requested from the origin.
const SAMPLE_BYTES_MIN: u64 = 64 * 1024;

/// The pause after the first comparison. It doubles after each further one.
const FIRST_COMPARISON_PAUSE: Duration = Duration::from_secs(30);

/// What a download does after another second of waiting for its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProgressDecision {
    Wait,
    /// Keep waiting, test whether the node responds at all, and pass the result to [`SharedProgress::record_probe`].
    Probe,
    /// Keep waiting, download the file's first `sample_bytes` from the origin, and pass the measured speed to
    /// [`SharedProgress::record_comparison`].
    Compare {
        sample_bytes: u64,
    },
    /// Continue from the origin, because the tool would soon time out. The node is working, and stays in use.
    LeaveQueue,
    /// Continue from the origin and avoid the node. The text completes a sentence that begins with the node's name.
    DropNode(&'static str),
}

/// The progress of all running downloads from one origin through one node.
#[derive(Debug, Default)]
pub(super) struct SharedProgress {
    received: u64,
    is_probing: bool,
    /// While a comparison is running, the node's speed before it, in bytes per second.
    speed_under_comparison: Option<u64>,
    /// The end of the last comparison, and the pause that follows it.
    last_comparison: Option<(Instant, Duration)>,
    drop_reason: Option<&'static str>,
}

/// The progress of one download from a node.
#[derive(Debug)]
pub(super) struct DownloadProgress {
    /// How long the tool can be kept waiting without any data.
    silence_seconds_max: u64,
    /// `None` until the response headers arrive, and then the announced length, if any.
    announced_length: Option<Option<u64>>,
    received: u64,
    /// The bytes that this download and all downloads had received at each of the last seconds, oldest first.
    history: VecDeque<(u64, u64)>,
    silent_seconds: u64,
    /// For how long none of the downloads has received anything.
    all_silent_seconds: u64,
}

impl DownloadProgress {
    pub(super) fn new(shared: &SharedProgress, silence_seconds_max: u64) -> Self {
        Self {
            silence_seconds_max,
            announced_length: None,
            received: 0,
            history: VecDeque::from([(0, shared.received)]),
            silent_seconds: 0,
            all_silent_seconds: 0,
        }
    }

    pub(super) fn record_headers(&mut self, length: Option<u64>) {
        self.announced_length = Some(length);
    }

    pub(super) fn record_bytes(&mut self, shared: &mut SharedProgress, bytes: u64) {
        self.received += bytes;
        shared.received += bytes;
    }

    /// Records that the download has waited for another second, and decides what it does next.
    pub(super) fn decide(&mut self, shared: &mut SharedProgress, now: Instant) -> ProgressDecision {
        let speeds = self.record_second(shared.received);
        if let Some(reason) = shared.drop_reason {
            return ProgressDecision::DropNode(reason);
        }
        let are_others_progressing = self.all_silent_seconds < self.silent_seconds;
        let is_queued = are_others_progressing && self.announced_length.is_none();
        let allowance_seconds = if is_queued { FIRST_BYTES_ALLOWANCE_SECONDS } else { 0 };
        if self.silent_seconds + allowance_seconds >= self.silence_seconds_max {
            return if are_others_progressing {
                ProgressDecision::LeaveQueue
            } else {
                ProgressDecision::DropNode("sends nothing")
            };
        }
        if let Some((speed, total_speed)) = speeds
            && total_speed < SUFFICIENT_BYTES_PER_SECOND
            && self.is_worth_comparing(speed)
            && shared.speed_under_comparison.is_none()
            && shared.last_comparison.is_none_or(|(end, pause)| now - end >= pause)
        {
            shared.speed_under_comparison = Some(total_speed);
            return ProgressDecision::Compare {
                sample_bytes: SAMPLE_BYTES_MIN.max(2 * ORIGIN_SPEEDUP_MIN * total_speed),
            };
        }
        let is_probe_due =
            self.all_silent_seconds > 0 && self.all_silent_seconds.is_multiple_of(PROBE_INTERVAL_SECONDS);
        if is_probe_due && !std::mem::replace(&mut shared.is_probing, true) {
            return ProgressDecision::Probe;
        }
        ProgressDecision::Wait
    }

    /// Returns the bytes per second of this download and of all downloads, once they have been measured long enough.
    fn record_second(&mut self, total_received: u64) -> Option<(u64, u64)> {
        let (previous, previous_total) = self.history.back().copied().unwrap_or_default();
        self.silent_seconds = if previous == self.received { self.silent_seconds + 1 } else { 0 };
        self.all_silent_seconds = if previous_total == total_received { self.all_silent_seconds + 1 } else { 0 };
        self.history.push_back((self.received, total_received));
        if self.history.len() as u64 <= SPEED_WINDOW_SECONDS {
            return None;
        }
        let (oldest, oldest_total) = self.history.pop_front()?;
        Some(((self.received - oldest) / SPEED_WINDOW_SECONDS, (total_received - oldest_total) / SPEED_WINDOW_SECONDS))
    }

    fn is_worth_comparing(&self, speed: u64) -> bool {
        match self.announced_length {
            None => self.all_silent_seconds >= COMPARISON_THRESHOLD_SECONDS,
            Some(length) => {
                length.is_none_or(|length| length.saturating_sub(self.received) > speed * COMPARISON_THRESHOLD_SECONDS)
            }
        }
    }
}

impl SharedProgress {
    pub(super) fn is_node_dropped(&self) -> bool {
        self.drop_reason.is_some()
    }

    pub(super) fn record_probe(&mut self, has_responded: bool) {
        self.is_probing = false;
        if !has_responded {
            self.drop_reason.get_or_insert("has stopped responding");
        }
    }

    /// Records the origin's speed in bytes per second, which is zero if the origin has failed.
    pub(super) fn record_comparison(&mut self, origin_speed: u64, now: Instant) {
        let pause = self.last_comparison.map_or(FIRST_COMPARISON_PAUSE, |(_, pause)| pause.saturating_mul(2));
        self.last_comparison = Some((now, pause));
        if self.speed_under_comparison.take().is_some_and(|speed| origin_speed > speed * ORIGIN_SPEEDUP_MIN) {
            self.drop_reason.get_or_insert("is much slower than upstream");
        }
    }
}

/// Returns for how many seconds the tool with this `User-Agent` can wait for the next bytes from a node. Each value is
/// below the tool's default read timeout, so that there is time left to fall back to the origin.
pub(super) fn silence_seconds_max(user_agent: &str) -> u64 {
    // The tools time out after 10, 15, 60 and 300 seconds. Most other tools wait for 30 seconds or have no timeout.
    const BY_PRODUCT: [(&str, u64); 4] = [("hf_hub/", 7), ("pip/", 10), ("conda/", 35), ("pixi/", 240)];
    let is_named = |product: &str| user_agent.split(' ').any(|word| word.starts_with(product));
    BY_PRODUCT.iter().find(|(product, _)| is_named(product)).map_or(25, |(_, seconds)| *seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    /// Parallel downloads of equal size from one origin through one node.
    #[derive(Clone, Copy)]
    struct Scenario {
        files: usize,
        file_bytes: u64,
        /// How many files the node sends at a time. The other requests wait for their response headers.
        connections: usize,
        /// The bytes per second that the node sends in total, and that a sample from the origin gets.
        node_speed: u64,
        origin_speed: u64,
        is_node_alive: bool,
        user_agent: &'static str,
    }

    const SLOW_UPLINK: Scenario = Scenario {
        files: 50,
        file_bytes: 500_000,
        connections: 8,
        node_speed: 125_000,
        origin_speed: 62_500,
        is_node_alive: true,
        user_agent: "pixi/0.69.0",
    };

    #[derive(Debug, Default)]
    struct Outcome {
        /// The second in which each download left the node, and its decision.
        departures: Vec<(u64, ProgressDecision)>,
        comparisons: u32,
    }

    fn simulate(scenario: Scenario) -> Outcome {
        let mut shared = SharedProgress::default();
        let mut outcome = Outcome::default();
        let start = Instant::now();
        let mut downloads: Vec<_> = (0..scenario.files)
            .map(|_| DownloadProgress::new(&shared, silence_seconds_max(scenario.user_agent)))
            .collect();
        for second in 1.. {
            let now = start + Duration::from_secs(second);
            let active = scenario.connections.min(downloads.len());
            for download in &mut downloads[..active] {
                download.record_headers(Some(scenario.file_bytes));
                download.record_bytes(&mut shared, scenario.node_speed / active as u64);
            }
            downloads.retain(|download| download.received < scenario.file_bytes);
            downloads.retain_mut(|download| {
                match download.decide(&mut shared, now) {
                    ProgressDecision::Wait => {}
                    ProgressDecision::Probe => shared.record_probe(scenario.is_node_alive),
                    ProgressDecision::Compare { .. } => {
                        outcome.comparisons += 1;
                        shared.record_comparison(scenario.origin_speed, now);
                    }
                    departure => {
                        outcome.departures.push((second, departure));
                        return false;
                    }
                }
                true
            });
            if downloads.is_empty() {
                break;
            }
        }
        outcome
    }

    #[track_caller]
    fn assert_node_is_dropped_by(scenario: Scenario, second: u64) {
        let departures = simulate(scenario).departures;
        let is_expected = |(time, decision): &(u64, _)| {
            (second - 1..=second).contains(time) && matches!(decision, ProgressDecision::DropNode(_))
        };
        assert!(departures.len() == scenario.files && departures.iter().all(is_expected), "{departures:?}");
    }

    #[test]
    fn fifty_downloads_on_a_slow_uplink_stay_with_the_node_whether_they_are_queued_or_multiplexed() {
        for connections in [1, 8, 50] {
            let outcome = simulate(Scenario { connections, ..SLOW_UPLINK });
            assert!(outcome.departures.is_empty() && outcome.comparisons <= 3, "{outcome:?}");
        }
    }

    #[test]
    fn fast_node_or_short_download_is_not_compared_with_the_origin() {
        let fast = Scenario { node_speed: MIB, file_bytes: 4 * MIB, origin_speed: 100 * MIB, ..SLOW_UPLINK };
        let short = Scenario { files: 1, file_bytes: 2_000_000, ..SLOW_UPLINK };
        assert_eq!([fast, short].map(|scenario| simulate(scenario).comparisons), [0, 0]);
    }

    #[test]
    fn trickling_node_is_dropped_only_if_the_origin_is_fast() {
        for (files, node_speed) in [(1, 0), (1, 100), (50, 800), (50, 100_000)] {
            assert_node_is_dropped_by(Scenario { files, node_speed, origin_speed: 10 * MIB, ..SLOW_UPLINK }, 6);
        }
        for origin_speed in [0, 100] {
            let outcome = simulate(Scenario { files: 1, node_speed: 100, origin_speed, ..SLOW_UPLINK });
            assert!(outcome.departures.is_empty(), "{outcome:?}");
        }
    }

    #[test]
    fn silent_node_is_dropped_after_a_failed_probe_a_lost_comparison_or_the_timeout_of_the_tool() {
        let silent = Scenario { connections: 0, ..SLOW_UPLINK };
        assert_node_is_dropped_by(Scenario { is_node_alive: false, ..silent }, 4);
        assert_node_is_dropped_by(silent, 16);
        assert_node_is_dropped_by(Scenario { origin_speed: 0, ..silent }, 240);
        assert_node_is_dropped_by(Scenario { user_agent: "hf/None; hf_hub/2.8.0; python/3", ..silent }, 7);
    }

    #[test]
    fn queued_download_leaves_before_its_tool_times_out_without_blaming_the_node() {
        let departures = simulate(Scenario { user_agent: "uv/0.13.15", ..SLOW_UPLINK }).departures;
        assert_eq!(departures, [(23, ProgressDecision::LeaveQueue); 42]);
    }

    #[test]
    fn download_that_starts_at_the_last_moment_waits_for_its_first_bytes() {
        let mut shared = SharedProgress::default();
        let [mut running, mut late] = [(); 2].map(|()| DownloadProgress::new(&shared, 25));
        let departure = (1..100).find(|second| {
            running.record_bytes(&mut shared, MIB);
            if *second == 23 {
                late.record_headers(Some(MIB));
            }
            late.decide(&mut shared, Instant::now()) == ProgressDecision::LeaveQueue
        });
        assert_eq!(departure, Some(25));
    }
}
