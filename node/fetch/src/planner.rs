//! Derives what a request needs, and what its fetch may do, from the settings and the repository's metadata.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use imirror_base::config;
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::family::{ContentClass, ExpectedContent, classify_url};
use imirror_content::repository::{ExpectedChecksum, KnownRepositories, MetadataGenerations, ResolvedUrl, root};
use imirror_content::rules::copies::{FreshnessPolicy, Requirement};
use imirror_content::rules::listed_versions::ListedVersions;
use imirror_content::rules::packages::RequestDirectives;
use imirror_content::rules::{FetchConditions, FetchPlan, FetchPurpose};
use imirror_upstream::Routes;

use super::request::PrefetchOptions;
use super::{CachingPolicy, ChecksumMismatches, FetchRequest, NodeHandles, PrefetchThrottle};

/// Creates the requirements of requests, and their [`FetchRequest`]s.
pub struct FetchPlanner {
    freshness: config::Freshness,
    trusts_peers: bool,
    routes: Arc<Routes>,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    checksum_mismatches: Arc<ChecksumMismatches>,
    clock: Clock,
}

impl FetchPlanner {
    pub(super) fn new(node: &NodeHandles) -> Arc<Self> {
        Arc::new(Self {
            freshness: node.options.freshness.clone(),
            trusts_peers: node.options.trusts_peers,
            routes: node.upstream.routes.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            clock: node.clock.clone(),
        })
    }

    /// Like [`Self::new_fetch_for`], for the `expected` content and a request without cache directives.
    pub fn new_fetch(&self, resolved: ResolvedUrl, expected: ExpectedContent, purpose: FetchPurpose) -> FetchRequest {
        let needed = self.requirement_for(&resolved.key, expected, RequestDirectives::default());
        self.new_fetch_for(resolved, needed, purpose)
    }

    /// Creates a fetch without a cached version that satisfies `needed`, and decides what it is allowed to do. The fetch is
    /// admitted as the node's own work, unless the caller replaces its requester with a client's.
    pub fn new_fetch_for(&self, resolved: ResolvedUrl, needed: Requirement, purpose: FetchPurpose) -> FetchRequest {
        let ResolvedUrl { key: url, sources } = resolved;
        let expected = &needed.expected;
        // The wrong content may have come from a parent cache, which would send it again.
        let mismatches = &self.checksum_mismatches;
        let has_failed = |digest| mismatches.has_digest_failed(digest) || mismatches.of_file(&url, digest).is_some();
        let conditions = FetchConditions {
            purpose,
            force_revalidate: needed.distrusts_parent_caches() || expected.digest().is_some_and(has_failed),
            may_be_damaged: false,
            is_top_level: root::locate_top_level_metadata(&url).is_some(),
            has_keyring: self.keyring_for(&url).is_some(),
            distrusts_peers: !self.trusts_peers,
            needs_own_uplink: sources.first().is_some_and(|source| !self.routes.may_send_to_peer(&url, source)),
        };
        let requester = self.routes.requester_for_node(&url, sources.first().unwrap_or(&url));
        FetchRequest {
            key: expected.cache_lookup_key(&url),
            is_for_build_tool: matches!(purpose, FetchPurpose::Client) && self.repos.is_build_file(&url),
            url,
            sources,
            preferred_mirror: None,
            named_mirror: None,
            plan: FetchPlan::new(expected, conditions),
            conditions,
            needed,
            stated_digest: None,
            stated_mirror: None,
            cached: None,
            trusts_dates: true,
            is_retry: false,
            is_for_hook: false,
            prefetch: None,
            requester,
            attempts: None,
            headers: HeaderMap::new(),
            caching: CachingPolicy::Repository { checked_at: None, damaged: None },
        }
    }

    /// Creates a prefetch request, which skips revalidation if any node has revalidated the file within `age`.
    pub fn new_prefetch(
        &self,
        resolved: ResolvedUrl,
        expected: ExpectedContent,
        age: Duration,
        throttle: &Arc<PrefetchThrottle>,
    ) -> FetchRequest {
        let prefetch = Some(PrefetchOptions { age, throttle: throttle.clone() });
        let fetch = self.new_fetch(resolved, expected, FetchPurpose::Prefetch);
        FetchRequest { prefetch, requester: fetch.requester.to_extra_work(), ..fetch }
    }

    /// Returns the requirement for a request whose `expected` content is already settled, such as the node's own.
    pub fn requirement_for(&self, url: &Url, expected: ExpectedContent, directives: RequestDirectives) -> Requirement {
        let listed = if expected.class == ContentClass::Package && expected.digest().is_none() {
            self.generations.listed_versions(url, &classify_url(url))
        } else {
            ListedVersions::default()
        };
        Requirement::new(expected, directives, listed, self.freshness_policy_for(url), self.clock.now())
    }

    /// Returns the URL under which `url` is cached, and the type and version of the content expected there. If
    /// `checksum` is given, the content must match it.
    pub fn cache_url_and_expected_content(
        &self,
        url: &Url,
        checksum: Option<&ExpectedChecksum>,
    ) -> (Url, ExpectedContent) {
        let ResolvedUrl { key, .. } = self.repos.resolve(url);
        let expected_from_url = classify_url(&key).expected_content();
        let expected =
            if let Some(checksum) = checksum { expected_from_url.with_checksum(checksum) } else { expected_from_url };
        (key, expected)
    }

    pub fn freshness_policy_for(&self, url: &Url) -> FreshnessPolicy {
        let config::Freshness { metadata, package, .. } = self.freshness;
        FreshnessPolicy { metadata, package, keep_fresh: self.repos.keep_fresh_for_url(url) }
    }

    /// Returns the keyring against which this top-level metadata must be verified, if one is configured.
    pub fn keyring_for(&self, top_level: &Url) -> Option<&Path> {
        let keyring = self.repos.keyring_for_url(top_level)?;
        root::locate_top_level_metadata(top_level)
            .is_some_and(|location| location.kind.lists_packages())
            .then_some(keyring)
    }
}
