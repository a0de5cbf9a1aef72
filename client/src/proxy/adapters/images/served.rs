//! Remembers the contents of recently served image manifests and indexes. This module does no I/O.
//!
//! podman chooses its source once for each attempt, by the image's first manifest. If that is an index, a platform's
//! manifest can be refused afterwards, when podman can no longer fall back to the registry.

use std::time::Duration;

use imirror_common::url::{KeyHash, Url};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use crate::proxy::recent::RecentMap;

/// The number of layers and manifests that are remembered at least.
const REMEMBERED_PARTS_MIN: usize = 4096;

/// For how long a request for a platform's manifest counts as part of the pull that requested the index, and for how
/// long an index is refused after a rate limit.
const PULL_DURATION_MAX: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(in crate::proxy) struct ServedImages(Mutex<ServedImagesState>);

#[derive(Default)]
struct ServedImagesState {
    /// The layers and platform manifests, by URL.
    parts: RecentMap<ImagePart, REMEMBERED_PARTS_MIN>,
    /// For the URL of an index, the time at which the registry refused one of its manifests with 429.
    rate_limited: RecentMap<Instant, REMEMBERED_PARTS_MIN>,
}

#[derive(Clone, Copy)]
struct ImagePart {
    size: u64,
    /// The URL of the manifest or index that lists this part, and the time at which it was served.
    parent: KeyHash,
    served_at: Instant,
}

#[derive(Deserialize)]
struct Manifest<'a> {
    #[serde(default, borrow)]
    manifests: Vec<Descriptor<'a>>,
    #[serde(default, borrow)]
    layers: Vec<Descriptor<'a>>,
}

#[derive(Deserialize)]
struct Descriptor<'a> {
    digest: &'a str,
    size: u64,
}

impl ServedImages {
    /// Records that the verified `manifest` has been served. `url` ends in `/manifests/DIGEST`.
    pub(super) fn record_manifest(&self, url: &Url, manifest: &[u8], now: Instant) {
        let Some((repository, _)) = url.path().rsplit_once("/manifests/") else { return };
        let Ok(Manifest { manifests, layers }) = serde_json::from_slice(manifest) else { return };
        let mut state = self.0.lock();
        if let Some(part) = state.parts.get(url.key_hash()) {
            state.rate_limited.remove(part.parent);
        }
        for (kind, descriptors) in [("manifests", manifests), ("blobs", layers)] {
            for Descriptor { digest, size } in descriptors.into_iter().take(REMEMBERED_PARTS_MIN / 2) {
                if let Ok(part) = url.with_path_and_query(&format!("{repository}/{kind}/{digest}")) {
                    state.parts.insert(part.key_hash(), ImagePart { size, parent: url.key_hash(), served_at: now });
                }
            }
        }
    }

    /// Returns the size in bytes that a served manifest states for the layer or manifest at `url`.
    pub(super) fn size_of(&self, url: &Url) -> Option<u64> {
        self.0.lock().parts.get(url.key_hash()).map(|part| part.size)
    }

    /// Records that the registry has refused the manifest at `url` with 429. Returns whether an index that lists the
    /// manifest has just been served.
    pub(super) fn record_rate_limit(&self, url: &Url, now: Instant) -> bool {
        let mut state = self.0.lock();
        let part = state.parts.get(url.key_hash()).filter(|part| now - part.served_at < PULL_DURATION_MAX);
        let Some(part) = part else { return false };
        state.rate_limited.insert(part.parent, now);
        true
    }

    /// Returns whether `url` is an index of which the registry has just refused a manifest.
    pub(super) fn is_rate_limited(&self, url: &Url, now: Instant) -> bool {
        self.0.lock().rate_limited.get(url.key_hash()).is_some_and(|time| now - time < PULL_DURATION_MAX)
    }
}
