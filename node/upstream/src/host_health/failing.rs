//! Tracks the servers that accept connections, but fail downloads or stay silent. Only the health report reads this, so
//! it neither causes nor prevents a request.

use std::collections::BTreeMap;
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Timestamp;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::{KeyHash, Url};
use parking_lot::Mutex;

/// How long an alarm outlasts its last failure if no probe would notice the recovery.
pub(super) const UNPROBED_ALARM_TTL: Duration = Duration::from_secs(60);

/// A working mirror has an occasional error, or one broken package.
const FAILURES_FOR_ALARM: usize = 3;

const FAILING_SERVERS_MAX: usize = 1024;

/// The failures of each server (`HOST:PORT`) since its last success.
#[derive(Default)]
pub(super) struct FailingServers(Mutex<BTreeMap<String, Failures>>);

struct Failures {
    /// The packages and other unchanging files that have failed. Retries of one file count once.
    files: Vec<KeyHash>,
    /// Retries count here, because a client cannot continue without its metadata.
    metadata_count: usize,
    silent_since: Option<Timestamp>,
    latest: Fault,
    expires_at: Timestamp,
}

fn is_metadata(url: &Url) -> bool {
    classify_url(url).class == ContentClass::MutableMetadata
}

impl FailingServers {
    pub(super) fn record_failure(&self, url: &Url, fault: Fault, now: Timestamp) {
        let mut servers = self.0.lock();
        servers.retain(|_, failures| now < failures.expires_at);
        let server = url.host_and_port();
        let (mut files, mut metadata_count, mut silent_since) =
            servers.remove(&server).map(|it| (it.files, it.metadata_count, it.silent_since)).unwrap_or_default();
        if let Cause::NoResponse { waited_ms, .. } = fault.cause {
            silent_since = silent_since.or(Some(now.earlier_by(Duration::from_millis(waited_ms))));
        } else if is_metadata(url) {
            metadata_count += 1;
        } else if files.len() < FAILURES_FOR_ALARM && !files.contains(&url.key_hash()) {
            files.push(url.key_hash());
        }
        if servers.len() < FAILING_SERVERS_MAX {
            let expires_at = now + UNPROBED_ALARM_TTL;
            servers.insert(server, Failures { files, metadata_count, silent_since, latest: fault, expires_at });
        }
    }

    /// Metadata does not show that packages work, because the node revalidates it after each failed package.
    pub(super) fn record_success(&self, url: &Url) {
        let mut servers = self.0.lock();
        if !servers.is_empty()
            && let Some(failures) = servers.get_mut(&url.host_and_port())
        {
            failures.metadata_count = 0;
            if !is_metadata(url) {
                failures.files.clear();
            }
        }
    }

    pub(super) fn end_silence(&self, server: &str) {
        if let Some(failures) = self.0.lock().get_mut(server) {
            failures.silent_since = None;
        }
    }

    pub(super) fn silent_since(&self, server: &str) -> Option<Timestamp> {
        self.0.lock().get(server)?.silent_since
    }

    pub(super) fn list(&self, now: Timestamp) -> Vec<(String, Fault)> {
        let is_alarm = |it: &Failures| {
            now < it.expires_at
                && (it.silent_since.is_some() || it.files.len() + it.metadata_count >= FAILURES_FOR_ALARM)
        };
        let servers = self.0.lock();
        servers.iter().filter(|(_, it)| is_alarm(it)).map(|(server, it)| (server.clone(), it.latest.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000);

    fn package(name: &str) -> Url {
        Url::parse(&format!("http://example.org/pool/{name}_1_all.deb")).unwrap()
    }

    fn metadata() -> Url {
        Url::parse("http://example.org/dists/stable/InRelease").unwrap()
    }

    fn error() -> Fault {
        Fault::new(Cause::Status { host: "example.org".into(), status: 503, retry_after: None })
    }

    #[test]
    fn only_consecutive_errors_of_several_packages_raise_an_alarm_and_it_ends_within_a_minute() {
        let servers = FailingServers::default();
        for _ in 0..10 {
            servers.record_success(&package("working"));
            ["a", "b", "a", "a", "b"].into_iter().for_each(|name| servers.record_failure(&package(name), error(), NOW));
            assert_eq!(servers.list(NOW), []);
        }
        servers.record_success(&metadata());
        servers.record_failure(&package("c"), error(), NOW);
        assert_eq!(servers.list(NOW + Duration::from_secs(59)), [("example.org:80".to_owned(), error())]);

        let later = NOW + Duration::from_secs(60);
        assert_eq!(servers.list(later), []);
        servers.record_failure(&package("d"), error(), later);
        assert_eq!(servers.list(later), []);
    }

    #[test]
    fn retries_of_metadata_raise_an_alarm_until_it_works() {
        let servers = FailingServers::default();
        (0..3).for_each(|_| servers.record_failure(&metadata(), error(), NOW));
        assert_eq!(servers.list(NOW).len(), 1);
        servers.record_success(&metadata());
        assert_eq!(servers.list(NOW), []);
    }

    #[test]
    fn silence_raises_an_alarm_until_the_next_response() {
        let servers = FailingServers::default();
        let silence = Fault::new(Cause::NoResponse { host: "example.org".into(), waited_ms: 20_000 });
        servers.record_failure(&package("a"), silence, NOW);
        assert_eq!(servers.list(NOW).len(), 1);
        servers.end_silence("example.org:80");
        assert_eq!(servers.list(NOW), []);
    }
}
