//! Applies the rule in `rules/stale_metadata.rs`: replaces a stale response with an error.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::CACHE_CONTROL;
use http::{HeaderValue, StatusCode};
use imirror_content::family::is_maven_version_list;
use imirror_content::repository::{ResolvedUrl, root};
use imirror_content::rules::access::Route;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::stale_metadata::{MetadataKind, MetadataRequest, StaleCopyUse, UplinkState};
use imirror_content::{Url, is_same_origin};
use imirror_proxy::{ClientRequest, ProxyResponse};
use imirror_upstream::run_of_request;

use super::client::ClientService;
use super::run_reports::RunEvent;

const WITHHELD_METADATA_MESSAGE: &str = "The mirror is failing, and the cached copy of its metadata could hide the \
    updates on the client's other mirrors. To use that copy, run the setup command on the client \
    (`sudo imirror site show` on a node prints it), or set \
    `[freshness] always_serve_stale = true` on the nodes.";

const WITHHELD_VERSION_LIST_MESSAGE: &str = "Upstream is failing, and a deployment that reads the cached list of \
    versions could erase newer versions. To serve that list, set `read_only = true` for the repository in `[repos]`.";

const UNCONFIRMED_METALINK_MESSAGE: &str = "the node cannot get the version that the client's metalink names";

/// How long a request waits for its response before the uplink is probed in parallel. pacman gives up after ten seconds,
/// which is too short to wait for a peer, the mirror and the probes one after another.
const WAIT_BEFORE_PROBING: Duration = Duration::from_secs(6);

/// Returns whether `response` is a copy that upstream has not confirmed. That excludes a request whose mirror has
/// responded with an older version, because a direct client would not try another mirror then.
pub(super) fn is_unconfirmed(request: &ClientRequest, response: &ProxyResponse) -> bool {
    // For an alias, the first upstream counts as the client's mirror.
    let names_upstream = request.sources.iter().any(|source| is_same_origin(source, &request.url));
    let mirror = if names_upstream { Some(&request.url) } else { request.sources.first() };
    response.outcome == Outcome::Stale && !mirror.is_some_and(|it| request.requester.has_found_older_version(it))
}

fn kind_of_metadata(url: &Url) -> Option<MetadataKind> {
    if is_maven_version_list(url) {
        return Some(MetadataKind::VersionList);
    }
    root::locate_top_level_metadata(url)?.kind.family().map(MetadataKind::TopLevel)
}

impl ClientService {
    /// Serves a request without a body, but withholds a stale copy that could do harm. `named` is the client's URL for
    /// the file or its mirror list.
    pub(super) async fn handle_withholding_stale_metadata(
        &self,
        request: ClientRequest,
        route: Route,
        named: &Url,
        refuses_old_copy: bool,
    ) -> ProxyResponse {
        match kind_of_metadata(&request.key) {
            Some(kind) if !RequestDirectives::from_headers(&request.headers).only_if_cached => {
                Box::pin(self.handle_metadata_request(request, kind, route, named, refuses_old_copy)).await
            }
            _ => self.proxy.handle(request, None).await,
        }
    }

    async fn handle_metadata_request(
        &self,
        mut request: ClientRequest,
        kind: MetadataKind,
        route: Route,
        named: &Url,
        refuses_old_copy: bool,
    ) -> ProxyResponse {
        let run = run_of_request(&request.headers);
        let facts = MetadataRequest {
            kind,
            route,
            is_marked: run.is_some(),
            always_serve_stale: self.always_serve_stale,
            is_read_only: self.clients.repositories_only || self.repos.is_read_only(&request.key),
        };
        let stale_copy_use = if refuses_old_copy { StaleCopyUse::Never } else { facts.stale_copy_use() };
        if kind == MetadataKind::VersionList && stale_copy_use == StaleCopyUse::Never {
            // The period of `[freshness] metadata` would hide the newer versions too.
            request.headers.append(CACHE_CONTROL, HeaderValue::from_static("max-age=0"));
        }

        // No probe is sent unless this future is awaited.
        let uplink = async {
            let depends_on_uplink = !matches!(stale_copy_use, StaleCopyUse::Always | StaleCopyUse::Never);
            if depends_on_uplink { self.uplink_state(&request).await } else { UplinkState::Up }
        };
        let uplink = uplink.boxed().shared();
        let early_probe = uplink.clone();
        let probe_if_late = async move {
            tokio::time::sleep(WAIT_BEFORE_PROBING).await;
            early_probe.await;
            std::future::pending::<Infallible>().await
        };
        let response = tokio::select! {
            response = self.proxy.handle(request.clone(), None) => response,
            never = probe_if_late => match never {},
        };

        if self.may_hide_stated_version(&request, &response) {
            return ProxyResponse::from_reason(StatusCode::BAD_GATEWAY, UNCONFIRMED_METALINK_MESSAGE);
        }
        if !is_unconfirmed(&request, &response) {
            return response;
        }
        let may_be_stale = match (stale_copy_use, uplink.await) {
            (StaleCopyUse::Never, _) => false,
            (StaleCopyUse::Always, _) | (_, UplinkState::Down) => true,
            (StaleCopyUse::WhileUplinkMayBeDown, UplinkState::Unknown) => {
                self.uplink_checks.is_known_to_be_unreachable(&request.url)
                    && self.host_health.begin_or_continue_stale_period(&request.url)
            }
            (_, UplinkState::Up | UplinkState::Unknown) => false,
        };
        if may_be_stale {
            tracing::debug!(url = %request.url, ?facts, "serving stale metadata");
            if let Some(run) = run {
                self.run_reports.record(request.requester.client_address(), run, RunEvent::Kept(named));
            }
            return response;
        }

        let message = match kind {
            MetadataKind::TopLevel(_) => WITHHELD_METADATA_MESSAGE,
            MetadataKind::VersionList => WITHHELD_VERSION_LIST_MESSAGE,
        };
        tracing::info!(url = %request.url, "{message}");
        ProxyResponse::text(StatusCode::BAD_GATEWAY, format!("Bad Gateway\n\n{message}\n"), Outcome::Error)
    }

    /// Returns whether the node could not get the version that the client's own metalink names. dnf would accept an
    /// older one as an alternate, and not try its mirrors.
    fn may_hide_stated_version(&self, request: &ClientRequest, response: &ProxyResponse) -> bool {
        let repo = self.repos.find_by_repomd_url(&request.key);
        let stated = request.stated_digest.as_ref().zip(repo);
        let has_own_metalink = stated.is_some() || request.stated_mirror.is_some();
        let is_unknown = stated.is_some_and(|(digest, repo)| repo.metalink_lacks(digest));
        response.delivers_file() && has_own_metalink && (response.outcome == Outcome::Stale || is_unknown)
    }

    async fn uplink_state(&self, request: &ClientRequest) -> UplinkState {
        self.uplink_checks.uplink_state(&request.url, &self.mirrors_in_use(), &request.requester).await
    }

    /// Returns the upstream URLs of the known top-level metadata, beginning with the most recently requested.
    fn mirrors_in_use(&self) -> Vec<ResolvedUrl> {
        let mut repositories = self.generations.top_level_requests();
        repositories.sort_unstable_by_key(|(_, requested_at)| Reverse(*requested_at));
        repositories.iter().map(|(url, _)| self.repos.resolve(url)).collect()
    }
}
