//! Checks directory access for the packaged systemd service. The service runs as its own user and can write to only a
//! few directories, so testing as root would miss its permission problems.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::directories::{missing_dir_finding, nearest_existing_dir};
use super::finding::{Finding, failure_finding};

/// The properties of the systemd unit that affect write access, as reported by `systemctl show`.
#[derive(Debug, Default, PartialEq, Eq)]
struct ServiceUnit {
    user: String,
    /// Whether `ProtectSystem=strict` makes everything outside `writable` read-only.
    is_strict: bool,
    writable: Vec<PathBuf>,
}

/// Returns a failed finding if the systemd service cannot write to the directory `path`.
pub(super) fn service_write_access_problem(subject: &'static str, path: &Path) -> Option<Finding> {
    let properties = "--property=User,ProtectSystem,ReadWritePaths,StateDirectory,CacheDirectory";
    let output =
        Command::new("systemctl").args(["show", "imirror.service", properties]).stdin(Stdio::null()).output().ok()?;
    let unit = ServiceUnit::parse(&String::from_utf8_lossy(&output.stdout));
    let may_write = |dir: &Path| {
        let as_user = ["-u", &unit.user, "--", "test", "-w"];
        let result = Command::new("runuser").args(as_user).arg(dir).stdin(Stdio::null()).stderr(Stdio::null()).status();
        // If `runuser` cannot be run, assume that the directory is writable.
        result.map_or(true, |status| status.code() != Some(1))
    };
    // Only root can use `runuser` to test write access as the service's user.
    let can_try = !unit.user.is_empty() && rustix::process::geteuid().is_root();
    unit.check_write_access(subject, path, |dir| !can_try || may_write(dir))
}

impl ServiceUnit {
    fn parse(output: &str) -> Self {
        let property =
            |name: &str| output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default();
        // `systemctl show` quotes the items of a list as a shell would.
        let list = |name: &str| shlex::split(property(name)).unwrap_or_default().into_iter();
        let dirs_under = |parent: &'static str, name: &str| list(name).map(move |it| Path::new(parent).join(it));
        // Strip systemd's path prefixes, such as `-` for an optional path.
        let paths = list("ReadWritePaths").map(|path| PathBuf::from(path.trim_start_matches(['-', '+'])));
        Self {
            user: property("User").into(),
            is_strict: property("ProtectSystem") == "strict",
            writable: paths
                .chain(dirs_under("/var/lib", "StateDirectory"))
                .chain(dirs_under("/var/cache", "CacheDirectory"))
                .collect(),
        }
    }

    /// Returns a finding if the systemd service cannot write to the directory `path`. `may_write` returns whether the
    /// service's user has write permission for a directory.
    fn check_write_access(
        &self,
        subject: &'static str,
        path: &Path,
        may_write: impl Fn(&Path) -> bool,
    ) -> Option<Finding> {
        let forbidden = self.protect_system_problem(path);
        if forbidden.is_none() && may_write(nearest_existing_dir(path)?) {
            return None;
        }
        if path.try_exists().is_ok_and(|exists| !exists) {
            return Some(missing_dir_finding(subject, path));
        }
        if let Some(found) = forbidden {
            let advice =
                "Add this directory to `ReadWritePaths=` with `sudo systemctl edit imirror`, and restart the service.";
            return Some(failure_finding(subject, found, advice));
        }
        let found = format!("the service runs as the user {}, who cannot write to {}", self.user, path.display());
        let advice = "If only imirror uses this directory, run `sudo chown -R imirror:imirror` on it. Otherwise configure \
            a directory that only imirror uses.";
        path.is_dir().then(|| failure_finding(subject, found, advice))
    }

    fn protect_system_problem(&self, path: &Path) -> Option<String> {
        let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let contains_path = |dir: &PathBuf| path.starts_with(dir) || resolve(path).starts_with(resolve(dir));
        let is_permitted = !self.is_strict || self.writable.iter().any(contains_path);
        (!is_permitted).then(|| format!("the systemd unit does not allow the service to write to {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directory_advice_never_names_a_parent_or_suggests_chown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data/imirror");
        for unit in ["User=imirror\n", "User=imirror\nProtectSystem=strict\n"] {
            let text = ServiceUnit::parse(unit)
                .check_write_access("cache", &path, |_| false)
                .unwrap()
                .describe_problem()
                .unwrap();
            let text = text.replace(path.to_str().unwrap(), "PATH");
            assert!(text.contains("PATH is missing") && text.contains("Is the disk mounted?"), "{text}");
            assert!(!text.contains('/') && !text.contains("chown"), "{text}");
        }
        let unit = ServiceUnit::parse("User=imirror\n");
        assert!(unit.check_write_access("cache", dir.path(), |_| false).unwrap().advice.contains("chown"));
        assert!(unit.check_write_access("cache", &path, |_| true).is_none());
    }

    #[test]
    fn protect_system_strict_forbids_writes_outside_read_write_paths() {
        let unit = ServiceUnit::parse(
            "User=imirror\nReadWritePaths=-/srv/cache /mnt/x\nProtectSystem=strict\nStateDirectory=imirror\nCacheDirectory=imirror\n",
        );
        assert_eq!(unit.user, "imirror");
        for path in ["/var/lib/imirror", "/var/cache/imirror", "/srv/cache/imirror", "/mnt/x"] {
            assert_eq!(unit.protect_system_problem(Path::new(path)), None, "{path}");
        }
        assert!(unit.protect_system_problem(Path::new("/srv/imirror")).unwrap().ends_with("to write to /srv/imirror"));
        assert_eq!(ServiceUnit::parse("User=\nProtectSystem=no\n").protect_system_problem(Path::new("/srv")), None);
        assert_eq!(ServiceUnit::parse(""), ServiceUnit::default());
    }

    #[test]
    fn quoted_directory_and_a_link_to_it_are_writable() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("New $Volume");
        let link = dir.path().join("link");
        std::fs::create_dir(&disk).unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let unit = ServiceUnit::parse(&format!(
            "ProtectSystem=strict\nReadWritePaths=/a \"-{}/New \\$Volume\"",
            dir.path().display()
        ));
        assert_eq!([disk, link].map(|path| unit.protect_system_problem(&path)), [None, None]);
    }
}
