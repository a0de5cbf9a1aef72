//! Tests clients whose nodes do not respond, either because one of two nodes is down or because the client is on
//! another network that drops packets to them.

use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, APT_SETTINGS, DNF_DOWNLOAD_SCRIPT};
use imirror_tests::lan_site::{start_origin, start_site};
use imirror_tests::machine::Machine;
use imirror_tests::netns::Lan;
use imirror_tests::repositories::{create_deb_repository, create_rpm_repository};
use tempfile::TempDir;

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn client_uses_the_second_node_when_the_first_is_down() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let mut nodes = start_site(&lan, 2);
    let trees = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    create_deb_repository(trees[0].path());
    create_rpm_repository(trees[1].path());
    trees.iter().for_each(|tree| origin.serve_directory(&tree.path().join("repo")));
    let client = Machine::start(lan.host(2), "client");
    let (settings, text) = APT_SETTINGS;
    let base = origin.url("");
    client.shell(&format!(
        "rm -rf /etc/apt/* /etc/yum.repos.d /etc/dnf /etc/NetworkManager
         mkdir -p /etc/apt/apt.conf.d /etc/yum.repos.d /etc/dnf
         printf '%s' '{text}' >{settings}; : >/etc/dnf/dnf.conf; : >/var/lib/dpkg/status
         echo 'deb [trusted=yes] {base} stable main' >/etc/apt/sources.list
         printf '[lab]\\nbaseurl={base}\\n' >/etc/yum.repos.d/lab.repo
         curl -fsS http://{}/-/setup | sh",
        nodes[0].address()
    ));
    // Make the origin unreachable, so that every download must come from a node.
    let server = origin.address().rsplit_once(':').unwrap().0;
    client.shell(&format!("ip route add unreachable {server}"));
    let first = client.shell("sed q /usr/local/lib/imirror/nodes");
    let first =
        nodes.iter().position(|node| node.address() == first.trim()).expect("the client tries one of the nodes first");
    let downloads = || {
        [APT_DOWNLOAD_SCRIPT, DNF_DOWNLOAD_SCRIPT]
            .map(|download| client.shell(download).lines().last().map(String::from))
    };
    let digests = downloads();
    nodes[first].kill();
    assert_eq!(downloads(), digests, "the digests of the packages");
    // Simulate another network, where the origin is reachable and the nodes are not.
    client.shell(&format!("ip route del unreachable {server}; nft 'add table ip away; add chain ip away out {{ type filter hook output priority 0; }}'"));
    client.shell("nft add rule ip away out tcp dport 3142 drop");
    assert_eq!(downloads(), digests, "the client bypasses the nodes");
}
