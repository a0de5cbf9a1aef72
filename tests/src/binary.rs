//! Finds the `imirror` binary under test.
//!
//! Cargo builds that binary only together with the integration tests of its own package. A command such as
//! `cargo test -p imirror-tests` builds just the node's library, and leaves the binary of an earlier build in place.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use crate::source_tree::source_tree_path;

/// `tests/run` sets this variable if it builds the binary.
const BINARY_IS_BUILT_ENV_VAR: &str = "TEST_BINARY_IS_BUILT";

/// The workspace's libraries that the binary contains.
const LINKED_CRATES: [&str; 4] = ["imirror", "imirror_client", "imirror_common", "imirror_protocol"];

/// Returns the binary that `IMIRROR_BIN` names, or else the one that was built with the tests. Panics if the latter is
/// missing or out of date.
pub fn imirror_binary() -> PathBuf {
    static IS_CURRENT: LazyLock<bool> = LazyLock::new(|| {
        std::env::var_os(BINARY_IS_BUILT_ENV_VAR).is_some()
            || is_binary_current(&profile_directory(), &source_tree_path(""))
    });

    if let Some(binary) = std::env::var_os("IMIRROR_BIN") {
        return binary.into();
    }
    let binary = profile_directory().join("imirror");
    assert!(
        *IS_CURRENT,
        "{} is missing or out of date, because this command does not build it. Use `tests/run --end-to-end NAME`, or \
         set IMIRROR_BIN to the binary that you want to test.",
        binary.display()
    );
    binary
}

/// Returns the directory of the build that contains this program, such as `target/debug`.
fn profile_directory() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// Returns whether the binary is at least as new as its source files in `workspace`. Cargo relinks the binary after a
/// change to any of them, so a command that builds the binary passes this check.
fn is_binary_current(profile_directory: &Path, workspace: &Path) -> bool {
    let Some(linked_at) = modified_at(&profile_directory.join("imirror")) else { return false };
    let deps = profile_directory.join("deps");
    let library_sources = LINKED_CRATES.iter().flat_map(|name| library_sources(&deps, name));
    let mut sources = library_sources.chain(["node/src/main.rs".to_owned()]);
    sources.all(|source| modified_at(&workspace.join(source)).is_none_or(|changed_at| changed_at <= linked_at))
}

/// Returns the source files of the latest build of a library, from the compiler's dep-info file. Cargo writes a
/// dep-info file for the whole binary only in `cargo build`, and not in `cargo test`.
fn library_sources(deps: &Path, crate_name: &str) -> Vec<String> {
    let prefix = format!("lib{crate_name}-");
    let builds = std::fs::read_dir(deps).into_iter().flatten().flatten().filter_map(|entry| {
        let hash = entry.file_name().to_str()?.strip_prefix(&prefix)?.strip_suffix(".rlib")?.to_owned();
        Some((modified_at(&entry.path())?, hash))
    });
    let Some((_, hash)) = builds.max() else { return Vec::new() };
    let dep_info = std::fs::read_to_string(deps.join(format!("{crate_name}-{hash}.d"))).unwrap_or_default();
    // Each source file has a line of the form `PATH:`.
    dep_info.lines().filter_map(|line| line.strip_suffix(':')).map(|path| path.replace("\\ ", " ")).collect()
}

fn modified_at(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|metadata| metadata.modified()).ok()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn binary_is_current_unless_it_is_missing_or_older_than_an_input() {
        let build = tempfile::tempdir().unwrap();
        let build = build.path();
        for directory in ["deps", "node/src"] {
            std::fs::create_dir_all(build.join(directory)).unwrap();
        }
        for (library, source) in [
            ("imirror-1", "lib.rs"),
            ("imirror-2", "lib.rs"),
            ("imirror-3", "unit_tests.rs"),
            ("imirror_protocol-1", "protocol.rs"),
            ("imirror_tests-1", "harness.rs"),
        ] {
            let dep_info = format!("{library}.d: {source}\n\n{source}:\n");
            std::fs::write(build.join(format!("deps/{library}.d")), dep_info).unwrap();
        }
        for (file, seconds, is_current) in [
            ("node/src/main.rs", 1, false),
            ("lib.rs", 1, false),
            ("deps/libimirror_protocol-1.rlib", 2, false),
            ("deps/libimirror-1.rlib", 2, false),
            ("imirror", 2, true),
            // A build with other features, `cargo check` and a change to the tests do not need a new binary.
            ("deps/libimirror-2.rlib", 3, true),
            ("deps/libimirror-3.rmeta", 3, true),
            ("unit_tests.rs", 3, true),
            ("deps/libimirror_tests-1.rlib", 3, true),
            ("harness.rs", 3, true),
            ("lib.rs", 4, false),
            ("imirror", 5, true),
            ("node/src/main.rs", 6, false),
            ("imirror", 7, true),
            ("protocol.rs", 8, false),
        ] {
            let time = UNIX_EPOCH + Duration::from_secs(seconds);
            File::create(build.join(file)).unwrap().set_modified(time).unwrap();
            assert_eq!(is_binary_current(build, build), is_current, "{file}, {seconds}");
        }
    }
}
