//! Parses checksum files: the `[checksums]` section of `.treeinfo`, and files such as `SHA256SUMS` and `CHECKSUM` in
//! the format of sha256sum(1) or BSD's `sha256`. These files are used only to verify installer files and disk images,
//! because the checksums of packages and package indexes come from the repository's own metadata.
//!
//! A file with any unrecognised line is rejected as a whole. So is a file with a byte order mark or carriage returns,
//! which sha256sum would treat as part of a digest or a file name.

use std::collections::BTreeMap;
use std::io;

use crate::family::package::{invalid_data_error, normalise_safe_path, parse_digest_algorithm};
use crate::family::{ExpectedChecksum, classify_url};
use crate::{Digest, Url};

/// Expected checksums, keyed by path relative to the directory of the checksum file.
type FileDigests = BTreeMap<String, ExpectedChecksum>;

/// Parses the `[checksums]` section of `.treeinfo`, which is an INI file.
pub(crate) fn parse_treeinfo(text: &str) -> io::Result<FileDigests> {
    let mut files = FileDigests::new();
    let mut section = None;
    for line in non_comment_lines(text) {
        if let Some(header) = line.strip_prefix('[') {
            section = Some(header.strip_suffix(']').ok_or_else(|| invalid_line_error(line))?);
        } else if section == Some("checksums") {
            let value = line.split_once('=').and_then(|(path, value)| {
                let (algorithm, hex) = value.trim().split_once(':')?;
                Some((path.trim(), Digest::from_hex(parse_digest_algorithm(algorithm)?, hex)?))
            });
            let (path, digest) = value.ok_or_else(|| invalid_line_error(line))?;
            add_file_digest(&mut files, path, digest)?;
        } else if section.is_none() {
            return Err(invalid_line_error(line));
        }
    }
    Ok(files)
}

/// Parses `SHA256SUMS` or a similar file in GNU or BSD format.
pub(crate) fn parse_checksum_file(text: &str) -> io::Result<FileDigests> {
    let mut files = FileDigests::new();
    for line in non_comment_lines(text) {
        let (digest, path) =
            parse_gnu_line(line).or_else(|| parse_bsd_line(line)).ok_or_else(|| invalid_line_error(line))?;
        add_file_digest(&mut files, path, digest)?;
    }
    Ok(files)
}

/// Returns the lines of `text`, except comments and empty lines.
fn non_comment_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split('\n').filter(|line| !line.is_empty() && !line.starts_with(['#', ';']))
}

/// Parses a line in GNU format: `DIGEST  NAME` or `DIGEST *NAME`.
fn parse_gnu_line(line: &str) -> Option<(Digest, &str)> {
    let (hex, name) = line.split_once(' ')?;
    Some((Digest::from_hex_by_length(hex)?, name.strip_prefix([' ', '*'])?))
}

/// Parses a line in BSD format: `SHA256 (NAME) = DIGEST`.
fn parse_bsd_line(line: &str) -> Option<(Digest, &str)> {
    let (algorithm, rest) = line.split_once(" (")?;
    let (name, hex) = rest.rsplit_once(") = ")?;
    Some((Digest::from_hex(parse_digest_algorithm(&algorithm.to_ascii_lowercase())?, hex)?, name))
}

fn add_file_digest(files: &mut FileDigests, path: &str, digest: Digest) -> io::Result<()> {
    let path = normalise_safe_path(path)?;
    let classification = Url::parse(&format!("http://list.invalid/{path}")).map(|url| classify_url(&url));
    let is_package_or_metadata = classification
        .is_ok_and(|classification| classification.class.is_repository_content() && !classification.is_installer);
    // A file can be listed with several digests. Keep the first digest whose algorithm is stronger than MD5 and SHA-1.
    let has_strong_digest = files.get(&path).is_some_and(|known| known.digest.is_collision_resistant());
    if !is_package_or_metadata && !has_strong_digest {
        files.insert(path, ExpectedChecksum { digest, size: None });
    }
    Ok(())
}

fn invalid_line_error(line: &str) -> io::Error {
    invalid_data_error(format!("invalid line in the checksum file: {:?}", line.chars().take(80).collect::<String>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_SHA256_HEX: &str = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";

    /// Returns each listed path with its digest algorithm, or `None` if parsing failed.
    fn paths_with_algorithms(files: io::Result<FileDigests>) -> Option<Vec<(String, &'static str)>> {
        let names = files.ok()?.into_iter().map(|(path, checksum)| (path, checksum.digest.algorithm().name()));
        Some(names.collect())
    }

    #[test]
    fn gnu_and_bsd_checksum_files_are_parsed() {
        let sha512 = [SAMPLE_SHA256_HEX, SAMPLE_SHA256_HEX].concat();
        let sha1 = &SAMPLE_SHA256_HEX[..40];
        for (text, expected) in [
            (
                format!("{SAMPLE_SHA256_HEX}  a.iso\n{SAMPLE_SHA256_HEX} *b c.iso\n"),
                vec![("a.iso", "sha256"), ("b c.iso", "sha256")],
            ),
            (
                format!("{SAMPLE_SHA256_HEX}  ./netboot/debian-installer/amd64/linux\n"),
                vec![("netboot/debian-installer/amd64/linux", "sha256")],
            ),
            (
                format!("# a.iso: 3662544896 bytes\nSHA256 (a (1).iso) = {SAMPLE_SHA256_HEX}\n"),
                vec![("a (1).iso", "sha256")],
            ),
            (format!("SHA512 (a) = {sha512}\n\n{sha512}  b"), vec![("a", "sha512"), ("b", "sha512")]),
            (format!("{sha1}  a\n{SAMPLE_SHA256_HEX}  a\n{sha512}  a\n"), vec![("a", "sha256")]),
            (
                format!(
                    "{SAMPLE_SHA256_HEX}  Packages.gz\n{SAMPLE_SHA256_HEX}  x/repodata/repomd.xml\n{SAMPLE_SHA256_HEX}  a_1_amd64.deb\n{SAMPLE_SHA256_HEX}  a"
                ),
                vec![("a", "sha256")],
            ),
            (String::new(), vec![]),
        ] {
            let expected = expected.into_iter().map(|(path, algorithm)| (path.to_owned(), algorithm)).collect();
            assert_eq!(paths_with_algorithms(parse_checksum_file(&text)), Some(expected), "{text}");
        }
    }

    #[test]
    fn treeinfo_provides_checksums_for_installer_files_only() {
        let text = format!(
            "[checksums]\nimages/boot.iso = sha256:{SAMPLE_SHA256_HEX}\nimages/pxeboot/vmlinuz=sha256:{SAMPLE_SHA256_HEX}\nrepodata/repomd.xml = sha256:{SAMPLE_SHA256_HEX}\n\n\
             [general]\n; WARNING.0 = old\narch = x86_64\n\n[images-xen]\nkernel = images/pxeboot/vmlinuz\n"
        );
        let expected = ["images/boot.iso", "images/pxeboot/vmlinuz"].map(|path| (path.to_owned(), "sha256"));
        assert_eq!(paths_with_algorithms(parse_treeinfo(&text)), Some(expected.to_vec()));
        assert_eq!(
            paths_with_algorithms(parse_treeinfo("[general]\narch = x86_64\n")),
            Some(vec![]),
            "old .treeinfo files have no checksums"
        );
    }

    #[test]
    fn malformed_checksum_file_is_rejected() {
        let gnu = format!("{SAMPLE_SHA256_HEX}  a.iso\n");
        let ini = format!("[checksums]\na.iso = sha256:{SAMPLE_SHA256_HEX}\n");
        let broken = |text: &str| {
            [
                format!("\u{feff}{text}"),
                text.replace('\n', "\r\n"),
                text.replace(SAMPLE_SHA256_HEX, &SAMPLE_SHA256_HEX[1..]),
                text.replace("a.iso", "../a.iso"),
            ]
        };
        for text in broken(&gnu) {
            assert_eq!(paths_with_algorithms(parse_checksum_file(&text)), None, "{text:?}");
        }
        for text in broken(&ini) {
            assert_eq!(paths_with_algorithms(parse_treeinfo(&text)), None, "{text:?}");
        }
        for text in ["<html>\n", "404 not found", SAMPLE_SHA256_HEX, "\0\0"] {
            assert_eq!(
                (paths_with_algorithms(parse_checksum_file(text)), paths_with_algorithms(parse_treeinfo(text))),
                (None, None),
                "{text:?}"
            );
        }
    }
}
