//! Evaluates upstream responses. A response confirms the cached version, starts a download, or causes the next mirror
//! to be tried. If no mirror has the content, their results are combined into one outcome.

use std::sync::Arc;

use http::header::ETAG;
use http::{HeaderMap, StatusCode};
use imirror_base::fault::{ErrorSource, Fault, is_temporary_failure};
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_content::family::RegistryPath;
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::repository::{MetadataGenerations, root};
use imirror_content::rules::supplier::record_supplier;
use imirror_content::rules::version::{FileVersion, VersionOrder, has_several_etags};
use imirror_content::rules::{NotCachedReason, packages};
use imirror_protocol::Key;
use imirror_protocol::message::PurgeTarget;
use imirror_protocol::wire::BoundedVec;
use imirror_store::{CacheEntry, Store};
use imirror_telemetry::status::MirrorWeakness;
use imirror_upstream::{HostHealth, UpstreamResponse};

use super::concurrent_versions::ConcurrentVersions;
use super::leases::UpstreamAccessLeases;
use super::mirror_client::listed_version::FoundVersion;
use super::mirror_client::{MirrorResponse, read_small_response, unverifiable_status_error};
use super::purge::Purger;
use super::start::DownloadStarter;
use super::stored::StoredCopies;
use super::{
    ActiveDownloads, BufferedResponse, ChecksumMismatches, DelayedUpdates, DownloadParameters, FetchOutcome,
    FetchRequest, FileMismatch, MetadataSource, NewTopLevelMetadata, NodeHandles, SourceOutcome, Sources,
    UpdateDelayReason, facts_of_entry,
};

/// The results from the mirrors that have been tried so far.
#[derive(Default)]
pub(super) struct MirrorResults {
    /// The number of mirrors that responded with 404 or 410.
    pub(super) not_found_count: usize,
    /// The error response (403, 404, …) to forward if no mirror has the content. The response from the mirror that the
    /// client named is preferred; otherwise the first response received is kept.
    error_response: Option<BufferedResponse>,
    /// Whether `error_response` came from the mirror that the client named, so the client would also have got it
    /// without the node.
    is_error_from_requested_mirror: bool,
    /// The first web page that was sent instead of the file. It is forwarded if no mirror has the content.
    web_page: Option<Box<UpstreamResponse>>,
    /// The error from the first unreachable mirror.
    unreachable_error: Option<Fault>,
    /// The first error from a mirror that was reachable, or from this node.
    other_error: Option<Fault>,
    /// Whether a mirror announced a length that differs from the one in the repository's metadata.
    has_size_mismatch: bool,
    /// The first response that is older than the cached version, and the mirror that sent it.
    older_response: Option<(Box<MirrorResponse>, Url)>,
    /// Whether `older_response` came from the mirror that had supplied the cached version.
    is_supplier_older: bool,
    /// The number of mirrors that have an older version than the cache.
    older_count: usize,
    /// The number of mirrors that were no longer awaited after the client's own had refused the request.
    abandoned_count: usize,
    /// The number of mirrors that got no request, because enough others lack the file.
    pub(super) skipped_count: usize,
}

impl MirrorResults {
    pub(super) fn record_failure(&mut self, fault: Fault) {
        let slot = if fault.is_upstream_unreachable() { &mut self.unreachable_error } else { &mut self.other_error };
        slot.get_or_insert(fault);
    }

    /// Records that `count` mirrors are no longer awaited. That is an outage unless the client's own mirror has decided.
    pub(super) fn record_abandoned(&mut self, fetch: &FetchRequest, count: usize, fault: Fault) {
        if self.is_error_from_requested_mirror && fetch.own_mirror().is_some() {
            self.abandoned_count = count;
        } else {
            self.record_failure(fault);
        }
    }

    /// Returns whether a mirror was unreachable, and none has refused the request.
    pub(super) fn is_upstream_unreachable(&self) -> bool {
        self.unreachable_error.is_some() && self.error_response.is_none()
    }

    /// Returns the error that justifies serving stale content: upstream is unreachable or sent an invalid response.
    fn reason_to_serve_stale(&self) -> Option<Fault> {
        let invalid_response = self.other_error.as_ref().filter(|fault| fault.error_source == ErrorSource::Upstream);
        self.unreachable_error.as_ref().or(invalid_response).cloned()
    }

    /// Reads an error response of `source`, and keeps it if it is the best one to forward.
    async fn read_error_response(&mut self, fetch: &FetchRequest, source: &Url, response: UpstreamResponse) {
        let response = match read_small_response(response).await {
            Ok(response) => response,
            Err(fault) => return self.record_failure(fault),
        };

        let is_requested_mirror = fetch.own_mirror().or(fetch.sources.first()) == Some(source);
        self.not_found_count += usize::from(matches!(response.status, StatusCode::NOT_FOUND | StatusCode::GONE));
        if is_requested_mirror || self.error_response.is_none() {
            self.error_response = Some(response);
            self.is_error_from_requested_mirror = is_requested_mirror;
        }
    }
}

/// What a mirror's response means for a fetch.
enum ResponseKind {
    /// The file, or the rest of it.
    Content,
    NotModified,
    /// Another success status, such as 203 for content that a proxy has modified.
    Unshareable,
    /// pacman requests this signature in every refresh, and tries no other mirror for it. Most repositories have none, so a
    /// search would make every refresh wait for the slowest mirror.
    MissingDatabaseSignature,
    /// Anything but the content from a mirror that the node has learned of from another client.
    Ignored {
        is_missing: bool,
    },
    WebPage,
    /// Content of the wrong length cannot match the checksum, so there is no need to download it.
    WrongSize(Fault),
    /// A response that must not reach a client.
    Failure(Fault),
    Redirect,
    /// An error that is forwarded if no mirror has the file.
    Error,
}

impl ResponseKind {
    fn of(fetch: &FetchRequest, source: &Url, response: &UpstreamResponse, is_web_page: bool) -> Self {
        let status = response.status;
        if !fetch.sources.contains(source) && !is_cacheable_content(fetch, response, is_web_page) {
            return Self::Ignored { is_missing: matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE) };
        }

        let malformed = |detail: String| Fault::malformed_response(source.authority(), detail);
        let is_first_source = fetch.sources.first() == Some(source);
        match status {
            StatusCode::NOT_MODIFIED => Self::NotModified,
            StatusCode::OK if is_web_page => Self::WebPage,
            StatusCode::OK if is_oversized_manifest(fetch, response) => {
                Self::Failure(malformed(format!("a manifest of more than {} bytes", RegistryPath::MANIFEST_BYTES_MAX)))
            }
            StatusCode::OK => match (response.body.length(), fetch.needed.expected.size()) {
                (Some(length), Some(listed)) if length != listed => {
                    let detail =
                        format!("a file of {length} bytes, but the repository metadata lists a different size");
                    Self::WrongSize(malformed(detail))
                }
                _ => Self::Content,
            },
            StatusCode::PARTIAL_CONTENT => Self::Content,
            StatusCode::NOT_FOUND if is_first_source && fetch.cached.is_none() && is_database_signature(&fetch.url) => {
                Self::MissingDatabaseSignature
            }
            _ if is_temporary_failure(status) => {
                Self::Failure(Fault::from_http_status(source.authority(), status, &response.headers))
            }
            _ if status.is_redirection() => Self::Redirect,
            _ if status.is_success() && fetch.plan.may_pass_through() => Self::Unshareable,
            _ if status.is_success() => Self::Failure(unverifiable_status_error(source, status)),
            _ => Self::Error,
        }
    }
}

/// Turns the mirrors' responses into the outcome of a fetch.
pub struct ResponseEvaluator {
    store: Store,
    host_health: Arc<HostHealth>,
    site: Site,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    checksum_mismatches: Arc<ChecksumMismatches>,
    delayed_updates: Arc<DelayedUpdates>,
    clock: Clock,
    copies: Arc<StoredCopies>,
    purger: Arc<Purger>,
    starter: Arc<DownloadStarter>,
    concurrent_versions: Arc<ConcurrentVersions>,
}

impl ResponseEvaluator {
    pub(super) fn new(
        node: &NodeHandles,
        copies: &Arc<StoredCopies>,
        purger: &Arc<Purger>,
        starter: &Arc<DownloadStarter>,
        concurrent_versions: &Arc<ConcurrentVersions>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            site: node.site.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            delayed_updates: node.delayed_updates.clone(),
            clock: node.clock.clone(),
            copies: copies.clone(),
            purger: purger.clone(),
            starter: starter.clone(),
            concurrent_versions: concurrent_versions.clone(),
        })
    }

    /// Evaluates one mirror's response. Returns `None` if the next mirror should be tried.
    pub(super) async fn evaluate_mirror_response(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        source: &Url,
        mut received: MirrorResponse,
        results: &mut MirrorResults,
    ) -> Option<SourceOutcome> {
        // A proxy may have modified the content of a 203 response, but the signature check detects that.
        if fetch.plan.needs_signature_check() && received.response.status == StatusCode::NON_AUTHORITATIVE_INFORMATION {
            received.response.status = StatusCode::OK;
        }
        let got_web_page = is_web_page(fetch, &mut received.response).await;
        self.host_health.explain_proxy_denial(&mut received.response);
        let response = &received.response;
        self.host_health.record_proxy_block_page(source, response, got_web_page);

        match ResponseKind::of(fetch, source, response, got_web_page) {
            ResponseKind::Content => return self.evaluate_content(fetch, sources, source, received, results).await,
            ResponseKind::NotModified => {
                return self.confirm_cached_version(fetch, source, &response.headers).await.map(SourceOutcome::from);
            }
            ResponseKind::Unshareable => return Some(FetchOutcome::for_single_client(received.response).into()),
            ResponseKind::MissingDatabaseSignature => {
                let outcome = match read_small_response(received.response).await {
                    Ok(response) => FetchOutcome::SmallResponse(Arc::new(response)),
                    Err(fault) => FetchOutcome::Failed(fault),
                };
                return Some(outcome.into());
            }
            ResponseKind::Ignored { is_missing } => results.not_found_count += usize::from(is_missing),
            ResponseKind::WebPage => {
                if !fetch.plan.may_pass_through() || self.should_keep_cached_version(fetch, source, response) {
                    results.record_failure(Fault::malformed_response(
                        source.authority(),
                        "a web page instead of the file",
                    ));
                } else {
                    results.web_page.get_or_insert(Box::new(received.response));
                }
            }
            ResponseKind::WrongSize(fault) => {
                results.record_failure(fault);
                results.has_size_mismatch = true;
            }
            ResponseKind::Failure(fault) => results.record_failure(fault),
            ResponseKind::Redirect => match self.reason_to_refuse_redirect(fetch, source, response) {
                Some(fault) => results.record_failure(fault),
                None => results.read_error_response(fetch, source, received.response).await,
            },
            ResponseKind::Error => results.read_error_response(fetch, source, received.response).await,
        }
        None
    }

    /// Continues `fetch`, which must expect the version in `found`, as if its own request had returned that version.
    pub async fn evaluate_found_version(&self, fetch: &FetchRequest, found: FoundVersion) -> SourceOutcome {
        let sources = self.starter.sources_for(fetch);
        let mut results = MirrorResults::default();
        match self.evaluate_mirror_response(fetch, &sources, &found.mirror, found.response, &mut results).await {
            Some(outcome) => outcome,
            None => self.outcome_after_all_mirrors(fetch, &sources, results).await,
        }
    }

    /// Applies the `headers` of a 304 to the cached version, unless a concurrent fetch has made that unnecessary.
    async fn confirm_cached_version(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        headers: &HeaderMap,
    ) -> Option<FetchOutcome> {
        let entry = fetch.cached.as_ref()?;
        let version = entry.version_identifiers();
        if let Some(outcome) = self.concurrent_versions.find_concurrent_version(fetch, source, version).await {
            return Some(outcome);
        }
        self.store.mark_revalidated_with_head(entry, packages::merge_not_modified_headers(&entry.head, headers)).await;
        Some(FetchOutcome::Revalidated)
    }

    /// Downloads the file in `received`, unless the node has the same version or a newer one.
    async fn evaluate_content(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        source: &Url,
        received: MirrorResponse,
        results: &mut MirrorResults,
    ) -> Option<SourceOutcome> {
        let response = &received.response;
        let version = FileVersion { headers: &response.headers, total: response.body.length(), digest: None };
        if let Some(outcome) = self.concurrent_versions.find_concurrent_version(fetch, source, version).await {
            return Some(outcome.into());
        }
        match self.compare_with_cached_version(fetch, source, version, &received.response.url).await {
            Some(VersionOrder::Same) => Some(FetchOutcome::Revalidated.into()),
            // The response is older than the cached file, so this mirror may be lagging. Try the other mirrors,
            // unless the cached file is top-level metadata that could not be parsed, such as a truncated file
            // or a captive portal's page.
            Some(VersionOrder::Older)
                if !fetch.conditions.is_top_level || self.generations.has_top_level_metadata(&fetch.url) =>
            {
                if fetch.supplier_of_cached_version() == Some(source) {
                    results.is_supplier_older = true;
                    results.older_response = None;
                }
                if fetch.conditions.is_top_level {
                    fetch.requester.record_older_version(source);
                    self.host_health.record_weakness(source, MirrorWeakness::Lagging);
                }
                results.older_count += 1;
                results.older_response.get_or_insert_with(|| (Box::new(received), source.clone()));
                None
            }
            _ => Some(self.download_or_pass_through(fetch, sources, source, received).await),
        }
    }

    /// Returns why a redirect that the node has not followed must not reach the client either.
    fn reason_to_refuse_redirect(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        response: &UpstreamResponse,
    ) -> Option<Fault> {
        if !came_over_https(source, response) && self.should_keep_cached_version(fetch, source, response) {
            return Some(Fault::malformed_response(source.authority(), "a redirect without a usable Location"));
        }
        // A client would follow a redirect to metadata that the node has not verified.
        if !fetch.plan.may_pass_through() {
            return Some(unverifiable_status_error(source, response.status));
        }
        None
    }

    /// Compares upstream's version with the cached version, unless the cached version contradicts the expected digest.
    /// If the versions are the same, marks the cached entry as revalidated.
    async fn compare_with_cached_version(
        &self,
        fetch: &FetchRequest,
        source: &Url,
        their_version: FileVersion<'_>,
        final_url: &Url,
    ) -> Option<VersionOrder> {
        let entry = fetch.cached_entry_to_revalidate()?;
        let has_multiple_etags = fetch.trusts_dates && has_several_etags(&entry.head.headers);
        let is_same_server = fetch.is_from_only_server(source, final_url) && !has_multiple_etags;
        let version = entry.version_identifiers().compare(their_version, is_same_server);
        if version == VersionOrder::Older && fetch.prefers_despite_date(source, &entry.head.headers) {
            return Some(VersionOrder::Newer);
        }
        if version == VersionOrder::Same && !fetch.has_reliable_validators(entry.version_identifiers()) {
            return Some(VersionOrder::Newer);
        }
        if version == VersionOrder::Same {
            // Save a newly available `ETag` for the next conditional request.
            if !entry.head.headers.contains_key(ETAG) && their_version.headers.contains_key(ETAG) {
                let head = packages::merge_not_modified_headers(&entry.head, their_version.headers);
                self.store.mark_revalidated_with_head(entry, head).await;
            } else {
                self.store.mark_revalidated(entry);
            }
        }
        Some(version)
    }

    /// Starts a download from a response that has content, or passes the response through if it is uncacheable.
    async fn download_or_pass_through(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        source: &Url,
        received: MirrorResponse,
    ) -> SourceOutcome {
        let MirrorResponse { mut response, partial, .. } = received;
        let storable = packages::check_storable(&fetch.url, response.status, &response.headers);
        let has_body_end = response.body.has_body_framing() || fetch.plan.detects_truncation();

        if let Err(reason) = storable.and(if has_body_end { Ok(()) } else { Err(NotCachedReason::WithoutEnd) })
            && fetch.plan.may_pass_through()
        {
            tracing::debug!(url = %fetch.url, ?reason, "not cached");
            // If this file is top-level metadata (`InRelease`, `repomd.xml`), the client now gets a version that the
            // node has not parsed. Discard the parsed old version, because its checksums do not apply to that client.
            if self.generations.has_top_level_metadata(&fetch.url) {
                self.generations.remove_top_level_metadata(&fetch.url);
            }
            return FetchOutcome::for_single_client(response).into();
        }
        let is_whole = response.status == StatusCode::OK;
        if !is_whole && partial.is_none() {
            let detail = "206 with content other than the requested range";
            return FetchOutcome::Failed(Fault::malformed_response(source.authority(), detail)).into();
        }
        if fetch.conditions.is_top_level {
            record_supplier(&mut response.headers, source, &response.url);
        }
        if is_whole && self.copies.needs_staged_metadata_update(fetch).await {
            // Other nodes keep waiting until the metadata is being served, so the lease must outlast the download.
            let lease = UpstreamAccessLeases::for_download(sources.take_lease());
            let download = self.starter.upstream_download_parameters(fetch, sources, source, response);
            let from = MetadataSource::Mirror(source.clone());
            return SourceOutcome::NewTopLevel(Box::new(NewTopLevelMetadata { download, from, lease }));
        }
        let download = self.starter.upstream_download_parameters(fetch, sources, source, response);
        // Another request may have started to download the same file while the node was waiting for this response.
        self.downloads.wait_while_starting(&fetch.key).await;
        if download.metadata.has_byte_exact_digest()
            && let Some(other) = self.downloads.find_joinable(&fetch.key)
            && other.object_metadata().digest == download.metadata.digest
        {
            return FetchOutcome::Downloading(other).into();
        }
        if fetch.can_overlap() && partial.is_none() {
            return self.concurrent_versions.start_beside_other_versions(fetch, source, download).await.into();
        }
        self.starter.start_download_or_pass_through(DownloadParameters { resumed: partial, ..download }).await.into()
    }

    /// Chooses the outcome when no mirror had the current content: the cached version, an error response or a failure.
    pub(super) async fn outcome_after_all_mirrors(
        &self,
        fetch: &FetchRequest,
        sources: &Sources,
        mut results: MirrorResults,
    ) -> SourceOutcome {
        let Some((older, source)) = results.older_response.take() else {
            let mirrors_tried = sources.mirrors().len() - results.abandoned_count - results.skipped_count;
            return self.outcome_without_content(fetch, mirrors_tried, results).await.into();
        };
        let all_mirrors_are_older = results.reason_to_serve_stale().is_none() && results.error_response.is_none();
        // A mirror's name often resolves to several servers, one of which may lag, so a second mirror must agree.
        let is_withdrawn = results.is_supplier_older && results.older_count > 1;
        let may_be_withdrawn = results.is_supplier_older || all_mirrors_are_older;
        if !is_withdrawn
            && let Some(entry) = &fetch.cached
            && (!may_be_withdrawn || self.should_ignore_older_version(fetch, entry))
        {
            return FetchOutcome::UpstreamOlder.into();
        }
        self.download_or_pass_through(fetch, sources, &source, *older).await
    }

    async fn outcome_without_content(
        &self,
        fetch: &FetchRequest,
        mirrors_tried: usize,
        mut results: MirrorResults,
    ) -> FetchOutcome {
        if results.has_size_mismatch
            && let Some(digest) = fetch.needed.expected.digest()
        {
            self.checksum_mismatches.record_file(&fetch.url, digest, FileMismatch::AllMirrorsTried);
        }
        // Even if all mirrors respond with 404 or 410, keep serving a cached file for as long as the repository's
        // metadata lists it.
        let is_still_listed = fetch.cached.is_some() && self.generations.is_listed_in_retained_metadata(&fetch.url);
        let is_deleted_upstream =
            results.not_found_count == mirrors_tried && results.not_found_count > 0 && !is_still_listed;
        if fetch.cached.is_some() && !is_deleted_upstream {
            if let Some(fault) = results.reason_to_serve_stale() {
                return FetchOutcome::Stale(fault);
            }
            if results.not_found_count > 0 {
                return FetchOutcome::Stale(Fault::internal(
                    "the mirror has deleted it, but a recent version of the metadata listed it",
                ));
            }
        }
        // The checksums from top-level metadata can outlast its cached copy.
        let is_recorded = fetch.cached.is_some() || self.generations.has_top_level_metadata(&fetch.url);
        // A mirror that has not responded may still have the file, and its clients need the copy during an outage.
        if is_deleted_upstream && is_recorded && results.abandoned_count == 0 {
            // Purge only the cache keys of this request. The same content may still exist under another mirror's URL.
            self.purger
                .purge_on_all_nodes(PurgeTarget::Keys(BoundedVec::truncated(
                    fetch.possible_cache_keys().map(|key| Key(key.0)),
                )))
                .await;
        }
        match (
            results.error_response.take(),
            results.web_page.take(),
            results.unreachable_error.take().or(results.other_error.take()),
        ) {
            (Some(response), _, None) => FetchOutcome::SmallResponse(Arc::new(response)),
            (Some(response), ..) if results.is_error_from_requested_mirror => {
                FetchOutcome::SmallResponse(Arc::new(response))
            }
            (_, Some(page), _) => FetchOutcome::for_single_client(page),
            // Upstream has failed, but clients can do without this file (for example `InRelease`) and the file that
            // they use instead (`Release`) is cached. Respond with 404, so that they fall back to that file instead of
            // giving up.
            (_, None, Some(fault))
                if fault.http_status() != StatusCode::NETWORK_AUTHENTICATION_REQUIRED
                    && self.has_alternative_to_optional_file(fetch).await =>
            {
                tracing::debug!(url = %fetch.url, %fault, "upstream failed for an optional metadata file; responding with 404 so that the client uses the cached alternative");
                let status = StatusCode::NOT_FOUND;
                let headers = HeaderMap::new();
                let body = "Not Found\n\nThe upstream host failed, and this optional file is not cached. \
                            The repository can be used without this file.\n"
                    .into();
                FetchOutcome::SmallResponse(Arc::new(BufferedResponse { status, headers, body, via: "none".into() }))
            }
            (_, None, Some(fault)) => FetchOutcome::Failed(fault),
            (None, None, None) => FetchOutcome::Failed(Fault::internal("no mirror could provide this file")),
        }
    }

    /// Returns whether the file of `fetch` is optional, and this node can serve the metadata that clients use without it.
    async fn has_alternative_to_optional_file(&self, fetch: &FetchRequest) -> bool {
        let Some(alternative) = root::fallback_metadata_url(&fetch.url) else { return false };
        let is_on_peer = fetch.plan.may_use_peers() && self.site.is_available_from_peers(&alternative.key_hash());
        is_on_peer || self.copies.is_url_cached(Some(alternative)).await
    }

    /// Returns whether to keep serving the cached version although all mirrors have an older version. If the mirrors
    /// serve the older version for long enough, or to the same client again, upstream is assumed to have rolled back.
    /// A build tool gets upstream's version at once, because it cannot notice that the cached one has been withdrawn.
    pub fn should_ignore_older_version(&self, fetch: &FetchRequest, entry: &CacheEntry) -> bool {
        !fetch.is_retry
            && !fetch.is_for_build_tool
            && fetch.needed.may_prefer_newer(facts_of_entry(entry))
            && self.delayed_updates.should_delay_update(
                fetch.key,
                UpdateDelayReason::Older,
                entry.revalidated_at(),
                self.clock.now(),
            )
    }

    /// Returns whether to keep the cached version after receiving a web page or a broken redirect, which may be
    /// temporary or come from a captive portal. A mutable file is kept only for a limited time, because clients must
    /// find out if upstream has retired the repository.
    fn should_keep_cached_version(&self, fetch: &FetchRequest, source: &Url, response: &UpstreamResponse) -> bool {
        let Some(entry) = &fetch.cached else { return false };
        let delay_reason = if came_over_https(source, response) {
            UpdateDelayReason::OwnServerWebPage
        } else {
            UpdateDelayReason::WebPage
        };
        !fetch.needed.expected.may_change()
            || self.delayed_updates.should_delay_update(
                fetch.key,
                delay_reason,
                entry.revalidated_at(),
                self.clock.now(),
            )
    }
}

/// Returns whether `url` is the signature of a pacman database, such as `core.db.sig`.
fn is_database_signature(url: &Url) -> bool {
    MetadataSignature::metadata_url_for_signature(url).is_some_and(|signed| root::is_own_package_index(&signed))
}

fn is_cacheable_content(fetch: &FetchRequest, response: &UpstreamResponse, is_web_page: bool) -> bool {
    !is_web_page && packages::check_storable(&fetch.url, response.status, &response.headers).is_ok()
}

/// Returns whether the response is a web page instead of the requested file. If the digest is known and the headers do
/// not indicate a page, detection is left to the digest check.
async fn is_web_page(fetch: &FetchRequest, response: &mut UpstreamResponse) -> bool {
    let expected = &fetch.needed.expected;
    let digest_check_suffices = expected.digest().is_some() && !packages::has_html_content_type(&response.headers);
    if response.status != StatusCode::OK || !expected.class.is_repository_content() || digest_check_suffices {
        return false;
    }
    match response.body.peek_first_chunk().await {
        Ok(first) => packages::is_unexpected_web_page(expected, &fetch.url, &response.headers, &first),
        // The error is reported later, when the body is read.
        Err(_) => false,
    }
}

/// Returns whether the response is a registry manifest that exceeds the size limit for serving it. Downloading such a
/// manifest would only evict other objects.
fn is_oversized_manifest(fetch: &FetchRequest, response: &UpstreamResponse) -> bool {
    let Some(path) = RegistryPath::parse(fetch.url.path()) else { return false };
    response.body.length().is_some_and(|length| path.exceeds_manifest_size_limit(length))
}

/// Returns whether both the request and the final URL use HTTPS, which rules out a captive portal.
fn came_over_https(source: &Url, response: &UpstreamResponse) -> bool {
    source.is_https() && response.url.is_https()
}
