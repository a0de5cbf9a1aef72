//! Finds the `imirror` binary under test.
//!
//! Cargo builds that binary only together with the integration tests of its own package. A command such as
//! `cargo test -p imirror-tests` builds just libraries, and leaves the binary of an earlier build in place.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use crate::source_tree::source_tree_path;

/// `tests/run` sets this variable if it builds the binary.
const BINARY_IS_BUILT_ENV_VAR: &str = "TEST_BINARY_IS_BUILT";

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
    let program = std::env::current_exe().unwrap();
    // Cargo puts a test under `build`, and a benchmark in `examples`.
    let directory = program.ancestors().find(|it| it.ends_with("build") || it.ends_with("examples"));
    directory.and_then(Path::parent).unwrap().to_owned()
}

/// Returns whether the binary is at least as new as its source files in `workspace`. Cargo relinks the binary after a
/// change to any of them, so a command that builds the binary passes this check.
fn is_binary_current(profile_directory: &Path, workspace: &Path) -> bool {
    let Some(linked_at) = modified_at(&profile_directory.join("imirror")) else { return false };
    let library_sources = linked_packages(profile_directory).flat_map(|name| library_sources(profile_directory, &name));
    let mut sources = library_sources.chain(["node/src/main.rs".to_owned()]);
    sources.all(|source| modified_at(&workspace.join(source)).is_none_or(|changed_at| changed_at <= linked_at))
}

/// Returns the workspace's packages that have been built for the binary.
pub fn linked_packages(profile_directory: &Path) -> impl Iterator<Item = String> + use<> {
    let packages = std::fs::read_dir(profile_directory.join("build")).into_iter().flatten().flatten();
    let names = packages.filter_map(|package| package.file_name().into_string().ok());
    let for_tests = ["imirror-fuzz", "imirror-simulations", "imirror-tests"];
    names.filter(move |name| name.starts_with("imirror") && !for_tests.contains(&name.as_str()))
}

/// Returns the source files of the latest build of a library, from the compiler's dep-info file. Cargo writes a
/// dep-info file for the whole binary only in `cargo build`, and not in `cargo test`.
fn library_sources(profile_directory: &Path, package: &str) -> Vec<String> {
    let libraries =
        build_outputs(profile_directory, package).filter(|it| it.extension().is_some_and(|it| it == "rlib"));
    let Some(library) = libraries.max_by_key(|library| modified_at(library)) else { return Vec::new() };
    let name = library.file_stem().unwrap().to_str().unwrap().trim_start_matches("lib");
    let dep_info = std::fs::read_to_string(library.with_file_name(format!("{name}.d"))).unwrap_or_default();
    // Each source file has a line of the form `PATH:`.
    dep_info.lines().filter_map(|line| line.strip_suffix(':')).map(|path| path.replace("\\ ", " ")).collect()
}

/// Returns the compiler's output files from all builds of `package`.
pub fn build_outputs(profile_directory: &Path, package: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let list = |directory: PathBuf| std::fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    list(profile_directory.join("build").join(package)).flat_map(move |build| list(build.join("out")))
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
        std::fs::create_dir_all(build.join("node/src")).unwrap();
        // Returns the place of `FILE` in the build `HASH`, for `PACKAGE/HASH/FILE`.
        let output = |file: &str| {
            let (unit, name) = file.rsplit_once('/').unwrap();
            std::fs::create_dir_all(build.join(format!("build/{unit}/out"))).unwrap();
            build.join(format!("build/{unit}/out/{name}"))
        };
        for (library, source) in [
            ("imirror/1/imirror-1", "lib.rs"),
            ("imirror/2/imirror-2", "lib.rs"),
            ("imirror/3/imirror-3", "unit_tests.rs"),
            ("imirror-protocol/1/imirror_protocol-1", "protocol.rs"),
            ("imirror-tests/1/imirror_tests-1", "harness.rs"),
        ] {
            let dep_info = format!("{library}.d: {source}\n\n{source}:\n");
            std::fs::write(output(&format!("{library}.d")), dep_info).unwrap();
        }
        for (file, seconds, is_current) in [
            ("node/src/main.rs", 1, false),
            ("lib.rs", 1, false),
            ("imirror-protocol/1/libimirror_protocol-1.rlib", 2, false),
            ("imirror/1/libimirror-1.rlib", 2, false),
            ("imirror", 2, true),
            // A build with other features, `cargo check` and a change to the tests do not need a new binary.
            ("imirror/2/libimirror-2.rlib", 3, true),
            ("imirror/3/libimirror-3.rmeta", 3, true),
            ("unit_tests.rs", 3, true),
            ("imirror-tests/1/libimirror_tests-1.rlib", 3, true),
            ("harness.rs", 3, true),
            ("lib.rs", 4, false),
            ("imirror", 5, true),
            ("node/src/main.rs", 6, false),
            ("imirror", 7, true),
            ("protocol.rs", 8, false),
        ] {
            let time = UNIX_EPOCH + Duration::from_secs(seconds);
            File::create(if file.contains("/lib") { output(file) } else { build.join(file) })
                .unwrap()
                .set_modified(time)
                .unwrap();
            assert_eq!(is_binary_current(build, build), is_current, "{file}, {seconds}");
        }
    }
}
