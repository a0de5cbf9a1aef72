//! Persists repository metadata on disk.
//!
//! ```text
//! catalogue/roots                        the known top-level metadata files and their generations
//! catalogue/roots.log                    records that have changed since `roots` was written
//! catalogue/mirrors                      mirrors recognised only by their package indexes
//! catalogue/<blake3>.root                an unmodified copy of a top-level metadata file
//! catalogue/<algorithm>-<digest>.list    a package index converted to a catalogue
//! ```
//! Losing these files is harmless, because they are rebuilt from the metadata that clients request. A corrupt file is
//! deleted, and is rebuilt from the cache when a client next receives the repository's top-level metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use imirror_base::os::clock::Timestamp;
use imirror_base::os::data_dirs::DirectoryKind;
use imirror_base::os::files::{Durability, FileMode, TEMPORARY_FILE_SUFFIX, replace_file};
use imirror_base::os::tasks;
use serde::{Deserialize, Serialize};

use super::ContentId;
use crate::repository::catalogue::PackageCatalogue;

/// The on-disk record of one top-level metadata file, such as `InRelease`: its URL, when a client last requested it,
/// and which of its versions the node retains.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RetainedVersionsRecord {
    pub(super) url: String,
    pub(super) asked_at: Timestamp,
    pub(super) generations: Vec<(ContentId, Timestamp)>,
}

#[derive(Debug)]
pub(super) struct MetadataDir {
    path: PathBuf,
    /// The number of records appended to the change log (`roots.log`) since the full list of repositories was last
    /// written.
    logged_records: AtomicUsize,
}

impl MetadataDir {
    /// Opens or creates the directory and returns the records that a previous run saved there.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<RetainedVersionsRecord>)> {
        if let Err(error) = fs::create_dir_all(path)
            && error.kind() != io::ErrorKind::ReadOnlyFilesystem
        {
            return Err(error);
        }
        let read = |name: &str| fs::read(path.join(name)).unwrap_or_default();
        let mut records: Vec<RetainedVersionsRecord> = postcard::from_bytes(&read("roots")).unwrap_or_default();
        let log = read("roots.log");
        let mut rest = &log[..];
        // Stop at the first record that cannot be decoded, because a crash may have left the last record in the change
        // log incomplete.
        while let Ok((record, after)) = postcard::take_from_bytes::<RetainedVersionsRecord>(rest) {
            records.push(record);
            rest = after;
        }
        // If a URL has several records, the last one wins.
        let latest: BTreeMap<String, RetainedVersionsRecord> =
            records.into_iter().map(|record| (record.url.clone(), record)).collect();
        let dir = Self { path: path.to_owned(), logged_records: AtomicUsize::default() };
        Ok((dir, latest.into_values().collect()))
    }

    /// Saves which metadata versions are retained. While the change log (`roots.log`) is short, only the `changed`
    /// record is appended to the log. Otherwise, all records are rewritten. A failure is only logged, because the
    /// metadata can be parsed again.
    pub(super) fn save_retained_versions(
        &self,
        changed: Option<RetainedVersionsRecord>,
        count: usize,
        all_records: impl FnOnce() -> Vec<RetainedVersionsRecord>,
    ) {
        let is_log_short = self.logged_records.load(Ordering::Relaxed) < count / 4 + 16;
        let written = if is_log_short && let Some(record) = changed {
            self.append_record_to_log(&record)
        } else {
            self.rewrite_all_records("roots", &all_records())
        };
        if let Err(error) = written {
            tracing::warn!(%error, "cannot save the list of known repositories; after a restart, their metadata will be parsed again");
        }
    }

    fn append_record_to_log(&self, record: &RetainedVersionsRecord) -> io::Result<()> {
        let bytes = postcard::to_vec(record).map_err(io::Error::other)?;
        self.logged_records.fetch_add(1, Ordering::Relaxed);
        fs::File::options().create(true).append(true).open(self.path.join("roots.log"))?.write_all(&bytes)
    }

    fn rewrite_all_records(&self, name: &str, records: &[RetainedVersionsRecord]) -> io::Result<()> {
        self.replace_file(name, &postcard::to_vec(records).map_err(io::Error::other)?)?;
        self.logged_records.store(0, Ordering::Relaxed);
        self.delete_files(&["roots.log".to_owned()]);
        Ok(())
    }

    fn replace_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        replace_file(&self.path.join(name), bytes, FileMode::Default, Durability::Unsynced)
    }

    /// Loads the saved mirrors as pairs of a mirror URL and the base URL of its repository.
    pub(super) fn load_detected_mirrors(&self) -> Vec<(String, String)> {
        let text = fs::read_to_string(self.path.join("mirrors")).unwrap_or_default();
        text.lines().filter_map(|line| line.split_once(' ')).map(|(a, b)| (a.to_owned(), b.to_owned())).collect()
    }

    pub(super) fn save_detected_mirrors(&self, mirrors: &BTreeMap<String, String>) {
        let text: String = mirrors.iter().map(|(mirror, base)| format!("{mirror} {base}\n")).collect();
        let path = self.path.join("mirrors");
        tasks::run_off_serving_thread("save the detected mirrors", move || {
            if let Err(error) = replace_file(&path, text.as_bytes(), FileMode::Default, Durability::Unsynced) {
                tracing::warn!(%error, "cannot save the list of detected mirrors; it will be lost on restart");
            }
        });
    }

    /// Loads a saved top-level metadata file. Returns `None` if it is missing or does not match its hash.
    pub(super) fn load_top_level_metadata(&self, object: &ContentId) -> Option<Vec<u8>> {
        let bytes = fs::read(self.path.join(saved_metadata_file_name(object))).ok()?;
        (blake3::hash(&bytes).as_bytes() == object).then_some(bytes)
    }

    pub(super) fn save_top_level_metadata(&self, object: &ContentId, bytes: &[u8]) -> io::Result<()> {
        // The directory is missing if the cache was read-only at startup, or has been emptied since. Until the store has
        // restored its marker, the next start would take these files for somebody else's.
        if self.path.with_file_name("format").exists() {
            let _ = fs::create_dir(&self.path);
        }
        fs::write(self.path.join(saved_metadata_file_name(object)), bytes)
    }

    /// Returns the path of the file that holds the parsed form of the package index `name`.
    pub(super) fn catalogue_path(&self, name: &str) -> PathBuf {
        self.path.join(catalogue_file_name(name))
    }

    /// Opens the parsed form of the package index `name`. A corrupt file is deleted, so that it causes an error only
    /// once.
    pub(super) fn open_catalogue(&self, name: &str) -> io::Result<Arc<PackageCatalogue>> {
        let path = self.catalogue_path(name);
        let opened = PackageCatalogue::open(&path).map(Arc::new);
        opened.inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "a package index is damaged in its parsed form; parsing the cached index again");
                let _ = fs::remove_file(&path);
            }
        })
    }

    pub(super) fn delete_files(&self, names: &[String]) {
        names.iter().for_each(|name| drop(fs::remove_file(self.path.join(name))));
    }

    /// Deletes unused metadata files and temporary files left by a crash. No other thread may write to the directory
    /// meanwhile.
    pub(super) fn delete_unneeded_and_temporary_files(&self, needed: &BTreeSet<String>) -> io::Result<()> {
        if !self.path.exists() {
            return Ok(());
        }
        for file in fs::read_dir(&self.path)?.flatten() {
            if !DirectoryKind::Catalogue.is_own_file(&file.file_name()) {
                continue;
            }
            let name = file.file_name().to_string_lossy().into_owned();
            let is_metadata_file = [".root", ".list"].iter().any(|suffix| name.ends_with(suffix));
            let is_unused = is_metadata_file && !needed.contains(&name);
            if name.ends_with(TEMPORARY_FILE_SUFFIX) || is_unused {
                let _ = fs::remove_file(file.path());
            }
        }
        Ok(())
    }
}

pub(super) fn catalogue_file_name(name: &str) -> String {
    format!("{name}.list")
}

pub(super) fn saved_metadata_file_name(object: &ContentId) -> String {
    format!("{}.root", blake3::Hash::from_bytes(*object).to_hex())
}
