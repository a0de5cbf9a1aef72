//! Hands a response over to the download engine, with everything that the engine needs from the fetch.

use std::sync::Arc;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_cluster::source::PeerDownload;
use imirror_content::Url;
use imirror_content::family::signed_package;
use imirror_content::repository::{ListedFile, MetadataGenerations};
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::{CachedResponseHead, Provenance, cross_server, packages};
use imirror_store::{NewObjectMetadata, Store, WritePurpose};
use imirror_upstream::{HostHealth, UpstreamResponse};

use super::download::{
    DownloadEngine, EngineOptions, PeerCandidate, PeerCopyFacts, StartFailure, WrongContentCallback,
};
use super::mirror_order::MirrorOrder;
use super::offer::AcceptedOffer;
use super::stored::StoredCopies;
use super::{
    ChecksumMismatches, Destination, Download, DownloadOptions, DownloadParameters, DownloadReader, DownloadSource,
    FetchOutcome, FetchRequest, NodeHandles, Sources,
};

/// Owns the download engine, and lists the sources that a download may use.
pub struct DownloadStarter {
    store: Store,
    host_health: Arc<HostHealth>,
    site: Site,
    generations: Arc<MetadataGenerations>,
    checksum_mismatches: Arc<ChecksumMismatches>,
    hops: Arc<NodeHeaderIdentity>,
    clock: Clock,
    copies: Arc<StoredCopies>,
    mirror_order: Arc<MirrorOrder>,
    engine: Arc<DownloadEngine>,
}

impl DownloadStarter {
    pub(super) fn new(node: &NodeHandles, copies: &Arc<StoredCopies>, mirror_order: &Arc<MirrorOrder>) -> Arc<Self> {
        let mismatches = node.checksum_mismatches.clone();
        let options = EngineOptions {
            replication_rate: node.options.copy_rate,
            trusts_peers: node.options.trusts_peers,
            has_digest_failed: Box::new(move |digest| mismatches.has_digest_failed(digest)),
        };
        let engine = DownloadEngine::new(
            node.store.clone(),
            node.upstream.client.clone(),
            node.upstream.routes.clone(),
            node.upstream.host_health.clone(),
            node.upstream.host_limits.clone(),
            node.site.clone(),
            node.telemetry.clone(),
            node.clock.clone(),
            node.downloads.clone(),
            options,
        );
        Arc::new(Self {
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            site: node.site.clone(),
            generations: node.generations.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            hops: node.hops.clone(),
            clock: node.clock.clone(),
            copies: copies.clone(),
            mirror_order: mirror_order.clone(),
            engine,
        })
    }

    /// Starts a download. If the cache cannot accept an upstream response, returns the error with the response, which
    /// can then be passed through.
    pub async fn start_download(&self, parameters: DownloadParameters) -> Result<Arc<Download>, StartFailure> {
        Box::pin(self.engine.start(parameters)).await
    }

    /// Streams a complete upstream response to one client without storing it. The reader resumes after a failure and
    /// checks the digest that `fetch` expects.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::start_download`].
    pub fn stream_response_uncached(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        response: UpstreamResponse,
    ) -> Result<DownloadReader, Fault> {
        let sources = self.sources_for(fetch);
        // After a redirect the requested mirror is not known any more, but it is usually the first.
        let mirror = sources.mirrors().iter().find(|mirror| **mirror == response.url).or(sources.mirrors().first());
        let parameters = self.upstream_download_parameters(fetch, &sources, mirror.unwrap_or(&fetch.url), response);
        let download = self.engine.start_stream(parameters);
        let opened = download.map_err(|(fault, _)| fault)?.open(fetch.as_reader());
        opened.map(|opened| opened.reader).ok_or_else(|| Fault::internal("a request was refused its own download"))
    }

    /// Starts a download from upstream. If the cache cannot accept the content, the response is passed through.
    pub(super) async fn start_download_or_pass_through(&self, parameters: DownloadParameters) -> FetchOutcome {
        match self.start_download(parameters).await {
            Ok(download) => FetchOutcome::Downloading(download),
            Err((fault, None)) => FetchOutcome::Failed(fault),
            Err((_, Some(response))) => FetchOutcome::for_single_client(response),
        }
    }

    /// Builds the parameters for caching the `response` of `mirror`. They take over the lease in `sources`.
    pub(super) fn upstream_download_parameters(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        sources: &Sources,
        mirror: &Url,
        response: UpstreamResponse,
    ) -> DownloadParameters {
        let head = packages::status_and_headers_to_cache(&response.headers, self.clock.now());
        // A mirror that the node has learned of from another client supplies only the content.
        let head = if fetch.sources.contains(mirror) {
            head
        } else {
            cross_server::head_for_url(&head, mirror, &fetch.url).into_owned()
        };
        DownloadParameters {
            metadata: object_metadata(fetch, head, response.body.length()),
            source: DownloadSource::Upstream(Box::new(response)),
            sources: sources.for_download_from_mirror(mirror),
            destination: Destination::Cache(WritePurpose::Needed),
            resumed: None,
            object: None,
            provenance: Provenance::OwnServer,
            options: self.download_options(fetch),
        }
    }

    /// Builds the parameters for downloading the copy that `candidate` offers. They take over the lease in `sources`.
    pub(super) fn peer_download_parameters(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        sources: &Sources,
        candidate: &PeerCandidate,
        (body, offer): (PeerDownload, AcceptedOffer),
    ) -> DownloadParameters {
        let store = &self.store;
        let must_verify_first = offer.must_verify_first || !self.may_serve_unverified(fetch, &offer);
        let destination = Destination::for_peer_copy(PeerCopyFacts {
            class: fetch.needed.expected.class,
            is_worth_a_copy: candidate.is_worth_a_copy || must_verify_first || sources.has_lease(),
            is_requested_again: store.was_passed_on(&fetch.key),
            percent_of_cache: offer.total.unwrap_or(0).saturating_mul(100) / store.usage().limit_bytes.max(1),
            has_reliable_size: offer.provenance.has_reliable_length(fetch.needed.expected.size()),
            // A node can replace a rejected signature only if it has stored it.
            needs_own_copy: offer.provenance.is_untrusted_peer()
                || signed_package(&fetch.url).is_some()
                || fetch.prefetch.is_some()
                || (sources.has_lease() && self.site.is_in_other_zone(candidate.peer)),
        });
        // Content that is arriving from upstream gets no revalidation time, so that the nodes that join this download
        // take it for upstream's too.
        let confirmed_at =
            if offer.is_arriving || offer.is_confirmed_during_request { None } else { Some(offer.confirmed_at) };
        let metadata =
            NewObjectMetadata { digest: offer.digest, confirmed_at, ..object_metadata(fetch, offer.head, offer.total) };
        DownloadParameters {
            sources: sources.for_download_from_peer(candidate.peer, candidate.key, metadata.has_byte_exact_digest()),
            metadata,
            source: DownloadSource::Peer(Box::new(body)),
            destination,
            resumed: None,
            object: offer.object,
            provenance: offer.provenance,
            options: DownloadOptions { must_verify_first: offer.must_verify_first, ..self.download_options(fetch) },
        }
    }

    /// Returns whether the client of `fetch` may get the offered bytes, or their length, before they are verified.
    pub(super) fn may_serve_unverified(&self, fetch: &FetchRequest, offer: &AcceptedOffer) -> bool {
        let download =
            self.engine.describe_unverified(&fetch.url, &offer.provenance, offer.total, fetch.needed.expected.digest());
        cross_server::may_stream_unverified(download, &fetch.url, &fetch.needed.expected)
    }

    fn download_options(self: &Arc<Self>, fetch: &FetchRequest) -> DownloadOptions {
        DownloadOptions {
            headers: fetch.request_headers(&self.hops),
            requester: fetch.requester.clone(),
            listed_size: fetch.needed.expected.size(),
            needed: Some(fetch.needed.clone()),
            detects_truncation: fetch.plan.detects_truncation(),
            withhold_tail: fetch.plan.withholds_tail(),
            must_verify_first: false,
            displaces_another: false,
            on_complete: Some(self.copies.download_completion_callback(fetch)),
            on_wrong_content: self.wrong_content_callback(fetch),
            throttle: fetch.prefetch.as_ref().map(|prefetch| prefetch.throttle.clone()),
        }
    }

    /// Returns the callback for a mirror that delivers content with a wrong digest. The mismatch counts against the
    /// mirror's host only if the host has contradicted the metadata of its own repository.
    fn wrong_content_callback(self: &Arc<Self>, fetch: &FetchRequest) -> Option<WrongContentCallback> {
        let digest = fetch.needed.expected.digest()?.clone();
        let starter = self.clone();
        let accountable = if fetch.plan.blames_mirror() { fetch.sources.clone() } else { Vec::new() };
        Some(Box::new(move |mirror, fault| {
            starter.checksum_mismatches.record_mirror(mirror, &digest);
            let listed = starter.generations.current_checksum(mirror);
            if accountable.contains(mirror) || listed.is_some_and(|listed| listed.digest == digest) {
                tracing::warn!(source = %mirror, %fault, "a host sent wrong bytes; other mirrors will be tried first");
                starter.host_health.record_wrong_content_from_host(mirror, fault);
            } else {
                tracing::info!(source = %mirror, %fault, "a host sent wrong bytes, or the requested digest is wrong");
            }
        }))
    }

    /// Returns the peers and mirrors that `fetch` may use.
    pub(super) fn sources_for(&self, fetch: &FetchRequest) -> Sources {
        let digest = fetch.needed.expected.digest();
        let mut mirrors = self.mirror_order.mirrors_to_try(fetch);
        let is_comparable = |mirror: &&Url| digest.is_some() && self.mirror_order.is_first_choice(mirror, fetch);
        let mut comparable = mirrors.iter().take_while(is_comparable).count();
        if let Some(last) = mirrors.iter().position(|mirror| self.mirror_order.may_be_scanning(mirror, fetch)) {
            comparable = comparable.min(last + 1);
        }
        self.engine.rates.put_fastest_first(&mut mirrors[..comparable]);
        let mut lease_details = fetch.download_lease_details();
        if self.prefers_own_uplink(fetch) {
            lease_details.can_delegate = false;
        }
        Sources::new(mirrors, fetch.plan.may_use_peers())
            .comparing_first_mirrors(comparable)
            .with_lease_details(lease_details)
    }

    /// Returns whether this workstation requests the changed chunks itself, and leaves the download to another node only
    /// if that fails or is late. A workstation downloads its metadata itself. Its server may therefore not know a
    /// zchunk file's predecessor, and would download the whole file.
    pub(super) fn prefers_own_uplink(&self, fetch: &FetchRequest) -> bool {
        !fetch.plan.trusts_peers() && !self.zchunk_predecessors(fetch).is_empty()
    }

    /// Returns the other versions of a zchunk file that this node's metadata lists, if `fetch` may reuse their chunks.
    pub(super) fn zchunk_predecessors(&self, fetch: &FetchRequest) -> Vec<ListedFile> {
        // Only the digest shows whether the reused chunks were the right ones.
        let Some(digest) = fetch.needed.expected.digest() else { return Vec::new() };
        if !fetch.is_zchunk() || self.checksum_mismatches.has_digest_failed(digest) {
            return Vec::new();
        }
        let mut versions = self.generations.versions_of_file(&fetch.url);
        versions.retain(|file| file.checksum.digest != *digest);
        versions
    }
}

fn object_metadata(fetch: &FetchRequest, head: CachedResponseHead, total: Option<u64>) -> NewObjectMetadata {
    let metadata = NewObjectMetadata::new(fetch.url.clone(), fetch.key, fetch.needed.expected.class, head, total);
    NewObjectMetadata { digest: fetch.needed.expected.digest().cloned(), ..metadata }
}
