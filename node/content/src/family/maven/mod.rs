//! Maven repositories, which Gradle also uses. The files of a snapshot version are not recognised, because they can be
//! replaced at any time, and so they are cached only in a named repository with `keep_fresh`.

use super::classify::{PathClassification, is_installer_or_checksum_file, stem_before_suffix};
use super::naming::has_digit;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};
use crate::Url;

#[derive(Debug)]
pub(super) struct MavenRules;

/// The file extensions of artifacts and their descriptors, separated by spaces.
const ARTIFACT_EXTENSIONS: &str =
    ".pom .module .jar .war .ear .aar .klib .hpi .nar .zip .tar.gz .tar.bz2 .exe .so .dll .dylib .xml .json .toml";

/// The suffixes of the checksum files that accompany each file.
const CHECKSUM_SUFFIXES: [&str; 4] = [".sha1", ".md5", ".sha256", ".sha512"];

impl FamilyRules for MavenRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        let name = &*url_path.name;
        let file = CHECKSUM_SUFFIXES.iter().find_map(|suffix| stem_before_suffix(name, suffix)).unwrap_or(name);
        let class = match stem_before_suffix(file, ".asc").unwrap_or(file) {
            "maven-metadata.xml" => ContentClass::MutableMetadata,
            file if is_released_artifact(url_path, file) => ContentClass::Package,
            _ => return None,
        };
        (!url_path.has_query() && !is_installer_or_checksum_file(url_path)).then_some((class, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, _file: &str) -> Option<bool> {
        None
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".jar", ".war", ".ear", ".aar"], &[b"PK"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}

/// Returns whether `url` is any file of an artifact, whatever its version and type.
pub fn has_maven_layout(url: &Url) -> bool {
    artifact_name(url.path()).is_some()
}

/// Returns whether `url` is a list of versions or plugins, which a deployment reads, extends and uploads again.
pub fn is_maven_version_list(url: &Url) -> bool {
    url.path().ends_with("/maven-metadata.xml")
}

/// Returns `ARTIFACT` if `path` ends with `ARTIFACT/VERSION/ARTIFACT-VERSION…`. A time can replace the second `SNAPSHOT`.
pub(super) fn artifact_name(path: &str) -> Option<&str> {
    let mut segments = path.rsplit('/');
    let file = segments.next()?;
    let version = segments.next()?.trim_end_matches("-SNAPSHOT");
    let artifact = segments.next()?;
    let repeats_version = file.strip_prefix(artifact)?.strip_prefix('-')?.starts_with(version);
    (repeats_version && !artifact.is_empty() && !version.is_empty()).then_some(artifact)
}

/// Recognises `GROUP/ARTIFACT/VERSION/ARTIFACT-VERSION.EXTENSION`, with an optional `-CLASSIFIER` after the version.
fn is_released_artifact(url_path: &UrlPath<'_>, file: &str) -> bool {
    let artifact = &*url_path.grandparent;
    let version = &*url_path.parent;
    let Some(rest) = file.strip_prefix(artifact).and_then(|rest| rest.strip_prefix('-')?.strip_prefix(version)) else {
        return false;
    };
    let mut classifiers = ARTIFACT_EXTENSIONS.split(' ').filter_map(|extension| rest.strip_suffix(extension));
    classifiers.any(|classifier| classifier.is_empty() || classifier.starts_with('-'))
        && has_digit(version)
        && !version.to_ascii_uppercase().ends_with("SNAPSHOT")
        && !url_path.great_grandparent().is_empty()
}
