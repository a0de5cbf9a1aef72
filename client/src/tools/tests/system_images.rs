use super::*;

const ORIGIN: &str = "/ostree/deploy/os/deploy/1.0.origin";
const SETTINGS: &str = "/etc/containers/registries.d/os.yaml";
const OWN_MIRRORS: &str = "/etc/containers/registries.conf.d/50-imirror-system.conf";
const OWN_SETTINGS: &str = "/etc/containers/registries.d/imirror.yaml";

fn signed_system() -> TestMachine {
    TestMachine::with_files(&[
        (ORIGIN, "[origin]\ncontainer-image-reference=ostree-image-signed:docker://ghcr.io/a/os:1\n"),
        (
            SETTINGS,
            "docker: {ghcr.io/a: {use-sigstore-attachments: true}, quay.io: {sigstore: 'https://example.org/s/'}}",
        ),
    ])
}

#[test]
fn mirror_is_written_after_its_signature_settings_and_deleted_before_them() {
    let machine = signed_system();
    let order = |(_, set): (_, super::super::changes::FileChangeSet)| -> Vec<String> {
        let paths = set.changes.into_iter().map(|change| change.path);
        paths.filter(|path| path == OWN_MIRRORS || path == OWN_SETTINGS).collect()
    };
    assert_eq!(
        order(machine.with_setup_run(&["podman"], true, |run| run.set_up().unwrap())),
        [OWN_SETTINGS, OWN_MIRRORS]
    );
    machine.assert_setup_and_undo_round_trip(&["podman"], |_| {
        assert!(machine.read(OWN_SETTINGS).ends_with("3143/ghcr.io/a/os:\n    use-sigstore-attachments: true\n"));
        assert_eq!(order(machine.with_setup_run(&[], true, |run| run.undo().unwrap())), [OWN_MIRRORS, OWN_SETTINGS]);
    });
}

#[test]
fn refresh_follows_a_rebase() {
    let machine = signed_system();
    machine.set_up(&["podman"]);
    machine.write(ORIGIN, &machine.read(ORIGIN).replace("ghcr.io/a", "quay.io/b"));
    machine.refresh();
    assert!(machine.read(OWN_MIRRORS).contains("\"quay.io/b/os\"") && !machine.read(OWN_MIRRORS).contains("ghcr.io"));
    assert!(machine.read(OWN_SETTINGS).ends_with("3143/lookaside/https/example.org/s/-\n"));
}

#[test]
fn first_system_image_is_mirrored_by_a_refresh_and_not_reported_as_cached_before() {
    let all_signed = ("/etc/containers/policy.json", r#"{"default": [{"type": "sigstoreSigned"}]}"#);
    for files in [&[EMPTY_REGISTRIES_CONF][..], &[all_signed, ("/usr/bin/bootc", "")]] {
        let machine = TestMachine::with_files(files);
        machine.set_up(&["podman"]);
        for path in [ORIGIN, SETTINGS] {
            machine.write(path, &signed_system().read(path));
        }
        let status = || {
            machine.with_setup_run(&[], true, |run| {
                let (report, _) = SetupRun { skips_failed_tools: true, ..*run }.set_up().unwrap();
                let cached = run.status().line_texts("podman", ReportLineKind::Cached).concat();
                (cached.contains("from ghcr.io/a/os"), report.to_string().contains("start imirror-refresh"))
            })
        };
        assert_eq!(status(), (false, true));
        machine.refresh();
        assert_eq!(status(), (true, false));
        assert!(machine.read(OWN_MIRRORS).contains("3143/ghcr.io/a/os"));
    }
}

#[test]
fn refresh_drops_the_mirror_after_a_ban_or_unsupported_signature_settings() {
    let other = "/etc/containers/registries.d/other.yaml";
    for (path, text) in [
        ("/etc/containers/registries.conf", "[[registry]]\nlocation = 'ghcr.io'\nblocked = true"),
        ("/root/.config/containers/registries.d/own.yaml", ""),
        ("/var/lib/containers/sigstore/a/os@sha256=1/signature-1", ""),
        (OWN_SETTINGS, "docker:"),
        (other, "docker: {ghcr.io: {use-referrers: true}}"),
        (other, "docker: {'ghcr.io/a/os:1': {lookaside: 'https://example.org'}}"),
        (other, "default-docker: {lookaside: 'file:///signatures'}"),
        (other, "default-docker: {lookaside: 'https://me:secret@example.org'}"),
    ] {
        let machine = signed_system();
        machine.set_up(&["podman"]);
        machine.write(path, text);
        machine.refresh();
        assert!(!machine.machine().read_lossy(OWN_MIRRORS).unwrap().contains("ghcr.io"), "{path}: {text}");
    }
}
