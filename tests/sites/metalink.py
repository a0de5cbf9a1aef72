"""Writes metalinks as Fedora's MirrorManager does."""

import hashlib
from dataclasses import dataclass

from generator import Site
from mirrors import BAD_MIRRORS, MIRRORS, SLOW_MIRROR, mirror_host

# Real lists have about this many further entries, which count only for their size.
UNUSED_ENTRIES = 80


@dataclass(frozen=True)
class Version:
    repomd: bytes
    timestamp: int

    def describe(self) -> str:
        kinds = "md5", "sha1", "sha256", "sha512"
        hashes = "".join(f'<hash type="{kind}">{hashlib.new(kind, self.repomd).hexdigest()}</hash>\n' for kind in kinds)
        return (
            f"<mm0:timestamp>{self.timestamp}</mm0:timestamp>\n<size>{len(self.repomd)}</size>\n"
            f"<verification>\n{hashes}</verification>\n"
        )


def accepted_versions(site: Site, published: list[Version]) -> list[Version]:
    """Returns the newest version and then its alternates. `published` has the versions of all days so far."""
    today = published[-1]
    if site.metalink == "ahead" and len(published) > 1:
        return [Version(today.repomd[::-1], today.timestamp + 3600), today]
    return published[::-1][: 2 if site.metalink == "alternates" else 1]


def list_owner(site: Site, machine: int) -> int:
    """The list server sees only the address of a proxy. Machines that can be behind one share a list in all runs."""
    if site.parent_proxy:
        return 0
    has_own_address = machine < site.clients and site.hooks[machine]
    return machine if has_own_address or all(site.hooks) else site.hooks.index(False)


def mirror_order(site: Site, machine: int) -> list[str]:
    """Each list has another first mirror. Clients are numbered before servers."""
    machine = list_owner(site, machine)
    is_client = machine < site.clients
    fast = [mirror for mirror in MIRRORS if mirror != SLOW_MIRROR]
    order = fast[machine % len(fast) :] + fast[: machine % len(fast)]
    order.insert(0 if is_client and site.mirrors[machine] else len(order), SLOW_MIRROR)
    if site.bad_mirror != "none":
        order.insert(0 if not is_client or site.bad_mirror_first[machine] else 1, BAD_MIRRORS[site.bad_mirror])
    return order


def metalink(site: Site, versions: list[Version], machine: int, scheme: str, path: str) -> bytes:
    """`path` is that of repomd.xml on each mirror."""
    urls = [f"{scheme}://{mirror_host(site, mirror)}/{path}" for mirror in mirror_order(site, machine)]
    urls += [f"rsync://unused{number}.example.org/{path}" for number in range(UNUSED_ENTRIES)]
    entry = '<url protocol="{0}" type="{0}" location="US" preference="{1}">{2}</url>\n'
    entries = "".join(entry.format(url.partition(":")[0], 100 - rank, url) for rank, url in enumerate(urls))
    alternates = "".join(f"<mm0:alternate>\n{version.describe()}</mm0:alternate>\n" for version in versions[1:])
    return (
        '<?xml version="1.0" encoding="utf-8"?>\n<metalink version="3.0" xmlns="http://www.metalinker.org/" '
        'xmlns:mm0="http://fedorahosted.org/mirrormanager">\n<files>\n<file name="repomd.xml">\n'
        + versions[0].describe()
        + (alternates and f"<mm0:alternates>\n{alternates}</mm0:alternates>\n")
        + f'<resources maxconnections="1">\n{entries}</resources>\n</file>\n</files>\n</metalink>\n'
    ).encode()
