"""Times commands whose files are all cached, with imirror and with nginx. Needs root and tests/install-dependencies.

A first client fills each cache. In each run, a new client then refreshes its metadata and downloads 60 signed packages
of 90 kB, or pulls an image of their total size. The mirror has a round trip of 60 ms. imirror's clients have the hooks
and keep their HTTPS sources. nginx's clients name the cache as their mirror, and nginx revalidates only the top-level
metadata and the image's tag.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from generator import draw_site
from machine import BINARY, Machine
from mirrors import ADDRESSES, MIRRORS
from network import Network
from scheduler import ISOLATION
from servers import PORT, Daemon, start_nginx

TESTS = Path(__file__).resolve().parents[1]
MIRROR = MIRRORS[0]
LOCAL_PROXY_PORT = 3143
UPLINK = {"uplink": 100, "round_trip_ms": 60, "queue_ms": 200, "loss_percent": 0, "slow_mirror": 0, "channel": 0}
PACKAGES = " ".join(f"package{number:02}" for number in range(60))
COMMANDS = {
    "apt": f"apt-get -q update; apt-get -qy --download-only install {PACKAGES}",
    "dnf": f"dnf -y --downloadonly install {PACKAGES}",
    "zypper": f"zypper --non-interactive install --download-only {PACKAGES}",
    "pacman": f"pacman --sync --refresh --downloadonly --noconfirm {PACKAGES}",
    "podman": f"podman pull {MIRROR}/library/busybox",
}
PATH_WITH_WRAPPERS = "PATH=/usr/local/sbin:/usr/local/bin:$PATH"
MOUNTS_FOR_PODMAN = "mount --mkdir -t cgroup2 -o ro cgroup2 /sys/fs/cgroup; mount -t tmpfs tmpfs /dev/shm"


@dataclass
class Sample:
    seconds: float
    upstream_requests: int


class Benchmark:
    def __init__(self, binary: Path, logs: Path) -> None:
        self.binary = binary
        self.logs = logs
        self.network = Network(draw_site(0, UPLINK))
        # The machines are added afterwards, so only the uplink is limited.
        self.network.apply_limits()
        self.published = self.publish()
        self.start_mirror()
        self.addresses = {"imirror": self.start_node(), "nginx": self.start_plain_cache()}

    def publish(self) -> Path:
        """Returns a directory with the repositories, their keys and the mirror's certificate."""
        machine = Machine(self.network.add_host("publisher", 1000), self.logs)
        machine.require(MOUNTS_FOR_PODMAN)
        shutil.copy(TESTS / "workflows/mirrors.sh", machine.path("/tmp"))
        script = f". ./mirrors.sh; PAYLOADS=({PACKAGES}); publish_repositories apt rpm suse pacman image"
        machine.require(f"cd /tmp; bash -eo pipefail -c '{script}'; gpg --export >pubring.gpg")
        return machine.path("/tmp")

    def add_machine(self, name: str) -> Machine:
        machine = Machine(self.network.add_host(name, 1000), self.logs)
        machine.write("/etc/ssl/certs/ca-certificates.crt", (self.published / "ca.pem").read_text())
        machine.install(self.binary)
        return machine

    def start_mirror(self) -> None:
        (manifest,) = self.published.glob("served/v2/library/busybox/manifests/sha256:*")
        settings = f"""server {{
            listen 80; listen 443 ssl; root {self.published}/served; ssl_protocols TLSv1.3;
            ssl_certificate {self.published}/tls.pem; ssl_certificate_key {self.published}/tls.key;
            location = /v2/ {{ return 200; }}
            location ~ /manifests/ {{
                default_type application/vnd.oci.image.manifest.v1+json;
                add_header Docker-Content-Digest {manifest.name};
            }}
        }}"""
        start_nginx("mirror", "internet", 80, self.logs, settings)

    def start_node(self) -> str:
        machine = self.add_machine("node")
        Daemon(machine.command(f"exec {BINARY} run --cache-size 1GiB"), "node", PORT, self.logs / "node.log")
        return f"{machine.host.address}:{PORT}"

    def start_plain_cache(self) -> str:
        host = self.network.add_host("plain", 1000)
        settings = f"""upstream mirror {{ server {ADDRESSES[MIRROR]}; keepalive 16; }}
            proxy_cache_path files keys_zone=files:4m inactive=1d; proxy_cache files; proxy_cache_revalidate on;
            proxy_http_version 1.1; proxy_set_header Connection "";
            server {{
                listen {PORT};
                location / {{ proxy_pass http://mirror; proxy_cache_valid 200 1d; }}
                location ~ InRelease|repomd|[.]db|latest {{ proxy_pass http://mirror; proxy_cache_valid 200 1s; }}
            }}"""
        start_nginx("plain", host.name, PORT, self.logs, settings)
        return f"{host.address}:{PORT}"

    def add_client(self, cache: str, number: int) -> Machine:
        machine = self.add_machine(f"{cache}{number}")
        address = self.addresses[cache]
        machine.require(MOUNTS_FOR_PODMAN)
        self.import_keys(machine)
        if cache == "nginx":
            write_sources(machine, f"http://{address}", f"baseurl=http://{address}/rpm", address)
            return machine
        local_proxy = f"127.0.0.1:{LOCAL_PROXY_PORT}/{MIRROR}"
        write_sources(machine, f"https://{MIRROR}", f"metalink=https://{MIRROR}/metalink", local_proxy)
        options = "--no-install --no-binary --family apt --family dnf --family zypper --family pacman"
        machine.require(f"{PATH_WITH_WRAPPERS}; curl -fsS http://{address}/-/setup | sh -s -- {options}")
        # The machine has no systemd, which would otherwise start the local proxy.
        command = machine.command(f"exec {BINARY} client proxy --node {address}")
        Daemon(command, machine.host.name, LOCAL_PROXY_PORT, self.logs / f"{machine.host.name}-proxy.log")
        return machine

    def import_keys(self, machine: Machine) -> None:
        machine.write("/key.asc", (self.published / "key.asc").read_text())
        # Debian's rpm keeps its database in the home directory, but zypper does not.
        machine.require("""mkdir -p /var/lib/pacman /var/cache/pacman/pkg /var/keyring
            rpm --import /key.asc; rpm --dbpath /var/lib/rpm --import /key.asc
            cp /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/mirror.pem
            ln -sf mirror.pem "/etc/ssl/certs/$(openssl x509 -noout -hash -in /etc/ssl/certs/mirror.pem).0" """)
        for name in "pubring.gpg", ".gnupg/trustdb.gpg":
            shutil.copy(self.published / name, machine.path("/var/keyring"))

    def measure(self, machine: Machine, tool: str, is_cached: bool) -> Sample:
        log = self.logs / "mirror-access.log"
        earlier_requests = len(log.read_text().splitlines())
        began = time.monotonic()
        status = machine.run(f"{PATH_WITH_WRAPPERS}; {COMMANDS[tool]}")
        seconds = time.monotonic() - began
        if status:
            raise RuntimeError(f"{tool} has failed; see {machine.log.name}")
        requests = log.read_text().splitlines()[earlier_requests:]
        if is_cached and any(map(is_package_download, requests)):
            raise RuntimeError(f"{tool} on {machine.host.name} has missed or bypassed the cache; see {log.name}")
        return Sample(seconds, len(requests))


def write_sources(machine: Machine, mirror: str, dnf_source: str, registry_mirror: str) -> None:
    rpm_repository = "[lab]\nname=lab\ngpgcheck=1\ngpgkey=file:///key.asc\n"
    files = {
        "/var/lib/dpkg/status": "",
        "/etc/apt/sources.list": f"deb [arch=all signed-by=/key.asc] {mirror}/apt stable main\n",
        "/etc/dnf/vars/releasever": "1\n",
        "/etc/yum.repos.d/lab.repo": f"{rpm_repository}{dnf_source}\n",
        "/etc/zypp/repos.d/lab.repo": f"{rpm_repository}baseurl={mirror}/suse/x86_64\n",
        "/etc/pacman.conf": "[options]\nArchitecture = auto\nGPGDir = /var/keyring\nParallelDownloads = 5\n"
        f"SigLevel = Required DatabaseOptional\n[lab]\nServer = {mirror}/pacman\n",
        "/etc/containers/registries.conf": f'[[registry]]\nlocation = "{MIRROR}"\n'
        f'[[registry.mirror]]\nlocation = "{registry_mirror}"\ninsecure = true\n',
    }
    for path, text in files.items():
        machine.write(path, text)


def is_package_download(log_line: str) -> bool:
    _, _, _, _, size, _, _, path, *_ = log_line.split()
    return int(size) > 0 and ("/blobs/" in path or path.endswith((".deb", ".rpm", ".pkg.tar.zst")))


def print_medians(benchmark: Benchmark, runs: int) -> None:
    samples: dict[str, dict[str, list[Sample]]] = {tool: {} for tool in COMMANDS}
    for run in range(runs + 1):
        for cache in benchmark.addresses:
            client = benchmark.add_client(cache, run)
            for tool in COMMANDS:
                sample = benchmark.measure(client, tool, is_cached=run > 0)
                if run > 0:
                    samples[tool].setdefault(cache, []).append(sample)
    print("| tool | imirror | nginx | upstream requests of imirror | of nginx |\n|---|---|---|---|---|")
    for tool, by_cache in samples.items():
        times = [f"{median(sample.seconds for sample in own):.2f} s" for own in by_cache.values()]
        requests = [f"{median(sample.upstream_requests for sample in own):g}" for own in by_cache.values()]
        print(f"| {' | '.join([tool, *times, *requests])} |")


def main() -> None:
    logs = TESTS.parent / "target/cached-commands" / time.strftime("%Y%m%d-%H%M%S")
    parser = argparse.ArgumentParser(prog="tests/sites/cached-commands", description=__doc__)
    add = parser.add_argument
    add("binary", type=Path, metavar="BINARY", help="a release build of imirror")
    add("--runs", type=int, default=5, help="report the medians of this many runs (default: 5)")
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
    try:
        print_medians(Benchmark(options.binary.resolve(), options.output.resolve()), options.runs)
    except (RuntimeError, TimeoutError) as error:
        sys.exit(f"{error}. The logs are in {options.output}")


if __name__ == "__main__":
    main()
