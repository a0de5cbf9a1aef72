//! Decides where the bytes of a download go, before anything is evicted for them.

use std::sync::Arc;

use crate::family::ContentClass;
use crate::fault::{Cause, ErrorSource, Fault};
use crate::store::{NewObjectMetadata, PartialObject, Store};

/// Where the bytes of a download go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// The file is added to the cache.
    Cache(EvictionScope),
    /// The file is added to the cache as a replica that no client has requested. A replica is copied from one peer
    /// within the replication rate limit, and falls back to other sources only if a client starts to read it.
    Replica(EvictionScope),
    /// The readers share a file that is deleted afterwards.
    TemporaryFile,
    /// Nothing is written, and each reader streams the content from a source.
    Stream,
}

/// The cached objects that may be evicted to make space for a download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionScope {
    AnyObject,
    /// Only superseded objects and objects that another node also holds.
    Duplicates,
}

/// The facts that determine the destination of a file that comes from a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerCopyFacts {
    pub(crate) class: ContentClass,
    /// Whether no client has requested the file.
    pub(crate) is_replica: bool,
    /// Whether the file is requested often enough on this node for another copy to be worthwhile.
    pub(crate) is_worth_a_copy: bool,
    /// Whether another node keeps the file, so that this node's copy would be a duplicate.
    pub(crate) is_held_by_peer: bool,
    /// Whether this node cannot do without a file: it verifies the content before serving it, or relays the content to
    /// the other nodes of its zone.
    pub(crate) needs_file: bool,
    /// The file's share of the cache size in whole percent, if only an untrusted peer states the file's size, and
    /// otherwise zero. The peer could choose that size to evict the whole cache.
    pub(crate) claimed_percent_of_cache: u64,
}

impl Destination {
    /// Returns the destination of a file that comes from a peer.
    pub(crate) fn for_peer_copy(facts: PeerCopyFacts) -> Self {
        // Metadata is always cached, because it is small and every client requests it.
        let is_optional = facts.class == ContentClass::Package && !facts.needs_file;
        let spares_sole_copies = is_optional && facts.is_held_by_peer || facts.claimed_percent_of_cache > 0;
        let scope = if spares_sole_copies { EvictionScope::Duplicates } else { EvictionScope::AnyObject };
        match (facts.is_replica, is_optional && !facts.is_worth_a_copy) {
            (true, _) => Self::Replica(scope),
            (false, true) => Self::TemporaryFile,
            (false, false) => Self::Cache(scope),
        }
    }

    /// Returns whether the complete file is added to the cache.
    pub fn is_cache(self) -> bool {
        matches!(self, Self::Cache(_) | Self::Replica(_))
    }

    pub(super) fn is_replica(self) -> bool {
        matches!(self, Self::Replica(_))
    }

    /// Frees disk space and creates the download's file. Blocks on the disk, except for [`Self::Stream`].
    pub(super) fn create_file(self, store: &Store, metadata: NewObjectMetadata) -> Result<Arc<PartialObject>, Fault> {
        match self {
            Self::Cache(EvictionScope::AnyObject) | Self::Replica(EvictionScope::AnyObject) => {
                store.begin_download(metadata)
            }
            Self::Cache(EvictionScope::Duplicates) | Self::Replica(EvictionScope::Duplicates) => {
                store.begin_download_sparing_sole_copies(metadata)
            }
            // The readers use the open file descriptor, so the file can be unlinked now.
            Self::TemporaryFile => {
                store.begin_download_sparing_sole_copies(metadata).inspect(|partial| partial.discard())
            }
            Self::Stream => Ok(store.begin_uncached_download(metadata)),
        }
    }
}

/// Returns whether the error means that the cache could not accept the content, rather than that the source failed.
pub(crate) fn is_caching_failure(fault: &Fault) -> bool {
    fault.error_source == ErrorSource::Disk || matches!(fault.cause, Cause::TooLarge { .. })
}

#[cfg(test)]
mod tests {
    use super::Destination::{Cache, Replica, TemporaryFile};
    use super::EvictionScope::{AnyObject, Duplicates};
    use super::*;

    #[test]
    fn duplicate_of_a_peers_package_never_displaces_a_sole_copy() {
        let popular = PeerCopyFacts {
            class: ContentClass::Package,
            is_replica: false,
            is_worth_a_copy: true,
            is_held_by_peer: true,
            needs_file: false,
            claimed_percent_of_cache: 0,
        };
        let rare = PeerCopyFacts { is_worth_a_copy: false, ..popular };
        let replica = PeerCopyFacts { is_replica: true, ..popular };
        for (facts, destination) in [
            (popular, Cache(Duplicates)),
            (PeerCopyFacts { is_held_by_peer: false, ..popular }, Cache(AnyObject)),
            (rare, TemporaryFile),
            (PeerCopyFacts { needs_file: true, ..rare }, Cache(AnyObject)),
            (PeerCopyFacts { class: ContentClass::MutableMetadata, ..rare }, Cache(AnyObject)),
            (PeerCopyFacts { needs_file: true, claimed_percent_of_cache: 1, ..rare }, Cache(Duplicates)),
            (replica, Replica(Duplicates)),
            (PeerCopyFacts { is_held_by_peer: false, ..replica }, Replica(AnyObject)),
        ] {
            assert_eq!(Destination::for_peer_copy(facts), destination, "{facts:?}");
        }
    }
}
