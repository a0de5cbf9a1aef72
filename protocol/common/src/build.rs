//! Identifies the build of the running binary. The binary passes its commit in at startup, so that a new commit does
//! not recompile the libraries.

use std::sync::OnceLock;

const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<Option<&'static str>> = OnceLock::new();

/// Records the abbreviated commit from which the binary was built, if it is known. Only the first call has an effect.
pub fn set_commit(commit: Option<&'static str>) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the version that nodes and clients report, such as `0.9.0+1a2b3c4d`. The commit is build metadata in the
/// sense of Semantic Versioning, so it does not affect the order of versions. An unknown commit is omitted.
pub fn version_with_commit() -> String {
    commit().map_or(VERSION.into(), |commit| format!("{VERSION}+{commit}"))
}

/// Returns the text for `imirror --version`, such as `0.9.0 (1a2b3c4d)`. The commit is a separate word, because scripts
/// use the first word as a package version.
pub fn version_flag_text() -> String {
    commit().map_or(VERSION.into(), |commit| format!("{VERSION} ({commit})"))
}

fn commit() -> Option<&'static str> {
    *COMMIT.get()?
}
