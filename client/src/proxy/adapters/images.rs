//! Container images, for podman, containerd and Docker. The registry resolves tags; manifests and layers are delivered
//! by digest.
//!
//! A failure is reported as 404, after which the tools contact the registry themselves, with their own credentials.

use std::sync::Arc;

use http::header::{ACCEPT, RANGE, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode};
use imirror_common::digest::Digest;
use imirror_common::registry::{
    CONTENT_DIGEST, MANIFEST_MEDIA_TYPES, RegistryPath, RegistryRequest, ResourceKind, manifest_media_type,
    path_on_node,
};
use imirror_common::url::Url;

use super::{Adapter, Port, is_download, path_and_query};
use crate::proxy::deliver::{Content, deliver, fetch_verified, forwarded_headers, is_deliverable};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::relay::pass_through;
use crate::proxy::response::{self, Response, SOURCE, header_text};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: Adapter = Adapter {
    port: Port::Main,
    claims: |request| is_download(request) && request.uri().path().starts_with("/v2/"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let url = match RegistryRequest::parse(path_and_query(&request)) {
        Some(RegistryRequest::Content(url)) => url,
        Some(RegistryRequest::VersionCheck) if proxy.nodes.get(None).await.is_ok() => {
            return response::document(HeaderValue::from_static("application/json"), "{}".into());
        }
        _ => return response::empty(StatusCode::NOT_FOUND),
    };
    let result = match RegistryPath::parse(url.path()).map(|path| (path.kind, path.digest())) {
        Some((ResourceKind::Blob, Some(digest))) => return blob(&proxy, &request, &url, digest).await,
        Some((ResourceKind::Manifest, Some(digest))) => manifest(&proxy, &request, &url, digest).await,
        Some((ResourceKind::Manifest, None)) => tagged_manifest(&proxy, &request, &url).await,
        _ => Err(Failure::declined("only manifests and blobs are cached")),
    };
    result.unwrap_or_else(|failure| failure.into_response(&url, StatusCode::NOT_FOUND))
}

/// Resolves a tag with HEAD, which Docker Hub does not count as a pull, and serves that manifest.
async fn tagged_manifest(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Result<Response, Failure> {
    // Decline if no node is available, because podman stays with the mirror that served the first manifest.
    proxy.nodes.get(Some(url)).await.map_err(Failure::declined)?;
    let mut headers = forwarded_headers(request.headers());
    headers.entry(ACCEPT).or_insert(HeaderValue::from_static(MANIFEST_MEDIA_TYPES));
    let response = proxy.fetch_anonymously(Method::HEAD, url, headers).await?.require(StatusCode::OK).await?;
    let resolve = || {
        let digest = response.headers.get(CONTENT_DIGEST)?.to_str().ok()?;
        let url = url.with_path_and_query(&format!("{}/{digest}", url.path().rsplit_once('/')?.0)).ok()?;
        Some((Digest::parse(digest).filter(|digest| digest.content_key().is_some())?, url))
    };
    let (digest, url) = resolve().ok_or_else(|| invalid("the registry does not state the digest of the tag"))?;
    manifest(proxy, request, &url, digest).await
}

async fn manifest(proxy: &Arc<Proxy>, request: &Request, url: &Url, digest: Digest) -> Result<Response, Failure> {
    let digest_header = header_text(&digest.to_string());
    let (bytes, source) = fetch_verified(proxy, request, content(url, digest), RegistryPath::MANIFEST_MAX).await?;
    // The digest does not cover a node's headers, so the media type is taken from the manifest itself.
    let media_type = manifest_media_type(&bytes).ok_or_else(|| invalid("the manifest has an unknown format"))?;
    let mut response = response::document(media_type, bytes);
    response.headers_mut().extend([(CONTENT_DIGEST, digest_header), (SOURCE, source)]);
    Ok(response)
}

async fn blob(proxy: &Arc<Proxy>, request: &Request, url: &Url, digest: Digest) -> Response {
    let digest_header = header_text(&digest.to_string());
    let result = match is_deliverable(request) {
        true => deliver(proxy, request, content(url, digest)).await,
        false => part_of_blob(proxy, request, url).await,
    };
    let failure = match result {
        Ok(mut response) => {
            response.headers_mut().insert(CONTENT_DIGEST, digest_header);
            return response;
        }
        Err(failure) => failure,
    };
    // podman gives up after a 404 for a layer, but retries after a 429.
    let FailureKind::Status { status: StatusCode::TOO_MANY_REQUESTS, retry_after } = failure.kind.clone() else {
        return failure.into_response(url, StatusCode::NOT_FOUND);
    };
    let mut response = failure.into_response(url, StatusCode::TOO_MANY_REQUESTS);
    response.headers_mut().extend(retry_after.map(|time| (RETRY_AFTER, time)));
    response
}

/// Serves a HEAD request or a closed range from the registry. A redirect would fail, because the tool has no token.
async fn part_of_blob(proxy: &Proxy, request: &Request, url: &Url) -> Result<Response, Failure> {
    let mut headers = forwarded_headers(request.headers());
    headers.extend(request.headers().get(RANGE).map(|range| (RANGE, range.clone())));
    let response = proxy.fetch_anonymously(request.method().clone(), url, headers).await?;
    let expected = if response.status == StatusCode::PARTIAL_CONTENT { response.status } else { StatusCode::OK };
    Ok(pass_through(response.require(expected).await?))
}

fn content(url: &Url, digest: Digest) -> Content {
    // Registries take credentials only in headers, so an image's name is not examined for tokens.
    Content {
        digest,
        url: url.clone(),
        node_path: path_on_node(url).unwrap_or_default(),
        repository_length: 0,
        length: None,
    }
}

fn invalid(message: &str) -> Failure {
    Failure::new(FailureKind::InvalidContent, message)
}
