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
use crate::repository::{Outlook, Promise};
use crate::telemetry::status::Import;

use super::plan;

/// Maximum number of files examined in one import.
const FILES_MAX: usize = 1_000_000;

/// Maximum depth of subdirectories that are searched.
const DEPTH_MAX: usize = 32;

/// Maximum number of rejected files that are reported by name.
const REFUSED_MAX: usize = 20;

/// A shared handle to the progress of the most recent import.
#[derive(Clone, Default)]
pub struct Importing(Arc<Mutex<Option<Import>>>);

/// A file on disk that may be a package.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    path: PathBuf,
    size: u64,
}

impl Importing {
    /// Starts an import unless one is already running, and returns the progress of the active import.
    pub fn begin(&self, fetcher: &Fetcher, folder: PathBuf) -> Import {
        let mut state = self.state();
        if let Some(under_way) = state.as_ref().filter(|import| !import.finished) {
            return under_way.clone();
        }
        *state = Some(Import::default());
        tasks::spawn("import", self.clone().work(fetcher.clone(), folder));
        Import::default()
    }

    /// Returns the progress of the most recent import, or `None` if there has been none.
    pub fn so_far(&self) -> Option<Import> {
        self.state().clone()
    }

    async fn work(self, fetcher: Fetcher, folder: PathBuf) {
        if let Err(error) = self.import(&fetcher, folder).await {
            self.note(|import| import.error = Some(error));
        }
        self.note(|import| import.finished = true);
    }

    async fn import(&self, fetcher: &Fetcher, folder: PathBuf) -> Result<(), String> {
        if !folder.is_absolute() {
            return Err(format!("{} is not an absolute path", folder.display()));
        }
        let outlooks = fetcher.handles().options.generations.outlooks();
        let looked = tasks::blocking("look for packages", move || {
            let files = files_below(&folder)?;
            let count = files.values().map(Vec::len).sum::<usize>();
            Ok::<_, String>((count, meant(&outlooks, files)))
        });
        let (total, found) = looked.await.map_err(|panic| panic.to_string())??;
        let matched: u64 = found.len() as u64;
        self.note(|import| {
            import.files_total = total as u64;
            import.unknown = (total as u64).saturating_sub(matched);
            import.files = import.unknown;
        });
        for (candidate, targets) in found {
            let outcome = take(fetcher, &candidate, &targets).await;
            self.note(|import| {
                import.files += 1;
                match outcome {
                    Ok(true) => {
                        import.imported += 1;
                        import.bytes += candidate.size;
                    }
                    Ok(false) => import.known += 1,
                    Err(why) => {
                        import.refused_total += 1;
                        if import.refused.len() < REFUSED_MAX {
                            import.refused.push(format!("{}: {why}", candidate.path.display()));
                        }
                    }
                }
            });
        }
        Ok(())
    }

    fn note(&self, change: impl FnOnce(&mut Import)) {
        change(self.state().get_or_insert_default());
    }

    fn state(&self) -> MutexGuard<'_, Option<Import>> {
        self.0.lock()
    }
}

/// The URLs and checksums that a local file might match. Repositories can have different files with the same name.
type Targets = Vec<(Url, Promise)>;

/// Caches a file under the first URL whose digest it matches. Returns `false` if it was already cached.
async fn take(fetcher: &Fetcher, candidate: &Candidate, targets: &Targets) -> Result<bool, String> {
    let mut refusal = "no repository in use lists this file with this size".to_owned();
    for (url, promise) in targets.iter().filter(|(_, promise)| promise.size == Some(candidate.size)) {
        let (key, classified) = fetcher.handles().options.meant(url, Some(promise));
        if fetcher.handles().find(&key, &classified).await.is_some() {
            return Ok(false);
        }
        let path = candidate.path.clone();
        let opened = tasks::blocking("open a file", move || File::open(path)).await;
        let file = opened.map_err(|panic| panic.to_string())?.map_err(|error| error.to_string())?;
        match fetcher.import(url, promise, file).await {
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
fn files_below(folder: &Path) -> Result<HashMap<String, Vec<Candidate>>, String> {
    let mut files: HashMap<String, Vec<Candidate>> = HashMap::new();
    let mut folders = vec![(folder.to_owned(), 0)];
    let mut count = 0;
    while let Some((folder, depth)) = folders.pop() {
        let entries = match fs::read_dir(&folder) {
            Ok(entries) => entries,
            Err(error) if depth == 0 => {
                let hint = "the node runs as a separate user, which needs read access";
                return Err(format!("cannot read {}: {error}; {hint}", folder.display()));
            }
            Err(_) => continue,
        };
        for entry in entries.flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() && depth < DEPTH_MAX {
                folders.push((entry.path(), depth + 1));
            } else if metadata.is_file() && count < FILES_MAX {
                count += 1;
                let name = entry.file_name().to_string_lossy().into_owned();
                files.entry(name).or_default().push(Candidate { path: entry.path(), size: metadata.len() });
            }
        }
    }
    Ok(files)
}

/// Matches local files by name against the known packages, in a single pass over all package indexes.
fn meant(outlooks: &[Outlook], files: HashMap<String, Vec<Candidate>>) -> BTreeMap<Candidate, Targets> {
    let mut found: BTreeMap<Candidate, Targets> = BTreeMap::new();
    for outlook in outlooks {
        for list in &outlook.lists {
            for index in 0..list.len() {
                let Some(brief) = list.brief(index) else { continue };
                let base_name = brief.path.rsplit('/').next().unwrap_or_default();
                let in_cache = || list.metadata().name_in_cache(&list.package(index)?);
                let candidates = files.get(base_name).or_else(|| files.get(&in_cache()?));
                let Some((candidates, (wanted, promise))) = candidates.and_then(|candidates| {
                    let (_, wanted) = plan::file(outlook, list, index, plan::Why::Listed)?;
                    let promise = wanted.promise.clone()?;
                    Some((candidates, (wanted, promise)))
                }) else {
                    continue;
                };
                for candidate in candidates {
                    found.entry(candidate.clone()).or_default().push((wanted.url.clone(), promise.clone()));
                }
            }
        }
    }
    found
}
