//! Removes damaged objects, purged ones, and those that upstream no longer has.

use std::sync::Arc;
use std::time::Duration;

use super::changes::DELETED_AT_ONCE;
use super::index::Change;
use super::{Entry, Store, blocking, files};
use crate::content::KeyHash;
use crate::fault::{Cause, Fault};

impl Store {
    /// Removes a damaged object. Returns false if it was not damaged: it may have been replaced or evicted while it was read, or its disk may be
    /// unmounted.
    pub fn drop_damaged(&self, entry: &Entry, fault: &Fault) -> bool {
        let is_damaged = matches!(fault.cause, Cause::Corrupt { .. }) && self.is_in_place() && self.remove_entry(entry);
        if is_damaged {
            tracing::warn!(url = %entry.url, %fault, "dropped");
        }
        is_damaged
    }

    /// Forgets a key, and what else names its object on account of the same URL; says whether it was there.
    pub async fn remove(&self, key: KeyHash) -> Result<bool, Fault> {
        let store = self.clone();
        blocking("remove", move || Ok(store.forget_all(&[key], |_| true)? > 0)).await
    }

    /// Forgets those of these keys whose entries are meant, as [`Self::remove`] does; says how many were there. No kill undoes that.
    pub async fn remove_where(
        &self,
        keys: Vec<KeyHash>,
        is_meant: impl Fn(&Entry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        blocking("remove", move || {
            let removed = store.forget_all(&keys, &is_meant)?;
            store.settle_removals();
            Ok(removed)
        })
        .await
    }

    /// Forgets all keys that begin with `prefix` and whose entries are meant; says how many. No kill undoes that.
    pub async fn remove_prefix(
        &self,
        prefix: String,
        is_meant: impl Fn(&Entry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        blocking("purge", move || {
            let (mut keys, mut removed, mut failed) = (Vec::new(), 0, None);
            let mut remove = |keys: &mut Vec<KeyHash>| {
                match store.forget_all(keys, &is_meant) {
                    Ok(count) => removed += count,
                    Err(fault) => failed = Some(fault),
                }
                keys.clear();
            };
            let mut look = |entry: Arc<Entry>| {
                keys.extend(entry.url.as_str().starts_with(&prefix).then_some(entry.key));
                if keys.len() >= DELETED_AT_ONCE {
                    remove(&mut keys);
                }
            };
            store.0.index.pending_entries().into_iter().for_each(&mut look);
            store.for_all(look)?;
            remove(&mut keys);
            store.settle_removals();
            failed.map_or(Ok(removed), Err)
        })
        .await
    }

    /// Forgets the keys whose entries are meant; says how many were. Blocks.
    pub(super) fn forget_all(&self, keys: &[KeyHash], is_meant: impl Fn(&Entry) -> bool) -> Result<u64, Fault> {
        // An object that is being published becomes visible in a moment: it is removed, too.
        let _naming = self.naming();
        let (mut removed, mut copies) = (0, Vec::new());
        for key in keys {
            let Some(entry) = self.0.index.look_up(key)?.filter(|entry| is_meant(entry)) else { continue };
            let names = [Some(entry.key), self.twin(&entry)];
            removed += u64::from(self.remove_entry(&entry));
            // The index may not know it yet: then a scan after a kill would find this.
            copies.extend(names.into_iter().flatten().map(|key| self.0.files.entry(&entry.object, &key)));
        }
        files::remove_all(&copies);
        Ok(removed)
    }

    /// Removes the names of an entry's object, but for those that are another's by now; says whether there was one. Blocks on the disk when the
    /// index is not in memory.
    pub(super) fn remove_entry(&self, entry: &Entry) -> bool {
        let mut removed = false;
        for key in [Some(entry.key), self.twin(entry)].into_iter().flatten() {
            let order = self.order();
            // An object whose index entry cannot be read goes, too: it may be damaged.
            if self.names(&order, &key, &entry.object).unwrap_or(true) {
                self.0.hot.remove(&key);
                self.touched().remove(&key);
                self.change(&order, Change::Remove(key));
                removed = true;
            }
        }
        removed
    }

    /// Waits until what has been removed so far is so on disk. Blocks; gives up after ten seconds, when the index cannot be written.
    pub(super) fn settle_removals(&self) {
        let mut removed = self.0.index.pending_removals();
        for _ in 0..2000 {
            removed.retain(|key| self.0.index.is_being_removed(key));
            if removed.is_empty() {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        tracing::warn!("the index cannot be written; files that were just purged may reappear after a crash");
    }
}
