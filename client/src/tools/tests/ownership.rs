//! Tests that the setup uses nothing that an ordinary user can change.

use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use super::*;

const GO_DEFAULTS: &str = "GOPROXY=https://go.example.org,direct\nGOSUMDB=sum.example.org\n";

fn make_world_writable(path: &Path) {
    fs::set_permissions(path, fs::Permissions::from_mode(0o757)).unwrap();
}

#[test]
fn world_writable_paths_are_not_used() {
    check_go_installation_is_ignored(make_world_writable);
    check_linked_settings_are_refused(make_world_writable);
}

#[test]
#[ignore = "needs root"]
fn paths_of_another_owner_or_group_are_not_used() {
    let give_to_owner: fn(&Path) = |path| lchown(path, Some(4242), None).unwrap();
    let give_to_group: fn(&Path) = |path| {
        lchown(path, None, Some(4242)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o775)).unwrap();
    };
    for give_to_user in [give_to_owner, give_to_group] {
        check_go_installation_is_ignored(give_to_user);
        check_linked_settings_are_refused(give_to_user);
    }
}

/// A Go installation that a user can change must not choose the module proxy.
fn check_go_installation_is_ignored(give_to_user: fn(&Path)) {
    for path in ["/opt", "/opt/app", "/opt/app/go.env"] {
        let machine = TestMachine::with_files(&[("/opt/app/bin/go", ""), ("/opt/app/go.env", GO_DEFAULTS)]);
        assert_reported(
            &machine.with_setup_run(&["go"], true, |run| run.set_up().unwrap().0),
            "go",
            ReportLineKind::Changed,
            "go.sh",
        );
        give_to_user(&machine.path(path));
        let before = machine.snapshot_files();
        machine.set_up(&["go"]);
        assert_eq!(machine.snapshot_files(), before, "{path}");
    }
}

/// Settings in a directory that a user can change must be neither read nor written.
fn check_linked_settings_are_refused(give_to_user: fn(&Path)) {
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

#[test]
fn tool_with_a_directory_that_a_user_can_change_is_refused_with_that_reason() {
    for (tool, directory) in [("flatpak", "/var/lib/flatpak"), ("ostree", "/etc/ostree"), ("podman", "/etc/containers")]
    {
        let machine = TestMachine::with_files(&[(FLATPAK_CONFIG, ""), ("/etc/ostree/x", ""), EMPTY_REGISTRIES_CONF]);
        make_world_writable(&machine.path(directory));
        assert_reported(&machine.set_up(&[tool]), tool, ReportLineKind::Refused, &format!("can change {directory}."));
    }
}

/// Lets the user 4242 write to `path`, if the file system supports access control lists.
fn add_access_list(path: &Path) {
    // The kernel's format is a version, followed by the tag, the permissions and the ID of each entry.
    let entries = [(1, 7), (2, 7), (4, 5), (16, 7), (32, 5)].map(|(tag, access)| [tag | access << 16, 4242]);
    let list: Vec<u8> = [2].into_iter().chain(entries.concat()).flat_map(u32::to_le_bytes).collect();
    let _ = rustix::fs::setxattr(path, "system.posix_acl_access", &list, rustix::fs::XattrFlags::empty());
}

#[test]
#[ignore = "needs root"]
fn script_and_binary_agree_on_which_paths_a_user_can_change() {
    const STAFF: u32 = 50;
    for local_group in [0, STAFF, 4242] {
        let machine = TestMachine::with_files(&[("/etc/group", "staff:x:50:\n"), ("/usr/local/x", "")]);
        let set_access = |path: &str, owner, group, mode| {
            lchown(machine.path(path), Some(owner), Some(group)).unwrap();
            fs::set_permissions(machine.path(path), fs::Permissions::from_mode(mode)).unwrap();
        };
        set_access("/usr/local", 0, local_group, 0o2775);
        machine.write("/listed/file", "");
        add_access_list(&machine.path("/listed"));
        let mut paths = vec!["/usr/local/libexec".to_owned(), "/listed/file".to_owned()];
        for (owner, group) in [(0, 0), (0, STAFF), (0, 4242), (4242, 0)] {
            for mode in [0o755, 0o775, 0o757, 0o1777] {
                let name = format!("/{owner} {group} {mode:o}");
                let [file, link] = ["file", "link"].map(|kind| format!("/etc{name} {kind}"));
                machine.write(&format!("{name}/inner/file"), "");
                machine.write(&file, "");
                set_access(&name, owner, group, mode);
                set_access(&file, owner, group, mode);
                let start = if local_group == STAFF { "../.." } else { "" };
                symlink(format!("{start}{name}/inner"), machine.path(&link)).unwrap();
                paths.extend([file, format!("{link}/missing")]);
            }
        }
        let verdicts = machine.run_shell_rule("print_line \"$(user_controlled . \"$input\")\"", &paths);
        assert_eq!(verdicts.lines().count(), paths.len());
        for (path, verdict) in paths.iter().zip(verdicts.lines()) {
            match machine.machine().resolve_symlinks(path) {
                Ok(_) => assert_eq!(verdict, "", "{path}"),
                Err(error) => assert!(error.to_string().contains(&format!("change {verdict}.")), "{error}: {verdict}"),
            }
        }
    }
}
