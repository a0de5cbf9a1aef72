"""The files that a release caches for its fixture. Add each kind of content that imirror learns to cache."""

import base64
import gzip
import hashlib
import io
import json
import lzma
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass, field

HOST = "mirror.example.org"
DEB_MAGIC = b"!<arch>\ndebian-binary   "
RPM_MAGIC = b"\xed\xab\xee\xdb"
ZIP_MAGIC = b"PK\x03\x04"

# By default, a node without an upstream serves index pages and other content for only a week. No age exceeds
# this value (RFC 9111 1.2.2), so the fixture never expires.
LONG_LIVED = {"Cache-Control": "max-age=600, stale-if-error=2147483648"}


@dataclass
class File:
    """A file on the upstream server."""

    path: str
    body: bytes
    # A client requests the file from the node with this prefix before the path.
    prefix: str = f"http://{HOST}"
    headers: dict[str, str] = field(default_factory=dict)

    @property
    def target(self) -> str:
        # For images, the name of the registry comes after /v2.
        return self.prefix + self.path.removeprefix("/v2")


def sha256(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()


def package(magic: bytes, name: str, size: int = 3000) -> bytes:
    """Returns bytes that compress well, although no two blocks of them are equal."""
    blocks = (f"{name} {offset}".encode().ljust(16384) for offset in range(0, size, 16384))
    return (magic + b"".join(blocks))[:size]


def tar_gz(name: str, text: str) -> bytes:
    archive, member = io.BytesIO(), tarfile.TarInfo(name)
    member.size = len(text)
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        tar.addfile(member, io.BytesIO(text.encode()))
    return gzip.compress(archive.getvalue(), mtime=0)


def apt_repository() -> Iterator[File]:
    index, packages = "", []
    for name, size in [("small", 500), ("libc++", 70_000), ("large", 3_000_000)]:
        path, body = f"pool/main/{name}_1.0~rc1_amd64.deb", package(DEB_MAGIC, name, size)
        index += f"Package: {name}\nVersion: 1.0~rc1\nArchitecture: amd64\n"
        index += f"Filename: {path}\nSize: {size}\nSHA256: {sha256(body)}\n\n"
        # apt encodes these characters.
        packages.append(File("/debian/" + path.replace("+", "%2b").replace("~", "%7e"), body))
    compressed = lzma.compress(index.encode())
    release = "Suite: stable\nDate: Mon, 02 Jan 2023 03:04:05 UTC\nAcquire-By-Hash: yes\nArchitectures: amd64\n"
    release += f"Components: main\nSHA256:\n {sha256(compressed)} {len(compressed)} main/binary-amd64/Packages.xz\n"
    yield File("/debian/dists/stable/InRelease", release.encode())
    yield File(f"/debian/dists/stable/main/binary-amd64/by-hash/SHA256/{sha256(compressed)}", compressed)
    yield from packages


def named_rpm_repository() -> Iterator[File]:
    path, body = "Packages/t/tool-1.0-1.x86_64.rpm", package(RPM_MAGIC, "tool", 300_000)
    primary = gzip.compress(
        '<?xml version="1.0"?><metadata packages="1"><package type="rpm"><name>tool</name><arch>x86_64</arch>'
        f'<version epoch="0" ver="1.0" rel="1"/><checksum type="sha256">{sha256(body)}</checksum>'
        f'<size package="{len(body)}"/><location href="{path}"/></package></metadata>'.encode(),
        mtime=0,
    )
    primary_path = f"repodata/{sha256(primary)}-primary.xml.gz"
    repomd = (
        '<?xml version="1.0"?><repomd><revision>1672628645</revision><data type="primary">'
        f'<checksum type="sha256">{sha256(primary)}</checksum><location href="{primary_path}"/>'
        f"<timestamp>1672628645</timestamp><size>{len(primary)}</size></data></repomd>"
    )
    signature = b"-----BEGIN PGP SIGNATURE-----\n\nAAAA\n-----END PGP SIGNATURE-----\n"
    yield File("/fedora/repodata/repomd.xml", repomd.encode(), prefix="")
    yield File("/fedora/repodata/repomd.xml.asc", signature, prefix="")
    yield File(f"/fedora/{primary_path}", primary, prefix="")
    yield File(f"/fedora/{path}", body, prefix="")


def pacman_repository() -> Iterator[File]:
    name, body = "editor-1.0-1-x86_64.pkg.tar.zst", package(b"\x28\xb5\x2f\xfd", "editor")
    entry = f"%FILENAME%\n{name}\n\n%NAME%\neditor\n\n%VERSION%\n1.0-1\n\n%ARCH%\nx86_64\n\n"
    entry += f"%CSIZE%\n{len(body)}\n\n%SHA256SUM%\n{sha256(body)}\n\n"
    yield File("/arch/core/os/x86_64/core.db", tar_gz("editor-1.0-1/desc", entry), f"/HTTPS///{HOST}")
    yield File(f"/arch/core/os/x86_64/{name}", body, f"/HTTPS///{HOST}")


def apk_repository() -> Iterator[File]:
    body = tar_gz(".PKGINFO", "pkgname = shell\n")
    index = tar_gz("APKINDEX", f"P:shell\nV:1.0-r0\nA:x86_64\nS:{len(body)}\n\n")
    yield File("/alpine/v3.20/main/x86_64/APKINDEX.tar.gz", index, f"/{HOST}")
    yield File("/alpine/v3.20/main/x86_64/shell-1.0-r0.apk", body, f"/{HOST}")


def apk_repository_with_checksums() -> Iterator[File]:
    data = tar_gz("bin/pager", "binary")
    control = tar_gz(".PKGINFO", f"pkgname = pager\ndatahash = {sha256(data)}\n")
    identity = base64.b64encode(hashlib.sha1(control).digest()).decode()
    index = tar_gz("APKINDEX", f"C:Q1{identity}\nP:pager\nV:1.0-r0\nA:x86_64\nS:{len(control + data)}\n\n")
    yield File("/alpine/v3.20/community/x86_64/APKINDEX.tar.gz", index, f"/{HOST}")
    yield File("/alpine/v3.20/community/x86_64/pager-1.0-r0.apk", control + data, f"/{HOST}")


def container_image() -> Iterator[File]:
    blobs = [b"{}", package(b"", "layer", 200_000)]
    config, layer = ({"digest": f"sha256:{sha256(blob)}", "size": len(blob)} for blob in blobs)
    kind = "application/vnd.oci.image.manifest.v1+json"
    manifest = json.dumps({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]}).encode()
    digest = f"sha256:{sha256(manifest)}"
    for reference in ["latest", digest]:
        headers = {"Content-Type": kind, "Docker-Content-Digest": digest}
        yield File(f"/v2/team/app/manifests/{reference}", manifest, f"/v2/{HOST}", headers)
    for blob in blobs:
        yield File(f"/v2/team/app/blobs/sha256:{sha256(blob)}", blob, f"/v2/{HOST}")


def python_index() -> Iterator[File]:
    wheel = package(ZIP_MAGIC, "wheel")
    digest = hashlib.blake2b(wheel, digest_size=32).hexdigest()
    path = f"/packages/{digest[:2]}/{digest[2:4]}/{digest[4:]}/demo-1.0-py3-none-any.whl"
    page = f'<html><a href="{path}#sha256={sha256(wheel)}">demo-1.0-py3-none-any.whl</a></html>'
    yield File("/simple/demo/", page.encode(), f"/HTTPS///{HOST}", headers={"Content-Type": "text/html", **LONG_LIVED})
    yield File(path, wheel, f"/HTTPS///{HOST}")


def build_artifacts() -> Iterator[File]:
    jar = package(ZIP_MAGIC, "jar")
    yield File("/maven2/org/example/demo/1.0/demo-1.0.jar", jar)
    yield File("/maven2/org/example/demo/1.0/demo-1.0.jar.sha1", hashlib.sha1(jar).hexdigest().encode())
    yield File("/demo/-/demo-1.0.0.tgz", tar_gz("package/package.json", "{}"))
    yield File("/team/app/releases/download/v1.0.0/app-linux.tar.gz", tar_gz("app", "binary"))


def repository_with_keep_fresh() -> Iterator[File]:
    snapshot = "org/example/demo/1.1-SNAPSHOT/demo-1.1-SNAPSHOT.jar"
    yield File(f"/builds/{snapshot}", package(ZIP_MAGIC, "snapshot"), prefix="", headers=LONG_LIVED)
    yield File("/builds/gradle-8.5-bin.zip", package(ZIP_MAGIC, "wrapper"), prefix="", headers=LONG_LIVED)
    yield File("/builds/demo", b'{"name":"demo"}', prefix="", headers={"Content-Type": "application/json", **LONG_LIVED})


def single_files() -> Iterator[File]:
    tree, model, deb = package(b"", "tree"), package(b"", "model"), package(DEB_MAGIC, "unsigned")
    snap = package(b"hsqs", "snap")
    yield File("/vendor/unlisted-2.0-1.noarch.rpm", package(RPM_MAGIC, "unlisted"))
    yield File("/images/installer-1.0-amd64.iso", package(b"", "installer"))
    yield File(f"/ostree/objects/{sha256(tree)[:2]}/{sha256(tree)[2:]}.dirtree", tree)
    yield File("/ostree/deltas/Ab/c_d-eF/0", package(b"x", "delta"))
    yield File("/team/tiny/resolve/main/model.bin", model, f"/by-digest/sha256:{sha256(model)}/{HOST}")
    yield File("/pool/unsigned_1_all.deb", deb, f"/by-digest/sha512:{hashlib.sha512(deb).hexdigest()}/{HOST}")
    yield File("/download/hello_1.snap", snap, f"/by-digest/sha3-384:{hashlib.sha3_384(snap).hexdigest()}/{HOST}")
    headers = {"Content-Type": "text/css", "Vary": "Accept-Language", **LONG_LIVED}
    yield File("/style.css", b"body {}\n", headers=headers)


# The files are in the order in which clients request them.
FILES = [
    *apt_repository(),
    *named_rpm_repository(),
    *pacman_repository(),
    *apk_repository(),
    *apk_repository_with_checksums(),
    *container_image(),
    *python_index(),
    *build_artifacts(),
    *repository_with_keep_fresh(),
    *single_files(),
]
