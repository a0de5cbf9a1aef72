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
pub(super) fn is_checksum_file(url_path: &UrlPath<'_>) -> bool {
    let name = url_path.name.as_ref();
    let covers_one_image = || {
        let suffixes = [".sha256", ".sha512", ".sha256sum", ".sha512sum", ".SHA256SUM", ".SHA512SUM", ".CHECKSUM"];
        suffixes.iter().find_map(|suffix| stem_before_suffix(name, suffix)).is_some_and(is_distribution_image)
    };
    match name {
        "SHA256SUMS" | "SHA512SUMS" | "CHECKSUM" | "CHECKSUMS" => true,
        "sha256sums.txt" => url_path.grandparent == "iso",
        "airootfs.sha512" => true,
        _ => stem_before_suffix(name, "-CHECKSUM").is_some() || covers_one_image(),
    }
}

/// Recognises the optional detached signature of an image or a checksum file.
pub(super) fn is_image_or_checksum_signature(url_path: &UrlPath<'_>) -> bool {
    let suffixes = [".asc", ".gpg", ".sig", ".sign"];
    let Some(signed) = suffixes.iter().find_map(|suffix| stem_before_suffix(&url_path.name, suffix)) else {
        return false;
    };
    is_distribution_image(signed) || is_checksum_file(&url_path.with_file_name(signed))
}

pub(super) fn classify_installer_file(url_path: &UrlPath<'_>) -> Option<InstallerFile> {
    is_distribution_image(&url_path.name).then_some(InstallerFile { checksum_file: Some(("SHA256SUMS", 0)) })
}

/// Recognises the file names of a distribution's ISO and disk images. The name must contain a CPU architecture, because
/// other disk images may be private files.
fn is_distribution_image(name: &str) -> bool {
    let is_disk = || {
        let stem =
            [".xz", ".gz", ".zst", ".bz2"].iter().find_map(|suffix| stem_before_suffix(name, suffix)).unwrap_or(name);
        [".img", ".raw", ".qcow2", ".squashfs"].iter().any(|suffix| stem_before_suffix(stem, suffix).is_some())
    };
    let is_archive = || {
        let stem = [".tar.gz", ".tar.xz", ".tar.zst"].iter().find_map(|suffix| stem_before_suffix(name, suffix));
        let kinds = ["netboot", "cloud", "minirootfs", "bootstrap"];
        stem.is_some_and(|stem| kinds.iter().any(|kind| stem.contains(kind)))
    };
    contains_architecture_name(name)
        && (stem_before_suffix(name, ".iso").is_some() || is_disk() || is_archive() || name.contains("-live-kernel"))
}

fn contains_architecture_name(name: &str) -> bool {
    let is_boundary = |neighbour: Option<char>| neighbour.is_none_or(|c| !c.is_ascii_alphanumeric());
    let occurs_as_word = |arch: &&str| {
        name.match_indices(*arch).any(|(at, _)| {
            is_boundary(name[..at].chars().next_back()) && is_boundary(name[at + arch.len()..].chars().next())
        })
    };
    ARCHITECTURE_NAMES.iter().any(occurs_as_word)
}

#[cfg(test)]
mod tests;
