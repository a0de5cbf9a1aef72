//! Gives a unit test a process of its own, because `cargo test` runs all tests in one.

use std::process::Command;
use std::{env, thread};

const PART_VARIABLE: &str = "TEST_PART";

/// Returns the part of the test that this process must run, if [`run_part`] has started it.
pub(crate) fn assigned_part() -> Option<usize> {
    env::var(PART_VARIABLE).ok()?.parse().ok()
}

/// Runs the calling test again in a new process, prints its output, and returns whether it has passed.
pub(crate) fn run_part(part: usize) -> bool {
    let mut command = Command::new(env::current_exe().unwrap());
    // A test's thread has the name of that test.
    command.args(["--exact", thread::current().name().unwrap(), "--nocapture", "--color=never"]);
    let output = command.env(PART_VARIABLE, part.to_string()).output().unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    print!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
    output.status.success() && stdout.contains(" 1 passed;")
}
