//! Builds the response with a private file.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, try_unfold};
use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderValue};
use imirror_base::fault::Fault;
use imirror_content::rules::outcome::Outcome;
use imirror_upstream::UpstreamResponse;

use super::fetches::{Fetch, Stage};
use crate::{ProxyResponse, RemainingBodySegments, ResponseContent};

const CHUNK_BYTES_MAX: u64 = 512 * 1024;

/// Selects the vendor's headers that describe the file. Any other could repeat a secret, or set a session cookie.
pub(super) fn headers_for_clients(vendor: &HeaderMap) -> HeaderMap {
    let names = [CONTENT_TYPE, CONTENT_ENCODING, ETAG, LAST_MODIFIED].into_iter();
    let mut headers: HeaderMap = names.filter_map(|name| Some((name.clone(), vendor.get(name)?.clone()))).collect();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("private"));
    headers
}

/// Responds to a GET request with these `headers`, once its `fetch` has reached `stage`. Returns `None` if the client
/// needs a request of its own.
pub(super) fn from_shared_fetch(
    fetch: Arc<Fetch>,
    stage: Stage,
    is_first: bool,
    headers: &HeaderMap,
) -> Option<ProxyResponse> {
    let (head, length, outcome) = match &stage {
        Stage::Confirmed(copy) => (&copy.entry.head, Some(copy.entry.size), Outcome::RefreshUnmodified),
        Stage::Download { file, .. } => {
            (&file.metadata().head, file.total_length(), if is_first { Outcome::Miss } else { Outcome::Collapsed })
        }
        Stage::Unshared(response) => return response.lock().take().map(passed_through),
        Stage::Requesting | Stage::Failed(_) => return None,
    };
    let content = |segments: RemainingBodySegments| {
        let length = segments.remaining_bytes();
        ResponseContent::Private(read_segments(fetch, segments), length)
    };
    Some(ProxyResponse::with_requested_parts(headers, head, length, outcome, content))
}

/// Forwards the vendor's whole response to one client.
pub(super) fn passed_through(response: UpstreamResponse) -> ProxyResponse {
    let mut headers = headers_for_clients(&response.headers);
    headers.extend(response.headers.get(CONTENT_LENGTH).map(|length| (CONTENT_LENGTH, length.clone())));
    let content = ResponseContent::PassedThrough(Box::new(response.body));
    let from = Some(response.via.to_string());
    ProxyResponse { status: response.status, headers, content, outcome: Outcome::Pass, from }
}

fn read_segments(fetch: Arc<Fetch>, segments: RemainingBodySegments) -> BoxStream<'static, Result<Bytes, Fault>> {
    let chunks = try_unfold((fetch, segments), |(fetch, mut segments)| async move {
        if let Some(text) = segments.take_literal_text() {
            return Ok(Some((text, (fetch, segments))));
        }
        let Some(range) = segments.next_data_range(CHUNK_BYTES_MAX) else { return Ok(None) };
        let Some(bytes) = fetch.read(range).await? else { return Ok(None) };
        segments.advance(bytes.len() as u64);
        Ok(Some((bytes, (fetch, segments))))
    });
    chunks.boxed()
}
