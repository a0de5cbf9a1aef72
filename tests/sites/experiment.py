"""Decides which runs a site still needs. All state is in the output directory, so an experiment can be resumed."""

import hashlib
import json
from dataclasses import asdict
from pathlib import Path

from gains import Costs, costs
from generator import Site
from measurements import DIRECT, PLAIN, SLOW, Measurement
from scheduler import Run
from verdicts import Outcome, Verdict, judge

# The name of the candidate that consists of further runs of the controls.
CONTROL = "control"
CONTROL_VARIANTS = {DIRECT: DIRECT, PLAIN: PLAIN, f"{DIRECT}-again": DIRECT, f"{PLAIN}-again": PLAIN, SLOW: SLOW}


def sides(candidate: str, check: str) -> tuple[str, str]:
    """Returns the names of the two variants that a check compares."""
    control = PLAIN if check == "once" else DIRECT
    return f"{control}-again" if candidate == CONTROL else candidate, control


def record_once(file: Path, text: str) -> None:
    """Keeps the results of different sites or binaries from being mixed."""
    if file.exists() and file.read_text() != text:
        raise ValueError(f"{file} belongs to another site or binary; choose another --output")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


class Experiment:
    def __init__(
        self,
        output: Path,
        binaries: list[Path],
        has_control: bool,
        checks: list[str],
        runs_max: int,
        has_slow_control: bool = False,
    ) -> None:
        self.output, self.checks, self.runs_max = output, checks, runs_max
        self.candidates = [binary.name for binary in binaries] + [CONTROL] * has_control + [SLOW] * has_slow_control
        self.variants = dict(CONTROL_VARIANTS)
        for binary in binaries:
            if binary.name in (CONTROL, *self.variants):
                raise ValueError(f"the name {binary.name} is already in use; rename {binary}")
            self.variants[binary.name] = str(binary.resolve())
            record_once(output / f"{binary.name}.sha256", hashlib.sha256(binary.read_bytes()).hexdigest())

    def add(self, site: Site) -> None:
        record_once(self.directory(site) / "site.json", json.dumps(asdict(site)))

    def directory(self, site: Site) -> Path:
        return self.output / f"seed{site.seed}"

    def checks_of(self, site: Site, candidate: str) -> list[str]:
        if candidate == SLOW:
            return ["time"]
        return [check for check in self.checks if check != "neighbour" or site.neighbour]

    def measurements(self, site: Site, name: str) -> list[Measurement]:
        runs: list[Measurement] = []
        while run := Measurement.load(self.directory(site) / f"{name}.{len(runs) + 1}"):
            runs.append(run)
        return runs

    def verdicts(self, site: Site, candidate: str) -> dict[str, Verdict]:
        verdicts = {}
        for check in self.checks_of(site, candidate):
            own, control = (self.measurements(site, name) for name in sides(candidate, check))
            missing = Verdict(Outcome.NOT_MEASURED, detail="not run", is_uncertain=True)
            verdicts[check] = judge(check, site, own, control) if own and control else missing
        return verdicts

    def costs(self, site: Site, candidate: str) -> list[Costs | None]:
        """Returns the costs with the candidate, without a cache, and with the plain cache."""
        return [costs(site, self.measurements(site, name)) for name in (*sides(candidate, "time"), PLAIN)]

    def next_runs(self, site: Site) -> list[Run]:
        """Returns the first runs, and later repeats the uncertain checks unless the site has failed for certain."""
        counts = {name: len(self.measurements(site, name)) for name in self.variants}
        pairs = [(candidate, check) for candidate in self.candidates for check in self.checks_of(site, candidate)]
        names = {name for pair in pairs for name in sides(*pair) if not counts[name]}
        for candidate in [] if names else self.candidates:
            verdicts = self.verdicts(site, candidate)
            if any(verdict.outcome == Outcome.FAIL and not verdict.is_uncertain for verdict in verdicts.values()):
                continue
            uncertain = [check for check, verdict in verdicts.items() if verdict.is_uncertain]
            names |= {name for check in uncertain for name in sides(candidate, check) if counts[name] < self.runs_max}
        return [
            Run(site, variant, self.directory(site) / f"{name}.{counts[name] + 1}")
            for name, variant in self.variants.items()
            if name in names
        ]

    def delete_logs(self, site: Site) -> None:
        for name in self.variants:
            for log in self.directory(site).glob(f"{name}.*/*.log"):
                log.unlink()
