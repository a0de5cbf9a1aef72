//! Measures what a node holds, from outside its process.

use std::fmt;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use imirror_tests::node::memory_mib;

/// The allocator keeps a varying amount of freed memory.
const MEMORY_TOLERANCE_MIB: u64 = 24;
const OPEN_FILES_TOLERANCE: u64 = 8;

const MEASURES: [&str; 5] =
    ["MiB of memory", "open files besides objects", "deleted open files", "temporary files", "% of the cache size"];

/// One value for each of [`MEASURES`].
#[derive(Clone, Copy, Default)]
pub(super) struct Usage([u64; MEASURES.len()]);

impl Usage {
    pub(super) fn measure(pid: u32, cache: &Path, cache_mib: u64) -> Self {
        // An interrupted download with a journal is not temporary. It can be resumed, and counts towards the cache.
        let is_resumable = |path: &PathBuf| ["", "journal"].iter().all(|it| path.with_extension(it).exists());
        let (resumable, temporary): (Vec<_>, Vec<_>) = list(&cache.join("partial")).partition(is_resumable);
        let files = list(&cache.join("objects")).flat_map(|directory| list(&directory)).chain(resumable);
        let contents = files.filter(|path| path.extension().is_none()).filter_map(|path| path.metadata().ok());
        Self([
            memory_mib(pid, "RssAnon"),
            open_files(pid).filter(|name| !name.contains("/objects/")).count() as u64,
            deleted_open_files(pid).len() as u64,
            temporary.len() as u64,
            contents.map(|content| 100 * content.len()).sum::<u64>().div_ceil(cache_mib << 20),
        ])
    }

    pub(super) fn max(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index].max(other.0[index])))
    }

    /// Describes each measure that is too high for an idle node whose usage was at `level` early in the run.
    pub(super) fn leaks_since(self, level: Self) -> Vec<String> {
        let Self([memory, open_files, ..]) = level;
        let limits = [memory + MEMORY_TOLERANCE_MIB, open_files + OPEN_FILES_TOLERANCE, 0, 0, 100];
        let exceeded = self.0.iter().zip(limits).zip(MEASURES).filter(|((value, limit), _)| *value > limit);
        exceeded.map(|((value, limit), name)| format!("{value} {name}, but at most {limit} are expected")).collect()
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<_> = self.0.iter().zip(MEASURES).map(|(value, name)| format!("{value} {name}")).collect();
        f.write_str(&parts.join(", "))
    }
}

fn open_files(pid: u32) -> impl Iterator<Item = String> {
    let targets = list(Path::new(&format!("/proc/{pid}/fd"))).filter_map(|link| link.read_link().ok());
    targets.map(|target| target.to_string_lossy().into_owned())
}

pub(super) fn deleted_open_files(pid: u32) -> Vec<String> {
    open_files(pid).filter(|name| name.ends_with(" (deleted)")).collect()
}

fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(directory).unwrap().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_leak_is_reported() {
        let cache = tempfile::tempdir().unwrap();
        let interpreter = "$| = 1; while (<STDIN>) { eval; print '.' }";
        let mut command = Command::new("perl");
        command.args(["-e", interpreter]).current_dir(&cache).stderr(Stdio::null());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut usage_after = |statement: &str| {
            writeln!(process.stdin.as_mut().unwrap(), "{statement}").unwrap();
            process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            Usage::measure(process.id(), cache.path(), 8)
        };
        let level = usage_after("mkdir for qw(partial objects objects/00)");
        let leaking_statements = [
            "$memory = 'x' x 50e6",
            "open $handles[$_], '<', '/dev/null' for 1..20",
            "open DELETED, '>', 'objects/00/a'; unlink 'objects/00/a'",
            "open TEMPORARY, '>', 'partial/1.new'",
            "open LARGE, '>', 'objects/00/b'; truncate LARGE, 50e6",
        ];
        for (index, statement) in leaking_statements.into_iter().enumerate() {
            let leaks = usage_after(statement).leaks_since(level);
            assert!(leaks.len() == index + 1 && leaks[index].contains(MEASURES[index]), "{leaks:?}");
        }
        process.wait().unwrap();
    }
}
