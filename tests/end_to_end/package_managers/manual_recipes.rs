//! Follows the instructions for a client without hooks, from docs/clients.md and from `imirror client-config`. Each
//! package manager gets all settings of a recipe together, and downloads from an HTTP and from an HTTPS repository.

use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::client_machine::{
    APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientMachine, DNF_DOWNLOAD_SCRIPT, FAKE_APK_SCRIPT, PACMAN_DOWNLOAD_SCRIPT,
    ZYPPER_DOWNLOAD_SCRIPT,
};
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::Origin;
use imirror_tests::repositories::{create_deb_repository, create_pacman_repository, create_rpm_repository};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{run_command, sha256_hex};
use tempfile::TempDir;

const MANUAL: &str = include_str!("../../../docs/clients.md");
const RPM_REPOSITORY: &str = "[lab]\nname=lab\nenabled=1\ngpgcheck=0\nbaseurl=BASE\n";

fn settings_in_manual(family: &str) -> String {
    let row = MANUAL.lines().find(|line| line.starts_with(&format!("| {family} |"))).unwrap();
    row.split('`').skip(1).step_by(2).filter(|code| !code.starts_with(['/', '&'])).collect::<Vec<_>>().join("\n")
}

/// Returns the forms of a repository's URL on a node that `text` recommends.
fn recommended_urls(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '\n', '`', '=']).filter(|word| word.starts_with("http://") && word.ends_with("/HOST/PATH"))
}

/// In `files`, `SETTINGS` stands for the recipe's settings and `BASE` for the repository's URL.
fn check_recipes(family: &str, create_repository: fn(&Path) -> PathBuf, files: &[(&str, &str)], download: &str) {
    let tree = TempDir::new().unwrap();
    let authority = CertificateAuthority::default();
    let package = create_repository(tree.path());
    let path = format!("/{}", package.strip_prefix(tree.path().join("repo")).unwrap().display());
    let plain = Origin::start();
    let secure = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    plain.serve_directory(&tree.path().join("repo"));
    secure.serve_directory(&tree.path().join("repo"));
    let bundle = tree.path().join("bundle.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let mut node = Node::new(reserve_loopback_port(), &[plain.address(), secure.address()], "")
        .with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
    node.run();

    let printed =
        run_command(Command::new(imirror_binary()).args(["client-config", family, "--node", &node.address()]));
    assert_eq!(recommended_urls(MANUAL).count(), 1);
    for settings in [settings_in_manual(family), printed] {
        for url in recommended_urls(MANUAL).chain(recommended_urls(&settings)).chain(["http://HOST/PATH"]) {
            let (origin, prefix) = if url.contains("HTTPS") { (&secure, "HTTPS///") } else { (&plain, "") };
            let fill_in = |text: &str| {
                text.replace("SETTINGS", &settings)
                    .replace("BASE", url)
                    .replace("MIRROR-HOST/PATH/$repo/os/$arch", &format!("{prefix}HOST/PATH"))
                    .replace("HOST/PATH", origin.address())
                    .replace("NODE:3142", &node.address())
            };
            let files: Vec<_> = files.iter().map(|(path, text)| (*path, fill_in(text))).collect();
            let output = ClientMachine::with_files(&files).sh(&format!("unset no_proxy NO_PROXY; {download}"));
            assert!(output.contains(&sha256_hex(&origin.page(&path).body)), "{files:?}: {output}");
            assert!(origin.requests(&path).iter().all(|seen| seen.headers.contains_key("via")), "{files:?}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_recipes_download_through_the_node() {
    let sources = ("/etc/apt/sources.list", "deb [trusted=yes arch=amd64] BASE stable main\n");
    let files = [APT_SETTINGS, sources, ("/etc/apt/apt.conf.d/30imirror", "SETTINGS\n")];
    check_recipes("apt", create_deb_repository, &files, APT_DOWNLOAD_SCRIPT);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_recipes_download_through_the_node() {
    let files = [("/etc/yum.repos.d/lab.repo", RPM_REPOSITORY), ("/etc/dnf/dnf.conf", "[main]\nSETTINGS\n")];
    check_recipes("dnf", create_rpm_repository, &files, DNF_DOWNLOAD_SCRIPT);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_recipes_download_through_the_node() {
    let files = [("/etc/zypp/repos.d/lab.repo", RPM_REPOSITORY), ("/etc/sysconfig/proxy", "SETTINGS\n")];
    // Debian's libproxy does not read that file, so pass the setting in the environment.
    let download = format!(". /etc/sysconfig/proxy; export http_proxy=$HTTP_PROXY; {ZYPPER_DOWNLOAD_SCRIPT}");
    check_recipes("zypper", create_rpm_repository, &files, &download);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_recipes_download_through_the_node() {
    let files = [("/etc/pacman.conf", "[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nSETTINGS\n")];
    check_recipes("pacman", create_pacman_repository, &files, PACMAN_DOWNLOAD_SCRIPT);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_recipes_download_through_the_node() {
    let create_repository = |root: &Path| {
        let package = root.join("repo/x86_64/hello-1.0-r0.apk");
        std::fs::create_dir_all(package.parent().unwrap()).unwrap();
        std::fs::write(package.with_file_name("APKINDEX.tar.gz"), b"\x1f\x8bindex").unwrap();
        std::fs::write(&package, b"\x1f\x8bpackage").unwrap();
        package
    };
    let files = [("/apk", FAKE_APK_SCRIPT), ("/etc/apk/repositories", "BASE\n"), ("/recipe", "SETTINGS\n")];
    let download = ". /recipe; sh /apk update; sh /apk add hello; sha256sum /lib/apk/db/hello";
    check_recipes("apk", create_repository, &files, download);
}
