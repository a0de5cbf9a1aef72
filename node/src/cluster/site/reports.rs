//! Reports that one node requests from another to show to a user. The request is a text query, and the response is text
//! that runs to the end of the stream. The `SiteHost` interprets the query.

use std::io;
use std::time::Duration;

use imirror_protocol::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{Site, SiteHost};
use crate::cluster::links::{PeerStream, StreamKind};

/// The maximum size of a query, in bytes. A longer query gets an empty response. Earlier versions read only 64 bytes.
pub(super) const QUERY_MAX: usize = 1024 * 1024;

/// The maximum size of a response, in bytes. A longer response is discarded.
const RESPONSE_MAX: u64 = 1024 * 1024;

/// Timeout for reading a peer's query, and for writing the response.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

impl Site {
    /// Requests a report from `peer`. Returns `None` if the peer does not respond within `time_limit` or does not
    /// support the query.
    pub async fn request_report(&self, peer: NodeId, query: &str, time_limit: Duration) -> Option<Vec<u8>> {
        let asked = async {
            let mut stream = self.open_stream(peer, StreamKind::Report).await?;
            stream.write_all(query.as_bytes()).await?;
            stream.shutdown().await?;
            let mut response = Vec::new();
            stream.take(RESPONSE_MAX + 1).read_to_end(&mut response).await?;
            io::Result::Ok(response)
        };
        let response = timeout(time_limit, asked).await.ok()?.ok()?;
        (!response.is_empty() && response.len() as u64 <= RESPONSE_MAX).then_some(response)
    }
}

/// Responds to one report query from a peer. The response is empty if the `SiteHost` does not recognise the query.
pub(super) async fn respond_to_report_query(mut stream: PeerStream, host: &dyn SiteHost) {
    let mut query = Vec::new();
    let mut reading = (&mut stream).take(QUERY_MAX as u64 + 1);
    if !matches!(timeout(STALL_TIMEOUT, reading.read_to_end(&mut query)).await, Ok(Ok(..=QUERY_MAX))) {
        return;
    }
    let text = match String::from_utf8(query) {
        Ok(query) => host.report(query).await,
        Err(_) => None,
    };
    let writing = async {
        stream.write_all(text.unwrap_or_default().as_bytes()).await?;
        stream.shutdown().await
    };
    if matches!(timeout(STALL_TIMEOUT, writing).await, Ok(Ok(()))) {
        stream.wait_until_sent().await;
    }
}
