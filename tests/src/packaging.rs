//! Builds imirror's own packages, and finds the documented commands that publish and install them.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::node::imirror_binary;
use crate::run_command;
use crate::source_tree::source_tree_path;

/// Returns the commands in the guides to installing, publishing, joining and maintaining, grouped by heading.
pub fn documented_commands_by_heading() -> Vec<(String, Vec<String>)> {
    let pages = ["docs/install.md", "PUBLISHING.md", "docs/add-a-node.md", "docs/maintenance.md"];
    let text = pages.map(|page| std::fs::read_to_string(source_tree_path(page)).unwrap()).concat();
    let mut found: Vec<(String, Vec<String>)> = Vec::new();
    for line in text.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            found.push((heading.to_owned(), Vec::new()));
        } else if let Some(command) = line.strip_prefix("    ") {
            found.last_mut().unwrap().1.push(command.trim().to_owned());
        }
    }
    found
}

/// Returns the commands under `heading` in these guides. Panics unless there are exactly `N`.
pub fn documented_commands<const N: usize>(heading: &str) -> [String; N] {
    let found = documented_commands_by_heading().into_iter().find(|(name, _)| name == heading).expect(heading).1;
    found.try_into().unwrap_or_else(|found| panic!("{heading}: expected {N} commands, found {found:?}"))
}

/// Packages the binary under test as `version`. If `new_line` is not empty, it is added to the shipped configuration.
pub fn build_package(package: &str, kind: &str, version: &str, new_line: &str, out: &Path) {
    let [command] = documented_commands::<1>("Build the packages");
    let tree = tempfile::tempdir().unwrap();
    let sources = ["deploy", "README.md", "CHANGELOG.md", "LICENSE-MIT", "LICENSE-APACHE"];
    run_command(Command::new("cp").arg("-r").args(sources.map(source_tree_path)).arg(tree.path()));
    // Simulate a later release that ships a different configuration file.
    let later = tree.path().join("later");
    let script = format!(
        "#!/bin/sh -e\n'{}' \"$@\"\nif [ \"$1 $4\" = 'install ' ]; then printf '{new_line}' >>\"$3/etc/imirror/imirror.toml\"; fi\n",
        imirror_binary().display()
    );
    std::fs::write(&later, script).unwrap();
    std::fs::set_permissions(&later, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut build = Command::new("sh");
    build.args(["-ec", &format!("{command} \"$@\""), "sh", "--fast", "--only", package, "--version", version, kind]);
    run_command(build.arg("--binary").arg(later).arg("--out").arg(out).current_dir(tree.path()));
}
