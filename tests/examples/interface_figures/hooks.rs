//! Times the setup, and compares commands that need no network on a machine with hooks and on one without.

use imirror_tests::client_machine::{APT_SETTINGS, ClientDistribution, ClientMachine, SETUP};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::node::Node;
use imirror_tests::origin::Origin;
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository, signed_deb_repository};
use tempfile::TempDir;

use crate::measure::{Unit, compare, print_heading, report, time};

/// These commands take little time, so they get more rounds than the others.
const ROUNDS_FACTOR: usize = 5;

const REFRESH: &str = "apt-get update; dnf --releasever=1 makecache; zypper -n refresh; pacman -Sy";

/// The system, the name of the tool, and the command.
const COMMANDS: [(ClientDistribution, &str, &str); 5] = [
    (ClientDistribution::Stable, "apt", "apt-get -s install imirror-hello"),
    (ClientDistribution::Stable, "dnf 4", "dnf --releasever=1 -C list imirror-hello"),
    (ClientDistribution::Today, "dnf5", "dnf --releasever=1 -C list imirror-hello"),
    (ClientDistribution::Stable, "zypper", "zypper --no-refresh search imirror-hello"),
    (ClientDistribution::Stable, "pacman", "pacman -Si imirror-hello"),
];

pub(crate) fn measure(rounds: usize) {
    let origin = Origin::start();
    let trees = [signed_deb_repository, create_rpm_repository, create_pacman_repository].map(|build| {
        let tree = TempDir::new().unwrap();
        build(tree.path());
        origin.serve_directory(&tree.path().join("repo"));
        tree
    });
    let node = Node::start(&[origin.address()], "");
    let url = origin.url("");
    let new_machine = |system| {
        let repository = format!("[lab]\nname=lab\nenabled=1\ntype=rpm-md\ngpgcheck=0\nbaseurl={url}\n");
        let files = [
            (APT_SETTINGS.0, APT_SETTINGS.1.into()),
            ("/etc/apt/sources.list", format!("deb [arch=amd64 signed-by=/key.gpg] {url} stable main\n")),
            ("/etc/yum.repos.d/lab.repo", repository.clone()),
            ("/etc/zypp/repos.d/lab.repo", repository),
            ("/etc/pacman.conf", format!("[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nServer = {url}\n")),
        ];
        let machine = ClientMachine::with_distribution(system, &files);
        std::fs::copy(trees[0].path().join("key.gpg"), machine.path("/key.gpg")).unwrap();
        machine.sh("rm -f /etc/dnf/libdnf5-plugins/local.conf; mkdir -p /var/lib/apt/lists/partial");
        machine
    };
    let set_up = |machine: &ClientMachine, families: &str| {
        machine.sh(&format!("{} -s -- --binary {LOCAL_BINARY} {families}", node.setup_command().replace("sudo ", "")))
    };
    let all_families = "--family apt --family dnf --family zypper --family pacman";

    print_heading(&["setup", "time"]);
    for (label, families) in [("apt", "--family apt"), ("apt, dnf, zypper and pacman", all_families)] {
        report(label, rounds, || {
            let machine = new_machine(ClientDistribution::Stable);
            time(|| set_up(&machine, families))
        });
    }

    print_heading(&["command without the network", "with the hook", "without", "ratio"]);
    for system in ClientDistribution::BOTH {
        let [hooked, plain] = [new_machine(system), new_machine(system)];
        set_up(&hooked, all_families);
        let refresh = if system == ClientDistribution::Stable { REFRESH } else { "dnf --releasever=1 makecache" };
        hooked.sh(&format!("{SETUP} --status; {refresh}"));
        plain.sh(refresh);
        for (_, tool, command) in COMMANDS.into_iter().filter(|(it, ..)| *it == system) {
            let run = |machine: &ClientMachine| time(|| machine.sh(command));
            compare(tool, Unit::Command, rounds * ROUNDS_FACTOR, || run(&hooked), || run(&plain));
        }
    }
}
