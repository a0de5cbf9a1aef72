//! The Alpine Linux package family, used by apk.

mod apkindex;
mod metadata;
mod version;

use super::classify::{InstallerFile, PathClassification, is_alphanumeric_or_any_of, stem_before_suffix};
use super::images::is_architecture_name;
use super::naming::{begins_with_digit, is_version, strip_last_hyphenated_parts};
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber, PackageManagerInfo};

#[derive(Debug)]
pub(super) struct AlpineRules;

const PACKAGE_MANAGERS: [PackageManagerInfo; 1] = [PackageManagerInfo {
    name: "apk",
    title: "apk: Alpine",
    agents: &["libfetch", "apk-tools"],
    needs_keep_alive: true,
    falls_back: false,
    manual_setup: "# Run this in the shell that runs apk.\n\
              # apk uses the proxy only for the http:// lines in /etc/apk/repositories.\n\
              export http_proxy=http://{node}\n",
}];

impl FamilyRules for AlpineRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        match url_path.name.as_ref() {
            "APKINDEX.tar.gz" | "Packages.adb" | "packages.adb" => Some((ContentClass::MutableMetadata, None)),
            name => stem_before_suffix(name, ".apk").map(|_| (ContentClass::Package, None)),
        }
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, file: &str) -> Option<bool> {
        let parts: Vec<&str> = file.strip_suffix(".apk")?.split('-').collect();
        let is_release = |part: &str| part.strip_prefix('r').is_some_and(begins_with_digit);
        Some(matches!(parts[..], [.., _, version, release] if is_version(version) && is_release(release)))
    }

    /// Returns the magic bytes of Alpine's files: those of gzip, or `ADB` in the apk 3 format.
    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".apk"], &[b"\x1f\x8b", b"ADB"]), (&[".adb"], &[b"ADB"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        Some(&Self)
    }
}

impl DistributionRules for AlpineRules {
    /// Recognises netboot files such as `releases/x86_64/netboot-3.20.3/vmlinuz-lts`, and the `modloop-*` kernel module
    /// images.
    fn recognise_installer_file(&self, url_path: &UrlPath<'_>) -> Option<InstallerFile> {
        let is_tree = |window: &[&str]| {
            window[0] == "releases" && is_architecture_name(window[1]) && is_netboot_dir_name(window[2])
        };
        let is_netboot = url_path.dirs().collect::<Vec<_>>().windows(3).any(is_tree);
        let is_modules =
            url_path.name.strip_prefix("modloop-").is_some_and(|flavor| is_alphanumeric_or_any_of(flavor, "-"));
        (is_netboot || is_modules).then_some(InstallerFile { checksum_file: None })
    }

    fn query_parameter_ignored_in_cache_key(&self, _: &UrlPath<'_>) -> Option<&'static str> {
        None
    }

    /// Extracts the name and architecture from `ARCH/NAME-VERSION-rRELEASE.apk`.
    fn package_name_and_arch<'f>(&self, dir: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
        Some((strip_last_hyphenated_parts(file.strip_suffix(".apk")?, 2)?, dir))
    }

    fn squid_url_patterns(&self) -> &'static [&'static str] {
        &[r"^[^?]*[^/?]\.apk(\?|$)", r"^[^?]*/(APKINDEX\.tar\.gz|[Pp]ackages\.adb)(\?|$)"]
    }

    fn package_managers(&self) -> &'static [PackageManagerInfo] {
        &PACKAGE_MANAGERS
    }
}

fn is_netboot_dir_name(dir: &str) -> bool {
    dir == "netboot" || dir.strip_prefix("netboot-").is_some_and(|version| is_alphanumeric_or_any_of(version, "._"))
}
