//! The endpoints with which the setup script and administrators test the local proxy.
//!
//! `/-/health` returns the local proxy's name and version. `/-/check/PATH` reports whether the chosen node serves
//! `/PATH`, without forwarding the content, and `/-/check/hosts/HOST` whether it confirms the entry in `/etc/hosts`.
//! `/-/check/registries/HOST,…` lists the registries at which this machine cannot resolve an image's tag, and
//! `/-/check/refused/HOST,…` the hosts whose files the node refuses to serve.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::by_digest::DigestRequest;
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::privacy::is_private_url;
use imirror_common::registry::token_host_of_registry;
use imirror_common::url::Url;
use tokio::time::Instant;

use super::{EcosystemAdapter, ListenerRole, is_get_or_head, origin_url_from_path, path_and_query};
use crate::proxy::deadline::DEADLINE;
use crate::proxy::deliver::{forwardable_request_headers, request_from_node};
use crate::proxy::failure::Failure;
use crate::proxy::response::{self, CONTENT_SOURCE_HEADER, ERROR_HEADER, Response, sanitised_header_value};
use crate::proxy::{Proxy, Request};

const CHECKED_HOSTS_MAX: usize = 32;
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
const ONLY_IF_CACHED: HeaderValue = HeaderValue::from_static("only-if-cached");

/// The path with which any host is tested. It must look like a package, because `[clients] repositories_only` refuses
/// other paths. It is in pip's directory, because a named repository may permit only that part of its host.
const SAMPLE_PACKAGE_PATH: &str = "/packages/00/00/00/sample-1.0-py3-none-any.whl";

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| {
        let path = request.uri().path();
        is_get_or_head(request) && (path == "/-/health" || path.starts_with("/-/check/"))
    },
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let Some(path) = path_and_query(&request).strip_prefix("/-/check") else {
        let text = concat!("imirror local proxy ", env!("CARGO_PKG_VERSION"), "\n");
        return response::ok_with_body(HeaderValue::from_static("text/plain"), text.into());
    };
    if let Some(registries) = path.strip_prefix("/registries/") {
        let lines = registries.split(',').take(CHECKED_HOSTS_MAX).flat_map(|registry| {
            let proxy = &proxy;
            let hosts = [registry].into_iter().chain(token_host_of_registry(registry));
            hosts.map(move |host| async move { is_cut_off(proxy, host).await.then(|| format!("{registry} {host}\n")) })
        });
        let text: String = join_all(lines.collect::<Vec<_>>()).await.into_iter().flatten().collect();
        return response::ok_with_body(HeaderValue::from_static("text/plain"), text.into());
    }
    if let Some(hosts) = path.strip_prefix("/refused/") {
        let lines = hosts.split(',').take(CHECKED_HOSTS_MAX).map(|host| {
            let proxy = &proxy;
            async move { is_refused(proxy, host).await.then(|| format!("{host}\n")) }
        });
        let text: String = join_all(lines.collect::<Vec<_>>()).await.into_iter().flatten().collect();
        return response::ok_with_body(HeaderValue::from_static("text/plain"), text.into());
    }
    let result = check_node_serves_path(&proxy, path, forwardable_request_headers(request.headers())).await;
    let (status, header, text) = match result {
        Ok(source) => (StatusCode::OK, CONTENT_SOURCE_HEADER, source),
        Err(failure) => (StatusCode::BAD_GATEWAY, ERROR_HEADER, failure.to_string()),
    };
    let mut response = response::empty(status);
    response.headers_mut().insert(header, sanitised_header_value(&text));
    response
}

/// Returns whether the node refuses a tunnel to `host`, and this machine has no route of its own either. The node is
/// asked first, so that the setup of an unrestricted site contacts no registry.
async fn is_cut_off(proxy: &Proxy, host: &str) -> bool {
    let Ok(url) = Url::from_parts(true, host, "/v2/") else { return false };
    let tunnel = request_from_node(proxy, None, &format!("/-/tunnels/{}", url.host()), HeaderMap::new()).await;
    if !tunnel.is_err_and(|failure| failure.status() == Some(StatusCode::FORBIDDEN)) {
        return false;
    }
    let direct = proxy.http.send_to_origin(Method::HEAD, &url, HeaderMap::new(), None);
    !matches!(tokio::time::timeout(REGISTRY_TIMEOUT, direct).await, Ok(Ok(_)))
}

/// Returns whether the node's access rules forbid files from `host`. The node does not contact that host.
async fn is_refused(proxy: &Proxy, host: &str) -> bool {
    let Ok(url) = Url::from_parts(true, host, SAMPLE_PACKAGE_PATH) else { return false };
    let Some(digest) = Digest::new(Algorithm::Sha256, &[0; 32]) else { return false };
    let path = DigestRequest { digest, url }.request_path_on_node();
    let headers = HeaderMap::from_iter([(CACHE_CONTROL, ONLY_IF_CACHED)]);
    let result = request_from_node(proxy, None, &path, headers).await;
    result.is_err_and(|failure| failure.status() == Some(StatusCode::FORBIDDEN))
}

/// Requests `path` from a node, to test whether that content can be cached. Returns `node` or `node HOST:PORT`, for the
/// `imirror-source` response header.
async fn check_node_serves_path(proxy: &Proxy, path: &str, mut headers: HeaderMap) -> Result<String, Failure> {
    if let Some(host) = path.strip_prefix("/hosts/") {
        let node = proxy.nodes.node_for_origin(None).await.map_err(Failure::declined)?;
        proxy.check_node_resolves_alike(&node, host, Instant::now() + DEADLINE).await?;
        return Ok(format!("node {}", node.address()));
    }
    let is_by_digest = path.strip_prefix("/by-digest").is_some_and(|rest| DigestRequest::parse(rest).is_ok());
    if is_by_digest {
        headers.insert(CACHE_CONTROL, ONLY_IF_CACHED);
    } else if path != "/v2/" && origin_url_from_path(path).is_none_or(|url| is_private_url(url.as_str())) {
        return Err(Failure::declined("this URL is invalid or may contain a secret, so it is never sent to a node"));
    }
    let health = request_from_node(proxy, None, "/-/health", HeaderMap::new()).await;
    if health.is_err_and(|failure| failure.status() == Some(StatusCode::SERVICE_UNAVAILABLE)) {
        return Err(Failure::declined("the node cannot write to its cache; run `sudo imirror doctor` there"));
    }
    match request_from_node(proxy, None, path, headers).await {
        Ok((node, _)) => Ok(format!("node {}", node.address())),
        Err(failure) if !is_by_digest => Err(failure),
        Err(failure) => match failure.status() {
            // A 504 to `only-if-cached` shows that the node supports requests by digest, and merely has not cached this
            // content.
            Some(StatusCode::GATEWAY_TIMEOUT) => Ok("node".to_owned()),
            Some(StatusCode::BAD_REQUEST) => {
                Err(Failure::declined("the node is too old to cache this content; upgrade imirror on the node"))
            }
            _ => Err(failure),
        },
    }
}
