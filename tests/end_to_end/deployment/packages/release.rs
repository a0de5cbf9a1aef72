//! Tests `deploy/release` with a throw-away key: its checks, its packages, and its repositories with apt, dnf and zypper.

use std::path::Path;
use std::process::Command;

use imirror_tests::node::imirror_binary;
use imirror_tests::origin::Page;
use imirror_tests::run_command;
use imirror_tests::signing_key::SigningKey;
use imirror_tests::source_tree::source_tree_path;
use tempfile::TempDir;

use crate::deployment::package_fixture::{
    DistributionFamily, PackageFixture, assert_third_party_licences, debian_family, fedora_family,
};
use crate::deployment::publisher::{EXAMPLE_URL, MAINTAINER, Publisher};

/// Installs a release with the commands under `heading`, and then upgrades to the next release with `upgrade`. Before
/// that, the upgrade must fail while the next release's top-level metadata, the file `signed`, is forged.
fn check_install_and_upgrade(
    family: DistributionFamily,
    heading: &str,
    upgrade: &str,
    signed: &str,
) -> (PackageFixture, Publisher) {
    let fixture = PackageFixture::new(family);
    let machine = &fixture.machine;
    let publisher = Publisher::new(fixture.origin.url("/dist"));
    publisher.publish(&fixture.origin, &["--version", "1.0.0"]);
    // Without a terminal, dnf imports a key only with `assumeyes`.
    machine.shell("rm -f /etc/apt/sources.list; mkdir -p /etc/yum.repos.d; echo assumeyes=1 >> /etc/dnf/dnf.conf");
    publisher.documented_commands::<3>(heading).iter().for_each(|line| drop(machine.shell(line)));
    assert_eq!(machine.shell(fixture.family.version), "1.0.0-1");
    let identity = fixture.status()["node"]["id"].clone();

    publisher.publish(&fixture.origin, &["--version", "1.0.1"]);
    let genuine = std::fs::read_to_string(publisher.dist().join(signed)).unwrap();
    let forged = genuine.replace("Label: imirror", "Label: forgery").replace("<revision>", "<revision>1");
    fixture.origin.put(&format!("/dist/{signed}"), Page::new(forged.into_bytes()).without_validators());
    let output = machine.shell(&format!("exec 2>&1; ({upgrade}) || true"));
    assert!(output.contains("signature"), "{output}");
    assert_eq!(machine.shell(fixture.family.version), "1.0.0-1");

    fixture.origin.put(&format!("/dist/{signed}"), Page::new(genuine.into_bytes()).without_validators());
    machine.shell(upgrade);
    assert_eq!(machine.shell(fixture.family.version), "1.0.1-1");
    assert_eq!(fixture.status()["node"]["id"], identity);
    (fixture, publisher)
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_installs_and_upgrades_from_the_signed_repository() {
    let upgrade = "apt-get update && apt-get install imirror";
    let (fixture, publisher) =
        check_install_and_upgrade(debian_family(), "Debian, Ubuntu", upgrade, "dists/stable/InRelease");
    let fields = fixture.machine.shell("dpkg-query -W -f '${Maintainer} ${Homepage}' imirror");
    assert_eq!(fields, format!("{MAINTAINER} {}/manual/", publisher.url));
    // The earlier release stays available for a rollback.
    assert!(fixture.machine.shell("apt-cache madison imirror").contains("1.0.0-1"));

    let assert_refused = |command: &mut Command, expected: &str| {
        let output = command.output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains(expected), "{message}");
    };
    for version in ["1.0.1", "1.0.1~rc1"] {
        let options = ["--glibc", "2.34", "--version", version];
        assert_refused(publisher.release_command().args(options), "already contains version 1.0.1");
    }
    assert_refused(publisher.release_command().arg(EXAMPLE_URL), "Use that URL");
    let mut packages = Command::new(source_tree_path("deploy/packages"));
    assert_refused(
        packages.arg("--binary").arg(imirror_binary()).arg("--out").arg(publisher.dist()),
        "contains a release",
    );
    let verify =
        "sha256sum --check --strict SHA256SUMS; gpg --verify SHA256SUMS.asc SHA256SUMS; test -f manual/index.html";
    run_command(
        Command::new("sh").args(["-ec", verify]).env("GNUPGHOME", publisher.key.home()).current_dir(publisher.dist()),
    );
    for (change, expected) in
        [("truncate -s 1 *.deb", "have changed"), ("sha256sum *.deb > SHA256SUMS", "cannot verify")]
    {
        run_command(Command::new("sh").args(["-ec", change]).current_dir(publisher.dist()));
        assert_refused(&mut publisher.release_command(), expected);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_and_zypper_use_the_signed_repository() {
    let heading = "Fedora, openSUSE and derivatives";
    let (fixture, publisher) =
        check_install_and_upgrade(fedora_family(), heading, "dnf --refresh upgrade imirror", "repodata/repomd.xml");
    let [add, _, _] = publisher.documented_commands(heading);
    let add = add.split_once("# or: ").unwrap().1;
    let output = fixture.machine.shell(&format!(
        "{add}; zypper --non-interactive --gpg-auto-import-keys refresh; zypper --non-interactive search --details imirror"
    ));
    assert!(output.contains("imirror-client") && output.contains("1.0.1-1"), "{output}");
}

#[test]
#[ignore = "needs the deb and rpm packaging tools"]
fn release_is_refused_without_key_or_maintainer_or_with_a_newer_glibc() {
    let publisher = Publisher::new(EXAMPLE_URL.into());
    for (options, code, expected) in [
        (&["--key", ""][..], 2, "specify the signing key with --key"),
        (&["--key", "unknown@example.org"], 2, "must match exactly one key"),
        (&["--maintainer", ""], 2, "specify the maintainer"),
        (&["--maintainer", "%(true) <test@example.org>"], 2, "specify the maintainer"),
        (&["--version", "1.0-rc1"], 2, "invalid version"),
        (&[], 1, "needs glibc 2.34, but the release must run with glibc 2.17"),
    ] {
        let output = publisher.release_command().args(options).output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && message.contains(expected), "{options:?}: {message}");
    }
    assert!(!publisher.dist().exists());
}

#[test]
#[ignore = "needs gpg and the deb and rpm packaging tools"]
fn release_replaces_neither_foreign_directories_nor_the_key_of_an_earlier_release() {
    let publisher = Publisher::new(EXAMPLE_URL.into());
    let check_refused = |expected: &str| {
        let output = publisher.release_command().output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && message.contains(expected), "{message}");
    };
    std::fs::create_dir_all(publisher.dist().join("dists/bookworm")).unwrap();
    check_refused("dists is not from a signed imirror release");

    let earlier_key = SigningKey::new();
    let export = run_command(Command::new("gpg").args(["--armor", "--export"]).env("GNUPGHOME", earlier_key.home()));
    std::fs::write(publisher.dist().join("imirror.asc"), export).unwrap();
    std::fs::write(publisher.dist().join("imirror.sources"), "").unwrap();
    check_refused("has another key");
}

/// Builds packages that contain `program` in place of the imirror binary, and returns their paths.
fn package_stand_in(program: &Path, out: &Path, options: &[&str]) -> String {
    let mut command = Command::new(source_tree_path("deploy/packages"));
    command.arg("--binary").arg(imirror_binary()).arg("--program").arg(program).arg("--out").arg(out);
    let output = command.args(options).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The packages contain small stand-ins for the binaries, which keeps this test quick. `deploy/release` runs the same
/// check on the real packages.
#[test]
#[ignore = "needs the deb and rpm packaging tools"]
fn packages_pass_lintian_and_rpmlint() {
    let publisher = Publisher::new(EXAMPLE_URL.into());
    let dist = publisher.dist();
    let arm = publisher.arm_stand_in();
    let options = ["--maintainer", MAINTAINER, "--homepage", EXAMPLE_URL, "--other", arm.to_str().unwrap()];
    let packages = package_stand_in(Path::new("/bin/true"), &dist, &options);
    for rpm in packages.lines().filter(|package| package.ends_with(".rpm")) {
        assert_eq!(std::fs::read(rpm).unwrap()[4], 3, "the lead of a package in format 4 has major version 3");
    }
    for package in packages.lines() {
        let extract = if package.ends_with(".rpm") {
            "bsdtar -xOf \"$0\" './usr/share/licenses/*/THIRD-PARTY-LICENSES.txt'"
        } else {
            "dpkg-deb --fsys-tarfile \"$0\" | tar -xO --wildcards './usr/share/doc/*/THIRD-PARTY-LICENSES.txt'"
        };
        assert_third_party_licences(&run_command(Command::new("sh").args(["-ec", extract, package])));
    }
    let mut sign = Command::new(source_tree_path("deploy/repositories"));
    run_command(sign.arg(&dist).args([EXAMPLE_URL, "test@example.org"]).env("GNUPGHOME", publisher.key.home()));
    run_command(Command::new(source_tree_path("deploy/lint-packages")).args(packages.lines()));
}

#[test]
#[ignore = "needs the deb and rpm packaging tools"]
fn package_of_a_static_binary_does_not_depend_on_libc() {
    let out = TempDir::new().unwrap();
    // Debian's ldconfig is a static binary.
    let package = package_stand_in(Path::new("/sbin/ldconfig"), out.path(), &["--fast", "--only", "imirror", "deb"]);
    assert_eq!(run_command(Command::new("dpkg-deb").args(["--field", package.trim(), "Depends"])), "adduser\n");
}

#[test]
fn manual_of_a_release_has_the_url_of_that_release() {
    let out = TempDir::new().unwrap();
    run_command(Command::new(source_tree_path("deploy/manual-sources")).arg("https://example.net/r").arg(out.path()));
    let page = std::fs::read_to_string(out.path().join("install.md")).unwrap();
    assert!(page.contains("https://example.net/r/imirror.sources"), "{page}");
    assert!(!page.contains(EXAMPLE_URL) && !page.contains("no public repository"), "{page}");
    assert!(std::fs::read_to_string(out.path().join("changelog.md")).unwrap().starts_with("# Changelog"));
}
