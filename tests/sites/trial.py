"""Runs one site with one variant. The scheduler starts this program in new network, mount and PID namespaces."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cpu import ControlGroup, set_priority
from deployment import Deployment
from generator import Site
from layout import top_level_metadata
from machine import SCRATCH
from measurements import DIRECT, SLOW, SLOWDOWN, Measurement, Upgrade
from servers import node_status, restart_nginx, start_web_server
from uplink import NEIGHBOUR_SERVER, Counters
from workload import needed


class Neighbour:
    """Somebody else's endless download, which is measured while at least one client is running."""

    def __init__(self, counters: Counters) -> None:
        self.counters, self.lock = counters, threading.Lock()
        self.clients, self.bytes, self.seconds = 0, 0, 0.0

    @contextlib.contextmanager
    def downloading(self, site: Site, logs: Path) -> Iterator[None]:
        with (SCRATCH / "endless").open("wb") as file:
            file.truncate(1 << 40)
        server = start_web_server("neighbour", 81, SCRATCH, logs)
        curl = subprocess.Popen(["curl", "-q", "-so", "/dev/null", f"http://{NEIGHBOUR_SERVER}:81/endless"])
        time.sleep(2 + 10 * site.round_trip_ms / 1000)  # Slow start ends before the clients begin.
        yield
        if curl.poll() is not None:
            raise RuntimeError("the other download has ended early")
        curl.terminate()
        curl.wait()
        server.stop()

    def count_client(self, change: int) -> None:
        with self.lock:
            if 0 in (self.clients, self.clients + change):
                self.bytes -= change * self.counters.neighbour_bytes
                self.seconds -= change * time.monotonic()
            self.clients += change


class Trial:
    def __init__(self, deployment: Deployment, group: ControlGroup, slowdown: float) -> None:
        self.deployment, self.group, self.site = deployment, group, deployment.site
        self.counters, self.slowdown = deployment.network.counters, slowdown
        self.neighbour = Neighbour(self.counters)
        self.plain_restart_has_begun = threading.Event()
        self.fault_has_ended = threading.Event()

    def measure(self) -> Measurement:
        deployment, upgrades = self.deployment, []
        set_priority(is_measuring=True)
        deployment.apply_limits()
        for day in range(1, self.site.days + 1):
            deployment.publish(day)
            time.sleep(2)
            print(f"{time.time():.3f} day {day} begins; {self.group.cpu_seconds():.1f} CPU seconds so far")
            today = self.run_day(day)
            published = deployment.repository / f"day{day}/linux"
            for upgrade, client in zip(today, deployment.clients):
                upgrade.files = client.take_downloads(published / "pool")
                if self.site.refresh_only[day - 1]:
                    upgrade.has_old_metadata = not client.has_metadata(top_level_metadata(self.site, published))
            upgrades += [upgrade for upgrade in today if not self.site.cancels(upgrade.client, day)]
            self.wait_for_background_downloads()
        for daemon in deployment.daemons:
            daemon.require_running()
        for node in deployment.nodes:
            (deployment.logs / f"{node.host.name}-status.log").write_text(node_status(node))
        print(f"{time.time():.3f} the run ends; {self.group.cpu_seconds():.1f} CPU seconds")
        neighbour_rate = self.neighbour.bytes / self.neighbour.seconds
        return Measurement(upgrades, self.counters.mirror_bytes, neighbour_rate, self.read_mirror_log())

    def run_day(self, day: int) -> list[Upgrade]:
        site = self.site
        with contextlib.ExitStack() as stack:
            if site.neighbour:
                stack.enter_context(self.neighbour.downloading(site, self.deployment.logs))
            threads = stack.enter_context(ThreadPoolExecutor(site.clients + 1))
            fault = threads.submit(self.inject_fault, day)
            first = [self.upgrade(0, day, 0)] if site.start == "one-first" else []
            others = [
                threads.submit(self.upgrade, client, day, site.delays[client] - min(site.delays))
                for client in range(len(first), site.clients)
            ]
            fault.result()
            return first + [other.result() for other in others]

    def upgrade(self, number: int, day: int, delay: float) -> Upgrade:
        site, client = self.site, self.deployment.clients[number]
        commands = client.prepare_upgrade(needed(site, number, day))
        time.sleep(delay)
        self.neighbour.count_client(+1)
        starts_after_fault = self.fault_has_ended.is_set()
        began, waited = time.monotonic(), self.cpu_wait()
        if site.cancels(number, day):
            for command in commands[:-1]:
                client.machine.run(command)
            status = client.machine.run(commands[-1], timeout=site.fault_after)
        else:
            status = client.machine.run("; ".join(commands))
        cpu_wait = self.cpu_wait() - waited
        time.sleep((self.slowdown - 1) * (time.monotonic() - began))
        upgrade = Upgrade(number, day, time.monotonic() - began, cpu_wait * self.slowdown, status)
        self.neighbour.count_client(-1)
        has_lost_node = site.loses_proxy(number, day) and bool(self.deployment.nodes)
        has_lost_plain_cache = self.plain_restart_has_begun.is_set() and not starts_after_fault
        if has_lost_node or has_lost_plain_cache:
            # No proxy can hide its own restart, so the user tries again afterwards.
            self.fault_has_ended.wait()
            upgrade.status = client.machine.run("; ".join(commands))
        print(f"{time.time():.3f} client{number} took {upgrade.seconds:.1f} s; CPU wait {upgrade.cpu_wait:.1f} s")
        return upgrade

    def inject_fault(self, day: int) -> None:
        fault, daemons = self.site.fault_on(day), self.deployment.daemons
        if fault not in ("pause", "restart"):
            return
        time.sleep(self.site.fault_after)
        print(f"{time.time():.3f} the {fault} begins")
        try:
            if fault == "pause":
                self.deployment.mirror.process.send_signal(signal.SIGSTOP)
                time.sleep(self.site.pause_seconds)
                self.deployment.mirror.process.send_signal(signal.SIGCONT)
            elif self.deployment.plain_cache:
                self.plain_restart_has_begun.set()
                restart_nginx(self.deployment.plain_cache)
            elif daemons:
                daemons[self.site.fault_target].stop()
                daemons[self.site.fault_target].start()
        finally:
            self.fault_has_ended.set()
        print(f"{time.time():.3f} the {fault} ends")

    def cpu_wait(self) -> float:
        return self.group.wait_seconds() + self.counters.late_seconds

    def wait_for_background_downloads(self) -> None:
        for _ in range(60):
            before = self.counters.mirror_bytes
            time.sleep(1.5 + 3 * self.site.round_trip_ms / 1000)
            if self.counters.mirror_bytes - before < 1000:
                return

    def read_mirror_log(self) -> dict[str, int]:
        machines = [client.machine for client in self.deployment.clients]
        without_node = {machine.host.address for machine in machines if machine not in self.deployment.nodes}
        sent = {"metadata": 0, "packages": 0, "bypass": 0}
        for line in (self.deployment.logs / "mirror-access.log").read_text().splitlines():
            _, address, _, _, size, *_ = line.split()
            sent["packages" if "/pool/" in line else "metadata"] += int(size)
            sent["bypass"] += int(size) if address in without_node else 0
        return sent


def main() -> None:
    if os.getpid() != 1:
        sys.exit("This program needs namespaces of its own. Use tests/sites/run.")
    values, variant, repository, logs, group_path = sys.argv[1:]
    group = ControlGroup(Path(group_path))
    group.join()
    set_priority(is_measuring=False)
    os.umask(0o022)
    subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"], check=True)
    print(f"{time.time():.3f} the setup begins")
    variant, slowdown = (DIRECT, SLOWDOWN) if variant == SLOW else (variant, 1)
    deployment = Deployment(Site(**json.loads(values)), variant, Path(repository), Path(logs))
    Trial(deployment, group, slowdown).measure().save(Path(logs))


if __name__ == "__main__":
    main()
