//! Content that clients request by digest, such as models, conda packages and Go modules. The node knows nothing about
//! these ecosystems, and recognises such content only by its cache URL. The node builds that URL by appending the
//! digest to the source URL that the client named.

use imirror_common::by_digest::{CACHE_URL_DIRECTORY, parse_digest};

use super::classify::PathClassification;
use super::url_path::UrlPath;
use super::{Class, Distribution, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct ByDigest;

impl FamilyRules for ByDigest {
    fn classify(&self, place: &UrlPath<'_>) -> PathClassification {
        if place.parent != CACHE_URL_DIRECTORY || place.parameters().next().is_some() {
            return None;
        }
        Some((Class::Package, Some(parse_digest(&place.name)?)))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn has_version(&self, _: &str) -> Option<bool> {
        None
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution(&self) -> Option<&'static dyn Distribution> {
        None
    }
}
