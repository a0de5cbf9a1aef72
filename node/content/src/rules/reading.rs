//! Decides what a client may read from a running download, and how the client is protected from the download's sources.

use std::borrow::Cow;

use super::cross_server::{self, UnverifiedDownload};
use super::{CachedResponseHead, Provenance};
use crate::family::{ContentClass, DigestOrigin, ExpectedContent};
use crate::{Url, is_same_origin};

/// A client that is about to read a download.
#[derive(Debug, Clone, Copy)]
pub struct ReaderDescription<'a> {
    /// The URL under which the client's request is cached.
    pub url: &'a Url,
    /// The upstream URLs that the request or the node's configuration names, in order of preference.
    pub sources: &'a [Url],
    pub expected: &'a ExpectedContent,
}

/// The state of a download when a client is about to read it.
#[derive(Debug, Clone, Copy)]
pub struct DownloadFacts<'a> {
    pub unverified: UnverifiedDownload<'a>,
    pub head: &'a CachedResponseHead,
    /// The length in bytes, unless it is unknown or only an untrusted peer has stated it.
    pub trusted_total: Option<u64>,
    /// Whether the download has a digest that only one sequence of bytes matches.
    pub has_exact_digest: bool,
    /// The upstream URLs that the download tries if its source fails.
    pub mirrors: &'a [Url],
    /// The upstream URL that supplies the bytes now, or `None` if a peer does.
    pub current_mirror: Option<&'a Url>,
}

/// What a client gets from a download.
#[derive(Debug)]
pub struct ReadPermission<'a> {
    pub head: Cow<'a, CachedResponseHead>,
    /// The length in bytes that may be announced to the client.
    pub total: Option<u64>,
    pub protections: ReaderProtections,
}

/// The protections of one reader, apart from the withheld end of the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReaderProtections {
    /// Whether the client has named a mirror that the download does not count among its own. The reader leaves for
    /// that mirror if the download is silent or slow.
    pub has_other_mirror: bool,
    /// Whether the reader continues at its own mirror if the download fails, because it has not chosen the source.
    pub falls_back: bool,
    /// Whether the reader briefly waits for the file to be verified, so that it can use upstream if the file is wrong.
    pub holds_back: bool,
}

/// Returns what `reader` gets from `download`. Returns `None` if the reader must wait until the download has been
/// verified, or fetch the file separately.
pub fn permit_reading<'a>(reader: ReaderDescription<'_>, download: DownloadFacts<'a>) -> Option<ReadPermission<'a>> {
    if !cross_server::may_stream_unverified(download.unverified, reader.url, reader.expected) {
        return None;
    }
    let provenance = download.unverified.provenance;
    let total = download.trusted_total;
    let head = cross_server::head_for_url(download.head, download.unverified.url, reader.url);

    // Only a digest shows that the client's own server has the same content.
    let own_url = if download.has_exact_digest { reader.sources.first() } else { None };
    let holds_back = own_url.is_some() && should_hold_back(provenance, reader.expected);
    let has_other_mirror = own_url
        .is_some_and(|url| !is_same_origin(download.unverified.url, reader.url) || !download.mirrors.contains(url));
    let has_foreign_source = match download.current_mirror {
        Some(mirror) => !reader.sources.iter().any(|url| is_same_origin(url, mirror)),
        None => !provenance.is_cached_copy(),
    };
    let falls_back = own_url.is_some() && (has_other_mirror || has_foreign_source || holds_back);

    let protections = ReaderProtections { has_other_mirror, falls_back, holds_back };
    Some(ReadPermission { head, total, protections })
}

fn should_hold_back(provenance: &Provenance, expected: &ExpectedContent) -> bool {
    // Other packages and image layers are requested by their digest through the local proxy, which verifies them and
    // falls back by itself. It would take a delay for a failure of the node.
    provenance.is_untrusted_peer()
        && (expected.digest_origin() == Some(DigestOrigin::Metadata) || expected.class != ContentClass::Package)
}

#[cfg(test)]
mod tests {
    use super::Provenance::{OtherServer, OwnServer, TrustedCopy, UntrustedCopy};
    use super::*;
    use crate::family::{ExpectedChecksum, VersionSelector};
    use crate::rules::header_map;
    use crate::{Algorithm, Digest};

    #[test]
    fn protections_follow_from_the_reader_and_the_download() {
        let [own, other] =
            ["a", "b"].map(|host| [Url::parse(&format!("http://{host}.example.org/pool/p_1_all.deb")).unwrap()]);
        let [listed, claimed] = [DigestOrigin::Metadata, DigestOrigin::Request].map(|origin| {
            let checksum = ExpectedChecksum { digest: Digest::new(Algorithm::Sha256, &[1; 32]).unwrap(), size: None };
            ExpectedContent { class: ContentClass::Package, selector: VersionSelector::Exact(checksum, origin) }
        });
        let apt = ReaderDescription { url: &own[0], sources: &own, expected: &listed };
        let by_digest = ReaderDescription { expected: &claimed, ..apt };
        let elsewhere = ReaderDescription { url: &other[0], sources: &other, ..apt };

        let head = CachedResponseHead { status: http::StatusCode::OK, headers: header_map(&[("etag", "\"new\"")]) };
        let from_peer = |provenance| DownloadFacts {
            unverified: UnverifiedDownload { url: &own[0], provenance, total: Some(9), has_failed_before: false },
            head: &head,
            trusted_total: Some(9),
            has_exact_digest: true,
            mirrors: &own,
            current_mirror: None,
        };
        let provenances = [TrustedCopy, OwnServer, OtherServer(other[0].clone()), UntrustedCopy];
        let [copy, relayed, foreign, untrusted] = provenances.each_ref().map(from_peer);
        let upstream = DownloadFacts { current_mirror: Some(&own[0]), ..relayed };
        for (reader, download, expected) in [
            (apt, upstream, Some((false, false, false))),
            (apt, copy, Some((false, false, false))),
            (apt, relayed, Some((false, true, false))),
            (apt, DownloadFacts { has_exact_digest: false, ..relayed }, Some((false, false, false))),
            (apt, foreign, Some((false, true, false))),
            (by_digest, foreign, None),
            (elsewhere, upstream, Some((true, true, false))),
            (elsewhere, relayed, Some((true, true, false))),
            (elsewhere, copy, Some((true, true, false))),
            (apt, untrusted, Some((false, true, true))),
            (by_digest, untrusted, Some((false, false, false))),
        ] {
            let protections = permit_reading(reader, download).map(|it| it.protections);
            let found = protections.map(|it| (it.has_other_mirror, it.falls_back, it.holds_back));
            assert_eq!(found, expected, "{reader:?}, {download:?}");
        }
        assert_eq!([apt, elsewhere].map(|reader| permit_reading(reader, upstream).unwrap().head.headers.len()), [1, 0]);
    }
}
