//! The cache URLs of entries that the node generates itself, such as rewritten Python index pages. These URLs are never
//! requested from upstream.

use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::family::{RegistryPath, ResourceKind};

/// A cache entry that the node generates itself, and stores under a URL with an additional query string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GeneratedCacheEntryKind {
    /// The rewritten page of a Python index, for installers that accept JSON.
    JsonPage,
    /// The rewritten page of a Python index, for installers that accept only HTML.
    HtmlPage,
    /// The manifest that an image tag last resolved to.
    LastManifest,
}

impl GeneratedCacheEntryKind {
    /// Returns the kinds of cache entries that the node may have generated for `url`, such as rewritten index pages. A
    /// purge of `url` must remove them too.
    pub(super) fn possible_kinds_for_url(url: &Url) -> &'static [Self] {
        if url.query().is_some() {
            return &[];
        }
        if RegistryPath::parse(url.path()).is_some_and(|content| content.kind == ResourceKind::Manifest) {
            return &[Self::LastManifest];
        }
        if url.path().ends_with('/') { &[Self::JsonPage, Self::HtmlPage] } else { &[] }
    }

    /// Returns the URL under which this kind of generated entry is cached for `url`.
    ///
    /// # Errors
    /// Fails if the result would exceed the maximum length of a URL.
    pub(crate) fn cache_url_for(self, url: &Url) -> Result<Url, Fault> {
        let query = match self {
            Self::JsonPage => "json",
            Self::HtmlPage => "html",
            Self::LastManifest => "last",
        };
        Ok(url.with_path_and_query(&format!("{}?{query}", url.path()))?)
    }
}
