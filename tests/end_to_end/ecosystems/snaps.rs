//! Tests the real `snap download` and snapd against a mock store.

use std::net::TcpListener;
use std::path::Path;
use std::{fs, thread};

use imirror_tests::local_proxy::{LocalProxy, start_mock_node};
use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::snap_store::{SnapStore, downloaded_snap_path, snap_download, unpacked_snapd};
use imirror_tests::tls::CertificateAuthority;
use serde_json::json;
use tempfile::TempDir;

use super::https_origin::SiteWithHttpsOrigin;

const STORE_HOST: &str = "api.snapcraft.io";
const CDN_HOST: &str = "cdn.example.org";
const SETUP_COMMAND_PATH: &str = "/usr/local/sbin/imirror-setup";
const SNAP_BYTES: usize = 500_000;

fn start_site_and_store(nodes: usize) -> (SiteWithHttpsOrigin, SnapStore) {
    // An unmet requirement must be found on the test's own thread.
    unpacked_snapd();
    let site = SiteWithHttpsOrigin::start(nodes, "1GiB");
    let store = SnapStore::start(site.origin.clone(), &site.origin.url(""), &site.origin.url(""));
    (site, store)
}

fn snap_content(seed: u64) -> Page {
    Page::new(pseudo_random_bytes(seed, SNAP_BYTES))
}

/// Downloads a snap as a new machine that uses the node at `node`, and that has `start` from an interrupted download.
fn download(site: &SiteWithHttpsOrigin, node: &str, name: &str, start: &[u8]) {
    let proxy = LocalProxy::start_for_address(node, site.bundle.path());
    let dir = TempDir::new().unwrap();
    fs::write(downloaded_snap_path(dir.path(), name).with_extension("snap.partial"), start).unwrap();
    let api_url = format!("http://{}/snap/{}/", proxy.address(), site.origin.address());
    snap_download(&api_url, site.bundle.path(), dir.path(), name);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn public_snap_crosses_the_uplink_once_through_two_nodes_at_once() {
    let (mut site, store) = start_site_and_store(2);
    store.publish("lab", snap_content(1).with_misbehaviour(Misbehaviour::StallAt(SNAP_BYTES / 2)));
    thread::scope(|scope| {
        for node in &site.nodes {
            scope.spawn(|| download(&site, &node.address(), "lab", b""));
        }
        site.nodes.iter().for_each(|node| node.wait_for(|| node.status()["flights"][0].is_object()));
        site.origin.release_stalled_responses();
    });
    site.nodes[0].wait_for_objects(1);
    site.nodes.iter_mut().for_each(Node::stop);
    site.nodes[0].run();
    download(&site, &site.nodes[0].address(), "lab", b"a forged start");
    // If the second client starts late, the stall counts as a fault, and the node can request the second half again.
    let sent = store.bytes_sent("lab");
    assert!((SNAP_BYTES..=SNAP_BYTES * 3 / 2).contains(&sent), "{sent}");

    download(&site, &site.nodes[1].address(), "lab", b"");
    assert_eq!(store.bytes_sent("lab"), sent + SNAP_BYTES, "the store replaces a node that is down");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn private_and_paid_snaps_never_reach_a_node_and_a_forged_snap_is_replaced() {
    let (site, store) = start_site_and_store(0);
    let node = start_mock_node();
    for (field, value) in [("private", json!(true)), ("prices", json!({"USD": "9.99"}))] {
        store.publish("lab", snap_content(1));
        store.edit("lab", |snap| snap[field] = value);
        download(&site, node.address(), "lab", b"");
        assert!(node.requests(&store.path_on_node("lab")).is_empty());
    }
    // This snap is too large to be verified before the response begins, so snapd has to retry.
    store.publish("large", snap_content(1).with_repeated_body(36));
    node.put(&store.path_on_node("large"), snap_content(2).with_repeated_body(36));
    download(&site, node.address(), "large", b"");
    assert_eq!(node.requests(&store.path_on_node("large")).len(), 1);
}

/// Starts a node, and a client that runs snapd. Both find a mock store under the real store's name.
fn start_node_and_client_with_snapd(lan: &Lan, dir: &Path) -> (SnapStore, Node, Machine) {
    let authority = CertificateAuthority::default();
    let internet = lan.internet_host();
    let snapd = unpacked_snapd();
    let listener = internet.run_in_network_namespace(|| TcpListener::bind((internet.address(), 443)).unwrap());
    let origin =
        Origin::start_tls_on(listener, authority.server_config_for_names(&[STORE_HOST, CDN_HOST], (2000, 2100)));
    let store = SnapStore::start(origin, &format!("https://{STORE_HOST}"), &format!("https://{CDN_HOST}"));
    let bundle = dir.join("ca.pem");
    let hosts = dir.join("hosts");
    let host_line = format!("{} {STORE_HOST} {CDN_HOST}", internet.address());
    fs::write(&bundle, authority.pem()).unwrap();
    fs::write(&hosts, &host_line).unwrap();
    let mut node = Node::on_host(lan.host(0), "node", "")
        .with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap())
        .with_hosts_file(&hosts);
    node.run();
    let client = Machine::start_with_directory(Path::new("/"), &snapd, lan.host(1), "client");
    fs::write(client.path("/etc/ssl/certs/ca-certificates.crt"), authority.pem()).unwrap();
    client.shell(&format!(
        "echo {host_line} >>/etc/hosts; cd {}\n{}",
        snapd.display(),
        include_str!("../../fixtures/start_snapd.sh")
    ));
    (store, node, client)
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn snapd_uses_the_node_until_it_gets_a_proxy_or_the_setup_is_undone() {
    let lan = Lan::new(2);
    let dir = TempDir::new().unwrap();
    let (store, node, client) = start_node_and_client_with_snapd(&lan, dir.path());
    let run = |command: &str, expected: &str| {
        let output = client.shell(&format!("{command} 2>&1 || true"));
        assert!(output.contains(expected), "{command}: {output}");
    };
    let install =
        |name: &str| run(&format!("rm -f /var/lib/snapd/cache/*; snap install {name}"), "no matching signatures");
    let uses_proxy = || client.shell_succeeds("grep -q SNAPPY_FORCE /proc/$(systemctl show -P MainPID snapd)/environ");
    let set_up =
        format!("curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family snap", node.address());
    let unit = client.shell("systemctl cat snapd");

    run(&set_up.replace("--family snap", "--dry-run"), "Not cached: snaps: the default setup leaves them out");
    run(&set_up, "from now on: public snaps");
    run(&format!("{SETUP_COMMAND_PATH} --status --family snap"), "snap: cached by");
    store.publish("lab", snap_content(1));
    (0..2).for_each(|_| install("lab"));
    assert_eq!(store.bytes_sent("lab"), SNAP_BYTES);
    run("snap install missing", "snap \"missing\" not found");

    let old = pseudo_random_bytes(2, SNAP_BYTES);
    let new = [&old, b"new".as_slice()].concat();
    fs::write(client.path("/var/lib/snapd/snaps/patched_1.snap"), old).unwrap();
    fs::write(client.shared_dir().join("new"), &new).unwrap();
    client.shell("xdelta3 -s /var/lib/snapd/snaps/patched_1.snap new delta");
    let delta = fs::read(client.shared_dir().join("delta")).unwrap();
    store.publish("patched", Page::new(new));
    store.publish_delta("patched", Page::new(delta.clone()));
    (0..2).for_each(|_| install("patched"));
    assert_eq!(store.bytes_sent("patched"), delta.len());

    client.wait_for("systemd watches snapd", || {
        client.shell("systemctl show -P SubState imirror-refresh.path") == "waiting\n"
    });
    client.shell(&format!("snap set system proxy.http=http://{}", node.address()));
    client.wait_for("snapd has left the local proxy", || !uses_proxy());
    client.shell("systemctl start snapd; snap unset system proxy.http");
    run(&format!("{SETUP_COMMAND_PATH} --family snap"), "public snaps");
    assert!(uses_proxy());

    store.publish("slow", snap_content(3).with_misbehaviour(Misbehaviour::StallAt(1000)));
    client.shell("snap install --no-wait slow");
    run(&format!("{SETUP_COMMAND_PATH} --undo"), "Not reverted: snap: snapd is in the middle of a change");
    store.origin.release_stalled_responses();
    run("snap watch --last=install", "no matching signatures");
    run(&format!("{SETUP_COMMAND_PATH} --undo"), "Setup removed");
    install("lab");
    assert_eq!((store.bytes_sent("lab"), client.shell("systemctl cat snapd")), (2 * SNAP_BYTES, unit));

    run(&set_up, "from now on: public snaps");
    run(&format!("rm /usr/local/libexec/imirror/imirror; {SETUP_COMMAND_PATH} --undo"), "Setup removed");
    assert!(!uses_proxy());
}
