//! Fails fast for libostree clients, which try their next server only after an error response. The response has no
//! body, because these clients would prepend it to the data from the next server.

use std::time::Duration;

use http::{HeaderMap, StatusCode};
use imirror_content::Url;
use imirror_upstream::HostHealth;

use super::{ProxyResponse, ResponseContent};

/// How long a libostree request waits for a response before the node checks whether upstream is down. This is one
/// second longer than it takes to mark a host as down.
const UPSTREAM_OUTAGE_CHECK_DELAY: Duration = Duration::from_secs(6);

/// How long a libostree request waits for cached content when upstream is already known to be down. The client then
/// gets a 404, which makes it try its next server.
const CACHE_LOOKUP_TIMEOUT_DURING_OUTAGE: Duration = Duration::from_millis(500);

/// Returns the response from `handling`, or an empty 404 if the request fails or upstream is down.
pub(super) async fn fail_fast_for_ostree(
    host_health: &HostHealth,
    url: &Url,
    mut handling: impl Future<Output = ProxyResponse> + Unpin,
) -> ProxyResponse {
    let is_down = || host_health.known_outage_error(url).is_some();
    let timeout = if is_down() { CACHE_LOOKUP_TIMEOUT_DURING_OUTAGE } else { UPSTREAM_OUTAGE_CHECK_DELAY };
    let response = match tokio::time::timeout(timeout, &mut handling).await {
        Ok(response) => Some(response),
        Err(_) if is_down() => None,
        Err(_) => Some(handling.await),
    };
    let is_usable =
        |response: &ProxyResponse| response.status.is_success() || response.status == StatusCode::NOT_MODIFIED;
    response.filter(is_usable).unwrap_or_else(|| ProxyResponse {
        headers: HeaderMap::new(),
        content: ResponseContent::Empty,
        ..ProxyResponse::text(StatusCode::NOT_FOUND, "", imirror_content::rules::outcome::Outcome::Pass)
    })
}
