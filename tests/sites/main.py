"""Compares imirror with no cache and with a plain cache, on sites that are drawn from seeds."""

import argparse
import contextlib
import json
import math
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from chart import chart
from experiment import Experiment
from generator import Site, draw_site
from measurements import SLOWDOWN
from report import describe_site, gains_table, site_line, summary
from scheduler import Scheduler
from verdicts import CHECKS, Outcome, worst


def seed_list(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        if int(last or first) < int(first):
            raise ValueError(part)
        seeds += range(int(first), int(last or first) + 1)
    return list(dict.fromkeys(seeds))


def override(text: str) -> tuple[str, Any]:
    name, value = text.split("=", 1)
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tests/sites/run", description=__doc__)
    add, output = parser.add_argument, Path(__file__).parents[2] / "target/sites" / time.strftime("%Y%m%d-%H%M%S")
    add("seeds", type=seed_list, metavar="SEEDS", help="seeds and ranges, such as 7 or 1-40 or 3,10-12")
    add("binaries", type=Path, nargs="*", metavar="BINARY", help="imirror binaries with different file names")
    add("--set", type=override, action="append", default=[], metavar="NAME=VALUE", help="override a drawn value")
    add("--simple", action="store_true", help="draw no shapes of real distributions, except those of --set")
    add("--list", action="store_true", help="describe the sites without running them")
    add("--noise", action="store_true", help="also judge each control against itself")
    add("--slow-control", action="store_true", help=f"also judge direct clients that take {SLOWDOWN} times as long")
    add("--check", choices=CHECKS, action="append", help="make only this check; can be repeated")
    add("--output", type=Path, default=output, metavar="DIRECTORY", help="save results here, and reuse those it has")
    add("--runs", type=int, default=3, help="run an uncertain site up to this many times (default: 3)")
    add("--jobs", type=int, default=16, help="execute at most this many runs at once (default: 16)")
    add("--load", type=float, default=0.6, help="start runs while the CPUs are less busy than this (default: 0.6)")
    add("--minutes", type=float, default=math.inf, help="stop after this time, and report the results so far")
    add("--keep-logs", action="store_true", help="also keep the logs of sites that pass")
    return parser


def run_sites(experiment: Experiment, sites: list[Site], options: argparse.Namespace) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="imirror-sites-") as scratch,
        contextlib.closing(Scheduler(Path(scratch), options.jobs, options.load)) as scheduler,
    ):
        scheduler.queue.extend(run for site in sites for run in experiment.next_runs(site))
        for site in scheduler.finished_sites(time.monotonic() + 60 * options.minutes):
            repeats = experiment.next_runs(site)
            scheduler.queue.extend(repeats)
            everything = []
            for candidate in experiment.candidates:
                verdicts = experiment.verdicts(site, candidate)
                everything += list(verdicts.values())
                line = site_line(site, candidate, verdicts, experiment.costs(site, candidate))
                print(line + (" | will be repeated" if repeats else ""), flush=True)
            if worst(everything) == Outcome.PASS and not repeats and not options.keep_logs:
                experiment.delete_logs(site)


def write_report(experiment: Experiment, sites: list[Site], candidate: str) -> Outcome:
    results = {site.seed: experiment.verdicts(site, candidate) for site in sites}
    costs = {site.seed: experiment.costs(site, candidate) for site in sites}
    lines = "".join(site_line(site, candidate, results[site.seed], costs[site.seed]) + "\n" for site in sites)
    table = f"{summary(candidate, results)}\n{gains_table(candidate, list(costs.values()))}"
    (experiment.output / f"{candidate}.txt").write_text(f"{lines}\n{table}")
    (experiment.output / f"{candidate}.svg").write_text(chart(results))
    print(f"\n{table}", end="")
    return worst([verdict for verdicts in results.values() for verdict in verdicts.values()])


def main() -> int:
    parser = argument_parser()
    options = parser.parse_intermixed_args()
    try:
        sites = [draw_site(seed, dict(options.set), has_shapes=not options.simple) for seed in options.seeds]
        if options.list:
            print("\n".join(f"seed {site.seed} | {describe_site(site)}" for site in sites))
            return 0
        if not options.binaries and not options.noise and not options.slow_control:
            parser.error("name a binary, or pass --noise, --slow-control or --list")
        if os.geteuid():
            parser.error("this benchmark needs root, because it creates namespaces")
        checks = options.check or CHECKS
        experiment = Experiment(
            options.output.resolve(), options.binaries, options.noise, checks, options.runs, options.slow_control
        )
        for site in sites:
            experiment.add(site)
    except (OSError, TypeError, ValueError) as error:
        parser.error(str(error))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        run_sites(experiment, sites, options)
    outcomes = {write_report(experiment, sites, candidate) for candidate in experiment.candidates}
    print(f"\nThe results, charts and logs are in {experiment.output}")
    return 0 if outcomes == {Outcome.PASS} else 1


if __name__ == "__main__":
    sys.exit(main())
