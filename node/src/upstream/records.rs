//! Expiring health records of upstream servers. Each record covers only what actually failed, so that other requests
//! are not affected: one IP address rather than its host, one port rather than the whole host, one URL rather than the
//! server.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::content::Url;
use crate::fault::{Cause, Fault};
use crate::os::clock::{Clock, Timestamp};

/// Maximum number of health records. When the table is full, the record that expires first is evicted.
const HEALTH_RECORDS_MAX: usize = 2048;

/// Lifetime of a health record, unless the server specifies one with `Retry-After`.
pub(super) const HEALTH_RECORD_TTL: Duration = Duration::from_secs(600);

/// The key of a health record: its scope, and the name of the host, address or URL as shown in messages.
pub(super) type HealthRecordKey = (FailureScope, String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum FailureScope {
    /// The reachability of a server (`host:port`) or the parent proxy.
    Host,
    /// An IP address of a host that did not respond. The host's other addresses are tried first.
    Address,
    /// A URL that is temporarily avoided after a 429 or 503 response with `Retry-After`.
    Url,
    /// A container registry that is rate-limiting this site's manifest requests.
    Registry,
    /// A server whose content did not match the repository metadata. Other servers are tried first. The server is not
    /// considered down, and is still used for files that no other server has.
    Content,
    /// A server for which a proxy returned its own block page instead of a package.
    Page,
}

#[derive(Debug, Clone)]
pub(super) enum ServerState {
    /// The server responded recently, so it does not need to be probed.
    Responding,
    /// The server accepts connections, but a request for this URL timed out. The server does not count as down yet,
    /// because only this URL may be slow.
    Unresponsive(Url),
    Fault(Fault),
}

#[derive(Debug, Clone)]
pub(super) struct HealthRecord {
    pub(super) reason: ServerState,
    pub(super) since: Timestamp,
    pub(super) until: Timestamp,
}

/// The table of health records. Expired records are ignored, except by [`HealthRecords::was_down`].
pub(super) struct HealthRecords {
    table: Mutex<HashMap<HealthRecordKey, HealthRecord>>,
    clock: Clock,
}

impl HealthRecords {
    pub(super) fn new(clock: Clock) -> Self {
        Self { table: Mutex::default(), clock }
    }

    pub(super) fn get(&self, name: &HealthRecordKey) -> Option<HealthRecord> {
        self.table.lock().get(name).filter(|record| self.clock.now() < record.until).cloned()
    }

    /// Returns the fault in the health record for `name`, unless that record has expired.
    pub(super) fn fault(&self, name: &HealthRecordKey) -> Option<Fault> {
        match self.get(name)?.reason {
            ServerState::Fault(fault) => Some(fault),
            _ => None,
        }
    }

    pub(super) fn insert(&self, name: HealthRecordKey, reason: ServerState, time: Duration) {
        insert(&mut self.table.lock(), name, reason, self.clock.now(), time);
    }

    pub(super) fn remove(&self, name: &HealthRecordKey) {
        self.table.lock().remove(name);
    }

    /// Returns the recorded fault if the host is down. Each call extends the lifetime of the host's health record, so
    /// the host is probed for as long as requests for it keep arriving.
    pub(super) fn outage_fault(&self, host: &HealthRecordKey) -> Option<Fault> {
        let now = self.clock.now();
        match self.table.lock().get_mut(host)? {
            HealthRecord { reason: ServerState::Fault(fault), until, .. } if now < *until => {
                *until = now + HEALTH_RECORD_TTL;
                Some(fault.clone())
            }
            _ => None,
        }
    }

    /// Returns whether the host has been down continuously since `since`.
    pub(super) fn is_down_since(&self, host: &HealthRecordKey, since: Timestamp) -> bool {
        self.get(host).is_some_and(|record| record.since == since && matches!(record.reason, ServerState::Fault(_)))
    }

    /// Returns whether the host's last health record is a failure, even if that record has expired.
    pub(super) fn was_down(&self, host: &HealthRecordKey) -> bool {
        matches!(self.table.lock().get(host), Some(HealthRecord { reason: ServerState::Fault(_), .. }))
    }

    /// Records that a request for `url` failed. Returns the current time if this failure marks the host as down. A
    /// response timeout marks the host as down only after two different URLs have timed out with no response in
    /// between.
    pub(super) fn record_failure(&self, host: &HealthRecordKey, fault: &Fault, url: &Url) -> Option<Timestamp> {
        let now = self.clock.now();
        let is_silent = matches!(fault.cause, Cause::NoResponse { .. });
        let mut table = self.table.lock();
        let known = table.get_mut(host).filter(|record| now < record.until).map(|record| &mut record.reason);
        let (reason, since) = match known {
            Some(ServerState::Fault(known)) => {
                *known = fault.clone();
                return None;
            }
            Some(ServerState::Unresponsive(other)) if is_silent && other == url => return None,
            Some(ServerState::Responding) | None if is_silent => (ServerState::Unresponsive(url.clone()), None),
            _ => (ServerState::Fault(fault.clone()), Some(now)),
        };
        insert(&mut table, host.clone(), reason, now, HEALTH_RECORD_TTL);
        since
    }

    /// Lists the faults in the unexpired health records whose scope satisfies `is_wanted`, sorted by host or URL.
    pub(super) fn faults(&self, is_wanted: impl Fn(FailureScope) -> bool) -> Vec<(String, Fault)> {
        let now = self.clock.now();
        let line = |(name, record): (&HealthRecordKey, &HealthRecord)| match &record.reason {
            ServerState::Fault(fault) if now < record.until && is_wanted(name.0) => {
                Some((name.1.clone(), fault.clone()))
            }
            _ => None,
        };
        let mut faults: Vec<_> = self.table.lock().iter().filter_map(line).collect();
        faults.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        faults
    }
}

fn insert(
    table: &mut HashMap<HealthRecordKey, HealthRecord>,
    name: HealthRecordKey,
    reason: ServerState,
    now: Timestamp,
    time: Duration,
) {
    if table.len() >= HEALTH_RECORDS_MAX && !table.contains_key(&name) {
        let first = table.iter().min_by_key(|(_, record)| record.until).map(|(name, _)| name.clone());
        first.and_then(|name| table.remove(&name));
    }
    table.insert(name, HealthRecord { reason, since: now, until: now + time });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str) -> HealthRecordKey {
        (FailureScope::Host, name.into())
    }

    fn url(path: &str) -> Url {
        Url::parse(&format!("http://a{path}")).unwrap()
    }

    fn refused() -> Fault {
        Fault::new(Cause::Refused { address: "a:80".into() })
    }

    /// Returns an empty table and its manual clock.
    fn records() -> (HealthRecords, Clock) {
        let clock = Clock::manual(Timestamp(0));
        (HealthRecords::new(clock.clone()), clock)
    }

    #[test]
    fn health_record_affects_only_its_key_until_expired_or_removed() {
        let (records, clock) = records();
        for name in ["a:80", "b:80"] {
            records.insert((FailureScope::Content, name.into()), ServerState::Fault(refused()), HEALTH_RECORD_TTL);
        }
        records.remove(&(FailureScope::Content, "b:80".into()));
        assert!(records.outage_fault(&host("a:80")).is_none());
        clock.advance(HEALTH_RECORD_TTL - Duration::from_secs(1));
        assert_eq!(records.faults(|_| true), [("a:80".to_owned(), refused())]);
        clock.advance(Duration::from_secs(1));
        assert!(records.faults(|_| true).is_empty() && records.get(&(FailureScope::Content, "a:80".into())).is_none());
    }

    #[test]
    fn timeouts_on_one_path_do_not_mark_host_down() {
        let (records, a) = (records().0, host("a:80"));
        let silent = Fault::new(Cause::NoResponse { host: "a".into(), waited_ms: 30_000 });
        let is_down = |path: &str| records.record_failure(&a, &silent, &url(path)).is_some();
        assert!(!is_down("/x") && !is_down("/x"), "timeouts for one URL do not mark the host as down");
        assert!(records.outage_fault(&a).is_none() && records.faults(|_| true).is_empty());
        records.insert(a.clone(), ServerState::Responding, HEALTH_RECORD_TTL);
        assert!(!is_down("/y"), "the host has responded in the meantime");
        assert!(is_down("/x"));
        assert_eq!(records.outage_fault(&a), Some(silent.clone()));
    }

    #[test]
    fn host_stays_down_until_it_responds_or_record_expires() {
        let (records, clock) = records();
        let (a, b) = (host("a:80"), host("b:80"));
        let since = records.record_failure(&a, &refused(), &url("/")).unwrap();
        assert!(records.record_failure(&b, &refused(), &url("/")).is_some());
        clock.advance(HEALTH_RECORD_TTL / 2);
        assert!(records.record_failure(&b, &refused(), &url("/")).is_none(), "the outage was already recorded");
        assert!(records.outage_fault(&a).is_some());
        clock.advance(HEALTH_RECORD_TTL / 2);
        assert_eq!((records.is_down_since(&a, since), records.is_down_since(&b, since)), (true, false));
        assert!(records.outage_fault(&b).is_none() && records.was_down(&b));
        records.insert(a.clone(), ServerState::Responding, HEALTH_RECORD_TTL);
        assert!(records.outage_fault(&a).is_none() && !records.is_down_since(&a, since) && !records.was_down(&a));
    }

    #[test]
    fn full_table_evicts_record_that_expires_first() {
        let (records, clock) = records();
        for i in 0..=HEALTH_RECORDS_MAX {
            records.record_failure(&host(&i.to_string()), &refused(), &url("/"));
            clock.advance(Duration::from_millis(1));
        }
        assert_eq!(records.faults(|_| true).len(), HEALTH_RECORDS_MAX);
        assert!(records.outage_fault(&host("0")).is_none() && records.outage_fault(&host("1")).is_some());
    }
}
