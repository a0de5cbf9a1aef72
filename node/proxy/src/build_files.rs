//! Serves the files of build tools, which have no other source than their node. A build also depends on the files that
//! do not exist, so the site records those responses of a named repository, and repeats them while upstream fails.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{LOCATION, SET_COOKIE};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::{Fault, is_temporary_failure};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::family::{ContentClass, ExpectedContent, VersionSelector, is_released};
use imirror_content::repository::{KnownRepositories, ResolvedUrl};
use imirror_content::rules::FetchPurpose;
use imirror_content::rules::build_files::{
    RecordedStatus, SILENCE_LIMIT, cache_url_for_request, may_be_alias, names_web_page,
};
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::{RequestDirectives, has_html_content_type, status_and_headers_to_cache};
use imirror_fetch::{FetchComponents, FetchPlanner, MirrorClient, NodeHandles, PeerFetcher, Purger, copy_into_cache};
use imirror_protocol::Key;
use imirror_protocol::download::timeouts;
use imirror_protocol::message::PurgeTarget;
use imirror_protocol::wire::BoundedVec;
use imirror_store::{NewObjectMetadata, Store};
use imirror_upstream::{HostHealth, Request, UplinkChecks, UpstreamClient, UpstreamComponents, resolve_reference};
use tokio::time::timeout;

use super::content::RepositoryContent;
use super::pass::Forwarder;
use super::response::CACHE_STATUS;
use super::{ClientRequest, ProxyResponse, ResponseContent};

/// Serves the files of Maven, Gradle and npm.
pub(super) struct BuildFiles {
    store: Store,
    repos: Arc<KnownRepositories>,
    hops: Arc<NodeHeaderIdentity>,
    clock: Clock,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    uplink_checks: Arc<UplinkChecks>,
    planner: Arc<FetchPlanner>,
    purger: Arc<Purger>,
    peers: Arc<PeerFetcher>,
    mirror_client: Arc<MirrorClient>,
    forwarder: Arc<Forwarder>,
    content: Arc<RepositoryContent>,
}

impl BuildFiles {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        forwarder: Arc<Forwarder>,
        content: Arc<RepositoryContent>,
    ) -> Arc<Self> {
        let NodeHandles { store, repos, hops, clock, .. } = node.clone();
        let UpstreamComponents { host_health, client: upstreams, uplink_checks, .. } = node.upstream.clone();
        let FetchComponents { planner, purger, peers, mirror_client, .. } = fetch.clone();
        Arc::new(Self {
            store,
            repos,
            hops,
            clock,
            host_health,
            upstreams,
            uplink_checks,
            planner,
            purger,
            peers,
            mirror_client,
            forwarder,
            content,
        })
    }

    /// Serves a GET or HEAD request without credentials or unknown headers.
    pub(super) async fn serve_build_file(&self, request: ClientRequest) -> Result<ProxyResponse, Fault> {
        let Some(key) = cache_url_for_request(&request.key, &request.headers) else {
            return self.forwarder.pass_through(request, None).await;
        };
        let is_named = self.repos.configured_name_for_url(&request.key).is_some();
        let request = &ClientRequest { key, ..request };
        let mut serving = Box::pin(self.serve_shared_build_file(request));
        if !is_named || RequestDirectives::from_headers(&request.headers).only_if_cached {
            return serving.await;
        }
        if self.is_upstream_still_down(request).await
            && let Some(response) = self.repeat_recorded_status(request).await
        {
            return Ok(response);
        }
        let result = match request.requester.unless_silent_for(SILENCE_LIMIT, &mut serving).await {
            Some(result) => result,
            None => {
                if let Some(response) = self.repeat_recorded_status(request).await
                    && !self.is_server_responding(request).await
                {
                    self.request_until_timeout(request);
                    return Ok(response);
                }
                serving.await
            }
        };
        let status = result.as_ref().map_or_else(Fault::http_status, |response| response.status);
        if is_temporary_failure(status) {
            return self.repeat_recorded_status(request).await.map_or(result, Ok);
        }
        let mut response = result?;
        if status.is_success() && response.outcome != Outcome::Stale && may_be_alias(&request.key) {
            // The shared request has followed any redirects. Only for the download of a file is that what the client needs.
            let is_web_page = has_html_content_type(&response.headers);
            if is_web_page && response.outcome == Outcome::Pass && !names_web_page(&request.key) {
                drop(response);
                response = self.forwarder.pass_through(request.clone(), None).await?;
            } else if is_web_page || request.method == Method::HEAD {
                response = Box::pin(self.find_redirect_within_repository(request)).await.unwrap_or(response);
            }
        }
        // Gradle uses this header to verify a local copy, but a recorded status has no headers. Without the header,
        // Gradle requests the checksum file, which is then cached for an outage.
        if request.method == Method::HEAD && response.outcome == Outcome::Pass {
            response.headers.remove("x-checksum-sha1");
        }
        self.update_recorded_status(request, response.status, response.outcome).await;
        Ok(response)
    }

    /// Serves the file from the site's shared download.
    async fn serve_shared_build_file(&self, request: &ClientRequest) -> Result<ProxyResponse, Fault> {
        let classification = self.repos.classify(&request.key);
        let mut response = self.content.serve_with_mismatch_retry(request, &classification).await?;
        // Maven would return a load balancer's cookie with its further requests, which would then bypass the cache. A
        // redirect or a refusal can begin a login, and keeps its cookie.
        if matches!(response.status.as_u16(), 200..=299 | 304 | 404 | 410 | 429) {
            response.headers.remove(SET_COOKIE);
        }
        response.verify_if_empty().await
    }

    /// Forwards the client's own request, and returns the response if it redirects within the repository. Gradle follows
    /// the redirects of files and directory listings, and may have no route to another host.
    async fn find_redirect_within_repository(&self, request: &ClientRequest) -> Option<ProxyResponse> {
        if self.host_health.known_outage_error(&request.url).is_some() {
            return None;
        }
        let response = timeout(SILENCE_LIMIT, self.forwarder.pass_through(request.clone(), None)).await.ok()?.ok()?;
        let target = resolve_reference(&request.url, response.headers.get(LOCATION)?.to_str().ok()?)?;
        let is_within = self.repos.path_on_node(&target, &request.url).is_some();
        (response.status.is_redirection() && is_within).then_some(response)
    }

    /// Returns whether all upstreams count as down. They are probed first, so that the first job after an outage sees new
    /// versions. A cached release does not wait for that.
    async fn is_upstream_still_down(&self, request: &ClientRequest) -> bool {
        let is_down = || request.sources.iter().all(|source| self.host_health.known_outage_error(source).is_some());
        if !is_down() {
            return false;
        }
        if !(is_released(&request.key) && self.is_cached_in_site(&request.key).await) {
            self.uplink_checks.probe_host_if_down(&request.url, &request.requester).await;
        }
        is_down()
    }

    /// Returns whether upstream responds to another request, so that only the requested file is slow. The request is
    /// for the repository's own directory, because a reverse proxy can serve other paths while its backend hangs.
    async fn is_server_responding(&self, request: &ClientRequest) -> bool {
        let repos = &self.repos;
        let Some(name) = repos.configured_name_for_url(&request.key) else { return false };
        let Ok(ResolvedUrl { sources, .. }) = repos.resolve_path(name, "/") else { return false };
        let requested = sources.iter().find(|root| request.url.as_str().starts_with(root.as_str()));
        let Some(root) = requested.or(sources.first()).cloned() else { return false };
        let probe = Request::new(Method::HEAD, root, HeaderMap::new(), request.requester.clone());
        let response = timeout(timeouts::DEADLINE, self.upstreams.send(probe)).await;
        matches!(response, Ok(Ok(response)) if !response.status.is_server_error())
    }

    /// Requests the file's headers in the background, with the usual timeout. Only timeouts mark a silent server as down,
    /// and a build tool's own HEAD request ends with its client.
    fn request_until_timeout(&self, request: &ClientRequest) {
        let expected = ExpectedContent { class: ContentClass::Package, selector: VersionSelector::Current };
        let resolved = ResolvedUrl { key: request.key.clone(), sources: request.sources.clone() };
        let fetch = self.planner.new_fetch(resolved, expected, FetchPurpose::Node);
        let client = self.mirror_client.clone();
        tasks::spawn("wait for a silent repository", async move {
            drop(client.first_mirror_response(&fetch, &Method::HEAD).await);
        });
    }

    /// Records upstream's response if it has left no file in the cache, and purges any record that it contradicts.
    async fn update_recorded_status(&self, request: &ClientRequest, status: StatusCode, outcome: Outcome) {
        let current = match (status.as_u16(), outcome) {
            (_, Outcome::Hit | Outcome::MemoryHit | Outcome::Stale) => return,
            (404 | 410, _) => Some(RecordedStatus::Missing),
            (200, Outcome::Pass) if request.method == Method::HEAD => Some(RecordedStatus::Exists),
            _ => None,
        };
        for recorded in RecordedStatus::ALL {
            let Some(url) = recorded.cache_url(&request.key) else { continue };
            if current == Some(recorded) && recorded.is_safe_to_repeat(&request.key) {
                self.store_record(url).await;
            } else if recorded == RecordedStatus::Exists && status.is_success() {
                // The file replaces this node's record. A peer's record is still true.
                let _ = self.store.remove(url.key_hash()).await;
            } else if self.is_cached_in_site(&url).await {
                let keys = BoundedVec::truncated([Key(url.key_hash().0)]);
                self.purger.purge_on_all_nodes(PurgeTarget::Keys(keys)).await;
            }
        }
    }

    async fn store_record(&self, url: Url) {
        let store = &self.store;
        let now = self.clock.now();
        let key = url.key_hash();
        if let Ok(Some(entry)) = store.lookup(key).await {
            store.record_hit(&entry, now);
            return;
        }
        // Records with the same content would be one object, and a purge of one would remove all of them.
        let content = Bytes::from(url.to_string());
        let head = status_and_headers_to_cache(&HeaderMap::new(), now);
        let metadata = NewObjectMetadata::new(url, key, ContentClass::Package, head, Some(content.len() as u64));
        // A node that cannot store the record still serves the response.
        let _ = copy_into_cache(store, metadata, content).await;
    }

    /// Responds with the status that a node has recorded, unless the site has the file itself.
    async fn repeat_recorded_status(&self, request: &ClientRequest) -> Option<ProxyResponse> {
        if self.is_cached_in_site(&request.key).await {
            return None;
        }
        // Release 0.13.0 has recorded every 404.
        for recorded in RecordedStatus::ALL.into_iter().filter(|it| it.is_safe_to_repeat(&request.key)) {
            let is_sufficient = recorded == RecordedStatus::Missing || request.method == Method::HEAD;
            if is_sufficient && self.is_cached_in_site(&recorded.cache_url(&request.key)?).await {
                let outcome = Outcome::Stale;
                let headers = HeaderMap::from_iter([(CACHE_STATUS, self.hops.cache_status(outcome))]);
                let status = recorded.http_status();
                return Some(ProxyResponse { status, headers, content: ResponseContent::Empty, outcome, from: None });
            }
        }
        None
    }

    /// Returns whether this node has an entry for `url`, or a peer confirms that it has one.
    async fn is_cached_in_site(&self, url: &Url) -> bool {
        if self.store.lookup(url.key_hash()).await.is_ok_and(|entry| entry.is_some()) {
            return true;
        }
        let expected = ExpectedContent { class: ContentClass::Package, selector: VersionSelector::Current };
        let resolved = ResolvedUrl { key: url.clone(), sources: vec![url.clone()] };
        let fetch = self.planner.new_fetch(resolved, expected, FetchPurpose::Node);
        self.peers.fetch_headers_from_peers(&fetch).await.is_some()
    }
}
