//! Tests the `imirror-client` packages and the Ansible role on machines with systemd.

use std::path::Path;
use std::process::Command;

use imirror_tests::machine::Machine;
use imirror_tests::packaging::build_package;
use imirror_tests::run_command;
use imirror_tests::source_tree::source_tree_path;

use crate::deployment::package_fixture::{
    DistributionFamily, PackageFixture, ROOT_FILESYSTEM_BUILD_SCRIPT, debian_family, fedora_family,
};

/// Lists every file and unit that a setup can leave behind.
fn list_setup_leftovers(machine: &Machine) -> String {
    machine.shell(
        "find /etc /usr/local /usr/sbin /usr/lib/imirror* /usr/lib/python3 /var/lib/imirror* /var/cache/imirror* \\
           -name '*imirror*' 2> /dev/null || true
         systemctl list-units --no-legend --state=active 'imirror*'",
    )
}

impl PackageFixture {
    /// Builds the client package and returns its path on the machine.
    fn build_client_package(&self, version: &str) -> String {
        let kind = self.family.kind;
        let out = format!("client-{version}");
        build_package("imirror-client", kind, version, "", &self.machine.shared_dir().join(&out));
        self.machine.shell(&format!("ls /mnt/{out}/*.{kind}")).trim().to_owned()
    }

    /// Points the machine's package manager at the origin, without a proxy.
    fn use_origin_without_proxy(&self) {
        let without_proxy =
            "rm -f /etc/apt/apt.conf.d/30imirror; sed -i /^proxy=/d /etc/yum.repos.d/lab.repo 2> /dev/null || true";
        self.machine.shell(&format!("ORIGIN={}\n{}\n{without_proxy}", self.origin.url(""), self.family.client));
    }

    /// Installs the test package, and returns whether the first node has served it.
    fn is_served_by_first_node(&self) -> bool {
        let served = || self.first.status()["traffic"]["bytes_to_clients"].as_u64().unwrap();
        let before = served();
        self.machine.shell(self.family.fetch);
        served() - before >= self.package_bytes as u64
    }

    /// Installs, upgrades and removes the client package. `tool` is the package manager.
    fn check_client_package_life_cycle(&self, tool: &str, remove: &str) {
        let machine = &self.machine;
        self.use_origin_without_proxy();
        // The test names pixi as a tool that is not installed.
        machine.shell("rm -f /usr/local/bin/pixi /opt/*/bin/pixi /opt/*/*/bin/pixi");
        let before = list_setup_leftovers(machine);
        let site = self.first.address();
        let key = self.first_node_site_info()["key"].as_str().unwrap().to_owned();
        let family = tool.trim_end_matches("-get");
        machine.shell(&format!(
            "printf 'site = {site}\\nsite_key = {key}\\nfamily = {family} pixi\\n' > /etc/imirror-client.conf"
        ));
        let output = machine.shell(&format!("{tool} install {} 2>&1", self.build_client_package("0.1.0")));
        assert!(
            output.contains(&format!("{family}: cached by {site}")) && output.contains("Skipped: pixi"),
            "{output}"
        );
        assert!(self.is_served_by_first_node());
        let log = std::fs::read_to_string(self.first.dir().join("state/access.log")).unwrap_or_default();
        let is_script = |line: &str| line.contains("/-/setup") && !line.contains("/-/setup-report");
        assert!(!log.contains("/-/program/") && !log.lines().any(is_script), "{log}");
        // Every package manager hook is a symbolic link to a file of the client package. The setup generates only short
        // launcher scripts and settings.
        assert_eq!(machine.shell("find /usr/local -type f -path '*imirror*' -size +4"), "");
        assert_eq!(
            machine.shell(
                "readlink -e /usr/local/lib/imirror/imirror /usr/lib/imirror-client/imirror /usr/bin/imirror-exec"
            ),
            "/usr/libexec/imirror-client/imirror\n".repeat(3)
        );
        machine.shell("zcat /usr/share/man/man8/imirror-setup.8.gz | grep -q '^.TH IMIRROR-SETUP 8'");

        let output = machine.shell(&format!("{tool} install {} 2>&1", self.build_client_package("0.1.1")));
        assert!(output.contains("already set up"), "{output}");
        let status = machine.shell(&format!("imirror-setup --check; imirror-setup --status --family {family}"));
        assert!(
            status.contains(&format!("Node: {site}\n")) && status.contains(&format!("{family}: cached by")),
            "{status}"
        );
        // The setup script that a node serves must defer to the installed package's script.
        machine.shell(&format!(
            "curl -fsS http://{site}/-/setup | sh -s -- --family {family}; test -h /usr/local/lib/imirror/imirror"
        ));

        machine.shell(remove);
        assert_eq!(list_setup_leftovers(machine), before);
        assert!(!self.is_served_by_first_node());
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn client_deb_sets_up_a_fresh_system_and_its_removal_reverts_the_setup() {
    let dir = tempfile::tempdir().unwrap();
    run_command(
        Command::new("sh")
            .args(["-ec", &format!("{ROOT_FILESYSTEM_BUILD_SCRIPT}\nsystem fresh apt curl systemd")])
            .current_dir(&dir),
    );
    let fixture = PackageFixture::with_root_filesystem(&dir.path().join("fresh"), debian_family());
    fixture.check_client_package_life_cycle("apt-get", "apt-get purge imirror-client");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn client_rpm_sets_up_dnf_and_its_removal_reverts_the_setup() {
    let fixture = PackageFixture::new(fedora_family());
    // Make `/bin/sh` bash, as it is on Fedora. The hooks then get a different `#!` line.
    fixture.machine.shell("ln -sf bash /bin/sh");
    fixture.check_client_package_life_cycle(
        "dnf",
        "dnf remove --noautoremove imirror-client; rm -f /etc/imirror-client.conf*",
    );
}

/// These settings only reduce the CPU time that Ansible needs.
const ANSIBLE_SETTINGS: &str = "[defaults]
gathering = explicit
internal_poll_interval = 0.05
module_compression = ZIP_STORED
pipelining = true
";

fn copy_playbook_to(machine: &Machine) {
    run_command(Command::new("cp").arg("-r").arg(source_tree_path("deploy/ansible")).arg(machine.shared_dir()));
    std::fs::write(machine.shared_dir().join("ansible.cfg"), ANSIBLE_SETTINGS).unwrap();
}

/// Returns the command that runs the example playbook on the machine itself.
fn playbook_command(variables: &serde_json::Value, options: &str) -> String {
    format!(
        "ANSIBLE_CONFIG=/mnt/ansible.cfg ansible-playbook -i localhost, -c local {options} \\
           -e ansible_become=false -e ansible_python_interpreter=/usr/bin/python3 -e '{variables}' ansible/clients.yml"
    )
}

/// Runs the example playbook, which must fail, and returns its output.
fn run_failing_playbook(machine: &Machine, variables: &serde_json::Value) -> String {
    machine.shell(&format!("! {}", playbook_command(variables, "")))
}

/// Runs the example playbook, and returns whether it has changed anything.
fn run_playbook(machine: &Machine, variables: &serde_json::Value, options: &str) -> bool {
    let output = machine.shell(&playbook_command(variables, options));
    assert!(output.contains("failed=0"), "{output}");
    !output.contains("changed=0")
}

/// Returns a machine on which only apt and podman are installed.
fn fixture_with_apt_and_podman(family: DistributionFamily) -> PackageFixture {
    let fixture = PackageFixture::with_root_filesystem(Path::new("/"), family);
    fixture.machine.shell(
        "rm -rf /etc/dnf /etc/zypp /etc/pacman.conf /etc/apk /etc/ostree /var/lib/flatpak /usr/*bin/dockerd /usr/bin/containerd",
    );
    fixture.use_origin_without_proxy();
    fixture
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn second_run_of_the_ansible_role_changes_nothing() {
    let fixture = fixture_with_apt_and_podman(debian_family());
    let machine = &fixture.machine;
    copy_playbook_to(machine);
    let before = list_setup_leftovers(machine);
    let mut variables = serde_json::json!({
        "imirror_client_site": [fixture.first.address()],
        "imirror_client_site_key": fixture.first_node_site_info()["key"],
        "imirror_client_families": ["default", "containers"],
    });
    assert!(run_playbook(machine, &variables, "--check") && list_setup_leftovers(machine) == before);
    assert_eq!(
        [run_playbook(machine, &variables, ""), run_playbook(machine, &variables, "")],
        [true, false],
        "with the script"
    );
    assert!(machine.path("/etc/containers/registries.conf.d/50-imirror.conf").exists());
    variables["imirror_client_package"] = fixture.build_client_package("0.1.0").into();
    assert_eq!(
        [run_playbook(machine, &variables, ""), run_playbook(machine, &variables, "")],
        [true, false],
        "with the package"
    );
    assert!(!machine.path("/usr/local/sbin/imirror-setup").exists() && fixture.is_served_by_first_node());
    variables["imirror_client_state"] = "absent".into();
    assert!(run_playbook(machine, &variables, ""));
    assert_eq!(list_setup_leftovers(machine), before);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn ansible_role_skips_a_dead_node_but_fails_on_a_wrong_checksum() {
    let fixture = fixture_with_apt_and_podman(debian_family());
    let machine = &fixture.machine;
    copy_playbook_to(machine);
    // The client machine runs no node, so its own node address refuses connections.
    let dead = fixture.node_address();
    let alive = fixture.first.address();
    let mut variables = serde_json::json!({ "imirror_client_site": [dead], "imirror_client_site_key": fixture.first_node_site_info()["key"] });
    let output = run_failing_playbook(machine, &variables);
    assert!(output.contains("no node served the setup script"), "{output}");
    variables["imirror_client_require_node"] = false.into();
    assert!(!run_playbook(machine, &variables, ""));

    variables["imirror_client_site"] = serde_json::json!([dead, alive]);
    variables["imirror_client_script_sha256"] = "a".repeat(64).into();
    let output = run_failing_playbook(machine, &variables);
    assert!(output.contains("does not match"), "{output}");
    let checksum = machine.shell(&format!("curl -fsS http://{alive}/-/setup.sh | sha256sum"));
    variables["imirror_client_script_sha256"] = checksum[..64].into();
    assert_eq!([run_playbook(machine, &variables, ""), run_playbook(machine, &variables, "")], [true, false]);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn ansible_role_installs_an_unsigned_rpm_only_on_request() {
    let fixture = PackageFixture::new(fedora_family());
    let machine = &fixture.machine;
    machine.shell(
        "rm -rf /etc/apt /etc/zypp /etc/pacman.conf /etc/apk /etc/containers /etc/ostree /var/lib/flatpak
         rm -f /usr/*bin/dockerd /usr/bin/containerd",
    );
    fixture.use_origin_without_proxy();
    copy_playbook_to(machine);
    let mut variables = serde_json::json!({
        // Ansible would detect apt, because the machine is based on Debian.
        "ansible_facts": { "pkg_mgr": "dnf" },
        "imirror_client_site": [fixture.first.address()],
        "imirror_client_site_key": fixture.first_node_site_info()["key"],
        "imirror_client_package": fixture.build_client_package("0.1.0"),
    });
    let output = run_failing_playbook(machine, &variables);
    assert!(output.contains("GPG signature"), "{output}");
    variables["imirror_client_allow_unsigned_rpm"] = true.into();
    assert!(run_playbook(machine, &variables, "") && machine.shell_succeeds("rpm -q imirror-client"));
}
