//! The Arch Linux package family, used by pacman.

mod database;
mod metadata;
mod version;

use super::classify::{InstallerFile, PathClassification, stem_before_suffix};
use super::images::is_architecture_name;
use super::naming::{begins_with_digit, is_version, strip_last_hyphenated_parts};
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber, PackageManagerInfo};
use crate::Url;

#[derive(Debug)]
pub(super) struct ArchRules;

const PACKAGE_MANAGERS: [PackageManagerInfo; 1] = [PackageManagerInfo {
    name: "pacman",
    title: "pacman: Arch",
    agents: &["pacman"],
    needs_keep_alive: false,
    falls_back: true,
    manual_setup: "# /etc/pacman.conf, in each repository's section, above its Server or Include line.\n\
              # CacheServer fetches packages through the node. Server also fetches the databases through the node.\n\
              CacheServer = http://{node}/MIRROR-HOST/PATH/$repo/os/$arch\nServer = http://{node}/MIRROR-HOST/PATH/$repo/os/$arch\n",
}];

/// Returns the URL of the package whose detached signature is at `url`, if there is one.
pub fn signed_package(url: &Url) -> Option<Url> {
    let package = url.as_str().strip_suffix(".sig")?;
    if url.query().is_some() || !url.path().contains(".pkg.tar") {
        return None;
    }
    Url::parse(package).ok()
}

/// Returns the URL of the detached signature of the package at `url`.
pub fn signature_of_package(url: &Url) -> Option<Url> {
    Url::parse(&format!("{url}.sig")).ok()
}

impl FamilyRules for ArchRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        let name = url_path.name.strip_suffix(".sig").unwrap_or(&url_path.name);
        // These are the compression suffixes that makepkg can produce (makepkg.conf(5), PKGEXT and DBEXT).
        let stem = ["", ".gz", ".bz2", ".xz", ".zst", ".lrz", ".lzo", ".Z", ".lz4", ".lz"]
            .iter()
            .find_map(|suffix| stem_before_suffix(name, suffix)?.strip_suffix(".tar"));
        if stem.and_then(|stem| stem_before_suffix(stem, ".pkg")).is_some() {
            return Some((ContentClass::Package, None));
        }
        let database = stem.unwrap_or(name);
        (stem_before_suffix(database, ".db").or(stem_before_suffix(database, ".files")).is_some())
            .then_some((ContentClass::MutableMetadata, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, file: &str) -> Option<bool> {
        let parts: Vec<&str> = file.split_once(".pkg.tar")?.0.split('-').collect();
        Some(matches!(parts[..], [.., _, version, release, _] if is_version(version) && begins_with_digit(release)))
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        Some(&Self)
    }
}

impl DistributionRules for ArchRules {
    /// Recognises the files of an installation medium built by `archiso`, which mirrors offer as individual files as
    /// well as in the ISO image.
    fn recognise_installer_file(&self, url_path: &UrlPath<'_>) -> Option<InstallerFile> {
        let name = url_path.name.as_ref();
        let dirs = url_path.dirs().collect::<Vec<_>>();
        let is_rootfs = || name.starts_with("airootfs.");
        match &*dirs {
            [.., "arch", "boot"] => {
                stem_before_suffix(name, "-ucode.img").map(|_| InstallerFile { checksum_file: None })
            }
            [.., "arch", "boot", arch] if is_architecture_name(arch) => Some(InstallerFile { checksum_file: None }),
            [.., "arch", arch] if is_architecture_name(arch) && is_rootfs() => {
                Some(InstallerFile { checksum_file: Some(("airootfs.sha512", 0)) })
            }
            _ => None,
        }
    }

    fn query_parameter_ignored_in_cache_key(&self, _: &UrlPath<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `NAME-VERSION-RELEASE-ARCH.pkg.tar.zst`.
    fn package_name_and_arch<'f>(&self, _: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        let (stem, compression) = file.split_once(".pkg.tar")?;
        if compression.ends_with(".sig") {
            return None;
        }
        let (rest, arch) = stem.rsplit_once('-')?;
        Some((strip_last_hyphenated_parts(rest, 2)?, arch))
    }

    fn squid_url_patterns(&self) -> &'static [&'static str] {
        &[
            r"^[^?]*[^/?]\.pkg\.tar(\.(gz|bz2|xz|zst|lrz|lzo|Z|lz4|lz))?(\.sig)?(\?|$)",
            r"^[^?]*[^/?]\.(db|files)(\.tar(\.(gz|bz2|xz|zst|lrz|lzo|Z|lz4|lz))?)?(\.sig)?(\?|$)",
        ]
    }

    fn package_managers(&self) -> &'static [PackageManagerInfo] {
        &PACKAGE_MANAGERS
    }
}
