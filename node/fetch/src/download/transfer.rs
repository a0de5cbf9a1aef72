//! Reads one response body. Downloads, streams and trials all receive their bytes here.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, stream};
use imirror_base::fault::{Cause, Fault};
use imirror_protocol::download::{Purpose, timeouts};
use imirror_telemetry::reasons::DOWNLOAD_SOURCE_LOG_TARGET;
use imirror_telemetry::text::{format_bytes, format_time_and_rate};
use imirror_telemetry::waits::NOTICEABLE_DELAY;
use tokio::time::Instant;

use super::connect::{OpenResponse, Supplier};
use super::{Download, DownloadSource};

/// Up to this many bytes arrive with the response headers, so they do not count towards the rate of the uplink.
const RATE_MEASUREMENT_SKIP_BYTES: u64 = 64 * 1024;

/// Consecutive bytes of a file.
pub(super) struct Chunk {
    /// The offset of the first byte in the file.
    pub(super) at: u64,
    pub(super) bytes: Bytes,
    pub(super) supplier: Arc<Supplier>,
}

/// What a response body does next.
pub(super) enum BodyEvent {
    Chunk(Chunk),
    /// A mirror has paused for [`timeouts::DEADLINE`]. The body stays open.
    Silent,
    /// The body has ended, or other responses take all of its connection. The value is the file's length, if the end of
    /// the body shows it.
    Ended(Option<u64>),
    Failed(Fault),
}

/// How the transfers of one download or stream are checked and counted.
#[derive(Clone, Copy)]
pub(super) struct TransferOptions {
    /// The file's length, if it is known.
    pub(super) total: Option<u64>,
    /// False for a response that is passed through, because the `server` module counts those bytes.
    pub(super) counts_bytes: bool,
    /// Whether the bytes are read as fast as they arrive, so that their rate says something about the uplink.
    pub(super) measures_uplink: bool,
}

/// A response body that is being received.
pub(super) struct Transfer {
    download: Arc<Download>,
    response: OpenResponse,
    options: TransferOptions,
    started_at: Instant,
    received: u64,
}

impl Transfer {
    pub(super) fn new(
        download: Arc<Download>,
        response: OpenResponse,
        purpose: Purpose,
        options: TransferOptions,
    ) -> Self {
        let is_assembled = response.supplier.is_assembled;
        let is_whole_uplink = purpose != Purpose::Trial && response.supplier.peer.is_none();
        let options = TransferOptions {
            counts_bytes: (options.counts_bytes || purpose == Purpose::Trial) && !is_assembled,
            measures_uplink: options.measures_uplink && is_whole_uplink && !is_assembled,
            ..options
        };
        Self { download, response, options, started_at: Instant::now(), received: 0 }
    }

    /// Returns the events of the body. The caller must drop the stream after the body has ended or failed.
    pub(super) fn into_events(self) -> impl Stream<Item = BodyEvent> {
        stream::unfold(Box::new(self), |mut transfer| async move {
            Some((transfer.next_event().await.unwrap_or_else(BodyEvent::Failed), transfer))
        })
    }

    async fn next_event(&mut self) -> Result<BodyEvent, Fault> {
        let bytes = match &mut self.response.body {
            DownloadSource::Peer(peer) => peer.next_chunk().await?,
            DownloadSource::Upstream(response) => {
                let stalled = response.body.wait_until_stalled(timeouts::DEADLINE);
                tokio::select! {
                    biased;
                    bytes = response.body.next_chunk() => bytes?,
                    is_starved = stalled => {
                        // If other responses take all of the connection, the rest is requested on another.
                        let should_leave = is_starved && self.options.total.is_some();
                        return Ok(if should_leave { BodyEvent::Ended(None) } else { BodyEvent::Silent });
                    }
                }
            }
        };
        let at = self.response.position.at + self.received;
        let supplier = self.response.supplier.clone();
        let Some(bytes) = bytes else { return self.length_if_body_ends_at(at).map(BodyEvent::Ended) };
        let count = bytes.len() as u64;
        let telemetry = &self.download.engine.telemetry;
        self.received += count;
        self.download.options.requester.record_response();
        if self.options.counts_bytes {
            match supplier.peer {
                Some(_) => telemetry.count_bytes_from_peers(count),
                None => telemetry.count_bytes_from_upstream(count),
            }
        }
        if self.options.total.or(self.response.position.total).is_some_and(|total| at + count > total) {
            return Err(Fault::malformed_response(&*supplier.host, "received more bytes than announced"));
        }
        Ok(BodyEvent::Chunk(Chunk { at, bytes, supplier }))
    }

    fn report_upstream_rate(&self) {
        let metadata = self.download.object_metadata();
        if !metadata.class.is_repository_content() {
            return;
        }
        let engine = &self.download.engine;
        let host = self.response.supplier.name_before_redirects();
        let time = self.started_at.elapsed();
        engine.telemetry.record_upstream_transfer(engine.clock.now(), host, self.received, time);
        // The access log has only the client's wait, which is shorter if the download has begun before its turn.
        if time >= NOTICEABLE_DELAY {
            let took = format_time_and_rate(self.received, time, format_bytes);
            tracing::debug!(target: DOWNLOAD_SOURCE_LOG_TARGET, url = %metadata.url, "the transfer from {host} took {took}");
        }
    }

    fn length_if_body_ends_at(&self, end: u64) -> Result<Option<u64>, Fault> {
        let is_unframed = matches!(&self.response.body, DownloadSource::Upstream(it) if !it.body.has_body_framing());
        let is_checked = self.download.options.detects_truncation || self.download.object_metadata().digest.is_some();
        match self.options.total.or(self.response.position.total) {
            Some(total) => Ok((end == total).then_some(end)),
            None if is_checked || !is_unframed => Ok(Some(end)),
            None => {
                let detail = "the host closed the connection, and the response may be incomplete".into();
                Err(Fault::new(Cause::Truncated { host: (*self.response.supplier.host).into(), detail }))
            }
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if self.options.measures_uplink {
            let bytes = self.received.saturating_sub(RATE_MEASUREMENT_SKIP_BYTES);
            self.download.engine.site.record_download_rate(None, bytes, self.started_at.elapsed());
            self.report_upstream_rate();
        }
    }
}
