//! Tests the deb and rpm packages on temporary machines with systemd and the distribution's tools. The commands in
//! the manual are used to install, start, upgrade, join, remove and purge.

mod client;
mod container;
mod files;
mod release;

use imirror_tests::node::imirror_binary;
use imirror_tests::packaging::documented_commands;

use super::package_fixture::{PackageFixture, debian_family, fedora_family};

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn deb_package_works_from_installation_to_removal() {
    PackageFixture::new(debian_family()).check_install_upgrade_and_removal();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn deb_restarts_an_installed_node_and_upgrades_when_chown_fails() {
    let fixture = PackageFixture::new(debian_family());
    std::fs::copy(imirror_binary(), fixture.machine.shared_dir().join("imirror")).unwrap();
    fixture.machine.shell("./imirror install");
    let pid = || fixture.machine.shell("systemctl show -P MainPID imirror");
    let pid_before_package = pid();
    fixture.install("0.1.0", "");
    assert_ne!(pid(), pid_before_package, "the replaced binary is still running");
    fixture.machine.shell("dpkg --listfiles imirror | grep -x /usr/share/doc/imirror/changelog.gz");
    // chown fails if the running node evicts a file that chown has already listed.
    fixture.machine.shell(
        "mkdir failing; ln -s /bin/false failing/chown
         PATH=/mnt/failing:$PATH dpkg --install imirror_*.deb",
    );
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn installed_node_is_reachable_through_firewalls() {
    let fixture = PackageFixture::new(debian_family());
    fixture.install("0.1.0", "");
    // The node joins without `--node`, so that the test also proves that the firewall lets mDNS through.
    fixture.join("");
    fixture.assert_reachable_through_firewalls();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn rpm_package_works_from_installation_to_removal() {
    let fixture = PackageFixture::new(fedora_family());
    fixture.check_install_upgrade_and_removal();
    // Repeat the installation with the alternative package manager that the documentation names, and with a different
    // cache directory. That package manager cannot see the packages in Debian's database.
    let other = fixture.family.install[0].split_once("# or: ").unwrap().1;
    fixture.machine.shell(&format!(
        "rpm --erase this-machine
         mkdir others && cp /tmp/build/RPMS/noarch/this-machine-1-1.noarch.rpm others
         zypper addrepo --no-gpgcheck dir:/mnt/others others
         {other}
         systemctl enable --now imirror"
    ));
    documented_commands::<1>("Move the cache to another disk")
        .iter()
        .for_each(|line| drop(fixture.machine.shell(line)));
    fixture.status();
    assert!(fixture.machine.path("/srv/imirror/index.redb").exists());
    // Simulate a cache disk that is not mounted.
    fixture.machine.shell("systemctl stop imirror; mv /srv/imirror /srv/elsewhere");
    assert!(!fixture.machine.shell_succeeds("systemctl start imirror"));
    fixture.machine.wait_for("the node explains why", || {
        fixture.machine.shell("journalctl -u imirror").contains("is not mounted")
    });
}
