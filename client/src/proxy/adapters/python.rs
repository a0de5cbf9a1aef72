//! Python indexes, for pip and uv. Index pages come from the index itself, because they are the trusted source of the
//! digests. Their links are rewritten to the proxy, which delivers the files by digest.
//!
//! These tools have no fallback. If the proxy cannot serve a request, it redirects the tool to the origin.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use imirror_common::digest::Digest;
use imirror_common::index_page::{INDEX_PAGE_BYTES_MAX, LinkRoute, LinkedFile, decompress_page, rewrite_links};
use imirror_common::layout::python_file_digest;
use imirror_common::url::{KeyHash, Url};

use super::{
    Adapter, PortRole, is_get_or_head, origin_url, path_and_query, split_path, url_length_without_last_segments,
};
use crate::proxy::deliver::{VerifiableContent, deliver, forwarded_headers};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::http_client::with_timeout;
use crate::proxy::page_cache::{Page, PageHeaders};
use crate::proxy::response::{self, Response, sanitised_header_value};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: Adapter = Adapter {
    port: PortRole::Main,
    claims: |request| is_get_or_head(request) && request.uri().path().starts_with("/HTTPS///"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

/// Timeout for downloading a whole index page.
const INDEX_PAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The suffix of the file next to a wheel from which installers read its dependencies.
const METADATA_SUFFIX: &str = ".metadata";

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let Some(url) = origin_url(path_and_query(&request)) else { return response::empty(StatusCode::BAD_REQUEST) };
    if !url.path().ends_with('/') {
        return serve_file(&proxy, &request, &url).await.unwrap_or_else(|failure| failure.into_redirect(&url));
    }
    serve_page(&proxy, &request, &url).await.unwrap_or_else(|failure| match failure.kind {
        FailureKind::Interrupted | FailureKind::InvalidContent => failure.into_response(&url, StatusCode::BAD_GATEWAY),
        _ if failure.status() == Some(StatusCode::NOT_FOUND) => response::empty(StatusCode::NOT_FOUND),
        _ => failure.into_redirect(&url),
    })
}

async fn serve_file(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Result<Response, Failure> {
    // With a lock file, a tool requests a wheel without its index page, so the digest in the wheel's path is tried
    // first.
    let digest = digest_in_path(url).or_else(|| proxy.digests.get(url));
    let digest = digest.ok_or_else(|| Failure::declined("the digest of this file is unknown"))?;
    let has_digest_directories = python_file_digest(&split_path(url).0).is_some();
    let repository_length = url_length_without_last_segments(url, if has_digest_directories { 4 } else { 1 });
    deliver(
        proxy,
        request,
        VerifiableContent { digest, url: url.clone(), node_path: url.path_on_cache(), repository_length, length: None },
    )
    .await
}

fn digest_in_path(url: &Url) -> Option<Digest> {
    let (directories, name) = split_path(url);
    let is_companion = [METADATA_SUFFIX, ".asc"].iter().any(|suffix| name.ends_with(suffix));
    python_file_digest(&directories).filter(|_| !is_companion)
}

async fn serve_page(proxy: &Arc<Proxy>, request: &Request, url: &Url) -> Result<Response, Failure> {
    let fetch = fetch_page(proxy, url, forwarded_headers(request.headers()));
    let Page { headers, body } = with_timeout(INDEX_PAGE_TIMEOUT, FailureKind::Interrupted, url, fetch).await?;
    let base = Url::parse(&headers.url).map_err(invalid_content_failure)?;
    let permit = proxy.parsing.clone().acquire_owned().await;
    let (shared, is_gzip) = (proxy.clone(), headers.is_gzip);
    let rewrite = move || {
        let _permit = permit;
        let text = if is_gzip { Bytes::from(decompress_page(&body).map_err(invalid_content_failure)?) } else { body };
        let page = rewrite_links(&text, &base, |file| route_link_and_record_digests(&shared, &file))
            .map_err(invalid_content_failure)?;
        drop(text);
        shared.memory.charge_buffer(page)
    };
    let page = tokio::task::spawn_blocking(rewrite).await.map_err(invalid_content_failure)??;
    let mut response =
        response::document(sanitised_header_value(headers.content_type.as_deref().unwrap_or("text/html")), page);
    // Sandbox the page, so that a browser cannot run an index server's scripts with access to the local proxy.
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response.headers_mut().extend(headers.cache_control.map(|value| (CACHE_CONTROL, sanitised_header_value(&value))));
    Ok(response)
}

/// Returns the current index page, compressed if the package index supports gzip. A cached page is revalidated first.
async fn fetch_page(proxy: &Arc<Proxy>, url: &Url, mut headers: HeaderMap) -> Result<Page, Failure> {
    let formats: Vec<_> = headers.get_all(ACCEPT).iter().collect();
    let key = KeyHash::of(format!("{url} {formats:?}").as_bytes());
    let cached = proxy.pages.load(key, &proxy.memory).await;
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    let etag = cached.as_ref().and_then(|page| page.headers.etag.as_deref());
    headers.extend(etag.map(|etag| (IF_NONE_MATCH, sanitised_header_value(etag))));
    let response = proxy.http.fetch(Method::GET, url, headers).await?;
    if let Some(mut page) = cached.filter(|_| response.status == StatusCode::NOT_MODIFIED) {
        page.headers.url = response.url.to_string();
        return Ok(page);
    }
    let response = response.require_status(StatusCode::OK).await?;
    let text = |name: HeaderName| response.headers.get(name)?.to_str().ok().map(str::to_owned);
    let headers = PageHeaders {
        url: response.url.to_string(),
        etag: text(ETAG),
        content_type: text(CONTENT_TYPE),
        cache_control: text(CACHE_CONTROL),
        is_gzip: text(CONTENT_ENCODING).is_some_and(|coding| !coding.eq_ignore_ascii_case("identity")),
    };
    let page = Page { headers, body: response.body.read_to_end(INDEX_PAGE_BYTES_MAX, &proxy.memory).await? };
    let forbids_caching = page.headers.cache_control.as_ref().is_some_and(|value| value.contains("no-store"));
    if page.headers.etag.is_some() && !forbids_caching {
        let (proxy, page) = (proxy.clone(), page.clone());
        // Wait until the page is written to the page cache, so that it is cached before pip or uv exits. For most pages
        // the write takes less than a millisecond.
        let _ = tokio::task::spawn_blocking(move || proxy.pages.store(key, &page)).await;
    }
    Ok(page)
}

/// Returns whether a link should point at the proxy, which it does if the linked file can be verified. Remembers the
/// file's digests for the requests that follow.
fn route_link_and_record_digests(proxy: &Proxy, file: &LinkedFile) -> LinkRoute {
    if file.digest.is_none() || !file.url.is_https() || file.url.query().is_some() {
        return LinkRoute::Direct;
    }
    if digest_in_path(&file.url).is_none() {
        proxy.digests.record(&file.url, file.digest.as_ref());
    }
    if let Ok(metadata) = Url::parse(&format!("{}{METADATA_SUFFIX}", file.url)) {
        proxy.digests.record(&metadata, file.metadata_digest.as_ref());
    }
    LinkRoute::Cache
}

fn invalid_content_failure(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureKind::InvalidContent, error.to_string())
}
