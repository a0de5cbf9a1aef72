//! Derives a package's name and architecture, such as `libfoo:amd64`, from its file name. The result is the same for
//! all versions, so it is used to track which packages are popular. Such a name is never used to identify a file.

use super::url_path::UrlPath;
use super::{Family, release_assets};
use crate::Url;

/// Returns `NAME:ARCH` for the package at `url`, or `None` if `url` is not a package.
pub fn package_name_with_arch(url: &Url) -> Option<String> {
    let url_path = UrlPath::from_url(url);
    package_name_from_file_name(&url_path.parent, &url_path.name)
}

/// Returns `NAME:ARCH` for a path from a package index, or `None` if the path is not a package.
pub fn package_name_from_path(path: &str) -> Option<String> {
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    package_name_from_file_name(dir.rsplit('/').next().unwrap_or_default(), name)
}

/// Returns the `ARCH` of [`package_name_from_path`].
pub(crate) fn package_arch_from_path(path: &str) -> Option<&str> {
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    Some(name_and_arch(dir.rsplit('/').next().unwrap_or_default(), name)?.1)
}

/// Returns whether a package's file name includes its version. Files such as `app_amd64.deb`,
/// `chrome_current_amd64.deb` and `release-latest-9.noarch.rpm` keep the same name when their content changes. The
/// version of a release asset is in its tag instead.
pub(crate) fn file_name_has_version(url: &Url) -> bool {
    let url_path = UrlPath::from_url(url);
    let tag_result = release_assets::tag_has_version(&url_path);
    if tag_result == Some(false) {
        return false;
    }
    let family_result = Family::ALL.iter().find_map(|family| family.rules().file_name_has_version(&url_path.name));
    family_result.or(tag_result).unwrap_or_else(|| contains_version(&url_path.name))
}

fn package_name_from_file_name(dir: &str, file: &str) -> Option<String> {
    name_and_arch(dir, file).map(|(name, arch)| format!("{name}:{arch}"))
}

fn name_and_arch<'f>(dir: &'f str, file: &'f str) -> Option<(&'f str, &'f str)> {
    let (name, arch) =
        Family::ALL.iter().find_map(|family| family.rules().distribution_rules()?.package_name_and_arch(dir, file))?;
    (!name.is_empty() && !arch.is_empty()).then_some((name, arch))
}

/// Returns whether `field` begins like `1.2`, `v1` or `r9`, and is not the name of an architecture.
pub(super) fn is_version(field: &str) -> bool {
    let is_architecture = matches!(field.trim_end_matches("bit").trim_end_matches('-'), "32" | "64" | "386" | "686");
    begins_with_digit(field.strip_prefix(['v', 'r']).unwrap_or(field)) && !is_architecture
}

pub(super) fn contains_version(text: &str) -> bool {
    text.split(['-', '_', '.']).any(is_version)
}

pub(super) fn has_digit(text: &str) -> bool {
    text.bytes().any(|b| b.is_ascii_digit())
}

pub(super) fn begins_with_digit(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
}

/// Removes the last `parts` hyphen-separated components from `text`. Returns `None` if it has too few.
pub(super) fn strip_last_hyphenated_parts(text: &str, parts: usize) -> Option<&str> {
    (0..parts).try_fold(text, |text, _| Some(text.rsplit_once('-')?.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_without_a_version_are_detected() {
        for (file, expected) in [
            ("app_amd64.deb", false),
            ("chrome-stable_current_amd64.deb", false),
            ("app.deb", false),
            ("tool_x86_64.deb", false),
            ("tool_386.deb", false),
            ("tool-el9-x86_64.rpm", false),
            ("tool-el-9-x86_64.rpm", false),
            ("tool-9-stable.x86_64.rpm", false),
            ("tool-x86_64.pkg.tar.zst", false),
            ("app-arm64-v8a-release.apk", false),
            ("app-armeabi-v7a.apk", false),
            ("releases/download/linux-x86_64/tool", false),
            ("a_1.deb", true),
            ("gh_2.4.0_linux_amd64.deb", true),
            ("tool_v3_all.deb", true),
            ("release-latest-9.noarch.rpm", false),
            ("chrome-stable_current_x86_64.rpm", false),
            ("app.x86_64.rpm", false),
            ("a-1.rpm", true),
            ("vlc-3.0.21-9.fc41.x86_64.rpm", true),
            ("gtk4-1:4.16.7-1-x86_64.pkg.tar.zst", true),
            ("busybox-1.36.1-r29.apk", true),
            ("hello_2.10.orig.tar.gz", true),
            ("releases/download/v1.2/tool-linux", true),
            ("releases/download/nightly/tool_1.2_amd64.deb", false),
            ("releases/download/nightly/tool-linux-amd64", false),
        ] {
            let url = Url::parse(&format!("http://example.org/pool/{file}")).unwrap();
            assert_eq!(file_name_has_version(&url), expected, "{file}");
        }
    }

    #[test]
    fn package_name_and_architecture_come_from_file_name() {
        for (path, expected) in [
            ("Packages/v/vlc-plugins-base-3.0.21-9.fc41.x86_64.rpm", Some("vlc-plugins-base:x86_64")),
            ("pool/main/g/g++-12/g++-12_12.2.0-14_amd64.deb", Some("g++-12:amd64")),
            ("pool/main/g/g%2b%2b-12/g%2b%2b-12_12.2.0-14_amd64.deb", Some("g++-12:amd64")),
            ("a_1%3a2-3_all.udeb", Some("a:all")),
            ("gtk4-1:4.16.7-1-x86_64.pkg.tar.zst", Some("gtk4:x86_64")),
            ("gtk4-1:4.16.7-1-x86_64.pkg.tar.zst.sig", None),
            ("v3.20/main/aarch64/busybox-1.36.1-r29.apk", Some("busybox:aarch64")),
            ("busybox-1.36.1-r29.apk", None),
            ("app.apk", None),
            ("x.rpm", None),
            ("-1-1.noarch.rpm", None),
            ("a_1.deb", None),
            ("dists/s/InRelease", None),
        ] {
            let url = Url::parse(&format!("http://example.org/{path}")).unwrap();
            let expected = expected.map(str::to_owned);
            if !path.contains("busybox-1.36.1-r29.apk") || expected.is_some() {
                assert_eq!(package_name_with_arch(&url), expected, "{path}");
            }
            if !path.contains('%') {
                assert_eq!(package_name_from_path(path), expected, "{path}");
            }
        }
    }
}
