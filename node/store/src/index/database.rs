//! Opens the index file and recovers from damage. redb does not check a file that was closed cleanly, and can panic on
//! an invalid page. A panic, or an error that an intact file cannot cause, is treated as damage. The damaged file is
//! moved aside and replaced with an empty index, which the store then rebuilds.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::tasks;
use parking_lot::MutexGuard;
use redb::{Builder, Database, DatabaseError, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};
use rustix::io::Errno;

use super::Index;
use super::overlay::MemoryOverlay;

pub(super) const ENTRIES_TABLE: TableDefinition<'_, &[u8; 16], &[u8]> = TableDefinition::new("entries.1");

/// Maps each object to its reference count and its size in bytes.
pub(super) const OBJECTS_TABLE: TableDefinition<'_, &[u8; 32], (u32, u64)> = TableDefinition::new("objects.1");

/// Stores the number of objects and their total size in bytes.
pub(super) const TOTALS_TABLE: TableDefinition<'_, &str, u64> = TableDefinition::new("totals.1");

/// Size of redb's page cache. Its default of 1 GiB is too large for a node.
const REDB_PAGE_CACHE_BYTES: usize = 16 * 1024 * 1024;

/// An open database. The wrapper catches the panic that redb can raise when it closes a damaged file.
#[derive(Debug)]
pub(super) struct OpenDatabase(Option<Database>);

impl OpenDatabase {
    fn database(&self) -> Result<&Database, redb::Error> {
        self.0.as_ref().ok_or(redb::Error::DatabaseClosed)
    }
}

impl Drop for OpenDatabase {
    fn drop(&mut self) {
        let database = self.0.take();
        let _ = catch_panic(|| {
            drop(database);
            Ok(())
        });
    }
}

impl Index {
    /// Runs `work` on the index database. If the database file is damaged, replaces it with an empty one and runs
    /// `work` again. `lock_writers` must return a lock guard that keeps writers out during the replacement.
    pub(super) fn with_db<T, G>(
        &self,
        mut work: impl FnMut(&Database) -> Result<T, redb::Error>,
        lock_writers: impl FnOnce() -> G,
    ) -> Result<T, Fault> {
        tasks::assert_may_wait_for_disk();
        let not_open = || Fault::new(Cause::Disk { detail: "the cache index could not be reopened".into() });
        let db = self.lock_database().clone().ok_or_else(not_open)?;
        let error = match catch_panic(|| work(db.database()?)) {
            Err(error) if is_corruption(&error) => error,
            result => return result.map_err(database_fault),
        };
        {
            let _guard = lock_writers();
            self.replace_database(db, &error);
        }
        let db = self.lock_database().clone().ok_or_else(not_open)?;
        catch_panic(|| work(db.database()?)).map_err(database_fault)
    }

    /// Replaces a damaged index file with an empty one, unless another thread has already done so.
    pub(super) fn replace_database(&self, damaged: Arc<OpenDatabase>, reason: &redb::Error) {
        let mut db = self.lock_database();
        if db.take_if(|db| Arc::ptr_eq(db, &damaged)).is_some() {
            if self.is_read_only() {
                tracing::error!("the read-only index is damaged ({reason}), so no cached files are served");
                *db = open_overlay(MemoryOverlay::default()).ok().map(|(empty, ..)| empty);
                return;
            }
            rename_damaged_index(&self.path, reason);
            self.replacements.fetch_add(1, Ordering::Relaxed);
            self.reopen_database(&mut db);
        }
    }

    /// Reopens the index after the cache directory has been replaced or has become writable.
    pub(crate) fn reopen_in_new_dir(&self) {
        let _commit_guard = self.lock_commits();
        let mut db = self.lock_database();
        *db = None;
        self.is_read_only.store(false, Ordering::Relaxed);
        self.filter.mark_keys_missing();
        self.replacements.fetch_add(1, Ordering::Relaxed);
        self.reopen_database(&mut db);
    }

    /// Reopens the index database after a failed write. If another thread is reading the database, nothing happens, and
    /// the next failed write tries again.
    pub(super) fn reopen_after_failure(&self) {
        let mut db = self.lock_database();
        // Drop the old database handle first, because it holds the lock on the index file.
        match db.take().map(Arc::try_unwrap) {
            Some(Err(in_use)) => return *db = Some(in_use),
            Some(Ok(failed)) => drop(failed),
            None => {}
        }
        self.reopen_database(&mut db);
    }

    pub(super) fn reopen_database(&self, db: &mut Option<Arc<OpenDatabase>>) {
        match open_or_replace_database(&self.path, is_corruption) {
            Ok(((opened, objects, bytes), is_lost)) => {
                self.replacements.fetch_add(u64::from(is_lost), Ordering::Relaxed);
                *db = Some(opened);
                self.objects.store(objects, Ordering::Relaxed);
                self.bytes.store(bytes, Ordering::Relaxed);
            }
            Err(error) => tracing::warn!(
                %error,
                "cannot reopen the cache index; cache lookups fail until a later attempt succeeds"
            ),
        }
    }

    pub(super) fn lock_database(&self) -> MutexGuard<'_, Option<Arc<OpenDatabase>>> {
        self.db.lock()
    }
}

pub(super) fn database_fault(error: redb::Error) -> Fault {
    match error {
        redb::Error::Io(error) => Fault::from_disk_error("the index", &error),
        other => Fault::new(Cause::Disk { detail: format!("the index: {other}").into() }),
    }
}

/// Returns whether the error indicates a damaged index file. A full disk or an earlier I/O failure does not imply
/// damage.
pub(super) fn is_corruption(error: &redb::Error) -> bool {
    match error {
        redb::Error::Io(error) => {
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
                || Errno::from_io_error(error) == Some(Errno::IO)
        }
        redb::Error::PreviousIo | redb::Error::DatabaseClosed | redb::Error::DatabaseAlreadyOpen => false,
        _ => true,
    }
}

/// Runs `work` and converts a panic, which redb raises on an invalid page, into an error.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, redb::Error> {
    let result = catch_unwind(AssertUnwindSafe(work));
    result.unwrap_or_else(|_| Err(redb::Error::Corrupted("a database page is invalid".into())))
}

/// Moves a damaged index file aside, replacing any file that was moved aside earlier.
pub(super) fn rename_damaged_index(path: &Path, reason: &redb::Error) {
    let new_path = path.with_extension("redb.unusable");
    let renamed = std::fs::rename(path, &new_path);
    tracing::error!(
        "the index is damaged ({reason}); moving it to {} and rebuilding it from the metadata stored with the \
         cached objects",
        new_path.display()
    );
    if let Err(error) = renamed {
        tracing::error!("the damaged index file cannot be renamed ({error}). Remove {}", path.display());
    }
}

/// Opens the database, replacing an unusable file with an empty one. Also returns whether the file was replaced.
pub(super) fn open_or_replace_database(
    path: &Path,
    is_unusable: impl Fn(&redb::Error) -> bool,
) -> Result<(DatabaseWithTotals, bool), redb::Error> {
    match open_database(path) {
        Err(error) if is_unusable(&error) => {
            rename_damaged_index(path, &error);
            Ok((open_database(path)?, true))
        }
        opened => Ok((opened?, false)),
    }
}

/// The database, its number of objects, and their total size in bytes.
pub(super) type DatabaseWithTotals = (Arc<OpenDatabase>, u64, u64);

fn open_database(path: &Path) -> Result<DatabaseWithTotals, redb::Error> {
    open_database_with(|builder| builder.create(path))
}

pub(super) fn open_overlay(overlay: MemoryOverlay) -> Result<DatabaseWithTotals, redb::Error> {
    open_database_with(|builder| builder.create_with_backend(overlay))
}

fn open_database_with(
    create: impl FnOnce(&Builder) -> Result<Database, DatabaseError>,
) -> Result<DatabaseWithTotals, redb::Error> {
    catch_panic(|| {
        let db = create(Database::builder().set_cache_size(REDB_PAGE_CACHE_BYTES))?;
        // If the index database already exists, only read from it here, so that it can be opened on a full disk.
        let (objects, bytes) = match read_object_count_and_bytes(&db.begin_read()?) {
            Ok(totals) => totals,
            Err(redb::Error::TableDoesNotExist(_)) => {
                let write = db.begin_write()?;
                write.open_table(ENTRIES_TABLE)?;
                write.open_table(OBJECTS_TABLE)?;
                write.open_table(TOTALS_TABLE)?;
                write.commit()?;
                (0, 0)
            }
            Err(error) => return Err(error),
        };
        Ok((Arc::new(OpenDatabase(Some(db))), objects, bytes))
    })
}

/// Returns the number of objects and their total size in bytes.
pub(super) fn read_object_count_and_bytes(read: &ReadTransaction) -> Result<(u64, u64), redb::Error> {
    let totals = read.open_table(TOTALS_TABLE)?;
    let total = |name| Ok::<_, redb::Error>(totals.get(name)?.map_or(0, |v| v.value()));
    Ok((total("objects")?, total("bytes")?))
}
