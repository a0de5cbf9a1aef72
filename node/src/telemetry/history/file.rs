//! The on-disk format of the traffic history: fixed-size records at fixed offsets, each with a checksum.
//!
//! Records are overwritten in place, so each update writes only a few bytes. A record that was torn by a crash fails
//! its checksum and is ignored.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::ring::Slot;
use super::{History, TOTALS_FIELDS, TrafficTotals};

/// The number of records that hold the totals. They are written alternately, so one of them is always intact.
const TOTALS: usize = 2;

/// The size of a record in bytes. A record consists of a start time, the sums and a checksum.
const RECORD: usize = LAYOUT.record();

/// A version of the record format. The name is part of every checksum, so that a record of one version cannot be
/// mistaken for another.
struct Layout {
    name: &'static str,
    sums: usize,
}

const LAYOUT: Layout = Layout { name: "imirror history 2", sums: TOTALS_FIELDS };

/// The previous record format, which lacks the final `bytes_saved` field.
const PREVIOUS_LAYOUT: Layout = Layout { name: "imirror history 1", sums: TOTALS_FIELDS - 1 };

impl Layout {
    const fn record(&self) -> usize {
        8 + self.sums * 8 + 8
    }
}

/// The open history file, which takes about 190 KB on disk.
#[derive(Debug)]
pub struct File {
    file: std::fs::File,
    /// A sequence number for the totals. It selects the record to write next, and identifies the newer one on reading.
    turn: u64,
}

impl File {
    /// Opens or creates the file (mode 0640) and loads its intact records.
    ///
    /// If the file is new, the history is imported from `earlier`, the file of the previous format. That file is left
    /// unchanged, so that an older version can still use it.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or read.
    pub fn open(path: &Path, earlier: &Path) -> io::Result<(Self, History)> {
        let file = OpenOptions::new().create(true).read(true).write(true).truncate(false).mode(0o640).open(path)?;
        let mut bytes = Vec::new();
        (&file).take(size(&History::default()) as u64).read_to_end(&mut bytes)?;
        let (turn, history) = match (bytes.is_empty(), std::fs::File::open(earlier)) {
            (true, Ok(earlier)) => {
                earlier.take(size(&History::default()) as u64).read_to_end(&mut bytes)?;
                decode(&bytes, &PREVIOUS_LAYOUT)
            }
            _ => decode(&bytes, &LAYOUT),
        };
        Ok((Self { file, turn }, history))
    }

    /// Writes the changed records. Blocks on the disk, but does not sync, because losing a minute of statistics is
    /// acceptable.
    pub fn write(&mut self, changes: Changes) -> io::Result<()> {
        self.turn += 1;
        let place = (self.turn % TOTALS as u64) as usize;
        self.file.write_all_at(&encode(self.turn, &changes.total), (place * RECORD) as u64)?;
        for (place, slot) in changes.slots {
            self.file.write_all_at(&encode(slot.start, &slot.sums), (place * RECORD) as u64)?;
        }
        Ok(())
    }
}

/// The records that have changed since the history was last written.
#[derive(Debug)]
pub struct Changes {
    total: TrafficTotals,
    slots: Vec<(usize, Slot)>,
}

impl History {
    /// Returns the changes since the last call.
    pub fn take_changes(&mut self) -> Changes {
        let mut first = TOTALS;
        let mut slots = Vec::new();
        for ring in &mut self.rings {
            let len = ring.len();
            slots.extend(ring.take_unwritten().map(|(place, slot)| (first + place, slot)));
            first += len;
        }
        Changes { total: self.total, slots }
    }
}

fn size(history: &History) -> usize {
    (TOTALS + history.rings.iter().map(super::Ring::len).sum::<usize>()) * RECORD
}

/// Decodes the intact records of a file. Returns the sequence number of the newer totals, and the history.
fn decode(bytes: &[u8], layout: &Layout) -> (u64, History) {
    let mut history = History::default();
    let mut records = bytes.chunks(layout.record()).map(|bytes| record(bytes, layout));
    let totals = records.by_ref().take(TOTALS).flatten();
    let (turn, total) = totals.max_by_key(|(turn, _)| *turn).unwrap_or_default();
    history.total = total;
    for ring in &mut history.rings {
        for place in 0..ring.len() {
            if let Some(Some((start, sums))) = records.next() {
                ring.restore(place, start, sums, layout.name != LAYOUT.name);
            }
        }
    }
    (turn, history)
}

fn encode(start: u64, sums: &TrafficTotals) -> [u8; RECORD] {
    let mut record = [0; RECORD];
    let numbers = std::iter::once(start).chain(sums.numbers());
    for (field, number) in record.chunks_mut(8).zip(numbers) {
        field.copy_from_slice(&number.to_le_bytes());
    }
    let check = checksum(&record[..RECORD - 8], &LAYOUT);
    record[RECORD - 8..].copy_from_slice(&check);
    record
}

fn record(bytes: &[u8], layout: &Layout) -> Option<(u64, TrafficTotals)> {
    let (fields, sum) = bytes.split_at_checked(layout.record() - 8)?;
    if sum != checksum(fields, layout) {
        return None;
    }
    let mut numbers = fields.chunks_exact(8).map(|field| field.try_into().map_or(0, u64::from_le_bytes));
    let start = numbers.next()?;
    let sums = TrafficTotals::from_numbers(std::array::from_fn(|_| numbers.next().unwrap_or(0)));
    Some((start, if layout.sums == TOTALS_FIELDS { sums } else { sums.with_savings() }))
}

fn checksum(fields: &[u8], layout: &Layout) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(layout.name.as_bytes()).update(fields);
    let mut sum = [0; 8];
    hasher.finalize_xof().fill(&mut sum);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::clock::Timestamp;
    use crate::telemetry::history::Span;

    fn sums(n: u64) -> TrafficTotals {
        TrafficTotals { bytes_from_disk: n, bytes_to_clients: 3 * n, ..TrafficTotals::default() }
    }

    fn kept(dir: &Path) -> (File, History) {
        File::open(&dir.join("traffic"), &dir.join("history")).unwrap()
    }

    #[test]
    fn history_survives_a_restart_and_keeps_counting() {
        let dir = tempfile::tempdir().unwrap();
        let at = Timestamp(1_793_526_185_007);
        let (mut file, mut history) = kept(dir.path());
        for round in 1..=3 {
            history.record(Timestamp(at.0 + round * 2000), sums(round * 10));
            file.write(history.take_changes()).unwrap();
        }
        assert!(history.take_changes().slots.is_empty());
        let (mut file, mut again) = kept(dir.path());
        assert_eq!((again.total(), again.series(Span::Hour, at)), (sums(30), history.series(Span::Hour, at)));
        // After a restart, the process's counters start from zero again.
        again.record(Timestamp(at.0 + 10_000), sums(1));
        file.write(again.take_changes()).unwrap();
        assert_eq!(kept(dir.path()).1.total(), sums(31));
        let len = std::fs::metadata(dir.path().join("traffic")).unwrap().len();
        assert!(len <= size(&history) as u64 && size(&history) < 200_000, "{len}");
    }

    /// The test builds the file byte by byte, in the format that the first version wrote.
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
        let (seconds, rings) = (at.unix_seconds(), [(10, 360), (300, 576), (3600, 744)]);
        let mut file = [record(1, 700, 100), record(2, 900, 100)].concat();
        for (step, len) in rings {
            let (start, place) = (seconds / step * step, (seconds / step % len) as usize);
            let before = file.len();
            file.resize(before + len as usize * 104, 0);
            file[before + place * 104..][..104].copy_from_slice(&record(start, 50, 20));
        }
        std::fs::write(dir.path().join("history"), &file).unwrap();
        let (mut new, mut history) = kept(dir.path());
        let check = |history: &History| {
            assert_eq!((history.total().bytes_saved, history.total().hits), (800, 8));
            assert_eq!(history.hours(at, 9).iter().map(|(_, sums)| sums.bytes_saved).collect::<Vec<_>>(), [30]);
            assert_eq!(history.since(Timestamp(at.0 - 600_000), at).bytes_saved, 30);
        };
        check(&history);
        // The new file receives the complete history, and the old file stays unchanged for the older version.
        new.write(history.take_changes()).unwrap();
        assert!(std::fs::read(dir.path().join("history")).unwrap() == file);
        std::fs::remove_file(dir.path().join("history")).unwrap();
        check(&kept(dir.path()).1);
    }

    #[test]
    fn torn_record_is_skipped_and_the_others_are_loaded() {
        let mut history = History::default();
        let day = Timestamp(1_793_491_200_000);
        for hour in 0..5 {
            history.record(Timestamp(day.0 + hour * 3_600_000), sums(hour * 7));
        }
        let (whole, now) = (bytes_of(&mut history), Timestamp(day.0 + 5 * 3_600_000));
        assert_eq!(decode(&whole, &LAYOUT).1.hours(now, 9).len(), 5);
        let (mut seen_without, mut seen_older) = (0, 0);
        for torn in 0..whole.len() / RECORD {
            let mut bytes = whole.clone();
            bytes[torn * RECORD + 9] ^= 1;
            let (_, read) = decode(&bytes, &LAYOUT);
            seen_without += usize::from(read.hours(now, 9).len() == 4);
            seen_older += usize::from(read.total() != history.total());
            assert!(read.hours(now, 9).len() >= 4);
        }
        assert_eq!((seen_without, seen_older), (5, 1), "each record once, and the newer of the totals");
        // Decoding a truncated file must not panic.
        for len in [0, 1, RECORD - 1, RECORD, RECORD + 50, whole.len() - 1] {
            decode(&whole[..len], &LAYOUT);
        }
    }

    /// Returns the contents that the history file would have after its first write.
    fn bytes_of(history: &mut History) -> Vec<u8> {
        let mut bytes = vec![0; size(history)];
        let changes = history.take_changes();
        bytes[RECORD..2 * RECORD].copy_from_slice(&encode(1, &changes.total));
        for (place, slot) in changes.slots {
            bytes[place * RECORD..][..RECORD].copy_from_slice(&encode(slot.start, &slot.sums));
        }
        bytes
    }
}
