//! Tests that the setup respects what the administrator, a package or configuration management has chosen.

use super::*;

const REMOTES: &str =
    "[remote \"one\"]\nurl=https://one.example.org/repo/\n[remote \"two\"]\nurl=https://two.example.org/\n";

#[test]
fn container_tools_are_only_listed_by_default_and_stay_set_up_once_added() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, FAKE_CONTAINERD_BINARY, FAKE_DOCKERD_BINARY]);
    let before = machine.snapshot_files();
    let report = machine.set_up(&[]).to_string();
    assert_eq!(report, "podman found yes\ncontainerd found yes\ndocker found yes\n");
    assert_eq!(machine.snapshot_files(), before);

    assert_reported(&machine.set_up(&["podman"]), "podman", ReportLineKind::Drawback, "CONTAINERS_REGISTRIES_CONF");
    let report = machine.set_up(&[]);
    assert_reported(&report, "podman", ReportLineKind::Cached, "images");
    assert!(report.line_texts("podman", ReportLineKind::Drawback).is_empty() && !machine.path_exists(DAEMON_JSON));
}

#[test]
fn containerd_gets_a_drop_in_unless_that_would_replace_other_settings() {
    let imports = "imports = ['/etc/containerd/conf.d/*.toml']";
    for (config, uses_drop_in) in [
        (format!("version = 2\n{imports}\n"), true),
        ("version = 2\nimports = ['conf.d/*.toml']\n".to_owned(), false),
        (format!("version = 3\n{imports}\n[plugins.'io.containerd.cri.v1.images']\nsnapshotter = 'zfs'\n"), true),
        (format!("version = 2\n{imports}\n[plugins.'io.containerd.grpc.v1.cri'.cni]\nbin_dir = '/cni'\n"), false),
    ] {
        let machine = TestMachine::with_files(&[FAKE_CONTAINERD_BINARY, (CONTAINERD_CONFIG_PATH, &config)]);
        machine.assert_setup_and_undo_round_trip(&["containerd"], |report| {
            assert_reported(report, "containerd", ReportLineKind::Cached, "images");
            assert_eq!(machine.path_exists(CONTAINERD_DROP_IN_PATH), uses_drop_in, "{config}");
            assert_eq!(machine.read(CONTAINERD_CONFIG_PATH) == config, uses_drop_in, "{config}");
        });
    }
}

#[test]
fn key_that_something_else_has_removed_returns_only_after_an_undo() {
    for (tool, path, original) in [
        ("docker", DAEMON_JSON, "{}"),
        ("containerd", CONTAINERD_CONFIG_PATH, "version = 2\n"),
        ("flatpak", FLATPAK_CONFIG, REMOTES),
    ] {
        let machine = TestMachine::with_files(&[FAKE_CONTAINERD_BINARY, FAKE_DOCKERD_BINARY, (path, original)]);
        machine.set_up(&[tool]);
        let edited = machine.read(path);
        machine.write(path, original);
        for requested_tools in [&[][..], &[tool]] {
            machine.refresh();
            let report = machine.set_up(requested_tools);
            assert_reported(&report, tool, ReportLineKind::Skipped, "has been removed since the setup");
            assert!(!report.to_string().contains(" changed ") && !report.to_string().contains(" failed "), "{report}");
        }
        machine.undo(&[tool]);
        machine.set_up(&[tool]);
        assert_eq!(machine.read(path), edited);
    }
}

#[test]
fn excluded_registry_and_remote_bypass_the_cache() {
    for (exclusion, cached) in [
        ("one", &["two"][..]),
        ("one.example.org", &["two"]),
        ("One.Example.org", &["two"]),
        ("one.example.org/repo", &["two"]),
        ("one.example.org/re", &["one", "two"]),
    ] {
        let exclusions = ("/usr/local/lib/imirror/exclusions", &*format!("quay.io\n{exclusion}\n"));
        let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, (FLATPAK_CONFIG, REMOTES), exclusions]);
        let report = machine.set_up(CONTAINERS_AND_FLATPAK);
        assert_eq!(report.line_texts("flatpak", ReportLineKind::Cached), cached);
        assert_reported(&report, "podman", ReportLineKind::Skipped, "quay.io with podman: it is excluded");
        assert!(!machine.read(PODMAN_DROP_IN_PATH).contains("quay.io"));
    }
}

#[test]
fn podman_checks_its_settings_without_creating_the_real_storage() {
    let machine = TestMachine::with_files(&[EMPTY_REGISTRIES_CONF, ("/usr/bin/podman", "")]);
    machine.set_up(&["podman"]);
    let commands = machine.commands.take();
    let check = commands.iter().find(|command| command.starts_with("/usr/bin/podman ")).unwrap();
    assert!(check.contains(" --root=") && check.contains(" --storage-driver=vfs "), "{check}");
}
