//! Decides which mirrors a fetch tries and in which order, from what each of them has recently shown.
//!
//! A lagging mirror can have different content under the same file name, so such files are requested first from the mirror
//! that has the served version of the repository's top-level metadata.
//!
//! For any other file without a digest, the client's own mirror decides, unless it fails, lacks the file or is silent.
//! The order of `upstreams` applies to files with a digest, to `aliases` and to `/NAME/`.
//! If the first of those mirrors is silent for a few seconds, the next one decides the version, even if it lags.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_content::family::{ContentClass, classify_url, signed_package};
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::supplier::find_supplier;
use imirror_content::{Digest, Url};
use imirror_protocol::download::timeouts;
use imirror_store::{CacheEntry, Store};
use imirror_telemetry::status::MirrorWeakness::SingleRange;
use imirror_upstream::{HostHealth, Routes, UplinkChecks, UpstreamClient};

use super::{ChecksumMismatches, FetchRequest, NodeHandles};

/// Maximum number of upstream URLs that a fetch or download tries, unless the administrator has configured more.
const MIRRORS_TRIED_MAX: usize = 6;

/// Ranks the mirrors of a fetch. Ranking can start a background probe of a silent mirror, through
/// [`UplinkChecks::should_avoid_silent_mirror`].
pub struct MirrorOrder {
    store: Store,
    routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    uplink_checks: Arc<UplinkChecks>,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    checksum_mismatches: Arc<ChecksumMismatches>,
}

impl MirrorOrder {
    pub(super) fn new(node: &NodeHandles) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            routes: node.upstream.routes.clone(),
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            uplink_checks: node.upstream.uplink_checks.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
        })
    }

    /// Returns the upstream URLs for `fetch` in the order in which to try them. If the digest is known, they include
    /// other mirrors of the same repository.
    pub(super) fn mirrors_to_try(&self, fetch: &FetchRequest) -> Vec<Url> {
        let mut mirrors = match fetch.needed.expected.digest() {
            Some(_) => self.append_known_mirrors(&fetch.url, fetch.sources.clone()),
            None => fetch.sources.clone(),
        };
        // Any client can make its server known as a mirror, so such a server gets no second chance.
        mirrors.retain(|mirror| {
            fetch.sources.contains(mirror) || !self.has_sent_wrong_content(mirror, fetch.needed.expected.digest())
        });
        self.order_by_health(mirrors, fetch)
    }

    /// Returns the mirrors that are worth trying, with the most promising first.
    pub(super) fn order_by_health(&self, mut mirrors: Vec<Url>, fetch: &FetchRequest) -> Vec<Url> {
        mirrors.sort_by_cached_key(|mirror| self.drawbacks_of(mirror, fetch));

        // A proxy with a list of allowed hosts refuses most mirrors at once, and those do not count.
        let limit = self.mirror_limit(fetch);
        let last =
            (0..mirrors.len()).filter(|index| !self.host_health.may_proxy_refuse(&mirrors[*index])).nth(limit - 1);
        mirrors.truncate(last.map_or(limit.max(fetch.sources.len()), |last| last + 1));
        mirrors
    }

    /// Returns how many mirrors `fetch` tries, apart from those that a parent proxy refuses.
    pub(super) fn mirror_limit(&self, fetch: &FetchRequest) -> usize {
        MIRRORS_TRIED_MAX.max(self.repos.configured_upstream_count(&fetch.url))
    }

    /// Returns whether there is no reason to try `mirror` after another.
    pub(super) fn is_first_choice(&self, mirror: &Url, fetch: &FetchRequest) -> bool {
        !self.drawbacks_of(mirror, fetch).contains(&true)
    }

    /// Returns whether `mirror` is the one that `fetch` must wait for, and is behind a parent proxy. That proxy may be silent
    /// or slow because it scans the file, and would download the file again for a request to any other mirror.
    pub(super) fn may_be_scanning(&self, mirror: &Url, fetch: &FetchRequest) -> bool {
        (fetch.own_mirror() == Some(mirror) || fetch.prefetch.is_some()) && self.routes.uses_parent_proxy(mirror)
    }

    /// Returns `sources` followed by the other known mirrors of the same repository. No client has named those for this
    /// file, so they are admitted like the node's own work. Plain HTTP would reveal the name of a file that HTTPS hides.
    pub fn append_known_mirrors(&self, url: &Url, mut sources: Vec<Url>) -> Vec<Url> {
        let needs_https = sources.iter().all(Url::is_https);
        for other in self.generations.urls_on_other_mirrors(url) {
            if (other.is_https() || !needs_https)
                && !sources.contains(&other)
                && self.routes.permits_own_work_on(&other)
            {
                sources.push(other);
            }
        }
        sources
    }

    /// Lists the reasons to try `mirror` later, with the most serious first.
    fn drawbacks_of(&self, mirror: &Url, fetch: &FetchRequest) -> [bool; 7] {
        let digest = fetch.needed.expected.digest();
        // If nothing verifies the metadata, passing over the client's mirror could hide an update.
        let decides_version = fetch.conditions.is_top_level && digest.is_none() && !fetch.plan.needs_signature_check();
        [
            self.host_health.known_outage_error(mirror).is_some(),
            !decides_version && self.has_sent_wrong_content(mirror, digest),
            self.uplink_checks.should_avoid_silent_mirror(mirror, &fetch.requester),
            // Any client can make its server known as a mirror, so speed alone is no reason to use such a server.
            !fetch.sources.contains(mirror),
            digest.is_some() && self.host_health.is_blocked_by_proxy(mirror),
            fetch.is_zchunk() && self.host_health.has_weakness(mirror, SingleRange),
            fetch.preferred_mirror.as_ref().is_some_and(|preferred| preferred != mirror),
        ]
    }

    /// Returns why a request that has a copy to fall back on should not wait for `mirror`. Metadata waits for a mirror that
    /// has only been silent, because a stale copy would hide updates.
    pub(super) fn reason_not_to_wait_for(&self, mirror: &Url, fetch: &FetchRequest) -> Option<Fault> {
        if let Some(fault) = self.host_health.known_outage_error(mirror) {
            return Some(fault);
        }
        let is_package = fetch.needed.expected.class == ContentClass::Package;
        if is_package && self.uplink_checks.should_avoid_silent_mirror(mirror, &fetch.requester) {
            return Some(no_response_fault(mirror, timeouts::SILENT_MIRROR));
        }
        None
    }

    /// Returns whether `mirror` has sent wrong content for `digest`, or its host has recently contradicted its
    /// repository's metadata.
    pub fn has_sent_wrong_content(&self, mirror: &Url, digest: Option<&Digest>) -> bool {
        self.host_health.has_host_sent_wrong_content(mirror)
            || digest.is_some_and(|digest| self.checksum_mismatches.has_mirror_failed(mirror, digest))
    }

    /// Makes `fetch` prefer the mirror of the served metadata, if it is for an index or for a rebuilt package.
    pub(super) async fn prefer_mirror_of_served_metadata(&self, fetch: &mut FetchRequest) {
        if fetch.preferred_mirror.is_none()
            && let Some(top_level) = self.top_level_to_match(fetch)
            && let Ok(Some(entry)) = self.store.lookup(top_level.key_hash()).await
        {
            self.prefer_mirror_of_metadata(fetch, &top_level, &entry);
        }
    }

    /// Makes `fetch` prefer the mirror that has sent `entry`, a version of the metadata with the cache URL `top_level`.
    fn prefer_mirror_of_metadata(&self, fetch: &mut FetchRequest, top_level: &Url, entry: &CacheEntry) {
        let mirrors = self.repos.resolve(top_level).sources;
        if let Some(supplier) = find_supplier(&entry.head.headers, &mirrors) {
            // A name that contains a digest has the same content on every mirror, so the usual order applies.
            if classify_url(&fetch.url).digest.is_none() {
                fetch.preferred_mirror = fetch.source_on_mirror_of(supplier).map(|at| fetch.sources[at].clone());
            }
            return;
        }
        // The metadata may have come through a redirector. Like apt, the node bypasses that only for indexes.
        if fetch.needed.expected.class != ContentClass::Package
            && let Some(release) = mirrors
                .iter()
                .find_map(|it| self.upstreams.release_redirects().mirror_of_release(it, &entry.head.headers))
            && let Some(path) = fetch.url.as_str().strip_prefix(directory_of(top_level))
            && let Ok(url) = Url::parse(&format!("{}{path}", directory_of(&release)))
        {
            fetch.sources.push(url.clone());
            fetch.preferred_mirror = Some(url);
        }
    }

    /// Returns those of several sources of `fetch` that have supplied the top-level metadata which may list its file.
    pub(super) async fn mirrors_of_served_metadata<'a>(&self, fetch: &'a FetchRequest) -> Vec<&'a Url> {
        let mut suppliers = Vec::new();
        if fetch.sources.len() == 1 || fetch.conditions.is_top_level {
            return suppliers;
        }
        for top_level in self.generations.top_level_urls_for_package(&fetch.url) {
            let mirrors = self.repos.resolve(&top_level).sources;
            if let Ok(Some(entry)) = self.store.lookup(top_level.key_hash()).await
                && let Some(supplier) = find_supplier(&entry.head.headers, &mirrors)
                && let Some(index) = fetch.source_on_mirror_of(supplier)
            {
                suppliers.push(&fetch.sources[index]);
            }
        }
        suppliers
    }

    /// Returns the URL of the top-level metadata whose served version the file of `fetch` must match, if mirrors can
    /// disagree about that file.
    fn top_level_to_match(&self, fetch: &FetchRequest) -> Option<Url> {
        let generations = &self.generations;
        if fetch.needed.expected.class != ContentClass::Package {
            if fetch.conditions.is_top_level || fetch.needed.expected.digest().is_none() {
                return None;
            }
            let mut candidates = generations.top_level_urls_for_package(&fetch.url).into_iter();
            return candidates.find(|top_level| fetch.url.as_str().starts_with(directory_of(top_level)));
        }
        if fetch.sources.len() == 1 {
            return None;
        }
        let listed = match signed_package(&fetch.url) {
            Some(package) => &generations.listed_versions(&package, &classify_url(&package)),
            None => &fetch.needed.listed,
        };
        let is_current = |stated: &Digest| listed.current.as_ref().is_some_and(|current| current.digest == *stated);
        let expects_current_build = fetch.stated_digest.as_ref().is_none_or(is_current);
        if listed.has_several_builds() && expects_current_build { listed.top_level.clone() } else { None }
    }
}

fn directory_of(url: &Url) -> &str {
    url.as_str().trim_end_matches(|character| character != '/')
}

pub(super) fn no_response_fault(url: &Url, waited: Duration) -> Fault {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    Fault::new(Cause::NoResponse { host: url.host().into(), waited_ms })
}
