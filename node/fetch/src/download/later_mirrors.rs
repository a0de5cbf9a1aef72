//! The mirrors that a download's later clients have named.
//!
//! Any client can name a mirror, so these never write to the shared file. The scheduler only compares them with the
//! download's source. If that source is silent or much slower, each of their clients leaves for an uncached stream. A
//! pause of the whole uplink can therefore cost the rest of the file once for each such client.

use imirror_content::Url;

use super::Download;

/// Maximum number of later clients' mirrors for one download. The clients of further ones leave only if it fails.
const LATER_MIRRORS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct LaterMirrors {
    /// All mirrors, in the order in which clients have named them.
    pub(super) named: Vec<Url>,
    /// The mirrors whose clients should leave now.
    preferable: Vec<Url>,
}

impl Download {
    pub(super) fn add_later_mirror(&self, url: &Url) {
        self.sources.report_other_mirror(url);
        let named = &mut self.later_mirrors.lock().named;
        if named.len() < LATER_MIRRORS_MAX && !named.contains(url) {
            named.push(url.clone());
        }
    }

    pub(super) fn set_preferable_mirrors(&self, mirrors: Vec<Url>) {
        let has_changed = std::mem::replace(&mut self.later_mirrors.lock().preferable, mirrors.clone()) != mirrors;
        if has_changed {
            self.updates.notify_waiters();
        }
    }

    /// Returns the first of a client's `mirrors` for which that client should leave the download.
    pub(super) fn preferable_mirror<'a>(&self, mirrors: &'a [Url]) -> Option<&'a Url> {
        mirrors.iter().find(|mirror| self.later_mirrors.lock().preferable.contains(mirror))
    }
}
