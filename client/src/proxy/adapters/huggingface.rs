//! Serves files from the Hugging Face Hub. The Hugging Face client drops its access token when it is redirected to
//! another host, so the local proxy relays requests to the Hub instead of redirecting them.
//!
//! The Hub responds to a request for a large file with a redirect that states the file's digest. If the Hub also does
//! so without the token, the file is public, and the client is sent to
//! `/-/file/SHA256/SIZE/REPOSITORY/resolve/COMMIT/FILE` instead. That path identifies the exact content, so a branch
//! that moves during the download does no harm.
//!
//! A file that may be private is left to the client, unless an earlier attempt may have left the client with
//! unverified bytes from a node. Such a file is served under `/-/private-file/`, from the Hub only.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONTENT_LENGTH, COOKIE, ETAG, HOST, LINK, LOCATION, RANGE, USER_AGENT,
};
use http::{HeaderMap, HeaderName, Method, StatusCode};
use http_body_util::BodyExt;
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::url::Url;
use serde_json::{Map, Value};

use super::{
    EcosystemAdapter, ListenerRole, deliver_or_redirect_to_origin, is_get_or_head, is_resume_request, path_and_query,
};
use crate::proxy::deliver::{VerifiableContent, forwardable_request_headers};
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::http_client::UpstreamResponse;
use crate::proxy::relay::{relay_request_to_origin, rewritten_origin_response, stream_origin_response};
use crate::proxy::response::{self, Body, ERROR_HEADER, Response, sanitised_header_value, streaming_body};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::HuggingFace,
    matches_request: |_| true,
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

const COMMIT_HEADER: HeaderName = HeaderName::from_static("x-repo-commit");

/// The response header whose text the Hugging Face client shows in its error message.
const HUB_ERROR_HEADER: HeaderName = HeaderName::from_static("x-error-message");

/// The media type with which the Hugging Face client requests a file's Xet metadata instead of a redirect.
const XET_FILE_INFO_MEDIA_TYPE: &str = "application/vnd.xet-fileinfo+json";

const PUBLIC_FILE_PREFIX: &str = "/-/file/";
const PRIVATE_FILE_PREFIX: &str = "/-/private-file/";

/// How long a failed download stalls before it is aborted. The Hugging Face client times out after ten seconds.
const STALL_BEFORE_ABORT: Duration = Duration::from_secs(15);

/// The size of the largest cacheable file. The Hugging Face client downloads larger files only with Xet, its own
/// protocol, so those files bypass the cache.
const CACHEABLE_FILE_BYTES_MAX: u64 = 50_000_000_000;

/// The maximum size of one page of a Hugging Face repository's file listing. A page has up to 1,000 entries.
const FILE_LISTING_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A file listing with more JSON values than this is forwarded unchanged, because a parsed value can take 700 bytes.
const FILE_LISTING_VALUES_MAX: usize = 100_000;

/// A file in the Hugging Face Hub's large-file storage, at a fixed commit of its repository.
#[derive(Debug, PartialEq, Eq)]
struct LfsFile {
    digest: Digest,
    size: u64,
    /// The path on the Hub: `/REPOSITORY/resolve/COMMIT/FILE`.
    path: String,
}

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let mut response = serve_file_or_relay(proxy, request).await;
    if let Some(reason) = response.headers().get(ERROR_HEADER).cloned() {
        response.headers_mut().insert(HUB_ERROR_HEADER, reason);
    }
    response
}

async fn serve_file_or_relay(proxy: Arc<Proxy>, request: Request) -> Response {
    let file = if is_get_or_head(&request) { LfsFile::from_path_on_proxy(request.uri().path()) } else { None };
    let path = file.as_ref().map_or(path_and_query(&request), |file| &file.path);
    let Ok(url) = Url::from_parts(true, &proxy.hub_host, path) else { return response::empty(StatusCode::BAD_REQUEST) };
    match file {
        Some(file) if request.method() == Method::HEAD => file.head_response(),
        Some(file) => {
            let is_private = request.uri().path().starts_with(PRIVATE_FILE_PREFIX);
            let authorization = if is_private { request.headers().get(AUTHORIZATION).cloned() } else { None };
            if is_private && authorization.is_none() {
                let failure = Failure::declined("the request for a private file has no access token");
                return failure.into_response(&url, StatusCode::UNAUTHORIZED);
            }
            let content = VerifiableContent {
                length: Some(file.size),
                authorization,
                ..VerifiableContent::requested_by_digest(file.digest, url.clone())
            };
            let response = deliver_or_redirect_to_origin(&proxy, &request, &url, Ok(content)).await;
            let is_before_version_2 = client_version(request.headers()).is_some_and(|version| version < vec![2]);
            if is_before_version_2 && response.status().is_success() {
                response.map(stall_before_abort)
            } else {
                response
            }
        }
        None => match relay_to_hub(&proxy, request, &url).await {
            Ok(response) => response,
            Err(failure) => failure.into_response(&url, StatusCode::BAD_GATEWAY),
        },
    }
}

/// Delays the failure of `body` until the client has timed out. Older versions of `huggingface_hub` retry at once only
/// after a timeout, and that retry replaces a forged start. After an abort they keep the start for their next run,
/// which may not use the local proxy.
fn stall_before_abort(body: Body) -> Body {
    streaming_body(body.into_data_stream().or_else(|failure| async {
        tokio::time::sleep(STALL_BEFORE_ABORT).await;
        Err(failure)
    }))
}

/// Redirects a browser to the Hub. The Hugging Face client prints links that begin with its `HF_ENDPOINT`.
pub(in crate::proxy) fn redirect_browser_to_hub(proxy: &Proxy, request: &Request) -> Response {
    match Url::from_parts(true, &proxy.hub_host, path_and_query(request)) {
        Ok(url) => Failure::declined("the local proxy does not serve browsers").into_redirect(&url),
        Err(_) => response::empty(StatusCode::BAD_REQUEST),
    }
}

async fn relay_to_hub(proxy: &Proxy, mut request: Request, url: &Url) -> Result<Response, Failure> {
    let is_cacheable = is_get_or_head(&request)
        && !request.headers().contains_key(RANGE)
        && client_restarts_download_after_200(request.headers());
    let is_listing = is_cacheable && request.method() == Method::GET && is_repository_listing(url.path());
    if is_listing {
        request.headers_mut().remove(ACCEPT_ENCODING);
    }
    let accepts_xet = request.headers().get(ACCEPT).is_some_and(|accept| accept == XET_FILE_INFO_MEDIA_TYPE);
    if is_cacheable && request.method() == Method::HEAD && accepts_xet {
        // The Hub then sends the usual redirect, from which the client can still start a Xet download.
        request.headers_mut().remove(ACCEPT);
    }
    let headers = request.headers().clone();
    let is_resuming = is_resume_request(&request);
    let mut upstream = match relay_request_to_origin(proxy, request, url).await {
        Err(failure) if failure.is_network_failure() && client_takes_closed_connection_as_offline(&headers) => {
            return Ok(failure.into_closed_connection(url));
        }
        result => result?,
    };
    if let Some(file) = LfsFile::from_response(&upstream)
        && let Ok(file_url) = url.with_path_and_query(&file.path)
    {
        if is_resuming && proxy.unfinished_downloads.has_unverified_bytes(&file_url) {
            let message = "the start of this file came from a node and is unverified; delete it and download it again";
            return Err(Failure::new(FailureKind::WrongDigest, message));
        }
        if is_cacheable && let Some(prefix) = choose_path_prefix(proxy, &file, &file_url, url, &headers).await? {
            upstream.body.discard().await;
            let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
            response.headers_mut().insert(LOCATION, sanitised_header_value(&file.path_on_proxy(prefix)));
            return Ok(response);
        }
    }
    if let Some(local_host) = headers.get(HOST).and_then(|host| host.to_str().ok()) {
        rewrite_hub_links_to_proxy(
            &mut upstream.headers,
            &format!("https://{}/", url.authority()),
            &format!("http://{local_host}/"),
        );
    }
    if is_listing && upstream.status == StatusCode::OK {
        listing_without_xet_hashes(proxy, upstream).await
    } else {
        Ok(stream_origin_response(upstream))
    }
}

/// Returns whether `path` lists the files of a model, dataset or Space. Storage buckets have similar listings, but the
/// client requires their Xet hashes.
fn is_repository_listing(path: &str) -> bool {
    ["/api/models/", "/api/datasets/", "/api/spaces/"].iter().any(|prefix| path.starts_with(prefix))
        && path.contains("/tree/")
}

/// Returns the prefix under which the local proxy serves `file`, or `None` to leave the download to the client. The
/// file is public if the Hub also serves it without the credentials in `request_url` and `headers`.
///
/// # Errors
/// Fails if the file can neither be left to the client nor be requested with an access token.
async fn choose_path_prefix(
    proxy: &Proxy,
    file: &LfsFile,
    file_url: &Url,
    request_url: &Url,
    headers: &HeaderMap,
) -> Result<Option<&'static str>, Failure> {
    if !headers.contains_key(AUTHORIZATION) && !headers.contains_key(COOKIE) && request_url.query().is_none() {
        return Ok(Some(PUBLIC_FILE_PREFIX));
    }
    let anonymous = proxy.http.send_to_origin(Method::HEAD, file_url, forwardable_request_headers(headers), None).await;
    if anonymous.as_ref().ok().and_then(LfsFile::from_response).as_ref() == Some(file) {
        return Ok(Some(PUBLIC_FILE_PREFIX));
    }
    // After a rate limit or an error, the file may well be public, and the client may have its start from a node.
    let is_private = anonymous.is_ok_and(|response| matches!(response.status.as_u16(), 401 | 403 | 404));
    if is_private && !proxy.unfinished_downloads.has_unverified_bytes(file_url) {
        Ok(None)
    } else if headers.contains_key(AUTHORIZATION) {
        Ok(Some(PRIVATE_FILE_PREFIX))
    } else {
        Err(Failure::new(FailureKind::NoResponse, "the Hub does not confirm that this file is public"))
    }
}

/// Returns whether the Hugging Face client, judged by its `User-Agent`, restarts a download when its range request gets
/// status 200. The local proxy responds with the whole file if the start came from a node, and some versions of
/// `huggingface_hub` would append that to their partial file.
fn client_restarts_download_after_200(headers: &HeaderMap) -> bool {
    client_version(headers).is_none_or(|version| version >= vec![1, 5] || (vec![0, 36, 2]..vec![1]).contains(&version))
}

/// Returns whether the client uses its own cache after a closed connection. Some libraries take a 502 for a fault of
/// the Hub, and then ignore their caches. But `huggingface_hub` 1.0 fails after a closed connection.
fn client_takes_closed_connection_as_offline(headers: &HeaderMap) -> bool {
    client_version(headers).is_none_or(|version| version.first() != Some(&1))
}

/// Returns the version of `huggingface_hub` that the `User-Agent` names, or `None` for another client.
fn client_version(headers: &HeaderMap) -> Option<Vec<u32>> {
    let (_, version) = headers.get(USER_AGENT)?.to_str().ok()?.split_once("hf_hub/")?;
    Some(version.split(['.', ';']).map_while(|number| number.parse().ok()).collect())
}

/// Rewrites `Link` and `Location` headers that point at the Hugging Face Hub to point at the local proxy. The client
/// would drop its access token if it followed a link to another host.
fn rewrite_hub_links_to_proxy(headers: &mut HeaderMap, hub_url: &str, proxy_url: &str) {
    for (name, value) in headers.iter_mut() {
        let rewritten = match value.to_str() {
            Ok(links) if name == LINK => links.replace(&format!("<{hub_url}"), &format!("<{proxy_url}")),
            Ok(location) if name == LOCATION && location.starts_with(hub_url) => {
                location.replacen(hub_url, proxy_url, 1)
            }
            _ => continue,
        };
        if let Ok(rewritten) = rewritten.parse() {
            *value = rewritten;
        }
    }
}

/// Returns a repository's file listing without the hashes for Xet, the Hub's own download protocol. With a Xet hash,
/// the client would download the file without requesting it from the local proxy. A file that is not cacheable still
/// uses Xet, because the response to its HEAD request keeps the hash.
async fn listing_without_xet_hashes(proxy: &Proxy, upstream: UpstreamResponse) -> Result<Response, Failure> {
    let UpstreamResponse { headers, body, .. } = upstream;
    let mut listing = body.read_to_end(FILE_LISTING_BYTES_MAX, &proxy.memory).await?;
    let value_count = listing.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count();
    if value_count <= FILE_LISTING_VALUES_MAX
        && let Ok(mut entries) = serde_json::from_slice::<Vec<Map<String, Value>>>(&listing)
    {
        for entry in &mut entries {
            if entry.get("size").and_then(Value::as_u64).is_some_and(|size| size <= CACHEABLE_FILE_BYTES_MAX) {
                entry.remove("xetHash");
            }
        }
        let rewritten = serde_json::to_vec(&entries);
        let rewritten = rewritten.map_err(|error| Failure::new(FailureKind::InvalidContent, error.to_string()))?;
        listing = proxy.memory.reserve_for_buffer(rewritten)?;
    }
    Ok(rewritten_origin_response(headers, listing))
}

impl LfsFile {
    /// Reads a file's digest, size and commit from the Hugging Face Hub's redirect to its storage. Returns `None` for a
    /// small file, which has a Git hash instead of a SHA-256 and is not cached.
    fn from_response(response: &UpstreamResponse) -> Option<Self> {
        let header = |name: &str| response.headers.get(name)?.to_str().ok();
        if !response.status.is_redirection() {
            return None;
        }
        let (repository, _, file) = split_repository_revision_file(response.url.path())?;
        let commit =
            header(COMMIT_HEADER.as_str()).filter(|commit| commit.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        Some(Self {
            digest: Digest::from_hex(Algorithm::Sha256, header("x-linked-etag")?.trim_matches('"'))?,
            size: header("x-linked-size")?.parse().ok().filter(|size| (1..=CACHEABLE_FILE_BYTES_MAX).contains(size))?,
            path: format!("{repository}/resolve/{commit}/{file}"),
        })
    }

    fn path_on_proxy(&self, prefix: &str) -> String {
        format!("{prefix}{}/{}{}", self.digest.hex(), self.size, self.path)
    }

    fn from_path_on_proxy(path: &str) -> Option<Self> {
        let (digest, rest) = path
            .strip_prefix(PUBLIC_FILE_PREFIX)
            .or_else(|| path.strip_prefix(PRIVATE_FILE_PREFIX))?
            .split_once('/')?;
        let (size, path) = rest.split_at(rest.find('/')?);
        Some(Self { digest: Digest::from_hex(Algorithm::Sha256, digest)?, size: size.parse().ok()?, path: path.into() })
    }

    fn head_response(&self) -> Response {
        let commit = split_repository_revision_file(&self.path).map_or("", |(_, commit, _)| commit);
        let mut response = response::empty(StatusCode::OK);
        response.headers_mut().extend([
            (ETAG, sanitised_header_value(&format!("\"{}\"", self.digest.hex()))),
            (CONTENT_LENGTH, self.size.into()),
            (COMMIT_HEADER, sanitised_header_value(commit)),
        ]);
        response
    }
}

/// Splits `/REPOSITORY/resolve/REVISION/FILE` into its three variable parts.
fn split_repository_revision_file(path: &str) -> Option<(&str, &str, &str)> {
    let (repository, rest) = path.split_once("/resolve/")?;
    let (revision, file) = rest.split_once('/')?;
    Some((repository, revision, file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_download_outlasts_the_timeout_of_the_client_and_is_then_aborted() {
        let failing =
            streaming_body(futures_util::stream::iter([Ok("start".into()), Err(Failure::declined("forged"))]));
        let mut body = stall_before_abort(failing);
        assert!(body.frame().await.unwrap().is_ok());
        assert!(tokio::time::timeout(Duration::from_secs(10), body.frame()).await.is_err());
        assert!(body.frame().await.unwrap().is_err());
    }
}
