//! The Arch Linux package family, used by pacman.

mod database;
mod metadata;
mod version;

use super::classify::{Installer, PathMatch, strip_ending};
use super::images::is_arch;
use super::naming::{has_digit, strip_last_parts};
use super::url_path::UrlPath;
use super::{Class, ClientTool, Distribution, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct Arch;

const CLIENTS: [ClientTool; 1] = [ClientTool {
    name: "pacman",
    title: "pacman: Arch",
    agents: &["pacman"],
    needs_keep_alive: false,
    falls_back: true,
    manual_setup: "# /etc/pacman.conf, in each repository's section, above its Server or Include line;\n\
              # packages come from here, databases from the Server as well when it is listed like this:\n\
              CacheServer = http://{node}/MIRROR-HOST/PATH/$repo/os/$arch\nServer = http://{node}/MIRROR-HOST/PATH/$repo/os/$arch\n",
}];

impl FamilyRules for Arch {
    fn classify(&self, place: &UrlPath<'_>) -> PathMatch {
        let name = place.name.strip_suffix(".sig").unwrap_or(&place.name);
        // These are the compression suffixes that makepkg can produce (makepkg.conf(5), PKGEXT and DBEXT).
        let stem = ["", ".gz", ".bz2", ".xz", ".zst", ".lrz", ".lzo", ".Z", ".lz4", ".lz"]
            .iter()
            .find_map(|kind| strip_ending(name, kind)?.strip_suffix(".tar"));
        if stem.and_then(|stem| strip_ending(stem, ".pkg")).is_some() {
            return Some((Class::Package, None));
        }
        let database = stem.unwrap_or(name);
        (strip_ending(database, ".db").or(strip_ending(database, ".files")).is_some())
            .then_some((Class::MutableMetadata, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn has_version(&self, file: &str) -> Option<bool> {
        file.contains(".pkg.tar").then(|| has_digit(file))
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution(&self) -> Option<&'static dyn Distribution> {
        Some(&Self)
    }
}

impl Distribution for Arch {
    /// Recognises the files of an installation medium built by `archiso`, which mirrors also offer unpacked.
    fn installer(&self, place: &UrlPath<'_>) -> Option<Installer> {
        let (name, dirs) = (place.name.as_ref(), place.dirs().collect::<Vec<_>>());
        let is_root = || name.starts_with("airootfs.");
        match &*dirs {
            [.., "arch", "boot"] => strip_ending(name, "-ucode.img").map(|_| Installer { list: None }),
            [.., "arch", "boot", arch] if is_arch(arch) => Some(Installer { list: None }),
            [.., "arch", arch] if is_arch(arch) && is_root() => Some(Installer { list: Some(("airootfs.sha512", 0)) }),
            _ => None,
        }
    }

    fn ignored_parameter(&self, _: &UrlPath<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `NAME-VERSION-RELEASE-ARCH.pkg.tar.zst`.
    fn package_name<'f>(&self, _: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        let (stem, compression) = file.split_once(".pkg.tar")?;
        let (rest, arch) = stem.rsplit_once('-').filter(|_| !compression.ends_with(".sig"))?;
        Some((strip_last_parts(rest, 2)?, arch))
    }

    fn url_patterns(&self) -> &'static [&'static str] {
        &[
            r"^[^?]*[^/?]\.pkg\.tar(\.(gz|bz2|xz|zst|lrz|lzo|Z|lz4|lz))?(\.sig)?(\?|$)",
            r"^[^?]*[^/?]\.(db|files)(\.tar(\.(gz|bz2|xz|zst|lrz|lzo|Z|lz4|lz))?)?(\.sig)?(\?|$)",
        ]
    }

    fn clients(&self) -> &'static [ClientTool] {
        &CLIENTS
    }
}
