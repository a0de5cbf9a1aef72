//! Builds and serves releases with `deploy/release` and a throw-away key.

use std::path::PathBuf;
use std::process::Command;

use imirror_tests::node::imirror_binary;
use imirror_tests::origin::Origin;
use imirror_tests::packaging::documented_commands;
use imirror_tests::run_command;
use imirror_tests::signing_key::SigningKey;
use imirror_tests::source_tree::source_tree_path;
use tempfile::TempDir;

use super::package_fixture::assert_third_party_licences;

/// The URL of the release in the manual's commands.
pub(super) const EXAMPLE_URL: &str = "https://example.org/imirror";

pub(super) const MAINTAINER: &str = "Test & Trial <test@example.org>";

/// Builds releases of the binary under test in one directory, as a publisher does.
pub(super) struct Publisher {
    dir: TempDir,
    pub(super) key: SigningKey,
    pub(super) url: String,
}

impl Publisher {
    pub(super) fn new(url: String) -> Self {
        let dir = TempDir::new().unwrap();
        std::fs::create_dir(dir.path().join("manual")).unwrap();
        std::fs::write(dir.path().join("manual/index.html"), "manual").unwrap();
        Self { dir, key: SigningKey::new(), url }
    }

    pub(super) fn dist(&self) -> PathBuf {
        self.dir.path().join("dist")
    }

    /// Writes a small program whose ELF header names 64-bit ARM, which stands in for the second architecture.
    pub(super) fn arm_stand_in(&self) -> PathBuf {
        let path = self.dir.path().join("arm");
        let mut content = std::fs::read("/bin/true").unwrap();
        content[18] = 0xb7;
        std::fs::write(&path, content).unwrap();
        path
    }

    /// Returns the manual's release command, with the options that avoid compiling anything.
    pub(super) fn release_command(&self) -> Command {
        let [line] = documented_commands("Build and publish");
        let line = line.replace(EXAMPLE_URL, &self.url).replace("KEY", "test@example.org");
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{} \"$@\"", line.replace("NAME <ADDRESS>", MAINTAINER)), "sh", "--fast"]);
        command.arg("--program").arg(imirror_binary()).arg("--manual").arg(self.dir.path().join("manual"));
        command.arg("--out").arg(self.dist()).env("GNUPGHOME", self.key.home()).current_dir(source_tree_path(""));
        command
    }

    /// Builds a release, serves it under `/dist` on `origin`, and returns the output of `deploy/release`.
    pub(super) fn publish(&self, origin: &Origin, options: &[&str]) -> String {
        let output = run_command(self.release_command().args(["--glibc", "2.34"]).args(options));
        assert_third_party_licences(&std::fs::read_to_string(self.dist().join("THIRD-PARTY-LICENSES.txt")).unwrap());
        origin.serve_directory(self.dir.path());
        output
    }

    /// Returns the commands under a heading of the manual, for this publisher's URL.
    pub(super) fn documented_commands<const N: usize>(&self, heading: &str) -> [String; N] {
        documented_commands(heading).map(|line| line.replace(EXAMPLE_URL, &self.url))
    }
}
