//! What the end-to-end tests need from the machine that runs them. A test whose requirement is not met is left out; see
//! [`imirror_requirements`].

use std::path::Path;
use std::process::Command;

pub use imirror_requirements::{command_succeeds, require, require_download, require_programs};
pub use imirror_requirements::{require_root, require_user_namespaces};

/// The programs that tests run in shell scripts or in test machines, and that not every Linux system has.
/// `tests/install-dependencies` installs them.
const OPTIONAL_PROGRAMS: &str = "apt-ftparchive apt-get bsdtar busybox createrepo_c curl dnf dpkg dpkg-deb \
    dpkg-scanpackages flatpak gpg gpgv ostree pacman podman readelf rpm rpmbuild sqv strip systemctl systemd-analyze \
    systemd-sysusers systemd-tmpfiles zypper";

/// Requires the optional programs that `command` names, also in a shell script among its arguments.
pub fn require_programs_of(command: &Command) {
    let words = std::iter::once(command.get_program()).chain(command.get_args()).filter_map(|word| word.to_str());
    for word in words.flat_map(|text| text.split(|c: char| c.is_whitespace() || "();|".contains(c))) {
        if OPTIONAL_PROGRAMS.split(' ').any(|program| program == word) {
            require_programs(&[word]);
        }
    }
}

/// Requires what a test machine needs. A test machine is an overlay of this machine's root file system, and the tests
/// expect Debian's builds of the package managers in it.
pub fn require_debian_with_all_programs() {
    require_root();
    require(Path::new("/etc/debian_version").exists(), "Debian");
    require_programs(&Vec::from_iter(OPTIONAL_PROGRAMS.split(' ')));
}

/// Requires what it takes to mount an ext4 disk image.
pub fn require_loop_devices() {
    require_root();
    require(Path::new("/dev/loop-control").exists(), "loop devices");
    require_programs(&["mkfs.ext4"]);
}

/// Returns a wrapper command that makes a program subject to file permissions, even if the tests run as root.
pub fn without_capabilities() -> &'static [&'static str] {
    if !rustix::process::getuid().is_root() {
        return &["env"];
    }
    require_programs(&["setpriv"]);
    &["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
}
