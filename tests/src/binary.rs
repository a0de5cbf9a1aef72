//! Finds the `imirror` binary under test.
//!
//! Cargo builds that binary only together with the integration tests of its own package. A command such as
//! `cargo test -p imirror-tests` builds just the node's library, and leaves the binary of an earlier build in place.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::source_tree::source_tree_path;

/// `tests/run` sets this variable if it builds the binary.
const BINARY_IS_BUILT_ENV_VAR: &str = "TEST_BINARY_IS_BUILT";

/// Returns the binary that `IMIRROR_BIN` names, or else the one that was built with the tests. Panics if the latter is
/// missing or out of date.
pub fn imirror_binary() -> PathBuf {
    static IS_CURRENT: LazyLock<bool> = LazyLock::new(|| {
        std::env::var_os(BINARY_IS_BUILT_ENV_VAR).is_some()
            || is_binary_current(&profile_directory(), &source_tree_path("node/src/main.rs"))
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

/// Returns whether the binary is at least as new as `main_source` and the node's library. The library stands for all
/// other sources and the dependencies, because Cargo has updated it for the harness.
fn is_binary_current(profile_directory: &Path, main_source: &Path) -> bool {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let Some(linked_at) = modified(&profile_directory.join("imirror")) else { return false };
    let is_library = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with("libimirror-") && name.ends_with(".rlib")
    };
    let artefacts = std::fs::read_dir(profile_directory.join("deps")).into_iter().flatten().flatten();
    let inputs = artefacts.map(|entry| entry.path()).filter(is_library).chain([main_source.to_owned()]);
    inputs.filter_map(|input| modified(&input)).all(|changed_at| changed_at <= linked_at)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn binary_is_current_unless_it_is_missing_or_older_than_an_input() {
        let build = tempfile::tempdir().unwrap();
        std::fs::create_dir(build.path().join("deps")).unwrap();
        for (file, seconds, is_current) in [
            ("main.rs", 1, false),
            ("deps/libimirror-1.rlib", 2, false),
            ("imirror", 2, true),
            // Neither `cargo check` nor a change to the harness needs a new binary.
            ("deps/libimirror-2.rmeta", 3, true),
            ("deps/libimirror_tests-1.rlib", 3, true),
            ("deps/libimirror-1.rlib", 4, false),
            ("imirror", 5, true),
            ("main.rs", 6, false),
        ] {
            let time = UNIX_EPOCH + Duration::from_secs(seconds);
            File::create(build.path().join(file)).unwrap().set_modified(time).unwrap();
            assert_eq!(is_binary_current(build.path(), &build.path().join("main.rs")), is_current, "{file}, {seconds}");
        }
    }
}
