//! Decides whether a cached private file needs a new download, and which of the vendor's responses confirm it.

use http::header::{ETAG, LAST_MODIFIED};
use http::{HeaderMap, StatusCode};
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::rules::cache_control::Directives;
use imirror_content::rules::copies::damage::{Repetition, SMALL_FILE_BYTES_MAX};
use imirror_content::rules::quirks::is_placeholder_date;
use imirror_content::rules::version::{
    FileVersion, VersionOrder, date_header, has_reliable_etag, not_modified_confirms_cached_response,
};
use imirror_store::CacheEntry;
use imirror_upstream::UpstreamResponse;

/// Returns what a request with these `headers` suggests about the cached file.
pub(super) fn repetition_of(headers: &HeaderMap, is_repeated: bool) -> Repetition {
    if Directives::from_headers(headers).has("no-cache") {
        Repetition::Reload
    } else if is_repeated {
        Repetition::Repeated
    } else {
        Repetition::First
    }
}

/// Makes every repeated request download small metadata again. Such a file has no checksum, and damage to it keeps all
/// clients from its repository.
pub(super) fn repetition_for_copy(repetition: Repetition, copy: &CacheEntry) -> Repetition {
    let is_metadata = classify_url(&copy.url).class == ContentClass::MutableMetadata;
    let is_cheap = is_metadata && copy.size <= SMALL_FILE_BYTES_MAX;
    if is_cheap && repetition == Repetition::Repeated { Repetition::RepeatedSmallFile } else { repetition }
}

/// Returns whether a later response can prove that a file with these headers is unchanged.
pub(super) fn is_reusable(url: &Url, headers: &HeaderMap) -> bool {
    let has_real_date = date_header(headers, LAST_MODIFIED).is_some_and(|date| !is_placeholder_date(date));
    has_reliable_etag(headers) || (is_identified_by_date(url) && has_real_date)
}

/// Returns whether `response` proves that `copy` is current. `has_sent_date` says whether the request had
/// `If-Modified-Since`, which is the only condition that some CDNs evaluate. A 200 with the copy's validators and
/// length is proof too.
pub(super) fn confirms(copy: &CacheEntry, response: &UpstreamResponse, has_sent_date: bool) -> bool {
    let cached = &copy.head.headers;
    let names_version = response.headers.contains_key(ETAG) || is_identified_by_date(&copy.url);
    if response.status == StatusCode::NOT_MODIFIED {
        return (names_version || !has_sent_date) && not_modified_confirms_cached_response(cached, &response.headers);
    }
    let ours = FileVersion { headers: cached, total: Some(copy.size), digest: None };
    let theirs = FileVersion { headers: &response.headers, total: response.body.length(), digest: None };
    names_version && ours.compare(theirs, true) == VersionOrder::Same && !ours.definitely_differs_from(theirs, true)
}

/// A vendor that restores older metadata under the same name responds to `If-Modified-Since` with 304.
fn is_identified_by_date(url: &Url) -> bool {
    matches!(classify_url(url).class, ContentClass::Package | ContentClass::ImmutableMetadata)
}
