//! Runs everyday commands with and without the hook. The exit status, the error output and whatever a script prints must
//! be the same. The commands reuse the machines of the matrix, because a setup takes longer than all of them.

use imirror_tests::client_machine::ClientMachine;
use imirror_tests::origin::{Origin, Page};

use super::mirrors::State::{self, Bare, Current, Empty};
use super::tools::clear_caches_script;
use super::{Route, World};

/// Each script runs while both mirrors are in the given state, and continues from the previous one. The failures come
/// first, while the node has no old copy.
type Scripts = &'static [(State, &'static str)];

const APT_SCRIPTS: Scripts = &[
    (Empty, "apt-get update >/dev/null"),
    (Bare, "apt-get -qq update && apt-get -qq --download-only install core0"),
    (Current, "apt-get -qq --print-uris install core0 && apt-get -qq install missing"),
    (Current, "cd /tmp && apt-get -qq download core0 && cksum core0*"),
];

const DNF_SCRIPTS: Scripts = &[
    (Current, "echo n | dnf -q install core0 2>&1 | grep -o 'Is this ok.*N.'"),
    (Current, "dnf -q --refresh --enablerepo core repoinfo core | grep -o 'http:[^ ,]*'"),
];

/// The service adds a disabled repository, and fails once its index is deleted.
const ZYPPER_SCRIPTS: Scripts = &[
    (Current, "zypper -n refresh >/dev/null && zypper -n install missing >/dev/null"),
    (
        Current,
        r#"mkdir -p /service/repo /etc/zypp/services.d
           echo '<repoindex><repo url="dir:/service" alias="added" enabled="false"/></repoindex>' >/service/repo/repoindex.xml
           printf '[vendor]\nenabled=1\nautorefresh=0\ntype=ris\nurl=dir:/service\n' >/etc/zypp/services.d/vendor.service
           zypper -n refresh --services | grep -c Building; ls /etc/zypp/repos.d"#,
    ),
    (Current, "rm /service/repo/repoindex.xml; zypper -n refresh --services >/dev/null"),
    (Current, "sed -i s/autorefresh=0/autorefresh=1/ /etc/zypp/services.d/*; zypper -n patch-check >/dev/null"),
    (Current, "rm /etc/zypp/services.d/* /etc/zypp/repos.d/vendor*"),
];

const PACMAN_SCRIPTS: Scripts = &[
    (Current, "pacman -Sy >/dev/null && pacman -Sp core0 && pacman -S missing"),
    (Current, "echo n | pacman -S core0"),
    (Current, "pacman -Qu"),
];

pub(super) fn compare_with_direct_runs(world: &World) {
    let Some(hooked) = world.machines.get(&Route::Hook) else { return };
    let machines = [&world.machines[&Route::Proxy], hooked];
    let _node = world.start_node();
    for machine in machines {
        machine.sh(&format!("{}; mkdir -p /etc/dnf/vars; echo 1 >/etc/dnf/vars/releasever", clear_caches_script()));
    }

    let scripts = match world.tool.name {
        "apt" => APT_SCRIPTS,
        "dnf" => DNF_SCRIPTS,
        "zypper" => ZYPPER_SCRIPTS,
        _ => PACMAN_SCRIPTS,
    };
    for (state, script) in scripts {
        world.set_states([*state; 2]);
        let [direct, hooked] =
            machines.map(|machine| machine.sh(&format!("set +e; {{ {script}; }} 2>&1; echo exit status $?")));
        println!("{script}\n{direct}");
        assert_eq!(hooked, direct, "{script}");
    }
    if world.tool.name == "dnf" {
        machines.into_iter().for_each(|machine| install_while_another_list_fails(world, machine));
    }
}

/// Asserts that an installation with fresh metadata does not depend on the mirror list of another repository.
fn install_while_another_list_fails(world: &World, machine: &ClientMachine) {
    let server = Origin::start();
    server.put("/list", Page::new(world.mirrors[0].origin.url("/extra\n").into()));
    machine.sh(&format!(
        r"printf '[listed]\nmirrorlist={}\n' >/etc/yum.repos.d/listed.repo
          touch -d '1 hour ago' /etc/yum.repos.d/*; dnf makecache",
        server.url("/list")
    ));
    server.put("/list", Page::new(Vec::new()).with_status(404));
    machine.sh("dnf -y install --downloadonly core0; rm /etc/yum.repos.d/listed.repo");
}
