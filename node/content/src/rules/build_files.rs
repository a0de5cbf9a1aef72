//! The rules for the files of build tools. With `keep_fresh`, the administrator declares that every download from a named
//! repository is repository content, whatever its path.
//!
//! One URL can have several cache entries: one for each [`Form`], and a [`RecordedStatus`]. Their URLs end with a query
//! parameter of the node's own, so they are stored and shared like any other file.

use std::time::Duration;

use http::header::{ACCEPT, ACCEPT_ENCODING};
use http::{HeaderMap, HeaderValue, StatusCode};
use percent_encoding::percent_decode_str;

use super::access::Secret;
use crate::Url;
use crate::family::{ContentClass, Family, UrlClassification, belongs_to_one_version, classify_url, has_maven_layout};

/// How long upstream may be silent before a client gets a recorded status or a peer's headers. Gradle gives up after 30
/// seconds.
///
/// While upstream is silent, each recorded status takes this time and a probe of three seconds, until the host counts
/// as down after about a minute. The delay stays if a reverse proxy in front of the silent repository still responds
/// for `/`.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(10);

const OWN_PARAMETER: &str = "imirror-entry=";

/// Classifies `url`. `is_declared` is whether it belongs to a named repository with `keep_fresh`.
pub(crate) fn classify(url: &Url, is_declared: bool) -> UrlClassification {
    let by_path = classify_url(url);
    if !is_declared || by_path.class.is_repository_content() || may_leave_its_directory(url) {
        return by_path;
    }
    // `npm login` receives its token from a URL under `/-/v1/`.
    if url.path().contains("/-/v1/") || Secret::of(url, &HeaderMap::new()) != Secret::Nothing {
        return by_path;
    }
    let is_metadata = names_web_page(url) || Form::of_cache_url(url).is_some_and(|form| form.accept != BINARY);
    let class = if is_metadata { ContentClass::MutableMetadata } else { ContentClass::Package };
    UrlClassification { class, ..by_path }
}

/// Returns whether `url` is a file for a build tool. The packages and metadata of distributions never are.
pub fn is_build_file(url: &Url, is_declared: bool) -> bool {
    let classification = classify(url, is_declared);
    match classification.family {
        Some(family) => matches!(family, Family::Maven | Family::Npm | Family::ReleaseAssets),
        None => is_declared && classification.class.is_repository_content(),
    }
}

/// Returns whether a server could read part of the path as `..`. The node forwards paths unchanged.
pub fn may_leave_its_directory(url: &Url) -> bool {
    percent_decode_str(url.path()).decode_utf8_lossy().split(['/', '\\']).any(|segment| segment.starts_with(".."))
}

/// Returns whether HTML is the expected content of `url`. Gradle can find versions in a directory listing.
pub fn names_web_page(url: &Url) -> bool {
    (url.path().ends_with('/') || url.path().ends_with(".html")) && !classify_url(url).class.is_repository_content()
}

/// Returns whether `url` can be an alias such as `releases/latest`, from whose redirect a script reads a version.
pub fn may_be_alias(url: &Url) -> bool {
    !classify_url(url).class.is_repository_content() && !has_maven_layout(url)
}

/// A representation of a URL that clients select with their request headers.
#[derive(Debug, Clone, Copy)]
pub struct Form {
    label: &'static str,
    accept: &'static str,
    pub allows_gzip: bool,
}

/// npm's request for abbreviated metadata. Some registries refuse it without the alternatives.
const ABBREVIATED: &str = "application/vnd.npm.install-v1+json; q=1.0, application/json; q=0.8, */*";
const JSON: &str = "application/json";
const BINARY: &str = "application/octet-stream";

/// The start of the header that Java's own HTTP client sends for any file, which therefore states no preference.
const JAVA_DEFAULT: &str = "text/html, image/gif, image/jpeg, *";

/// The forms, in order of preference. Their labels are stored, and must never change.
const FORMS: [Form; 5] = [
    Form { label: "npm-gzip", accept: ABBREVIATED, allows_gzip: true },
    Form { label: "npm", accept: ABBREVIATED, allows_gzip: false },
    Form { label: "json-gzip", accept: JSON, allows_gzip: true },
    Form { label: "json", accept: JSON, allows_gzip: false },
    Form { label: "binary", accept: BINARY, allows_gzip: false },
];

impl Form {
    pub fn of_cache_url(url: &Url) -> Option<Self> {
        let label = own_label(url.as_str())?;
        FORMS.into_iter().find(|form| form.label == label)
    }

    /// Returns the URLs under which the forms of `url` are cached.
    pub fn cache_urls(url: &Url) -> impl Iterator<Item = Url> {
        FORMS.iter().filter_map(|form| with_own_label(url, form.label))
    }

    /// Makes an upstream request select this form.
    pub fn set_request_headers(self, headers: &mut HeaderMap) {
        headers.insert(ACCEPT, HeaderValue::from_static(self.accept));
        if self.allows_gzip {
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }
    }
}

/// Returns the URL under which the response to a request is cached, or `None` if its `Accept` header prefers a type that
/// no form requests.
pub fn cache_url_for_request(url: &Url, headers: &HeaderMap) -> Option<Url> {
    if classify_url(url).class.is_repository_content() {
        return Some(url.clone());
    }
    let text_of = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let accept = text_of(ACCEPT).unwrap_or("*/*");
    let accepts_gzip = text_of(ACCEPT_ENCODING).is_some_and(|list| list.split(',').any(|it| it.trim() == "gzip"));
    let preferred = if accept.starts_with(JAVA_DEFAULT) { "*/*" } else { preferred_media_type(accept) };
    let mut forms = FORMS.iter().filter(|form| preferred_media_type(form.accept) == preferred);
    match forms.find(|form| accepts_gzip || !form.allows_gzip) {
        Some(form) => with_own_label(url, form.label),
        None => (preferred == "*/*").then(|| url.clone()),
    }
}

/// Returns the first of the types with the highest quality, including any parameters such as a version. A named type
/// outranks a wildcard of the same quality.
fn preferred_media_type(accept: &str) -> &str {
    let ranges = accept.split(',').map(|range| {
        let weighted = range.rsplit_once(';').and_then(|(media_type, weight)| {
            Some((weight.trim().strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse().ok()?, media_type.trim()))
        });
        weighted.unwrap_or((1_f32, range.trim()))
    });
    let acceptable = ranges.rev().filter(|(quality, _)| *quality > 0.0);
    let best = acceptable.max_by(|a, b| a.0.total_cmp(&b.0).then((a.1 != "*/*").cmp(&(b.1 != "*/*"))));
    best.unwrap_or_default().1
}

/// Upstream's last response for a file that the site does not have. A build needs it again while upstream fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordedStatus {
    Missing,
    /// A HEAD request has succeeded.
    Exists,
}

impl RecordedStatus {
    pub const ALL: [Self; 2] = [Self::Missing, Self::Exists];

    pub fn cache_url(self, url: &Url) -> Option<Url> {
        with_own_label(url, self.label())
    }

    pub fn is_cache_url(url: &str) -> bool {
        own_label(url).is_some_and(|label| Self::ALL.iter().any(|status| status.label() == label))
    }

    /// Returns whether this status may replace an error for `url`. A deployment that gets 404 for a list of versions
    /// uploads a new list, and so erases all other versions. Any path that is not recognised can be such a list.
    pub fn is_safe_to_repeat(self, url: &Url) -> bool {
        const DERIVED_SUFFIXES: [&str; 7] = ["/", ".md5", ".sha1", ".sha256", ".sha512", ".asc", ".sig"];
        let is_derived = DERIVED_SUFFIXES.iter().any(|suffix| url.path().ends_with(suffix));
        self == Self::Exists || is_derived || belongs_to_one_version(url)
    }

    pub fn http_status(self) -> StatusCode {
        match self {
            Self::Missing => StatusCode::NOT_FOUND,
            Self::Exists => StatusCode::OK,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Exists => "exists",
        }
    }
}

/// Returns the URLs of all cache entries that `url` can have.
pub fn all_cache_urls(url: &Url) -> Vec<Url> {
    let mut files = vec![url.clone()];
    if !classify_url(url).class.is_repository_content() {
        files.extend(Form::cache_urls(url));
    }
    let records = files.iter().flat_map(|file| RecordedStatus::ALL.map(|status| status.cache_url(file)));
    records.flatten().chain(files.iter().cloned()).collect()
}

/// Returns the last value of the node's own query parameter. A client must not read or write an entry by such a URL.
pub fn own_label(url: &str) -> Option<&str> {
    url.split_once('?')?.1.rsplit('&').next()?.strip_prefix(OWN_PARAMETER)
}

/// Returns the URL by which clients request the entry that is cached under `url`.
pub fn without_own_labels(mut url: &str) -> &str {
    while let Some(label) = own_label(url) {
        url = &url[..url.len() - label.len() - OWN_PARAMETER.len() - 1];
    }
    url
}

fn with_own_label(url: &Url, label: &str) -> Option<Url> {
    let separator = if url.query().is_some() { '&' } else { '?' };
    Url::parse(&format!("{url}{separator}{OWN_PARAMETER}{label}")).ok()
}

#[cfg(test)]
mod tests {
    use super::super::header_map;
    use super::*;

    fn url(path: &str) -> Url {
        Url::parse(&format!("http://example.org/{path}")).unwrap()
    }

    #[test]
    fn declaration_covers_every_path_without_a_secret() {
        use ContentClass::{MutableMetadata, Other, Package};
        for (path, class) in [
            ("tool.zip", Package),
            ("tool.zip?raw=true", Package),
            ("org/lib/", MutableMetadata),
            ("lib?imirror-entry=npm-gzip", MutableMetadata),
            ("tool.zip?token=1", Other),
            ("-/v1/done/1", Other),
            ("a/%2e%2e/tool.zip", Other),
        ] {
            let declared = classify(&url(path), true);
            assert_eq!(declared.class, class, "{path}");
            assert_eq!(declared.expected_content().may_change(), class != Other, "{path}");
            assert_eq!(classify(&url(path), false).class, Other, "{path}");
        }
    }

    #[test]
    fn missing_list_of_versions_is_never_repeated() {
        for (path, expected) in [
            ("org/lib/1.0/lib-1.0.module", true),
            ("org/lib/2-SNAPSHOT/lib-2-SNAPSHOT.pom", true),
            ("lib/-/lib-1.0.0.tgz", true),
            ("org/lib/maven-metadata.xml", false),
            ("org/lib/2-SNAPSHOT/maven-metadata.xml", false),
            ("lib?imirror-entry=json", false),
            ("charts/index.yaml", false),
            ("charts/1.0/index.yaml", false),
            ("a/releases/download/charts/index.yaml", false),
            ("a/releases/download/v1/versions.json", false),
            ("updates/1.0/content.jar", false),
            ("01-index.tar.gz", false),
            ("specs.4.8.gz", false),
            ("org/lib/1.0/ivy-1.0.xml", true),
            ("org/lib/1.0/ivys/ivy.xml", true),
            ("org/lib/1.0/jars/lib.jar", true),
            ("org/plugin_2.12_1.0/1.1/plugin-1.1.pom", true),
            ("a/releases/download/v1.2-rc1/tool", true),
            ("a/releases/download/nightly/tool.zip", true),
            ("lib/-/lib-1.0.0-canary.1.tgz", true),
            ("tool-9.3.1-bin.zip", true),
            ("tool.zip.sha256", true),
            ("org/lib/", true),
        ] {
            assert_eq!(RecordedStatus::Missing.is_safe_to_repeat(&url(path)), expected, "{path}");
        }
    }

    #[test]
    fn request_headers_select_the_cache_entry() {
        for (path, accept, coding, expected) in [
            ("lib", ABBREVIATED, "gzip,deflate", Some("lib?imirror-entry=npm-gzip")),
            ("lib", JSON, "gzip;q=0", Some("lib?imirror-entry=json")),
            ("lib?a=1", BINARY, "gzip", Some("lib?a=1&imirror-entry=binary")),
            ("lib", "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2", "gzip", Some("lib")),
            ("lib", "*/*, text/csv;q=0.5", "gzip", Some("lib")),
            ("lib", "application/json, text/plain, */*", "", Some("lib?imirror-entry=json")),
            ("lib", "application/xml, */*;q=0.1", "gzip", None),
            ("lib", "application/json;Q=0.1, application/xml", "gzip", None),
            ("lib", "application/json; version=2", "gzip", None),
            ("lib", "application/json;q=0", "gzip", None),
            ("lib", "*/*, application/xml", "gzip", None),
            ("lib", "text/csv", "gzip", None),
            ("lib/-/lib-1.0.0.tgz", JSON, "gzip", Some("lib/-/lib-1.0.0.tgz")),
        ] {
            let headers = header_map(&[("accept", accept), ("accept-encoding", coding)]);
            let requested = url(path);
            assert_eq!(cache_url_for_request(&requested, &headers), expected.map(url), "{path} {accept}");
            assert!(all_cache_urls(&requested).iter().all(|it| without_own_labels(it.as_str()) == requested.as_str()));
        }
    }
}
