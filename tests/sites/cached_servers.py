"""The mirror and the caches of the benchmark for cached commands."""

import re
import shutil
from pathlib import Path

from machine import BINARY, Machine
from mirrors import ADDRESSES, ARCHIVE, LIST_SERVER, MIRRORS
from name_server import start_name_server
from network import Network
from servers import PORT, Daemon, start_nginx

TESTS = Path(__file__).resolve().parents[1]
MIRROR, SECOND_MIRROR, VENDOR, REGISTRY, TOKEN_SERVER = MIRRORS[0], MIRRORS[2], MIRRORS[3], ARCHIVE, MIRRORS[4]
REPOSITORIES = {"base": MIRROR, "updates": MIRROR, "extra": MIRROR, "vendor": VENDOR}
PACKAGES = [f"package{number:02}" for number in range(60)]
IMAGE = f"{REGISTRY}/library/busybox"
# The ports of each nginx for repositories and for the registry.
SOUND_PORTS, BARE_PORTS = (PORT, 5000), (PORT + 2, 5001)
MOUNTS_FOR_PODMAN = "mount --mkdir -t cgroup2 -o ro cgroup2 /sys/fs/cgroup; mount -t tmpfs tmpfs /dev/shm"

# Writes served/NAME for each repository. `updates` is yesterday's version, and `today` its successor.
PUBLISH = f"""
. ./mirrors.sh
SERVER_NAMES=({" ".join(ADDRESSES)}) PAYLOADS=({" ".join(PACKAGES)})
mkdir served
publish_repositories image
gpg --export >pubring.gpg
echo 'APT::FTPArchive::DoByHash "true";' >/etc/apt/apt.conf.d/by-hash
publish() (
  mkdir "$1" && cd "$1" && PAYLOADS=("${{@:4}}")
  write_payloads && for kind in apt rpm suse pacman; do "publish_$kind"; done
  mv served/pacman/lab.db "served/pacman/$2.db"
  cp ../key.asc served/suse/x86_64/repodata/repomd.xml.key
  find served -exec touch --date "$3" {{}} +
  mv served "../served/$1"
)
for name in {" ".join(REPOSITORIES)}; do publish "$name" "$name" '2 days ago' "only$name"; done
publish today updates yesterday "${{PAYLOADS[@]}}"
"""


class Servers:
    def __init__(self, network: Network, binary: Path, logs: Path) -> None:
        self.network, self.binary, self.logs = network, binary, logs
        start_name_server()
        publisher = Machine(network.add_host("publisher", 1000), logs)
        shutil.copy(TESTS / "workflows/mirrors.sh", publisher.path("/tmp"))
        publisher.write("/tmp/publish", PUBLISH)
        publisher.require(f"{MOUNTS_FOR_PODMAN}; cd /tmp; bash -eo pipefail publish")
        self.published = publisher.path("/tmp")

        self.nginx_address = self.start_plain_caches()
        self.write_metalinks()
        self.mirror = self.start_mirror()
        self.node_machine = self.add_machine("node", Path("/"))
        command = self.node_machine.command(f"exec {BINARY} run --cache-size 1GiB")
        self.node = Daemon(command, "node", PORT, logs / "node.log")
        self.node_address = f"{self.node_machine.host.address}:{PORT}"

    def add_machine(self, name: str, root: Path) -> Machine:
        machine = Machine(self.network.add_host(name, 1000), self.logs, root)
        machine.write("/etc/ssl/certs/ca-certificates.crt", (self.published / "ca.pem").read_text())
        machine.require("""cd /etc/ssl/certs
            ln -sf ca-certificates.crt "$(openssl x509 -noout -hash -in ca-certificates.crt).0" """)
        machine.install(self.binary)
        return machine

    def write_metalinks(self) -> None:
        """Each repository gets a metalink with two mirrors, and one that names the sound nginx."""
        bases = {
            "mirrors": [f"https://{MIRROR}", f"https://{SECOND_MIRROR}"],
            "nginx": [f"http://{self.nginx_address}:{SOUND_PORTS[0]}/https/{MIRROR}"],
        }
        for original in self.published.glob("served/*/metalink"):
            name = original.parent.name.replace("today", "updates")
            for content, urls in bases.items():
                resources = "".join(
                    f'<url protocol="{url.split(":")[0]}">{url}/{name}/rpm/repodata/repomd.xml</url>' for url in urls
                )
                original.with_name(content).write_text(re.sub("<url .*</url>", resources, original.read_text()))

    def start_mirror(self) -> Daemon:
        """Over HTTPS, the registry requires a token from another host, as Docker Hub does."""
        (manifest,) = self.published.glob("served/v2/library/busybox/manifests/sha256:*")
        settings = f"""
            root {self.published}/served; ssl_protocols TLSv1.3;
            ssl_certificate {self.published}/tls.pem; ssl_certificate_key {self.published}/tls.key;
            server {{
                listen 80; listen 443 ssl http2;
                rewrite ^/metalink$ /$arg_repo/$arg_content;
                location = /token {{ return 200 '{{"token":"anonymous","expires_in":300}}'; }}
            }}
            server {{
                listen 80; listen 443 ssl http2; server_name {REGISTRY};
                add_header WWW-Authenticate 'Bearer realm="https://{TOKEN_SERVER}/token",service="registry"' always;
                set $login $https$http_authorization;
                if ($login = on) {{ return 401; }}
                location = /v2/ {{ return 200; }}
                location ~ /manifests/ {{
                    default_type application/vnd.oci.image.manifest.v1+json;
                    add_header Docker-Content-Digest {manifest.name};
                }}
            }}"""
        return start_nginx("mirror", "internet", 80, self.logs, settings)

    def start_plain_caches(self) -> str:
        """Starts an nginx that serves /SCHEME/HOST/PATH and the registry, and returns its address."""
        settings = """
            proxy_cache_path files keys_zone=files:4m inactive=1d; proxy_cache files; proxy_cache_revalidate on;
            proxy_cache_key $server_port$request_uri; proxy_ssl_protocols TLSv1.3; proxy_http_version 1.1;
            proxy_set_header Connection ""; proxy_set_header Host $mirror;"""
        settings += f'map $uri $mirror {{ "~^/https?/([^/]+)" $1; default {REGISTRY}; }}'
        for host in MIRROR, VENDOR, REGISTRY:
            for scheme, port in ("http", 80), ("https", 443):
                settings += f"upstream {scheme}-{host} {{ server {ADDRESSES[host]}:{port}; keepalive 16; }}"

        def server(port: int, target: str) -> str:
            return f"""server {{
                listen {port};
                if ($uri ~ ^/(https?)/([^/]+)(/.*)) {{ set $target $1://$1-$2$3; }}
                location / {{ proxy_pass {target}; proxy_cache_valid 200 1d; }}
                location ~ InRelease|repomd|[.]db|latest {{ proxy_pass {target}; proxy_cache_valid 200 1s; }}
            }}"""

        for scheme, (port, registry_port) in ("https", SOUND_PORTS), ("http", BARE_PORTS):
            settings += server(port, "$target") + server(registry_port, f"{scheme}://{scheme}-{REGISTRY}")
        cache = self.network.add_host("plain", 1000)
        start_nginx("plain", cache.name, PORT, self.logs, settings)
        return cache.address

    def publish_update(self) -> None:
        """Replaces `updates`, and lets a night pass for the node's copies of the metalinks."""
        served = self.published / "served"
        shutil.rmtree(served / "updates")
        (served / "today").rename(served / "updates")
        self.node.stop()
        self.node_machine.require("find /var/lib/imirror -path '*/metalinks/*' -type f -exec touch -d yesterday {} +")
        self.node.start()

    def close_mirror_connections(self) -> None:
        self.mirror.stop()
        self.mirror.start()

    def mirror_log(self) -> list[str]:
        return (self.logs / "mirror-access.log").read_text().splitlines()


def metalink_url(repository: str, content: str) -> str:
    return f"https://{LIST_SERVER}/metalink?repo={repository}&content={content}"
