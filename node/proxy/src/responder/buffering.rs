//! Reads content to its end before the response begins. Manifests and index pages are read this way, because their
//! clients do not recover from a response that is interrupted.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH};
use imirror_base::fault::{Cause, Fault};
use imirror_content::rules::copies::{Requirement, UpstreamResult, after_revalidation};
use imirror_content::rules::outcome::Outcome;
use imirror_fetch::Download;

use super::Responder;
use crate::{ClientRequest, ProxyResponse, ResponseContent, StoredContent};

impl Responder {
    /// Reads all of `content`, whichever ranges were selected, and returns its chunks without copying them.
    ///
    /// # Errors
    /// Returns `Cause::Limit` if the content is longer than `max` bytes. Returns `Corrupt` if the cached object is
    /// damaged; the object is then removed, so that a second attempt downloads it again.
    pub(crate) async fn read_whole_body(&self, content: &mut ResponseContent, max: u64) -> Result<Vec<Bytes>, Fault> {
        let mut chunks = Vec::new();
        let mut at = 0;
        loop {
            let chunk = match content {
                ResponseContent::Text(text) => (at < text.len() as u64).then(|| text.clone()),
                ResponseContent::Stored(object, ..) => return self.read_cached_object(object, max).await,
                ResponseContent::Empty => None,
                ResponseContent::Streamed(stream, _) => stream.reader_mut().next_chunk_in_memory(at..max + 1).await?,
                ResponseContent::Partial(reader, ..) => reader.next_chunk_in_memory(at..max + 1).await?,
                ResponseContent::PassedThrough(body) => body.next_chunk().await?,
                ResponseContent::Private(..) => return Err(Fault::internal("cannot buffer a private file")),
                ResponseContent::Live(_) => return Err(Fault::internal("cannot buffer an endless streaming response")),
            };
            let Some(chunk) = chunk else { return Ok(chunks) };
            at += chunk.len() as u64;
            check_length(at, max)?;
            chunks.push(chunk);
        }
    }

    /// Moves the content of a complete response into memory, and returns that content.
    ///
    /// # Errors
    /// See `read_whole_body`.
    pub async fn buffer_body(&self, response: &mut ProxyResponse, max: u64) -> Result<Bytes, Fault> {
        let bytes = Bytes::from(self.read_whole_body(&mut response.content, max).await?.concat());
        response.headers.remove(ACCEPT_RANGES);
        response.headers.insert(CONTENT_LENGTH, bytes.len().into());
        response.content = ResponseContent::Text(bytes.clone());
        Ok(bytes)
    }

    /// Reads a whole cached object.
    ///
    /// # Errors
    /// See `read_whole_body`.
    pub(crate) async fn read_cached_object(&self, object: &StoredContent, max: u64) -> Result<Vec<Bytes>, Fault> {
        let StoredContent { entry, blob } = object;
        check_length(blob.len(), max)?;
        let mut chunks = Vec::new();
        let mut at = 0;
        while at < blob.len() {
            let chunk = blob.read_bytes(at..blob.len()).await;
            if let Err(fault) = &chunk {
                self.store.remove_if_damaged(entry, fault).await;
            }
            let chunk = chunk?;
            at += chunk.len() as u64;
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    /// Returns a stale response with the whole of a peer's copy in memory. This also works if the disk is full.
    ///
    /// # Errors
    /// See `read_whole_body`.
    pub(crate) async fn buffered_response(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        download: &Arc<Download>,
        max: u64,
    ) -> Result<ProxyResponse, Fault> {
        let request = request.as_unconditional_get();
        let expected = &needed.expected;
        let response = after_revalidation(needed, download.facts(), UpstreamResult::Unconfirmed).and_then(|permit| {
            self.respond_from_running_download(&request, expected, download, permit, Outcome::Stale)
        });
        let mut response =
            response.ok_or_else(|| Fault::internal("the only copy is an unverified download from another host"))?;
        self.buffer_body(&mut response, max).await?;
        Ok(response)
    }
}

fn check_length(length: u64, max: u64) -> Result<(), Fault> {
    if length > max {
        let detail = format!("the response is longer than the limit of {max} bytes").into();
        return Err(Fault::new(Cause::Limit { detail }));
    }
    Ok(())
}
