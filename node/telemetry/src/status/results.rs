//! The JSON output of individual subcommands. The field names are a stable public interface.

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::DownloadProgress;

/// The result of `imirror lookup` for one URL.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct UrlLookupResult {
    /// The requested URL in canonical form.
    pub url: String,
    /// The cache key, if it differs from the URL.
    pub key: String,
    /// The kind of content: `package`, `immutable-metadata`, `mutable-metadata` or `other`.
    pub class: String,
    pub stored: Option<StoredObject>,
    /// The number of other nodes that have the file.
    #[serde(default)]
    pub copies_elsewhere: u64,
    /// The names of the reachable peers that have the file, best source first.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The running download of this file, if any. A new request would be served from that download.
    pub download: Option<DownloadProgress>,
    /// A description of how a request for the URL would be served now, and why.
    pub would: String,
    /// The upstream servers that would be tried, in order.
    pub sources: Vec<String>,
    /// The information about the file in repository metadata, if any repository lists it.
    #[serde(default)]
    pub said: Option<ChecksumInRepositoryMetadata>,
    /// The number of requests for this package name across the site. The count decays with a half-life of one month.
    #[serde(default)]
    pub popularity: Option<f64>,
}

/// The expected checksum of a file according to repository metadata, and the version of the metadata that lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumInRepositoryMetadata {
    /// The URL of the repository's top-level metadata file, such as `InRelease` or `repomd.xml`. It is empty if the
    /// repository no longer lists the requested file.
    pub root: String,
    /// Which version of the repository's metadata lists the file: `current` or `earlier`. The value `superseded` means
    /// that the repository has replaced the file.
    pub generation: String,
    /// The expected digest, as `ALGORITHM:HEX`.
    pub digest: Option<String>,
    /// Whether the cached file matches the digest. It is `None` if the file is not cached or no digest is listed.
    pub verified: Option<bool>,
}

/// An object in this node's cache.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredObject {
    /// The BLAKE3 hash of the content, in hexadecimal.
    pub object: String,
    pub bytes: u64,
    #[serde(with = "super::rfc3339")]
    pub stored_at: Timestamp,
    /// When the object was last revalidated with upstream.
    #[serde(with = "super::rfc3339")]
    pub confirmed_at: Timestamp,
    pub in_memory: bool,
    /// The digest that repository metadata lists for the object, as `ALGORITHM:HEX`.
    pub digest: Option<String>,
}

/// The progress of `imirror verify`, and its result once it has finished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheVerificationProgress {
    pub objects: u64,
    pub objects_total: u64,
    pub bytes: u64,
    /// The number of objects that were removed because they were corrupt or missing.
    pub dropped: u64,
    pub finished: bool,
    /// Whether the verification was aborted. The reason is in the node's log.
    pub failed: bool,
}

/// The result of `imirror purge`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeSummary {
    /// The number of objects purged, summed over all nodes.
    pub forgotten: u64,
    /// The number of objects purged on the node that received the command.
    pub here: u64,
    /// The number of nodes that had matching objects, including this node.
    pub nodes: u64,
    /// The names of the nodes that are down or did not confirm the purge within five seconds. The purge is incomplete
    /// unless this list is empty.
    pub unanswered: Vec<String>,
}

/// The progress of `imirror drain`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainProgress {
    /// The number of objects checked so far. `objects_total` is the number that were cached when the drain started.
    pub objects: u64,
    pub objects_total: u64,
    /// The number of objects that only this node had and that have been copied to a peer.
    pub handed: u64,
    /// The number of objects that only this node has and that no peer accepted.
    pub left: u64,
    /// The number of replaced or long unused objects that only this node has. They are neither copied nor part of `left`.
    #[serde(default)]
    pub skipped: u64,
    pub finished: bool,
    /// Whether the cache index could not be read, so that some objects were not checked. The reason is in the node's
    /// log.
    #[serde(default)]
    pub failed: bool,
}

impl DrainProgress {
    /// Returns whether the drain has finished and every object, except the skipped ones, is also on another node.
    pub fn is_complete(&self) -> bool {
        self.finished && self.left == 0 && !self.failed
    }
}

/// The bytes that a node has prefetched from upstream, by whether the site's clients have used them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefetchedBytes {
    /// Files that a client of any node has requested since they were prefetched.
    pub requested: u64,
    /// Files that were prefetched in the last 30 days, and that no client has requested yet.
    pub waiting: u64,
    /// Files that no client requested within 30 days.
    pub never_used: u64,
}

impl PrefetchedBytes {
    #[must_use]
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            requested: self.requested.saturating_add(other.requested),
            waiting: self.waiting.saturating_add(other.waiting),
            never_used: self.never_used.saturating_add(other.never_used),
        }
    }

    /// Describes the figures in one phrase, or returns `None` if nothing has been prefetched.
    pub fn describe(self, format_bytes: fn(u64) -> String) -> Option<String> {
        let total = self.requested.saturating_add(self.waiting).saturating_add(self.never_used);
        let percent = (u128::from(self.requested) * 100).checked_div(total.into())?;
        let [total, requested, waiting, never_used] =
            [total, self.requested, self.waiting, self.never_used].map(format_bytes);
        Some(format!(
            "{total}, of which {requested} ({percent} %) later requested, {waiting} not requested yet, {never_used} never used"
        ))
    }
}

/// A package that is selected for prefetching.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrefetchPackageStatus {
    /// The package name with its architecture, such as `vlc:amd64`.
    pub name: String,
    pub version: String,
    pub bytes: u64,
    pub url: String,
    /// Why the package is prefetched: `popular` if clients often request it, `listed` if it matches the `prepopulate`
    /// setting, or `needed` if a popular or listed package depends on it.
    pub why: String,
    /// For a popular package, how often the site's clients have requested it. Older requests count for less.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<f64>,
    /// For a needed package, the name of the package that depends on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_by: Option<String>,
    /// The download state: `present`, `waiting`, `fetching` or `failed`.
    pub state: String,
    /// The reason why the download failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The progress and result of importing local files into the cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportProgress {
    /// The number of files checked so far, out of `files_total`.
    pub files: u64,
    pub files_total: u64,
    /// The number of files that this import added to the cache.
    pub imported: u64,
    pub bytes: u64,
    /// The number of files that were already cached.
    pub known: u64,
    /// The number of files that were skipped because they are not deb, RPM or pacman packages.
    pub unknown: u64,
    /// The number of packages that were left out because the cache is full.
    pub no_space: u64,
    /// The first few files that were unreadable or did not match the repository metadata.
    pub refused: Vec<String>,
    pub refused_total: u64,
    pub finished: bool,
    /// The reason why the import could not start or was interrupted.
    pub error: Option<String>,
}
