//! Fetches content through a node in another zone. `for_peers.rs` downloads content on behalf of other zones.
//!
//! A zone is a group of nodes on one fast network. A zone behind a slow link lets its parent zone, which has better
//! internet access, do its downloads, so that both zones get the content while it crosses the link once. A zone whose
//! uplink has failed downloads through any zone that has its own uplink.
//!
//! # A download in a site with several zones
//!
//! 1. `protocol/src/zones.rs` classifies each peer as near or far, based on configured zone names, round-trip times and
//!    test transfers. `protocol/src/zones/view.rs` groups the peers into zones and finds the parent zone.
//!    `cluster/src/site/zones.rs` measures the round-trip times and link speeds.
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
//! Timeouts for a peer grow with the round-trip time to that peer (`protocol/src/response_times.rs`).

use std::sync::Arc;

use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_protocol::{DownloadRoute, NodeId};
use imirror_telemetry::reasons::DOWNLOAD_SOURCE_LOG_TARGET;
use imirror_upstream::{HostHealth, Routes};

use super::download::{PeerCandidate, PeerScope};
use super::peers::PeerFetcher;
use super::start::DownloadStarter;
use super::{Download, FetchRequest, NodeHandles};

/// Another node's uplink is tried after this many silent mirrors, so that it can respond before pacman gives up.
const MIRRORS_BEFORE_FALLBACK_NODE_MAX: usize = 2;

/// Falls back to another node's uplink, and explains the choice of a source.
pub(super) struct ZoneFetcher {
    name: String,
    routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    site: Site,
    starter: Arc<DownloadStarter>,
    peers: Arc<PeerFetcher>,
}

impl ZoneFetcher {
    pub(super) fn new(node: &NodeHandles, starter: &Arc<DownloadStarter>, peers: &Arc<PeerFetcher>) -> Arc<Self> {
        Arc::new(Self {
            name: node.options.name.clone(),
            routes: node.upstream.routes.clone(),
            host_health: node.upstream.host_health.clone(),
            site: node.site.clone(),
            starter: starter.clone(),
            peers: peers.clone(),
        })
    }

    /// Returns the place of another node's uplink among `mirrors`, or `None` if `fetch` may not use one. It comes first
    /// if this node is known to have no route to upstream.
    pub(super) fn place_of_fallback_node(&self, fetch: &FetchRequest, mirrors: &[Url]) -> Option<usize> {
        let site = &self.site;
        if !fetch.plan.may_fall_back_to_other_zone() || fetch.cached.is_some() {
            return None;
        }
        if !site.has_multiple_zones() && self.postponed_server(fetch).is_none() {
            return None;
        }
        // A detour would send the file over the link without leaving a copy in the other zone.
        let detour = fetch.sources.first().and_then(|it| self.routes.detour_server(it.host(), it.port()));
        let has_far_detour = fetch.plan.may_delegate() && detour.is_some_and(|server| site.is_in_other_zone(server));
        let is_down = mirrors.iter().all(|mirror| self.host_health.known_outage_error(mirror).is_some());
        Some(if has_far_detour || is_down { 0 } else { mirrors.len().min(MIRRORS_BEFORE_FALLBACK_NODE_MAX) })
    }

    /// Returns the server that downloads for this workstation, if `fetch` tries the workstation's own uplink first.
    fn postponed_server(&self, fetch: &FetchRequest) -> Option<NodeId> {
        let is_postponed = fetch.plan.may_delegate() && self.starter.prefers_own_uplink(fetch);
        if is_postponed { self.site.delegated_server(&fetch.key) } else { None }
    }

    /// Starts a download from a node that has the file or may have a working uplink. That is a node in another zone, or
    /// this workstation's server.
    pub(super) async fn fetch_from_fallback_node(&self, fetch: &FetchRequest) -> Option<Arc<Download>> {
        let site = &self.site;
        let other_zone = if fetch.plan.may_delegate() { site.fallback_node_in_other_zone(&fetch.key) } else { None };
        let delegate = self.postponed_server(fetch).or(other_zone).map(|peer| PeerCandidate {
            delegation: fetch.to_delegation_message(true),
            ..PeerCandidate::new(peer, fetch.key)
        });
        // This search runs beside the upstream request, which keeps the fetch's own sources and the lease.
        let sources = self.starter.sources_for(fetch);
        let mut search = sources.search(site, PeerScope::Far, fetch.possible_cache_keys()).ending_with(delegate);
        while let Some(candidate) = search.next_peer().await {
            let peer = candidate.peer;
            if let Some(download) = self.peers.download_from_candidate_peer(fetch, &sources, &candidate).await {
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
                None if self.site.has_no_peers() => {}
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
            DownloadRoute::Parent(peer) if self.site.node_details(peer).is_near => {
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
        tracing::debug!(target: DOWNLOAD_SOURCE_LOG_TARGET, url = %fetch.url, "{} {reason}", self.name);
    }

    fn describe_peer(&self, peer: NodeId) -> String {
        let site = &self.site;
        match site.node_details(peer) {
            details if details.is_near => format!("{} in the same zone", site.node_display_name(peer)),
            details => format!("{} in zone {}", site.node_display_name(peer), details.zone),
        }
    }
}
