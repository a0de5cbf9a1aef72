//! Tracks which upstream servers are down, busy or slow. It sends nothing, and only announces the hosts to probe.
//!
//! `records` stores why a server is avoided, and `outages` judges responses. `weaknesses` remembers why a mirror is
//! tried later, and `repository_pauses` handles the rate limits of the repositories that build tools use.
//! `sole_host` times an outage of the only known host, and `failing` counts the errors of a server that is up.

mod failing;
pub(super) mod outages;
mod records;
pub(super) mod repository_pauses;
mod sole_host;
mod weaknesses;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_cluster::declarations::Declaration;
use imirror_content::Url;
use imirror_content::rules::access::{AccessRequest, Admitted};
use imirror_telemetry::status::{MirrorWeakness, WeakMirror};
use tokio::sync::mpsc;

use super::blocked::{self, is_refusal_page, is_squid_denial};
use super::connections::dial::is_no_connection;
use super::connections::next_hop::NextHop;
use super::connections::parent::EXCEPTION_ADVICE;
use super::headers::{self, detach_headers_from_read_buffer};
use super::request::UpstreamResponse;
use super::routes::{PARENT_PROXY_KEY_PREFIX, Routes};
use failing::{FailingServers, UNPROBED_ALARM_TTL};
pub use outages::is_refusal_of_required_file;
use outages::{HONOURED_RETRY_AFTER_MAX, PublicServers, is_overload_status, parse_retry_after};
use records::{HEALTH_RECORD_TTL, HealthRecordKey, HealthRecordScope, HealthRecords, ServerHealth};
use repository_pauses::RepositoryPauses;
use sole_host::StalePeriod;
use weaknesses::MirrorRecords;

/// The longest pause in manifest requests that a registry can demand with `Retry-After`. It equals the six hours over
/// which Docker Hub counts pulls.
pub(super) const REGISTRY_RETRY_AFTER_MAX: Duration = Duration::from_secs(6 * 3600);

/// Records the recent outages, pauses, block pages, wrong content and weaknesses of upstream servers.
pub struct HostHealth {
    /// Determines whether a request depends on the parent proxy or on a detour.
    routes: Arc<Routes>,
    records: HealthRecords,
    mirror_records: MirrorRecords,
    failing_servers: FailingServers,
    public_servers: PublicServers,
    stale_period: StalePeriod,
    declared_outage: parking_lot::Mutex<Declaration>,
    /// Only a member of a site pauses repositories.
    repository_pauses: Option<RepositoryPauses>,
    /// Announces each outage once, at its start.
    down_hosts: mpsc::UnboundedSender<DownHost>,
    clock: Clock,
}

/// A server or parent proxy that has just begun to count as down, and the request that has failed.
pub(super) struct DownHost {
    key: HealthRecordKey,
    since: Timestamp,
    pub(super) url: Url,
    pub(super) admitted: Admitted,
    /// The request's headers that a probe may repeat.
    pub(super) headers: HeaderMap,
}

impl DownHost {
    pub(super) fn name(&self) -> &str {
        &self.key.1
    }
}

impl HostHealth {
    pub(super) fn new(
        routes: Arc<Routes>,
        repository_pauses: Option<RepositoryPauses>,
        down_hosts: mpsc::UnboundedSender<DownHost>,
        clock: Clock,
    ) -> Self {
        Self {
            routes,
            records: HealthRecords::new(clock.clone()),
            mirror_records: MirrorRecords::default(),
            failing_servers: FailingServers::default(),
            public_servers: PublicServers::default(),
            stale_period: StalePeriod::default(),
            declared_outage: Default::default(),
            repository_pauses,
            down_hosts,
            clock,
        }
    }

    pub(super) fn record_host_response(&self, url: &Url, access: &AccessRequest, response: &UpstreamResponse) {
        self.public_servers.record(url, access);
        let records = &self.records;
        if let NextHop::Peer(_) = response.via {
            // The first hop may have counted as down before a peer was available. It now counts as blocked instead.
            records.remove(&(HealthRecordScope::Host, self.routes.first_hop_name(url.host(), url.port())));
        } else {
            // The node's own route works again, so a failure of the detours no longer matters.
            let key = (HealthRecordScope::BlockPage, url.host_and_port());
            if records.unexpired_fault(&key).is_some_and(|fault| {
                matches!(fault.cause, Cause::NoConnection { .. } | Cause::DestinationForbidden { .. })
            }) {
                records.remove(&key);
            }
        }
        for host in self.health_record_keys_for(url) {
            // A proxy's refusal ends an outage, but does not show that any server works.
            if self.may_be_proxy_denial(url, response.status, &response.headers) {
                records.remove(&host)
            } else {
                records.insert(host, ServerHealth::Responding, HEALTH_RECORD_TTL)
            }
        }
        let server = url.host_and_port();
        self.mirror_records.end_silence(&server);
        self.failing_servers.end_silence(&server);
        self.stale_period.record_response(&server, &response.via, response.status);
        let key = (HealthRecordScope::Url, url.to_string());
        match parse_retry_after(&response.headers, self.clock.now(), HONOURED_RETRY_AFTER_MAX) {
            Some(wait) if is_overload_status(response.status) && !access.is_private() => {
                let fault = Fault::from_http_status(url.host(), response.status, &response.headers);
                let pause =
                    self.repository_pauses.as_ref().map_or(wait, |pauses| pauses.limit_pause_of_file(url, wait));
                records.insert(key, ServerHealth::Fault(fault), pause);
            }
            _ => records.remove(&key),
        }
    }

    pub(super) fn record_host_failure(&self, url: &Url, admitted: &Admitted, mut headers: HeaderMap, fault: &Fault) {
        use Cause::*;
        let access = admitted.facts();
        let has_no_connection = is_no_connection(fault);
        if !has_no_connection && !matches!(fault.cause, Tls { .. } | Parent { .. } | NoResponse { .. }) {
            return;
        }
        if self.may_be_reachable_through_peer(url, access, fault) {
            return;
        }
        self.public_servers.record(url, access);
        // With a parent proxy, a connection failure concerns the proxy and therefore every host behind it, unless a
        // peer may still serve the requests for other hosts.
        let concerns_parent = has_no_connection && (fault.no_peer_reason.is_none() || !self.routes.takes_detours());
        let parent = if concerns_parent { self.parent_proxy_health_key(url) } else { None };
        let host = (HealthRecordScope::Host, parent.unwrap_or_else(|| url.host_and_port()));
        if let Some(since) = self.records.record_failure(&host, fault, url) {
            headers::keep_only_health_probe_headers(&mut headers);
            detach_headers_from_read_buffer(&mut headers);
            // The receiver is gone only while the runtime shuts down.
            let _ = self.down_hosts.send(DownHost {
                key: host,
                since,
                url: url.clone(),
                admitted: admitted.clone(),
                headers,
            });
        }
    }

    /// Records whether a download has failed. A 4xx status for an optional file shows nothing about the server.
    pub(super) fn record_download_status(&self, url: &Url, response: &UpstreamResponse) {
        let key = (HealthRecordScope::ServerError, url.host_and_port());
        let fault = || Fault::from_http_status(url.host(), response.status, &response.headers);
        if response.status.is_server_error() || is_overload_status(response.status) {
            self.record_end_of_download(url, Some(fault()));
        }
        if response.status.is_server_error() || is_refusal_of_required_file(url, response.status) {
            self.records.insert(key, ServerHealth::Fault(fault()), HEALTH_RECORD_TTL);
        } else if !response.status.is_client_error() {
            self.records.remove(&key);
        }
    }

    pub(super) fn record_end_of_download(&self, url: &Url, fault: Option<Fault>) {
        match fault {
            Some(fault) => self.failing_servers.record_failure(url, fault, self.clock.now()),
            None => self.failing_servers.record_success(url),
        }
    }

    /// Records that a server has accepted a request, and has sent no valid response.
    pub(super) fn record_closed_connection(&self, url: &Url, access: &AccessRequest, fault: &Fault) {
        self.public_servers.record(url, access);
        self.record_end_of_download(url, Some(fault.clone()));
    }

    /// Records that a download has had no response for `waited`, unless its server has responded to another meanwhile.
    pub(super) fn record_unanswered_download(&self, url: &Url, access: &AccessRequest, waited: Duration) {
        let now = self.clock.now();
        if self.responded_at(url).is_some_and(|at| now.since(at) < waited) {
            return;
        }
        self.public_servers.record(url, access);
        let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
        let fault = Fault::new(Cause::NoResponse { host: url.host().into(), waited_ms });
        self.failing_servers.record_failure(url, fault, now);
    }

    /// Returns whether another server has responded since `server` (`HOST:PORT`) went down.
    pub fn has_other_server_responded_during_outage(&self, server: &str) -> bool {
        let outage = self.records.get(&(HealthRecordScope::Host, server.into()));
        let down_since = outage.filter(|it| matches!(it.health, ServerHealth::Fault(_))).map(|it| it.since);
        down_since.or_else(|| self.failing_servers.silent_since(server)).is_some_and(|since| {
            self.records
                .has_server_responded_after(since, |other| other != server && self.public_servers.contains(other))
        })
    }

    pub fn set_declared_outage(&self, declaration: Declaration) {
        *self.declared_outage.lock() = declaration;
    }

    /// Returns until when an administrator has declared the site offline.
    pub fn end_of_declared_outage(&self) -> Option<Timestamp> {
        self.declared_outage.lock().end_if_in_force(self.clock.now())
    }

    /// Fails while the site is declared offline.
    pub(super) fn check_site_is_online(&self) -> Result<(), Fault> {
        match self.end_of_declared_outage() {
            Some(until) => Err(Fault::new(Cause::Offline { until: until.format_local_to_minute().into() })),
            None => Ok(()),
        }
    }

    /// Returns the recorded fault if the site is offline or the URL's host is unreachable, or if the URL recently got a 429 or 503 whose
    /// `Retry-After` has not passed, or if its repository is paused.
    pub fn known_outage_error(&self, url: &Url) -> Option<Fault> {
        let records = &self.records;
        self.check_site_is_online()
            .err()
            .or_else(|| records.unexpired_fault(&(HealthRecordScope::Url, url.to_string())))
            .or_else(|| self.repository_pauses.as_ref()?.error_if_paused(url))
            .or_else(|| self.health_record_keys_for(url).find_map(|host| records.fault_if_host_down(&host)))
    }

    /// Removes the failures of `url` and its server that were recorded during `period`, so that the next request is sent.
    pub fn forget_failures_during(&self, url: &Url, period: &RangeInclusive<Timestamp>) {
        for key in [(HealthRecordScope::Url, url.to_string()), (HealthRecordScope::Host, url.host_and_port())] {
            let record = self.records.get(&key);
            if record.is_some_and(|it| !matches!(it.health, ServerHealth::Responding) && period.contains(&it.since)) {
                self.records.remove(&key);
            }
        }
    }

    /// Returns whether the URL's server, or the parent proxy that it needs, is down. This prolongs the probes.
    pub(super) fn is_route_down(&self, url: &Url) -> bool {
        self.health_record_keys_for(url).any(|host| self.records.fault_if_host_down(&host).is_some())
    }

    /// Like [`Self::is_route_down`], but only for the server itself.
    pub(super) fn is_host_down(&self, url: &Url) -> bool {
        self.records.fault_if_host_down(&(HealthRecordScope::Host, url.host_and_port())).is_some()
    }

    /// Like [`Self::is_route_down`], but an expired record counts too.
    pub(super) fn was_route_last_seen_down(&self, url: &Url) -> bool {
        self.health_record_keys_for(url).any(|host| self.records.was_last_seen_down(&host))
    }

    /// Returns whether the outage that `host` has announced has neither ended nor expired.
    pub(super) fn is_still_down(&self, host: &DownHost) -> bool {
        self.records.is_down_since(&host.key, host.since)
    }

    /// Ends the outage that `host` has announced if a probe's `fault` shows that requests may take a detour instead.
    /// Returns whether it has done so.
    pub(super) fn end_outage_if_detour_may_work(&self, host: &DownHost, fault: &Fault) -> bool {
        let may_work = self.may_be_reachable_through_peer(&host.url, host.admitted.facts(), fault);
        if may_work {
            self.records.remove(&host.key);
        }
        may_work
    }

    /// Returns when the server of `url` last responded, unless that was long ago or the server has failed since.
    pub(super) fn responded_at(&self, url: &Url) -> Option<Timestamp> {
        let record = self.records.get(&(HealthRecordScope::Host, url.host_and_port()))?;
        matches!(record.health, ServerHealth::Responding).then_some(record.since)
    }

    /// Records that the server of `url` is the only known one and is unreachable. Returns whether its stale metadata may
    /// still be served.
    pub fn begin_or_continue_stale_period(&self, url: &Url) -> bool {
        let now = self.clock.now();
        let server = url.host_and_port();
        let record = self.records.get(&(HealthRecordScope::Host, server.clone()));
        let since = record.filter(|it| matches!(it.health, ServerHealth::Fault(_))).map_or(now, |it| it.since);
        now < self.stale_period.begin_or_continue(&server, since)
    }

    /// Returns the only known server if it is unreachable, and when its stale metadata is last served.
    pub fn stale_period(&self) -> Option<(String, Timestamp)> {
        self.stale_period.get()
    }

    /// Continues the period that [`Self::stale_period`] has returned before a restart.
    pub fn restore_stale_period(&self, period: Option<(String, Timestamp)>) {
        self.stale_period.set(period);
    }

    /// Returns whether `server` (`HOST:PORT`) has responded since the node started.
    pub fn has_responded(&self, server: &str) -> bool {
        self.records.has_responded(server)
    }

    /// Returns whether `server` (`HOST:PORT`) has responded, and its latest download did not fail.
    pub fn has_responded_without_error(&self, server: &str) -> bool {
        self.has_responded(server) && self.records.get(&(HealthRecordScope::ServerError, server.into())).is_none()
    }

    /// Returns whether the latest download from the server of `url` has got a 5xx status.
    pub(super) fn has_recent_server_error(&self, url: &Url) -> bool {
        let fault = self.records.unexpired_fault(&(HealthRecordScope::ServerError, url.host_and_port()));
        fault.is_some_and(|fault| matches!(fault.cause, Cause::Status { status: 500.., .. }))
    }

    /// Returns whether any server has responded since the node started.
    pub fn has_any_server_responded(&self) -> bool {
        self.records.has_any_server_responded()
    }

    /// Lists the hosts and URLs that are currently avoided because they failed to respond properly, each with the
    /// reason. An unreachable or blocked server (`HOST:PORT`) is listed only if it is public and satisfies
    /// `is_relevant`. A single address of a server is never listed, because the node uses the server's other addresses.
    pub fn outages(&self, is_relevant: impl Fn(&str) -> bool) -> Vec<(String, Fault)> {
        use HealthRecordScope::{Address, BlockPage, Host, ServerError, WrongContent};
        let mut outages = self.records.list_unexpired_faults(|scope| matches!(scope, Host | BlockPage));
        // A host that is down, or its parent proxy, explains the failures of the downloads.
        let explains = |down: &str, server: &str| down == server || down.starts_with(PARENT_PROXY_KEY_PREFIX);
        let mut failing = self.failing_servers.list(self.clock.now());
        failing.retain(|(server, _)| !outages.iter().any(|(down, _)| explains(down, server)));
        outages.extend(failing);
        outages.retain(|(host, _)| {
            host.starts_with(PARENT_PROXY_KEY_PREFIX) || (self.public_servers.contains(host) && is_relevant(host))
        });
        outages.extend(self.records.list_unexpired_faults(|scope| {
            !matches!(scope, Host | BlockPage | Address | ServerError | WrongContent | HealthRecordScope::Url)
        }));
        // The pause of a whole repository is an outage, but that of one file is not.
        let paused = self.records.list_unexpired_faults(|scope| matches!(scope, HealthRecordScope::Url));
        outages.extend(paused.into_iter().filter(|(url, _)| url.ends_with('/')));
        outages
    }

    /// Makes new connections to the host of `url` try its other addresses before `address`.
    pub(super) fn avoid_address(&self, url: &Url, address: SocketAddr) {
        self.records.insert(
            address_key(url.host(), address),
            ServerHealth::Unresponsive(url.clone()),
            HEALTH_RECORD_TTL,
        );
    }

    pub(super) fn record_address_response(&self, host: &str, address: SocketAddr) {
        self.records.remove(&address_key(host, address));
    }

    pub(super) fn is_address_avoided(&self, host: &str, address: SocketAddr) -> bool {
        self.records.get(&address_key(host, address)).is_some()
    }

    /// Records that this URL's host sent content that does not match the repository's checksum.
    pub fn record_wrong_content_from_host(&self, url: &Url, fault: &Fault) {
        self.records.insert(
            (HealthRecordScope::WrongContent, url.host_and_port()),
            ServerHealth::Fault(fault.clone()),
            HEALTH_RECORD_TTL,
        );
    }

    /// Returns whether this URL's host has recently sent content with a wrong checksum.
    pub fn has_host_sent_wrong_content(&self, url: &Url) -> bool {
        self.records.get(&(HealthRecordScope::WrongContent, url.host_and_port())).is_some()
    }

    /// Lists the hosts that are tried last because their content did not match a checksum or a signature.
    pub fn hosts_that_sent_wrong_content(&self) -> Vec<(String, Fault)> {
        self.records.list_unexpired_faults(|scope| scope == HealthRecordScope::WrongContent)
    }

    /// Records a weakness of the server of `url`, for all its paths.
    pub fn record_weakness(&self, url: &Url, weakness: MirrorWeakness) {
        self.mirror_records.insert(url.host_and_port(), weakness, self.clock.now());
    }

    /// Records that a request for `url` has got no response since `asked_at`, unless its server has responded to another
    /// request meanwhile. The server's next response ends the silence.
    pub fn record_silence(&self, url: &Url, asked_at: Timestamp) {
        let has_responded = || self.responded_at(url).is_some_and(|responded_at| responded_at > asked_at);
        self.mirror_records.insert_unless(url.host_and_port(), MirrorWeakness::Silent, self.clock.now(), has_responded);
    }

    /// Returns whether the server of `url` has recently shown `weakness`.
    pub fn has_weakness(&self, url: &Url, weakness: MirrorWeakness) -> bool {
        self.mirror_records.contains(&url.host_and_port(), weakness, self.clock.now())
    }

    /// Lists the mirrors that have an unexpired weakness, sorted by name.
    pub fn weak_mirrors(&self) -> Vec<WeakMirror> {
        self.mirror_records.list(self.clock.now())
    }

    /// Records whether a proxy blocked a package request. `is_page` means that the response has status 200 but is a web
    /// page instead of a package.
    pub fn record_proxy_block_page(&self, url: &Url, response: &UpstreamResponse, is_page: bool) {
        let key = (HealthRecordScope::BlockPage, url.host_and_port());
        match blocked::detect_block_page(self.routes.parent_proxy_for(url.host()), url, response, is_page) {
            Some(fault) => self.records.insert(key, ServerHealth::Fault(fault), HEALTH_RECORD_TTL),
            None if response.status.as_u16() < 400 => self.records.remove(&key),
            None => {}
        }
    }

    /// Returns whether a proxy appears to have blocked the last request to the server of `url`.
    pub fn is_blocked_by_proxy(&self, url: &Url) -> bool {
        self.records.unexpired_fault(&(HealthRecordScope::BlockPage, url.host_and_port())).is_some()
    }

    /// Returns whether a proxy may have refused the request for `url` itself, so that the response does not show that the
    /// server works.
    pub fn may_be_proxy_denial(&self, url: &Url, status: StatusCode, headers: &HeaderMap) -> bool {
        let is_forwarded = || !url.is_https() && self.routes.uses_parent_proxy(url);
        is_squid_denial(status, headers) || (is_refusal_page(status, headers) && is_forwarded())
    }

    /// Returns whether requests for `url` pass a parent proxy through which its server has never responded.
    pub fn may_proxy_refuse(&self, url: &Url) -> bool {
        self.routes.uses_parent_proxy(url) && !self.has_responded(&url.host_and_port())
    }

    /// Adds the cause and the remedy to a denial by the parent proxy. The setup and the hooks show this header's details.
    pub fn explain_proxy_denial(&self, response: &mut UpstreamResponse) {
        let host = response.url.host();
        if is_squid_denial(response.status, &response.headers)
            && self.routes.parent_proxy_for(host).is_some()
            && let Ok(value) =
                format!("imirror; details=\"the parent proxy refuses {host}. {EXCEPTION_ADVICE}\"").parse()
        {
            response.headers.insert("proxy-status", value);
        }
    }

    /// Reports that no other server gets a usable response for `url`. The host does not count as down, because the error
    /// can concern a single file.
    pub(super) fn raise_detour_alarm(&self, url: &Url, fault: Fault) {
        self.records.insert(
            (HealthRecordScope::BlockPage, url.host_and_port()),
            ServerHealth::Fault(fault),
            UNPROBED_ALARM_TTL,
        );
    }

    pub(super) fn end_detour_alarm(&self, url: &Url) {
        self.records.remove(&(HealthRecordScope::BlockPage, url.host_and_port()));
    }

    /// Starts a pause if `response`, which is the final one to a request for `url`, demands it.
    pub(super) fn pause_repository_if_limited(&self, url: &Url, response: &UpstreamResponse) {
        let Some(pauses) = &self.repository_pauses else { return };
        let Some(base_url) = pauses.base_url_for(url) else { return };
        // This record only makes the block appear among the site's problems.
        let record = (HealthRecordScope::Url, base_url.to_owned());
        if let Some(delay) = pauses.start_if_demanded(base_url, response) {
            let fault = Fault::from_http_status(url.host(), response.status, &response.headers);
            self.records.insert(record, ServerHealth::Fault(fault), delay);
        } else if response.status.is_success() || response.status == StatusCode::NOT_MODIFIED {
            self.records.remove(&record);
        }
    }

    /// Returns whether a response to a request for `url` starts a pause that is too long for the request to be retried.
    pub(super) fn is_long_repository_pause<B>(&self, url: &Url, response: &Response<B>) -> bool {
        self.repository_pauses.as_ref().is_some_and(|pauses| pauses.is_long_pause(url, response))
    }

    /// Pauses manifest requests to this URL's registry for `duration`.
    pub fn pause_manifest_requests(&self, url: &Url, duration: Duration) {
        let fault = Fault::from_http_status(url.host(), StatusCode::TOO_MANY_REQUESTS, &HeaderMap::new());
        self.records.insert(
            rate_limit_health_key(url),
            ServerHealth::Fault(fault),
            duration.min(REGISTRY_RETRY_AFTER_MAX),
        );
    }

    /// Returns how much longer manifest requests to this URL's registry are paused.
    pub fn remaining_rate_limit_pause(&self, url: &Url) -> Duration {
        let record = self.records.get(&rate_limit_health_key(url));
        record.map_or(Duration::ZERO, |record| record.expires_at.since(self.clock.now()))
    }

    /// Returns an error if manifest requests to this URL's registry are paused.
    pub(super) fn manifest_pause_error(&self, url: &Url) -> Option<Fault> {
        self.records.unexpired_fault(&rate_limit_health_key(url))
    }

    /// Records that a request for `url` has failed again after the pause that its server demanded.
    pub(super) fn record_futile_pause(&self, url: Url) {
        let key = (HealthRecordScope::FutilePause, url.host_and_port());
        self.records.insert(key, ServerHealth::StillFailing(url), HEALTH_RECORD_TTL);
    }

    /// Returns the file that the server of `url` has recently refused again, although the node had waited as demanded.
    pub(super) fn file_of_futile_pause(&self, url: &Url) -> Option<Url> {
        match self.records.get(&(HealthRecordScope::FutilePause, url.host_and_port()))?.health {
            ServerHealth::StillFailing(file) => Some(file),
            _ => None,
        }
    }

    pub(super) fn end_futile_pause(&self, url: &Url) {
        self.records.remove(&(HealthRecordScope::FutilePause, url.host_and_port()));
    }

    /// Returns whether `fault` says nothing about other requests to the host, because they may take a detour.
    fn may_be_reachable_through_peer(&self, url: &Url, access: &AccessRequest, fault: &Fault) -> bool {
        fault.no_peer_reason.is_some() && (access.is_private() || !self.routes.has_own_route(url.host(), url.port()))
    }

    /// Returns the health record keys of the hosts that a request for `url` depends on: the parent proxy, if one is
    /// used, and the URL's server.
    fn health_record_keys_for(&self, url: &Url) -> impl Iterator<Item = HealthRecordKey> {
        self.parent_proxy_health_key(url)
            .into_iter()
            .chain([url.host_and_port()])
            .map(|host| (HealthRecordScope::Host, host))
    }

    /// Returns the name under which the parent proxy is recorded as up or down, if requests for this URL go through the
    /// proxy.
    fn parent_proxy_health_key(&self, url: &Url) -> Option<String> {
        let host = url.host();
        let port = url.port();
        let uses_parent =
            self.routes.parent_proxy_for(host).is_some() && self.routes.detour_server(host, port).is_none();
        uses_parent.then(|| self.routes.first_hop_name(host, port))
    }
}

/// Returns the key under which failures of one IP address of a host are recorded. The key includes the host name, so
/// that a failure does not affect other hosts at the same address.
fn address_key(host: &str, address: SocketAddr) -> HealthRecordKey {
    (HealthRecordScope::Address, format!("{host} at {address}"))
}

fn rate_limit_health_key(url: &Url) -> HealthRecordKey {
    (HealthRecordScope::Registry, url.host_and_port())
}
