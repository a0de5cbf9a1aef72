//! The paths under which a registry serves manifests, blobs, and lists of tags or referrers.

use crate::digest::Digest;

/// A parsed registry path of the form `/v2/REPOSITORY/KIND/REFERENCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegistryPath<'p> {
    pub repository: &'p str,
    pub kind: ResourceKind,
    /// A digest, or a tag in the case of a manifest.
    pub reference: &'p str,
}

/// The kind of resource that a registry path addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceKind {
    Manifest,
    Blob,
    /// A listing endpoint: `tags/list` or `referrers/DIGEST`.
    List,
}

impl<'p> RegistryPath<'p> {
    /// Maximum length of a manifest, in bytes. Registries apply the same limit to pushes.
    pub const MANIFEST_BYTES_MAX: u64 = 4 * 1024 * 1024;

    /// Parses a path without a query string. Returns `None` if it is not a registry path.
    pub fn parse(path: &'p str) -> Option<Self> {
        let mut parts = path.strip_prefix("/v2/")?.rsplitn(3, '/');
        let reference = parts.next()?;
        let kind = parts.next()?;
        let repository = parts.next()?;
        let kind = match kind {
            "manifests" => ResourceKind::Manifest,
            "blobs" => ResourceKind::Blob,
            "tags" | "referrers" => ResourceKind::List,
            _ => return None,
        };
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:".contains(c);
        let is_valid_name = |part: &str| !part.is_empty() && part.chars().all(is_allowed);
        (is_valid_name(reference) && repository.split('/').all(is_valid_name)).then_some(Self {
            repository,
            kind,
            reference,
        })
    }

    /// Returns whether this path addresses a manifest and `length` exceeds the size limit for manifests.
    pub fn exceeds_manifest_size_limit(&self, length: u64) -> bool {
        self.kind == ResourceKind::Manifest && length > Self::MANIFEST_BYTES_MAX
    }

    /// Returns whether the repository name has no namespace, like `alpine` as opposed to `library/alpine`.
    pub fn lacks_namespace(&self) -> bool {
        !self.repository.contains('/')
    }

    /// Returns the digest in the reference, unless the reference is a tag or uses MD5 or SHA-1.
    pub fn digest(&self) -> Option<Digest> {
        Digest::parse(self.reference).filter(|digest| digest.is_collision_resistant())
    }
}
