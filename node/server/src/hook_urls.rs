//! Serves the URLs with which a hook extends its package manager's list of mirrors.
//!
//! The list is `live(m1) … live(mN), m1 … mN, kept(m1 … mN)`. A live URL redirects a request for metadata to its mirror
//! unless that mirror confirms the node's copy. Metadata thus follows the client's own order of mirrors, while a package
//! is first sought on the node under all mirrors. Only the kept URL serves stale metadata.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CACHE_CONTROL, LOCATION};
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_content::family::{ContentClass, Family, classify_url, signed_package};
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::repository::{ResolvedUrl, root};
use imirror_content::rules::access::Route;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::packages::RequestDirectives;
use imirror_proxy::hook_target::{HookRun, HookTarget};
use imirror_proxy::{ClientRequest, ProxyResponse};
use tokio::time::timeout;

use super::admission::NamedFile;
use super::client::ClientService;
use super::early_requests::can_be_requested_early;
use super::meter::ResponseRecorder;
use super::run_reports::RunEvent;
use super::stale_metadata::is_unconfirmed;

/// How long a mirror may be silent before a request for its top-level metadata is redirected. pacman gives up after ten
/// seconds, and would then skip a mirror that is silent only for the node.
/// A client that reaches the mirror only through the node then uses its next mirror or an old copy. So does dnf if its
/// `timeout` is shorter than this time.
const SILENCE_BEFORE_REDIRECT: Duration = Duration::from_secs(8);

/// The longest wait for pacman's metadata. The node can need more than pacman's ten seconds although the mirror is not
/// silent, because it first waits for a peer or for another client's request.
const PACMAN_WAIT_MAX: Duration = Duration::from_secs(9);

/// One attempt to get a file that is not a package from its mirror.
pub(super) struct MirrorAttempt {
    /// The response, or the reason why there is none.
    pub(super) response: Result<ProxyResponse, &'static str>,
    pub(super) period: RangeInclusive<Timestamp>,
}

/// Returns whether a client gets the mirror's refusal of `url` instead of a redirect. Many files are optional, and a client
/// without internet access can continue only if it learns that they are missing.
fn is_final_refusal(url: &Url, response: &ProxyResponse) -> bool {
    if matches!(response.outcome, Outcome::Error | Outcome::Denied) {
        return false;
    }
    // S3 responds with 403 for a missing file. The hook for apt tries the mirror itself after any error.
    if classify_url(url).family == Some(Family::Deb) {
        return response.status.is_client_error() && !response.delivers_file();
    }
    let is_missing = matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE);
    is_missing && root::locate_top_level_metadata(url).is_none()
}

fn redirect_to_mirror(url: &Url, reason: &'static str) -> ProxyResponse {
    tracing::debug!(%url, reason, "redirecting the client to its mirror");
    ProxyResponse::from_reason(StatusCode::BAD_GATEWAY, reason).into_redirect_to(url)
}

/// dnf comes to a spare entry only after the node's first entry has failed, and must not repeat that request.
pub(super) fn refuse_metadata_of_spare_entry(recorder: &mut ResponseRecorder) -> ProxyResponse {
    recorder.set_own_page("/-/live/spare/".into());
    ProxyResponse::text(StatusCode::NOT_FOUND, "This URL has no metadata.\n", Outcome::Own)
}

/// The suffixes with which clients request the signature or the key of top-level metadata.
const SIGNATURE_SUFFIXES: [&str; 3] = [".sig", ".asc", ".key"];

/// The files that libzypp requests although most repositories lack them, relative to the base URL.
const OPTIONAL_ZYPP_FILES: [&str; 2] = ["/media.1/media", "/content"];

/// Returns the top-level metadata of the repository in which `file` is optional.
pub(super) fn top_level_metadata_for_optional_file(file: &Url) -> Option<Url> {
    let without = |suffixes: &[&str]| suffixes.iter().find_map(|suffix| file.as_str().strip_suffix(*suffix));
    let top_level = match without(&SIGNATURE_SUFFIXES) {
        Some(signed) => Url::parse(signed),
        None => Url::parse(&format!("{}/repodata/repomd.xml", without(&OPTIONAL_ZYPP_FILES)?)),
    };
    top_level.ok().filter(|url| root::locate_top_level_metadata(url).is_some())
}

/// The request header with which a hook asks for a redirect without `Location`. BusyBox's wget has no option to
/// disable redirects, and would send the mirror a request that the package manager does not need.
const PROBE_HEADER: &str = "imirror-probe";

impl ClientService {
    pub(super) async fn serve_hook_url(
        &self,
        mut request: Request<Option<Incoming>>,
        target: HookTarget,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        let is_probe = request.headers_mut().remove(PROBE_HEADER).is_some();
        let mut response = self.serve_hook_target(request, target, recorder).await?;
        if is_probe {
            response.headers.remove(LOCATION);
        }
        Ok(response)
    }

    async fn serve_hook_target(
        &self,
        mut request: Request<Option<Incoming>>,
        target: HookTarget,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        let (url, run, has_timeout) = match target {
            HookTarget::Kept { urls, run, since } => {
                let mut response = self.serve_kept_copy(&request, &urls, run, since, recorder).await?;
                // apt's hook only tests whether a copy exists, and may then reach its mirror after all.
                if request.method() == Method::HEAD {
                    recorder.set_own_page("/-/kept/".into());
                    response.outcome = Outcome::Own;
                }
                return Ok(response);
            }
            HookTarget::Spare(url) if root::locate_top_level_metadata(&url).is_some() => {
                return Ok(refuse_metadata_of_spare_entry(recorder));
            }
            HookTarget::Spare(url) => (url, None, true),
            HookTarget::Live { url, run, has_timeout } => (url, run, has_timeout),
            HookTarget::Early { url, run } => {
                if !can_be_requested_early(&url) {
                    return Err(Fault::bad_request("only a repository's metadata can be requested early"));
                }
                let file = self.file_on_mirror(url.clone());
                let admitted = self.admit_client_request(request, file.upstream_url(), file, recorder);
                // The package manager's own request is the one that counts as traffic.
                recorder.set_own_page("/-/early/".into());
                let request = ClientRequest { needs_new_confirmation: true, ..admitted?.0 };
                return Ok(Box::pin(self.serve_early_request(request, &url, run)).await);
            }
            HookTarget::Expecting { url, digest } => {
                request.extensions_mut().insert(digest);
                return self.serve_mirror_url(request, self.file_on_mirror(url), recorder).await;
            }
        };

        // apt has a run for each Release file, and requests the indexes by other URLs on the same connection.
        if let Some(run) = run.filter(|run| !run.is_for_one_file) {
            request.extensions_mut().insert(run);
        }
        let file = self.file_on_mirror(url.clone());
        let classification = classify_url(&url);
        if classification.class == ContentClass::Package {
            let response = self.serve_mirror_url(request, file, recorder).await;
            if signed_package(&url).is_none() {
                return response;
            }
            // pacman requests a signature only from the server of its package, and so cannot fail over by itself.
            let response = response.unwrap_or_else(|fault| self.record_and_report_fault(&fault, recorder));
            return Ok(response.or_redirect_to_upstream(&url));
        }
        Ok(match self.admit_client_request(request, file.upstream_url(), file, recorder) {
            Ok((request, _)) => {
                let is_timed = has_timeout && classification.family == Some(Family::Arch);
                Box::pin(recorder.client().service.serve_live_file(request, &url, run, is_timed)).await
            }
            Err(refusal) => self.record_and_report_fault(&refusal, recorder).into_redirect_to(&url),
        })
    }

    /// Serves the live URL of a file that is not a package. `is_timed` is set if pacman's timeout applies.
    async fn serve_live_file(
        self: &Arc<Self>,
        request: ClientRequest,
        url: &Url,
        run: Option<HookRun>,
        is_timed: bool,
    ) -> ProxyResponse {
        // In an apt source without a Release file, the index takes that file's place.
        let needs_new_confirmation = root::locate_top_level_metadata(url).is_some()
            || classify_url(url).family == Some(Family::Deb)
            || MetadataSignature::metadata_url_for_signature(url).is_some();
        let request = ClientRequest { needs_new_confirmation, ..request };
        let handling = self.serve_live_metadata(&request, url, run);
        let response = if is_timed {
            let redirect = |_| redirect_to_mirror(url, "the node has no response within pacman's timeout");
            timeout(PACMAN_WAIT_MAX, handling).await.unwrap_or_else(redirect)
        } else {
            handling.await
        };
        if let Some(run) = run {
            self.request_database_signature_early(&request, url, run, &response);
        }
        response
    }

    pub(super) fn file_on_mirror(&self, url: Url) -> NamedFile {
        NamedFile { route: Route::MirrorUrl, resolved: self.repos.resolve(&url), named: url }
    }

    pub(super) async fn ask_mirror(&self, request: &ClientRequest) -> MirrorAttempt {
        let started_at = self.clock.now();
        let response = if RequestDirectives::from_headers(&request.headers).only_if_cached {
            Err("the request forbids a revalidation")
        } else {
            self.handle_unless_mirror_is_silent(request).await.ok_or("the mirror does not respond to the node")
        };
        MirrorAttempt { response, period: started_at..=self.clock.now() }
    }

    /// Returns the client's response after an `attempt` to get the file at `url`.
    pub(super) async fn confirmed_or_redirect(
        &self,
        request: &ClientRequest,
        url: &Url,
        run: Option<HookRun>,
        attempt: MirrorAttempt,
    ) -> ProxyResponse {
        let redirect = |reason| redirect_to_mirror(url, reason);
        let response = match attempt.response {
            Ok(response) => response,
            Err(reason) => return redirect(reason),
        };
        // The node's own response is the redirect that keeps dnf waiting in a queue.
        if response.outcome == Outcome::Own || is_final_refusal(url, &response) {
            return response;
        }
        if !response.delivers_file() {
            // S3 responds with 403 for a missing file. A mirror that refuses the node refuses its top-level metadata too.
            let is_missing = response.status == StatusCode::FORBIDDEN
                && !matches!(response.outcome, Outcome::Error | Outcome::Denied)
                && Box::pin(self.is_optional_on_working_mirror(request, url)).await;
            return if is_missing { response } else { response.into_redirect_to(url) };
        }
        if is_unconfirmed(request, &response) {
            return redirect("the mirror has not confirmed the cached copy");
        }

        if let Some(HookRun { id: run, is_for_one_file: true }) = run
            && let Some(target) = &self.upstreams.release_redirects().target_of(&request.key)
        {
            self.run_reports.record(request.requester.client_address(), run, RunEvent::Moved { url, target });
        }
        response
    }

    /// Returns whether `url` is an optional file, and its mirror confirms the top-level metadata of its repository.
    async fn is_optional_on_working_mirror(&self, request: &ClientRequest, url: &Url) -> bool {
        let Some(top_level) = top_level_metadata_for_optional_file(url) else { return false };
        let file = self.file_on_mirror(top_level);
        let url = file.upstream_url();
        let ResolvedUrl { key, sources } = file.resolved;
        let head =
            ClientRequest { method: Method::HEAD, url, key, sources, client: None, ..request.as_unconditional_get() };
        let response = self.handle_unless_mirror_is_silent(&head).await;
        response.is_some_and(|response| response.delivers_file() && !is_unconfirmed(&head, &response))
    }

    /// Returns `None` if the request is for top-level metadata, and its mirror stays silent. The fetch then continues.
    async fn handle_unless_mirror_is_silent(&self, request: &ClientRequest) -> Option<ProxyResponse> {
        if let Some(repo) = self.repos.find_by_repomd_url(&request.key) {
            self.mirror_lists.refresh_if_stale(&repo).await;
        }
        let handling = self.proxy.handle(request.clone(), None);
        if root::locate_top_level_metadata(&request.key).is_none() {
            return Some(handling.await);
        }
        let limit = SILENCE_BEFORE_REDIRECT.max(self.silence.silence_limit_for(&request.key));
        request.requester.unless_all_attempts_are_silent_for(limit, handling).await
    }

    /// Serves the site's copy of one of `urls`, which name the same file on several mirrors.
    async fn serve_kept_copy(
        &self,
        request: &Request<Option<Incoming>>,
        urls: &[Url],
        run: u64,
        since: Option<u64>,
        recorder: &mut ResponseRecorder,
    ) -> Result<ProxyResponse, Fault> {
        let mut candidates = Vec::new();
        let mut refusal = None;
        // The recorder keeps the last URL that it gets, which must be that of the first mirror.
        for url in urls.iter().rev() {
            let file = self.file_on_mirror(url.clone());
            let mut copy = Request::new(None);
            *copy.method_mut() = request.method().clone();
            *copy.headers_mut() = request.headers().clone();
            *copy.extensions_mut() = request.extensions().clone();
            match self.admit_client_request(copy, file.upstream_url(), file, recorder) {
                Ok((candidate, _)) => candidates.insert(0, candidate),
                Err(fault) => refusal = Some(fault),
            }
        }
        if candidates.is_empty()
            && let Some(fault) = refusal
        {
            return Err(fault);
        }

        let Some(mut response) = Box::pin(self.proxy.content.serve_latest_kept_copy(candidates, since)).await else {
            let text = "Not Found\n\nThe site has no usable copy of this file from any of the listed mirrors.\n";
            return Ok(ProxyResponse::text(StatusCode::NOT_FOUND, text, Outcome::Miss));
        };
        if let Some(url) = urls.first().filter(|url| root::locate_top_level_metadata(url).is_some())
            && request.method() == Method::GET
        {
            self.run_reports.record(Some(recorder.client().address), run, RunEvent::Kept(url));
        }
        response.headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    }
}
