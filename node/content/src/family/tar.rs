//! Reads the files of a tar archive as a stream.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use tar::{Archive, EntryType};

/// The limit for the headers and padding between two files. The library reads extended headers of any size into memory.
const HEADER_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Calls `on_file` with the path and content of every regular file. `on_file` does not have to read the content. Zero
/// blocks are skipped, so that concatenated archives work.
///
/// # Errors
/// Fails if the input is not a tar archive or is truncated, or if `on_file` fails.
pub fn for_each_file(
    mut input: impl BufRead,
    mut on_file: impl FnMut(&str, &mut dyn BufRead) -> io::Result<()>,
) -> io::Result<()> {
    if input.fill_buf()?.is_empty() {
        return Err(io::Error::new(ErrorKind::InvalidData, "the tar archive is empty"));
    }
    let allowance = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(LimitedReader { input, allowance: &allowance });
    archive.set_ignore_zeros(true);
    for entry in archive.entries()? {
        let entry = entry?;
        allowance.set(HEADER_BYTES_MAX);
        if matches!(entry.header().entry_type(), EntryType::Regular | EntryType::Continuous) {
            allowance.set(HEADER_BYTES_MAX.saturating_add(entry.size()));
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            on_file(&path, &mut BufReader::new(entry))?;
        }
    }
    Ok(())
}

/// Fails once it has used up its `allowance` of bytes.
struct LimitedReader<'a, R> {
    input: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        let too_long = || io::Error::new(ErrorKind::InvalidData, "a header in the tar archive is too long");
        self.allowance.set(self.allowance.get().checked_sub(count as u64).ok_or_else(too_long)?);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::family::fixtures::{build_tar_archive, build_tar_entry};

    fn read_archive(bytes: &[u8]) -> io::Result<Vec<(String, String)>> {
        let mut found = Vec::new();
        for_each_file(bytes, |path, content| {
            let mut text = String::new();
            content.read_to_string(&mut text)?;
            found.push((path.to_owned(), text));
            Ok(())
        })?;
        Ok(found)
    }

    #[test]
    fn regular_files_are_read_with_ustar_pax_and_gnu_names() {
        let long = "long/".repeat(50);
        let pax = format!("path={long}pax\n");
        let pax = format!("{} {pax}", pax.len() + 4);
        let archive = [
            build_tar_entry("folder", b'5', b""),
            build_tar_entry("a", b'0', b"first"),
            build_tar_entry("link", b'2', b""),
            build_tar_entry("x", b'x', format!("17 comment=hello\n{pax}").as_bytes()),
            build_tar_entry("short", b'0', &[b'b'; 512]),
            vec![0; 1024],
            build_tar_entry("././@LongLink", b'L', format!("{long}gnu\0").as_bytes()),
            build_tar_entry("short", 0, b""),
            build_tar_entry("c", b'0', b"last"),
            vec![0; 10240],
        ]
        .concat();
        let found = read_archive(&archive).unwrap();
        let paths: Vec<&str> = found.iter().map(|(path, _)| &**path).collect();
        assert_eq!(paths, ["a", &format!("{long}pax"), &format!("{long}gnu"), "c"]);
        assert_eq!((&*found[0].1, found[1].1.len(), &*found[3].1), ("first", 512, "last"));
        let mut unread = 0;
        for_each_file(&archive[..], |_, _| {
            unread += 1;
            Ok(())
        })
        .unwrap();
        assert_eq!(unread, 4, "unread content is skipped");
    }

    #[test]
    fn corrupt_archive_is_rejected() {
        let valid = build_tar_archive(&[("a", "text"), ("b", "more")]);
        assert_eq!(read_archive(&valid).unwrap().len(), 2);
        for end in [1, 511, 513, 600, 1025, 1500] {
            assert!(read_archive(&valid[..end]).is_err(), "{end}");
        }
        for at in [0, 124, 148, 156, 300, 1024] {
            let mut tampered = valid.clone();
            tampered[at] ^= 1;
            assert!(read_archive(&tampered).is_err(), "{at}");
        }
        assert!(read_archive(b"").is_err() && read_archive(&[b'x'; 2048]).is_err());
        for kind in *b"xL" {
            let oversized = [build_tar_entry("x", kind, &vec![b'a'; 5_000_000]), valid.clone()].concat();
            assert!(read_archive(&oversized).unwrap_err().to_string().contains("too long"));
        }
        let mut huge = build_tar_entry("a", b'0', b"");
        huge[124..136].copy_from_slice(&[0x80, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]);
        huge[148..156].fill(b' ');
        let sum: u64 = huge.iter().map(|b| u64::from(*b)).sum();
        huge[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        assert!(read_archive(&huge).is_err(), "an impossible file size");
    }

    proptest! {
        #[test]
        fn corrupted_archive_never_panics(at in 0usize..3000, replacement in any::<Vec<u8>>(), kind in any::<u8>(), content in any::<Vec<u8>>()) {
            let mut bytes = [build_tar_entry("x", b'x', &content), build_tar_entry("f", kind, &content), build_tar_archive(&[("a", "b")])].concat();
            let at = at.min(bytes.len());
            let end = (at + replacement.len()).min(bytes.len());
            bytes[at..end].copy_from_slice(&replacement[..end - at]);
            let _ = read_archive(&bytes);
            let _ = read_archive(&replacement);
        }
    }
}
