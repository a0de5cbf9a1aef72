//! These tests run the `imirror` binary, which makes cargo build the binary together with the tests. The end-to-end
//! tests then use that build.

use std::process::Command;

#[test]
fn version_flag_prints_the_package_version_and_the_commit() {
    let commit: Option<&str> = imirror_commit::source_commit!();
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    let output = Command::new(env!("CARGO_BIN_EXE_imirror")).arg("--version").output();
    let output = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    assert_eq!(output.ok(), Some(format!("imirror {}{commit}\n", env!("CARGO_PKG_VERSION"))));
}

#[test]
fn install_warns_only_about_an_unoptimised_binary() {
    let root = tempfile::tempdir().unwrap();
    let output =
        Command::new(env!("CARGO_BIN_EXE_imirror")).args(["install", "--root"]).arg(root.path()).output().unwrap();
    assert!(output.status.success() && output.stdout.is_empty(), "{output:?}");
    let has_warned = String::from_utf8_lossy(&output.stderr).contains("this binary is not optimised");
    assert_eq!(has_warned, cfg!(debug_assertions), "{output:?}");
}
