"""A machine of the site: a network namespace, and an overlay of this machine's root whose changes stay in memory."""

import hashlib
import subprocess
import time
from pathlib import Path

from generator import WIRELESS
from network import ROUTER, Host, enter

# A run mounts its own tmpfs on /run.
SCRATCH = Path("/run/site")
BINARY = "/usr/local/libexec/imirror/imirror"

# The empty file systems hide the settings and the state of this machine's package managers.
MOUNTS = """mkdir upper work merged
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay merged
cd merged
mount --rbind /dev dev
mount -t proc proc proc
for directory in run tmp etc/apt etc/yum.repos.d var; do
  mkdir -p "$directory"
  mount -t tmpfs -o mode=755 tmpfs "$directory"
done
mkdir -p var/tmp var/log/apt var/lib/apt/lists/partial var/cache/apt/archives/partial \
  etc/apt/apt.conf.d etc/apt/preferences.d etc/apt/sources.list.d etc/apt/trusted.gpg.d
chmod 1777 tmp var/tmp"""


class Machine:
    def __init__(self, host: Host, logs: Path, system: Path = Path("/")) -> None:
        self.host, self.root, self.log = host, SCRATCH / host.name / "merged", logs / f"{host.name}.log"
        self.root.parent.mkdir(parents=True)
        mounts = MOUNTS.replace("lowerdir=/,", f"lowerdir={system},")
        subprocess.run(["sh", "-ec", mounts], cwd=self.root.parent, check=True)
        self.write("/etc/hosts", "127.0.0.1 localhost\n")
        self.write("/etc/resolv.conf", f"nameserver {ROUTER}\n")
        self.write("/etc/environment", "")
        self.write("/etc/machine-id", hashlib.sha256(host.name.encode()).hexdigest()[:32] + "\n")
        if host.link == WIRELESS:
            self.write("/sys/class/net/eth0/uevent", "DEVTYPE=wlan\nINTERFACE=eth0\n")
            for name in "wireless", "phy80211":
                self.path(f"/sys/class/net/eth0/{name}").mkdir()
        else:
            self.write("/sys/class/net/eth0/speed", f"{host.link}\n")

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def write(self, path: str, text: str) -> None:
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)  # A symbolic link could lead out of the overlay.
        file.write_text(text)

    def mount(self, source: Path, path: str, options: str) -> None:
        """Makes a file from outside the overlay available in the machine."""
        self.write(path, "")
        subprocess.run(["mount", "--bind", "-o", options, source, self.path(path)], check=True)

    def install(self, binary: Path) -> None:
        """Mounts the binary where the setup script would put it, which saves a copy for each machine."""
        self.mount(binary, BINARY, "ro")
        link = self.path("/usr/local/lib/imirror/imirror")
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to("../../libexec/imirror/imirror")

    def command(self, script: str) -> list[str]:
        environment = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/tmp", "LC_ALL=C.UTF-8"]
        return [*enter(self.host.name), "chroot", str(self.root), *environment, "sh", "-ec", script]

    def run(self, script: str, timeout: float = 300) -> int:
        """Runs a script, logs its output and returns its exit status. The timeout acts like Ctrl-C."""
        with self.log.open("a") as log:
            print(f"{time.time():.3f} $ {script}", file=log, flush=True)
            command = ["timeout", "--signal=INT", "--kill-after=2", str(timeout), *self.command(script)]
            status = subprocess.call(command, stdout=log, stderr=log)
            print(f"{time.time():.3f} exit status {status}\n", file=log)
        return status

    def require(self, script: str) -> None:
        if self.run(script):
            raise RuntimeError(f"a command failed during the setup; see {self.log.name}")
