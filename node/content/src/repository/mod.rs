//! Determines which URLs on different mirrors refer to the same file, using the configuration ([`KnownRepositories`])
//! or repository metadata ([`MetadataGenerations`]). This module does not depend on HTTP or on any specific package
//! family. Mirror lists are fetched in `mirror_lists/`.

pub mod catalogue;
mod configured;
mod decompress;
mod generations;
pub(crate) mod list;
pub mod metalink;
pub mod name_index;
pub mod patching;
pub mod resolve;
pub mod root;
pub mod signature;
pub mod zchunk;

use crate::Url;
pub use crate::family::ExpectedChecksum;

pub use configured::{KnownRepositories, KnownRepository, MirrorListFetchAttempts};
pub use generations::{
    ContentId, ListedFile, MetadataGenerations, MetadataParseJob, RepositoryView, Standing, TRACKED_REPOSITORIES_MAX,
    TopLevelMetadataStatus, package_request_url, smallest_indexes_for_arch,
};

/// The cache key for a requested URL, and the upstream URLs from which its content can be fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedUrl {
    pub key: Url,
    /// The upstream URLs in order of preference. Never empty.
    pub sources: Vec<Url>,
}

/// The directory in the URLs of imported packages. RFC 2606 reserves the domain, so no repository can have these URLs.
pub const IMPORTED_PACKAGES_BASE: &str = "http://imported.invalid/pool/";
