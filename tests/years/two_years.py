"""Plays two years of a site with three servers in a few minutes, and compares it with one LRU cache of the same total size.

A deb and an RPM distribution publish updates every week and a release every six months. One server is replaced in the third
quarter. The hit ratio is the share of the clients' bytes that the mirror has not sent, without the top-level metadata that
every cache must revalidate. Sizes are a quarter's medians, added up over the servers, and omit the access log.

The LRU cache keeps one copy of each file. At the default size it never loses a file that is needed again, so the site can at
best equal it. Only the nodes' wall clocks jump from week to week: popularity decays and statistics are saved in real time.

The benchmark needs Python 3.10, a C compiler and a dynamically linked binary. It exits with 1 if a check fails.
"""
import argparse
import statistics
import tempfile
import time
from collections import OrderedDict
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from distributions import WEEK_SECONDS, WEEKS_PER_RELEASE, Deb, Distribution, File, Rpm
from loopback_site import Clock, Mirror, Node, wait_for

SERVERS = 3
QUARTERS = 8
WEEKS_PER_QUARTER = 13
REPLACEMENT_WEEK = 35
POPULAR_FILES = 5
REQUESTS_FOR_POPULAR_FILE = 25
HIT_RATIO_CHANGE_MAX = 0.02
GROWTH_MAX = 1.1
# The statistics fill up in real time, and so differ by about this much between a fast machine and a slow one.
GROWTH_ALLOWANCE_BYTES = 64 << 10
SIZES = ["memory", "index", "state"]


class LruCache:
    """An ideal cache, which needs no space for an index and keeps one copy of each file."""

    def __init__(self, capacity: int) -> None:
        self.free = capacity
        self.files: OrderedDict[str, File] = OrderedDict()

    def is_hit(self, file: File) -> bool:
        cached = self.files.pop(file.path, None)
        self.files[file.path] = file
        self.free += (cached.size if cached else 0) - file.size
        while self.free < 0:
            self.free += self.files.popitem(last=False)[1].size
        return cached == file


def counted_bytes(files: list[File]) -> int:
    return sum(file.size for file in files if not file.path.endswith(("/InRelease", "/repomd.xml")))


@dataclass
class Quarter:
    hit_ratio: float
    lru_hit_ratio: float
    # For each entry of SIZES, the size on each server.
    sizes: list[list[float]]


class Benchmark:
    def __init__(self, options: argparse.Namespace, cleanup: ExitStack) -> None:
        self.options = options
        self.cleanup = cleanup
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.clock = Clock(self.directory)
        self.start_date = int(time.time()) - 86400
        self.mirror = Mirror()
        self.distributions = [Distribution(Deb(), self.mirror.files, 1, options.seed), Distribution(Rpm(), self.mirror.files, 2, options.seed)]
        self.lru = LruCache(SERVERS * options.cache_mib << 20)
        self.weeks_until_full: int | None = None
        self.has_drained = False
        self.nodes: list[Node] = []
        for number in range(SERVERS):
            self.add_server(f"server{number}")

    def add_server(self, name: str) -> None:
        peer = self.nodes[-1] if self.nodes else None
        node = Node(self.options.binary.resolve(), self.directory / name, self.options.cache_mib << 20, self.clock, peer)
        self.cleanup.callback(node.stop)
        self.nodes.append(node)
        if not wait_for(lambda: all(it.sees_nodes(len(self.nodes)) for it in self.nodes)):
            raise SystemExit(f"{name} has not joined the site:\n{(node.directory / 'log').read_text()}")

    def replace_server(self) -> None:
        self.add_server("successor")
        old = self.nodes[0]
        self.has_drained = old.run("drain").returncode == 0
        old.stop()
        self.nodes[0] = self.nodes.pop()
        self.nodes[0].run("nodes", "remove", old.directory.name).check_returncode()

    def play_week(self, week: int) -> list[File]:
        """Returns the files that the clients have requested."""
        self.clock.set_ahead(week * WEEK_SECONDS)
        if week == REPLACEMENT_WEEK:
            self.replace_server()
        requested = []
        for distribution in self.distributions:
            for client, files in distribution.play_week(week, self.start_date + week * WEEK_SECONDS):
                self.nodes[int(client.split(".")[-1]) % SERVERS].download(self.mirror, client, files)
                requested += files
        if self.weeks_until_full is None and all(node.status()["cache"]["evictions"] for node in self.nodes):
            self.weeks_until_full = week + 1
        return requested

    def measure_sizes(self) -> list[list[int]]:
        return [[node.memory_bytes() for node in self.nodes],
                [node.disk_bytes("cache/index.redb", "cache/catalogue") for node in self.nodes],
                [node.disk_bytes("state") for node in self.nodes]]

    def play_quarter(self, quarter: int) -> Quarter:
        self.mirror.sent.clear()
        requested = []
        samples = []
        for week in range(WEEKS_PER_QUARTER):
            requested += self.play_week(quarter * WEEKS_PER_QUARTER + week)
            samples.append(self.measure_sizes())
        total = counted_bytes(requested)
        return Quarter(1 - counted_bytes(self.mirror.sent) / total,
                       1 - counted_bytes([file for file in requested if not self.lru.is_hit(file)]) / total,
                       [[statistics.median(weeks) for weeks in zip(*sizes)] for sizes in zip(*samples)])

    def replicates_popular_files(self) -> bool:
        """Downloads a last update through one server only, so that no client causes a copy on another."""
        last_week = QUARTERS * WEEKS_PER_QUARTER - 1
        suite = f"r{last_week // WEEKS_PER_RELEASE}-updates"
        distribution = self.distributions[0]
        files = distribution.publish(suite, list(range(POPULAR_FILES)), self.start_date + last_week * WEEK_SECONDS + 3600)
        first, *others = self.nodes
        for number in range(REQUESTS_FOR_POPULAR_FILE):
            first.download(self.mirror, f"127.0.3.{number + 1}", distribution.metadata[suite] + files)
        urls = [f"http://127.0.0.1:{self.mirror.server_port}{file.path}" for file in files]
        return wait_for(lambda: all(any(node.has_cached(url) for node in others) for url in urls))


def judge(quarters: list[Quarter]) -> dict[str, bool]:
    last = quarters[-1]
    change = abs(last.hit_ratio - quarters[1].hit_ratio)
    verdicts = {"the last hit ratio is within two points of the second": change <= HIT_RATIO_CHANGE_MAX,
                "the last hit ratio is not below that of the LRU cache": last.hit_ratio >= last.lru_hit_ratio}
    for name, before, after in zip(SIZES, quarters[3].sizes, last.sizes):
        # A leak affects every server, whereas a burst of writes enlarges the index of one. The first has been replaced.
        old, new = min(zip(before[1:], after[1:]), key=lambda sizes: sizes[1] / sizes[0])
        claim = f"the {name} changes by at least {new / old - 1:+.1%} on both remaining servers in the second year"
        verdicts[claim] = new <= old * GROWTH_MAX + GROWTH_ALLOWANCE_BYTES
    return verdicts


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/years/run", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cache-mib", type=int, default=76, help="each server's cache size; the default fills in two months")
    options = parser.parse_args()

    with ExitStack() as cleanup:
        benchmark = Benchmark(options, cleanup)
        print(f"| quarter | hit ratio | LRU cache | {' | '.join(SIZES)} |\n|---|---|---|---|---|---|")
        quarters = []
        for number in range(QUARTERS):
            quarter = benchmark.play_quarter(number)
            quarters.append(quarter)
            sizes = " | ".join(f"{sum(size) / 2**20:.2f} MiB" for size in quarter.sizes)
            print(f"| {number + 1} | {quarter.hit_ratio * 100:.2f} % | {quarter.lru_hit_ratio * 100:.2f} % | {sizes} |", flush=True)
        verdicts = judge(quarters)
        verdicts["the replaced server is drained"] = benchmark.has_drained
        verdicts["popular files get their replicas at the end"] = benchmark.replicates_popular_files()

    print(f"\nAll caches were full after {benchmark.weeks_until_full} weeks.")
    for claim, holds in verdicts.items():
        print("pass" if holds else "FAIL", claim)
    return 0 if all(verdicts.values()) else 1


if __name__ == "__main__":
    raise SystemExit(main())
