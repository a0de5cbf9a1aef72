//! Applies the rule in `rules/stale_metadata.rs`: collects its evidence, and replaces a stale response with an error.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::FutureExt;
use http::StatusCode;
use http::header::USER_AGENT;
use quick_cache::sync::Cache;

use super::client::ClientService;
use crate::content::{KeyHash, Url, is_same_origin};
use crate::family::package_manager_for_user_agent;
use crate::os::clock::Timestamp;
use crate::proxy::{ClientRequest, ProxyResponse};
use crate::repository::ResolvedUrl;
use crate::repository::root;
use crate::rules::access::Route;
use crate::rules::packages::RequestDirectives;
use crate::rules::stale_metadata::{Failover, StaleRequest};
use crate::snapshots::ClientConnection;
use crate::telemetry::Outcome;

/// The limit for each table in [`FailoverRecords`]. A client whose record is missing gets the direct client's error.
const RECORDS_MAX: usize = 4096;

/// The maximum number of errors that are remembered for one connection.
const ERRORS_PER_CONNECTION_MAX: usize = 32;

/// How long after a hook's query its package manager can get the stale copy. The node cannot see the end of that run.
const HOOK_REPORT_LIFETIME: Duration = Duration::from_secs(60);

/// The headers that reveal a proxy. Administrators often switch one of them off.
const PROXY_HEADERS: [&str; 3] = ["via", "forwarded", "x-forwarded-for"];

const WITHHELD_COPY_MESSAGE: &str = "The mirror is failing, and the cached copy of its metadata could hide the updates \
    on the client's other mirrors. To use that copy, run the setup command on the client \
    (`curl -fsS --noproxy '*' --connect-timeout 5 http://NODE:3142/-/setup | sh`), or set \
    `[freshness] always_serve_stale = true` on the nodes.";

/// How long a request waits for its response before the uplink is probed in parallel. pacman gives up after ten seconds,
/// which is too short to wait for a peer, the mirror and the probes one after another.
const WAIT_BEFORE_PROBING: Duration = Duration::from_secs(6);

/// The user agents with which the hooks of all releases test a repository. The real programs add their full version.
const HOOK_USER_AGENTS: [&str; 2] = ["pacman/7 libalpm/15", "ZYpp 17"];

/// The evidence that a client has tried all its mirrors.
pub struct FailoverRecords {
    /// The URLs that have got an error in place of a stale copy, since the connection last got current metadata.
    errors: Cache<ClientConnection, Vec<KeyHash>>,
    /// When a hook at this address last learned that metadata of this host is stale. Hooks test one repository per host.
    hook_reports: Cache<(IpAddr, String), Timestamp>,
}

impl Default for FailoverRecords {
    fn default() -> Self {
        Self { errors: Cache::new(RECORDS_MAX), hook_reports: Cache::new(RECORDS_MAX) }
    }
}

impl FailoverRecords {
    /// Records that a hook has been informed that the copy of `url` is stale.
    pub(super) fn record_hook_report(&self, client: IpAddr, url: &Url, now: Timestamp) {
        self.hook_reports.insert((client, url.authority().to_owned()), now);
    }

    fn has_hook_report(&self, client: IpAddr, url: &Url, now: Timestamp) -> bool {
        let reported_at = self.hook_reports.get(&(client, url.authority().to_owned()));
        reported_at.is_some_and(|at| now.since(at) < HOOK_REPORT_LIFETIME)
    }

    fn record_error(&self, connection: ClientConnection, url: &Url) {
        let mut urls = self.errors.get(&connection).unwrap_or_default();
        urls.insert(0, url.key_hash());
        urls.truncate(ERRORS_PER_CONNECTION_MAX);
        self.errors.insert(connection, urls);
    }

    fn remove_error(&self, connection: ClientConnection, url: &Url) {
        if let Some(mut urls) = self.errors.get(&connection) {
            urls.retain(|other| *other != url.key_hash());
            self.errors.insert(connection, urls);
        }
    }

    fn has_error(&self, connection: ClientConnection, url: &Url) -> bool {
        self.errors.get(&connection).is_some_and(|urls| urls.contains(&url.key_hash()))
    }
}

/// Returns what the client of `request` does after an error, or `None` if it always gets a stale copy.
fn failover_of(request: &ClientRequest, route: Route) -> Option<Failover> {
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
    if route != Route::Proxy && looks_like_hook { None } else { Some(failover) }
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
        match failover_of(&request, route).zip(request.client) {
            Some((failover, connection)) if !self.proxy.components().options.freshness.always_serve_stale => {
                Box::pin(self.handle_metadata_request(request, route, failover, client, connection)).await
            }
            _ => self.handle_with_one_wait(request, client).await,
        }
    }

    async fn handle_metadata_request(
        &self,
        request: ClientRequest,
        route: Route,
        failover: Failover,
        client: IpAddr,
        connection: ClientConnection,
    ) -> ProxyResponse {
        let records = &self.failover_records;
        let url = &request.url;
        let facts = StaleRequest {
            failover,
            is_forwarded: PROXY_HEADERS.iter().any(|name| request.headers.contains_key(*name)),
            is_repeated: records.has_error(connection, url),
            // A hook always gives its package manager a URL on the node.
            is_chosen_by_hook: route != Route::Proxy && records.has_hook_report(client, url, self.clock.now()),
        };

        // No probe is sent unless this future is awaited.
        let is_uplink_down = self.is_uplink_down(&request).boxed().shared();
        let early_probe = is_uplink_down.clone();
        let probe_if_late = async move {
            tokio::time::sleep(WAIT_BEFORE_PROBING).await;
            early_probe.await;
            std::future::pending::<Infallible>().await
        };
        let handling = Box::pin(self.handle_with_one_wait(request.clone(), client));
        let response = tokio::select! {
            response = handling => response,
            never = probe_if_late => match never {},
        };

        if response.outcome != Outcome::Stale || is_own_mirror_lagging(&request) {
            // This may be the client's next mirror, so a further request for the first would not follow the last.
            if response.status.as_u16() < 400 {
                records.errors.remove(&connection);
            }
            return response;
        }
        if facts.has_tried_all_mirrors() || is_uplink_down.await {
            tracing::debug!(%url, ?facts, "serving stale metadata, because no mirror of the client works");
            records.remove_error(connection, url);
            return response;
        }

        tracing::info!(%url, "{WITHHELD_COPY_MESSAGE}");
        records.record_error(connection, url);
        ProxyResponse::text(
            StatusCode::BAD_GATEWAY,
            format!("Bad Gateway\n\n{WITHHELD_COPY_MESSAGE}\n"),
            Outcome::Error,
        )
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
