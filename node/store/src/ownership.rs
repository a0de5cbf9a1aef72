//! Decides whether a directory may be used as a cache.
//!
//! A cache overwrites, evicts and deletes files with ordinary names, such as `lock` and `objects/ab/HASH`. A directory
//! that has never been a cache is therefore refused if it has data under those names.

use std::fs::{self, DirEntry};
use std::io::Read;
use std::path::{Path, PathBuf};

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::data_dirs::DirectoryKind;

use super::files::{CACHE_FORMAT_MARKER, CACHE_FORMAT_PREFIX, open_regular_file, verify_checksum};

/// This is more than the files need by which a cache is recognised.
const SAMPLE_BYTES_MAX: u64 = 64 << 10;

/// Fails if `root` is not a cache, and has a file that a cache could overwrite or delete. Changes nothing.
pub(super) fn check_cache_dir(root: &Path) -> Result<(), Fault> {
    let Some(file) = find_foreign_file(root, DirectoryKind::Cache) else { return Ok(()) };
    let detail = format!(
        "{} is not an imirror cache, and a cache there could overwrite or delete files such as {}. Move those files \
         away, or set `cache_dir` to an empty directory",
        root.display(),
        file.display()
    );
    Err(Fault::new(Cause::Disk { detail: detail.into() }))
}

/// Returns whether a node has used `root` as its cache. The checksums in its files show that even if `format` is lost.
fn is_cache(root: &Path) -> bool {
    let has_checksum = |path: &Path| read_sample(path).is_some_and(|bytes| verify_checksum(&bytes).is_some());
    let is_entry_file = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "entry");
    if read_sample(&root.join("format")).is_some_and(|format| format.starts_with(CACHE_FORMAT_PREFIX.as_bytes())) {
        return true;
    }
    let object_files = list(&root.join("objects")).flat_map(|group| list(&group.path())).map(|file| file.path());
    has_checksum(&root.join("scrub")) || object_files.filter(is_entry_file).any(|path| has_checksum(&path))
}

fn find_foreign_file(dir: &Path, kind: DirectoryKind) -> Option<PathBuf> {
    if kind == DirectoryKind::Cache && is_cache(dir) {
        return None;
    }
    list(dir).find_map(|entry| {
        let name = entry.file_name();
        let path = entry.path();
        if let Some(subdirectory) = kind.subdirectory(&name) {
            return find_foreign_file(&path, subdirectory);
        }
        let is_harmless = if kind.is_own_file(&name) {
            is_left_by_interrupted_start(&path)
        } else {
            // Any subdirectory of the cache can be a mount point.
            kind == DirectoryKind::Cache || name == "lost+found"
        };
        if is_harmless { None } else { Some(path) }
    })
}

/// The first start writes only empty files and the format marker before the directory counts as a cache. A power cut
/// can leave zeros in place of the marker.
fn is_left_by_interrupted_start(path: &Path) -> bool {
    let marker = CACHE_FORMAT_MARKER.as_bytes();
    read_sample(path).is_some_and(|bytes| marker.starts_with(&bytes) || bytes == vec![0; marker.len()])
}

/// Lists nothing for a directory that is missing or unreadable. Creating the cache then reports such a problem.
fn list(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn read_sample(path: &Path) -> Option<Vec<u8>> {
    // Opening a named pipe would block.
    if !path.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    open_regular_file(path).ok()?.take(SAMPLE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Store;
    use crate::tests::{cache_content, example_store_options, open_store_in, wait_until_indexed};
    use imirror_base::os::clock::Clock;

    fn write(dir: &Path, name: &str, content: &str) -> PathBuf {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    #[tokio::test]
    async fn directory_with_foreign_data_is_refused_and_unchanged() {
        let object = format!("objects/ab/{}", "ab".repeat(32));
        let names = ["format", "lock", "clean", "scrub", "index.redb", "partial/1.new", "catalogue/a.pdf", &object];
        for name in names.into_iter().chain(["private-store/lock", "catalogue/roots", "objects.unusable/a"]) {
            let dir = tempfile::tempdir().unwrap();
            let path = write(dir.path(), name, "the only copy");
            let error = Store::open(example_store_options(&dir, &Clock::system())).err().unwrap().to_string();
            assert!(error.contains(name) && error.contains("cache_dir"), "{error}");
            assert_eq!(fs::read_to_string(path).unwrap(), "the only copy");
            assert_eq!(list(dir.path()).count(), 1, "{name}");
        }
    }

    #[tokio::test]
    async fn foreign_list_of_urls_in_the_catalogue_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "catalogue/roots", "https://example.org/\n");
        assert!(Store::open(example_store_options(&dir, &Clock::system())).is_err());
    }

    #[tokio::test]
    async fn mount_point_with_an_interrupted_first_start_opens() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("objects/00")).unwrap();
        let files = [("lost+found/#12", "data"), ("notes", "data"), ("partial/0.new", "imirror"), ("format", "")];
        for (name, content) in files {
            write(dir.path(), name, content);
        }
        let (store, _) = open_store_in(&dir);
        assert!(store.files().has_current_format() && dir.path().join("notes").exists());
    }

    #[tokio::test]
    async fn cache_with_a_damaged_marker_keeps_its_objects() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let entry = cache_content(&store, "https://example.org/a.rpm", b"package").await;
        wait_until_indexed(&store);
        store.close();
        drop(store);
        let _ = fs::remove_file(dir.path().join("scrub"));
        write(dir.path(), "format", "damaged");
        let (store, _) = open_store_in(&dir);
        assert!(store.files().has_current_format() && store.lookup(entry.key).await.unwrap().is_some());
    }

    #[tokio::test]
    async fn recovery_refuses_a_foreign_directory_in_place_of_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let away = tempfile::tempdir().unwrap();
        fs::rename(dir.path(), away.path().join("cache")).unwrap();
        let index = write(dir.path(), "index.redb", "the only copy");
        assert!(store.reopen_cache_dir_if_replaced().is_err());
        assert_eq!(fs::read_to_string(index).unwrap(), "the only copy");
    }
}
