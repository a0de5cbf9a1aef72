#!/usr/bin/env python3
"""Measures what a fault in one client's download costs the other clients: directly, through nginx and through a node.

One client requests a package of 2 MB and meets the fault. The others request the same package 0.2 seconds later. The table
has the time of the slowest of them, and the copies that the mirror has sent until then. All of the mirror's responses share
40 Mbit/s on the loopback interface. nginx uses proxy_cache_lock with its default timeouts. Each run starts an empty cache.

The benchmark needs Python 3.10 and nginx. It reports timings without judging them.
"""
import argparse
import random
import socket
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from enum import Enum
from hashlib import sha256
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

UPLINK_BYTES_PER_SECOND = 5_000_000
PIECE_BYTES = 10_000
CLIENT_TIMEOUT_SECONDS = 30
CACHES = ("no cache", "nginx", "imirror")


class Fault(Enum):
    NONE = "none"
    LOST = "first request is lost"
    STALL = "first response stops halfway"
    TRICKLE = "first response runs at 20 kB/s"
    LATE = "all responses start after 8 s"


PACKAGE = random.Random(1).randbytes(2_000_000)
PACKAGE_PATH = "/pool/large_1_amd64.deb"
INDEX = (f"Package: large\nVersion: 1\nFilename: {PACKAGE_PATH[1:]}\n"
         f"Size: {len(PACKAGE)}\nSHA256: {sha256(PACKAGE).hexdigest()}\n\n").encode()
RELEASE = f"Suite: stable\nSHA256:\n {sha256(INDEX).hexdigest()} {len(INDEX)} main/binary-amd64/Packages\n".encode()
METADATA = {"/dists/stable/Release": RELEASE, "/dists/stable/main/binary-amd64/Packages": INDEX}
FILES = {**METADATA, PACKAGE_PATH: PACKAGE}


class Mirror(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, fault: Fault) -> None:
        super().__init__(("127.0.0.1", 0), MirrorHandler)
        self.fault = fault
        self.package_requested = threading.Event()
        self.finished = threading.Event()
        self.lock = threading.Lock()
        self.uplink_free_at = 0.0
        self.sent_bytes = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def next_fault(self) -> Fault:
        is_first = not self.package_requested.is_set()
        self.package_requested.set()
        return self.fault if is_first or self.fault is Fault.LATE else Fault.NONE

    def wait_for_uplink(self, size: int) -> None:
        with self.lock:
            now = time.monotonic()
            self.uplink_free_at = max(self.uplink_free_at, now) + size / UPLINK_BYTES_PER_SECOND
            self.sent_bytes += size
            delay = self.uplink_free_at - now
        time.sleep(delay)


class MirrorHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Mirror

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        if self.path not in FILES:
            self.send_error(404)
            return
        fault = self.server.next_fault() if self.path == PACKAGE_PATH else Fault.NONE
        if fault is Fault.LOST:
            self.server.finished.wait()
        if fault is Fault.LATE:
            self.server.finished.wait(8)

        body = self.begin_response(FILES[self.path])
        for offset in range(0, len(body), PIECE_BYTES):
            if fault is Fault.STALL and offset >= len(body) // 2:
                self.server.finished.wait()
            if fault is Fault.TRICKLE:
                self.server.finished.wait(PIECE_BYTES / 20_000)
            piece = body[offset:offset + PIECE_BYTES]
            self.server.wait_for_uplink(len(piece))
            self.wfile.write(piece)

    def begin_response(self, file: bytes) -> bytes:
        """Sends the headers, and returns the requested range of the file."""
        first, last = self.headers.get("Range", "0-").removeprefix("bytes=").split("-")
        body = file[int(first):int(last or len(file)) + 1]
        self.send_response(206 if "Range" in self.headers else 200)
        if "Range" in self.headers:
            self.send_header("Content-Range", f"bytes {first}-{int(first) + len(body) - 1}/{len(file)}")
        self.send_header("Accept-Ranges", "bytes")
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return body

    def log_message(self, *_arguments: Any) -> None:
        pass


def start_cache(cache: str, binary: Path, mirror: Mirror, cleanup: ExitStack) -> int:
    """Starts nginx or a node, and returns its port."""
    directory = cleanup.enter_context(tempfile.TemporaryDirectory())
    config = Path(directory, "config")
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port: int = unused.getsockname()[1]
    if cache == "nginx":
        command = ["/usr/sbin/nginx", "-p", directory, "-c", str(config)]
        config.write_text(f"""
            daemon off; master_process off; pid pid; error_log error.log; events {{}}
            http {{
                access_log off; client_body_temp_path body; proxy_temp_path proxy;
                proxy_cache_path cache keys_zone=packages:1m;
                proxy_cache packages; proxy_cache_valid 30d; proxy_cache_lock on;
                server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{mirror.server_port}; }} }}
            }}""")
    else:
        command = [str(binary), "run", "--config", str(config), "--socket", f"{directory}/control.sock", "--log", "error"]
        config.write_text(f"""
            listen = "127.0.0.1:{port}"
            state_dir = "{directory}/state"
            cache_dir = "{directory}/cache"
            site.mdns = false
            upstream.allow = ["127.0.0.1"]""")
    process = cleanup.enter_context(subprocess.Popen(command, env={}, stdout=subprocess.DEVNULL))
    cleanup.callback(process.kill)
    while process.poll() is None:
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            return port
        time.sleep(0.1)
    raise SystemExit(f"{cache} did not start")


def measure(cache: str, binary: Path, fault: Fault, clients: int) -> str:
    with ThreadPoolExecutor(clients + 1) as pool, Mirror(fault) as mirror, ExitStack() as cleanup:
        cleanup.callback(mirror.shutdown)
        cleanup.callback(mirror.finished.set)
        port, prefix = mirror.server_port, ""
        if cache != "no cache":
            port, prefix = start_cache(cache, binary, mirror, cleanup), f"http://127.0.0.1:{mirror.server_port}"

        def download(client: int, path: str = PACKAGE_PATH) -> bool:
            connection = HTTPConnection("127.0.0.1", port, CLIENT_TIMEOUT_SECONDS, (f"127.0.1.{client + 1}", 0))
            with suppress(OSError, HTTPException), closing(connection):
                connection.request("GET", prefix + path)
                return connection.getresponse().read() == FILES[path]
            return False

        if not all(download(client, path) for client in range(clients + 1) for path in METADATA):
            raise SystemExit(f"The download of the metadata failed with {cache}")
        pool.submit(download, clients)
        mirror.package_requested.wait(CLIENT_TIMEOUT_SECONDS)
        time.sleep(0.2)

        started = time.monotonic()
        failures = list(pool.map(download, range(clients))).count(False)
        result = f"{time.monotonic() - started:.1f} s ({mirror.sent_bytes / len(PACKAGE):.1f})"
        return f"{result}, {failures} failed" if failures else result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--clients", type=int, default=30, help="the number of other clients, up to 200 (default: 30)")
    options = parser.parse_args()
    print(f"| fault | {' | '.join(CACHES)} |\n|---|---|---|---|")
    for fault in Fault:
        results = [measure(cache, options.binary.resolve(), fault, options.clients) for cache in CACHES]
        print(f"| {fault.value} | {' | '.join(results)} |", flush=True)


if __name__ == "__main__":
    main()
