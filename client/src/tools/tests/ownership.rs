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

#[test]
fn tool_with_a_directory_that_a_user_can_change_is_refused_with_that_reason() {
    for (tool, directory) in [("flatpak", "/var/lib/flatpak"), ("ostree", "/etc/ostree"), ("podman", "/etc/containers")]
    {
        let machine = TestMachine::with_files(&[(FLATPAK_CONFIG, ""), ("/etc/ostree/x", ""), EMPTY_REGISTRIES_CONF]);
        ways_to_give_to_user()[0](&machine.path(directory));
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
fn script_and_binary_agree_on_which_paths_a_user_can_change() {
    const STAFF: u32 = 50;
    for local_group in [0, STAFF, 4242] {
        let machine = TestMachine::with_files(&[("/etc/group", "staff:x:50:\n"), ("/usr/local/x", "")]);
        let set_access = |path: &str, owner, group, mode| {
            // Without root, the cases differ only in their modes.
            let _ = lchown(machine.path(path), Some(owner), Some(group));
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
        let verdicts = machine.run_shell_rule("say \"$(user_controlled . \"$input\")\"", &paths);
        assert_eq!(verdicts.lines().count(), paths.len());
        for (path, verdict) in paths.iter().zip(verdicts.lines()) {
            match machine.machine().resolve_symlinks(path) {
                Ok(_) => assert_eq!(verdict, "", "{path}"),
                Err(error) => assert!(error.to_string().contains(&format!("change {verdict}.")), "{error}: {verdict}"),
            }
        }
    }
}
