use super::fixtures::{SAMPLE_URLS, sample_urls_with_classes};
use super::*;
use crate::Url;
use ContentClass::*;
use Family::*;

#[test]
fn sample_urls_get_expected_class_and_family() {
    for ((url, _), (path, class, family, digest)) in sample_urls_with_classes().into_iter().zip(SAMPLE_URLS) {
        let got = classify_url(&url);
        assert_eq!((got.class, got.family, got.digest.is_some()), (*class, *family, *digest), "{path}");
    }
}

/// These families use HTTPS, so they are not among the samples that the patterns for Squid must match.
#[test]
fn files_of_build_tools_get_expected_class_and_family() {
    for (path, class, family) in [
        // Maven.
        ("/maven2/org/lib/1.0/lib-1.0.jar", Package, Some(Maven)),
        ("/maven2/org/lib/1.0/lib-1.0.pom.sha1", Package, Some(Maven)),
        ("/maven2/org/lib/1.0/lib-1.0.module", Package, Some(Maven)),
        ("/maven2/org/lib/1.0/lib-1.0-sources.jar.asc.md5", Package, Some(Maven)),
        ("/maven2/org/lib/2.0-rc1/lib-2.0-rc1-bin.tar.gz", Package, Some(Maven)),
        ("/maven2/org/lib/maven-metadata.xml", MutableMetadata, Some(Maven)),
        ("/maven2/org/lib/1.0-SNAPSHOT/maven-metadata.xml.sha1", MutableMetadata, Some(Maven)),
        ("/maven2/org/lib/1.0-SNAPSHOT/lib-1.0-SNAPSHOT.jar", Other, None),
        ("/maven2/org/lib/1.0-SNAPSHOT/lib-1.0-20240131.120000-1.jar", Other, None),
        ("/maven2/org/lib/1.0/lib-1.0.1.jar", Other, None),
        ("/maven2/org/lib/1.0/other-1.0.jar", Other, None),
        ("/maven2/org/lib/1.0/lib-1.0.html", Other, None),
        ("/maven2/org/lib/1.0/lib-1.0.jar?token=1", Other, None),
        ("/maven2/org/lib/latest/lib-latest.jar", Other, None),
        ("/lib/1.0/lib-1.0.jar", Other, None),
        // npm.
        ("/lib/-/lib-1.0.0.tgz", Package, Some(Npm)),
        ("/npm/@lab/lib/-/lib-1.0.0-rc.1.tgz", Package, Some(Npm)),
        ("/lib", Other, None),
        ("/@lab%2flib", Other, None),
        ("/lib/-/other-1.0.0.tgz", Other, None),
        ("/lib/-/lib-latest.tgz", Other, None),
        ("/lib/-/lib-1.0.0.tgz?token=1", Other, None),
        ("/-/-1.tgz", Other, None),
        // Release assets and toolchains.
        ("/lab/tool/releases/download/v1.2/tool", Package, Some(ReleaseAssets)),
        ("/lab/tool/releases/download/nightly/tool.zip", Package, Some(ReleaseAssets)),
        ("/dist/v1.2.3/tool-v1.2.3-linux-x64.tar.xz", Package, Some(ReleaseAssets)),
        ("/ftp/3.12.1/Tool-3.12.1.tgz", Package, Some(ReleaseAssets)),
        ("/lab/tool/releases/download/v1.2/tool_1.2_amd64.deb", Package, Some(Deb)),
        ("/lab/tool/releases/download/v1.2/live-amd64.iso", Package, None),
        ("/lab/tool/releases/download/v1.2/SHA256SUMS", MutableMetadata, None),
        ("/lab/tool/releases/download/v1.2/", Other, None),
        ("/lab/tool/releases/download/v1.2/tool?token=1", Other, None),
        ("/lab/tool/releases/latest/download/tool", Other, None),
        ("/files/download/1/tool", Other, None),
        ("/dist/v1.2/tool-v1.2.3.tar.xz", Other, None),
        ("/dist/v1.2.3/tool-v1.2.3.html", Other, None),
        ("/backups/2024/home-2024.zip", Other, None),
    ] {
        let got = classify_url(&Url::parse(&format!("https://example.org{path}")).unwrap());
        assert_eq!((got.class, got.family), (class, family), "{path}");
    }
}

#[test]
fn countme_is_removed_only_from_mirror_list_cache_keys() {
    for (url, key) in [
        ("http://example.org/metalink?repo=f41&arch=x&countme=3", "http://example.org/metalink?repo=f41&arch=x"),
        ("http://example.org/mirrorlist/9/baseos?countme=1", "http://example.org/mirrorlist/9/baseos"),
        ("http://example.org/?countme=4&release=7&arch=x&repo=os", "http://example.org/?release=7&arch=x&repo=os"),
        ("http://example.org/metalink?countme=1", "http://example.org/metalink?countme=1"),
        ("http://example.org/poll?countme=1", "http://example.org/poll?countme=1"),
        ("http://example.org/a.rpm?countme=1", "http://example.org/a.rpm?countme=1"),
        ("http://example.org/a?discountme=1", "http://example.org/a?discountme=1"),
    ] {
        assert_eq!(cache_key_url(&Url::parse(url).unwrap()).as_str(), key);
    }
}

proptest::proptest! {
    #[test]
    fn arbitrary_path_never_panics(path in "\\PC{0,60}") {
        if let Ok(url) = Url::parse(&format!("http://example.org/{path}")) {
            classify_url(&url);
            cache_key_url(&url);
        }
    }
}
