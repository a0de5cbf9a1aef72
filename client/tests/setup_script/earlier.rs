//! Tests that setups made by earlier versions are reverted.

use super::*;

/// The setup script of an earlier release, which edited the package managers' own files.
const EARLIER_SETUP_SCRIPT: &str = include_str!("../../../tests/fixtures/released.sh");

#[test]
#[ignore = "needs dash and busybox"]
fn earlier_setup_is_reverted_byte_for_byte() {
    let node = start_fake_node();
    let machine = machine_with_unusual_configs();
    let before = machine.snapshot_files();
    machine.run_script(EARLIER_SETUP_SCRIPT, &["sh"], &format!("--node {node}"));
    let edited = machine.snapshot_files();
    assert_ne!(edited, before);
    for shell in SHELLS {
        assert_eq!(machine.run_setup_in_shell(shell, "--undo").0, 0);
        assert_eq!(machine.snapshot_files(), before, "{shell:?}");
        machine.restore_snapshot(&edited);
    }
    // Replace the earlier release's setup for apt only.
    let (code, output) = machine.run_setup(&format!("--node {node} --family apt"));
    assert_eq!(code, 0, "{output}");
    for file in ["etc/apt/sources.list", "etc/apt/apt.conf.d/00proxy", "etc/apt/apt.conf.d/30imirror"] {
        assert_eq!(machine.snapshot_files()[&machine.path(file)], before[&machine.path(file)], "{file}");
    }
    assert_ne!(machine.snapshot_files()[&machine.path("etc/pacman.conf")], before[&machine.path("etc/pacman.conf")]);
    assert_eq!(machine.run_setup("--undo").0, 0);
    assert_eq!(machine.snapshot_files(), before);
}

/// `apt modernize-sources` rewrites sources without the comments with which an earlier release marked its edits, and
/// keeps the old files as `.bak`.
#[test]
fn sources_rewritten_by_apt_get_their_original_urls_back() {
    let sources = "deb https://one.example.org/debian stable main\ndeb https://pinned.example.org/apt x main\n";
    let machine = Machine::with_files(&[
        ("etc/apt/apt.conf.d/x", b""),
        ("etc/apt/sources.list", sources.as_bytes()),
        ("etc/apt/preferences.d/x", b"Package: *\nPin: origin \"pinned.example.org\"\nPin-Priority: 900\n"),
    ]);
    let node = start_fake_node();
    machine.run_script(EARLIER_SETUP_SCRIPT, &["sh"], &format!("--node {node}"));
    let edited = machine.read("etc/apt/sources.list");
    assert!(edited.contains("mirror+file:") && edited.contains("deb http://pinned."), "{edited}");
    fs::rename(machine.path("etc/apt/sources.list"), machine.path("etc/apt/sources.list.bak")).unwrap();
    let stanza = |uri: &str| format!("Types: deb\nURIs: {uri}\nSuites: stable\nComponents: main\n\n");
    let modernized_sources = |one: &str, pinned: &str| stanza(one) + &stanza(pinned);
    let list = "mirror+file:/etc/apt/imirror/one.example.org_debian.list/";
    machine.write(
        "etc/apt/sources.list.d/main.sources",
        modernized_sources(list, "http://pinned.example.org/apt/").as_bytes(),
    );
    for flags in [format!("--node {node}"), "--undo".into()] {
        assert_eq!(machine.run_setup(&flags).0, 0);
        assert_eq!(
            machine.read("etc/apt/sources.list.d/main.sources"),
            modernized_sources("https://one.example.org/debian", "https://pinned.example.org/apt/"),
            "{flags}"
        );
        assert_eq!(machine.read("etc/apt/sources.list.bak"), sources);
    }
    assert!(!machine.path("etc/apt/sources.list.imirror.orig").exists());
}

/// zypper drops comments when it rewrites a file, including those in which an earlier release saved a repository's
/// `service=` line. Without that line, the zypper service would add the repository a second time, which makes zypper
/// fail.
#[test]
fn repositories_rewritten_by_zypper_get_their_service_back() {
    let repository = "[s:oss]\nenabled=1\nbaseurl=https://example.org/43/oss\nservice=s\n";
    let machine = Machine::with_files(&[
        ("etc/os-release", b"VERSION_ID=43\n"),
        ("etc/apt/apt.conf.d/x", b""),
        ("etc/zypp/repos.d/s:oss.repo", repository.as_bytes()),
        ("etc/zypp/services.d/s.service", b"[s]\nenabled=1\nurl=dir:/usr/share/s\n"),
    ]);
    machine.run_script(EARLIER_SETUP_SCRIPT, &["sh"], &format!("--node {}", start_fake_node()));
    for path in ["etc/zypp/repos.d/s:oss.repo", "etc/zypp/services.d/s.service"] {
        let kept: String =
            machine.read(path).lines().filter(|line| !line.starts_with('#')).map(|line| format!("{line}\n")).collect();
        machine.write(path, kept.replace("enabled=1", "enabled=0").as_bytes());
    }
    assert_eq!(machine.run_setup("--undo").0, 0);
    assert_eq!(
        machine.read("etc/zypp/repos.d/s:oss.repo"),
        "[s:oss]\nenabled=0\nbaseurl=https://example.org/$releasever/oss\nservice=s\n"
    );
    assert_eq!(machine.read("etc/zypp/services.d/s.service"), "[s]\nenabled=1\nurl=dir:/usr/share/s\n");
    assert_eq!(fs::read_dir(machine.path("etc/zypp/services.d")).unwrap().count(), 1, "zypper reads every file there");
}

#[test]
fn config_edits_of_the_first_setup_script_are_reverted() {
    let old = "[a]\n# imirror begin: `imirror client-config --undo` takes this out\nbaseurl=http://old:3142/HTTPS///example.org/a\n        \
               https://example.org/a\n# imirror end\n#imirror# baseurl=https://example.org/a\n";
    let machine = Machine::with_files(&[
        ("etc/yum.repos.d/a.repo", old.as_bytes()),
        ("etc/yum.repos.d/a.repo.imirror.orig", b"[a]\nbaseurl=https://example.org/a\n"),
        ("etc/apt/apt.conf.d/30imirror", b"// Written by `imirror client-config apt --apply`; --undo takes it away.\n"),
        ("etc/apt/apt.conf.d/30imirror.imirror.orig", b"theirs\n"),
        (
            "etc/apt/imirror-proxy-detect",
            b"#!/bin/sh\n# Written by `imirror client-config apt --apply`; --undo takes it away.\n",
        ),
    ]);
    assert_eq!(machine.run_setup("--undo").0, 0);
    assert_eq!(machine.read("etc/yum.repos.d/a.repo"), "[a]\nbaseurl=https://example.org/a\n");
    assert_eq!(machine.read("etc/apt/apt.conf.d/30imirror"), "theirs\n");
    assert_eq!(machine.snapshot_files().values().filter(|(_, text)| !text.is_empty()).count(), 2);
}
