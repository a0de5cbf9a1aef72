"""Configures and runs apt and dnf. They download and verify their upgrades, but do not unpack them."""

import filecmp
import shutil
from abc import ABC, abstractmethod
from pathlib import Path

from machine import Machine
from workload import Package

# apt-key starts dozens of processes before it calls gpgv, which would use much of a site's CPU time.
VERIFY_SCRIPT = """#!/bin/sh
until [ "$1" = verify ]; do shift; done
shift
exec gpgv --keyring /etc/apt/trusted.gpg.d/key.gpg "$@"
"""
APT_SETTINGS = 'Dir::Bin::apt-key "/etc/apt/verify";\nAPT::Architectures { "amd64"; };\n'


class PackageManager(ABC):
    refresh_command: str
    # A pattern for the downloaded packages, under /var/cache.
    downloads: str

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    @abstractmethod
    def add_repository(self, url: str, key: Path) -> None: ...

    @abstractmethod
    def use_proxy(self, address: str) -> None: ...

    @abstractmethod
    def extend_timeout(self) -> None:
        """nginx sends nothing to the second client of a file until it has the whole file."""

    @abstractmethod
    def prepare_upgrade(self, packages: list[Package]) -> list[str]:
        """Returns the commands that refresh the metadata and download the newest versions of these packages."""

    def take_downloads(self, pool: Path) -> dict[str, bool]:
        """Deletes the downloaded packages, and returns for each file name whether it had the mirror's bytes."""
        files = {}
        for file in list(self.machine.path("/var/cache").glob(self.downloads)):
            # The hook for dnf adds a symbolic link, under which each file appears again.
            if file.exists() and file.resolve().is_relative_to(self.machine.root):
                files[file.name] = filecmp.cmp(file, pool / file.name, shallow=False)
                file.unlink()
        return files


class Apt(PackageManager):
    refresh_command = "apt-get -q update"
    downloads = "apt/archives/**/*.deb"

    def add_repository(self, url: str, key: Path) -> None:
        self.machine.write("/etc/apt/sources.list", f"deb [arch=amd64] {url} stable main\n")
        self.machine.write("/var/lib/dpkg/status", "")
        self.machine.write("/etc/apt/apt.conf", APT_SETTINGS)
        self.machine.write("/etc/apt/verify", VERIFY_SCRIPT)
        self.machine.path("/etc/apt/verify").chmod(0o755)
        shutil.copy(key, self.machine.path("/etc/apt/trusted.gpg.d"))

    def use_proxy(self, address: str) -> None:
        self.machine.write("/etc/apt/apt.conf.d/proxy", f'Acquire::http::Proxy "http://{address}";\n')

    def extend_timeout(self) -> None:
        self.machine.write("/etc/apt/apt.conf.d/timeout", 'Acquire::http::Timeout "300";\n')

    def prepare_upgrade(self, packages: list[Package]) -> list[str]:
        record = "Package: {}\nStatus: install ok installed\nVersion: 0\nArchitecture: all\n\n"
        self.machine.write("/var/lib/dpkg/status", "".join(record.format(package.name) for package in packages))
        return [self.refresh_command, "apt-get -qy --download-only upgrade"]


class Dnf(PackageManager):
    refresh_command = "dnf --refresh makecache"
    downloads = "dnf/*/packages/*.rpm"

    def add_repository(self, url: str, key: Path) -> None:
        self.machine.write("/etc/dnf/dnf.conf", "[main]\n")
        self.machine.write("/etc/dnf/vars/releasever", "1\n")
        self.machine.write("/etc/yum.repos.d/linux.repo", f"[linux]\nname=linux\nbaseurl={url}\ngpgcheck=0\n")

    def use_proxy(self, address: str) -> None:
        self.configure(f"proxy=http://{address}")

    def extend_timeout(self) -> None:
        self.configure("timeout=300")

    def configure(self, line: str) -> None:
        with self.machine.path("/etc/dnf/dnf.conf").open("a") as file:
            print(line, file=file)

    def prepare_upgrade(self, packages: list[Package]) -> list[str]:
        # Without an RPM database, `install` selects the versions that `upgrade` would.
        names = " ".join(package.name for package in packages)
        return [f"dnf -y --refresh --downloadonly --setopt=strict=0 install {names}"]
