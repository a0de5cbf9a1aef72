"""The clients of the benchmark for cached commands."""

import itertools
import shutil
from dataclasses import dataclass
from pathlib import Path

from cached_servers import (
    BARE_PORTS,
    IMAGE,
    MOUNTS_FOR_PODMAN,
    REGISTRY,
    REPOSITORIES,
    SOUND_PORTS,
    TESTS,
    VENDOR,
    Servers,
    metalink_url,
)
from machine import BINARY
from network import LAN, ROUTER, batch, lan_address
from servers import Daemon

ROUTES = IMIRROR, SOUND_NGINX, BARE_NGINX, DIRECT = ["imirror", "sound nginx", "bare nginx", "direct"]
LOCAL_PROXY_PORT = 3143
THIS_SYSTEM, TODAYS_SYSTEM = Path("/"), TESTS.parent / "target/todays-system"
LATER_ADDRESSES = itertools.cycle(map(lan_address, range(30, 240)))


@dataclass(frozen=True)
class Tool:
    title: str
    root: Path
    family: str | None
    refresh: str
    upgrade: str


def dnf(title: str, root: Path, program: str) -> Tool:
    upgrade = f"{program} -y --refresh install --downloadonly {{packages}}"
    return Tool(title, root, "dnf", f"{program} --refresh makecache", upgrade)


TOOLS = {
    "apt": Tool(
        "apt",
        TODAYS_SYSTEM,
        "apt",
        "apt-get -q update",
        "apt-get -q update; apt-get -qy --download-only install {packages}",
    ),
    "dnf": dnf("dnf 4", THIS_SYSTEM, "dnf"),
    "dnf5": dnf("dnf5", TODAYS_SYSTEM, "dnf5"),
    "zypper": Tool(
        "zypper",
        TODAYS_SYSTEM,
        "zypper",
        "zypper -n --gpg-auto-import-keys refresh",
        "zypper -n refresh; zypper -n install --download-only {packages}",
    ),
    "pacman": Tool("pacman", TODAYS_SYSTEM, "pacman", "pacman -Sy", "pacman -Syw --noconfirm {packages}"),
    "podman": Tool("podman", THIS_SYSTEM, None, "true", f"podman pull {IMAGE}"),
}


class Client:
    """A machine with some tools of one system. It saves its state after a first refresh."""

    def __init__(self, servers: Servers, route: str, tools: list[str]) -> None:
        self.servers, self.route = servers, route
        self.machine = servers.add_machine(f"{route.split()[0]}-{tools[0]}", TOOLS[tools[0]].root)
        self.local_proxy: Daemon | None = None
        self.write_sources()
        self.import_keys()
        self.require(f"{MOUNTS_FOR_PODMAN}; rm -rf /etc/zypp/systemCheck* /usr/etc/zypp/systemCheck*")
        families = "".join(f" --family {TOOLS[tool].family}" for tool in tools if TOOLS[tool].family)
        if route == IMIRROR and families:
            setup = f"curl -fsS http://{servers.node_address}/-/setup"
            self.require(f"{setup} | sh -s -- --no-install --no-binary{families}")
        for tool in tools:
            self.require(TOOLS[tool].refresh)
        self.require("mkdir /saved; cp -a /var/cache /var/lib /saved")

    def require(self, script: str) -> None:
        self.machine.require(f"PATH=/usr/local/sbin:/usr/local/bin:$PATH; {script}")

    def url(self, repository: str, scheme: str) -> str:
        host = REPOSITORIES[repository]
        if host == VENDOR:
            scheme = "https"
        prefix = {
            SOUND_NGINX: f"http://{self.servers.nginx_address}:{SOUND_PORTS[0]}/{scheme}/",
            BARE_NGINX: f"http://{self.servers.nginx_address}:{BARE_PORTS[0]}/http/",
        }.get(self.route, f"{scheme}://")
        return f"{prefix}{host}/{repository}"

    def dnf_source(self, repository: str) -> str:
        if self.route == BARE_NGINX or REPOSITORIES[repository] == VENDOR:
            return f"baseurl={self.url(repository, 'https')}/rpm"
        return f"metalink={metalink_url(repository, 'nginx' if self.route == SOUND_NGINX else 'mirrors')}"

    def write_sources(self) -> None:
        apt = yum = zypp = ""
        pacman = "[options]\nArchitecture = auto\nGPGDir = /var/keyring\nParallelDownloads = 5\n"
        pacman += "SigLevel = Required DatabaseOptional\n"
        for name in REPOSITORIES:
            section = f"[{name}]\nname={name}\ngpgcheck=1\n"
            apt += f"deb [arch=all signed-by=/key.asc] {self.url(name, 'http')}/apt stable main\n"
            yum += f"{section}gpgkey=file:///key.asc\n{self.dnf_source(name)}\n"
            zypp += f"{section}type=rpm-md\nautorefresh=1\nbaseurl={self.url(name, 'http')}/suse/x86_64\n"
            pacman += f"[{name}]\nServer = {self.url(name, 'https')}/pacman\n"

        registries = f'[[registry]]\nlocation = "{REGISTRY}"\n'
        if registry_mirror := {
            IMIRROR: f"127.0.0.1:{LOCAL_PROXY_PORT}/{REGISTRY}",
            SOUND_NGINX: f"{self.servers.nginx_address}:{SOUND_PORTS[1]}",
            BARE_NGINX: f"{self.servers.nginx_address}:{BARE_PORTS[1]}",
        }.get(self.route):
            registries += f'[[registry.mirror]]\nlocation = "{registry_mirror}"\ninsecure = true\n'

        for path, text in {
            "/var/lib/dpkg/status": "",
            "/etc/apt/sources.list": apt,
            "/etc/dnf/vars/releasever": "1\n",
            "/etc/yum.repos.d/benchmark.repo": yum,
            "/etc/zypp/repos.d/benchmark.repo": zypp,
            "/etc/pacman.conf": pacman,
            "/etc/containers/registries.conf": registries,
        }.items():
            self.machine.write(path, text)

    def import_keys(self) -> None:
        published = self.servers.published
        self.machine.write("/key.asc", (published / "key.asc").read_text())
        self.require("""mkdir -p /var/lib/pacman /var/cache/pacman/pkg /var/keyring
            ln -sf ../proc/self/mounts /etc/mtab
            ! command -v rpm || rpm --import /key.asc""")
        for name in "pubring.gpg", ".gnupg/trustdb.gpg":
            shutil.copy(published / name, self.machine.path("/var/keyring"))

    def become_later_client(self, tool: str) -> None:
        """Restores the saved state, and takes an address from which the node has had no recent request."""
        if tool == "podman":
            self.require("podman rmi -af")
        else:
            self.require("cd /var; for dir in cache lib/apt lib/pacman; do rm -r $dir; cp -a /saved/$dir $dir; done")
        batch(
            "ip",
            self.machine.host.name,
            "address flush dev eth0",
            f"address add {next(LATER_ADDRESSES)}/24 dev eth0 noprefixroute",
            f"route replace {LAN} dev eth0 congctl cubic",
            f"route replace default via {ROUTER} congctl cubic",
        )
        if (tool, self.route) == ("podman", IMIRROR):
            self.restart_local_proxy()

    def restart_local_proxy(self) -> None:
        """systemd would start the proxy when it is needed, so that it has neither a connection nor a token."""
        if self.local_proxy:
            self.local_proxy.stop()
        command = self.machine.command(f"exec {BINARY} client proxy --node {self.servers.node_address}")
        self.local_proxy = Daemon(command, self.machine.host.name, LOCAL_PROXY_PORT, self.servers.logs / "proxy.log")
