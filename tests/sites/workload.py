"""Derives from a site which packages each day brings, and which of them each client needs."""

import math
from dataclasses import dataclass
from random import Random
from statistics import NormalDist

from generator import Site

# The standard deviation of the logarithm of the package sizes in Debian 12.
SIZE_SIGMA = 2.1


@dataclass(frozen=True)
class Package:
    name: str
    # The day on which this version was published.
    version: int
    size: int

    def file_name(self, family: str) -> str:
        return f"{self.name}_{self.version}_all.deb" if family == "apt" else f"{self.name}-{self.version}-1.noarch.rpm"


def updates(site: Site, day: int) -> list[Package]:
    """Returns the packages that are published on a day. A fifth of them replace packages of the day before."""
    if site.refresh_only[day - 1]:
        return []
    normal = NormalDist(sigma=SIZE_SIGMA)
    weights = [math.exp(normal.inv_cdf((rank + 1) / (site.packages + 1))) for rank in range(site.packages)]
    Random(f"{site.seed} sizes {day}").shuffle(weights)
    scale, first = site.upgrade_bytes / sum(weights), (day - 1) * (site.packages * 4 // 5)
    return [Package(f"package{n:04}", day, max(700, round(weight * scale))) for n, weight in enumerate(weights, first)]


def unneeded_updates(site: Site, day: int) -> list[Package]:
    """Returns packages that no client has installed. They change the indexes on a day without updates."""
    if day == 0:
        return [Package("base", 0, 1000)]
    return [Package(f"other{n}", day, 1000) for n in range(40)] if site.refresh_only[day - 1] else []


def needed(site: Site, client: int, day: int) -> list[Package]:
    """Returns what a client has to download on a day. The first client needs every update."""
    packages = updates(site, day)
    if client:
        packages = Random(f"{site.seed} needs {client} {day}").sample(packages, math.ceil(site.overlap * len(packages)))
    if site.cancels(client, day - 1):
        newest = {package.name: package for package in updates(site, day)}
        packages += [newest.get(package.name, package) for package in needed(site, client, day - 1)]
    return sorted(set(packages), key=lambda package: package.name)


def needed_bytes(site: Site, client: int, day: int) -> int:
    return sum(package.size for package in needed(site, client, day))


def cache_size(site: Site, node: int) -> int:
    """Returns a size that easily holds one day's downloads. A cache that starts empty never fills."""
    client = max(0, node - site.servers)
    daily = max(needed_bytes(site, client, day) for day in range(1, site.days + 1))
    size = round(1.5 * daily) + 3 * site.index_bytes + 16_000_000
    return size if site.full else size * 2 * site.days
