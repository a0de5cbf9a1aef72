//! The local proxy's request handlers, one adapter for each package ecosystem. An adapter determines the digest and URL
//! of the requested file, and sends requests that it cannot verify to the origin server. To add an ecosystem, add its
//! file and a line in `ADAPTERS`.
//!
//! These tools have no adapter on purpose:
//!
//! * npm and Cargo cannot fall back to upstream. npm sends no tokens to 127.0.0.1, and Cargo compiles that address into
//!   its paths.
//! * pnpm, mamba and micromamba would write 127.0.0.1 into lock files or exported lists.
//! * Yarn 1 ignores a machine-wide registry, and ollama has no mirror setting.

mod checks;
mod conda;
mod go;
mod huggingface;
mod images;
mod ostree;
mod python;
mod snap;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::RANGE;
use http::{HeaderMap, Method, StatusCode};
use imirror_common::url::Url;

pub(super) use self::conda::CondaIndexes;
pub(super) use self::huggingface::redirect_browser_to_hub;
pub(super) use self::images::ServedImages;
use super::deliver::{VerifiableContent, deliver_verified, is_whole_file_or_resume_request, relay_head_or_range};
use super::failure::Failure;
use super::response::{self, Response};
use super::{Proxy, Request};

/// The request handlers for all package ecosystems. A request goes to the first adapter whose `matches_request`
/// function returns true.
const ADAPTERS: &[EcosystemAdapter] = &[
    checks::ADAPTER,
    conda::ADAPTER,
    go::ADAPTER,
    huggingface::ADAPTER,
    images::ADAPTER,
    images::LOOKASIDE_ADAPTER,
    ostree::ADAPTER,
    python::ADAPTER,
    snap::ADAPTER,
];

/// The role and name of each listening port, in the order of the systemd socket unit's `ListenStream=` lines.
const LISTENER_ROLE_NAMES: [(ListenerRole, &str); 2] =
    [(ListenerRole::Main, "main"), (ListenerRole::HuggingFace, "huggingface")];

/// The role of a listening socket. Most tools share the main port and are told apart by a path prefix. A tool whose
/// endpoint URL cannot have a path needs a port of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerRole {
    Main,
    HuggingFace,
}

impl ListenerRole {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        LISTENER_ROLE_NAMES.iter().find(|(_, known)| *known == name).map(|(role, _)| *role)
    }

    pub(super) fn from_socket_index(index: usize) -> Option<Self> {
        LISTENER_ROLE_NAMES.get(index).map(|(role, _)| *role)
    }
}

struct EcosystemAdapter {
    role: ListenerRole,
    /// Returns whether this adapter handles the request.
    matches_request: fn(&Request) -> bool,
    handle: fn(Arc<Proxy>, Request) -> BoxFuture<'static, Response>,
}

pub(super) async fn handle(proxy: Arc<Proxy>, role: ListenerRole, request: Request) -> Response {
    let adapter = ADAPTERS.iter().find(|adapter| adapter.role == role && (adapter.matches_request)(&request));
    match adapter {
        Some(adapter) => (adapter.handle)(proxy, request).await,
        None if is_get_or_head(&request) => response::empty(StatusCode::NOT_FOUND),
        None => response::empty(StatusCode::METHOD_NOT_ALLOWED),
    }
}

/// Responds with `content`, verified against its digest. If `content` is an error or its delivery fails, redirects the
/// client to the origin's `url`. A client that is resuming gets 502 instead, unless its first bytes came from the
/// origin. Those bytes may be forged, and the client would keep them.
async fn deliver_or_redirect_to_origin(
    proxy: &Arc<Proxy>,
    request: &Request,
    url: &Url,
    content: Result<VerifiableContent, Failure>,
) -> Response {
    if !is_whole_file_or_resume_request(request) {
        return relay_or_redirect_to_origin(proxy, request, url).await;
    }
    let failure = match async { deliver_verified(proxy, request, content?).await }.await {
        Ok(response) => return response,
        Err(failure) => failure,
    };
    if is_resume_request(request) && !proxy.unfinished_downloads.can_resume(url) {
        return failure.into_response(url, StatusCode::BAD_GATEWAY);
    }
    proxy.unfinished_downloads.record_start(url, false);
    failure.into_redirect(url)
}

/// Responds to a HEAD or range request as the origin does. If that fails, the client tries with its own credentials.
async fn relay_or_redirect_to_origin(proxy: &Proxy, request: &Request, url: &Url) -> Response {
    relay_head_or_range(proxy, request, url).await.unwrap_or_else(|failure| failure.into_redirect(url))
}

fn is_resume_request(request: &Request) -> bool {
    is_whole_file_or_resume_request(request) && request.headers().contains_key(RANGE)
}

/// Downloads a file of up to `max_bytes` from its origin, without credentials.
async fn fetch_small_file(proxy: &Proxy, url: &Url, max_bytes: usize) -> Result<Bytes, Failure> {
    let response = proxy.http.fetch_following_redirects(Method::GET, url, HeaderMap::new()).await?;
    response.require_status(StatusCode::OK).await?.body.read_to_end(max_bytes, &proxy.memory).await
}

fn is_get_or_head(request: &Request) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

fn path_and_query(request: &Request) -> &str {
    request.uri().path_and_query().map_or("/", |target| target.as_str())
}

/// Returns the URL that a path of the form `/HTTPS///HOST/PATH` stands for.
fn origin_url_from_path(path_and_query: &str) -> Option<Url> {
    Url::from_https_request_path(path_and_query.strip_prefix("/HTTPS///")?).ok()
}

/// Splits the path of `url` into its directories, outermost first, and its file name.
fn split_directories_and_file(url: &Url) -> (Vec<&str>, &str) {
    let mut directories: Vec<&str> = url.path().split('/').skip(1).collect();
    let name = directories.pop().unwrap_or_default();
    (directories, name)
}

/// Returns the length of `url` without its last `segments` path segments, but with the slash before them.
fn url_length_without_last_segments(url: &Url, segments: usize) -> usize {
    url.as_str().rmatch_indices('/').nth(segments - 1).map_or(url.as_str().len(), |(index, _)| index + 1)
}
