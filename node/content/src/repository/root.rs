//! Recognises and parses top-level metadata: the file in a repository that clients read first and that lists the other
//! files, such as `InRelease` or `repomd.xml`.
//!
//! Top-level metadata is called a *root* in module names and, for compatibility, in JSON fields, metric labels and
//! stored files.

use std::io::{self, Read};

use sha2::{Digest as _, Sha256};

use crate::family::images::digests::{parse_checksum_file, parse_treeinfo};
use crate::family::listing::{RepositoryDirs, strip_inline_signature};
use crate::family::package::invalid_data_error;
use crate::family::{Family, MetadataFormat, MetadataListing, is_checksum_file};
use crate::{Algorithm, Digest, Url};

/// Maximum size of a top-level metadata file such as `InRelease`, in bytes. Ubuntu's is smaller than 2 MB.
const TOP_LEVEL_METADATA_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// The kind of content that a top-level metadata file describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopLevelMetadataKind {
    /// A package repository of the given family.
    Packages(Family),
    /// An installation tree, described by `.treeinfo`.
    InstallationTree,
    /// Files in the same directory, described by `SHA256SUMS` or a similar checksum file.
    ChecksumFile,
}

impl TopLevelMetadataKind {
    /// Returns whether this metadata lists packages. `.treeinfo` and checksum files list installer images instead,
    /// which boot loaders request without reading any metadata. The node therefore requires no signature for such
    /// metadata, and serves it without first downloading the files that it lists.
    pub fn lists_packages(self) -> bool {
        self.metadata_format().is_some()
    }

    /// Returns the package family, or `None` if the metadata does not list packages.
    pub fn family(self) -> Option<Family> {
        match self {
            Self::Packages(family) => Some(family),
            Self::InstallationTree | Self::ChecksumFile => None,
        }
    }

    /// Returns the rules for parsing this kind of repository metadata, or `None` if the metadata does not list
    /// packages.
    pub fn metadata_format(self) -> Option<&'static dyn MetadataFormat> {
        self.family()?.metadata_format()
    }
}

/// The kind of a top-level metadata file such as `InRelease`, and the directories that the paths in the repository's
/// metadata are relative to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopLevelMetadataLocation {
    pub kind: TopLevelMetadataKind,
    /// The URL of the directory that contains the files that the metadata lists, with a trailing slash.
    pub dir: String,
    /// The base URL of the packages, with a trailing slash.
    pub base: String,
}

/// Returns the kind and directories of the top-level metadata at `url`, or `None` if `url` is any other file.
pub fn locate_top_level_metadata(url: &Url) -> Option<TopLevelMetadataLocation> {
    let text = url.as_str();
    if text.contains('?') {
        return None;
    }
    let (dir, name) = text.rsplit_once('/')?;
    let match_family = |family: &Family| {
        Some((
            TopLevelMetadataKind::Packages(*family),
            family.metadata_format()?.dirs_covered_by_metadata_file(dir, name)?,
        ))
    };
    let (kind, dirs) = Family::ALL.iter().find_map(match_family).or_else(|| match name {
        ".treeinfo" | "treeinfo" => {
            Some((TopLevelMetadataKind::InstallationTree, RepositoryDirs::from_single_dir(dir)))
        }
        _ => is_checksum_file(url).then(|| (TopLevelMetadataKind::ChecksumFile, RepositoryDirs::from_single_dir(dir))),
    })?;
    Some(TopLevelMetadataLocation { kind, dir: format!("{}/", dirs.files), base: format!("{}/", dirs.packages) })
}

/// Returns whether `url` is top-level metadata that refers to separate package indexes, rather than being the index
/// itself.
pub fn has_separate_package_indexes(url: &Url) -> bool {
    locate_top_level_metadata(url)
        .and_then(|location| location.kind.metadata_format()?.top_level_metadata_parser())
        .is_some()
}

/// Returns whether `url` is top-level metadata that lists the packages itself, as pacman's `core.db` does.
pub fn is_own_package_index(url: &Url) -> bool {
    locate_top_level_metadata(url).is_some_and(|location| location.kind.lists_packages())
        && !has_separate_package_indexes(url)
}

/// For an optional file such as `InRelease` or `Release.gpg`, returns the top-level metadata that clients use when the
/// repository lacks that file.
pub fn fallback_metadata_url(url: &Url) -> Option<Url> {
    let (dir, name) = url.as_str().rsplit_once('/')?;
    let top_level = Family::ALL.iter().find_map(|family| family.metadata_format()?.fallback_metadata_name(name))?;
    Url::parse(&format!("{dir}/{top_level}")).ok()
}

/// Reads a whole top-level metadata file into memory.
///
/// # Errors
/// Fails if reading fails or the file is larger than `TOP_LEVEL_METADATA_BYTES_MAX`.
pub fn read_top_level_metadata(content: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    content.take(TOP_LEVEL_METADATA_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 <= TOP_LEVEL_METADATA_BYTES_MAX {
        Ok(bytes)
    } else {
        Err(invalid_data_error(format!(
            "the top-level metadata file (such as InRelease or repomd.xml) exceeds {TOP_LEVEL_METADATA_BYTES_MAX} bytes"
        )))
    }
}

/// Parses top-level metadata. If the file is itself the package index, as pacman's `core.db` is, the result contains
/// only the file's digest.
///
/// # Errors
/// Fails if `bytes` is not valid metadata of this kind.
pub fn parse_top_level_metadata(kind: TopLevelMetadataKind, bytes: &[u8]) -> io::Result<MetadataListing> {
    match kind {
        TopLevelMetadataKind::Packages(family) => {
            match family.metadata_format().and_then(|metadata| metadata.top_level_metadata_parser()) {
                Some(parse) => parse(bytes),
                None => Ok(MetadataListing {
                    own_digest: Digest::new(Algorithm::Sha256, &Sha256::digest(bytes)),
                    ..MetadataListing::default()
                }),
            }
        }
        TopLevelMetadataKind::InstallationTree => {
            Ok(MetadataListing { files: parse_treeinfo(checksum_file_as_text(bytes)?)?, ..MetadataListing::default() })
        }
        TopLevelMetadataKind::ChecksumFile => Ok(MetadataListing {
            files: parse_checksum_file(checksum_file_as_text(strip_inline_signature(bytes)?)?)?,
            ..MetadataListing::default()
        }),
    }
}

fn checksum_file_as_text(bytes: &[u8]) -> io::Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| invalid_data_error("the checksum file is not valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::listing::LISTED_FILES_MAX;
    use proptest::prelude::*;

    const RPM_METADATA_KIND: TopLevelMetadataKind = TopLevelMetadataKind::Packages(Family::Rpm);
    const DEB_METADATA_KIND: TopLevelMetadataKind = TopLevelMetadataKind::Packages(Family::Deb);

    const SAMPLE_SHA256_HEX: &str = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";

    #[test]
    fn metadata_url_determines_the_repository_location() {
        let locate = |url: &str| {
            locate_top_level_metadata(&Url::parse(url).unwrap())
                .map(|location| (location.kind, location.dir, location.base))
        };
        let rpm = "http://example.org/f/x86_64/".to_owned();
        assert_eq!(
            locate("http://example.org/f/x86_64/repodata/repomd.xml"),
            Some((RPM_METADATA_KIND, rpm.clone(), rpm))
        );
        assert_eq!(
            locate("http://example.org/debian/dists/bookworm/updates/InRelease"),
            Some((
                DEB_METADATA_KIND,
                "http://example.org/debian/dists/bookworm/updates/".into(),
                "http://example.org/debian/".into()
            ))
        );
        let flat = "http://example.org/flat/".to_owned();
        assert_eq!(locate("http://example.org/flat/Release"), Some((DEB_METADATA_KIND, flat.clone(), flat)));
        let dir = "http://example.org/core/os/x86_64/".to_owned();
        let database_location = locate("http://example.org/core/os/x86_64/core.db");
        assert_eq!(database_location, Some((TopLevelMetadataKind::Packages(Family::Arch), dir.clone(), dir.clone())));
        let is_self_contained = |url: &str| !has_separate_package_indexes(&Url::parse(url).unwrap());
        assert!(
            is_self_contained("http://example.org/core.db") && !is_self_contained("http://example.org/flat/Release")
        );
        let index_location = locate("http://example.org/core/os/x86_64/APKINDEX.tar.gz");
        assert_eq!(index_location, Some((TopLevelMetadataKind::Packages(Family::Alpine), dir.clone(), dir)));
        for (name, kind) in
            [(".treeinfo", TopLevelMetadataKind::InstallationTree), ("SHA256SUMS", TopLevelMetadataKind::ChecksumFile)]
        {
            let url = format!("http://example.org/core/os/x86_64/{name}");
            assert!(is_self_contained(&url) && locate(&url).is_some_and(|(found, ..)| found == kind), "{name}");
        }
        for other in [
            "http://example.org/.db",
            "http://example.org/debian/dists/s/main/binary-amd64/Release",
            "http://example.org/core.files",
            "http://example.org/repomd.xml",
            "http://example.org/a/InRelease?x",
            "http://example.org/a/SHA256SUMS?x",
            "http://example.org/a/SHA256SUMS.gpg",
            "http://example.org/",
        ] {
            assert_eq!(locate(other), None, "{other}");
        }
    }

    #[test]
    fn missing_inrelease_or_signature_falls_back_to_release() {
        let fallback =
            |name: &str| fallback_metadata_url(&Url::parse(&format!("http://example.org/d/dists/s/{name}")).unwrap());
        let release = Url::parse("http://example.org/d/dists/s/Release").unwrap();
        assert_eq!((fallback("InRelease"), fallback("Release.gpg")), (Some(release.clone()), Some(release)));
        assert_eq!((fallback("Release"), fallback("repomd.xml.asc"), fallback("core.db.sig")), (None, None, None));
    }

    #[test]
    fn repomd_yields_files_with_digests_and_safe_paths() {
        let text = format!(
            r#"<?xml version="1.0"?><repomd xmlns="http://linux.duke.edu/metadata/repo"><revision>1</revision>
            <data type="primary"><checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><open-checksum type="sha256">00</open-checksum>
            <location href="repodata/{SAMPLE_SHA256_HEX}-primary.xml.zst"/><timestamp>1700000000</timestamp><size>45</size><open-size>9</open-size></data>
            <data type="other"><checksum type="sha">{sha1}</checksum><location href="repodata/other.xml.gz"/><size>5</size>
            <timestamp>1700000001.5</timestamp></data>
            <data type="group"><location href="repodata/comps.xml"/></data>
            <data type="old"><checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><location href="./repodata//old.xml"/></data>
            <data type="out"><checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><location href="../out.xml"/></data>
            <data type="gone"><checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><location xml:base="http://a/" href="b"/><size>5</size></data></repomd>"#,
            sha1 = "a".repeat(40)
        );
        let listing = parse_top_level_metadata(RPM_METADATA_KIND, text.as_bytes()).unwrap();
        let primary = format!("repodata/{SAMPLE_SHA256_HEX}-primary.xml.zst");
        assert_eq!(listing.published, Some(1_700_000_001));
        assert_eq!(listing.package_indexes, std::slice::from_ref(&primary));
        assert_eq!(
            listing.files.keys().map(String::as_str).collect::<Vec<_>>(),
            [&*primary, "repodata/old.xml", "repodata/other.xml.gz"]
        );
        assert_eq!(
            (listing.files[&primary].digest.hex(), listing.files[&primary].size),
            (SAMPLE_SHA256_HEX.to_owned(), Some(45))
        );
        for invalid in [&text[..text.len() - 9], "<html></html>", "", "<repomd>"] {
            assert!(parse_top_level_metadata(RPM_METADATA_KIND, invalid.as_bytes()).is_err(), "{invalid:.40}");
        }
    }

    #[test]
    fn file_is_matched_to_its_successor_in_next_generation() {
        let data = |kind: &str, path: &str| {
            format!(
                r#"<data type="{kind}"><checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><location href="{path}"/><size>5</size></data>"#
            )
        };
        let repomd = |name: &str| {
            let data = data("primary", &format!("repodata/{name}-primary.xml")) + &data("other", "repodata/other.xml");
            parse_top_level_metadata(RPM_METADATA_KIND, format!("<repomd>{data}</repomd>").as_bytes()).unwrap()
        };
        let old = repomd("1");
        let new = repomd("2");
        assert_eq!(new.path_of_replacement_file(&old, "repodata/1-primary.xml"), Some("repodata/2-primary.xml"));
        assert_eq!(new.path_of_replacement_file(&old, "repodata/other.xml"), Some("repodata/other.xml"));
        assert_eq!(new.path_of_replacement_file(&old, "repodata/none.xml"), None);
        let release = |path: &str| {
            parse_top_level_metadata(DEB_METADATA_KIND, format!("SHA256:\n {SAMPLE_SHA256_HEX} 5 {path}\n").as_bytes())
                .unwrap()
        };
        let old = release("a/Packages");
        let new = release("a/Packages");
        assert_eq!(new.path_of_replacement_file(&old, "a/Packages"), Some("a/Packages"));
        assert_eq!(release("b/Packages").path_of_replacement_file(&old, "a/Packages"), None);
    }

    #[test]
    fn signed_and_unsigned_release_parse_identically() {
        let text = format!(
            "Origin: Debian\nSuite: stable\nDate: Sat, 09 Nov 2024 10:11:12 UTC\nAcquire-By-Hash: yes\nMD5Sum:\n {md5} 1 main/x\n\
             SHA256:\n {SAMPLE_SHA256_HEX} 12 main/binary-amd64/Packages\n {SAMPLE_SHA256_HEX}  13  main/binary-amd64/Packages.xz\n {SAMPLE_SHA256_HEX} 3 main/source/Sources.gz\n\
             \x20{SAMPLE_SHA256_HEX} 4 main/i18n/Translation-en.bz2\n",
            md5 = "0".repeat(32)
        );
        let listing = parse_top_level_metadata(DEB_METADATA_KIND, text.as_bytes()).unwrap();
        assert_eq!((listing.published, listing.files.len(), listing.by_hash), (Some(1_731_147_072), 4, true));
        assert_eq!(
            listing.package_indexes,
            ["main/binary-amd64/Packages", "main/binary-amd64/Packages.xz", "main/source/Sources.gz"]
        );
        let signed = format!(
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n{text}-----BEGIN PGP SIGNATURE-----\n\nabc\n-----END PGP SIGNATURE-----\n"
        );
        assert_eq!(parse_top_level_metadata(DEB_METADATA_KIND, signed.as_bytes()).unwrap(), listing);
        for invalid in [&signed[..signed.len() - 80], "Origin: x\n", "", "<html>", "SHA256:\n xx 1 a\n"] {
            assert!(parse_top_level_metadata(DEB_METADATA_KIND, invalid.as_bytes()).is_err(), "{invalid:.40}");
        }
    }

    #[test]
    fn release_ignores_self_reference_and_links_alternative_digests() {
        let md5 = "0".repeat(32);
        let sha512 = "b".repeat(128);
        let text = format!(
            "MD5Sum:\n {md5} 0 Release\n {md5} 5 Packages.bz2\nSHA256:\n {SAMPLE_SHA256_HEX} 0 ./Release\n {SAMPLE_SHA256_HEX} 5 ./Packages.bz2\n\
             SHA512:\n {sha512} 5 Packages.bz2\n"
        );
        let listing = parse_top_level_metadata(DEB_METADATA_KIND, text.as_bytes()).unwrap();
        assert_eq!(listing.files.keys().collect::<Vec<_>>(), ["Packages.bz2"]);
        assert_eq!(listing.package_indexes, ["Packages.bz2"]);
        let sha512_digest = Digest::from_hex(Algorithm::Sha512, &sha512).unwrap();
        assert_eq!(listing.digest_aliases[&sha512_digest], listing.files["Packages.bz2"].digest);
    }

    /// Generates text from random fragments of real top-level metadata.
    fn arbitrary_metadata_text() -> impl Strategy<Value = String> {
        let known = prop::sample::select(vec![
            "<repomd>",
            "</repomd>",
            "<data type=\"primary\">",
            "<data type=\"primary_zck\">",
            "</data>",
            "<size>5</size>",
            "<size>99999999999999999999</size>",
            "<checksum type=\"sha256\">",
            "</checksum>",
            "<location href=\"repodata/a\"/>",
            "<location href=\"../../../etc/passwd\"/>",
            "<timestamp>1</timestamp>",
            "<!-- ",
            " -->",
            "<![CDATA[",
            "&lt;",
            "&x;",
            "SHA256:\n",
            "MD5Sum:\n",
            "Date: Sat, 09 Nov 2024 10:11:12 UTC\n",
            "Acquire-By-Hash: yes\n",
            " main/x\n",
            " 5 ",
            " 5 ../x\n",
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA512\n\n",
            "-----BEGIN PGP SIGNATURE-----\n",
            "[checksums]\n",
            "images/boot.iso = sha256:",
            "SHA256 (a.iso) = ",
            "  a.iso",
            "\n",
            "- ",
            SAMPLE_SHA256_HEX,
        ]);
        let piece = prop_oneof![6 => known.prop_map(str::to_owned), 1 => any::<String>()];
        prop::collection::vec(piece, 0..40).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn arbitrary_metadata_yields_safe_paths_or_error(text in arbitrary_metadata_text(), bytes in any::<Vec<u8>>()) {
            for kind in Family::ALL.iter().map(|family| TopLevelMetadataKind::Packages(*family)).chain([TopLevelMetadataKind::InstallationTree, TopLevelMetadataKind::ChecksumFile]) {
                for bytes in [text.as_bytes(), &bytes] {
                    let Ok(listing) = parse_top_level_metadata(kind, bytes) else { continue };
                    prop_assert!(listing.files.len() <= LISTED_FILES_MAX);
                    for path in listing.files.keys() {
                        let is_unsafe = path.split('/').any(|part| matches!(part, "" | "." | ".."));
                        prop_assert!(!is_unsafe, "{path}");
                    }
                    // Every package index must also appear among the files with digests.
                    prop_assert!(listing.package_indexes.iter().all(|path| listing.files.contains_key(path)));
                    prop_assert_eq!(listing.path_of_replacement_file(&listing, "nothing"), None);
                }
            }
        }
    }
}
