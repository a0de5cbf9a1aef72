//! Writes the access log. Lines are queued in memory and written by a dedicated thread, so that a slow or full disk
//! never delays a request. If the thread cannot keep up, lines are dropped and counted.
//!
//! The file is reopened on SIGHUP, for logrotate. Its size is bounded even without logrotate: once it exceeds
//! `LOG_FILE_BYTES_MAX`, it is renamed to `access.log.1`, replacing the previous file of that name.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use imirror_base::config;
use imirror_base::fault::Fault;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::status::LoggedRequest;
use super::{AccessRecord, format, log_search};

/// The maximum number of bytes of access log lines that wait to be written. Lines that do not fit are dropped.
const QUEUED_LOG_BYTES_MAX: usize = 1024 * 1024;

/// The size in bytes above which the log file is rotated.
const LOG_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// How long the writer thread collects access log lines before writing them. Batching reduces the number of writes, and
/// the number of times that a request has to wake the thread.
const WRITE_BATCH_DELAY: Duration = Duration::from_millis(100);

/// The number of bytes that are read at a time in the search for the last intact line. Every line is shorter than half
/// of this.
const DAMAGE_SEARCH_WINDOW_BYTES: u64 = 64 * 1024;

/// A handle to the access log. Dropping it writes the queued lines.
#[derive(Debug)]
pub struct AccessLog {
    log_format: config::AccessLogFormat,
    path: PathBuf,
    shared: Arc<SharedWriterState>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct SharedWriterState {
    queue: Mutex<LineQueue>,
    /// Wakes the writer thread when it has work.
    work: Condvar,
    /// Signalled by the writer thread after it has written or dropped a batch of lines.
    done: Condvar,
    dropped: AtomicU64,
}

#[derive(Debug, Default)]
struct LineQueue {
    pending: Vec<u8>,
    reopen: bool,
    closing: bool,
    /// A caller of `AccessLog::flush` is waiting, so the writer thread must write the queued lines immediately.
    flush: bool,
    /// The writer thread has taken lines from the queue but has not written them yet.
    writing: bool,
}

impl AccessLog {
    /// Opens the access log for appending (mode 0640) and starts the thread that writes it. Returns `None` if the log
    /// is disabled.
    pub fn open(log_format: config::AccessLogFormat, path: &Path) -> Result<Option<Self>, Fault> {
        if log_format == config::AccessLogFormat::Off {
            return Ok(None);
        }
        let operation = || format!("open the access log {}", path.display());
        if let Err(error) = trim_damaged_end(path) {
            tracing::warn!(path = %path.display(), %error, "cannot check the end of the access log for damage");
        }
        let file = match OpenLogFile::open(path.to_owned()) {
            // The log is usually on the same disk as the cache, whose failure must not stop the node.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                tracing::error!(
                    "cannot {}: {error}. To log requests, repair the disk and restart the node",
                    operation()
                );
                return Ok(None);
            }
            opened => opened.map_err(|e| Fault::from_disk_error(operation(), &e))?,
        };
        let shared = Arc::new(SharedWriterState::default());
        let writer_state = shared.clone();
        let writer = std::thread::Builder::new()
            .name("access-log".into())
            .spawn(move || write_until_closed(&writer_state, file))
            .map_err(|e| Fault::internal(format!("cannot start the thread that writes the access log: {e}")))?;
        Ok(Some(Self { log_format, path: path.to_owned(), shared, writer: Some(writer) }))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Formats a finished request as a log line and queues the line for writing. Never blocks on the disk.
    pub fn write(&self, record: &AccessRecord<'_>) {
        thread_local! {
            static LINE_BUFFER: RefCell<String> = const { RefCell::new(String::new()) };
        }
        LINE_BUFFER.with_borrow_mut(|line| {
            line.clear();
            format::write_log_line(self.log_format, record, line);
            self.enqueue(line.as_bytes());
        });
    }

    fn enqueue(&self, line: &[u8]) {
        let mut queue = self.shared.lock_queue();
        if queue.pending.len() + line.len() > QUEUED_LOG_BYTES_MAX {
            drop(queue);
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let was_empty = queue.pending.is_empty();
        queue.pending.extend_from_slice(line);
        drop(queue);
        if was_empty {
            self.shared.work.notify_one();
        }
    }

    /// Returns the number of lines that were lost because the disk was too slow or a write failed.
    pub(crate) fn dropped_line_count(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Makes the writer reopen the file before its next write. Call this after logrotate has moved the old file.
    pub fn reopen(&self) {
        self.shared.lock_queue().reopen = true;
        self.shared.work.notify_one();
    }

    /// Returns the most recent requests whose log line contains `substring` and that satisfy `is_match`,
    /// newest first. Stops early once `should_stop` returns true. Blocks on the disk.
    pub fn search(
        &self,
        substring: &str,
        is_match: impl Fn(&LoggedRequest) -> bool,
        should_stop: impl Fn() -> bool,
    ) -> Vec<LoggedRequest> {
        self.flush();
        log_search::search(&[&rotated_path(&self.path), &self.path], substring, is_match, should_stop)
    }

    /// Blocks until all queued lines have been written.
    pub fn flush(&self) {
        let mut queue = self.shared.lock_queue();
        while queue.writing || queue.reopen || !queue.pending.is_empty() {
            queue.flush = true;
            self.shared.work.notify_one();
            self.shared.done.wait(&mut queue);
        }
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.shared.lock_queue().closing = true;
        self.shared.work.notify_one();
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

impl SharedWriterState {
    fn lock_queue(&self) -> MutexGuard<'_, LineQueue> {
        self.queue.lock()
    }

    /// Waits until a log line is queued, and then keeps collecting lines for up to `WRITE_BATCH_DELAY`. Returns early
    /// if the queue is a quarter full, or if the log is being flushed or closed.
    fn collect_batch(&self) -> MutexGuard<'_, LineQueue> {
        let idle = |q: &mut LineQueue| q.pending.is_empty() && !q.reopen && !q.closing && !q.flush;
        let gathering = |q: &mut LineQueue| q.pending.len() < QUEUED_LOG_BYTES_MAX / 4 && !q.closing && !q.flush;
        let mut queue = self.lock_queue();
        self.work.wait_while(&mut queue, idle);
        self.work.wait_while_for(&mut queue, gathering, WRITE_BATCH_DELAY);
        queue
    }
}

/// Runs the main loop of the writer thread.
fn write_until_closed(shared: &SharedWriterState, mut output: OpenLogFile) {
    let mut lines = Vec::new();
    let mut failing = false;
    loop {
        let mut queue = shared.collect_batch();
        let reopen = queue.reopen;
        let closing = queue.closing;
        std::mem::swap(&mut queue.pending, &mut lines);
        queue.writing = true;
        drop(queue);

        let written = if reopen { output.reopen().and_then(|()| output.write(&lines)) } else { output.write(&lines) };
        if let Err(error) = &written {
            let lost = lines.iter().filter(|b| **b == b'\n').count() as u64;
            shared.dropped.fetch_add(lost, Ordering::Relaxed);
            if !failing {
                tracing::warn!(path = %output.path.display(), %error, "cannot write the access log; entries are dropped until it is writable again");
            }
        }
        failing = written.is_err();
        lines.clear();

        let mut queue = shared.lock_queue();
        queue.writing = false;
        queue.flush = false;
        queue.reopen &= !reopen;
        let finished = closing && queue.pending.is_empty();
        drop(queue);
        shared.done.notify_all();
        if finished {
            return;
        }
    }
}

/// Removes everything after the last complete line of text. After a power cut, the file can end with part of a line, or
/// with zeros in place of the data that had not reached the disk.
fn trim_damaged_end(path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return Ok(());
    }
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let mut end = len;
    let intact_len = loop {
        let start = end.saturating_sub(DAMAGE_SEARCH_WINDOW_BYTES);
        let mut window = vec![0; (end - start) as usize];
        file.read_exact_at(&mut window, start)?;
        match end_of_last_text_line(&window) {
            Some(at) => break start + at as u64,
            None if start == 0 => break 0,
            // The windows overlap, so that every line is wholly inside one of them.
            None => end -= DAMAGE_SEARCH_WINDOW_BYTES / 2,
        }
    };
    if intact_len < len {
        File::options().write(true).open(path)?.set_len(intact_len)?;
        tracing::info!(bytes = len - intact_len, "removed the damaged end of the access log");
    }
    Ok(())
}

/// Returns the offset after the last line that consists of printable ASCII, as all log lines do, and has its newline.
fn end_of_last_text_line(bytes: &[u8]) -> Option<usize> {
    let mut end = bytes.len();
    for line in bytes.split_inclusive(|byte| *byte == b'\n').rev() {
        if matches!(line, [text @ .., b'\n'] if !text.is_empty() && text.iter().all(|byte| matches!(byte, b' '..=b'~')))
        {
            return Some(end);
        }
        end -= line.len();
    }
    None
}

/// Returns the path of the rotated log file, which is `path` with `.1` appended.
fn rotated_path(path: &Path) -> PathBuf {
    let mut older = path.to_owned().into_os_string();
    older.push(".1");
    older.into()
}

/// The open log file and its current size.
struct OpenLogFile {
    path: PathBuf,
    file: File,
    len: u64,
}

impl OpenLogFile {
    fn open(path: PathBuf) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.append(true).create(true).mode(0o640).open(&path)?;
        let len = file.metadata()?.len();
        Ok(Self { path, file, len })
    }

    fn reopen(&mut self) -> io::Result<()> {
        *self = Self::open(self.path.clone())?;
        Ok(())
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.len > LOG_FILE_BYTES_MAX {
            match std::fs::rename(&self.path, rotated_path(&self.path)) {
                // The file is missing if somebody has deleted it, or if the previous rotation could not reopen it.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.reopen()?,
            }
        }
        self.file.write_all(lines)?;
        self.len += lines.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::os::clock::Timestamp;
    use imirror_content::rules::outcome::{Outcome, RequestedContentKind};

    fn example_record(url: &str) -> AccessRecord<'_> {
        AccessRecord {
            finished: Timestamp(0),
            elapsed: Duration::ZERO,
            client: std::net::Ipv4Addr::LOCALHOST.into(),
            method: "GET",
            url,
            status: 200,
            bytes: 0,
            outcome: Outcome::Hit,
            subject: RequestedContentKind::Other,
            from: None,
            content_type: None,
            user_agent: None,
            referer: None,
            aborted: false,
            fault: None,
        }
    }

    fn read_lines(path: &Path) -> Vec<String> {
        let text = std::fs::read_to_string(path).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn lines_from_concurrent_threads_are_not_interleaved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let log = AccessLog::open(config::AccessLogFormat::Squid, &path).unwrap().unwrap();
        std::thread::scope(|scope| {
            for t in 0..4 {
                let log = &log;
                scope.spawn(move || {
                    (0..500).for_each(|i| log.write(&example_record(&format!("http://example.org/{t}/{i}"))))
                });
            }
        });
        log.flush();
        assert_eq!(read_lines(&path).len(), 2000);
        assert!(read_lines(&path).iter().all(|l| l.split_whitespace().count() == 10));
        assert_eq!(log.dropped_line_count(), 0);
    }

    #[test]
    fn reopen_starts_a_new_file_and_drop_flushes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let moved = dir.path().join("moved");
        let log = AccessLog::open(config::AccessLogFormat::Json, &path).unwrap().unwrap();
        log.write(&example_record("http://example.org/1"));
        log.flush();
        std::fs::rename(&path, &moved).unwrap();
        log.reopen();
        log.flush();
        log.write(&example_record("http://example.org/2"));
        drop(log);
        assert_eq!(read_lines(&moved).len(), 1);
        assert!(read_lines(&path)[0].contains("example.org/2"));
    }

    #[test]
    fn end_that_a_power_cut_has_damaged_is_removed_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let zeros_after_half_a_line = [&b"half a"[..], &[0; 200_000]].concat();
        for intact in [String::new(), "a complete line\n".repeat(10_000)] {
            for damage in [&b""[..], b"half a", b"\0\0\n\n\xff\n\0", &zeros_after_half_a_line] {
                std::fs::write(&path, [intact.as_bytes(), damage].concat()).unwrap();
                drop(AccessLog::open(config::AccessLogFormat::Squid, &path).unwrap());
                assert!(std::fs::read(&path).unwrap() == intact.as_bytes(), "{} {}", intact.len(), damage.len());
            }
        }
    }

    #[test]
    fn full_queue_drops_and_counts_lines() {
        let log = AccessLog {
            log_format: config::AccessLogFormat::Squid,
            path: PathBuf::new(),
            shared: Arc::default(),
            writer: None,
        };
        let url = format!("http://example.org/{}", "x".repeat(3000));
        (0..500).for_each(|_| log.write(&example_record(&url)));
        assert!(log.shared.lock_queue().pending.len() <= QUEUED_LOG_BYTES_MAX);
        assert!(log.dropped_line_count() > 100);
    }

    #[test]
    fn failed_writes_count_as_dropped_lines() {
        let log = AccessLog::open(config::AccessLogFormat::Squid, Path::new("/dev/full")).unwrap().unwrap();
        (0..3).for_each(|_| log.write(&example_record("http://example.org/")));
        log.flush();
        assert_eq!(log.dropped_line_count(), 3);
    }

    #[test]
    fn oversized_file_is_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let mut output = OpenLogFile::open(path.clone()).unwrap();
        output.write(b"old\n").unwrap();
        output.len = LOG_FILE_BYTES_MAX + 1;
        output.write(b"new\n").unwrap();
        assert_eq!(read_lines(&path), ["new"]);
        assert_eq!(read_lines(&dir.path().join("access.log.1")), ["old"]);
    }

    #[test]
    fn disabled_log_opens_no_file() {
        let missing_path = Path::new("/nonexistent/access.log");
        assert!(AccessLog::open(config::AccessLogFormat::Off, missing_path).unwrap().is_none());
        let fault = AccessLog::open(config::AccessLogFormat::Squid, missing_path).unwrap_err();
        assert!(fault.to_string().contains("/nonexistent/access.log"));
    }

    #[test]
    fn deleted_log_file_is_recreated_when_it_is_due_for_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let mut file = OpenLogFile { len: LOG_FILE_BYTES_MAX + 1, ..OpenLogFile::open(path.clone()).unwrap() };
        std::fs::remove_file(&path).unwrap();
        file.write(b"line\n").unwrap();
        assert_eq!(read_lines(&path), ["line"]);
    }
}
