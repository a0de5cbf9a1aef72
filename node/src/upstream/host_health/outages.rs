//! Tracks which upstream servers are down or busy, and probes unreachable servers until they recover.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, Shared};
use http::header::{DATE, RANGE, RETRY_AFTER};
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;

use super::records::{HEALTH_RECORD_TTL, HealthRecordKey, HealthRecordScope, ServerHealth};
use crate::content::Url;
use crate::family::{ContentClass, classify_url};
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;
use crate::os::{entropy, tasks};
use crate::repository::root::locate_top_level_metadata;
use crate::rules::access::{AccessRequest, Admitted};
use crate::rules::quirks;
use crate::telemetry::status::Health;
use crate::upstream::attempt::detach_headers_from_read_buffer;
use crate::upstream::connections::{detour, parent};
use crate::upstream::{NextHop, Request, Requester, UpstreamClient, UpstreamResponse, headers};

/// How long `is_reachable` waits for an upstream host to respond. The time is short because the script with which apt
/// clients choose a node waits only one second for each node.
const REACHABILITY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time for which a URL is avoided after a 429 or 503 response, however long its `Retry-After` is.
pub(in crate::upstream) const HONOURED_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// The interval between probes of an unreachable host starts at `DOWN_HOST_PROBE_INTERVAL_MIN` and doubles up to
/// `DOWN_HOST_PROBE_INTERVAL_MAX`.
const DOWN_HOST_PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const DOWN_HOST_PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The start of the name under which a parent proxy is recorded as up or down.
pub(in crate::upstream) const PARENT_PROXY_KEY_PREFIX: &str = Health::PARENT_PROXY_PREFIX;

/// Limits how many unreachable hosts are probed concurrently.
static CONCURRENT_PROBE_PERMITS: Semaphore = Semaphore::const_new(64);

/// Maximum number of hosts that `is_reachable` probes at once.
const REACHABILITY_PROBES_MAX: usize = 64;

/// The running probes of `is_reachable`, by host and port. Concurrent callers share one probe.
pub(in crate::upstream) type ReachabilityProbes = Mutex<HashMap<String, Shared<BoxFuture<'static, bool>>>>;

const PUBLIC_SERVERS_MAX: usize = 4096;

/// The servers (`HOST:PORT`) that have been asked for public repository content. Only they can appear in an alarm.
pub(in crate::upstream) struct PublicServers(Cache<String, ()>);

impl Default for PublicServers {
    fn default() -> Self {
        Self(Cache::new(PUBLIC_SERVERS_MAX))
    }
}

impl PublicServers {
    fn record(&self, url: &Url, access: &AccessRequest) {
        if !access.is_private() {
            self.0.insert(host_and_port(url), ());
        }
    }
}

impl UpstreamClient {
    /// Returns the recorded fault if the URL's host is unreachable, or if the URL recently got a 429 or 503 whose
    /// `Retry-After` has not passed, or if its repository is paused.
    pub fn known_outage_error(&self, url: &Url) -> Option<Fault> {
        let records = &self.0.records;
        records
            .unexpired_fault(&(HealthRecordScope::Url, url.to_string()))
            .or_else(|| self.repository_pause_error(url))
            .or_else(|| self.health_record_keys_for(url).find_map(|host| records.fault_if_host_down(&host)))
    }

    /// Records that this URL's host sent content that does not match the repository's checksum.
    pub fn record_wrong_content_from_host(&self, url: &Url, fault: &Fault) {
        self.0.records.insert(
            (HealthRecordScope::WrongContent, host_and_port(url)),
            ServerHealth::Fault(fault.clone()),
            HEALTH_RECORD_TTL,
        );
    }

    /// Returns whether this URL's host has recently sent content with a wrong checksum.
    pub fn has_host_sent_wrong_content(&self, url: &Url) -> bool {
        self.0.records.get(&(HealthRecordScope::WrongContent, host_and_port(url))).is_some()
    }

    /// Returns whether this URL's host is reachable. Sends a HEAD request unless the host has recently responded or
    /// failed. If the response takes longer than `REACHABILITY_TIMEOUT`, the host counts as reachable unless it was
    /// down the last time.
    pub async fn is_reachable(&self, url: &Url, admitted: &Admitted) -> bool {
        if self.known_outage_error(url).is_some() {
            return false;
        }
        let records = &self.0.records;
        if records
            .get(&(HealthRecordScope::Host, host_and_port(url)))
            .is_some_and(|record| matches!(record.health, ServerHealth::Responding))
        {
            return true;
        }
        if let Some(probe) = self.join_or_start_reachability_probe(url, admitted)
            && let Ok(is_reachable) = tokio::time::timeout(REACHABILITY_TIMEOUT, probe).await
        {
            return is_reachable;
        }
        !self.health_record_keys_for(url).any(|host| records.was_last_seen_down(&host))
    }

    /// Probes this URL's host now if it counts as down, and waits briefly until the result is recorded.
    pub async fn probe_host_if_down(&self, url: &Url, requester: &Requester) {
        let is_down = self.health_record_keys_for(url).any(|host| self.0.records.fault_if_host_down(&host).is_some());
        if is_down
            && let Ok(admitted) = requester.admission()
            && let Some(probe) = self.join_or_start_reachability_probe(url, admitted)
        {
            let _ = tokio::time::timeout(REACHABILITY_TIMEOUT, probe).await;
        }
    }

    /// Returns the probe of this URL's host, or `None` if too many hosts are being probed. The probe outlives its
    /// callers, so that its result is recorded.
    pub(in crate::upstream) fn join_or_start_reachability_probe(
        &self,
        url: &Url,
        admitted: &Admitted,
    ) -> Option<Shared<BoxFuture<'static, bool>>> {
        let mut probes = self.0.reachability_probes.lock();
        let host = host_and_port(url);
        if !probes.contains_key(&host) && probes.len() < REACHABILITY_PROBES_MAX {
            let upstreams = self.clone();
            let key = host.clone();
            let request =
                Request::new(Method::HEAD, url.clone(), HeaderMap::new(), Requester::for_all_clients(admitted));
            let probe = tasks::spawn("check whether a host is reachable", async move {
                let is_reachable = upstreams.send(request).await.is_ok();
                upstreams.0.reachability_probes.lock().remove(&key);
                is_reachable
            });
            probes.insert(host.clone(), probe.map(|result| result.unwrap_or(true)).boxed().shared());
        }
        probes.get(&host).cloned()
    }

    /// Lists the hosts and URLs that are currently avoided because they failed to respond properly, each with the
    /// reason. An unreachable or blocked server (`HOST:PORT`) is listed only if it is public and satisfies
    /// `is_relevant`. A single address of a server is never listed, because the node uses the server's other addresses.
    pub fn outages(&self, is_relevant: impl Fn(&str) -> bool) -> Vec<(String, Fault)> {
        use HealthRecordScope::{Address, BlockPage, Host, ServerError, WrongContent};
        let mut outages = self.0.records.list_unexpired_faults(|scope| matches!(scope, Host | BlockPage));
        outages.retain(|(host, _)| {
            host.starts_with(PARENT_PROXY_KEY_PREFIX)
                || (self.0.public_servers.0.contains_key(host) && is_relevant(host))
        });
        outages.extend(
            self.0.records.list_unexpired_faults(|scope| {
                !matches!(scope, Host | BlockPage | Address | ServerError | WrongContent)
            }),
        );
        outages
    }

    /// Returns whether `server` (`HOST:PORT`) has responded since the node started.
    pub fn has_responded(&self, server: &str) -> bool {
        self.0.records.has_responded(server)
    }

    /// Returns whether `server` (`HOST:PORT`) has responded, and its latest download did not fail.
    pub fn has_responded_without_error(&self, server: &str) -> bool {
        self.has_responded(server) && self.0.records.get(&(HealthRecordScope::ServerError, server.into())).is_none()
    }

    /// Records whether a download has failed. A 4xx status for an optional file shows nothing about the server.
    pub(in crate::upstream) fn record_download_status(&self, url: &Url, response: &UpstreamResponse) {
        let key = (HealthRecordScope::ServerError, host_and_port(url));
        if response.status.is_server_error() || is_refusal_of_required_file(url, response.status) {
            let fault = Fault::from_http_status(url.host(), response.status, &response.headers);
            self.0.records.insert(key, ServerHealth::Fault(fault), HEALTH_RECORD_TTL);
        } else if !response.status.is_client_error() {
            self.0.records.remove(&key);
        }
    }

    /// Returns whether any server has responded since the node started.
    pub fn has_any_server_responded(&self) -> bool {
        self.0.records.has_any_server_responded()
    }

    /// Lists the hosts that are tried last because their content did not match a checksum or a signature.
    pub fn hosts_that_sent_wrong_content(&self) -> Vec<(String, Fault)> {
        self.0.records.list_unexpired_faults(|scope| scope == HealthRecordScope::WrongContent)
    }

    /// Probes an unreachable host with exponential backoff until it responds or its health record expires. The probe is
    /// an HTTP request, because a host can accept connections without responding. The probe requests `/` first: any
    /// response shows that the host is up, whereas the failed URL may simply be slow.
    fn probe_until_up(
        self,
        host: HealthRecordKey,
        since: Timestamp,
        url: Url,
        admitted: Admitted,
        headers: HeaderMap,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut wait = DOWN_HOST_PROBE_INTERVAL_MIN;
            for attempt in 0_u32.. {
                // Add up to 25% jitter, so that different nodes do not probe the host at the same time.
                tokio::time::sleep(wait + wait * u32::from(entropy::random_bytes()[0]) / 1024).await;
                if !self.0.records.is_down_since(&host, since) {
                    return;
                }
                let (method, range) = quirks::probe_method_and_range(attempt);
                let mut headers = headers.clone();
                headers.extend(range.map(|range| (RANGE, range)));
                let url =
                    if attempt % 4 < 2 { url.with_path_and_query("/").unwrap_or(url.clone()) } else { url.clone() };
                let request = Request::new(method, url.clone(), headers, Requester::for_all_clients(&admitted));
                let _permit = CONCURRENT_PROBE_PERMITS.acquire().await;
                if let Err(fault) = self.send_and_record_health(request, true).await {
                    tracing::debug!(host = host.1, %fault, "the upstream host is still unreachable");
                    if self.may_be_reachable_through_peer(&url, admitted.facts(), &fault) {
                        return self.0.records.remove(&host);
                    }
                }
                wait = (wait * 2).min(DOWN_HOST_PROBE_INTERVAL_MAX);
            }
        })
    }

    pub(in crate::upstream) fn record_host_response(
        &self,
        url: &Url,
        access: &AccessRequest,
        response: &UpstreamResponse,
    ) {
        self.0.public_servers.record(url, access);
        let records = &self.0.records;
        if let NextHop::Peer(_) = response.via {
            // The first hop may have counted as down before a peer was available. It now counts as blocked instead.
            records.remove(&(HealthRecordScope::Host, self.0.connector.first_hop_name(url.host(), url.port())));
        } else {
            // The node's own route works again, so a failure of the detours no longer matters.
            let key = (HealthRecordScope::BlockPage, host_and_port(url));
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
        self.0.mirror_records.end_silence(&host_and_port(url));
        let key = (HealthRecordScope::Url, url.to_string());
        match parse_retry_after(&response.headers, self.0.clock.now(), HONOURED_RETRY_AFTER_MAX) {
            Some(wait) if is_overload_status(response.status) && !access.is_private() => {
                let fault = Fault::from_http_status(url.host(), response.status, &response.headers);
                records.insert(key, ServerHealth::Fault(fault), self.limit_pause_of_file(url, wait));
            }
            _ => records.remove(&key),
        }
    }

    /// Returns whether `fault` says nothing about other requests to the host, because they may take a detour.
    fn may_be_reachable_through_peer(&self, url: &Url, access: &AccessRequest, fault: &Fault) -> bool {
        fault.no_peer_reason.is_some() && (access.is_private() || !self.has_own_route(url.host(), url.port()))
    }

    pub(in crate::upstream) fn record_host_failure(
        &self,
        url: &Url,
        admitted: &Admitted,
        mut headers: HeaderMap,
        fault: &Fault,
    ) {
        use Cause::*;
        let access = admitted.facts();
        let is_no_connection = detour::is_no_connection(fault);
        if !is_no_connection && !matches!(fault.cause, Tls { .. } | Parent { .. } | NoResponse { .. }) {
            return;
        }
        if self.may_be_reachable_through_peer(url, access, fault) {
            return;
        }
        self.0.public_servers.record(url, access);
        // With a parent proxy, a connection failure concerns the proxy and therefore every host behind it.
        let concerns_parent = is_no_connection && fault.no_peer_reason.is_none();
        let parent = if concerns_parent { self.parent_proxy_health_key(url) } else { None };
        let host = (HealthRecordScope::Host, parent.unwrap_or_else(|| host_and_port(url)));
        if let Some(since) = self.0.records.record_failure(&host, fault, url) {
            headers::keep_only_health_probe_headers(&mut headers);
            detach_headers_from_read_buffer(&mut headers);
            tasks::spawn(
                "probe an unreachable host",
                self.clone().probe_until_up(host, since, url.clone(), admitted.clone(), headers),
            );
        }
    }

    /// Returns the health record keys of the hosts that a request for `url` depends on: the parent proxy, if one is
    /// used, and the URL's server.
    fn health_record_keys_for(&self, url: &Url) -> impl Iterator<Item = HealthRecordKey> {
        self.parent_proxy_health_key(url)
            .into_iter()
            .chain([host_and_port(url)])
            .map(|host| (HealthRecordScope::Host, host))
    }

    /// Returns the name under which the parent proxy is recorded as up or down, if requests for this URL go through the
    /// proxy.
    fn parent_proxy_health_key(&self, url: &Url) -> Option<String> {
        let connector = &self.0.connector;
        let host = url.host();
        let port = url.port();
        let uses_parent = connector.parent_proxy_for(host).is_some() && connector.detour_server(host, port).is_none();
        uses_parent.then(|| connector.first_hop_name(host, port))
    }
}

/// Returns whether a mirror lacks or refuses a package or top-level metadata. Clients also request signatures and
/// indexes that a working mirror does not have.
fn is_refusal_of_required_file(url: &Url, status: StatusCode) -> bool {
    if !matches!(status.as_u16(), 401 | 403 | 404 | 410) {
        return false;
    }
    classify_url(url).class == ContentClass::Package
        || locate_top_level_metadata(url).is_some_and(|metadata| metadata.kind.lists_packages())
}

pub(in crate::upstream) fn is_overload_status(status: StatusCode) -> bool {
    matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}

/// Returns the URL's `host:port`.
pub fn host_and_port(url: &Url) -> String {
    parent::format_host_and_port(url.host(), url.port())
}

/// Parses `Retry-After` (RFC 9110 section 10.2.3), capped at `max_wait`. A date is interpreted relative to the
/// response's `Date` header, so that clock skew does not matter.
pub(in crate::upstream) fn parse_retry_after(
    headers: &HeaderMap,
    now: Timestamp,
    max_wait: Duration,
) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let wait = match value.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) if !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit()) => max_wait,
        Err(_) => {
            parse_date(value)?.since(headers.get(DATE).and_then(|now| parse_date(now.to_str().ok()?)).unwrap_or(now))
        }
    };
    Some(wait.min(max_wait)).filter(|wait| !wait.is_zero())
}

fn parse_date(text: &str) -> Option<Timestamp> {
    httpdate::parse_http_date(text).ok().map(Timestamp::from_system_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timestamp_at_second(seconds: u64) -> Timestamp {
        Timestamp(1000 * seconds)
    }

    #[test]
    fn missing_package_or_release_counts_against_a_mirror_but_an_optional_file_does_not() {
        for (path, expected) in [
            ("pool/main/a/a_1_all.deb", true),
            ("dists/stable/Release", true),
            ("repodata/repomd.xml", true),
            ("repodata/repomd.xml.asc", false),
            ("core/os/x86_64/core.db.sig", false),
            ("dists/stable/main/i18n/Translation-de.xz", false),
            (".treeinfo", false),
        ] {
            let url = Url::parse(&format!("http://example.org/{path}")).unwrap();
            assert_eq!(is_refusal_of_required_file(&url, StatusCode::NOT_FOUND), expected, "{path}");
        }
    }

    #[test]
    fn retry_after_date_is_relative_to_server_clock() {
        let date = |text: &str| text.parse().unwrap();
        let headers = HeaderMap::from_iter([
            (RETRY_AFTER, date("Sun, 06 Nov 1994 08:49:37 GMT")),
            (DATE, date("Sun, 06 Nov 1994 08:49:07 GMT")),
        ]);
        for own_clock in [0, 784_111_700, 2_000_000_000] {
            assert_eq!(
                parse_retry_after(&headers, timestamp_at_second(own_clock), HONOURED_RETRY_AFTER_MAX),
                Some(Duration::from_secs(30))
            );
        }
    }

    #[test]
    fn retry_after_accepts_seconds_and_dates() {
        let wait = |value: &str| {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            parse_retry_after(&headers, timestamp_at_second(784_111_700), HONOURED_RETRY_AFTER_MAX).map(|d| d.as_secs())
        };
        for (value, expected) in [
            ("10", Some(10)),
            ("0", None),
            ("99999999999999999999999", Some(300)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(77)),
            ("Sun, 06 Nov 1993 08:49:37 GMT", None),
            ("soon", None),
            ("-1", None),
            ("", None),
        ] {
            assert_eq!(wait(value), expected, "{value:?}");
        }
    }
}
