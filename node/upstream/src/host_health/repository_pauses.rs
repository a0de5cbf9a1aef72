//! Rate limits of the named repositories that build tools use. Such a server blocks the site's public address for all
//! files, and further requests can prolong the block. After a 429 with `Retry-After`, the server therefore counts as
//! down on every node, so that the site serves its copies without revalidation. A file that the site lacks is still
//! requested.
//!
//! The files of distributions neither start a pause nor obey one. Their mirrors also respond with 429 if there are too
//! many connections, and a pause would hide security updates.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode};
use imirror_base::config::Repo;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_content::rules::build_files::is_build_file;
use imirror_content::{KeyHash, Url};

use super::outages::{HONOURED_RETRY_AFTER_MAX, parse_retry_after};
use crate::request::UpstreamResponse;

/// The longest pause. A block can end long before its `Retry-After`, and only a request can show that.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A request is retried after a 429 only if `Retry-After` is at most this long. Anything longer indicates a block.
const RETRIED_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The servers that can be paused. The site keeps the pauses themselves.
pub(crate) struct RepositoryPauses {
    /// The `upstreams` of all named repositories, each with a trailing slash, and whether they have `keep_fresh`.
    base_urls: Vec<(String, bool)>,
    site: Site,
    clock: Clock,
}

impl RepositoryPauses {
    pub(crate) fn new(repos: &BTreeMap<String, Repo>, site: Site, clock: Clock) -> Self {
        let mut base_urls = Vec::new();
        for repo in repos.values() {
            for url in repo.upstreams.iter().filter_map(|url| Url::parse(url).ok()) {
                base_urls.push((format!("{}/", url.as_str().trim_end_matches('/')), repo.keep_fresh.is_some()));
            }
        }
        Self { base_urls, site, clock }
    }

    /// Returns the base URL of the repository whose pause applies to `url`.
    pub(super) fn base_url_for(&self, url: &Url) -> Option<&str> {
        pausable_base_url(&self.base_urls, url)
    }

    /// Pauses the repository at `base_url` on all nodes if `response` demands it, and returns the demanded time.
    pub(super) fn start_if_demanded(&self, base_url: &str, response: &UpstreamResponse) -> Option<Duration> {
        let delay = self.demanded_pause(response.status, &response.headers)?;
        self.site.back_off_from_upstream(&pause_key(base_url), delay.min(PAUSE_MAX));
        Some(delay)
    }

    /// Returns for how long `url` is avoided after a response that demands a pause of `retry_after`.
    pub(super) fn limit_pause_of_file(&self, url: &Url, retry_after: Duration) -> Duration {
        if self.base_url_for(url).is_some() { retry_after.min(PAUSE_MAX) } else { retry_after }
    }

    /// Returns whether a response to a request for `url` starts a pause that is too long for the request to be retried.
    pub(super) fn is_long_pause<B>(&self, url: &Url, response: &Response<B>) -> bool {
        self.demanded_pause(response.status(), response.headers()).is_some_and(|delay| delay > RETRIED_PAUSE_MAX)
            && self.base_url_for(url).is_some()
    }

    /// Returns an error if the revalidation of `url` is paused.
    pub(super) fn error_if_paused(&self, url: &Url) -> Option<Fault> {
        let base_url = self.base_url_for(url)?;
        let is_paused = !self.site.remaining_upstream_backoff(&pause_key(base_url)).is_zero();
        is_paused.then(|| Fault::from_http_status(url.host(), StatusCode::TOO_MANY_REQUESTS, &HeaderMap::new()))
    }

    fn demanded_pause(&self, status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
        if status != StatusCode::TOO_MANY_REQUESTS {
            return None;
        }
        parse_retry_after(headers, self.clock.now(), HONOURED_RETRY_AFTER_MAX)
    }
}

/// Returns the site's key for a pause.
fn pause_key(base_url: &str) -> KeyHash {
    KeyHash::of(format!("pause {base_url}").as_bytes())
}

/// Returns the innermost of `base_urls` that contains `url`, if that is a file for a build tool.
fn pausable_base_url<'b>(base_urls: &'b [(String, bool)], url: &Url) -> Option<&'b str> {
    let containing = base_urls.iter().filter(|(base, _)| url.as_str().starts_with(base));
    let (base_url, is_declared) = containing.max_by_key(|(base, _)| base.len())?;
    is_build_file(url, *is_declared).then_some(base_url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_covers_only_the_build_files_of_the_innermost_repository() {
        let base_urls =
            [("https://example.org/all/".to_owned(), true), ("https://example.org/all/maven/".to_owned(), false)];
        for (path, expected) in [
            ("all/maven/org/lib/1.0/lib-1.0.jar", Some(1)),
            ("all/maven/org/lib/maven-metadata.xml", Some(1)),
            ("all/maven2/lib/-/lib-1.0.0.tgz", Some(0)),
            ("all/lib", Some(0)),
            ("all/maven/lib", None),
            ("all/dists/stable/InRelease", None),
            ("all/pool/a_1_all.deb", None),
            ("other/org/lib/1.0/lib-1.0.jar", None),
        ] {
            let url = Url::parse(&format!("https://example.org/{path}")).unwrap();
            assert_eq!(
                pausable_base_url(&base_urls, &url),
                expected.map(|index: usize| &*base_urls[index].0),
                "{path}"
            );
        }
    }
}
