//! Checks each packaged file with the program that reads it, or against the format's rules if that program is not
//! widely available.

use std::path::Path;
use std::process::Command;

use imirror_tests::node::imirror_binary;
use imirror_tests::packaging::documented_commands_by_heading;
use imirror_tests::run_command;
use imirror_tests::source_tree::source_tree_path;

use crate::deployment::package_fixture::assert_third_party_licences;

fn read_source_tree_file(name: &str) -> String {
    std::fs::read_to_string(source_tree_path(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// Creates a temporary root directory for `systemd-analyze` that contains the unit and related units.
fn create_root_with_units() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let units = root.path().join("usr/lib/systemd/system");
    std::fs::create_dir_all(&units).unwrap();
    for unit in ["imirror.service", "imirror.socket", "imirror-workstation.service"] {
        std::fs::copy(source_tree_path("deploy/systemd").join(unit), units.join(unit)).unwrap();
    }
    root
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_units_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    let bin = imirror_binary();
    for unit in ["imirror.service", "imirror.socket", "imirror-workstation.service"] {
        // Point the unit at the test binary, because imirror may not be installed on this machine.
        let text =
            read_source_tree_file(&format!("deploy/systemd/{unit}")).replace("/usr/bin/imirror", bin.to_str().unwrap());
        std::fs::write(dir.path().join(unit), text).unwrap();
    }
    let output = run_command(
        Command::new("systemd-analyze")
            .args(["verify", "--man=no", "--recursive-errors=no", "imirror.service", "imirror.socket"])
            .current_dir(dir.path()),
    );
    assert_eq!(output, "");
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_unit_is_hardened() {
    let root = create_root_with_units();
    let output = run_command(
        Command::new("systemd-analyze")
            .args(["security", "--no-pager", "--offline=true", "--threshold=15", "--root"])
            .arg(root.path())
            .arg("imirror.service"),
    );
    assert!(output.contains("Overall exposure level for imirror.service"), "{output}");
}

#[test]
#[ignore = "needs root and systemd"]
fn sysusers_and_tmpfiles_entries_match_the_systemd_unit() {
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(root.path().join("etc")).unwrap();
    let run_on = |tool: &mut Command, dir: &str| {
        let target_dir = root.path().join("usr/lib").join(dir);
        std::fs::create_dir_all(&target_dir).unwrap();
        std::fs::copy(source_tree_path("deploy").join(dir).join("imirror.conf"), target_dir.join("imirror.conf"))
            .unwrap();
        run_command(tool.arg("--root").arg(root.path()).arg("imirror.conf"));
    };
    run_on(&mut Command::new("systemd-sysusers"), "sysusers.d");
    let users = std::fs::read_to_string(root.path().join("etc/passwd")).unwrap();
    assert!(users.starts_with("imirror:") && users.contains(":/var/lib/imirror:/usr/sbin/nologin"), "{users}");
    run_on(Command::new("systemd-tmpfiles").arg("--create"), "tmpfiles.d");
    let unit = read_source_tree_file("deploy/systemd/imirror.service");
    for (key, dir) in [("StateDirectory", "var/lib"), ("CacheDirectory", "var/cache")] {
        let metadata = std::fs::metadata(root.path().join(dir).join("imirror")).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::mode(&metadata.permissions()) & 0o777;
        assert!(unit.contains(&format!("\n{key}=imirror\n{key}Mode=0{mode:o}\n")), "{dir} {mode:o}");
    }
}

#[test]
fn shipped_configuration_sets_nothing_and_every_example_is_valid() {
    let text = read_source_tree_file("deploy/etc/imirror.toml");
    let is_unused = |line: &str| line.is_empty() || line.starts_with('#') || line.starts_with('[');
    assert!(text.lines().all(is_unused));
    // A line with no space after `#` is an example that can be uncommented. Skip examples that conflict or name missing
    // files.
    let excluded = ["#token", "#metalink", "#keyring"];
    let used = text.lines().map(|line| match line.strip_prefix('#') {
        Some(rest) if !rest.starts_with(' ') && !excluded.iter().any(|key| line.starts_with(key)) => rest,
        _ => line,
    });
    let used: String = used.map(|line| line.to_owned() + "\n").collect();
    assert!(used.contains("\nlisten = ") && used.contains("\n[repos.fedora]\n"), "{used}");
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("as_it_is.toml", &text), ("used.toml", &used)] {
        std::fs::write(dir.path().join(name), text).unwrap();
        run_command(Command::new(imirror_binary()).args(["config", "check", "--config"]).arg(dir.path().join(name)));
    }
}

#[test]
fn binary_installs_the_licences_of_its_crates_and_their_c_code() {
    let root = tempfile::tempdir().unwrap();
    run_command(Command::new(imirror_binary()).args(["install", "--root"]).arg(root.path()));
    let text = std::fs::read_to_string(root.path().join("usr/share/doc/imirror/THIRD-PARTY-LICENSES.txt")).unwrap();
    assert_third_party_licences(&text);
    for (code, notice) in [
        ("fiat-crypto in ring", "fiat-crypto authors"),
        ("foca", "Mozilla Public License"),
        ("liblzma", "BSD Zero Clause License"),
        ("mimalloc", "Microsoft Corporation, Daan Leijen"),
        ("the standard library's Unicode tables", "Licence: Unicode License v3"),
        ("zstd", "Meta Platforms"),
    ] {
        assert!(text.contains(notice), "the notice of {code} is missing");
    }
}

#[test]
fn every_deploy_readme_section_with_commands_has_a_test() {
    // This test checks only the headings of the guides. The test that runs the commands of a section also
    // checks how many there are.
    let headings: Vec<String> = documented_commands_by_heading()
        .into_iter()
        .filter(|(_, commands)| !commands.is_empty())
        .map(|(heading, _)| heading)
        .collect();
    let run_on_machines = [
        "Container",
        "Firewall",
        "Build the packages",
        "Build and publish",
        "Without a repository",
        "Remove a node",
        "Debian, Ubuntu",
        "Fedora, openSUSE and derivatives",
        "Join with a package",
        "Move the cache to another disk",
        "Settings and a proxy",
        "Socket activation",
    ];
    for heading in &headings {
        assert!(run_on_machines.contains(&heading.as_str()), "{heading}");
    }
    assert_eq!(headings.len(), run_on_machines.len());
}

#[test]
#[ignore = "needs dpkg-deb and rpmbuild"]
fn packaging_script_rejects_invalid_arguments() {
    let build = |arguments: &[&str]| {
        let output = Command::new(source_tree_path("deploy/packages")).args(arguments).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let nowhere = Path::new("/nonexistent/imirror").to_str().unwrap();
    for (arguments, code, expected) in [
        (&["--binary", nowhere][..], 1, "is not an executable file"),
        (&["--version"], 2, "--version requires a value"),
        (&["--version", "one", "--binary", imirror_binary().to_str().unwrap()], 2, "invalid version `one`"),
        (&["snap"], 2, "unknown argument `snap`"),
    ] {
        let (exit_code, message) = build(arguments);
        assert!(exit_code == Some(code) && message.contains(expected), "{arguments:?}: {exit_code:?} {message}");
    }
}
