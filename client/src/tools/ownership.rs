//! Decides whether a user other than root can change a file. The setup runs as root and writes settings for everybody,
//! so it must neither read such a file nor follow such a link. `user_controlled` in the setup script implements the
//! same rule.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{getegid, geteuid};

const GROUP_WRITE_BIT: u32 = 0o020;
const OTHER_WRITE_BIT: u32 = 0o002;
const STICKY_BIT: u32 = 0o1000;

/// Returns whether an ordinary user can change the file, link or directory `path` of the system under `root`.
/// `metadata` describes the path itself, without following a link. The user who runs the setup and the owner of a
/// system image count as root.
pub(super) fn is_controlled_by_user(root: &Path, path: &str, metadata: &Metadata) -> bool {
    let owner = metadata.uid();
    let mode = metadata.mode();
    if owner != 0 && owner != geteuid().as_raw() && !root.metadata().is_ok_and(|root| root.uid() == owner) {
        return true;
    }
    // The permissions of links and devices do not decide what they contain. In a sticky directory, users can change
    // only their own entries, which are checked separately.
    let is_non_sticky_directory = metadata.is_dir() && mode & STICKY_BIT == 0;
    if !metadata.is_file() && !is_non_sticky_directory {
        return false;
    }
    let is_root_group =
        || [0, getegid().as_raw()].contains(&metadata.gid()) || is_privileged_staff(root, metadata.gid());
    // With an access control list, the group's bits show the most that any of the listed users can do.
    let has_access_list =
        || rustix::fs::lgetxattr(root.join(&path[1..]), "system.posix_acl_access", &mut [0_u8; 0][..]).is_ok();
    if mode & OTHER_WRITE_BIT != 0 {
        return true;
    }
    mode & GROUP_WRITE_BIT != 0 && (!is_root_group() || has_access_list())
}

/// Returns whether `group` is `staff` on a system that lets this group write to /usr/local, which is an option on
/// Debian. Its members are then meant to be able to replace root's commands, and therefore count as root.
fn is_privileged_staff(root: &Path, group: u32) -> bool {
    let can_write = |directory: Metadata| directory.gid() == group && directory.mode() & GROUP_WRITE_BIT != 0;
    let is_staff = |line: &str| line.starts_with("staff:") && line.split(':').nth(2) == Some(&group.to_string());
    root.join("usr/local").symlink_metadata().is_ok_and(can_write)
        && fs::read_to_string(root.join("etc/group")).is_ok_and(|groups| groups.lines().any(is_staff))
}
