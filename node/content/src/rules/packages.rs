//! Interprets the headers of requests and responses for repository content. `copies.rs` decides which copy is served.

use std::io::Read;
use std::time::Duration;

use flate2::read::GzDecoder;
use http::header::{
    AGE, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, DATE, ETAG, IF_MODIFIED_SINCE, IF_NONE_MATCH,
    PRAGMA, RANGE, SERVER,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use imirror_base::os::clock::Timestamp;

use super::age::age_header;
use super::build_files::{Form, names_web_page};
use super::cache_control::Directives;
use super::storing::{
    CachedResponseHead, NotCachedReason, ensure_date_header, filter_headers, is_end_to_end_header,
    merge_updated_headers, refuse_caching_if,
};
use super::variant::vary_members;
use super::version::{add_etags, not_modified_confirms_cached_response};
use crate::Url;
use crate::family::{self, ContentClass, ExpectedContent, RegistryPath};

/// The parts of a client's request that affect whether a cached copy can be served.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestDirectives {
    /// Whether the client requires revalidation, with `no-cache`, `max-age=0` or `Pragma: no-cache`.
    pub revalidate: bool,
    /// Whether the client accepts only a cached response. Squid sends `only-if-cached` when this node is its sibling.
    pub only_if_cached: bool,
    /// Whether the client already has part of the file (`Range`) or a version of the file (conditional headers). If so,
    /// a stale cached copy could be mixed with the client's data or replace newer data.
    pub has_local_copy: bool,
}

impl RequestDirectives {
    /// The directives of a request that must not reach upstream, and accepts a stale copy.
    pub const ONLY_IF_CACHED: Self = Self { revalidate: false, only_if_cached: true, has_local_copy: false };

    pub fn from_headers(headers: &HeaderMap) -> Self {
        let directives = Directives::from_headers(headers);
        let pragma = !headers.contains_key(CACHE_CONTROL) && headers.get(PRAGMA).is_some_and(|v| v == "no-cache");
        let is_max_age_zero = directives.directive_duration("max-age") == Some(Duration::ZERO);
        Self {
            revalidate: directives.has("no-cache") || is_max_age_zero || pragma,
            only_if_cached: directives.has("only-if-cached"),
            has_local_copy: [RANGE, IF_MODIFIED_SINCE, IF_NONE_MATCH].iter().any(|name| headers.contains_key(name)),
        }
    }
}

/// Checks whether a response with repository content can be stored in a shared cache (RFC 9111 section 3).
pub fn check_storable(url: &Url, status: StatusCode, headers: &HeaderMap) -> Result<(), NotCachedReason> {
    let directives = Directives::from_headers(headers);
    refuse_caching_if(status != StatusCode::OK && status != StatusCode::PARTIAL_CONTENT, NotCachedReason::Status)?;
    // Ignore `private` for content that is addressed by digest. Some storage services mark every response as private,
    // although the node requests this content without credentials. An OSTree delta is named after a commit's digest.
    let is_public = RegistryPath::parse(url.path()).is_some_and(|registry_path| registry_path.digest().is_some())
        || matches!(family::classify_url(url).family, Some(family::Family::ByDigest | family::Family::Ostree));
    refuse_caching_if(directives.has("private") && !is_public, NotCachedReason::Private)?;
    refuse_caching_if(directives.has("no-store"), NotCachedReason::NoStore)?;
    // The node always sends the same request headers for repository content, so only `Vary: *` matters.
    refuse_caching_if(vary_members(headers).any(|name| name == b"*"), NotCachedReason::Varies)?;
    // If the node requested `identity`, an encoded response must not be shared. The exception is servers that label an
    // already compressed file, such as `Packages.gz`, with its own compression format.
    let matches_file_type = |coding: &HeaderValue| {
        let coding = String::from_utf8_lossy(coding.as_bytes()).to_ascii_lowercase();
        match coding.strip_prefix("x-").unwrap_or(&coding) {
            "identity" => true,
            "gzip" if Form::of_cache_url(url).is_some_and(|form| form.allows_gzip) => true,
            "gzip" => [".gz", ".tgz"].iter().any(|suffix| url.path().ends_with(suffix)),
            "bzip2" => url.path().ends_with(".bz2"),
            "xz" => url.path().ends_with(".xz"),
            "zstd" => url.path().ends_with(".zst"),
            _ => false,
        }
    };
    refuse_caching_if(!headers.get_all(CONTENT_ENCODING).iter().all(matches_file_type), NotCachedReason::Encoded)
}

/// Returns whether a copy can be served as the file at `url`. A release that did not recognise that URL may have cached it
/// by RFC 9111, and such an entry can be an error page, a redirect, a list of variants, or compressed for one client.
pub fn is_plain_file(url: &Url, cached_as: ContentClass, head: &CachedResponseHead) -> bool {
    cached_as.is_repository_content() || check_storable(url, head.status, &head.headers).is_ok()
}

/// Returns whether the response is a web page, such as a mirror's error page or a captive portal, instead of the
/// requested file. The decision is based on the first bytes of the body, because mirrors and captive portals both send
/// wrong content types. A package labelled as HTML must also have the magic number of its file type.
pub fn is_unexpected_web_page(expected: &ExpectedContent, url: &Url, headers: &HeaderMap, first_bytes: &[u8]) -> bool {
    if expected.class == ContentClass::MutableMetadata && names_web_page(url) {
        return false;
    }
    if family::is_html(first_bytes) {
        return true;
    }
    let may_be_compressed = Form::of_cache_url(url).is_some_and(|form| form.allows_gzip);
    if may_be_compressed && is_gzipped_html(first_bytes) {
        return true;
    }
    let is_package = expected.class == ContentClass::Package;
    is_package && has_html_content_type(headers) && !family::first_bytes_match_file_type(url, first_bytes)
}

fn is_gzipped_html(first_bytes: &[u8]) -> bool {
    const UNPACKED_BYTES_MAX: u64 = 4096;
    let mut unpacked = Vec::new();
    // The input is usually truncated, so an error is expected. The bytes that were unpacked before it are kept.
    let _ = GzDecoder::new(first_bytes).take(UNPACKED_BYTES_MAX).read_to_end(&mut unpacked);
    family::is_html(&unpacked)
}

/// Returns whether `Content-Type` is HTML or XHTML.
pub fn has_html_content_type(headers: &HeaderMap) -> bool {
    let media_type = headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    let media_type = media_type.split(|b| *b == b';').next().unwrap_or_default().trim_ascii();
    media_type.eq_ignore_ascii_case(b"text/html") || media_type.eq_ignore_ascii_case(b"application/xhtml+xml")
}

/// Returns the headers to cache with a repository file, without headers that are specific to one server. `Age` is kept,
/// but is used only to shorten the freshness lifetime.
pub fn status_and_headers_to_cache(headers: &HeaderMap, received_at: Timestamp) -> CachedResponseHead {
    let mut kept = headers_to_store(headers);
    ensure_date_header(&mut kept, received_at);
    CachedResponseHead { status: StatusCode::OK, headers: kept }
}

/// Merges the headers of a 304 into the cached headers (RFC 9111 3.2). Headers that describe the cached body are not
/// changed. `Date` is not changed either, because the gap between `Last-Modified` and the original `Date` determines
/// whether `Last-Modified` is a strong validator.
pub fn merge_not_modified_headers(head: &CachedResponseHead, headers: &HeaderMap) -> CachedResponseHead {
    let mut updated = head.clone();
    updated.headers.remove(AGE);
    // The strong form of a cached weak tag belongs to the uncompressed bytes.
    if !not_modified_confirms_cached_response(&head.headers, headers) {
        add_etags(&mut updated.headers, headers);
    }
    let mut updates = headers_to_store(headers);
    for name in [CONTENT_TYPE, DATE, ETAG] {
        updates.remove(name);
    }
    merge_updated_headers(&mut updated.headers, &updates);
    updated
}

fn headers_to_store(headers: &HeaderMap) -> HeaderMap {
    filter_headers(headers, |name| is_end_to_end_header(name) && *name != CONTENT_RANGE && *name != SERVER)
}

/// Returns the response's explicit lifetime for a shared cache (RFC 9111 4.2.1), minus its age on arrival.
pub(crate) fn remaining_explicit_lifetime(headers: &HeaderMap) -> Option<Duration> {
    let directives = Directives::from_headers(headers);
    if directives.has("no-cache") {
        return None;
    }
    let lifetime = directives.directive_duration("s-maxage").or_else(|| directives.directive_duration("max-age"))?;
    Some(lifetime.saturating_sub(age_header(headers)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::variant::Variants;
    use http::header::HeaderName;

    fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v))).collect()
    }

    #[test]
    fn private_encoded_and_error_responses_are_not_cached() {
        let url = |path: &str| Url::parse(&format!("http://example.org/{path}")).unwrap();
        let ok = |pairs: &[_]| check_storable(&url("a.deb"), StatusCode::OK, &header_map(pairs));
        assert_eq!(ok(&[]), Ok(()));
        for harmless in
            ["Accept-Encoding, User-Agent", "Authorization,Cookie", "Origin, Access-Control-Request-Headers", ""]
        {
            assert_eq!(ok(&[("vary", harmless)]), Ok(()), "{harmless}");
        }
        for star in ["*", "Accept, *"] {
            assert_eq!(ok(&[("vary", star)]), Err(NotCachedReason::Varies), "{star}");
        }
        assert_eq!(ok(&[("cache-control", "max-age=600, PRIVATE")]), Err(NotCachedReason::Private));
        assert_eq!(ok(&[("cache-control", "No-Store")]), Err(NotCachedReason::NoStore));
        assert_eq!(ok(&[("content-encoding", "gzip")]), Err(NotCachedReason::Encoded));
        for (path, coding, matches_file_type) in [
            ("Packages.gz", "x-gzip", true),
            ("Packages.gz", "GZIP", true),
            ("Packages.xz", "gzip", false),
            ("Packages", "gzip", false),
            ("primary.xml.zst", "zstd", true),
        ] {
            let stored = check_storable(&url(path), StatusCode::OK, &header_map(&[("content-encoding", coding)]));
            assert_eq!(stored.is_ok(), matches_file_type, "{path} {coding}");
        }
        assert_eq!(
            check_storable(&url("a.deb"), StatusCode::NOT_FOUND, &header_map(&[])),
            Err(NotCachedReason::Status)
        );
    }

    #[test]
    fn other_content_is_a_plain_file_only_if_it_could_be_stored_as_a_package() {
        let url = Url::parse("http://example.org/a.deb").unwrap();
        let head = |status, headers: &[_]| CachedResponseHead { status, headers: header_map(headers) };
        let variants = Variants::add(None, &url, &HeaderMap::new(), &[http::header::ACCEPT], "1".into()).variants;
        for (head, expected) in [
            (head(StatusCode::OK, &[]), true),
            (head(StatusCode::NOT_FOUND, &[]), false),
            (head(StatusCode::OK, &[("content-encoding", "gzip")]), false),
            (variants.to_cached_head(), false),
        ] {
            assert_eq!(is_plain_file(&url, ContentClass::Other, &head), expected, "{head:?}");
        }
    }

    #[test]
    fn private_image_layer_is_cached_but_private_tag_manifest_is_not() {
        let check = |path: &str| {
            let url = Url::parse(&format!("https://registry.example.org/v2/tools/{path}")).unwrap();
            check_storable(&url, StatusCode::OK, &header_map(&[("cache-control", "private, max-age=0")]))
        };
        assert_eq!(check(&format!("blobs/sha256:{}", "ab".repeat(32))), Ok(()));
        assert_eq!(check("manifests/latest"), Err(NotCachedReason::Private));
    }

    #[test]
    fn private_ostree_object_is_cached_but_private_summary_is_not() {
        let check = |path: &str| {
            let url = Url::parse(&format!("https://example.org/repo/{path}")).unwrap();
            check_storable(&url, StatusCode::OK, &header_map(&[("cache-control", "private, max-age=0")]))
        };
        assert_eq!(check(&format!("objects/ab/{}.filez", "ab".repeat(31))), Ok(()));
        assert_eq!(check("deltas/ab/cdef/0"), Ok(()));
        assert_eq!(check("summary"), Err(NotCachedReason::Private));
    }

    #[test]
    fn web_page_is_detected_by_content_despite_content_type() {
        let html = ["text/html; charset=utf-8", "TEXT/HTML", "text/html ;x", "Application/XHTML+xml;q"];
        for media_type in html.into_iter().chain(["application/octet-stream", "text/html5-package"]) {
            let headers = header_map(&[("content-type", media_type)]);
            let is_page = |path: &str, first_bytes: &[u8]| {
                let url = Url::parse(&format!("http://example.org/{path}")).unwrap();
                is_unexpected_web_page(&family::classify_url(&url).expected_content(), &url, &headers, first_bytes)
            };
            for path in ["pool/a_1_amd64.deb", "dists/stable/InRelease"] {
                assert!(is_page(path, b"\n <!DOCTYPE html><p>Log in"), "{media_type}");
                assert!(!is_page(path, b"!<arch>\ndebian-binary"), "{media_type}");
            }
            assert!(!is_page("dists/stable/InRelease", b"Origin: Lab\n"), "{media_type}");
            assert_eq!(is_page("pool/a_1_amd64.deb", b"Access denied\n"), html.contains(&media_type), "{media_type}");
        }
    }

    #[test]
    fn compressed_web_page_is_not_taken_for_npm_metadata() {
        let url = Url::parse("http://example.org/lib?imirror-entry=json-gzip").unwrap();
        let expected = crate::rules::build_files::classify(&url, true).expected_content();
        let headers = header_map(&[("content-type", "text/html"), ("content-encoding", "gzip")]);
        for (text, is_page) in [("<!DOCTYPE html><p>Maintenance", true), ("{}", false)] {
            let mut packed = Vec::new();
            let mut encoder = flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::default());
            encoder.read_to_end(&mut packed).unwrap();
            for length in [packed.len(), packed.len() - 8] {
                assert_eq!(is_unexpected_web_page(&expected, &url, &headers, &packed[..length]), is_page, "{text}");
            }
        }
    }

    #[test]
    fn freshness_lifetime_follows_the_response_headers() {
        let lifetime_for = |value: &'static str| {
            remaining_explicit_lifetime(&header_map(&[("cache-control", value)])).map(|d| d.as_secs())
        };
        assert_eq!(lifetime_for("max-age=600"), Some(600));
        assert_eq!(lifetime_for("max-age=600, s-maxage=5"), Some(5));
        assert_eq!(lifetime_for("max-age=99999999999999999999"), Some(1 << 31));
        assert_eq!(lifetime_for("max-age=-1"), Some(0));
        assert_eq!(lifetime_for("max-age=600, no-cache"), None);
        assert_eq!(lifetime_for("public"), None);
        for (age, remaining) in [("100", 500), ("99999999999999999999", 0)] {
            let headers = header_map(&[("cache-control", "max-age=600"), ("age", age)]);
            assert_eq!(remaining_explicit_lifetime(&headers), Some(Duration::from_secs(remaining)));
        }
    }

    #[test]
    fn not_modified_does_not_strengthen_a_weak_tag() {
        let head = CachedResponseHead { status: StatusCode::OK, headers: header_map(&[("etag", "W/\"a\"")]) };
        assert_eq!(merge_not_modified_headers(&head, &header_map(&[("etag", "\"a\"")])).headers, head.headers);
    }

    #[test]
    fn not_modified_updates_headers_except_date_and_content_type() {
        let original_date = ("date", "Mon, 02 Jan 2023 03:04:05 GMT");
        let response = header_map(&[("etag", "\"a\""), ("content-type", "x/y"), ("set-cookie", "a=b"), ("x", "1")]);
        let received_at = Timestamp::from_system_time(httpdate::parse_http_date(original_date.1).unwrap());
        let head = status_and_headers_to_cache(&response, received_at);
        let later = ("date", "Tue, 03 Jan 2023 03:04:05 GMT");
        let new = merge_not_modified_headers(
            &head,
            &header_map(&[("x", "2"), ("content-length", "0"), ("content-type", "text/plain"), later]),
        );
        assert_eq!(new.headers, header_map(&[("etag", "\"a\""), ("content-type", "x/y"), ("x", "2"), original_date]));
        assert_eq!(
            status_and_headers_to_cache(&header_map(&[later]), Timestamp::default()).headers,
            header_map(&[later])
        );
    }
}
