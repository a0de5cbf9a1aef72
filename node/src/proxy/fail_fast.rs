//! Fails fast for libostree clients, which try their next server only after an error response. The response has no
//! body, because these clients would prepend it to the data from the next server.

use std::pin::pin;
use std::time::Duration;

use http::{HeaderMap, StatusCode};

use super::{ProxyResponse, ResponseContent};
use crate::content::Url;
use crate::upstream::UpstreamClient;

/// How long a libostree request waits for a response before the node checks whether upstream is down. This is one
/// second longer than it takes to mark a host as down.
const UPSTREAM_OUTAGE_CHECK_DELAY: Duration = Duration::from_secs(6);

/// How long a libostree request waits for cached content when upstream is already known to be down. The client then
/// gets a 404, which makes it try its next server.
const CACHE_LOOKUP_TIMEOUT_DURING_OUTAGE: Duration = Duration::from_millis(500);

/// Returns the response from `answering`, or an empty 404 if the request fails or upstream is down.
pub(super) async fn fail_fast_for_ostree(
    upstreams: &UpstreamClient,
    url: &Url,
    answering: impl Future<Output = ProxyResponse>,
) -> ProxyResponse {
    let is_down = || upstreams.known_outage_error(url).is_some();
    let mut answering = pin!(answering);
    let timeout = if is_down() { CACHE_LOOKUP_TIMEOUT_DURING_OUTAGE } else { UPSTREAM_OUTAGE_CHECK_DELAY };
    let reply = match tokio::time::timeout(timeout, &mut answering).await {
        Ok(reply) => Some(reply),
        Err(_) if is_down() => None,
        Err(_) => Some(answering.await),
    };
    let is_of_use = |reply: &ProxyResponse| reply.status.is_success() || reply.status == StatusCode::NOT_MODIFIED;
    reply.filter(is_of_use).unwrap_or_else(|| ProxyResponse {
        headers: HeaderMap::new(),
        content: ResponseContent::Empty,
        ..ProxyResponse::text(StatusCode::NOT_FOUND, "", crate::telemetry::Outcome::Pass)
    })
}
