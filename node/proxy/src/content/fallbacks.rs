//! Keeps a damaged copy from reaching a client again, and replaces upstream's error with a likely copy from the site.

use std::borrow::Cow;

use http::header::{IF_RANGE, RANGE, USER_AGENT};
use http::{Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::family::{DigestOrigin, classify_url, package_manager_for_user_agent, signed_package};
use imirror_content::repository::root;
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::rules::copies::Requirement;
use imirror_content::rules::packages::RequestDirectives;
use imirror_protocol::download::timeouts;
use imirror_store::CacheEntry;
use tokio::time::timeout;

use super::RepositoryContent;
use crate::{ClientRequest, ProxyResponse};

impl RepositoryContent {
    /// Serves the content that the request needs. If upstream fails or lacks the file, falls back to a substitute
    /// signature, or to a copy of the package's most likely build.
    pub(super) async fn serve_with_fallbacks(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Result<ProxyResponse, Fault> {
        let request = &*self.without_resuming_wrong_bytes(request, needed);
        let needed = &*self.considering_damage(request, needed).await;
        if let Some(top_level) = MetadataSignature::metadata_url_for_signature(&request.key)
            && let Some(response) = Box::pin(self.finder.serve_signature(request, needed, &top_level)).await
        {
            return response;
        }
        let is_package_signature = signed_package(&request.key).is_some();
        let result = if is_package_signature && !needed.directives.only_if_cached {
            Box::pin(self.fetch_signature_or_substitute(request, needed)).await
        } else {
            self.finder.look_up_and_serve(request, needed).await
        };
        let status = status_of(&result);
        if status == StatusCode::NOT_MODIFIED {
            self.snapshots.refreshes.wait_for_arriving_top_level(&request.key).await;
        }
        if matches!(status.as_u16(), 404 | 410 | 429 | 500..)
            && let Some(response) = self.finder.serve_most_likely_build(request, needed).await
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
        if self.snapshots.rechecks.is_recheck_due(&request.key, needed, client, is_package_manager, needs_body_of).await
        {
            Cow::Owned(needed.clone().requiring_new_download())
        } else {
            Cow::Borrowed(needed)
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
            result = self.finder.look_up_and_serve(request, needed) => result,
            Some(response) = if_mirror_is_silent => return Ok(response),
        };
        match status_of(&result).as_u16() {
            200 => self.snapshots.substitutes.keep_signature_as_substitute(&request.key, request.client),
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
        let mut fetch = request.to_fetch(&self.planner, needed);
        fetch.sources = request.sources.iter().filter_map(signed_package).collect();
        let response =
            timeout(timeouts::DEADLINE, self.mirror_client.fetch_for_single_client(&fetch, &Method::HEAD)).await;
        matches!(response, Ok(Ok(response)) if response.status == StatusCode::OK)
    }

    async fn serve_substitute_signature(&self, request: &ClientRequest) -> Option<ProxyResponse> {
        let key = self.snapshots.substitutes.find_substitute_signature(&request.key, request.client).await?;
        self.serve_cached_substitute(request, key).await
    }

    /// Serves the site's copy under the substitute's URL `key`, without contacting upstream.
    pub(super) async fn serve_cached_substitute(&self, request: &ClientRequest, key: Url) -> Option<ProxyResponse> {
        let directives = RequestDirectives { only_if_cached: true, ..RequestDirectives::default() };
        let needed = self.planner.requirement_for(&key, classify_url(&key).expected_content(), directives);
        let request = ClientRequest { sources: vec![key.clone()], key, line: None, ..request.clone() };
        self.finder.look_up_and_serve(&request, &needed).await.ok().filter(|response| response.status.is_success())
    }

    /// Returns `request` without its range if the client's part may be damaged. Only a client that sends `If-Range` accepts
    /// the whole file instead.
    fn without_resuming_wrong_bytes<'a>(
        &self,
        request: &'a ClientRequest,
        needed: &Requirement,
    ) -> Cow<'a, ClientRequest> {
        let has_failed = |digest| self.checksum_mismatches.has_digest_failed(digest);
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
}

fn status_of(result: &Result<ProxyResponse, Fault>) -> StatusCode {
    result.as_ref().map_or_else(Fault::http_status, |response| response.status)
}
