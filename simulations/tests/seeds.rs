//! Runs the scenarios with several hundred seeds in total. A failure prints the scenario, node count and seed.
//! Reproduce it with `cargo run -p imirror-simulations -- --scenario NAME --nodes COUNT --seeds FROM..TO`.

use imirror_simulations::scenarios::{
    Outcome, Scenario, churn, clock_jumps, cold_start, cold_start_with_one_seed, dishonest_nodes, drain,
    loss_and_repair, release_day_with, rolling_upgrade, slow_disk, split_and_heal,
};

/// Runs `scenario` for each seed, with three to eight nodes, and asserts that every run passes.
#[track_caller]
fn assert_no_violations(scenario: Scenario, seeds: std::ops::Range<u64>) -> Vec<Outcome> {
    let outcomes: Vec<Outcome> = seeds.map(|seed| scenario(3 + seed as usize % 6, seed)).collect();
    assert_all_runs_passed(&outcomes);
    outcomes
}

#[track_caller]
fn assert_all_runs_passed(outcomes: &[Outcome]) {
    let wrong: Vec<String> = outcomes
        .iter()
        .filter(|outcome| !outcome.wrongs.is_empty())
        .map(|outcome| {
            let Outcome { scenario, nodes, seed, wrongs: violations, .. } = outcome;
            format!("{scenario}, {nodes} nodes, seed {seed}: {}", violations.join("; "))
        })
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[track_caller]
fn assert_measurement_at_most(outcome: &Outcome, figure: &str, bound: f64) {
    let value = outcome.figures[figure];
    assert!(value <= bound, "{}, {} nodes: {figure} is {value}", outcome.scenario, outcome.nodes);
}

#[test]
fn site_recovers_from_churn_with_seeds_0_to_59() {
    assert_no_violations(churn, 0..60);
}

#[test]
fn site_recovers_from_churn_with_seeds_60_to_119() {
    assert_no_violations(churn, 60..120);
}

#[test]
fn partitions_are_detected_and_healed_in_time() {
    for outcome in assert_no_violations(split_and_heal, 0..50) {
        assert_measurement_at_most(&outcome, "split noticed s", 5.0);
        // The time limit allows for a connection attempt that failed just before the partition healed.
        assert_measurement_at_most(&outcome, "first healing s", 15.0);
        assert_measurement_at_most(&outcome, "second healing s", 15.0);
    }
}

#[test]
fn rolling_upgrade_causes_no_needless_upstream_fetch() {
    for outcome in assert_no_violations(rolling_upgrade, 0..50) {
        assert_measurement_at_most(&outcome, "needless upstream fetches per object", 0.0);
    }
}

#[test]
fn site_tolerates_peers_that_send_wrong_data() {
    assert_no_violations(dishonest_nodes, 0..50);
}

#[test]
fn slow_disk_delays_clients_only_briefly() {
    for outcome in assert_no_violations(slow_disk, 0..50) {
        // The time limit covers waiting for the slow disk or switching to another peer, plus the transfer.
        assert_measurement_at_most(&outcome, "slowest client s", 0.5);
    }
}

#[test]
fn site_stays_correct_during_a_drain() {
    assert_no_violations(drain, 0..50);
}

#[test]
fn lost_copies_are_replaced_in_time() {
    for outcome in assert_no_violations(loss_and_repair, 0..50) {
        assert_measurement_at_most(&outcome, "copies made again s", 10.0);
    }
}

#[test]
fn site_tolerates_clock_jumps() {
    assert_no_violations(clock_jumps, 0..50);
}

#[test]
fn new_release_is_downloaded_from_upstream_once() {
    let outcomes: Vec<Outcome> =
        (0..12).map(|seed| release_day_with(3 + seed as usize % 6, 60, 20 << 20, seed)).collect();
    assert_all_runs_passed(&outcomes);
    for outcome in outcomes {
        assert_measurement_at_most(&outcome, "upstream copies", 1.0);
    }
}

#[test]
fn ten_nodes_converge_quickly_with_little_gossip() {
    let outcomes: Vec<Outcome> = (0..8).map(|seed| cold_start(10, seed)).collect();
    assert_all_runs_passed(&outcomes);
    for outcome in outcomes {
        assert_measurement_at_most(&outcome, "membership s", 5.0);
        assert_measurement_at_most(&outcome, "stored object known to all s", 2.0);
        assert_measurement_at_most(&outcome, "idle gossip B/s/node", 850.0);
    }
    for outcome in assert_no_violations(cold_start_with_one_seed, 0..20) {
        assert_measurement_at_most(&outcome, "membership s", 5.0);
    }
}

#[test]
fn hundred_nodes_converge_quickly() {
    let outcomes = [cold_start(100, 1), cold_start_with_one_seed(100, 2)];
    assert_all_runs_passed(&outcomes);
    outcomes.iter().for_each(|outcome| assert_measurement_at_most(outcome, "membership s", 15.0));
    assert_measurement_at_most(&outcomes[0], "stored object known to all s", 2.0);
    assert_measurement_at_most(&outcomes[0], "idle gossip B/s/node", 900.0);
}

#[test]
fn same_seed_reproduces_the_same_outcome() {
    let run = || {
        let outcome = churn(5, 77);
        (outcome.figures, outcome.wrongs)
    };
    assert_eq!(run(), run());
}
