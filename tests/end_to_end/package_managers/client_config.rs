//! Tests `imirror client-config --apply` and `--undo` with real package managers while nodes start and stop. The client
//! uses any node that is up, and otherwise falls back to upstream.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::client_machine::{
    APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientMachine, DNF_DOWNLOAD_SCRIPT, PACMAN_DOWNLOAD_SCRIPT,
    ZYPPER_DOWNLOAD_SCRIPT,
};
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port, without_capabilities};
use imirror_tests::origin::Origin;
use imirror_tests::repositories::{create_deb_repository, create_pacman_repository, create_rpm_repository};
use imirror_tests::sha256_hex;
use imirror_tests::site::SITE_TOKEN;
use imirror_tests::wait::{DEFAULT_TIMEOUT, poll_until};
use tempfile::TempDir;

/// Starts a node on its own IP address, because apt skips all ports of an address after one connection fails.
fn start_node_on_separate_ip(last_octet: u8, origin: &Origin) -> Node {
    start_node(SocketAddr::from(([127, 0, 0, last_octet], reserve_loopback_port().port())), &[origin.address()])
}

/// All nodes get the same token, because a client trusts only one site. They do not know each other's addresses, so they
/// share no files.
fn start_node(address: SocketAddr, allow: &[&str]) -> Node {
    let mut node = Node::new(address, allow, "").with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN);
    node.run();
    node
}

fn request_count(node: &Node) -> u64 {
    node.status()["traffic"]["requests"].as_u64().unwrap()
}

fn bytes_sent_to_clients(node: &Node) -> u64 {
    node.status()["traffic"]["bytes_to_clients"].as_u64().unwrap()
}

/// A client machine whose configuration the test changes.
struct Client<'a> {
    family: &'a str,
    origin: &'a Origin,
    /// The file name suffix of packages.
    suffix: &'a str,
    package: Vec<u8>,
    machine: ClientMachine,
    /// A script that downloads the package with an empty client cache and prints its SHA-256.
    download: &'a str,
}

impl Client<'_> {
    fn configure(&self, flags: &[&str]) -> String {
        self.machine.sh(&format!("{} client-config {} {}", imirror_binary().display(), self.family, flags.join(" ")))
    }

    /// Downloads the package and asserts that the origin sent `packages` more copies of it.
    fn assert_downloads(&self, packages: usize, step: &str) {
        let expected_bytes = self.origin.body_bytes_sent(self.suffix) + packages * self.package.len();
        let output = self.machine.sh(self.download);
        assert!(output.contains(&sha256_hex(&self.package)), "{step}: {output}");
        // The origin can update its byte count after the client has received the data.
        let _ = poll_until(DEFAULT_TIMEOUT, || self.origin.body_bytes_sent(self.suffix) >= expected_bytes);
        assert_eq!(self.origin.body_bytes_sent(self.suffix), expected_bytes, "{step}: {output}");
    }

    /// Checks downloads while two nodes start and stop.
    fn check_downloads_while_nodes_start_and_stop(&self) {
        let mut first = start_node_on_separate_ip(2, self.origin);
        let mut second = start_node_on_separate_ip(3, self.origin);
        let before = self.machine.configuration_snapshot();
        let nodes = ["--node", &first.address(), "--node", &second.address()];
        let apply = [&["--apply"][..], &nodes].concat();
        let output = self.configure(&[&apply[..], &["--dry-run"]].concat());
        assert!(output.contains(&first.address()) && output.contains("\n+++ "), "{output}");
        assert_eq!(self.machine.configuration_snapshot(), before, "--dry-run changes nothing");
        self.configure(&apply);
        let applied = self.machine.configuration_snapshot();
        self.configure(&apply);
        assert_eq!(self.machine.configuration_snapshot(), applied, "a second --apply changes nothing");

        self.assert_downloads(1, "it has to come from somewhere");
        let requests = request_count(&first);
        assert!(requests >= 2 && bytes_sent_to_clients(&second) < self.package.len() as u64, "{requests}");
        self.assert_downloads(0, "the node has it");
        assert!(request_count(&first) > requests);

        first.stop();
        self.assert_downloads(1, "the second node has to get it");
        let requests = request_count(&second);
        assert!(requests >= 2, "{requests}");
        second.stop();
        self.assert_downloads(1, "without any node");
        let node_without_upstream = start_node(first.address().parse().unwrap(), &[]);
        self.assert_downloads(1, "the node has no way to the repository, this machine has");
        drop(node_without_upstream);
        second.run();
        self.assert_downloads(0, "a node is back");
        self.origin.set_down(true);
        self.assert_downloads(0, "nobody has a way to the repository, and the node has the package");
        self.origin.set_down(false);
        first.run();
        self.assert_downloads(0, "both are back");
        assert!(request_count(&first) >= 2);

        self.configure(&["--undo"]);
        assert_eq!(self.machine.configuration_snapshot(), before, "--undo restores the configuration exactly");
        self.assert_downloads(1, "by itself again");
    }
}

/// Creates a repository with `create_repository`, and checks that the package manager downloads from it after
/// `imirror client-config`. `files` are the client's configuration files, in which `BASE` stands for the repository
/// URL.
fn check_client_config_with_repository(
    family: &str,
    create_repository: fn(&Path) -> PathBuf,
    suffix: &str,
    files: &[(&str, &str)],
    download: &str,
) {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_repository(tree.path())).unwrap();
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    let files: Vec<_> = files.iter().map(|(path, text)| (*path, text.replace("BASE", &origin.url("")))).collect();
    let machine = ClientMachine::with_files(&files);
    Client { family, origin: &origin, suffix, package, machine, download }.check_downloads_while_nodes_start_and_stop();
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn configured_dnf_uses_the_node() {
    let files = [("/etc/yum.repos.d/lab.repo", "[lab]\nname=lab\nbaseurl=BASE\ngpgcheck=0")];
    check_client_config_with_repository("dnf", create_rpm_repository, ".rpm", &files, DNF_DOWNLOAD_SCRIPT);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn configured_zypper_uses_the_node() {
    let repo = "[lab]\nname=lab\nenabled=1\nautorefresh=0\nbaseurl=BASE\ngpgcheck=0\n";
    check_client_config_with_repository(
        "zypper",
        create_rpm_repository,
        ".rpm",
        &[("/etc/zypp/repos.d/lab.repo", repo)],
        ZYPPER_DOWNLOAD_SCRIPT,
    );
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn configured_pacman_uses_the_node() {
    let settings = "[options]\nArchitecture = auto\nSigLevel = Never\n\n[lab]\nServer = BASE\n";
    check_client_config_with_repository(
        "pacman",
        create_pacman_repository,
        ".pkg.tar.gz",
        &[("/etc/pacman.conf", settings)],
        PACMAN_DOWNLOAD_SCRIPT,
    );
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn configured_apt_uses_the_node() {
    let files = [APT_SETTINGS, ("/etc/apt/sources.list", "deb [trusted=yes arch=amd64] BASE stable main\n")];
    check_client_config_with_repository("apt", create_deb_repository, ".deb", &files, APT_DOWNLOAD_SCRIPT);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn printed_setup_command_works_and_the_web_ui_does_not_show_it() {
    let node = Node::start(&[], "");
    let page = String::from_utf8(node.request("GET", "/-/clients", &node.address(), &[]).body).unwrap();
    assert!(
        page.contains("sudo imirror site show") && !page.contains("/-/setup") && !page.contains("sha256//"),
        "{page}"
    );
    let line = node.setup_command();
    let machine =
        ClientMachine::with_files(&[("/etc/apt/sources.list", "deb http://example.org/debian stable main\n".into())]);
    machine.sh(&format!("rm -f /usr/bin/sudo; {line}"));
    assert_eq!(machine.sh("cat /usr/local/lib/imirror/nodes"), format!("{}\n", node.address()));
}

#[test]
fn client_config_without_write_permission_changes_nothing() {
    let root = TempDir::new().unwrap();
    let local = root.path().join("usr/local");
    for dir in [&local, &root.path().join("etc/apt/apt.conf.d")] {
        std::fs::create_dir_all(dir).unwrap();
    }
    let read_only = std::os::unix::fs::PermissionsExt::from_mode(0o555);
    std::fs::set_permissions(&local, read_only).unwrap();
    let mut apply = Command::new("env");
    apply.args(without_capabilities()).arg(imirror_binary());
    let output =
        apply.args(["client-config", "apt", "--apply", "--node", "lab1", "--root"]).arg(root.path()).output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("run this as root") && message.contains("Permission denied"), "{message}");
    let written =
        std::fs::read_dir(root.path().join("etc/apt/apt.conf.d")).unwrap().chain(std::fs::read_dir(local).unwrap());
    assert_eq!(written.count(), 0);
}
