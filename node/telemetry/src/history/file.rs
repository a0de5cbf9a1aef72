//! The on-disk format of the traffic history: fixed-size records at fixed offsets, each with a checksum.
//!
//! Records are overwritten in place, so each update writes only a few bytes. A record that was torn by a crash fails
//! its checksum and is ignored.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::ring::IntervalSlot;
use super::{TOTALS_FIELD_COUNT, TrafficHistory, TrafficTotals};

/// The number of records in the history file that hold the all-time totals. The records are written alternately, so a
/// crash during a write leaves one of them intact.
const ALL_TIME_TOTALS_RECORD_COUNT: usize = 2;

/// The size in bytes of one record in the history file. A record consists of a start time, the traffic totals and a
/// checksum.
const RECORD_BYTES: usize = CURRENT_RECORD_FORMAT.record_bytes();

/// A version of the history file's record format. The version's name is included in every record's checksum, so a
/// record of one version cannot be mistaken for a record of another.
struct RecordFormat {
    name: &'static str,
    totals_field_count: usize,
}

const CURRENT_RECORD_FORMAT: RecordFormat =
    RecordFormat { name: "imirror history 2", totals_field_count: TOTALS_FIELD_COUNT };

/// The previous record format, which lacks the final `bytes_saved` field.
const PREVIOUS_RECORD_FORMAT: RecordFormat =
    RecordFormat { name: "imirror history 1", totals_field_count: TOTALS_FIELD_COUNT - 1 };

impl RecordFormat {
    const fn record_bytes(&self) -> usize {
        // The start time, the totals and the checksum take eight bytes each.
        8 + self.totals_field_count * 8 + 8
    }
}

/// The open history file, which takes about 190 KB on disk.
#[derive(Debug)]
pub struct HistoryFile {
    file: std::fs::File,
    /// The sequence number of the last write of the all-time totals. The file has two records for these totals. The
    /// number selects the record to overwrite next, and identifies the newer record when the file is read.
    sequence: u64,
}

impl HistoryFile {
    /// Opens or creates the file (mode 0640) and loads its intact records.
    ///
    /// If the file is new, the history is imported from `legacy_path`, the file in which older versions of imirror kept
    /// it. That file is left unchanged, so that it is still usable after a downgrade.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or read.
    pub fn open(path: &Path, legacy_path: &Path) -> io::Result<(Self, TrafficHistory)> {
        let file = OpenOptions::new().create(true).read(true).write(true).truncate(false).mode(0o640).open(path)?;
        let mut bytes = Vec::new();
        (&file).take(history_file_size(&TrafficHistory::default()) as u64).read_to_end(&mut bytes)?;
        let (sequence, history) = if bytes.is_empty()
            && let Ok(legacy_file) = std::fs::File::open(legacy_path)
        {
            legacy_file.take(history_file_size(&TrafficHistory::default()) as u64).read_to_end(&mut bytes)?;
            decode_history(&bytes, &PREVIOUS_RECORD_FORMAT)
        } else {
            decode_history(&bytes, &CURRENT_RECORD_FORMAT)
        };
        Ok((Self { file, sequence }, history))
    }

    /// Writes the changed records. Blocks on the disk, but does not sync, because losing a minute of statistics is
    /// acceptable.
    pub fn write(&mut self, changes: HistoryChanges) -> io::Result<()> {
        self.sequence += 1;
        let index = (self.sequence % ALL_TIME_TOTALS_RECORD_COUNT as u64) as usize;
        self.file.write_all_at(&encode_record(self.sequence, &changes.total), (index * RECORD_BYTES) as u64)?;
        for (index, slot) in changes.slots {
            self.file.write_all_at(&encode_record(slot.start, &slot.sums), (index * RECORD_BYTES) as u64)?;
        }
        Ok(())
    }
}

/// The records that have changed since the history was last written.
#[derive(Debug)]
pub struct HistoryChanges {
    total: TrafficTotals,
    slots: Vec<(usize, IntervalSlot)>,
}

impl TrafficHistory {
    /// Returns the all-time totals and the intervals that have changed since the previous call, for writing to the
    /// history file.
    pub fn take_unsaved_changes(&mut self) -> HistoryChanges {
        let mut first = ALL_TIME_TOTALS_RECORD_COUNT;
        let mut slots = Vec::new();
        for ring in &mut self.rings {
            let len = ring.len();
            slots.extend(ring.take_unsaved_slots().map(|(index, slot)| (first + index, slot)));
            first += len;
        }
        HistoryChanges { total: self.total, slots }
    }
}

fn history_file_size(history: &TrafficHistory) -> usize {
    (ALL_TIME_TOTALS_RECORD_COUNT + history.rings.iter().map(super::TrafficRingBuffer::len).sum::<usize>())
        * RECORD_BYTES
}

/// Decodes the intact records of a history file. Returns the sequence number of the most recently written all-time
/// totals, and the history.
fn decode_history(bytes: &[u8], record_format: &RecordFormat) -> (u64, TrafficHistory) {
    let mut history = TrafficHistory::default();
    let mut records = bytes.chunks(record_format.record_bytes()).map(|bytes| decode_record(bytes, record_format));
    let totals = records.by_ref().take(ALL_TIME_TOTALS_RECORD_COUNT).flatten();
    let (sequence, total) = totals.max_by_key(|(sequence, _)| *sequence).unwrap_or_default();
    history.total = total;
    let is_imported = record_format.name != CURRENT_RECORD_FORMAT.name;
    for ring in &mut history.rings {
        for index in 0..ring.len() {
            if let Some(Some((start, sums))) = records.next() {
                ring.restore_saved_interval(index, start, sums, is_imported);
            }
        }
    }
    (sequence, history)
}

fn encode_record(start: u64, sums: &TrafficTotals) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    let numbers = std::iter::once(start).chain(sums.to_field_array());
    for (field, number) in record.chunks_mut(8).zip(numbers) {
        field.copy_from_slice(&number.to_le_bytes());
    }
    let check = record_checksum(&record[..RECORD_BYTES - 8], &CURRENT_RECORD_FORMAT);
    record[RECORD_BYTES - 8..].copy_from_slice(&check);
    record
}

fn decode_record(bytes: &[u8], record_format: &RecordFormat) -> Option<(u64, TrafficTotals)> {
    let (fields, sum) = bytes.split_at_checked(record_format.record_bytes() - 8)?;
    if sum != record_checksum(fields, record_format) {
        return None;
    }
    let mut numbers = fields.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let start = numbers.next()?;
    let sums = TrafficTotals::from_field_array(std::array::from_fn(|_| numbers.next().unwrap_or(0)));
    let has_bytes_saved = record_format.totals_field_count == TOTALS_FIELD_COUNT;
    Some((start, if has_bytes_saved { sums } else { sums.with_estimated_bytes_saved() }))
}

fn record_checksum(fields: &[u8], record_format: &RecordFormat) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(record_format.name.as_bytes()).update(fields);
    let mut sum = [0; 8];
    hasher.finalize_xof().fill(&mut sum);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::ChartTimeSpan;
    use imirror_base::os::clock::Timestamp;

    fn example_totals(n: u64) -> TrafficTotals {
        TrafficTotals { bytes_from_disk: n, bytes_to_clients: 3 * n, ..TrafficTotals::default() }
    }

    fn open_history(dir: &Path) -> (HistoryFile, TrafficHistory) {
        HistoryFile::open(&dir.join("traffic"), &dir.join("history")).unwrap()
    }

    #[test]
    fn history_survives_a_restart_and_keeps_counting() {
        let dir = tempfile::tempdir().unwrap();
        let at = Timestamp(1_793_526_185_007);
        let (mut file, mut history) = open_history(dir.path());
        for round in 1..=3 {
            history.record_counter_sample(Timestamp(at.0 + round * 2000), example_totals(round * 10));
            file.write(history.take_unsaved_changes()).unwrap();
        }
        assert!(history.take_unsaved_changes().slots.is_empty());
        let (mut file, mut reloaded) = open_history(dir.path());
        assert_eq!(
            (reloaded.all_time_totals(), reloaded.rate_series(ChartTimeSpan::Hour, at)),
            (example_totals(30), history.rate_series(ChartTimeSpan::Hour, at))
        );
        // After a restart, the process's counters start from zero again.
        reloaded.record_counter_sample(Timestamp(at.0 + 10_000), example_totals(1));
        file.write(reloaded.take_unsaved_changes()).unwrap();
        assert_eq!(open_history(dir.path()).1.all_time_totals(), example_totals(31));
        let len = std::fs::metadata(dir.path().join("traffic")).unwrap().len();
        assert!(len <= history_file_size(&history) as u64 && history_file_size(&history) < 200_000, "{len}");
    }

    /// The test builds the history file byte by byte, in the format that the first version of imirror wrote.
    #[test]
    fn history_in_the_previous_format_is_imported() {
        let dir = tempfile::tempdir().unwrap();
        let record = |start: u64, to_clients: u64, from_upstream: u64| {
            let numbers = [start, 0, 0, 0, from_upstream, to_clients, 0, 9, 8, 1, 0, 0];
            let fields: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
            let sum = blake3::hash(&[b"imirror history 1", &fields[..]].concat());
            [fields, sum.as_bytes()[..8].to_vec()].concat()
        };
        let at = Timestamp(1_793_526_180_000);
        let seconds = at.unix_seconds();
        let rings = [(10, 360), (300, 576), (3600, 744)];
        let mut file = [record(1, 700, 100), record(2, 900, 100)].concat();
        for (step, len) in rings {
            let start = seconds / step * step;
            let index = (seconds / step % len) as usize;
            let before = file.len();
            file.resize(before + len as usize * 104, 0);
            file[before + index * 104..][..104].copy_from_slice(&record(start, 50, 20));
        }
        std::fs::write(dir.path().join("history"), &file).unwrap();
        let (mut new, mut history) = open_history(dir.path());
        let check = |history: &TrafficHistory| {
            assert_eq!((history.all_time_totals().bytes_saved, history.all_time_totals().hits), (800, 8));
            assert_eq!(history.hourly_totals(at, 9).iter().map(|(_, sums)| sums.bytes_saved).collect::<Vec<_>>(), [30]);
            assert_eq!(history.traffic_since(Timestamp(at.0 - 600_000), at).bytes_saved, 30);
        };
        check(&history);
        // The imported history is written to the new file in full. The old file stays unchanged, so that a downgrade
        // can still use it.
        new.write(history.take_unsaved_changes()).unwrap();
        assert!(std::fs::read(dir.path().join("history")).unwrap() == file);
        std::fs::remove_file(dir.path().join("history")).unwrap();
        check(&open_history(dir.path()).1);
    }

    #[test]
    fn torn_record_is_skipped_and_the_others_are_loaded() {
        let mut history = TrafficHistory::default();
        let day = Timestamp(1_793_491_200_000);
        for hour in 0..5 {
            history.record_counter_sample(Timestamp(day.0 + hour * 3_600_000), example_totals(hour * 7));
        }
        let intact = history_file_bytes(&mut history);
        let now = Timestamp(day.0 + 5 * 3_600_000);
        assert_eq!(decode_history(&intact, &CURRENT_RECORD_FORMAT).1.hourly_totals(now, 9).len(), 5);
        let mut seen_without = 0;
        let mut seen_older = 0;
        for torn in 0..intact.len() / RECORD_BYTES {
            let mut bytes = intact.clone();
            bytes[torn * RECORD_BYTES + 9] ^= 1;
            let (_, read) = decode_history(&bytes, &CURRENT_RECORD_FORMAT);
            seen_without += usize::from(read.hourly_totals(now, 9).len() == 4);
            seen_older += usize::from(read.all_time_totals() != history.all_time_totals());
            assert!(read.hourly_totals(now, 9).len() >= 4);
        }
        assert_eq!((seen_without, seen_older), (5, 1), "damage loses one record, or the newer totals");
        // Decoding a truncated file must not panic.
        for len in [0, 1, RECORD_BYTES - 1, RECORD_BYTES, RECORD_BYTES + 50, intact.len() - 1] {
            decode_history(&intact[..len], &CURRENT_RECORD_FORMAT);
        }
    }

    /// Returns the contents that the history file would have after its first write.
    fn history_file_bytes(history: &mut TrafficHistory) -> Vec<u8> {
        let mut bytes = vec![0; history_file_size(history)];
        let changes = history.take_unsaved_changes();
        bytes[RECORD_BYTES..2 * RECORD_BYTES].copy_from_slice(&encode_record(1, &changes.total));
        for (index, slot) in changes.slots {
            bytes[index * RECORD_BYTES..][..RECORD_BYTES].copy_from_slice(&encode_record(slot.start, &slot.sums));
        }
        bytes
    }
}
