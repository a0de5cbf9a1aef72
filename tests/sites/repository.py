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
from collections import defaultdict
from email.utils import formatdate
from itertools import product
from pathlib import Path
from random import Random
from zlib import crc32

from generator import Site
from layout import (
    COMPONENTS,
    FROZEN,
    dnf_directory,
    index_count,
    index_shares,
    repository_shares,
)
from metalink import Version, accepted_versions, metalink
from mirrors import HOSTS, redirector, scheme
from network import lan_address
from workload import Package, cache_size, unneeded_updates, updates

MAGIC = {"apt": b"!<arch>\n", "dnf": b"\xed\xab\xee\xdb"}
PADDING_RECORD_BYTES = 4000
OLD_FILES_PER_CACHE = 50
# Each chunk of a zchunk index changes once in this many days.
CHUNK_BYTES, CHUNK_LIFETIME_DAYS = 1500, 20
# Ubuntu's InRelease also lists the files of other architectures, about this many for each index that a client uses.
UNUSED_RELEASE_LINES = 75
XML_DECLARATION, XML_SCHEMAS = '<?xml version="1.0" encoding="UTF-8"?>\n', "http://linux.duke.edu/metadata"


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def checksum_and_size(data: bytes) -> str:
    return f"{sha256(data)} {len(data)}"


def old_files(node: int) -> list[str]:
    return [f"old/pool/old{node}-{number}_1_all.deb" for number in range(OLD_FILES_PER_CACHE)]


def primary_xml(records: bytes) -> bytes:
    header = f'{XML_DECLARATION}<metadata xmlns="{XML_SCHEMAS}/common" packages="{records.count(b"<package ")}">\n'
    return header.encode() + records + b"</metadata>\n"


def split_records(text: bytes) -> list[bytes]:
    return [record + b"\n\n" for record in text.split(b"\n\n")[:-1]]


class RepositoryBuilder:
    def __init__(self, site: Site, root: Path) -> None:
        self.site, self.root = site, root
        self.day, self.first_day = 0, int(time.time()) - (site.days + 1) * 86400
        self.random = Random(site.seed)
        # The published versions of each dnf repository.
        self.versions: defaultdict[str, list[Version]] = defaultdict(list)

    def build(self) -> None:
        (self.root / "gnupg").mkdir(mode=0o700, parents=True)
        try:
            self.gpg("--passphrase", "", "--quick-generate-key", "mirror@example.org", "ed25519", "sign")
            (self.root / "key.gpg").write_bytes(self.gpg("--export"))
            self.write_days()
        finally:
            subprocess.run(["gpgconf", "--homedir", self.root / "gnupg", "--kill", "gpg-agent"], check=False)
        if self.site.https:
            self.write_certificates()
        for node in range(self.site.nodes):
            for path in old_files(node):
                file = self.root / "day0" / path
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(MAGIC["apt"] + path.encode())
                os.truncate(file, cache_size(self.site, node) // OLD_FILES_PER_CACHE)

    def write_certificates(self) -> None:
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
        names = ",".join(f"DNS:{host},DNS:{redirector(host)}" for host in HOSTS)
        script = f"""{request} -subj /CN=Authority -keyout ca.key -out ca.pem
            {request} -subj /CN=Mirror -keyout tls.key -out tls.pem -CA ca.pem -CAkey ca.key \
                -addext basicConstraints=CA:false -addext subjectAltName={names}"""
        subprocess.run(["sh", "-ec", script], cwd=self.root, capture_output=True, check=True)

    def write_days(self) -> None:
        site, shares = self.site, repository_shares(self.site)
        # With zchunk, the zchunk index has the drawn size, and dnf reads a short gzip index.
        sizes = {name: 0 if site.zchunk else round(site.index_bytes * share) for name, share in shares.items()}
        paddings = {name: self.padding(size) for name, size in sizes.items()}
        changing = [name for name in shares if name != FROZEN]
        records: dict[str, dict[str, bytes]] = {name: {} for name in shares}
        histories: dict[str, list[bytes]] = {name: [] for name in shares}
        for day in range(site.days + 1):
            self.day = day
            if day:
                # As on a real mirror, replaced files remain available for a while.
                shutil.copytree(self.root / f"day{day - 1}", self.root / f"day{day}", True, copy_function=os.link)
            for package in (updates(site, day) if day else []) + unneeded_updates(site, day):
                body = MAGIC[site.family] + self.random.randbytes(package.size - len(MAGIC[site.family]))
                self.write(f"pool/{package.file_name(site.family)}", body)
                name = changing[crc32(package.name.encode()) % len(changing)]
                records[name][package.name] = self.record(package, sha256(body), "test package")
            for name in changing if day else shares:
                histories[name].append(b"".join(records[name].values()))
                if site.family == "apt":
                    self.write_apt_metadata(paddings[name], histories[name], name)
                else:
                    self.write_dnf_metadata(paddings[name], histories[name][-1], name)

    def padding(self, size: int) -> bytes:
        return b"".join(map(self.padding_record, range(max(1, size // PADDING_RECORD_BYTES))))

    def padding_record(self, number: int) -> bytes:
        return self.unused_record(number, self.random.randbytes(32).hex(), PADDING_RECORD_BYTES)

    def unused_record(self, number: int, digest: str, size: int) -> bytes:
        package = Package(f"unused{number}", 0, 1000)
        return self.record(package, digest, "x" * (size - len(self.record(package, digest, ""))))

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

    def write_apt_metadata(self, padding: bytes, history: list[bytes], suite: str = "stable") -> None:
        """Divides the padding and the packages among a suite's indexes. `history` has the packages of each day."""
        site, components = self.site, COMPONENTS[: self.site.components]
        unused, divided = split_records(padding), 0.0
        files: dict[str, str] = {}
        for component, (kind, share) in product(components, index_shares(site).items()):
            first, divided = round(divided), divided + len(unused) * share / len(components)
            own_padding = b"".join(unused[first : round(divided)])
            own_history = [self.records_of(component, text) for text in history]
            name, index = f"{component}/{kind}", own_padding + own_history[-1]
            path = f"dists/{suite}/{name}"
            files[name] = checksum_and_size(index)
            files[f"{name}.gz"] = self.write_apt_index(f"{path}.gz", gzip.compress(index, 0, mtime=0))
            if site.pdiffs and self.day:
                files[f"{name}.diff/Index"] = self.write_pdiffs(path, own_padding, own_history)
        for number in range(UNUSED_RELEASE_LINES * (index_count(site) // site.repositories - 1)):
            files[f"main/binary-other{number}/Packages.gz"] = checksum_and_size(b"%d" % number)
        release = (
            f"Suite: {suite}\nCodename: {suite}\nDate: {formatdate(self.timestamp, usegmt=True)}\n"
            f"Acquire-By-Hash: yes\nArchitectures: amd64\nComponents: {' '.join(components)}\nSHA256:\n"
        ) + "".join(f" {checksum} {name}\n" for name, checksum in files.items())
        self.write(f"dists/{suite}/InRelease", self.gpg("--clearsign", text=release))

    def records_of(self, component: str, text: bytes) -> bytes:
        """A package's component depends only on its name, which is on the record's first line."""
        return b"".join(
            record
            for record in split_records(text)
            if COMPONENTS[crc32(record.partition(b"\n")[0]) % self.site.components] == component
        )

    def write_pdiffs(self, path: str, padding: bytes, history: list[bytes]) -> str:
        """Writes merged patches, as Debian does: one from each earlier day to this one."""
        sections = {"History": "", "Patches": "", "Download": ""}
        kept_lines = padding.count(b"\n")
        for day, old in enumerate(history[:-1]):
            name = f"T-{self.patch_date(self.day)}-F-{self.patch_date(day)}"
            command = b"%d,%dc" % (kept_lines + 1, kept_lines + old.count(b"\n")) if old else b"%da" % kept_lines
            patch = b"%s\n%s.\n" % (command, history[-1])
            download = self.write_apt_index(f"{path}.diff/{name}.gz", gzip.compress(patch, mtime=0))
            sections["History"] += f" {checksum_and_size(padding + old)} {name}\n"
            sections["Patches"] += f" {checksum_and_size(patch)} {name}\n"
            sections["Download"] += f" {download} {name}.gz\n"
        text = f"SHA256-Current: {checksum_and_size(padding + history[-1])}\n"
        text += "".join(f"SHA256-{name}:\n{lines}" for name, lines in sections.items())
        return self.write_apt_index(f"{path}.diff/Index", f"{text}X-Patch-Precedence: merged\n".encode())

    def patch_date(self, day: int) -> str:
        return time.strftime("%Y-%m-%d-%H%M.%S", time.gmtime(self.first_day + day * 86400))

    def write_apt_index(self, path: str, data: bytes) -> str:
        """Writes a file under its name and under its digest, and returns its checksum and size."""
        self.write(path, data)
        self.write(Path(path).parent / "by-hash/SHA256" / sha256(data), data)
        return checksum_and_size(data)

    def write_dnf_metadata(self, padding: bytes, records: bytes, name: str) -> None:
        indexes = [("primary", "gz", gzip.compress(primary_xml(padding + records), 0, mtime=0))]
        if self.site.zchunk:
            indexes.append(("primary_zck", "zck", self.zchunk_index(records, name)))
        directory = Path(dnf_directory(name))
        repomd = f'{XML_DECLARATION}<repomd xmlns="{XML_SCHEMAS}/repo"><revision>{self.timestamp}</revision>'
        for kind, extension, data in indexes:
            path = f"repodata/{sha256(data)}-primary.xml.{extension}"
            self.write(directory / path, data)
            repomd += (
                f'<data type="{kind}"><checksum type="sha256">{sha256(data)}</checksum><location href="{path}"/>'
                f"<timestamp>{self.timestamp}</timestamp><size>{len(data)}</size></data>"
            )
        self.versions[name].append(Version(f"{repomd}</repomd>\n".encode(), self.timestamp))
        self.write(directory / "repodata/repomd.xml", self.versions[name][-1].repomd)
        if dnf_directory(name) and not self.day:
            (self.root / "day0/linux" / directory / "pool").symlink_to("../pool")
        if self.site.metalink != "none":
            self.write_metalinks(name)

    def zchunk_index(self, records: bytes, name: str) -> bytes:
        def chunk(number: int) -> bytes:
            version = (self.day + Random(number).randrange(CHUNK_LIFETIME_DAYS)) // CHUNK_LIFETIME_DAYS
            return self.unused_record(number, sha256(f"{name} {number} {version}".encode()), CHUNK_BYTES)

        count = round(self.site.index_bytes * repository_shares(self.site)[name] / CHUNK_BYTES)
        (self.root / "primary").write_bytes(primary_xml(b"".join(map(chunk, range(count))) + records))
        command = ["zck", "--compression-format=none", "--manual-chunk", "--split=<package ", "primary"]
        subprocess.run(command, cwd=self.root, check=True)
        return (self.root / "primary.zck").read_bytes()

    def write_metalinks(self, name: str) -> None:
        """The list server selects a file by the parameters `repo` and `protocol`, and by the machine's address."""
        site, path = self.site, f"linux/{dnf_directory(name)}repodata/repomd.xml"
        versions = accepted_versions(site, self.versions[name])
        for machine, protocol in product(range(site.clients + site.parent_proxy + site.servers), ["", "http"]):
            text = metalink(site, versions, machine, protocol or scheme(site), path)
            self.write(f"lists/{name}-{protocol}-{lan_address(machine)}", text)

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
