//! Text helpers that the command line and the web UI share.

use std::net::IpAddr;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;

use super::waits::bytes_per_second;
pub use imirror_base::os::terminal::{quote_for_shell, replace_control_character, replace_control_characters};

/// The maximum length of a host name (RFC 1035, section 2.3.4).
const HOST_NAME_LEN_MAX: usize = 253;

/// Returns whether a client's host name is safe to display. It must not contain unusual characters, or look like an
/// IP address, which could be mistaken for the address of another client.
pub fn is_displayable_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    (1..=HOST_NAME_LEN_MAX).contains(&name.len()) && name.bytes().all(is_allowed) && name.parse::<IpAddr>().is_err()
}

/// A run of at least this many hexadecimal digits counts as a digest. MD5, the shortest in use, has 32.
const DIGEST_DIGITS_MIN: usize = 32;

/// The number of digits to which a digest is shortened, as in the output of `docker images`.
const SHOWN_DIGEST_DIGITS: usize = 12;

/// Shortens a file name or an error message for display. Digests are cut to their first digits, and the `(os error N)`
/// that follows the description of a system error is removed.
pub fn shorten_for_display(text: &str) -> String {
    let mut parts = text.split(" (os error ");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest));
    let chars: Vec<char> = std::iter::once(first).chain(rest).flat_map(str::chars).collect();
    let runs = chars.chunk_by(|a, b| a.is_ascii_hexdigit() && b.is_ascii_hexdigit());
    runs.flat_map(|run| if run.len() < DIGEST_DIGITS_MIN { run } else { &run[..SHOWN_DIGEST_DIGITS] }).collect()
}

/// Formats a duration in a single unit, such as `3 min`, `2 h` or `5 d`.
pub fn format_rough_duration(duration: Duration) -> String {
    match duration.as_secs() {
        s if s < 60 => format!("{s} s"),
        s if s < 3600 => format!("{} min", s / 60),
        s if s < 48 * 3600 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

/// Formats how long ago a client did something, in whole minutes. With seconds, a viewer could match the client to an
/// entry in the list of recent requests, and learn which file the client downloaded.
pub fn format_minutes_ago(at: Timestamp, now: Timestamp) -> String {
    match now.since(at).as_secs() / 60 {
        0 => "just now".into(),
        minutes => format!("{} ago", format_rough_duration(Duration::from_secs(minutes * 60))),
    }
}

/// Formats a size with a binary unit, such as `12.3 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < units.len() {
        value /= 1024.0;
        unit += 1;
    }
    if bytes < 1024 { format!("{bytes} B") } else { format!("{value:.1} {}", units[unit]) }
}

/// Formats the duration of a transfer, such as `12 ms`, `95 s` or `4 min`.
pub(crate) fn format_transfer_time(time: Duration) -> String {
    match time.as_secs() {
        ..2 => format!("{} ms", time.as_millis()),
        seconds @ 2..180 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

/// Formats the duration and the rate of a transfer, such as `40 s at 300.0 KiB/s`.
pub fn format_time_and_rate(bytes: u64, time: Duration, format_size: impl Fn(u64) -> String) -> String {
    if bytes == 0 || time.is_zero() {
        return format_transfer_time(time);
    }
    format!("{} at {}/s", format_transfer_time(time), format_size(bytes_per_second(bytes, time)))
}

/// Formats the speed of a network link in the usual unit, such as `2.5 Gbit/s`.
pub fn format_link_speed(bytes_per_second: u64) -> String {
    let megabits = bytes_per_second as f64 * 8.0 / 1e6;
    let (value, unit) = match megabits {
        ..1.0 => (megabits * 1e3, "kbit/s"),
        ..1000.0 => (megabits, "Mbit/s"),
        _ => (megabits / 1e3, "Gbit/s"),
    };
    format!("{} {unit}", if value < 10.0 { (value * 10.0).round() / 10.0 } else { value.round() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_shortened_and_error_numbers_are_removed() {
        let digest = "0123456789abcdef".repeat(4);
        assert_eq!(shorten_for_display(&format!("{digest}-primary.xml.zst")), "0123456789ab-primary.xml.zst");
        assert_eq!(shorten_for_display("a: No route to host (os error 113); b"), "a: No route to host; b");
        assert_eq!(shorten_for_display("é_20260101120000.abcdef123456.deb"), "é_20260101120000.abcdef123456.deb");
    }

    #[test]
    fn age_in_minutes_has_no_seconds() {
        let ages = [59_000, 119_000, 7_200_000].map(|now| format_minutes_ago(Timestamp(0), Timestamp(now)));
        assert_eq!(ages, ["just now", "1 min ago", "2 h ago"]);
    }

    #[test]
    fn durations_and_speeds_are_formatted_in_one_unit() {
        let durations = [59, 3599, 7200, 172_800].map(|seconds| format_rough_duration(Duration::from_secs(seconds)));
        assert_eq!(durations, ["59 s", "59 min", "2 h", "2 d"]);
        let speeds = [25_000, 1_240_000, 12_500_000, 125_000_000, 312_500_000].map(format_link_speed);
        assert_eq!(speeds, ["200 kbit/s", "9.9 Mbit/s", "100 Mbit/s", "1 Gbit/s", "2.5 Gbit/s"]);
    }
}
