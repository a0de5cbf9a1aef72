//! Clocks. Ages are measured with a monotonic clock that keeps running while the machine is suspended. With the wall
//! clock, setting the time back would keep cached files fresh for too long. Log timestamps and times of day come from
//! the wall clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Milliseconds since 1970-01-01 UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Subtracts `by` from this timestamp, saturating at 1970.
    pub fn earlier_by(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(by.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns the start of this timestamp's day in the local time zone.
    pub fn start_of_local_day(self) -> Self {
        let zoned = jiff::Timestamp::from_millisecond(i64::try_from(self.0).unwrap_or(0)).unwrap_or_default();
        let start = zoned.to_zoned_datetime(local_time_zone()).start_of_day();
        start.map_or(self, |start| Self(u64::try_from(start.timestamp().as_millisecond()).unwrap_or(0)))
    }

    /// Formats the timestamp in the local time zone, to the minute: `2026-11-01 09:43`.
    pub fn format_local_to_minute(self) -> String {
        self.format_local("%Y-%m-%d %H:%M")
    }

    /// Formats the timestamp in the local time zone. `format` must be a valid `strftime` format.
    pub fn format_local(self, format: &str) -> String {
        let zoned = jiff::Timestamp::from_millisecond(i64::try_from(self.0).unwrap_or(0)).unwrap_or_default();
        zoned.to_zoned_datetime(local_time_zone()).strftime(format).to_string()
    }

    /// Returns the number of whole seconds since 1970-01-01 UTC.
    pub fn unix_seconds(self) -> u64 {
        self.0 / 1000
    }

    /// Converts the timestamp to a `SystemTime`, which the date formatting functions require.
    pub fn to_system_time(self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.0)
    }

    /// Converts a `SystemTime`, such as a date parsed from a header. Dates before 1970 become 1970.
    pub fn from_system_time(time: SystemTime) -> Self {
        Self(time.duration_since(UNIX_EPOCH).map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl std::ops::Add<Duration> for Timestamp {
    type Output = Self;
    fn add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Interval between checks of the wall clock for a forward jump, in milliseconds.
const WALL_CLOCK_CHECK_INTERVAL_MILLIS: u64 = 1000;

/// Forward jumps of the wall clock that are shorter than this many milliseconds are ignored.
const CLOCK_JUMP_MIN_MILLIS: u64 = 1000;

/// The source of all timestamps in the program. Cloning it is cheap.
#[derive(Debug, Clone)]
pub struct Clock(ClockSource);

#[derive(Debug, Clone)]
enum ClockSource {
    System(Arc<MonotonicClockState>),
    Manual(Arc<AtomicU64>),
    #[cfg(debug_assertions)]
    Virtual(Arc<super::simulation::VirtualClock>),
}

/// State of the monotonic clock, in milliseconds. `started_at` is the wall-clock time at which the machine booted, and
/// `checked_at` is the uptime at which the wall clock was last read.
#[derive(Debug)]
struct MonotonicClockState {
    started_at: AtomicU64,
    checked_at: AtomicU64,
}

impl MonotonicClockState {
    fn new(uptime: u64, wall: Timestamp) -> Self {
        Self { started_at: wall.0.saturating_sub(uptime).into(), checked_at: uptime.into() }
    }

    /// Returns the current time, computed as the machine's boot time plus `uptime`.
    ///
    /// Forward jumps of the wall clock are followed, because a machine without a clock battery boots with a time in the
    /// past and corrects it later. Backward jumps are ignored, so that ages keep increasing.
    fn now(&self, uptime: u64, wall: impl FnOnce() -> Timestamp) -> Timestamp {
        let checked_at = self.checked_at.load(Ordering::Relaxed);
        let is_due = uptime >= checked_at.saturating_add(WALL_CLOCK_CHECK_INTERVAL_MILLIS);
        if is_due && self.checked_at.compare_exchange(checked_at, uptime, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        {
            let started_at = wall().0.saturating_sub(uptime);
            let jump = started_at.saturating_sub(self.started_at.load(Ordering::Relaxed));
            if jump >= CLOCK_JUMP_MIN_MILLIS {
                self.started_at.store(started_at, Ordering::Relaxed);
                tracing::info!("the system clock jumped forward by {} s", jump / 1000);
            }
        }
        Timestamp(self.started_at.load(Ordering::Relaxed) + uptime)
    }
}

fn local_time_zone() -> jiff::tz::TimeZone {
    #[cfg(debug_assertions)]
    if let Some(zone) = TIME_ZONE_OF_TEST.with_borrow(Clone::clone) {
        return zone;
    }
    jiff::tz::TimeZone::system()
}

#[cfg(debug_assertions)]
thread_local! {
    pub static TIME_ZONE_OF_TEST: std::cell::RefCell<Option<jiff::tz::TimeZone>> = Default::default();
}

/// Returns the milliseconds since boot, including time spent suspended, which `Instant` would omit.
fn uptime_millis() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1000 + u64::try_from(time.tv_nsec).unwrap_or(0) / 1_000_000
}

#[allow(clippy::disallowed_methods)] // Timestamps read the wall clock only through this function.
fn wall_clock() -> Timestamp {
    Timestamp::from_system_time(SystemTime::now())
}

impl Clock {
    /// Creates a clock that follows the system time.
    pub fn system() -> Self {
        #[cfg(debug_assertions)]
        if let Some(clock) = super::simulation::clock() {
            return Self(ClockSource::Virtual(clock));
        }
        Self(ClockSource::System(Arc::new(MonotonicClockState::new(uptime_millis(), wall_clock()))))
    }

    /// Creates a clock for tests that moves only when `advance` is called.
    pub fn manual(at: Timestamp) -> Self {
        Self(ClockSource::Manual(Arc::new(AtomicU64::new(at.0))))
    }

    /// Returns the current time for measuring ages. The value never decreases.
    pub fn now(&self) -> Timestamp {
        match &self.0 {
            ClockSource::System(state) => state.now(uptime_millis(), wall_clock),
            ClockSource::Manual(at) => Timestamp(at.load(Ordering::Relaxed)),
            #[cfg(debug_assertions)]
            ClockSource::Virtual(clock) => clock.now(),
        }
    }

    /// Returns the wall-clock time, for display and for times of day. Unlike `now`, it can jump backwards.
    pub fn wall_time(&self) -> Timestamp {
        match &self.0 {
            ClockSource::System(_) => wall_clock(),
            ClockSource::Manual(_) => self.now(),
            #[cfg(debug_assertions)]
            ClockSource::Virtual(clock) => clock.now(),
        }
    }

    /// Advances a manual clock. Has no effect on the system clock.
    pub fn advance(&self, by: Duration) {
        if let ClockSource::Manual(at) = &self.0 {
            at.fetch_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }
}

/// Caches the value of the `Date` response header (RFC 9110 5.6.7). The value comes from the wall clock and is
/// formatted at most once per second.
#[derive(Debug, Default)]
pub struct CachedDateHeader {
    text: String,
    until: Timestamp,
}

impl CachedDateHeader {
    #[allow(clippy::disallowed_methods)] // The `Date` header must show the system's wall-clock time.
    pub fn text(&mut self, now: Timestamp) -> &str {
        if now >= self.until {
            let time = SystemTime::now();
            self.text = httpdate::fmt_http_date(time);
            self.until = now + Duration::from_millis(1000 - Timestamp::from_system_time(time).0 % 1000);
        }
        &self.text
    }

    /// Returns the current wall-clock time minus `age`, formatted as an HTTP date.
    pub fn format_now_minus(age: Duration) -> String {
        httpdate::fmt_http_date(wall_clock().earlier_by(age).to_system_time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_date_is_formatted_once_per_second() {
        let mut date = CachedDateHeader::default();
        let now = Timestamp(1_000_000);
        let is_now = |text: &str| {
            let date = httpdate::parse_http_date(text).unwrap();
            (Timestamp::from_system_time(date) + Duration::from_secs(10)).0 > Clock::system().now().0
        };
        assert!(is_now(date.text(now)), "the date comes from the system clock");
        let until = date.until;
        assert!(until > now && until <= now + Duration::from_secs(1));
        date.text = "as it was".into();
        assert_eq!(date.text(Timestamp(until.0 - 1)), "as it was");
        assert!(is_now(date.text(until)));
    }

    #[test]
    fn clock_keeps_running_while_the_machine_is_suspended() {
        const HOUR_MILLIS: u64 = 3_600_000;
        let state = MonotonicClockState::new(5 * HOUR_MILLIS, Timestamp(100 * HOUR_MILLIS));
        let before =
            state.now(5 * HOUR_MILLIS, || unreachable!("the wall clock was read too recently to be read again"));
        assert_eq!(
            state.now(13 * HOUR_MILLIS, || Timestamp(108 * HOUR_MILLIS)).since(before),
            Duration::from_secs(8 * 3600)
        );
        assert!(uptime_millis() >= u64::try_from(clock_gettime(ClockId::Monotonic).tv_sec).unwrap() * 1000);
    }

    #[test]
    fn wall_clock_jumps_are_followed_forwards_but_not_backwards() {
        const YEAR_MILLIS: u64 = 365 * 86_400_000;
        // Simulate a machine that booted 30 seconds ago and has no clock battery, so its wall clock still shows 1970.
        let state = MonotonicClockState::new(30_000, Timestamp(30_000));
        assert_eq!(state.now(31_500, || Timestamp(31_700)), Timestamp(31_500), "a small drift is ignored");
        assert_eq!(state.now(33_000, || Timestamp(56 * YEAR_MILLIS)), Timestamp(56 * YEAR_MILLIS));
        assert_eq!(
            state.now(33_999, || unreachable!("the wall clock is read at most once a second")),
            Timestamp(56 * YEAR_MILLIS + 999)
        );
        assert_eq!(state.now(35_000, || Timestamp(55 * YEAR_MILLIS)), Timestamp(56 * YEAR_MILLIS + 2000));
        assert_eq!(state.now(37_000, || Timestamp(57 * YEAR_MILLIS)), Timestamp(57 * YEAR_MILLIS));
    }

    #[test]
    fn earlier_http_date_subtracts_the_age() {
        let parse_date = |age| {
            Timestamp::from_system_time(
                httpdate::parse_http_date(&CachedDateHeader::format_now_minus(Duration::from_secs(age))).unwrap(),
            )
        };
        let earlier = parse_date(1000);
        let now = parse_date(0);
        assert!(earlier + Duration::from_secs(1000) <= now);
        assert!(earlier < now && parse_date(u64::from(u32::MAX)) == Timestamp(0));
    }
}
