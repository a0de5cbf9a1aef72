//! Selects the part of the content that a client gets: everything, some ranges, or nothing (304).

use std::sync::Arc;

use http::header::{AGE, CONTENT_RANGE, CONTENT_TYPE, DATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_protocol::NodeId;

use super::build_files::SILENCE_LIMIT;
use super::response::{response_headers_from_cached, set_content_length};
use super::{ClientRequest, Proxy, ProxyResponse, RemainingBodySegments, ResponseContent, StoredContent, range};
use crate::family::{ContentClass, ExpectedContent};
use crate::fault::Fault;
use crate::fetch::{AcceptedOffer, Download, OpenedDownload};
use crate::rules::conditional::{self, PreconditionResult};
use crate::rules::copies::{Permit, Requirement, UpstreamResult, after_revalidation, judge};
use crate::rules::ranges::{RequestedRanges, partial_length, requested_ranges};
use crate::rules::reading::ReaderDescription;
use crate::rules::resume::ContentRange;
use crate::rules::{self, cross_server};
use crate::snapshots::ServedMetadata;
use crate::store::{CacheEntry, CachedResponseHead};
use crate::telemetry::{Outcome, SquidHierarchy};

/// The status, headers and body segments that were selected for a request.
struct SelectedResponseParts {
    status: StatusCode,
    headers: HeaderMap,
    /// The parts of the body to send, or `None` if the response has no body.
    segments: Option<RemainingBodySegments>,
}

impl SelectedResponseParts {
    fn into_response(
        self,
        outcome: Outcome,
        from: Option<String>,
        content: impl FnOnce(RemainingBodySegments) -> ResponseContent,
    ) -> ProxyResponse {
        let content = self.segments.map_or(ResponseContent::Empty, content);
        ProxyResponse { status: self.status, headers: self.headers, content, outcome, from }
    }
}

impl ProxyResponse {
    /// Responds to a GET request with the headers `request` from a file that is not the proxy's own.
    pub(crate) fn with_requested_parts(
        request: &HeaderMap,
        head: &CachedResponseHead,
        total: Option<u64>,
        outcome: Outcome,
        content: impl FnOnce(RemainingBodySegments) -> ResponseContent,
    ) -> Self {
        select_parts(&Method::GET, request, "", head, total, head.headers.clone()).into_response(outcome, None, content)
    }
}

impl ClientRequest {
    /// Returns the host of the mirror list from which the node chooses a server. The traffic counts for that host,
    /// because `url` is only the list's first entry, which may be dead.
    pub fn mirror_list_host(&self) -> Option<Box<str>> {
        (!self.names_mirror && !self.sources.contains(&self.key)).then(|| self.key.host().into())
    }

    /// Returns whether a response from `entry` would have a body, because the client does not have that version.
    pub(super) fn needs_body_of(&self, entry: &CacheEntry) -> bool {
        let result =
            conditional::evaluate_preconditions(&self.method, &self.headers, entry.head.status, &entry.head.headers);
        self.method == Method::GET && result == PreconditionResult::Full
    }

    /// Describes this request's client as a reader of `expected`.
    pub(super) fn as_reader<'a>(&'a self, expected: &'a ExpectedContent) -> ReaderDescription<'a> {
        ReaderDescription { url: &self.key, sources: &self.sources, expected }
    }
}

impl Proxy {
    pub(crate) fn respond_from_cache(
        &self,
        request: &ClientRequest,
        StoredContent { entry, blob }: StoredContent,
        permit: Permit,
        outcome: Outcome,
    ) -> ProxyResponse {
        let request = &*request.limited_by(permit);
        let outcome = if outcome == Outcome::Hit && blob.is_held_in_memory() { Outcome::MemoryHit } else { outcome };
        let now = self.0.clock.now();
        self.0.store.record_hit(&entry, now);
        let head = cross_server::head_for_url(&entry.head, &entry.url, &request.key);
        let age = rules::current_age(&head.headers, entry.revalidated_at(), now).as_secs();
        let mut headers =
            response_headers_from_cached(&head, &self.0.hops.via, Some(age), self.0.hops.cache_status(outcome));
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
        let age = || rules::current_age(&head.headers, download.started, self.0.clock.now()).as_secs();
        let age = head.headers.contains_key(AGE).then(age);
        let cache_status = match download.source_peer().map(|peer| self.0.site.node_display_name(peer)) {
            Some(peer) => {
                let stored = outcome == Outcome::PeerHit && download.destination().is_cache();
                self.0.hops.cache_status_via_peer(&peer, download.expected_object_id().is_some(), outcome, stored)
            }
            None => self.0.hops.cache_status(outcome),
        };
        let headers = response_headers_from_cached(&head, &self.0.hops.via, age, cache_status);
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

    /// Serves a HEAD request for an uncached file from a peer's or upstream's headers, without transferring the body.
    pub(super) async fn respond_to_head(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Result<ProxyResponse, Fault> {
        let Some((peer, offer)) = self.0.peers.fetch_headers_from_peers(&self.fetch_for(request, needed)).await else {
            return self.fetch_for_client_uncached(request, needed).await;
        };
        if let Some(permit) = judge(needed, offer.facts()).permit() {
            return Ok(self.head_response_from_peer(request, peer, &offer, permit));
        }
        let Some(permit) = after_revalidation(needed, offer.facts(), UpstreamResult::Unconfirmed) else {
            return self.fetch_for_client_uncached(request, needed).await;
        };
        if request.sources.iter().any(|source| self.0.host_health.known_outage_error(source).is_none())
            && let Some(Ok(response)) = request
                .requester
                .unless_silent_for(SILENCE_LIMIT, self.fetch_for_client_uncached(request, needed))
                .await
            && response.status != StatusCode::TOO_MANY_REQUESTS
        {
            return Ok(response);
        }
        Ok(self.head_response_from_peer(request, peer, &offer, permit))
    }

    /// Builds the response to a HEAD request from the headers of a peer's copy.
    fn head_response_from_peer(
        &self,
        request: &ClientRequest,
        peer: NodeId,
        offer: &AcceptedOffer,
        permit: Permit,
    ) -> ProxyResponse {
        let outcome = if permit.is_stale() { Outcome::Stale } else { Outcome::PeerHit };
        let peer = self.0.site.node_display_name(peer);
        let head = &offer.head;
        let is_cached = offer.provenance.is_cached_copy();
        let cache_status = self.0.hops.cache_status_via_peer(&peer, is_cached, outcome, false);
        let headers = response_headers_from_cached(
            head,
            &self.0.hops.via,
            Some(self.0.clock.now().since(offer.confirmed_at).as_secs()),
            cache_status,
        );
        let from = SquidHierarchy::Sibling(&peer).to_string();
        let selected = apply_conditions_and_ranges(request, head, offer.total, headers);
        selected.into_response(outcome, Some(from), |_| ResponseContent::Empty)
    }
}

/// Applies the client's conditions and ranges. `total` is `None` if the length is not known yet, in which case
/// ranges are ignored.
fn apply_conditions_and_ranges(
    request: &ClientRequest,
    head: &CachedResponseHead,
    total: Option<u64>,
    headers: HeaderMap,
) -> SelectedResponseParts {
    select_parts(&request.method, &request.headers, request.key.as_str(), head, total, headers)
}

/// `boundary_seed` determines the delimiter between several ranges.
fn select_parts(
    method: &Method,
    request: &HeaderMap,
    boundary_seed: &str,
    head: &CachedResponseHead,
    total: Option<u64>,
    mut headers: HeaderMap,
) -> SelectedResponseParts {
    match conditional::evaluate_preconditions(method, request, head.status, &head.headers) {
        PreconditionResult::Full => {}
        PreconditionResult::NotModified => {
            headers.remove(CONTENT_TYPE);
            return SelectedResponseParts { status: StatusCode::NOT_MODIFIED, headers, segments: None };
        }
        PreconditionResult::PreconditionFailed => {
            set_content_length(&mut headers, Some(0));
            return SelectedResponseParts { status: StatusCode::PRECONDITION_FAILED, headers, segments: None };
        }
    }
    // Ranges apply only to a GET whose response would otherwise be 200 (RFC 9110, section 14.2).
    let allows_ranges = method == Method::GET && head.status == StatusCode::OK;
    let requested =
        if allows_ranges { requested_ranges(request, &head.headers, total) } else { RequestedRanges::Whole };
    if requested != RequestedRanges::Whole {
        // Upstream may have sent a `Content-Range` for the whole content.
        headers.remove(CONTENT_RANGE);
    }
    let known_total = total.unwrap_or_default();
    let whole = |headers: &mut HeaderMap| {
        // A 204 response must not have a `Content-Length` (RFC 9110, section 8.6).
        let length = if head.status == StatusCode::NO_CONTENT { None } else { total };
        set_content_length(headers, length);
        (head.status, RemainingBodySegments::whole(total))
    };
    let (status, segments) = match requested {
        RequestedRanges::Whole => whole(&mut headers),
        RequestedRanges::One(range) => {
            set_content_length(&mut headers, Some(range.end - range.start));
            let sent = ContentRange { first: range.start, last: range.end.saturating_sub(1), total };
            headers.insert(CONTENT_RANGE, sent.to_header_value());
            (StatusCode::PARTIAL_CONTENT, RemainingBodySegments::range(range))
        }
        RequestedRanges::Several(ranges) => {
            let content_type = headers.get(CONTENT_TYPE).and_then(|v| v.to_str().ok()).map(str::to_owned);
            match range::multipart_body(&ranges, known_total, content_type.as_deref(), boundary_seed.as_bytes()) {
                Some((content_type, parts)) => {
                    // The object's own content type moves into the headers of each part.
                    if let Ok(value) = HeaderValue::try_from(content_type) {
                        headers.insert(CONTENT_TYPE, value);
                    }
                    set_content_length(&mut headers, parts.remaining_bytes());
                    (StatusCode::PARTIAL_CONTENT, parts)
                }
                None => whole(&mut headers),
            }
        }
        RequestedRanges::Unsatisfiable => {
            let value = HeaderValue::try_from(format!("bytes */{known_total}"));
            headers.extend(value.ok().map(|value| (CONTENT_RANGE, value)));
            set_content_length(&mut headers, Some(0));
            return SelectedResponseParts { status: StatusCode::RANGE_NOT_SATISFIABLE, headers, segments: None };
        }
    };
    SelectedResponseParts { status, headers, segments: Some(segments) }
}

#[cfg(test)]
mod tests {
    use http::header::RANGE;

    use super::*;
    use crate::content::Url;
    use crate::upstream::Requester;

    #[test]
    fn multi_range_response_has_one_content_type_header() {
        let url = Url::parse("http://example.org/a.deb").unwrap();
        let request = ClientRequest {
            method: Method::GET,
            url: url.clone(),
            key: url,
            sources: Vec::new(),
            names_mirror: true,
            headers: HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0,5-6"))]),
            line: None,
            client: None,
            stated_digest: None,
            needs_new_confirmation: false,
            requester: Requester::for_tests(),
        };
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/x-deb"))]);
        let head = CachedResponseHead { status: StatusCode::OK, headers: headers.clone() };
        let selected = apply_conditions_and_ranges(&request, &head, Some(1000), headers);
        assert_eq!(selected.status, StatusCode::PARTIAL_CONTENT);
        let content_types: Vec<_> =
            selected.headers.get_all(CONTENT_TYPE).iter().map(|content_type| content_type.to_str().unwrap()).collect();
        assert!(
            matches!(content_types[..], [content_type] if content_type.starts_with("multipart/byteranges")),
            "{content_types:?}"
        );
    }
}
