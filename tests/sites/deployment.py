"""Builds a site's machines with one kind of cache, and brings them into the state of the evening before the first day."""

import json
import re
import subprocess
from pathlib import Path

from clients import Apt, Dnf
from generator import Site
from machine import BINARY, Machine
from measurements import DIRECT, PLAIN
from network import ARCHIVE, MIRRORS, Network
from repository import old_files
from servers import (
    PORT,
    Daemon,
    start_node,
    start_plain_cache,
    start_web_server,
    wait_for_peers,
)
from workload import cache_size


class Deployment:
    """`variant` is DIRECT, PLAIN or the path of a binary."""

    def __init__(self, site: Site, variant: str, repository: Path, logs: Path) -> None:
        self.site, self.repository, self.logs = site, repository, logs
        self.network = Network(site)
        self.mirror = start_web_server("mirror", 80, repository / "day0", logs)
        machines = [self.add_machine(f"client{number}", link) for number, link in enumerate(site.client_links)]
        self.clients = [Apt(machine) if site.family == "apt" else Dnf(machine) for machine in machines]
        for client, mirror in zip(self.clients, site.mirrors):
            client.add_repository(f"http://{MIRRORS[mirror]}/linux", repository / "key.gpg")
        # The process and the machine of each node.
        self.daemons: list[Daemon] = []
        self.nodes: list[Machine] = []
        if variant == PLAIN:
            self.deploy_plain_cache()
        elif variant != DIRECT:
            self.deploy_nodes(Path(variant))
            self.connect_clients_to_nodes()
        if site.full:
            for client in self.clients:
                client.machine.require(client.refresh_command)

    def add_machine(self, name: str, link: int) -> Machine:
        return Machine(self.network.add_host(name, link), self.logs)

    def deploy_plain_cache(self) -> None:
        machine = self.add_machine("server0", max(self.site.server_links, default=1000))
        size = sum(cache_size(self.site, node) for node in range(self.site.nodes))
        start_plain_cache(machine, size, self.logs)
        for node in range(self.site.nodes):
            self.fill(machine, node)
        for client in self.clients:
            client.use_proxy(f"{machine.host.address}:{PORT}")
            client.extend_timeout()

    def deploy_nodes(self, binary: Path) -> None:
        servers = [self.add_machine(f"server{number}", link) for number, link in enumerate(self.site.server_links)]
        machines = servers + [client.machine for client in self.clients]
        for machine in machines:
            machine.install(binary)
        self.nodes = machines[: self.site.nodes]
        output = subprocess.check_output(machines[0].command(f"{BINARY} site new --state-dir /tmp/token"), text=True)
        token = re.findall(r"im1\w+", output)[0]
        # Servers start last, because workstations would otherwise fill their caches through them.
        for number, machine in reversed(list(enumerate(self.nodes))):
            role = "server" if machine in servers else "workstation"
            self.daemons.insert(0, start_node(machine, role, cache_size(self.site, number), token, self.logs))
            self.fill(machine, number)
        wait_for_peers(self.nodes)

    def connect_clients_to_nodes(self) -> None:
        for number, client in enumerate(self.clients):
            node = self.nodes[self.site.node_of(number)]
            address = f"{'127.0.0.1' if self.site.workstations else node.host.address}:{PORT}"
            if self.site.hooks[number]:
                options = f"--family {self.site.family} --no-install --no-binary --json"
                options += f" --node {address}" if self.site.workstations else ""
                client.machine.require(f"curl -fsS http://{address}/-/setup | sh -s -- {options} >/tmp/setup.json")
                result = json.loads(client.machine.path("/tmp/setup.json").read_text())
                if not (result["cached"] and result["has_binary"]):
                    raise RuntimeError(f"the hooks are incomplete; see {client.machine.log.name}")
            else:
                client.use_proxy(address)

    def fill(self, machine: Machine, node: int) -> None:
        if self.site.full:
            machine.write("/tmp/urls", "".join(f"url = http://{ARCHIVE}/{path}\n" for path in old_files(node)))
            machine.require(f"curl -fsS --fail-early -x 127.0.0.1:{PORT} --config /tmp/urls >/dev/null")

    def apply_limits(self) -> None:
        """Restarts the nodes too, so that they do not act on the rates that they have measured during the setup."""
        for daemon in self.daemons:
            daemon.stop()
        self.network.apply_limits()
        for daemon in self.daemons:
            daemon.start()
        wait_for_peers(self.nodes)
        (self.logs / "mirror-access.log").write_text("")

    def publish(self, day: int) -> None:
        """Restarts the mirrors with the day's files. That closes all connections, as a night would."""
        self.mirror.stop()
        self.mirror = start_web_server("mirror", 80, self.repository / f"day{day}", self.logs)
