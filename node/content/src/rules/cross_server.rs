//! Limits what clients share if they request the same digest from different servers.
//!
//! Any client can name a server of its own, and that server chooses everything that the digest does not cover: the
//! headers, the compression around the content, and the bytes of a download until they are verified.

use std::borrow::Cow;

use http::HeaderMap;

use super::version::has_validators;
use super::{CachedResponseHead, Provenance};
use crate::family::{DigestOrigin, ExpectedContent, classify_url};
use crate::{Digest, Url, is_same_origin};

/// Returns the status and headers with which a file that was obtained for `obtained_for` is served or cached under
/// `requested`. The result has no headers if the two URLs name different servers.
/// A package from another mirror thus has no `Last-Modified`, and `reposync --remote-time` cannot set its date.
pub fn head_for_url<'a>(
    head: &'a CachedResponseHead,
    obtained_for: &Url,
    requested: &Url,
) -> Cow<'a, CachedResponseHead> {
    if is_same_origin(obtained_for, requested) {
        Cow::Borrowed(head)
    } else {
        Cow::Owned(CachedResponseHead { status: head.status, headers: HeaderMap::new() })
    }
}

/// Returns whether the cached `headers` show that the file's server sends no validators, so that only the length can
/// confirm a package. A file from another server has no headers at all, which says nothing about this server.
pub fn server_sends_no_validators(headers: &HeaderMap) -> bool {
    !headers.is_empty() && !has_validators(headers)
}

/// Returns whether a file that was obtained for `obtained_for` and matches `digest` can be served under `requested`. A
/// Go or OSTree digest does not cover the archive around the content, so such a file is not shared between servers.
pub fn may_share_verified_file(digest: &Digest, obtained_for: &Url, requested: &Url) -> bool {
    digest.identifies_exact_bytes() || is_same_origin(obtained_for, requested)
}

/// A running download, on this node or on a peer, whose bytes have not been verified yet.
#[derive(Debug, Clone, Copy)]
pub struct UnverifiedDownload<'a> {
    /// The URL for which this node downloads the file.
    pub url: &'a Url,
    pub provenance: &'a Provenance,
    /// The length in bytes that the download's server has announced.
    pub total: Option<u64>,
    /// Whether an earlier download of the same digest, or from the same host, has delivered wrong content.
    pub has_failed_before: bool,
}

/// Returns whether a request for `requested` may receive the bytes of `download` before they are verified.
///
/// Mirrors of one repository share a download, because each package would otherwise cross the uplink once for each
/// mirror. A client can set up such a mirror too, so the sharing ends for a digest once it has failed.
pub fn may_stream_unverified(download: UnverifiedDownload<'_>, requested: &Url, expected: &ExpectedContent) -> bool {
    let first_url = download.provenance.other_server().unwrap_or(download.url);
    let is_same_kind_of_file = || {
        let theirs = classify_url(first_url);
        let ours = classify_url(requested);
        (theirs.family, theirs.class) == (ours.family, ours.class)
    };
    download.provenance.is_cached_copy()
        || is_same_origin(first_url, requested)
        || matches!(expected.digest_origin(), Some(DigestOrigin::Metadata | DigestOrigin::Peer))
            && !download.has_failed_before
            && download.total.zip(expected.size()).is_none_or(|(announced, listed)| announced == listed)
            && is_same_kind_of_file()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Algorithm;
    use crate::family::ExpectedChecksum;

    fn url(text: &str) -> Url {
        Url::parse(&text.replace("DIGEST", &"a".repeat(64))).unwrap()
    }

    #[test]
    fn unverified_bytes_cross_servers_only_between_mirrors_of_a_listed_file() {
        const PACKAGE: &str = "http://a.example.org/pool/p_1_all.deb";
        const MIRRORED: &str = "http://b.example.org/debian/pool/p_1_all.deb";
        const LAYER: &str = "https://a.example.org/v2/app/blobs/sha256:DIGEST";
        let checksum = ExpectedChecksum { digest: Digest::new(Algorithm::Sha256, &[0xaa; 32]).unwrap(), size: Some(9) };
        for (requested, downloading, total, has_failed_before, is_allowed) in [
            (PACKAGE, PACKAGE, 9, true, true),
            (PACKAGE, MIRRORED, 9, false, true),
            (PACKAGE, MIRRORED, 9, true, false),
            (PACKAGE, MIRRORED, 8, false, false),
            (PACKAGE, "https://b.example.org/v2/app/blobs/sha256:DIGEST", 9, false, false),
            (PACKAGE, "http://b.example.org/dists/stable/main/by-hash/SHA256/DIGEST", 9, false, false),
            (LAYER, "https://a.example.org/v2/other/blobs/sha256:DIGEST", 9, false, true),
            (LAYER, "https://b.example.org/v2/app/blobs/sha256:DIGEST", 9, false, false),
        ] {
            let expected = classify_url(&url(requested)).expected_content();
            let expected = if requested == PACKAGE { expected.with_checksum(&checksum) } else { expected };
            let download = UnverifiedDownload {
                url: &url(downloading),
                provenance: &Provenance::OwnServer,
                total: Some(total),
                has_failed_before,
            };
            assert_eq!(
                may_stream_unverified(download, &url(requested), &expected),
                is_allowed,
                "{requested}: {download:?}"
            );
        }
    }

    #[test]
    fn file_from_another_server_is_not_confirmed_by_its_length() {
        let headers = crate::rules::header_map(&[("date", "Mon, 02 Jan 2023 03:04:05 GMT")]);
        let head = CachedResponseHead { status: http::StatusCode::OK, headers };
        let own = url("http://a.example.org/p");
        assert!(server_sends_no_validators(&head_for_url(&head, &own, &own).headers));
        assert!(!server_sends_no_validators(&head_for_url(&head, &url("http://b.example.org/p"), &own).headers));
    }

    #[test]
    fn archive_is_shared_between_servers_only_if_the_digest_covers_its_exact_bytes() {
        let first = url("https://a.example.org/m.zip");
        let second = url("https://b.example.org/m.zip");
        for (algorithm, is_shared) in
            [(Algorithm::Sha256, true), (Algorithm::GoModule, false), (Algorithm::OstreeFile, false)]
        {
            let digest = Digest::new(algorithm, &[1; 32]).unwrap();
            assert_eq!(may_share_verified_file(&digest, &first, &second), is_shared);
            assert!(may_share_verified_file(&digest, &first, &first));
        }
    }
}
