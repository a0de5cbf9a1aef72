//! Checks the node's directories and their file system.

use std::path::Path;

use imirror_base::os::disk::{self, DiskSpace};

use super::finding::{Finding, Verdict, failure_finding, ok_finding, warning_finding};
use crate::cli::screen::format_bytes;

/// Returns `path` or its nearest ancestor that is an existing directory.
pub(super) fn nearest_existing_dir(path: &Path) -> Option<&Path> {
    // The last ancestor of a relative path is empty, and stands for the working directory.
    path.ancestors().chain([Path::new(".")]).find(|dir| dir.is_dir())
}

pub(super) fn check_dir_is_writable(subject: &'static str, path: &Path) -> Finding {
    let displayed = path.display();
    let advice =
        "Make the directory writable for the user that runs imirror, or set another directory in the configuration.";
    if path.exists() && !path.is_dir() {
        return failure_finding(subject, format!("{displayed} is not a directory"), advice);
    }
    if let Err(error) = path.try_exists() {
        return failure_finding(subject, format!("cannot access {displayed}: {error}"), advice);
    }
    let Some(nearest) = nearest_existing_dir(path) else { return missing_dir_finding(subject, path) };
    let writable = rustix::fs::access(nearest, rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK);
    match writable {
        Ok(()) if nearest == path => ok_finding(subject, format!("{displayed} is writable")),
        Ok(()) if Some(nearest) == path.parent() || path.is_relative() => {
            ok_finding(subject, format!("{displayed} will be created"))
        }
        Ok(()) => {
            let advice = "If the directory belongs on a separate disk, is that disk mounted? Otherwise the node \
                creates the directory when it starts.";
            warning_finding(subject, format!("the directory {displayed} is missing"), advice)
        }
        Err(error) if nearest == path => {
            failure_finding(subject, format!("this user cannot write to {displayed}: {error}"), advice)
        }
        Err(_) => missing_dir_finding(subject, path),
    }
}

/// Reports a directory that does not exist and that the node cannot create. The finding never names a parent directory.
/// The nearest existing parent can be `/`, and an administrator who changed its owner would wreck the system.
pub(super) fn missing_dir_finding(subject: &'static str, path: &Path) -> Finding {
    let advice =
        "Is the disk mounted? If it is, create this directory and make it writable for the user that runs imirror.";
    failure_finding(
        subject,
        format!("the directory {} is missing, and the node cannot create it", path.display()),
        advice,
    )
}

/// Takes the finding `dir` for the cache directory. If that check passed but the file system does not support `mmap`,
/// returns a warning instead, because the node then serves files more slowly.
pub(super) fn warn_if_mmap_unsupported(dir: Finding, path: &Path) -> Finding {
    if dir.verdict != Verdict::Ok || !disk::supports_mmap(path).is_ok_and(|is_supported| !is_supported) {
        return dir;
    }
    let found = format!(
        "{} is on a file system that does not support memory-mapped files, so serving files takes more CPU time",
        path.display()
    );
    warning_finding(dir.what, found, "Set `cache_dir` to a directory on a local disk if the node is too slow.")
}

pub(super) fn check_disk_space(space: Option<DiskSpace>) -> Finding {
    let advice = "Free some disk space, or move `cache_dir` to a larger file system. The node always leaves 5% free.";
    match space {
        None => failure_finding(
            "disk space",
            "cannot determine the free space in the cache directory",
            "Fix the problem reported for the cache directory first.",
        ),
        Some(space) if space.free > 2 * space.bytes_to_keep_free() => {
            ok_finding("disk space", format!("{} free", format_bytes(space.free)))
        }
        Some(space) if space.free > space.bytes_to_keep_free() => {
            warning_finding("disk space", format!("only {} free", format_bytes(space.free)), advice)
        }
        Some(space) => failure_finding(
            "disk space",
            format!("{} free: the node cannot cache new files", format_bytes(space.free)),
            advice,
        ),
    }
}
