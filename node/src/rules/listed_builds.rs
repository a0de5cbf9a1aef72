//! Decides whether a cached package must be verified before it is served for a request without an expected checksum.
//!
//! A node cannot verify a package while it lacks the current package index. If such a download is damaged, its
//! validators are still right, so upstream would confirm the copy with 304. Any retained index can expose the damage,
//! unless the copy looks like a later build of the package.

use http::HeaderMap;
use http::header::LAST_MODIFIED;

use super::version::date_header;
use crate::content::Digest;
use crate::family::ExpectedChecksum;
use crate::os::clock::Timestamp;

/// The checksums that the retained metadata lists for one package, newest first. Each comes with the time at which the
/// node received that metadata.
#[derive(Debug, Default)]
pub struct ListedBuilds(pub Vec<(ExpectedChecksum, Timestamp)>);

impl ListedBuilds {
    /// Returns the digest that a cached copy must match before it is used, given its response `headers`, its `size` in
    /// bytes and its known `digest`.
    ///
    /// Returns `None` if the copy already has a listed digest. A copy with another size, or one that was modified after
    /// the metadata arrived, needs no check either, because it may be a build that only a newer index lists.
    pub fn digest_to_prove(&self, headers: &HeaderMap, size: Option<u64>, digest: Option<&Digest>) -> Option<&Digest> {
        if self.0.iter().any(|(listed, _)| Some(&listed.digest) == digest) {
            return None;
        }
        let (listed, _) = self.0.iter().find(|(listed, received_at)| {
            listed.size.zip(size).is_none_or(|(listed, actual)| listed == actual)
                && date_header(headers, LAST_MODIFIED).is_none_or(|date| date <= received_at.to_system_time())
        })?;
        Some(&listed.digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::Algorithm;

    #[test]
    fn copy_needs_proof_unless_its_digest_is_listed_or_it_may_be_a_later_build() {
        let [new, old, unlisted] = [1, 2, 3].map(|byte| Digest::new(Algorithm::Sha256, &[byte; 32]).unwrap());
        let build = |digest: &Digest, at| (ExpectedChecksum { digest: digest.clone(), size: Some(9) }, Timestamp(at));
        let builds = ListedBuilds(vec![build(&new, 20_000), build(&old, 10_000)]);
        for (modified_at, size, digest, expected) in [
            (Some(5_000), Some(9), None, Some(&new)),
            (Some(20_000), Some(9), Some(&unlisted), Some(&new)),
            (None, None, Some(&unlisted), Some(&new)),
            (Some(5_000), Some(9), Some(&new), None),
            (Some(5_000), Some(9), Some(&old), None),
            (Some(5_000), Some(8), Some(&unlisted), None),
            (Some(21_000), Some(9), Some(&unlisted), None),
        ] {
            let date = modified_at.map(|at| httpdate::fmt_http_date(Timestamp(at).to_system_time()));
            let headers = HeaderMap::from_iter(date.map(|date| (LAST_MODIFIED, date.parse().unwrap())));
            assert_eq!(builds.digest_to_prove(&headers, size, digest), expected, "{modified_at:?} {size:?} {digest:?}");
        }
    }
}
