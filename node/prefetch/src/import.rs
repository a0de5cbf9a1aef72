//! Imports packages from a directory, such as removable media or the cache of another proxy.
//!
//! An import needs no repository metadata. Each package is cached under its SHA-256 digest, so it is served only when a
//! repository's metadata lists that digest. An import evicts only dead files.
//!
//! 1. The command line hashes the packages and sends them over the control socket (`import/stream.rs`).
//! 2. This module distributes the packages among four threads. `import/package.rs` caches each package under its digest
//!    and under a URL made from its file name.
//! 3. When a client requests a file with such a name, `snapshots/src/indexes/imported.rs` first loads the package index that lists
//!    its digest. The normal lookup by digest then finds the package.

mod package;
mod stream;

use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_cluster::site::Site;
use imirror_content::repository::MetadataGenerations;
use imirror_fetch::NodeHandles;
use imirror_store::Store;
use imirror_telemetry::status::ImportProgress;
use package::{ImportOutcome, Package, PackageImporter};
pub use stream::PackageDirectory;
use stream::{BUFFER_BYTES, Record};

/// Maximum number of rejected files that are reported by name.
const REPORTED_REJECTED_FILES_MAX: usize = 20;

/// Maximum length of a record in the import stream, in bytes. It is enough for the longest path, even if escaped.
const RECORD_BYTES_MAX: u64 = 64 * 1024;

/// The number of threads that write packages to the cache. Most of the time for a small package is spent in the file
/// system, which can work on several files at once.
const WORKER_COUNT: usize = 4;

/// Maximum number of packages that wait for one worker, and of chunks that wait for each package. Together with
/// [`WORKER_COUNT`] and [`BUFFER_BYTES`], they limit the packages in memory to 40 MiB.
const QUEUED_PACKAGES_MAX: usize = 4;
const QUEUED_CHUNKS_MAX: usize = 8;

/// Runs imports, one at a time. Cheap to clone.
#[derive(Clone)]
pub struct ImportHandle {
    store: Store,
    site: Site,
    generations: Arc<MetadataGenerations>,
    clock: Clock,
    /// The progress of the most recent import.
    progress: Arc<Mutex<Option<ImportProgress>>>,
}

impl ImportHandle {
    pub fn new(node: &NodeHandles) -> Self {
        Self {
            store: node.store.clone(),
            site: node.site.clone(),
            generations: node.generations.clone(),
            clock: node.clock.clone(),
            progress: Arc::default(),
        }
    }

    /// Starts to import the packages under `dir`, which the node reads itself, unless an import is already running.
    /// Returns the progress of the active import.
    pub fn start_import(&self, dir: PathBuf) -> ImportProgress {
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
        tasks::spawn("import", self.clone().run(open_stream));
        ImportProgress::default()
    }

    /// Imports the packages in a request body that [`PackageDirectory::write_stream`] has written, and returns the
    /// result. The import fails if another one is running.
    pub async fn import_request_body(&self, body: Incoming) -> ImportProgress {
        if self.begin().is_err() {
            let error = Some("another import is running. Try again when it has finished".into());
            return ImportProgress { error, finished: true, ..ImportProgress::default() };
        }
        let reader = BlockingBodyReader { body, chunk: Bytes::new(), runtime: Handle::current() };
        // Use a task, so that the import is marked as finished even if the sender disconnects.
        tasks::spawn("import", self.clone().run(|| Ok(reader))).await.unwrap_or_default()
    }

    /// Returns the progress of the most recent import, or `None` if there has been none.
    pub fn progress(&self) -> Option<ImportProgress> {
        self.progress.lock().clone()
    }

    /// Marks an import as running, or returns the progress of the import that is already running.
    #[allow(clippy::result_large_err)] // This runs once for each import.
    fn begin(&self) -> Result<(), ImportProgress> {
        let mut progress = self.progress.lock();
        match progress.as_ref().filter(|import| !import.finished) {
            Some(running) => Err(running.clone()),
            None => {
                *progress = Some(ImportProgress::default());
                Ok(())
            }
        }
    }

    async fn run<R: Read>(self, open_stream: impl FnOnce() -> io::Result<R> + Send + 'static) -> ImportProgress {
        let handle = self.clone();
        let result = tasks::run_blocking("import", move || handle.import_stream(open_stream()?)).await;
        self.site.announce_import();
        let error = result.unwrap_or_else(|panic| Err(io::Error::other(panic))).err();
        let mut progress = self.progress.lock();
        let import = progress.get_or_insert_default();
        import.error = error.map(|error| error.to_string());
        import.finished = true;
        import.clone()
    }

    /// Imports all packages of a stream. This function blocks.
    fn import_stream(&self, stream: impl Read) -> io::Result<()> {
        let views = self.generations.repository_views();
        let importer = &PackageImporter::new(&self.store, &self.clock, &views);
        thread::scope(|scope| {
            let start_worker = |_| {
                let (queue, packages) = sync_channel(QUEUED_PACKAGES_MAX);
                let work = move || packages.into_iter().for_each(|package| self.count(importer.import(package)));
                thread::Builder::new().name("import".into()).spawn_scoped(scope, work).map(|_| queue)
            };
            let workers: Vec<_> = (0..WORKER_COUNT).map(start_worker).collect::<io::Result<_>>()?;
            self.distribute_packages(stream, &workers)
        })
    }

    /// Reads a stream to its end, and passes each package to one of the workers. This function blocks.
    fn distribute_packages(&self, stream: impl Read, workers: &[SyncSender<Package>]) -> io::Result<()> {
        let hasher = RandomState::new();
        let mut stream = io::BufReader::with_capacity(BUFFER_BYTES, stream);
        let mut line = Vec::new();
        loop {
            line.clear();
            (&mut stream).take(RECORD_BYTES_MAX).read_until(b'\n', &mut line)?;
            let record = serde_json::from_slice(&line).map_err(|error| {
                io::Error::other(format!("the list of packages is incomplete or malformed: {error}"))
            })?;
            match record {
                Record::Start { files, other_files } => {
                    let counts = ImportProgress { files_total: files, ..ImportProgress::default() };
                    *self.progress.lock() = Some(ImportProgress { files: other_files, unknown: other_files, ..counts });
                }
                Record::Package { path, size, digest } => {
                    let (chunks, content) = sync_channel(QUEUED_CHUNKS_MAX);
                    let package = Package { path, size, digest, content };
                    // Packages with the same name have the same cache key, so one worker must write them in turn.
                    let worker = &workers[hasher.hash_one(package.file_name()) as usize % workers.len()];
                    worker.send(package).map_err(|_| io::Error::other("a worker failed; please report this bug"))?;
                    send_chunks((&mut stream).take(size), &chunks)?;
                }
                Record::Unreadable { path, reason } => self.count(ImportOutcome::Rejected { path, reason }),
                Record::End => return Ok(()),
            }
        }
    }

    fn count(&self, outcome: ImportOutcome) {
        let mut progress = self.progress.lock();
        let import = progress.get_or_insert_default();
        import.files += 1;
        match outcome {
            ImportOutcome::Imported(size) => {
                import.imported += 1;
                import.bytes += size;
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

/// Reads `content` to its end, and sends it in chunks for as long as the receiver wants them.
fn send_chunks(mut content: io::Take<impl Read>, chunks: &SyncSender<Bytes>) -> io::Result<()> {
    while content.limit() > 0 {
        let length = content.limit().min(BUFFER_BYTES as u64);
        let mut chunk = Vec::with_capacity(length as usize);
        if (&mut content).take(length).read_to_end(&mut chunk)? == 0 {
            break;
        }
        let _ = chunks.send(chunk.into());
    }
    Ok(())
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
