//! Classifies URLs by content class and package family, and extracts any digest from the file name. Each family defines
//! its URL patterns in its own module.
//!
//! The patterns are strict, and a file name that ordinary websites also use matches only in the directory where the
//! family has it. A URL mistaken for repository content would be served from the cache, ignoring the client's own
//! request headers.

use serde::{Deserialize, Serialize};

use super::place::Place;
use super::{Family, Promise, images};
use crate::content::{Digest, KeyHash, Url};
use crate::telemetry::Subject;

pub(super) type Found = Option<(Class, Option<Digest>)>;

/// A file used to install an operating system, such as a kernel, a disk image or part of a netboot tree.
pub(super) struct Installer {
    /// The name of the checksum file that covers this file, and how many directory levels higher it is.
    pub(super) list: Option<(&'static str, usize)>,
}

/// The kind of content at a URL, which determines whether it can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Class {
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

/// The information that `classify` derives from a URL alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Classified {
    pub class: Class,
    /// The package family. `None` for `Class::Other` and for images that are not specific to a family.
    pub family: Option<Family>,
    /// The expected digest, if the URL contains one.
    pub digest: Option<Digest>,
    /// Whether the file is used to install an operating system. Its name does not identify its content, and firmware
    /// and boot loaders request it without reading any metadata first.
    pub is_installer: bool,
}

/// The content that a request for a URL is expected to return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    pub class: Class,
    pub which: Which,
}

/// Selects which version of a URL's content is acceptable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Which {
    /// Only content with this checksum, which comes from the URL or from repository metadata.
    This(Promise),
    /// The current version, which only upstream can determine.
    Current,
    /// Any cached copy, because the content at this URL never changes.
    Unchanging,
}

impl Classified {
    /// Returns the expected content based on the URL alone, without consulting repository metadata.
    pub fn wanted(&self) -> Wanted {
        let which = match &self.digest {
            Some(digest) => Which::This(Promise { digest: digest.clone(), size: None }),
            None if self.is_installer || self.class == Class::MutableMetadata => Which::Current,
            None => Which::Unchanging,
        };
        Wanted { class: self.class, which }
    }

    /// Returns whether a digest in the file name may be wrong, in which case repository metadata takes precedence.
    pub fn may_be_misnamed(&self) -> bool {
        self.family.is_some_and(|family| !family.rules().has_true_digests_in_names())
    }
}

impl Wanted {
    /// Restricts the expected content to a checksum from repository metadata.
    pub fn promised(self, promise: &Promise) -> Self {
        Self { which: Which::This(promise.clone()), ..self }
    }

    /// Returns the key used to look up, fetch and share the file. It is derived from the digest if a strong one is
    /// known, and otherwise from the URL.
    pub fn key(&self, url: &Url) -> KeyHash {
        self.digest().and_then(Digest::content_key).unwrap_or_else(|| url.key_hash())
    }

    /// Returns the expected digest, if it is known.
    pub fn digest(&self) -> Option<&Digest> {
        self.promise().map(|promise| &promise.digest)
    }

    /// Returns the expected size in bytes, if repository metadata provides it.
    pub fn size(&self) -> Option<u64> {
        self.promise()?.size
    }

    /// Returns whether the content at the URL can change, so that a cached copy may need revalidation with upstream.
    pub fn may_change(&self) -> bool {
        self.class == Class::MutableMetadata || self.which == Which::Current
    }

    fn promise(&self) -> Option<&Promise> {
        match &self.which {
            Which::This(promise) => Some(promise),
            Which::Current | Which::Unchanging => None,
        }
    }
}

impl Class {
    /// Returns whether this is repository content: a package or metadata.
    pub fn is_ours(self) -> bool {
        self != Self::Other
    }
}

impl From<Class> for Subject {
    fn from(class: Class) -> Self {
        match class {
            Class::Package => Self::Package,
            Class::ImmutableMetadata => Self::ImmutableMetadata,
            Class::MutableMetadata => Self::MutableMetadata,
            Class::Other => Self::Other,
        }
    }
}

/// Determines the content class, package family and embedded digest of `url`.
pub fn classify(url: &Url) -> Classified {
    let place = Place::of(url);
    let found = match asks_about_the_file(&place) {
        true => None,
        false => Family::ALL.iter().find_map(|family| Some((*family, family.rules().classify(&place)?))),
    };
    if let Some((family, (class, digest))) = found {
        return Classified { class, family: Some(family), digest, is_installer: false };
    }
    let (class, family, is_installer) = match installer(&place) {
        Some((family, _)) => (Class::Package, family, true),
        None if images::is_list(&place) || images::is_signature(&place) => (Class::MutableMetadata, None, false),
        None => (Class::Other, None, false),
    };
    Classified { class, family, digest: None, is_installer }
}

/// Returns whether `url` is a checksum file such as `SHA256SUMS`.
pub fn lists_digests(url: &Url) -> bool {
    images::is_list(&Place::of(url))
}

/// Returns the URL of the checksum file that covers the installer file at `url`, if its installation tree has one.
pub fn digest_list(url: &Url) -> Option<Url> {
    let (name, above) = installer(&Place::of(url))?.1.list?;
    let folder = url.as_str().rsplitn(above + 2, '/').last()?;
    Url::parse(&format!("{folder}/{name}")).ok()
}

/// Recognises installer files. URLs with a query string are excluded, because they are usually specific to one client.
fn installer(place: &Place<'_>) -> Option<(Option<Family>, Installer)> {
    if place.parameters().next().is_some() || place.name.is_empty() || images::is_list(place) {
        return None;
    }
    // Try the families in reverse, so that RPM comes last. Its pattern, `boot/x86_64` anywhere in the path, also
    // matches other families' trees.
    let of_family = Family::ALL
        .iter()
        .rev()
        .find_map(|family| Some((Some(*family), family.rules().distribution()?.installs(place)?)));
    of_family.or_else(|| Some((None, images::installs(place)?)))
}

/// Detects URLs such as `a.rpm?mirrorlist`, which request information about the file from a redirector. The format of
/// the response depends on the client's request headers.
fn asks_about_the_file(place: &Place<'_>) -> bool {
    place.parameters().any(|parameter| {
        let questions =
            ["mirrorlist", "metalink", "meta4", "torrent", "magnet", "zsync", "btih", "md5", "sha1", "sha256"];
        matches!(parameter, (name, None) if questions.contains(&name))
    })
}

/// Returns the URL under which a response is cached, without parameters that do not affect the content. Upstream still
/// receives the original URL.
pub fn cache_key(url: &Url) -> Url {
    let Some(query) = url.query() else { return url.clone() };
    let place = Place::of(url);
    let Some(idle) = Family::ALL.iter().find_map(|family| family.rules().distribution()?.idle_parameter(&place)) else {
        return url.clone();
    };
    let is_idle = |part: &&str| part.split_once('=').is_some_and(|(name, _)| name == idle);
    let kept: Vec<_> = query.split('&').filter(|part| !is_idle(part)).collect();
    let question = if kept.is_empty() { "" } else { "?" };
    url.with_path_and_query(&format!("{}{question}{}", url.path(), kept.join("&"))).unwrap_or_else(|_| url.clone())
}

/// Strips `ending` from `name`. Returns `None` if `name` has a different ending or nothing would remain.
pub(super) fn before<'n>(name: &'n str, ending: &str) -> Option<&'n str> {
    name.strip_suffix(ending).filter(|stem| !stem.is_empty())
}

/// Returns whether `text` is non-empty and contains only ASCII letters, digits and the characters in `and`.
pub(super) fn is_word(text: &str, and: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || and.contains(c))
}
