//! Remembers the digests that Python index pages and OSTree delta indexes list. The later request for a listed file
//! contains no digest, but the local proxy needs one to verify the node's response.

use std::borrow::Cow;

use imirror_common::digest::{Algorithm, Digest};
use imirror_common::url::{KeyHash, Url};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;

use super::recent::RecentMap;

/// The number of digests that are remembered at least. Twice as many, the maximum, take about 13 MiB.
const REMEMBERED_DIGESTS_MIN: usize = if cfg!(test) { 100 } else { 100_000 };

/// The SHA-256 of a file, or `None` if index pages have listed the file without a digest or with conflicting digests.
type ListedDigest = Option<[u8; 32]>;

/// The SHA-256 digests, by URL, from the index pages and other repository metadata that the local proxy has served most
/// recently.
#[derive(Default)]
pub(super) struct KnownDigests(Mutex<RecentMap<ListedDigest, REMEMBERED_DIGESTS_MIN>>);

impl KnownDigests {
    /// Records that metadata lists `url` with this SHA-256 digest, or without one.
    ///
    /// Any local user can make the proxy load an index page that lists false digests for another server's files. If two
    /// pages list different digests for a URL, neither digest is trusted, and the file bypasses the cache.
    pub(super) fn record(&self, url: &Url, sha256: Option<&Digest>) {
        let key = lookup_key_for_url(url);
        let listed = sha256.and_then(|digest| digest.bytes().try_into().ok());
        let mut digests = self.0.lock();
        let is_consistent = digests.get(key).is_none_or(|known| known == listed);
        digests.insert(key, if is_consistent { listed } else { None });
    }

    pub(super) fn get(&self, url: &Url) -> Option<Digest> {
        Digest::new(Algorithm::Sha256, &self.0.lock().get(lookup_key_for_url(url))??)
    }
}

/// Returns the lookup key for `url`. The key ignores percent-encoding, because pip encodes a link in its own way before
/// it requests the file.
fn lookup_key_for_url(url: &Url) -> KeyHash {
    KeyHash::of(&Cow::<[u8]>::from(percent_decode_str(url.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered_url(number: usize) -> Url {
        Url::parse(&format!("https://example.org/{number}")).unwrap()
    }

    #[test]
    fn url_listed_with_conflicting_digests_has_no_known_digest() {
        let digests = KnownDigests::default();
        let [one, other] = [1, 2].map(|n| Digest::new(Algorithm::Sha256, &[n; 32]));
        for (listed, known) in [(&one, &one), (&one, &one), (&other, &None), (&other, &None)] {
            digests.record(&numbered_url(0), listed.as_ref());
            assert_eq!(digests.get(&numbered_url(0)), *known);
        }
    }

    #[test]
    fn digest_is_found_under_another_encoding_of_its_url() {
        let digests = KnownDigests::default();
        let digest = Digest::new(Algorithm::Sha256, &[1; 32]);
        digests.record(&Url::parse("https://example.org/a-1+cpu.whl").unwrap(), digest.as_ref());
        assert_eq!(digests.get(&Url::parse("https://example.org/a-1%2Bcpu.whl").unwrap()), digest);
    }

    #[test]
    fn oldest_digests_are_evicted() {
        let digests = KnownDigests::default();
        let digest = Digest::new(Algorithm::Sha256, &[1; 32]);
        (0..=2 * REMEMBERED_DIGESTS_MIN).for_each(|number| digests.record(&numbered_url(number), digest.as_ref()));
        assert_eq!([0, REMEMBERED_DIGESTS_MIN].map(|number| digests.get(&numbered_url(number))), [None, digest]);
    }
}
