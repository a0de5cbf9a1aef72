"""The hosts on the internet, and the nginx settings with which they serve a day's files."""

from pathlib import Path

from generator import Site

SLOW_MIRROR = "slow.example.org"
# The values of `Site.mirrors` select one of the first two. Only metalinks list all of them.
MIRRORS = ["mirror.example.org", SLOW_MIRROR, *(f"mirror{number}.example.org" for number in range(2, 6))]
BAD_MIRRORS = {"lagging": "lagging.example.org", "silent": "silent.example.org"}
ARCHIVE, LIST_SERVER = "archive.example.org", "metalink.example.org"

HOSTS = [*MIRRORS, *BAD_MIRRORS.values(), ARCHIVE, LIST_SERVER]
ADDRESSES = {host: f"198.51.100.{number}" for number, host in enumerate(HOSTS, 101)}


def redirector(host: str) -> str:
    """Returns the name under which a mirror responds with redirects. It has the mirror's address, and so its rate."""
    return f"download.{host}"


def scheme(site: Site) -> str:
    return "https" if site.https else "http"


def mirror_host(site: Site, mirror: str) -> str:
    """Returns the name by which sources and metalinks refer to a mirror."""
    return mirror if site.redirects == "none" else redirector(mirror)


def mirror_settings(site: Site, repository: Path, day: int) -> str:
    def server(name: str, host: str, rules: str = "") -> str:
        root = repository / f"day{max(0, day - 1) if host == BAD_MIRRORS['lagging'] else day}"
        tls = f"listen 443 ssl {'http2' if site.http2 else ''};" if site.https else ""
        return f'server {{ server_name {name}; listen 80; {tls} root "{root}"; {rules} }}\n'

    settings = ""
    if site.https:
        settings += f'ssl_certificate "{repository}/tls.pem"; ssl_certificate_key "{repository}/tls.key";'
        settings += "ssl_protocols TLSv1.2 TLSv1.3;\n"
    for host in HOSTS:
        target = f"$scheme://{host}$uri"
        rules = {
            "none": "",
            "packages": f"location ~ /pool/ {{ return 302 {target}?Expires=$msec&Signature=$request_id; }}",
            "all": f"return 302 {target};",
        }
        if host == LIST_SERVER:
            lookup = "try_files /linux/lists/$arg_repo-$arg_protocol-$remote_addr =404;"
            settings += server(host, host, f"add_header Cache-Control no-cache; {lookup}")
        else:
            settings += server(host, host) + server(redirector(host), host, rules[site.redirects])
    return f"server_names_hash_bucket_size 128; {settings}"
