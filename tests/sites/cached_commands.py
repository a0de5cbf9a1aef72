"""Times commands whose files are all cached, and prints a table. Needs root and tests/install-dependencies.

Each client has yesterday's metadata of four repositories, of which one has changed. It refreshes them, and downloads 60
signed packages of 90 kB that another client has brought into the cache. podman pulls an image of their total size. No
connection to a mirror is open when a command starts. The uplink has 100 Mbit/s, and the LAN 1 Gbit/s.

direct       The distribution's sources: HTTP for apt and zypper, HTTPS for pacman, metalinks for dnf, and a registry
             that requires a token. One repository is on another host, and always uses HTTPS.
imirror      The same sources, after the setup script.
sound nginx  The sources name the cache, which revalidates the top-level metadata and the image's tag. It keeps HTTPS to
             the mirrors, the metalinks and the token.
bare nginx   The same, but with plain HTTP to the mirrors, and without metalinks or a token.
"""

import argparse
import os
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

from cached_clients import DIRECT, ROUTES, TOOLS, Client
from cached_servers import PACKAGES, REPOSITORIES, Servers
from generator import draw_site
from network import Network
from scheduler import ISOLATION

TESTS = Path(__file__).resolve().parents[1]
ROUND_TRIPS_MS = [60, 300]
UPLINK = {
    "uplink": 100,
    "round_trip_ms": ROUND_TRIPS_MS[0],
    "queue_ms": 200,
    "loss_percent": 0,
    "slow_mirror": 0,
    "channel": 0,
}
# nginx counts its one second of freshness in whole seconds.
NGINX_FRESHNESS_SECONDS = 2


class Benchmark:
    def __init__(self, binary: Path, logs: Path, tools: list[str]) -> None:
        self.tools = tools
        self.network = Network(draw_site(0, UPLINK))
        self.servers = Servers(self.network, binary, logs)
        self.clients: dict[tuple[str, str], Client] = {}
        for route in ROUTES:
            for root in {TOOLS[tool].root for tool in tools}:
                own = [tool for tool in tools if TOOLS[tool].root == root]
                client = Client(self.servers, route, own)
                self.clients |= {(tool, route): client for tool in own}

        self.servers.publish_update()
        self.ended_at = dict.fromkeys(ROUTES, time.monotonic())
        for tool, route in self.clients:
            if route != DIRECT:
                self.run(tool, route)
        self.network.apply_limits()

    def run(self, tool: str, route: str) -> tuple[float, list[str]]:
        """Returns the duration of a later client's command, and the mirror's log of it."""
        client = self.clients[tool, route]
        client.become_later_client(tool)
        self.servers.close_mirror_connections()
        time.sleep(max(0, self.ended_at[route] + NGINX_FRESHNESS_SECONDS - time.monotonic()))
        earlier_requests = len(self.servers.mirror_log())
        began = time.monotonic()
        client.require(TOOLS[tool].upgrade.format(packages=" ".join(PACKAGES)))
        self.ended_at[route] = time.monotonic()
        return self.ended_at[route] - began, self.servers.mirror_log()[earlier_requests:]

    def measure(self, tool: str, route: str) -> float:
        seconds, requests = self.run(tool, route)
        if any(map(is_package_download, requests)) != (route == DIRECT):
            raise RuntimeError(f"{tool} has not taken its packages from the source '{route}'")
        if tool != "podman" and not all(any(name in line for line in requests) for name in REPOSITORIES):
            raise RuntimeError(f"{tool} with the source '{route}' has not asked upstream about every repository")
        return seconds

    def print_table(self, runs: int) -> None:
        print(f"| round trip | tool | {' | '.join(ROUTES)} |\n{'|---' * (len(ROUTES) + 2)}|")
        for round_trip in ROUND_TRIPS_MS:
            self.network.counters.added_round_trip_ms = round_trip - ROUND_TRIPS_MS[0]
            for tool in self.tools:
                seconds = defaultdict(list)
                # A direct client takes longest and varies least, because it mostly waits for round trips.
                for route in ROUTES + [route for route in ROUTES if route != DIRECT] * (runs - 1):
                    seconds[route].append(self.measure(tool, route))
                cells = " | ".join(f"{median(seconds[route]):.2f} s" for route in ROUTES)
                print(f"| {round_trip} ms | {TOOLS[tool].title} | {cells} |", flush=True)


def is_package_download(log_line: str) -> bool:
    _, _, _, status, _, _, _, path, *_ = log_line.split()
    return status in ("200", "206") and ("/blobs/" in path or path.endswith((".deb", ".rpm", ".pkg.tar.zst")))


def main() -> None:
    logs = TESTS.parent / "target/cached-commands" / time.strftime("%Y%m%d-%H%M%S")
    parser = argparse.ArgumentParser(
        prog="tests/sites/cached-commands", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("binary", type=Path, metavar="BINARY", help="a release build of imirror")
    add("--runs", type=int, default=3, help="report the medians of this many runs with a cache (default: 3)")
    add("--tool", action="append", choices=TOOLS, help="time only this tool; can be repeated")
    add("--output", type=Path, default=logs, metavar="DIRECTORY", help="save the logs here")
    add("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.binary.is_file():
        parser.error(f"{options.binary} is not a file")
    if not 1 <= options.runs <= 100:
        parser.error("--runs must be from 1 to 100")
    if os.geteuid():
        parser.error("this benchmark needs root, because it creates namespaces")
    if not options.isolated or os.getpid() != 1:
        os.execvp(ISOLATION[0], [*ISOLATION, sys.executable, __file__, "--isolated", *sys.argv[1:]])
    os.umask(0o022)
    options.output.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"], check=True)
    tools = [tool for tool in TOOLS if tool in (options.tool or TOOLS)]
    try:
        Benchmark(options.binary.resolve(), options.output.resolve(), tools).print_table(options.runs)
    except (RuntimeError, TimeoutError) as error:
        sys.exit(f"{error}. The logs are in {options.output}")


if __name__ == "__main__":
    main()
