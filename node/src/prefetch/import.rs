//! Imports packages from a directory, such as removable media or the cache of another proxy.
//!
//! An import needs no repository metadata. Each package is cached under its SHA-256 digest, so it is served only when a
//! repository's metadata lists that digest. An import never evicts anything.

mod stream;

use std::collections::HashMap;
use std::io::{self, BufRead, Read};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::runtime::Handle;

pub use stream::PackageDirectory;
use stream::{BUFFER_BYTES, Record};

use crate::content::{Algorithm, Digest};
use crate::family::ContentClass;
use crate::fault::Cause;
use crate::fetch::Fetcher;
use crate::os::tasks;
use crate::repository::RepositoryView;
use crate::repository::catalogue::PackageCatalogue;
use crate::rules::packages;
use crate::snapshots::imported_package_url;
use crate::store::NewObjectMetadata;
use crate::telemetry::status::ImportProgress;

/// Maximum number of rejected files that are reported by name.
const REPORTED_REJECTED_FILES_MAX: usize = 20;

/// Maximum length of a record in the import stream, in bytes. It is enough for the longest path, even if escaped.
const RECORD_BYTES_MAX: u64 = 64 * 1024;

/// An import leaves this percentage of the cache size free. Otherwise, the metadata that clients request next would
/// evict packages at once.
const CACHE_PERCENT_LEFT_FREE: u64 = 2;

/// A shared handle to the progress of the most recent import.
#[derive(Clone, Default)]
pub struct ImportHandle(Arc<Mutex<Option<ImportProgress>>>);

/// What happened to one package.
enum ImportOutcome {
    Imported(u64),
    AlreadyCached,
    NoSpace,
    Rejected { path: String, reason: String },
}

impl ImportHandle {
    /// Starts to import the packages under `dir`, which the node reads itself, unless an import is already running.
    /// Returns the progress of the active import.
    pub fn start_import(&self, fetcher: &Fetcher, dir: PathBuf) -> ImportProgress {
        if let Err(running) = self.begin() {
            return running;
        }
        let open_stream = move || {
            if !dir.is_absolute() {
                return Err(io::Error::other(format!("{} is not an absolute path", dir.display())));
            }
            let packages = PackageDirectory::scan(&dir).map_err(|error| {
                let hint = "`imirror prefetch import` can read directories that the node cannot";
                io::Error::other(format!("cannot read {}: {error}; {hint}", dir.display()))
            })?;
            let (reader, writer) = io::pipe()?;
            tasks::run_blocking("read packages", move || packages.write_stream(writer, |_, _| ()));
            Ok(reader)
        };
        tasks::spawn("import", self.clone().run(fetcher.clone(), open_stream));
        ImportProgress::default()
    }

    /// Imports the packages in a request body that [`PackageDirectory::write_stream`] has written, and returns the
    /// result. The import fails if another one is running.
    pub async fn import_request_body(&self, fetcher: &Fetcher, body: Incoming) -> ImportProgress {
        if self.begin().is_err() {
            let error = Some("another import is running. Try again when it has finished".into());
            return ImportProgress { error, finished: true, ..ImportProgress::default() };
        }
        let reader = BlockingBodyReader { body, chunk: Bytes::new(), runtime: Handle::current() };
        // Use a task, so that the import is marked as finished even if the sender disconnects.
        tasks::spawn("import", self.clone().run(fetcher.clone(), || Ok(reader))).await.unwrap_or_default()
    }

    /// Returns the progress of the most recent import, or `None` if there has been none.
    pub fn progress(&self) -> Option<ImportProgress> {
        self.0.lock().clone()
    }

    /// Marks an import as running, or returns the progress of the import that is already running.
    #[allow(clippy::result_large_err)] // This runs once for each import.
    fn begin(&self) -> Result<(), ImportProgress> {
        let mut progress = self.0.lock();
        match progress.as_ref().filter(|import| !import.finished) {
            Some(running) => Err(running.clone()),
            None => {
                *progress = Some(ImportProgress::default());
                Ok(())
            }
        }
    }

    async fn run<R: Read>(
        self,
        fetcher: Fetcher,
        open_stream: impl FnOnce() -> io::Result<R> + Send + 'static,
    ) -> ImportProgress {
        let handle = self.clone();
        let result = tasks::run_blocking("import", move || handle.import_stream(&fetcher, open_stream()?)).await;
        let error = result.unwrap_or_else(|panic| Err(io::Error::other(panic))).err();
        let mut progress = self.0.lock();
        let import = progress.get_or_insert_default();
        (import.error, import.finished) = (error.map(|error| error.to_string()), true);
        import.clone()
    }

    /// Imports all packages of a stream. This function blocks.
    fn import_stream(&self, fetcher: &Fetcher, stream: impl Read) -> io::Result<()> {
        let views = fetcher.components().options.generations.repository_views();
        let listed = ListedPackages::of_views(&views);
        let (mut stream, mut line) = (io::BufReader::with_capacity(BUFFER_BYTES, stream), Vec::new());
        loop {
            line.clear();
            (&mut stream).take(RECORD_BYTES_MAX).read_until(b'\n', &mut line)?;
            let record = serde_json::from_slice(&line).map_err(|error| {
                io::Error::other(format!("the list of packages is incomplete or malformed: {error}"))
            })?;
            match record {
                Record::Start { files, other_files } => {
                    let counts = ImportProgress { files_total: files, ..ImportProgress::default() };
                    *self.0.lock() = Some(ImportProgress { files: other_files, unknown: other_files, ..counts });
                }
                Record::Package { path, size, digest } => {
                    let mut content = (&mut stream).take(size);
                    let outcome = import_package(fetcher, &listed, &path, digest, &mut content);
                    self.count(outcome.unwrap_or_else(|reason| ImportOutcome::Rejected { path, reason }));
                    io::copy(&mut content, &mut io::sink())?;
                }
                Record::Unreadable { path, reason } => self.count(ImportOutcome::Rejected { path, reason }),
                Record::End => return Ok(()),
            }
        }
    }

    fn count(&self, outcome: ImportOutcome) {
        let mut progress = self.0.lock();
        let import = progress.get_or_insert_default();
        import.files += 1;
        match outcome {
            ImportOutcome::Imported(size) => {
                (import.imported, import.bytes) = (import.imported + 1, import.bytes + size)
            }
            ImportOutcome::AlreadyCached => import.known += 1,
            ImportOutcome::NoSpace => import.no_space += 1,
            ImportOutcome::Rejected { path, reason } => {
                import.refused_total += 1;
                if import.refused.len() < REPORTED_REJECTED_FILES_MAX {
                    import.refused.push(format!("{path}: {reason}"));
                }
            }
        }
    }
}

/// Caches one package under its digest, and under its file name for [`imported_package_url`]. The error is the reason
/// why the package was rejected. This function blocks.
fn import_package(
    fetcher: &Fetcher,
    listed: &ListedPackages<'_>,
    path: &str,
    digest: Digest,
    content: &mut io::Take<impl BufRead>,
) -> Result<ImportOutcome, String> {
    let (store, runtime, size) = (&fetcher.components().store, Handle::current(), content.limit());
    let file_name = path.rsplit('/').next().unwrap_or(path);
    let (url, key) = imported_package_url(file_name).zip(digest.content_cache_key()).ok_or("not a package")?;
    if runtime.block_on(store.lookup(key)).is_ok_and(|entry| entry.is_some()) {
        return Ok(ImportOutcome::AlreadyCached);
    }
    if listed.contradicts(file_name, size, &digest) {
        return Err("the file does not match the checksum in its repository's metadata".into());
    }
    if !store.has_free_space_for(size.saturating_add(store.usage().limit_bytes / 100 * CACHE_PERCENT_LEFT_FREE)) {
        return Ok(ImportOutcome::NoSpace);
    }
    let head = packages::status_and_headers_to_cache(&http::HeaderMap::new(), fetcher.components().clock.now());
    // A download of the same content would use the digest as its key, so the import uses the key of the file name.
    let metadata = NewObjectMetadata::new(url.clone(), url.key_hash(), ContentClass::Package, head, Some(size));
    let entry = fetcher.copy_into_cache_blocking(NewObjectMetadata { digest: Some(digest), ..metadata }, content);
    let entry = entry.map_err(|fault| match fault.cause {
        Cause::WrongDigest { .. } => "the file changed while it was being imported".to_owned(),
        _ => fault.to_string(),
    })?;
    runtime.block_on(store.add_key_for_object(&entry, key, url)).ok_or("the file could not be added to the cache")?;
    Ok(ImportOutcome::Imported(size))
}

/// The packages that the known repositories list, by file name and size.
struct ListedPackages<'v>(HashMap<(&'v str, u64), Vec<(&'v PackageCatalogue, usize)>>);

impl<'v> ListedPackages<'v> {
    fn of_views(views: &'v [RepositoryView]) -> Self {
        let mut listed: HashMap<_, Vec<_>> = HashMap::new();
        for catalogue in views.iter().flat_map(|view| &view.catalogues) {
            for (position, package) in (0..catalogue.len()).filter_map(|at| Some((at, catalogue.package_summary(at)?)))
            {
                let file_name = package.path.rsplit('/').next().unwrap_or(package.path);
                listed.entry((file_name, package.size)).or_default().push((&**catalogue, position));
            }
        }
        Self(listed)
    }

    /// Returns whether a file appears to be damaged: repositories list its name and size, but only with other digests.
    /// The name alone proves nothing, because distributions build different files under the same name.
    fn contradicts(&self, file_name: &str, size: u64, digest: &Digest) -> bool {
        let is_other = |listed: Digest| listed.algorithm() == Algorithm::Sha256 && listed != *digest;
        self.0.get(&(file_name, size)).is_some_and(|packages| {
            packages
                .iter()
                .all(|(catalogue, at)| catalogue.package_at_index(*at).and_then(|it| it.digest).is_some_and(is_other))
        })
    }
}

/// Reads a request body on a thread that may block.
struct BlockingBodyReader {
    body: Incoming,
    /// The part of the latest frame that has not been read yet.
    chunk: Bytes,
    runtime: Handle,
}

impl Read for BlockingBodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(frame) = self.runtime.block_on(self.body.frame()) else { return Ok(0) };
            self.chunk = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        let length = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
