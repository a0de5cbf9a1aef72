//! Creates the components of this module. Each of them uses only earlier ones.

use std::sync::Arc;

use super::NodeHandles;
use super::attempts::AttemptStarter;
use super::concurrent_versions::ConcurrentVersions;
use super::for_peers::PeerSupplier;
use super::integrity::IntegrityChecker;
use super::joining::Fetcher;
use super::known_version::KnownVersionFetcher;
use super::mirror_client::MirrorClient;
use super::mirror_order::MirrorOrder;
use super::mirrors::MirrorFetcher;
use super::miss::SourceFetcher;
use super::peer_stage::PeerStageRunner;
use super::peers::PeerFetcher;
use super::planner::FetchPlanner;
use super::prefetch::FilePrefetcher;
use super::purge::Purger;
use super::response::ResponseEvaluator;
use super::revalidation::Revalidator;
use super::rfc9111::Rfc9111Fetcher;
use super::silence::SilenceWatch;
use super::start::DownloadStarter;
use super::stored::StoredCopies;
use super::version_search::VersionFinder;
use super::zchunk::ZchunkFetcher;
use super::zones::ZoneFetcher;

/// The components that other modules use. A constructor clones the ones that it needs, and nothing keeps the whole set.
pub struct FetchComponents {
    pub(crate) planner: Arc<FetchPlanner>,
    pub(crate) copies: Arc<StoredCopies>,
    pub(crate) integrity: Arc<IntegrityChecker>,
    pub(crate) purger: Arc<Purger>,
    pub(crate) mirror_order: Arc<MirrorOrder>,
    pub(crate) silence: Arc<SilenceWatch>,
    pub(crate) starter: Arc<DownloadStarter>,
    pub(crate) concurrent_versions: Arc<ConcurrentVersions>,
    pub(crate) peers: Arc<PeerFetcher>,
    pub(crate) mirror_client: Arc<MirrorClient>,
    pub(crate) evaluator: Arc<ResponseEvaluator>,
    pub(crate) version_finder: Arc<VersionFinder>,
    pub(crate) source_fetcher: Arc<SourceFetcher>,
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) supplier: Arc<PeerSupplier>,
    pub(crate) file_prefetcher: Arc<FilePrefetcher>,
    pub(crate) rfc9111: Arc<Rfc9111Fetcher>,
    #[cfg(test)]
    pub(super) revalidator: Arc<Revalidator>,
}

impl FetchComponents {
    pub fn new(node: &NodeHandles) -> Self {
        let planner = FetchPlanner::new(node);
        let copies = StoredCopies::new(node);
        let integrity = IntegrityChecker::new(node, &copies);
        let purger = Purger::new(node);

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
        let version_finder = VersionFinder::new(node, &mirror_order, &starter, &evaluator);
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
            purger,
            mirror_order,
            silence,
            starter,
            concurrent_versions,
            peers,
            mirror_client,
            evaluator,
            version_finder,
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
