//! Applies the rule in `rules/stale_metadata.rs`: collects its evidence, and replaces a stale response with an error.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http::StatusCode;
use http::header::{IF_MODIFIED_SINCE, LAST_MODIFIED, USER_AGENT};
use parking_lot::Mutex;
use quick_cache::sync::Cache;

use super::client::ClientService;
use crate::content::is_same_origin;
use crate::family::package_manager_for_user_agent;
use crate::os::clock::Timestamp;
use crate::proxy::{ClientRequest, ProxyResponse};
use crate::repository::ResolvedUrl;
use crate::repository::root;
use crate::rules::access::Route;
use crate::rules::packages::RequestDirectives;
use crate::rules::stale_metadata::{ClientHistory, Failover, MetadataRequest, StaleCopy, StaleVerdict};
use crate::rules::version::date_header;
use crate::telemetry::Outcome;

const REMEMBERED_CLIENTS_MAX: usize = 1024;

/// How long a request waits for its response before the uplink is probed in parallel. pacman gives up after ten seconds,
/// which is too short to wait for a peer, the mirror and the probes one after another.
const WAIT_BEFORE_PROBING: Duration = Duration::from_secs(6);

/// The user agents with which the hooks of all releases test a repository. The real programs add their full version.
const HOOK_USER_AGENTS: [&str; 2] = ["pacman/7 libalpm/15", "ZYpp 17"];

/// The histories of the addresses that have recently met stale metadata.
pub struct ClientHistories(Cache<IpAddr, Arc<Mutex<ClientHistory>>>);

impl Default for ClientHistories {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_CLIENTS_MAX))
    }
}

impl ClientHistories {
    pub(super) fn of(&self, client: IpAddr) -> Arc<Mutex<ClientHistory>> {
        let Ok(history) = self.0.get_or_insert_with(&client, || Ok::<_, Infallible>(Arc::default()));
        history
    }
}

/// Describes `request` for the rule, or returns `None` if it always gets a stale copy.
fn describe(request: &ClientRequest, route: Route) -> Option<MetadataRequest> {
    let agent = request.headers.get(USER_AGENT)?;
    let failover = Failover::of_package_manager(package_manager_for_user_agent(agent.as_bytes())?.name)?;
    if !root::locate_top_level_metadata(&request.key)?.kind.lists_packages() {
        return None;
    }
    let directives = RequestDirectives::from_headers(&request.headers);
    // For a mirror list, the node has tried the client's other mirrors itself.
    if directives.only_if_cached || route == Route::MirrorList {
        return None;
    }
    // A hook queries the freshness after its test. dnf's hook has dnf's user agent, but only dnf sends `no-cache`.
    let looks_like_hook = match failover {
        Failover::StartsAgain => !directives.revalidate,
        Failover::EachMirrorOnce => HOOK_USER_AGENTS.iter().any(|hook| agent == hook),
    };
    let is_addressed_to_node = route != Route::Proxy;
    if is_addressed_to_node && looks_like_hook {
        return None;
    }
    let connection = request.client?.number();
    Some(MetadataRequest { url: request.url.clone(), failover, connection, is_addressed_to_node })
}

/// Returns whether the client's mirror has responded to `request` with an older version than the cached one. That mirror
/// works, so a direct client would not try another. For an alias, the first upstream counts as the client's mirror.
fn is_own_mirror_lagging(request: &ClientRequest) -> bool {
    let names_upstream = request.sources.iter().any(|source| is_same_origin(source, &request.url));
    let mirror = if names_upstream { Some(&request.url) } else { request.sources.first() };
    mirror.is_some_and(|mirror| request.requester.has_found_older_version(mirror))
}

impl ClientService {
    /// Serves a request without a body, but withholds stale metadata from a client that may have a working mirror.
    pub(super) async fn handle_preserving_failover(
        &self,
        request: ClientRequest,
        route: Route,
        client: IpAddr,
    ) -> ProxyResponse {
        match describe(&request, route) {
            Some(metadata) => Box::pin(self.handle_metadata_request(metadata, request, client)).await,
            None => self.handle_with_one_wait(request, client).await,
        }
    }

    async fn handle_metadata_request(
        &self,
        request: MetadataRequest,
        original: ClientRequest,
        client: IpAddr,
    ) -> ProxyResponse {
        let received_at = self.clock.now();
        // No probe is sent unless this future is awaited.
        let is_uplink_down = self.is_uplink_down(&original).boxed().shared();
        let early_probe = is_uplink_down.clone();
        let probe_if_late = async move {
            tokio::time::sleep(WAIT_BEFORE_PROBING).await;
            early_probe.await;
            std::future::pending::<Infallible>().await
        };
        let handling = Box::pin(self.handle_with_one_wait(original.clone(), client));
        let response = tokio::select! {
            response = handling => response,
            never = probe_if_late => match never {},
        };
        if response.outcome != Outcome::Stale || is_own_mirror_lagging(&original) {
            if let Some(history) = self.client_histories.0.get(&client) {
                match response.status.as_u16() {
                    ..400 => history.lock().record_success(&request.url),
                    _ => history.lock().record_failure(&request.url),
                }
            }
            return response;
        }
        let history = self.client_histories.of(client);
        if self.may_serve_stale(&history, &request, &original, received_at, is_uplink_down).await {
            tracing::debug!(url = %request.url, "serving stale metadata, because no mirror of the client seems to work");
            history.lock().record_served_copy(&request, self.clock.now());
            return response;
        }
        tracing::debug!(url = %request.url, "withholding stale metadata, because the client may have a working mirror");
        history.lock().record_withheld_copy(&request, self.clock.now());
        let text = "Bad Gateway\n\nThe mirror is failing, and the cached copy of its metadata may be outdated. Try another \
                    mirror, or repeat the command to use that copy.\n";
        ProxyResponse::text(StatusCode::BAD_GATEWAY, text, Outcome::Error)
    }

    async fn may_serve_stale(
        &self,
        history: &Mutex<ClientHistory>,
        request: &MetadataRequest,
        ClientRequest { key, headers, requester, .. }: &ClientRequest,
        received_at: Timestamp,
        is_uplink_down: Shared<BoxFuture<'_, bool>>,
    ) -> bool {
        let components = self.proxy.components();
        let entry = components.store.lookup(key.key_hash()).await.unwrap_or_default();
        let date_of_copy = entry.as_ref().and_then(|entry| date_header(&entry.head.headers, LAST_MODIFIED));
        let copy = StaleCopy {
            confirmed_at: entry.map(|entry| entry.revalidated_at()).unwrap_or_default(),
            is_older_than_clients: date_of_copy.is_some() && date_of_copy < date_header(headers, IF_MODIFIED_SINCE),
        };
        let verdict = history.lock().judge(request, copy, received_at);
        match verdict {
            StaleVerdict::Serve => true,
            StaleVerdict::Withhold => false,
            StaleVerdict::ServeIfStillFailing(mirrors) => {
                components.upstreams.has_any_mirror_file(&mirrors, headers, requester).await != Some(true)
            }
            StaleVerdict::ServeIfUplinkIsDown => is_uplink_down.await,
        }
    }

    async fn is_uplink_down(&self, request: &ClientRequest) -> bool {
        self.proxy.components().upstreams.is_uplink_down(&request.url, &self.mirrors_in_use(), &request.requester).await
    }

    /// Returns the upstream URLs of the known top-level metadata, beginning with the most recently requested.
    fn mirrors_in_use(&self) -> Vec<ResolvedUrl> {
        let mut repositories = self.proxy.components().options.generations.top_level_requests();
        repositories.sort_unstable_by_key(|(_, requested_at)| Reverse(*requested_at));
        repositories.iter().map(|(url, _)| self.repos.resolve(url)).collect()
    }
}
