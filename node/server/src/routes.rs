//! Routes each client request to the component that handles it.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use http::header::{HOST, LOCATION, TRANSFER_ENCODING, USER_AGENT, VIA};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::tasks;
use imirror_common::node_list::{HOST_NAME_HEADER, SYSTEM_HEADER, machine_id_of_token};
use imirror_content::Url;
use imirror_content::family::package_manager_for_user_agent;
use imirror_content::repository::{ResolvedUrl, metalink};
use imirror_content::rules::access::{
    AccessRequest, Content, PRIVATE_PATH, RequestedUrl, Route, Step, check_not_forwarding_private_file,
};
use imirror_content::rules::outcome::{Outcome, RequestedContentKind};
use imirror_proxy::hook_target::{HookRun, parse_run};
use imirror_proxy::target::{
    ParsedTarget, is_spare_entry, parse_target, requires_current_repomd, stated_first_mirror, stated_repomd_digest,
    unknown_path_error, url_for_unqualified_host,
};
use imirror_proxy::{
    ClientRequest, ProxyResponse, RequestLineRef, ResponseContent, StatedRepomd, python_index, registries,
};
use imirror_telemetry::status::RepositoryReport;
use imirror_telemetry::text::is_displayable_host_name;
use imirror_upstream::Timeouts;
use imirror_web::api::{self, RequestSender};
use imirror_web::endpoint::{Caller, Endpoint, EndpointTarget, Refusal};
use imirror_web::resolves::{ConnectionEnds, compare_addresses};
use imirror_web::response::{method_not_allowed, text_response};
use imirror_web::viewer::{PresentedKeys, Viewer, Visibility};
use imirror_web::{assets, binary, setup};

use super::admission::NamedFile;
use super::client::{CONNECT_TUNNELS_MAX, ClientConnectionState, ClientService};
use super::client_quota::CONNECTIONS_PER_CLIENT_MAX;
use super::copying::copy_both_ways;
use super::hook_urls::refuse_metadata_of_spare_entry;
use super::lists::{self, NodeListKind, NodeListRequester};
use super::locations::translate_location;
use super::meter::{RequestTarget, ResponseRecorder};
use super::npm_paths::parse_npm_target;
use super::private_route::{respond_to_live_url_check, with_logins_header};
use super::redirected::IntendedServer;
use super::upload::MinimumRateRequestBody;

/// The resource or service that a request addresses.
enum Destination {
    Target {
        target: ParsedTarget,
        /// False if the client uses the node as its proxy, or if the request was meant for another server.
        is_addressed_to_node: bool,
    },
    /// A well-known path, and the node's own path to which it leads.
    Moved(&'static str),
}

impl ClientService {
    /// Serves a request. Every response outside the fast path passes through here, so that no route can serve upstream's
    /// content with the node's origin, or forward the web UI's cookie.
    pub(super) async fn route(
        &self,
        mut request: Request<Option<Incoming>>,
        client: &ClientConnectionState,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        if let Some(keys) = PresentedKeys::take_from_cookies(request.headers_mut()) {
            request.extensions_mut().insert(keys);
        }
        if let Some(path) = self.path_of_own_mirror_url(request.uri(), request.headers(), client).await {
            *request.uri_mut() = path;
        }

        match self.find_destination(&request, client).await? {
            Destination::Target { target, is_addressed_to_node } => {
                let requested = requested_url(request.uri(), request.headers());
                let mut response = self.serve_target(request, target, is_addressed_to_node, client, recorder).await?;
                let is_text = matches!(response.content, ResponseContent::Text(_) | ResponseContent::Live(_));
                let is_own_page = is_text && response.outcome == Outcome::Own;
                if !is_own_page {
                    requested.sandbox_foreign_content(recorder.upstream_url(), &mut response.headers);
                }
                Ok(response)
            }
            Destination::Moved(location) => {
                recorder.set_own_page(request.uri().path().into());
                let mut response = ProxyResponse::text(StatusCode::FOUND, "See /-/ for the web UI.\n", Outcome::Own);
                response.headers.insert(LOCATION, HeaderValue::from_static(location));
                Ok(response)
            }
        }
    }

    /// Validates a request's headers, and determines its destination.
    async fn find_destination(
        &self,
        request: &Request<Option<Incoming>>,
        client: &ClientConnectionState,
    ) -> Result<Destination, Fault> {
        let headers = request.headers();
        check_transfer_encoding(headers)?;
        if request.version() == Version::HTTP_11 && !headers.contains_key(HOST) {
            // RFC 9112, section 3.2, requires a server to reject an HTTP/1.1 request without a `Host` header.
            return Err(Fault::bad_request("an HTTP/1.1 request requires a Host header"));
        }

        let parse = |uri: &Uri| self.parse_uri(request.method(), uri, headers, client);
        let by_path = parse(request.uri());
        let server = match self.determine_intended_server(request.uri(), headers, client).await {
            IntendedServer::Server(url) => Some(url),
            // Paths under `/-/` belong to the node, even if they are malformed.
            IntendedServer::Either(url) if url.path().starts_with("/-/") => None,
            IntendedServer::Either(url) => matches!(by_path, Ok(ParsedTarget::AboveRepo(_)) | Err(_)).then_some(url),
            IntendedServer::Node => None,
        };
        let is_addressed_to_node = request.uri().authority().is_none() && server.is_none();
        if is_addressed_to_node {
            match request.uri().path() {
                // Bookmarks and scripts that test for apt-cacher-ng request its report page.
                "/acng-report.html" => return Ok(Destination::Moved("/-/")),
                // Browsers request this for every page that names no icon, such as the metrics.
                "/favicon.ico" => return Ok(Destination::Moved("/-/assets/icon.svg")),
                _ => {}
            }
        }

        let target = match server.map(|url| url.as_str().parse()) {
            Some(uri) => parse(&uri.map_err(|_| Fault::bad_request("the request target is malformed"))?),
            None => by_path,
        };
        // Squid can send a bare path that is meant for the server in `Host`.
        let is_from_proxy = headers.contains_key(VIA) && matches!(target, Ok(ParsedTarget::Resource(_)));
        let npm_target = match request.uri().path_and_query() {
            Some(path) if is_addressed_to_node && !is_from_proxy => {
                parse_npm_target(path.as_str(), headers, &self.repos)
            }
            _ => None,
        };
        Ok(Destination::Target { target: npm_target.map_or(target, Ok)?, is_addressed_to_node })
    }

    fn parse_uri(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        client: &ClientConnectionState,
    ) -> Result<ParsedTarget, Fault> {
        let is_repo = |name: &str| self.repos.has_configured_repository(name);
        let is_own = |host: &str| self.is_own_host_name(host);
        parse_target(method, uri, headers, is_repo, is_own, client.local)
    }

    async fn serve_target(
        &self,
        request: Request<Option<Incoming>>,
        target: ParsedTarget,
        is_addressed_to_node: bool,
        client: &ClientConnectionState,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        let method = request.method();
        let headers = request.headers();
        match target {
            ParsedTarget::Resource(url) => {
                // Refuse this before the URL is recorded as that of a public package.
                check_not_forwarding_private_file(&url).map_err(Fault::forbidden)?;
                let resolved = self.repos.resolve(&url);
                let route = if is_addressed_to_node { Route::MirrorUrl } else { Route::Proxy };
                let file = NamedFile { route, named: url, resolved };
                let url = file.upstream_url();
                // Rewrite the links in a Python index page only if the client addressed the node directly. A client
                // that uses the node as its proxy needs the original links.
                if is_addressed_to_node && python_index::is_python_index_request(&url, headers) {
                    let (client_request, _) = self.admit_client_request(request, url, file, recorder)?;
                    return Ok(Box::pin(self.python_pages.serve_python_index_page(&client_request)).await);
                }
                if is_addressed_to_node {
                    self.serve_mirror_url(request, file, recorder).await
                } else {
                    self.serve_through_cache(request, file, recorder).await
                }
            }
            ParsedTarget::Hook(_) if method != Method::GET && method != Method::HEAD => {
                Ok(into_proxy_response(method_not_allowed("GET, HEAD", "Repositories support only GET and HEAD.\n")))
            }
            ParsedTarget::Hook(target) => self.serve_hook_url(request, target, recorder).await,
            ParsedTarget::Repo { name, rest } => {
                let resolved = self.repos.resolve_path(&name, &rest)?;
                self.serve_through_cache(request, NamedFile::in_named_repository(resolved), recorder).await
            }
            ParsedTarget::AboveRepo(path) => {
                self.forward_path_outside_repository(request, client, &path, recorder).await
            }
            ParsedTarget::Registry(path) => match registries::RegistryRequest::parse(&path) {
                Some(registries::RegistryRequest::VersionCheck) => Ok(registries::api_version_check_response()),
                Some(registries::RegistryRequest::Content(url)) => {
                    let resolved = ResolvedUrl { key: url.clone(), sources: vec![url.clone()] };
                    let file = NamedFile { route: Route::Registry, named: url.clone(), resolved };
                    let (client_request, _) = self.admit_client_request(request, url, file, recorder)?;
                    // Setting `line` to `None` keeps container registry content off the fast path, which serves
                    // repeated cache hits with pre-rendered headers. Those headers lack `Docker-Content-Digest`, which
                    // some clients require.
                    // Without the box, every waiting request would take the memory of this large future.
                    Ok(Box::pin(
                        self.registries.handle_registry_request(ClientRequest { line: None, ..client_request }),
                    )
                    .await)
                }
                None => self.forward_path_outside_repository(request, client, &path, recorder).await,
            },
            ParsedTarget::ByDigest(_) if method != Method::GET && method != Method::HEAD => {
                Ok(into_proxy_response(method_not_allowed("GET, HEAD", "Digest URLs support only GET and HEAD.\n")))
            }
            ParsedTarget::ByDigest(cache_url) => {
                let resolved = self.repos.resolve(&cache_url);
                let file = NamedFile { route: Route::Digest, named: resolved.sources[0].clone(), resolved };
                Ok(self.proxy.handle_by_digest(self.admit_client_request(request, cache_url, file, recorder)?.0).await)
            }
            ParsedTarget::MirrorList { list, rest } => {
                recorder.set_request_target(RequestTarget::Text(list.to_string()), RequestedContentKind::Own);
                self.serve_file_via_mirror_list(request, &list, &rest, recorder).await
            }
            ParsedTarget::Tunnel { host, port } => {
                recorder.set_request_target(RequestTarget::Text(format!("{host}:{port}")), RequestedContentKind::Other);
                self.open_connect_tunnel(request, client.address, &host, port).await
            }
            ParsedTarget::Own { path, .. } if is_auto_apt_proxy_probe(&path, headers) => {
                recorder.set_own_page(path);
                Ok(ProxyResponse::text(StatusCode::NOT_ACCEPTABLE, "This is an apt proxy.\n", Outcome::Own))
            }
            ParsedTarget::Own { path, is_own_host } => {
                if let Some(file) = path.strip_prefix(PRIVATE_PATH) {
                    if method != Method::GET && method != Method::HEAD {
                        let text = "Private files support only GET and HEAD.\n";
                        return Ok(into_proxy_response(method_not_allowed("GET, HEAD", text)));
                    }
                    if !is_own_host {
                        return self.redirect_to_own_address(&path, client);
                    }
                    let requester = client.requester_for(&request);
                    let serving = self.serve_private_file(file, method, headers, requester, client, recorder);
                    return Ok(Box::pin(serving).await);
                }
                // The access log must not contain a key.
                recorder.set_own_page(PresentedKeys::default().take_from_query(&path));
                self.serve_own_path(&path, is_own_host, &request, client).await
            }
            ParsedTarget::Server => Ok(ProxyResponse::text(StatusCode::OK, "", Outcome::Own)),
        }
    }

    /// Serves one of the node's own pages or endpoints, if the client may use it.
    async fn serve_own_path(
        &self,
        path: &str,
        is_own_host: bool,
        request: &Request<Option<Incoming>>,
        client: &ClientConnectionState,
    ) -> Result<ProxyResponse, Fault> {
        let (method, headers) = (request.method(), request.headers());
        let target = EndpointTarget::parse(path);
        if !is_own_host && !target.is_some_and(|target| target.endpoint.is_served_under_any_host_name()) {
            return self.redirect_to_own_address(path, client);
        }

        match target.ok_or(Refusal::NotFound).and_then(|target| target.authorise(method, Caller::Network)) {
            Ok(target) if target.is_for_monitoring() => {
                Ok(self.serve_monitoring_endpoint(path, target, request, client).await)
            }
            Ok(target) => self.serve_node_endpoint(target, method, headers, client).await,
            Err(refusal) => Ok(into_proxy_response(refusal.into_response())),
        }
    }

    /// Serves details to an administrator, and totals to a visitor. `target` is the parsed `path`.
    async fn serve_monitoring_endpoint(
        &self,
        path: &str,
        target: EndpointTarget<'_>,
        request: &Request<Option<Incoming>>,
        client: &ClientConnectionState,
    ) -> ProxyResponse {
        let mut keys = request.extensions().get::<PresentedKeys>().cloned().unwrap_or_default();
        let path = keys.take_from_query(path);
        let target = EndpointTarget { query: path.split_once('?').map(|(_, query)| query), ..target };
        let is_listed = self.clients.shows_details_to(client.address);
        let viewer = Viewer::identify(is_listed, keys, &self.queries.site_keys().web_ui, self.clock.now());
        if target.endpoint == Endpoint::Events {
            let (head, events) = api::subscribe_to_events(&*self.queries, &viewer);
            let response = into_proxy_response(head);
            return ProxyResponse { content: events.map_or(response.content, ResponseContent::Live), ..response };
        }

        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let requester = NodeListRequester { address: client.address, local: client.local, host, may_use_login: false };
        let own_address = requester.node_address_used_by_client();
        let sender = RequestSender::Client(&own_address, viewer.visibility);
        let mut response = api::serve_authorised_request(&*self.queries, request.method(), target, sender).await;
        viewer.set_cookie(response.headers_mut());
        into_proxy_response(response)
    }

    fn redirect_to_own_address(&self, path: &str, client: &ClientConnectionState) -> Result<ProxyResponse, Fault> {
        let local = client.local.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()).to_string());
        redirect_to_own_address(path, self.public_address.as_ref().map(ToString::to_string).or(local))
    }

    async fn serve_node_endpoint(
        &self,
        target: EndpointTarget<'_>,
        method: &Method,
        headers: &HeaderMap,
        client: &ClientConnectionState,
    ) -> Result<ProxyResponse, Fault> {
        let host = headers.get(HOST).and_then(|host| host.to_str().ok());
        let may_use_login = self.logins.has_login_for(client.address, headers);
        let requester = NodeListRequester { address: client.address, local: client.local, host, may_use_login };
        let own_address = requester.node_address_used_by_client();
        if let Some(list) = NodeListKind::from_target(target) {
            if let Some(setup) = list.infer_node_discovery_method(headers) {
                self.telemetry.record_node_discovery_method(self.clock.now(), client.address, setup);
            }
            if let Some(system) = headers.get(SYSTEM_HEADER).and_then(|name| name.to_str().ok()) {
                self.telemetry.record_stated_system(self.clock.now(), client.address, system);
            }
            let response = into_proxy_response(lists::serve_node_list(list, &requester, self).await?);
            return Ok(if may_use_login { with_logins_header(response) } else { response });
        }
        Ok(into_proxy_response(match target.endpoint {
            Endpoint::Assets => assets::serve_web_ui_asset(target.subpath(), headers)
                .unwrap_or_else(|| Refusal::NotFound.into_response()),
            Endpoint::SetupScript => {
                let nodes = lists::nodes_for_setup_script(&requester, &self.site);
                let key = self.queries.site_keys().current.public_key().to_string();
                let other_ports = requester.other_possible_ports(self.public_address.as_ref().map(|it| it.port));
                let variables = setup::SetupScriptVariables { nodes, source: own_address, other_ports, key };
                setup::serve_setup_script(Some(variables)).await
            }
            // A client identifies itself with `?TOKEN` if the `machine` field of `/-/nodes` is not its own ID.
            Endpoint::Machine => {
                let token = target.query.filter(|token| !token.is_empty());
                let token = token.ok_or_else(|| Fault::bad_request("the query string must be a machine token"))?;
                let name = headers.get(HOST_NAME_HEADER).and_then(|name| name.to_str().ok());
                let name = name.filter(|name| is_displayable_host_name(name)).map(str::to_owned);
                self.telemetry.record_machine(self.clock.now(), client.address, machine_id_of_token(token), name);
                text_response(StatusCode::OK, "text/plain", "")
            }
            // The setup script reports with `?cached=N&REASON=N` how many repositories are cached, and how many bypass
            // the cache. Any program at that address can replace the report, so it is only for display and for a
            // metric.
            Endpoint::SetupReport => {
                let report = RepositoryReport::parse(target.query.unwrap_or_default(), self.clock.now())?;
                self.telemetry.record_repository_report(client.address, report);
                text_response(StatusCode::OK, "text/plain", "")
            }
            // `/-/tunnels/HOST` tells the setup whether this client would get a tunnel to port 443 of HOST.
            Endpoint::Tunnels => match self.routes.check_https_tunnel(client.address, target.subpath()).await {
                Ok(()) => text_response(StatusCode::OK, "text/plain", ""),
                Err(refusal) => text_response(StatusCode::FORBIDDEN, "text/plain", format!("{refusal}\n")),
            },
            // `/-/resolves/HOST?ADDRESS,…` tells a client whether the node resolves HOST to the client's own addresses.
            Endpoint::Resolves => {
                let access = AccessRequest::for_server(
                    Some(client.address),
                    Route::Probe,
                    target.subpath(),
                    0,
                    Content::Repository,
                );
                if let Err(refusal) = self.routes.check_access(Step::Serve(&access)) {
                    return Ok(ProxyResponse::text(StatusCode::FORBIDDEN, format!("{refusal}\n"), Outcome::Own));
                }
                let lookup = self.routes.resolved_addresses(target.subpath());
                let ends = ConnectionEnds { client: client.address, node: client.local.map(|local| local.ip()) };
                let url = Url::from_parts(false, target.subpath(), "/");
                let uses_parent_proxy = url.is_ok_and(|url| self.routes.uses_parent_proxy(&url));
                compare_addresses(target.query, lookup, ends, uses_parent_proxy).await
            }
            Endpoint::LiveUrlCheck => {
                let mut response = respond_to_live_url_check(may_use_login);
                if self.host_health.end_of_declared_outage().is_some() {
                    response.headers.insert("imirror-offline", HeaderValue::from_static("1"));
                }
                return Ok(response);
            }
            // Older hooks try their mirror first after a 502. After a 404, they would take an old copy for current.
            Endpoint::Freshness => text_response(StatusCode::BAD_GATEWAY, "text/plain", "stale\n"),
            Endpoint::RunReport => {
                let run = parse_run(target.subpath());
                let run = run.ok_or_else(|| Fault::bad_request("a run must have up to 16 hexadecimal digits"))?;
                return Ok(self.run_reports.report(run));
            }
            Endpoint::BareSetupScript => setup::serve_setup_script(None).await,
            Endpoint::Binaries => binary::serve_binary_or_install_script(target.subpath(), &own_address).await,
            _ => {
                let sender = RequestSender::Client(&own_address, Visibility::Totals);
                api::serve_authorised_request(&*self.queries, method, target, sender).await
            }
        }))
    }

    /// Serves the file at the path `rest` from the mirrors in the mirror list `list`. For the path `/`, returns the
    /// URLs of those mirrors.
    async fn serve_file_via_mirror_list(
        &self,
        mut request: Request<Option<Incoming>>,
        list: &Url,
        rest: &str,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return Ok(into_proxy_response(method_not_allowed(
                "GET, HEAD",
                "Repositories support only GET and HEAD.\n",
            )));
        }
        if rest == metalink::REPOMD_PATH && request.uri().query().is_some_and(is_spare_entry) {
            return Ok(refuse_metadata_of_spare_entry(recorder));
        }
        let admitted = self.admit_lookup(recorder.client().address, Route::MirrorList, list)?;
        let repo = self.mirror_lists.repository_for_mirror_list(list).await?;
        let has_opted_in = request.uri().query().is_some_and(|query| query.split('&').any(|part| part == "countme=1"));
        if matches!(rest, "/" | metalink::REPOMD_PATH) && has_opted_in {
            self.countme.send_weekly_countme(
                list,
                &admitted,
                recorder.client().address,
                request.headers().get(USER_AGENT),
            );
        }
        let resolved = repo.resolve_path(rest)?;
        if rest == "/" {
            let mut mirrors = repo.mirrors();
            mirrors.sort_by_cached_key(|mirror| self.host_health.known_outage_error(mirror).is_some());
            let lines: String = mirrors.iter().map(|mirror| format!("{mirror}\n")).collect();
            return Ok(into_proxy_response(text_response(StatusCode::OK, "text/plain; charset=utf-8", lines)));
        }
        if let Some(digest) = request.uri().query().and_then(stated_repomd_digest) {
            let url = repo.resolve_path(metalink::REPOMD_PATH)?.key;
            request.extensions_mut().insert(StatedRepomd { url, digest });
        }
        self.serve_through_cache(
            request,
            NamedFile { route: Route::MirrorList, named: list.clone(), resolved },
            recorder,
        )
        .await
    }

    /// Serves a request whose path starts with neither a repository name nor a fully qualified host name. Either the
    /// path leads out of the base directory of the configured repository that the client uses, or its first segment is
    /// a host name without a domain.
    async fn forward_path_outside_repository(
        &self,
        request: Request<Option<Incoming>>,
        client: &ClientConnectionState,
        path: &str,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        if let Some(resolved) = self.snapshots.refreshes.resolve_path_outside_repository(client.connection, path) {
            return self.serve_through_cache(request, NamedFile::in_named_repository(resolved), recorder).await;
        }
        let url = url_for_unqualified_host(path).ok_or_else(|| unknown_path_error(path))?;
        if self.routes.resolved_addresses(url.host()).await.is_empty() {
            return Err(unknown_path_error(path));
        }
        let resolved = self.repos.resolve(&url);
        self.serve_through_cache(request, NamedFile { route: Route::MirrorUrl, named: url, resolved }, recorder).await
    }

    /// Serves `/HOST/PATH`. If that fails, a package manager that cannot fall back by itself is redirected to upstream.
    pub(super) async fn serve_mirror_url(
        &self,
        request: Request<Option<Incoming>>,
        file: NamedFile,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        let agent = request.headers().get(USER_AGENT);
        let manager = agent.and_then(|agent| package_manager_for_user_agent(agent.as_bytes()));
        if manager.is_none_or(|manager| manager.falls_back) {
            return self.serve_through_cache(request, file, recorder).await;
        }
        let url = file.upstream_url();
        let response = self.serve_through_cache(request, file, recorder).await;
        Ok(response
            .unwrap_or_else(|fault| self.record_and_report_fault(&fault, recorder))
            .or_redirect_to_upstream(&url))
    }

    async fn serve_through_cache(
        &self,
        request: Request<Option<Incoming>>,
        file: NamedFile,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        let route = file.route;
        let named = file.named.clone();
        let stated_repomd = request.extensions().get::<StatedRepomd>().cloned();
        let list_query = request.uri().query().filter(|_| route == Route::MirrorList);
        let refuses_old_copy = list_query.is_some_and(requires_current_repomd);
        let stated_mirror = list_query.and_then(stated_first_mirror).map(Box::from);
        let (mut client_request, body) = self.admit_client_request(request, file.upstream_url(), file, recorder)?;
        client_request.stated_mirror =
            stated_mirror.filter(|_| client_request.key.path().ends_with(metalink::REPOMD_PATH));
        let is_upload = matches!(client_request.method, Method::PUT | Method::PATCH | Method::DELETE);
        if is_upload && self.repos.is_read_only(&client_request.key) {
            let text = "This repository has `read_only = true` on the node. Deploy to upstream's own URL.\n";
            return Ok(into_proxy_response(method_not_allowed("GET, HEAD, POST", text)));
        }
        if let Some(stated) = &stated_repomd
            && let Some(response) = Box::pin(self.proxy.content.confirm_by_metalink(&client_request, stated)).await
        {
            return Ok(response);
        }
        if let Some(stated) = stated_repomd.filter(|stated| stated.url == client_request.key) {
            // The fetch then refreshes the metalink while it contacts the mirrors.
            client_request.stated_digest = Some(stated.digest);
        } else if let Some(repo) = self.repos.find_by_repomd_url(&client_request.key) {
            self.mirror_lists.refresh_if_stale(&repo).await;
        }
        if let Some(body) = body.filter(|body| !hyper::body::Body::is_end_stream(body)) {
            return Ok(self.proxy.handle(client_request, Some(MinimumRateRequestBody::new(body).boxed_unsync())).await);
        }
        let url = client_request.url.clone();
        let mut response =
            self.handle_withholding_stale_metadata(client_request, route, &named, refuses_old_copy).await;
        if route == Route::NamedRepository && response.outcome == Outcome::Pass {
            translate_location(&mut response.headers, &url, &self.repos);
        }
        Ok(response)
    }

    /// Opens an uncached CONNECT tunnel, if its host and port are allowed and the node is below its limit on tunnels.
    async fn open_connect_tunnel(
        &self,
        request: Request<Option<Incoming>>,
        client: IpAddr,
        host: &str,
        port: u16,
    ) -> Result<ProxyResponse, Fault> {
        let access = AccessRequest::for_server(Some(client), Route::Tunnel, host, port, Content::Other);
        let admitted = self.routes.admit(access)?;
        self.proxy.responder.check_for_forwarding_loop(request.headers())?;
        let Some(client_slot) = self.client_quota.try_acquire(client) else {
            return Ok(self.tunnel_limit_response(format!(
                "this client has reached its limit of {CONNECTIONS_PER_CLIENT_MAX} connections and CONNECT tunnels. \
                 Close some of them, or use another node"
            )));
        };
        let Ok(tunnel_slot) = self.tunnel_slots.clone().try_acquire_owned() else {
            return Ok(self.tunnel_limit_response(format!(
                "this node has reached its limit of {CONNECT_TUNNELS_MAX} CONNECT tunnels. Try again, or use another node"
            )));
        };
        let hops = self.hops.loop_detection_headers(request.headers());
        let (mut upstream, hop) =
            self.transport.open_tunnel(&admitted, &hops, Timeouts::PACKAGE_MANAGER_DEFAULTS.connect).await?;
        let telemetry = self.telemetry.clone();
        tasks::spawn("tunnel", async move {
            let _slots = (client_slot, tunnel_slot);
            let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
            let mut client = TokioIo::new(upgraded);
            if let Some(bytes) = copy_both_ways(&mut client, &mut upstream).await {
                telemetry.count_tunnelled_bytes(bytes);
            }
        });
        let mut response = ProxyResponse::text(StatusCode::OK, "", Outcome::Tunnel);
        response.headers.clear();
        response.content = ResponseContent::Empty;
        response.from = Some(hop.to_string());
        Ok(response)
    }

    pub(super) fn record_and_report_fault(&self, fault: &Fault, recorder: &ResponseRecorder) -> ProxyResponse {
        self.telemetry.count_and_record_failure(self.clock.now(), recorder.name_in_list_of_errors(fault), fault);
        ProxyResponse::from_fault(fault, "this request", &self.name)
    }

    /// Records that a limit prevents a new CONNECT tunnel, and returns the 503 response for the client.
    fn tunnel_limit_response(&self, detail: String) -> ProxyResponse {
        let fault = Fault::new(Cause::Limit { detail: detail.into() });
        self.telemetry.count_and_record_failure(self.clock.now(), "new CONNECT tunnels", &fault);
        let response = ProxyResponse::from_fault(&fault, "this request", &self.name);
        ProxyResponse { status: StatusCode::SERVICE_UNAVAILABLE, ..response }
    }

    /// Rejects a client whose address is not allowed. For `/-/setup`, the response is a 200 with a script that prints
    /// the reason, because `curl -f` and `wget -q` hide the body of an error response.
    pub(super) fn access_denied_response(&self, address: IpAddr, path: &str) -> ProxyResponse {
        let reason = self.routes.refusal_of_all_clients().unwrap_or_else(|| {
            self.telemetry.record_refused_client(self.clock.now(), address);
            let line = self.clients.allow_setting_with_addresses([address]);
            format!("The administrator can add this address to `[clients] allow` with the line `{line}`")
        });
        let text = format!("imirror {} does not serve {address}.\n{reason}.\n", self.name);
        if path == Endpoint::SetupScript.path() {
            ProxyResponse::text(StatusCode::OK, setup::error_script(&text), Outcome::Denied)
        } else {
            ProxyResponse::text(StatusCode::FORBIDDEN, format!("Forbidden\n\n{text}"), Outcome::Denied)
        }
    }

    /// Converts a request into the form that `Proxy` takes, and returns its body separately.
    ///
    /// # Errors
    /// Fails if the access rules refuse the request.
    pub(super) fn admit_client_request(
        &self,
        request: Request<Option<Incoming>>,
        url: Url,
        file: NamedFile,
        recorder: &mut ResponseRecorder,
    ) -> Result<(ClientRequest, Option<Incoming>), Fault> {
        recorder
            .set_request_target(RequestTarget::Url(url.clone()), self.repos.classify(&file.resolved.key).class.into());
        let admitted = self.admit(recorder.client().address, request.method(), &file)?;
        let requester = recorder.client().requester_for(&request).admitted_as(admitted);
        recorder.presence = Some(requester.presence());
        let run = request.extensions().get::<HookRun>().copied();
        // No other run repeats a request line that contains the number of a run.
        let line = if run.is_none() {
            RequestLineRef::from_request(request.method(), request.uri(), request.headers())
                .map(RequestLineRef::to_owned_request_line)
        } else {
            None
        };
        let (parts, body) = request.into_parts();
        let names_mirror = file.names_mirror();
        let ResolvedUrl { key, sources } = file.resolved;
        let connection = recorder.client().connection.for_request(&parts.headers);
        let client = Some(run.map_or(connection, |run| connection.in_run(run.id)));
        let stated_digest = parts.extensions.get().cloned();
        let method = parts.method;
        let headers = parts.headers;
        let request = ClientRequest {
            method,
            url,
            key,
            sources,
            names_mirror,
            headers,
            line,
            client,
            stated_digest,
            stated_mirror: None,
            needs_new_confirmation: false,
            requester,
        };
        recorder.mirror_list_host = request.mirror_list_host();
        recorder.cache_key = Some(request.key.clone());
        Ok((request, body))
    }
}

fn requested_url(uri: &Uri, headers: &HeaderMap) -> RequestedUrl {
    if uri.authority().is_some() {
        return RequestedUrl::ThroughProxy;
    }
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    RequestedUrl::from_host_and_path(host.unwrap_or_default(), uri.path_and_query().map_or("", |path| path.as_str()))
}

/// Recognises the request with which auto-apt-proxy looks for apt-cacher-ng. It accepts a proxy whose root page is
/// `406 Usage Information`. Nothing else requests that page with apt's downloader.
fn is_auto_apt_proxy_probe(path: &str, headers: &HeaderMap) -> bool {
    path == "/" && headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Debian APT-HTTP/"))
}

/// Converts one of the node's own pages into a `ProxyResponse`.
fn into_proxy_response(page: Response<Bytes>) -> ProxyResponse {
    let (parts, body) = page.into_parts();
    let content = ResponseContent::Text(body);
    ProxyResponse { status: parts.status, headers: parts.headers, content, outcome: Outcome::Own, from: None }
}

/// Redirects to the same page at the node's own address. This defeats DNS rebinding, because the browser treats that
/// address as a different origin.
fn redirect_to_own_address(path: &str, address: Option<String>) -> Result<ProxyResponse, Fault> {
    let wrong_host_fault =
        || Fault::bad_request("this page is available only at the node's address, `name` or `public_address`");
    let location = format!("http://{}{path}", address.ok_or_else(wrong_host_fault)?);
    let header = HeaderValue::from_bytes(location.as_bytes()).map_err(|_| wrong_host_fault())?;
    let text = format!("This page is available only at the node's address, `name` or `public_address`: {location}\n");
    let mut response = ProxyResponse::text(StatusCode::TEMPORARY_REDIRECT, text, Outcome::Own);
    response.headers.insert(LOCATION, header);
    Ok(response)
}

/// Rejects any transfer coding other than a single `chunked`, which parsers could interpret differently (RFC 9112,
/// section 6.1).
fn check_transfer_encoding(headers: &HeaderMap) -> Result<(), Fault> {
    let codings: Vec<_> = headers.get_all(TRANSFER_ENCODING).iter().collect();
    match codings.as_slice() {
        [] => Ok(()),
        [one] if one.as_bytes().eq_ignore_ascii_case(b"chunked") => Ok(()),
        _ => Err(Fault::bad_request("unsupported transfer coding: only a single `chunked` is supported")),
    }
}
