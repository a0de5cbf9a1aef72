//! Sends test requests to find out whether a host, the parent proxy or the uplink works, and whether mirrors have a
//! file. `recovery` probes the hosts that are down.

pub(super) mod recovery;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, Shared, select_ok};
use futures_util::stream::FuturesUnordered;
use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Method};
use imirror_base::config;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::{net, routing, tasks};
use imirror_content::Url;
use imirror_content::repository::ResolvedUrl;
use imirror_content::rules::access::{AccessRequest, Admitted, Route, is_private_address};
use imirror_content::rules::stale_metadata::UplinkState;
use imirror_telemetry::status::{MirrorWeakness, ParentProxyCheck, UplinkCheck};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::blocked::is_squid_error;
use super::client::UpstreamClient;
use super::connections::connect::{ConnectDeadline, Connector};
use super::connections::next_hop::NextHop;
use super::connections::parent::format_host_and_port;
use super::headers::package_manager_user_agent;
use super::host_health::HostHealth;
use super::limits::requester::Requester;
use super::request::Request;
use super::routes::Routes;
use super::transport::HttpTransport;

/// How long `is_reachable` waits for an upstream host to respond. The time is short because the script with which apt
/// clients choose a node waits only one second for each node.
const REACHABILITY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of hosts that `is_reachable` probes at once.
const REACHABILITY_PROBES_MAX: usize = 64;

/// The client has usually waited five seconds for its own mirror already, and pacman gives up after ten.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const PROBED_SERVERS_MAX: usize = 8;

const PARENT_PROXY_TIMEOUT: Duration = Duration::from_secs(3);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(8);

/// A site can know repositories that no longer exist, so several servers are tried, each this long after the previous.
const SERVER_STAGGER: Duration = Duration::from_secs(1);
const TESTED_SERVERS_MAX: usize = 4;

/// Sends test requests to check whether hosts are reachable and whether the uplink works.
pub struct UplinkChecks {
    routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    /// Tests the parent proxy itself.
    connector: Arc<Connector>,
    transport: Arc<HttpTransport>,
    upstreams: Arc<UpstreamClient>,
    /// The running probes of `is_reachable`, by host and port. Concurrent callers share one probe.
    reachability_probes: Arc<Mutex<HashMap<String, ReachabilityProbe>>>,
}

type ReachabilityProbe = Shared<BoxFuture<'static, bool>>;

impl UplinkChecks {
    pub(super) fn new(
        routes: Arc<Routes>,
        host_health: Arc<HostHealth>,
        connector: Arc<Connector>,
        transport: Arc<HttpTransport>,
        upstreams: Arc<UpstreamClient>,
    ) -> Self {
        Self { routes, host_health, connector, transport, upstreams, reachability_probes: Arc::default() }
    }

    /// Returns whether this URL's host is reachable. Sends a HEAD request unless the host has recently responded or
    /// failed. If the response takes longer than `REACHABILITY_TIMEOUT`, the host counts as reachable unless it was
    /// down the last time.
    pub async fn is_reachable(&self, url: &Url, admitted: &Admitted) -> bool {
        if self.host_health.known_outage_error(url).is_some() {
            return false;
        }
        if self.host_health.responded_at(url).is_some() {
            return true;
        }
        if let Some(probe) = self.join_or_start_reachability_probe(url, admitted)
            && let Ok(is_reachable) = timeout(REACHABILITY_TIMEOUT, probe).await
        {
            return is_reachable;
        }
        !self.host_health.was_route_last_seen_down(url)
    }

    /// Probes this URL's host now if it counts as down, and waits briefly until the result is recorded.
    pub async fn probe_host_if_down(&self, url: &Url, requester: &Requester) {
        if self.host_health.is_route_down(url)
            && let Ok(admitted) = requester.admission()
            && let Some(probe) = self.join_or_start_reachability_probe(url, admitted)
        {
            let _ = timeout(REACHABILITY_TIMEOUT, probe).await;
        }
    }

    /// Returns whether the server of `url` is silent. If so, probes `url` in the background, because the caller will
    /// avoid the server, whose recovery would then go unnoticed.
    pub fn should_avoid_silent_mirror(&self, url: &Url, requester: &Requester) -> bool {
        let is_silent = self.host_health.has_weakness(url, MirrorWeakness::Silent);
        if is_silent
            && self.host_health.known_outage_error(url).is_none()
            && let Ok(admitted) = requester.admission()
        {
            drop(self.join_or_start_reachability_probe(url, admitted));
        }
        is_silent
    }

    /// Returns the probe of this URL's host, or `None` if too many hosts are being probed. The probe outlives its
    /// callers, so that its result is recorded.
    fn join_or_start_reachability_probe(&self, url: &Url, admitted: &Admitted) -> Option<ReachabilityProbe> {
        let mut probes = self.reachability_probes.lock();
        let host = url.host_and_port();
        if !probes.contains_key(&host) && probes.len() < REACHABILITY_PROBES_MAX {
            let upstreams = self.upstreams.clone();
            let running = self.reachability_probes.clone();
            let key = host.clone();
            let request =
                Request::new(Method::HEAD, url.clone(), HeaderMap::new(), Requester::for_all_clients(admitted));
            let probe = tasks::spawn("check whether a host is reachable", async move {
                let is_reachable = upstreams.send(request).await.is_ok();
                running.lock().remove(&key);
                is_reachable
            });
            probes.insert(host.clone(), probe.map(|result| result.unwrap_or(true)).boxed().shared());
        }
        probes.get(&host).cloned()
    }

    /// Returns whether the uplink is down, after `requester` has requested `failed` in vain. `known` lists the other
    /// repositories that the node has.
    pub async fn uplink_state(&self, failed: &Url, known: &[ResolvedUrl], requester: &Requester) -> UplinkState {
        if self.host_health.end_of_declared_outage().is_some() {
            return UplinkState::Down;
        }
        let probes = self.probe_known_servers(failed, known, requester).shared();
        tokio::select! {
            true = self.is_parent_proxy_down(failed) => UplinkState::Down,
            UplinkState::Down = probes.clone() => UplinkState::Down,
            else => probes.await,
        }
    }

    /// Returns whether requests for `url` depend on a parent proxy that accepts no connection.
    async fn is_parent_proxy_down(&self, url: &Url) -> bool {
        let Some(parent) = self.routes.parent_proxy_for(url.host()) else { return false };
        if !self.routes.has_own_route(url.host(), url.port()) {
            return false;
        }
        self.connector.dial_proxy(&parent.host, parent.port, ConnectDeadline::after(PROBE_TIMEOUT)).await.is_err()
    }

    /// Judges the uplink by whether the server of `failed` or any other in `known` can be reached.
    async fn probe_known_servers(&self, failed: &Url, known: &[ResolvedUrl], requester: &Requester) -> UplinkState {
        let Ok(failed_admission) = requester.admission() else { return UplinkState::Up };
        let mut servers = BTreeSet::from([failed.host_and_port()]);
        let mut others = Vec::new();
        for ResolvedUrl { key, sources } in known {
            let Ok(admitted) = self.routes.admit(AccessRequest::for_lookup(None, Route::Probe, key)) else { continue };
            let new = sources.iter().filter(|url| servers.insert(url.host_and_port()));
            others.extend(new.map(|url| (url, admitted.clone())));
        }
        let deadline = Instant::now() + PROBE_TIMEOUT;
        // A probe of the only host would be a further request to a mirror that may merely be slow.
        if others.is_empty() {
            return if self.lacks_route_to(failed, deadline).await {
                UplinkState::Down
            } else if Box::pin(self.reaches_server_of_latest_tunnel(failed, deadline)).await {
                UplinkState::Up
            } else {
                UplinkState::Unknown
            };
        }
        others.sort_by_cached_key(|(url, _)| self.is_server_down(url));
        let probed = others.into_iter().take(PROBED_SERVERS_MAX).chain([(failed, failed_admission.clone())]);
        let mut probes: FuturesUnordered<_> =
            probed.map(|(url, admitted)| self.shows_working_uplink(url, admitted, failed, deadline)).collect();
        let mut unreachable_servers = 0;
        while let Some(result) = probes.next().await {
            match result {
                Some(true) => return UplinkState::Up,
                Some(false) => unreachable_servers += 1,
                None => {}
            }
        }
        if unreachable_servers > 1 || self.lacks_route_to(failed, deadline).await {
            UplinkState::Down
        } else {
            UplinkState::Up
        }
    }

    /// Returns whether recent requests have found the server of `url` down or silent. This sends no request.
    pub fn is_known_to_be_unreachable(&self, url: &Url) -> bool {
        // A proxy reports its own failure to connect as a server error.
        let has_proxy_failed = self.routes.uses_parent_proxy(url) && self.host_health.has_recent_server_error(url);
        self.is_server_down(url) || self.host_health.has_weakness(url, MirrorWeakness::Silent) || has_proxy_failed
    }

    /// Returns whether the node connects to the server of `url` directly, and its routing table has no route there.
    async fn lacks_route_to(&self, url: &Url, deadline: Instant) -> bool {
        if self.routes.uses_parent_proxy(url) || !self.routes.has_own_route(url.host(), url.port()) {
            return false;
        }
        let addresses = timeout_at(deadline, self.routes.resolved_addresses(url.host())).await.unwrap_or_default();
        // Without a route, the name server is usually unreachable too.
        if addresses.is_empty() {
            return net::default_route_source_address().is_none();
        }
        !addresses.into_iter().any(routing::has_route_to)
    }

    /// Returns whether the server of `url` is reached before `deadline`. Returns `None` for a server on the site's own
    /// network, which shows nothing about the route to `failed`.
    async fn shows_working_uplink(
        &self,
        url: &Url,
        admitted: Admitted,
        failed: &Url,
        deadline: Instant,
    ) -> Option<bool> {
        if self.is_server_down(url) {
            return Some(false);
        }
        // The probe outlives the deadline, so that its failure is recorded and the next client need not wait.
        let has_proxy = self.routes.uses_parent_proxy(url);
        let probe =
            tasks::spawn("probe the uplink", reaches_server(self.upstreams.clone(), url.clone(), admitted, has_proxy));
        let Ok(Ok(true)) = timeout_at(deadline, probe).await else { return Some(false) };
        self.shares_uplink(url.host(), failed, deadline).await.then_some(true)
    }

    /// dnf fetches its mirror list through a tunnel just before its metadata, and the list's server is no known mirror.
    async fn reaches_server_of_latest_tunnel(&self, failed: &Url, deadline: Instant) -> bool {
        let reaches = |(admitted, loop_headers): (Admitted, HeaderMap)| async move {
            let tunnel = self.transport.open_tunnel(&admitted, &loop_headers, PROBE_TIMEOUT);
            matches!(timeout_at(deadline, tunnel).await, Ok(Ok(_)))
                && self.shares_uplink(&admitted.facts().host, failed, deadline).await
        };
        let probes: FuturesUnordered<_> = self.transport.latest_tunnels().into_iter().map(reaches).collect();
        probes.any(std::future::ready).await
    }

    /// Returns whether `host` is beyond the parent proxy and the site's network, if the server of `failed` is.
    async fn shares_uplink(&self, host: &str, failed: &Url, deadline: Instant) -> bool {
        if self.routes.uses_parent_proxy(failed) && self.routes.parent_proxy_for(host).is_none() {
            return false;
        }
        !self.is_internal(host, deadline).await || self.is_internal(failed.host(), deadline).await
    }

    async fn is_internal(&self, host: &str, deadline: Instant) -> bool {
        let addresses = timeout_at(deadline, self.routes.resolved_addresses(host)).await.unwrap_or_default();
        addresses.into_iter().any(is_private_address)
    }

    /// Returns whether any of the first few `urls` has its file, or `None` if none of them responds with the file or with
    /// 404. `client_headers` supply the user agent.
    pub async fn has_any_mirror_file(
        &self,
        urls: &[Url],
        client_headers: &HeaderMap,
        requester: &Requester,
    ) -> Option<bool> {
        let mut probes = FuturesUnordered::new();
        for url in urls.iter().filter(|url| !self.is_server_down(url)).take(PROBED_SERVERS_MAX) {
            let headers = package_manager_user_agent(client_headers);
            let request = probe_request(url.clone(), headers, requester.clone());
            probes.push(timeout(PROBE_TIMEOUT, self.upstreams.fetch(request)));
        }
        let mut has_file = None;
        while let Some(result) = probes.next().await {
            let Ok(Ok(response)) = result else { continue };
            match response.status.as_u16() {
                ..400 => return Some(true),
                404 | 410 => has_file = Some(false),
                _ => {}
            }
        }
        has_file
    }

    /// Unlike [`HostHealth::known_outage_error`], this ignores a 429 or 503 for the file, which shows that the server is up.
    fn is_server_down(&self, url: &Url) -> bool {
        self.host_health.known_outage_error(url).is_some_and(|fault| !matches!(fault.cause, Cause::Status { .. }))
    }

    /// Tests the parent proxy, and requests the headers of one of `urls` in the same way as a download. `imirror doctor`
    /// and `imirror install` show the result.
    pub async fn check_uplink(&self, config: &config::Upstream, urls: &[Url]) -> UplinkCheck {
        if self.host_health.end_of_declared_outage().is_some() {
            let proxy =
                if config.proxy.is_some() { ParentProxyCheck::NotUsed } else { ParentProxyCheck::NotConfigured };
            return UplinkCheck { proxy, download: None };
        }
        let mut allowed: Vec<Url> = urls.iter().filter(|url| self.admit_check_of(url).is_ok()).cloned().collect();
        // Only a few servers are tested, and a list can begin with more dead or blocked mirrors than that.
        allowed.sort_by_cached_key(|url| !self.host_health.has_responded(&url.host_and_port()));
        // An internal mirror that works must not hide a proxy that refuses all other repositories.
        let proxied = self.urls_behind_parent(&allowed);
        let urls = if proxied.is_empty() { &allowed } else { &proxied };
        let proxy = self.check_parent_proxy(config, urls).await;
        let urls = one_url_per_server(urls);
        if urls.is_empty() || matches!(proxy, ParentProxyCheck::Failed(_)) {
            return UplinkCheck { proxy, download: None };
        }
        let attempts = urls.into_iter().zip(0..).map(|(url, index)| {
            let request = async move {
                sleep(SERVER_STAGGER * index).await;
                self.request_headers(url).await
            };
            let silence = move |_| {
                Err(format!("no response from {} within {} seconds", url.host_and_port(), DOWNLOAD_TIMEOUT.as_secs()))
            };
            timeout(DOWNLOAD_TIMEOUT, request).map(move |result| result.unwrap_or_else(silence)).boxed()
        });
        let attempts: Vec<_> = attempts.collect();
        UplinkCheck { proxy, download: Some(select_ok(attempts).await.map(|(server, _)| server)) }
    }

    fn urls_behind_parent(&self, urls: &[Url]) -> Vec<Url> {
        urls.iter().filter(|url| self.routes.uses_parent_proxy(url)).cloned().collect()
    }

    /// Tests whether the parent proxy accepts requests for a server in `urls`, or else for its own address. The proxy
    /// contacts no server for this.
    pub async fn check_parent_proxy(&self, config: &config::Upstream, urls: &[Url]) -> ParentProxyCheck {
        let Some(proxy) = &config.proxy else { return ParentProxyCheck::NotConfigured };
        if !config.uplink {
            return ParentProxyCheck::NotUsed;
        }
        let address = format_host_and_port(&proxy.host, proxy.port);
        let servers: Vec<String> =
            one_url_per_server(&self.urls_behind_parent(urls)).into_iter().map(Url::host_and_port).collect();
        for server in servers.iter().chain([&address]) {
            match self.connector.probe_parent_proxy(proxy, server, PARENT_PROXY_TIMEOUT).await {
                Ok(true) if self.connector.is_web_server(proxy, server, PARENT_PROXY_TIMEOUT).await => {
                    return ParentProxyCheck::Failed(format!("{address} is a web server, and not a proxy"));
                }
                Ok(true) => return ParentProxyCheck::Accepted(address.clone()),
                Ok(false) => {}
                Err(fault) => return ParentProxyCheck::Failed(fault.to_string()),
            }
        }
        ParentProxyCheck::Denied(address)
    }

    fn admit_check_of(&self, url: &Url) -> Result<Admitted, Fault> {
        // The base URL of a repository does not look like repository content, which alone passes through a peer.
        self.routes.admit(AccessRequest::for_lookup(None, Route::Node, url))
    }

    /// Returns the name of the URL's server if that server responds. Its own 403 or 404 shows that the route works.
    async fn request_headers(&self, url: &Url) -> Result<String, String> {
        let server = url.host_and_port();
        let requester = Requester::for_all_clients(&self.admit_check_of(url).map_err(|fault| fault.to_string())?);
        let response = self.upstreams.send(Request::new(Method::HEAD, url.clone(), HeaderMap::new(), requester)).await;
        let response = response.map_err(|fault| fault.to_string())?;
        match response.status.as_u16() {
            status if is_squid_error(&response.headers) => {
                Err(format!("the proxy does not forward requests for {server} ({status})"))
            }
            status @ 502..=504 => Err(format!("a request for {server} failed with status {status}")),
            _ => Ok(server),
        }
    }
}

async fn reaches_server(upstreams: Arc<UpstreamClient>, url: Url, admitted: Admitted, has_proxy: bool) -> bool {
    let request = probe_request(url, HeaderMap::new(), Requester::for_all_clients(&admitted));
    match upstreams.send(request).await {
        // A proxy reports its own failure to connect as a server error.
        Ok(response) => matches!(response.via, NextHop::Direct(_)) || !response.status.is_server_error(),
        // The server has accepted the connection before closing it.
        Err(fault) => matches!(fault.cause, Cause::Truncated { .. }) && !has_proxy,
    }
}

/// Creates a HEAD request that bypasses a parent cache. With `max-age=0`, Squid would still use its copy during an outage.
fn probe_request(url: Url, mut headers: HeaderMap, requester: Requester) -> Request {
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Request::new(Method::HEAD, url, headers, requester)
}

fn one_url_per_server(urls: &[Url]) -> Vec<&Url> {
    let mut servers = BTreeSet::new();
    urls.iter().filter(|url| servers.insert(url.host_and_port())).take(TESTED_SERVERS_MAX).collect()
}
