//! Runs the setup in the ways that docs/fleet.md describes, with the real binary: from cloud-init, from Kickstart, and
//! with the setup command that verifies a checksum. Also follows the recipes in
//! docs/build-farms.md.

use std::process::Command;

use imirror_tests::client_machine::{APT_DOWNLOAD_SCRIPT, APT_SETTINGS, ClientMachine};
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port};
use imirror_tests::source_tree::source_tree_path;
use imirror_tests::{run_command, sha256_hex};

use super::fixtures::HooksFixture;

/// Validates the user data with cloud-init's schema, and prints the script that cloud-init makes of `runcmd`.
const CLOUD_INIT_CHECK_SCRIPT: &str = "
import json, jsonschema, sys, yaml, cloudinit.util
text = open(sys.argv[1]).read()
assert text.startswith('#cloud-config\\n')
schema = json.load(open(cloudinit.__path__[0] + '/config/schemas/schema-cloud-config-v1.json'))
jsonschema.validate(yaml.safe_load(text), schema)
print(cloudinit.util.shellify(yaml.safe_load(text)['runcmd']))";

/// Parses a Kickstart file as Anaconda does, and prints its `%post` script.
const KICKSTART_PARSE_SCRIPT: &str = "
import sys, pykickstart.parser, pykickstart.version
parser = pykickstart.parser.KickstartParser(pykickstart.version.makeVersion())
parser.readKickstart(sys.argv[1])
[section] = parser.handler.scripts
assert section.inChroot and section.errorOnFail and section.interp == '/bin/sh'
print(section.script)";

/// Returns a chroot in which only apt is installed.
fn machine_with_apt() -> ClientMachine {
    let machine = ClientMachine::with_files(&[(APT_SETTINGS.0, APT_SETTINGS.1.into())]);
    machine.sh("rm -rf /etc/dnf /etc/containers /etc/ostree /var/lib/flatpak /usr/*bin/dockerd /usr/bin/containerd");
    machine
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn cloud_init_and_kickstart_recipes_set_up_the_machine_and_fail_without_a_node() {
    let mut node = Node::start(&[], "");
    let recipes = [
        (CLOUD_INIT_CHECK_SCRIPT, "deploy/cloud-init/user-data.yaml"),
        (KICKSTART_PARSE_SCRIPT, "deploy/kickstart/imirror-client.ks"),
    ];
    let scripts = recipes.map(|(parser, recipe)| {
        let mut python = Command::new("/usr/bin/python3");
        python.env("PYTHONPATH", source_tree_path("target/recipe-parsers")).args(["-B", "-W", "ignore", "-c", parser]);
        node.insert_pin(&run_command(python.arg(source_tree_path(recipe))))
            .replace("cache.example.org:3142", &node.address())
    });
    let machine = machine_with_apt();
    for (script, name) in scripts.iter().zip(["/cloud-init", "/kickstart"]) {
        std::fs::write(machine.path(name), script).unwrap();
        machine.sh(&format!(
            "sh {name}; imirror-setup --check; test -s /usr/local/lib/imirror/site; imirror-setup --undo"
        ));
    }
    node.stop();
    // cloud-init appends the user's later `runcmd` entries to the same script.
    machine.sh("echo 'touch /later' >>/cloud-init; if sh /cloud-init || sh /kickstart; then exit 1; fi");
    assert!(machine.path("/later").exists(), "a failed setup must not skip the later commands");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn binary_is_installed_despite_a_noexec_tmp_and_is_refused_where_it_cannot_run() {
    // `site show` prints no commands for a loopback address.
    let mut node =
        Node::new(reserve_loopback_port(), &[], "").with_env_var("IMIRROR_PUBLIC_ADDRESS", "cache.example.org:3142");
    node.run();
    let machine = machine_with_apt();
    let shown = run_command(&mut node.command(&["site", "show"]));
    let checked = shown.lines().find(|line| line.contains("--site-key")).expect("the checked command");
    let checked = checked.replace("cache.example.org:3142", &node.address());
    let output =
        machine.sh(&format!("mount -t tmpfs -o noexec tmpfs /tmp; cd /tmp; {checked}; imirror-setup --status"));
    assert!(
        output.contains("node list automatically") && output.contains(&format!("Node: {}", node.address())),
        "{output}"
    );
    let installed = std::fs::read(machine.path("/usr/local/lib/imirror/imirror")).unwrap();
    assert_eq!(sha256_hex(&installed), sha256_hex(&std::fs::read(imirror_binary()).unwrap()));
    // The second image has programs but not the GNU C library, like Alpine.
    for (options, files, reason) in [("noexec", "etc/apk/x", "mounted noexec"), ("exec", "usr/bin/env", "such as musl")]
    {
        let output = machine.sh(&format!(
            "mount -t tmpfs -o {options} tmpfs /mnt; mkdir -p /mnt/etc/apk /mnt/usr/bin; : >/mnt/{files}
             sh $(grep -l ^IMIRROR_SCRIPT /tmp/tmp.*) --root /mnt --site {}; test -f /mnt/usr/local/bin/apk -a ! -e /mnt/usr/local/lib/imirror/imirror",
            node.address()
        ));
        assert!(output.contains(reason), "{output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn recipes_for_ci_jobs_chroots_and_installers_use_the_node_and_fall_back() {
    let mut lab = HooksFixture::new("dash");
    let pages = include_str!("../../../docs/build-farms.md");
    let page = lab.node.insert_pin(pages).replace("NODE:3142", &lab.node.address());
    let after = |start: &str| page.lines().find_map(|line| line.trim().strip_prefix(start)).unwrap();
    let job = format!("imirror-setup --undo; curl {}; {APT_DOWNLOAD_SCRIPT}", after("curl "));
    let chroot = format!(
        "rm -rf /new; mmdebstrap --mode=chrootless --skip=check/chrootless --variant=extract --include=imirror-hello \
           --setup-hook={} stable /new /etc/apt/sources.list
         test -e /new/usr/share/hello/data; ! grep -r imirror /new/etc",
        after("--setup-hook=")
    );
    let installer = format!(
        "imirror-setup --undo; echo 'Acquire::http::Proxy \"{}\";' >/etc/apt/apt.conf; {APT_DOWNLOAD_SCRIPT}; {}",
        after("d-i mirror/http/proxy string "),
        after("d-i preseed/late_command string in-target ")
    );
    lab.client.sh("rm -r /etc/dnf /etc/zypp /etc/pacman.conf /etc/apk");
    for script in [&job, &chroot, &installer] {
        lab.client.sh(script);
        assert_eq!(lab.direct_request_count(), 0, "{script}");
    }
    lab.node.stop();
    for script in [APT_DOWNLOAD_SCRIPT, "rm /etc/apt/apt.conf", &chroot, &job] {
        lab.client.sh(script);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn setup_command_of_an_ordinary_user_calls_sudo() {
    let node = Node::start(&[], "");
    let machine = machine_with_apt();
    // The shell appears to be a user's until the fake sudo has run.
    machine.sh(r#"mkdir /user; cd /user; echo 'echo 1000' >id
        echo 'echo sudo >>/calls; PATH=${PATH#/user:} exec "$@"' >sudo; chmod 755 id sudo"#);
    for start in ["| sh -s --", ">setup.sh; sh setup.sh"] {
        let url = format!("http://{}/-/setup", node.address());
        let output = machine.sh(&format!("PATH=/user:$PATH; curl -fsS {url} {start} --no-binary --json 2>/dev/null"));
        assert_eq!(serde_json::from_str::<serde_json::Value>(&output).unwrap()["changed"], true, "{output}");
        machine.sh("imirror-setup --undo");
    }
    let address = node.address();
    machine.sh(&format!(
        "PATH=/user:$PATH; curl -fsS http://{address}/-/setup.sh | sh -s -- --node {address} --no-binary"
    ));
    assert_eq!(machine.sh("cat /calls"), "sudo\nsudo\n", "a script with a checksum is never downloaded again");
}
