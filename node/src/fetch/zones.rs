//! Fetches content through a node in another zone, and downloads content on behalf of other zones.
//!
//! A zone is a group of nodes on one fast network. A zone behind a slow link lets its parent zone, which has better
//! internet access, do its downloads, so that both zones get the content while it crosses the link once. A zone whose
//! uplink has failed downloads through any zone that has its own uplink.
//!
//! # A download in a site with several zones
//!
//! 1. `protocol/src/zones.rs` classifies each peer as near or far, based on configured zone names, round-trip times and
//!    test transfers. `protocol/src/zones/view.rs` groups the peers into zones and finds the parent zone.
//!    `cluster/site/zones.rs` measures the round-trip times and link speeds.
//! 2. `protocol/src/download/search.rs` first yields the nodes in its own zone that have the file, and then requests a
//!    lease. `protocol/src/cluster/routing.rs` requests the zone's lease before the site's lease. In a site with one
//!    zone, only the site's lease is requested. A node that knows a file's digest requests leases for both the digest
//!    and the URL, in parallel. The lease for the URL lets that node share the download with nodes that lack the
//!    metadata and know only the URL.
//! 3. On the node that holds the zone's lease, `protocol/src/zones/route.rs` chooses the source: the parent zone, a
//!    node in another zone that has the file, or upstream.
//! 4. This module asks the parent zone to download the file, or tries another zone if upstream is unreachable. It also
//!    records why the source was chosen, for `imirror why`.
//!
//! Timeouts for a peer grow with the round-trip time to that peer (`protocol/src/response_times.rs`). A node sends
//! messages about zones only to peers that have sent a zone report, which shows that they support zones. Nodes that run
//! an earlier version therefore never receive these messages, and remain members of the site.

use std::sync::Arc;

use http::StatusCode;
use http::header::USER_AGENT;
use imirror_protocol::transfer::{DelegatedDownload, RequestingClient};
use imirror_protocol::wire::{BoundedBytes, OptionalTrailingField};
use imirror_protocol::{DownloadRoute, Key, LeaseRequestDetails, NodeId};

use super::download::{PeerCandidate, PeerScope};
use super::{ContentForPeer, Download, FetchOutcome, FetchRequest, Fetcher};
use crate::cluster::description::{ObjectMetadata, decode_object_metadata, encode_object_metadata};
use crate::content::{KeyHash, Url};
use crate::family::{ContentClass, DigestOrigin, VersionSelector, classify_url, package_manager_for_user_agent};
use crate::fault::Fault;
use crate::repository::{ExpectedChecksum, ResolvedUrl};
use crate::rules::FetchPurpose;
use crate::store::CachedResponseHead;
use crate::telemetry::reasons::DOWNLOAD_SOURCE_LOG_TARGET;
use crate::upstream::Requester;

/// Another node's uplink is tried after this many silent mirrors, so that it can respond before pacman gives up.
const MIRRORS_BEFORE_FALLBACK_NODE_MAX: usize = 2;

impl FetchRequest {
    /// Returns the cache key of the URL, under which a node that does not know the digest requests this package.
    pub(super) fn alternative_cache_key_by_url(&self) -> Option<KeyHash> {
        let by_url = self.url.key_hash();
        let is_needed = self.needed.expected.class == ContentClass::Package && by_url != self.key;
        // If the URL contains the digest, every node knows the digest, so no second key is needed.
        (is_needed && classify_url(&self.url).digest.is_none()).then_some(by_url)
    }

    pub(super) fn download_lease_details(&self) -> LeaseRequestDetails {
        LeaseRequestDetails {
            alias: self.alternative_cache_key_by_url().map(|alias| Key(alias.0)),
            // Without a size, the coordinator does not weigh another zone's link against this zone's uplink.
            size: if self.plan.may_fall_back_to_other_zone { self.needed.expected.size() } else { None },
            can_delegate: self.plan.may_delegate,
        }
    }

    /// Builds the message that asks another node to perform this fetch. See [`DelegatedDownload::is_direct`].
    pub(super) fn to_delegation_message(&self, is_direct: bool) -> Option<DelegatedDownload> {
        let head = CachedResponseHead { status: StatusCode::OK, headers: self.headers.clone() };
        Some(DelegatedDownload {
            description: encode_object_metadata(
                &self.url,
                &head,
                self.needed.expected.class,
                self.needed.expected.digest(),
            )?,
            source: BoundedBytes::truncated(self.sources.first()?.as_str().as_bytes()),
            size: self.needed.expected.size(),
            is_direct,
            client: OptionalTrailingField(
                self.requester.client_address().map_or(RequestingClient::Node, RequestingClient::Address),
            ),
            run: OptionalTrailingField(self.requester.run_number()),
        })
    }
}

impl Fetcher {
    /// Returns the content for `key` to serve a node of another zone, and downloads it if necessary.
    ///
    /// # Errors
    /// Fails if the cached object cannot be read.
    pub async fn fetch_for_other_zone(
        &self,
        key: &KeyHash,
        delegation: &DelegatedDownload,
        requester: &Requester,
        is_from_workstation: bool,
    ) -> Result<ContentForPeer, Fault> {
        let Some(fetch) = self.parse_delegated_fetch(key, delegation) else { return Ok(ContentForPeer::Nothing) };
        let fetch = FetchRequest { requester: requester.clone(), ..fetch };
        let components = self.components();
        // apt would pipeline its requests on one connection. The order in which they arrive here is close enough.
        let agent = fetch.headers.get(USER_AGENT).and_then(|agent| package_manager_for_user_agent(agent.as_bytes()));
        requester.set_early(is_from_workstation && agent.is_some_and(|agent| agent.name == "apt"));
        let find_entry = async || Some(components.find_usable_copy(&fetch.url, &fetch.needed).await?.entry);
        let mut entry = find_entry().await;
        if entry.is_none() {
            let (outcome, _) = match self.find_download_to_join(&fetch) {
                Some(download) => (FetchOutcome::Downloading(download), true),
                None if delegation.is_direct => self.fetch_upstream_without_lease(&fetch).await,
                None => self.fetch(fetch.clone()).await,
            };
            if let FetchOutcome::Downloading(download) = outcome {
                download.add_client(requester);
                return Ok(ContentForPeer::Partial(Box::new(download.open_for_peer())));
            }
            entry = find_entry().await;
        }
        let Some(entry) = entry else { return Ok(ContentForPeer::Nothing) };
        let blob = components.store.open_blob(&entry).await?;
        Ok(ContentForPeer::Stored(entry, blob))
    }

    /// Builds the fetch that a node in another zone has requested from this node in `delegation`. Returns `None` if
    /// that message is invalid or describes content whose cache key is not `key`.
    fn parse_delegated_fetch(&self, key: &KeyHash, delegation: &DelegatedDownload) -> Option<FetchRequest> {
        let ObjectMetadata { url, head, class, digest } = decode_object_metadata(key, &delegation.description)?;
        let source = Url::parse(std::str::from_utf8(&delegation.source).ok()?).ok()?;
        let mut expected = classify_url(&url).expected_content();
        expected.class = class;
        if let Some(digest) = digest {
            expected.selector =
                VersionSelector::Exact(ExpectedChecksum { digest, size: delegation.size }, DigestOrigin::Peer);
        }
        // Without a digest, only this node's own configuration can establish that `source` is a mirror of `url`.
        let resolved = self.components().options.repos.resolve(&source);
        if resolved.key != url && expected.digest().is_none() {
            return None;
        }
        let resolved = ResolvedUrl { key: url, sources: resolved.sources };
        let fetch = FetchRequest {
            headers: head.headers,
            ..self.components().new_fetch(resolved, expected, FetchPurpose::Node)
        };
        (fetch.key == *key && fetch.plan.trusts_peers && fetch.plan.may_delegate && !fetch.has_credentials())
            .then_some(fetch)
    }

    /// Returns the place of another node's uplink among `mirrors`, or `None` if `fetch` may not use one. It comes first
    /// if this node is known to have no route to upstream.
    pub(super) fn place_of_fallback_node(&self, fetch: &FetchRequest, mirrors: &[Url]) -> Option<usize> {
        let site = &self.components().site;
        let upstreams = &self.components().upstreams;
        if !fetch.plan.may_fall_back_to_other_zone || fetch.cached.is_some() {
            return None;
        }
        if !site.has_multiple_zones() && self.postponed_server(fetch).is_none() {
            return None;
        }
        // A detour would send the file over the link without leaving a copy in the other zone.
        let detour = fetch.sources.first().and_then(|it| upstreams.detour_server(it.host(), it.port()));
        let has_far_detour = fetch.plan.may_delegate && detour.is_some_and(|server| site.is_in_other_zone(server));
        let is_down = mirrors.iter().all(|mirror| upstreams.known_outage_error(mirror).is_some());
        Some(if has_far_detour || is_down { 0 } else { mirrors.len().min(MIRRORS_BEFORE_FALLBACK_NODE_MAX) })
    }

    /// Returns the server that downloads for this workstation, if `fetch` tries the workstation's own uplink first.
    fn postponed_server(&self, fetch: &FetchRequest) -> Option<NodeId> {
        let is_postponed = fetch.plan.may_delegate && self.prefers_own_uplink(fetch);
        if is_postponed { self.components().site.delegated_server(&fetch.key) } else { None }
    }

    /// Starts a download from a node that has the file or may have a working uplink. That is a node in another zone, or
    /// this workstation's server.
    pub(super) async fn fetch_from_fallback_node(&self, fetch: &FetchRequest) -> Option<Arc<Download>> {
        let site = &self.components().site;
        let other_zone = if fetch.plan.may_delegate { site.fallback_node_in_other_zone(&fetch.key) } else { None };
        let delegate = self.postponed_server(fetch).or(other_zone).map(|peer| PeerCandidate {
            delegation: fetch.to_delegation_message(true),
            ..PeerCandidate::new(peer, fetch.key)
        });
        // This search runs beside the upstream request, which keeps the fetch's own sources and the lease.
        let sources = self.sources_for(fetch);
        let mut search = sources.search(site, PeerScope::Far, fetch.possible_cache_keys()).ending_with(delegate);
        while let Some(candidate) = search.next_peer().await {
            let peer = candidate.peer;
            if let Some(download) = self.download_from_candidate_peer(fetch, &sources, &candidate).await {
                self.log_source_reason(
                    fetch,
                    format_args!("read from {}, because upstream did not respond", self.describe_peer(peer)),
                );
                return Some(download);
            }
        }
        None
    }

    /// Logs why `peer`, or else upstream, was chosen as the source. `route` is set if the choice involved another
    /// network zone.
    pub(super) fn log_source_choice(&self, fetch: &FetchRequest, route: Option<DownloadRoute>, peer: Option<NodeId>) {
        let Some(route) = route else {
            return match peer {
                Some(peer) => self.log_source_reason(
                    fetch,
                    format_args!("read from {}, which had the file or was downloading it", self.describe_peer(peer)),
                ),
                None if self.components().site.has_no_peers() => {}
                None => self.log_source_reason(
                    fetch,
                    format_args!("fetched from upstream, because no other node had the file"),
                ),
            };
        };
        let megabits = |bytes_per_second: u64| bytes_per_second.div_ceil(125_000);
        let reason = match route {
            DownloadRoute::FarHolder { peer, .. } => {
                format!("read from {}, because no node in this zone had the file", self.describe_peer(peer))
            }
            DownloadRoute::RunningDownload { peer, .. } => {
                format!("read from {}, which was already downloading the file", self.describe_peer(peer))
            }
            DownloadRoute::Parent(peer) if self.components().site.node_details(peer).is_near => {
                format!("fetched through {}, because that node is a server", self.describe_peer(peer))
            }
            DownloadRoute::Parent(peer) => {
                format!("fetched through {}, because that zone has better internet access", self.describe_peer(peer))
            }
            DownloadRoute::FasterUpstream { upstream_rate, link_rate } => format!(
                "fetched from upstream at up to {} Mbit/s, because the link to the zone that had the file carries only {} Mbit/s",
                megabits(upstream_rate),
                megabits(link_rate)
            ),
            DownloadRoute::MeasureUpstream => {
                "fetched from upstream instead of through another zone, to measure this zone's uplink".into()
            }
        };
        self.log_source_reason(fetch, format_args!("{reason}"));
    }

    /// Records why a source was chosen, for `imirror why`.
    fn log_source_reason(&self, fetch: &FetchRequest, reason: std::fmt::Arguments<'_>) {
        tracing::debug!(target: DOWNLOAD_SOURCE_LOG_TARGET, url = %fetch.url, "{} {reason}", self.components().options.name);
    }

    fn describe_peer(&self, peer: NodeId) -> String {
        let site = &self.components().site;
        match site.node_details(peer) {
            details if details.is_near => format!("{} in the same zone", site.node_display_name(peer)),
            details => format!("{} in zone {}", site.node_display_name(peer), details.zone),
        }
    }
}
