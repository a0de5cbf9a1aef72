//! Expiring health records, which store whether an upstream server recently responded or how it failed. Each record
//! covers only what actually failed, so that other requests are not affected: one IP address rather than its host, one
//! port rather than the whole host, one URL rather than the server.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_content::Url;
use parking_lot::Mutex;

/// Maximum number of records of upstream servers' recent responses and failures. When the table is full, the record
/// that expires first is evicted.
const HEALTH_RECORDS_MAX: usize = 2048;

/// How long the node remembers that an upstream server responded or failed, unless the server specifies a time with
/// `Retry-After`.
pub(super) const HEALTH_RECORD_TTL: Duration = Duration::from_secs(600);

/// The key of a health record: its scope, and the name of the host, address or URL as shown in messages.
pub(super) type HealthRecordKey = (HealthRecordScope, String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum HealthRecordScope {
    /// The reachability of a server (`host:port`) or the parent proxy.
    Host,
    /// An IP address of a host that did not respond. The host's other addresses are tried first.
    Address,
    /// A URL, or the base URL of a repository, that is temporarily avoided after a 429 or 503 response with `Retry-After`.
    Url,
    /// A container registry that is rate-limiting this site's manifest requests.
    Registry,
    /// A server whose content did not match the repository metadata. Other servers are tried first. The server is not
    /// considered down, and is still used for files that no other server has.
    WrongContent,
    /// A server for which a proxy returned its own block page instead of a package, or for which all detours fail.
    BlockPage,
    /// A server that has failed again after its own `Retry-After`. Requests are still sent, but do not wait for it again.
    FutilePause,
    /// A server whose latest download failed with an error status. Only the health report reads this record.
    ServerError,
}

#[derive(Debug, Clone)]
pub(super) enum ServerHealth {
    /// The server responded recently, so it does not need to be probed.
    Responding,
    /// The server accepts connections, but a request for this URL timed out. The server does not count as down yet,
    /// because only this URL may be slow.
    Unresponsive(Url),
    /// A request for this URL has failed both before and after a pause.
    StillFailing(Url),
    Fault(Fault),
}

#[derive(Debug, Clone)]
pub(super) struct HealthRecord {
    pub(super) health: ServerHealth,
    pub(super) since: Timestamp,
    pub(super) expires_at: Timestamp,
}

/// The table of health records. Expired records are ignored, except by [`HealthRecords::was_last_seen_down`].
pub(super) struct HealthRecords {
    table: Mutex<HashMap<HealthRecordKey, HealthRecord>>,
    /// The first [`HEALTH_RECORDS_MAX`] servers that have responded since the node started. They never expire.
    responded: Mutex<HashSet<String>>,
    clock: Clock,
}

impl HealthRecords {
    pub(super) fn new(clock: Clock) -> Self {
        Self { table: Mutex::default(), responded: Mutex::default(), clock }
    }

    pub(super) fn get(&self, key: &HealthRecordKey) -> Option<HealthRecord> {
        self.table.lock().get(key).filter(|record| self.clock.now() < record.expires_at).cloned()
    }

    /// Returns the fault in the health record for `key`, unless that record has expired.
    pub(super) fn unexpired_fault(&self, key: &HealthRecordKey) -> Option<Fault> {
        match self.get(key)?.health {
            ServerHealth::Fault(fault) => Some(fault),
            _ => None,
        }
    }

    pub(super) fn insert(&self, key: HealthRecordKey, health: ServerHealth, ttl: Duration) {
        if matches!(health, ServerHealth::Responding) {
            let mut responded = self.responded.lock();
            if responded.len() < HEALTH_RECORDS_MAX && !responded.contains(&key.1) {
                responded.insert(key.1.clone());
            }
        }
        insert_with_eviction(&mut self.table.lock(), key, health, self.clock.now(), ttl);
    }

    pub(super) fn has_responded(&self, server: &str) -> bool {
        self.responded.lock().contains(server)
    }

    pub(super) fn has_any_server_responded(&self) -> bool {
        !self.responded.lock().is_empty()
    }

    pub(super) fn has_server_responded_after(&self, time: Timestamp, counts: impl Fn(&str) -> bool) -> bool {
        let has_responded = |it: &HealthRecord| matches!(it.health, ServerHealth::Responding) && it.since >= time;
        self.table.lock().iter().any(|((_, server), record)| has_responded(record) && counts(server))
    }

    pub(super) fn remove(&self, key: &HealthRecordKey) {
        self.table.lock().remove(key);
    }

    /// Returns the recorded error if the host is down. Each call extends the lifetime of that record. A background task
    /// probes the host until the record expires, so probing continues for as long as requests for the host keep
    /// arriving.
    pub(super) fn fault_if_host_down(&self, host: &HealthRecordKey) -> Option<Fault> {
        let now = self.clock.now();
        match self.table.lock().get_mut(host)? {
            HealthRecord { health: ServerHealth::Fault(fault), expires_at, .. } if now < *expires_at => {
                *expires_at = now + HEALTH_RECORD_TTL;
                Some(fault.clone())
            }
            _ => None,
        }
    }

    /// Returns whether the host has been down continuously since `since`.
    pub(super) fn is_down_since(&self, host: &HealthRecordKey, since: Timestamp) -> bool {
        self.get(host).is_some_and(|record| record.since == since && matches!(record.health, ServerHealth::Fault(_)))
    }

    /// Returns whether the host's last health record is a failure, even if that record has expired.
    pub(super) fn was_last_seen_down(&self, host: &HealthRecordKey) -> bool {
        matches!(self.table.lock().get(host), Some(HealthRecord { health: ServerHealth::Fault(_), .. }))
    }

    /// Records that a request for `url` failed. Returns the current time if this failure marks the host as down. A
    /// response timeout marks the host as down only after two different URLs have timed out with no response in
    /// between.
    pub(super) fn record_failure(&self, host: &HealthRecordKey, fault: &Fault, url: &Url) -> Option<Timestamp> {
        let now = self.clock.now();
        let is_timeout = matches!(fault.cause, Cause::NoResponse { .. });
        let mut table = self.table.lock();
        let known = table.get_mut(host).filter(|record| now < record.expires_at).map(|record| &mut record.health);
        let (health, since) = match known {
            Some(ServerHealth::Fault(known)) => {
                *known = fault.clone();
                return None;
            }
            Some(ServerHealth::Unresponsive(other)) if is_timeout && other == url => return None,
            Some(ServerHealth::Responding) | None if is_timeout => (ServerHealth::Unresponsive(url.clone()), None),
            _ => (ServerHealth::Fault(fault.clone()), Some(now)),
        };
        insert_with_eviction(&mut table, host.clone(), health, now, HEALTH_RECORD_TTL);
        since
    }

    /// Lists the faults in the unexpired health records whose scope satisfies `is_wanted`, sorted by host or URL.
    pub(super) fn list_unexpired_faults(&self, is_wanted: impl Fn(HealthRecordScope) -> bool) -> Vec<(String, Fault)> {
        let now = self.clock.now();
        let to_entry = |(key, record): (&HealthRecordKey, &HealthRecord)| match &record.health {
            ServerHealth::Fault(fault) if now < record.expires_at && is_wanted(key.0) => {
                Some((key.1.clone(), fault.clone()))
            }
            _ => None,
        };
        let mut faults: Vec<_> = self.table.lock().iter().filter_map(to_entry).collect();
        faults.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        faults
    }
}

fn insert_with_eviction(
    table: &mut HashMap<HealthRecordKey, HealthRecord>,
    key: HealthRecordKey,
    health: ServerHealth,
    now: Timestamp,
    ttl: Duration,
) {
    if table.len() >= HEALTH_RECORDS_MAX && !table.contains_key(&key) {
        let next_to_expire = table.iter().min_by_key(|(_, record)| record.expires_at).map(|(key, _)| key.clone());
        next_to_expire.and_then(|key| table.remove(&key));
    }
    table.insert(key, HealthRecord { health, since: now, expires_at: now + ttl });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host_key(name: &str) -> HealthRecordKey {
        (HealthRecordScope::Host, name.into())
    }

    fn url(path: &str) -> Url {
        Url::parse(&format!("http://a{path}")).unwrap()
    }

    fn connection_refused_fault() -> Fault {
        Fault::new(Cause::Refused { address: "a:80".into() })
    }

    /// Returns an empty table and its manual clock.
    fn empty_records_and_clock() -> (HealthRecords, Clock) {
        let clock = Clock::manual(Timestamp(0));
        (HealthRecords::new(clock.clone()), clock)
    }

    #[test]
    fn health_record_affects_only_its_key_until_expired_or_removed() {
        let (records, clock) = empty_records_and_clock();
        for name in ["a:80", "b:80"] {
            records.insert(
                (HealthRecordScope::WrongContent, name.into()),
                ServerHealth::Fault(connection_refused_fault()),
                HEALTH_RECORD_TTL,
            );
        }
        records.remove(&(HealthRecordScope::WrongContent, "b:80".into()));
        assert!(records.fault_if_host_down(&host_key("a:80")).is_none());
        clock.advance(HEALTH_RECORD_TTL - Duration::from_secs(1));
        assert_eq!(records.list_unexpired_faults(|_| true), [("a:80".to_owned(), connection_refused_fault())]);
        clock.advance(Duration::from_secs(1));
        assert!(
            records.list_unexpired_faults(|_| true).is_empty()
                && records.get(&(HealthRecordScope::WrongContent, "a:80".into())).is_none()
        );
    }

    #[test]
    fn timeouts_on_one_path_do_not_mark_host_down() {
        let records = empty_records_and_clock().0;
        let a = host_key("a:80");
        let timeout_fault = Fault::new(Cause::NoResponse { host: "a".into(), waited_ms: 30_000 });
        let is_down = |path: &str| records.record_failure(&a, &timeout_fault, &url(path)).is_some();
        assert!(!is_down("/x") && !is_down("/x"), "timeouts for one URL do not mark the host as down");
        assert!(records.fault_if_host_down(&a).is_none() && records.list_unexpired_faults(|_| true).is_empty());
        records.insert(a.clone(), ServerHealth::Responding, HEALTH_RECORD_TTL);
        assert!(!is_down("/y"), "the host has responded in the meantime");
        assert!(is_down("/x"));
        assert_eq!(records.fault_if_host_down(&a), Some(timeout_fault.clone()));
    }

    #[test]
    fn host_stays_down_until_it_responds_or_record_expires() {
        let (records, clock) = empty_records_and_clock();
        let a = host_key("a:80");
        let b = host_key("b:80");
        let since = records.record_failure(&a, &connection_refused_fault(), &url("/")).unwrap();
        assert!(records.record_failure(&b, &connection_refused_fault(), &url("/")).is_some());
        clock.advance(HEALTH_RECORD_TTL / 2);
        assert!(
            records.record_failure(&b, &connection_refused_fault(), &url("/")).is_none(),
            "the outage was already recorded"
        );
        assert!(records.fault_if_host_down(&a).is_some());
        clock.advance(HEALTH_RECORD_TTL / 2);
        assert_eq!((records.is_down_since(&a, since), records.is_down_since(&b, since)), (true, false));
        assert!(records.fault_if_host_down(&b).is_none() && records.was_last_seen_down(&b));
        records.insert(a.clone(), ServerHealth::Responding, HEALTH_RECORD_TTL);
        assert!(
            records.fault_if_host_down(&a).is_none()
                && !records.is_down_since(&a, since)
                && !records.was_last_seen_down(&a)
        );
    }

    #[test]
    fn full_table_evicts_record_that_expires_first() {
        let (records, clock) = empty_records_and_clock();
        for i in 0..=HEALTH_RECORDS_MAX {
            records.record_failure(&host_key(&i.to_string()), &connection_refused_fault(), &url("/"));
            clock.advance(Duration::from_millis(1));
        }
        assert_eq!(records.list_unexpired_faults(|_| true).len(), HEALTH_RECORDS_MAX);
        assert!(
            records.fault_if_host_down(&host_key("0")).is_none()
                && records.fault_if_host_down(&host_key("1")).is_some()
        );
    }
}
