//! The soak test: servers and workstations in two zones serve concurrent clients from full caches while faults overlap.
//!
//! A seed fixes the content, the requests and the faults, but not the timing of the threads. The first round upgrades
//! the nodes one at a time, and the other rounds inject faults. `tests/soak` runs the test at full length.

mod client;
mod faults;
mod random;
mod repository;
mod resources;
mod round;
mod site;

use std::path::PathBuf;

use imirror_tests::node::imirror_binary;

use random::Random;
use round::Round;
use site::{MACHINES, Site};

/// The number of requests in an ordinary test run.
const SHORT_RUN_REQUESTS: u64 = 2_000;

/// Each kind of fault occurs in this many rounds.
const FAULT_ROUNDS_MIN: u64 = 3;

/// A round has five faults, so a million requests come with more than 500.
const REQUESTS_PER_ROUND_MAX: u64 = 10_000;

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn overlapping_faults_cause_no_wrong_bytes_unexplained_failures_or_leaks() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let seed = number("SOAK_SEED", 1);
    let requests = number("SOAK_REQUESTS", SHORT_RUN_REQUESTS);
    let previous_binary = std::env::var_os("SOAK_PREVIOUS_BINARY").map_or_else(imirror_binary, PathBuf::from);
    let round_length = (requests / (FAULT_ROUNDS_MIN + 1)).min(REQUESTS_PER_ROUND_MAX) as usize;
    let wait_until_idle = |site: &Site| {
        if requests > SHORT_RUN_REQUESTS {
            site.wait_for_spare_threads_to_exit();
        }
    };

    let mut random = Random(seed);
    let (mut site, upstream) = Site::start(&MACHINES, &previous_binary, &mut random);
    let mut total = Round::rolling_upgrade(round_length, &mut random).play(&mut site, &upstream, &mut random);
    let mut rounds = 0;
    let mut level = None;
    while rounds < FAULT_ROUNDS_MIN || total.requests < requests {
        let round = Round::with_faults(rounds as usize, round_length, &mut random);
        total.add(round.play(&mut site, &upstream, &mut random));
        rounds += 1;
        println!("round {rounds}: {total}; {}", site.highest_usage());
        // The first quarter of the run fills the nodes' bounded tables.
        if level.is_none() && total.requests >= requests / 4 {
            wait_until_idle(&site);
            level = Some(site.highest_usage());
        }
    }
    let level = level.unwrap();
    wait_until_idle(&site);
    total.violations.extend(site.wait_for_leaks_to_end(level));
    total.violations.extend(site.panics());
    println!("seed {seed}: {total}\nlevel: {level}\nat the end: {}", site.highest_usage());
    assert!(total.violations.is_empty(), "seed {seed}: {:#?}", total.violations);
    assert!(total.excused * 2 < total.requests, "most requests must succeed, or the run proves nothing");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn faults_that_the_checks_do_not_know_of_are_violations() {
    use faults::{Fault, MirrorFault};
    let mut random = Random(1);
    let (mut site, upstream) = Site::start(&MACHINES[..1], &imirror_binary(), &mut random);
    let session = client::Session::with_base_package(0);
    let violations = |site: &Site| session.run(site.hosts(), &upstream).judge(&[]).violations.len();

    upstream.set_fault(0, Some(MirrorFault::Damage));
    upstream.set_fault(1, Some(MirrorFault::Damage));
    assert_eq!(violations(&site), 1);

    upstream.set_fault(0, Some(MirrorFault::Busy));
    upstream.set_fault(1, Some(MirrorFault::Busy));
    upstream.publish(0, &mut random);
    assert!(!site.serves_newest_metadata(&upstream));

    Fault::Kill(0).begin(&mut site, &upstream, &mut random);
    assert_eq!(violations(&site), 1);

    let log = "thread 'imirror' panicked at src/main.rs\nfatal runtime error: stack overflow, aborting";
    std::fs::write(site.nodes[0].dir().join("node.log"), log).unwrap();
    assert_eq!(site.panics().len(), 2);
}
