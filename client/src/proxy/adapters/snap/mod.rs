//! Relays the Snap Store's API under `/snap/STORE-HOST/`, and serves public snaps from a node.
//!
//! snapd learns the URL, size and digest of each download from the response to `/v2/snaps/refresh`. In that response,
//! the URLs of public files are replaced with `/snap/STORE-HOST/-/file/SHA3-384/SIZE/PATH`. The path describes the file
//! completely, because snapd saves it and may request it days later. Nodes ignore `SNAPPY_STORE_NO_CDN`.

mod refresh;

use std::sync::Arc;

use http::header::{ACCEPT_ENCODING, HOST, LOCATION};
use http::uri::Authority;
use http::{Method, StatusCode};
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::redirect::{is_same_origin, parse_location};
use imirror_common::url::Url;

use super::{EcosystemAdapter, ListenerRole, is_resume_request, path_and_query};
use crate::proxy::deliver::{VerifiableContent, deliver_verified};
use crate::proxy::failure::Failure;
use crate::proxy::relay::{relay_request_to_origin, rewritten_origin_response, stream_origin_response};
use crate::proxy::response::{self, Response};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| request.uri().path().starts_with(API_PREFIX),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

const API_PREFIX: &str = "/snap/";
const FILE_PREFIX: &str = "/-/file/";
const REFRESH_PATH: &str = "/v2/snaps/refresh";

/// The request header that selects a brand store. Only the brand's devices can download its snaps, even those that are
/// not marked as private.
const BRAND_STORE_HEADER: &str = "snap-device-store";

/// The credentials that snapd can drop when it follows a redirect: the user's, and the device's for a download.
const HEADERS_LOST_IN_REDIRECT: [&str; 2] = ["authorization", "x-device-authorization"];

/// A larger response to a refresh is forwarded unchanged.
const REFRESH_RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A snap, delta or component that anybody can download from the store.
struct PublicFile {
    digest: Digest,
    size: u64,
    url: Url,
}

impl PublicFile {
    /// Returns the file's path on the local proxy, after `/snap/STORE-HOST`.
    fn path_on_proxy(&self) -> String {
        format!("{FILE_PREFIX}{}/{}{}", self.digest.hex(), self.size, self.url.path())
    }

    /// Parses a URL that consists of the store's host and [`Self::path_on_proxy`].
    fn from_requested_url(requested: &Url) -> Option<Self> {
        let (digest, rest) = requested.path().strip_prefix(FILE_PREFIX)?.split_once('/')?;
        let (size, path) = rest.split_at(rest.find('/')?);
        let url = requested.with_path_and_query(path).ok()?;
        Some(Self { digest: Digest::from_hex(Algorithm::Sha3_384, digest)?, size: size.parse().ok()?, url })
    }
}

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let url = Url::parse(&path_and_query(&request).replacen(API_PREFIX, "https://", 1));
    let local_host = request.headers().get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let (Ok(mut url), Some(local_host)) = (url, local_host) else { return response::empty(StatusCode::BAD_REQUEST) };
    if let Some(file) = PublicFile::from_requested_url(&url) {
        url = file.url.clone();
        match deliver_file(&proxy, &request, file).await {
            Ok(response) => return response,
            // The store may need snapd's credentials after all, so the request is relayed below. Even a request
            // to resume can be relayed, because snapd verifies the whole file and starts again after a mismatch.
            Err(failure) => failure.log(&url, "Relaying snapd's own request for"),
        }
    }
    let local_base = format!("http://{local_host}{API_PREFIX}{}", url.authority());
    let has_credentials = HEADERS_LOST_IN_REDIRECT.iter().any(|name| request.headers().contains_key(*name));
    match relay_to_store(&proxy, request, &url, &local_base).await {
        Ok(response) => response,
        // Without the credentials, the store would deny that a private snap exists. snapd retries after a 502.
        Err(failure) if has_credentials => failure.into_response(&url, StatusCode::BAD_GATEWAY),
        // snapd is set up only if it has no proxy of its own, so it would follow a redirect with a direct connection.
        Err(failure) if proxy.http.requires_proxy(&url) => failure.into_response(&url, StatusCode::BAD_GATEWAY),
        // snapd repeats a failed automatic refresh early only if it has seen for itself that the network is down.
        Err(failure) => failure.into_redirect(&url),
    }
}

/// Serves the whole file. Declines a request to resume if there is no node, because the store can send just the rest.
async fn deliver_file(proxy: &Arc<Proxy>, request: &Request, file: PublicFile) -> Result<Response, Failure> {
    if is_resume_request(request) {
        proxy.node_for_download(&file.url).await?;
    }
    let content = VerifiableContent::requested_by_digest(file.digest, file.url);
    deliver_verified(proxy, request, VerifiableContent { length: Some(file.size), ..content }).await
}

/// Relays `request` to the store's `url`. `local_base` is the store's URL on the local proxy, without a final slash.
async fn relay_to_store(proxy: &Proxy, mut request: Request, url: &Url, local_base: &str) -> Result<Response, Failure> {
    let lists_public_files = request.method() == Method::POST
        && url.path() == REFRESH_PATH
        && !request.headers().contains_key(BRAND_STORE_HEADER);
    if lists_public_files {
        request.headers_mut().remove(ACCEPT_ENCODING);
    }
    let mut upstream = relay_request_to_origin(proxy, request, url).await?;
    // A redirect within the store must stay on the local proxy, so that snapd keeps its credentials.
    if let Some(location) = upstream.headers.get_mut(LOCATION)
        && let Some(target) = parse_location(url, location.as_bytes()).filter(|target| is_same_origin(url, target))
        && let Ok(local_target) = format!("{local_base}{}", target.path_and_query()).parse()
    {
        *location = local_target;
    }
    if lists_public_files
        && upstream.status == StatusCode::OK
        && let Some(body) = upstream.body.peek_to_end(REFRESH_RESPONSE_BYTES_MAX, &proxy.memory).await?
        && let Some(rewritten) = refresh::rewrite_download_urls(&body, url, local_base)
        && let Ok(rewritten) = proxy.memory.reserve_for_buffer(rewritten.into_bytes())
    {
        return Ok(rewritten_origin_response(upstream.headers, rewritten));
    }
    Ok(stream_origin_response(upstream))
}
