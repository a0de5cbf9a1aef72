//! Detects that the cache directory was unmounted, emptied or replaced while the node is running.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use imirror_base::fault::{Cause, Fault};

use super::files::CacheFiles;
use super::leftovers::PartialDownloadFiles;
use super::ownership::check_cache_dir;
use super::{Store, lock_cache_dir};

/// The device (`st_dev`) that held the cache directory when it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CacheDirDevice {
    device: Option<u64>,
    /// The device that the cache path would be on if the cache's file system were unmounted. `None` if the cache is on
    /// the root file system.
    underlying_device: Option<u64>,
}

impl CacheDirDevice {
    pub(super) fn of_directory(root: &Path) -> Self {
        let device = device_id(root);
        let underlying_device = root.ancestors().map(device_id).find(|ancestor| *ancestor != device).flatten();
        Self { device, underlying_device }
    }

    fn is_unchanged(&self, files: &CacheFiles) -> bool {
        self.device.is_some() && device_id(&files.path("partial")) == self.device
    }

    /// Returns whether the cache's file system has been unmounted. Files written in that state would fill the
    /// underlying disk, and would be hidden when the file system is mounted again.
    fn is_unmounted(&self, root: &Path) -> bool {
        self.underlying_device.is_some() && root.ancestors().find_map(device_id) == self.underlying_device
    }
}

fn device_id(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|meta| meta.dev())
}

/// Returns whether `path` still refers to the open `file`.
fn is_same_file(file: &File, path: &Path) -> bool {
    let identity = |meta: Metadata| (meta.dev(), meta.ino());
    file.metadata().map(identity).is_ok_and(|open| std::fs::metadata(path).is_ok_and(|meta| identity(meta) == open))
}

impl Store {
    /// Returns whether the cache directory is still on the device where it was opened. If it is not, a missing file
    /// does not mean that the object is damaged.
    pub(super) fn is_on_original_device(&self) -> bool {
        self.0.location.try_read().is_some_and(|location| location.is_unchanged(&self.0.files))
    }

    /// If the cache directory has been emptied or replaced, reopens it with its current contents, which blocks briefly.
    /// A directory that was read-only at startup is reopened in the same way.
    ///
    /// # Errors
    /// Fails if the file system is not mounted or the directory cannot be recreated.
    pub(super) fn reopen_cache_dir_if_replaced(&self) -> Result<(), Fault> {
        if self.is_on_original_device() && !self.0.index.is_read_only() {
            return Ok(());
        }
        let files = &self.0.files;
        let root = self.0.files.cache_dir();
        let mut location = self.0.location.write();
        let was_read_only = self.0.index.is_read_only();
        if location.is_unchanged(files) && !was_read_only {
            return Ok(());
        }
        if location.is_unmounted(root) {
            let detail = format!("the file system of {} is no longer mounted", root.display());
            return Err(Fault::new(Cause::Disk { detail: Arc::from(detail) }));
        }
        check_cache_dir(root)?;
        if matches!(files.path("objects").try_exists(), Ok(false)) {
            // An index that has outlived its objects lists only deleted files.
            let _ = std::fs::remove_file(files.path("index.redb"));
        }
        CacheFiles::create(root)?;
        // If the lock file has survived, this process still holds its lock, and a second `flock` would fail.
        let is_locked = self.0.lock.lock().as_ref().is_some_and(|lock| is_same_file(lock, &files.path("lock")));
        if !is_locked {
            // The directory looks unchanged now that it has been recreated. Forget its device, so that the next call
            // tries again if locking fails. Until then, the disk fault makes downloads bypass the cache.
            location.device = None;
            let as_disk_fault = |fault: Fault| Fault::new(Cause::Disk { detail: Arc::from(fault.to_string()) });
            *self.0.lock.lock() = Some(lock_cache_dir(files).map_err(as_disk_fault)?);
        }
        // A marker from an earlier run would hide a crash of this one.
        let _ = std::fs::remove_file(files.path("clean"));
        let change = if was_read_only { "become writable" } else { "been emptied or replaced" };
        tracing::warn!(
            "{} has {change}; the cache continues with the current contents of the directory",
            root.display()
        );
        let dir_guard = self.lock_partial_dir();
        let partials = PartialDownloadFiles::open(files);
        *self.lock_partial_files() = partials;
        drop(dir_guard);
        self.0.hot.clear();
        self.0.index.reopen_in_new_dir();
        *location = CacheDirDevice::of_directory(root);
        drop(location);
        self.start_index_rebuild_if_lost();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::open_store_in;

    #[tokio::test]
    async fn reopening_is_retried_while_another_process_holds_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        std::fs::remove_file(store.files().path("lock")).unwrap();
        let other_lock = lock_cache_dir(store.files()).unwrap();
        std::fs::remove_dir_all(store.files().path("partial")).unwrap();
        for _ in 0..2 {
            assert!(matches!(store.reopen_cache_dir_if_replaced().unwrap_err().cause, Cause::Disk { .. }));
        }
        rustix::fs::flock(&other_lock, rustix::fs::FlockOperation::Unlock).unwrap();
        store.reopen_cache_dir_if_replaced().unwrap();
        assert!(is_same_file(store.0.lock.lock().as_ref().unwrap(), &store.files().path("lock")));
    }

    #[test]
    fn unmounted_disk_is_distinguished_from_deleted_directory() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("a/cache");
        let files = CacheFiles::create(&root).unwrap();
        let location = CacheDirDevice::of_directory(&root);
        assert!(location.is_unchanged(&files) && !location.is_unmounted(&root));
        // Simulate a cache on a separate disk that has been unmounted.
        let other_device = location.device.map(|device| device + 1);
        let mounted = CacheDirDevice { device: other_device, underlying_device: location.device };
        assert!(!mounted.is_unchanged(&files) && mounted.is_unmounted(&root));
        std::fs::remove_dir_all(dir.path().join("a")).unwrap();
        assert!(!location.is_unchanged(&files) && !location.is_unmounted(&root) && mounted.is_unmounted(&root));
        // Simulate a different disk that has been mounted at the cache's path. This does not count as unmounted.
        assert!(!CacheDirDevice { device: other_device, underlying_device: other_device }.is_unmounted(&root));
    }
}
