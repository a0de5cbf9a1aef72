//! Parses pacman databases. `NAME.db` is a tar archive with one directory per package, each containing a `desc`
//! file (repo-add(8)).
//!
//! A field in `desc` starts with a `%NAME%` line, has one value per line, and ends with an empty line.

use std::io::{self, BufRead, Read};

use crate::family::package::{Package, UnparsedRelations, check_value_length, invalid_data_error, normalise_safe_path};
use crate::family::tar;
use crate::{Algorithm, Digest};

/// Maximum size of one package's `desc` file, in bytes.
const DESC_FILE_BYTES_MAX: u64 = 1024 * 1024;

pub(super) fn read_packages(
    input: impl BufRead,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    tar::for_each_file(input, |path, content| {
        if !path.ends_with("/desc") {
            return Ok(());
        }
        bytes.clear();
        content.take(DESC_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > DESC_FILE_BYTES_MAX {
            return Err(invalid_data_error(format!(
                "{path:?} exceeds the limit of {DESC_FILE_BYTES_MAX} bytes for a package description"
            )));
        }
        // Replace invalid UTF-8 instead of failing, because packager names can be in any encoding.
        match parse_desc_file(&String::from_utf8_lossy(&bytes))
            .map_err(|e| invalid_data_error(format!("{path:?}: {e}")))?
        {
            Some(package) => on_package(package),
            None => Ok(()),
        }
    })
}

/// Parses a `desc` file. Returns `None` if it has no valid file name or size.
fn parse_desc_file(desc: &str) -> io::Result<Option<Package>> {
    let field = |name: &str| {
        let mut lines = desc.lines().map(str::trim_end);
        lines.find(|line| *line == name).map(|_| lines.take_while(|line| !line.is_empty()))
    };
    let value = |name| check_value_length(field(name).and_then(|mut values| values.next()).unwrap_or_default());
    let values = |name| field(name).map(|values| values.collect::<Vec<_>>().join("\n")).unwrap_or_default();
    let path = value("%FILENAME%")?;
    if path.is_empty() {
        return Ok(None);
    }
    // Skip a package with an invalid size or path instead of rejecting the whole pacman database.
    let (Ok(size), Ok(path)) = (value("%CSIZE%")?.parse(), normalise_safe_path(path)) else { return Ok(None) };
    let digest = Digest::from_hex(Algorithm::Sha256, value("%SHA256SUM%")?);
    Ok(Some(Package {
        path,
        name: value("%NAME%")?.to_owned(),
        version: value("%VERSION%")?.to_owned(),
        arch: value("%ARCH%")?.to_owned(),
        size,
        digest: digest.or(Digest::from_hex(Algorithm::Md5, value("%MD5SUM%")?)),
        relations: UnparsedRelations {
            provides: values("%PROVIDES%"),
            needs: values("%DEPENDS%"),
            recommends: String::new(),
        },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::fixtures::build_tar_archive;

    const SAMPLE_SHA256_HEX: &str = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";

    fn parse_packages(files: &[(&str, &str)]) -> io::Result<Vec<Package>> {
        let mut packages = Vec::new();
        read_packages(&build_tar_archive(files)[..], &mut |package| {
            packages.push(package);
            Ok(())
        })?;
        Ok(packages)
    }

    fn sample_desc_file(extra_fields: &str) -> String {
        format!(
            "%FILENAME%\na-1:1.0-1-x86_64.pkg.tar.zst\n\n%NAME%\na\n\n%BASE%\na\n\n%VERSION%\n1:1.0-1\n\n%CSIZE%\n7\n\n%ARCH%\nx86_64\n\n{extra_fields}"
        )
    }

    #[test]
    fn database_entries_are_parsed_into_packages() {
        let first = sample_desc_file(&format!(
            "%DESC%\nDoes %NAME% things\n\n%MD5SUM%\n{}\n\n%SHA256SUM%\n{SAMPLE_SHA256_HEX}\n\n%PGPSIG%\nabc\n\n%PACKAGER%\nX\n\n%DEPENDS%\nglibc>=2.38\nsh\n\n\
             %PROVIDES%\nliba.so=1-64\n\n%OPTDEPENDS%\nb: for c",
            "0".repeat(32)
        ));
        let second = sample_desc_file(&format!("%MD5SUM%\n{}", "0".repeat(32))).replace('\n', "\r\n");
        let files = [
            ("a-1:1.0-1/desc", &*first),
            ("a-1:1.0-1/files", "%FILES%\nusr/"),
            ("b-1/desc", &second),
            ("c-1/desc", &sample_desc_file("")),
            ("d-1/desc", "%NAME%\nd\n"),
        ];
        let packages = parse_packages(&files).unwrap();
        assert_eq!(packages.len(), 3);
        let first = &packages[0];
        assert_eq!((&*first.name, &*first.version, &*first.arch, first.size), ("a", "1:1.0-1", "x86_64", 7));
        assert_eq!(first.path, "a-1:1.0-1-x86_64.pkg.tar.zst");
        assert_eq!(first.digest.as_ref().unwrap().hex(), SAMPLE_SHA256_HEX);
        let relations = &first.relations;
        assert_eq!((&*relations.needs, &*relations.provides), ("glibc>=2.38\nsh", "liba.so=1-64"));
        assert_eq!(packages[1].digest.as_ref().unwrap().algorithm(), Algorithm::Md5);
        assert_eq!(packages[2].digest, None);
        assert_eq!(parse_packages(&[]).unwrap(), [], "a repository without packages");
    }

    #[test]
    fn malformed_index_is_rejected() {
        let valid = sample_desc_file("");
        let corruptions = [("%CSIZE%\n7\n", ""), ("\n7\n", "\n-7\n"), ("a-1:1.0-1-x86_64", "../a")];
        for (part, replacement) in corruptions {
            let files = [("a-1/desc", &*valid.replace(part, replacement)), ("b-1/desc", &*valid)];
            assert_eq!(parse_packages(&files).unwrap().len(), 1, "{part:?}");
        }
        for invalid in [
            valid.replace("%NAME%\na", &format!("%NAME%\n{}", "a".repeat(5000))),
            format!("{valid}{}", " ".repeat(1024 * 1024)),
        ] {
            assert!(parse_packages(&[("a-1/desc", &invalid)]).is_err(), "{invalid:.80}");
        }
        assert!(read_packages(&b"<html></html>"[..], &mut |_| Ok(())).is_err());
    }
}
