//! Imports packages from a directory, such as removable media or a client's package cache. A file is imported only if a
//! known repository lists it and its digest matches.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::content::Url;
use crate::fault::Cause;
use crate::fetch::Fetcher;
use crate::os::tasks;
use crate::repository::{ExpectedChecksum, RepositoryView};
use crate::telemetry::status::ImportProgress;

use super::plan;

/// Maximum number of files examined in one import.
const IMPORTED_FILES_MAX: usize = 1_000_000;

/// Maximum depth of subdirectories that are searched for packages to import.
const DIRECTORY_DEPTH_MAX: usize = 32;

/// Maximum number of rejected files that are reported by name.
const REPORTED_REJECTED_FILES_MAX: usize = 20;

/// A shared handle to the progress of the most recent import.
#[derive(Clone, Default)]
pub struct ImportHandle(Arc<Mutex<Option<ImportProgress>>>);

/// A file on disk that may be a package.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ImportCandidate {
    path: PathBuf,
    size: u64,
}

impl ImportHandle {
    /// Starts to import the packages under `dir` into the cache unless an import is already running, and returns the
    /// progress of the active import.
    pub fn start_import(&self, fetcher: &Fetcher, dir: PathBuf) -> ImportProgress {
        let mut state = self.lock_progress();
        if let Some(in_progress) = state.as_ref().filter(|import| !import.finished) {
            return in_progress.clone();
        }
        *state = Some(ImportProgress::default());
        tasks::spawn("import", self.clone().run_import(fetcher.clone(), dir));
        ImportProgress::default()
    }

    /// Returns the progress of the most recent import, or `None` if there has been none.
    pub fn progress(&self) -> Option<ImportProgress> {
        self.lock_progress().clone()
    }

    async fn run_import(self, fetcher: Fetcher, dir: PathBuf) {
        if let Err(error) = self.import_dir(&fetcher, dir).await {
            self.update_progress(|import| import.error = Some(error));
        }
        self.update_progress(|import| import.finished = true);
    }

    async fn import_dir(&self, fetcher: &Fetcher, dir: PathBuf) -> Result<(), String> {
        if !dir.is_absolute() {
            return Err(format!("{} is not an absolute path", dir.display()));
        }
        let views = fetcher.components().options.generations.repository_views();
        let scan = tasks::run_blocking("look for packages", move || {
            let files = find_files_recursively(&dir)?;
            let count = files.values().map(Vec::len).sum::<usize>();
            Ok::<_, String>((count, match_files_to_packages(&views, files)))
        });
        let (total, found) = scan.await.map_err(|panic| panic.to_string())??;
        let matched: u64 = found.len() as u64;
        self.update_progress(|import| {
            import.files_total = total as u64;
            import.unknown = (total as u64).saturating_sub(matched);
            import.files = import.unknown;
        });
        for (candidate, targets) in found {
            let outcome = import_file(fetcher, &candidate, &targets).await;
            self.update_progress(|import| {
                import.files += 1;
                match outcome {
                    Ok(true) => {
                        import.imported += 1;
                        import.bytes += candidate.size;
                    }
                    Ok(false) => import.known += 1,
                    Err(reason) => {
                        import.refused_total += 1;
                        if import.refused.len() < REPORTED_REJECTED_FILES_MAX {
                            import.refused.push(format!("{}: {reason}", candidate.path.display()));
                        }
                    }
                }
            });
        }
        Ok(())
    }

    fn update_progress(&self, change: impl FnOnce(&mut ImportProgress)) {
        change(self.lock_progress().get_or_insert_default());
    }

    fn lock_progress(&self) -> MutexGuard<'_, Option<ImportProgress>> {
        self.0.lock()
    }
}

/// The URLs and checksums that a local file might match. Repositories can have different files with the same name.
type ImportTargets = Vec<(Url, ExpectedChecksum)>;

/// Caches a local file under the first URL in `targets` whose checksum the file matches. Returns `false` if the file
/// was already cached.
async fn import_file(fetcher: &Fetcher, candidate: &ImportCandidate, targets: &ImportTargets) -> Result<bool, String> {
    let mut refusal = "no repository in use lists a package with this file name and size".to_owned();
    for (url, checksum) in targets.iter().filter(|(_, checksum)| checksum.size == Some(candidate.size)) {
        let (key, classified) = fetcher.components().options.cache_url_and_expected_content(url, Some(checksum));
        if fetcher.components().find_cached_entry(&key, &classified).await.is_some() {
            return Ok(false);
        }
        let path = candidate.path.clone();
        let opened = tasks::run_blocking("open a file", move || File::open(path)).await;
        let file = opened.map_err(|panic| panic.to_string())?.map_err(|error| error.to_string())?;
        match fetcher.import_local_file(url, checksum, file).await {
            Ok(()) => return Ok(true),
            Err(fault) if matches!(fault.cause, Cause::WrongDigest { .. }) => {
                refusal = format!("the file does not match the expected checksum of {url}");
            }
            Err(fault) => return Err(fault.to_string()),
        }
    }
    Err(refusal)
}

/// Finds all files under a directory and groups them by name. Symbolic links are not followed. This function blocks.
fn find_files_recursively(dir: &Path) -> Result<HashMap<String, Vec<ImportCandidate>>, String> {
    let mut files: HashMap<String, Vec<ImportCandidate>> = HashMap::new();
    let mut dirs = vec![(dir.to_owned(), 0)];
    let mut count = 0;
    while let Some((dir, depth)) = dirs.pop() {
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(error) if depth == 0 => {
                let hint = "the node runs as a separate user, which needs read access";
                return Err(format!("cannot read {}: {error}; {hint}", dir.display()));
            }
            Err(_) => continue,
        };
        for entry in entries.flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() && depth < DIRECTORY_DEPTH_MAX {
                dirs.push((entry.path(), depth + 1));
            } else if metadata.is_file() && count < IMPORTED_FILES_MAX {
                count += 1;
                let name = entry.file_name().to_string_lossy().into_owned();
                files.entry(name).or_default().push(ImportCandidate { path: entry.path(), size: metadata.len() });
            }
        }
    }
    Ok(files)
}

/// Matches local files by name against the known packages, in a single pass over all package indexes.
fn match_files_to_packages(
    views: &[RepositoryView],
    files: HashMap<String, Vec<ImportCandidate>>,
) -> BTreeMap<ImportCandidate, ImportTargets> {
    let mut found: BTreeMap<ImportCandidate, ImportTargets> = BTreeMap::new();
    for view in views {
        for catalogue in &view.catalogues {
            for index in 0..catalogue.len() {
                let Some(summary) = catalogue.package_summary(index) else { continue };
                let base_name = summary.path.rsplit('/').next().unwrap_or_default();
                let client_cache_name =
                    || catalogue.metadata_format().file_name_in_client_cache(&catalogue.package_at_index(index)?);
                let candidates = files.get(base_name).or_else(|| files.get(&client_cache_name()?));
                let Some((candidates, (planned, checksum))) = candidates.and_then(|candidates| {
                    let planned = plan::planned_file_for_package(view, catalogue, index, plan::PrefetchReason::Listed)?;
                    let checksum = planned.checksum.clone()?;
                    Some((candidates, (planned, checksum)))
                }) else {
                    continue;
                };
                for candidate in candidates {
                    found.entry(candidate.clone()).or_default().push((planned.url.clone(), checksum.clone()));
                }
            }
        }
    }
    found
}
