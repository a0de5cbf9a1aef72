//! Decides from a path whether a package is a release, which `keep_fresh` serves without revalidation. A wrong "no" costs
//! a conditional request, and a wrong "yes" hides an update, so every doubt means "no".

use super::naming::is_version;
use super::url_path::UrlPath;
use super::{
    ContentClass, Family, classify_url, file_name_has_version, npm, package_name_with_arch, release_assets,
    signed_package,
};
use crate::Url;

/// The words that mark a rolling build, or a forge's file from a branch, separated by spaces.
const MOVING_WORDS: &str = "latest current nightly nightlies daily weekly continuous rolling snapshot snapshots dev devel \
                            edge canary unstable preview head tip trunk master raw archive jobs";

/// Returns whether the path of `url` names one release of a package.
pub fn is_released(url: &Url) -> bool {
    let url_path = UrlPath::from_url(url);
    let classification = classify_url(url);
    if classification.class != ContentClass::Package || classification.is_installer {
        return false;
    }
    if let Some(tarball) = npm::NpmTarball::parse(url.path()) {
        return !has_moving_word(tarball.version);
    }
    let has_version = match (release_assets::release_tag(&url_path), classification.family) {
        // A tag such as `v1` usually follows the newest release of its series, and so does a directory such as `1.10`.
        (Some(tag), _) => count_version_numbers(tag) >= 2,
        (None, Some(Family::ReleaseAssets)) => count_version_numbers(&url_path.parent) >= 3,
        (None, Some(Family::Maven)) => is_version(&url_path.parent) && !url_path.parent.ends_with(".x"),
        (None, Some(Family::Python)) => file_name_has_version(url),
        // In a name that lacks a field, such as `tool_22.04.deb`, the number can be the distribution's.
        (None, _) => file_name_has_version(url) && has_all_name_fields(url),
    };
    has_version && !has_moving_word(&url_path.path())
}

fn has_all_name_fields(url: &Url) -> bool {
    package_name_with_arch(signed_package(url).as_ref().unwrap_or(url)).is_some()
}

fn has_moving_word(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_alphabetic());
    words.any(|word| MOVING_WORDS.split(' ').any(|moving| word.eq_ignore_ascii_case(moving)))
}

/// Returns 3 for `1.2.3` or `v1.2.3`, and 0 for any text that has more than numbers.
fn count_version_numbers(text: &str) -> usize {
    let parts = text.strip_prefix('v').unwrap_or(text).split('.');
    if parts.clone().all(|part| part.parse::<u64>().is_ok()) { parts.count() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_without_any_doubt_is_released() {
        for (path, expected) in [
            ("org/lib/1.0-jre/lib-1.0-jre.pom.sha1", true),
            ("org/lib/1.x/lib-1.x.jar", false),
            ("org/lib/1.0/lib-1.0-latest.zip", false),
            ("org/lib/1-SNAPSHOT/lib-1-SNAPSHOT.jar", false),
            ("org/lib/maven-metadata.xml", false),
            ("dev-server/-/dev-server-1.0.0.tgz", true),
            ("@lab/lib/-/@lab/lib-1.0.0.tgz", true),
            ("lib/-/lib-1.0.0-SNAPSHOT.tgz", false),
            ("a/releases/download/v1.0/tool", true),
            ("a/releases/download/v1/tool", false),
            ("a/releases/download/build-x64/tool", false),
            ("a/releases/download/stable/tool_1.4.0_amd64.deb", false),
            ("a/releases/latest/download/tool_1.4.0_amd64.deb", false),
            ("a/raw/main/tool-1.0-py3-none-any.whl", false),
            ("dist/v1.2.3/tool-v1.2.3-linux.tar.xz", true),
            ("bin/1.10/tool-1.10-linux.tar.gz", false),
            ("tool/-/archive/3.4.0/tool-3.4.0.tar.gz", false),
            ("pool/main/a_1_all.deb", true),
            ("core/a-1-1-any.pkg.tar.zst.sig", true),
            ("stable/tool_x86_64.deb", false),
            ("stable/tool_22.04.deb", false),
            ("stable/tool/arm64/tool-arm64.tar.gz", false),
            ("distributions/tool-1.2.3-bin.zip", false),
        ] {
            assert_eq!(is_released(&Url::parse(&format!("http://example.org/{path}")).unwrap()), expected, "{path}");
        }
    }
}
