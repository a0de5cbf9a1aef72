//! Limits a node's uploads to its peers, so that they do not slow down the person at the machine.

use std::time::Duration;

use imirror_base::os::rate::RateLimiter;
use imirror_protocol::WORKSTATION_UPLOAD_DIVISOR;
use tokio::time::Instant;

/// The permitted bytes per second for each Mbit/s of the network interface.
const BYTES_PER_SECOND_PER_MEGABIT: u64 = 125_000 / WORKSTATION_UPLOAD_DIVISOR;

/// The speed in Mbit/s that is assumed for a network interface that reports none, as wireless interfaces do.
const UNKNOWN_INTERFACE_MEGABITS: u32 = 100;

/// Limited uploads are written in pieces of this size, so that each of many transfers advances several times a second.
pub(super) const LIMITED_WRITE_BYTES_MAX: usize = 8 * 1024;

/// Smaller writes are never delayed, because they include the messages that keep a waiting peer from timing out.
const LIMITED_WRITE_BYTES_MIN: usize = 1024;

/// The limit for all uploads together. It counts bytes per Mbit/s of the network interface, whose speed can change.
#[derive(Debug)]
pub(super) struct UploadLimit(RateLimiter);

impl UploadLimit {
    pub(super) fn new() -> Self {
        Self(RateLimiter::new(Some(BYTES_PER_SECOND_PER_MEGABIT)))
    }

    /// Returns how long to wait before writing `bytes`. `interface_speed` is in Mbit/s.
    pub(super) fn delay_for(&self, bytes: usize, interface_speed: Option<u32>, now: Instant) -> Duration {
        let megabits = interface_speed.unwrap_or(UNKNOWN_INTERFACE_MEGABITS).max(1);
        let delay = self.0.reserve_bytes((bytes as u64).div_ceil(megabits.into()), now);
        if bytes < LIMITED_WRITE_BYTES_MIN { Duration::ZERO } else { delay }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_use_half_of_the_interface_after_a_short_burst() {
        for (interface_speed, expected_millis) in [(Some(1000), 750), (Some(100), 9750), (None, 9750)] {
            let limit = UploadLimit::new();
            let now = Instant::now();
            assert_eq!(limit.delay_for(62_500_000, interface_speed, now).as_millis(), expected_millis);
            assert_eq!(limit.delay_for(5, interface_speed, now), Duration::ZERO);
        }
    }
}
