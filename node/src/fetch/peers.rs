//! Fetches from peers before going upstream.
//!
//! If no peer has the content or is downloading it, this node gets a lease: the exclusive right to download or
//! revalidate the file for the whole cluster.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::header::{ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName};
use imirror_protocol::download::timeouts;
use imirror_protocol::{self as protocol, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::download::{PeerCandidate, PeerScope, PeerStage};
use super::mirrors::MirrorResponse;
use super::offer::{AcceptedOffer, check_offer};
use super::response::MirrorResults;
use super::revalidation::{Doubt, Revalidation};
use super::{
    Destination, Download, DownloadParameters, FetchOutcome, FetchRequest, Fetcher, MetadataSource,
    NewTopLevelMetadata, SourceOutcome, Sources,
};
use crate::cluster::site::{DownloadLease, RevalidationLease, RevalidationQueryOutcome};
use crate::cluster::source::{PeerDownload, PeerObjectInfo};
use crate::cluster::transfer::KnownContentHashes;
use crate::content::{KeyHash, Url};
use crate::family::{ContentClass, ExpectedContent, classify_url};
use crate::repository::ResolvedUrl;
use crate::rules::FetchPurpose;
use crate::rules::copies::{Verdict, judge};
use crate::store::WritePurpose;
use crate::upstream::Timeouts;

/// How the attempt to get a file from other nodes has ended.
pub(super) enum PeerStageResult {
    Obtained(SourceOutcome),
    /// This node must contact upstream. Any download lease is in the fetch's [`Sources`].
    UseUpstream(UpstreamAccessLeases),
}

impl PeerStageResult {
    pub(super) fn obtained(outcome: FetchOutcome) -> Self {
        Self::Obtained(outcome.into())
    }

    /// Returns `outcome` if there is one, and otherwise sends this node upstream.
    fn obtained_or_upstream(outcome: Option<SourceOutcome>) -> Self {
        outcome.map_or_else(|| Self::UseUpstream(UpstreamAccessLeases::default()), Self::Obtained)
    }
}

/// The leases that last for a whole fetch, and make other nodes wait for its result. The lease for an ordinary download
/// is in the fetch's [`Sources`] instead, and passes to the download.
#[derive(Default)]
pub(crate) struct UpstreamAccessLeases {
    /// The lease to download new top-level metadata. Other downloads hold their lease themselves.
    download_lease: Option<DownloadLease>,
    /// The lease to revalidate the content with upstream.
    revalidation_lease: Option<RevalidationLease>,
    /// Makes peer requests for the content wait until the download has started.
    _announcement: Option<watch::Sender<()>>,
}

impl UpstreamAccessLeases {
    pub(super) fn for_download(download_lease: Option<DownloadLease>) -> Self {
        Self { download_lease, ..Self::default() }
    }

    /// Adds the leases in `other` to the download lease in `self`.
    pub(super) fn take_over(&mut self, other: Self) {
        *self = Self { download_lease: self.download_lease.take(), ..other };
    }

    /// Reports upstream's current version of the file to the other nodes, if this node was chosen to revalidate the
    /// file for all of them.
    pub(crate) fn report_revalidated_version(&mut self, fetch: &FetchRequest, outcome: &FetchOutcome) {
        let version = match (outcome, &fetch.cached) {
            (FetchOutcome::Revalidated, Some(entry)) | (FetchOutcome::Replaced(entry), _) => {
                version_id_from_validators(&entry.head.headers)
            }
            (FetchOutcome::Downloading(download), _) => {
                version_id_from_validators(&download.object_metadata().head.headers)
            }
            _ => None,
        };
        if let (Some(revalidation), Some(version)) = (self.revalidation_lease.take(), version) {
            revalidation.release_with_upstream_version(version);
        }
    }
}

impl Fetcher {
    /// Fetches the file from another node. A peer's copy of mutable metadata may be outdated, so it is first cached and
    /// put in `fetch.cached`. It is then revalidated, or served stale, like any other cached metadata.
    pub(super) async fn fetch_or_revalidate_via_peers(
        &self,
        fetch: &mut FetchRequest,
        sources: &Sources,
    ) -> PeerStageResult {
        if !fetch.plan.trusts_peers {
            return match fetch.cached_entry_to_revalidate() {
                Some(_) => PeerStageResult::obtained_or_upstream(None),
                None => self.fetch_from_peers(fetch, sources).await,
            };
        }
        if fetch.cached.is_none() {
            let download = match self.fetch_from_peers(fetch, sources).await {
                PeerStageResult::Obtained(SourceOutcome::Final(FetchOutcome::Downloading(download)))
                    if fetch.needed.expected.class != ContentClass::Package
                        && judge(&fetch.needed, download.facts()) == Verdict::Revalidate =>
                {
                    download
                }
                result => return result,
            };
            fetch.cached = download.wait_until_stored().await;
            if fetch.cached.is_none() && download.could_not_be_cached() {
                return match self.revalidate_download(fetch, &download).await {
                    Revalidation::Done(_) => PeerStageResult::obtained(FetchOutcome::Downloading(download)),
                    Revalidation::Outdated(response) => self.use_newer_response(fetch, sources, response).await,
                };
            }
        }
        self.revalidate_via_peers(fetch, sources).await
    }

    /// Fetches from a peer that has the content or is downloading it.
    pub(super) async fn fetch_from_peers(&self, fetch: &FetchRequest, sources: &Sources) -> PeerStageResult {
        let site = &self.components().site;
        let announce = || self.components().downloads.announce_upcoming_download(fetch.key);
        // Other nodes can be told to read from this one as soon as it has joined.
        let mut announcement = fetch.plan.joins_chain.then(announce);
        if fetch.plan.joins_chain && sources.chain().is_none() {
            sources.join_chain(site, &fetch.key, fetch.needed.expected.size());
        }

        let mut search =
            sources.search(site, PeerScope::Near, fetch.possible_cache_keys()).asking_coordinator(fetch.key);
        while let Some(mut candidate) =
            search.next_peer_announcing(|| _ = announcement.get_or_insert_with(announce)).await
        {
            if matches!(search.route(), Some(protocol::DownloadRoute::Parent(_))) {
                candidate.delegation = fetch.to_delegation_message(false);
            }
            if fetch.cached.is_none() {
                // `late_peers.rs` asks upstream meanwhile, but a slow mirror responds to the peer's earlier request first.
                candidate.wait_max = Timeouts::LONGEST.head;
            }
            tracing::debug!(url = %fetch.url, peer = %site.node_display_name(candidate.peer), "asking a peer");
            fetch.requester.record_source();
            let response = search.unless_reassigned(self.request_latest_copy(fetch, &mut candidate)).await;
            let Some((body, mut offer)) = response.flatten() else { continue };
            sources.advance_peer_stage(PeerStage::Offered);

            // A package can be large, so its client does not wait until it is cached, as it does for metadata.
            let is_package = fetch.needed.expected.class == ContentClass::Package;
            let is_unconfirmed = is_package && judge(&fetch.needed, offer.facts()) == Verdict::Revalidate;
            // Only top-level metadata names the mirror from which it is arriving.
            let may_have_other_mirror =
                offer.is_arriving && fetch.deciding_mirror().is_some() && !fetch.conditions.is_top_level;
            if is_unconfirmed || may_have_other_mirror {
                let doubt = if may_have_other_mirror { Doubt::OtherMirror } else { Doubt::Age };
                match self.revalidate_copy(fetch, offer.facts(), doubt).await {
                    Revalidation::Done(upstream) => offer.record_revalidation(upstream, self.components().clock.now()),
                    Revalidation::Outdated(response) => return self.use_newer_response(fetch, sources, response).await,
                }
            }
            if let Some(download) = self.start_download_from_peer(fetch, sources, &candidate, (body, offer)).await {
                self.log_source_choice(fetch, search.route(), Some(candidate.peer));
                return PeerStageResult::obtained(FetchOutcome::Downloading(download));
            }
        }
        if sources.has_lease() {
            self.log_source_choice(fetch, search.route(), None);
        }
        PeerStageResult::UseUpstream(UpstreamAccessLeases {
            _announcement: announcement,
            ..UpstreamAccessLeases::default()
        })
    }

    /// Continues with the `response` in which upstream has sent another version than a peer's, if there is one.
    async fn use_newer_response(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        response: Option<Box<(MirrorResponse, Url)>>,
    ) -> PeerStageResult {
        let Some((response, mirror)) = response.map(|it| *it) else {
            return PeerStageResult::obtained_or_upstream(None);
        };
        let results = &mut MirrorResults::default();
        PeerStageResult::obtained_or_upstream(
            self.evaluate_mirror_response(fetch, sources, &mirror, response, results).await,
        )
    }

    /// Revalidates the cached version with the result of another node's recent or running revalidation.
    async fn revalidate_via_peers(&self, fetch: &FetchRequest, sources: &Sources) -> PeerStageResult {
        let Some(entry) = &fetch.cached else {
            return PeerStageResult::obtained_or_upstream(None);
        };
        if self.components().site.has_no_peers() {
            return PeerStageResult::obtained_or_upstream(None);
        }
        let age = fetch.prefetch.as_ref().map_or(fetch.needed.accepted_confirmation_age(), |prefetch| prefetch.age);
        let deadline = fetch.requester.deadline();
        match self
            .components()
            .site
            .query_peer_revalidation(&fetch.deciding_mirror().map_or(fetch.key, Url::key_hash), age, deadline)
            .await
        {
            RevalidationQueryOutcome::Revalidate(revalidation) => PeerStageResult::UseUpstream(UpstreamAccessLeases {
                revalidation_lease: Some(revalidation),
                ..UpstreamAccessLeases::default()
            }),
            RevalidationQueryOutcome::Known { version, age, .. }
                if Some(version) == version_id_from_validators(&entry.head.headers) =>
            {
                self.components().store.mark_revalidated_at(entry, self.components().clock.now().earlier_by(age));
                PeerStageResult::obtained(FetchOutcome::Revalidated)
            }
            RevalidationQueryOutcome::Known { version, by, .. } => PeerStageResult::obtained_or_upstream(
                self.fetch_newer_version(fetch, sources, by, version, deadline).await,
            ),
        }
    }

    /// Fetches `version` from `peer`, which has just received it from upstream.
    async fn fetch_newer_version(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        peer: NodeId,
        version: protocol::ObjectVersion,
        deadline: Instant,
    ) -> Option<SourceOutcome> {
        let candidate = PeerCandidate::new(peer, fetch.key);
        let response = timeout_at(deadline, self.request_file_from_peer(fetch, &candidate)).await.ok()?;
        // A peer that could not store the new version still offers its old one.
        let response = response.filter(|(_, offer)| {
            version_id_from_validators(&offer.head.headers) == Some(version) && !offer.must_verify_first
        })?;
        let download = self.peer_download_parameters(fetch, sources, &candidate, response);
        if self.needs_staged_metadata_update(fetch).await {
            let from = MetadataSource::Peer(peer);
            let lease = UpstreamAccessLeases::default();
            return Some(SourceOutcome::NewTopLevel(Box::new(NewTopLevelMetadata { download, from, lease })));
        }
        let download = self.start_download(download).ok()?;
        download.mark_revalidated();
        Some(FetchOutcome::Downloading(download).into())
    }

    /// Starts a download from a peer whose copy needs no revalidation. Returns `None` instead of going upstream.
    pub(crate) fn fetch_only_from_peers<'a>(&'a self, fetch: &'a FetchRequest) -> BoxFuture<'a, Option<Arc<Download>>> {
        Box::pin(async move {
            let sources = self.sources_for(fetch);
            let mut search = sources.search(&self.components().site, PeerScope::Anywhere, fetch.possible_cache_keys());
            while let Some(mut candidate) = search.next_peer().await {
                let response = self.request_latest_copy(fetch, &mut candidate).await;
                let started = match response.filter(|(_, it)| judge(&fetch.needed, it.facts()).permit().is_some()) {
                    Some(response) => self.start_download_from_peer(fetch, &sources, &candidate, response).await,
                    None => None,
                };
                let started = started.filter(|download| download.admits(fetch.as_reader()));
                // Another request may have started the download in the meantime.
                if let Some(download) = started.or_else(|| self.find_download_to_join(fetch)) {
                    return Some(download);
                }
            }
            None
        })
    }

    /// Returns a peer that has the content, and the headers, size and age of its copy, without transferring the
    /// body.
    pub(crate) fn fetch_headers_from_peers<'a>(
        &'a self,
        fetch: &'a FetchRequest,
    ) -> BoxFuture<'a, Option<(NodeId, AcceptedOffer)>> {
        Box::pin(async move {
            if !fetch.plan.trusts_peers {
                return None;
            }
            let site = &self.components().site;
            let sources = self.sources_for(fetch);
            let mut search = sources.search(site, PeerScope::Anywhere, fetch.possible_cache_keys());
            while let Some(candidate) = search.next_peer().await {
                let offer = site.request_metadata_from_peer(candidate.peer, &candidate.key, candidate.timeout).await;
                let offer = offer.and_then(|offer| self.accept_offer(fetch, &candidate.key, &offer));
                if let Some(offer) = offer.filter(|it| !it.must_verify_first && self.may_serve_unverified(fetch, it)) {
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
        let downloads = &self.components().downloads;
        downloads.wait_for_announced_download(&key).await;
        if let Some(download) = downloads.find_joinable(&key) {
            download.wait_for_completion().await;
        }
        if self.components().store.lookup(key).await.is_ok_and(|entry| entry.is_some()) {
            return true;
        }
        // Request only the file's headers and the hashes of its 64 KiB blocks. The download then requests the content
        // within the replication rate limit.
        let opened = self
            .components()
            .site
            .request_object_from_peer(from, &key, KnownContentHashes::Nothing, 0..0, timeouts::PEER_RESPONSE)
            .await;
        let Some((source, offer)) = opened.filter(|(_, offer)| offer.object.is_some()) else { return false };
        // No request describes a replica, so the peer names the file. The plan therefore requires a trusted peer.
        let url = offer.metadata.url.clone();
        let ResolvedUrl { sources, .. } = self.components().options.repos.resolve(&url);
        // The URL alone does not show that a Python source archive is a package.
        let expected = ExpectedContent { class: offer.metadata.class, ..classify_url(&url).expected_content() };
        let fetch = FetchRequest {
            key,
            ..self.components().new_fetch(ResolvedUrl { key: url, sources }, expected, FetchPurpose::Node)
        };
        if !fetch.plan.may_accept_replica {
            return false;
        }
        let Some(offer) = self.accept_offer(&fetch, &key, &offer) else { return false };
        let sources = self.sources_for(&fetch);
        let candidate = PeerCandidate::new(from, key);
        let parameters = self.peer_download_parameters(&fetch, &sources, &candidate, (source, offer));
        let store = &self.components().store;
        if let Some(object) = parameters.object
            && let Some(entry) = store.add_entry_if_object_is_cached(object, parameters.metadata.clone()).await
        {
            self.parse_metadata_if_new(&entry.url, &entry).await;
            return true;
        }

        let is_drain = self.components().site.is_peer_draining(from);
        let destination = Destination::Cache(if is_drain { WritePurpose::Handover } else { WritePurpose::Replica });
        match self.start_download(DownloadParameters { destination, ..parameters }) {
            Ok(download) => download.wait_until_stored().await.is_some(),
            Err(_) => false,
        }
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
        // The fetch for another mirror may already be copying the same object.
        if fetch.can_mirrors_differ()
            && response.1.object.is_some()
            && let Some(running) = self.find_download_to_join(fetch)
            && running.expected_object_id() == response.1.object
        {
            return Some(running);
        }

        let must_verify_first = response.1.must_verify_first;
        let download = self.start_download(self.peer_download_parameters(fetch, sources, candidate, response)).ok()?;
        if must_verify_first && !Box::pin(download.verify()).await {
            // The failed download may have recorded that upstream's file does not match the checksum. Remove that
            // record, because only a peer's copy was checked.
            if let Some(digest) = fetch.needed.expected.digest() {
                self.components().checksum_mismatches.forget_file(&fetch.url, digest);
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
        let site = &self.components().site;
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
        let accepted = check_offer(fetch, peer_key, offer, self.components().clock.now())
            .inspect_err(|reason| tracing::debug!(url = %fetch.url, ?reason, "refused a peer's copy"))
            .ok()?;
        if self.is_peer_copy_purged(&fetch.url, *peer_key, &offer.metadata.url, offer.confirmed_age) {
            return None;
        }
        Some(accepted)
    }
}

/// Derives a version ID from upstream's `ETag` and `Last-Modified`, so that all nodes compute the same ID. Returns
/// `None` if there are no validators.
fn version_id_from_validators(headers: &HeaderMap) -> Option<protocol::ObjectVersion> {
    let value = |name: HeaderName| headers.get(name).map_or(&b""[..], |value| value.as_bytes());
    let etag = value(ETAG);
    let date = value(LAST_MODIFIED);
    if etag.is_empty() && date.is_empty() {
        return None;
    }
    let mut name = [0; 16];
    name.copy_from_slice(&blake3::hash(&[etag, b"\n", date].concat()).as_bytes()[..16]);
    Some(protocol::ObjectVersion(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_id_depends_only_on_validators() {
        let version_id = |headers: &[(&str, &str)]| {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            version_id_from_validators(&headers.collect::<HeaderMap>())
        };
        assert_eq!(version_id(&[("content-length", "5")]), None);
        let tag = ("etag", "\"a\"");
        let date = ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT");
        assert_eq!(version_id(&[tag, ("content-length", "5")]), version_id(&[tag]));
        let all = [version_id(&[tag]), version_id(&[date]), version_id(&[tag, date]), version_id(&[("etag", "\"b\"")])];
        assert!(all.iter().enumerate().all(|(i, a)| a.is_some() && all[..i].iter().all(|b| a != b)));
    }
}
