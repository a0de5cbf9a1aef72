"""Serves ./served over HTTP and HTTPS, as a mirror, a registry, a package index and GitHub. Uploads go to ./uploads."""

import hashlib
import json
import ssl
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
requested_paths: set[str] = set()


class Handler(SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def translate_path(self, path: str) -> str:
        return super().translate_path("/served" + path)

    def send_header(self, name: str, value: str) -> None:
        manifest = Path(self.translate_path(self.path))
        if name == "Content-type" and manifest.parent.name == "manifests":
            super().send_header("Docker-Content-Digest", "sha256:" + hashlib.sha256(manifest.read_bytes()).hexdigest())
            value = MANIFEST_TYPE
        super().send_header(name, value)

    def do_GET(self) -> None:
        if self.path.startswith("/once/") and self.path not in requested_paths:
            requested_paths.add(self.path)
            self.respond(200, b"This file exists only for the first request.")
        elif "unavailable" in self.path:
            self.respond(500, b"")
        else:
            super().do_GET()

    def do_HEAD(self) -> None:
        # The mock registry reports that it has every layer, so a push uploads only the manifests.
        if self.headers["Host"] == "ghcr.io":
            self.respond(200, b"blob")
        else:
            super().do_HEAD()

    def do_POST(self) -> None:
        Path("uploads", quote(self.path, safe="")).write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        self.respond(201, json.dumps({"upload_url": f"https://{self.headers['Host']}/assets"}).encode())

    do_PUT = do_POST

    def respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


plain, secure = (ThreadingHTTPServer((sys.argv[1], port), Handler) for port in (80, 443))
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("tls.pem", "tls.key")
secure.socket = tls.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
threading.Thread(target=plain.serve_forever).start()
secure.serve_forever()
