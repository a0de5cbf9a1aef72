//! Parses Debian's `Packages` and `Sources` indexes, which have one paragraph of fields per package (deb822(5)).

use std::io::{self, BufRead, Read};

use crate::family::package::{
    INDEX_VALUE_BYTES_MAX, Package, UnparsedRelations, check_value_length, invalid_data_error, normalise_safe_path,
};
use crate::{Algorithm, Digest};

/// Maximum size of a field in a deb822 file such as `Packages`, including its continuation lines, in bytes.
const DEB822_FIELD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The fields that can hold a binary package's digest, in order of preference.
const PACKAGE_DIGEST_FIELDS: [(&str, Algorithm); 4] = [
    ("sha256", Algorithm::Sha256),
    ("sha512", Algorithm::Sha512),
    ("sha1", Algorithm::Sha1),
    ("md5sum", Algorithm::Md5),
];

/// The fields that can list a source package's files, in order of preference.
const SOURCE_FILE_FIELDS: [(&str, Algorithm); 4] = [
    ("checksums-sha256", Algorithm::Sha256),
    ("checksums-sha512", Algorithm::Sha512),
    ("checksums-sha1", Algorithm::Sha1),
    ("files", Algorithm::Md5),
];

/// The fields of `Packages` and `Sources` that the parser keeps. All other fields are skipped.
const PARSED_FIELD_NAMES: [&str; 18] = [
    "package",
    "version",
    "architecture",
    "filename",
    "size",
    "sha256",
    "sha512",
    "sha1",
    "md5sum",
    "provides",
    "depends",
    "pre-depends",
    "recommends",
    "directory",
    "checksums-sha256",
    "checksums-sha512",
    "checksums-sha1",
    "files",
];

pub(super) fn read_packages(
    input: impl BufRead,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    for_each_paragraph(input, &PARSED_FIELD_NAMES, |fields| match (fields.get("filename"), fields.get("directory")) {
        (Some(path), _) => read_binary_package(fields, path, on_package),
        (None, Some(dir)) => read_source_package(fields, dir, on_package),
        (None, None) => Ok(()),
    })
}

fn read_binary_package(
    fields: &ParagraphFields<'_>,
    path: &str,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let digest =
        PACKAGE_DIGEST_FIELDS.iter().find_map(|(name, algorithm)| Digest::from_hex(*algorithm, fields.get(name)?));
    // Skip a package without a digest, because its download could not be verified.
    let Some(digest) = digest else { return Ok(()) };
    // Skip a package with an invalid path instead of rejecting the whole package index.
    let Ok(path) = normalise_safe_path(check_value_length(path)?) else { return Ok(()) };
    let Some(size) = fields.get("size").and_then(|size| size.parse().ok()) else { return Ok(()) };
    let value = |name| fields.get(name).unwrap_or_default();
    let needs = ["pre-depends", "depends"].map(value);
    on_package(Package {
        path,
        name: check_value_length(value("package"))?.to_owned(),
        version: check_value_length(value("version"))?.to_owned(),
        arch: check_value_length(value("architecture"))?.to_owned(),
        size,
        digest: Some(digest),
        relations: UnparsedRelations {
            provides: value("provides").to_owned(),
            needs: needs.join(", ").trim_matches([',', ' ']).to_owned(),
            recommends: value("recommends").to_owned(),
        },
    })
}

fn read_source_package(
    fields: &ParagraphFields<'_>,
    dir: &str,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let listed = SOURCE_FILE_FIELDS.iter().find_map(|(name, algorithm)| Some((fields.get(name)?, algorithm)));
    let Some((files, algorithm)) = listed else { return Ok(()) };
    for line in files.lines().filter(|line| !line.trim().is_empty()) {
        let mut words = line.split_ascii_whitespace();
        let digest = words.next().and_then(|hex| Digest::from_hex(*algorithm, hex));
        let size = words.next().and_then(|size| size.parse().ok());
        let (Some(digest), Some(size), Some(name)) = (digest, size, words.next()) else {
            return Err(invalid_data_error(format!(
                "the line {line:?} in Sources is not of the form DIGEST SIZE NAME"
            )));
        };
        let Ok(path) = normalise_safe_path(check_value_length(&format!("{dir}/{name}"))?) else { continue };
        on_package(Package {
            path,
            name: check_value_length(fields.get("package").unwrap_or_default())?.to_owned(),
            version: check_value_length(fields.get("version").unwrap_or_default())?.to_owned(),
            arch: "source".to_owned(),
            size,
            digest: Some(digest),
            relations: UnparsedRelations::default(),
        })?;
    }
    Ok(())
}

/// The values of selected fields from one paragraph of a deb822 file. Values are looked up by lower-case field name.
pub(super) struct ParagraphFields<'w> {
    names: &'w [&'static str],
    values: Vec<Option<String>>,
}

impl ParagraphFields<'_> {
    /// Returns the value of a field, with any continuation lines joined by line feeds.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.names.iter().position(|candidate| *candidate == name).and_then(|index| self.values[index].as_deref())
    }
}

/// Calls `on_paragraph` for every paragraph of a deb822 file, keeping only the fields in `field_names`.
///
/// # Errors
/// Fails if a line is neither a field nor a continuation, if a kept value is not UTF-8, or if a field exceeds
/// `DEB822_FIELD_BYTES_MAX`.
pub(super) fn for_each_paragraph(
    mut input: impl BufRead,
    field_names: &[&'static str],
    mut on_paragraph: impl FnMut(&ParagraphFields<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut fields = ParagraphFields { names: field_names, values: vec![None; field_names.len()] };
    let mut line = Vec::new();
    let mut line_number = 0u64;
    // The index of the field that a continuation line extends, or `None` if that field is skipped.
    let mut current_field: Option<usize> = None;
    let mut is_in_paragraph = false;
    loop {
        line.clear();
        let read = input.by_ref().take(DEB822_FIELD_BYTES_MAX as u64).read_until(b'\n', &mut line)?;
        line_number += 1;
        if read == DEB822_FIELD_BYTES_MAX {
            return Err(invalid_data_error(format!(
                "line {line_number} of the metadata file reaches the limit of {DEB822_FIELD_BYTES_MAX} bytes"
            )));
        }
        let text = line.trim_ascii_end();
        if text.is_empty() && is_in_paragraph {
            on_paragraph(&fields)?;
            fields.values.fill(None);
            current_field = None;
            is_in_paragraph = false;
        }
        if read == 0 {
            return Ok(());
        }
        match text {
            [] | [b'#', ..] => {}
            [b' ' | b'\t', rest @ ..] => {
                let Some(value) = current_field.and_then(|index| fields.values[index].as_mut()) else {
                    if is_in_paragraph {
                        continue;
                    }
                    return Err(invalid_data_error(format!(
                        "line {line_number} of the metadata file is a continuation line without a preceding field"
                    )));
                };
                if value.len() + rest.len() >= DEB822_FIELD_BYTES_MAX {
                    return Err(invalid_data_error(format!(
                        "the field at line {line_number} of the metadata file reaches the limit of {DEB822_FIELD_BYTES_MAX} bytes"
                    )));
                }
                value.push('\n');
                value.push_str(std::str::from_utf8(rest).map_err(|_| {
                    invalid_data_error(format!("line {line_number} of the metadata file is not UTF-8"))
                })?);
            }
            _ => {
                let colon =
                    text.iter().position(|b| *b == b':').filter(|colon| (1..INDEX_VALUE_BYTES_MAX).contains(colon));
                let colon = colon.ok_or_else(|| {
                    invalid_data_error(format!(
                        "line {line_number} of the metadata file is not of the form `Field: value`"
                    ))
                })?;
                let name = &text[..colon];
                let value = text[colon + 1..].trim_ascii();
                is_in_paragraph = true;
                current_field =
                    field_names.iter().position(|candidate| name.eq_ignore_ascii_case(candidate.as_bytes()));
                if let Some(index) = current_field {
                    let value = std::str::from_utf8(value).map_err(|_| {
                        invalid_data_error(format!("line {line_number} of the metadata file is not UTF-8"))
                    })?;
                    fields.values[index] = Some(value.to_owned());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_packages(text: &str) -> io::Result<Vec<Package>> {
        let mut packages = Vec::new();
        read_packages(text.as_bytes(), &mut |package| {
            packages.push(package);
            Ok(())
        })?;
        Ok(packages)
    }

    const SAMPLE_SHA256_HEX: &str = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";

    #[test]
    fn binary_stanzas_are_parsed_into_packages() {
        let text = format!(
            "Package: g++\r\nVersion: 4:12.2.0-3\nArchitecture: amd64\nDescription: a\n long\n .\n text\nDepends: x,\n y\nPre-Depends: dpkg (>= 1.15)\nProvides: c++-compiler\nRecommends: z\n\
             Filename: pool/main/g/gcc/g++_12.2.0-3_amd64.deb\nSize: 1356\nMD5sum: {}\nSHA256: {SAMPLE_SHA256_HEX}\n\n\n\
             Package: no-digest\nFilename: pool/x.deb\nSize: 1\n\n\
             Package: flat\nVersion: 1\nFilename: ./flat_1.deb\nSize: 2\nSHA1: {}",
            "0".repeat(32),
            "a".repeat(40)
        );
        let packages = parse_packages(&text).unwrap();
        assert_eq!(packages.len(), 2);
        let first = &packages[0];
        assert_eq!((&*first.name, &*first.version, &*first.arch), ("g++", "4:12.2.0-3", "amd64"));
        assert_eq!(first.path, "pool/main/g/gcc/g++_12.2.0-3_amd64.deb");
        assert_eq!((first.size, first.digest.as_ref().unwrap().hex()), (1356, SAMPLE_SHA256_HEX.to_owned()));
        assert_eq!(
            (&*packages[1].path, packages[1].digest.as_ref().unwrap().algorithm()),
            ("flat_1.deb", Algorithm::Sha1)
        );
        let UnparsedRelations { provides, needs, recommends } = &first.relations;
        assert_eq!((&**provides, &**needs, &**recommends), ("c++-compiler", "dpkg (>= 1.15), x,\ny", "z"));
    }

    #[test]
    fn source_stanza_lists_each_of_its_files() {
        let text = format!(
            "Package: hello\nBinary: hello\nVersion: 2.10-3\nDirectory: pool/main/h/hello\nFiles:\n {md5} 10 hello_2.10-3.dsc\n\
             Checksums-Sha256:\n {SAMPLE_SHA256_HEX} 10 hello_2.10-3.dsc\n {SAMPLE_SHA256_HEX} 725 hello_2.10.orig.tar.gz\n",
            md5 = "0".repeat(32)
        );
        let files = parse_packages(&text).unwrap();
        let paths: Vec<_> = files.iter().map(|file| (&*file.path, file.size)).collect();
        assert_eq!(
            paths,
            [("pool/main/h/hello/hello_2.10-3.dsc", 10), ("pool/main/h/hello/hello_2.10.orig.tar.gz", 725)]
        );
        assert_eq!(files[0].digest.as_ref().unwrap().algorithm(), Algorithm::Sha256);
    }

    #[test]
    fn invalid_entry_is_skipped_and_other_packages_are_kept() {
        let invalid_sizes = format!(
            "Filename: x.deb\nSHA256: {SAMPLE_SHA256_HEX}\n\nFilename: y.deb\nSize: -1\nSHA256: {SAMPLE_SHA256_HEX}\n\n"
        );
        let paths = ["../../etc/passwd", "./a.deb", "pool//b.deb", "c/./d.deb", "a/../../e.deb", "./"];
        let text: String =
            paths.iter().map(|path| format!("Filename: {path}\nSize: 1\nSHA256: {SAMPLE_SHA256_HEX}\n\n")).collect();
        let packages = parse_packages(&(invalid_sizes + &text)).unwrap();
        let paths: Vec<_> = packages.iter().map(|package| &*package.path).collect();
        assert_eq!(paths, ["a.deb", "pool/b.deb", "c/d.deb"]);
    }

    #[test]
    fn malformed_index_is_rejected() {
        for text in [
            "no field\n".to_owned(),
            " continues nothing\n".to_owned(),
            ": no name\n".to_owned(),
            format!("Package: {}\nFilename: {}\nSize: 1\nSHA256: {SAMPLE_SHA256_HEX}\n", "a", "b".repeat(5000)),
        ] {
            assert!(parse_packages(&text).is_err(), "{text:.60}");
        }
        assert!(parse_packages("Directory: a\nChecksums-Sha256:\n x y z\n").is_err());
        assert_eq!(parse_packages("").unwrap(), []);
    }
}
