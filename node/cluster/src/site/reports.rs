//! Carries the queries between nodes that `cluster::queries` defines. Both the query and the response (the report) are
//! text that runs to the end of the stream.

use std::time::Duration;

use imirror_base::config::Role;
use imirror_protocol::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{Site, SiteCallbacks};
use crate::links::{PeerStream, StreamKind};

/// The maximum size of a peer's request for a text report, in bytes. A longer request gets an empty response. Earlier
/// imirror versions read only 64 bytes.
pub(super) const PEER_REPORT_QUERY_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size of a text report from a peer, in bytes. A longer report is discarded.
pub const PEER_REPORT_BYTES_MAX: u64 = 1024 * 1024;

/// Timeout for reading a peer's request for a text report, and for writing the report.
const REPORT_IO_TIMEOUT: Duration = Duration::from_secs(2);

impl Site {
    /// Requests a text report, such as the peer's status, from `peer`. Returns `None` if the peer does not respond
    /// within `time_limit`. The report is empty if the peer does not support the query or has no result.
    pub(crate) async fn request_report_from_peer(
        &self,
        peer: NodeId,
        query: &str,
        time_limit: Duration,
    ) -> Option<Vec<u8>> {
        let exchange = async { request_report(self.open_stream(peer, StreamKind::Report).await.ok()?, query).await };
        timeout(time_limit, exchange).await.ok()?
    }
}

/// Sends `query` on a new report stream, and reads the report. The caller must apply a timeout.
pub(crate) async fn request_report(mut stream: PeerStream, query: &str) -> Option<Vec<u8>> {
    stream.write_all(query.as_bytes()).await.ok()?;
    stream.shutdown().await.ok()?;
    let mut response = Vec::new();
    stream.take(PEER_REPORT_BYTES_MAX + 1).read_to_end(&mut response).await.ok()?;
    (response.len() as u64 <= PEER_REPORT_BYTES_MAX).then_some(response)
}

/// Responds to a peer's request for a text report. The response is empty if this node does not recognise the query.
pub(super) async fn respond_to_report_query(mut stream: PeerStream, role: Role, callbacks: &dyn SiteCallbacks) {
    let mut query = Vec::new();
    let mut limited_reader = (&mut stream).take(PEER_REPORT_QUERY_BYTES_MAX as u64 + 1);
    if !matches!(
        timeout(REPORT_IO_TIMEOUT, limited_reader.read_to_end(&mut query)).await,
        Ok(Ok(..=PEER_REPORT_QUERY_BYTES_MAX))
    ) {
        return;
    }
    let text = match String::from_utf8(query) {
        Ok(query) => tokio::select! {
            biased;
            text = callbacks.report(role, query) => text,
            // A query can start a long search, which must not continue once nobody waits for the result.
            () = stream.wait_until_cancelled() => return,
        },
        Err(_) => None,
    };
    let writing = async {
        stream.write_all(text.unwrap_or_default().as_bytes()).await?;
        stream.shutdown().await
    };
    if matches!(timeout(REPORT_IO_TIMEOUT, writing).await, Ok(Ok(()))) {
        stream.wait_until_sent().await;
    }
}
