"""A deb and an RPM distribution, and the requests of their machines in each week.

Each release has a frozen repository and one for updates. All releases repeat the same random choices, so two quarters at
the same point of a release differ only in the age of the site.
"""
import hashlib
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from email.utils import formatdate

WEEK_SECONDS = 7 * 86400
WEEKS_PER_RELEASE = 26
UPGRADE_WEEKS = 4
PACKAGES = 200
COMMON_PACKAGES = 20
UPDATES_PER_WEEK = 12
MACHINES = 12
ABSENCE_PROBABILITY = 0.2


@dataclass(frozen=True)
class File:
    """One version of a file, which consists of `start` and then zeros."""

    path: str
    start: bytes
    size: int
    date: int

    def body(self) -> bytes:
        return self.start.ljust(self.size, b"\0")


@dataclass(frozen=True)
class Package:
    file: File
    record: str


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def text_file(path: str, text: str, date: int) -> File:
    return File(path, text.encode(), len(text), date)


class Deb:
    def package(self, _suite: str, name: str, size: int, date: int) -> Package:
        path = f"pool/main/{name}_{date}_amd64.deb"
        file = File(f"/deb/{path}", f"!<arch>\n{path}".encode(), size, date)
        return Package(file, f"Package: {name}\nVersion: {date}\nArchitecture: amd64\nFilename: {path}\n"
                             f"Size: {size}\nSHA256: {sha256(file.body())}\n\n")

    def metadata(self, suite: str, records: str, date: int) -> list[File]:
        digest = sha256(records.encode())
        # As in Debian, there are indexes that no machine of the site uses.
        release = (f"Suite: {suite}\nDate: {formatdate(date, usegmt=True)}\nAcquire-By-Hash: yes\nSHA256:\n"
                   f" {digest} {len(records)} main/binary-amd64/Packages\n"
                   f" {1:064} 9000000 main/binary-arm64/Packages\n {2:064} 9000000 contrib/binary-amd64/Packages\n")
        return [text_file(f"/deb/dists/{suite}/InRelease", release, date),
                text_file(f"/deb/dists/{suite}/main/binary-amd64/by-hash/SHA256/{digest}", records, date)]


class Rpm:
    def package(self, suite: str, name: str, size: int, date: int) -> Package:
        path = f"Packages/{name}-{date}-1.x86_64.rpm"
        file = File(f"/rpm/{suite}/{path}", b"\xed\xab\xee\xdb" + path.encode(), size, date)
        return Package(file, f'<package type="rpm"><name>{name}</name><arch>x86_64</arch><version ver="{date}" rel="1"/>'
                             f'<checksum type="sha256">{sha256(file.body())}</checksum><size package="{size}"/>'
                             f'<location href="{path}"/></package>\n')

    def metadata(self, suite: str, records: str, date: int) -> list[File]:
        primary = f"<metadata>\n{records}</metadata>\n"
        digest = sha256(primary.encode())
        path = f"repodata/{digest}-primary.xml"
        repomd = (f'<repomd><revision>{date}</revision><data type="primary"><checksum type="sha256">{digest}</checksum>'
                  f'<location href="{path}"/><timestamp>{date}</timestamp><size>{len(primary)}</size></data></repomd>\n')
        return [text_file(f"/rpm/{suite}/repodata/repomd.xml", repomd, date), text_file(f"/rpm/{suite}/{path}", primary, date)]


@dataclass
class Machine:
    address: str
    selection: list[int]
    files: set[File] = field(default_factory=set)


class Distribution:
    """Publishes its files in `mirror`. Its machines have addresses in the loopback network number `network`."""

    def __init__(self, family: Deb | Rpm, mirror: dict[str, File], network: int, seed: int) -> None:
        self.family = family
        self.mirror = mirror
        self.seed = f"{seed} {network}"
        draw = random.Random(self.seed)
        self.sizes = [int(draw.lognormvariate(12, 0.8)) for _ in range(PACKAGES)]
        # Apart from the common packages, popularity follows Zipf's law.
        self.machines = [
            Machine(f"127.0.{network}.{number + 1}", [it for it in range(PACKAGES) if draw.random() * (it + 1) < COMMON_PACKAGES])
            for number in range(MACHINES)
        ]
        self.suites: dict[str, dict[int, Package]] = {}
        self.metadata: dict[str, list[File]] = {}

    def publish(self, suite: str, numbers: list[int], date: int) -> list[File]:
        """Publishes new versions of some packages, and returns their files."""
        new = {it: self.family.package(suite, f"package{it}", self.sizes[it], date) for it in numbers}
        packages = self.suites.setdefault(suite, {})
        packages.update(new)
        self.metadata[suite] = self.family.metadata(suite, "".join(it.record for it in packages.values()), date)
        files = [package.file for package in new.values()]
        self.mirror.update({file.path: file for file in files + self.metadata[suite]})
        return files

    def play_week(self, week: int, date: int) -> Iterator[tuple[str, list[File]]]:
        """Publishes the week's updates, and yields the address and the downloads of each machine that is on."""
        release, age = divmod(week, WEEKS_PER_RELEASE)
        draw = random.Random(f"{self.seed} {age}")
        if age == 0:
            self.publish(f"r{release}", list(range(PACKAGES)), date - 1)
        self.publish(f"r{release}-updates", draw.sample(range(PACKAGES), UPDATES_PER_WEEK), date)

        reinstalled = draw.choice(self.machines)
        reinstalled.files.clear()
        for number, machine in enumerate(self.machines):
            if draw.random() >= ABSENCE_PROBABILITY:
                has_upgraded = release == 0 or age >= number % UPGRADE_WEEKS
                yield machine.address, self.update(machine, release if has_upgraded else release - 1)

    def update(self, machine: Machine, release: int) -> list[File]:
        suites = [f"r{release}", f"r{release}-updates"]
        packages = self.suites[suites[0]] | self.suites[suites[1]]
        needed = [self.metadata[suite][1] for suite in suites] + [packages[it].file for it in machine.selection]
        missing = [file for file in needed if file not in machine.files]
        machine.files = set(needed)
        return [self.metadata[suite][0] for suite in suites] + missing
