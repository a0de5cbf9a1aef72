//! Selects the part of the content that a client gets: everything, some ranges, or nothing (304).

use http::header::{CONTENT_RANGE, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_content::rules::conditional::{self, PreconditionResult};
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::ranges::{RequestedRanges, requested_ranges};
use imirror_content::rules::resume::ContentRange;
use imirror_store::CachedResponseHead;

use crate::response::set_content_length;
use crate::{ClientRequest, ProxyResponse, RemainingBodySegments, ResponseContent, range};

/// The status, headers and body segments that were selected for a request.
pub(super) struct SelectedResponseParts {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    /// The parts of the body to send, or `None` if the response has no body.
    pub(super) segments: Option<RemainingBodySegments>,
}

impl SelectedResponseParts {
    pub(super) fn into_response(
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

/// Applies the client's conditions and ranges. `total` is `None` if the length is not known yet, in which case
/// ranges are ignored.
pub(super) fn apply_conditions_and_ranges(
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
    use imirror_content::Url;
    use imirror_upstream::Requester;

    use super::*;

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
            stated_mirror: None,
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
