//! Remembers what each mirror has recently shown, so that the next request does not pay for finding it out again. A weak
//! mirror is not down: at most, it is tried after the others.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::outages::host_and_port;
use super::records::{HEALTH_RECORD_TTL, HealthRecordScope, ServerHealth};
use crate::content::Url;
use crate::os::clock::Timestamp;
use crate::telemetry::status::{MirrorWeakness, WeakMirror};
use crate::upstream::{Requester, UpstreamClient};

const WEAK_MIRRORS_MAX: usize = 1024;

/// One record for each mirror (`HOST:PORT`), with the time at which each of its weaknesses expires.
#[derive(Default)]
pub(in crate::upstream) struct MirrorRecords(Mutex<BTreeMap<String, BTreeMap<MirrorWeakness, Timestamp>>>);

impl MirrorRecords {
    fn insert(&self, mirror: String, weakness: MirrorWeakness, now: Timestamp) {
        self.insert_unless(mirror, weakness, now, || false);
    }

    /// Calls `is_refuted` under the lock, so that [`Self::end_silence`] cannot run between the check and the insertion.
    fn insert_unless(
        &self,
        mirror: String,
        weakness: MirrorWeakness,
        now: Timestamp,
        is_refuted: impl FnOnce() -> bool,
    ) {
        let mut records = self.0.lock();
        if is_refuted() {
            return;
        }

        tracing::debug!(%mirror, ?weakness, "a mirror has shown a weakness");
        records.retain(|_, record| record.values().any(|expires_at| now < *expires_at));
        if records.len() < WEAK_MIRRORS_MAX || records.contains_key(&mirror) {
            records.entry(mirror).or_default().insert(weakness, now + HEALTH_RECORD_TTL);
        }
    }

    fn contains(&self, mirror: &str, weakness: MirrorWeakness, now: Timestamp) -> bool {
        self.0.lock().get(mirror).and_then(|record| record.get(&weakness)).is_some_and(|expires_at| now < *expires_at)
    }

    /// Call this after the response has been entered in the host's health record.
    pub(in crate::upstream) fn end_silence(&self, mirror: &str) {
        self.0.lock().get_mut(mirror).and_then(|record| record.remove(&MirrorWeakness::Silent));
    }

    fn list(&self, now: Timestamp) -> Vec<WeakMirror> {
        let describe = |(mirror, record): (&String, &BTreeMap<MirrorWeakness, Timestamp>)| {
            let weaknesses: Vec<_> =
                record.iter().filter(|(_, at)| now < **at).map(|(weakness, _)| *weakness).collect();
            (!weaknesses.is_empty()).then(|| WeakMirror { mirror: mirror.clone(), weaknesses })
        };
        self.0.lock().iter().filter_map(describe).collect()
    }
}

impl UpstreamClient {
    /// Records a weakness of the server of `url`, for all its paths.
    pub fn record_weakness(&self, url: &Url, weakness: MirrorWeakness) {
        self.0.mirror_records.insert(host_and_port(url), weakness, self.0.clock.now());
    }

    /// Records that a request for `url` has got no response since `asked_at`, unless its server has responded to another
    /// request meanwhile. The server's next response ends the silence.
    pub fn record_silence(&self, url: &Url, asked_at: Timestamp) {
        let has_responded = || {
            let last = self.0.records.get(&(HealthRecordScope::Host, host_and_port(url)));
            last.is_some_and(|last| matches!(last.health, ServerHealth::Responding) && last.since > asked_at)
        };
        self.0.mirror_records.insert_unless(
            host_and_port(url),
            MirrorWeakness::Silent,
            self.0.clock.now(),
            has_responded,
        );
    }

    /// Returns whether the server of `url` has recently shown `weakness`.
    pub fn has_weakness(&self, url: &Url, weakness: MirrorWeakness) -> bool {
        self.0.mirror_records.contains(&host_and_port(url), weakness, self.0.clock.now())
    }

    /// Returns whether the server of `url` is silent. If so, probes `url` in the background, because the caller will
    /// avoid the server, whose recovery would then go unnoticed.
    pub fn should_avoid_silent_mirror(&self, url: &Url, requester: &Requester) -> bool {
        let is_silent = self.has_weakness(url, MirrorWeakness::Silent);
        if is_silent
            && self.known_outage_error(url).is_none()
            && let Ok(admitted) = requester.admission()
        {
            drop(self.join_or_start_reachability_probe(url, admitted));
        }
        is_silent
    }

    /// Lists the mirrors that have an unexpired weakness, sorted by name.
    pub fn weak_mirrors(&self) -> Vec<WeakMirror> {
        self.0.mirror_records.list(self.0.clock.now())
    }
}

#[cfg(test)]
mod tests {
    use MirrorWeakness::{Lagging, Silent};

    use super::*;

    #[test]
    fn response_cannot_come_between_the_check_and_the_record_of_a_silence() {
        let records = MirrorRecords::default();
        for has_responded in [true, false] {
            records.insert_unless("a:80".into(), Silent, Timestamp(0), || {
                assert!(records.0.is_locked());
                has_responded
            });
            assert_eq!(records.contains("a:80", Silent, Timestamp(0)), !has_responded);
        }
    }

    #[test]
    fn each_weakness_expires_on_its_own_and_a_response_ends_only_the_silence() {
        let records = MirrorRecords::default();
        let start = Timestamp(0);
        let later = start + HEALTH_RECORD_TTL / 2;
        let expiry = start + HEALTH_RECORD_TTL;
        let weaknesses = |now| records.list(now).into_iter().flat_map(|it| it.weaknesses).collect::<Vec<_>>();
        records.insert("a:80".into(), Lagging, start);
        records.insert("a:80".into(), Silent, later);
        assert_eq!((weaknesses(later), weaknesses(expiry)), (vec![Silent, Lagging], vec![Silent]));
        assert!(records.contains("a:80", Lagging, later) && !records.contains("a:80", Lagging, expiry));
        records.end_silence("a:80");
        assert_eq!((weaknesses(later), records.list(expiry)), (vec![Lagging], vec![]));
    }
}
