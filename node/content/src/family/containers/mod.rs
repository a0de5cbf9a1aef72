//! Container images, as served by registries (OCI Distribution Specification). An image consists of blobs and a
//! manifest that lists them. Both are addressed by digest. A tag is a mutable name for a manifest.

use super::classify::PathClassification;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber, RegistryPath, ResourceKind};

#[derive(Debug)]
pub(super) struct ContainersRules;

impl FamilyRules for ContainersRules {
    /// Classifies the container registry paths that contain a digest. Manifests requested by tag are not cached by URL,
    /// because a tag can change: the `registries` module translates the tag into a digest on each request.
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        url_path.dirs().next().filter(|first| *first == "v2" && url_path.query_parameters().next().is_none())?;
        let path = url_path.path();
        let registry_path = RegistryPath::parse(&path)?;
        let class = match registry_path.kind {
            ResourceKind::Manifest => ContentClass::ImmutableMetadata,
            ResourceKind::Blob => ContentClass::Package,
            ResourceKind::List => return None,
        };
        Some((class, Some(registry_path.digest()?)))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Url;
    use crate::family::{Family, classify_url};

    #[test]
    fn only_registry_paths_with_a_digest_are_immutable() {
        let sha = "0123456789abcdef".repeat(4);
        let classified = |path: &str| {
            let url = Url::parse(&format!("https://registry.example.org{}", path.replace("SHA", &sha))).unwrap();
            let classified = classify_url(&url);
            (classified.class, classified.family, classified.digest.map(|digest| digest.to_string()))
        };
        let expected = |class| (class, Some(Family::Containers), Some(format!("sha256:{sha}")));
        assert_eq!(classified("/v2/a/manifests/sha256:SHA"), expected(ContentClass::ImmutableMetadata));
        assert_eq!(classified("/v2/library/a-b/c__d/blobs/sha256:SHA"), expected(ContentClass::Package));
        for other in [
            "/v2/",
            "/v2/a/manifests/latest",
            "/v2/a/tags/list",
            "/v2/a/referrers/sha256:SHA",
            "/v2/blobs/sha256:SHA",
            "/v2/a/blobs/md5:SHA",
            "/v2/a/blobs/sha256:0SHA",
            "/v2/a/blobs/sha256:SHA/",
            "/v2/a/blobs/uploads/x",
            "/v2//blobs/sha256:SHA",
            "/v2/a/blobs/sha256:SHA?x=1",
            "/x/v2/a/blobs/sha256:SHA",
        ] {
            assert_eq!(classified(other), (ContentClass::Other, None, None), "{other}");
        }
    }
}
