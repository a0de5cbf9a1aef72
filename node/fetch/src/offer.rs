//! Decides which of a peer's claims about a file count, before a download starts from that peer. A download that is
//! already running takes even fewer claims from further peers (`download/continuation.rs`).
//!
//! A workstation cannot verify a peer's role, and trusts no peer. Besides this module, two checks enforce that:
//! `protocol/src/cluster/dispatch.rs` and `cluster/src/queries.rs` filter messages and queries, and
//! `download/open.rs` protects each client according to the download's least trusted source, its `Provenance`.

use http::{HeaderMap, StatusCode};
use imirror_base::os::clock::Timestamp;
use imirror_cluster::source::PeerObjectInfo;
use imirror_content::family::{ContentClass, DigestOrigin, ExpectedContent};
use imirror_content::rules::copies::{CopyFacts, UpstreamResult, Verdict, judge};
use imirror_content::rules::supplier::find_supplier;
use imirror_content::rules::{CachedResponseHead, FileVersion, Provenance, cross_server};
use imirror_content::{Algorithm, Digest, KeyHash};
use imirror_store::ObjectId;

use super::FetchRequest;
use super::download::{facts_of_offer, provenance_of};

/// If it is uncertain whether a peer has the right build of a package, the package is copied and verified before the
/// client gets the first byte. This is the largest package, in bytes, for which that is done. Copying that much takes a
/// few seconds on a slow LAN.
const VERIFY_BEFORE_SERVING_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The claims that count in a peer's offer.
#[derive(Debug)]
pub struct AcceptedOffer {
    pub provenance: Provenance,
    /// The status and headers for the requested URL. There are no headers if the peer is untrusted, or has obtained the
    /// file from another server.
    pub head: CachedResponseHead,
    /// The length in bytes. See [`Provenance::has_reliable_length`].
    pub total: Option<u64>,
    /// The digest that this node expects, or else the digest that a trusted peer knows.
    pub(super) digest: Option<Digest>,
    /// The BLAKE3 hash of the peer's cached copy. It reveals damage, but not forgery, because the peer chooses it.
    pub(super) object: Option<ObjectId>,
    /// When upstream last sent or confirmed the file.
    pub confirmed_at: Timestamp,
    /// Whether the file is arriving from upstream.
    pub(super) is_arriving: bool,
    /// Whether upstream has just confirmed the file for this download.
    pub(super) is_confirmed_during_request: bool,
    /// Whether the file may be another build with the same name and length, and is verified before it is served.
    pub(super) must_verify_first: bool,
}

impl AcceptedOffer {
    /// Describes the peer's copy for `rules::copies`, assuming that the transfer will match its digest.
    pub fn facts(&self) -> CopyFacts<'_> {
        let version = FileVersion { headers: &self.head.headers, total: self.total, digest: self.digest.as_ref() };
        CopyFacts {
            version,
            confirmed_at: self.confirmed_at,
            is_arriving: self.is_arriving,
            is_confirmed_during_request: self.is_confirmed_during_request,
            is_plain_file: true,
        }
    }

    /// Records what upstream has shown about the offered copy at the time `now`.
    pub(super) fn record_revalidation(&mut self, upstream: UpstreamResult, now: Timestamp) {
        match upstream {
            UpstreamResult::Confirmed => {
                self.confirmed_at = now;
                self.is_confirmed_during_request = true;
            }
            UpstreamResult::Unconfirmed => self.is_arriving = false,
        }
    }
}

/// Why a peer's offer is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferRefusal {
    /// The peer is untrusted, and no digest could expose a forgery.
    Unverifiable,
    /// The peer has another version of the file, or finding out would take too long.
    OtherContent,
    /// The file was requested from another server, which may have chosen bytes that no digest has confirmed.
    OtherServer,
    /// The peer is untrusted, and states no size or contradicts the repository's metadata.
    WrongSize,
}

/// Checks the `offer` with which a peer has responded to a request for `peer_key`, before a download starts.
pub(super) fn check_offer(
    fetch: &FetchRequest,
    peer_key: &KeyHash,
    offer: &PeerObjectInfo,
    now: Timestamp,
) -> Result<AcceptedOffer, OfferRefusal> {
    let theirs = &offer.metadata;
    let expected = &fetch.needed.expected;
    let trusts_peer = fetch.plan.trusts_peers();
    if !trusts_peer && !fetch.plan.may_use_peers() {
        return Err(OfferRefusal::Unverifiable);
    }
    let mut copy = facts_of_offer(offer, now);
    // A response for the key of the expected digest claims that digest, which earlier releases cannot always state.
    // A listed digest that has no key of its own, such as Alpine's, is not claimed by the key of the URL.
    let is_found_by_url = expected.digest_origin() == Some(DigestOrigin::Metadata) && fetch.key == fetch.url.key_hash();
    let can_be_checked = copy.version.digest.is_some() || is_worth_verifying(expected, copy);
    if *peer_key == fetch.key && !(is_found_by_url && can_be_checked) {
        copy.version.digest = expected.digest().or(copy.version.digest);
    }
    let unproved_digest = match judge(&fetch.needed, copy) {
        Verdict::Serve(_) | Verdict::Revalidate => None,
        Verdict::Verify(digest) if is_worth_verifying(expected, copy) => Some(digest),
        Verdict::Verify(_) | Verdict::Refuse => return Err(OfferRefusal::OtherContent),
    };
    let may_share = match (offer.object, expected.digest()) {
        (Some(_), Some(digest)) => cross_server::may_share_verified_file(digest, &theirs.url, &fetch.url),
        (Some(_), None) => true,
        // A request under `/by-digest/` shares an unfinished download only with requests for the same URL.
        // Whether a client may read the unverified bytes of any other download is decided when the client opens it.
        (None, _) => *peer_key == fetch.key || *peer_key == fetch.url.key_hash(),
    };
    // Top-level metadata names its supplier, which must be the client's mirror while the file is still arriving.
    let is_from_other_mirror = copy.is_arriving
        && fetch
            .deciding_mirror()
            .zip(find_supplier(&theirs.head.headers, &fetch.sources))
            .is_some_and(|(a, b)| a != b);
    if !may_share || is_from_other_mirror {
        return Err(OfferRefusal::OtherServer);
    }
    // An invented size would make this node evict files, or announce the wrong length to its client.
    let has_listed_size = offer.total.is_some_and(|total| expected.size().is_none_or(|listed| total == listed));
    if !trusts_peer && !has_listed_size {
        return Err(OfferRefusal::WrongSize);
    }
    Ok(AcceptedOffer {
        provenance: provenance_of(offer, &fetch.url, trusts_peer),
        head: if trusts_peer {
            cross_server::head_for_url(&theirs.head, &theirs.url, &fetch.url).into_owned()
        } else {
            // The digest covers only the body.
            CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() }
        },
        total: offer.total,
        digest: unproved_digest.or(copy.version.digest).cloned(),
        object: offer.object,
        confirmed_at: copy.confirmed_at,
        is_arriving: copy.is_arriving,
        is_confirmed_during_request: false,
        must_verify_first: unproved_digest.is_some() && !copy.is_arriving,
    })
}

/// Returns whether a peer's copy is worth downloading to learn its digest. A peer that has not parsed the package index
/// has no digest for a package, or one of another algorithm.
fn is_worth_verifying(expected: &ExpectedContent, copy: CopyFacts<'_>) -> bool {
    let needs_listed_size = expected.digest().is_some_and(|digest| digest.algorithm() != Algorithm::ApkIdentity);
    expected.class == ContentClass::Package
        && (!needs_listed_size || expected.size().is_some())
        && copy.version.total.is_some_and(|total| total <= VERIFY_BEFORE_SERVING_BYTES_MAX || copy.is_arriving)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use imirror_base::os::clock::Clock;
    use imirror_cluster::description::ObjectMetadata;
    use imirror_content::Url;
    use imirror_content::family::{ExpectedChecksum, classify_url};
    use imirror_content::rules::FetchPurpose;

    use super::*;
    use crate::FetchPlanner;
    use crate::fixtures::handles_caching_in;

    #[tokio::test]
    async fn only_verifiable_claims_of_an_untrusted_peer_count() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = handles_caching_in(&dir, &Clock::manual(Timestamp(0)));
        let url = Url::parse("http://example.org/pool/p_1_all.deb").unwrap();
        let [right, wrong] = [1, 2].map(|byte| Digest::new(Algorithm::Sha256, &[byte; 32]).unwrap());
        let unlisted = classify_url(&url).expected_content();
        let listed = unlisted.clone().with_checksum(&ExpectedChecksum { digest: right.clone(), size: Some(9) });
        // An accepted offer is described by its provenance, its number of headers, and whether it is verified first.
        for (trusts_peers, expected, digest, total, result) in [
            (true, &listed, Some(&right), 9, Ok((Provenance::TrustedCopy, 1, false))),
            (true, &unlisted, None, 9, Ok((Provenance::TrustedCopy, 1, false))),
            (true, &listed, None, 9, Ok((Provenance::TrustedCopy, 1, true))),
            (true, &listed, None, 8, Err(OfferRefusal::OtherContent)),
            (true, &listed, Some(&wrong), 9, Err(OfferRefusal::OtherContent)),
            (false, &listed, Some(&right), 9, Ok((Provenance::UntrustedCopy, 0, false))),
            (false, &listed, Some(&right), 8, Err(OfferRefusal::WrongSize)),
            (false, &unlisted, Some(&right), 9, Err(OfferRefusal::Unverifiable)),
        ] {
            node.options.trusts_peers = trusts_peers;
            let fetch =
                FetchPlanner::new(&node).new_fetch(node.repos.resolve(&url), expected.clone(), FetchPurpose::Client);
            let headers = HeaderMap::from_iter([(http::header::AGE, 1.into())]);
            let head = CachedResponseHead { status: StatusCode::OK, headers };
            let metadata = ObjectMetadata { url: url.clone(), head, class: expected.class, digest: digest.cloned() };
            let object = Some(ObjectId([0; 32]));
            let confirmed_age = Duration::ZERO;
            let offer = PeerObjectInfo { metadata, total: Some(total), object, confirmed_age };
            let accepted = check_offer(&fetch, &url.key_hash(), &offer, Timestamp(0));
            assert_eq!(
                accepted.map(|it| (it.provenance, it.head.headers.len(), it.must_verify_first)),
                result,
                "{offer:?}"
            );
        }
    }
}
