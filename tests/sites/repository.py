"""Writes the mirror's files: one directory for each day, and older packages that fill the caches.

Clients only download the packages, so their content is random. Indexes are gzip files without compression, which gives
them the drawn size at little cost in CPU time.
"""

import gzip
import hashlib
import os
import shutil
import subprocess
import time
from email.utils import formatdate
from pathlib import Path
from random import Random

from generator import Site
from workload import Package, cache_size, updates

MAGIC = {"apt": b"!<arch>\n", "dnf": b"\xed\xab\xee\xdb"}
PADDING_RECORD_BYTES = 4000
OLD_FILES_PER_CACHE = 50


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def checksum_and_size(data: bytes) -> str:
    return f"{sha256(data)} {len(data)}"


def old_files(node: int) -> list[str]:
    return [f"old/pool/old{node}-{number}_1_all.deb" for number in range(OLD_FILES_PER_CACHE)]


class RepositoryBuilder:
    def __init__(self, site: Site, root: Path) -> None:
        self.site, self.root = site, root
        self.day, self.first_day = 0, int(time.time()) - (site.days + 1) * 86400
        self.random = Random(site.seed)

    def build(self) -> None:
        (self.root / "gnupg").mkdir(mode=0o700, parents=True)
        try:
            self.gpg("--passphrase", "", "--quick-generate-key", "mirror@example.org", "ed25519", "sign")
            (self.root / "key.gpg").write_bytes(self.gpg("--export"))
            self.write_days()
        finally:
            subprocess.run(["gpgconf", "--homedir", self.root / "gnupg", "--kill", "gpg-agent"], check=False)
        for node in range(self.site.nodes):
            for path in old_files(node):
                file = self.root / "day0" / path
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(MAGIC["apt"] + path.encode())
                os.truncate(file, cache_size(self.site, node) // OLD_FILES_PER_CACHE)

    def write_days(self) -> None:
        count = max(1, self.site.index_bytes // PADDING_RECORD_BYTES)
        padding = b"".join(map(self.padding_record, range(count)))
        records: dict[str, bytes] = {}
        history = []
        for day in range(self.site.days + 1):
            self.day = day
            if day:
                # As on a real mirror, replaced files remain available for a while.
                shutil.copytree(self.root / f"day{day - 1}", self.root / f"day{day}", copy_function=os.link)
            for package in updates(self.site, day) if day else [Package("base", 0, 1000)]:
                body = MAGIC[self.site.family] + self.random.randbytes(package.size - len(MAGIC[self.site.family]))
                self.write(f"pool/{package.file_name(self.site.family)}", body)
                records[package.name] = self.record(package, sha256(body), "test package")
            history.append(b"".join(records.values()))
            if self.site.family == "apt":
                self.write_apt_metadata(padding, history)
            else:
                self.write_dnf_metadata(padding + history[-1], count + len(records))

    def padding_record(self, number: int) -> bytes:
        package, digest = Package(f"unused{number}", 0, 1000), self.random.randbytes(32).hex()
        missing = PADDING_RECORD_BYTES - len(self.record(package, digest, ""))
        return self.record(package, digest, "x" * missing)

    def record(self, package: Package, digest: str, description: str) -> bytes:
        path = f"pool/{package.file_name(self.site.family)}"
        if self.site.family == "apt":
            return (
                f"Package: {package.name}\nVersion: {package.version}\nArchitecture: all\nFilename: {path}\n"
                f"Size: {package.size}\nSHA256: {digest}\nDescription: {description}\nDescription-md5: {digest[:32]}\n\n"
            ).encode()
        return (
            f'<package type="rpm"><name>{package.name}</name><arch>noarch</arch>'
            f'<version epoch="0" ver="{package.version}" rel="1"/><description>{description}</description>'
            f'<checksum type="sha256" pkgid="YES">{digest}</checksum><size package="{package.size}"/>'
            f'<location href="{path}"/></package>\n'
        ).encode()

    def write_apt_metadata(self, padding: bytes, history: list[bytes]) -> None:
        index = padding + history[-1]
        files = {
            "Packages": checksum_and_size(index),
            "Packages.gz": self.write_apt_index("Packages.gz", gzip.compress(index, 0, mtime=0)),
        }
        if self.site.pdiffs and self.day:
            files["Packages.diff/Index"] = self.write_pdiffs(padding, history)
        release = (
            f"Suite: stable\nCodename: stable\nDate: {formatdate(self.timestamp, usegmt=True)}\n"
            "Acquire-By-Hash: yes\nArchitectures: amd64\nComponents: main\nSHA256:\n"
        ) + "".join(f" {checksum} main/binary-amd64/{name}\n" for name, checksum in files.items())
        self.write("dists/stable/InRelease", self.gpg("--clearsign", text=release))

    def write_pdiffs(self, padding: bytes, history: list[bytes]) -> str:
        """Writes merged patches, as Debian does: one from each earlier day to this one."""
        sections = {"History": "", "Patches": "", "Download": ""}
        kept_lines = padding.count(b"\n")
        for day, old in enumerate(history[:-1]):
            name = f"T-{self.patch_date(self.day)}-F-{self.patch_date(day)}"
            patch = b"%d,%dc\n%s.\n" % (kept_lines + 1, kept_lines + old.count(b"\n"), history[-1])
            download = self.write_apt_index(f"Packages.diff/{name}.gz", gzip.compress(patch, mtime=0))
            sections["History"] += f" {checksum_and_size(padding + old)} {name}\n"
            sections["Patches"] += f" {checksum_and_size(patch)} {name}\n"
            sections["Download"] += f" {download} {name}.gz\n"
        text = f"SHA256-Current: {checksum_and_size(padding + history[-1])}\n"
        text += "".join(f"SHA256-{name}:\n{lines}" for name, lines in sections.items())
        return self.write_apt_index("Packages.diff/Index", f"{text}X-Patch-Precedence: merged\n".encode())

    def patch_date(self, day: int) -> str:
        return time.strftime("%Y-%m-%d-%H%M.%S", time.gmtime(self.first_day + day * 86400))

    def write_apt_index(self, name: str, data: bytes) -> str:
        """Writes a file under its name and under its digest, and returns its checksum and size."""
        path = Path("dists/stable/main/binary-amd64", name)
        self.write(path, data)
        self.write(path.parent / "by-hash/SHA256" / sha256(data), data)
        return checksum_and_size(data)

    def write_dnf_metadata(self, records: bytes, count: int) -> None:
        declaration, schemas = '<?xml version="1.0" encoding="UTF-8"?>\n', "http://linux.duke.edu/metadata"
        header = f'{declaration}<metadata xmlns="{schemas}/common" packages="{count}">\n'
        primary = gzip.compress(header.encode() + records + b"</metadata>\n", 0, mtime=0)
        path = f"repodata/{sha256(primary)}-primary.xml.gz"
        self.write(path, primary)
        repomd = (
            f'{declaration}<repomd xmlns="{schemas}/repo"><revision>{self.timestamp}</revision><data type="primary">'
            f'<checksum type="sha256">{sha256(primary)}</checksum><location href="{path}"/>'
            f"<timestamp>{self.timestamp}</timestamp><size>{len(primary)}</size></data></repomd>\n"
        )
        self.write("repodata/repomd.xml", repomd.encode())

    def write(self, path: str | Path, data: bytes) -> None:
        file = self.root / f"day{self.day}/linux" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)  # The file can be a hard link to that of the day before.
        file.write_bytes(data)
        os.utime(file, (self.timestamp, self.timestamp))

    def gpg(self, *arguments: str, text: str = "") -> bytes:
        command = ["gpg", "--batch", "--homedir", str(self.root / "gnupg"), *arguments]
        return subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout

    @property
    def timestamp(self) -> int:
        return self.first_day + self.day * 86400
