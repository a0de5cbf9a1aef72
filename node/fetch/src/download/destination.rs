//! Decides where the bytes of a download go, before anything is evicted for them.

use std::sync::Arc;

use imirror_base::fault::{Cause, ErrorSource, Fault};
use imirror_content::family::ContentClass;
use imirror_store::{NewObjectMetadata, PartialObject, Store, WritePurpose};

/// A peer's file that takes this percentage of the cache size, or more, must be requested twice before it may displace
/// any other file.
const LARGE_COPY_PERCENT_OF_CACHE: u64 = 10;

/// Where the bytes of a download go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// The file is added to the cache. A replica is copied from one peer within the replication rate limit, and falls
    /// back to other sources only if a client starts to read it.
    Cache(WritePurpose),
    /// The readers share a file that is deleted afterwards, unless upstream has had to supply a part of it.
    TemporaryFile,
    /// Nothing is written, and each reader streams the content from a source.
    Stream,
}

/// The facts that determine the destination of a file that comes from a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerCopyFacts {
    pub(crate) class: ContentClass,
    /// Whether another copy is worthwhile, because the file is popular on this node or has to be written anyway.
    pub(crate) is_worth_a_copy: bool,
    /// Whether this node cannot rely on the peer's copy, because it distrusts the peer or fetches for its whole zone.
    pub(crate) needs_own_copy: bool,
    /// Whether this node has already served the file without keeping a copy.
    pub(crate) is_requested_again: bool,
    /// The file's share of the cache size in whole percent, or zero if its size is unknown.
    pub(crate) percent_of_cache: u64,
    /// Whether anybody but an untrusted peer states the size. Such a peer could choose it to evict the whole cache.
    /// Without a reliable size, a file of 1 % of the cache or more is written as a duplicate.
    pub(crate) has_reliable_size: bool,
}

impl Destination {
    /// Returns the destination of a requested file that comes from a peer.
    pub(crate) fn for_peer_copy(facts: PeerCopyFacts) -> Self {
        let is_small_useful_copy = facts.is_worth_a_copy && facts.percent_of_cache < LARGE_COPY_PERCENT_OF_CACHE;
        // Metadata is always cached, because it is small and every client requests it.
        let is_needed = facts.class != ContentClass::Package
            || facts.needs_own_copy
            || facts.is_requested_again
            || is_small_useful_copy;
        if is_needed && (facts.has_reliable_size || facts.percent_of_cache == 0) {
            Self::Cache(WritePurpose::Needed)
        } else if is_needed || facts.is_worth_a_copy {
            Self::Cache(WritePurpose::Duplicate)
        } else {
            Self::TemporaryFile
        }
    }

    /// Returns whether the complete file is added to the cache.
    pub fn is_cache(self) -> bool {
        matches!(self, Self::Cache(_))
    }

    pub(super) fn is_replica(self) -> bool {
        matches!(self, Self::Cache(WritePurpose::Replica | WritePurpose::Handover))
    }

    /// Returns where the bytes go now, if `file` was created for this destination.
    pub(super) fn current(self, file: &PartialObject) -> Self {
        if self == Self::TemporaryFile && !file.is_temporary() { Self::Cache(WritePurpose::Needed) } else { self }
    }

    /// Frees disk space and creates the download's file. A duplicate that does not fit in the cache becomes a temporary
    /// file. Blocks on the disk, except for [`Self::Stream`].
    pub(super) fn create_file(
        &mut self,
        store: &Store,
        metadata: &NewObjectMetadata,
    ) -> Result<Arc<PartialObject>, Fault> {
        let begin = |purpose| store.begin_download(metadata.clone(), purpose);
        match *self {
            Self::Cache(WritePurpose::Duplicate) => begin(WritePurpose::Duplicate).or_else(|_| {
                *self = Self::TemporaryFile;
                self.create_file(store, metadata)
            }),
            Self::Cache(purpose) => begin(purpose),
            Self::TemporaryFile => begin(WritePurpose::Temporary),
            Self::Stream => Ok(store.begin_uncached_download(metadata.clone())),
        }
    }
}

/// Returns whether the error means that the cache could not accept the content, rather than that the source failed.
pub fn is_caching_failure(fault: &Fault) -> bool {
    fault.error_source == ErrorSource::Disk || matches!(fault.cause, Cause::TooLarge { .. })
}

#[cfg(test)]
mod tests {
    use super::Destination::{Cache, TemporaryFile};
    use super::WritePurpose::{Duplicate, Needed};
    use super::*;

    #[test]
    fn large_or_rare_package_of_a_peer_displaces_other_files_from_its_second_request() {
        let popular = PeerCopyFacts {
            class: ContentClass::Package,
            is_worth_a_copy: true,
            needs_own_copy: false,
            is_requested_again: false,
            percent_of_cache: 9,
            has_reliable_size: true,
        };
        let rare = PeerCopyFacts { is_worth_a_copy: false, ..popular };
        let large = PeerCopyFacts { percent_of_cache: 10, ..popular };
        let claimed = PeerCopyFacts { needs_own_copy: true, has_reliable_size: false, ..rare };
        for (facts, destination) in [
            (popular, Cache(Needed)),
            (large, Cache(Duplicate)),
            (PeerCopyFacts { is_requested_again: true, ..large }, Cache(Needed)),
            (PeerCopyFacts { is_requested_again: true, ..rare }, Cache(Needed)),
            (rare, TemporaryFile),
            (PeerCopyFacts { needs_own_copy: true, ..rare }, Cache(Needed)),
            (PeerCopyFacts { class: ContentClass::MutableMetadata, ..rare }, Cache(Needed)),
            (PeerCopyFacts { percent_of_cache: 0, ..claimed }, Cache(Needed)),
            (PeerCopyFacts { percent_of_cache: 1, is_requested_again: true, ..claimed }, Cache(Duplicate)),
        ] {
            assert_eq!(Destination::for_peer_copy(facts), destination, "{facts:?}");
        }
    }
}
