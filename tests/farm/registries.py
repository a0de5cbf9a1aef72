"""One upstream server with a Maven repository, an npm registry and a release asset."""

import base64
import gzip
import hashlib
import io
import json
import tarfile
import threading
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ASSET = '/team/tool/releases/download/v1.0/tool.tar.gz'


def pom(artifact: str, version: str, content: str = '', group: str = 'org.example') -> str:
    return (
        f'<project><modelVersion>4.0.0</modelVersion><groupId>{group}</groupId><artifactId>{artifact}</artifactId>'
        f'<version>{version}</version>{content}</project>'
    )


def dependencies(versions: dict[str, str]) -> str:
    dependency = '<dependency><groupId>org.example</groupId><artifactId>{}</artifactId><version>{}</version></dependency>'
    return f'<dependencies>{"".join(dependency.format(*it) for it in versions.items())}</dependencies>'


class Registries(ThreadingHTTPServer):
    """Serves `files`, and records the status and path of each response in `log`."""

    request_queue_size = 128

    def __init__(self, address: str) -> None:
        super().__init__((address, 80), Handler)
        self.files: dict[str, bytes] = {'/storage?signature=1': b'\x1f\x8basset'}
        self.log: list[tuple[int, str]] = []
        self.is_blocking = False
        self.maven_versions: dict[str, list[str]] = {}
        self.npm_versions: dict[str, dict[str, object]] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def put_maven_file(self, path: str, content: bytes) -> None:
        self.files[path] = content
        self.files[f'{path}.sha1'] = hashlib.sha1(content).hexdigest().encode()

    def publish_artifact(self, artifact: str, version: str, text: str = '', content: str = '') -> None:
        jar = io.BytesIO()
        with zipfile.ZipFile(jar, 'w') as archive:
            archive.writestr('text', text)
        directory = f'/maven2/org/example/{artifact}'
        self.put_maven_file(f'{directory}/{version}/{artifact}-{version}.jar', jar.getvalue())
        self.put_maven_file(f'{directory}/{version}/{artifact}-{version}.pom', pom(artifact, version, content).encode())
        self.maven_versions.setdefault(artifact, []).append(version)
        versions = ''.join(f'<version>{it}</version>' for it in self.maven_versions[artifact])
        metadata = f'<metadata><versioning><versions>{versions}</versions></versioning></metadata>'
        self.put_maven_file(f'{directory}/maven-metadata.xml', metadata.encode())

    def publish_gradle_plugin(self, name: str) -> None:
        """Gradle finds a plugin through a POM, and requests that POM's JAR, which does not exist."""
        jar = io.BytesIO()
        with zipfile.ZipFile(jar, 'w') as archive:
            archive.writestr(f'META-INF/gradle-plugins/{name}.properties', 'implementation-class=org.gradle.api.plugins.BasePlugin')
        self.publish_artifact(name, '1.0')
        self.put_maven_file(f'/maven2/org/example/{name}/1.0/{name}-1.0.jar', jar.getvalue())
        marker = f'{name}.gradle.plugin'
        content = pom(marker, '1.0', '<packaging>pom</packaging>' + dependencies({name: '1.0'}), name)
        self.put_maven_file(f'/maven2/{name}/{marker}/1.0/{marker}-1.0.pom', content.encode())

    def publish_npm_package(self, name: str, version: str) -> None:
        manifest, tarball = json.dumps({'name': name, 'version': version}).encode(), io.BytesIO()
        with tarfile.open(fileobj=tarball, mode='w:gz') as archive:
            entry = tarfile.TarInfo('package/package.json')
            entry.size = len(manifest)
            archive.addfile(entry, io.BytesIO(manifest))
        path = f'/{name}/-/{name.split("/")[-1]}-{version}.tgz'
        self.files[path] = tarball.getvalue()
        integrity = 'sha512-' + base64.b64encode(hashlib.sha512(self.files[path]).digest()).decode()
        dist = {'tarball': f'http://npm.example.org{path}', 'integrity': integrity}
        versions = self.npm_versions.setdefault(name, {})
        versions[version] = {'name': name, 'version': version, 'dist': dist}
        metadata = {'name': name, 'dist-tags': {'latest': version}, 'versions': versions}
        self.files['/' + name.replace('/', '%2f')] = json.dumps(metadata).encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    server: Registries

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get('Content-Length', '0')))
        body = self.server.files.get(self.path, b'')
        is_compressed = body.startswith(b'{') and 'gzip' in self.headers.get('Accept-Encoding', '')
        if is_compressed:
            body = gzip.compress(body, mtime=0)
        checksum = hashlib.sha1(body).hexdigest()
        headers = {'ETag': f'"{checksum}"', 'X-Checksum-Sha1': checksum}
        if is_compressed:
            headers['Content-Encoding'] = 'gzip'
        if self.server.is_blocking:
            status, headers, body = 429, {'Retry-After': '3600'}, b''
        elif self.path == ASSET:
            status, headers = 302, {'Location': '/storage?signature=1'}
        elif not body:
            status, headers = 404, {}
        elif self.headers.get('If-None-Match') == headers['ETag']:
            status = 304
        else:
            status = 200
        self.server.log.append((status, self.path))
        self.send_response(status)
        for name, value in {**headers, 'Content-Length': str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if status == 200 and self.command != 'HEAD':
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = respond

    def log_message(self, *arguments: object) -> None:
        pass
