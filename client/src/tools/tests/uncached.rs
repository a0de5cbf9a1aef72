use super::super::uncached::report_uncached_updates;
use super::*;

fn uncached_after_setup(machine: &TestMachine, families: &[&str]) -> String {
    let (mut report, change_set) = machine.with_setup_run(families, true, |run| run.set_up().unwrap());
    report_uncached_updates(&machine.machine(), &change_set, &mut report);
    report.line_texts("-", ReportLineKind::Uncovered).join("\n")
}

#[test]
fn snaps_are_reported_with_a_command_only_if_one_helps() {
    let machine = TestMachine::with_files(&[FAKE_SNAPD_BINARY]);
    assert!(uncached_after_setup(&machine, &[]).contains("`imirror-setup --family snap`"));
    assert_eq!(uncached_after_setup(&machine, &["snap"]), "");
    machine.write("/var/lib/snapd/ssl/store-certs/own.pem", "");
    let lines = uncached_after_setup(&machine, &[]);
    assert!(lines.contains("store-certs") && !lines.contains("--family"), "{lines}");
}

#[test]
fn system_image_is_reported_unless_podman_mirrors_its_registry() {
    let policy =
        ("/etc/containers/policy.json", r#"{"transports":{"docker":{"ghcr.io/a":[{"type":"sigstoreSigned"}]}}}"#);
    for (reference, expected) in [
        ("ostree-unverified-registry:quay.io/a/os:1", "--family podman"),
        ("ostree-remote-registry:os:quay.io/a/os:1", "--family podman"),
        ("ostree-remote-image:os:registry:quay.io/a/os@sha256:1", "--family podman"),
        ("ostree-image-signed:docker://ghcr.io/a/os", "requires signatures"),
        ("ostree-unverified-registry:example.org:5000/os", "example.org:5000 is not one of"),
    ] {
        let origin = format!("[origin]\ncontainer-image-reference={reference}\n");
        let machine = TestMachine::with_files(&[policy, ("/ostree/deploy/os/deploy/1.0.origin", &origin)]);
        assert!(uncached_after_setup(&machine, &[]).contains(expected), "{reference}");
        assert_eq!(uncached_after_setup(&machine, &["podman"]).is_empty(), expected == "--family podman");
    }
}

#[test]
fn remotes_of_other_flatpak_installations_are_reported_once_and_links_are_ignored() {
    let machine = TestMachine::with_files(&[
        ("/home/user1/.local/share/flatpak/repo/config", "[remote \"hub\"]\n[remote \"off\"]\nxa.disable=true"),
        ("/home/user2/.local/share/flatpak/repo/config", "[remote \"hub\"]"),
        ("/home/user3/.local/share/flatpak/repo/other", "[remote \"linked\"]"),
        ("/etc/flatpak/installations.d/a.conf", "[Installation \"a\"]\nPath=/srv/apps"),
        ("/srv/apps/repo/config", "[remote \"extra\"]"),
    ]);
    std::os::unix::fs::symlink("other", machine.path("/home/user3/.local/share/flatpak/repo/config")).unwrap();
    let lines = uncached_after_setup(&machine, &[]);
    let subjects: Vec<_> = lines.lines().filter_map(|line| line.split(':').next()).collect();
    assert_eq!(subjects, ["Flatpak remote [extra] in /srv/apps", "Flatpak remote [hub] in /home/user1 and 1 more"]);
}

#[test]
fn status_reports_oci_remotes_and_remotes_that_were_added_after_the_setup() {
    let config = "[remote \"one\"]\nurl=https://example.org/1\n[remote \"oci\"]\nurl=oci+https://example.org\n";
    let machine = TestMachine::with_files(&[(FLATPAK_CONFIG, config)]);
    machine.set_up(&[]);
    machine.write(FLATPAK_CONFIG, &(machine.read(FLATPAK_CONFIG) + "[remote \"two\"]\nurl=https://example.org/2\n"));
    machine.with_setup_run(&[], true, |run| {
        let (report, _) = SetupRun { skips_failed_tools: true, ..*run }.set_up().unwrap();
        assert_reported(&report, "flatpak", ReportLineKind::Skipped, "OCI registry");
        assert_reported(&report, "flatpak", ReportLineKind::Skipped, "[two]: it was added or enabled after the setup");
        assert_eq!(run.status().line_texts("flatpak", ReportLineKind::Cached), ["one"]);
    });
}
