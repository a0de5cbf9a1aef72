//! Serves container images to podman, containerd and Docker. Tags are resolved at the registry. Manifests and layers
//! are then requested from a node and verified against their digests.
//!
//! A failure is reported as 404, after which the tools contact the registry themselves, with their own credentials.
//! podman does so only for an image's first manifest, so a registry's temporary error for content that is requested by
//! digest is forwarded instead.

mod served;
mod signatures;

use std::sync::Arc;

use http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode};
use imirror_common::digest::Digest;
use imirror_common::registry::{
    CONTENT_DIGEST_HEADER, MANIFEST_ACCEPT_HEADER, RegistryPath, RegistryRequest, ResourceKind, manifest_media_type,
    registry_path_on_node,
};
use imirror_common::url::Url;
use tokio::time::Instant;

pub(in crate::proxy) use self::served::ServedImages;
pub(super) use self::signatures::LOOKASIDE_ADAPTER;
use super::{EcosystemAdapter, ListenerRole, is_get_or_head, path_and_query};
use crate::proxy::deliver::{
    VerifiableContent, deliver_verified, fetch_verified_into_memory, forwardable_request_headers,
};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::response::{self, CONTENT_SOURCE_HEADER, Response, full_body, sanitised_header_value};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| is_get_or_head(request) && request.uri().path().starts_with("/v2/"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

/// The body of a forwarded 429, in the format of a registry's errors. Only with such a body does podman start a new
/// attempt after it has used up its retries for one request.
const RATE_LIMIT_ERROR_BODY: &str =
    r#"{"errors": [{"code": "TOOMANYREQUESTS", "message": "the registry is limiting anonymous requests"}]}"#;

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let url = match RegistryRequest::parse(path_and_query(&request)) {
        Some(RegistryRequest::Content(url)) => url,
        Some(RegistryRequest::VersionCheck) if proxy.nodes.node_for_origin(None).await.is_ok() => {
            return response::ok_with_body(HeaderValue::from_static("application/json"), "{}".into());
        }
        _ => return response::empty(StatusCode::NOT_FOUND),
    };
    let result = match RegistryPath::parse(url.path()).map(|path| (path.kind, path.digest())) {
        Some((ResourceKind::Blob, Some(digest))) => return serve_blob(&proxy, &request, &url, digest).await,
        Some((ResourceKind::Manifest, Some(digest))) => {
            match serve_manifest_by_digest(&proxy, &request, &url, digest).await {
                // A 429 is not forwarded for an image's first manifest, because podman would retry for 30 seconds
                // before it contacts the registry with its own credentials, which have their own quota.
                Err(failure)
                    if failure.status() != Some(StatusCode::TOO_MANY_REQUESTS)
                        || proxy.images.record_rate_limit(&url, Instant::now()) =>
                {
                    return retryable_error_or_not_found(failure, &url);
                }
                result => result,
            }
        }
        Some((ResourceKind::Manifest, None)) if signatures::is_attachment(&url) => {
            return signatures::relay_attachment(&proxy, &request, &url).await;
        }
        Some((ResourceKind::Manifest, None)) => serve_manifest_by_tag(&proxy, &request, &url).await,
        _ => Err(Failure::declined("only image manifests and blobs are cached")),
    };
    result.unwrap_or_else(|failure| failure.into_response(&url, StatusCode::NOT_FOUND))
}

/// Resolves a tag with HEAD, which Docker Hub does not count as a pull, and serves that manifest.
async fn serve_manifest_by_tag(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Result<Response, Failure> {
    // Refuse the request if no node is available, so that podman uses the registry directly. podman downloads the whole
    // image from the mirror that served the first manifest.
    proxy.node_for_download(url).await?;
    let mut headers = forwardable_request_headers(request.headers());
    headers.entry(ACCEPT).or_insert(HeaderValue::from_static(MANIFEST_ACCEPT_HEADER));
    let response = proxy.fetch_anonymously(Method::HEAD, url, headers).await?.require_status(StatusCode::OK).await?;
    let resolve = || {
        let digest = response.headers.get(CONTENT_DIGEST_HEADER)?.to_str().ok()?;
        let url = url.with_path_and_query(&format!("{}/{digest}", url.path().rsplit_once('/')?.0)).ok()?;
        Some((Digest::parse(digest).filter(|digest| digest.is_collision_resistant())?, url))
    };
    let (digest, url) =
        resolve().ok_or_else(|| invalid_content_failure("the registry sent no digest for the image tag"))?;
    serve_manifest_by_digest(proxy, request, &url, digest).await
}

async fn serve_manifest_by_digest(
    proxy: &Arc<Proxy>,
    request: &Request,
    url: &Url,
    digest: Digest,
) -> Result<Response, Failure> {
    // Refuse an index whose platform manifests are rate-limited, so that the tool's next attempt goes to the registry
    // with the user's credentials.
    if proxy.images.is_rate_limited(url, Instant::now()) {
        return Err(Failure::declined("the registry is limiting anonymous requests for this image"));
    }
    let digest_header = sanitised_header_value(&digest.to_string());
    let (bytes, source) = fetch_verified_into_memory(
        proxy,
        request,
        verifiable_registry_content(proxy, url, digest),
        RegistryPath::MANIFEST_BYTES_MAX,
    )
    .await?;
    // The digest does not cover a node's headers, so the media type is taken from the manifest itself.
    let media_type = manifest_media_type(&bytes)
        .ok_or_else(|| invalid_content_failure("the image manifest has an unknown format"))?;
    proxy.images.record_manifest(url, &bytes, Instant::now());
    let mut response = response::ok_with_body(media_type, bytes);
    response.headers_mut().extend([(CONTENT_DIGEST_HEADER, digest_header), (CONTENT_SOURCE_HEADER, source)]);
    Ok(response)
}

async fn serve_blob(proxy: &Arc<Proxy>, request: &Request, url: &Url, digest: Digest) -> Response {
    let digest_header = sanitised_header_value(&digest.to_string());
    match deliver_verified(proxy, request, verifiable_registry_content(proxy, url, digest)).await {
        Ok(mut response) => {
            response.headers_mut().insert(CONTENT_DIGEST_HEADER, digest_header);
            response
        }
        Err(failure) => retryable_error_or_not_found(failure, url),
    }
}

/// Forwards a registry's 429, 502, 503 or 504, and reports any other failure as 404. podman gives up after a 404 for a
/// layer or a platform's manifest, but retries after these statuses. containerd and Docker fall back in both cases.
fn retryable_error_or_not_found(failure: Failure, url: &Url) -> Response {
    match failure.kind.clone() {
        FailureKind::Status { status, retry_after } if matches!(status.as_u16(), 429 | 502..=504) => {
            let mut response = failure.into_response(url, status);
            response.headers_mut().extend(retry_after.map(|time| (RETRY_AFTER, time)));
            if status == StatusCode::TOO_MANY_REQUESTS {
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                *response.body_mut() = full_body(RATE_LIMIT_ERROR_BODY.into());
            }
            response
        }
        _ => failure.into_response(url, StatusCode::NOT_FOUND),
    }
}

fn verifiable_registry_content(proxy: &Proxy, url: &Url, digest: Digest) -> VerifiableContent {
    // `repository_length: 0` turns off the check for secret tokens in the URL's path. Registries take credentials only
    // in headers.
    VerifiableContent {
        digest,
        url: url.clone(),
        node_path: registry_path_on_node(url).unwrap_or_default(),
        repository_length: 0,
        length: proxy.images.size_of(url),
        authorization: None,
    }
}

fn invalid_content_failure(message: &str) -> Failure {
    Failure::new(FailureKind::InvalidContent, message)
}
