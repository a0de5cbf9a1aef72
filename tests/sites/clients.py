"""Configures and runs apt and dnf. They download and verify their upgrades, but do not unpack them."""

import filecmp
import shutil
from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path

from layout import COMPONENTS, EXTRA_INDEXES
from machine import Machine
from workload import Package

# apt-key starts dozens of processes before it calls gpgv, which would use much of a site's CPU time.
VERIFY_SCRIPT = """#!/bin/sh
until [ "$1" = verify ]; do shift; done
shift
exec gpgv --keyring /etc/apt/trusted.gpg.d/key.gpg "$@"
"""
DNF_PLUGIN = "/usr/lib/python3/dist-packages/dnf-plugins/benchmark.py"
APT_SETTINGS = 'Dir::Bin::apt-key "/etc/apt/verify";\nAPT::Architectures { "amd64"; };\n'


class PackageManager(ABC):
    refresh_command: str
    # A pattern for the downloaded packages, under /var/cache.
    downloads: str
    # A pattern for the saved top-level metadata, under /var.
    metadata: str

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    @abstractmethod
    def add_repository(self, url: str, key: Path, name: str = "stable") -> None: ...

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

    def has_metadata(self, published: Iterable[Path]) -> bool:
        saved = {file.read_bytes() for file in self.machine.path("/var").glob(self.metadata)}
        return all(file.read_bytes() in saved for file in published)

    def append(self, path: str, text: str) -> None:
        with self.machine.path(path).open("a") as file:
            print(text, file=file)


class Apt(PackageManager):
    refresh_command = "apt-get -q update"
    downloads = "apt/archives/**/*.deb"
    metadata = "lib/apt/lists/*InRelease"

    def __init__(self, machine: Machine, components: int = 1, has_translations: bool = False) -> None:
        super().__init__(machine)
        self.components = " ".join(COMPONENTS[:components])
        self.machine.write("/var/lib/dpkg/status", "")
        self.machine.write("/etc/apt/apt.conf", APT_SETTINGS)
        self.machine.write("/etc/apt/verify", VERIFY_SCRIPT)
        self.machine.path("/etc/apt/verify").chmod(0o755)
        if has_translations:
            self.append("/etc/apt/apt.conf", 'Acquire::Languages "en";')
            # apt knows the translations itself, and Ubuntu's packages add the other indexes.
            for path in list(EXTRA_INDEXES)[1:]:
                target = f'MetaKey "$(COMPONENT)/{path}"; Description "$(RELEASE)/$(COMPONENT) {path}";'
                target += ' KeepCompressed "true";'
                self.append("/etc/apt/apt.conf", f"Acquire::IndexTargets::deb::{Path(path).parent} {{ {target} }};")

    def add_repository(self, url: str, key: Path, name: str = "stable") -> None:
        self.append("/etc/apt/sources.list", f"deb [arch=amd64] {url} {name} {self.components}")
        shutil.copy(key, self.machine.path("/etc/apt/trusted.gpg.d"))

    def use_proxy(self, address: str) -> None:
        self.machine.write("/etc/apt/apt.conf.d/proxy", f'Acquire::http::Proxy "http://{address}";\n')

    def extend_timeout(self) -> None:
        self.machine.write("/etc/apt/apt.conf.d/timeout", 'Acquire::http::Timeout "300";\n')

    def prepare_upgrade(self, packages: list[Package]) -> list[str]:
        record = "Package: {}\nStatus: install ok installed\nVersion: 0\nArchitecture: all\n\n"
        self.machine.write("/var/lib/dpkg/status", "".join(record.format(package.name) for package in packages))
        return [self.refresh_command, "apt-get -qy --download-only upgrade"] if packages else [self.refresh_command]


class Dnf(PackageManager):
    refresh_command = "dnf --refresh makecache"
    downloads = "dnf/*/packages/*.rpm"
    metadata = "cache/dnf/*/repodata/repomd.xml"

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.machine.write("/etc/dnf/dnf.conf", "[main]\n")
        self.machine.write("/etc/dnf/vars/releasever", "1\n")
        self.machine.write(DNF_PLUGIN, Path(__file__).with_name("dnf_plugin.py").read_text())

    def add_repository(self, url: str, key: Path, name: str = "stable") -> None:
        source = f"{'metalink' if '/metalink?' in url else 'baseurl'}={url}"
        gpgcheck = int(url.startswith("https:"))
        self.append("/etc/yum.repos.d/linux.repo", f"[{name}]\nname={name}\n{source}\ngpgcheck={gpgcheck}")

    def use_proxy(self, address: str) -> None:
        self.append("/etc/dnf/dnf.conf", f"proxy=http://{address}")

    def extend_timeout(self) -> None:
        self.append("/etc/dnf/dnf.conf", "timeout=300")

    def prepare_upgrade(self, packages: list[Package]) -> list[str]:
        # Without an RPM database, `install` selects the versions that `upgrade` would.
        names = " ".join(package.name for package in packages)
        return [f"dnf -y --refresh --downloadonly --setopt=strict=0 install {names}" if names else self.refresh_command]
