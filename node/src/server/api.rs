//! Serves the node's web UI and API under `/-/`. The same routes are served on the control socket, the Unix socket that
//! `imirror` subcommands use. Only that socket offers the administrative routes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Method, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::events::EventBroadcaster;
use super::lists::NodeListCandidates;
use super::page::{self, AutoUpdatingPage, SiteSnapshot};
use super::queries::{form_parameter, parse_file_list_query};
use super::{binary, setup};
use crate::cluster::site_keys::SiteSigningKeys;
use crate::content::Url;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::repository::KnownRepository;
use crate::repository::metalink::RepomdVersion;
use crate::telemetry::history::{ChartTimeSpan, TrafficRateSeries, TrafficTotals};
use crate::telemetry::status::{
    CacheVerificationProgress, DrainProgress, FileListQuery, FileListing, Health, ImportProgress,
    PrefetchPackageStatus, PurgeSummary, RemovedNode, Status, UrlLookupResult, WhyCommandResult,
};
use imirror_common::site_key::SiteKey;

/// The queries and administrative actions that the web UI and the HTTP API can invoke on the running node.
pub trait WebApiBackend: Send + Sync {
    fn status(&self) -> Status;
    fn health(&self) -> Health;
    fn metrics(&self) -> String;
    fn now(&self) -> Timestamp;
    /// Requests a current status report from each of the other nodes. Takes at most a fraction of a second.
    fn refresh_peer_status_reports(&self) -> BoxFuture<'_, ()>;
    /// Returns the site's traffic rates over a time span that ends now.
    fn series(&self, span: ChartTimeSpan) -> BoxFuture<'_, TrafficRateSeries>;
    /// Returns the latest data points for the chart of the last hour's traffic.
    fn latest_traffic_rates(&self) -> TrafficRateSeries;
    /// Returns the site's traffic in each hour of the last month, newest first.
    fn hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)>;
    /// Returns the event broadcaster for the web UI.
    fn events(&self) -> &EventBroadcaster;
    /// Returns the client-facing addresses of the running nodes, least loaded first. `None` means this node. `client`
    /// is a hash of the client's address, and varies the order of nodes with similar loads.
    fn nodes(&self, client: u64) -> Vec<Option<SocketAddr>>;
    /// Returns the client-facing addresses of the running nodes, in the order in which the setup script should
    /// configure them on this client. For a given `client`, which is a hash of the client's address, the order stays
    /// the same until the site's membership changes. Clients are spread evenly over the nodes.
    fn nodes_for_new_client(&self, client: u64) -> Vec<Option<SocketAddr>>;
    /// Returns the nodes that clients may use, for the signed node list.
    fn site_nodes(&self) -> NodeListCandidates;
    /// Returns the keys that sign the node list.
    fn site_keys(&self) -> &SiteSigningKeys;
    /// Returns the site's public key. Clients save this key and verify the signed node list with it.
    fn site_key(&self) -> SiteKey {
        self.site_keys().current.public_key()
    }
    /// Returns whether this node can reach the URL's host.
    fn is_reachable<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, bool>;
    /// Returns the repository whose mirrors are named in the metalink or mirror list at the URL `list`. Downloads that
    /// list if necessary and possible.
    fn load_mirror_list_repository<'a>(&'a self, list: &'a Url) -> BoxFuture<'a, Result<Arc<KnownRepository>, Fault>>;
    /// Downloads a repository's upstream metalink or mirror list again if the node's copy is outdated. Returns after a
    /// short time even if the update has not finished.
    fn refresh_mirror_list<'a>(&'a self, repo: &'a Arc<KnownRepository>) -> BoxFuture<'a, ()>;
    /// Returns the checksums, size and timestamp of the file that clients currently receive for `key`, for use in a
    /// metalink. Returns `None` if they cannot be determined quickly.
    fn metalink_version<'a>(&'a self, key: &'a Url) -> BoxFuture<'a, Option<RepomdVersion>>;
    /// Sends dnf's weekly `countme` request, with which distributions count their users, to the mirror list server. The
    /// node sends it on behalf of a client that has requested `repomd.xml`.
    fn count_client(&self, list: &Url, client: IpAddr, agent: Option<&HeaderValue>);
    fn lookup(&self, url: String) -> BoxFuture<'_, Result<UrlLookupResult, Fault>>;
    /// Finds the files that match a package name, file name or URL, and reports how they were served.
    fn explain_how_files_were_served(&self, name: String) -> BoxFuture<'_, Result<WhyCommandResult, Fault>>;
    /// Lists the repository content that the nodes of the site have cached.
    fn list_files(&self, query: FileListQuery) -> BoxFuture<'_, Result<FileListing, Fault>>;
    /// Removes the node with this name, address or ID from the site's list of nodes. `None` stands for this node.
    fn remove_node(&self, node: Option<String>) -> BoxFuture<'_, Result<RemovedNode, Fault>>;
    /// Returns the Squid store ID for each URL, or `None` where Squid should use the URL itself.
    fn store_ids(&self, urls: Vec<String>) -> Vec<Option<String>>;
    /// Purges a URL, or all URLs with this prefix, on all nodes that are up.
    fn purge(&self, url: String, prefix: bool) -> BoxFuture<'_, Result<PurgeSummary, Fault>>;
    /// Starts verifying all cached objects, unless a verification is already running. Returns the progress.
    fn start_cache_verification(&self) -> CacheVerificationProgress;
    /// Returns the progress of `imirror verify`, which checks all cached files, or `None` if no such check was started.
    fn verify_progress(&self) -> Option<CacheVerificationProgress>;
    /// Makes the prefetcher check the repository metadata and download the selected packages now. Returns the number of
    /// this run. The run has finished when `rounds` in the prefetcher's status reaches that number.
    fn trigger_prefetch(&self) -> u64;
    /// Returns the packages that are selected for downloading before clients request them, most important first.
    fn prefetches(&self) -> Vec<PrefetchPackageStatus>;
    /// Starts importing packages from a local directory, unless an import is already running. Returns the progress.
    fn begin_import(&self, dir: String) -> ImportProgress;
    /// Returns the progress of importing local package files into the cache, or `None` if no import was started.
    fn import_progress(&self) -> Option<ImportProgress>;
    /// Starts copying the objects that only this node has to its peers, unless a drain is already running. Returns the
    /// progress.
    fn begin_drain(&self) -> DrainProgress;
    /// Returns the progress of the drain, or `None` if the node is not draining.
    fn drain_progress(&self) -> Option<DrainProgress>;
    /// Cancels a drain that is in progress.
    fn cancel_drain(&self);
}

/// Who sent a request for a page or an API endpoint. The sender determines which endpoints are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestSender<'a> {
    /// An administrator who is connected through the node's privileged Unix socket, the control socket. Only these
    /// requests can make changes.
    Operator,
    /// Any user of this machine, connected through the public Unix socket. Such a user can read only the information
    /// that the web UI shows.
    LocalUser,
    /// A network client that reached this node at this `HOST:PORT`.
    Client(&'a str),
}

/// Serves a page or an API endpoint.
pub async fn serve_page_or_api(
    backend: &dyn WebApiBackend,
    method: &Method,
    path: &str,
    sender: RequestSender<'_>,
) -> Response<Bytes> {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let is_read = method == Method::GET || method == Method::HEAD;
    let trusted = sender == RequestSender::Operator;
    let is_local = trusted || sender == RequestSender::LocalUser;
    if let Some(page) = AutoUpdatingPage::at_path(path) {
        if !is_read {
            return method_not_allowed("GET, HEAD", METHOD_NOT_ALLOWED_MESSAGE);
        }
        backend.refresh_peer_status_reports().await;
        return html_response(with_site_snapshot(backend, |snapshot| page.render(snapshot)));
    }
    match path {
        "/-/clients" if is_read => {
            let status = backend.status();
            let address = match sender {
                RequestSender::Operator | RequestSender::LocalUser => &status.node.address,
                RequestSender::Client(address) => address,
            };
            let (binaries, site_key) = (binary::describe_served_binaries().await.ok(), backend.site_key().to_string());
            let checked_command =
                |address: &str| setup::command_with_checksum_check(address, binaries.as_ref(), &site_key);
            html_response(page::setup_page(&status, address, checked_command, backend.now()))
        }
        "/-/why" if is_read => {
            let name = form_parameter(query, "name").unwrap_or_default();
            let explanation = match name.as_str() {
                "" => Ok(WhyCommandResult::default()),
                name => backend
                    .explain_how_files_were_served(name.into())
                    .await
                    .map(WhyCommandResult::without_private_details),
            };
            html_response(page::render_why_page(&backend.status(), &name, &explanation, backend.now()))
        }
        "/-/files" if is_read => {
            let (listing, query) = (list_files(backend, query).await, parse_file_list_query(query).unwrap_or_default());
            html_response(page::files_page(&backend.status(), &query, &listing, backend.now()))
        }
        "/-/api/list" if is_read => json_or_error_response(list_files(backend, query).await),
        "/-/api/history" if is_read => match query.strip_prefix("span=").and_then(ChartTimeSpan::from_name) {
            Some(span) => json_response(&backend.series(span).await),
            None => text_response(
                StatusCode::BAD_REQUEST,
                "text/plain",
                "Invalid time span. Use span=hour, days or month.\n",
            ),
        },
        "/-/api/status" if is_read => {
            backend.refresh_peer_status_reports().await;
            json_response(&backend.status())
        }
        "/-/api/health" if is_read => json_response(&backend.health()),
        "/-/metrics" if is_read => text_response(StatusCode::OK, "text/plain; version=0.0.4", backend.metrics()),
        "/-/health" if is_read => health_response(&backend.health()),
        "/-/api/program" if is_read && trusted => json_or_error_response(binary::describe_served_binaries().await),
        "/-/api/lookup" if is_read && is_local => json_or_error_response(backend.lookup(percent_decode(query)).await),
        "/-/api/why" if is_read && is_local => {
            let explanation = backend.explain_how_files_were_served(percent_decode(query)).await;
            json_or_error_response(if trusted {
                explanation
            } else {
                explanation.map(WhyCommandResult::without_private_details)
            })
        }
        "/-/api/remove-node" if method == Method::POST && trusted => {
            let node = (query != "self").then(|| form_parameter(query, "node").unwrap_or_default());
            json_or_error_response(backend.remove_node(node).await)
        }
        "/-/api/store-ids" if is_read => {
            json_response(&backend.store_ids(query.split('&').map(percent_decode).collect()))
        }
        "/-/api/purge" if method == Method::POST && trusted => {
            let (url, prefix) = query.strip_prefix("prefix=").map_or((query, false), |rest| (rest, true));
            json_or_error_response(backend.purge(percent_decode(url), prefix).await)
        }
        "/-/api/verify" if method == Method::POST && trusted => json_response(&backend.start_cache_verification()),
        "/-/api/verify" if is_read && trusted => match backend.verify_progress() {
            Some(verify) => json_response(&verify),
            None => text_response(StatusCode::NOT_FOUND, "text/plain", "No verification has been started.\n"),
        },
        "/-/api/prefetch" if method == Method::POST && trusted => json_response(&backend.trigger_prefetch()),
        "/-/api/prefetch" if is_read && trusted => json_response(&backend.prefetches()),
        "/-/api/import" if method == Method::POST && trusted => {
            json_response(&backend.begin_import(percent_decode(query)))
        }
        "/-/api/import" if is_read && trusted => match backend.import_progress() {
            Some(import) => json_response(&import),
            None => text_response(StatusCode::NOT_FOUND, "text/plain", "No import has been started.\n"),
        },
        "/-/api/drain" if method == Method::POST && trusted => json_response(&backend.begin_drain()),
        "/-/api/drain" if method == Method::DELETE && trusted => json_response(&backend.cancel_drain()),
        "/-/api/drain" if is_read && trusted => match backend.drain_progress() {
            Some(drain) => json_response(&drain),
            None => text_response(StatusCode::NOT_FOUND, "text/plain", "The node is not being drained.\n"),
        },
        "/-/clients" | "/-/files" | "/-/api/list" | "/-/why" | "/-/api/status" | "/-/api/store-ids"
        | "/-/api/history" | "/-/api/health" | "/-/metrics" | "/-/health" => {
            method_not_allowed("GET, HEAD", METHOD_NOT_ALLOWED_MESSAGE)
        }
        _ => text_response(StatusCode::NOT_FOUND, "text/plain", "Page not found. The web UI is at /-/\n"),
    }
}

const METHOD_NOT_ALLOWED_MESSAGE: &str = "This page supports only GET and HEAD.\n";

async fn list_files(backend: &dyn WebApiBackend, query: &str) -> Result<FileListing, Fault> {
    backend.list_files(parse_file_list_query(query)?).await
}

/// The URL path of the server-sent events that update the web UI.
pub(super) const EVENT_STREAM_URL_PATH: &str = "/-/api/events";

/// Subscribes a browser to the web UI's live updates. Returns the HTTP response and, unless the request is rejected,
/// the stream of server-sent events that forms its body.
pub(super) fn subscribe_to_events(
    backend: &dyn WebApiBackend,
    method: &Method,
) -> (Response<Bytes>, Option<BoxStream<'static, Bytes>>) {
    if method != Method::GET {
        return (method_not_allowed("GET", "The event stream supports only GET.\n"), None);
    }
    match backend.events().subscribe(|| live_update_json(backend)) {
        Some(events) => (text_response(StatusCode::OK, "text/event-stream", ""), Some(events)),
        None => (
            text_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "text/plain",
                "Too many clients are connected to the event stream. Try again later.\n",
            ),
            None,
        ),
    }
}

/// Returns the JSON of a live update for the web UI, with the site's current state.
pub fn live_update_json(backend: &dyn WebApiBackend) -> String {
    with_site_snapshot(backend, |snapshot| page::render_live_update_json(snapshot, &backend.latest_traffic_rates()))
}

fn with_site_snapshot(backend: &dyn WebApiBackend, render: impl FnOnce(&SiteSnapshot<'_>) -> String) -> String {
    // Read the hourly traffic before the status. The counters keep growing, so in the opposite order the hours could
    // add up to more than the totals in the status.
    let (hours, status, health) = (backend.hourly_traffic(), backend.status(), backend.health());
    render(&SiteSnapshot { status: &status, health: &health, hours: &hours, now: backend.now() })
}

/// The characters to percent-encode in the query string of a request to the node's API: all except letters, digits and
/// `-._/:`.
const QUERY_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'/').remove(b':');

/// Percent-encodes text for the query string of a request to the node's API.
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, QUERY_ENCODE_SET).to_string()
}

pub(super) fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn html_response(body: String) -> Response<Bytes> {
    text_response(StatusCode::OK, "text/html; charset=utf-8", body)
}

fn health_response(health: &Health) -> Response<Bytes> {
    match health.degraded.as_slice() {
        [] => text_response(StatusCode::OK, "text/plain", "ok\n"),
        reasons => {
            text_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("degraded\n{}\n", reasons.join("\n")))
        }
    }
}

fn json_or_error_response<T: serde::Serialize>(result: Result<T, Fault>) -> Response<Bytes> {
    match result {
        Ok(value) => json_response(&value),
        Err(fault) => text_response(fault.http_status(), "text/plain", format!("{fault}\n")),
    }
}

fn json_response<T: serde::Serialize>(value: &T) -> Response<Bytes> {
    match serde_json::to_string(value) {
        Ok(body) => text_response(StatusCode::OK, "application/json", body),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string()),
    }
}

/// Builds a response with security headers. A page can load resources only from this node and cannot be framed.
pub(super) fn text_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    let policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                  base-uri 'none'; form-action 'self'; frame-ancestors 'none'";
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

/// Builds a 405 response that lists the allowed methods.
pub(super) fn method_not_allowed(methods: &'static str, body: &'static str) -> Response<Bytes> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "text/plain", body);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(methods));
    response
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::telemetry::Outcome;
    use crate::telemetry::history::TrafficHistory;
    use crate::telemetry::status::{FileStateAndHistory, LoggedRequest, UrlLogEvent};
    use std::sync::atomic::{AtomicU64, Ordering};

    #[test]
    fn encoded_query_round_trips() {
        for text in ["http://example.org/a?b=c&d#e", "é %41", ""] {
            let encoded = percent_encode(text);
            assert!(encoded.is_ascii() && !encoded.contains(['?', '&', '#', ' ']), "{encoded}");
            assert_eq!(percent_decode(&encoded), text);
        }
    }

    /// A fake node that counts the requests that would change its state.
    #[derive(Default)]
    pub(in crate::server) struct FakeNode {
        health: Health,
        changes: AtomicU64,
        history: TrafficHistory,
        events: EventBroadcaster,
    }

    impl WebApiBackend for FakeNode {
        fn status(&self) -> Status {
            Status::example()
        }
        fn health(&self) -> Health {
            self.health.clone()
        }
        fn metrics(&self) -> String {
            "imirror_flights 1\n".into()
        }
        fn now(&self) -> Timestamp {
            Timestamp(1_793_526_185_007)
        }
        fn refresh_peer_status_reports(&self) -> BoxFuture<'_, ()> {
            Box::pin(std::future::ready(()))
        }
        fn series(&self, span: ChartTimeSpan) -> BoxFuture<'_, TrafficRateSeries> {
            Box::pin(std::future::ready(self.history.rate_series(span, self.now())))
        }
        fn latest_traffic_rates(&self) -> TrafficRateSeries {
            self.history.latest_two_intervals(ChartTimeSpan::Hour, self.now())
        }
        fn hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)> {
            self.history.hourly_totals(self.now(), 24)
        }
        fn events(&self) -> &EventBroadcaster {
            &self.events
        }
        fn nodes(&self, _: u64) -> Vec<Option<SocketAddr>> {
            vec![None]
        }
        fn nodes_for_new_client(&self, _: u64) -> Vec<Option<SocketAddr>> {
            vec![None]
        }
        fn site_nodes(&self) -> NodeListCandidates {
            NodeListCandidates::default()
        }
        fn site_keys(&self) -> &SiteSigningKeys {
            static EXAMPLE_SITE_KEYS: std::sync::OnceLock<SiteSigningKeys> = std::sync::OnceLock::new();
            EXAMPLE_SITE_KEYS.get_or_init(|| {
                SiteSigningKeys::from_token(&imirror_protocol::token::Token::from_entropy([1; 20])).unwrap()
            })
        }
        fn is_reachable<'a>(&'a self, _: &'a Url) -> BoxFuture<'a, bool> {
            Box::pin(std::future::ready(true))
        }
        fn load_mirror_list_repository<'a>(
            &'a self,
            list: &'a Url,
        ) -> BoxFuture<'a, Result<Arc<KnownRepository>, Fault>> {
            Box::pin(async move { Err(Fault::bad_request(list.to_string())) })
        }
        fn metalink_version<'a>(&'a self, _: &'a Url) -> BoxFuture<'a, Option<RepomdVersion>> {
            Box::pin(std::future::ready(None))
        }
        fn refresh_mirror_list<'a>(&'a self, _: &'a Arc<KnownRepository>) -> BoxFuture<'a, ()> {
            Box::pin(std::future::ready(()))
        }
        fn count_client(&self, _: &Url, _: IpAddr, _: Option<&HeaderValue>) {}
        fn lookup(&self, url: String) -> BoxFuture<'_, Result<UrlLookupResult, Fault>> {
            Box::pin(async move { Err(Fault::bad_request(url)) })
        }
        fn explain_how_files_were_served(&self, name: String) -> BoxFuture<'_, Result<WhyCommandResult, Fault>> {
            let at = self.now();
            let request = LoggedRequest {
                at,
                client: "192.0.2.7".into(),
                url: "http://example.org/vlc_3_amd64.deb".into(),
                status: 200,
                bytes: 7,
                outcome: Some(Outcome::Miss),
                from: Some("198.51.100.1".into()),
                node: None,
            };
            let now = UrlLookupResult {
                url: request.url.clone(),
                would: "get it from lab2".into(),
                ..UrlLookupResult::default()
            };
            let reason = UrlLogEvent { at, url: request.url.clone(), why: "not stored: <private>".into() };
            let found = vec![FileStateAndHistory { now, requests: vec![request], reasons: vec![reason] }];
            let is_known = name == "vlc";
            Box::pin(async move {
                Ok(WhyCommandResult {
                    name,
                    found: if is_known { found } else { vec![] },
                    ..WhyCommandResult::default()
                })
            })
        }
        fn list_files(&self, _: FileListQuery) -> BoxFuture<'_, Result<FileListing, Fault>> {
            Box::pin(std::future::ready(Ok(FileListing::default())))
        }
        fn remove_node(&self, _: Option<String>) -> BoxFuture<'_, Result<RemovedNode, Fault>> {
            self.changes.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(Ok(RemovedNode::default())))
        }
        fn store_ids(&self, urls: Vec<String>) -> Vec<Option<String>> {
            urls.into_iter().map(|url| url.strip_prefix('+').map(ToOwned::to_owned)).collect()
        }
        fn purge(&self, url: String, prefix: bool) -> BoxFuture<'_, Result<PurgeSummary, Fault>> {
            self.changes.fetch_add(1, Ordering::Relaxed);
            let forgotten = url.len() as u64 + u64::from(prefix);
            Box::pin(async move { Ok(PurgeSummary { forgotten, here: 1, nodes: 2, unanswered: vec!["lab3".into()] }) })
        }
        fn start_cache_verification(&self) -> CacheVerificationProgress {
            self.changes.fetch_add(1, Ordering::Relaxed);
            CacheVerificationProgress { objects: 3, ..CacheVerificationProgress::default() }
        }
        fn verify_progress(&self) -> Option<CacheVerificationProgress> {
            (self.changes.load(Ordering::Relaxed) > 0)
                .then(|| CacheVerificationProgress { objects: 4, ..CacheVerificationProgress::default() })
        }
        fn trigger_prefetch(&self) -> u64 {
            self.changes.fetch_add(1, Ordering::Relaxed) + 1
        }
        fn prefetches(&self) -> Vec<PrefetchPackageStatus> {
            Vec::new()
        }
        fn begin_import(&self, dir: String) -> ImportProgress {
            self.changes.fetch_add(1, Ordering::Relaxed);
            ImportProgress { error: Some(dir), ..ImportProgress::default() }
        }
        fn import_progress(&self) -> Option<ImportProgress> {
            None
        }
        fn begin_drain(&self) -> DrainProgress {
            self.changes.fetch_add(1, Ordering::Relaxed);
            DrainProgress { handed: 5, ..DrainProgress::default() }
        }
        fn drain_progress(&self) -> Option<DrainProgress> {
            None
        }
        fn cancel_drain(&self) {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn send_request(node: &FakeNode, method: &str, path: &str, trusted: bool) -> (u16, String) {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let sender = if trusted { RequestSender::Operator } else { RequestSender::Client("lab1.example.org:3142") };
        let response = serve_page_or_api(node, &method, path, sender).await;
        assert!(response.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap().starts_with("default-src 'none'"));
        assert_eq!(response.headers().contains_key(ALLOW), response.status() == StatusCode::METHOD_NOT_ALLOWED);
        (response.status().as_u16(), String::from_utf8(response.into_body().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn network_clients_can_read_pages_but_not_use_administrative_endpoints() {
        let node = FakeNode::default();
        for (path, start) in [
            ("/-/", "<!doctype html>"),
            ("/", "<!doctype html>"),
            ("/-/clients", "<!doctype html>"),
            ("/-/why", "<!doctype html>"),
            ("/-/files", "<!doctype html>"),
            ("/-/site", "<!doctype html>"),
            ("/-/api/list", "{\"files\":"),
            ("/-/api/history?span=hour", "{\"start\":"),
            ("/-/api/status", "{\"node\":{\"name\":\"lab1\""),
            ("/-/api/health", "{\"degraded\":[]"),
            ("/-/metrics", "imirror_flights 1"),
            ("/-/health?x", "ok\n"),
        ] {
            let (status, body) = send_request(&node, "GET", path, false).await;
            assert!(status == 200 && body.starts_with(start), "{path}: {status} {body}");
            assert_eq!(send_request(&node, "POST", path, false).await.0, 405, "{path}");
        }
        for (method, path) in [
            ("POST", "/-/api/purge?x"),
            ("POST", "/-/api/remove-node?self"),
            ("POST", "/-/api/verify"),
            ("GET", "/-/api/verify"),
            ("POST", "/-/api/prefetch"),
            ("GET", "/-/api/prefetch"),
            ("POST", "/-/api/import?%2Fsrv"),
            ("GET", "/-/api/import"),
            ("POST", "/-/api/drain"),
            ("DELETE", "/-/api/drain"),
            ("GET", "/-/api/drain"),
            ("GET", "/-/api/lookup?x"),
            ("GET", "/-/api/why?x"),
        ] {
            if !path.contains("lookup") && !path.contains("why") {
                let response = serve_page_or_api(&node, &method.parse().unwrap(), path, RequestSender::LocalUser).await;
                assert_eq!(response.status(), 404, "{path}");
            }
            assert_eq!(send_request(&node, method, path, false).await.0, 404, "{path}");
        }
        assert_eq!(node.changes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn control_socket_can_use_administrative_endpoints() {
        let node = FakeNode::default();
        assert_eq!(send_request(&node, "GET", "/-/api/verify", true).await.0, 404, "nobody has begun it");
        let purged = r#"{"forgotten":3,"here":1,"nodes":2,"unanswered":["lab3"]}"#;
        assert_eq!(send_request(&node, "POST", "/-/api/purge?a%3Fb", true).await, (200, purged.into()));
        assert_eq!(send_request(&node, "POST", "/-/api/purge?prefix=ab", true).await, (200, purged.into()));
        assert!(send_request(&node, "POST", "/-/api/verify", true).await.1.contains("\"objects\":3"));
        assert!(send_request(&node, "GET", "/-/api/verify", true).await.1.contains("\"objects\":4"));
        assert_eq!(send_request(&node, "GET", "/-/api/drain", true).await.0, 404, "it is not leaving");
        assert!(send_request(&node, "POST", "/-/api/drain", true).await.1.contains("\"handed\":5"));
        assert_eq!(send_request(&node, "DELETE", "/-/api/drain", true).await, (200, "null".into()));
        assert_eq!(send_request(&node, "POST", "/-/api/prefetch", true).await, (200, "6".into()));
        assert!(send_request(&node, "POST", "/-/api/import?%2Fa%20b", true).await.1.contains("/a b"));
        assert_eq!(node.changes.load(Ordering::Relaxed), 7);
        assert_eq!(send_request(&node, "GET", "/-/api/purge?x", true).await.0, 404, "reading changes nothing");
        let ids = send_request(&node, "GET", "/-/api/store-ids?%2Ba%26b&c&", false).await;
        assert_eq!(ids, (200, "[\"a&b\",null,null]".into()));
        let (status, body) = send_request(&node, "GET", "/-/api/lookup?x%26y", true).await;
        assert_eq!((status, body.as_str()), (400, "bad request: x&y\n"));
    }

    #[tokio::test]
    async fn why_page_explains_file_without_client_addresses() {
        let node = FakeNode::default();
        let (status, page) = send_request(&node, "GET", "/-/why?name=+vlc", false).await;
        assert_eq!(status, 200);
        for part in [
            "value=\"vlc\"",
            "vlc_3_amd64.deb",
            "198.51.100.1 0 s ago",
            "not stored: &lt;private&gt;",
            "get it from lab2",
        ] {
            assert!(page.contains(part), "{part} is not in\n{page}");
        }
        assert!(!page.contains("192.0.2.7"), "{page}");
        assert!(send_request(&node, "GET", "/-/api/why?vlc", true).await.1.contains("\"client\":\"192.0.2.7\""));
        let (_, page) = send_request(&node, "GET", "/-/why?name=%3Cvcl%3E", false).await;
        assert!(page.contains("&lt;vcl&gt;") && page.contains("No client has requested"), "{page}");
    }

    #[tokio::test]
    async fn degraded_node_returns_503_with_reason() {
        let node = FakeNode {
            health: Health { degraded: vec!["disk full".into()], ..Health::default() },
            ..FakeNode::default()
        };
        assert_eq!(send_request(&node, "GET", "/-/health", false).await, (503, "degraded\ndisk full\n".into()));
    }
}
