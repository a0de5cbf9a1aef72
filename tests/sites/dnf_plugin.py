"""A plugin for the clients' dnf that makes up for what the benchmark lacks: signed packages, and a dnf with zchunk."""

import hashlib
import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import dnf


class Benchmark(dnf.Plugin):
    name = "benchmark"

    def config(self) -> None:
        """The hooks cache an HTTPS repository only with `gpgcheck`, but the generated packages have no signatures."""
        self.base.gpgsigcheck = lambda packages: None

    def sack(self) -> None:
        """Debian builds dnf without zchunk. zckdl has the library that Fedora's dnf uses, and gets the same sources."""
        for repo in self.base.repos.iter_enabled():
            repomd = Path(repo._repo.getCachedir(), "repodata/repomd.xml").read_text()
            for path, digest in re.findall(r'"(repodata/(\w+)-primary.xml.zck)"', repomd):
                update_index(repo, path, digest)


def update_index(repo: Any, path: str, digest: str) -> None:
    index = Path(f"/var/tmp/{repo.id}.zck")
    if index.exists() and has_digest(index, digest):
        return
    command = ["zckdl", "--quiet", *(["--source", str(index)] if index.exists() else [])]
    proxies = dict.fromkeys(["http_proxy", "https_proxy"], repo.proxy) if repo.proxy else {}
    for mirror in map(urlsplit, repo._repo.getMirrors() or repo.baseurl):
        # zckdl has no option for a timeout, so it would wait ten times as long as dnf.
        if "silent." in mirror.netloc or not mirror.scheme.startswith("http"):
            continue
        url = mirror._replace(path=f"{mirror.path.rstrip('/')}/{path}").geturl()
        with tempfile.TemporaryDirectory(dir=index.parent) as directory:
            subprocess.run([*command, url], cwd=directory, env=os.environ | proxies, check=False)
            for file in Path(directory).iterdir():
                if has_digest(file, digest):
                    file.replace(index)
                    return
    raise dnf.exceptions.Error(f"no mirror has delivered {path}")


def has_digest(file: Path, digest: str) -> bool:
    return hashlib.sha256(file.read_bytes()).hexdigest() == digest
