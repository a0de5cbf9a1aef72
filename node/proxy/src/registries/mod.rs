//! A pull-through mirror for all container registries, under `/v2/`. Manifests and blobs are identified by digest, so
//! each is one object regardless of its repository, and [`Proxy`] caches it like a package. Only tags are resolved
//! upstream on every request (`tags.rs`).
//!
//! A failure is reported as 404, with the reason as text. Clients then fall back to the registry itself, with their own
//! credentials. Some clients do not fall back after any other status, and none falls back after an interrupted
//! response. The exception is a 429 for a blob, which is passed through: podman falls back only for the first manifest
//! of a pull, but retries after a 429.

mod lists;
mod manifest;
mod tags;

use std::cmp::Ordering;
use std::sync::Arc;

use http::header::{ALLOW, CONTENT_TYPE, HeaderName, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_common::registry::CONTENT_DIGEST_HEADER;

pub use imirror_common::registry::RegistryRequest;

use imirror_cluster::site::Site;
use imirror_content::family::{RegistryPath, ResourceKind};
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::outcome::Outcome;
use imirror_content::{Digest, Url};
use imirror_fetch::{FetchComponents, FetchPlanner, NodeHandles, PeerFetcher};
use imirror_store::Store;
use imirror_upstream::{HostHealth, UpstreamClient, registry_key};

use crate::{ClientRequest, Proxy, ProxyResponse, ResponseContent};

/// Serves the manifests, blobs and lists of container registries.
pub struct RegistryCache {
    proxy: Proxy,
    store: Store,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    site: Site,
    hops: Arc<NodeHeaderIdentity>,
    planner: Arc<FetchPlanner>,
    peers: Arc<PeerFetcher>,
}

impl RegistryCache {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, proxy: Proxy) -> Arc<Self> {
        Arc::new(Self {
            proxy,
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            site: node.site.clone(),
            hops: node.hops.clone(),
            planner: fetch.planner.clone(),
            peers: fetch.peers.clone(),
        })
    }

    /// Handles a registry request for a manifest, a blob, or a list of tags or referrers.
    pub async fn handle_registry_request(&self, request: ClientRequest) -> ProxyResponse {
        if request.method != Method::GET && request.method != Method::HEAD {
            let mut response = error_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "UNSUPPORTED",
                "this registry mirror only supports pulling images",
            );
            response.headers.insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        let url = request.url.clone();
        let registry_path = RegistryPath::parse(url.path());
        let kind = registry_path.map_or(ResourceKind::List, |registry_path| registry_path.kind);
        let digest = registry_path.and_then(|it| it.digest());
        if kind == ResourceKind::Manifest {
            self.sync_backoff_with_peers(&url);
        }
        let result = match (kind, &digest) {
            (ResourceKind::Manifest, Some(digest)) => {
                manifest::serve_manifest_by_digest(&self.proxy, &request, digest).await
            }
            (ResourceKind::Manifest, None) => tags::serve_manifest_by_tag(self, &request).await,
            (ResourceKind::Blob, _) => Ok(self.proxy.handle(request, None).await),
            (ResourceKind::List, _) => lists::serve_tag_or_referrer_list(&self.proxy, &request).await,
        };
        let mut response = result.unwrap_or_else(|fault| self.proxy.responder.error_response(&fault, &url));
        if is_forwardable_status(response.status) {
            response.headers.extend(digest.and_then(|digest| digest_header(&digest)));
            return response;
        }
        self.sync_backoff_with_peers(&url);
        if kind == ResourceKind::Blob && response.status == StatusCode::TOO_MANY_REQUESTS {
            return rate_limited_response(&url, &response);
        }
        failure_as_not_found(&url, response)
    }

    /// Exchanges with the other nodes how long manifest requests to this registry are paused after a 429; the longer pause
    /// wins. All nodes share one public IP address, and therefore one rate limit.
    fn sync_backoff_with_peers(&self, url: &Url) {
        let site = &self.site;
        let registry = registry_key(url);
        let local_pause = self.host_health.remaining_rate_limit_pause(url);
        let site_pause = site.remaining_upstream_backoff(&registry);
        match local_pause.cmp(&site_pause) {
            Ordering::Less => self.host_health.pause_manifest_requests(url, site_pause),
            Ordering::Greater => site.back_off_from_upstream(&registry, local_pause),
            Ordering::Equal => {}
        }
    }
}

/// Returns the response to the API version check, `GET /v2/`.
pub fn api_version_check_response() -> ProxyResponse {
    let mut response = ProxyResponse::text(StatusCode::OK, "{}", Outcome::Own);
    response.headers = HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (HeaderName::from_static("docker-distribution-api-version"), HeaderValue::from_static("registry/2.0")),
    ]);
    response
}

/// Builds a 429 response for the client from a registry's 429, keeping its `Retry-After` header.
fn rate_limited_response(url: &Url, response: &ProxyResponse) -> ProxyResponse {
    let mut limited =
        error_response(response.status, "TOOMANYREQUESTS", &format!("{} responded with 429", url.authority()));
    limited.headers.extend(response.headers.get(RETRY_AFTER).map(|time| (RETRY_AFTER, time.clone())));
    limited
}

/// Returns whether the status is a success, or results from the client's own conditions or ranges.
fn is_forwardable_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 206 | 304 | 412 | 416)
}

fn digest_header(digest: &Digest) -> Option<(HeaderName, HeaderValue)> {
    Some((CONTENT_DIGEST_HEADER, HeaderValue::try_from(digest.to_string()).ok()?))
}

fn failure_as_not_found(url: &Url, response: ProxyResponse) -> ProxyResponse {
    let reason = match (response.status.as_u16(), &response.content) {
        // Forward the registry's own 404 unchanged.
        (404, _) => return response,
        (300..=399, _) => {
            format!("{} redirects to a server that the node cannot use (see `[upstream] allow`)", url.authority())
        }
        (401 | 403, _) => format!("{} requires an account for this request", url.authority()),
        (_, ResponseContent::Text(text)) => {
            String::from_utf8_lossy(text).split_whitespace().collect::<Vec<_>>().join(" ")
        }
        (status, _) => format!("{} responded with {status}", url.authority()),
    };
    error_response(StatusCode::NOT_FOUND, "NAME_UNKNOWN", &reason)
}

/// Builds an error response in the JSON format that registries use.
fn error_response(status: StatusCode, code: &str, message: &str) -> ProxyResponse {
    let text = serde_json::json!({"errors": [{"code": code, "message": message}]}).to_string();
    let mut response = ProxyResponse::text(status, text, Outcome::Pass);
    response.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
