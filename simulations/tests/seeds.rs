//! Runs the scenarios with several hundred seeds in total. A failure prints the scenario, node count and seed.
//! Reproduce it with `cargo run -p imirror-simulations -- --scenario NAME --nodes COUNT --seeds FROM..TO`. A failure
//! with an idle workstation is reproduced by running the test again.

use imirror_simulations::scenarios::{
    ScenarioOutcome, SiteSize, churn, clock_jumps, cold_start, cold_start_from_one_address, dishonest_nodes, drain,
    node_loss_and_repair, release_day_with_load, rolling_upgrade, slow_disk, split_and_heal, zones,
};

/// Runs `scenario` for each seed, with three to eight servers, and asserts that every run passes. Every fifth seed is
/// repeated with an idle workstation, which must not change any result.
#[track_caller]
fn assert_no_violations(
    scenario: fn(SiteSize, u64) -> ScenarioOutcome,
    seeds: std::ops::Range<u64>,
) -> Vec<ScenarioOutcome> {
    let run = |seed, idle_workstations| scenario(SiteSize { servers: 3 + seed as usize % 6, idle_workstations }, seed);
    let mut outcomes: Vec<ScenarioOutcome> = seeds.clone().map(|seed| run(seed, 0)).collect();
    for outcome in seeds.step_by(5).map(|seed| run(seed, 1)) {
        outcomes.push(ScenarioOutcome { scenario: format!("{} with a workstation", outcome.scenario), ..outcome });
    }
    assert_all_runs_passed(&outcomes);
    outcomes
}

#[track_caller]
fn assert_all_runs_passed(outcomes: &[ScenarioOutcome]) {
    let failures: Vec<String> = outcomes
        .iter()
        .filter(|outcome| !outcome.wrongs.is_empty())
        .map(|outcome| {
            let ScenarioOutcome { scenario, nodes, seed, wrongs: violations, .. } = outcome;
            format!("{scenario}, {nodes} nodes, seed {seed}: {}", violations.join("; "))
        })
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[track_caller]
fn assert_measurement_at_most(outcome: &ScenarioOutcome, measurement: &str, bound: f64) {
    let value = outcome.figures[measurement];
    assert!(
        value <= bound,
        "{}, {} nodes: {measurement} is {value}, but the limit is {bound}",
        outcome.scenario,
        outcome.nodes
    );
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
        assert_measurement_at_most(&outcome, "time to detect the partition (s)", 5.0);
        // The time limit allows for a connection attempt that failed just before the partition healed.
        assert_measurement_at_most(&outcome, "time to merge after the first partition (s)", 15.0);
        assert_measurement_at_most(&outcome, "time to merge after the second partition (s)", 15.0);
    }
}

#[test]
fn rolling_upgrade_causes_no_needless_upstream_fetch() {
    for outcome in assert_no_violations(rolling_upgrade, 0..50) {
        assert_measurement_at_most(&outcome, "avoidable upstream downloads per object", 0.0);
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
        assert_measurement_at_most(&outcome, "longest download time (s)", 0.5);
    }
}

#[test]
fn site_stays_correct_during_a_drain() {
    assert_no_violations(drain, 0..50);
}

#[test]
fn lost_copies_are_replaced_in_time() {
    for outcome in assert_no_violations(node_loss_and_repair, 0..50) {
        assert_measurement_at_most(&outcome, "time to replace the lost copies (s)", 10.0);
    }
}

#[test]
fn site_tolerates_clock_jumps() {
    assert_no_violations(clock_jumps, 0..50);
}

#[test]
fn new_release_is_downloaded_from_upstream_once() {
    for outcome in assert_no_violations(|site, seed| release_day_with_load(site, 60, 20 << 20, seed), 0..12) {
        assert_measurement_at_most(&outcome, "bytes from upstream / object size", 1.0);
    }
}

#[test]
fn ten_nodes_converge_quickly_with_little_gossip() {
    for outcome in assert_no_violations(|site, seed| cold_start(SiteSize { servers: 10, ..site }, seed), 0..8) {
        assert_measurement_at_most(&outcome, "time to discover all nodes (s)", 5.0);
        assert_measurement_at_most(&outcome, "time to advertise a cached object (s)", 2.0);
        assert_measurement_at_most(&outcome, "steady-state gossip (B/s per node)", 850.0);
    }
    for outcome in assert_no_violations(cold_start_from_one_address, 0..20) {
        assert_measurement_at_most(&outcome, "time to discover all nodes (s)", 5.0);
    }
}

#[test]
fn zones_share_each_download() {
    assert_no_violations(|site, seed| zones(SiteSize { servers: 9, ..site }, seed), 0..6);
}

#[test]
fn hundred_nodes_converge_quickly() {
    let outcomes = [cold_start(100, 1), cold_start_from_one_address(100, 2)];
    assert_all_runs_passed(&outcomes);
    outcomes.iter().for_each(|outcome| assert_measurement_at_most(outcome, "time to discover all nodes (s)", 15.0));
    assert_measurement_at_most(&outcomes[0], "time to advertise a cached object (s)", 2.0);
    assert_measurement_at_most(&outcomes[0], "steady-state gossip (B/s per node)", 900.0);
}

#[test]
fn same_seed_reproduces_the_same_outcome() {
    let run = || {
        let outcome = churn(5, 77);
        (outcome.figures, outcome.wrongs)
    };
    assert_eq!(run(), run());
}
