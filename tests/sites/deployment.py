"""Builds a site's machines with one kind of cache, and brings them into the state of the evening before the first day."""

import contextlib
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from clients import Apt, Dnf, PackageManager
from generator import Site
from layout import dnf_directory, repository_names
from machine import BINARY, Machine
from measurements import DIRECT, PLAIN
from metalink import mirror_order
from mirrors import ARCHIVE, LIST_SERVER, MIRRORS, mirror_host, mirror_settings, scheme
from name_server import start_name_server
from network import Network
from repository import old_files
from servers import (
    PARENT_PORT,
    PORT,
    Daemon,
    start_nginx,
    start_node,
    start_parent_proxy,
    start_plain_cache,
    wait_for_peers,
)
from workload import cache_size

# The nodes' saved mirror lists, and the probes and lists of the dnf hook.
SAVED_LISTS = "var/lib/imirror/metalinks/**/*", "var/cache/dnf/imirror-*"


class Deployment:
    """`variant` is DIRECT, PLAIN or the path of a binary."""

    # The address of the parent proxy.
    proxy: str | None = None
    plain_cache: Daemon | None = None

    def __init__(self, site: Site, variant: str, repository: Path, logs: Path) -> None:
        self.site, self.repository, self.logs = site, repository, logs
        self.network = Network(site)
        start_name_server()
        self.mirror = self.start_mirror(0)
        machines = [self.add_machine(f"client{number}", link) for number, link in enumerate(site.client_links)]
        self.clients = [
            Apt(machine, site.components, site.translations) if site.family == "apt" else Dnf(machine)
            for machine in machines
        ]
        if site.parent_proxy and variant != PLAIN:
            self.deploy_parent_proxy(has_nodes=variant != DIRECT)
        # The process and the machine of each node.
        self.daemons: list[Daemon] = []
        self.nodes: list[Machine] = []
        if variant == PLAIN:
            self.deploy_plain_cache()
        elif variant != DIRECT:
            self.deploy_nodes(Path(variant))
        for number, client in enumerate(self.clients):
            self.add_repositories(client, number, variant)
        if self.nodes:
            self.connect_clients_to_nodes()
        if site.full:
            for client in self.clients:
                client.machine.require(client.refresh_command)

    def start_mirror(self, day: int) -> Daemon:
        return start_nginx("mirror", "internet", 80, self.logs, mirror_settings(self.site, self.repository, day))

    def add_machine(self, name: str, link: int) -> Machine:
        machine = Machine(self.network.add_host(name, link), self.logs)
        if self.site.https:
            machine.write("/etc/ssl/certs/ca-certificates.crt", (self.repository / "ca.pem").read_text())
        if self.proxy:
            self.network.block_internet(machine.host)
        return machine

    def add_repositories(self, client: PackageManager, number: int, variant: str) -> None:
        """The plain cache's clients get plain HTTP from a good mirror. Those without hooks follow the manual."""
        site = self.site
        has_only_proxy = variant not in (DIRECT, PLAIN) and not site.hooks[number]
        for name in repository_names(site):
            # As with Ubuntu, the security updates are on another host.
            mirror = MIRRORS[2 if name == "security" else site.mirrors[number]]
            if site.metalink != "none":
                mirror = next(host for host in mirror_order(site, number) if host in MIRRORS)
            path = "linux" if site.family == "apt" else f"linux/{dnf_directory(name)}"
            if variant == PLAIN:
                url = f"http://{mirror}/{path}"
            elif site.metalink != "none":
                url = f"{scheme(site)}://{LIST_SERVER}/metalink?repo={name}{'&protocol=http' * has_only_proxy}"
            elif site.https and has_only_proxy:
                url = f"http://{self.node_address(number)}/HTTPS///{mirror_host(site, mirror)}/{path}"
            else:
                url = f"{scheme(site)}://{mirror_host(site, mirror)}/{path}"
            client.add_repository(url, self.repository / "key.gpg", name)

    def deploy_parent_proxy(self, has_nodes: bool) -> None:
        """The proxy becomes the only way out of the site. A client without hooks will name its node instead."""
        machine = self.add_machine("parent", 1000)
        start_parent_proxy(machine, self.logs)
        self.proxy = f"{machine.host.address}:{PARENT_PORT}"
        for client, has_hooks in zip(self.clients, self.site.hooks):
            self.network.block_internet(client.machine.host)
            if has_hooks or not has_nodes:
                client.use_proxy(self.proxy)

    def deploy_plain_cache(self) -> None:
        machine = self.add_machine("server0", max(self.site.server_links, default=1000))
        size = sum(cache_size(self.site, node) for node in range(self.site.nodes))
        self.plain_cache = start_plain_cache(machine, size, self.logs)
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
            size = cache_size(self.site, number)
            self.daemons.insert(0, start_node(machine, role, size, token, self.proxy, self.logs))
            self.fill(machine, number)
        wait_for_peers(self.nodes)

    def node_address(self, client: int) -> str:
        node = self.nodes[self.site.node_of(client)]
        return f"{'127.0.0.1' if self.site.workstations else node.host.address}:{PORT}"

    def connect_clients_to_nodes(self) -> None:
        for number, client in enumerate(self.clients):
            address = self.node_address(number)
            if self.site.hooks[number]:
                options = f"--family {self.site.family} --no-install --no-binary --json"
                options += f" --node {address}" if self.site.workstations else ""
                client.machine.require(f"curl -fsS http://{address}/-/setup | sh -s -- {options} >/tmp/setup.json")
                result = json.loads(client.machine.path("/tmp/setup.json").read_text())
                # A parent proxy can keep a client from its node. That is a result, which the check `once` shows.
                if not ((result["cached"] or self.proxy) and result["has_binary"]):
                    raise RuntimeError(f"the hooks are incomplete; see {client.machine.log.name}")
            else:
                client.use_proxy(address)

    def fill(self, machine: Machine, node: int) -> None:
        if self.site.full:
            machine.write("/tmp/urls", "".join(f"url = http://{ARCHIVE}/{path}\n" for path in old_files(node)))
            machine.require(f"curl -fsS --fail-early -x 127.0.0.1:{PORT} --config /tmp/urls >/dev/null")

    def apply_limits(self) -> None:
        """Restarts the nodes too, so that they do not act on the rates that they have measured during the setup."""
        # Nodes that forget are restarted in the first night anyway.
        with self.nodes_stopped(not self.site.nodes_forget):
            self.network.apply_limits()
        (self.logs / "mirror-access.log").write_text("")

    def publish(self, day: int) -> None:
        """Restarts the mirrors with the day's files. That closes all connections, as a night would."""
        with self.nodes_stopped(self.site.nodes_forget):
            self.mirror.stop()
            self.mirror = self.start_mirror(day)
            if self.site.nodes_forget:
                self.age_saved_lists()

    @contextlib.contextmanager
    def nodes_stopped(self, should_stop: bool) -> Iterator[None]:
        daemons = self.daemons if should_stop else []
        for daemon in daemons:
            daemon.stop()
        yield
        for daemon in daemons:
            daemon.start()
        if daemons:
            wait_for_peers(self.nodes)

    def age_saved_lists(self) -> None:
        yesterday = time.time() - 86400
        for machine in {*self.nodes, *(client.machine for client in self.clients)}:
            for pattern in SAVED_LISTS:
                for file in machine.root.glob(pattern):
                    os.utime(file, (yesterday, yesterday), follow_symlinks=False)
