//! Tests that neither another user nor a power cut can leave a setup that cannot be repaired or undone.

use super::binary::apt_machine;
use super::*;

#[test]
fn lock_on_a_directory_does_not_block_the_setup_and_users_cannot_open_its_lock() {
    let machine = Machine::with_files(&[("etc/apt/apt.conf.d/x", b""), ("run/x", b"")]);
    let locks = ["etc", "run"].map(|directory| fs::File::open(machine.path(directory)).unwrap());
    locks.iter().for_each(|lock| lock.lock().unwrap());
    let report_mode =
        format!("#!/bin/sh\nstat -c 'mode %a' {}/.*.lock >&2; exec /bin/sort \"$@\"\n", machine.path("run").display());
    machine.install_fake_program("sort", &report_mode);
    let before = machine.snapshot_files();
    let (code, output) = machine.run_with_fake_programs(&format!("--node {}", start_fake_node()));
    assert!(code == 0 && output.contains("mode 600\n"), "{output}");
    assert!(machine.run_setup("--undo").0 == 0 && machine.snapshot_files() == before);
}

#[test]
fn every_file_is_flushed_before_its_rename_and_its_directory_afterwards() {
    let machine = apt_machine();
    let log = tempfile::NamedTempFile::new().unwrap();
    for program in ["sync", "mv"] {
        let logger =
            format!("#!/bin/sh\necho {program} \"$@\" >>{}; exec /bin/{program} \"$@\"\n", log.path().display());
        machine.install_fake_program(program, &logger);
    }
    assert_eq!(machine.run_with_fake_programs(&format!("--node {}", start_fake_node())).0, 0);
    let log = fs::read_to_string(log.path()).unwrap();
    let calls: Vec<Vec<&str>> = log.lines().map(|line| line.split(' ').collect()).collect();
    let flushes = |calls: &[Vec<&str>], path: &str| calls.iter().any(|call| call[0] == "sync" && call.contains(&path));
    let renames: Vec<_> = calls.iter().enumerate().filter(|(_, call)| call[..2] == ["mv", "-f"]).collect();
    assert!(renames.len() > 5, "{log}");
    for (index, call) in renames {
        let directory = call[3].rsplit_once('/').unwrap().0;
        assert!(flushes(&calls[..index], call[2]) && flushes(&calls[index..], directory), "{call:?}");
    }
}

#[test]
#[ignore = "needs dash and busybox"]
fn setup_that_is_too_old_is_left_to_its_own_undo() {
    let node = start_fake_node();
    let cases = [
        ("etc/apt/sources.list.d/a.list", "# imirror begin\ndeb http://example.org/ ./\n# imirror end\n"),
        ("etc/zypp/repos.d/a.repo.imirror.orig", "[a]\n"),
        ("etc/pacman.conf.imirror.orig", "[core]\n"),
        ("usr/local/sbin/imirror-setup", "#!/bin/sh\n# Written by imirror\nAPT_DETECT=/etc/apt/detect\n"),
        ("usr/local/lib/imirror/nearest.py", "import http.server\n"),
        ("usr/local/lib/imirror/files", ""),
    ];
    for ((path, text), shell) in cases.into_iter().zip(SHELLS.into_iter().cycle()) {
        let machine = apt_machine();
        machine.write(path, text.as_bytes());
        let before = machine.snapshot_files();
        for flags in [format!("--node {node}"), "--undo".into()] {
            let (code, output) = machine.run_setup_in_shell(shell, &flags);
            assert!(code == 1 && output.contains(&format!("/{path} belongs to a setup")), "{shell:?}: {output}");
            assert!(output.contains("imirror-setup --undo") && machine.snapshot_files() == before, "{output}");
        }
    }
}

#[test]
fn piped_script_does_not_install_a_file_from_the_current_directory_as_its_copy() {
    let machine = apt_machine();
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("sh"), "#!/bin/sh\n{ main \"$@\"; }\n").unwrap();
    let shell = ["env", "-C", directory.path().to_str().unwrap(), "sh"];
    assert_eq!(machine.run_setup_in_shell(&shell, &format!("--node {}", start_fake_node())).0, 0);
    assert!(machine.read("usr/local/sbin/imirror-setup") == script());
}

#[test]
#[ignore = "needs dash and busybox"]
fn directory_that_a_user_can_change_stops_the_setup_in_every_shell() {
    for (shell, directory) in SHELLS.into_iter().zip(["usr/local/libexec", "usr/local/sbin", "usr"]) {
        let machine = apt_machine();
        fs::create_dir_all(machine.path(directory)).unwrap();
        // Only root can give a directory to another group.
        let mode = std::os::unix::fs::chown(machine.path(directory), None, Some(4242)).map_or(0o757, |()| 0o775);
        fs::set_permissions(machine.path(directory), fs::Permissions::from_mode(mode)).unwrap();
        let before = machine.snapshot_files();
        let (code, output) = machine.run_setup_in_shell(shell, &format!("--node {}", start_fake_node()));
        assert!(code == 1 && output.contains(&format!("other than root can change /{directory},")), "{output}");
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn temporary_directory_with_quotes_is_avoided() {
    let machine = Machine::with_files(&[("etc/x", b""), ("a \"b'/x", b"")]);
    let variable = format!("TMPDIR={}", machine.path("a \"b'").display());
    let script = script().replace("\n{ main ", "\nremove_setup() { print_line \"$work $TMPDIR\"; }\n{ main ");
    let (code, output) = machine.run_script(&script, &["env", &variable, "sh"], "--undo");
    assert!(code == 0 && output.starts_with('/') && !output.contains('"'), "{output}");
}

#[test]
fn command_is_linked_into_usr_bin_and_a_script_that_has_replaced_the_link_survives_the_undo() {
    for is_replaced in [false, true] {
        let machine = Machine::with_files(&[("etc/apt/apt.conf.d/x", b""), ("usr/bin/x", b"")]);
        let command = "usr/bin/imirror-setup";
        assert_eq!(machine.run_setup(&format!("--node {}", start_fake_node())).0, 0);
        assert!(machine.read(command) == script());
        if is_replaced {
            fs::remove_file(machine.path(command)).unwrap();
            machine.write(command, script().as_bytes());
        }
        assert_eq!(machine.run_setup("--undo").0, 0);
        assert_eq!(machine.path(command).symlink_metadata().is_ok(), is_replaced);
    }
}
