//! Decides whether a user other than root can change a file. The setup runs as root and writes settings for everybody,
//! so it must neither read such a file nor follow such a link.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{getegid, geteuid};

use super::INSTALL_DIRECTORY;

const GROUP_WRITE_BIT: u32 = 0o020;
const OTHER_WRITE_BIT: u32 = 0o002;
const STICKY_BIT: u32 = 0o1000;

/// Returns whether an ordinary user can change the file, link or directory `path` of the system under `root`.
/// `metadata` describes the path itself, without following a link. The user who runs the setup and the owner of a
/// system image count as root.
pub(super) fn is_controlled_by_user(root: &Path, path: &str, metadata: &Metadata) -> bool {
    let (owner, mode) = (metadata.uid(), metadata.mode());
    if owner != 0 && owner != geteuid().as_raw() && !root.metadata().is_ok_and(|root| root.uid() == owner) {
        return true;
    }
    // The permissions of links and devices do not decide what they contain. In a sticky directory, users can change
    // only their own entries, which are checked separately.
    if !(metadata.is_file() || metadata.is_dir() && mode & STICKY_BIT == 0) {
        return false;
    }
    // Debian can make /usr/local writable for the group `staff`. Whoever can write there can replace root's commands,
    // and therefore counts as root.
    let is_root_group = [0, getegid().as_raw()].contains(&metadata.gid())
        || path.starts_with("/usr/local") && Path::new(INSTALL_DIRECTORY).starts_with(path);
    // With an access control list, the group's bits show the most that any of the listed users can do.
    let has_access_list =
        || rustix::fs::lgetxattr(root.join(&path[1..]), "system.posix_acl_access", &mut [0_u8; 0][..]).is_ok();
    mode & OTHER_WRITE_BIT != 0 || mode & GROUP_WRITE_BIT != 0 && (!is_root_group || has_access_list())
}
