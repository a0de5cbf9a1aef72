//! Turns a directory of packages into one byte stream. `imirror prefetch import` sends this stream to the node, because
//! the node's user and its systemd sandbox cannot read most directories.
//!
//! The stream is a sequence of [`Record`]s, each a line of JSON. The content of a package follows its record.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use imirror_content::{Algorithm, Digest};
use imirror_snapshots::imported_package_url;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Maximum number of packages in one import.
const IMPORTED_FILES_MAX: usize = 1_000_000;

/// Maximum depth of subdirectories that are searched for packages to import.
const DIRECTORY_DEPTH_MAX: usize = 32;

/// The size of the buffers through which packages are read, in bytes.
pub(super) const BUFFER_BYTES: usize = 256 * 1024;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// The first record. `other_files` of the `files` are not packages, and have no record.
    Start { files: u64, other_files: u64 },
    /// A package, whose `size` bytes follow.
    Package { path: String, size: u64, digest: Digest },
    /// A package or a subdirectory that could not be read.
    Unreadable { path: String, reason: String },
    /// The last record. Without it, the import was interrupted.
    End,
}

/// The packages under a directory.
#[derive(Debug, Default)]
pub struct PackageDirectory {
    packages: Vec<PathBuf>,
    unreadable: Vec<(PathBuf, io::Error)>,
    other_files: u64,
}

impl PackageDirectory {
    /// Finds the packages under `dir` by their file names. Symbolic links are not followed. This function blocks.
    ///
    /// # Errors
    /// Fails if `dir` itself cannot be read, or has more than a million packages.
    pub fn scan(dir: &Path) -> io::Result<Self> {
        let mut found = Self::default();
        found.add_directory(dir, 0)?;
        if found.packages.len() > IMPORTED_FILES_MAX {
            let message =
                format!("it has more than {IMPORTED_FILES_MAX} packages; import its subdirectories separately");
            return Err(io::Error::other(message));
        }
        Ok(found)
    }

    fn add_directory(&mut self, dir: &Path, depth: usize) -> io::Result<()> {
        if depth > DIRECTORY_DEPTH_MAX {
            return Err(io::Error::other(format!("the directory exceeds the limit of {DIRECTORY_DEPTH_MAX} levels")));
        }
        for entry in fs::read_dir(dir)? {
            if self.packages.len() > IMPORTED_FILES_MAX {
                break;
            }
            let entry = entry?;
            let kind = entry.file_type()?;
            let path = entry.path();
            if kind.is_dir() {
                self.add_directory(&path, depth + 1).unwrap_or_else(|error| self.unreadable.push((path, error)));
            } else if kind.is_file() && entry.file_name().to_str().and_then(imported_package_url).is_some() {
                self.packages.push(path);
            } else {
                self.other_files += 1;
            }
        }
        Ok(())
    }

    pub fn package_count(&self) -> u64 {
        self.packages.len() as u64
    }

    /// Hashes the packages and writes the stream. After each package, calls `on_progress` with the number of packages
    /// and bytes so far. This function blocks.
    ///
    /// # Errors
    /// Fails only if `out` fails. A package that cannot be read is reported in the stream.
    pub fn write_stream(&self, out: impl Write, mut on_progress: impl FnMut(u64, u64)) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(BUFFER_BYTES, out);
        let unreadable = |path: &Path, error: &io::Error| Record::Unreadable {
            path: path.display().to_string(),
            reason: error.to_string(),
        };
        let files = self.package_count() + self.unreadable.len() as u64 + self.other_files;
        write_record(&mut out, &Record::Start { files, other_files: self.other_files })?;
        self.unreadable.iter().try_for_each(|(path, error)| write_record(&mut out, &unreadable(path, error)))?;
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut bytes = 0;
        for (path, count) in self.packages.iter().zip(1..) {
            match open_and_hash(path, &mut buffer) {
                Ok((file, size, digest)) => {
                    write_record(&mut out, &Record::Package { path: path.display().to_string(), size, digest })?;
                    write_content(&mut out, file, size, &mut buffer)?;
                    bytes += size;
                }
                Err(error) => write_record(&mut out, &unreadable(path, &error))?,
            }
            on_progress(count, bytes);
        }
        write_record(&mut out, &Record::End)?;
        out.flush()
    }
}

fn write_record(out: &mut impl Write, record: &Record) -> io::Result<()> {
    serde_json::to_writer(&mut *out, record)?;
    out.write_all(b"\n")
}

/// Writes exactly `size` bytes. If the file has become shorter or unreadable since it was hashed, the rest is filled
/// with zeros, and the node rejects the package because of its digest.
fn write_content(out: &mut impl Write, mut file: File, size: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut remaining = size;
    while remaining > 0 {
        let length = buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        let chunk = &mut buffer[..length];
        if file.read_exact(chunk).is_err() {
            chunk.fill(0);
        }
        out.write_all(chunk)?;
        remaining -= length as u64;
    }
    Ok(())
}

/// Returns whether `file` starts like a deb package, but ends before the last of the three `ar` members that deb(5)
/// requires. apt-cacher-ng keeps interrupted downloads under their final names.
fn is_truncated_deb(file: &File, size: u64) -> bool {
    let mut start = [0; 21];
    let end_of_member = |previous_end: u64, _| {
        let mut header = [0; 60];
        let at = previous_end.next_multiple_of(2);
        file.read_exact_at(&mut header, at).ok()?;
        Some(at + 60 + std::str::from_utf8(&header[48..58]).ok()?.trim().parse::<u64>().ok()?)
    };
    file.read_exact_at(&mut start, 0).is_ok()
        && start == *b"!<arch>\ndebian-binary"
        && (0..3).try_fold(8, end_of_member).is_none_or(|end| end > size)
}

/// Returns the open file, positioned at its start, with its size and its SHA-256 digest.
fn open_and_hash(path: &Path, buffer: &mut [u8]) -> io::Result<(File, u64, Digest)> {
    // Root may be reading a directory of another user, who can replace a file with a link or a FIFO after the scan.
    let mut file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() == 0 {
        return Err(io::Error::other("the file is empty, or is not a regular file"));
    }
    if is_truncated_deb(&file, metadata.len()) {
        return Err(io::Error::other("the package is incomplete"));
    }
    let mut hasher = Sha256::new();
    let mut content = (&file).take(metadata.len());
    while let read @ 1.. = content.read(buffer)? {
        hasher.update(&buffer[..read]);
    }
    file.rewind()?;
    let digest = Digest::new(Algorithm::Sha256, &hasher.finalize()).ok_or(io::ErrorKind::InvalidData)?;
    Ok((file, metadata.len(), digest))
}
