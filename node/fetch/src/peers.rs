//! Requests files from peers, and never from a mirror.
//!
//! The site can have several copies of a build file that can change. While upstream fails, a build needs the version with
//! which it has last run, whichever node it used then. That is the copy that upstream has confirmed last.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_cluster::description::ObjectMetadata;
use imirror_cluster::site::Site;
use imirror_cluster::source::{PeerDownload, PeerObjectInfo};
use imirror_cluster::transfer::KnownContentHashes;
use imirror_content::family::{ExpectedContent, classify_url};
use imirror_content::repository::{ExpectedChecksum, KnownRepositories, ListedFile, ResolvedUrl};
use imirror_content::rules::FetchPurpose;
use imirror_content::rules::copies::judge;
use imirror_content::{KeyHash, Url, is_same_origin};
use imirror_protocol::NodeId;
use imirror_protocol::download::timeouts;
use imirror_store::{Blob, CacheEntry, NewObjectMetadata, ObjectId, Store, WritePurpose};
use tokio::time::{Instant, timeout, timeout_at};

use super::concurrent_versions::find_download_to_join;
use super::download::{PeerCandidate, PeerScope};
use super::offer::{AcceptedOffer, check_offer};
use super::planner::FetchPlanner;
use super::purge::Purger;
use super::start::DownloadStarter;
use super::stored::StoredCopies;
use super::{
    ActiveDownloads, ChecksumMismatches, Destination, Download, DownloadParameters, FetchRequest, MetadataSource,
    NewTopLevelMetadata, NodeHandles, Sources, copy_into_cache,
};

/// A hook waits only two seconds for the site's copy, so a frozen peer must not take them all.
const LATER_TOP_LEVEL_TIMEOUT: Duration = Duration::from_secs(1);

/// The largest signature that is copied from a peer, in bytes. Real ones have a few kilobytes at most.
const SIGNATURE_BYTES_MAX: u64 = 1024 * 1024;

/// Checks the peers' offers, and starts downloads from them.
pub struct PeerFetcher {
    store: Store,
    site: Site,
    repos: Arc<KnownRepositories>,
    downloads: ActiveDownloads,
    checksum_mismatches: Arc<ChecksumMismatches>,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    purger: Arc<Purger>,
    starter: Arc<DownloadStarter>,
}

impl PeerFetcher {
    pub(super) fn new(
        node: &NodeHandles,
        planner: &Arc<FetchPlanner>,
        copies: &Arc<StoredCopies>,
        purger: &Arc<Purger>,
        starter: &Arc<DownloadStarter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            site: node.site.clone(),
            repos: node.repos.clone(),
            downloads: node.downloads.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            clock: node.clock.clone(),
            planner: planner.clone(),
            copies: copies.clone(),
            purger: purger.clone(),
            starter: starter.clone(),
        })
    }

    /// Starts a download from a peer whose copy needs no revalidation. Returns `None` instead of going upstream.
    pub fn fetch_only_from_peers<'a>(&'a self, fetch: &'a FetchRequest) -> BoxFuture<'a, Option<Arc<Download>>> {
        Box::pin(async move {
            let sources = self.starter.sources_for(fetch);
            let mut search = sources.search(&self.site, PeerScope::Anywhere, fetch.possible_cache_keys());
            while let Some(mut candidate) = search.next_peer().await {
                let response = self.request_latest_copy(fetch, &mut candidate).await;
                let started = match response.filter(|(_, it)| judge(&fetch.needed, it.facts()).permit().is_some()) {
                    Some(response) => self.start_download_from_peer(fetch, &sources, &candidate, response).await,
                    None => None,
                };
                let started = started.filter(|download| download.admits(fetch.as_reader()));
                // Another request may have started the download in the meantime.
                if let Some(download) = started.or_else(|| find_download_to_join(&self.downloads, fetch)) {
                    return Some(download);
                }
            }
            None
        })
    }

    /// Returns a peer that has the content, and the headers, size and age of its copy, without transferring the
    /// body.
    pub fn fetch_headers_from_peers<'a>(
        &'a self,
        fetch: &'a FetchRequest,
    ) -> BoxFuture<'a, Option<(NodeId, AcceptedOffer)>> {
        Box::pin(async move {
            if !fetch.plan.trusts_peers() {
                return None;
            }
            let site = &self.site;
            let sources = self.starter.sources_for(fetch);
            let mut search = sources.search(site, PeerScope::Anywhere, fetch.possible_cache_keys());
            while let Some(candidate) = search.next_peer().await {
                let offer = site.request_metadata_from_peer(candidate.peer, &candidate.key, candidate.timeout).await;
                let offer = offer.and_then(|offer| self.accept_offer(fetch, &candidate.key, &offer));
                if let Some(offer) =
                    offer.filter(|it| !it.must_verify_first && self.starter.may_serve_unverified(fetch, it))
                {
                    let (holder, offer) = self.find_later_offer(fetch, &offer).await.unwrap_or((candidate, offer));
                    return Some((holder.peer, offer));
                }
            }
            None
        })
    }

    /// Replicates the object with this key from a peer. Returns whether it is now cached locally.
    pub async fn replicate_from_peer(&self, key: KeyHash, from: NodeId) -> bool {
        // A second transfer of a file that is already arriving would halve the rate of the first.
        let downloads = &self.downloads;
        downloads.wait_for_announced_download(&key).await;
        if let Some(download) = downloads.find_joinable(&key) {
            download.wait_for_completion().await;
        }
        if self.store.lookup(key).await.is_ok_and(|entry| entry.is_some()) {
            return true;
        }
        // Request only the file's headers and the hashes of its 64 KiB blocks. The download then requests the content
        // within the replication rate limit.
        let opened = self
            .site
            .request_object_from_peer(from, &key, KnownContentHashes::Nothing, 0..0, timeouts::PEER_RESPONSE)
            .await;
        let Some((source, offer)) = opened.filter(|(_, offer)| offer.object.is_some()) else { return false };
        // No request describes a replica, so the peer names the file. The plan therefore requires a trusted peer.
        let url = offer.metadata.url.clone();
        let ResolvedUrl { sources, .. } = self.repos.resolve(&url);
        // The URL alone does not show that a Python source archive is a package.
        let expected = ExpectedContent { class: offer.metadata.class, ..classify_url(&url).expected_content() };
        let fetch = FetchRequest {
            key,
            ..self.planner.new_fetch(ResolvedUrl { key: url, sources }, expected, FetchPurpose::Node)
        };
        if !fetch.plan.may_accept_replica() {
            return false;
        }
        let Some(offer) = self.accept_offer(&fetch, &key, &offer) else { return false };
        let sources = self.starter.sources_for(&fetch);
        let candidate = PeerCandidate::new(from, key);
        let parameters = self.starter.peer_download_parameters(&fetch, &sources, &candidate, (source, offer));
        let store = &self.store;
        if let Some(object) = parameters.object
            && let Some(entry) = store.add_entry_if_object_is_cached(object, parameters.metadata.clone()).await
        {
            self.copies.parse_metadata_if_new(&entry.url, &entry).await;
            return true;
        }

        let is_drain = self.site.is_peer_draining(from);
        let destination = Destination::Cache(if is_drain { WritePurpose::Handover } else { WritePurpose::Replica });
        match self.starter.start_download(DownloadParameters { destination, ..parameters }).await {
            Ok(download) => download.wait_until_stored().await.is_some(),
            Err(_) => false,
        }
    }

    /// Copies the signature that `peer` has cached under `key`, which names the signed metadata. The peer must have
    /// obtained the signature from the server of `url`.
    pub async fn copy_signature_from_peer(&self, url: &Url, key: KeyHash, peer: NodeId) -> Option<Arc<CacheEntry>> {
        let (mut body, offer) = self.site.request_derived_object_from_peer(peer, &key).await?;
        let ObjectMetadata { url: their_url, head, class, .. } = offer.metadata;
        let is_small = offer.total.is_some_and(|bytes| bytes <= SIGNATURE_BYTES_MAX);
        // Another server can publish the same metadata with any signature.
        if !is_small
            || !is_same_origin(&their_url, url)
            || self.purger.is_peer_copy_purged(url, key, &their_url, offer.confirmed_age)
        {
            return None;
        }

        let mut signature = Vec::new();
        while let Some(chunk) = body.next_chunk().await.ok()? {
            signature.extend_from_slice(&chunk);
        }
        let confirmed_at = Some(self.clock.now().earlier_by(offer.confirmed_age));
        let metadata = NewObjectMetadata::new(url.clone(), key, class, head, offer.total);
        copy_into_cache(&self.store, NewObjectMetadata { confirmed_at, ..metadata }, signature.into()).await.ok()
    }

    /// Starts a download from `candidate`, without revalidating the peer's copy with upstream.
    pub(super) async fn download_from_candidate_peer(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        candidate: &PeerCandidate,
    ) -> Option<Arc<Download>> {
        let mut candidate = candidate.clone();
        let response = self.request_latest_copy(fetch, &mut candidate).await?;
        self.start_download_from_peer(fetch, sources, &candidate, response).await
    }

    /// Starts to download the copy that a peer offers. Returns `None` if the download cannot start, or if the copy
    /// turns out to be different content.
    pub(super) async fn start_download_from_peer(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        candidate: &PeerCandidate,
        response: (PeerDownload, AcceptedOffer),
    ) -> Option<Arc<Download>> {
        // Another fetch may already be copying the same object.
        self.downloads.wait_while_starting(&fetch.key).await;
        if fetch.can_overlap()
            && response.1.object.is_some()
            && let Some(running) = find_download_to_join(&self.downloads, fetch)
            && running.expected_object_id() == response.1.object
        {
            return Some(running);
        }

        let must_verify_first = response.1.must_verify_first;
        let download = self
            .starter
            .start_download(self.starter.peer_download_parameters(fetch, sources, candidate, response))
            .await
            .ok()?;
        if must_verify_first && !Box::pin(download.verify()).await {
            // The failed download may have recorded that upstream's file does not match the checksum. Remove that
            // record, because only a peer's copy was checked.
            if let Some(digest) = fetch.needed.expected.digest() {
                self.checksum_mismatches.forget_file(&fetch.url, digest);
            }
            return None;
        }
        Some(download)
    }

    pub(super) async fn request_file_from_peer(
        &self,
        fetch: &FetchRequest,
        candidate: &PeerCandidate,
    ) -> Option<(PeerDownload, AcceptedOffer)> {
        let PeerCandidate { peer, key: peer_key, timeout, wait_max, .. } = candidate;
        let delegation = candidate.delegation.clone();
        let site = &self.site;
        let (body, offer) =
            site.request_whole_object_from_peer(*peer, peer_key, delegation, *timeout, *wait_max).await?;
        Some((body, self.accept_offer(fetch, peer_key, &offer)?))
    }

    /// Returns the claims that count in a peer's offer, or `None` if the offer is refused. A copy of a purged file is
    /// refused too, because the purge may not have reached the peer yet.
    pub(super) fn accept_offer(
        &self,
        fetch: &FetchRequest,
        peer_key: &KeyHash,
        offer: &PeerObjectInfo,
    ) -> Option<AcceptedOffer> {
        let accepted = check_offer(fetch, peer_key, offer, self.clock.now())
            .inspect_err(|reason| tracing::debug!(url = %fetch.url, ?reason, "refused a peer's copy"))
            .ok()?;
        if self.purger.is_peer_copy_purged(&fetch.url, *peer_key, &offer.metadata.url, offer.confirmed_age) {
            return None;
        }
        Some(accepted)
    }

    /// Starts to download a later version than `fetch.cached`, if a peer has one.
    pub(super) fn fetch_later_version_from_peers<'a>(
        &'a self,
        fetch: &'a FetchRequest,
    ) -> BoxFuture<'a, Option<Arc<Download>>> {
        async move {
            let cached = fetch.cached.as_ref()?;
            if !fetch.is_for_build_tool {
                return None;
            }
            let (holder, _) =
                self.find_later_version(fetch, cached.object, cached.revalidated_at(), timeouts::DEADLINE).await?;
            let response = self.request_file_from_peer(fetch, &holder).await?;
            let started =
                self.start_download_from_peer(fetch, &self.starter.sources_for(fetch), &holder, response).await;
            // Another request may have started the download in the meantime.
            started.or_else(|| find_download_to_join(&self.downloads, fetch))
        }
        .boxed()
    }

    /// Requests a later version of the top-level metadata than `fetch.cached`, if a peer has one.
    pub async fn request_later_top_level(&self, fetch: &FetchRequest) -> Option<NewTopLevelMetadata> {
        let cached = fetch.cached.as_ref()?;
        if !fetch.plan.may_use_peers() || fetch.plan.needs_signature_check() {
            return None;
        }
        let (holder, _) =
            self.find_later_version(fetch, cached.object, cached.revalidated_at(), LATER_TOP_LEVEL_TIMEOUT).await?;
        let response = timeout(timeouts::DEADLINE, self.request_file_from_peer(fetch, &holder)).await.ok()?;
        let response = response.filter(|(_, offer)| !offer.must_verify_first && offer.object != Some(cached.object))?;
        let download =
            self.starter.peer_download_parameters(fetch, &self.starter.sources_for(fetch), &holder, response);
        Some(NewTopLevelMetadata { download, from: MetadataSource::Peer(holder.peer), lease: Default::default() })
    }

    /// Requests the file from `candidate`. If another peer has a later version, that peer becomes the candidate.
    pub(super) fn request_latest_copy<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        candidate: &'a mut PeerCandidate,
    ) -> BoxFuture<'a, Option<(PeerDownload, AcceptedOffer)>> {
        async move {
            let (body, offer) = self.request_file_from_peer(fetch, candidate).await?;
            if let Some((holder, _)) = self.find_later_offer(fetch, &offer).await
                && let Some(later) = self.request_file_from_peer(fetch, &holder).await
            {
                *candidate = PeerCandidate { is_worth_a_copy: candidate.is_worth_a_copy, ..holder };
                return Some(later);
            }
            Some((body, offer))
        }
        .boxed()
    }

    /// Returns the peer with a later version than `offer`. No version is later than one that is still arriving.
    async fn find_later_offer(
        &self,
        fetch: &FetchRequest,
        offer: &AcceptedOffer,
    ) -> Option<(PeerCandidate, AcceptedOffer)> {
        if !fetch.is_for_build_tool {
            return None;
        }
        self.find_later_version(fetch, offer.object?, offer.confirmed_at, timeouts::DEADLINE).boxed().await
    }

    /// Returns the peer whose copy was confirmed last, if that was after `confirmed_at` and the copy is not `object`.
    async fn find_later_version(
        &self,
        fetch: &FetchRequest,
        object: ObjectId,
        mut confirmed_at: Timestamp,
        time_max: Duration,
    ) -> Option<(PeerCandidate, AcceptedOffer)> {
        if !fetch.plan.trusts_peers() || !fetch.needed.expected.may_change() {
            return None;
        }

        let site = &self.site;
        let sources = self.starter.sources_for(fetch);
        let deadline = Instant::now() + time_max;
        let mut latest = None;
        let mut search = sources.search(site, PeerScope::Anywhere, fetch.possible_cache_keys());
        while let Some(candidate) = search.next_peer().await {
            let request = site.request_metadata_from_peer(candidate.peer, &candidate.key, candidate.timeout);
            let Ok(offer) = timeout_at(deadline, request).await else { break };
            if let Some(offer) = offer.and_then(|offer| self.accept_offer(fetch, &candidate.key, &offer))
                && offer.confirmed_at > confirmed_at
            {
                confirmed_at = offer.confirmed_at;
                latest = Some((candidate, offer));
            }
        }
        latest.filter(|(_, offer)| offer.object != Some(object))
    }

    /// Opens a file that this node has cached or can copy from a peer. Returns `None` if only upstream has it.
    pub async fn open_file_within_site(&self, file: &ListedFile) -> Option<Arc<Blob>> {
        let (url, expected) = self.planner.cache_url_and_expected_content(&file.url, Some(&file.checksum));
        let entry = match self.copies.find_cached_entry(&url, &expected).await {
            Some(entry) => entry,
            None if self.site.is_available_from_peers(&expected.cache_lookup_key(&url)) => {
                let fetch = self.planner.new_fetch(self.repos.resolve(&url), expected, FetchPurpose::Node);
                let download = self.fetch_only_from_peers(&fetch).await?;
                download.keep_running();
                download.wait_until_stored().await?
            }
            None => return None,
        };
        self.store.open_blob(&entry).await.ok()
    }

    /// Returns whether this node, or a peer that this node would download from, has the content that a repository lists
    /// at `url`.
    pub async fn is_cached_on_any_node(&self, url: &Url, checksum: Option<&ExpectedChecksum>) -> bool {
        let (key, expected) = self.planner.cache_url_and_expected_content(url, checksum);
        self.copies.find_cached_entry(&key, &expected).await.is_some()
            || self.site.is_available_from_peers(&expected.cache_lookup_key(&key))
    }
}
