//! Serves the pages of the web UI and the HTTP API, to network clients and on the two Unix sockets that `imirror`
//! subcommands use. `endpoint.rs` decides who can use each endpoint.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use http::{Method, Response, StatusCode};
use imirror_base::fault::Fault;
use imirror_cluster::declarations::DECLARATION_PERIOD_MAX;
use imirror_telemetry::history::ChartTimeSpan;
use imirror_telemetry::status::{Audience, FileListing, Health, SiteMembers, Status, WhyCommandResult};

use super::backend::{NodeQueries, OperatorCommands};
use super::binary;
use super::endpoint::{Caller, Endpoint, EndpointTarget, MEMBERS_QUERY, Refusal};
use super::events::EVENT_STREAMS_MAX;
use super::queries::{form_parameter, parse_client_query, parse_file_list_query, percent_decode};
use super::response::{html_response, json_or_error_response, json_response, text_response};
use super::viewer::{Viewer, Visibility};
use super::web_ui::{self, ActivityFilter, AutoUpdatingPage, SiteSnapshot};

/// Who sent a request for a page or an API endpoint.
#[derive(Clone, Copy)]
pub enum RequestSender<'a> {
    /// An administrator who is connected through the node's privileged Unix socket, the control socket.
    Operator(&'a dyn OperatorCommands),
    /// Any user of this machine, connected through the public Unix socket.
    LocalUser,
    /// A network client that reached this node at this `HOST:PORT`.
    Client(&'a str, Visibility),
}

impl RequestSender<'_> {
    fn visibility(self, backend: &dyn NodeQueries) -> Visibility {
        match self {
            Self::Operator(_) => Visibility::Details,
            Self::LocalUser => backend.visibility_for_local_users(),
            Self::Client(_, visibility) => visibility,
        }
    }
}

/// Serves a request for a page or an API endpoint, if `sender` may make it. `target` is the path and the query string.
pub async fn serve_page_or_api(
    backend: &dyn NodeQueries,
    method: &Method,
    target: &str,
    sender: RequestSender<'_>,
) -> Response<Bytes> {
    let caller = match sender {
        RequestSender::Operator(_) => Caller::Operator,
        RequestSender::LocalUser => Caller::LocalUser,
        RequestSender::Client(..) => Caller::Network,
    };
    match EndpointTarget::parse(target).ok_or(Refusal::NotFound).and_then(|target| target.authorise(method, caller)) {
        Ok(target) => serve_authorised_request(backend, method, target, sender).await,
        Err(refusal) => refusal.into_response(),
    }
}

/// Serves a request that has passed [`EndpointTarget::authorise`].
pub async fn serve_authorised_request(
    backend: &dyn NodeQueries,
    method: &Method,
    target: EndpointTarget<'_>,
    sender: RequestSender<'_>,
) -> Response<Bytes> {
    let visibility = sender.visibility(backend);
    if visibility == Visibility::Totals && target.is_for_monitoring() && !target.has_visitor_view() {
        return refuse_visitor(backend, target, sender);
    }

    let query = target.query.unwrap_or_default();
    let audience = if matches!(sender, RequestSender::Operator(_)) { Audience::Operator } else { Audience::Visitor };
    match target.endpoint {
        Endpoint::LivePage => {
            let Some(page) = AutoUpdatingPage::at_path(target.path) else { return Refusal::NotFound.into_response() };
            backend.refresh_peer_status_reports().await;
            let span = ChartTimeSpan::from_name(form_parameter(query, "span").as_deref().unwrap_or("hour"));
            let traffic = match span {
                Some(span) if page.has_traffic_chart() => Some((span, backend.series(span).await)),
                _ => None,
            };
            let sizes = if page.has_repository_sizes() { backend.repository_sizes().await } else { BTreeMap::new() };
            let filter = if page.has_traffic_chart() { ActivityFilter::parse(query) } else { ActivityFilter::NONE };
            // A search of the logs costs as much as the chart, so a reload without the chart omits it too.
            let found = match filter.search().filter(|_| traffic.is_some()) {
                Some(name) => Some(backend.find_requests(name.into()).await),
                None => None,
            };
            html_response(with_site_snapshot(backend, visibility, |snapshot| {
                let repository_sizes = Some(&sizes);
                let found_requests = found.as_ref();
                page.render(&SiteSnapshot { repository_sizes, filter: &filter, found_requests, ..*snapshot }, traffic)
            }))
        }
        Endpoint::SetupPage => {
            let status = visible_status(backend, visibility);
            let address = match sender {
                RequestSender::Operator(_) | RequestSender::LocalUser => &status.node.address,
                RequestSender::Client(address, _) => address,
            };
            html_response(web_ui::setup_page(&status, address, backend.now()))
        }
        Endpoint::WhyPage => {
            let name = form_parameter(query, "name").unwrap_or_default();
            let explanation = match name.as_str() {
                "" => Ok(WhyCommandResult::default()),
                name => backend.explain_how_files_were_served(name.into(), Audience::Visitor).await,
            };
            let is_verbose = form_parameter(query, "verbose").is_some();
            html_response(web_ui::render_why_page(&backend.status(), &name, is_verbose, &explanation, backend.now()))
        }
        Endpoint::FilesPage => {
            let listing = list_files(backend, query, audience).await;
            let query = parse_file_list_query(query).unwrap_or_default();
            html_response(web_ui::files_page(&backend.status(), &query, &listing, backend.now()))
        }
        Endpoint::ClientsPage => {
            backend.refresh_peer_status_reports().await;
            let (query, page) = parse_client_query(query);
            let status = backend.status_with_all_clients().await;
            let mut found = query.select(&status, backend.now());
            if let Some(client) = query.only_match(&found) {
                found.activity = Some(backend.client_activity(client).await);
            }
            html_response(web_ui::clients_page(&status, &query, page, &found, backend.now()))
        }
        Endpoint::ClientActivity => match percent_decode(query).parse() {
            Ok(client) => json_response(&backend.client_activity(client).await),
            Err(_) => text_response(StatusCode::BAD_REQUEST, "text/plain", "The query string must be an IP address.\n"),
        },
        Endpoint::FileList => json_or_error_response(list_files(backend, query, audience).await),
        Endpoint::History => match query.strip_prefix("span=").and_then(ChartTimeSpan::from_name) {
            Some(span) => json_response(&backend.series(span).await),
            None => text_response(
                StatusCode::BAD_REQUEST,
                "text/plain",
                "Invalid time span. Use span=hour, days or month.\n",
            ),
        },
        Endpoint::Status if query == MEMBERS_QUERY => json_response(&SiteMembers::from(backend.status())),
        Endpoint::Status => {
            backend.refresh_peer_status_reports().await;
            match form_parameter(query, "clients").as_deref() {
                Some("all") => json_response(&backend.status_with_all_clients().await),
                _ => json_response(&visible_status(backend, visibility)),
            }
        }
        Endpoint::HealthReport => json_response(&visible_health(backend, visibility)),
        Endpoint::HealthCheck => health_response(&backend.health()),
        Endpoint::Metrics => {
            text_response(StatusCode::OK, "text/plain; version=0.0.4", backend.metrics(visibility).await)
        }
        Endpoint::StoreIds => json_response(&backend.store_ids(query.split('&').map(percent_decode).collect())),
        Endpoint::Lookup => json_or_error_response(backend.lookup(percent_decode(query), audience).await),
        Endpoint::Why => {
            json_or_error_response(backend.explain_how_files_were_served(percent_decode(query), audience).await)
        }
        endpoint => match sender {
            RequestSender::Operator(commands) => run_operator_command(commands, endpoint, method, query).await,
            _ => Refusal::NotFound.into_response(),
        },
    }
}

fn visible_status(backend: &dyn NodeQueries, visibility: Visibility) -> Status {
    if visibility == Visibility::Details { backend.status() } else { backend.status().for_visitors() }
}

fn visible_health(backend: &dyn NodeQueries, visibility: Visibility) -> Health {
    if visibility == Visibility::Details { backend.health() } else { backend.health().for_visitors() }
}

/// Returns the 403 response for a visitor's request for details.
fn refuse_visitor(backend: &dyn NodeQueries, target: EndpointTarget<'_>, sender: RequestSender<'_>) -> Response<Bytes> {
    let text = match sender {
        RequestSender::LocalUser => "only administrators can see clients and files. Run this command with sudo.\n",
        _ if target.path.split('/').any(|segment| segment == "api") => {
            "Only administrators can read this. Add this client's address to `[clients] web_ui`, or add the `key` \
             parameter from the link that `sudo imirror site show` prints on a node.\n"
        }
        _ => {
            let page = web_ui::refusal_page(&backend.status().for_visitors(), target.path, backend.now());
            return text_response(StatusCode::FORBIDDEN, "text/html; charset=utf-8", page);
        }
    };
    text_response(StatusCode::FORBIDDEN, "text/plain", text)
}

async fn run_operator_command(
    commands: &dyn OperatorCommands,
    endpoint: Endpoint,
    method: &Method,
    query: &str,
) -> Response<Bytes> {
    match (endpoint, method) {
        (Endpoint::BinaryInfo, _) => json_or_error_response(binary::describe_served_binaries().await),
        (Endpoint::CheckUplink, _) => json_response(&commands.check_uplink().await),
        (Endpoint::RemoveNode, _) => {
            let node = (query != "self").then(|| form_parameter(query, "node").unwrap_or_default());
            json_or_error_response(commands.remove_node(node).await)
        }
        (Endpoint::RemoveClient, _) => json_or_error_response(commands.remove_client(percent_decode(query)).await),
        (Endpoint::Purge, _) => {
            let (url, prefix) = query.strip_prefix("prefix=").map_or((query, false), |rest| (rest, true));
            json_or_error_response(commands.purge(percent_decode(url), prefix).await)
        }
        (Endpoint::Offline, _) => {
            json_or_error_response(async { commands.declare_offline(parse_period(query)?).await }.await)
        }
        (Endpoint::Prepare, _) => {
            let names = Vec::from_iter(query.split('&').filter_map(|it| it.strip_prefix("name=")).map(percent_decode));
            json_or_error_response(async { commands.declare_packages(names, parse_period(query)?).await }.await)
        }
        (Endpoint::Verify, &Method::POST) => json_response(&commands.start_cache_verification()),
        (Endpoint::Verify, _) => progress_response(commands.verify_progress(), "No verification has been started.\n"),
        (Endpoint::Prefetch, &Method::POST) => json_response(&commands.trigger_prefetch()),
        (Endpoint::Prefetch, _) => json_response(&commands.prefetches()),
        (Endpoint::Import, &Method::POST) => json_response(&commands.begin_import(percent_decode(query))),
        (Endpoint::Import, _) => progress_response(commands.import_progress(), "No import has been started.\n"),
        (Endpoint::Drain, &Method::POST) => json_response(&commands.begin_drain()),
        (Endpoint::Drain, &Method::DELETE) => json_response(&commands.cancel_drain()),
        (Endpoint::Drain, _) => progress_response(commands.drain_progress(), "The node is not being drained.\n"),
        _ => Refusal::NotFound.into_response(),
    }
}

fn parse_period(query: &str) -> Result<Duration, Fault> {
    let period = form_parameter(query, "seconds").and_then(|text| text.parse().ok()).map(Duration::from_secs);
    let seconds_max = DECLARATION_PERIOD_MAX.as_secs();
    period
        .filter(|period| *period <= DECLARATION_PERIOD_MAX)
        .ok_or_else(|| Fault::bad_request(format!("`seconds` must be a number from 0 to {seconds_max}")))
}

/// Returns the progress of a command as JSON, or a 404 response with `message` if the command has not been started.
fn progress_response(progress: Option<impl serde::Serialize>, message: &'static str) -> Response<Bytes> {
    progress.map_or_else(|| text_response(StatusCode::NOT_FOUND, "text/plain", message), |it| json_response(&it))
}

async fn list_files(backend: &dyn NodeQueries, query: &str, audience: Audience) -> Result<FileListing, Fault> {
    backend.list_files(parse_file_list_query(query)?, audience).await
}

/// Subscribes a browser to the web UI's live updates. Returns the HTTP response and, unless the request is rejected,
/// the stream of server-sent events that forms its body. The stream ends when the viewer's key expires.
pub fn subscribe_to_events(
    backend: &dyn NodeQueries,
    viewer: &Viewer,
) -> (Response<Bytes>, Option<BoxStream<'static, Bytes>>) {
    let events = backend.events().subscribe(viewer.visibility, || live_update_json(backend, viewer.visibility));
    let events = events.map(|events| match viewer.remaining_lifetime() {
        Some(lifetime) => events.take_until(tokio::time::sleep(lifetime)).boxed(),
        None => events,
    });
    match events {
        Some(events) => (text_response(StatusCode::OK, "text/event-stream", ""), Some(events)),
        None => (
            text_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "text/plain",
                format!("This node has reached its limit of {EVENT_STREAMS_MAX} event streams. Try again later.\n"),
            ),
            None,
        ),
    }
}

/// Returns the JSON of a live update for the web UI, with the site's current state.
pub fn live_update_json(backend: &dyn NodeQueries, visibility: Visibility) -> String {
    with_site_snapshot(backend, visibility, |snapshot| {
        web_ui::render_live_update_json(snapshot, &backend.latest_traffic_rates())
    })
}

fn with_site_snapshot(
    backend: &dyn NodeQueries,
    visibility: Visibility,
    render: impl FnOnce(&SiteSnapshot<'_>) -> String,
) -> String {
    // Read the hourly traffic before the status. The counters keep growing, so in the opposite order the hours could
    // add up to more than the totals in the status.
    let hours = backend.hourly_traffic();
    let five_minutes = &backend.interval_traffic(ChartTimeSpan::Days);
    let ten_seconds = &backend.interval_traffic(ChartTimeSpan::Hour);
    let status = visible_status(backend, visibility);
    let health = visible_health(backend, visibility);
    render(&SiteSnapshot { five_minutes, ten_seconds, ..SiteSnapshot::new(&status, &health, &hours, backend.now()) })
}

fn health_response(health: &Health) -> Response<Bytes> {
    match health.degraded.as_slice() {
        [] => text_response(StatusCode::OK, "text/plain", "ok\n"),
        reasons => {
            text_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("degraded\n{}\n", reasons.join("\n")))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use http::header::{ALLOW, CONTENT_SECURITY_POLICY};

    use super::*;
    use crate::fixtures::FakeNode;

    async fn send_request(node: &FakeNode, method: &str, path: &str, trusted: bool) -> (u16, String) {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let sender = if trusted {
            RequestSender::Operator(node)
        } else {
            RequestSender::Client("lab1.example.org:3142", Visibility::Details)
        };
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
            ("POST", "/-/api/offline?seconds=60"),
            ("POST", "/-/api/prepare?seconds=60&name=vlc"),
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
        assert!(page.contains("&lt;vcl&gt;") && page.contains("No node has cached"), "{page}");
    }

    #[tokio::test(start_paused = true)]
    async fn live_updates_end_when_the_key_expires() {
        let node = FakeNode::default();
        let secret = &node.site_keys().web_ui;
        let mut keys = crate::viewer::PresentedKeys::default();
        keys.take_from_query(&secret.link("lab1", node.now()));
        let viewer = Viewer::identify(false, keys, secret, node.now());
        let started = tokio::time::Instant::now();
        subscribe_to_events(&node, &viewer).1.unwrap().count().await;
        assert_eq!(Some(started.elapsed()), viewer.remaining_lifetime());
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
