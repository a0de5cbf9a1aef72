//! Tests that the setup uses nothing that an ordinary user can change.

use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use super::*;

const GO_DEFAULTS: &str = "GOPROXY=https://go.example.org,direct\nGOSUMDB=sum.example.org\n";

type GiveToUser = fn(&Path);

/// Returns the ways in which a user can come to control a path. Only root can change the owner or the group.
fn ways_to_give_to_user() -> Vec<GiveToUser> {
    let mut ways: Vec<GiveToUser> = vec![|path| fs::set_permissions(path, fs::Permissions::from_mode(0o757)).unwrap()];
    if rustix::process::geteuid().is_root() {
        ways.push(|path| lchown(path, Some(4242), None).unwrap());
        ways.push(|path| {
            lchown(path, None, Some(4242)).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o775)).unwrap();
        });
    }
    ways
}

#[test]
fn go_installation_that_a_user_can_change_does_not_choose_the_module_proxy() {
    for give_to_user in ways_to_give_to_user() {
        for path in ["/opt", "/opt/app", "/opt/app/go.env"] {
            let machine = TestMachine::with_files(&[("/opt/app/bin/go", ""), ("/opt/app/go.env", GO_DEFAULTS)]);
            assert_reported(
                &machine.with_setup_run(&["go"], true, |run| run.set_up().unwrap().0),
                "go",
                ReportLineKind::File,
                "go.sh",
            );
            give_to_user(&machine.path(path));
            let before = machine.snapshot_files();
            machine.set_up(&["go"]);
            assert_eq!(machine.snapshot_files(), before, "{path}");
        }
    }
}

#[test]
fn settings_behind_a_directory_that_a_user_can_change_are_neither_read_nor_written() {
    for give_to_user in ways_to_give_to_user() {
        for (tool, link) in [
            ("docker", "/etc/docker"),
            ("podman", "/etc/containers/registries.conf.d"),
            ("podman", "/etc/containers/registries.d"),
        ] {
            let machine = TestMachine::with_files(&[FAKE_DOCKERD_BINARY, EMPTY_REGISTRIES_CONF, ("/srv/app/a", "")]);
            symlink("/srv/app", machine.path(link)).unwrap();
            give_to_user(&machine.path("/srv/app"));
            let before = machine.snapshot_files();
            let report = machine.set_up(&[tool]);
            assert_reported(&report, tool, ReportLineKind::Refused, "a user other than root can change /srv/app");
            assert_eq!(machine.snapshot_files(), before);
        }
    }
}
