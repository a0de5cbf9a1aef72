//! Runs scenarios and prints a table of results. With `--out`, also writes JSON and charts.
//!
//! `imirror-simulations [--nodes 10,100] [--seeds 3] [--scenario NAME,NAME|none] [--with results.json] [--out
//! DIRECTORY]`

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use imirror_simulations::report::{Series, render_chart, render_table, series_by_site_size};
use imirror_simulations::scenarios::{ALL_SCENARIOS, ScenarioOutcome};

struct Options {
    nodes: Vec<usize>,
    seeds: std::ops::Range<u64>,
    /// The scenarios to run, or `None` for all.
    scenarios: Option<Vec<String>>,
    /// Result files from earlier runs to include in the report.
    earlier_results: Vec<PathBuf>,
    out: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = match parse_options(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("{error}");
            eprintln!(
                "usage: imirror-simulations [--nodes 10,100] [--seeds COUNT|FROM..TO] [--scenario NAME,NAME|none] [--with FILE,FILE] [--out DIRECTORY]"
            );
            return ExitCode::from(2);
        }
    };
    let mut outcomes = Vec::new();
    for file in &options.earlier_results {
        match read_outcomes(file) {
            Ok(earlier) => outcomes.extend(earlier),
            Err(error) => {
                eprintln!("Cannot read the results file {}: {error}", file.display());
                return ExitCode::FAILURE;
            }
        }
    }
    let is_selected =
        |name: &str| options.scenarios.as_ref().is_none_or(|options| options.iter().any(|selected| selected == name));
    for (name, scenario) in ALL_SCENARIOS.iter().filter(|(name, _)| is_selected(name)) {
        for nodes in &options.nodes {
            for seed in options.seeds.clone() {
                let outcome = scenario(*nodes, seed);
                let verdict = if outcome.wrongs.is_empty() { "ok" } else { "FAIL" };
                eprintln!("{verdict:>5}  {name}, {nodes} nodes, seed {seed}");
                outcome.wrongs.iter().for_each(|violation| eprintln!("       {violation}"));
                outcomes.push(outcome);
            }
        }
    }
    println!("{}", render_table(&outcomes));
    if let Some(dir) = &options.out
        && let Err(error) = write_report(dir, &outcomes)
    {
        eprintln!("Cannot write the report to the directory {}: {error}", dir.display());
        return ExitCode::FAILURE;
    }
    if outcomes.iter().all(|outcome| outcome.wrongs.is_empty()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse_options(mut arguments: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options =
        Options { nodes: vec![10, 100], seeds: 0..1, scenarios: None, earlier_results: Vec::new(), out: None };
    while let Some(flag) = arguments.next() {
        let value = arguments.next().ok_or_else(|| format!("The option {flag} needs a value"))?;
        let number = |text: &str| text.parse::<u64>().map_err(|_| format!("Invalid number for {flag}: {text}"));
        match flag.as_str() {
            "--nodes" => {
                let sizes = value.split(',').map(|size| number(size).map(|size| size.clamp(3, 4000) as usize));
                options.nodes = sizes.collect::<Result<_, _>>()?;
            }
            "--seeds" => {
                options.seeds = match value.split_once("..") {
                    Some((from, to)) => number(from)?..number(to)?,
                    None => 0..number(&value)?,
                };
            }
            "--scenario" => {
                let known = |name: &str| name == "none" || ALL_SCENARIOS.iter().any(|(known, _)| *known == name);
                if let Some(unknown) = value.split(',').find(|name| !known(name)) {
                    return Err(format!("Unknown scenario: {unknown}"));
                }
                options.scenarios = Some(value.split(',').map(String::from).collect());
            }
            "--with" => options.earlier_results = value.split(',').map(PathBuf::from).collect(),
            "--out" => options.out = Some(value.into()),
            _ => return Err(format!("Unknown option: {flag}")),
        }
    }
    Ok(options)
}

fn read_outcomes(file: &Path) -> std::io::Result<Vec<ScenarioOutcome>> {
    Ok(serde_json::from_slice(&std::fs::read(file)?)?)
}

fn write_report(dir: &Path, outcomes: &[ScenarioOutcome]) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("results.json"), serde_json::to_string(outcomes)?)?;
    for (file, title, x_label, y_label, series) in build_charts(outcomes) {
        if series.iter().any(|line| !line.points.is_empty()) {
            std::fs::write(dir.join(file), render_chart(title, x_label, y_label, &series))?;
        }
    }
    Ok(())
}

/// A chart's file name, title, x-axis label, y-axis label and data series.
type Chart = (&'static str, &'static str, &'static str, &'static str, Vec<Series>);

fn build_charts(outcomes: &[ScenarioOutcome]) -> Vec<Chart> {
    let series_of = |scenario: &str| -> Vec<Series> {
        let first_seed = outcomes.iter().map(|outcome| outcome.seed).min();
        let shown = |outcome: &&ScenarioOutcome| outcome.scenario == scenario && Some(outcome.seed) == first_seed;
        outcomes.iter().filter(shown).flat_map(|outcome| outcome.series.clone()).collect()
    };
    let cold_start_series =
        |names: &[&str]| names.iter().map(|name| series_by_site_size(outcomes, "cold start", name)).collect();
    vec![
        (
            "cold-start.svg",
            "Peer discovery after all nodes start at once",
            "seconds",
            "fraction of peers discovered",
            series_of("cold start"),
        ),
        (
            "release-day.svg",
            "Bytes sent by each node when all clients download one new file",
            "fraction of the nodes, sorted by bytes sent",
            "bytes sent / mean of all nodes",
            series_of("release day"),
        ),
        (
            "convergence.svg",
            "Time until information reaches all nodes",
            "nodes",
            "seconds",
            cold_start_series(&["time to discover all nodes (s)", "time to advertise a cached object (s)"]),
        ),
        (
            "gossip.svg",
            "Gossip traffic of an idle site",
            "nodes",
            "bytes per second per node",
            cold_start_series(&["first-minute gossip (B/s per node)", "steady-state gossip (B/s per node)"]),
        ),
    ]
}
