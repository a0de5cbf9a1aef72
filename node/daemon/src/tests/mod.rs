//! Runs real nodes against faulty mirrors and peers, in virtual time and on a network in memory.
//!
//! A *cell* is a named [`Scenario`]. It is played without nodes and then with them, and `verdict.rs` compares what the
//! clients have received, and when. `matrix.rs` lists the cells, and `mixtures.rs` generates more from seeds.
//!
//! | variable | effect |
//! |---|---|
//! | `TEST_CELLS='^connection/.*/package'` | runs the cells that match a regular expression, and prints every result |
//! | `TEST_LOG=imirror=debug` | prints the log of the nodes, mirrors and clients, with virtual timestamps |
//! | `TEST_SEEDS=500` | sets the number of mixtures of each kind |
//!
//! Events of the same virtual millisecond can change places between runs, because `select!` and hash maps are random.
//! A task that loops without sleeping stops the clock, so its cell hangs. The busy thread has the name of that cell.
//! TLS to mirrors, HTTP/2, parent proxies, pipelining clients and slow disks are not simulated.

mod client;
mod difficult_mirrors;
mod lan;
mod log;
mod matrix;
mod mirror;
mod mixtures;
mod network;
mod node;
mod play;
mod process;
mod repository;
mod request_head;
mod scenario;
mod uplink;
mod verdict;

use std::cell::Cell;
use std::sync::Once;
use std::{env, panic, thread};

use regex_lite::Regex;

use super::THREAD_STACK_BYTES;
use scenario::Scenario;
use verdict::{Grade, Verdict};

/// A node keeps its files open until its process ends, and the usual limit is 1,024 open files.
const CELLS_PER_PROCESS: usize = 25;

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

#[test]
fn client_does_not_wait_for_another_clients_fault() {
    check(matrix::cells(matrix::SINGLE_CLIENTS));
}

#[test]
fn client_does_not_wait_for_a_peers_fault() {
    check(matrix::cells(matrix::PEERS));
}

#[test]
fn crowd_causes_few_copies() {
    check(matrix::cells(matrix::CROWDS));
}

#[test]
fn healthy_but_slow_upstream_gets_few_extra_requests() {
    check(matrix::cells(matrix::SLOW_UPSTREAM));
}

#[test]
fn difficult_mirror_gets_no_more_than_from_direct_clients() {
    check(matrix::cells(matrix::DIFFICULT_MIRRORS));
}

#[test]
fn versions_of_a_file_are_never_combined() {
    check(matrix::cells(matrix::CHANGING_FILES));
}

#[test]
fn mixed_faults_of_others_delay_no_client() {
    check(seeds().map(mixtures::faults_of_others));
}

#[test]
fn mixed_faults_never_cause_wrong_content() {
    check(seeds().map(mixtures::faults_everywhere));
}

fn seeds() -> impl Iterator<Item = u64> {
    0..env::var("TEST_SEEDS").map_or(8, |count| count.parse().unwrap())
}

fn check(cells: impl Iterator<Item = Scenario>) {
    let selection = env::var("TEST_CELLS").ok().map(|pattern| Regex::new(&pattern).unwrap());
    let cells = cells.filter(|cell| selection.as_ref().is_none_or(|pattern| pattern.is_match(&cell.name)));
    let Some(part) = process::assigned_part() else {
        let parts = 0..cells.count().div_ceil(CELLS_PER_PROCESS);
        let failed_parts = parts.filter(|part| !process::run_part(*part)).count();
        assert_eq!(failed_parts, 0, "some cells have failed");
        return;
    };

    let mut failures = Vec::new();
    for cell in cells.skip(part * CELLS_PER_PROCESS).take(CELLS_PER_PROCESS) {
        let name = cell.name.clone();
        let Verdict { grade, details } = judge_on_new_thread(cell);

        match grade {
            Grade::Passed if selection.is_some() => println!("pass  {name}: {details}"),
            Grade::Passed => {}
            Grade::Failed | Grade::Broken => {
                println!("FAIL  {name}: {details}");
                failures.push(name);
            }
        }
    }
    assert!(failures.is_empty(), "these cells have failed: {failures:?}");
}

/// A test's own thread has a smaller stack than a node needs.
fn judge_on_new_thread(mut cell: Scenario) -> Verdict {
    record_panics();
    let builder = thread::Builder::new().name(cell.name.clone()).stack_size(THREAD_STACK_BYTES);
    let thread = builder.spawn(move || {
        let direct = play::directly(&mut cell);
        play::limit_waits(&mut cell, &direct);
        let _log = log::enable_if_requested();
        let results = play::through_nodes(&cell);
        assert!(!HAS_PANICKED.get(), "a task has panicked");
        verdict::judge(&cell, &results, &direct)
    });
    thread.unwrap().join().unwrap_or_else(|_| Verdict { grade: Grade::Broken, details: "panicked".into() })
}

/// A node survives the panic of a task, so its clients might not reveal that panic.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            previous(info);
        }));
    });
}
