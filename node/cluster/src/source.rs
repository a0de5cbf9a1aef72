//! Downloads an object from a peer, and records how the peer performed, so that peers can be ranked as sources.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use imirror_base::fault::Fault;
use imirror_content::KeyHash;
use imirror_protocol::download::timeouts;
use imirror_protocol::transfer::{
    CompleteObjectInfo, DelegatedDownload, ObjectDescription, PartialObjectInfo, RequestedByteRange, RequestedPart,
};
use imirror_protocol::{Key, NodeId, PeerRequestOutcome};
use imirror_store::{BlockHashes, ObjectId};
use tokio::time::{Instant, timeout};

use super::description::{ObjectMetadata, decode_description, decode_object_metadata};
use super::links::PeerStream;
use super::site::Site;
use super::transfer::{
    self, CompleteObjectTransfer, KnownContentHashes, ObjectRequest, PartialObjectTransfer, PeerResponse,
    TransferError, TransferErrorKind, TransferTimeouts,
};

/// The details that a peer sends about a requested object before the content: its metadata, size, hash and time since
/// revalidation.
#[derive(Debug)]
pub struct PeerObjectInfo {
    pub metadata: ObjectMetadata,
    pub total: Option<u64>,
    /// The object's content hash. It is not known while the peer is still downloading the object.
    pub object: Option<ObjectId>,
    /// The time since the object was last revalidated with upstream. It includes the time that the request and the
    /// response were in transit, so that no delay can make a copy look younger than it is.
    pub confirmed_age: Duration,
}

impl PeerObjectInfo {
    /// Returns whether the content is arriving from upstream now, directly or through other nodes, and is therefore
    /// current. A peer's running download can also be a copy of a file that another node cached long ago.
    pub fn is_arriving_from_upstream(&self) -> bool {
        self.object.is_none() && self.confirmed_age.is_zero()
    }
}

/// A stream of an object's bytes, or a range of them, from a peer.
#[derive(Debug)]
pub struct PeerDownload {
    tracked_request: TrackedPeerRequest,
    /// The peer's display name.
    name: String,
    transfer: PeerTransfer,
    /// The offset in the object of the next byte to receive from the peer.
    offset: u64,
    end: u64,
}

#[derive(Debug)]
enum PeerTransfer {
    Finished(CompleteObjectTransfer<PeerStream>),
    Partial(PartialObjectTransfer<PeerStream>),
}

/// One object request to a peer. Dropping this value reports the request's outcome to the cluster state machine, which
/// ranks peers by their outcomes.
#[derive(Debug)]
struct TrackedPeerRequest {
    site: Site,
    peer: NodeId,
    requested_at: Instant,
    /// The number of content bytes received.
    received: u64,
    outcome: Option<PeerRequestOutcome>,
}

impl TrackedPeerRequest {
    fn begin(site: &Site, peer: NodeId) -> Self {
        site.record_peer_request_started(peer);
        Self { site: site.clone(), peer, requested_at: Instant::now(), received: 0, outcome: None }
    }

    fn record_success(&mut self) {
        self.outcome.get_or_insert(PeerRequestOutcome::Served(self.requested_at.elapsed()));
    }

    fn record_failure(&mut self, failure: &TransferError) {
        self.outcome = Some(failure.to_request_outcome());
    }

    /// Returns the object metadata in `info` unchanged. `None` means that the peer sent invalid metadata, and the
    /// request is then recorded as one in which the peer sent corrupt data.
    fn record_if_metadata_invalid(&mut self, info: Option<PeerObjectInfo>) -> Option<PeerObjectInfo> {
        if info.is_none() {
            self.outcome = Some(PeerRequestOutcome::Wrong);
        }
        info
    }
}

impl Drop for TrackedPeerRequest {
    fn drop(&mut self) {
        // If this node stopped reading before the transfer had an outcome, record the transfer as successful, because
        // the peer has done nothing wrong.
        let outcome = self.outcome.unwrap_or_else(|| PeerRequestOutcome::Served(self.requested_at.elapsed()));
        self.site.record_peer_request_finished(self.peer, outcome);
        self.site.record_download_rate(Some(self.peer), self.received, self.requested_at.elapsed());
    }
}

impl Site {
    /// Requests `range` of the object for `key` from `peer`. `first_byte_timeout` is the timeout for the start of the
    /// response. Returns `None` if the peer cannot serve the object or does not respond. The outcome is recorded, so
    /// that later requests prefer fast and reliable peers.
    pub async fn request_object_from_peer(
        &self,
        peer: NodeId,
        key: &KeyHash,
        known_content: KnownContentHashes,
        range: Range<u64>,
        first_byte_timeout: Duration,
    ) -> Option<(PeerDownload, PeerObjectInfo)> {
        let spans = if range == (0..u64::MAX) {
            Vec::new()
        } else {
            vec![RequestedByteRange { start: range.start, end: range.end }]
        };
        let request = ObjectRequest { spans, ..request_for_content(key, known_content) };
        self.start_peer_download(peer, request, Some(key), range, first_byte_timeout, timeouts::STALLED_RELAY).await
    }

    /// Requests the whole object for `key` from `peer`. With a `delegation`, the peer downloads the object if it does not
    /// have it. `wait_max` limits the time for which the peer may signal that it is waiting for the object itself.
    pub async fn request_whole_object_from_peer(
        &self,
        peer: NodeId,
        key: &KeyHash,
        delegation: Option<DelegatedDownload>,
        first_byte_timeout: Duration,
        wait_max: Duration,
    ) -> Option<(PeerDownload, PeerObjectInfo)> {
        let request = ObjectRequest { delegation, ..request_for_content(key, KnownContentHashes::Nothing) };
        self.start_peer_download(peer, request, Some(key), 0..u64::MAX, first_byte_timeout, wait_max).await
    }

    /// Requests the object for a `key` that nodes derive for their own use, such as that of a signature. The response
    /// cannot be checked against such a key, so the caller must check its URL.
    pub async fn request_derived_object_from_peer(
        &self,
        peer: NodeId,
        key: &KeyHash,
    ) -> Option<(PeerDownload, PeerObjectInfo)> {
        let request = request_for_content(key, KnownContentHashes::Nothing);
        self.start_peer_download(peer, request, None, 0..u64::MAX, timeouts::PEER_RESPONSE, timeouts::DEADLINE).await
    }

    /// Sends `request`, whose response must describe an object with `key` if that is given.
    async fn start_peer_download(
        &self,
        peer: NodeId,
        request: ObjectRequest,
        key: Option<&KeyHash>,
        range: Range<u64>,
        first_byte_timeout: Duration,
        wait_max: Duration,
    ) -> Option<(PeerDownload, PeerObjectInfo)> {
        let (mut tracked_request, response) = self.send_request(peer, request, first_byte_timeout, wait_max).await?;
        let (peer_transfer, info) = match response {
            PeerResponse::Finished(complete) => {
                let info =
                    describe_complete_object(key, complete.object_info(), tracked_request.requested_at.elapsed());
                (PeerTransfer::Finished(complete), info)
            }
            PeerResponse::Partial(partial) => {
                let info = describe_partial_object(key, partial.object_info(), tracked_request.requested_at.elapsed());
                (PeerTransfer::Partial(partial), info)
            }
            _ => {
                tracked_request.outcome = Some(PeerRequestOutcome::NotHere);
                return None;
            }
        };
        let info = tracked_request.record_if_metadata_invalid(info)?;
        let end = range.end.min(info.total.unwrap_or(u64::MAX));
        let name = self.node_display_name(peer);
        Some((PeerDownload { tracked_request, name, transfer: peer_transfer, offset: range.start, end }, info))
    }

    /// Requests only the metadata of the object for `key` from `peer`. Returns `None` if the peer cannot serve the
    /// object or does not respond.
    pub async fn request_metadata_from_peer(
        &self,
        peer: NodeId,
        key: &KeyHash,
        first_byte_timeout: Duration,
    ) -> Option<PeerObjectInfo> {
        let request =
            ObjectRequest { want: RequestedPart::Head, ..request_for_content(key, KnownContentHashes::Nothing) };
        let (mut tracked_request, response) =
            self.send_request(peer, request, first_byte_timeout, timeouts::STALLED_RELAY).await?;
        let info = match response {
            PeerResponse::Head(finished) => {
                describe_complete_object(Some(key), &finished, tracked_request.requested_at.elapsed())
            }
            PeerResponse::PartialHead(partial) => {
                describe_partial_object(Some(key), &partial, tracked_request.requested_at.elapsed())
            }
            _ => {
                tracked_request.outcome = Some(PeerRequestOutcome::NotHere);
                return None;
            }
        };
        tracked_request.record_if_metadata_invalid(info)
    }

    /// Stops using `peer` as a source for some minutes, because it has sent a whole file that has the wrong digest.
    pub fn record_wrong_content_from_peer(&self, peer: NodeId) {
        TrackedPeerRequest::begin(self, peer).outcome = Some(PeerRequestOutcome::Wrong);
    }

    /// Sends a request to `peer`. Returns `None` if the peer is busy or the request fails.
    async fn send_request(
        &self,
        peer: NodeId,
        request: ObjectRequest,
        first_byte_timeout: Duration,
        wait_max: Duration,
    ) -> Option<(TrackedPeerRequest, PeerResponse<PeerStream>)> {
        let mut tracked_request = TrackedPeerRequest::begin(self, peer);
        let timeout_min = self.transfer_timeout_for(peer);
        let exchange = async {
            let broken = |_| TransferError { peer, kind: TransferErrorKind::Broken };
            let stream = self.open_object_request_stream(peer).await.map_err(broken)?;
            let timeouts = TransferTimeouts {
                first_byte: first_byte_timeout.max(timeout_min),
                stall: timeouts::PEER_SILENCE.max(timeout_min),
                liveness: stream.liveness(),
            };
            transfer::send_object_request(peer, stream, &request, timeouts).await
        };
        let stalled = |_| Err(TransferError { peer, kind: TransferErrorKind::Stalled(wait_max) });
        match timeout(wait_max, exchange).await.unwrap_or_else(stalled) {
            Ok(PeerResponse::Busy) => {
                tracked_request.outcome = Some(PeerRequestOutcome::Busy);
                None
            }
            Ok(response) => Some((tracked_request, response)),
            Err(error) => {
                tracing::debug!(trouble = %error, "a request to a peer failed");
                tracked_request.record_failure(&error);
                None
            }
        }
    }
}

impl PeerDownload {
    pub fn peer(&self) -> NodeId {
        self.tracked_request.peer
    }

    /// Returns the peer's display name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the hashes that verify each 64 KiB block of the object, if the peer has the complete object. The hashes
    /// can be reused to request other ranges from any peer.
    pub fn block_hashes(&self) -> Option<&Arc<BlockHashes>> {
        match &self.transfer {
            PeerTransfer::Finished(complete) => Some(complete.block_hashes()),
            PeerTransfer::Partial(_) => None,
        }
    }

    /// Returns the next bytes, or `None` at the end of the requested range. The bytes are already verified if the peer
    /// has the complete object.
    ///
    /// # Errors
    ///
    /// Fails if the peer stalls, disconnects or sends invalid data. The rest must then come from another source.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if self.offset >= self.end {
                self.tracked_request.record_success();
                return Ok(None);
            }
            let next = async {
                match &mut self.transfer {
                    PeerTransfer::Finished(complete) => complete.next_chunk().await,
                    PeerTransfer::Partial(partial) => partial.next_chunk().await,
                }
            };
            let stalled = |_| {
                Err(TransferError {
                    peer: self.tracked_request.peer,
                    kind: TransferErrorKind::Stalled(timeouts::STALLED_RELAY),
                })
            };
            let next = timeout(timeouts::STALLED_RELAY, next).await.unwrap_or_else(stalled);
            match next {
                Ok(Some((offset, mut bytes))) => {
                    self.tracked_request.record_success();
                    // Peers send whole blocks of 64 KiB, so trim the first and the last block to the requested range.
                    let skip = self.offset.saturating_sub(offset).min(bytes.len() as u64);
                    bytes.advance(usize::try_from(skip).unwrap_or(bytes.len()));
                    let wanted = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
                    bytes.truncate(wanted);
                    self.offset += bytes.len() as u64;
                    if !bytes.is_empty() {
                        self.tracked_request.received += bytes.len() as u64;
                        return Ok(Some(bytes));
                    }
                }
                Ok(None) => {
                    self.tracked_request.record_success();
                    return Ok(None);
                }
                Err(failure) => {
                    self.tracked_request.record_failure(&failure);
                    return Err(failure.into());
                }
            }
        }
    }
}

fn request_for_content(key: &KeyHash, known_content: KnownContentHashes) -> ObjectRequest {
    ObjectRequest { key: Key(key.0), known_content, want: RequestedPart::Content, spans: Vec::new(), delegation: None }
}

fn decode_for_key(key: Option<&KeyHash>, description: &ObjectDescription) -> Option<ObjectMetadata> {
    key.map_or_else(|| decode_description(description), |key| decode_object_metadata(key, description))
}

fn describe_complete_object(
    key: Option<&KeyHash>,
    finished: &CompleteObjectInfo,
    response_time: Duration,
) -> Option<PeerObjectInfo> {
    let transit_time = response_time.saturating_sub(Duration::from_millis(finished.lookup_time));
    Some(PeerObjectInfo {
        metadata: decode_for_key(key, &finished.description)?,
        total: Some(finished.size),
        object: Some(ObjectId(finished.object)),
        confirmed_age: Duration::from_millis(finished.confirmed_age).saturating_add(transit_time),
    })
}

fn describe_partial_object(
    key: Option<&KeyHash>,
    partial: &PartialObjectInfo,
    response_time: Duration,
) -> Option<PeerObjectInfo> {
    let metadata = decode_for_key(key, &partial.description)?;
    let confirmed_age = match partial.confirmed_age {
        // The content is arriving from upstream.
        0 => Duration::ZERO,
        millis => Duration::from_millis(millis).saturating_add(response_time),
    };
    Some(PeerObjectInfo { metadata, total: partial.total, object: None, confirmed_age })
}
