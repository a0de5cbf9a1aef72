//! The file of the index. redb trusts a file that was closed cleanly, and may panic where a page makes no sense. Either that or an error that
//! no sound file gives means damage: the file is set aside, an empty one takes its place at once, and whoever opened the index is told to
//! fill it.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;
use redb::{Database, ReadTransaction, ReadableDatabase, TableDefinition};
use rustix::io::Errno;

use super::Index;
use crate::fault::{Cause, Fault};

pub(super) const ENTRIES: TableDefinition<'_, &[u8; 16], &[u8]> = TableDefinition::new("entries.1");

/// Object → how many keys name it, and its length.
pub(super) const OBJECTS: TableDefinition<'_, &[u8; 32], (u32, u64)> = TableDefinition::new("objects.1");

/// Number of objects, bytes of objects.
pub(super) const TOTALS: TableDefinition<'_, &str, u64> = TableDefinition::new("totals.1");

/// redb's own page cache; its default of 1 GiB is not for us.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// The open file. To let go of one with which something is wrong may make redb panic, too.
#[derive(Debug)]
pub(super) struct Open(Option<Database>);

impl Open {
    fn database(&self) -> Result<&Database, redb::Error> {
        self.0.as_ref().ok_or(redb::Error::DatabaseClosed)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let database = self.0.take();
        let _ = caught(|| {
            drop(database);
            Ok(())
        });
    }
}

impl Index {
    /// Does something with the file. Where that is damaged, an empty one takes its place, while `held` keeps others from writing, and it
    /// is done with that.
    pub(super) fn with_db<T, G>(
        &self,
        mut work: impl FnMut(&Database) -> Result<T, redb::Error>,
        held: impl FnOnce() -> G,
    ) -> Result<T, Fault> {
        let not_open = || Fault::new(Cause::Disk { detail: "the index is not open".into() });
        let db = self.db().clone().ok_or_else(not_open)?;
        let error = match caught(|| work(db.database()?)) {
            Err(error) if is_damage(&error) => error,
            done => return done.map_err(fault),
        };
        {
            let _held = held();
            self.replace(db, &error);
        }
        let db = self.db().clone().ok_or_else(not_open)?;
        caught(|| work(db.database()?)).map_err(fault)
    }

    /// Sets a damaged file aside, unless somebody has done so already.
    pub(super) fn replace(&self, damaged: Arc<Open>, why: &redb::Error) {
        let mut db = self.db();
        if db.take_if(|db| Arc::ptr_eq(db, &damaged)).is_some() {
            set_aside(&self.path, why);
            self.losses.fetch_add(1, Ordering::Relaxed);
            self.open_again(&mut db);
        }
    }

    /// Another folder has come in the place of that of the file: opens what lies there.
    pub(in crate::store) fn move_in(&self) {
        let _nobody_writes = self.committing();
        let mut db = self.db();
        *db = None;
        self.filter.reopen();
        self.losses.fetch_add(1, Ordering::Relaxed);
        self.open_again(&mut db);
    }

    /// After a failed write: closes the file and opens it again. When somebody is reading, the next failure does it.
    pub(super) fn open_anew(&self) {
        let mut db = self.db();
        // Its lock on the file has to go first.
        match db.take().map(Arc::try_unwrap) {
            Some(Err(in_use)) => return *db = Some(in_use),
            Some(Ok(failed)) => drop(failed),
            None => {}
        }
        self.open_again(&mut db);
    }

    pub(super) fn open_again(&self, db: &mut Option<Arc<Open>>) {
        match open_or_replace(&self.path, is_damage) {
            Ok(((opened, objects, bytes), is_lost)) => {
                self.losses.fetch_add(u64::from(is_lost), Ordering::Relaxed);
                *db = Some(opened);
                self.objects.store(objects, Ordering::Relaxed);
                self.bytes.store(bytes, Ordering::Relaxed);
            }
            Err(error) => tracing::warn!(%error, "the index cannot be reopened yet"),
        }
    }

    pub(super) fn db(&self) -> MutexGuard<'_, Option<Arc<Open>>> {
        self.db.lock()
    }
}

pub(super) fn fault(error: redb::Error) -> Fault {
    match error {
        redb::Error::Io(error) => Fault::disk("the index", &error),
        other => Fault::new(Cause::Disk { detail: format!("the index: {other}").into() }),
    }
}

/// Does no sound file give this error? That it cannot be written, or has failed before, says nothing of what is in it.
pub(super) fn is_damage(error: &redb::Error) -> bool {
    match error {
        redb::Error::Io(error) => {
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
                || Errno::from_io_error(error) == Some(Errno::IO)
        }
        redb::Error::PreviousIo | redb::Error::DatabaseClosed | redb::Error::DatabaseAlreadyOpen => false,
        _ => true,
    }
}

/// Runs redb, which panics when a page makes no sense, and returns that as an error.
pub(super) fn caught<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, redb::Error> {
    let done = catch_unwind(AssertUnwindSafe(work));
    done.unwrap_or_else(|_| Err(redb::Error::Corrupted("a database page is invalid".into())))
}

/// An older file that was set aside before goes.
pub(super) fn set_aside(path: &Path, why: &redb::Error) {
    let aside = path.with_extension("redb.unusable");
    let renamed = std::fs::rename(path, &aside);
    tracing::error!(
        "the index is damaged ({why}); moving it to {} and rebuilding it from the metadata stored with the \
         cached objects",
        aside.display()
    );
    if let Err(error) = renamed {
        tracing::error!("the file cannot be renamed ({error}). Remove {}", path.display());
    }
}

/// Opens the file, or an empty one in its place; says whether that was so.
pub(super) fn open_or_replace(
    path: &Path,
    is_of_no_use: impl Fn(&redb::Error) -> bool,
) -> Result<(Opened, bool), redb::Error> {
    match open_database(path) {
        Err(error) if is_of_no_use(&error) => {
            set_aside(path, &error);
            Ok((open_database(path)?, true))
        }
        opened => Ok((opened?, false)),
    }
}

/// The file, how many objects it knows, and how many bytes they have.
type Opened = (Arc<Open>, u64, u64);

fn open_database(path: &Path) -> Result<Opened, redb::Error> {
    caught(|| {
        let db = Database::builder().set_cache_size(CACHE_BYTES).create(path)?;
        // An existing one is only read: it can be opened where the disk is full.
        let (objects, bytes) = match totals(&db.begin_read()?) {
            Ok(totals) => totals,
            Err(redb::Error::TableDoesNotExist(_)) => {
                let write = db.begin_write()?;
                write.open_table(ENTRIES)?;
                write.open_table(OBJECTS)?;
                write.open_table(TOTALS)?;
                write.commit()?;
                (0, 0)
            }
            Err(error) => return Err(error),
        };
        Ok((Arc::new(Open(Some(db))), objects, bytes))
    })
}

/// Number of objects, bytes of objects.
pub(super) fn totals(read: &ReadTransaction) -> Result<(u64, u64), redb::Error> {
    let totals = read.open_table(TOTALS)?;
    let total = |name| Ok::<_, redb::Error>(totals.get(name)?.map_or(0, |v| v.value()));
    Ok((total("objects")?, total("bytes")?))
}
