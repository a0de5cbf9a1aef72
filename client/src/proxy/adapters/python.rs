//! Serves Python package indexes to pip and uv. Index pages are fetched from the origin and never from a node, because
//! they are the trusted source of the digests. Their links are rewritten to point at the local proxy, which gets each
//! file from a node and verifies its digest.
//!
//! pip and uv cannot fall back to another server. If the local proxy cannot serve a request, it redirects the tool to
//! the origin.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use imirror_common::digest::Digest;
use imirror_common::index_page::{
    INDEX_PAGE_BYTES_MAX, LinkDestination, LinkFragments, LinkedFile, decompress_page, rewrite_links,
};
use imirror_common::layout::digest_in_pypi_path;
use imirror_common::url::{KeyHash, Url};

use super::{
    EcosystemAdapter, ListenerRole, deliver_or_redirect_to_origin, is_get_or_head, origin_url_from_path,
    path_and_query, split_directories_and_file, url_length_without_last_segments,
};
use crate::proxy::deliver::{VerifiableContent, forwardable_request_headers};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::http_client::with_timeout;
use crate::proxy::page_cache::{IndexPage, PageHeaders};
use crate::proxy::response::{self, Response, sanitised_header_value};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| is_get_or_head(request) && request.uri().path().starts_with("/HTTPS///"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

/// Timeout for downloading a whole index page.
const INDEX_PAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The suffix of the file next to a wheel from which installers read its dependencies.
const WHEEL_METADATA_SUFFIX: &str = ".metadata";

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let Some(url) = origin_url_from_path(path_and_query(&request)) else {
        return response::empty(StatusCode::BAD_REQUEST);
    };
    if !url.path().ends_with('/') {
        return serve_package_file(&proxy, &request, &url).await;
    }
    serve_index_page(&proxy, &request, &url).await.unwrap_or_else(|failure| match failure.kind {
        FailureKind::Interrupted | FailureKind::InvalidContent => failure.into_response(&url, StatusCode::BAD_GATEWAY),
        _ if failure.status() == Some(StatusCode::NOT_FOUND) => response::empty(StatusCode::NOT_FOUND),
        _ => failure.into_redirect(&url),
    })
}

async fn serve_package_file(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Response {
    // With a lock file, pip or uv requests a wheel without first loading the index page that lists its digest. So first
    // try the digest that PyPI encodes in the directories of the wheel's URL.
    let digest = digest_from_url_path(url).or_else(|| proxy.digests.get(url));
    let digest = digest.ok_or_else(|| Failure::declined("no index page has listed a digest to verify this file with"));
    let has_digest_directories = digest_in_pypi_path(&split_directories_and_file(url).0).is_some();
    let repository_length = url_length_without_last_segments(url, if has_digest_directories { 4 } else { 1 });
    let content = digest.map(|digest| VerifiableContent::requested_by_url(digest, url, repository_length));
    let mut response = deliver_or_redirect_to_origin(proxy, request, url, content).await;
    // A URL that contains a digest always has the same content, so pip and uv can keep the file in their own caches.
    if has_digest_directories && response.status() == StatusCode::OK {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public, max-age=31536000, immutable"));
    }
    response
}

fn digest_from_url_path(url: &Url) -> Option<Digest> {
    let (directories, name) = split_directories_and_file(url);
    let is_companion = [WHEEL_METADATA_SUFFIX, ".asc"].iter().any(|suffix| name.ends_with(suffix));
    if is_companion {
        return None;
    }
    digest_in_pypi_path(&directories)
}

async fn serve_index_page(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Result<Response, Failure> {
    let fetch = fetch_index_page(proxy, url, forwardable_request_headers(request.headers()));
    let IndexPage { headers, body } = with_timeout(INDEX_PAGE_TIMEOUT, FailureKind::Interrupted, url, fetch).await?;
    let base = Url::parse(&headers.url).map_err(invalid_content_failure)?;
    let permit = proxy.parse_permits.clone().acquire_owned().await;
    let task_proxy = proxy.clone();
    let is_gzip = headers.is_gzip;
    let rewrite = move || {
        let _permit = permit;
        let text = if is_gzip { Bytes::from(decompress_page(&body).map_err(invalid_content_failure)?) } else { body };
        let page = rewrite_links(&text, &base, LinkFragments::WithDigest, |file| {
            route_link_and_record_digests(&task_proxy, &file)
        })
        .map_err(invalid_content_failure)?;
        drop(text);
        task_proxy.memory.reserve_for_buffer(page)
    };
    let page = tokio::task::spawn_blocking(rewrite).await.map_err(invalid_content_failure)??;
    let mut response =
        response::ok_with_body(sanitised_header_value(headers.content_type.as_deref().unwrap_or("text/html")), page);
    // Sandbox the page, so that a browser cannot run an index server's scripts with access to the local proxy.
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response.headers_mut().extend(headers.cache_control.map(|value| (CACHE_CONTROL, sanitised_header_value(&value))));
    Ok(response)
}

/// Returns the current index page, compressed if the package index supports gzip. A cached page is revalidated first.
async fn fetch_index_page(proxy: &Arc<Proxy>, url: &Url, mut headers: HeaderMap) -> Result<IndexPage, Failure> {
    let formats: Vec<_> = headers.get_all(ACCEPT).iter().collect();
    let key = KeyHash::of(format!("{url} {formats:?}").as_bytes());
    let cached = proxy.pages.load(key, &proxy.memory).await;
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    let etag = cached.as_ref().and_then(|page| page.headers.etag.as_deref());
    headers.extend(etag.map(|etag| (IF_NONE_MATCH, sanitised_header_value(etag))));
    let response = proxy.http.fetch_following_redirects(Method::GET, url, headers).await?;
    if let Some(mut page) = cached
        && response.status == StatusCode::NOT_MODIFIED
    {
        page.headers.url = response.url.to_string();
        return Ok(page);
    }
    let response = response.require_status(StatusCode::OK).await?;
    let header_value = |name: HeaderName| response.headers.get(name)?.to_str().ok().map(str::to_owned);
    let headers = PageHeaders {
        url: response.url.to_string(),
        etag: header_value(ETAG),
        content_type: header_value(CONTENT_TYPE),
        cache_control: header_value(CACHE_CONTROL),
        is_gzip: header_value(CONTENT_ENCODING).is_some_and(|coding| !coding.eq_ignore_ascii_case("identity")),
    };
    let page = IndexPage { headers, body: response.body.read_to_end(INDEX_PAGE_BYTES_MAX, &proxy.memory).await? };
    let forbids_caching = page.headers.cache_control.as_ref().is_some_and(|value| value.contains("no-store"));
    if page.headers.etag.is_some() && !forbids_caching {
        let proxy = proxy.clone();
        let page = page.clone();
        // Wait until the page is written to the page cache, so that it is cached before pip or uv exits. For most pages
        // the write takes less than a millisecond.
        let _ = tokio::task::spawn_blocking(move || proxy.pages.store(key, &page)).await;
    }
    Ok(page)
}

/// Decides whether a link on a Python index page is rewritten to point at the local proxy, which requires that the page
/// lists the linked file's digest. Remembers the digests of the file and of its metadata, to verify them when they are
/// requested.
fn route_link_and_record_digests(proxy: &Proxy, file: &LinkedFile) -> LinkDestination {
    if file.digest.is_none() || !file.url.is_https() || file.url.query().is_some() {
        return LinkDestination::Direct;
    }
    if digest_from_url_path(&file.url).is_none() {
        proxy.digests.record(&file.url, file.digest.as_ref());
    }
    if let Ok(metadata) = Url::parse(&format!("{}{WHEEL_METADATA_SUFFIX}", file.url)) {
        proxy.digests.record(&metadata, file.metadata_digest.as_ref());
    }
    LinkDestination::Cache
}

fn invalid_content_failure(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureKind::InvalidContent, error.to_string())
}
