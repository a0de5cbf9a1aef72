//! A disposable container for tests. It runs its own systemd on an overlay of this machine's or another root file
//! system, and uses the network of a host in a [`crate::netns::Lan`]. Changes inside are not visible outside. Requires
//! root.
//!
//! A supervising shell process removes the container when its standard input closes, so nothing is left behind even if
//! the test is killed.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::netns::Host;
use crate::node::imirror_binary;
use crate::wait::poll_until;

/// The path of the binary under test in every test machine. Downloading and verifying the large debug binary takes
/// seconds, so a test that is not about that download passes this path to the setup script's `--binary`.
pub const LOCAL_BINARY: &str = "/run/binary-under-test";

/// The script that sets up and holds the container. `$1` is the test's directory, `$2` the network namespace, `$3` the
/// host name and `$4` the root file system. `$5` is empty, or a directory that is mounted at its own path. The file
/// `$6` is mounted at `$7`.
///
/// The script removes anything that could interfere with a package test: state from an earlier node, the policy against
/// starting services, the exclusion and indexing of manual pages, and systemd timers. Because the kernel is shared,
/// `/proc/sys` is read-only, except for two stand-in files that packages write to.
const NAMESPACE_HOLDER_SCRIPT: &str = r#"
box=$1/box root=$1/box/root
mkdir "$box"
mount -t tmpfs -o mode=755 tmpfs "$box"
mkdir "$box/upper" "$box/work" "$root" "$box/groups"
mount -t overlay -o "lowerdir=$4,upperdir=$box/upper,workdir=$box/work" overlay "$root"
for folder in dev etc mnt proc run sys tmp var/tmp; do mkdir -p "$root/$folder"; done
mount -t tmpfs tmpfs "$root/run"
mount -t tmpfs -o mode=1777 tmpfs "$root/tmp"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir "$root/dev/pts" "$root/dev/shm"
for device in null zero full random urandom tty; do
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
touch "$root$7"
mount --bind -o ro "$6" "$root$7"
mount --bind "$1/shared" "$root/mnt"
[ -z "$5" ] || { mkdir -p "$root$5"; mount --bind -o ro "$5" "$root$5"; }
rm -f "$root/usr/sbin/policy-rc.d" "$root/var/lib/man-db/auto-update"
mount -t tmpfs -o mode=1777 tmpfs "$root/var/tmp"
rm -rf "$root/var/lib/imirror" "$root/var/cache/imirror"
grep -ls path-exclude "$root"/etc/dpkg/dpkg.cfg.d/* | xargs -r rm
echo "$3" > "$root/etc/hostname"
# rpm looks its machine up, and no name server answers there.
echo "127.0.1.1 $3" >> "$root/etc/hosts"
echo > "$root/etc/fstab"
mkdir -p "$root/etc/systemd/system"
ln -sf /dev/null "$root/etc/systemd/system/timers.target"
printf '[Unit]\nRequires=basic.target\nAfter=basic.target\nAllowIsolate=yes\n' > "$root/etc/systemd/system/box.target"
echo 1 > "$root/tmp/rmem_max"
echo 1 > "$root/tmp/wmem_max"
mount -t cgroup2 cgroup2 "$box/groups"
group=$box/groups/imirror-test-$$
mkdir "$group"
(
  echo 0 > "$group/cgroup.procs"
  exec nsenter --net="$2" unshare --pid --fork --kill-child --cgroup --ipc --uts --mount sh -ec "$INIT" sh "$root"
) &
cat > /dev/null
kill -KILL $! || true
for _ in $(seq 100); do
  find "$group" -depth -type d -exec rmdir {} \; 2> /dev/null || true
  [ -d "$group" ] || break
  sleep 0.05
done"#;

/// The script of the container's first process. It prints its PID as seen from outside, and then starts systemd.
const INIT_SCRIPT: &str = r#"
read -r number _ < /proc/self/stat
mount -t proc proc "$1/proc"
mount --bind "$1/proc/sys" "$1/proc/sys"
mount -o remount,bind,ro "$1/proc/sys"
for file in rmem_max wmem_max; do mount --bind "$1/tmp/$file" "$1/proc/sys/net/core/$file"; done
mount -t sysfs sysfs "$1/sys"
mount -t cgroup2 cgroup2 "$1/sys/fs/cgroup"
mkdir "$1/.outside"
cd "$1"
pivot_root . .outside
umount -l .outside
rmdir .outside
echo "$number"
exec env -i container=imirror-test PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=box.target --show-status=no > /dev/null 2>&1"#;

/// A running container, which is stopped and removed when dropped.
pub struct Machine {
    holder: Child,
    /// The PID of the container's first process, as seen from outside.
    init_pid: String,
    dir: TempDir,
    /// The root file system from which the container was started.
    root: PathBuf,
    host: Host,
}

impl Machine {
    /// Starts a container from this machine's root file system, and waits until it can start services.
    pub fn start(host: &Host, name: &str) -> Self {
        Self::start_from_root_filesystem(Path::new("/"), host, name)
    }

    /// Starts a container from the root file system `root`, which must have a shell and systemd.
    pub fn start_from_root_filesystem(root: &Path, host: &Host, name: &str) -> Self {
        Self::start_with_directory(root, Path::new(""), host, name)
    }

    /// Starts a container from the root file system `root`, and mounts this machine's `directory` in it, read-only and
    /// at the same path.
    pub fn start_with_directory(root: &Path, directory: &Path, host: &Host, name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("shared")).unwrap();
        let mut holder = Command::new("unshare")
            .args(["--mount", "--propagation", "private", "sh", "-ec", NAMESPACE_HOLDER_SCRIPT, "sh"])
            .args([dir.path(), host.namespace()])
            .args([Path::new(name), root, directory, &imirror_binary(), Path::new(LOCAL_BINARY)])
            .env("INIT", INIT_SCRIPT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare is installed");
        let mut init_pid = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut init_pid).unwrap();
        let machine = Self { holder, init_pid: init_pid.trim().to_owned(), dir, root: root.into(), host: host.clone() };
        assert!(!machine.init_pid.is_empty(), "the test machine did not start");
        machine.wait_for("it is up", || machine.shell_succeeds("systemctl --quiet is-active box.target"));
        machine
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Returns the directory that is mounted at `/mnt` in the container.
    pub fn shared_dir(&self) -> PathBuf {
        self.dir.path().join("shared")
    }

    /// Translates a path in the container into one that this process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        Path::new("/proc").join(&self.init_pid).join("root").join(path.trim_start_matches('/'))
    }

    /// Returns the paths that exist either in the container or in the root file system from which it was started, but
    /// not in both. Only directories in the overlay's upper layer can differ, so no others are read.
    pub fn added_and_removed_paths(&self) -> Vec<String> {
        let entries = |directory: PathBuf| std::fs::read_dir(directory).into_iter().flatten().flatten();
        let names = |directory| entries(directory).map(|entry| entry.file_name()).collect::<BTreeSet<_>>();
        let upper = PathBuf::from(format!("/proc/{}/root{}/box/upper", self.holder.id(), self.dir.path().display()));
        assert!(upper.is_dir(), "{upper:?}");
        let mut paths = Vec::new();
        let mut directories = vec![PathBuf::new()];
        while let Some(directory) = directories.pop() {
            let current = names(self.path("/").join(&directory));
            let original = names(self.root.join(&directory));
            let differences = current.symmetric_difference(&original);
            paths.extend(differences.map(|name| format!("/{}", directory.join(name).display())));
            let children = entries(upper.join(&directory)).filter(|entry| entry.file_type().unwrap().is_dir());
            directories.extend(children.map(|entry| directory.join(entry.file_name())));
        }
        paths
    }

    /// Returns a command that runs a shell line in the container as root, in `/mnt`, answering yes to every prompt.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--pid", "--ipc", "--uts", "--net", "--target", &self.init_pid, "--"]);
        command.args([
            "env",
            "-i",
            "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
            "LC_ALL=C.UTF-8",
            "DEBIAN_FRONTEND=noninteractive",
        ]);
        command.args(["sh", "-ec", "cd /mnt; yes 2> /dev/null | sh -ec \"$1\"", "sh", line]);
        command
    }

    pub fn shell_succeeds(&self, line: &str) -> bool {
        self.command(line).output().unwrap().status.success()
    }

    /// Runs a shell line in the container and returns its output. Panics if it fails.
    pub fn shell(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{line}\n{stdout}{}", String::from_utf8_lossy(&output.stderr));
        stdout
    }

    /// Waits until `condition` returns true. Panics after 60 seconds.
    pub fn wait_for(&self, description: &str, condition: impl Fn() -> bool) {
        assert!(poll_until(Duration::from_secs(60), condition), "timed out waiting until {description}");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let output = self.command("journalctl --no-pager --lines 100 2>&1").output().map(|output| output.stdout);
            eprintln!("--- the journal ---\n{}", String::from_utf8_lossy(&output.unwrap_or_default()));
        }
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}
