//! Recognises operating system images from any distribution, such as installation ISOs, live systems and cloud images,
//! and their checksum files.

pub(crate) mod digests;

use super::classify::{InstallerFile, stem_before_suffix};
use super::url_path::UrlPath;

/// The CPU architecture names used in installation trees and image file names.
const ARCHITECTURE_NAMES: [&str; 23] = [
    "x86_64",
    "amd64",
    "aarch64",
    "arm64",
    "i386",
    "i486",
    "i586",
    "i686",
    "x86",
    "armel",
    "armhf",
    "armhfp",
    "armv6l",
    "armv7",
    "armv7l",
    "armv7hl",
    "ppc64",
    "ppc64le",
    "ppc64el",
    "s390x",
    "riscv64",
    "loongarch64",
    "64bit",
];

pub(super) fn is_architecture_name(dir: &str) -> bool {
    ARCHITECTURE_NAMES.contains(&dir)
}

/// Recognises `SHA256SUMS` and similar checksum files.
pub(super) fn is_checksum_file(place: &UrlPath<'_>) -> bool {
    let name = place.name.as_ref();
    let of_one = || {
        let endings = [".sha256", ".sha512", ".sha256sum", ".sha512sum", ".SHA256SUM", ".SHA512SUM", ".CHECKSUM"];
        endings.iter().find_map(|ending| stem_before_suffix(name, ending)).is_some_and(is_distribution_image)
    };
    match name {
        "SHA256SUMS" | "SHA512SUMS" | "CHECKSUM" | "CHECKSUMS" => true,
        "sha256sums.txt" => place.grandparent == "iso",
        "airootfs.sha512" => true,
        _ => stem_before_suffix(name, "-CHECKSUM").is_some() || of_one(),
    }
}

/// Recognises the optional detached signature of an image or a checksum file.
pub(super) fn is_image_or_checksum_signature(place: &UrlPath<'_>) -> bool {
    let endings = [".asc", ".gpg", ".sig", ".sign"];
    let Some(signed) = endings.iter().find_map(|ending| stem_before_suffix(&place.name, ending)) else { return false };
    is_distribution_image(signed) || is_checksum_file(&place.with_file_name(signed))
}

pub(super) fn classify_installer_file(place: &UrlPath<'_>) -> Option<InstallerFile> {
    is_distribution_image(&place.name).then_some(InstallerFile { list: Some(("SHA256SUMS", 0)) })
}

/// Recognises the file names of a distribution's ISO and disk images. The name must contain a CPU architecture, because
/// other disk images may be private files.
fn is_distribution_image(name: &str) -> bool {
    let is_disk = || {
        let stem =
            [".xz", ".gz", ".zst", ".bz2"].iter().find_map(|ending| stem_before_suffix(name, ending)).unwrap_or(name);
        [".img", ".raw", ".qcow2", ".squashfs"].iter().any(|ending| stem_before_suffix(stem, ending).is_some())
    };
    let is_archive = || {
        let stem = [".tar.gz", ".tar.xz", ".tar.zst"].iter().find_map(|ending| stem_before_suffix(name, ending));
        let kinds = ["netboot", "cloud", "minirootfs", "bootstrap"];
        stem.is_some_and(|stem| kinds.iter().any(|kind| stem.contains(kind)))
    };
    contains_architecture_name(name)
        && (stem_before_suffix(name, ".iso").is_some() || is_disk() || is_archive() || name.contains("-live-kernel"))
}

fn contains_architecture_name(name: &str) -> bool {
    let is_apart = |rest: Option<char>| rest.is_none_or(|c| !c.is_ascii_alphanumeric());
    let stands_in = |arch: &&str| {
        name.match_indices(*arch)
            .any(|(at, _)| is_apart(name[..at].chars().next_back()) && is_apart(name[at + arch.len()..].chars().next()))
    };
    ARCHITECTURE_NAMES.iter().any(stands_in)
}

#[cfg(test)]
mod tests;
