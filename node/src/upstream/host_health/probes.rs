//! Sends HEAD requests to find out whether the uplink works, and whether mirrors have a file.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Method};
use tokio::time::{Instant, timeout, timeout_at};

use crate::content::Url;
use crate::fault::Cause;
use crate::os::tasks;
use crate::repository::ResolvedUrl;
use crate::rules::access::{AccessRequest, Admitted, Route, is_private_address};
use crate::upstream::connections::connect::ConnectDeadline;
use crate::upstream::{NextHop, Request, Requester, UpstreamClient, host_and_port, package_manager_user_agent};

/// The client has usually waited five seconds for its own mirror already, and pacman gives up after ten.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const PROBED_SERVERS_MAX: usize = 8;

impl UpstreamClient {
    /// Returns whether the uplink is down, after `requester` has requested `failed` in vain. `known` lists the other
    /// repositories that the node has.
    pub async fn is_uplink_down(&self, failed: &Url, known: &[ResolvedUrl], requester: &Requester) -> bool {
        tokio::select! {
            true = self.is_parent_proxy_down(failed) => true,
            true = self.are_all_servers_down(failed, known, requester) => true,
            else => false,
        }
    }

    /// Returns whether requests for `url` depend on a parent proxy that accepts no connection.
    async fn is_parent_proxy_down(&self, url: &Url) -> bool {
        let connector = &self.0.connector;
        let Some(parent) = connector.parent_proxy_for(url.host()) else { return false };
        if !connector.has_uplink() || connector.detour_server(url.host(), url.port()).is_some() {
            return false;
        }
        connector.dial_proxy(&parent.host, parent.port, ConnectDeadline::after(PROBE_TIMEOUT)).await.is_err()
    }

    /// Returns whether neither the server of `failed` nor any other in `known` can be reached, and there is another.
    async fn are_all_servers_down(&self, failed: &Url, known: &[ResolvedUrl], requester: &Requester) -> bool {
        let Ok(failed_admission) = requester.admission() else { return false };
        let mut servers = BTreeSet::from([host_and_port(failed)]);
        let mut others = Vec::new();
        for ResolvedUrl { key, sources } in known {
            let Ok(admitted) = self.admit(AccessRequest::for_lookup(None, Route::Probe, key)) else { continue };
            let new = sources.iter().filter(|url| servers.insert(host_and_port(url)));
            others.extend(new.map(|url| (url, admitted.clone())));
        }
        if others.is_empty() {
            return false;
        }
        others.sort_by_cached_key(|(url, _)| self.is_server_down(url));
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let probed = others.into_iter().take(PROBED_SERVERS_MAX).chain([(failed, failed_admission.clone())]);
        let mut probes: FuturesUnordered<_> =
            probed.map(|(url, admitted)| self.shows_working_uplink(url, admitted, failed, deadline)).collect();
        let mut unreachable_servers = 0;
        while let Some(result) = probes.next().await {
            match result {
                Some(true) => return false,
                Some(false) => unreachable_servers += 1,
                None => {}
            }
        }
        unreachable_servers > 1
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
        let probe = tasks::spawn("probe the uplink", self.clone().reaches_server(url.clone(), admitted));
        let Ok(Ok(true)) = timeout_at(deadline, probe).await else { return Some(false) };
        // A host in `no_proxy` is reached without the parent proxy, so it shows nothing about that proxy's uplink.
        let has_proxy = |url: &Url| self.0.connector.parent_proxy_for(url.host()).is_some();
        if has_proxy(failed) && !has_proxy(url) {
            return None;
        }
        if self.is_internal(url, deadline).await && !self.is_internal(failed, deadline).await {
            return None;
        }
        Some(true)
    }

    async fn is_internal(&self, url: &Url, deadline: Instant) -> bool {
        let addresses = timeout_at(deadline, self.resolved_addresses(url.host())).await.unwrap_or_default();
        addresses.into_iter().any(is_private_address)
    }

    async fn reaches_server(self, url: Url, admitted: Admitted) -> bool {
        let has_proxy = self.0.connector.parent_proxy_for(url.host()).is_some();
        let request = probe_request(url, HeaderMap::new(), Requester::for_all_clients(&admitted));
        match self.send(request).await {
            // A proxy reports its own failure to connect as a server error.
            Ok(response) => matches!(response.via, NextHop::Direct(_)) || !response.status.is_server_error(),
            // The server has accepted the connection before closing it.
            Err(fault) => matches!(fault.cause, Cause::Truncated { .. }) && !has_proxy,
        }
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
            probes.push(timeout(PROBE_TIMEOUT, self.fetch(request)));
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

    /// Unlike [`Self::known_outage_error`], this ignores a 429 or 503 for the file, which shows that the server is up.
    fn is_server_down(&self, url: &Url) -> bool {
        self.known_outage_error(url).is_some_and(|fault| !matches!(fault.cause, Cause::Status { .. }))
    }
}

/// Creates a HEAD request that bypasses a parent cache. With `max-age=0`, Squid would still use its copy during an outage.
fn probe_request(url: Url, mut headers: HeaderMap, requester: Requester) -> Request {
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Request::new(Method::HEAD, url, headers, requester)
}
