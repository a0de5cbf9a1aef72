//! Content that clients request by digest, such as machine learning models, conda packages and Go modules. The node
//! knows nothing about these ecosystems. It caches such content under `SOURCE-URL/imirror-by-digest/DIGEST`, where the
//! client names the source URL, and recognises the content only by that form of URL.

use imirror_common::by_digest::{CACHE_KEY_PATH_SEGMENT, parse_digest};

use super::classify::PathClassification;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct ByDigestRules;

impl FamilyRules for ByDigestRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        if url_path.parent != CACHE_KEY_PATH_SEGMENT || url_path.query_parameters().next().is_some() {
            return None;
        }
        Some((ContentClass::Package, Some(parse_digest(&url_path.name)?)))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, _: &str) -> Option<bool> {
        None
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}
