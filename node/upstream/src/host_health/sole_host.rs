//! Tracks for how long the only host that the node knows has been unreachable. Clients without a hook get its cached
//! metadata only at the beginning of such an outage.

use http::StatusCode;
use imirror_base::os::clock::Timestamp;
use imirror_content::rules::stale_metadata::SOLE_HOST_STALE_PERIOD;
use parking_lot::Mutex;

use crate::connections::next_hop::NextHop;

/// The unreachable server (`HOST:PORT`), and when its stale metadata is last served. Unlike a health record, this does
/// not expire between two requests.
#[derive(Default)]
pub(super) struct StalePeriod(Mutex<Option<(String, Timestamp)>>);

impl StalePeriod {
    pub(super) fn get(&self) -> Option<(String, Timestamp)> {
        self.0.lock().clone()
    }

    pub(super) fn set(&self, period: Option<(String, Timestamp)>) {
        *self.0.lock() = period;
    }

    /// Returns the end of the period for an outage of `server`, which has lasted at least `since` that time.
    pub(super) fn begin_or_continue(&self, server: &str, since: Timestamp) -> Timestamp {
        let mut period = self.0.lock();
        if let Some((_, end)) = period.as_ref().filter(|(known, _)| known == server) {
            return *end;
        }
        let end = since + SOLE_HOST_STALE_PERIOD;
        *period = Some((server.to_owned(), end));
        tracing::warn!(
            "cannot reach {server}; clients without a hook get its cached metadata until {}",
            end.format_local_to_minute()
        );
        end
    }

    pub(super) fn record_response(&self, server: &str, via: &NextHop, status: StatusCode) {
        // A proxy reports its own failure to connect as a server error.
        if matches!(via, NextHop::Direct(_)) || !status.is_server_error() {
            self.0.lock().take_if(|(known, _)| known == server);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_begins_again_only_after_the_server_has_responded() {
        let period = StalePeriod::default();
        let parent = NextHop::Parent("proxy.example.org".into());
        let end_for_failure_at = |time| period.begin_or_continue("example.org:80", Timestamp(time));
        let end = end_for_failure_at(1);
        assert_eq!(end, Timestamp(1) + SOLE_HOST_STALE_PERIOD);

        period.record_response("example.net:80", &parent, StatusCode::OK);
        period.record_response("example.org:80", &parent, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(end_for_failure_at(2), end);

        period.record_response("example.org:80", &parent, StatusCode::NOT_FOUND);
        assert_eq!(end_for_failure_at(3), Timestamp(3) + SOLE_HOST_STALE_PERIOD);
    }
}
