//! The tarballs of npm registries. A package's metadata is not recognised, and therefore passes through: its format and
//! its compression depend on the client's request headers.

use super::classify::{PathClassification, stem_before_suffix};
use super::naming::begins_with_digit;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct NpmRules;

impl FamilyRules for NpmRules {
    /// Recognises `NAME/-/NAME-VERSION.tgz`. A scope comes before the first `NAME`.
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        let stem = stem_before_suffix(&url_path.name, ".tgz")?;
        let version = stem.strip_prefix(&*url_path.grandparent)?.strip_prefix('-')?;
        let is_tarball = url_path.parent == "-" && !url_path.grandparent.is_empty() && begins_with_digit(version);
        (is_tarball && !url_path.has_query()).then_some((ContentClass::Package, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, _file: &str) -> Option<bool> {
        None
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".tgz"], &[b"\x1f\x8b"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}
