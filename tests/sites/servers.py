"""The daemons of a run: mirrors, the plain cache and nodes."""

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from machine import BINARY, SCRATCH, Machine
from mirrors import ADDRESSES
from network import enter

PORT, PARENT_PORT = 3142, 3128


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline, pause = time.monotonic() + 120, 0.03
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(pause)
        pause = min(0.5, pause * 1.5)


class Daemon:
    def __init__(self, command: list[str], namespace: str, port: int, log: Path) -> None:
        self.command, self.namespace, self.port, self.log = command, namespace, port, log
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        wait_until(f"{self.log.stem} listens", self.is_listening)

    def stop(self) -> None:
        self.require_running()
        self.process.terminate()
        self.process.wait(120)

    def require_running(self) -> None:
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.log.stem} has exited; see {self.log.name}")

    def is_listening(self) -> bool:
        self.require_running()
        return bool(subprocess.check_output([*enter(self.namespace), "ss", "-Htln", f"sport = {self.port}"]))


def start_nginx(name: str, namespace: str, port: int, logs: Path, settings: str, has_master: bool = False) -> Daemon:
    directory = SCRATCH / f"nginx-{name}"
    directory.mkdir(parents=True, exist_ok=True)
    temporary = " ".join(
        f"{kind}_temp_path temporary;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (directory / "nginx.conf").write_text(f"""
        user root; daemon off; master_process {"on" if has_master else "off"}; pid pid;
        events {{ worker_connections 1000; }}
        http {{
            log_format timed '$msec $remote_addr $connection $status $body_bytes_sent $request_time $host $uri $http_range';
            access_log "{logs}/{name}-access.log" timed;
            sendfile on; default_type application/octet-stream; {temporary}
            {settings}
        }}""")
    command = [*enter(namespace), "nginx", "-e", "stderr", "-p", str(directory), "-c", "nginx.conf"]
    return Daemon(command, namespace, port, logs / f"{name}.log")


def restart_nginx(daemon: Daemon) -> None:
    """Lets running requests finish for five seconds, as Debian's service does."""
    daemon.process.send_signal(signal.SIGQUIT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        daemon.process.wait(5)
    daemon.process.terminate()
    daemon.process.wait(120)
    daemon.start()


def start_web_server(name: str, port: int, root: Path, logs: Path) -> Daemon:
    return start_nginx(name, "internet", port, logs, f'server {{ listen {port}; root "{root}"; }}')


def start_plain_cache(machine: Machine, size: int, logs: Path) -> Daemon:
    """Starts an nginx that downloads each immutable file once for all mirrors, and revalidates the other files."""
    upstreams = "".join(f"upstream {name} {{ server {address}; keepalive 16; }}" for name, address in ADDRESSES.items())
    # The cache loader is stalled, because a minute after the start it would mark the old files as recently used.
    settings = f"""{upstreams}
        proxy_cache_path files keys_zone=files:4m max_size={size} inactive=30d use_temp_path=off
            loader_files=1 loader_sleep=1d;
        proxy_cache files; proxy_cache_revalidate on; proxy_force_ranges on;
        proxy_cache_lock on; proxy_cache_lock_timeout 300s; proxy_cache_lock_age 300s;
        proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffers 8 64k;
        server {{
            listen {PORT};
            location / {{ proxy_pass http://$host; proxy_cache_valid 200 1s; }}
            location ~ /pool/|/by-hash/|diff/T-|-primary {{
                proxy_pass http://$host; proxy_cache_valid 200 30d; proxy_cache_key $uri;
            }}
        }}"""
    # Only a master process starts the cache manager, which enforces the size.
    return start_nginx("plain", machine.host.name, PORT, logs, settings, has_master=True)


def start_parent_proxy(machine: Machine, logs: Path) -> Daemon:
    """Starts a Squid that caches nothing."""
    machine.write(
        "/run/squid.conf",
        f"http_port {PARENT_PORT}\nhttp_access allow all\ncache deny all\npid_filename none\npinger_enable off\n"
        "max_filedescriptors 1024\nvisible_hostname parent\naccess_log none\ncache_log /tmp/log\nnetdb_filename none\n",
    )
    # Squids that run side by side must not share their shared memory.
    command = machine.command("mount -t tmpfs tmpfs /dev/shm; exec squid -Nf /run/squid.conf")
    return Daemon(command, machine.host.name, PARENT_PORT, logs / "squid.log")


def start_node(machine: Machine, role: str, size: int, token: str, proxy: str | None, logs: Path) -> Daemon:
    name = machine.host.name
    settings = f'name = "{name}"\nrole = "{role}"\ncache_size = "{size}B"\nsite.token = "{token}"\n'
    settings += 'clients.web_ui = ["127.0.0.1"]\n'
    machine.write("/run/imirror.toml", settings + (f'upstream.proxy = "http://{proxy}"\n' if proxy else ""))
    access_log = logs / f"{name}-access.log"
    access_log.touch()
    machine.mount(access_log, "/var/lib/imirror/access.log", "rw")
    command = machine.command(f"exec {BINARY} run --config /run/imirror.toml")
    return Daemon(command, name, PORT, logs / f"{name}-node.log")


def node_status(machine: Machine) -> str:
    return subprocess.check_output(machine.command(f"curl -fsS -m 60 http://127.0.0.1:{PORT}/-/api/status"), text=True)


def wait_for_peers(machines: list[Machine]) -> None:
    def knows_all(machine: Machine) -> bool:
        nodes = json.loads(node_status(machine))["site"]["nodes"]
        return sum(node["state"] == "alive" for node in nodes) == len(machines)

    if len(machines) > 1:
        wait_until("the nodes have found each other", lambda: all(map(knows_all, machines)))
