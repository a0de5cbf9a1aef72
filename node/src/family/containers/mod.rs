//! Container images, as served by registries (OCI Distribution Specification). An image consists of blobs and a
//! manifest that lists them. Both are addressed by digest. A tag is a mutable name for a manifest.

use super::classify::{PathMatch, is_word};
use super::url_path::UrlPath;
use super::{Class, Distribution, FamilyRules, MagicNumber};
use crate::content::Digest;

#[derive(Debug)]
pub(super) struct Containers;

/// A parsed registry path of the form `/v2/REPOSITORY/KIND/REFERENCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegistryPath<'p> {
    pub repository: &'p str,
    pub kind: ResourceKind,
    /// A digest, or a tag in the case of a manifest.
    pub reference: &'p str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceKind {
    Manifest,
    Blob,
    /// A listing endpoint: `tags/list` or `referrers/DIGEST`.
    List,
}

impl<'p> RegistryPath<'p> {
    /// Maximum length of a manifest, in bytes. Registries apply the same limit to pushes.
    pub const MANIFEST_MAX: u64 = 4 * 1024 * 1024;

    /// Parses a path without a query string. Returns `None` if it is not a registry path.
    pub fn parse(path: &'p str) -> Option<Self> {
        let mut parts = path.strip_prefix("/v2/")?.rsplitn(3, '/');
        let (reference, kind, repository) = (parts.next()?, parts.next()?, parts.next()?);
        let kind = match kind {
            "manifests" => ResourceKind::Manifest,
            "blobs" => ResourceKind::Blob,
            "tags" | "referrers" => ResourceKind::List,
            _ => return None,
        };
        let is_named = |part: &str| is_word(part, "._-:");
        (is_named(reference) && repository.split('/').all(is_named)).then_some(Self { repository, kind, reference })
    }

    /// Returns whether content of `length` bytes is too long for this path.
    pub fn is_too_long(&self, length: u64) -> bool {
        self.kind == ResourceKind::Manifest && length > Self::MANIFEST_MAX
    }

    /// Returns whether the repository name has no namespace, like `alpine` as opposed to `library/alpine`.
    pub fn lacks_namespace(&self) -> bool {
        !self.repository.contains('/')
    }

    /// Returns the digest in the reference, unless the reference is a tag or uses a weak algorithm.
    pub fn digest(&self) -> Option<Digest> {
        Digest::parse(self.reference).filter(|digest| digest.content_key().is_some())
    }
}

impl FamilyRules for Containers {
    /// Manifests requested by tag are not cached by URL, because the `registries` module resolves the tag on each
    /// request.
    fn classify(&self, place: &UrlPath<'_>) -> PathMatch {
        place.dirs().next().filter(|first| *first == "v2" && place.parameters().next().is_none())?;
        let path = place.path();
        let content = RegistryPath::parse(&path)?;
        let class = match content.kind {
            ResourceKind::Manifest => Class::ImmutableMetadata,
            ResourceKind::Blob => Class::Package,
            ResourceKind::List => return None,
        };
        Some((class, Some(content.digest()?)))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::Url;
    use crate::family::{Family, classify};

    #[test]
    fn only_registry_paths_with_a_digest_are_immutable() {
        let sha = "0123456789abcdef".repeat(4);
        let classified = |path: &str| {
            let url = Url::parse(&format!("https://registry.example.org{}", path.replace("SHA", &sha))).unwrap();
            let classified = classify(&url);
            (classified.class, classified.family, classified.digest.map(|digest| digest.to_string()))
        };
        let named = |class| (class, Some(Family::Containers), Some(format!("sha256:{sha}")));
        assert_eq!(classified("/v2/a/manifests/sha256:SHA"), named(Class::ImmutableMetadata));
        assert_eq!(classified("/v2/library/a-b/c__d/blobs/sha256:SHA"), named(Class::Package));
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
            assert_eq!(classified(other), (Class::Other, None, None), "{other}");
        }
    }
}
