"""Executes runs side by side while the machine has CPU time and memory to spare."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from cpu import ControlGroup, LoadMeter
from generator import Site
from measurements import Measurement
from repository import RepositoryBuilder

POLL_SECONDS, LOAD_WINDOW_SECONDS = 0.5, 3
FREE_MEMORY_MIN = 4 << 30

# When the first process of a PID namespace ends, the kernel removes all that the run has created.
ISOLATION = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]


@dataclass
class Run:
    site: Site
    variant: str
    directory: Path


class RunProcess:
    def __init__(self, run: Run, repository: Path) -> None:
        shutil.rmtree(run.directory, ignore_errors=True)
        run.directory.mkdir(parents=True)
        self.run, self.group = run, ControlGroup.create()
        arguments = [json.dumps(asdict(run.site)), run.variant, repository, run.directory, self.group.path]
        with (run.directory / "run.log").open("w") as log:
            self.process = subprocess.Popen(
                [*ISOLATION, sys.executable, "-u", str(Path(__file__).with_name("trial.py")), *map(str, arguments)],
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def record_failure(self) -> None:
        lines = (self.run.directory / "run.log").read_text().splitlines()
        Measurement(error=lines[-1] if lines else "the run was killed").save(self.run.directory)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.group.remove()


def free_memory() -> int:
    return int(re.findall(r"MemAvailable: +(\d+)", Path("/proc/meminfo").read_text())[0]) * 1024


class Scheduler:
    def __init__(self, scratch: Path, jobs_max: int, load_max: float) -> None:
        self.scratch, self.jobs_max, self.load_max = scratch, jobs_max, load_max
        self.queue: deque[Run] = deque()
        self.running: list[RunProcess] = []

    def finished_sites(self, deadline: float) -> Iterator[Site]:
        """Executes the queue, and yields each site that has no runs left. The caller can then queue further runs."""
        meter, next_start = LoadMeter(round(LOAD_WINDOW_SECONDS / POLL_SECONDS)), 0.0
        while (self.queue or self.running) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            yield from self.collect()
            is_idle = meter.sample() < self.load_max and time.monotonic() > next_start
            has_capacity = is_idle and len(self.running) < self.jobs_max and free_memory() > FREE_MEMORY_MIN
            if self.queue and (has_capacity or not self.running):
                self.start(self.queue.popleft())
                next_start = time.monotonic() + LOAD_WINDOW_SECONDS

    def start(self, run: Run) -> None:
        repository = self.scratch / str(run.site.seed)
        if not repository.exists():
            RepositoryBuilder(run.site, repository).build()
        self.running.append(RunProcess(run, repository))

    def collect(self) -> Iterator[Site]:
        for job in [job for job in self.running if job.process.poll() is not None]:
            self.running.remove(job)
            job.close()
            if job.process.returncode:
                job.record_failure()
            site = job.run.site
            if all(run.site != site for run in [*self.queue, *(other.run for other in self.running)]):
                shutil.rmtree(self.scratch / str(site.seed))
                yield site

    def close(self) -> None:
        for job in self.running:
            job.close()
