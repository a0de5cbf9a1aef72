//! Finds the copy that a request for repository content gets: the stored file, a running download, or the result of a
//! fetch. These are the last three of the five stages that `proxy/mod.rs` lists.
//!
//! `rules/copies.rs` decides whether a copy may be served. This module chooses where to look, and has conditions of its
//! own: when to join a download, to check for damage, to ignore a range, and to replace an error with a fallback.

use std::borrow::Cow;
use std::sync::Arc;

use http::header::{IF_RANGE, RANGE, USER_AGENT};
use http::{Method, StatusCode};
use imirror_protocol::download::timeouts;
use tokio::time::timeout;

use super::{ClientConnection, ClientRequest, Proxy, ProxyResponse, StoredContent, outcome_of_download};
use crate::family::{ContentClass, DigestOrigin, classify_url, package_manager_for_user_agent, signed_package};
use crate::fault::Fault;
use crate::fetch::{CachingPolicy, Download, FetchOutcome, FetchRequest, SharedOutcome, UsableCopy, facts_of_entry};
use crate::repository::root;
use crate::repository::signature::MetadataSignature;
use crate::rules::copies::{CopyFacts, Permit, Requirement, UpstreamResult, after_revalidation, judge};
use crate::rules::packages::RequestDirectives;
use crate::snapshots::SignatureOutcome;
use crate::store::CacheEntry;
use crate::telemetry::Outcome;

impl Proxy {
    /// Serves the content that the request needs. If upstream fails or lacks the file, falls back to a substitute
    /// signature, or to a copy of the package's most likely build.
    pub(super) async fn serve_with_fallbacks(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Result<ProxyResponse, Fault> {
        let request = &*self.without_resuming_wrong_bytes(request, needed);
        let needed = &*self.considering_damage(request, needed).await;
        if let Some(response) = self.serve_signature(request, needed).await {
            return response;
        }
        let is_package_signature = signed_package(&request.key).is_some();
        let result = if is_package_signature && !needed.directives.only_if_cached {
            Box::pin(self.fetch_signature_or_substitute(request, needed)).await
        } else {
            self.look_up_and_serve(request, needed).await
        };
        let status = status_of(&result);
        if status == StatusCode::NOT_MODIFIED {
            self.0.snapshots.refreshes.wait_for_arriving_top_level(&request.key).await;
        }
        if matches!(status.as_u16(), 404 | 410 | 429 | 500..)
            && let Some(response) = self.serve_most_likely_build(request, needed).await
        {
            return Ok(response);
        }
        result
    }

    /// Returns `needed`, or else a requirement for a new download if the cached copy may be damaged.
    async fn considering_damage<'a>(&self, request: &ClientRequest, needed: &'a Requirement) -> Cow<'a, Requirement> {
        let is_whole_download = request.method == Method::GET && !request.headers.contains_key(RANGE);
        if !is_whole_download || needed.is_verifiable() || needed.directives.only_if_cached {
            return Cow::Borrowed(needed);
        }
        let Some(client) = request.client else { return Cow::Borrowed(needed) };
        let agent = request.headers.get(USER_AGENT);
        let is_package_manager = agent.is_some_and(|agent| package_manager_for_user_agent(agent.as_bytes()).is_some());
        let needs_body_of = |entry: &CacheEntry| request.needs_body_of(entry);
        if self
            .0
            .snapshots
            .rechecks
            .is_recheck_due(&request.key, needed, client, is_package_manager, needs_body_of)
            .await
        {
            Cow::Owned(needed.clone().requiring_new_download())
        } else {
            Cow::Borrowed(needed)
        }
    }

    /// Like [`Self::fetch_for`], but bypasses the validators, the peers and any parent cache if damage is suspected.
    fn fetch_past_damaged_copies(&self, request: &ClientRequest, needed: &Requirement) -> FetchRequest {
        let fetch = self.fetch_for(request, needed);
        // During an outage, a peer's copy is better than none.
        let is_up = |source| self.0.host_health.known_outage_error(source).is_none();
        if needed.suspects_damage && request.method == Method::GET && request.sources.iter().any(is_up) {
            fetch.ignoring_validators()
        } else {
            fetch
        }
    }

    /// Serves a package's signature from the requested mirror, or else the site's substitute for it.
    async fn fetch_signature_or_substitute(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Result<ProxyResponse, Fault> {
        let if_mirror_is_silent = async {
            request.requester.wait_until_late(timeouts::DEADLINE).await;
            self.serve_substitute_signature(request).await
        };
        let result = tokio::select! {
            result = self.look_up_and_serve(request, needed) => result,
            Some(response) = if_mirror_is_silent => return Ok(response),
        };
        match status_of(&result).as_u16() {
            200 => self.0.snapshots.substitutes.keep_signature_as_substitute(&request.key, request.client),
            403 | 404 | 410 => {
                if let Some(substitute) = self.serve_substitute_signature(request).await
                    && !self.mirror_has_signed_package(request, needed).await
                {
                    return Ok(substitute);
                }
            }
            429 | 500.. => return self.serve_substitute_signature(request).await.map_or(result, Ok),
            _ => {}
        }
        result
    }

    /// Returns whether the mirror that lacks the requested signature has its package, which is therefore unsigned there.
    async fn mirror_has_signed_package(&self, request: &ClientRequest, needed: &Requirement) -> bool {
        let mut fetch = self.fetch_for(request, needed);
        fetch.sources = request.sources.iter().filter_map(signed_package).collect();
        let response =
            timeout(timeouts::DEADLINE, self.0.mirror_client.fetch_for_single_client(&fetch, &Method::HEAD)).await;
        matches!(response, Ok(Ok(response)) if response.status == StatusCode::OK)
    }

    async fn serve_substitute_signature(&self, request: &ClientRequest) -> Option<ProxyResponse> {
        let key = self.0.snapshots.substitutes.find_substitute_signature(&request.key, request.client).await?;
        let directives = RequestDirectives { only_if_cached: true, ..RequestDirectives::default() };
        let needed = self.0.planner.requirement_for(&key, classify_url(&key).expected_content(), directives);
        let request = ClientRequest { sources: vec![key.clone()], key, line: None, ..request.clone() };
        self.look_up_and_serve(&request, &needed).await.ok().filter(|response| response.status.is_success())
    }

    /// Returns `request` without its range if the client's part may be damaged. Only a client that sends `If-Range` accepts
    /// the whole file instead.
    fn without_resuming_wrong_bytes<'a>(
        &self,
        request: &'a ClientRequest,
        needed: &Requirement,
    ) -> Cow<'a, ClientRequest> {
        let has_failed = |digest| self.0.checksum_mismatches.has_digest_failed(digest);
        let was_aborted = needed.expected.digest_origin() == Some(DigestOrigin::Metadata)
            && needed.expected.digest().is_some_and(has_failed);
        // apt keeps such a file if its signature is invalid, and would take every 416 for a confirmation.
        let is_verified_by_signature = || {
            root::has_separate_package_indexes(&request.key)
                || MetadataSignature::metadata_url_for_signature(&request.key).is_some()
        };
        let mut request = Cow::Borrowed(request);
        if request.headers.contains_key(IF_RANGE) && (was_aborted || is_verified_by_signature()) {
            request.to_mut().headers.remove(RANGE);
        }
        request
    }

    async fn serve_most_likely_build(&self, request: &ClientRequest, needed: &Requirement) -> Option<ProxyResponse> {
        let response = Box::pin(self.look_up_and_serve(request, &needed.fallback()?)).await.ok()?;
        (response.status != StatusCode::GATEWAY_TIMEOUT).then_some(response)
    }

    /// Serves a stored copy or a running download that satisfies the request. Otherwise continues with a fetch.
    async fn look_up_and_serve(&self, request: &ClientRequest, needed: &Requirement) -> Result<ProxyResponse, Fault> {
        if needed.directives.only_if_cached
            && let Some(stored) = self.open_fallback_metadata(request).await
            && let Some(permit) = judge(needed, facts_of_entry(&stored.entry)).permit()
        {
            return Ok(self.respond_from_cache(request, stored, permit, Outcome::Stale));
        }
        let accepts_earlier_confirmation =
            !request.needs_new_confirmation || !needed.is_always_confirmed() || needed.directives.only_if_cached;
        if accepts_earlier_confirmation && let Some(response) = self.serve_open_object(request, needed) {
            return Ok(response);
        }
        let checked_at = self.0.store.entry_insertion_count();
        let download = self.running_download(request, needed).await.filter(|_| accepts_earlier_confirmation);
        let cached = match self.open_usable_copy(request, needed).await {
            Some((stored, Some(permit))) if accepts_earlier_confirmation => {
                return Ok(self.respond_from_cache(request, stored, permit, Outcome::Hit));
            }
            copy => copy.map(|(stored, _)| stored),
        };
        if (request.method == Method::GET || needed.directives.only_if_cached)
            && let Some(download) = download
            && let Some(permit) = judge(needed, download.facts()).permit()
            && let Some(result) = self.serve_download(request, needed, &download, permit, Outcome::Collapsed).await
        {
            tracing::debug!(url = %request.url, "joined a running download");
            return result;
        }
        if needed.directives.only_if_cached {
            if let Some(download) = self.0.peers.fetch_only_from_peers(&self.fetch_for(request, needed)).await
                && let Some(permit) = judge(needed, download.facts()).permit()
                && let Some(result) = self.serve_download(request, needed, &download, permit, Outcome::PeerHit).await
            {
                return result;
            }
            return Ok(ProxyResponse::only_if_cached_miss(request));
        }
        if cached.is_none() && request.method == Method::HEAD {
            return self.respond_to_head(request, needed).await;
        }
        self.fetch_and_serve(request, needed, cached, checked_at).await
    }

    /// Revalidates `cached`, or else fetches the file. The cache had `checked_at` insertions before the lookup.
    async fn fetch_and_serve(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        cached: Option<StoredContent>,
        checked_at: u64,
    ) -> Result<ProxyResponse, Fault> {
        let by_path = if cached.is_none() { self.expected_content_by_path(request, &needed.expected) } else { None };
        if let Some(by_path) = &by_path
            && let Some(response) = self.serve_if_mirror_has_same_file(request, needed, by_path).await
        {
            return Ok(response);
        }
        let mut fetch = self.fetch_past_damaged_copies(request, needed);
        let key = fetch.key;
        let delayed_updates = &self.0.delayed_updates;
        let address = request.client.map(ClientConnection::address);
        let started_at = self.0.clock.now();
        fetch.caching = CachingPolicy::Repository { checked_at: Some(checked_at), damaged: None };
        if let Some(StoredContent { entry, .. }) = &cached {
            fetch.cached = Some(entry.clone());
            fetch.is_retry =
                address.is_some_and(|it| delayed_updates.has_affected_client(key, it, entry.revalidated_at()));
            self.0.telemetry.count_revalidation();
        } else if needed.expected.class == ContentClass::Package
            && self.0.store.lookup(request.key.key_hash()).await.is_ok_and(|refused| refused.is_some())
        {
            // A parent cache probably has the same content as the copy that was refused.
            fetch = fetch.forcing_revalidation();
        }
        let SharedOutcome { outcome, has_joined } = self.0.snapshots.metadata.fetch(fetch).await;
        if matches!(outcome, FetchOutcome::UpstreamOlder)
            && let Some(address) = address
        {
            delayed_updates.record_affected_client(key, address, started_at);
        }
        if !has_joined && cached.is_none() && needed.expected.digest().is_none() {
            self.check_download_against_page(request, &outcome);
        }
        let served = self.respond_with_fetch_outcome(request, needed, cached, outcome, has_joined).await;
        if let Some(by_path) = by_path {
            self.compute_digest_after_download(&request.key, &by_path);
        }
        served
    }

    /// Serves the signature that matches the client's top-level metadata, if the request is for a detached signature.
    async fn serve_signature(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Option<Result<ProxyResponse, Fault>> {
        let top_level = MetadataSignature::metadata_url_for_signature(&request.key)?;
        let fetch = self.fetch_past_damaged_copies(request, needed);
        let signatures = &self.0.snapshots.signatures;
        let has_other_supplier =
            request.needs_new_confirmation && signatures.has_other_supplier(&top_level, &fetch).await;
        let found = signatures.find_signature(&top_level, fetch, request.client).await;
        // Another mirror's version has replaced the one that this hook has received.
        if found.is_none() && has_other_supplier {
            return Some(self.fetch_for_client_uncached(request, needed).await);
        }
        match found? {
            SignatureOutcome::Paired(entry, upstream, outcome) => {
                let stored = StoredContent { blob: self.0.store.open_blob(&entry).await.ok()?, entry };
                self.respond_after_revalidation(request, needed, stored, upstream, outcome).map(Ok)
            }
            SignatureOutcome::Fetched(SharedOutcome { outcome, has_joined }) => {
                Some(self.respond_with_fetch_outcome(request, needed, None, outcome, has_joined).await)
            }
        }
    }

    /// Serves a cached file that is already open and needs no revalidation, and prepares the response for the fast path.
    fn serve_open_object(&self, request: &ClientRequest, needed: &Requirement) -> Option<ProxyResponse> {
        let hot = self.0.store.lookup_open_object(&request.key.key_hash())?;
        let permit = judge(needed, facts_of_entry(&hot.entry)).permit()?;
        if self.0.snapshots.verifier.checks_signature_of(&request.key) {
            return None;
        }
        let stored = StoredContent { entry: hot.entry.clone(), blob: hot.blob.clone() };
        let response = self.respond_from_cache(request, stored, permit, Outcome::Hit);
        if !needed.is_examined_for_damage(&request.key) {
            self.0.fast_path.insert(request, needed, &hot, &response);
        }
        Some(response)
    }

    /// Returns the running download for the request's digest or URL, if any.
    async fn running_download(&self, request: &ClientRequest, needed: &Requirement) -> Option<Arc<Download>> {
        let key = needed.expected.cache_lookup_key(&request.key);
        let url_key = request.key.key_hash();
        let download = self.0.downloads.join_or_wait_for_commit(&key).await;
        if download.is_some() && needed.expected.digest().is_none() && !needed.directives.only_if_cached {
            return self.0.concurrent_versions.find_running_download(&self.fetch_for(request, needed));
        }
        match download.filter(|download| download.admits(request.as_reader(&needed.expected))) {
            None if key != url_key => self.0.downloads.join_or_wait_for_commit(&url_key).await,
            download => download,
        }
    }

    /// Opens the stored copy unless it is refused, and returns its permit if it needs no revalidation. A cache error
    /// counts as a miss.
    async fn open_usable_copy(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Option<(StoredContent, Option<Permit>)> {
        let entry = self.0.copies.find_cached_and_link_url(&request.key, &needed.expected).await?;
        let UsableCopy { entry, permit } = self.0.copies.judge_stored(needed, entry).await?;
        if !self.0.snapshots.verifier.passes_signature_check(&request.key, &entry).await {
            return None;
        }
        let blob = self.0.store.open_blob(&entry).await.ok()?;
        Some((StoredContent { entry, blob }, permit))
    }

    /// Builds the response from the outcome of a fetch. `cached` is the copy that the fetch has tried to revalidate.
    async fn respond_with_fetch_outcome(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        cached: Option<StoredContent>,
        outcome: FetchOutcome,
        has_joined: bool,
    ) -> Result<ProxyResponse, Fault> {
        let upstream = outcome.upstream_result();
        let was_cached = cached.is_some();
        let (cached, outcome) = match outcome {
            FetchOutcome::Revalidated => (cached, Outcome::RefreshUnmodified),
            FetchOutcome::Replaced(_) => (None, Outcome::RefreshModified),
            FetchOutcome::UpstreamOlder => {
                (self.open_fallback_metadata(request).await.or(cached), Outcome::RefreshUnmodified)
            }
            FetchOutcome::Stale(fault) => {
                tracing::debug!(url = %request.url, %fault, "served from the cache because upstream is not responding");
                (self.open_fallback_metadata(request).await.or(cached), Outcome::Stale)
            }
            FetchOutcome::AlreadyStored => {
                let response = self.open_usable_copy(request, needed).await.and_then(|(stored, _)| {
                    let copy = CopyFacts { is_confirmed_during_request: true, ..facts_of_entry(&stored.entry) };
                    let permit = judge(needed, copy).permit()?;
                    Some(self.respond_from_cache(request, stored, permit, Outcome::Collapsed))
                });
                return self.or_uncached(request, needed, response).await;
            }
            FetchOutcome::Downloading(download) => {
                let response = match after_revalidation(needed, download.facts(), upstream) {
                    Some(permit) => {
                        // A peer's unconfirmed metadata is stale, whether or not this node can store it.
                        let is_old_copy = permit.is_stale() && !download.facts().is_arriving;
                        let outcome = if is_old_copy && needed.expected.class != ContentClass::Package {
                            Outcome::Stale
                        } else {
                            outcome_of_download(&download, has_joined, was_cached)
                        };
                        self.serve_download(request, needed, &download, permit, outcome).await.transpose()?
                    }
                    None => self.serve_most_likely_build(request, needed).await,
                };
                return self.or_uncached(request, needed, response).await;
            }
            FetchOutcome::SmallResponse(response) => return Ok(self.forward_buffered_response(request, &response)),
            FetchOutcome::Unshared(response, _) => {
                // The response can be used only if it has the whole content and this client did not request a range.
                let is_range_request = request.headers.contains_key(RANGE);
                let response = response
                    .lock()
                    .take()
                    .filter(|response| !is_range_request && response.status != StatusCode::PARTIAL_CONTENT);
                return match response {
                    Some(response) => self.uncached_repository_response(request, needed, *response),
                    None => self.fetch_for_client_uncached(request, needed).await,
                };
            }
            FetchOutcome::Failed(fault) => return Err(fault),
        };
        // The fetch may have cached the file from a peer, or together with new repository metadata.
        let cached = match cached {
            Some(stored) => Some(stored),
            None => self.open_usable_copy(request, needed).await.map(|(stored, _)| stored),
        };
        let response =
            match cached.and_then(|it| self.respond_after_revalidation(request, needed, it, upstream, outcome)) {
                None if upstream == UpstreamResult::Unconfirmed => self.serve_most_likely_build(request, needed).await,
                response => response,
            };
        self.or_uncached(request, needed, response).await
    }

    /// Serves a stored copy for which upstream has been contacted, unless the rule refuses it.
    pub(crate) fn respond_after_revalidation(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        stored: StoredContent,
        upstream: UpstreamResult,
        outcome: Outcome,
    ) -> Option<ProxyResponse> {
        let permit = after_revalidation(needed, facts_of_entry(&stored.entry), upstream)?;
        Some(self.respond_from_cache(request, stored, permit, outcome))
    }

    /// Returns `response`, or else bypasses the cache. Since the fetch, the copy may have been evicted, or its download
    /// may have changed to a source that this client must not read.
    async fn or_uncached(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        response: Option<ProxyResponse>,
    ) -> Result<ProxyResponse, Fault> {
        match response {
            Some(response) => Ok(response),
            None => self.fetch_for_client_uncached(request, needed).await,
        }
    }
}

fn status_of(result: &Result<ProxyResponse, Fault>) -> StatusCode {
    result.as_ref().map_or_else(Fault::http_status, |response| response.status)
}
