//! Searches this node's cache index, package indexes and logs for `imirror why`. The privacy rules are applied here, so
//! a private request influences neither what a visitor sees nor what this node sends to a visitor's node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imirror_content::Url;
use imirror_content::family::{SearchPattern, classify_url, package_name_from_path};
use imirror_content::repository::{KnownRepositories, KnownRepository, MetadataGenerations, package_request_url};
use imirror_content::rules::build_files::{Form, RecordedStatus, without_own_labels};
use imirror_content::rules::outcome::Outcome;
use imirror_proxy::spelling::{canonical_spelling, common_spellings};
use imirror_store::{EntrySummary, Store};
use imirror_telemetry::redaction::redact_secrets_in_urls;
use imirror_telemetry::status::{Audience, LogEventKind, LoggedRequest, UrlLogEvent};
use imirror_telemetry::{Telemetry, reasons};

use super::FileRequestHistory;
use crate::search::scan::Requester;

/// The maximum number of matching URLs that `imirror why` takes from the cache, and separately from the package
/// indexes.
const MATCHING_URLS_MAX: usize = 1000;

/// The text that the user has typed after `imirror why`.
pub(super) enum SearchTarget {
    Url(Url),
    Name(SearchPattern),
}

/// One search on this node. All methods block on the disk.
pub(super) struct LocalSearch<'a> {
    pub(super) store: Store,
    pub(super) repos: Arc<KnownRepositories>,
    pub(super) generations: Arc<MetadataGenerations>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) audience: Audience,
    pub(super) requester: &'a Requester,
}

impl LocalSearch<'_> {
    /// Returns the history of each matching file. If no file has exactly the searched name, returns the files whose
    /// names contain it.
    pub(super) fn run(&self, target: &SearchTarget) -> Vec<FileRequestHistory> {
        let pattern = match target {
            SearchTarget::Url(url) => return vec![self.history_of_url(url)],
            SearchTarget::Name(pattern) => pattern,
        };
        let mut files = self.find_files(pattern.required_keyword(), |url| pattern.matches_full_name(url));
        if files.is_empty() {
            files = self.find_files(pattern.required_keyword(), |url| pattern.matches_part_of_display_name(url));
        }
        files.into_iter().map(|(url, requests)| self.history_with_events(&url, requests)).collect()
    }

    fn history_of_url(&self, url: &Url) -> FileRequestHistory {
        let is_visible = self.audience == Audience::Operator || self.is_public(url);
        let logged = comparable_url(url.as_str());
        let requests = self.logged_requests(url.host(), |request| {
            comparable_url(&request.url) == logged && (is_visible || was_served_from_cache(request))
        });
        if is_visible || !requests.is_empty() {
            self.history_with_events(url, requests)
        } else {
            FileRequestHistory { url: url.to_string(), ..FileRequestHistory::default() }
        }
    }

    /// Returns whether `url` is repository content that this node has cached or that repository metadata lists.
    fn is_public(&self, url: &Url) -> bool {
        let key = self.repos.resolve(url).key;
        let keys: Vec<_> =
            common_spellings(&key).into_iter().chain(Form::cache_urls(&key)).map(|url| url.key_hash()).collect();
        let mut is_cached = false;
        self.store.summarise_entries_for_keys(&keys, |entry| is_cached |= entry.class.is_repository_content());
        is_cached || self.generations.metadata_about_file(&key).is_some()
    }

    /// Returns the files whose URLs satisfy `is_match`, each with its past requests. Every such URL contains `keyword`.
    fn find_files(&self, keyword: &str, is_match: impl Fn(&str) -> bool) -> Vec<(Url, Vec<LoggedRequest>)> {
        let is_match = |url: &str| !self.requester.has_left() && is_match(url);
        let cache_key = |url: &Url| self.repos.resolve(url).key;
        // Group by cache key and canonical spelling, so that a file appears once for all mirrors and all clients.
        let mut files: BTreeMap<String, (Url, Vec<LoggedRequest>)> = BTreeMap::new();
        for key in self.cached_urls(is_match).iter().chain(&self.urls_in_package_indexes(is_match)).map(cache_key) {
            files.entry(canonical_spelling(key.as_str())).or_insert((key, Vec::new()));
        }
        // The access log omits the secrets in a URL, so requests are matched against the redacted URLs.
        let known: BTreeMap<String, Url> =
            files.values().map(|(key, _)| (comparable_url(key.as_str()), key.clone())).collect();
        let listed_mirrors = self.listed_mirrors();
        let file_of_request = |request: &LoggedRequest| {
            let key = cache_key(&Url::parse(&request.url).ok()?);
            let is_visible = self.audience == Audience::Operator || was_served_from_cache(request);
            // A request through a mirror list is logged with its mirror's URL, but cached under the list's.
            let in_lists = listed_mirrors.iter().filter(|_| is_visible).filter_map(|(mirror, repo)| {
                let path = request.url.strip_prefix(mirror).filter(|path| path.starts_with('/'))?;
                Some(repo.resolve_path(path).ok()?.key.to_string())
            });
            let mut names = [key.to_string(), request.url.clone()].into_iter().chain(in_lists);
            let known = names.find_map(|name| known.get(&comparable_url(&name)));
            known.cloned().or(is_visible.then_some(key))
        };
        for request in self.logged_requests(keyword, |it| is_match(&it.url) && file_of_request(it).is_some()) {
            if let Some(key) = file_of_request(&request) {
                files.entry(canonical_spelling(key.as_str())).or_insert((key, Vec::new())).1.push(request);
            }
        }
        files.into_values().collect()
    }

    /// Returns the base URL of each mirror in a mirror list, without its final slash.
    fn listed_mirrors(&self) -> Vec<(String, Arc<KnownRepository>)> {
        let mirrors_of = |repo: Arc<KnownRepository>| {
            repo.mirrors().into_iter().map(move |mirror| (mirror.as_str().trim_end_matches('/').into(), repo.clone()))
        };
        self.repos.repositories_with_mirror_lists().into_iter().flat_map(mirrors_of).collect()
    }

    fn logged_requests(&self, keyword: &str, is_match: impl Fn(&LoggedRequest) -> bool) -> Vec<LoggedRequest> {
        let Some(log) = self.telemetry.access_log() else { return Vec::new() };
        let mut requests = log.search(keyword, is_match, || self.requester.has_left());
        if self.audience == Audience::Visitor {
            requests.retain(|request| request.outcome != Some(Outcome::Pass));
            requests.iter_mut().for_each(|request| request.client.clear());
        }
        requests
    }

    /// Combines the requests for a file with its recent log events and failures.
    fn history_with_events(&self, url: &Url, requests: Vec<LoggedRequest>) -> FileRequestHistory {
        let key = self.repos.resolve(url).key;
        let urls = [key.as_str(), url.as_str()].into_iter().chain(requests.iter().map(|request| request.url.as_str()));
        let names: BTreeSet<String> = urls.map(comparable_url).collect();
        let is_same_file = |url: &str| !self.requester.has_left() && names.contains(&comparable_url(url));
        let failures = self.telemetry.recent_failures().into_iter().filter(|it| is_same_file(&it.what));
        let failures = failures.map(|failure| UrlLogEvent {
            at: failure.at,
            url: failure.what,
            why: failure.why,
            kind: LogEventKind::Notice,
        });
        let mut reasons: Vec<_> =
            reasons::recent_log_events_for_urls(is_same_file).into_iter().chain(failures).collect();
        if self.audience == Audience::Visitor {
            reasons.iter_mut().for_each(|reason| reason.url = comparable_url(&reason.url));
        }
        FileRequestHistory { url: url.to_string(), requests, reasons }
    }

    fn cached_urls(&self, is_match: impl Fn(&str) -> bool) -> Vec<Url> {
        let mut found = Vec::new();
        let add = |entry: EntrySummary<'_>| {
            let is_visible = self.audience == Audience::Operator || entry.class.is_repository_content();
            if is_visible && !RecordedStatus::is_cache_url(entry.url) && found.len() < MATCHING_URLS_MAX {
                found.extend(Url::parse(without_own_labels(entry.url)));
            }
        };
        // Ignore errors. If the cache index cannot be read, `imirror why` still reports matches from the package
        // indexes and the access log.
        let _ = self.store.for_each_entry_summary(is_match, add);
        found
    }

    /// Returns the URL of the newest version of each matching package in each package index.
    fn urls_in_package_indexes(&self, is_match: impl Fn(&str) -> bool) -> Vec<Url> {
        let mut found = Vec::new();
        for view in self.generations.repository_views() {
            let base = view.base.as_str().trim_end_matches('/');
            for catalogue in view.catalogues.iter().take_while(|_| !self.requester.has_left()) {
                let packages = (0..catalogue.len()).filter_map(|index| catalogue.package_summary(index));
                let packages = packages.filter(|package| is_match(&format!("{base}/{}", package.path)));
                let mut packages: Vec<_> = packages.take(MATCHING_URLS_MAX).collect();
                packages.sort_by(|a, b| catalogue.metadata_format().compare_versions(b.version, a.version));
                let mut names = BTreeSet::new();
                packages.retain(|package| names.insert(package_name_from_path(package.path)));
                found.extend(packages.iter().filter_map(|package| package_request_url(&view.base, package.path)));
            }
        }
        found.truncate(MATCHING_URLS_MAX);
        found
    }
}

/// Returns whether `request` was for repository content and was served from a cache, which proves that the file is
/// public. A miss proves nothing, because a request with credentials is logged in the same way.
fn was_served_from_cache(request: &LoggedRequest) -> bool {
    request.outcome.is_some_and(Outcome::avoided_upstream_download)
        && Url::parse(&request.url).is_ok_and(|url| classify_url(&url).class.is_repository_content())
}

/// Returns the form in which URLs are compared with the access log: without secrets, without the query string, and in
/// the canonical spelling.
fn comparable_url(url: &str) -> String {
    canonical_spelling(&redact_secrets_in_urls(url.split_inclusive('?').next().unwrap_or_default()))
}
