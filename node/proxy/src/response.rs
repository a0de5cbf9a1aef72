//! Responses to clients, before the server serialises them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::header::{
    ACCEPT_RANGES, AGE, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, DATE, ETAG, EXPIRES, HeaderName, LOCATION,
    RETRY_AFTER,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::CachedDateHeader;
use imirror_common::privacy::{redact_login, redact_secrets_in_urls};
use imirror_content::Url;
use imirror_content::rules::copies::Permit;
use imirror_content::rules::hops::append_via;
use imirror_content::rules::outcome::Outcome;
use imirror_content::rules::version::has_several_etags;
use imirror_fetch::{Download, DownloadReader};
use imirror_store::{Blob, CacheEntry, CachedResponseHead, Store};
use imirror_upstream::UpstreamBody;

use super::pass::UncachedStream;
use super::{ClientRequest, RemainingBodySegments};

/// `Cache-Status` (RFC 9211).
pub(super) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// `Proxy-Status` (RFC 9209). It carries the reason for a failure to programs that do not show error bodies, such as
/// wget.
const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");

/// Maximum number of characters in the `details` of `Proxy-Status`. Some clients have a small header buffer.
const PROXY_STATUS_DETAILS_CHARS_MAX: usize = 300;

/// A response to a client.
pub struct ProxyResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub content: ResponseContent,
    pub outcome: Outcome,
    /// The source of the bytes in access log notation (`HIER_DIRECT/192.0.2.1`), or `None` if the bytes come from this
    /// node.
    pub from: Option<String>,
}

/// The body of a response. A copy cannot be sent without the permit of the rule that has judged it.
pub enum ResponseContent {
    Empty,
    Text(Bytes),
    Stored(StoredContent, RemainingBodySegments, Permit),
    Partial(Box<DownloadReader>, RemainingBodySegments, Permit),
    /// Upstream's response to this request alone, which is verified on its way but not cached.
    Streamed(UncachedStream, RemainingBodySegments),
    PassedThrough(Box<UpstreamBody>),
    /// A private file that the vendor has just confirmed, with the length of the body if that is known.
    Private(BoxStream<'static, Result<Bytes, Fault>>, Option<u64>),
    /// A stream of text that the node itself generates.
    Live(BoxStream<'static, Bytes>),
}

impl ResponseContent {
    /// Returns the download or stream from which the body comes, if any.
    pub fn download(&self) -> Option<&Arc<Download>> {
        match self {
            Self::Partial(reader, ..) => Some(&reader.download),
            Self::Streamed(stream, _) => Some(&stream.reader().download),
            _ => None,
        }
    }

    /// Returns the reader of the download or stream from which the body comes, if any.
    pub fn reader_mut(&mut self) -> Option<&mut DownloadReader> {
        match self {
            Self::Partial(reader, ..) => Some(reader),
            Self::Streamed(stream, _) => Some(stream.reader_mut()),
            _ => None,
        }
    }
}

/// A stored object that is being sent.
#[derive(Clone)]
pub struct StoredContent {
    pub entry: Arc<CacheEntry>,
    pub blob: Arc<Blob>,
}

impl StoredContent {
    /// Returns `None` if the object cannot be read, which counts as a miss.
    pub(super) async fn open(store: &Store, entry: Arc<CacheEntry>) -> Option<Self> {
        Some(Self { blob: store.open_blob(&entry).await.ok()?, entry })
    }
}

impl ProxyResponse {
    /// Creates a short plain text response.
    pub fn text(status: StatusCode, text: impl Into<Bytes>, outcome: Outcome) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        Self { status, headers, content: ResponseContent::Text(text.into()), outcome, from: None }
    }

    /// Creates an error response that has `reason` in its body and in `Proxy-Status`.
    pub fn from_reason(status: StatusCode, reason: &str) -> Self {
        let mut response = Self::text(status, format!("{reason}\n"), Outcome::Error);
        response.headers.extend(proxy_status_header_value(reason).map(|value| (PROXY_STATUS, value)));
        response
    }

    pub(super) fn only_if_cached_miss(request: &ClientRequest) -> Self {
        let text = format!(
            "Gateway Timeout\n\n{} is not cached, and the request allows only a cached response.\n",
            redact_secrets_in_urls(request.url.as_str())
        );
        Self::text(StatusCode::GATEWAY_TIMEOUT, text, Outcome::Miss)
    }

    /// Creates the error response for a failed request. `subject` is the requested resource and `name` is this node's
    /// name.
    pub fn from_fault(fault: &Fault, subject: &str, name: &str) -> Self {
        let status = fault.http_status();
        let subject = redact_login(subject);
        let title = fault.error_page_title().or(status.canonical_reason()).unwrap_or("Error");
        let outcome = if status == StatusCode::FORBIDDEN { Outcome::Denied } else { Outcome::Error };
        // The client of a named repository does not know upstream's URL, which can contain a token.
        let redact = |text: &str| redact_secrets_in_urls(text).into_owned();
        let (subject, reason) = (redact(&subject), redact(&fault.to_string()));
        let mut response =
            Self::text(status, format!("{title}\n\nimirror {name} could not serve {subject}:\n{reason}\n"), outcome);
        if let Ok(value) = HeaderValue::try_from(format!("{name}; fwd=miss; detail={}", fault.cause_label())) {
            response.headers.insert(CACHE_STATUS, value);
        }
        response.headers.extend(proxy_status_header_value(&reason).map(|value| (PROXY_STATUS, value)));
        if let Cause::Status { retry_after: Some(retry_after), .. } = &fault.cause {
            response.headers.insert(RETRY_AFTER, retry_after.clone());
        }
        response
    }

    /// Waits until an empty body has been verified. A client has such a body as soon as it has the headers, so the
    /// response could not be aborted later.
    ///
    /// # Errors
    /// Fails if the expected content is not empty.
    pub(super) async fn verify_if_empty(mut self) -> Result<Self, Fault> {
        if let ResponseContent::Partial(_, segments, _) | ResponseContent::Streamed(_, segments) = &self.content
            && segments.remaining_bytes() == Some(0)
            && let Some(reader) = self.content.reader_mut()
        {
            Box::pin(reader.next_chunk(0..u64::MAX)).await?;
        }
        Ok(self)
    }

    /// Replaces an error other than 404 or 410 with a redirect to `url`, because a server that refuses the node may
    /// still serve the client.
    pub fn or_redirect_to_upstream(self, url: &Url) -> Self {
        let is_error = self.status.is_client_error() || self.status.is_server_error();
        let is_final = matches!(self.status, StatusCode::NOT_FOUND | StatusCode::GONE);
        if !is_error || is_final {
            return self;
        }
        self.into_redirect_to(url)
    }

    /// Replaces a response that is of no use to the client with a redirect to `url`, and keeps the reason.
    pub fn into_redirect_to(self, url: &Url) -> Self {
        let Ok(location) = HeaderValue::from_bytes(url.as_str().as_bytes()) else {
            return Self::from_reason(StatusCode::BAD_REQUEST, "the URL cannot be the target of a redirect");
        };
        let proxy_status = self.headers.get(PROXY_STATUS).cloned();
        let proxy_status = proxy_status
            .or_else(|| proxy_status_header_value(&format!("{} responded with {}", url.host(), self.status)));
        // apt 2.6 confuses pipelined responses after one without a body.
        let mut redirect = Self::text(StatusCode::FOUND, "Found\n", self.outcome);
        // BusyBox's wget reads no header after `Location`.
        redirect.headers.extend(proxy_status.map(|proxy_status| (PROXY_STATUS, proxy_status)));
        redirect.headers.extend([(CACHE_CONTROL, HeaderValue::from_static("no-store")), (LOCATION, location)]);
        Self { from: self.from, ..redirect }
    }

    /// Returns whether the response has the requested file or range, or shows that the client already has it.
    pub fn delivers_file(&self) -> bool {
        self.status.is_success() || matches!(self.status, StatusCode::NOT_MODIFIED | StatusCode::RANGE_NOT_SATISFIABLE)
    }
}

/// Builds a `Proxy-Status` value. Characters that a string cannot contain unescaped become spaces (RFC 8941, section
/// 3.3.3).
fn proxy_status_header_value(details: &str) -> Option<HeaderValue> {
    let sanitise = |c: char| if matches!(c, ' '..='~') && !matches!(c, '"' | '\\') { c } else { ' ' };
    let details: String = details.chars().take(PROXY_STATUS_DETAILS_CHARS_MAX).map(sanitise).collect();
    HeaderValue::try_from(format!("imirror; details=\"{details}\"")).ok()
}

/// Builds the response headers from the cached headers.
pub(super) fn response_headers_from_cached(
    head: &CachedResponseHead,
    via: &HeaderValue,
    age: Option<u64>,
    cache_status: HeaderValue,
) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(head.headers.len() + 6);
    headers.extend(head.headers.clone());
    headers.remove(imirror_content::rules::supplier::SUPPLIER_HEADER);
    // Remove the cached `Date`. This node's HTTP server adds the current date, and `Age` tells how old the content is.
    headers.remove(DATE);
    append_via(&mut headers, via);
    if has_several_etags(&headers)
        && let Some(tag) = headers.get(ETAG).cloned()
    {
        headers.insert(ETAG, tag);
    }
    if let Some(age) = age {
        headers.insert(AGE, age.into());
        // Backdate `Date` by the age. A downstream cache computes the lifetime as `Expires` minus `Date` and then
        // subtracts `Age` (RFC 9111, section 4.2.1), so with the current date it would subtract the age twice.
        if headers.contains_key(EXPIRES)
            && let Ok(date) = HeaderValue::try_from(CachedDateHeader::format_now_minus(Duration::from_secs(age)))
        {
            headers.insert(DATE, date);
        }
    }
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(CACHE_STATUS, cache_status);
    headers
}

/// Sets or removes `Content-Length`.
pub(super) fn set_content_length(headers: &mut HeaderMap, length: Option<u64>) {
    match length {
        Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
        None => headers.remove(CONTENT_LENGTH),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_page_omits_the_token_in_upstreams_url() {
        let url = "https://example.org/0123456789abcdef0123456789abcdef/debian/InRelease";
        let response = ProxyResponse::from_fault(&Fault::internal(format!("{url} has failed")), url, "lab1");
        let ResponseContent::Text(text) = response.content else { panic!("an error has a text") };
        let shown = format!("{text:?} {:?}", response.headers);
        assert_eq!(shown.matches("https://example.org/***/debian/InRelease").count(), 3, "{shown}");
    }

    /// A downstream cache compares `Expires` with `Date` and accounts for the age itself (RFC 9111, sections 4.2.1 and
    /// 4.2.3).
    #[test]
    fn date_header_is_backdated_by_age_when_expires_is_present() {
        let date_header = |name: &'static str, age| {
            let mut headers = HeaderMap::new();
            headers.insert(DATE, HeaderValue::from_static("Mon, 02 Jan 2023 12:00:00 GMT"));
            headers.insert(name, HeaderValue::from_static("Mon, 02 Jan 2023 13:00:00 GMT"));
            let via = HeaderValue::from_static("1.1 lab1");
            let headers = response_headers_from_cached(
                &CachedResponseHead { status: StatusCode::OK, headers },
                &via,
                age,
                via.clone(),
            );
            headers.get(DATE).map(|date| date.to_str().unwrap().to_owned())
        };
        let ages_ago = Some(u64::from(u32::MAX));
        assert_eq!(date_header("expires", ages_ago).as_deref(), Some("Thu, 01 Jan 1970 00:00:00 GMT"));
        assert_eq!(
            (date_header("expires", None), date_header("last-modified", ages_ago)),
            (None, None),
            "the HTTP server adds the date"
        );
    }
}
