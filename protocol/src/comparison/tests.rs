//! Runs downloads against sources with given rates, in virtual time.

use super::*;

const MB: u64 = 1_000_000;
const FIRST: SourceId = SourceId::Mirror(Key([1; 16]));
const SECOND: SourceId = SourceId::Mirror(Key([2; 16]));
const HOLDER: SourceId = SourceId::Holder(NodeId([1; 16]));
const STEP: Duration = Duration::from_millis(10);

struct Node {
    comparison: SourceComparison,
    now: Instant,
    /// The rate of the link that all transfers share.
    link: u64,
    trial_bytes: u64,
}

impl Node {
    fn with_link(link: u64) -> Self {
        Self { comparison: SourceComparison::new(0), now: Instant::default(), link, trial_bytes: 0 }
    }

    /// Downloads a file, and returns the seconds that it took and its last source. `rate` returns the rate of a source
    /// at an offset of the file.
    fn download(&mut self, size: u64, sources: &[SourceId], rate: impl Fn(SourceId, u64) -> u64) -> (f64, SourceId) {
        let started_at = self.now;
        let mut remaining_bytes = size;
        let mut current = sources[self.comparison.choose(self.now, sources)];
        let mut running: Option<(Trial, Instant, (u64, u64))> = None;
        self.comparison.begin_transfer(self.now, current, size);
        while remaining_bytes > 0 {
            self.now = self.now + STEP;
            let [own, other] = [Some(current), running.map(|(trial, ..)| trial.source)]
                .map(|source| source.map_or(0, |source| rate(source, size - remaining_bytes)));
            let share = |own: u64, other| bytes_in(STEP, own.min(self.link.saturating_sub(other).max(self.link / 2)));
            let bytes = share(own, other).min(remaining_bytes);
            let tried = share(other, own);
            remaining_bytes -= bytes;
            self.comparison.record_bytes(self.now, current, bytes);
            if let Some((trial, since, counts)) = &mut running {
                *counts = (trial.bytes.min(counts.0 + tried), counts.1 + bytes);
                if counts.0 == trial.bytes || self.now.since(*since) >= trial.time_limit || remaining_bytes == 0 {
                    self.comparison.finish_trial(self.now, *trial, *counts, self.now.since(*since));
                    self.trial_bytes += counts.0;
                    running = None;
                }
                continue;
            }
            let owner = if current == SourceId::Relays { SourceOwner::OtherNode } else { SourceOwner::ThisDownload };
            let alternatives = &sources[usize::from(sources[0] == SourceId::Relays)..];
            match self
                .comparison
                .decide(self.now, Situation { current, is_busy: false, owner, alternatives, remaining_bytes })
            {
                Decision::Stay => {}
                Decision::Try(_, trial) => running = Some((trial, self.now, (0, 0))),
                Decision::Change(index) => {
                    self.comparison.end_transfer(self.now, current, remaining_bytes);
                    current = alternatives[index];
                    self.comparison.begin_transfer(self.now, current, remaining_bytes);
                }
            }
        }
        self.comparison.end_transfer(self.now, current, 0);
        (self.now.since(started_at).as_secs_f64(), current)
    }
}

fn only_slow(slow: SourceId, rate: u64) -> impl Fn(SourceId, u64) -> u64 {
    move |source, _| if source == slow { rate } else { 1000 * MB }
}

#[test]
fn slow_mirror_is_left_and_avoided_until_its_rate_is_forgotten() {
    for rate in [0, MB / 10, MB] {
        let mut node = Node::with_link(2 * MB);
        let (seconds, last) = node.download(20 * MB, &[FIRST, SECOND], only_slow(FIRST, rate));
        assert!(seconds < 11.5 && last == SECOND, "{rate}: {seconds}");
        assert_eq!(node.download(20 * MB, &[FIRST, SECOND], only_slow(FIRST, rate)), (10.0, SECOND));
        assert_eq!(node.comparison.choose(node.now + RATE_TTL, &[FIRST, SECOND]), 0);
    }
}

/// Returns whether a client leaves another client's mirror, which sends 50 kB/s, for its own. That sends 4 MB/s, but only
/// after `header_time`.
fn changes_to_mirror_with_late_headers(remaining_bytes: u64, header_time: Duration) -> bool {
    let mut comparison = SourceComparison::new(0);
    let mut now = Instant::default();
    comparison.begin_transfer(now, FIRST, remaining_bytes);
    for _ in 0..200 {
        now = now + STEP;
        comparison.record_bytes(now, FIRST, bytes_in(STEP, 50_000));
    }
    let situation = Situation {
        current: FIRST,
        is_busy: false,
        owner: SourceOwner::OtherClient,
        alternatives: &[SECOND],
        remaining_bytes,
    };
    let Decision::Try(_, trial) = comparison.decide(now, situation) else { panic!("no trial was planned") };
    if header_time > trial.response_timeout {
        return false;
    }
    let time = trial.transfer_time(header_time, time_for(trial.bytes, 4 * MB));
    comparison.finish_trial(now + header_time, trial, (trial.bytes, 0), time);
    comparison.decide(now + header_time, situation) == Decision::Change(0)
}

#[test]
fn fast_mirror_with_late_headers_wins_only_if_much_time_remains() {
    for seconds in [4, 9] {
        assert!(changes_to_mirror_with_late_headers(8 * MB, Duration::from_secs(seconds)), "{seconds}");
        assert!(!changes_to_mirror_with_late_headers(MB / 2, Duration::from_secs(seconds)), "{seconds}");
    }
    assert!(!changes_to_mirror_with_late_headers(1000 * MB, 2 * RESPONSE_TIMEOUT_MAX));
}

#[test]
fn trial_during_a_pause_of_the_link_is_repeated() {
    // The trial begins after the first sample, and the link then nearly stops for a second and a half.
    let rate = |source, offset| match (source, offset) {
        (_, 125_000..140_000) => 10_000,
        (FIRST, _) => 120_000,
        (SECOND, ..125_000) => 120_000,
        _ => 10 * MB,
    };
    let (seconds, last) = Node::with_link(20 * MB).download(2 * MB, &[FIRST, SECOND], rate);
    assert!(seconds < 6.0 && last == SECOND, "{seconds}");
}

#[test]
fn mirror_that_fades_is_left() {
    let rate = |source, offset| if source == FIRST && offset > 10 * MB { 10_000 } else { 10 * MB };
    let (seconds, last) = Node::with_link(2 * MB).download(20 * MB, &[FIRST, SECOND], rate);
    assert!(seconds < 13.0 && last == SECOND, "{seconds}");
}

#[test]
fn download_returns_if_the_other_mirror_is_slower_after_all() {
    let rate = |source, _| if source == FIRST { 2 * MB } else { MB };
    let (seconds, last) = Node::with_link(10 * MB).download(40 * MB, &[FIRST, SECOND], rate);
    assert!(seconds < 22.0 && last == FIRST, "{seconds}");
}

#[test]
fn fruitless_trials_cost_less_than_five_percent() {
    let mirrors: [SourceId; 6] = core::array::from_fn(|number| SourceId::Mirror(Key([number as u8; 16])));
    for (size, count) in [(8 * MB, 1), (MB, 200), (200 * MB, 1)] {
        let mut node = Node::with_link(MB);
        (0..count).for_each(|_| assert_eq!(node.download(size, &mirrors, |_, _| 10 * MB).1, mirrors[0]));
        assert!((1..size * count / 20).contains(&node.trial_bytes), "{size}: {}", node.trial_bytes);
    }
}

#[test]
fn trial_of_a_second_holder_delays_a_download_by_less_than_five_percent() {
    let holders = [HOLDER, SourceId::Holder(NodeId([2; 16]))];
    let mut node = Node::with_link(MB);
    let (seconds, last) = node.download(6 * MB, &holders, |_, _| MB);
    assert!(node.trial_bytes > 0 && seconds < 6.3 && last == HOLDER, "{seconds}");
    assert_eq!(Node::with_link(MB).download(6 * MB, &holders, only_slow(HOLDER, MB / 2)).1, holders[1]);
}

#[test]
fn holder_is_left_only_for_an_upstream_that_is_three_times_as_fast() {
    let last = |link| Node::with_link(link).download(100 * MB, &[HOLDER, FIRST], only_slow(HOLDER, 6 * MB)).1;
    assert_eq!([last(15 * MB), last(37 * MB)], [HOLDER, FIRST]);
}

#[test]
fn relay_is_compared_only_if_a_small_trial_is_conclusive() {
    let run = |size, rate| {
        let mut node = Node::with_link(100 * MB);
        let (seconds, _) = node.download(size, &[SourceId::Relays, FIRST], only_slow(SourceId::Relays, rate));
        (seconds.round(), node.trial_bytes)
    };
    assert_eq!(run(20 * MB, MB), (20.0, 0));
    assert_eq!(run(20 * MB, 20_000), (5.0, 60_000));
}

#[test]
fn relay_is_left_for_a_mirror_that_was_fast_earlier_only_if_that_wins_a_trial() {
    for (present_rate, expected) in [(40_000, SourceId::Relays), (MB, FIRST)] {
        let mut node = Node::with_link(MB);
        node.download(4 * MB, &[FIRST], |_, _| MB);
        let rate = |source, _| if source == FIRST { present_rate } else { 40_000 };
        assert_eq!(node.download(MB, &[SourceId::Relays, FIRST], rate).1, expected);
        assert!((1..RESERVE_BYTES).contains(&node.trial_bytes), "{}", node.trial_bytes);
    }
}

#[test]
fn pause_of_this_node_does_not_count_against_the_source() {
    let mut comparison = SourceComparison::new(0);
    let start = Instant::default();
    comparison.begin_transfer(start, HOLDER, 100 * MB);
    let situation = Situation {
        current: HOLDER,
        is_busy: false,
        owner: SourceOwner::ThisDownload,
        alternatives: &[FIRST],
        remaining_bytes: 100 * MB,
    };
    assert_eq!(comparison.decide(start + Duration::from_secs(30), situation), Decision::Stay);
}

#[test]
fn holder_that_shares_the_link_with_relays_is_not_left_for_upstream() {
    let mut comparison = SourceComparison::new(0);
    let mut now = Instant::default();
    let rates = [(HOLDER, MB / 10), (SourceId::Relays, MB), (FIRST, MB)];
    rates.iter().for_each(|(source, _)| comparison.begin_transfer(now, *source, 10 * MB));
    for _ in 0..300 {
        now = now + STEP;
        rates.iter().for_each(|(source, rate)| comparison.record_bytes(now, *source, bytes_in(STEP, *rate)));
    }
    let situation = Situation {
        current: HOLDER,
        is_busy: false,
        owner: SourceOwner::ThisDownload,
        alternatives: &[FIRST],
        remaining_bytes: MB,
    };
    assert_eq!(comparison.decide(now, situation), Decision::Stay);
    comparison.end_transfer(now, SourceId::Relays, 0);
    assert_eq!(comparison.decide(now, situation), Decision::Change(0));
}

#[test]
fn holder_that_was_busy_during_a_trial_is_measured_before_it_is_left() {
    let mut node = Node::with_link(MB);
    assert_eq!(node.download(8 * MB, &[FIRST, HOLDER], only_slow(HOLDER, MB / 10)).1, FIRST);
    assert!(node.comparison.rate(node.now, HOLDER).is_some());
    node.comparison.begin_transfer(node.now, HOLDER, 8 * MB);
    let situation = Situation {
        current: HOLDER,
        is_busy: false,
        owner: SourceOwner::ThisDownload,
        alternatives: &[FIRST],
        remaining_bytes: 8 * MB,
    };
    assert_eq!(node.comparison.decide(node.now, situation), Decision::Stay);
}

#[test]
fn trial_that_ends_in_slow_start_is_repeated_once_if_the_download_is_long() {
    for (size, is_repeated) in [(50 * MB, true), (5 * MB, false)] {
        let mut comparison = SourceComparison::new(0);
        let mut now = Instant::default();
        let owner = SourceOwner::ThisDownload;
        let alternatives = &[FIRST];
        let situation = Situation { current: HOLDER, is_busy: false, owner, alternatives, remaining_bytes: size };
        comparison.begin_transfer(now, HOLDER, size);
        let mut decisions = (0..1000).map(|_| {
            now = now + STEP;
            comparison.record_bytes(now, HOLDER, bytes_in(STEP, 400_000));
            comparison.decide(now, situation)
        });
        let Some(Decision::Try(_, trial)) = decisions.find(|it| *it != Decision::Stay) else { panic!("no trial") };
        let header_time = Duration::from_millis(800);
        let slow_start = Duration::from_millis(1200);
        assert_eq!(trial.body_timeout(header_time) > slow_start, is_repeated);
        let second = comparison.repeat_trial(now, trial, slow_start);
        assert_eq!(second.is_some(), is_repeated);
        assert_eq!(second.and_then(|second| comparison.repeat_trial(now, second, slow_start)), None);
    }
}
