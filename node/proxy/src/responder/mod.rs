//! Builds the response from a copy, from upstream's response or from a fault. It contacts no peer or mirror.

mod buffering;
mod select;

use std::sync::Arc;

use bytes::Bytes;
use http::header::{AGE, DATE, VIA};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_content::Url;
use imirror_content::family::{ContentClass, ExpectedContent, classify_url};
use imirror_content::rules::copies::{Permit, Requirement, UpstreamResult, after_revalidation};
use imirror_content::rules::hops::{NodeHeaderIdentity, append_via};
use imirror_content::rules::outcome::{Outcome, SquidHierarchy};
use imirror_content::rules::ranges::partial_length;
use imirror_content::rules::{self, cross_server};
use imirror_fetch::{AcceptedOffer, BufferedResponse, Download, NodeHandles, OpenedDownload, facts_of_entry};
use imirror_protocol::NodeId;
use imirror_snapshots::{ClientRefreshes, ServedMetadata};
use imirror_store::Store;
use imirror_telemetry::Telemetry;
use imirror_upstream::UpstreamResponse;

use super::privacy::name_failed_private_request;
use super::response::{CACHE_STATUS, response_headers_from_cached, set_content_length};
use super::{ClientRequest, ProxyResponse, ResponseContent, StoredContent};
use select::apply_conditions_and_ranges;

/// Builds responses, and records what they have served.
pub struct Responder {
    store: Store,
    site: Site,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    refreshes: Arc<ClientRefreshes>,
    name: String,
}

impl Responder {
    pub(super) fn new(node: &NodeHandles, refreshes: Arc<ClientRefreshes>) -> Arc<Self> {
        let NodeHandles { store, site, hops, telemetry, clock, .. } = node.clone();
        Arc::new(Self { name: node.options.name.clone(), store, site, hops, telemetry, clock, refreshes })
    }

    pub(crate) fn respond_from_cache(
        &self,
        request: &ClientRequest,
        StoredContent { entry, blob }: StoredContent,
        permit: Permit,
        outcome: Outcome,
    ) -> ProxyResponse {
        let request = &*request.limited_by(permit);
        let outcome = if outcome == Outcome::Hit && blob.is_held_in_memory() { Outcome::MemoryHit } else { outcome };
        let now = self.clock.now();
        self.store.record_hit(&entry, now);
        let head = cross_server::head_for_url(&entry.head, &entry.url, &request.key);
        let age = rules::current_age(&head.headers, entry.revalidated_at(), now).as_secs();
        let mut headers =
            response_headers_from_cached(&head, &self.hops.via, Some(age), self.hops.cache_status(outcome));
        // For content cached under RFC 9111, keep the stored `Date`, which each 304 updates.
        if !entry.class.is_repository_content()
            && let Some(date) = head.headers.get(DATE)
        {
            headers.insert(DATE, date.clone());
        }
        let selected = apply_conditions_and_ranges(request, &head, Some(entry.size), headers);
        self.record_served_metadata(request, selected.status, ServedMetadata::Stored(&entry));
        selected.into_response(outcome, None, |segments| {
            ResponseContent::Stored(StoredContent { entry, blob }, segments, permit)
        })
    }

    /// Serves a download while it arrives. Returns `None` if this client must not get the download's unverified bytes,
    /// which also applies to every client that requests only a part of them.
    pub(super) fn respond_from_running_download(
        &self,
        request: &ClientRequest,
        expected: &ExpectedContent,
        download: &Arc<Download>,
        permit: Permit,
        outcome: Outcome,
    ) -> Option<ProxyResponse> {
        let request = &*request.limited_by(permit);
        let is_complete = download.committed_cache_entry().is_some();
        let OpenedDownload { head, total, reader } = download.open(request.as_reader(expected))?;
        if !is_complete
            && request.method == Method::GET
            && partial_length(&request.headers, &head.headers, total).is_some()
        {
            return None;
        }

        // Add the time since the download started to upstream's `Age`.
        let age = || rules::current_age(&head.headers, download.started, self.clock.now()).as_secs();
        let age = head.headers.contains_key(AGE).then(age);
        let cache_status = match download.source_peer().map(|peer| self.site.node_display_name(peer)) {
            Some(peer) => {
                let stored = outcome == Outcome::PeerHit && download.destination().is_cache();
                self.hops.cache_status_via_peer(&peer, download.expected_object_id().is_some(), outcome, stored)
            }
            None => self.hops.cache_status(outcome),
        };
        let headers = response_headers_from_cached(&head, &self.hops.via, age, cache_status);
        let selected = apply_conditions_and_ranges(request, &head, total, headers);
        self.record_served_metadata(request, selected.status, ServedMetadata::Partial(download));
        if selected.segments.is_none() && download.object_metadata().class != ContentClass::Package {
            // A download stops while no client reads it. A later client could then resume it, and get a version that is
            // outdated by then.
            download.keep_running();
        }
        reader.register_client(&request.requester);
        let content = |segments| ResponseContent::Partial(Box::new(reader), segments, permit);
        Some(selected.into_response(outcome, Some(download.source_name()), content))
    }

    /// Builds the response to a HEAD request from the headers of a peer's copy.
    pub(super) fn head_response_from_peer(
        &self,
        request: &ClientRequest,
        peer: NodeId,
        offer: &AcceptedOffer,
        permit: Permit,
    ) -> ProxyResponse {
        let outcome = if permit.is_stale() { Outcome::Stale } else { Outcome::PeerHit };
        let peer = self.site.node_display_name(peer);
        let head = &offer.head;
        let is_cached = offer.provenance.is_cached_copy();
        let cache_status = self.hops.cache_status_via_peer(&peer, is_cached, outcome, false);
        let headers = response_headers_from_cached(
            head,
            &self.hops.via,
            Some(self.clock.now().since(offer.confirmed_at).as_secs()),
            cache_status,
        );
        let from = SquidHierarchy::Sibling(&peer).to_string();
        let selected = apply_conditions_and_ranges(request, head, offer.total, headers);
        selected.into_response(outcome, Some(from), |_| ResponseContent::Empty)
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

    pub(crate) fn pass_through_response(&self, response: UpstreamResponse) -> ProxyResponse {
        self.build_forwarded_response(
            response.status,
            response.headers,
            response.via.to_string(),
            ResponseContent::PassedThrough(Box::new(response.body)),
        )
    }

    pub(super) fn build_forwarded_response(
        &self,
        status: StatusCode,
        mut headers: HeaderMap,
        from: String,
        content: ResponseContent,
    ) -> ProxyResponse {
        // apt avoids the broken `If-Range` of Varnish before 6.4, but recognises Varnish only in a line of its own.
        headers.append(VIA, self.hops.via.clone());
        headers.append(CACHE_STATUS, self.hops.cache_status(Outcome::Pass));
        ProxyResponse { status, headers, content, outcome: Outcome::Pass, from: Some(from) }
    }

    pub(crate) fn forward_buffered_response(
        &self,
        request: &ClientRequest,
        response: &BufferedResponse,
    ) -> ProxyResponse {
        let mut headers: HeaderMap = response.headers.clone();
        append_via(&mut headers, &self.hops.via);
        headers.append(CACHE_STATUS, self.hops.cache_status(Outcome::Miss));
        set_content_length(&mut headers, Some(response.body.len() as u64));
        let body = if request.method == Method::HEAD { Bytes::new() } else { response.body.clone() };
        let from = Some(response.via.clone());
        ProxyResponse {
            status: response.status,
            headers,
            content: ResponseContent::Text(body),
            outcome: Outcome::Miss,
            from,
        }
    }

    /// Records the top-level metadata that a client receives, because the client's next requests will refer to that
    /// version.
    pub(super) fn record_served_metadata(
        &self,
        request: &ClientRequest,
        status: StatusCode,
        top_level: ServedMetadata<'_>,
    ) {
        // After a failed refresh, apt tries to resume even a complete file. It keeps that file if the response is 416.
        let client_has_version = matches!(status, StatusCode::NOT_MODIFIED | StatusCode::RANGE_NOT_SATISFIABLE);
        if request.method == Method::GET && (status.is_success() || client_has_version) {
            self.refreshes.record_metadata_served_to_client(request.client, &request.key, top_level);
        }
    }

    pub(crate) fn error_response(&self, fault: &Fault, subject: &Url) -> ProxyResponse {
        self.telemetry.count_and_record_failure(self.clock.now(), subject.as_str(), fault);
        ProxyResponse::from_fault(fault, subject.as_str(), &self.name)
    }

    /// Checks the request headers for a forwarding loop.
    ///
    /// # Errors
    /// Returns `ForwardingLoop` if the request is in a loop.
    pub fn check_for_forwarding_loop(&self, headers: &HeaderMap) -> Result<(), Fault> {
        self.hops.check_for_loop(headers, |name| self.site.has_peer_named(name))
    }

    /// Like [`Self::error_response`], for a request that may be private.
    pub(crate) fn error_response_for_any_request(
        &self,
        fault: &Fault,
        url: &Url,
        has_credentials: bool,
    ) -> ProxyResponse {
        if !has_credentials && classify_url(url).class.is_repository_content() {
            return self.error_response(fault, url);
        }
        let subject = name_failed_private_request(url.as_str(), fault);
        self.telemetry.count_and_record_failure(self.clock.now(), subject, fault);
        ProxyResponse::from_fault(fault, url.as_str(), &self.name)
    }
}

/// Returns how a request that reads `download` after a fetch is counted and logged.
pub(super) fn outcome_of_download(download: &Download, has_joined: bool, was_cached: bool) -> Outcome {
    if has_joined {
        Outcome::Collapsed
    } else if download.source_peer().is_some() {
        Outcome::PeerHit
    } else if was_cached {
        Outcome::RefreshModified
    } else {
        Outcome::Miss
    }
}
