//! The Arch Linux package family, used by pacman.

mod database;
mod metadata;
mod version;

use super::called::{has_digit, without_last};
use super::classify::{Found, Installer, before};
use super::images::is_arch;
use super::place::Place;
use super::{Beginning, Class, Client, Distribution, Rules};

#[derive(Debug)]
pub(super) struct Arch;

const CLIENTS: [Client; 1] = [Client {
    name: "pacman",
    title: "pacman: Arch",
    agents: &["pacman"],
    needs_keep_alive: false,
    falls_back: true,
    by_hand: "# /etc/pacman.conf, in each repository's section, above its Server or Include line;\n\
              # packages come from here, databases from the Server as well when it is listed like this:\n\
              CacheServer = http://{node}/MIRROR-HOST/PATH/$repo/os/$arch\nServer = http://{node}/MIRROR-HOST/PATH/$repo/os/$arch\n",
    script: include_str!("pacman.sh"),
    programs: &[(
        "pacman",
        concat!(include_str!("../in_front.sh"), include_str!("../write_back.sh"), include_str!("pacman_in_front.sh")),
    )],
}];

impl Rules for Arch {
    fn classify(&self, place: &Place<'_>) -> Found {
        let name = place.name.strip_suffix(".sig").unwrap_or(&place.name);
        // These are the compression suffixes that makepkg can produce (makepkg.conf(5), PKGEXT and DBEXT).
        let stem = ["", ".gz", ".bz2", ".xz", ".zst", ".lrz", ".lzo", ".Z", ".lz4", ".lz"]
            .iter()
            .find_map(|kind| before(name, kind)?.strip_suffix(".tar"));
        if stem.and_then(|stem| before(stem, ".pkg")).is_some() {
            return Some((Class::Package, None));
        }
        let database = stem.unwrap_or(name);
        (before(database, ".db").or(before(database, ".files")).is_some()).then_some((Class::MutableMetadata, None))
    }

    fn has_true_digests_in_names(&self) -> bool {
        true
    }

    fn has_version(&self, file: &str) -> Option<bool> {
        file.contains(".pkg.tar").then(|| has_digit(file))
    }

    fn beginnings(&self) -> &'static [Beginning] {
        &[]
    }

    fn distribution(&self) -> Option<&'static dyn Distribution> {
        Some(&Self)
    }
}

impl Distribution for Arch {
    /// Recognises the files of an installation medium built by `archiso`, which mirrors also offer unpacked.
    fn installs(&self, place: &Place<'_>) -> Option<Installer> {
        let (name, folders) = (place.name.as_ref(), place.folders().collect::<Vec<_>>());
        let is_root = || name.starts_with("airootfs.");
        match &*folders {
            [.., "arch", "boot"] => before(name, "-ucode.img").map(|_| Installer { list: None }),
            [.., "arch", "boot", arch] if is_arch(arch) => Some(Installer { list: None }),
            [.., "arch", arch] if is_arch(arch) && is_root() => Some(Installer { list: Some(("airootfs.sha512", 0)) }),
            _ => None,
        }
    }

    fn idle_parameter(&self, _: &Place<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `NAME-VERSION-RELEASE-ARCH.pkg.tar.zst`.
    fn called<'f>(&self, _: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        let (stem, compression) = file.split_once(".pkg.tar")?;
        let (rest, arch) = stem.rsplit_once('-').filter(|_| !compression.ends_with(".sig"))?;
        Some((without_last(rest, 2)?, arch))
    }

    fn patterns(&self) -> &'static [&'static str] {
        &[
            r"^[^?]*[^/?]\.pkg\.tar(\.(gz|bz2|xz|zst|lrz|lzo|Z|lz4|lz))?(\.sig)?(\?|$)",
            r"^[^?]*[^/?]\.(db|files)(\.tar(\.(gz|bz2|xz|zst|lrz|lzo|Z|lz4|lz))?)?(\.sig)?(\?|$)",
        ]
    }

    fn clients(&self) -> &'static [Client] {
        &CLIENTS
    }
}
