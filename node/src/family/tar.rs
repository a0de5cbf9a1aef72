//! A streaming reader for tar archives (tar(5)). It supports ustar and the long file names of pax and GNU.

use std::io::{self, BufRead, Read};

const BLOCK_BYTES: usize = 512;

/// Maximum length of a GNU long file name, in bytes.
const LONG_NAME_BYTES_MAX: usize = 4096;
/// Maximum size of a pax extended header, in bytes.
const PAX_HEADER_BYTES_MAX: u64 = 64 * 1024;

/// Calls `on_file` with the path and content of every regular file. `on_file` does not have to read the content. Zero
/// blocks are skipped wherever they occur, so that concatenated archives work.
///
/// # Errors
/// Fails if the input is not a tar archive or is truncated, or if `on_file` fails.
pub fn for_each_file(
    mut input: impl BufRead,
    mut on_file: impl FnMut(&str, &mut dyn BufRead) -> io::Result<()>,
) -> io::Result<()> {
    let mut is_archive = false;
    // Extended headers apply to the next file in the archive.
    let mut next = ExtendedHeader::default();
    while let Some(block) = read_block(&mut input)? {
        if block.iter().all(|b| *b == 0) {
            is_archive = true;
            continue;
        }
        let header = Header::parse(&block)?;
        is_archive = true;
        let size = match header.kind {
            b'0' | 0 | b'7' => next.size.unwrap_or(header.size),
            _ => header.size,
        };
        let mut content = input.by_ref().take(size);
        match header.kind {
            b'0' | 0 | b'7' => {
                let path = std::mem::take(&mut next).path.unwrap_or(header.path);
                on_file(&path, &mut content)?;
            }
            b'x' => next.apply_pax_records(&read_extended_header_data(&mut content, PAX_HEADER_BYTES_MAX)?),
            b'L' => {
                next.path =
                    Some(parse_text_field(&read_extended_header_data(&mut content, LONG_NAME_BYTES_MAX as u64)?))
            }
            // Global pax headers and GNU long link targets are not needed.
            b'g' | b'K' => {}
            _ => next = ExtendedHeader::default(),
        }
        let remaining = content.limit();
        if io::copy(&mut content, &mut io::sink())? != remaining {
            return Err(invalid_data_error("the tar archive is truncated"));
        }
        let padding = size.next_multiple_of(BLOCK_BYTES as u64) - size;
        if io::copy(&mut input.by_ref().take(padding), &mut io::sink())? != padding {
            return Err(invalid_data_error("the tar archive is truncated"));
        }
    }
    if is_archive { Ok(()) } else { Err(invalid_data_error("not a valid tar archive")) }
}

/// Values from pax or GNU extended headers that override the next file's header.
#[derive(Default)]
struct ExtendedHeader {
    path: Option<String>,
    size: Option<u64>,
}

impl ExtendedHeader {
    /// Parses pax records of the form `LENGTH KEY=VALUE\n`, where `LENGTH` covers the whole record.
    fn apply_pax_records(&mut self, mut records: &[u8]) {
        while let Some(space) = records.iter().position(|b| *b == b' ') {
            let length = std::str::from_utf8(&records[..space]).ok().and_then(|digits| digits.parse::<usize>().ok());
            let Some(record) = length.and_then(|length| records.get(space + 1..length)) else { return };
            records = &records[space + 1 + record.len()..];
            let Some((key, value)) = record.iter().position(|b| *b == b'=').map(|at| record.split_at(at)) else {
                return;
            };
            let value = value[1..].strip_suffix(b"\n").unwrap_or(&value[1..]);
            match key {
                b"path" => self.path = Some(parse_text_field(value)),
                b"size" => self.size = parse_text_field(value).parse().ok(),
                _ => {}
            }
        }
    }
}

struct Header {
    path: String,
    size: u64,
    kind: u8,
}

impl Header {
    fn parse(block: &[u8; BLOCK_BYTES]) -> io::Result<Self> {
        // The checksum is calculated with the checksum field itself treated as spaces.
        let sum: u64 =
            block.iter().enumerate().map(|(i, b)| if (148..156).contains(&i) { 32 } else { u64::from(*b) }).sum();
        if parse_number_field(&block[148..156]) != Some(sum) {
            return Err(invalid_data_error("a header in the tar archive is damaged"));
        }
        let name = parse_text_field(&block[..100]);
        let prefix =
            if block[257..].starts_with(b"ustar\0") { parse_text_field(&block[345..500]) } else { String::new() };
        let path = if prefix.is_empty() { name } else { format!("{prefix}/{name}") };
        let size = parse_number_field(&block[124..136])
            .ok_or_else(|| invalid_data_error("a file in the tar archive has no valid length"))?;
        Ok(Self { path, size, kind: block[156] })
    }
}

/// Reads the next block. Returns `None` at the end of the input.
fn read_block(input: &mut impl Read) -> io::Result<Option<[u8; BLOCK_BYTES]>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    input.take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
    match block.len() {
        0 => Ok(None),
        _ => block.try_into().map(Some).map_err(|_| invalid_data_error("the tar archive is truncated")),
    }
}

fn read_extended_header_data(content: &mut impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    content.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 <= max_bytes {
        Ok(bytes)
    } else {
        Err(invalid_data_error(&format!("a file name in the tar archive exceeds {max_bytes} bytes")))
    }
}

/// Decodes a NUL-terminated string.
fn parse_text_field(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

/// Parses a numeric field, which is either octal or, for large values, in GNU's big-endian binary format.
fn parse_number_field(field: &[u8]) -> Option<u64> {
    if let [0x80, rest @ ..] = field {
        let (high, low) = rest.split_at(rest.len().checked_sub(8)?);
        return high.iter().all(|b| *b == 0).then(|| low.iter().fold(0, |n, b| n << 8 | u64::from(*b)));
    }
    let digits = field.trim_ascii_start();
    let digits = &digits[..digits.iter().take_while(|b| (b'0'..=b'7').contains(b)).count()];
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()
}

fn invalid_data_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds one tar entry. `kind` is the type flag in its header.
    pub(crate) fn build_tar_entry(path: &str, kind: u8, content: &[u8]) -> Vec<u8> {
        let mut header = vec![0; BLOCK_BYTES];
        header[..path.len()].copy_from_slice(path.as_bytes());
        header[100..108].copy_from_slice(b"0000644\0");
        header[124..136].copy_from_slice(format!("{:011o}\0", content.len()).as_bytes());
        header[156] = kind;
        header[257..265].copy_from_slice(b"ustar\x0000");
        header[148..156].fill(b' ');
        let sum: u64 = header.iter().map(|b| u64::from(*b)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        let padding = vec![0; content.len().next_multiple_of(BLOCK_BYTES) - content.len()];
        [&header[..], content, &padding].concat()
    }

    /// Builds a tar archive from pairs of a path and its content.
    pub(crate) fn build_tar_archive(files: &[(&str, &str)]) -> Vec<u8> {
        let mut archive: Vec<u8> =
            files.iter().flat_map(|(path, text)| build_tar_entry(path, b'0', text.as_bytes())).collect();
        archive.resize(archive.len() + 2 * BLOCK_BYTES, 0);
        archive
    }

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
        assert!(read_archive(&build_tar_entry("x", b'x', &vec![b' '; 100_000])).is_err(), "an oversized pax header");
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
