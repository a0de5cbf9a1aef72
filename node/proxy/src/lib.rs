//! Turns a client request into a response. The server handles connections and sockets, and calls [`Proxy::handle`].
//!
//! `route_by_content_class` classifies the URL and chooses one of four paths:
//!
//! * Repository content, such as packages and their metadata, takes the five stages below.
//! * A file in a build repository, such as Maven's, goes to `build_files.rs` and then through the same stages.
//! * Other content is cached by `rfc9111.rs`, if the configuration enables that.
//! * All remaining requests, such as those for packages with credentials, are forwarded uncached by `pass.rs`.
//!
//! Each stage adds one thing and calls the next. The first three are in `content/`, and the others are in `copies/`.
//!
//! 1. `serve_with_mismatch_retry` determines the request's `Requirement`, and retries after a checksum mismatch.
//!    If the client has stated a digest, `content/stated_digest.rs` first looks for a copy that has it.
//! 2. `serve_and_count` counts the request, so that the site knows which files are popular.
//! 3. `serve_with_fallbacks` replaces an upstream error with a likely copy from within the site.
//! 4. `look_up_and_serve` looks for a stored copy or a running download. A hit ends here.
//! 5. `fetch_and_serve` revalidates the stored copy, or fetches the file from a peer or from upstream.
//!
//! The last two stages serve a running download through `copies/unfinished.rs`, which forwards a range if the file is
//! incomplete.
//!
//! `registries/`, `python_index/` and `logins/` are further routes, which the server calls directly.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod build_files;
mod by_digest;
mod content;
mod copies;
mod damaged;
mod fail_fast;
mod fast_path;
mod generated;
pub mod hook_target;
pub mod logins;
mod operator;
mod pass;
pub mod privacy;
pub mod python_index;
mod queue_redirect;
mod range;
pub mod read_ahead;
pub mod registries;
mod request;
mod responder;
mod response;
mod rfc9111;
pub mod spelling;
pub mod target;

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::Method;
use http::header::USER_AGENT;

pub use content::StatedRepomd;
pub(crate) use fast_path::{FastPathCache, RequestLine};
pub use fast_path::{FastPathEntry, FastPathHit, RequestLineRef};
pub(crate) use generated::GeneratedCacheEntryKind;
pub use imirror_snapshots::ClientConnection;
pub use range::RemainingBodySegments;
pub use request::ClientRequest;
pub(crate) use responder::Responder;
pub use response::{ProxyResponse, ResponseContent, StoredContent};

use build_files::BuildFiles;
use content::RepositoryContent;
use copies::CopyFinder;
use damaged::DamagedObjects;
use fail_fast::fail_fast_for_ostree;
use imirror_base::fault::Fault;
use imirror_content::family::{ContentClass, Family, classify_url, is_libostree};
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::access::has_secret_in_query;
use imirror_content::rules::build_files::own_label;
use imirror_content::rules::{carries_credentials, may_select_content};
use imirror_fetch::{FetchComponents, NodeHandles};
use imirror_snapshots::RepositorySnapshots;
use imirror_upstream::{HostHealth, RequestBody};
use operator::CacheOperator;
use pass::Forwarder;
use rfc9111::OtherContent;

/// Handles client requests. Each component uses only those that are created before it. Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    host_health: Arc<HostHealth>,
    pub responder: Arc<Responder>,
    pub(crate) forwarder: Arc<Forwarder>,
    finder: Arc<CopyFinder>,
    pub content: Arc<RepositoryContent>,
    build_files: Arc<BuildFiles>,
    other: Arc<OtherContent>,
    pub operator: Arc<CacheOperator>,
    pub damaged: Arc<DamagedObjects>,
}

impl Proxy {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, snapshots: RepositorySnapshots) -> Self {
        let responder = Responder::new(node, snapshots.refreshes.clone());
        let forwarder = Forwarder::new(node, fetch, responder.clone());
        let finder = CopyFinder::new(node, fetch, snapshots.clone(), responder.clone(), forwarder.clone());
        let content = RepositoryContent::new(
            node,
            fetch,
            snapshots.clone(),
            responder.clone(),
            forwarder.clone(),
            finder.clone(),
        );
        let build_files = BuildFiles::new(node, fetch, forwarder.clone(), content.clone());
        let other = OtherContent::new(node, fetch, responder.clone(), forwarder.clone());
        let operator = CacheOperator::new(node, fetch, snapshots.clone(), other.clone());
        let damaged = DamagedObjects::new(node, fetch, snapshots);

        let NodeHandles { repos, generations, .. } = node.clone();
        let host_health = node.upstream.host_health.clone();
        Self {
            repos,
            generations,
            host_health,
            responder,
            forwarder,
            finder,
            content,
            build_files,
            other,
            operator,
            damaged,
        }
    }

    pub fn fast_path(&self) -> &FastPathCache {
        &self.finder.fast_path
    }

    /// Handles a request. Errors are converted into error responses.
    pub fn handle(&self, request: ClientRequest, body: Option<RequestBody>) -> BoxFuture<'_, ProxyResponse> {
        // The future is boxed because it takes several kilobytes, which every caller would copy on its stack.
        let Some(location) = queue_redirect::location_for_dnf(&request) else {
            return Box::pin(self.respond(request, body));
        };
        // dnf would time out while its download is queued, so it is redirected to the same URL in the meantime.
        let proxy = self.clone();
        let requester = request.requester.clone();
        let handling = Box::pin(async move { proxy.respond(request, body).await });
        Box::pin(queue_redirect::redirect_while_queued(location, move || requester.is_held_back(), handling))
    }

    /// Routes the request, and converts a failure into an error response.
    async fn respond(&self, request: ClientRequest, body: Option<RequestBody>) -> ProxyResponse {
        let url = request.url.clone();
        let has_credentials = privacy::has_credentials(&request.headers);
        let is_ostree_client = request.headers.get(USER_AGENT).is_some_and(|agent| is_libostree(agent.as_bytes()));
        let handling = pin!(async {
            self.route_by_content_class(request, body)
                .await
                .unwrap_or_else(|fault| self.responder.error_response_for_any_request(&fault, &url, has_credentials))
        });
        if is_ostree_client { fail_fast_for_ostree(&self.host_health, &url, handling).await } else { handling.await }
    }

    /// Chooses among the four paths that are listed at the top of this file. The rarer ones are boxed, because every waiting
    /// request would otherwise take the memory of the largest.
    async fn route_by_content_class(
        &self,
        request: ClientRequest,
        body: Option<RequestBody>,
    ) -> Result<ProxyResponse, Fault> {
        self.responder.check_for_forwarding_loop(&request.headers)?;
        // A client must not read or replace a cache entry whose key the node has made up.
        if own_label(request.key.as_str()).is_some() {
            return Box::pin(self.forwarder.pass_through(request, body)).await;
        }
        let mut classification = classify_url(&request.key);
        if !classification.class.is_repository_content()
            && self.generations.checksum_from_python_index_page(&request.key).is_some()
        {
            // A Python source archive cannot be recognised by its name, only by its link on an index page.
            classification.class = ContentClass::Package;
            classification.family = Some(Family::Python);
        }
        // A request with credentials or an unknown header bypasses the cache and the peers. A registry responds only to
        // a token, so a request without one needs the node's.
        let is_personal =
            if classification.family == Some(Family::Containers) { carries_credentials } else { may_select_content };
        let is_get_or_head = request.method == Method::GET || request.method == Method::HEAD;
        let personal_header = request.headers.keys().find(|name| is_personal(name));
        let is_cacheable_request = is_get_or_head && personal_header.is_none() && !has_secret_in_query(&request.key);
        let is_download = classification.class.is_repository_content() || self.repos.is_build_file(&request.key);
        if let Some(name) = personal_header.filter(|name| is_download && !carries_credentials(name)) {
            tracing::info!(url = %request.url, "a request bypasses the cache, because it has the unknown header {name}");
        }
        if classification.family != Some(Family::Python) && self.repos.is_build_file(&request.key) {
            if is_cacheable_request {
                return Box::pin(self.build_files.serve_build_file(request)).await;
            }
            return Box::pin(self.other.pass_through_and_invalidate(request, body)).await;
        }
        if classification.class.is_repository_content() {
            if is_cacheable_request {
                return self
                    .content
                    .serve_with_mismatch_retry(&request, &classification)
                    .await?
                    .verify_if_empty()
                    .await;
            }
        } else if self.other.is_cached {
            return Box::pin(self.other.serve_non_repository_content(request, body)).await;
        }
        Box::pin(self.other.pass_through_and_invalidate(request, body)).await
    }
}

#[cfg(test)]
mod tests;
