//! Runs two sides in turn, and prints their medians as a row of a Markdown table.

use std::time::Instant;

use imirror_tests::node::cpu_time;

/// What a run counts.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Files,
    Bytes,
    /// A run is one command, whose time is the result.
    Command,
}

/// The rates of one run.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    per_second: f64,
    per_cpu_second: f64,
}

/// Times `work`, which returns how much it has done. The CPU time is that of the `servers` and their children.
pub(crate) fn sample(servers: &[u32], work: impl FnOnce() -> f64) -> Sample {
    let cpu_seconds =
        || servers.iter().flat_map(|pid| with_children(*pid)).map(|pid| cpu_time(pid).as_secs_f64()).sum();
    let (before, start): (f64, _) = (cpu_seconds(), Instant::now());
    let amount = work();
    Sample { per_second: amount / start.elapsed().as_secs_f64(), per_cpu_second: amount / (cpu_seconds() - before) }
}

pub(crate) fn time<T>(command: impl FnOnce() -> T) -> Sample {
    sample(&[], || {
        command();
        1.0
    })
}

fn with_children(pid: u32) -> Vec<u32> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    children.split_whitespace().map(|child| child.parse().unwrap()).chain([pid]).collect()
}

pub(crate) fn print_heading(columns: &[&str]) {
    println!("\n| {} |\n|{}", columns.join(" | "), "---|".repeat(columns.len()));
}

/// A ratio above 1 means that imirror is ahead.
pub(crate) fn compare(
    label: &str,
    unit: Unit,
    rounds: usize,
    mut ours: impl FnMut() -> Sample,
    mut theirs: impl FnMut() -> Sample,
) {
    let (ours, theirs): (Vec<_>, Vec<_>) = (0..rounds).map(|_| (ours(), theirs())).unzip();
    let (ours, theirs) = (median(&ours), median(&theirs));
    let mut ratios = format!("{:.2}", ours.per_second / theirs.per_second);
    if !matches!(unit, Unit::Command) {
        ratios += &format!("; {:.2}", ours.per_cpu_second / theirs.per_cpu_second);
    }
    println!("| {label} | {} | {} | {ratios} |", ours.describe(unit), theirs.describe(unit));
}

/// Prints the time of a command that has no alternative.
pub(crate) fn report(label: &str, rounds: usize, mut run: impl FnMut() -> Sample) {
    println!("| {label} | {} |", median(&Vec::from_iter((0..rounds).map(|_| run()))).describe(Unit::Command));
}

fn median(samples: &[Sample]) -> Sample {
    let median_of = |rate: fn(&Sample) -> f64| {
        let mut rates: Vec<f64> = samples.iter().map(rate).collect();
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    };
    Sample { per_second: median_of(|it| it.per_second), per_cpu_second: median_of(|it| it.per_cpu_second) }
}

impl Sample {
    fn describe(self, unit: Unit) -> String {
        match unit {
            Unit::Files => format!("{:.0}; {:.0}", self.per_second, self.per_cpu_second),
            Unit::Bytes => format!("{:.2} GB; {:.2} GB", self.per_second / 1e9, self.per_cpu_second / 1e9),
            Unit::Command => format!("{:.0} ms", 1000.0 / self.per_second),
        }
    }
}
