//! Decides which mirrors a fetch tries and in which order, from what each of them has recently shown.

use imirror_protocol::download::timeouts;

use super::silence::no_response_fault;
use super::{FetchRequest, SharedComponents};
use crate::content::{Digest, Url};
use crate::family::ContentClass;
use crate::fault::Fault;
use crate::telemetry::status::MirrorWeakness::SingleRange;

/// Maximum number of upstream URLs that a fetch or download tries, unless the administrator has configured more.
const MIRRORS_TRIED_MAX: usize = 6;

impl SharedComponents {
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
        let last = (0..mirrors.len()).filter(|index| !self.upstreams.may_proxy_refuse(&mirrors[*index])).nth(limit - 1);
        mirrors.truncate(last.map_or(limit.max(fetch.sources.len()), |last| last + 1));
        mirrors
    }

    /// Returns how many mirrors `fetch` tries, apart from those that a parent proxy refuses.
    pub(super) fn mirror_limit(&self, fetch: &FetchRequest) -> usize {
        MIRRORS_TRIED_MAX.max(self.options.repos.configured_upstream_count(&fetch.url))
    }

    /// Returns whether there is no reason to try `mirror` after another.
    pub(super) fn is_first_choice(&self, mirror: &Url, fetch: &FetchRequest) -> bool {
        !self.drawbacks_of(mirror, fetch).contains(&true)
    }

    /// Returns whether `mirror` is the one that `fetch` must wait for, and is behind a parent proxy. That proxy may be silent
    /// or slow because it scans the file, and would download the file again for a request to any other mirror.
    pub(super) fn may_be_scanning(&self, mirror: &Url, fetch: &FetchRequest) -> bool {
        (fetch.own_mirror() == Some(mirror) || fetch.prefetch.is_some()) && self.upstreams.uses_parent_proxy(mirror)
    }

    /// Returns `sources` followed by the other known mirrors of the same repository. No client has named those for this
    /// file, so they are admitted like the node's own work.
    pub(crate) fn append_known_mirrors(&self, url: &Url, mut sources: Vec<Url>) -> Vec<Url> {
        for other in self.options.generations.urls_on_other_mirrors(url) {
            if !sources.contains(&other) && self.upstreams.permits_own_work_on(&other) {
                sources.push(other);
            }
        }
        sources
    }

    /// Lists the reasons to try `mirror` later, with the most serious first.
    fn drawbacks_of(&self, mirror: &Url, fetch: &FetchRequest) -> [bool; 7] {
        let upstreams = &self.upstreams;
        let digest = fetch.needed.expected.digest();
        // If nothing verifies the metadata, passing over the client's mirror could hide an update.
        let decides_version = fetch.conditions.is_top_level && digest.is_none() && !fetch.plan.needs_signature_check;
        [
            upstreams.known_outage_error(mirror).is_some(),
            !decides_version && self.has_sent_wrong_content(mirror, digest),
            upstreams.should_avoid_silent_mirror(mirror, &fetch.requester),
            // Any client can make its server known as a mirror, so speed alone is no reason to use such a server.
            !fetch.sources.contains(mirror),
            digest.is_some() && upstreams.is_blocked_by_proxy(mirror),
            fetch.is_zchunk() && upstreams.has_weakness(mirror, SingleRange),
            fetch.preferred_mirror.as_ref().is_some_and(|preferred| preferred != mirror),
        ]
    }

    /// Returns why a request that has a copy to fall back on should not wait for `mirror`. Metadata waits for a mirror that
    /// has only been silent, because a stale copy would hide updates.
    pub(super) fn reason_not_to_wait_for(&self, mirror: &Url, fetch: &FetchRequest) -> Option<Fault> {
        self.upstreams.known_outage_error(mirror).or_else(|| {
            (fetch.needed.expected.class == ContentClass::Package
                && self.upstreams.should_avoid_silent_mirror(mirror, &fetch.requester))
            .then(|| no_response_fault(mirror, timeouts::SILENT_MIRROR))
        })
    }

    /// Returns whether `mirror` has sent wrong content for `digest`, or its host has recently contradicted its
    /// repository's metadata.
    pub(crate) fn has_sent_wrong_content(&self, mirror: &Url, digest: Option<&Digest>) -> bool {
        self.upstreams.has_host_sent_wrong_content(mirror)
            || digest.is_some_and(|digest| self.checksum_mismatches.has_mirror_failed(mirror, digest))
    }
}
