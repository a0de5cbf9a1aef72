//! Queries the size, free space and capabilities of a file system.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::mapping::FileMapping;

/// The `f_type` that statfs(2) reports for tmpfs.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// The size and free space of a file system, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskSpace {
    pub total: u64,
    /// Bytes available to unprivileged users.
    pub free: u64,
}

impl DiskSpace {
    /// Returns the disk space that is always left free for other programs: 5% of the total, but at most 1 GiB.
    pub fn bytes_to_keep_free(&self) -> u64 {
        (self.total / 20).min(1 << 30)
    }
}

/// Returns the size and free space of the file system that contains `path`.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(DiskSpace { total: stat.f_blocks * stat.f_frsize, free: stat.f_bavail * stat.f_frsize })
}

/// Returns whether `path` is on a tmpfs, where files consume memory.
pub fn is_on_tmpfs(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| u64::try_from(stat.f_type).is_ok_and(|kind| kind == TMPFS_MAGIC))
}

/// Returns whether files in this directory can be memory-mapped, which some network and FUSE file systems do not
/// support. The check briefly creates a small file.
pub fn supports_mmap(dir: &Path) -> io::Result<bool> {
    let path = dir.join(format!("probe-{}", std::process::id()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    let _ = fs::remove_file(&path);
    file.set_len(1)?;
    Ok(FileMapping::new(file, 1).is_ok())
}

/// Creates a temporary directory next to the test binary. The default temporary directory may be a tmpfs, where
/// reads never touch a disk.
#[cfg(debug_assertions)]
#[allow(clippy::unwrap_used)] // Only tests call this.
pub fn temp_dir_on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mmap_probe_succeeds_on_a_disk_and_leaves_no_file() {
        let dir = temp_dir_on_disk();
        assert!(supports_mmap(dir.path()).unwrap() && !is_on_tmpfs(dir.path()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(supports_mmap(&dir.path().join("missing")).is_err());
    }
}
