//! Determines from a URL what kind of content it refers to (a package, metadata or other content) and to which package
//! family, such as deb or RPM, it belongs. Also extracts any digest from the file name. Each family defines its URL
//! patterns in its own module.
//!
//! The URL patterns are strict. A file name that ordinary websites also use matches only in the directory where
//! repositories keep that file. The reason is that a URL mistaken for repository content would be served from the
//! cache, ignoring the client's own request headers.

use imirror_common::by_digest::DigestRequest;
use serde::{Deserialize, Serialize};

use super::url_path::UrlPath;
use super::{ExpectedChecksum, Family, images};
use crate::rules::outcome::RequestedContentKind;
use crate::{Digest, KeyHash, Url};

pub(super) type PathClassification = Option<(ContentClass, Option<Digest>)>;

/// A file used to install an operating system, such as a kernel, a disk image or part of a netboot tree.
pub(super) struct InstallerFile {
    /// The name of the checksum file that lists this installer file, and how many directory levels higher the checksum
    /// file is.
    pub(super) checksum_file: Option<(&'static str, usize)>,
}

/// The kind of content at a URL, which determines whether it can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ContentClass {
    /// A package, or its detached signature, delta or source archive. The content at such a URL almost never changes.
    Package,
    /// Metadata whose name contains its digest (`by-hash/SHA256/…`, `repodata/<sha256>-primary.xml.gz`). It never
    /// changes.
    ImmutableMetadata,
    /// Metadata that is updated under a fixed name (`repomd.xml`, `InRelease`, `*.db`, `APKINDEX.tar.gz`, metalinks,
    /// mirror lists).
    MutableMetadata,
    /// Any content that is not part of a package repository.
    Other,
}

/// The kind of content, the package family and the digest that can be derived from a URL alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UrlClassification {
    pub class: ContentClass,
    /// The package family. `None` for content that is not part of a repository, and for files that are not specific
    /// to a package family, such as ISO and disk images.
    pub family: Option<Family>,
    /// The expected digest, if the URL contains one.
    pub digest: Option<Digest>,
    /// Whether the file is used to install an operating system. The name of such a file does not identify its content,
    /// and firmware and boot loaders request the file without reading any metadata first.
    pub is_installer: bool,
}

/// What the node knows about a requested file before it has the file: the kind of content, and which version is
/// acceptable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedContent {
    pub class: ContentClass,
    pub selector: VersionSelector,
}

/// Selects which version of a URL's content is acceptable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VersionSelector {
    /// Only content with this checksum is acceptable.
    Exact(ExpectedChecksum, DigestOrigin),
    /// Only the current version of the file is acceptable, and only upstream knows which version that is.
    Current,
    /// The name identifies the content, unless the file is rebuilt under it.
    Immutable,
}

/// Who has stated that a file has a certain digest. The content is verified against the digest in every case, but the
/// origin determines what a mismatch proves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DigestOrigin {
    /// The digest is part of the requested URL, so any client can have invented it.
    Request,
    /// A node in another zone has requested the file with this digest.
    Peer,
    /// This node has read the digest in the metadata of the repository to which the URL belongs.
    Metadata,
}

impl UrlClassification {
    /// Returns the expected content based on the URL alone, without consulting repository metadata.
    pub fn expected_content(&self) -> ExpectedContent {
        let selector = match &self.digest {
            Some(digest) => {
                VersionSelector::Exact(ExpectedChecksum { digest: digest.clone(), size: None }, DigestOrigin::Request)
            }
            None if self.is_installer || self.class == ContentClass::MutableMetadata => VersionSelector::Current,
            // The name of a file that no family recognises says nothing about its content.
            None if self.class == ContentClass::Package && self.family.is_none() => VersionSelector::Current,
            None => VersionSelector::Immutable,
        };
        ExpectedContent { class: self.class, selector }
    }

    /// Returns whether a digest in the file name may be wrong, in which case repository metadata takes precedence.
    pub(crate) fn may_have_wrong_digest_in_name(&self) -> bool {
        self.family.is_some_and(|family| !family.rules().has_reliable_digests_in_names())
    }
}

impl ExpectedContent {
    /// Returns the same expectation, except that only content with `checksum` is acceptable. The checksum comes from
    /// repository metadata.
    pub fn with_checksum(self, checksum: &ExpectedChecksum) -> Self {
        Self { selector: VersionSelector::Exact(checksum.clone(), DigestOrigin::Metadata), ..self }
    }

    /// Returns the key under which the file is looked up in the cache, and by which concurrent requests share one
    /// download. The key is derived from the file's digest if a collision-resistant digest of its exact bytes is known,
    /// and otherwise from the URL. The key of a `/by-digest/` request is always derived from both the digest and the
    /// source URL that the client named, so such requests share a download only if they name the same source URL.
    pub fn cache_lookup_key(&self, url: &Url) -> KeyHash {
        let is_shared =
            |digest: &&Digest| digest.identifies_exact_bytes() && DigestRequest::from_cache_url(url.as_str()).is_none();
        let digest = self.digest().filter(is_shared);
        digest.and_then(Digest::content_cache_key).unwrap_or_else(|| url.key_hash())
    }

    /// Returns the expected digest, if it is known.
    pub fn digest(&self) -> Option<&Digest> {
        self.checksum().map(|checksum| &checksum.digest)
    }

    /// Returns who has stated the expected digest, if one is known.
    pub fn digest_origin(&self) -> Option<DigestOrigin> {
        match self.selector {
            VersionSelector::Exact(_, origin) => Some(origin),
            VersionSelector::Current | VersionSelector::Immutable => None,
        }
    }

    /// Returns the expected size in bytes, if repository metadata provides it.
    pub fn size(&self) -> Option<u64> {
        self.checksum()?.exact_size()
    }

    /// Returns whether the content at the URL can change, so that a cached copy may need revalidation with upstream.
    pub fn may_change(&self) -> bool {
        self.class == ContentClass::MutableMetadata || self.selector == VersionSelector::Current
    }

    pub fn checksum(&self) -> Option<&ExpectedChecksum> {
        match &self.selector {
            VersionSelector::Exact(checksum, _) => Some(checksum),
            VersionSelector::Current | VersionSelector::Immutable => None,
        }
    }
}

impl ContentClass {
    /// Returns whether this is repository content: a package or metadata.
    pub fn is_repository_content(self) -> bool {
        self != Self::Other
    }
}

impl From<ContentClass> for RequestedContentKind {
    fn from(class: ContentClass) -> Self {
        match class {
            ContentClass::Package => Self::Package,
            ContentClass::ImmutableMetadata => Self::ImmutableMetadata,
            ContentClass::MutableMetadata => Self::MutableMetadata,
            ContentClass::Other => Self::Other,
        }
    }
}

/// Determines the content class, package family and embedded digest of `url`.
pub fn classify_url(url: &Url) -> UrlClassification {
    let url_path = UrlPath::from_url(url);
    let found = if is_redirector_info_query(&url_path) {
        None
    } else {
        Family::ALL.iter().find_map(|family| Some((*family, family.rules().classify(&url_path)?)))
    };
    if let Some((family, (class, digest))) = found {
        return UrlClassification { class, family: Some(family), digest, is_installer: false };
    }
    let (class, family, is_installer) = match classify_installer_file(&url_path) {
        Some((family, _)) => (ContentClass::Package, family, true),
        None if images::is_checksum_file(&url_path) || images::is_image_or_checksum_signature(&url_path) => {
            (ContentClass::MutableMetadata, None, false)
        }
        None => (ContentClass::Other, None, false),
    };
    UrlClassification { class, family, digest: None, is_installer }
}

/// Returns whether `url` is a checksum file such as `SHA256SUMS`.
pub(crate) fn is_checksum_file(url: &Url) -> bool {
    images::is_checksum_file(&UrlPath::from_url(url))
}

/// Returns the URL of the checksum file that covers the installer file at `url`, if its installation tree has one.
pub fn checksum_file_url(url: &Url) -> Option<Url> {
    let (name, levels_up) = classify_installer_file(&UrlPath::from_url(url))?.1.checksum_file?;
    let dir = url.as_str().rsplitn(levels_up + 2, '/').last()?;
    Url::parse(&format!("{dir}/{name}")).ok()
}

/// Returns whether the path is an installer file, a checksum file or a signature of either. A family whose pattern
/// accepts many file names must leave these files alone, because they change under their names and verify each other.
pub(super) fn is_installer_or_checksum_file(url_path: &UrlPath<'_>) -> bool {
    classify_installer_file(url_path).is_some()
        || images::is_checksum_file(url_path)
        || images::is_image_or_checksum_signature(url_path)
}

/// Recognises installer files. URLs with a query string are excluded, because they are usually specific to one client.
fn classify_installer_file(url_path: &UrlPath<'_>) -> Option<(Option<Family>, InstallerFile)> {
    if url_path.has_query() || url_path.name.is_empty() || images::is_checksum_file(url_path) {
        return None;
    }
    // Try the package families in reverse order, so that RPM comes last. RPM's pattern, `boot/x86_64` anywhere in the
    // path, also matches the installation trees of other families.
    let family_match = Family::ALL.iter().rev().find_map(|family| {
        Some((Some(*family), family.rules().distribution_rules()?.recognise_installer_file(url_path)?))
    });
    family_match.or_else(|| Some((None, images::classify_installer_file(url_path)?)))
}

/// Detects URLs such as `a.rpm?mirrorlist`, which request information about the file from a mirror redirector such as
/// MirrorBrain. The format of the response depends on the client's request headers.
fn is_redirector_info_query(url_path: &UrlPath<'_>) -> bool {
    url_path.query_parameters().any(|parameter| {
        let info_parameters =
            ["mirrorlist", "metalink", "meta4", "torrent", "magnet", "zsync", "btih", "md5", "sha1", "sha256"];
        matches!(parameter, (name, None) if info_parameters.contains(&name))
    })
}

/// Returns the URL under which a response is cached, without query parameters that do not affect the content. Upstream
/// still receives the original URL.
pub fn cache_key_url(url: &Url) -> Url {
    let Some(query) = url.query() else { return url.clone() };
    let url_path = UrlPath::from_url(url);
    let Some(ignored_name) = Family::ALL
        .iter()
        .find_map(|family| family.rules().distribution_rules()?.query_parameter_ignored_in_cache_key(&url_path))
    else {
        return url.clone();
    };
    let is_ignored = |part: &&str| part.split_once('=').is_some_and(|(name, _)| name == ignored_name);
    let kept: Vec<_> = query.split('&').filter(|part| !is_ignored(part)).collect();
    let separator = if kept.is_empty() { "" } else { "?" };
    url.with_path_and_query(&format!("{}{separator}{}", url.path(), kept.join("&"))).unwrap_or_else(|_| url.clone())
}

/// Strips `suffix` from `name`. Returns `None` if `name` has a different ending or nothing would remain.
pub(super) fn stem_before_suffix<'n>(name: &'n str, suffix: &str) -> Option<&'n str> {
    name.strip_suffix(suffix).filter(|stem| !stem.is_empty())
}

/// Returns whether `text` is non-empty and contains only ASCII letters, digits and the characters in `extra_chars`.
pub(super) fn is_alphanumeric_or_any_of(text: &str, extra_chars: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
}
