//! Recognises the responses that show an outage, parses `Retry-After`, and tracks which servers may appear in alarms.

use std::time::Duration;

use http::header::{DATE, RETRY_AFTER};
use http::{HeaderMap, StatusCode};
use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::repository::root::locate_top_level_metadata;
use imirror_content::rules::access::AccessRequest;
use quick_cache::sync::Cache;

/// Maximum time for which a URL is avoided after a 429 or 503 response, however long its `Retry-After` is.
pub(crate) const HONOURED_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

const PUBLIC_SERVERS_MAX: usize = 4096;

/// The servers (`HOST:PORT`) that have been asked for public repository content. Only they can appear in an alarm.
pub(super) struct PublicServers(Cache<String, ()>);

impl Default for PublicServers {
    fn default() -> Self {
        Self(Cache::new(PUBLIC_SERVERS_MAX))
    }
}

impl PublicServers {
    pub(super) fn record(&self, url: &Url, access: &AccessRequest) {
        if !access.is_private() {
            self.0.insert(url.host_and_port(), ());
        }
    }

    pub(super) fn contains(&self, server: &str) -> bool {
        self.0.contains_key(server)
    }
}

/// Returns whether a mirror lacks or refuses a package or top-level metadata. Clients also request signatures and
/// indexes that a working mirror does not have.
pub fn is_refusal_of_required_file(url: &Url, status: StatusCode) -> bool {
    if !matches!(status.as_u16(), 401 | 403 | 404 | 410) {
        return false;
    }
    classify_url(url).class == ContentClass::Package
        || locate_top_level_metadata(url).is_some_and(|metadata| metadata.kind.lists_packages())
}

pub(crate) fn is_overload_status(status: StatusCode) -> bool {
    matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}

/// Parses `Retry-After` (RFC 9110 section 10.2.3), capped at `max_wait`. A date is interpreted relative to the
/// response's `Date` header, so that clock skew does not matter.
pub(crate) fn parse_retry_after(headers: &HeaderMap, now: Timestamp, max_wait: Duration) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let wait = match value.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) if !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit()) => max_wait,
        Err(_) => {
            parse_date(value)?.since(headers.get(DATE).and_then(|now| parse_date(now.to_str().ok()?)).unwrap_or(now))
        }
    };
    let wait = wait.min(max_wait);
    if wait.is_zero() { None } else { Some(wait) }
}

fn parse_date(text: &str) -> Option<Timestamp> {
    httpdate::parse_http_date(text).ok().map(Timestamp::from_system_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timestamp_at_second(seconds: u64) -> Timestamp {
        Timestamp(1000 * seconds)
    }

    #[test]
    fn missing_package_or_release_counts_against_a_mirror_but_an_optional_file_does_not() {
        for (path, expected) in [
            ("pool/main/a/a_1_all.deb", true),
            ("dists/stable/Release", true),
            ("repodata/repomd.xml", true),
            ("repodata/repomd.xml.asc", false),
            ("core/os/x86_64/core.db.sig", false),
            ("dists/stable/main/i18n/Translation-de.xz", false),
            (".treeinfo", false),
        ] {
            let url = Url::parse(&format!("http://example.org/{path}")).unwrap();
            assert_eq!(is_refusal_of_required_file(&url, StatusCode::NOT_FOUND), expected, "{path}");
        }
    }

    #[test]
    fn retry_after_date_is_relative_to_server_clock() {
        let date = |text: &str| text.parse().unwrap();
        let headers = HeaderMap::from_iter([
            (RETRY_AFTER, date("Sun, 06 Nov 1994 08:49:37 GMT")),
            (DATE, date("Sun, 06 Nov 1994 08:49:07 GMT")),
        ]);
        for own_clock in [0, 784_111_700, 2_000_000_000] {
            assert_eq!(
                parse_retry_after(&headers, timestamp_at_second(own_clock), HONOURED_RETRY_AFTER_MAX),
                Some(Duration::from_secs(30))
            );
        }
    }

    #[test]
    fn retry_after_accepts_seconds_and_dates() {
        let wait = |value: &str| {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            parse_retry_after(&headers, timestamp_at_second(784_111_700), HONOURED_RETRY_AFTER_MAX).map(|d| d.as_secs())
        };
        for (value, expected) in [
            ("10", Some(10)),
            ("0", None),
            ("99999999999999999999999", Some(300)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(77)),
            ("Sun, 06 Nov 1993 08:49:37 GMT", None),
            ("soon", None),
            ("-1", None),
            ("", None),
        ] {
            assert_eq!(wait(value), expected, "{value:?}");
        }
    }
}
