//! Decides whether a peer's offer can continue a running download, whose headers, length and digest are already fixed.

use http::header::DATE;
use imirror_base::os::clock::Timestamp;
use imirror_cluster::source::PeerObjectInfo;
use imirror_content::Url;
use imirror_content::rules::copies::CopyFacts;
use imirror_content::rules::packages::is_plain_file;
use imirror_content::rules::version::{VersionOrder, date_header};
use imirror_content::rules::{FileVersion, Provenance};
use imirror_store::ObjectId;

/// Checks whether `offer` can continue a download for `url`, which has `version` and possibly the hash `object`.
/// Returns the provenance of the offered bytes.
pub(super) fn check_continuation(
    url: &Url,
    version: FileVersion<'_>,
    object: Option<ObjectId>,
    trusts_peer: bool,
    offer: &PeerObjectInfo,
) -> Option<Provenance> {
    let is_same_version = match object.zip(offer.object) {
        Some((ours, theirs)) => ours == theirs,
        None => {
            let headers = &offer.metadata.head.headers;
            let digest = offer.metadata.digest.as_ref();
            let theirs = FileVersion { headers, total: offer.total, digest };
            version.compare(theirs, false) == VersionOrder::Same && version.total == offer.total
        }
    };
    // Without a length, an untrusted peer could fill the cache with an endless body.
    (is_same_version && (trusts_peer || version.total.is_some())).then(|| provenance_of(offer, url, trusts_peer))
}

/// Describes the copy that a peer has offered at the time `now`.
pub(crate) fn facts_of_offer(offer: &PeerObjectInfo, now: Timestamp) -> CopyFacts<'_> {
    let headers = &offer.metadata.head.headers;
    let is_arriving = offer.is_arriving_from_upstream();
    // An offer does not state when a running download began, but the date of upstream's response does.
    let began_at = || date_header(headers, DATE).map_or(now, |date| Timestamp::from_system_time(date).min(now));
    CopyFacts {
        version: FileVersion { headers, total: offer.total, digest: offer.metadata.digest.as_ref() },
        confirmed_at: if is_arriving { began_at() } else { now.earlier_by(offer.confirmed_age) },
        is_arriving,
        is_confirmed_during_request: false,
        is_plain_file: is_plain_file(&offer.metadata.url, offer.metadata.class, &offer.metadata.head),
    }
}

/// Returns whether the peer has cached exactly `object`, so that any range of it can be verified as it arrives.
pub(super) fn is_copy_of(object: Option<ObjectId>, offer: &PeerObjectInfo) -> bool {
    object.is_some() && offer.object == object
}

/// Returns the provenance of the offered bytes for a download of `own_url`.
pub(crate) fn provenance_of(offer: &PeerObjectInfo, own_url: &Url, trusts_peer: bool) -> Provenance {
    match offer.object {
        Some(_) => Provenance::of_peer_copy(trusts_peer),
        None => Provenance::of_peer_download(trusts_peer, &offer.metadata.url, own_url),
    }
}
