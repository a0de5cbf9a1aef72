//! Times each interface of imirror beside the best alternative, in alternating rounds.
//!
//!     interface_figures [ROUNDS] [hits] [misses] [tools] [squid] [hooks] [commands] [million]
//!
//! Without a name, all parts run. They need root and `tests/install-dependencies`, and run in a network namespace that has
//! only the loopback interface. Set `IMIRROR_BIN` to measure a release build. This is a benchmark, so it reports timings
//! without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

mod caches;
mod commands;
mod hooks;
mod load;
mod measure;
mod squid;
mod tools;

use std::process::{Command, ExitCode};

use imirror_tests::netns::with_loopback_only;
use imirror_tests::run_command;

/// The name of a part, and a function that gets the number of rounds.
type Part = (&'static str, fn(usize));

const PARTS: [Part; 7] = [
    ("hits", caches::measure_hits),
    ("misses", caches::measure_misses),
    ("tools", tools::measure),
    ("squid", squid::measure),
    ("hooks", hooks::measure),
    ("commands", |rounds| commands::measure(rounds, 10_000)),
    ("million", |rounds| commands::measure(rounds, 1_000_000)),
];

fn main() -> ExitCode {
    let mut names: Vec<String> = std::env::args().skip(1).collect();
    let rounds = names.first().and_then(|word| word.parse::<usize>().ok()).inspect(|_| drop(names.remove(0)));
    if let Some(name) = names.iter().find(|name| PARTS.iter().all(|(part, _)| part != name)) {
        eprintln!("`{name}` is not a part. Choose from {}.", PARTS.map(|(name, _)| name).join(", "));
        return ExitCode::from(2);
    }
    for (_, measure) in PARTS.into_iter().filter(|(part, _)| names.is_empty() || names.iter().any(|it| it == part)) {
        with_loopback_only(move || {
            // BBR, the default of some kernels, costs more CPU time than anything that is measured here.
            let route = "route replace local 127.0.0.1 dev lo table local congctl cubic";
            run_command(Command::new("ip").args(route.split(' ')));
            measure(rounds.unwrap_or(3).max(1));
        });
    }
    ExitCode::SUCCESS
}
