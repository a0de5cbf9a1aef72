#!/usr/bin/env python3
"""Writes the fixture of a released commit to tests/fixtures/releases, with that commit's own binary.

A node caches the files in content.py, and its directories become node.tar.gz. The node then starts again without an
upstream, and release.json records what it offers. tests/end_to_end/releases.rs expects the same of the current binary.
"""

import argparse
import http.client
import json
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import names
from content import DEB_MAGIC, FILES, HOST, package, sha256
from upstream import parent_proxy

SOURCE = Path(__file__).resolve().parents[2]
FIXTURES = SOURCE / "tests/fixtures/releases"
TIMEOUT_SECONDS = 60
CONFIG = f"""[freshness]
other = "rfc9111"
[prefetch]
prepopulate = ["tool"]
[repos.fedora]
upstreams = ["https://{HOST}/fedora"]
[repos.builds]
upstreams = ["https://{HOST}/builds"]
keep_fresh = "1d"
"""
PACKAGE_URL = next(file.target for file in FILES if "/small_" in file.path)
SETUP_REPORT = "/-/setup-report?cached=2&proxy=1"

# The subcommands and paths that return JSON. Those that change the node come last.
QUERIES = [
    "status",
    "nodes",
    "clients",
    "list",
    "why small",
    f"lookup {PACKAGE_URL}",
    "site show",
    "config",
    "config check",
    "squid-config",
    "/-/api/health",
    "/-/api/history?span=hour",
    "/-/api/client?127.0.0.1",
    "verify",
    "prefetch run",
    "prefetch list",
    "prefetch status",
    f"purge {PACKAGE_URL}",
    "drain",
]

# A client's host name depends on the machine's resolver, and a node's recent traffic depends on the date.
UNSTABLE_FIELDS = re.compile(r"\.host_name|\.nodes\[]\.today|^\.(disk|memory|peers|upstream)\[] number")


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"Gave up waiting until {description}.")
        time.sleep(0.1)


class Node:
    """A node of the release, whose files are all in one directory."""

    def __init__(self, binary: str, directory: Path) -> None:
        self.binary, self.directory = binary, directory
        self.certificate, self.config = directory / "upstream.pem", directory / "imirror.toml"
        self.environment = {"IMIRROR_CONFIG": str(self.config), "SSL_CERT_FILE": str(self.certificate)}
        self.environment["IMIRROR_CLIENTS_WEB_UI"] = "127.0.0.1"
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.address = f"127.0.0.1:{unused.getsockname()[1]}"

    def configure(self, proxy_port: int) -> None:
        self.config.write_text(f"""name = "lab1"
            listen = "{self.address}"
            state_dir = "{self.directory}/state"
            cache_dir = "{self.directory}/cache"
            cache_size = "1GiB"
            site.mdns = false
            upstream.proxy = "http://127.0.0.1:{proxy_port}"
            {CONFIG}""")

    @contextmanager
    def running(self) -> Iterator[None]:
        with subprocess.Popen([self.binary, "run", "--log", "error"], env=self.environment) as process:
            try:
                wait_until("the node has started", lambda: self.query("status"))
                yield
            finally:
                process.terminate()

    def send(self, target: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        connection.request("GET", target)
        return connection

    def get(self, target: str) -> dict[str, object] | None:
        """Requests a file, and describes the response if it is successful."""
        with closing(self.send(target)) as connection, connection.getresponse() as response:
            headers = {name: response.headers[name] for name in ["content-type", "etag"] if name in response.headers}
            file: dict[str, object] = {"target": target, "sha256": sha256(response.read()), "headers": headers}
            return file if response.status == 200 else None

    def read(self, path: str) -> str:
        with closing(self.send(path)) as connection, connection.getresponse() as response:
            return response.read().decode() if response.status == 200 else ""

    def query(self, query: str, wrapper: tuple[str, ...] = ()) -> Any:
        """Returns the JSON of a path or subcommand, or None if the query fails or the release does not have it."""
        if query.startswith("/"):
            return json.loads(self.read(query) or "null")
        command = [*wrapper, self.binary, *query.split(), "--json"]
        result = subprocess.run(command, env=self.environment, capture_output=True, check=False)
        return json.loads(result.stdout) if result.returncode in (0, 4) else None


def fill_cache(node: Node) -> None:
    with parent_proxy(node.certificate) as port:
        node.configure(port)
        node.query("site new")
        with node.running():
            # The second request for each file is a hit, which counts in the statistics.
            for file in FILES * 2:
                node.get(file.target)
                wait_until("the download has ended", lambda: not node.query("status")["flights"])
            node.get(SETUP_REPORT)


def pack_directories(node: Node) -> bytes:
    options = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner"]
    return subprocess.check_output(["tar", "-cz", *options, "cache", "state"], cwd=node.directory)


def observe_download(node: Node, proxy: socket.socket) -> object:
    """Returns the node's list of downloads while the proxy withholds the end of a package."""
    with closing(node.send(f"http://{HOST}/unfinished_1_all.deb")), proxy.accept()[0] as upstream:
        upstream.recv(4096)
        upstream.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 900000\r\n\r\n" + package(DEB_MAGIC, "unfinished"))
        wait_until("the download has started", lambda: node.query("status")["flights"])
        return node.query("status")["flights"]


def fields(value: object) -> list[str]:
    return sorted({field for field in names.json_fields(value) if not UNSTABLE_FIELDS.search(field)})


def keep_supported(results: dict[str, Any]) -> dict[str, Any]:
    for name, result in results.items():
        if result is None:
            print(f"Left out, because this release does not offer it without an upstream: {name}")
    return {name: result for name, result in results.items() if result is not None}


def observe_release(node: Node, commit: str) -> dict[str, object]:
    """Returns the content of release.json."""
    example = subprocess.check_output(["git", "show", f"{commit}:deploy/etc/imirror.toml"], cwd=SOURCE, text=True)
    with socket.socket() as proxy:
        # The port refuses connections until the socket listens.
        proxy.bind(("127.0.0.1", 0))
        proxy.settimeout(TIMEOUT_SECONDS)
        node.configure(proxy.getsockname()[1])
        with node.running():
            status = node.query("status")
            files = keep_supported({file.target: node.get(file.target) for file in FILES})
            node.get(f"http://{HOST}/missing_1_all.deb")
            node.get(SETUP_REPORT)
            metrics = sorted(set(names.metrics(node.read("/-/metrics"))))
            responses = keep_supported({query: node.query(query) for query in QUERIES})
        proxy.listen()
        with node.running():
            downloads = observe_download(node, proxy)
            proxy.close()
    return {
        "config": CONFIG,
        "token": responses["site show"]["token"],
        "status": {
            "/node/id": status["node"]["id"],
            "/site/id": status["site"]["id"],
            "/cache/objects": status["cache"]["objects"],
            "/history/total/bytes_to_clients": status["history"]["total"]["bytes_to_clients"],
        },
        "files": list(files.values()),
        "commands": names.commands(node.binary),
        "settings": list(names.settings(example)),
        "metrics": metrics,
        "queries": [{"query": query, "fields": fields(response)} for query, response in responses.items()],
        "download_fields": fields(downloads),
        # Without a network namespace, the doctor would query this machine's name servers.
        "doctor_fields": fields(node.query("doctor", ("unshare", "--map-root-user", "--net"))),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the released commit; an existing fixture of this commit is replaced")
    arguments = parser.parse_args()
    if arguments.commit.startswith("-"):
        parser.error(f"not a commit: {arguments.commit}")
    build = subprocess.run([SOURCE / "tests/build-release", arguments.commit], stdout=subprocess.PIPE, check=False)
    if build.returncode:
        sys.exit(build.returncode)
    binary = build.stdout.decode().strip()
    commit = Path(binary).parent.name
    with tempfile.TemporaryDirectory() as directory:
        node = Node(binary, Path(directory))
        fill_cache(node)
        archive = pack_directories(node)
        release = observe_release(node, commit)
    number = len(list(FIXTURES.glob("*-*"))) + 1
    fixture = next(FIXTURES.glob(f"*-{commit}"), FIXTURES / f"{number:02}-{commit}")
    fixture.mkdir(parents=True, exist_ok=True)
    (fixture / "node.tar.gz").write_bytes(archive)
    (fixture / "release.json").write_text(json.dumps(release, indent=1) + "\n")
    print(f"Wrote {fixture}")


if __name__ == "__main__":
    main()
