//! Measures the CPU load that this process causes.

use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

/// The smoothed fraction of the machine's CPU capacity that this process uses.
#[derive(Debug, Default)]
pub struct CpuLoad(Mutex<Option<LoadSample>>);

#[derive(Debug, Clone, Copy)]
struct LoadSample {
    cpu_time: Duration,
    at: Duration,
    fraction: f64,
}

impl CpuLoad {
    /// Takes a sample and returns the load over the last few seconds, from 0 to 1. Call it about once per second.
    pub fn current(&self) -> f64 {
        #[cfg(debug_assertions)]
        if super::simulation::is_active() {
            return 0.0;
        }
        let cpu_time = read_clock(ClockId::ProcessCPUTime);
        let at = read_clock(ClockId::Monotonic);
        let mut last = self.0.lock();
        let fraction = match *last {
            Some(last) if at > last.at => {
                let cpu_count = std::thread::available_parallelism().map_or(1, usize::from) as f64;
                let used = cpu_time.saturating_sub(last.cpu_time).as_secs_f64();
                moving_average(last.fraction, used / ((at - last.at).as_secs_f64() * cpu_count))
            }
            Some(last) => last.fraction,
            None => 0.0,
        };
        *last = Some(LoadSample { cpu_time, at, fraction });
        fraction
    }
}

/// Computes an exponential moving average in which the new sample has a weight of one half.
fn moving_average(previous: f64, sample: f64) -> f64 {
    (previous + sample.clamp(0.0, 1.0)) / 2.0
}

fn read_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_smoothed_and_stays_between_zero_and_one() {
        assert_eq!(moving_average(0.0, 1.0), 0.5);
        assert_eq!(moving_average(0.5, 7.0), 0.75);
        assert_eq!(moving_average(0.5, 0.0), 0.25);
        let cpu_load = CpuLoad::default();
        assert_eq!(cpu_load.current(), 0.0, "the first sample has no baseline");
        assert!((0.0..=1.0).contains(&cpu_load.current()));
    }
}
