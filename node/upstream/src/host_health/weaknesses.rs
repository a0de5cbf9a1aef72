//! Remembers what each mirror has recently shown, so that the next request does not pay for finding it out again. A weak
//! mirror is not down: at most, it is tried after the others.

use std::collections::BTreeMap;

use imirror_base::os::clock::Timestamp;
use imirror_telemetry::status::{MirrorWeakness, WeakMirror};
use parking_lot::Mutex;

use super::records::HEALTH_RECORD_TTL;

const WEAK_MIRRORS_MAX: usize = 1024;

/// One record for each mirror (`HOST:PORT`), with the time at which each of its weaknesses expires.
#[derive(Default)]
pub(super) struct MirrorRecords(Mutex<BTreeMap<String, BTreeMap<MirrorWeakness, Timestamp>>>);

impl MirrorRecords {
    pub(super) fn insert(&self, mirror: String, weakness: MirrorWeakness, now: Timestamp) {
        self.insert_unless(mirror, weakness, now, || false);
    }

    /// Calls `is_refuted` under the lock, so that [`Self::end_silence`] cannot run between the check and the insertion.
    pub(super) fn insert_unless(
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

    pub(super) fn contains(&self, mirror: &str, weakness: MirrorWeakness, now: Timestamp) -> bool {
        self.0.lock().get(mirror).and_then(|record| record.get(&weakness)).is_some_and(|expires_at| now < *expires_at)
    }

    /// Call this after the response has been entered in the host's health record.
    pub(super) fn end_silence(&self, mirror: &str) {
        self.0.lock().get_mut(mirror).and_then(|record| record.remove(&MirrorWeakness::Silent));
    }

    pub(super) fn list(&self, now: Timestamp) -> Vec<WeakMirror> {
        let describe = |(mirror, record): (&String, &BTreeMap<MirrorWeakness, Timestamp>)| {
            let weaknesses: Vec<_> =
                record.iter().filter(|(_, at)| now < **at).map(|(weakness, _)| *weakness).collect();
            (!weaknesses.is_empty()).then(|| WeakMirror { mirror: mirror.clone(), weaknesses })
        };
        self.0.lock().iter().filter_map(describe).collect()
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
