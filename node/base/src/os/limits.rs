//! Determines how much memory this process can use, taking the limits of services and containers into account.

use std::fs;
use std::path::{Path, PathBuf};

/// Files that hold the memory limits of a cgroup. The first two belong to cgroup v2, the last to cgroup v1.
const CGROUP_MEMORY_LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// Returns the bytes of memory available to this process: the machine's RAM, or the lowest limit of an enclosing cgroup
/// if that is smaller.
pub fn memory_limit() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let info = rustix::system::sysinfo();
    let machine = (info.totalram as u64).saturating_mul(info.mem_unit.into());
    // A container may have its own `/proc/meminfo` with a lower total. A sandboxed service may not see the file.
    let container = read(Path::new("/proc/meminfo")).and_then(|text| parse_total_memory(&text));
    let groups = match (read(Path::new("/proc/self/cgroup")), read(Path::new("/proc/self/mountinfo"))) {
        (Some(groups), Some(mounts)) => lowest_cgroup_memory_limit(&groups, &mounts, read),
        _ => None,
    };
    [container, groups].into_iter().flatten().fold(machine, u64::min)
}

/// Parses `MemTotal` from the contents of `/proc/meminfo` and returns it in bytes.
fn parse_total_memory(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the lowest memory limit of this process's cgroup and all of its visible ancestors.
fn lowest_cgroup_memory_limit(groups: &str, mounts: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mounts = mounts.lines().filter_map(CgroupHierarchy::parse);
    let limits = mounts.flat_map(|mount| {
        let group = mount.own_cgroup_dir(groups);
        let enclosing = group.ancestors().take_while(|dir| dir.starts_with(&mount.mount_point)).map(PathBuf::from);
        enclosing.collect::<Vec<_>>()
    });
    // A file that contains "max" sets no limit. It is skipped because it does not parse as a number.
    let limits = limits.flat_map(|group| CGROUP_MEMORY_LIMIT_FILES.map(|name| group.join(name)));
    limits.filter_map(|path| read(&path)?.trim().parse().ok()).min()
}

/// A mounted cgroup hierarchy that can limit memory.
struct CgroupHierarchy {
    mount_point: PathBuf,
    /// The cgroup that is visible at the mount point. The path is relative to the root of the kernel's whole cgroup
    /// hierarchy.
    root: PathBuf,
    is_unified: bool,
}

impl CgroupHierarchy {
    /// Parses a line of `/proc/self/mountinfo`. Returns `None` unless the mount is a cgroup that can limit memory.
    fn parse(line: &str) -> Option<Self> {
        let (mount, kind) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let root = mount.next()?.into();
        let mount_point = mount.next()?.into();
        let mut kind = kind.split(' ');
        let is_unified = match kind.next()? {
            "cgroup2" => true,
            "cgroup" if kind.nth(1)?.split(',').any(|option| option == "memory") => false,
            _ => return None,
        };
        Some(Self { mount_point, root, is_unified })
    }

    /// Returns the directory of this process's cgroup, given the contents of `/proc/self/cgroup`. If that cgroup is not
    /// under this mount, returns the mount point, because a container may have its own cgroup mounted there under a
    /// different name.
    fn own_cgroup_dir(&self, groups: &str) -> PathBuf {
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let own = lines.find(|(controllers, _)| {
            if self.is_unified {
                controllers.is_empty()
            } else {
                controllers.split(',').any(|controller| controller == "memory")
            }
        });
        let relative_path = own.and_then(|(_, path)| Path::new(path).strip_prefix(&self.root).ok());
        relative_path.map_or_else(|| self.mount_point.clone(), |relative_path| self.mount_point.join(relative_path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CGROUP2_MOUNTINFO_LINE: &str = "30 23 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";

    fn limit_from_fake_cgroups(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let read = |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).into());
        lowest_cgroup_memory_limit(groups, mounts, read)
    }

    #[test]
    fn lowest_limit_of_all_enclosing_cgroups_applies() {
        let files = [
            ("/sys/fs/cgroup/system.slice/imirror.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/system.slice/imirror.service/memory.high", "900\n"),
            ("/sys/fs/cgroup/system.slice/memory.max", "800\n"),
            ("/sys/fs/cgroup/other.slice/memory.max", "7\n"),
        ];
        assert_eq!(
            limit_from_fake_cgroups("0::/system.slice/imirror.service\n", CGROUP2_MOUNTINFO_LINE, &files),
            Some(800)
        );
        assert_eq!(
            limit_from_fake_cgroups("0::/system.slice/imirror.service\n", CGROUP2_MOUNTINFO_LINE, &files[..2]),
            Some(900)
        );
        assert_eq!(limit_from_fake_cgroups("0::/\n", CGROUP2_MOUNTINFO_LINE, &files), None);
        // The process's cgroup is outside the visible part of the hierarchy.
        assert_eq!(
            limit_from_fake_cgroups("0::/../x\n", CGROUP2_MOUNTINFO_LINE, &[("/sys/fs/cgroup/memory.max", "5")]),
            Some(5)
        );
    }

    #[test]
    fn cgroup_v1_limit_of_a_container_is_found() {
        let mounts = "40 32 0:31 /docker/ab /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n\
                      41 32 0:32 /docker/ab /sys/fs/cgroup/memory ro master:1 - cgroup cgroup rw,memory\n";
        let groups = "5:cpu,cpuacct:/elsewhere\n4:memory:/docker/ab\n0::/\n";
        let files = [
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n"),
            ("/sys/fs/cgroup/cpu/memory.limit_in_bytes", "1\n"),
        ];
        assert_eq!(limit_from_fake_cgroups(groups, mounts, &files), Some(512 << 20));
        assert_eq!(limit_from_fake_cgroups("", "a line of another kind", &files), None);
    }

    #[test]
    fn total_memory_is_parsed_and_plausible() {
        assert_eq!(parse_total_memory("MemTotal:        2048 kB\nMemFree: 1 kB\n"), Some(2 << 20));
        assert!(memory_limit() > 1 << 20);
    }
}
