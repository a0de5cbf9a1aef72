"""Measures how busy the CPUs are, and how long a run has waited for them."""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections import deque
from pathlib import Path


class ControlGroup:
    """A cgroup that only accounts for its processes, and does not limit them."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @staticmethod
    def create() -> "ControlGroup":
        mount = subprocess.check_output(["findmnt", "-fnt", "cgroup2", "-o", "TARGET"], text=True).strip()
        own = re.findall(r"^0::(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)[0]
        return ControlGroup(Path(tempfile.mkdtemp(prefix="imirror-site-", dir=mount + own)))

    def join(self) -> None:
        (self.path / "cgroup.procs").write_text("0")

    def remove(self) -> None:
        while "populated 1" in (self.path / "cgroup.events").read_text():
            time.sleep(0.05)
        self.path.rmdir()

    def wait_seconds(self) -> float:
        return int(re.findall(r"some .* total=(\d+)", (self.path / "cpu.pressure").read_text())[0]) / 1e6

    def cpu_seconds(self) -> float:
        return int(re.findall(r"usage_usec (\d+)", (self.path / "cpu.stat").read_text())[0]) / 1e6


class LoadMeter:
    def __init__(self, samples: int) -> None:
        self.samples: deque[tuple[float, float]] = deque([self.read()], maxlen=samples + 1)

    @staticmethod
    def read() -> tuple[float, float]:
        return time.monotonic(), float(Path("/proc/uptime").read_text().split()[1])

    def sample(self) -> float:
        """Returns the share of the CPUs that was busy during the latest samples."""
        self.samples.append(self.read())
        (then, idle_then), (now, idle_now) = self.samples[0], self.samples[-1]
        return 1 - (idle_now - idle_then) / (now - then) / (os.cpu_count() or 1)


def set_priority(is_measuring: bool) -> None:
    """Gives measurements precedence over the setup of other runs. New threads and processes inherit the priority."""
    # A negative value would starve the workstations, whose nodes choose a positive one.
    os.setpriority(os.PRIO_PROCESS, 0, 0 if is_measuring else 15)
    # If the kernel schedules by session, nice values count only within one, and each run has its own session.
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text("-15" if is_measuring else "0")
