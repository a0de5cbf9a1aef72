//! A client machine for the setup command and the package managers. It is a chroot, which starts faster than a
//! [`crate::machine::Machine`], but has no systemd and no network of its own. Requires root.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::machine::LOCAL_BINARY;
use crate::namespace::Namespace;
use crate::node::imirror_binary;
use crate::run_command;

/// The distribution that provides a client's programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientDistribution {
    /// This machine's distribution, with dnf 4.
    Stable,
    /// Debian testing, with dnf5. `tests/install-dependencies` creates this system.
    Today,
}

impl ClientDistribution {
    pub const BOTH: [Self; 2] = [Self::Stable, Self::Today];

    pub fn root(self) -> PathBuf {
        if self == Self::Stable {
            return "/".into();
        }
        Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("todays-system")
    }
}

/// Returns the root file system with podman, Docker and skopeo, which `tests/install-dependencies` creates.
pub fn build_host_root() -> PathBuf {
    ClientDistribution::Today.root().with_file_name("build-host")
}

pub const SETUP: &str = "/usr/local/sbin/imirror-setup";

/// A chroot that acts as a client machine with unconfigured package managers. All writes go to a tmpfs overlay.
pub struct ClientMachine {
    namespace: Namespace,
    dir: TempDir,
}

impl ClientMachine {
    /// Creates a system with this machine's programs and the given files.
    pub fn with_files(files: &[(&str, String)]) -> Self {
        Self::with_distribution(ClientDistribution::Stable, files)
    }

    pub fn with_distribution(system: ClientDistribution, files: &[(&str, String)]) -> Self {
        let machine = Self { namespace: Namespace::new(), dir: TempDir::new().unwrap() };
        let mount = format!(
            "mount -t tmpfs tmpfs \"$1\"; cd \"$1\"; mkdir upper work all
            mount -t overlay overlay -o 'lowerdir={},upperdir=upper,workdir=work' all
            mount --rbind /dev all/dev; mount -t proc proc all/proc
            touch all{LOCAL_BINARY}; mount --bind -o ro '{}' all{LOCAL_BINARY}",
            system.root().display(),
            imirror_binary().display()
        );
        machine.namespace.shell(&mount, machine.dir.path());
        // dnf would parse every file in `/etc/ssl/certs` for each HTTPS connection, so only the bundle stays.
        machine.sh(
            "rm -rf /etc/apt/* /etc/yum.repos.d /etc/dnf/vars /etc/zypp /etc/sysconfig/proxy /etc/pacman* /etc/apk /etc/profile.d /var/lib/apt/lists
             rm -rf /etc/containers /usr/bin/containerd /usr/*bin/dockerd /var/lib/flatpak /etc/ostree /etc/ssl/certs/*.pem /etc/ssl/certs/*.[0-9]
             mkdir -p /etc/apt/apt.conf.d /etc/apt/preferences.d /etc/dnf /etc/zypp /etc/profile.d /var/lib/pacman/local /var/cache/pacman/pkg
             : >/etc/dnf/dnf.conf; : >/var/lib/dpkg/status; [ -e /etc/mtab ] || ln -s /proc/self/mounts /etc/mtab
             echo 'hosts: files' >/etc/nsswitch.conf
             [ -e /usr/bin/dnf ] || ln -s dnf5 /usr/bin/dnf",
        );
        for (path, text) in files {
            let path = machine.path(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        machine
    }

    /// Runs a shell script in the system and returns its output.
    pub fn sh(&self, lines: &str) -> String {
        let mut command = self.namespace.command("chroot");
        run_command(command.arg(self.dir.path().join("all")).args(["sh", "-ec", lines]))
    }

    /// Translates a path in the system to one that the test process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        self.namespace.path(&self.dir.path().join("all").join(path.trim_start_matches('/')))
    }

    /// Returns the names, permissions and contents of all files that setup can change.
    pub fn configuration_snapshot(&self) -> String {
        let paths = "/etc/apt /etc/yum.repos.d /etc/dnf /etc/zypp /etc/sysconfig /etc/pacman* /etc/apk /etc/profile.d /usr/local/*bin /usr/local/lib/imirror \
                      /usr/lib/zypp /usr/sbin/apk";
        // Hashing large programs would take seconds, so their size and modification time stand for their content.
        let contents = "\\( -size +1024k -printf '%p %s %T@\\n' -o -exec sha256sum {} + \\)";
        self.sh(&format!("find {paths} ! -type d -printf '%p %M\\n' {contents} 2>/dev/null | sort"))
    }
}

// Each of the following shell scripts downloads the test package with an empty client cache, and prints its SHA-256.
pub const APT_DOWNLOAD_SCRIPT: &str =
    "rm -rf /var/lib/apt/lists /var/cache/apt; mkdir -p /var/lib/apt/lists/partial /var/cache/apt/archives/partial
    apt-get -q update; cd /var/cache/apt; apt-get -q download imirror-hello; sha256sum *.deb";

pub const DNF_DOWNLOAD_SCRIPT: &str = "rm -rf /var/cache/dnf /got
    dnf -y --releasever=1 --nogpgcheck install --downloadonly --destdir=/got imirror-hello; sha256sum /got/*";

pub const PACMAN_DOWNLOAD_SCRIPT: &str = "rm -rf /var/lib/pacman/sync /var/cache/pacman/pkg/*
    pacman -Syw --noconfirm --noprogressbar imirror-hello; sha256sum /var/cache/pacman/pkg/*";

pub const ZYPPER_DOWNLOAD_SCRIPT: &str = "rm -rf /var/cache/zypp
    zypper --non-interactive --no-gpg-checks --releasever=1 install --download-only --no-recommends imirror-hello
    find /var/cache/zypp -name 'imirror-hello*.rpm' -exec sha256sum {} +";

pub const APT_SETTINGS: (&str, &str) = (
    "/etc/apt/apt.conf.d/10test",
    "APT::Architecture \"amd64\"; APT::Sandbox::User \"root\"; Acquire::Languages \"none\";\n",
);

/// A fake apk that supports `update`, `add NAME…`, `fetch NAME` and `del NAME`. It downloads from repositories whose
/// index is cached under the digest of their URL, and skips installed packages. Like the real apk, `fetch` works with a
/// read-only cache, and fails if no index is cached.
pub const FAKE_APK_SCRIPT: &str = r#"#!/bin/sh
case $1 in
  --version) echo 'apk-tools 2.14.9, compiled for x86_64.'; exit ;;
  --print-arch) echo x86_64; exit ;;
  --repositories-file) file=$2; shift 2 ;;
esac
export http_proxy="${HTTP_PROXY:-$http_proxy}" no_proxy="${NO_PROXY-$no_proxy}"
cache=/var/cache/apk errors=0; mkdir -p $cache /lib/apk/db
[ "$1" != del ] || exec rm /lib/apk/db/$2
for url in $(grep -v '^#' "${file:-/etc/apk/repositories}"); do
  index=$cache/APKINDEX.$(printf %s "$url/x86_64/APKINDEX.tar.gz" | sha1sum | cut -c 1-8).tar.gz
  [ "$1" != update ] || curl -fsSL -A libfetch/2.0 -o "$index" "$url/x86_64/APKINDEX.tar.gz" || errors=$((errors + 1))
  [ -e "$index" ] || { echo "WARNING: opening from cache $url: No such file or directory"; continue; }
  [ "$1" != fetch ] || exec curl -fsSLO -A libfetch/2.0 "$url/x86_64/$2-1.0-r0.apk"
  [ "$1" != add ] || for package; do
    case $package in add | -*) continue ;; esac
    [ ! -e /lib/apk/db/$package ] || continue
    if curl -fsSL -A libfetch/2.0 -o /lib/apk/db/$package "$url/x86_64/$package-1.0-r0.apk"; then echo "Installing $package"; else errors=$((errors + 1)); fi
  done
done
[ "$1" != fetch ] || { echo "$2: unable to select package"; exit 1; }
exit $errors
"#;
