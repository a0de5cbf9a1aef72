//! The RPM package family, used by dnf, dnf5, yum and zypper.

mod metadata;
mod primary;
mod relation;
mod repomd;
mod version;

use super::classify::{InstallerFile, PathClassification, is_alphanumeric_or_any_of, stem_before_suffix};
use super::images::is_architecture_name;
use super::naming::{has_digit, is_version, strip_last_hyphenated_parts};
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber, PackageManagerInfo};
use crate::Digest;

#[derive(Debug)]
pub(super) struct RpmRules;

const PACKAGE_MANAGERS: [PackageManagerInfo; 2] = [
    PackageManagerInfo {
        name: "dnf",
        title: "dnf: Fedora, RHEL and derivatives",
        agents: &["libdnf", "dnf", "librepo", "yum", "urlgrabber", "PackageKit"],
        needs_keep_alive: false,
        falls_back: true,
        manual_setup: "# /etc/dnf/dnf.conf, section [main]\nproxy=http://{node}\n\
                  # With a proxy, fastestmirror would measure the proxy instead of the mirrors:\nfastestmirror=0\n\
                  # As a proxy, the node caches only plain HTTP. To make dnf use only HTTP mirrors, append\n\
                  # this to each metalink URL (except for openh264, which has no HTTP mirrors):\n# &protocol=http\n\
                  # To cache an HTTPS repository, set its `baseurl` to http://{node}/HTTPS///HOST/PATH\n",
    },
    PackageManagerInfo {
        name: "zypper",
        title: "zypper: openSUSE, SLE",
        agents: &["ZYpp"],
        needs_keep_alive: false,
        falls_back: true,
        manual_setup: "# /etc/sysconfig/proxy\nPROXY_ENABLED=\"yes\"\nHTTP_PROXY=\"http://{node}\"\n\
                  # or, for one repository, in /etc/zypp/repos.d/NAME.repo\n# baseurl=http://{node}/HOST/PATH\n",
    },
];

impl FamilyRules for RpmRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        if url_path.name.is_empty() {
            return classify_mirror_list(url_path);
        }
        if stem_before_suffix(&url_path.name, ".rpm").or(stem_before_suffix(&url_path.name, ".drpm")).is_some() {
            return Some((ContentClass::Package, None));
        }
        if url_path.parent == "repodata" {
            return Some(classify_repodata(&url_path.name));
        }
        classify_metadata_outside_repodata(url_path).or_else(|| classify_mirror_list(url_path))
    }

    /// Returns `false`, because the checksum at the start of a file name in `repodata` does not always match the file's
    /// content. `repomd.xml` is authoritative.
    fn has_reliable_digests_in_names(&self) -> bool {
        false
    }

    fn file_name_has_version(&self, file: &str) -> Option<bool> {
        let stem = file.strip_suffix(".rpm")?;
        // Once the architecture is removed, the last two hyphen-separated parts of the file name are the version and
        // the release.
        let parts: Vec<&str> = stem.rsplit_once('.').map_or(stem, |(stem, _)| stem).split('-').collect();
        Some(match parts[..] {
            [.., _, version, release] => is_version(version) && has_digit(release) && stem.contains('.'),
            [_, version] => is_version(version),
            _ => false,
        })
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".rpm"], &[b"\xed\xab\xee\xdb"]), (&[".drpm"], &[b"drpm", b"\xed\xab\xee\xdb"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        Some(&Self)
    }
}

impl DistributionRules for RpmRules {
    /// Recognises files in installation trees described by `.treeinfo`, and in SUSE's trees, which use `CHECKSUMS`.
    fn recognise_installer_file(&self, url_path: &UrlPath<'_>) -> Option<InstallerFile> {
        let name = url_path.name.as_ref();
        let dirs = url_path.dirs().collect::<Vec<_>>();
        let is_kernel = || matches!(name, "vmlinuz" | "initrd.img" | "upgrade.img");
        let depth = match &*dirs {
            [.., "images", "pxeboot"] if is_kernel() => 2,
            [.., "isolinux"] if is_kernel() => 1,
            [.., "images"] if INSTALLER_IMAGE_NAMES.contains(&name) => 1,
            [.., "LiveOS"] if name == "squashfs.img" => 1,
            [.., "EFI", "BOOT"] => 2,
            [.., "EFI", "BOOT", "fonts"] => 3,
            _ => {
                let boot = dirs.windows(2).rposition(|pair| pair[0] == "boot" && is_architecture_name(pair[1]))?;
                return Some(InstallerFile { checksum_file: Some(("CHECKSUMS", dirs.len() - boot)) });
            }
        };
        Some(InstallerFile { checksum_file: Some((".treeinfo", depth)) })
    }

    /// Returns `countme` for a mirror list URL. Once a week, dnf adds `countme=N` to a mirror list request so that the
    /// server can count machines.
    fn query_parameter_ignored_in_cache_key(&self, url_path: &UrlPath<'_>) -> Option<&'static str> {
        classify_mirror_list(url_path).map(|_| "countme")
    }

    /// Extracts the name and architecture from `NAME-VERSION-RELEASE.ARCH.rpm`.
    fn package_name_and_arch<'f>(&self, _: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        let (stem, arch) = file.strip_suffix(".rpm")?.rsplit_once('.')?;
        Some((strip_last_hyphenated_parts(stem, 2)?, arch))
    }

    fn squid_url_patterns(&self) -> &'static [&'static str] {
        &[
            r"^[^?]*[^/?]\.d?rpm(\?|$)",
            r"^[^?]*/repodata/[^/?]+(\?|$)",
            r"^[^?]*/media\.[0-9]+/(media|products)(\.asc|\.key)?(\?|$)",
            r"^[^?]*/(suse|oss|non-oss)/content(\.asc|\.key)?(\?|$)",
            r"^[^?]*/setup/descr/[^/?]+(\?|$)",
            r"^[^?]*/(metalink|mirrorlist|metalink\.xml)\?(.*&)?repo=[^&]",
            r"^[^?]*/mirrorlist/[0-9][^/?]*/[A-Za-z0-9_-]+(\?|$)",
            r"^/\?(.*&)?(release|arch|repo)=[^&]+&(.*&)?(release|arch|repo)=[^&]+&(.*&)?(release|arch|repo)=[^&]",
        ]
    }

    fn package_managers(&self) -> &'static [PackageManagerInfo] {
        &PACKAGE_MANAGERS
    }
}

/// Classifies a file in `repodata`. The file is immutable only if its name starts with a checksum
/// (`0123…-primary.xml.zst`).
fn classify_repodata(name: &str) -> (ContentClass, Option<Digest>) {
    match name.split_once('-').and_then(|(checksum, _)| Digest::from_hex_by_length(checksum)) {
        Some(digest) => (ContentClass::ImmutableMetadata, Some(digest)),
        None => (ContentClass::MutableMetadata, None),
    }
}

/// Recognises the metadata outside `repodata` that zypper and installers request.
fn classify_metadata_outside_repodata(url_path: &UrlPath<'_>) -> PathClassification {
    let name = url_path.name.as_ref();
    let signed = name.strip_suffix(".asc").or_else(|| name.strip_suffix(".key")).unwrap_or(name);
    let is_in_media_dir = url_path.parent.strip_prefix("media.").is_some_and(|number| number.parse::<u8>().is_ok());
    let is_metadata = match signed {
        ".treeinfo" | "treeinfo" => true,
        "media" | "products" | "build" | "info.txt" | "directory.yast" => is_in_media_dir,
        // `content` is a common name, so it matches only in the directories that SUSE repositories use.
        "content" => matches!(&*url_path.parent, "suse" | "oss" | "non-oss"),
        _ => url_path.parent == "descr" && url_path.grandparent == "setup",
    };
    is_metadata.then_some((ContentClass::MutableMetadata, None))
}

/// Recognises the mirror lists that dnf requests: `/metalink?repo=…`, `/mirrorlist/RELEASE/REPO` and
/// `/?release=…&arch=…&repo=…`.
fn classify_mirror_list(url_path: &UrlPath<'_>) -> PathClassification {
    let by_query = match url_path.name.as_ref() {
        "metalink" | "mirrorlist" | "metalink.xml" => url_path.has_query_parameter("repo"),
        "" => {
            url_path.dirs().next().is_none()
                && ["release", "arch", "repo"].iter().all(|p| url_path.has_query_parameter(p))
        }
        _ => false,
    };
    let release = url_path.dirs().skip_while(|dir| *dir != "mirrorlist").nth(1);
    let has_release = release.is_some_and(|release| release.starts_with(|c: char| c.is_ascii_digit()));
    let by_path = has_release && is_alphanumeric_or_any_of(&url_path.name, "-_");
    (by_query || by_path).then_some((ContentClass::MutableMetadata, None))
}

/// The files in an installation tree's `images` directory. Only these names are treated as installer files, because
/// ordinary websites also have `images` directories.
const INSTALLER_IMAGE_NAMES: [&str; 13] = [
    "boot.iso",
    "netinst.iso",
    "install.img",
    "stage2.img",
    "minstg2.img",
    "efiboot.img",
    "macboot.img",
    "eltorito.img",
    "product.img",
    "updates.img",
    "kernel.img",
    "initrd.img",
    "cdboot.img",
];
