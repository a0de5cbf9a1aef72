//! The package family of Debian and its derivatives, used by apt.

mod metadata;
mod packages;
mod relation;
mod release;
mod version;

use super::classify::{Installer, PathMatch, is_word, strip_ending};
use super::images::is_arch;
use super::naming::{begins_with_digit, has_digit};
use super::url_path::UrlPath;
use super::{Class, ClientTool, Distribution, FamilyRules, MagicNumber};
use crate::content::{Algorithm, Digest};

#[derive(Debug)]
pub(super) struct Deb;

/// The file extensions of binary packages.
const EXTENSIONS: [&str; 3] = [".deb", ".udeb", ".ddeb"];

const CLIENTS: [ClientTool; 1] = [ClientTool {
    name: "apt",
    title: "apt: Debian, Ubuntu",
    agents: &["Debian APT-", "apt"],
    needs_keep_alive: false,
    falls_back: true,
    manual_setup: "# /etc/apt/apt.conf.d/30imirror\nAcquire::http::Proxy \"http://{node}\";\n\
              # Repositories over https: write http://HTTPS///HOST/PATH instead of https://HOST/PATH in the sources.\n",
}];

impl FamilyRules for Deb {
    fn classify(&self, place: &UrlPath<'_>) -> PathMatch {
        if place.grandparent == "by-hash" {
            return by_hash_digest(&place.parent, &place.name).map(|digest| (Class::ImmutableMetadata, Some(digest)));
        }
        let package = EXTENSIONS.iter().any(|ending| strip_ending(&place.name, ending).is_some());
        if package || is_source(place) {
            return Some((Class::Package, None));
        }
        is_index(place).then_some((Class::MutableMetadata, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn has_version(&self, file: &str) -> Option<bool> {
        let parts: Vec<&str> = package_stem(file)?.split('_').collect();
        Some(parts.get(1).is_some_and(|part| begins_with_digit(part) || parts.len() > 2 && has_digit(part)))
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&EXTENSIONS, &[b"!<arch>\n"])]
    }

    fn distribution(&self) -> Option<&'static dyn Distribution> {
        Some(&Self)
    }
}

impl Distribution for Deb {
    /// Recognises Debian installer images and netboot trees, and the boot files of Ubuntu and of live systems.
    fn installer(&self, place: &UrlPath<'_>) -> Option<Installer> {
        let (name, dirs) = (place.name.as_ref(), place.dirs().collect::<Vec<_>>());
        let is_root = || strip_ending(name, ".squashfs").is_some();
        let is_kernel = || ["vmlinuz", "initrd"].iter().any(|kind| name.starts_with(kind));
        // Match paths such as `installer-amd64/current/images/…`.
        let of_installer = |three: &[&str]| {
            let arch = three[0].strip_prefix("installer-");
            arch.is_some_and(is_arch) && matches!(three[2], "images" | "legacy-images")
        };
        if let Some(at) = dirs.windows(3).position(of_installer) {
            return Some(Installer { list: Some(("SHA256SUMS", dirs.len() - at - 3)) });
        }
        let found = match &*dirs {
            [.., "casper"] => {
                is_kernel() || is_root() || matches!(name, "hwe-vmlinuz" | "hwe-initrd" | "install-sources.yaml")
            }
            [.., "live"] => is_kernel() || is_root(),
            [.., "install.amd" | "install.a64"] => is_kernel(),
            // Match paths such as `netboot/amd64/linux` and `netboot/debian-installer/amd64/pxelinux.cfg/default`.
            _ => dirs
                .windows(2)
                .any(|pair| matches!(pair[0], "netboot" | "debian-installer" | "ubuntu-installer") && is_arch(pair[1])),
        };
        found.then_some(Installer { list: None })
    }

    fn ignored_parameter(&self, _: &UrlPath<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `NAME_VERSION_ARCH.deb`.
    fn package_name<'f>(&self, _: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        let (name, rest) = package_stem(file)?.split_once('_')?;
        Some((name, rest.split_once('_')?.1))
    }

    fn url_patterns(&self) -> &'static [&'static str] {
        &[
            r"^[^?]*[^/?]\.(u?deb|ddeb)(\?|$)",
            r"^[^?]*/[^/?_]+_[0-9][^/?]*\.(dsc|diff\.gz)(\.asc)?(\?|$)",
            r"^[^?]*/[^/?_]+_[0-9][^/?]*\.(debian|orig(-[A-Za-z0-9-]+)?)\.tar\.(gz|xz|bz2|zst|lzma|lz4)(\.asc)?(\?|$)",
            r"^[^?]*/pool/[^?]*/[^/?_]+_[0-9][^/?]*\.tar\.(gz|xz|bz2|zst|lzma|lz4)(\.asc)?(\?|$)",
            r"^[^?]*/by-hash/(MD5Sum|SHA1|SHA256|SHA512)/[0-9a-f]+(\?|$)",
            r"^[^?]*/(InRelease|Release|Release\.gpg)(\?|$)",
            r"^[^?]*/(Packages|Sources)(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
            r"^[^?]*/(Packages|Sources|Contents-[^/?]+|Translation-[^/?]+)\.diff/(Index|[T2][0-9TF.-]+\.gz)(\?|$)",
            r"^[^?]*/dists/([^?]*/)?Contents-[A-Za-z0-9-]+(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
            r"^[^?]*/i18n/(Index|Translation-[A-Za-z0-9@_-]+(\.(gz|xz|bz2|zst|lzma|lz4))?)(\?|$)",
            r"^[^?]*/dep11/(Components|icons|CID-Index)-[A-Za-z0-9@-]+\.(yml|tar|json)(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
            r"^[^?]*/cnf/Commands-[A-Za-z0-9-]+(\.(gz|xz|bz2|zst|lzma|lz4))?(\?|$)",
        ]
    }

    fn clients(&self) -> &'static [ClientTool] {
        &CLIENTS
    }
}

/// Strips the package extension from a file name. Returns `None` if the file is not a binary package.
fn package_stem(file: &str) -> Option<&str> {
    EXTENSIONS.iter().find_map(|ending| file.strip_suffix(ending))
}

fn by_hash_digest(algorithm: &str, name: &str) -> Option<Digest> {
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
fn is_source(place: &UrlPath<'_>) -> bool {
    let name = place.name.strip_suffix(".asc").unwrap_or(&place.name);
    let Some((_, rest)) = name.split_once('_').filter(|(package, _)| is_word(package, "+-.")) else {
        return false;
    };
    if let Some(version) = strip_ending(rest, ".dsc").or(strip_ending(rest, ".diff.gz")) {
        return is_version(version);
    }
    let Some((stem, _)) = rest.rsplit_once(".tar.").filter(|(_, kind)| COMPRESSIONS.contains(kind)) else {
        return false;
    };
    if let Some(version) = strip_ending(stem, ".debian") {
        return is_version(version);
    }
    match stem.rsplit_once(".orig") {
        Some((version, "")) => is_version(version),
        Some((version, component)) => {
            is_version(version) && component.strip_prefix('-').is_some_and(|component| is_word(component, "-"))
        }
        None => is_version(stem) && place.dirs().any(|dir| dir == "pool"),
    }
}

/// Returns whether `text` is a version as defined in deb-version(7). File names do not include the epoch.
fn is_version(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit()) && is_word(text, ".+-~")
}

/// Recognises repository metadata. `Release` files and package indexes match in any directory, because flat
/// repositories have no fixed layout. Other metadata matches only in its standard directory.
fn is_index(place: &UrlPath<'_>) -> bool {
    let name = place.name.as_ref();
    if matches!(name, "InRelease" | "Release" | "Release.gpg") {
        return true;
    }
    if let Some(index) = place.parent.strip_suffix(".diff") {
        return is_patch(name) && (is_package_index(index) || is_contents(index) || is_translation(index));
    }
    let stem = strip_compression_suffix(name);
    is_package_index(stem)
        || match place.parent.as_ref() {
            "i18n" => name == "Index" || is_translation(stem),
            "dep11" => is_appstream(stem),
            "cnf" => stem.strip_prefix("Commands-").is_some_and(|arch| is_word(arch, "-")),
            _ => is_contents(stem) && place.dirs().any(|dir| dir == "dists"),
        }
}

const COMPRESSIONS: [&str; 6] = ["gz", "xz", "bz2", "zst", "lzma", "lz4"];

fn strip_compression_suffix(name: &str) -> &str {
    COMPRESSIONS.iter().find_map(|kind| strip_ending(name, kind)?.strip_suffix('.')).unwrap_or(name)
}

fn is_package_index(stem: &str) -> bool {
    matches!(stem, "Packages" | "Sources")
}

fn is_contents(stem: &str) -> bool {
    stem.strip_prefix("Contents-").is_some_and(|arch| is_word(arch, "-"))
}

fn is_translation(stem: &str) -> bool {
    stem.strip_prefix("Translation-").is_some_and(|language| is_word(language, "-_@"))
}

/// Recognises AppStream files such as `Components-amd64.yml`, `icons-64x64@2.tar` and `CID-Index-amd64.json`.
fn is_appstream(stem: &str) -> bool {
    let named = |first: &str, last: &str| {
        stem.strip_prefix(first).and_then(|rest| strip_ending(rest, last)).is_some_and(|message| is_word(message, "-@"))
    };
    named("Components-", ".yml") || named("icons-", ".tar") || named("CID-Index-", ".json")
}

/// Recognises pdiff files such as `Index`, `2024-01-31-2013.12.gz` and `T-2024-01-31-2013.12-F-2024-01-25-0205.10.gz`.
fn is_patch(name: &str) -> bool {
    let dated = |stem: &str| stem.trim_start_matches("T-").starts_with("20") && is_word(stem, "-.");
    name == "Index" || strip_ending(name, ".gz").is_some_and(dated)
}
