//! The package family of Debian and its derivatives, used by apt.

mod metadata;
mod packages;
pub mod pdiff;
mod relation;
mod release;
mod version;

use super::classify::{InstallerFile, PathClassification, is_alphanumeric_or_any_of, stem_before_suffix};
use super::images::is_architecture_name;
use super::naming::is_version;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber, PackageManagerInfo};
use crate::{Algorithm, Digest};

#[derive(Debug)]
pub(super) struct DebRules;

/// The file extensions of binary packages.
const BINARY_PACKAGE_EXTENSIONS: [&str; 3] = [".deb", ".udeb", ".ddeb"];

const PACKAGE_MANAGERS: [PackageManagerInfo; 1] = [PackageManagerInfo {
    name: "apt",
    title: "apt: Debian, Ubuntu",
    agents: &["Debian APT-", "apt"],
    needs_keep_alive: false,
    falls_back: true,
    manual_setup: "# /etc/apt/apt.conf.d/30imirror\nAcquire::http::Proxy \"http://{node}\";\n\
              # To cache an HTTPS repository, replace https://HOST/PATH with http://HTTPS///HOST/PATH\n\
              # in the apt sources.\n",
}];

impl FamilyRules for DebRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        if url_path.grandparent == "by-hash" {
            return parse_by_hash_digest(&url_path.parent, &url_path.name)
                .map(|digest| (ContentClass::ImmutableMetadata, Some(digest)));
        }
        let is_package =
            BINARY_PACKAGE_EXTENSIONS.iter().any(|suffix| stem_before_suffix(&url_path.name, suffix).is_some());
        if is_package || is_source_package_file(url_path) {
            return Some((ContentClass::Package, None));
        }
        is_repository_metadata(url_path).then_some((ContentClass::MutableMetadata, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, file: &str) -> Option<bool> {
        Some(strip_package_extension(file)?.split('_').nth(1).is_some_and(is_version))
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&BINARY_PACKAGE_EXTENSIONS, &[b"!<arch>\n"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        Some(&Self)
    }
}

impl DistributionRules for DebRules {
    /// Recognises Debian installer images and netboot trees, and the boot files of Ubuntu and of live systems.
    fn recognise_installer_file(&self, url_path: &UrlPath<'_>) -> Option<InstallerFile> {
        let name = url_path.name.as_ref();
        let dirs = url_path.dirs().collect::<Vec<_>>();
        let is_rootfs = || stem_before_suffix(name, ".squashfs").is_some();
        let is_kernel = || ["vmlinuz", "initrd"].iter().any(|kind| name.starts_with(kind));
        // Match paths such as `installer-amd64/current/images/…`.
        let is_installer_tree = |window: &[&str]| {
            let arch = window[0].strip_prefix("installer-");
            arch.is_some_and(is_architecture_name) && matches!(window[2], "images" | "legacy-images")
        };
        if let Some(at) = dirs.windows(3).position(is_installer_tree) {
            return Some(InstallerFile { checksum_file: Some(("SHA256SUMS", dirs.len() - at - 3)) });
        }
        let is_boot_file = match &*dirs {
            [.., "casper"] => {
                is_kernel() || is_rootfs() || matches!(name, "hwe-vmlinuz" | "hwe-initrd" | "install-sources.yaml")
            }
            [.., "live"] => is_kernel() || is_rootfs(),
            [.., "install.amd" | "install.a64"] => is_kernel(),
            // Match paths such as `netboot/amd64/linux` and `netboot/debian-installer/amd64/pxelinux.cfg/default`.
            _ => dirs.windows(2).any(|pair| {
                matches!(pair[0], "netboot" | "debian-installer" | "ubuntu-installer") && is_architecture_name(pair[1])
            }),
        };
        is_boot_file.then_some(InstallerFile { checksum_file: None })
    }

    fn query_parameter_ignored_in_cache_key(&self, _: &UrlPath<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `NAME_VERSION_ARCH.deb`.
    fn package_name_and_arch<'f>(&self, _: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        let (name, rest) = strip_package_extension(file)?.split_once('_')?;
        Some((name, rest.split_once('_')?.1))
    }

    fn squid_url_patterns(&self) -> &'static [&'static str] {
        &[
            r"^[^?]*[^/?]\.(u?deb|ddeb)(\?|$)",
            r"^[^?]*/[^/?_]+_[0-9][^/?]*\.(dsc|diff\.gz)(\.asc)?(\?|$)",
            r"^[^?]*/[^/?_]+_[0-9][^/?]*\.(debian|orig(-[A-Za-z0-9-]+)?)\.tar\.(gz|xz|bz2|zst|lzma|lz4)(\.asc)?(\?|$)",
            r"^[^?]*/pool/[^?]*/[^/?_]+_[0-9][^/?]*\.tar\.(gz|xz|bz2|zst|lzma|lz4)(\.asc)?(\?|$)",
            r"^[^?]*/by-hash/(MD5Sum|SHA1|SHA256|SHA512)/[0-9a-f]+(\?|$)",
            r"^[^?]*/(InRelease|Release|Release\.gpg)(\?|$)",
            r"^[^?]*/(Packages|Sources)(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
            r"^[^?]*/(Packages|Sources|Contents-[^/?]+|Translation-[^/?]+|dists/[^?]+)\.diff/(Index|[T2][0-9TF.-]+\.gz)(\?|$)",
            r"^[^?]*/dists/([^?]*/)?Contents-[A-Za-z0-9-]+(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
            r"^[^?]*/i18n/(Index|Translation-[A-Za-z0-9@_-]+(\.(gz|xz|bz2|zst|lzma|lz4))?)(\?|$)",
            r"^[^?]*/dep11/(Components|icons|CID-Index)-[A-Za-z0-9@-]+\.(yml|tar|json)(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
            r"^[^?]*/cnf/Commands-[A-Za-z0-9-]+(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
        ]
    }

    fn package_managers(&self) -> &'static [PackageManagerInfo] {
        &PACKAGE_MANAGERS
    }
}

/// Strips the package extension from a file name. Returns `None` if the file is not a binary package.
fn strip_package_extension(file: &str) -> Option<&str> {
    BINARY_PACKAGE_EXTENSIONS.iter().find_map(|suffix| file.strip_suffix(suffix))
}

fn parse_by_hash_digest(algorithm: &str, name: &str) -> Option<Digest> {
    let algorithm = match algorithm {
        "MD5Sum" => Algorithm::Md5,
        "SHA1" => Algorithm::Sha1,
        "SHA256" => Algorithm::Sha256,
        "SHA512" => Algorithm::Sha512,
        _ => return None,
    };
    Digest::from_hex(algorithm, name)
}

/// Recognises the files of a source package, named `NAME_VERSION…` (deb-src-control(5), dpkg-source(1)): the `.dsc`,
/// the original tarballs and their signatures, and Debian's changes. The tarball of a native package is named like many
/// unrelated tarballs, so it matches only under a `pool` directory.
fn is_source_package_file(url_path: &UrlPath<'_>) -> bool {
    let name = url_path.name.strip_suffix(".asc").unwrap_or(&url_path.name);
    let Some((_, rest)) = name.split_once('_').filter(|(package, _)| is_alphanumeric_or_any_of(package, "+-.")) else {
        return false;
    };
    if let Some(version) = stem_before_suffix(rest, ".dsc").or(stem_before_suffix(rest, ".diff.gz")) {
        return is_debian_version(version);
    }
    let Some((stem, _)) = rest.rsplit_once(".tar.").filter(|(_, kind)| COMPRESSION_EXTENSIONS.contains(kind)) else {
        return false;
    };
    if let Some(version) = stem_before_suffix(stem, ".debian") {
        return is_debian_version(version);
    }
    match stem.rsplit_once(".orig") {
        Some((version, "")) => is_debian_version(version),
        Some((version, component)) => {
            is_debian_version(version)
                && component.strip_prefix('-').is_some_and(|component| is_alphanumeric_or_any_of(component, "-"))
        }
        None => is_debian_version(stem) && url_path.dirs().any(|dir| dir == "pool"),
    }
}

/// Returns whether `text` is a version as defined in deb-version(7). File names do not include the epoch.
fn is_debian_version(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit()) && is_alphanumeric_or_any_of(text, ".+-~")
}

/// Recognises repository metadata. `Release` files and package indexes match in any directory, because flat
/// repositories have no fixed layout. Other metadata files match only in their standard directories.
fn is_repository_metadata(url_path: &UrlPath<'_>) -> bool {
    let name = url_path.name.as_ref();
    if matches!(name, "InRelease" | "Release" | "Release.gpg") {
        return true;
    }
    if let Some(index) = url_path.parent.strip_suffix(".diff") {
        let is_known_index = is_package_index(index) || is_contents_index(index) || is_translation_index(index);
        return is_pdiff_file(name) && (is_known_index || url_path.dirs().any(|dir| dir == "dists"));
    }
    let stem = strip_compression_suffix(name);
    is_package_index(stem)
        || match url_path.parent.as_ref() {
            "i18n" => name == "Index" || is_translation_index(stem),
            "dep11" => is_appstream_file(stem),
            "cnf" => stem.strip_prefix("Commands-").is_some_and(|arch| is_alphanumeric_or_any_of(arch, "-")),
            _ => is_contents_index(stem) && url_path.dirs().any(|dir| dir == "dists"),
        }
}

const COMPRESSION_EXTENSIONS: [&str; 6] = ["gz", "xz", "bz2", "zst", "lzma", "lz4"];

fn strip_compression_suffix(name: &str) -> &str {
    COMPRESSION_EXTENSIONS.iter().find_map(|kind| stem_before_suffix(name, kind)?.strip_suffix('.')).unwrap_or(name)
}

fn is_package_index(stem: &str) -> bool {
    matches!(stem, "Packages" | "Sources")
}

fn is_contents_index(stem: &str) -> bool {
    stem.strip_prefix("Contents-").is_some_and(|arch| is_alphanumeric_or_any_of(arch, "-"))
}

fn is_translation_index(stem: &str) -> bool {
    stem.strip_prefix("Translation-").is_some_and(|language| is_alphanumeric_or_any_of(language, "-_@"))
}

/// Recognises AppStream files such as `Components-amd64.yml`, `icons-64x64@2.tar` and `CID-Index-amd64.json`.
fn is_appstream_file(stem: &str) -> bool {
    let has_affixes = |prefix: &str, suffix: &str| {
        stem.strip_prefix(prefix)
            .and_then(|rest| stem_before_suffix(rest, suffix))
            .is_some_and(|middle| is_alphanumeric_or_any_of(middle, "-@"))
    };
    has_affixes("Components-", ".yml") || has_affixes("icons-", ".tar") || has_affixes("CID-Index-", ".json")
}

/// Recognises pdiff files such as `Index`, `2024-01-31-2013.12.gz` and `T-2024-01-31-2013.12-F-2024-01-25-0205.10.gz`.
fn is_pdiff_file(name: &str) -> bool {
    let is_dated =
        |stem: &str| stem.trim_start_matches("T-").starts_with("20") && is_alphanumeric_or_any_of(stem, "-.");
    name == "Index" || stem_before_suffix(name, ".gz").is_some_and(is_dated)
}
