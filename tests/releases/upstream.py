"""A parent proxy that serves the fixture's content itself, so that no cached URL contains a port of this machine."""

import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

from content import FILES, HOST, sha256

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


class Handler(BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        # A node can open a connection and never use it.
        with suppress(OSError), TLS.wrap_socket(self.connection, server_side=True) as connection:
            Handler(connection, self.client_address, self.server)

    def do_GET(self) -> None:
        file = next((file for file in FILES if unquote(file.path) == unquote(urlsplit(self.path).path)), None)
        if not file:
            self.send_error(404)
            return
        self.send_response_only(200)
        validators = {"ETag": f'"{sha256(file.body)[:8]}"', "Last-Modified": "Mon, 02 Jan 2023 03:04:05 GMT"}
        for name, value in {"Content-Length": str(len(file.body)), **validators, **file.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(file.body)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def parent_proxy(certificate: Path) -> Iterator[int]:
    """Writes the certificate that the node must trust, runs the proxy, and yields its port."""
    key = certificate.with_suffix(".key")
    command = f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={HOST}
        -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:{HOST}"""
    subprocess.run([*command.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    TLS.load_cert_chain(certificate, key)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()
