//! Tracks the servers that accept connections, but fail downloads or stay silent. Only the health report reads this, so
//! it neither causes nor prevents a request.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;

/// How long an alarm outlasts its last failure if no probe would notice the recovery.
pub(super) const UNPROBED_ALARM_TTL: Duration = Duration::from_secs(60);

/// A working mirror has an occasional error, which a client's retry hides.
const ERRORS_FOR_ALARM: u32 = 3;

const FAILING_SERVERS_MAX: usize = 1024;

/// The failures of each server (`HOST:PORT`) since its last success.
#[derive(Default)]
pub(super) struct FailingServers(Mutex<BTreeMap<String, Failures>>);

struct Failures {
    count: u32,
    latest: Fault,
    expires_at: Timestamp,
}

impl FailingServers {
    pub(super) fn record_failure(&self, server: String, fault: Fault, now: Timestamp) {
        let mut servers = self.0.lock();
        servers.retain(|_, failures| now < failures.expires_at);
        let count = servers.remove(&server).map_or(0, |failures| failures.count).saturating_add(1);
        if servers.len() < FAILING_SERVERS_MAX {
            servers.insert(server, Failures { count, latest: fault, expires_at: now + UNPROBED_ALARM_TTL });
        }
    }

    pub(super) fn record_success(&self, server: &str) {
        self.0.lock().remove(server);
    }

    pub(super) fn list(&self, now: Timestamp) -> Vec<(String, Fault)> {
        let is_alarm = |failures: &Failures| {
            let is_silent = matches!(failures.latest.cause, Cause::NoResponse { .. });
            now < failures.expires_at && (is_silent || failures.count >= ERRORS_FOR_ALARM)
        };
        let servers = self.0.lock();
        servers.iter().filter(|(_, it)| is_alarm(it)).map(|(server, it)| (server.clone(), it.latest.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "example.org:80";

    fn error() -> Fault {
        Fault::new(Cause::Status { host: "example.org".into(), status: 503, retry_after: None })
    }

    #[test]
    fn only_consecutive_errors_raise_an_alarm_and_it_ends_within_a_minute() {
        let servers = FailingServers::default();
        let now = Timestamp(1_000_000);
        for _ in 0..10 {
            servers.record_success(SERVER);
            servers.record_failure(SERVER.into(), error(), now);
            servers.record_failure(SERVER.into(), error(), now);
            assert_eq!(servers.list(now), []);
        }
        servers.record_failure(SERVER.into(), error(), now);
        assert_eq!(servers.list(now + Duration::from_secs(59)), [(SERVER.to_owned(), error())]);

        let later = now + Duration::from_secs(60);
        assert_eq!(servers.list(later), []);
        servers.record_failure(SERVER.into(), error(), later);
        assert_eq!(servers.list(later), []);
    }

    #[test]
    fn silence_raises_an_alarm_until_the_next_response() {
        let servers = FailingServers::default();
        let silence = Fault::new(Cause::NoResponse { host: "example.org".into(), waited_ms: 20_000 });
        servers.record_failure(SERVER.into(), silence, Timestamp(0));
        assert_eq!(servers.list(Timestamp(0)).len(), 1);
        servers.record_success(SERVER);
        assert_eq!(servers.list(Timestamp(0)), []);
    }
}
