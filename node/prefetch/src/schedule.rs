//! Pure functions that determine when the prefetcher runs.

use std::time::Duration;

const DAY_SECONDS: u64 = 24 * 3600;

/// Returns the time until the daily period for prefetching (`window`) begins, or zero during that period. Its start and
/// end are minutes since midnight. An end before the start means the next day.
pub(super) fn time_until_prefetch_hours(window: Option<(u16, u16)>, second_of_day: u64) -> Duration {
    let Some((start, end)) = window.map(|(start, end)| (u64::from(start) * 60, u64::from(end) * 60)) else {
        return Duration::ZERO;
    };
    let is_open = if start <= end {
        (start..end).contains(&second_of_day)
    } else {
        second_of_day >= start || second_of_day < end
    };
    // A window with the same start and end is open all day.
    if is_open || start == end {
        Duration::ZERO
    } else {
        Duration::from_secs((start + DAY_SECONDS - second_of_day) % DAY_SECONDS)
    }
}

/// Returns the time until the next check for new metadata. All nodes check at about the same time, so that they can
/// share one upstream request. Each node adds a small delay derived from `stagger`, an arbitrary number, so that one
/// node goes first.
pub(super) fn time_until_metadata_check(interval: Duration, now_millis: u64, stagger: u64) -> Duration {
    let interval = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX).max(1);
    let stagger = stagger % (interval / 4).clamp(1, 60_000);
    let since = now_millis.wrapping_sub(stagger) % interval;
    Duration::from_millis(interval - since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_until_prefetch_window_is_zero_only_inside_the_window() {
        let hour = |hour: u64| hour * 3600;
        let until = |window, at| time_until_prefetch_hours(window, at).as_secs();
        assert_eq!(until(None, hour(3)), 0);
        let night = Some((60, 360));
        assert_eq!([0, 1, 5, 6, 23].map(|at| until(night, hour(at))), [hour(1), 0, 0, hour(19), hour(2)]);
        assert_eq!((until(night, hour(6) - 1), until(night, hour(1) - 1)), (0, 1));
        let late = Some((22 * 60, 6 * 60));
        assert_eq!([21, 22, 23, 0, 5, 6].map(|at| until(late, hour(at))), [hour(1), 0, 0, 0, 0, hour(16)]);
        assert_eq!(until(Some((5, 5)), hour(7)), 0);
    }

    #[test]
    fn all_nodes_check_for_new_metadata_within_the_same_minute() {
        let hour = Duration::from_secs(3600);
        let at =
            |now: u64, stagger| now + u64::try_from(time_until_metadata_check(hour, now, stagger).as_millis()).unwrap();
        for now in [5 * 3_600_000, 5 * 3_600_000 + 1, 6 * 3_600_000 - 1] {
            assert_eq!(at(now, 0), 6 * 3_600_000);
            for stagger in [1, 59_999, 123_456_789] {
                let first = at(now, stagger);
                let slot = 6 * 3_600_000;
                let early = slot - 3_600_000;
                assert!((slot..slot + 60_000).contains(&first) || (early..early + 60_000).contains(&first), "{first}");
                assert!(first > now);
            }
        }
        assert!(time_until_metadata_check(Duration::from_millis(1), 7, 3) > Duration::ZERO);
    }
}
