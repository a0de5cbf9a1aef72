//! The leases with which a fetch makes other nodes wait for its result.

use http::header::{ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName};
use imirror_cluster::site::{DownloadLease, RevalidationLease};
use imirror_protocol as protocol;
use tokio::sync::watch;

use super::{FetchOutcome, FetchRequest};

/// The leases that last for a whole fetch, and make other nodes wait for its result. The lease for an ordinary download
/// is in the fetch's [`Sources`](super::Sources) instead, and passes to the download.
#[derive(Default)]
pub struct UpstreamAccessLeases {
    /// The lease to download new top-level metadata. Other downloads hold their lease themselves.
    download_lease: Option<DownloadLease>,
    /// The lease to revalidate the content with upstream.
    revalidation_lease: Option<RevalidationLease>,
    /// Makes peer requests for the content wait until the download has started.
    _announcement: Option<watch::Sender<()>>,
}

impl UpstreamAccessLeases {
    pub(super) fn for_download(download_lease: Option<DownloadLease>) -> Self {
        Self { download_lease, ..Self::default() }
    }

    pub(super) fn for_revalidation(revalidation_lease: RevalidationLease) -> Self {
        Self { revalidation_lease: Some(revalidation_lease), ..Self::default() }
    }

    pub(super) fn for_announcement(announcement: Option<watch::Sender<()>>) -> Self {
        Self { _announcement: announcement, ..Self::default() }
    }

    /// Adds the leases in `other` to the download lease in `self`.
    pub(super) fn take_over(&mut self, other: Self) {
        *self = Self { download_lease: self.download_lease.take(), ..other };
    }

    /// Reports upstream's current version of the file to the other nodes, if this node was chosen to revalidate the
    /// file for all of them.
    pub fn report_revalidated_version(&mut self, fetch: &FetchRequest, outcome: &FetchOutcome) {
        let version = match (outcome, &fetch.cached) {
            (FetchOutcome::Revalidated, Some(entry)) | (FetchOutcome::Replaced(entry), _) => {
                version_id_from_validators(&entry.head.headers)
            }
            (FetchOutcome::Downloading(download), _) => {
                version_id_from_validators(&download.object_metadata().head.headers)
            }
            _ => None,
        };
        if let (Some(revalidation), Some(version)) = (self.revalidation_lease.take(), version) {
            revalidation.release_with_upstream_version(version);
        }
    }
}

/// Derives a version ID from upstream's `ETag` and `Last-Modified`, so that all nodes compute the same ID. Returns
/// `None` if there are no validators.
pub fn version_id_from_validators(headers: &HeaderMap) -> Option<protocol::ObjectVersion> {
    let value = |name: HeaderName| headers.get(name).map_or(&b""[..], |value| value.as_bytes());
    let etag = value(ETAG);
    let date = value(LAST_MODIFIED);
    if etag.is_empty() && date.is_empty() {
        return None;
    }
    let mut name = [0; 16];
    name.copy_from_slice(&blake3::hash(&[etag, b"\n", date].concat()).as_bytes()[..16]);
    Some(protocol::ObjectVersion(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_id_depends_only_on_validators() {
        let version_id = |headers: &[(&str, &str)]| {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            version_id_from_validators(&headers.collect::<HeaderMap>())
        };
        assert_eq!(version_id(&[("content-length", "5")]), None);
        let tag = ("etag", "\"a\"");
        let date = ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT");
        assert_eq!(version_id(&[tag, ("content-length", "5")]), version_id(&[tag]));
        let all = [version_id(&[tag]), version_id(&[date]), version_id(&[tag, date]), version_id(&[("etag", "\"b\"")])];
        assert!(all.iter().enumerate().all(|(i, a)| a.is_some() && all[..i].iter().all(|b| a != b)));
    }
}
