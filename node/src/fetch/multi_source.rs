//! Downloads an object from peers that have the complete object, using several peers if the first peer is slow, silent
//! or down. [`RangeScheduler`] decides which range to request from which peer; this module sends the requests and
//! writes the bytes. All bytes have already been verified against the object ID.

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt, TryStreamExt};
use imirror_protocol::sources::{Action, RangeScheduler, RequestId};
use imirror_protocol::transfer::GROUP_BYTES;
use imirror_protocol::{self as protocol, NodeId};
use tokio::time::Instant;

use super::Download;
use super::hasher::Hasher;
use super::peers::FIRST_BYTE_TIMEOUT;
use crate::cluster::source::PeerSource;
use crate::cluster::transfer::{self, TransferError};
use crate::fault::Fault;
use crate::os::rate::RateLimiter;
use crate::telemetry::Hierarchy;

/// How often to look for more peers with the object while there are too few usable peers.
const PEER_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of bytes that a rate-limited replication requests from a peer at once.
const REPLICATION_REQUEST_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A download from several peers.
pub(super) struct MultiPeerDownload<'a> {
    download: &'a Download,
    sources: RangeScheduler,
    /// The peer transfer that was already open when this download started. It is reused if it matches the first request
    /// from [`RangeScheduler`].
    first: Option<PeerSource>,
    requests: Vec<PeerRequest>,
    origin: Instant,
    searched_at: Instant,
    /// The most recent error, which is returned if no peer is left.
    fault: Fault,
}

struct PeerRequest {
    id: RequestId,
    peer: NodeId,
    /// The offset of the next byte.
    at: u64,
    chunks: BoxStream<'static, Result<Bytes, Fault>>,
}

/// The index of a request and its next chunk, error or end of stream.
type PeerEvent = (usize, Option<Result<Bytes, Fault>>);

impl<'a> MultiPeerDownload<'a> {
    /// Creates the download. `first` is an open transfer that starts at the first missing byte.
    pub(super) fn new(download: &'a Download, first: PeerSource) -> Self {
        let now = Instant::now();
        Self {
            download,
            sources: RangeScheduler::new(
                download.unrequested_gaps(),
                download.peers_with_complete_object(first.peer()),
            ),
            fault: peer_unavailable_error(first.peer()),
            first: Some(first),
            requests: Vec::new(),
            origin: now,
            searched_at: now,
        }
    }

    /// Runs until the only missing ranges are those that extra range requests are fetching.
    ///
    /// # Errors
    /// Returns the last peer's error if no peer is left. Also fails if the bytes cannot be written to disk or the
    /// download is abandoned.
    pub(super) async fn run(mut self, hasher: &Hasher) -> Result<(), Fault> {
        let mut has_begun = false;
        loop {
            // Skip the ranges that extra range requests are fetching for readers far ahead.
            self.download.side.lock().in_progress.iter().for_each(|range| self.sources.exclude_range(range));
            self.find_more_peers();
            while let Some(action) = self.sources.poll(self.now()) {
                match action {
                    Action::Request { request, peer, bytes } => self.request_range(request, peer, bytes),
                    Action::Cancel(request) => self.requests.retain(|each| each.id != request),
                }
            }
            if self.sources.missing_ranges().is_empty() {
                return Ok(());
            }
            if self.sources.has_run_out_of_peers() {
                return Err(self.fault);
            }
            let deadline = self.sources.deadline(self.now());
            let deadline = deadline.map(|deadline| self.origin + Duration::from_micros(deadline.as_micros()));
            let mut next = tokio::select! {
                biased;
                event = next_event(&mut self.requests) => Some(event),
                () = tokio::time::sleep_until(deadline.unwrap_or(self.origin)), if deadline.is_some() => None,
            };
            // Poll every request before judging any peer as slow. The delay may have been this thread's, and the peer's
            // bytes may already be waiting.
            for _ in 0..self.requests.len() {
                let Some(event) = next.take().or_else(|| next_event(&mut self.requests).now_or_never()) else { break };
                self.handle_event(event, hasher)?;
            }
            if !std::mem::replace(&mut has_begun, true) {
                // Yield to the reader that waits for the first chunk, because that reader may run on this thread.
                tokio::task::yield_now().await;
            }
            if !self.download.is_worth_finishing() {
                self.download.wait_for_reader().await?;
            }
        }
    }

    fn now(&self) -> protocol::Instant {
        let micros = self.origin.elapsed().as_micros();
        protocol::Instant::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    fn find_more_peers(&mut self) {
        if let Some(request) = self.requests.first()
            && self.sources.needs_more_peers()
            && self.searched_at.elapsed() >= PEER_SEARCH_INTERVAL
        {
            self.searched_at = Instant::now();
            let holders = self.download.peers_with_complete_object(request.peer);
            holders.into_iter().for_each(|holder| self.sources.add_peer(holder));
        }
    }

    fn request_range(&mut self, id: RequestId, peer: NodeId, bytes: Range<u64>) {
        let site = &self.download.fetcher.services().site;
        if self.requests.is_empty() {
            self.download.set_source(Hierarchy::Sibling(&site.name_of(peer)).to_string());
        }
        let at = bytes.start;
        let asked = self.first.take().filter(|first| first.peer() == peer && first.will_send_range_next(&bytes));
        let chunks = match asked {
            Some(source) => chunk_stream(source).boxed(),
            None => {
                tracing::debug!(url = %self.download.plan().url, %peer, ?bytes, "requesting a range from a peer");
                let (site, key, known) =
                    (site.clone(), self.download.cache_key_at_peer(peer), self.download.begin_request_to_peer(peer));
                let expected = self.download.expected_object();
                let open = move |slice| {
                    let (site, known) = (site.clone(), known.clone());
                    let opened = async move {
                        let got = site.request_from_peer(peer, &key, known, slice, FIRST_BYTE_TIMEOUT).await;
                        // Accept only an object that the peer has completely, because a partial object cannot be
                        // verified as it arrives.
                        let whole = got.filter(|(_, told)| told.object.is_some() && told.object == expected);
                        whole.map(|(source, _)| source).ok_or_else(|| peer_unavailable_error(peer))
                    };
                    opened.map_ok(chunk_stream)
                };
                let limiter = self.download.options.is_copy.then(|| self.download.fetcher.0.copies.clone());
                rate_limited_ranges(bytes, limiter).then(open).try_flatten().boxed()
            }
        };
        self.requests.push(PeerRequest { id, peer, at, chunks });
    }

    fn handle_event(&mut self, (index, received): PeerEvent, hasher: &Hasher) -> Result<(), Fault> {
        let now = self.now();
        let request = &mut self.requests[index];
        match received {
            Some(Ok(chunk)) => {
                let bytes = request.at..request.at + chunk.len() as u64;
                self.download.fetcher.services().telemetry.count_bytes_from_peers(chunk.len() as u64);
                let written = self.download.partial.write_at(bytes.start, &chunk)?;
                self.download.report_progress();
                self.download.updates.notify_waiters();
                hasher.hash_written(bytes.start, if written { std::slice::from_ref(&chunk) } else { &[] })?;
                request.at = bytes.end;
                self.sources.record_received(now, request.id, bytes);
                // Rotate the requests so that they are polled fairly.
                self.requests.rotate_left(index + 1);
            }
            ended => {
                let PeerRequest { id, peer, .. } = self.requests.remove(index);
                // If the request has delivered all its bytes, `RangeScheduler` has already dropped it and ignores the
                // call to `record_failure`.
                if let Some(Err(fault)) = ended {
                    tracing::info!(url = %self.download.plan().url, %fault, "a peer failed during a download");
                    self.download.cluster.lock().peers.insert(peer);
                    self.fault = fault;
                }
                self.sources.record_failure(id);
            }
        }
        Ok(())
    }
}

/// Waits for the next chunk, error or end of stream from any of the peer requests. Never returns if `requests` is
/// empty.
async fn next_event(requests: &mut [PeerRequest]) -> PeerEvent {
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
/// requests, because a peer sends a whole stream window at full speed however slowly this node reads.
fn rate_limited_ranges(bytes: Range<u64>, limiter: Option<Arc<RateLimiter>>) -> impl Stream<Item = Range<u64>> {
    let burst = limiter.as_ref().and_then(|limiter| limiter.burst_bytes());
    let length = burst.map_or(u64::MAX, |burst| {
        (burst / GROUP_BYTES * GROUP_BYTES).clamp(GROUP_BYTES, REPLICATION_REQUEST_BYTES_MAX)
    });
    stream::unfold((bytes, limiter), move |(left, limiter)| async move {
        if left.is_empty() {
            return None;
        }
        let end = left.end.min(left.start.saturating_add(length));
        if let Some(limiter) = &limiter {
            tokio::time::sleep(limiter.reserve(end - left.start, Instant::now())).await;
        }
        Some((left.start..end, (end..left.end, limiter)))
    })
}

fn chunk_stream(source: PeerSource) -> impl Stream<Item = Result<Bytes, Fault>> {
    stream::try_unfold(source, async |mut source| Ok(source.next_chunk().await?.map(|chunk| (chunk, source))))
}

/// Returns the error for a peer that no longer has the object or does not respond.
fn peer_unavailable_error(peer: NodeId) -> Fault {
    TransferError { peer, kind: transfer::TransferErrorKind::Broken }.into()
}
