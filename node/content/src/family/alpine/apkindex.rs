//! Parses Alpine's `APKINDEX.tar.gz`, which is a signature archive followed by an archive with the package index. Each
//! package is a block of `K:value` lines that ends with an empty line (apk-v2(5)).

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, Read};

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::family::package::{
    INDEX_VALUE_BYTES_MAX, Package, UnparsedRelations, check_value_length, invalid_data_error, normalise_safe_path,
};
use crate::family::tar;
use crate::{Algorithm, Digest};

/// Maximum length of a line in `APKINDEX`, in bytes. Lines can be long, because some packages provide thousands of
/// commands.
const LINE_BYTES_MAX: usize = 1024 * 1024;

pub(super) fn read_packages(
    input: impl BufRead,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let mut has_index = false;
    tar::for_each_file(input, |path, content| {
        if path != "APKINDEX" {
            return Ok(());
        }
        has_index = true;
        parse_apkindex_text(content, on_package)
    })?;
    if has_index { Ok(()) } else { Err(invalid_data_error("not a valid APKINDEX file")) }
}

/// The fields of a package that have been parsed so far.
#[derive(Default)]
struct PartialPackage {
    name: String,
    version: String,
    arch: String,
    size: Option<u64>,
    digest: Option<Digest>,
    relations: UnparsedRelations,
}

fn parse_apkindex_text(
    content: &mut dyn BufRead,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let mut line = Vec::new();
    let mut line_number = 0u64;
    let mut package = PartialPackage::default();
    let hasher = RandomState::new();
    let mut path_hashes = HashSet::new();
    loop {
        line.clear();
        let read = (&mut *content).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line)?;
        line_number += 1;
        if read == LINE_BYTES_MAX {
            return Err(invalid_data_error(format!(
                "line {line_number} of APKINDEX reaches the limit of {LINE_BYTES_MAX} bytes"
            )));
        }
        // Replace invalid UTF-8 instead of failing, because package descriptions can be in any encoding.
        let text = String::from_utf8_lossy(line.trim_ascii_end());
        match (&*text, text.split_once(':')) {
            ("", _) => {
                if let Some(mut package) = std::mem::take(&mut package)
                    .finish()
                    .map_err(|e| invalid_data_error(format!("line {line_number}: {e}")))?
                {
                    // apk's solver can choose any entry for a path, so none of their identities is certain. The
                    // catalogue uses the last entry.
                    if !path_hashes.insert(hasher.hash_one(&package.path)) {
                        package.digest = None;
                    }
                    on_package(package)?;
                }
            }
            (_, Some((key, value))) => {
                package.set_field(key, value).map_err(|e| invalid_data_error(format!("line {line_number}: {e}")))?
            }
            _ => return Err(invalid_data_error(format!("line {line_number} of APKINDEX is not a valid field"))),
        }
        if read == 0 {
            return Ok(());
        }
    }
}

impl PartialPackage {
    fn set_field(&mut self, key: &str, value: &str) -> io::Result<()> {
        let set = |field: &mut String| check_value_length(value).map(|value| value.clone_into(field));
        match key {
            "P" => set(&mut self.name)?,
            "V" => set(&mut self.version)?,
            "A" => set(&mut self.arch)?,
            "C" => self.digest = parse_identity(value),
            "S" => self.size = value.parse().ok(),
            "D" => value.clone_into(&mut self.relations.needs),
            "p" => value.clone_into(&mut self.relations.provides),
            _ => {}
        }
        Ok(())
    }

    /// Returns the finished package, or `None` if its block in `APKINDEX` is empty or lacks a valid file name or size.
    fn finish(self) -> io::Result<Option<Package>> {
        if self.name.is_empty() && self.version.is_empty() {
            return Ok(None);
        }
        let path = normalise_safe_path(&format!("{}-{}.apk", self.name, self.version)).ok();
        let path = path.filter(|path| !path.contains('/') && path.len() <= INDEX_VALUE_BYTES_MAX);
        let (Some(path), Some(size)) = (path, self.size) else { return Ok(None) };
        let Self { name, version, arch, digest, relations, .. } = self;
        Ok(Some(Package { path, name, version, arch, size, digest, relations }))
    }
}

/// Parses the `C` field, in which `Q1` stands for a SHA-1 in Base64. A package with another kind stays unverified.
fn parse_identity(value: &str) -> Option<Digest> {
    Digest::new(Algorithm::ApkIdentity, &BASE64_STANDARD.decode(value.strip_prefix("Q1")?).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::fixtures::{build_tar_archive, build_tar_entry};

    fn parse_packages(index: &str) -> io::Result<Vec<Package>> {
        // In a real `APKINDEX.tar.gz`, the tar archive with the signature has no end-of-archive marker.
        let signature = build_tar_entry(".SIGN.RSA.example.rsa.pub", b'0', b"signature");
        let bytes = [signature, build_tar_archive(&[("DESCRIPTION", "v3.20"), ("APKINDEX", index)])].concat();
        let mut packages = Vec::new();
        read_packages(&bytes[..], &mut |package| {
            packages.push(package);
            Ok(())
        })?;
        Ok(packages)
    }

    #[test]
    fn index_entries_are_parsed_into_packages() {
        let text = "C:Q1pGb0JUgqBf6pnUZYBVT0+3JCnho=\nP:busybox\nV:1.36.1-r29\nA:x86_64\nS:509600\nI:962560\nT:Size: small\nU:https://example.org/\n\
                    L:GPL-2.0-only\no:busybox\nm:X <x@example.org>\nt:1718042369\nc:abc\nk:100\nD:so:libc.musl-x86_64.so.1\n\
                    p:/bin/sh cmd:busybox=1.36.1-r29\ni:a b\n\n\r\nP:a\r\nV:1_rc1\r\nS:0\r\nF:usr\r\n\r\n";
        let packages = parse_packages(text).unwrap();
        assert_eq!(packages.len(), 2);
        let first = &packages[0];
        assert_eq!((&*first.path, &*first.arch, first.size), ("busybox-1.36.1-r29.apk", "x86_64", 509_600));
        assert_eq!(first.digest, Digest::from_hex(Algorithm::ApkIdentity, "a466f425482a05fea99d46580554f4fb72429e1a"));
        assert_eq!(first.relations.needs, "so:libc.musl-x86_64.so.1");
        assert_eq!(first.relations.provides, "/bin/sh cmd:busybox=1.36.1-r29");
        assert_eq!(packages[1].path, "a-1_rc1.apk");
        assert_eq!(parse_packages("P:a\nV:1\nS:1").unwrap().len(), 1, "the final newline is optional");
        assert_eq!(parse_packages("").unwrap(), []);
    }

    #[test]
    fn repeated_path_has_no_digest() {
        let entries = [1, 2, 1].map(|version| format!("C:Q1pGb0JUgqBf6pnUZYBVT0+3JCnho=\nP:a\nV:{version}\nS:1\n\n"));
        let packages = parse_packages(&entries.concat()).unwrap();
        let has_digest: Vec<bool> = packages.iter().map(|package| package.digest.is_some()).collect();
        assert_eq!(has_digest, [true, true, false]);
    }

    #[test]
    fn malformed_index_is_rejected() {
        let text =
            "P:a\nV:1\n\nP:a\nV:1\nS:x\n\nP:../a\nV:1\nS:1\n\nP:a/b\nV:1\nS:1\n\nP:\u{0}\nV:1\nS:1\n\nP:b\nV:1\nS:1\n";
        assert_eq!(parse_packages(text).unwrap().len(), 1, "invalid entries are skipped");
        assert!(parse_packages("nothing\n").is_err());
        assert!(parse_packages(&format!("P:a\nV:1\nS:1\nD:{}", "x".repeat(LINE_BYTES_MAX))).is_err());
        assert!(read_packages(&build_tar_archive(&[("other", "")])[..], &mut |_| Ok(())).is_err());
    }
}
