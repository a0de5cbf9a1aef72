//! Serves other nodes of the site from the cache or from downloads in progress. A peer's request normally never causes
//! a download from upstream. Only a workstation or a peer in another zone (a group of nodes behind a slower link) can
//! ask this node to download a file on its behalf (see `fetch/src/zones.rs`).
//!
//! This module opens no connections; it responds on a stream that it is given. Cached bytes are verified before they
//! are sent. If a cached file turns out to be corrupt partway through, the stream ends and the peer continues from
//! another source.
//!
//! # A request from a peer
//!
//! 1. `cluster/src/links.rs` accepts a QUIC stream from a node that has proved that it belongs to the site.
//! 2. This module reads the request and uses `fetch/src/for_peers.rs` to find the object in the cache or among the running
//!    downloads.
//! 3. A completely cached object is transferred in 64 KiB blocks. The receiving node verifies each block against the
//!    object's hash before it forwards any byte of that block (`cluster/src/transfer.rs`).
//! 4. The transfer uses quinn's Cubic. `cluster/src/send_queue.rs` keeps it from filling the queue of the sender's own
//!    interface.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::config::Role;
use imirror_base::os::clock::Clock;
use imirror_cluster::description::encode_object_metadata;
use imirror_cluster::site::Site;
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::{Digest, KeyHash};
use imirror_fetch::{
    ContentForPeer, FetchComponents, NodeHandles, PeerReader, PeerSupplier, RELAY_PIECE_BYTES, RelayFailure,
};
use imirror_protocol::NodeId;
use imirror_protocol::download::timeouts;
use imirror_protocol::transfer::{
    CompleteObjectInfo, GetRequest, OBJECT_BYTES_MAX, PartialObjectInfo, RequestedByteRange, RequestedPart,
    ResponseFrame, VERIFICATION_BLOCK_BYTES, blocks_covering_ranges, data_frame_header,
};
use imirror_protocol::wire::{self, FRAME_HEADER_BYTES_MAX};
use imirror_store::{Blob, CacheEntry, ObjectId, Store};
use imirror_telemetry::Telemetry;
use imirror_upstream::{ClientId, Parallelism, Routes, UnadmittedRequester};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::admission::admit_delegation;
use super::upload_limit::{LIMITED_WRITE_BYTES_MAX, UploadLimit};
use super::workstation_requests::{PermittedDownload, restrict_delegation};

/// Maximum number of bytes that are written to a peer in one call.
const PEER_WRITE_BYTES_MAX: u64 = 256 * 1024;

/// Concurrency limits and timeouts for peer transfers.
#[derive(Debug, Clone, Copy)]
pub struct TransferLimits {
    /// Maximum number of concurrent transfers to all peers together.
    pub transfers: u32,
    /// Maximum number of concurrent transfers to one peer.
    pub transfers_per_peer: u32,
    /// Timeout for receiving a peer's complete request.
    pub request: Duration,
    /// Timeout for writing one piece of at most `PEER_WRITE_BYTES_MAX` bytes to the peer.
    pub stall: Duration,
    /// Whether uploads leave a part of the network interface's speed to other programs.
    pub limits_upload_rate: bool,
    /// Whether nodes in other zones get files from this node.
    pub serves_other_zones: bool,
}

impl Default for TransferLimits {
    fn default() -> Self {
        let request = Duration::from_secs(2);
        let stall = Duration::from_secs(30);
        Self {
            transfers: 256,
            transfers_per_peer: 32,
            request,
            stall,
            limits_upload_rate: false,
            serves_other_zones: true,
        }
    }
}

/// How the sending of a file to a peer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferOutcome {
    /// All requested data was written to the stream.
    Sent,
    /// This node does not have the object.
    NotHere,
    /// The node refused the request, because it has reached its limit of concurrent transfers.
    Busy,
    /// The request was invalid or did not arrive in time.
    BadRequest,
    /// The peer disconnected or stopped reading.
    PeerLeft,
    /// The cached object is damaged, or the download being forwarded failed.
    Interrupted,
}

/// Serves objects to the other nodes of the site. Cheap to clone.
#[derive(Clone)]
pub struct PeerTransferService(Arc<PeerTransferServiceInner>);

struct PeerTransferServiceInner {
    supplier: Arc<PeerSupplier>,
    store: Store,
    routes: Arc<Routes>,
    site: Site,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    limits: TransferLimits,
    in_progress: Mutex<ActiveTransferCounts>,
    upload_limit: Option<UploadLimit>,
}

/// The number of transfers in progress, in total and per peer.
#[derive(Default)]
struct ActiveTransferCounts {
    total: u32,
    per_peer: BTreeMap<NodeId, u32>,
}

impl PeerTransferService {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, limits: TransferLimits) -> Self {
        let upload_limit = limits.limits_upload_rate.then(UploadLimit::new);
        Self(Arc::new(PeerTransferServiceInner {
            supplier: fetch.supplier.clone(),
            store: node.store.clone(),
            routes: node.upstream.routes.clone(),
            site: node.site.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
            limits,
            in_progress: Mutex::default(),
            upload_limit,
        }))
    }

    /// Serves one request for a file from `peer`, which has `role`. Each stream between nodes begins with a tag that
    /// gives its purpose, and that tag must already have been read from `stream`. The future can be cancelled at any time.
    pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer: NodeId,
        role: Role,
        stream: S,
    ) -> TransferOutcome {
        let site = &self.0.site;
        let interface_speed =
            self.0.upload_limit.as_ref().and_then(|_| site.node_details(site.own_node_id()).interface_speed);
        let mut stream = PeerRequestStream { stream, service: self, interface_speed };
        let outcome = self.handle_request(peer, role, &mut stream).await.unwrap_or(TransferOutcome::PeerLeft);
        if matches!(outcome, TransferOutcome::Sent | TransferOutcome::NotHere | TransferOutcome::Busy)
            && stream.finish().await.is_err()
        {
            return TransferOutcome::PeerLeft;
        }
        outcome
    }

    async fn handle_request<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer: NodeId,
        role: Role,
        stream: &mut PeerRequestStream<'_, S>,
    ) -> io::Result<TransferOutcome> {
        // Read the request even if the node is too busy to serve it. If the stream were closed while the peer is still
        // writing, the peer would consider this node broken rather than busy.
        let request = match timeout(self.0.limits.request, stream.read_request()).await {
            Ok(Ok(Some(request))) => request,
            // The peer runs a later version and sent a request type that this version does not know.
            Ok(Ok(None)) => return stream.send_object_not_found().await,
            Ok(Err(_)) | Err(_) => return Ok(TransferOutcome::BadRequest),
        };
        if !self.0.limits.serves_other_zones && self.0.site.is_in_other_zone(peer) {
            return stream.send_object_not_found().await;
        }
        match self.acquire_transfer_slot(peer) {
            Some(_slot) => self.respond(peer, role, stream, &request).await,
            None => stream.send_frame(&ResponseFrame::Busy).await.map(|()| TransferOutcome::Busy),
        }
    }

    /// Reserves a slot for one transfer to `peer`. Returns `None` if the total limit or the per-peer limit of
    /// concurrent transfers has been reached.
    fn acquire_transfer_slot(&self, peer: NodeId) -> Option<TransferSlot<'_>> {
        let limits = &self.0.limits;
        let mut in_progress = self.lock_transfer_counts();
        let to_peer = in_progress.per_peer.get(&peer).copied().unwrap_or(0);
        if in_progress.total >= limits.transfers || to_peer >= limits.transfers_per_peer {
            return None;
        }
        in_progress.total += 1;
        in_progress.per_peer.insert(peer, to_peer + 1);
        Some(TransferSlot { service: self, peer })
    }

    fn lock_transfer_counts(&self) -> MutexGuard<'_, ActiveTransferCounts> {
        self.0.in_progress.lock()
    }

    async fn respond<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer: NodeId,
        role: Role,
        stream: &mut PeerRequestStream<'_, S>,
        request: &GetRequest,
    ) -> io::Result<TransferOutcome> {
        let received_at = Instant::now();
        let key = KeyHash(request.key.0);
        let is_workstation = role == Role::Workstation;
        let client = match &request.delegation {
            Some(delegation) if is_workstation => ClientId::WorkstationRun(peer, delegation.run),
            _ => ClientId::Peer(peer),
        };
        let requester = UnadmittedRequester::for_client(client, Parallelism::Unchanged);
        let _presence = requester.presence();
        let PeerTransferServiceInner { supplier, routes, site, repos, generations, .. } = &*self.0;
        let download = match &request.delegation {
            Some(delegation) if is_workstation => match restrict_delegation(repos, generations, &key, delegation) {
                None => return stream.send_object_not_found().await,
                download => download,
            },
            delegation => delegation.clone().map(|it| PermittedDownload { key, delegation: it, ignored_digest: None }),
        };
        let mut content = pin!(async {
            match &download {
                Some(PermittedDownload { key, delegation, ignored_digest }) => {
                    let Some(admitted) = admit_delegation(routes, site, repos, generations, peer, key, delegation)
                    else {
                        return Ok(ContentForPeer::Nothing);
                    };
                    let requester = requester.admitted_as(admitted);
                    let content = supplier.fetch_for_other_zone(key, delegation, &requester, is_workstation).await?;
                    match ignored_digest {
                        Some(digest) => Ok(supplier.compute_and_compare_digest(content, digest).await),
                        None => Ok(content),
                    }
                }
                None => supplier.find_content_for_peer(&key, request.known_object.map(ObjectId), &requester).await,
            }
        });
        let content = loop {
            match timeout(timeouts::PEER_KEEP_ALIVE, content.as_mut()).await {
                Ok(content) => break content,
                Err(_) => stream.send(&data_frame_header(0)).await?,
            }
        };
        match content {
            Ok(ContentForPeer::Stored(entry, blob)) => {
                self.send_cached_object(stream, request, received_at, &entry, &blob).await
            }
            Ok(ContentForPeer::Partial(reader)) => {
                let ignored_digest = download.as_ref().and_then(|it| it.ignored_digest.as_ref());
                self.send_running_download(stream, request, reader, ignored_digest).await
            }
            Ok(ContentForPeer::Nothing) | Err(_) => stream.send_object_not_found().await,
        }
    }

    async fn send_cached_object<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: &mut PeerRequestStream<'_, S>,
        request: &GetRequest,
        received_at: Instant,
        entry: &Arc<CacheEntry>,
        blob: &Arc<Blob>,
    ) -> io::Result<TransferOutcome> {
        if entry.size > OBJECT_BYTES_MAX {
            return stream.send_object_not_found().await;
        }
        let now = self.0.clock.now();
        let response =
            encode_object_metadata(&entry.url, &entry.head, entry.class, entry.digest.as_ref()).map(|description| {
                ResponseFrame::Finished(CompleteObjectInfo {
                    description,
                    object: entry.object.0,
                    size: entry.size,
                    stored_age: duration_to_millis(now.since(entry.stored_at)),
                    confirmed_age: duration_to_millis(now.since(entry.revalidated_at())),
                    lookup_time: duration_to_millis(received_at.elapsed()),
                })
            });
        let frame = response.and_then(|response| response.encode().ok());
        let Some(frame) = frame else { return stream.send_object_not_found().await };
        stream.send(&frame).await?;
        if request.want == RequestedPart::Head {
            return Ok(TransferOutcome::Sent);
        }
        if request.needs_block_hashes {
            stream.send(blob.block_hash_bytes()).await?;
        }
        for blocks in blocks_covering_ranges(&request.spans, entry.size) {
            let mut offset = blocks.start * VERIFICATION_BLOCK_BYTES;
            let end = (blocks.end * VERIFICATION_BLOCK_BYTES).min(entry.size);
            while offset < end {
                let chunk = match blob.read_bytes(offset..end.min(offset + PEER_WRITE_BYTES_MAX)).await {
                    Ok(chunk) => chunk,
                    Err(fault) => {
                        self.0.telemetry.count_and_record_failure(self.0.clock.now(), entry.url.as_str(), &fault);
                        self.0.store.remove_if_damaged(entry, &fault).await;
                        return Ok(TransferOutcome::Interrupted);
                    }
                };
                stream.send(&chunk).await?;
                self.0.telemetry.count_bytes_to_peers(chunk.len() as u64);
                offset += chunk.len() as u64;
            }
        }
        Ok(TransferOutcome::Sent)
    }

    async fn send_running_download<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: &mut PeerRequestStream<'_, S>,
        request: &GetRequest,
        mut reader: Box<PeerReader>,
        ignored_digest: Option<&Digest>,
    ) -> io::Result<TransferOutcome> {
        let metadata = reader.download().object_metadata();
        let total = reader.download().total_len();
        let age = metadata.confirmed_at.map_or(Duration::ZERO, |confirmed_at| self.0.clock.now().since(confirmed_at));
        let confirmed_age = duration_to_millis(age);
        if total.is_some_and(|total| total > OBJECT_BYTES_MAX) {
            return stream.send_object_not_found().await;
        }
        // A peer that has requested a digest must learn whose server the unverified bytes come from.
        let is_requested_by_url = KeyHash(request.key.0) == metadata.url.key_hash();
        let url = if is_requested_by_url { metadata.url.clone() } else { reader.download().originally_requested_url() };
        // The response must name the digest that the peer has requested. The peer verifies the bytes itself.
        let digest = metadata.digest.as_ref().or(ignored_digest);
        let response = encode_object_metadata(&url, &metadata.head, metadata.class, digest)
            .map(|description| ResponseFrame::Partial(PartialObjectInfo { description, total, confirmed_age }));
        let frame = response.and_then(|response| response.encode().ok());
        let Some(frame) = frame else { return stream.send_object_not_found().await };
        stream.send(&frame).await?;
        if request.want == RequestedPart::Head {
            return Ok(TransferOutcome::Sent);
        }
        let RequestedByteRange { start: mut offset, end } =
            request.spans.first().copied().unwrap_or(RequestedByteRange { start: 0, end: u64::MAX });
        while offset < end {
            let range = offset..end.min(offset.saturating_add(PEER_WRITE_BYTES_MAX));
            let mut next = pin!(reader.next_chunk(range));
            let arrived = loop {
                match timeout(timeouts::PEER_KEEP_ALIVE, next.as_mut()).await {
                    Ok(arrived) => break arrived,
                    // Sending the keep-alive also detects a peer that has disconnected.
                    Err(_) => stream.send(&data_frame_header(0)).await?,
                }
            };
            match arrived {
                Ok(Some(chunk)) => {
                    for piece in chunk.chunks(RELAY_PIECE_BYTES) {
                        stream.send(&[&data_frame_header(piece.len()), piece].concat()).await?;
                    }
                    self.0.telemetry.count_bytes_to_peers(chunk.len() as u64);
                    offset += chunk.len() as u64;
                }
                Ok(None) => break,
                Err(failure) => {
                    if failure == RelayFailure::WrongContent {
                        stream.send_frame(&ResponseFrame::Retracted).await?;
                    }
                    stream.send_frame(&ResponseFrame::Interrupted).await?;
                    return Ok(TransferOutcome::Interrupted);
                }
            }
        }
        let complete = reader.download().committed_cache_entry().map(|entry| (entry.object.0, entry.size));
        stream.send_frame(&ResponseFrame::Complete(complete)).await.map(|()| TransferOutcome::Sent)
    }
}

/// A reservation for one of the limited concurrent transfers to peers. Dropping the value releases the reservation.
struct TransferSlot<'a> {
    service: &'a PeerTransferService,
    peer: NodeId,
}

impl Drop for TransferSlot<'_> {
    fn drop(&mut self) {
        let mut in_progress = self.service.lock_transfer_counts();
        in_progress.total -= 1;
        if let Some(count) = in_progress.per_peer.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                in_progress.per_peer.remove(&self.peer);
            }
        }
    }
}

/// The stream on which a peer sends one request and receives the response. Writes fail after `TransferLimits::stall`.
struct PeerRequestStream<'a, S> {
    stream: S,
    service: &'a PeerTransferService,
    /// The speed of this node's network interface in Mbit/s, for the upload limit.
    interface_speed: Option<u32>,
}

impl<S: AsyncRead + Unpin> PeerRequestStream<'_, S> {
    /// Reads the peer's request. Returns `None` if this version of imirror does not know the request type.
    async fn read_request(&mut self) -> io::Result<Option<GetRequest>> {
        let mut bytes = Vec::with_capacity(256);
        let mut stream = (&mut self.stream).take((FRAME_HEADER_BYTES_MAX + GetRequest::BODY_MAX) as u64);
        loop {
            let header = wire::parse_header(&bytes).map_err(io::Error::other)?;
            if header.is_some_and(|header| header.body > GetRequest::BODY_MAX) {
                return Err(io::Error::other(wire::WireError::TooLong(GetRequest::BODY_MAX as u64)));
            }
            if let Some(header) = header.filter(|header| bytes.len() >= header.head + header.body) {
                return GetRequest::decode(&bytes[..header.head + header.body]).map_err(io::Error::other);
            }
            if stream.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> PeerRequestStream<'_, S> {
    async fn send_frame(&mut self, response: &ResponseFrame) -> io::Result<()> {
        let frame = response.encode().map_err(io::Error::other)?;
        self.send(&frame).await
    }

    async fn send_object_not_found(&mut self) -> io::Result<TransferOutcome> {
        self.send_frame(&ResponseFrame::NotHere).await.map(|()| TransferOutcome::NotHere)
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let limit = self.service.0.upload_limit.as_ref();
        for chunk in bytes.chunks(limit.map_or(PEER_WRITE_BYTES_MAX as usize, |_| LIMITED_WRITE_BYTES_MAX)) {
            let delay = limit.map(|limit| limit.delay_for(chunk.len(), self.interface_speed, Instant::now()));
            if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
                tokio::time::sleep(delay).await;
            }
            timeout(self.service.0.limits.stall, self.stream.write_all(chunk)).await??;
        }
        Ok(())
    }

    async fn finish(&mut self) -> io::Result<()> {
        timeout(self.service.0.limits.stall, self.stream.shutdown()).await?
    }
}

fn duration_to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
