//! The files of a software release: the assets that a forge serves for a tag, and the archives of toolchains.

use super::classify::{PathClassification, is_installer_or_checksum_file, stem_before_suffix};
use super::naming::{begins_with_digit, contains_version};
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct ReleaseAssetRules;

pub(super) const ARCHIVE_EXTENSIONS: [&str; 6] = [".tar.gz", ".tgz", ".tar.xz", ".tar.bz2", ".tar.zst", ".zip"];

impl FamilyRules for ReleaseAssetRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        let is_asset = release_tag(url_path).is_some() || is_toolchain_archive(url_path);
        (is_asset && !url_path.has_query() && !is_installer_or_checksum_file(url_path))
            .then_some((ContentClass::Package, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, _file: &str) -> Option<bool> {
        None
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}

/// Returns whether the tag of a forge's asset is a version, or `None` for any other path. The assets of a tag such as
/// `nightly` are replaced regularly.
pub(super) fn tag_has_version(url_path: &UrlPath<'_>) -> Option<bool> {
    release_tag(url_path).map(contains_version)
}

/// Returns the tag in `releases/download/TAG/FILE`.
pub(super) fn release_tag<'p>(url_path: &'p UrlPath<'_>) -> Option<&'p str> {
    let is_download = url_path.grandparent == "download" && url_path.great_grandparent() == "releases";
    (is_download && !url_path.parent.is_empty() && !url_path.name.is_empty()).then_some(&url_path.parent)
}

/// Recognises an archive whose name repeats the version of its directory, such as `v1.2.3/tool-v1.2.3-linux.tar.xz`.
fn is_toolchain_archive(url_path: &UrlPath<'_>) -> bool {
    let version = &*url_path.parent;
    let number = version.strip_prefix('v').unwrap_or(version);
    let repeats_version = |stem: &str| {
        stem.split_once(&format!("-{version}")).is_some_and(|(_, rest)| rest.is_empty() || rest.starts_with('-'))
    };
    begins_with_digit(number)
        && number.contains('.')
        && number.chars().all(|c| c.is_ascii_digit() || c == '.')
        && ARCHIVE_EXTENSIONS.iter().find_map(|it| stem_before_suffix(&url_path.name, it)).is_some_and(repeats_version)
}
