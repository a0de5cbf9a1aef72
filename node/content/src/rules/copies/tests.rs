//! Tests the settings and the kinds of content that `world.rs` leaves out.

use http::HeaderMap;

use super::*;
use crate::Algorithm;
use crate::family::{ExpectedChecksum, classify_url};
use crate::rules::header_map;

const NOW: Timestamp = Timestamp(1_000_000_000);
const PACKAGE: &str = "pool/a_1_all.deb";
const RELEASE: &str = "dists/s/InRelease";
const INDEX: &str = "dists/s/main/binary-all/Packages.gz";

const FRESH: Verdict<'static> = Verdict::Serve(Permit { is_stale: false });
const STALE: Verdict<'static> = Verdict::Serve(Permit { is_stale: true });

fn needed(path: &str, directives: RequestDirectives, listed: ListedVersions, window: FreshnessWindow) -> Requirement {
    let url = Url::parse(&format!("http://example.org/{path}")).unwrap();
    let policy = FreshnessPolicy { metadata: window, package: window, keep_fresh: None };
    requirement(&url, &classify_url(&url), directives, listed, policy, NOW)
}

fn copy_of_age(headers: &HeaderMap, seconds: u64) -> CopyFacts<'_> {
    let version = FileVersion { headers, total: Some(9), digest: None };
    CopyFacts {
        version,
        confirmed_at: NOW.earlier_by(Duration::from_secs(seconds)),
        is_arriving: false,
        is_confirmed_during_request: false,
        is_plain_file: true,
    }
}

fn checksum(byte: u8) -> ExpectedChecksum {
    ExpectedChecksum { digest: Digest::new(Algorithm::Sha256, &[byte; 32]).unwrap(), size: Some(9) }
}

#[test]
fn confirmation_lasts_as_long_as_the_settings_the_request_and_upstream_allow() {
    use FreshnessWindow::{Immutable, Revalidate as Always};
    use Verdict::Revalidate;
    let plain = RequestDirectives::default();
    let only_if_cached = RequestDirectives::ONLY_IF_CACHED;
    let no_cache = RequestDirectives { revalidate: true, ..plain };
    let resuming = RequestDirectives { has_local_copy: true, ..plain };
    let minute = FreshnessWindow::For(Duration::from_secs(60));
    let bare = HeaderMap::new();
    let year = header_map(&[("cache-control", "max-age=31536000")]);
    for (path, directives, window, headers, age, verdict) in [
        (PACKAGE, plain, Always, &bare, 0, Revalidate),
        (PACKAGE, plain, Always, &year, 3599, FRESH),
        (PACKAGE, plain, Always, &year, 3600, Revalidate),
        (PACKAGE, no_cache, Always, &year, 0, Revalidate),
        (PACKAGE, resuming, Always, &year, 1, Revalidate),
        (PACKAGE, only_if_cached, Always, &bare, 9999, STALE),
        (PACKAGE, no_cache, Immutable, &bare, 9999, FRESH),
        (PACKAGE, plain, minute, &bare, 59, FRESH),
        ("pool/latest_all.deb", plain, Always, &year, 1, Revalidate),
        (RELEASE, plain, Always, &year, 1, Revalidate),
        (RELEASE, plain, minute, &bare, 59, FRESH),
        (RELEASE, plain, minute, &bare, 60, Revalidate),
        (RELEASE, no_cache, minute, &bare, 0, Revalidate),
        (RELEASE, only_if_cached, Always, &bare, 1, STALE),
        (RELEASE, RequestDirectives { revalidate: true, ..only_if_cached }, Always, &bare, 1, Revalidate),
    ] {
        let needed = needed(path, directives, ListedVersions::default(), window);
        assert_eq!(judge(&needed, copy_of_age(headers, age)), verdict, "{path} {directives:?} {window:?} {age}");
    }
}

#[test]
fn keep_fresh_covers_only_packages_with_a_version_and_overrides_no_cache() {
    use Verdict::Revalidate;
    let headers = HeaderMap::new();
    let no_cache = RequestDirectives { revalidate: true, ..Default::default() };
    let rebuilt = ListedVersions { retained: vec![(checksum(2), NOW), (checksum(1), NOW)], ..Default::default() };
    let metadata = FreshnessWindow::Revalidate;
    let keep_fresh = Some(Duration::from_secs(60));
    for (path, listed, age, verdict) in [
        ("org/lib/1.0/lib-1.0.jar", None, 59, FRESH),
        ("org/lib/1.0/lib-1.0.jar", None, 60, Revalidate),
        ("org/lib/maven-metadata.xml", None, 1, Revalidate),
        ("releases/download/v1.0/tool", None, 59, FRESH),
        ("releases/download/v1/tool", None, 1, Revalidate),
        ("releases/download/nightly/tool-amd64", None, 1, Revalidate),
        ("images/live-amd64.iso", None, 1, Revalidate),
        (PACKAGE, None, 59, FRESH),
        (PACKAGE, Some(rebuilt), 1, Revalidate),
    ] {
        for package in [FreshnessWindow::Revalidate, FreshnessWindow::Immutable] {
            let url = Url::parse(&format!("http://example.org/{path}")).unwrap();
            let listed = listed.clone().unwrap_or_default();
            let policy = FreshnessPolicy { metadata, package, keep_fresh };
            let needed = requirement(&url, &classify_url(&url), no_cache, listed, policy, NOW);
            let copy = CopyFacts {
                version: FileVersion { total: Some(8), ..copy_of_age(&headers, 0).version },
                ..copy_of_age(&headers, age)
            };
            assert_eq!(judge(&needed, copy), verdict, "{path} {age} {package:?}");
        }
    }
}

#[test]
fn new_metadata_ends_a_confirmation_unless_the_administrator_has_set_a_window() {
    let year = header_map(&[("cache-control", "max-age=31536000")]);
    let arrived = ListedVersions { arrived_at: NOW.earlier_by(Duration::from_secs(5)), ..Default::default() };
    for listed in [arrived, ListedVersions { is_being_replaced: true, ..Default::default() }] {
        for (window, directives, verdict) in [
            (FreshnessWindow::Revalidate, RequestDirectives::default(), Verdict::Revalidate),
            (FreshnessWindow::Revalidate, RequestDirectives::ONLY_IF_CACHED, Verdict::Revalidate),
            (FreshnessWindow::For(Duration::from_secs(60)), RequestDirectives::default(), FRESH),
            (FreshnessWindow::Immutable, RequestDirectives::default(), FRESH),
        ] {
            let needed = needed(PACKAGE, directives, listed.clone(), window);
            assert_eq!(judge(&needed, copy_of_age(&year, 6)), verdict, "{window:?} {directives:?}");
        }
    }
}

#[test]
fn crowd_shares_the_confirmation_of_metadata_that_has_just_begun_to_arrive() {
    let headers = HeaderMap::new();
    let no_cache = RequestDirectives { revalidate: true, ..Default::default() };
    let needed = needed(RELEASE, no_cache, ListedVersions::default(), FreshnessWindow::Revalidate);
    let verdicts = [9, 10].map(|age| judge(&needed, CopyFacts { is_arriving: true, ..copy_of_age(&headers, age) }));
    assert_eq!(verdicts, [FRESH, Verdict::Revalidate]);
}

#[test]
fn current_checksum_of_changed_content_is_certain_except_for_packages_and_siblings() {
    let retained = vec![(checksum(2), NOW), (checksum(1), NOW)];
    let listed = ListedVersions { current: Some(checksum(2)), retained, ..Default::default() };
    for (path, directives, is_certain) in [
        (PACKAGE, RequestDirectives::default(), false),
        ("images/live-amd64.iso", RequestDirectives::default(), true),
        (INDEX, RequestDirectives::default(), true),
        (INDEX, RequestDirectives::ONLY_IF_CACHED, false),
    ] {
        let needed = needed(path, directives, listed.clone(), FreshnessWindow::Revalidate);
        assert_eq!(needed.expected.checksum(), is_certain.then(|| checksum(2)).as_ref(), "{path} {directives:?}");
    }
}

#[test]
fn copy_that_is_not_a_plain_file_is_refused() {
    let headers = HeaderMap::new();
    let needed = needed(PACKAGE, RequestDirectives::default(), ListedVersions::default(), FreshnessWindow::Immutable);
    assert_eq!(judge(&needed, CopyFacts { is_plain_file: false, ..copy_of_age(&headers, 0) }), Verdict::Refuse);
}
