//! Detects that the cache directory was unmounted, emptied or replaced while the node is running.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use super::files::CacheFiles;
use super::leftovers::PartialDownloadFiles;
use super::{Store, lock_cache_dir};
use crate::fault::{Cause, Fault};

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

impl Store {
    /// Returns whether the cache directory is still on the device where it was opened. If it is not, a missing file
    /// does not mean that the object is damaged.
    pub(super) fn is_on_original_device(&self) -> bool {
        self.0.location.try_read().is_some_and(|location| location.is_unchanged(&self.0.files))
    }

    /// If the cache directory has been emptied or replaced, reopens it with its current contents, which blocks briefly.
    ///
    /// # Errors
    /// Fails if the file system is not mounted or the directory cannot be recreated.
    pub(super) fn reopen_cache_dir_if_replaced(&self) -> Result<(), Fault> {
        if self.is_on_original_device() {
            return Ok(());
        }
        let (files, root) = (&self.0.files, self.0.files.cache_dir());
        let mut location = self.0.location.write();
        if location.is_unchanged(files) {
            return Ok(());
        }
        if location.is_unmounted(root) {
            let detail = format!("the file system of {} is no longer mounted", root.display());
            return Err(Fault::new(Cause::Disk { detail: Arc::from(detail) }));
        }
        CacheFiles::create(root)?;
        *self.0.lock.lock() = lock_cache_dir(files)?;
        tracing::warn!(
            "{} has been emptied or replaced; the cache continues with the current contents of the directory",
            root.display()
        );
        *self.lock_partial_files() = PartialDownloadFiles::open(files);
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
