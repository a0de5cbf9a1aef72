"""Written by imirror; /usr/local/sbin/imirror-setup --undo takes it away.

The local proxy on 127.0.0.1 for container tools, pip, uv, Flatpak and OSTree, none of which falls back to upstream
quickly when a node is down. It directs them to a node for all content that is identified by a digest. The digest of an
image tag or a Python package is fetched from the registry or index over HTTPS, so neither a node nor anyone else on the
network can replace an image or a wheel.
"""
import hashlib
import html
import json
import re
import socket
import socketserver
import ssl
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from typing import Any, Dict, List, Mapping, NamedTuple, Optional, Tuple, Union
from urllib.parse import parse_qs, quote, unquote, urljoin, urlsplit

# Timeout in seconds for probing a node. The probe waits for a response, because a hung node still accepts connections.
NODE_PATIENCE = 1.0
# Seconds between probes while a node is up, and while all nodes are down.
LOOK_AGAIN, LOOK_FOR_ONE = 1.0, 30.0
# Read timeout in seconds for responses from registries, indexes and nodes.
PATIENCE = 20.0
# Connect timeout in seconds for upstream. Without internet access, connection attempts often hang instead of failing.
CONNECT_PATIENCE = 5.0
# Maximum sizes of an index page and of a manifest, in bytes.
PAGE_MAX, MANIFEST_MAX = 64 << 20, 4 << 20
# Bytes of an OSTree object to buffer before responding. A truncated response costs the client more than an error does.
BEGINNING = 1 << 18
REDIRECTS_MAX = 5
TOKENS_MAX = 1000
# Maximum number of idle connections per server.
IDLE_MAX = 8

MANIFESTS = ', '.join(
    f'application/vnd.{name}+json'
    for name in (
        'oci.image.index.v1',
        'docker.distribution.manifest.list.v2',
        'oci.image.manifest.v1',
        'docker.distribution.manifest.v2',
    )
)

Headers = Mapping[str, str]


class Answer(NamedTuple):
    """A complete HTTP response."""

    status: int
    headers: Headers
    body: bytes


# --- The nodes


def answers(node: str) -> bool:
    """Returns whether a node responds in time. Checks the body, because on another network the address may belong to
    any server."""
    host, _, port = node.rpartition(':')
    try:
        with socket.create_connection((host.strip('[]'), int(port)), NODE_PATIENCE) as connection:
            connection.settimeout(NODE_PATIENCE)
            connection.sendall(b'GET /-/proxy.pac HTTP/1.0\r\n\r\n')
            return b'FindProxyForURL' in connection.makefile('rb').read(65536)
    except (OSError, ValueError):
        return False


class Nodes:
    """The configured nodes, in order of preference."""

    def __init__(self, nodes: List[str]) -> None:
        self.nodes = nodes
        self.lock = threading.Lock()
        self.chosen = None  # type: Optional[str]
        self.until = 0.0

    def one(self) -> Optional[str]:
        """Returns a node that responds, as HOST:PORT, or None. The result is cached briefly."""
        with self.lock:
            if time.monotonic() > self.until:
                self.chosen = self.look()
                self.until = time.monotonic() + (LOOK_AGAIN if self.chosen else LOOK_FOR_ONE)
            return self.chosen

    def look(self) -> Optional[str]:
        if self.chosen and answers(self.chosen):
            return self.chosen
        there = {}  # type: Dict[str, bool]

        def ask(node: str) -> None:
            there[node] = answers(node)

        # Probe in parallel, so that the timeouts of several unreachable nodes overlap.
        threads = [threading.Thread(target=ask, args=(node,), daemon=True) for node in self.nodes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(2 * NODE_PATIENCE)
        return next((node for node in self.nodes if there.get(node)), None)

    def is_off(self) -> None:
        """Records that the chosen node has timed out. No node is used until the next probe."""
        with self.lock:
            self.chosen, self.until = None, time.monotonic() + LOOK_FOR_ONE


# --- Requests to registries, indexes and nodes


class Web:
    """An HTTP client that reuses connections, because a TLS handshake for every index page would be noticeably slow."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.idle = {}  # type: Dict[str, List[HTTPConnection]]
        self.lock = threading.Lock()
        self.tls = ssl.create_default_context()
        self.has_no_way_out_until = 0.0

    def get(self, url: str, headers: Headers, method: str = 'GET', size_max: int = PAGE_MAX) -> Answer:
        """Sends a request and follows redirects. The Authorization header is sent only to the first host."""
        sent = dict(headers)
        for _ in range(REDIRECTS_MAX):
            answer = self.once(url, sent, method, size_max)
            place = answer.headers.get('Location')
            if answer.status not in (301, 302, 303, 307, 308) or not place:
                return answer
            target = urljoin(url, place)
            if urlsplit(url).scheme == 'https' and urlsplit(target).scheme != 'https':
                raise OSError(f'{url} redirects to a URL without HTTPS')
            if urlsplit(target).netloc != urlsplit(url).netloc:
                sent.pop('Authorization', None)
            url = target
        raise OSError(f'{url} redirects too many times')

    def once(self, url: str, headers: Headers, method: str = 'GET', size_max: int = PAGE_MAX) -> Answer:
        """Sends a request and returns the response without following redirects."""
        parts = urlsplit(url)
        place = parts.scheme + '://' + parts.netloc
        path = (parts.path or '/') + ('?' + parts.query if parts.query else '')
        while True:
            with self.lock:
                kept = self.idle.get(place)
                connection = kept.pop() if kept else None
            was_kept = connection is not None
            if connection is None:
                connection = self.connect(parts.scheme, parts.netloc)
            try:
                connection.request(method, path, headers=dict(headers))
                response = connection.getresponse()
                body = response.read(size_max + 1)
                if len(body) > size_max:
                    raise OSError(f'{url} is too large')
                answer = Answer(response.status, response.headers, body)  # type: ignore[arg-type]
            except (OSError, HTTPException) as error:
                connection.close()
                # The server may have closed the idle connection, so try another one.
                if was_kept:
                    continue
                raise OSError(f'{place}: {error}') from error
            with self.lock:
                idle = self.idle.setdefault(place, [])
                if not response.will_close and len(idle) < IDLE_MAX:
                    idle.append(connection)
                    return answer
            connection.close()
            return answer

    def connect(self, scheme: str, netloc: str) -> HTTPConnection:
        if scheme != 'https':
            return HTTPConnection(netloc, timeout=PATIENCE)
        host, port = urlsplit('//' + netloc).hostname or '', urlsplit('//' + netloc).port or 443
        if time.monotonic() > self.has_no_way_out_until:
            connection = HTTPSConnection(host, port, timeout=CONNECT_PATIENCE, context=self.tls)
            try:
                connection.connect()
                connection.sock.settimeout(PATIENCE)
                return connection
            except ssl.SSLError:
                raise
            except OSError:
                if self.nodes.one() is None:
                    raise
                self.has_no_way_out_until = time.monotonic() + LOOK_FOR_ONE
        # Upstream is unreachable, so use a CONNECT tunnel through the node. This machine still verifies the
        # certificate.
        node = self.nodes.one()
        if node is None:
            raise OSError(f'cannot reach {netloc}')
        at, _, node_port = node.rpartition(':')
        connection = HTTPSConnection(at.strip('[]'), int(node_port), timeout=PATIENCE, context=self.tls)
        connection.set_tunnel(host, port)
        return connection


# --- Container images


class Manifest(NamedTuple):
    """A request for an image's manifest by its tag."""

    registry: str
    repository: str
    tag: str


def manifest_of(target: str) -> Optional[Manifest]:
    """Parses a request for a manifest by tag, or returns None. The registry is in the path (podman) or in the `ns`
    parameter (containerd), and defaults to Docker Hub."""
    parts = urlsplit(target)
    found = re.match(r'/v2/(?:([^/]*[.:][^/]*)/)?(.+)/manifests/([^:/]+)$', unquote(parts.path))
    if not found:
        return None
    registry = found.group(1) or parse_qs(parts.query).get('ns', ['docker.io'])[0]
    return Manifest(registry, found.group(2), found.group(3))


def challenge_of(headers: Headers) -> Dict[str, str]:
    """Returns the parameters of `WWW-Authenticate: Bearer realm="…",service="…"`."""
    text = headers.get('WWW-Authenticate') or ''
    return dict(re.findall(r'(\w+)="([^"]*)"', text)) if text.lower().startswith('bearer') else {}


class Registries:
    """Queries registries anonymously."""

    def __init__(self, web: Web) -> None:
        self.web = web
        self.tokens = {}  # type: Dict[Tuple[str, str], Tuple[str, float]]

    def ask(self, registry: str, repository: str, rest: str, method: str, accept: str) -> Answer:
        """Sends a request, with an anonymous token if the registry requires one. Redirects for blobs are not followed,
        because the caller needs their target."""
        host = 'registry-1.docker.io' if registry in ('docker.io', 'index.docker.io') else registry
        url = f'https://{host}/v2/{quote(repository)}/{rest}'
        follow = self.web.once if rest.startswith('blobs/') else self.web.get
        for is_last in (False, True):
            headers = {'Accept': accept}
            token, until = self.tokens.get((host, repository), ('', 0.0))
            if until > time.monotonic():
                headers['Authorization'] = 'Bearer ' + token
            answer = follow(url, headers, method, MANIFEST_MAX)
            challenge = challenge_of(answer.headers)
            if answer.status != 401 or is_last or not challenge.get('realm', '').startswith('https://'):
                break
            self.log_in(host, repository, challenge)
        return answer

    def log_in(self, host: str, repository: str, challenge: Dict[str, str]) -> None:
        scope = f'repository:{repository}:pull'
        query = 'service={}&scope={}'.format(quote(challenge.get('service', '')), quote(scope))
        answer = self.web.get('{}?{}'.format(challenge['realm'], query), {}, size_max=MANIFEST_MAX)
        try:
            said = json.loads(answer.body.decode())
            token, seconds = said.get('token') or said['access_token'], float(said.get('expires_in') or 60)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise OSError('{} did not return a token'.format(challenge['realm'])) from error
        if len(self.tokens) >= TOKENS_MAX:
            self.tokens.clear()
        self.tokens[host, repository] = (str(token), time.monotonic() + seconds * 0.9)

    def digest_of(self, wanted: Manifest, accept: str) -> Optional[str]:
        """Resolves a tag with HEAD, which Docker Hub does not count as a pull. Returns None if that fails, as it does
        for private images."""
        answer = self.ask(wanted.registry, wanted.repository, 'manifests/' + quote(wanted.tag), 'HEAD', accept)
        digest = answer.headers.get('Docker-Content-Digest') or ''
        return digest if answer.status == 200 and re.match('sha256:[0-9a-f]{64}$', digest) else None


# --- Python packages

TAG = re.compile(r'''<(?:a|base)\b(?:[^>"']|"[^"]*"|'[^']*')*>''', re.IGNORECASE)
ATTRIBUTE = re.compile(r'''([\w-]+)\s*=\s*("[^"]*"|'[^']*'|[^\s>"']+)''')


def led_back(page: str, link: str, hashes: bool) -> str:
    """Rewrites a link on an index page. It points to this proxy if the page has a digest for the file, and to upstream
    otherwise."""
    itself = urljoin(page, link)
    parts = urlsplit(itself)
    if not hashes or parts.scheme != 'https' or parts.query or '@' in parts.netloc:
        return itself
    # Use an absolute path, because Python collapses the three slashes when it resolves a relative link.
    return '/HTTPS///' + itself[len('https://') :]


def lead_back_json(page: str, content: Any) -> Any:
    """Rewrites the links of a JSON index page (PEP 691). A file's metadata is fetched from the same location, so it
    needs a digest too."""
    for file in content['files']:
        about = file.get('core-metadata', file.get('dist-info-metadata'))
        file['url'] = led_back(page, file['url'], bool(file.get('hashes')) and about is not True)
    return content


def lead_back_html(page: str, text: str) -> str:
    """Rewrites the links of an HTML index page (PEP 503), and removes any `base` tag after applying it."""

    def tag(found: 're.Match[str]') -> str:
        nonlocal page
        attributes = {name.lower(): html.unescape(value.strip('"\'')) for name, value in ATTRIBUTE.findall(found.group())}
        link = attributes.get('href')
        if link is None:
            return found.group()
        if found.group()[1:5].lower() == 'base':
            page = urljoin(page, link)
            return ''
        about = attributes.get('data-core-metadata', attributes.get('data-dist-info-metadata', '='))
        back = led_back(page, link, re.search('#(sha(224|256|384|512)|md5)=', link) is not None and '=' in about)

        def attribute(pair: 're.Match[str]') -> str:
            return f'href="{html.escape(back)}"' if pair.group(1).lower() == 'href' else pair.group()

        return ATTRIBUTE.sub(attribute, found.group())

    return TAG.sub(tag, text)


# --- The server


class Server(socketserver.ThreadingMixIn, socketserver.TCPServer):
    """The proxy server, which listens only on 127.0.0.1."""

    daemon_threads = allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, port: int, nodes: List[str]) -> None:
        self.nodes = Nodes(nodes)
        self.web = Web(self.nodes)
        self.registries = Registries(self.web)
        socketserver.TCPServer.__init__(self, ('127.0.0.1', port), Handler)


class Handler(BaseHTTPRequestHandler):
    """Handles one client connection."""

    protocol_version, disable_nagle_algorithm, timeout = 'HTTP/1.1', True, 120
    server = None  # type: Server  # type: ignore[assignment]
    # The connection to the node that served the previous OSTree file, kept for reuse.
    to_node = None  # type: Optional[HTTPConnection]

    def handle(self) -> None:
        try:
            # podman tries TLS first. Closing the connection makes it fall back to HTTP.
            if self.connection.recv(1, socket.MSG_PEEK) != b'\x16':
                BaseHTTPRequestHandler.handle(self)
        except OSError:
            # The client has disconnected.
            pass

    def do_GET(self) -> None:  # noqa: N802
        path = urlsplit(self.path).path
        # Check the Host header to prevent DNS rebinding, by which a web page could read internal content through this
        # proxy.
        if urlsplit('//' + (self.headers.get('Host') or 'localhost')).hostname not in ('127.0.0.1', 'localhost'):
            self.reply(403)
        elif path == '/v2/':
            self.reply(200 if self.server.nodes.one() else 404, b'{}', {'Content-Type': 'application/json'})
        elif path.startswith('/v2/'):
            self.image()
        elif not path.startswith('/HTTPS///'):
            self.reply(404)
        elif (self.headers.get('User-Agent') or '').startswith('libostree/'):
            self.ostree()
        elif path.endswith('/'):
            self.index()
        else:
            node = self.server.nodes.one()
            self.lead('http://' + node + self.path if node else 'https://' + self.path[len('/HTTPS///') :])

    do_HEAD = do_GET  # noqa: N815

    def image(self) -> None:
        """Handles a registry request. A 404 makes the client contact the registry directly, with its own
        credentials."""
        node = self.server.nodes.one()
        wanted = manifest_of(self.path)
        accept = ', '.join(self.headers.get_all('Accept') or []) or MANIFESTS
        try:
            if wanted is None:
                place = 'http://' + node + self.path if node else self.storage()
                return self.lead(place) if place else self.reply(404)
            digest = self.server.registries.digest_of(wanted, accept) if node else None
            if digest is None:
                return self.reply(404)
            url = f'http://{node}/v2/{wanted.registry}/{quote(wanted.repository)}/manifests/{digest}'
            answer = self.server.web.get(url, {'Accept': accept}, size_max=MANIFEST_MAX)
        except OSError:
            return self.reply(404)
        if answer.status != 200 or 'sha256:' + hashlib.sha256(answer.body).hexdigest() != digest:
            return self.reply(404)
        kind = answer.headers.get('Content-Type') or 'application/octet-stream'
        return self.reply(200, answer.body, {'Content-Type': kind, 'Docker-Content-Digest': digest})

    def storage(self) -> Optional[str]:
        """Returns the URL to which the registry redirects for a blob. podman and containerd request blobs from the
        server that sent the manifest, even if the node has gone down since."""
        parts = urlsplit(self.path)
        found = re.match(r'/v2/(?:([^/]*[.:][^/]*)/)?(.+)/(blobs/sha256:[0-9a-f]{64})$', unquote(parts.path))
        if not found:
            return None
        registry = found.group(1) or parse_qs(parts.query).get('ns', ['docker.io'])[0]
        answer = self.server.registries.ask(registry, found.group(2), found.group(3), 'HEAD', '*/*')
        return answer.headers.get('Location')

    def index(self) -> None:
        """Serves an index page, which is fetched directly from the index over HTTPS."""
        page = 'https://' + self.path[len('/HTTPS///') :]
        kept = {name: self.headers[name] for name in ('Accept', 'User-Agent', 'If-None-Match') if self.headers[name]}
        try:
            answer = self.server.web.get(page, kept)
            about = {name: answer.headers[name] for name in ('Content-Type', 'ETag', 'Cache-Control') if answer.headers[name]}
            body = answer.body
            if answer.status == 200 and 'json' in about.get('Content-Type', ''):
                body = json.dumps(lead_back_json(page, json.loads(body.decode()))).encode()
            elif answer.status == 200:
                body = lead_back_html(page, body.decode()).encode()
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            return self.reply(502, f'{error}\n'.encode(), {'Content-Type': 'text/plain'})
        return self.reply(answer.status, body, about)

    def ostree(self) -> None:
        """Relays a file of an OSTree repository. Redirects would be slow, because libostree opens a connection for each
        one and requests thousands of small files. Error responses have no body, because libostree would prepend it to
        the file that it then fetches from upstream."""
        for connection in (self.to_node, None):
            node = self.server.nodes.one()
            if node is None:
                break
            self.to_node = None
            if connection is None:
                at, _, port = node.rpartition(':')
                connection = HTTPConnection(at.strip('[]'), int(port), timeout=PATIENCE)
            try:
                connection.request('GET', self.path, headers={'User-Agent': self.headers['User-Agent']})
                response = connection.getresponse()
                beginning = response.read(BEGINNING)
                size = int(response.headers['Content-Length'] or -1)
            except socket.timeout:
                self.server.nodes.is_off()
                continue
            except (OSError, HTTPException, ValueError):
                continue
            if response.status == 200 and len(beginning) == min(size, BEGINNING):
                return self.pass_on(connection, response, beginning, size)
            break
        return self.reply(404)

    def pass_on(self, connection: HTTPConnection, response: HTTPResponse, beginning: bytes, size: int) -> None:
        self.reply(200, beginning, {'Content-Length': str(size)})
        left = size - len(beginning)
        try:
            while left:
                piece = response.read(min(left, BEGINNING))
                if not piece:
                    break
                self.wfile.write(piece)
                left -= len(piece)
        except (OSError, HTTPException):
            pass
        if left:
            self.close_connection = True
        else:
            response.read()
            self.to_node = connection

    def lead(self, place: str) -> None:
        self.reply(307, b'', {'Location': place})

    def reply(self, status: int, body: bytes = b'', headers: Optional[Headers] = None) -> None:
        self.send_response(status)
        for name, value in {'Content-Length': str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != 'HEAD':
            self.wfile.write(body)

    def log_message(self, format: str, *args: Union[str, int]) -> None:  # noqa: A002
        """Disables request logging. The node has its own access log."""


def main() -> None:
    """Takes the arguments PORT and FILE, where FILE lists one node per line. `--version` only checks that this program
    loads."""
    if sys.argv[1:] == ['--version']:
        return
    with open(sys.argv[2]) as file:
        nodes = [line.strip() for line in file if line.strip()]
    Server(int(sys.argv[1]), nodes).serve_forever()


if __name__ == '__main__':
    main()
