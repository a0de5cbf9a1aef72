//! Measures the CPU time and the peak memory of a benchmark.

use std::io;

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time of this process, in seconds.
pub(crate) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Resets the peak memory counter and returns the current memory use, in KiB.
pub(crate) fn reset_peak_memory() -> io::Result<u64> {
    std::fs::write("/proc/self/clear_refs", "5")?;
    peak_memory_kib()
}

pub(crate) fn peak_memory_kib() -> io::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_ascii_whitespace().next()?.parse().ok()).ok_or_else(|| io::Error::other("no VmHWM"))
}
