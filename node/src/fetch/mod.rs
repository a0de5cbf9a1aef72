//! Fetches content from a peer, or else from upstream. `miss.rs` has the stages of a fetch, and `download/` transfers
//! the bytes. Concurrent requests for the same content share one fetch and one [`Download`]. The node owns both, so one
//! client cannot slow or cancel them for another client.
//!
//! Each component has its own file, and its fields say what it may touch. `assembly.rs` connects the components.
//!
//! This module does not track which metadata version each client has. It returns a new version of top-level metadata
//! (`InRelease`, `repomd.xml`) as `SourceOutcome::NewTopLevel`, and the caller decides when to serve it.

mod assembly;
mod attempts;
mod concurrent_versions;
mod delayed_updates;
mod download;
mod first_byte;
mod for_peers;
mod handles;
mod integrity;
mod joining;
mod known_version;
mod late_peers;
mod leases;
mod mirror_client;
mod mirror_order;
mod mirror_race;
mod mirrors;
mod mismatches;
mod miss;
mod offer;
mod outcome;
mod peer_stage;
mod peers;
mod pending;
mod planner;
mod prefetch;
mod purge;
mod request;
mod response;
mod revalidation;
mod rfc9111;
mod silence;
mod start;
mod stored;
#[cfg(test)]
pub(crate) mod tests;
mod version_search;
mod zchunk;
mod zones;

pub use assembly::FetchComponents;
pub(crate) use concurrent_versions::ConcurrentVersions;
pub(crate) use delayed_updates::{DelayedUpdates, UpdateDelayReason};
pub(crate) use download::is_caching_failure;
pub use download::{
    ActiveDownloads, Destination, Download, DownloadOptions, DownloadParameters, DownloadReader, DownloadSource,
    OpenedDownload, PeerReader, PrefetchThrottle, RELAY_PIECE_BYTES, RelayFailure, Sources, WITHHELD_TAIL_BYTES,
};
pub use for_peers::ContentForPeer;
pub(crate) use for_peers::PeerSupplier;
pub use handles::{FetchOptions, NodeHandles};
pub(crate) use integrity::IntegrityChecker;
pub(crate) use joining::Fetcher;
pub(crate) use mirror_client::{MirrorClient, read_small_response};
pub(crate) use mirror_order::MirrorOrder;
pub(crate) use mismatches::{ChecksumMismatches, FileMismatch};
pub(crate) use miss::SourceFetcher;
pub(crate) use offer::AcceptedOffer;
pub(crate) use outcome::{
    BufferedResponse, FetchOutcome, MetadataSource, NewTopLevelMetadata, SharedOutcome, SourceOutcome,
};
pub(crate) use peers::PeerFetcher;
pub(crate) use pending::SharedFetchKey;
pub(crate) use planner::FetchPlanner;
pub(crate) use prefetch::{FilePrefetcher, copy_into_cache, write_and_commit};
pub(crate) use purge::Purger;
pub(crate) use request::{CachingPolicy, FetchRequest, default_request_headers};
pub(crate) use response::ResponseEvaluator;
pub(crate) use rfc9111::{Rfc9111FetchState, Rfc9111Fetcher, Rfc9111Outcome};
pub(crate) use silence::SilenceWatch;
pub(crate) use start::DownloadStarter;
pub(crate) use stored::{StoredCopies, UsableCopy, facts_of_entry, head_with_merged_etags, matches_digest};
pub(crate) use version_search::{FoundVersion, VersionFinder, VersionRank};
