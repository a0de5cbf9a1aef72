//! Reports this process's resource usage for monitoring, and runs other programs.

use std::io;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// A snapshot of this process's resource usage.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ResourceUsage {
    /// CPU time used by all threads since the process started.
    pub cpu_seconds: f64,
    /// The resident set size, including mapped files.
    pub resident_bytes: u64,
    pub open_files: u64,
    pub open_files_max: u64,
}

/// Returns the current resource usage. Values that the system does not provide are zero.
pub fn resource_usage() -> ResourceUsage {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    let resident = pages.and_then(|pages| pages.split(' ').nth(1)?.parse::<u64>().ok()).unwrap_or(0);
    let open_files = std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64);
    ResourceUsage {
        cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        resident_bytes: resident * rustix::param::page_size() as u64,
        open_files,
        open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
    }
}

/// Runs a program without input and blocks until it exits. Only its standard error is captured.
///
/// # Errors
/// Fails if the program cannot be started or exceeds the timeout. After a timeout, the program is killed.
pub fn run_with_timeout(command: &mut Command, timeout: Duration) -> io::Result<Output> {
    const CHILD_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
    // The output is expected to fit in the pipe buffer, so it is not read until the program exits.
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut waited = Duration::ZERO;
    while child.try_wait()?.is_none() {
        if waited >= timeout {
            child.kill()?;
            child.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(CHILD_EXIT_POLL_INTERVAL);
        waited += CHILD_EXIT_POLL_INTERVAL;
    }
    child.wait_with_output()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_process_returns_its_exit_status_or_is_killed_on_timeout() {
        let output =
            run_with_timeout(Command::new("sh").args(["-c", "echo no >&2; exit 3"]), Duration::from_secs(60)).unwrap();
        assert_eq!((output.status.code(), &output.stderr[..]), (Some(3), &b"no\n"[..]));
        let timeout_error = run_with_timeout(Command::new("sleep").arg("600"), Duration::from_millis(10)).unwrap_err();
        assert_eq!(timeout_error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(
            run_with_timeout(&mut Command::new("/nonexistent"), Duration::ZERO).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn usage_reports_cpu_memory_and_open_files() {
        let usage = resource_usage();
        assert!(usage.cpu_seconds > 0.0 && usage.resident_bytes > 1 << 20, "{usage:?}");
        assert!(usage.open_files > 0 && usage.open_files < usage.open_files_max, "{usage:?}");
    }
}
