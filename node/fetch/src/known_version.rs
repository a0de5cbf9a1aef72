//! Reads large metadata, such as pacman's `extra.db`, from another server that already has its new version.
//!
//! The request to the client's mirror names the entity tag of that version. Only if the mirror confirms this tag do
//! the known bytes become the body of its response, which then passes the same checks as any other response.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::header::{CONTENT_LENGTH, ETAG, IF_MODIFIED_SINCE};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::tasks;
use imirror_cluster::site::Site;
use imirror_cluster::transfer::KnownContentHashes;
use imirror_content::Url;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::supplier::{SUPPLIER_HEADER, find_supplier};
use imirror_content::rules::version::{
    add_etags, conditional_headers, has_reliable_etag, not_modified_confirms_cached_response,
};
use imirror_content::rules::{CachedResponseHead, packages};
use imirror_protocol::NodeId;
use imirror_protocol::download::timeouts;
use imirror_store::ObjectId;
use imirror_telemetry::Telemetry;
use imirror_upstream::{UpstreamBody, UpstreamClient, UpstreamResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::offer::AcceptedOffer;
use super::peers::PeerFetcher;
use super::{FetchRequest, NodeHandles};

/// Smaller top-level metadata is not worth a query to the servers at each revalidation. The limit also
/// excludes Release files, which have no checksum, so that one damaged download would spread to all servers.
const SHARED_METADATA_BYTES_MIN: u64 = 1 << 20;

/// A version of a file that another server has cached.
struct KnownVersion {
    head: CachedResponseHead,
    length: u64,
    peer: NodeId,
    object: ObjectId,
}

/// Combines a mirror's confirmation with a peer's bytes.
pub(super) struct KnownVersionFetcher {
    upstreams: Arc<UpstreamClient>,
    site: Site,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    peers: Arc<PeerFetcher>,
}

impl KnownVersionFetcher {
    pub(super) fn new(node: &NodeHandles, peers: &Arc<PeerFetcher>) -> Arc<Self> {
        Arc::new(Self {
            upstreams: node.upstream.client.clone(),
            site: node.site.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            peers: peers.clone(),
        })
    }

    /// Requests top-level metadata from `source` if the site knows another version than the cached one. A 304 in the result
    /// confirms the cached version. Returns `None` if an ordinary request is needed.
    pub(super) async fn request_with_known_version(
        &self,
        fetch: &FetchRequest,
        source: &Url,
    ) -> Result<Option<UpstreamResponse>, Fault> {
        let Some(known) = self.find_later_version_on_servers(fetch).await else { return Ok(None) };
        let cached = fetch.cached.as_ref().map(|entry| &entry.head.headers).filter(|it| is_identified_by_tag(it));
        let mut request = fetch.upstream_request(Method::GET, source, &self.hops);
        // Varnish never matches a list of tags, so the cached version is named only to a mirror that may be lagging.
        let is_supplier = find_supplier(&known.head.headers, std::slice::from_ref(source)).is_some();
        let alternative = if is_supplier { None } else { cached };
        request.headers.extend(conditions_for_either(&known.head.headers, alternative));
        let response = self.upstreams.fetch(request).await?;
        if response.status != StatusCode::NOT_MODIFIED || cached.is_some_and(|it| has_tag_of(&response.headers, it)) {
            return Ok(Some(response));
        }
        if !has_tag_of(&response.headers, &known.head.headers) {
            return Ok(None);
        }
        let Some(chunks) = self.read_known_content(fetch, &known).await else { return Ok(None) };
        let mut headers = packages::merge_not_modified_headers(&known.head, &response.headers).headers;
        headers.remove(SUPPLIER_HEADER);
        headers.insert(CONTENT_LENGTH, known.length.into());
        let body = UpstreamBody::assembled(chunks, &headers, source.host());
        Ok(Some(UpstreamResponse { status: StatusCode::OK, headers, body, ..response }))
    }

    /// Returns the version that upstream has last confirmed to a server in this zone, unless this node has cached it.
    async fn find_later_version_on_servers(&self, fetch: &FetchRequest) -> Option<KnownVersion> {
        if !fetch.plan.trusts_peers() || !fetch.plan.may_use_peers() {
            return None;
        }
        let cached = fetch.cached.as_ref().filter(|cached| cached.size >= SHARED_METADATA_BYTES_MIN)?;
        let site = &self.site;
        let holders = site.peers_to_fetch_from(&fetch.key).sources;
        let queries: FuturesUnordered<_> =
            holders.iter().map(|holder| self.query_version(fetch, holder.peer)).collect();
        let offers: Vec<_> = queries.take_until(tokio::time::sleep(timeouts::PEER_SILENCE)).collect().await;
        let (peer, offer) = offers.into_iter().flatten().max_by_key(|(_, offer)| offer.confirmed_at)?;
        let object = offer.object?;
        if object == cached.object
            || offer.confirmed_at < cached.revalidated_at()
            || !is_identified_by_tag(&offer.head.headers)
        {
            return None;
        }
        Some(KnownVersion { head: offer.head, length: offer.total?, peer, object })
    }

    async fn query_version(&self, fetch: &FetchRequest, peer: NodeId) -> Option<(NodeId, AcceptedOffer)> {
        let offer = self.site.request_metadata_from_peer(peer, &fetch.key, timeouts::PEER_RESPONSE).await?;
        Some((peer, self.peers.accept_offer(fetch, &fetch.key, &offer)?))
    }

    /// Starts to read `known`. If its peer fails or misses the deadline, the chunks end early, and the download resumes at
    /// the mirror.
    async fn read_known_content(&self, fetch: &FetchRequest, known: &KnownVersion) -> Option<mpsc::Receiver<Bytes>> {
        let deadline = Instant::now() + timeouts::DEADLINE;
        let request = self.site.request_object_from_peer(
            known.peer,
            &fetch.key,
            KnownContentHashes::Nothing,
            0..u64::MAX,
            timeouts::PEER_RESPONSE,
        );
        let (mut body, offer) = timeout_at(deadline, request).await.ok()??;
        if offer.object != Some(known.object) {
            return None;
        }

        let (sender, chunks) = mpsc::channel(1);
        let telemetry = self.telemetry.clone();
        tasks::spawn("read metadata from a peer", async move {
            while let Ok(Ok(Some(chunk))) = timeout_at(deadline, body.next_chunk()).await {
                telemetry.count_bytes_from_peers(chunk.len() as u64);
                if sender.send(chunk).await.is_err() {
                    break;
                }
            }
        });
        Some(chunks)
    }
}

/// Returns whether an entity tag identifies the bytes of `version` without a date. Different bytes can share a weak tag.
fn is_identified_by_tag(version: &HeaderMap) -> bool {
    has_reliable_etag(version) && !version.get_all(ETAG).iter().any(|tag| tag.as_bytes().starts_with(b"W/"))
}

/// Returns the conditions for a 304 if upstream has either version. They include no date, because that fits only one.
fn conditions_for_either(known: &HeaderMap, cached: Option<&HeaderMap>) -> HeaderMap {
    let mut validators = known.clone();
    if let Some(cached) = cached {
        add_etags(&mut validators, cached);
    }
    let mut conditions = conditional_headers(&validators);
    conditions.remove(IF_MODIFIED_SINCE);
    conditions
}

/// Returns whether the headers of a 304 name an entity tag of `version`. A 304 without a tag could mean either version.
fn has_tag_of(not_modified: &HeaderMap, version: &HeaderMap) -> bool {
    not_modified.contains_key(ETAG) && not_modified_confirms_cached_response(version, not_modified)
}
