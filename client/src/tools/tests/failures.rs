use std::os::unix::fs::{PermissionsExt, symlink};

use super::super::journal::restore_from_journal;
use super::*;

const FLATPAK_CONFIG_WITH_REMOTE: (&str, &str) = (FLATPAK_CONFIG, "[remote \"one\"]\nurl=https://example.org/\n");
const FILES_OF_ALL_TOOLS: [(&str, &str); 6] = [
    EMPTY_REGISTRIES_CONF,
    FAKE_CONTAINERD_BINARY,
    FAKE_DOCKERD_BINARY,
    FLATPAK_CONFIG_WITH_REMOTE,
    (CONTAINERD_CONFIG_PATH, "version = 2\n"),
    (DAEMON_JSON, "{}"),
];

#[test]
fn proxy_that_does_not_work_leaves_every_file_as_it_was() {
    for failing in ["systemctl start", "/-/health"] {
        let machine = TestMachine::with_files(&FILES_OF_ALL_TOOLS);
        machine.failing.borrow_mut().push(failing);
        let before = machine.snapshot_files();
        let report = machine.set_up(CONTAINERS_AND_FLATPAK);
        for tool in ["podman", "containerd", "docker", "flatpak"] {
            assert_reported(&report, tool, ReportLineKind::Failed, failing);
        }
        assert_eq!(machine.snapshot_files(), before);
        assert!(
            !machine.path_exists("/var/lib/flatpak/imirror") && !machine.installed_files().is_tool_set_up("flatpak")
        );
    }
}

#[test]
fn tool_that_rejects_its_settings_is_restored_and_the_others_are_set_up() {
    let machine = TestMachine::with_files(&FILES_OF_ALL_TOOLS);
    machine.failing.borrow_mut().extend(["config dump", "HTTPS///example.org/config"]);
    let report = machine.set_up(CONTAINERS_AND_FLATPAK);
    assert_reported(&report, "containerd", ReportLineKind::Failed, "did not pass its own check");
    assert_reported(&report, "flatpak", ReportLineKind::Failed, "does not respond");
    assert_eq!(
        (machine.read(CONTAINERD_CONFIG_PATH).as_str(), machine.read(FLATPAK_CONFIG).as_str()),
        ("version = 2\n", FLATPAK_CONFIG_WITH_REMOTE.1)
    );
    assert!(
        !machine.path_exists("/etc/containerd/certs.d")
            && machine.path_exists(PODMAN_DROP_IN_PATH)
            && machine.path_exists(PROXY_SOCKET_UNIT_PATH)
    );
}

#[test]
fn failed_second_run_keeps_the_earlier_setup() {
    let machine = TestMachine::with_files(&FILES_OF_ALL_TOOLS);
    machine.set_up(CONTAINERS_AND_FLATPAK);
    let files = machine.snapshot_files();
    let list = machine.installed_files();
    machine.failing.borrow_mut().push("/-/health");
    machine.set_up(CONTAINERS_AND_FLATPAK);
    assert_eq!((machine.snapshot_files(), machine.installed_files()), (files, list));
}

#[test]
fn journal_restores_a_run_that_was_interrupted_after_any_change() {
    let count = TestMachine::with_files(&FILES_OF_ALL_TOOLS)
        .with_setup_run(CONTAINERS_AND_FLATPAK, true, |run| run.set_up().unwrap().1.changes.len());
    for applied in [0, 1, count / 2, count - 1, count] {
        let machine = TestMachine::with_files(&FILES_OF_ALL_TOOLS);
        let before = machine.snapshot_files();
        let changes = machine.with_setup_run(CONTAINERS_AND_FLATPAK, false, |run| run.set_up().unwrap().1.changes);
        for change in &changes[applied..] {
            machine.machine().replace_or_delete(&change.path, change.before.as_ref()).unwrap();
        }
        machine.write("/etc/docker/.daemon.json.imirror.new", "half");
        restore_from_journal(&machine.machine()).unwrap();
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn rollback_keeps_a_config_edited_after_the_crash_and_the_mirror_list_it_names() {
    let machine = TestMachine::with_files(&FILES_OF_ALL_TOOLS);
    machine.with_setup_run(CONTAINERS_AND_FLATPAK, false, |run| run.set_up().unwrap());
    assert_eq!(machine.path(ROLLBACK_JOURNAL_PATH).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let edited = machine.read(FLATPAK_CONFIG) + "xa.title=One\n";
    machine.write(FLATPAK_CONFIG, &edited);
    restore_from_journal(&machine.machine()).unwrap();
    assert_eq!(machine.read(FLATPAK_CONFIG), edited);
    assert!(machine.path_exists("/var/lib/flatpak/imirror/flatpak-one") && !machine.path_exists(PODMAN_DROP_IN_PATH));
}

#[test]
fn without_a_running_systemd_a_temporary_proxy_is_tested_and_the_socket_is_enabled() {
    let mut machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF]);
    fs::remove_dir_all(machine.path("/run")).unwrap();
    machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |report| {
        assert_reported(report, "podman", ReportLineKind::Note, "at the next boot");
        assert_eq!(*machine.commands.borrow(), ["temporary proxy"]);
        assert!(machine.path_exists("/etc/systemd/system/sockets.target.wants/imirror-proxy.socket"));
    });
    machine.is_port_taken = true;
    assert_reported(
        &machine.set_up(CONTAINERS_AND_FLATPAK),
        "podman",
        ReportLineKind::Failed,
        "another program listens on 127.0.0.1:3143",
    );
    fs::remove_dir_all(machine.path("/usr/lib/systemd")).unwrap();
    assert_reported(&machine.set_up(CONTAINERS_AND_FLATPAK), "podman", ReportLineKind::Refused, "requires systemd");
    assert!(!machine.path_exists(PODMAN_DROP_IN_PATH));
}

#[test]
fn linked_file_is_edited_in_place_and_keeps_its_mode() {
    let machine =
        TestMachine::with_files(&[FAKE_DOCKERD_BINARY, ("/srv/daemon.json", "{}"), ("/etc/docker/key.json", "")]);
    fs::set_permissions(machine.path("/srv/daemon.json"), fs::Permissions::from_mode(0o600)).unwrap();
    // An absolute link target is resolved against the test machine's root directory, not against the root of this
    // process.
    symlink("/../srv/daemon.json", machine.path(DAEMON_JSON)).unwrap();
    machine.assert_setup_and_undo_round_trip(CONTAINERS_AND_FLATPAK, |_| {
        assert!(machine.path(DAEMON_JSON).is_symlink() && machine.read("/srv/daemon.json").contains("3143"));
        assert_eq!(machine.path("/srv/daemon.json").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    });
}

#[test]
fn file_that_cannot_be_edited_is_left_alone() {
    type CreateEntry = fn(&Path);
    let cases: [(CreateEntry, &str); 5] = [
        (|path| symlink("/dev/null", path).unwrap(), "is a link to /dev/null"),
        (|path| symlink("daemon.json", path).unwrap(), "loop of symbolic links"),
        (|path| fs::create_dir(path).unwrap(), "not a regular file"),
        (|path| fs::write(path, b"{\"\xff\": 1}").unwrap(), "not UTF-8"),
        (
            |path| {
                fs::write(path, "{}").unwrap();
                fs::set_permissions(path, fs::Permissions::from_mode(0o444)).unwrap();
            },
            "is read-only",
        ),
    ];
    for (create, reason) in cases {
        let machine = TestMachine::with_files(&[FAKE_DOCKERD_BINARY, ("/etc/docker/key.json", "")]);
        create(&machine.path(DAEMON_JSON));
        let before = machine.snapshot_files();
        assert_reported(&machine.set_up(CONTAINERS_AND_FLATPAK), "docker", ReportLineKind::Refused, reason);
        assert_eq!(machine.snapshot_files(), before);
    }
}

#[test]
fn uninstalled_tool_loses_its_settings_and_undoing_the_last_tool_stops_the_proxy() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, FAKE_DOCKERD_BINARY, FLATPAK_CONFIG_WITH_REMOTE]);
    machine.set_up(CONTAINERS_AND_FLATPAK);
    fs::remove_file(machine.path(FAKE_DOCKERD_BINARY.0)).unwrap();
    assert_reported(&machine.set_up(CONTAINERS_AND_FLATPAK), "docker", ReportLineKind::Refused, "no longer installed");
    assert!(!machine.path_exists(DAEMON_JSON));

    machine.write("/var/cache/private/imirror-proxy/page", "");
    machine.commands.take();
    let is_stopped = || machine.commands.borrow().iter().any(|line| line.contains("stop") && line.contains(".socket"));
    machine.undo(&["podman"]);
    assert!(!machine.path_exists(PODMAN_DROP_IN_PATH) && machine.path_exists(PROXY_SOCKET_UNIT_PATH) && !is_stopped());
    machine.undo(&["flatpak"]);
    assert!(
        !machine.path_exists(PROXY_SOCKET_UNIT_PATH)
            && !machine.path_exists("/var/cache/private/imirror-proxy")
            && is_stopped()
    );
}

/// SELinux can deny the service every connection, while the setup itself runs unconfined.
#[test]
fn setup_fails_if_it_reaches_a_node_and_the_proxy_service_does_not() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF]);
    machine.responses.borrow_mut().insert("http://127.0.0.1:3143/-/check/v2/", FAILURE_BODY);
    assert_reported(&machine.set_up(&["podman"]), "podman", ReportLineKind::Failed, "SELinux");
    assert!(!machine.path_exists(PODMAN_DROP_IN_PATH));

    // If neither reaches a node, the site is down, which is not a failure.
    machine.responses.borrow_mut().insert("http://127.0.0.1:1/-/check/v2/", FAILURE_BODY);
    assert_reported(&machine.set_up(&["podman"]), "podman", ReportLineKind::Skipped, "status 502");
    let service = machine.read("/etc/systemd/system/imirror-proxy.service");
    assert!(service.contains("ExecStart=/usr/local/libexec/imirror/imirror "), "{service}");
}

#[test]
fn setup_restarts_a_proxy_service_that_remembers_a_node_that_has_moved() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF]);
    machine.set_up(&["podman"]);
    machine.service_remembers_old_node.set(true);
    assert_reported(&machine.set_up(&["podman"]), "podman", ReportLineKind::Cached, "");
    assert!(machine.commands.borrow().iter().any(|line| line == "temporary proxy"));
}
