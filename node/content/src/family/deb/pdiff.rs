//! Reads and applies the patches (pdiffs) with which apt updates a package index.
//!
//! `Packages.diff/Index` lists the earlier versions of `Packages`, each with a patch. A patch is the output of
//! `diff --ed`. It leads to the next version, or directly to the current one if the patches are merged.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};

use super::packages::for_each_paragraph;
use crate::family::package::{ExpectedChecksum, invalid_data_error};
use crate::{Algorithm, Digest, Url};

/// Maximum number of commands in one patch. Debian's largest index has about a million and a half lines.
const EDITS_PER_PATCH_MAX: usize = 500_000;

/// For a file in a directory of patches, returns the URLs of the uncompressed package index and of its list of patches.
pub fn locate_patched_index(url: &Url) -> Option<(Url, Url)> {
    let (index, _) = url.as_str().rsplit_once(".diff/")?;
    let is_package_index = index.ends_with("/Packages") || index.ends_with("/Sources");
    if !is_package_index {
        return None;
    }
    let patch_list = Url::parse(&format!("{index}.diff/Index")).ok()?;
    Some((Url::parse(index).ok()?, patch_list))
}

/// For a patch of any index that is requested by its name, returns the URL of its list and the patch's file name.
pub fn locate_patch_list(url: &Url) -> Option<(Url, &str)> {
    let (dir, name) = url.as_str().rsplit_once('/')?;
    if !dir.ends_with(".diff") || !name.ends_with(".gz") {
        return None;
    }
    Some((Url::parse(&format!("{dir}/Index")).ok()?, name))
}

/// The content of `Packages.diff/Index`.
#[derive(Debug, Default)]
pub struct PatchList {
    /// The patches, oldest first.
    patches: Vec<ListedPatch>,
    are_merged: bool,
}

/// One patch in a [`PatchList`].
#[derive(Debug)]
pub struct ListedPatch {
    /// The digest of the uncompressed index to which the patch applies.
    base: Digest,
    /// The name and checksum of the compressed file in the directory of the list.
    pub file_name: String,
    pub checksum: ExpectedChecksum,
}

impl PatchList {
    /// Parses a list. Only SHA-256 digests are read, as current versions of apt require.
    ///
    /// # Errors
    /// Fails if the list is malformed, or names no file for one of its patches.
    pub fn parse(text: &[u8]) -> io::Result<Self> {
        let mut list = Self::default();
        for_each_paragraph(text, &["sha256-history", "sha256-download", "x-patch-precedence"], |fields| {
            let entries = |field| fields.get(field).unwrap_or_default().lines().filter_map(parse_entry);
            let mut downloads: BTreeMap<&str, ExpectedChecksum> = entries("sha256-download").collect();
            for (name, base) in entries("sha256-history") {
                let file_name = format!("{name}.gz");
                let checksum = downloads
                    .remove(&*file_name)
                    .ok_or_else(|| invalid_data_error(format!("the list of patches lacks {file_name}")))?;
                list.patches.push(ListedPatch { base: base.digest, file_name, checksum });
            }
            list.are_merged |= fields.get("x-patch-precedence") == Some("merged");
            Ok(())
        })?;
        Ok(list)
    }

    /// Returns the checksum of the compressed patch with this file name.
    pub fn checksum_of(&self, file_name: &str) -> Option<&ExpectedChecksum> {
        self.patches.iter().find(|patch| patch.file_name == file_name).map(|patch| &patch.checksum)
    }

    /// Returns the digest of each earlier version, newest first, with the patches that lead to the current version.
    pub fn upgrade_paths(&self) -> impl Iterator<Item = (&Digest, &[ListedPatch])> {
        self.patches.iter().enumerate().rev().map(|(at, first)| {
            (&first.base, if self.are_merged { &self.patches[at..=at] } else { &self.patches[at..] })
        })
    }
}

/// Parses `DIGEST SIZE NAME`. The name becomes part of a URL, so it must not leave the directory.
fn parse_entry(line: &str) -> Option<(&str, ExpectedChecksum)> {
    let mut words = line.split_ascii_whitespace();
    let digest = Digest::from_hex(Algorithm::Sha256, words.next()?)?;
    let size = words.next()?.parse().ok()?;
    let name = words.next().filter(|name| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b)))?;
    Some((name, ExpectedChecksum { digest, size: Some(size) }))
}

/// Replaces the lines from `start` up to but excluding `end`, counted from zero.
struct Edit {
    start: u64,
    end: u64,
    text: Bytes,
}

/// A reader that applies a patch to its input, without holding the input in memory.
pub struct PatchedReader<R> {
    input: R,
    /// The number of lines that have been consumed from `input`.
    line: u64,
    /// The remaining edits in the order of the patch, so the next one is last.
    edits: Vec<Edit>,
}

impl<R: BufRead> PatchedReader<R> {
    /// Prepares to apply the uncompressed `patch`. The caller must verify the digest of the result.
    ///
    /// # Errors
    /// Fails unless the patch consists of `a`, `c` and `d` commands in descending order.
    pub fn new(input: R, patch: &Bytes) -> io::Result<Self> {
        let edits = parse_edits(patch).ok_or_else(|| invalid_data_error("the patch is not a supported ed script"))?;
        Ok(Self { input, line: 0, edits })
    }
}

fn parse_edits(patch: &Bytes) -> Option<Vec<Edit>> {
    let mut edits: Vec<Edit> = Vec::new();
    let mut at = 0;
    let mut lines = patch.split_inclusive(|byte| *byte == b'\n').map(|line| {
        at += line.len();
        (line.strip_suffix(b"\n").unwrap_or(line), at - line.len()..at)
    });
    while let Some((command, position)) = lines.next() {
        let (action, address) = command.split_last()?;
        let address = std::str::from_utf8(address).ok()?;
        let (first, last) = address.split_once(',').unwrap_or((address, address));
        let first: u64 = first.parse().ok()?;
        let end: u64 = last.parse().ok()?;
        let start = if *action == b'a' { end } else { first.checked_sub(1)? };
        let text = match action {
            b'a' | b'c' => patch.slice(position.end..lines.find(|(line, _)| *line == b".")?.1.start),
            b'd' => Bytes::new(),
            _ => return None,
        };
        if first > end || edits.last().is_some_and(|later| later.start < end) || edits.len() >= EDITS_PER_PATCH_MAX {
            return None;
        }
        edits.push(Edit { start, end, text });
    }
    Some(edits)
}

impl<R: BufRead> Read for PatchedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(edit) = self.edits.last_mut() {
            if self.line < edit.end && self.input.fill_buf()?.is_empty() {
                return Err(invalid_data_error("the patch refers to a line after the end of the package index"));
            } else if self.line < edit.start {
                let available = self.input.fill_buf()?;
                let mut length = 0;
                let mut rest = &available[..available.len().min(buffer.len())];
                while self.line < edit.start && !rest.is_empty() {
                    length += rest.skip_until(b'\n')?;
                    self.line += u64::from(available[length - 1] == b'\n');
                }
                return self.input.read_exact(&mut buffer[..length]).map(|()| length);
            } else if self.line < edit.end {
                self.input.skip_until(b'\n')?;
                self.line += 1;
            } else if !edit.text.is_empty() {
                return (&mut edit.text).reader().read(buffer);
            } else {
                self.edits.pop();
            }
        }
        self.input.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn apply(patch: &str, buffer_bytes: usize) -> Option<String> {
        let input = io::BufReader::with_capacity(buffer_bytes, &b"one\ntwo\nthree\n"[..]);
        io::read_to_string(PatchedReader::new(input, &patch.to_owned().into()).ok()?).ok()
    }

    #[test]
    fn lines_are_added_changed_and_deleted() {
        for (patch, expected) in [
            ("", "one\ntwo\nthree\n"),
            ("3a\nlast\n.\n0a\nfirst\n\n.\n", "first\n\none\ntwo\nthree\nlast\n"),
            ("2,3c\n .\n1d\n.\n", "one\n .\n1d\n"),
            ("3d\n1d\n", "two\n"),
        ] {
            assert_eq!(apply(patch, 2).as_deref(), Some(expected), "{patch}");
        }
    }

    #[test]
    fn malformed_or_unfitting_patch_is_an_error() {
        for patch in
            ["4d\n", "4a\nx\n.\n", "0d\n", "2,1d\n", "1d\n2d\n", "1a\nx\n", "s/.//\n", "\n", "1,99999999999999999d\n"]
        {
            assert_eq!(apply(patch, 64), None, "{patch}");
        }
    }

    #[test]
    fn merged_patch_is_applied_alone_and_any_other_with_its_successors() {
        let paths = |name: &str, field: &str| {
            let entries = |suffix| format!(" {0} 1 {name}{suffix}\n {0} 1 b{suffix}\n", "a".repeat(64));
            let text = format!("SHA256-History:\n{}SHA256-Download:\n{}{field}", entries(""), entries(".gz"));
            let list = PatchList::parse(text.as_bytes()).unwrap();
            list.upgrade_paths()
                .map(|(_, path)| path.iter().map(|it| &*it.file_name).collect())
                .collect::<Vec<String>>()
        };
        assert_eq!(paths("a", ""), ["b.gz", "a.gzb.gz"]);
        assert_eq!(paths("a", "X-Patch-Precedence: merged\n"), ["b.gz", "a.gz"]);
        assert_eq!(paths("../a", ""), ["b.gz"]);
    }

    proptest! {
        #[test]
        fn result_does_not_depend_on_the_buffer_size(patch in "([0-4](,[0-4])?(d\n|[ac]\n(x*\n){0,2}\\.?\n)){0,3}") {
            prop_assert_eq!(apply(&patch, 1), apply(&patch, 64));
        }
    }
}
