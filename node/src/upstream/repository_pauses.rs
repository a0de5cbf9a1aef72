//! Rate limits of the named repositories that build tools use. Such a server blocks the site's public address for all
//! files, and further requests can prolong the block. After a 429 with `Retry-After`, the server therefore counts as
//! down on every node for that time, so that the site serves its copies without revalidation. A file that the site
//! lacks is still requested.
//!
//! The files of distributions neither start a pause nor obey one. Their mirrors also respond with 429 if there are too
//! many connections, and a pause would hide security updates.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, Response, StatusCode};

use super::health::parse_retry_after;
use super::records::{HealthRecordScope, ServerHealth};
use super::registries::REGISTRY_RETRY_AFTER_MAX;
use super::{UpstreamClient, UpstreamResponse};
use crate::cluster::site::Site;
use crate::config::Repo;
use crate::content::{KeyHash, Url};
use crate::family::{Family, classify_url};
use crate::fault::Fault;

/// A request is retried after a 429 only if `Retry-After` is at most this long. Anything longer indicates a block.
const RETRIED_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The servers that can be paused. The site keeps the pauses themselves.
pub(super) struct RepositoryPauses {
    /// The `upstreams` of all named repositories, each with a trailing slash.
    base_urls: Vec<String>,
    site: Site,
}

impl UpstreamClient {
    /// Lets the named repositories pause their revalidations. Call this once, before the node serves anybody.
    pub fn enable_repository_pauses(&self, repos: &BTreeMap<String, Repo>, site: Site) {
        let upstreams = repos.values().flat_map(|repo| &repo.upstreams).filter_map(|url| Url::parse(url).ok());
        let base_urls = upstreams.map(|url| format!("{}/", url.as_str().trim_end_matches('/'))).collect();
        self.0.repository_pauses.get_or_init(|| RepositoryPauses { base_urls, site });
    }

    /// Starts a pause if `response`, which is the final one to a request for `url`, demands it.
    pub(super) fn pause_repository_if_limited(&self, url: &Url, response: &UpstreamResponse) {
        if let Some(delay) = self.demanded_pause(response.status, &response.headers)
            && let Some((site, base_url)) = self.find_pausable_repository(url)
        {
            site.back_off_from_upstream(&KeyHash::of(base_url.as_bytes()), delay);
            // This record only makes the pause appear among the site's problems.
            let fault = Fault::from_http_status(url.host(), response.status, &response.headers);
            self.0.records.insert((HealthRecordScope::Url, base_url.into()), ServerHealth::Fault(fault), delay);
        }
    }

    /// Returns whether a response to a request for `url` starts a pause that is too long for the request to be retried.
    pub(super) fn is_long_repository_pause<B>(&self, url: &Url, response: &Response<B>) -> bool {
        self.demanded_pause(response.status(), response.headers()).is_some_and(|delay| delay > RETRIED_PAUSE_MAX)
            && self.find_pausable_repository(url).is_some()
    }

    fn demanded_pause(&self, status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
        parse_retry_after(headers, self.0.clock.now(), REGISTRY_RETRY_AFTER_MAX)
            .filter(|_| status == StatusCode::TOO_MANY_REQUESTS)
    }

    /// Returns an error if the revalidation of `url` is paused.
    pub(super) fn repository_pause_error(&self, url: &Url) -> Option<Fault> {
        let (site, base_url) = self.find_pausable_repository(url)?;
        let is_paused = !site.remaining_upstream_backoff(&KeyHash::of(base_url.as_bytes())).is_zero();
        is_paused.then(|| Fault::from_http_status(url.host(), StatusCode::TOO_MANY_REQUESTS, &HeaderMap::new()))
    }

    fn find_pausable_repository(&self, url: &Url) -> Option<(&Site, &str)> {
        let pauses = self.0.repository_pauses.get()?;
        Some((&pauses.site, pausable_base_url(&pauses.base_urls, url)?))
    }
}

/// Returns the innermost of `base_urls` that contains `url`, if that is a file for a build tool.
fn pausable_base_url<'b>(base_urls: &'b [String], url: &Url) -> Option<&'b str> {
    let base_url = base_urls.iter().filter(|base| url.as_str().starts_with(*base)).max_by_key(|base| base.len())?;
    matches!(classify_url(url).family, Some(Family::Maven | Family::Npm | Family::ReleaseAssets)).then_some(base_url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_covers_only_the_build_files_of_the_innermost_repository() {
        let base_urls = ["https://example.org/all/", "https://example.org/all/maven/"].map(String::from);
        for (path, expected) in [
            ("all/maven/org/lib/1.0/lib-1.0.jar", Some(1)),
            ("all/maven/org/lib/maven-metadata.xml", Some(1)),
            ("all/maven2/lib/-/lib-1.0.0.tgz", Some(0)),
            ("all/dists/stable/InRelease", None),
            ("all/pool/a_1_all.deb", None),
            ("other/org/lib/1.0/lib-1.0.jar", None),
        ] {
            let url = Url::parse(&format!("https://example.org/{path}")).unwrap();
            assert_eq!(pausable_base_url(&base_urls, &url), expected.map(|index: usize| &*base_urls[index]), "{path}");
        }
    }
}
