//! Tests of `RangeScheduler` in virtual time, with peers that are slow, stall or fail.

use std::vec;

use proptest::prelude::*;

use super::*;

const HEDGE_DELAY: Duration = Duration::from_millis(200);
const MIB: u64 = 1 << 20;
/// The simulation drops a peer that sends nothing for this long.
const SILENT_PEER_TIMEOUT: Duration = Duration::from_secs(3);

fn peer(number: u8) -> NodeId {
    NodeId([number; 16])
}

fn source_peers(count: u8) -> Vec<SourcePeer> {
    (0..count).map(|number| SourcePeer { peer: peer(number), hedge_after: HEDGE_DELAY }).collect()
}

fn instant_at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn poll_all(scheduler: &mut RangeScheduler, now: Instant) -> Vec<RangeAction> {
    let mut actions = Vec::new();
    while let Some(action) = scheduler.poll(now) {
        actions.push(action);
        assert!(actions.len() < 100, "the actions never end: {actions:?}");
    }
    actions
}

fn request_action(request: u32, number: u8, bytes: Range<u64>) -> RangeAction {
    RangeAction::Request { request: RequestId(request), peer: peer(number), bytes }
}

#[test]
fn fast_peer_serves_the_whole_object() {
    let mut scheduler = RangeScheduler::new(Some(0..MIB), source_peers(3));
    assert_eq!(poll_all(&mut scheduler, instant_at(0)), [request_action(0, 0, 0..MIB)]);
    for block in 0..MIB / VERIFICATION_BLOCK_BYTES {
        let now = instant_at(block * 10);
        scheduler.record_received_range(
            now,
            RequestId(0),
            block * VERIFICATION_BLOCK_BYTES..(block + 1) * VERIFICATION_BLOCK_BYTES,
        );
        assert_eq!(poll_all(&mut scheduler, now), []);
    }
    assert!(scheduler.missing_ranges().is_empty() && !scheduler.has_run_out_of_peers());
    assert_eq!(scheduler.deadline(instant_at(160)), None);
}

#[test]
fn second_peer_takes_half_of_a_slow_request() {
    let mut scheduler = RangeScheduler::new(Some(5..100 * MIB), source_peers(3));
    assert_eq!(poll_all(&mut scheduler, instant_at(0)), [request_action(0, 0, 5..100 * MIB)]);
    scheduler.record_received_range(instant_at(100), RequestId(0), 5..VERIFICATION_BLOCK_BYTES);
    assert_eq!(poll_all(&mut scheduler, instant_at(100)), [], "the rate has not been measured yet");
    scheduler.record_received_range(
        instant_at(250),
        RequestId(0),
        VERIFICATION_BLOCK_BYTES..20 * VERIFICATION_BLOCK_BYTES,
    );
    let middle = (20 * VERIFICATION_BLOCK_BYTES + 100 * MIB) / 2;
    assert_eq!(
        poll_all(&mut scheduler, instant_at(250)),
        [request_action(1, 1, middle.next_multiple_of(VERIFICATION_BLOCK_BYTES)..100 * MIB)]
    );
    // The first peer finishes its half, and its request is cancelled before it runs into the second half.
    scheduler.record_received_range(
        instant_at(300),
        RequestId(0),
        20 * VERIFICATION_BLOCK_BYTES..middle.next_multiple_of(VERIFICATION_BLOCK_BYTES),
    );
    assert_eq!(poll_all(&mut scheduler, instant_at(300)), [RangeAction::Cancel(RequestId(0))]);
}

#[test]
fn stalled_request_is_hedged_and_the_first_to_deliver_wins() {
    for first_delivers in [true, false] {
        let mut scheduler = RangeScheduler::new(Some(0..MIB), source_peers(2));
        poll_all(&mut scheduler, instant_at(0));
        scheduler.record_received_range(instant_at(10), RequestId(0), 0..VERIFICATION_BLOCK_BYTES);
        assert_eq!(poll_all(&mut scheduler, instant_at(209)), []);
        assert_eq!(scheduler.deadline(instant_at(209)), Some(instant_at(210)));
        assert_eq!(poll_all(&mut scheduler, instant_at(210)), [request_action(1, 1, VERIFICATION_BLOCK_BYTES..MIB)]);
        assert_eq!(poll_all(&mut scheduler, instant_at(211)), []);
        let (winner, other) = if first_delivers { (0, 1) } else { (1, 0) };
        scheduler.record_received_range(
            instant_at(220),
            RequestId(winner),
            VERIFICATION_BLOCK_BYTES..2 * VERIFICATION_BLOCK_BYTES,
        );
        assert_eq!(poll_all(&mut scheduler, instant_at(220)), [RangeAction::Cancel(RequestId(other))]);
    }
}

#[test]
fn slow_last_block_is_also_requested_from_another_peer() {
    let mut scheduler = RangeScheduler::new(Some(0..VERIFICATION_BLOCK_BYTES), source_peers(2));
    poll_all(&mut scheduler, instant_at(0));
    for step in 1..3u64 {
        scheduler.record_received_range(instant_at(step * 100), RequestId(0), step - 1..step);
        assert_eq!(poll_all(&mut scheduler, instant_at(step * 100)), []);
    }
    scheduler.record_received_range(instant_at(300), RequestId(0), 2..3);
    assert_eq!(poll_all(&mut scheduler, instant_at(300)), [request_action(1, 1, 3..VERIFICATION_BLOCK_BYTES)]);
    scheduler.record_received_range(instant_at(310), RequestId(0), 3..4);
    assert_eq!(poll_all(&mut scheduler, instant_at(310)), [], "a trickling peer does not cancel the hedged request");
    scheduler.record_received_range(instant_at(320), RequestId(1), 3..VERIFICATION_BLOCK_BYTES);
    assert_eq!(poll_all(&mut scheduler, instant_at(320)), [RangeAction::Cancel(RequestId(0))]);
    assert!(scheduler.missing_ranges().is_empty());
}

#[test]
fn failed_request_resumes_on_the_next_peer_until_none_is_left() {
    let mut scheduler = RangeScheduler::new(Some(0..MIB), source_peers(2));
    poll_all(&mut scheduler, instant_at(0));
    scheduler.record_received_range(instant_at(10), RequestId(0), 0..3 * VERIFICATION_BLOCK_BYTES);
    scheduler.record_failure(RequestId(0));
    assert_eq!(poll_all(&mut scheduler, instant_at(10)), [request_action(1, 1, 3 * VERIFICATION_BLOCK_BYTES..MIB)]);
    assert!(!scheduler.has_run_out_of_peers());
    scheduler.record_failure(RequestId(1));
    assert_eq!(poll_all(&mut scheduler, instant_at(20)), []);
    assert!(scheduler.has_run_out_of_peers());
    assert_eq!(scheduler.missing_ranges(), core::slice::from_ref(&(3 * VERIFICATION_BLOCK_BYTES..MIB)));
}

#[test]
fn disjoint_ranges_are_requested_sequentially() {
    let parts = [0..VERIFICATION_BLOCK_BYTES, 4 * VERIFICATION_BLOCK_BYTES..5 * VERIFICATION_BLOCK_BYTES];
    let mut scheduler = RangeScheduler::new(parts.clone(), source_peers(2));
    assert_eq!(poll_all(&mut scheduler, instant_at(0)), [request_action(0, 0, parts[0].clone())]);
    scheduler.record_received_range(instant_at(1), RequestId(0), parts[0].clone());
    assert_eq!(
        poll_all(&mut scheduler, instant_at(1)),
        [request_action(1, 0, parts[1].clone())],
        "the next range is requested from the proven peer"
    );
    assert!(RangeScheduler::new([], source_peers(1)).missing_ranges().is_empty());
}

#[test]
fn bytes_obtained_elsewhere_are_not_requested() {
    let mut scheduler = RangeScheduler::new(Some(0..100 * VERIFICATION_BLOCK_BYTES), source_peers(1));
    assert_eq!(poll_all(&mut scheduler, instant_at(0)), [request_action(0, 0, 0..100 * VERIFICATION_BLOCK_BYTES)]);
    scheduler.mark_range_obtained_elsewhere(&(10 * VERIFICATION_BLOCK_BYTES..50 * VERIFICATION_BLOCK_BYTES));
    scheduler.mark_range_obtained_elsewhere(&(51 * VERIFICATION_BLOCK_BYTES..53 * VERIFICATION_BLOCK_BYTES));
    assert_eq!(poll_all(&mut scheduler, instant_at(1)), [], "the covered ranges are still far ahead");
    scheduler.record_received_range(instant_at(2), RequestId(0), 0..10 * VERIFICATION_BLOCK_BYTES);
    let restart = [
        RangeAction::Cancel(RequestId(0)),
        request_action(1, 0, 50 * VERIFICATION_BLOCK_BYTES..51 * VERIFICATION_BLOCK_BYTES),
    ];
    assert_eq!(poll_all(&mut scheduler, instant_at(2)), restart);
    scheduler.record_received_range(
        instant_at(3),
        RequestId(1),
        50 * VERIFICATION_BLOCK_BYTES..51 * VERIFICATION_BLOCK_BYTES,
    );
    assert_eq!(
        poll_all(&mut scheduler, instant_at(3)),
        [request_action(2, 0, 53 * VERIFICATION_BLOCK_BYTES..100 * VERIFICATION_BLOCK_BYTES)]
    );
    scheduler.mark_range_obtained_elsewhere(&(0..100 * VERIFICATION_BLOCK_BYTES));
    assert_eq!(poll_all(&mut scheduler, instant_at(4)), [RangeAction::Cancel(RequestId(2))]);
    assert!(scheduler.missing_ranges().is_empty() && !scheduler.has_run_out_of_peers());
}

#[test]
fn source_added_later_helps_a_slow_request() {
    let mut scheduler = RangeScheduler::new(Some(0..100 * MIB), source_peers(1));
    poll_all(&mut scheduler, instant_at(0));
    scheduler.record_received_range(instant_at(100), RequestId(0), 0..VERIFICATION_BLOCK_BYTES);
    assert!(!scheduler.needs_more_peers(), "the rate has not been measured yet");
    scheduler.record_received_range(
        instant_at(250),
        RequestId(0),
        VERIFICATION_BLOCK_BYTES..2 * VERIFICATION_BLOCK_BYTES,
    );
    assert!(scheduler.needs_more_peers());
    source_peers(2).into_iter().for_each(|source| scheduler.add_peer(source));
    assert!(!scheduler.needs_more_peers());
    let actions = poll_all(&mut scheduler, instant_at(250));
    assert!(matches!(&actions[..], [RangeAction::Request { peer: chosen, .. }] if *chosen == peer(1)), "{actions:?}");
}

/// The behaviour of a simulated peer for every request.
#[derive(Clone, Debug)]
struct PeerBehaviour {
    first_byte: u64,
    /// The transfer rate in bytes per millisecond.
    bytes: u64,
    /// The period during which the peer sends nothing, in milliseconds.
    silence: Range<u64>,
    /// The peer fails after sending this many bytes in total.
    fails_after: u64,
}

struct SimulatedTransfer {
    id: RequestId,
    peer: usize,
    remaining: Range<u64>,
    starts_at: u64,
    last: u64,
}

struct SimulationResult {
    missing: u64,
    took: u64,
    /// The number of bytes received, including duplicates.
    received: u64,
}

fn simulate_download(behaviours: &[PeerBehaviour], size: u64) -> SimulationResult {
    let mut scheduler = RangeScheduler::new(Some(0..size), source_peers(u8::try_from(behaviours.len()).unwrap()));
    let mut sending: Vec<SimulatedTransfer> = Vec::new();
    let mut sent = vec![0; behaviours.len()];
    let mut received = 0;
    for now in 0..10_000_000u64 {
        for action in poll_all(&mut scheduler, instant_at(now)) {
            match action {
                RangeAction::Cancel(id) => {
                    assert!(
                        sending.iter().any(|transfer| transfer.id == id),
                        "{id:?} was cancelled twice or after it ended"
                    );
                    sending.retain(|transfer| transfer.id != id);
                }
                RangeAction::Request { request, peer, bytes } => {
                    let peer = usize::from(peer.0[0]);
                    assert!(sending.iter().all(|transfer| transfer.peer != peer), "each peer has at most one request");
                    assert!(!bytes.is_empty() && bytes.end <= size);
                    let starts_at = now + behaviours[peer].first_byte;
                    sending.push(SimulatedTransfer { id: request, peer, remaining: bytes, starts_at, last: now });
                }
            }
        }
        assert!(sending.len() <= PARALLEL_RANGE_REQUESTS_MAX);
        let missing: u64 = scheduler.missing_ranges().iter().map(|range| range.end - range.start).sum();
        if missing == 0 || scheduler.has_run_out_of_peers() {
            return SimulationResult { missing, took: now, received };
        }
        assert!(!sending.is_empty(), "a peer is available, but no request is running");
        let mut failed = Vec::new();
        for transfer in &mut sending {
            let behaviour = &behaviours[transfer.peer];
            if sent[transfer.peer] >= behaviour.fails_after
                || instant_at(now).since(instant_at(transfer.last)) >= SILENT_PEER_TIMEOUT
            {
                failed.push(transfer.id);
                continue;
            }
            if now < transfer.starts_at || behaviour.silence.contains(&now) {
                continue;
            }
            let end = (transfer.remaining.start + behaviour.bytes).min(transfer.remaining.end);
            scheduler.record_received_range(instant_at(now), transfer.id, transfer.remaining.start..end);
            sent[transfer.peer] += end - transfer.remaining.start;
            received += end - transfer.remaining.start;
            (transfer.remaining.start, transfer.last) = (end, now);
        }
        for id in failed {
            scheduler.record_failure(id);
            sending.retain(|transfer| transfer.id != id);
        }
        sending.retain(|transfer| !transfer.remaining.is_empty());
    }
    panic!("the transfer never finished");
}

fn steady_peer(bytes: u64) -> PeerBehaviour {
    PeerBehaviour { first_byte: 1, bytes, silence: 0..0, fails_after: u64::MAX }
}

#[test]
fn slow_peers_together_approach_their_combined_rate() {
    let alone = simulate_download(&[steady_peer(10_000)], 100 * MIB);
    let four = simulate_download(
        &[steady_peer(10_000), steady_peer(10_000), steady_peer(10_000), steady_peer(10_000)],
        100 * MIB,
    );
    assert!(four.took < alone.took * 3 / 10, "{} ms, alone {} ms", four.took, alone.took);
    // A few bytes arrive twice at the point where a range was split.
    assert!(four.received < 100 * MIB + VERIFICATION_BLOCK_BYTES, "{}", four.received);
    let uneven = simulate_download(&[steady_peer(1000), steady_peer(30_000)], 100 * MIB);
    assert!(uneven.took < 100 * MIB / 31_000 * 5 / 4 + 1000, "{} ms", uneven.took);
}

#[test]
fn stalled_peer_costs_only_the_hedge_delay() {
    let silent = PeerBehaviour { silence: 50..u64::MAX, ..steady_peer(100_000) };
    let result = simulate_download(&[silent, steady_peer(100_000)], 20 * MIB);
    assert!(result.took <= 20 * MIB / 100_000 + 200 + 5, "{} ms", result.took);
    assert_eq!(result.received, 20 * MIB);
}

fn arbitrary_peer_behaviour() -> impl Strategy<Value = PeerBehaviour> {
    let fails_after = prop_oneof![Just(u64::MAX), 0..20 * MIB];
    let silence = prop_oneof![Just((0, 0)), (0..2000u64, 0..6000u64)];
    (0..400u64, 1..100_000u64, silence, fails_after).prop_map(|(first_byte, bytes, (from, length), fails_after)| {
        PeerBehaviour { first_byte, bytes, silence: from..from + length, fails_after }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn download_completes_if_one_peer_is_healthy(behaviours in prop::collection::vec(arbitrary_peer_behaviour(), 1..7), size in 1..8 * MIB, has_healthy_peer: bool) {
        let mut behaviours = behaviours;
        if has_healthy_peer {
            behaviours.push(steady_peer(1000));
        }
        let result = simulate_download(&behaviours, size);
        if has_healthy_peer {
            prop_assert_eq!(result.missing, 0);
        }
        prop_assert!(result.received >= size - result.missing);
    }
}
