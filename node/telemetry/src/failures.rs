//! A short list of recent failures for the web UI and `imirror status`, in which repeated failures are merged. The
//! Prometheus error counters do not depend on this list.

use std::collections::VecDeque;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Timestamp;
use parking_lot::Mutex;

use super::status::RecentFailure;

/// The maximum number of entries in the list of recent failures. The oldest are dropped first.
const RECENT_FAILURES_MAX: usize = 20;

/// The maximum length of the URL and of the error message of a recent failure, in characters.
const FAILURE_TEXT_CHARS_MAX: usize = 300;

/// The most recent failures, newest first.
#[derive(Debug, Default)]
pub(super) struct RecentFailures(Mutex<VecDeque<RecentFailure>>);

impl RecentFailures {
    /// Adds a fault to the list of recent failures. Malformed requests are ignored, because they are the client's
    /// problem. The URL's query string is removed, because it may contain a secret.
    pub(super) fn record(&self, at: Timestamp, subject: &str, fault: &Fault) {
        if matches!(fault.cause, Cause::BadRequest { .. } | Cause::LongUrl { .. }) {
            return;
        }
        let subject = truncate_failure_text(subject.split('?').next().unwrap_or_default());
        let why = truncate_failure_text(&fault.to_string());
        let mut failures = self.0.lock();
        let duplicate = failures.iter().position(|known| known.what == subject && known.why == why);
        let previous_count = duplicate.and_then(|index| failures.remove(index)).map_or(0, |known| known.times);
        failures.push_front(RecentFailure { at, what: subject, why, times: previous_count + 1 });
        failures.truncate(RECENT_FAILURES_MAX);
    }

    /// Returns the recorded failures, newest first.
    pub(super) fn latest(&self) -> Vec<RecentFailure> {
        self.0.lock().iter().cloned().collect()
    }
}

fn truncate_failure_text(text: &str) -> String {
    match text.char_indices().nth(FAILURE_TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_are_merged_and_the_list_is_bounded() {
        let failures = RecentFailures::default();
        let record =
            |at: u64, subject: &str, message: &str| failures.record(Timestamp(at), subject, &Fault::internal(message));
        record(1, "http://example.org/a?key=secret", "x");
        record(2, "http://example.org/b", "x");
        record(3, "http://example.org/a", "x");
        failures.record(Timestamp(4), "/", &Fault::bad_request("no path"));
        let seen: Vec<_> = failures.latest().into_iter().map(|f| (f.at.0, f.what, f.times)).collect();
        assert_eq!(seen, [(3, "http://example.org/a".into(), 2), (2, "http://example.org/b".into(), 1)]);
        for i in 0..100 {
            record(i, &"é".repeat(1000), &i.to_string());
        }
        let latest = failures.latest();
        assert!(latest.len() == RECENT_FAILURES_MAX && latest[0].what.chars().count() == FAILURE_TEXT_CHARS_MAX + 1);
    }
}
