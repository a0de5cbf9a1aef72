//! Checks that parsing terminates on any input and returns either valid packages or an error.

use proptest::prelude::*;

use super::*;
use crate::family::Family;
use crate::family::fixtures::build_tar_archive;
use crate::family::package::INDEX_VALUE_BYTES_MAX;

const SAMPLE_SHA256_HEX: &str = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";

/// The supported package index formats.
#[derive(Debug, Clone, Copy)]
enum IndexFormat {
    Primary,
    Packages,
    Sources,
    Database,
    Apkindex,
}

const INDEX_FORMATS: [IndexFormat; 5] =
    [IndexFormat::Primary, IndexFormat::Packages, IndexFormat::Sources, IndexFormat::Database, IndexFormat::Apkindex];

fn parse_packages(index_format: IndexFormat, bytes: &[u8]) -> io::Result<Vec<Package>> {
    let family = match index_format {
        IndexFormat::Primary => Family::Rpm,
        IndexFormat::Packages | IndexFormat::Sources => Family::Deb,
        IndexFormat::Database => Family::Arch,
        IndexFormat::Apkindex => Family::Alpine,
    };
    let mut packages = Vec::new();
    read_package_index(family.metadata_format().unwrap(), bytes, |package| {
        packages.push(package);
        Ok(())
    })?;
    Ok(packages)
}

/// Returns a realistic package index that includes the awkward cases of its format.
fn valid_index(index_format: IndexFormat) -> Vec<u8> {
    let text = match index_format {
        IndexFormat::Primary => {
            return format!(
                r#"<?xml version="1.0" encoding="UTF-8"?>
<!-- made by hand -->
<metadata xmlns="http://linux.duke.edu/metadata/common" xmlns:rpm="http://linux.duke.edu/metadata/rpm" packages="3">
<package type="rpm"><name>a</name><arch>x86_64</arch><version epoch="2" ver="1.0~rc1^git1" rel="3.module_f41+1+abc"/>
<checksum type="sha256" pkgid="YES">{SAMPLE_SHA256_HEX}</checksum><summary>&#x3c;A&amp;B&gt;</summary><description><![CDATA[<x>&]]>
more</description><packager/><url>http://example.org/?a&amp;b</url><time file="1" build="2"/><size package="1234" installed="5" archive="6"/>
<location href="Packages/a/a.rpm"/><format><rpm:license>X</rpm:license><rpm:header-range start="4504" end="8"/>
<rpm:provides><rpm:entry name="a" flags="EQ" epoch="2" ver="1.0~rc1^git1" rel="3"/><rpm:entry name="config(a)"/></rpm:provides>
<rpm:requires><rpm:entry name="(b or c &gt;= 2)"/><rpm:entry name="d" flags="GE" epoch="0" ver="1" pre="1"/></rpm:requires>
<file>/usr/bin/a</file><file type="dir">/etc/a</file></format></package>
<package type="rpm"><name>elsewhere</name><checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><size package="1"/>
<location xml:base="http://example.org/" href="b.rpm"/></package>
<package type="rpm"><name>no-size</name><checksum type="sha">x</checksum><location href="c.rpm"/></package></metadata>"#
            )
            .into_bytes();
        }
        IndexFormat::Packages => format!(
            "Package: a\r\nVersion: 1:1.0~rc1-1\r\nArchitecture: amd64\r\nDepends: b (>= 1) | c,\r\n d:any\r\nDescription: a\r\n long\r\n .\r\n\
             Filename: pool/a.deb\r\nSize: 12\r\nSHA256: {SAMPLE_SHA256_HEX}\r\n\r\n# a comment\nPackage: b\nSize: 1\n"
        ),
        IndexFormat::Sources => format!(
            "Package: a\nDirectory: pool\nVersion: 1\nChecksums-Sha256:\n {SAMPLE_SHA256_HEX} 1 a.dsc\n {SAMPLE_SHA256_HEX}  22 a.tar.xz\nFiles:\n {} 1 a.dsc\n",
            "0".repeat(32)
        ),
        IndexFormat::Database => {
            let desc = format!(
                "%FILENAME%\na.pkg.tar.zst\n\n%NAME%\na\n\n%VERSION%\n1:1-1\n\n%CSIZE%\n5\n\n%SHA256SUM%\n{SAMPLE_SHA256_HEX}\n\n%DEPENDS%\nb>=1\n"
            );
            return build_tar_archive(&[("a-1/desc", &desc), ("a-1/files", "x"), ("b-1/desc", "%NAME%\nb\n")]);
        }
        IndexFormat::Apkindex => {
            let index = "C:Q1abc=\nP:a\nV:1.0_rc1-r0\nA:x86_64\nS:5\nD:so:b.so.1 !c\np:cmd:a=1\n\nP:b\nV:1\nS:1\n\n";
            return build_tar_archive(&[(".SIGN.RSA.x", "s"), ("DESCRIPTION", "d"), ("APKINDEX", index)]);
        }
    };
    text.into_bytes()
}

/// Checks that parsed packages have fields of bounded length and safe relative paths.
fn assert_safe_package_fields(packages: &[Package]) -> Result<(), TestCaseError> {
    for package in packages {
        let Package { path, name, version, arch, .. } = package;
        prop_assert!([path, name, version, arch].iter().all(|value| value.len() <= INDEX_VALUE_BYTES_MAX));
        prop_assert!(!path.starts_with('/') && path.split('/').all(|part| !matches!(part, "" | "." | "..")), "{path}");
    }
    Ok(())
}

#[test]
fn realistic_indexes_are_parsed() {
    let names = |index_format| {
        parse_packages(index_format, &valid_index(index_format))
            .unwrap()
            .into_iter()
            .map(|package| package.path)
            .collect::<Vec<_>>()
    };
    assert_eq!(names(IndexFormat::Primary), ["Packages/a/a.rpm"]);
    assert_eq!(names(IndexFormat::Packages), ["pool/a.deb"]);
    assert_eq!(names(IndexFormat::Sources), ["pool/a.dsc", "pool/a.tar.xz"]);
    assert_eq!(names(IndexFormat::Database), ["a.pkg.tar.zst"]);
    assert_eq!(names(IndexFormat::Apkindex), ["a-1.0_rc1-r0.apk", "b-1.apk"]);
}

#[test]
fn small_source_index_cannot_expand_beyond_the_size_limit() {
    let files = format!(" {} 1 a\n", "0".repeat(32)).repeat(100);
    let index = format!("Package: {}\nDirectory: pool\nFiles:\n{files}", "a".repeat(INDEX_VALUE_BYTES_MAX));
    let result = read_with_size_limit(Family::Deb.metadata_format().unwrap(), index.as_bytes(), 100_000, |_| Ok(()));
    assert!(result.unwrap_err().to_string().ends_with("versions in the package index exceed 100000 bytes"));
}

/// A way to corrupt a package index.
#[derive(Debug, Clone)]
enum IndexCorruption {
    Cut(prop::sample::Index),
    Set(prop::sample::Index, Vec<u8>),
    Insert(prop::sample::Index, String),
    Repeat(prop::sample::Index, prop::sample::Index, usize),
}

impl IndexCorruption {
    fn apply(&self, bytes: &mut Vec<u8>) {
        let at = |index: &prop::sample::Index| index.index(bytes.len() + 1);
        match self {
            Self::Cut(position) => bytes.truncate(at(position)),
            Self::Set(position, replacement) => {
                let from = at(position);
                let end = (from + replacement.len()).min(bytes.len());
                bytes[from..end].copy_from_slice(&replacement[..end - from]);
            }
            Self::Insert(position, text) => {
                let from = at(position);
                drop(bytes.splice(from..from, text.bytes()));
            }
            Self::Repeat(a, b, times) => {
                let from = at(a).min(at(b));
                let end = at(a).max(at(b));
                let part = bytes[from..end].repeat(*times);
                drop(bytes.splice(end..end, part));
            }
        }
    }
}

fn arbitrary_index_corruption() -> impl Strategy<Value = IndexCorruption> {
    let fragments = "(<|>|&|&amp;|&#0;|&x;|]]>|<!--|-->|<!\\[CDATA\\[|<package>|</package>|xml:base=\"x\"|\r|\n|\n\n| |:|%|%NAME%|\\.\\./|/|~|\\^|é|\u{0}|-1|99999999999999999999){1,3}";
    prop_oneof![
        any::<prop::sample::Index>().prop_map(IndexCorruption::Cut),
        (any::<prop::sample::Index>(), any::<Vec<u8>>())
            .prop_map(|(at, replacement)| IndexCorruption::Set(at, replacement)),
        (any::<prop::sample::Index>(), fragments).prop_map(|(at, text)| IndexCorruption::Insert(at, text)),
        (any::<prop::sample::Index>(), any::<prop::sample::Index>(), 1usize..4)
            .prop_map(|(a, b, n)| IndexCorruption::Repeat(a, b, n)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn corrupt_index_yields_valid_packages_or_error(index_format in prop::sample::select(&INDEX_FORMATS[..]), corruptions in prop::collection::vec(arbitrary_index_corruption(), 1..4)) {
        let mut bytes = valid_index(index_format);
        corruptions.iter().for_each(|corruption| corruption.apply(&mut bytes));
        if let Ok(packages) = parse_packages(index_format, &bytes) {
            assert_safe_package_fields(&packages)?;
        }
    }

    #[test]
    fn arbitrary_bytes_yield_valid_packages_or_error(index_format in prop::sample::select(&INDEX_FORMATS[..]), bytes in any::<Vec<u8>>(), text in any::<String>()) {
        for bytes in [&bytes, text.as_bytes()] {
            if let Ok(packages) = parse_packages(index_format, bytes) {
                assert_safe_package_fields(&packages)?;
            }
        }
    }
}
