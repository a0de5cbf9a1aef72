//! Waits for conditions that other processes bring about.

use std::time::{Duration, Instant};

/// The pause after a check is this many times as long as the check took, within the limits below. Many checks start a
/// process, so with a short fixed pause a waiting test would use most of a core.
const PAUSE_PER_CHECK_TIME: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// How long a test waits for a condition, unless it needs longer.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Calls `check` until it returns a value. Returns `None` if `timeout` passes first.
pub fn poll_for<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let start = Instant::now();
        let result = check();
        if result.is_some() || Instant::now() >= deadline {
            return result;
        }
        std::thread::sleep((start.elapsed() * PAUSE_PER_CHECK_TIME).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Calls `done` until it returns true. Returns false if `timeout` passes first.
#[must_use]
pub fn poll_until(timeout: Duration, mut done: impl FnMut() -> bool) -> bool {
    poll_for(timeout, || done().then_some(())).is_some()
}

/// Calls `done` until it returns true. Panics after [`DEFAULT_TIMEOUT`].
#[track_caller]
pub fn wait_until(done: impl FnMut() -> bool) {
    assert!(poll_until(DEFAULT_TIMEOUT, done), "timed out");
}
