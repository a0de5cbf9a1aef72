"""A mirror and real nodes on the loopback interface."""
import json
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing
from email.utils import formatdate
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from distributions import File


def wait_for(condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + 30
    while not (result := condition()) and time.monotonic() < deadline:
        time.sleep(0.2)
    return result


class Mirror(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), MirrorHandler)
        self.files: dict[str, File] = {}
        self.sent: list[File] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class MirrorHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Mirror

    def do_GET(self) -> None:
        file = self.server.files.get(self.path)
        if file is None:
            self.send_error(404)
            return
        tag = f'"{file.date}"'
        is_unchanged = self.headers["If-None-Match"] == tag
        self.send_response_only(304 if is_unchanged else 200)
        self.send_header("ETag", tag)
        self.send_header("Last-Modified", formatdate(file.date, usegmt=True))
        self.send_header("Content-Length", str(file.size))
        self.end_headers()
        if self.command == "GET" and not is_unchanged:
            self.server.sent.append(file)
            self.wfile.write(file.body())

    do_HEAD = do_GET

    def log_message(self, *_arguments: Any) -> None:
        pass


class Clock:
    """The wall clock of all nodes."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "clock"
        self.file.touch()
        library = directory / "clock.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("clock.c")], check=True)
        self.environment = {"LD_PRELOAD": str(library), "CLOCK_FILE": str(self.file)}

    def set_ahead(self, seconds: int) -> None:
        os.truncate(self.file, seconds)
        # A node looks for a jump of the clock once a second.
        time.sleep(1.1)


class Node:
    def __init__(self, binary: Path, directory: Path, cache_bytes: int, clock: Clock, peer: "Node | None") -> None:
        self.directory = directory
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.port: int = unused.getsockname()[1]
        (directory / "state").mkdir(parents=True)
        if peer:
            (directory / "state/token").write_bytes((peer.directory / "state/token").read_bytes())
            (directory / "state/peers").write_text(f"127.0.0.1:{peer.port}\n")
        (directory / "imirror.toml").write_text(f"""
            name = "{directory.name}"
            listen = "127.0.0.1:{self.port}"
            state_dir = "{directory}/state"
            cache_dir = "{directory}/cache"
            cache_size = "{cache_bytes >> 10}KiB"
            site.mdns = false
            upstream.allow = ["127.0.0.1"]
        """)
        self.command = [str(binary), "--config", str(directory / "imirror.toml")]
        self.environment = {**clock.environment, "IMIRROR_SOCKET": str(directory / "control.sock")}
        with open(directory / "log", "w") as log:
            self.process = subprocess.Popen([*self.command, "run"], env=self.environment, stdout=log, stderr=log)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self.command, *arguments], env=self.environment, capture_output=True, text=True, check=False)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def status(self) -> Any:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("GET", "/-/api/status")
            return json.load(connection.getresponse())

    def sees_nodes(self, count: int) -> bool:
        try:
            return sum(node["state"] == "alive" for node in self.status()["site"]["nodes"]) == count
        except ConnectionError:
            return False

    def download(self, mirror: Mirror, client: str, files: list[File]) -> None:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60, source_address=(client, 0))) as connection:
            for file in files:
                connection.request("GET", f"http://127.0.0.1:{mirror.server_port}{file.path}")
                response = connection.getresponse()
                if response.read() != file.body():
                    raise SystemExit(f"{self.directory.name} sent the wrong content with status {response.status} for {file.path}")

    def has_cached(self, url: str) -> bool:
        return json.loads(self.run("lookup", "--json", url).stdout)["stored"] is not None

    def memory_bytes(self) -> int:
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10

    def disk_bytes(self, *paths: str) -> int:
        """Counts the allocated blocks, because the index reserves its space in large steps. Omits the access log, which
        grows until it is rotated at a fixed size."""
        command = ["du", "--block-size=1", "--total", "--exclude=access.log*", *paths]
        return int(subprocess.run(command, cwd=self.directory, capture_output=True, check=False).stdout.split()[-2])
