//! Fetches content from a peer, or else from upstream. `miss/` has the stages of a fetch, and `download/` transfers
//! the bytes. Concurrent requests for the same content share one fetch and one [`Download`]. The node owns both, so one
//! client cannot slow or cancel them for another client.
//!
//! A *fetch* is the search for a peer or mirror that has a file. It ends with a response, which may start a download.
//!
//! This crate returns a new version of top-level metadata (`InRelease`, `repomd.xml`) as `SourceOutcome::NewTopLevel`,
//! and the caller decides when to serve it.
//!
//! # The sharing rule
//!
//! Clients share a download, but not its faults.
//!
//! 1. With a digest, all requests for a file share one fetch. Without one, only requests for the same mirror do
//!    (`joining.rs`). A hook's request for metadata shares only a download of the version that it was offered.
//! 2. A request waits for its own mirror as long as its client does. Everything else, such as a peer or an index, has
//!    one deadline (`protocol/src/download/timeouts.rs`). Digests and keyrings are never skipped.
//! 3. Each further request to a mirror stands for one that a client would have sent
//!    (`protocol/src/download/attempts.rs`). A fault may cost as many bytes as the clients would have downloaded
//!    directly, plus one copy.
//!
//! # Components
//!
//! Each component has its own file, and can use only the state and the earlier components in its fields.
//!
//! | subject | components |
//! |---|---|
//! | the required content and the plan | `FetchPlanner` |
//! | cached files | `StoredCopies` finds them, `IntegrityChecker` examines them, and `Purger` removes them unless `PreparedCopies` keeps them |
//! | the order of mirrors, and their timeouts | `MirrorOrder`, `SilenceWatch` |
//! | starting a download | `DownloadStarter`; `ConcurrentVersions` if another mirror is already sending the file |
//! | requests to other nodes | `PeerFetcher`; `ZoneFetcher` for another node's uplink |
//! | requests to mirrors | `KnownVersionFetcher` and `ZchunkFetcher` for `MirrorClient`; `ResponseEvaluator` judges |
//! | searches among mirrors | `MirrorFetcher` for a file, `Revalidator` for a copy that is not stored |
//! | the stages | `SourceFetcher` runs `PeerStageRunner`, and then `MirrorFetcher` |
//! | sharing a fetch | `AttemptStarter`, `Fetcher` |
//! | other callers | `PeerSupplier`, `FilePrefetcher`, `Rfc9111Fetcher` |
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod attempts;
mod concurrent_versions;
mod delayed_updates;
mod download;
#[cfg(debug_assertions)]
pub mod fixtures;
mod for_peers;
mod handles;
mod integrity;
mod joining;
mod known_version;
mod leases;
mod mirror_client;
mod mirror_order;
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
mod prepared;
mod purge;
mod request;
mod response;
mod revalidation;
mod rfc9111;
mod silence;
mod start;
mod stored;
#[cfg(test)]
mod tests;
mod waiters;
mod zchunk;
mod zones;

use std::sync::Arc;

pub use concurrent_versions::ConcurrentVersions;
pub use delayed_updates::{DelayedUpdates, UpdateDelayReason};
pub use download::{
    ABANDONED_TRANSFER_TIME_MAX, ActiveDownloads, Destination, Download, DownloadParameters, DownloadReader,
    DownloadSource, OpenedDownload, PeerReader, PrefetchThrottle, RELAY_PIECE_BYTES, RelayFailure, is_caching_failure,
};
pub(crate) use download::{DownloadOptions, Sources};
pub use for_peers::{ContentForPeer, PeerSupplier};
pub use handles::{FetchOptions, NodeHandles};
pub use integrity::IntegrityChecker;
pub use joining::Fetcher;
pub use leases::version_id_from_validators;
pub use mirror_client::listed_version::{FoundVersion, find_listed_version};
pub use mirror_client::{MirrorClient, read_small_response};
pub use mirror_order::MirrorOrder;
pub use mismatches::{ChecksumMismatches, FileMismatch};
pub use miss::SourceFetcher;
pub use offer::AcceptedOffer;
pub use outcome::{BufferedResponse, FetchOutcome, MetadataSource, NewTopLevelMetadata, SharedOutcome, SourceOutcome};
pub use peers::PeerFetcher;
pub use pending::SharedFetchKey;
pub use planner::FetchPlanner;
pub use prefetch::{FilePrefetcher, copy_into_cache, write_and_commit};
pub use prepared::PreparedCopies;
pub use purge::Purger;
pub(crate) use request::matches_digest;
pub use request::{CachingPolicy, FetchRequest, Rfc9111FetchState, default_request_headers};
pub use response::ResponseEvaluator;
pub use rfc9111::{Rfc9111Fetcher, Rfc9111Outcome};
pub use silence::SilenceWatch;
pub use start::DownloadStarter;
pub use stored::{StoredCopies, UsableCopy, facts_of_entry, head_with_merged_etags};

use attempts::AttemptStarter;
use known_version::KnownVersionFetcher;
use mirrors::MirrorFetcher;
use peer_stage::PeerStageRunner;
use revalidation::Revalidator;
use zchunk::ZchunkFetcher;
use zones::ZoneFetcher;

/// The components that other modules use. A constructor clones the ones that it needs, and nothing keeps the whole set.
#[derive(Clone)]
pub struct FetchComponents {
    pub planner: Arc<FetchPlanner>,
    pub copies: Arc<StoredCopies>,
    pub integrity: Arc<IntegrityChecker>,
    pub prepared: Arc<PreparedCopies>,
    pub purger: Arc<Purger>,
    pub mirror_order: Arc<MirrorOrder>,
    pub silence: Arc<SilenceWatch>,
    pub starter: Arc<DownloadStarter>,
    pub concurrent_versions: Arc<ConcurrentVersions>,
    pub peers: Arc<PeerFetcher>,
    pub mirror_client: Arc<MirrorClient>,
    pub evaluator: Arc<ResponseEvaluator>,
    pub source_fetcher: Arc<SourceFetcher>,
    pub fetcher: Arc<Fetcher>,
    pub supplier: Arc<PeerSupplier>,
    pub file_prefetcher: Arc<FilePrefetcher>,
    pub rfc9111: Arc<Rfc9111Fetcher>,
    #[cfg(test)]
    revalidator: Arc<Revalidator>,
}

impl FetchComponents {
    /// Creates the components in the order of their dependencies.
    pub fn new(node: &NodeHandles) -> Self {
        let planner = FetchPlanner::new(node);
        let copies = StoredCopies::new(node);
        let integrity = IntegrityChecker::new(node, &copies);
        let prepared = PreparedCopies::new(node);
        let purger = Purger::new(node, &prepared);

        let mirror_order = MirrorOrder::new(node);
        let silence = SilenceWatch::new(node, &mirror_order);
        let starter = DownloadStarter::new(node, &copies, &mirror_order);
        let concurrent_versions = ConcurrentVersions::new(node, &mirror_order, &starter);

        let peers = PeerFetcher::new(node, &planner, &copies, &purger, &starter);
        let zones = ZoneFetcher::new(node, &starter, &peers);

        let known_versions = KnownVersionFetcher::new(node, &peers);
        let zchunk = ZchunkFetcher::new(node, &mirror_order, &starter, &peers);
        let mirror_client = MirrorClient::new(node, &mirror_order, &silence, &known_versions, &zchunk);
        let evaluator = ResponseEvaluator::new(node, &copies, &purger, &starter, &concurrent_versions);
        let mirrors = MirrorFetcher::new(node, &mirror_order, &zones, &mirror_client, &evaluator);
        let revalidator = Revalidator::new(node, &mirror_order, &silence, &mirror_client);

        let peer_stage = PeerStageRunner::new(node, &copies, &starter, &peers, &zones, &evaluator, &revalidator);
        let source_fetcher = SourceFetcher::new(node, &mirror_order, &silence, &starter, &zones, &mirrors, &peer_stage);
        let attempts = AttemptStarter::new(node, &mirror_order);
        let fetcher = Fetcher::new(
            node,
            &copies,
            &mirror_order,
            &silence,
            &concurrent_versions,
            &peers,
            &revalidator,
            &source_fetcher,
            &attempts,
        );
        let supplier = PeerSupplier::new(node, &planner, &copies, &integrity, &fetcher);
        let file_prefetcher = FilePrefetcher::new(node, &planner, &fetcher);
        let rfc9111 = Rfc9111Fetcher::new(node, &starter, &mirror_client);

        Self {
            planner,
            copies,
            integrity,
            prepared,
            purger,
            mirror_order,
            silence,
            starter,
            concurrent_versions,
            peers,
            mirror_client,
            evaluator,
            source_fetcher,
            fetcher,
            supplier,
            file_prefetcher,
            rfc9111,
            #[cfg(test)]
            revalidator,
        }
    }
}
