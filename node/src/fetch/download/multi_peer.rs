//! Downloads an object from peers that have the complete object, using several peers if the first peer is slow, silent
//! or down. [`RangeScheduler`] decides which range to request from which peer; this module sends the requests and
//! writes the bytes. Each chunk has already been checked against the BLAKE3 hash that the first peer has reported.

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt, TryStreamExt};
use imirror_protocol::sources::{RangeAction, RangeScheduler, RequestId};
use imirror_protocol::transfer::VERIFICATION_BLOCK_BYTES;
use imirror_protocol::{self as protocol, NodeId, SourcePeer};
use tokio::time::Instant;

use super::Download;
use super::connect::{Supplier, peer_unavailable_error};
use super::continuation::is_copy_of;
use super::hasher::DownloadHasher;
use super::timeouts::PEER_FIRST_BYTE_TIMEOUT;
use crate::cluster::source::PeerDownload;
use crate::fault::Fault;
use crate::os::rate::RateLimiter;
use crate::rules::Provenance;

/// How often to look for more peers with the object while there are too few usable peers.
const PEER_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of bytes that a rate-limited replication requests from a peer at once.
const REPLICATION_REQUEST_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A download from several peers.
pub(super) struct MultiPeerDownload<'a> {
    download: &'a Download,
    scheduler: RangeScheduler,
    /// The response from a peer that was already open when this download started. It is reused if it covers the first
    /// range that [`RangeScheduler`] requests.
    initial_response: Option<PeerDownload>,
    requests: Vec<PeerRequest>,
    started_at: Instant,
    searched_at: Instant,
    /// The most recent error, which is returned if no peer is left.
    last_error: Fault,
}

struct PeerRequest {
    id: RequestId,
    peer: NodeId,
    /// The offset in the file of the next byte that the peer will send.
    at: u64,
    chunks: BoxStream<'static, Result<Bytes, Fault>>,
}

/// The position of a peer request in the list of requests, and that request's next chunk, error or end of stream.
type PeerEvent = (usize, Option<Result<Bytes, Fault>>);

impl<'a> MultiPeerDownload<'a> {
    /// Creates the download. `first` is an open transfer that starts at the first missing byte.
    pub(super) fn new(download: &'a Download, first: PeerDownload) -> Self {
        let now = Instant::now();
        Self {
            download,
            scheduler: RangeScheduler::new(download.unrequested_gaps(), usable_peers(download, first.peer())),
            last_error: peer_unavailable_error(first.peer()),
            initial_response: Some(first),
            requests: Vec::new(),
            started_at: now,
            searched_at: now,
        }
    }

    /// Downloads all missing ranges of the file, except those that are already being fetched separately for clients
    /// that read far ahead.
    ///
    /// # Errors
    /// Returns the last peer's error if no peer is left. Also fails if the bytes cannot be written to disk or the
    /// download is abandoned.
    pub(super) async fn run(mut self, hasher: &DownloadHasher) -> Result<(), Fault> {
        let mut has_yielded = false;
        loop {
            // Skip the ranges that are already being fetched separately for clients that read far ahead.
            self.download
                .range_requests
                .lock()
                .in_progress
                .iter()
                .for_each(|range| self.scheduler.mark_range_obtained_elsewhere(range));
            // In a chain, the other holders are busy relaying too, and the next node needs the bytes in order.
            match self.download.sources.is_following() || self.download.has_peer_readers() {
                true => self.scheduler.drop_idle_peers(),
                false => self.find_more_peers(),
            }
            while let Some(action) = self.scheduler.poll(self.scheduler_time()) {
                match action {
                    RangeAction::Request { request, peer, bytes } => self.request_range(request, peer, bytes),
                    RangeAction::Cancel(request) => self.requests.retain(|each| each.id != request),
                }
            }
            if self.scheduler.missing_ranges().is_empty() {
                return Ok(());
            }
            if self.scheduler.has_run_out_of_peers() {
                return Err(self.last_error);
            }
            let deadline = self.scheduler.deadline(self.scheduler_time());
            let deadline = deadline.map(|deadline| self.started_at + Duration::from_micros(deadline.as_micros()));
            let mut next = tokio::select! {
                biased;
                event = next_chunk_from_any_peer(&mut self.requests) => Some(event),
                () = tokio::time::sleep_until(deadline.unwrap_or(self.started_at)), if deadline.is_some() => None,
            };
            // Poll every request before judging any peer as slow. This thread may itself have been delayed, while the
            // peer's bytes were already waiting to be read.
            for _ in 0..self.requests.len() {
                let Some(event) = next.take().or_else(|| next_chunk_from_any_peer(&mut self.requests).now_or_never())
                else {
                    break;
                };
                self.handle_chunk_or_failure(event, hasher)?;
            }
            if !std::mem::replace(&mut has_yielded, true) {
                // Yield to the reader that waits for the first chunk, because that reader may run on this thread.
                tokio::task::yield_now().await;
            }
            if !self.download.should_continue() {
                self.download.wait_for_reader().await?;
            }
        }
    }

    fn scheduler_time(&self) -> protocol::Instant {
        let micros = self.started_at.elapsed().as_micros();
        protocol::Instant::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    fn find_more_peers(&mut self) {
        if let Some(request) = self.requests.first()
            && self.scheduler.needs_more_peers()
            && self.searched_at.elapsed() >= PEER_SEARCH_INTERVAL
        {
            self.searched_at = Instant::now();
            let holders = usable_peers(self.download, request.peer);
            holders.into_iter().for_each(|holder| self.scheduler.add_peer(holder));
        }
    }

    fn request_range(&mut self, id: RequestId, peer: NodeId, bytes: Range<u64>) {
        let site = &self.download.engine.site;
        if self.requests.is_empty() {
            let provenance = Provenance::of_peer_copy(self.download.engine.trusts_peers);
            self.download.change_supplier(Supplier::peer(peer, &site.node_display_name(peer), provenance));
        }
        let at = bytes.start;
        let initial_response =
            self.initial_response.take().filter(|first| first.peer() == peer && first.will_send_range_next(&bytes));
        let chunks = match initial_response {
            Some(source) => peer_chunk_stream(source).boxed(),
            None => {
                let (url, name) = (&self.download.object_metadata().url, site.node_display_name(peer));
                tracing::debug!(%url, peer = %name, ?bytes, "requesting a range from a peer");
                let (site, key, known_hashes) = (
                    site.clone(),
                    self.download.sources.key_at_peer(peer, self.download.cache_key()),
                    self.download.known_hashes(),
                );
                let expected = self.download.expected_object_id();
                let open = move |slice| {
                    let (site, known_hashes) = (site.clone(), known_hashes.clone());
                    let opened = async move {
                        let response = site
                            .request_object_from_peer(peer, &key, known_hashes, slice, PEER_FIRST_BYTE_TIMEOUT)
                            .await;
                        let complete = response.filter(|(_, offer)| is_copy_of(expected, offer));
                        complete.map(|(source, _)| source).ok_or_else(|| peer_unavailable_error(peer))
                    };
                    opened.map_ok(peer_chunk_stream)
                };
                let limiter =
                    self.download.destination.is_replica().then(|| self.download.engine.replication_limiter.clone());
                rate_limited_ranges(bytes, limiter).then(open).try_flatten().boxed()
            }
        };
        self.requests.push(PeerRequest { id, peer, at, chunks });
    }

    fn handle_chunk_or_failure(&mut self, (index, received): PeerEvent, hasher: &DownloadHasher) -> Result<(), Fault> {
        let now = self.scheduler_time();
        let request = &mut self.requests[index];
        match received {
            Some(Ok(chunk)) => {
                let bytes = request.at..request.at + chunk.len() as u64;
                self.download.engine.telemetry.count_bytes_from_peers(chunk.len() as u64);
                let written = self.download.partial.write_at(bytes.start, &chunk)?;
                self.download.report_progress(chunk.len());
                self.download.updates.notify_waiters();
                hasher.hash_written_bytes(bytes.start, if written { std::slice::from_ref(&chunk) } else { &[] })?;
                request.at = bytes.end;
                self.scheduler.record_received_range(now, request.id, bytes);
                // Rotate the requests so that they are polled fairly.
                self.requests.rotate_left(index + 1);
            }
            ended => {
                let PeerRequest { id, peer, .. } = self.requests.remove(index);
                // The stream has ended. Reporting that to `RangeScheduler` as a failure is harmless after a normal end,
                // because the scheduler ignores requests that have delivered all their bytes.
                if let Some(Err(fault)) = ended {
                    tracing::info!(url = %self.download.object_metadata().url, %fault, "a peer failed during a download");
                    self.download.sources.record_failed_peer(peer, self.download.cache_key());
                    self.last_error = fault;
                }
                self.scheduler.record_failure(id);
            }
        }
        Ok(())
    }
}

/// Returns the peers to download from, starting with `first`. A follower in a chain uses only that peer, and so does
/// replication, which is not urgent.
fn usable_peers(download: &Download, first: NodeId) -> Vec<SourcePeer> {
    let mut peers = download.sources.peers_for_parallel_transfer(&download.engine.site, download.cache_key(), first);
    if download.destination.is_replica() || download.sources.is_following() {
        peers.truncate(1);
    }
    peers
}

/// Waits for the next chunk, error or end of stream from any of the peer requests. Never returns if `requests` is
/// empty.
async fn next_chunk_from_any_peer(requests: &mut [PeerRequest]) -> PeerEvent {
    std::future::poll_fn(|cx| {
        for (index, request) in requests.iter_mut().enumerate() {
            if let Poll::Ready(received) = request.chunks.poll_next_unpin(cx) {
                return Poll::Ready((index, received));
            }
        }
        Poll::Pending
    })
    .await
}

/// Splits `bytes` into slices, and yields each slice when `limiter` permits it. The rate limit must apply to the
/// requests, because a peer fills the stream's whole flow control window at full speed however slowly this node reads.
fn rate_limited_ranges(bytes: Range<u64>, limiter: Option<Arc<RateLimiter>>) -> impl Stream<Item = Range<u64>> {
    let burst = limiter.as_ref().and_then(|limiter| limiter.burst_bytes());
    let length = burst.map_or(u64::MAX, |burst| {
        (burst / VERIFICATION_BLOCK_BYTES * VERIFICATION_BLOCK_BYTES)
            .clamp(VERIFICATION_BLOCK_BYTES, REPLICATION_REQUEST_BYTES_MAX)
    });
    stream::unfold((bytes, limiter), move |(remaining, limiter)| async move {
        if remaining.is_empty() {
            return None;
        }
        let end = remaining.end.min(remaining.start.saturating_add(length));
        if let Some(limiter) = &limiter {
            tokio::time::sleep(limiter.reserve_bytes(end - remaining.start, Instant::now())).await;
        }
        Some((remaining.start..end, (end..remaining.end, limiter)))
    })
}

fn peer_chunk_stream(source: PeerDownload) -> impl Stream<Item = Result<Bytes, Fault>> {
    stream::try_unfold(source, async |mut source| Ok(source.next_chunk().await?.map(|chunk| (chunk, source))))
}
