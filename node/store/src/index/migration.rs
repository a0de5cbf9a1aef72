//! Converts the totals in the index of an earlier release.
//!
//! All other differences in earlier entries are optional fields, so an upgrade rewrites no entry, and a read-only cache
//! opens too. `tests/run releases::` opens the data of every release.

use std::collections::HashMap;

use imirror_content::KeyHash;
use redb::{Database, ReadTransaction, ReadableTable, Table};
use rustix::fs::Access;

use super::database::{ENTRIES_TABLE, TOTALS_TABLE};
use super::shares::{BY_DIGEST_TOTAL_KEY, DiskUsageCategory};
use super::{Index, parse_entry};

/// This key is in the table of totals once the total of [`DiskUsageCategory::ByDigest`] excludes distribution packages,
/// which earlier versions included.
const PACKAGES_EXCLUDED_KEY: &str = "by digest excludes packages";

impl Index {
    pub(super) fn migrate_totals(&self) {
        let is_outdated = self.with_read_transaction(|read| needs_recount(&read.open_table(TOTALS_TABLE)?));
        if is_outdated == Ok(true) && rustix::fs::access(&self.path, Access::WRITE_OK).is_ok() {
            let _guard = self.lock_commits();
            if self.with_db(recount_bytes_by_digest, || ()).is_err() {
                self.reopen_after_failure();
            }
        }
    }
}

/// Keeps a new index from being taken for an earlier one.
pub(super) fn mark_if_current(totals: &mut Table<'_, &str, u64>) -> Result<(), redb::Error> {
    if !needs_recount(totals)? {
        totals.insert(PACKAGES_EXCLUDED_KEY, 1)?;
    }
    Ok(())
}

fn needs_recount(totals: &impl ReadableTable<&'static str, u64>) -> Result<bool, redb::Error> {
    let has_bytes = totals.get(BY_DIGEST_TOTAL_KEY)?.is_some_and(|bytes| bytes.value() > 0);
    Ok(has_bytes && totals.get(PACKAGES_EXCLUDED_KEY)?.is_none())
}

/// Counts the bytes of [`DiskUsageCategory::ByDigest`] again from the entries.
fn recount_bytes_by_digest(db: &Database) -> Result<(), redb::Error> {
    let mut write = db.begin_write()?;
    write.set_quick_repair(true);
    let mut sizes = HashMap::new();
    for row in write.open_table(ENTRIES_TABLE)?.iter()? {
        let (key, entry) = row?;
        let entry = parse_entry(&KeyHash(*key.value()), entry.value())?;
        if DiskUsageCategory::from_url(&entry.url) == DiskUsageCategory::ByDigest {
            sizes.insert(entry.object, entry.size);
        }
    }
    let mut totals = write.open_table(TOTALS_TABLE)?;
    totals.insert(BY_DIGEST_TOTAL_KEY, sizes.values().sum::<u64>())?;
    totals.insert(PACKAGES_EXCLUDED_KEY, 1)?;
    drop(totals);
    Ok(write.commit()?)
}

/// Adds up the disk space of the entries, for an index without that total.
pub(super) fn sum_entry_bytes(read: &ReadTransaction) -> Result<u64, redb::Error> {
    read.open_table(ENTRIES_TABLE)?.iter()?.try_fold(0, |total, item| {
        let (key, entry) = item?;
        Ok(total + parse_entry(&KeyHash(*key.value()), entry.value()).map_or(0, |it| it.entry_disk_usage()))
    })
}
