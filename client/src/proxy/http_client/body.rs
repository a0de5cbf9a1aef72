//! Reads the body of a response, with a timeout for each chunk.

use std::time::Duration;

use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use imirror_common::url::Url;

use super::pool::PooledConnection;
use super::with_timeout;
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::memory::MemoryBudget;

/// An unwanted response body is read to its end so that its connection can be reused, but only up to this size and for
/// at most `BODY_DISCARD_TIMEOUT`.
const DISCARDED_BODY_BYTES_MAX: usize = 16 * 1024;
const BODY_DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// A response body. Its connection is reused if the body is read to its end, and closed otherwise.
pub(in crate::proxy) struct ResponseBody {
    url: Url,
    incoming: Incoming,
    /// The bytes that [`Self::peek_to_end`] has read ahead.
    peeked: Bytes,
    length: Option<u64>,
    connection: Option<PooledConnection>,
    timeout: Duration,
}

impl ResponseBody {
    pub(super) fn new(url: Url, incoming: Incoming, connection: PooledConnection, timeout: Duration) -> Self {
        let mut body = Self {
            url,
            length: incoming.size_hint().exact(),
            incoming,
            peeked: Bytes::new(),
            connection: Some(connection),
            timeout,
        };
        if body.incoming.is_end_stream() {
            body.release_connection();
        }
        body
    }

    /// Waits for each chunk indefinitely, for a caller that decides itself when to give up.
    pub(in crate::proxy) fn disable_timeout(&mut self) {
        self.timeout = Duration::MAX;
    }

    /// Returns the body's length in bytes, if the server has announced it.
    pub(in crate::proxy) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns the `HOST[:PORT]` that sends this body.
    pub(in crate::proxy) fn server_authority(&self) -> &str {
        self.url.authority()
    }

    /// Returns the next chunk of the body, which is never empty, or `None` at the end.
    pub(in crate::proxy) async fn next_chunk(&mut self) -> Result<Option<Bytes>, Failure> {
        if !self.peeked.is_empty() {
            return Ok(Some(std::mem::take(&mut self.peeked)));
        }
        let url = &self.url;
        let incoming = &mut self.incoming;
        let interrupted = |error: hyper::Error| {
            let context = format!("the response from {} was interrupted", url.authority());
            Failure::caused_by(FailureKind::Interrupted, context, &error)
        };
        let read = async {
            while let Some(frame) = incoming.frame().await {
                if let Some(chunk) = frame.map_err(interrupted)?.into_data().ok().filter(|chunk| !chunk.is_empty()) {
                    return Ok(Some(chunk));
                }
            }
            Ok(None)
        };
        let chunk = with_timeout(self.timeout, FailureKind::Interrupted, url, read).await?;
        if chunk.is_none() || self.incoming.is_end_stream() {
            self.release_connection();
        }
        Ok(chunk)
    }

    /// Reads the whole body. Its size counts against the memory limit `memory` until the returned bytes are dropped.
    pub(in crate::proxy) async fn read_to_end(
        mut self,
        max_bytes: usize,
        memory: &MemoryBudget,
    ) -> Result<Bytes, Failure> {
        let mut bytes = Vec::new();
        let mut reservation = memory.empty_reservation();
        while let Some(chunk) = self.next_chunk().await? {
            if self.length.unwrap_or((bytes.len() + chunk.len()) as u64) > max_bytes as u64 {
                return Err(self.size_limit_failure(max_bytes as u64));
            }
            reservation.grow(chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        Ok(reservation.attach_to_buffer(bytes))
    }

    /// Returns the whole body, or `None` if it exceeds `max_bytes` or the limit of `memory`. In both cases, the body
    /// can still be read from its start.
    pub(in crate::proxy) async fn peek_to_end(
        &mut self,
        max_bytes: usize,
        memory: &MemoryBudget,
    ) -> Result<Option<Bytes>, Failure> {
        let mut bytes = Vec::new();
        let mut reservation = memory.empty_reservation();
        let mut fits = true;
        while fits && let Some(chunk) = self.next_chunk().await? {
            bytes.extend_from_slice(&chunk);
            fits = reservation.grow(chunk.len()).is_ok() && bytes.len() <= max_bytes;
        }
        self.peeked = reservation.attach_to_buffer(bytes);
        Ok(fits.then(|| self.peeked.clone()))
    }

    pub(in crate::proxy) fn size_limit_failure(&self, max_bytes: u64) -> Failure {
        Failure::new(
            FailureKind::InvalidContent,
            format!("the response from {} exceeds {max_bytes} bytes", self.server_authority()),
        )
    }

    /// Drops an unwanted body, but keeps its connection if the body is short.
    pub(in crate::proxy) async fn discard(self) {
        let budget = MemoryBudget::new(DISCARDED_BODY_BYTES_MAX);
        let _ = tokio::time::timeout(BODY_DISCARD_TIMEOUT, self.read_to_end(DISCARDED_BODY_BYTES_MAX, &budget)).await;
    }

    fn release_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.release();
        }
    }
}
