//! The Alpine Linux package family, used by apk.

mod apkindex;
mod metadata;
mod version;

use super::classify::{InstallerFile, PathClassification, is_alphanumeric_with, stem_before_suffix};
use super::images::is_architecture_name;
use super::naming::{has_digit, strip_last_hyphenated_parts};
use super::url_path::UrlPath;
use super::{Class, ClientTool, Distribution, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct Alpine;

const PACKAGE_MANAGERS: [ClientTool; 1] = [ClientTool {
    name: "apk",
    title: "apk: Alpine",
    agents: &["libfetch", "apk-tools"],
    needs_keep_alive: true,
    falls_back: false,
    manual_setup: "# in the shell that runs apk; it uses a proxy only for lines with http: in /etc/apk/repositories\n\
              export http_proxy=http://{node}\n",
}];

impl FamilyRules for Alpine {
    fn classify(&self, place: &UrlPath<'_>) -> PathClassification {
        match place.name.as_ref() {
            "APKINDEX.tar.gz" | "Packages.adb" | "packages.adb" => Some((Class::MutableMetadata, None)),
            name => stem_before_suffix(name, ".apk").map(|_| (Class::Package, None)),
        }
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn has_version(&self, file: &str) -> Option<bool> {
        file.ends_with(".apk").then(|| has_digit(file))
    }

    /// Returns the magic bytes of Alpine's files: those of gzip, or `ADB` in the apk 3 format.
    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".apk"], &[b"\x1f\x8b", b"ADB"]), (&[".adb"], &[b"ADB"])]
    }

    fn distribution(&self) -> Option<&'static dyn Distribution> {
        Some(&Self)
    }
}

impl Distribution for Alpine {
    /// Recognises netboot files such as `releases/x86_64/netboot-3.20.3/vmlinuz-lts`, and the `modloop-*` kernel module
    /// images.
    fn installer(&self, place: &UrlPath<'_>) -> Option<InstallerFile> {
        let is_tree = |three: &[&str]| three[0] == "releases" && is_architecture_name(three[1]) && is_netboot(three[2]);
        let is_netboot = place.dirs().collect::<Vec<_>>().windows(3).any(is_tree);
        let is_modules = place.name.strip_prefix("modloop-").is_some_and(|flavor| is_alphanumeric_with(flavor, "-"));
        (is_netboot || is_modules).then_some(InstallerFile { list: None })
    }

    fn query_parameter_ignored_in_cache_key(&self, _: &UrlPath<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `ARCH/NAME-VERSION-rRELEASE.apk`.
    fn package_name<'f>(&self, dir: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        Some((strip_last_hyphenated_parts(file.strip_suffix(".apk")?, 2)?, dir))
    }

    fn url_patterns(&self) -> &'static [&'static str] {
        &[r"^[^?]*[^/?]\.apk(\?|$)", r"^[^?]*/(APKINDEX\.tar\.gz|[Pp]ackages\.adb)(\?|$)"]
    }

    fn clients(&self) -> &'static [ClientTool] {
        &PACKAGE_MANAGERS
    }
}

fn is_netboot(dir: &str) -> bool {
    dir == "netboot" || dir.strip_prefix("netboot-").is_some_and(|version| is_alphanumeric_with(version, "._"))
}
