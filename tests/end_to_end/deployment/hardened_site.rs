//! Types the commands of the README and the production checklist as an ordinary user of hardened machines. Each check
//! must fail exactly while something is broken.

use std::net::TcpListener;
use std::path::Path;

use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::packaging::documented_commands;
use imirror_tests::repositories::{create_rpm_repository, signed_deb_repository};

const README: &str = include_str!("../../../README.md");
const CHECKLIST: &str = include_str!("../../../docs/install.md");
const MONITORING: &str = include_str!("../../../docs/monitoring.md");

const MIRROR: &str = "10.77.0.254";
const DEAD_MIRROR: &str = "10.77.0.253";
const DOWNLOAD: &str = "sudo dnf clean all; sudo dnf -y install --downloadonly imirror-hello";

/// Returns the first command in `text` that begins with `start`.
fn command_in<'a>(text: &'a str, start: &str) -> &'a str {
    text[text.find(start).expect(start)..].split(['`', '\n']).next().unwrap()
}

/// Starts a machine with a firewall, `noexec` on its temporary directories, RHEL's `secure_path`, and the user ann.
fn start_machine(lan: &Lan, host: usize) -> Machine {
    let sudo = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("sudo").canonicalize().unwrap();
    let machine = Machine::start_with_directory(Path::new("/"), &sudo, lan.host(host), &format!("lab{}", host + 1));
    machine.shell(&format!(
        r"cd '{}'; cp -a usr etc /; cd /etc
        printf 'Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin\nALL ALL=(ALL) NOPASSWD: ALL\n' >sudoers
        useradd -m ann; mkdir -p ~ann/target/release; ln -s {LOCAL_BINARY} ~ann/target/release/imirror
        rm -rf apt/* yum.repos.d zypp pacman* resolv.conf environment profile.d ostree /var/lib/flatpak
        mkdir apt/apt.conf.d yum.repos.d; echo '[main]' >dnf/dnf.conf; echo 10.77.0.1 cache.example.org >>hosts
        for directory in /tmp /var/tmp; do mount -o remount,bind,noexec $directory; done
        ufw --force enable",
        sudo.display()
    ));
    machine
}

/// Runs `line` as ann with `umask 077`, and returns the exit code and the output.
fn try_as_user(machine: &Machine, line: &str) -> (i32, String) {
    let quoted = line.replace('\'', r"'\''");
    let login =
        "cd ~ann; umask 077; setpriv --reuid ann --regid ann --clear-groups env HOME=$PWD PATH=/usr/local/bin:/usr/bin";
    let output = machine.command(&format!("{login} sh -ec '{quoted}' 2>&1")).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[track_caller]
fn expect(machine: &Machine, line: &str, expected_code: i32, expected_text: &str) -> String {
    let (code, output) = try_as_user(machine, line);
    assert!(code == expected_code && output.contains(expected_text), "{line}: exit code {code}\n{output}");
    output
}

/// Gives apt and dnf a mirror list whose first entry is dead.
fn start_mirror(lan: &Lan, client: &Machine) -> Origin {
    lan.shell(&format!("ip address add {DEAD_MIRROR}/24 dev br0"), &[]);
    let origin =
        lan.internet_host().run_in_network_namespace(|| Origin::start_on(TcpListener::bind((MIRROR, 80)).unwrap()));
    let tree = tempfile::tempdir().unwrap();
    signed_deb_repository(tree.path());
    create_rpm_repository(tree.path());
    origin.serve_directory(&tree.path().join("repo"));
    origin.put("/mirrorlist", Page::new(format!("http://{DEAD_MIRROR}/\nhttp://{MIRROR}/\n").into()));

    std::fs::copy(tree.path().join("key.gpg"), client.path("/key.gpg")).unwrap();
    client.shell(&format!(
        r"cd /etc; chmod 644 /key.gpg; mkdir -p dnf/vars; echo 1 >dnf/vars/releasever
        printf '[lab]\nname=lab\ngpgcheck=0\nmirrorlist=http://{MIRROR}/mirrorlist\n' >yum.repos.d/lab.repo
        printf 'http://%s\tpriority:%s\n' {DEAD_MIRROR} 1 {MIRROR} 2 >apt/mirrors
        echo 'deb [arch=amd64 signed-by=/key.gpg] mirror+file:/etc/apt/mirrors stable main' >apt/sources.list"
    ));
    origin
}

/// Installs both nodes, and returns the output of `imirror site show`.
fn install_nodes(first: &Machine, second: &Machine) -> String {
    let output = expect(first, command_in(README, "sudo target/release/imirror install"), 0, "");
    let [_, _, open_firewall, _, _] = documented_commands("Firewall");
    first.shell(&open_firewall);
    expect(first, command_in(CHECKLIST, "sudo imirror install"), 0, "https://cache.example.org:3142/-/setup");
    expect(first, "sudo imirror install --cache-size 1GiB --set clients.allow=127.0.0.0/8,10.77.0.0/24", 0, "");

    let shown = expect(first, command_in(CHECKLIST, "sudo imirror site show"), 0, "");
    expect(second, command_in(&shown, "echo im1"), 0, "Copied the site's settings");
    expect(second, command_in(&output, "sudo ufw"), 0, "");
    first.wait_for("both have joined", || first.shell("imirror nodes").matches("alive").count() == 2);
    shown
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn documented_checks_pass_on_hardened_machines_and_fail_only_during_a_fault() {
    let lan = Lan::new(3);
    let [first, second, client] = &[0, 1, 2].map(|host| start_machine(&lan, host));
    let origin = start_mirror(&lan, client);
    let shown = install_nodes(first, second);
    let doctor = command_in(CHECKLIST, "sudo imirror doctor");
    let status = command_in(CHECKLIST, "sudo imirror-setup --status");
    let check = command_in(MONITORING, "sudo imirror-setup --check");
    let stop = command_in(CHECKLIST, "sudo systemctl stop");
    let wait_until_healthy = || {
        for node in [first, second] {
            node.wait_for("doctor passes", || try_as_user(node, doctor).0 == 0);
        }
    };

    client.shell(r#"printf '#!/bin/sh\necho "$@" >/bus-call\n' >/usr/bin/busctl"#);
    let has_restarted_packagekit = || client.shell("cat /bus-call; rm /bus-call").contains("SuggestDaemonQuit");
    // Like wget2, this user's curl omits the port.
    client.shell(r#"echo 'header = "Host: cache.example.org"' >~ann/.curlrc"#);
    let setup = imirror_tests::node::insert_pin(
        &command_in(README, "curl -fsSk ").replace("NODE", "cache.example.org"),
        &shown,
    );
    let output = expect(client, &setup, 0, "dnf: cached by");
    assert!(output.contains("apt: cached by") && !output.contains("warning"), "{output}");
    expect(client, shown.lines().find(|line| line.contains("sha256sum -c && sh ")).unwrap(), 0, "dnf: cached by");
    assert!(has_restarted_packagekit());
    expect(client, &format!("{DOWNLOAD}; {DOWNLOAD}; {status}; {check}"), 0, "");
    assert_eq!(origin.requests("/Packages/imirror-hello-1.0-1.noarch.rpm").len(), 1);
    for node in [first, second] {
        expect(node, doctor, 0, "note  firewall");
        expect(node, "curl -fsS http://127.0.0.1:3142/-/health http://127.0.0.1:3142/-/", 0, "Healthy");
        // A hit counts for the mirror that the client has named, but no download may count for the dead one.
        let status: serde_json::Value = serde_json::from_str(&node.shell("imirror status --json")).unwrap();
        let mut dead = status["site"]["servers"].as_array().unwrap().iter().filter(|it| it["name"] == DEAD_MIRROR);
        assert!(dead.all(|it| it["bytes"] == it["bytes_saved"]), "{status}");
    }

    let sudoers = client.shell("cat /etc/sudoers");
    client.shell("echo 'ann ALL=(root) NOPASSWD: /usr/local/sbin/imirror-setup --status' >/etc/sudoers");
    expect(client, "/usr/local/sbin/imirror-setup --status", 0, "dnf: cached by");
    std::fs::write(client.path("/etc/sudoers"), sudoers).unwrap();

    let cut_uplink = "nft 'add table inet uplink; add chain inet uplink in { type filter hook input priority 0; }
        add rule inet uplink in ip saddr 10.77.0.1-10.77.0.2 tcp dport 80 reject with tcp reset'";
    lan.shell(cut_uplink, &[]);
    expect(first, doctor, 4, "warn  downloads");
    lan.shell("nft delete table inet uplink", &[]);
    wait_until_healthy();

    expect(second, stop, 0, "");
    first.wait_for("the peer is missed", || first.shell("imirror status").contains("lab2 stopped"));
    expect(first, doctor, 4, "warn  node");
    expect(client, status, 0, "dnf: cached by");
    expect(second, command_in(&expect(second, doctor, 4, "warn  service"), "sudo systemctl start"), 0, "");
    wait_until_healthy();

    client.shell("ufw reject out 3142/tcp");
    expect(client, status, 3, "no node responds");
    expect(client, check, 3, "no node responds");
    expect(first, doctor, 0, "");
    client.shell("ufw delete reject out 3142/tcp");
    expect(client, &format!("{status}; {check}"), 0, "dnf: cached by");

    for node in [first, second] {
        expect(node, stop, 0, "");
    }
    expect(client, DOWNLOAD, 0, "");
    expect(client, command_in(&output, "/usr/local/sbin/imirror-setup --undo"), 0, "Setup removed");
    assert!(has_restarted_packagekit());
}
