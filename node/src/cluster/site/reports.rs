//! Reports that one node requests from another to show to a user. The request is a text query, and the response is text
//! that runs to the end of the stream. The `Host` interprets the query.

use std::io;
use std::time::Duration;

use imirror_protocol::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{Host, Site};
use crate::cluster::links::{PeerStream, Request};

/// The maximum size of a query, in bytes. Earlier versions read only 64 bytes.
const QUESTION_MAX: u64 = 1024 * 1024;

/// The maximum size of a response, in bytes. A longer response is discarded.
const ANSWER_MAX: u64 = 1024 * 1024;

/// Timeout for reading a peer's query, and for writing the response.
const STALL: Duration = Duration::from_secs(2);

impl Site {
    /// Requests a report from `peer`. Returns `None` if the peer does not respond within `patience` or does not support
    /// the query.
    pub async fn ask_report(&self, peer: NodeId, question: &str, patience: Duration) -> Option<Vec<u8>> {
        let asked = async {
            let mut stream = self.open_stream(peer, Request::Report).await?;
            stream.write_all(question.as_bytes()).await?;
            stream.shutdown().await?;
            let mut answer = Vec::new();
            stream.take(ANSWER_MAX + 1).read_to_end(&mut answer).await?;
            io::Result::Ok(answer)
        };
        let answer = timeout(patience, asked).await.ok()?.ok()?;
        (!answer.is_empty() && answer.len() as u64 <= ANSWER_MAX).then_some(answer)
    }
}

/// Responds to one report query from a peer. The response is empty if the host does not recognise the query.
pub(super) async fn answer(mut stream: PeerStream, host: &dyn Host) {
    let mut question = Vec::new();
    let mut asked = (&mut stream).take(QUESTION_MAX);
    if !matches!(timeout(STALL, asked.read_to_end(&mut question)).await, Ok(Ok(_))) {
        return;
    }
    let text = match String::from_utf8(question) {
        Ok(question) => host.report(question).await,
        Err(_) => None,
    };
    let told = async {
        stream.write_all(text.unwrap_or_default().as_bytes()).await?;
        stream.shutdown().await
    };
    if matches!(timeout(STALL, told).await, Ok(Ok(()))) {
        stream.sent().await;
    }
}
