//! Decides what a client may read from a running download, and how the client is protected from the download's sources.

use std::borrow::Cow;
use std::ops::Range;

use http::HeaderMap;

use super::cross_server::{self, UnverifiedDownload};
use super::ranges::{RequestedRanges, requested_ranges};
use super::{CachedResponseHead, Provenance};
use crate::content::{Url, is_same_origin};
use crate::family::{ContentClass, DigestOrigin, ExpectedContent};

/// A client that is about to read a download.
#[derive(Debug, Clone, Copy)]
pub struct ReaderDescription<'a> {
    /// The URL under which the client's request is cached.
    pub url: &'a Url,
    /// The upstream URLs that the request or the node's configuration names, in order of preference.
    pub sources: &'a [Url],
    pub expected: &'a ExpectedContent,
    pub selection: Selection<'a>,
}

/// The bytes that a client reads.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'a> {
    WholeFile,
    /// The bytes that a request with these headers selects.
    Request(&'a HeaderMap),
    /// The rest of a response that has already begun, which can be any part of the file.
    RestOfResponse,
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
    /// Whether the client has named a mirror that the download does not count among its own. That mirror gets a second
    /// attempt if the download is silent or slow.
    pub has_other_mirror: bool,
    /// Whether the reader continues at its own mirror if the download fails, because it has not chosen the source.
    pub falls_back: bool,
    /// Whether the reader briefly waits for the file to be verified, so that it can use upstream if the file is wrong.
    pub holds_back: bool,
    /// Set if the client reads only a part of the file.
    pub part: Option<Part>,
}

/// The part of a file from the first byte that a client's ranges select to the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    pub start: u64,
    /// The offset after the last byte.
    pub end: u64,
    /// Whether the client has requested several ranges, and may therefore need only a few of these bytes.
    pub has_gaps: bool,
    /// Whether the response may be complete without the end of the file, which is withheld until the digest matches. The
    /// client then gets no unverified bytes if an untrusted peer has supplied any, or if the file may mix two versions.
    pub may_skip_end: bool,
}

impl Part {
    fn of(ranges: RequestedRanges, total: u64) -> Option<Self> {
        match ranges {
            RequestedRanges::One(Range { start, end }) => {
                Some(Self { start, end, has_gaps: false, may_skip_end: end < total })
            }
            RequestedRanges::Several(ranges) => Some(Self {
                start: ranges.iter().map(|range| range.start).min()?,
                end: ranges.iter().map(|range| range.end).max()?,
                has_gaps: true,
                may_skip_end: true,
            }),
            RequestedRanges::Whole | RequestedRanges::Unsatisfiable => None,
        }
    }

    /// Returns whether to request this part from the client's own mirror, instead of waiting for a download that lacks
    /// `missing_bytes`. Such a request also transfers the gaps, which a direct client would not download.
    pub const fn is_worth_own_request(self, missing_bytes: u64) -> bool {
        !self.has_gaps || self.end - self.start < missing_bytes
    }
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

    let part = total.and_then(|total| match reader.selection {
        Selection::WholeFile => None,
        Selection::Request(request) => Part::of(requested_ranges(request, &head.headers, Some(total)), total),
        Selection::RestOfResponse => Some(Part { start: 0, end: total, has_gaps: false, may_skip_end: true }),
    });
    let protections = ReaderProtections { has_other_mirror, falls_back, holds_back, part };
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
    use crate::content::{Algorithm, Digest};
    use crate::family::{ExpectedChecksum, VersionSelector};
    use crate::rules::header_map;

    #[test]
    fn protections_follow_from_the_reader_and_the_download() {
        let [own, other] =
            ["a", "b"].map(|host| [Url::parse(&format!("http://{host}.example.org/pool/p_1_all.deb")).unwrap()]);
        let [listed, claimed] = [DigestOrigin::Metadata, DigestOrigin::Request].map(|origin| {
            let checksum = ExpectedChecksum { digest: Digest::new(Algorithm::Sha256, &[1; 32]).unwrap(), size: None };
            ExpectedContent { class: ContentClass::Package, selector: VersionSelector::Exact(checksum, origin) }
        });
        let no_condition = header_map(&[("range", "bytes=2-5")]);
        let old_version = header_map(&[("range", "bytes=2-5"), ("if-range", "\"old\"")]);
        let apt = ReaderDescription { url: &own[0], sources: &own, expected: &listed, selection: Selection::WholeFile };
        let by_digest = ReaderDescription { expected: &claimed, ..apt };
        let ranges = ReaderDescription { selection: Selection::Request(&no_condition), ..apt };
        let outdated_ranges = ReaderDescription { selection: Selection::Request(&old_version), ..apt };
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
            (apt, upstream, Some((false, false, false, false))),
            (apt, copy, Some((false, false, false, false))),
            (apt, relayed, Some((false, true, false, false))),
            (apt, DownloadFacts { has_exact_digest: false, ..relayed }, Some((false, false, false, false))),
            (apt, foreign, Some((false, true, false, false))),
            (by_digest, foreign, None),
            (elsewhere, upstream, Some((true, true, false, false))),
            (elsewhere, relayed, Some((true, true, false, false))),
            (elsewhere, copy, Some((true, true, false, false))),
            (apt, untrusted, Some((false, true, true, false))),
            (by_digest, untrusted, Some((false, false, false, false))),
            (ranges, untrusted, Some((false, true, true, true))),
            (ranges, upstream, Some((false, false, false, true))),
            (ranges, DownloadFacts { trusted_total: None, ..untrusted }, Some((false, true, true, false))),
            (outdated_ranges, untrusted, Some((false, true, true, false))),
        ] {
            let protections = permit_reading(reader, download).map(|it| it.protections);
            let found = protections.map(|it| (it.has_other_mirror, it.falls_back, it.holds_back, it.part.is_some()));
            assert_eq!(found, expected, "{reader:?}, {download:?}");
        }
        for (range, expected) in [
            ("bytes=2-", (2..9, false, false)),
            ("bytes=2-8", (2..9, false, false)),
            ("bytes=2-7", (2..8, false, true)),
            ("bytes=2-5,99-", (2..6, false, true)),
            ("bytes=7-,2-3", (2..9, true, true)),
        ] {
            let request = header_map(&[("range", range)]);
            let reader = ReaderDescription { selection: Selection::Request(&request), ..apt };
            let part = permit_reading(reader, upstream).unwrap().protections.part.unwrap();
            assert_eq!((part.start..part.end, part.has_gaps, part.may_skip_end), expected, "{range}");
        }
        assert_eq!([apt, elsewhere].map(|reader| permit_reading(reader, upstream).unwrap().head.headers.len()), [1, 0]);
    }

    #[test]
    fn scattered_ranges_get_their_own_request_only_if_the_download_lacks_more_bytes() {
        let one = Part::of(RequestedRanges::One(10..90), 100).unwrap();
        let scattered = Part::of(RequestedRanges::Several(vec![10..11, 89..90]), 100).unwrap();
        assert!(one.is_worth_own_request(1));
        assert_eq!([80, 81].map(|missing| scattered.is_worth_own_request(missing)), [false, true]);
    }
}
