//! Leaves out the tests that this machine cannot run, and reports why.
//!
//! A fixture that needs root or a program calls one of the `require` functions, on the test's own thread. If the
//! requirement is not met, the test ends there. Rust cannot skip a test at run time, so the test counts as passed and
//! is reported separately. A test binary enables this by replacing the standard `#[test]` attribute:
//!
//! ```text
//! #[macro_use]
//! extern crate imirror_requirements;
//! ```

use std::fs::File;
use std::io::Write;
use std::panic::{UnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

pub use imirror_requirements_macro::test;

/// The environment variable with which `tests/run` names the file for the report. Without it, the report goes to
/// stderr.
const REPORT_FILE_VARIABLE: &str = "LEFT_OUT_TESTS_FILE";

/// The panic payload that ends a test. It holds the missing requirement.
struct UnmetRequirement(String);

/// Runs the body of a test, and reports the test as left out if it ends at an unmet requirement.
pub fn run_test(body: impl FnOnce() + UnwindSafe) {
    if let Some(requirement) = run_until_unmet_requirement(body) {
        report_left_out(&requirement);
    }
}

fn run_until_unmet_requirement(body: impl FnOnce() + UnwindSafe) -> Option<String> {
    let payload = catch_unwind(body).err()?;
    Some(payload.downcast::<UnmetRequirement>().unwrap_or_else(|failure| resume_unwind(failure)).0)
}

/// Reports that the current test, or a part of it, was left out because it needs `requirement`.
pub fn report_left_out(requirement: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let written = match std::env::var_os(REPORT_FILE_VARIABLE) {
        Some(path) => File::options()
            .create(true)
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(format!("{requirement}\t{test}\n").as_bytes())),
        // The test runner would hide the output of `eprintln!`.
        None => std::io::stderr().write_all(format!("Left out, because it needs {requirement}: {test}\n").as_bytes()),
    };
    assert!(written.is_ok(), "cannot report a test that was left out: {written:?}");
}

/// Leaves out the current test unless `is_met`. `requirement` completes the sentence "The test needs …".
pub fn require(is_met: bool, requirement: &str) {
    if !is_met {
        resume_unwind(Box::new(UnmetRequirement(requirement.into())));
    }
}

/// Requires root with the right to create namespaces, which root lacks in most containers.
pub fn require_root() {
    static IS_MET: LazyLock<bool> = LazyLock::new(|| command_succeeds(&["unshare", "--mount", "--net", "true"]));
    require(*IS_MET, "root with the right to create namespaces");
}

/// Requires user namespaces, in which any user can mount a tmpfs. Some distributions restrict them.
pub fn require_user_namespaces() {
    static IS_MET: LazyLock<bool> =
        LazyLock::new(|| command_succeeds(&["unshare", "--map-root-user", "--mount", "--net", "true"]));
    require(*IS_MET, "user namespaces");
}

/// Requires programs, each of which is an absolute path or a name in `PATH`.
pub fn require_programs(programs: &[&str]) {
    programs.iter().for_each(|program| require(has_program(program), &format!("the program {program}")));
}

/// Returns whether `program`, which is an absolute path or a name in `PATH`, is installed.
pub fn has_program(program: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(program).is_file())
}

/// Requires a file or directory that `tests/install-dependencies` creates. `path` is relative to the workspace.
pub fn require_download(path: &str) {
    let exists = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path).exists();
    require(exists, &format!("{path} from tests/install-dependencies"));
}

/// Returns whether a command can be started and exits with 0.
pub fn command_succeeds(words: &[&str]) -> bool {
    Command::new(words[0]).args(&words[1..]).output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::{require_programs, run_until_unmet_requirement};

    #[test]
    fn unmet_requirement_ends_a_test_but_a_failure_is_not_hidden() {
        assert_eq!(run_until_unmet_requirement(|| require_programs(&["sh", "/bin/sh"])), None);
        let unmet = run_until_unmet_requirement(|| {
            require_programs(&["sh", "no-such-program"]);
            panic!("the test has continued");
        });
        assert_eq!(unmet.as_deref(), Some("the program no-such-program"));
        assert!(catch_unwind(|| run_until_unmet_requirement(|| panic!("deliberate failure"))).is_err());
    }
}
