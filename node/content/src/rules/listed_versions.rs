//! Describes what the repository metadata on a node says about one file. `copies.rs` decides from these facts.

use http::header::LAST_MODIFIED;
use imirror_base::os::clock::Timestamp;

use super::FileVersion;
use super::version::date_header;
use crate::Url;
use crate::family::ExpectedChecksum;

/// The checksums that the retained generations of a repository list for one URL.
#[derive(Debug, Clone, Default)]
pub struct ListedVersions {
    /// For a metadata file that is part of a refresh, the checksum in the stored top-level metadata that the node serves.
    pub for_refresh: Option<ExpectedChecksum>,
    /// The checksum in the current generation, unless its index has not been parsed or its indexes disagree.
    pub current: Option<ExpectedChecksum>,
    /// Whether the current indexes disagree, so that one of them is wrong.
    pub is_disputed: bool,
    /// The checksums in all retained generations, newest first, each with the time at which its generation arrived.
    pub retained: Vec<(ExpectedChecksum, Timestamp)>,
    /// The URL of the top-level metadata that lists the file in any generation.
    pub top_level: Option<Url>,
    /// When the newest metadata of any repository that may contain the file arrived, or zero if there is none.
    pub arrived_at: Timestamp,
    /// Whether clients are receiving still newer metadata, which has not been parsed yet.
    pub is_being_replaced: bool,
    /// Whether the cached file differs from one that the client's repositories list for its path on another mirror.
    pub differs_on_other_mirror: bool,
    /// A counter that increases whenever a new lookup may have another result.
    pub change_count: u64,
}

impl ListedVersions {
    /// Returns whether the retained generations list different content for the URL.
    pub fn has_several_builds(&self) -> bool {
        self.retained.iter().any(|(checksum, _)| !checksum.agrees_with(&self.retained[0].0))
    }

    /// Returns the current checksum, or else the newest one that is retained.
    pub(super) fn newest(&self) -> Option<&ExpectedChecksum> {
        self.current.as_ref().or(self.retained.first().map(|(checksum, _)| checksum))
    }

    /// Returns the checksum that a cached copy must match before upstream's validators may confirm it.
    ///
    /// That is the current checksum if there is one. Otherwise an earlier index can still expose damage, unless the copy
    /// has a listed digest or may be a build that only a newer index lists: one with another size or a later date.
    pub(super) fn checksum_to_prove(&self, copy: FileVersion<'_>) -> Option<&ExpectedChecksum> {
        if self.current.is_some() || self.retained.iter().any(|(listed, _)| Some(&listed.digest) == copy.digest) {
            return self.current.as_ref();
        }
        let (listed, _) = self.retained.iter().find(|(listed, arrived_at)| {
            listed.exact_size().zip(copy.total).is_none_or(|(listed, actual)| listed == actual)
                && date_header(copy.headers, LAST_MODIFIED).is_none_or(|date| date <= arrived_at.to_system_time())
        })?;
        Some(listed)
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;
    use crate::{Algorithm, Digest};

    #[test]
    fn copy_needs_proof_unless_its_digest_is_listed_or_it_may_be_a_later_build() {
        let [new, old, unlisted] = [1, 2, 3].map(|byte| Digest::new(Algorithm::Sha256, &[byte; 32]).unwrap());
        let build = |digest: &Digest, at| (ExpectedChecksum { digest: digest.clone(), size: Some(9) }, Timestamp(at));
        let listed = ListedVersions { retained: vec![build(&new, 20_000), build(&old, 10_000)], ..Default::default() };
        for (modified_at, total, digest, expected) in [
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
            let proof = listed.checksum_to_prove(FileVersion { headers: &headers, total, digest });
            assert_eq!(proof.map(|it| &it.digest), expected, "{modified_at:?} {total:?} {digest:?}");
        }
    }
}
