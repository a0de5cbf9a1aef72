//! OSTree repositories, which Flatpak and systems such as Silverblue use for updates. They consist of small files, most
//! of which are named after their SHA-256. The signed files that describe a repository's current state, such as
//! `summary`, are not cached, so that they always match their signatures.

use imirror_common::layout::{is_delta_part_number, is_ostree_delta_part, ostree_object_digest};

use super::classify::PathClassification;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};
use crate::Algorithm;

#[derive(Debug)]
pub(super) struct OstreeRules;

impl FamilyRules for OstreeRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        if url_path.query_parameters().next().is_some() {
            return None;
        }
        if let Some(digest) = ostree_object_digest(&[&url_path.grandparent, &url_path.parent], &url_path.name) {
            let is_file = digest.algorithm() == Algorithm::OstreeFile;
            return Some((if is_file { ContentClass::Package } else { ContentClass::ImmutableMetadata }, Some(digest)));
        }
        // Check the file name before the directories, because this code runs for every URL and the name check is
        // cheaper.
        let is_delta_part = is_delta_part_number(&url_path.name)
            && is_ostree_delta_part(&url_path.dirs().collect::<Vec<_>>(), &url_path.name);
        is_delta_part.then_some((ContentClass::Package, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    /// Returns `Some(false)` for a part of a static delta, whose file name is only a number and contains no version.
    fn file_name_has_version(&self, file: &str) -> Option<bool> {
        is_delta_part_number(file).then_some(false)
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}

/// Returns whether the `User-Agent` value belongs to libostree, which switches to its next mirror only after a request
/// has been refused, and therefore needs a quick error response when upstream is down.
pub fn is_libostree(agent: &[u8]) -> bool {
    agent.starts_with(b"libostree/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Url;
    use crate::family::{Family, classify_url};

    #[test]
    fn only_objects_and_delta_parts_are_cacheable() {
        let rest = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcd";
        let classified = |path: &str| {
            let url = Url::parse(&format!("https://example.org/repo/{}", path.replace("REST", rest))).unwrap();
            let classified = classify_url(&url);
            assert_eq!(classified.family, classified.class.is_repository_content().then_some(Family::Ostree), "{path}");
            (classified.class, classified.digest.map(|digest| digest.to_string()))
        };
        let expected_digest = |algorithm: &str| Some(format!("{algorithm}:ef{rest}"));
        assert_eq!(classified("objects/ef/REST.filez"), (ContentClass::Package, expected_digest("ostree-file")));
        for kind in ["commit", "dirtree", "dirmeta"] {
            assert_eq!(
                classified(&format!("objects/ef/REST.{kind}")),
                (ContentClass::ImmutableMetadata, expected_digest("sha256"))
            );
        }
        assert_eq!(classified("deltas/Ab/c_d-eF/12"), (ContentClass::Package, None));
        for other in [
            "summary",
            "summary.idx.sig",
            "summaries/ef/REST.gz",
            "config",
            "refs/heads/stable",
            "objects/ef/REST.commitmeta",
            "objects/ef/REST.file",
            "objects/ef/0REST.filez",
            "objects/e/fREST.filez",
            "objects/ef/REST.filez?x",
            "deltas/Ab/c_d/superblock",
            "deltas/1/2",
            "delta-indexes/Ab/cd.index",
        ] {
            assert_eq!(classified(other), (ContentClass::Other, None), "{other}");
        }
    }
}
