//! Makes dnf try its other mirrors before it gets stale metadata from a node that is its proxy.
//!
//! Without a hook, dnf cannot learn that `repomd.xml` is stale. It would accept the file and miss the updates that its next
//! mirror has. The first response is therefore an error. dnf then moves on, or repeats the request at once if it has no
//! other mirror, and only that request gets the stale copy.

use std::net::IpAddr;
use std::time::Duration;

use http::header::{CACHE_CONTROL, USER_AGENT};
use http::{HeaderValue, StatusCode};
use quick_cache::sync::Cache;

use super::client::ClientService;
use crate::content::KeyHash;
use crate::family::package_manager_for_user_agent;
use crate::os::clock::Timestamp;
use crate::proxy::{ClientRequest, ProxyResponse};
use crate::repository::metalink::REPOMD_PATH;
use crate::telemetry::Outcome;

/// How long a request counts as the repetition of a refused one. dnf's next run must not count.
const REPETITION_DELAY_MAX: Duration = Duration::from_secs(2);
const REMEMBERED_REFUSALS_MAX: usize = 4096;

/// When each client was last refused the stale copy of a file.
pub struct StaleRefusals(Cache<(IpAddr, KeyHash), Timestamp>);

impl Default for StaleRefusals {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_REFUSALS_MAX))
    }
}

pub(super) fn is_dnf_refresh(request: &ClientRequest) -> bool {
    let package_manager = || package_manager_for_user_agent(request.headers.get(USER_AGENT)?.as_bytes());
    request.url.path().ends_with(REPOMD_PATH) && package_manager().is_some_and(|it| it.name == "dnf")
}

impl ClientService {
    /// Serves dnf's proxy request for `repomd.xml`.
    pub(super) async fn handle_dnf_refresh(&self, mut request: ClientRequest, client: IpAddr) -> ProxyResponse {
        let key = (client, request.key.key_hash());
        let refused_at = self.stale_refusals.0.get(&key);
        let is_repeated = refused_at.is_some_and(|at| self.clock.now().since(at) < REPETITION_DELAY_MAX);
        if is_repeated {
            // The client has already waited for the mirror.
            request.headers.insert(CACHE_CONTROL, HeaderValue::from_static("only-if-cached"));
            request.line = None;
        }
        let response = self.proxy.handle(request, None).await;
        if is_repeated {
            return ProxyResponse { outcome: Outcome::Stale, ..response };
        } else if response.outcome != Outcome::Stale {
            return response;
        }
        self.stale_refusals.0.insert(key, self.clock.now());
        let text =
            "Bad Gateway\n\nThe mirror is failing. Try another one, or repeat this request to get the cached copy.\n";
        ProxyResponse::text(StatusCode::BAD_GATEWAY, text, Outcome::Error)
    }
}
